//! The dispatch table of the session commands: from each name to its handler.

use std::collections::BTreeMap;
use std::future::Future;
use std::pin::Pin;
use std::rc::Rc;
use std::sync::LazyLock;

use quorate_keyspace::Reply;
use quorate_keyspace::command::{Command, Handler, introspect};

use super::slots::Subject;
use super::{
    CommandResult, Cx, acl, admin, auth, backup, client, cluster, config, debug, failover, hotkeys, info,
    latency, latency_report, lolwut, memory, migrate, module, monitor, proxy, pubsub, quorate, save,
    sentinel, slots, slowlog, tracking,
};
use crate::connection::Connection;
use crate::node::Node;
use crate::psync::attach;
use crate::pubsub::channels::SubscriptionKind;

/// A command that processes more names than this runs on the executor.
const NAMES_MANY: usize = 1024;
/// A command whose password is longer than this runs on the executor.
const BYTES_MANY: usize = 64 << 10;

/// A handler that writes its reply immediately.
type SyncHandler = fn(&Cx<'_>, &[&[u8]], &mut Reply<'_>) -> CommandResult;

/// A handler that writes its reply asynchronously.
type AsyncHandler = fn(Task) -> CommandFuture;

/// A predicate on a command's arguments.
type Predicate = fn(&Cx<'_>, &[&[u8]]) -> bool;

/// A predicate on a command's arguments that does not depend on the connection.
type NodePredicate = fn(&Node, &[&[u8]]) -> bool;

/// An asynchronous command in progress.
pub(super) type CommandFuture = Pin<Box<dyn Future<Output = ()>>>;

/// The input of an asynchronous handler.
pub(super) struct Task {
    pub(super) command: &'static Command,
    pub(super) node: Rc<Node>,
    pub(super) connection: Rc<Connection>,
    pub(super) args: Vec<Vec<u8>>,
}

/// The table entry of a command.
#[derive(Clone, Copy)]
pub(super) struct Record {
    name: &'static str,
    pub(super) now: Option<SyncHandler>,
    pub(super) execution: Execution,
    pub(super) in_multi: InMulti,
    /// Its asynchronous form may write to the log, also through another node. QUORATE REGION WAIT must cover
    /// that.
    pub(super) changes_cluster: bool,
    /// Whether these arguments change the cluster through a leader, which a provisional login must not do.
    /// The forms that only report are excluded already.
    pub(super) asks_leader: NodePredicate,
}

/// How a command is executed.
#[derive(Clone, Copy)]
pub(super) enum Execution {
    /// Synchronously.
    Immediate,
    /// Asynchronously if the predicate holds, while other clients are served.
    Async(Predicate, AsyncHandler),
    /// On the executor if the predicate holds, because it may take long enough to delay Raft.
    OnExecutor(Predicate),
    /// In steps if the predicate holds. The handler records its own duration. Otherwise the synchronous one
    /// replies with pushes.
    Steps(Predicate, AsyncHandler),
}

/// How a command is handled within a transaction.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum InMulti {
    /// It runs in its position, on the gateway node.
    InOrder,
    /// It runs on the gateway node before the transaction is applied, because it reads node-wide state that
    /// apply borrows.
    BeforeApply,
    /// It is refused, because it is asynchronous.
    Refused,
    /// It sets parameters, which may need a replicated step.
    SetsParameters,
}

const fn now(name: &'static str, now: SyncHandler) -> Record {
    Record {
        name,
        now: Some(now),
        execution: Execution::Immediate,
        in_multi: InMulti::InOrder,
        changes_cluster: false,
        asks_leader: |_, _| false,
    }
}

const fn deferred(name: &'static str, work: AsyncHandler) -> Record {
    Record {
        name,
        now: None,
        execution: Execution::Async(|_, _| true, work),
        in_multi: InMulti::Refused,
        changes_cluster: false,
        asks_leader: |_, _| false,
    }
}

