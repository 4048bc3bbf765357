//! The two-phase commit state of a shard: the locks of cross-shard transactions, and the commit and abort
//! records of those that this shard coordinates (R25 to R39).
//!
//! A transaction locks keys by name, in all databases, or a slot range, or the whole shard. It never waits
//! for a lock: when refused, it releases its locks in all shards and retries. The refused keys are reserved
//! for it, oldest transaction first, so that it does not starve. All of this is a function of the log, and is
//! included in snapshots and digests.

use std::collections::{BTreeMap, BTreeSet};
use std::ops::Range;
use std::sync::Arc;

use quorate_inject::inject;

use super::shared_locks::PreparedCommands;
use crate::state::sharding::slot::slot;

/// Released keys stay reserved at least this long (R33). That covers the commit of one entry on slow disks
/// and networks, since the retry arrives with the next entry.
const RESERVATION_MS: u64 = 100;
/// A transaction that has been retrying for long may need longer to return. Its reservation lasts half of
/// that time, up to this limit.
const RESERVATION_MS_MAX: u64 = 1000;
/// While the log time does not advance, each attempt shortens older reservations by a third of their
/// remaining time, and by at least this.
const ATTEMPT_MS: u64 = 10;
/// The most reservations. The oldest are kept.
const RESERVATIONS_MAX: usize = 256;
/// The most key bytes in one reservation, as counted by [`LockScope::bytes`]. A transaction that needs more
/// reserves the whole shard.
const RESERVATION_BYTES_MAX: usize = 64 << 10;
/// A request for more keys than this reserves all of them, not only the refused ones. Otherwise some other
/// key would always be locked.
const FEW_KEYS: usize = 16;
/// The byte limit for locks and pending participant writes. Beyond it, no further lock is granted (R39).
pub const LOCK_TABLE_BYTES_MAX: usize = 64 << 20;
/// The approximate overhead of one record, without keys and writes.
pub const LOCK_RECORD_BYTES: usize = 128;
/// The node id in the reservation of a single-shard command that hit a lock.
const NO_NODE: u64 = u64::MAX;

/// The id of one attempt of a cross-shard transaction. An id is never reused.
#[derive(
    Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Hash, serde::Serialize, serde::Deserialize,
)]
pub struct TxnId {
    /// The id under which its gateway node sends batches.
    pub node: u64,
    /// The start counter of the gateway node.
    pub start: u64,
    /// The number of the transaction within that start.
    pub n: u64,
}

impl TxnId {
    /// Encodes it as an argument of the two-phase commit commands.
    #[must_use]
    pub fn to_bytes(self) -> [u8; 24] {
        let mut out = [0; 24];
        for (place, word) in out.as_chunks_mut::<8>().0.iter_mut().zip([self.node, self.start, self.n]) {
            place.copy_from_slice(&word.to_le_bytes());
        }
        out
    }

    /// The inverse of [`TxnId::to_bytes`].
    #[must_use]
    pub fn from_bytes(bytes: &[u8]) -> Option<Self> {
        let (words, []) = bytes.as_chunks::<8>() else { return None };
        let [node, start, n] = words.try_into().ok()?;
        let [node, start, n] = [node, start, n].map(u64::from_le_bytes);
        Some(Self { node, start, n })
    }
}

/// A set of key names.
pub(crate) type KeySet = BTreeSet<Arc<[u8]>>;

/// What a lock or a reservation covers: some keys, a slot range or the whole shard. The last two include
/// future keys.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) struct LockScope {
    pub(crate) whole: bool,
    pub(crate) keys: KeySet,
    /// The slots of a migration chunk (R137). Such a lock also covers the slot map, so two of them always
    /// conflict, even if they are empty.
    pub(crate) slots: Option<Range<u16>>,
}

impl LockScope {
    /// Whether it includes a key.
    pub(crate) fn covers(&self, key: &[u8]) -> bool {
        self.whole || self.keys.contains(key) || self.has_slot_of(key)
    }

    fn has_slot_of(&self, key: &[u8]) -> bool {
        self.slots.as_ref().is_some_and(|slots| slots.contains(&slot(key)))
    }

