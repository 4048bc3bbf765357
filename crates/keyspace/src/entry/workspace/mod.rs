//! The workspace, in which cross-shard commands and transactions run.
//!
//! Each shard is a separate [`Keyspace`] with its own log. A workspace is a small extra keyspace with clones
//! of the keys that a command or a transaction needs. Those keys do not change in their shards meanwhile. The
//! command runs in the workspace as it would in any keyspace. That yields its reply, and for each shard the
//! writes (steps) that have the same effect there.
//!
//! ```text
//! begin ─▶ run ─▶ keys missing? lock them, load them, run again
//!              ─▶ the reply, and the writes for each shard ─▶ clear
//! ```
//!
//! A script may end at its first missing key. Once all shards are locked, [`Workspace::discover`] finds all
//! its keys in one run.
//!
//! `analysis` finds the keys that commands name. `remote_read` fetches small values from a shard that this
//! node does not host, and `remote_calls` executes commands on the large ones.
//! `view_reads` executes the reads of `QUORATE SNAPSHOT`, and `search_reads` the transactions and scripts
//! that search.

pub(crate) mod analysis;
mod remote_calls;
pub(crate) mod remote_read;
mod search_reads;
#[cfg(test)]
mod tests;
mod view_reads;

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use quorate_data::error::CommandError;
use quorate_script::{LogLine, Sha};

use super::apply::{Host, NoHost};
use super::batch::{BatchBuilder, Element, Header, parse_header, patch_header};
use super::lock_conflict::{is_internal, lines};
use crate::command::internal::participant::put_step;
use crate::command::invoke::discovery::with_logs;
use crate::command::reply::Reply;
use crate::command::routing::{script_of, unwrap_once};
use crate::command::{Props, has_props};
use crate::state::catalog::settings::is_common;
use crate::state::keyspace::{Keyspace, Meta};
use crate::state::observers::change_capture::Capture;
use crate::state::observers::events::Interest;
use crate::state::observers::reports::Reported;
use crate::state::patterns::blocked_clients::{BlockedId, BlockedOn};
use crate::state::patterns::cache_leases::CacheLeases;
use crate::state::patterns::job_counts::Counts;
use crate::state::patterns::once_sessions::OnceSessions;
use crate::state::sharding::slot_map::SlotMap;
use crate::state::storage::counters::Usage;
use crate::state::storage::database::Database;
use crate::state::storage::hll_cache::HllCache;
use crate::state::storage::table::Record;
use crate::state::transactions::access_set::{AccessSet, AllKeys};
use crate::state::transactions::copies::{name_bytes, record_bytes};
use crate::state::transactions::remote_keys::listings::end_of;
use analysis::Needs;

/// The fixed term of a workspace, which has no leader.
const TERM: u64 = 1;

/// A larger payload buffer is freed instead of reused.
const BUFFER_MAX: usize = 1 << 20;

/// A pipeline whose writes exceed its commands by this much is executed one command at a time.
const PIPELINE_BYTES_MAX: usize = 16 << 20;

/// The writes of a run are copied into a batch, a log entry, a message and the record of their transaction.
const STEP_COPIES: u64 = 4;

/// A temporary keyspace that executes a cross-shard transaction on copies of its keys.
#[derive(Debug)]
pub struct Workspace {
    keyspace: Keyspace,
    /// The commands to execute, as a batch.
    payload: Vec<u8>,
    needs: Needs,
    is_pipeline: bool,
    is_single_command: bool,
    loaded: Loaded,
}

/// The state that each run starts from.
#[derive(Debug, Default)]
struct Loaded {
    /// (database, hash, record)
    records: Vec<(usize, u64, Record)>,
    leases: CacheLeases,
    sessions: OnceSessions,
    captures: Vec<Capture>,
    /// For each shard, the number of jobs of each user.
    job_counts: BTreeMap<usize, Arc<Counts>>,
    last_token: u64,
    grace_ms: u64,
    /// The (shard, log index) pairs from which this state was loaded.
    sources: BTreeSet<(usize, u64)>,
}

/// The result of one run in a workspace.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct RunResult {
    /// Keys that the run needs but that are not loaded. There is no reply yet: load them and run again.
    pub missing: Vec<Vec<u8>>,
    /// The run depends on all keys. There is no reply yet: lock all shards, load them if required, and run
    /// again.
    pub needs_all: Option<AllKeys>,
    /// The run needs answers, values or a listing for its [`RemoteKeys`](crate::RemoteKeys). There is no
    /// reply yet: get them and run again.
    pub needs_remote: bool,
    /// The writes exceed their limit. There is no reply, and nothing to commit.
    pub is_too_large: bool,
    /// The keys exceed the [limit of their copies](Workspace::limit_copies). There is no reply, and nothing
    /// to commit.
    pub lacks_memory: bool,
    /// A command blocks on a key. It has neither replied nor changed anything.
    pub blocked: Option<BlockedCommand>,
    /// The encoded writes for each shard. Empty for a read-only run.
    pub steps: BTreeMap<usize, Vec<u8>>,
}

