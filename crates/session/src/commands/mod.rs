//! The commands that a node executes itself rather than in the replicated state machine.
//!
//! `table` maps command names to handlers. Most modules are named after their command. The others are:
//!
//! | module | commands |
//! |---|---|
//! | `admin` | WAIT, WAITAOF, SHUTDOWN |
//! | `all_shards` | DBSIZE, KEYS, SCAN and RANDOMKEY with several shards |
//! | `auth` | AUTH, HELLO, RESET, QUIT |
//! | `backup`, `drain`, `slots` | QUORATE BACKUP; NODE DRAIN and RESUME; SLOTS, REBALANCE, HOTSLOTS and HOTKEYS |
//! | `client_filter` | the filters of CLIENT LIST and CLIENT KILL |
//! | `own_keys`, `repeated_functions` | commands that cluster clients send to every primary |
//! | `slowlog` | SLOWLOG and COMMANDLOG |
//! | `info_replication` | ROLE, and the replication section of INFO |
//! | `info_stats`, `latency_report` | the statistics sections of INFO; LATENCY DOCTOR and GRAPH |
//! | `maintenance`, `tracking` | CLIENT MAINT_NOTIFICATIONS; CLIENT TRACKING and CACHING |
//! | `proxy` | QUORATE VIA and POSITION |

mod acl;
mod active_regions;
mod admin;
pub(crate) mod all_shards;
mod auth;
mod backup;
pub(crate) mod client;
mod client_filter;
mod cluster;
pub(crate) mod config;
mod conflicts;
pub(crate) mod debug;
mod drain;
mod failover;
mod hotkeys;
mod info;
mod info_replication;
mod info_stats;
mod latency;
mod latency_report;
mod link;
mod lolwut;
pub(crate) mod maintenance;
mod memory;
mod migrate;
mod module;
mod monitor;
pub(crate) mod multi;
mod own_keys;
mod proxy;
pub(crate) mod pubsub;
mod quorate;
mod recover;
pub(crate) mod region;
pub(crate) mod repeated_functions;
mod save;
mod search;
mod sentinel;
mod slots;
mod slowlog;
mod snapshot;
pub(crate) mod table;
mod tracking;

use std::future::Future;
use std::pin::Pin;
use std::rc::Rc;

use quorate_cluster::Liveness;
use quorate_keyspace::command::admission::NO_CLUSTER;
use quorate_keyspace::command::{Command, Control, Props};
use quorate_keyspace::{CallContext, CommandError, FinishedCommand, Keyspace, Meter, Reply, level};
use quorate_replica::{LocalStep, RaftView};

use self::table::{Execution, Task};
use crate::connection::Connection;
use crate::dispatch::State;
use crate::node::Node;
use multi::Report;

pub(crate) use acl::without_passwords;
pub(crate) use auth::{is_login_refused, reset};
pub(crate) use config::set_within_transaction;
pub(crate) use save::write_snapshot;
pub(crate) use sentinel::announcer;

/// The result of starting a session command.
pub(crate) enum Action {
    Done,
    /// The command runs asynchronously and writes its own reply.
    Async(Pin<Box<dyn Future<Output = ()>>>),
    /// Like `Async`, but the command also records its own statistics.
    SelfTimed(Pin<Box<dyn Future<Output = ()>>>),
}

/// The context of a command: its node and its connection.
pub(crate) struct Cx<'a> {
    pub(crate) node: &'a Rc<Node>,
    pub(crate) connection: &'a Rc<Connection>,
}

impl Cx<'_> {
    /// The version of Redis whose behaviour clients may expect.
    fn redis_version(&self) -> &'static str {
        self.level().redis_version()
    }

    /// The cluster version, as far as this node knows it.
    fn level(&self) -> &'static level::Behaviour {
        level::behaviour(self.node.cluster.consensus().level().clamp(level::OLDEST, level::NEWEST))
    }

    /// The cluster view, with the addresses that this client can use.
    fn view(&self) -> RaftView {
        self.node.view_for(self.connection)
    }

    /// Whether this client sees a node of Redis Cluster.
    fn is_cluster_mode(&self) -> bool {
        self.node.is_cluster_mode(self.connection)
    }

    /// Whether a command is one that a standalone Redis refuses, and this client sees such a server.
    fn hides_cluster(&self, command: &Command) -> bool {
        self.node.looks_standalone(self.connection) && command.needs_cluster()
    }

    /// The mode that INFO and HELLO report.
    fn mode(&self) -> &'static str {
        if self.is_cluster_mode() { "cluster" } else { "standalone" }
    }

    /// The master and the replicas that INFO and ROLE report: all nodes, or in cluster mode this node's
    /// group.
    fn replication_view(&self) -> RaftView {
        let group =
            self.is_cluster_mode().then(|| self.node.topology(self.connection.peer.is_tls.get()).own_group());
        group.flatten().map_or_else(|| self.view(), |group| group.view)
    }

    /// The status of the members, with the addresses that this client can use.
    fn liveness(&self) -> Liveness {
        let (mut liveness, view) = (self.node.cluster.liveness(), self.node.cluster.view());
        liveness.members.retain(|id, _| !self.node.is_in_distant_standby(&view, *id));
        if self.connection.peer.is_tls.get() {
            let members = liveness.members.values_mut();
            members.for_each(|seen| self.node.use_tls_address(seen.id, &mut seen.member));
        }
        liveness
    }
}

