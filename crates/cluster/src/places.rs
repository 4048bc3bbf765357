//! Which nodes are to hold which shards, where not all hold all: the plan, and its next step as a pure function.

use std::collections::BTreeMap;

use quorate_replica::{NodeId, Role};

use crate::placement::{Candidate, Swap, Wishes};

/// The setting of the first shard that has the plan.
pub const PLACES_SETTING: &str = "member.places";
/// So many shards are being copied at a time (R51).
const COPIES_MAX: usize = 2;

/// The voters of each shard behind the first one, in order. A shard that is not named is on all nodes.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Places(pub(crate) Vec<Vec<NodeId>>);

/// What shards take of a node's memory.
#[derive(Debug, Clone, Default)]
pub struct Sizes {
    /// Bytes of each, the first one in front.
    pub shards: Vec<u64>,
    /// What a node may hold; 0: any amount.
    pub most: u64,
}

/// What a plan goes by.
pub(crate) struct Survey {
    /// With the votes of the first shard.
    pub(crate) members: Vec<Candidate>,
    /// The voters that each further shard has, if it has a leader.
    pub(crate) actual: Vec<Option<Vec<NodeId>>>,
    /// `replication-factor`.
    pub(crate) copies: usize,
    /// A member that is being removed.
    pub(crate) leaving: Option<NodeId>,
    pub(crate) sizes: Sizes,
}

impl Places {
    /// The plan in a setting, unless that is of the cluster which this one was made of.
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

    /// How many shards a node holds.
    pub(crate) fn load(&self, id: NodeId) -> usize {
        self.0.iter().filter(|voters| voters.contains(&id)).count()
    }

    /// What is to be planned next, and why.
    pub(crate) fn next(&self, wishes: &Wishes, survey: &Survey) -> Option<(Self, String)> {
        let mut next = self.clone();
        if self.0.len() < survey.actual.len() {
            next.0.resize(
                survey.actual.len(),
                survey.members.iter().filter(|m| m.votes).map(|m| m.id).collect(),
            );
            return Some((next, "shards are held by their voters alone".to_owned()));
        }
        let shards = || self.0.iter().zip(&survey.actual).enumerate();
        let at_once = shards()
            .find_map(|(at, (planned, actual))| Some((at, survey.correction(planned, actual.as_ref())?)));
        let (at, (mut voters, why)) = at_once.or_else(|| {
            let copying = shards()
                .filter(|(_, (planned, actual))| actual.as_ref().is_some_and(|actual| actual != *planned))
                .count();
            let steady = shards()
                .filter(|(_, (planned, actual))| copying < COPIES_MAX && actual.as_ref() == Some(planned));
            let steps = steady.filter_map(|(at, _)| Some((at, self.step(at, wishes, survey)?)));
            steps.min_by_key(|(_, (urgency, ..))| *urgency).map(|(at, (_, voters, why))| (at, (voters, why)))
        })?;
        voters.sort_unstable();
        let what = format!(
            "shard {} goes from nodes {} to nodes {}: {why}",
            at + 1,
            list(&self.0[at]),
            list(&voters)
        );
        next.0[at] = voters;
        Some((next, what))
    }

