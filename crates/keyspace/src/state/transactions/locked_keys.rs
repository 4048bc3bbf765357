//! Acquiring and releasing transaction locks. Expiry, timers and blocked clients skip a locked key, and are
//! checked again when it is released (R29).

use quorate_data::value::Value;
use quorate_inject::inject;

use super::shared_locks::PreparedCommands;
use super::txn_locks::{LockScope, TxnId};
use crate::state::keyspace::Keyspace;
use crate::state::observers::psync_journal::JournalEvent;
use crate::state::storage::changes::Effect;
use crate::state::storage::database::Database;

/// The digest tells the events of `Effect::TxnLock` apart by these numbers.
const GRANTED: usize = 0;
const REFUSED: usize = 1;
const DECIDED: usize = 2;

/// The participant shards of a transaction, each with its encoded writes.
pub type ParticipantWrites<'a> = Vec<(u64, &'a [u8])>;

impl Keyspace {
    /// Whether any cross-shard transaction has a lock in this shard.
    #[must_use]
    pub fn has_txn_locks(&self) -> bool {
        !self.txn_locks.is_empty()
    }

    /// Whether a transaction has locked this key.
    #[must_use]
    pub fn is_key_locked(&self, key: &[u8]) -> bool {
        self.txn_locks.is_in_use(key)
    }

    /// The transactions that have locked a key.
    pub fn lock_holders(&self, key: &[u8]) -> impl Iterator<Item = TxnId> {
        self.txn_locks.holder(key).into_iter().chain(self.txn_locks.shared_holders(key))
    }

    /// Whether a transaction can acquire no more locks here: it is aborted or committed, or its gateway node
    /// has restarted.
    #[must_use]
    pub fn is_decided(&self, tid: TxnId) -> bool {
        self.txn_locks.is_decided(tid)
            || self.gateway_cursor(tid.node).is_some_and(|origin| tid.start < origin.start)
    }

    /// Whether this transaction has a lock in this shard.
    #[must_use]
    pub fn is_locked_by(&self, tid: TxnId) -> bool {
        self.txn_locks.by_tid.contains_key(&tid)
    }

    /// Whether an earlier start of this gateway node has a lock or an unconfirmed commit record here. The
    /// node's next batch shows that the earlier start is over (R27).
    #[must_use]
    pub fn has_txns_before(&self, node: u64, start: u64) -> bool {
        let earlier = TxnId { node, start: 0, n: 0 }..TxnId { node, start, n: 0 };
        let has_lock = self.txn_locks.by_tid.range(earlier.clone()).next().is_some();
        has_lock || self.txn_locks.commit_records.range(earlier).any(|(_, record)| !record.is_confirmed)
    }

    /// A counter that increases with every lock release, so that callers know when to retry a locked key. It
    /// restarts with each keyspace.
    #[must_use]
    pub fn lock_releases(&self) -> u64 {
        self.txn_locks.releases
    }

    /// The log time, in milliseconds, until the last reservation for a refused transaction or command expires
    /// (R33).
    #[must_use]
    pub fn reserved_ms(&self) -> u64 {
        self.txn_locks
            .reservations
            .values()
            .map(|reservation| reservation.until_ms.saturating_sub(self.time_ms()))
            .max()
            .unwrap_or(0)
    }

    /// The transactions that have had a lock here since before this log time, each with its coordinator
    /// shard.
    #[must_use]
    pub fn stale_locks(&self, before_ms: u64) -> Vec<(TxnId, u64)> {
        let overdue = self.txn_locks.by_tid.iter().filter(|(_, lock)| lock.since_ms < before_ms);
        overdue.map(|(tid, lock)| (*tid, lock.coordinator)).collect()
    }

    /// The commit record of a transaction that this shard coordinates: its commit time, and the writes of the
    /// participants that are not known to have committed.
    #[must_use]
    pub fn commit_record(&self, tid: TxnId) -> Option<(u64, ParticipantWrites<'_>)> {
        let commit_record = self.txn_locks.commit_records.get(&tid)?;
        let participants =
            commit_record.participants.iter().map(|(shard, steps)| (*shard, &steps[..])).collect();
        Some((commit_record.time_ms, participants))
    }

    /// The transactions with a commit record here, each with the participants that are not known to have
    /// committed. An empty list means that only the confirmation of the gateway node is missing.
    #[must_use]
    pub fn unresolved_commits(&self) -> Vec<(TxnId, Vec<u64>)> {
        let commit_records = self.txn_locks.commit_records.iter();
        commit_records
            .map(|(tid, commit_record)| (*tid, commit_record.participants.keys().copied().collect()))
            .collect()
    }

    /// Acquires more locks for a transaction. Returns false if they are refused.
    pub(crate) fn acquire_locks(
        &mut self,
        tid: TxnId,
        coordinator_and_age: (u64, u64),
        scope: LockScope,
    ) -> bool {
        let now_ms = self.time_ms();
        self.txn_locks.expire_reservations(now_ms);
        if !self.txn_locks.acquire(tid, coordinator_and_age, scope.clone(), now_ms) {
            self.record_effect(Effect::TxnLock, REFUSED, tid.n);
            return false;
        }

        self.record_change(Effect::TxnLock, GRANTED, tid.n);
        if let Some(journal) = self.journal() {
            journal.event(JournalEvent::Locked(tid));
        }
        // The rest of the current entry must check for lock conflicts.
        self.blocked.force_recheck();
        self.suspend_expiry_of(&scope);
        true
    }

