//! Runs the queries of all clients on the executor, one slice at a time (R20). No query depends on its
//! session for progress.

use std::cell::{Cell, RefCell};
use std::collections::VecDeque;
use std::rc::Rc;
use std::time::Duration;

use quorate_env::{Instant, clock};
use quorate_keyspace::{CommandError, INTERNAL_ERROR, contain};
use quorate_search::{Search, Step};
use tokio::sync::{Notify, oneshot};

use super::Invocation;
use super::query::BLOCKED;
use crate::node::Node;

/// The length of a slice.
const SLICE: Duration = Duration::from_millis(1);
/// The most steps in a slice. In a simulation they take no time.
const SLICE_STEPS: usize = 64;
/// A query is long after this many steps of its own.
const SHORT_STEPS: usize = 32;
/// Only this many queries have begun, and this many long ones continue, at a time. That bounds the memory of
/// their rows.
const BEGUN_QUERIES_MAX: usize = 128;
const LONG_QUERIES_MAX: usize = 4;
/// A short query that holds at most this much continues while the queries lack memory.
const SMALL_QUERY_BYTES: usize = 128 << 10;
/// A client that has closed its sending side may still read, so its query may run for this long.
const HALF_CLOSED_TIME: Duration = Duration::from_millis(500);

pub(super) const CLIENT_GONE: CommandError =
    CommandError::fixed("ERR the query was ended, because its client has closed the connection");
const BEHIND: CommandError = CommandError::fixed("LOADING the index is far behind the writes on this node");
pub(super) const NO_MEMORY: CommandError = CommandError::fixed(
    "OVERLOADED the searches on this node hold more than queue-memory-limit or search-memory-limit allows: \
     retry, or select fewer rows",
);

enum Progress {
    Waiting,
    Worked,
    Ended,
}

/// Runs one step of a query.
type Job = Box<dyn FnMut() -> Progress>;

/// The queries that have not ended.
#[derive(Default)]
pub(super) struct Scheduler {
    jobs: RefCell<VecDeque<Job>>,
    added: Notify,
    /// Each query that has run a step of its own holds a clone.
    begun_queries: Rc<()>,
    /// Each long query that may continue holds a clone.
    long_queries: Rc<()>,
}

/// Runs a step, and fails a query whose own steps have taken longer than `timeout`. Zero is no limit. A query
/// that needs more than a slice or much memory also fails while all queries together hold too much memory.
pub(super) fn timed_step<T>(
    node: &Node,
    spent: &Cell<Duration>,
    timeout: Duration,
    search: &mut Search<T>,
    step: impl FnOnce(&mut Search<T>) -> Step<T>,
) -> Step<T> {
    let began = Instant::now();
    let step = contain(|| step(search)).unwrap_or(Step::Done(Err(INTERNAL_ERROR)));
    if matches!(step, Step::Running | Step::Done(_)) {
        spent.update(|spent| spent + began.elapsed());
    }
    if matches!(step, Step::Running) && !timeout.is_zero() && spent.get() > timeout {
        node.search.timeouts.update(|n| n + 1);
        return Step::Done(Err(CommandError::new(format!(
            "Timeout limit was reached: the query ran for more than {} ms. Narrow it, or raise TIMEOUT or \
             search-timeout",
            timeout.as_millis()
        ))));
    }

    // One slice can allocate megabytes, and many queries run at a time.
    let is_large = spent.get() > SLICE || search.held_bytes() > SMALL_QUERY_BYTES;
    if matches!(step, Step::Running) && is_large && node.queries_lack_memory() {
        return Step::Done(Err(NO_MEMORY));
    }
    step
}

/// The result of a query.
pub(super) struct Pending<T>(oneshot::Receiver<Result<T, CommandError>>);

impl<T> Pending<T> {
    pub(super) fn ready(result: Result<T, CommandError>) -> Self {
        let (sender, receiver) = oneshot::channel();
        drop(sender.send(result));
        Self(receiver)
    }

