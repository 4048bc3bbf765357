//! The primitives that change keys. Each one notifies the snapshot scans, WATCH, blocked clients, the event
//! buffer and the digest.

use std::sync::Arc;

use quorate_data::level::behaviour;
use quorate_data::types::stream::Stream;
use quorate_data::types::string::Str;
use quorate_data::value::Value;
use quorate_inject::{Bug, is_injected};

use super::database::Database;
use super::hll_cache::HllCache;
use crate::state::keyspace::{Expiry, Keyspace, is_past};
use crate::state::observers::events::NotifyFlags;
use crate::state::regions::history::KeyId;
use crate::state::requests::conversion_charges::may_convert;
use crate::state::storage::key::Key;
use crate::state::storage::table::{Location, Record};
use crate::state::transactions::write_set::Change;
use crate::state::versions::retention::writes::ChangeKind;

/// The most expired keys that one command reclaims.
pub const RECLAIM_MAX: usize = 1000;
/// Each entry reclaims up to this many expired keys before its commands run.
const RECLAIM_BY_ENTRY: usize = 100;
/// An entry reclaims one more key for each this many of its bytes, so keys are reclaimed at least as fast as
/// they can be created.
const BYTES_PER_RECLAIM: usize = 16;

/// The kind of a change, as input to the running digest.
#[derive(Clone, Copy)]
#[repr(u64)]
pub(crate) enum Effect {
    Modify = 1,
    Set,
    Remove,
    Expiry,
    Reclaim,
    Flush,
    Swap,
    Metadata,
    Script,
    Block,
    Unblock,
    Users,
    TxnLock,
    TxnUnlock,
    SearchIndexes,
}

impl Keyspace {
    /// Starts a write command.
    pub(crate) fn begin_command(&mut self) {
        self.changed = false;
    }

    /// Ends a write command. Returns whether it changed anything.
    pub(crate) fn end_command(&mut self) -> bool {
        self.meta.version += u64::from(self.changed);
        std::mem::take(&mut self.changed)
    }

    /// The version of the last change, which may be one of the running command.
    pub(crate) fn running_version(&self) -> u64 {
        self.meta.version + u64::from(self.changed)
    }

    /// Makes changes with a version of their own, whatever becomes of the running command.
    pub(crate) fn change_separately(&mut self, change: impl FnOnce(&mut Self)) {
        let has_changed = std::mem::take(&mut self.changed);
        change(self);
        self.end_command();
        self.changed = has_changed;
    }

    /// Records that the running command has changed a key that is stored elsewhere.
    pub(crate) fn note_remote_change(&mut self) {
        self.changed = true;
    }

    /// Makes changes that count neither for the version nor as effects.
    pub(crate) fn change_unnoticed(&mut self, change: impl FnOnce(&mut Self)) {
        let before = (self.effects, self.changed);
        change(self);
        (self.effects, self.changed) = before;
    }

    /// The hash of the effects since the last call.
    pub(crate) fn take_effects(&mut self) -> u64 {
        std::mem::take(&mut self.effects)
    }

    /// The value of a key, for a change in place.
    pub(crate) fn modify(&mut self, db: usize, hash: u64, key: &[u8]) -> Option<&mut Value> {
        let place = self.databases[db].table.find(hash, key)?;
        let record = self.databases[db].table.at(place);
        if is_past(record.expire_at_ms(), self.meta.time_ms) {
            return None;
        }
        self.observers.save_old(db, hash, record, ChangeKind::InPlace);
        if may_convert(&record.value) {
            self.budget.changed_compact = Some(hash);
        }
        self.trace(db, hash, key, || Change::Modify);
        self.note_written(db, key, false);
        let version = self.record_change(Effect::Modify, db, hash);
        self.events.changed(db, key);
        let Database { table, changed_keys, .. } = &mut self.databases[db];
        let record = table.at_mut(place);
        if !is_injected(Bug::IndexMissesChange) {
            changed_keys.changing(hash, record);
        }
        record.touch(version);
        self.access.record_access(&self.settings, record);
        let has_timer = match &mut record.value {
            Value::Queue(queue) => {
                queue.set_level(behaviour(self.meta.level));
                true
            }
            Value::Stream(_) => self.blocked.any_on_claims(),
            _ => false,
        };
        if has_timer {
            self.timers.changed(db, key);
        }
        if !self.blocked.is_empty() {
            let serves = match record.value {
                Value::Stream(_) | Value::Queue(_) => true,
                // Unless data is left in them for `\0fetch`, only a newly created list or sorted set can
                // serve a blocked client.
                Value::List(_) | Value::SortedSet(_) => behaviour(self.meta.level).blocked_clients_fetch,
                _ => false,
            };
            if serves {
                self.blocked.signal(db, key, false);
            }
        }
        Some(&mut record.value)
    }

