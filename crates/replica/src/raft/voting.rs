//! Decides whether openraft may see a vote request. A vote must neither break a leader lease (R3) nor lose
//! entries (R6, R8).

use std::sync::atomic::Ordering;

use openraft::raft::{VoteRequest, VoteResponse};
use quorate_env::Instant;

use super::rpc_server::RpcServer;
use crate::transport::messages::{Request, Response};
use crate::types::{TypeConfig, Vote, log_id, term_of};

impl RpcServer {
    pub(super) async fn handle_vote(&self, mut request: VoteRequest<TypeConfig>) -> Response {
        let is_transfer = request.leadership_transfer_from.is_some();
        if !self.may_vote(&request, is_transfer) {
            return self.deny_vote().await;
        }

        // openraft ends a lease promise only for the leader that has authorized the transfer, and the request
        // does not name it. That leader led the term before the candidate's. If this node follows a later
        // leader, Raft denies the vote. Otherwise the leader that this node follows has given up its lease or
        // has been replaced.
        if is_transfer {
            request.leadership_transfer_from = self.own_vote().await.ok();
        }
        self.raft.vote(request).await.map_or_else(|e| Response::Failed(e.to_string()), Response::Vote)
    }

    pub(super) async fn handle_pre_vote(&self, request: VoteRequest<TypeConfig>) -> Response {
        self.trust.note_candidate(request.vote.leader_id.voted_for);
        if !self.may_vote(&request, false) {
            return self.deny_vote().await;
        }
        self.raft.pre_vote(request).await.map_or_else(|e| Response::Failed(e.to_string()), Response::Vote)
    }

    /// Like openraft's own denial, the response carries this node's vote.
    pub(super) async fn deny_vote(&self) -> Response {
        match self.own_vote().await {
            Ok(own) => Response::Vote(VoteResponse::new(own, None, false)),
            Err(why) => Response::Failed(why),
        }
    }

    async fn own_vote(&self) -> Result<Vote, String> {
        self.raft.with_raft_state(|state| *state.vote_ref()).await.map_err(|e| e.to_string())
    }

    /// Whether this node may vote for the candidate, as far as openraft cannot know: after a restart, a loss
    /// of entries or a takeover.
    fn may_vote(&self, request: &VoteRequest<TypeConfig>, is_transfer: bool) -> bool {
        let last = request.last_log_id.as_ref();
        self.trust.allows(last, is_transfer)
            && self.is_free_of_earlier_promises(is_transfer)
            && self.identity.may_lead_after(last.map_or(0, term_of))
    }

    /// Whether a vote breaks no lease that this node has granted before its restart (R3). A leader gives up
    /// its lease with a transfer, and the only voter has granted none.
    fn is_free_of_earlier_promises(&self, is_transfer: bool) -> bool {
        is_transfer || Instant::now() >= self.votes_from || self.is_only_voter.load(Ordering::Relaxed)
    }

    /// An injected bug: treats a candidate's log as at least as long as this node's.
    pub(super) fn inflate_candidate_log(&self, mut request: Request) -> Request {
        if let Request::Vote(vote) | Request::PreVote(vote) = &mut request {
            let own = self.log.state(self.shard).last.map(|(index, term)| log_id(term, index));
            vote.last_log_id = vote.last_log_id.max(own);
        }
        request
    }
}
