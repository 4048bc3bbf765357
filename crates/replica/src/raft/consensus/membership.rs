//! Membership changes and leadership transfer.

use std::io;
use std::time::Duration;

use openraft::async_runtime::watch::WatchReceiver;
use openraft::errors::{ChangeMembershipError, ClientWriteError, InitializeError, RaftError};
use quorate_env::Instant;
use quorate_env::net::BoxFuture;

use super::{Consensus, RaftView};
use crate::types::{Member, Membership, MembershipChange, NodeId, TypeConfig};

/// The error of a membership change that was not started. Retry on the new leader, or on this node a moment
/// later.
pub const NOT_LEADING: &str = "this node does not lead, or has not heard from a majority for a moment";

/// How long a leadership transfer is awaited on a fast network.
const TRANSFER_TIMEOUT: Duration = Duration::from_secs(2);
const TRANSFER_POLL_INTERVAL: Duration = Duration::from_millis(10);

/// The message for a membership change that openraft has refused.
fn refusal(error: RaftError<TypeConfig, ClientWriteError<TypeConfig>>) -> String {
    match error {
        RaftError::APIError(ClientWriteError::ForwardToLeader(_)) => NOT_LEADING.to_owned(),
        // A new leader must commit an entry of its own term first.
        RaftError::APIError(ClientWriteError::ChangeMembershipError(
            ChangeMembershipError::UncommittedLeaderLog(_),
        )) => NOT_LEADING.to_owned(),
        error => error.to_string(),
    }
}

impl Consensus {
    /// Makes this node the only member of a new cluster. Does nothing if it is already a member.
    pub fn bootstrap(&self, member: Member) -> BoxFuture<'_, io::Result<()>> {
        Box::pin(async move {
            let membership = Membership::of_voters([(self.identity.node_id(), member)].into());
            match self.raft.initialize(membership).await {
                Ok(()) | Err(RaftError::APIError(InitializeError::NotAllowed(_))) => Ok(()),
                Err(e) => Err(io::Error::other(e.to_string())),
            }
        })
    }

    /// Adds a learner.
    pub fn add_learner(&self, id: NodeId, member: Member) -> BoxFuture<'_, Result<(), String>> {
        self.change_membership(MembershipChange::AddLearner(id, member))
    }

    /// Changes a member's addresses.
    pub fn set_member(&self, id: NodeId, member: Member) -> BoxFuture<'_, Result<(), String>> {
        self.change_membership(MembershipChange::SetMember(id, member))
    }

    /// Makes `voters` the voters in one joint consensus change. The other members remain as learners.
    pub fn set_voters(&self, voters: Vec<NodeId>) -> BoxFuture<'_, Result<(), String>> {
        self.change_membership(MembershipChange::SetVoters(voters.into_iter().collect()))
    }

    fn change_membership(&self, change: MembershipChange) -> BoxFuture<'_, Result<(), String>> {
        Box::pin(async move { self.raft.change_membership(change, true).await.map(drop).map_err(refusal) })
    }

    /// Completes a joint configuration that an earlier leader left behind. Adding or removing a learner does
    /// not complete it.
    ///
    /// # Errors
    /// If there is no joint configuration, or this node is not the leader.
    pub async fn finish_change(&self) -> Result<(), String> {
        let voter_sets = {
            let metrics = self.raft.metrics();
            let metrics = metrics.borrow_watched();
            metrics.membership_config.membership().voter_sets().clone()
        };
        match &voter_sets[..] {
            [_, .., wanted] => self.set_voters(wanted.iter().copied().collect()).await,
            _ => Err("no membership change is in progress".to_owned()),
        }
    }

    /// Whether this node has no vote once the membership change in progress, if any, is complete.
    #[must_use]
    pub fn is_demoted(&self) -> bool {
        let metrics = self.raft.metrics();
        let metrics = metrics.borrow_watched();
        let voters = metrics.membership_config.membership().voter_sets().last();
        voters.is_some_and(|voters| !voters.contains(&self.identity.node_id()))
    }

    /// Removes a learner.
    pub fn remove_learner(&self, id: NodeId) -> BoxFuture<'_, Result<(), String>> {
        self.change_membership(MembershipChange::RemoveLearner(id))
    }

    /// Transfers leadership to `to`, and waits for the handover for 2 s, or longer on a slow network.
    pub fn transfer_leadership(&self, to: NodeId) -> BoxFuture<'_, Result<(), String>> {
        Box::pin(async move {
            // Recovering voters cannot vote in a transfer, and would otherwise wait for this leader.
            if let RaftView { is_leader: true, term, .. } = self.own_view() {
                self.trust.resign(term);
            }
            self.raft.trigger().transfer_leader(to).await.map_err(|e| e.to_string())?;

            let end = Instant::now() + self.leadership.raft_clock.stretch(TRANSFER_TIMEOUT);
            while Instant::now() < end {
                self.pause(TRANSFER_POLL_INTERVAL).await;
                if self.is_handed_over(to) {
                    return Ok(());
                }
            }
            Err(format!(
                "node {to} did not take over within 2 s; nothing was lost, this node remains the leader if \
                 it can"
            ))
        })
    }

    /// Whether a leadership transfer to node `to` has succeeded.
    fn is_handed_over(&self, to: NodeId) -> bool {
        let view = self.view();
        // A shard other than shard 0 may already have been transferred again. In a switchover, any node of
        // the region will do.
        let accepts_any_leader = !self.identity.is_shard_zero() || view.is_standby(self.identity.node_id());
        let has_other_leader = !view.is_leader && view.leader.is_some();
        view.leader == Some(to) || (accepts_any_leader && has_other_leader)
    }
}
