//! The membership of a shard, and the changes that a leader makes to it.
//!
//! openraft's own type would add or remove one voter in a single step. Here every change of the voters uses
//! joint consensus, because the rules for recovering voters and for the only voter are proven for that, and
//! older releases know no other change.

use std::collections::{BTreeMap, BTreeSet};
use std::convert::Infallible;
use std::fmt;
use std::sync::Arc;

use openraft::errors::MembershipError;
use openraft::membership::{NodeRef, NodeRole, RaftMembership, RaftMembershipEdit};

use super::{Member, NodeId};

/// The voters and all members. It is cheap to clone.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub(crate) struct Membership(Arc<Contents>);

#[derive(Debug, Default, PartialEq, Eq)]
struct Contents {
    /// One set, or the old and the new one in a joint configuration. None before the first entry of a log.
    voters: Vec<BTreeSet<NodeId>>,
    /// In the order of their IDs. openraft looks a member up about twenty times for each message.
    members: Vec<Listed>,
}

#[derive(Debug, PartialEq, Eq)]
struct Listed {
    id: NodeId,
    is_voter: bool,
    member: Arc<Member>,
}

impl Membership {
    /// # Errors
    /// If a set of voters is empty, or has a node that is not a member.
    pub(crate) fn new(
        voters: Vec<BTreeSet<NodeId>>,
        members: BTreeMap<NodeId, Arc<Member>>,
    ) -> Result<Self, &'static str> {
        if voters.iter().any(BTreeSet::is_empty) {
            return Err("a membership with an empty set of voters");
        }
        if !voters.iter().flatten().all(|id| members.contains_key(id)) {
            return Err("a membership with voters that are not members");
        }
        Ok(Self::unchecked(voters, members))
    }

    /// A membership without learners.
    pub(crate) fn of_voters(voters: BTreeMap<NodeId, Member>) -> Self {
        Self::unchecked(vec![voters.keys().copied().collect()], super::shared_members(voters))
    }

    fn unchecked(voters: Vec<BTreeSet<NodeId>>, members: BTreeMap<NodeId, Arc<Member>>) -> Self {
        let list = |(id, member)| Listed { id, is_voter: voters.iter().any(|set| set.contains(&id)), member };
        let members = members.into_iter().map(list).collect();
        Self(Arc::new(Contents { voters, members }))
    }

    /// The sets of voters: one, or two in a joint configuration.
    pub(crate) fn voter_sets(&self) -> &Vec<BTreeSet<NodeId>> {
        &self.0.voters
    }

    /// The voters of all sets, in order.
    pub(crate) fn voter_ids(&self) -> impl Iterator<Item = NodeId> {
        self.0.members.iter().filter(|listed| listed.is_voter).map(|listed| listed.id)
    }

    /// All members, in the order of their IDs.
    pub(crate) fn nodes(&self) -> impl Iterator<Item = (&NodeId, &Arc<Member>)> {
        self.0.members.iter().map(|listed| (&listed.id, &listed.member))
    }

    pub(crate) fn member(&self, id: NodeId) -> Option<&Arc<Member>> {
        self.find(id).map(|listed| &listed.member)
    }

    #[inline]
    fn find(&self, id: NodeId) -> Option<&Listed> {
        self.0.members.iter().find(|listed| listed.id == id)
    }

    fn shared_members(&self) -> BTreeMap<NodeId, Arc<Member>> {
        self.nodes().map(|(id, member)| (*id, member.clone())).collect()
    }
}

impl fmt::Display for Membership {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "voters {:?} of {:?}", self.0.voters, self.node_ids().as_slice())
    }
}

impl RaftMembership for Membership {
    type NodeId = NodeId;
    type Node = Arc<Member>;
    type QuorumSet = Vec<BTreeSet<NodeId>>;
    type Iter = std::vec::IntoIter<NodeId>;

    fn read_quorum_set(&self) -> Self::QuorumSet {
        self.0.voters.clone()
    }

    fn write_quorum_set(&self) -> Self::QuorumSet {
        self.0.voters.clone()
    }

