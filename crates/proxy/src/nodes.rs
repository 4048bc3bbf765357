//! The proxy's view of the nodes and shards, and the choice of a node for a session or a read.

use std::collections::{BTreeMap, VecDeque};
use std::ops::RangeInclusive;
use std::sync::{Mutex, MutexGuard};
use std::time::Duration;

use quorate_env::Instant;

use crate::Options;

/// The last log index of each shard that a node has applied, or that a client has seen.
#[derive(Debug, Clone, Default)]
pub(crate) struct Position(pub(crate) Vec<u64>);

impl Position {
    /// Parses the raw reply to `QUORATE POSITION`.
    pub(crate) fn parse(reply: &[u8]) -> Option<Self> {
        let text = str::from_utf8(reply.strip_prefix(b"+")?).ok()?;
        text.trim_end().split(',').map(|index| index.parse().ok()).collect::<Option<_>>().map(Self)
    }

    pub(crate) fn text(&self) -> String {
        self.0.iter().map(u64::to_string).collect::<Vec<_>>().join(",")
    }

    pub(crate) fn reaches(&self, other: &Self) -> bool {
        self.0.len() >= other.0.len() && self.0.iter().zip(&other.0).all(|(own, its)| own >= its)
    }
}

/// A node, as the proxy sees it.
#[derive(Debug, Clone, Default)]
pub struct NodeHealth {
    /// The node ID.
    pub id: u64,
    /// The address for clients.
    pub addr: String,
    /// Its `--zone`.
    pub zone: String,
    /// It is in the standby region.
    pub is_standby: bool,
    /// The node responds and reports that it is ready.
    pub is_ready: bool,
    /// Whether it could serve linearizable reads in log 0 when it last replied.
    pub has_quorum: bool,
    /// Its replication lag exceeds the limit.
    pub lags: bool,
    /// It is building its search indexes after a start, so its searches fail.
    pub is_building_indexes: bool,
    /// It leads shard 0.
    pub leads: bool,
    /// The number of clients that have their primary session there.
    pub clients: usize,
    /// The balanced reads that it has served.
    pub reads: u64,
    /// The balanced reads that are in flight to it.
    pub outstanding: usize,
    /// The smoothed round-trip time.
    pub round_trip: Duration,
    pub(crate) last_reply: Option<Instant>,
}

/// A shard, as `QUORATE SHARDS` describes it.
pub(crate) struct Shard {
    pub slots: Vec<RangeInclusive<u16>>,
    pub leader: Option<u64>,
    /// The number of its log.
    pub(crate) log: Option<u64>,
    pub nodes: Vec<u64>,
}

#[derive(Default)]
pub(crate) struct Nodes(Mutex<Topology>);

#[derive(Default)]
pub(crate) struct Topology {
    /// The ID of the first cluster that replied. Clients are never connected to another cluster.
    pub(crate) cluster: Option<String>,
    pub(crate) nodes: BTreeMap<u64, NodeHealth>,
    pub(crate) shards: Vec<Shard>,
    /// The error of the last topology query; empty if it succeeded.
    pub(crate) last_error: String,
    /// The positions that nodes have recently reported, and when.
    positions: VecDeque<(Instant, Position)>,
    turn: usize,
}

