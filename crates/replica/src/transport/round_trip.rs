//! Estimates the round-trip time to a peer, from requests that need neither its disk nor a lock.

use std::sync::{Arc, Mutex};
use std::time::Duration;

use quorate_env::Instant;

/// The estimate is the median of this many samples, so that a single delayed response has no effect.
const SAMPLES: usize = 5;
/// Responses that arrive within this time are one sample. After a stall of either node or of the link, all
/// outstanding responses arrive together. As separate samples they would be the median, and the stall would
/// prolong the next election.
const BURST: Duration = Duration::from_millis(20);
/// A peer counts as unreachable if a request has no response for this long, or for several round trips.
const OVERDUE: Duration = Duration::from_millis(200);

/// The round-trip estimate for one peer. The control connection updates it, and clones share it.
#[derive(Clone, Default)]
pub(crate) struct RoundTripEstimator(Arc<Mutex<State>>);

#[derive(Default)]
struct State {
    /// The latest samples, oldest first.
    times: Vec<Duration>,
    /// When the first response of the last sample arrived.
    burst_began: Option<Instant>,
    /// When the last response arrived, or the last probe was started.
    latest: Option<Instant>,
    /// When the oldest outstanding request was sent.
    asked: Option<Instant>,
    /// The connection is broken or cannot be opened.
    is_lost: bool,
}

impl RoundTripEstimator {
    /// Records the round-trip time of a response. Of a burst, only the shortest time counts.
    pub(crate) fn record(&self, time: Duration) {
        let mut state = self.0.lock().expect("not poisoned");
        let now = Instant::now();
        if state.burst_began.is_some_and(|began| now - began < BURST)
            && let Some(last) = state.times.last_mut()
        {
            *last = time.min(*last);
        } else {
            if state.times.len() == SAMPLES {
                state.times.remove(0);
            }
            state.times.push(time);
            state.burst_began = Some(now);
        }
        state.latest = Some(now);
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

    /// Whether a probe is due. If so, the caller must send it. The interval is 100 ms while there are too few
    /// samples or an outlier, so that the outliers of several stalls do not add up. It is 1 s otherwise, and
    /// while the peer is unreachable.
    pub(crate) fn is_due(&self) -> bool {
        let mut state = self.0.lock().expect("not poisoned");
        let needs_samples = (state.times.len() < SAMPLES || state.has_outlier()) && !state.is_lost;
        let pause = Duration::from_millis(if needs_samples { 100 } else { 1000 });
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
    /// Whether a sample is far above the median.
    fn has_outlier(&self) -> bool {
        self.median().is_some_and(|median| self.times.iter().any(|time| *time > median * 2 + BURST))
    }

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

    /// Records responses that arrive `gap` milliseconds apart.
    fn record(estimator: &RoundTripEstimator, from: u64, gap: u64, times: &[u32]) {
        for (n, ms) in (0..).zip(times) {
            at(from + n * gap, || estimator.record(*ms * MS));
        }
    }

    #[test]
    fn one_late_response_is_ignored_but_an_overdue_one_is_not() {
        let estimator = RoundTripEstimator::default();
        assert_eq!((estimator.estimate(), at(0, || estimator.is_due())), (None, true));
        record(&estimator, 600, 100, &[1, 1, 90, 2, 2]);
        assert_eq!(at(1_000, || (estimator.estimate(), estimator.is_due())), (Some(2 * MS), false));
        assert!(at(2_000, || estimator.is_due()));
        estimator.set_oldest_pending(Some(Instant::from_nanos(2_020_000_000)));
        assert_eq!(at(2_210, || estimator.estimate()), Some(2 * MS));
        assert_eq!(at(2_230, || estimator.estimate()), None);
        estimator.lost();
        assert_eq!(estimator.estimate(), None);
        record(&estimator, 3_000, 30, &[150; 3]);
        assert_eq!((estimator.estimate(), estimator.timeout(100 * MS)), (Some(150 * MS), 600 * MS));
        estimator.set_oldest_pending(Some(Instant::from_nanos(3_200_000_000)));
        assert_eq!(at(3_700, || estimator.estimate()), Some(150 * MS));
    }

    #[test]
    fn a_stall_is_one_sample_and_probes_soon_replace_it() {
        let estimator = RoundTripEstimator::default();
        record(&estimator, 0, 100, &[1; 5]);
        record(&estimator, 2_000, 0, &[900, 600, 400]);
        assert_eq!(estimator.estimate(), Some(MS));
        assert!(at(2_100, || estimator.is_due()));
        record(&estimator, 2_100, 100, &[1; 5]);
        assert_eq!([3_400, 3_500].map(|ms| at(ms, || estimator.is_due())), [false, true]);
    }

    #[test]
    fn a_steady_stream_of_responses_is_not_one_burst() {
        let estimator = RoundTripEstimator::default();
        record(&estimator, 0, 100, &[1; 5]);
        record(&estimator, 1_000, 5, &[150; 12]);
        assert_eq!(estimator.estimate(), Some(150 * MS));
    }
}
