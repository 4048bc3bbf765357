//! The number of jobs with CALL that each user has in this shard.
//!
//! The counts are derived from the queues and are not replicated state. They are exact at the end of each
//! entry. Within an entry, added jobs count at once and removed jobs still count, so that every replica has
//! the same number at every command.

use std::collections::BTreeMap;
use std::sync::Arc;

use super::timers::{DbKey, keys_of_database};

/// Numbers of jobs by user.
pub(crate) type Counts = BTreeMap<u64, usize>;

/// Job counts by user, for each queue and in total.
#[derive(Debug, Default)]
pub(crate) struct JobCounts {
    /// Only queues that have such jobs.
    by_queue: BTreeMap<DbKey, Vec<(u64, usize)>>,
    totals: Arc<Counts>,
    /// Added by the entry in progress.
    pub(crate) added: Counts,
    /// In a cross-shard transaction: the totals of the shards that it has loaded keys from.
    pub(crate) of_shards: BTreeMap<usize, Arc<Counts>>,
}

impl JobCounts {
    /// The jobs of a user: in this shard, or for a cross-shard transaction in the shard with this number.
    pub(crate) fn count(&self, user: u64, shard: Option<usize>) -> usize {
        let totals = shard.map_or(Some(&self.totals), |shard| self.of_shards.get(&shard));
        totals.and_then(|totals| totals.get(&user)).into_iter().chain(self.added.get(&user)).sum()
    }

    pub(crate) fn totals(&self) -> Arc<Counts> {
        Arc::clone(&self.totals)
    }

    /// The queues that had such jobs at the end of the last entry.
    pub(crate) fn places(&self) -> impl Iterator<Item = &DbKey> {
        self.by_queue.keys()
    }

    /// Those of [`Self::places`] that are in one database.
    pub(crate) fn places_in(&self, db: usize) -> impl Iterator<Item = &DbKey> {
        self.by_queue.range(keys_of_database(db)).map(|(place, _)| place)
    }

    /// Replaces the counts of one queue.
    pub(crate) fn set(&mut self, place: &DbKey, owners: Vec<(u64, usize)>) {
        if self.by_queue.get(place).map_or(owners.is_empty(), |known| *known == owners) {
            return;
        }
        let totals = Arc::make_mut(&mut self.totals);
        for (user, count) in &owners {
            *totals.entry(*user).or_default() += count;
        }
        for (user, count) in self.by_queue.remove(place).unwrap_or_default() {
            let left = totals.remove(&user).unwrap_or_default().saturating_sub(count);
            totals.extend((left > 0).then_some((user, left)));
        }
        if !owners.is_empty() {
            self.by_queue.insert(place.clone(), owners);
        }
    }
}
