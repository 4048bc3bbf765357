//! Writes replies to the socket.
//!
//! A client may send a long pipeline and read nothing until it has sent all of it. Waiting for that client to read would deadlock. Output
//! that the socket does not accept is therefore buffered, and the session keeps executing commands until the buffer is large. After that it
//! still reads commands without executing them ([`ReadAhead`]).

use std::future::poll_fn;
use std::io;
use std::pin::{Pin, pin};
use std::task::{Context, Poll, ready};

use quorate_env::{Budget, Charge, MemoryUse, Stream, clock};
use quorate_resp::Decoder;
use tokio::io::{AsyncReadExt, AsyncWrite, AsyncWriteExt};

use super::Connection;

/// Output beyond this is flushed before more commands are executed.
pub(crate) const OUTPUT_SOFT_BYTES: usize = 256 << 10;
/// Commands of a client that does not read are executed until this much output is buffered, if the memory budget allows.
const OUTPUT_AHEAD_BYTES: usize = 16 << 20;
/// All such output together may use 1/16 of the node's memory budget.
const OUTPUT_AHEAD_SHARE: usize = 16;
/// The read-ahead of all such clients may use 1/8 of the budget, which leaves space for other clients' commands.
pub(super) const INPUT_AHEAD_SHARE: usize = 8;
/// A larger output buffer is freed once it has been written.
pub(crate) const OUTPUT_KEEP_BYTES: usize = 64 << 10;
/// The size of the first read from a client that was idle.
const FIRST_BYTES: usize = 1 << 10;

/// The output that is being written.
#[derive(Debug, Default)]
pub(crate) struct Sending {
    bytes: Vec<u8>,
    sent: usize,
}

impl Sending {
    /// Takes the connection's next output once the current buffer is written. Returns whether there is anything to write.
    fn refill(&mut self, connection: &Connection) -> bool {
        if self.sent < self.bytes.len() {
            return true;
        }
        self.sent = 0;
        self.bytes.clear();
        let mut out = connection.out.borrow_mut();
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
        let is_stuck = connection.writing.get() > 0 && !connection.input_closed.get();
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
    let waiting = connection.output_bytes();
    waiting <= OUTPUT_SOFT_BYTES
        || (waiting <= OUTPUT_AHEAD_BYTES
            && budget.used_by(MemoryUse::Replies) <= budget.limit() / OUTPUT_AHEAD_SHARE)
}

/// Frees the output buffers if they are empty.
pub(crate) fn free_buffers(connection: &Connection) {
    if connection.output_bytes() == 0 {
        connection.out.take();
        connection.sending.take();
    }
}

/// Puts the replies that an I/O thread could not write before all other output. Nothing else is being written.
pub(crate) fn send_first(connection: &Connection, bytes: Vec<u8>) {
    connection.writing.set(bytes.len());
    connection.sending.replace(Sending { bytes, sent: 0 });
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
    while connection.output_bytes() > 0 && !connection.closing.get() {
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

/// Waits until the session is woken, output has been written, or input has arrived. Input goes to `decoder`, and its length is returned.
pub(crate) async fn wait_for_event(
    stream: &mut Stream,
    connection: &Connection,
    mut decoder: Option<&mut Decoder>,
) -> io::Result<Option<usize>> {
    let mut woken = pin!(connection.wake.notified());
    poll_fn(|cx| {
        if woken.as_mut().poll(cx).is_ready() {
            return Poll::Ready(Ok(None));
        }
        let waiting = connection.writing.get();
        if let Poll::Ready(Err(error)) = poll_send(stream, connection, cx) {
            return Poll::Ready(Err(error));
        }
        if connection.writing.get() < waiting {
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
    let mut sending = connection.sending.borrow_mut();
    while sending.refill(connection) {
        connection.writing.set(sending.bytes.len() - sending.sent);
        let n = ready!(Pin::new(&mut *stream).poll_write(cx, &sending.bytes[sending.sent..]))?;
        if n == 0 {
            return Poll::Ready(Err(io::ErrorKind::WriteZero.into()));
        }
        sending.sent += n;
        connection.writing.set(sending.bytes.len() - sending.sent);
        connection.charge_output(connection.output_bytes());
        connection.relay.on_sent();
        connection.last_active.set(clock::Instant::now());
        connection.bytes_out.set(connection.bytes_out.get() + n as u64);
    }
    // A TLS stream buffers part of what it accepts.
    Pin::new(stream).poll_flush(cx)
}
