//! Starts openraft and the RPC server for a shard.

use std::io;
use std::path::PathBuf;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex};

use openraft::async_runtime::watch::WatchReceiver;
use quorate_bus::secret::Secret;
use quorate_env::net::BoxFuture;
use quorate_env::{Env, Instant, Listener};
use quorate_inject::inject;
use quorate_log::{Log, ShardId};
use tokio::sync::mpsc;
use tracing::Instrument;

use super::recovering::{RecoveringShards, doubts_without_vote};
use super::{ClusterHandler, Consensus, NodeShared, Proposer};
use crate::clock::Clock;
use crate::codec::decode_vote;
use crate::discard::DiscardOrder;
use crate::identity::{Identity, start_records};
use crate::progress::ApplyProgress;
use crate::raft::Raft;
use crate::raft::discards::Discards;
use crate::raft::disk_stall::DiskStall;
use crate::raft::history::History;
use crate::raft::history::summary::LogSummary;
use crate::raft::leader_lease::Leadership;
use crate::raft::log_storage::LogStorage;
use crate::raft::network::Network;
use crate::raft::publish_inbox::Inbox;
use crate::raft::read_readiness::ReadFreshness;
use crate::raft::recovering_voter::LogTrust;
use crate::raft::regions::RegionLease;
use crate::raft::rpc_server::{RpcServer, serve};
use crate::raft::state_machine::{Event, EventSender, StateMachine};
use crate::raft::stored_promise;
use crate::runtime::adaptive_timeouts::{self, RaftClock};
use crate::runtime::seed;
use crate::snapshot::{SnapshotFile, SnapshotStore};
use crate::timing::Timing;
use crate::transport::messages::{LogDoubts, Probe};
use crate::transport::peer_promises::PeerPromises;
use crate::transport::{Dialer, Keyring, Peers, Publisher, Shutdown};
use crate::types::SnapshotMeta;

/// The arguments for starting Raft on a node.
pub struct RaftArgs {
    /// Disk, network, randomness and the memory budget.
    pub env: Env,
    /// The snapshot directory.
    pub dir: PathBuf,
    /// The node's open log.
    pub log: Log,
    /// The node's identity. It must have a node ID.
    pub identity: Arc<Identity>,
    /// The cluster secret.
    pub secret: Secret,
    /// Raft timeouts.
    pub timing: Timing,
    /// The cluster bus listener, shared by all shards.
    pub bus: Box<dyn Listener>,
    /// Why the log may lack acknowledged entries. With any doubt the node starts as a recovering voter: it
    /// neither votes nor campaigns until it has caught up with a leader, or until the longest log among all
    /// voters must win (R6, R8).
    pub doubts: LogDoubts,
    /// The requests that the operator discards, in any shard.
    pub discard_orders: Vec<DiscardOrder>,
}

/// The arguments for starting Raft for one shard.
struct ShardArgs {
    env: Env,
    dir: PathBuf,
    log: Log,
    shard: ShardId,
    identity: Arc<Identity>,
    keyring: Keyring,
    timing: Timing,
    doubts: LogDoubts,
    node_shared: NodeShared,
    /// Shard 0, if this node has never taken part in this shard.
    bootstrap_from: Option<Consensus>,
}

/// What the Raft side hands to a new replica: the event channel and the snapshot to load.
pub struct ReplicaFeed {
    pub(crate) events: mpsc::UnboundedReceiver<Event>,
    pub(crate) snapshot: Option<(SnapshotMeta, SnapshotFile)>,
    pub(crate) snapshots: SnapshotStore,
}

