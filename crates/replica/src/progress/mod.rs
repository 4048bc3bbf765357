//! Which request a node is applying, for other threads and for its next start.
//!
//! Apply publishes its position in memory, which costs one store for each element. A system call for each
//! entry would be too expensive, so the position reaches the [file](record) only when it is likely to matter:
//!
//! | when | the record |
//! |---|---|
//! | a few times per second | is a lower bound of what the node has applied |
//! | an entry is slow, as one that exhausts the memory is | is exact, and names a request that is slow itself |
//! | the node stops or panics | is exact, and names the request |
//! | the node catches up after a start | is exact, and names the entry; after a crash also the request |
//!
//! - `record`: the file, and when it can be trusted.
//! - `running`: the description of the current request.
//! - `injected`: faults that end the process in one request, for tests.

pub(crate) mod injected;
mod record;
mod running;

use std::collections::BTreeMap;
use std::sync::atomic::Ordering::Relaxed;
use std::sync::atomic::{AtomicBool, AtomicU32};
use std::sync::{Mutex, MutexGuard, PoisonError};

use quorate_env::Env;
use quorate_keyspace::discard::{requests_in, save_command};
use quorate_keyspace::{Request, RequestFate, RequestObserver};

use crate::discard::Place;
use crate::identity::Identity;
use record::{Record, Run};
use running::Running;

pub use record::RECORD_FILE;
pub(crate) use running::{RunningEntry, stage};

/// After a crash, a start records this many requests one by one. That bounds its additional time to a
/// fraction of a second.
const RECORDED_REQUESTS_MAX: usize = 100_000;

/// Where the records go.
pub trait RecordFile: Send + std::fmt::Debug {
    /// Overwrites the start of the file, and returns when the operating system has the bytes.
    fn write(&mut self, record: &str);

    /// Makes the file durable.
    fn sync(&mut self);
}

/// Identifies what apply is doing at one moment. Two equal positions mean that it has made no progress in
/// between.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct ApplyPosition {
    /// The shard and the index of the entry.
    pub entry: (u32, u64),
    stage: u32,
    indirect: Option<u32>,
}

/// How much a record says about the running entry.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Detail {
    /// Nothing. The record is a lower bound, and stays true.
    None,
    Entry,
    Request,
}

/// The progress of apply on a node. One thread applies the entries of all shards.
#[derive(Debug, Default)]
pub struct ApplyProgress {
    /// See [`stage`].
    stage: AtomicU32,
    /// Whether the record must be rewritten when the next request begins.
    records_next_request: AtomicBool,
    /// It is locked before `state`. Apply locks it only to write a record, so it does not wait for the
    /// periodic ones.
    file: Mutex<Option<Box<dyn RecordFile>>>,
    state: Mutex<State>,
    run: Run,
    earlier: Record,
}

#[derive(Debug, Default)]
struct State {
    running: Option<Running>,
    /// The last entry that this run has applied, by shard.
    applied: Vec<u64>,
    /// Whether `applied` has changed since the last record.
    is_record_behind: bool,
    /// Whether the last record becomes untrue when the running entry ends.
    is_record_exact: bool,
    /// Whether each entry is recorded.
    is_catching_up: bool,
    /// Whether this run has applied everything that earlier runs may have applied.
    has_caught_up: bool,
    /// How many more requests are recorded one by one.
    recorded_requests_left: usize,
    /// The requests that the operator discards from the next entry, and the commands of the indirect ones
    /// among them.
    discarded: Vec<Place>,
    discarded_commands: Vec<u8>,
    /// By shard, the name of the job that this node runs as a cross-shard transaction.
    jobs: BTreeMap<usize, String>,
    /// Whether a command outside the log has been slow since the last of those jobs has started.
    blames_jobs: bool,
}

impl State {
    fn describe_jobs(&self) -> Option<String> {
        let names = Vec::from_iter(self.jobs.values().map(String::as_str)).join(" and ");
        (!names.is_empty()).then(|| format!("a command outside the log, during the cross-shard {names}"))
    }
}

impl ApplyProgress {
    /// Reads the record of the earlier runs. Blocks.
    pub(crate) fn open(env: &Env, identity: &Identity) -> Self {
        let run = Run::current(env, identity);
        Self { earlier: Record::of_earlier_runs(env, identity, &run), run, ..Self::default() }
    }

    /// The entry and the request in which the previous run has ended, if it did.
    #[must_use]
    pub fn end_of_previous_run(&self) -> Option<&str> {
        self.earlier.running.as_deref()
    }

