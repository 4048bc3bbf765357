//! The task that does a socket's I/O on an I/O loop, for a session on the main loop.

use std::future::poll_fn;
use std::io;
use std::mem::MaybeUninit;
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll, ready};
use std::time::Duration;

use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};

use super::line::Line;
use super::link::{AHEAD_BYTES, Link, Waiting};
use crate::clock::timeout;
use crate::net::Stream;

/// How long a client may take to read its last replies after its session has ended.
const LAST_WORDS: Duration = Duration::from_secs(60);

pub(super) struct Carrier {
    stream: Option<Stream>,
    link: Arc<Link>,
    /// Wakes the session on the main loop.
    line: Arc<Line>,
    /// The bytes being written.
    goes: Waiting,
    is_shut: bool,
}

impl Carrier {
    pub(super) fn new(stream: Stream, link: Arc<Link>, line: Arc<Line>) -> Self {
        Self { stream: Some(stream), link, line, goes: Waiting::default(), is_shut: false }
    }

    /// Runs until the socket is closed or returns to the main loop.
    pub(super) async fn run(mut self) {
        if let Some(stream) = &mut self.stream {
            // If this fails, the main loop keeps delivering the socket's readiness events.
            let _ = stream.reregister();
        }
        poll_fn(|cx| self.poll(cx)).await;
        // The session has ended or has taken its socket back.
        let _ = timeout(LAST_WORDS, poll_fn(|cx| self.poll_write(cx))).await;
    }

    /// Ready when the session no longer needs this task.
    fn poll(&mut self, cx: &mut Context<'_>) -> Poll<()> {
        loop {
            let mut state = self.link.state();
            let (wishes, has_failed) = (state.wishes, state.failed.is_some());
            let waits = state.came.rest().len();
            // Avoid tiny reads: once the buffer is half full, wait until the session has drained it.
            let room = if state.ended.is_some() || waits > AHEAD_BYTES / 2 { 0 } else { AHEAD_BYTES - waits };
            state.is_full = room == 0 && state.ended.is_none();
            state.carrier = Some(cx.waker().clone());
            drop(state);
            if wishes.close {
                return Poll::Ready(());
            }
            let written = if has_failed { Poll::Ready(Ok(())) } else { self.poll_write(cx) };
            let mut space = [MaybeUninit::uninit(); AHEAD_BYTES];
            let mut came = ReadBuf::uninit(&mut space[..room]);
            let ended = self.stream.as_mut().and_then(|stream| poll_read(stream, &mut came, cx));

            let mut state = self.link.state();
            state.is_stuck = written.is_pending();
            state.is_shut = wishes.shut;
            if let Poll::Ready(Err(error)) = written {
                state.failed = Some(error);
            }
            if !state.is_stuck || state.is_shut {
                self.line.tell(state.writer.take());
            }
            if !came.filled().is_empty() || ended.is_some() {
                state.came.push(came.filled());
                state.ended = ended;
                self.line.tell(state.reader.take());
            }
            let has_more = !state.is_stuck && state.failed.is_none() && !state.goes.is_empty();
            if state.wishes.home && !state.wishes.shut && !state.is_stuck && !has_more {
                self.link.bring_home(&mut state, self.stream.take());
                self.line.tell(state.reader.take());
                self.line.tell(state.writer.take());
                return Poll::Ready(());
            }
            // The buffer filled up, so the socket may have more data.
            let reads_on = room > 0 && came.remaining() == 0;
            if !has_more && !reads_on && state.wishes == wishes {
                return Poll::Pending;
            }
        }
    }

    /// Ready when all bytes are written to the socket and, if the session asked for it, the write side is shut down.
    fn poll_write(&mut self, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        let Some(stream) = &mut self.stream else { return Poll::Ready(Ok(())) };
        let shuts = loop {
            if self.goes.is_empty() {
                let mut state = self.link.state();
                std::mem::swap(&mut self.goes, &mut state.goes);
                if self.goes.is_empty() {
                    break state.wishes.shut;
                }
            }
            let n = ready!(Pin::new(&mut *stream).poll_write(cx, self.goes.rest()))?;
            if n == 0 {
                return Poll::Ready(Err(io::ErrorKind::WriteZero.into()));
            }
            self.goes.take(n);
        };
        if shuts && !self.is_shut {
            ready!(Pin::new(stream).poll_shutdown(cx))?;
            self.is_shut = true;
            return Poll::Ready(Ok(()));
        }
        Pin::new(stream).poll_flush(cx)
    }
}

/// Reads until the socket would block or the buffer is full. Returns `Some` on end of stream or an error.
fn poll_read(stream: &mut Stream, came: &mut ReadBuf<'_>, cx: &mut Context<'_>) -> Option<io::Result<()>> {
    while came.remaining() > 0 {
        let before = came.filled().len();
        match Pin::new(&mut *stream).poll_read(cx, came) {
            Poll::Pending => return None,
            Poll::Ready(Ok(())) if came.filled().len() > before => {}
            Poll::Ready(result) => return Some(result),
        }
    }
    None
}
