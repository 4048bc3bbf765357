//! Who leads the shards: each one's home while that is fit to, and never a node that stops, is drained or short of room, or is to lose
//! its vote.

use std::time::Duration;

use futures_util::future::join_all;
use quorate_env::Instant;
use quorate_keyspace::level::OLDEST;
use quorate_replica::{Consensus, Fitness, NodeId, View, home_of};
use tracing::Instrument;

use crate::membership::{Cluster, has_caught_up};

/// A home that was not fit gets its shard when it has been so for this long: it may fail again and again.
const PROBATION: Duration = Duration::from_secs(1);
/// The same after it has failed to take over, which has cost a pause.
const PROBATION_AFTER_FAILURE: Duration = Duration::from_secs(10);

impl Cluster {
    /// Hands a shard that this node leads to whom it belongs, if it is time. `due`: not before then.
    pub(crate) async fn place_leader(&self, shard: &Consensus, due: &mut Instant) {
        let (first, view, me) = (self.inner.wanted(shard), shard.view(), self.node_id());
        if !view.is_leader || view.joint {
            return;
        }
        if self.is_leaving() || !first.voters.contains(&me) {
            let least = if view.voters.contains(&me) && !self.is_witness() {
                Fitness::Far
            } else {
                Fitness::Unwilling
            };
            return self.hand_on(shard, least).await;
        }
        let home = self.inner.home_of(shard);
        let is_steady = first.leader.is_some() && first.voters == view.voters;
        let Some(home) = home.filter(|id| *id != me && is_steady) else { return };
        self.hand_home(shard, home, due).await;
    }

    /// The first shard has no home: it is handed on only by a node that should lead nothing.
    pub(crate) async fn place_first_leader(&self, due: &mut Instant) {
        let (first, view) = (self.consensus(), self.consensus().view());
        let wanted = self.inner.wishes().leaders(&view);
        // Older nodes cannot be asked whether they would lead (R86).
        if !view.is_leader || view.joint || wanted.contains(&self.node_id()) || first.level() == OLDEST {
            return;
        }
        if self.is_witness() {
            self.hand_on(first, Fitness::Unwilling).await;
        } else if self.is_drained(self.node_id()) {
            self.hand_on(first, Fitness::Far).await;
        } else if let Some(home) = wanted.into_iter().find(|id| first.has_heard(*id, crate::SILENCE_MAX)) {
            self.hand_home(first, home, due).await;
        }
    }

    async fn hand_home(&self, shard: &Consensus, home: NodeId, due: &mut Instant) {
        let _turn = self.shards().turn().await;
        // Who names a zone knows how far it is.
        let least = if self.inner.wishes().leader_zone.is_empty() { Fitness::Fit } else { Fitness::Far };
        if fitness(shard, &shard.view(), home).await < Some(least) {
            *due = (*due).max(Instant::now() + PROBATION);
        } else if Instant::now() >= *due && !transfer(shard, home).await {
            *due = Instant::now() + PROBATION_AFTER_FAILURE;
        }
    }

    /// Hands on all further shards that this node leads, side by side.
    pub(crate) async fn hand_on_shards(&self) {
        let shards = self.shards().open();
        join_all(shards.iter().map(|shard| self.hand_on(shard, Fitness::Unwilling).instrument(shard.span())))
            .await;
    }

    /// Hands a shard to one of the fittest other voters, if this node leads it.
    async fn hand_on(&self, shard: &Consensus, least: Fitness) {
        let (first, view) = (self.inner.wanted(shard), shard.view());
        let stays = |id: &&NodeId| {
            view.is_leader && **id != self.node_id() && first.voters.contains(id) && !first.is_witness(**id)
        };
        let ask = |id: &NodeId| {
            let (id, view) = (*id, &view);
            async move { (fitness(shard, view, id).await, id) }
        };
        let answers = join_all(view.voters.iter().filter(stays).map(ask)).await;
        let best = answers.iter().map(|(fitness, _)| *fitness).fold(Some(least), Option::max);
        let fittest: Vec<_> =
            answers.iter().filter(|(fitness, _)| *fitness == best).map(|(_, id)| *id).collect();
        let home = self.inner.home_of(shard).filter(|id| fittest.contains(id));
        if let Some(to) = home.or_else(|| home_of(shard.shard(), &fittest, None)) {
            transfer(shard, to).await;
        }
    }
}

/// `None`: it is behind, or not there.
async fn fitness(shard: &Consensus, view: &View, id: NodeId) -> Option<Fitness> {
    if has_caught_up(view, id) && shard.has_heard(id, crate::SILENCE_MAX) {
        shard.fitness_of(id).await
    } else {
        None
    }
}

/// Whether this node is rid of the shard.
async fn transfer(shard: &Consensus, to: NodeId) -> bool {
    let report = |why: &String| tracing::warn!("leadership was not handed over: {why}");
    !shard.view().is_leader || shard.transfer(to).await.inspect_err(report).is_ok()
}
