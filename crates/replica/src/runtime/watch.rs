//! A deterministic watch channel for openraft.
//!
//! tokio's watch channel wakes its receivers in random order, from a generator that a stable build cannot
//! seed. In the simulator, that would be the only thing that the seed does not determine (R22). This channel
//! wakes receivers in the order in which they started to wait.
//!
//! openraft starts and cancels a wait on four channels for each message that it replicates. A receiver
//! therefore stays registered after a cancelled wait, and the next wait of its task takes no lock. The price
//! is at most one needless wake-up.

use std::any::type_name;
use std::future::{Future, poll_fn};
use std::sync::atomic::{AtomicU64, AtomicUsize, Ordering};
use std::sync::{Arc, Mutex, MutexGuard, OnceLock, RwLock, RwLockReadGuard};
use std::task::{Context, Poll, Waker};

use openraft_rt::watch::{self, RecvError, SendError};
use openraft_rt::{OptionalSend, OptionalSync};
use smallvec::SmallVec;

/// Implements openraft's watch channel trait.
pub(crate) struct Watch;

/// The bit of the version that is set when the last sender is gone, and the step of a change.
const CLOSED: u64 = 1;
const CHANGE: u64 = 2;

struct Shared<T> {
    value: RwLock<T>,
    /// It changes only under the lock of `ends`, and all waiting receivers are then woken.
    version: AtomicU64,
    ends: Mutex<Ends>,
    receivers: AtomicUsize,
    next_id: AtomicU64,
    /// Nothing reads this channel, so it keeps its first value.
    is_unread: bool,
    /// See [`Receiver::announce_only_if`].
    filter: OnceLock<Mutex<Filter<T>>>,
}

type Filter<T> = Box<dyn FnMut(&T) -> bool + Send>;

/// The senders of a channel, and the receivers that wait.
#[derive(Default)]
struct Ends {
    senders: usize,
    /// At most one waker for each receiver ID.
    waiting: Waiting,
}

type Waiting = SmallVec<(u64, Waker), 2>;

impl<T> Shared<T> {
    #[inline]
    fn value(&self) -> RwLockReadGuard<'_, T> {
        self.value.read().expect("not poisoned")
    }

    #[inline]
    fn ends(&self) -> MutexGuard<'_, Ends> {
        self.ends.lock().expect("not poisoned")
    }

    #[inline]
    fn version(&self) -> u64 {
        self.version.load(Ordering::Acquire)
    }

    /// Adds to the version. Returns the receivers to wake once all locks are released.
    #[inline]
    fn advance(&self, ends: &mut Ends, by: u64) -> Option<Waiting> {
        self.version.store(self.version() + by, Ordering::Release);
        (!ends.waiting.is_empty()).then(|| std::mem::take(&mut ends.waiting))
    }
}

#[inline]
fn wake(waiting: Option<Waiting>) {
    if let Some(waiting) = waiting {
        waiting.into_iter().for_each(|(_, waker)| waker.wake());
    }
}

/// Sends values.
pub(crate) struct Sender<T>(Arc<Shared<T>>);

/// Sees the newest value.
pub(crate) struct Receiver<T> {
    shared: Arc<Shared<T>>,
    id: u64,
    /// A version, without [`CLOSED`].
    seen: u64,
    /// The waker that it has added to [`Ends::waiting`] last. It is still there while the version is
    /// `waits_at`.
    waker: Option<Waker>,
    waits_at: u64,
}

impl<T> Receiver<T> {
    fn new(shared: Arc<Shared<T>>, seen: u64) -> Self {
        shared.receivers.fetch_add(1, Ordering::Relaxed);
        let id = shared.next_id.fetch_add(1, Ordering::Relaxed);
        Self { shared, id, seen: seen & !CLOSED, waker: None, waits_at: 0 }
    }

    /// From now on, a new value counts as a change only if `filter` accepts it. All receivers still see the
    /// newest value when they look.
    pub(crate) fn announce_only_if(&self, filter: impl FnMut(&T) -> bool + Send + 'static) {
        let is_first = self.shared.filter.set(Mutex::new(Box::new(filter))).is_ok();
        assert!(is_first, "a channel has one filter");
    }