    /// The stream at a key, for a change of its consumer groups. As in Redis, that does not break a WATCH
    /// (R16). With `wakes`, the blocked group readers of the key are retried.
    pub(crate) fn modify_groups(
        &mut self,
        db: usize,
        hash: u64,
        key: &[u8],
        wakes: bool,
    ) -> Option<&mut Stream> {
        let place = self.databases[db].table.find(hash, key)?;
        let record = self.databases[db].table.at(place);
        if is_past(record.expire_at_ms(), self.meta.time_ms) || !matches!(record.value, Value::Stream(_)) {
            return None;
        }
        self.observers.save_old(db, hash, record, ChangeKind::InPlace);
        self.note_written(db, key, false);
        let version = self.record_change(Effect::Modify, db, hash);
        if wakes {
            self.blocked.signal(db, key, false);
        }
        if self.blocked.any_on_claims() {
            self.timers.changed(db, key);
        }
        let record = self.databases[db].table.at_mut(place);
        let before = record.stamp.set_version(version);
        self.access.record_access(&self.settings, record);
        let Value::Stream(stream) = &mut record.value else { return None };
        stream.note_group_change(before, version);
        Some(stream)
    }

    /// Sets the value of a key, whether or not the key exists.
    pub(crate) fn set(&mut self, db: usize, hash: u64, key: &[u8], value: Value, expiry: Expiry) {
        let place = self.databases[db].table.find(hash, key);
        self.set_at(db, hash, key, place, value, expiry);
    }

    /// Like [`Self::set`], with the result of the lookup.
    fn set_at(
        &mut self,
        db: usize,
        hash: u64,
        key: &[u8],
        place: Option<Location>,
        value: Value,
        expiry: Expiry,
    ) {
        self.trace(db, hash, key, || Change::Set(value.clone(), expiry));
        self.note_written(db, key, true);
        let version = self.record_change(Effect::Set, db, hash);
        self.events.changed(db, key);
        self.signal_if_ready(db, key, &value);
        if matches!(value, Value::Queue(_)) {
            self.timers.changed(db, key);
        }
        let Some(place) = place else {
            let expire_at_ms = if let Expiry::At(ms) = expiry { ms.max(1) } else { 0 };
            self.events.event(NotifyFlags::NEW, "new", db, key);
            let mut record = Record::new(Key::new(key), value, expire_at_ms, version);
            record.touch(version);
            record.stamp.set_access_bits(self.access.initial_bits(&self.settings));
            self.databases[db].insert(hash, record);
            self.inventory.key_created(hash, key);
            self.record_existence_change(db, hash, Some(key), version);
            return;
        };
        let record = self.databases[db].table.at(place);
        self.observers.save_old(db, hash, record, ChangeKind::Removal);
        let is_past = is_past(record.expire_at_ms(), self.meta.time_ms);
        if is_past {
            self.counters.expired();
            self.events.event(NotifyFlags::EXPIRED, "expired", db, key);
            self.events.event(NotifyFlags::NEW, "new", db, key);
        }
        let expire_at_ms = match expiry {
            Expiry::Keep if is_past => 0,
            Expiry::Keep => record.expire_at_ms(),
            Expiry::Clear => 0,
            Expiry::At(ms) => ms.max(1),
        };
        self.databases[db].set_expiry(hash, place, expire_at_ms);
        if is_past {
            self.record_existence_change(db, hash, None, version);
        }
        let Database { table, changed_keys, locks, .. } = &mut self.databases[db];
        let (keys, record) = (table.len(), table.at_mut(place));
        let is_lock = matches!(value, Value::Lock(_));
        self.events.cdc.queue_removed(self.meta.index, db, key, &record.value);
        if !is_past {
            self.events.cdc.value_removed(db, key, &record.value);
        }
        let old = std::mem::replace(&mut record.value, value);
        record.touch(version);
        self.access.record_access(&self.settings, record);
        changed_keys.removed(hash, key, &old, keys);
        changed_keys.changed(hash, record);
        *locks = *locks + usize::from(is_lock) - usize::from(matches!(old, Value::Lock(_)));
        self.signal_if_gone(db, key, &old);
        self.free_removed(old);
    }

