//! A takeover: the standby region starts a new timeline from the most recent log that a majority of its data nodes has (R158).
//!
//! 1. The node with that log picks a term that no other node can pick. With an arbiter, it claims the arbiter's record.
//! 2. A majority promises the term. Each of these nodes durably detaches from the old timeline, and then reports its log again.
//! 3. The node appends a membership in which its region has the voters. The others [follow](super::follow) and elect a leader.
//!
//! As in Paxos, a later attempt gets promises from a majority too, so it keeps whatever an earlier one has committed.

use std::time::Duration;

use futures_util::future::join_all;
use quorate_env::{Instant, clock};
use quorate_inject::{Bug, is_injected};
use quorate_keyspace::TAKEOVER_TERMS;
use quorate_replica::{NodeId, RaftView, RegionRequest, RegionResponse, TimelineStatus};

use super::switchover::check_known;
use super::{ATTEMPT_TIMEOUT, LEASE, data_nodes, names};
use crate::config::NODE_ID_MAX;
use crate::membership::{Cluster, Inner};

/// Without an arbiter, the primary region counts as gone when its leader has sent no report for this long.
const SILENCE_MIN: Duration = Duration::from_secs(1);
/// The timeout of a request to a node of the same region.
const REQUEST_TIMEOUT: Duration = Duration::from_millis(750);
/// How long the election on the new timeline may take.
const ELECTION_TIMEOUT: Duration = Duration::from_secs(10);
/// After this much silence, the primary region may be serving without an arbiter, so only an operator can take over.
const AUTOMATIC_SILENCE_MAX: Duration = Duration::from_secs(60);
const RETRY_INTERVAL: Duration = Duration::from_millis(250);

/// Each node has its own terms within a block of [`TAKEOVER_TERMS`].
const TERMS_PER_NODE: u64 = TAKEOVER_TERMS / (NODE_ID_MAX + 1);

/// The node that has picked the term of a takeover.
pub(super) fn proposer_of(term: u64) -> NodeId {
    term % TAKEOVER_TERMS / TERMS_PER_NODE
}

/// The nodes of this region that have answered.
struct Survey {
    view: RaftView,
    answers: Vec<(NodeId, TimelineStatus)>,
}

impl Survey {
    /// The node with the most recent log.
    fn best(&self, me: NodeId) -> NodeId {
        let best = self.answers.iter().max_by_key(|(id, status)| (status.last, std::cmp::Reverse(*id)));
        best.filter(|_| !is_injected(Bug::TakeoverTakesAnyLog)).map_or(me, |(id, _)| *id)
    }
}

impl Inner {
    pub(super) async fn timeline_status(&self) -> TimelineStatus {
        let last = self.consensus().last_entry().await;
        let silent_ms = self.regions.heard().report_at.elapsed().as_millis() as u64;
        TimelineStatus { timeline: self.consensus().identity().timeline(), last, silent_ms }
    }

    /// How long the primary region must have been silent before a takeover.
    fn silence_min(&self) -> Duration {
        if self.regions.has_arbiter() { LEASE } else { SILENCE_MIN }
    }

