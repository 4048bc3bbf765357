//! Replica placement for `shard-placement spread`: the assignment of shards to nodes, and a pure function for
//! its next change.

use std::collections::{BTreeMap, BTreeSet};

use quorate_replica::{NodeId, Role};

use super::voters::{Candidate, PlacementPrefs, VoterSwap};

/// The replicated setting in shard 0 that stores the placement.
pub const PLACEMENT_SETTING: &str = "member.places";
/// The most shards that are copied at the same time (R51).
const COPIES_MAX: usize = 2;
/// A shard that is being removed counts as emptied once it has at most this many bytes.
const EMPTIED_BYTES_MAX: u64 = 1 << 20;

/// The planned voters of shards 1, 2 and so on. A shard that is not listed is on all nodes.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct ReplicaPlacement(pub(crate) Vec<Vec<NodeId>>);

/// The memory use of the shards, and a node's capacity.
#[derive(Debug, Clone, Default)]
pub struct ShardSizes {
    /// The bytes of each shard, starting with shard 0.
    pub shards: Vec<u64>,
    /// The most bytes that a node may host; 0 is unlimited.
    pub node_capacity: u64,
}

/// The cluster state that placement decisions are based on.
#[derive(Clone)]
pub(crate) struct PlacementInput {
    /// All members, marked with whether they vote in shard 0.
    pub(crate) members: Vec<Candidate>,
    /// The current voters of shards 1, 2 and so on, or `None` for a shard without a leader.
    pub(crate) actual: Vec<Option<Vec<NodeId>>>,
    /// The replicas without a vote, by shard and node. One that has moved may stay for the backups.
    pub(crate) learners: BTreeSet<(u32, NodeId)>,
    /// `replication-factor`.
    pub(crate) replication_factor: usize,
    /// A member that is being removed.
    pub(crate) leaving: Option<NodeId>,
    pub(crate) sizes: ShardSizes,
}

impl ReplicaPlacement {
    /// Parses the setting. Returns `None` if it belongs to another cluster, from which this one was restored.
    #[must_use]
    pub fn parse(setting: &[u8], cluster: u64) -> Option<Self> {
        let mut words = std::str::from_utf8(setting).ok()?.split(' ');
        words.next().filter(|word| *word == cluster.to_string())?;
        words.map(|word| word.split(',').map(|id| id.parse().ok()).collect()).collect::<Option<_>>().map(Self)
    }

    pub(crate) fn setting(&self, cluster: u64) -> String {
        self.0.iter().fold(cluster.to_string(), |text, voters| text + " " + &list(voters))
    }

    pub(crate) fn of(&self, shard: u32) -> Option<&Vec<NodeId>> {
        self.0.get(shard.checked_sub(1)? as usize)
    }

    /// The number of shards placed on a node.
    pub(crate) fn load(&self, id: NodeId) -> usize {
        self.0.iter().filter(|voters| voters.contains(&id)).count()
    }

    /// The placement after the next change, and a description for the log.
    pub(crate) fn next(&self, prefs: &PlacementPrefs, input: &PlacementInput) -> Option<(Self, String)> {
        if let Some(corrected) = self.next_correction(input) {
            return Some(corrected);
        }

        let shards = || self.0.iter().zip(&input.actual).enumerate();
        let copying = shards()
            .filter(|(_, (planned, actual))| actual.as_ref().is_some_and(|actual| actual != *planned))
            .count();
        let steady = shards()
            .filter(|(_, (planned, actual))| copying < COPIES_MAX && actual.as_ref() == Some(planned));
        let steps = steady.filter_map(|(at, _)| Some((at, self.step(at, prefs, input)?)));
        // Among equal steps, that of an empty shard copies nothing.
        let has_data = |at: usize| input.sizes.shards.get(at + 1).is_some_and(|bytes| *bytes > 0);
        let (at, (_, voters, why)) = steps.min_by_key(|(at, (urgency, ..))| (*urgency, has_data(*at)))?;
        Some(self.with_voters(at, voters, why))
    }

