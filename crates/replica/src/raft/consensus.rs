//! The Raft side of a replica: starts openraft and the cluster bus, and offers proposals, read indexes and
//! membership changes.
//!
//! Everything here is `Send`, unlike [`crate::replica::Replica`]. So another thread can run these tasks while
//! the replica executes a command that takes seconds, and heartbeats and votes are not delayed (R20).
//!
//! | module | purpose |
//! |---|---|
//! | `startup` | starts openraft and the RPC server for a shard |
//! | `tasks` | background tasks that enable elections and follow changes of leader and membership |
//! | `proposer` | proposes batches on the leader, and raises the cluster version |
//! | `recovering` | decides when the shared log is trusted again |
//! | `closing` | records that the other shards are closed, and deletes their entries and files |
//! | `view` | the Raft state of a shard, as this node sees it |
//! | `membership` | membership changes and leadership transfer |
//! | `requests` | requests to other nodes: read index, status, joining and administration |

mod closing;
mod membership;
mod proposer;
mod recovering;
mod requests;
mod startup;
mod tasks;
mod view;

use std::io;
use std::sync::atomic::AtomicU16;
use std::sync::{Arc, Mutex, MutexGuard};
use std::time::Duration;

use openraft::async_runtime::watch::WatchReceiver;
use quorate_env::net::BoxFuture;
use quorate_env::{Env, Instant};
use quorate_log::{Log, ShardId};

use super::Raft;
use super::divergence::DigestHistory;
use super::history::History;
use super::leader_lease::Leadership;
use super::read_readiness::ReadFreshness;
use super::recovering_voter::LogTrust;
use super::rpc_server::ShardServers;
use super::shard_hosts::HostState;
use super::state_machine::EventSender;
use super::witness::WitnessMetadata;
use crate::clock::Clock;
use crate::discard::DiscardOrder;
use crate::disk_space::{DiskPressure, DiskSpace, DiskVerdict, LocalDiskSpace, SnapshotNeed};
use crate::identity::Identity;
use crate::progress::ApplyProgress;
use crate::snapshot::SnapshotStore;
use crate::start_progress::{SharedProgress, StartProgress};
use crate::timing::Timing;
use crate::transport::connection_limit::ConnectionLimiter;
use crate::transport::messages::{LogDoubts, Probe, SnapshotPhase};
use crate::transport::{ClusterSubscribers, Keyring, Peers, Publisher, Shutdown};
use crate::types::NodeId;

use recovering::RecoveringShards;

pub(crate) use proposer::Proposer;
pub(crate) use view::matched;

pub use membership::NOT_LEADING;
pub use requests::{ClusterHandler, Outcome};
pub use startup::{RaftArgs, ReplicaFeed};
pub use view::RaftView;

/// How long shutdown waits for incoming connections to close.
const CLOSE_TIMEOUT: Duration = Duration::from_millis(100);

/// State that all shards of a node share.
#[derive(Clone, Default)]
struct NodeShared {
    clock: Option<Arc<Clock>>,
    /// The peers of shard 0.
    peers: Option<Peers>,
    /// The cluster version of shard 0. `None` in that shard itself.
    shard_zero_level: Option<Arc<AtomicU16>>,
    /// When the lease promises of this node's earlier runs have ended.
    promises_end: Option<quorate_env::Instant>,
    progress: Arc<ApplyProgress>,
    discard_orders: Vec<DiscardOrder>,
    limiter: Arc<ConnectionLimiter>,
    disk_space: Arc<LocalDiskSpace>,
    shards: ShardServers,
    recovering: Arc<Mutex<RecoveringShards>>,
}

impl NodeShared {
    fn recovering(&self) -> MutexGuard<'_, RecoveringShards> {
        self.recovering.lock().expect("not poisoned")
    }
}

