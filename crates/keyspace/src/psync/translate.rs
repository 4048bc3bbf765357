//! Translates the effect of a command into Redis commands with the same effect.

use quorate_data::encodings::EncodingRules;
use quorate_data::error::CommandError;
use quorate_data::number::I64_TEXT_BYTES_MAX;
use quorate_data::random::Random;
use quorate_data::rdb::{self, Version};
use quorate_data::types::json::Dialect;
use quorate_data::types::list::End;
use quorate_data::types::sample::sample;
use quorate_data::types::sorted_set::SortedSet;
use quorate_data::types::stream::Stream;
use quorate_data::value::Value;
use quorate_inject::{Bug, is_injected};

use super::documents::{JsonLine, JsonLines, portable_writes, slices};
use super::full_sync::has_stream_settings;
use super::streams;
use crate::command::invoke::context::WriteCtx;
use crate::command::routing::keys_of;
use crate::command::{Change, Command, Effects, Group, Psync, Region};
use crate::state::keyspace::{Keyspace, is_past};
use crate::state::observers::psync_journal::{Journal, OldKey, is_quorate_only};
use crate::state::storage::table::Record;

impl Psync {
    /// Whether the effect is found by comparing a value with its previous state.
    fn needs_old_value(self) -> bool {
        matches!(
            self,
            Self::Pop
                | Self::Pick
                | Self::Ranks
                | Self::Members
                | Self::Store
                | Self::MoveRange
                | Self::Json(_)
        )
    }
}

/// The command that has changed keys.
struct Cause<'a> {
    effects: &'static Effects,
    translation: Psync,
    db: usize,
    args: &'a [&'a [u8]],
    random: Random,
}

/// How the write of another active-active region has changed a key in place.
pub(crate) enum RemoteChange<'a> {
    /// As these commands do. The key then has this expiry time, or 0.
    Lines(&'a [Vec<Vec<u8>>], u64),
    /// In at most these members. A stream has no members, and must suit [`streams::difference`].
    Members(&'a [&'a [u8]]),
    /// In any way, so that a replica needs the whole value.
    Unknown,
}

impl WriteCtx<'_> {
    /// Runs a command, and records its effect for Redis replicas.
    #[cold]
    pub(crate) fn call_journaled(
        &mut self,
        command: &'static Command,
        run: impl FnOnce(&mut Self) -> Result<(), CommandError>,
    ) -> Result<(), CommandError> {
        let effects = &command.effects;
        let translation = match effects.psync {
            // Valkey, and Redis before 8.2, lack the other operations.
            _ if effects.change == Change::Bitwise
                && !["and", "or", "xor", "not"]
                    .iter()
                    .any(|known| self.arg(1).eq_ignore_ascii_case(known.as_bytes())) =>
            {
                Psync::WholeValue
            }
            Psync::Derived if self.keyspace.is_replicated_exactly(self.db(), self.args) => Psync::Verbatim,
            Psync::Derived if command.group == Group::SortedSet => Psync::Store,
            translation => translation,
        };
        if let Some(journal) = self.keyspace.journal() {
            journal.keeps_values = translation.needs_old_value();
        }
        let mut cause = Cause { effects, translation, db: self.db(), args: self.args, random: self.random() };
        let result = run(self);
        self.keyspace.put_touched(&mut cause);
        result
    }
}

impl Keyspace {
    /// Whether a replica sees the keys of a command as this keyspace does. A replica keeps expired keys and
    /// members until its primary deletes them.
    fn is_replicated_exactly(&self, db: usize, args: &[&[u8]]) -> bool {
        let (table, now_ms) = (&self.databases[db].table, self.meta.time_ms);
        keys_of(args).filter_map(|key| table.get(self.settings.rules.hash(key), key)).all(|record| {
            !is_past(record.expire_at_ms(), now_ms)
                && !is_quorate_only(&record.value)
                && !has_stream_settings(&record.value, now_ms)
                && record.value.expirations().is_none()
                // RedisBloom refuses COPY.
                && !matches!(record.value, Value::Bloom(_) | Value::Cuckoo(_))
        })
    }

