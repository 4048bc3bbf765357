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
//!
//! This file has one attempt, as its proposer makes it.
//!
//! | module | contents |
//! |---|---|
//! | `promise` | gives a promise, and ends it after a failed attempt |
//! | `command` | `QUORATE REGION TAKEOVER` |
//! | `automatic` | takes over without an operator, if there is an arbiter |

mod automatic;
mod command;
mod promise;

use std::collections::BTreeMap;
use std::time::Duration;

use futures_util::future::join_all;
use quorate_env::{Instant, clock};
use quorate_inject::inject;
use quorate_replica::{
    Member, NodeId, NodeReport, RaftView, RegionRequest, RegionResponse, Role, TimelineStatus,
};

use super::arbiter::WAS_REMOVED;
use super::{ATTEMPT_TIMEOUT, LEASE, data_nodes, names};
use crate::membership::Inner;
use crate::timelines::survey::Survey;

/// Without an arbiter, the primary region counts as gone when its leader has sent no report for this long.
const SILENCE_MIN: Duration = Duration::from_secs(1);
/// The timeout of a request to a node of the same region.
const REQUEST_TIMEOUT: Duration = Duration::from_millis(750);
/// How long the election on the new timeline may take, and how often a node checks for its result.
const ELECTION_TIMEOUT: Duration = Duration::from_secs(10);
const ELECTION_POLL_INTERVAL: Duration = Duration::from_millis(10);
/// The pause between two attempts.
const RETRY_INTERVAL: Duration = Duration::from_millis(250);
const UNDER_WAY: &str = "a takeover is already under way";
const HEARS_LEADER: &str =
    "still hears from a leader: use QUORATE REGION SWITCH while the primary region works";

/// The answer of a data node to a request of the proposer.
struct Answer {
    node: NodeId,
    status: Box<TimelineStatus>,
}

/// The members that a log lists which is more recent than the local one.
///
/// Each node speaks only for itself, so that an outdated log does not bring back a removed node.
fn members_in_later_logs(survey: &Survey) -> Vec<(&NodeId, &Member)> {
    inject!(TakeoverTrustsLocalMembers => return Vec::new());

    let later = survey.reports().filter(|report| report.last > survey.own.last);
    later.flat_map(|report| report.members.iter().filter(|(_, member)| report.is_of(member))).collect()
}

/// The data nodes of `region` that are in the survey, with their reports. The logs of other nodes may list
/// more of them than the local one.
fn reachable_data_nodes<'a>(survey: &'a Survey, region: &str) -> Vec<(NodeId, &'a NodeReport)> {
    let members = survey.own.members.iter().chain(members_in_later_logs(survey));
    let nodes = members.filter(|(_, member)| member.region == region && member.role == Role::Data);
    nodes.filter_map(|(id, member)| Some((*id, survey.report_of(member)?))).collect()
}

fn check_no_leader<'a>(mut reports: impl Iterator<Item = &'a NodeReport>) -> Result<(), String> {
    match reports.find(|report| report.has_leader) {
        Some(report) => Err(format!("the node at {} {HEARS_LEADER}", report.announcement.bus)),
        None => Ok(()),
    }
}

/// Checks that the `answers` come from a majority of `nodes`, the data nodes of `region`. Only then does one
/// of them have each write that the region has confirmed (R197).
fn check_majority(
    survey: &Survey,
    view: &RaftView,
    region: &str,
    nodes: &[NodeId],
    answers: &[Answer],
) -> Result<(), String> {
    debug_assert!(answers.iter().all(|it| nodes.contains(&it.node)), "only the region's data nodes count");

    // A node that may have lost entries does not prove that no other node has them. If all nodes answer, the
    // longest log wins.
    let have_all_answered = answers.len() == nodes.len();
    let has_complete_log =
        |id: &NodeId| survey.report_of(&view.members[id]).is_some_and(|report| !report.may_lack_entries);
    let answered = answers.iter().map(|answer| answer.node);
    let counted = Vec::from_iter(answered.filter(|id| have_all_answered || has_complete_log(id)));
    let has_majority = |of: &[NodeId]| counted.iter().filter(|id| of.contains(id)).count() * 2 > of.len();

    // An earlier takeover may already have committed entries on a subset of the region.
    let voters = Vec::from_iter(view.voters.iter().copied().filter(|id| nodes.contains(id)));
    if has_majority(nodes) && (voters.is_empty() || has_majority(&voters)) {
        return Ok(());
    }

    let detail = if counted.len() < answers.len() { " with a complete log" } else { "" };
    Err(format!(
        "only {} of the {} data nodes of {region} take part{detail}, and a majority is needed. Start the \
         others, or see QUORATE RECOVER",
        counted.len(),
        nodes.len()
    ))
}

