//! One numbered database: its hash table, its expiry index, and the versions that WATCH needs for missing
//! keys.

use std::collections::BTreeSet;
use std::ops::Bound;
use std::sync::Arc;

use quorate_data::value::Value;

use super::member_ttl::MemberExpiries;
use crate::state::keyspace::is_past;
use crate::state::observers::changed_keys::ChangedKeys;
use crate::state::sharding::shard_counts::ShardCounts;
use crate::state::storage::table::{Location, Record, Table};

/// The first expiry time if no key has a TTL.
pub(crate) const NEVER_MS: u64 = u64::MAX;

/// One numbered database.
#[derive(Debug)]
pub(crate) struct Database {
    pub(crate) table: Table,
    /// The expiry index: (expiry time, hash) of every key with a TTL.
    expiry_index: BTreeSet<(u64, u64)>,
    /// The sum of its expiry times.
    expiry_sum_ms: u128,
    /// The earliest expiry time, or [`NEVER_MS`]. It is cached because every entry checks it.
    first_expiry_ms: u64,
    /// The expiry index for member TTLs.
    pub(crate) member_expiries: MemberExpiries,
    pub(crate) watch_versions: WatchVersions,
    /// The keyspace version at which SWAPDB last gave these contents their database number.
    pub(crate) swapped_version: u64,
    /// An upper bound on the version at which all keys were last removed at once; not replicated.
    pub(crate) flushed_version: u64,
    /// The number of keys of type lock.
    pub(crate) locks: usize,
    pub(in crate::state) shard_counts: ShardCounts,
    pub(in crate::state) changed_keys: ChangedKeys,
}

impl Database {
    pub(crate) fn new() -> Self {
        Self {
            table: Table::new(),
            expiry_index: BTreeSet::new(),
            expiry_sum_ms: 0,
            first_expiry_ms: NEVER_MS,
            member_expiries: MemberExpiries::default(),
            watch_versions: WatchVersions::default(),
            swapped_version: 0,
            flushed_version: 0,
            locks: 0,
            shard_counts: ShardCounts::default(),
            changed_keys: ChangedKeys::default(),
        }
    }

    /// The earliest expiry time, or [`NEVER_MS`].
    pub(crate) fn first_expiry_ms(&self) -> u64 {
        self.first_expiry_ms
    }

    /// The earliest time after `time_ms` at which a key may disappear, by its own TTL or by that of its last
    /// member.
    pub(crate) fn first_expiry_after(&self, time_ms: u64) -> Option<u64> {
        self.first_of_keys_after(time_ms).into_iter().chain(self.member_expiries.first_after(time_ms)).min()
    }

    /// Reschedules the member expiry check for the keys with this hash, except those that have expired by
    /// `time_ms`.
    #[cold]
    pub(crate) fn reschedule_member_expiry(&mut self, hash: u64, time_ms: u64) {
        let mut member_expiries = std::mem::take(&mut self.member_expiries);
        if member_expiries.cancel(hash).is_some() {
            let live = self.same_hash(hash).filter(|record| !is_past(record.expire_at_ms(), time_ms));
            live.for_each(|record| member_expiries.track(hash, &record.value));
        }
        self.member_expiries = member_expiries;
    }

    fn first_of_keys_after(&self, time_ms: u64) -> Option<u64> {
        if self.first_expiry_ms > time_ms {
            return (self.first_expiry_ms != NEVER_MS).then_some(self.first_expiry_ms);
        }
        self.expiry_index.range((time_ms.saturating_add(1), 0)..).next().map(|&(expiry_ms, _)| expiry_ms)
    }

    /// The number of keys with a TTL.
    pub(crate) fn expiry_count(&self) -> usize {
        self.expiry_index.len()
    }

    /// The mean expiry time of the keys with a TTL, or 0.
    pub(crate) fn mean_expiry_ms(&self) -> u64 {
        self.expiry_sum_ms.checked_div(self.expiry_index.len() as u128).unwrap_or(0) as u64
    }

    /// The number of keys that have expired by `time_ms` and are not reclaimed yet. The cost is linear in the
    /// result.
    pub(crate) fn expired_count(&self, time_ms: u64) -> usize {
        if self.first_expiry_ms > time_ms {
            return 0;
        }
        self.expiry_index.range(..=(time_ms, u64::MAX)).count()
    }

    /// The first (expiry time, hash).
    pub(crate) fn first_expiry(&self) -> Option<(u64, u64)> {
        self.expiry_index.first().copied()
    }

    /// The last (expiry time, hash).
    pub(crate) fn last_expiry(&self) -> Option<(u64, u64)> {
        self.expiry_index.last().copied()
    }

