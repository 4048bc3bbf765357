//! What a data directory stores about contradictions between its history and that of other members (R5).
//!
//! | record | meaning | ends |
//! |---|---|---|
//! | `is_distrusted` | the log may lack acknowledged entries, so the node is a recovering voter | when it has caught up |
//! | `contradiction` | the node cannot continue, and does not start | with `quorate recover` |
//! | `stopped_members` | other members that cannot continue | when they are removed, or run on another copy |

use std::collections::BTreeMap;
use std::io;
use std::sync::atomic::Ordering;
use std::time::Duration;

use quorate_env::Instant;
use quorate_inject::inject;
use serde::{Deserialize, Serialize};

use super::{Identity, IdentityFile, RunId};
use crate::types::NodeId;

/// A data directory remembers this many of its runs.
const RUNS_MAX: usize = 64;
/// A conflict that has not recurred for this long is no longer reported.
const OPEN_CONFLICT_AGE_MAX: Duration = Duration::from_secs(3);

/// The recent runs of a data directory. Unlike its start count, they do not repeat after a rollback.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct RunHistory {
    /// The start count of the newest run.
    start: u64,
    /// The lower half of each run's nonce, newest first.
    nonces: Vec<u32>,
}

impl RunHistory {
    /// Adds the current run.
    pub(super) fn push(&mut self, (start, nonce): RunId) {
        // A nonce's place in the list gives its start count, so the list must have no gap.
        if start != self.start + 1 {
            self.nonces.clear();
        }
        inject!(RestartForgetsRefusal => self.nonces.clear());

        self.start = start;
        self.nonces.insert(0, nonce as u32);
        self.nonces.truncate(RUNS_MAX);
        debug_assert!(!self.lacks((start, nonce)), "a node never takes its own run for that of a copy");
    }

    /// How many of the latest runs it has, without a gap. Earlier releases keep no history, so none of these
    /// runs was theirs.
    pub(crate) fn length(&self) -> u64 {
        self.nonces.len() as u64
    }

    /// Whether the run has certainly happened on another copy of the directory.
    pub(crate) fn lacks(&self, (start, nonce): RunId) -> bool {
        match self.start.checked_sub(start) {
            // The directory has not reached that start count.
            None => true,
            // A run that is older than the list proves nothing.
            Some(age) => self.nonces.get(age as usize).is_some_and(|own| *own != nonce as u32),
        }
    }
}

/// Why a node cannot continue.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) enum Cause {
    /// A member knows a run that the data directory lacks.
    OlderCopy,
    /// A log of the node differs from that of the cluster at this entry.
    OtherHistory { shard: u32, index: u64 },
}

impl Cause {
    pub(crate) fn describe(self) -> String {
        match self {
            Self::OlderCopy => {
                "its data directory is an older copy, which lacks a start that the cluster has seen"
                    .to_owned()
            }
            Self::OtherHistory { shard, index } => format!(
                "its log {shard} has another history than the cluster at entry {index}, because a data \
                 directory was restored from an older copy"
            ),
        }
    }

    /// The cause and the remedy, for the operator.
    fn explain(self, id: NodeId) -> String {
        let cause = self.describe();
        format!(
            "node {id} has stopped: {cause}. Keep its data directory, which may have the only copy of \
             acknowledged writes. If the cluster serves all its keys, run QUORATE NODE REMOVE {id} and start \
             the node with --join on an empty directory. Otherwise follow the runbook \"Volume restore\""
        )
    }
}

fn open_conflict_warning(own: NodeId, other: NodeId) -> String {
    format!(
        "nodes {own} and {other} have different histories, because a data directory was restored from an \
         older copy. Both may have acknowledged writes. Start all voters. If the cluster then has no leader, \
         follow the runbook \"Volume restore\""
    )
}

/// The stored reason why a node does not start.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Contradiction {
    pub(crate) cause: Cause,
    /// The last entry of log 0 that the cluster has too, if that is known, and until the writes after it are
    /// listed.
    pub(crate) common: Option<u64>,
    /// The bus addresses of the members of the other history, which this node's log may not list.
    pub(crate) addresses: Vec<String>,
}

/// The error of a node whose history contradicts that of its cluster.
#[derive(Debug)]
pub struct Contradicted {
    message: String,
    /// Whether the node has yet to list its writes and to inform the other members, which its next start
    /// does.
    pub needs_restart: bool,
}

impl Contradicted {
    pub(crate) fn error(id: NodeId, cause: Cause, needs_restart: bool) -> io::Error {
        io::Error::new(io::ErrorKind::PermissionDenied, Self { message: cause.explain(id), needs_restart })
    }

    /// The contradiction that an error wraps, if any.
    #[must_use]
    pub fn of(error: &io::Error) -> Option<&Self> {
        error.get_ref()?.downcast_ref()
    }
}

impl std::fmt::Display for Contradicted {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str(&self.message)
    }
}

impl std::error::Error for Contradicted {}

impl Identity {
    pub(crate) fn run_history(&self) -> RunHistory {
        self.stored().runs.clone()
    }

    /// The runs of a member that this node has admitted or read from the replicated record.
    pub(crate) fn known_runs(&self, id: NodeId) -> Vec<RunId> {
        let known = self.known();
        [&known.starts, &known.stored, &known.seen]
            .into_iter()
            .filter_map(|runs| runs.get(&id).copied())
            .collect()
    }