    /// Like [`Self::set`] for a string, but reuses the allocation of the old value if possible.
    pub(crate) fn set_bytes(&mut self, db: usize, hash: u64, key: &[u8], bytes: &[u8], expiry: Expiry) {
        let place = self.databases[db].table.find(hash, key);
        let fresh = place.filter(|place| self.databases[db].table.at(*place).expire_at_ms() == 0);
        // A snapshot scan may still need the old bytes.
        if let Some(place) = fresh
            && !matches!(expiry, Expiry::At(_))
            && Str::is_long(bytes)
            && self.observers.is_idle()
            && self.write_set.is_none()
            && self.written.is_none()
        {
            let record = self.databases[db].table.at_mut(place);
            if let Value::String(old) = &mut record.value
                && old.overwrite(bytes)
            {
                let version = self.record_change(Effect::Set, db, hash);
                self.events.changed(db, key);
                let record = self.databases[db].table.at_mut(place);
                record.stamp.set_version(version);
                self.access.record_access(&self.settings, record);
                return;
            }
        }
        self.set_at(db, hash, key, place, Value::String(Str::new(bytes)), expiry);
    }

    /// Sets the expiry time of a key; 0 means no TTL. Returns false if the key does not exist.
    pub(crate) fn set_expiry(&mut self, db: usize, hash: u64, key: &[u8], expire_at_ms: u64) -> bool {
        let Some(place) = self.databases[db].table.find(hash, key) else { return false };
        let record = self.databases[db].table.at(place);
        if self.is_expired(record) {
            return false;
        }
        self.observers.save_old(db, hash, record, ChangeKind::Expiry);
        self.trace(db, hash, key, || Change::Expire(expire_at_ms));
        let version = self.record_change(Effect::Expiry, db, hash ^ expire_at_ms);
        self.events.changed(db, key);
        self.databases[db].set_expiry(hash, place, expire_at_ms);
        let record = self.databases[db].table.at_mut(place);
        record.touch(version);
        self.access.record_access(&self.settings, record);
        true
    }

    /// Removes a key, and returns its value and its expiry time.
    pub(crate) fn take(&mut self, db: usize, hash: u64, key: &[u8]) -> Option<(Value, u64)> {
        let record = self.databases[db].table.get(hash, key)?;
        if self.is_expired(record) {
            return None;
        }
        self.observers.save_old(db, hash, record, ChangeKind::Removal);
        self.trace(db, hash, key, || Change::Remove);
        let version = self.record_change(Effect::Remove, db, hash);
        self.events.changed(db, key);
        let mut record = self.databases[db].remove(hash, key)?;
        self.on_value_taken(db, key, &mut record.value);
        self.note_deletion(db, hash, version);
        self.record_existence_change(db, hash, None, version);
        self.signal_if_gone(db, key, &record.value);
        let expire_at_ms = record.expire_at_ms();
        Some((record.value, expire_at_ms))
    }

    /// Removes a key. Returns false if it does not exist.
    pub(crate) fn remove(&mut self, db: usize, hash: u64, key: &[u8]) -> bool {
        let Some((value, _)) = self.take(db, hash, key) else { return false };
        self.free_removed(value);
        true
    }

    /// Inserts a key that migrates from another shard, even if it has expired. Clients see no change.
    pub(crate) fn migrate_in(&mut self, db: usize, key: &[u8], value: Value, expire_at_ms: u64) {
        self.migrate_out(db, key);
        let hash = self.hash(key);
        let version = self.record_change(Effect::Set, db, hash);
        if matches!(value, Value::Queue(_)) {
            self.timers.changed(db, key);
        }
        let mut record = Record::new(Key::new(key), value, expire_at_ms, version);
        record.touch(version);
        record.stamp.set_access_bits(self.access.initial_bits(&self.settings));
        self.databases[db].insert(hash, record);
        if let Some(history) = &mut self.observers.history {
            history.key_created(db, hash, key);
        }
        self.observers.track_write(db, hash, key, None, ChangeKind::Removal);
        self.inventory.key_created(hash, key);
    }

