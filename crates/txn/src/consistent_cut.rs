//! A consistent cut: a view of all shards at one instant, on this node.

use std::rc::Rc;
use std::time::Duration;

use quorate_env::{Instant, clock};
use quorate_keyspace::{CommandError, TxnId};

use crate::gateway::Gateway;
use crate::read::read_barrier;
use crate::two_phase_commit::{Attempt, CONFLICT, LockRequest, TxnError};

/// Pause between two attempts.
const RETRY_PAUSE: Duration = Duration::from_millis(5);

const LACKS_SHARDS: CommandError = CommandError::fixed(
    "ERR this node does not hold all shards: ask a node with --role reader, or export a backup",
);

/// Calls `look` while the replicas of this node contain every write acknowledged before the call, and no
/// partly applied transaction.
///
/// With several shards this locks all of them, so the future must not be cancelled.
pub async fn with_consistent_cut<T>(
    node: &Rc<Gateway>,
    mut look: impl FnMut() -> T,
) -> Result<T, CommandError> {
    read_barrier(node, [0]).await?;

    // With one shard, the state between two entries is a consistent cut.
    let lock = node.shards.all()[0].lock_keyspace().await;
    if !node.shards.is_multi_shard() {
        return Ok(look());
    }
    drop(lock);

    with_all_locked(node, async |txn| has_locked_all(node, txn.tid).then(&mut look).ok_or(CONFLICT)).await
}

/// Locks all shards, and calls `look` on the executor while every local replica shows the lock. The future
/// must not be cancelled, because that would leave the shards locked.
pub async fn with_locked_cut(node: &Rc<Gateway>, look: Rc<dyn Fn()>) -> Result<(), CommandError> {
    with_all_locked(node, async |txn| {
        txn.confirm_locks().await?;

        // The locks may be resolved while the call waits for the executor, so they are checked there.
        let gateway = node.clone();
        let tid = txn.tid;
        let look = look.clone();
        node.replica.on_executor(move || has_locked_all(&gateway, tid).then(&*look).ok_or(CONFLICT)).await
    })
    .await
}

/// Whether every local replica currently shows the lock of a transaction.
fn has_locked_all(node: &Gateway, tid: TxnId) -> bool {
    node.shards.all().iter().all(|shard| shard.with_keyspace(|k| k.is_locked_by(tid)))
}

/// Locks all shards and calls `look`. Retries after a conflict.
async fn with_all_locked<T>(
    node: &Rc<Gateway>,
    mut look: impl AsyncFnMut(&Attempt) -> Result<T, TxnError>,
) -> Result<T, CommandError> {
    let began = Instant::now();
    let age_ms = node.now_ms();
    loop {
        if node.shards.all().iter().any(|shard| shard.is_non_hosting()) {
            return Err(LACKS_SHARDS);
        }

        let mut txn = Attempt::new(node, age_ms);
        let wanted = (0..node.shards.all().len())
            .map(|shard| (shard, LockRequest { whole_shard: true, ..LockRequest::default() }))
            .collect();
        let outcome = match txn.prepare(&wanted).await {
            Ok(()) => look(&txn).await,
            Err(error) => Err(error),
        };
        txn.release(&outcome);

        match outcome {
            Ok(seen) => return Ok(seen),
            Err(TxnError::Failed(error)) => return Err(error),
            Err(TxnError::Retry(failure)) if began.elapsed() > node.config.write_timeout() => {
                return Err(failure.error());
            }
            Err(_) => clock::sleep(RETRY_PAUSE).await,
        }
    }
}