    /// The incarnation of a member.
    pub(crate) fn incarnation_of(&self, id: NodeId) -> Option<u64> {
        self.known().members.get(&id).map(|member| member.incarnation)
    }

    /// Whether a node has been a member, and no longer is.
    pub(crate) fn was_removed(&self, id: NodeId) -> bool {
        let known = self.known();
        let was_member =
            known.former.contains(&id) || known.starts.contains_key(&id) || known.stored.contains_key(&id);
        was_member && !known.members.contains_key(&id)
    }

    pub(crate) fn member_addresses(&self) -> Vec<String> {
        self.known().members.values().map(|member| member.bus.clone()).collect()
    }

    /// Whether a member has reported that the log lacks acknowledged entries, and this node has not caught up
    /// since.
    pub fn is_distrusted(&self) -> bool {
        self.stored().is_distrusted
    }

    /// Stores whether the log may lack acknowledged entries. Blocks, unless nothing changes.
    pub(crate) fn store_distrust(&self, is_distrusted: bool) {
        self.update(|file| file.is_distrusted = is_distrusted);
    }

    pub(crate) fn contradiction(&self) -> Option<Contradiction> {
        self.stored().contradiction.clone()
    }

    /// Stores that this node cannot continue, which ends its Raft connections. Returns the error to stop
    /// with.
    pub(crate) fn store_contradiction(&self, contradiction: Contradiction) -> io::Error {
        let error = Contradicted::error(self.node_id(), contradiction.cause, true);
        // A contradiction that is stored already stays.
        self.update(|file| _ = file.contradiction.get_or_insert(contradiction));
        error
    }

    /// Stores that the writes which only this node has are listed.
    pub(crate) fn mark_writes_listed(&self) {
        self.update(|file| {
            if let Some(contradiction) = &mut file.contradiction {
                contradiction.common = None;
            }
        });
    }

    /// The members that have reported that they cannot continue.
    pub(crate) fn stopped_members(&self) -> BTreeMap<NodeId, Cause> {
        let mut stopped = self.stored().stopped_members.clone();
        stopped.retain(|id, _| self.incarnation_of(*id).is_some());
        stopped
    }

    /// The IDs of the members that have reported that they cannot continue.
    pub fn stopped_member_ids(&self) -> Vec<NodeId> {
        self.stopped_members().into_keys().collect()
    }

    /// Stores why a member has stopped, or that it runs.
    pub(crate) fn store_stopped_member(&self, id: NodeId, cause: Option<Cause>) {
        let mut stopped = self.stopped_members();
        match cause {
            Some(cause) => {
                let is_new = stopped.insert(id, cause).is_none();
                if is_new {
                    tracing::error!("{}", cause.explain(id));
                }
            }
            None => _ = stopped.remove(&id),
        }
        self.update(|file| file.stopped_members = stopped);
    }

    /// Notes that a member has another history, and that this node continues.
    pub(crate) fn note_open_conflict(&self, id: NodeId) {
        if self.incarnation_of(id).is_none() {
            return;
        }

        let is_new = self.known().open_conflicts.insert(id, Instant::now()).is_none();
        if is_new {
            tracing::error!("{}", open_conflict_warning(self.node_id(), id));
        }
    }

    /// Makes the runs of a recovered data directory follow the last one that its own log records, which it
    /// may lack. Blocks.
    pub(crate) fn continue_after_start(&self, recorded: u64) -> io::Result<()> {
        let mut stored = self.stored();
        stored.start = stored.start.max(recorded);
        stored.runs = RunHistory::default();
        stored.save(&self.env, &self.path)
    }

    /// A warning for each member that cannot continue, or has another history, and for each stored loss.
    #[must_use]
    pub fn contradiction_warnings(&self) -> Vec<String> {
        let stopped = self.stopped_members();
        let mut open = self.known().open_conflicts.clone();
        open.retain(|id, seen| {
            seen.elapsed() < OPEN_CONFLICT_AGE_MAX
                && !stopped.contains_key(id)
                && self.incarnation_of(*id).is_some()
        });

        let open = open.into_keys().map(|id| open_conflict_warning(self.node_id(), id));
        stopped
            .into_iter()
            .map(|(id, cause)| cause.explain(id))
            .chain(open)
            .chain(self.loss_warnings())
            .collect()
    }

    /// Changes the identity. The change holds for this run even if the disk fails. Blocks, unless nothing
    /// changes.
    fn update(&self, change: impl FnOnce(&mut IdentityFile)) {
        let mut stored = self.stored();
        let before = stored.clone();
        change(&mut stored);
        if *stored == before {
            return;
        }

        self.bus_cluster.store(stored.bus_cluster(), Ordering::SeqCst);
        if let Err(error) = stored.save(&self.env, &self.path) {
            tracing::error!(%error, "cannot store the identity of this node");
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_copy_does_not_outgrow_the_run_that_it_lacks() {
        let mut copy = RunHistory::default();
        copy.push((1, 11));
        for start in 2..=RUNS_MAX as u64 {
            assert!(copy.lacks((2, 99)) && !copy.lacks((1, 11)));
            copy.push((start, start));
        }
    }

    #[test]
    fn the_runs_of_an_older_binary_are_not_missed() {
        let mut upgraded = RunHistory::default();
        upgraded.push((1, 11));
        upgraded.push((5, 55));
        assert!(!upgraded.lacks((4, 44)) && upgraded.lacks((5, 56)));
    }
}
