//! The state that all logs share (R24): how it is compared, and the steps that make it equal again after a
//! log has lost entries (R145).
//!
//! Log 0 has the valid *definitions*: parameters, captures, users, search indexes and functions. The one
//! exception is a capture into a stream. It ends with the stream, and at first only the log of that stream
//! knows it. If another log has counted more changes of the definitions, log 0 has lost some, and only the
//! operator may accept that.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt;
use std::sync::Arc;

use quorate_data::rdb;
use quorate_inject::{Bug, is_injected};
use quorate_script::Sha;

use super::participant::{Step, take_step};
use super::slot_migration::put;
use super::two_phase_commit::number;
use crate::command::Change;
use crate::command::routing::{changes_definitions, resolve_any};
use crate::state::catalog::search_indexes::Catalog;
use crate::state::catalog::settings::{DEFINITION_CHANGES, is_common};
use crate::state::catalog::users::{Acl, put_users};
use crate::state::keyspace::Keyspace;
use crate::state::observers::change_capture::{self, Capture, CaptureTarget};
use crate::state::sharding::slot_map::{SHARDS_MAX, SlotMap};

type Captures = BTreeMap<String, Capture>;

/// One log's copy of the shared state.
#[derive(Clone, PartialEq, Eq)]
pub struct SharedState {
    shard: usize,
    slot_map: Option<Arc<SlotMap>>,
    definitions: Definitions,
}

#[derive(Clone, PartialEq, Eq)]
struct Definitions {
    parameters: BTreeMap<String, Vec<u8>>,
    /// By the name of their setting.
    captures: Captures,
    users: Arc<Acl>,
    indexes: Arc<Catalog>,
    /// `None` on a node that does not host the log.
    libraries: Option<Vec<Sha>>,
}

/// Whether a setting belongs to [`Definitions::parameters`].
fn is_parameter(name: &str) -> bool {
    name == DEFINITION_CHANGES || (is_common(name.as_bytes()) && !name.starts_with(change_capture::PREFIX))
}

/// How many changes of the definitions a log with these settings has applied.
fn change_count(settings: &BTreeMap<String, Vec<u8>>) -> u64 {
    settings.get(DEFINITION_CHANGES).and_then(|count| number(count).ok()).unwrap_or(0)
}

/// How a log differs from the others. That is normal only while a transaction commits.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum LogDifference {
    /// The log lacks a change of its slots.
    Slots {
        /// The number of the log.
        log: usize,
        /// The epoch of its slot map.
        epoch: u64,
    },
    /// The log has other parameters, captures, users, search indexes or functions than log 0.
    Definitions {
        /// The number of the log.
        log: usize,
    },
    /// Log 0 lacks a change of the definitions that another log has.
    LostDefinitions,
}

impl LogDifference {
    /// The logs that may get the definitions of log 0 without the operator. There are none while log 0 is
    /// known to have lost entries itself, because its definitions may then be the outdated ones.
    #[must_use]
    pub fn repairable_logs(differences: &BTreeSet<Self>) -> Vec<usize> {
        let is_of_log_0 = |it: &Self| matches!(it, Self::Slots { log: 0, .. } | Self::LostDefinitions);
        if differences.iter().any(is_of_log_0) {
            return Vec::new();
        }

        let log_of = |difference: &Self| match difference {
            Self::Definitions { log } => Some(*log),
            Self::Slots { .. } | Self::LostDefinitions => None,
        };
        differences.iter().filter_map(log_of).collect()
    }

    /// Whether only a recovery ends it, because it concerns slots.
    #[must_use]
    pub fn is_of_slots(&self) -> bool {
        matches!(self, Self::Slots { .. })
    }

    /// The warning about these differences, if there are any.
    #[must_use]
    pub fn warning(differences: &BTreeSet<Self>) -> Option<String> {
        let texts = Vec::from_iter(differences.iter().map(Self::to_string));
        let needs_recovery =
            differences.iter().any(|difference| !matches!(difference, Self::Definitions { .. }));
        let advice = if needs_recovery { "Run QUORATE RECOVER ACCEPT-LOSS: see" } else { "See" };
        (!texts.is_empty()).then(|| format!("{}. {advice} the runbook \"Volume restore\"", texts.join("; ")))
    }
}

impl fmt::Display for LogDifference {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Slots { log, .. } => {
                write!(f, "log {log} has lost a change of its slots, so new backups cannot be restored")
            }
            Self::Definitions { log } => {
                write!(f, "log {log} has other users, functions, captures, indexes or parameters than log 0")
            }
            Self::LostDefinitions => {
                write!(f, "log 0 has lost a change of users, functions, captures, indexes or parameters")
            }
        }
    }
}

