//! The state of a client connection that the rest of the node shares, above all its output buffer.
//!
//! - `peer`, `auth`, `modes`: the client, its ACL user, and the modes that it has selected.
//! - `input`: the receiving side, and memory admission for large commands.
//! - `in_flight`: the commands that await their replies, and the pipelining windows.
//! - `blocking`: waits for keys and replicas, and CLIENT UNBLOCK.
//! - `replies`: produces replies and pushes within the memory limits.
//! - `output`: buffers them and writes them to the socket.
//! - `traffic`: counters of commands and bytes.
//! - `link`: a connection from another region, and the receipts of writes to one.
//! - `relay`: back-pressure for replies from another region.
//! - `describe`: the format of CLIENT LIST.
//! - `slow_step`: moves the work on a large request to the executor.
//! - `snapshot`: reads in a snapshot.

pub(crate) mod auth;
mod blocking;
pub(crate) mod describe;
mod in_flight;
pub(crate) mod input;
pub(crate) mod link;
mod modes;
pub(crate) mod output;
mod peer;
mod relay;
pub(crate) mod replies;
mod slow_step;
pub(crate) mod snapshot;
mod traffic;
pub(crate) mod wake;

use std::cell::{Cell, RefCell};
use std::pin::Pin;
use std::rc::Rc;

use quorate_env::{Budget, Instant};
use quorate_inject::{Bug, is_injected};
use quorate_keyspace::acl::Denial;
use quorate_keyspace::command::Command;
use quorate_keyspace::{BlockedId, CallContext, FinishedCommand, Meter, Reply, UnblockReason};
use quorate_replica::{Backup, Client, ReplyFormat, TraceParent};
use quorate_resp::Protocol;

use crate::acl::{Access, AclEvent, Context};
use crate::node::isolation::Disconnect;
use crate::node::memory::ConnectionMemory;
use crate::psync::ReplconfOptions;
use crate::pubsub::channels::Subscriptions;
use crate::pubsub::tracking::{Tracked, Tracking};
use crate::stats::{Monitors, Stats};
use blocking::{Blocked, Blocking};
use in_flight::{InFlight, LogPosition};
use input::Input;
use modes::Modes;
use output::Output;

pub(crate) use auth::Auth;
pub(crate) use in_flight::{Lane, READS_PENDING_MAX};
pub(crate) use modes::ReplyMode;
pub(crate) use output::OUTPUT_BYTES_MAX;
pub(crate) use peer::Peer;
pub(crate) use traffic::Traffic;

/// A client connection. It is shared by its session, the client registry, and the replicas while commands are
/// in flight.
pub struct Connection {
    /// Unique in the cluster.
    pub(crate) id: u64,
    pub(crate) peer: Peer,
    pub(crate) auth: Auth,
    pub(crate) modes: Modes,
    pub(crate) input: Input,
    pub(crate) in_flight: InFlight,
    pub(crate) position: LogPosition,
    pub(crate) blocking: Blocking,
    pub(crate) output: Output,
    pub(crate) traffic: Traffic,
    /// The node's command statistics.
    pub(crate) stats: Rc<Stats>,
    /// The node's ACL, which logs this connection's denials.
    access: Rc<Access>,
    pub(crate) since: Instant,
    pub(crate) protocol: Cell<Protocol>,
    /// Wakes the session when there is output or the connection must close.
    pub(crate) wake: wake::Wake,
    pub(crate) closing: Cell<bool>,
    /// The connection closes after the reply that is buffered elsewhere.
    closes_after_reply: Cell<bool>,
    /// The connection closes once the current reply is written.
    pub(crate) quit: Cell<bool>,
    /// The connection is about to be closed, because the node has no quorum.
    pub(crate) disconnect: Cell<Option<Disconnect>>,
    pub(crate) db: Cell<usize>,
    pub(crate) last_command: Cell<&'static str>,
    pub(crate) last_active: Cell<Instant>,
    pub(crate) queued: Cell<Option<usize>>,
    pub(crate) watched: Cell<usize>,
    /// The connection is idle, so its buffers should be freed.
    pub(crate) frees_buffers: Cell<bool>,
    /// Its memory use apart from replies.
    pub(crate) memory: ConnectionMemory,
    /// The last reply was an error.
    pub(crate) failed: Cell<bool>,
    /// The last reply shows that a script or transaction may not have run: a refusal, or the null of an
    /// aborted EXEC in RESP2.
    pub(crate) may_not_have_run: Cell<bool>,
    /// The REPLCONF options of a Redis replica.
    pub(crate) replconf: Cell<ReplconfOptions>,
    /// Client-side caching.
    pub(crate) tracked: RefCell<Option<Rc<Tracked>>>,
    /// The node's table of tracked keys.
    tracking: Rc<Tracking>,
    /// QUORATE LINK.
    pub(crate) link: RefCell<link::LinkState>,
    /// Its replies from other regions.
    pub(crate) relay: relay::Relay,
    /// The backup that the client is fetching.
    pub(crate) backup: RefCell<Option<Rc<Backup>>>,
    /// Its channels and patterns.
    pub(crate) subscriptions: RefCell<Subscriptions>,
    /// The session waits to be polled on the executor.
    needs_executor: Cell<bool>,
}

