//! Detects that a follower's disk has stopped writing its entries.
//!
//! openraft acknowledges a heartbeat without waiting for earlier entries, so a slow disk does not cost the
//! leader its lease (R20). A disk that hangs must cost it. Otherwise a leader that can commit nothing would
//! keep its quorum, and prevent the election of one that can.

use std::sync::Mutex;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use quorate_env::Instant;
use quorate_inject::inject;

use super::network::NS_PER_BYTE;

/// How long a disk may need for a small write. A large one gets more time for its size.
const WRITE_TIME_MAX: Duration = Duration::from_secs(1);

/// Counts the appends of one shard. The disk thread and the Raft tasks share it.
#[derive(Default)]
pub(crate) struct DiskStall {
    started: AtomicU64,
    completed: AtomicU64,
    /// The number of completed appends at the last check that found another one in progress, and since when
    /// it has had that value.
    waiting: Mutex<Option<(u64, Instant)>>,
}

impl DiskStall {
    pub(super) fn start_append(&self) {
        self.started.fetch_add(1, Ordering::Relaxed);
    }

    pub(super) fn complete_append(&self) {
        self.completed.fetch_add(1, Ordering::Relaxed);
    }

    /// Whether an append has been in progress for longer than a slow disk needs for `unsynced_bytes`. Call it
    /// at every heartbeat.
    pub(super) fn is_stalled(&self, unsynced_bytes: impl FnOnce() -> u64) -> bool {
        inject!(StalledDiskKeepsQuorum => return false);

        let completed = self.completed.load(Ordering::Relaxed);
        if self.started.load(Ordering::Relaxed) <= completed {
            return false;
        }

        // Each completed append restarts the time, because a disk that makes progress does not hang.
        let mut waiting = self.waiting.lock().expect("not poisoned");
        waiting.take_if(|(completed_before, _)| *completed_before != completed);
        let (_, since) = waiting.get_or_insert_with(|| (completed, Instant::now()));

        inject!(HeartbeatWaitsForLargeWrite => return since.elapsed() > WRITE_TIME_MAX);
        let bytes = unsynced_bytes();
        since.elapsed() > WRITE_TIME_MAX + Duration::from_nanos(bytes * NS_PER_BYTE)
    }
}

#[cfg(test)]
mod tests {
    use quorate_env::clock::{self, Simulated};

    use super::*;

    #[test]
    fn a_write_gets_time_for_its_size_and_no_more() {
        let stall = DiskStall::default();
        let is_stalled_at = |seconds: u64, megabytes: u64| {
            let _clock = clock::install(Simulated { boot_ns: seconds * 1_000_000_000, wall_ms: 0 });
            stall.is_stalled(|| megabytes * 1_000_000)
        };
        assert!(!is_stalled_at(0, 0) && !is_stalled_at(50, 0), "the disk is idle");

        stall.start_append();
        stall.start_append();
        assert!(!is_stalled_at(60, 100) && !is_stalled_at(65, 100));
        assert!(is_stalled_at(67, 100));

        stall.complete_append();
        assert!(!is_stalled_at(68, 0), "the second append has its own time");
        assert!(is_stalled_at(70, 0));

        stall.complete_append();
        assert!(!is_stalled_at(80, 0));
    }
}
