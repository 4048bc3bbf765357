//! The replies that another region sends for a client: back-pressure and accounting (R203).
//!
//! A forwarded command stays in flight until the client has room for its reply. The client may read nothing
//! until it has sent its whole pipeline, so its input is buffered here while the session waits for such a
//! command.

use std::cell::{Cell, RefCell};
use std::collections::VecDeque;
use std::io;
use std::ops::Range;
use std::pin::pin;
use std::task::{Context, Poll, ready};
use std::time::Duration;

use quorate_env::{Budget, Charge, MemoryUse, Stream, timeout};
use quorate_inject::{Bug, is_injected};
use quorate_replica::Client;
use quorate_resp::Decoder;
use tokio::io::AsyncReadExt;
use tokio::sync::Notify;

use super::Connection;
use super::output::{INPUT_AHEAD_SHARE, may_execute};

/// How often a waiting reply checks whether the connection has ended or memory has become free.
const RECHECK_INTERVAL: Duration = Duration::from_millis(250);
/// The size of one read of input.
const READ_BYTES: usize = 16 << 10;

/// The state of a connection for forwarded replies.
pub(crate) struct Relay {
    budget: Budget,
    /// The memory of the reply that is arriving, and its charge.
    arriving: Cell<usize>,
    arriving_charge: RefCell<Charge>,
    /// The positions of forwarded replies in the connection's output stream. Those that have been sent are
    /// removed lazily.
    written: RefCell<VecDeque<Range<u64>>>,
    /// How much of an incomplete reply has been written.
    partial: Cell<usize>,
    /// While a reply waits for the client to read: how much input may be buffered. Otherwise 0.
    input_max: Cell<usize>,
    /// Input that the decoder has not got yet, its size and its charge.
    input: RefCell<VecDeque<Vec<u8>>>,
    input_bytes: Cell<usize>,
    input_charge: RefCell<Charge>,
    sent: Notify,
}

impl Relay {
    pub(super) fn new(budget: &Budget) -> Self {
        Self {
            budget: budget.clone(),
            arriving: Cell::new(0),
            arriving_charge: RefCell::new(budget.charge(MemoryUse::Replies)),
            written: RefCell::default(),
            partial: Cell::new(0),
            input_max: Cell::new(0),
            input: RefCell::default(),
            input_bytes: Cell::new(0),
            input_charge: RefCell::new(budget.charge(MemoryUse::Queries)),
            sent: Notify::new(),
        }
    }

    /// Records the memory of the reply that is arriving.
    pub(crate) fn set_arriving(&self, bytes: usize) {
        self.arriving.set(bytes);
        self.arriving_charge.borrow_mut().set(bytes);
    }

    /// Whether the client has been sent the start of a reply, and not its end.
    pub(crate) fn is_partial(&self) -> bool {
        self.partial.get() > 0
    }

    /// Called when output has been written to the socket.
    pub(super) fn on_sent(&self) {
        if self.input_max.get() > 0 {
            self.sent.notify_one();
        }
    }

    /// Whether input is buffered here. It precedes whatever the socket has.
    pub(crate) fn has_input(&self) -> bool {
        self.input_bytes.get() > 0
    }

    /// Passes some buffered input to the decoder, and returns its length.
    #[cold]
    pub(super) fn feed(&self, decoder: &mut Decoder) -> usize {
        let bytes = self.input.borrow_mut().pop_front().unwrap_or_default();
        decoder.feed(&bytes);
        self.set_input_bytes(self.input_bytes.get() - bytes.len());
        bytes.len()
    }

    fn set_input_bytes(&self, bytes: usize) {
        self.input_bytes.set(bytes);
        self.input_charge.borrow_mut().set(bytes);
    }

    /// Whether a reply waits for the client, and more of its input may be buffered.
    pub(super) fn wants_input(&self) -> bool {
        self.input_bytes.get() < self.input_max.get()
            && self.budget.used_by(MemoryUse::Queries) < self.budget.limit() / INPUT_AHEAD_SHARE
    }

