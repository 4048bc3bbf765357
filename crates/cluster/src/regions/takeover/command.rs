//! `QUORATE REGION TAKEOVER`. In the standby region, it repeats attempts until one succeeds. In a region that
//! already serves, it makes sure that the other region cannot depose this one when it returns (R197).

use std::time::Duration;

use quorate_env::{Instant, clock};
use quorate_inject::{Bug, inject, is_injected};
use quorate_replica::{NodeId, NodeReport, RaftView};

use super::{RETRY_INTERVAL, SILENCE_MIN};
use crate::membership::Cluster;
use crate::regions::data_nodes;
use crate::regions::switchover::check_known;
use crate::timelines::survey::Survey;

/// How long the command waits for nodes of the other region, which are expected to be silent.
const SURVEY_TIMEOUT: Duration = Duration::from_secs(1);
/// How long the command waits until this node has applied the committed entries.
const APPLY_TIMEOUT: Duration = Duration::from_secs(10);
/// Below this cluster version, a node may run a release that cannot join a fork, or be rolled back to one.
const ALL_NODES_FORK_SINCE: u16 = 8;

/// Whether each data node of `region` has answered from this node's timeline, and has promised no takeover.
fn follows_own_timeline(survey: &Survey, view: &RaftView, region: &str) -> bool {
    let follows = |id: &NodeId| {
        let timeline = survey.report_of(&view.members[id]).map(NodeReport::timeline);
        timeline.is_some_and(|it| it.term == survey.own.timeline().term && !it.is_detached())
    };
    data_nodes(view, region).iter().all(follows)
}

impl Cluster {
    /// Fences `region`, and makes this node's region the primary. Writes that this region lacks are lost.
    ///
    /// # Errors
    /// A message for the operator.
    pub async fn take_over_from(&self, region: &str) -> Result<String, String> {
        let view = self.consensus().view();
        let began = Instant::now();
        check_known(&view, region)?;
        let own = view.members.get(&self.node_id()).map_or("", |member| &member.region);
        if own == region {
            return Err(format!(
                "this node is in {region}: send the command to the other region, and name the region that is \
                 lost"
            ));
        }

        let inner = &self.inner;
        let timeline_before = self.consensus().identity().timeline().term;
        let mut has_waited = false;
        loop {
            if is_injected(Bug::TakeoverTrustsLocalRole) && !inner.may_take_over(&view) {
                break;
            }

            // The arbiter's lease may outlast that of the standby.
            let is_last = began.elapsed() > inner.silence_min() + 2 * SILENCE_MIN;
            let survey = inner.survey(SURVEY_TIMEOUT, |_| false).await;

            // The read may bring a later membership, so the voters are checked again after it.
            let has_voters = self.has_voters();
            let serves = has_voters && self.consensus().is_current().await && self.has_voters();
            if serves {
                // A node that is loading knows neither the cluster version nor all former members. The survey
                // is out of date after the wait. One wait is enough, because apply always lags a little under
                // load.
                let committed = self.consensus().view().committed;
                if !has_waited && self.consensus().own_probe().applied < committed {
                    self.until_applied(committed).await?;
                    has_waited = true;
                    continue;
                }

                // A timeline that has started during this command needs no further one.
                if self.consensus().identity().timeline().term == timeline_before {
                    self.confirm_primary(&survey, region).await?;
                }
                break;
            }

            // A region that has the voters may be about to elect a leader.
            if !has_voters || is_last {
                survey.check_refusals()?;
                match inner.attempt_takeover(&survey, false).await {
                    Ok(()) => break,
                    // The leader of a deposed region still reports to its own nodes, which hides the cause.
                    Err(why) if is_last && has_voters => {
                        return inner.check_not_deposed().await.and(Err(why));
                    }
                    Err(why) if is_last => return Err(why),
                    Err(_) => {}
                }
            }
            clock::sleep(RETRY_INTERVAL).await;
        }
        Ok(format!("{own} is the primary region"))
    }

    /// Whether this node's region has all voters, as far as the local log tells.
    fn has_voters(&self) -> bool {
        !self.inner.may_take_over(&self.consensus().view())
    }

    /// Makes sure that this serving region stays the primary. The `other` one may have taken over without its
    /// knowledge (R197).
    async fn confirm_primary(&self, survey: &Survey, other: &str) -> Result<(), String> {
        survey.check_member()?;

        // This node may have learned just now that the other region was removed.
        let view = self.consensus().view();
        check_known(&view, other)?;

        // A lease of the arbiter is no proof, because `quorate recover` does not ask the arbiter.
        if follows_own_timeline(survey, &view, other) && !self.must_outlast_former_members(survey, &view) {
            return Ok(());
        }

        survey.check_refusals()?;

        // The term of a fork encodes its time, so this timeline wins against an earlier takeover (R194).
        self.fork(survey, &[]).await?;
        self.until_fork_completes().await
    }

    /// Waits until this node has applied the entry at `committed`.
    async fn until_applied(&self, committed: u64) -> Result<(), String> {
        let began = Instant::now();
        while self.consensus().own_probe().applied < committed {
            if began.elapsed() > APPLY_TIMEOUT {
                return Err(
                    "nothing was changed: this node is still applying its log. Run the command again"
                        .to_owned(),
                );
            }
            clock::sleep(RETRY_INTERVAL).await;
        }
        Ok(())
    }

    /// Whether a node that is no longer a member may have taken over. No survey reaches it, so only a new
    /// timeline outlasts its return.
    fn must_outlast_former_members(&self, survey: &Survey, view: &RaftView) -> bool {
        inject!(TakeoverForgetsFormerMembers => return false);
        if self.consensus().level() < ALL_NODES_FORK_SINCE {
            return false;
        }

        let has_replaced_cluster = !survey.own.timeline().lineage.predecessors.is_empty();
        let ever_listed = self.consensus().identity().reserved_ids();
        has_replaced_cluster || ever_listed.iter().any(|id| !view.members.contains_key(id))
    }
}