impl Connection {
    pub(crate) fn new(
        id: u64,
        peer: Peer,
        auth: Auth,
        memory: &Budget,
        stats: Rc<Stats>,
        access: Rc<Access>,
        held: ConnectionMemory,
        tracking: Rc<Tracking>,
    ) -> Rc<Self> {
        let now = Instant::now();
        Rc::new(Self {
            id,
            peer,
            auth,
            modes: Modes::default(),
            input: Input::default(),
            in_flight: InFlight::new(),
            position: LogPosition::default(),
            blocking: Blocking::default(),
            output: Output::new(memory),
            traffic: Traffic::default(),
            stats,
            access,
            since: now,
            protocol: Cell::new(Protocol::Resp2),
            wake: wake::Wake::default(),
            closing: Cell::new(false),
            closes_after_reply: Cell::new(false),
            quit: Cell::new(false),
            disconnect: Cell::new(None),
            db: Cell::new(0),
            last_command: Cell::new("NULL"),
            last_active: Cell::new(now),
            queued: Cell::new(None),
            watched: Cell::new(0),
            frees_buffers: Cell::new(false),
            memory: held,
            failed: Cell::new(false),
            may_not_have_run: Cell::new(false),
            replconf: Cell::default(),
            tracked: RefCell::default(),
            tracking,
            link: RefCell::default(),
            relay: relay::Relay::new(memory),
            backup: RefCell::default(),
            subscriptions: RefCell::default(),
            needs_executor: Cell::new(false),
        })
    }

    /// Starts a command. Each call must be matched by [`InFlight::finish_command`].
    pub(crate) fn begin_command(&self) {
        self.in_flight.begin(1);
        if self.tracked.borrow().as_ref().is_some_and(|tracked| tracked.wants()) {
            self.in_flight.track_command();
        }
    }

    /// Starts a command that has the connection to itself until it has its reply.
    pub(crate) fn begin_exclusive(&self) {
        self.in_flight.lane.set(Lane::Writes);
        self.begin_command();
        self.in_flight.add(1);
    }

    /// Whether the client is in RESP2 subscriber mode. Its commands are restricted, because RESP2 cannot
    /// distinguish messages from replies.
    pub(crate) fn is_resp2_subscriber(&self) -> bool {
        self.protocol.get() == Protocol::Resp2 && !self.subscriptions.borrow().is_empty()
    }

    /// The address of the client whose commands these are. On a link, that is a client of another region.
    pub(crate) fn client_addr(&self) -> String {
        self.link.borrow().client_addr.as_ref().unwrap_or(&self.peer.addr).clone()
    }

    /// Records a denial in the ACL log.
    pub(crate) fn log_denial(&self, reason: &'static str, context: Context, user: &[u8], object: &[u8]) {
        let (user, object) = (user.to_vec(), object.to_vec());
        let client = describe::describe(self, &[]);
        self.access.acl_log.record(AclEvent { reason, context, object, user, client });
    }

    /// Closes the connection because its user has lost a permission. The reply to the command that may have
    /// caused this is sent first.
    pub(crate) fn close_after_reply(&self) {
        if self.output.has_buffered_reply.get() && !self.blocking.may_block.get() {
            self.closes_after_reply.set(true);
        } else {
            self.close();
        }
    }

