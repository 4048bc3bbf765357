//! The access set of a cross-shard transaction: the keys that its commands look up in the workspace, and its
//! writes for each shard.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};

use quorate_data::error::CommandError;
use quorate_inject::{Bug, is_injected};

use super::copies::{Copies, name_bytes};
use super::remote_keys::listings::ListingQuery;
use super::remote_keys::{Position, RemoteKeys};
use crate::state::observers::change_capture::Capture;
use crate::state::sharding::slot_map::SlotMap;

/// The error of a transaction whose steps exceed their limit.
pub const WRITES_TOO_LARGE: CommandError = CommandError::fixed(
    "OOM the transaction was not applied: its writes across shards exceed maxmemory or 1 GiB, or a quarter \
     of request-memory-max. Split it, or give its keys one hash tag",
);

/// What a command that depends on all keys of all shards needs before it can run.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, serde::Serialize, serde::Deserialize)]
pub enum AllKeys {
    /// All shards must be locked, but their keys need not be loaded: FLUSHALL, FLUSHDB, SWAPDB, and the
    /// commands that use listings.
    Locked,
    /// All shards must be locked and loaded: RANDOMKEY, and KEYS, SCAN and DBSIZE without listings.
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
    /// The memory of the loaded keys that the request does not name.
    pub(crate) copies: Copies,
    /// An earlier attempt of the job has exceeded a limit, so the job fails with this error without running.
    pub(crate) job_failure: Option<CommandError>,
    /// The [origins](Self::origin_of) of the databases that the run has flushed or swapped.
    origins: BTreeMap<usize, Option<usize>>,
    /// All shards are locked.
    pub(crate) all_locked: bool,
    /// All shards answer [listing queries](super::remote_keys::listings).
    pub(crate) offers_listings: bool,
    /// The database and the [end](super::remote_keys::listings::end_of) of each loaded value, before the run.
    pub(crate) loaded_expiries: Vec<(usize, u64)>,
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
    /// The locked keys whose values are not loaded.
    pub(crate) remote: RemoteKeys,
    /// Those that the running command names. A lookup of any other needs its whole value.
    named_remote: BTreeSet<Box<[u8]>>,
    /// Those of them of which the workspace has a few elements.
    pub(crate) partial: BTreeSet<Box<[u8]>>,
    /// The remote keys of the commands of this run that had neither an answer nor their excerpts.
    guessed: BTreeSet<Box<[u8]>>,
}

/// The lookups of the current run.
#[derive(Debug, Default)]
struct Lookups {
    /// The shards of the keys of the running command.
    shards: BTreeSet<usize>,
    /// Keys that were looked up but are not loaded.
    missing: BTreeSet<Box<[u8]>>,
    /// The charge for the names in `missing`.
    missing_bytes: u64,
    /// Keys that are not loaded, and must be locked without a lookup.
    required: BTreeSet<Box<[u8]>>,
    /// Remote keys whose values the run has needed.
    whole: BTreeSet<Box<[u8]>>,
    /// A command has depended on all keys, or has changed the state that all shards share.
    has_needed_all: bool,
    /// As `has_needed_all`, but without the commands whose changes were rolled back.
    has_outdated_listings: bool,
    /// An unmet need for all keys.
    needs_all: Option<AllKeys>,
    /// The first listing that the run has lacked.
    to_list: Option<ListingQuery>,
    /// The keys that were read under an LRU or LFU policy, each with its database.
    accessed: BTreeSet<(usize, Vec<u8>)>,
}

/// The state at the start of a command, used to detect whether the command changed anything.
#[derive(Debug)]
pub(crate) struct CommandMark {
    pub(crate) effects: u64,
    pub(crate) token: u64,
    pub(crate) scripts: usize,
    /// A mark in the change log of the cache leases.
    pub(crate) leases: usize,
    pub(crate) place: Place,
}

/// Where a command gets its values.
#[derive(Debug)]
pub(crate) enum Place {
    /// They are loaded.
    Here,
    /// The leader of its shard has executed it, and has produced its steps.
    Leader,
    /// It runs on excerpts of remote keys. This has the shards of those keys, each with the length of its
    /// steps before the command.
    Excerpts(BTreeMap<usize, usize>),
}

impl AccessSet {
    fn lookups(&self) -> MutexGuard<'_, Lookups> {
        self.lookups.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Resets the set for a new transaction.
    pub(crate) fn begin(&mut self, slot_map: Arc<SlotMap>, numbers: BTreeMap<(u64, u64), usize>) {
        (self.slot_map, self.once_shards, self.all_locked) = (slot_map, numbers, false);
        self.offers_listings = false;
        self.copies = Copies::default();
        self.job_failure = None;
        self.captures.clear();
        self.loaded_keys.clear();
        self.loaded_shards.clear();
        self.remote = RemoteKeys::default();
    }

    /// Requires a lock on a key that no command looks up.
    pub(crate) fn require(&self, key: &[u8]) {
        if !self.is_loaded(key) {
            self.lookups().required.insert(key.into());
        }
    }