impl Nodes {
    pub(crate) fn topology(&self) -> MutexGuard<'_, Topology> {
        self.0.lock().expect("not poisoned")
    }

    pub(crate) fn with<T>(&self, id: u64, f: impl FnOnce(&mut NodeHealth) -> T) -> Option<T> {
        self.topology().nodes.get_mut(&id).map(f)
    }

    pub(crate) fn all(&self) -> Vec<NodeHealth> {
        self.topology().nodes.values().cloned().collect()
    }

    pub(crate) fn not_ready(&self) -> Option<String> {
        let known = self.topology();
        let why = if known.last_error.is_empty() { "no node is ready" } else { &known.last_error };
        known.nodes.values().all(|node| !node.is_ready).then(|| why.to_owned())
    }

    /// Records a node's position. Returns whether it lacks an entry that some node had more than `lag_max`
    /// earlier.
    pub(crate) fn lags(&self, position: Position, asked: Instant, lag_max: Duration) -> bool {
        let positions = &mut self.topology().positions;
        while positions.pop_front_if(|(at, _)| at.elapsed() > lag_max + Duration::from_secs(1)).is_some() {}
        let lags = positions.iter().any(|(at, other)| *at + lag_max < asked && !position.reaches(other));
        positions.push_back((Instant::now(), position));
        lags
    }

    /// Whether a node should be abandoned: it is not ready, it has been silent for `silence`, and another
    /// node is ready.
    pub(crate) fn is_unavailable(&self, id: u64, silence: Duration) -> bool {
        let nodes = &self.topology().nodes;
        nodes
            .get(&id)
            .is_none_or(|node| !node.is_ready && node.last_reply.is_none_or(|at| at.elapsed() >= silence))
            && nodes.values().any(|node| node.is_ready)
    }

    /// The candidates for a primary session, best first. With a single log the leader is preferred, which
    /// saves a hop.
    pub(crate) fn primary_candidates(&self, zone: &str) -> Vec<u64> {
        let known = self.topology();
        let mut nodes: Vec<_> = known.nodes.values().collect();
        let is_far = |node: &NodeHealth| !zone.is_empty() && node.zone != zone;
        let has_one_log = known.shards.iter().all(|shard| shard.log == Some(0));
        nodes.sort_by_key(|node| {
            (
                !node.is_ready,
                node.lags,
                node.is_building_indexes,
                !(node.leads && has_one_log),
                node.is_standby,
                is_far(node),
                node.clients,
            )
        });
        nodes.into_iter().map(|node| node.id).collect()
    }

    /// Chooses the node for a read of `slot`: an eligible follower of its shard, or else the leader.
    pub(crate) fn reader(&self, options: &Options, slot: u16, failed: &[u64]) -> Option<u64> {
        let mut known = self.topology();
        known.turn += 1;
        let shard =
            known.shards.iter().find(|shard| shard.slots.iter().any(|slots| slots.contains(&slot)))?;
        let able = shard
            .nodes
            .iter()
            .filter_map(|id| known.nodes.get(id))
            .filter(|node| !node.is_standby || !options.zone.is_empty() && node.zone == options.zone)
            .filter(|node| node.is_ready && !node.lags && !failed.contains(&node.id));
        let (leader, followers): (Vec<_>, _) = able.partition(|node| shard.leader == Some(node.id));
        options
            .balance
            .pick(followers, &options.zone, slot, known.turn)
            .or(leader.first().map(|node| node.id))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn new_sessions_avoid_a_node_that_builds_its_indexes() {
        let (nodes, ready) = (Nodes::default(), NodeHealth { is_ready: true, ..NodeHealth::default() });
        let building = NodeHealth { id: 1, leads: true, is_building_indexes: true, ..ready.clone() };
        let all = [
            building,
            NodeHealth { id: 2, clients: 9, ..ready },
            NodeHealth { id: 3, ..NodeHealth::default() },
        ];
        nodes.topology().nodes.extend(all.map(|node| (node.id, node)));
        assert_eq!(nodes.primary_candidates(""), [2, 1, 3]);
    }

    #[test]
    fn a_node_lags_while_it_lacks_in_any_shard_what_another_had_too_long_ago() {
        let (nodes, bound) = (Nodes::default(), Duration::from_secs(100));
        let lags =
            |indexes: &[u64], later| nodes.lags(Position(indexes.to_vec()), Instant::now() + later, bound);
        assert!(!lags(&[5, 9], Duration::ZERO) && !lags(&[1, 1], Duration::ZERO));
        assert!(lags(&[5, 8], 2 * bound) && lags(&[5], 2 * bound) && !lags(&[6, 9], 2 * bound));
    }
}