    fn is_empty(&self) -> bool {
        !self.whole && self.keys.is_empty() && self.slots.is_none()
    }

    fn overlaps(&self, other: &Self) -> bool {
        if self.whole || other.whole || self.slots_conflict_with(other) || other.slots_conflict_with(self) {
            return true;
        }
        let (few, many) = if self.keys.len() < other.keys.len() { (self, other) } else { (other, self) };
        few.keys.iter().any(|key| many.keys.contains(key))
    }

    /// Whether it has a slot range, and `other` has one too or a key within it.
    fn slots_conflict_with(&self, other: &Self) -> bool {
        self.slots.is_some() && (other.slots.is_some() || other.keys.iter().any(|key| self.has_slot_of(key)))
    }

    fn is_large(&self) -> bool {
        self.keys.len() > FEW_KEYS
    }

    fn bytes(&self) -> usize {
        self.keys.iter().map(|key| LOCK_RECORD_BYTES + key.len()).sum()
    }
}

/// The locks of one transaction in this shard.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) struct TxnLock {
    /// The coordinator shard, which stores the commit record.
    pub(crate) coordinator: u64,
    /// The log time of its first lock in this shard.
    pub(crate) since_ms: u64,
    /// The time of its first attempt, which is its priority.
    pub(crate) first_attempt_ms: u64,
    pub(crate) scope: LockScope,
    /// The commands of a [shared lock](super::shared_locks). Its scope is empty.
    pub(crate) prepared: Option<Arc<PreparedCommands>>,
}

impl TxnLock {
    fn bytes(&self) -> usize {
        LOCK_RECORD_BYTES + self.scope.bytes() + self.prepared.as_ref().map_or(0, |prepared| prepared.bytes())
    }

    fn overlaps(&self, scope: &LockScope) -> bool {
        self.scope.overlaps(scope) || self.prepared.as_ref().is_some_and(|prepared| prepared.overlaps(scope))
    }
}

/// The commit record of a transaction.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) struct CommitRecord {
    /// The commit time.
    pub(crate) time_ms: u64,
    /// The writes of the participants that are not known to have committed.
    pub(crate) participants: BTreeMap<u64, Vec<u8>>,
    /// The gateway node knows the outcome, or has restarted.
    pub(crate) is_confirmed: bool,
}

impl CommitRecord {
    /// Whether a participant or the gateway node may still ask for the outcome. Without the record, the
    /// answer would be that the transaction is aborted (R27).
    fn is_needed(&self) -> bool {
        inject!(CommitRecordDroppedEarly => return !self.participants.is_empty());
        !self.participants.is_empty() || !self.is_confirmed
    }

    fn bytes(&self) -> usize {
        LOCK_RECORD_BYTES
            + self.participants.values().map(|steps| LOCK_RECORD_BYTES + steps.len()).sum::<usize>()
    }
}

/// The owner of a reservation: the time of its first attempt, its gateway node, and that node's start
/// counter. It is the same for all attempts of a transaction, and an older owner sorts first.
pub(crate) type ReservationId = (u64, u64, u64);

/// Whether the owner of a reservation is a single-shard command.
fn is_of_command((_, node, _): ReservationId) -> bool {
    node == NO_NODE
}

/// The end of a reservation that is made or renewed at `now_ms`.
fn reserved_until((since_ms, ..): ReservationId, now_ms: u64) -> u64 {
    now_ms + (now_ms.saturating_sub(since_ms) / 2).clamp(RESERVATION_MS, RESERVATION_MS_MAX)
}

/// Keys that were refused to a transaction or command, and are reserved for its retry (R33).
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) struct Reservation {
    pub(crate) scope: LockScope,
    /// Younger transactions cannot lock the keys until this time.
    pub(crate) until_ms: u64,
}

