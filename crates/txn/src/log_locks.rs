//! Locks a whole log while its cluster version is raised, so that no transaction spans the raise (R234).

use std::collections::BTreeMap;
use std::rc::Rc;
use std::time::Duration;

use quorate_cluster::LogLockRequest;
use quorate_env::clock;
use quorate_keyspace::Keyspace;
use tokio::sync::oneshot;
use tokio::task::spawn_local;

use crate::gateway::Gateway;
use crate::two_phase_commit::{Attempt, LockRequest, TxnError};

const RETRY_PAUSE: Duration = Duration::from_millis(10);
/// Older than every transaction (R33). Those that wait for the raise would otherwise keep it from its lock.
const AGE_MS: u64 = 0;
/// A lock of this age may stay for long.
const STUCK_LOCK_MS: u64 = 1000;

/// Background task: serves the requests of the cluster layer.
pub(crate) async fn serve_log_locks(node: Rc<Gateway>) {
    loop {
        for request in node.cluster.next_log_lock_requests().await {
            spawn_local(lock_log(node.clone(), request));
        }
    }
}

/// Takes the lock, and holds it until the requester drops it. A dropped request reports a failure.
async fn lock_log(node: Rc<Gateway>, LogLockRequest { log, grant }: LogLockRequest) {
    let wanted = BTreeMap::from([(log, LockRequest { whole_shard: true, ..LockRequest::default() })]);
    while !grant.is_closed() {
        // A refusal reserves the whole log, which would stall all its transactions behind a stuck one.
        let is_stuck = |keyspace: &Keyspace| has_stuck_lock(keyspace, node.now_ms());
        let is_ready = node.shards.running().get(log).is_some_and(|log| !log.with_keyspace(is_stuck));
        if is_ready {
            let mut txn = Attempt::new(&node, AGE_MS);
            let outcome = txn.prepare(&wanted).await;
            if outcome.is_ok() {
                let (lock, dropped) = oneshot::channel();
                drop(grant.send(lock));
                let _closed = dropped.await;
                return txn.release(&outcome);
            }

            txn.release(&outcome);
            if !matches!(outcome, Err(TxnError::Retry(_))) {
                return;
            }
        }
        clock::sleep(RETRY_PAUSE).await;
    }
}

/// The time of an idle log stands still, so the node's time counts too.
fn has_stuck_lock(log: &Keyspace, now_ms: u64) -> bool {
    !log.stale_locks(log.time_ms().max(now_ms).saturating_sub(STUCK_LOCK_MS)).is_empty()
}
