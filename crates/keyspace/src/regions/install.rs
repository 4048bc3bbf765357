//! Gives keys the values that their histories have.
//!
//! A finished rebuild may change millions of keys, so exchanges install it in slices. Until then a key is
//! *outdated*: its history has the right value. No command on a key sees that (R171). Apply first installs
//! the keys of a command, and a read runs on a copy of its keys.

use quorate_data::encodings::EncodingRules;
use quorate_data::value::Value;
use quorate_inject::inject;

use crate::command::{Change, Command, Props};
use crate::psync::remote;
use crate::psync::translate::RemoteChange;
use crate::state::keyspace::{Expiry, Keyspace, is_past};
use crate::state::regions::effect::{Effect, Op};
use crate::state::regions::history::{CaughtUp, KeyHistory, KeyId, Lag, OwnedKeyId, RANGES};
use crate::state::regions::marks::Place;
use crate::state::regions::run::Stored;
use crate::state::regions::{Regions, Target};
use crate::state::storage::key::Key;
use crate::state::storage::table::Record;

/// An exchange installs about this many keys.
pub(super) const SLICE_KEYS: usize = 2048;
/// Installing a key costs as much as passing this many that are up to date.
const PASSED_PER_KEY: usize = 16;

fn is_outdated(history: &KeyHistory) -> bool {
    history.lag == Lag::Replay
}

/// The value that a key must have, and how it has come about.
struct Merged {
    value: Option<Stored>,
    /// `None` if the value must replace the old one as a whole.
    edit: Option<Edit>,
}

/// Effects that have changed parts of a value.
struct Edit {
    /// They name at least the members that differ. Empty unless a Redis replica needs them.
    effects: Vec<Effect>,
    /// They have turned the old value into the new one.
    is_exact: bool,
}

impl Edit {
    /// Whether a stream cannot have got an entry at or below its old last ID. A replay inserts the late
    /// entries of other regions there, and XSETID can lower that ID.
    fn adds_entries_only_at_end(&self) -> bool {
        self.is_exact && self.effects.iter().all(|effect| effect.op() != Op::XSetId)
    }
}

/// What [`Catchup::run`] needs beside the history.
struct Catchup<'a> {
    /// What clients see.
    record: Option<&'a Record>,
    now_ms: u64,
    rules: &'a EncodingRules,
    /// False at cluster version 7, which always replaces the value.
    may_edit: bool,
    is_installing: bool,
    has_replicas: bool,
}

impl Catchup<'_> {
    /// Ends the lag of a history.
    fn run(&self, history: &mut KeyHistory) -> Merged {
        // An expired record stays in the table until it is reclaimed, whatever the result is.
        if self.record.is_some_and(|record| is_past(record.expire_at_ms(), self.now_ms)) {
            history.expired_ms = self.now_ms;
        }

        let first = match history.lag {
            Lag::Effects(count) => history.effects.len().saturating_sub(count),
            Lag::Replay => 0,
        };
        // A rebuild may have folded effects that clients lack, so the remaining ones do not name all changes.
        let has_all_effects = !(self.is_installing && is_outdated(history));

        let current = || self.record.map(Stored::from);
        let CaughtUp { value, is_exact } = history.catch_up(current, self.now_ms, self.rules);

        let effects = &history.effects[first..];
        let is_edit =
            self.may_edit && has_all_effects && effects.iter().all(|effect| !effect.op().is_whole());
        let edit = is_edit.then(|| Edit {
            effects: if self.has_replicas { effects.to_vec() } else { Vec::new() },
            is_exact,
        });
        Merged { value, edit }
    }
}

impl Regions {
    /// Whether some keys may be outdated, so that a command must not use the table as it is.
    pub(crate) fn hides_outdated_keys(&self) -> bool {
        inject!(OutdatedKeyIsServed => return false);
        self.installing.is_some()
    }
}

impl Keyspace {
    /// Installs about `keys_max` keys of a finished rebuild.
    pub(super) fn install_next(&mut self, keys_max: usize) {
        let Some(regions) = &mut self.observers.regions else { return };
        let Some(mut next) = regions.installing else { return };

        let mut lagging = Vec::new();
        let mut passed = 0;
        while next < RANGES && lagging.len() + passed / PASSED_PER_KEY < keys_max {
            for (hash, history) in regions.live.keys.in_range(next) {
                if is_outdated(history) {
                    lagging.push(history.owned_id(*hash));
                }
                passed += 1;
            }
            next += 1;
        }

        // It stays set during the last slice too, because it tells that these keys come from a rebuild.
        regions.installing = Some(next);
        self.update_keys(lagging);

        if next == RANGES {
            if let Some(regions) = &mut self.observers.regions {
                regions.installing = None;
            }
            self.mark_capture_gaps();
        }
    }

