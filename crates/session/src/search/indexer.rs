//! Keeps the search indexes of this node up to date, in slices on the executor (R20).
//!
//! | module | contents |
//! |---|---|
//! | `indexes` | all indexes: follows the definitions, frees closed indexes, and counts memory |
//! | `database` | the indexes of one database: changed keys and backfill |
//! | `supervised` | one index: faults and rebuilds |
//! | `shortage` | whether the node lacks the memory for indexes to grow |
//! | `left_out` | logs the documents that an index leaves out |
//!
//! No result depends on the timing of the background task, because [`Indexer::current`] queues every change
//! that is left.

mod database;
mod indexes;
mod left_out;
mod shortage;
mod supervised;

use std::cell::{Cell, RefCell};
use std::rc::Rc;
use std::sync::Arc;
use std::time::Duration;

use quorate_env::{Instant, clock};
use quorate_inject::{Bug, is_injected};
use quorate_keyspace::{CommandError, Keyspace};
use quorate_replica::Replica;
use quorate_search::info::Build;
use quorate_search::{Definition, Graphs, Index, Statistics, TransientMemory};
use tokio::sync::Notify;

use super::cut::LACKS_LOGS;
use crate::node::Node;
use database::{DatabaseIndexes, Queued};
use indexes::Indexes;
use shortage::Shortage;
pub(crate) use shortage::{margin_bytes, memory_limit};

/// The length of a slice.
const SLICE: Duration = Duration::from_millis(1);
/// Slices grow to this length while writes outrun the indexes.
const SLICE_MAX: Duration = Duration::from_millis(10);
/// The steps of a slice if the clock stands still, as in the simulator.
const UNTIMED_STEPS: usize = 2;
/// The pause after the work is done. The changes of several entries then share a slice.
const PAUSE: Duration = Duration::from_millis(1);
/// A search indexes up to about this many changes itself.
const SMALL_BACKLOG: usize = 4096;

const NOT_READY: CommandError =
    CommandError::fixed("LOADING this node has not caught up with the cluster yet");
const DISABLED: CommandError = CommandError::fixed(
    "ERR this node builds no search indexes, because search-indexing is no: ask another node",
);

/// The state of one index on this node.
#[derive(Clone, Debug)]
pub struct IndexStatus {
    /// Its database.
    pub db: usize,
    /// Its definition.
    pub definition: Arc<Definition>,
    /// Its size, without the backlog.
    pub statistics: Statistics,
    /// How far it is built. The wait after a fault counts as the start of a build.
    pub build: Build,
    /// The number of changes in its queue.
    pub backlog: usize,
}

/// The search indexes of a node.
pub(crate) struct Indexer {
    indexes: RefCell<Indexes>,
    has_work: Arc<Notify>,
    slice_ended: Notify,
    /// Until when the writes of this node's clients wait for the indexes at most, while they do.
    write_stall: Cell<Option<Instant>>,
}

impl Indexer {
    pub(crate) fn new(graphs: Graphs, memory: TransientMemory) -> Self {
        Self {
            indexes: RefCell::new(Indexes::new(graphs, memory)),
            has_work: Arc::default(),
            slice_ended: Notify::new(),
            write_stall: Cell::new(None),
        }
    }

    /// Whether writes of documents must wait until the indexes have caught up.
    pub(crate) fn stalls_writes(&self) -> bool {
        self.write_stall.get().is_some()
    }

    /// Wakes the background task.
    pub(crate) fn wake(&self) {
        self.has_work.notify_one();
    }

    /// Called after each entry of a log, and after its keyspace was replaced.
    pub(crate) fn observe(&self, log: usize, keyspace: &Keyspace) {
        if self.indexes.borrow_mut().observe(log, keyspace) {
            self.wake();
        }
    }

    /// Calls `f` with indexes that match the current definitions and keyspaces.
    fn with_indexes<T>(&self, node: &Node, f: impl FnOnce(&mut Indexes, &[&Keyspace]) -> T) -> T {
        Replica::with_keyspaces(node.shards.opened(), |logs| {
            let indexes = &mut *self.indexes.borrow_mut();
            // Indexing waits for the replay of the log, so that keys are served first.
            if node.is_configured.get() && indexes.follow(node, logs) {
                self.wake();
            }
            f(indexes, logs)
        })
    }

