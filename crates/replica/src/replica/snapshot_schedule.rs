//! Decides when a replica starts a snapshot. Voters take turns with large ones, so that a majority stays at
//! full speed.

use std::time::Duration;

use futures_util::future::join_all;
use quorate_inject::{Bug, inject, is_injected};

use super::{Inner, Replica};
use crate::disk_space::{DiskPressure, DiskVerdict};
use crate::raft::consensus::Consensus;
use crate::transport::messages::{Request, Response, SnapshotPhase};
use crate::types::NodeId;

/// The log growth that triggers a snapshot on a witness, or on a node that is low on disk space.
const SHORT_SNAPSHOT_LOG_BYTES: u64 = 8 << 20;
/// A snapshot that is due after less log than this is too brief for turns.
const TURN_BYTES_MIN: u64 = 32 << 20;
/// The first cluster version whose binaries report their phase.
const SINCE_LEVEL: u16 = 8;
/// A voter that does not respond within this time counts as idle.
const REQUEST_TIMEOUT: Duration = Duration::from_millis(500);

/// Whether a snapshot may wait for its turn. The log has `grown` by this many bytes, of which `due` trigger a
/// snapshot.
fn may_wait(grown: u64, due: u64, free_bytes: Option<u64>) -> bool {
    // The disk must hold the additional log and the snapshot, with a margin.
    let has_room = free_bytes.is_none_or(|free| free / 8 > due);
    if due < TURN_BYTES_MIN || !has_room {
        return false;
    }

    inject!(SnapshotWaitsForever => return true);
    grown / 2 < due
}

/// Whether another voter goes before this one. Of those that wait, the one with the lowest ID does.
fn goes_first((other, phase): (NodeId, SnapshotPhase), me: NodeId) -> bool {
    phase == SnapshotPhase::Writing || (phase == SnapshotPhase::Waiting && other < me)
}

/// How close the replay after a crash is to `replay-time-max`.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum Urgency {
    None,
    /// It would take half of that. The other half is for the entries that arrive while the snapshot is
    /// written.
    Due,
    /// The snapshot cannot wait for its turn any longer.
    Overdue,
}

impl Inner {
    /// The growth of the log that triggers a snapshot.
    fn log_bytes_due(&self, disk: DiskVerdict) -> u64 {
        let due = self.options.snapshot_log_bytes.max(self.growth.last_snapshot_bytes);
        // A snapshot that is being sent to a follower must not be superseded again and again: see
        // `SnapshotStore::remove_old`.
        let due = if self.snapshots.is_sending() { due.saturating_mul(4) } else { due };
        // A snapshot allows log compaction, which frees disk space.
        let due = if disk.pressure > DiskPressure::None { due.min(disk.log_bytes_max) } else { due };
        let is_short = disk.space.is_some_and(|space| space.is_short);
        if is_short || self.is_witness { due.min(SHORT_SNAPSHOT_LOG_BYTES) } else { due }
    }

    /// Whether the disk needs space, and the next snapshot is estimated much smaller or larger than the last
    /// one. A smaller one frees space, and a large estimate may be wrong.
    fn would_relieve(&self, disk: DiskVerdict) -> bool {
        let change = self.growth.last_snapshot_bytes.abs_diff(self.disk_use.estimate);
        disk.pressure > DiskPressure::None
            && self.keyspace.version() != self.saved_version
            && change > (self.growth.last_snapshot_bytes / 4).max(1 << 20)
    }

    /// How urgently the time of a replay calls for a snapshot.
    fn replay_urgency(&self) -> Urgency {
        let limit = (self.options.limits)().replay_time_max;
        // A snapshot that is being sent to a follower must not be superseded again and again.
        let limit = if self.snapshots.is_sending() { limit * 4 } else { limit };
        match self.growth.unsaved.time {
            time if limit.is_zero() || time < limit / 2 => Urgency::None,
            time if time < limit * 3 / 4 => Urgency::Due,
            _ => Urgency::Overdue,
        }
    }

    /// Whether a snapshot is being written or fsynced.
    fn is_writing_snapshot(&self) -> bool {
        inject!(SnapshotRequestedOnce => return self.snapshot_in_progress.is_some());
        self.snapshot_in_progress.is_some() || self.syncing > 0
    }

    /// Whether this replica may ask openraft for a snapshot that is due.
    fn may_request_snapshot(&self, disk: DiskVerdict) -> bool {
        if is_injected(Bug::SnapshotRequestedOnce) && self.growth.requested {
            return false;
        }
        self.non_hosting.is_none() && self.may_try_snapshot(disk)
    }

