//! Decides which members vote, and changes the voters (R19).

use std::cmp::Reverse;

use quorate_replica::{NodeId, Outcome, RaftView, Role};
use tokio::sync::MutexGuard;

use super::{Inner, has_caught_up, has_data_in_each_majority};
use crate::failure_detector::MemberLiveness;
use crate::placement::voters::{Candidate, VoterSwap};
use crate::regions::voters_in_other_region;

/// Which of the `ready` learners get a vote, if there is room for `vacancies` more voters.
fn choose_promotions(view: &RaftView, mut ready: Vec<NodeId>, vacancies: usize) -> Vec<NodeId> {
    // Witnesses come last, so each of the next steps drops them first.
    ready.sort_by_key(|id| view.is_witness(*id));
    ready.truncate(vacancies);
    while !ready.is_empty() && !has_data_in_each_majority(view, &[&view.voters[..], &ready].concat()) {
        ready.pop();
    }

    // An even number of voters tolerates no more failures, and two are less available than one.
    if (view.voters.len() + ready.len()).is_multiple_of(2) {
        ready.pop();
    }
    ready
}

impl Inner {
    /// If this node is the leader, adjusts the voters to `replication-factor` and the placement preferences.
    pub(super) async fn adjust_voters(&self) -> Result<(), String> {
        let view = self.consensus().view();
        if !view.is_leader {
            return Ok(());
        }
        if view.joint {
            return self.finish_change().await;
        }

        // Until the leader has applied its log, it may have a stale replication-factor.
        if !self.has_applied_earlier_terms(&view) || self.consensus().identity().is_witness() {
            return Ok(());
        }
        if !view.voters.contains(&self.consensus().identity().node_id()) {
            // A leader without a vote accepts no writes. If its own switchover has changed the voters, that
            // holds the lock.
            if let Ok(_one) = self.change_lock.try_lock() {
                self.transfer(None).await;
            }
            return Ok(());
        }

        // A recovery can leave such voters. Until they are gone there is no standby, and so no confirmation
        // of writes and no bound on its lag.
        let strays = voters_in_other_region(&view);
        if !strays.is_empty() {
            return self.demote(&strays).await;
        }

        let surplus = self.surplus_voters(&view).await;
        if !surplus.is_empty() {
            return self.demote(&surplus).await;
        }
        self.promote_learners(&view).await?;
        self.replace_voter().await
    }

    /// The next voter replacement, based on this node's view of the members.
    pub(super) fn next_swap(&self, view: &RaftView) -> Option<VoterSwap> {
        let (prefs, members) = (self.prefs(), self.candidates(view));
        prefs.swap(&members, view.leader?).or_else(|| prefs.swap_from_witness(&members))
    }

    /// The members outside the standby region, with the facts that decide whether they should vote.
    pub(crate) fn candidates(&self, view: &RaftView) -> Vec<Candidate> {
        let liveness = self.failure_detector.liveness(
            view,
            self.consensus().identity().node_id(),
            self.consensus().disk_space(),
        );

        let candidate = |status: MemberLiveness| Candidate {
            id: status.id,
            is_voter: status.is_voter,
            role: status.member.role,
            down_for: status.is_down.then_some(status.silent_for),
            is_eligible: status.member.role != Role::Reader
                && status.is_up()
                && !status.is_low_on_disk()
                && (!view.is_leader || has_caught_up(view, status.id)),
            zone: status.member.zone,
        };
        liveness.members.into_values().filter(|status| !view.is_standby(status.id)).map(candidate).collect()
    }

    /// Replaces one voter with a better-placed learner, if there is one.
    async fn replace_voter(&self) -> Result<(), String> {
        let Ok(one) = self.change_lock.try_lock() else { return Ok(()) };
        let view = self.consensus().view();
        let Some(VoterSwap { from, to, why, .. }) = self.next_swap(&view).filter(|_| view.is_leader) else {
            return Ok(());
        };

        // A drained leader transfers leadership first.
        if view.leader == Some(from) || self.caught_up_nodes(&view, &[to]).await.is_empty() {
            return Ok(());
        }

        let swapped =
            |voters: &[NodeId]| voters.iter().map(|id| if *id == from { to } else { *id }).collect();
        match self.change_voters_locked(&one, swapped, "").await {
            Outcome::Failed(why) => return Err(why),
            _ => tracing::info!("node {to} replaces node {from} as a voter: {why}"),
        }
        Ok(())
    }

