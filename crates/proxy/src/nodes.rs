//! What the proxy knows of the nodes.

use std::collections::{BTreeMap, VecDeque};
use std::ops::RangeInclusive;
use std::sync::{Mutex, MutexGuard};
use std::time::Duration;

use quorate_env::Instant;

use crate::Options;

/// The last entry of each shard that a node has applied, or that a client has seen.
#[derive(Debug, Clone, Default)]
pub(crate) struct Position(pub(crate) Vec<u64>);

impl Position {
    /// Of the reply to `QUORATE POSITION`, as it is sent.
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
pub struct NodeSeen {
    /// Its number.
    pub id: u64,
    /// Where clients connect.
    pub addr: String,
    /// Its `--zone`.
    pub zone: String,
    /// It answers, and says that it is ready.
    pub is_ready: bool,
    /// It lacks what another node had longer ago than it may.
    pub lags: bool,
    /// It leads the first shard.
    pub leads: bool,
    /// How many clients are at home there.
    pub clients: usize,
    /// Reads that were spread to it,
    pub reads: u64,
    /// and those that it has not answered yet.
    pub outstanding: usize,
    /// How long it takes to answer.
    pub round_trip: Duration,
    pub(crate) heard: Option<Instant>,
}

/// Of `QUORATE SHARDS`.
pub(crate) struct Shard {
    pub(crate) slots: Vec<RangeInclusive<u16>>,
    pub(crate) leader: Option<u64>,
    pub(crate) nodes: Vec<u64>,
}

#[derive(Default)]
pub(crate) struct Nodes(Mutex<Known>);

#[derive(Default)]
pub(crate) struct Known {
    /// The number of the cluster that has answered first. No client is taken to another one.
    pub(crate) cluster: Option<String>,
    pub(crate) nodes: BTreeMap<u64, NodeSeen>,
    pub(crate) shards: Vec<Shard>,
    /// Why the cluster could not be asked last time.
    pub(crate) trouble: String,
    /// What nodes have said lately, and when.
    positions: VecDeque<(Instant, Position)>,
    turn: usize,
}

impl Nodes {
    pub(crate) fn known(&self) -> MutexGuard<'_, Known> {
        self.0.lock().expect("not poisoned")
    }

    pub(crate) fn with<T>(&self, id: u64, f: impl FnOnce(&mut NodeSeen) -> T) -> Option<T> {
        self.known().nodes.get_mut(&id).map(f)
    }

    pub(crate) fn seen(&self) -> Vec<NodeSeen> {
        self.known().nodes.values().cloned().collect()
    }

    pub(crate) fn not_ready(&self) -> Option<String> {
        let known = self.known();
        let why = if known.trouble.is_empty() { "no node is ready" } else { &known.trouble };
        known.nodes.values().all(|node| !node.is_ready).then(|| why.to_owned())
    }

    /// Notes how far a node is. Whether it lags.
    pub(crate) fn lags(&self, position: Position, asked: Instant, lag_max: Duration) -> bool {
        let positions = &mut self.known().positions;
        while positions.pop_front_if(|(at, _)| at.elapsed() > lag_max + Duration::from_secs(1)).is_some() {}
        let lags = positions.iter().any(|(at, other)| *at + lag_max < asked && !position.reaches(other));
        positions.push_back((Instant::now(), position));
        lags
    }

    /// Whether a node is not ready while another one is, and has been silent for so long.
    pub(crate) fn is_out(&self, id: u64, silence: Duration) -> bool {
        let nodes = &self.known().nodes;
        nodes
            .get(&id)
            .is_none_or(|node| !node.is_ready && node.heard.is_none_or(|at| at.elapsed() >= silence))
            && nodes.values().any(|node| node.is_ready)
    }

    /// Where a client may be at home, the best first. The leader of an only shard saves it a hop.
    pub(crate) fn homes(&self, zone: &str) -> Vec<u64> {
        let known = self.known();
        let mut nodes: Vec<_> = known.nodes.values().collect();
        let is_far = |node: &NodeSeen| !zone.is_empty() && node.zone != zone;
        nodes.sort_by_key(|node| {
            (!node.is_ready, node.lags, !(node.leads && known.shards.len() == 1), is_far(node), node.clients)
        });
        nodes.into_iter().map(|node| node.id).collect()
    }

    /// Who reads a slot: a follower of its shard that is fit, or the leader.
    pub(crate) fn reader(&self, options: &Options, slot: u16, failed: &[u64]) -> Option<u64> {
        let mut known = self.known();
        known.turn += 1;
        let shard =
            known.shards.iter().find(|shard| shard.slots.iter().any(|slots| slots.contains(&slot)))?;
        let able = shard
            .nodes
            .iter()
            .filter_map(|id| known.nodes.get(id))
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
    fn a_node_lags_while_it_lacks_in_any_shard_what_another_had_too_long_ago() {
        let (nodes, bound) = (Nodes::default(), Duration::from_secs(100));
        let lags =
            |indexes: &[u64], later| nodes.lags(Position(indexes.to_vec()), Instant::now() + later, bound);
        assert!(!lags(&[5, 9], Duration::ZERO) && !lags(&[1, 1], Duration::ZERO));
        assert!(lags(&[5, 8], 2 * bound) && lags(&[5], 2 * bound) && !lags(&[6, 9], 2 * bound));
    }
}
