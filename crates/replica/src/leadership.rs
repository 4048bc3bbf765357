//! What a node does by the clock to lead, or to have a leader: it answers reads by its lease, fits openraft's time to the
//! network, and lets others lead when no majority answers it (R3, R55).

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::time::Duration;

use openraft::ServerState;
use openraft::async_runtime::watch::WatchReceiver;
use openraft::raft::linearizable_read::LinearizerOption;
use quorate_env::{Instant, clock};
use quorate_planted::{Bug, is_planted};

use crate::bus::{Peers, Request};
use crate::consensus::Timing;
use crate::tempo::Tempo;
use crate::types::{NodeId, Raft};

/// How often it looks.
const LOOK: Duration = Duration::from_millis(50);
/// What a question for the sake of its round trip may take.
const ANSWER_TIME: Duration = Duration::from_secs(10);
/// A leader that no majority answers goes on trying for so long, and more where the network is slow.
const HOLD_ON: Duration = Duration::from_secs(1);

/// See the module.
#[derive(Clone)]
pub(crate) struct Leadership {
    pub(crate) raft: Raft,
    pub(crate) peers: Peers,
    pub(crate) tempo: Arc<Tempo>,
    pub(crate) timing: Timing,
    /// While it is set, nobody hears that this node leads.
    pub(crate) is_silent: Arc<AtomicBool>,
    /// When this node last took a heartbeat; 0: never. See [`crate::pulse`].
    pub(crate) heard_ns: Arc<AtomicU64>,
}

impl Leadership {
    /// The entry that a linearizable read must wait for. Under the lease no message is needed, otherwise a majority is
    /// asked. An error: none answered, or another node leads.
    pub(crate) async fn read_index(&self) -> Result<u64, String> {
        let lease = self.timing.election.1.mul_f64(1.0 - self.timing.drift);
        let lease = if is_planted(Bug::NoLeaseMargin) { self.timing.election.1 } else { lease };
        loop {
            let (age, changes) =
                self.tempo.lease(if self.timing.lease_reads { lease } else { Duration::ZERO });
            let option = LinearizerOption::new(Some(age), true).with_wait_timeout(self.timing.election.1);
            let linearizer = self.raft.get_read_linearizer(option).await.map_err(|e| e.to_string())?;
            if self.tempo.changes() == changes {
                return Ok(linearizer.read_log_id().index());
            }
        }
    }

    /// Runs for as long as the node does.
    pub(crate) async fn keep_time(self) {
        let mut silence = Silence::default();
        loop {
            clock::sleep(LOOK).await;
            self.look(&mut silence);
        }
    }

    /// Follows the network, and is silent if that is due.
    pub(crate) fn look(&self, silence: &mut Silence) {
        let me = self.peers.identity().node_id();
        let (voters, heard) = {
            let metrics = self.raft.metrics();
            let metrics = metrics.borrow_watched();
            let voters: Vec<NodeId> = metrics.membership_config.membership().voter_ids().collect();
            let leads = metrics.state == ServerState::Leader && voters.len() > 1;
            let heard = metrics.last_quorum_acked.map(|at| self.tempo.real(at.0));
            (voters, leads.then_some((metrics.current_term, heard)))
        };
        self.follow_network(&voters.into_iter().filter(|id| *id != me).collect::<Vec<_>>());
        let patience = self.tempo.stretch(self.timing.election.1) * 3;
        let is_silent = silence.look(heard, HOLD_ON.max(patience), patience);
        if is_silent && !self.is_silent.load(Ordering::Relaxed) {
            tracing::warn!("no majority answers this node, which leads: it lets others try");
        }
        self.is_silent.store(is_silent && !is_planted(Bug::LeaderHoldsOn), Ordering::Relaxed);
    }

    /// How long it takes until a majority has answered, this node included. `None`: none does.
    pub(crate) fn round_trip(&self) -> Option<Duration> {
        let (me, metrics) = (self.peers.identity().node_id(), self.raft.metrics());
        let membership = metrics.borrow_watched().membership_config.clone();
        let others: Vec<_> = membership.voter_ids().filter(|id| *id != me).collect();
        if others.is_empty() { Some(Duration::ZERO) } else { self.round_trip_among(&others) }
    }

    fn round_trip_among(&self, others: &[NodeId]) -> Option<Duration> {
        let mut times: Vec<_> =
            others.iter().filter_map(|id| self.peers.distance(*id).round_trip()).collect();
        times.sort_unstable();
        times.get(others.len().div_ceil(2).checked_sub(1)?).copied()
    }

    fn follow_network(&self, others: &[NodeId]) {
        for &id in others {
            if self.peers.distance(id).is_due() {
                let peers = self.peers.clone();
                tokio::spawn(async move { drop(peers.call(id, Request::Probe, ANSWER_TIME).await) });
            }
        }
        if let Some(round_trip) = self.round_trip_among(others)
            && !is_planted(Bug::TimeOutsAreFixed)
        {
            self.tempo.follow(round_trip);
        }
    }
}

/// A leader whom a part of the others hears keeps these from electing somebody who reaches a majority, though it reaches none
/// itself. So when it has been without one for long, it is silent for as long as an election takes, and then tries again.
#[derive(Default)]
pub(crate) struct Silence {
    /// The term that this node leads in, and since when it has been without a majority, or tries again.
    since: Option<(u64, Instant)>,
    until: Option<Instant>,
}

impl Silence {
    /// `leads`: the term, and when a majority was last heard of. Whether to be silent now.
    fn look(&mut self, leads: Option<(u64, Option<Instant>)>, patience: Duration, silence: Duration) -> bool {
        let now = Instant::now();
        let Some((term, heard)) = leads else {
            *self = Self::default();
            return false;
        };
        let since = self.since.filter(|(before, _)| *before == term).map_or(now, |(_, since)| since);
        let since = heard.map_or(since, |heard| heard.max(since));
        self.since = Some((term, since));
        if self.until.is_some_and(|until| now < until) {
            return true;
        }
        if self.until.take().is_some() {
            self.since = Some((term, now));
        } else if now - since > patience {
            self.until = Some(now + silence);
        }
        self.until.is_some()
    }
}

#[cfg(test)]
mod tests {
    use quorate_env::clock::Simulated;

    use super::*;

    #[test]
    fn a_leader_without_a_majority_is_silent_now_and_then() {
        let mut silence = Silence::default();
        let mut look = |ms: u64, leads: Option<(u64, Option<u64>)>| {
            let _clock = clock::install(Simulated { boot_ns: ms * 1_000_000, wall_ms: 0 });
            let leads =
                leads.map(|(term, heard)| (term, heard.map(|ms| Instant::from_nanos(ms * 1_000_000))));
            silence.look(leads, Duration::from_secs(1), Duration::from_millis(500))
        };
        assert!(!look(5_000, Some((1, Some(100)))), "it has just begun to lead, or to look");
        assert!(!look(5_900, Some((1, Some(5_800)))));
        assert!(!look(6_700, Some((1, Some(5_800)))));
        assert!(look(6_900, Some((1, Some(5_800)))));
        assert!(look(7_300, Some((1, Some(5_800)))));
        assert!(!look(7_500, Some((1, Some(5_800)))), "it tries again");
        assert!(!look(8_400, Some((1, Some(5_800)))));
        assert!(look(8_600, Some((1, Some(5_800)))));
        assert!(!look(8_700, None));
        assert!(!look(9_700, Some((3, None))));
        assert!(look(10_800, Some((3, None))));
    }
}
