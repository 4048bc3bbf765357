//! Members of hashes, sets and sorted sets go when the log's time reaches their deadline.
//!
//! Keys past their deadline are hidden first and freed later. Members are removed at once, before the next command runs, so no command
//! has to know of them, and counts, ranks and picks are exact. Only what a transaction over shards holds stands still (R29).

use std::collections::BTreeSet;

use quorate_data::value::Value;
use quorate_planted::{Bug, is_planted};

use crate::state::{
    changes::Effect, database::NEVER_MS, garbage::Garbage, holds::Tid, key::Key, keyspace::Keyspace,
    news::Events, table::Record,
};

/// When the keys of a database are looked at, by their hashes: never later than the first deadline of a member, and earlier if that
/// member has gone. A look in vain does nothing, so this is no part of the state.
#[derive(Debug, Default)]
pub(crate) struct Visits {
    /// (time, hash)
    by_time: BTreeSet<(u64, u64)>,
    /// (hash, time), one for each hash.
    by_hash: BTreeSet<(u64, u64)>,
}

impl Visits {
    pub(crate) fn is_empty(&self) -> bool {
        self.by_time.is_empty()
    }

    /// A key has got this value, or the value a deadline.
    #[inline]
    pub(crate) fn note(&mut self, hash: u64, value: &Value) {
        if let Some(deadlines) = value.deadlines() {
            self.plan(hash, deadlines.first().unwrap_or(NEVER_MS));
        }
    }

    #[cold]
    fn plan(&mut self, hash: u64, at_ms: u64) {
        let at_ms = self.cancel(hash).unwrap_or(NEVER_MS).min(at_ms);
        self.by_time.insert((at_ms, hash));
        self.by_hash.insert((hash, at_ms));
    }

    /// Returns when it would have been.
    pub(super) fn cancel(&mut self, hash: u64) -> Option<u64> {
        let (_, at_ms) = *self.by_hash.range((hash, 0)..=(hash, u64::MAX)).next()?;
        self.by_hash.remove(&(hash, at_ms));
        self.by_time.remove(&(at_ms, hash));
        Some(at_ms)
    }

    pub(crate) fn first_after(&self, time_ms: u64) -> Option<u64> {
        self.by_time.range((time_ms.saturating_add(1), 0)..).next().map(|(at_ms, _)| *at_ms)
    }

    /// In the order of the hashes: that of the times depends on history.
    fn due(&self, time_ms: u64) -> BTreeSet<u64> {
        self.by_time.iter().take_while(|(at_ms, _)| *at_ms <= time_ms).map(|(_, hash)| *hash).collect()
    }

    pub(super) fn into_garbage(self) -> impl Iterator<Item = Garbage> {
        [self.by_time, self.by_hash].into_iter().filter(|set| !set.is_empty()).map(Garbage::Deadlines)
    }
}

fn has_due(record: &Record, time_ms: u64) -> bool {
    record.value.deadlines().is_some_and(|deadlines| deadlines.count_by(time_ms) > 0)
}

impl Keyspace {
    /// Whether any member may have a deadline.
    fn has_expiring_members(&self) -> bool {
        self.databases.iter().any(|database| !database.visits.is_empty())
    }

    /// The number of keys of a database that have a member with a TTL, for INFO. Above 1,024 such keys it is estimated from a sample,
    /// and replicas may differ.
    #[must_use]
    pub fn keys_with_expiring_members(&self, db: usize) -> usize {
        const SAMPLE_MAX: usize = 1024;
        let Some(database) = self.databases.get(db) else { return 0 };
        // A visit stays planned after the last TTL of its key was removed.
        let planned = &database.visits.by_hash;
        let sample = planned.iter().take(SAMPLE_MAX).flat_map(|(hash, _)| database.same_hash(*hash));
        let has_ttl = |record: &&Record| {
            !self.is_expired(record)
                && record.value.deadlines().is_some_and(|deadlines| deadlines.first().is_some())
        };
        sample.filter(has_ttl).count() * planned.len() / planned.len().clamp(1, SAMPLE_MAX)
    }

