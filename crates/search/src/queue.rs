//! The queue of an index. Updates and queries take effect in the order of their arrival, and consecutive
//! queries run concurrently.

use std::cell::{Cell, RefCell};
use std::collections::{BTreeMap, VecDeque};
use std::future::poll_fn;
use std::pin::{Pin, pin};
use std::rc::{Rc, Weak};
use std::sync::Arc;
use std::task::Poll;

use quorate_data::encodings::EncodingRules;
use quorate_data::small_bytes::SmallBytes;
use quorate_data::value::Value;
use quorate_inject::{Bug, is_injected};
use quorate_memory::owned_bytes;

use crate::admission::KEY_BYTES_MAX;
use crate::aggregate::Garbage;
use crate::budget::{self, Budget};
use crate::index::{Activity, Contents, LeftOut, Statistics, free_value, value_bytes};
use crate::schema::Schema;
use crate::vector::Graphs;
use crate::{CommandError, Definition, Held, Result, TransientMemory, panics};

/// This many updates leave the queue together, or fewer that add this many bytes.
const BATCH_UPDATES: usize = 128;
const BATCH_BYTES: usize = 128 << 10;
/// The estimated memory of a queued update.
const UPDATE_BYTES: usize = 192;

const FAILED: CommandError = CommandError::fixed(
    "LOADING the index has failed on this node and will be rebuilt. The keys are not affected, and the \
     server's log has the details",
);
const QUERY_PANICKED: CommandError = CommandError::fixed(
    "ERR internal error: the query was stopped. The keys and the index are not affected, and the server's \
     log has the details",
);

type Work<T> = Pin<Box<dyn Future<Output = T>>>;

struct Update {
    value: Option<Value>,
    /// The size of the value that the index has before it.
    old_bytes: usize,
    load: Load,
}

/// Sums over updates.
#[derive(Clone, Copy, Default)]
struct Load {
    updates: usize,
    retained_bytes: usize,
    added_bytes: usize,
    /// The memory of the updates themselves, except for removals.
    own_bytes: usize,
}

impl Load {
    fn add(&mut self, other: Self) {
        self.updates += other.updates;
        self.retained_bytes += other.retained_bytes;
        self.added_bytes += other.added_bytes;
        self.own_bytes += other.own_bytes;
    }

    fn subtract(&mut self, other: Self) {
        self.updates -= other.updates;
        self.retained_bytes -= other.retained_bytes;
        self.added_bytes -= other.added_bytes;
        self.own_bytes -= other.own_bytes;
    }
}

type Updates = BTreeMap<(u64, SmallBytes), Update>;

/// Takes the updates from the hash `next_hash` on, and advances that. It wraps around, so that constant
/// writes starve no key.
fn take_batch(updates: &mut Updates, next_hash: &mut u64) -> Vec<((u64, SmallBytes), Update)> {
    let is_at_end = updates.last_key_value().is_none_or(|((hash, _), _)| hash < next_hash);
    let start = (if is_at_end { 0 } else { *next_hash }, SmallBytes::new(b""));
    let (mut batch, mut bytes) = (Vec::new(), 0);
    for (place, update) in updates.extract_if(start.., |_, _| true) {
        (*next_hash, bytes) = (place.0.wrapping_add(1), bytes + update.load.added_bytes);
        batch.push((place, update));
        if batch.len() == BATCH_UPDATES || bytes >= BATCH_BYTES {
            break;
        }
    }
    batch
}

/// Applies a batch, or a part of it if the index is abandoned meanwhile. The contents can then only be freed.
async fn apply(batch: Vec<((u64, SmallBytes), Update)>, contents: &mut Contents) {
    let activity = contents.activity.clone();
    let budget = Budget::default();
    let mut updating = pin!(async {
        for ((hash, key), update) in batch {
            activity.current_key.set(Some(key.clone()));
            contents.update(hash, key, update.value, &budget).await;
        }
        activity.current_key.set(None);
    });

    poll_fn(|cx| if activity.is_abandoned.get() { Poll::Ready(()) } else { updating.as_mut().poll(cx) })
        .await;
}

enum Item {
    /// The latest value of each key, by hash and key.
    Updates(Updates),
    /// It has left the queue when its [`Turn`] is dropped.
    Query(Weak<()>, Weak<RefCell<Work<()>>>),
    EndOfBackfill,
}

impl Item {
    fn is_live_query(&self) -> bool {
        matches!(self, Self::Query(turn, _) if turn.strong_count() > 0)
    }
}

