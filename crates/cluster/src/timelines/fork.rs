//! Starts a timeline that the remaining members join with their logs as they are (R194).
//!
//! To Raft, that is a partition which separates the lost nodes for ever, so it loses nothing by itself. Each
//! log then gets a term of the new timeline: by an election if it has its majority, and otherwise with its
//! [forced voters](crate::shards::quorum_loss).

use std::time::Duration;

use futures_util::future::join_all;
use quorate_env::{Instant, clock};
use quorate_replica::{Consensus, Contact, Member, NodeId, NodeReport, Timeline};

use super::survey::Survey;
use super::{INTERVAL, REQUEST_TIMEOUT};
use crate::membership::{Cluster, has_data_in_each_majority};
use crate::shards::quorum_loss::LostLog;

/// How long the nodes may take to join the timeline, and the logs to elect their leaders on it.
const STEP_TIMEOUT: Duration = Duration::from_secs(10);
/// A node reports a leader for a moment after that has lost its majority.
const LEADER_TIMEOUT: Duration = Duration::from_secs(2);
const POLL_INTERVAL: Duration = Duration::from_millis(50);

/// The message of a refusal that precedes the fork.
fn unchanged(why: String) -> String {
    format!("nothing was changed: {why}")
}

/// The members in this node's log, followed by those in the most recent log.
fn known_members(survey: &Survey) -> impl Iterator<Item = (&NodeId, &Member)> {
    survey.own.members.iter().chain(&survey.newest().members)
}

/// Checks that a recovery without the `lost` nodes fits what the reachable nodes know. `lost_logs` are the
/// logs without a majority.
fn check_recovery(survey: &Survey, lost: &[NodeId], lost_logs: &[LostLog]) -> Result<(), String> {
    survey.check_member()?;
    survey.check_refusals()?;
    check_latest_membership(survey, lost)?;

    let responds = |member: &Member| survey.report_of(member).is_some();
    if let Some((id, _)) = known_members(survey).find(|(id, member)| lost.contains(id) && responds(member)) {
        return Err(format!("node {id} responds, so it is not lost"));
    }

    // A silent learner may have a more recent copy of a lost log, too.
    if !lost_logs.is_empty()
        && let Some((id, _)) = known_members(survey).find(|(id, it)| !lost.contains(id) && !responds(it))
    {
        return Err(format!("node {id} does not respond. Start it, or name it as lost"));
    }
    Ok(())
}

/// Checks that no node is on a later timeline, or knows of a surviving member that this node's log lacks.
fn check_latest_membership(survey: &Survey, lost: &[NodeId]) -> Result<(), String> {
    let own = &survey.own;
    let newest = survey.newest();
    let later = survey.reports().find(|report| report.timeline().term > own.timeline().term);
    let has_more_members =
        newest.members.keys().any(|id| !own.members.contains_key(id) && !lost.contains(id));
    let Some(better) = later.or(has_more_members.then_some(newest)) else { return Ok(()) };

    let member = better.members.values().find(|member| better.is_of(member));
    let address = member.map_or(&better.announcement.bus, |member| &member.addr);
    Err(format!("this node lacks the latest membership. Send the command to {address}"))
}

/// A silent region may have taken over. A fork would discard its writes, so the operator must give it up by
/// name.
fn check_other_region(survey: &Survey, me: NodeId, lost: &[NodeId]) -> Result<(), String> {
    let own_region = survey.own.members.get(&me).map(|member| &member.region);
    for (id, member) in known_members(survey) {
        let is_in_other_region = Some(&member.region) != own_region;
        if is_in_other_region && !lost.contains(id) && survey.report_of(member).is_none() {
            return Err(format!(
                "node {id} does not respond, and its region may have taken over. Restore the link, or name \
                 it as lost"
            ));
        }
    }
    Ok(())
}