    /// Removes a key that migrates to another shard.
    pub(crate) fn migrate_out(&mut self, db: usize, key: &[u8]) {
        let hash = self.hash(key);
        let Some(record) = self.databases[db].remove(hash, key) else { return };
        self.observers.save_old(db, hash, &record, ChangeKind::Removal);
        let version = self.record_change(Effect::Remove, db, hash);
        self.note_deletion(db, hash, version);
        if matches!(record.value, Value::Queue(_) | Value::Stream(_)) {
            self.timers.changed(db, key);
        }
        self.free_lazily(record.value);
    }

    /// Removes all keys of a database.
    pub(crate) fn flush(&mut self, db: usize) {
        if let Some(journal) = self.journal() {
            journal.put(db, &[b"FLUSHDB"], true);
        }
        if let Some(access_set) = &mut self.access_set {
            access_set.record_flush(db);
        }
        // As in Redis, tracking clients get an invalidation even if the database is empty.
        self.events.any_changed();
        self.end_all_leases(db);
        if self.databases[db].table.is_empty() {
            // Other shards may have had keys in it.
            if self.level().bounds_captures && self.shard_count() > 1 {
                self.events.cdc.database("flushdb", db);
            }
            return;
        }
        self.keep_pending_values(db);
        self.note_flushed_queues(db);
        let version = self.record_change(Effect::Flush, db, 0);
        self.events.cdc.database("flushdb", db);
        if self.can_undo()
            || self.observers.regions.as_ref().is_some_and(|regions| !regions.recorder.is_muted)
        {
            self.remove_all_undoably(db, version);
            self.timers.flushed(db);
            return self.signal_all(db, true);
        }
        self.settle_writes();
        let of_members = std::mem::take(&mut self.databases[db].member_expiries).into_indexes();
        let (table, expiries) = self.databases[db].take_contents();
        self.databases[db].flushed_version = version;
        of_members
            .into_iter()
            .chain([expiries])
            .for_each(|index| self.observers.garbage.push_expiries(index));
        let table = Arc::new(table);
        for scan in self.observers.all() {
            scan.flushed(db, &table);
        }
        self.observers.views.flushed(db, &table);
        if let Some(history) = &mut self.observers.history {
            history.flushed(db, &table);
        }
        self.observers.flushed.insert(&table);
        self.timers.flushed(db);
        self.signal_all(db, true);
        self.free_table_lazily(table);
    }

    /// Removes all keys.
    pub(crate) fn flush_all(&mut self) {
        (0..self.databases()).for_each(|db| self.flush(db));
    }

    /// Swaps the contents of two databases.
    pub(crate) fn swap(&mut self, a: usize, b: usize) {
        if a == b {
            return;
        }
        if let Some(journal) = self.journal() {
            journal.put(0, &[b"SWAPDB", a.to_string().as_bytes(), b.to_string().as_bytes()], true);
        }
        let version = self.record_change(Effect::Swap, a, b as u64);
        [a, b].iter().for_each(|db| self.end_all_leases(*db));
        self.settle_writes();
        self.keep_charges();
        self.save_for_swap(a, b);
        self.events.any_changed();
        self.databases.swap(a, b);
        if let Some(access_set) = &mut self.access_set {
            access_set.record_swap(a, b);
        }
        // Keys of both databases may have last changed in the same entry, so a version cannot tell them
        // apart.
        self.hll_cache = HllCache::default();
        let (low, high) = self.databases.split_at_mut(a.max(b));
        low[a.min(b)].swapped(&mut high[0], version);
        self.timers.swapped(a, b, self.level().keeps_timers);
        self.swap_captures(a, b);
        [a, b].iter().for_each(|db| self.events.cdc.database("swapdb", *db));
        for scan in self.observers.all() {
            scan.swapped(a, b);
        }
        self.observers.views.swapped(a, b);
        if let Some(history) = &mut self.observers.history {
            history.swapped(a, b);
        }
        self.signal_all(a, false);
        self.signal_all(b, false);
    }

    /// Reclaims expired keys at the start of an entry. The work is proportional to the size of the entry,
    /// because other entries wait behind it. An idle leader proposes entries that reclaim more.
    pub(crate) fn reclaim_some(&mut self, entry_bytes: usize) {
        if !self.settings.reclaims_lazily {
            self.reclaim(match self.level().reclaims_in_proportion {
                true => RECLAIM_BY_ENTRY + entry_bytes / BYTES_PER_RECLAIM,
                false => RECLAIM_MAX,
            });
        }
    }