type CommandResult = Result<(), CommandError>;

/// Whether a session command changes the cluster through a leader. A forced recovery does not.
pub(crate) fn asks_leader(node: &Node, command: &Command, args: &[&[u8]]) -> bool {
    let only_reports = command.only_reports.is_some_and(|only| only(args));
    !only_reports && table::record(command).is_some_and(|record| (record.asks_leader)(node, args))
}

/// Starts a session command. The connection must have no command in flight.
pub(crate) fn action(command: &'static Command, state: &mut State, args: &[&[u8]]) -> Action {
    let (node, connection) = (state.node.clone(), state.connection.clone());
    let cx = Cx { node: &node, connection: &connection };
    let execution = table::record(command).map_or(Execution::Immediate, |record| record.execution);
    let task = || {
        let (node, connection) = (node.clone(), connection.clone());
        Task { command, node, connection, args: args.iter().map(|a| a.to_vec()).collect() }
    };
    match execution {
        _ if cx.hides_cluster(command) => {}
        Execution::Async(when, work) if when(&cx, args) => return Action::Async(work(task())),
        Execution::Steps(when, work) if when(&cx, args) => return Action::SelfTimed(work(task())),
        Execution::OnExecutor(when) if when(&cx, args) => {
            return Action::SelfTimed(Box::pin(run_on_executor(task())));
        }
        _ => {}
    }
    let mut run = |reply: &mut Reply<'_>| run_sync(command, &cx, args, CallContext::Client, reply);
    if matches!(execution, Execution::Steps(..)) {
        connection.reply_with_pushes(&mut run);
    } else {
        connection.reply(&mut run);
    }
    Action::Done
}

/// Runs a command on the executor, because it scans all keys or many names and may take long.
async fn run_on_executor(task: Task) {
    let Task { command, node, connection, args } = task;
    let replica = node.replica.clone();
    let execute = move |_: &Keyspace| {
        let args: Vec<&[u8]> = args.iter().map(Vec::as_slice).collect();
        let cx = Cx { node: &node, connection: &connection };
        connection.reply(&mut |reply| run_sync(command, &cx, &args, CallContext::Client, reply));
    };
    replica.with_keyspace_on_executor(execute).await;
}

/// Wraps an asynchronous command so that its duration is recorded. The waiting time of WAIT and WAITAOF does
/// not count.
pub(crate) fn with_stats(
    work: Pin<Box<dyn Future<Output = ()>>>,
    command: &'static Command,
    node: Rc<Node>,
    connection: Rc<Connection>,
    args: Vec<Vec<u8>>,
) -> Pin<Box<dyn Future<Output = ()>>> {
    Box::pin(async move {
        let mut begun = node.stats.restart_timer();
        work.await;
        if table::record(command).is_some_and(|record| record.changes_cluster) {
            connection.position.has_unindexed_write.set(true);
        }
        if command.has(Props::UNTIMED) {
            begun = node.stats.restart_timer();
        }
        let args: Vec<&[u8]> = args.iter().map(Vec::as_slice).collect();
        let error = connection.failed.get().then_some(&b"ERR"[..]);
        let metered = FinishedCommand {
            begun,
            command,
            args: &args,
            context: CallContext::Client,
            error,
            reply_bytes: 0,
            sleep_ms: 0,
        };
        node.stats.record_command(&connection, &metered);
    })
}

