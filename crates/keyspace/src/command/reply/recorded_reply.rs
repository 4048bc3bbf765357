//! A reply that a worker thread has written, with the calls of its [`Meter`]. The thread that owns the client
//! replays both.

use std::cell::RefCell;
use std::ops::Range;

use quorate_resp::Protocol;
use smallvec::SmallVec;

use super::Reply;
use crate::command::Command;
use crate::command::invoke::meter::{CallContext, FinishedCommand, Meter};
use crate::command::permissions::Denial;

/// The size limit of a recording. The command of a larger one is executed again, by the thread that owns the
/// client.
const BYTES_MAX: usize = 4 << 20;

/// What a worker thread needs to know to write replies for a client.
#[derive(Debug, Clone, Copy)]
pub struct ReplyFormat {
    /// The client's protocol.
    pub protocol: Protocol,
    /// Whether MONITOR needs the commands that the client's scripts call.
    pub is_monitored: bool,
}

impl ReplyFormat {
    /// The format for the node's internal commands.
    pub const PLAIN: Self = Self { protocol: Protocol::Resp2, is_monitored: false };
}

/// A recorded call of a [`Meter`]. A range names words of [`Calls`].
enum Call {
    Called(usize, &'static Command, Range<usize>),
    Reads(&'static Command, Range<usize>, u64),
    /// If the command has failed, its last word is the error.
    End {
        command: &'static Command,
        line: Range<usize>,
        context: CallContext,
        has_failed: bool,
        took_ns: u64,
        reply_bytes: usize,
    },
    Other(RareCall),
}

type RareCall = Box<dyn Fn(&dyn Meter) + Send>;

/// Calls, with their arguments in one buffer.
#[derive(Default)]
struct Calls {
    calls: Vec<Call>,
    bytes: Vec<u8>,
    words: Vec<Range<usize>>,
    /// The approximate memory use. Nothing more is recorded beyond [`BYTES_MAX`].
    size: usize,
    /// When the last command ended.
    last_ns: u64,
}

/// A reply for a client, or for none on a node that is not the gateway.
#[derive(Default)]
pub struct RecordedReply {
    bytes: Vec<u8>,
    calls: Calls,
}

impl RecordedReply {
    /// Its approximate memory use.
    pub(crate) fn size(&self) -> usize {
        self.bytes.len() + self.calls.size
    }

    /// Writes the reply, and repeats the calls for its meter.
    pub fn replay(&self, reply: &mut Reply<'_>) {
        self.replay_after_changes(reply, |at| at);
    }

    /// As [`Self::replay`]. `position` converts the change counter of a [read](Meter::reads) to that of the
    /// real keyspace.
    pub(crate) fn replay_after_changes(&self, reply: &mut Reply<'_>, position: impl Fn(u64) -> u64) {
        reply.raw(&self.bytes);
        let Some(meter) = reply.meter() else { return };
        let Calls { calls, bytes, words, .. } = &self.calls;
        let line_of = |line: &Range<usize>| -> SmallVec<&[u8], 8> {
            words[line.clone()].iter().map(|word| &bytes[word.clone()]).collect()
        };
        for call in calls {
            match call {
                Call::Called(db, command, line) => meter.called(*db, command, &line_of(line)),
                Call::Reads(command, line, at) => meter.reads(command, &line_of(line), position(*at)),
                &Call::End { command, ref line, context, has_failed, took_ns, reply_bytes } => {
                    let (mut args, begun) = (line_of(line), meter.begin().saturating_sub(took_ns));
                    let error = if has_failed { args.pop() } else { None };
                    meter.end(&FinishedCommand {
                        begun,
                        command,
                        args: &args,
                        context,
                        error,
                        reply_bytes,
                        sleep_ms: 0,
                    });
                }
                Call::Other(call) => call(meter),
            }
        }
    }
}

/// Records the reply of one command or transaction.
pub(crate) struct Recorder {
    format: Option<ReplyFormat>,
    /// Whether any client uses client-side caching.
    tracks_reads: bool,
    now_ns: fn() -> u64,
    bytes: Vec<u8>,
    calls: RefCell<Calls>,
    is_truncated: bool,
}

impl Recorder {
    /// Without a format, the reply is discarded.
    pub(crate) fn new(format: Option<ReplyFormat>, tracks_reads: bool, now_ns: fn() -> u64) -> Self {
        let calls = Calls { last_ns: format.map_or(0, |_| now_ns()), ..Calls::default() };
        Self { format, tracks_reads, now_ns, bytes: Vec::new(), calls: calls.into(), is_truncated: false }
    }

    /// Appends to the reply.
    pub(crate) fn write(&mut self, run: &mut dyn FnMut(&mut Reply<'_>)) {
        let Some(format) = self.format else { return run(&mut Reply::discard()) };
        let mut bytes = std::mem::take(&mut self.bytes);
        let room = BYTES_MAX.saturating_sub(bytes.len());
        let mut reply = Reply::new(&mut bytes, format.protocol).metered(Some(self));
        reply.draft(room);
        run(&mut reply);
        self.is_truncated |= reply.is_truncated() || reply.is_too_large();
        self.bytes = bytes;
    }

    /// The recording, unless it is too large.
    pub(crate) fn finish(self) -> Option<RecordedReply> {
        let recorded = RecordedReply { bytes: self.bytes, calls: self.calls.into_inner() };
        (!self.is_truncated && recorded.size() <= BYTES_MAX).then_some(recorded)
    }

    fn put<'a>(&self, words: impl Iterator<Item = &'a [u8]>, call: impl FnOnce(Range<usize>) -> Call) {
        let calls = &mut *self.calls.borrow_mut();
        let first = calls.words.len();
        for word in words {
            calls.size += word.len() + size_of::<Range<usize>>();
            if calls.size > BYTES_MAX {
                return;
            }
            calls.words.push(calls.bytes.len()..calls.bytes.len() + word.len());
            calls.bytes.extend_from_slice(word);
        }
        calls.size += size_of::<Call>();
        calls.calls.push(call(first..calls.words.len()));
    }

    /// Records a rare call. `text` counts toward the size.
    fn put_other(&self, text: &[u8], call: impl Fn(&dyn Meter) + Send + 'static) {
        self.put(std::iter::once(text), |_| Call::Other(Box::new(call)));
    }
}

#[deny(
    clippy::missing_trait_methods,
    reason = "a call that is not recorded never reaches the client's meter"
)]
impl Meter for Recorder {
    fn begin(&self) -> u64 {
        self.calls.borrow().last_ns
    }

