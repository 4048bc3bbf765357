//! The Raft state of a shard, as this node sees it.

use std::collections::BTreeMap;
use std::time::Duration;

use openraft::async_runtime::watch::WatchReceiver;
use openraft::{RaftMetrics, ServerState};
use quorate_env::Instant;

use super::Consensus;
use crate::types::{Member, NodeId, Role, TypeConfig, members_of};

/// The Raft state of a shard, as this node sees it.
#[derive(Debug, Clone, Default, serde::Serialize, serde::Deserialize)]
pub struct RaftView {
    /// The current term.
    pub term: u64,
    /// The leader, if known.
    pub leader: Option<NodeId>,
    /// Whether this node is the leader.
    pub is_leader: bool,
    /// The voters.
    pub voters: Vec<NodeId>,
    /// All members.
    pub members: BTreeMap<NodeId, Member>,
    /// On the leader: each member's match index, the last entry that it has stored durably.
    pub matched: BTreeMap<NodeId, u64>,
    /// The last log index.
    pub last: u64,
    /// The commit index, as far as this node knows.
    pub committed: u64,
    /// Whether the membership is a joint configuration.
    pub joint: bool,
    /// The last index removed by log compaction.
    pub purged: u64,
    /// On the leader: milliseconds since a majority last responded.
    pub quorum_ms: Option<u64>,
}

impl RaftView {
    /// Whether a member is a witness.
    #[must_use]
    pub fn is_witness(&self, id: NodeId) -> bool {
        self.members.get(&id).is_some_and(|member| member.role == Role::Witness)
    }

    /// Whether a member belongs to the standby region: all voters are in another one.
    #[must_use]
    pub fn is_standby(&self, id: NodeId) -> bool {
        let region_of = |id: &NodeId| self.members.get(id).map_or("", |member| &member.region);
        let region = region_of(&id);
        !region.is_empty()
            && self.voters.iter().map(region_of).all(|other| !other.is_empty() && other != region)
    }
}

impl Consensus {
    /// The Raft state as this node sees it. A non-hosting node returns the state that the leader last
    /// reported.
    pub fn view(&self) -> RaftView {
        self.host_state.leader_view().unwrap_or_else(|| self.own_view())
    }

    /// The state of this node's own Raft instance, even on a non-hosting node.
    pub(in crate::raft) fn own_view(&self) -> RaftView {
        let metrics = self.raft.metrics();
        let metrics = metrics.borrow_watched();
        let membership = metrics.membership_config.membership();
        let is_leader = metrics.state == ServerState::Leader;
        let quorum_acked = metrics.last_quorum_acked.filter(|_| is_leader);

        RaftView {
            term: metrics.current_term,
            leader: metrics.current_leader,
            is_leader,
            voters: membership.voter_ids().collect(),
            members: members_of(membership),
            matched: matched(&metrics),
            last: metrics.last_log_index.unwrap_or(0),
            committed: metrics.local_committed.as_ref().map_or(0, |id| id.index),
            joint: membership.voter_sets().len() > 1,
            purged: metrics.purged.map_or(0, |id| id.index),
            quorum_ms: quorum_acked
                .map(|at| self.leadership.raft_clock.real(at.0).elapsed().as_millis() as u64),
        }
    }

    /// When this node, as leader, last heard from each member and each non-hosting node.
    pub(crate) fn last_contacts(&self) -> BTreeMap<NodeId, Option<Instant>> {
        let metrics = self.raft.metrics();
        let metrics = metrics.borrow_watched();
        let me = self.identity.node_id();
        let last_contact = |id: NodeId| {
            if id == me {
                return Some(Instant::now());
            }
            let at = metrics.heartbeat.as_ref()?.get(&id).cloned().flatten()?;
            Some(self.leadership.raft_clock.real(at.0))
        };
        let members = metrics.membership_config.membership().nodes().map(|(id, _)| (*id, last_contact(*id)));

        // Every node hosts shard 0. The members come last, so that their contacts replace those of the peers.
        let peers = if self.identity.is_shard_zero() { Vec::new() } else { self.peers.all() };
        let non_hosting = peers.into_iter().map(|id| (id, self.host_state.last_non_hosting_contact(id)));
        non_hosting.chain(members).collect()
    }

    /// Whether this node, as leader, has heard from a member within the given time.
    #[must_use]
    pub fn has_heard(&self, id: NodeId, within: Duration) -> bool {
        self.last_contacts().get(&id).copied().flatten().is_some_and(|at| at.elapsed() <= within)
    }
}

/// Each other member's match index, as the leader knows it.
pub(crate) fn matched(metrics: &RaftMetrics<TypeConfig>) -> BTreeMap<NodeId, u64> {
    let known = metrics.replication.iter().flatten();
    known.map(|(id, last)| (*id, last.as_ref().map_or(0, |last| last.index))).collect()
}
