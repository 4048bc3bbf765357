//! Makes the cluster queue the writes of the origins that have `write=`, and logs the queued writes that a
//! command discards.

use std::rc::Rc;
use std::time::Duration;

use quorate_cluster::config::{Origin, WritePolicy};
use quorate_env::clock;
use quorate_keyspace::level;
use tokio::task::spawn_local;

use super::{DB, Origins, queue_of};
use crate::node::Node;
use crate::node::call::Call;

const RETRY_DELAY: Duration = Duration::from_secs(1);

/// Followed by a node's ID, the replicated setting with the prefixes of its origins that lack `write=`,
/// separated by spaces.
const CACHE_ONLY_PREFIX: &str = "origins-without-write.";

/// Enables or disables change data capture for each origin, when the node starts.
///
/// One node with `write=` enables it. It ends only when every member has published that it lacks `write=`.
pub(super) async fn configure(node: Rc<Node>, origins: Rc<Origins>) {
    // This comes first, so that no node sees a new capture beside the outdated setting of this node.
    while !publish(&node, &origins).await {
        clock::sleep(RETRY_DELAY).await;
    }

    for origin in &origins.all {
        if origin.writes == WritePolicy::CacheOnly {
            end_unwanted_capture(&node, origin).await;
            spawn_local(watch_members(node.clone(), origin.clone()));
        } else {
            let was_captured = is_captured(&node, origin);
            if !was_captured {
                start_capture(&node, origin).await;
            }
            spawn_local(watch(node.clone(), origins.clone(), origin.clone(), was_captured));
        }
    }
}

/// Whether log 0 has the capture of an origin. The name of its queue determines its prefix.
pub(super) fn is_captured(node: &Node, origin: &Origin) -> bool {
    node.replica.with_keyspace(|k| k.queues_for_origin(DB, &queue_of(origin)))
}

/// Publishes which origins of this node lack `write=`, and removes the settings of former members. Returns
/// false if a write has failed.
async fn publish(node: &Node, origins: &Origins) -> bool {
    let cache_only = origins.all.iter().filter(|origin| origin.writes == WritePolicy::CacheOnly);
    let prefixes = Vec::from_iter(cache_only.map(|origin| &*origin.prefix)).join(" ");
    let own = format!("{CACHE_ONLY_PREFIX}{}", node.cluster.node_id());

    let members = node.cluster.view().members;
    let is_of_former_member = |name: &&String| {
        let id = name.strip_prefix(CACHE_ONLY_PREFIX).and_then(|id| id.parse().ok());
        id.is_some_and(|id| !members.contains_key(&id))
    };
    let mut outdated: Vec<String> =
        node.replica.with_keyspace(|k| k.metadata().keys().filter(is_of_former_member).cloned().collect());

    let write = async |line: &[&[u8]]| !node.replica.write_internal(line).await.starts_with(b"-");
    if prefixes.is_empty() {
        outdated.push(own);
    } else if !write(&[b"\0directory.set", own.as_bytes(), prefixes.as_bytes()]).await {
        return false;
    }
    let mut removal: Vec<&[u8]> = vec![b"\0directory.remove"];
    removal.extend(outdated.iter().map(String::as_bytes));
    outdated.is_empty() || write(&removal).await
}

/// Whether the writes of an origin are queued, although every member with data has it without `write=`.
fn is_capture_unwanted(node: &Node, origin: &Origin) -> bool {
    let view = node.cluster.view();
    let identity = node.replica.consensus().identity();
    node.replica.with_keyspace(|k| {
        // A released binary publishes nothing, so after a rollback its setting may be outdated.
        let publishes = |id| {
            let newest = identity.max_level_of(id).max(k.level().level).min(level::NEWEST);
            id == identity.node_id() || level::behaviour(newest).protects_origins
        };
        let lacks_write = |id| {
            let Some(prefixes) = k.metadata().get(&format!("{CACHE_ONLY_PREFIX}{id}")) else { return false };
            prefixes.split(|byte| *byte == b' ').any(|prefix| prefix == origin.prefix.as_bytes())
        };
        k.queues_for_origin(DB, &queue_of(origin))
            && view.members.keys().all(|&id| view.is_witness(id) || (publishes(id) && lacks_write(id)))
    })
}

/// Ends the capture of an origin if no member has `write=`. A failed request is not repeated, because the
/// members may have changed by then.
async fn end_unwanted_capture(node: &Node, origin: &Origin) {
    if !node.shards.has_outdated_log() && is_capture_unwanted(node, origin) {
        let line: [&[u8]; 3] = [b"\0capture", &queue_of(origin), b""];
        if Call::write(node.shards.with_key(line[1]), DB, &line).answer().await.is_ok() {
            tracing::info!("no member has write= for {}*, so its writes are no longer queued", origin.prefix);
        }
    }
}

/// Background task: while this node leads, ends a capture that no starting node has ended. Its last member
/// with `write=` may have been removed.
async fn watch_members(node: Rc<Node>, origin: Origin) {
    loop {
        clock::sleep(RETRY_DELAY).await;
        if node.leads() {
            end_unwanted_capture(&node, &origin).await;
        }
    }
}

/// Queues the writes of the keys of an origin.
async fn start_capture(node: &Node, origin: &Origin) {
    // Each attempt would lock the healthy logs until it fails.
    while node.shards.has_outdated_log() {
        clock::sleep(RETRY_DELAY).await;
    }

    let line: [&[u8]; 3] = [b"\0capture", &queue_of(origin), origin.prefix.as_bytes()];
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
async fn watch(node: Rc<Node>, origins: Rc<Origins>, origin: Origin, was_captured: bool) {
    let queue = queue_of(&origin);
    while node.shards.with_key(&queue).is_outdated() {
        clock::sleep(RETRY_DELAY).await;
    }

    let mut seen = None;
    // With separate logs, the reply to the first request can precede its commit in this shard.
    let mut was_queued = was_captured;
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
            // A voter that runs a released binary ends the capture whatever the other members have.
            tracing::warn!(
                "a node without write= has stopped the writes to the origin of {}*: enabling them again. \
                 Set the same origin on all nodes",
                origin.prefix
            );
            start_capture(&node, &origin).await;
            clock::sleep(RETRY_DELAY).await;
        }
    }
}
