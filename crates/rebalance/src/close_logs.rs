//! Closes the logs that a merge has emptied, so that the cluster has one log again.
//!
//! Apply decides whether that is safe (R230). The checks here give clearer errors, and keep nodes from having
//! to restart.

use std::time::Duration;

use quorate_env::{Instant, clock};
use quorate_keyspace::{CommandError, Keyspace};
use quorate_replica::Replica;
use quorate_txn::Gateway;
use quorate_txn::read::read_barrier;
use quorate_txn::two_phase_commit::error_of;

use crate::shard_table::wanted_logs;

/// The cluster version that can close logs.
const SINCE_LEVEL: u16 = 9;
/// The pause before another attempt, while a transaction is unfinished.
const RETRY_PAUSE: Duration = Duration::from_millis(10);

/// Backups write their log every 10 s.
const BACKUP_WAIT_MAX: Duration = Duration::from_secs(20);
const BACKUP_POLL_INTERVAL: Duration = Duration::from_millis(100);

const TOO_OLD: CommandError = CommandError::fixed("ERR this needs cluster version 9: see QUORATE UPGRADE");
const NOT_MERGED: CommandError = CommandError::fixed(
    "ERR nothing was changed: merge the logs first, with CONFIG SET shard-logs shared shard-placement \
     everywhere",
);
const NOT_EVERYWHERE: CommandError =
    CommandError::fixed("TRYAGAIN nothing was changed: the logs have not returned to all nodes yet");
const NOT_SHIPPED: CommandError = CommandError::fixed(
    "TRYAGAIN nothing was changed: the backups lack recent entries of these logs. See the warnings of \
     QUORATE STATUS on each node, or unset backup-to",
);

/// Closes all logs but log 0, and returns their number.
pub async fn close_logs(node: &Gateway) -> Result<usize, CommandError> {
    read_barrier(node, [0]).await?;
    if node.cluster.consensus().level() < SINCE_LEVEL {
        return Err(TOO_OLD);
    }
    if !node.shards.is_multi_shard() {
        return Ok(0);
    }
    if wanted_logs(node) > 1 || node.config.spreads_shards() {
        return Err(NOT_MERGED);
    }
    if !is_hosted_everywhere(node) {
        return Err(NOT_EVERYWHERE);
    }

    until_shipped(node).await?;

    let began = Instant::now();
    loop {
        let reply = node.replica.write_internal(&[b"\0close"]).await;
        let count = reply
            .strip_prefix(b":")
            .and_then(|count| std::str::from_utf8(count).ok()?.trim_end().parse().ok());
        if let Some(count) = count {
            return Ok(count);
        }
        if !reply.starts_with(b"-TRYAGAIN") || began.elapsed() > node.config.write_timeout() {
            return Err(error_of(&reply));
        }
        clock::sleep(RETRY_PAUSE).await;
    }
}

/// Waits until the backups have every entry that is committed now. The close ends their chain, and nothing
/// continues it later (R232).
async fn until_shipped(node: &Gateway) -> Result<(), CommandError> {
    let (logs, began) = (node.shards.all(), Instant::now());
    read_barrier(node, 0..logs.len()).await?;
    let ends = Vec::from_iter(logs.iter().map(|log| log.with_keyspace(Keyspace::index)));
    let is_shipped =
        |(log, end): (&Replica, &u64)| log.consensus().shipped().is_some_and(|last| last >= *end);
    while !node.config.backup_to().is_empty() && !logs.iter().zip(&ends).all(is_shipped) {
        if began.elapsed() > BACKUP_WAIT_MAX {
            return Err(NOT_SHIPPED);
        }
        clock::sleep(BACKUP_POLL_INTERVAL).await;
    }
    Ok(())
}

/// Whether every node that is up is a member of all logs.
fn is_hosted_everywhere(node: &Gateway) -> bool {
    let liveness = node.cluster.liveness();
    let up = Vec::from_iter(liveness.members.values().filter(|seen| !seen.is_down).map(|seen| seen.id));
    let has_all = |log: &Replica| {
        let members = log.consensus().view().members;
        up.iter().all(|id| members.contains_key(id))
    };
    node.shards.all().iter().all(has_all)
}

/// Checks that new logs can open. A node that still has replicas of closed logs would restart by itself, at
/// the same time as the others.
pub(crate) fn check_may_open_logs(node: &Gateway) -> Result<(), String> {
    let liveness = node.cluster.liveness();
    let mut ids = node.replica.with_keyspace(Keyspace::nodes_running_since_close);
    ids.retain(|id| liveness.members.get(id).is_some_and(|seen| !seen.is_down));
    if ids.is_empty() {
        return Ok(());
    }
    let ids = Vec::from_iter(ids.iter().map(u64::to_string)).join(", ");
    Err(format!(
        "new logs need a restart of each node that has run since the logs were closed. Restart these, one at \
         a time: {ids}"
    ))
}
