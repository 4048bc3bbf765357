//! The buffers between a session and its socket on an I/O loop.

use std::io;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Mutex, MutexGuard, PoisonError};
use std::task::{Context, Poll, Waker};

use tokio::io::ReadBuf;

use super::line::Line;
use crate::net::Stream;

/// The most bytes buffered in each direction. This is below the smallest amount that the memory budget counts.
pub(super) const AHEAD_BYTES: usize = 32 << 10;
/// A buffer with a larger capacity is freed once it is empty.
const KEEP_BYTES: usize = 2 << 10;

/// A FIFO byte buffer.
#[derive(Debug, Default)]
pub(super) struct Waiting {
    bytes: Vec<u8>,
    taken: usize,
}

impl Waiting {
    pub(super) fn rest(&self) -> &[u8] {
        &self.bytes[self.taken..]
    }

    pub(super) fn is_empty(&self) -> bool {
        self.taken == self.bytes.len()
    }

    pub(super) fn push(&mut self, bytes: &[u8]) {
        self.bytes.extend_from_slice(bytes);
    }

    pub(super) fn take(&mut self, n: usize) {
        self.taken += n;
        if self.is_empty() {
            self.taken = 0;
            self.bytes.clear();
            if self.bytes.capacity() > KEEP_BYTES {
                self.bytes = Vec::new();
            }
        }
    }

    /// Moves as many bytes as fit into `buf`.
    pub(super) fn read(&mut self, buf: &mut ReadBuf<'_>) {
        let n = self.rest().len().min(buf.remaining());
        buf.put_slice(&self.rest()[..n]);
        self.take(n);
    }
}

/// The session's requests to the task that owns its socket.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub(super) struct Wishes {
    /// Return the socket to the main loop.
    pub(super) home: bool,
    /// Shut down the write side.
    pub(super) shut: bool,
    /// Close the socket: the session has ended.
    pub(super) close: bool,
}

/// The state that a session shares with the `Carrier` of its socket.
#[derive(Default)]
pub(super) struct Link {
    pub(super) state: Mutex<State>,
    /// `State::home` holds the socket.
    is_home: AtomicBool,
}

#[derive(Default)]
pub(super) struct State {
    /// Bytes received from the client.
    pub(super) came: Waiting,
    /// The receive buffer is full.
    pub(super) is_full: bool,
    /// The input has ended, by end of stream or with this error.
    pub(super) ended: Option<io::Result<()>>,
    /// Bytes to send to the client.
    pub(super) goes: Waiting,
    /// A write to the socket would block.
    pub(super) is_stuck: bool,
    /// The error that ended writing.
    pub(super) failed: Option<io::Error>,
    pub(super) wishes: Wishes,
    /// The shutdown is complete, or continues without the session.
    pub(super) is_shut: bool,
    pub(super) home: Option<Stream>,
    /// The session's wakers for reading and for writing.
    pub(super) reader: Option<Waker>,
    pub(super) writer: Option<Waker>,
    /// The waker of the task that owns the socket.
    pub(super) carrier: Option<Waker>,
}

/// Clones an error that is reported more than once.
fn again(error: &io::Error) -> io::Error {
    match error.raw_os_error() {
        Some(code) => io::Error::from_raw_os_error(code),
        None => io::Error::new(error.kind(), error.to_string()),
    }
}

impl Link {
    /// Creates a link that wakes `session` for both reading and writing. `came` holds bytes already read but not yet consumed.
    pub(super) fn new(came: Waiting, session: &Waker) -> Self {
        let waiting = || Some(session.clone());
        let state = State { came, is_stuck: true, reader: waiting(), writer: waiting(), ..State::default() };
        Self { state: Mutex::new(state), is_home: AtomicBool::new(false) }
    }

    pub(super) fn state(&self) -> MutexGuard<'_, State> {
        self.state.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Stores the socket for its session to take back.
    pub(super) fn bring_home(&self, state: &mut State, stream: Option<Stream>) {
        state.home = stream;
        self.is_home.store(true, Ordering::Release);
    }

