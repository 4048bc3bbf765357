//! Repeats the changes of keys.
//!
//! Expiry times are absolute, and many have passed when the file is replayed. A change of a key that has
//! expired must not create it again, and a key whose TTL was extended must return although its first TTL has
//! ended.

use quorate_data::number::I64_TEXT_BYTES_MAX;
use quorate_data::rdb::Version;
use quorate_data::types::list::End;
use quorate_data::types::sample::sample;
use quorate_data::value::Value;
use quorate_script::Sha;

use super::commands::Cause;
use super::guard::Guard;
use super::modules::{put_filter, put_items, put_json};
use super::strings::put_string;
use super::{SCRIPT_ARGS_MAX, fits_script};
use crate::command::{Change, Repeat};
use crate::psync::translate::{KeyWriter, removed_range};
use crate::state::keyspace::{Keyspace, is_past};
use crate::state::observers::psync_journal::{Journal, OldKey};
use crate::state::storage::table::Record;
use crate::state::timelines::deferred_effects::DbKey;
use crate::state::timelines::footprint::Observation;

/// The default limit of an argument. A larger value is computed again by its command.
pub(super) const PAYLOAD_BYTES_MAX: usize = 512 << 20;

/// The expiry time of a key until it gets its final one. It tells the key from one whose extension was
/// skipped.
pub(super) const SUSPENDED_MS: u64 = 253_402_300_798_765;

/// Executes a command. If that creates the key, it gets the expiry time in the first argument.
pub(super) const KEEP_TTL: &[u8] =
    b"if redis.call('EXISTS', KEYS[1]) == 1 then return redis.call(unpack(ARGV, 2)) end \
    redis.pcall(unpack(ARGV, 2)) redis.call('PEXPIREAT', KEYS[1], ARGV[1])";
/// Restores a missing key from the time in the first argument on. Before that time, a client has deleted it.
pub(super) const REVIVE: &[u8] = b"local now = redis.call('TIME') if now[1] * 1000 + now[2] / 1000 >= \
     tonumber(ARGV[1]) then redis.pcall('RESTORE', KEYS[1], unpack(ARGV, 2)) end";
/// Sets the second expiry time, unless the target has extended the TTL beyond the first, or has removed it.
/// The third argument is the old expiry time or 0. A key without a TTL gets one millisecond more.
const SUSPEND_TTL: &[u8] = b"local ms = redis.call('PEXPIRETIME', KEYS[1]) if ms <= tonumber(ARGV[1]) and \
     (ms > 0 or ARGV[3] == '0') then redis.call('PEXPIREAT', KEYS[1], ARGV[2] + (ms < 0 and 1 or 0)) end";
/// The arguments are [`SUSPENDED_MS`], and the expiry time or 0 for a key that had a TTL and for one that had
/// none.
pub(super) const RESUME_TTL: &[u8] =
    b"local ms = ({ARGV[2], ARGV[3]})[redis.call('PEXPIRETIME', KEYS[1]) - ARGV[1] + 1] \
    if ms == '0' then redis.call('PERSIST', KEYS[1]) elseif ms then redis.call('PEXPIREAT', KEYS[1], ms) end";
/// Deletes a key whose payload has the given SHA-1.
const EVICT: &[u8] = b"local payload = redis.pcall('DUMP', KEYS[1]) \
    if type(payload) == 'string' and redis.sha1hex(payload) == ARGV[1] then redis.call('DEL', KEYS[1]) end";
/// Removes the members that still have their scores. The arguments are pairs of a member and its score.
const REMOVE_SCORED: &[u8] = b"for i = 1, #ARGV, 2 do if tonumber(redis.call('ZSCORE', KEYS[1], ARGV[i]) or \
     '') == tonumber(ARGV[i + 1]) then redis.call('ZREM', KEYS[1], ARGV[i]) end end";
