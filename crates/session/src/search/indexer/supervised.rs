//! One index with its fault handling. A panic in an update or a lack of memory fails the searches of that
//! index until it is rebuilt, and never a write.

use std::sync::Arc;
use std::time::Duration;

use quorate_env::Instant;
use quorate_keyspace::{CommandError, Keyspace, Value, contain};
use quorate_search::{Definition, Graphs, Index, TransientMemory};

use super::left_out::{LeftOutLog, shown};

/// The wait before a rebuild after the first fault. It doubles with each further one.
const BACKOFF_MIN: Duration = Duration::from_millis(100);
const BACKOFF_MAX: Duration = Duration::from_secs(30);
/// After this long, a fault counts as the first again.
const FAULT_MEMORY: Duration = Duration::from_secs(600);

pub(super) const NO_MEMORY: CommandError = CommandError::fixed(
    "OOM building the index is paused, because this node is above maxmemory or search-memory-limit: raise \
     it, delete keys or drop an index",
);

/// What the indexes of a node share.
#[derive(Default)]
pub(super) struct Supervisor {
    pub(super) graphs: Graphs,
    memory: TransientMemory,
    /// `search-document-max`
    pub(super) document_bytes_max: usize,
    left_out: LeftOutLog,
    /// The indexes that are not freed yet.
    closed: Vec<Index>,
    pub(super) rebuilds: u64,
    pub(super) faults: u64,
}

impl Supervisor {
    pub(super) fn new(graphs: Graphs, memory: TransientMemory) -> Self {
        Self { graphs, memory, ..Self::default() }
    }

    /// Frees a part of a closed index. Returns false if there is none, or all wait for queries.
    pub(super) fn free_step(&mut self) -> bool {
        (0..self.closed.len()).rev().any(|at| {
            match contain(|| (self.closed[at].step(), self.closed[at].is_freed())) {
                Some((has_worked, false)) => has_worked,
                _ => {
                    contain(|| drop(self.closed.remove(at)));
                    true
                }
            }
        })
    }

    /// The estimated memory of the closed indexes.
    pub(super) fn closed_bytes(&self) -> usize {
        self.closed.iter().filter_map(|index| contain(|| index.retained_bytes())).sum()
    }
}

/// The index of a definition.
pub(super) struct Supervised {
    pub(super) definition: Arc<Definition>,
    /// `None` during the backoff after a fault.
    index: Option<Index>,
    has_panicked: bool,
    /// The current backoff follows a lack of memory, and not a panic.
    pub(super) was_freed_for_memory: bool,
    /// Its least size since the last shortage of memory began.
    least_bytes: usize,
    /// The time of the last fault, and the backoff after it.
    last_fault: Option<(Instant, Duration)>,
    /// The position of the database's scan at which the backfill ends.
    pub(super) backfill_end: Option<u128>,
    /// Whether `memory_bytes` may be out of date.
    pub(super) has_changed: bool,
    pub(super) memory_bytes: usize,
    /// Whether the backlog was small when the last slice ended.
    pub(super) had_small_backlog: bool,
}

impl Supervised {
    pub(super) fn new(definition: Arc<Definition>) -> Self {
        Self {
            definition,
            index: None,
            has_panicked: false,
            was_freed_for_memory: false,
            least_bytes: 0,
            last_fault: None,
            backfill_end: None,
            has_changed: false,
            memory_bytes: 0,
            had_small_backlog: false,
        }
    }

    /// The index, unless it has failed.
    pub(super) fn index(&self) -> Option<&Index> {
        self.index.as_ref().filter(|index| !self.has_panicked && !index.has_failed())
    }

    pub(super) fn backlog(&self) -> usize {
        self.index().map_or(0, Index::backlog)
    }

    /// The backlog, in which an update counts once more for each KiB. A few large documents weigh little,
    /// because their updates merge.
    pub(super) fn weighted_backlog(&self) -> usize {
        let bytes = self
            .index()
            .filter(|index| index.is_complete())
            .map_or(0, |index| index.added_bytes() + index.retained_bytes());
        self.backlog() + (bytes >> 10).min(64 * self.backlog())
    }

    /// Calls `f` unless the index has failed, and catches a panic.
    pub(super) fn call<T>(&mut self, f: impl FnOnce(&Index) -> T) -> Option<T> {
        let index = self.index()?;
        let result = contain(|| f(index));
        self.has_panicked = result.is_none();
        result
    }

