//! MULTI, EXEC, DISCARD, WATCH and UNWATCH.

use std::cell::RefCell;
use std::rc::Rc;

use quorate_keyspace::command::{Command, Control, Flags, Handler};
use quorate_keyspace::{CallContext, CommandError, Keyspace, Reply, ShardSet};
use quorate_replica::{Client as _, WatchToken};
use tokio::task::spawn_local;

use super::publish::may_run_script;
use super::search::{SEARCH_WITH_WRITES, drops_only_index, may_accompany_search};
use super::{Dispatch, State, authenticates, owned, parse_db};
use crate::commands;
use crate::commands::multi::{QUEUED_BYTES_MAX, QUEUED_MAX, Queue, Report, Watches};
use crate::commands::pubsub::replies_with_pushes;
use crate::connection::replies::may_expand;
use crate::connection::{Connection, LARGE_BYTES, Lane};
use crate::node::Node;
use crate::pubsub::channels::{Channels, LOGGED_NAMES_MAX};
use crate::stats::Monitors;

/// All commands of a transaction are checked against the ACL permissions of one user.
const AUTH_IN_MULTI: CommandError =
    CommandError::fixed("ERR a transaction belongs to one user: no AUTH inside of it");
const EXECABORT: CommandError =
    CommandError::fixed("EXECABORT Transaction discarded because of previous errors.");

const OK: &[u8] = b"+OK\r\n";
const QUEUED: &[u8] = b"+QUEUED\r\n";

/// The memory overhead of a queued command, and of each of its arguments.
const COMMAND_BYTES: usize = 48;
const ARG_BYTES: usize = 16;

impl State {
    /// If EXEC has submitted a transaction since the last call: the length of the replies to its MULTI and
    /// its queued commands. Output of just that length has nothing else that the client could be waiting for.
    pub(crate) fn take_held_bytes(&mut self) -> Option<usize> {
        self.held_bytes.take()
    }

    pub(super) fn multi(&mut self) -> Dispatch {
        if self.queue.is_some() {
            // A nested MULTI is an error, but does not abort the transaction.
            self.reply_in_order(|_, reply| {
                reply.error(&CommandError::fixed("ERR MULTI calls can not be nested"))
            });
        } else {
            self.queue = Some(Queue { db: self.connection.db.get(), ..Queue::default() });
            self.connection.queued.set(Some(0));
            self.reply_in_order(|_, reply| reply.ok());
        }
        Dispatch::Done
    }

    pub(super) fn discard(&mut self) -> Dispatch {
        if self.queue.take().is_none() {
            self.reply_in_order(|_, reply| reply.error(&CommandError::fixed("ERR DISCARD without MULTI")));
            return Dispatch::Done;
        }
        self.connection.queued.set(None);
        self.connection.memory.queued.set(0);
        self.unwatch_in_order();
        self.reply_in_order(|_, reply| reply.ok());
        Dispatch::Done
    }

    /// Starts a new set of watches. A WATCH still in flight adds its keys to the old set, which preserves
    /// program order.
    pub(super) fn unwatch_in_order(&mut self) {
        if self.forwarding.watches_in.get().is_some() {
            self.forwarding.unwatch();
        }
        if self.connection.watched.replace(0) > 0 {
            self.watches = Watches::new(&self.node, &self.connection);
        }
    }

    pub(super) fn forget_watches(&mut self) {
        self.unwatch_in_order();
        self.connection.queued.set(None);
        self.connection.memory.queued.set(0);
    }

    pub(super) fn watch(&mut self, args: &[&[u8]]) -> Dispatch {
        if self.queue.is_some() {
            self.reply_in_order(|_, reply| {
                reply.error(&CommandError::fixed("ERR WATCH inside MULTI is not allowed"))
            });
            return Dispatch::Done;
        }
        let (c, id) = (self.connection.clone(), self.connection.id);
        // The token must reflect every acknowledged write, so WATCH is a linearizable read.
        let lane = if c.in_flight.is_empty() { Lane::Reads } else { c.in_flight.lane.get() };
        if self.node.shards.is_multi_shard() {
            return self.watch_cross_shard(args);
        }
        if !self.enter(lane, 0) {
            return Dispatch::WhenIdle;
        }
        let (db, watches, node) = (c.db.get(), self.watches.clone(), self.node.clone());
        let (keys, watch, line) = (owned(&args[1..]), self.dispatching, owned(args));
        c.watched.set(c.watched.get() + keys.len());
        let f = Box::new(move |k: &Keyspace, index| {
            let now = node.now_ms();
            let look = |key: &[u8]| {
                let (version, existed) = k.watch_token(db, key, now);
                WatchToken { version, existed }
            };
            let watched = watches.borrow_mut().add(db, &keys, look);
            c.write_reply(index, &mut |reply| reply_to_watch(reply, &watched, watch, &line));
        });
        match lane {
            Lane::Writes => self.replica().local_behind_writes(id, f),
            Lane::Reads => self.replica().local(id, f),
        }
        Dispatch::Done
    }