    /// Whether an earlier run has applied an entry. `None` if that is unknown.
    pub(crate) fn was_applied_earlier(&self, shard: u32, index: u64) -> Option<bool> {
        let was_applied = self.earlier.applied.get(&shard).is_some_and(|applied| *applied >= index);
        (was_applied || self.earlier.is_exact).then_some(was_applied)
    }

    /// Whether this run or an earlier one is known to have applied an entry.
    pub(crate) fn has_applied(&self, shard: u32, index: u64) -> bool {
        self.state().applied.get(shard as usize).is_some_and(|applied| *applied >= index)
            || self.was_applied_earlier(shard, index) == Some(true)
    }

    /// Starts to write records. Call it before the first entry is applied.
    pub fn record_in(&self, file: Box<dyn RecordFile>) {
        *lock(&self.file) = Some(file);
        let has_crashed = !self.earlier.is_final || self.earlier.running.is_some();
        let mut state = self.state();
        state.is_catching_up = true;
        state.recorded_requests_left = if has_crashed { RECORDED_REQUESTS_MAX } else { 0 };
        drop(state);

        self.write(Detail::Entry);
    }

    /// The node has applied all entries that were committed before its start. From now on, not every entry is
    /// recorded.
    pub fn caught_up(&self) {
        let mut state = self.state();
        (state.is_catching_up, state.has_caught_up) = (false, true);
        drop(state);

        self.write(Detail::None);
    }

    /// What apply is doing now, or `None` between entries.
    #[must_use]
    pub fn position(&self) -> Option<ApplyPosition> {
        let state = self.state();
        let running = state.running.as_ref()?;
        Some(ApplyPosition {
            entry: (running.entry.shard, running.entry.index),
            stage: self.stage.load(Relaxed),
            indirect: running.indirect.map(|_| running.indirect_count),
        })
    }

    /// Describes the running entry and its request, without keys and values.
    #[must_use]
    pub fn describe(&self) -> Option<String> {
        self.state().running.as_ref().map(|running| running.describe(self.stage.load(Relaxed)))
    }

    /// Names the job of a shard that this node starts as a cross-shard transaction, or with `None` records
    /// its end.
    pub fn set_cross_shard_job(&self, shard: usize, name: Option<String>) {
        let mut state = self.state();
        match name {
            Some(name) => state.jobs.insert(shard, name),
            None => state.jobs.remove(&shard),
        };
        state.is_record_behind |= std::mem::take(&mut state.blames_jobs);
    }

    /// Describes what runs outside the log. Only a job would run again after a restart.
    #[must_use]
    pub fn describe_outside_log(&self) -> String {
        self.state().describe_jobs().unwrap_or_else(|| "a command outside the log".to_owned())
    }

    /// Records the running cross-shard jobs, because a command outside the log is slow and the process may be
    /// about to be killed.
    pub fn record_slow_command(&self) {
        let mut state = self.state();
        if !state.jobs.is_empty() && !std::mem::replace(&mut state.blames_jobs, true) {
            drop(state);
            self.write(Detail::None);
        }
    }

    /// Updates the lower bound in the file, if the node has made progress.
    pub fn record_lower_bound(&self) {
        let is_due = |state: &State| state.is_record_behind && !state.is_record_exact;
        if is_due(&self.state()) {
            self.write(Detail::None);
        }
    }

    /// Records the running entry as slow, because the process may be about to be killed. `names_request` if
    /// the request is slow too.
    pub fn record_slow_entry(&self, names_request: bool) {
        self.write(if names_request { Detail::Request } else { Detail::Entry });
    }

    /// Writes the last record of this run, and keeps it true: no entry can begin or end any more. The caller
    /// must end the process.
    pub fn record_end(&self) {
        let mut file = lock(&self.file);
        let state = self.state();
        if let Some(file) = &mut *file {
            file.write(&Record { is_final: true, ..self.record(&state, Detail::Request) }.encode());
            file.sync();
        }
        std::mem::forget((state, file));
    }

    /// Called before an entry is applied. Returns whether its requests are recorded one by one, so that they
    /// must run serially.
    pub(crate) fn begin_entry(&self, entry: RunningEntry) -> bool {
        self.stage.store(stage::HOUSEKEEPING, Relaxed);
        let mut state = self.state();
        let is_catching_up = state.is_catching_up;

        // After a crash, the cause is in one of the first entries that no earlier run has completed.
        let is_suspect = is_catching_up
            && state.recorded_requests_left > 0
            && self.was_applied_earlier(entry.shard, entry.index) != Some(true);
        let elements = is_suspect.then(|| Vec::from_iter(requests_in(&entry.payload)));
        if let Some(elements) = &elements {
            state.recorded_requests_left = state.recorded_requests_left.saturating_sub(elements.len() + 1);
        }
        state.running = Some(Running { entry, indirect_count: 0, indirect: None, elements });
        drop(state);

        if is_catching_up {
            self.write(if is_suspect { Detail::Request } else { Detail::Entry });
        }
        is_suspect
    }