#[derive(Default)]
enum State {
    /// Running queries share the contents.
    Idle(Rc<Contents>),
    /// The work owns the contents, and returns the next state.
    Busy(Work<State>),
    /// The contents are freed, or were lost in a panic.
    #[default]
    Empty,
}

#[derive(Default)]
struct Queue {
    items: VecDeque<Item>,
    state: State,
    activity: Rc<Activity>,
    /// The updates in `items`, and those of the current work.
    queued: Load,
    in_progress: Load,
    /// From before the current work.
    statistics: Statistics,
    /// Where the next batch begins.
    next_hash: u64,
    /// A moving average of the size of the values.
    typical_bytes: usize,
    /// The memory at the time of closing, with the values, of which the index may be the last owner.
    closed_bytes: usize,
    is_complete: bool,
    is_closed: bool,
    has_failed: bool,
    /// The error of all queries after [`Index::abandon`].
    abandoned_with: Option<CommandError>,
}

/// A handle of one index on one node.
#[derive(Clone)]
pub struct Index {
    schema: Rc<Schema>,
    queue: Rc<RefCell<Queue>>,
    /// The rows of cancelled aggregations.
    pub(crate) garbage: Garbage,
    memory: TransientMemory,
}

/// Keeps later updates out of an index while a query reads it.
pub(crate) struct Turn {
    pub(crate) contents: Rc<Contents>,
    _place: Rc<()>,
}

/// A query in progress. Dropping it cancels it.
pub struct Search<T> {
    index: Index,
    place: Weak<()>,
    has_started: bool,
    work: Rc<RefCell<Work<()>>>,
    result: Rc<Cell<Option<Result<T>>>>,
    /// What the work has allocated, including the result.
    held: Rc<Held>,
}

impl<T> Drop for Search<T> {
    fn drop(&mut self) {
        // An unfinished aggregation leaves its rows as garbage.
        self.held.measure(|| drop(self.work.replace(Box::pin(std::future::pending()))));
        self.index.garbage.keep(self.held.clone());
    }
}

/// What one step of a [`Search`] has done.
#[derive(Debug)]
pub enum Step<T> {
    /// Nothing: an earlier query must go on first.
    Blocked,
    /// Work that precedes the query.
    Indexing,
    /// Work of the query itself.
    Running,
    /// The last step. No other may follow.
    Done(Result<T>),
}

impl Index {
    /// An empty index. `rules` are those of the keyspace.
    #[must_use]
    pub fn new(db: usize, definition: Arc<Definition>, rules: EncodingRules, graphs: &Graphs) -> Self {
        Self::with_memory(db, definition, rules, graphs, TransientMemory::default())
    }

    /// An empty index whose queries count in `memory`.
    #[must_use]
    pub fn with_memory(
        db: usize,
        definition: Arc<Definition>,
        rules: EncodingRules,
        graphs: &Graphs,
        memory: TransientMemory,
    ) -> Self {
        let schema = Rc::new(Schema::new(definition, rules));
        let contents = Contents::new(db, schema.clone(), graphs, memory.clone());
        let activity = contents.activity.clone();
        let state = State::Idle(Rc::new(contents));
        Self {
            schema,
            garbage: Garbage::default(),
            memory,
            queue: Rc::new(RefCell::new(Queue { state, activity, ..Queue::default() })),
        }
    }

    /// Its schema.
    #[must_use]
    pub fn schema(&self) -> &Rc<Schema> {
        &self.schema
    }

    /// Sets `search-document-max`. Returns false if that could affect a document which the index has seen. It
    /// must then be rebuilt.
    #[must_use]
    pub fn set_document_max(&self, bytes: usize) -> bool {
        self.schema.size_limit.change(bytes)
    }

    /// The memory of a queued document that an index shares with no other: its key, and its value if that is
    /// a small hash.
    #[must_use]
    #[expect(clippy::disallowed_methods, reason = "indexes are node-local")]
    pub fn copied_bytes(key: &[u8], value: &Value) -> usize {
        key.len().min(KEY_BYTES_MAX + 1) + owned_bytes(value)
    }

    /// Queues the current value of a key that the definition covers. `hash` is [that of the
    /// key](EncodingRules::hash).
    pub fn update(&self, hash: u64, key: &[u8], value: Option<&Value>) {
        self.replace(hash, key, value, 0);
    }

