//! The indexes of one database, which get the changed keys of all logs, and the existing keys by backfill.
//!
//! One scan in hash order serves all backfills. It wraps around, so a new index joins at any position, and is
//! complete after one pass. A step reads the same hashes in every log, so it cannot miss a key that migrates.

use std::sync::Arc;
use std::time::Duration;

use quorate_env::Instant;
use quorate_inject::{Bug, is_injected};
use quorate_keyspace::{ChangeReader, CommandError, Coverage, Keyspace, PendingChanges};
use quorate_search::info::Build;
use quorate_search::{Definition, Index, Statistics};

use super::supervised::{NO_MEMORY, Supervised, Supervisor};
use super::{IndexStatus, SMALL_BACKLOG};

/// The length of one pass of the scan: the number of hashes.
const PASS: u128 = 1 << 64;
/// The keys that a step reads plus the updates that it queues.
const STEP_WORK: usize = 256;
/// The same for a search, between two checks of the memory.
const SEARCH_WORK: usize = 1024;
/// The expected number of keys in one range of the scan.
const RANGE_KEYS: usize = 32;
/// Even a small database has this many ranges, each in a step of its own, so that simulations exercise
/// backfill.
const RANGES_MIN: usize = 16;
/// The scan waits while an index that it serves has a longer queue.
const BACKFILL_BACKLOG_MAX: usize = 256;
/// The same in bytes of documents. A step also ends at this size.
const BACKFILL_BYTES_MAX: usize = 256 << 10;
/// How often a paused backfill checks the memory, and how often it warns.
pub(super) const MEMORY_CHECK_INTERVAL: Duration = Duration::from_millis(100);
const WARNING_INTERVAL: Duration = Duration::from_secs(600);
/// Each query in a queue may keep another version of the documents. Beyond this many bytes, a new one waits
/// for the others.
const RETAINED_BYTES_MAX: usize = 64 << 20;

pub(super) const PAUSED: &str = "building a search index is paused, because memory is above maxmemory or \
     search-memory-limit: its searches fail";
const FAILED: CommandError = CommandError::fixed(
    "LOADING the index has failed on this node and will be rebuilt. No data is affected; the server's log \
     has the details",
);

/// How many of the recorded changes were moved to the queues.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Queued {
    /// There were none.
    Nothing,
    All,
    /// More may be left.
    Part,
}

/// The indexer's state for one log.
#[derive(Clone, Copy, Default)]
struct LogState {
    is_recorded: bool,
    /// What the indexes will free for the recorded changes.
    retained_bytes: usize,
}

pub(super) struct DatabaseIndexes {
    pub(super) db: usize,
    /// Sorted by name. `coverage` refers to the positions.
    indexes: Vec<Supervised>,
    coverage: Arc<Coverage>,
    logs: Vec<LogState>,
    /// The hashes that the scan has passed since it began.
    position: u128,
    /// The index that had the last step.
    stepped: usize,
    /// What the indexes will free for their queued changes.
    retained_bytes: usize,
    /// What they will allocate for them, if no key can be evicted.
    pub(super) expected_bytes: usize,
    /// A high estimate of what the complete indexes will allocate and free for them. An overwrite counts with
    /// its whole value.
    pub(super) worst_case_bytes: usize,
    /// Whether the scan waits for memory. Changes are still indexed, because they may free some.
    is_paused: bool,
    warned_at: Option<Instant>,
}

impl DatabaseIndexes {
    pub(super) fn new(db: usize, logs: &[&Keyspace]) -> Self {
        let coverage = Arc::new(Coverage::new([]));
        let mut this = Self {
            db,
            indexes: Vec::new(),
            coverage,
            logs: Vec::new(),
            position: 0,
            stepped: 0,
            retained_bytes: 0,
            expected_bytes: 0,
            worst_case_bytes: 0,
            is_paused: false,
            warned_at: None,
        };
        this.record(logs);
        this
    }

    pub(super) fn number_of(&self, name: &[u8]) -> Option<usize> {
        self.indexes.binary_search_by(|index| index.definition.name[..].cmp(name)).ok()
    }