    pub(super) fn update(&mut self, hash: u64, key: &[u8], value: Option<&Value>, old_bytes: usize) {
        self.has_changed = true;
        self.call(|index| index.replace(hash, key, value, old_bytes));
    }

    /// Replaces the index with an empty one.
    pub(super) fn restart(
        &mut self,
        db: usize,
        keyspace: &Keyspace,
        backfill_end: u128,
        supervisor: &mut Supervisor,
    ) {
        supervisor.rebuilds += u64::from(self.index.is_some() || self.last_fault.is_some());
        self.close(supervisor);
        self.index = contain(|| {
            let index = Index::with_memory(
                db,
                self.definition.clone(),
                keyspace.encoding_rules(),
                &supervisor.graphs,
                supervisor.memory.clone(),
            );
            assert!(index.set_document_max(supervisor.document_bytes_max), "an empty index takes any limit");
            index
        });
        (self.has_panicked, self.backfill_end) = (self.index.is_none(), Some(backfill_end));
    }

    pub(super) fn close(&mut self, supervisor: &mut Supervisor) {
        supervisor.closed.extend(self.index.take().filter(|index| contain(|| index.close()).is_some()));
        *self = Self { last_fault: self.last_fault, ..Self::new(self.definition.clone()) };
    }

    /// Closes the index if an update has panicked, here or ahead of a search. Returns whether it has.
    pub(super) fn close_if_failed(&mut self, db: usize, supervisor: &mut Supervisor) -> bool {
        if !self.has_panicked && !self.index.as_ref().is_some_and(Index::has_failed) {
            return false;
        }

        let key = self.index.as_ref().and_then(|index| contain(|| index.take_failed_key())?);
        let backoff = self.begin_backoff(supervisor);
        tracing::error!(
            db,
            index = %shown(&self.definition.name),
            key = key.as_deref().map(shown),
            ?backoff,
            "a search index has failed: its searches fail on this node until it is rebuilt. No data is \
             affected"
        );
        supervisor.faults += 1;
        true
    }

    /// Notes the size from which [`Self::growth_bytes`] counts.
    pub(super) fn begin_shortage(&mut self) {
        self.least_bytes = self.call(Index::memory_bytes).unwrap_or(0);
    }

    /// How much the index has grown during the current shortage of memory.
    pub(super) fn growth_bytes(&mut self) -> usize {
        let bytes = self.call(Index::memory_bytes).unwrap_or(0);
        self.least_bytes = self.least_bytes.min(bytes);
        bytes - self.least_bytes
    }

    /// Gives the index up, because the node lacks memory. It is built again after a backoff, as far as the
    /// memory then allows.
    pub(super) fn free_for_memory(&mut self, db: usize, supervisor: &mut Supervisor) {
        // An index that never fits would otherwise be logged at each attempt.
        if self.recent_backoff().is_none() {
            tracing::warn!(
                db,
                index = %shown(&self.definition.name),
                "a search index does not fit into maxmemory or search-memory-limit, and is freed: its \
                 searches fail on this node until it is rebuilt. No data is affected"
            );
        }

        self.call(|index| index.abandon(NO_MEMORY));
        self.begin_backoff(supervisor);
        self.was_freed_for_memory = true;
    }

    fn recent_backoff(&self) -> Option<Duration> {
        self.last_fault.filter(|(at, _)| at.elapsed() < FAULT_MEMORY).map(|(_, backoff)| backoff)
    }

    /// Closes the index, and returns the time until its rebuild.
    fn begin_backoff(&mut self, supervisor: &mut Supervisor) -> Duration {
        let backoff = self.recent_backoff().map_or(BACKOFF_MIN, |backoff| (2 * backoff).min(BACKOFF_MAX));
        self.last_fault = Some((Instant::now(), backoff));
        self.close(supervisor);
        backoff
    }

    /// Logs the documents that the index has left out since the last call.
    pub(super) fn log_left_out(&mut self, db: usize, supervisor: &mut Supervisor) {
        for document in self.call(Index::take_left_out).unwrap_or_default() {
            supervisor.left_out.write(db, &self.definition, &document);
        }
    }

    /// The end of the backoff, during one.
    pub(super) fn retry_at(&self) -> Option<Instant> {
        self.last_fault.filter(|_| self.index.is_none()).map(|(at, backoff)| at + backoff)
    }
}