    /// Like [`Self::update`], for a key whose last value shared `old_bytes` with the keyspace.
    #[expect(clippy::disallowed_methods, reason = "indexes are node-local")]
    pub fn replace(&self, hash: u64, key: &[u8], value: Option<&Value>, mut old_bytes: usize) {
        // A key that is too long is left out. Its start and its hash suffice to count it.
        let key = &key[..key.len().min(KEY_BYTES_MAX + 1)];
        let (queue, value) =
            (&mut *self.queue.borrow_mut(), value.filter(|value| self.schema.accepts(value)));
        let has_left = |item: &Item| matches!(item, Item::Query(..)) && !item.is_live_query();
        while queue.items.back().is_some_and(has_left) {
            queue.items.pop_back();
        }
        let mut end = queue.items.len();
        if is_injected(Bug::QuerySeesLaterUpdate) {
            end = queue.items.iter().position(Item::is_live_query).unwrap_or(end);
        }
        if !matches!(queue.items.range(..end).next_back(), Some(Item::Updates(_))) {
            queue.items.insert(end, Item::Updates(BTreeMap::new()));
            end += 1;
        }
        let Item::Updates(updates) = &mut queue.items[end - 1] else { unreachable!("it was just added") };
        let place = (hash, SmallBytes::new(key));
        let replaced = updates.get(&place);
        if let Some(replaced) = replaced {
            queue.queued.subtract(replaced.load);
            old_bytes = replaced.old_bytes;
        }
        let new_bytes = value.map_or(0, value_bytes);
        let freed_bytes = if let Some(value) = value {
            queue.typical_bytes = (15 * queue.typical_bytes + new_bytes) / 16;
            old_bytes + owned_bytes(value)
        } else {
            let bytes = match &queue.state {
                _ if old_bytes > 0 => old_bytes,
                State::Idle(contents) => contents.get(hash, key).map_or(0, value_bytes),
                // The key may never have reached the index. Too high a guess would keep the leader from
                // evicting.
                _ if replaced.is_some() || queue.queued.updates >= queue.statistics.documents => 0,
                _ => queue.typical_bytes,
            };
            bytes + (queue.statistics.memory_bytes / queue.statistics.documents.max(1)).min(16 * bytes)
        };
        let load = Load {
            updates: 1,
            retained_bytes: UPDATE_BYTES + place.1.heap_bytes() + freed_bytes,
            added_bytes: new_bytes.saturating_sub(old_bytes),
            own_bytes: value.map_or(0, |value| UPDATE_BYTES + place.1.heap_bytes() + owned_bytes(value)),
        };
        queue.queued.add(load);
        updates.insert(place, Update { value: value.cloned(), old_bytes, load });
    }

    /// Says that every key has been queued at least once.
    pub fn end_backfill(&self) {
        self.queue.borrow_mut().items.push_back(Item::EndOfBackfill);
    }

    /// Whether the updates before [`Self::end_backfill`] have taken effect.
    #[must_use]
    pub fn is_complete(&self) -> bool {
        self.queue.borrow().is_complete
    }

    /// The number of updates that have not taken effect.
    #[must_use]
    pub fn backlog(&self) -> usize {
        let queue = self.queue.borrow();
        queue.queued.updates + queue.in_progress.updates
    }

    /// The bytes by which these updates will grow the documents.
    #[must_use]
    pub fn added_bytes(&self) -> usize {
        let queue = self.queue.borrow();
        queue.queued.added_bytes + queue.in_progress.added_bytes
    }

    /// Whether a query is in the queue. The updates on its two sides are not merged.
    #[must_use]
    pub fn has_queries(&self) -> bool {
        self.queue.borrow().items.iter().any(Item::is_live_query)
    }

    /// An estimate of the memory that the backlog will free. A closed index counts as a whole until it is
    /// freed.
    #[must_use]
    pub fn retained_bytes(&self) -> usize {
        let queue = self.queue.borrow();
        queue.queued.retained_bytes + queue.in_progress.retained_bytes + queue.closed_bytes
    }

    /// An estimate of the memory of the contents and the queue. Unlike the statistics, it follows each step.
    #[must_use]
    pub fn memory_bytes(&self) -> usize {
        let queue = self.queue.borrow();
        queue.activity.memory_bytes() + queue.queued.own_bytes + queue.in_progress.own_bytes
    }