/// Why the logs cannot get a common slot map. A retry does not help.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum ResyncRefusal {
    /// A log has lost even its bootstrap, and has keys that it cannot keep.
    #[error(
        "log {0} was restored to before its first entries, and has accepted writes since. To continue, stop \
         its nodes and name them as lost. That discards all keys of the log, including the writes that it \
         has acknowledged since the restore"
    )]
    NotBootstrapped(usize),
    /// Every common slot map would remove the only copy of some keys.
    #[error(
        "log {log} has the only copy of keys in slots {slots}, whose lost migration cannot be undone. \
         Restore a backup{}",
        stranded_keys_alternative(*.log)
    )]
    StrandedKeys {
        /// The log that has the keys.
        log: usize,
        /// Their slot ranges for display.
        slots: String,
    },
}

/// The advice besides a restore. Log 0 cannot be given up.
fn stranded_keys_alternative(log: usize) -> &'static str {
    if log == 0 {
        return "";
    }
    ". Or stop the nodes of that log, name them as lost, and restore its keys from their data directories"
}

/// The last comparison of the values of each pair of logs. It keeps both values, so that no other value gets
/// the address of one.
struct Verdicts<T>(BTreeMap<usize, ([Arc<T>; 2], bool)>);

impl<T> Default for Verdicts<T> {
    fn default() -> Self {
        Self(BTreeMap::new())
    }
}

impl<T: PartialEq> Verdicts<T> {
    fn are_equal(&mut self, pair: usize, own: &Arc<T>, valid: &Arc<T>) -> bool {
        if let Some(([last_own, last_valid], verdict)) = self.0.get(&pair)
            && Arc::ptr_eq(last_own, own)
            && Arc::ptr_eq(last_valid, valid)
        {
            return *verdict;
        }

        let verdict = own == valid;
        self.0.insert(pair, ([own.clone(), valid.clone()], verdict));
        verdict
    }
}

/// Compares the logs repeatedly. Users and search indexes can be many, so it compares them only after they
/// have changed.
#[derive(Default)]
pub struct LogComparator {
    users: Verdicts<Acl>,
    indexes: Verdicts<Catalog>,
}

impl LogComparator {
    /// All differences between the logs.
    pub fn differences(&mut self, logs: &LogStates) -> BTreeSet<LogDifference> {
        let mut found = BTreeSet::new();
        let Some(newest) = logs.newest_slot_map() else {
            *self = Self::default();
            return found;
        };

        for (log, state) in logs.0.iter().enumerate() {
            // Only log 0 takes part in every change of the slot map.
            let is_current = |own: &SlotMap| match log {
                0 => own.epoch() == newest.epoch(),
                _ => own.agrees_on(newest, log),
            };
            if !logs.is_bootstrapped(log) || !state.slot_map.as_deref().is_some_and(is_current) {
                let epoch = state.slot_map.as_deref().map_or(0, SlotMap::epoch);
                found.insert(LogDifference::Slots { log, epoch });
            }
            if log > 0 && logs.is_bootstrapped(log) && !self.has_valid_definitions(logs, log, newest) {
                found.insert(LogDifference::Definitions { log });
            }
            if change_count(&state.definitions.parameters) > change_count(&logs.0[0].definitions.parameters) {
                found.insert(LogDifference::LostDefinitions);
            }
        }
        found
    }

    /// Whether `log` gives the steps of a transaction the same meaning as `base`, with whose definitions the
    /// transaction has run. Both must be locked, and each comes with its number.
    ///
    /// Captures may differ, because one ends in the log of its stream first. The count of changes covers
    /// them, and the functions of a non-hosted log.
    pub fn agree(&mut self, (first, base): (usize, &Keyspace), (other, log): (usize, &Keyspace)) -> bool {
        let pair = first * SHARDS_MAX + other;
        let has_libraries = base.is_metadata_only()
            || log.is_metadata_only()
            || base.hashes_of_libraries().eq(log.hashes_of_libraries());

        base.shard() == first
            && log.shard() == other
            && base.shared_parameters().eq(log.shared_parameters())
            && self.users.are_equal(pair, &log.meta.users, &base.meta.users)
            && self.indexes.are_equal(pair, &log.meta.indexes, &base.meta.indexes)
            && has_libraries
    }

