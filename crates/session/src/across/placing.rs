//! Whoever leads the first shard writes down which nodes are to hold the others.

use std::rc::Rc;
use std::time::Duration;

use quorate_cluster::{PLACES_SETTING, Sizes};
use quorate_env::clock;

use crate::node::Node;

const LOOK: Duration = Duration::from_millis(200);
const NOT_WITH_ORIGINS: &str =
    "shard-placement spread is not in force: with origins, all nodes hold all shards";

/// Sees to it for as long as the node runs.
pub(super) async fn keep_placing(node: Rc<Node>) {
    loop {
        clock::sleep(LOOK).await;
        let (is_wanted, has_origins) = (node.config.spreads_shards(), node.origins.is_some());
        node.cluster
            .warn_of_process("placement", (is_wanted && has_origins).then(|| NOT_WITH_ORIGINS.to_owned()));
        if is_wanted {
            let shards = node.shards.all().iter().map(|shard| shard.figures().bytes).collect();
            node.cluster.set_sizes(Sizes { shards, most: node.config.maxmemory() });
        }
        while node.leads()
            && let Some((plan, why)) = node.cluster.next_places(is_wanted && !has_origins)
            && !node
                .replica
                .write_internal(&[b"\0directory.set", PLACES_SETTING.as_bytes(), plan.as_bytes()])
                .await
                .starts_with(b"-")
        {
            tracing::info!("{why}");
        }
    }
}
