//! Pipelines over several logs, under shared locks (R130 to R134).
//!
//! The gateway node combines all its waiting pipelines into one transaction. Each log prepares its commands,
//! log 0 orders the transaction among those of all nodes, and each log runs its commands in that order. This
//! takes three rounds, however many pipelines use the same keys. If the transaction cannot commit, nothing of
//! it takes effect, and the callers execute their pipelines in another way (R131).

use std::cell::RefCell;
use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::rc::Rc;
use std::time::Duration;

use bytes::Bytes;
use futures_util::future::join_all;
use quorate_env::{Instant, clock, timeout};
use quorate_inject::inject;
use quorate_keyspace::batch::{BatchBuilder, only_element};
use quorate_keyspace::{Element, Keyspace, ShardSet, TxnId};
use quorate_replica::{Client, ParkedPipeline, Rerouted, WaitingClients};
use tokio::sync::{Notify, oneshot};
use tokio::task::spawn_local;

use crate::gateway::Gateway;
use crate::read::read_barrier;
use crate::two_phase_commit::{FINAL_TIME_MS, abort_unless_committed, acknowledge_all, finish_participant};

/// A transaction takes no further pipeline once it has this many bytes.
const BYTES_MAX: usize = 1 << 20;
/// The pause after each refusal. Commands that have met a shared lock need about two rounds to run.
const BACKOFF: [Duration; 3] = [Duration::from_millis(1), Duration::from_millis(2), Duration::from_millis(4)];
/// The longest wait for a commit record that an acknowledgement can share its entry with.
const ACKNOWLEDGE_DELAY: Duration = Duration::from_millis(10);
/// The pause between two probes of a log that does not answer.
const PROBE_INTERVAL: Duration = Duration::from_millis(100);

/// The commands of one pipeline for one log.
pub struct PipelinePart {
    /// The log.
    pub log: usize,
    /// The commands.
    pub commands: BatchBuilder,
    /// Their number.
    pub count: usize,
    /// Receives their replies.
    pub client: Rc<dyn Client>,
}

struct Pipeline {
    parts: Vec<PipelinePart>,
    /// Receives a message when the parts have their replies. It is dropped if they get none.
    is_done: oneshot::Sender<()>,
}

/// The pipelines that wait for the next transaction of this node.
#[derive(Default)]
pub(crate) struct PipelineQueue {
    waiting: RefCell<VecDeque<Pipeline>>,
    has_work: Notify,
    /// The logs that have not answered in time. Their pipelines would delay the others.
    unresponsive: RefCell<BTreeSet<usize>>,
    /// The finished transactions that log 0 has not been told about, each with its participants.
    finished: RefCell<Vec<(TxnId, Vec<usize>)>>,
}

/// Executes a pipeline in program order. Returns false if nothing was executed and no reply was written.
/// Otherwise each part has all its replies.
pub async fn execute_pipeline(node: &Gateway, parts: Vec<PipelinePart>) -> bool {
    let queue = &node.txn_state.pipelines;
    let (is_done, outcome) = oneshot::channel();
    queue.waiting.borrow_mut().push_back(Pipeline { parts, is_done });
    queue.has_work.notify_one();
    outcome.await.is_ok()
}

/// Whether a command that has met a shared lock may take one too. If that keeps failing, it takes exclusive
/// locks instead.
pub(crate) fn may_take(node: &Gateway, rerouted: &Rerouted) -> bool {
    only_element(&rerouted.payload).may_share_locks()
        && node.replica.with_keyspace(Keyspace::grants_shared_locks)
        // Invalidations must arrive between the replies of a tracking client.
        && !rerouted.client.is_tracking()
        && rerouted.since().elapsed() < patience(node)
}

/// Executes a command that has met a shared lock under a shared lock of its own, with the similar commands
/// behind it (R132). Returns the commands that remain.
pub(crate) async fn execute_rerouted(node: &Gateway, log: usize, rerouted: Rerouted) -> ParkedPipeline {
    let slot_map = node.shards.slot_map();
    let mut commands = BatchBuilder::new();
    let mut count = 0;
    for element in rerouted
        .leading(|element| element.may_share_locks() && element.shard_set(&slot_map) == ShardSet::One(log))
    {
        if let Element::Command { user, db, args, .. } = element {
            let position = commands.command_by(user, db, &args);
            count = position + 1;
        }
    }

    let part = PipelinePart { log, commands, count, client: rerouted.client.clone() };
    if execute_pipeline(node, vec![part]).await {
        return rerouted.skip(count);
    }
    clock::sleep(BACKOFF[0]).await;
    rerouted.into_pipeline()
}

/// Background task: starts a transaction whenever pipelines wait and the previous one has its commit record.
pub(crate) async fn run_pipelines(node: Rc<Gateway>) {
    let queue = &node.txn_state.pipelines;
    loop {
        let pipelines = take_pipelines(&node);
        if !pipelines.is_empty() {
            execute(&node, pipelines).await;
        } else if queue.finished.borrow().is_empty() {
            queue.has_work.notified().await;
        } else if timeout(ACKNOWLEDGE_DELAY, queue.has_work.notified()).await.is_err() {
            acknowledge_finished(&node);
        }
    }
}