/// A handle to the Raft side of one shard. It is cheap to clone and usable from any thread.
#[derive(Clone)]
pub struct Consensus {
    pub(crate) raft: Raft,
    pub(crate) env: Env,
    pub(crate) identity: Arc<Identity>,
    pub(crate) peers: Peers,
    pub(crate) publisher: Publisher,
    pub(crate) clock: Arc<Clock>,
    pub(crate) timing: Timing,
    pub(crate) log: Log,
    pub(crate) events: EventSender,
    pub(crate) probe: Arc<Mutex<Probe>>,
    pub(crate) snapshot_phase: Arc<Mutex<SnapshotPhase>>,
    pub(crate) start_progress: SharedProgress,
    pub(crate) search_inbox: super::search_calls::SearchInbox,
    pub(crate) witness_metadata: Arc<WitnessMetadata>,
    pub(crate) host_state: Arc<HostState>,
    pub(crate) shipping: Arc<super::unshipped_log::Shipping>,
    pub(crate) snapshots: SnapshotStore,
    pub(crate) proposer: Proposer,
    pub(crate) freshness: Arc<ReadFreshness>,
    pub(crate) leadership: Leadership,
    pub(crate) digests: Arc<DigestHistory>,
    pub(super) history: Arc<History>,
    pub(super) trust: Arc<LogTrust>,
    doubts: LogDoubts,
    keyring: Keyring,
    node_shared: NodeShared,
    shutdown: Shutdown,
    pub(crate) runtime: tokio::runtime::Handle,
}

impl Consensus {
    /// The Pub/Sub subscriber counts of all nodes.
    pub fn subscriber_counts(&self) -> &ClusterSubscribers {
        self.peers.subscriber_counts()
    }

    /// Whether this node votes normally. False while its log may lack entries that it acknowledged before a
    /// crash (R6, R8).
    #[must_use]
    pub fn trusts_its_log(&self) -> bool {
        self.trust.is_trusted()
    }

    /// Whether this node is a voter that does not [vote normally](Self::trusts_its_log) yet.
    #[must_use]
    pub fn is_recovering_voter(&self) -> bool {
        !self.trusts_its_log() && self.view().voters.contains(&self.identity.node_id())
    }

    /// On shard 0: whether every shard that has entries is open, and votes normally.
    pub(super) fn trusts_all_logs(&self) -> bool {
        debug_assert!(self.identity.is_shard_zero(), "only shard 0 decides for the whole node");

        let is_trusted = |shard| match self.node_shared.shards.get(shard) {
            Some(server) => server.trust.is_trusted(),
            // Shard 0 has no registered server. Any other shard is not open yet.
            None => shard == self.shard() || self.log.state(shard).last.is_none(),
        };

        self.trusts_its_log() && self.log.shards().into_iter().all(is_trusted)
    }

    /// The time since the last completed linearizable read was started, or `None` if none has completed in
    /// this run. An idle node issues such reads itself.
    #[must_use]
    pub fn read_age(&self) -> Option<Duration> {
        self.freshness.age()
    }

    /// [`Self::read_age`], if it exceeds `grace` plus four round trips to the leader. A follower's read takes
    /// up to two, and the next one starts after it.
    #[must_use]
    pub fn overdue_read_age(&self, grace: Duration) -> Option<Duration> {
        let age = self.read_age().filter(|age| *age > grace)?;
        let round_trips = self.view().leader.map(|id| self.peers.round_trip(id).timeout(Duration::ZERO));
        (age > grace + round_trips.unwrap_or_default()).then_some(age)
    }

    /// Whether the node has started without this log, and has completed no linearizable read of it since.
    /// Such a log has no [`Self::read_age`].
    #[must_use]
    pub fn is_outdated(&self) -> bool {
        self.freshness.is_outdated()
    }

    /// Whether the log [is outdated](Self::is_outdated), or its reads are [overdue](Self::overdue_read_age).
    #[must_use]
    pub fn is_silent(&self, grace: Duration) -> bool {
        self.is_outdated() || self.overdue_read_age(grace).is_some()
    }

    /// Since when this node has been asking for a read index in vain. Unlike [`Self::read_age`], this does
    /// not depend on the speed of apply.
    #[must_use]
    pub fn unconfirmed_since(&self) -> Option<Instant> {
        self.freshness.unconfirmed_since()
    }

    /// For how long a member has sent no request to this node, in any shard.
    #[must_use]
    pub fn uncalled_for(&self, id: NodeId) -> Duration {
        self.peers.uncalled_for(id)
    }

    /// This node's status, as of a moment ago.
    pub fn own_probe(&self) -> Probe {
        self.probe.lock().expect("not poisoned").clone()
    }

    /// The free space on this node's disk as last measured, or `None` if it is unknown.
    #[must_use]
    pub fn disk_space(&self) -> Option<DiskSpace> {
        self.node_shared.disk_space.get()
    }

    /// How close this node's disk is to refusing writes.
    #[must_use]
    pub fn disk_pressure(&self) -> DiskPressure {
        self.node_shared.disk_space.verdict().pressure
    }

