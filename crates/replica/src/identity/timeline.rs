//! Timelines. A takeover, a forced recovery and a restore each fork the history: the new log may lack the end
//! of the earlier one (R194).
//!
//! Only nodes on the same timeline exchange Raft messages. So the old members can neither overwrite the new
//! log nor raise its term.

use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

use quorate_inject::inject;
use quorate_keyspace::level::behaviour;
use quorate_keyspace::{FORK_TERMS, TAKEOVER_TERMS, fork_term_at};
use serde::{Deserialize, Serialize};

use super::{Identity, IdentityFile};
use crate::types::{Member, NodeId};

/// Nodes that fork in the same second pick terms that are this far apart.
pub(crate) const TERMS_PER_NODE: u64 = 1024;
/// A timeline remembers this many inherited terms. A node whose log ends before them is copied anew.
const ANCESTRY_MAX: usize = 256;
/// A timeline remembers this many former addresses, clusters and timelines.
const LINEAGE_MAX: usize = 64;
/// As a predecessor: any cluster that has the same secret, and that expects one of its members at this node's
/// address. Only the node that the operator has placed there announces it.
pub(crate) const ANY_CLUSTER: u64 = 0;

/// The part of the log that a timeline has inherited: each term with its last index, oldest first.
pub type Ancestry = Vec<(u64, u64)>;

/// The term with which `node` starts a timeline now. It exceeds `used`, and the term of every fork that was
/// made at least a second earlier.
pub(crate) fn fork_term(used: u64, now_ms: u64, node: NodeId, level: u16) -> u64 {
    let block = if behaviour(level).forks_by_timeline { FORK_TERMS } else { TAKEOVER_TERMS };
    let above_used = (used / block + 1) * block;
    let node_offset = node * TERMS_PER_NODE % FORK_TERMS;

    let term = fork_term_at(now_ms).max(above_used) + node_offset;
    debug_assert!(term > used, "a fork outranks every known term (R194)");
    term
}

/// Where a timeline comes from. It is empty for the takeovers of release b60eeed.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct Lineage {
    /// The term in which `quorate recover` or `quorate restore` has created this cluster, or 0.
    pub created: u64,
    /// The term of the last fork that an operator has ordered. An automatic takeover never stops a cluster
    /// that has replaced its own.
    pub ordered: u64,
    /// The IDs of the clusters that this one has replaced.
    pub predecessors: Vec<u64>,
    /// The earlier timelines whose nodes keep their logs when they move to this one.
    pub continues: Vec<u64>,
    /// The incarnations of the members that the fork has kept.
    pub members: Vec<u64>,
    /// The bus addresses at which nodes of earlier timelines may return.
    pub addresses: Vec<String>,
}

impl Lineage {
    /// Whether this cluster was recovered or restored without replacing another one.
    #[must_use]
    pub fn is_separate_database(&self) -> bool {
        self.created > 0 && self.predecessors.is_empty()
    }

    /// What another node adopts of it.
    #[must_use]
    pub fn inherited(&self) -> Self {
        let mut lineage = self.clone();
        lineage.predecessors.retain(|id| *id != ANY_CLUSTER);
        lineage
    }

    /// Whether a member of the `earlier` timeline has made this fork instead of joining it. No log is forced
    /// before all members have joined, so the logs of both are still those of one Raft group.
    fn is_concurrent_with(&self, earlier: &Self) -> bool {
        let has_same_parent = self.continues.iter().any(|term| earlier.continues.contains(term));
        let adds_no_member = self.members.iter().all(|it| earlier.members.contains(it));
        has_same_parent && adds_no_member
    }
}

/// The timeline of a node, as its identity file stores it.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Timeline {
    /// The term of the fork that started it, or 0 for the first timeline of a cluster.
    pub term: u64,
    /// What it has inherited of log 0.
    pub ancestry: Ancestry,
    /// Whether this node knows that the fork is final. That of a takeover is final once its entry is
    /// committed.
    pub is_committed: bool,
    /// The highest term of a takeover in which this node has agreed to take part.
    pub promised: u64,
    /// Whether this node knows of a later timeline, which it cannot follow with its log.
    pub is_fenced: bool,
    /// The bus addresses of the other members, while there are two regions or after a fork.
    pub peers: Vec<String>,
    /// Where the timeline comes from.
    #[serde(default)]
    pub lineage: Lineage,
    /// This node votes only for logs that end in this term or a later one. `None` stands for `term`.
    #[serde(default)]
    pub election_floor: Option<u64>,
    /// If a later timeline has no place for this node: the ancestry of that timeline, until the lost writes
    /// are listed.
    #[serde(default)]
    pub superseded_by: Option<Ancestry>,
    /// Whether this recovered cluster has never started, and replaces its predecessor only if that has not
    /// come back by then.
    #[serde(default)]
    pub is_provisional: bool,
}