/// Whether the node `me` has promised too, and no other node has promised with a more recent log. A timeline
/// that starts from an older log could lack a write that the region has confirmed (R158).
fn has_most_recent_log(me: NodeId, promises: &[Answer]) -> bool {
    inject!(TakeoverTakesAnyLog => return true);

    let own_last = promises.iter().find(|promise| promise.node == me).map(|promise| promise.status.last);
    promises.iter().all(|promise| Some(promise.status.last) <= own_last)
}

impl Inner {
    /// One attempt at a takeover, on the node with the most recent log.
    async fn attempt_takeover(&self, survey: &Survey, is_automatic: bool) -> Result<(), String> {
        survey.check_member()?;
        let nodes = reachable_data_nodes(survey, &self.own_region());

        // The proposer asks these nodes again, because their reports have aged while the survey waited for
        // the other region.
        let is_asked_again =
            |report: &NodeReport| nodes.iter().any(|(_, node)| node.incarnation == report.incarnation);
        check_no_leader(survey.reports().filter(|report| !is_asked_again(report)))?;

        let proposers = self.possible_proposers(survey, nodes);
        for report in proposers.values() {
            let bus = &report.announcement.bus;
            let request = RegionRequest::TakeOver { is_automatic };
            return match self.consensus().timeline_client().call(bus, request, 2 * ATTEMPT_TIMEOUT).await {
                // The arbiter refuses only that node. Another one with the same log may still be a member.
                Ok(RegionResponse::Failed(why)) if why == WAS_REMOVED => continue,
                Ok(RegionResponse::Failed(why)) => Err(why),
                Ok(_) => self.until_elected().await,
                Err(error) => Err(format!("the node at {bus} does not answer: {error}")),
            };
        }
        Err(format!(
            "{WAS_REMOVED}, or the nodes with the most recent log were. Stop the nodes {:?}",
            proposers.keys()
        ))
    }

    /// Those of `nodes` that have the most recent log, or this node if `nodes` is empty. They are ordered by
    /// ID, so concurrent attempts that reach the same nodes pick the same proposer.
    fn possible_proposers<'a>(
        &self,
        survey: &'a Survey,
        nodes: Vec<(NodeId, &'a NodeReport)>,
    ) -> BTreeMap<NodeId, &'a NodeReport> {
        let this_node = || BTreeMap::from([(self.consensus().identity().node_id(), &survey.own)]);
        inject!(TakeoverTakesAnyLog => return this_node());

