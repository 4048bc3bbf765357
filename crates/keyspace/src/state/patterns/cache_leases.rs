//! Cache leases (GETLEASE): which client is filling a missing or stale key. Only the holder queries the
//! origin, and an old response cannot overwrite a newer value.
//!
//! Leases are stored apart from the keys, because a missing key must stay missing. Any command that names the
//! key as written ends its lease, even if it changes nothing (R59). Expiry of the key does not (R60).

use std::collections::btree_map::Entry;
use std::collections::{BTreeMap, BTreeSet};

use super::timers::keys_of_database;
use crate::state::requests::bookkeeping::block_bytes;

/// The most leases of one user. A long key counts as one more lease for each [`KEY_BYTES`].
const PER_USER_MAX: usize = 100_000;
const KEY_BYTES: usize = 1024;
/// When all users together reach this limit, only a user with fewer than [`RESERVED`] leases gets another
/// one.
const TOTAL_MAX: usize = 4 * PER_USER_MAX;
const RESERVED: usize = 100;
/// The memory of a lease in both indexes, without their copies of the key.
const LEASE_BYTES: usize = 160;

/// A database and a key.
pub(crate) type DbKey = (usize, Box<[u8]>);

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct CacheLease {
    /// 0 means that no lease is granted before `until_ms`.
    pub(crate) token: u64,
    pub(crate) until_ms: u64,
    /// The user that took the lease. `None` for leases of the nodes themselves, and for those from before
    /// cluster version 7.
    pub(crate) owner: Option<u64>,
}

/// All cache leases of a shard, indexed by key and by expiry time.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) struct CacheLeases {
    by_key: BTreeMap<DbKey, CacheLease>,
    by_expiry: BTreeSet<(u64, DbKey)>,
    /// Each owner's usage, as counted against the limits.
    weights: BTreeMap<Option<u64>, usize>,
    weight: usize,
    /// See [`Self::bytes`].
    bytes: usize,
    /// The undo log, while rollback is possible: the previous lease of each changed key.
    undo_log: Option<Vec<(DbKey, Option<CacheLease>)>>,
    /// The same since the first [`CacheLeases::mark`]. Only a workspace sets marks.
    change_log: Option<Vec<(DbKey, Option<CacheLease>)>>,
}

fn weight(key: &[u8]) -> usize {
    1 + key.len() / KEY_BYTES
}

fn lease_bytes(key: &[u8]) -> usize {
    LEASE_BYTES + 2 * block_bytes(key.len())
}

impl CacheLeases {
    pub(crate) fn is_empty(&self) -> bool {
        self.by_key.is_empty()
    }

    pub(crate) fn len(&self) -> usize {
        self.by_key.len()
    }

    /// Whether the limit that all users share below cluster version 7 is reached.
    pub(crate) fn is_full(&self) -> bool {
        self.by_key.len() >= PER_USER_MAX
    }

    /// The approximate memory of all leases. It is the same on every replica.
    pub(crate) fn bytes(&self) -> usize {
        self.bytes
    }

    /// Whether a lease on this key would exceed the limits for this owner. `share` is the memory for all
    /// leases, if that is limited.
    pub(crate) fn is_full_for(&self, owner: Option<u64>, key: &[u8], share: Option<usize>) -> bool {
        let own = self.weights.get(&owner).copied().unwrap_or(0) + weight(key);
        let exceeds_share = share.is_some_and(|share| self.bytes + lease_bytes(key) > share);
        own > PER_USER_MAX || ((self.weight >= TOTAL_MAX || exceeds_share) && own > RESERVED)
    }

    /// Whether this user has a lease.
    pub(crate) fn has_owner(&self, user: u64) -> bool {
        self.weights.contains_key(&Some(user))
    }

    /// The users that have leases.
    pub(crate) fn owners(&self) -> impl Iterator<Item = u64> {
        self.weights.keys().copied().flatten()
    }

    fn remove(&mut self, place: &DbKey) -> Option<CacheLease> {
        let lease = self.by_key.remove(place)?;
        self.by_expiry.remove(&(lease.until_ms, place.clone()));
        self.weight -= weight(&place.1);
        self.bytes -= lease_bytes(&place.1);
        if let Entry::Occupied(mut own) = self.weights.entry(lease.owner) {
            *own.get_mut() -= weight(&place.1);
            if *own.get() == 0 {
                own.remove();
            }
        }
        Some(lease)
    }

    pub(crate) fn get(&self, db: usize, key: &[u8]) -> Option<CacheLease> {
        // Most keyspaces have no leases, and a lookup copies the key.
        if self.is_empty() { None } else { self.by_key.get(&(db, key.into())).copied() }
    }

    pub(crate) fn put(&mut self, db: usize, key: &[u8], lease: CacheLease) {
        self.end(db, key);
        let place = (db, Box::from(key));
        self.log_change(&place, None);
        self.by_expiry.insert((lease.until_ms, place.clone()));
        self.by_key.insert(place, lease);
        *self.weights.entry(lease.owner).or_default() += weight(key);
        self.weight += weight(key);
        self.bytes += lease_bytes(key);
    }

    /// Ends a lease. Returns false if there was none.
    pub(crate) fn end(&mut self, db: usize, key: &[u8]) -> bool {
        if self.is_empty() {
            return false;
        }
        let place = (db, Box::from(key));
        let ended = self.remove(&place);
        self.log_change(&place, ended);
        ended.is_some()
    }

