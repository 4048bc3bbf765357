//! The memory limits of a reply, for every path on which a command can be executed (R203).
//!
//! [`Reply::produce`] writes for a client, and asks the owner of the buffer before the reply grows.
//! [`Reply::measured`] runs code that can be repeated, and learns the size of a large reply before it builds
//! it. What a node does with the bytes never changes the hash.

use std::convert::Infallible;

use quorate_data::error::CommandError;
use quorate_inject::{Bug, is_injected};
use quorate_resp::{Protocol, Writer};

use super::{Mark, Out, Reply};
use crate::command::invoke::meter::Meter;

/// A reply of up to this size needs no reservation. One of unknown size reserves this much at a time.
pub const REFUSABLE_BYTES: usize = 1 << 20;
/// How much a buffer may hold before the size of its last reply is known. Most replies are smaller, and are
/// written only once.
const DRAFT_BYTES: usize = 16 << 20;
/// The most work for measuring the replies of a transaction ahead: that of 8 GB.
const AHEAD_STEPS_MAX: u64 = 2 << 30;
/// The size limit of [`Reply::try_short`].
const SHORT_BYTES: usize = 64 << 10;

/// Replaces a reply beyond the size limit.
pub const REPLY_TOO_LARGE: CommandError = CommandError::fixed(
    "ERR the reply has more than 1 GB and is not sent: ask for less at a time. What the command has written \
     stays",
);
/// Replaces a large reply to a read for which there is no memory (R21).
pub const NO_MEMORY_FOR_REPLY: CommandError = CommandError::fixed(
    "CLUSTERDOWN OVERLOADED this node has no memory for so large a reply now, because clients are slow to \
     read theirs: try again, or raise queue-memory-limit. A read changes nothing",
);

/// What memory is reserved for.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum ReplyKind {
    /// The measured reply to a request that changes nothing, so the client can repeat it.
    Read,
    /// The measured reply to a request that writes. It may have the only copy of deleted data.
    Write,
    /// The next part of a reply that cannot be measured, or that is already in memory.
    Part,
}

/// The result of a request for memory.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Reservation {
    /// The reply may be built.
    Granted,
    /// The node has no memory now.
    Overloaded,
    /// The output would exceed the client's limit.
    OverLimit,
}

/// The owner of a reply buffer.
pub trait ReplyMemory {
    /// Decides whether the buffer may grow to `bytes`, and accounts for them.
    fn reserve(&self, bytes: usize, kind: ReplyKind) -> Reservation;

    /// Whether the host has room for `bytes` in a buffer that now has this capacity. Unused capacity is not
    /// resident.
    fn fits_host(&self, bytes: usize, capacity: usize) -> bool;
}

impl Out<'_> {
    /// Makes room for `more` bytes.
    fn reserve(&mut self, more: usize, kind: ReplyKind) -> Reservation {
        let bytes = self.buf.len().saturating_add(more);
        let Some(memory) = self.memory else {
            return if bytes <= self.end { Reservation::Granted } else { Reservation::OverLimit };
        };
        if bytes > DRAFT_BYTES && !memory.fits_host(bytes, self.buf.capacity()) {
            return Reservation::Overloaded;
        }
        match memory.reserve(bytes, kind) {
            Reservation::Granted if bytes <= DRAFT_BYTES || self.allocate(more + REFUSABLE_BYTES) => {
                self.end = bytes + REFUSABLE_BYTES;
                Reservation::Granted
            }
            Reservation::Granted => Reservation::Overloaded,
            refused => refused,
        }
    }

    /// Grows a large buffer by at least a quarter. Doubling would leave much capacity unused, which counts as
    /// memory in use.
    fn allocate(&mut self, more: usize) -> bool {
        let has_room = self.buf.capacity() - self.buf.len() >= more;
        has_room || self.buf.try_reserve_exact(more.max(self.buf.capacity() / 4)).is_ok()
    }

    /// Makes room for the next part of a reply. Returns whether there is any.
    #[cold]
    pub(super) fn grow(&mut self, more: usize) -> bool {
        self.reserve(more, ReplyKind::Part) == Reservation::Granted
    }

    /// Whether the complete buffer is within the limits of its owner. It needs no further memory, so the host
    /// has no say.
    fn may_keep(&self) -> bool {
        let bytes = self.buf.len();
        self.memory.map_or(bytes <= self.end, |memory| {
            memory.reserve(bytes, ReplyKind::Part) == Reservation::Granted
        })
    }

    /// Replaces everything from `start` on, and frees its memory.
    fn replace(&mut self, start: usize, error: &CommandError) {
        self.buf.truncate(start);
        self.buf.shrink_to(2 * start);
        Writer::new(self.buf, self.protocol).error(error.text());
    }
}

