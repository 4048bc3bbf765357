//! Command dispatch: checks a command, and routes it to a shard, to a cross-shard transaction or to a session
//! handler.
//!
//! | module | contents |
//! |---|---|
//! | `admission` | ACL, renamed-command and DEBUG checks |
//! | `fast_path`, `fast_multi`, `fast_scripts` | handle runs of simple commands, transactions and read-only scripts at once |
//! | `logins` | commands of a login that may have been revoked |
//! | `multi` | MULTI, EXEC, DISCARD and WATCH |
//! | `cluster_client` | commands that cluster clients send to every primary, and READONLY on a primary |
//! | `cross_shard` | starts commands that touch several shards |
//! | `pipeline`, `pipeline_split` | batches pipelined commands when there are several shards |
//! | `publish` | PUBLISH behind pending writes |
//! | `reads` | inline reads, read-only scripts, and the limit on reads in flight |
//! | `redirect` | MOVED redirects |
//! | `refused_setup` | closes a connection whose SELECT, MULTI or WATCH was refused while the node was loading |
//! | `regions` | commands on keys of other active-active regions |
//! | `replay` | the ONCE requests of a lost-writes file below cluster version 8 |
//! | `search` | transactions and scripts that search |
//! | `snapshot` | the commands of a connection that has an open snapshot |

pub(crate) mod admission;
mod cluster_client;
pub(crate) mod cross_shard;
mod fast_multi;
pub(crate) mod fast_path;
mod fast_scripts;
mod logins;
mod multi;
pub(crate) mod pipeline;
pub(crate) mod pipeline_split;
mod publish;
mod reads;
mod redirect;
mod refused_setup;
mod regions;
mod replay;
mod search;
mod snapshot;

use std::cell::{Cell, RefCell};
use std::future::Future;
use std::pin::Pin;
use std::rc::Rc;
use std::sync::Arc;

use quorate_inject::{Bug, is_injected};
use quorate_keyspace::acl::Denied;
use quorate_keyspace::command::admission::{DEBUG_NOT_ALLOWED, Refusal, Route};
use quorate_keyspace::command::{
    self, Categories, Command, Control, Flags, Handler, Props, control_of, has_props,
};
use quorate_keyspace::{CallContext, CommandError, FinishedCommand, Keyspace, Meter, Reply, ShardSet};
use quorate_replica::{Client, Failure, Replica, Transaction};

use crate::commands::multi::{Queue, Watches};
use crate::commands::{self, Action};
use crate::connection::replies::{is_compound, is_quick, may_expand};
use crate::connection::snapshot::is_read as is_snapshot_read;
use crate::connection::{Connection, LARGE_BYTES, Lane, READS_PENDING_MAX, ReplyMode};
use crate::node::Node;
use crate::regions::forward::Forwarding;
use crate::stats::Monitors;
use admission::admit;
use refused_setup::RefusedSetup;

/// The result of dispatching a command.
pub(crate) enum Dispatch {
    /// The command has its reply, or is in flight.
    Done,
    /// Dispatch it again when the connection has no command in flight.
    WhenIdle,
    /// Dispatch it again when the connection has fewer commands in flight.
    WhenFewer,
    /// Dispatch it again after a short pause.
    Soon,
    /// The command is large. It is already counted as in flight, and [`State::submit_large`] must submit it.
    Large,
    /// Dispatch it again when CLIENT PAUSE has ended, or the node has caught up.
    WhenResumed,
    /// Dispatch it again when all subscriptions of the connection have been removed.
    WhenUnsubscribed,
    /// Dispatch it again after [`State::confirm_login`].
    WhenConfirmed,
    /// The command runs asynchronously, and the next one waits for it. No other command of the connection is
    /// in flight.
    Async(Pin<Box<dyn Future<Output = ()>>>),
}

pub(crate) const NOAUTH: CommandError = CommandError::fixed("NOAUTH Authentication required.");
pub(crate) const LOADING: CommandError = CommandError::fixed(
    "LOADING this node has not caught up with the cluster since it was started: QUORATE STATUS shows how far \
     it is. Nothing was applied",
);
/// Without a majority the node stays in this state, and also refuses a takeover and a recovery.
pub(crate) const LACKS_USERS: CommandError = CommandError::fixed(
    "LOADING this node has not caught up with the cluster since it was started, and does not know the users: \
     the file `users` in its data directory is missing or outdated. Nothing was applied",
);
pub(crate) const LACKS_KEYS: CommandError = CommandError::fixed(
    "LOADING this cluster waits for the keys of its restore: load the file of --keys-to. Nothing was applied",
);
pub(crate) const WITNESS: CommandError = CommandError::fixed(
    "CLUSTERDOWN WITNESS the command was not applied: this node holds no data. QUORATE NODE LIST names the \
     others",
);
/// The flags of commands that access data, which a MONITOR connection may not send.
const DATA: Flags = Flags::WRITE.union(Flags::READONLY).union(Flags::MAY_REPLICATE);
const MONITORS_ONLY: CommandError =
    CommandError::fixed("ERR a connection in MONITOR takes no commands on data");

