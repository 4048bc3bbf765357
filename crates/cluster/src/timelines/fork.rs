//! Starts a timeline that the remaining members join with their logs as they are (R194).
//!
//! To Raft, that is a partition which separates the lost nodes for ever, so it loses nothing by itself. Each
//! log then gets a term of the new timeline: by an election if it has its majority, and otherwise with its
//! [forced voters](crate::shards::quorum_loss).

use std::time::Duration;

use futures_util::future::join_all;
use quorate_env::{Instant, clock};
use quorate_replica::{Consensus, NodeId, Timeline};

use super::survey::Survey;
use super::{INTERVAL, REQUEST_TIMEOUT};
use crate::membership::{Cluster, has_data_in_each_majority};
use crate::shards::quorum_loss::LostLog;

/// How long the nodes may take to join the timeline, and the logs to elect their leaders on it.
const STEP_TIMEOUT: Duration = Duration::from_secs(10);
/// A node reports a leader for a moment after that has lost its majority.
const LEADER_TIMEOUT: Duration = Duration::from_secs(2);
const POLL_INTERVAL: Duration = Duration::from_millis(50);

/// Checks that a recovery without the `lost` nodes fits what the reachable nodes know.
fn check_recovery(survey: &Survey, lost: &[NodeId], needs_all: bool) -> Result<(), String> {
    survey.check_member()?;
    let (own, newest) = (&survey.own, survey.newest());
    let later = survey.reports().find(|report| report.timeline().term > own.timeline().term);
    let has_more_members =
        newest.members.keys().any(|id| !own.members.contains_key(id) && !lost.contains(id));
    if let Some(better) = later.or(has_more_members.then_some(newest)) {
        let address = better
            .members
            .values()
            .find(|member| better.is_of(member))
            .map_or(&better.announcement.bus, |it| &it.addr);
        return Err(format!("this node lacks the latest membership. Send the command to {address}"));
    }
    let members = || own.members.iter().chain(&newest.members);
    if let Some((id, _)) =
        members().find(|(id, member)| lost.contains(id) && survey.report_of(member).is_some())
    {
        return Err(format!("node {id} responds, so it is not lost"));
    }
    // A silent learner may have a more recent copy, too.
    if let Some((id, _)) =
        members().find(|(id, member)| needs_all && !lost.contains(id) && survey.report_of(member).is_none())
    {
        return Err(format!("node {id} does not respond. Start it, or name it as lost"));
    }
    Ok(())
}

/// A silent region may have taken over. A fork would discard its writes, so the operator must give it up by
/// name.
fn check_other_region(survey: &Survey, me: NodeId, lost: &[NodeId]) -> Result<(), String> {
    let region = survey.own.members.get(&me).map(|member| &member.region);
    let mut members = survey.own.members.iter().chain(&survey.newest().members);
    match members
        .find(|(id, it)| Some(&it.region) != region && !lost.contains(id) && survey.report_of(it).is_none())
    {
        Some((id, _)) => Err(format!(
            "node {id} does not respond, and its region may have taken over. Restore the link, or name it as \
             lost"
        )),
        None => Ok(()),
    }
}

impl Cluster {
    /// The first step of `QUORATE RECOVER ACCEPT-LOSS`: moves the other members to a timeline that fences the
    /// `lost` ones.
    ///
    /// It does so even if all logs have their majority, because a lost node may have started a timeline of
    /// its own.
    ///
    /// # Errors
    /// A message for the operator.
    pub async fn begin_recovery(&self, lost: &[NodeId]) -> Result<(), String> {
        let unchanged = |why: String| format!("nothing was changed: {why}");
        let (logs, began) = (self.lost_logs().await, Instant::now());
        let is_first_lost = logs.iter().any(|log| log.log == 0);
        let survey = loop {
            let is_last = began.elapsed() > LEADER_TIMEOUT;
            let survey = self.inner.survey(REQUEST_TIMEOUT, |_| false).await;
            check_recovery(&survey, lost, !logs.is_empty()).map_err(unchanged)?;
            // A witness that leads would pass for a working leader below.
            logs.iter().try_for_each(LostLog::check_witness).map_err(unchanged)?;
            let serving = survey
                .reports()
                .find(|report| report.has_leader && is_first_lost)
                .map(|it| it.announcement.bus.clone());
            match serving {
                None => break survey,
                Some(bus) if is_last => {
                    return Err(unchanged(format!(
                        "the node at {bus} has a leader, so the cluster has its majority"
                    )));
                }
                Some(_) => clock::sleep(INTERVAL).await,
            }
        };
        if logs.is_empty() && !lost.iter().any(|id| survey.own.members.contains_key(id)) {
            return Ok(());
        }
        check_other_region(&survey, self.node_id(), lost).map_err(unchanged)?;
        // The fork fences the lost nodes for good, so every refusal must precede it.
        self.check_copies(&logs).map_err(unchanged)?;
        if !is_first_lost {
            self.check_remaining_voters(lost).map_err(unchanged)?;
        }
        self.fork(&survey, lost).await
    }

