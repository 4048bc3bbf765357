//! Leader placement. Each shard is led by its preferred leader while that node is healthy. A node gives up
//! leadership when it is stopping, drained or about to lose its vote, or when its disk hangs or is low on
//! space.

use std::time::Duration;

use futures_util::future::join_all;
use quorate_env::Instant;
use quorate_keyspace::level::OLDEST;
use quorate_replica::{Consensus, LeaderFitness, NodeId, RaftView, VoteReadiness, preferred_leader};
use tracing::Instrument;

use crate::membership::{Cluster, has_caught_up};

/// A preferred leader must be healthy for this long before it gets its shard back, in case it is flapping.
const PROBATION: Duration = Duration::from_secs(1);
/// The same delay after a failed transfer, which has already paused the shard once.
const PROBATION_AFTER_FAILURE: Duration = Duration::from_secs(10);

impl Cluster {
    /// Transfers a shard that this node leads, if another node should lead it. `due` is the earliest time for
    /// a transfer to the preferred leader.
    pub(crate) async fn place_leader(&self, shard: &Consensus, due: &mut Instant) {
        let (first, view, me) = (self.inner.target_view(shard), shard.view(), self.node_id());
        if !view.is_leader || view.joint {
            return;
        }
        // A leader without a vote accepts no writes.
        let is_voter = view.voters.contains(&me);
        if self.should_step_down() || !is_voter || !first.voters.contains(&me) {
            let least =
                if is_voter && !self.is_witness() { LeaderFitness::Far } else { LeaderFitness::Unwilling };
            return self.transfer_to_fittest(shard, least).await;
        }
        let preferred = self.inner.preferred_leader(shard);
        let is_steady = first.leader.is_some() && first.voters == view.voters;
        let Some(preferred) = preferred.filter(|id| *id != me && is_steady) else { return };
        self.transfer_to_preferred(shard, preferred, due).await;
    }

    /// Shard 0 has no preferred leader. Its leadership moves only away from a node that should not lead.
    pub(crate) async fn place_shard_zero_leader(&self, due: &mut Instant) {
        let (first, view) = (self.consensus(), self.consensus().view());
        let wanted = self.inner.prefs().leaders(&view);
        // Nodes of the oldest cluster version cannot be asked whether they would lead (R86).
        let is_faulty = self.health().disk_hangs() || self.health().is_unreachable();
        let is_wanted = wanted.contains(&self.node_id()) && !is_faulty;
        if !view.is_leader || view.joint || is_wanted || first.level() == OLDEST {
            return;
        }
        if self.is_witness() {
            self.transfer_to_fittest(first, LeaderFitness::Unwilling).await;
        } else if is_faulty || self.is_drained(self.node_id()) {
            self.transfer_to_fittest(first, LeaderFitness::Far).await;
        } else if let Some(preferred) =
            wanted.into_iter().find(|id| first.has_heard(*id, crate::failure_detector::MEMBER_TIMEOUT))
        {
            self.transfer_to_preferred(first, preferred, due).await;
        }
    }

    async fn transfer_to_preferred(&self, shard: &Consensus, preferred: NodeId, due: &mut Instant) {
        let _permit = self.shards().change_permit().await;
        // An operator who sets leader-zone accepts that zone's latency.
        let least =
            if self.inner.prefs().leader_zone.is_empty() { LeaderFitness::Fit } else { LeaderFitness::Far };
        if fitness(shard, &shard.view(), preferred).await < Some(least) {
            *due = (*due).max(Instant::now() + PROBATION);
        } else if Instant::now() >= *due && !transfer(shard, preferred).await {
            *due = Instant::now() + PROBATION_AFTER_FAILURE;
        }
    }

    /// Transfers all shards other than shard 0 that this node leads, concurrently.
    pub(crate) async fn transfer_other_shards(&self) {
        let shards = self.shards().open();
        join_all(
            shards.iter().map(|shard| {
                self.transfer_to_fittest(shard, LeaderFitness::Unwilling).instrument(shard.span())
            }),
        )
        .await;
    }

    /// If this node leads the shard, transfers it to one of the fittest other voters.
    async fn transfer_to_fittest(&self, shard: &Consensus, least: LeaderFitness) {
        let (first, view) = (self.inner.target_view(shard), shard.view());
        // A leader without a vote cannot wait for a successor that keeps its own.
        let has_vote = view.voters.contains(&self.node_id());
        let stays = |id: &NodeId| first.voters.contains(id) || !has_vote;
        let can_succeed =
            |id: &&NodeId| view.is_leader && **id != self.node_id() && stays(id) && !first.is_witness(**id);
        let ask = |id: &NodeId| {
            let (id, view) = (*id, &view);
            async move {
                let fitness = fitness(shard, view, id).await;
                // An unwilling voter can be the last resort, unless it cannot store its own vote.
                let hangs = fitness == Some(LeaderFitness::Unwilling)
                    && least == LeaderFitness::Unwilling
                    && shard.vote_readiness_of(id).await == Some(VoteReadiness::DiskHangs);
                (fitness.filter(|_| !hangs), id)
            }
        };
        let answers = join_all(view.voters.iter().filter(can_succeed).map(ask)).await;
        if self.health().disk_hangs() && !can_elect_without(shard, &view, self.node_id()).await {
            return;
        }

        let best = answers.iter().map(|(fitness, _)| *fitness).fold(Some(least), Option::max);
        let fittest: Vec<_> =
            answers.iter().filter(|(fitness, _)| *fitness == best).map(|(_, id)| *id).collect();
        let preferred = self.inner.preferred_leader(shard).filter(|id| fittest.contains(id));
        if let Some(to) = preferred.or_else(|| preferred_leader(shard.shard(), &fittest, None)) {
            transfer(shard, to).await;
        }
    }
}

/// Whether the other voters can elect a leader, and commit, without the node `me`.
async fn can_elect_without(shard: &Consensus, view: &RaftView, me: NodeId) -> bool {
    let others = view.voters.iter().filter(|id| **id != me && is_following(shard, view, **id));
    let answers = join_all(others.map(|id| shard.vote_readiness_of(*id))).await;
    let ready = answers.into_iter().filter(|answer| *answer == Some(VoteReadiness::Ready)).count();
    2 * ready > view.voters.len()
}

/// Whether a voter is reachable and has nearly the whole log.
fn is_following(shard: &Consensus, view: &RaftView, id: NodeId) -> bool {
    has_caught_up(view, id) && shard.has_heard(id, crate::failure_detector::MEMBER_TIMEOUT)
}

/// A voter's fitness to lead, or `None` if it is lagging or unreachable.
async fn fitness(shard: &Consensus, view: &RaftView, id: NodeId) -> Option<LeaderFitness> {
    if is_following(shard, view, id) { shard.fitness_of(id).await } else { None }
}

/// Transfers leadership, and returns whether this node no longer leads the shard.
async fn transfer(shard: &Consensus, to: NodeId) -> bool {
    let report = |why: &String| tracing::warn!("leadership transfer failed: {why}");
    !shard.view().is_leader || shard.transfer_leadership(to).await.inspect_err(report).is_ok()
}
