//! Who should vote and who should lead: pure functions of what is known of the members, and of what the operator wishes.

use std::collections::BTreeSet;
use std::time::Duration;

use quorate_planted::{Bug, is_planted};
use quorate_replica::{Consensus, NodeId, Role, View};

use crate::places::Places;

/// Settings of the first shard: behind this the number of a node that is drained.
pub const DRAINED_PREFIX: &str = "member.drained.";

/// What the log says of placement.
#[derive(Debug, Clone, Default)]
pub struct Wishes {
    /// Nodes that are to lead nothing, and to vote only if nobody else can.
    pub drained: BTreeSet<NodeId>,
    /// `leader-zone`; empty: any.
    pub leader_zone: String,
    /// `replace-after`; zero: never.
    pub replace_after: Duration,
    /// `shards`. Those beyond give up their keys, and count for nobody's share.
    pub shards: usize,
    /// `None`: all nodes have always held all shards.
    pub places: Option<Places>,
}

/// A member, as the leader sees it.
#[derive(Debug, Clone)]
pub(crate) struct Candidate {
    pub(crate) id: NodeId,
    /// Empty: it has none.
    pub(crate) zone: String,
    pub(crate) role: Role,
    pub(crate) votes: bool,
    /// For how long it has not answered, if it is gone.
    pub(crate) silent: Option<Duration>,
    /// It could vote: it is neither reader nor witness, answers, has caught up, and has room.
    pub(crate) is_able: bool,
}

/// A vote goes to another member.
#[derive(Debug, PartialEq, Eq)]
pub(crate) struct Swap {
    pub(crate) from: NodeId,
    pub(crate) to: NodeId,
    pub(crate) why: &'static str,
    /// The lowest is the most urgent.
    pub(crate) urgency: u8,
}

impl Wishes {
    /// The voters that a shard is to have, unless they are those of the first one.
    pub(crate) fn voters_of(&self, shard: &Consensus) -> Option<&Vec<NodeId>> {
        self.places.as_ref()?.of(shard.shard().0)
    }

    /// The voters that should lead: one at least.
    pub(crate) fn leaders(&self, view: &View) -> Vec<NodeId> {
        let narrowed = |all: Vec<NodeId>, is_wanted: &dyn Fn(&NodeId) -> bool| {
            if all.iter().any(is_wanted) { all.into_iter().filter(is_wanted).collect() } else { all }
        };
        let is_near = |id: &NodeId| {
            self.leader_zone.is_empty() || view.members.get(id).is_some_and(|m| m.zone == self.leader_zone)
        };
        let with_data = narrowed(view.voters.clone(), &|id| !view.is_witness(*id));
        narrowed(narrowed(with_data, &|id| !self.drained.contains(id)), &is_near)
    }

    /// The most urgent change of one vote. `leader` gives up its own last.
    pub(crate) fn swap(&self, members: &[Candidate], leader: NodeId) -> Option<Swap> {
        // With how many voters a member would fail, apart from one that goes.
        let company = |of: &Candidate, without: &Candidate| {
            members.iter().filter(|m| m.votes && m.id != without.id && m.zone == of.zone).count()
        };
        // It may come back as a whole, and until then its votes would crowd into the others (R51).
        let is_away =
            |zone: &str| !zone.is_empty() && members.iter().all(|m| m.zone != zone || m.silent.is_some());
        let is_zone_away =
            members.iter().any(|m| m.votes && is_away(&m.zone)) && !is_planted(Bug::SilentZoneReplaced);
        let is_calm = members.iter().all(|m| !m.votes || m.silent.is_none());
        let swap = |from: &Candidate| {
            let spares = members.iter().filter(|m| !m.votes && m.is_able && !self.drained.contains(&m.id));
            let to = spares.min_by_key(|to| (company(to, from), to.zone.is_empty()))?;
            let is_lost = !self.replace_after.is_zero() && from.silent >= Some(self.replace_after);
            let have_zones = !from.zone.is_empty() && !to.zone.is_empty();
            let (urgency, why) = if is_lost && !is_zone_away {
                (0, "a voter has been silent for replace-after")
            } else if self.drained.contains(&from.id) {
                (1, "a voter is drained")
            } else if is_calm && have_zones && company(to, from) < company(from, from) {
                (2, "a zone has more than its share of the votes")
            } else {
                return None;
            };
            Some(((urgency, from.id == leader), Swap { from: from.id, to: to.id, why, urgency }))
        };
        members
            .iter()
            .filter(|m| m.votes)
            .filter_map(swap)
            .min_by_key(|(order, _)| *order)
            .map(|(_, swap)| swap)
    }
}

#[cfg(test)]
pub(crate) mod tests {
    use super::*;

    /// Each word is a member, from 1 on: its zone or `-`, then whether it votes (v), is silent for long (s) or briefly (b), or has no room (f).
    pub(crate) fn members(words: &str) -> Vec<Candidate> {
        let member = |(id, word): (NodeId, &str)| Candidate {
            id,
            zone: word[..1].replace('-', ""),
            role: Role::Data,
            votes: word.contains('v'),
            silent: word
                .contains(['s', 'b'])
                .then(|| Duration::from_secs(if word.contains('s') { 99 } else { 3 })),
            is_able: !word.contains(['s', 'b', 'f']),
        };
        (1..).zip(words.split(' ')).map(member).collect()
    }

    pub(crate) fn wishes(drained: &[NodeId]) -> Wishes {
        Wishes {
            drained: drained.iter().copied().collect(),
            replace_after: Duration::from_secs(9),
            shards: 13,
            ..Wishes::default()
        }
    }

    fn swap(words: &str, drained: &[NodeId]) -> Option<(NodeId, NodeId)> {
        wishes(drained).swap(&members(words), 1).map(|swap| (swap.from, swap.to))
    }

    #[test]
    fn votes_spread_over_the_zones() {
        assert_eq!(swap("Av Av Bv B C", &[]), Some((2, 5)));
        for members in ["Av Av Bv B -", "Av Bv Cv D", "-v -v -v A", "Av Av Bvb C"] {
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