/// The dispatch state of a connection, which only its session uses.
pub(crate) struct State {
    pub(crate) node: Rc<Node>,
    pub(crate) connection: Rc<Connection>,
    client: Rc<dyn Client>,
    /// Pipelined commands that have been gathered and not yet submitted.
    pipeline: RefCell<pipeline::Pipeline>,
    /// The routes by which the current pipeline is redirected.
    routes: Option<Arc<crate::node::routes::Routes>>,
    queue: Option<Queue>,
    /// A large transaction that waits to be submitted.
    large: Option<Transaction>,
    watches: Rc<RefCell<Watches>>,
    refused_setup: RefusedSetup,
    /// The internal commands that record the lost ONCE requests of the current command or transaction.
    replayed: Vec<Vec<Vec<u8>>>,
    /// The commands that are forwarded to another region.
    forwarding: Rc<Forwarding>,
    /// Since when the current command waits for a change of writers.
    waits_for_region: Option<quorate_env::Instant>,
    /// The read barrier for which the current command waits, because this node does not know its script.
    script_barrier: Option<search::Barrier>,
    /// The same for a login that this node would refuse.
    login_barrier: Option<search::Barrier>,
    /// A provisional login could not be confirmed. Further commands fail at once, so that a pipeline waits
    /// only once.
    has_confirmation_failed: bool,
    /// Since when the rest of a pipeline is refused, because the node has no quorum.
    pub(crate) refuses_since: Option<quorate_env::Instant>,
    /// A transaction in flight may change connection state, such as the selected database.
    selects: bool,
    was_authenticated: bool,
    /// Set by each command that is not [simple](fast_path).
    pub(crate) has_seen_other: bool,
    /// See [`Self::take_held_bytes`].
    held_bytes: Option<usize>,
    /// The traffic of inline reads since the session last yielded for them.
    inline_bytes: Cell<usize>,
    /// The command being dispatched. A refusal counts in its statistics.
    dispatching: Option<&'static Command>,
    /// The command that the session itself is executing. It is counted when its reply is written. Empty
    /// arguments stand for its name.
    current: Option<(&'static Command, Vec<Vec<u8>>)>,
}

impl State {
    pub(crate) fn new(node: Rc<Node>, connection: Rc<Connection>) -> Self {
        let client: Rc<dyn Client> = connection.clone();
        let was_authenticated = connection.is_trusted();
        let watches = Watches::new(&node, &connection);
        Self {
            node,
            connection,
            client,
            pipeline: RefCell::default(),
            routes: None,
            queue: None,
            large: None,
            replayed: Vec::new(),
            watches,
            refused_setup: RefusedSetup::default(),
            forwarding: Rc::default(),
            waits_for_region: None,
            script_barrier: None,
            login_barrier: None,
            has_confirmation_failed: false,
            refuses_since: None,
            selects: false,
            was_authenticated,
            has_seen_other: false,
            held_bytes: None,
            inline_bytes: Cell::new(0),
            dispatching: None,
            current: None,
        }
    }

    /// Whether the connection has authenticated since the last call.
    pub(crate) fn limits_changed(&mut self) -> bool {
        let now = self.connection.is_trusted();
        std::mem::replace(&mut self.was_authenticated, now) != now
    }

    /// Bytes of commands that MULTI has queued.
    pub(crate) fn queued_bytes(&self) -> usize {
        self.queue.as_ref().map_or(0, |queue| queue.bytes)
    }

    /// Discards the commands that MULTI has queued, for lack of memory. EXEC will abort.
    pub(crate) fn discard_queued(&mut self) {
        if let Some(queue) = &mut self.queue {
            queue.broken = true;
            queue.bytes = 0;
            (queue.transaction, queue.lines) = Default::default();
        }
    }

    /// Replies to input that is not valid RESP, and closes the connection.
    pub(crate) fn protocol_error(&self, text: &str) {
        let error = CommandError::new(format!("ERR {text}"));
        self.connection.reply(&mut |r| r.error(&error));
        self.connection.quit.set(true);
    }

    /// Executes a command, or submits it to a replica.
    pub(crate) fn dispatch(&mut self, args: &[&[u8]]) -> Dispatch {
        if let Some(region) = self.forwarding.region.get() {
            return self.continue_forwarding(region, args);
        }
        if self.would_overtake() {
            return Dispatch::WhenIdle;
        }
        if self.connection.disconnect.get().is_some() {
            if !self.connection.in_flight.is_empty() {
                return Dispatch::WhenIdle;
            }
            if self.node.decide_disconnect(&self.connection) {
                self.refuses_since.get_or_insert_with(quorate_env::Instant::now);
                return self.refuse(&Failure::NoQuorum.error());
            }
        }
        if self.selects {
            if !self.connection.in_flight.is_empty() {
                return Dispatch::WhenIdle;
            }
            self.selects = false;
            self.reset_caching();
        }
        let c = &self.connection;
        if c.modes.reply.get() == ReplyMode::SkipNext {
            c.modes.reply.set(ReplyMode::Skip);
        }
        self.current = None;
        let before = c.last_command.get();
        let resolved =
            command::resolve(args).or_else(|error| resolve_session_command(args).unwrap_or(Err(error)));
        self.dispatching = resolved.as_ref().ok().copied().or_else(|| command::named(args));
        let command = match resolved {
            Ok(command) => command,
            Err(error) if control_of(args[0]) == Control::Exec => return self.refuse_exec(&error),
            Err(_) if is_http(args[0]) => {
                c.close();
                return Dispatch::Done;
            }
            Err(_) if has_props(args[0], Props::DEBUG) && args.len() > 1 && !self.may_debug() => {
                return self.refuse(&DEBUG_NOT_ALLOWED);
            }
            Err(error) => return self.refuse(&command::modules::absent_feature(args[0]).unwrap_or(error)),
        };
        self.has_seen_other |= fast_path::Kind::of(command).is_none();
        if let Some(refused) = self.check_client(command, args) {
            return refused;
        }
        match commands::without_passwords(command, args, || self.node.access.users()) {
            Ok(None) => {}
            Ok(Some(hashed)) => {
                return self.dispatch(&hashed.iter().map(Vec::as_slice).collect::<Vec<_>>());
            }
            Err(error) if self.queue.is_some() => return self.refuse(&error),
            Err(error) => {
                // The statistics count this as a failed call, not as a rejected one.
                self.current = Some((command, owned(args)));
                self.reply_in_order(move |_, reply| reply.error(&error));
                return Dispatch::Done;
            }
        }
        if let Some(refused) = self.check_state(command, args) {
            return refused;
        }
        if !self.refused_setup.is_empty()
            && let Some(dispatched) = self.check_refused_setup(command, args)
        {
            return dispatched;
        }
        if self.node.is_paused(|| self.may_change(command, args)) && !command.has(Props::IGNORES_PAUSE) {
            return Dispatch::WhenResumed;
        }
        if self.node.search.indexer.stalls_writes() && self.may_add_document(command, args) {
            return Dispatch::WhenResumed;
        }
        if self.connection.modes.redirects.get()
            && self.connection.modes.snapshot.borrow().is_none()
            && let Some(dispatched) = self.reroute(command, args)
        {
            return dispatched;
        }
        if self.queue.is_some() && !command.has(Props::NOT_QUEUED) {
            self.node.sample(args);
            return self.enqueue(command, args);
        }
        if self.connection.auth.is_provisional.get()
            && let Some(dispatched) = self.check_provisional_login(command, args)
        {
            return dispatched;
        }
        let dispatched = self.execute(command, args);
        // A command that must wait is dispatched again, and counted then.
        if matches!(dispatched, Dispatch::Done | Dispatch::Large | Dispatch::Async(_)) {
            self.count_commands(1);
            self.node.sample(args);
            self.dispatching = None;
            self.end_caching(command);
            self.feed_monitors(command, args);
        } else {
            // The command has not started. CLIENT LIST must not show it as blocked, because CLIENT UNBLOCK
            // could not end it.
            self.connection.last_command.set(before);
        }
        dispatched
    }

