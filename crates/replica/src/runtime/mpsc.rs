//! A bounded queue with many senders and one receiver, for openraft and the replication streams.
//!
//! Its tasks nearly always share a thread, and each log entry passes a dozen such queues. One uncontended
//! lock is then several times cheaper than tokio's lock-free list with its semaphore. All state is under that
//! lock, and no task is woken while it is held.

use std::any::type_name;
use std::collections::VecDeque;
use std::future::{Future, poll_fn};
use std::pin::Pin;
use std::sync::{Arc, Mutex, MutexGuard};
use std::task::{Context, Poll, Waker, ready};

use futures_util::Stream;
use openraft_rt::OptionalSend;
use openraft_rt::mpsc::{self, MpscReceiver, MpscSender, MpscWeakSender, SendError, TryRecvError};

/// Implements openraft's trait.
pub(crate) struct Mpsc;

struct State<T> {
    queue: VecDeque<T>,
    capacity: usize,
    senders: usize,
    is_closed: bool,
    handoff: Handoff,
    /// The receiver, while it waits for a message.
    receiver: Option<Waker>,
    /// The senders that wait for room, in the order of their arrival.
    blocked: Vec<Waker>,
    /// The sender that waits in [`Sender::poll_closed`].
    on_close: Option<Waker>,
}

/// What a sender does for a receiver that waits.
#[derive(Clone, Copy)]
enum Handoff {
    Wake,
    /// It also lets the receiver run before it continues.
    Yield,
    /// The receiver is a later branch of the sender's own `join`, and so is polled next in any case.
    SameJoin,
}

impl Handoff {
    /// The types of these messages are private, so they are recognized by name. With another name, a queue is
    /// merely slower.
    fn of_message<T>() -> Self {
        let name = type_name::<T>();
        if name.starts_with("openraft::core::sm::command::Command<") {
            // The state machine answers at once. openraft's core then finds that answer in the same turn of
            // its loop, which saves a turn for each entry.
            Self::Yield
        } else if name.starts_with("openraft::core::sm::worker::work::Work<") {
            Self::SameJoin
        } else {
            Self::Wake
        }
    }
}

struct Shared<T>(Mutex<State<T>>);

impl<T> Shared<T> {
    #[inline]
    fn state(&self) -> MutexGuard<'_, State<T>> {
        self.0.lock().expect("not poisoned")
    }
}

pub(crate) struct Sender<T>(Arc<Shared<T>>);

/// A sender that does not keep the queue open.
pub(crate) struct WeakSender<T>(Arc<Shared<T>>);

pub(crate) struct Receiver<T>(Arc<Shared<T>>);

/// Creates a queue for at most `capacity` messages.
pub(crate) fn channel<T>(capacity: usize) -> (Sender<T>, Receiver<T>) {
    assert!(capacity > 0, "a queue has room for a message");
    let shared = Arc::new(Shared(Mutex::new(State {
        queue: VecDeque::new(),
        capacity,
        senders: 1,
        is_closed: false,
        handoff: Handoff::Wake,
        receiver: None,
        blocked: Vec::new(),
        on_close: None,
    })));
    (Sender(shared.clone()), Receiver(shared))
}

/// Stores the waker of the polling task, unless it is there already.
#[inline]
fn register(slot: &mut Option<Waker>, cx: &Context<'_>) {
    if !slot.as_ref().is_some_and(|known| known.will_wake(cx.waker())) {
        *slot = Some(cx.waker().clone());
    }
}