    /// Like [`Self::next`], but only the changes that do not depend on the sizes of the shards.
    pub(crate) fn next_correction(&self, input: &PlacementInput) -> Option<(Self, String)> {
        if self.0.len() < input.actual.len() {
            let mut next = self.clone();
            next.0.resize(
                input.actual.len(),
                input.members.iter().filter(|m| m.is_voter).map(|m| m.id).collect(),
            );
            return Some((next, "placing each shard on its voters only".to_owned()));
        }

        self.0.iter().zip(&input.actual).enumerate().find_map(|(at, (planned, actual))| {
            let (voters, why) = input.correction(planned, actual.as_ref())?;
            Some(self.with_voters(at, voters, why))
        })
    }

    /// The placement with other voters for one shard, and a description for the log.
    fn with_voters(&self, at: usize, mut voters: Vec<NodeId>, why: &str) -> (Self, String) {
        voters.sort_unstable();
        let what = format!(
            "moving shard {} from nodes {} to nodes {}: {why}",
            at + 1,
            list(&self.0[at]),
            list(&voters)
        );
        let mut next = self.clone();
        next.0[at] = voters;
        (next, what)
    }

    /// A better voter set for a shard, with its urgency (lowest first) and the reason.
    pub(crate) fn step(
        &self,
        at: usize,
        prefs: &PlacementPrefs,
        input: &PlacementInput,
    ) -> Option<(u8, Vec<NodeId>, &'static str)> {
        let (voters, ShardSizes { shards, node_capacity: most }) = (&self.0[at], &input.sizes);
        if at + 1 >= prefs.shards && shards.get(at + 1).is_some_and(|bytes| *bytes <= EMPTIED_BYTES_MAX) {
            // Commands for all shards still need this one's quorum. On the voters of shard 0 it cannot lose
            // that alone (R144).
            let stays = |m: &&Candidate| m.is_voter && input.leaving != Some(m.id);
            let mut first: Vec<_> = input.members.iter().filter(stays).map(|m| m.id).collect();
            first.sort_unstable();
            let is_up =
                |id: &NodeId| voters.contains(id) || input.member(*id).is_some_and(|m| m.down_for.is_none());
            if first.iter().all(is_up)
                && input.has_live_majority(&first)
                && input.has_data_in_each_majority(&first)
            {
                return (first != *voters).then_some((
                    1,
                    first,
                    "it is no longer used, and follows the voters of shard 0",
                ));
            }
        }
        let has_room = |id: NodeId| {
            let would_host = |shard: u32| {
                shard as usize == at + 1
                    || self.of(shard).is_none_or(|voters| voters.contains(&id))
                    || input.learners.contains(&(shard, id))
            };
            *most == 0
                || (0..)
                    .zip(shards)
                    .filter(|(shard, _)| would_host(*shard))
                    .map(|(_, bytes)| bytes)
                    .sum::<u64>()
                    <= *most
        };
        let of_shard = |m: &Candidate| Candidate {
            is_voter: voters.contains(&m.id),
            is_eligible: m.is_eligible
                && (m.role == Role::Witness || has_room(m.id))
                && input.leaving != Some(m.id),
            ..m.clone()
        };
        let mut members: Vec<_> = input.members.iter().map(of_shard).collect();
        let in_use = Self(self.0.iter().take(prefs.shards.saturating_sub(1)).cloned().collect());
        members.sort_by_key(|m| in_use.load(m.id));
        let voters_in_zone = |of: &Candidate, among: &[NodeId]| {
            members.iter().filter(|m| among.contains(&m.id) && m.zone == of.zone).count()
        };
        let is_spare = |m: &&Candidate| prefs.is_spare(m, Role::Data);
        let without = |id: NodeId| voters.iter().copied().filter(|voter| *voter != id).collect::<Vec<_>>();
        let swapped = |from: NodeId, to: NodeId| [without(from), vec![to]].concat();

        let (first, mut more) = (input.members.iter().filter(|m| m.is_voter), voters.to_vec());
        let witnesses = first
            .clone()
            .filter(|m| m.role == Role::Witness && m.down_for.is_none() && input.leaving != Some(m.id));
        while more.len() < first.clone().count().min(input.replication_factor | 1)
            && let Some(new) = witnesses
                .clone()
                .chain(members.iter().filter(is_spare))
                .filter(|m| !more.contains(&m.id))
                .min_by_key(|m| voters_in_zone(m, &more))
        {
            more.push(new.id);
        }
        if more.len() > voters.len() && input.has_data_in_each_majority(&more) {
            return Some((0, more, "it has too few replicas"));
        }
        if voters.len() > input.replication_factor | 1 {
            let removable =
                members.iter().filter(|m| m.is_voter && input.has_data_in_each_majority(&without(m.id)));
            let to_remove = removable
                .max_by_key(|m| (m.down_for.is_some(), m.role == Role::Witness, voters_in_zone(m, voters)))?;
            return Some((3, without(to_remove.id), "it has more replicas than replication-factor"));
        }
        let mut prefs = prefs.clone();
        prefs
            .drained
            .extend(members.iter().filter(|m| m.role == Role::Reader).map(|m| m.id).chain(input.leaving));
        if let Some(VoterSwap { from, to, why, urgency }) = prefs.swap(&members, 0) {
            return Some((urgency, swapped(from, to), why));
        }
        let all_up = members.iter().all(|m| m.down_for.is_none() || self.load(m.id) == 0);
        // A new shard is the cheapest to move, but it can move only once it has a leader.
        let all_up = all_up && input.actual.iter().all(Option::is_some);
        let mut pairs = members
            .iter()
            .rev()
            .filter(|m| all_up && at < in_use.0.len() && m.is_voter && m.role == Role::Data)
            .flat_map(|from| members.iter().filter(is_spare).map(move |to| (from, to)));
        let (from, to) = pairs.find(|(from, to)| {
            let rest = without(from.id);
            in_use.load(from.id) >= in_use.load(to.id) + 2
                && voters_in_zone(to, &rest) <= voters_in_zone(from, &rest)
        })?;
        Some((4, swapped(from.id, to.id), "a node hosts more than its share of the shards"))
    }
}