    /// Calls `f` with the database and the number of an index, if it exists.
    fn with_index<T>(
        &self,
        node: &Node,
        db: usize,
        name: &[u8],
        f: impl FnOnce(&mut DatabaseIndexes, usize, &[&Keyspace]) -> T,
    ) -> Result<Option<T>, CommandError> {
        self.with_indexes(node, |indexes, logs| {
            let Some(definition) = logs[0].search_indexes().resolve(db, name) else { return Ok(None) };
            let missing = match node.is_configured.get() {
                false => NOT_READY,
                true if indexes.is_disabled => DISABLED,
                true => LACKS_LOGS,
            };
            let (database, number) = indexes.find(db, &definition.name).ok_or(missing)?;
            Ok(Some(f(database, number, logs)))
        })
    }

    /// Waits until an index is built and its backlog is small, for up to `write-timeout`. A missing index is
    /// not an error.
    pub(crate) async fn ready(&self, node: &Node, db: usize, name: &[u8]) -> Result<(), CommandError> {
        let (mut deadline, mut has_waited) = (None, false);
        loop {
            let check = self.with_index(node, db, name, |database, number, logs| {
                let ready =
                    database.index(number).and_then(|_| database.check_backlog(number, logs, has_waited));
                (ready, database.has_failed(number) || has_waited && database.is_paused(number))
            });
            let Some((Err(error), has_failed)) = check? else { return Ok(()) };
            self.wake();
            let deadline = *deadline.get_or_insert_with(|| Instant::now() + node.config.write_timeout());
            if has_failed || Instant::now() >= deadline {
                return Err(error);
            }
            has_waited = clock::timeout_at(deadline, self.slice_ended.notified()).await.is_ok();
        }
    }

    /// An index, with all changes of all logs in its queue. `None` if it does not exist. The keyspaces may be
    /// borrowed immutably.
    pub(crate) fn current(&self, node: &Node, db: usize, name: &[u8]) -> Result<Option<Index>, CommandError> {
        loop {
            let mut queued = Queued::Nothing;
            let index = self.with_index(node, db, name, |database, number, logs| {
                database.index(number)?;
                queued = database.queue_many_changes(logs);
                database.index(number).cloned()
            });
            if queued != Queued::Nothing {
                self.indexes.borrow().report_retained();
                self.wake();
            }
            if queued != Queued::Part {
                return index?.transpose();
            }

            self.limit_growth(node);
        }
    }

    /// Frees the indexes that grow too much while the node lacks memory. Whatever feeds an index without a
    /// pause calls this regularly.
    pub(crate) fn limit_growth(&self, node: &Node) {
        let shortage = Shortage::of(node);
        if self.indexes.borrow_mut().limit_growth(shortage) {
            self.wake();
        }
    }

    /// A number that differs after a document of an index has changed or expired in any log, and after a
    /// rebuild.
    pub(crate) fn version(&self, node: &Node, db: usize, name: &[u8]) -> Option<u64> {
        let changes =
            self.with_index(node, db, name, |database, number, logs| database.changes(number, logs));
        Some(changes.ok()??.wrapping_add(self.indexes.borrow().generation << 40))
    }

    /// All indexes, by database and name. A node that lacks a log has none.
    pub(crate) fn status(&self, node: &Node) -> Vec<IndexStatus> {
        self.with_indexes(node, |indexes, _| indexes.status())
    }

    /// The estimated memory that the indexes will free when they have caught up.
    pub(crate) fn retained_bytes(&self) -> usize {
        self.indexes.borrow().retained_bytes()
    }

    /// How often an index was built again with the same definition.
    pub(crate) fn rebuilds(&self) -> u64 {
        self.indexes.borrow().supervisor.rebuilds
    }

    /// How often an index has panicked.
    pub(crate) fn faults(&self) -> u64 {
        self.indexes.borrow().supervisor.faults
    }
}

/// Why a slice has ended.
enum SliceEnd {
    Idle,
    TimeUsed,
    StepsUsed,
}

