//! QUORATE NODE DRAIN and RESUME: take a node out of service before it is stopped, and bring it back.

use std::time::Duration;

use quorate_cluster::DRAINED_PREFIX;
use quorate_env::{clock, timeout};
use quorate_keyspace::CommandError;
use quorate_replica::NodeId;

use crate::node::Node;
use crate::node::call::Call;

/// How long the other nodes may take to take over from the drained node.
const DRAIN_TIMEOUT: Duration = Duration::from_secs(20);
const POLL_INTERVAL: Duration = Duration::from_millis(50);

/// The name of the replicated setting that marks a member as drained.
fn setting(node: &Node, id: NodeId) -> Result<String, CommandError> {
    if !node.cluster.view().members.contains_key(&id) {
        return Err(CommandError::new(format!("ERR node {id} is not a member")));
    }
    Ok(format!("{DRAINED_PREFIX}{id}"))
}

/// Drains a node, and returns when it can be stopped.
pub(super) async fn drain(node: &Node, id: NodeId) -> Result<String, CommandError> {
    let (cluster, setting) = (&node.cluster, setting(node, id)?);
    if !node.replica.with_keyspace(|k| k.level().supports_shards) {
        return Err(CommandError::fixed("ERR draining needs a newer cluster version: see QUORATE UPGRADE"));
    }
    // Drained voters do not count, because they may be stopped at any time.
    let liveness = cluster.liveness();
    let voters = liveness.members.values().filter(|seen| seen.is_voter);
    let staying =
        voters.clone().filter(|seen| seen.id != id && !seen.is_down && !cluster.is_drained(seen.id));
    let (staying, all) = (staying.count(), voters.count());
    if staying * 2 <= all {
        let why = format!("without node {id}, {staying} of {all} voters answer and are not drained");
        return Err(CommandError::new(format!("ERR nothing was changed: {why}, and a majority is needed")));
    }
    if !cluster.is_drained(id) {
        cluster
            .check_drain(id)
            .map_err(|why| CommandError::new(format!("ERR nothing was changed: {why}")))?;
    }

    Call::write(&node.replica, 0, &[b"\0directory.set", setting.as_bytes(), b""]).answer().await?;
    let relieved = async {
        while !cluster.is_safe_to_stop(id) || node.shards.is_advertised(id) {
            clock::sleep(POLL_INTERVAL).await;
        }
    };
    timeout(DRAIN_TIMEOUT, relieved).await.map_err(|_| {
        let why = cluster.drain_blocker(id).map(|why| format!(": {why}")).unwrap_or_default();
        CommandError::new(format!(
            "TRYAGAIN node {id} is drained, but the others have not taken over yet{why}"
        ))
    })?;
    cluster
        .until_changesets_copied(id)
        .await
        .map_err(|why| CommandError::new(format!("TRYAGAIN node {id} is drained, but {why}")))?;

    let vote =
        if cluster.view().voters.contains(&id) { "no learner can take its vote" } else { "it has no vote" };
    Ok(format!("node {id} can be stopped: it leads nothing, and {vote}"))
}

pub(super) async fn resume(node: &Node, id: NodeId) -> Result<String, CommandError> {
    Call::write(&node.replica, 0, &[b"\0directory.remove", setting(node, id)?.as_bytes()]).answer().await?;
    Ok(format!("node {id} is not drained any more"))
}