/// Takes the pipelines of the next transaction. Drops those that need a log without a leader.
fn take_pipelines(node: &Gateway) -> Vec<Pipeline> {
    let queue = &node.txn_state.pipelines;
    let mut availability = BTreeMap::new();
    let mut is_available = |log: usize| {
        *availability.entry(log).or_insert_with(|| {
            !queue.unresponsive.borrow().contains(&log)
                && node.shards.opened()[log].consensus().view().leader.is_some()
        })
    };

    let mut pipelines = Vec::new();
    let mut bytes = 0;
    while bytes < BYTES_MAX
        && let Some(pipeline) = queue.waiting.borrow_mut().pop_front()
    {
        // Log 0 stores the commit record, so every pipeline needs it.
        if is_available(0) && pipeline.parts.iter().all(|part| is_available(part.log)) {
            bytes += pipeline.parts.iter().map(|part| part.commands.len()).sum::<usize>();
            pipelines.push(pipeline);
        }
    }
    pipelines
}

/// How long the waiting pipelines may be delayed by one log.
fn patience(node: &Gateway) -> Duration {
    node.config.write_timeout() / 5
}

/// Leaves a log out of transactions until it answers again.
fn mark_unresponsive(node: &Rc<Gateway>, log: usize) {
    if node.txn_state.pipelines.unresponsive.borrow_mut().insert(log) {
        let node = node.clone();
        spawn_local(async move {
            while read_barrier(&node, [log]).await.is_err() {
                clock::sleep(PROBE_INTERVAL).await;
            }
            node.txn_state.pipelines.unresponsive.borrow_mut().remove(&log);
        });
    }
}

/// Prepares and commits the pipelines as one transaction. If it cannot be prepared, the pipelines are
/// dropped, which tells their callers that nothing was executed.
async fn execute(node: &Rc<Gateway>, pipelines: Vec<Pipeline>) {
    let mut by_log = BTreeMap::<usize, BatchBuilder>::new();
    for part in pipelines.iter().flat_map(|pipeline| &pipeline.parts) {
        by_log.entry(part.log).or_default().append(&part.commands);
    }
    let commands = by_log.into_iter().map(|(log, commands)| (log, commands.finish_alone().into())).collect();
    let mut txn = Transaction {
        node: node.clone(),
        tid: node.new_transaction(),
        commands,
        since: Instant::now(),
        waiting: Vec::new(),
    };

    let mut pauses = BACKOFF.into_iter();
    loop {
        let prepared = txn.prepare().await;
        if prepared == Prepared::Everywhere {
            break;
        }
        txn.abort();
        if prepared == Prepared::Failed {
            return;
        }
        let Some(pause) = pauses.next() else { return };
        clock::sleep(pause).await;
        // The abort may still be on its way, and must not release the locks of the retry.
        txn.tid = node.new_transaction();
    }

    // Within this task, so that the next transaction is prepared in the entries that run this one.
    let mut commit = Box::pin(txn.commit(pipelines));
    if timeout(patience(node), &mut commit).await.is_err() {
        // The commit record may have been written, so the commit must not be cancelled.
        spawn_local(commit);
        mark_unresponsive(node, 0);
    }
}

/// Lets log 0 drop the commit records of the transactions that all their logs have run.
fn acknowledge_finished(node: &Gateway) {
    for (tid, logs) in node.txn_state.pipelines.finished.take() {
        acknowledge_all(&node.replica, tid, &logs);
    }
}

/// The result of the prepare phase.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Prepared {
    Everywhere,
    /// A log has refused the locks, and none has failed. A retry may succeed.
    Refused,
    /// A log cannot prepare the commands, or has not answered in time.
    Failed,
}

/// The combined pipelines of this node, from their prepare to their replies.
struct Transaction {
    node: Rc<Gateway>,
    tid: TxnId,
    /// The encoded commands of each log.
    commands: BTreeMap<usize, Bytes>,
    since: Instant,
    /// The pipelines that may have been committed, until they have their replies.
    waiting: Vec<oneshot::Sender<()>>,
}

impl Transaction {
    /// Prepares the commands in all logs.
    async fn prepare(&self) -> Prepared {
        let node = &self.node;
        let tid = self.tid.to_bytes();
        let answers = self.commands.iter().map(|(log, commands)| {
            timeout(patience(node), node.shards.opened()[*log].write_internal(&[b"\0share", &tid, commands]))
        });

        let mut is_refused = false;
        let mut has_failed = false;
        for (log, answer) in self.commands.keys().zip(join_all(answers).await) {
            match answer.as_deref() {
                Ok(b"+HELD\r\n") => {}
                Ok(b"+REFUSED\r\n") => is_refused = true,
                Ok(_) => has_failed = true,
                Err(_timed_out) => {
                    inject!(CommitBeforeAllPrepared => continue);
                    mark_unresponsive(node, *log);
                    has_failed = true;
                }
            }
        }

        if has_failed {
            Prepared::Failed
        } else if is_refused {
            Prepared::Refused
        } else {
            Prepared::Everywhere
        }
    }

