//! The leader lease, and the other time-based parts of leadership (R3).
//!
//! The leader serves a read index without a round trip while its lease is valid. This module also adapts
//! openraft's timeouts to the network, and mutes a leader that has lost its quorum so that another node can
//! be elected.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::time::Duration;

use openraft::async_runtime::watch::WatchReceiver;
use openraft::raft::linearizable_read::LinearizerOption;
use openraft::{RaftMetrics, ServerState};
use quorate_env::Instant;
use quorate_inject::inject;

use super::Raft;
use super::network::AppendTimeouts;
use super::regions::RegionLease;
use crate::runtime::adaptive_timeouts::RaftClock;
use crate::timing::Timing;
use crate::transport::Peers;
use crate::transport::messages::Request;
use crate::types::{LogId, NodeId, TypeConfig};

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

    /// Whether no follower can have applied an entry after `index`, and replied from that state.
    fn has_no_commit_after(&self, index: u64) -> bool {
        inject!(InlineReadBeforeApply => return true);
        self.committed.load(Ordering::SeqCst) <= index
    }

    /// Whether this node has neither transferred the leadership of `term` nor voted in a later term.
    fn has_not_ended(&self, term: u64) -> bool {
        self.term.load(Ordering::SeqCst) <= term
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
    pub(crate) append_timeouts: AppendTimeouts,
    pub(crate) region_lease: RegionLease,
}

/// The length of the leader lease at one moment.
#[derive(Clone, Copy)]
struct Lease {
    /// The length on openraft's clock.
    length: Duration,
    /// The value of [`Leadership::lease_changes`] for which that length is valid.
    changes: u64,
}

impl Leadership {
    fn lease(&self) -> Lease {
        // Read first, so that a change during the computation invalidates the result.
        let promise_changes = self.peers.promises.changes();
        let (length, clock_changes) = self.raft_clock.lease(self.real_lease());
        Lease { length, changes: promise_changes + clock_changes }
    }

    /// The length of the lease in real time.
    fn real_lease(&self) -> Duration {
        if !self.timing.lease_reads {
            return Duration::ZERO;
        }

        let (_, election_max) = self.timing.election;
        inject!(NoLeaseMargin => return election_max);
        inject!(LeaseIgnoresPromises => return election_max.mul_f64(1.0 - self.timing.drift));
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
        let lease = self.lease();
        let metrics = self.raft.metrics();
        let metrics = metrics.borrow_watched();

        let leads_term = metrics.state == ServerState::Leader && metrics.current_term == term;
        leads_term
            && self.excludes_other_leaders(&metrics, lease)
            && self.announced.has_no_commit_after(index)
            && self.announced.has_not_ended(term)
            && self.region_lease.is_valid()
    }

    /// Whether no other node can have been elected, provided that this one leads.
    fn excludes_other_leaders(&self, metrics: &RaftMetrics<TypeConfig>, lease: Lease) -> bool {
        inject!(InlineReadAfterLease => return true);

        let has_lease =
            metrics.last_quorum_acked.is_some_and(|at| self.raft_clock.now() < at.0 + lease.length)
                && self.lease_changes() == lease.changes;

        let is_only_voter = || {
            let mut voters = metrics.membership_config.membership().voter_sets().iter().flatten();
            voters.all(|id| *id == metrics.id)
        };
        has_lease || is_only_voter()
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

            let lease = self.lease();
            let (_, election_max) = self.timing.election;
            let option = LinearizerOption::new(Some(lease.length), true).with_wait_timeout(election_max);
            let linearizer = self.raft.get_read_linearizer(option).await.map_err(|e| e.to_string())?;

            // If the lease has become shorter meanwhile, openraft may have relied on an expired one.
            if self.lease_changes() == lease.changes {
                return Ok(linearizer.read_log_id().index());
            }
        }
    }

    /// Adapts the timeouts to the network, and mutes or unmutes the leader.
    pub(crate) fn check(&self, silence: &mut QuorumCheck) {
        let me = self.peers.identity().node_id();
        let (voters, leads) = {
            let metrics = self.raft.metrics();
            let metrics = metrics.borrow_watched();
            let voters: Vec<NodeId> = metrics.membership_config.membership().voter_ids().collect();
            let needs_quorum = metrics.state == ServerState::Leader && voters.len() > 1;
            // Heartbeats are no quorum if the entries reach none.
            let stalled = voters.iter().filter(|id| self.append_timeouts.is_stalled(**id)).count();
            let acknowledged = metrics.last_quorum_acked.filter(|_| 2 * stalled <= voters.len());
            let heard = acknowledged.map(|at| self.raft_clock.real(at.0));
            (voters, needs_quorum.then_some((metrics.current_term, heard)))
        };
        self.adapt_to_network(&voters.into_iter().filter(|id| *id != me).collect::<Vec<_>>());

        // The followers wait out their promise and then a random timeout, before the election even starts.
        let (_, election_max) = self.timing.election;
        let election_time = self.raft_clock.stretch(election_max) * 3;
        let is_silent =
            silence.should_be_silent(leads, QUORUM_LOSS_TIMEOUT.max(election_time), election_time);
        if is_silent && !self.is_silent.load(Ordering::Relaxed) {
            tracing::warn!(
                "this node is the leader, but no majority responds: pausing heartbeats so that another node \
                 can be elected"
            );
        }

        inject!(HeartbeatsWithoutQuorum => return self.is_silent.store(false, Ordering::Relaxed));
        self.is_silent.store(is_silent, Ordering::Relaxed);
    }

    /// The round-trip time to a majority, counting this node. `None` if no majority responds.
    pub(crate) fn round_trip(&self) -> Option<Duration> {
        let me = self.peers.identity().node_id();
        let metrics = self.raft.metrics();
        let membership = metrics.borrow_watched().membership_config.clone();
        let others: Vec<_> = membership.voter_ids().filter(|id| *id != me).collect();
        if others.is_empty() { Some(Duration::ZERO) } else { self.round_trip_among(&others) }
    }

    fn round_trip_among(&self, others: &[NodeId]) -> Option<Duration> {
        let mut times: Vec<_> =
            others.iter().filter_map(|id| self.peers.round_trip(*id).estimate()).collect();
        times.sort_unstable();

        // This node and half of the others are a majority.
        let responses_needed = others.len().div_ceil(2);
        times.get(responses_needed.checked_sub(1)?).copied()
    }

    /// Measures the round trips to the other voters, and adapts openraft's clock to them.
    fn adapt_to_network(&self, others: &[NodeId]) {
        for &id in others {
            if self.peers.round_trip(id).is_due() {
                let peers = self.peers.clone();
                tokio::spawn(async move { drop(peers.call(id, Request::Probe, PROBE_TIMEOUT).await) });
            }
        }

        if let Some(round_trip) = self.round_trip_among(others) {
            inject!(TimeoutsAreFixed => return);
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
    /// The end of the current silence.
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

        // A new leader gets the full time, even if the last response of a majority is older.
        let since = self.since.filter(|(before, _)| *before == term).map_or(now, |(_, since)| since);
        let since = heard.map_or(since, |heard| heard.max(since));
        self.since = Some((term, since));

        if self.until.is_some_and(|until| now < until) {
            return true;
        }
        if self.until.take().is_some() {
            // The silence has ended without another leader, so this one gets the full time again.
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
