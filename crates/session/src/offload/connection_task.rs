//! The task of one connection on an I/O thread.

use std::future::poll_fn;
use std::io;
use std::pin::Pin;
use std::sync::Arc;
use std::task::Poll;

use quorate_env::Stream;
use quorate_replica::KeyspaceReader;
use tokio::io::{AsyncReadExt, AsyncWrite};
use tokio::sync::mpsc::{UnboundedReceiver, UnboundedSender};

use super::reads::{self, Permit, SlowRead, Stop};
use super::{Answer, Buffers, Returned, ToSession, ToThread};
use crate::connection::output::OUTPUT_KEEP_BYTES;
use crate::dispatch::fast_path::Window;
use crate::stats::io_thread::IoThreadStats;

/// Reads a connection's requests, has its session submit or permit them, and writes the replies.
pub(super) struct ConnectionTask {
    stream: Stream,
    session: UnboundedSender<ToSession>,
    from_session: UnboundedReceiver<ToThread>,
    keyspace: KeyspaceReader,
    stats: Arc<IoThreadStats>,
    is_recalled: bool,
    slow_read: Option<SlowRead>,
}

impl ConnectionTask {
    pub(super) fn new(
        stream: Stream,
        (session, from_session): (UnboundedSender<ToSession>, UnboundedReceiver<ToThread>),
        keyspace: KeyspaceReader,
        stats: Arc<IoThreadStats>,
    ) -> Self {
        Self { stream, session, from_session, keyspace, stats, is_recalled: false, slow_read: None }
    }

    /// Serves the connection, and returns it to its session. If the session has ended, the connection is
    /// closed.
    pub(super) async fn run(mut self, mut buffers: Box<Buffers>) {
        // If this fails, the main thread keeps delivering the socket's readiness events.
        let _ = self.stream.reregister();
        let result = loop {
            match self.next_run(&mut buffers).await {
                Ok(true) => {}
                other => break other,
            }
            let Some((answered, answer)) = self.ask(buffers).await else { return };
            buffers = answered;
            let stays = match answer {
                Answer::Replied => Ok(true),
                Answer::Read(permit) => self.execute_reads(&mut buffers, permit).await,
                Answer::Return => Ok(false),
            };
            if !matches!(stays, Ok(true)) {
                break stays;
            }
        };
        let returned = Returned { stream: result.map(|_| self.stream), buffers, slow_read: self.slow_read };
        let _ = self.session.send(ToSession::Returned(Box::new(returned)));
    }

    /// Writes the output, and waits for the next run. Like the methods below, it returns false if the
    /// connection must return.
    async fn next_run(&mut self, buffers: &mut Buffers) -> io::Result<bool> {
        if !self.flush(&mut buffers.output).await? || self.is_recalled {
            return Ok(false);
        }
        let Buffers { input, run, rules, window, .. } = buffers;
        loop {
            let Some(unparsed) = input.unparsed() else { return Ok(false) };
            // Only the session can admit more reads behind writes.
            let mut is_long = false;
            run.parse(
                unparsed,
                rules,
                Window { pending: 0, size: *window, has_writes: false, reads: usize::MAX },
                |_, _, _| {
                    is_long = true;
                    false
                },
            );
            if is_long {
                return Ok(false);
            }
            if run.count > 0 || !run.needs_input {
                return Ok(run.count > 0);
            }
            let received = tokio::select! {
                biased;
                _recall = self.from_session.recv() => return Ok(false),
                received = self.stream.read_buf(input.buffer()) => received?,
            };
            if received == 0 {
                // The session reads the end of the stream again.
                return Ok(false);
            }
            self.stats.count_bytes_in(received);
        }
    }

    /// Sends a run to the session, and waits for the answer. Returns `None` if the session has ended.
    async fn ask(&mut self, buffers: Box<Buffers>) -> Option<(Box<Buffers>, Answer)> {
        // Let the other connections read first, so that one wake-up of the main thread serves them all.
        tokio::task::yield_now().await;
        self.session.send(ToSession::Run(buffers)).ok()?;
        loop {
            match self.from_session.recv().await? {
                ToThread::Answer(buffers, answer) => return Some((buffers, answer)),
                ToThread::Recall => self.is_recalled = true,
            }
        }
    }

    /// Executes a run of reads in steps, between which the keyspace may change.
    async fn execute_reads(&mut self, buffers: &mut Buffers, permit: Permit) -> io::Result<bool> {
        loop {
            let stats = &*self.stats;
            match self.keyspace.read(|keyspace| reads::execute(keyspace, buffers, permit, stats)).await {
                Some(Stop::Done) => return Ok(true),
                Some(Stop::Paused) if self.flush(&mut buffers.output).await? => {
                    tokio::task::yield_now().await
                }
                Some(Stop::Slow(slow_read)) => {
                    self.slow_read = Some(slow_read);
                    return Ok(false);
                }
                Some(Stop::Paused | Stop::Unusual) | None => return Ok(false),
            }
        }
    }

    /// Writes the output without waiting. Only a session can wait for a client that does not read, within its
    /// output limits.
    async fn flush(&mut self, output: &mut Vec<u8>) -> io::Result<bool> {
        let is_flushed = poll_fn(|cx| {
            while !output.is_empty() {
                match Pin::new(&mut self.stream).poll_write(cx, output)? {
                    Poll::Ready(0) | Poll::Pending => return Poll::Ready(Ok(false)),
                    Poll::Ready(written) => self.stats.count_bytes_out(output.drain(..written).len()),
                }
            }
            // A TLS stream buffers part of what it accepts.
            Poll::Ready(io::Result::Ok(Pin::new(&mut self.stream).poll_flush(cx)?.is_ready()))
        })
        .await?;
        if is_flushed && output.capacity() > OUTPUT_KEEP_BYTES {
            *output = Vec::new();
        }
        Ok(is_flushed)
    }
}
