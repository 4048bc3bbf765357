//! The log that each node retains for backups.
//!
//! The shipping node can fail before it has written all entries, and its successor then needs them. It may
//! also lag, and read a shard from other nodes. So it announces how far the log is shipped, and every node
//! retains the rest. A node that has heard nothing yet retains all that it has. Every node also retains the
//! entries of the last minute, because cluster versions below 9 have no announcements.

use std::collections::VecDeque;
use std::time::Duration;

use quorate_env::Instant;
use quorate_replica::Replica;

const RETENTION_PERIOD: Duration = Duration::from_secs(60);
/// An unchanged position is repeated at this interval, for the nodes that have restarted or joined.
const ANNOUNCEMENT_INTERVAL: Duration = Duration::from_secs(5);

/// Tells the other nodes how far the log is shipped.
#[derive(Default)]
pub(crate) struct Announcer {
    last: Option<Announcement>,
}

struct Announcement {
    /// The last shipped entry of each shard.
    shipped: Vec<Option<u64>>,
    at: Instant,
}

impl Announcer {
    /// Returns the last entry of each shard that is known to be shipped. `own` is `Some` on the shipping
    /// node, which then announces its list. That is empty until it has read the location, and it then repeats
    /// what its predecessor has announced.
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
            .last
            .as_ref()
            .is_none_or(|last| last.shipped != shipped || last.at.elapsed() >= ANNOUNCEMENT_INTERVAL);
        if has_news && is_due {
            first.announce_shipped(&shipped);
            self.last = Some(Announcement { shipped: shipped.clone(), at: Instant::now() });
        }

        // If all nodes restart while the location fails, they hear nothing until it works again.
        shipped.into_iter().map(|index| index.or(Some(0))).collect()
    }
}

/// Computes which log this node retains.
#[derive(Default)]
pub(crate) struct Retention {
    /// Oldest first.
    samples: VecDeque<Sample>,
}

/// The applied index of each shard at one moment.
struct Sample {
    at: Instant,
    applied: Vec<u64>,
}

impl Retention {
    /// Records the applied indexes, and returns for each shard the index after which the log must be
    /// retained. `shipped` has the last shipped entry of each shard, if this node knows it.
    pub(crate) fn advance(&mut self, now: Instant, applied: Vec<u64>, shipped: &[Option<u64>]) -> Vec<u64> {
        let shards = 0..applied.len();
        self.samples.push_back(Sample { at: now, applied });

        // Of the samples from before the period, only the newest is needed. Without one, all log is retained.
        let is_old = |sample: &&Sample| now.duration_since(sample.at) >= RETENTION_PERIOD;
        while self.samples.get(1).filter(is_old).is_some() {
            self.samples.pop_front();
        }
        let old = self.samples.front().filter(is_old).map_or(&[][..], |sample| &sample.applied);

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