    /// Refuses a command if the node is not ready or is a witness, or if the client is unauthenticated, in
    /// subscriber mode or not admitted.
    fn check_client(&mut self, command: &'static Command, args: &[&[u8]]) -> Option<Dispatch> {
        let c = &self.connection;
        c.last_command.set(command.name);
        if !self.node.is_ready() {
            let refused = self.check_while_loading(command, args);
            return refused.inspect(|_| self.note_refused(command, args));
        }
        if c.auth.is_early.get() {
            return Some(self.deny(&Denied::UserDeleted, command, args));
        }
        if !c.auth.authenticated.get() && !command.flags.contains(Flags::NO_AUTH) {
            if self.node.requires_password() {
                return Some(self.refuse_or_abort(command, &NOAUTH));
            }
            self.node.reset_login(c);
        }
        if self.node.is_witness && !runs_on_witness(command, args) {
            return Some(self.refuse(&WITNESS));
        }
        if c.is_resp2_subscriber() && !command.has(Props::WHILE_SUBSCRIBED) {
            let name = command.name;
            return Some(self.refuse(&CommandError::new(format!(
                "ERR Can't execute '{name}': only (P|S)SUBSCRIBE / (P|S)UNSUBSCRIBE / PING / QUIT / RESET \
                 are allowed in this context"
            ))));
        }
        let route = if self.queue.is_some() { Route::Transaction } else { Route::Direct };
        admit(&self.node, c, route, command, args).err().map(|refusal| match refusal {
            Refusal::Denied(command, denied) => self.deny(&denied, command, args),
            Refusal::Error(error) => self.refuse(&error),
        })
    }

    /// Until the node has caught up it serves only status commands, and only to clients that the cached users
    /// permit. Subscriptions wait, and are checked afterwards.
    fn check_while_loading(&mut self, command: &'static Command, args: &[&[u8]]) -> Option<Dispatch> {
        if command.flags.contains(Flags::NO_AUTH) {
            return None;
        }

        let users = self.node.known_users();
        let needs_password = users.as_ref().is_some_and(|users| !users.allows_anonymous());
        if needs_password && !self.connection.auth.authenticated.get() {
            return Some(self.refuse_or_abort(command, &NOAUTH));
        }

        // Redis accepts a subscription while it loads, so libraries never repeat a refused one.
        let subscribes = matches!(command.control, Control::Subscribe(_));
        if subscribes && !self.node.is_witness && self.refused_setup.allows_subscriptions() {
            return Some(Dispatch::WhenResumed);
        }

        let Some(users) = users else { return Some(self.refuse(&LACKS_USERS)) };
        if !runs_while_loading(command, args) || commands::asks_leader(&self.node, command, args) {
            return Some(self.refuse(&LOADING));
        }
        let checked = users.check(self.connection.auth.user.get(), command, args);
        checked.err().map(|denied| self.deny(&denied, command, args))
    }

