//! Detects that the log of this node is no longer fsynced.
//!
//! The other voters can commit without the leader's disk, so Raft keeps such a leader. It would hold every
//! further entry in memory, send none to learners under `everysec`, and leave no failure to spare. The node
//! therefore warns, and gives up its leaderships if the other voters can elect a leader without it. Its own
//! vote would need an fsync.

use std::ops::Range;
use std::time::Duration;

use quorate_env::Instant;
use quorate_inject::inject;

use crate::health::NodeFault;
use crate::membership::Cluster;

/// The time that a slow disk may need for a small fsync, including the period of `everysec`.
const SYNC_TIME_MAX: Duration = Duration::from_secs(8);
/// This long before that time ends, the node no longer offers to lead or to vote for a successor. The disks
/// of all nodes may hang together, as on shared storage, and those nodes must not replace a leader that
/// serves.
const SUSPECT_TIME: Duration = Duration::from_secs(5);
/// The further time for each byte: a slow disk writes 10 MB/s.
const NS_PER_BYTE: u64 = 100;

const FAULT: NodeFault = NodeFault {
    topic: "hanging disk",
    warning: "the disk of this node hangs: an fsync of the log has not completed for several seconds. The \
         node does not count as a copy of newer writes. See docs/operations/runbooks/disk-replacement.md",
    resolved: "the disk of this node completes its fsyncs again",
};

/// Follows the progress of the log's fsyncs.
#[derive(Default)]
pub(crate) struct SyncProgress {
    /// The durable position while later bytes wait, and the time by which it must advance.
    waiting: Option<(u64, Instant)>,
}

impl SyncProgress {
    /// Whether the disk hangs. `unsynced` is the part of the log that is not durable.
    fn hangs(&mut self, unsynced: Range<u64>, now: Instant) -> bool {
        self.waiting.take_if(|(durable, _)| unsynced.is_empty() || *durable != unsynced.start);
        if unsynced.is_empty() {
            return false;
        }

        // Later bytes do not extend the time, because they can arrive faster than a slow disk writes.
        let allowed = SYNC_TIME_MAX + Duration::from_nanos((unsynced.end - unsynced.start) * NS_PER_BYTE);
        let (_, deadline) = self.waiting.get_or_insert((unsynced.start, now + allowed));
        now > *deadline
    }

    /// Whether the disk may be about to hang, as of the last call of [`Self::hangs`].
    fn is_suspect(&self, now: Instant) -> bool {
        self.waiting.is_some_and(|(_, deadline)| now + SUSPECT_TIME > deadline)
    }
}

impl Cluster {
    /// Updates the warning, and the willingness of this node to lead. Call it several times a second.
    pub(crate) fn check_sync_progress(&self, progress: &mut SyncProgress) {
        inject!(HangingDiskKeepsLeading => return);

        let hangs = progress.hangs(self.consensus().log().unsynced(), Instant::now());
        self.health().set_disk_suspect(progress.is_suspect(Instant::now()));
        self.health().set_disk_hangs(hangs);
        self.report_fault(&FAULT, hangs);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_disk_hangs_if_it_has_not_synced_what_was_waiting_at_first() {
        let mut progress = SyncProgress::default();
        let mut hangs = |seconds: u64, megabytes: Range<u64>| {
            let bytes = megabytes.start * 1_000_000..megabytes.end * 1_000_000;
            progress.hangs(bytes, Instant::from_nanos(seconds * 1_000_000_000))
        };
        assert!(!hangs(0, 0..0) && !hangs(60, 0..0), "the disk is idle");
        assert!(!hangs(60, 0..100) && !hangs(77, 0..100), "100 MB may take longer");
        assert!(!hangs(79, 100..101) && !hangs(87, 100..500));
        assert!(hangs(88, 100..900));
        assert!(!hangs(89, 101..900));
    }
}