    /// Releases the locks of a transaction that can never commit.
    fn abort(&self) {
        debug_assert!(self.waiting.is_empty(), "no caller waits for the replies of an aborted transaction");
        for log in self.commands.keys() {
            let replica = &self.node.shards.opened()[*log];
            spawn_local(finish_participant(replica, self.tid, FINAL_TIME_MS, Vec::new()));
        }
    }

    /// Writes the commit record, and then has the logs run their commands.
    async fn commit(mut self, pipelines: Vec<Pipeline>) {
        let node = self.node.clone();
        // Once the commit record exists, an entry of any node may run the commands.
        self.register_clients(&pipelines);

        let answer = self.write_commit_record().await;
        let is_committed = answer == b"+DONE\r\n";
        let is_unknown = answer.starts_with(b"-UNKNOWN");
        if !is_committed && !is_unknown {
            for log in self.commands.keys() {
                node.shards.opened()[*log].forget_prepared(self.tid);
            }
            return self.abort();
        }

        // The commands may run, so their callers must not execute them in another way.
        self.waiting = pipelines.into_iter().map(|pipeline| pipeline.is_done).collect();
        if is_committed {
            return self.run();
        }

        self.finish_replies();
        // Only log 0 may decide the outcome (R25).
        spawn_local(async move {
            if abort_unless_committed(&node.replica, self.tid).await { self.abort() } else { self.run() }
        });
    }

    /// Tells each local replica which clients get the replies of its prepared commands.
    fn register_clients(&self, pipelines: &[Pipeline]) {
        let mut by_log = BTreeMap::<usize, WaitingClients>::new();
        for part in pipelines.iter().flat_map(|pipeline| &pipeline.parts) {
            by_log.entry(part.log).or_default().push_back((part.client.clone(), part.count));
        }
        debug_assert!(by_log.keys().eq(self.commands.keys()), "each prepared log has clients, and no other");

        for (log, clients) in by_log {
            self.node.shards.opened()[log].await_prepared(self.tid, self.commands[&log].clone(), clients);
        }
    }

    /// Sends the commit record to log 0, behind the acknowledgements that can share its entry.
    fn write_commit_record(&self) -> impl Future<Output = Vec<u8>> + use<> {
        let replicas = self.node.shards.opened();
        let time_ms = self.commands.keys().map(|log| replicas[*log].with_keyspace(Keyspace::time_ms)).max();
        let logs = self.commands.keys().map(|log| *log as u64);
        let numbers: Vec<String> = time_ms.into_iter().chain(logs).map(|number| number.to_string()).collect();
        let tid = self.tid.to_bytes();
        let line: Vec<&[u8]> =
            [&b"\0order"[..], &tid].into_iter().chain(numbers.iter().map(String::as_bytes)).collect();

        acknowledge_finished(&self.node);
        self.node.replica.write_internal(&line)
    }

    /// Has the other logs run the commands of a committed transaction. The next transaction can share their
    /// entries.
    fn run(mut self) {
        let node = self.node.clone();
        let tid = self.tid;

        // The commit record lists, for each log, the earlier transactions that it must run first (R130).
        let (logs, schedules): (Vec<_>, Vec<_>) = node.replica.with_keyspace(|k| {
            let (time_ms, parts) = k.commit_record(tid).unwrap_or_default();
            parts.into_iter().map(|(log, steps)| (log as usize, (time_ms, steps.to_vec()))).unzip()
        });
        let run_in = |(log, (time_ms, steps)): (&usize, _)| {
            finish_participant(&node.shards.opened()[*log], tid, time_ms, steps)
        };
        let mut runs = join_all(logs.iter().zip(schedules).map(run_in));

        spawn_local(async move {
            let time_left =
                node.config.write_timeout().saturating_sub(self.since.elapsed()).max(patience(&node));
            let is_late = timeout(time_left, &mut runs).await.is_err();
            self.finish_replies();

            // The clients wait no longer, but the commit record must stay until every log has run it.
            if is_late {
                runs.await;
            }
            node.txn_state.pipelines.finished.borrow_mut().push((tid, logs));
            node.txn_state.pipelines.has_work.notify_one();
        });
    }

    /// Replies `UNKNOWN` to the commands whose replies are late or lost, and lets the pipelines return.
    fn finish_replies(&mut self) {
        for log in self.commands.keys() {
            self.node.shards.opened()[*log].fail_prepared(self.tid);
        }
        for is_done in self.waiting.drain(..) {
            let _caller_is_gone = is_done.send(());
        }
    }
}