    /// Clears the lookups and writes of the previous run. Loaded keys stay.
    pub(crate) fn begin_run(&mut self) {
        *self.lookups() = Lookups::default();
        self.origins.clear();
        self.running.clear();
        self.guessed.clear();
        self.named_remote.clear();
        self.partial.clear();
        self.remote.begin_run();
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
        self.record_key(key);
        if self.remote.get(key).is_some() && !self.named_remote.contains(key) {
            self.need_whole([key]);
        }
    }

    /// Records that a command concerns a key, whatever its value is.
    pub(crate) fn record_key(&self, key: &[u8]) {
        let mut looks = self.lookups();
        looks.shards.insert(self.slot_map.shard_of(key));

        // Once the names alone exceed the limit, the next run is refused without the further ones.
        let is_wanted = !self.is_loaded(key) && self.copies.has_room(looks.missing_bytes);
        if is_wanted && looks.missing.insert(key.into()) {
            looks.missing_bytes += name_bytes(key);
        }
    }

    /// Records that a command depends on all keys.
    pub(crate) fn require_all(&self, need: AllKeys) {
        let looks = &mut *self.lookups();
        // After a guess, the run may take another path than the real one. That must not cost a copy.
        let has_guessed = !looks.missing.is_empty() || looks.needs_all.is_some();
        let need = if has_guessed { AllKeys::Locked } else { need };

        let has_all =
            self.loaded_shards.len() == self.slot_map.count() || (need == AllKeys::Locked && self.all_locked);
        looks.needs_all = looks.needs_all.max((!has_all).then_some(need));
        looks.has_needed_all = true;
        looks.has_outdated_listings = true;
    }

    /// Whether the run has lacked something, and continues only to find out what else it needs.
    pub(crate) fn is_guessing(&self) -> bool {
        let looks = self.lookups();
        let lacks_keys = !looks.missing.is_empty() || !looks.whole.is_empty() || !self.guessed.is_empty();
        lacks_keys || looks.needs_all.is_some() || looks.to_list.is_some()
    }

    /// Records a read that counts for LRU and LFU.
    #[cold]
    pub(crate) fn record_access(&self, db: usize, key: &[u8]) {
        self.lookups().accessed.insert((db, key.to_vec()));
    }

    /// Takes the keys of [`Self::record_access`], each with its database.
    pub(crate) fn take_accessed(&self) -> BTreeSet<(usize, Vec<u8>)> {
        std::mem::take(&mut self.lookups().accessed)
    }

    /// The shards of the keys that were looked up since the last call.
    pub(crate) fn take_shards(&self) -> BTreeSet<usize> {
        std::mem::take(&mut self.lookups().shards)
    }

    /// Takes the keys that were looked up but are not loaded, and any unmet need for all keys.
    pub(crate) fn take_missing(&self) -> (BTreeSet<Box<[u8]>>, Option<AllKeys>) {
        let looks = &mut *self.lookups();
        looks.missing.append(&mut looks.required);
        looks.missing_bytes = 0;
        (std::mem::take(&mut looks.missing), std::mem::take(&mut looks.needs_all))
    }

    /// Takes the keys of [`Self::require`] that are not loaded.
    pub(crate) fn take_required(&self) -> BTreeSet<Box<[u8]>> {
        std::mem::take(&mut self.lookups().required)
    }
}

/// The flushes and swaps of a run.
impl AccessSet {
    /// The database of the shards whose keys belong into this one of the workspace. `None` after a flush: the
    /// workspace then has all keys of the database.
    pub(crate) fn origin_of(&self, db: usize) -> Option<usize> {
        self.origins.get(&db).copied().unwrap_or(Some(db))
    }

    pub(crate) fn record_flush(&mut self, db: usize) {
        self.origins.insert(db, None);
    }

    pub(crate) fn record_swap(&mut self, a: usize, b: usize) {
        let swapped = [(a, self.origin_of(b)), (b, self.origin_of(a))];
        self.origins.extend(swapped);
    }
}

/// The writes of a run at the start of an undo log.
#[derive(Debug)]
pub(crate) struct WritesMark {
    /// The length of each shard's steps.
    step_bytes: BTreeMap<usize, usize>,
    is_too_large: bool,
    captures: Vec<Capture>,
    calls: Position,
    has_outdated_listings: bool,
}

impl AccessSet {
    pub(crate) fn mark_writes(&self) -> WritesMark {
        WritesMark {
            step_bytes: self.steps.iter().map(|(shard, steps)| (*shard, steps.len())).collect(),
            is_too_large: self.is_too_large,
            captures: self.captures.clone(),
            calls: self.remote.position(),
            has_outdated_listings: self.has_outdated_listings(),
        }
    }

    /// Drops the writes since the mark. The lookups stay.
    pub(crate) fn rollback_to(&mut self, mark: WritesMark) {
        self.steps.retain(|shard, steps| {
            mark.step_bytes.get(shard).inspect(|bytes| steps.truncate(**bytes)).is_some()
        });
        (self.is_too_large, self.captures) = (mark.is_too_large, mark.captures);
        self.remote.rewind(mark.calls);
        self.lookups().has_outdated_listings = mark.has_outdated_listings;
        // Forgetting too much is safe: the run then asks for keys that it does not need.
        self.origins.clear();
    }
}

