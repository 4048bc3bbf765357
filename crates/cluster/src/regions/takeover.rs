//! A takeover: the standby region starts a new timeline from the most recent log that a majority of its data
//! nodes has (R158).
//!
//! 1. The node with that log picks the term of the timeline. With an arbiter, it claims the arbiter's record.
//! 2. A majority promises the term. Each of these nodes durably detaches from the old timeline, and then
//!    reports its log again.
//! 3. The node appends a membership in which its region has the voters. The others [follow](crate::timelines)
//!    and elect a leader.
//!
//! As in Paxos, a later attempt gets promises from a majority too, so it keeps whatever an earlier one has
//! committed.

use std::collections::BTreeMap;
use std::io;
use std::time::Duration;

use futures_util::future::join_all;
use quorate_env::{Instant, clock};
use quorate_inject::{Bug, is_injected};
use quorate_replica::{NodeId, NodeReport, RaftView, RegionRequest, RegionResponse, Role, TimelineStatus};

use super::arbiter::WAS_REMOVED;
use super::switchover::check_known;
use super::{ATTEMPT_TIMEOUT, LEASE, data_nodes, names};
use crate::membership::{Cluster, Inner};
use crate::timelines::survey::Survey;

/// Without an arbiter, the primary region counts as gone when its leader has sent no report for this long.
const SILENCE_MIN: Duration = Duration::from_secs(1);
/// The timeout of a request to a node of the same region.
const REQUEST_TIMEOUT: Duration = Duration::from_millis(750);
/// How long the command waits for nodes of the other region, which are expected to be silent.
const SURVEY_TIMEOUT: Duration = Duration::from_secs(1);
/// How long the election on the new timeline may take.
const ELECTION_TIMEOUT: Duration = Duration::from_secs(10);
/// After this much silence, the primary region may be serving without an arbiter, so only an operator can
/// take over.
const APPLY_TIMEOUT: Duration = Duration::from_secs(10);
const AUTOMATIC_SILENCE_MAX: Duration = Duration::from_secs(60);
const RETRY_INTERVAL: Duration = Duration::from_millis(250);
/// Below this cluster version, a node may run a release that cannot join a fork, or be rolled back to one.
const ALL_NODES_FORK_SINCE: u16 = 8;
const UNDER_WAY: &str = "a takeover is already under way";
const HEARS_LEADER: &str =
    "still hears from a leader: use QUORATE REGION SWITCH while the primary region works";

/// The data nodes of `region` that are in the survey, with their reports. The logs of other nodes may list
/// more of them than the local one.
fn reachable_data_nodes<'a>(survey: &'a Survey, region: &str) -> Vec<(NodeId, &'a NodeReport)> {
    let others = survey.reports().filter(|_| !is_injected(Bug::TakeoverTrustsLocalMembers));
    // Each node speaks only for itself, so that an outdated log does not bring back a removed node.
    let later = others
        .filter(|it| it.last > survey.own.last)
        .flat_map(|it| it.members.iter().filter(|(_, member)| it.is_of(member)));
    let nodes =
        survey.own.members.iter().chain(later).filter(|(_, it)| it.region == region && it.role == Role::Data);
    nodes.filter_map(|(id, member)| Some((*id, survey.report_of(member)?))).collect()
}

fn check_no_leader<'a>(mut reports: impl Iterator<Item = &'a NodeReport>) -> Result<(), String> {
    match reports.find(|report| report.has_leader) {
        Some(report) => Err(format!("the node at {} {HEARS_LEADER}", report.announcement.bus)),
        None => Ok(()),
    }
}

impl Inner {
    pub(super) async fn timeline_status(&self) -> Box<TimelineStatus> {
        let last = self.consensus().last_entry().await;
        let silent_ms = self.regions.heard().report_at.elapsed().as_millis() as u64;
        Box::new(TimelineStatus { timeline: self.consensus().identity().timeline(), last, silent_ms })
    }

    /// How long the primary region must have been silent before a takeover.
    fn silence_min(&self) -> Duration {
        if self.regions.has_arbiter() { LEASE } else { SILENCE_MIN }
    }

    /// Detaches this node from its timeline for the takeover with this term.
    pub(super) async fn promise(&self, term: u64) -> Result<Box<TimelineStatus>, String> {
        {
            let (mut heard, identity) = (self.regions.heard(), self.consensus().identity());
            if heard.report_at.elapsed() < self.silence_min() {
                return Err("it has just heard from the leader".to_owned());
            }
            let own = identity.timeline();
            if term <= own.promised.max(own.term) || own.is_fenced {
                return Err("it knows of a later takeover".to_owned());
            }
            identity.update_timeline(|own| own.promised = term).map_err(|error| error.to_string())?;
            heard.promised_at = Instant::now();
            self.timelines.changed.notify_one();
        }
        Ok(self.timeline_status().await)
    }