    /// Translates the changes that were made outside of commands.
    pub(crate) fn flush_journal(&mut self) {
        let Some(journal) = self.observers.journal.as_ref().filter(|journal| !journal.touched.is_empty())
        else {
            return;
        };
        if journal.deferred.is_some() {
            self.put_implicit_changes();
        } else {
            self.put_touched(&mut Cause {
                effects: &Effects::MEMBERS,
                translation: Psync::Members,
                db: 0,
                args: &[],
                random: Random::new(0),
            });
        }
    }

    /// Translates the last change of a key.
    pub(crate) fn journal_remote(&mut self, db: usize, key: &[u8], change: RemoteChange<'_>) {
        match change {
            RemoteChange::Members(args) => {
                let (effects, random) = (&Effects::MEMBERS, Random::new(0));
                self.put_touched(&mut Cause { effects, translation: Psync::Members, db, args, random });
            }
            RemoteChange::Unknown => {
                let Some(journal) = self.observers.journal.as_deref_mut() else { return };
                journal.touched.values_mut().for_each(|before| before.is_replaced = true);
                self.flush_journal();
            }
            RemoteChange::Lines(lines, expiry_ms) => {
                let Some(journal) = self.observers.journal.as_deref_mut() else { return };
                (journal.touched, journal.keeps_values) = Default::default();
                lines
                    .iter()
                    .for_each(|line| journal.line(db, &Vec::from_iter(line.iter().map(Vec::as_slice))));
                // The commands may have emptied a list, and created it again.
                if expiry_ms != 0 {
                    journal.line(db, &[b"PEXPIREAT", key, expiry_ms.to_string().as_bytes()]);
                }
            }
        }
    }

    /// Makes Redis replicas receive the whole value from the current command, which has stopped at a limit
    /// that Redis lacks.
    pub(crate) fn replicate_whole_value(&mut self) {
        if let Some(journal) = self.observers.journal.as_deref_mut() {
            journal.needs_whole_value = true;
        }
    }

    fn put_touched(&mut self, cause: &mut Cause<'_>) {
        let dialect = Dialect::of(self.level());
        let Some(journal) = self.observers.journal.as_deref_mut() else { return };
        let (mut touched, rules) = (std::mem::take(&mut journal.touched), &self.settings.rules);
        journal.keeps_values = false;
        if std::mem::take(&mut journal.needs_whole_value) {
            cause.translation = Psync::WholeValue;
        }
        if touched.is_empty() || cause.translation == Psync::Silent || journal.has_overflowed() {
            return;
        }
        for ((db, key), before) in &mut touched {
            // A Redis replica treats no key as expired when it executes the commands of its primary.
            let has_expired = before.is_replaced && is_past(before.expiry_ms, self.meta.time_ms);
            if has_expired && !before.was_quorate_only && !is_injected(Bug::ReplicaKeepsExpiredKey) {
                journal.line(*db, &[b"DEL", key]);
                *before = OldKey::default();
            }
        }
        let is_plain = !touched.values().any(|before| before.was_quorate_only);
        journal.needs_module |= matches!(
            cause.effects.region,
            Region::BloomReserve | Region::BloomAdd | Region::BloomInsert | Region::Command
        );
        match (cause.translation, cause.args) {
            (Psync::Verbatim, args) if is_plain => return journal.line(cause.db, args),
            (Psync::NonBlocking(name), [_, args @ .., _]) if is_plain => {
                return journal.line(cause.db, &[&[name.as_bytes()], args].concat());
            }
            _ => {}
        }
        let json = JsonLines::new(dialect);
        let moved = match cause.args {
            [_, source, ..] if cause.translation == Psync::MoveRange => {
                let old = touched.get(&(cause.db, (*source).into())).and_then(|before| before.value.as_ref());
                let new = self.databases[cause.db].table.get(rules.hash(source), source);
                removed_range(old, new.map(|record| &record.value))
            }
            _ => Vec::new(),
        };
        for ((db, key), before) in &touched {
            let record =
                self.databases.get(*db).and_then(|database| database.table.get(rules.hash(key), key));
            journal.is_incomplete |= record.is_some_and(|record| {
                is_quorate_only(&record.value) || has_stream_settings(&record.value, self.meta.time_ms)
            });
            journal.needs_module |= record.is_some_and(|record| record.value.module().is_some());
            let mut key_writer = KeyWriter { journal, db: *db, key };
            match record.filter(|record| !is_quorate_only(&record.value)) {
                Some(record)
                    if let Psync::Json(write) = cause.translation
                        && key_writer.json(json.of(write, cause.args, key), before, record) => {}
                Some(record)
                    if let Psync::Filter(form) = cause.translation
                        && is_plain =>
                {
                    key_writer.filter(form, cause.args, before, &record.value);
                }
                Some(record) if key_writer.difference(cause, &moved, before, record, rules) => {}
                Some(record) => key_writer.whole(record),
                None if before.existed && !before.was_quorate_only => key_writer.line("DEL", &[]),
                None => {}
            }
        }
    }
}

