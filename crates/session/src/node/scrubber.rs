//! The background task that scrubs the node's log and snapshots.

use std::rc::Rc;
use std::time::Duration;

use quorate_env::{Instant, clock};
use quorate_replica::{DamagedFile, Replica};

use super::Node;

const POLL_INTERVAL: Duration = Duration::from_secs(1);
/// How often the node looks for deleted and shortened files.
const PRESENCE_INTERVAL: Duration = Duration::from_secs(5);
/// The topic of the node's warning.
const WARNING: &str = "damaged file";

/// Scrubs once per `scrub-interval`, and whenever a read has met damage. In between, it only checks that no
/// file is missing (R193).
pub(crate) async fn run(node: Rc<Node>) {
    let integrity = node.replica.consensus().identity().integrity().clone();
    // Startup has verified all files.
    let (mut last, mut last_presence) = (Instant::now(), Instant::now());
    loop {
        clock::tick(POLL_INTERVAL).await;
        let (interval, rate) = (node.config.scrub_interval(), node.config.scrub_rate());
        let is_due = interval > Duration::ZERO && last.elapsed() >= interval;
        if !node.is_ready() {
            continue;
        }
        let verifies = integrity.take_suspicion() || is_due;
        if verifies {
            last = Instant::now();
        } else if last_presence.elapsed() < PRESENCE_INTERVAL {
            continue;
        }
        last_presence = Instant::now();
        let failure = node.replica.scrub_control_files(verifies).await.err();
        let warning = failure.as_ref().map(|error| format!("the data directory cannot be checked: {error}"));
        node.cluster.set_process_warning(WARNING, warning);
        if failure.is_some() {
            continue;
        }
        for replica in node.shards.running() {
            let damaged =
                if verifies { replica.scrub_snapshot(rate).await } else { replica.missing_snapshot().await };
            if let Some(damaged) = damaged {
                replace(&node, &damaged, || replica).await;
            }
        }
        let damaged = if verifies { node.replica.scrub_log(rate).await } else { None };
        if let Some(damaged) = damaged.or(node.replica.missing_segment().await) {
            let oldest = || node.replica.consensus().log().stats().held_by;
            let holder = || {
                oldest()
                    .and_then(|shard| node.shards.running().get(shard.number() as usize))
                    .unwrap_or(&node.replica)
            };
            replace(&node, &damaged, holder).await;
        }
    }
}

/// Waits until a damaged file is replaced. `replica` returns the replica that must act next.
async fn replace<'a>(node: &Node, damaged: &DamagedFile, replica: impl Fn() -> &'a Replica) {
    let warning = format!("{damaged}: the node is replacing it. Check the disk");
    tracing::warn!("found damaged data: {warning}");
    node.cluster.set_process_warning(WARNING, Some(warning));
    let integrity = node.replica.consensus().identity().integrity();
    if replica().repair_retained(damaged).await {
        node.cluster.set_process_warning(WARNING, None);
        // An earlier segment may be damaged too.
        integrity.suspect();
        return integrity.repaired(damaged, "its records were restored in place");
    }
    while !replica().is_replaced(damaged) {
        replica().end_retention_of(damaged);
        replica().replace(damaged);
        clock::sleep(POLL_INTERVAL).await;
    }
    node.cluster.set_process_warning(WARNING, None);
    integrity.repaired(damaged, "a new snapshot has replaced it");
}
