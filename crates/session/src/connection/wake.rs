//! Wakes the task of a session.

use std::cell::{Cell, RefCell};
use std::future::poll_fn;
use std::task::{Context, Poll, Waker};

/// Like tokio's `Notify`, for one waiting task on the same thread. It takes no lock, and all replies of an
/// entry cause one wake-up.
#[derive(Default)]
pub(crate) struct Wake {
    is_notified: Cell<bool>,
    waker: RefCell<Option<Waker>>,
}

impl Wake {
    /// Ends the current wait, or else the next one.
    pub(crate) fn notify_one(&self) {
        self.is_notified.set(true);
        if let Some(waker) = self.waker.take() {
            waker.wake();
        }
    }

    pub(crate) fn poll(&self, cx: &Context<'_>) -> Poll<()> {
        if self.is_notified.take() {
            return Poll::Ready(());
        }
        self.waker.borrow_mut().get_or_insert_with(|| cx.waker().clone()).clone_from(cx.waker());
        Poll::Pending
    }

    pub(crate) async fn notified(&self) {
        poll_fn(|cx| self.poll(cx)).await;
    }
}

/// Lets the tasks that are ready run first. Unlike `yield_now`, it does not make the runtime poll for I/O.
pub(crate) async fn requeue() {
    let mut is_queued = false;
    poll_fn(|cx| {
        if std::mem::replace(&mut is_queued, true) {
            return Poll::Ready(());
        }
        cx.waker().wake_by_ref();
        Poll::Pending
    })
    .await;
}
