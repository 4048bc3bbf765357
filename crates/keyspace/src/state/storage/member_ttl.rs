//! TTLs of hash fields and of set and sorted set members. They expire by the log time.
//!
//! Expired keys are hidden first and freed later. Expired members are removed at once, before the next
//! command runs, so commands need no special cases, and counts, ranks and random picks are exact. Only keys
//! that a cross-shard transaction has locked are exempt (R29).

use std::collections::BTreeSet;

use quorate_data::value::Value;
use quorate_inject::{Bug, is_injected};

use super::changes::Effect;
use super::database::NEVER_MS;
use super::key::Key;
use super::table::Record;
use crate::state::keyspace::Keyspace;
use crate::state::observers::events::NotifyFlags;
use crate::state::regions::history::KeyId;
use crate::state::transactions::txn_locks::TxnId;

/// When to check each key of a database for expired members, by key hash. A check is never later than the
/// earliest member expiry, but can be earlier if that member was removed. An early check has no effect, so
/// this is not replicated state.
#[derive(Debug, Default)]
pub(crate) struct MemberExpiries {
    /// (time, hash)
    by_time: BTreeSet<(u64, u64)>,
    /// (hash, time), one for each hash.
    by_hash: BTreeSet<(u64, u64)>,
}

impl MemberExpiries {
    pub(crate) fn is_empty(&self) -> bool {
        self.by_time.is_empty()
    }

    /// Schedules a check after a key got this value, or one of its members got a TTL.
    #[inline]
    pub(crate) fn track(&mut self, hash: u64, value: &Value) {
        if let Some(deadlines) = value.expirations() {
            self.schedule(hash, deadlines.first().unwrap_or(NEVER_MS));
        }
    }

    #[cold]
    fn schedule(&mut self, hash: u64, at_ms: u64) {
        let at_ms = self.cancel(hash).unwrap_or(NEVER_MS).min(at_ms);
        self.by_time.insert((at_ms, hash));
        self.by_hash.insert((hash, at_ms));
    }

    /// Cancels a check and returns its time.
    pub(in crate::state) fn cancel(&mut self, hash: u64) -> Option<u64> {
        let (_, at_ms) = *self.by_hash.range((hash, 0)..=(hash, u64::MAX)).next()?;
        self.by_hash.remove(&(hash, at_ms));
        self.by_time.remove(&(at_ms, hash));
        Some(at_ms)
    }

    pub(crate) fn first_after(&self, time_ms: u64) -> Option<u64> {
        self.by_time.range((time_ms.saturating_add(1), 0)..).next().map(|(at_ms, _)| *at_ms)
    }

    /// The hashes that are due, in hash order. The order of their times depends on the history of the
    /// replica.
    fn due(&self, time_ms: u64) -> BTreeSet<u64> {
        self.until(time_ms).collect()
    }

    /// The same hashes, in an order that apply must not depend on.
    pub(in crate::state) fn until(&self, time_ms: u64) -> impl Iterator<Item = u64> {
        self.by_time.iter().take_while(move |(at_ms, _)| *at_ms <= time_ms).map(|(_, hash)| *hash)
    }

    pub(in crate::state) fn into_indexes(self) -> [BTreeSet<(u64, u64)>; 2] {
        [self.by_time, self.by_hash]
    }
}

fn has_due(record: &Record, time_ms: u64) -> bool {
    record.value.expirations().is_some_and(|deadlines| deadlines.count_until(time_ms) > 0)
}

impl Keyspace {
    /// Whether any member may have a TTL.
    #[must_use]
    pub fn has_expiring_members(&self) -> bool {
        self.databases.iter().any(|database| !database.member_expiries.is_empty())
    }

    /// The number of keys of a database that have a member with a TTL, for INFO. Above 1,024 such keys it is
    /// estimated from a sample, and replicas may differ.
    #[must_use]
    pub fn keys_with_expiring_members(&self, db: usize) -> usize {
        const SAMPLE_MAX: usize = 1024;
        let Some(database) = self.databases.get(db) else { return 0 };
        // A check stays scheduled after the last TTL of its key was removed.
        let planned = &database.member_expiries.by_hash;
        let sample = planned.iter().take(SAMPLE_MAX).flat_map(|(hash, _)| database.same_hash(*hash));
        let has_ttl = |record: &&Record| {
            !self.is_expired(record)
                && record.value.expirations().is_some_and(|deadlines| deadlines.first().is_some())
        };
        sample.filter(has_ttl).count() * planned.len() / planned.len().clamp(1, SAMPLE_MAX)
    }

