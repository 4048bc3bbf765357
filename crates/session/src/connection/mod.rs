//! The state of a client connection that the rest of the node shares, above all its output buffer.
//!
//! - `input`: memory admission for large commands.
//! - `replies`: produces replies within the memory limits.
//! - `output`: writes replies to the socket.
//! - `relay`: back-pressure for replies from another region.
//! - `describe`: the format of CLIENT LIST.
//! - `slow_step`: moves the work on a large request to the executor.
//! - `snapshot`: reads in a snapshot.

pub(crate) mod describe;
pub(crate) mod input;
pub(crate) mod link;
pub(crate) mod output;
mod relay;
pub(crate) mod replies;
mod slow_step;
pub(crate) mod snapshot;

use std::cell::{Cell, RefCell};
use std::collections::VecDeque;
use std::net::SocketAddr;
use std::pin::Pin;
use std::rc::Rc;

use quorate_env::budget::STEP_BYTES;
use quorate_env::{Budget, Charge, Instant, MemoryUse};
use quorate_inject::{Bug, is_injected};
use quorate_keyspace::acl::{DEFAULT_NAME, DEFAULT_USER, Denial, Name};
use quorate_keyspace::command::Command;
use quorate_keyspace::{
    BlockedId, CallContext, FinishedCommand, Meter, REFUSABLE_BYTES, Reply, UnblockReason,
};
use quorate_replica::{Backup, Client, Replica, ReplyFormat, TraceParent};
use quorate_resp::Protocol;
use tokio::sync::Notify;

use crate::acl::{Access, AclEvent, Context};
use crate::node::isolation::Disconnect;
use crate::node::maintenance::Notices;
use crate::node::memory::ConnectionMemory;
use crate::psync::ReplconfOptions;
use crate::pubsub::channels::Subscriptions;
use crate::pubsub::tracking::{Tracked, Tracking};
use crate::stats::{Monitors, Stats};
use output::Sending;

/// A connection whose unread replies exceed this is closed. `client-output-buffer-limit` may set a lower limit.
pub(crate) const OUTPUT_BYTES_MAX: usize = 1 << 30;

/// The maximum number of commands in flight.
const PENDING_MAX: usize = 16 << 10;
/// The pipelining window is sized so that the replies in flight total about this much.
const WINDOW_BYTES: usize = 16 << 20;

/// The lane of the replica in which a connection's commands are in flight.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Lane {
    Reads,
    Writes,
}

/// CLIENT REPLY.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum ReplyMode {
    On,
    Off,
    /// The next command gets no reply.
    SkipNext,
    /// The current command gets no reply.
    Skip,
}

/// A command that is blocked on a key.
#[derive(Debug, Clone, Copy)]
pub(crate) struct Blocked {
    pub(crate) waiter: BlockedId,
    pub(crate) has_timeout: bool,
    /// Unblocking has been requested.
    pub(crate) is_unblocking: bool,
}

