//! What the groups of a node's shards ask of each other, in order to have the same members and to spread their leaders.

use std::time::Duration;

use openraft::ServerState;
use openraft::async_runtime::watch::WatchReceiver;
use quorate_env::{clock, timeout};
use quorate_log::ShardId;

use crate::bus::{Request, Response};
use crate::consensus::Consensus;
use crate::pulse::next_beat;
use crate::types::NodeId;

/// How long a member may take to answer, and this node to get what is committed.
const ANSWER_TIME: Duration = Duration::from_millis(500);
const LOOK: Duration = Duration::from_millis(5);
/// A node is far from a majority if it waits for one twice as long as another does, and by this much more.
const FAR: Duration = Duration::from_millis(20);

/// How well another voter could lead instead of this node; the best comes last.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum Fitness {
    /// It starts or stops, is short of room, unsure of its log, or reaches no majority.
    Unwilling,
    /// Each write would take much longer.
    Far,
    /// As well as this one.
    Fit,
}

impl Consensus {
    /// Names the shard in what is reported within it, unless it is the first.
    #[must_use]
    pub fn span(&self) -> tracing::Span {
        match self.shard() {
            ShardId(0) => tracing::Span::none(),
            ShardId(shard) => tracing::error_span!(parent: None, "group", shard),
        }
    }

    /// Waits before something is tried again: for `time`, or, in a further shard, until all of them do. A hundred that look for their
    /// leaders must leave time for electing them.
    pub(crate) fn pause(&self, time: Duration) -> clock::Sleep {
        if self.identity.is_first() {
            clock::sleep(time)
        } else {
            clock::sleep_until(next_beat(self.timing.heartbeat))
        }
    }

    /// Returns when this node leads. False: it stops instead.
    pub async fn until_leading(&self) -> bool {
        let mut metrics = self.raft.server_metrics();
        while metrics.borrow_watched().state != ServerState::Leader {
            if metrics.changed().await.is_err() {
                return false;
            }
        }
        true
    }

    /// The voters that this group is known to depend on, if they are not `voters`, which are in order. While they change, those before.
    #[must_use]
    pub fn voters_other_than(&self, voters: &[NodeId]) -> Option<Vec<NodeId>> {
        if let Some(view) = self.copies.hearsay() {
            return (view.joint || view.voters != voters).then_some(view.voters);
        }

        let metrics = self.raft.metrics();
        let metrics = metrics.borrow_watched();
        let known = [&metrics.committed_membership_config, &metrics.membership_config];
        let mut sets = known.into_iter().flat_map(|stored| stored.membership().get_joint_config());
        sets.find(|set| !set.iter().eq(voters)).map(|set| set.iter().copied().collect())
    }

    /// Whether this node has, now or a moment later, all that was committed before this call.
    pub async fn is_current(&self) -> bool {
        let Some(leader) = self.view().leader else { return false };
        let Some(read) = self.read_index(Some(leader)).await else { return false };
        let arrived = async {
            while self.view().committed < read.index {
                self.pause(LOOK).await;
            }
        };
        timeout(self.patience(leader, ANSWER_TIME), arrived).await.is_ok()
    }

    /// Asks a voter whether it would lead. `None`: it does not answer.
    pub async fn fitness_of(&self, id: NodeId) -> Option<Fitness> {
        let answer = self.call(id, Request::Willing, self.patience(id, ANSWER_TIME)).await;
        let Ok(Response::Willing(round_trip_ms)) = answer else { return None };
        let own = self.leadership.round_trip().unwrap_or_default();
        Some(match round_trip_ms.map(Duration::from_millis) {
            None => Fitness::Unwilling,
            Some(its) if its > own * 2 + FAR => Fitness::Far,
            Some(_) => Fitness::Fit,
        })
    }
}
