//! Keeps cluster clients away from this node while it restarts, if it is the advertised replica of a shard
//! (R138).

use std::rc::Rc;
use std::time::Duration;

use quorate_cluster::shards::advertised::STOPPING_PREFIX;
use quorate_env::{clock, timeout};

use super::Node;

/// How long a stopping node waits for the leader to advertise other nodes.
const WITHDRAW_TIMEOUT: Duration = Duration::from_secs(1);
const POLL_INTERVAL: Duration = Duration::from_millis(10);

fn setting(node: &Node) -> String {
    format!("{STOPPING_PREFIX}{}", node.cluster.node_id())
}

/// Tells the leader that this node is stopping, and waits until it is no longer advertised.
///
/// It does so if any node is advertised. The leader may have chosen this one in an entry that it has not
/// applied yet, or choose it later.
pub(crate) async fn withdraw(node: &Node) {
    let id = node.cluster.node_id();
    if node.shards.advertised(0).is_some() && node.cluster.liveness().failures_to_spare() > Some(0) {
        let withdrawn = async {
            node.replica.write_internal(&[b"\0directory.set", setting(node).as_bytes(), b""]).await;
            while node.shards.is_advertised(id) {
                clock::sleep(POLL_INTERVAL).await;
            }
        };
        let _stops_anyway = timeout(WITHDRAW_TIMEOUT, withdrawn).await;
    }
}

/// Background task: tells the leader that this node has restarted and serves clients.
pub(crate) async fn resume(node: Rc<Node>) {
    let setting = setting(&node);
    while node.replica.with_keyspace(|k| k.metadata().contains_key(&setting)) {
        node.replica.write_internal(&[b"\0directory.remove", setting.as_bytes()]).await;
        clock::sleep(POLL_INTERVAL).await;
    }
}
