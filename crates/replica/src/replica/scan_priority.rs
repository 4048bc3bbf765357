//! Lets a snapshot or a digest go before further entries.
//!
//! A scan keeps the old value of each key that changes before the scan has read it. Those values do not count
//! towards `maxmemory`, and the leader does not know how many another node has. So each node protects its own
//! host.

use std::time::Duration;

use quorate_env::clock;

use super::Replica;

/// How long a replica waits for the disk, if that cannot keep up with its snapshot.
const DISK_PAUSE: Duration = Duration::from_millis(1);
/// Fewer old values are not worth a pause of apply.
const RETAINED_BYTES_MIN: u64 = 64 << 20;

impl Replica {
    /// Whether a scan runs, and the old values of scans take twice the memory that the host has left.
    pub(super) fn do_scans_fill_host(&self) -> bool {
        let inner = self.shared.inner.borrow();
        if inner.snapshot_in_progress.is_none() && !inner.digests.is_busy() {
            return false;
        }

        let retained = inner.keyspace.retained().scans as u64;
        retained > RETAINED_BYTES_MIN && (inner.options.memory)().free.is_some_and(|free| retained / 2 > free)
    }

    /// Runs only the scans, until they have ended or have released enough memory.
    pub(super) async fn advance_scans(&self) {
        if let Some(building) = &mut self.shared.inner.borrow_mut().snapshot_in_progress
            && !std::mem::replace(&mut building.has_paused_apply, true)
        {
            tracing::warn!(
                "the host has little memory left: commands wait for the snapshot, which keeps old values"
            );
        }

        while self.do_scans_fill_host() {
            if self.shared.inner.borrow().snapshot_in_progress.is_some() {
                self.write_snapshot_slice().await;
                continue;
            }
            let lock = self.lock_keyspace().await;
            self.shared.inner.borrow_mut().digest_slice();
            drop(lock);
            tokio::task::yield_now().await;
        }
    }

    /// Writes the largest slice of the snapshot in progress, or waits for the disk. The event loop does not
    /// run meanwhile.
    pub(super) async fn write_snapshot_slice(&self) {
        if !self.can_write_snapshot() {
            return clock::sleep(DISK_PAUSE).await;
        }
        let lock = self.lock_keyspace().await;
        self.snapshot_slice(&mut self.shared.inner.borrow_mut(), u64::MAX);
        drop(lock);
        tokio::task::yield_now().await;
    }
}