/// A client connection. It is shared by its session, the client registry, and the replicas while commands are in flight.
pub struct Connection {
    /// Unique in the cluster.
    pub(crate) id: u64,
    pub(crate) addr: String,
    pub(crate) local_addr: String,
    /// The node's command statistics.
    pub(crate) stats: Rc<Stats>,
    /// The node's ACL, which logs this connection's denials.
    access: Rc<Access>,
    /// The number of the connection's ACL user.
    pub(crate) user: Cell<u64>,
    pub(crate) user_name: RefCell<Name>,
    pub(crate) since: Instant,
    pub(crate) protocol: Cell<Protocol>,
    pub(crate) reply_mode: Cell<ReplyMode>,
    pub(crate) out: RefCell<Vec<u8>>,
    /// The offset in `out` of the reply that is being written.
    reply_start: Cell<Option<usize>>,
    /// The number of commands in flight: submitted and not yet replied to.
    pub(crate) pending: Cell<usize>,
    /// Their approximate size.
    pub(crate) pending_bytes: Cell<usize>,
    pub(crate) lane: Cell<Lane>,
    /// The shard of the commands in flight, or of the last ones.
    pub(crate) shard: Cell<usize>,
    /// The log index of the state that the last reply reflects.
    pub(crate) seen: Cell<u64>,
    /// The log index of the last acknowledged write, which WAIT waits for.
    pub(crate) written: Cell<u64>,
    /// An administrative command may have written to the log after that, at an index that this node does not know.
    pub(crate) has_unindexed_write: Cell<bool>,
    /// Wakes the session when there is output or the connection must close.
    pub(crate) wake: Notify,
    pub(crate) closing: Cell<bool>,
    /// An asynchronous command is running, or CLIENT PAUSE is holding a command back.
    pub(crate) is_waiting: Cell<bool>,
    /// The last submitted command may block on a key. No later command is dispatched until it has its reply.
    pub(crate) may_block: Cell<bool>,
    /// Set while the command is blocked in a shard.
    pub(crate) blocked: Cell<Option<Blocked>>,
    /// When the command first blocked, in any shard.
    pub(crate) waits_since: Cell<Option<Instant>>,
    /// A reply is buffered elsewhere and will be delivered later. Pushes that arrive meanwhile must follow it (R42).
    has_buffered_reply: Cell<bool>,
    /// The connection closes after that reply.
    closes_after_reply: Cell<bool>,
    /// WAIT or WAITAOF is in progress.
    pub(crate) awaits_replicas: Cell<bool>,
    /// A CLIENT UNBLOCK that has ended the wait, or will as soon as the command in flight blocks.
    pub(crate) unblocked: Cell<Option<UnblockReason>>,
    /// The client has closed its sending side. It may still read.
    pub(crate) input_closed: Cell<bool>,
    /// Notified when the client closes its sending side.
    pub(crate) on_input_closed: Notify,
    /// Notified when the client must stop blocking on keys of several shards.
    on_unblock: Notify,
    /// The connection closes once the current reply is written.
    pub(crate) quit: Cell<bool>,
    /// The connection is about to be closed, because the node has no quorum.
    pub(crate) disconnect: Cell<Option<Disconnect>>,
    pub(crate) name: RefCell<Vec<u8>>,
    pub(crate) lib_name: RefCell<Vec<u8>>,
    /// The trace that its writes belong to.
    pub(crate) trace: Cell<Option<TraceParent>>,
    pub(crate) lib_ver: RefCell<Vec<u8>>,
    pub(crate) db: Cell<usize>,
    pub(crate) authenticated: Cell<bool>,
    /// Whether the connection uses TLS.
    pub(crate) is_tls: Cell<bool>,
    /// The user name and password hash of an AUTH before the node had caught up. They are revalidated afterwards.
    pub(crate) early_login: RefCell<Option<(Vec<u8>, [u8; 32])>>,
    pub(crate) readonly: Cell<bool>,
    /// The slots whose primary this node has been since READONLY.
    pub(crate) primary_slots: RefCell<Option<Rc<quorate_keyspace::SlotSet>>>,
    /// CLIENT CAPA redirect.
    pub(crate) has_redirect_capability: Cell<bool>,
    /// A proxy has declared that its client is on another host.
    pub(crate) is_remote: Cell<bool>,
    /// Whether it comes through a proxy.
    pub(crate) is_proxied: Cell<bool>,
    /// QUORATE REDIRECT.
    pub(crate) redirects: Cell<bool>,
    pub(crate) no_evict: Cell<bool>,
    pub(crate) no_touch: Cell<bool>,
    /// QUORATE SNAPSHOT.
    pub(crate) snapshot: RefCell<Option<Rc<snapshot::Snapshot>>>,
    pub(crate) notices: Cell<Notices>,
    pub(crate) last_command: Cell<&'static str>,
    pub(crate) last_active: Cell<Instant>,
    pub(crate) queued: Cell<Option<usize>>,
    pub(crate) watched: Cell<usize>,
    pub(crate) buffered: Cell<usize>,
    /// The connection is idle, so its buffers should be freed.
    pub(crate) frees_buffers: Cell<bool>,
    /// Its memory use apart from replies.
    pub(crate) memory: ConnectionMemory,
    /// The replies that are being written to the socket. `writing` is the number of bytes left.
    pub(crate) sending: RefCell<Sending>,
    pub(crate) writing: Cell<usize>,
    /// The charge of unread replies against the node's memory budget.
    charge: RefCell<Charge>,
    budget: Budget,
    /// The size of that charge.
    charged: Cell<usize>,
    /// Since when the output has exceeded the soft limit.
    pub(crate) over_soft_limit: Cell<Option<Instant>>,
    pub(crate) bytes_in: Cell<u64>,
    pub(crate) bytes_out: Cell<u64>,
    pub(crate) commands: Cell<u64>,
    /// The number of error replies.
    pub(crate) errors: Cell<u64>,
    /// The last reply was an error.
    pub(crate) failed: Cell<bool>,
    /// MONITOR.
    pub(crate) monitors: Cell<bool>,
    /// The REPLCONF options of a Redis replica.
    pub(crate) replconf: Cell<ReplconfOptions>,
    /// Client-side caching.
    pub(crate) tracked: RefCell<Option<Rc<Tracked>>>,
    /// The node's table of tracked keys.
    tracking: Rc<Tracking>,
    /// The number of commands started on this connection. `finished` counts those that have their reply.
    pub(crate) begun: Cell<u64>,
    finished: Cell<u64>,
    /// The sequence numbers of the commands in flight whose reads are tracked for client-side caching.
    tracked_commands: RefCell<VecDeque<u64>>,
    /// QUORATE LINK.
    pub(crate) link: RefCell<link::LinkState>,
    /// Its replies from other regions.
    pub(crate) relay: relay::Relay,
    /// It serves the console, so its replies are [previews](Reply::preview).
    pub(crate) wants_previews: Cell<bool>,
    /// The backup that the client is fetching.
    pub(crate) backup: RefCell<Option<Rc<Backup>>>,
    /// Its channels and patterns.
    pub(crate) subscriptions: RefCell<Subscriptions>,
    /// Pushes that are deferred until the current reply is complete.
    deferred: RefCell<Vec<u8>>,
    /// The size of the largest recent reply, which determines the pipelining window.
    pub(crate) largest_reply: Cell<usize>,
    /// See [`Self::compound_window`].
    compound_window: Cell<usize>,
    has_filled_window: Cell<bool>,
    /// The session waits to be polled on the executor.
    needs_executor: Cell<bool>,
}

