//! Tracks the last successful linearizable read, which decides whether the node is ready for clients.

use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use quorate_env::Instant;

/// When the read index of the last completed read was requested. The completion time would prove less, because the leader may have been
/// gone by then.
#[derive(Debug, Default)]
pub(crate) struct ReadFreshness(AtomicU64);

impl ReadFreshness {
    /// Records a completed read whose read index was requested at `asked`.
    pub(crate) fn record(&self, asked: Instant) {
        self.0.fetch_max(asked.as_nanos(), Ordering::Relaxed);
    }

    /// The time since then, or `None` if no read has completed in this run.
    pub(crate) fn age(&self) -> Option<Duration> {
        let asked = self.0.load(Ordering::Relaxed);
        (asked > 0).then(|| Instant::from_nanos(asked).elapsed())
    }
}