    /// Refuses a command that the current state of the connection or the cluster does not allow.
    fn check_state(&mut self, command: &'static Command, args: &[&[u8]]) -> Option<Dispatch> {
        if self.node.cluster.lacks_keys() && uses_keys(command) {
            self.note_refused(command, args);
            return Some(self.refuse(&LACKS_KEYS));
        }
        // In a joining region, apply refuses only the commands that name keys. An open snapshot is older than
        // the JOIN.
        if uses_keys(command)
            && self.connection.modes.snapshot.borrow().is_none()
            && let Err(error) = self.node.replica.with_keyspace(quorate_keyspace::Keyspace::check_not_joining)
            && command.key_positions(args).unwrap_or_default().is_empty()
        {
            self.note_refused(command, args);
            return Some(self.refuse(&error));
        }
        if self.connection.modes.monitors.get() && command.flags.intersects(DATA) {
            return Some(self.refuse(&MONITORS_ONLY));
        }
        if self.connection.modes.snapshot.borrow().is_some()
            && let Some(error) = snapshot::refusal(command, args, self.queue.is_some())
        {
            return Some(self.refuse(&error));
        }
        let writes = command.flags.contains(Flags::WRITE)
            || command.control == Control::Exec && self.queue.as_ref().is_some_and(|queue| queue.writes);
        let runs = || command.writing_script().is_some();
        // A script without declared flags may run as long as it only reads. Apply refuses its writes, but
        // does not know the memory of a checkpoint.
        let may_write = || {
            self.may_change(command, args)
                && (!self.runs_script_without_flags(command, args) || self.node.checkpoint_percent() >= 100)
        };
        if (writes || runs())
            && let Some(error) = self.node.refuses_write(command.has(Props::FREES_DISK).then_some(args))
            && (writes || may_write())
        {
            if error == Failure::NoQuorum.error() {
                self.node.disconnect_after_refusal(&self.connection);
            }
            return Some(self.refuse_or_abort(command, &error));
        }
        if self.node.origins.is_some()
            && command.is_write()
            && let Err(error) =
                crate::origins::check_before_log(&self.node, self.connection.auth.user.get(), args)
        {
            return Some(self.refuse_or_abort(command, &error));
        }
        // Outside MULTI, apply refuses such a command, based on the leader's memory. So it does behind ONCE,
        // because only apply knows whether the transaction is a retry.
        let may_need_memory = self.queue.as_ref().is_some_and(|queue| !queue.has_once)
            && command.flags.contains(Flags::DENYOOM);
        if may_need_memory && self.node.replica.memory_is_short() {
            return Some(self.refuse_or_abort(command, &CommandError::OOM));
        }
        None
    }

    /// Executes or submits a command that has passed all checks.
    fn execute(&mut self, command: &'static Command, args: &[&[u8]]) -> Dispatch {
        if is_compound(command) && self.connection.in_flight.fills_compound_window() {
            return Dispatch::WhenIdle;
        }
        if let Some(open) = &*self.connection.modes.snapshot.borrow()
            && is_snapshot_read(command, args)
        {
            return self.read_snapshot(open.clone(), command, args);
        }
        if let Some(placement) =
            self.node.placement().filter(|_| self.connection.modes.snapshot.borrow().is_none())
            && let Some(dispatched) = self.route_in_regions(&placement, command, args)
        {
            return dispatched;
        }
        if self.connection.modes.redirects.get()
            && let Some(dispatched) = self.execute_on_primary(command, args)
        {
            return dispatched;
        }
        if let Some(origins) = &self.node.origins
            && let Some(future) = origins.intercept(
                command,
                &self.node,
                &self.connection,
                args,
                self.reads_locally(command, args),
            )
        {
            let is_idle = self.connection.in_flight.is_empty();
            return if is_idle { Dispatch::Async(future) } else { Dispatch::WhenIdle };
        }
        match command.control {
            Control::Multi | Control::Discard | Control::Exec | Control::Unwatch => {
                self.current = Some((command, Vec::new()))
            }
            Control::Select => self.current = Some((command, owned(args))),
            _ => {}
        }
        let dispatched = match command.handler {
            Handler::ReadOrBlock { .. } if command.may_block(args) => self.write(command, args),
            Handler::Write(_) => match self.script_may_search(command, args) {
                Ok(false) => self.write(command, args),
                Ok(true) => self.script_with_searches(args),
                Err(dispatched) => dispatched,
            },
            Handler::SessionOrWrite(_) if search::drops_only_index(command, args) => {
                self.write(command, args)
            }
            Handler::SessionOrWrite(_)
                if command.control == Control::Publish
                    && self.node.replica.with_keyspace(|k| k.sends_all_messages()) =>
            {
                self.write(command, args)
            }
            Handler::Read(_) | Handler::ReadOrBlock { .. } => self.read(command, args),
            Handler::Connection(_) if self.connection.is_resp2_subscriber() => {
                self.session_command(command, args)
            }
            Handler::Connection(_) => self.connection_command(command, args),
            Handler::Session | Handler::SessionOrWrite(_) => self.session_command(command, args),
            Handler::Container => return self.refuse(&CommandError::wrong_arity(command.name)),
        };
        let is_logged = matches!(dispatched, Dispatch::Done | Dispatch::Large);
        if is_logged && self.connection.in_flight.lane.get() == Lane::Writes && command.may_block(args) {
            self.connection.blocking.begin();
        }
        dispatched
    }

    /// Whether other clients have submitted writes since this connection's last write, which is still in
    /// flight. The next command must then wait: if that write hit a lock, a command that is not adjacent to
    /// it would overtake it (R40). A local reply would also overtake the commands that are forwarded to
    /// another region.
    pub(crate) fn would_overtake(&self) -> bool {
        let c = &self.connection;
        self.forwarding.region.get().is_some()
            || self.node.shards.is_multi_shard()
                && self.gathered() == 0
                && !c.in_flight.is_empty()
                && c.in_flight.lane.get() == Lane::Writes
                && !self.replica().continues_pipeline(c.id)
    }

    /// CLIENT CACHING applies only to the next command or transaction.
    fn end_caching(&self, command: &Command) {
        if self.queue.is_none() && command.control != Control::Caching {
            self.reset_caching();
        }
    }

