//! When a missing key was last written, so that a replay of lost writes does not undo its deletion (R196).
//! Apply does not depend on it.
//!
//! The WATCH versions give an upper bound, but each new key raises that of its bucket. So a node also records
//! its deletions. It always does, because it learns of some forks only afterwards: a volume restore, or the
//! partition of an active-active region.
//!
//! The record is a set-associative table. It doubles until it has reached its limit. From then on, a full set
//! forgets its oldest key, and keeps that version as a bound for all keys that it lacks.

use std::collections::BTreeMap;

use quorate_inject::{Bug, is_injected};
use serde::{Deserialize, Serialize};

use crate::state::keyspace::Keyspace;

/// The keys in a set, which then has 256 bytes.
const WAYS: usize = 15;

/// The largest size of the table. It counts towards `maxmemory`, and each eviction adds to it.
#[derive(Clone, Copy)]
struct Limit {
    bytes: usize,
    /// The table also takes at most `maxmemory` divided by this.
    divisor: usize,
}

/// The limit for log 0.
const ORDINARY_LIMIT: Limit = Limit { bytes: 1 << 20, divisor: 1000 };
/// The limit for log 0 in a cluster that has forked, and in an active-active region.
const FORK_LIMIT: Limit = Limit { bytes: 16 << 20, divisor: 25 };
/// The limit for the logs that have no lost-writes files.
const OTHER_LOG_LIMIT: Limit = Limit { bytes: 64 << 10, divisor: 10_000 };

/// A snapshot has only this many of the newest deletions, because it encodes them in one step.
const SAVED_KEYS_MAX: usize = 100_000;

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
struct Deletion {
    /// For an expired key, this is the version of its last write.
    version: u64,
    /// See [`key_id`].
    id: u64,
}

/// The low bits of a hash are always zero. Two keys with one ID would only raise each other's bound.
fn key_id(db: usize, hash: u64) -> u64 {
    hash ^ db as u64
}

#[derive(Clone, Debug, Default)]
struct Set {
    /// No deletion that this set lacks is later.
    forgotten_version: u64,
    len: usize,
    ways: [Deletion; WAYS],
}

impl Set {
    fn deletions(&self) -> &[Deletion] {
        &self.ways[..self.len]
    }

    /// Records a deletion, unless the set has a later one of the same key. Returns false if there is no room.
    fn add(&mut self, new: Deletion) -> bool {
        if let Some(known) = self.ways[..self.len].iter_mut().find(|known| known.id == new.id) {
            known.version = known.version.max(new.version);
            return true;
        }
        let Some(free) = self.ways.get_mut(self.len) else { return false };
        *free = new;
        self.len += 1;
        true
    }

    /// Makes room in a full set: it forgets its oldest deletion, or the new one if that is older.
    fn replace_oldest(&mut self, new: Deletion) {
        debug_assert_eq!(self.len, WAYS, "only a full set forgets a deletion");
        let oldest = self.ways.iter_mut().min_by_key(|known| known.version).expect("a set has ways");
        self.forgotten_version = self.forgotten_version.max(oldest.version.min(new.version));
        *oldest = new.max(*oldest);
    }
}

/// The last deletion of each key, as far as it fits, and the keyspace versions of the forks.
#[derive(Debug, Default)]
pub(crate) struct Deletions {
    /// Empty, or a power of two.
    sets: Vec<Set>,
    /// The keyspace version before each fork, by the first term of its timeline. A snapshot below cluster
    /// version 9 lacks them.
    pub(crate) forks: BTreeMap<u64, u64>,
}

/// The keyspace version of the last write of a key. 0 stands for none.
#[derive(Default)]
pub(crate) struct LastWrite {
    /// The last write that the node has a record of.
    pub(crate) recorded: u64,
    /// No write is later than this, which is at least `recorded`.
    pub(crate) bound: u64,
}

/// What a snapshot has of [`Deletions`].
#[derive(Serialize, Deserialize)]
pub(crate) struct SavedDeletions {
    forks: BTreeMap<u64, u64>,
    /// The last flush of each database.
    flushed_versions: Vec<u64>,
    forgotten_version: u64,
    newest: Vec<Deletion>,
}

impl Deletions {
    /// The high bits select the set, so that a doubling splits each set in two.
    fn position_of(&self, id: u64) -> usize {
        (((id >> 32) * self.sets.len() as u64) >> 32) as usize
    }

    /// Records a deletion in a table of at most `bytes_max`, or of one set.
    fn add(&mut self, new: Deletion, bytes_max: usize) {
        if self.sets.is_empty() || size_of_val(&self.sets[1..]) > bytes_max {
            self.rebuild(bytes_max);
        }
        debug_assert!(self.sets.len().is_power_of_two(), "a doubling splits each set in two");

        loop {
            let position = self.position_of(new.id);
            if self.sets[position].add(new) {
                return;
            }
            if 2 * size_of_val(&self.sets[..]) > bytes_max {
                return self.sets[position].replace_oldest(new);
            }
            self.double();
        }
    }

    /// An upper bound on all deletions that the table lacks.
    fn forgotten_version(&self) -> u64 {
        self.sets.iter().map(|set| set.forgotten_version).max().unwrap_or(0)
    }

    /// Creates the table, or shrinks it to a lower limit.
    #[cold]
    fn rebuild(&mut self, bytes_max: usize) {
        let only = Set { forgotten_version: self.forgotten_version(), ..Set::default() };
        let old = std::mem::replace(&mut self.sets, vec![only]);
        for deletion in old.iter().flat_map(Set::deletions) {
            self.add(*deletion, bytes_max);
        }
    }

