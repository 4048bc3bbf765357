//! Forces new voters on a running shard that has lost its majority (R145).
//!
//! The most recent surviving copy gets a membership entry in the term of the new timeline, as if a leader had
//! sent it. That copy then wins an ordinary election, and the other survivors follow it.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use openraft::EntryPayload;
use openraft::async_runtime::watch::WatchReceiver;
use openraft::raft::AppendEntriesRequest;

use super::Raft;
use super::consensus::Consensus;
use super::recovering_voter::{LogTrust, log_status};
use crate::transport::messages::{ForcedVoters, LogStatus, Request, Response};
use crate::types::{Entry, Member, Membership, NodeId, Vote, log_id, shared_members, term_of};

const STATUS_TIMEOUT: Duration = Duration::from_secs(1);
const FORCE_TIMEOUT: Duration = Duration::from_secs(10);
/// The cluster version whose binaries answer [`Request::LastPurged`].
const LAST_PURGED_SINCE_LEVEL: u16 = 9;

/// What a reachable node has of a shard.
#[derive(Debug, Clone)]
pub struct SurvivingCopy {
    /// The node.
    pub node: NodeId,
    /// The term and the index of its last entry.
    pub last: (u64, u64),
    /// Whether it has the shard's keys.
    pub has_data: bool,
    /// Whether its log has every entry that it acknowledged.
    pub is_trusted: bool,
    /// The highest index that it has stored or has heard of.
    pub seen: u64,
    /// The voters in its log; two sets during a change.
    pub voters: Vec<BTreeSet<NodeId>>,
    /// Whether it is loading a snapshot, which may change `has_data`.
    pub is_loading: bool,
    pub(super) term: u64,
    /// The term and the index of the last entry that a witness has purged. `None` for other nodes, and for
    /// older releases.
    purged: Option<(u64, u64)>,
}

impl SurvivingCopy {
    /// Whether this node can certainly bring `other` up to its own last entry. A witness has no snapshot to
    /// send, only its log.
    #[must_use]
    pub fn can_update(&self, other: &Self) -> bool {
        let (purged_term, purged_index) = self.purged.unwrap_or(self.last);
        let (other_term, other_index) = other.last;
        self.has_data || (other_term >= purged_term && other_index >= purged_index)
    }
}

/// The term and the index of the last entry that log compaction has removed.
pub(super) fn last_purged(raft: &Raft) -> (u64, u64) {
    raft.metrics().borrow_watched().purged.map_or((0, 0), |id| (term_of(&id), id.index))
}

impl Consensus {
    /// Asks a node what it has of this shard. Returns `None` if it does not respond.
    pub async fn surviving_copy(&self, node: NodeId) -> Option<SurvivingCopy> {
        let log = self.log_status_of(node).await?;
        let copy = if node == self.identity.node_id() {
            self.host_state.status(&self.raft)
        } else {
            self.copy_status_of(node).await?
        };
        let (last_term, last_index) = log.last.map_or((0, 0), |id| (term_of(&id), id.index));

        Some(SurvivingCopy {
            node,
            last: (last_term, last_index),
            has_data: !copy.is_metadata_only,
            is_trusted: log.doubts.is_trusted(),
            // A non-hosting node may have heard of entries beyond its log.
            seen: self.probe(node).await.ok()?.applied.max(last_index),
            voters: log.voters,
            is_loading: copy.is_loading,
            term: log.term,
            purged: if self.view().is_witness(node) { self.last_purged_on(node).await } else { None },
        })
    }

    async fn log_status_of(&self, node: NodeId) -> Option<LogStatus> {
        if node == self.identity.node_id() {
            return log_status(&self.raft, self.identity.run(), &self.trust).await;
        }
        match self.call(node, Request::LogStatus, STATUS_TIMEOUT).await {
            Ok(Response::LogStatus(status)) => Some(status),
            _ => None,
        }
    }

    async fn last_purged_on(&self, node: NodeId) -> Option<(u64, u64)> {
        if node == self.identity.node_id() {
            return Some(last_purged(&self.raft));
        }
        if self.identity.max_level_of(node) < LAST_PURGED_SINCE_LEVEL {
            return None;
        }
        match self.call(node, Request::LastPurged, STATUS_TIMEOUT).await {
            Ok(Response::LastPurged(purged)) => Some(purged),
            _ => None,
        }
    }

    /// Makes `voters` the shard's voters, and removes the `lost` members. The log of `best`, which must be
    /// among the voters, continues.
    pub async fn force_voters(
        &self,
        best: &SurvivingCopy,
        survivors: &[SurvivingCopy],
        voters: BTreeMap<NodeId, Member>,
        lost: Vec<NodeId>,
    ) -> Result<(), String> {
        // Every survivor must accept the term, and no entry of it may exist yet.
        let term = survivors.iter().map(|copy| copy.term + 1).fold(self.identity.timeline().term, u64::max);
        let seen = survivors.iter().map(|copy| copy.seen).max().unwrap_or(0);
        let request = ForcedVoters { after: best.last, term, seen, voters, lost };

        if best.node == self.identity.node_id() {
            return force(&self.raft, &self.trust, request).await;
        }
        match self.call(best.node, Request::Force(request), FORCE_TIMEOUT).await {
            Ok(Response::Done(_)) => Ok(()),
            Ok(Response::Failed(why)) => Err(why),
            _ => Err(format!("node {} does not respond", best.node)),
        }
    }
}

/// Appends the forced membership to this node's log, and starts an election.
pub(super) async fn force(raft: &Raft, trust: &LogTrust, request: ForcedVoters) -> Result<(), String> {
    let ForcedVoters { after: (after_term, after_index), term, seen, voters, lost } = request;
    let membership = forced_membership(raft, voters, &lost)?;

    // The caller has chosen this copy by its last entry.
    let prev_log_id = Some(log_id(after_term, after_index));
    if raft.with_raft_state(|state| state.log_ids.last().copied()).await.ok() != Some(prev_log_id) {
        return Err("its log has changed meanwhile".to_owned());
    }

    // Blank entries take the place of the lost ones, so that no node sees the log's index decrease.
    let blanks = (after_index + 1..=seen)
        .map(|index| Entry { log_id: log_id(term, index), payload: EntryPayload::Blank });
    let last = Entry { log_id: log_id(term, seen + 1), payload: EntryPayload::Membership(membership) };
    let request = AppendEntriesRequest {
        vote: Vote::new_committed(term, lost.first().copied().unwrap_or(0)),
        prev_log_id,
        entries: blanks.chain([last]).collect(),
        leader_commit: None,
    };
    if raft.append_entries(request).await.map_err(|e| e.to_string())?.is_err() {
        return Err("its term has changed meanwhile".to_owned());
    }
    tracing::warn!(after = after_index, term, "forced recovery: the shard continues from this node's log");

    // This log defines the history from here on, so it lacks nothing.
    trust.mark_trusted();
    raft.runtime_config().elect(true);
    raft.trigger().elect(false).await.map_err(|e| e.to_string())
}

/// This node's last membership with these voters, and without the `lost` members.
fn forced_membership(
    raft: &Raft,
    voters: BTreeMap<NodeId, Member>,
    lost: &[NodeId],
) -> Result<Membership, String> {
    let old = raft.metrics().borrow_watched().membership_config.clone();
    let survivors = old.membership().nodes().filter(|(id, _)| !lost.contains(id));
    let members: BTreeMap<_, _> =
        survivors.map(|(id, member)| (*id, member.clone())).chain(shared_members(voters.clone())).collect();
    Membership::new(vec![voters.into_keys().collect()], members).map_err(str::to_owned)
}
