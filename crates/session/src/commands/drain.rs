//! QUORATE NODE DRAIN and RESUME: a node is about to be stopped, and is back.

use std::time::Duration;

use quorate_cluster::DRAINED_PREFIX;
use quorate_env::{clock, timeout};
use quorate_keyspace::CommandError;
use quorate_replica::NodeId;

use crate::call::Call;
use crate::node::Node;

/// How long the others may take to relieve it, and how often that is looked at.
const PATIENCE: Duration = Duration::from_secs(20);
const LOOK: Duration = Duration::from_millis(50);

/// The setting that says that a member is drained.
fn setting(node: &Node, id: NodeId) -> Result<String, CommandError> {
    if !node.cluster.view().members.contains_key(&id) {
        return Err(CommandError::new(format!("ERR node {id} is not a member")));
    }
    Ok(format!("{DRAINED_PREFIX}{id}"))
}

/// Answers when the node can be stopped.
pub(super) async fn drain(node: &Node, id: NodeId) -> Result<String, CommandError> {
    let (cluster, setting) = (&node.cluster, setting(node, id)?);
    if !node.replica.with_keyspace(|k| k.level().knows_shards) {
        return Err(CommandError::fixed(
            "ERR draining needs a newer level than the one in force: see QUORATE UPGRADE",
        ));
    }
    // Those that are drained may be stopped at any time.
    let census = cluster.census();
    let voters = census.members.values().filter(|seen| seen.votes);
    let staying =
        voters.clone().filter(|seen| seen.id != id && !seen.is_gone && !cluster.is_drained(seen.id));
    let (staying, all) = (staying.count(), voters.count());
    if staying * 2 <= all {
        let why = format!("without node {id}, {staying} of {all} voters answer and are not drained");
        return Err(CommandError::new(format!("ERR nothing was changed: {why}, and a majority is needed")));
    }
    Call::write(&node.replica, 0, &[b"\0directory.set", setting.as_bytes(), b""]).answer().await?;
    let relieved = async {
        while !cluster.is_relieved(id) {
            clock::sleep(LOOK).await;
        }
    };
    timeout(PATIENCE, relieved).await.map_err(|_| {
        let why = cluster.copy_in_the_way(id).map(|why| format!(": {why}")).unwrap_or_default();
        CommandError::new(format!(
            "TRYAGAIN node {id} is drained, but the others have not taken over yet{why}"
        ))
    })?;
    let vote =
        if cluster.view().voters.contains(&id) { "no learner can take its vote" } else { "it has no vote" };
    Ok(format!("node {id} can be stopped: it leads nothing, and {vote}"))
}

pub(super) async fn resume(node: &Node, id: NodeId) -> Result<String, CommandError> {
    Call::write(&node.replica, 0, &[b"\0directory.remove", setting(node, id)?.as_bytes()]).answer().await?;
    Ok(format!("node {id} is not drained any more"))
}
