//! A connection as the rest of the node sees it: where its answers go.

use std::cell::{Cell, RefCell};
use std::collections::VecDeque;
use std::net::SocketAddr;
use std::pin::Pin;
use std::rc::Rc;

use quorate_env::budget::STEP_BYTES;
use quorate_env::{Budget, Charge, Instant, Part};
use quorate_keyspace::acl::{DEFAULT_NAME, DEFAULT_USER, Denial, Name};
use quorate_keyspace::command::Command;
use quorate_keyspace::{CommandError, Meter, Metered, Place, Release, Reply, WaiterId};
use quorate_planted::{Bug, is_planted};
use quorate_replica::backup::Backup;
use quorate_replica::{Client, Manner, Replica, TraceParent};
use quorate_resp::Protocol;
use tokio::sync::Notify;

use crate::access::{Access, Context, Refusal};
use crate::channels::Subscriptions;
use crate::maintenance::Notices;
use crate::memory::Held;
use crate::mirrors::Wishes;
use crate::outgoing::Sending;
use crate::stats::{Monitors, Stats};
use crate::tracking::{Tracked, Tracking};

/// When the answers of a connection exceed this, it is closed: its client does not read (`bounded`).
/// `client-output-buffer-limit` may ask for less.
pub(crate) const OUTPUT_BYTES_MAX: usize = 1 << 30;

pub(crate) const REPLY_TOO_LARGE: CommandError = CommandError::fixed(
    "ERR the reply has more than 1 GB and is not sent: ask for less at a time. What the command has written stays",
);

/// A reply of more than this to a read is refused when the node has no memory for it.
pub(crate) const REFUSABLE_BYTES: usize = 1 << 20;

/// In which lane of the replica the commands of a connection are under way.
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
    /// The next command is not answered.
    SkipNext,
    /// This command is not answered.
    Skip,
}

/// A command that waits for a key.
#[derive(Debug, Clone, Copy)]
pub(crate) struct Blocked {
    pub(crate) waiter: WaiterId,
    pub(crate) has_timeout: bool,
    /// Its end has been asked for.
    pub(crate) is_ending: bool,
}