/// The locks, reservations, commit records and abort records of one shard.
#[derive(Clone, Debug, Default)]
pub(crate) struct TxnLocks {
    pub(crate) by_tid: BTreeMap<TxnId, TxnLock>,
    by_key: BTreeMap<Arc<[u8]>, TxnId>,
    whole: Option<TxnId>,
    /// The holder of a slot range.
    range: Option<TxnId>,
    pub(crate) reservations: BTreeMap<ReservationId, Reservation>,
    pub(crate) commit_records: BTreeMap<TxnId, CommitRecord>,
    /// The abort records: for each gateway node, the (start, number) up to which transactions can no longer
    /// acquire locks (R26).
    pub(crate) abort_records: BTreeMap<u64, (u64, u64)>,
    /// The numbers of the blocked clients that were skipped because of a lock.
    pub(crate) skipped_clients: BTreeSet<u64>,
    /// The transactions whose prepared commands run after the current command, in order. Empty between
    /// commands.
    pub(crate) scheduled: Vec<TxnId>,
    /// The size of the locks and commit records.
    bytes: usize,
    /// The number of releases since this keyspace was created; not replicated.
    pub(crate) releases: u64,
}

impl TxnLocks {
    /// Whether there are no locks.
    pub(crate) fn is_empty(&self) -> bool {
        self.by_tid.is_empty()
    }

    /// 0 if and only if there are no locks and no reservations.
    pub(crate) fn weight(&self) -> usize {
        self.by_tid.len() | self.reservations.len()
    }

    /// Whether the whole shard is locked.
    pub(crate) fn is_shard_locked(&self) -> bool {
        self.whole.is_some()
    }

    /// Whether a key has an exclusive lock.
    pub(crate) fn is_locked(&self, key: &[u8]) -> bool {
        self.holder(key).is_some()
    }

    /// Whether keys are locked without being named: the whole shard or a slot range.
    pub(crate) fn has_wide_lock(&self) -> bool {
        self.whole.or(self.range).is_some()
    }

    /// Whether a key is locked as a part of the whole shard or of a slot range.
    pub(crate) fn is_under_wide_lock(&self, key: &[u8]) -> bool {
        self.whole.or_else(|| self.range_holder(key)).is_some()
    }

    fn range_holder(&self, key: &[u8]) -> Option<TxnId> {
        let tid = self.range?;
        inject!(MovingRangeIsOpen => return None);
        self.by_tid[&tid].scope.has_slot_of(key).then_some(tid)
    }

    /// The transaction that has locked a key.
    pub(crate) fn holder(&self, key: &[u8]) -> Option<TxnId> {
        self.whole.or_else(|| self.by_key.get(key).copied()).or_else(|| self.range_holder(key))
    }

    /// The approximate memory of the locks and commit records.
    pub(crate) fn bytes(&self) -> usize {
        self.bytes
    }

    /// Whether the byte limit allows more locks (R39).
    pub(crate) fn has_room(&self) -> bool {
        inject!(CommitRecordsUnbounded => return true);
        self.bytes < LOCK_TABLE_BYTES_MAX
    }

    /// Whether a transaction is aborted or already committed, and so can acquire no more locks (R26).
    pub(crate) fn is_decided(&self, tid: TxnId) -> bool {
        self.is_aborted(tid) || self.commit_records.contains_key(&tid)
    }

    /// Whether the abort record of its gateway node covers a transaction.
    fn is_aborted(&self, tid: TxnId) -> bool {
        inject!(PrepareAfterAbort => return false);
        self.abort_records.get(&tid.node).is_some_and(|abort| (tid.start, tid.n) <= *abort)
    }

    /// Records that a transaction without locks here can never acquire any.
    pub(crate) fn record_abort(&mut self, tid: TxnId) {
        let abort = self.abort_records.entry(tid.node).or_default();
        *abort = (tid.start, tid.n).max(*abort);
    }

    /// Grants all requested locks, or else reserves the refused keys and returns false.
    pub(crate) fn acquire(
        &mut self,
        tid: TxnId,
        (coordinator, first_attempt_ms): (u64, u64),
        scope: LockScope,
        now_ms: u64,
    ) -> bool {
        let me = (first_attempt_ms, tid.node, tid.start);
        let refused = self.locked_by_others(tid, &scope);
        let is_shard_taken = self.whole.is_some_and(|holder| holder != tid);
        let is_unlocked = refused.is_empty() && !is_shard_taken;
        if is_unlocked {
            self.age_reservations_if_stalled(me, &scope, now_ms);
        }

        // All locks or none, so that a transaction never waits with a part of them (R32).
        if !is_unlocked || self.is_reserved_for_older(me, &scope, now_ms) {
            let reserves_all = refused.is_empty() || scope.is_large();
            self.reserve(me, if reserves_all { scope } else { refused }, now_ms);
            return false;
        }

        self.reservations.remove(&me);
        let new_lock = TxnLock { coordinator, since_ms: now_ms, first_attempt_ms, ..TxnLock::default() };
        self.grant(tid, new_lock, scope);
        true
    }

