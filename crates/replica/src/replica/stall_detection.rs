//! Detects stalls with causes outside the node, so that the operator need not guess: a hanging disk, or CPU
//! starvation.

use std::time::Duration;

use quorate_env::Instant;
use quorate_log::Stats;

/// A write or fsync that takes longer than this is reported.
const DISK_STALL_THRESHOLD: Duration = Duration::from_secs(1);
/// A timer that fires this late means that the node was stalled.
const PROCESS_STALL_THRESHOLD: Duration = Duration::from_millis(150);

/// Watches the progress of the log's disk writes.
pub(crate) struct StallDetector {
    /// The number of completed group commits, and since when it has been unchanged while writes are pending.
    groups: u64,
    since: Instant,
    reported: bool,
}

/// A disk stall, or its end.
#[derive(Debug, PartialEq, Eq)]
pub(crate) enum Notice {
    /// One write or fsync has been running for this long.
    DiskHangs(Duration),
    /// It has completed after this long.
    DiskDone(Duration),
}

impl StallDetector {
    pub(crate) fn new() -> Self {
        Self { groups: 0, since: Instant::now(), reported: false }
    }

    /// Checks the log's progress. Call it several times a second.
    pub(crate) fn check_disk(&mut self, log: &Stats) -> Option<Notice> {
        let now = Instant::now();
        let waited = now - self.since;
        if log.bytes_pending == 0 || log.groups != self.groups {
            self.groups = log.groups;
            self.since = now;
            return std::mem::take(&mut self.reported).then_some(Notice::DiskDone(waited));
        }

        if waited < DISK_STALL_THRESHOLD || self.reported {
            return None;
        }
        self.reported = true;
        Some(Notice::DiskHangs(waited))
    }

    /// Returns the length of the stall, if a timer that was due at `due` fires late enough to indicate one.
    pub(crate) fn process_stall(due: Instant) -> Option<Duration> {
        let late = Instant::now() - due;
        (late > PROCESS_STALL_THRESHOLD).then_some(late)
    }
}

#[cfg(test)]
mod tests {
    use quorate_env::clock::{self, Simulated};

    use super::*;

    fn at<T>(ms: u64, look: impl FnOnce() -> T) -> T {
        let _clock = clock::install(Simulated { boot_ns: ms * 1_000_000, wall_ms: 0 });
        look()
    }

    #[test]
    fn a_hanging_disk_is_reported_once_and_when_it_is_done() {
        let mut stall_detector = at(0, StallDetector::new);
        let idle = Stats { groups: 3, ..Stats::default() };
        let busy = Stats { bytes_pending: 10, ..idle };
        assert_eq!(at(5_000, || stall_detector.check_disk(&idle)), None, "an idle disk does not hang");
        assert_eq!(at(5_900, || stall_detector.check_disk(&busy)), None);
        assert_eq!(
            at(6_100, || stall_detector.check_disk(&busy)),
            Some(Notice::DiskHangs(Duration::from_millis(1_100)))
        );
        assert_eq!(at(7_000, || stall_detector.check_disk(&busy)), None, "once");
        let done = Stats { groups: 4, ..busy };
        assert_eq!(
            at(7_500, || stall_detector.check_disk(&done)),
            Some(Notice::DiskDone(Duration::from_millis(2_500)))
        );
        assert_eq!(at(8_000, || stall_detector.check_disk(&done)), None);
    }

    #[test]
    fn a_stall_is_distinguished_from_a_late_timer() {
        let due = Instant::from_nanos(1_000_000_000);
        assert_eq!(at(900, || StallDetector::process_stall(due)), None);
        assert_eq!(at(1_100, || StallDetector::process_stall(due)), None);
        assert_eq!(at(1_400, || StallDetector::process_stall(due)), Some(Duration::from_millis(400)));
    }
}
