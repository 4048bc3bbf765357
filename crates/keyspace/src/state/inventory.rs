//! The keys of slots that are about to move. Tables know no slots: the node that moves them goes through all keys once, in slices, and
//! notes those that are made meanwhile. No part of the state.

use std::{
    collections::BTreeSet,
    ops::Range,
    sync::{Mutex, MutexGuard, PoisonError},
};

use quorate_planted::{Bug, is_planted};

use crate::state::{keyspace::Keyspace, slot::slot, table::Record};

/// With more keys than this it ends.
const KEYS_MAX: usize = 8 << 20;

/// See the module.
#[derive(Debug, Default)]
pub(crate) struct Inventory(Mutex<Option<Box<Found>>>);

#[derive(Debug)]
struct Found {
    slots: Range<u16>,
    /// Slots and hashes of keys, in whatever database. Some are gone.
    keys: BTreeSet<(u16, u64)>,
    /// The hash from which on nothing was looked at yet: one for all databases, which may change places.
    next: Option<u64>,
}

impl Found {
    fn note(&mut self, hash: u64, key: &[u8]) {
        let slot = slot(key);
        if self.slots.contains(&slot) {
            self.keys.insert((slot, hash));
        }
    }
}

impl Inventory {
    /// A key is made.
    #[inline]
    pub(crate) fn note(&mut self, hash: u64, key: &[u8]) {
        let place = self.0.get_mut().unwrap_or_else(PoisonError::into_inner);
        if let Some(found) = place.as_mut().filter(|_| !is_planted(Bug::NewKeyLeftBehind)) {
            found.note(hash, key);
            place.take_if(|found| found.keys.len() > KEYS_MAX);
        }
    }

    fn found(&self) -> MutexGuard<'_, Option<Box<Found>>> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

impl Keyspace {
    /// Begins to look for the keys of these slots; `None`: forgets what was found.
    pub fn take_inventory(&self, slots: Option<Range<u16>>) {
        *self.inventory.found() =
            slots.map(|slots| Box::new(Found { slots, keys: BTreeSet::new(), next: Some(0) }));
    }

    /// Looks at about so many more keys. Whether there are further ones.
    #[must_use]
    pub fn inventory_slice(&self, keys: usize) -> bool {
        let mut found = self.inventory.found();
        let Some((found, from)) = found.as_mut().and_then(|found| found.next.map(|from| (found, from)))
        else {
            return false;
        };
        let all: usize = self.databases.iter().map(|database| database.table.len()).sum();
        let last = from.saturating_add(u64::MAX / (all / keys + 1) as u64);
        for database in self.databases.iter().filter(|database| !database.table.is_empty()) {
            for (hash, record) in database.table.iter_from(from).take_while(|(hash, _)| *hash <= last) {
                found.note(hash, record.key.as_bytes());
            }
        }
        found.next = last.checked_add(1);
        found.next.is_some()
    }

    /// Calls `f` with all that these slots hold, with slot and database, the last slot first, until it says false. `None`: that is not known.
    pub(crate) fn for_records_of(
        &self,
        slots: &Range<u16>,
        mut f: impl FnMut(u16, usize, &Record) -> bool,
    ) -> Option<()> {
        let found = self.inventory.found();
        let covers = |of: &Range<u16>| of.start <= slots.start && slots.end <= of.end;
        let found = found.as_ref().filter(|found| found.next.is_none() && covers(&found.slots))?;
        for (of, hash) in found.keys.range((slots.start, 0)..(slots.end, 0)).rev() {
            for (db, database) in self.databases.iter().enumerate().filter(|(_, d)| !d.table.is_empty()) {
                let mut records =
                    database.same_hash(*hash).filter(|record| slot(record.key.as_bytes()) == *of);
                if !records.all(|record| f(*of, db, record)) {
                    return Some(());
                }
            }
        }
        Some(())
    }
}
