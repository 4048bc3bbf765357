//! Executes administrative requests on the leader: promotions, removals, leadership transfers and new
//! addresses (R19).

use std::cmp::Reverse;

use quorate_replica::{Admin, Member, NOT_LEADING, NodeId, Outcome, RaftView, Role, VoteReadiness};

use super::{Inner, has_data_in_each_majority};
use crate::failure_detector::MEMBER_TIMEOUT;
use crate::regions::check_region_change;

/// Checks that a shard with these `voters` has a reachable majority, both with and without the node
/// `leaving`.
fn check_shard_majority(
    shard: impl std::fmt::Display,
    voters: &[NodeId],
    leaving: NodeId,
    is_reachable: impl Fn(NodeId) -> bool,
) -> Result<(), String> {
    let count_reachable = |nodes: &[NodeId]| nodes.iter().filter(|id| is_reachable(**id)).count();
    if !voters.is_empty() && count_reachable(voters) * 2 <= voters.len() {
        return Err(format!(
            "shard {shard} has no leader, because a majority of its voters is down. Start them with their \
             data directories, or see QUORATE RECOVER"
        ));
    }

    let remaining = without(voters, leaving);
    let reachable = count_reachable(&remaining);
    if !remaining.is_empty() && reachable * 2 <= remaining.len() {
        return Err(format!(
            "only {reachable} of the {} voters that this would leave in shard {shard} are reachable: a \
             majority is needed. Remove the unreachable nodes first",
            remaining.len()
        ));
    }
    Ok(())
}

fn without(voters: &[NodeId], id: NodeId) -> Vec<NodeId> {
    voters.iter().copied().filter(|voter| *voter != id).collect()
}

impl Inner {
    /// Executes a request. [`Outcome::NotLeader`] makes the sender repeat it at the next leader.
    pub(super) async fn handle_admin(&self, request: Admin) -> Outcome {
        let view = self.consensus().view();
        if !view.is_leader {
            return Self::not_leader(&view);
        }
        // A witness leads only until a node with data has its log (R50).
        if self.consensus().identity().is_witness() && !matches!(request, Admin::Readdress(..)) {
            return Outcome::NotLeader(None);
        }

        let outcome = match request {
            // The request may repeat one that was interrupted between the two steps of its change.
            Admin::Promote(_) | Admin::Remove(_)
                if view.joint
                    && let Err(outcome) = self.leave_joint().await =>
            {
                outcome
            }
            Admin::Promote(id) => self.promote(&self.consensus().view(), id).await,
            Admin::Remove(id) => self.remove(&self.consensus().view(), id).await,
            Admin::Transfer(to) => self.transfer(to).await,
            Admin::Readdress(id, member) => self.readdress(&view, id, member).await,
            Admin::Upgrade { now } => self.upgrade(now).await,
        };

        // This node may have lost the leadership during the request.
        match outcome {
            Outcome::Failed(why) if why.ends_with(NOT_LEADING) => Self::not_leader(&self.consensus().view()),
            outcome => outcome,
        }
    }

    /// Waits for the current joint-consensus change, and completes it if it was interrupted.
    async fn leave_joint(&self) -> Result<(), Outcome> {
        let _one = self.change_lock.lock().await;
        if self.catch_up().await?.joint {
            self.consensus().finish_change().await.map_err(Outcome::Failed)?;
        }
        Ok(())
    }

    /// Makes a learner a voter.
    async fn promote(&self, view: &RaftView, id: NodeId) -> Outcome {
        let Some(member) = view.members.get(&id) else {
            return Outcome::Failed(format!("node {id} is not a member"));
        };
        if view.voters.contains(&id) {
            // The request may repeat one that some shards have not followed yet.
            let followed = self.until_shards_follow().await;
            return followed
                .map_or_else(Outcome::Failed, |()| Outcome::Done(format!("node {id} votes already")));
        }

        if member.role == Role::Reader {
            return Outcome::Failed(format!(
                "node {id} is a reader, which never votes: restart it with --role data, then it can"
            ));
        }
        if view.is_standby(id) {
            return Outcome::Failed(format!(
                "node {id} is in the standby region: QUORATE REGION SWITCH {} gives that region the votes",
                member.region
            ));
        }
        let wanted = self.replication_factor();
        if view.voters.len() >= wanted {
            return Outcome::Failed(format!(
                "there are {} voters, and replication-factor is {wanted}: raise it (CONFIG SET \
                 replication-factor {}), or remove a voter",
                view.voters.len(),
                view.voters.len() + 1
            ));
        }

        let with = |voters: &[NodeId]| voters.iter().copied().chain([id]).collect();
        self.change_voters(with, &format!("node {id} votes now")).await
    }