    /// Sends a request to the data nodes of this node's region. Fails unless a majority answers with its
    /// status.
    async fn ask_region(
        &self,
        survey: &Survey,
        request: RegionRequest,
    ) -> Result<Vec<(NodeId, Box<TimelineStatus>)>, String> {
        let (view, region) = (self.consensus().view(), self.own_region());
        let (nodes, client) = (data_nodes(&view, &region), self.consensus().timeline_client());
        let report_of = |id: NodeId| survey.report_of(&view.members[&id]);
        let ask = async |id: NodeId| match client
            .call(&report_of(id)?.announcement.bus, request.clone(), REQUEST_TIMEOUT)
            .await
        {
            Ok(RegionResponse::Status(status)) => Some((id, status)),
            _ => None,
        };
        let answers: Vec<_> = join_all(nodes.iter().copied().map(ask)).await.into_iter().flatten().collect();
        // A node that may have lost entries does not prove that no other node has them. If all nodes answer,
        // the longest log wins.
        let counts = |id: &NodeId| {
            answers.len() == nodes.len() || report_of(*id).is_some_and(|it| !it.may_lack_entries)
        };
        let counted = Vec::from_iter(answers.iter().map(|(id, _)| *id).filter(counts));
        // An earlier takeover may already have committed entries on a subset of the region.
        let voters: Vec<NodeId> = view.voters.iter().copied().filter(|id| nodes.contains(id)).collect();
        let has_majority = |of: &[NodeId]| counted.iter().filter(|id| of.contains(id)).count() * 2 > of.len();
        if !has_majority(&nodes) || !voters.is_empty() && !has_majority(&voters) {
            let detail = if counted.len() < answers.len() { " with a complete log" } else { "" };
            return Err(format!(
                "only {} of the {} data nodes of {region} take part{detail}, and a majority is needed. Start \
                 the others, or see QUORATE RECOVER",
                counted.len(),
                nodes.len()
            ));
        }
        Ok(answers)
    }

    fn own_region(&self) -> String {
        self.consensus()
            .view()
            .members
            .remove(&self.consensus().identity().node_id())
            .unwrap_or_default()
            .region
    }

    /// Surveys this node's region. The other one is probably silent, and waiting for it would delay the
    /// takeover.
    async fn survey_own_region(&self) -> Survey {
        let region = self.own_region();
        self.survey(REQUEST_TIMEOUT, |member| member.region != region).await
    }

    /// Performs the takeover from this node's log.
    pub(super) async fn take_over_here(&self, is_automatic: bool) -> Result<(), String> {
        let _one = self.regions.takeover_lock.try_lock().map_err(|_| UNDER_WAY)?;
        let (began, me) = (Instant::now(), self.consensus().identity().node_id());
        let survey = self.survey_own_region().await;
        // All nodes notice the silence together. A second takeover would end the election of the first, and
        // restart its voters.
        let is_recent = self.regions.heard().promised_at.elapsed() < ATTEMPT_TIMEOUT;
        if is_automatic && is_recent && !self.consensus().identity().timeline().is_detached() {
            return Err(UNDER_WAY.to_owned());
        }
        check_no_leader(survey.reports())?;
        let answers = self.ask_region(&survey, RegionRequest::Status).await?;
        if let Some((id, _)) =
            answers.iter().find(|(_, status)| u128::from(status.silent_ms) < self.silence_min().as_millis())
        {
            return Err(format!("node {id} {HEARS_LEADER}"));
        }
        if self.consensus().log().shards().len() > 1 {
            return Err("a takeover needs a cluster with one log: use QUORATE RECOVER".to_owned());
        }
        let term = self.consensus().fork_term(survey.highest_term());
        if self.regions.has_arbiter() {
            self.claim_at_arbiter(term, is_automatic).await?;
        }
        // A recovery may have ended meanwhile. A promise would detach its nodes.
        let view = self.consensus().view();
        if view.members != survey.own.members || is_automatic && !self.may_take_over(&view) {
            return Err("the membership has changed meanwhile".to_owned());
        }
        let promised = self.ask_region(&survey, RegionRequest::Promise(term)).await?;
        let own = promised.iter().find(|(id, _)| *id == me).map(|(_, status)| status.last);
        let is_behind = promised.iter().any(|(_, status)| Some(status.last) > own)
            && !is_injected(Bug::TakeoverTakesAnyLog);
        let view = self.consensus().view();
        if is_behind || view.members != survey.own.members || began.elapsed() > ATTEMPT_TIMEOUT {
            return Err("the attempt was too slow, or another node has a more recent log".to_owned());
        }
        let voters =
            data_nodes(&view, &self.own_region()).into_iter().map(|id| (id, view.members[&id].clone()));
        tracing::warn!(term, is_automatic, "takeover: this region becomes the primary");
        self.consensus().start_timeline(term, voters.collect(), is_automatic).await
    }