/// The [remote keys](super::remote_keys) of a run.
impl AccessSet {
    /// Starts a command that names these remote keys. Its lookups of them find excerpts, or have no effect on
    /// the result.
    pub(crate) fn begin_remote_command(&mut self, keys: &BTreeSet<&[u8]>) {
        keys.iter().for_each(|key| self.remote.mark_used(key));
        self.named_remote = keys.iter().map(|key| Box::from(*key)).collect();
    }

    pub(crate) fn end_remote_command(&mut self, is_guess: bool) {
        let mut keys = std::mem::take(&mut self.named_remote);
        self.partial.clear();
        if is_guess {
            self.guessed.append(&mut keys);
        }
    }

    /// Records where the running command gets its values.
    pub(crate) fn set_place(&mut self, place: Place) {
        self.running.last_mut().expect("a command is running").place = place;
    }

    /// Discards the run, so that the next one has the values of these remote keys.
    pub(crate) fn need_whole<'a>(&self, keys: impl IntoIterator<Item = &'a [u8]>) {
        // After a guess, the run is discarded anyway, and may need what the real one does not.
        if self.guessed.is_empty() {
            self.lookups().whole.extend(keys.into_iter().map(Box::from));
        }
    }

    /// Returns whether all `keys` are remote keys of `shard`. Otherwise the run is discarded. In a later one
    /// they are remote, or the command has the values of its `remote` keys.
    pub(crate) fn make_remote<'a>(
        &mut self,
        shard: usize,
        keys: impl IntoIterator<Item = &'a [u8]>,
        remote: &BTreeSet<&[u8]>,
    ) -> bool {
        let mut are_remote = true;
        for key in keys {
            let is_near = self.slot_map.shard_of(key) == shard;
            if is_near && self.remote.get(key).is_some() {
                continue;
            }
            are_remote = false;
            if is_near && !self.is_loaded(key) {
                self.require(key);
            } else if !is_near || !self.remote.try_add_small(key, shard) {
                self.need_whole(remote.iter().copied());
            }
        }
        are_remote
    }

    /// Ends a run. Returns whether it must be repeated after further answers or values have arrived from
    /// other nodes.
    ///
    /// A call does not see what other commands of its run do to a whole database, to the users or to the
    /// captures.
    pub(crate) fn end_run(&mut self, is_single_command: bool) -> bool {
        let (mut whole, to_list, has_needed_all, lacks_keys) = {
            let looks = &mut *self.lookups();
            let lacks_keys = !looks.missing.is_empty() || !looks.required.is_empty();
            (std::mem::take(&mut looks.whole), looks.to_list.take(), looks.has_needed_all, lacks_keys)
        };
        self.remote.to_list = to_list;
        if has_needed_all && !is_single_command && self.guessed.is_empty() {
            whole.append(&mut self.remote.take_used());
        }
        let is_incomplete = self.remote.end_run(whole) || self.remote.is_incomplete();
        if is_incomplete || lacks_keys || self.guessed.is_empty() {
            return is_incomplete;
        }
        debug_assert!(false, "a run that has guessed a result is discarded");
        self.remote.need_whole(std::mem::take(&mut self.guessed));
        true
    }
}

/// The [listings](super::remote_keys::listings) of a run.
impl AccessSet {
    /// Whether KEYS, SCAN and DBSIZE use listings. A listing does not show what an earlier command has done
    /// to a whole database.
    pub(crate) fn uses_listings(&self) -> bool {
        self.offers_listings && self.loaded_shards.is_empty() && !self.has_outdated_listings()
    }

    fn has_outdated_listings(&self) -> bool {
        self.lookups().has_outdated_listings
    }

    /// Whether the workspace knows the current state of a key by itself.
    pub(crate) fn has_value(&self, key: &[u8]) -> bool {
        self.is_loaded(key) && self.remote.get(key).is_none()
    }

    /// Records that a reply depends on whether such keys exist in any shard. A listing does not show what
    /// calls have done to them.
    pub(crate) fn depend_on_keys(&self, is_concerned: impl Fn(&[u8]) -> bool) {
        if !self.all_locked {
            let looks = &mut *self.lookups();
            looks.needs_all = looks.needs_all.max(Some(AllKeys::Locked));
        }
        if !is_injected(Bug::ListingIgnoresCalls) {
            self.need_whole(self.remote.used().filter(|key| is_concerned(key)).collect::<Vec<_>>());
        }
    }

    /// Discards the run, so that the next one has this listing. A run that is discarded anyway may ask for
    /// what the real one does not need.
    pub(crate) fn need_listing(&self, query: ListingQuery) {
        let looks = &mut *self.lookups();
        if self.all_locked && self.guessed.is_empty() && looks.missing.is_empty() {
            looks.to_list.get_or_insert(query);
        }
    }
}
