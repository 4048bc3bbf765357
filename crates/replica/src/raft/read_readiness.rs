//! Tracks the last successful linearizable read, which decides whether the node is ready for clients, and
//! whether there is an outage.

use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::time::Duration;

use quorate_env::Instant;

/// A read that is overdue by this much marks an outage.
const OUTAGE_MIN: Duration = Duration::from_secs(1);
/// After an outage, workers get as long as it has lasted to renew their claims, up to this limit.
const GRACE_MAX: Duration = Duration::from_secs(10);
/// The grace period once consecutive ones have given workers [`GRACE_PERIODS_MAX`] times as long. Otherwise
/// no claim would ever expire on a node that stalls regularly.
const GRACE_MIN: Duration = Duration::from_millis(500);
const GRACE_PERIODS_MAX: u32 = 3;

/// When the read index of the last completed read was requested. The completion time would prove less,
/// because the leader may have been gone by then.
#[derive(Debug, Default)]
pub(crate) struct ReadFreshness {
    asked: AtomicU64,
    /// When the first read index was requested since the last one was granted, or 0.
    unconfirmed_since: AtomicU64,
    /// The longest time between two reads of a healthy replica, in nanoseconds.
    usual_gap: AtomicU64,
    /// The end of the grace period after the last outage.
    grace_end: AtomicU64,
    /// The time between outages since a grace period last ended, in nanoseconds.
    grace_used: AtomicU64,
    /// Whether the node has started without catching up in this log.
    is_deferred: AtomicBool,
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
        self.record_at(asked, Instant::now);
    }

    fn record_at(&self, asked: Instant, now: impl FnOnce() -> Instant) {
        let previous = self.asked.fetch_max(asked.as_nanos(), Ordering::Relaxed);
        let gap = Duration::from_nanos(asked.as_nanos().saturating_sub(previous));

        if previous > 0 && self.is_outage(gap) {
            let full = gap.min(GRACE_MAX);
            let used = Duration::from_nanos(self.grace_used.load(Ordering::Relaxed));
            let grace = if used < full * GRACE_PERIODS_MAX { full } else { GRACE_MIN };
            self.grace_end.fetch_max((now() + grace).as_nanos(), Ordering::Relaxed);
        } else if asked.as_nanos() < self.grace_end.load(Ordering::Relaxed) {
            self.grace_used.fetch_add(gap.as_nanos() as u64, Ordering::Relaxed);
        } else {
            self.grace_used.store(0, Ordering::Relaxed);
        }
    }

    pub(crate) fn defer_catch_up(&self) {
        self.is_deferred.store(true, Ordering::Relaxed);
    }

    pub(crate) fn is_outdated(&self) -> bool {
        self.is_deferred.load(Ordering::Relaxed) && self.age().is_none()
    }

    pub(crate) fn set_usual_gap(&self, gap: Duration) {
        self.usual_gap.store(gap.as_nanos() as u64, Ordering::Relaxed);
    }

    fn is_outage(&self, gap: Duration) -> bool {
        gap > OUTAGE_MIN + Duration::from_nanos(self.usual_gap.load(Ordering::Relaxed))
    }

    /// Whether reads have stalled, or have only just resumed. That covers a lost quorum and a stall of this
    /// node.
    pub(crate) fn is_in_outage(&self) -> bool {
        self.age().is_some_and(|age| self.is_outage(age))
            || Instant::now().as_nanos() < self.grace_end.load(Ordering::Relaxed)
    }

    /// The time since the last completed read was requested, or `None` if no read has completed in this run.
    pub(crate) fn age(&self) -> Option<Duration> {
        let asked = self.asked.load(Ordering::Relaxed);
        (asked > 0).then(|| Instant::from_nanos(asked).elapsed())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn regular_stalls_do_not_extend_the_grace_period_for_ever() {
        let freshness = ReadFreshness::default();
        // In every 3 s, reads complete for 1.4 s.
        let grace_ends = [1, 2, 3, 4, 5, 6, 7].map(|round: u64| {
            for step in 0..=14 {
                let now = Instant::from_nanos((round * 30 + step) * 100_000_000);
                freshness.record_at(now, || now);
            }
            freshness.grace_end.load(Ordering::Relaxed) / 1_000_000
        });
        assert_eq!(grace_ends, [0, 7600, 10_600, 13_600, 16_600, 18_500, 22_600]);
    }
}
