//! Exchanges reports with the members that Raft does not reach, so that both sides learn of a contradiction.
//!
//! A refusal in a handshake informs only the caller, and an older copy calls only the members in its own log.

use std::collections::BTreeSet;
use std::time::Duration;

use quorate_env::{Instant, clock};
use tokio::task::JoinSet;

use crate::identity::position::{Position, first_term_conflict};
use crate::raft::consensus::Consensus;
use crate::transport::history::exchanges_reports;
use crate::transport::messages::{Request, Response};
use crate::types::NodeId;

/// How often a node calls a member after a refused handshake. An older copy may be serving meanwhile.
const REFUSED_INTERVAL: Duration = Duration::from_millis(100);
/// How often a node calls the stopped members, and all members while it has no leader.
const ROUND_INTERVAL: Duration = Duration::from_millis(500);
/// A member repeats its refusal more often than this, and each shard acts on it sooner.
const DISTRUST_TIME_MIN: Duration = Duration::from_secs(1);
const REQUEST_TIMEOUT: Duration = Duration::from_secs(1);
/// A non-hosting node asks this often for the history of a leader.
const ATTEMPTS_MAX: usize = 20;

impl Consensus {
    /// Runs on shard 0 until the replica stops.
    pub(in crate::raft) async fn compare_histories(self) {
        let mut calls = JoinSet::new();
        let mut called = BTreeSet::new();
        let mut last_round = Instant::now();
        while !self.events.tx.is_closed() {
            clock::sleep(REFUSED_INTERVAL).await;
            while let Some(Ok(id)) = calls.try_join_next() {
                called.remove(&id);
            }

            let mut due = self.peers.ids();
            due.retain(|id| self.peers.is_refused(*id));
            if last_round.elapsed() >= ROUND_INTERVAL {
                last_round = Instant::now();
                self.identity.forget_deleted_losses();
                due.extend(self.identity.stopped_members().into_keys());
                due.extend(self.peers.ids().into_iter().filter(|_| !self.history.quorum().is_serving));
            }
            for id in due.into_iter().filter(|id| called.insert(*id)) {
                calls.spawn(self.clone().exchange_with(id));
            }

            self.end_distrust();
        }
    }

    async fn exchange_with(self, id: NodeId) -> NodeId {
        if let Ok(addr) = self.peers.addr_of(id)
            && let Ok(other) = self.peers.dialer.exchange_reports(&addr, || self.history.report_to(id)).await
        {
            self.history.compare_with(&other);
        }
        id
    }

    /// On a non-hosting node: stores a loss if the leader lacks the last entry that this node has seen committed.
    ///
    /// Nothing stops, because this node has no entries to keep, and a power loss under `everysec` has the same effect.
    pub(crate) async fn check_seen_entry(self, mut leader: Option<NodeId>, index: u64, term: u64) {
        // A forced recovery has reported its loss itself.
        if index == 0 || term < self.identity.proposal_floor() {
            return;
        }
        for _ in 0..ATTEMPTS_MAX {
            if let Some(id) = leader
                && let Some(is_lost) = self.lacks_entry(id, Position { index, term, checksum: None }).await
            {
                if is_lost && term >= self.identity.proposal_floor() {
                    self.identity.store_loss(&format!(
                        "shard {} has lost acknowledged writes up to entry {index}: its nodes were restored from older copies, or lost \
                         power under everysec",
                        self.shard().0
                    ));
                }
                return;
            }
            clock::sleep(ROUND_INTERVAL).await;
            leader = self.view().leader;
        }
    }

    /// Whether a leader lacks a committed entry. `None` if it does not respond.
    async fn lacks_entry(&self, leader: NodeId, seen: Position) -> Option<bool> {
        let limit = self.request_timeout(leader, REQUEST_TIMEOUT);
        let Response::ReadIndex(read) = self.call(leader, Request::ReadIndex, limit).await.ok()? else {
            return None;
        };
        let is_behind = read.index < seen.index;
        if is_behind || !exchanges_reports(&self.identity, self.identity.max_level_of(leader)) {
            return Some(is_behind);
        }

        // The leader does not act on an empty report.
        match self.call(leader, Request::History(Box::default()), limit).await.ok()? {
            Response::History(other) if other.positions.last()?.index >= seen.index => {
                Some(first_term_conflict(&[seen], &other.positions).is_some())
            }
            _ => None,
        }
    }

    /// Stores that the log is trusted again, once all shards have caught up and no member refuses this node.
    fn end_distrust(&self) {
        let quiet = DISTRUST_TIME_MIN + self.timing.election.1;
        if self.identity.is_distrusted()
            && !self.identity.was_distrusted_within(quiet)
            && self.history.quorum().is_serving
            && self.trusts_all_logs()
        {
            self.identity.store_distrust(false);
        }
    }
}