    /// The first (expiry time, hash) after `other`, or the first of all.
    pub(crate) fn expiry_after(&self, other: Option<(u64, u64)>) -> Option<(u64, u64)> {
        let from = other.map_or(Bound::Unbounded, Bound::Excluded);
        self.expiry_index.range((from, Bound::Unbounded)).next().copied()
    }

    /// Every (expiry time, hash) starting at `from`.
    pub(crate) fn expiries_from(&self, from: (u64, u64)) -> impl Iterator<Item = (u64, u64)> {
        self.expiry_index.range(from..).copied()
    }

    /// Adds a record whose key is absent.
    pub(crate) fn insert(&mut self, hash: u64, record: Record) {
        self.index(record.expire_at_ms(), hash);
        self.locks += usize::from(matches!(record.value, Value::Lock(_)));
        self.member_expiries.track(hash, &record.value);
        self.shard_counts.add(hash, record.key.as_bytes(), 1);
        self.changed_keys.changed(hash, &record);
        self.table.insert(hash, record);
    }

    /// Removes a record and returns it.
    pub(crate) fn remove(&mut self, hash: u64, key: &[u8]) -> Option<Record> {
        let record = self.table.remove(hash, key)?;
        self.shard_counts.add(hash, key, -1);
        self.changed_keys.removed(hash, key, &record.value, self.table.len());
        self.unindex(record.expire_at_ms(), hash);
        if !self.member_expiries.is_empty() {
            self.reschedule_member_expiry(hash, 0);
        }
        self.locks -= usize::from(matches!(record.value, Value::Lock(_)));
        Some(record)
    }

    /// Sets the expiry time of the record at `place`; 0 means no TTL.
    pub(crate) fn set_expiry(&mut self, hash: u64, place: Location, expire_at_ms: u64) {
        let record = self.table.at_mut(place);
        let old_ms = record.stamp.set_expire_at_ms(expire_at_ms);
        if old_ms != expire_at_ms {
            self.changed_keys.expiry_changed(hash, record, old_ms);
            self.unindex(old_ms, hash);
            self.index(expire_at_ms, hash);
        }
    }

    /// Removes a locked key from the expiry index, so that it is not reclaimed. The record keeps its expiry
    /// time.
    pub(crate) fn suspend_expiry(&mut self, hash: u64, key: &[u8]) {
        if let Some(record) = self.table.get(hash, key) {
            self.changed_keys.expiry_changed(hash, record, record.expire_at_ms());
            if self.expiry_index.remove(&(record.expire_at_ms(), hash)) {
                self.expiry_sum_ms -= u128::from(record.expire_at_ms());
            }
            self.first_expiry_ms = self.expiry_index.first().map_or(NEVER_MS, |&(expiry_ms, _)| expiry_ms);
        }
    }

    /// The inverse of [`Self::suspend_expiry`].
    pub(crate) fn resume_expiry(&mut self, hash: u64, key: &[u8]) {
        if let Some(record) = self.table.get(hash, key) {
            self.changed_keys.expiry_changed(hash, record, record.expire_at_ms());
            self.index(record.expire_at_ms(), hash);
        }
    }

    /// The version at which an existing key last changed under this database number, for WATCH (R16).
    pub(crate) fn version_of(&self, record: &Record) -> u64 {
        record.watched_version().max(self.swapped_version)
    }

    /// Called before all keys leave at once. Any of them may have arrived by SWAPDB, which records no version
    /// for single keys.
    fn invalidate_swapped(&mut self) {
        if self.swapped_version > 0 {
            self.watch_versions.record_all(self.swapped_version);
        }
    }

    /// Takes all keys and the expiry index. The WATCH versions stay.
    pub(crate) fn take_contents(&mut self) -> (Table, BTreeSet<(u64, u64)>) {
        self.invalidate_swapped();
        (self.first_expiry_ms, self.expiry_sum_ms, self.locks) = (NEVER_MS, 0, 0);
        self.shard_counts.clear();
        self.changed_keys = ChangedKeys::default();
        self.member_expiries = MemberExpiries::default();
        (std::mem::take(&mut self.table), std::mem::take(&mut self.expiry_index))
    }

    /// Records that this database was swapped with `other` at `version`.
    pub(crate) fn swapped(&mut self, other: &mut Self, version: u64) {
        for database in [&mut *self, &mut *other] {
            database.invalidate_swapped();
            database.swapped_version = version;
            database.changed_keys = ChangedKeys::default();
        }
        // Both histories now apply to each database number.
        self.watch_versions.merge(&mut other.watch_versions);
    }

