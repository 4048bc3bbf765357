//! Examines all job queues of a node in slices, for the largest ones and the total of the others.

use std::cmp::Reverse;
use std::time::Duration;

use quorate_env::{clock, wall_ms};
use quorate_keyspace::QueueStats;
use quorate_replica::Replica;

/// Only this many job queues are reported by name.
const QUEUES_MAX: usize = 100;
/// The full slices in each interval of the statistics. With more queues, their figures are updated less
/// often.
const SLICES_MAX: usize = 10;
/// Clients are served for this long between two slices.
const PAUSE: Duration = Duration::from_millis(2);

/// The jobs of several queues.
#[derive(Debug, Clone, Copy, Default)]
pub(super) struct Jobs {
    /// See [`QueueStats::jobs`].
    pub(super) counts: [usize; 5],
    pub(super) oldest_ms: u64,
}

impl Jobs {
    pub(super) fn add(&mut self, queue: &QueueStats) {
        self.counts.iter_mut().zip(queue.jobs).for_each(|(sum, count)| *sum += count);
        self.oldest_ms = self.oldest_ms.max(queue.oldest_ms);
    }
}

/// The statistics of all queues.
#[derive(Debug, Clone, Default)]
pub(super) struct Queues {
    /// The largest first.
    pub(super) largest: Vec<QueueStats>,
    /// The sum of the others, if there are any.
    pub(super) others: Option<Jobs>,
}

impl Queues {
    fn extend(&mut self, queues: Vec<QueueStats>) {
        self.largest.extend(queues);
        self.largest.sort_by_key(|queue| Reverse(queue.jobs.iter().sum::<usize>()));
        for queue in self.largest.drain(QUEUES_MAX.min(self.largest.len())..) {
            self.others.get_or_insert_default().add(&queue);
        }
    }
}

/// A pass over the queues of all shards, and the result of the last complete one.
#[derive(Default)]
pub(super) struct QueueScan {
    complete: Queues,
    partial: Queues,
    shard: usize,
    cursor: Option<(usize, Box<[u8]>)>,
}

impl QueueScan {
    /// Continues the pass. Returns the newest complete statistics.
    pub(super) async fn advance(&mut self, shards: &[Replica]) -> Queues {
        let mut slices = 0;
        while let Some(shard) = shards.get(self.shard) {
            self.partial
                .extend(shard.with_keyspace(|keyspace| keyspace.next_queues(&mut self.cursor, wall_ms())));
            if self.cursor.is_none() {
                self.shard += 1;
                continue;
            }
            slices += 1;
            if slices == SLICES_MAX {
                return self.complete.clone();
            }
            clock::sleep(PAUSE).await;
        }
        *self = Self { complete: std::mem::take(&mut self.partial), ..Self::default() };
        self.complete.clone()
    }
}
