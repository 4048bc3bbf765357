//! The promise with which a node takes part in a takeover. It detaches the node from its timeline, so the old
//! leader can no longer extend the log that the node reports to the proposer (R158).

use std::io;

use quorate_env::Instant;
use quorate_replica::{NodeId, RaftView, Timeline, TimelineStatus};

use crate::membership::{Cluster, Inner};
use crate::regions::data_nodes;
use crate::timelines::survey::Survey;

const UNFINISHED: &str = "it has promised a takeover that is not finished: run QUORATE REGION TAKEOVER \
     again. If the cluster serves without this node, replace the node instead";

/// Whether the survey proves that the attempt which `own` has promised has started no timeline. Its proposer
/// and a majority of `nodes`, the data nodes of the region, must answer from no later timeline than `own`.
fn has_attempt_failed(survey: &Survey, view: &RaftView, nodes: &[NodeId], own: &Timeline) -> bool {
    let is_not_later = |id: NodeId| {
        survey.report_of(&view.members[&id]).is_some_and(|report| report.timeline().term <= own.term)
    };

    // The term encodes only a remainder of the proposer's ID, so several nodes may fit.
    let mut proposers = nodes.iter().copied().filter(|id| own.is_promised_to(*id)).peekable();
    let has_proposer_given_up = proposers.peek().is_some() && proposers.all(is_not_later);

    has_proposer_given_up && nodes.iter().filter(|id| is_not_later(**id)).count() * 2 > nodes.len()
}

impl Inner {
    /// This node's timeline, the end of its log, and the time since the leader's last report.
    pub(in crate::regions) async fn timeline_status(&self) -> Box<TimelineStatus> {
        let last = self.consensus().last_entry().await;
        let silent_ms = self.regions.heard().report_at.elapsed().as_millis() as u64;
        Box::new(TimelineStatus { timeline: self.consensus().identity().timeline(), last, silent_ms })
    }

    /// Detaches this node from its timeline for the takeover with this term, and then reports its log.
    pub(in crate::regions) async fn promise(&self, term: u64) -> Result<Box<TimelineStatus>, String> {
        self.store_promise(term)?;
        Ok(self.timeline_status().await)
    }

    fn store_promise(&self, term: u64) -> Result<(), String> {
        // `receive_report` takes this lock too, so no report grants a lease between the check and the
        // promise.
        let mut heard = self.regions.heard();
        if heard.report_at.elapsed() < self.silence_min() {
            return Err("it has just heard from the leader".to_owned());
        }

        let identity = self.consensus().identity();
        let own = identity.timeline();
        if term <= own.promised.max(own.term) || own.is_fenced {
            return Err("it knows of a later takeover".to_owned());
        }

        identity.update_timeline(|own| own.promised = term).map_err(|error| error.to_string())?;
        debug_assert!(identity.timeline().is_detached(), "a promise detaches the node from its timeline");
        heard.promised_at = Instant::now();
        self.timelines.changed.notify_one();
        Ok(())
    }
}

impl Cluster {
    /// Ends this node's promise if the attempt has ended without starting its timeline.
    pub(crate) async fn expire_promise(&self) -> io::Result<()> {
        let identity = self.consensus().identity();
        let view = self.consensus().view();
        let own = identity.timeline();

        let has_expired = own.promised > own.term && self.inner.regions.has_promise_expired();
        // The node has stored the new timeline, but lacks the entry of the takeover, so it cannot be elected.
        let is_stalled = !own.is_final()
            && self.inner.may_take_over(&view)
            && self.inner.regions.has_promise_expired()
            && !self.can_serve_reads();
        self.set_process_warning("takeover", (has_expired || is_stalled).then(|| UNFINISHED.to_owned()));
        if !has_expired {
            return Ok(());
        }

        // The time alone proves only that the attempt has ended. It may have succeeded.
        let survey = self.inner.survey_own_region().await;
        let nodes = data_nodes(&view, &self.inner.own_region());
        let has_failed = has_attempt_failed(&survey, &view, &nodes, &own);

        identity.update_timeline(|now| {
            // During the survey, this node may have promised again, or learned of a later timeline.
            let is_unchanged = now.term == own.term && now.promised == own.promised && !now.is_fenced;
            if has_failed && is_unchanged {
                tracing::warn!("a takeover has failed: this node follows the primary region again");
                now.promised = now.term;
            }
        })
    }
}
