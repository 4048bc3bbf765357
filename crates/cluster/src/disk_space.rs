//! Disk space monitoring. The disks of a cluster fill up together, and a failed log write would stop every node. Before that happens,
//! writes are rejected while reads continue. Writes resume automatically when space is available.

use std::sync::Arc;
use std::time::Duration;

use quorate_env::{Disk, Space, clock};
use quorate_replica::DiskSpace;
use tokio::sync::oneshot;

use crate::config::Config;
use crate::failure_detector::Liveness;
use crate::membership::Cluster;

/// How often free space is checked.
const POLL_INTERVAL: Duration = Duration::from_millis(250);
/// The default for `disk-free-min`. On a small disk, 10 % of its size is used instead.
const FREE_MIN: u64 = 512 << 20;

/// The minimum free space. Unless it is configured (`given`), it is at least one log segment.
fn min_free(space: Space, given: u64, segment: u64) -> u64 {
    if given == 0 { FREE_MIN.min(space.size / 10).max(segment) } else { given }
}

/// Whether so little space is left that the log must not grow at all.
fn is_exhausted(room: DiskSpace, segment: u64) -> bool {
    room.free < (room.least / 4).max(segment).min(room.least)
}

impl Cluster {
    /// Monitors this node's free disk space for as long as the node runs.
    pub async fn watch_disk(self, disk: Arc<dyn Disk>, config: Config) {
        let consensus = self.consensus();
        let (segment, mut reported) = (config.segment_size(), (false, false));
        loop {
            let (tx, rx) = oneshot::channel();
            disk.space(consensus.identity().dir(), Box::new(move |space| _ = tx.send(space)));
            let space = rx.await.unwrap_or(None);
            let was_short = consensus.disk_space().is_some_and(|room| room.is_short);
            let room = space.map(|space| {
                DiskSpace::measured(space.free, min_free(space, config.disk_free_min(), segment), was_short)
            });
            let liveness = self.liveness_with(room);
            let is_full = liveness.is_out_of_space() || self.placed_shard_is_out_of_space(&liveness);
            // While the others have space, this node may stop its log and fall behind. Once writes are rejected cluster-wide, the remaining
            // entries are small and it must accept them.
            consensus.set_disk_space(room, !is_full && room.is_some_and(|room| is_exhausted(room, segment)));
            self.set_full(is_full);
            let is_short = room.is_some_and(|room| room.is_short);
            if reported != (is_short, is_full) {
                reported = (is_short, is_full);
                match liveness.disk_warnings(is_full).first() {
                    Some(warning) => tracing::warn!("{warning}"),
                    None => tracing::info!("free disk space is sufficient again"),
                }
            }
            if is_short && !is_full {
                self.transfer_to_voter_with_space(&liveness).await;
            }
            clock::sleep(POLL_INTERVAL).await;
        }
    }

    /// A leader cannot stop its log and fall behind, so it transfers leadership to a voter with free space.
    async fn transfer_to_voter_with_space(&self, liveness: &Liveness) {
        let view = self.view();
        let others = liveness
            .members
            .values()
            .filter(|status| status.is_voter && status.id != self.node_id() && !view.is_witness(status.id));
        let best = others
            .filter(|status| status.is_up() && !status.is_low_on_disk())
            .max_by_key(|status| status.matched);
        if let Some(best) = best.filter(|_| view.is_leader) {
            let outcome = self.transfer(best.id).await;
            tracing::info!(
                ?outcome,
                "disk space is low: tried to transfer leadership to a node with free space"
            );
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn exhausted_space_is_distinguished_from_low_space() {
        let spent = |free, least, segment| is_exhausted(DiskSpace { free, least, is_short: true }, segment);
        assert!(spent(99, 400, 10) && !spent(100, 400, 10));
        assert!(spent(199, 400, 200) && !spent(200, 400, 200), "a segment does not fit");
        assert!(!spent(1, 1, 200), "disk-free-min 1 disables the check");
    }

    #[test]
    fn a_tenth_of_a_small_disk_stays_free() {
        let of = |size, given, segment| min_free(Space { free: 0, size }, given, segment);
        assert_eq!(of(1 << 40, 0, 64 << 20), 512 << 20);
        assert_eq!((of(1000, 0, 10), of(1000, 0, 200), of(1000, 7, 200)), (100, 200, 7));
    }
}