    /// Keeps the indexes whose definitions are unchanged, closes the others, and starts the new ones.
    pub(super) fn define(
        &mut self,
        mut definitions: Vec<Arc<Definition>>,
        logs: &[&Keyspace],
        supervisor: &mut Supervisor,
    ) {
        definitions.sort_by(|a, b| a.name.cmp(&b.name));
        self.indexes.retain_mut(|index| {
            let at = definitions.binary_search_by(|new| new.name.cmp(&index.definition.name));
            let is_same = |new| Arc::ptr_eq(new, &index.definition) || *new == index.definition;
            let stays = at.is_ok_and(|at| is_same(&definitions[at]));
            if !stays {
                index.close(supervisor);
            }
            index.has_changed = true;
            stays
        });
        if definitions.is_empty() {
            return logs.iter().for_each(|log| log.stop_recording(self.db));
        }
        self.follow_logs(logs, supervisor);
        self.coverage = Arc::new(Coverage::new(definitions.iter().map(|definition| &**definition)));
        self.record(logs);
        for (number, definition) in definitions.into_iter().enumerate() {
            if self.indexes.get(number).is_none_or(|index| index.definition.name != definition.name) {
                self.indexes.insert(number, Supervised::new(definition));
                self.indexes[number].restart(self.db, logs[0], self.position + PASS, supervisor);
            }
        }
    }

    fn record(&mut self, logs: &[&Keyspace]) {
        self.logs.resize(logs.len(), LogState::default());
        for (state, log) in self.logs.iter_mut().zip(logs) {
            log.start_recording(self.db, &self.coverage);
            // A log that is not bootstrapped may lack the database.
            state.is_recorded = self.db < log.databases();
        }
    }

    /// Starts the recording in new logs, and rebuilds all indexes if changes were missed. Returns false if
    /// neither was needed.
    pub(super) fn follow_logs(&mut self, logs: &[&Keyspace], supervisor: &mut Supervisor) -> bool {
        let (mut is_unrecorded, mut has_missed) = (false, false);
        for (number, log) in logs.iter().enumerate().filter(|(_, log)| log.pending_changes(self.db).is_none())
        {
            let (was_recorded, stats) =
                (self.logs.get(number).is_some_and(|state| state.is_recorded), log.stats(self.db));
            is_unrecorded |= was_recorded || self.db < log.databases();
            has_missed |= was_recorded || stats.keys > 0;
        }
        if is_unrecorded {
            self.record(logs);
        }
        if has_missed && !is_injected(Bug::IndexSurvivesReplacement) {
            for index in self.indexes.iter_mut().filter(|index| index.index().is_some()) {
                index.restart(self.db, logs[0], self.position + PASS, supervisor);
            }
        }
        is_unrecorded
    }

    /// Passes a new `search-document-max` on, and rebuilds the indexes that it may affect.
    pub(super) fn follow_document_max(&mut self, logs: &[&Keyspace], supervisor: &mut Supervisor) {
        for index in &mut self.indexes {
            if index.call(|index| index.set_document_max(supervisor.document_bytes_max)) == Some(false) {
                index.restart(self.db, logs[0], self.position + PASS, supervisor);
            }
        }
    }

    /// Each index, with the number of its database.
    pub(super) fn indexes_mut(&mut self) -> impl Iterator<Item = (usize, &mut Supervised)> {
        let db = self.db;
        self.indexes.iter_mut().map(move |index| (db, index))
    }

    /// Closes the indexes that have failed, and restarts those whose backoff has ended. Returns false if
    /// there were none.
    pub(super) fn supervise(&mut self, logs: &[&Keyspace], supervisor: &mut Supervisor) -> bool {
        let mut has_acted = false;
        for index in &mut self.indexes {
            index.log_left_out(self.db, supervisor);
            has_acted |= index.close_if_failed(self.db, supervisor);
            if index.retry_at().is_some_and(|at| at <= Instant::now()) {
                index.restart(self.db, logs[0], self.position + PASS, supervisor);
                has_acted = true;
            }
        }
        has_acted
    }

