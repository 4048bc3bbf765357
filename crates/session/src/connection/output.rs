//! Buffers replies and writes them to the socket.
//!
//! A client may send a long pipeline and read nothing until it has sent all of it. Waiting for that client to
//! read would deadlock. Output that the socket does not accept is therefore buffered, and the session keeps
//! executing commands until the buffer is large. After that it still reads commands without executing them
//! ([`ReadAhead`]).

use std::cell::{Cell, RefCell};
use std::future::poll_fn;
use std::io;
use std::pin::{Pin, pin};
use std::task::{Context, Poll, ready};

use quorate_env::budget::STEP_BYTES;
use quorate_env::{Budget, Charge, Instant, MemoryUse, Stream};
use quorate_keyspace::{REFUSABLE_BYTES, ReplyKind, Reservation};
use quorate_resp::Decoder;
use quorate_search::{Held, TransientMemory};
use tokio::io::{AsyncReadExt, AsyncWrite, AsyncWriteExt};

use super::Connection;

/// A connection whose unread replies exceed this is closed. `client-output-buffer-limit` may set a lower
/// limit.
pub(crate) const OUTPUT_BYTES_MAX: usize = 1 << 30;
/// The reply to a write is dropped only if the replies of other clients take both this much and the whole
/// memory budget.
const OTHERS_BYTES_MIN: usize = 256 << 20;
/// Output beyond this is flushed before more commands are executed.
pub(crate) const OUTPUT_SOFT_BYTES: usize = 256 << 10;
/// Commands of a client that does not read are executed until this much output is buffered, if the memory
/// budget allows.
const OUTPUT_AHEAD_BYTES: usize = 16 << 20;
/// All such output together may use 1/16 of the node's memory budget.
const OUTPUT_AHEAD_SHARE: usize = 16;
/// The read-ahead of all such clients may use 1/8 of the budget, which leaves space for other clients'
/// commands.
pub(super) const INPUT_AHEAD_SHARE: usize = 8;
/// A larger output buffer is freed once it has been written.
pub(crate) const OUTPUT_KEEP_BYTES: usize = 64 << 10;
/// The size of the first read from a client that was idle.
const FIRST_BYTES: usize = 1 << 10;

/// The replies and pushes that the client has not read yet, and their memory.
pub(crate) struct Output {
    /// The output that follows `sending`.
    pub(crate) buffer: RefCell<Vec<u8>>,
    /// The offset in `buffer` of the reply that is being written.
    pub(super) reply_start: Cell<Option<usize>>,
    /// A reply is buffered elsewhere and will be delivered later. Pushes that arrive meanwhile must follow it
    /// (R42).
    pub(super) has_buffered_reply: Cell<bool>,
    /// Pushes that are deferred until the current reply is complete.
    pub(super) deferred: RefCell<Vec<u8>>,
    /// The replies that are being written to the socket. `writing` is the number of bytes left.
    sending: RefCell<Sending>,
    pub(super) writing: Cell<usize>,
    /// The charge of unread replies against the node's memory budget.
    charge: RefCell<Charge>,
    /// The size of that charge.
    charged: Cell<usize>,
    pub(super) budget: Budget,
    /// Since when the output has exceeded the soft limit.
    over_soft_limit: Cell<Option<Instant>>,
    /// Counts the buffers while they have a large search reply.
    held: Cell<Option<Box<[Held; 2]>>>,
}

impl Output {
    pub(super) fn new(budget: &Budget) -> Self {
        Self {
            buffer: RefCell::default(),
            reply_start: Cell::new(None),
            has_buffered_reply: Cell::new(false),
            deferred: RefCell::default(),
            sending: RefCell::default(),
            writing: Cell::new(0),
            charge: RefCell::new(budget.charge(MemoryUse::Replies)),
            charged: Cell::new(0),
            budget: budget.clone(),
            over_soft_limit: Cell::new(None),
            held: Cell::new(None),
        }
    }

    /// The bytes of output that wait to be written. While a reply is being composed, `buffer` is not counted.
    pub(crate) fn bytes(&self) -> usize {
        self.writing.get() + self.buffer.try_borrow().map_or(0, |out| out.len())
    }

    /// Charges `bytes` of output to the node's memory budget, in coarse steps.
    pub(crate) fn charge(&self, bytes: usize) {
        if bytes.abs_diff(self.charged.get()) >= STEP_BYTES || (bytes == 0 && self.charged.get() > 0) {
            let mut charge = self.charge.borrow_mut();
            charge.set(bytes);
            self.charged.set(charge.bytes());
        }
    }