    /// The first few documents that a limit or a panic has kept out since the last call.
    #[must_use]
    pub fn take_left_out(&self) -> Vec<LeftOut> {
        self.queue.borrow().activity.take_left_out()
    }

    /// After a failure: the key whose update has panicked.
    #[must_use]
    pub fn take_failed_key(&self) -> Option<Vec<u8>> {
        self.queue.borrow().activity.current_key.take().map(|key| key.as_bytes().to_vec())
    }

    /// Ends all updates at once, and fails the queries that still need the index. It must then be closed.
    pub fn abandon(&self, error: CommandError) {
        self.queue.borrow_mut().abandoned_with = Some(error);
    }

    /// The error of all queries, if the index is unusable.
    fn failure(&self) -> Option<CommandError> {
        let queue = self.queue.borrow();
        if queue.has_failed { Some(FAILED) } else { queue.abandoned_with.clone() }
    }

    /// Whether an update has panicked. All queries then fail, and the index must be closed.
    #[must_use]
    pub fn has_failed(&self) -> bool {
        self.queue.borrow().has_failed
    }

    /// Makes [`Self::step`] free the index, after the queries that are queued.
    pub fn close(&self) {
        let Statistics { memory_bytes, documents, failures, .. } = self.statistics();
        let queue = &mut *self.queue.borrow_mut();
        queue.closed_bytes = memory_bytes + (documents + failures) * queue.typical_bytes;
        queue.is_closed = true;
    }

    /// Whether a closed index needs no more steps.
    #[must_use]
    pub fn is_freed(&self) -> bool {
        let queue = self.queue.borrow();
        queue.is_closed && queue.items.is_empty() && matches!(queue.state, State::Empty)
    }

    /// The statistics without the backlog.
    #[must_use]
    pub fn statistics(&self) -> Statistics {
        let queue = self.queue.borrow();
        if let State::Idle(contents) = &queue.state {
            contents.statistics()
        } else {
            queue.statistics.clone()
        }
    }

    /// Does one step of updating or freeing. Returns false if there is none, or a query must finish first.
    pub fn step(&self) -> bool {
        let may_step = !self.has_failed() || self.queue.borrow().is_closed;
        self.garbage.step() || may_step && self.guarded(|| self.queue.borrow_mut().step())
    }

    /// Marks the index as failed if `run` panics.
    fn guarded<T>(&self, run: impl FnOnce() -> T) -> T {
        let had_failed = std::mem::replace(&mut self.queue.borrow_mut().has_failed, true);
        let result = run();
        self.queue.borrow_mut().has_failed = had_failed;
        result
    }

    /// Queues a query. It should drop its turn as soon as it no longer needs the index.
    pub(crate) fn enqueue<T: 'static>(
        &self,
        query: impl AsyncFnOnce(Turn, &Budget) -> Result<T> + 'static,
    ) -> Search<T> {
        let (turn, result) = (Rc::new(()), Rc::new(Cell::new(None)));
        let (place, queue, output) = (Rc::downgrade(&turn), self.queue.clone(), result.clone());
        let held = Rc::new(self.memory.hold(0));
        let own = held.clone();
        let work: Work<()> = Box::pin(async move {
            let contents = match &queue.borrow().state {
                State::Idle(contents) => contents.clone(),
                _ => unreachable!("a query starts when the index is idle"),
            };
            let budget = Budget::default();
            let query = pin!(query(Turn { contents, _place: turn }, &budget));

            // A query only reads the index, so its panic concerns no other query.
            let mut query = pin!(panics::catch(query));
            let result = poll_fn(|cx| own.measure(|| query.as_mut().poll(cx))).await;
            output.set(Some(result.unwrap_or(Err(QUERY_PANICKED))));
        });
        let (work, mut queue) = (Rc::new(RefCell::new(work)), self.queue.borrow_mut());
        if queue.is_closed {
            result.set(Some(Err(FAILED)));
        } else {
            queue.items.push_back(Item::Query(place.clone(), Rc::downgrade(&work)));
        }
        Search { index: self.clone(), place, has_started: false, work, result, held }
    }
}