impl<T> Sender<T> {
    /// Ready when the queue has room or is closed.
    #[inline]
    fn poll_state(&self, cx: &Context<'_>) -> Poll<MutexGuard<'_, State<T>>> {
        let mut state = self.0.state();
        if state.is_closed || state.queue.len() < state.capacity {
            return Poll::Ready(state);
        }
        if !state.blocked.iter().any(|known| known.will_wake(cx.waker())) {
            state.blocked.push(cx.waker().clone());
        }
        Poll::Pending
    }

    /// Waits until the queue has room. Returns false if the receiver is gone. The room stays if this is the
    /// only sender.
    pub(crate) async fn has_room(&self) -> bool {
        poll_fn(|cx| self.poll_state(cx).map(|state| !state.is_closed)).await
    }

    /// Ready when the receiver is gone. Only one task may wait for that.
    pub(crate) fn poll_closed(&self, cx: &Context<'_>) -> Poll<()> {
        let mut state = self.0.state();
        if state.is_closed {
            return Poll::Ready(());
        }
        register(&mut state.on_close, cx);
        Poll::Pending
    }
}

impl<T> Clone for Sender<T> {
    fn clone(&self) -> Self {
        self.0.state().senders += 1;
        Self(self.0.clone())
    }
}

impl<T> Drop for Sender<T> {
    fn drop(&mut self) {
        let mut state = self.0.state();
        state.senders -= 1;
        let receiver = if state.senders == 0 { state.receiver.take() } else { None };
        drop(state);
        receiver.into_iter().for_each(Waker::wake);
    }
}

impl<T> Clone for WeakSender<T> {
    fn clone(&self) -> Self {
        Self(self.0.clone())
    }
}

impl<T> Receiver<T> {
    /// The next message. Without one, `cx` is woken by the next change.
    #[inline]
    fn take(&mut self, cx: Option<&Context<'_>>) -> Result<T, TryRecvError> {
        let mut state = self.0.state();
        let Some(message) = state.queue.pop_front() else {
            if state.senders == 0 {
                return Err(TryRecvError::Disconnected);
            }
            cx.inspect(|cx| register(&mut state.receiver, cx));
            return Err(TryRecvError::Empty);
        };
        if !state.blocked.is_empty() {
            // All of them, because the first one may have been cancelled.
            let blocked = std::mem::take(&mut state.blocked);
            drop(state);
            blocked.into_iter().for_each(Waker::wake);
        }
        Ok(message)
    }

    #[inline]
    fn poll_recv(&mut self, cx: &Context<'_>) -> Poll<Option<T>> {
        match self.take(Some(cx)) {
            Ok(message) => Poll::Ready(Some(message)),
            Err(TryRecvError::Disconnected) => Poll::Ready(None),
            Err(TryRecvError::Empty) => Poll::Pending,
        }
    }
}

impl<T> Stream for Receiver<T> {
    type Item = T;

    fn poll_next(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<Option<T>> {
        self.poll_recv(cx)
    }
}

impl<T> Drop for Receiver<T> {
    /// Drops the queued messages, because their senders may wait for a reply to them.
    fn drop(&mut self) {
        let mut state = self.0.state();
        state.is_closed = true;
        let (queue, blocked) = (std::mem::take(&mut state.queue), std::mem::take(&mut state.blocked));
        let (on_close, own) = (state.on_close.take(), state.receiver.take());
        drop(state);
        drop((queue, own));
        blocked.into_iter().chain(on_close).for_each(Waker::wake);
    }
}

impl mpsc::Mpsc for Mpsc {
    type Sender<T: OptionalSend> = Sender<T>;
    type Receiver<T: OptionalSend> = Receiver<T>;
    type WeakSender<T: OptionalSend> = WeakSender<T>;

    fn channel<T: OptionalSend>(capacity: usize) -> (Sender<T>, Receiver<T>) {
        let (sender, receiver) = channel(capacity);
        sender.0.state().handoff = Handoff::of_message::<T>();
        (sender, receiver)
    }
}

impl<T: OptionalSend> MpscSender<Mpsc, T> for Sender<T> {
    fn send(&self, message: T) -> impl Future<Output = Result<(), SendError<T>>> + OptionalSend {
        let mut message = Some(message);
        let mut has_resumed = false;
        poll_fn(move |cx| {
            // The send has yielded. It stays pending for one more poll, in which openraft's core takes the
            // receiver's answer.
            if message.is_none() {
                if std::mem::replace(&mut has_resumed, true) {
                    return Poll::Ready(Ok(()));
                }
                cx.waker().wake_by_ref();
                return Poll::Pending;
            }
            let mut state = ready!(self.poll_state(cx));
            let message = message.take().expect("just checked");
            if state.is_closed {
                return Poll::Ready(Err(SendError(message)));
            }
            state.queue.push_back(message);
            let (receiver, handoff) = (state.receiver.take(), state.handoff);
            drop(state);
            match (receiver, handoff) {
                (None, _) => {}
                (Some(receiver), Handoff::SameJoin) if receiver.will_wake(cx.waker()) => {}
                (Some(receiver), Handoff::Wake | Handoff::SameJoin) => receiver.wake(),
                (Some(receiver), Handoff::Yield) => {
                    receiver.wake();
                    cx.waker().wake_by_ref();
                    return Poll::Pending;
                }
            }
            Poll::Ready(Ok(()))
        })
    }

