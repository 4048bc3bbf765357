//! A consistent cut: a view of all shards at one instant, on this node.

use std::rc::Rc;
use std::time::Duration;

use quorate_env::{Instant, clock};
use quorate_keyspace::CommandError;

use crate::gateway::Gateway;
use crate::read::read_barrier;
use crate::two_phase_commit::{Attempt, CONFLICT, LockRequest, TxnError};

/// Pause between two attempts.
const RETRY_PAUSE: Duration = Duration::from_millis(5);

const LACKS_SHARDS: CommandError = CommandError::fixed(
    "ERR this node does not hold all shards: ask a node with --role reader, or export a backup",
);

/// Calls `look` while the replicas of this node contain every write acknowledged before the call, and no partly applied transaction.
///
/// With several shards this locks all of them, so the future must not be cancelled.
pub async fn with_consistent_cut<T>(
    node: &Rc<Gateway>,
    mut look: impl FnMut() -> T,
) -> Result<T, CommandError> {
    read_barrier(node, [0]).await?;
    let lock = node.shards.all()[0].lock_keyspace().await;
    if !node.shards.is_multi_shard() {
        return Ok(look());
    }
    drop(lock);
    let (began, age_ms) = (Instant::now(), node.now_ms());
    loop {
        if node.shards.all().iter().any(|shard| shard.is_non_hosting()) {
            return Err(LACKS_SHARDS);
        }
        let (mut txn, count) = (Attempt::new(node, age_ms), node.shards.all().len());
        let wanted = (0..count)
            .map(|shard| (shard, LockRequest { whole_shard: true, ..LockRequest::default() }))
            .collect();
        let outcome = txn.prepare(&wanted).await.and_then(|()| {
            (txn.is_locked_locally() && node.shards.all().len() == count).then(&mut look).ok_or(CONFLICT)
        });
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
