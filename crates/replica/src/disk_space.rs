//! Free disk space. A node exits if its log cannot grow (R7), and the disks of a cluster fill up together. So each node reports its free
//! space, and client writes are refused while there is still space for the cluster's own entries.

use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Mutex, PoisonError};
use std::time::Duration;

use quorate_env::clock;
use serde::{Deserialize, Serialize};

/// The cluster version from which nodes answer requests for their free space (R86).
pub(crate) const SINCE_LEVEL: u16 = 6;
/// How often a paused replication connection checks whether it may resume.
const POLL_INTERVAL: Duration = Duration::from_millis(100);

/// The free space on a node's disk.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct DiskSpace {
    /// Free bytes.
    pub free: u64,
    /// The number of bytes that should stay free.
    pub least: u64,
    /// Free space is below the minimum, or was and has not yet risen 12.5 % above it.
    pub is_short: bool,
}

impl DiskSpace {
    /// Builds a measurement. `was_short` is the result of the previous one.
    #[must_use]
    pub fn measured(free: u64, least: u64, was_short: bool) -> Self {
        // Hysteresis: otherwise the result would flap with each log segment that is created or removed.
        let enough = if was_short { least.saturating_add(least / 8) } else { least };
        Self { free, least, is_short: free < enough }
    }
}

/// The latest measurement of this node's disk.
#[derive(Debug, Default)]
pub(crate) struct LocalDiskSpace {
    space: Mutex<Option<DiskSpace>>,
    refuses_entries: AtomicBool,
}

impl LocalDiskSpace {
    pub(crate) fn get(&self) -> Option<DiskSpace> {
        *self.space.lock().unwrap_or_else(PoisonError::into_inner)
    }

    pub(crate) fn set(&self, space: Option<DiskSpace>, refuses_entries: bool) {
        *self.space.lock().unwrap_or_else(PoisonError::into_inner) = space;
        self.refuses_entries.store(refuses_entries, Ordering::Relaxed);
    }

    /// Waits until this node may accept entries from its leader.
    pub(crate) async fn wait_for_space(&self) {
        while self.refuses_entries.load(Ordering::Relaxed) {
            clock::sleep(POLL_INTERVAL).await;
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn low_disk_space_has_hysteresis() {
        let at = |free, was_short| DiskSpace::measured(free, 800, was_short);
        assert!(!at(800, false).is_short && at(799, false).is_short);
        assert!(at(899, true).is_short && !at(900, true).is_short);
        assert!(!DiskSpace::measured(0, 0, true).is_short, "no minimum");
    }
}