    /// Makes the session close the connection when it next runs.
    pub(crate) fn close(&self) {
        self.closing.set(true);
        self.blocking.on_unblock.notify_one();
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
        if self.tracked.borrow().is_some()
            && self.in_flight.is_oldest_tracked()
            && !is_injected(Bug::TrackedAtArrival)
        {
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
        self.modes.trace.get()
    }

    fn reply_format(&self) -> Option<ReplyFormat> {
        let format =
            ReplyFormat { protocol: self.protocol.get(), is_monitored: self.stats.monitors.is_active() };
        (!self.modes.wants_previews.get()).then_some(format)
    }

    fn is_tracking(&self) -> bool {
        self.tracked.borrow().is_some()
    }

    fn has_queued_messages(&self) -> bool {
        self.in_flight.has_messages.get()
    }

    fn touches(&self) -> bool {
        !self.modes.no_touch.get()
    }

    fn user(&self) -> u64 {
        self.auth.user.get()
    }

    fn write(&self, run: &mut dyn FnMut(&mut Reply<'_>)) {
        if self.closing.get() {
            return run(&mut Reply::discard());
        }
        let mut out = self.output.buffer.borrow_mut();
        if self.output.reply_start.get().is_none() {
            self.output.reply_start.set(Some(out.len()));
        }
        if !self.produce(&mut out, self.modes.wants_previews.get(), run) {
            self.output.reply_start.set(None);
            self.check_output(&mut out);
        }
    }

    fn write_deferred(&self, out: &mut Vec<u8>, run: &mut dyn FnMut(&mut Reply<'_>)) {
        self.output.has_buffered_reply.set(true);
        self.produce(out, self.modes.wants_previews.get(), run);
    }

    fn set_blocked_across_shards(&self, begins: bool) {
        self.blocking.is_waiting.set(begins);
    }

    fn unblock_requested(&self) -> Pin<Box<dyn Future<Output = UnblockReason> + '_>> {
        Box::pin(async {
            loop {
                match self.unblock_reason() {
                    Some(release) => return release,
                    None => self.blocking.on_unblock.notified().await,
                }
            }
        })
    }

    fn route_to_shard(&self, shard: usize) {
        self.in_flight.route(Lane::Writes, shard);
        self.blocking.leave_shard();
    }

    fn blocked_since(&self) -> Instant {
        self.blocking.since()
    }

    fn done(&self, index: u64) {
        let mut out = self.output.buffer.borrow_mut();
        let start = self.output.reply_start.take().unwrap_or(out.len());
        let was_blocked = self.blocking.blocked.take().is_some();
        if self.input.is_closed()
            && (was_blocked || self.blocking.is_waiting.get() && self.blocking.may_block.get())
            && is_null(&out[start..])
        {
            // The client has closed its sending side and was not served. As in Redis, close without a reply.
            out.truncate(start);
            self.quit.set(true);
        }
        if out.get(start..).is_some_and(|reply| self.closes_instead_of(reply)) {
            out.truncate(start);
            self.quit.set(true);
        }
        self.in_flight
            .has_failure
            .update(|has| has || out.get(start..).is_some_and(replies::is_cluster_failure));
        self.complete_reply(&mut out, start);
        drop(out);
        self.position.record_reply(self.in_flight.lane.get(), index);
        self.in_flight.pop();
        if self.in_flight.is_empty() && self.closes_after_reply.get() {
            self.close();
        }
        self.wake.notify_one();
    }

    fn accept_reply(&self) -> Option<usize> {
        self.output.accept_reply()
    }

    fn discard_reply(&self) {
        self.output.discard_reply();
        self.output.charge(self.output.bytes());
        self.postpone();
    }

    fn postpone(&self) {
        self.output.reply_start.set(None);
        let mut out = self.output.buffer.borrow_mut();
        if self.output.flush_deferred(&mut out) {
            self.check_output(&mut out);
            self.wake.notify_one();
        }
    }

    fn on_block(&self, waiter: BlockedId, has_timeout: bool) -> Option<UnblockReason> {
        let ends = self.unblock_reason();
        self.blocking.blocked.set(Some(Blocked { waiter, has_timeout, is_unblocking: ends.is_some() }));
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
