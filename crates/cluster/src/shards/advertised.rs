//! Chooses the advertised replica of each shard that shares a log (R138).
//!
//! Any node serves any key. CLUSTER SLOTS and MOVED name one replica for each shard, so that cluster clients
//! spread their connections over the nodes. The leader chooses, and writes its choice to the log, so that all
//! nodes agree.

use std::collections::BTreeMap;
use std::time::Duration;

use quorate_env::Instant;
use quorate_inject::{Bug, is_injected};
use quorate_replica::{NodeId, RaftView};

use crate::membership::Cluster;
use crate::one_way_partition::CALL_GAP_MAX;

/// The prefix of the replicated settings by which nodes say that they are stopping. A node removes its own
/// when it is ready again.
pub const STOPPING_PREFIX: &str = "member.stopping.";

/// A node gets its shards back after it has responded for this long, in case it is flapping.
const PROBATION: Duration = Duration::from_secs(1);

/// The leader's record of the nodes that respond: since when, and the commit index at that time.
#[derive(Default)]
pub struct Advertiser(BTreeMap<NodeId, (Instant, u64)>);

impl Advertiser {
    /// The advertised replicas of the `count` shards in the log that `view` describes, given the `current`
    /// ones. A node is replaced if it is drained, is stopping, is outside `leader-zone`, has not answered a
    /// heartbeat for `silence`, or cannot call the leader.
    pub fn choose(
        &mut self,
        cluster: &Cluster,
        view: &RaftView,
        count: usize,
        current: impl Fn(usize) -> Option<NodeId>,
        is_stopping: impl Fn(NodeId) -> bool,
        silence: Duration,
    ) -> Vec<NodeId> {
        let (committed, liveness, me) = (cluster.view().committed, cluster.liveness(), cluster.node_id());
        let mut eligible = cluster.inner.prefs().leaders(view);
        // The leader is always a primary, so that CLUSTER FAILOVER makes a node one.
        if let Some(at) = eligible.iter().position(|id| *id == me).filter(|at| *at >= count) {
            eligible.swap(0, at);
        }
        let responds = |id: &NodeId| {
            *id == me
                || cluster.consensus().has_heard(*id, silence)
                    && cluster.consensus().uncalled_for(*id) <= CALL_GAP_MAX
                || is_injected(Bug::SilentReplicaStaysAdvertised)
        };
        self.0.retain(|id, _| eligible.contains(id) && responds(id) && !is_stopping(*id));
        for id in eligible.iter().filter(|id| responds(id) && !is_stopping(**id)) {
            self.0.entry(*id).or_insert((Instant::now(), committed));
        }
        // A node that is still loading its data would answer LOADING.
        let is_ready = |id: &NodeId| {
            let applied = liveness.members.get(id).and_then(|member| member.applied);
            self.0.get(id).is_some_and(|(since, index)| {
                *id == me || since.elapsed() >= PROBATION && applied >= Some(*index)
            })
        };
        let is_serving = |id: &NodeId| is_ready(id) || (0..count).any(|shard| current(shard) == Some(*id));
        let serving: Vec<NodeId> = self.0.keys().copied().filter(is_serving).collect();
        let choose = |shard: usize| {
            let preferred = eligible.get(shard % eligible.len().max(1)).copied().filter(is_ready);
            let substitute = serving.get(shard / eligible.len().max(1) % serving.len().max(1)).copied();
            preferred
                .or(current(shard).filter(|id| serving.contains(id)))
                .or(substitute)
                .or(view.leader)
                .unwrap_or(me)
        };
        (0..count).map(choose).collect()
    }
}