    pub(super) fn next_retry(&self) -> Option<Instant> {
        let check_at = self.is_paused.then(|| Instant::now() + MEMORY_CHECK_INTERVAL);
        self.indexes.iter().filter_map(Supervised::retry_at).chain(check_at).min()
    }

    /// Returns whether a backfill is paused, or an index was freed for lack of memory.
    pub(super) fn set_lacks_memory(&mut self, lacks_memory: bool) -> bool {
        self.is_paused = lacks_memory && self.indexes.iter().any(|index| index.backfill_end.is_some());
        if self.is_paused && self.warned_at.is_none_or(|at| at.elapsed() > WARNING_INTERVAL) {
            self.warned_at = Some(Instant::now());
            tracing::warn!(db = self.db, "{PAUSED}");
        }
        self.is_paused || self.indexes.iter().any(|index| index.was_freed_for_memory)
    }

    /// Whether an index waits for memory.
    pub(super) fn is_paused(&self, number: usize) -> bool {
        let index = &self.indexes[number];
        index.was_freed_for_memory || (self.is_paused && index.backfill_end.is_some())
    }

    fn readers<'a>(&self, logs: &[&'a Keyspace]) -> Vec<ChangeReader<'a>> {
        logs.iter().filter_map(|log| log.read_changes(self.db)).collect()
    }

    /// Does a fraction of a millisecond of work. Returns false if there was none.
    pub(super) fn step(&mut self, logs: &[&Keyspace]) -> bool {
        let mut readers = self.readers(logs);
        self.queue_changes(&mut readers, STEP_WORK.div_ceil(logs.len()))
            | self.backfill(&readers)
            | self.step_next_index()
    }

    fn step_next_index(&mut self) -> bool {
        (0..self.indexes.len()).any(|_| {
            self.stepped = (self.stepped + 1) % self.indexes.len();
            let index = &mut self.indexes[self.stepped];
            let has_worked = index.call(Index::step) == Some(true);
            index.has_changed |= has_worked;
            has_worked
        })
    }

    /// Moves the recorded changes to the queues, unless they are so many that the caller should check the
    /// memory in between.
    pub(super) fn queue_many_changes(&mut self, logs: &[&Keyspace]) -> Queued {
        let mut readers = self.readers(logs);
        if !self.queue_changes(&mut readers, SEARCH_WORK) {
            return Queued::Nothing;
        }

        // Only a round without work shows that nothing is left.
        let has_more = self.queue_changes(&mut readers, SEARCH_WORK);
        drop(readers);
        self.count_memory(logs);
        if has_more { Queued::Part } else { Queued::All }
    }

    /// Moves recorded changes to the queues of the indexes, with up to `work_max` for each log.
    fn queue_changes(&mut self, readers: &mut [ChangeReader<'_>], work_max: usize) -> bool {
        let mut has_worked = false;
        for log in 0..readers.len() {
            let mut work = usize::from(readers[log].record_expired(work_max));
            while work <= work_max
                && let Some(key) = readers[log].pop()
            {
                // The logs apply the two halves of a migration in any order.
                let others = readers[..log]
                    .iter()
                    .chain(&readers[log + 1..])
                    .filter(|_| !is_injected(Bug::IndexLosesMigratedKey));
                let value =
                    [&readers[log]].into_iter().chain(others).find_map(|reader| reader.document(&key));
                work += 1;
                for number in self.coverage.of_key(key.name()) {
                    self.indexes[number].update(key.hash, key.name(), value, key.old_bytes);
                    work += 1;
                }
            }
            has_worked |= work > 0;
        }
        has_worked
    }

    fn backfill(&mut self, readers: &[ChangeReader<'_>]) -> bool {
        let served = || self.indexes.iter().filter(|index| index.backfill_end.is_some());
        let Some(first_end) = served().filter_map(|index| index.backfill_end).min() else { return false };
        let is_behind = |index: &Index| {
            index.backlog() > BACKFILL_BACKLOG_MAX || index.added_bytes() > BACKFILL_BYTES_MAX
        };
        if self.is_paused || served().filter_map(Supervised::index).any(is_behind) {
            return false;
        }
        let ranges =
            (readers.iter().map(ChangeReader::stored_keys).sum::<usize>() / RANGE_KEYS).max(RANGES_MIN);
        let (mut work, mut bytes) = (0, 0);
        while work < STEP_WORK && bytes <= BACKFILL_BYTES_MAX && self.position < first_end {
            let end =
                (self.position + PASS / ranges as u128).min((self.position / PASS + 1) * PASS).min(first_end);
            let end = readers.iter().fold(end, |end, reader| self.shorten(end, reader, &mut bytes));
            let hashes = self.position as u64..=(end - 1) as u64;
            for (hash, key, value) in readers.iter().flat_map(|reader| reader.documents(hashes.clone())) {
                for number in self.coverage.of_document(key, value) {
                    if self.indexes[number].backfill_end.is_some() {
                        self.indexes[number].update(hash, key, Some(value), 0);
                    }
                    work += 1;
                }
            }
            self.position = end;
            work += if ranges == RANGES_MIN { STEP_WORK } else { RANGE_KEYS };
        }
        for index in self.indexes.iter_mut().filter(|index| index.backfill_end == Some(self.position)) {
            index.backfill_end = None;
            index.call(Index::end_backfill);
        }
        true
    }

    /// Adds the documents of the next range to `bytes`. Returns an earlier end if they are too large for one
    /// step.
    #[expect(clippy::disallowed_methods, reason = "indexes are node-local")]
    fn shorten(&self, end: u128, reader: &ChangeReader<'_>, bytes: &mut usize) -> u128 {
        let start = self.position as u64;
        let last = reader.documents(start..=(end - 1) as u64).find(|(_, key, value)| {
            if let Some(others) = self.coverage.of_document(key, value).count().checked_sub(1) {
                *bytes += value.memory_bytes() + others * Index::copied_bytes(key, value);
            }
            *bytes > BACKFILL_BYTES_MAX
        });
        last.map_or(end, |(hash, ..)| self.position + u128::from(hash.saturating_sub(start)) + 1)
    }

    fn progress(&self, index: &Supervised) -> Option<f64> {
        let Some(built) = index.index() else { return Some(0.0) };
        let left = index.backfill_end.map_or(0, |end| end - self.position);
        (!built.is_complete()).then(|| (1.0 - left as f64 / PASS as f64).min(0.99))
    }

    pub(super) fn has_failed(&self, number: usize) -> bool {
        self.indexes[number].index().is_none()
    }

    /// An index, if it is complete.
    pub(super) fn index(&self, number: usize) -> Result<&Index, CommandError> {
        let missing = if self.is_paused(number) { NO_MEMORY } else { FAILED };
        let index = self.indexes[number].index().ok_or(missing)?;
        match self.progress(&self.indexes[number]).filter(|_| !is_injected(Bug::SearchDuringBackfill)) {
            None => Ok(index),
            Some(_) if self.is_paused(number) => Err(NO_MEMORY),
            Some(progress) => Err(CommandError::new(format!(
                "LOADING the index is being built on this node: {:.0}% done",
                100.0 * progress
            ))),
        }
    }

    /// The changes that are not queued yet. Many unreclaimed keys may have expired at once, so those count as
    /// a large backlog.
    fn unqueued(&self, logs: &[&Keyspace]) -> usize {
        self.readers(logs).iter_mut().for_each(|reader| _ = reader.record_expired(STEP_WORK));
        let pending = logs.iter().filter_map(|log| log.pending_changes(self.db));
        pending.map(|pending| pending.keys + if pending.has_expired { SMALL_BACKLOG } else { 0 }).sum()
    }

    /// Fails if the backlog of an index is large. A search that `has_waited` for a slice ignores the entries
    /// since, or it could starve.
    pub(super) fn check_backlog(
        &self,
        number: usize,
        logs: &[&Keyspace],
        has_waited: bool,
    ) -> Result<(), CommandError> {
        let index = &self.indexes[number];
        let backlog = self.unqueued(logs) + index.backlog();
        let is_full = index
            .index()
            .is_some_and(|index| index.retained_bytes() > RETAINED_BYTES_MAX && index.has_queries());
        if !is_full && (backlog < SMALL_BACKLOG || has_waited && index.had_small_backlog) {
            return Ok(());
        }
        Err(CommandError::new(format!("LOADING the index is about {backlog} changes behind on this node")))
    }

    /// See [`Coverage::changes`].
    pub(super) fn changes(&self, number: usize, logs: &[&Keyspace]) -> u64 {
        self.readers(logs).iter_mut().for_each(|reader| _ = reader.record_expired(usize::MAX));
        self.coverage.changes(number)
    }

    /// Updates the counts, and returns the largest weighted backlog.
    pub(super) fn update_counts(&mut self, logs: &[&Keyspace]) -> usize {
        self.count_memory(logs);
        let unqueued = self.unqueued(logs);
        self.indexes.iter_mut().fold(0, |largest, index| {
            let backlog = unqueued + index.backlog();
            index.had_small_backlog = backlog < SMALL_BACKLOG;
            largest.max(unqueued + index.weighted_backlog())
        })
    }

    fn count_memory(&mut self, logs: &[&Keyspace]) {
        (self.retained_bytes, self.expected_bytes, self.worst_case_bytes) = (0, 0, 0);
        for (number, index) in self.indexes.iter_mut().enumerate().filter(|(_, index)| index.has_changed) {
            let counts =
                index.call(|index| (index.statistics(), index.retained_bytes(), index.added_bytes()));
            let (statistics, retained, added) = counts.unwrap_or_default();
            index.memory_bytes = statistics.memory_bytes;
            // A search may work off the queue.
            index.has_changed = retained > 0 || index.backlog() > 0;
            self.retained_bytes += retained;
            self.expected_bytes += statistics.expected_bytes(added);
            // Writes do not wait for a query, nor for one document, whose updates merge.
            if index
                .index()
                .is_some_and(|index| index.is_complete() && !index.has_queries() && index.backlog() > 2)
            {
                self.worst_case_bytes += Statistics::GROWTH_MAX * (added + retained);
            }
            self.coverage.set_document_bytes(
                number,
                index.memory_bytes.checked_div(statistics.documents + statistics.failures).unwrap_or(0),
            );
        }
        // No key is evicted for an estimate. Eviction makes room when the index really grows.
        if logs.iter().any(|log| log.evictable() > 0) {
            self.expected_bytes = 0;
        }
        logs.iter().enumerate().for_each(|(number, log)| _ = self.observe(number, log));
    }

    /// Notes what a log has recorded. Returns whether there is work.
    pub(super) fn observe(&mut self, log: usize, keyspace: &Keyspace) -> bool {
        let pending = keyspace.pending_changes(self.db);
        if self.logs.get(log).is_some_and(|state| state.is_recorded) {
            self.logs[log].retained_bytes =
                pending.map_or_else(|| self.memory_bytes(|_| true), |pending| pending.retained_bytes);
        }
        pending != Some(PendingChanges::default())
    }

    /// The memory of the selected indexes at the last count.
    pub(super) fn memory_bytes(&self, selects: impl Fn(&Definition) -> bool) -> usize {
        self.indexes.iter().filter(|index| selects(&index.definition)).map(|index| index.memory_bytes).sum()
    }

    /// The estimated memory that the indexes will free when they have caught up.
    pub(super) fn retained_bytes(&self) -> usize {
        self.retained_bytes + self.logs.iter().map(|log| log.retained_bytes).sum::<usize>()
    }

    pub(super) fn status(&self) -> impl Iterator<Item = IndexStatus> {
        self.indexes.iter().enumerate().map(|(number, index)| IndexStatus {
            db: self.db,
            definition: index.definition.clone(),
            statistics: index.index().map(Index::statistics).unwrap_or_default(),
            build: match self.progress(index) {
                None => Build::Complete,
                Some(fraction) if self.is_paused(number) => Build::Paused(fraction),
                Some(fraction) => Build::Running(fraction),
            },
            backlog: index.backlog(),
        })
    }
}