    fn has_valid_definitions(&mut self, logs: &LogStates, log: usize, newest: &SlotMap) -> bool {
        let valid = &logs.0[0].definitions;
        let own = &logs.0[log].definitions;
        let both = own.libraries.as_ref().zip(valid.libraries.as_ref());
        let has_libraries = both.is_none_or(|(own, valid)| own == valid);

        own.parameters == valid.parameters
            && self.users.are_equal(log, &own.users, &valid.users)
            && self.indexes.are_equal(log, &own.indexes, &valid.indexes)
            && has_libraries
            && logs.has_valid_captures(log, newest)
    }
}

/// The shared state of each log, starting with log 0.
#[derive(Clone, Default, PartialEq, Eq)]
pub struct LogStates(Vec<SharedState>);

impl FromIterator<SharedState> for LogStates {
    fn from_iter<I: IntoIterator<Item = SharedState>>(logs: I) -> Self {
        Self(Vec::from_iter(logs))
    }
}

impl LogStates {
    /// All differences between the logs.
    #[must_use]
    pub fn differences(&self) -> BTreeSet<LogDifference> {
        LogComparator::default().differences(self)
    }

    /// The slot map that all logs get in a recovery. It follows `newest`, and returns keys to the source of
    /// a migration that both its logs have lost. `has_keys` is asked of a log that is not bootstrapped.
    /// `bootstraps_with_keys` is that flag of the cluster version.
    ///
    /// # Errors
    /// If the recovery would remove the only copy of some keys.
    pub fn recovered_slot_map(
        &self,
        newest: &SlotMap,
        has_keys: impl Fn(usize) -> bool,
        bootstraps_with_keys: bool,
    ) -> Result<SlotMap, ResyncRefusal> {
        // Without a map, log 0 has all keys.
        let undivided = SlotMap::default();
        let own = Vec::from_iter(self.0.iter().enumerate().map(|(log, state)| {
            self.is_bootstrapped(log).then(|| state.slot_map.as_deref().unwrap_or(&undivided))
        }));

        // Another node may have heard of one more change from a leader that is lost.
        let next = newest.after_lost_change();
        let kept = next.keeping_keys(&own);
        let kept = kept.map_err(|keys| ResyncRefusal::StrandedKeys { log: keys.shard, slots: keys.slots })?;

        // Clients have written to such a log by the newest map. If slots return to their source, two logs may
        // have keys in them.
        let may_keep_keys = bootstraps_with_keys && kept == next;
        match (0..self.0.len()).find(|log| !self.is_bootstrapped(*log) && has_keys(*log)) {
            Some(log) if !may_keep_keys => Err(ResyncRefusal::NotBootstrapped(log)),
            _ => Ok(kept),
        }
    }

    /// Whether no log has changed its definitions since `earlier`.
    #[must_use]
    pub fn has_definitions_of(&self, earlier: &Self) -> bool {
        self.0.iter().map(|log| &log.definitions).eq(earlier.0.iter().map(|log| &log.definitions))
    }

    /// Whether a log knows its number. Otherwise it believes that it is the only one.
    fn is_bootstrapped(&self, log: usize) -> bool {
        self.0[log].shard == log
    }

    fn newest_slot_map(&self) -> Option<&SlotMap> {
        self.0.iter().filter_map(|log| log.slot_map.as_deref()).max_by_key(|slot_map| slot_map.epoch())
    }

    fn has_valid_captures(&self, log: usize, newest: &SlotMap) -> bool {
        let valid = &self.0[0].definitions;
        let own = &self.0[log].definitions;

        let has_capture = |(name, capture): (&String, &Capture)| {
            // With an outdated slot map, a log ends a capture whose stream has moved away.
            let claims_stream = || {
                let own_map = self.0[log].slot_map.as_deref();
                capture.into != CaptureTarget::Queue
                    && own_map.is_some_and(|own_map| own_map.shard_of(&capture.key) == log)
            };
            own.captures.get(name) == valid.captures.get(name)
                || self.has_ended(name, capture, newest)
                || (!own.captures.contains_key(name) && claims_stream())
        };

        own.captures.iter().chain(&valid.captures).all(has_capture)
    }

    /// Whether the log of a capture's stream lacks the capture.
    fn has_ended(&self, name: &str, capture: &Capture, slot_map: &SlotMap) -> bool {
        let of_stream = self.0.get(slot_map.shard_of(&capture.key));
        capture.into != CaptureTarget::Queue
            && of_stream.is_some_and(|log| !log.definitions.captures.contains_key(name))
    }

