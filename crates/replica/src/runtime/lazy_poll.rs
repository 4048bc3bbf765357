//! Polls a future or a stream only after it has asked for that.
//!
//! `select!` polls all its branches whenever one of them wakes the task. A branch that is rarely ready, such
//! as a shutdown signal, then costs more than the messages of its connection.

use std::future::Future;
use std::pin::Pin;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::task::{Context, Poll, Wake, Waker};

use futures_util::Stream;

/// Wakes a task, and notes that one of its branches has done so.
struct BranchWaker {
    is_woken: AtomicBool,
    task: Waker,
}

impl Wake for BranchWaker {
    fn wake(self: Arc<Self>) {
        self.wake_by_ref();
    }

    fn wake_by_ref(self: &Arc<Self>) {
        self.is_woken.store(true, Ordering::Release);
        self.task.wake_by_ref();
    }
}

/// A future or a stream that is polled again only when it has used its waker, or was ready.
pub(crate) struct LazyPoll<T> {
    inner: T,
    /// The state of the waker that `inner` gets, and that waker. `None` before the first poll.
    branch: Option<(Arc<BranchWaker>, Waker)>,
}

impl<T: Unpin> LazyPoll<T> {
    pub(crate) fn new(inner: T) -> Self {
        Self { inner, branch: None }
    }

    pub(crate) fn inner(&mut self) -> &mut T {
        &mut self.inner
    }

    pub(crate) fn into_inner(self) -> T {
        self.inner
    }

    /// Calls `poll` if that is due. Whatever it waits for must keep the waker afterwards, as a socket does.
    #[inline]
    pub(crate) fn poll_with<R>(
        &mut self,
        cx: &Context<'_>,
        poll: impl FnOnce(Pin<&mut T>, &mut Context<'_>) -> Poll<R>,
    ) -> Poll<R> {
        let (branch, waker) = match &self.branch {
            Some(known) if known.0.task.will_wake(cx.waker()) => known,
            _ => self.branch.insert(new_branch(cx)),
        };
        if !branch.is_woken.swap(false, Ordering::AcqRel) {
            return Poll::Pending;
        }
        let result = poll(Pin::new(&mut self.inner), &mut Context::from_waker(waker));
        if result.is_ready() {
            branch.is_woken.store(true, Ordering::Relaxed);
        }
        result
    }
}

#[cold]
fn new_branch(cx: &Context<'_>) -> (Arc<BranchWaker>, Waker) {
    let branch = Arc::new(BranchWaker { is_woken: AtomicBool::new(true), task: cx.waker().clone() });
    (branch.clone(), branch.into())
}

impl<F: Future + Unpin> Future for LazyPoll<F> {
    type Output = F::Output;

    fn poll(self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<F::Output> {
        Pin::get_mut(self).poll_with(cx, F::poll)
    }
}

impl<S: Stream + Unpin> Stream for LazyPoll<S> {
    type Item = S::Item;

    fn poll_next(self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<Option<S::Item>> {
        Pin::get_mut(self).poll_with(cx, S::poll_next)
    }
}

#[cfg(test)]
mod tests {
    use std::cell::Cell;

    use futures_util::{FutureExt, StreamExt};

    use super::*;

    #[tokio::test(flavor = "current_thread")]
    async fn a_stream_is_polled_once_for_each_wake_up_or_item_and_follows_its_task() {
        let ((tx, mut rx), polls) = (tokio::sync::mpsc::unbounded_channel(), Cell::new(0));
        let mut items = LazyPoll::new(futures_util::stream::poll_fn(|cx| {
            polls.set(polls.get() + 1);
            rx.poll_recv(cx)
        }));
        for _ in 0..5 {
            assert_eq!(items.next().now_or_never(), None);
        }
        assert_eq!(polls.get(), 1);
        tokio::spawn(async move { [1, 2].map(|item| tx.send(item)) });
        assert_eq!(items.collect::<Vec<_>>().await, [1, 2]);
        assert_eq!(polls.get(), 5, "once more with the waker of this task, for two items and for the end");
    }
}
