//! The few ways in which keys change. Each tells whoever must know: walks, watches, waiting commands, the node's clients, the digest.

use std::sync::Arc;

use quorate_data::{
    level::behaviour,
    types::{stream::Stream, string::Str},
    value::Value,
};
use quorate_planted::{Bug, is_planted};

use crate::state::{
    estimates::Estimates,
    garbage::Garbage,
    key::Key,
    keyspace::{Expiry, Keyspace, is_past},
    news::Events,
    table::Record,
};

/// Most keys that one command reclaims after their deadline.
pub const RECLAIM_MAX: usize = 1000;
/// So many each entry reclaims before its commands,
const RECLAIM_BY_ENTRY: usize = 100;
/// and one more for each so many of its bytes: keys go at least as fast as they can come.
const BYTES_PER_RECLAIM: usize = 16;

/// What happened to a key, for the running digest.
#[derive(Clone, Copy)]
#[repr(u64)]
pub(crate) enum Effect {
    Modify = 1,
    Set,
    Remove,
    Deadline,
    Reclaim,
    Flush,
    Swap,
    Directory,
    Script,
    Wait,
    Leave,
    Users,
    Hold,
    Release,
}

impl Keyspace {
    /// Begins a write command.
    pub(crate) fn begin_command(&mut self) {
        self.changed = false;
    }

    /// Ends a write command. True if it has changed something.
    pub(crate) fn end_command(&mut self) -> bool {
        self.meta.version += u64::from(self.changed);
        std::mem::take(&mut self.changed)
    }

    /// Hash of the effects since the last call.
    pub(crate) fn take_effects(&mut self) -> u64 {
        std::mem::take(&mut self.effects)
    }

    /// The value of a key, to be changed in place.
    pub(crate) fn modify(&mut self, db: usize, hash: u64, key: &[u8]) -> Option<&mut Value> {
        let place = self.databases[db].table.find(hash, key)?;
        let record = self.databases[db].table.at(place);
        if is_past(record.expire_at_ms(), self.meta.time_ms) {
            return None;
        }
        self.walks.keep(db, hash, record, false);
        let version = self.change(Effect::Modify, db, hash);
        self.gazette.changed(db, key);
        let record = self.databases[db].table.at_mut(place);
        record.touch(version);
        self.access.used(&self.settings, record);
        let has_alarm = match &mut record.value {
            Value::Queue(queue) => {
                queue.follow(behaviour(self.meta.level));
                true
            }
            Value::Stream(_) => self.waiters.want_claims(),
            _ => false,
        };
        if has_alarm {
            self.alarms.changed(db, key);
        }
        if !self.waiters.is_empty() {
            let serves = match record.value {
                Value::Stream(_) | Value::Queue(_) => true,
                // While nothing is left in them for anybody, only a new one can serve.
                Value::List(_) | Value::SortedSet(_) => behaviour(self.meta.level).waiters_fetch,
                _ => false,
            };
            if serves {
                self.waiters.signal(db, key, false);
            }
        }
        Some(&mut record.value)
    }

    /// The stream that a key holds, to change what groups keep of it: that is no change for who watches the key, as in
    /// Redis (R16). `tells`: who waits for a group may be served by it, or have to hear of it.
    pub(crate) fn modify_groups(
        &mut self,
        db: usize,
        hash: u64,
        key: &[u8],
        tells: bool,
    ) -> Option<&mut Stream> {
        let place = self.databases[db].table.find(hash, key)?;
        let record = self.databases[db].table.at(place);
        if is_past(record.expire_at_ms(), self.meta.time_ms) || !matches!(record.value, Value::Stream(_)) {
            return None;
        }
        self.walks.keep(db, hash, record, false);
        let version = self.change(Effect::Modify, db, hash);
        if tells {
            self.waiters.signal(db, key, false);
        }
        if self.waiters.want_claims() {
            self.alarms.changed(db, key);
        }
        let record = self.databases[db].table.at_mut(place);
        let before = record.stamp.set_version(version);
        self.access.used(&self.settings, record);
        let Value::Stream(stream) = &mut record.value else { return None };
        stream.set_aside(before, version);
        Some(stream)
    }