    /// Refuses a removal that cannot finish, before it has moved the leadership or any replica.
    fn check_removal(&self, view: &RaftView, id: NodeId) -> Result<(), String> {
        let remaining = without(&view.voters, id);
        if !has_data_in_each_majority(view, &remaining) {
            return Err("witnesses alone would be a majority of the voters".to_owned());
        }

        // After the return of a node, the leader hears from it sooner than the failure detector does.
        let liveness = self.failure_detector.liveness(view, self.consensus().identity().node_id(), None);
        let is_reachable =
            |id: NodeId| !liveness.is_down(id) || self.consensus().has_heard(id, MEMBER_TIMEOUT);
        let reachable = remaining.iter().filter(|id| is_reachable(**id)).count();
        if reachable * 2 <= remaining.len() {
            return Err(format!(
                "only {reachable} of the {} voters that this would leave are reachable and caught up: a \
                 majority is needed",
                remaining.len()
            ));
        }

        for (shard, RaftView { voters, .. }) in self.placed() {
            check_shard_majority(shard, &voters, id, is_reachable)?;
        }

        // The replicas of a node that is down are missing either way.
        if is_reachable(id) { self.check_room_without(id) } else { Ok(()) }
    }

    /// Removes a member. A leader that is to be removed transfers leadership instead.
    async fn remove(&self, view: &RaftView, id: NodeId) -> Outcome {
        if !view.members.contains_key(&id) {
            return Outcome::Failed(format!("node {id} is not a member"));
        }
        if view.voters == [id] {
            return Outcome::Failed(format!("node {id} is the only voter: promote another one first"));
        }
        if let Err(why) = self.check_removal(view, id) {
            return Outcome::Failed(format!("nothing was changed: {why}"));
        }
        if let Err(why) = self.until_changesets_copied(id).await {
            return Outcome::Failed(format!("nothing was changed: {why}"));
        }

        if id == self.consensus().identity().node_id() {
            return match self.transfer(None).await {
                // The new leader performs the removal.
                Outcome::Done(_) => Self::not_leader(&self.consensus().view()),
                other => other,
            };
        }
        self.remove_other(view, id).await
    }

    /// Removes a member other than this leader: first its replicas, then its vote, then the member itself.
    async fn remove_other(&self, view: &RaftView, id: NodeId) -> Outcome {
        debug_assert_ne!(id, self.consensus().identity().node_id(), "a leader never removes itself");
        let failed = |why: String| Outcome::Failed(format!("node {id} could not be removed: {why}"));

        // Hold the lock throughout, or the demoted node would be promoted again.
        let one = self.change_lock.lock().await;
        // A new leader does not know all shards until it has applied its log.
        if self.consensus().log().shards().len() > 1
            && let Err(outcome) = self.catch_up().await
        {
            return outcome;
        }

        // The arbiter learns first, because a standby node that misses its removal must not take over (R197).
        if let Err(why) = self.record_removal(view, id).await {
            return failed(why);
        }
        let _leaving = match self.until_unplaced(id).await {
            Ok(leaving) => leaving,
            Err(why) => return failed(why),
        };

        // Even if the node has no vote in shard 0, it may still have one in a shard that lags.
        if self.consensus().view().voters.contains(&id) {
            match self.change_voters_locked(&one, |voters| without(voters, id), "").await {
                Outcome::Done(_) => {}
                other => return other,
            }
        } else if let Err(why) = self.until_shards_follow().await {
            return failed(why);
        }

        match self.consensus().remove_learner(id).await {
            Ok(()) => Outcome::Done(format!("node {id} is no longer a member")),
            Err(why) => failed(why),
        }
    }