    /// Whether a key has a member whose deadline is not later than `now_ms`.
    #[must_use]
    pub fn loses_members_by(&self, db: usize, key: &[u8], now_ms: u64) -> bool {
        self.databases.get(db).is_some_and(|database| !database.visits.is_empty())
            && self.live(db, self.hash(key), key).is_some_and(|record| has_due(record, now_ms))
    }

    /// Whether members of a key wait for their removal, because what it is to be written into is held. Nobody may see them.
    pub(crate) fn has_overdue_members(&self, key: &[u8]) -> bool {
        self.captures() > 0 && (0..self.databases()).any(|db| self.loses_members_by(db, key, self.time_ms()))
    }

    /// Removes the members whose time has come.
    #[inline]
    pub(crate) fn expire_members(&mut self) {
        if self.has_expiring_members() {
            self.expire_members_of(|keyspace, key| {
                let holds = &keyspace.holds;
                let is_held = holds.is_whole()
                    || holds.has(key)
                    || keyspace.captured_into(key).any(|into| holds.has(into));
                !is_held || is_planted(Bug::HeldMemberExpires)
            });
        }
    }

    /// Makes what a transaction holds what it was on the bench, at the transaction's time.
    pub(crate) fn expire_held_members(&mut self, tid: Tid, time_ms: u64) {
        let own_ms = std::mem::replace(&mut self.meta.time_ms, time_ms);
        self.expire_members_of(|keyspace, key| {
            keyspace
                .holds
                .by_tid
                .get(&tid)
                .is_some_and(|hold| hold.part.whole || hold.part.keys.contains(key))
        });
        self.meta.time_ms = own_ms;
    }

    fn expire_members_of(&mut self, may_change: impl Fn(&Self, &[u8]) -> bool) {
        let time_ms = self.time_ms();
        for db in 0..self.databases() {
            for hash in self.databases[db].visits.due(time_ms) {
                let records = self.databases[db].same_hash(hash);
                let due = records
                    .filter(|record| has_due(record, time_ms) && may_change(self, record.key.as_bytes()));
                for key in due.map(|record| record.key.clone()).collect::<Vec<Key>>() {
                    self.expire_in(db, hash, key.as_bytes());
                }
                // For a transaction that holds it, a key may exist that is past its deadline here.
                self.databases[db].plan_visit(hash, if self.holds.is_empty() { time_ms } else { 0 });
            }
        }
    }

    /// A change of its own, for whoever watches the key.
    fn expire_in(&mut self, db: usize, hash: u64, key: &[u8]) {
        let (time_ms, rules) = (self.time_ms(), self.settings.rules);
        let record = self.databases[db].table.get(hash, key).filter(|record| !self.is_expired(record));
        let Some((value, Some(deadlines))) = record.map(|record| (&record.value, record.value.deadlines()))
        else {
            return;
        };
        let (class, event) = match value {
            Value::Hash(_) => (Events::HASH, "hexpired"),
            Value::Set(_) => (Events::SET, "sexpired"),
            _ => (Events::SORTED_SET, "zexpired"),
        };
        let count = deadlines.count_by(time_ms);
        // A cross-shard transaction works on copies. The shard counts when it removes the same members.
        if self.notebook.is_none() {
            self.counters.expired_members(count);
        }
        // As of a key that expires, its source does not hear of it.
        self.gazette.notes.is_fill = true;
        self.gazette.event(class, event, db, key);
        self.gazette.members(
            class,
            event,
            db,
            key,
            deadlines.iter_from(0).take(count).map(|(_, member)| member),
        );
        if count == value.member_count() {
            self.remove(db, hash, key);
            self.gazette.event(Events::GENERIC, "del", db, key);
        } else if let Some(value) = self.modify(db, hash, key) {
            value.expire_members(&rules, time_ms);
            self.note_effect(Effect::Reclaim, db, count as u64);
        }
        self.end_command();
        self.write_notes();
    }
}