    fn has_unfinished_takeover(&self) -> bool {
        let timeline = self.consensus().identity().timeline();
        timeline.is_detached() || !timeline.is_final()
    }

    /// Whether the other region has voters, or this node's last takeover is unfinished. A rewound log still
    /// lists the former voters.
    fn may_take_over(&self, view: &RaftView) -> bool {
        let region_of = |id| view.members.get(&id).map(|member| &member.region);
        let has_other_voters =
            view.voters.iter().any(|id| region_of(*id) != region_of(self.consensus().identity().node_id()));
        names(view).len() > 1
            && (has_other_voters || self.has_unfinished_takeover() || !self.consensus().may_campaign())
    }

    /// One attempt at a takeover, on the node with the most recent log.
    async fn attempt_takeover(&self, survey: &Survey, is_automatic: bool) -> Result<(), String> {
        survey.check_member()?;
        let nodes = reachable_data_nodes(survey, &self.own_region());
        // These nodes are asked again, because their reports have aged while the survey waited for the other
        // region.
        let is_asked_again =
            |report: &NodeReport| nodes.iter().any(|(_, it)| it.incarnation == report.incarnation);
        check_no_leader(survey.reports().filter(|report| !is_asked_again(report)))?;
        let last = nodes.iter().map(|(_, report)| report.last).max();
        let mut best = BTreeMap::from_iter(nodes.into_iter().filter(|(_, report)| Some(report.last) == last));
        if best.is_empty() || is_injected(Bug::TakeoverTakesAnyLog) {
            best = BTreeMap::from([(self.consensus().identity().node_id(), &survey.own)]);
        }
        for report in best.values() {
            let (bus, request) = (&report.announcement.bus, RegionRequest::TakeOver { is_automatic });
            return match self.consensus().timeline_client().call(bus, request, 2 * ATTEMPT_TIMEOUT).await {
                Ok(RegionResponse::Failed(why)) if why == WAS_REMOVED => continue,
                Ok(RegionResponse::Failed(why)) => Err(why),
                Ok(_) => self.until_elected().await,
                Err(error) => Err(format!("the node at {bus} does not answer: {error}")),
            };
        }
        Err(format!(
            "{WAS_REMOVED}, or the nodes with the most recent log were. Stop the nodes {:?}",
            best.keys()
        ))
    }

    async fn until_elected(&self) -> Result<(), String> {
        let began = Instant::now();
        while self.may_take_over(&self.consensus().view()) || !self.consensus().is_current().await {
            if began.elapsed() > ELECTION_TIMEOUT {
                return Err("the region has not elected a leader yet".to_owned());
            }
            clock::sleep(Duration::from_millis(10)).await;
        }
        Ok(())
    }
}

impl Cluster {
    /// Fences `region`, and makes this node's region the primary. Writes that this region lacks are lost.
    ///
    /// # Errors
    /// A message for the operator.
    pub async fn take_over_from(&self, region: &str) -> Result<String, String> {
        let (view, began) = (self.consensus().view(), Instant::now());
        check_known(&view, region)?;
        let own = view.members.get(&self.node_id()).map_or("", |member| &member.region);
        if own == region {
            return Err(format!(
                "this node is in {region}: send the command to the other region, and name the region that is \
                 lost"
            ));
        }
        let (inner, before) = (&self.inner, self.consensus().identity().timeline().term);
        while inner.may_take_over(&view) || !is_injected(Bug::TakeoverTrustsLocalRole) {
            // The arbiter's lease may outlast that of the standby.
            let is_last = began.elapsed() > inner.silence_min() + 2 * SILENCE_MIN;
            let survey = inner.survey(SURVEY_TIMEOUT, |_| false).await;
            let has_voters = !inner.may_take_over(&self.consensus().view());
            if has_voters
                && self.consensus().is_current().await
                && !inner.may_take_over(&self.consensus().view())
            {
                if self.consensus().identity().timeline().term == before {
                    self.confirm_primary(&survey, region).await?;
                }
                break;
            }
            // A region that has the voters may be about to elect a leader.
            if !has_voters || is_last {
                match inner.attempt_takeover(&survey, false).await {
                    Ok(()) => break,
                    Err(why) if is_last => return Err(why),
                    Err(_) => {}
                }
            }
            clock::sleep(RETRY_INTERVAL).await;
        }
        Ok(format!("{own} is the primary region"))
    }