    /// The steps that give a log the captures of log 0 that have not ended. `marks_gaps` means that the
    /// cluster version has `\0gap`.
    fn put_captures(&self, steps: &mut Vec<u8>, log: usize, slot_map: &SlotMap, marks_gaps: bool) {
        let own = &self.0[log].definitions.captures;
        let mut valid = self.0[0].definitions.captures.clone();
        // A capture that has ended must not continue in another stream with the same key.
        valid.retain(|name, capture| !self.has_ended(name, capture, slot_map));

        for (name, capture) in own {
            if !valid.contains_key(name) && is_into_stream_of(capture, log, slot_map) {
                if marks_gaps {
                    put(steps, 0, &[b"\0gap", &capture.key]);
                }
                put_end(steps, name, capture);
            }
        }

        let settings = |captures: &Captures| {
            BTreeMap::from_iter(captures.iter().map(|(name, capture)| (name.clone(), capture.encode())))
        };
        put_settings(steps, &settings(own), &settings(&valid));
    }

    /// The steps that mark a gap in the streams of a log. The lost entries may have had changes that were
    /// captured, and later changes may have been missed.
    fn put_gaps(&self, steps: &mut Vec<u8>, log: usize, slot_map: &SlotMap) {
        for (name, capture) in &self.0[0].definitions.captures {
            if !is_into_stream_of(capture, log, slot_map) {
                continue;
            }

            // The log may have lost the start of the capture. Only a stream with a capture gets a gap.
            let has_ended = self.has_ended(name, capture, slot_map);
            if has_ended {
                put(steps, 0, &[b"\0directory.set", name.as_bytes(), &capture.encode()]);
            }
            put(steps, 0, &[b"\0gap", &capture.key]);
            if has_ended {
                put_end(steps, name, capture);
            }
        }
    }
}

fn is_into_stream_of(capture: &Capture, log: usize, slot_map: &SlotMap) -> bool {
    capture.into != CaptureTarget::Queue && slot_map.shard_of(&capture.key) == log
}

/// The steps that end a capture in the log of its stream. If it starts again, its subscribers get `LOST`.
fn put_end(steps: &mut Vec<u8>, name: &str, capture: &Capture) {
    put(steps, capture.db, &[b"XCFGSET", &capture.key, b"CAPTURE", b""]);
    // That command fails if the stream is missing.
    put(steps, 0, &[b"\0directory.remove", name.as_bytes()]);
}

/// The steps that turn the settings `own` into `valid`.
fn put_settings(steps: &mut Vec<u8>, own: &BTreeMap<String, Vec<u8>>, valid: &BTreeMap<String, Vec<u8>>) {
    for name in own.keys().filter(|name| !valid.contains_key(*name)) {
        put(steps, 0, &[b"\0directory.remove", name.as_bytes()]);
    }
    for (name, value) in valid.iter().filter(|(name, value)| own.get(*name) != Some(*value)) {
        put(steps, 0, &[b"\0directory.set", name.as_bytes(), value]);
    }
}

impl Keyspace {
    /// This log's copy of the shared state. It is cheap to compare with an earlier copy of the same log.
    #[must_use]
    pub fn shared_state(&self) -> SharedState {
        let parameters = self.shared_parameters();
        let captures = self.events.cdc.captures.iter();

        let definitions = Definitions {
            parameters: parameters.map(|(name, value)| (name.clone(), value.clone())).collect(),
            captures: captures.map(|it| (Capture::name(it.db, &it.key), it.clone())).collect(),
            users: self.meta.users.clone(),
            indexes: self.meta.indexes.clone(),
            libraries: (!self.is_metadata_only()).then(|| self.hashes_of_libraries().collect()),
        };
        SharedState { shard: self.shard(), slot_map: self.slot_map.clone(), definitions }
    }

    fn shared_parameters(&self) -> impl Iterator<Item = (&String, &Vec<u8>)> {
        self.meta.metadata.iter().filter(|(name, _)| is_parameter(name))
    }

    fn hashes_of_libraries(&self) -> impl Iterator<Item = Sha> {
        self.scripts.libraries.values().map(|library| library.sha)
    }

    /// Whether a step flushes a database that has search indexes.
    fn may_drop_indexes(&self, step: &Step<'_>) -> bool {
        match resolve_any(&step.args).map(|command| command.effects.change) {
            Some(Change::FlushAll) => !self.meta.indexes.is_empty(),
            Some(Change::FlushDb) => self.meta.indexes.iter().any(|(db, _)| db == step.db),
            _ => false,
        }
    }