/// Turns a session command into a step of a transaction. The step runs in its position, on the gateway node
/// only.
pub(crate) fn within_transaction(
    command: &'static Command,
    node: Rc<Node>,
    connection: Rc<Connection>,
    args: &[&[u8]],
) -> LocalStep {
    let args: Vec<Vec<u8>> = args.iter().map(|a| a.to_vec()).collect();
    Box::new(move |reply| {
        if connection.closing.get() {
            // The connection has been cleaned up, so nothing would undo the command's effects.
            return reply.error(&CommandError::fixed("ERR the client is gone"));
        }
        let args: Vec<&[u8]> = args.iter().map(Vec::as_slice).collect();
        if refused_at_exec(command, &node, &connection, &args, reply) {
            return;
        }
        run_sync(
            command,
            &Cx { node: &node, connection: &connection },
            &args,
            CallContext::Transaction,
            reply,
        );
        if command.control == Control::Tracking {
            // The client got no invalidations for this entry's earlier changes, nor for the keys that the
            // transaction has read.
            node.tracking.invalidate_all(&connection);
        }
    })
}

/// Rechecks the ACL permissions for a local step at EXEC, and writes the error if they are denied. Every
/// replica checks the replicated steps.
fn refused_at_exec(
    command: &'static Command,
    node: &Node,
    connection: &Connection,
    args: &[&[u8]],
    reply: &mut Reply<'_>,
) -> bool {
    let Err(denied) = node.access.check(connection.auth.user.get(), command, args) else { return false };
    if let Some(denial) = denied.denial(command, args) {
        connection.denied(&denial, CallContext::Transaction);
    }
    reply.error(&denied.error_at_exec());
    true
}

/// Whether a command is asynchronous, and so not allowed in a transaction.
pub(crate) fn is_async(command: &Command) -> bool {
    table::record(command).is_some_and(|record| record.in_multi == table::InMulti::Refused)
}

/// Whether a transaction queues a command with [`set_within_transaction`].
pub(crate) fn sets_parameters(command: &Command) -> bool {
    table::record(command).is_some_and(|record| record.in_multi == table::InMulti::SetsParameters)
}

/// Whether a command reads node-wide state, which apply has borrowed while it executes a transaction.
pub(crate) fn reports_on_node(command: &Command) -> bool {
    table::record(command).is_some_and(|record| record.in_multi == table::InMulti::BeforeApply)
}

/// Computes the reply to such a command before its transaction is applied.
pub(crate) fn report(report: &Report, node: &Rc<Node>, connection: &Rc<Connection>) {
    let args: Vec<&[u8]> = report.args.iter().map(Vec::as_slice).collect();
    let mut bytes = report.answer.borrow_mut();
    let mut reply = Reply::new(&mut bytes, connection.protocol.get());
    if refused_at_exec(report.command, node, connection, &args, &mut reply) {
        return;
    }
    run_sync(report.command, &Cx { node, connection }, &args, CallContext::Transaction, &mut reply);
}

fn run_sync(
    command: &'static Command,
    cx: &Cx<'_>,
    args: &[&[u8]],
    place: CallContext,
    reply: &mut Reply<'_>,
) {
    let (begun, mark) = (reply.begin(), reply.mark());
    // Only asynchronous commands lack a synchronous handler, and transactions do not allow them.
    const NOT_IN_MULTI: CommandError = CommandError::fixed("ERR Command not allowed inside a transaction");
    let now = table::record(command).and_then(|record| record.now);
    let run = || match now {
        _ if cx.hides_cluster(command) => Err(NO_CLUSTER),
        Some(now) => now(cx, args, reply),
        None => Err(NOT_IN_MULTI),
    };
    if let Err(error) = quorate_keyspace::contain(run).unwrap_or(Err(quorate_keyspace::INTERNAL_ERROR)) {
        reply.rollback(mark);
        reply.error(&error);
    }
    reply.end(begun, command, args, place, 0);
}

/// Parses a non-negative integer.
fn count(arg: &[u8]) -> Result<u64, CommandError> {
    let n = quorate_resp::parse_integer(arg).ok_or(CommandError::NOT_AN_INTEGER)?;
    u64::try_from(n).map_err(|_| CommandError::OUT_OF_RANGE)
}

/// The maximum length of a client name.
const NAME_BYTES_MAX: usize = 4096;

/// Validates a client name. It appears in lists whose fields are separated by spaces.
fn check_name(name: &[u8], what: &str) -> Result<(), CommandError> {
    if name.len() > NAME_BYTES_MAX {
        return Err(CommandError::new(format!("ERR {what} may have at most {NAME_BYTES_MAX} bytes.")));
    }
    match name.iter().all(|b| (b'!'..=b'~').contains(b)) {
        true => Ok(()),
        false => Err(CommandError::new(format!(
            "ERR {what} cannot contain spaces, newlines or special characters."
        ))),
    }
}