impl Consensus {
    /// Starts Raft for shard 0, and the RPC server, on the current runtime.
    pub fn start(
        start: RaftArgs,
        handler: Arc<dyn ClusterHandler>,
    ) -> BoxFuture<'static, io::Result<(Self, ReplicaFeed)>> {
        Box::pin(async move {
            let RaftArgs { env, dir, log, identity, secret, timing, bus, doubts, discard_orders } = start;
            seed::install(env.random.clone());

            let shard = ShardId(0);
            let promises_end = Some(stored_promise::renew(&env, identity.dir(), &timing)?);
            let progress = Arc::new(ApplyProgress::open(&env, &identity));
            let node_shared = NodeShared { promises_end, progress, discard_orders, ..NodeShared::default() };
            if !doubts.is_trusted() {
                *node_shared.recovering() = RecoveringShards::of_suspect_log(log.shards());
            }

            let keyring = Keyring::open(&env, &identity, secret);
            let begin = ShardArgs {
                env,
                dir,
                log,
                shard,
                identity,
                keyring,
                timing,
                doubts,
                node_shared,
                bootstrap_from: None,
            };
            let (this, feed, server) = Self::start_group(begin, handler).await?;
            tokio::spawn(serve(server, bus));
            Ok((this, feed))
        })
    }

    /// Starts Raft for another shard, with snapshots in `dir`. `founders` is the shard's encoded initial
    /// membership.
    pub fn start_shard<'a>(
        &'a self,
        shard: ShardId,
        dir: PathBuf,
        founders: &'a [u8],
        handler: Arc<dyn ClusterHandler>,
    ) -> BoxFuture<'a, io::Result<(Self, ReplicaFeed)>> {
        Box::pin(async move {
            let was_empty = self.bootstrap_log(shard, founders).await?;

            // A shard in which this node has never taken part has lost nothing, whatever happened to the log.
            let has_vote = self.log.vote(shard).is_some();
            let is_new = was_empty && !has_vote && !self.node_shared.recovering().includes(shard);
            let doubts = if is_new {
                LogDoubts::default()
            } else if has_vote {
                self.doubts
            } else {
                doubts_without_vote(self.doubts, was_empty)
            };

            let node_shared = NodeShared {
                clock: Some(self.clock.clone()),
                peers: Some(self.peers.clone()),
                shard_zero_level: Some(self.proposer.level.clone()),
                ..self.node_shared.clone()
            };
            let begin = ShardArgs {
                env: self.env.clone(),
                dir,
                log: self.log.clone(),
                shard,
                identity: self.identity.of_shard(shard),
                keyring: self.keyring.clone(),
                timing: self.timing.clone(),
                doubts: LogDoubts { distrusted: self.identity.is_distrusted(), ..doubts },
                node_shared,
                bootstrap_from: (is_new || self.is_founder_before_election(shard, founders))
                    .then(|| self.clone()),
            };
            let (this, feed, server) = Self::start_group(begin, handler).await?;
            this.node_shared.shards.open(server);
            Ok((this, feed))
        })
    }

    /// Opens the files of a shard, and starts openraft and the background tasks. The caller makes the
    /// returned server reachable.
    async fn start_group(
        begin: ShardArgs,
        handler: Arc<dyn ClusterHandler>,
    ) -> io::Result<(Self, ReplicaFeed, Arc<RpcServer>)> {
        let ShardArgs {
            env,
            dir,
            log,
            shard,
            identity,
            keyring,
            timing,
            doubts,
            node_shared,
            bootstrap_from,
        } = begin;

        // The stored state.
        let snapshots =
            SnapshotStore::open(&env, dir.clone(), log.clone())?.within(node_shared.disk_space.clone());
        // Fail here if a snapshot is missing. openraft would request a new one and wait for ever, because no
        // replica runs yet.
        let snapshot = snapshots.newest_with_log(shard)?;
        let (events, receiver) = EventSender::new(env.memory.clone());
        let freshness = Arc::<ReadFreshness>::default();
        let progress = node_shared.progress.clone();
        let orders = &node_shared.discard_orders;
        let discards = Discards::open(&env, &dir, identity.clone(), snapshots.clone(), progress, orders)?;
        let summary = LogSummary::open(log.clone(), shard, env.disk.clone(), dir, identity.cluster())?;
        let history =
            Arc::new(History::new(summary, identity.clone(), discards, freshness.clone(), events.tx.clone()));

        // openraft's log and state machine.
        let storage = LogStorage {
            integrity: identity.integrity().clone(),
            history: Some(history.clone()),
            ..LogStorage::new(log.clone(), shard)
        };
        let machine = StateMachine::new(
            storage.clone(),
            events.clone(),
            snapshots.clone(),
            history.clone(),
            snapshot.as_ref().map(|(meta, _)| meta.clone()),
        );

        // What handshakes check and report.
        let covered = snapshot.as_ref().and_then(|(meta, _)| meta.last_log_id).map_or(0, |id| id.index);
        if identity.is_shard_zero() {
            let file = snapshot.as_ref().map(|(_, file)| file);
            load_stored_starts(&identity, &snapshots, file, &log, covered)?;
        }
        report_position(&identity, log.clone(), shard, covered);

        // openraft's network.
        let clock = node_shared.clock.clone().unwrap_or_else(|| Arc::new(Clock::new(timing.clock_step_max)));
        let dialer = Dialer { env: env.clone(), identity: identity.clone(), keyring: keyring.clone() };
        let peers = match &node_shared.peers {
            Some(first) => first.of_shard(dialer),
            None => Peers::new(dialer, clock.clone(), Arc::new(PeerPromises::new(timing.shared()))),
        };
        let (_, election_max) = timing.election;
        let raft_clock = RaftClock::new(timing.heartbeat, election_max);
        let is_silent = Arc::<AtomicBool>::default();
        let is_voter = Arc::<AtomicBool>::default();
        let announced = storage.announced.clone();
        let disk_stall = storage.disk_stall.clone();
        let append_timeouts = crate::raft::network::AppendTimeouts::default();
        let network = Network {
            append_timeouts: append_timeouts.clone(),
            announced: announced.clone(),
            flush_reports: storage.flush_reports.clone(),
            history: history.clone(),
            peers: peers.clone(),
            snapshots: snapshots.clone(),
            raft_clock: raft_clock.clone(),
            is_silent: is_silent.clone(),
            is_voter: is_voter.clone(),
            membership: machine.membership.clone(),
            log: log.clone(),
            shard,
        };

        // When this node may vote.
        let alone = storage.is_only_voter.clone();
        let silence_end = end_of_earlier_promises(&timing, node_shared.promises_end);
        let has_voted = may_have_voted(&log, shard, doubts);
        let votes_from = if has_voted { silence_end } else { Instant::now() };
        let trust = Arc::new(LogTrust::new(doubts));
        if !doubts.is_trusted() {
            node_shared.recovering().insert(shard);
        }

        // openraft starts with elections disabled.
        let config = Arc::new(raft_config(&timing).map_err(io::Error::other)?);
        let raft = Raft::new(identity.node_id(), config, network, storage, machine);
        let raft = adaptive_timeouts::scope(raft_clock.clone(), raft).await.map_err(io::Error::other)?;
        ignore_leader_contacts(&raft);

        // The handle.
        let region_lease = RegionLease::default();
        let proposer = Proposer::new(
            raft.clone(),
            env.clone(),
            clock.clone(),
            region_lease.clone(),
            identity.clone(),
            freshness.clone(),
        );
        let leadership = Leadership {
            raft: raft.clone(),
            peers: peers.clone(),
            raft_clock,
            timing: timing.clone(),
            is_silent,
            is_voter,
            announced,
            append_timeouts,
            region_lease,
        };
        let probe = Arc::new(Mutex::new(Probe { pace: timing.shared(), ..Probe::default() }));
        let this = Self {
            raft: raft.clone(),
            env,
            identity,
            trust,
            history,
            publisher: Publisher::new(peers.clone()),
            peers,
            clock,
            timing,
            log,
            events,
            probe,
            snapshot_phase: Arc::default(),
            search_inbox: Default::default(),
            witness_metadata: Arc::default(),
            host_state: Arc::default(),
            shipping: Arc::default(),
            digests: Arc::default(),
            start_progress: Arc::default(),
            snapshots: snapshots.clone(),
            proposer,
            freshness,
            leadership,
            doubts,
            keyring,
            node_shared,
            shutdown: Shutdown::default(),
            runtime: tokio::runtime::Handle::current(),
        };

        // Only a node that cannot have promised a lease to another campaigns at once. `control_elections`
        // enables the elections of all others.
        this.update_members(&alone);
        let is_free = !has_voted || (doubts.is_trusted() && alone.load(Ordering::Relaxed));
        raft.runtime_config().elect(is_free && bootstrap_from.is_none() && this.may_campaign());
        this.spawn_tasks(alone.clone(), votes_from, bootstrap_from);

        let server = this.rpc_server(handler, disk_stall, votes_from, alone);
        Ok((this, ReplicaFeed { events: receiver, snapshot, snapshots }, Arc::new(server)))
    }

    /// Starts the background tasks of a shard. `alone` tracks whether this node is the only voter.
    fn spawn_tasks(&self, alone: Arc<AtomicBool>, votes_from: Instant, bootstrap_from: Option<Self>) {
        tokio::spawn(self.clone().watch(alone).instrument(self.span()));
        tokio::spawn(self.leadership.clone().run_heartbeats().instrument(self.span()));
        let elections = self.clone().control_elections(votes_from, self.trust.clone(), bootstrap_from);
        tokio::spawn(elections.instrument(self.span()));

        // These concern the whole data directory.
        if self.shard() == ShardId(0) {
            tokio::spawn(self.clone().stop_if_copy());
            tokio::spawn(self.clone().compare_histories());
        }
        tokio::spawn(self.clone().compare_digests());
    }

    /// The RPC server that shares its state with this handle.
    fn rpc_server(
        &self,
        handler: Arc<dyn ClusterHandler>,
        disk_stall: Arc<DiskStall>,
        votes_from: Instant,
        is_only_voter: Arc<AtomicBool>,
    ) -> RpcServer {
        RpcServer {
            disk_stall,
            raft: self.raft.clone(),
            log: self.log.clone(),
            shard: self.shard(),
            identity: self.identity.clone(),
            keyring: self.keyring.clone(),
            limiter: self.node_shared.limiter.clone(),
            peers: self.peers.clone(),
            snapshots: self.snapshots.clone(),
            proposer: self.proposer.clone(),
            clock: self.clock.clone(),
            handler,
            leadership: self.leadership.clone(),
            votes_from,
            trust: self.trust.clone(),
            history: self.history.clone(),
            is_only_voter,
            probe: self.probe.clone(),
            snapshot_phase: self.snapshot_phase.clone(),
            search_inbox: self.search_inbox.clone(),
            witness_metadata: self.witness_metadata.clone(),
            host_state: self.host_state.clone(),
            shipping: self.shipping.clone(),
            digests: self.digests.clone(),
            events: self.events.tx.clone(),
            inbox: Inbox::new(self.events.tx.clone(), self.peers.subscriber_counts().clone()),
            refused: Mutex::default(),
            shutdown: self.shutdown.clone(),
            disk_space: self.node_shared.disk_space.clone(),
            shards: self.node_shared.shards.clone(),
        }
    }
}

