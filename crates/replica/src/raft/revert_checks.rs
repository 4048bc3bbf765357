//! Checks a leader's messages for signs of a reverted data directory, before Raft sees them (R5).
//!
//! [`history`](super::history) finds logs that contradict each other. Two effects of a revert need no contradiction:
//!
//! - A node is the only voter in its log, although the cluster has had other voters since. Its own vote would elect it. It becomes a
//!   distrusted [recovering voter](super::recovering_voter), which never elects itself alone.
//! - A voter has forgotten its vote, so one term has two leaders. openraft cannot order their votes.

use std::io;
use std::sync::atomic::Ordering;

use openraft::EntryPayload;
use openraft::raft::AppendEntriesRequest;
use quorate_inject::{Bug, is_injected};

use super::rpc_server::RpcServer;
use super::timelines::skip_to_term;
use crate::types::{Entry, Membership, SnapshotMeta, TypeConfig, Vote, log_id, term_of};

impl RpcServer {
    /// Checks the sender of a heartbeat.
    ///
    /// # Errors
    /// If this node has known another leader in that term.
    pub(super) fn check_sender(&self, sender: Vote) -> io::Result<()> {
        let is_rival = |known: Vote| {
            known.committed
                && known.leader_id.term == sender.leader_id.term
                && known.leader_id != sender.leader_id
        };
        if self.history.vote().is_some_and(is_rival) && !is_injected(Bug::SecondLeaderIsFollowed) {
            return Err(io::Error::other("this term has had another leader"));
        }

        // After a takeover, a former voter waits for the new membership in any case.
        let last_term = self.log.state(self.shard).last.map_or(0, |(_, term)| term);
        if self.is_only_voter.load(Ordering::Relaxed)
            && last_term < sender.leader_id.term
            && self.identity.may_lead_after(last_term)
            && !is_injected(Bug::OnlyVoterIgnoresLaterLeader)
        {
            self.distrust_as_only_voter();
        }
        Ok(())
    }

    /// Checks the sender of entries or of a snapshot, whose history agrees with that of this node. If it is the second leader of its term,
    /// this node can follow it only in a later one, and so causes an election.
    pub(super) async fn check_replicating_sender(&self, sender: Vote) -> io::Result<()> {
        let checked = self.check_sender(sender);
        if checked.is_err() {
            skip_to_term(&self.raft, sender.leader_id.term + 1).await;
        }
        checked
    }

    /// Checks the last `count` entries of a request, which this log lacks.
    pub(super) fn check_missing_entries(&self, request: &AppendEntriesRequest<TypeConfig>, count: usize) {
        // A leader that gives up its vote proposes a new membership of that kind. A restarted leader knows no commit index yet.
        let is_old = |entry: &&Entry| {
            Some(entry.log_id) <= request.leader_commit
                || term_of(&entry.log_id) < request.vote.leader_id.term
        };
        for entry in request.entries[request.entries.len() - count..].iter().filter(is_old) {
            if let EntryPayload::Membership(membership) = &entry.payload {
                self.check_missing_membership(membership);
            }
        }
    }

    /// Checks a snapshot that has arrived.
    pub(super) fn check_missing_snapshot(&self, meta: &SnapshotMeta) {
        let own_last = self.log.state(self.shard).last.map(|(index, term)| log_id(term, index));
        if own_last < meta.last_log_id {
            self.check_missing_membership(meta.last_membership.membership());
        }
    }

    /// Checks an old membership that this log lacks. If this node is its only voter, the node has lost it.
    fn check_missing_membership(&self, membership: &Membership) {
        if membership.voter_ids().eq([self.identity.node_id()]) && !is_injected(Bug::OldMembershipElectsAlone)
        {
            self.distrust_as_only_voter();
        }
    }

    fn distrust_as_only_voter(&self) {
        self.trust.distrust();
        self.raft.runtime_config().elect(false);
        self.identity.set_distrusted("this node lacks entries that it committed as the only voter");
    }
}