    /// The part of `scope` that conflicts with other locks, except for keys under a lock on the whole shard.
    /// A conflict of a slot range counts as one of the whole shard.
    fn locked_by_others(&self, tid: TxnId, scope: &LockScope) -> LockScope {
        let is_wide = scope.whole || scope.slots.is_some();
        let whole =
            is_wide && self.by_tid.iter().any(|(holder, lock)| *holder != tid && lock.overlaps(scope));

        let is_taken = |key: &[u8]| {
            let holder = self.by_key.get(key).copied().or_else(|| self.range_holder(key));
            holder.is_some_and(|holder| holder != tid) || self.shared_holders(key).next().is_some()
        };
        let mut refused = LockScope { whole, ..LockScope::default() };
        refused.keys.extend(scope.keys.iter().filter(|key| is_taken(key)).cloned());
        refused
    }

    /// Shortens the older reservations on `scope`, if the log time has not advanced since the last attempt of
    /// `me`. That happens while the leader's clock is behind it, and they would not expire meanwhile.
    fn age_reservations_if_stalled(&mut self, me: ReservationId, scope: &LockScope, now_ms: u64) {
        let is_stalled =
            self.reservations.get(&me).is_some_and(|own| own.until_ms == reserved_until(me, now_ms));
        if !is_stalled {
            return;
        }

        for (_, older) in self.reservations.range_mut(..me) {
            if older.scope.overlaps(scope) {
                let remaining_ms = older.until_ms.saturating_sub(now_ms);
                older.until_ms = older.until_ms.saturating_sub(ATTEMPT_MS.max(remaining_ms / 3));
            }
        }
        // Drop them now, or this transaction's own release would renew them.
        self.expire_reservations(now_ms);
    }

    /// Whether a part of `scope` is reserved for a transaction or command that is older than `me` (R33).
    fn is_reserved_for_older(&self, me: ReservationId, scope: &LockScope, now_ms: u64) -> bool {
        inject!(LockGrantedOutOfOrder => return false);
        self.reservations.iter().any(|(owner, reservation)| {
            *owner < me && now_ms <= reservation.until_ms && reservation.scope.overlaps(scope)
        })
    }

    /// Adds `scope` to the lock of a transaction, which starts as `new_lock` if it has none.
    fn grant(&mut self, tid: TxnId, new_lock: TxnLock, scope: LockScope) {
        debug_assert!(self.whole.is_none_or(|holder| holder == tid), "a locked shard grants no other lock");
        debug_assert!(
            !scope.whole || self.by_tid.keys().all(|holder| *holder == tid),
            "a shard is locked only if no other transaction has a lock in it"
        );
        let lock = self.by_tid.entry(tid).or_insert_with(|| {
            self.bytes += LOCK_RECORD_BYTES;
            new_lock
        });

        if scope.whole {
            self.whole = Some(tid);
            lock.scope.whole = true;
        }
        if scope.slots.is_some() {
            self.range = Some(tid);
            lock.scope.slots = scope.slots;
        }
        for key in scope.keys {
            if lock.scope.keys.insert(key.clone()) {
                self.bytes += LOCK_RECORD_BYTES + key.len();
                let former = self.by_key.insert(key, tid);
                debug_assert!(former.is_none_or(|holder| holder == tid), "a key has one exclusive holder");
            }
        }
    }