    #[inline]
    fn poll_changed(&mut self, cx: &Context<'_>) -> Poll<Result<(), RecvError>> {
        let mut version = self.shared.version();
        if version == self.seen {
            let is_same_task = self.waker.as_ref().is_some_and(|waker| waker.will_wake(cx.waker()));
            if is_same_task && self.waits_at == version {
                return Poll::Pending;
            }
            // openraft also checks for a change without waiting. That must not replace the waker of its task.
            if cx.waker().will_wake(futures_util::task::noop_waker_ref()) {
                return Poll::Pending;
            }
            version = self.register(cx, is_same_task);
        }
        match std::mem::replace(&mut self.seen, version & !CLOSED) {
            seen if seen == version => Poll::Pending,
            seen if seen | CLOSED == version => Poll::Ready(Err(RecvError(()))),
            _ => Poll::Ready(Ok(())),
        }
    }

    /// Adds the task to the waiting ones. Returns the version at that moment.
    fn register(&mut self, cx: &Context<'_>, is_same_task: bool) -> u64 {
        let mut ends = self.shared.ends();
        let old = ends.waiting.iter().position(|(id, _)| *id == self.id).map(|at| ends.waiting.remove(at));
        ends.waiting.push((self.id, cx.waker().clone()));
        self.waits_at = self.shared.version();
        drop(ends);
        drop(old);
        if !is_same_task {
            self.waker = Some(cx.waker().clone());
        }
        self.waits_at
    }
}

impl<T> Clone for Sender<T> {
    fn clone(&self) -> Self {
        self.0.ends().senders += 1;
        Self(self.0.clone())
    }
}

impl<T> Drop for Sender<T> {
    fn drop(&mut self) {
        let mut ends = self.0.ends();
        ends.senders -= 1;
        let waiting = if ends.senders == 0 { self.0.advance(&mut ends, CLOSED) } else { None };
        drop(ends);
        wake(waiting);
    }
}

impl<T> Clone for Receiver<T> {
    fn clone(&self) -> Self {
        Self::new(self.shared.clone(), self.seen)
    }
}

impl<T> Drop for Receiver<T> {
    fn drop(&mut self) {
        self.shared.receivers.fetch_sub(1, Ordering::Relaxed);
        if self.waker.is_none() {
            return;
        }
        let mut ends = self.shared.ends();
        let own = ends.waiting.iter().position(|(id, _)| *id == self.id).map(|at| ends.waiting.remove(at));
        drop(ends);
        drop(own);
    }
}

impl watch::Watch for Watch {
    type Sender<T: OptionalSend + OptionalSync> = Sender<T>;
    type Receiver<T: OptionalSend + OptionalSync> = Receiver<T>;
    type Ref<'a, T: OptionalSend + 'a> = RwLockReadGuard<'a, T>;

    fn channel<T: OptionalSend + OptionalSync>(init: T) -> (Sender<T>, Receiver<T>) {
        let shared = Arc::new(Shared {
            value: RwLock::new(init),
            version: AtomicU64::new(0),
            ends: Mutex::new(Ends { senders: 1, ..Ends::default() }),
            receivers: AtomicUsize::new(0),
            next_id: AtomicU64::new(0),
            // openraft would copy its data metrics after each event. clippy.toml forbids reading them.
            is_unread: type_name::<T>()
                .split('<')
                .next()
                .is_some_and(|path| path.ends_with("::RaftDataMetrics")),
            filter: OnceLock::new(),
        });
        (Sender(shared.clone()), Receiver::new(shared, 0))
    }
}

impl<T: OptionalSend + OptionalSync> watch::WatchSender<Watch, T> for Sender<T> {
    /// Fails if there is no receiver.
    fn send(&self, value: T) -> Result<(), SendError<T>> {
        if self.0.receivers.load(Ordering::Relaxed) == 0 {
            return Err(SendError(value));
        }
        self.send_if_modified(|present| {
            *present = value;
            true
        });
        Ok(())
    }

    #[inline]
    fn send_if_modified<F: FnOnce(&mut T) -> bool>(&self, modify: F) -> bool {
        if self.0.is_unread {
            return false;
        }
        let mut value = self.0.value.write().expect("not poisoned");
        if !modify(&mut value) {
            return false;
        }
        if self.0.filter.get().is_some_and(|filter| !filter.lock().expect("not poisoned")(&value)) {
            return true;
        }
        // Under the lock of the value, so that a receiver that sees the version also sees the value.
        let waiting = self.0.advance(&mut self.0.ends(), CHANGE);
        drop(value);
        wake(waiting);
        true
    }