    /// Gives a key a value, whether it exists or not.
    pub(crate) fn set(&mut self, db: usize, hash: u64, key: &[u8], value: Value, expiry: Expiry) {
        let version = self.change(Effect::Set, db, hash);
        self.gazette.changed(db, key);
        self.signal_if_ready(db, key, &value);
        if matches!(value, Value::Queue(_)) {
            self.alarms.changed(db, key);
        }
        let Some(place) = self.databases[db].table.find(hash, key) else {
            let expire_at_ms = if let Expiry::At(ms) = expiry { ms.max(1) } else { 0 };
            self.gazette.event(Events::NEW, "new", db, key);
            let mut record = Record::new(Key::new(key), value, expire_at_ms, version);
            record.touch(version);
            record.stamp.set_last_use(self.access.first_use(&self.settings));
            self.databases[db].insert(hash, record);
            self.inventory.note(hash, key);
            self.trace(db, hash, Some(key), version);
            return;
        };
        let record = self.databases[db].table.at(place);
        self.walks.keep(db, hash, record, true);
        let is_past = is_past(record.expire_at_ms(), self.meta.time_ms);
        if is_past {
            self.counters.expired();
            self.gazette.event(Events::EXPIRED, "expired", db, key);
            self.gazette.event(Events::NEW, "new", db, key);
        }
        let expire_at_ms = match expiry {
            Expiry::Keep if is_past => 0,
            Expiry::Keep => record.expire_at_ms(),
            Expiry::Clear => 0,
            Expiry::At(ms) => ms.max(1),
        };
        self.databases[db].set_deadline(hash, place, expire_at_ms);
        if is_past {
            self.trace(db, hash, None, version);
        }
        let record = self.databases[db].table.at_mut(place);
        let is_lock = matches!(value, Value::Lock(_));
        if !is_past {
            self.gazette.notes.value_gone(db, key, &record.value);
        }
        let old = std::mem::replace(&mut record.value, value);
        record.touch(version);
        self.access.used(&self.settings, record);
        let locks = &mut self.databases[db].locks;
        *locks = *locks + usize::from(is_lock) - usize::from(matches!(old, Value::Lock(_)));
        self.signal_if_gone(db, key, &old);
        self.throw_away(old);
    }

    /// As [`Self::set`] with a string, whose bytes take the old value's place if they can.
    pub(crate) fn set_bytes(&mut self, db: usize, hash: u64, key: &[u8], bytes: &[u8], expiry: Expiry) {
        let place = self.databases[db].table.find(hash, key);
        let fresh = place.filter(|place| self.databases[db].table.at(*place).expire_at_ms() == 0);
        // A walk may still need the old bytes.
        if let Some(place) = fresh
            && !matches!(expiry, Expiry::At(_))
            && Str::is_long(bytes)
            && self.walks.is_idle()
        {
            let record = self.databases[db].table.at_mut(place);
            if let Value::String(old) = &mut record.value
                && old.overwrite(bytes)
            {
                let version = self.change(Effect::Set, db, hash);
                self.gazette.changed(db, key);
                let record = self.databases[db].table.at_mut(place);
                record.stamp.set_version(version);
                self.access.used(&self.settings, record);
                return;
            }
        }
        self.set(db, hash, key, Value::String(Str::new(bytes)), expiry);
    }

    /// Gives a key another deadline; 0 is none. False if the key does not exist.
    pub(crate) fn set_expiry(&mut self, db: usize, hash: u64, key: &[u8], expire_at_ms: u64) -> bool {
        let Some(place) = self.databases[db].table.find(hash, key) else { return false };
        let record = self.databases[db].table.at(place);
        if self.is_expired(record) {
            return false;
        }
        self.walks.keep(db, hash, record, false);
        let version = self.change(Effect::Deadline, db, hash ^ expire_at_ms);
        self.gazette.changed(db, key);
        self.databases[db].set_deadline(hash, place, expire_at_ms);
        let record = self.databases[db].table.at_mut(place);
        record.touch(version);
        self.access.used(&self.settings, record);
        true
    }

    /// Takes a key out: its value and its deadline.
    pub(crate) fn take(&mut self, db: usize, hash: u64, key: &[u8]) -> Option<(Value, u64)> {
        let record = self.databases[db].table.get(hash, key)?;
        if self.is_expired(record) {
            return None;
        }
        self.walks.keep(db, hash, record, true);
        let version = self.change(Effect::Remove, db, hash);
        self.gazette.changed(db, key);
        let mut record = self.databases[db].remove(hash, key)?;
        self.note_taken(db, key, &mut record.value);
        self.trace(db, hash, None, version);
        self.signal_if_gone(db, key, &record.value);
        let expire_at_ms = record.expire_at_ms();
        Some((record.value, expire_at_ms))
    }

