//! Free disk space. A node exits if its log cannot grow (R7), and the disks of a cluster fill up together. So
//! each node reports its free space, and client writes are refused while there is still space for the
//! cluster's own entries.

use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use quorate_env::clock;
use quorate_inject::{Bug, is_injected};
use quorate_log::{Appends, LogRoom};
use serde::{Deserialize, Serialize};

/// The cluster version from which nodes answer requests for their free space (R86).
pub(crate) const SINCE_LEVEL: u16 = 6;
/// The same for their segment size.
pub(crate) const SEGMENT_SINCE_LEVEL: u16 = 9;
/// How often a paused replication connection checks whether it may resume.
const POLL_INTERVAL: Duration = Duration::from_millis(100);

/// A snapshot of this size is tried unless accepted entries need the space. It may be that of a witness, or
/// replace a large one.
const SMALL_SNAPSHOT_BYTES: u64 = 64 << 10;

/// The free space on a node's disk.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct DiskSpace {
    /// Free bytes.
    pub free: u64,
    /// The number of bytes that should stay free.
    pub least: u64,
    /// Free space is below the minimum, or just was and has not risen 12.5 % above it.
    pub is_short: bool,
    /// The size of the node's log segments, if it reports that. The encoding of the other fields is frozen.
    #[serde(skip)]
    pub segment: Option<u64>,
}

impl DiskSpace {
    /// Builds a measurement. `was_short` is the result of the previous one.
    #[must_use]
    pub fn measured(free: u64, least: u64, was_short: bool) -> Self {
        // Hysteresis: otherwise the result would flap with each log segment that is created or removed.
        let enough = if was_short { least.saturating_add(least / 8) } else { least };
        Self { free, least, is_short: free < enough, segment: None }
    }
}

/// How close a disk is to refusing writes. Each level adds to the measures of the one before.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, PartialOrd, Ord)]
pub enum DiskPressure {
    /// There is enough space.
    #[default]
    None,
    /// The node keeps only its newest snapshot, no log that it covers, and no spare segments. It takes
    /// snapshots sooner.
    Moderate,
    /// The node also retains no log for backups or for a standby region.
    Severe,
}

/// What a node does about its free space.
#[derive(Debug, Clone, Copy, Default)]
pub struct DiskVerdict {
    /// The measurement, or `None` if the disk reports none.
    pub space: Option<DiskSpace>,
    /// The free bytes, and those of unfinished snapshots.
    pub free_without_unfinished: u64,
    /// See the type.
    pub pressure: DiskPressure,
    /// After the next snapshot, the present one would put the disk under pressure.
    pub drops_older_snapshot: bool,
    /// The bytes that snapshots may still write. The rest is left to the log.
    pub for_snapshots: u64,
    /// Under pressure, a snapshot is due after this much log.
    pub log_bytes_max: u64,
    /// The node accepts no entries from its leader, and falls behind.
    pub refuses_entries: bool,
    /// The entries that it may still accept. `None` while it has enough space.
    pub for_entries: Option<EntryRoom>,
}

/// The space that entries and snapshots share until the next check of the disk.
#[derive(Debug, Clone, Copy)]
pub struct EntryRoom {
    /// The free bytes that no snapshot has taken.
    pub free: u64,
    /// The log, as it was before the disk was measured.
    pub log: LogRoom,
}

/// The space that the next snapshots of all shards need.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct SnapshotNeed {
    /// Their estimated size.
    pub bytes: u64,
    /// The part of it that unfinished snapshots have already taken.
    pub written: u64,
    /// The bytes that all snapshots have ever taken.
    pub taken: u64,
}

/// The state of this node's disk, which all shards share.
#[derive(Debug, Default)]
pub(crate) struct LocalDiskSpace(Mutex<State>);

#[derive(Debug, Default)]
struct State {
    verdict: DiskVerdict,
    /// The estimated size of the next snapshot of each shard.
    estimates: BTreeMap<u32, u64>,
    /// The shards that back off after a failed snapshot.
    backing_off: BTreeSet<u32>,
    written: u64,
    taken: u64,
    /// The entries accepted since the last verdict.
    accepted: Appends,
    /// Those accepted in the period before it. They may not have reached the log when the disk was measured.
    accepted_before: Appends,
}