    /// Makes sure that this serving region stays the primary. The `other` one may have taken over without its
    /// knowledge (R197).
    async fn confirm_primary(&self, survey: &Survey, other: &str) -> Result<(), String> {
        survey.check_member()?;
        self.until_applied().await?;

        let view = self.consensus().view();
        let follows = |id: &NodeId| {
            let timeline = survey.report_of(&view.members[id]).map(NodeReport::timeline);
            timeline.is_some_and(|it| it.term == survey.own.timeline().term && !it.is_detached())
        };
        // This node may have learned just now that the other region was removed.
        check_known(&view, other)?;

        // A lease of the arbiter is no proof, because `quorate recover` does not ask the arbiter.
        if data_nodes(&view, other).iter().all(follows) && !self.must_outlast_former_members(survey, &view) {
            return Ok(());
        }
        self.fork(survey, &[]).await?;
        self.until_fork_completes().await
    }

    /// Waits until this node has applied the committed entries. A node that is loading knows neither the
    /// cluster version nor all former members.
    async fn until_applied(&self) -> Result<(), String> {
        let (committed, began) = (self.consensus().view().committed, Instant::now());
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
        if self.consensus().level() < ALL_NODES_FORK_SINCE || is_injected(Bug::TakeoverForgetsFormerMembers) {
            return false;
        }
        let has_replaced_cluster = !survey.own.timeline().lineage.predecessors.is_empty();
        let ever_listed = self.consensus().identity().reserved_ids();
        has_replaced_cluster || ever_listed.iter().any(|id| !view.members.contains_key(id))
    }

    /// Ends this node's promise if the attempt has ended without starting its timeline.
    pub(crate) async fn expire_promise(&self) -> io::Result<()> {
        let (identity, view) = (self.consensus().identity(), self.consensus().view());
        let own = identity.timeline();
        let has_expired = own.promised > own.term && self.inner.regions.has_promise_expired();
        // The node has stored the new timeline, but lacks the entry of the takeover, so it cannot be elected.
        let is_stalled = !own.is_final()
            && self.inner.may_take_over(&view)
            && self.inner.regions.has_promise_expired()
            && !self.can_serve_reads();
        let warning = "it has promised a takeover that is not finished: run QUORATE REGION TAKEOVER again. \
                       If the cluster serves without this node, replace the node instead";
        self.set_process_warning("takeover", (has_expired || is_stalled).then(|| warning.to_owned()));
        if !has_expired {
            return Ok(());
        }
        let survey = self.inner.survey_own_region().await;
        let is_not_later = |id: &&NodeId| {
            survey.report_of(&view.members[id]).is_some_and(|it| it.timeline().term <= own.term)
        };
        let nodes = data_nodes(&view, &self.inner.own_region());
        let mut proposers = nodes.iter().filter(|id| own.is_promised_to(**id)).peekable();
        let has_failed = proposers.peek().is_some()
            && proposers.all(|id| is_not_later(&id))
            && nodes.iter().filter(is_not_later).count() * 2 > nodes.len();
        identity.update_timeline(|now| {
            if has_failed && (now.term, now.promised, now.is_fenced) == (own.term, own.promised, false) {
                tracing::warn!("a takeover has failed: this node follows the primary region again");
                now.promised = now.term;
            }
        })
    }

    /// With an arbiter: takes over once the leader has been silent for a whole lease. Runs as long as the
    /// node.
    pub(super) async fn take_over_when_silent(self) {
        let (inner, mut reported) = (&self.inner, None);
        loop {
            clock::sleep(RETRY_INTERVAL).await;
            let (silence, lag_ms) = {
                let heard = inner.regions.heard();
                (heard.report_at.elapsed(), heard.report.as_ref().map(|report| report.lag_ms()))
            };
            let failure = if silence < LEASE || !inner.may_take_over(&self.consensus().view()) {
                None
            } else if (lag_ms.is_none() || silence > AUTOMATIC_SILENCE_MAX)
                && !inner.has_unfinished_takeover()
            {
                Some(
                    "this node has not heard from it in the last minute: see QUORATE REGION TAKEOVER"
                        .to_owned(),
                )
            } else if u128::from(lag_ms.unwrap_or(0)) > inner.regions.config.region_loss_max().as_millis()
                && !is_injected(Bug::TakeoverIgnoresLag)
            {
                Some("this region lagged by more than region-loss-max".to_owned())
            } else {
                inner.attempt_takeover(&inner.survey_own_region().await, true).await.err()
            };
            let warning = failure
                .map(|why| format!("the primary region is silent, but this one has not taken over: {why}"));
            if let Some(text) = warning.as_ref().filter(|_| warning != reported) {
                tracing::warn!("{text}");
            }
            self.set_process_warning("automatic takeover", warning.clone());
            reported = warning;
        }
    }
}