    /// Adds refused keys to a reservation.
    pub(in crate::state) fn reserve(
        &mut self,
        reservation_id: ReservationId,
        refused: LockScope,
        now_ms: u64,
    ) {
        let reservation = self.reservations.entry(reservation_id).or_default();
        reservation.until_ms = reserved_until(reservation_id, now_ms);
        // A slot range is reserved as the whole shard.
        reservation.scope.whole |= refused.whole || refused.slots.is_some();

        let mut bytes = reservation.scope.bytes();
        for key in refused.keys {
            if reservation.scope.keys.contains(&key) {
                continue;
            }
            bytes += LOCK_RECORD_BYTES + key.len();
            if bytes > RESERVATION_BYTES_MAX {
                // A command does not reserve the whole shard, because any other command would end that
                // reservation.
                reservation.scope.whole |= !is_of_command(reservation_id);
                break;
            }
            reservation.scope.keys.insert(key);
        }

        if self.reservations.len() > RESERVATIONS_MAX {
            self.reservations.pop_last();
        }
    }

    /// Reserves keys for a single-shard command that hit a lock, so that it runs before younger transactions.
    pub(crate) fn reserve_for_command(&mut self, mut needed: LockScope, now_ms: u64) {
        if !needed.is_large() {
            needed.keys.retain(|key| self.is_in_use(key));
        }

        let covers_needed = |(owner, reservation): (&ReservationId, &Reservation)| {
            is_of_command(*owner)
                && (reservation.scope.whole || !needed.whole)
                && needed.keys.is_subset(&reservation.scope.keys)
        };
        if !needed.is_empty() && !self.reservations.iter().any(covers_needed) {
            self.reserve((now_ms, NO_NODE, 0), needed, now_ms);
        }
    }

    /// Ends the reservations of a single-shard command that has run. A small command does not end a large
    /// reservation.
    pub(crate) fn command_ran(&mut self, scope: &LockScope) {
        let is_for_it = |reservation: &Reservation| {
            reservation.scope.overlaps(scope) && (scope.is_large() || !reservation.scope.is_large())
        };
        self.reservations.retain(|owner, reservation| !is_of_command(*owner) || !is_for_it(reservation));
    }

    /// Drops the expired reservations whose keys are not locked.
    pub(crate) fn expire_reservations(&mut self, now_ms: u64) {
        let mut reservations = std::mem::take(&mut self.reservations);
        let is_locked = |scope: &LockScope| {
            self.is_shard_locked()
                || (scope.whole && !self.is_empty())
                || scope.keys.iter().any(|key| self.is_in_use(key))
        };
        reservations.retain(|_, reservation| now_ms <= reservation.until_ms || is_locked(&reservation.scope));
        self.reservations = reservations;
    }

    /// Releases and returns the locks of a transaction, and renews the reservations on them.
    pub(crate) fn release(&mut self, tid: TxnId, now_ms: u64) -> Option<TxnLock> {
        let lock = self.by_tid.remove(&tid)?;
        self.bytes -= lock.bytes();
        for key in &lock.scope.keys {
            self.by_key.remove(key);
        }
        self.whole = self.whole.filter(|holder| *holder != tid);
        self.range = self.range.filter(|holder| *holder != tid);

        // Their owners could not have returned earlier, so their time starts at the release (R33).
        for (owner, reservation) in &mut self.reservations {
            if lock.overlaps(&reservation.scope) {
                reservation.until_ms = reserved_until(*owner, now_ms);
            }
        }
        self.releases += 1;
        Some(lock)
    }

    /// Stores a commit record.
    pub(crate) fn record_commit(&mut self, tid: TxnId, commit_record: CommitRecord) {
        self.bytes += commit_record.bytes();
        self.commit_records.insert(tid, commit_record);
    }

    /// Records that these participants have committed or, with no shards, that the gateway node knows the
    /// outcome. The commit record is dropped when both are complete.
    pub(crate) fn acknowledge(&mut self, tid: TxnId, shards: &[u64]) {
        let Some(commit_record) = self.commit_records.get_mut(&tid) else { return };
        self.bytes -= commit_record.bytes();
        commit_record.is_confirmed |= shards.is_empty();
        for shard in shards {
            commit_record.participants.remove(shard);
        }

        if commit_record.is_needed() {
            self.bytes += commit_record.bytes();
        } else {
            self.commit_records.remove(&tid);
        }
    }