    /// Removes a key. False if it does not exist.
    pub(crate) fn remove(&mut self, db: usize, hash: u64, key: &[u8]) -> bool {
        let Some((value, _)) = self.take(db, hash, key) else { return false };
        self.throw_away(value);
        true
    }

    /// A key comes from another shard, also if its time is over. For clients nothing changes.
    pub(crate) fn arrive(&mut self, db: usize, key: &[u8], value: Value, expire_at_ms: u64) {
        self.leave(db, key);
        let hash = self.hash(key);
        let version = self.change(Effect::Set, db, hash);
        if matches!(value, Value::Queue(_)) {
            self.alarms.changed(db, key);
        }
        let mut record = Record::new(Key::new(key), value, expire_at_ms, version);
        record.touch(version);
        record.stamp.set_last_use(self.access.first_use(&self.settings));
        self.databases[db].insert(hash, record);
        self.inventory.note(hash, key);
    }

    /// A key goes to another shard.
    pub(crate) fn leave(&mut self, db: usize, key: &[u8]) {
        let hash = self.hash(key);
        let Some(record) = self.databases[db].remove(hash, key) else { return };
        self.walks.keep(db, hash, &record, true);
        self.change(Effect::Remove, db, hash);
        if matches!(record.value, Value::Queue(_) | Value::Stream(_)) {
            self.alarms.changed(db, key);
        }
        self.throw_away(record.value);
    }

    /// Removes all keys of a database.
    pub(crate) fn flush(&mut self, db: usize) {
        if let Some(journal) = self.journal() {
            journal.put(db, &[b"FLUSHDB"], true);
        }
        // Whoever caches is told of an empty one, too, as by Redis.
        self.gazette.any_changed();
        self.end_all_leases(db);
        if self.databases[db].table.is_empty() {
            // Other shards may have had keys in it.
            if self.level().bounds_captures && self.shard_count() > 1 {
                self.gazette.notes.database("flushdb", db);
            }
            return;
        }
        let version = self.change(Effect::Flush, db, 0);
        self.gazette.notes.database("flushdb", db);
        if self.can_undo() {
            self.remove_all_undoably(db, version);
            self.alarms.flushed(db);
            return self.signal_all(db, true);
        }
        self.garbage.extend(std::mem::take(&mut self.databases[db].visits).into_garbage());
        let (table, deadlines) = self.databases[db].take_contents();
        self.garbage.push(Garbage::Deadlines(deadlines));
        let table = Arc::new(table);
        for walk in self.walks.all() {
            walk.flushed(db, &table);
        }
        self.alarms.flushed(db);
        self.signal_all(db, true);
        self.throw_away_table(table);
    }

    /// Exchanges the contents of two databases.
    pub(crate) fn swap(&mut self, a: usize, b: usize) {
        if a == b {
            return;
        }
        if let Some(journal) = self.journal() {
            journal.put(0, &[b"SWAPDB", a.to_string().as_bytes(), b.to_string().as_bytes()], true);
        }
        let version = self.change(Effect::Swap, a, b as u64);
        [a, b].iter().for_each(|db| self.end_all_leases(*db));
        self.keep_swap(a, b);
        self.gazette.any_changed();
        self.databases.swap(a, b);
        // Keys of both may have changed last in one entry: a version does not tell them apart.
        self.estimates = Estimates::default();
        let (low, high) = self.databases.split_at_mut(a.max(b));
        low[a.min(b)].swapped(&mut high[0], version);
        self.alarms.swapped(a, b, self.level().keeps_timers);
        self.swap_captures(a, b);
        [a, b].iter().for_each(|db| self.gazette.notes.database("swapdb", *db));
        for walk in self.walks.all() {
            walk.swapped(a, b);
        }
        self.signal_all(a, false);
        self.signal_all(b, false);
    }