    /// Two majorities of one set overlap, so memberships that share a set cannot both elect a leader.
    fn supports_direct_transition_to(&self, other: &Self) -> bool {
        self.0.voters.iter().any(|set| other.0.voters.contains(set))
    }

    fn joint_with(&self, goal: &Self) -> Self {
        let voters = self.0.voters.last().into_iter().chain(goal.0.voters.last()).cloned().collect();
        Self::unchecked(voters, goal.shared_members())
    }

    #[inline]
    fn get_node(&self, id: &NodeId) -> Option<NodeRef<'_, Arc<Member>>> {
        let &Listed { is_voter, ref member, .. } = self.find(*id)?;
        let role =
            if is_voter { NodeRole::ReceiveLogs | NodeRole::Campaigner } else { NodeRole::ReceiveLogs };
        Some(NodeRef { node: member, role, is_read_voter: is_voter, is_write_voter: is_voter })
    }

    fn node_ids(&self) -> Self::Iter {
        Vec::from_iter(self.nodes().map(|(id, _)| *id)).into_iter()
    }
}

/// A change that a leader makes. openraft refuses one that would leave no voter, or a voter that is not a
/// member.
#[derive(Debug)]
pub(crate) enum MembershipChange {
    /// Adds a learner, unless the node is a member.
    AddLearner(NodeId, Member),
    /// Replaces the record of a member.
    SetMember(NodeId, Member),
    RemoveLearner(NodeId),
    /// The other members remain as learners.
    SetVoters(BTreeSet<NodeId>),
}

impl fmt::Display for MembershipChange {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        fmt::Debug::fmt(self, f)
    }
}

impl RaftMembershipEdit<Membership> for MembershipChange {
    type Error = Infallible;

    fn apply(
        self,
        old: &Membership,
        _retain: bool,
    ) -> Result<Membership, MembershipError<NodeId, Infallible>> {
        let mut voters = old.0.voters.clone();
        let mut members = old.shared_members();
        match self {
            Self::AddLearner(id, member) => _ = members.entry(id).or_insert_with(|| Arc::new(member)),
            Self::SetMember(id, member) => _ = members.insert(id, Arc::new(member)),
            Self::RemoveLearner(id) => _ = members.remove(&id),
            Self::SetVoters(set) => voters = vec![set],
        }
        Ok(Membership::unchecked(voters, members))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn of_four(voters: &[&[NodeId]]) -> Result<Membership, &'static str> {
        let voters = voters.iter().map(|set| set.iter().copied().collect()).collect();
        Membership::new(voters, (1..=4).map(|id| (id, Arc::default())).collect())
    }

    #[test]
    fn even_one_voter_changes_by_joint_consensus() {
        let old = of_four(&[&[1, 2, 3]]).unwrap();
        let new = MembershipChange::SetVoters([1, 2].into()).apply(&old, true).unwrap();
        assert!(!old.supports_direct_transition_to(&new));

        let joint = old.joint_with(&new);
        assert_eq!(Ok(&joint), of_four(&[&[1, 2, 3], &[1, 2]]).as_ref());
        assert!(old.supports_direct_transition_to(&joint) && joint.supports_direct_transition_to(&new));
    }

    #[test]
    fn a_change_during_a_joint_configuration_has_two_sets_too() {
        let joint = of_four(&[&[1], &[2]]).unwrap();
        assert_eq!(Ok(joint.joint_with(&of_four(&[&[3]]).unwrap())), of_four(&[&[2], &[3]]));
    }

    #[test]
    fn the_voters_of_both_sets_campaign() {
        let joint = of_four(&[&[1, 3], &[2, 3]]).unwrap();
        let campaigns = |id| joint.get_node(&id).map(|node| node.role.contains(NodeRole::Campaigner));
        assert_eq!([1, 2, 3, 4, 5].map(campaigns), [Some(true), Some(true), Some(true), Some(false), None]);
        assert!(joint.voter_ids().eq([1, 2, 3]));
    }

    #[test]
    fn each_set_has_voters_that_are_members() {
        assert!(of_four(&[&[1], &[]]).is_err() && of_four(&[&[1, 5]]).is_err());
        assert!(of_four(&[]).is_ok(), "the membership before the first entry");
    }
}