    /// Completes a joint-consensus change that a previous leader left unfinished.
    async fn finish_change(&self) -> Result<(), String> {
        // If the lock is held, the change is this leader's own.
        let Ok(_one) = self.change_lock.try_lock() else { return Ok(()) };
        let view = self.consensus().view();
        if !view.is_leader || !view.joint {
            return Ok(());
        }

        tracing::info!(voters = ?view.voters, "completing a membership change that a previous leader \
             started");
        self.consensus().finish_change().await
    }

    /// The voters to demote: readers, and those beyond `replication-factor`, furthest behind first. Never
    /// includes the leader, which first transfers leadership if it is a reader.
    async fn surplus_voters(&self, view: &RaftView) -> Vec<NodeId> {
        let me = self.consensus().identity().node_id();
        let is_reader = |id: &NodeId| view.members.get(id).is_some_and(|m| m.role == Role::Reader);
        if is_reader(&me) && view.voters.len() > 1 {
            let outcome = self.transfer(None).await;
            tracing::debug!(?outcome, "this node is a reader: tried to transfer leadership");
            return Vec::new();
        }

        let wanted = self.replication_factor();
        // Allow one more than an even replication-factor, to keep the number of voters odd.
        let most = wanted + usize::from(wanted.is_multiple_of(2));
        // The factor is 0 until this node has read its settings.
        let beyond = if wanted == 0 { 0 } else { view.voters.len().saturating_sub(most) };
        let mut others: Vec<NodeId> = view.voters.iter().copied().filter(|id| *id != me).collect();
        if beyond == 0 && !others.iter().any(is_reader) {
            return Vec::new();
        }

        // The first to lose its vote is a reader, then a witness, then the node that is furthest behind.
        let caught_up = self.caught_up_nodes(view, &others).await;
        others.sort_by_key(|id| {
            let matched = view.matched.get(id).copied();
            (!is_reader(id), !view.is_witness(*id), caught_up.contains(id), matched, Reverse(*id))
        });
        let readers = others.iter().filter(|id| is_reader(id)).count();
        others.truncate(beyond.max(readers));
        others
    }

    /// Makes these voters learners.
    async fn demote(&self, surplus: &[NodeId]) -> Result<(), String> {
        debug_assert!(!surplus.contains(&self.consensus().identity().node_id()), "a leader keeps its vote");
        let without = |voters: &[NodeId]| voters.iter().copied().filter(|v| !surplus.contains(v)).collect();
        match self.change_voters(without, "").await {
            Outcome::Done(_) => tracing::info!(demoted = ?surplus, "voters"),
            Outcome::Failed(why) => return Err(why),
            _ => {}
        }
        Ok(())
    }

    /// Changes the voters if a majority of the new set is reachable and caught up.
    pub(super) async fn change_voters(
        &self,
        change: impl Fn(&[NodeId]) -> Vec<NodeId>,
        done: &str,
    ) -> Outcome {
        self.change_voters_locked(&self.change_lock.lock().await, change, done).await
    }

    /// Changes the voters, for a caller that holds `change_lock`. Starts once all shards have made the
    /// previous change, and returns `done` once they have made this one.
    pub(super) async fn change_voters_locked(
        &self,
        one: &MutexGuard<'_, ()>,
        change: impl Fn(&[NodeId]) -> Vec<NodeId>,
        done: &str,
    ) -> Outcome {
        debug_assert!(
            std::ptr::eq(MutexGuard::mutex(one), &self.change_lock),
            "changes happen one at a time"
        );
        if !self.consensus().view().joint
            && let Err(why) = self.until_shards_follow().await
        {
            return Outcome::Failed(format!("nothing was changed: {why}"));
        }

        // The change applies to the current voters, which may differ from those that the caller has seen.
        let view = self.consensus().view();
        let mut voters = change(&view.voters);
        voters.sort_unstable();
        voters.dedup();
        if let Err(why) = self.check_new_voters(&view, &voters).await {
            return Outcome::Failed(why);
        }

        if let Err(why) = self.consensus().set_voters(voters).await {
            return Outcome::Failed(why);
        }
        match self.until_shards_follow().await {
            Ok(()) => Outcome::Done(done.to_owned()),
            Err(why) => Outcome::Failed(format!("the change of the voters is not done yet: {why}")),
        }
    }

