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
/// The initial and the maximum backoff between attempts of that first request.
const ANNOUNCE_BACKOFF: (Duration, Duration) = (Duration::from_millis(20), Duration::from_millis(500));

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
        while !self.may_campaign() {
            clock::sleep(self.timing.heartbeat).await;
        }
        if let Some(first) = bootstrap_from {
            self.favor_preferred_leader(&first).await;
        }
        loop {
            if !trust.is_trusted() {
                self.raft.runtime_config().elect(false);
                self.recover_voter(&trust).await;
            }
            self.raft.runtime_config().elect(true);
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
        let announce = |id: NodeId| {
            let this = &self;
            async move {
                let mut pause = ANNOUNCE_BACKOFF.0;
                while let Err(error) =
                    this.call(id, Request::LogStatus, this.request_timeout(id, ANNOUNCE_TIMEOUT)).await
                {
                    if Denied::is_proven(&error) || error.kind() == io::ErrorKind::NotFound {
                        return;
                    }
                    clock::sleep(pause).await;
                    pause = (pause * 2).min(ANNOUNCE_BACKOFF.1);
                }
            }
        };
        let members = self.view().members.into_keys().filter(|id| *id != me);
        futures_util::future::join_all(members.map(announce)).await;
    }

    /// Tracks changes of leader and membership until Raft stops.
    pub(super) async fn watch(self, alone: Arc<AtomicBool>) {
        let mut metrics = self.raft.server_metrics();
        let (mut last, mut recorded_peers) = ((0, None), None);
        loop {
            let now = {
                let m = metrics.borrow_watched();
                let leader = m.vote.committed.then_some(m.vote.leader_id.voted_for);
                (m.vote.leader_id.term, leader)
            };
            if now != last {
                last = now;
                tracing::info!(term = now.0, leader = now.1, "leadership");
                let _ = self.events.tx.send(Event::Leader { term: now.0, leader: now.1 });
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

    pub(super) fn update_members(&self, alone: &AtomicBool) {
        let view = self.own_view();
        for (id, member) in &view.members {
            if *id != self.identity.node_id() {
                self.peers.set_addr(*id, member);
            }
        }
        if !view.members.is_empty() {
            self.peers.retain(&view.members);
            if self.identity.is_shard_zero() {
                self.clock.retain(&view.members);
            }
        }
        self.history.set_membership(self.membership_index(), &view.voters);
        self.leadership.is_voter.store(view.voters.contains(&self.identity.node_id()), Ordering::Relaxed);
        self.proposer.is_demoted.store(self.is_demoted(), Ordering::Relaxed);
        let is_alone = view.voters == [self.identity.node_id()];
        alone.store(is_alone, Ordering::Relaxed);
        // The membership of the other shards follows that of shard 0.
        if self.identity.shard() == ShardId(0) {
            self.log.set_inline_writes(is_alone);
            self.identity.set_members(view.members);
        }
    }
}
