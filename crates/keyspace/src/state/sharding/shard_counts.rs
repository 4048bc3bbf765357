//! The number of keys in each shard of a [shard table](super::slot_map::table). Not replicated state.
//!
//! After a change of the table, a scan recounts the keys in hash order, in slices. Meanwhile a key that is
//! created or removed changes the counts only if the scan has passed its hash.

use std::sync::{Arc, Mutex, PoisonError};

use quorate_inject::{Bug, is_injected};

use super::slot_map::SlotMap;
use crate::state::keyspace::Keyspace;
use crate::state::storage::table::Table;

/// The counts of one database, if there is a shard table.
#[derive(Debug, Default)]
pub(crate) struct ShardCounts(Mutex<Option<Box<Counts>>>);

#[derive(Debug)]
struct Counts {
    slot_map: Arc<SlotMap>,
    keys: Vec<u64>,
    /// The lowest hash that the scan has not counted. `None` when it has finished.
    next: Option<u64>,
}

impl ShardCounts {
    /// Records that a key was created (1) or removed (-1).
    #[inline]
    pub(crate) fn add(&mut self, hash: u64, key: &[u8], change: i64) {
        if let Ok(Some(counts)) = self.0.get_mut()
            && (counts.next.is_none_or(|next| hash < next) || is_injected(Bug::RecountCountsTwice))
        {
            let keys = &mut counts.keys[counts.slot_map.shard_of(key)];
            *keys = keys.wrapping_add_signed(change);
        }
    }

    /// Records that all keys were removed.
    pub(crate) fn clear(&mut self) {
        if let Ok(Some(counts)) = self.0.get_mut() {
            counts.keys.fill(0);
            counts.next = None;
        }
    }

    /// Continues the scan within `budget` keys. If it has finished, adds the counts to `sums` and returns
    /// true.
    pub(in crate::state) fn count(
        &self,
        table: &Table,
        slot_map: &Arc<SlotMap>,
        budget: &mut usize,
        sums: &mut [u64],
    ) -> bool {
        let mut counts = self.0.lock().unwrap_or_else(PoisonError::into_inner);
        counts.take_if(|counts| !Arc::ptr_eq(&counts.slot_map, slot_map));
        let fresh = || {
            Box::new(Counts { slot_map: slot_map.clone(), keys: vec![0; slot_map.count()], next: Some(0) })
        };
        let counts = counts.get_or_insert_with(fresh);
        let mut last = None;
        for (hash, record) in counts.next.take().into_iter().flat_map(|next| table.iter_from(next)) {
            // Keys with the same hash are counted in the same slice.
            if *budget == 0 && last != Some(hash) {
                counts.next = Some(hash);
                return false;
            }
            counts.keys[slot_map.shard_of(record.key.as_bytes())] += 1;
            (*budget, last) = (budget.saturating_sub(1), Some(hash));
        }
        sums.iter_mut().zip(&counts.keys).for_each(|(sum, keys)| *sum += keys);
        true
    }
}

impl Keyspace {
    /// The number of keys in each shard of a table, including expired keys that are not reclaimed yet. For a
    /// new `slot_map` each call counts about `budget` keys, and the result is `None` until all are counted.
    #[must_use]
    pub fn keys_by_shard(&self, slot_map: &Arc<SlotMap>, mut budget: usize) -> Option<Vec<u64>> {
        let mut sums = vec![0; slot_map.count()];
        let count = |database: &crate::state::storage::database::Database| {
            database.shard_counts.count(&database.table, slot_map, &mut budget, &mut sums)
        };
        self.databases.iter().all(count).then_some(sums)
    }

    /// Stops counting keys by shard.
    pub fn forget_shard_counts(&self) {
        for database in &self.databases {
            *database.shard_counts.0.lock().unwrap_or_else(PoisonError::into_inner) = None;
        }
    }
}
