//! What a search must wait for in one log: the expiries and the locks of the keys in its index. Apply uses
//! none of this.

use quorate_data::index_definition::Definition;

use crate::state::keyspace::{Keyspace, is_past};
use crate::state::storage::table::Record;
use crate::state::transactions::txn_locks::{TxnId, TxnLock};

/// Up to this many keys are compared with the prefixes of an index (R20). Among more, one is assumed to
/// match.
const KEYS_MAX: usize = 256;

fn may_match<T>(keys: impl Iterator<Item = T>, matches: impl Fn(T) -> bool) -> bool {
    keys.enumerate().any(|(n, key)| n >= KEYS_MAX || matches(key))
}

impl Keyspace {
    /// Whether a key or a member that still exists may expire by `now_ms` (R2). Without an index, all keys of
    /// the database count.
    #[must_use]
    pub fn has_due_expiry(&self, db: usize, index: Option<&Definition>, now_ms: u64) -> bool {
        let Some(database) = self.databases.get(db) else { return false };
        let is_due = |record: &Record| {
            let members = record.value.expirations();
            !self.is_expired(record)
                && (is_past(record.expire_at_ms(), now_ms)
                    || members.is_some_and(|all| all.count_until(now_ms) > 0))
                && index.is_none_or(|index| index.covers(record.key.as_bytes()))
        };
        let later = database.expiries_from((self.time_ms().saturating_add(1), 0));
        let keys = later.take_while(|(at_ms, _)| *at_ms <= now_ms).map(|(_, hash)| hash);
        // The expiry index omits locked keys.
        let locked =
            self.txn_locks.by_tid.values().flat_map(|lock| &lock.scope.keys).map(|key| self.hash(key));
        let hashes = keys.chain(database.member_expiries.until(now_ms)).chain(locked);
        may_match(hashes, |hash| database.same_hash(hash).any(is_due))
    }

    /// The transactions whose locks may concern a key of an index, or its definition. Without an index, all
    /// that have locks.
    #[must_use]
    pub fn index_lock_holders(&self, index: Option<&Definition>) -> Vec<TxnId> {
        // Shared locks and slot ranges name no keys. A locked capture suspends the expiry of members.
        let concerns = |TxnLock { scope, .. }: &TxnLock| {
            scope.whole
                || scope.slots.is_some()
                || scope.keys.is_empty()
                || self.is_capture_locked()
                || index.is_none_or(|index| may_match(scope.keys.iter(), |key| index.covers(key)))
        };
        self.txn_locks.by_tid.iter().filter(|(_, lock)| concerns(lock)).map(|(tid, _)| *tid).collect()
    }
}
