//! The keys that are about to move. Tables know no slots: the node that moves them goes through all keys once, in slices, and
//! notes those that are made meanwhile. No part of the state.

use std::{
    collections::BTreeSet,
    sync::{Mutex, MutexGuard, PoisonError},
};

use quorate_planted::{Bug, is_planted};

use crate::state::{
    division::{
        Division,
        moves::{Leg, Rank},
    },
    keyspace::Keyspace,
    table::Record,
};

/// So many keys are noted, those that go first. For the rest there is another inventory.
const KEYS_MAX: usize = 1 << 20;

/// See the module.
#[derive(Debug, Default)]
pub(crate) struct Inventory(Mutex<Option<Box<Found>>>);

#[derive(Debug)]
struct Found {
    division: Division,
    /// As far as its keys are noted.
    leg: Leg,
    /// Ranks and hashes of keys, in whatever database. Some are gone.
    keys: BTreeSet<(Rank, u64)>,
    /// The hash from which on nothing was looked at yet: one for all databases, which may change places.
    next: Option<u64>,
}

impl Found {
    fn note(&mut self, hash: u64, key: &[u8]) {
        let Leg { of, ranks, .. } = &mut self.leg;
        let Some(rank) = self.division.rank_in(of, key).filter(|rank| ranks.contains(rank)) else { return };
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
    /// A key is made.
    #[inline]
    pub(crate) fn note(&mut self, hash: u64, key: &[u8]) {
        let place = self.0.get_mut().unwrap_or_else(PoisonError::into_inner);
        if let Some(found) = place.as_mut().filter(|_| !is_planted(Bug::NewKeyLeftBehind)) {
            found.note(hash, key);
        }
    }

    fn found(&self) -> MutexGuard<'_, Option<Box<Found>>> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

impl Keyspace {
    /// Begins to look for the keys of a leg; `None`: forgets what was found.
    pub fn take_inventory(&self, of: Option<(Division, Leg)>) {
        *self.inventory.found() =
            of.map(|(division, leg)| Box::new(Found { division, leg, keys: BTreeSet::new(), next: Some(0) }));
    }

    /// Looks at about so many more keys. Whether there are further ones.
    #[must_use]
    pub fn inventory_slice(&self, keys: usize) -> bool {
        let mut found = self.inventory.found();
        let Some((found, from)) = found.as_mut().and_then(|found| found.next.map(|from| (found, from)))
        else {
            return false;
        };
        let (records, next) = self.slice_from(from, keys);
        records.for_each(|(hash, record)| found.note(hash, record.key.as_bytes()));
        found.next = next;
        found.next.is_some()
    }

    /// Calls `take` with the records of a leg in their order, each with its database, until it says that these are enough, and with all others
    /// of the last one's rank. The rank of what is left; `None`: the inventory does not tell.
    pub(crate) fn take_from_leg<'a>(
        &'a self,
        leg: &Leg,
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
                |record: &&Record| found.division.rank_in(&found.leg.of, record.key.as_bytes()) == Some(rank);
            for (db, database) in self.databases.iter().enumerate().filter(|(_, d)| !d.table.is_empty()) {
                for record in database.same_hash(hash).filter(is_meant) {
                    enough_at = take(db, record).then_some(rank).or(enough_at);
                }
            }
        }
        Some(end)
    }
}
