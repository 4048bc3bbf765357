//! Background tasks that enable elections and follow changes of leader and membership.

use std::io;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use openraft::async_runtime::watch::WatchReceiver;
use quorate_env::{Instant, clock};
use quorate_log::ShardId;

use super::Consensus;
use crate::raft::recovering_voter::LogTrust;
use crate::raft::state_machine::Event;
use crate::transport::Denied;
use crate::transport::messages::Request;
use crate::types::NodeId;

/// Timeout of the first request that a started node sends to each member.
const ANNOUNCE_TIMEOUT: Duration = Duration::from_millis(500);
/// The initial backoff between attempts of that first request.
const ANNOUNCE_BACKOFF_MIN: Duration = Duration::from_millis(20);
const ANNOUNCE_BACKOFF_MAX: Duration = Duration::from_millis(500);

impl Consensus {
    /// Enables elections once no lease promise of an earlier run can be broken (R3), and disables them
    /// whenever the log may lack acknowledged entries (R5, R6, R8). Also contacts every member, so that each
    /// can reject this run.
    pub(super) async fn control_elections(
        self,
        votes_from: Instant,
        trust: Arc<LogTrust>,
        bootstrap_from: Option<Self>,
    ) {
        tokio::spawn(self.clone().announce_run());

        clock::sleep_until(votes_from).await;
        // A log without the entry of the last takeover must not win an election.
        while !self.may_campaign() {
            clock::sleep(self.timing.heartbeat).await;
        }
        // A cut log only looks like that of a new shard, and elects no leader by itself.
        if let Some(first) = bootstrap_from
            && !trust.doubts().discarded
        {
            self.favor_preferred_leader(&first).await;
        }

        loop {
            if !trust.is_trusted() {
                self.raft.runtime_config().elect(false);
                self.recover_voter(&trust).await;
                // The members of a cut log were not recorded.
                if self.doubts.discarded && self.identity.is_shard_zero() {
                    self.record_peers(&mut None);
                }
            }
            self.raft.runtime_config().elect(true);

            // A member can report at any time that this data directory is out of date.
            self.identity.distrusted().await;
            trust.distrust();
        }
    }

    /// Stops this node when a member reports that its data directory is a copy of a running node.
    pub(super) async fn stop_if_copy(self) {
        let why = self.identity.wait_for_copy_report().await;
        let _ = self.events.tx.send(Event::Failed(io::Error::new(io::ErrorKind::PermissionDenied, why)));
    }

    /// Contacts each member until it has admitted or rejected this node once.
    async fn announce_run(self) {
        let me = self.identity.node_id();
        let members = self.view().members.into_keys().filter(|id| *id != me);
        futures_util::future::join_all(members.map(|id| self.announce_run_to(id))).await;
    }

    async fn announce_run_to(&self, id: NodeId) {
        let mut pause = ANNOUNCE_BACKOFF_MIN;
        // Any request will do, because the handshake makes the checks.
        while let Err(error) =
            self.call(id, Request::LogStatus, self.request_timeout(id, ANNOUNCE_TIMEOUT)).await
        {
            if Denied::is_proven(&error) || error.kind() == io::ErrorKind::NotFound {
                return;
            }
            clock::sleep(pause).await;
            pause = (pause * 2).min(ANNOUNCE_BACKOFF_MAX);
        }
    }

    /// Tracks changes of leader and membership until Raft stops.
    pub(super) async fn watch(self, alone: Arc<AtomicBool>) {
        let mut metrics = self.raft.server_metrics();
        let mut reported = (0, None);
        let mut recorded_peers = None;
        loop {
            let vote = metrics.borrow_watched().vote;
            let term = vote.leader_id.term;
            let leader = vote.committed.then_some(vote.leader_id.voted_for);
            if (term, leader) != reported {
                reported = (term, leader);
                tracing::info!(term, leader, "leadership");
                let _ = self.events.tx.send(Event::Leader { term, leader });
            }

            self.update_members(&alone);
            if self.identity.is_shard_zero() {
                self.record_peers(&mut recorded_peers);
            }

            if metrics.changed().await.is_err() {
                let _ = self.events.tx.send(Event::Stopped);
                return;
            }
        }
    }

    /// Passes the last membership in the log to the parts that do not read openraft's metrics. `alone` is set
    /// to whether this node is the only voter.
    pub(super) fn update_members(&self, alone: &AtomicBool) {
        let me = self.identity.node_id();
        let view = self.own_view();

        for (id, member) in &view.members {
            if *id != me {
                self.peers.set_addr(*id, member);
            }
        }
        // A node that has received no membership yet keeps the peers that it has.
        if !view.members.is_empty() {
            self.peers.retain(&view.members);
            if self.identity.is_shard_zero() {
                self.clock.retain(&view.members);
            }
        }
        let membership = self.raft.metrics().borrow_watched().membership_config.clone();
        self.clock.set_voters(self.shard(), me, membership.membership().voter_sets().clone());

        let is_alone = view.voters == [me];
        self.history.set_membership(self.membership_index(), &view.voters);
        self.leadership.is_voter.store(view.voters.contains(&me), Ordering::Relaxed);
        self.proposer.is_demoted.store(self.is_demoted(), Ordering::Relaxed);
        alone.store(is_alone, Ordering::Relaxed);

        // The membership of the other shards follows that of shard 0.
        if self.identity.shard() == ShardId(0) {
            self.log.set_inline_writes(is_alone);
            self.identity.set_members(view.members);
        }
    }
}
