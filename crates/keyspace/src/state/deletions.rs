//! When a missing key was last written, so that a replay of lost writes does not undo its deletion (R196). Apply does not depend on it.
//!
//! The WATCH versions give an upper bound, but keys share their buckets, so a busy cluster soon raises all of them. From a fork on, a node
//! therefore keeps the buckets as they were, and lists each later deletion. A node without such a list starts one when a replay first asks.
//! An active-active region always has one, because its fork is the start of a partition, which only a later takeover reveals.

use std::collections::BTreeMap;
use std::sync::OnceLock;

use quorate_inject::{Bug, is_injected};

use super::database::WatchVersions;
use super::keyspace::Keyspace;

/// A list with more keys is dropped. It then has about 20 MiB.
const KEYS_MAX: usize = 500_000;

/// The list counts towards `maxmemory`, and each eviction adds to it. So it may have one key for this many bytes, about 4 % of them.
const MAXMEMORY_PER_KEY: usize = 1000;

/// A snapshot omits a list with more keys, because it encodes the list in one step.
const SAVED_KEYS_MAX: usize = 100_000;

/// The versions of deleted keys, by database and hash.
type DeletedKeys = BTreeMap<(usize, u64), u64>;

/// See the module.
#[derive(Debug, Default)]
pub(crate) struct Deletions {
    list: OnceLock<Box<List>>,
    /// The keyspace version before each fork, by the first term of its timeline. A snapshot below cluster version 9 lacks them.
    pub(crate) forks: BTreeMap<u64, u64>,
}

#[derive(Debug)]
struct List {
    start_version: u64,
    /// The WATCH versions of each database at the start. A list from a snapshot has none.
    earlier: Vec<WatchVersions>,
    versions: DeletedKeys,
}

impl Deletions {
    /// Notes that a key is gone. For an expired key, `version` is that of its last write.
    #[inline]
    pub(super) fn note(&mut self, db: usize, hash: u64, version: u64, maxmemory: usize) {
        if self.list.get_mut().is_some() {
            self.add(db, hash, version, maxmemory);
        }
    }

    #[inline(never)]
    fn add(&mut self, db: usize, hash: u64, version: u64, maxmemory: usize) {
        let Some(list) = self.list.get_mut() else { return };
        let last = list.versions.entry((db, hash)).or_default();
        *last = version.max(*last);

        let keys = list.versions.len();
        if keys > KEYS_MAX || (maxmemory > 0 && keys * MAXMEMORY_PER_KEY > maxmemory) {
            self.list.take();
        }
    }
}

impl Keyspace {
    fn deletion_list(&self) -> &List {
        self.deletions.list.get_or_init(|| {
            Box::new(List {
                start_version: self.meta.version,
                earlier: self.databases.iter().map(|database| database.watch_versions.clone()).collect(),
                versions: BTreeMap::new(),
            })
        })
    }

    /// Starts a new list, because writes may just have been lost.
    pub(crate) fn list_deletions(&mut self) {
        self.deletions.list.take();
        self.deletion_list();
    }

    /// The list, unless a flush has removed keys that it lacks.
    fn complete_deletion_list(&self) -> Option<&List> {
        let list = self.deletions.list.get()?;
        self.databases.iter().all(|database| database.flushed_version <= list.start_version).then_some(list)
    }

    /// Starts a new list unless there is a complete one.
    pub(crate) fn keep_listing_deletions(&mut self) {
        if self.complete_deletion_list().is_none() {
            self.list_deletions();
        }
    }

    /// All deletions since the last fork, for a snapshot.
    pub(super) fn deletions_since_fork(&self) -> Option<&DeletedKeys> {
        let (_, fork_version) = self.deletions.forks.last_key_value()?;
        let list = self.complete_deletion_list()?;
        (list.start_version == *fork_version && list.versions.len() <= SAVED_KEYS_MAX)
            .then_some(&list.versions)
    }

    /// Takes the forks and the result of [`Self::deletions_since_fork`] from a snapshot.
    pub(crate) fn restore_deletions(&mut self, forks: BTreeMap<u64, u64>, deleted: Option<DeletedKeys>) {
        if let Some(((_, &start_version), versions)) = forks.last_key_value().zip(deleted) {
            self.deletions.list = Box::new(List { start_version, earlier: Vec::new(), versions }).into();
            self.databases.iter_mut().for_each(|database| database.flushed_version = start_version);
        }
        self.deletions.forks = forks;
    }

    /// An upper bound on the version of a key's last write. The key may have been flushed later, or may have migrated.
    pub(crate) fn last_write_of(&self, db: usize, key: &[u8]) -> u64 {
        let list = self.deletion_list();
        let database = &self.databases[db];
        let hash = self.hash(key);

        let of_bucket = database.watch_versions.last(hash);
        let at_start = list.earlier.get(db).map_or(of_bucket.min(list.start_version), |it| it.last(hash));
        let version = match database.table.get(hash, key) {
            Some(record) => record.version(),
            None if is_injected(Bug::ReplayMissesDeletions) => 0,
            // A flush lists no keys, but the buckets have their creation.
            None if database.flushed_version > list.start_version => of_bucket,
            None => list.versions.get(&(db, hash)).copied().unwrap_or(at_start),
        };
        version.max(database.swapped_version)
    }
}