const fn subscription(name: &'static str) -> Record {
    let has_steps: Predicate = |cx, args| pubsub::has_steps(cx.connection, args);
    let steps: AsyncHandler = |task| Box::pin(pubsub::subscribe_in_steps(task));
    Record {
        name,
        now: Some(pubsub::subscribe),
        execution: Execution::Steps(has_steps, steps),
        in_multi: InMulti::InOrder,
        changes_cluster: false,
        asks_leader: |_, _| false,
    }
}

const fn search(name: &'static str) -> Record {
    let work: AsyncHandler = |task| Box::pin(super::search::execute(task));
    Record { execution: Execution::Steps(|_, _| true, work), ..deferred(name, work) }
}

impl Record {
    const fn async_if(self, when: Predicate, work: AsyncHandler) -> Self {
        Self { execution: Execution::Async(when, work), ..self }
    }

    const fn on_executor_if(self, when: Predicate) -> Self {
        Self { execution: Execution::OnExecutor(when), ..self }
    }

    const fn changing_cluster(self) -> Self {
        Self { changes_cluster: true, ..self }
    }

    const fn asking_leader(self) -> Self {
        self.asking_leader_if(|_, _| true)
    }

    const fn asking_leader_if(self, asks_leader: NodePredicate) -> Self {
        Self { asks_leader, ..self }
    }

    const fn in_multi(self, in_multi: InMulti) -> Self {
        Self { in_multi, ..self }
    }
}

/// The table entry of a command, if it is a session command.
pub(super) fn record(command: &Command) -> Option<&'static Record> {
    static BY_NAME: LazyLock<BTreeMap<&str, &Record>> =
        LazyLock::new(|| RECORDS.iter().map(|record| (record.name, record)).collect());
    // By name: this table has the handlers of the session, and all HELP subcommands share one.
    let is_help = command.name.ends_with("|help");
    if is_help {
        return Some(&HELP);
    }
    // MULTI asks about each command that it queues.
    if matches!(command.handler, Handler::Read(_) | Handler::Write(_)) {
        debug_assert!(!BY_NAME.contains_key(command.name), "the keyspace executes {}", command.name);
        return None;
    }
    BY_NAME.get(command.name).copied()
}

/// The names of the commands that a session executes itself.
pub fn session_commands() -> impl Iterator<Item = &'static str> {
    RECORDS.iter().map(|record| record.name)
}

static HELP: Record = now("help", |_, args, reply| {
    introspect::help(&String::from_utf8_lossy(args[0]), reply);
    Ok(())
});