    /// Whether a snapshot that is due may wait for those of the other voters.
    fn may_wait_for_turn(&self, grown: u64, due: u64, urgency: Urgency, disk: DiskVerdict) -> bool {
        let is_brief = grown < due && self.growth.last_snapshot_bytes < TURN_BYTES_MIN;
        urgency < Urgency::Overdue
            && !is_brief
            && disk.pressure == DiskPressure::None
            && may_wait(grown, due, disk.space.map(|space| space.free))
    }
}

impl Replica {
    /// Requests a snapshot if one is due. Each sweep repeats that, because openraft ignores a request while
    /// it finishes a snapshot.
    pub(super) fn schedule_snapshot(&self, inner: &mut Inner, has_turn: bool) {
        let consensus = &self.shared.consensus;
        let disk = consensus.local_disk().verdict();
        consensus.local_disk().set_backing_off(consensus.shard().number(), inner.is_backing_off(disk));

        let grown = inner.growth.total - inner.growth.at_snapshot;
        let due = inner.log_bytes_due(disk);
        let urgency = inner.replay_urgency();
        let is_wanted = grown >= due || urgency > Urgency::None || inner.would_relieve(disk);
        let is_due = is_wanted && inner.may_request_snapshot(disk);

        let phase = if inner.is_writing_snapshot() {
            SnapshotPhase::Writing
        } else if !is_due {
            SnapshotPhase::Idle
        } else if !has_turn && inner.may_wait_for_turn(grown, due, urgency, disk) {
            if !std::mem::replace(&mut inner.growth.asks_for_turn, true) {
                tokio::task::spawn_local(self.clone().ask_for_turn());
            }
            SnapshotPhase::Waiting
        } else {
            inner.growth.requested = true;
            consensus.trigger_snapshot();
            SnapshotPhase::Writing
        };
        *consensus.snapshot_phase.lock().expect("not poisoned") = phase;
    }

    /// Starts the snapshot unless another voter goes first. A learner asks no one.
    async fn ask_for_turn(self) {
        let consensus = &self.shared.consensus;
        let me = consensus.identity.node_id();
        let voters = consensus.view().voters;
        let others = voters.iter().filter(|id| **id != me && voters.contains(&me));
        let phases = join_all(others.map(|id| phase_of(consensus, *id))).await;

        let mut inner = self.shared.inner.borrow_mut();
        inner.growth.asks_for_turn = false;
        if has_turn(phases, me) {
            self.schedule_snapshot(&mut inner, true);
        }
    }
}

/// Whether none of the other voters that have reported their phase goes first.
fn has_turn(phases: Vec<Option<(NodeId, SnapshotPhase)>>, me: NodeId) -> bool {
    inject!(SnapshotIgnoresTurn => return true);
    !phases.into_iter().flatten().any(|other| goes_first(other, me))
}

/// Asks a voter whether it writes a snapshot or waits for its turn.
async fn phase_of(consensus: &Consensus, id: NodeId) -> Option<(NodeId, SnapshotPhase)> {
    let limit = consensus.request_timeout(id, REQUEST_TIMEOUT);
    // An older binary would close the connection (R86). After the probe, the version is that of the peer's
    // current process.
    consensus.call(id, Request::Probe, limit).await.ok()?;
    if consensus.identity.max_level_of(id) < SINCE_LEVEL {
        return None;
    }

    match consensus.call(id, Request::SnapshotPhase, limit).await {
        Ok(Response::SnapshotPhase(phase)) => Some((id, phase)),
        _ => None,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const DUE: u64 = 256 << 20;

    #[test]
    fn a_snapshot_waits_only_while_the_log_and_the_disk_allow_it() {
        assert!(may_wait(DUE, DUE, None) && may_wait(2 * DUE - 2, DUE, Some(10 * DUE)));
        assert!(!may_wait(2 * DUE, DUE, None));
        assert!(!may_wait(DUE, DUE, Some(4 * DUE)));
        assert!(!may_wait(SHORT_SNAPSHOT_LOG_BYTES, SHORT_SNAPSHOT_LOG_BYTES, None));
    }

    #[test]
    fn exactly_one_of_two_waiting_voters_goes_first() {
        assert!(goes_first((1, SnapshotPhase::Waiting), 2) && !goes_first((2, SnapshotPhase::Waiting), 1));
        assert!(goes_first((2, SnapshotPhase::Writing), 1) && !goes_first((1, SnapshotPhase::Idle), 2));
    }
}