/// Tells `identity` the starts of members that the snapshot and the log record, which handshakes must know
/// before those entries are applied. `covered` is the last index of the snapshot. Blocks.
fn load_stored_starts(
    identity: &Identity,
    snapshots: &SnapshotStore,
    file: Option<&SnapshotFile>,
    log: &Log,
    covered: u64,
) -> io::Result<()> {
    inject!(StartsKnownOnceApplied => return Ok(()));
    identity.set_stored_starts(start_records::on_disk(snapshots, file, log, covered)?);
    Ok(())
}

/// Lets handshakes report the last index and the term of a shard, whose snapshot ends at `covered`.
fn report_position(identity: &Identity, log: Log, shard: ShardId, covered: u64) {
    identity.set_position(move || {
        // A snapshot is acknowledged before the log is reset to its index.
        let last = log.state(shard).last.map_or(0, |(index, _)| index).max(covered);
        let vote = log.vote(shard).and_then(|bytes| decode_vote(&bytes).ok());
        (last, vote.map_or(0, |vote| vote.leader_id.term))
    });
}

/// When every lease has expired that a voter may have promised before its restart (R3). `stored_end` covers
/// earlier runs with longer timeouts.
fn end_of_earlier_promises(timing: &Timing, stored_end: Option<Instant>) -> Instant {
    let end = Instant::now() + timing.silence_after_restart();
    inject!(RestartShortensPromise => return end);
    stored_end.map_or(end, |stored_end| end.max(stored_end))
}

