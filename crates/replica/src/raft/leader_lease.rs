//! The leader lease, and the other time-based parts of leadership (R3).
//!
//! The leader serves a read index without a round trip while its lease is valid. This module also adapts
//! openraft's timeouts to the network, and mutes a leader that has lost its quorum so that another node can
//! be elected.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::time::Duration;

use openraft::ServerState;
use openraft::async_runtime::watch::WatchReceiver;
use openraft::raft::linearizable_read::LinearizerOption;
use quorate_env::Instant;
use quorate_inject::{Bug, is_injected};

use super::Raft;
use super::regions::RegionLease;
use crate::runtime::adaptive_timeouts::RaftClock;
use crate::timing::Timing;
use crate::transport::Peers;
use crate::transport::messages::Request;
use crate::types::{LogId, NodeId};

/// Timeout of a probe that measures the round-trip time.
const PROBE_TIMEOUT: Duration = Duration::from_secs(10);
/// How long a leader keeps trying without a quorum before it goes silent. Longer on a slow network.
const QUORUM_LOSS_TIMEOUT: Duration = Duration::from_secs(1);

/// What this node has told the others. It is recorded before the message leaves, whereas openraft's metrics
/// follow later.
#[derive(Default)]
pub(crate) struct Announced {
    /// The highest commit index. No other node has applied more of this node's term.
    committed: AtomicU64,
    /// This node has given up all earlier terms, by a vote or a leadership transfer.
    term: AtomicU64,
}

impl Announced {
    pub(crate) fn commit(&self, committed: Option<LogId>) {
        self.committed.fetch_max(committed.map_or(0, |id| id.index), Ordering::SeqCst);
    }

    pub(crate) fn end_terms_before(&self, term: u64) {
        self.term.fetch_max(term, Ordering::SeqCst);
    }
}

/// The leader lease and the quorum check of one shard.
#[derive(Clone)]
pub(crate) struct Leadership {
    pub(crate) raft: Raft,
    pub(crate) peers: Peers,
    pub(crate) raft_clock: Arc<RaftClock>,
    pub(crate) timing: Timing,
    /// While set, this node sends no heartbeats and opens no replication streams.
    pub(crate) is_silent: Arc<AtomicBool>,
    /// Whether the last membership in this node's log makes it a voter.
    pub(crate) is_voter: Arc<AtomicBool>,
    pub(crate) announced: Arc<Announced>,
    pub(crate) region_lease: RegionLease,
}

impl Leadership {
    /// The length of the lease on openraft's clock, and the value of [`Self::lease_changes`] for which it is
    /// valid.
    fn lease(&self) -> (Duration, u64) {
        let promise_changes = self.peers.promises.changes();
        let (length, clock_changes) = self.raft_clock.lease(self.real_lease());
        (length, promise_changes + clock_changes)
    }

    /// The length of the lease in real time.
    fn real_lease(&self) -> Duration {
        if !self.timing.lease_reads {
            return Duration::ZERO;
        }
        if is_injected(Bug::NoLeaseMargin) {
            return self.timing.election.1;
        }
        if is_injected(Bug::LeaseIgnoresPromises) {
            return self.timing.election.1.mul_f64(1.0 - self.timing.drift);
        }
        self.peers.promises.lease()
    }

    /// Counts the events that may have shortened the lease.
    fn lease_changes(&self) -> u64 {
        self.peers.promises.changes() + self.raft_clock.changes()
    }

    /// Whether the lease proves that no node has a later state than the one after this entry. An entry of the
    /// leader's own term follows all that earlier leaders have committed. Unlike [`Self::read_index`], this
    /// involves no other task.
    pub(crate) fn is_current(&self, term: u64, index: u64) -> bool {
        let ((age, changes), metrics) = (self.lease(), self.raft.metrics());
        let metrics = metrics.borrow_watched();
        let is_only_voter = || {
            let mut voters = metrics.membership_config.membership().voter_sets().iter().flatten();
            voters.all(|id| *id == metrics.id)
        };
        let has_lease = metrics.last_quorum_acked.is_some_and(|at| self.raft_clock.now() < at.0 + age)
            && self.lease_changes() == changes;
        (metrics.state, metrics.current_term) == (ServerState::Leader, term)
            && (has_lease || is_only_voter() || is_injected(Bug::InlineReadAfterLease))
            && (self.announced.committed.load(Ordering::SeqCst) <= index
                || is_injected(Bug::InlineReadBeforeApply))
            && self.announced.term.load(Ordering::SeqCst) <= term
            && self.region_lease.is_valid()
    }

