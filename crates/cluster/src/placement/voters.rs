//! Voter and leader placement, as pure functions of the members' status and the operator's preferences.

use std::collections::BTreeSet;
use std::time::Duration;

use quorate_inject::{Bug, is_injected};
use quorate_replica::{Consensus, NodeId, RaftView, Role};

use super::replicas::ReplicaPlacement;

/// The prefix of the replicated settings that mark a node as drained. The node ID follows it.
pub const DRAINED_PREFIX: &str = "member.drained.";

/// The placement preferences, from the replicated settings.
#[derive(Debug, Clone, Default)]
pub struct PlacementPrefs {
    /// Nodes that should lead no shard, and vote only if no other node can.
    pub drained: BTreeSet<NodeId>,
    /// `leader-zone`; empty: any.
    pub leader_zone: String,
    /// `replace-after`; zero: never.
    pub replace_after: Duration,
    /// `shards`. Higher-numbered shards are being emptied and do not count toward a node's share.
    pub shards: usize,
    /// The replica placement, or `None` if all nodes have always hosted all shards.
    pub placement: Option<ReplicaPlacement>,
}

/// A member, as the leader sees it.
#[derive(Debug, Clone)]
pub(crate) struct Candidate {
    pub(crate) id: NodeId,
    /// Empty if it has no zone.
    pub(crate) zone: String,
    pub(crate) role: Role,
    pub(crate) is_voter: bool,
    /// How long it has been unreachable, if it is down.
    pub(crate) down_for: Option<Duration>,
    /// It could become a voter: it is no reader, and is up, caught up and not low on disk space.
    pub(crate) is_eligible: bool,
}

/// The replacement of one voter by another member.
#[derive(Debug, PartialEq, Eq)]
pub(crate) struct VoterSwap {
    pub(crate) from: NodeId,
    pub(crate) to: NodeId,
    pub(crate) why: &'static str,
    /// The lowest is the most urgent.
    pub(crate) urgency: u8,
}

impl PlacementPrefs {
    /// The planned voters of a shard, or `None` if it follows shard 0.
    pub(crate) fn voters_of(&self, shard: &Consensus) -> Option<&Vec<NodeId>> {
        self.placement.as_ref()?.of(shard.shard().number())
    }

    /// The voters that are preferred as leaders. There is at least one.
    pub(crate) fn leaders(&self, view: &RaftView) -> Vec<NodeId> {
        let narrowed = |all: Vec<NodeId>, is_wanted: &dyn Fn(&NodeId) -> bool| {
            if all.iter().any(is_wanted) { all.into_iter().filter(is_wanted).collect() } else { all }
        };
        let is_near = |id: &NodeId| {
            self.leader_zone.is_empty() || view.members.get(id).is_some_and(|m| m.zone == self.leader_zone)
        };
        let with_data = narrowed(view.voters.clone(), &|id| !view.is_witness(*id));
        narrowed(narrowed(with_data, &|id| !self.drained.contains(id)), &is_near)
    }

    /// Whether a member has this role and could take a vote.
    pub(crate) fn is_spare(&self, member: &Candidate, role: Role) -> bool {
        member.role == role && !member.is_voter && member.is_eligible && !self.drained.contains(&member.id)
    }

    /// The most urgent voter replacement. At equal urgency, `leader` is replaced last.
    pub(crate) fn swap(&self, members: &[Candidate], leader: NodeId) -> Option<VoterSwap> {
        self.swap_to_data_node(members, leader).or_else(|| self.swap_to_witness(members, leader))
    }