    fn reset_caching(&self) {
        if let Some(tracked) = &*self.connection.tracked.borrow() {
            tracked.caching.set(None);
        }
    }

    /// Sends a command to the MONITOR clients.
    fn feed_monitors(&self, command: &Command, args: &[&[u8]]) {
        let monitors = &self.node.stats.monitors;
        if monitors.is_active()
            && let Some(line) =
                Monitors::line(self.connection.db.get(), &self.connection.peer.addr, command, args)
        {
            monitors.feed(&line);
        }
    }

    /// Refuses a command that the ACL denies, and logs the denial.
    fn deny(&mut self, denied: &Denied, command: &'static Command, args: &[&[u8]]) -> Dispatch {
        let place = if self.queue.is_some() { CallContext::Transaction } else { CallContext::Client };
        if let Some(denial) = denied.denial(command, args).filter(|_| !command.has(Props::PROBE)) {
            self.connection.denied(&denial, place);
        }
        let error = denied.error(command);
        self.refuse_or_abort(command, &error)
    }

    /// Whether CLIENT PAUSE WRITE applies to this command.
    fn may_change(&self, command: &Command, args: &[&[u8]]) -> bool {
        match command.control {
            Control::Exec => self.queue.as_ref().is_some_and(|queue| queue.writes),
            _ => self.node.replica.with_keyspace(|k| k.may_write(command, args)),
        }
    }

    /// Whether a command may create or enlarge a hash or a JSON document. A transaction waits while such a
    /// command is queued.
    #[cold]
    fn may_add_document(&self, command: &Command, args: &[&[u8]]) -> bool {
        let line = command::admission::once_inner(args).unwrap_or(args);
        let inner = command::resolve(line).unwrap_or(command);
        let of_documents = Categories::HASH | Categories::JSON | Categories::KEYSPACE;
        inner.flags.contains(Flags::DENYOOM) && inner.categories.intersects(of_documents)
            || inner.categories.contains(Categories::SCRIPTING) && self.may_change(inner, line)
    }

    fn runs_script_without_flags(&self, command: &Command, args: &[&[u8]]) -> bool {
        self.node.replica.with_keyspace(|k| k.runs_script_without_shebang(command, args))
    }

    fn may_debug(&self) -> bool {
        commands::debug::is_allowed(&self.node, &self.connection)
    }

    fn count_commands(&self, n: usize) {
        let commands = &self.connection.traffic.commands;
        commands.set(commands.get() + n as u64);
    }

    fn write(&self, command: &'static Command, args: &[&[u8]]) -> Dispatch {
        let is_large = args.iter().map(|arg| arg.len()).sum::<usize>() >= LARGE_BYTES;
        let in_flight = &self.connection.in_flight;
        if !is_large && !in_flight.has_writes() && self.is_read_only_script(command, args) {
            return self.read_script(command, args);
        }
        let may_publish = !is_large && self.may_publish(command, args);
        let has_events = is_large || may_publish || command.flags.contains(Flags::ADMIN);
        if has_events && in_flight.has_messages.get()
            || self.script_could_overtake_message() && publish::may_run_script(command)
        {
            return Dispatch::WhenIdle;
        }
        in_flight.may_expand.update(|may| may || may_expand(command));
        let mut shard = 0;
        if self.node.shards.is_multi_shard() {
            // A large write gets its own entry, so it could overtake a command that a lock has stopped.
            if is_large && !self.connection.in_flight.is_empty() {
                return Dispatch::WhenIdle;
            }
            shard = match self.route(command, args, !is_large) {
                Ok(shard) => shard,
                Err(dispatched) => return dispatched,
            };
        }
        if !self.enter(Lane::Writes, shard) {
            return Dispatch::WhenIdle;
        }
        in_flight.has_events.update(|has| has || has_events);
        if is_large {
            return Dispatch::Large;
        }
        if may_publish {
            self.log_subscriber_counts(args[1..].iter().copied());
        }
        self.replica().write(&self.client, self.connection.db.get(), args);
        Dispatch::Done
    }

    /// The replica of the connection's commands in flight, or of the last ones.
    fn replica(&self) -> &Replica {
        self.node.replica_of(&self.connection)
    }

    /// The shard to submit a command to. `Err` if it was gathered, was started as a cross-shard command, or
    /// must wait.
    fn route(&self, command: &'static Command, args: &[&[u8]], may_gather: bool) -> Result<usize, Dispatch> {
        match self.node.shards.shard_set(command, args) {
            ShardSet::Anywhere => Ok(0),
            spread if may_gather && self.try_gather(command, args, spread) => Err(Dispatch::Done),
            ShardSet::One(shard) => Ok(shard),
            ShardSet::Several if !self.connection.in_flight.is_empty() => Err(Dispatch::WhenIdle),
            ShardSet::Several => {
                self.connection.begin_exclusive();
                let is_read_only_script = self.is_read_only_script(command, args);
                cross_shard::command(
                    self.node.clone(),
                    self.connection.clone(),
                    command,
                    args,
                    is_read_only_script,
                );
                Err(Dispatch::Done)
            }
        }
    }

    /// Whether a command may need subscriber counts when it is applied, and there are any subscribers.
    fn may_publish(&self, command: &Command, args: &[&[u8]]) -> bool {
        let node = &self.node;
        node.channels.has_subscribers() && node.replica.with_keyspace(|k| k.may_publish(command, args))
    }

    /// Adds the subscriber counts to the next log entry. `named` are the arguments that may be channel names.
    fn log_subscriber_counts<'a>(&self, named: impl Iterator<Item = &'a [u8]>) {
        let counts = self.node.channels.counts_for_log(named);
        if !counts.is_empty() {
            self.replica().announce_subscriber_counts(&counts);
        }
    }

