//! A node that has lost contact with other members asks them for their timeline, and follows a later one.
//!
//! A running node whose log is a prefix of that timeline continues on it. Any other node is fenced: it restarts, saves the writes that the
//! takeover has lost, and rewinds its log (R160).

use std::collections::BTreeSet;
use std::io;
use std::sync::Arc;
use std::time::Duration;

use futures_util::StreamExt;
use futures_util::stream::FuturesUnordered;
use quorate_env::{Env, clock};
use quorate_replica::recovery::rewind::rewind;
use quorate_replica::{
    Identity, NodeId, RaftView, RegionRequest, RegionResponse, Secret, Timeline, TimelineClient,
};

use super::takeover::proposer_of;
use super::{ATTEMPT_TIMEOUT, data_nodes, names};
use crate::membership::Cluster;

/// The timeout for asking a node of any region. It covers the handshakes of a new connection.
const REQUEST_TIMEOUT: Duration = Duration::from_secs(2);
/// How often a node asks while it is detached, and otherwise.
const DETACHED_INTERVAL: Duration = Duration::from_millis(50);
const INTERVAL: Duration = Duration::from_millis(500);

/// The error with which a node stops in order to rewind its log at the next start.
#[derive(Debug, Clone, thiserror::Error)]
#[error("this node is fenced, because a region has taken over without it")]
pub struct Fenced;

/// The answers of the other members.
#[derive(Default)]
struct Answers {
    /// The latest timeline that this node may follow.
    later: Option<Timeline>,
    /// The addresses of the nodes that are not on a later timeline.
    not_later: BTreeSet<String>,
}

/// Asks nodes for their timeline. Returns as soon as one is found that needs no further answers.
async fn ask(client: &TimelineClient, own: &Timeline, addresses: BTreeSet<String>) -> Answers {
    let ask = async |bus: String| (client.call(&bus, RegionRequest::Status, REQUEST_TIMEOUT).await, bus);
    let (mut pending, mut answers) =
        (FuturesUnordered::from_iter(addresses.into_iter().map(ask)), Answers::default());
    while let Some((response, bus)) = pending.next().await {
        let Ok(RegionResponse::Status(status)) = response else { continue };
        let timeline = status.timeline;
        if timeline.term <= own.term {
            answers.not_later.insert(bus);
        } else if (timeline.is_committed || timeline.term == own.promised)
            && answers.later.as_ref().is_none_or(|later| later.term < timeline.term)
        {
            let is_enough = timeline.term >= own.promised;
            answers.later = Some(timeline);
            if is_enough {
                break;
            }
        }
    }
    answers
}

/// Before Raft starts: rewinds this node if a region has taken over without it. A node that knows that it is fenced waits for that region.
pub(crate) async fn follow_at_start(
    env: &Env,
    identity: &Arc<Identity>,
    secret: &Secret,
    hints: &[String],
    has_region: bool,
) -> io::Result<()> {
    let (client, own) = (TimelineClient::new(env, identity, secret), identity.timeline());
    let is_new_member = has_region && !identity.is_initialized();
    if own.peers.is_empty() && !own.is_fenced && !is_new_member {
        return Ok(());
    }
    if own.is_fenced {
        tracing::warn!("{Fenced}: it starts as soon as a node of that region answers");
    }
    loop {
        match ask(&client, &own, own.peers.iter().chain(hints).cloned().collect()).await.later {
            Some(later) if later.term >= own.promised || own.is_fenced => {
                return rewind(env, identity, &later).await;
            }
            _ if own.is_fenced => clock::sleep(INTERVAL).await,
            _ => return Ok(()),
        }
    }
}

impl Cluster {
    /// Returns when this node is fenced.
    pub async fn fenced(&self) -> Fenced {
        self.inner.regions.fenced.notified().await;
        Fenced
    }