    /// Whether a key has a member that expires by `now_ms`.
    #[must_use]
    pub fn has_members_expiring_by(&self, db: usize, key: &[u8], now_ms: u64) -> bool {
        self.databases.get(db).is_some_and(|database| !database.member_expiries.is_empty())
            && self.live(db, self.hash(key), key).is_some_and(|record| has_due(record, now_ms))
    }

    /// Whether a key still has expired members because the target key of its capture is locked. No command
    /// may see them.
    pub(crate) fn has_expired_members(&self, key: &[u8]) -> bool {
        self.capture_count() > 0
            && (0..self.databases()).any(|db| self.has_members_expiring_by(db, key, self.time_ms()))
    }

    /// Removes the expired members.
    #[inline]
    pub(crate) fn expire_members(&mut self) {
        if self.has_expiring_members() && !self.is_joining() {
            self.expire_members_of(|keyspace, key| {
                let txn_locks = &keyspace.txn_locks;
                let is_locked = txn_locks.is_shard_locked()
                    || txn_locks.is_locked(key)
                    || keyspace.capture_targets(key).any(|into| txn_locks.is_locked(into));
                !is_locked || is_injected(Bug::LockedMemberExpires)
            });
        }
    }

    /// Expires the members of a transaction's locked keys as of its commit time, so that they match what it
    /// saw in the workspace.
    pub(crate) fn expire_locked_members(&mut self, tid: TxnId, time_ms: u64) {
        let own_ms = std::mem::replace(&mut self.meta.time_ms, time_ms);
        self.expire_members_of(|keyspace, key| {
            keyspace.txn_locks.by_tid.get(&tid).is_some_and(|lock| lock.scope.covers(key))
        });
        self.meta.time_ms = own_ms;
    }

    fn expire_members_of(&mut self, may_change: impl Fn(&Self, &[u8]) -> bool) {
        let time_ms = self.time_ms();
        for db in 0..self.databases() {
            for hash in self.databases[db].member_expiries.due(time_ms) {
                let records = self.databases[db].same_hash(hash);
                let due = records
                    .filter(|record| has_due(record, time_ms) && may_change(self, record.key.as_bytes()));
                for key in due.map(|record| record.key.clone()).collect::<Vec<Key>>() {
                    self.expire_members_in(db, hash, key.as_bytes());
                }
                // A key that has expired here may still exist for the transaction that has locked it.
                self.databases[db]
                    .reschedule_member_expiry(hash, if self.txn_locks.is_empty() { time_ms } else { 0 });
            }
        }
    }

    /// Removes the expired members of one key. This counts as a separate change for WATCH.
    fn expire_members_in(&mut self, db: usize, hash: u64, key: &[u8]) {
        let (time_ms, rules) = (self.time_ms(), self.settings.rules);
        let record = self.databases[db].table.get(hash, key).filter(|record| !self.is_expired(record));
        let Some((value, Some(deadlines))) = record.map(|record| (&record.value, record.value.expirations()))
        else {
            return;
        };
        let (class, event) = match value {
            Value::Hash(_) => (NotifyFlags::HASH, "hexpired"),
            Value::Set(_) => (NotifyFlags::SET, "sexpired"),
            _ => (NotifyFlags::SORTED_SET, "zexpired"),
        };
        let count = deadlines.count_until(time_ms);
        // A cross-shard transaction works on copies. The shard counts when it removes the same members.
        if self.access_set.is_none() {
            self.counters.expired_members(count);
        }
        // As with an expired key, the change is not written to the origin.
        self.events.cdc.is_fill = true;
        self.events.event(class, event, db, key);
        self.events.members(
            class,
            event,
            db,
            key,
            deadlines.iter_from(0).take(count).map(|(_, member)| member),
        );
        let is_emptied = count == value.member_count();
        self.expiring(KeyId { hash, db, key }, |keyspace| {
            if is_emptied {
                keyspace.remove(db, hash, key);
                keyspace.events.event(NotifyFlags::GENERIC, "del", db, key);
            } else if let Some(value) = keyspace.modify(db, hash, key) {
                value.expire_members(&rules, time_ms);
                keyspace.record_effect(Effect::Reclaim, db, count as u64);
            }
        });
        self.end_command();
        self.flush_captures();
    }
}