/// See the module. Shared by the session, the replica while commands are under way, and the registry.
pub struct Connection {
    /// Unique in the cluster.
    pub(crate) id: u64,
    pub(crate) addr: String,
    pub(crate) local_addr: String,
    /// Where its commands are noted.
    pub(crate) stats: Rc<Stats>,
    /// Where what is refused to it is noted.
    access: Rc<Access>,
    /// The number of its user, and the name.
    pub(crate) user: Cell<u64>,
    pub(crate) user_name: RefCell<Name>,
    pub(crate) since: Instant,
    pub(crate) protocol: Cell<Protocol>,
    pub(crate) reply_mode: Cell<ReplyMode>,
    pub(crate) out: RefCell<Vec<u8>>,
    /// Where the answer at hand begins in `out`.
    answer_from: Cell<Option<usize>>,
    /// Commands given to the replica and not answered.
    pub(crate) pending: Cell<usize>,
    /// About how many bytes of commands those are.
    pub(crate) pending_bytes: Cell<usize>,
    pub(crate) lane: Cell<Lane>,
    /// The shard that they are under way in, or were last.
    pub(crate) shard: Cell<usize>,
    /// The entry that the last answer held at.
    pub(crate) seen: Cell<u64>,
    /// The entry of the last write answered: what WAIT waits for.
    pub(crate) written: Cell<u64>,
    /// Wakes the session: answers are there, or it must close.
    pub(crate) wake: Notify,
    pub(crate) closing: Cell<bool>,
    /// A command that takes time is under way, or CLIENT PAUSE holds one back.
    pub(crate) is_waiting: Cell<bool>,
    /// The last command given to the replica may wait for a key: nothing behind it is carried out before it is answered.
    pub(crate) may_block: Cell<bool>,
    /// It waits.
    pub(crate) blocked: Cell<Option<Blocked>>,
    /// Since when, in whatever shard.
    pub(crate) waits_since: Cell<Option<Instant>>,
    /// Its answer is written elsewhere, and given later: what it is told meanwhile comes behind it (R42).
    has_draft: Cell<bool>,
    /// It ends behind that answer.
    is_dismissed: Cell<bool>,
    /// WAIT or WAITAOF is under way.
    pub(crate) awaits_replicas: Cell<bool>,
    /// CLIENT UNBLOCK has ended it, or does as soon as the command under way begins to wait for a key.
    pub(crate) unblocked: Cell<Option<Release>>,
    /// The client sends no more; it may still read.
    pub(crate) ended: Cell<bool>,
    /// Told of that.
    pub(crate) gone: Notify,
    /// Told when it is to wait for keys of several shards no longer.
    impatient: Notify,
    /// The connection ends once this answer is written.
    pub(crate) quit: Cell<bool>,
    pub(crate) name: RefCell<Vec<u8>>,
    pub(crate) lib_name: RefCell<Vec<u8>>,
    /// The trace that its writes belong to.
    pub(crate) trace: Cell<Option<TraceParent>>,
    pub(crate) lib_ver: RefCell<Vec<u8>>,
    pub(crate) db: Cell<usize>,
    pub(crate) authenticated: Cell<bool>,
    /// What is sent on it is encrypted.
    pub(crate) is_secured: Cell<bool>,
    /// Name and hash that it logged in with before the node had caught up: they must be right by then, too.
    pub(crate) early_login: RefCell<Option<(Vec<u8>, [u8; 32])>>,
    pub(crate) readonly: Cell<bool>,
    /// A proxy says that its client is on another machine.
    pub(crate) is_remote: Cell<bool>,
    /// Whether it comes through a proxy.
    pub(crate) is_proxied: Cell<bool>,
    /// QUORATE REDIRECT.
    pub(crate) redirects: Cell<bool>,
    pub(crate) no_evict: Cell<bool>,
    pub(crate) no_touch: Cell<bool>,
    pub(crate) notices: Cell<Notices>,
    pub(crate) last_command: Cell<&'static str>,
    pub(crate) last_active: Cell<Instant>,
    pub(crate) queued: Cell<Option<usize>>,
    pub(crate) watched: Cell<usize>,
    pub(crate) buffered: Cell<usize>,
    /// It is silent: its buffers may go.
    pub(crate) rests: Cell<bool>,
    /// What it holds beside its answers.
    pub(crate) held: Held,
    /// Answers that are being written, and how many bytes of them are left.
    pub(crate) sending: RefCell<Sending>,
    pub(crate) writing: Cell<usize>,
    /// What answers that the client has not read count in the node's budget.
    charge: RefCell<Charge>,
    /// How much that is.
    charged: Cell<usize>,
    /// Since when answers have waited beyond the soft limit.
    pub(crate) over_soft_limit: Cell<Option<Instant>>,
    pub(crate) bytes_in: Cell<u64>,
    pub(crate) bytes_out: Cell<u64>,
    pub(crate) commands: Cell<u64>,
    /// Answers that were errors.
    pub(crate) errors: Cell<u64>,
    /// The last answer was an error.
    pub(crate) failed: Cell<bool>,
    /// MONITOR.
    pub(crate) monitors: Cell<bool>,
    /// As a replica of Redis.
    pub(crate) wishes: Cell<Wishes>,
    /// Client-side caching.
    pub(crate) tracked: RefCell<Option<Rc<Tracked>>>,
    /// Where the keys that it reads are registered.
    tracking: Rc<Tracking>,
    /// Commands given to the replica, and answered, since the connection began.
    pub(crate) begun: Cell<u64>,
    finished: Cell<u64>,
    /// The numbers of those between whose reads are to be registered for client-side caching.
    tracked_commands: RefCell<VecDeque<u64>>,
    /// The backup that it fetches.
    pub(crate) backup: RefCell<Option<Rc<Backup>>>,
    /// What it listens to.
    pub(crate) subscriptions: RefCell<Subscriptions>,
    /// What it is to be told behind the answer that is being composed.
    late: RefCell<Vec<u8>>,
    /// The largest answer since the window was last looked at, in bytes.
    pub(crate) largest_answer: Cell<usize>,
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
        held: Held,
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
            answer_from: Cell::new(None),
            pending: Cell::new(0),
            pending_bytes: Cell::new(0),
            lane: Cell::new(Lane::Reads),
            shard: Cell::new(0),
            seen: Cell::new(0),
            written: Cell::new(0),
            wake: Notify::new(),
            closing: Cell::new(false),
            is_waiting: Cell::new(false),
            may_block: Cell::new(false),
            blocked: Cell::new(None),
            waits_since: Cell::new(None),
            has_draft: Cell::new(false),
            is_dismissed: Cell::new(false),
            awaits_replicas: Cell::new(false),
            unblocked: Cell::new(None),
            ended: Cell::new(false),
            gone: Notify::new(),
            impatient: Notify::new(),
            quit: Cell::new(false),
            name: RefCell::default(),
            lib_name: RefCell::default(),
            trace: Cell::default(),
            lib_ver: RefCell::default(),
            db: Cell::new(0),
            authenticated: Cell::new(authenticated),
            is_secured: Cell::new(false),
            early_login: RefCell::default(),
            readonly: Cell::new(false),
            is_remote: Cell::new(false),
            is_proxied: Cell::new(false),
            redirects: Cell::new(false),
            no_evict: Cell::new(false),
            no_touch: Cell::new(false),
            notices: Cell::default(),
            last_command: Cell::new("NULL"),
            last_active: Cell::new(now),
            queued: Cell::new(None),
            watched: Cell::new(0),
            buffered: Cell::new(0),
            rests: Cell::new(false),
            held,
            sending: RefCell::default(),
            writing: Cell::new(0),
            charge: RefCell::new(memory.charge(Part::Replies)),
            charged: Cell::new(0),
            over_soft_limit: Cell::new(None),
            bytes_in: Cell::new(0),
            bytes_out: Cell::new(0),
            commands: Cell::new(0),
            errors: Cell::new(0),
            failed: Cell::new(false),
            monitors: Cell::new(false),
            wishes: Cell::default(),
            tracked: RefCell::default(),
            tracking,
            begun: Cell::new(0),
            finished: Cell::new(0),
            tracked_commands: RefCell::default(),
            backup: RefCell::default(),
            subscriptions: RefCell::default(),
            late: RefCell::default(),
            largest_answer: Cell::new(0),
        })
    }

    /// Writes an answer of the session itself; the caller has seen to the order.
    pub(crate) fn reply(&self, run: &mut dyn FnMut(&mut Reply<'_>)) {
        self.stats.restart();
        let mut out = self.out.borrow_mut();
        let start = out.len();
        run(&mut Reply::new(&mut out, self.protocol.get()).metered(Some(self)));
        self.wrote(&mut out, start);
    }

    /// Tells it something that is no answer, between two answers.
    pub(crate) fn feed(&self, message: &[u8]) {
        if self.closing.get() || self.is_dismissed.get() {
            return;
        }
        match self.out.try_borrow_mut() {
            Ok(mut out) if self.answer_from.get().is_none() && !self.has_draft.get() => {
                out.extend_from_slice(message);
                self.check_told(&mut out);
                self.check_output(&mut out);
            }
            _ => self.tell_later(message),
        }
        self.wake.notify_one();
    }

    /// Keeps a message until the answer that is being composed is whole.
    fn tell_later(&self, message: &[u8]) {
        let mut late = self.late.borrow_mut();
        late.extend_from_slice(message);
        if late.len() > OUTPUT_BYTES_MAX || self.exceeds_hard_limit(self.writing.get() + late.len()) {
            *late = Vec::new();
            drop(late);
            self.close();
        }
    }

    /// Ends a connection that leaves much of what it is told unread while the node has no memory for so much: nobody can
    /// refuse to tell it.
    fn check_told(&self, out: &mut Vec<u8>) {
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
                "closing a connection: no memory for what it does not read"
            );
            *out = Vec::new();
            self.close();
        }
    }

    /// Writes an answer that consists of pushes: CLIENT REPLY does not hold them back.
    pub(crate) fn answer_with_pushes(&self, run: &mut dyn FnMut(&mut Reply<'_>)) {
        self.stats.restart();
        let mode = self.reply_mode.replace(ReplyMode::On);
        self.reply(run);
        self.reply_mode.set(if mode == ReplyMode::Skip { ReplyMode::On } else { mode });
    }

    /// A command begins, which is to be finished.
    pub(crate) fn begin_command(&self) {
        self.begun.set(self.begun.get() + 1);
        if self.tracked.borrow().as_ref().is_some_and(|tracked| tracked.wants()) {
            self.track_command();
        }
    }

    /// A command begins while nothing else is under way, and none will be before it is answered.
    pub(crate) fn begin_alone(&self) {
        self.lane.set(Lane::Writes);
        self.begin_command();
        self.pending.set(self.pending.get() + 1);
    }

    /// What the command that has just begun reads is to be registered, if the client has tracking on by then.
    pub(crate) fn track_command(&self) {
        self.tracked_commands.borrow_mut().push_back(self.begun.get());
    }

    /// The first command of those that are not finished is.
    pub(crate) fn finish_command(&self) {
        let finished = self.finished.get() + 1;
        self.finished.set(finished);
        let mut tracked = self.tracked_commands.borrow_mut();
        while tracked.pop_front_if(|number| *number <= finished).is_some() {}
    }

    /// Whether it may send nothing but what changes its subscriptions: RESP2 cannot tell messages from answers.
    pub(crate) fn only_listens(&self) -> bool {
        self.protocol.get() == Protocol::Resp2 && !self.subscriptions.borrow().is_empty()
    }

    /// Takes an answer back that CLIENT REPLY does not want, and watches over the limit.
    fn wrote(&self, out: &mut Vec<u8>, start: usize) {
        let failed = out.get(start) == Some(&b'-');
        self.failed.set(failed);
        if failed && self.stats.answered_error(out[start + 1..].trim_ascii_end()) {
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
        self.largest_answer.set(self.largest_answer.get().max(out.len() - start));
        self.tell_what_is_late(out);
        self.check_output(out);
    }

    /// No answer is being composed any more. Whether anything had to wait for that.
    fn tell_what_is_late(&self, out: &mut Vec<u8>) -> bool {
        self.has_draft.set(false);
        let mut late = self.late.borrow_mut();
        let has_any = !late.is_empty();
        out.append(&mut late);
        has_any
    }

    /// Ends a connection whose client does not read, and counts what waits for it.
    fn check_output(&self, out: &mut Vec<u8>) {
        let waiting = self.writing.get() + out.len();
        if self.closing.get() || out.len() > OUTPUT_BYTES_MAX || self.exceeds_hard_limit(waiting) {
            *out = Vec::new();
            self.close();
        }
        self.count(self.writing.get() + out.len());
        self.settle(self.writing.get() + out.len());
    }

    /// Counts bytes of answers in the node's budget, in large steps.
    pub(crate) fn count(&self, bytes: usize) {
        if bytes.abs_diff(self.charged.get()) >= STEP_BYTES || (bytes == 0 && self.charged.get() > 0) {
            let mut charge = self.charge.borrow_mut();
            charge.set(bytes);
            self.charged.set(charge.bytes());
        }
    }

    /// Bytes of answers that wait to be written; without those gathered so far while one is being composed.
    pub(crate) fn output_bytes(&self) -> usize {
        self.writing.get() + self.out.try_borrow().map_or(0, |out| out.len())
    }

    /// Whether it waits for a key, for replicas, or for the end of a pause, as INFO and CLIENT LIST count it.
    pub(crate) fn is_blocked(&self) -> bool {
        self.blocked.get().is_some() || self.is_waiting.get()
    }

    /// Has what it waits for end soon, unless it is served before. False: nothing to end.
    pub(crate) fn end_waiting(&self, replica: &Replica, release: Release) -> bool {
        if self.blocked.get().is_none() && self.may_block.get() && self.unblocked.get().is_none() {
            // It is on its way through a log, or waits for keys of several shards.
            self.unblocked.set(Some(release));
            self.impatient.notify_one();
            return self.pending.get() > 0;
        }
        let Some(blocked) = self.blocked.get().filter(|blocked| !blocked.is_ending) else { return false };
        self.blocked.set(Some(Blocked { is_ending: true, ..blocked }));
        replica.release(blocked.waiter, release);
        true
    }

    /// Why it is to wait for no key. A client that sends no more does not, as in Redis.
    fn why_not_wait(&self) -> Option<Release> {
        let is_gone = self.closing.get() || self.ended.get();
        self.unblocked.get().or(is_gone.then_some(Release::Timeout))
    }

    /// Where its client is; None: it came by a Unix socket.
    pub(crate) fn tcp_addr(&self) -> Option<SocketAddr> {
        self.addr.parse().ok()
    }

    /// Whether its client is on this machine.
    pub(crate) fn is_local(&self) -> bool {
        !self.is_remote.get() && self.tcp_addr().is_none_or(|addr| addr.ip().to_canonical().is_loopback())
    }

    /// It belongs to this user from now on.
    pub(crate) fn log_in(&self, user: u64, name: &Name) {
        *self.early_login.borrow_mut() = None;
        self.user.set(user);
        self.user_name.borrow_mut().clone_from(name);
        self.authenticated.set(true);
    }

    /// It belongs to the default user, who may have to log in first.
    pub(crate) fn log_out(&self, is_in_at_once: bool) {
        self.log_in(DEFAULT_USER, &DEFAULT_NAME.into());
        self.authenticated.set(is_in_at_once);
    }

    /// Notes something that was refused to it.
    pub(crate) fn refused(&self, reason: &'static str, context: Context, user: &[u8], object: &[u8]) {
        let (user, object) = (user.to_vec(), object.to_vec());
        let client = crate::commands::describe(self, &[]);
        self.access.refusals.note(Refusal { reason, context, object, user, client });
    }

    /// Ends it because its user has lost a right: behind the answer to the command that may have done so.
    pub(crate) fn dismiss(&self) {
        if self.has_draft.get() && !self.may_block.get() {
            self.is_dismissed.set(true);
        } else {
            self.close();
        }
    }

    /// Ends the connection at its next turn.
    pub(crate) fn close(&self) {
        self.closing.set(true);
        self.impatient.notify_one();
        self.wake.notify_one();
    }
}

impl Meter for Connection {
    fn begin(&self) -> u64 {
        self.stats.begun()
    }

    fn called(&self, db: usize, command: &'static Command, args: &[&[u8]]) {
        let monitors = &self.stats.monitors;
        if monitors.there_are()
            && let Some(line) = Monitors::line(db, "lua", command, args)
        {
            monitors.tell(&line);
        }
    }

    /// From then on the client is told of changes.
    fn reads(&self, command: &'static Command, args: &[&[u8]], at: u64) {
        let is_tracked = || self.tracked_commands.borrow().front() == Some(&(self.finished.get() + 1));
        if self.tracked.borrow().is_some() && is_tracked() && !is_planted(Bug::TrackedAtArrival) {
            self.tracking.register(self, command, args, at);
        }
    }

    fn expired(&self, key: &[u8]) {
        self.tracking.tell_of_expiry(self.id, key);
    }

    fn denied(&self, denial: &Denial<'_>, place: Place) {
        self.refused(denial.reason.word(), place.into(), denial.user, denial.object);
    }

    fn rejected(&self, command: Option<&'static Command>, place: Place, error: &str) {
        if let Some(command) = command {
            self.stats.rejected(command);
        }
        if place != Place::Client {
            self.stats.inner_error(self, place, error.as_bytes());
        }
    }

    fn end(&self, metered: &Metered<'_>) {
        self.stats.ended(self, metered);
    }
}

impl Client for Connection {
    fn id(&self) -> u64 {
        self.id
    }

    fn trace(&self) -> Option<TraceParent> {
        self.trace.get()
    }

    fn manner(&self) -> Option<Manner> {
        Some(Manner { protocol: self.protocol.get(), is_monitored: self.stats.monitors.there_are() })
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
        if self.answer_from.get().is_none() {
            self.answer_from.set(Some(out.len()));
        }
        let start = out.len();
        let mut reply = Reply::new(&mut out, self.protocol.get()).metered(Some(self));
        run(&mut reply);
        if reply.is_over() {
            // The room that it took goes back with it.
            *out = out[..start].to_vec();
            Reply::new(&mut out, self.protocol.get()).error(&REPLY_TOO_LARGE);
        } else if out.len() > OUTPUT_BYTES_MAX {
            // Many large ones, of a transaction or a pipeline.
            self.answer_from.set(None);
            self.check_output(&mut out);
        }
    }

    fn draft(&self, out: &mut Vec<u8>, run: &mut dyn FnMut(&mut Reply<'_>)) {
        self.has_draft.set(true);
        let start = out.len();
        let mut reply = Reply::new(out, self.protocol.get()).metered(Some(self));
        run(&mut reply);
        if reply.is_over() || out.len() > OUTPUT_BYTES_MAX {
            out.truncate(start);
            Reply::new(out, self.protocol.get()).error(&REPLY_TOO_LARGE);
        }
    }

    fn awaits(&self, begins: bool) {
        self.is_waiting.set(begins);
    }

    fn gives_up(&self) -> Pin<Box<dyn Future<Output = Release> + '_>> {
        Box::pin(async {
            loop {
                match self.why_not_wait() {
                    Some(release) => return release,
                    None => self.impatient.notified().await,
                }
            }
        })
    }

    fn goes_to(&self, shard: usize) {
        self.lane.set(Lane::Writes);
        self.shard.set(shard);
        // Its end may have been asked for where it waits no more.
        if self.blocked.take().is_some_and(|blocked| blocked.is_ending) {
            self.unblocked.set(Some(Release::Timeout));
        }
    }

    fn waits_since(&self) -> Instant {
        let since = self.waits_since.get().unwrap_or_else(Instant::now);
        self.waits_since.set(Some(since));
        since
    }

    fn done(&self, index: u64) {
        let mut out = self.out.borrow_mut();
        let start = self.answer_from.take().unwrap_or(out.len());
        let was_blocked = self.blocked.take().is_some();
        if self.ended.get()
            && (was_blocked || self.is_waiting.get() && self.may_block.get())
            && is_null(&out[start..])
        {
            // It sends no more, and waited in vain: as in Redis that is the end of it, and no answer.
            out.truncate(start);
            self.quit.set(true);
        }
        self.wrote(&mut out, start);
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
            if self.is_dismissed.get() {
                self.close();
            }
        }
        self.wake.notify_one();
    }

    fn make_room(&self, bytes: usize) -> bool {
        let mut out = self.out.borrow_mut();
        let admitted = self.charge.borrow_mut().try_set(self.writing.get() + out.len() + bytes);
        self.charged.set(self.charge.borrow().bytes());
        if admitted {
            out.reserve(bytes);
        } else {
            // The room that its beginning took goes back with it.
            out.shrink_to_fit();
        }
        admitted
    }

    fn accept(&self) -> Option<usize> {
        let mut out = self.out.borrow_mut();
        let start = self.answer_from.get().unwrap_or(out.len());
        let length = out.len() - start;
        if length <= REFUSABLE_BYTES {
            return Some(length);
        }
        let mut charge = self.charge.borrow_mut();
        let admitted = charge.try_set(self.writing.get() + out.len());
        self.charged.set(charge.bytes());
        if !admitted {
            // The room that it took goes back with it.
            *out = out[..start].to_vec();
        }
        admitted.then_some(length)
    }

    fn postpone(&self) {
        self.answer_from.set(None);
        let mut out = self.out.borrow_mut();
        if self.tell_what_is_late(&mut out) {
            self.check_output(&mut out);
            self.wake.notify_one();
        }
    }

    fn waits(&self, waiter: WaiterId, has_timeout: bool) -> Option<Release> {
        let ends = self.why_not_wait();
        self.blocked.set(Some(Blocked { waiter, has_timeout, is_ending: ends.is_some() }));
        self.wake.notify_one();
        ends
    }
}

/// Whether an answer is null, in whatever protocol.
fn is_null(answer: &[u8]) -> bool {
    matches!(answer, b"*-1\r\n" | b"$-1\r\n" | b"_\r\n")
}