    /// Returns the read index: the entry that a linearizable read must wait for. While the leader lease is
    /// valid no message is needed; otherwise a majority must confirm the leadership. Fails if no majority
    /// responds or another node leads.
    pub(crate) async fn read_index(&self) -> Result<u64, String> {
        loop {
            if !self.region_lease.is_valid() {
                return Err(
                    "the primary region has no lease from the standby region or the arbiter".to_owned()
                );
            }
            let (age, changes) = self.lease();
            let option = LinearizerOption::new(Some(age), true).with_wait_timeout(self.timing.election.1);
            let linearizer = self.raft.get_read_linearizer(option).await.map_err(|e| e.to_string())?;
            if self.lease_changes() == changes {
                return Ok(linearizer.read_log_id().index());
            }
        }
    }

    /// Adapts the timeouts to the network, and mutes or unmutes the leader.
    pub(crate) fn check(&self, silence: &mut QuorumCheck) {
        let me = self.peers.identity().node_id();
        let (voters, heard) = {
            let metrics = self.raft.metrics();
            let metrics = metrics.borrow_watched();
            let voters: Vec<NodeId> = metrics.membership_config.membership().voter_ids().collect();
            let leads = metrics.state == ServerState::Leader && voters.len() > 1;
            let heard = metrics.last_quorum_acked.map(|at| self.raft_clock.real(at.0));
            (voters, leads.then_some((metrics.current_term, heard)))
        };
        self.adapt_to_network(&voters.into_iter().filter(|id| *id != me).collect::<Vec<_>>());
        let max_wait = self.raft_clock.stretch(self.timing.election.1) * 3;
        let is_silent = silence.should_be_silent(heard, QUORUM_LOSS_TIMEOUT.max(max_wait), max_wait);
        if is_silent && !self.is_silent.load(Ordering::Relaxed) {
            tracing::warn!(
                "this node is the leader, but no majority responds: pausing heartbeats so that another node \
                 can be elected"
            );
        }
        self.is_silent.store(is_silent && !is_injected(Bug::HeartbeatsWithoutQuorum), Ordering::Relaxed);
    }

    /// The round-trip time to a majority, counting this node. `None` if no majority responds.
    pub(crate) fn round_trip(&self) -> Option<Duration> {
        let (me, metrics) = (self.peers.identity().node_id(), self.raft.metrics());
        let membership = metrics.borrow_watched().membership_config.clone();
        let others: Vec<_> = membership.voter_ids().filter(|id| *id != me).collect();
        if others.is_empty() { Some(Duration::ZERO) } else { self.round_trip_among(&others) }
    }

    fn round_trip_among(&self, others: &[NodeId]) -> Option<Duration> {
        let mut times: Vec<_> =
            others.iter().filter_map(|id| self.peers.round_trip(*id).estimate()).collect();
        times.sort_unstable();
        times.get(others.len().div_ceil(2).checked_sub(1)?).copied()
    }

    fn adapt_to_network(&self, others: &[NodeId]) {
        for &id in others {
            if self.peers.round_trip(id).is_due() {
                let peers = self.peers.clone();
                tokio::spawn(async move { drop(peers.call(id, Request::Probe, PROBE_TIMEOUT).await) });
            }
        }
        if let Some(round_trip) = self.round_trip_among(others)
            && !is_injected(Bug::TimeoutsAreFixed)
        {
            self.raft_clock.adapt(round_trip);
        }
    }
}

/// Mutes a leader without a quorum.
///
/// A leader that reaches only a minority stops those followers from electing a node that does reach a
/// majority. So after a long time without a quorum, it stays silent for the length of an election and then
/// tries again.
#[derive(Default)]
pub(crate) struct QuorumCheck {
    /// The term that this node leads in, and when it last had a quorum or resumed sending.
    since: Option<(u64, Instant)>,
    until: Option<Instant>,
}

impl QuorumCheck {
    /// Returns whether to be silent now. On a leader, `leads` holds the term and the time of the last
    /// response from a majority.
    fn should_be_silent(
        &mut self,
        leads: Option<(u64, Option<Instant>)>,
        max_wait: Duration,
        silence: Duration,
    ) -> bool {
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
        } else if now - since > max_wait {
            self.until = Some(now + silence);
        }
        self.until.is_some()
    }
}

#[cfg(test)]
mod tests {
    use quorate_env::clock::{self, Simulated};

    use super::*;

    #[test]
    fn a_leader_without_a_majority_is_silent_now_and_then() {
        let mut silence = QuorumCheck::default();
        let mut look = |ms: u64, leads: Option<(u64, Option<u64>)>| {
            let _clock = clock::install(Simulated { boot_ns: ms * 1_000_000, wall_ms: 0 });
            let leads =
                leads.map(|(term, heard)| (term, heard.map(|ms| Instant::from_nanos(ms * 1_000_000))));
            silence.should_be_silent(leads, Duration::from_secs(1), Duration::from_millis(500))
        };
        assert!(!look(5_000, Some((1, Some(100)))), "it has only just become leader");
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
