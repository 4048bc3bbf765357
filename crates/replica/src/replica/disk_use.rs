//! Keeps a replica within its disk: estimates the size of the next snapshot, retries one that has failed, and
//! frees space without one.

#![expect(clippy::disallowed_methods, reason = "the sizes decide only about this node's files (R204)")]

use std::io;
use std::time::Duration;

use quorate_env::Instant;
use quorate_inject::{Bug, inject, is_injected};

use super::{Inner, Replica};
use crate::disk_space::{DiskPressure, DiskVerdict};

/// How often the replica looks for files that it does not need.
const CLEANUP_INTERVAL: Duration = Duration::from_millis(250);
/// By this time after its start, a node knows which log its standby region needs.
const SETTLING_TIME: Duration = Duration::from_secs(5);
/// The first delay after a failed snapshot. It doubles, because each attempt loads the disk.
const RETRY_DELAY_MIN: Duration = Duration::from_secs(2);
/// The longest delay after a failed snapshot.
const RETRY_DELAY_MAX: Duration = Duration::from_secs(600);
/// The keys whose size is counted in each sweep, while that matters.
const COUNTED_KEYS: usize = 4096;

/// What a replica knows about the size of its snapshots, and about the last one that has failed.
pub(super) struct DiskUse {
    /// The estimated size of the next snapshot.
    pub(super) estimate: u64,
    /// The part of the last snapshot that the size of its keys does not explain.
    other_bytes: u64,
    failure: Option<Failure>,
    started: Instant,
    cleaned: Instant,
}

/// The last snapshot has failed.
struct Failure {
    why: String,
    at: Instant,
    /// How long the next attempt waits, unless the conditions improve.
    delay: Duration,
    /// The free space and the estimated size of the snapshot at that time.
    free: u64,
    estimate: u64,
}

impl Failure {
    /// Whether the delay has passed, the disk has clearly more room, or the data has clearly shrunk.
    fn allows_retry(&self, disk: DiskVerdict, estimate: u64) -> bool {
        self.at.elapsed() >= self.delay
            || disk.free_without_unfinished > self.free + self.free / 8 + (1 << 20)
            || estimate < self.estimate - self.estimate / 8
    }
}

impl DiskUse {
    pub(super) fn new() -> Self {
        let now = Instant::now();
        Self { estimate: 0, other_bytes: 0, failure: None, started: now, cleaned: now }
    }
}

impl Inner {
    /// Called after a snapshot of `bytes` was written or loaded.
    pub(super) fn note_snapshot(&mut self, bytes: u64) {
        self.disk_use.other_bytes = bytes.saturating_sub(self.keyspace.approximate_bytes());
        self.disk_use.estimate = bytes;
        self.disk_use.failure = None;
    }

    /// Delays the next snapshot, because one has failed.
    pub(super) fn note_failed_snapshot(&mut self, disk: DiskVerdict, error: &io::Error) {
        let delay = match &self.disk_use.failure {
            Some(before) => (2 * before.delay).clamp(RETRY_DELAY_MIN, RETRY_DELAY_MAX),
            None => RETRY_DELAY_MIN,
        };
        self.disk_use.failure = Some(Failure {
            why: error.to_string(),
            at: Instant::now(),
            delay,
            free: disk.free_without_unfinished,
            estimate: self.disk_use.estimate,
        });
    }

    /// Whether a snapshot has a chance to fit. The estimate may be too high, and a failed attempt does no
    /// harm.
    pub(super) fn may_try_snapshot(&self, disk: DiskVerdict) -> bool {
        let estimate = self.estimate_snapshot(disk);
        let may_fit = disk.space.is_none_or(|space| space.free > estimate / 4);
        may_fit && self.disk_use.failure.as_ref().is_none_or(|failure| failure.allows_retry(disk, estimate))
    }

    /// Whether the last snapshot has failed, and the next one must still wait.
    pub(super) fn is_backing_off(&self, disk: DiskVerdict) -> bool {
        self.disk_use.failure.is_some() && !self.may_try_snapshot(disk)
    }

    /// An upper bound of the size of the next snapshot. It is lowered to the size of the keys, unless the
    /// disk has much more room.
    fn estimate_snapshot(&self, disk: DiskVerdict) -> u64 {
        let at_most = self.growth.last_snapshot_bytes.saturating_add(self.growth.unsaved.added_bytes);
        match self.non_hosting {
            Some(_) => 0,
            None if is_ample(disk, at_most) => at_most,
            None => at_most.min(self.keyspace.approximate_bytes() + self.disk_use.other_bytes),
        }
    }
}

/// Whether `bytes` are a small part of the free space, even if each shard needs as much.
fn is_ample(disk: DiskVerdict, bytes: u64) -> bool {
    const PARTS: u64 = 1024;
    disk.space.is_none_or(|space| bytes < space.free / PARTS && disk.pressure == DiskPressure::None)
}

impl Replica {
    /// Why the last snapshot has failed, if it has.
    #[must_use]
    pub fn snapshot_failure(&self) -> Option<String> {
        self.shared.inner.borrow().disk_use.failure.as_ref().map(|failure| failure.why.clone())
    }

    /// Ends the delay after a failed snapshot, because an operator asks for one.
    pub fn allow_snapshot_retry(&self) {
        if let Some(failure) = &mut self.shared.inner.borrow_mut().disk_use.failure {
            failure.delay = Duration::ZERO;
        }
    }

    /// Reserves room for the next snapshot, and removes what this replica does not need. Called in each
    /// sweep.
    pub(super) fn manage_disk(&self, inner: &mut Inner) {
        if inner.disk_use.cleaned.elapsed() < CLEANUP_INTERVAL {
            return;
        }
        inner.disk_use.cleaned = Instant::now();

        let consensus = &self.shared.consensus;
        let disk = consensus.local_disk().verdict();
        if disk.pressure > DiskPressure::None {
            // A sample misses a few large values among many small ones.
            let _has_more = inner.keyspace.count_bytes_slice(COUNTED_KEYS);
        }
        inner.disk_use.estimate = inner.estimate_snapshot(disk);
        let reserved = if is_injected(Bug::NoRoomKeptForSnapshot) { 0 } else { inner.disk_use.estimate };
        consensus.local_disk().set_estimate(inner.shard, reserved);

        self.free_disk_space(inner, disk);
    }

    /// Purges log that an existing snapshot covers, and removes old snapshots.
    fn free_disk_space(&self, inner: &mut Inner, disk: DiskVerdict) {
        inject!(OnlySnapshotFreesDisk => return);
        // A witness first asks the data voters what they have.
        if inner.is_witness || inner.non_hosting.is_some() {
            return;
        }

        let consensus = &self.shared.consensus;
        let is_settled =
            inner.disk_use.started.elapsed() >= SETTLING_TIME || disk.pressure == DiskPressure::Severe;
        if !is_settled || inner.snapshots.delays_compaction() || consensus.discards().is_holding() {
            return;
        }

        let log = consensus.log.state(consensus.shard());
        let has_covered_log = log.purged.map_or(0, |(index, _)| index) < inner.growth.covered;
        // The purge after a snapshot may have been cut off by a restart, or limited for backups or a standby
        // region.
        let unsaved_bytes = inner.growth.total - inner.growth.at_snapshot;
        let is_too_long = log.bytes / 2 > unsaved_bytes.saturating_add(inner.tail_bytes()).max(1 << 20);
        if has_covered_log && (is_too_long || disk.pressure > DiskPressure::None) {
            self.purge_up_to(inner, inner.growth.covered, false);
        }
        if disk.pressure > DiskPressure::None {
            inner.snapshots.remove_old();
        }
    }
}