    /// Better voters for a shard, and how urgent that is.
    pub(crate) fn step(
        &self,
        at: usize,
        wishes: &Wishes,
        survey: &Survey,
    ) -> Option<(u8, Vec<NodeId>, &'static str)> {
        let (voters, Sizes { shards, most }) = (&self.0[at], &survey.sizes);
        let has_room = |id: NodeId| {
            let would_hold = |shard: u32| {
                shard as usize == at + 1 || self.of(shard).is_none_or(|voters| voters.contains(&id))
            };
            *most == 0
                || (0..)
                    .zip(shards)
                    .filter(|(shard, _)| would_hold(*shard))
                    .map(|(_, bytes)| bytes)
                    .sum::<u64>()
                    <= *most
        };
        let of_shard = |m: &Candidate| Candidate {
            votes: voters.contains(&m.id),
            is_able: m.is_able && has_room(m.id) && survey.leaving != Some(m.id),
            ..m.clone()
        };
        let mut members: Vec<_> = survey.members.iter().map(of_shard).collect();
        let in_use = Self(self.0.iter().take(wishes.shards.saturating_sub(1)).cloned().collect());
        members.sort_by_key(|m| in_use.load(m.id));
        let company = |of: &Candidate, among: &[NodeId]| {
            members.iter().filter(|m| among.contains(&m.id) && m.zone == of.zone).count()
        };
        let is_spare = |m: &&Candidate| !m.votes && m.is_able && !wishes.drained.contains(&m.id);
        let without = |id: NodeId| voters.iter().copied().filter(|voter| *voter != id).collect::<Vec<_>>();
        let swapped = |from: NodeId, to: NodeId| [without(from), vec![to]].concat();

        let (first, mut more) = (survey.members.iter().filter(|m| m.votes), voters.to_vec());
        let witnesses = first
            .clone()
            .filter(|m| m.role == Role::Witness && m.silent.is_none() && survey.leaving != Some(m.id));
        while more.len() < first.clone().count().min(survey.copies | 1)
            && let Some(new) = witnesses
                .clone()
                .chain(members.iter().filter(is_spare))
                .filter(|m| !more.contains(&m.id))
                .min_by_key(|m| company(m, &more))
        {
            more.push(new.id);
        }
        if more.len() > voters.len() && survey.is_sound(&more) {
            return Some((0, more, "it has too few copies"));
        }
        if voters.len() > survey.copies | 1 {
            let may_go = members.iter().filter(|m| m.votes && survey.is_sound(&without(m.id)));
            let goes =
                may_go.max_by_key(|m| (m.silent.is_some(), m.role == Role::Witness, company(m, voters)))?;
            return Some((3, without(goes.id), "it has more copies than replication-factor"));
        }
        let mut wishes = wishes.clone();
        wishes
            .drained
            .extend(members.iter().filter(|m| m.role == Role::Reader).map(|m| m.id).chain(survey.leaving));
        if let Some(Swap { from, to, why, urgency }) = wishes.swap(&members, 0) {
            return Some((urgency, swapped(from, to), why));
        }
        let is_calm = members.iter().all(|m| m.silent.is_none() || self.load(m.id) == 0);
        let mut pairs = members
            .iter()
            .rev()
            .filter(|m| is_calm && at < in_use.0.len() && m.votes && m.role == Role::Data)
            .flat_map(|from| members.iter().filter(is_spare).map(move |to| (from, to)));
        let (from, to) = pairs.find(|(from, to)| {
            let rest = without(from.id);
            in_use.load(from.id) >= in_use.load(to.id) + 2 && company(to, &rest) <= company(from, &rest)
        })?;
        Some((4, swapped(from.id, to.id), "a node holds more than its share"))
    }
}

impl Survey {
    fn member(&self, id: NodeId) -> Option<&Candidate> {
        self.members.iter().find(|m| m.id == id)
    }

    /// Whether each majority of these has a node with data.
    fn is_sound(&self, voters: &[NodeId]) -> bool {
        let witnesses = voters.iter().filter(|id| self.member(**id).is_some_and(|m| m.role == Role::Witness));
        !voters.is_empty() && witnesses.count() * 2 <= voters.len()
    }

    /// A change that copies nothing, and waits for no other one.
    fn correction(
        &self,
        planned: &[NodeId],
        actual: Option<&Vec<NodeId>>,
    ) -> Option<(Vec<NodeId>, &'static str)> {
        let stays = |id: &NodeId| self.member(*id).is_some() && self.leaving != Some(*id);
        let is_there = |id: &NodeId| stays(id) && self.member(*id).is_some_and(|m| m.silent.is_none());
        if let Some(actual) =
            actual.filter(|actual| planned.iter().any(|id| !actual.contains(id) && !is_there(id)))
        {
            return Some((actual.clone(), "the node that was to get it is gone"));
        }
        let rest: Vec<_> = planned.iter().copied().filter(stays).collect();
        (rest != planned && self.is_sound(&rest)).then_some((rest, "a node is removed"))
    }
}

pub(crate) fn list(ids: &[NodeId]) -> String {
    ids.iter().map(NodeId::to_string).collect::<Vec<_>>().join(",")
}

