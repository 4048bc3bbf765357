//! Tracks the last successful linearizable read, which decides whether the node is ready for clients.

use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use quorate_env::Instant;

/// When the read index of the last completed read was requested. The completion time would prove less, because the leader may have been
/// gone by then.
#[derive(Debug, Default)]
pub(crate) struct ReadFreshness {
    asked: AtomicU64,
    /// When the first read index was requested since the last one was granted, or 0.
    unconfirmed_since: AtomicU64,
}

impl ReadFreshness {
    /// Records a request for a read index.
    pub(crate) fn on_request(&self) {
        if self.unconfirmed_since().is_none() {
            self.unconfirmed_since.store(Instant::now().as_nanos(), Ordering::Relaxed);
        }
    }

    /// Records that a leader with a quorum has granted a read index.
    pub(crate) fn on_granted(&self) {
        self.unconfirmed_since.store(0, Ordering::Relaxed);
    }

    /// Since when no request for a read index has been granted.
    pub(crate) fn unconfirmed_since(&self) -> Option<Instant> {
        Some(self.unconfirmed_since.load(Ordering::Relaxed))
            .filter(|since| *since > 0)
            .map(Instant::from_nanos)
    }

    /// Records a completed read whose read index was requested at `asked`.
    pub(crate) fn record(&self, asked: Instant) {
        self.asked.fetch_max(asked.as_nanos(), Ordering::Relaxed);
    }

    /// The time since then, or `None` if no read has completed in this run.
    pub(crate) fn age(&self) -> Option<Duration> {
        let asked = self.asked.load(Ordering::Relaxed);
        (asked > 0).then(|| Instant::from_nanos(asked).elapsed())
    }
}
