//! Shared locks: the commands of pipelines over several logs, prepared here and waiting for their commit
//! record (R130 to R134).
//!
//! Shared locks never conflict with each other. They conflict with exclusive locks and with every other
//! command on their keys. Keys expire and are evicted as usual, because the prepared commands run at this
//! log's own time (R133).

use std::ops::Range;
use std::sync::Arc;

use quorate_inject::inject;
use xxhash_rust::xxh3::xxh3_64;

use super::txn_locks::{LockScope, TxnId, TxnLock, TxnLocks};
use crate::state::sharding::slot::slot;

/// The position of the slot in a key's fingerprint.
const SLOT_SHIFT: u32 = 48;

/// Stands for a key in a shared lock. Fingerprints sort by slot. A collision only causes a needless conflict.
pub(crate) fn fingerprint(key: &[u8]) -> u64 {
    (u64::from(slot(key)) << SLOT_SHIFT) | (xxh3_64(key) >> (u64::BITS - SLOT_SHIFT))
}

/// The commands under one shared lock.
#[derive(Debug, PartialEq, Eq)]
pub(crate) struct PreparedCommands {
    /// The commands, encoded as a batch.
    pub(crate) payload: Vec<u8>,
    /// The fingerprints of their keys, sorted.
    pub(crate) keys: Vec<u64>,
}

impl PreparedCommands {
    pub(crate) fn new(payload: Vec<u8>, mut keys: Vec<u64>) -> Self {
        keys.sort_unstable();
        keys.dedup();
        Self { payload, keys }
    }

    pub(crate) fn bytes(&self) -> usize {
        self.payload.len() + size_of_val(&self.keys[..])
    }

    fn has_key(&self, key: &[u8]) -> bool {
        self.keys.binary_search(&fingerprint(key)).is_ok()
    }

    fn has_key_in(&self, slots: &Range<u16>) -> bool {
        let before = |slot: u16| self.keys.partition_point(|key| key >> SLOT_SHIFT < u64::from(slot));
        before(slots.start) < before(slots.end)
    }

    /// Whether an exclusive lock or a reservation covers one of the keys.
    pub(in crate::state) fn overlaps(&self, scope: &LockScope) -> bool {
        scope.whole
            || scope.slots.as_ref().is_some_and(|slots| self.has_key_in(slots))
            || scope.keys.iter().any(|key| self.has_key(key))
    }
}

impl TxnLocks {
    /// The transactions that have a shared lock on a key.
    pub(crate) fn shared_holders(&self, key: &[u8]) -> impl Iterator<Item = TxnId> {
        // Computed at most once, and not at all without shared locks.
        let mut cached = None;
        self.by_tid.iter().filter_map(move |(tid, lock)| {
            let keys = &lock.prepared.as_ref()?.keys;
            let wanted = cached.get_or_insert_with(|| fingerprint(key));
            keys.binary_search(wanted).is_ok().then_some(*tid)
        })
    }

    /// Whether a key has an exclusive or a shared lock. Commands on it must wait.
    pub(crate) fn is_in_use(&self, key: &[u8]) -> bool {
        self.is_locked(key) || self.has_shared_lock(key)
    }

    fn has_shared_lock(&self, key: &[u8]) -> bool {
        let Some(_holder) = self.shared_holders(key).next() else { return false };
        inject!(SharedLockIgnored => return false);
        true
    }

    /// Grants a shared lock, unless one of the keys has an exclusive lock or is reserved for a command or
    /// transaction that waits (R132).
    pub(crate) fn acquire_shared(&mut self, tid: TxnId, prepared: PreparedCommands, now_ms: u64) -> bool {
        self.expire_reservations(now_ms);
        if self.has_exclusive_lock_on(&prepared) || self.has_reservation_on(&prepared) {
            return false;
        }
        self.insert_shared(tid, prepared, now_ms)
    }

    fn has_exclusive_lock_on(&self, prepared: &PreparedCommands) -> bool {
        inject!(SharedLockIgnoresExclusive => return false);
        self.by_tid.values().any(|lock| prepared.overlaps(&lock.scope))
    }

    /// Whether a command or transaction waits for one of the keys. Shared locks overlap in time, so it would
    /// starve if further ones were granted.
    fn has_reservation_on(&self, prepared: &PreparedCommands) -> bool {
        inject!(SharedLocksStarveCommands => return false);
        self.reservations.values().any(|reservation| prepared.overlaps(&reservation.scope))
    }

    /// Adds a shared lock. Its coordinator is log 0.
    pub(crate) fn insert_shared(&mut self, tid: TxnId, prepared: PreparedCommands, since_ms: u64) -> bool {
        debug_assert!(prepared.keys.is_sorted(), "conflicts are found by binary search");
        let prepared = Some(Arc::new(prepared));
        self.insert_lock(
            tid,
            TxnLock { since_ms, first_attempt_ms: since_ms, prepared, ..TxnLock::default() },
        )
    }
}