/// One of each list, so that no node is taken two times more often than another one of its list.
pub(crate) fn homes(choices: &[Vec<NodeId>]) -> Vec<Option<NodeId>> {
    let (mut homes, mut led) = (vec![None; choices.len()], BTreeMap::<NodeId, usize>::new());
    loop {
        let before = homes.clone();
        for (home, choice) in homes.iter_mut().zip(choices) {
            home.iter().for_each(|id| *led.entry(*id).or_default() -= 1);
            *home = choice
                .iter()
                .copied()
                .min_by_key(|id| (led.get(id).copied().unwrap_or(0), *home != Some(*id)));
            home.iter().for_each(|id| *led.entry(*id).or_default() += 1);
        }
        if homes == before {
            return homes;
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::placement::tests::{members, wishes};

    /// What comes of twelve shards that follow each step at once.
    fn settled(mut places: Places, nodes: &str, drained: &[NodeId], leaving: Option<NodeId>) -> Places {
        for _ in 0..200 {
            let actual = (0..12).map(|at| places.0.get(at).cloned()).collect();
            match places.next(
                &wishes(drained),
                &Survey { members: members(nodes), actual, copies: 3, leaving, sizes: Sizes::default() },
            ) {
                Some((next, _)) => places = next,
                None => return places,
            }
        }
        panic!("no end: {places:?}")
    }

    fn loads(places: &Places) -> [usize; 6] {
        [1, 2, 3, 4, 5, 6].map(|id| places.load(id))
    }

    #[test]
    fn copies_spread_over_nodes_and_zones_and_leave_those_that_go() {
        let even = settled(Places::default(), "Av Av Bv B C C", &[], None);
        assert_eq!(loads(&even), [6; 6]);
        assert!(even.0.iter().all(|voters| voters.iter().map(|id| id.div_ceil(2)).eq(1..=3)), "{even:?}");
        assert_eq!(settled(even.clone(), "Av Av Bv B Cs Cs", &[], None), even, "a zone is away");
        assert_eq!(loads(&settled(even.clone(), "Av Av Bv B C Cs", &[], None)), [6, 6, 6, 6, 12, 0]);
        assert_eq!(loads(&settled(even.clone(), "Av Av Bv B C C", &[2, 4], Some(6))), [12, 0, 12, 0, 12, 0]);
        let homes = homes(&even.0);
        assert!(
            (1..=6).all(|id| (1..=3).contains(&homes.iter().filter(|home| **home == Some(id)).count())),
            "{homes:?}"
        );
        assert_eq!(Places::parse(even.setting(7).as_bytes(), 8), None);
        assert_eq!(Places::parse(even.setting(7).as_bytes(), 7), Some(even));
    }

    #[test]
    fn shards_that_are_given_up_count_for_no_share() {
        let mut places = Places([vec![vec![1, 2, 3]; 4], vec![vec![4, 5, 6]; 4]].concat());
        let wishes = Wishes { shards: 5, ..wishes(&[]) };
        for _ in 0..20 {
            let (members, actual) = (members("-v -v -v - - -"), places.0.iter().cloned().map(Some).collect());
            let survey = Survey { members, actual, copies: 3, leaving: None, sizes: Sizes::default() };
            places = places.next(&wishes, &survey).map_or(places, |(next, _)| next);
        }
        assert_eq!(places.0.split_off(4), vec![vec![4, 5, 6]; 4]);
        assert_eq!(loads(&places), [2; 6]);
    }

    #[test]
    fn few_are_copied_at_a_time_and_none_to_a_node_that_is_full_or_gone() {
        let survey = |nodes, most| Survey {
            sizes: Sizes { shards: vec![10; 13], most },
            members: members(nodes),
            actual: vec![Some(vec![1, 2, 3]); 12],
            copies: 3,
            leaving: None,
        };
        let last = |from, nodes, most| {
            std::iter::successors(Some(from), |places: &Places| {
                Some(places.next(&wishes(&[]), &survey(nodes, most))?.0)
            })
            .last()
            .unwrap()
        };
        let begun = last(Places::default(), "-v -v -v -", 0);
        assert_eq!(last(Places::default(), "-v -v -v -", 25).load(4), 1);
        assert_eq!(begun.load(4), COPIES_MAX);
        assert_eq!(last(begun, "-v -v -v -b", 0).load(4), 0);
    }
}