impl Connection {
    pub(crate) fn new(
        id: u64,
        addr: String,
        local_addr: String,
        authenticated: bool,
        memory: &Budget,
        stats: Rc<Stats>,
        access: Rc<Access>,
        held: ConnectionMemory,
        tracking: Rc<Tracking>,
    ) -> Rc<Self> {
        let now = Instant::now();
        Rc::new(Self {
            id,
            addr,
            local_addr,
            stats,
            access,
            user: Cell::new(DEFAULT_USER),
            user_name: RefCell::new(DEFAULT_NAME.into()),
            since: now,
            protocol: Cell::new(Protocol::Resp2),
            reply_mode: Cell::new(ReplyMode::On),
            out: RefCell::default(),
            reply_start: Cell::new(None),
            pending: Cell::new(0),
            pending_bytes: Cell::new(0),
            lane: Cell::new(Lane::Reads),
            shard: Cell::new(0),
            seen: Cell::new(0),
            written: Cell::new(0),
            has_unindexed_write: Cell::new(false),
            wake: Notify::new(),
            closing: Cell::new(false),
            is_waiting: Cell::new(false),
            may_block: Cell::new(false),
            blocked: Cell::new(None),
            waits_since: Cell::new(None),
            has_buffered_reply: Cell::new(false),
            closes_after_reply: Cell::new(false),
            awaits_replicas: Cell::new(false),
            unblocked: Cell::new(None),
            input_closed: Cell::new(false),
            on_input_closed: Notify::new(),
            on_unblock: Notify::new(),
            quit: Cell::new(false),
            disconnect: Cell::new(None),
            name: RefCell::default(),
            lib_name: RefCell::default(),
            trace: Cell::default(),
            lib_ver: RefCell::default(),
            db: Cell::new(0),
            authenticated: Cell::new(authenticated),
            is_tls: Cell::new(false),
            early_login: RefCell::default(),
            readonly: Cell::new(false),
            primary_slots: RefCell::default(),
            has_redirect_capability: Cell::new(false),
            is_remote: Cell::new(false),
            is_proxied: Cell::new(false),
            redirects: Cell::new(false),
            no_evict: Cell::new(false),
            no_touch: Cell::new(false),
            snapshot: RefCell::default(),
            notices: Cell::default(),
            last_command: Cell::new("NULL"),
            last_active: Cell::new(now),
            queued: Cell::new(None),
            watched: Cell::new(0),
            buffered: Cell::new(0),
            frees_buffers: Cell::new(false),
            memory: held,
            sending: RefCell::default(),
            writing: Cell::new(0),
            charge: RefCell::new(memory.charge(MemoryUse::Replies)),
            budget: memory.clone(),
            charged: Cell::new(0),
            over_soft_limit: Cell::new(None),
            bytes_in: Cell::new(0),
            bytes_out: Cell::new(0),
            commands: Cell::new(0),
            errors: Cell::new(0),
            failed: Cell::new(false),
            monitors: Cell::new(false),
            replconf: Cell::default(),
            tracked: RefCell::default(),
            tracking,
            begun: Cell::new(0),
            finished: Cell::new(0),
            tracked_commands: RefCell::default(),
            link: RefCell::default(),
            relay: relay::Relay::new(memory),
            wants_previews: Cell::new(false),
            backup: RefCell::default(),
            subscriptions: RefCell::default(),
            deferred: RefCell::default(),
            largest_reply: Cell::new(0),
            compound_window: Cell::new(READS_PENDING_MAX),
            has_filled_window: Cell::new(false),
            needs_executor: Cell::new(false),
        })
    }