/// Keeps a lock held until the time that its holder was promised, unless another client has it.
pub(super) const HOLD: &[u8] = b"local now = redis.call('TIME') local ms = math.min(ARGV[2] - now[1] * 1000 \
     - math.floor(now[2] / 1000), 86400000) if ms > 0 and redis.pcall('EXTEND', KEYS[1], ARGV[1], ms) ~= 1 \
     then redis.call('LOCK', KEYS[1], ms) end";

impl KeyWriter<'_> {
    /// Writes a command so that it does not bring back a key that has expired. Returns false for a key
    /// without a TTL.
    pub(crate) fn line_for_expiring_key(&mut self, name: &str, behind_key: &[&[u8]]) -> bool {
        let expiry = match self.journal.deferred().expiry_ms {
            0 => return false,
            ms => ms.to_string(),
        };
        let head = [expiry.as_str()].into_iter().chain(name.split(' ')).map(str::as_bytes);
        let args: Vec<&[u8]> = head.chain([self.key]).chain(behind_key.iter().copied()).collect();
        if fits_script(&args) {
            self.script(KEEP_TTL, &args);
        } else {
            self.journal.line(self.db, &args[1..]);
            self.journal.line(self.db, &[b"PEXPIREAT", self.key, expiry.as_bytes(), b"NX"]);
        }
        true
    }

    pub(super) fn script(&mut self, source: &[u8], args: &[&[u8]]) {
        let head: [&[u8]; 4] = [b"EVAL", source, b"1", self.key];
        self.journal.line(self.db, &[&head, args].concat());
    }

    /// Ends [`SUSPEND_TTL`]. A key that had no TTL at the target gets `persistent_ms`.
    pub(super) fn resume_ttl(&mut self, ms: u64, persistent_ms: u64) {
        let times = [SUSPENDED_MS, ms, persistent_ms].map(|ms| ms.to_string());
        self.script(RESUME_TTL, &times.each_ref().map(String::as_bytes));
    }

    pub(super) fn expire_at(&mut self, ms: u64) {
        if ms > 0 {
            self.line("PEXPIREAT", &[ms.to_string().as_bytes()]);
        }
    }
}

/// One key before and after a command.
pub(super) struct KeyChange<'a> {
    pub(super) at: &'a DbKey,
    pub(super) old: &'a OldKey,
    pub(super) new: Option<&'a Record>,
}

