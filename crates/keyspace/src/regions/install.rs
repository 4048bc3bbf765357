//! Gives keys the values that their histories have.
//!
//! A finished rebuild may change millions of keys, so exchanges install it in slices. Until then a key is
//! *outdated*: its history has the right value. No command on a key sees that (R171). Apply first installs
//! the keys of a command, and a read runs on a copy of its keys.

use quorate_data::value::Value;
use quorate_inject::{Bug, is_injected};

use super::exchange::Lagging;
use crate::command::{Change, Command, Props};
use crate::psync::remote;
use crate::psync::translate::RemoteChange;
use crate::state::keyspace::{Expiry, Keyspace, is_past};
use crate::state::regions::effect::{Effect, Op};
use crate::state::regions::history::{Fold, KeyHistory, KeyId, Lag, RANGES};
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

impl Regions {
    pub(crate) fn hides_outdated_keys(&self) -> bool {
        self.installing.is_some() && !is_injected(Bug::OutdatedKeyIsServed)
    }
}

impl Keyspace {
    /// Installs about `keys_max` keys of a finished rebuild.
    pub(super) fn install_next(&mut self, keys_max: usize) {
        let Some(regions) = &mut self.observers.regions else { return };
        let Some(mut next) = regions.installing else { return };
        let (mut lagging, mut passed) = (Vec::new(), 0);
        while next < RANGES && lagging.len() + passed / PASSED_PER_KEY < keys_max {
            for (hash, history) in regions.live.keys.in_range(next) {
                lagging.extend(is_outdated(history).then(|| (*hash, history.db, history.key.clone())));
                passed += 1;
            }
            next += 1;
        }
        regions.installing = Some(next);
        self.update_keys(lagging);
        if next == RANGES {
            self.observers.regions.iter_mut().for_each(|regions| regions.installing = None);
            self.mark_capture_gaps();
        }
    }

    /// Installs the keys of a command that is about to run.
    #[inline]
    pub(super) fn install_keys_of(&mut self, command: &Command, args: &[&[u8]]) {
        let Some(regions) = self.regions().filter(|regions| regions.hides_outdated_keys()) else { return };
        if matches!(command.effects.change, Change::FlushDb | Change::FlushAll)
            || command.has(Props::CREATES_ANY_KEY)
        {
            let outdated = regions.live.keys.iter().filter(|(_, history)| is_outdated(history));
            return self.install_early(
                outdated.map(|(hash, history)| (*hash, history.db, history.key.clone())).collect(),
            );
        }
        self.install_keys(command.key_positions(args).unwrap_or_default().into_iter().map(|at| args[at]));
    }