    /// Takes the socket and its unconsumed input, if the socket has been returned.
    pub(super) fn take_home(&self) -> Option<(Stream, Waiting)> {
        if !self.is_home.load(Ordering::Acquire) {
            return None;
        }
        let mut state = self.state();
        // The session may be waiting for events that only the socket itself delivers from now on.
        for waker in [state.reader.take(), state.writer.take()].into_iter().flatten() {
            waker.wake();
        }
        Some((state.home.take()?, std::mem::take(&mut state.came)))
    }

    /// Locks the state. If the socket has just been returned, wakes the session again and returns `None`.
    fn enter(&self, cx: &Context<'_>) -> Option<MutexGuard<'_, State>> {
        let state = self.state();
        if state.home.is_some() {
            cx.waker().wake_by_ref();
            return None;
        }
        Some(state)
    }

    /// Asks for the socket to be returned to the main loop.
    pub(super) fn call_home(&self, line: &Line) {
        let mut state = self.state();
        if !state.wishes.home {
            state.wishes.home = true;
            line.tell(state.carrier.take());
        }
    }

    /// Reports that the session has ended.
    pub(super) fn close(&self, line: &Line) {
        let mut state = self.state();
        state.wishes.close = true;
        line.tell(state.carrier.take());
    }

    pub(super) fn poll_read(
        &self,
        cx: &mut Context<'_>,
        buf: &mut ReadBuf<'_>,
        line: &Line,
    ) -> Poll<io::Result<()>> {
        let Some(mut state) = self.enter(cx) else { return Poll::Pending };
        if state.came.is_empty() {
            return match &mut state.ended {
                Some(Ok(())) => Poll::Ready(Ok(())),
                Some(error) => Poll::Ready(std::mem::replace(error, Ok(()))),
                None => {
                    state.reader = Some(cx.waker().clone());
                    Poll::Pending
                }
            };
        }
        state.came.read(buf);
        if state.is_full && state.came.is_empty() {
            state.is_full = false;
            line.tell(state.carrier.take());
        }
        Poll::Ready(Ok(()))
    }

    pub(super) fn poll_write(
        &self,
        cx: &mut Context<'_>,
        bytes: &[u8],
        line: &Line,
    ) -> Poll<io::Result<usize>> {
        let Some(mut state) = self.enter(cx) else { return Poll::Pending };
        if let Some(error) = &state.failed {
            return Poll::Ready(Err(again(error)));
        }
        let room = AHEAD_BYTES.saturating_sub(state.goes.rest().len());
        if room == 0 || state.is_stuck {
            state.writer = Some(cx.waker().clone());
            return Poll::Pending;
        }
        let n = room.min(bytes.len());
        state.goes.push(&bytes[..n]);
        line.tell(state.carrier.take());
        Poll::Ready(Ok(n))
    }

    /// Buffered bytes count as written, like those in a socket's send buffer, unless the socket is blocked.
    pub(super) fn poll_flush(&self, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        let Some(mut state) = self.enter(cx) else { return Poll::Pending };
        if let Some(error) = &state.failed {
            return Poll::Ready(Err(again(error)));
        }
        if state.is_stuck {
            state.writer = Some(cx.waker().clone());
            return Poll::Pending;
        }
        Poll::Ready(Ok(()))
    }

    pub(super) fn poll_shutdown(&self, cx: &mut Context<'_>, line: &Line) -> Poll<io::Result<()>> {
        let Some(mut state) = self.enter(cx) else { return Poll::Pending };
        if state.is_shut {
            return Poll::Ready(state.failed.as_ref().map_or(Ok(()), |error| Err(again(error))));
        }
        state.writer = Some(cx.waker().clone());
        state.wishes.shut = true;
        line.tell(state.carrier.take());
        Poll::Pending
    }
}
