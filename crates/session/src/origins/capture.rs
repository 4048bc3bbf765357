//! Makes the cluster queue the writes of the origins that have `write=`, and logs the queued writes that a
//! command discards.

use std::rc::Rc;
use std::time::Duration;

use quorate_cluster::config::{Origin, WritePolicy};
use quorate_env::clock;
use tokio::task::spawn_local;

use super::{DB, Origins, queue_of};
use crate::node::Node;
use crate::node::call::Call;

const RETRY_DELAY: Duration = Duration::from_secs(1);

/// Enables or disables change data capture for each origin, when the node starts.
///
/// The writes are queued as long as any running node has `write=`. Only a voter ends that, and the nodes with
/// `write=` then enable it again.
pub(super) async fn configure(node: Rc<Node>, origins: Rc<Origins>) {
    let is_voter = node.cluster.view().voters.contains(&node.cluster.node_id());
    for origin in &origins.all {
        if origin.writes != WritePolicy::CacheOnly {
            set_capture(&node, origin, &origin.prefix).await;
            spawn_local(watch(node.clone(), origins.clone(), origin.clone()));
        } else if is_voter {
            set_capture(&node, origin, "").await;
        }
    }
}

/// Queues the writes of the keys with `prefix`, or none if it is empty.
async fn set_capture(node: &Node, origin: &Origin, prefix: &str) {
    let line: [&[u8]; 3] = [b"\0capture", &queue_of(origin), prefix.as_bytes()];
    let mut response = String::new();
    while let Err(error) = Call::write(node.shards.with_key(line[1]), DB, &line).answer().await {
        if response != error.text() {
            error.text().clone_into(&mut response);
            tracing::warn!(
                "writes to {}* are not yet queued for their origin, retrying: {response}",
                origin.prefix
            );
        }
        clock::sleep(RETRY_DELAY).await;
    }
}

/// Background task: follows the queue of an origin with `write=`, while this node has a replica of it.
async fn watch(node: Rc<Node>, origins: Rc<Origins>, origin: Origin) {
    let queue = queue_of(&origin);
    let mut seen = None;
    // With separate logs, the reply to the first request can precede its commit in this shard.
    let mut was_queued = false;
    loop {
        let applied = origins.applied.notified();
        let shard = node.shards.with_key(&queue);
        let (number, index) = shard.with_keyspace(|k| (k.shard(), k.index()));

        if let Some((_, earlier)) = seen.replace((number, index)).filter(|(earlier, _)| *earlier == number)
            && let jobs @ 1.. = shard.with_keyspace(|k| k.discarded_origin_writes(&queue, earlier + 1))
        {
            tracing::warn!(
                "a command has discarded {jobs} unsent writes to the origin of {}*",
                origin.prefix
            );
        }

        let is_queued = shard.with_keyspace(|k| k.queues_for_origin(DB, &queue));
        was_queued |= is_queued;
        if is_queued || !was_queued || shard.is_non_hosting() {
            applied.await;
        } else {
            tracing::warn!(
                "a node without write= has stopped the writes to the origin of {}*: enabling them again. \
                 Set the same origin on all nodes",
                origin.prefix
            );
            set_capture(&node, &origin, &origin.prefix).await;
            clock::sleep(RETRY_DELAY).await;
        }
    }
}