    /// Installs the keys of a command that is about to run.
    #[inline]
    pub(super) fn install_keys_of(&mut self, command: &Command, args: &[&[u8]]) {
        let Some(regions) = self.regions().filter(|regions| regions.hides_outdated_keys()) else { return };

        let changes_any_key = matches!(command.effects.change, Change::FlushDb | Change::FlushAll)
            || command.has(Props::CREATES_ANY_KEY);
        if changes_any_key {
            let outdated = regions.live.keys.iter().filter(|(_, history)| is_outdated(history));
            self.install_early(outdated.map(|(hash, history)| history.owned_id(*hash)).collect());
        } else {
            self.install_keys(command.key_positions(args).unwrap_or_default().into_iter().map(|at| args[at]));
        }
    }

    /// Installs keys in all databases, because MOVE and COPY name another one.
    pub(super) fn install_keys<'a>(&mut self, keys: impl Iterator<Item = &'a [u8]>) {
        let Some(regions) = self.regions().filter(|regions| regions.hides_outdated_keys()) else { return };
        let mut lagging = Vec::new();
        for key in keys {
            let hash = self.settings.rules.hash(key);
            let outdated = regions.live.keys.of_name(hash, key).filter(|history| is_outdated(history));
            lagging.extend(outdated.map(|history| history.owned_id(hash)));
        }
        self.install_early(lagging);
    }

    /// Installs keys as a change of its own, because the command that needs them may fail.
    fn install_early(&mut self, lagging: Vec<OwnedKeyId>) {
        if lagging.is_empty() {
            return;
        }

        self.record_changes();
        // A rollback restores the outdated values, and must know their keys.
        if self.observers.undo.is_some()
            && let Some(regions) = &mut self.observers.regions
        {
            regions.recorder.installed.extend_from_slice(&lagging);
        }
        self.change_separately(|keyspace| keyspace.update_keys(lagging));
    }

    /// For a read outside of apply: a keyspace whose database 0 has the keys of the command, if one of them
    /// is outdated.
    #[inline(never)]
    pub(crate) fn merged_copy(
        &self,
        regions: &Regions,
        command: &Command,
        db: usize,
        args: &[&[u8]],
    ) -> Option<Box<Self>> {
        if !regions.hides_outdated_keys() || command.has(Props::KEY_PATTERNS) {
            return None;
        }

        let rules = &self.settings.rules;
        let id_at = |at: usize| KeyId { hash: rules.hash(args[at]), db, key: args[at] };
        let outdated = |id| regions.live.keys.get(id).filter(|history| is_outdated(history));
        let ids = command.key_positions(args).ok()?.into_iter().map(id_at);
        let keys = Vec::from_iter(ids.map(|id| (id, outdated(id))));
        if keys.iter().all(|(_, outdated)| outdated.is_none()) {
            return None;
        }

        let mut copy = self.empty_copy();
        for (KeyId { hash, key, .. }, outdated) in keys {
            let record = match outdated {
                Some(history) => history
                    .replayed(self.meta.time_ms, rules)
                    .map(|Stored { value, expiry_ms }| Record::new(Key::new(key), value, expiry_ms, 0)),
                None => self.databases[db].table.get(hash, key).cloned(),
            };
            // A command may name a key twice.
            if let Some(record) = record
                && copy.databases[0].table.get(hash, key).is_none()
            {
                copy.databases[0].insert(hash, record);
            }
        }
        Some(copy)
    }

    /// A keyspace with one empty database, in which a read behaves as it does in this one.
    fn empty_copy(&self) -> Box<Self> {
        let mut copy = Box::new(Self::new(1));
        copy.meta.time_ms = self.meta.time_ms;
        copy.meta.level = self.meta.level;
        copy.meta.hash_key = self.meta.hash_key;
        copy.meta.users = self.meta.users.clone();
        copy.settings = self.settings;
        copy.access.follow(&self.access, 0);
        copy
    }

    /// Gives these keys the values that their histories have.
    pub(super) fn update_keys(&mut self, lagging: Vec<OwnedKeyId>) {
        // The writes of other regions are not lost with this region's log.
        let lost_writes = self.observers.journal.take_if(|journal| journal.deferred.is_some());
        let has_replicas = self.journal().is_some();

        for key in &lagging {
            self.update_key(key.id(), has_replicas);
        }

        self.observers.journal = lost_writes.or(self.observers.journal.take());
    }

    fn update_key(&mut self, id: KeyId<'_>, has_replicas: bool) {
        let Some(regions) = &mut self.observers.regions else { return };
        let now_ms = self.meta.time_ms;
        let rules = &self.settings.rules;
        let record = self.databases[id.db].table.get(id.hash, id.key);

        let may_edit = regions.follows_merge_rules;
        let is_installing = regions.installing.is_some();
        let catchup = Catchup { record, now_ms, rules, may_edit, is_installing, has_replicas };
        let Merged { value, edit } =
            regions.change_history(Target::Live, id, rules, || None, |history, _| catchup.run(history));

        let old = record.filter(|old| !is_past(old.expire_at_ms(), now_ms)).map(|old| &old.value);
        let new = value.as_ref().map(|new| &new.value);
        let is_same_kind = old.zip(new).is_some_and(|(old, new)| old.kind() == new.kind());
        let added = new.map_or(0, built_bytes).saturating_sub(old.map_or(0, built_bytes));
        self.charge_bytes(added, 0);

        match (value, edit) {
            (Some(new), Some(edit)) if is_same_kind => self.edit_from_region(id, new, &edit),
            (value, _) => self.put_from_region(id, value),
        }
    }

    /// Changes a value in place, so that the history and the Redis replicas count the change and not the key.
    fn edit_from_region(&mut self, id: KeyId<'_>, mut new: Stored, edit: &Edit) {
        let KeyId { hash, db, key } = id;
        self.end_lease(db, key);
        if let Value::Stream(stream) = &mut new.value {
            stream.clear_group_changes();
        }
        if let Some(journal) = self.journal() {
            journal.keeps_values = true;
        }

        // These need the values, which the change below consumes.
        let is_sequence = matches!(new.value, Value::List(_) | Value::String(_));
        let is_stream = matches!(new.value, Value::Stream(_));
        let module_lines = self.module_lines(id, &new, edit);

        self.unrecorded(|keyspace| {
            keyspace.databases[db].member_expiries.track(hash, &new.value);
            let old = keyspace.modify(db, hash, key).map(|value| std::mem::replace(value, new.value));
            if let Some(old) = old {
                keyspace.free_lazily(old);
            }
            if keyspace.live(db, hash, key).is_some_and(|record| record.expire_at_ms() != new.expiry_ms) {
                keyspace.set_expiry(db, hash, key, new.expiry_ms);
            }
        });
        if self.observers.journal.is_none() {
            return;
        }

        let effects = edit.effects.iter();
        if let Some(lines) = module_lines {
            self.journal_remote(db, key, RemoteChange::Lines(&lines, new.expiry_ms));
        } else if is_sequence && edit.is_exact && effects.clone().all(is_portable) {
            let lines =
                Vec::from_iter(effects.flat_map(|effect| effect.executable_lines(key, &self.settings.rules)));
            self.journal_remote(db, key, RemoteChange::Lines(&lines, new.expiry_ms));
        } else if is_stream && !edit.adds_entries_only_at_end() {
            self.journal_remote(db, key, RemoteChange::Unknown);
        } else {
            let members = Vec::from_iter(effects.filter_map(|effect| match effect.place() {
                Place::Member(member) => Some(member),
                _ => None,
            }));
            self.journal_remote(db, key, RemoteChange::Members(&members));
        }
    }

    /// The commands that repeat the edit of a document or a filter, if there is a journal.
    fn module_lines(
        &self,
        KeyId { hash, db, key }: KeyId<'_>,
        new: &Stored,
        edit: &Edit,
    ) -> Option<Vec<Vec<Vec<u8>>>> {
        self.observers.journal.as_ref()?;
        let old = self.databases[db].table.get(hash, key)?;

        let values = [&old.value, &new.value];
        let mut lines = remote::lines(key, values, &edit.effects, edit.is_exact, &self.settings.rules)?;
        if old.expire_at_ms() != 0 && new.expiry_ms == 0 {
            lines.push(vec![b"PERSIST".to_vec(), key.to_vec()]);
        }
        Some(lines)
    }

    /// Sets or removes a key without recording an effect.
    pub(super) fn put_from_region(&mut self, KeyId { hash, db, key }: KeyId<'_>, stored: Option<Stored>) {
        self.end_lease(db, key);
        self.unrecorded(|keyspace| match stored {
            Some(Stored { mut value, expiry_ms }) => {
                if let Value::Stream(stream) = &mut value {
                    stream.clear_group_changes();
                }
                keyspace.databases[db].member_expiries.track(hash, &value);
                let expiry = if expiry_ms == 0 { Expiry::Clear } else { Expiry::At(expiry_ms) };
                keyspace.set(db, hash, key, value, expiry);
            }
            None => _ = keyspace.remove(db, hash, key),
        });
    }
}

/// Whether a Redis replica gets the same result from the command of an effect on a string or a list. Redis
/// rounds floats and lays out a HyperLogLog in its own way, and LSET names a position that may have moved. A
/// list that was emptied may have had another type meanwhile.
fn is_portable(effect: &Effect) -> bool {
    use Op::*;
    let op = effect.op();
    matches!(op, IncrBy | Append | SetRange | SetBits | LPush | RPush | LInsert | LRem | Cap)
        || matches!(op, PopFront | PopBack | TrimFront | TrimBack | LPop | RPop | LTrim | RTrim)
}

/// The size of a value that a short effect can make large. The effects on other types contain all that they
/// add.
fn built_bytes(value: &Value) -> u64 {
    match value {
        Value::String(_) | Value::Json(_) | Value::Bloom(_) | Value::Cuckoo(_) => value.size().memory,
        _ => 0,
    }
}
