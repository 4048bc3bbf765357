//! Translates the keys that a command has changed, each in the way that the command's record names.

use quorate_data::number::I64_TEXT_BYTES_MAX;
use quorate_data::rdb::Version;
use quorate_data::value::Value;
use quorate_script::Sha;

use super::commands::Cause;
use super::guard::Guard;
use super::modules::{put_filter, put_items, put_json};
use super::scripts::EVICT;
use super::strings::put_string;
use super::ttls::SUSPENDED_MS;
use crate::command::{Change, Repeat};
use crate::psync::translate::KeyWriter;
use crate::state::keyspace::{Keyspace, is_past};
use crate::state::observers::psync_journal::{Journal, OldKey};
use crate::state::storage::table::Record;
use crate::state::timelines::deferred_effects::DbKey;

/// The default limit of an argument. A larger value is computed again by its command.
pub(super) const PAYLOAD_BYTES_MAX: usize = 512 << 20;

impl Journal {
    /// A writer of commands on one key.
    pub(super) fn writer<'a>(&'a mut self, (db, key): &'a DbKey) -> KeyWriter<'a> {
        KeyWriter { journal: self, db: *db, key }
    }
}

impl KeyWriter<'_> {
    /// Writes the call of a script on the key.
    pub(super) fn script(&mut self, source: &[u8], args: &[&[u8]]) {
        let head: [&[u8]; 4] = [b"EVAL", source, b"1", self.key];
        self.journal.line(self.db, &[&head, args].concat());
    }
}

/// One key before and after a command.
pub(super) struct KeyChange<'a> {
    pub(super) at: &'a DbKey,
    pub(super) old: &'a OldKey,
    pub(super) new: Option<&'a Record>,
}

impl KeyChange<'_> {
    pub(super) fn db(&self) -> usize {
        self.at.0
    }

    pub(super) fn key(&self) -> &[u8] {
        &self.at.1
    }

    /// `None` if the key was missing, or if the journal has not kept its value.
    pub(super) fn old_value(&self) -> Option<&Value> {
        self.old.value.as_ref()
    }

    pub(super) fn new_value(&self) -> Option<&Value> {
        self.new.map(|record| &record.value)
    }

    /// The old and the new value.
    pub(super) fn values(&self) -> (Option<&Value>, Option<&Value>) {
        (self.old_value(), self.new_value())
    }

    pub(super) fn writer<'a>(&'a self, journal: &'a mut Journal) -> KeyWriter<'a> {
        journal.writer(self.at)
    }

    /// Runs `write`, whose commands change a part of the value. The key may have expired at the target, so if
    /// they create it, they also give it its expiry time.
    pub(super) fn write_within<T>(
        &self,
        journal: &mut Journal,
        write: impl FnOnce(&mut KeyWriter<'_>) -> T,
    ) -> T {
        let deferred = journal.deferred();
        debug_assert_eq!(deferred.expiry_ms, 0, "changes within values do not nest");
        match self.new {
            None => _ = deferred.ttls.remove(self.at),
            Some(record) if record.expire_at_ms() > 0 && deferred.ttls.contains(self.at) => {
                deferred.expiry_ms = SUSPENDED_MS
            }
            Some(record) => deferred.expiry_ms = record.expire_at_ms(),
        }

        let result = write(&mut self.writer(journal));
        journal.deferred().expiry_ms = 0;
        result
    }
}

impl Keyspace {
    /// The record of a key, also if it has expired.
    pub(super) fn record_at(&self, (db, key): &DbKey) -> Option<&Record> {
        self.databases.get(*db)?.table.get(self.hash(key), key)
    }

    /// The reply of DUMP for a value.
    pub(super) fn payload_of(&self, value: &Value) -> Vec<u8> {
        self.whole_payload(value, Version::default(), self.time_ms())
    }

    /// Translates the keys that have changed since the last call.
    pub(super) fn put_changes(&self, journal: &mut Journal, cause: &mut Cause<'_>) {
        let mut touched = std::mem::take(&mut journal.touched);
        journal.keeps_values = true;

        // The command has found these keys missing.
        for (at, old) in &mut touched {
            if is_past(old.expiry_ms, self.time_ms()) {
                journal.put_expiration(at, old.expiry_ms);
                *old = OldKey::default();
            }
        }

        let mut changes = Vec::with_capacity(touched.len());
        for (at, old) in &touched {
            let change = KeyChange { at, old, new: self.record_at(at) };
            let has_changed = old.existed || change.new.is_some();
            let is_due =
                has_changed && !self.is_cache_upkeep(cause, &change) && !self.defer(journal, cause, &change);
            journal.deferred().note_acknowledgement(cause, &change);
            journal.observe_consumed(cause, &change);
            if is_due {
                changes.push(change);
            }
        }
        // The target runs an inherited job itself, so its effects would be applied twice.
        if changes.is_empty() || journal.deferred().in_inherited_job {
            return;
        }

        // The same command could create a member without its TTL, if that has expired at the target.
        let has_member_ttls = changes[0]
            .old_value()
            .is_some_and(|old| cause.args.iter().any(|arg| old.expiry_of(arg).is_some()));
        if cause.repeat == Repeat::Verbatim && has_member_ttls {
            cause.repeat = Repeat::Members;
        }
        if cause.repeat != Repeat::Implicit {
            for change in &changes {
                self.observe_change(journal.deferred(), change, cause.usage);
            }
        }

        let start = journal.mark();
        let suspended =
            Vec::from_iter(changes.iter().filter(|change| journal.deferred().ttls.contains(change.at)));
        self.put_effects(journal, cause, &changes);
        let conditions = Vec::from_iter(changes.iter().flat_map(|change| cause.conditions(change)));
        journal.guard(start, Guard::All, &conditions);

        for change in suspended {
            journal.follow_suspended_ttl(change);
        }
    }

