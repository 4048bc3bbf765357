//! Lock resolution: finishes the cross-shard transactions whose gateway node has failed.
//!
//! The leader of a shard that still has locks of such a transaction asks the coordinator shard for the
//! outcome, and commits or aborts accordingly (R25). The same task runs the commands of jobs that need other
//! shards, and reports the changes that captures have missed.

use std::cell::RefCell;
use std::collections::BTreeSet;
use std::rc::Rc;
use std::time::Duration;

use quorate_env::clock;
use quorate_keyspace::acl::NODE_USER;
use quorate_keyspace::batch::BatchBuilder;
use quorate_keyspace::{CommandError, TxnId};
use quorate_replica::Replica;
use tokio::task::spawn_local;

use crate::execute;
use crate::gateway::Gateway;
use crate::request::Request;
use crate::two_phase_commit::{FINAL_TIME_MS, abort_unless_committed, acknowledge, finish_participant};

/// How often to scan for abandoned locks.
const POLL_INTERVAL: Duration = Duration::from_millis(100);
/// Younger transactions are never resolved.
const LOCK_AGE_MIN: Duration = Duration::from_millis(500);
/// Older transactions are resolved even if their gateway node seems alive.
const LOCK_AGE_MAX: Duration = Duration::from_secs(60);
/// A gateway node that has been silent for this long is presumed dead.
const GATEWAY_TIMEOUT: Duration = Duration::from_millis(500);
/// A leader that has not reached the coordinator shard for this long lets another node try.
const CUT_OFF_TIME: Duration = Duration::from_secs(10);

/// A log line has this much of the name of a queue.
const QUEUE_NAME_BYTES_MAX: usize = 200;

/// The tasks in progress, by transaction and shard. A task that concerns no single transaction has an ID with
/// the number 0, which no transaction has.
type InProgress = Rc<RefCell<BTreeSet<(TxnId, usize)>>>;

/// Background task: resolves abandoned locks in the shards that this node leads.
pub(crate) async fn run_lock_resolver(node: Rc<Gateway>) {
    let in_progress = InProgress::default();
    loop {
        clock::tick(POLL_INTERVAL).await;
        if let Some(host) = node.host() {
            host.refresh_routes();
        }

        // With one log, only `QUORATE LOAD` takes locks, and only a merge leaves missed changes.
        if !node.shards.is_multi_shard()
            && all_locks(&node.replica).is_empty()
            && !has_missed_changes(&node.replica)
        {
            continue;
        }
        node.shards.count_evictable();
        // An installed snapshot changes keys without applying entries.
        node.txn_state.on_applied();

        for (shard, replica) in node.shards.opened().iter().enumerate() {
            if !replica.leads() {
                // Only the leader runs the commands of jobs.
                while replica.take_due_call().is_some() {}
                continue;
            }
            let leader = ShardLeader { node: &node, shard, replica, in_progress: &in_progress };
            leader.start_job_commands();
            leader.start_gap_reports();
            leader.probe_silent_lock_holders();
            leader.resolve_abandoned_locks();
            leader.recover_abandoned_commits();
        }
    }
}

/// The periodic work of this node for one shard that it leads. No step waits: each starts tasks, so that an
/// unreachable shard delays no other.
struct ShardLeader<'a> {
    node: &'a Rc<Gateway>,
    shard: usize,
    replica: &'a Replica,
    in_progress: &'a InProgress,
}