impl State {
    /// Whether the disk has room for the accepted entries, for `entries`, and for `snapshot_bytes` beside
    /// them.
    fn has_room(&self, entries: Appends, snapshot_bytes: u64) -> bool {
        let entries = self.accepted_before.and(self.accepted).and(entries);
        self.verdict
            .for_entries
            .is_none_or(|room| room.log.disk_needed(entries) + snapshot_bytes <= room.free)
    }

    /// Whether accepted entries may still make the log allocate a segment.
    fn has_promised_space(&self) -> bool {
        let entries = self.accepted_before.and(self.accepted);
        entries != Appends::default()
            && self.verdict.for_entries.is_some_and(|room| room.log.disk_needed(entries) > 0)
    }

    fn take_for_entries(&mut self, entries: Appends) -> bool {
        let fits = self.has_room(entries, 0);
        if fits {
            self.accepted = self.accepted.and(entries);
        }
        fits
    }
}

impl LocalDiskSpace {
    fn state(&self) -> MutexGuard<'_, State> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }

    pub(crate) fn get(&self) -> Option<DiskSpace> {
        self.verdict().space
    }

    pub(crate) fn verdict(&self) -> DiskVerdict {
        self.state().verdict
    }

    pub(crate) fn set(&self, verdict: DiskVerdict) {
        let mut state = self.state();
        state.verdict = verdict;
        state.accepted_before = std::mem::take(&mut state.accepted);
    }

    pub(crate) fn set_estimate(&self, shard: u32, bytes: u64) {
        self.state().estimates.insert(shard, bytes);
    }

    pub(crate) fn set_backing_off(&self, shard: u32, is_backing_off: bool) {
        let shards = &mut self.state().backing_off;
        if is_backing_off {
            shards.insert(shard);
        } else {
            shards.remove(&shard);
        }
    }

    /// Whether the last snapshot of a shard has failed, and the next one must still wait.
    pub(crate) fn is_backing_off(&self, shard: u32) -> bool {
        self.state().backing_off.contains(&shard)
    }

    pub(crate) fn snapshot_need(&self) -> SnapshotNeed {
        let state = self.state();
        SnapshotNeed { bytes: state.estimates.values().sum(), written: state.written, taken: state.taken }
    }

    /// Whether the next snapshot of a shard may start. While the disk is short, it must fit into the reserve.
    pub(crate) fn has_room_for_snapshot(&self, shard: u32) -> bool {
        let state = self.state();
        let is_short = state.verdict.space.is_some_and(|space| space.is_short);
        let estimate = state.estimates.get(&shard).copied().unwrap_or(0);
        !is_short || estimate < state.verdict.for_snapshots.saturating_add(state.written)
    }

    /// Waits until this node may accept entries from its leader.
    pub(crate) async fn wait_for_space(&self) {
        while self.verdict().refuses_entries {
            clock::sleep(POLL_INTERVAL).await;
        }
    }

    /// Waits until the log has room for `count` entries from the leader, which take `bytes` in their message.
    ///
    /// Fails if the next checks of the disk find none. The caller then drops the message and its connection,
    /// because the leader sends it again.
    pub(crate) async fn take_for_entries(&self, count: u64, bytes: u64) -> io::Result<()> {
        const ATTEMPTS: u32 = 10;
        let try_take = || self.state().take_for_entries(Appends::new(count, bytes));
        for _ in 0..ATTEMPTS {
            if count == 0 || try_take() || is_injected(Bug::BacklogFillsDisk) {
                return Ok(());
            }
            clock::sleep(POLL_INTERVAL).await;
        }
        Err(io::Error::new(io::ErrorKind::StorageFull, "the disk has no room for the leader's entries"))
    }
}

/// The space that one unfinished snapshot has taken.
pub(crate) struct SnapshotSpace {
    disk: Arc<LocalDiskSpace>,
    bytes: u64,
}

impl SnapshotSpace {
    pub(crate) fn new(disk: Arc<LocalDiskSpace>) -> Self {
        Self { disk, bytes: 0 }
    }