    /// Charges `bytes` of output if the budget allows it.
    fn try_charge(&self, bytes: usize) -> bool {
        let mut charge = self.charge.borrow_mut();
        let is_admitted = charge.try_set(bytes);
        self.charged.set(charge.bytes());
        is_admitted
    }

    /// Whether the budget allows `waiting` bytes of output that end with a push of `push_bytes`.
    pub(super) fn accept_push(&self, waiting: usize, push_bytes: usize) -> bool {
        // The budget admits any amount for a lone client, so that one large message passes. That must not
        // cover a growing backlog, whose buffer can take twice its length.
        let is_backlog_small = waiting - push_bytes <= self.budget.limit() / 2;
        waiting <= REFUSABLE_BYTES
            || waiting < self.charged.get() + STEP_BYTES
            || is_backlog_small && self.try_charge(waiting)
    }

    /// Charges the current reply and returns its length, or discards it if the budget does not allow it.
    pub(super) fn accept_reply(&self) -> Option<usize> {
        let mut out = self.buffer.borrow_mut();
        let start = self.reply_start.get().unwrap_or(out.len());
        let length = out.len() - start;
        if length <= REFUSABLE_BYTES || self.try_charge(self.writing.get() + out.len()) {
            return Some(length);
        }
        // Copy the buffer, so that the memory of the discarded reply is freed.
        *out = out[..start].to_vec();
        None
    }

    /// Reserves memory for `waiting` bytes of output, which include a reply that is being produced.
    pub(super) fn reserve(&self, waiting: usize, kind: ReplyKind) -> Reservation {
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

    /// Discards what has been written of the current reply.
    pub(super) fn discard_reply(&self) {
        if let Some(start) = self.reply_start.take() {
            self.buffer.borrow_mut().truncate(start);
        }
    }

    /// Appends the deferred pushes once no reply is in progress. Returns whether there were any.
    pub(super) fn flush_deferred(&self, out: &mut Vec<u8>) -> bool {
        self.has_buffered_reply.set(false);
        let mut deferred = self.deferred.borrow_mut();
        let has_any = !deferred.is_empty();
        if has_any {
            out.append(&mut deferred);
        }
        has_any
    }

    /// Records whether the output exceeds the soft limit, and returns since when it has.
    pub(crate) fn over_soft_limit_since(&self, is_over: bool) -> Option<Instant> {
        self.over_soft_limit.update(|since| is_over.then(|| since.unwrap_or_else(Instant::now)));
        self.over_soft_limit.get()
    }

    /// Called after a search reply. Large buffers then count in `memory` until all output is written.
    pub(crate) fn hold_in(&self, memory: &TransientMemory) {
        let sizes = [self.buffer.borrow().capacity(), self.sending.borrow().bytes.capacity()];
        if sizes[0] > OUTPUT_KEEP_BYTES {
            self.held.set(Some(Box::new(sizes.map(|size| memory.hold(size)))));
        }
    }

    /// Frees the buffers if they are empty.
    pub(crate) fn free_buffers(&self) {
        if self.bytes() == 0 {
            self.buffer.take();
            self.sending.take();
            self.held.take();
        }
    }

    /// Puts the replies that an I/O thread could not write before all other output. Nothing else is being
    /// written.
    pub(crate) fn send_first(&self, bytes: Vec<u8>) {
        self.writing.set(bytes.len());
        self.sending.replace(Sending { bytes, sent: 0 });
    }
}

/// The output that is being written.
#[derive(Debug, Default)]
struct Sending {
    bytes: Vec<u8>,
    sent: usize,
}

impl Sending {
    /// Takes the connection's next output once the current buffer is written. Returns whether there is
    /// anything to write.
    fn refill(&mut self, output: &Output) -> bool {
        if self.sent < self.bytes.len() {
            return true;
        }
        self.sent = 0;
        self.bytes.clear();
        let mut out = output.buffer.borrow_mut();
        if out.is_empty() && self.bytes.capacity() > OUTPUT_KEEP_BYTES {
            self.bytes = Vec::new();
        } else if !out.is_empty() {
            std::mem::swap(&mut self.bytes, &mut *out);
        }
        !self.bytes.is_empty()
    }
}

/// Accounts for the input that is read ahead from a client that does not read its replies.
pub(crate) struct ReadAhead {
    budget: Budget,
    charge: Charge,
}

impl ReadAhead {
    pub(crate) fn new(budget: &Budget) -> Self {
        Self { budget: budget.clone(), charge: budget.charge(MemoryUse::Queries) }
    }