    fn called(&self, db: usize, command: &'static Command, args: &[&[u8]]) {
        if self.format.is_some_and(|format| format.is_monitored) {
            self.put(args.iter().copied(), |line| Call::Called(db, command, line));
        }
    }

    fn reads(&self, command: &'static Command, args: &[&[u8]], at: u64) {
        if self.tracks_reads {
            self.put(args.iter().copied(), |line| Call::Reads(command, line, at));
        }
    }

    fn expired(&self, key: &[u8]) {
        let own = key.to_vec();
        self.put_other(key, move |meter| meter.expired(&own));
    }

    fn takes_lookups(&self, _: u64, _: u64) -> bool {
        false
    }

    fn denied(&self, denial: &Denial<'_>, context: CallContext) {
        let (user, reason, object) = (denial.user.to_vec(), denial.reason, denial.object.to_vec());
        self.put_other(denial.object, move |meter| {
            meter.denied(&Denial { user: &user, reason, object: &object }, context);
        });
    }

    fn rejected(&self, command: Option<&'static Command>, context: CallContext, error: &str) {
        let own = error.to_owned();
        self.put_other(error.as_bytes(), move |meter| meter.rejected(command, context, &own));
    }

    fn end(
        &self,
        &FinishedCommand { begun, command, args, context, error, reply_bytes, .. }: &FinishedCommand<'_>,
    ) {
        let now_ns = (self.now_ns)();
        self.calls.borrow_mut().last_ns = now_ns;
        let (has_failed, took_ns) = (error.is_some(), now_ns.saturating_sub(begun));
        self.put(args.iter().copied().chain(error), |line| Call::End {
            command,
            line,
            context,
            has_failed,
            took_ns,
            reply_bytes,
        });
    }
}
