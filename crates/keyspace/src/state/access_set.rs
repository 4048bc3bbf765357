//! The access set of a cross-shard transaction: the keys that its commands look up in the workspace, and its writes for each shard.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};

use quorate_data::error::CommandError;

use super::change_capture::Capture;
use super::slot_map::SlotMap;

/// The error of a transaction whose steps exceed their limit.
pub const WRITES_TOO_LARGE: CommandError = CommandError::fixed(
    "OOM the transaction was not applied: its writes across shards exceed maxmemory or 1 GiB, or a quarter of request-memory-max. Split it, or give its keys one hash tag",
);

/// What a command that depends on all keys of all shards needs before it can run.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum AllKeys {
    /// All shards must be locked, but their keys need not be loaded: FLUSHALL, FLUSHDB, SWAPDB.
    Locked,
    /// All shards must be locked and loaded: KEYS, SCAN, DBSIZE, RANDOMKEY.
    Loaded,
}

/// The keys that a workspace has loaded, the keys that its commands looked up, and the resulting writes.
#[derive(Debug, Default)]
pub(crate) struct AccessSet {
    pub(crate) slot_map: Arc<SlotMap>,
    /// The shard that publishes the messages of the transaction (R43).
    pub(crate) publisher: usize,
    /// The CDC captures that write into loaded keys, as reported by the shards of those keys.
    pub(crate) captures: Vec<Capture>,
    /// Keys that are loaded, or known not to exist.
    loaded_keys: BTreeSet<Box<[u8]>>,
    /// Shards whose keys are all loaded.
    loaded_shards: BTreeSet<usize>,
    /// All shards are locked.
    pub(crate) all_locked: bool,
    /// Maps a ONCE session and sequence number to the shard that stores its result.
    pub(crate) once_shards: BTreeMap<(u64, u64), usize>,
    /// In a mutex because reads update it too, and several threads may read a keyspace.
    lookups: Mutex<Lookups>,
    /// The stack of running commands: a script, then the command that it called.
    pub(crate) running: Vec<CommandMark>,
    /// The command lines into which the running command has split itself, each with its shard.
    pub(crate) lines: Vec<(usize, Vec<Vec<u8>>)>,
    /// The encoded command lines that each shard must execute.
    pub(crate) steps: BTreeMap<usize, Vec<u8>>,
    /// Once the steps exceed this size, a further write makes the run too large.
    pub(crate) steps_bytes_max: usize,
    pub(crate) is_too_large: bool,
}

/// The lookups of the current run.
#[derive(Debug, Default)]
struct Lookups {
    /// The shards of the keys of the running command.
    shards: BTreeSet<usize>,
    /// Keys that were looked up but are not loaded.
    missing: BTreeSet<Box<[u8]>>,
    /// An unmet need for all keys.
    needs_all: Option<AllKeys>,
}

/// The state at the start of a command, used to detect whether the command changed anything.
#[derive(Debug)]
pub(crate) struct CommandMark {
    pub(crate) effects: u64,
    pub(crate) token: u64,
    pub(crate) scripts: usize,
    /// A mark in the change log of the cache leases.
    pub(crate) leases: usize,
}

impl AccessSet {
    fn lookups(&self) -> MutexGuard<'_, Lookups> {
        self.lookups.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Resets the set for a new transaction.
    pub(crate) fn begin(&mut self, slot_map: Arc<SlotMap>, numbers: BTreeMap<(u64, u64), usize>) {
        (self.slot_map, self.once_shards, self.all_locked) = (slot_map, numbers, false);
        self.captures.clear();
        self.loaded_keys.clear();
        self.loaded_shards.clear();
    }

    /// Requires a lock on a key that no command looks up.
    pub(crate) fn require(&self, key: &[u8]) {
        if !self.is_loaded(key) {
            self.lookups().missing.insert(key.into());
        }
    }

    /// Clears the lookups and writes of the previous run. Loaded keys stay.
    pub(crate) fn begin_run(&mut self) {
        *self.lookups() = Lookups::default();
        self.running.clear();
        self.steps.clear();
        self.is_too_large = false;
    }

    /// Called before the steps of a write are added. If it returns false, the run has no valid result.
    pub(crate) fn has_room(&mut self) -> bool {
        self.is_too_large |= self.steps.values().map(Vec::len).sum::<usize>() > self.steps_bytes_max;
        !self.is_too_large
    }

    /// Marks a key as loaded. Returns false if it already was.
    pub(crate) fn mark_loaded(&mut self, key: &[u8]) -> bool {
        !self.is_loaded(key) && self.loaded_keys.insert(key.into())
    }

    /// Marks all keys of a shard as loaded.
    pub(crate) fn mark_shard_loaded(&mut self, shard: usize) {
        self.loaded_shards.insert(shard);
    }

    pub(crate) fn is_loaded(&self, key: &[u8]) -> bool {
        self.loaded_keys.contains(key)
            || !self.loaded_shards.is_empty() && self.loaded_shards.contains(&self.slot_map.shard_of(key))
    }

    /// Records that a command looks up a key.
    #[cold]
    pub(crate) fn record_lookup(&self, key: &[u8]) {
        let mut looks = self.lookups();
        looks.shards.insert(self.slot_map.shard_of(key));
        if !self.is_loaded(key) {
            looks.missing.insert(key.into());
        }
    }

    /// Records that a command depends on all keys.
    pub(crate) fn require_all(&self, need: AllKeys) {
        let has_all =
            self.loaded_shards.len() == self.slot_map.count() || need == AllKeys::Locked && self.all_locked;
        let needs_all = &mut self.lookups().needs_all;
        *needs_all = (*needs_all).max((!has_all).then_some(need));
    }

    /// The shards of the keys that were looked up since the last call.
    pub(crate) fn take_shards(&self) -> BTreeSet<usize> {
        std::mem::take(&mut self.lookups().shards)
    }

    /// Takes the keys that were looked up but are not loaded, and any unmet need for all keys.
    pub(crate) fn take_missing(&self) -> (BTreeSet<Box<[u8]>>, Option<AllKeys>) {
        let looks = &mut *self.lookups();
        (std::mem::take(&mut looks.missing), std::mem::take(&mut looks.needs_all))
    }
}