/// What a node does about a later timeline.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Transition {
    /// It changes the timeline and keeps its logs.
    Continue,
    /// It drops the entries that the timeline lacks, if it has any.
    Rewind,
    /// It is no member there, and never serves again.
    Stop,
}

/// Appends the items that the list lacks, and drops the oldest ones beyond the limit.
pub(crate) fn remember<T: PartialEq>(list: &mut Vec<T>, items: impl IntoIterator<Item = T>) {
    for item in items {
        list.retain(|known| *known != item);
        list.push(item);
    }
    list.drain(..list.len().saturating_sub(LINEAGE_MAX));
}

impl Timeline {
    /// The number of the timeline, for the operator: how many forks have led to it.
    #[must_use]
    pub fn number(&self) -> u64 {
        let terms = self.ancestry.iter().map(|(term, _)| *term).chain([self.rank()]);
        BTreeSet::from_iter(terms.map(|term| term / FORK_TERMS).filter(|second| *second > 0)).len() as u64
    }

    /// Orders the timelines of a cluster and of its predecessors: the term of the last fork.
    #[must_use]
    pub fn rank(&self) -> u64 {
        self.term.max(self.lineage.created)
    }

    /// Whether the node exchanges no Raft messages, because it is between two timelines.
    #[must_use]
    pub fn is_detached(&self) -> bool {
        self.is_fenced || self.promised > self.term
    }

    /// Whether no takeover is under way to start this timeline.
    #[must_use]
    pub fn is_final(&self) -> bool {
        self.term == 0 || self.is_committed
    }

    /// Whether `node` may have picked the term that this node has promised.
    #[must_use]
    pub fn is_promised_to(&self, node: NodeId) -> bool {
        self.promised % FORK_TERMS == node * TERMS_PER_NODE % FORK_TERMS
    }

    /// The ancestry of a fork from a log of this timeline that has these terms.
    pub(crate) fn ancestry_with(&self, terms: Ancestry) -> Ancestry {
        // The log is the authority for its own terms. The stored ancestry adds those that compaction has
        // purged.
        let mut ancestry = self.ancestry.clone();
        ancestry.retain(|(term, _)| terms.first().is_none_or(|(first, _)| term < first));
        ancestry.extend(terms);

        ancestry.split_off(ancestry.len().saturating_sub(ANCESTRY_MAX))
    }

    /// The timeline that starts with `term`. It keeps the `members` that are not `lost`, and fences the
    /// others.
    #[must_use]
    pub fn fork(
        &self,
        term: u64,
        ancestry: Ancestry,
        members: &BTreeMap<NodeId, Member>,
        lost: &[NodeId],
    ) -> Self {
        let kept = members.iter().filter(|(id, _)| !lost.contains(id)).map(|(_, member)| member.incarnation);
        let mut lineage =
            Lineage { ordered: term, members: kept.collect(), continues: Vec::new(), ..self.lineage.clone() };
        remember(&mut lineage.addresses, members.values().map(|member| member.bus.clone()));
        Self { term, ancestry, promised: term, lineage, ..Self::default() }
    }

    /// Makes this fork one that the nodes of `parent` join with their logs as they are.
    #[must_use]
    pub fn continuing(mut self, parent: &Self) -> Self {
        remember(&mut self.lineage.continues, parent.lineage.continues.iter().copied().chain([parent.term]));
        Self { is_committed: true, ..self }
    }

    /// Makes this fork the first timeline of a new cluster, which replaces the given ones.
    pub(crate) fn replacing(mut self, clusters: impl IntoIterator<Item = u64>) -> Self {
        remember(&mut self.lineage.predecessors, clusters);
        self.lineage.created = self.term;
        Self { term: 0, promised: 0, ..self }
    }