    /// Transfers the leadership of shard 0 to `to`, or else to the best successor.
    pub(crate) async fn transfer(&self, to: Option<NodeId>) -> Outcome {
        let view = self.consensus().view();
        let me = self.consensus().identity().node_id();
        if to == Some(me) {
            return Outcome::Done(format!("node {me} leads already"));
        }

        let candidates = match to {
            Some(to) if view.is_witness(to) => {
                return Outcome::Failed(format!("node {to} is a witness, which does not lead"));
            }
            Some(to) if !view.voters.contains(&to) => {
                return Outcome::Failed(format!("node {to} does not vote: QUORATE NODE LIST shows who does"));
            }
            Some(to) => vec![to],
            None => self.successors(&view),
        };
        let to = match self.first_responding(&view, &candidates).await {
            Ok(to) => to,
            Err(why) => return Outcome::Failed(why),
        };

        match self.consensus().transfer_leadership(to).await {
            Ok(()) => Outcome::Done(format!("node {to} leads now")),
            Err(why) => Outcome::Failed(why),
        }
    }

    /// The first of the candidates that responds, and whose disk does not hang. A transfer pauses the writes
    /// until its target leads, and a node that has just failed still has the longest log.
    async fn first_responding(&self, view: &RaftView, candidates: &[NodeId]) -> Result<NodeId, String> {
        /// A second attempt excuses a node that was busy.
        const ATTEMPTS: usize = 2;

        let best = *candidates.first().ok_or("there is no other voter")?;
        // A leader without a vote accepts no writes, so a probe would only prolong their pause.
        if !view.voters.contains(&self.consensus().identity().node_id()) {
            return Ok(best);
        }

        let mut hanging = None;
        for id in candidates.repeat(ATTEMPTS) {
            match self.consensus().vote_readiness_of(id).await {
                Some(VoteReadiness::DiskHangs) => hanging = Some(id),
                Some(_) => return Ok(id),
                None => {}
            }
        }
        Err(match (hanging, candidates) {
            (Some(id), _) => format!("the disk of node {id} hangs; this node remains the leader if it can"),
            (None, [_]) => format!("node {best} does not respond; this node remains the leader if it can"),
            (None, _) => "no other voter responds".to_owned(),
        })
    }

    /// The other voters with data, best first: those that have responded recently, of those the preferred
    /// ones, and then by the length of their logs.
    fn successors(&self, view: &RaftView) -> Vec<NodeId> {
        let me = self.consensus().identity().node_id();
        let preferred = self.prefs().leaders(view);
        let has_preference = preferred.len() < view.voters.len();
        let (_, election_timeout_max) = self.consensus().timing().election;
        let rank = |id: &NodeId| {
            let has_responded = self.consensus().has_heard(*id, election_timeout_max);
            (has_responded, has_preference && preferred.contains(id), view.matched.get(id).copied(), *id)
        };

        let mut others = view.voters.clone();
        others.retain(|id| *id != me && !view.is_witness(*id));
        others.sort_by_cached_key(|id| Reverse(rank(id)));
        others
    }

    /// Stores the addresses, role, zone and region with which a member has started.
    async fn readdress(&self, view: &RaftView, id: NodeId, member: Member) -> Outcome {
        let Some(known) = view.members.get(&id) else {
            return Outcome::Failed(format!("node {id} is not a member"));
        };
        if known.incarnation != member.incarnation {
            return Outcome::Failed(format!("node {id} is a member with another data directory"));
        }
        if *known == member {
            return Outcome::Done("nothing has changed".to_owned());
        }
        if let Err(why) = check_region_change(view, known, &member.region) {
            return Outcome::Failed(format!("node {id} keeps its addresses: {why}"));
        }

        let _one = self.change_lock.lock().await;
        // A reader that becomes a data node changes the majority of the standby, as a new node does (R197).
        if known.role != member.role
            && let Err(why) = self.check_standby_may_grow(&member).await
        {
            return Outcome::Failed(why);
        }

        match self.consensus().set_member(id, member).await {
            Ok(()) => Outcome::Done(format!("node {id} has new addresses")),
            Err(why) => Outcome::Failed(why),
        }
    }
}
