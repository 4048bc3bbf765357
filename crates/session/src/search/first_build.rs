//! Tells the health checks whether the indexes that the node has started with are still being built. Later
//! builds do not count, because they happen on all nodes at once.

use std::rc::Rc;
use std::time::Duration;

use quorate_env::clock;
use tokio::task::spawn_local;

use crate::node::Node;

const POLL_INTERVAL: Duration = Duration::from_millis(100);

/// Called when the node has caught up, before it is ready.
pub(super) fn report(node: Rc<Node>) {
    let catalog = node.replica.with_keyspace(|k| k.search_indexes().clone());
    if catalog.is_empty() {
        return;
    }
    node.cluster.set_first_index_build(true);
    spawn_local(async move {
        let is_building = || {
            node.search_status().iter().any(|index| {
                index.build.is_pending() && catalog.resolve(index.db, &index.definition.name).is_some()
            })
        };
        while !node.is_configured.get() || is_building() {
            clock::sleep(POLL_INTERVAL).await;
        }
        node.cluster.set_first_index_build(false);
    });
}
