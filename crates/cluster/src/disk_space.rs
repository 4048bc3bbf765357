//! Disk space monitoring. The disks of a cluster fill up together, and a failed log write would stop every
//! node. Before that happens, writes are rejected while reads continue. Writes resume automatically when
//! space is available.

use std::sync::Arc;
use std::time::Duration;

use quorate_env::{Disk, Instant, Space, clock};
use quorate_replica::{DiskPressure, DiskSpace, DiskVerdict, EntryRoom, SnapshotNeed};
use tokio::sync::oneshot;

use crate::config::Config;
use crate::failure_detector::Liveness;
use crate::membership::Cluster;

/// How often free space is checked.
const POLL_INTERVAL: Duration = Duration::from_millis(250);
/// The reserve for the log. On a small disk, 10 % of its size is used instead.
const FREE_MIN: u64 = 512 << 20;
/// A follower leaves this much for the control files of the log.
const SMALL_FILES_BYTES: u64 = 32 << 10;
const NEARLY_FULL: &str = "the disk is nearly full, and the node keeps only the files that it needs. Add \
     space before writes are refused";
/// A node that is this far behind has missed more than the entries of an election.
const LAG_ENTRIES_MAX: u64 = 16;
/// A node learns of a change in the free space of another one within this many checks.
const STALE_POLLS: u64 = 8;
/// After this time above the reserve, the hysteresis ends.
const RECOVERY_TIME: Duration = Duration::from_secs(3);
/// Pressure raises a warning once the measures against it have had this long.
const WARNING_DELAY: Duration = Duration::from_secs(5);

/// The parameters that decide about free space.
#[derive(Clone, Copy)]
struct Policy {
    /// `disk-free-min`
    given: u64,
    segment: u64,
}

impl Policy {
    /// The space that stays free for the log by default.
    fn log_reserve(self, space: Space) -> u64 {
        FREE_MIN.min(space.size / 10).max(self.segment)
    }

    /// Below this part of a reserve, the log must not grow at all.
    fn exhausted_below(self, reserve: u64) -> u64 {
        (reserve / 4).max(self.segment).min(reserve)
    }

    /// The bytes that snapshots may write while writes are refused.
    fn room_beside_log(self, free: u64, queued: u64) -> u64 {
        free.saturating_sub(self.segment + self.segment / 4 + queued)
    }

    /// `need` is as of the measurement. Snapshots have taken `queued` more bytes since.
    fn judge(self, space: Space, need: SnapshotNeed, queued: u64, was_short: bool) -> DiskVerdict {
        let default_reserve = self.log_reserve(space);
        let reserve = match self.given {
            0 => default_reserve,
            1 => 1,
            // The next segment would take more than a smaller reserve at once.
            given => given.max(self.segment + self.segment / 4),
        };
        // The free space falls by a whole segment at once, which must not take the room of the snapshot.
        let unwritten = need.bytes.saturating_sub(need.written) + self.segment.min(need.bytes);
        let least = if self.given == 0 { reserve + unwritten } else { reserve };
        let room =
            DiskSpace { segment: Some(self.segment), ..DiskSpace::measured(space.free, least, was_short) };

        let margin = default_reserve.max(need.bytes / 4);
        let pressure = if room.is_short || space.free < least.saturating_add(margin / 2) {
            DiskPressure::Severe
        } else if space.free < least.max(default_reserve + unwritten).saturating_add(margin) {
            DiskPressure::Moderate
        } else {
            DiskPressure::None
        };

        let for_log = self.exhausted_below(reserve.min(default_reserve));
        DiskVerdict {
            space: Some(room),
            free_without_unfinished: space.free + need.written,
            pressure,
            drops_older_snapshot: pressure > DiskPressure::None
                || space.free < default_reserve + unwritten + need.bytes + margin,
            for_snapshots: space.free.saturating_sub(for_log + for_log / 4 + queued),
            log_bytes_max: margin / 2,
            refuses_entries: space.free < self.exhausted_below(reserve),
            for_entries: None,
        }
    }
}

/// The bytes by which a log may grow into the free space. It takes whole segments, and half of the space
/// never needs more than there are.
fn room_for_log(free: u64, segment: u64) -> u64 {
    if free < segment { 0 } else { free / 2 }
}

/// The bytes of deletions that one node may log until its next check. All nodes together stay within the room
/// of each disk for [`STALE_POLLS`]. The room of a node that does not report its segment size is unknown.
fn deletion_allowance(disks: impl Iterator<Item = DiskSpace>, nodes: usize) -> u64 {
    let rooms = disks.map(|disk| disk.segment.map_or(0, |segment| room_for_log(disk.free, segment)));
    rooms.min().unwrap_or(0) / STALE_POLLS / nodes.max(1) as u64
}