    /// Detaches this node from its timeline for the takeover with this term.
    pub(super) async fn promise(&self, term: u64) -> Result<TimelineStatus, String> {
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
            self.regions.promised.notify_one();
        }
        Ok(self.timeline_status().await)
    }

    /// Sends a request to the data nodes of this node's region. Fails unless a majority answers with its status.
    async fn survey(&self, request: RegionRequest) -> Result<Survey, String> {
        let (consensus, view) = (self.consensus(), self.consensus().view());
        let region =
            &view.members.get(&consensus.identity().node_id()).ok_or("this node is not a member yet")?.region;
        let (nodes, client) = (data_nodes(&view, region), consensus.timeline_client());
        let ask = async |id: NodeId| match client
            .call(&view.members[&id].bus, request.clone(), REQUEST_TIMEOUT)
            .await
        {
            Ok(RegionResponse::Status(status)) => Some((id, status)),
            _ => None,
        };
        let answers: Vec<_> = join_all(nodes.iter().copied().map(ask)).await.into_iter().flatten().collect();
        // An earlier takeover may already have committed entries on a subset of the region.
        let voters: Vec<NodeId> = view.voters.iter().copied().filter(|id| nodes.contains(id)).collect();
        let has_majority =
            |of: &[NodeId]| answers.iter().filter(|(id, _)| of.contains(id)).count() * 2 > of.len();
        if !has_majority(&nodes) || !voters.is_empty() && !has_majority(&voters) {
            return Err(format!(
                "only {} of the {} data nodes of {region} take part, and a majority is needed",
                answers.len(),
                nodes.len()
            ));
        }
        Ok(Survey { view, answers })
    }

    /// Surveys the region, and checks that none of its nodes hears from a leader.
    async fn survey_silence(&self) -> Result<Survey, String> {
        let survey = self.survey(RegionRequest::Status).await?;
        let is_recent = |(_, status): &&(NodeId, TimelineStatus)| {
            u128::from(status.silent_ms) < self.silence_min().as_millis()
        };
        match survey.answers.iter().find(is_recent) {
            Some((id, _)) => Err(format!(
                "node {id} still hears from a leader: use QUORATE REGION SWITCH while the primary region works"
            )),
            None => Ok(survey),
        }
    }

    /// Performs the takeover from this node's log.
    pub(super) async fn take_over_here(&self, is_automatic: bool) -> Result<(), String> {
        let _one = self.regions.takeover_lock.try_lock().map_err(|_| "a takeover is already under way")?;
        let (began, me) = (Instant::now(), self.consensus().identity().node_id());
        let Survey { view, answers } = self.survey_silence().await?;
        if self.consensus().log().shards().len() > 1 {
            return Err("a takeover needs a cluster with one log: use QUORATE RECOVER".to_owned());
        }
        let used = answers
            .iter()
            .map(|(_, status)| status.timeline.promised.max(status.last.0))
            .fold(view.term, u64::max);
        let term = (used / TAKEOVER_TERMS + 1) * TAKEOVER_TERMS + me * TERMS_PER_NODE;
        if self.regions.has_arbiter() {
            self.claim_at_arbiter(term, is_automatic).await?;
        }
        let promised = self.survey(RegionRequest::Promise(term)).await?;
        let last_of =
            |node: NodeId| promised.answers.iter().find(|(id, _)| *id == node).map(|(_, status)| status.last);
        if last_of(me) != last_of(promised.best(me)) || began.elapsed() > ATTEMPT_TIMEOUT {
            return Err("the attempt was too slow, or another node has a more recent log".to_owned());
        }
        let voters = data_nodes(&view, &view.members[&me].region)
            .into_iter()
            .map(|id| (id, view.members[&id].clone()));
        tracing::warn!(term, is_automatic, "takeover: this region becomes the primary");
        self.consensus().start_timeline(term, voters.collect()).await
    }

    fn has_unfinished_takeover(&self) -> bool {
        let timeline = self.consensus().identity().timeline();
        timeline.is_detached() || timeline.term > 0 && !timeline.is_committed
    }

    /// Whether the other region has voters, or this node's last takeover is unfinished. A rewound log still lists the former voters.
    fn may_take_over(&self, view: &RaftView) -> bool {
        let region_of = |id| view.members.get(&id).map(|member| &member.region);
        let has_other_voters =
            view.voters.iter().any(|id| region_of(*id) != region_of(self.consensus().identity().node_id()));
        names(view).len() > 1
            && (has_other_voters || self.has_unfinished_takeover() || !self.consensus().may_campaign())
    }

    /// One attempt at a takeover, on the node with the most recent log.
    async fn attempt_takeover(&self, is_automatic: bool) -> Result<(), String> {
        let survey = self.survey_silence().await?;
        let best = &survey.view.members[&survey.best(self.consensus().identity().node_id())];
        let request = RegionRequest::TakeOver { is_automatic };
        match self.consensus().timeline_client().call(&best.bus, request, 2 * ATTEMPT_TIMEOUT).await {
            Ok(RegionResponse::Failed(why)) => Err(why),
            Ok(_) => self.until_elected().await,
            Err(error) => Err(format!("the node at {} does not answer: {error}", best.addr)),
        }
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
                "this node is in {region}: send the command to the other region, and name the region that is lost"
            ));
        }
        while self.inner.may_take_over(&self.consensus().view()) {
            match self.inner.attempt_takeover(false).await {
                // The arbiter's lease may outlast that of the standby.
                Err(why) if began.elapsed() > self.inner.silence_min() + 2 * SILENCE_MIN => return Err(why),
                Err(_) => clock::sleep(RETRY_INTERVAL).await,
                Ok(()) => break,
            }
        }
        Ok(format!("{own} is the primary region"))
    }

    /// With an arbiter: takes over once the leader has been silent for a whole lease. Runs as long as the node.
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
                inner.attempt_takeover(true).await.err()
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
