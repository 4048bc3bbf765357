//! The log that each node retains for backups.
//!
//! The shipping node can fail before it has written all entries, and its successor then needs them. It may
//! also lag, and read a shard from other nodes. So it announces how far the log is shipped, and every node
//! retains the rest. Every node also retains the entries of the last minute, because it may have heard
//! nothing yet, and cluster versions below 9 have no announcements.

use std::collections::VecDeque;
use std::time::Duration;

use quorate_env::Instant;
use quorate_replica::Replica;

const RETENTION_PERIOD: Duration = Duration::from_secs(60);
/// An unchanged position is repeated at this interval, for the nodes that have restarted or joined.
const ANNOUNCEMENT_INTERVAL: Duration = Duration::from_secs(5);

/// The last announcement of this node, and its time.
#[derive(Default)]
pub(crate) struct Announcer(Option<(Vec<Option<u64>>, Instant)>);

impl Announcer {
    /// Returns the last shipped entry of each shard. `own` is `Some` on the shipping node, which then
    /// announces the result. Its list is empty until it has read the location, and it then repeats what its
    /// predecessor has announced.
    pub(crate) fn shipped(&mut self, replicas: &[Replica], own: Option<&[Option<u64>]>) -> Vec<Option<u64>> {
        let first = replicas[0].consensus();
        if !first.shares_unshipped_log() {
            return own.unwrap_or_default().to_vec();
        }

        for (replica, index) in replicas.iter().zip(own.unwrap_or_default()) {
            replica.consensus().set_shipped(*index);
        }
        let shipped = Vec::from_iter(replicas.iter().map(|replica| replica.consensus().shipped()));

        // A node that has heard nothing must not make the others forget.
        let has_news = own.is_some_and(|own| !own.is_empty() || shipped.iter().any(Option::is_some));
        let is_due = self
            .0
            .as_ref()
            .is_none_or(|(last, at)| *last != shipped || at.elapsed() >= ANNOUNCEMENT_INTERVAL);
        if has_news && is_due {
            first.announce_shipped(&shipped);
            self.0 = Some((shipped.clone(), Instant::now()));
        }
        shipped
    }
}

/// Samples of the applied index of each shard, oldest first.
#[derive(Default)]
pub(crate) struct Retention(VecDeque<(Instant, Vec<u64>)>);

impl Retention {
    /// Records the applied indexes, and returns for each shard the index after which the log must be
    /// retained. `shipped` has the last shipped entry of each shard, if this node knows it.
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