impl ShardLeader<'_> {
    fn start_job_commands(&self) {
        let runs_jobs = self.node.config.run_cross_shard_jobs() && !self.node.cluster.is_out_of_space();
        if runs_jobs && self.replica.with_keyspace(|k| k.has_due_calls()) {
            self.spawn_once(TxnId::default(), run_job_commands(self.node.clone(), self.shard));
        }
    }

    fn start_gap_reports(&self) {
        if has_missed_changes(self.replica) {
            let task = TxnId { start: 1, ..TxnId::default() };
            self.spawn_once(task, report_gaps(self.node.clone(), self.shard));
        }
    }

    fn probe_silent_lock_holders(&self) {
        for id in silent_lock_holders(self.replica) {
            let replica = self.replica.clone();
            let probe = async move { replica.consensus().ping_non_hosting(id).await };
            self.spawn_once(TxnId { node: id, ..TxnId::default() }, probe);
        }
    }

    /// Resolves the locks whose gateway node seems dead, and those older than [`LOCK_AGE_MAX`].
    fn resolve_abandoned_locks(&self) {
        let node = self.node;
        let stale_before_ms = node.now_ms().saturating_sub(LOCK_AGE_MIN.as_millis() as u64);
        let overdue_before_ms = stale_before_ms.saturating_sub(LOCK_AGE_MAX.as_millis() as u64);
        let ahead_ms = node.now_ms() + LOCK_AGE_MIN.as_millis() as u64;

        let stale = self.replica.with_keyspace(|k| {
            // While the clock is behind the log's time, the age of a lock is unknown.
            let is_clock_behind = k.time_ms() > ahead_ms;
            k.stale_locks(if is_clock_behind { u64::MAX } else { stale_before_ms })
        });
        let overdue = self.replica.with_keyspace(|k| k.stale_locks(overdue_before_ms));
        let abandoned = stale.into_iter().filter(|(tid, _)| !has_live_gateway(node, *tid));

        for (tid, coordinator) in abandoned.chain(overdue) {
            // After a failure, the next check finds the lock again.
            let resolve = resolve_lock(node.clone(), tid, coordinator as usize, self.shard);
            let hand_over = hand_over_while_cut_off(node.clone(), coordinator as usize, self.shard);
            self.spawn_once(tid, async {
                tokio::select! {
                    biased;
                    _ = resolve => {}
                    () = hand_over => {}
                }
            });
        }
    }

    /// Finishes the transactions that have their commit record in this shard, and whose gateway node seems
    /// dead.
    fn recover_abandoned_commits(&self) {
        let node = self.node;
        for (tid, participants) in self.replica.with_keyspace(|k| k.unresolved_commits()) {
            if has_live_gateway(node, tid) {
                continue;
            }
            // A member may return and ask for the outcome, so its record stays (R27).
            if !participants.is_empty() || has_left(node, tid.node) {
                self.spawn_once(tid, recover_commit(node.clone(), tid, self.shard, participants));
            }
        }
    }

    /// Starts `work`, unless an earlier scan has started a task for `tid` in this shard that is still
    /// running.
    fn spawn_once(&self, tid: TxnId, work: impl Future<Output = ()> + 'static) {
        let task = (tid, self.shard);
        let is_new = self.in_progress.borrow_mut().insert(task);
        if is_new {
            let in_progress = self.in_progress.clone();
            spawn_local(async move {
                work.await;
                in_progress.borrow_mut().remove(&task);
            });
        }
    }
}

/// The transactions with locks in a shard, each with its coordinator shard.
fn all_locks(shard: &Replica) -> Vec<(TxnId, u64)> {
    shard.with_keyspace(|k| k.stale_locks(u64::MAX))
}

/// Whether node `id` is no member of the cluster, as far as this node knows.
fn has_left(node: &Gateway, id: u64) -> bool {
    !node.cluster.view().members.contains_key(&id)
}

/// The non-hosting nodes that hold locks in a shard and will soon be presumed dead. The leader probes them;
/// otherwise a long transaction could never commit.
fn silent_lock_holders(shard: &Replica) -> BTreeSet<u64> {
    let mut nodes: BTreeSet<u64> = all_locks(shard).iter().map(|(tid, _)| tid.node).collect();
    let group = shard.consensus();
    nodes.retain(|id| !group.has_heard(*id, GATEWAY_TIMEOUT / 2) && !group.view().members.contains_key(id));
    nodes
}

/// Whether the gateway node of a transaction still drives it, as far as this node knows. A false negative is
/// safe: the coordinator shard then aborts the transaction, unless it has committed.
fn has_live_gateway(node: &Gateway, tid: TxnId) -> bool {
    let identity = node.replica.consensus().identity();
    if tid.node == identity.node_id() {
        return tid.start == identity.start();
    }

    // A node that has restarted answers, but has forgotten its transactions.
    let has_restarted = node.shards.all().iter().any(|shard| {
        shard.with_keyspace(|k| k.gateway_cursor(tid.node).is_some_and(|cursor| cursor.start > tid.start))
    });
    !has_restarted && is_alive(node, tid.node)
}

/// Whether this node, which leads some shard, has recently heard from node `id`.
fn is_alive(node: &Gateway, id: u64) -> bool {
    node.cluster.groups().iter().any(|group| group.has_heard(id, GATEWAY_TIMEOUT))
}

/// Asks the coordinator shard for the outcome of a transaction, then commits or aborts it in `shard`.
async fn resolve_lock(
    node: Rc<Gateway>,
    tid: TxnId,
    coordinator: usize,
    shard: usize,
) -> Result<(), CommandError> {
    let Some(of_coordinator) = node.shards.opened().get(coordinator) else { return Ok(()) };

    let outcome = if abort_unless_committed(of_coordinator, tid).await {
        // No gateway node will retry, so the keys are not reserved.
        Some((FINAL_TIME_MS, Vec::new()))
    } else {
        participant_writes(&node, tid, coordinator, shard).await?
    };

    // Without its writes, a committed transaction keeps its locks: a release would lose the writes.
    if let Some((time_ms, writes)) = outcome {
        finish_participant(&node.shards.opened()[shard], tid, time_ms, writes).await;
    }
    Ok(())
}