static RECORDS: &[Record] = &[
    now("acl|genpass", acl::genpass),
    now("acl|load", |_, _, _| acl::no_file()),
    now("acl|save", |_, _, _| acl::no_file()),
    now("acl|log", acl::log),
    now("acl|whoami", |cx, _, reply| acl::whoami(cx, reply)),
    now("asking", |_, _, reply| ok(reply)),
    now("auth", auth::auth).on_executor_if(|_, args| has_many_bytes(args)),
    now("bgrewriteaof", |cx, _, reply| save::bgrewriteaof(cx, reply)).in_multi(InMulti::BeforeApply),
    now("bgsave", save::bgsave).in_multi(InMulti::BeforeApply),
    now("client|caching", tracking::caching),
    now("client|capa", client::capa),
    now("client|getname", |cx, _, reply| client::getname(cx, reply)),
    now("client|getredir", |cx, _, reply| tracking::getredir(cx, reply)),
    now("client|id", |cx, _, reply| client::id(cx, reply)),
    now("client|info", client::info),
    now("client|kill", client::kill),
    now("client|list", client::list),
    now("client|maint_notifications", super::maintenance::command),
    now("client|no-evict", client::no_evict),
    now("client|no-touch", client::no_touch),
    now("client|pause", client::pause),
    now("client|reply", client::reply_mode),
    now("client|setinfo", client::setinfo),
    now("client|setname", client::setname),
    now("client|tracking", tracking::tracking).on_executor_if(|_, args| args.len() > NAMES_MANY),
    now("client|trackinginfo", |cx, _, reply| tracking::info(cx, reply)),
    now("client|unblock", client::unblock),
    now("client|unpause", |cx, _, reply| client::unpause(cx, reply)),
    now("cluster|countkeysinslot", cluster::count_keys_in_slot)
        .on_executor_if(|_, _| true)
        .in_multi(InMulti::BeforeApply),
    deferred("cluster|failover", |t| Box::pin(failover::cluster_failover(t.node, t.connection, t.args)))
        .asking_leader(),
    now("cluster|getkeysinslot", cluster::get_keys_in_slot)
        .on_executor_if(|_, _| true)
        .in_multi(InMulti::BeforeApply),
    now("cluster|info", |cx, _, reply| cluster::info(cx, reply)),
    now("cluster|keyslot", |_, args, reply| cluster::keyslot(args, reply)),
    now("cluster|myid", |cx, _, reply| cluster::myid(cx, reply)),
    now("cluster|myshardid", |cx, _, reply| cluster::myshardid(cx, reply)),
    now("cluster|nodes", |cx, _, reply| cluster::nodes(cx, reply)),
    now("cluster|replicas", cluster::replicas),
    now("cluster|shards", |cx, _, reply| cluster::shards(cx, reply)),
    now("cluster|slaves", cluster::replicas),
    now("cluster|slots", |cx, _, reply| cluster::slots(cx, reply)),
    now("commandlog|get", slowlog::commandlog_get),
    now("commandlog|len", slowlog::commandlog_len),
    now("commandlog|reset", slowlog::commandlog_reset),
    now("config|get", config::get),
    now("config|resetstat", |cx, _, reply| config::resetstat(cx, reply)).in_multi(InMulti::BeforeApply),
    deferred("config|rewrite", |t| Box::pin(config::rewrite(t.node, t.connection))),
    deferred("config|set", |t| Box::pin(config::set(t.node, t.connection, t.args)))
        .asking_leader_if(config::sets_cluster_parameter)
        .in_multi(InMulti::SetsParameters),
    deferred("debug|loadaof", |t| Box::pin(debug::reload(t.node, t.connection, t.args))),
    now("debug|log", |_, args, reply| debug::log(args, reply)),
    now("debug|pause-cron", debug::pause_cron),
    deferred("debug|reload", |t| Box::pin(debug::reload(t.node, t.connection, t.args))),
    deferred("failover", |t| Box::pin(failover::failover(t.node, t.connection, t.args))).asking_leader(),
    search("ft.aggregate"),
    search("ft.cursor|del"),
    search("ft.cursor|read"),
    search("ft.dropindex"),
    search("ft.info"),
    search("ft.search"),
    search("ft.tagvals"),
    now("hello", auth::hello).on_executor_if(|_, args| has_many_bytes(args)),
    now("hotkeys|get", |cx, _, reply| hotkeys::get(cx, reply)),
    now("hotkeys|reset", |cx, _, reply| hotkeys::reset(cx, reply)),
    now("hotkeys|start", hotkeys::start),
    now("hotkeys|stop", |cx, _, reply| hotkeys::stop(cx, reply)),
    now("info", info::info).in_multi(InMulti::BeforeApply),
    now("lastsave", |cx, _, reply| save::lastsave(cx, reply)).in_multi(InMulti::BeforeApply),
    now("latency|doctor", |cx, _, reply| latency_report::doctor(cx, reply)),
    now("latency|graph", latency_report::graph),
    now("latency|histogram", latency::histogram),
    now("latency|history", latency::history),
    now("latency|latest", |cx, _, reply| latency::latest(cx, reply)),
    now("latency|reset", latency::reset),
    now("lolwut", |cx, args, reply| lolwut::lolwut(cx.redis_version(), args, reply)),
    now("memory|doctor", |cx, _, reply| memory::doctor(cx, reply)).in_multi(InMulti::BeforeApply),
    now("memory|malloc-stats", |cx, _, reply| memory::malloc_stats(cx, reply)).in_multi(InMulti::BeforeApply),
    now("memory|purge", |cx, _, reply| memory::purge(cx, reply)),
    now("memory|stats", |cx, _, reply| memory::stats(cx, reply)).in_multi(InMulti::BeforeApply),
    deferred("migrate", |t| Box::pin(migrate::migrate(t.node, t.connection, t.args))),
    now("module|list", |cx, _, reply| {
        module::list(cx, reply);
        Ok(())
    }),
    now("monitor", |cx, _, reply| monitor::monitor(cx, reply)),
    subscription("psubscribe"),
    now("publish", |cx, args, reply| pubsub::publish(cx, false, args, reply))
        .on_executor_if(|cx, args| cx.node.channels.is_match_slow(args[1].len())),
    now("pubsub|channels", |cx, args, reply| pubsub::list(cx, SubscriptionKind::Channel, args, reply))
        .on_executor_if(|cx, _| has_many(cx, SubscriptionKind::Channel)),
    now("pubsub|numpat", |cx, _, reply| pubsub::numpat(cx, reply))
        .on_executor_if(|cx, _| has_many(cx, SubscriptionKind::Pattern)),
    now("pubsub|numsub", |cx, args, reply| pubsub::numsub(cx, SubscriptionKind::Channel, args, reply))
        .on_executor_if(|_, args| args.len() > NAMES_MANY),
    now("pubsub|shardchannels", |cx, args, reply| pubsub::list(cx, SubscriptionKind::Shard, args, reply))
        .on_executor_if(|cx, _| has_many(cx, SubscriptionKind::Shard)),
    now("pubsub|shardnumsub", |cx, args, reply| pubsub::numsub(cx, SubscriptionKind::Shard, args, reply))
        .on_executor_if(|_, args| args.len() > NAMES_MANY),
    subscription("punsubscribe"),
    now("quit", |cx, _, reply| auth::quit(cx, reply)),
    deferred("quorate|backup", |t| Box::pin(backup::backup(t.node, t.connection, t.args)))
        .asking_leader_if(|_, args| has_word(args, 2, "now") || has_word(args, 2, "fork")),
    now("quorate|digest", quorate::digest)
        .async_if(
            |_, args| args.len() == 3 && !has_word(args, 2, "ancestry"),
            |t| Box::pin(quorate::full_digest(t.node, t.connection, t.args)),
        )
        .in_multi(InMulti::BeforeApply),
    deferred("quorate|failover", |t| Box::pin(quorate::admin(t.node, t.connection, t.args))).asking_leader(),
    deferred("quorate|hotkeys", |t| Box::pin(slots::execute(t, Subject::HotKeys))),
    deferred("quorate|hotslots", |t| Box::pin(slots::execute(t, Subject::HotSlots))),
    deferred("quorate|node", |t| Box::pin(quorate::admin(t.node, t.connection, t.args)))
        .asking_leader()
        .changing_cluster(),
    deferred("quorate|rebalance", |t| Box::pin(slots::execute(t, Subject::Rebalance)))
        .asking_leader()
        .changing_cluster(),
    deferred("quorate|load", |t| Box::pin(super::recover::load(t))).asking_leader().changing_cluster(),
    deferred("quorate|recover", |t| Box::pin(super::recover::execute(t))),
    now("quorate|via", proxy::via),
    deferred("quorate|position", |t| Box::pin(proxy::position(t))),
    now("quorate|redirect", quorate::redirect),
    now("quorate|shards", quorate::shards)
        .async_if(|_, args| args.len() == 3, |t| Box::pin(quorate::set_shards(t.node, t.connection, t.args)))
        .asking_leader_if(|_, args| args.len() > 2)
        .changing_cluster()
        .in_multi(InMulti::BeforeApply),
    deferred("quorate|slots", |t| Box::pin(slots::execute(t, Subject::Slots)))
        .asking_leader_if(|_, args| args.len() > 2)
        .changing_cluster(),
    deferred("quorate|snapshot", |t| Box::pin(super::snapshot::snapshot(t))),
    deferred("quorate|at", |t| Box::pin(super::snapshot::at(t))),
    deferred("quorate|history", |t| Box::pin(super::snapshot::history(t))),
    deferred("quorate|link", |t| Box::pin(super::link::execute(t))),
    deferred("quorate|region", |t| Box::pin(super::region::execute(t)))
        .asking_leader_if(|node, args| !recovers_region(node, args)),
    now("quorate|status", quorate::status).in_multi(InMulti::BeforeApply),
    deferred("quorate|upgrade", |t| Box::pin(quorate::admin(t.node, t.connection, t.args)))
        .asking_leader_if(|_, args| args.len() > 2)
        .changing_cluster(),
    now("readonly", |cx, _, reply| {
        cx.node.set_readonly(cx.connection, true);
        ok(reply)
    }),
    now("readwrite", |cx, _, reply| {
        cx.node.set_readonly(cx.connection, false);
        ok(reply)
    }),
    deferred("psync", |t| Box::pin(attach::sync(t.command, t.node, t.connection, t.args))),
    deferred("sync", |t| Box::pin(attach::sync(t.command, t.node, t.connection, t.args))),
    now("replconf", |cx, args, reply| attach::replconf(cx.node, cx.connection, args, reply)),
    now("replicaof", |_, args, reply| failover::replicaof(args, reply)),
    now("role", |cx, _, reply| super::info_replication::role(cx, reply)),
    deferred("save", |t| Box::pin(save::save(t.node, t.connection))),
    now("sentinel", sentinel::sentinel)
        .async_if(
            |cx, args| sentinel::is_async(cx.node, args),
            |t| Box::pin(sentinel::sentinel_async(t.node, t.connection, t.args)),
        )
        .asking_leader_if(|_, args| has_word(args, 1, "failover")),
    deferred("shutdown", |t| Box::pin(admin::shutdown(t.node, t.connection, t.args))),
    now("slaveof", |_, args, reply| failover::replicaof(args, reply)),
    now("slowlog|get", slowlog::get),
    now("slowlog|len", |cx, _, reply| slowlog::len(cx, reply)),
    now("slowlog|reset", |cx, _, reply| slowlog::reset(cx, reply)),
    now("spublish", |cx, args, reply| pubsub::publish(cx, true, args, reply)),
    subscription("ssubscribe"),
    subscription("subscribe"),
    subscription("sunsubscribe"),
    subscription("unsubscribe"),
    // Used only within a transaction, where EXEC clears the watches anyway.
    now("unwatch", |_, _, reply| ok(reply)),
    now("wait", admin::wait_now)
        .async_if(|_, _| true, |t| Box::pin(admin::wait(t.node, t.connection, t.args)))
        .in_multi(InMulti::BeforeApply),
    now("waitaof", admin::waitaof_now)
        .async_if(|_, _| true, |t| Box::pin(admin::waitaof(t.node, t.connection, t.args)))
        .in_multi(InMulti::BeforeApply),
];

fn ok(reply: &mut Reply<'_>) -> CommandResult {
    reply.ok();
    Ok(())
}

fn has_word(args: &[&[u8]], at: usize, word: &str) -> bool {
    args.get(at).is_some_and(|arg| arg.eq_ignore_ascii_case(word.as_bytes()))
}

/// Whether this QUORATE REGION must work although the node serves no reads. A leader that has lost its
/// standby region may have no lease, but it has the latest log.
fn recovers_region(node: &Node, args: &[&[u8]]) -> bool {
    let removes_on_leader = has_word(args, 2, "remove") && node.leads();
    node.placement().is_none() && (has_word(args, 2, "takeover") || removes_on_leader)
}

fn has_many(cx: &Cx<'_>, kind: SubscriptionKind) -> bool {
    cx.node.channels.len_of_all(kind) > NAMES_MANY
}

fn has_many_bytes(args: &[&[u8]]) -> bool {
    args.iter().map(|arg| arg.len()).sum::<usize>() > BYTES_MANY
}