    /// Gives a witness a vote of the zone that has a majority, if the voters then survive the loss of any
    /// zone. Nothing less is worth a copy of the data.
    fn swap_to_witness(&self, members: &[Candidate], leader: NodeId) -> Option<VoterSwap> {
        let voters = Vec::from_iter(members.iter().filter(|m| m.is_voter));
        let survives_any_zone = |voters: &[&Candidate]| {
            voters.iter().all(|of| voters.iter().filter(|m| m.zone == of.zone).count() * 2 < voters.len())
        };
        let is_unsettled = voters.iter().any(|m| m.down_for.is_some() || m.zone.is_empty());
        if is_unsettled || survives_any_zone(&voters) {
            return None;
        }

        let is_safe = |(from, to): &(&Candidate, &Candidate)| {
            let after = Vec::from_iter(voters.iter().map(|m| if m.id == from.id { *to } else { *m }));
            let witnesses = after.iter().filter(|m| m.role == Role::Witness).count();
            witnesses * 2 < after.len() && survives_any_zone(&after)
        };
        let spares = members.iter().filter(|m| self.is_spare(m, Role::Witness) && !m.zone.is_empty());
        let pairs = spares.flat_map(|to| voters.iter().map(move |from| (*from, to)));
        let (from, to) = pairs
            .filter(is_safe)
            .min_by_key(|(from, _)| (!self.drained.contains(&from.id), from.id == leader))?;
        Some(VoterSwap { from: from.id, to: to.id, why: "a zone has a majority of the voters", urgency: 2 })
    }

    /// Gives the vote of a witness to a spare data node of its zone, such as one that has returned from a
    /// drain. That adds a copy of the data.
    pub(crate) fn swap_from_witness(&self, members: &[Candidate]) -> Option<VoterSwap> {
        if members.iter().any(|m| m.is_voter && m.down_for.is_some()) {
            return None;
        }
        let mut witnesses =
            members.iter().filter(|m| m.is_voter && m.role == Role::Witness && !m.zone.is_empty());
        witnesses.find_map(|from| {
            let to = members.iter().find(|m| self.is_spare(m, Role::Data) && m.zone == from.zone)?;
            Some(VoterSwap { from: from.id, to: to.id, why: "a data node can vote for the zone", urgency: 2 })
        })
    }

    fn swap_to_data_node(&self, members: &[Candidate], leader: NodeId) -> Option<VoterSwap> {
        // The number of voters in a member's zone, not counting the one being replaced.
        let voters_in_zone = |of: &Candidate, without: &Candidate| {
            members.iter().filter(|m| m.is_voter && m.id != without.id && m.zone == of.zone).count()
        };
        // A zone that is entirely down may come back, and replacing its voters would concentrate votes in the
        // other zones (R51).
        let is_away =
            |zone: &str| !zone.is_empty() && members.iter().all(|m| m.zone != zone || m.down_for.is_some());
        let is_zone_away =
            members.iter().any(|m| m.is_voter && is_away(&m.zone)) && !is_injected(Bug::SilentZoneReplaced);
        let all_up = members.iter().all(|m| !m.is_voter || m.down_for.is_none());
        let swap = |from: &Candidate| {
            let spares = members.iter().filter(|m| self.is_spare(m, Role::Data));
            let to = spares.min_by_key(|to| (voters_in_zone(to, from), to.zone.is_empty()))?;
            let is_lost = !self.replace_after.is_zero() && from.down_for >= Some(self.replace_after);
            let have_zones = !from.zone.is_empty() && !to.zone.is_empty();
            let (urgency, why) = if is_lost && !is_zone_away {
                (0, "a voter has been unreachable for longer than replace-after")
            } else if self.drained.contains(&from.id) {
                (1, "a voter is drained")
            } else if all_up && have_zones && voters_in_zone(to, from) < voters_in_zone(from, from) {
                (2, "a zone has more than its share of the voters")
            } else {
                return None;
            };
            Some(((urgency, from.id == leader), VoterSwap { from: from.id, to: to.id, why, urgency }))
        };
        members
            .iter()
            .filter(|m| m.is_voter)
            .filter_map(swap)
            .min_by_key(|(order, _)| *order)
            .map(|(_, swap)| swap)
    }
}

#[cfg(test)]
pub(crate) mod tests {
    use super::*;