    fn log_change(&mut self, place: &DbKey, was: Option<CacheLease>) {
        self.undo_log
            .iter_mut()
            .chain(&mut self.change_log)
            .for_each(|notes| notes.push((place.clone(), was)));
    }

    /// Returns a mark for [`CacheLeases::changed_since`].
    pub(crate) fn mark(&mut self) -> usize {
        self.change_log.get_or_insert_default().len()
    }

    /// The keys whose lease has changed or ended since the mark, in order.
    pub(crate) fn changed_since(&self, mark: usize) -> Vec<DbKey> {
        let mut was = BTreeMap::new();
        for (place, lease) in
            self.change_log.as_deref().and_then(|trail| trail.get(mark..)).unwrap_or_default()
        {
            was.entry(place).or_insert(lease.as_ref());
        }
        was.retain(|place, lease| self.by_key.get(*place) != *lease);
        was.into_keys().cloned().collect()
    }

    /// Starts the undo log.
    pub(crate) fn begin_undo(&mut self) {
        self.undo_log = Some(Vec::new());
    }

    /// Ends the undo log, and rolls the changes back if `undone`.
    pub(crate) fn end_undo(&mut self, undone: bool) {
        for ((db, key), lease) in self.undo_log.take().into_iter().flatten().rev().filter(|_| undone) {
            match lease {
                Some(lease) => self.put(db, &key, lease),
                None => drop(self.end(db, &key)),
            }
        }
    }

    /// The keys of a database that have a lease.
    pub(crate) fn places_in(&self, db: usize) -> Vec<DbKey> {
        self.by_key.range(keys_of_database(db)).map(|(place, _)| place.clone()).collect()
    }

    pub(crate) fn end_all(&mut self, db: usize) {
        for place in self.places_in(db) {
            let lease = self.remove(&place);
            self.change_log.iter_mut().for_each(|trail| trail.push((place.clone(), lease)));
        }
    }

    /// The earliest expiry time of a lease whose key is not locked.
    pub(crate) fn first_expiry(&self, is_locked: impl Fn(&[u8]) -> bool) -> Option<u64> {
        self.by_expiry.iter().find(|(_, (_, key))| !is_locked(key)).map(|(until_ms, _)| *until_ms)
    }

    /// Removes one expired lease whose key is not locked, and returns its key.
    pub(crate) fn pop_expired(&mut self, now_ms: u64, is_locked: impl Fn(&[u8]) -> bool) -> Option<DbKey> {
        self.by_expiry.first().filter(|(until_ms, _)| *until_ms <= now_ms)?;
        let mut over = self.by_expiry.iter().take_while(|(until_ms, _)| *until_ms <= now_ms);
        let first = over.find(|(_, (_, key))| !is_locked(key)).cloned()?;
        self.remove(&first.1);
        Some(first.1)
    }

    pub(crate) fn iter(&self) -> impl Iterator<Item = (&DbKey, &CacheLease)> {
        self.by_key.iter()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn leases_end_by_name_database_or_time() {
        let mut leases = CacheLeases::default();
        for (db, key, until_ms) in [(0, "a", 30), (0, "b", 10), (1, "a", 20)] {
            leases.put(db, key.as_bytes(), CacheLease { token: until_ms, until_ms, owner: None });
        }
        leases.put(0, b"a", CacheLease { token: 5, until_ms: 40, owner: Some(2) });
        assert_eq!(
            (leases.first_expiry(|_| false), leases.get(0, b"a").map(|lease| lease.token)),
            (Some(10), Some(5))
        );
        assert_eq!(leases.pop_expired(10, |_| false).map(|(_, key)| key), Some(Box::from(*b"b")));
        assert_eq!(leases.pop_expired(10, |_| false), None);
        assert_eq!((leases.pop_expired(40, |_| true), leases.first_expiry(|key| key == b"a")), (None, None));
        leases.end_all(0);
        assert!(leases.end(1, b"a") && !leases.end(1, b"a"));
        assert_eq!(leases, CacheLeases::default());
    }

    #[test]
    fn changes_since_a_mark_are_reported() {
        let (mut leases, lease) =
            (CacheLeases::default(), CacheLease { token: 1, until_ms: 10, owner: None });
        [(0, b"a"), (0, b"b"), (0, b"c"), (1, b"d")]
            .iter()
            .for_each(|(db, key)| leases.put(*db, *key, lease));
        let first = leases.mark();
        leases.end(0, b"b");
        leases.put(0, b"a", lease);
        let second = leases.mark();
        leases.put(0, b"e", lease);
        leases.end(0, b"f");
        leases.end_all(1);
        let keys = |mark| leases.changed_since(mark).iter().map(|(_, key)| key[0]).collect::<Vec<_>>();
        assert_eq!((keys(first), keys(second)), (b"bed".to_vec(), b"ed".to_vec()));
    }

    #[test]
    fn some_users_cannot_take_the_leases_of_all() {
        let mut leases = CacheLeases::default();
        let key = |user: u8, n: u8| [&[user, n][..], &[0; 999 * KEY_BYTES]].concat();
        for user in 2..6 {
            let owner = Some(u64::from(user));
            for n in 0..100 {
                assert!(!leases.is_full_for(owner, &key(user, n), None));
                leases.put(0, &key(user, n), CacheLease { token: 1, until_ms: 1, owner });
            }
            assert!(leases.is_full_for(owner, b"k", None));
        }
        assert!(!leases.is_full_for(Some(9), b"k", None) && leases.is_full_for(Some(9), &key(9, 0), None));
    }
}