    /// Moves to a later timeline, which ends any promise.
    pub(crate) fn follow(&mut self, later: &Self) {
        let peers = std::mem::take(&mut self.peers);

        // `ANY_CLUSTER` is not inherited, but the node that has it keeps it.
        let keeps_wildcard = self.lineage.predecessors.contains(&ANY_CLUSTER);
        let mut lineage = later.lineage.inherited();
        lineage.predecessors.extend(keeps_wildcard.then_some(ANY_CLUSTER));

        *self = Self {
            lineage,
            promised: later.term,
            peers,
            is_fenced: false,
            election_floor: None,
            superseded_by: None,
            ..later.clone()
        };
        debug_assert!(!self.is_detached(), "a node that follows a timeline exchanges Raft messages on it");
    }

    /// Moves to a later timeline that continues this one, so the node keeps its logs.
    pub fn continue_on(&mut self, later: &Self) {
        // If no log has an entry of the later timeline yet, its term as the floor would prevent every
        // election.
        let floor = self.election_floor.unwrap_or(self.term);
        self.follow(later);
        self.election_floor = Some(floor);
    }

    /// The lowest term in which a node may propose writes. Only a fork that keeps the logs has one, because
    /// only there can a leader keep its earlier term (R195).
    pub(super) fn proposal_floor(&self) -> u64 {
        if self.lineage.continues.is_empty() { 0 } else { self.term }
    }

    pub(super) fn is_first(&self) -> bool {
        *self == Self::default()
    }
}

/// Tells a connection whether the node is still on the timeline on which it was opened.
#[derive(Clone)]
pub(crate) struct TimelineGuard {
    /// The node's current [`Identity::bus_cluster`].
    current: Arc<AtomicU64>,
    /// Its value in the handshake of the connection.
    opened: u64,
}

impl TimelineGuard {
    pub(crate) fn check(&self) -> io::Result<()> {
        inject!(TakeoverLeavesLinkOpen => return Ok(()));
        if self.current.load(Ordering::SeqCst) == self.opened {
            return Ok(());
        }
        Err(io::Error::new(
            io::ErrorKind::ConnectionAborted,
            "this node has left the timeline of the connection",
        ))
    }
}

impl IdentityFile {
    /// The cluster ID that handshakes compare. A detached or contradicted node mixes in its random
    /// incarnation, so that it matches no other node.
    pub(super) fn bus_cluster(&self) -> u64 {
        let is_detached = self.timeline.is_detached() || self.contradiction.is_some();
        self.cluster ^ if is_detached { self.incarnation } else { self.timeline.term }
    }

    /// Whether this is a separate database that was recovered or restored, and has not started since.
    pub(crate) fn is_new_separate_database(&self) -> bool {
        self.place.is_none() && self.timeline.lineage.is_separate_database()
    }

    /// Whether the node last ran on other files than those with this fingerprint.
    pub(crate) fn ran_on_other_files(&self, file: &str) -> bool {
        self.place
            .as_ref()
            .is_some_and(|place| place.file != file && !place.file.is_empty() && !file.is_empty())
    }

    /// What this node must do about a node of `cluster` that is on the timeline `other`. `None` unless that
    /// supersedes its own.
    pub(crate) fn transition_to(
        &self,
        cluster: u64,
        other: &Timeline,
        is_at_member_address: bool,
    ) -> Option<Transition> {
        if cluster != self.cluster {
            return self.is_replaced_by(cluster, other, is_at_member_address).then_some(Transition::Stop);
        }

        // A takeover that is not committed may still fail, so only the nodes that take part follow it.
        let own = &self.timeline;
        let is_binding = other.is_committed || other.term == own.promised;
        if other.term <= own.term || !is_binding {
            return None;
        }

        // The takeovers of release b60eeed list no members, and keep them all.
        let lineage = &other.lineage;
        if !lineage.members.is_empty() && !lineage.members.contains(&self.incarnation) {
            return Some(Transition::Stop);
        }

        // A fenced node has already learned that it cannot keep its log.
        let keeps_logs = lineage.continues.contains(&own.term) || lineage.is_concurrent_with(&own.lineage);
        Some(if keeps_logs && !own.is_fenced { Transition::Continue } else { Transition::Rewind })
    }

    /// Whether another cluster, which is on the timeline `other`, replaces that of this node.
    fn is_replaced_by(&self, cluster: u64, other: &Timeline, is_at_member_address: bool) -> bool {
        let own = &self.timeline.lineage;
        let theirs = &other.lineage;

        let is_ours = |id: &u64| *id == self.cluster || (*id != ANY_CLUSTER && own.predecessors.contains(id));
        let shares_ancestor = theirs.predecessors.iter().chain([&cluster]).any(is_ours);
        let has_taken_address = is_at_member_address && theirs.predecessors.contains(&ANY_CLUSTER);

        // Only forks that an operator has ordered count, because the old nodes may take over automatically.
        let is_later = theirs.ordered > own.ordered;
        (shares_ancestor || has_taken_address) && is_later && other.is_final()
    }
}