    /// Records a measurement of the free space.
    pub fn set_disk_space(&self, verdict: DiskVerdict) {
        self.node_shared.disk_space.set(verdict);
        self.log.set_keeps_spares(verdict.pressure == DiskPressure::None);
    }

    /// The space that the next snapshots of this node need.
    #[must_use]
    pub fn snapshot_need(&self) -> SnapshotNeed {
        self.node_shared.disk_space.snapshot_need()
    }

    pub(crate) fn local_disk(&self) -> &LocalDiskSpace {
        &self.node_shared.disk_space
    }

    /// How far this replica has got with its start, unless it has caught up.
    #[must_use]
    pub fn start_progress(&self) -> Option<StartProgress> {
        *self.start_progress.lock().expect("not poisoned")
    }

    /// The number of unauthenticated connections that the cluster bus has rejected, by reason.
    #[must_use]
    pub fn rejected_connections(&self) -> Vec<(&'static str, u64)> {
        self.node_shared.limiter.refused()
    }

    /// The members with which this node's handshakes keep failing, and why.
    #[must_use]
    pub fn failing_handshakes(&self) -> Vec<(NodeId, String)> {
        self.peers.rejections()
    }

    /// Whether something answers at a member's address, but fails the handshake.
    #[must_use]
    pub fn is_refused_at_address(&self, id: NodeId) -> bool {
        self.peers.is_refused(id) || self.failing_handshakes().iter().any(|(other, _)| *other == id)
    }

    /// Reads the cluster secrets from the data directory again. During a rotation, returns its fingerprint.
    /// Blocks.
    ///
    /// # Errors
    /// If a file is unreadable or was changed out of order. The node keeps the secrets that it has.
    pub fn reload_secrets(&self) -> io::Result<Option<String>> {
        self.keyring.reload(&self.env, &self.identity)?;
        Ok(self.keyring.rotation_fingerprint())
    }

    /// Requests a snapshot of the current state.
    pub(crate) fn trigger_snapshot(&self) {
        let raft = self.raft.clone();
        self.runtime.spawn(async move {
            let _ = raft.trigger().snapshot().await;
        });
    }

    /// Log compaction: purges the entries up to `index`, as far as a snapshot covers them.
    pub(crate) fn purge(&self, index: u64) {
        let raft = self.raft.clone();
        self.runtime.spawn(async move {
            let _ = raft.trigger().purge_log(index).await;
        });
    }

    /// Records that this shard has recovered. Once all shards are open and have recovered, the shared log is
    /// marked as trusted (R49).
    pub(crate) fn mark_recovered(&self) {
        let mut recovering = self.node_shared.recovering();
        if recovering.remove(self.shard()) {
            self.log.clear_suspicion(Box::new(|_| ()));
        }
    }

    /// Records that shard 0 has caught up after the start, and that all shards that it announces are open.
    pub fn mark_shards_open(&self) {
        let mut recovering = self.node_shared.recovering();
        if recovering.mark_complete() {
            self.log.clear_suspicion(Box::new(|_| ()));
        }
    }

    /// The shard that this handle is for.
    #[must_use]
    pub fn shard(&self) -> ShardId {
        self.identity.shard()
    }

    /// The clock that this node uses for timestamps when it leads.
    pub fn clock(&self) -> &Clock {
        &self.clock
    }

    /// This node's identity.
    pub fn identity(&self) -> &Arc<Identity> {
        &self.identity
    }

    /// The node's log.
    pub fn log(&self) -> &Log {
        &self.log
    }

    /// The Raft timeouts in force.
    pub fn timing(&self) -> &Timing {
        &self.timing
    }

    /// The fatal error of Raft, if any. A normal shutdown is not an error.
    pub fn failure(&self) -> Option<String> {
        let metrics = self.raft.metrics();
        let state = metrics.borrow_watched().running_state.clone();
        state.err().filter(|e| !matches!(e, openraft::errors::Fatal::Stopped)).map(|e| e.to_string())
    }

    /// Stops Raft. The node no longer votes or accepts entries.
    pub fn stop(&self) -> BoxFuture<'_, ()> {
        Box::pin(async move {
            // Close incoming connections first, because their requests could no longer be served.
            let _ = quorate_env::timeout(CLOSE_TIMEOUT, self.shutdown.close_all()).await;
            if self.identity.shard() == ShardId(0) {
                self.node_shared.shards.close();
            }
            let _ = self.raft.shutdown().await;
        })
    }
}