    /// Ready when some input has been buffered.
    #[cold]
    #[inline(never)]
    pub(super) fn poll_input(&self, stream: &mut Stream, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        let mut bytes = [0; READ_BYTES];
        let n = ready!(pin!(stream.read(&mut bytes)).poll(cx))?;
        if n == 0 {
            // The session reads the end of the stream again, after the buffered input.
            return Poll::Pending;
        }
        let mut input = self.input.borrow_mut();
        match input.back_mut().filter(|last| last.len() + n <= READ_BYTES) {
            Some(last) => last.extend_from_slice(&bytes[..n]),
            None => input.push_back(bytes[..n].to_vec()),
        }
        self.set_input_bytes(self.input_bytes.get() + n);
        Poll::Ready(Ok(()))
    }
}

impl Connection {
    /// Whether more bytes of forwarded replies may be received. The limits are those for executing a command.
    pub(crate) fn has_room_for_forwarded(&self) -> bool {
        may_execute(self, &self.relay.budget) || is_injected(Bug::ForwardingWithoutBackPressure)
    }

    /// Waits until there is room, or the connection has ended. Meanwhile the session buffers up to
    /// `input_max` bytes of input.
    pub(crate) async fn until_room_for_forwarded(&self, input_max: usize) {
        self.relay.input_max.set(input_max);
        while !self.has_room_for_forwarded() && !self.closing.get() {
            self.wake.notify_one();
            let _recheck = timeout(RECHECK_INTERVAL, self.relay.sent.notified()).await;
        }
        self.relay.input_max.set(0);
    }

    /// Writes a part of a forwarded reply. Pushes are deferred until [`Self::finish_forwarded`].
    pub(crate) fn write_forwarded_part(&self, bytes: &[u8]) {
        self.output.has_buffered_reply.set(true);
        self.relay.partial.set(self.relay.partial.get() + bytes.len());
        if self.record_forwarded(bytes.len()) {
            let mut out = self.output.buffer.borrow_mut();
            out.extend_from_slice(bytes);
            self.check_output(&mut out);
            self.wake.notify_one();
        }
    }

    /// Writes a forwarded reply, or its last part. `has_more`: the home may already have executed later
    /// commands.
    pub(crate) fn finish_forwarded(&self, bytes: &[u8], has_more: bool) {
        // An invalidation must not overtake a later reply with the value that it is for.
        let pushes = (has_more && self.is_tracking()).then(|| self.output.deferred.take());
        if self.relay.is_partial() {
            self.write_forwarded_part(bytes);
            self.in_flight.record_reply(self.relay.partial.take());
            self.done(self.position.seen.get());
        } else {
            self.record_forwarded(bytes.len());
            self.write_reply(self.position.seen.get(), &mut |reply| reply.raw(bytes));
        }
        if let Some(pushes) = pushes {
            self.output.deferred.replace(pushes);
            self.output.has_buffered_reply.set(true);
        }
    }

    /// Records that the next bytes of output are forwarded. Returns false if CLIENT REPLY suppresses them.
    fn record_forwarded(&self, bytes: usize) -> bool {
        if self.modes.suppresses_reply() {
            return false;
        }
        let (mut written, sent) = (self.relay.written.borrow_mut(), self.traffic.bytes_out.get());
        while written.pop_front_if(|range| range.end <= sent).is_some() {}
        let start = sent + self.output.bytes() as u64;
        let adjacent = written.pop_back_if(|last| last.end == start);
        written.push_back(adjacent.map_or(start, |last| last.start)..start + bytes as u64);
        true
    }

    /// The bytes of forwarded replies that are arriving, or wait for the client to read.
    pub(crate) fn forwarded_reply_bytes(&self) -> usize {
        let unsent = |range: &Range<u64>| {
            range.end.saturating_sub(range.start.max(self.traffic.bytes_out.get())) as usize
        };
        self.relay.arriving.get() + self.relay.written.borrow().iter().map(unsent).sum::<usize>()
    }
}