    fn downgrade(&self) -> WeakSender<T> {
        WeakSender(self.0.clone())
    }
}

impl<T: OptionalSend> MpscWeakSender<Mpsc, T> for WeakSender<T> {
    fn upgrade(&self) -> Option<Sender<T>> {
        let mut state = self.0.state();
        (state.senders > 0).then(|| {
            state.senders += 1;
            Sender(self.0.clone())
        })
    }
}

impl<T: OptionalSend> MpscReceiver<T> for Receiver<T> {
    fn recv(&mut self) -> impl Future<Output = Option<T>> + OptionalSend {
        poll_fn(|cx| self.poll_recv(cx))
    }

    fn try_recv(&mut self) -> Result<T, TryRecvError> {
        self.take(None)
    }
}

#[cfg(test)]
mod tests {
    use futures_util::{FutureExt, StreamExt};
    use tokio::sync::oneshot;

    use super::*;

    #[tokio::test(flavor = "current_thread")]
    async fn a_full_queue_blocks_its_senders_and_a_cancelled_one_takes_no_turn() {
        let (tx, mut rx) = channel(1);
        tx.send(0).await.expect("there is room");
        assert!(tx.send(-1).now_or_never().is_none() && tx.has_room().now_or_never().is_none());
        for number in 1..=3 {
            let tx = tx.clone();
            tokio::spawn(async move { tx.send(number).await });
        }
        let weak = tx.downgrade();
        drop(tx);
        tokio::task::yield_now().await;
        assert!(weak.upgrade().is_some());
        assert_eq!((&mut rx).collect::<Vec<_>>().await, [0, 1, 2, 3]);
        assert!(weak.upgrade().is_none());
        assert_eq!(rx.try_recv(), Err(TryRecvError::Disconnected));
    }

    #[tokio::test(flavor = "current_thread")]
    async fn dropping_the_receiver_drops_its_messages_and_wakes_the_senders() {
        let ((tx, rx), (reply, replied)) = (channel(1), oneshot::channel::<()>());
        tx.send(Some(reply)).await.expect("there is room");
        let other = tx.clone();
        let blocked = tokio::spawn(async move { other.send(None).await.is_err() });
        let closed = tokio::spawn(poll_fn(move |cx| tx.poll_closed(cx)));
        tokio::task::yield_now().await;
        drop(rx);
        assert!(replied.await.is_err() && blocked.await.expect("no panic") && closed.await.is_ok());
    }

    #[test]
    fn no_message_or_wake_up_is_lost_between_threads() {
        fn block_on<T>(future: impl Future<Output = T>) -> T {
            tokio::runtime::Builder::new_current_thread().build().expect("a runtime").block_on(future)
        }
        let (tx, rx) = channel(2);
        for (thread, tx) in std::iter::repeat_n(tx, 3).enumerate() {
            let work = async move {
                for number in 0..2000 {
                    tx.send((thread, number)).await.expect("the receiver waits");
                }
            };
            std::thread::Builder::new().spawn(|| block_on(work)).expect("a thread");
        }
        let mut next = [0; 3];
        for (thread, number) in block_on(rx.collect::<Vec<_>>()) {
            assert_eq!(std::mem::replace(&mut next[thread], number + 1), number);
        }
        assert_eq!(next, [2000; 3]);
    }
}