    /// Whether a change only fills a key from its origin, or drops that copy. A replay would send it there.
    fn is_cache_upkeep(&self, cause: &Cause<'_>, change: &KeyChange<'_>) -> bool {
        let cdc = &self.events.cdc;
        let is_fill = cdc.is_fill && cause.effects.change == Change::Set;
        let is_dropped = matches!(change.values(), (Some(Value::String(_)), None))
            && matches!(cause.repeat, Repeat::Eviction | Repeat::Expiry);
        (is_fill || is_dropped) && cdc.has_origin(change.db(), change.key())
    }

    /// Whether a change leaves a string that is sent to an origin. The file has the whole string, because it
    /// lacks the fill that an increment or an append has built on.
    fn is_origin_write(&self, change: &KeyChange<'_>) -> bool {
        matches!(change.new_value(), Some(Value::String(_)))
            && self.events.cdc.has_origin(change.db(), change.key())
    }

    /// Writes the commands that repeat the changes of one command.
    fn put_effects(&self, journal: &mut Journal, cause: &mut Cause<'_>, changes: &[KeyChange<'_>]) {
        let first = &changes[0];
        match cause.repeat {
            // The target makes such changes itself.
            Repeat::Implicit => {}
            Repeat::Eviction => changes.iter().for_each(|change| self.put_eviction(journal, change)),
            Repeat::Expiry => changes.iter().for_each(|change| self.put_expiry(journal, cause, change)),
            _ if changes.iter().any(|change| self.is_origin_write(change)) => {
                changes.iter().for_each(|change| self.put_value(journal, cause, change))
            }
            Repeat::Value => changes.iter().for_each(|change| self.put_value(journal, cause, change)),
            Repeat::Rename => self.put_rename(journal, cause, changes),
            Repeat::Json(write) => {
                for change in changes {
                    if !put_json(journal, cause, write, change) {
                        self.put_value(journal, cause, change);
                    }
                }
            }
            Repeat::Filter(write) => put_filter(journal, cause, write, first),
            Repeat::BloomItems => put_items(journal, cause, first),
            Repeat::Verbatim => {
                first.write_within(journal, |out| out.line(&cause.name.to_uppercase(), &cause.args[2..]))
            }
            Repeat::Elements | Repeat::Members | Repeat::Stream => {
                let source = changes.iter().find(|change| change.key() == cause.args[1]).unwrap_or(first);
                for change in changes {
                    if !change.write_within(journal, |out| self.put_delta(out, cause, change, source)) {
                        self.put_value(journal, cause, change);
                    }
                }
            }
        }
    }

    /// Writes the whole new value of a key with its TTL, or its deletion.
    fn put_value(&self, journal: &mut Journal, cause: &Cause<'_>, change: &KeyChange<'_>) {
        if !self.is_origin_write(change) && put_string(journal, cause, change) {
            return;
        }

        journal.deferred().ttls.remove(change.at);
        let mut out = change.writer(journal);
        match change.new {
            None => match self.events.cdc.vanished_value(change.db(), change.key()) {
                // The write had an expiry time in the past, and was no deletion.
                Some(text) => out.line("SET", &[text.bytes(&mut [0; I64_TEXT_BYTES_MAX]), b"PXAT", b"1"]),
                None => out.line("DEL", &[]),
            },
            Some(record) if matches!(record.value, Value::String(_)) => out.whole(record),
            Some(record) => {
                let payload = self.payload_of(&record.value);
                let expiry = record.expire_at_ms().to_string();
                if payload.len() <= PAYLOAD_BYTES_MAX {
                    out.line("RESTORE", &[expiry.as_bytes(), &payload, b"REPLACE", b"ABSTTL"]);
                } else {
                    journal.line(cause.db, cause.args);
                }
            }
        }
    }

    /// Deletes an evicted key if the target has the same value, because later writes have found it missing.
    fn put_eviction(&self, journal: &mut Journal, change: &KeyChange<'_>) {
        if let (Some(old), None) = change.values() {
            let sha = Sha::of(&self.payload_of(old)).to_string();
            change.writer(journal).script(EVICT, &[sha.as_bytes()]);
        }
    }

    /// Writes the command that has renamed a key.
    fn put_rename(&self, journal: &mut Journal, cause: &Cause<'_>, changes: &[KeyChange<'_>]) {
        let Some((to, record)) = changes.iter().find_map(|change| Some((change, change.new?))) else {
            return;
        };
        let expiry_ms = record.expire_at_ms();

        // The command would fail if its source has expired at the target.
        if expiry_ms > 0 {
            let mut source = KeyWriter { journal, db: cause.db, key: cause.args[1] };
            self.put_if_missing(&mut source, &record.value, expiry_ms, SUSPENDED_MS);
        }
        journal.deferred().ttls.remove(to.at);
        journal.line(cause.db, cause.args);
        if expiry_ms > 0 {
            to.writer(journal).resume_ttl(expiry_ms, 0);
        }
    }
}