    /// If the writes of a transaction change the definitions, adds a step that counts this in each log. All
    /// logs must be locked, and must [agree](LogComparator::agree) with this one.
    pub fn count_definition_change(&self, writes: &mut BTreeMap<usize, Vec<u8>>) {
        let has_change = |steps: &Vec<u8>| {
            let mut rest = &steps[..];
            std::iter::from_fn(|| take_step(&mut rest).ok().flatten())
                .any(|step| changes_definitions(&step.args) || self.may_drop_indexes(&step))
        };
        let is_in_all_logs = writes.len() > 1 && writes.len() == self.shard_count();
        if !self.level().counts_definition_changes || !is_in_all_logs || !writes.values().any(has_change) {
            return;
        }

        let count = (change_count(&self.meta.metadata) + 1).to_string();
        let mut step = Vec::new();
        put(&mut step, 0, &[b"\0directory.set", DEFINITION_CHANGES.as_bytes(), count.as_bytes()]);
        // It comes first, because later steps may run as a user.
        for steps in writes.values_mut() {
            *steps = [&step[..], &steps[..]].concat();
        }
    }

    /// The steps that give `log` the definitions of this state, which must be that of log 0. `logs` must have
    /// been read while all logs were locked.
    ///
    /// With `slot_map`, the log also gets that map, and **removes the keys that it no longer owns**. The map
    /// must come from [`LogStates::recovered_slot_map`].
    #[must_use]
    pub fn resync_steps(&self, logs: &LogStates, log: usize, slot_map: Option<&SlotMap>) -> Vec<u8> {
        let mut steps = Vec::new();
        let Some(newest) = slot_map.or_else(|| logs.newest_slot_map()) else { return steps };
        if !logs.is_bootstrapped(log) {
            let Some(slot_map) = slot_map else { return steps };
            steps = self.bootstrap_steps_of(log, slot_map);
        }

        let valid = &logs.0[0].definitions;
        let own = &logs.0[log].definitions;
        put_settings(&mut steps, &own.parameters, &valid.parameters);

        // Only this command also removes the jobs, sessions and cache leases of a user.
        for user in own.users.iter() {
            // Log 0 may have lost this user, and given its number to another.
            if valid.users.by_number(user.number()).is_none_or(|other| other.name() != user.name()) {
                put(&mut steps, 0, &[b"ACL", b"DELUSER", user.name()]);
            }
        }
        let own_map = logs.0[log].slot_map.as_deref().filter(|_| own.users != valid.users);
        if let Some(slot_map) = slot_map.or(own_map) {
            let mut line = vec![b"\0resync".to_vec(), slot_map.to_string().into()];
            put_users(&valid.users, &mut |piece| line.push(piece.to_vec()));
            put(&mut steps, 0, &Vec::from_iter(line.iter().map(Vec::as_slice)));
        }

        if own.libraries != valid.libraries {
            // This replaces all libraries or none, also those that a non-hosting node cannot see.
            let sources = self.scripts.libraries.values().map(|library| &library.code[..]);
            put(&mut steps, 0, &[b"FUNCTION", b"RESTORE", &rdb::dump_functions(sources), b"FLUSH"]);
        }
        if own.indexes != valid.indexes {
            put(&mut steps, 0, &[b"\0indexes", &valid.indexes.encode()]);
        }

        // Captures come last. A log ends a capture whose user it lacks, or whose missing stream it believes
        // to own.
        let marks_gaps = self.level().reports_missed_changes;
        if !is_injected(Bug::ResyncSkipsCaptures) {
            logs.put_captures(&mut steps, log, newest, marks_gaps);
        }
        if marks_gaps {
            logs.put_gaps(&mut steps, log, newest);
        }
        steps
    }
}

#[cfg(test)]
mod tests {
    use std::sync::atomic::{AtomicUsize, Ordering};

    use super::*;

    /// Counts how often it is compared.
    struct Counted<'a>(u8, &'a AtomicUsize);

    impl PartialEq for Counted<'_> {
        fn eq(&self, other: &Self) -> bool {
            self.1.fetch_add(1, Ordering::Relaxed);
            self.0 == other.0
        }
    }

    #[test]
    fn values_are_compared_again_only_after_one_has_changed() {
        let comparisons = AtomicUsize::new(0);
        let [valid, same, other] = [1, 1, 2].map(|value| Arc::new(Counted(value, &comparisons)));
        let mut verdicts = Verdicts::default();
        for _ in 0..3 {
            assert!(verdicts.are_equal(1, &same, &valid) && !verdicts.are_equal(2, &other, &valid));
        }
        assert_eq!(comparisons.load(Ordering::Relaxed), 2);

        assert!(!verdicts.are_equal(1, &same, &other) && verdicts.are_equal(2, &same, &valid));
    }
}