    /// Submits the transaction, queued command or write for which [`Dispatch::Large`] was returned.
    pub(crate) async fn submit_large(&mut self, args: &[&[u8]]) {
        let replica = self.node.replica_of(&self.connection);
        match (self.large.take(), &mut self.queue) {
            (Some(transaction), _) => replica.transaction_large(&self.client, transaction).await,
            (None, Some(queue)) => queue.transaction.command_large(queue.db, args).await,
            (None, None) => replica.write_large(&self.client, self.connection.db.get(), args).await,
        }
    }

    /// Whether a READONLY client reads from this node's state directly. A leader serves linearizable reads
    /// instead, unless it has lost its majority. So does a current or former primary of the command's slot,
    /// because cluster clients send READONLY to primaries too (R138).
    fn reads_locally(&self, command: &Command, args: &[&[u8]]) -> bool {
        let (c, node) = (&self.connection, &self.node);
        c.modes.readonly.get()
            && c.in_flight.is_empty()
            && !((node.leads() || self.may_be_taken_for_primary(command, args))
                && node.cluster.can_serve_reads())
    }

    fn read(&self, command: &'static Command, args: &[&[u8]]) -> Dispatch {
        let (c, db) = (&self.connection, self.connection.db.get());
        if c.in_flight.len() >= READS_PENDING_MAX {
            if !c.in_flight.has_writes() && !self.has_gathered_writes() {
                return Dispatch::WhenFewer;
            }
            if !self.admits_read(command, args, 0, 0) {
                return if c.in_flight.fills_compound_window() {
                    Dispatch::WhenIdle
                } else {
                    Dispatch::WhenFewer
                };
            }
        }
        let mut shard = 0;
        if self.node.shards.is_multi_shard() {
            shard = match self.route(command, args, !self.reads_locally(command, args)) {
                Ok(shard) => shard,
                Err(dispatched) => return dispatched,
            };
        }
        // A participant may not have applied a committed transaction yet, so a read of a locked key must wait
        // (R41).
        let is_locked = || {
            self.node.shards.is_multi_shard()
                && self.node.shards.all()[shard]
                    .with_keyspace(|k| !self.node.shards.is_current(k) || k.cannot_serve_read(args))
                && !is_injected(Bug::LocalReadIgnoresLock)
        };
        let lags = || {
            self.node.shards.is_multi_shard()
                && self.node.shards.all()[shard].lags_behind_messages()
                && !is_injected(Bug::LocalReadBehindMessage)
        };
        let is_outdated = || self.node.shards.all()[shard].is_outdated();
        if self.reads_locally(command, args) && !is_outdated() && !is_locked() && !lags() {
            c.in_flight.shard.set(shard);
            return self.read_locally(command, args);
        }
        let lane = if c.in_flight.is_empty() { self.lane_of_reads(shard) } else { c.in_flight.lane.get() };
        if is_injected(Bug::TrackedAtArrival) && c.tracked.borrow().is_some() {
            self.node.tracking.register(c, command, args, 0);
        }
        if self.try_inline_read(command, args, shard) {
            return Dispatch::Done;
        }
        if !self.enter(lane, shard) {
            return Dispatch::WhenIdle;
        }
        match lane {
            // The read may hit a lock whose transaction is already acknowledged. As a write, it then waits
            // with the commands behind it.
            Lane::Writes
                if self.node.shards.is_multi_shard() && !is_injected(Bug::PipelinedReadIgnoresLock) =>
            {
                self.replica().write(&self.client, db, args)
            }
            Lane::Writes => self.replica().read_behind_writes(&self.client, db, args),
            Lane::Reads => self.replica().read(&self.client, db, args),
        }
        Dispatch::Done
    }

