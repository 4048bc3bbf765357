//! The one way in which a reply or a push for a connection is produced, and the memory that it may take
//! (R203).

use quorate_keyspace::command::{Categories, Command, Flags, Nested, Props};
use quorate_keyspace::{Reply, ReplyKind, ReplyMemory, Reservation};

use super::{Connection, OUTPUT_BYTES_MAX, ReplyMode};

/// The maximum size of a [quick](is_quick) read, in words and in bytes per word.
const QUICK_MAX: (usize, usize) = (128, 4 << 10);

/// Whether a read may run in the event loop if its reply is short. All others need the executor (R20).
pub(crate) fn is_quick(command: &Command, args: &[&[u8]]) -> bool {
    command.flags.contains(Flags::FAST)
        // Redis calls these fast too, but DBSIZE may count keys and DIGEST reads a whole string.
        && !command.has(Props::NOT_QUICK)
        && args.len() <= QUICK_MAX.0
        && args.iter().all(|arg| arg.len() <= QUICK_MAX.1)
}

/// Whether a command executes others, or returns data that it leaves stored. It takes the write path, but its
/// replies may be as large as those of any read.
#[inline]
pub(crate) fn is_compound(command: &Command) -> bool {
    command.categories.contains(Categories::SCRIPTING) || command.has(Props::LARGE_REPLY)
}

/// Whether a command on the write path can make a value larger than its arguments.
#[inline]
pub(crate) fn may_expand(command: &Command) -> bool {
    command.has(Props::STORES_MUCH)
        || command.nested == Nested::Once
        || command.flags.contains(Flags::WRITE) && command.keys.len() != 1
}

/// Whether a reply says that the cluster has failed to execute a command, or cannot tell.
#[inline]
pub(crate) fn is_cluster_failure(reply: &[u8]) -> bool {
    reply.starts_with(b"-CLUSTERDOWN") || reply.starts_with(b"-UNKNOWN")
}

/// Whether a reply says that the cluster has ended a blocked command, usually because its node stops.
pub(crate) fn is_forced_unblock(reply: &[u8]) -> bool {
    reply.starts_with(b"-UNBLOCKED force unblock")
}

/// The errors that a script returns after it has run.
const DATA_ERRORS: [&[u8]; 3] = [b"-CONFLICT ", b"-WRONGTYPE ", b"-ERR "];