impl Cluster {
    /// Monitors this node's free disk space for as long as the node runs.
    pub async fn watch_disk(self, disk: Arc<dyn Disk>, config: Config) {
        let consensus = self.consensus();
        let (mut reported, mut relaxed_at, mut below_at) = ((false, false), Instant::now(), Instant::now());

        loop {
            let (tx, rx) = oneshot::channel();
            let (need, log) = (consensus.snapshot_need(), consensus.log().room());
            disk.space(consensus.identity().dir(), Box::new(move |space| _ = tx.send(space)));
            let space = rx.await.unwrap_or(None);

            let policy = Policy { given: config.disk_free_min(), segment: consensus.log().segment_bytes() };
            let before = consensus.disk_space();
            if before.is_some_and(|room| room.free < room.least) {
                below_at = Instant::now();
            }
            let was_short = before.is_some_and(|room| room.is_short) && below_at.elapsed() < RECOVERY_TIME;
            let queued = consensus.snapshot_need().taken - need.taken;
            let judge = |space| policy.judge(space, need, queued, was_short);
            let mut verdict = space.map(judge).unwrap_or_default();
            let liveness = self.liveness_with(verdict.space);
            let is_full = liveness.is_out_of_space() || self.placed_shard_is_out_of_space(&liveness);
            if let Some(room) = verdict.space.filter(|room| room.is_short) {
                let free = room.free.saturating_sub(queued + SMALL_FILES_BYTES);
                verdict.for_entries = Some(EntryRoom { free, log });
            }

            if let Some(room) = verdict.space.filter(|_| is_full) {
                // The majority may need this node, and only a snapshot frees the space of deleted keys.
                verdict.refuses_entries &= self.may_skip_backlog(&liveness);
                verdict.for_snapshots = verdict.for_snapshots.max(policy.room_beside_log(room.free, queued));
            }
            consensus.set_disk_space(verdict);

            let running = liveness.members.values().filter(|member| !member.is_down);
            let disks = running.filter_map(|member| member.disk);
            self.set_full(is_full, deletion_allowance(disks, liveness.members.len()));

            let is_short = verdict.space.is_some_and(|room| room.is_short);
            if reported != (is_short, is_full) {
                reported = (is_short, is_full);
                match liveness.disk_warnings(is_full).first() {
                    Some(warning) => tracing::warn!("{warning}"),
                    None => tracing::info!("free disk space is sufficient again"),
                }
            }
            if verdict.pressure == DiskPressure::None || is_short {
                relaxed_at = Instant::now();
            }
            self.set_process_warning(
                "disk",
                (relaxed_at.elapsed() >= WARNING_DELAY).then(|| NEARLY_FULL.to_owned()),
            );
            if is_short && !is_full {
                self.transfer_to_voter_with_space(&liveness).await;
            }
            clock::tick(POLL_INTERVAL).await;
        }
    }

    /// Whether this node lags, and the other voters form a majority without it. Its backlog would take the
    /// room for deletions.
    fn may_skip_backlog(&self, liveness: &Liveness) -> bool {
        let newest = liveness.members.values().filter_map(|member| member.applied).max().unwrap_or(0);
        let lags = self.view().last.saturating_add(LAG_ENTRIES_MAX) < newest;

        let has_majority = |liveness: &Liveness| {
            let voters = || liveness.members.values().filter(|member| member.is_voter);
            2 * voters().filter(|member| member.id != self.node_id() && !member.is_down).count()
                > voters().count()
        };
        let placed = self.inner.placed();
        lags && has_majority(liveness)
            && placed.iter().all(|(_, view)| has_majority(&liveness.with_voters(&view.voters)))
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

    fn judge(given: u64, segment: u64, free: u64, size: u64, need: SnapshotNeed) -> DiskVerdict {
        Policy { given, segment }.judge(Space { free, size }, need, 0, false)
    }

    #[test]
    fn exhausted_space_is_distinguished_from_low_space() {
        let spent =
            |free, least, segment| judge(least, segment, free, 1000, SnapshotNeed::default()).refuses_entries;
        assert!(spent(99, 400, 10) && !spent(100, 400, 10));
        assert!(spent(199, 400, 200) && !spent(200, 400, 200), "a segment does not fit");
        assert!(!spent(1, 1, 200), "disk-free-min 1 disables the check");
    }

    #[test]
    fn a_tenth_of_a_small_disk_stays_free() {
        let of = |size, given, segment| {
            judge(given, segment, 0, size, SnapshotNeed::default()).space.unwrap().least
        };
        assert_eq!(of(1 << 40, 0, 64 << 20), 512 << 20);
        assert_eq!((of(1000, 0, 10), of(1000, 0, 200), of(1000, 7, 200)), (100, 200, 250));
    }

    #[test]
    fn a_node_frees_space_first_and_refuses_writes_while_its_snapshot_fits() {
        let need = SnapshotNeed { bytes: 200, ..SnapshotNeed::default() };
        let at = |free| judge(0, 10, free, 1000, need);
        assert_eq!(at(410).pressure, DiskPressure::None);
        assert_eq!(at(409).pressure, DiskPressure::Moderate);
        assert_eq!(at(359).pressure, DiskPressure::Severe);
        assert!(!at(310).space.unwrap().is_short && at(309).space.unwrap().is_short);
        assert!((200..309).contains(&at(309).for_snapshots));
    }

    #[test]
    fn deletions_need_room_for_the_segment_of_each_node() {
        let disk = |free, segment| DiskSpace { free, segment, ..DiskSpace::default() };
        let allowance = |other| deletion_allowance([disk(6400, Some(100)), other].into_iter(), 2);
        assert_eq!(allowance(disk(3200, Some(3200))), 100);
        assert_eq!((allowance(disk(3200, Some(3201))), allowance(disk(3200, None))), (0, 0));
    }

    #[test]
    fn a_snapshot_takes_its_space_from_the_reserve() {
        let need = SnapshotNeed { bytes: 200, written: 150, taken: 150 };
        assert!(!judge(0, 10, 160, 1000, need).space.unwrap().is_short);
        assert!(judge(0, 10, 159, 1000, need).space.unwrap().is_short);
    }
}