    /// Frees up to `keys_max` expired keys, earliest first.
    pub(crate) fn reclaim(&mut self, keys_max: usize) {
        while let Some((db, key)) =
            self.meta.leases.pop_expired(self.meta.time_ms, |key| self.txn_locks.is_locked(key))
        {
            self.blocked.signal(db, &key, false);
        }
        for _ in 0..keys_max {
            let first = self.databases.iter().enumerate().min_by_key(|(_, d)| d.first_expiry_ms());
            let Some((db, database)) = first else { return };
            if database.first_expiry_ms() > self.meta.time_ms || self.timers_suspended() {
                return;
            }
            let Some((expiry_ms, hash)) = database.first_expiry() else { return };
            self.reclaim_one(db, expiry_ms, hash);
        }
    }

    /// Frees the keys with this expiry time and hash. There is nearly always exactly one.
    fn reclaim_one(&mut self, db: usize, expiry_ms: u64, hash: u64) {
        let same = self.databases[db].same_hash(hash).filter(|record| record.expire_at_ms() == expiry_ms);
        let keys: smallvec::SmallVec<Key, 1> = same.map(|record| record.key.clone()).collect();
        assert!(!keys.is_empty(), "every entry of the expiry index belongs to a key");
        for key in keys {
            let record = self.expiring(KeyId { hash, db, key: key.as_bytes() }, |keyspace| {
                let record =
                    keyspace.databases[db].remove(hash, key.as_bytes()).expect("the key was just found");
                keyspace.observers.save_old(db, hash, &record, ChangeKind::Removal);
                record
            });
            // Date the removal to the key's last change: a WATCH that started after the expiry already saw
            // the key as missing.
            let version = self.databases[db].version_of(&record);
            self.databases[db].watch_versions.record(hash, version);
            self.note_deletion(db, hash, version);
            self.counters.expired();
            self.record_effect(Effect::Reclaim, db, hash);
            self.notify_expired(db, key.as_bytes());
            if is_injected(Bug::ExpiryEndsLease) {
                self.end_lease(db, key.as_bytes());
            }
            self.signal_if_gone(db, key.as_bytes(), &record.value);
            self.free_lazily(record.value);
        }
    }

    fn notify_expired(&mut self, db: usize, key: &[u8]) {
        if !is_injected(Bug::ExpiryNotInvalidated) {
            self.events.changed(db, key);
        }
        self.events.event(NotifyFlags::EXPIRED, "expired", db, key);
    }

    /// Marks a key as ready if clients can block on the type of its new value.
    fn signal_if_ready(&mut self, db: usize, key: &[u8], value: &Value) {
        if !self.blocked.is_empty()
            && matches!(value, Value::List(_) | Value::SortedSet(_) | Value::Stream(_) | Value::Queue(_))
        {
            self.blocked.signal(db, key, false);
        }
    }

    /// Wakes the clients that are blocked on a consumer group of a deleted stream, or in LOCK on a deleted
    /// key.
    fn signal_if_gone(&mut self, db: usize, key: &[u8], value: &Value) {
        if matches!(value, Value::Queue(_)) {
            self.timers.changed(db, key);
            if !is_injected(Bug::WaiterOutlivesQueue) {
                self.blocked.signal_outcomes(db, key);
            }
        }
        let is_stream = matches!(value, Value::Stream(_));
        if !self.blocked.is_empty() && (is_stream || self.blocked.any_on_locks()) {
            self.blocked.signal(db, key, true);
        }
    }

    /// Wakes all blocked clients of a database that was flushed or swapped.
    fn signal_all(&mut self, db: usize, gone: bool) {
        for key in self.blocked.keys_of(db) {
            let is_gone = gone || self.live(db, self.hash(&key), &key).is_none();
            self.blocked.forget_baseline(db, &key);
            self.blocked.signal(db, &key, is_gone);
        }
    }

    #[inline]
    fn note_written(&mut self, db: usize, key: &[u8], is_new: bool) {
        if let Some(written) = &mut self.written {
            *written.entry((db, key.to_vec())).or_default() |= is_new;
        }
    }

    /// Records a change and returns its version.
    pub(in crate::state) fn record_change(&mut self, effect: Effect, db: usize, what: u64) -> u64 {
        self.changed = true;
        self.record_effect(effect, db, what);
        self.meta.version + 1
    }

    pub(crate) fn record_effect(&mut self, effect: Effect, db: usize, what: u64) {
        let word = what ^ (effect as u64) << 56 ^ (db as u64) << 40;
        self.effects = (self.effects.rotate_left(23) ^ word).wrapping_mul(0x9fb2_1c65_1e98_df25);
    }
}