    fn index(&mut self, expire_at_ms: u64, hash: u64) {
        if expire_at_ms != 0 && self.expiry_index.insert((expire_at_ms, hash)) {
            self.expiry_sum_ms += u128::from(expire_at_ms);
            self.first_expiry_ms = self.first_expiry_ms.min(expire_at_ms);
        }
    }

    /// Removes an entry of the expiry index, unless another key has the same hash and expiry time.
    fn unindex(&mut self, expire_at_ms: u64, hash: u64) {
        if expire_at_ms == 0 || self.same_hash(hash).any(|record| record.expire_at_ms() == expire_at_ms) {
            return;
        }
        if self.expiry_index.remove(&(expire_at_ms, hash)) {
            self.expiry_sum_ms -= u128::from(expire_at_ms);
        }
        if expire_at_ms == self.first_expiry_ms {
            self.first_expiry_ms = self.expiry_index.first().map_or(NEVER_MS, |&(expiry_ms, _)| expiry_ms);
        }
    }

    /// The records whose keys have this hash: nearly always one.
    pub(crate) fn same_hash(&self, hash: u64) -> impl Iterator<Item = &Record> {
        self.table.iter_from(hash).take_while(move |(h, _)| *h == hash).map(|(_, record)| record)
    }
}

/// The versions at which keys were created or deleted, for WATCH on a missing key (R16). A key that was
/// created and then flushed with its database leaves no other evidence.
///
/// There is a fixed number of buckets, chosen by hash. Each holds the highest version at which one of its
/// keys was created or deleted. Keys that share a bucket can abort a transaction needlessly, with a
/// probability of 1 in 65,536 for each key created or deleted since the WATCH. A real conflict is never
/// missed.
#[derive(Clone, Debug, Default)]
pub(crate) struct WatchVersions {
    /// Empty, or [`WATCH_BUCKETS`] versions.
    own: Vec<u64>,
    /// Replaces `own` while clones share the versions. With a single `Arc`, each new key would pay a cache
    /// miss to check the reference count.
    shared: Option<Arc<Vec<u64>>>,
}

/// The bucket of a hash. It uses the high bits, because the low bits are always zero.
fn bucket(hash: u64) -> usize {
    (hash >> 48) as usize % WATCH_BUCKETS
}

/// The number of buckets.
pub(crate) const WATCH_BUCKETS: usize = 1 << 16;

impl WatchVersions {
    /// Records that a key with this hash was created or deleted at `version`.
    pub(crate) fn record(&mut self, hash: u64, version: u64) {
        let last = &mut self.versions_mut()[bucket(hash)];
        *last = version.max(*last);
    }

    /// Restores a value of [`Self::last`], for rollback.
    pub(crate) fn reset(&mut self, hash: u64, version: u64) {
        self.versions_mut()[bucket(hash)] = version;
    }

    /// An upper bound on the version at which a key with this hash was last created or deleted.
    pub(crate) fn last(&self, hash: u64) -> u64 {
        self.versions().get(bucket(hash)).copied().unwrap_or(0)
    }

    /// Records that any key may have been created or deleted at `version`.
    pub(in crate::state) fn record_all(&mut self, version: u64) {
        self.versions_mut().iter_mut().for_each(|last| *last = version.max(*last));
    }

    /// Sets each bucket of both to the higher of the two versions.
    fn merge(&mut self, other: &mut Self) {
        if self.versions().is_empty() && other.versions().is_empty() {
            return;
        }
        for (last, others) in self.versions_mut().iter_mut().zip(other.versions_mut().iter()) {
            *last = (*last).max(*others);
        }
        self.share();
        other.clone_from(self);
    }

    /// Makes clones cost only a pointer, until the next change.
    pub(crate) fn share(&mut self) {
        if !self.own.is_empty() {
            self.shared = Some(Arc::new(std::mem::take(&mut self.own)));
        }
    }

    /// Sets a bucket from a snapshot. Returns false if there is no such bucket.
    pub(crate) fn restore(&mut self, place: u64, version: u64) -> bool {
        let versions = self.versions_mut();
        let place = usize::try_from(place).ok().and_then(|place| versions.get_mut(place));
        place.map(|place| *place = version).is_some()
    }

    fn versions_mut(&mut self) -> &mut Vec<u64> {
        if self.own.is_empty() {
            self.own = self.shared.take().map_or_else(|| vec![0; WATCH_BUCKETS], Arc::unwrap_or_clone);
        }
        &mut self.own
    }

    /// All buckets. Empty if the database never had a key.
    pub(crate) fn versions(&self) -> &[u64] {
        self.shared.as_deref().unwrap_or(&self.own)
    }
}