    pub(super) async fn result(self) -> Result<T, CommandError> {
        self.0.await.unwrap_or(Err(INTERNAL_ERROR))
    }
}

/// Schedules a query, which ends early if its session drops `call`. `finish` converts its output on the
/// executor.
pub(super) fn submit<T: 'static, R: 'static>(
    call: &Rc<Invocation>,
    mut search: Search<T>,
    timeout: Duration,
    finish: impl FnOnce(&Invocation, T) -> Result<R, CommandError> + 'static,
) -> Pending<R> {
    let (scheduler, (sender, receiver)) = (&call.node.search.scheduler, oneshot::channel());
    let (call, mut end, mut steps) = (Rc::downgrade(call), Some((sender, finish)), 0);
    let (mut begun, mut permit, queued) = (None, None, Instant::now());
    let mut indexing_since = None;
    let job = move || {
        let Some(call) = call.upgrade() else { return Progress::Ended };
        let Scheduler { begun_queries, long_queries, .. } = &call.node.search.scheduler;
        if begun.is_none() && Rc::strong_count(begun_queries) > BEGUN_QUERIES_MAX {
            return Progress::Waiting;
        }
        if steps >= SHORT_STEPS && permit.is_none() {
            if Rc::strong_count(long_queries) > LONG_QUERIES_MAX {
                return Progress::Waiting;
            }
            permit = Some(long_queries.clone());
        }
        let result = match timed_step(&call.node, &call.running_time, timeout, &mut search, Search::step) {
            Step::Blocked if queued.elapsed() > call.node.config.write_timeout() => Err(BLOCKED),
            Step::Blocked => return Progress::Waiting,
            Step::Indexing => {
                if indexing_since.get_or_insert_with(Instant::now).elapsed()
                    <= call.node.config.write_timeout()
                {
                    return Progress::Worked;
                }
                call.node.search.refused_while_loading.update(|n| n + 1);
                Err(BEHIND)
            }
            Step::Running
                if call.connection.input.is_closed() && call.running_time.get() > HALF_CLOSED_TIME =>
            {
                Err(CLIENT_GONE)
            }
            Step::Running => {
                begun.get_or_insert_with(|| begun_queries.clone());
                steps += 1;
                return Progress::Worked;
            }
            Step::Done(result) => result,
        };
        if let Some((sender, finish)) = end.take() {
            drop(sender.send(result.and_then(|output| finish(&call, output))));
        }
        Progress::Ended
    };
    scheduler.jobs.borrow_mut().push_back(Box::new(job));
    scheduler.added.notify_one();
    Pending(receiver)
}

impl Scheduler {
    pub(super) fn len(&self) -> usize {
        self.jobs.borrow().len()
    }

    /// Gives the queries one step each, in turn. Returns whether any has made progress.
    fn run_slice(&self, node: &Node) -> bool {
        let (began, mut steps, mut waiting) = (Instant::now(), 0, 0);
        while waiting < self.len() && steps < SLICE_STEPS && (steps == 0 || began.elapsed() < SLICE) {
            let Some(mut job) = self.jobs.borrow_mut().pop_front() else { break };
            let progress = contain(&mut job).unwrap_or(Progress::Ended);
            (steps, waiting) =
                if matches!(progress, Progress::Waiting) { (steps, waiting + 1) } else { (steps + 1, 0) };
            if matches!(progress, Progress::Ended) {
                contain(|| drop(job));
                node.search.indexer.wake();
            } else {
                self.jobs.borrow_mut().push_back(job);
            }
        }
        steps > 0
    }
}

/// Runs slices while there are queries.
pub(super) async fn run(node: Rc<Node>) {
    let scheduler = &node.search.scheduler;
    loop {
        while scheduler.len() == 0 {
            scheduler.added.notified().await;
        }
        let at = node.clone();
        if !node.replica.on_executor(move || at.search.scheduler.run_slice(&at)).await {
            clock::sleep(SLICE).await;
        } else if scheduler.len() > 0 {
            tokio::task::yield_now().await;
        }
    }
}
