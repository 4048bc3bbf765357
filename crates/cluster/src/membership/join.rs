//! Admits a new node as a learner (R19).

use quorate_replica::{Member, NodeId, Outcome, RaftView, Role, SharedTiming, WITNESS_LEVEL};

use super::Inner;
use crate::config::NODE_ID_MAX;

impl Inner {
    /// On the leader: adds `member` as a learner with the ID `id`, or with a new one if that is 0. `pace` has
    /// its timing parameters, and `newest` is the highest cluster version that it supports.
    pub(super) async fn handle_join(
        &self,
        id: NodeId,
        member: Member,
        pace: SharedTiming,
        newest: u16,
    ) -> Outcome {
        let _one = self.change_lock.lock().await;
        // Until the leader has applied its log, it knows neither the cluster version nor all former IDs.
        let view = match self.catch_up().await {
            Ok(view) => view,
            Err(outcome) => return outcome,
        };
        if let Err(outcome) = self.check_version_and_role(&member, newest) {
            return outcome;
        }

        // A node repeats its request if the reply was lost.
        let cluster = self.consensus().identity().cluster();
        if let Some((&known, _)) = view.members.iter().find(|(_, it)| it.incarnation == member.incarnation) {
            if view.is_witness(known) != (member.role == Role::Witness) {
                return Outcome::Refused(format!(
                    "this data directory has already joined as node {known} with a different --role"
                ));
            }
            return Outcome::Joined { id: known, cluster };
        }

        if let Some(outcome) = self.region_refusal(&view, &member) {
            return outcome;
        }
        let id = match self.check_timing(pace).and_then(|()| self.assign_id(&view, id)) {
            Ok(id) => id,
            Err(why) => return Outcome::Refused(why),
        };

        if let Err(why) = self.add_member(id, &member).await {
            return Outcome::Failed(why);
        }
        tracing::info!(node = id, "a node has joined");
        if view.voters.len() == 1 && view.members.len() == 1 {
            tracing::warn!("not yet redundant: add a third node, or run QUORATE NODE PROMOTE {id}");
        }
        Outcome::Joined { id, cluster }
    }

    /// Checks that the cluster version fits the new node, and that this leader may admit it.
    fn check_version_and_role(&self, member: &Member, newest: u16) -> Result<(), Outcome> {
        // The cluster version may have been raised after the handshake, while this request waited for the
        // lock.
        self.consensus().check_max_level(newest).map_err(Outcome::Refused)?;

        // A witness leads only until a node with data has its log (R50).
        if self.consensus().identity().is_witness() {
            return Err(Outcome::NotLeader(None));
        }

        if member.role == Role::Witness && self.consensus().level() < WITNESS_LEVEL {
            return Err(Outcome::Failed(
                "a witness needs a newer cluster version: see QUORATE UPGRADE".to_owned(),
            ));
        }
        Ok(())
    }

    /// Checks that the new node has the timing parameters of the leader.
    fn check_timing(&self, pace: SharedTiming) -> Result<(), String> {
        let ours = self.consensus().timing().shared();
        if pace != ours {
            return Err(format!(
                "the node has {}, which would shorten leases and disturb elections: start it with {ours}",
                ours.differences(&pace)
            ));
        }
        Ok(())
    }

    /// The ID of a new member: `requested`, or the next unused one if that is 0.
    ///
    /// Node IDs are never reused, because the cluster's records for an old ID belong to another data
    /// directory.
    fn assign_id(&self, view: &RaftView, requested: NodeId) -> Result<NodeId, String> {
        let used = self.consensus().identity().reserved_ids();
        if view.members.contains_key(&requested) {
            return Err(format!(
                "node {requested} is a member with another data directory: if its disk is lost, run QUORATE \
                 NODE REMOVE {requested} and join again without --node-id; otherwise choose another --node-id"
            ));
        }
        if requested != 0 && used.contains(&requested) {
            return Err(format!(
                "node ID {requested} belonged to a node that was removed: join without --node-id, or choose \
                 another one"
            ));
        }

        let id = if requested == 0 { used.last().map_or(1, |last| last + 1) } else { requested };
        if id > NODE_ID_MAX {
            return Err(format!("{id} is not a valid node ID: choose a --node-id from 1 to {NODE_ID_MAX}"));
        }
        debug_assert!(id != 0 && !used.contains(&id), "a node ID is never reused");
        Ok(id)
    }

    /// Appends the membership with the new learner, unless that would endanger a takeover.
    async fn add_member(&self, id: NodeId, member: &Member) -> Result<(), String> {
        // The new node would get no entries, and would count toward the majority that ends the promise.
        if self.consensus().identity().timeline().is_detached() {
            return Err("the leader has promised a takeover that is not finished".to_owned());
        }
        self.check_standby_may_grow(member).await?;

        let added = self.consensus().add_learner(id, member.clone()).await;
        added.map_err(|why| format!("the node could not be added: {why}"))?;

        let view = self.consensus().view();
        if view.members.get(&id).is_none_or(|it| it.incarnation != member.incarnation) {
            return Err(format!("node ID {id} was assigned to another node in the meantime"));
        }
        Ok(())
    }
}
