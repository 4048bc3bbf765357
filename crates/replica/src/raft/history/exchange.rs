//! Exchanges reports with the members that Raft does not reach, so that both sides learn of a contradiction.
//!
//! A refusal in a handshake informs only the caller, and an older copy calls only the members in its own log.

use std::collections::BTreeSet;
use std::time::Duration;

use quorate_env::{Instant, clock};
use tokio::task::JoinSet;

use crate::raft::consensus::Consensus;
use crate::types::NodeId;

/// How often a node calls a member after a refused handshake. An older copy may be serving meanwhile.
const REFUSED_INTERVAL: Duration = Duration::from_millis(100);
/// How often a node calls the stopped members, and all members while it has no leader.
const ROUND_INTERVAL: Duration = Duration::from_millis(500);
/// A member repeats its refusal more often than this, and each shard acts on it sooner.
const DISTRUST_TIME_MIN: Duration = Duration::from_secs(1);

impl Consensus {
    /// Runs on shard 0 until the replica stops.
    pub(in crate::raft) async fn compare_histories(self) {
        let mut calls = JoinSet::new();
        let mut called = BTreeSet::new();
        let mut last_round = Instant::now();
        while !self.events.tx.is_closed() {
            clock::tick(REFUSED_INTERVAL).await;
            while let Some(Ok(id)) = calls.try_join_next() {
                called.remove(&id);
            }

            let mut due = self.peers.ids();
            due.retain(|id| self.peers.is_refused(*id));
            if last_round.elapsed() >= ROUND_INTERVAL {
                last_round = Instant::now();
                self.identity.forget_deleted_losses();
                due.extend(self.identity.stopped_members().into_keys());
                // Another history may be the reason why this node has no leader.
                if !self.history.quorum().is_serving {
                    due.extend(self.peers.ids());
                }
            }

            // A member that does not respond has only one call in progress.
            for id in due {
                if called.insert(id) {
                    calls.spawn(self.clone().exchange_with(id));
                }
            }
            debug_assert!(calls.len() <= called.len(), "a member is called twice at a time");

            self.end_distrust();
        }
    }

    /// Exchanges reports with a member, and acts on its report. Returns `id`.
    async fn exchange_with(self, id: NodeId) -> NodeId {
        if let Ok(addr) = self.peers.addr_of(id)
            && let Ok(other) = self.peers.dialer.exchange_reports(&addr, || self.history.report_to(id)).await
        {
            self.history.compare_with(&other);
        }
        id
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