    /// Called when a gateway node has restarted. Its earlier starts will neither ask for an outcome (R27) nor
    /// use a reservation.
    pub(crate) fn gateway_restarted(&mut self, node: u64, start: u64) {
        self.reservations.retain(|(_, owner, owner_start), _| *owner != node || *owner_start >= start);

        let earlier = TxnId { node, start: 0, n: 0 }..TxnId { node, start, n: 0 };
        let committed: Vec<TxnId> = self.commit_records.range(earlier).map(|(tid, _)| *tid).collect();
        for tid in committed {
            self.acknowledge(tid, &[]);
        }

        // The keyspace refuses all locks to earlier starts, so their abort record is redundant.
        if self.abort_records.get(&node).is_some_and(|(aborted_start, _)| *aborted_start < start) {
            self.abort_records.remove(&node);
        }
    }

    /// Adds a lock without keys. Returns false if it is inconsistent.
    pub(crate) fn insert_lock(&mut self, tid: TxnId, lock: TxnLock) -> bool {
        self.bytes += lock.bytes();
        let is_free = !lock.scope.whole || self.whole.is_none();
        self.whole = self.whole.or(lock.scope.whole.then_some(tid));
        is_free && lock.scope.keys.is_empty() && self.by_tid.insert(tid, lock).is_none()
    }

    /// Adds a key to a restored lock. Returns false if there is no such lock, or the key is locked already.
    pub(crate) fn restore_key(&mut self, tid: TxnId, key: &[u8]) -> bool {
        let Some(lock) = self.by_tid.get_mut(&tid) else { return false };
        self.bytes += LOCK_RECORD_BYTES + key.len();
        lock.scope.keys.insert(key.into()) && self.by_key.insert(key.into(), tid).is_none()
    }

    /// Adds a slot range to a restored lock. Returns false if there is no such lock, or a range is locked
    /// already.
    pub(crate) fn restore_slots(&mut self, tid: TxnId, slots: Range<u16>) -> bool {
        let Some(lock) = self.by_tid.get_mut(&tid) else { return false };
        lock.scope.slots = Some(slots);
        self.range.replace(tid).is_none()
    }