    /// WATCH in a cluster with several shards.
    fn watch_cross_shard(&self, args: &[&[u8]]) -> Dispatch {
        let (c, node, watches) = (self.connection.clone(), self.node.clone(), self.watches.clone());
        if !c.in_flight.is_empty() {
            return Dispatch::WhenIdle;
        }
        let (line, watch) = (owned(args), self.dispatching);
        c.watched.set(c.watched.get() + line.len() - 1);
        c.begin_exclusive();
        spawn_local(async move {
            let tokens = quorate_txn::watch(&node.gateway, c.db.get(), &line[1..]).await;
            let watched = watches.borrow_mut().add(c.db.get(), &line[1..], |key| tokens[key]);
            node.stats.restart_timer();
            c.write_reply(c.position.written.get(), &mut |reply| {
                reply_to_watch(reply, &watched, watch, &line)
            });
        });
        Dispatch::Done
    }

    pub(super) fn enqueue(&mut self, command: &'static Command, args: &[&[u8]]) -> Dispatch {
        if !may_be_queued(command, args) {
            return self.refuse(&CommandError::fixed("ERR Command not allowed inside a transaction"));
        }
        if authenticates(command, args) {
            return self.refuse(&AUTH_IN_MULTI);
        }
        let may_search = match self.script_may_search(command, args) {
            Ok(may_search) => may_search,
            Err(dispatched) => return dispatched,
        };
        let subscribes = self.queue.as_ref().is_some_and(|queue| !queue.subscriptions.is_empty());
        let publishes = self.may_publish(command, args)
            || subscribes && self.node.replica.with_keyspace(|k| k.may_publish(command, args));
        let writes = self.may_change(command, args);
        let needs_log = writes || !self.only_reads(command, args);
        let bytes = COMMAND_BYTES + args.iter().map(|a| a.len() + ARG_BYTES).sum::<usize>();
        let bytes_max = self.node.config.client_query_buffer_limit().min(QUEUED_BYTES_MAX);
        let Some(queue) = &mut self.queue else { unreachable!("the caller checked that MULTI is open") };
        if queue.transaction.len() >= QUEUED_MAX || queue.bytes + bytes > bytes_max {
            return self.refuse(&CommandError::fixed("ERR the transaction is too large"));
        }
        if self.node.stats.monitors.is_active()
            && let Some(line) = Monitors::line(queue.db, &self.connection.peer.addr, command, args)
        {
            queue.bytes += line.len();
            queue.monitor_lines.push(line);
        }
        queue.bytes += bytes;
        if is_replicated(command) && self.node.placement().is_some() {
            quorate_resp::encode_command(&mut queue.lines, args);
        }
        queue.writes |= writes;
        queue.needs_log |= needs_log;
        queue.searches |= command.is_query();
        queue.may_search |= may_search;
        queue.excludes_searches = queue.excludes_searches || !may_accompany_search(command, writes);
        queue.may_expand |= may_expand(command);
        queue.has_once |= command.nested == quorate_keyspace::command::Nested::Once;
        queue.has_scripts |= may_run_script(command);
        queue.administers |= command.flags.contains(Flags::ADMIN);
        queue.shard_set = queue.shard_set.union(self.node.shards.shard_set(command, args));
        if publishes {
            let named = queue.publishes.get_or_insert_default();
            let more = args[1..]
                .iter()
                .filter(|arg| Channels::is_loggable(arg))
                .take(LOGGED_NAMES_MAX.saturating_sub(named.len()));
            named.extend(more.map(|arg| arg.to_vec()));
        }
        if is_replicated(command) {
            queue.subscriptions.note_replicated();
        } else if replies_with_pushes(command) && queue.publishes.is_none() {
            queue.subscriptions.count(&self.connection, command, &args[1..]);
        }
        self.connection.queued.set(Some(queue.transaction.len() + 1));
        self.connection.memory.queued.set(queue.bytes);
        let is_large = bytes >= LARGE_BYTES && is_replicated(command);
        if !is_large {
            add_step(queue, &self.node, &self.connection, command, args);
        }
        match self.connection.in_flight.is_empty() {
            true => self.connection.reply_with_status(QUEUED),
            false => self.reply_in_order(|_, reply| reply.simple("QUEUED")),
        }
        if is_large { Dispatch::Large } else { Dispatch::Done }
    }