    /// Keeps locked keys from expiring. Otherwise the transaction would commit writes that were computed from
    /// a value that is gone (R29).
    fn suspend_expiry_of(&mut self, scope: &LockScope) {
        inject!(LockedKeyExpires => return self.for_locked_keys(scope, Database::resume_expiry));
        self.for_locked_keys(scope, Database::suspend_expiry);
    }

    /// Acquires a shared lock for a transaction. Returns false if it is refused.
    pub(crate) fn acquire_shared_lock(&mut self, tid: TxnId, prepared: PreparedCommands) -> bool {
        let is_granted = self.txn_locks.acquire_shared(tid, prepared, self.meta.time_ms);
        if is_granted {
            self.record_change(Effect::TxnLock, GRANTED, tid.n);
            self.blocked.force_recheck();
        }
        is_granted
    }

    /// Applies a function to the expiry index entries of locked keys, and has their timers recomputed.
    fn for_locked_keys(&mut self, scope: &LockScope, with_expiry: fn(&mut Database, u64, &[u8])) {
        for db in 0..self.databases() {
            if self.databases[db].table.is_empty() {
                continue;
            }
            for key in &scope.keys {
                let hash = self.hash(key);
                let Some(record) = self.databases[db].table.get(hash, key) else { continue };
                if matches!(record.value, Value::Queue(_) | Value::Stream(_)) {
                    self.timers.changed(db, key);
                }
                if record.expire_at_ms() != 0 {
                    with_expiry(&mut self.databases[db], hash, key);
                }
            }
        }
    }

    /// Releases the locks of a transaction. Returns false if it has none.
    pub(crate) fn release_locks(&mut self, tid: TxnId) -> bool {
        let was_suspended = self.timers_suspended();
        let Some(lock) = self.txn_locks.release(tid, self.time_ms()) else { return false };
        self.record_change(Effect::TxnUnlock, 0, tid.n);

        // Expiry, blocked clients and timers have skipped the keys, and nothing else would check them (R29).
        self.for_locked_keys(&lock.scope, Database::resume_expiry);
        self.expire_members();
        self.signal_clients_blocked_on(&lock.scope);
        if lock.scope.whole || lock.scope.slots.is_some() {
            self.timers.resume(self.time_ms());
        }
        if was_suspended && !self.timers_suspended() {
            self.resume_timers();
        }
        self.signal_skipped_clients();
        true
    }

    /// Has the clients that are blocked on the named keys of `scope` checked again, in all databases.
    fn signal_clients_blocked_on(&mut self, scope: &LockScope) {
        if self.blocked.is_empty() {
            return;
        }
        for key in &scope.keys {
            for db in 0..self.databases() {
                self.blocked.signal(db, key, false);
            }
        }
    }

    /// Has the blocked clients checked again that any lock has kept from being served.
    fn signal_skipped_clients(&mut self) {
        for number in std::mem::take(&mut self.txn_locks.skipped_clients) {
            let Some(client) = self.blocked.get(number) else { continue };
            for key in client.keys().iter() {
                self.blocked.signal(client.db, key, false);
            }
        }
    }

    /// Records in the digest that the outcome of a transaction has changed.
    pub(crate) fn record_txn_outcome(&mut self, tid: TxnId) {
        self.record_change(Effect::TxnLock, DECIDED, tid.n);
    }

    /// Releases the locks of an attempt that did not commit. The keys are reserved, so that its retry comes
    /// before younger transactions.
    pub(crate) fn release_for_retry(&mut self, tid: TxnId) {
        let lock = self.txn_locks.by_tid.get(&tid).cloned();
        self.release_locks(tid);
        if let Some(lock) = lock {
            let owner = (lock.first_attempt_ms, tid.node, tid.start);
            self.txn_locks.reserve(owner, lock.scope, self.meta.time_ms);
        }
    }

    /// Removes all locked keys from the expiry index, after a restore.
    pub(crate) fn suspend_locked_expiries(&mut self) {
        let locked = self.txn_locks.by_tid.values().flat_map(|lock| &lock.scope.keys);
        let locked: Vec<_> = locked.map(|key| (self.hash(key), key.clone())).collect();
        for (hash, key) in &locked {
            for database in &mut self.databases {
                database.suspend_expiry(*hash, key);
            }
        }
    }

    /// Whether expiry and timers are suspended, because the whole shard, a slot range or the target key of a
    /// capture is locked, or because the cluster loads its first copy as a region.
    pub(crate) fn timers_suspended(&self) -> bool {
        self.is_joining() || self.has_lock_that_suspends_timers()
    }

    fn has_lock_that_suspends_timers(&self) -> bool {
        if self.txn_locks.is_empty() {
            return false;
        }
        inject!(LockedKeyExpires => return false);
        self.txn_locks.has_wide_lock() || self.is_capture_locked()
    }

    /// Whether the target key of a capture is locked.
    pub(crate) fn is_capture_locked(&self) -> bool {
        self.events.cdc.captures.iter().any(|capture| self.txn_locks.is_locked(&capture.key))
    }
}
