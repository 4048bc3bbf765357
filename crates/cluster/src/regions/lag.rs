//! The lag of the standby region, measured on the monotonic clock (R159). The timestamps of the log cannot
//! measure it, because they follow the wall clocks.

use std::collections::VecDeque;

use quorate_env::Instant;

/// With more samples than this, every second one is dropped. That only overstates the lag.
const SAMPLES_MAX: usize = 4096;

/// A moment in the past. Unlike an [`Instant`], it may precede the boot of this host.
#[derive(Clone, Copy)]
pub(super) struct Moment {
    /// It lies `before_ms` before this instant.
    pub(super) seen: Instant,
    pub(super) before_ms: u64,
}

impl Moment {
    /// The milliseconds from this moment to `now`.
    pub(super) fn age_ms(self, now: Instant) -> u64 {
        self.before_ms.saturating_add((now - self.seen).as_millis() as u64)
    }
}

/// On the leader: finds the moment before which the standby has all writes.
pub(super) struct LagMeter {
    /// The latest such moment that is known.
    reached: Option<Moment>,
    /// The last index of the leader's log at later instants, oldest first.
    samples: VecDeque<(Instant, u64)>,
}

impl LagMeter {
    /// Continues from what the previous leader has reported, if anything.
    pub(super) fn new(reached: Option<Moment>) -> Self {
        Self { reached, samples: VecDeque::new() }
    }

    /// Records that the leader's log ends at `last`, and returns the lag of a standby that has got to
    /// `index`. `None` if it is unknown.
    pub(super) fn measure_ms(&mut self, now: Instant, last: u64, index: u64) -> Option<u64> {
        self.samples.pop_back_if(|(_, end)| *end == last);
        self.samples.push_back((now, last));
        while let Some((seen, _)) = self.samples.pop_front_if(|(_, end)| *end <= index) {
            self.reached = Some(Moment { seen, before_ms: 0 });
        }

        if self.samples.len() > SAMPLES_MAX {
            self.samples = self.samples.iter().copied().step_by(2).collect();
        }
        self.reached.map(|moment| moment.age_ms(now))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn at(ms: u64) -> Instant {
        Instant::from_nanos(ms * 1_000_000)
    }

    #[test]
    fn the_lag_counts_from_the_last_sample_that_the_standby_has_reached() {
        let mut meter = LagMeter::new(None);
        for (now_ms, last, index, lag_ms) in [
            (100, 5, 0, None),
            (200, 5, 5, Some(0)),
            (9000, 5, 5, Some(0)),
            (9100, 6, 5, Some(100)),
            (9200, 6, 5, Some(200)),
            (9300, 8, 5, Some(300)),
            (9400, 9, 7, Some(200)),
            (9500, 9, 0, Some(300)),
            (9600, 9, 9, Some(0)),
        ] {
            assert_eq!(meter.measure_ms(at(now_ms), last, index), lag_ms, "at {now_ms}");
        }
    }

    #[test]
    fn a_new_leader_continues_a_lag_that_exceeds_its_uptime() {
        let mut meter = LagMeter::new(Some(Moment { seen: at(100), before_ms: 60_000 }));
        assert_eq!(meter.measure_ms(at(600), 9, 3), Some(60_500));
        assert_eq!(meter.measure_ms(at(700), 10, 9), Some(100));
    }

    #[test]
    fn a_long_outage_takes_bounded_memory_and_never_understates_the_lag() {
        let mut meter = LagMeter::new(None);
        for n in 1..=20_000 {
            assert_eq!(meter.measure_ms(at(n), n, 1), Some(n - 1));
        }
        assert!(meter.samples.len() <= SAMPLES_MAX);
        assert!(meter.measure_ms(at(20_000), 20_000, 15_000).is_some_and(|ms| (5000..5100).contains(&ms)));
    }
}
