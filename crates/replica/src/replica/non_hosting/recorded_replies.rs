//! Records apply's calls for a gateway node that does not host the shard, and replays them on that node.

use std::cell::RefCell;
use std::collections::{BTreeMap, BTreeSet};
use std::sync::Mutex;

use bytes::Bytes;
use quorate_env::Instant;
use quorate_keyspace::acl::{Denial, Reason};
use quorate_keyspace::batch::{HEADER_LEN, elements};
use quorate_keyspace::command::{self, Command};
use quorate_keyspace::{
    BlockedId, CallContext, CommandError, Element, FinishedCommand, Host, Keyspace, KeyspaceEvent, Meter,
    NotifyFlags, Reply, ReplyFormat, TxnId,
};
use serde::{Deserialize, Serialize};

use super::prepared_replies::PreparedReplies;
use crate::types::NodeId;
use crate::write::command_buffer::Args;

/// The limit on one entry's replies for non-hosting nodes. Every replica produces and retains them.
const REPLIES_BYTES_MAX: usize = 256 << 20;
/// Small replies always fit, because cross-shard transactions depend on them.
const ROOM_MIN: usize = 1 << 10;
const TOO_LARGE: CommandError = CommandError::fixed(
    "ERR replies of more than 256 MB at once are not sent to a node that does not hold their shard: ask for \
     less, or at a node that QUORATE SHARDS names. What the command has written stays",
);
/// The number of arguments, and of bytes per argument, that are recorded for statistics.
const SHOWN_ARGS_MAX: usize = 64;
const SHOWN_ARG_BYTES_MAX: usize = 256;
/// The limit on recorded meter calls from scripts, per reply.
const NOTES_MAX: usize = 10_000;

/// The calls that one entry has for one non-hosting node.
#[derive(Default, Serialize, Deserialize)]
pub(in crate::replica) struct Recording {
    /// The header of the node's batch. Empty if the batch is another node's.
    pub(super) header: Bytes,
    calls: Vec<Call>,
}

/// A recorded call of a [`Host`].
#[derive(Serialize, Deserialize)]
enum Call {
    /// [`Host::before`]
    Before(usize),
    /// [`Host::reply`]
    Reply(usize, RecordedReply),
    /// [`Host::local`]
    Local(usize, u64),
    /// [`Host::blocked`]
    Waits(usize, BlockedId, u64),
    /// The command did not run. The flag means that it was rerouted.
    Stopped(usize, bool),
    /// [`Host::reply_to_blocked`]
    Waiter(BlockedId, RecordedReply),
    /// [`Host::fetch_needed`]
    Called(BlockedId),
    /// Since cluster version 7.
    Prepared(PreparedReplies),
}

/// A recorded reply, in a protocol-neutral encoding.
#[derive(Serialize, Deserialize)]
pub(crate) struct RecordedReply {
    bytes: Bytes,
    notes: Vec<MeterCall>,
}

/// A recorded call of a [`Meter`].
#[derive(Serialize, Deserialize)]
enum MeterCall {
    Reads(Vec<Vec<u8>>, u64),
    Denied(Vec<u8>, Reason, Vec<u8>, CallContext),
    Rejected(String, CallContext, String),
    End { line: Vec<Vec<u8>>, place: CallContext, error: Option<Vec<u8>>, took_ns: u64 },
    Expired(Vec<u8>),
}

/// A host that records the calls for non-hosting nodes, and passes the others to this node's host.
pub(in crate::replica) struct RecordingHost<'a> {
    own: &'a mut dyn Host,
    is_non_hosting: &'a dyn Fn(NodeId) -> bool,
    /// The batch's gateway node, if it is non-hosting.
    origin: Option<NodeId>,
    bytes_left: usize,
    pub(in crate::replica) recordings: BTreeMap<NodeId, Recording>,
}

impl<'a> RecordingHost<'a> {
    pub(in crate::replica) fn new(
        own: &'a mut dyn Host,
        is_non_hosting: &'a dyn Fn(NodeId) -> bool,
        origin: NodeId,
        batch: &Bytes,
    ) -> Self {
        let origin = Some(origin).filter(|id| is_non_hosting(*id));
        let begun = origin.map(|id| (id, Recording { header: batch.slice(..HEADER_LEN), calls: Vec::new() }));
        Self {
            own,
            is_non_hosting,
            origin,
            bytes_left: REPLIES_BYTES_MAX,
            recordings: begun.into_iter().collect(),
        }
    }