    fn borrow_watched(&self) -> RwLockReadGuard<'_, T> {
        self.0.value()
    }

    fn subscribe(&self) -> Receiver<T> {
        Receiver::new(self.0.clone(), self.0.version())
    }
}

impl<T: OptionalSend + OptionalSync> watch::WatchReceiver<Watch, T> for Receiver<T> {
    #[inline]
    fn changed(&mut self) -> impl Future<Output = Result<(), RecvError>> + Send {
        poll_fn(|cx| self.poll_changed(cx))
    }

    #[inline]
    fn borrow_watched(&self) -> RwLockReadGuard<'_, T> {
        self.shared.value()
    }

    fn borrow_and_update(&mut self) -> RwLockReadGuard<'_, T> {
        let value = self.shared.value();
        self.seen = self.shared.version() & !CLOSED;
        value
    }
}

#[cfg(test)]
mod tests {
    use futures_util::FutureExt;
    use openraft_rt::watch::{Watch as _, WatchReceiver as _, WatchSender as _};

    use super::*;

    #[tokio::test(flavor = "current_thread")]
    async fn a_receiver_hears_of_every_change_once() {
        let (tx, mut rx) = Watch::channel(1);
        tx.send(2).expect("there is a receiver");
        rx.changed().await.expect("there is a sender");
        assert_eq!(*rx.borrow_watched(), 2);
        assert!(!tx.send_if_modified(|_| false));
        let waits = tokio::spawn(async move {
            rx.changed().await.expect("there is a sender");
            let value = *rx.borrow_and_update();
            (value, rx.changed().await.is_err())
        });
        tokio::task::yield_now().await;
        tx.clone().send(3).expect("there is a receiver");
        tokio::task::yield_now().await;
        drop(tx);
        assert_eq!(waits.await.expect("no panic"), (3, true));
    }

    #[tokio::test(flavor = "current_thread")]
    async fn a_cancelled_wait_leaves_one_waker_and_another_task_replaces_it() {
        let (tx, mut rx) = Watch::channel(0);
        for _ in 0..3 {
            poll_fn(|cx| {
                assert!(rx.poll_changed(cx).is_pending() && rx.clone().poll_changed(cx).is_pending());
                Poll::Ready(())
            })
            .await;
            assert!(rx.changed().now_or_never().is_none());
        }
        assert_eq!(tx.0.ends().waiting.len(), 1);
        let waits = tokio::spawn(async move { [rx.changed().await.is_ok(), rx.changed().await.is_ok()] });
        tokio::task::yield_now().await;
        assert_eq!(tx.0.ends().waiting.len(), 1);
        tx.send(1).expect("there is a receiver");
        drop(tx);
        assert_eq!(waits.await.expect("no panic"), [true, false], "the last change comes before the end");
    }

    #[test]
    fn a_filtered_value_is_stored_but_is_no_change() {
        let (tx, mut rx) = Watch::channel(0);
        rx.announce_only_if(|value| value % 2 == 0);
        tx.send(1).expect("there is a receiver");
        assert!(rx.changed().now_or_never().is_none());
        assert_eq!(*rx.borrow_watched(), 1);
        tx.send(2).expect("there is a receiver");
        assert!(rx.changed().now_or_never().is_some());
    }

    #[test]
    fn no_wake_up_is_lost_between_threads() {
        let ((ping, pinged), (pong, ponged)) = (Watch::channel(0), Watch::channel(0));
        let player = |tx: Sender<u32>, mut rx: Receiver<u32>, first: u32| {
            let runtime = tokio::runtime::Builder::new_current_thread().build().expect("a runtime");
            runtime.block_on(async {
                for number in (first..4000).step_by(2) {
                    assert_eq!(rx.wait_until_ge(&number).await.ok(), Some(number));
                    _ = tx.send(number + 1);
                }
            });
        };
        let other = std::thread::Builder::new().spawn(move || player(pong, pinged, 1)).expect("a thread");
        player(ping, ponged, 0);
        other.join().expect("no panic");
    }

    #[tokio::test(flavor = "current_thread")]
    async fn without_receivers_nothing_is_sent() {
        let (tx, rx) = Watch::channel(1);
        drop(rx);
        assert_eq!(tx.send(2), Err(SendError(2)));
        let rx = tx.subscribe();
        tx.send(3).expect("there is a receiver");
        assert_eq!(*rx.borrow_watched(), 3);
    }
}
