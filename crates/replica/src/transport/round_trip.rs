//! Estimates the round-trip time to a peer, from requests that need neither its disk nor a lock.

use std::sync::{Arc, Mutex};
use std::time::Duration;

use quorate_env::Instant;

/// The estimate is the median of this many samples, so that a single delayed response has no effect.
const SAMPLES: usize = 5;
/// A peer counts as unreachable if a request has no response for this long, or for several round trips.
const OVERDUE: Duration = Duration::from_millis(200);

/// The round-trip estimate for one peer. The control connection updates it, and clones share it.
#[derive(Clone, Default)]
pub(crate) struct RoundTripEstimator(Arc<Mutex<State>>);

#[derive(Default)]
struct State {
    /// The latest samples, oldest first.
    times: Vec<Duration>,
    /// When the last sample arrived, or the last probe was started.
    latest: Option<Instant>,
    /// When the oldest outstanding request was sent.
    asked: Option<Instant>,
    /// The connection is broken or cannot be opened.
    is_lost: bool,
}

impl RoundTripEstimator {
    /// Records a sample.
    pub(crate) fn record(&self, time: Duration) {
        let mut state = self.0.lock().expect("not poisoned");
        if state.times.len() == SAMPLES {
            state.times.remove(0);
        }
        state.times.push(time);
        state.latest = Some(Instant::now());
        state.is_lost = false;
    }

    /// Sets the send time of the oldest outstanding request.
    pub(crate) fn set_oldest_pending(&self, asked: Option<Instant>) {
        self.0.lock().expect("not poisoned").asked = asked;
    }

    /// Records that there is no connection to the peer.
    pub(crate) fn lost(&self) {
        let mut state = self.0.lock().expect("not poisoned");
        (state.asked, state.is_lost) = (None, true);
    }

    /// The round-trip time, or `None` if it is unknown or the peer no longer responds.
    pub(crate) fn estimate(&self) -> Option<Duration> {
        let max_wait = self.timeout(OVERDUE);
        let state = self.0.lock().expect("not poisoned");
        let is_there = !state.is_lost && state.asked.is_none_or(|asked| asked.elapsed() < max_wait);
        state.median().filter(|_| is_there)
    }

    /// Whether a probe is due. If so, the caller must send it. The interval is 100 ms until there are enough samples, and 1 s afterwards or
    /// while the peer is unreachable.
    pub(crate) fn is_due(&self) -> bool {
        let mut state = self.0.lock().expect("not poisoned");
        let is_new = state.times.len() < SAMPLES && !state.is_lost;
        let pause = Duration::from_millis(if is_new { 100 } else { 1000 });
        let is_due = state.asked.is_none() && state.latest.is_none_or(|latest| latest.elapsed() >= pause);
        if is_due {
            state.latest = Some(Instant::now());
        }
        is_due
    }

    /// The timeout for a request: `least`, or four round trips if that is longer.
    pub(crate) fn timeout(&self, least: Duration) -> Duration {
        let middle = self.0.lock().expect("not poisoned").median();
        middle.map_or(least, |time| least.max(time * 4))
    }
}

impl State {
    fn median(&self) -> Option<Duration> {
        let mut times = self.times.clone();
        times.sort_unstable();
        times.get(times.len() / 2).copied()
    }
}

#[cfg(test)]
mod tests {
    use quorate_env::clock::{self, Simulated};

    use super::*;

    const MS: Duration = Duration::from_millis(1);

    fn at<T>(ms: u64, act: impl FnOnce() -> T) -> T {
        let _clock = clock::install(Simulated { boot_ns: ms * 1_000_000, wall_ms: 0 });
        act()
    }

    #[test]
    fn one_late_response_is_ignored_but_an_overdue_one_is_not() {
        let estimator = RoundTripEstimator::default();
        assert_eq!((estimator.estimate(), at(0, || estimator.is_due())), (None, true));
        at(10, || [1, 1, 90, 2, 2].into_iter().for_each(|ms| estimator.record(ms * MS)));
        assert_eq!(at(10, || (estimator.estimate(), estimator.is_due())), (Some(2 * MS), false));
        assert!(at(1_010, || estimator.is_due()));
        estimator.set_oldest_pending(Some(Instant::from_nanos(20_000_000)));
        assert_eq!(at(210, || estimator.estimate()), Some(2 * MS));
        assert_eq!(at(230, || estimator.estimate()), None);
        estimator.lost();
        assert_eq!(estimator.estimate(), None);
        at(200, || (0..3).for_each(|_| estimator.record(150 * MS)));
        assert_eq!((estimator.estimate(), estimator.timeout(100 * MS)), (Some(150 * MS), 600 * MS));
        estimator.set_oldest_pending(Some(Instant::from_nanos(200_000_000)));
        assert_eq!(at(700, || estimator.estimate()), Some(150 * MS));
    }
}