/// Whether the queued changes could take the node well above `maxmemory`. Eviction and the refusal of writes
/// act on allocated memory, so they would come too late, and then with large errors in the estimates of what
/// the queues will free.
fn is_outrun(node: &Node) -> bool {
    let (limit, worst_case) =
        (node.config.own_maxmemory(), node.search.indexer.indexes.borrow().worst_case_bytes() as u64);
    limit > 0
        && worst_case > margin_bytes(limit) / 16
        && (node.process.memory)().saturating_sub(node.uncounted_memory()) + worst_case > limit
}

/// Starts or ends a write stall. One that has lasted a quarter of `write-timeout` ends until the next slice,
/// so that no write starves.
fn update_write_stall(node: &Node, is_needed: bool) {
    let stall = &node.search.indexer.write_stall;
    match stall.get() {
        None if is_needed && !is_injected(Bug::WritesOutrunIndex) => {
            stall.set(Some(Instant::now() + node.config.write_timeout() / 4));
            node.search.write_stalls.update(|n| n + 1);
        }
        Some(until) if !is_needed || Instant::now() >= until => {
            stall.set(None);
            node.wake_paused();
        }
        _ => {}
    }
}

/// Works for about `length`. Also returns the backlog that is left.
fn run_slice(node: &Node, length: Duration) -> (SliceEnd, usize) {
    let (began, mut steps) = (Instant::now(), 0);
    let shortage = Shortage::of(node);
    node.search.indexer.with_indexes(node, |indexes, logs| {
        indexes.limit_growth(shortage);
        indexes.set_shortage(node, shortage);
        indexes.supervise(logs);
        let end = loop {
            steps += 1;
            match (indexes.step(logs), began.elapsed()) {
                (false, _) => break SliceEnd::Idle,
                (true, Duration::ZERO) if steps >= UNTIMED_STEPS => break SliceEnd::StepsUsed,
                (true, elapsed) if elapsed >= length => break SliceEnd::TimeUsed,
                (true, _) => {}
            }
        };
        let has_more = indexes.supervise(logs);
        (if has_more { SliceEnd::StepsUsed } else { end }, indexes.update_counts(logs))
    })
}

/// The length of the next slice, given the backlog after the last two.
fn next_length(length: Duration, before: usize, backlog: usize) -> Duration {
    match backlog {
        _ if backlog <= SMALL_BACKLOG / 4 => SLICE,
        _ if backlog >= before => (2 * length).min(SLICE_MAX),
        _ => length,
    }
}

/// The background task.
pub(crate) async fn run(node: Rc<Node>) {
    let indexer = &node.search.indexer;

    // These parameters can start or end a build.
    let has_work = indexer.has_work.clone();
    node.config.on_change(move |change| {
        if matches!(change.name, "search-indexing" | "search-document-max") {
            has_work.notify_one();
        }
    });

    let (mut length, mut before) = (SLICE, 0);
    loop {
        let (own, began) = (node.clone(), Instant::now());
        let (end, backlog) = node.replica.on_executor(move || run_slice(&own, length)).await;
        (length, before) = (next_length(length, before, backlog), backlog);
        // A queue that waits for a query makes no progress, and writes must not wait for queries.
        update_write_stall(&node, !matches!(end, SliceEnd::Idle) && is_outrun(&node));
        indexer.slice_ended.notify_waiters();
        match end {
            // A huge field is read in one step. A write needs several turns of the event loop before the next
            // one.
            SliceEnd::TimeUsed if began.elapsed() > 10 * SLICE_MAX => clock::sleep(2 * SLICE_MAX).await,
            SliceEnd::TimeUsed => tokio::task::yield_now().await,
            SliceEnd::StepsUsed => clock::sleep(PAUSE).await,
            SliceEnd::Idle => {
                clock::sleep(PAUSE).await;
                let retry_at = indexer.indexes.borrow().next_retry();
                match retry_at {
                    Some(at) => _ = clock::timeout_at(at, indexer.has_work.notified()).await,
                    None => indexer.has_work.notified().await,
                }
            }
        }
    }
}