/// Whether an earlier run may have voted in a shard, and so have promised a lease. A suspect log may have
/// lost the vote.
fn may_have_voted(log: &Log, shard: ShardId, doubts: LogDoubts) -> bool {
    inject!(VoteAfterRestart => return !doubts.is_trusted());
    log.vote(shard).is_some() || !doubts.is_trusted()
}

/// Keeps the server metrics from waking their readers for each message of the leader, whose time they
/// contain.
fn ignore_leader_contacts(raft: &Raft) {
    let metrics = raft.server_metrics();
    let mut announced = metrics.borrow_watched().clone();
    metrics.announce_only_if(move |current| {
        announced.last_leader_contact = current.last_leader_contact;
        let has_changed = announced != *current;
        if has_changed {
            announced = current.clone();
        }
        has_changed
    });
}

fn raft_config(timing: &Timing) -> Result<openraft::Config, String> {
    let (election_min, election_max) = timing.election;
    let config = openraft::Config {
        cluster_name: "quorate".to_owned(),
        heartbeat_interval: timing.heartbeat.as_millis() as u64,
        election_timeout_min: election_min.as_millis() as u64,
        election_timeout_max: election_max.as_millis() as u64,
        // One hour. openraft's default would abort every transfer of more than 200 ms.
        install_snapshot_timeout: 3_600_000,
        max_payload_entries: 1024,
        // A slow apply must not block Raft itself (R20).
        state_machine_channel_size: Some(1 << 20),
        replication_lag_threshold: u64::MAX / 2,
        // The replica schedules snapshots and log compaction by bytes, because entries are batches of very
        // different sizes.
        snapshot_policy: openraft::SnapshotPolicy::Never,
        max_in_snapshot_log_to_keep: u64::MAX / 2,
        // A recovering voter may return with a shorter log. The handshake refuses every other follower that
        // does (R143).
        allow_log_reversion: Some(true),
        enable_pre_vote: Some(true),
        // openraft would campaign as soon as it starts, before this node has decided whether it may (R3, R6).
        enable_elect: false,
        // `heartbeat.rs` triggers the heartbeats of all shards together.
        enable_tick: false,
        // Unsafe with an in-memory state machine. A restarted voter has to wait out the leader lease anyway
        // (R3).
        enable_leader_restore: Some(false),
        ..openraft::Config::default()
    };
    config.validate().map_err(|e| e.to_string())
}