    /// Checks that ordinary membership changes can remove the `lost` voters from log 0, which still has its
    /// majority.
    fn check_remaining_voters(&self, lost: &[NodeId]) -> Result<(), String> {
        let view = self.consensus().view();
        let remaining = Vec::from_iter(view.voters.iter().copied().filter(|id| !lost.contains(id)));
        if has_data_in_each_majority(&view, &remaining) {
            return Ok(());
        }
        Err("witnesses alone would be a majority of the voters. Add a data node, and remove a lost one with \
             QUORATE NODE REMOVE"
            .to_owned())
    }

    /// Starts a timeline without the `lost` members, and returns once all others that are in the survey have
    /// joined it.
    pub(crate) async fn fork(&self, survey: &Survey, lost: &[NodeId]) -> Result<(), String> {
        let (consensus, parent, newest) = (self.consensus(), survey.own.timeline(), survey.newest());
        let mut members = survey.own.members.clone();
        members.extend(newest.members.clone());
        let reachable =
            Vec::from_iter(members.iter().filter_map(|(id, member)| Some((*id, survey.report_of(member)?))));
        if let Some((id, _)) = reachable.iter().find(|(_, report)| report.is_older_release()) {
            return Err(format!(
                "nothing was changed: node {id} runs an older version. Start it with the version of this node"
            ));
        }
        let term = self
            .inner
            .claim_for_recovery(survey.highest_term())
            .await
            .map_err(|why| format!("nothing was changed: {why}"))?;
        let new = parent.fork(term, newest.ancestry.clone(), &members, lost).continuing(parent);
        {
            let _one = self.inner.timelines.transition.lock().await;
            let state = |it: &Timeline| (it.term, it.promised, it.is_fenced);
            let mut is_unchanged = false;
            let begin = |own: &mut Timeline| {
                is_unchanged = state(own) == state(parent);
                if is_unchanged {
                    own.continue_on(&new);
                }
            };
            consensus
                .identity()
                .update_timeline(begin)
                .map_err(|error| format!("cannot store the timeline: {error}"))?;
            if !is_unchanged {
                return Err("nothing was changed: another recovery or takeover has started".to_owned());
            }
        }
        tracing::warn!(timeline = new.number(), ?lost, "starting a new timeline");
        let mut joins = Vec::new();
        for (id, report) in reachable {
            joins.push(self.until_joined(id, &report.announcement.bus));
        }
        let joined = join_all(joins).await.into_iter().collect();
        self.inner.timelines.changed.notify_one();
        joined
    }

    async fn until_joined(&self, id: NodeId, bus: &str) -> Result<(), String> {
        let began = Instant::now();
        while id != self.node_id()
            && (self.inner.announce_to(bus, REQUEST_TIMEOUT).await.is_err()
                || self.consensus().probe(id).await.is_err())
        {
            if began.elapsed() > STEP_TIMEOUT {
                return Err(format!("node {id} has not joined the new timeline. Run the command again"));
            }
            clock::sleep(POLL_INTERVAL).await;
        }
        Ok(())
    }

    /// Starts an election in each log that this node still leads in a term of an earlier timeline. That
    /// advances its fencing tokens.
    pub(super) async fn elect_on_timeline(&self, own: &Timeline) {
        let elect = async |log: Consensus| {
            let view = log.view();
            if view.leader == Some(self.node_id()) && view.term < own.term && log.is_current().await {
                log.skip_to_term(own.term).await;
            }
        };
        if !own.lineage.continues.is_empty() {
            join_all(self.groups().into_iter().map(elect)).await;
        }
    }

    /// Waits until every log has a leader that was elected on this timeline.
    ///
    /// # Errors
    /// A message for the operator.
    pub async fn until_fork_completes(&self) -> Result<(), String> {
        let (own, began) = (self.consensus().identity().timeline(), Instant::now());
        let term = if own.lineage.continues.is_empty() { 0 } else { own.term };
        for log in self.groups() {
            while log.view().term < term || !log.is_current().await {
                if began.elapsed() > STEP_TIMEOUT {
                    return Err(format!("log {} has not elected a leader yet", log.shard().number()));
                }
                clock::sleep(POLL_INTERVAL).await;
            }
        }
        Ok(())
    }
}