/// Transfers the leadership of `shard` whenever this node has been cut off from the coordinator shard for
/// long. One broken link between their leaders would otherwise keep the locks. Never returns.
async fn hand_over_while_cut_off(node: Rc<Gateway>, coordinator: usize, shard: usize) {
    for attempt in 0..=usize::MAX {
        clock::sleep(CUT_OFF_TIME).await;
        let group = |number: usize| node.shards.opened().get(number).map(|log| log.consensus().clone());
        let (Some(own), Some(of_coordinator)) = (group(shard), group(coordinator)) else { continue };

        let mut view = own.view();
        let mut others = std::mem::take(&mut view.voters);
        others.retain(|id| {
            Some(*id) != view.leader && !view.is_witness(*id) && own.has_heard(*id, GATEWAY_TIMEOUT)
        });
        let is_cut_off =
            of_coordinator.is_outdated() || of_coordinator.read_age().is_some_and(|age| age >= CUT_OFF_TIME);
        if view.is_leader && is_cut_off && !others.is_empty() {
            tracing::warn!(
                shard,
                coordinator,
                "cannot reach the shard that decides a lock: transferring the leadership"
            );
            // After a failure, the next attempt picks another node.
            let _ = own.transfer_leadership(others[attempt % others.len()]).await;
        }
    }
}

/// Commits or aborts every transaction that has locks in a shard. After a log has lost entries, gateway nodes
/// may have finished them.
pub async fn resolve_all_locks(node: &Rc<Gateway>, shard: usize) -> Result<(), CommandError> {
    for (tid, coordinator) in node.shards.opened()[shard].locks().await? {
        resolve_lock(node.clone(), tid, coordinator as usize, shard).await?;
    }
    Ok(())
}

/// Executes the commands of jobs that a shard has deferred. A command that fails becomes due again.
async fn run_job_commands(node: Rc<Gateway>, shard: usize) {
    let progress = node.replica.consensus().apply_progress();
    while node.config.run_cross_shard_jobs()
        && let Some((db, line)) = node.shards.opened()[shard].take_due_call()
    {
        let mut batch = BatchBuilder::new();
        batch.command_by(NODE_USER, db, &line.iter().map(Vec::as_slice).collect::<Vec<_>>());
        let Some(client) = node.host().map(|host| host.internal_client()) else { return };

        // The line is `\0call queue number ...`.
        let queue = line[1][..line[1].len().min(QUEUE_NAME_BYTES_MAX)].escape_ascii();
        progress.set_cross_shard_job(shard, Some(format!("job of queue \"{queue}\" in database {db}")));
        execute::run(Request::new(node.clone(), client, batch.finish_alone(), Vec::new())).await;
        progress.set_cross_shard_job(shard, None);
    }
}

fn has_missed_changes(shard: &Replica) -> bool {
    shard.with_keyspace(|k| !k.missed_changes().is_empty())
}

/// Marks a gap in each stream whose capture has missed changes in `shard`. After a failure, the next check
/// finds the flag again.
async fn report_gaps(node: Rc<Gateway>, shard: usize) {
    let source = node.shards.opened()[shard].clone();
    for missed in source.with_keyspace(|k| k.missed_changes()) {
        let flag = missed.flag.as_bytes();
        let token = node.random().to_string().into_bytes();
        if source.write_internal(&[b"\0directory.set", flag, &token]).await != b"+OK\r\n" {
            return;
        }

        let of_stream = node.shards.slot_map().shard_of(&missed.stream);
        let Some(target) = node.shards.opened().get(of_stream).cloned() else { continue };
        if target.write_internal(&[b"\0gap", &missed.stream]).await == b":1\r\n" {
            source.write_internal(&[b"\0reported", flag, &token]).await;
        }
    }
}

/// The commit time of a transaction and the writes of `shard`. `None` if that shard is known to have applied
/// them.
async fn participant_writes(
    node: &Gateway,
    tid: TxnId,
    coordinator: usize,
    shard: usize,
) -> Result<Option<(u64, Vec<u8>)>, CommandError> {
    node.shards.opened()[coordinator].part_of(tid, shard as u64).await
}

/// Commits a transaction at the participants that have not acknowledged it. If its gateway node has left the
/// cluster, also acknowledges the commit record on that node's behalf, so that the record can be dropped
/// (R27).
async fn recover_commit(node: Rc<Gateway>, tid: TxnId, coordinator: usize, participants: Vec<u64>) {
    let replicas = node.shards.opened();
    if has_left(&node, tid.node) {
        acknowledge(&replicas[coordinator], tid, &[]).await;
    }

    for shard in participants.into_iter().map(|shard| shard as usize) {
        let replica = replicas.get(shard);
        let pending = participant_writes(&node, tid, coordinator, shard).await;
        if let Some(replica) = replica
            && let Ok(Some((time_ms, writes))) = pending
        {
            // The acknowledgement drops the writes from the commit record, so it follows their commit.
            finish_participant(replica, tid, time_ms, writes).await;
            acknowledge(&replicas[coordinator], tid, &[shard]).await;
        }
    }
}