impl<'a> Reply<'a> {
    /// Appends what `run` writes to `buf`, or an error in its place. Returns false if `memory` has no room
    /// for a reply that cannot be refused: the client must then be disconnected.
    #[inline]
    pub fn produce(
        buf: &'a mut Vec<u8>,
        (protocol, is_preview): (Protocol, bool),
        meter: Option<&'a dyn Meter>,
        memory: &'a dyn ReplyMemory,
        run: &mut dyn FnMut(&mut Reply<'_>),
    ) -> bool {
        let start = buf.len();
        let out = Out { buf, protocol, end: start + REFUSABLE_BYTES, memory: Some(memory) };
        let mut reply = Self { out: Some(out), meter, is_preview, ..Reply::discard() };
        run(&mut reply);
        start <= DRAFT_BYTES && !reply.is_truncated() && !reply.is_too_large() || reply.finish(start)
    }

    /// Ends a reply that began at `start`: an incomplete one is replaced by an error. The result is that of
    /// [`Self::produce`].
    #[cold]
    pub fn finish(&mut self, start: usize) -> bool {
        let (is_too_large, is_truncated) = (self.is_too_large(), self.is_truncated());
        let Some(out) = &mut self.out else { return true };
        // Small replies add up too. A short one is kept, because it may report the outcome of a write.
        let fits = !is_truncated && out.may_keep();
        if is_too_large || is_truncated || !fits && out.buf.len() - start > 1024 {
            out.replace(start, &REPLY_TOO_LARGE);
        }
        fits || is_too_large
    }

    /// Drops what was written from `start` on if it is large and other clients have too much unread. One
    /// write can wake any number of clients that each get a copy of the same value. The value stays stored,
    /// so the client can ask again after it has been disconnected.
    pub(crate) fn admit_copy(&mut self, start: usize) {
        let Some(out) = self.out.as_mut().filter(|out| out.buf.len() > start + SHORT_BYTES) else { return };
        if out.memory.is_some() && out.reserve(0, ReplyKind::Write) != Reservation::Granted {
            self.omitted += out.buf.len() - start;
            out.buf.truncate(start);
            out.buf.shrink_to_fit();
        }
    }

    /// Writes only about the first `bytes` bytes, and measures the rest.
    #[must_use]
    pub(crate) fn limited(mut self, bytes: usize) -> Self {
        self.limit(bytes);
        self
    }

    fn limit(&mut self, bytes: usize) {
        if let Some(out) = &mut self.out {
            (out.end, out.memory) = (out.buf.len().saturating_add(bytes), None);
        }
    }

    /// Writes only about the first `bytes` bytes. The caller executes the command of a longer reply again, so
    /// the meter does not count it.
    pub fn draft(&mut self, bytes: usize) {
        self.limit(bytes);
        self.is_draft = true;
    }

    /// Executes a read if its reply is short enough for the event loop (R20). Otherwise writes nothing and
    /// returns false.
    pub fn try_short(&mut self, read: impl FnOnce(&mut Self)) -> bool {
        let mark = self.mark();
        self.draft(SHORT_BYTES);
        read(self);
        let is_short = !self.must_repeat();
        if !is_short {
            self.rollback(mark);
        }
        self.limit(usize::MAX);
        is_short
    }

    /// Whether elements are missing for lack of room.
    #[must_use]
    pub fn is_truncated(&self) -> bool {
        self.omitted > 0
    }

    /// Whether this is a [draft](Self::draft) whose command will be executed again.
    pub(crate) fn must_repeat(&self) -> bool {
        self.is_truncated() && self.is_draft && !self.is_too_large()
    }

    /// The length that the buffer would have with unlimited room.
    #[must_use]
    pub fn encoded_len(&self) -> usize {
        self.out.as_ref().map_or(0, |out| out.buf.len()) + self.omitted
    }

    /// Declares that the request writes, so that its reads are not refused as [`ReplyKind::Read`].
    pub(crate) fn require(&mut self) {
        self.is_required = true;
    }

    /// Builds even a reply that is too large, for cluster versions whose digest covers those bytes.
    pub(crate) fn unmeasured(&mut self) {
        self.is_unmeasured = true;
    }

    #[cold]
    pub(super) fn grow_or_omit_from(&mut self, at: usize) {
        let Some(out) = &mut self.out else { return };
        if self.omitted > 0 || !out.grow(0) {
            self.omitted += out.buf.len() - at;
            out.buf.truncate(at);
        }
    }

    /// Calls `write`, which changes nothing and writes the same each time. The first call only measures a
    /// large reply. If there is room for it, a second call builds it, with the argument `true`. After an
    /// error the caller rolls the reply back.
    #[inline]
    pub(crate) fn measured<E>(
        &mut self,
        kind: ReplyKind,
        mut write: impl FnMut(&mut Self, bool) -> Result<(), E>,
    ) -> Result<(), E> {
        let mark = self.mark();
        let Some(out) = &mut self.out else { return write(self, false) };
        let (end, memory) = (out.end, out.memory.take());
        out.end = DRAFT_BYTES.max(mark.len + REFUSABLE_BYTES);
        if self.is_unmeasured || is_injected(Bug::ReplyBuiltBeforeLimit) {
            out.end = usize::MAX;
        }
        if memory.is_none() {
            out.end = out.end.min(end);
        }
        let result = write(self, false);
        let Some(out) = &mut self.out else { return result };
        (out.end, out.memory) = (end, memory);
        if (self.omitted > 0 || out.buf.len() > end) && result.is_ok() {
            self.build(mark, kind, &mut |reply| write(reply, true).is_ok());
        }
        result
    }

    /// [`Self::measured`], for the reply of a write command that can repeat a value many times.
    pub(crate) fn measured_write(&mut self, write: impl Fn(&mut Self)) {
        let Ok(()) = self.measured(ReplyKind::Write, |reply, _| {
            write(reply);
            Ok::<_, Infallible>(())
        });
    }

    /// Reserves memory for what was measured since `start`, and writes it again if parts are missing.
    #[cold]
    fn build(&mut self, start: Mark, kind: ReplyKind, write: &mut dyn FnMut(&mut Self) -> bool) {
        let (measured, length) = (self.mark(), self.encoded_len());
        let kind = if self.is_required { ReplyKind::Write } else { kind };
        let Some(out) = self.out.as_mut().filter(|_| !measured.is_cut && start.omitted == 0) else { return };
        // An error is one element, which is already written. It may decide what apply does next.
        if self.omitted == 0 && (out.memory.is_none() || out.buf.get(start.len) == Some(&b'-')) {
            return;
        }
        match out.reserve(self.omitted, kind) {
            Reservation::Granted if self.omitted == 0 => {}
            Reservation::Granted => {
                out.buf.reserve(self.omitted);
                self.rollback(Mark { hash: None, ..start });
                if !write(self) {
                    self.omitted += 1;
                }
                (self.hash, self.bytes_left) = (measured.hash, measured.bytes_left);
            }
            Reservation::Overloaded if kind == ReplyKind::Read => {
                out.replace(start.len, &NO_MEMORY_FOR_REPLY);
                self.omitted = 0;
            }
            Reservation::Overloaded | Reservation::OverLimit => {
                out.buf.truncate(start.len);
                self.omitted = length - start.len;
            }
        }
    }

    /// Whether a client's buffer is so large that further replies should be [measured
    /// ahead](Self::reserve_ahead).
    pub(crate) fn is_large(&self) -> bool {
        self.out.as_ref().is_some_and(|out| out.buf.len() > DRAFT_BYTES && out.memory.is_some())
    }

    /// Measures the next replies of a transaction, and reserves memory for all of them. Without it, this
    /// reply is truncated.
    pub(crate) fn reserve_ahead(&mut self, writers: impl Iterator<Item = impl FnOnce(&mut Reply<'_>)>) {
        let Some(out) = self.out.as_mut().filter(|_| !is_injected(Bug::ReplyBuiltBeforeLimit)) else {
            return;
        };
        let (mut scratch, mut bytes) = (Vec::new(), 0);
        let mut steps = 0;
        for write in writers {
            scratch.clear();
            let mut reply = Reply::new(&mut scratch, out.protocol).preview(self.is_preview).limited(0);
            write(&mut reply);
            bytes += if reply.is_too_large() { 0 } else { reply.encoded_len() };
            // The remaining replies are then measured one by one, if the limits of the request allow them.
            steps += reply.reported_steps(0);
            if steps > AHEAD_STEPS_MAX {
                break;
            }
        }
        if out.reserve(bytes, ReplyKind::Write) != Reservation::Granted {
            self.omitted += bytes;
            self.limit(0);
        }
    }

    /// Calls `run` with a [neutral](Self::neutral) reply, and returns its bytes if they are at most
    /// `bytes_max` or an error. Any other reply is passed on to this one instead. It is built only if this
    /// one has room for it, so a replica without the client only hashes it.
    pub(crate) fn record_short(
        &mut self,
        bytes_max: usize,
        run: impl FnOnce(&mut Reply<'_>),
    ) -> Option<Vec<u8>> {
        let mut bytes = Vec::new();
        let (room, memory) =
            self.out.as_ref().map_or((0, None), |out| (out.end.saturating_sub(out.buf.len()), out.memory));
        let mut inner = Reply {
            out: Some(Out { buf: &mut bytes, protocol: Protocol::Resp3, end: room.max(bytes_max), memory }),
            hash: Some(0),
            hashes_error_codes: true,
            meter: self.meter,
            is_neutral: true,
            is_required: true,
            ..Reply::discard()
        };
        run(&mut inner);
        self.work = inner.work;
        let (end, length) = (inner.mark(), inner.encoded_len());
        if end.is_cut {
            self.set_too_large();
        } else if length <= bytes_max || end.omitted == 0 && bytes.starts_with(b"-") {
            return Some(bytes);
        } else if end.omitted > 0 {
            self.omitted += length;
        } else {
            let accounts = (self.hash.take(), self.bytes_left.take());
            self.replay(&bytes);
            (self.hash, self.bytes_left) = accounts;
        }
        self.hash_writes(end.hash.unwrap_or_default());
        None
    }
}
