//! Runs single steps of a session on the executor (R20). Copying or hashing a large request takes longer than
//! Raft can wait.

use std::cell::RefCell;
use std::future::poll_fn;
use std::rc::Rc;
use std::task::{Context, Poll};

use quorate_env::LocalBoxFuture;
use quorate_inject::{Bug, is_injected};
use quorate_replica::Replica;
use quorate_resp::Decoder;

use super::{Connection, LARGE_BYTES};

impl Connection {
    /// If `bytes` is large, the caller continues on the executor until it next waits. Only the task of the
    /// session may call this.
    pub(crate) async fn before_copying(&self, bytes: usize) {
        if bytes >= LARGE_BYTES && !is_injected(Bug::LargeRequestInEventLoop) {
            self.needs_executor.set(true);
            poll_fn(|_| if self.needs_executor.get() { Poll::Pending } else { Poll::Ready(()) }).await;
        }
    }

    /// Runs `grow`, on the executor if it copies a large input buffer.
    pub(crate) async fn grow_input(&self, decoder: &mut Decoder, grow: fn(&mut Decoder)) {
        let bytes = decoder.bytes_to_move();
        self.before_copying(bytes).await;
        grow(decoder);
        if bytes >= LARGE_BYTES {
            tokio::task::yield_now().await;
        }
    }

    /// Like [`Self::before_copying`], for a reply that has been read already. An invalidation must not
    /// overtake it (R42), so pushes wait until it is written.
    pub(crate) async fn before_copying_reply(&self, bytes: usize) {
        self.output.has_buffered_reply.set(true);
        self.before_copying(bytes).await;
        if self.closes_after_reply.get() {
            self.quit.set(true);
        }
    }

    /// Polls the session of this connection: in the event loop, or on the executor after
    /// [`Self::before_copying`].
    pub(crate) async fn drive<T: 'static>(
        &self,
        replica: &Replica,
        session: LocalBoxFuture<'static, T>,
    ) -> T {
        let session = Rc::new(RefCell::new(session));
        loop {
            let in_event_loop = poll_fn(|cx| {
                if !self.needs_executor.get()
                    && let Poll::Ready(result) = session.borrow_mut().as_mut().poll(cx)
                {
                    return Poll::Ready(Ok(result));
                }
                if self.needs_executor.take() { Poll::Ready(Err(cx.waker().clone())) } else { Poll::Pending }
            });
            let (waker, session) = match in_event_loop.await {
                Ok(result) => return result,
                Err(waker) => (waker, session.clone()),
            };
            let step = move || session.borrow_mut().as_mut().poll(&mut Context::from_waker(&waker));
            if let Poll::Ready(result) = replica.on_executor(step).await {
                return result;
            }
        }
    }
}
