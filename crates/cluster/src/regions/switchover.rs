//! Planned changes of regions. A switchover is a joint-consensus change of the voters and a leadership
//! transfer, so it loses nothing, and any later leader completes it (R156).

use std::time::Duration;

use quorate_env::{Instant, clock};
use quorate_replica::{Admin, NodeId, Outcome, RaftView, RegionRequest, RegionResponse};

use super::{data_nodes, names, standby_name};
use crate::membership::{Cluster, Inner};

/// A switchover starts only if the standby region catches up within this time, because writes then wait for
/// it.
const CATCH_UP_TIMEOUT: Duration = Duration::from_secs(1);
const SWITCH_TIMEOUT: Duration = Duration::from_secs(20);
const POLL_INTERVAL: Duration = Duration::from_millis(10);

/// Checks that a region exists.
pub(super) fn check_known(view: &RaftView, region: &str) -> Result<(), String> {
    match names(view).contains(region) {
        true => Ok(()),
        false => Err(format!("there is no region '{}': QUORATE REGION lists them", region.escape_default())),
    }
}

impl Cluster {
    /// Sends a request to the leader, which may be this node.
    pub(super) async fn ask_leader(&self, request: RegionRequest, limit: Duration) -> Result<(), String> {
        let response = match self.consensus().view().leader.ok_or("no leader is known")? {
            id if id == self.node_id() => self.inner.handle_region(request).await,
            id => {
                let response = self.consensus().region_call(id, request, limit).await;
                response.map_err(|error| format!("the leader (node {id}) does not answer: {error}"))?
            }
        };
        match response {
            RegionResponse::Failed(why) => Err(why),
            _ => Ok(()),
        }
    }

    /// Makes a region the primary, and returns once one of its nodes leads.
    ///
    /// # Errors
    /// A message for the operator.
    pub async fn switch_region(&self, region: &str) -> Result<String, String> {
        check_known(&self.consensus().view(), region)?;
        let began = Instant::now();
        self.ask_leader(RegionRequest::Switch(region.to_owned()), SWITCH_TIMEOUT).await?;

        loop {
            let view = self.consensus().view();
            let leader = view.leader.and_then(|id| view.members.get(&id));
            let has_switched = leader.is_some_and(|leader| leader.region == region) && !view.joint;
            if has_switched && self.consensus().is_current().await {
                return Ok(format!("{region} is the primary region"));
            }
            if began.elapsed() > SWITCH_TIMEOUT {
                return Err(format!(
                    "the switchover to {region} is not complete yet: QUORATE REGION shows its progress"
                ));
            }
            clock::sleep(POLL_INTERVAL).await;
        }
    }

    /// Removes all members of the standby region.
    ///
    /// # Errors
    /// A message for the operator.
    pub async fn remove_region(&self, region: &str) -> Result<String, String> {
        // A stale log could miss members of the region, or a switchover to it. A leader without a lease has
        // the latest log too.
        if !self.consensus().is_current().await && !self.consensus().view().is_leader {
            return Err("nothing was changed: this node does not reach a leader that serves".to_owned());
        }

        let view = self.consensus().view();
        check_known(&view, region)?;
        if standby_name(&view) != Some(region) {
            return Err(format!("{region} is the primary region: only the standby can be removed"));
        }
        if view.is_standby(self.node_id()) {
            return Err("send this command to a node of the primary region".to_owned());
        }

        for (id, _) in view.members.iter().filter(|(_, member)| member.region == region) {
            if let Outcome::Failed(why) | Outcome::Refused(why) = self.admin(Admin::Remove(*id)).await {
                return Err(why);
            }
        }
        Ok(format!("the nodes of {region} are no longer members"))
    }
}

impl Inner {
    /// On the leader: makes nodes of `region` the voters, and transfers leadership to one of them.
    pub(super) async fn switch_to(&self, region: &str) -> Result<(), String> {
        let _one = self.change_lock.lock().await;
        let view = self.catch_up().await.map_err(|_| "the leader has changed: run the command again")?;
        if view.joint {
            return Err("another change of the voters is under way: try again when it is done".to_owned());
        }

        // QUORATE RECOVER may have left voters in both regions.
        if view.voters.iter().any(|id| view.members[id].region != region) {
            let voters = self.caught_up_voters(&view, region).await?;
            tracing::warn!(region, ?voters, "switchover: the standby region becomes the primary");
            self.consensus().set_voters(voters).await?;
        }

        if !self.consensus().view().is_standby(self.consensus().identity().node_id()) {
            return Ok(());
        }

        // This leader has no vote any more, so writes wait until one of the new voters leads.
        match self.transfer(None).await {
            // The new voters may have elected one of themselves first.
            Outcome::Failed(why) if self.consensus().view().is_leader => Err(why),
            _ => Ok(()),
        }
    }

    /// An odd number of the region's nodes, up to `replication-factor`, of which a majority has caught up.
    /// Drained nodes do not count, because they may be stopped at any time.
    async fn caught_up_voters(&self, start: &RaftView, region: &str) -> Result<Vec<NodeId>, String> {
        let mut nodes = data_nodes(start, region);
        let drained = self.prefs().drained.clone();
        let began = Instant::now();
        // Rounds down to an odd number, and is at least 1.
        let count = nodes.len().min(self.replication_factor()).saturating_sub(1) | 1;

        let staying = nodes.iter().filter(|id| !drained.contains(id)).count();
        if staying * 2 <= count && staying < nodes.len() {
            return Err(format!(
                "nothing was changed: only {staying} of the {} data nodes of {region} are not drained. See \
                 QUORATE NODE RESUME",
                nodes.len()
            ));
        }

        loop {
            let matched = self.consensus().view().matched;
            // A node that has the entries may have failed since, so it must also answer during this wait.
            let has_caught_up = |id: &NodeId| {
                matched.get(id).is_some_and(|index| *index >= start.last)
                    && self.consensus().has_heard(*id, began.elapsed())
            };
            let is_ready = |id: &NodeId| has_caught_up(id) && !drained.contains(id);
            nodes.sort_by_cached_key(|id| (!is_ready(id), !has_caught_up(id)));
            let caught_up = nodes.iter().take(count).filter(|id| is_ready(id)).count();
            if caught_up * 2 > count {
                nodes.truncate(count);
                return Ok(nodes);
            }

            if began.elapsed() > CATCH_UP_TIMEOUT {
                return Err(format!(
                    "nothing was changed: only {caught_up} of the {} data nodes of {region} respond and lag \
                     by less than a second",
                    nodes.len()
                ));
            }
            clock::sleep(POLL_INTERVAL).await;
        }
    }
}
