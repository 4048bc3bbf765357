//! Batched wake-ups from one event loop to another.

use std::sync::{Mutex, PoisonError};
use std::task::Waker;

use tokio::sync::Notify;

/// Collects wakers of tasks on the other loop, and wakes that loop once for all of them at the end of an iteration.
#[derive(Default)]
pub(super) struct Line {
    news: Mutex<Vec<Waker>>,
    /// Awaited on the sending loop.
    bell: Notify,
    /// Awaited on the receiving loop.
    door: Notify,
}

impl Line {
    /// Queues a waker for the receiving loop to call.
    pub(super) fn tell(&self, waker: Option<Waker>) {
        let Some(waker) = waker else { return };
        let mut news = self.news.lock().unwrap_or_else(PoisonError::into_inner);
        news.push(waker);
        if news.len() == 1 {
            drop(news);
            self.bell.notify_one();
        }
    }

    /// The task that signals the receiving loop. It runs on the sending loop, after all tasks that are already ready.
    pub(super) async fn ring(&self) {
        loop {
            self.bell.notified().await;
            self.door.notify_one();
        }
    }

    /// Waits for a batch and calls its wakers. Runs on the receiving loop.
    pub(super) async fn answer(&self) {
        self.door.notified().await;
        let news = std::mem::take(&mut *self.news.lock().unwrap_or_else(PoisonError::into_inner));
        for waker in news {
            waker.wake();
        }
    }
}