impl PlacementInput {
    fn member(&self, id: NodeId) -> Option<&Candidate> {
        self.members.iter().find(|m| m.id == id)
    }

    /// Whether every majority of these voters includes a node with data.
    fn has_data_in_each_majority(&self, voters: &[NodeId]) -> bool {
        let witnesses = voters.iter().filter(|id| self.member(**id).is_some_and(|m| m.role == Role::Witness));
        !voters.is_empty() && witnesses.count() * 2 <= voters.len()
    }

    /// Whether a majority of these voters is up.
    fn has_live_majority(&self, voters: &[NodeId]) -> bool {
        let is_up = |id: &&NodeId| self.member(**id).is_some_and(|m| m.down_for.is_none());
        voters.iter().filter(is_up).count() * 2 > voters.len()
    }

    /// A change that copies no data, and so need not wait for other changes.
    fn correction(
        &self,
        planned: &[NodeId],
        actual: Option<&Vec<NodeId>>,
    ) -> Option<(Vec<NodeId>, &'static str)> {
        let stays = |id: &NodeId| self.member(*id).is_some() && self.leaving != Some(*id);
        let is_there = |id: &NodeId| stays(id) && self.member(*id).is_some_and(|m| m.down_for.is_none());
        if let Some(actual) =
            actual.filter(|actual| planned.iter().any(|id| !actual.contains(id) && !is_there(id)))
        {
            return Some((actual.clone(), "the destination node is down"));
        }

        // A shard never adopts voters without a live majority, and only a shard that has reached its plan is
        // repaired.
        if let Some(actual) =
            actual.filter(|actual| !self.has_live_majority(planned) && self.has_live_majority(actual))
        {
            return Some((actual.clone(), "most of the planned nodes are down"));
        }

        let rest: Vec<_> = planned.iter().copied().filter(stays).collect();
        let has_former_member = planned.iter().any(|id| self.member(*id).is_none());
        let is_reachable = self.has_live_majority(&rest) || has_former_member;
        (rest != planned && is_reachable && self.has_data_in_each_majority(&rest))
            .then_some((rest, "a node is being removed"))
    }
}