    /// Serves a read of a READONLY connection from this node's state, which includes everything that the
    /// connection has written or read (session consistency).
    fn read_locally(&self, command: &Command, args: &[&[u8]]) -> Dispatch {
        let (seed, c) = (self.node.replica.seed(), self.connection.clone());
        c.begin_command();
        // Returns false if the read needs the executor.
        let read = move |k: &Keyspace, args: &[&[u8]], is_on_executor: bool| {
            let mut is_done = true;
            let mut read = || {
                let run = &mut |reply: &mut Reply<'_>| {
                    k.read_local_copy(c.auth.user.get(), c.db.get(), args, seed, reply)
                };
                if is_on_executor { c.reply(run) } else { is_done = c.try_short_reply(run) }
            };
            match c.modes.no_touch.get() && !has_props(args[0], Props::TOUCHES) {
                true => k.without_touch(read),
                false => read(),
            }
            if is_done {
                c.position.seen.set(k.index());
                c.in_flight.finish_command();
            }
            is_done
        };
        if is_quick(command, args) && self.replica().with_keyspace(|k| read(k, args, false)) {
            return Dispatch::Done;
        }
        let (replica, owned, c) = (self.replica().clone(), owned(args), self.connection.clone());
        Dispatch::Async(Box::pin(async move {
            let look = move |k: &Keyspace| {
                let args: Vec<&[u8]> = owned.iter().map(Vec::as_slice).collect();
                // The keys may have migrated while the read waited for the executor.
                if k.slot_map().is_some() && k.cannot_serve_read(&args) {
                    return Some(owned);
                }
                read(k, &args, true);
                None
            };
            if let Some(owned) = replica.with_keyspace_on_executor(look).await {
                c.in_flight.lane.set(Lane::Reads);
                c.in_flight.add(1);
                replica.read(
                    &(c.clone() as Rc<dyn Client>),
                    c.db.get(),
                    &owned.iter().map(Vec::as_slice).collect::<Vec<_>>(),
                );
            }
        }))
    }

    /// Reads of a shard that this node does not host may have to go through that shard's log.
    fn lane_of_reads(&self, shard: usize) -> Lane {
        if shard != 0 && self.node.shards.opened()[shard].reads_through_log() {
            Lane::Writes
        } else {
            Lane::Reads
        }
    }

    /// Counts a command as in flight in a lane of a shard. Returns false if the commands in another lane or
    /// shard must finish first.
    fn enter(&self, lane: Lane, shard: usize) -> bool {
        let c = &self.connection;
        if !c.in_flight.is_empty()
            && (self.gathered() > 0 || (c.in_flight.lane.get(), c.in_flight.shard.get()) != (lane, shard))
        {
            return false;
        }
        c.in_flight.route(lane, shard);
        c.begin_command();
        c.in_flight.add(1);
        true
    }

    /// Writes a local reply in order, after the replies to the commands in flight.
    fn reply_in_order(&self, mut run: impl FnMut(&Keyspace, &mut Reply<'_>) + 'static) {
        let (c, current) = (self.connection.clone(), self.current.clone());
        let mut run = move |k: &Keyspace, _: u64, reply: &mut Reply<'_>| {
            let begun = reply.begin();
            run(k, reply);
            match &current {
                Some((command, args)) if args.is_empty() => {
                    reply.end(begun, command, &[command.name.as_bytes()], CallContext::Client, 0);
                }
                Some((command, args)) => {
                    let args: Vec<&[u8]> = args.iter().map(Vec::as_slice).collect();
                    reply.end(begun, command, &args, CallContext::Client, 0);
                }
                None => {}
            }
        };
        if c.in_flight.is_empty() {
            return self.node.replica.with_keyspace(|k| c.reply(&mut |reply| run(k, k.index(), reply)));
        }
        if self.gathered() > 0 {
            return self.gather_reply(Box::new(run));
        }
        let lane = c.in_flight.lane.get();
        self.enter(lane, c.in_flight.shard.get());
        self.reply_in_lane(lane, run);
    }

    /// Queues a local reply behind the commands in a lane. The caller has counted it with [`Self::enter`].
    fn reply_in_lane(&self, lane: Lane, mut run: impl FnMut(&Keyspace, u64, &mut Reply<'_>) + 'static) {
        let (c, id) = (self.connection.clone(), self.connection.id);
        let f = Box::new(move |k: &Keyspace, index| c.write_reply(index, &mut |reply| run(k, index, reply)));
        match lane {
            Lane::Writes => self.replica().local_behind_writes(id, f),
            Lane::Reads => self.replica().local(id, f),
        }
    }

    pub(crate) fn refuse(&mut self, error: &CommandError) -> Dispatch {
        match &mut self.queue {
            Some(queue) => queue.broken = true,
            None => self.reset_caching(),
        }
        self.count_rejected();
        let error = error.clone();
        self.reply_in_order(move |_, reply| reply.error(&error));
        Dispatch::Done
    }

    /// Refuses a command. If it is EXEC, also discards the transaction.
    fn refuse_or_abort(&mut self, command: &Command, error: &CommandError) -> Dispatch {
        if command.control == Control::Exec { self.refuse_exec(error) } else { self.refuse(error) }
    }

    fn count_rejected(&mut self) {
        if let Some(command) = self.dispatching.take() {
            self.node.stats.rejected(command);
        }
        self.current = None;
    }

    /// Refuses EXEC and discards the transaction.
    fn refuse_exec(&mut self, error: &CommandError) -> Dispatch {
        self.count_rejected();
        self.queue = None;
        self.forget_watches();
        let why = error.text().trim_start_matches("ERR ");
        let error = CommandError::new(format!("EXECABORT Transaction discarded because of: {why}"));
        self.reply_in_order(move |_, reply| reply.error(&error));
        Dispatch::Done
    }

    /// Executes a command that accesses no keys, and replies in order.
    fn connection_command(&self, command: &'static Command, args: &[&[u8]]) -> Dispatch {
        let owned = owned(args);
        if command.control == Control::Select {
            return self.select(args);
        }
        let (node, db) = (self.node.clone(), self.connection.db.get());
        self.reply_in_order(move |k, reply| {
            let args: Vec<&[u8]> = owned.iter().map(Vec::as_slice).collect();
            k.read(db, &args, node.now_ms(), 0, reply);
        });
        Dispatch::Done
    }

    fn select(&self, args: &[&[u8]]) -> Dispatch {
        let db = match parse_db(args[1], self.node.databases()) {
            Ok(db) => db,
            Err(error) => {
                self.reply_in_order(move |_, reply| reply.error(&error));
                return Dispatch::Done;
            }
        };
        // Each command carries its database, so those in flight are not affected.
        self.connection.db.set(db);
        self.reply_in_order(|_, reply| reply.ok());
        Dispatch::Done
    }

    /// Whether a login must wait. Before it is refused, the node applies what has been committed, because
    /// another node may have just acknowledged its password.
    fn awaits_users(&mut self, args: &[&[u8]]) -> bool {
        let barrier = self.login_barrier.take();
        let can_confirm =
            self.node.is_ready() && !self.node.is_witness && self.node.cluster.can_serve_reads();
        if !can_confirm || !commands::is_login_refused(&self.node.access.users(), args) {
            return false;
        }
        let barrier = barrier.unwrap_or_else(|| self.start_barrier());
        self.login_barrier = barrier.get().is_none().then_some(barrier);
        self.login_barrier.is_some()
    }

    fn session_command(&mut self, command: &'static Command, args: &[&[u8]]) -> Dispatch {
        match command.control {
            Control::Multi => self.multi(),
            Control::Discard => {
                self.replayed.clear();
                self.discard()
            }
            Control::Exec => self.exec(),
            Control::Watch => self.watch(args),
            Control::Unwatch => {
                self.unwatch_in_order();
                self.reply_in_order(|_, reply| reply.ok());
                Dispatch::Done
            }
            Control::Publish if self.try_publish_behind_writes(command, args) => Dispatch::Done,
            _ if !(self.connection.in_flight.is_empty()
                || command.is_query() && is_injected(Bug::SearchOvertakesWrites)) =>
            {
                Dispatch::WhenIdle
            }
            _ if authenticates(command, args)
                && self.node.is_ready()
                && !self.node.is_witness
                && self.node.shards.users_are_changing() =>
            {
                Dispatch::Soon
            }
            _ if authenticates(command, args) && self.awaits_users(args) => Dispatch::Soon,
            Control::Ping => self.ping_as_subscriber(args),
            Control::Reset if self.connection.subscriptions.borrow().len_of_all() > 0 => {
                Dispatch::WhenUnsubscribed
            }
            Control::Reset => {
                let begun = self.node.stats.restart_timer();
                self.queue = None;
                self.replayed.clear();
                self.forget_watches();
                self.node.stats.monitors.remove(&self.connection);
                self.node.tracking.disable(&self.connection);
                commands::reset(self);
                let place = CallContext::Client;
                let metered = FinishedCommand {
                    begun,
                    command,
                    args,
                    context: place,
                    error: None,
                    reply_bytes: 0,
                    sleep_ms: 0,
                };
                self.node.stats.record_command(&self.connection, &metered);
                Dispatch::Done
            }
            _ => match commands::action(command, self, args) {
                Action::Done => Dispatch::Done,
                Action::SelfTimed(work) => Dispatch::Async(work),
                Action::Async(work) => Dispatch::Async(commands::with_stats(
                    work,
                    command,
                    self.node.clone(),
                    self.connection.clone(),
                    owned(args),
                )),
            },
        }
    }

    /// PING in RESP2 subscriber mode, whose reply has the form of a message.
    fn ping_as_subscriber(&self, args: &[&[u8]]) -> Dispatch {
        let text = args.get(1).copied().unwrap_or_default();
        self.connection.reply(&mut |reply| match args.len() {
            1 | 2 => {
                reply.array(2);
                reply.bulk(b"pong");
                reply.bulk(text);
            }
            _ => reply.error(&CommandError::wrong_arity("ping")),
        });
        Dispatch::Done
    }
}