    /// Appends a chunk of a participant's writes to a restored commit record.
    pub(crate) fn restore_steps(&mut self, tid: TxnId, shard: u64, steps: &[u8]) -> bool {
        let Some(commit_record) = self.commit_records.get_mut(&tid) else { return false };
        self.bytes -= commit_record.bytes();
        commit_record.participants.entry(shard).or_default().extend_from_slice(steps);
        self.bytes += commit_record.bytes();
        true
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn scope(keys: &[&str]) -> LockScope {
        LockScope {
            slots: None,
            whole: keys.is_empty(),
            keys: keys.iter().map(|key| key.as_bytes().into()).collect(),
        }
    }

    fn tid(n: u64) -> TxnId {
        TxnId { node: 1, start: 1, n }
    }

    #[test]
    fn a_tid_survives_as_bytes() {
        let tid = TxnId { node: 1, start: u64::MAX, n: 7 };
        assert_eq!(TxnId::from_bytes(&tid.to_bytes()), Some(tid));
        assert!([0, 8, 23, 25, 32].iter().all(|len| TxnId::from_bytes(&vec![0; *len]).is_none()));
    }

    #[test]
    fn released_keys_go_to_the_oldest_refused_transaction() {
        let mut txn_locks = TxnLocks::default();
        assert!(txn_locks.acquire(tid(1), (0, 5), scope(&["a"]), 10));
        assert!(!txn_locks.acquire(tid(2), (0, 9), scope(&["a", "b"]), 10));
        assert!(!txn_locks.acquire(tid(3), (0, 8), scope(&[]), 10), "the whole shard");
        txn_locks.release(tid(1), 20);
        assert!(
            !txn_locks.acquire(tid(4), (0, 9), scope(&["a"]), 20)
                && !txn_locks.acquire(tid(5), (0, 11), scope(&["c"]), 20)
        );
        assert!(txn_locks.acquire(tid(6), (0, 8), scope(&[]), 30));
        txn_locks.release(tid(6), 31);
        assert!(
            !txn_locks.acquire(tid(7), (0, 12), scope(&["a"]), 31 + RESERVATION_MS),
            "the key is reserved for the older transaction"
        );
        assert!(
            txn_locks.acquire(tid(8), (0, 12), scope(&["a"]), 32 + RESERVATION_MS),
            "the reservation has expired"
        );
        txn_locks.release(tid(8), 32 + RESERVATION_MS);
        txn_locks.expire_reservations(99 + 2 * RESERVATION_MS);
        assert_eq!((txn_locks.weight(), txn_locks.bytes, txn_locks.by_key.len()), (0, 0, 0));
    }

    #[test]
    fn a_large_request_is_not_overtaken_on_any_key() {
        for (count, is_command) in [(FEW_KEYS + 1, false), (300, false), (1000, false), (300, true)] {
            let names: Vec<String> = (0..count).map(|n| format!("{n:04}")).collect();
            let names: Vec<&str> = names.iter().map(String::as_str).collect();
            let mut txn_locks = TxnLocks::default();
            assert!(txn_locks.acquire(tid(1), (0, 5), scope(&names[..1]), 10));
            if is_command {
                txn_locks.reserve_for_command(scope(&names), 10);
                txn_locks.command_ran(&scope(&names[1..2]));
            } else {
                assert!(!txn_locks.acquire(tid(2), (0, 6), scope(&names), 10));
            }
            assert!(!txn_locks.acquire(tid(3), (0, 11), scope(&names[count - 1..]), 11), "of {count}");
            assert!(
                txn_locks
                    .reservations
                    .values()
                    .all(|reservation| reservation.scope.bytes() <= RESERVATION_BYTES_MAX)
            );
        }
    }

    #[test]
    fn a_restart_drops_reservations() {
        let mut txn_locks = TxnLocks::default();
        let of = |node, n| TxnId { node, ..tid(n) };
        assert!(txn_locks.acquire(tid(1), (0, 5), scope(&["a", "b"]), 10));
        assert!(!txn_locks.acquire(of(2, 1), (0, 6), scope(&["a"]), 10));
        assert!(!txn_locks.acquire(of(3, 1), (0, 6), scope(&["b"]), 10));
        txn_locks.release(tid(1), 5000);
        txn_locks.gateway_restarted(2, 2);
        txn_locks.gateway_restarted(3, 1);
        assert!(txn_locks.acquire(tid(2), (0, 5001), scope(&["a"]), 5001));
        assert!(!txn_locks.acquire(tid(3), (0, 5001), scope(&["b"]), 5001));
    }

    #[test]
    fn reservations_expire_even_if_log_time_stalls() {
        let mut txn_locks = TxnLocks::default();
        assert!(txn_locks.acquire(tid(0), (0, 0), scope(&["a"]), 10));
        txn_locks.reserve_for_command(scope(&["a"]), 10);
        txn_locks.release(tid(0), 10);
        let tries = (1..100).find(|n| txn_locks.acquire(tid(*n), (0, 11), scope(&["a"]), 20));
        assert!(tries.is_some_and(|tries| tries > 5), "{tries:?}");
    }

    #[test]
    fn memory_is_bounded() {
        let mut txn_locks = TxnLocks::default();
        assert!(txn_locks.acquire(tid(1), (0, 0), scope(&[]), 0));
        for n in 2..1000 {
            assert!(!txn_locks.acquire(tid(n), (0, n), scope(&["a"]), 0));
        }
        assert_eq!(txn_locks.reservations.len(), RESERVATIONS_MAX);
        let participants = BTreeMap::from([(1, vec![0; LOCK_TABLE_BYTES_MAX])]);
        txn_locks.record_commit(tid(1), CommitRecord { participants, ..CommitRecord::default() });
        assert!(!txn_locks.has_room());
        txn_locks.acknowledge(tid(1), &[1]);
        assert!(txn_locks.has_room() && txn_locks.commit_records.len() == 1);
        txn_locks.acknowledge(tid(1), &[]);
        assert!(txn_locks.commit_records.is_empty());
    }
}
