//! The keys of some shards, for a node that answers only for the shards whose primary it is.

use std::sync::Arc;

use super::slot_map::SlotMap;
use super::slot_set::SlotSet;
use crate::state::keyspace::Keyspace;

/// Some shards of a slot map.
#[derive(Clone, Debug)]
pub struct ShardFilter {
    slot_map: Arc<SlotMap>,
    /// One bit for each shard.
    shards: u128,
}

impl ShardFilter {
    /// The shards for which `is_included` holds.
    pub fn new(slot_map: Arc<SlotMap>, is_included: impl Fn(usize) -> bool) -> Self {
        let shards =
            (0..slot_map.count()).filter(|shard| is_included(*shard)).map(|shard| 1_u128 << shard).sum();
        Self { slot_map, shards }
    }

    /// Whether a shard is one of them.
    #[must_use]
    pub fn has_shard(&self, shard: usize) -> bool {
        self.shards >> shard & 1 == 1
    }

    /// Whether a slot belongs to one of them.
    #[must_use]
    pub fn has_slot(&self, slot: u16) -> bool {
        self.has_shard(self.slot_map.owner(slot))
    }

    /// Whether a key belongs to one of them.
    #[must_use]
    pub fn has_key(&self, key: &[u8]) -> bool {
        self.has_shard(self.slot_map.shard_of(key))
    }

    /// Their slots.
    #[must_use]
    pub fn slots(&self) -> SlotSet {
        self.slot_map.ranges().filter(|(_, shard)| self.has_shard(*shard)).map(|(slots, _)| slots).collect()
    }
}

/// Filters are equal only if they share the allocation of their slot map, which makes the comparison cheap.
impl PartialEq for ShardFilter {
    fn eq(&self, other: &Self) -> bool {
        self.shards == other.shards && Arc::ptr_eq(&self.slot_map, &other.slot_map)
    }
}

impl Keyspace {
    /// The number of live keys of a database in some shards of the shard table. The first calls for a new
    /// table count about `budget` keys each, and return `None` until all are counted.
    #[must_use]
    pub fn live_keys_in(&self, filter: &ShardFilter, db: usize, mut budget: usize) -> Option<usize> {
        let (database, mut sums) = (self.databases.get(db)?, vec![0; filter.slot_map.count()]);
        if !database.shard_counts.count(&database.table, &filter.slot_map, &mut budget, &mut sums) {
            return None;
        }
        let stored: u64 =
            (0..sums.len()).filter(|shard| filter.has_shard(*shard)).map(|shard| sums[shard]).sum();
        let due = database.expiries_from((0, 0)).take_while(|(ms, _)| *ms <= self.time_ms());
        let expired = due
            .flat_map(|(ms, hash)| database.same_hash(hash).filter(move |record| record.expire_at_ms() == ms))
            .filter(|record| filter.has_key(record.key.as_bytes()));
        Some((stored as usize).saturating_sub(expired.count()))
    }

    /// The first live key of these shards at or after a hash, wrapping around at the end.
    #[must_use]
    pub fn next_key_in(&self, filter: &ShardFilter, db: usize, hash: u64) -> Option<&[u8]> {
        let table = &self.databases.get(db)?.table;
        let records = table.iter_from(hash).chain(table.iter_from(0)).map(|(_, record)| record);
        let mut live = records.filter(|record| !self.is_expired(record)).map(|record| record.key.as_bytes());
        live.find(|key| filter.has_key(key))
    }
}
