//! The one way in which a reply for a connection is produced, and the memory that it may take (R203).

use quorate_env::MemoryUse;
use quorate_keyspace::command::{Categories, Command, Flags};
use quorate_keyspace::{Reply, ReplyKind, ReplyMemory, Reservation};

use super::{Connection, OUTPUT_BYTES_MAX, PENDING_MAX, ReplyMode, WINDOW_BYTES};

/// The reply to a write is dropped only if the replies of other clients take both this much and the whole memory budget.
const OTHERS_BYTES_MIN: usize = 256 << 20;
/// The maximum size of a [quick](is_quick) read, in words and in bytes per word.
const QUICK_MAX: (usize, usize) = (128, 4 << 10);

/// Whether a read may run in the event loop if its reply is short. All others need the executor (R20).
pub(crate) fn is_quick(command: &Command, args: &[&[u8]]) -> bool {
    command.flags.contains(Flags::FAST)
        // Redis calls these fast too, but DBSIZE may count keys and DIGEST reads a whole string.
        && !matches!(command.name, "dbsize" | "digest")
        && args.len() <= QUICK_MAX.0
        && args.iter().all(|arg| arg.len() <= QUICK_MAX.1)
}

/// Whether a command executes others, or returns data that it leaves stored. It takes the write path, but its replies may be as large as
/// those of any read.
#[inline]
pub(crate) fn is_compound(command: &Command) -> bool {
    command.categories.contains(Categories::SCRIPTING)
        || matches!(
            command.name,
            "exec" | "once" | "getex" | "hgetex" | "lmove" | "rpoplpush" | "sort" | "xclaim" | "xautoclaim"
        )
}

impl Connection {
    /// A [compound](is_compound) command is submitted only while fewer commands than this are in flight. It starts as the limit for reads.
    /// Each time a pipeline has filled it, the size of those replies sets it anew. It at most doubles.
    pub(crate) fn compound_window(&self) -> usize {
        if self.has_filled_window.get() && self.pending.get() == 0 {
            self.has_filled_window.set(false);
            self.compound_window.set(
                (WINDOW_BYTES / self.largest_reply.get().max(1))
                    .clamp(1, PENDING_MAX.min(2 * self.compound_window.get())),
            );
        }
        self.compound_window.get()
    }

    /// Notes and returns whether the commands in flight fill that window.
    pub(crate) fn fills_compound_window(&self) -> bool {
        let is_full = self.pending.get() >= self.compound_window();
        self.has_filled_window.set(is_full);
        is_full
    }

    /// Appends a reply to the output, or to a buffer that is sent later. Returns false if it has closed the connection instead.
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
        let is_unwanted = matches!(self.reply_mode.get(), ReplyMode::Off | ReplyMode::Skip);
        if !is_unwanted {
            self.close();
        }
        is_unwanted
    }

    /// Like [`Self::reply`], for a [quick](is_quick) read. Returns false, without a reply, if that is not short.
    pub(crate) fn try_short_reply(&self, read: &mut dyn FnMut(&mut Reply<'_>)) -> bool {
        self.stats.restart_timer();
        let mut out = self.out.borrow_mut();
        let (start, mut is_short) = (out.len(), true);
        self.produce(&mut out, false, &mut |reply| is_short = reply.try_short(|reply| read(reply)));
        if is_short {
            self.complete_reply(&mut out, start);
        }
        is_short
    }

    /// Discards what has been written of the current reply.
    pub(super) fn discard_reply(&self) {
        if let Some(start) = self.reply_start.take() {
            self.out.borrow_mut().truncate(start);
        }
    }
}

impl ReplyMemory for Connection {
    fn reserve(&self, bytes: usize, kind: ReplyKind) -> Reservation {
        // `output_bytes` omits the output buffer while that is the one which grows.
        let waiting = self.output_bytes().saturating_add(bytes);
        if self.closing.get() || bytes > OUTPUT_BYTES_MAX || self.exceeds_hard_limit(waiting) {
            return Reservation::OverLimit;
        }
        let mut charge = self.charge.borrow_mut();
        let others = self.budget.used_by(MemoryUse::Replies).saturating_sub(charge.bytes());
        let is_admitted = match kind {
            ReplyKind::Read => charge.try_set(waiting),
            ReplyKind::Write => others <= self.budget.limit().max(OTHERS_BYTES_MIN),
            ReplyKind::Part => true,
        };
        if !is_admitted {
            return Reservation::Overloaded;
        }
        charge.set(waiting);
        self.charged.set(charge.bytes());
        Reservation::Granted
    }
}