    /// Each word describes a member, with IDs from 1: its zone or `-`, then flags for voter (v), long
    /// unreachable (s), briefly unreachable (b), full disk (f) and witness (w).
    pub(crate) fn members(words: &str) -> Vec<Candidate> {
        let member = |(id, word): (NodeId, &str)| Candidate {
            id,
            zone: word[..1].replace('-', ""),
            role: if word.contains('w') { Role::Witness } else { Role::Data },
            is_voter: word.contains('v'),
            down_for: word
                .contains(['s', 'b'])
                .then(|| Duration::from_secs(if word.contains('s') { 99 } else { 3 })),
            is_eligible: !word.contains(['s', 'b', 'f']),
        };
        (1..).zip(words.split(' ')).map(member).collect()
    }

    pub(crate) fn prefs(drained: &[NodeId]) -> PlacementPrefs {
        PlacementPrefs {
            drained: drained.iter().copied().collect(),
            replace_after: Duration::from_secs(9),
            shards: 13,
            ..PlacementPrefs::default()
        }
    }

    fn swap(words: &str, drained: &[NodeId]) -> Option<(NodeId, NodeId)> {
        prefs(drained).swap(&members(words), 1).map(|swap| (swap.from, swap.to))
    }

    #[test]
    fn votes_spread_over_the_zones() {
        assert_eq!(swap("Av Av Bv B C", &[]), Some((2, 5)));
        for members in ["Av Av Bv B -", "Av Bv Cv D", "-v -v -v A", "Av Av Bvb C"] {
            assert_eq!(swap(members, &[]), None, "{members}");
        }
    }

    #[test]
    fn a_witness_takes_a_vote_only_if_any_zone_may_then_fail() {
        assert_eq!(swap("Av Av Bv B Cw", &[]), Some((2, 5)));
        assert_eq!(swap("Av Av Av Bv Bv Cw", &[3]), Some((3, 6)));
        assert_eq!(swap("Av Av Bv Cw C", &[]), Some((2, 5)), "a data node comes first");
        assert_eq!(swap("Av Av Bv Cw", &[4]), None, "the witness is drained");
        assert_eq!(swap("Av Bv Cv Dw", &[1]), None, "it would cost a copy of the data");

        let stable = ["Av Bv Cvw A B", "Av Av Av Cw", "Av Av Bv -w", "Av Av Bvw Cw", "Av Av Bv Cwb"];
        for members in stable.into_iter().chain(["Av Av Bvb Cw", "-v -v -vs -w"]) {
            assert_eq!(swap(members, &[]), None, "{members}");
        }
    }

    #[test]
    fn a_witness_returns_its_vote_to_a_data_node_of_its_zone() {
        let swap =
            |words, drained| prefs(drained).swap_from_witness(&members(words)).map(|it| (it.from, it.to));
        assert_eq!(swap("Av Bv C A Cvw", &[]), Some((5, 3)));
        assert_eq!(swap("Av Bv C A Cvw", &[3]), None, "the data node is drained");
        for members in ["Av Bv A Cvw", "Av Bvb C Cvw", "-v -v - -vw"] {
            assert_eq!(swap(members, &[]), None, "{members}");
        }
    }

    #[test]
    fn a_silent_voter_is_replaced_where_there_is_room_unless_its_zone_is_away() {
        assert_eq!(swap("Av Bv Cvs A C", &[]), Some((3, 5)));
        assert_eq!(swap("-v -v -vs -f -", &[]), Some((3, 5)));
        for members in ["Av Bv Cvs A Cb", "-v -v -vb -", "-v -v -vs -f"] {
            assert_eq!(swap(members, &[]), None, "{members}");
        }
    }

    #[test]
    fn a_drained_voter_gives_its_vote_to_one_that_is_not() {
        assert_eq!(swap("Av Bv Cv A B", &[1, 4]), Some((1, 5)));
        assert_eq!(swap("Av Bv Cvs A", &[3]), Some((3, 4)));
        assert_eq!(swap("Av Bv Cv", &[1]), None);
    }
}
