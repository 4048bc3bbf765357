//! The primaries and replicas that cluster clients see.
//!
//! Every node serves every key, and a node can be the primary of one shard and a follower in others. In Redis
//! Cluster a node has one role, and client libraries keep only one for each address. A connection with
//! redirects therefore sees *groups*: each primary with the slots of all its shards, and each other node as a
//! replica of one primary.

use std::collections::BTreeMap;
use std::ops::Range;
use std::sync::Arc;

use quorate_keyspace::{ShardFilter, SlotMap};
use quorate_replica::{NodeId, RaftView};

use super::Node;
use crate::connection::Connection;

/// Slots, and the nodes that are listed for them. `view.leader` is the primary.
pub(crate) struct Group {
    pub(crate) slots: Vec<Range<u16>>,
    pub(crate) view: RaftView,
}

/// The cluster as this node describes it at one moment.
pub(crate) struct Topology {
    me: NodeId,
    slot_map: Arc<SlotMap>,
    /// All nodes that clients may see.
    pub(crate) view: RaftView,
    /// By shard number.
    pub(crate) shards: Vec<Group>,
    /// The shards without a leader, for which this node names itself.
    pub(crate) stand_in: ShardFilter,
}

impl Node {
    /// Whether new connections get redirects.
    pub(crate) fn redirects_by_default(&self) -> bool {
        (self.config.redirect() || self.config.cluster_enabled()) && !self.config.announces_standalone()
    }

    /// Whether a connection sees this node as one standalone primary. A client that gets redirects needs the
    /// slot map, so it does not.
    pub(crate) fn looks_standalone(&self, connection: &Connection) -> bool {
        self.config.announces_standalone() && !connection.modes.redirects.get()
    }

    /// Whether a connection sees this node as a node of Redis Cluster.
    pub(crate) fn is_cluster_mode(&self, connection: &Connection) -> bool {
        connection.modes.redirects.get() && self.config.cluster_enabled()
    }

    /// The current topology, with TLS addresses if `is_tls`. May be called during apply.
    ///
    /// During an election this node reports itself as the primary: it accepts every command, and some clients
    /// cache an incomplete slot map forever. Without a majority it does not, so that clients ask another
    /// node.
    pub(crate) fn topology(&self, is_tls: bool) -> Topology {
        let (me, slot_map) = (self.cluster.node_id(), self.shards.visible_slot_map());
        let has_majority = self.cluster.liveness().failures_to_spare().is_some();
        let logs = self.shards.is_multi_shard().then(|| self.shards.logs_of_table());
        let (mut shards, mut is_stand_in) = (Vec::new(), Vec::new());
        for (shard, slots) in slot_map.slots().into_iter().enumerate() {
            let log = logs.as_ref().map_or(0, |logs| logs.get(shard).copied().unwrap_or(shard));
            let view = self.view_of_shard(log, is_tls);
            // The failure detector may be faster. A slot map with this node as the primary would then omit
            // the majority.
            let is_lost = self.lacks_quorum(log) || !has_majority && !self.quorum_wait(log).is_zero();
            let is_candidate = |id: &NodeId| has_majority && !is_lost && view.members.contains_key(id);
            let primary =
                self.shards.advertised(shard).filter(is_candidate).or(view.leader).filter(|_| !is_lost);
            let leader = primary.or(Some(me).filter(is_candidate));
            is_stand_in.push(primary != leader);
            shards.push(Group { slots, view: RaftView { leader, ..view } });
        }
        let stand_in = ShardFilter::new(slot_map.clone(), |shard| is_stand_in[shard]);
        Topology { me, slot_map, view: self.view_of_shard(0, is_tls), shards, stand_in }
    }
}

impl Topology {
    /// The shards that own slots, each with its primary.
    fn served(&self) -> impl Iterator<Item = (NodeId, &Group)> {
        let owners = self.shards.iter().filter(|shard| !shard.slots.is_empty());
        owners.filter_map(|shard| Some((shard.view.leader?, shard)))
    }

    /// Whether this node is the primary of any slot.
    pub(crate) fn is_primary(&self) -> bool {
        self.served().any(|(primary, _)| primary == self.me)
    }

    /// Whether each shard with slots has a primary that the other nodes name too.
    pub(crate) fn is_settled(&self) -> bool {
        let mut owners = self.shards.iter().enumerate().filter(|(_, shard)| !shard.slots.is_empty());
        owners.all(|(number, shard)| shard.view.leader.is_some() && !self.stand_in.has_shard(number))
    }

    /// The primary of each node's group. A replica joins the smallest group, if possible one whose data it
    /// hosts.
    fn primaries(&self) -> BTreeMap<NodeId, NodeId> {
        let mut primaries: BTreeMap<_, _> = self.served().map(|(primary, _)| (primary, primary)).collect();
        for id in self.view.members.keys() {
            let rank = |(primary, shard): &(NodeId, &Group)| {
                let size = primaries.values().filter(|of| *of == primary).count();
                (!shard.view.members.contains_key(id), size, *primary)
            };
            if let Some((primary, _)) = self.served().min_by_key(rank) {
                primaries.entry(*id).or_insert(primary);
            }
        }
        primaries
    }

    /// One group for each primary, in the order of their first slots.
    pub(crate) fn groups(&self) -> Vec<Group> {
        let (primaries, mut groups) = (self.primaries(), Vec::<Group>::new());
        for (slots, shard) in self.slot_map.ranges() {
            let leader = self.shards[shard].view.leader;
            match groups.iter_mut().find(|group| group.view.leader == leader) {
                Some(group) => match group.slots.last_mut().filter(|last| last.end == slots.start) {
                    Some(last) => last.end = slots.end,
                    None => group.slots.push(slots),
                },
                None if leader.is_some() => {
                    let mut view = RaftView { leader, ..self.view.clone() };
                    view.members.extend(self.shards[shard].view.members.clone());
                    view.members.retain(|id, _| primaries.get(id).copied() == leader);
                    groups.push(Group { slots: vec![slots], view });
                }
                None => {}
            }
        }
        groups
    }

    /// The group that this node is in.
    pub(crate) fn own_group(&self) -> Option<Group> {
        self.groups().into_iter().find(|group| group.view.members.contains_key(&self.me))
    }

    /// The shards of this node's group. `None` stands for all shards.
    pub(crate) fn own_shards(&self) -> Option<ShardFilter> {
        let primary = *self.primaries().get(&self.me)?;
        // A shard without slots may still have keys, by a range rule or during a migration. They count where
        // slot 0 does.
        let is_own = |shard: usize| {
            let listed = if self.shards[shard].slots.is_empty() { self.slot_map.owner(0) } else { shard };
            self.shards[listed].view.leader == Some(primary)
        };
        (!(0..self.shards.len()).all(is_own)).then(|| ShardFilter::new(self.slot_map.clone(), is_own))
    }
}