impl Identity {
    /// What this node must do about a node of `cluster` that is on the timeline `other`. `None` unless that
    /// supersedes its own.
    pub fn transition_to(
        &self,
        cluster: u64,
        other: &Timeline,
        is_at_member_address: bool,
    ) -> Option<Transition> {
        self.stored().transition_to(cluster, other, is_at_member_address)
    }

    /// Durably moves the data directory of a stopped node to a new cluster. Blocks.
    pub(crate) fn move_to_cluster(
        &self,
        cluster: u64,
        timeline: Timeline,
        has_foreign_backups: bool,
    ) -> io::Result<()> {
        let stored = &mut *self.stored();
        debug_assert_ne!(stored.cluster, cluster, "a forced log never meets the old members (R8)");
        stored.cluster = cluster;
        stored.timeline = timeline;
        stored.place = None;
        stored.has_foreign_backups = has_foreign_backups;

        // The history of this directory is that of the new cluster.
        stored.is_distrusted = false;
        stored.contradiction = None;
        stored.stopped_members.clear();

        self.bus_cluster.store(stored.bus_cluster(), Ordering::SeqCst);
        stored.save(&self.env, &self.path)
    }

    /// Whether `backup-to` names the location of the cluster that this one was copied from, and must be
    /// cleared.
    pub fn has_foreign_backups(&self) -> bool {
        self.stored().has_foreign_backups
    }

    /// Durably records that `backup-to` was cleared. Blocks.
    pub fn forget_foreign_backups(&self) -> io::Result<()> {
        self.stored().has_foreign_backups = false;
        self.save()
    }

    /// This node's timeline.
    pub fn timeline(&self) -> Timeline {
        self.stored().timeline.clone()
    }

    /// Durably changes the timeline. Connections of the previous one end. Blocks, unless nothing changes.
    pub fn update_timeline(&self, change: impl FnOnce(&mut Timeline)) -> io::Result<()> {
        let mut stored = self.stored();
        let mut new = stored.clone();
        change(&mut new.timeline);
        if new == *stored {
            return Ok(());
        }

        // The node acts on a timeline only once it is durable, so that a crash cannot take it back.
        new.save(&self.env, &self.path)?;
        self.proposal_floor.store(new.timeline.proposal_floor(), Ordering::SeqCst);
        self.bus_cluster.store(new.bus_cluster(), Ordering::SeqCst);
        *stored = new;
        Ok(())
    }

    /// The cluster ID in the names of backups. It differs for each timeline, because their logs do not
    /// continue each other.
    pub fn backup_cluster(&self) -> String {
        let stored = self.stored();
        format!("{:016x}", stored.cluster ^ stored.timeline.term.reverse_bits())
    }

    /// The cluster ID that handshakes compare. It differs for each timeline, and no other node has that of a
    /// detached node.
    pub(crate) fn bus_cluster(&self) -> u64 {
        self.bus_cluster.load(Ordering::SeqCst)
    }

    /// What the handshake of this shard XORs into [`Self::bus_cluster`], so that a closed shard never talks
    /// to its successor (R231).
    pub(crate) fn generation_mask(&self) -> u64 {
        generation_mask(self.shard.generation())
    }

    /// The cluster ID in the handshake of a repair. Unlike in [`Self::bus_cluster`], a detached node has that
    /// of the timeline that its files belong to (R198).
    pub(crate) fn repair_cluster(&self) -> u64 {
        let mut attached = self.stored().clone();
        attached.timeline.is_fenced = false;
        attached.timeline.promised = attached.timeline.term;
        debug_assert!(!attached.timeline.is_detached(), "a repair reaches the nodes of its own timeline");
        attached.bus_cluster()
    }

    /// The lowest term in which this node may propose writes. A leader that has kept its term across a fork
    /// would issue the fencing tokens of the earlier timeline (R195).
    pub(crate) fn proposal_floor(&self) -> u64 {
        self.proposal_floor.load(Ordering::SeqCst)
    }