/// Writes the commands for one key to the journal.
pub(crate) struct KeyWriter<'a> {
    pub(crate) journal: &'a mut Journal,
    pub(crate) db: usize,
    pub(crate) key: &'a [u8],
}

impl KeyWriter<'_> {
    /// `name` may be two words.
    pub(crate) fn line(&mut self, name: &str, behind_key: &[&[u8]]) {
        if self.journal.deferred.is_some() && self.line_for_expiring_key(name, behind_key) {
            return;
        }
        let words = name.split(' ').map(str::as_bytes).chain([self.key]).chain(behind_key.iter().copied());
        self.journal.line(self.db, &words.collect::<Vec<_>>());
    }

    pub(crate) fn whole(&mut self, record: &Record) {
        let (expiry, mut scratch) = (record.expire_at_ms().to_string(), [0; I64_TEXT_BYTES_MAX]);
        match &record.value {
            Value::String(string) if record.expire_at_ms() == 0 => {
                self.line("SET", &[string.bytes(&mut scratch)])
            }
            Value::String(string) => {
                self.line("SET", &[string.bytes(&mut scratch), b"PXAT", expiry.as_bytes()])
            }
            value => {
                let payload = rdb::dump_without_ttls(value, Version::V11);
                self.line("RESTORE", &[expiry.as_bytes(), &payload, b"REPLACE", b"ABSTTL"]);
                for (ms, member) in value.expirations().into_iter().flat_map(|all| all.iter_from(0)) {
                    self.member_expiry(value, ms, member);
                }
            }
        }
    }

    /// Writes the change of a key as a delta. Returns false if the whole value must be sent. `moved` are the
    /// members of [`Psync::MoveRange`].
    fn difference(
        &mut self,
        cause: &mut Cause<'_>,
        moved: &[&[u8]],
        before: &OldKey,
        record: &Record,
        rules: &EncodingRules,
    ) -> bool {
        match (cause.translation, &before.value, &record.value) {
            (Psync::Store, Some(old), new) => {
                let Some(changed) = changed_scores(old, new, rules) else { return false };
                if !self.members(&changed, old, new, rules) {
                    return false;
                }
            }
            _ if before.is_replaced => return false,
            (Psync::Expiry, ..) => {}
            (Psync::Pop, Some(Value::List(old)), Value::List(new)) => {
                self.pop(
                    if cause.effects.ends.of(cause.args).0 == End::Front { "LPOP" } else { "RPOP" },
                    old.len() - new.len(),
                );
            }
            (Psync::Pop, Some(Value::SortedSet(old)), Value::SortedSet(new)) => {
                self.pop(
                    if cause.effects.ends.of(cause.args).0 == End::Front { "ZPOPMIN" } else { "ZPOPMAX" },
                    old.len() - new.len(),
                );
            }
            (Psync::Ranks, Some(Value::SortedSet(old)), Value::SortedSet(new)) if new.len() == old.len() => {}
            (Psync::Ranks, Some(Value::SortedSet(old)), Value::SortedSet(new)) if new.len() < old.len() => {
                let first = first_difference(old, new);
                let last = first + old.len() - new.len() - 1;
                self.line("ZREMRANGEBYRANK", &[first.to_string().as_bytes(), last.to_string().as_bytes()]);
            }
            (Psync::Pick, Some(Value::Set(old)), Value::Set(new)) => {
                for member in old.at(&sample(&mut cause.random, old.len(), old.len() - new.len())) {
                    let mut scratch = [0; I64_TEXT_BYTES_MAX];
                    let member = member.bytes(&mut scratch);
                    if new.contains(rules, member) {
                        return false;
                    }
                    self.line("SREM", &[member]);
                }
            }
            (Psync::Members | Psync::MoveRange, Some(old), new) if new.member_count() > 0 => {
                let names = if cause.translation == Psync::Members { cause.args } else { moved };
                if !self.members(names, old, new, rules) {
                    return false;
                }
            }
            (_, old, Value::Stream(new)) => {
                let is_propagated = match old {
                    Some(Value::Stream(old)) => streams::difference(self, cause.args, old, new),
                    _ if cause.effects.change != Change::AddEntry || new.is_empty() => false,
                    _ => streams::difference(self, cause.args, &Stream::new(), new),
                };
                if !is_propagated {
                    return false;
                }
            }
            _ => return false,
        }
        match record.expire_at_ms() {
            same if same == before.expiry_ms => {}
            0 => self.line("PERSIST", &[]),
            expiry_ms => self.line("PEXPIREAT", &[expiry_ms.to_string().as_bytes()]),
        }
        true
    }

    /// Writes the change of a JSON command. Returns false if the whole value must be sent.
    fn json(&mut self, line: JsonLine<'_>, before: &OldKey, record: &Record) -> bool {
        let old = before.value.as_ref().and_then(|old| old.as_json().ok());
        if before.existed && old.is_none() {
            return false;
        }
        let Some(writes) = portable_writes(old, &[line]) else { return false };

        for write in &writes {
            self.journal.line(self.db, &slices(&write.command(self.key)));
        }
        // A server may drop the TTL when it replaces a whole document.
        if record.expire_at_ms() != 0 && writes.iter().any(|write| write.replaces_root()) {
            self.line("PEXPIREAT", &[record.expire_at_ms().to_string().as_bytes()]);
        }
        true
    }

    fn pop(&mut self, name: &str, count: usize) {
        self.line(name, &[count.to_string().as_bytes()]);
    }
}