    /// Whether more input may be buffered. No command is executed until the client reads.
    pub(crate) fn may_read(&mut self, connection: &Connection, decoder: &Decoder) -> bool {
        let is_stuck = connection.output.writing.get() > 0 && !connection.input.is_closed();
        let has = decoder.buffered_bytes();
        let is_room = || self.budget.used_by(MemoryUse::Queries) < self.budget.limit() / INPUT_AHEAD_SHARE;
        is_stuck && has < decoder.limits().query_bytes && is_room() && self.charge.try_set(has)
    }

    /// Releases the charge when commands are executed again.
    pub(crate) fn release(&mut self) {
        self.charge.set(0);
    }
}

/// Whether another command may be executed, given the buffered output.
pub(crate) fn may_execute(connection: &Connection, budget: &Budget) -> bool {
    let waiting = connection.output.bytes();
    waiting <= OUTPUT_SOFT_BYTES
        || (waiting <= OUTPUT_AHEAD_BYTES
            && budget.used_by(MemoryUse::Replies) <= budget.limit() / OUTPUT_AHEAD_SHARE)
}

/// Writes as much output as the socket accepts without blocking.
pub(crate) async fn flush(stream: &mut Stream, connection: &Connection) -> io::Result<()> {
    poll_fn(|cx| match poll_send(stream, connection, cx) {
        Poll::Pending => Poll::Ready(Ok(())),
        done => done,
    })
    .await
}

/// Writes all output. Waits for a client that does not read, until its connection is closed.
pub(crate) async fn drain(stream: &mut Stream, connection: &Connection) -> io::Result<()> {
    flush(stream, connection).await?;
    while connection.output.bytes() > 0 && !connection.closing.get() {
        wait_for_event(stream, connection, None).await?;
        flush(stream, connection).await?;
    }
    while !connection.closing.get() {
        tokio::select! {
            biased;
            flushed = stream.flush() => return flushed,
            () = connection.wake.notified() => {}
        }
    }
    Ok(())
}

/// Waits until the session is woken, output has been written, or input has arrived. Input goes to `decoder`,
/// and its length is returned.
pub(crate) async fn wait_for_event(
    stream: &mut Stream,
    connection: &Connection,
    decoder: Option<&mut Decoder>,
) -> io::Result<Option<usize>> {
    wait_for_input(stream, connection, decoder, true).await
}

/// The same, but it writes output only if it `sends`.
pub(crate) async fn wait_for_input(
    stream: &mut Stream,
    connection: &Connection,
    mut decoder: Option<&mut Decoder>,
    sends: bool,
) -> io::Result<Option<usize>> {
    poll_fn(|cx| {
        if connection.wake.poll(cx).is_ready() {
            return Poll::Ready(Ok(None));
        }
        let waiting = connection.output.writing.get();
        if sends && let Poll::Ready(Err(error)) = poll_send(stream, connection, cx) {
            return Poll::Ready(Err(error));
        }
        if connection.output.writing.get() < waiting {
            return Poll::Ready(Ok(None));
        }
        match &mut decoder {
            Some(decoder) if connection.relay.has_input() => {
                Poll::Ready(Ok(Some(connection.relay.feed(decoder))))
            }
            // An idle connection allocates no buffer just to wait for input.
            Some(decoder) if decoder.has_no_buffer() => {
                let mut first = [0; FIRST_BYTES];
                let n = ready!(pin!(stream.read(&mut first)).poll(cx))?;
                decoder.feed(&first[..n]);
                Poll::Ready(Ok(Some(n)))
            }
            Some(decoder) => pin!(stream.read_buf(decoder.buffer())).poll(cx).map_ok(Some),
            None if connection.relay.wants_input() => {
                connection.relay.poll_input(stream, cx).map_ok(|()| None)
            }
            None => Poll::Pending,
        }
    })
    .await
}

/// Ready when all output has been written.
fn poll_send(stream: &mut Stream, connection: &Connection, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
    let mut sending = connection.output.sending.borrow_mut();
    while sending.refill(&connection.output) {
        connection.output.writing.set(sending.bytes.len() - sending.sent);
        let n = ready!(Pin::new(&mut *stream).poll_write(cx, &sending.bytes[sending.sent..]))?;
        if n == 0 {
            return Poll::Ready(Err(io::ErrorKind::WriteZero.into()));
        }
        sending.sent += n;
        connection.output.writing.set(sending.bytes.len() - sending.sent);
        connection.output.charge(connection.output.bytes());
        connection.relay.on_sent();
        connection.last_active.set(Instant::now());
        connection.traffic.bytes_out.update(|total| total + n as u64);
    }
    if connection.output.held.take().is_some() {
        connection.output.buffer.take();
    }
    // A TLS stream buffers part of what it accepts.
    Pin::new(stream).poll_flush(cx)
}
