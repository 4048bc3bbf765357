//! One badly skewed clock does not move the log's time (R66).

/// The tolerated error of the log's time. Nodes do not correct a skew of up to 1 s, and clocks may also
/// drift.
const SKEW_MAX_MS: u64 = 2_000;

/// The wall clocks of all machines, in Unix milliseconds.
#[derive(Debug)]
pub struct Clocks(Vec<u64>);

impl Clocks {
    /// Takes readings that were made at the same instant.
    pub fn new(shown: impl Iterator<Item = u64>) -> Self {
        let mut shown: Vec<u64> = shown.collect();
        shown.sort_unstable();
        Self(shown)
    }

    /// The median reading; `None` with fewer than three clocks.
    fn median(&self) -> Option<u64> {
        (self.0.len() > 2).then(|| self.0[self.0.len() / 2])
    }

    /// Checks that the log's time on node `n` has not jumped ahead.
    pub fn check_log_time(&self, n: usize, time_ms: u64) -> Result<(), String> {
        match self.median() {
            Some(right) if time_ms > right + SKEW_MAX_MS => {
                Err(format!("the log's time on node {n} is {} ms ahead", time_ms - right))
            }
            _ => Ok(()),
        }
    }

    /// Checks that the leader's timestamp is neither ahead nor behind. Valid only while all nodes are
    /// reachable.
    pub fn check_leader_time(&self, n: usize, now_ms: u64) -> Result<(), String> {
        match self.median() {
            Some(right) if now_ms.abs_diff(right) > SKEW_MAX_MS => {
                Err(format!("node {n} leads, and its time is {now_ms} instead of {right}"))
            }
            _ => Ok(()),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn time_neither_leaps_nor_stands_still() {
        let clocks = Clocks::new([90_000, 10_000, 9_500].into_iter());
        assert!(
            clocks.check_log_time(1, 11_000).is_ok()
                && clocks.check_log_time(1, 0).is_ok()
                && clocks.check_log_time(1, 13_000).is_err()
        );
        assert!(clocks.check_leader_time(1, 9_000).is_ok() && clocks.check_leader_time(1, 5_000).is_err());
        assert!(
            Clocks::new([90_000, 10_000].into_iter()).check_log_time(1, 90_000).is_ok(),
            "two clocks have no majority"
        );
    }
}