    /// The shards of the transaction's keys, including watched keys.
    fn shards_of_exec(&self) -> ShardSet {
        // The commands may have been queued before the other logs were closed.
        if !self.node.shards.is_multi_shard() {
            return ShardSet::Anywhere;
        }
        let shard_set = self.queue.as_ref().map_or(ShardSet::Anywhere, |queue| queue.shard_set);
        self.watches
            .borrow()
            .keys()
            .fold(shard_set, |shard_set, key| shard_set.union(ShardSet::One(self.node.shards.of(key))))
    }

    pub(super) fn exec(&mut self) -> Dispatch {
        if self.queue.is_none() {
            self.reply_in_order(|_, reply| reply.error(&CommandError::fixed("ERR EXEC without MULTI")));
            return Dispatch::Done;
        }
        if self.queue.as_ref().is_some_and(|queue| queue.searches && queue.excludes_searches && !queue.broken)
        {
            self.replayed.clear();
            return self.refuse_exec(&SEARCH_WITH_WRITES);
        }
        // Wait for the tokens of WATCH, and for reads in flight, which must not be reordered with the
        // transaction.
        let c = self.connection.clone();
        let shard_set = self.shards_of_exec();
        let is_large = || self.queue.as_ref().is_some_and(|queue| queue.transaction.bytes() >= LARGE_BYTES);
        let snapshot = c.modes.snapshot.borrow().clone();
        let searches = self
            .queue
            .as_ref()
            .is_some_and(|queue| (queue.searches || queue.may_search) && !queue.excludes_searches);
        let stays = self.gathered() == 0
            && !searches
            && snapshot.is_none()
            && !(self.node.shards.is_multi_shard() && is_large())
            && match shard_set {
                ShardSet::Anywhere => c.in_flight.shard.get() == 0,
                ShardSet::One(shard) => shard == c.in_flight.shard.get(),
                ShardSet::Several => false,
            };
        let only_reads = self.queue.as_ref().is_some_and(|queue| !queue.needs_log) && !is_large();
        let lane = if only_reads && !c.in_flight.has_writes() { Lane::Reads } else { Lane::Writes };
        let has_events = self.queue.as_ref().is_some_and(|queue| {
            queue.administers || queue.publishes.is_some() || !queue.subscriptions.is_empty()
        });
        if !c.in_flight.is_empty() && (c.watched.get() > 0 || c.in_flight.lane.get() != lane || !stays)
            || has_events && c.in_flight.has_messages.get()
            || self.queue.as_ref().is_some_and(|queue| queue.has_scripts)
                && self.script_could_overtake_message()
        {
            return Dispatch::WhenIdle;
        }
        let mut queue = self.queue.take().expect("checked");
        c.queued.set(None);
        c.memory.queued.set(0);
        if queue.broken {
            self.unwatch_in_order();
            self.reply_in_order(|_, reply| reply.error(&EXECABORT));
            return Dispatch::Done;
        }
        let (watched, bytes) = self.watches.borrow_mut().take();
        queue.transaction.watch(watched, bytes);
        self.unwatch_in_order();
        queue.monitor_lines.iter().for_each(|line| self.node.stats.monitors.feed(line));
        for report in &queue.reports {
            commands::report(report, &self.node, &c);
        }
        self.selects = queue.selects;
        queue.subscriptions.expect(&self.node.channels);
        // Queued commands are counted only when they are executed.
        self.count_commands(queue.transaction.len());
        if let Some(snapshot) = snapshot {
            return self.exec_in_snapshot(snapshot, queue.transaction);
        }
        if searches {
            return self.exec_with_searches(queue.transaction, queue.tracks);
        }
        let shard = match shard_set {
            ShardSet::Anywhere => 0,
            ShardSet::One(shard) => shard,
            ShardSet::Several => {
                c.begin_exclusive();
                if queue.tracks {
                    c.in_flight.track_command();
                }
                spawn_local(quorate_txn::exec(self.node.gateway.clone(), c, queue.transaction, only_reads));
                return Dispatch::Done;
            }
        };
        self.held_bytes = Some(OK.len() + queue.transaction.len() * QUEUED.len());
        // The watched keys count towards the size now. If there are any, nothing is in flight.
        if lane == Lane::Reads && queue.transaction.bytes() < LARGE_BYTES {
            self.enter(lane, shard);
            self.replica()
                .read_element(&self.client, queue.transaction.into_small_payload(c.auth.user.get()));
            return Dispatch::Done;
        }
        self.enter(Lane::Writes, shard);
        c.in_flight.may_expand.update(|may| may || queue.may_expand);
        c.in_flight.has_events.update(|has| has || has_events);
        if queue.tracks {
            // CLIENT CACHING and CLIENT TRACKING in the transaction may cover only some steps. Tracking extra
            // keys is harmless.
            c.in_flight.track_command();
        }
        if queue.transaction.bytes() >= LARGE_BYTES {
            self.large = Some(queue.transaction);
            return Dispatch::Large;
        }
        if let Some(named) = queue.publishes {
            let mut listeners = self.node.channels.counts_for_log(named.iter().map(Vec::as_slice));
            queue.subscriptions.add_to(&mut listeners);
            if !listeners.is_empty() {
                self.replica().announce_subscriber_counts(&listeners);
            }
        }
        self.replica().transaction(&self.client, queue.transaction);
        Dispatch::Done
    }
}