        match nodes.iter().map(|(_, report)| report.last).max() {
            Some(most_recent) => nodes.into_iter().filter(|(_, report)| report.last == most_recent).collect(),
            None => this_node(),
        }
    }

    /// On the proposer: performs the takeover from this node's log.
    pub(super) async fn take_over_here(&self, is_automatic: bool) -> Result<(), String> {
        let _one = self.regions.takeover_lock.try_lock().map_err(|_| UNDER_WAY)?;
        let began = Instant::now();
        let me = self.consensus().identity().node_id();

        // A claim or a promise stops nodes from serving, so all checks that can precede them do.
        let survey = self.survey_own_region().await;
        self.check_may_propose(&survey, is_automatic).await?;

        // Step 1: the term, and the arbiter's record.
        let term = self.consensus().fork_term(survey.highest_term())?;
        debug_assert!(term > survey.highest_term(), "the term of a takeover exceeds every known term");
        if self.regions.has_arbiter() {
            self.claim_at_arbiter(term, is_automatic).await?;
        }

        // A recovery may have ended meanwhile. A promise would detach its nodes.
        let view = self.consensus().view();
        if view.members != survey.own.members || (is_automatic && !self.may_take_over(&view)) {
            return Err("the membership has changed meanwhile".to_owned());
        }

        // Step 2: the promises. They report the logs again, which may have grown since the survey.
        let promises = self.ask_region(&survey, RegionRequest::Promise(term)).await?;
        let is_behind = !has_most_recent_log(me, &promises);
        let view = self.consensus().view();
        // Promises and claims expire, on the assumption that an attempt ends within its timeout.
        if is_behind || view.members != survey.own.members || began.elapsed() > ATTEMPT_TIMEOUT {
            return Err("the attempt was too slow, or another node has a more recent log".to_owned());
        }

        // Step 3: the membership in which this region has the voters.
        let voters =
            data_nodes(&view, &self.own_region()).into_iter().map(|id| (id, view.members[&id].clone()));
        tracing::warn!(term, is_automatic, "takeover: this region becomes the primary");
        self.consensus().start_timeline(term, voters.collect(), is_automatic).await
    }

    /// Checks that the primary region is gone, and that a majority of this region can take part. Promises
    /// nothing.
    async fn check_may_propose(&self, survey: &Survey, is_automatic: bool) -> Result<(), String> {
        // All nodes notice the silence together. A second takeover would end the election of the first, and
        // restart its voters.
        let has_just_promised = self.regions.heard().promised_at.elapsed() < ATTEMPT_TIMEOUT;
        if is_automatic && has_just_promised && !self.consensus().identity().timeline().is_detached() {
            return Err(UNDER_WAY.to_owned());
        }

        check_no_leader(survey.reports())?;
        let answers = self.ask_region(survey, RegionRequest::Status).await?;
        let hears_leader =
            |answer: &&Answer| u128::from(answer.status.silent_ms) < self.silence_min().as_millis();
        if let Some(Answer { node, .. }) = answers.iter().find(hears_leader) {
            return Err(format!("node {node} {HEARS_LEADER}"));
        }

        // The standby's prefixes of several logs would not form one moment.
        if self.consensus().log().shards().len() > 1 {
            return Err("a takeover needs a cluster with one log: use QUORATE RECOVER".to_owned());
        }
        Ok(())
    }

    /// Sends a request to the data nodes of this node's region. Fails unless a majority answers with its
    /// status.
    async fn ask_region(&self, survey: &Survey, request: RegionRequest) -> Result<Vec<Answer>, String> {
        let view = self.consensus().view();
        let region = self.own_region();
        let nodes = data_nodes(&view, &region);
        let client = self.consensus().timeline_client();

        let ask = async |node: NodeId| {
            let bus = &survey.report_of(&view.members[&node])?.announcement.bus;
            match client.call(bus, request.clone(), REQUEST_TIMEOUT).await {
                Ok(RegionResponse::Status(status)) => Some(Answer { node, status }),
                _ => None,
            }
        };
        let answers: Vec<_> = join_all(nodes.iter().copied().map(ask)).await.into_iter().flatten().collect();

        check_majority(survey, &view, &region, &nodes, &answers)?;
        Ok(answers)
    }

    /// Waits until this region has the voters, and their leader has served a read.
    async fn until_elected(&self) -> Result<(), String> {
        let began = Instant::now();
        while self.may_take_over(&self.consensus().view()) || !self.consensus().is_current().await {
            if began.elapsed() > ELECTION_TIMEOUT {
                return Err("the region has not elected a leader yet".to_owned());
            }
            clock::sleep(ELECTION_POLL_INTERVAL).await;
        }
        Ok(())
    }

    /// Whether there are two regions, and the local log does not prove that this one is the primary.
    fn may_take_over(&self, view: &RaftView) -> bool {
        if names(view).len() < 2 {
            return false;
        }

        let region_of = |id| view.members.get(&id).map(|member| &member.region);
        let own_region = region_of(self.consensus().identity().node_id());
        let has_other_voters = view.voters.iter().any(|id| region_of(*id) != own_region);

        // A rewound log still lists the former voters. Such a node may not campaign.
        has_other_voters || self.has_unfinished_takeover() || !self.consensus().may_campaign()
    }

    /// Whether this node is between two timelines, or does not know that its takeover is committed.
    fn has_unfinished_takeover(&self) -> bool {
        let timeline = self.consensus().identity().timeline();
        timeline.is_detached() || !timeline.is_final()
    }

    /// How long the primary region must have been silent before a takeover. With an arbiter, an answer to a
    /// report has granted a lease, which must run out first (R176).
    fn silence_min(&self) -> Duration {
        if self.regions.has_arbiter() { LEASE } else { SILENCE_MIN }
    }

    /// The region of this node. Empty if its log does not list it.
    fn own_region(&self) -> String {
        let me = self.consensus().identity().node_id();
        self.consensus().view().members.remove(&me).unwrap_or_default().region
    }

    /// Surveys this node's region. The other one is probably silent, and waiting for it would delay the
    /// takeover.
    async fn survey_own_region(&self) -> Survey {
        let region = self.own_region();
        self.survey(REQUEST_TIMEOUT, |member| member.region != region).await
    }
}