    /// Takes more space. Returns false if the log would be left without room, which would stop the node.
    pub(crate) fn take(&mut self, bytes: u64) -> bool {
        let mut state = self.disk.state();
        let total = self.bytes + bytes;
        let leaves_room = state.has_room(Appends::default(), bytes);
        let fits = if total <= SMALL_SNAPSHOT_BYTES {
            leaves_room || !state.has_promised_space()
        } else {
            leaves_room && (bytes <= state.verdict.for_snapshots || state.verdict.space.is_none())
        };
        if !fits && !is_injected(Bug::SnapshotFillsDisk) {
            return false;
        }
        state.verdict.for_snapshots = state.verdict.for_snapshots.saturating_sub(bytes);
        if let Some(room) = &mut state.verdict.for_entries {
            room.free = room.free.saturating_sub(bytes);
        }
        state.written += bytes;
        state.taken += bytes;
        self.bytes = total;
        true
    }
}

impl Drop for SnapshotSpace {
    fn drop(&mut self) {
        self.disk.state().written -= self.bytes;
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const MB: u64 = 1 << 20;

    /// Reports `free` bytes, and an empty segment of 1 MB.
    fn measure(disk: &LocalDiskSpace, free: u64) {
        disk.set(DiskVerdict {
            space: Some(DiskSpace::measured(free, u64::MAX, false)),
            for_snapshots: free.saturating_sub(MB + MB / 4),
            for_entries: Some(EntryRoom { free, log: LogRoom::empty(MB) }),
            ..DiskVerdict::default()
        });
    }

    fn accepts(disk: &LocalDiskSpace, bytes: u64) -> bool {
        disk.state().take_for_entries(Appends::new(1, bytes))
    }

    #[test]
    fn entries_and_snapshots_do_not_get_the_same_bytes() {
        let disk = Arc::new(LocalDiskSpace::default());
        measure(&disk, 24 * MB);
        let mut snapshot = SnapshotSpace::new(disk.clone());
        assert!(snapshot.take(10 * MB));
        assert!(!accepts(&disk, 12 * MB) && accepts(&disk, 8 * MB));
        assert!(!snapshot.take(5 * MB) && snapshot.take(3 * MB));
    }

    #[test]
    fn a_short_disk_has_room_for_a_snapshot_that_fits_into_its_reserve() {
        let disk = LocalDiskSpace::default();
        measure(&disk, 24 * MB);
        disk.set_estimate(1, 20 * MB);
        disk.set_estimate(2, 23 * MB);
        assert!(disk.has_room_for_snapshot(1) && !disk.has_room_for_snapshot(2));
    }

    #[test]
    fn a_small_snapshot_yields_only_to_accepted_entries() {
        let disk = Arc::new(LocalDiskSpace::default());
        measure(&disk, 0);
        assert!(accepts(&disk, 1000) && SnapshotSpace::new(disk.clone()).take(1000));
        measure(&disk, MB);
        assert!(accepts(&disk, MB / 2) && !SnapshotSpace::new(disk).take(1000));
    }

    #[test]
    fn an_entry_keeps_its_space_until_it_is_in_the_log() {
        let disk = LocalDiskSpace::default();
        measure(&disk, 300 * MB);
        assert!(accepts(&disk, 1000) && accepts(&disk, 200 * MB) && !accepts(&disk, 200 * MB));
        measure(&disk, 300 * MB);
        assert!(!accepts(&disk, 200 * MB) && accepts(&disk, 1000));
    }

    #[tokio::test]
    async fn entries_do_not_wait_for_room_for_good() {
        let disk = LocalDiskSpace::default();
        measure(&disk, 0);
        assert!(disk.take_for_entries(0, MB).await.is_ok(), "a heartbeat");
        assert!(disk.take_for_entries(1, MB).await.is_err());
    }

    #[test]
    fn low_disk_space_has_hysteresis() {
        let at = |free, was_short| DiskSpace::measured(free, 800, was_short);
        assert!(!at(800, false).is_short && at(799, false).is_short);
        assert!(at(899, true).is_short && !at(900, true).is_short);
        assert!(!DiskSpace::measured(0, 0, true).is_short, "no minimum");
    }
}