    #[cold]
    fn double(&mut self) {
        let old = std::mem::take(&mut self.sets);
        let half = |at: usize| Set { forgotten_version: old[at / 2].forgotten_version, ..Set::default() };
        self.sets = (0..2 * old.len()).map(half).collect();

        for deletion in old.iter().flat_map(Set::deletions) {
            let position = self.position_of(deletion.id);
            let has_room = self.sets[position].add(*deletion);
            debug_assert!(has_room, "a half has no more keys than the whole set");
        }
    }

    /// The recorded deletion of a key or 0, and an upper bound on its last one.
    fn find(&self, id: u64) -> (u64, u64) {
        let Some(set) = self.sets.get(self.position_of(id)) else { return (0, 0) };
        let recorded = set.deletions().iter().find(|known| known.id == id).map_or(0, |known| known.version);
        (recorded, recorded.max(set.forgotten_version))
    }
}

impl Keyspace {
    /// Whether lost writes are likely to be replayed here.
    pub(in crate::state) fn expects_replay(&self) -> bool {
        !self.deletions.forks.is_empty() || self.observers.regions.is_some()
    }

    fn deletions_bytes_max(&self, Limit { bytes, divisor }: Limit) -> usize {
        if self.settings.maxmemory == 0 { bytes } else { bytes.min(self.settings.maxmemory / divisor) }
    }

    /// Records that a key is gone.
    pub(in crate::state) fn note_deletion(&mut self, db: usize, hash: u64, version: u64) {
        // A workspace and a scratch keyspace answer no replay.
        if self.access_set.is_some() || self.write_set.is_some() {
            return;
        }
        let limit = match self.shard() {
            0 if self.expects_replay() => FORK_LIMIT,
            0 => ORDINARY_LIMIT,
            _ => OTHER_LOG_LIMIT,
        };
        self.deletions.add(Deletion { version, id: key_id(db, hash) }, self.deletions_bytes_max(limit));
    }

    /// The newest deletions for a snapshot, with a bound on all others.
    pub(in crate::state) fn saved_deletions(&self) -> SavedDeletions {
        let sets = &self.deletions.sets;
        let mut forgotten_version = self.deletions.forgotten_version();
        let later = sets.iter().flat_map(Set::deletions).filter(|it| it.version > forgotten_version);
        let mut newest = Vec::from_iter(later.copied());

        if newest.len() > SAVED_KEYS_MAX {
            let (_, newest_omitted, _) = newest.select_nth_unstable_by(SAVED_KEYS_MAX, |a, b| b.cmp(a));
            forgotten_version = newest_omitted.version;
            newest.truncate(SAVED_KEYS_MAX);
        }
        newest.sort_unstable();

        SavedDeletions {
            forks: self.deletions.forks.clone(),
            flushed_versions: self.databases.iter().map(|database| database.flushed_version).collect(),
            forgotten_version,
            newest,
        }
    }

    /// Takes the deletions of a snapshot. Without them, its loading counts as a flush of all databases.
    pub(crate) fn restore_deletions(&mut self, saved: SavedDeletions) {
        for (database, version) in self.databases.iter_mut().zip(saved.flushed_versions) {
            database.flushed_version = version;
        }
        let sets = vec![Set { forgotten_version: saved.forgotten_version, ..Set::default() }];
        self.deletions = Deletions { sets, forks: saved.forks };

        let bytes_max = self.deletions_bytes_max(FORK_LIMIT);
        for deletion in saved.newest {
            self.deletions.add(deletion, bytes_max);
        }
    }

    /// Called before a restore merges another log into this one. The versions of two logs cannot be compared,
    /// so any key may have changed.
    pub(crate) fn lose_deletions_of(&mut self, other: &Self) {
        let version = self.version().max(other.version());
        for (ours, theirs) in self.databases.iter_mut().zip(&other.databases) {
            if !theirs.table.is_empty() || !theirs.watch_versions.versions().is_empty() {
                ours.watch_versions.record_all(version);
                ours.flushed_version = version;
            }
        }
        self.deletions.forks.insert(self.term() + 1, 0);
    }

    /// When a key was last written or deleted. It may have been flushed later, or have migrated.
    pub(crate) fn last_write_of(&self, db: usize, key: &[u8]) -> LastWrite {
        let database = &self.databases[db];
        let hash = self.hash(key);

        let last = match database.table.get(hash, key) {
            Some(record) => LastWrite { recorded: record.version(), bound: record.version() },
            None if is_injected(Bug::ReplayMissesDeletions) => LastWrite::default(),
            None => {
                let (recorded, deleted) = self.deletions.find(key_id(db, hash));
                // A flush records no keys, but the buckets have their creation.
                let bound = deleted.max(database.flushed_version).min(database.watch_versions.last(hash));
                LastWrite { recorded, bound: bound.max(recorded) }
            }
        };

        // SWAPDB has replaced every key of the database.
        let swapped = database.swapped_version;
        LastWrite { recorded: last.recorded.max(swapped), bound: last.bound.max(swapped) }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn no_bound_is_below_the_last_deletion() {
        let mut rng = quorate_data::random::Random::new(1);
        let ids = Vec::from_iter((0..5000).map(|_| rng.next_u64()));
        let mut deletions = Deletions::default();
        let mut model = BTreeMap::new();

        for (round, bytes_max) in [(1, 256), (2, 4096), (3, 1 << 20), (4, 8192)] {
            for _ in 0..4000 {
                let new = Deletion { version: rng.below(round * 1000), id: ids[rng.below(5000) as usize] };
                deletions.add(new, bytes_max);
                let last = model.entry(new.id).or_insert(0);
                *last = new.version.max(*last);
            }

            assert!(size_of_val(&deletions.sets[..]) <= bytes_max);
            for (id, last) in &model {
                let (recorded, bound) = deletions.find(*id);
                assert!((recorded..=bound).contains(last));
            }
        }
    }
}