impl Connection {
    /// Appends a reply to the output, or to a buffer that is sent later. Returns false if it has closed the
    /// connection instead.
    #[inline]
    pub(super) fn produce(
        &self,
        out: &mut Vec<u8>,
        is_preview: bool,
        run: &mut dyn FnMut(&mut Reply<'_>),
    ) -> bool {
        Reply::produce(out, (self.protocol.get(), is_preview), Some(self), self, run)
            || self.on_reply_dropped()
    }

    #[cold]
    fn on_reply_dropped(&self) -> bool {
        let is_unwanted = self.modes.suppresses_reply();
        if !is_unwanted {
            self.close();
        }
        is_unwanted
    }

    /// Writes a reply of the session itself. The caller is responsible for the order of replies.
    pub(crate) fn reply(&self, run: &mut dyn FnMut(&mut Reply<'_>)) {
        self.stats.restart_timer();
        let mut out = self.output.buffer.borrow_mut();
        let start = out.len();
        self.produce(&mut out, false, run);
        self.complete_reply(&mut out, start);
    }

    /// The same for a short status reply, which is equal in both protocols and counts as no command.
    pub(crate) fn reply_with_status(&self, encoded: &'static [u8]) {
        let mut out = self.output.buffer.borrow_mut();
        let start = out.len();
        out.extend_from_slice(encoded);
        self.complete_reply(&mut out, start);
    }

    /// Writes a reply that consists of pushes, which CLIENT REPLY does not suppress.
    pub(crate) fn reply_with_pushes(&self, run: &mut dyn FnMut(&mut Reply<'_>)) {
        self.stats.restart_timer();
        let mode = self.modes.reply.replace(ReplyMode::On);
        self.reply(run);
        self.modes.reply.set(if mode == ReplyMode::Skip { ReplyMode::On } else { mode });
    }

    /// Completes the reply at `start`: counts errors, applies CLIENT REPLY, and enforces the output limits.
    pub(super) fn complete_reply(&self, out: &mut Vec<u8>, start: usize) {
        let failed = out.get(start) == Some(&b'-');
        self.failed.set(failed);
        self.may_not_have_run.set(match failed {
            true => !DATA_ERRORS.iter().any(|code| out[start..].starts_with(code)),
            false => out.get(start..start + 2) == Some(b"*-"),
        });
        if failed && self.stats.record_error_reply(out[start + 1..].trim_ascii_end()) {
            self.traffic.errors.update(|total| total + 1);
        }
        match self.modes.reply.get() {
            ReplyMode::On => {}
            ReplyMode::Off => out.truncate(start),
            ReplyMode::SkipNext => {}
            ReplyMode::Skip => {
                out.truncate(start);
                self.modes.reply.set(ReplyMode::On);
            }
        }
        self.in_flight.record_reply(out.len() - start);
        self.output.flush_deferred(out);
        self.check_output(out);
    }

    /// Sends out-of-band data, such as a push, between two replies.
    pub(crate) fn push(&self, message: &[u8]) {
        if self.closing.get() || self.closes_after_reply.get() {
            return;
        }
        match self.output.buffer.try_borrow_mut() {
            Ok(mut out)
                if self.output.reply_start.get().is_none() && !self.output.has_buffered_reply.get() =>
            {
                out.extend_from_slice(message);
                self.check_push_memory(&mut out, message.len());
                self.check_output(&mut out);
            }
            _ => self.defer_push(message),
        }
        self.wake.notify_one();
    }

    /// Defers a message until the current reply is complete.
    fn defer_push(&self, message: &[u8]) {
        let mut deferred = self.output.deferred.borrow_mut();
        deferred.extend_from_slice(message);
        self.check_push_memory(&mut deferred, message.len());
        if deferred.len() > OUTPUT_BYTES_MAX
            || self.exceeds_hard_limit(self.output.writing.get() + deferred.len())
        {
            *deferred = Vec::new();
            drop(deferred);
            self.close();
        }
    }

    /// Closes the connection if its unread pushes exceed the memory budget. Unlike a read, a push cannot be
    /// refused.
    fn check_push_memory(&self, out: &mut Vec<u8>, push_bytes: usize) {
        let waiting = self.output.writing.get() + out.len();
        if !self.output.accept_push(waiting, push_bytes) {
            tracing::info!(
                client = self.id,
                waiting,
                "closing a connection: its unread output exceeds queue-memory-limit"
            );
            *out = Vec::new();
            self.close();
        }
    }

    /// Closes the connection if its output exceeds the hard limit, and updates the memory accounting.
    pub(super) fn check_output(&self, out: &mut Vec<u8>) {
        let waiting = self.output.writing.get() + out.len();
        if self.closing.get() || out.len() > OUTPUT_BYTES_MAX || self.exceeds_hard_limit(waiting) {
            *out = Vec::new();
            self.close();
        }
        self.output.charge(self.output.writing.get() + out.len());
        self.account_memory(self.output.writing.get() + out.len());
    }

    /// Like [`Self::reply`], for a [quick](is_quick) read. Returns false, without a reply, if that is not
    /// short.
    pub(crate) fn try_short_reply(&self, read: &mut dyn FnMut(&mut Reply<'_>)) -> bool {
        self.stats.restart_timer();
        self.try_read(|reply| {
            read(reply);
            true
        })
    }

    /// The same for a read that is being timed already, and that returns whether it has replied.
    #[inline]
    pub(crate) fn try_read(&self, mut read: impl FnMut(&mut Reply<'_>) -> bool) -> bool {
        let mut out = self.output.buffer.borrow_mut();
        let (start, mut is_done) = (out.len(), true);
        self.produce(&mut out, false, &mut |reply| {
            let is_short = reply.try_short(|reply| is_done = read(reply));
            is_done &= is_short;
        });
        if is_done {
            self.complete_reply(&mut out, start);
        }
        is_done
    }
}

impl ReplyMemory for Connection {
    fn reserve(&self, bytes: usize, kind: ReplyKind) -> Reservation {
        // `Output::bytes` omits the output buffer while that is the one which grows.
        let waiting = self.output.bytes().saturating_add(bytes);
        if self.closing.get() || bytes > OUTPUT_BYTES_MAX || self.exceeds_hard_limit(waiting) {
            return Reservation::OverLimit;
        }
        self.output.reserve(waiting, kind)
    }

    fn fits_host(&self, bytes: usize, capacity: usize) -> bool {
        self.output.budget.fits_host(bytes, capacity)
    }
}