/// Looks up a command that is not in the replicated command table, but that sessions implement.
fn resolve_session_command(args: &[&[u8]]) -> Option<Result<&'static Command, CommandError>> {
    let command = command::lookup_session_only(args[0])?;
    Some(if command.accepts_arg_count(args.len()) {
        Ok(command)
    } else {
        Err(CommandError::wrong_arity(command.name))
    })
}

fn owned(args: &[&[u8]]) -> Vec<Vec<u8>> {
    args.iter().map(|arg| arg.to_vec()).collect()
}

/// Detects an HTTP request, which a web page can make a browser send. The connection must be closed before
/// the body is parsed as commands.
fn is_http(name: &[u8]) -> bool {
    name.eq_ignore_ascii_case(b"post") || name.eq_ignore_ascii_case(b"host:")
}

fn parse_db(arg: &[u8], databases: usize) -> Result<usize, CommandError> {
    let n = quorate_resp::parse_integer(arg).ok_or(CommandError::NOT_AN_INTEGER)?;
    let n = i32::try_from(n).map_err(|_| {
        CommandError::fixed("ERR value is out of range, value must between -2147483648 and 2147483647")
    })?;
    usize::try_from(n).ok().filter(|n| *n < databases).ok_or(CommandError::DB_OUT_OF_RANGE)
}

/// Whether a command is AUTH, or HELLO with AUTH.
fn authenticates(command: &Command, args: &[&[u8]]) -> bool {
    let says_auth = || args.iter().skip(1).any(|word| word.eq_ignore_ascii_case(b"auth"));
    command.control == Control::Auth || command.control == Control::Hello && says_auth()
}

/// Whether a command is allowed before the node has caught up: it neither depends on data nor changes
/// anything.
fn runs_while_loading(command: &Command, args: &[&[u8]]) -> bool {
    command.has(Props::WHILE_LOADING)
        || command.has(Props::REPORTS_WHILE_LOADING) && command.only_reports.is_some_and(|only| only(args))
}

/// Whether a command may read or change keys.
fn uses_keys(command: &Command) -> bool {
    // The channel of SPUBLISH and SSUBSCRIBE counts as a key, but only for routing.
    let names_keys = !command.keys.is_empty() && !command.flags.contains(Flags::PUBSUB);
    names_keys
        || command.flags.intersects(Flags::WRITE | Flags::READONLY)
        || command.search.is_some()
        || command.has(Props::READS_DATASET)
        || !matches!(command.nested, command::Nested::None | command::Nested::Inspected(_))
}

/// Whether a command is allowed on a witness: it concerns only the node itself.
fn runs_on_witness(command: &Command, args: &[&[u8]]) -> bool {
    runs_while_loading(command, args)
        || command.flags.contains(Flags::NO_AUTH)
        || command.has(Props::ON_WITNESS)
}