    /// Checks that `voters` may replace the voters of `view`.
    async fn check_new_voters(&self, view: &RaftView, voters: &[NodeId]) -> Result<(), String> {
        if view.joint {
            return Err("another change of the voters is under way: try again when it is done".to_owned());
        }
        // A switchover may have finished while the caller waited for the lock.
        if voters.iter().any(|id| view.is_standby(*id)) {
            return Err("nothing was changed: the primary region has changed".to_owned());
        }
        if !has_data_in_each_majority(view, voters) {
            return Err("nothing was changed: witnesses alone would be a majority of the voters".to_owned());
        }

        // Once the change is appended, no write commits without a majority of the new voters.
        let caught_up = self.caught_up_nodes(view, voters).await;
        if caught_up.len() * 2 <= voters.len() {
            return Err(format!(
                "only {} of the {} voters that this would leave are reachable and caught up: a majority is \
                 needed",
                caught_up.len(),
                voters.len()
            ));
        }
        Ok(())
    }

    /// The subset of `nodes` that is reachable and caught up in every shard.
    async fn caught_up_nodes(&self, view: &RaftView, nodes: &[NodeId]) -> Vec<NodeId> {
        let me = self.consensus().identity().node_id();
        let mut caught_up = Vec::new();
        for &id in nodes {
            if id == me
                || (has_caught_up(view, id)
                    && self.consensus().probe(id).await.is_ok()
                    && self.is_caught_up_in_shards(id).await)
            {
                caught_up.push(id);
            }
        }
        caught_up
    }

    /// Promotes learners up to the replication factor, keeping the number of voters odd.
    async fn promote_learners(&self, view: &RaftView) -> Result<(), String> {
        let wanted = self.replication_factor();
        if view.voters.len() >= wanted {
            return Ok(());
        }
        let vacancies = wanted - view.voters.len();

        let may_vote = |id: &NodeId| {
            view.members[id].role != Role::Reader
                && !self.prefs().drained.contains(id)
                && !view.is_standby(*id)
        };
        let members = view.members.keys().copied();
        let learners = Vec::from_iter(members.filter(|id| !view.voters.contains(id) && may_vote(id)));
        // The second node stays a learner until there is a third, so no probe is needed before that.
        let lacks_third_node = view.voters.len() == 1 && learners.len() < vacancies.min(2);
        if learners.is_empty() || lacks_third_node {
            return Ok(());
        }

        let ready = choose_promotions(view, self.caught_up_nodes(view, &learners).await, vacancies);
        if ready.is_empty() {
            return Ok(());
        }
        let count = view.voters.len() + ready.len();
        debug_assert!(count <= wanted, "promotions stay within replication-factor");
        debug_assert!(!count.is_multiple_of(2), "promotions leave an odd number of voters");

        let with = |voters: &[NodeId]| voters.iter().chain(&ready).copied().collect();
        match self.change_voters(with, "").await {
            Outcome::Done(_) => {
                tracing::info!(promoted = ?ready, "voters");
                Ok(())
            }
            Outcome::Failed(why) => Err(why),
            _ => Ok(()),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_member_that_needs_a_snapshot_has_not_caught_up() {
        let matched = [(1, 9), (2, 10)].into();
        let view = RaftView { matched, purged: 10, last: 40, ..RaftView::default() };
        assert_eq!([1, 2, 3].map(|id| has_caught_up(&view, id)), [false, true, false]);
    }
}