    /// Runs as long as the node, or until it is fenced.
    pub(super) async fn follow_timelines(self, hints: Vec<String>) {
        loop {
            let (own, view) = (self.consensus().identity().timeline(), self.consensus().view());
            if !names(&view).is_empty()
                || view.members.is_empty() && self.inner.regions.has_region()
                || !own.peers.is_empty()
            {
                if let Err(error) = self.check_timeline(&own, &view, &hints).await {
                    tracing::error!(%error, "cannot store the timeline of this node");
                }
                if self.consensus().identity().timeline().is_fenced {
                    return self.inner.regions.fenced.notify_one();
                }
            }
            let is_settled = !own.is_detached() && (own.term == 0 || own.is_committed);
            let _early = clock::timeout(
                if is_settled { INTERVAL } else { DETACHED_INTERVAL },
                self.inner.regions.promised.notified(),
            )
            .await;
        }
    }

    async fn check_timeline(&self, own: &Timeline, view: &RaftView, hints: &[String]) -> io::Result<()> {
        let (consensus, me) = (self.consensus(), self.node_id());
        let identity = consensus.identity();
        let others = || view.members.iter().filter(|(id, _)| **id != me).map(|(_, member)| member);
        let committed_term = consensus.log().term_of(consensus.shard(), view.committed).unwrap_or(0);
        identity.update_timeline(|own| {
            own.is_committed |= own.term > 0 && committed_term >= own.term;
            if !view.members.is_empty() {
                let is_needed = own.term > 0 || names(view).len() > 1;
                own.peers = others().filter(|_| is_needed).map(|member| member.bus.clone()).collect();
            }
        })?;
        let warning = "it has promised a takeover that is not finished: run QUORATE REGION TAKEOVER again";
        let has_expired = self.inner.regions.heard().promised_at.elapsed() > 2 * ATTEMPT_TIMEOUT;
        self.set_process_warning("takeover", (own.is_detached() && has_expired).then(|| warning.to_owned()));
        let is_complete =
            self.can_serve_reads() && self.liveness().members.values().all(|member| member.is_up());
        if !own.is_detached() && (is_complete || own.peers.is_empty() && !view.members.is_empty()) {
            return Ok(());
        }
        let region = view.members.get(&me).map(|member| &member.region);
        let neighbours: BTreeSet<String> =
            others().filter(|m| Some(&m.region) == region).map(|m| m.bus.clone()).collect();
        // During a takeover the other region is probably silent, and waiting for it would delay the election.
        let is_taking_over = own.is_detached() && !has_expired;
        let addresses =
            if is_taking_over { neighbours } else { own.peers.iter().chain(hints).cloned().collect() };
        let client = consensus.timeline_client();
        let answers = tokio::select! {
            biased;
            () = self.inner.regions.promised.notified() => {
                self.inner.regions.promised.notify_one();
                return Ok(());
            }
            answers = ask(&client, own, addresses) => answers,
        };
        let now = identity.timeline();
        if (now.term, now.promised) != (own.term, own.promised) {
            return Ok(());
        }
        let is_not_later = |id: &NodeId| {
            *id == me || view.members.get(id).is_some_and(|node| answers.not_later.contains(&node.bus))
        };
        let nodes = region.map_or_else(Vec::new, |region| data_nodes(view, region));
        let has_failed = is_not_later(&proposer_of(own.promised))
            && nodes.iter().filter(|id| is_not_later(id)).count() * 2 > nodes.len();
        match answers.later {
            Some(later) if later.term >= own.promised || has_expired => {
                if consensus.follow_timeline(&later).await? {
                    tracing::warn!(timeline = later.number(), "following the timeline of a takeover");
                }
                Ok(())
            }
            // The attempt has ended without starting its timeline.
            None if own.is_detached() && has_expired && has_failed => {
                tracing::warn!("a takeover has failed: this node follows the primary region again");
                identity.update_timeline(|own| own.promised = own.term)
            }
            _ => Ok(()),
        }
    }
}
