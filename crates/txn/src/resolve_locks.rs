//! Lock resolution: finishes the cross-shard transactions whose gateway node has failed.
//!
//! The leader of a shard that still has locks of such a transaction asks the coordinator shard for the
//! outcome, and commits or aborts accordingly (R25). The same task runs the commands of jobs that need other
//! shards.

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
use crate::two_phase_commit::{abort_unless_committed, acknowledge, finish_participant};

/// How often to scan for abandoned locks.
const POLL_INTERVAL: Duration = Duration::from_millis(100);
/// Younger transactions are never resolved.
const LOCK_AGE_MIN: Duration = Duration::from_millis(500);
/// Older transactions are resolved even if their gateway node seems alive.
const LOCK_AGE_MAX: Duration = Duration::from_secs(60);
/// A gateway node that has been silent for this long is presumed dead.
const GATEWAY_TIMEOUT: Duration = Duration::from_millis(500);

/// A log line has this much of the name of a queue.
const QUEUE_NAME_BYTES_MAX: usize = 200;

/// The tasks in progress, by transaction and shard.
type InProgress = Rc<RefCell<BTreeSet<(TxnId, usize)>>>;

/// Background task: resolves abandoned locks in the shards that this node leads.
pub(crate) async fn run_lock_resolver(node: Rc<Gateway>) {
    let in_progress = InProgress::default();
    loop {
        clock::tick(POLL_INTERVAL).await;
        if let Some(host) = node.host() {
            host.refresh_routes();
        }
        // With one log, only `QUORATE LOAD` takes locks.
        if !node.shards.is_multi_shard() && node.replica.with_keyspace(|k| k.stale_locks(u64::MAX).is_empty())
        {
            continue;
        }
        node.shards.count_evictable();
        // An installed snapshot changes keys without applying entries.
        node.txn_state.on_applied();
        for (shard, replica) in node.shards.opened().iter().enumerate() {
            if !replica.leads() {
                while replica.take_due_call().is_some() {}
                continue;
            }
            let runs_jobs = node.config.run_cross_shard_jobs() && !node.cluster.is_out_of_space();
            if runs_jobs && replica.with_keyspace(|k| k.has_due_calls()) {
                spawn_once(&in_progress, (TxnId::default(), shard), run_job_commands(node.clone(), shard));
            }
            for id in silent_lock_holders(replica) {
                let replica = replica.clone();
                let asking = async move { replica.consensus().ping_non_hosting(id).await };
                spawn_once(&in_progress, (TxnId { node: id, ..TxnId::default() }, shard), asking);
            }
            let before_ms = node.now_ms().saturating_sub(LOCK_AGE_MIN.as_millis() as u64);
            // While the clock is behind the log's time, the age of a lock is unknown.
            let ahead_ms = node.now_ms() + LOCK_AGE_MIN.as_millis() as u64;
            let locks = replica
                .with_keyspace(|k| k.stale_locks(if k.time_ms() > ahead_ms { u64::MAX } else { before_ms }));
            let old = replica
                .with_keyspace(|k| k.stale_locks(before_ms.saturating_sub(LOCK_AGE_MAX.as_millis() as u64)));
            for (tid, coordinator) in
                locks.into_iter().filter(|(tid, _)| !has_live_gateway(&node, *tid)).chain(old)
            {
                spawn_once(
                    &in_progress,
                    (tid, shard),
                    resolve_lock(node.clone(), tid, coordinator as usize, shard),
                );
            }
            let unsettled = replica.with_keyspace(|k| k.unresolved_commits());

            for (tid, others) in unsettled.into_iter().filter(|(tid, _)| !has_live_gateway(&node, *tid)) {
                if !others.is_empty() || !node.cluster.view().members.contains_key(&tid.node) {
                    spawn_once(&in_progress, (tid, shard), recover_commit(node.clone(), tid, shard, others));
                }
            }
        }
    }
}