    fn put(&mut self, non_hosting: NodeId, call: Call) {
        self.recordings.entry(non_hosting).or_default().calls.push(call);
    }

    /// Records a reply, or an error in its place if the entry's replies exceed their limit.
    fn record(&mut self, run: &mut dyn FnMut(&mut Reply<'_>)) -> RecordedReply {
        let room = self.bytes_left.max(ROOM_MIN);
        let written = RecordedReply::record(room, run).unwrap_or_else(|mut too_large| {
            let mut bytes = Vec::new();
            Reply::neutral(&mut bytes).error(&TOO_LARGE);
            too_large.bytes = bytes.into();
            too_large
        });
        self.bytes_left = room - written.len();
        written
    }
}

#[deny(
    clippy::missing_trait_methods,
    reason = "a call that is not recorded never reaches the non-hosting node"
)]
impl Host for RecordingHost<'_> {
    fn before(&mut self, n: usize, keyspace: &Keyspace) {
        self.own.before(n, keyspace);
        if let Some(non_hosting) = self.origin {
            self.put(non_hosting, Call::Before(n));
        }
    }

    fn reply(&mut self, n: usize, run: &mut dyn FnMut(&mut Reply<'_>)) {
        let Some(non_hosting) = self.origin else { return self.own.reply(n, run) };
        let written = self.record(run);
        self.put(non_hosting, Call::Reply(n, written));
    }

    fn local(&mut self, n: usize, number: u64) {
        let Some(non_hosting) = self.origin else { return self.own.local(n, number) };
        self.put(non_hosting, Call::Local(n, number));
    }

    fn blocked(&mut self, n: usize, waiter: BlockedId, timeout_ms: u64) {
        let Some(non_hosting) = self.origin else { return self.own.blocked(n, waiter, timeout_ms) };
        self.put(non_hosting, Call::Waits(n, waiter, timeout_ms));
    }

    fn lock_conflict(&mut self, n: usize, element: &Element<'_>) {
        let Some(non_hosting) = self.origin else { return self.own.lock_conflict(n, element) };
        self.put(non_hosting, Call::Stopped(n, false));
    }

    fn rerouted(&mut self, n: usize, element: &Element<'_>) {
        let Some(non_hosting) = self.origin else { return self.own.rerouted(n, element) };
        self.put(non_hosting, Call::Stopped(n, true));
    }

    fn reply_to_blocked(&mut self, waiter: BlockedId, run: &mut dyn FnMut(&mut Reply<'_>) -> bool) {
        if !(self.is_non_hosting)(waiter.node) {
            return self.own.reply_to_blocked(waiter, run);
        }

        let mut is_answer = false;
        let written = self.record(&mut |reply| is_answer = run(reply));
        if is_answer {
            self.put(waiter.node, Call::Waiter(waiter, written));
        }
    }

    fn reply_to_prepared(&mut self, tid: TxnId, run: &mut dyn FnMut(&mut Reply<'_>)) {
        let last = self.recordings.get_mut(&tid.node).and_then(|recording| recording.calls.last_mut());
        match last {
            Some(Call::Prepared(replies)) if replies.tid == tid => {
                let room = self.bytes_left.max(ROOM_MIN);
                self.bytes_left = room - replies.record(room, &TOO_LARGE, run);
            }
            _ if (self.is_non_hosting)(tid.node) => {
                self.put(tid.node, Call::Prepared(PreparedReplies::new(tid)));
                self.reply_to_prepared(tid, run);
            }
            _ => self.own.reply_to_prepared(tid, run),
        }
    }

    fn fetch_needed(&mut self, waiter: BlockedId) {
        if (self.is_non_hosting)(waiter.node) {
            self.put(waiter.node, Call::Called(waiter))
        } else {
            self.own.fetch_needed(waiter)
        }
    }

    fn begin_parallel(&mut self, n: usize, count: usize) -> Option<Vec<Option<ReplyFormat>>> {
        // The protocol of a client of another node is not known here.
        if self.origin.is_some() {
            return None;
        }
        self.own.begin_parallel(n, count)
    }

    fn end_parallel(&mut self) {
        self.own.end_parallel();
    }

    fn debug_sleep(&mut self, ms: u64) {
        self.own.debug_sleep(ms);
    }
}

/// A [`Meter`] that records its calls.
struct MeterRecorder {
    notes: RefCell<Vec<MeterCall>>,
    began: Instant,
}

impl MeterRecorder {
    /// Records a call. Those from scripts are limited, because a script can make any number of them.
    fn put(&self, place: CallContext, note: impl FnOnce() -> MeterCall) {
        let mut notes = self.notes.borrow_mut();
        if place != CallContext::Script || notes.len() < NOTES_MAX {
            notes.push(note());
        }
    }
}

impl Meter for MeterRecorder {
    fn begin(&self) -> u64 {
        self.began.elapsed().as_nanos() as u64
    }

    fn reads(&self, _: &'static Command, args: &[&[u8]], at: u64) {
        self.put(CallContext::Script, || MeterCall::Reads(args.iter().map(|arg| arg.to_vec()).collect(), at));
    }

    fn expired(&self, key: &[u8]) {
        self.put(CallContext::Script, || MeterCall::Expired(key.to_vec()));
    }

    fn denied(&self, denial: &Denial<'_>, place: CallContext) {
        self.put(place, || {
            MeterCall::Denied(denial.user.to_vec(), denial.reason, denial.object.to_vec(), place)
        });
    }

    fn rejected(&self, command: Option<&'static Command>, place: CallContext, error: &str) {
        let name = command.map_or("", |command| command.name);
        self.put(place, || MeterCall::Rejected(name.to_owned(), place, error.to_owned()));
    }

    fn end(&self, &FinishedCommand { begun, args, context: place, error, .. }: &FinishedCommand<'_>) {
        let line =
            args.iter().take(SHOWN_ARGS_MAX).map(|arg| arg[..arg.len().min(SHOWN_ARG_BYTES_MAX)].to_vec());
        let took_ns = self.begin().saturating_sub(begun);
        self.put(place, || MeterCall::End {
            line: line.collect(),
            place,
            error: error.map(<[u8]>::to_vec),
            took_ns,
        });
    }
}

impl Recording {
    /// Whether apply skipped the node's batch.
    pub(super) fn is_skipped(&self) -> bool {
        !self.calls.iter().any(|call| matches!(call, Call::Before(_)))
    }

    /// Whether some reads may be missing from the recording.
    pub(super) fn is_abridged(&self) -> bool {
        self.calls
            .iter()
            .any(|call| matches!(call, Call::Reply(_, written) if written.notes.len() >= NOTES_MAX))
    }

    /// Replays the calls into `host`. `batch` is the batch as this node sent it, if its clients still wait.
    /// `prepared` has the commands of this node's shared locks.
    pub(super) fn replay(
        &self,
        host: &mut dyn Host,
        batch: Option<&[u8]>,
        prepared: &BTreeMap<TxnId, Bytes>,
        metadata_only: &Keyspace,
    ) {
        // A recording has only the position of a parked command. The command comes from this node's batch.
        let mut sent = batch.into_iter().flat_map(elements).enumerate();
        for call in &self.calls {
            match *call {
                Call::Before(n) => host.before(n, metadata_only),
                Call::Reply(n, ref written) => host.reply(n, &mut |reply| written.play(reply)),
                Call::Local(n, number) => host.local(n, number),
                Call::Waits(n, waiter, timeout_ms) => host.blocked(n, waiter, timeout_ms),
                Call::Stopped(n, is_rerouted) => match sent.find(|(number, _)| *number == n) {
                    Some((_, element)) if is_rerouted => host.rerouted(n, &element),
                    Some((_, element)) => host.lock_conflict(n, &element),
                    None => {}
                },
                Call::Waiter(waiter, ref written) => host.reply_to_blocked(waiter, &mut |reply| {
                    written.play(reply);
                    true
                }),
                Call::Called(waiter) => host.fetch_needed(waiter),
                Call::Prepared(ref replies) => {
                    if let Some(commands) = prepared.get(&replies.tid) {
                        replies.replay(host, commands);
                    }
                }
            }
        }
    }
}

impl RecordedReply {
    /// Records what `run` writes. If that exceeds `room` bytes, the error has only the calls of the meter.
    pub(super) fn record(room: usize, run: &mut dyn FnMut(&mut Reply<'_>)) -> Result<Self, Self> {
        let mut bytes = Vec::new();
        let meter = MeterRecorder { notes: RefCell::default(), began: Instant::now() };
        let mut reply = Reply::neutral(&mut bytes).metered(Some(&meter));
        reply.draft(room);
        run(&mut reply);

        let is_too_large = reply.is_too_large() || reply.is_truncated() || bytes.len() > room;
        let notes = meter.notes.take();
        if is_too_large {
            Err(Self { bytes: Bytes::new(), notes })
        } else {
            Ok(Self { bytes: bytes.into(), notes })
        }
    }

    pub(super) fn len(&self) -> usize {
        self.bytes.len()
    }

    /// Writes the reply in the client's protocol, and repeats the recorded calls on the client's meter.
    pub(in crate::replica) fn play(&self, reply: &mut Reply<'_>) {
        reply.replay(&self.bytes);

        let Some(meter) = reply.meter() else { return };
        let with_line = |line: &[Vec<u8>], f: &dyn Fn(&'static Command, &[&[u8]])| {
            let args: Args<'_> = line.iter().map(Vec::as_slice).collect();
            if let Some(command) = command::named(&args) {
                f(command, &args);
            }
        };

        for note in &self.notes {
            match note {
                MeterCall::Reads(line, at) => {
                    with_line(line, &|command, args| meter.reads(command, args, *at))
                }
                MeterCall::Expired(key) => meter.expired(key),
                MeterCall::Denied(user, reason, object, place) => {
                    meter.denied(&Denial { user, reason: *reason, object }, *place)
                }
                MeterCall::Rejected(name, place, error) => {
                    let words: Vec<_> = name.split('|').map(str::as_bytes).collect();
                    meter.rejected(command::named(&words), *place, error);
                }
                MeterCall::End { line, place, error, took_ns } => with_line(line, &|command, args| {
                    let begun = meter.begin().saturating_sub(*took_ns);
                    meter.end(&FinishedCommand {
                        begun,
                        command,
                        args,
                        context: *place,
                        error: error.as_deref(),
                        reply_bytes: if *place == CallContext::Client { self.bytes.len() } else { 0 },
                        sleep_ms: 0,
                    });
                }),
            }
        }
    }
}

/// The wire form of an event.
#[derive(Serialize, Deserialize)]
pub(super) enum WireEvent {
    Message(Box<[u8]>, Box<[u8]>, bool),
    Event(usize, String, Box<[u8]>, u32),
    Changed(usize, Box<[u8]>, Option<usize>, u64),
    AnyChanged,
}

impl From<KeyspaceEvent> for WireEvent {
    fn from(event: KeyspaceEvent) -> Self {
        match event {
            KeyspaceEvent::Message { channel, message, sharded } => Self::Message(channel, message, sharded),
            KeyspaceEvent::Notification { db, event, key, on } => {
                Self::Event(db, event.to_owned(), key, on.bits())
            }
            KeyspaceEvent::Changed { db, key, by, at } => Self::Changed(db, key, by, at),
            KeyspaceEvent::AnyChanged => Self::AnyChanged,
        }
    }
}

impl From<WireEvent> for KeyspaceEvent {
    fn from(item: WireEvent) -> Self {
        match item {
            WireEvent::Message(channel, message, sharded) => Self::Message { channel, message, sharded },
            WireEvent::Event(db, event, key, on) => {
                Self::Notification { db, event: intern(event), key, on: NotifyFlags::from_bits_truncate(on) }
            }
            WireEvent::Changed(db, key, by, at) => Self::Changed { db, key, by, at },
            WireEvent::AnyChanged => Self::AnyChanged,
        }
    }
}

/// Interns the name of an event. The set of names is fixed, so the leak is bounded.
fn intern(name: String) -> &'static str {
    static NAMES: Mutex<BTreeSet<&str>> = Mutex::new(BTreeSet::new());
    let mut names = NAMES.lock().expect("not poisoned");
    let name = names.get(&*name).copied().unwrap_or_else(|| name.leak());
    names.insert(name);
    name
}