/// Checks that all of these nodes can join a fork. Release b60eeed cannot.
fn check_releases(nodes: &[(NodeId, &NodeReport)]) -> Result<(), String> {
    match nodes.iter().find(|(_, report)| report.is_older_release()) {
        Some((id, _)) => {
            Err(format!("node {id} runs an older version. Start it with the version of this node"))
        }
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
        let lost_logs = self.lost_logs().await;
        let is_log_zero_lost = lost_logs.iter().any(|log| log.log == 0);
        let survey = self.survey_for_recovery(lost, &lost_logs).await.map_err(unchanged)?;

        let loses_member = lost.iter().any(|id| survey.own.members.contains_key(id));
        if lost_logs.is_empty() && !loses_member {
            return Ok(());
        }

        // The fork fences the lost nodes for good, so every refusal must precede it.
        check_other_region(&survey, self.node_id(), lost).map_err(unchanged)?;
        self.check_copies(&lost_logs).map_err(unchanged)?;
        if !is_log_zero_lost {
            self.check_remaining_voters(lost).map_err(unchanged)?;
        }

        self.fork(&survey, lost).await
    }

    /// Returns a survey that agrees with the operator's list of `lost` nodes. If log 0 seems lost to this
    /// node, no other node may have a leader for it.
    async fn survey_for_recovery(&self, lost: &[NodeId], lost_logs: &[LostLog]) -> Result<Survey, String> {
        let began = Instant::now();
        let is_log_zero_lost = lost_logs.iter().any(|log| log.log == 0);
        loop {
            let is_last = began.elapsed() > LEADER_TIMEOUT;
            let survey = self.inner.survey(REQUEST_TIMEOUT, |_| false).await;
            check_recovery(&survey, lost, lost_logs)?;
            // A witness that leads would pass for a working leader below.
            lost_logs.iter().try_for_each(LostLog::check_witness)?;

            let serving = survey.reports().find(|report| report.has_leader && is_log_zero_lost);
            let Some(bus) = serving.map(|report| &report.announcement.bus) else { return Ok(survey) };
            if is_last {
                return Err(format!("the node at {bus} has a leader, so the cluster has its majority"));
            }
            clock::sleep(INTERVAL).await;
        }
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
        let parent = survey.own.timeline();
        let newest = survey.newest();

        // The timeline stops every node that it does not list, and the local log may lack the latest ones.
        let mut members = survey.own.members.clone();
        members.extend(newest.members.clone());
        let reachable =
            Vec::from_iter(members.iter().filter_map(|(id, member)| Some((*id, survey.report_of(member)?))));
        check_releases(&reachable).map_err(unchanged)?;

        let term = self.inner.claim_for_recovery(survey.highest_term()).await.map_err(unchanged)?;
        let new = parent.fork(term, newest.ancestry.clone(), &members, lost).continuing(parent);
        debug_assert!(new.rank() > parent.rank(), "a fork is later than the timeline that it continues");
        debug_assert!(new.is_final() && !new.is_detached(), "a fork without a rewind needs no promises");
        self.store_fork(parent, &new).await?;
        tracing::warn!(timeline = new.number(), ?lost, "starting a new timeline");

        // No log may be forced before all nodes have joined, because the others could still commit with the
        // lost nodes.
        let joins = reachable.iter().map(|(id, report)| self.until_joined(*id, &report.announcement.bus));
        let joined = join_all(Vec::from_iter(joins)).await.into_iter().collect();
        self.inner.timelines.changed.notify_one();
        joined
    }

    /// Durably moves this node to the timeline `new`, unless it has left `parent` or promised a takeover
    /// since the survey. The checks of the survey would then be void.
    async fn store_fork(&self, parent: &Timeline, new: &Timeline) -> Result<(), String> {
        let _one = self.inner.timelines.transition.lock().await;

        let mut is_unchanged = false;
        let stored = self.consensus().identity().update_timeline(|own| {
            is_unchanged = own.term == parent.term
                && own.promised == parent.promised
                && own.is_fenced == parent.is_fenced;
            if is_unchanged {
                own.continue_on(new);
            }
        });
        stored.map_err(|error| format!("cannot store the timeline: {error}"))?;

        if !is_unchanged {
            return Err(unchanged("another recovery or takeover has started".to_owned()));
        }
        Ok(())
    }

    /// Announces the timeline to a node until that has joined it. Only then does it answer a probe, because
    /// the handshake of the cluster bus includes the timeline.
    async fn until_joined(&self, id: NodeId, bus: &str) -> Result<(), String> {
        if id == self.node_id() {
            return Ok(());
        }

        let began = Instant::now();
        loop {
            let is_told = matches!(self.inner.announce_to(bus, REQUEST_TIMEOUT).await, Contact::Answered(_));
            if is_told && self.consensus().probe(id).await.is_ok() {
                return Ok(());
            }
            if began.elapsed() > STEP_TIMEOUT {
                return Err(format!("node {id} has not joined the new timeline. Run the command again"));
            }
            clock::sleep(POLL_INTERVAL).await;
        }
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
        let own = self.consensus().identity().timeline();
        let began = Instant::now();
        // Only a fork without a rewind can leave a log in a term of an earlier timeline.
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