    /// Installs keys in all databases, because MOVE and COPY name another one.
    pub(super) fn install_keys<'a>(&mut self, keys: impl Iterator<Item = &'a [u8]>) {
        let Some(regions) = self.regions().filter(|regions| regions.hides_outdated_keys()) else { return };
        let mut lagging = Vec::new();
        for key in keys {
            let hash = self.settings.rules.hash(key);
            let outdated = regions.live.keys.of_name(hash, key).filter(|history| is_outdated(history));
            lagging.extend(outdated.map(|history| (hash, history.db, history.key.clone())));
        }
        self.install_early(lagging);
    }

    /// Installs keys as a change of its own, because the command that needs them may fail.
    fn install_early(&mut self, lagging: Vec<Lagging>) {
        if lagging.is_empty() {
            return;
        }
        self.record_changes();
        if let Some(regions) = self.observers.regions.as_mut().filter(|_| self.observers.undo.is_some()) {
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
        let ids = command.key_positions(args).ok()?.into_iter().map(|at| KeyId {
            hash: rules.hash(args[at]),
            db,
            key: args[at],
        });
        let keys = Vec::from_iter(
            ids.map(|id| (id, regions.live.keys.get(id).filter(|history| is_outdated(history)))),
        );
        keys.iter().find_map(|(_, outdated)| *outdated)?;
        let mut copy = Box::new(Self::new(1));
        (copy.meta.time_ms, copy.meta.level, copy.meta.hash_key) =
            (self.meta.time_ms, self.meta.level, self.meta.hash_key);
        (copy.meta.users, copy.settings) = (self.meta.users.clone(), self.settings);
        copy.access.follow(&self.access, 0);
        for (KeyId { hash, key, .. }, outdated) in keys {
            let record = match outdated {
                Some(history) => history
                    .replayed(self.meta.time_ms, rules)
                    .map(|Stored { value, expiry_ms }| Record::new(Key::new(key), value, expiry_ms, 0)),
                None => self.databases[db].table.get(hash, key).cloned(),
            };
            if let Some(record) = record.filter(|_| copy.databases[0].table.get(hash, key).is_none()) {
                copy.databases[0].insert(hash, record);
            }
        }
        Some(copy)
    }

    /// Gives these keys the values that their histories have.
    pub(super) fn update_keys(&mut self, lagging: Vec<Lagging>) {
        // The writes of other regions are not lost with this region's log.
        let lost_writes = self.observers.journal.take_if(|journal| journal.deferred.is_some());
        let has_replicas = self.journal().is_some();
        for (hash, db, key) in &lagging {
            let Some(regions) = &mut self.observers.regions else { break };
            let id = KeyId { hash: *hash, db: *db, key: key.as_bytes() };
            let (now_ms, rules) = (self.meta.time_ms, &self.settings.rules);
            let record = self.databases[id.db].table.get(id.hash, id.key);
            let (edits, is_rebuilt) = (regions.follows_merge_rules, regions.installing.is_some());
            let update = |history: &mut KeyHistory, _: &mut Fold<'_>| {
                // An expired record stays in the table until it is reclaimed, whatever the result is.
                if record.is_some_and(|record| is_past(record.expire_at_ms(), now_ms)) {
                    history.expired_ms = now_ms;
                }
                let first = if let Lag::Effects(count) = history.lag {
                    history.effects.len().saturating_sub(count)
                } else {
                    0
                };
                let is_complete = !is_rebuilt || !is_outdated(history);
                let (value, exact) = history.catch_up(|| record.map(Stored::from), now_ms, rules);
                let effects = &history.effects[first..];
                let is_edit = edits && is_complete && effects.iter().all(|effect| !effect.op().is_whole());
                (value, is_edit.then(|| (if has_replicas { effects.to_vec() } else { Vec::new() }, exact)))
            };
            let merged = regions.change_history(Target::Live, id, rules, || None, update);

            let old = record.filter(|old| !is_past(old.expire_at_ms(), now_ms)).map(|old| &old.value);
            let is_same_kind =
                old.zip(merged.0.as_ref()).is_some_and(|(old, new)| old.kind() == new.value.kind());
            let added = merged
                .0
                .as_ref()
                .map_or(0, |new| built_bytes(&new.value))
                .saturating_sub(old.map_or(0, built_bytes));
            self.charge_bytes(added, 0);
            match merged {
                (Some(new), Some((effects, is_exact))) if is_same_kind => {
                    self.edit_from_region(id, new, &effects, is_exact);
                }
                (value, _) => self.put_from_region(id, value),
            }
        }
        self.observers.journal = lost_writes.or(self.observers.journal.take());
    }

    /// Changes a value in place, so that the history and the Redis replicas count the change and not the key.
    /// `is_exact`: the `effects` have turned the old value into the new one. Otherwise they name at least the
    /// members that differ.
    fn edit_from_region(
        &mut self,
        KeyId { hash, db, key }: KeyId<'_>,
        mut new: Stored,
        effects: &[Effect],
        is_exact: bool,
    ) {
        self.end_lease(db, key);
        if let Value::Stream(stream) = &mut new.value {
            stream.clear_group_changes();
        }
        let is_sequence = matches!(new.value, Value::List(_) | Value::String(_));
        if let Some(journal) = self.journal() {
            journal.keeps_values = true;
        }
        let old = self.observers.journal.as_ref().and_then(|_| self.databases[db].table.get(hash, key));
        let module_lines = old.and_then(|old| {
            let mut lines =
                remote::lines(key, [&old.value, &new.value], effects, is_exact, &self.settings.rules)?;
            if old.expire_at_ms() != 0 && new.expiry_ms == 0 {
                lines.push(vec![b"PERSIST".to_vec(), key.to_vec()]);
            }
            Some(lines)
        });
        self.unrecorded(|keyspace| {
            keyspace.databases[db].member_expiries.track(hash, &new.value);
            let old = keyspace.modify(db, hash, key).map(|value| std::mem::replace(value, new.value));
            old.into_iter().for_each(|old| keyspace.free_lazily(old));
            if keyspace.live(db, hash, key).is_some_and(|record| record.expire_at_ms() != new.expiry_ms) {
                keyspace.set_expiry(db, hash, key, new.expiry_ms);
            }
        });
        if self.observers.journal.is_none() {
            return;
        }
        // Redis rounds floats and lays out a HyperLogLog in its own way, and LSET names a position that may
        // have moved.
        let is_portable =
            |effect: &Effect| !matches!(effect.op(), Op::IncrByFloat | Op::PfAdd | Op::LReplace | Op::Ttl);
        if let Some(lines) = module_lines {
            self.journal_remote(db, key, RemoteChange::Lines(&lines, new.expiry_ms));
        } else if is_sequence && is_exact && effects.iter().all(is_portable) {
            let lines = effects.iter().flat_map(|effect| effect.executable_lines(key, &self.settings.rules));
            self.journal_remote(db, key, RemoteChange::Lines(&Vec::from_iter(lines), new.expiry_ms));
        } else {
            let member = |effect| match Place::of(Effect::op(effect), &effect.parse().1) {
                Place::Member(member) => Some(member),
                _ => None,
            };
            self.journal_remote(
                db,
                key,
                RemoteChange::Members(&Vec::from_iter(effects.iter().filter_map(member))),
            );
        }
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

/// The size of a value that a short effect can make large. The effects on other types contain all that they
/// add.
fn built_bytes(value: &Value) -> u64 {
    match value {
        Value::String(_) | Value::Json(_) | Value::Bloom(_) | Value::Cuckoo(_) => value.size().memory,
        _ => 0,
    }
}
