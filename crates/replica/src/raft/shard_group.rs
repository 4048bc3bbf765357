//! Queries that keep the Raft groups of all shards on the same members and spread their leaders.

use std::time::Duration;

use openraft::ServerState;
use openraft::async_runtime::watch::WatchReceiver;
use quorate_env::{clock, timeout};

use super::consensus::Consensus;
use crate::transport::messages::{Request, Response, VoteReadiness};
use crate::types::NodeId;

/// Timeout of a request to a member, and of waiting for this node to catch up.
const REQUEST_TIMEOUT: Duration = Duration::from_millis(500);
const POLL_INTERVAL: Duration = Duration::from_millis(5);
/// A node is far from a majority if its round trip to one exceeds twice this node's by this margin.
const FAR_MARGIN: Duration = Duration::from_millis(20);
/// The cluster version whose binaries answer [`Request::VoteReadiness`].
const READINESS_SINCE_LEVEL: u16 = 9;

/// How suitable another voter is to replace this node as leader. Ordered from worst to best.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum LeaderFitness {
    /// It is starting, stopping, drained, low on space or recovering, its disk may hang, or it cannot reach
    /// a majority.
    Unwilling,
    /// Every write would take much longer.
    Far,
    /// It is as suitable as this node.
    Fit,
}

impl Consensus {
    /// A tracing span that names the shard. Shard 0 has none.
    #[must_use]
    pub fn span(&self) -> tracing::Span {
        match self.shard().number() {
            0 => tracing::Span::none(),
            shard => tracing::error_span!(parent: None, "group", shard),
        }
    }

    /// Sleeps before a retry. Shard 0 sleeps for `time`. The other shards sleep until the next shared
    /// heartbeat, so that a hundred leaderless shards leave CPU time for their elections.
    pub(crate) fn pause(&self, time: Duration) -> clock::Sleep {
        if self.identity.is_shard_zero() { clock::sleep(time) } else { clock::tick(self.timing.heartbeat) }
    }

    /// Waits until this node is the leader. Returns false if Raft stops first.
    pub async fn until_leading(&self) -> bool {
        let mut metrics = self.raft.server_metrics();
        while metrics.borrow_watched().state != ServerState::Leader {
            if metrics.changed().await.is_err() {
                return false;
            }
        }
        true
    }

    /// Returns a voter set that this Raft group still depends on and that differs from the sorted `voters`.
    /// During a change, that is the old set.
    #[must_use]
    pub fn voters_other_than(&self, voters: &[NodeId]) -> Option<Vec<NodeId>> {
        if let Some(view) = self.host_state.leader_view() {
            return (view.joint || view.voters != voters).then_some(view.voters);
        }

        let metrics = self.raft.metrics();
        let metrics = metrics.borrow_watched();
        let known = [&metrics.committed_membership_config, &metrics.membership_config];
        let mut sets = known.into_iter().flat_map(|stored| stored.membership().voter_sets());
        sets.find(|set| !set.iter().eq(voters)).map(|set| set.iter().copied().collect())
    }

    /// Whether this node has, or gets within a short timeout, every entry that was committed before this
    /// call.
    pub async fn is_current(&self) -> bool {
        let Some(leader) = self.view().leader else { return false };
        let Some(read) = self.read_index(Some(leader)).await else { return false };

        let arrived = async {
            while self.view().committed < read.index {
                self.pause(POLL_INTERVAL).await;
            }
        };
        timeout(self.request_timeout(leader, REQUEST_TIMEOUT), arrived).await.is_ok()
    }

    /// Asks a voter whether it could lead. Returns `None` if it does not respond, or gets no entries.
    pub async fn fitness_of(&self, id: NodeId) -> Option<LeaderFitness> {
        // The transfer would fail, and this node would then campaign before the others can replace it.
        if self.leadership.append_timeouts.is_stalled(id) {
            return None;
        }

        let answer = self.call(id, Request::WouldLead, self.request_timeout(id, REQUEST_TIMEOUT)).await;
        let Ok(Response::WouldLead(round_trip_ms)) = answer else { return None };

        let own = self.leadership.round_trip().unwrap_or_default();
        Some(match round_trip_ms.map(Duration::from_millis) {
            None => LeaderFitness::Unwilling,
            Some(theirs) if theirs > own * 2 + FAR_MARGIN => LeaderFitness::Far,
            Some(_) => LeaderFitness::Fit,
        })
    }

    /// Asks a voter whether it could vote. Returns `None` if it does not respond.
    pub async fn vote_readiness_of(&self, id: NodeId) -> Option<VoteReadiness> {
        let limit = self.request_timeout(id, REQUEST_TIMEOUT);
        // An older binary closes the connection after a request that it does not know (R86), and does not
        // watch its disk.
        let is_known = self.identity.max_level_of(id) >= READINESS_SINCE_LEVEL;
        let request = if is_known { Request::VoteReadiness } else { Request::LogStatus };

        match self.call(id, request, limit).await.ok()? {
            Response::VoteReadiness(readiness) => Some(readiness),
            Response::LogStatus(status) if status.doubts.is_trusted() => Some(VoteReadiness::Ready),
            Response::LogStatus(_) => Some(VoteReadiness::Recovering),
            _ => None,
        }
    }
}
