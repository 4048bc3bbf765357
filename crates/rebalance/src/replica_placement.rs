//! Replica placement: the leader of shard 0 records which nodes should host each of the other shards.

use std::rc::Rc;
use std::time::Duration;

use quorate_cluster::PLACEMENT_SETTING;
use quorate_env::clock;
use quorate_txn::Gateway;

use crate::room;

const POLL_INTERVAL: Duration = Duration::from_millis(200);
const NOT_WITH_ORIGINS: &str = "shard-placement spread is ignored until QUORATE UPGRADE, because origins are \
     configured: every node hosts all shards";

/// Background task: keeps the placement in the replicated settings up to date.
pub(crate) async fn run_placement(node: Rc<Gateway>, has_origins: bool) {
    loop {
        clock::tick(POLL_INTERVAL).await;
        let is_wanted = node.config.spreads_shards();
        let has_origins = has_origins && !node.replica.with_keyspace(|k| k.level().scales_out);
        node.cluster.set_process_warning(
            "placement",
            (is_wanted && has_origins).then(|| NOT_WITH_ORIGINS.to_owned()),
        );
        if is_wanted || node.cluster.has_placed_logs() {
            node.cluster.set_sizes(room::current_sizes(&node));
        }

        let shortage = if !is_wanted && node.cluster.has_placed_logs() {
            room::check_everywhere(&node).err()
        } else {
            None
        };
        let warning =
            shortage.as_ref().map(|why| format!("shard-placement everywhere waits for room: {why}"));
        node.cluster.set_process_warning("everywhere", warning);
        node.cluster.set_process_warning("full source", node.cluster.full_source_warning());

        // Until there is room, the logs stay spread, and their replicas are replaced as usual.
        let spreads = is_wanted && !has_origins || shortage.is_some();
        // A move needs the sizes of all logs. A correction does not, and a forced recovery may depend on it.
        let knows_sizes = !node.shards.has_outdated_log();
        let next = || match spreads && !knows_sizes {
            true => node.cluster.next_correction(),
            false => node.cluster.next_placement(spreads),
        };
        while node.leads()
            && let Some((plan, why)) = next()
            && !node
                .replica
                .write_internal(&[b"\0directory.set", PLACEMENT_SETTING.as_bytes(), plan.as_bytes()])
                .await
                .starts_with(b"-")
        {
            tracing::info!("{why}");
        }
    }
}