fn reply_to_watch(
    reply: &mut Reply<'_>,
    watched: &Result<(), CommandError>,
    watch: Option<&'static Command>,
    line: &[Vec<u8>],
) {
    let begun = reply.begin();
    match watched {
        Ok(()) => reply.ok(),
        Err(error) => reply.error(error),
    }
    if let Some(watch) = watch {
        reply.end(begun, watch, &line.iter().map(Vec::as_slice).collect::<Vec<_>>(), CallContext::Client, 0);
    }
}

fn may_be_queued(command: &Command, args: &[&[u8]]) -> bool {
    match command.search {
        Some(_) => command.is_query() || drops_only_index(command, args),
        None => !command.flags.contains(Flags::NO_MULTI) && !commands::is_async(command),
    }
}

/// Whether a keyspace executes a queued command, without the session.
fn is_replicated(command: &Command) -> bool {
    command.control != Control::Select && !matches!(command.handler, Handler::Session | Handler::Container)
        || command.is_query()
}

/// Adds a command to a transaction, as a replicated or a local step.
fn add_step(
    queue: &mut Queue,
    node: &Rc<Node>,
    connection: &Rc<Connection>,
    command: &'static Command,
    args: &[&[u8]],
) {
    if is_replicated(command) {
        return queue.transaction.command(queue.db, args);
    }
    let (node, connection) = (node.clone(), connection.clone());
    match command.handler {
        Handler::Connection(_) if command.control == Control::Select => {
            // SELECT applies to the later commands of the transaction, and to the connection only if the
            // transaction is executed.
            let chosen = parse_db(args[1], node.databases());
            queue.db = *chosen.as_ref().unwrap_or(&queue.db);
            queue.selects = true;
            let args = owned(args);
            queue.transaction.local(Box::new(move |reply| {
                let begun = reply.begin();
                match &chosen {
                    Ok(db) => {
                        connection.db.set(*db);
                        reply.ok();
                    }
                    Err(error) => reply.error(error),
                }
                let args: Vec<&[u8]> = args.iter().map(Vec::as_slice).collect();
                reply.end(begun, command, &args, CallContext::Transaction, 0);
            }));
        }
        Handler::Session if commands::sets_parameters(command) => {
            commands::set_within_transaction(command, node, connection, &mut queue.transaction, args);
        }
        Handler::Session | Handler::Container if commands::reports_on_node(command) => {
            let answer = Rc::new(RefCell::new(Vec::new()));
            let args = args.iter().map(|a| a.to_vec()).collect();
            queue.reports.push(Report { command, args, answer: answer.clone() });
            let name = args_of_report(command);
            queue.transaction.local(Box::new(move |reply| {
                let begun = reply.begin();
                reply.raw(&answer.borrow());
                reply.end(begun, command, &name, CallContext::Transaction, 0);
            }));
        }
        _ if replies_with_pushes(command) => {
            let step = commands::within_transaction(command, node, connection, args);
            queue.transaction.local(queue.subscriptions.wrap(command, step));
        }
        _ => {
            // The commands after EXEC depend on the connection state that these commands set.
            queue.tracks |= matches!(command.control, Control::Tracking | Control::Caching);
            queue.selects |= queue.tracks || command.control == Control::Hello;
            queue.transaction.local(commands::within_transaction(command, node, connection, args));
        }
    }
}

/// The words of a command's name.
fn args_of_report(command: &'static Command) -> Vec<&'static [u8]> {
    command.name.split('|').map(str::as_bytes).collect()
}
