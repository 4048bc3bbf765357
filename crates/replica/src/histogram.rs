//! Latency histograms in nanoseconds, with the views that INFO, LATENCY and the metrics need.

/// Longer durations count as this long (18 minutes).
const LONGEST_NS: u64 = (1 << 40) - 1;
/// The first bucket of LATENCY HISTOGRAM ends here.
const FIRST_DOUBLING_NS: u64 = 1024;

/// A histogram of durations with a precision of 3 %. It has a fixed size of 9 KB, because its memory counts
/// towards `maxmemory`.
#[derive(Debug, Clone)]
pub struct Histogram {
    counts: Box<[u64]>,
    sum_ns: u64,
}

/// Each power of two has 2^5 buckets. Below 2^6 ns, each duration has its own.
const PRECISION_BITS: u32 = 5;

#[inline]
fn bucket_of(ns: u64) -> usize {
    let shift = (ns | 1 << PRECISION_BITS).ilog2() - PRECISION_BITS;
    (shift << PRECISION_BITS) as usize + (ns >> shift) as usize
}

/// The longest duration in a bucket.
fn longest_in(bucket: usize) -> u64 {
    let shift = (bucket >> PRECISION_BITS).saturating_sub(1);
    ((bucket - (shift << PRECISION_BITS) + 1) as u64) * (1 << shift) - 1
}

impl Default for Histogram {
    fn default() -> Self {
        Self { counts: vec![0; bucket_of(LONGEST_NS) + 1].into(), sum_ns: 0 }
    }
}

impl Histogram {
    /// Counts one duration.
    #[inline]
    pub fn record(&mut self, ns: u64) {
        self.record_many(ns, 1);
    }

    /// Counts a duration several times.
    #[inline]
    pub fn record_many(&mut self, ns: u64, times: u64) {
        self.counts[bucket_of(ns.min(LONGEST_NS))] += times;
        self.sum_ns = self.sum_ns.saturating_add(ns.saturating_mul(times));
    }

    /// Adds the counts of another histogram.
    pub fn add(&mut self, other: &Self) {
        self.counts.iter_mut().zip(&other.counts).for_each(|(own, more)| *own += more);
        self.sum_ns = self.sum_ns.saturating_add(other.sum_ns);
    }

    /// The counts added since the histogram was `before`, or all counts if it was reset in between.
    #[must_use]
    pub fn since(&self, before: &Self) -> Self {
        let counts = self.counts.iter().zip(&before.counts).map(|(now, then)| now.checked_sub(*then));
        match counts.collect() {
            Some(counts) => Self { counts, sum_ns: self.sum_ns.saturating_sub(before.sum_ns) },
            None => self.clone(),
        }
    }

    /// The number of durations.
    #[must_use]
    pub fn total(&self) -> u64 {
        self.counts.iter().sum()
    }

    /// The sum of all durations.
    #[must_use]
    pub fn sum_ns(&self) -> u64 {
        self.sum_ns
    }

    /// The counts in the buckets that end at `bounds_ns`, and last the count of longer durations.
    #[must_use]
    pub fn between(&self, bounds_ns: &[u64]) -> Vec<u64> {
        let mut found = vec![0; bounds_ns.len() + 1];
        for (ns, count) in self.recorded() {
            found[bounds_ns.partition_point(|bound| *bound < ns)] += count;
        }
        found
    }

    /// A percentile in nanoseconds, rounded up.
    #[must_use]
    pub fn percentile(&self, percent: f64) -> u64 {
        let total = self.total();
        let mut rank = ((percent / 100.0 * total as f64).ceil() as u64).clamp(1, total.max(1));
        let found = self.recorded().find(|(_, count)| {
            rank = rank.saturating_sub(*count);
            rank == 0
        });
        found.map_or(0, |(ns, _)| ns)
    }

    /// The buckets of LATENCY HISTOGRAM: for each power of two that has durations, its end in microseconds
    /// and the cumulative count.
    #[must_use]
    pub fn power_of_two_buckets(&self) -> Vec<(u64, u64)> {
        let (mut found, mut seen) = (Vec::<(u64, u64)>::new(), 0);
        for (ns, count) in self.recorded() {
            let end_us = (ns + 1).next_power_of_two().max(FIRST_DOUBLING_NS) / 1000;
            seen += count;
            found.pop_if(|(last, _)| *last == end_us);
            found.push((end_us, seen));
        }
        found
    }

    /// The upper bound and the count of each bucket that is not empty.
    fn recorded(&self) -> impl Iterator<Item = (u64, u64)> {
        let used = self.counts.iter().enumerate().filter(|(_, count)| **count > 0);
        used.map(|(bucket, count)| (longest_in(bucket), *count))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_duration_is_rounded_up_by_about_three_percent() {
        for ns in
            (0..200).chain((8..39).flat_map(|bits| [(1 << bits) - 1, 1 << bits, (1_u64 << bits) / 3 * 4]))
        {
            let mut histogram = Histogram::default();
            histogram.record(ns);
            let found = histogram.percentile(100.0);
            assert!(found >= ns && found - ns <= ns / 32, "{ns} {found}");
        }
        let mut histogram = Histogram::default();
        histogram.record(u64::MAX);
        assert_eq!(histogram.percentile(100.0), LONGEST_NS);
    }

    #[test]
    fn differences_and_counts_between_bounds() {
        let mut before = Histogram::default();
        before.record_many(50_000, 3);
        let mut now = before.clone();
        now.record(1_500_000);
        now.record(9_000_000_000);
        assert_eq!(now.between(&[100_000, 10_000_000]), [3, 1, 1]);
        let part = now.since(&before);
        assert_eq!((part.total(), part.sum_ns()), (2, 9_001_500_000));
        assert_eq!(part.between(&[100_000, 10_000_000]), [0, 1, 1]);
        assert_eq!(before.since(&now).total(), 3, "it was reset");
        before.add(&part);
        assert_eq!(before.between(&[100_000, 10_000_000]), [3, 1, 1]);
    }

    #[test]
    fn percentiles_are_those_of_what_was_counted() {
        let mut histogram = Histogram::default();
        assert_eq!(histogram.percentile(50.0), 0);
        for us in 1..=1000 {
            histogram.record(us * 1000);
        }
        let close = |percent, us: u64| {
            let found = histogram.percentile(percent);
            assert!(found >= us * 1000 && found <= us * 1040, "{percent} {found}");
        };
        close(0.0, 1);
        close(50.0, 500);
        close(99.0, 990);
        close(99.9, 999);
        close(100.0, 1000);
    }

    #[test]
    fn power_of_two_buckets_are_cumulative_and_skip_empty_ones() {
        let mut histogram = Histogram::default();
        [10, 1000, 1023, 1024, 5000, 5001, 100_000].iter().for_each(|ns| histogram.record(*ns));
        assert_eq!(histogram.power_of_two_buckets(), [(1, 3), (2, 4), (8, 6), (131, 7)]);
        assert_eq!(histogram.total(), 7);
    }
}