    /// Called before each element, with its number from 1, or with another [`stage`].
    #[inline]
    pub(crate) fn enter(&self, stage: u32) {
        self.stage.store(stage, Relaxed);
        if self.records_next_request.load(Relaxed) {
            self.record_next_request();
        }
    }

    /// The last value of [`Self::enter`].
    pub(crate) fn stage(&self) -> u32 {
        self.stage.load(Relaxed)
    }

    #[cold]
    fn record_next_request(&self) {
        let is_suspect = self.state().running.as_ref().is_some_and(|running| running.elements.is_some());
        // Otherwise the record only stops blaming the slow request that has just ended.
        self.write(if is_suspect { Detail::Request } else { Detail::Entry });
    }

    /// Called after an entry is applied, and before any of its replies can leave the node.
    pub(crate) fn end_entry(&self) {
        let mut state = self.state();
        let Some(Running { entry: RunningEntry { shard, index, .. }, .. }) = state.running.take() else {
            return;
        };
        if state.applied.len() <= shard as usize {
            state.applied.resize(shard as usize + 1, 0);
        }
        state.applied[shard as usize] = index;
        state.is_record_behind = true;
        let (is_record_exact, is_catching_up) = (state.is_record_exact, state.is_catching_up);
        drop(state);

        if is_record_exact {
            self.write(if is_catching_up { Detail::Entry } else { Detail::None });
        }
    }

    /// Discards the indirect requests among `places` from the entry that `apply` applies. Also returns their
    /// commands, in RESP.
    pub(crate) fn discarding<T>(&self, places: &[Place], apply: impl FnOnce() -> T) -> (T, Vec<u8>) {
        self.state().discarded = places.to_vec();
        let result = apply();

        let mut state = self.state();
        state.discarded.clear();
        (result, std::mem::take(&mut state.discarded_commands))
    }

    fn write(&self, detail: Detail) {
        let mut file = lock(&self.file);
        let Some(file) = &mut *file else { return };

        // The flags are set under the lock that `end_entry` takes, so an entry cannot end unnoticed after
        // this position was read.
        let mut state = self.state();
        let detail = if detail == Detail::None && state.is_catching_up { Detail::Entry } else { detail };
        let record = self.record(&state, detail);
        state.is_record_behind = false;
        state.is_record_exact = detail != Detail::None;
        self.records_next_request.store(detail == Detail::Request && record.running.is_some(), Relaxed);
        drop(state);

        file.write(&record.encode());
    }

    fn record(&self, state: &State, detail: Detail) -> Record {
        let mut applied = if state.has_caught_up { BTreeMap::new() } else { self.earlier.applied.clone() };
        for (shard, index) in (0..).zip(&state.applied) {
            let known = applied.entry(shard).or_default();
            *known = *index.max(known);
        }

        let running = state.running.as_ref().and_then(|running| match detail {
            Detail::None => None,
            Detail::Entry => Some(running.name()),
            Detail::Request => Some(running.describe(self.stage.load(Relaxed))),
        });
        let running = running.or_else(|| state.describe_jobs().filter(|_| state.blames_jobs));
        let is_exact = detail != Detail::None && (state.has_caught_up || self.earlier.is_exact);
        Record { run: self.run.clone(), applied, is_exact, is_final: false, running }
    }

    fn state(&self) -> MutexGuard<'_, State> {
        lock(&self.state)
    }
}

/// The panic hook needs these locks too.
fn lock<T>(mutex: &Mutex<T>) -> MutexGuard<'_, T> {
    mutex.lock().unwrap_or_else(PoisonError::into_inner)
}

impl RequestObserver for ApplyProgress {
    fn begin_indirect(&self, request: Request, db: usize, args: &[&[u8]]) -> RequestFate {
        let mut state = self.state();
        let Some(running) = &mut state.running else { return RequestFate::Execute };
        running.indirect_count += 1;
        running.indirect = Some(request);
        let place = Place::Indirect(running.indirect_count);

        if state.discarded.contains(&place) && request.kind.is_discardable() {
            save_command(&mut state.discarded_commands, db, args);
            return RequestFate::Discard;
        }
        drop(state);

        self.enter(self.stage.load(Relaxed));
        injected::crash_if_fatal(args);
        RequestFate::Execute
    }

    fn end_indirect(&self) {
        if let Some(running) = &mut self.state().running {
            running.indirect = None;
        }
        self.enter(self.stage.load(Relaxed));
    }
}