impl KeyChange<'_> {
    pub(super) fn writer<'a>(&'a self, journal: &'a mut Journal) -> KeyWriter<'a> {
        KeyWriter { journal, db: self.at.0, key: &self.at.1 }
    }

    /// Runs `write`, whose commands change a part of the value.
    pub(super) fn write_within<T>(
        &self,
        journal: &mut Journal,
        write: impl FnOnce(&mut KeyWriter<'_>) -> T,
    ) -> T {
        let deferred = journal.deferred();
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

    pub(super) fn values(&self) -> (Option<&Value>, Option<&Value>) {
        (self.old.value.as_ref(), self.new.map(|record| &record.value))
    }
}

impl Keyspace {
    fn record_at(&self, (db, key): &DbKey) -> Option<&Record> {
        self.databases.get(*db)?.table.get(self.hash(key), key)
    }

    pub(super) fn payload_of(&self, value: &Value) -> Vec<u8> {
        self.whole_payload(value, Version::default(), self.time_ms())
    }

    /// Translates the keys that have changed since the last call.
    pub(super) fn put_changes(&self, journal: &mut Journal, cause: &mut Cause<'_>) {
        let mut touched = std::mem::take(&mut journal.touched);
        journal.keeps_values = true;
        for (at, old) in touched.iter_mut().filter(|(_, old)| is_past(old.expiry_ms, self.time_ms())) {
            let (has_ttl, queue) = (journal.deferred().ttls.remove(at), journal.deferred().queues.remove(at));
            journal.unconditionally(|journal| {
                let mut out = KeyWriter { journal, db: at.0, key: &at.1 };
                if has_ttl {
                    out.resume_ttl(old.expiry_ms, old.expiry_ms);
                } else if queue.is_some_and(|queue| queue.expiry_ms != old.expiry_ms && queue.base.is_some())
                {
                    out.expire_at(old.expiry_ms);
                }
            });
            journal.deferred().streams.remove(at);
            *old = OldKey::default();
        }
        let mut changes =
            Vec::from_iter(touched.iter().map(|(at, old)| KeyChange { at, old, new: self.record_at(at) }));
        changes.retain(|change| {
            let is_due = (change.old.existed || change.new.is_some()) && !self.defer(journal, cause, change);
            journal.deferred().note_acknowledgement(cause, change);
            journal.observe_consumed(cause, change);
            is_due
        });
        if changes.is_empty() || journal.deferred().in_inherited_job {
            return;
        }
        let has_member_ttls = changes[0]
            .old
            .value
            .as_ref()
            .is_some_and(|old| cause.args.iter().any(|arg| old.expiry_of(arg).is_some()));
        if cause.repeat == Repeat::Verbatim && has_member_ttls {
            cause.repeat = Repeat::Members;
        }
        if cause.repeat != Repeat::Implicit {
            changes.iter().for_each(|change| self.observe_change(journal.deferred(), change, cause.usage));
        }

        let start = journal.mark();
        let suspended =
            Vec::from_iter(changes.iter().filter(|change| journal.deferred().ttls.contains(change.at)));
        match cause.repeat {
            Repeat::Implicit => {}
            Repeat::Eviction => changes.iter().for_each(|change| self.put_eviction(journal, change)),
            Repeat::Value => changes.iter().for_each(|change| self.put_value(journal, cause, change)),
            Repeat::Rename => self.put_rename(journal, cause, &changes),
            Repeat::Expiry => changes.iter().for_each(|change| self.put_expiry(journal, cause, change)),
            Repeat::Json(write) => changes.iter().for_each(|change| put_json(journal, cause, write, change)),
            Repeat::Filter(write) => put_filter(journal, cause, write, &changes[0]),
            Repeat::BloomItems => put_items(journal, cause, &changes[0]),
            Repeat::Verbatim => {
                changes[0].write_within(journal, |out| out.line(&cause.name.to_uppercase(), &cause.args[2..]))
            }
            Repeat::Elements | Repeat::Members | Repeat::Stream => {
                let source =
                    changes.iter().find(|change| *change.at.1 == *cause.args[1]).unwrap_or(&changes[0]);
                for change in &changes {
                    if !change.write_within(journal, |out| self.put_delta(out, cause, change, source)) {
                        self.put_value(journal, cause, change);
                    }
                }
            }
        }
        let conditions = Vec::from_iter(changes.iter().flat_map(|change| cause.conditions(change)));
        journal.guard(start, Guard::All, &conditions);

        // The command has replaced these TTLs, but the target may skip it, or keep other elements in the key.
        for change in suspended {
            let has_ended = change.new.is_none() || !journal.deferred().ttls.contains(change.at);
            if has_ended || change.new.map(Record::expire_at_ms) != Some(change.old.expiry_ms) {
                journal
                    .deferred()
                    .observations
                    .push(Observation::ReplacedTtl(change.at.clone(), change.old.expiry_ms));
            }
            if has_ended {
                journal.deferred().ttls.remove(change.at);
                journal.unconditionally(|journal| change.writer(journal).resume_ttl(change.old.expiry_ms, 0));
            }
        }
    }

    /// Handles the change of a lock or within a queue or a stream. Returns false for any other change.
    fn defer(&self, journal: &mut Journal, cause: &Cause<'_>, change: &KeyChange<'_>) -> bool {
        let is_moved = cause.repeat == Repeat::Rename || cause.effects.change == Change::Restore;
        match change.values() {
            (_, Some(Value::Lock(_))) => _ = journal.deferred().locks.insert(change.at.clone()),
            (Some(Value::Lock(lock)), None) => {
                journal.deferred().locks.remove(change.at);
                change.writer(journal).line_if_known("RELEASE", &[lock.token().to_string().as_bytes()]);
            }
            (_, Some(Value::Stream(_))) if matches!(cause.repeat, Repeat::Implicit | Repeat::Expiry) => {
                return false;
            }
            (old, Some(new @ Value::Stream(_))) if cause.repeat == Repeat::Stream => {
                // The net change must not include the entries that the target adds itself.
                if journal.deferred().in_inherited_job {
                    if let Some((base, old)) = journal.deferred().streams.remove(change.at).zip(old) {
                        change.write_within(journal, |out| self.put_stream(out, base.as_ref(), old));
                    }
                } else if self.capture_at(change.at.0, &change.at.1).is_some() {
                    change.write_within(journal, |out| self.put_stream(out, old, new));
                } else {
                    journal.deferred().streams.entry(change.at.clone()).or_insert_with(|| old.cloned());
                    if let (Some(Value::Stream(old)), Value::Stream(new)) = (old, new) {
                        journal.keep_consumed_entries(cause, change, old, new);
                        let is_added =
                            cause.effects.change == Change::AddEntry && new.last_id() != old.last_id();
                        if new.len() < old.len() + usize::from(is_added) {
                            journal.deferred().observations.push(Observation::Removal(change.at.clone()));
                        }
                    }
                    let last_id = |value: &Value| value.as_stream().ok().map(|stream| stream.last_id());
                    if let Some(id) = last_id(new).filter(|id| {
                        cause.effects.change == Change::AddEntry && Some(*id) != old.and_then(last_id)
                    }) {
                        journal.deferred().add_entry(change.at, id);
                    }
                }
            }
            (_, Some(Value::Queue(new))) if !is_moved => {
                if self.capture_at(change.at.0, &change.at.1).is_some() {
                    return cause.repeat != Repeat::Expiry;
                }
                journal.deferred().queue_changed(change, cause.effects.change, new);
                if cause.effects.change == Change::ManageJobs && !journal.deferred().in_inherited_job {
                    journal.deferred().observations.push(Observation::Removal(change.at.clone()));
                }
                if let Some(Value::Queue(old)) = &change.old.value {
                    journal.keep_consumed_jobs(change, old, new);
                }
            }
            _ => {
                self.drop_net_change(journal, change);
                return false;
            }
        }
        true
    }

    pub(super) fn put_deferred_stream(&self, journal: &mut Journal, at: &DbKey) {
        if let Some((base, record)) = journal.deferred().streams.remove(at).zip(self.record_at(at)) {
            let change = KeyChange { at, old: &OldKey::default(), new: Some(record) };
            change.write_within(journal, |out| self.put_stream(out, base.as_ref(), &record.value));
        }
    }

    /// Writes the deferred effects on one key.
    pub(super) fn put_deferred(&self, journal: &mut Journal, at: &DbKey) {
        self.put_deferred_stream(journal, at);
        let deferred = journal.deferred();
        let (queue, has_ttl, is_lock) =
            (deferred.queues.remove(at), deferred.ttls.remove(at), deferred.locks.remove(at));
        let (Some(record), now_ms) = (self.record_at(at), deferred.now_ms) else {
            if has_ttl {
                KeyWriter { journal, db: at.0, key: &at.1 }.resume_ttl(0, 0);
            }
            return;
        };
        let (mut out, until_ms) = (KeyWriter { journal, db: at.0, key: &at.1 }, record.expire_at_ms());
        match (&record.value, queue) {
            (Value::Lock(lock), _) if is_lock && until_ms > now_ms => {
                out.script(HOLD, &[lock.token().to_string().as_bytes(), until_ms.to_string().as_bytes()]);
            }
            (Value::Queue(new), Some(changed)) => {
                let is_extended = changed.expiry_ms > 0 && !(1..=changed.expiry_ms).contains(&until_ms);
                if let Some(base) = changed.base.as_ref().filter(|_| is_extended) {
                    self.put_if_missing(
                        &mut out,
                        &Value::Queue(Box::new(base.clone())),
                        changed.expiry_ms,
                        0,
                    );
                    out.line("PERSIST", &[]);
                }
                self.put_queue(&mut out, changed, new);
                out.expire_at(until_ms);
            }
            _ if has_ttl => {
                out.journal.deferred().observations.push(Observation::ReplacedTtl(at.clone(), until_ms));
                out.resume_ttl(until_ms, until_ms);
            }
            _ => {}
        }
    }

    pub(super) fn put_value(&self, journal: &mut Journal, cause: &Cause<'_>, change: &KeyChange<'_>) {
        if put_string(journal, cause, change) {
            return;
        }
        journal.deferred().ttls.remove(change.at);
        let mut out = change.writer(journal);
        match change.new {
            None => out.line("DEL", &[]),
            Some(record) if matches!(record.value, Value::String(_)) => out.whole(record),
            Some(record) => {
                let (payload, expiry) = (self.payload_of(&record.value), record.expire_at_ms().to_string());
                match payload.len() <= PAYLOAD_BYTES_MAX {
                    true => out.line("RESTORE", &[expiry.as_bytes(), &payload, b"REPLACE", b"ABSTTL"]),
                    false => journal.line(cause.db, cause.args),
                }
            }
        }
    }

    /// Creates a key if the target lacks it after `from_ms`. `expiry_ms` may be 0.
    pub(super) fn put_if_missing(
        &self,
        out: &mut KeyWriter<'_>,
        value: &Value,
        from_ms: u64,
        expiry_ms: u64,
    ) {
        let (payload, from, expiry) = (self.payload_of(value), from_ms.to_string(), expiry_ms.to_string());
        let args = [from.as_bytes(), expiry.as_bytes(), &payload, b"ABSTTL"];
        if fits_script(&args) {
            out.script(REVIVE, &args);
        } else if payload.len() <= PAYLOAD_BYTES_MAX {
            out.line("RESTORE", &args[1..]);
        }
    }

    fn put_expiry(&self, journal: &mut Journal, cause: &Cause<'_>, change: &KeyChange<'_>) {
        let (old_ms, new_ms) = (change.old.expiry_ms, change.new.map_or(1, Record::expire_at_ms));
        if old_ms == new_ms {
            return;
        }
        let is_suspended = journal.deferred().ttls.remove(change.at);
        let is_extended = old_ms > 0 && !(1..old_ms).contains(&new_ms);
        let Some(record) = change.new.filter(|_| is_suspended || is_extended) else {
            let expiry = new_ms.to_string();
            // The target has not got the TTL of a queue yet.
            let is_queue = matches!(change.old.value, Some(Value::Queue(_)));
            let options =
                ["NX", "XX", "LT"].into_iter().filter(|option| !is_queue && cause.has_option(option));
            let words = [expiry.as_str()].into_iter().chain(options).map(str::as_bytes);
            return change.writer(journal).line("PEXPIREAT", &Vec::from_iter(words));
        };
        journal.deferred().ttls.insert(change.at.clone());
        journal.deferred().suspended.insert(change.at.clone(), new_ms);
        if !is_suspended {
            journal.unconditionally(|journal| {
                self.put_if_missing(&mut change.writer(journal), &record.value, old_ms, SUSPENDED_MS);
            });
        }
        if new_ms == 0 {
            return change.writer(journal).line("PERSIST", &[]);
        }
        let times = [old_ms.max(new_ms), SUSPENDED_MS, old_ms].map(|ms| ms.to_string());
        change.writer(journal).script(SUSPEND_TTL, &times.each_ref().map(String::as_bytes));
    }

    fn put_eviction(&self, journal: &mut Journal, change: &KeyChange<'_>) {
        if let (Some(old), None) = change.values() {
            change.writer(journal).script(EVICT, &[Sha::of(&self.payload_of(old)).to_string().as_bytes()]);
        }
    }

    fn put_rename(&self, journal: &mut Journal, cause: &Cause<'_>, changes: &[KeyChange<'_>]) {
        let Some((to, record)) = changes.iter().find_map(|change| Some((change, change.new?))) else {
            return;
        };
        if record.expire_at_ms() > 0 {
            self.put_if_missing(
                &mut KeyWriter { journal, db: cause.db, key: cause.args[1] },
                &record.value,
                record.expire_at_ms(),
                SUSPENDED_MS,
            );
        }
        journal.deferred().ttls.remove(to.at);
        journal.line(cause.db, cause.args);
        if record.expire_at_ms() > 0 {
            to.writer(journal).resume_ttl(record.expire_at_ms(), 0);
        }
    }

    /// Writes the change within a value. `source` is the key that elements were taken from. Returns false if
    /// the whole value is needed.
    fn put_delta(
        &self,
        out: &mut KeyWriter<'_>,
        cause: &mut Cause<'_>,
        change: &KeyChange<'_>,
        source: &KeyChange<'_>,
    ) -> bool {
        let (old, new) = change.values();
        let empty = match old.or(new) {
            Some(Value::List(_)) => Value::List(Default::default()),
            Some(Value::Hash(_)) => Value::Hash(Default::default()),
            Some(Value::Set(_)) => Value::Set(Default::default()),
            Some(Value::SortedSet(_)) => Value::SortedSet(Default::default()),
            _ => return false,
        };
        let (old, new, rules) = (old.unwrap_or(&empty), new.unwrap_or(&empty), &self.settings.rules);
        match (old, new) {
            (Value::List(old), Value::List(new)) => {
                let (from, to) = cause.effects.ends.of(cause.args);
                // The push comes first, so that a list that is rotated keeps its TTL.
                if let Some(to) = to.filter(|_| out.key == cause.args[2]) {
                    out.line(if to == End::Front { "LPUSH" } else { "RPUSH" }, new.peek(to).as_slice());
                }
                let count =
                    if to.is_some() { usize::from(change.at == source.at) } else { old.len() - new.len() };
                let (first, side) = if from == End::Front { (0, "1") } else { (old.len() - count, "-1") };
                old.range(first, count).for_each(|element| out.line("LREM", &[side.as_bytes(), element]));
            }
            (Value::Set(before), Value::Set(after)) if cause.repeat == Repeat::Elements => {
                let picked = sample(&mut cause.random, before.len(), before.len() - after.len());
                let mut scratch = [0; I64_TEXT_BYTES_MAX];
                let mut names =
                    Vec::from_iter(before.at(&picked).map(|member| member.bytes(&mut scratch).to_vec()));
                if names.iter().any(|name| after.contains(rules, name)) {
                    names = before.iter().map(|member| member.bytes(&mut scratch).to_vec()).collect();
                }
                return out.members(&Vec::from_iter(names.iter().map(Vec::as_slice)), old, new, rules);
            }
            (Value::SortedSet(set), _)
                if cause.effects.change == Change::RemoveScores && old.expirations().is_none() =>
            {
                for members in removed_range(Some(old), change.values().1).chunks(SCRIPT_ARGS_MAX / 8) {
                    let score =
                        |member: &&[u8]| format!("{:e}", set.score(rules, member).unwrap_or_default());
                    let scores = Vec::from_iter(members.iter().map(score));
                    let pairs =
                        members.iter().zip(&scores).flat_map(|(member, score)| [*member, score.as_bytes()]);
                    let pairs = Vec::from_iter(pairs);
                    if fits_script(&pairs) {
                        out.script(REMOVE_SCORED, &pairs)
                    } else {
                        out.line("ZREM", members)
                    }
                }
            }
            _ if cause.repeat == Repeat::Elements => {
                let (before, after) = source.values();
                return out.members(&removed_range(before, after), old, new, rules);
            }
            _ => return out.members(cause.args, old, new, rules),
        }
        true
    }
}