    /// What each entry does for keys past their deadline: no more than it has work of its own, for others wait behind it. The leader asks
    /// for more when nobody does.
    pub(crate) fn reclaim_some(&mut self, entry_bytes: usize) {
        if !self.settings.reclaims_lazily {
            self.reclaim(match self.level().reclaims_in_proportion {
                true => RECLAIM_BY_ENTRY + entry_bytes / BYTES_PER_RECLAIM,
                false => RECLAIM_MAX,
            });
        }
    }

    /// Frees at most so many keys past their deadline, earliest first.
    pub(crate) fn reclaim(&mut self, keys_max: usize) {
        while let Some((db, key)) = self.meta.leases.take_over(self.meta.time_ms, |key| self.holds.has(key)) {
            self.waiters.signal(db, &key, false);
        }
        for _ in 0..keys_max {
            let first = self.databases.iter().enumerate().min_by_key(|(_, d)| d.first_deadline_ms());
            let Some((db, database)) = first else { return };
            if database.first_deadline_ms() > self.meta.time_ms || self.stands_still() {
                return;
            }
            let Some((deadline_ms, hash)) = database.first_deadline() else { return };
            self.reclaim_one(db, deadline_ms, hash);
        }
    }

    /// Frees the keys with one deadline and hash: nearly always one.
    fn reclaim_one(&mut self, db: usize, deadline_ms: u64, hash: u64) {
        let same = self.databases[db].same_hash(hash).filter(|record| record.expire_at_ms() == deadline_ms);
        let keys: smallvec::SmallVec<[Key; 1]> = same.map(|record| record.key.clone()).collect();
        assert!(!keys.is_empty(), "every deadline belongs to a key");
        for key in keys {
            let record = self.databases[db].remove(hash, key.as_bytes()).expect("it was just there");
            self.walks.keep(db, hash, &record, true);
            // The key went when it was last changed, as it were: a watch that began later saw it missing already.
            let version = self.databases[db].version_of(&record);
            self.databases[db].traces.note(hash, version);
            self.counters.expired();
            self.note_effect(Effect::Reclaim, db, hash);
            self.tell_expired(db, key.as_bytes());
            if is_planted(Bug::ExpiryEndsLease) {
                self.end_lease(db, key.as_bytes());
            }
            self.signal_if_gone(db, key.as_bytes(), &record.value);
            self.throw_away(record.value);
        }
    }

    fn tell_expired(&mut self, db: usize, key: &[u8]) {
        if !is_planted(Bug::ExpiryNotTold) {
            self.gazette.changed(db, key);
        }
        self.gazette.event(Events::EXPIRED, "expired", db, key);
    }

    /// Tells who waits for a key that it holds a new value, if it is one that anybody can wait for.
    fn signal_if_ready(&mut self, db: usize, key: &[u8], value: &Value) {
        if !self.waiters.is_empty()
            && matches!(value, Value::List(_) | Value::SortedSet(_) | Value::Stream(_) | Value::Queue(_))
        {
            self.waiters.signal(db, key, false);
        }
    }

    /// Tells who waits for a group of a stream that the stream is gone, and who waits for a lock that the key is free.
    fn signal_if_gone(&mut self, db: usize, key: &[u8], value: &Value) {
        if matches!(value, Value::Queue(_)) {
            self.alarms.changed(db, key);
        }
        let is_stream = matches!(value, Value::Stream(_));
        if !self.waiters.is_empty() && (is_stream || self.waiters.want_locks()) {
            self.waiters.signal(db, key, true);
        }
    }

    /// Tells all who wait for keys of a database that all its keys are others now, or gone.
    fn signal_all(&mut self, db: usize, gone: bool) {
        for key in self.waiters.keys_of(db) {
            let is_gone = gone || self.live(db, self.hash(&key), &key).is_none();
            self.waiters.signal(db, &key, is_gone);
        }
    }

    /// Notes a change and returns the version it gets.
    pub(super) fn change(&mut self, effect: Effect, db: usize, what: u64) -> u64 {
        self.changed = true;
        self.note_effect(effect, db, what);
        self.meta.version + 1
    }

    pub(crate) fn note_effect(&mut self, effect: Effect, db: usize, what: u64) {
        let word = what ^ (effect as u64) << 56 ^ (db as u64) << 40;
        self.effects = (self.effects.rotate_left(23) ^ word).wrapping_mul(0x9fb2_1c65_1e98_df25);
    }
}