/// A command that blocks in a workspace.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct BlockedCommand {
    /// The timeout in milliseconds; 0 means none.
    pub timeout_ms: u64,
    /// The command line to retry. For example, `$` in XREAD is replaced by the last ID at the time of the
    /// first run.
    pub line: Vec<Vec<u8>>,
    /// The keys that it blocks on.
    pub keys: Vec<Vec<u8>>,
    /// What it waits for in those keys.
    pub kind: BlockedOn,
}

impl RunResult {
    /// Whether the run had everything it needed, so that its result is valid.
    #[must_use]
    pub fn is_complete(&self) -> bool {
        self.missing.is_empty() && self.needs_all.is_none() && !self.needs_remote && !self.is_refused()
    }

    /// Whether the request exceeds a limit, so that no further run can succeed.
    #[must_use]
    pub fn is_refused(&self) -> bool {
        self.is_too_large || self.lacks_memory
    }
}

impl Default for Workspace {
    fn default() -> Self {
        Self::new()
    }
}

impl Workspace {
    /// An empty workspace, which can be reused.
    #[must_use]
    pub fn new() -> Self {
        let mut keyspace = Keyspace::new(1);
        keyspace.set_interest(Interest { messages: true, keys: true });
        keyspace.access_set = Some(Box::default());
        let payload = BatchBuilder::new().finish(&Header::default());
        Self {
            keyspace,
            payload,
            needs: Needs::default(),
            is_pipeline: false,
            is_single_command: false,
            loaded: Loaded::default(),
        }
    }