/// The non-hosting nodes that hold locks in a shard and will soon be presumed dead. The leader probes them;
/// otherwise a long transaction could never commit.
fn silent_lock_holders(shard: &Replica) -> BTreeSet<u64> {
    let holders = shard.with_keyspace(|k| k.stale_locks(u64::MAX));
    let mut nodes: BTreeSet<u64> = holders.iter().map(|(tid, _)| tid.node).collect();
    let group = shard.consensus();
    nodes.retain(|id| !group.has_heard(*id, GATEWAY_TIMEOUT / 2) && !group.view().members.contains_key(id));
    nodes
}

/// Whether the gateway node of a transaction still drives it, as far as this node knows. A false negative is
/// safe.
fn has_live_gateway(node: &Gateway, tid: TxnId) -> bool {
    let first = node.replica.consensus();
    let identity = first.identity();
    if tid.node == identity.node_id() {
        return tid.start == identity.start();
    }
    let is_latest = node.shards.all().iter().all(|shard| {
        shard.with_keyspace(|k| k.gateway_cursor(tid.node).is_none_or(|origin| origin.start <= tid.start))
    });
    is_latest && is_alive(node, tid.node)
}

/// Whether this node, which leads some shard, has recently heard from node `id`.
fn is_alive(node: &Gateway, id: u64) -> bool {
    node.cluster.groups().iter().any(|group| group.has_heard(id, GATEWAY_TIMEOUT))
}

fn spawn_once(in_progress: &InProgress, what: (TxnId, usize), work: impl Future<Output = ()> + 'static) {
    if in_progress.borrow_mut().insert(what) {
        let in_progress = in_progress.clone();
        spawn_local(async move {
            work.await;
            in_progress.borrow_mut().remove(&what);
        });
    }
}

/// Asks the coordinator shard for the outcome of a transaction, then commits or aborts it in `shard`.
async fn resolve_lock(node: Rc<Gateway>, tid: TxnId, coordinator: usize, shard: usize) {
    let Some(of_coordinator) = node.shards.opened().get(coordinator) else { return };
    // A nonzero time marks the abort as final: no gateway node will retry.
    let left = if abort_unless_committed(of_coordinator, tid).await {
        Some((1, Vec::new()))
    } else {
        participant_writes(&node, tid, coordinator, shard).await
    };
    // `None`: the shard is known to have committed already.
    if let Some((time_ms, writes)) = left {
        finish_participant(&node.shards.opened()[shard], tid, time_ms, writes).await;
    }
}

/// Commits or aborts every transaction that has locks in a shard. After a log has lost entries, gateway nodes
/// may have finished them.
pub async fn resolve_all_locks(node: &Rc<Gateway>, shard: usize) -> Result<(), CommandError> {
    for (tid, coordinator) in node.shards.opened()[shard].locks().await? {
        resolve_lock(node.clone(), tid, coordinator as usize, shard).await;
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

/// The commit time of a transaction and the writes of `shard`, unless that shard is known to have applied
/// them.
async fn participant_writes(
    node: &Gateway,
    tid: TxnId,
    coordinator: usize,
    shard: usize,
) -> Option<(u64, Vec<u8>)> {
    node.shards.opened()[coordinator].part_of(tid, shard as u64).await.ok()?
}

/// Commits a transaction at the participants that have not acknowledged it. If its gateway node has left the
/// cluster, also acknowledges the commit record on that node's behalf, so that the record can be dropped
/// (R27).
async fn recover_commit(node: Rc<Gateway>, tid: TxnId, coordinator: usize, others: Vec<u64>) {
    let all = node.shards.opened();
    if !node.cluster.view().members.contains_key(&tid.node) {
        acknowledge(&all[coordinator], tid, &[]).await;
    }
    for other in others.into_iter().map(|other| other as usize) {
        if let (Some(shard), Some((time_ms, writes))) =
            (all.get(other), participant_writes(&node, tid, coordinator, other).await)
        {
            finish_participant(shard, tid, time_ms, writes).await;
            acknowledge(&all[coordinator], tid, &[other]).await;
        }
    }
}
