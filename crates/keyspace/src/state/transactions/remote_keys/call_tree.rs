//! The calls of a transaction with their answers. An answer is valid only after the same earlier calls to its
//! shard, and a run may roll calls back. The calls to each shard therefore form a tree.

use std::collections::BTreeMap;
use std::sync::Arc;

use quorate_inject::{Bug, is_injected};

use super::messages::{Answer, Call};

type NodeId = u64;

/// The last call to each shard.
pub(crate) type Position = BTreeMap<usize, NodeId>;

#[derive(Debug)]
struct Node {
    parent: Option<NodeId>,
    call: Arc<Call>,
    /// The last fencing token before the call.
    token: u64,
    answer: Option<Arc<Answer>>,
    /// Whether the current run has made the call.
    is_visited: bool,
}

impl Node {
    /// Whether a run must wait for the answer. Repeated writes have none.
    fn is_unanswered(&self) -> bool {
        self.answer.is_none() && !matches!(*self.call, Call::Repeat(_))
    }
}

#[derive(Debug, Default)]
pub(super) struct CallTree {
    nodes: BTreeMap<NodeId, Node>,
    /// Finds a node by its shard, its parent and its call.
    children: BTreeMap<(usize, Option<NodeId>, Arc<Call>), NodeId>,
    last_id: NodeId,
    position: Position,
    /// For each shard, the end of the first path with unanswered calls.
    unanswered: Position,
}

impl CallTree {
    pub(super) fn begin_run(&mut self) {
        self.position.clear();
        self.unanswered.clear();
        self.nodes.values_mut().for_each(|node| node.is_visited = false);
    }

    /// Drops the calls that an earlier run has made on a wrong guess.
    pub(super) fn end_run(&mut self) {
        self.nodes.retain(|_, node| node.is_visited);
        self.children.retain(|_, id| self.nodes.contains_key(id));
    }

    /// Drops all answers. The calls of the last run stay, to be sent again.
    pub(super) fn forget_answers(&mut self) {
        self.nodes.values_mut().for_each(|node| node.answer = None);
        self.unanswered.clone_from(&self.position);
    }

    pub(super) fn position(&self) -> Position {
        self.position.clone()
    }

    pub(super) fn rewind(&mut self, position: Position) {
        self.position = position;
    }

    pub(super) fn call(&mut self, shard: usize, call: Call, token: u64) -> Option<Arc<Answer>> {
        let (parent, call) = (self.position.get(&shard).copied(), Arc::new(call));
        let place = (shard, parent, call.clone());
        let is_valid =
            |id: &NodeId| self.nodes[id].answer.as_ref().is_none_or(|answer| answer.follows(token));
        let id = self.children.get(&place).copied().filter(is_valid).unwrap_or_else(|| {
            self.last_id += 1;
            self.nodes.insert(self.last_id, Node { parent, call, token, answer: None, is_visited: true });
            self.children.insert(place, self.last_id);
            self.last_id
        });
        self.position.insert(shard, id);

        let node = self.nodes.get_mut(&id).expect("it was found or added");
        (node.is_visited, node.token) = (true, token);
        let end = self.unanswered.get(&shard).copied();
        if end.map_or(node.is_unanswered(), |end| Some(end) == parent) {
            self.unanswered.insert(shard, id);
        }
        node.answer.clone()
    }

    pub(super) fn shards_with_unanswered(&self) -> impl Iterator<Item = usize> {
        self.unanswered.keys().copied()
    }

    /// The path to the unanswered calls of a shard, from its first call on.
    fn path(&self, shard: usize) -> Vec<NodeId> {
        let last = self.unanswered.get(&shard).copied();
        let mut path: Vec<_> = std::iter::successors(last, |id| self.nodes[id].parent).collect();
        path.reverse();
        path
    }

    /// The unanswered calls to a shard with their tokens, preceded by the writes of the answered ones.
    pub(super) fn to_send(&self, shard: usize) -> Vec<(Call, u64)> {
        let to_send = |node: &Node| match node.answer.as_deref() {
            None => Some((Call::clone(&node.call), node.token)),
            Some(_) if is_injected(Bug::RemoteCallForgetsWrites) => None,
            Some(Answer::Executed(executed)) => Some((Call::Repeat(executed.steps.get(&shard)?.clone()), 0)),
            Some(_) => None,
        };
        self.path(shard).iter().filter_map(|id| to_send(&self.nodes[id])).collect()
    }

    /// Stores the answers to the first calls of [`Self::to_send`].
    pub(super) fn record(&mut self, shard: usize, answers: Vec<Answer>) {
        let mut answers = answers.into_iter();
        for id in self.path(shard) {
            if let Some(node) = self.nodes.get_mut(&id).filter(|node| node.is_unanswered()) {
                node.answer = answers.next().map(Arc::new);
            }
        }
        self.unanswered.remove(&shard);
    }
}