    /// Resets the workspace for these commands or transactions, which may start with `\0listeners`. Watched
    /// keys are checked elsewhere.
    pub fn begin(&mut self, slot_map: Arc<SlotMap>, elements: &[Element<'_>]) {
        self.clear();
        self.needs = Needs::of(elements);
        self.is_pipeline = elements.iter().filter(|element| !is_internal(element)).count() > 1;
        self.is_single_command = matches!(elements, [Element::Command { .. }]) && !self.needs.has_scripts;
        let numbers = self.needs.numbers(&slot_map);
        self.access_set().begin(slot_map, numbers);
        let mut batch = BatchBuilder::with_buffer(std::mem::take(&mut self.payload));
        elements.iter().for_each(|element| analysis::put(&mut batch, element));
        self.payload = batch.finish(&Header::default());
    }

    /// Limits the memory for the keys that the commands do not name. Beyond it, nothing more is loaded, and a
    /// run [lacks memory](RunResult::lacks_memory).
    pub fn limit_copies(&mut self, bytes_max: u64) {
        self.access_set().copies.bytes_max = bytes_max;
    }

    /// Makes the job of the request fail with this error, instead of running.
    pub fn fail_job(&mut self, error: CommandError) {
        self.access_set().job_failure = Some(error);
    }

    /// Loads a key from its shard, in all databases, or records that it does not exist. Of a remote key it
    /// loads no value.
    pub fn load(&mut self, shard: &Keyspace, key: &[u8]) {
        if self.keyspace.has_copied_too_much() || !self.access_set().mark_loaded(key) {
            return;
        }
        let (number, hash) = (self.access_set().slot_map.shard_of(key), shard.hash(key));
        let into_key = shard.events.cdc.captures.iter().filter(|capture| *capture.key == *key);
        self.access_set().captures.extend(into_key.cloned());
        let is_local = self.access_set().remote.get(key).is_none();
        let loaded = &mut self.loaded;
        let first = loaded.records.len();
        for (db, database) in shard.databases.iter().enumerate().filter(|_| is_local) {
            if !database.table.is_empty() {
                loaded.records.extend(database.table.get(hash, key).map(|record| (db, hash, record.clone())));
            }
            if let Some(lease) = shard.meta.leases.get(db, key) {
                loaded.leases.put(db, key, lease);
            }
        }

        if self.needs.is_undeclared(key) {
            let of_records: u64 =
                loaded.records[first..].iter().map(|(.., record)| record_bytes(record)).sum();
            self.access_set().copies.charge(name_bytes(key) + of_records);
        }
        self.load_shard_state(shard, number);
    }

    /// Records that all shards are locked.
    pub fn mark_all_locked(&mut self) {
        self.access_set().all_locked = true;
    }

    /// Lets KEYS, SCAN and DBSIZE ask for a [listing](crate::RemoteKeys::take_listing_query) instead of all
    /// keys.
    pub fn offer_listings(&mut self) {
        self.access_set().offers_listings = true;
    }

    /// Loads all keys of the shard with this number.
    pub fn load_all(&mut self, number: usize, shard: &Keyspace) {
        for (db, database) in shard.databases.iter().enumerate() {
            for (hash, record) in database.table.iter_from(0) {
                if self.keyspace.has_copied_too_much() {
                    return;
                }
                if !self.access_set().is_loaded(record.key.as_bytes()) {
                    self.access_set().copies.charge(record_bytes(record));
                    self.loaded.records.push((db, hash, record.clone()));
                }
            }
        }

        self.access_set().copies.charge(2 * shard.meta.leases.bytes() as u64);
        if self.keyspace.has_copied_too_much() {
            return;
        }
        let loaded = &mut self.loaded;
        shard.meta.leases.iter().for_each(|((db, key), lease)| loaded.leases.put(*db, key, *lease));
        self.access_set().mark_shard_loaded(number);
        let into_own = shard.events.cdc.captures.iter().filter(|capture| shard.owns(&capture.key));
        self.access_set().captures.extend(into_own.cloned());
        self.load_shard_state(shard, number);
    }

    /// Loads the state of a shard other than keys: fencing tokens, job counts, captures and ONCE results.
    fn load_shard_state(&mut self, shard: &Keyspace, number: usize) {
        let loaded = &mut self.loaded;
        if !loaded.sources.insert((number, shard.index())) {
            return;
        }
        loaded.last_token = loaded.last_token.max(shard.meta.last_token);
        loaded.job_counts.insert(number, shard.timers.owners.totals());
        loaded.grace_ms = loaded.grace_ms.max(shard.meta.grace_ms);
        for capture in shard.events.cdc.captures.iter() {
            if !loaded.captures.contains(capture) {
                loaded.captures.push(capture.clone());
            }
        }
        let numbers = self.keyspace.access_set.iter().flat_map(|access_set| &access_set.once_shards);
        for ((session, n), _) in numbers.filter(|(_, remembers)| **remembers == number) {
            loaded.sessions.copy_from(&shard.meta.sessions, *session, *n);
        }
    }

    /// Executes the commands like a log entry, with the current settings, users, scripts and functions of the
    /// `coordinator` shard. Only the time, the seed and the memory and replica flags of the header are used.
    ///
    /// The replies that the host gets are valid only if nothing is missing. The host is not notified of a
    /// command that blocks.
    pub fn run(&mut self, coordinator: &Keyspace, header: &Header, host: &mut dyn Host) -> RunResult {
        if self.keyspace.has_copied_too_much() {
            return RunResult { lacks_memory: true, ..RunResult::default() };
        }
        let access_set = self.keyspace.access_set.get_or_insert_default();
        let missing: BTreeSet<_> = self.needs.keys.iter().filter(|key| !access_set.is_loaded(key)).collect();
        if !missing.is_empty() {
            return RunResult {
                missing: missing.iter().map(|key| key.to_vec()).collect(),
                ..RunResult::default()
            };
        }
        self.prepare(coordinator, header);
        let has_remote_keys = !self.access_set().remote.is_empty();
        if has_remote_keys && !self.has_answers_for(header) {
            return RunResult { needs_remote: true, ..RunResult::default() };
        }
        let mut slept_ms = 0;
        if self.needs.has_undeclared_keys || self.needs.has_locals || has_remote_keys {
            // Do a dry run first, so that statistics and the session are not affected while keys are missing.
            let ran = self.apply(coordinator, &mut NoHost, &mut 0);
            if !ran.is_complete() {
                return ran;
            }
        }
        let ran = self.apply(coordinator, host, &mut slept_ms);
        if slept_ms > 0 {
            host.debug_sleep(slept_ms);
        }
        ran
    }

    /// Executes the commands only to find the keys that they need beyond the loaded ones. A script loads each
    /// from `logs` when it needs it, until the copies exceed their limit.
    ///
    /// `logs` are all shards, from shard 0 on. They need no lock. The next run needs a new [`Self::begin`].
    pub fn discover(&mut self, logs: &[&Keyspace], header: &Header) -> Vec<Vec<u8>> {
        let set = self.access_set();
        debug_assert!(set.all_locked, "a discovery run may load any key");
        debug_assert!(set.remote.is_empty(), "a discovery run makes no calls to other nodes");
        self.prepare(logs[0], header);

        let mut missing = Vec::new();
        let mut found = with_logs(logs, || missing = self.apply(logs[0], &mut NoHost, &mut 0).missing);
        found.append(&mut missing);

        // The next run may have other values under the same versions.
        self.keyspace.hll_cache = HllCache::default();
        found
    }

    /// The writes that add the scripts of this run to a shard that lacks them.
    #[must_use]
    pub fn scripts_for(&self, elements: &[Element<'_>], shard: &Keyspace) -> Vec<u8> {
        let (mut steps, elements) = (Vec::new(), elements.iter().filter(|_| self.needs.has_scripts));
        let lacking: BTreeSet<Sha> = elements.flat_map(|element| shard.lacking_scripts(element)).collect();
        for source in lacking.iter().filter_map(|sha| self.keyspace.scripts.source(sha)) {
            put_step(&mut steps, 0, 0, 0, &[b"\0script", &source]);
        }
        steps
    }

    /// The keyspace hits and misses and the ONCE retries counted in this workspace.
    #[must_use]
    pub fn usage(&self) -> Usage {
        self.keyspace.usage()
    }

    /// The keys that the last run has read under an LRU or LFU policy, each with its database.
    pub fn take_accessed(&mut self) -> BTreeSet<(usize, Vec<u8>)> {
        self.access_set().take_accessed()
    }

    /// The lines that scripts have logged since the last call.
    pub fn take_script_lines(&mut self) -> Vec<LogLine> {
        self.keyspace.take_script_lines()
    }

    /// The reports of the jobs in the last run.
    #[must_use]
    pub fn take_reports(&self) -> Reported {
        self.keyspace.take_reports()
    }

    /// Drops all loaded values. While the workspace shares them, they take memory and make writes in their
    /// shards slower.
    pub fn clear(&mut self) {
        self.loaded = Loaded::default();
        self.access_set().loaded_expiries = Vec::new();
        if self.payload.len() > BUFFER_MAX {
            self.payload = BatchBuilder::new().finish(&Header::default());
        }
        self.empty();
    }

    /// Loads the coordinator's state, and completes the header of the batch.
    fn prepare(&mut self, coordinator: &Keyspace, header: &Header) {
        self.access_set().publisher = coordinator.shard();
        self.load_shard_state(coordinator, coordinator.shard());
        let semantics = coordinator.meta.level;
        let header = Header {
            semantics,
            term: TERM,
            gateway_node: 0,
            gateway_start: 1,
            gateway_epoch: 0,
            gateway_seq: 1,
            ..*header
        };
        patch_header(&mut self.payload, &header);
    }

    fn access_set(&mut self) -> &mut AccessSet {
        self.keyspace.access_set.get_or_insert_default()
    }

    fn apply(&mut self, coordinator: &Keyspace, host: &mut dyn Host, slept_ms: &mut u64) -> RunResult {
        self.empty();
        self.fill(coordinator);
        // Discard the reports of an earlier, incomplete run.
        drop(self.take_reports());
        let mut executor = RunHost { host, blocked: None, slept_ms };
        self.keyspace.apply(self.keyspace.index() + 1, TERM, &self.payload, &mut executor);
        let waits = executor.blocked.and_then(|(id, timeout_ms)| {
            let client = self.keyspace.blocked.get(self.keyspace.blocked.number_of(id)?)?;
            let [line, keys] = [&client.args[..], client.keys()]
                .map(|words| words.iter().map(|word| word.to_vec()).collect());
            Some(BlockedCommand { timeout_ms, line, keys, kind: client.kind })
        });
        let is_single_command = self.is_single_command;
        let access_set = self.access_set();
        if access_set.end_run(is_single_command) {
            // The keys that it lacks may follow from wrong guesses.
            return RunResult { needs_remote: true, ..RunResult::default() };
        }
        let (missing, needs_all) = access_set.take_missing();
        let missing: Vec<Vec<u8>> = missing.into_iter().map(Vec::from).collect();
        let steps = std::mem::take(&mut access_set.steps);
        let has_all = missing.is_empty() && needs_all.is_none();
        let is_too_large = has_all && access_set.is_too_large;
        let counts = has_all && !is_too_large && waits.is_none();
        RunResult {
            missing,
            needs_all,
            needs_remote: false,
            is_too_large,
            lacks_memory: false,
            blocked: waits,
            steps: if counts { steps } else { BTreeMap::new() },
        }
    }

    fn empty(&mut self) {
        let keyspace = &mut self.keyspace;
        for database in &mut keyspace.databases {
            // A workspace does not check WATCH.
            database.swapped_version = 0;
            if !database.table.is_empty() {
                database.take_contents();
            }
        }
        (keyspace.blocked, keyspace.timers) = Default::default();
        keyspace.free_garbage(usize::MAX);
    }

    /// Initializes the keyspace with the loaded state.
    fn fill(&mut self, coordinator: &Keyspace) {
        let (keyspace, loaded, theirs) = (&mut self.keyspace, &self.loaded, &coordinator.meta);
        keyspace.meta = Meta {
            level: theirs.level,
            version: keyspace.meta.version,
            index: keyspace.meta.index,
            hash_key: theirs.hash_key,
            cluster_id: theirs.cluster_id,
            last_token: loaded.last_token,
            grace_ms: loaded.grace_ms,
            timed_term: TERM,
            sessions: loaded.sessions.clone(),
            leases: loaded.leases.clone(),
            metadata: std::mem::take(&mut keyspace.meta.metadata),
            users: theirs.users.clone(),
            indexes: theirs.indexes.clone(),
            ..Meta::default()
        };
        // Copy only the common settings: the workspace has all keys together, and no slot map.
        let settings = || theirs.metadata.iter().filter(|(name, _)| is_common(name.as_bytes()));
        if keyspace.settings.rules.hash(b"") != coordinator.settings.rules.hash(b"")
            || !settings().eq(&keyspace.meta.metadata)
        {
            keyspace.meta.metadata = settings().map(|(name, value)| (name.clone(), value.clone())).collect();
            keyspace.reload_settings();
        }
        keyspace.timers.owners.of_shards.clone_from(&loaded.job_counts);
        keyspace.events.cdc.captures = loaded.captures.as_slice().into();
        if self.needs.has_scripts {
            keyspace.scripts.copy_from(&coordinator.scripts);
        }
        keyspace.databases.resize_with(coordinator.databases(), Database::new);
        for (db, hash, record) in &loaded.records {
            keyspace.databases[*db].insert(*hash, record.clone());
        }
        let expiries = loaded.records.iter().map(|(db, _, record)| (*db, end_of(record)));
        let set = keyspace.access_set.get_or_insert_default();
        set.loaded_expiries.clear();
        if self.needs.may_find_keys() && set.all_locked {
            set.loaded_expiries.extend(expiries);
        }
        let stamp = parse_header(&self.payload).map(|header| header.memory).unwrap_or_default();
        let of_host =
            usize::try_from(keyspace.limits(stamp, 0).host_bytes / STEP_COPIES).unwrap_or(usize::MAX);
        let limit =
            if self.is_pipeline { PIPELINE_BYTES_MAX } else { coordinator.settings.changes_bytes_max() };
        let limit = limit.min(of_host);
        self.access_set().steps_bytes_max = limit + 2 * self.payload.len();
        self.access_set().begin_run();
    }
}

/// The host of a run. It forwards replies, and intercepts blocking and DEBUG SLEEP.
struct RunHost<'a> {
    host: &'a mut dyn Host,
    blocked: Option<(BlockedId, u64)>,
    slept_ms: &'a mut u64,
}

impl Host for RunHost<'_> {
    fn reply(&mut self, n: usize, run: &mut dyn FnMut(&mut Reply<'_>)) {
        self.host.reply(n, run);
    }

    fn before(&mut self, n: usize, keyspace: &Keyspace) {
        self.host.before(n, keyspace);
    }

    fn local(&mut self, n: usize, number: u64) {
        self.host.local(n, number);
    }

    fn blocked(&mut self, _: usize, id: BlockedId, timeout_ms: u64) {
        self.blocked = Some((id, timeout_ms));
    }

    fn debug_sleep(&mut self, ms: u64) {
        *self.slept_ms += ms;
    }
}

impl Keyspace {
    /// Whether an element involves scripts or index definitions that this shard may lack. Every node has all
    /// of them in shard 0.
    #[must_use]
    pub fn lacks_scripts(&self, element: &Element<'_>) -> bool {
        let asks = |args: &[&[u8]]| {
            has_props(args[0], Props::SCRIPT_CACHE)
                || has_props(unwrap_once(args)[0], Props::FIRST_SHARD)
                || args[0] == b"\0call"
        };
        self.lacking_scripts(element).next().is_some()
            || lines(element).any(asks)
            || self.is_metadata_only() && Needs::of(std::slice::from_ref(element)).has_scripts
    }

    fn lacking_scripts(&self, element: &Element<'_>) -> impl Iterator<Item = Sha> {
        lines(element).filter_map(script_of).filter(|sha| self.scripts.source(sha).is_none())
    }
}
