//! The keys of a slot migration leg. Tables are not indexed by slot, so the migrating node scans all keys
//! once, in slices, and also records the keys that are created meanwhile. Not replicated state.

use std::collections::BTreeSet;
use std::sync::{Mutex, MutexGuard, PoisonError};

use quorate_inject::{Bug, is_injected};

use super::slot_map::SlotMap;
use super::slot_map::moves::{MigrationLeg, Rank};
use crate::state::keyspace::Keyspace;
use crate::state::storage::table::Record;

/// The most keys in one inventory. Those that migrate first are kept, and a later inventory finds the rest.
const KEYS_MAX: usize = 1 << 20;

/// The inventory of the current migration leg, if any.
#[derive(Debug, Default)]
pub(crate) struct Inventory(Mutex<Option<Box<LegKeys>>>);

#[derive(Debug)]
struct LegKeys {
    slot_map: SlotMap,
    /// The leg, truncated to the ranks whose keys fit.
    leg: MigrationLeg,
    /// The ranks and hashes of keys in any database. Some may have been deleted since.
    keys: BTreeSet<(Rank, u64)>,
    /// The hash at which the scan continues. All databases share it, because SWAPDB may reorder them.
    next: Option<u64>,
}

impl LegKeys {
    fn add(&mut self, hash: u64, key: &[u8]) {
        let MigrationLeg { of, ranks, .. } = &mut self.leg;
        let Some(rank) = self.slot_map.rank_in(of, key).filter(|rank| ranks.contains(rank)) else { return };
        self.keys.insert((rank, hash));
        if let Some(&(last, _)) =
            self.keys.last().filter(|(last, _)| self.keys.len() > KEYS_MAX && *last > ranks.start)
        {
            self.keys.pop_last();
            ranks.end = last;
        }
    }
}

impl Inventory {
    /// Called when a key is created.
    #[inline]
    pub(crate) fn key_created(&mut self, hash: u64, key: &[u8]) {
        let place = self.0.get_mut().unwrap_or_else(PoisonError::into_inner);
        if let Some(found) = place.as_mut().filter(|_| !is_injected(Bug::NewKeyLeftBehind)) {
            found.add(hash, key);
        }
    }

    fn found(&self) -> MutexGuard<'_, Option<Box<LegKeys>>> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

impl Keyspace {
    /// Starts an inventory of the keys of a leg. `None` drops the inventory.
    pub fn start_inventory(&self, of: Option<(SlotMap, MigrationLeg)>) {
        *self.inventory.found() = of
            .map(|(slot_map, leg)| Box::new(LegKeys { slot_map, leg, keys: BTreeSet::new(), next: Some(0) }));
    }

    /// Scans about `keys` more keys. Returns whether more remain.
    #[must_use]
    pub fn inventory_slice(&self, keys: usize) -> bool {
        let mut found = self.inventory.found();
        let Some((found, from)) = found.as_mut().and_then(|found| found.next.map(|from| (found, from)))
        else {
            return false;
        };
        let (records, next) = self.slice_from(from, keys);
        records.for_each(|(hash, record)| found.add(hash, record.key.as_bytes()));
        found.next = next;
        found.next.is_some()
    }

    /// Calls `take` with the database and record of each key of a leg, in rank order, until it returns true,
    /// and then with the remaining keys of the same rank. Returns the rank at which to continue, or `None` if
    /// the inventory does not cover the leg.
    pub(crate) fn take_from_leg<'a>(
        &'a self,
        leg: &MigrationLeg,
        mut take: impl FnMut(usize, &'a Record) -> bool,
    ) -> Option<Rank> {
        let found = self.inventory.found();
        let found = found
            .as_ref()
            .filter(|found| found.next.is_none() && found.leg.ranks.contains(&leg.ranks.start))?;
        let (end, mut enough_at) = (found.leg.ranks.end.min(leg.ranks.end), None);
        for &(rank, hash) in found.keys.range((leg.ranks.start, 0)..(end, 0)) {
            if enough_at.is_some_and(|last| last < rank) {
                return Some(rank);
            }
            let is_meant =
                |record: &&Record| found.slot_map.rank_in(&found.leg.of, record.key.as_bytes()) == Some(rank);
            for (db, database) in self.databases.iter().enumerate().filter(|(_, d)| !d.table.is_empty()) {
                for record in database.same_hash(hash).filter(is_meant) {
                    enough_at = take(db, record).then_some(rank).or(enough_at);
                }
            }
        }
        Some(end)
    }
}
