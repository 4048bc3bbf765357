//! Runs the background comparison of contents for each open shard, and reports its findings.

use std::rc::Rc;
use std::time::Duration;

use quorate_env::clock;
use quorate_replica::ComparisonPace;
use tokio::task::spawn_local;

use super::Node;

const POLL_INTERVAL: Duration = Duration::from_secs(1);
/// The topic of the node's warning.
const WARNING: &str = "diverged contents";

/// Runs until the node stops.
pub(crate) async fn run(node: Rc<Node>) {
    let mut running = 0;
    loop {
        for replica in node.shards.opened().iter().skip(running) {
            let node = node.clone();
            spawn_local(replica.clone().compare_contents(move || ComparisonPace {
                interval: node.config.scrub_compare_interval(),
                rate: node.config.scrub_rate() / node.shards.running().len() as u64,
            }));
            running += 1;
        }
        let diverged = node.replica.consensus().identity().integrity().comparisons().diverged;
        let warning = diverged.first().map(|shard| {
            format!(
                "the contents of shard {shard} differ between replicas: this node's log says why it is \
                     not repaired"
            )
        });
        node.cluster.set_process_warning(WARNING, warning);
        clock::tick(POLL_INTERVAL).await;
    }
}