/// The adjacent members that were removed from a sorted set.
pub(crate) fn removed_range<'a>(old: Option<&'a Value>, new: Option<&Value>) -> Vec<&'a [u8]> {
    let Some(Value::SortedSet(old)) = old else { return Vec::new() };
    let (first, left) = match new {
        Some(Value::SortedSet(new)) => (first_difference(old, new), new.len()),
        _ => (0, 0),
    };
    old.range(first..first + old.len().saturating_sub(left), false).map(|(member, _)| member).collect()
}

/// The members in which two sorted sets differ. `None` if the new set is shorter than that list.
fn changed_scores<'a>(old: &'a Value, new: &'a Value, rules: &EncodingRules) -> Option<Vec<&'a [u8]>> {
    let (Value::SortedSet(before), Value::SortedSet(after)) = (old, new) else { return None };
    let is_changed = |&(member, score): &(&[u8], f64)| {
        before.score(rules, member).map(f64::to_bits) != Some(score.to_bits())
            || old.expiry_of(member) != new.expiry_of(member)
    };
    let removed = before.iter().filter(|(member, _)| after.score(rules, member).is_none());
    let changed = after.iter().filter(is_changed).chain(removed).map(|(member, _)| member);
    Some(changed.take(after.len()).collect::<Vec<_>>()).filter(|changed| changed.len() < after.len())
}

/// The rank at which the removed range started.
fn first_difference(old: &SortedSet, new: &SortedSet) -> usize {
    let (mut low, mut high) = (0, new.len());
    while low < high {
        let rank = low.midpoint(high);
        if old.range(rank..rank + 1, false).eq(new.range(rank..rank + 1, false)) {
            low = rank + 1;
        } else {
            high = rank;
        }
    }
    low
}