pub(crate) fn list(ids: &[NodeId]) -> String {
    ids.iter().map(NodeId::to_string).collect::<Vec<_>>().join(",")
}

/// Picks a preferred leader from each list, so that no picked node leads 2 or more shards more than another
/// node of the same list.
pub(crate) fn assign_leaders(choices: &[Vec<NodeId>]) -> Vec<Option<NodeId>> {
    let (mut leaders, mut led) = (vec![None; choices.len()], BTreeMap::<NodeId, usize>::new());
    loop {
        let before = leaders.clone();
        for (preferred, choice) in leaders.iter_mut().zip(choices) {
            preferred.iter().for_each(|id| *led.entry(*id).or_default() -= 1);
            *preferred = choice
                .iter()
                .copied()
                .min_by_key(|id| (led.get(id).copied().unwrap_or(0), *preferred != Some(*id)));
            preferred.iter().for_each(|id| *led.entry(*id).or_default() += 1);
        }
        if leaders == before {
            return leaders;
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::placement::voters::tests::{members, prefs};

    /// The final placement of 12 shards that follow each step immediately.
    fn settled(
        mut placement: ReplicaPlacement,
        nodes: &str,
        drained: &[NodeId],
        leaving: Option<NodeId>,
    ) -> ReplicaPlacement {
        for _ in 0..200 {
            let actual = (0..12).map(|at| placement.0.get(at).cloned()).collect();
            match placement.next(
                &prefs(drained),
                &PlacementInput {
                    members: members(nodes),
                    actual,
                    replication_factor: 3,
                    leaving,
                    learners: BTreeSet::new(),
                    sizes: ShardSizes::default(),
                },
            ) {
                Some((next, _)) => placement = next,
                None => return placement,
            }
        }
        panic!("no end: {placement:?}")
    }

    fn loads(placement: &ReplicaPlacement) -> [usize; 6] {
        [1, 2, 3, 4, 5, 6].map(|id| placement.load(id))
    }

    #[test]
    fn copies_spread_over_nodes_and_zones_and_leave_those_that_go() {
        let even = settled(ReplicaPlacement::default(), "Av Av Bv B C C", &[], None);
        assert_eq!(loads(&even), [6; 6]);
        assert!(even.0.iter().all(|voters| voters.iter().map(|id| id.div_ceil(2)).eq(1..=3)), "{even:?}");
        assert_eq!(settled(even.clone(), "Av Av Bv B Cs Cs", &[], None), even, "a whole zone is down");
        assert_eq!(loads(&settled(even.clone(), "Av Av Bv B C Cs", &[], None)), [6, 6, 6, 6, 12, 0]);
        assert_eq!(loads(&settled(even.clone(), "Av Av Bv B C C", &[2, 4], Some(6))), [12, 0, 12, 0, 12, 0]);
        let leaders = assign_leaders(&even.0);
        assert!(
            (1..=6)
                .all(|id| (1..=3)
                    .contains(&leaders.iter().filter(|preferred| **preferred == Some(id)).count())),
            "{leaders:?}"
        );
        assert_eq!(ReplicaPlacement::parse(even.setting(7).as_bytes(), 8), None);
        assert_eq!(ReplicaPlacement::parse(even.setting(7).as_bytes(), 7), Some(even));
    }

    #[test]
    fn a_witness_in_the_third_zone_gets_a_vote_in_each_shard() {
        let two_zones = settled(ReplicaPlacement::default(), "Av Av Bv B", &[], None);
        assert_eq!(loads(&settled(two_zones, "Av Av Bv B Cw", &[], None)), [6, 6, 6, 6, 12, 0]);
    }

    #[test]
    fn a_plan_without_a_live_majority_is_neither_made_nor_kept() {
        let input = |leaving| PlacementInput {
            members: members("-v -v -b -v -"),
            actual: vec![Some(vec![1, 2, 3])],
            replication_factor: 3,
            leaving,
            learners: BTreeSet::new(),
            sizes: ShardSizes::default(),
        };
        let planned = |voters: &[NodeId], leaving| {
            let next = ReplicaPlacement(vec![voters.to_vec()]).next(&prefs(&[]), &input(leaving));
            next.map(|(mut next, _)| next.0.remove(0))
        };

        assert_eq!(planned(&[1, 2, 3], Some(3)), Some(vec![1, 2]));
        assert_eq!(planned(&[1, 2, 3], Some(2)), Some(vec![1, 3, 4]), "node 2 is replaced, not dropped");
        assert_eq!(planned(&[1, 3], None), Some(vec![1, 2, 3]));
    }

    #[test]
    fn shards_being_removed_do_not_count_toward_a_share() {
        let mut placement = ReplicaPlacement([vec![vec![1, 2, 3]; 4], vec![vec![4, 5, 6]; 4]].concat());
        let prefs = PlacementPrefs { shards: 5, ..prefs(&[]) };
        for _ in 0..20 {
            let (members, actual) =
                (members("-v -v -v - - -"), placement.0.iter().cloned().map(Some).collect());
            let input = PlacementInput {
                members,
                actual,
                replication_factor: 3,
                leaving: None,
                learners: BTreeSet::new(),
                sizes: ShardSizes::default(),
            };
            placement = placement.next(&prefs, &input).map_or(placement, |(next, _)| next);
        }
        assert_eq!(placement.0.split_off(4), vec![vec![4, 5, 6]; 4]);
        assert_eq!(loads(&placement), [2; 6]);
    }

    #[test]
    fn a_replica_that_stays_for_the_backups_takes_room() {
        let placement = ReplicaPlacement(vec![vec![1, 2, 3]; 2]);
        let mut input = PlacementInput {
            sizes: ShardSizes { shards: vec![10; 3], node_capacity: 25 },
            members: members("Av Av Av A"),
            actual: vec![Some(vec![1, 2, 3]); 2],
            replication_factor: 3,
            leaving: None,
            learners: BTreeSet::new(),
        };
        assert!(placement.step(0, &prefs(&[3]), &input).is_some());
        input.learners.insert((2, 4));
        assert_eq!(placement.step(0, &prefs(&[3]), &input), None);
    }

    #[test]
    fn few_are_copied_at_a_time_and_none_to_a_node_that_is_full_or_gone() {
        let input = |nodes, most| PlacementInput {
            sizes: ShardSizes { shards: vec![10; 13], node_capacity: most },
            members: members(nodes),
            actual: vec![Some(vec![1, 2, 3]); 12],
            replication_factor: 3,
            leaving: None,
            learners: BTreeSet::new(),
        };
        let last = |from, nodes, most| {
            std::iter::successors(Some(from), |placement: &ReplicaPlacement| {
                Some(placement.next(&prefs(&[]), &input(nodes, most))?.0)
            })
            .last()
            .unwrap()
        };
        let begun = last(ReplicaPlacement::default(), "-v -v -v -", 0);
        assert_eq!(last(ReplicaPlacement::default(), "-v -v -v -", 25).load(4), 1);
        assert_eq!(begun.load(4), COPIES_MAX);
        assert_eq!(last(begun, "-v -v -v -b", 0).load(4), 0);
    }
}
