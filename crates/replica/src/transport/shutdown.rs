//! Closes all incoming connections when the node stops.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};

use tokio::sync::Notify;

/// The shutdown signal. It wakes tasks in the order in which they started to wait; tokio's `watch` would use
/// a random order.
#[derive(Clone, Default)]
pub(crate) struct Shutdown(Arc<Shared>);

#[derive(Default)]
struct Shared {
    is_signalled: AtomicBool,
    signal: Notify,
    open: AtomicUsize,
    ended: Notify,
}

/// Held by a task that shutdown must wait for.
pub(crate) struct ShutdownGuard(Shutdown);

impl Shutdown {
    pub(crate) fn guard(&self) -> ShutdownGuard {
        self.0.open.fetch_add(1, Ordering::Relaxed);
        ShutdownGuard(self.clone())
    }

    /// Signals shutdown, and waits until all tasks have finished.
    pub(crate) async fn close_all(&self) {
        self.0.is_signalled.store(true, Ordering::Release);
        self.0.signal.notify_waiters();
        until(&self.0.ended, || self.0.open.load(Ordering::Acquire) == 0).await;
    }
}

impl ShutdownGuard {
    /// Waits for the shutdown signal.
    pub(crate) async fn signalled(&self) {
        until(&self.0.0.signal, || self.0.0.is_signalled.load(Ordering::Acquire)).await;
    }
}

impl Drop for ShutdownGuard {
    fn drop(&mut self) {
        if self.0.0.open.fetch_sub(1, Ordering::AcqRel) == 1 {
            self.0.0.ended.notify_waiters();
        }
    }
}

/// Waits until `condition` is true, checking it whenever `changed` is notified.
pub(crate) async fn until(changed: &Notify, condition: impl Fn() -> bool) {
    loop {
        let notified = changed.notified();
        tokio::pin!(notified);
        notified.as_mut().enable();
        if condition() {
            return;
        }
        notified.await;
    }
}

#[cfg(test)]
mod tests {
    use std::sync::Mutex;

    use super::*;

    #[tokio::test]
    async fn tasks_finish_in_order_before_shutdown_returns() {
        let (closing, ended) = (Shutdown::default(), Arc::new(Mutex::new(Vec::new())));
        for number in 0..20 {
            let (open, ended) = (closing.guard(), ended.clone());
            tokio::spawn(async move {
                open.signalled().await;
                ended.lock().expect("not poisoned").push(number);
            });
        }
        tokio::task::yield_now().await;
        closing.close_all().await;
        assert_eq!(*ended.lock().expect("not poisoned"), (0..20).collect::<Vec<_>>());
        closing.guard().signalled().await;
    }
}
