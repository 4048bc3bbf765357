//! What a replica reports about itself, for INFO and the metrics.

use std::time::Duration;

use super::Replica;
use crate::histogram::Histogram;
use crate::types::NodeId;

/// The latencies of this node's commands, from arrival to reply.
#[derive(Default)]
pub(super) struct Latencies {
    pub(super) writes: Histogram,
    pub(super) reads: Histogram,
}

/// Counters of a replica, for INFO.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct Stats {
    /// Entries applied since startup.
    pub entries: u64,
    /// Write commands executed for this node's clients.
    pub writes: u64,
    /// Reads executed.
    pub reads: u64,
    /// Snapshots written.
    pub snapshots: u64,
    /// Snapshots installed from a leader.
    pub installs: u64,
    /// Commands that failed with NOQUORUM or HELD.
    pub not_applied: u64,
    /// Commands that failed with UNKNOWN.
    pub unknown: u64,
    /// Commands that failed with OVERLOADED.
    pub overloaded: u64,
    /// Leader changes.
    pub leader_changes: u64,
    /// Commands that were executed in parallel with others.
    pub parallel: u64,
}

impl std::ops::Add for Stats {
    type Output = Self;

    /// Sums the counters of two shards.
    fn add(self, other: Self) -> Self {
        Self {
            entries: self.entries + other.entries,
            writes: self.writes + other.writes,
            reads: self.reads + other.reads,
            snapshots: self.snapshots + other.snapshots,
            installs: self.installs + other.installs,
            not_applied: self.not_applied + other.not_applied,
            unknown: self.unknown + other.unknown,
            overloaded: self.overloaded + other.overloaded,
            leader_changes: self.leader_changes + other.leader_changes,
            parallel: self.parallel + other.parallel,
        }
    }
}

impl Replica {
    /// The counters since startup.
    #[must_use]
    pub fn stats(&self) -> Stats {
        self.shared.inner.borrow().stats + Stats { reads: self.shared.read_now.get(), ..Stats::default() }
    }

    /// How long a restart would take to replay the log after the last snapshot.
    #[must_use]
    pub fn replay_time(&self) -> Duration {
        self.shared.inner.borrow().growth.unsaved.time
    }

    /// The latest applied timestamp from before this node started, in Unix milliseconds, or 0 if there is
    /// none.
    #[must_use]
    pub fn time_before_start(&self) -> u64 {
        self.shared.inner.borrow().time_before_start
    }

    /// The latencies of this node's writes and reads, from arrival to reply.
    #[must_use]
    pub fn latencies(&self) -> (Histogram, Histogram) {
        let Latencies { writes, reads } = &self.shared.inner.borrow().latencies;
        (writes.clone(), reads.clone())
    }

    /// On the leader: the follower that holds back log compaction, and the bytes of log kept for it.
    #[must_use]
    pub fn log_kept(&self) -> Option<(NodeId, u64)> {
        self.shared.inner.borrow().log_kept
    }

    /// The size of the pending writes, in bytes.
    #[must_use]
    pub fn pending_bytes(&self) -> usize {
        self.shared.inner.borrow().outbox.bytes()
    }

    /// When this node last finished a snapshot, or else when it started, in Unix milliseconds.
    #[must_use]
    pub fn last_snapshot_ms(&self) -> u64 {
        self.shared.inner.borrow().last_snapshot_ms
    }

    /// How long the last snapshot since the start of this node has taken.
    #[must_use]
    pub fn last_snapshot_duration(&self) -> Option<Duration> {
        self.shared.inner.borrow().snapshot_times.last
    }

    /// How long the snapshot in progress has taken so far.
    #[must_use]
    pub fn current_snapshot_duration(&self) -> Option<Duration> {
        let began = self.shared.inner.borrow().snapshot_times.began;
        began.filter(|_| self.snapshots_in_progress() > 0).map(|began| began.elapsed())
    }

    /// The size of the last snapshot.
    #[must_use]
    pub fn snapshot_bytes(&self) -> u64 {
        self.shared.inner.borrow().growth.last_snapshot_bytes
    }

    /// The number of writes that have changed data since this node's last snapshot.
    #[must_use]
    pub fn changes_since_snapshot(&self) -> u64 {
        let inner = self.shared.inner.borrow();
        inner.keyspace.version().saturating_sub(inner.saved_version)
    }

    /// Whether a snapshot scan is running. False during the final fsync.
    #[must_use]
    pub fn is_snapshotting(&self) -> bool {
        self.shared.inner.borrow().snapshot_in_progress.is_some()
    }

    /// The number of snapshots that are being written or fsynced.
    #[must_use]
    pub fn snapshots_in_progress(&self) -> u64 {
        let inner = self.shared.inner.borrow();
        u64::from(inner.snapshot_in_progress.is_some()) + inner.syncing
    }
}