    /// Writes a reply of the session itself. The caller is responsible for the order of replies.
    pub(crate) fn reply(&self, run: &mut dyn FnMut(&mut Reply<'_>)) {
        self.stats.restart_timer();
        let mut out = self.out.borrow_mut();
        let start = out.len();
        self.produce(&mut out, false, run);
        self.complete_reply(&mut out, start);
    }

    /// Sends out-of-band data, such as a push, between two replies.
    pub(crate) fn push(&self, message: &[u8]) {
        if self.closing.get() || self.closes_after_reply.get() {
            return;
        }
        match self.out.try_borrow_mut() {
            Ok(mut out) if self.reply_start.get().is_none() && !self.has_buffered_reply.get() => {
                out.extend_from_slice(message);
                self.check_push_memory(&mut out);
                self.check_output(&mut out);
            }
            _ => self.defer_push(message),
        }
        self.wake.notify_one();
    }

    /// Defers a message until the current reply is complete.
    fn defer_push(&self, message: &[u8]) {
        let mut deferred = self.deferred.borrow_mut();
        deferred.extend_from_slice(message);
        if deferred.len() > OUTPUT_BYTES_MAX || self.exceeds_hard_limit(self.writing.get() + deferred.len()) {
            *deferred = Vec::new();
            drop(deferred);
            self.close();
        }
    }

    /// Closes the connection if its unread pushes exceed the memory budget. Unlike a read, a push cannot be refused.
    fn check_push_memory(&self, out: &mut Vec<u8>) {
        let waiting = self.writing.get() + out.len();
        if waiting <= REFUSABLE_BYTES || waiting < self.charged.get() + STEP_BYTES {
            return;
        }
        let mut charge = self.charge.borrow_mut();
        let admitted = charge.try_set(waiting);
        self.charged.set(charge.bytes());
        drop(charge);
        if !admitted {
            tracing::info!(
                client = self.id,
                waiting,
                "closing a connection: its unread output exceeds queue-memory-limit"
            );
            *out = Vec::new();
            self.close();
        }
    }

    /// Writes a reply that consists of pushes, which CLIENT REPLY does not suppress.
    pub(crate) fn reply_with_pushes(&self, run: &mut dyn FnMut(&mut Reply<'_>)) {
        self.stats.restart_timer();
        let mode = self.reply_mode.replace(ReplyMode::On);
        self.reply(run);
        self.reply_mode.set(if mode == ReplyMode::Skip { ReplyMode::On } else { mode });
    }

    /// The number of commands that may be in flight from now on, judging by the largest recent reply. That size decays with each call.
    pub(crate) fn next_window(&self) -> usize {
        let largest = self.largest_reply.get().max(1);
        self.largest_reply.set(largest / 2);
        (WINDOW_BYTES / largest).clamp(1, PENDING_MAX)
    }

    /// Starts a command. Each call must be matched by [`Self::finish_command`].
    pub(crate) fn begin_command(&self) {
        self.begun.set(self.begun.get() + 1);
        if self.tracked.borrow().as_ref().is_some_and(|tracked| tracked.wants()) {
            self.track_command();
        }
    }

    /// Starts a command that has the connection to itself until it has its reply.
    pub(crate) fn begin_exclusive(&self) {
        self.lane.set(Lane::Writes);
        self.begin_command();
        self.pending.set(self.pending.get() + 1);
    }

    /// Marks the command just started, so that the keys it reads are tracked if the client has tracking on by then.
    pub(crate) fn track_command(&self) {
        self.tracked_commands.borrow_mut().push_back(self.begun.get());
    }

    /// Finishes the oldest unfinished command.
    pub(crate) fn finish_command(&self) {
        let finished = self.finished.get() + 1;
        self.finished.set(finished);
        let mut tracked = self.tracked_commands.borrow_mut();
        while tracked.pop_front_if(|number| *number <= finished).is_some() {}
    }

    /// Whether the client is in RESP2 subscriber mode. Its commands are restricted, because RESP2 cannot distinguish messages from replies.
    pub(crate) fn is_resp2_subscriber(&self) -> bool {
        self.protocol.get() == Protocol::Resp2 && !self.subscriptions.borrow().is_empty()
    }

    /// Completes the reply at `start`: counts errors, applies CLIENT REPLY, and enforces the output limits.
    fn complete_reply(&self, out: &mut Vec<u8>, start: usize) {
        let failed = out.get(start) == Some(&b'-');
        self.failed.set(failed);
        if failed && self.stats.record_error_reply(out[start + 1..].trim_ascii_end()) {
            self.errors.set(self.errors.get() + 1);
        }
        match self.reply_mode.get() {
            ReplyMode::On => {}
            ReplyMode::Off => out.truncate(start),
            ReplyMode::SkipNext => {}
            ReplyMode::Skip => {
                out.truncate(start);
                self.reply_mode.set(ReplyMode::On);
            }
        }
        self.largest_reply.set(self.largest_reply.get().max(out.len() - start));
        self.flush_deferred(out);
        self.check_output(out);
    }

    /// Appends the deferred pushes once no reply is in progress. Returns whether there were any.
    fn flush_deferred(&self, out: &mut Vec<u8>) -> bool {
        self.has_buffered_reply.set(false);
        let mut deferred = self.deferred.borrow_mut();
        let has_any = !deferred.is_empty();
        out.append(&mut deferred);
        has_any
    }

    /// Closes the connection if its output exceeds the hard limit, and updates the memory accounting.
    fn check_output(&self, out: &mut Vec<u8>) {
        let waiting = self.writing.get() + out.len();
        if self.closing.get() || out.len() > OUTPUT_BYTES_MAX || self.exceeds_hard_limit(waiting) {
            *out = Vec::new();
            self.close();
        }
        self.charge_output(self.writing.get() + out.len());
        self.account_memory(self.writing.get() + out.len());
    }

    /// Charges `bytes` of output to the node's memory budget, in coarse steps.
    pub(crate) fn charge_output(&self, bytes: usize) {
        if bytes.abs_diff(self.charged.get()) >= STEP_BYTES || (bytes == 0 && self.charged.get() > 0) {
            let mut charge = self.charge.borrow_mut();
            charge.set(bytes);
            self.charged.set(charge.bytes());
        }
    }

    /// The bytes of output that wait to be written. While a reply is being composed, `out` is not counted.
    pub(crate) fn output_bytes(&self) -> usize {
        self.writing.get() + self.out.try_borrow().map_or(0, |out| out.len())
    }

    /// Whether the client waits for a key, for replicas or for the end of a pause, as INFO and CLIENT LIST count it.
    pub(crate) fn is_blocked(&self) -> bool {
        self.blocked.get().is_some() || self.is_waiting.get()
    }

    /// Requests that the blocked command be unblocked. It may still be served first. Returns false if there is nothing to unblock.
    pub(crate) fn unblock(&self, replica: &Replica, release: UnblockReason) -> bool {
        if self.blocked.get().is_none() && self.may_block.get() && self.unblocked.get().is_none() {
            // The command is not applied yet, or is blocked on keys of several shards.
            self.unblocked.set(Some(release));
            self.on_unblock.notify_one();
            return self.pending.get() > 0;
        }
        let Some(blocked) = self.blocked.get().filter(|blocked| !blocked.is_unblocking) else { return false };
        self.blocked.set(Some(Blocked { is_unblocking: true, ..blocked }));
        replica.release(blocked.waiter, release);
        true
    }

    /// Why the client must not block, if so. As in Redis, a client that has closed its sending side does not block.
    fn unblock_reason(&self) -> Option<UnblockReason> {
        let is_gone = self.closing.get() || self.input_closed.get();
        self.unblocked.get().or(is_gone.then_some(UnblockReason::Timeout))
    }

    /// The client's address; `None` for a Unix socket.
    pub(crate) fn tcp_addr(&self) -> Option<SocketAddr> {
        self.addr.parse().ok()
    }

    /// The address of the client whose commands these are. On a link, that is a client of another region.
    pub(crate) fn client_addr(&self) -> String {
        self.link.borrow().client_addr.as_ref().unwrap_or(&self.addr).clone()
    }

    /// Whether the client is on this host.
    pub(crate) fn is_local(&self) -> bool {
        !self.is_remote.get() && self.tcp_addr().is_none_or(|addr| addr.ip().to_canonical().is_loopback())
    }

    /// Authenticates the connection as this user.
    pub(crate) fn log_in(&self, user: u64, name: &Name) {
        *self.early_login.borrow_mut() = None;
        self.user.set(user);
        self.user_name.borrow_mut().clone_from(name);
        self.authenticated.set(true);
    }

    /// Reverts to the default user. `is_authenticated`: that user needs no password.
    pub(crate) fn log_out(&self, is_authenticated: bool) {
        self.log_in(DEFAULT_USER, &DEFAULT_NAME.into());
        self.authenticated.set(is_authenticated);
    }

    /// Records a denial in the ACL log.
    pub(crate) fn log_denial(&self, reason: &'static str, context: Context, user: &[u8], object: &[u8]) {
        let (user, object) = (user.to_vec(), object.to_vec());
        let client = describe::describe(self, &[]);
        self.access.acl_log.record(AclEvent { reason, context, object, user, client });
    }

    /// Closes the connection because its user has lost a permission. The reply to the command that may have caused this is sent first.
    pub(crate) fn close_after_reply(&self) {
        if self.has_buffered_reply.get() && !self.may_block.get() {
            self.closes_after_reply.set(true);
        } else {
            self.close();
        }
    }

    /// Makes the session close the connection when it next runs.
    pub(crate) fn close(&self) {
        self.closing.set(true);
        self.on_unblock.notify_one();
        self.wake.notify_one();
    }
}

impl Meter for Connection {
    fn begin(&self) -> u64 {
        self.stats.begun()
    }

    fn called(&self, db: usize, command: &'static Command, args: &[&[u8]]) {
        let monitors = &self.stats.monitors;
        if monitors.is_active()
            && let Some(line) = Monitors::line(db, "lua", command, args)
        {
            monitors.feed(&line);
        }
    }

    /// Registers the keys of a read for client-side caching.
    fn reads(&self, command: &'static Command, args: &[&[u8]], at: u64) {
        let is_tracked = || self.tracked_commands.borrow().front() == Some(&(self.finished.get() + 1));
        if self.tracked.borrow().is_some() && is_tracked() && !is_injected(Bug::TrackedAtArrival) {
            self.tracking.register(self, command, args, at);
        }
    }

    fn expired(&self, key: &[u8]) {
        self.tracking.invalidate_expired(self.id, key);
    }

    fn denied(&self, denial: &Denial<'_>, place: CallContext) {
        self.log_denial(denial.reason.word(), place.into(), denial.user, denial.object);
    }

    fn rejected(&self, command: Option<&'static Command>, place: CallContext, error: &str) {
        if let Some(command) = command {
            self.stats.rejected(command);
        }
        if place != CallContext::Client {
            self.stats.inner_error(self, place, error.as_bytes());
        }
    }

    fn end(&self, metered: &FinishedCommand<'_>) {
        self.stats.record_command(self, metered);
    }
}

impl Client for Connection {
    fn id(&self) -> u64 {
        self.id
    }

    fn trace(&self) -> Option<TraceParent> {
        self.trace.get()
    }

    fn reply_format(&self) -> Option<ReplyFormat> {
        let format =
            ReplyFormat { protocol: self.protocol.get(), is_monitored: self.stats.monitors.is_active() };
        (!self.wants_previews.get()).then_some(format)
    }

    fn is_tracking(&self) -> bool {
        self.tracked.borrow().is_some()
    }

    fn touches(&self) -> bool {
        !self.no_touch.get()
    }

    fn user(&self) -> u64 {
        self.user.get()
    }

    fn write(&self, run: &mut dyn FnMut(&mut Reply<'_>)) {
        if self.closing.get() {
            return run(&mut Reply::discard());
        }
        let mut out = self.out.borrow_mut();
        if self.reply_start.get().is_none() {
            self.reply_start.set(Some(out.len()));
        }
        if !self.produce(&mut out, self.wants_previews.get(), run) {
            self.reply_start.set(None);
            self.check_output(&mut out);
        }
    }

    fn write_deferred(&self, out: &mut Vec<u8>, run: &mut dyn FnMut(&mut Reply<'_>)) {
        self.has_buffered_reply.set(true);
        self.produce(out, self.wants_previews.get(), run);
    }

    fn set_blocked_across_shards(&self, begins: bool) {
        self.is_waiting.set(begins);
    }

    fn unblock_requested(&self) -> Pin<Box<dyn Future<Output = UnblockReason> + '_>> {
        Box::pin(async {
            loop {
                match self.unblock_reason() {
                    Some(release) => return release,
                    None => self.on_unblock.notified().await,
                }
            }
        })
    }

    fn route_to_shard(&self, shard: usize) {
        self.lane.set(Lane::Writes);
        self.shard.set(shard);
        // An unblock request may have gone to the shard that the command has left.
        if self.blocked.take().is_some_and(|blocked| blocked.is_unblocking) {
            self.unblocked.set(Some(UnblockReason::Timeout));
        }
    }

    fn blocked_since(&self) -> Instant {
        let since = self.waits_since.get().unwrap_or_else(Instant::now);
        self.waits_since.set(Some(since));
        since
    }

    fn done(&self, index: u64) {
        let mut out = self.out.borrow_mut();
        let start = self.reply_start.take().unwrap_or(out.len());
        let was_blocked = self.blocked.take().is_some();
        if self.input_closed.get()
            && (was_blocked || self.is_waiting.get() && self.may_block.get())
            && is_null(&out[start..])
        {
            // The client has closed its sending side and was not served. As in Redis, close without a reply.
            out.truncate(start);
            self.quit.set(true);
        }
        self.complete_reply(&mut out, start);
        drop(out);
        self.seen.set(index);
        if self.lane.get() == Lane::Writes {
            self.written.set(index);
        }
        self.finish_command();
        let pending = self.pending.get() - 1;
        self.pending.set(pending);
        if pending == 0 {
            self.pending_bytes.set(0);
            if self.closes_after_reply.get() {
                self.close();
            }
        }
        self.wake.notify_one();
    }

    fn accept_reply(&self) -> Option<usize> {
        let mut out = self.out.borrow_mut();
        let start = self.reply_start.get().unwrap_or(out.len());
        let length = out.len() - start;
        if length <= REFUSABLE_BYTES {
            return Some(length);
        }
        let mut charge = self.charge.borrow_mut();
        let admitted = charge.try_set(self.writing.get() + out.len());
        self.charged.set(charge.bytes());
        if !admitted {
            // Copy the buffer, so that the memory of the discarded reply is freed.
            *out = out[..start].to_vec();
        }
        admitted.then_some(length)
    }

    fn postpone(&self) {
        self.reply_start.set(None);
        let mut out = self.out.borrow_mut();
        if self.flush_deferred(&mut out) {
            self.check_output(&mut out);
            self.wake.notify_one();
        }
    }

    fn on_block(&self, waiter: BlockedId, has_timeout: bool) -> Option<UnblockReason> {
        let ends = self.unblock_reason();
        self.blocked.set(Some(Blocked { waiter, has_timeout, is_unblocking: ends.is_some() }));
        self.wake.notify_one();
        ends
    }
}

/// Whether a reply is null, in either protocol.
fn is_null(answer: &[u8]) -> bool {
    matches!(answer, b"*-1\r\n" | b"$-1\r\n" | b"_\r\n")
}

/// A write or a transaction of at least this size is copied in steps.
pub(crate) const LARGE_BYTES: usize = 4 << 20;

/// A read is submitted only while fewer commands than this are in flight, because the size of its reply is unknown and may be large.
pub(crate) const READS_PENDING_MAX: usize = 64;