    /// The guard of a connection whose handshake had this [`Self::bus_cluster`].
    pub(crate) fn timeline_guard(&self, bus_cluster: u64) -> TimelineGuard {
        TimelineGuard { current: self.bus_cluster.clone(), opened: bus_cluster }
    }

    /// Whether a log that ends in this term may be elected. Until it has the entry of the takeover, it lists
    /// the former voters (R160).
    pub fn may_lead_after(&self, last_term: u64) -> bool {
        inject!(FencedRegionElects => return true);

        // A timeline describes only log 0.
        let timeline = &self.stored().timeline;
        !self.is_shard_zero() || last_term >= timeline.election_floor.unwrap_or(timeline.term)
    }
}

/// What a generation of logs changes in a cluster ID. It is 0 for the first generation, and different for
/// each.
#[must_use]
pub fn generation_mask(generation: u32) -> u64 {
    u64::from(generation).wrapping_mul(0x9e37_79b9_7f4a_7c15)
}

#[cfg(test)]
mod tests {
    use super::*;

    const NOW_MS: u64 = 1_800_000_000_000;

    #[test]
    fn a_later_fork_has_a_higher_term_without_knowing_the_earlier_ones() {
        let first = fork_term(7, NOW_MS, 4095, 8);
        let second = fork_term(first + 3, NOW_MS + 1000, 65_535, 8);
        let unaware = fork_term(7, NOW_MS + 2000, 1, 8);
        assert!(first < second && second < unaware && unaware < 1 << 53);
        assert!(fork_term(unaware, 0, 1, 8) > unaware, "a clock that is behind");
        assert!(fork_term(first, NOW_MS, 1, 7) / TAKEOVER_TERMS > first / TAKEOVER_TERMS);
    }

    #[test]
    fn each_kind_of_fork_has_its_transition() {
        let members = BTreeMap::from([1, 2].map(|id| (id, Member { incarnation: id, ..Member::default() })));
        let node = |cluster, timeline: &Timeline| IdentityFile {
            cluster,
            incarnation: 1,
            timeline: timeline.clone(),
            ..IdentityFile::default()
        };
        let first = Timeline::default();
        let fork = |term, lost: &[NodeId]| first.fork(term, Vec::new(), &members, lost);
        let takeover = Timeline { is_committed: true, ..fork(10, &[]) };
        let (recovered, restored) = (fork(20, &[]).replacing([7]), fork(20, &[]).replacing([ANY_CLUSTER]));
        let automatic = Timeline { term: 30, ..takeover.clone() };
        let recovery = |term, lost: &[NodeId]| fork(term, lost).continuing(&first);
        for (own, cluster, other, is_at_member_address, transition) in [
            (node(7, &first), 7, fork(10, &[]), true, None),
            (node(7, &first), 7, takeover.clone(), true, Some(Transition::Rewind)),
            (node(7, &takeover), 7, first.clone(), true, None),
            (node(7, &first), 7, fork(20, &[2]).continuing(&first), true, Some(Transition::Continue)),
            (node(7, &first), 7, fork(20, &[1]).continuing(&first), true, Some(Transition::Stop)),
            (node(7, &takeover), 7, fork(20, &[]).continuing(&first), true, Some(Transition::Rewind)),
            (node(7, &takeover), 9, recovered.clone(), false, Some(Transition::Stop)),
            (node(7, &recovery(10, &[2])), 7, recovery(20, &[2]), true, Some(Transition::Continue)),
            (node(7, &recovery(10, &[2])), 7, recovery(20, &[]), true, Some(Transition::Rewind)),
            (node(9, &recovered), 7, automatic.clone(), true, None),
            (node(7, &automatic), 9, recovered.clone(), true, Some(Transition::Stop)),
            (node(9, &recovered), 7, takeover.clone(), true, None),
            (node(9, &recovered), 11, fork(30, &[]).replacing([7]), false, Some(Transition::Stop)),
            (node(7, &first), 9, fork(20, &[]).replacing([]), true, None),
            (node(7, &first), 9, restored.clone(), true, Some(Transition::Stop)),
            (node(7, &first), 9, restored.clone(), false, None),
            (
                node(7, &first),
                9,
                Timeline { lineage: restored.lineage.inherited(), ..restored.clone() },
                true,
                None,
            ),
            (node(9, &restored), 11, fork(30, &[]).replacing([ANY_CLUSTER]), false, None),
        ] {
            assert_eq!(
                own.transition_to(cluster, &other, is_at_member_address),
                transition,
                "{own:?} {other:?}"
            );
        }
    }
}
