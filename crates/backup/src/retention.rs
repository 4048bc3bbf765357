//! The log that each node retains for backups.
//!
//! The shipping node can fail before it has written all entries, and its successor then needs them. Only the shipping node knows how far
//! the log is shipped, so every node retains the entries of the last minute.

use std::collections::VecDeque;
use std::time::Duration;

use quorate_env::Instant;

const RETENTION_PERIOD: Duration = Duration::from_secs(60);

/// Samples of the applied index of each shard, oldest first.
#[derive(Default)]
pub(crate) struct Retention(VecDeque<(Instant, Vec<u64>)>);

impl Retention {
    /// Records the applied indexes, and returns for each shard the index after which the log must be retained. `shipped` has the last
    /// shipped entry of each shard, if this node knows it.
    pub(crate) fn advance(&mut self, now: Instant, applied: Vec<u64>, shipped: &[Option<u64>]) -> Vec<u64> {
        let is_old = |(at, _): &&(Instant, _)| now.duration_since(*at) >= RETENTION_PERIOD;
        let shards = 0..applied.len();
        self.0.push_back((now, applied));
        while self.0.get(1).filter(is_old).is_some() {
            self.0.pop_front();
        }
        let old = self.0.front().filter(is_old).map_or(&[][..], |(_, applied)| applied);
        let floor = |shard: usize| {
            let old = old.get(shard).copied().unwrap_or(0);
            shipped.get(shard).copied().flatten().map_or(old, |shipped| shipped.min(old))
        };
        shards.map(floor).collect()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_last_minute_is_retained_and_what_is_not_shipped() {
        let (mut retention, start) = (Retention::default(), Instant::now());
        let mut at = |seconds, applied: &[u64], shipped: &[Option<u64>]| {
            retention.advance(start + Duration::from_secs(seconds), applied.to_vec(), shipped)
        };
        assert_eq!(at(0, &[10], &[]), [0], "after a start, everything");
        assert_eq!(at(30, &[20], &[]), [0]);
        assert_eq!(at(60, &[30, 5], &[]), [10, 0]);
        assert_eq!(at(95, &[40, 6], &[Some(39), None]), [20, 0]);
        assert_eq!(at(200, &[50, 7], &[Some(39), None]), [39, 6], "the store has failed");
    }
}