impl Queue {
    fn step(&mut self) -> bool {
        let is_unused = self.is_closed && !self.items.iter().any(Item::is_live_query);
        let is_abandoned = is_unused || self.abandoned_with.is_some();
        self.activity.is_abandoned.set(is_abandoned);

        if let State::Busy(_) = self.state {
            // A panic drops the work.
            let State::Busy(mut work) = std::mem::take(&mut self.state) else { unreachable!() };
            self.state = budget::step(work.as_mut())
                .inspect(|_| self.in_progress = Load::default())
                .unwrap_or(State::Busy(work));
            return true;
        }
        if is_abandoned {
            return is_unused && self.start_freeing();
        }

        self.skip_finished_queries();
        let State::Idle(contents) = &mut self.state else { return false };
        let Some(contents) = Rc::get_mut(contents) else { return false };
        match self.items.front_mut() {
            None | Some(Item::Query(..)) => return false,
            Some(Item::EndOfBackfill) => {
                contents.end_backfill();
                self.is_complete = true;
                self.items.pop_front();
            }
            Some(Item::Updates(updates)) => {
                let batch = take_batch(updates, &mut self.next_hash);
                if updates.is_empty() {
                    self.items.pop_front();
                }
                self.start_updating(batch);
                self.step();
            }
        }
        true
    }

    fn skip_finished_queries(&mut self) {
        while self.items.front().is_some_and(|item| matches!(item, Item::Query(..)) && !item.is_live_query())
        {
            self.items.pop_front();
        }
    }

    fn start_updating(&mut self, batch: Vec<((u64, SmallBytes), Update)>) {
        let State::Idle(mut shared) = std::mem::take(&mut self.state) else {
            unreachable!("the caller has checked")
        };
        self.statistics = shared.statistics();
        batch.iter().for_each(|(_, update)| self.in_progress.add(update.load));
        self.queued.subtract(self.in_progress);
        self.state = State::Busy(Box::pin(async move {
            apply(batch, Rc::get_mut(&mut shared).expect("no query is running")).await;
            State::Idle(shared)
        }));
    }

    fn start_freeing(&mut self) -> bool {
        let (items, state) = (std::mem::take(&mut self.items), std::mem::take(&mut self.state));
        self.in_progress = std::mem::take(&mut self.queued);
        if items.is_empty() && matches!(state, State::Empty) {
            return false;
        }
        self.state = State::Busy(Box::pin(async move {
            let budget = Budget::default();
            for item in items {
                let Item::Updates(updates) = item else { continue };
                for value in updates.into_values().filter_map(|update| update.value) {
                    free_value(value, &budget).await;
                }
            }
            if let State::Idle(contents) = state
                && let Some(contents) = Rc::into_inner(contents)
            {
                contents.free(&budget).await;
            }
            State::Empty
        }));
        true
    }

    /// Whether all updates before a query have taken effect.
    fn has_reached(&mut self, place: &Weak<()>) -> bool {
        self.skip_finished_queries();
        let mut queries = self
            .items
            .iter()
            .map_while(|item| if let Item::Query(turn, _) = item { Some(turn) } else { None });
        matches!(self.state, State::Idle(_)) && queries.any(|turn| turn.ptr_eq(place))
    }
}

impl<T> Search<T> {
    /// The memory that the query has allocated so far.
    #[must_use]
    pub fn held_bytes(&self) -> usize {
        self.held.bytes()
    }

    /// Does one step of the query, or of the updates before it.
    pub fn step(&mut self) -> Step<T> {
        if let Some(result) = self.result.take() {
            return Step::Done(result);
        }
        let run = || budget::step(self.work.borrow_mut().as_mut());
        if self.place.strong_count() == 0 {
            run();
        } else if let Some(error) = self.index.failure() {
            return Step::Done(Err(error));
        } else if self.has_started || self.index.queue.borrow_mut().has_reached(&self.place) {
            self.has_started = true;
            run();
        } else {
            return if self.index.step() { Step::Indexing } else { Step::Blocked };
        }
        self.result.take().map_or(Step::Running, Step::Done)
    }

    /// Like [`Self::step`], but does a step of an earlier query instead of being blocked by it.
    pub fn force(&mut self) -> Step<T> {
        match self.step() {
            Step::Blocked => {}
            step => return step,
        }
        let earlier = match self.index.queue.borrow().items.iter().find(|item| item.is_live_query()) {
            Some(Item::Query(_, work)) => work.upgrade(),
            _ => None,
        };
        budget::step(earlier.expect("a query blocks this one").borrow_mut().as_mut());
        Step::Indexing
    }

    /// Does all steps.
    ///
    /// # Errors
    /// If the query or the index fails.
    pub fn finish(mut self) -> Result<T> {
        loop {
            if let Step::Done(result) = self.force() {
                return result;
            }
        }
    }
}
