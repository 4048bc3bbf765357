//! The Raft side of a replica: starts openraft and the cluster bus, and offers proposals, read indexes and membership changes.
//!
//! Everything here is `Send`, unlike [`crate::replica::Replica`]. So another thread can run these tasks while the replica executes a
//! command that takes seconds, and heartbeats and votes are not delayed (R20).

use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::path::PathBuf;
use std::sync::atomic::{AtomicBool, AtomicU16, Ordering};
use std::sync::{Arc, Mutex};
use std::time::Duration;

use bytes::Bytes;
use openraft::async_runtime::watch::WatchReceiver;
use openraft::errors::{ClientWriteError, InitializeError, RaftError};
use openraft::{RaftMetrics, ServerState};
use quorate_env::net::BoxFuture;
use quorate_env::{Env, Instant, Listener, clock};
use quorate_inject::{Bug, is_injected};
use quorate_keyspace::batch::{self, BatchBuilder, Header};
use quorate_keyspace::level;
use quorate_log::{Log, ShardId};
use tokio::sync::mpsc;
use tracing::Instrument;

use super::Raft;
use super::divergence::DigestHistory;
use super::forwarder::Forwarder;
use super::large_writes::LargeWrites;
use super::leader_lease::Leadership;
use super::log_storage::LogStorage;
use super::network::Network;
use super::publish_inbox::Inbox;
use super::read_readiness::ReadFreshness;
use super::recovering_voter::LogTrust;
use super::regions::RegionLease;
use super::rpc_server::{RpcServer, ShardServers, serve};
use super::shard_hosts::HostState;
use super::state_machine::{Event, EventSender, StateMachine};
use super::witness::WitnessMetadata;
use crate::clock::Clock;
use crate::codec::decode_vote;
use crate::disk_space::{self, DiskSpace, LocalDiskSpace};
use crate::identity::secret::Secret;
use crate::identity::{Identity, start_records};
use crate::runtime::adaptive_timeouts::{self, RaftClock};
use crate::runtime::seed;
use crate::snapshot::{SnapshotFile, SnapshotStore};
use crate::timing::{SharedTiming, Timing};
use crate::transport::connection_limit::ConnectionLimiter;
use crate::transport::messages::{Admin, JoinRequest, LogDoubts, Probe, ReadIndex, Request, Response};
use crate::transport::regions::{RegionRequest, RegionResponse};
use crate::transport::{ClusterSubscribers, Denied, Dialer, Keyring, Message, Peers, Publisher, Shutdown};
use crate::types::responder::Responder;
use crate::types::{Batch, Member, NodeId, Role, SnapshotMeta, TypeConfig};

/// Timeout of the first request that a started node sends to each member.
const ANNOUNCE_TIMEOUT: Duration = Duration::from_millis(500);
/// Timeout of a read index request. The leader may have to contact a majority first.
const READ_INDEX_TIMEOUT: Duration = Duration::from_secs(1);
/// Timeout of a status probe.
const PROBE_TIMEOUT: Duration = Duration::from_millis(500);
/// The initial and the maximum backoff between attempts of that first request.
const ANNOUNCE_BACKOFF: (Duration, Duration) = (Duration::from_millis(20), Duration::from_millis(500));

/// How long shutdown waits for incoming connections to close.
const CLOSE_TIMEOUT: Duration = Duration::from_millis(100);

/// The outcome of a join or admin request to the leader.
#[derive(Debug, Clone)]
pub enum Outcome {
    /// The node is now a member.
    Joined {
        /// The node ID.
        id: NodeId,
        /// The cluster ID.
        cluster: u64,
    },
    /// Success, with a message for the operator.
    Done(String),
    /// This node is not the leader. Names the leader if it is known.
    NotLeader(Option<(NodeId, Member)>),
    /// The request failed, but may succeed later. The text gives the cause and the remedy.
    Failed(String),
    /// The request can never succeed as it is. The text says what to change.
    Refused(String),
}

impl Outcome {
    pub(crate) fn into_response(self) -> Response {
        match self {
            Self::Joined { id, cluster } => Response::Joined { id, cluster },
            Self::Done(text) => Response::Done(text),
            Self::NotLeader(leader) => Response::NotLeader(leader),
            Self::Failed(why) => Response::Failed(why),
            Self::Refused(why) => Response::Refused(why),
        }
    }

    fn from_response(response: Response) -> Self {
        match response {
            Response::Joined { id, cluster } => Self::Joined { id, cluster },
            Response::Done(text) => Self::Done(text),
            Response::NotLeader(leader) => Self::NotLeader(leader),
            Response::Failed(why) => Self::Failed(why),
            Response::Refused(why) => Self::Refused(why),
            other => Self::Failed(format!("an answer that does not fit: {other:?}")),
        }
    }
}

/// Handles the requests that concern the cluster as a whole. `quorate_cluster` implements it.
pub trait ClusterHandler: Send + Sync {
    /// Handles a node's request to join. `newest` is the highest cluster version that it supports.
    fn join(&self, id: NodeId, member: Member, pace: SharedTiming, newest: u16) -> BoxFuture<'_, Outcome>;
    /// Handles an operator's request.
    fn admin(&self, request: Admin) -> BoxFuture<'_, Outcome>;
    /// Handles a request about regions.
    fn region(&self, request: RegionRequest) -> BoxFuture<'_, RegionResponse>;
    /// Whether this node is willing to take over the leadership of a shard other than shard 0.
    fn would_lead(&self) -> bool;
    /// Samples of the keys that this node's clients used recently.
    fn hot_key_samples(&self) -> Vec<crate::transport::messages::HotKeySample>;
    /// Answers a query from the console of another node.
    fn monitor(&self, query: &str) -> Option<String>;
}

/// Proposes batches on the leader.
#[derive(Clone)]
pub(crate) struct Proposer {
    raft: Raft,
    pub(crate) env: Env,
    clock: Arc<Clock>,
    /// Whether this node is over `maxmemory`. The replica sets it while it leads.
    pub(crate) memory_short: Arc<AtomicBool>,
    /// Whether there are fewer other voters than writes require. The replica sets it.
    pub(crate) few_replicas: Arc<AtomicBool>,
    /// The cluster version at the replica's applied index.
    pub(crate) level: Arc<AtomicU16>,
    /// Keeps this node's own proposals in order.
    order_lock: Arc<tokio::sync::Mutex<()>>,
    region_lease: RegionLease,
    identity: Arc<Identity>,
}

impl Proposer {
    /// Rejects a peer that does not support the cluster version in force.
    pub(crate) fn check_max_level(&self, newest: u16) -> Result<(), String> {
        let level = self.level.load(Ordering::Relaxed);
        if newest >= level {
            return Ok(());
        }
        Err(format!(
            "this cluster is at level {level}, and the version of the caller knows only levels up to {newest}: start it with a \
             version that the other nodes have. Nothing in its folder has changed"
        ))
    }

    /// Proposes a batch that already carries the leader's timestamp and seed. Calls `on_refused` if the batch was rejected before the
    /// append, in which case it is certainly not applied.
    async fn propose(&self, batch: Bytes, on_refused: impl FnOnce() + Send + 'static) {
        let mut batch = Batch::new(batch);
        batch.compute_checksum().await;
        let floor = self.identity.proposal_floor();
        let predates_fork = floor > 0 && self.raft.metrics().borrow_watched().current_term < floor;
        if predates_fork || !self.region_lease.is_valid() {
            return on_refused();
        }
        let responder = Responder::new(move |result| {
            if let Err(ClientWriteError::ForwardToLeader(_)) = result {
                on_refused();
            }
        });
        // An error means that the node is stopping. The next leader's log decides the outcome of the batch.
        let _ = self.raft.client_write_ff(batch, Some(responder)).await;
    }

    /// Timestamps and proposes a batch that a gateway node has forwarded.
    pub(crate) async fn forward(&self, mut batch: Message, on_refused: impl FnOnce() + Send + 'static) {
        let Ok(mut header) = batch::parse_header(&batch.bytes) else {
            return tracing::warn!("a forwarded batch is malformed");
        };
        header.semantics = self.level.load(Ordering::Relaxed);
        header.time_ms = self.clock.now_ms();
        header.seed = self.env.random.next_u64();
        header.memory_short = self.memory_short.load(Ordering::Relaxed);
        header.few_replicas = self.few_replicas.load(Ordering::Relaxed);
        batch::patch_header(&mut batch.bytes, &header);
        self.propose(batch.freeze(), on_refused).await;
    }
}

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
    /// Why the log may lack acknowledged entries. With any doubt the node starts as a recovering voter: it neither votes nor campaigns
    /// until it has caught up with a leader, or until the longest log among all voters must win (R6, R8).
    pub doubts: LogDoubts,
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

/// State that all shards of a node share.
#[derive(Clone, Default)]
struct NodeShared {
    clock: Option<Arc<Clock>>,
    /// The peers of shard 0.
    peers: Option<Peers>,
    limiter: Arc<ConnectionLimiter>,
    disk_space: Arc<LocalDiskSpace>,
    shards: ShardServers,
    /// The shards that are still recovering. The log is marked as trusted when there are none (R49).
    recovering: Arc<Mutex<BTreeSet<ShardId>>>,
}

/// What the Raft side hands to a new replica: the event channel and the snapshot to load.
pub struct ReplicaFeed {
    pub(crate) events: mpsc::UnboundedReceiver<Event>,
    pub(crate) snapshot: Option<(SnapshotMeta, SnapshotFile)>,
    pub(crate) snapshots: SnapshotStore,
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
    pub(crate) witness_metadata: Arc<WitnessMetadata>,
    pub(crate) host_state: Arc<HostState>,
    pub(crate) snapshots: SnapshotStore,
    pub(crate) proposer: Proposer,
    pub(crate) freshness: Arc<ReadFreshness>,
    pub(crate) leadership: Leadership,
    pub(crate) digests: Arc<DigestHistory>,
    pub(super) trust: Arc<LogTrust>,
    doubts: LogDoubts,
    keyring: Keyring,
    node_shared: NodeShared,
    shutdown: Shutdown,
    pub(crate) runtime: tokio::runtime::Handle,
}

/// The error of a membership change that was not started. Retry on the new leader, or on this node a moment later.
pub const NOT_LEADING: &str = "this node does not lead, or has not heard from a majority for a moment";

fn refusal(error: RaftError<TypeConfig, ClientWriteError<TypeConfig>>) -> String {
    match error {
        RaftError::APIError(ClientWriteError::ForwardToLeader(_)) => NOT_LEADING.to_owned(),
        error => error.to_string(),
    }
}

/// The Raft state of a shard, as this node sees it.
#[derive(Debug, Clone, Default, serde::Serialize, serde::Deserialize)]
pub struct RaftView {
    /// The current term.
    pub term: u64,
    /// The leader, if known.
    pub leader: Option<NodeId>,
    /// Whether this node is the leader.
    pub is_leader: bool,
    /// The voters.
    pub voters: Vec<NodeId>,
    /// All members.
    pub members: BTreeMap<NodeId, Member>,
    /// On the leader: each member's match index, the last entry that it has stored durably.
    pub matched: BTreeMap<NodeId, u64>,
    /// The last log index.
    pub last: u64,
    /// The commit index, as far as this node knows.
    pub committed: u64,
    /// Whether the membership is a joint configuration.
    pub joint: bool,
    /// The last index removed by log compaction.
    pub purged: u64,
    /// On the leader: milliseconds since a majority last responded.
    pub quorum_ms: Option<u64>,
}

impl RaftView {
    /// Whether a member is a witness.
    #[must_use]
    pub fn is_witness(&self, id: NodeId) -> bool {
        self.members.get(&id).is_some_and(|member| member.role == Role::Witness)
    }

    /// Whether a member belongs to the standby region: all voters are in another one.
    #[must_use]
    pub fn is_standby(&self, id: NodeId) -> bool {
        let region_of = |id: &NodeId| self.members.get(id).map_or("", |member| &member.region);
        let region = region_of(&id);
        !region.is_empty()
            && self.voters.iter().map(region_of).all(|other| !other.is_empty() && other != region)
    }
}

impl Consensus {
    /// Starts Raft for shard 0, and the RPC server, on the current runtime.
    pub fn start(
        start: RaftArgs,
        handler: Arc<dyn ClusterHandler>,
    ) -> BoxFuture<'static, io::Result<(Self, ReplicaFeed)>> {
        Box::pin(async move {
            let RaftArgs { env, dir, log, identity, secret, timing, bus, doubts } = start;
            seed::install(env.random.clone());
            let (shard, node_shared) = (ShardId(0), NodeShared::default());
            if !doubts.is_trusted() {
                // The other shards are opened later, and start as recovering too.
                node_shared.recovering.lock().expect("not poisoned").extend(log.shards());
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

    /// Starts Raft for another shard, with snapshots in `dir`. `founders` is the shard's encoded initial membership.
    pub fn start_shard<'a>(
        &'a self,
        shard: ShardId,
        dir: PathBuf,
        founders: &'a [u8],
        handler: Arc<dyn ClusterHandler>,
    ) -> BoxFuture<'a, io::Result<(Self, ReplicaFeed)>> {
        Box::pin(async move {
            let is_new = self.bootstrap_log(shard, founders).await?
                && self.log.vote(shard).is_none()
                && !self.doubts.discarded
                && !self.node_shared.recovering.lock().expect("not poisoned").contains(&shard);
            let doubts = if is_new { LogDoubts::default() } else { self.doubts };
            let node_shared = NodeShared {
                clock: Some(self.clock.clone()),
                peers: Some(self.peers.clone()),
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
                doubts: LogDoubts { distrusted: self.identity.was_distrusted(), ..doubts },
                node_shared,
                bootstrap_from: is_new.then(|| self.clone()),
            };
            let (this, feed, server) = Self::start_group(begin, handler).await?;
            this.node_shared.shards.open(server);
            Ok((this, feed))
        })
    }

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
        let snapshots = SnapshotStore::open(&env, dir, log.clone())?;
        // Fail here if a snapshot is missing. openraft would request a new one and wait for ever, because no replica runs yet.
        let snapshot = snapshots.newest_with_log(shard)?;
        let (events, receiver) = EventSender::new(env.memory.clone());
        let machine =
            StateMachine::new(events.clone(), snapshots.clone(), snapshot.as_ref().map(|s| s.0.clone()));
        let position = log.clone();
        // A snapshot is acknowledged before the log is reset to its index.
        let covered = snapshot.as_ref().and_then(|(meta, _)| meta.last_log_id).map_or(0, |id| id.index);
        if identity.is_shard_zero() && !is_injected(Bug::StartsKnownOnceApplied) {
            let file = snapshot.as_ref().map(|(_, file)| file);
            identity.set_stored_starts(start_records::on_disk(&snapshots, file, &log, covered)?);
        }
        identity.set_position(move || {
            let last = position.state(shard).last.map_or(0, |(index, _)| index).max(covered);
            let vote = position.vote(shard).and_then(|bytes| decode_vote(&bytes).ok());
            (last, vote.map_or(0, |vote| vote.leader_id.term))
        });
        let clock = node_shared.clock.clone().unwrap_or_else(|| Arc::new(Clock::new(timing.clock_step_max)));
        let dialer = Dialer { env: env.clone(), identity: identity.clone(), keyring: keyring.clone() };
        let peers = match &node_shared.peers {
            Some(first) => first.of_shard(dialer),
            None => Peers::new(dialer, clock.clone()),
        };
        let raft_clock = RaftClock::new(timing.heartbeat, timing.election.1);
        let is_silent = Arc::<AtomicBool>::default();
        let network = Network {
            peers: peers.clone(),
            snapshots: snapshots.clone(),
            raft_clock: raft_clock.clone(),
            is_silent: is_silent.clone(),
            membership: machine.membership.clone(),
            log: log.clone(),
            shard,
        };
        let storage =
            LogStorage { integrity: identity.integrity().clone(), ..LogStorage::new(log.clone(), shard) };
        let alone = storage.is_only_voter.clone();
        // A restarted voter has forgotten its lease promise to the leader, so it waits until any lease has expired (R3).
        let silence = timing.election.1.mul_f64(1.0 + timing.drift);
        let forgets_promise = is_injected(Bug::VoteAfterRestart);
        let has_voted = (log.vote(shard).is_some() && !forgets_promise) || !doubts.is_trusted();
        let votes_from = Instant::now() + if has_voted { silence } else { Duration::ZERO };
        let trust = Arc::new(LogTrust::new(doubts));
        if !doubts.is_trusted() {
            node_shared.recovering.lock().expect("not poisoned").insert(shard);
        }
        let config = Arc::new(raft_config(&timing).map_err(io::Error::other)?);
        let raft = Raft::new(identity.node_id(), config, network, storage, machine);
        let raft = adaptive_timeouts::scope(raft_clock.clone(), raft).await.map_err(io::Error::other)?;
        let region_lease = RegionLease::default();
        let proposer = Proposer {
            raft: raft.clone(),
            env: env.clone(),
            clock: clock.clone(),
            memory_short: Arc::default(),
            few_replicas: Arc::default(),
            level: Arc::new(level::OLDEST.into()),
            order_lock: Arc::default(),
            region_lease: region_lease.clone(),
            identity: identity.clone(),
        };
        let leadership = Leadership {
            raft: raft.clone(),
            peers: peers.clone(),
            raft_clock,
            timing: timing.clone(),
            is_silent,
            heard_ns: Arc::default(),
            region_lease,
        };
        let probe = Arc::new(Mutex::new(Probe { pace: timing.shared(), ..Probe::default() }));
        let this = Self {
            raft: raft.clone(),
            env: env.clone(),
            identity: identity.clone(),
            trust: trust.clone(),
            publisher: Publisher::new(peers.clone()),
            peers: peers.clone(),
            clock: clock.clone(),
            timing,
            log,
            events,
            probe: probe.clone(),
            witness_metadata: Arc::default(),
            host_state: Arc::default(),
            digests: Arc::default(),
            snapshots: snapshots.clone(),
            proposer: proposer.clone(),
            freshness: Arc::default(),
            leadership: leadership.clone(),
            doubts,
            keyring: keyring.clone(),
            node_shared: node_shared.clone(),
            shutdown: Shutdown::default(),
            runtime: tokio::runtime::Handle::current(),
        };
        this.update_members(&alone);
        let is_free = !has_voted || (doubts.is_trusted() && alone.load(Ordering::Relaxed));
        raft.runtime_config().elect(is_free && bootstrap_from.is_none() && this.may_campaign());
        tokio::spawn(this.clone().watch(alone.clone()).instrument(this.span()));
        if shard == ShardId(0) {
            tokio::spawn(leadership.clone().run_monitor());
        } else {
            tokio::spawn(leadership.clone().run_heartbeats().instrument(this.span()));
        }
        tokio::spawn(
            this.clone().control_elections(votes_from, trust.clone(), bootstrap_from).instrument(this.span()),
        );
        if shard == ShardId(0) {
            tokio::spawn(this.clone().stop_if_copy());
        }
        tokio::spawn(this.clone().compare_digests());
        let server = RpcServer {
            large_writes: LargeWrites::default(),
            raft,
            log: this.log.clone(),
            shard,
            identity,
            keyring,
            limiter: node_shared.limiter,
            peers,
            snapshots: snapshots.clone(),
            proposer,
            clock,
            handler,
            leadership,
            votes_from,
            trust,
            is_only_voter: alone,
            probe,
            witness_metadata: this.witness_metadata.clone(),
            host_state: this.host_state.clone(),
            digests: this.digests.clone(),
            events: this.events.tx.clone(),
            inbox: Inbox::new(this.events.tx.clone(), this.peers.subscriber_counts().clone()),
            refused: Mutex::default(),
            shutdown: this.shutdown.clone(),
            disk_space: node_shared.disk_space,
            shards: node_shared.shards,
        };
        Ok((this, ReplicaFeed { events: receiver, snapshot, snapshots }, Arc::new(server)))
    }

    /// The Pub/Sub subscriber counts of all nodes.
    pub fn subscriber_counts(&self) -> &ClusterSubscribers {
        self.peers.subscriber_counts()
    }

    /// Makes this node the only member of a new cluster. Does nothing if it is already a member.
    pub fn bootstrap(&self, member: Member) -> BoxFuture<'_, io::Result<()>> {
        Box::pin(async move {
            let members = BTreeMap::from([(self.identity.node_id(), member)]);
            match self.raft.initialize(members).await {
                Ok(()) | Err(RaftError::APIError(InitializeError::NotAllowed(_))) => Ok(()),
                Err(e) => Err(io::Error::other(e.to_string())),
            }
        })
    }

    /// Whether this node votes normally. False while its log may lack entries that it acknowledged before a crash (R6, R8).
    #[must_use]
    pub fn trusts_its_log(&self) -> bool {
        self.trust.is_trusted()
    }

    /// Enables elections once no lease promise of an earlier run can be broken (R3), and disables them whenever the log may lack
    /// acknowledged entries (R5, R6, R8). Also contacts every member, so that each can reject this run.
    async fn control_elections(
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
    async fn stop_if_copy(self) {
        let why = self.identity.wait_for_copy_report().await;
        let _ = self.events.tx.send(Event::IsCopy(why));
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
    async fn watch(self, alone: Arc<AtomicBool>) {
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

    fn update_members(&self, alone: &AtomicBool) {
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
        let is_alone = view.voters == [self.identity.node_id()];
        alone.store(is_alone, Ordering::Relaxed);
        // The membership of the other shards follows that of shard 0.
        if self.identity.shard() == ShardId(0) {
            self.log.set_inline_writes(is_alone);
            self.identity.set_members(view.members);
        }
    }

    /// The Raft state as this node sees it. A non-hosting node returns the state that the leader last reported.
    pub fn view(&self) -> RaftView {
        self.host_state.leader_view().unwrap_or_else(|| self.own_view())
    }

    pub(super) fn own_view(&self) -> RaftView {
        let metrics = self.raft.metrics();
        let m = metrics.borrow_watched();
        let membership = m.membership_config.membership();
        let is_leader = m.state == ServerState::Leader;
        RaftView {
            term: m.current_term,
            leader: m.current_leader,
            is_leader,
            voters: membership.voter_ids().collect(),
            members: membership.nodes().map(|(id, n)| (*id, n.clone())).collect(),
            matched: matched(&m),
            last: m.last_log_index.unwrap_or(0),
            committed: m.local_committed.as_ref().map_or(0, |l| l.index),
            joint: membership.get_joint_config().len() > 1,
            purged: m.purged.map_or(0, |l| l.index),
            quorum_ms: m
                .last_quorum_acked
                .filter(|_| is_leader)
                .map(|t| self.leadership.raft_clock.real(t.0).elapsed().as_millis() as u64),
        }
    }

    /// When this node, as leader, last heard from each member and each non-hosting node.
    pub(crate) fn last_contacts(&self) -> BTreeMap<NodeId, Option<Instant>> {
        let metrics = self.raft.metrics();
        let m = metrics.borrow_watched();
        let me = self.identity.node_id();
        let heard = |id| {
            m.heartbeat
                .as_ref()
                .and_then(|all| all.get(&id).cloned().flatten())
                .map(|at| self.leadership.raft_clock.real(at.0))
        };
        let members = m.membership_config.membership().nodes();
        let members = members.map(|(id, _)| (*id, if *id == me { Some(Instant::now()) } else { heard(*id) }));
        let others = if self.identity.is_shard_zero() { Vec::new() } else { self.peers.all() };
        others
            .into_iter()
            .map(|id| (id, self.host_state.last_non_hosting_contact(id)))
            .chain(members)
            .collect()
    }

    /// Whether this node, as leader, has heard from a member within the given time.
    #[must_use]
    pub fn has_heard(&self, id: NodeId, within: Duration) -> bool {
        self.last_contacts().get(&id).copied().flatten().is_some_and(|at| at.elapsed() <= within)
    }

    /// Proposes batches on this node, which must be the leader. A rejection comes back as an event.
    pub(crate) fn propose(&self, batches: Vec<Bytes>) -> impl Future<Output = ()> + use<> {
        let (proposer, events) = (self.proposer.clone(), self.events.tx.clone());
        async move {
            // A batch may wait for space in Raft's queue, and a later batch must not overtake it.
            let _turn = proposer.order_lock.lock().await;
            for batch in batches {
                let header = batch::parse_header(&batch).expect("this node encoded the batch");
                let events = events.clone();
                let on_refused = move || {
                    let _ = events.send(Event::Refused(header));
                };
                proposer.propose(batch, on_refused).await;
            }
        }
    }

    /// The cluster version at this node's applied index.
    #[must_use]
    pub fn level(&self) -> u16 {
        self.proposer.level.load(Ordering::Relaxed)
    }

    /// Rejects a node that does not support the cluster version in force, before it joins or receives an entry that it could not read
    /// (R84).
    pub fn check_max_level(&self, newest: u16) -> Result<(), String> {
        self.proposer.check_max_level(newest)
    }

    /// Proposes, on the leader, the entry that raises the cluster version: an empty batch without a gateway node. A binary that does not
    /// support the version stops before this entry, with its data directory intact (R84). The entry is never retried, because a later
    /// leader must poll the members again.
    pub fn raise_level(&self, level: u16) -> BoxFuture<'_, ()> {
        Box::pin(async move {
            let header = Header {
                semantics: level,
                time_ms: self.clock.now_ms(),
                seed: self.env.random.next_u64(),
                ..Header::default()
            };
            let _turn = self.proposer.order_lock.lock().await;
            self.proposer.propose(BatchBuilder::new().finish(&header).into(), || ()).await;
        })
    }

    /// Starts forwarding batches to the leader.
    pub(crate) fn forwarder(&self, leader: NodeId) -> Forwarder {
        let events = self.events.tx.clone();
        let _in_runtime = self.runtime.enter();
        let on_event = move |event| {
            let _ = events.send(event);
        };
        Forwarder::start(self.peers.clone(), leader, on_event)
    }

    /// Returns the read index for a linearizable read that starts now (R4). The leader uses its leader lease; other nodes send one request
    /// to the leader. Returns `None` if no leader is known or it does not respond in time.
    pub(crate) async fn read_index(&self, leader: Option<NodeId>) -> Option<ReadIndex> {
        let me = self.identity.node_id();
        if is_injected(Bug::ReadAfterLease) && leader == Some(me)
            || is_injected(Bug::FollowerReadWithoutIndex) && leader != Some(me)
        {
            return Some(ReadIndex { index: 0, now_ms: self.clock.now_ms() });
        }
        match leader {
            Some(id) if id == me => {
                let index = self.leadership.read_index().await.ok()?;
                Some(ReadIndex { index, now_ms: self.clock.now_ms() })
            }
            Some(id) => {
                match self.call(id, Request::ReadIndex, self.request_timeout(id, READ_INDEX_TIMEOUT)).await {
                    Ok(Response::ReadIndex(r)) => Some(r),
                    _ => None,
                }
            }
            None => None,
        }
    }

    /// The timeout for a request to a member: `least`, or several round trips if that is longer.
    pub(crate) fn request_timeout(&self, id: NodeId, least: Duration) -> Duration {
        self.peers.round_trip(id).timeout(least)
    }

    /// Sends a request to another member. The connections run on the Raft runtime, whichever thread calls this.
    pub(crate) async fn call(&self, to: NodeId, request: Request, limit: Duration) -> io::Result<Response> {
        self.peers.call(to, request, limit).await
    }

    /// The time since the last completed linearizable read was started, or `None` if none has completed in this run. An idle node issues
    /// such reads itself.
    #[must_use]
    pub fn read_age(&self) -> Option<Duration> {
        self.freshness.age()
    }

    /// Since when this node has been asking for a read index in vain. Unlike [`Self::read_age`], this does not depend on the speed of apply.
    #[must_use]
    pub fn unconfirmed_since(&self) -> Option<Instant> {
        self.freshness.unconfirmed_since()
    }

    /// This node's status, as of a moment ago.
    pub fn own_probe(&self) -> Probe {
        self.probe.lock().expect("not poisoned").clone()
    }

    /// Requests the status of a member.
    pub async fn probe(&self, id: NodeId) -> io::Result<Probe> {
        if id == self.identity.node_id() {
            return Ok(self.probe.lock().expect("not poisoned").clone());
        }
        match self.call(id, Request::Probe, self.request_timeout(id, PROBE_TIMEOUT)).await? {
            Response::Probe(p) => Ok(p),
            other => Err(io::Error::other(format!("an answer that does not fit: {other:?}"))),
        }
    }

    /// The free space on this node's disk as last measured, or `None` if it is unknown.
    #[must_use]
    pub fn disk_space(&self) -> Option<DiskSpace> {
        self.node_shared.disk_space.get()
    }

    /// Records the free space. With `refuses_entries`, this node stops accepting entries from the leader and falls behind.
    pub fn set_disk_space(&self, space: Option<DiskSpace>, refuses_entries: bool) {
        self.node_shared.disk_space.set(space, refuses_entries);
    }

    /// Requests the free space of another member. Returns `None` if it does not report any.
    pub async fn disk_space_of(&self, id: NodeId) -> Option<DiskSpace> {
        if self.identity.max_level_of(id) < disk_space::SINCE_LEVEL {
            return None;
        }
        match self.call(id, Request::DiskSpace, self.request_timeout(id, PROBE_TIMEOUT)).await {
            Ok(Response::DiskSpace(space)) => space,
            _ => None,
        }
    }

    /// Makes another member fsync its log, regardless of `appendfsync`. Returns the last durable index.
    pub async fn sync_on(&self, id: NodeId, limit: Duration) -> io::Result<u64> {
        match self.call(id, Request::Sync, limit).await? {
            Response::Synced(index) => Ok(index),
            other => Err(io::Error::other(format!("an answer that does not fit: {other:?}"))),
        }
    }

    /// Forwards an operator's request to the leader.
    pub async fn admin_on(&self, leader: NodeId, request: Admin) -> Outcome {
        match self.call(leader, Request::Admin(request), Duration::from_secs(30)).await {
            Ok(response) => Outcome::from_response(response),
            Err(e) => Outcome::Failed(format!("the leader (node {leader}) does not answer: {e}; try again")),
        }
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

    /// Reads the cluster secrets from the data directory again. Returns whether a rotation is in progress. Blocks.
    ///
    /// # Errors
    /// If a file is unreadable or was changed out of order. The node keeps the secrets that it has.
    pub fn reload_secrets(&self) -> io::Result<bool> {
        self.keyring.reload(&self.env, &self.identity)
    }

    /// Asks the node at the address `bus` to add this node to its cluster. Used before the node has an ID.
    pub async fn ask_to_join(
        env: &Env,
        identity: &Arc<Identity>,
        secret: &Secret,
        bus: &str,
        id: NodeId,
        member: Member,
        pace: SharedTiming,
    ) -> io::Result<Outcome> {
        let dialer =
            Dialer { env: env.clone(), identity: identity.clone(), keyring: Keyring::new(secret.clone()) };
        let request = Request::Join(JoinRequest { id, member, pace, newest: 0 });
        crate::transport::join_rpc(&dialer, bus, |_| request).await.map(Outcome::from_response)
    }

    /// Adds a learner.
    pub fn add_learner(&self, id: NodeId, member: Member) -> BoxFuture<'_, Result<(), String>> {
        Box::pin(async move { self.raft.add_learner(id, member, false).await.map(drop).map_err(refusal) })
    }

    /// Changes a member's addresses.
    pub fn set_member(&self, id: NodeId, member: Member) -> BoxFuture<'_, Result<(), String>> {
        Box::pin(async move {
            let change = openraft::ChangeMembers::SetNodes(BTreeMap::from([(id, member)]));
            self.raft.change_membership(change, true).await.map(drop).map_err(refusal)
        })
    }

    /// Makes `voters` the voters in one joint consensus change. The other members remain as learners.
    pub fn set_voters(&self, voters: Vec<NodeId>) -> BoxFuture<'_, Result<(), String>> {
        Box::pin(async move {
            let voters: std::collections::BTreeSet<_> = voters.into_iter().collect();
            self.raft.change_membership(voters, true).await.map(drop).map_err(refusal)
        })
    }

    /// Completes a joint configuration that an earlier leader left behind. Nothing else completes it, and no other change can start until
    /// then.
    ///
    /// # Errors
    /// If there is no joint configuration, or this node is not the leader.
    pub async fn finish_change(&self) -> Result<(), String> {
        let joint = {
            let metrics = self.raft.metrics();
            let metrics = metrics.borrow_watched();
            metrics.membership_config.membership().get_joint_config().clone()
        };
        match &joint[..] {
            [_, .., wanted] => self.set_voters(wanted.iter().copied().collect()).await,
            _ => Err("no change of the voters is under way".to_owned()),
        }
    }

    /// Removes a learner.
    pub fn remove_learner(&self, id: NodeId) -> BoxFuture<'_, Result<(), String>> {
        Box::pin(async move {
            let change = openraft::ChangeMembers::RemoveNodes(std::collections::BTreeSet::from([id]));
            self.raft.change_membership(change, false).await.map(drop).map_err(refusal)
        })
    }

    /// Transfers leadership to `to`, and waits for the handover for 2 s, or longer on a slow network.
    pub fn transfer_leadership(&self, to: NodeId) -> BoxFuture<'_, Result<(), String>> {
        Box::pin(async move {
            if let RaftView { is_leader: true, term, .. } = self.own_view() {
                self.trust.resign(term);
            }
            self.raft.trigger().transfer_leader(to).await.map_err(|e| e.to_string())?;
            let end = Instant::now() + self.leadership.raft_clock.stretch(Duration::from_secs(2));
            while Instant::now() < end {
                self.pause(Duration::from_millis(10)).await;
                let view = self.view();
                // A shard other than shard 0 may already have been transferred again. In a switchover, any node of the region will do.
                let is_handed_over = (!self.identity.is_shard_zero()
                    || view.is_standby(self.identity.node_id()))
                    && !view.is_leader
                    && view.leader.is_some();
                if view.leader == Some(to) || is_handed_over {
                    return Ok(());
                }
            }
            Err(format!(
                "node {to} did not take over within 2 s; nothing was lost, this node goes on leading if it can"
            ))
        })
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

    /// Records that this shard has recovered. Once all shards have, the shared log is marked as trusted (R49).
    pub(crate) fn mark_recovered(&self) {
        let mut unsure = self.node_shared.recovering.lock().expect("not poisoned");
        unsure.remove(&self.identity.shard());
        if unsure.is_empty() {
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

/// Each other member's match index, as the leader knows it.
pub(crate) fn matched(metrics: &RaftMetrics<TypeConfig>) -> BTreeMap<NodeId, u64> {
    let known = metrics.replication.iter().flatten();
    known.map(|(id, last)| (*id, last.as_ref().map_or(0, |last| last.index))).collect()
}

fn raft_config(timing: &Timing) -> Result<openraft::Config, String> {
    let config = openraft::Config {
        cluster_name: "quorate".to_owned(),
        heartbeat_interval: timing.heartbeat.as_millis() as u64,
        election_timeout_min: timing.election.0.as_millis() as u64,
        election_timeout_max: timing.election.1.as_millis() as u64,
        install_snapshot_timeout: 3_600_000,
        max_payload_entries: 1024,
        // A slow apply must not block Raft itself (R20).
        state_machine_channel_size: Some(1 << 20),
        replication_lag_threshold: u64::MAX / 2,
        // The replica schedules snapshots and log compaction by bytes, because entries are batches of very different sizes.
        snapshot_policy: openraft::SnapshotPolicy::Never,
        max_in_snapshot_log_to_keep: u64::MAX / 2,
        // A recovering voter may return with a shorter log. The handshake refuses every other follower that does (R143).
        allow_log_reversion: Some(true),
        enable_pre_vote: Some(true),
        // Unsafe with an in-memory state machine. A restarted voter has to wait out the leader lease anyway (R3).
        enable_leader_restore: Some(false),
        ..openraft::Config::default()
    };
    config.validate().map_err(|e| e.to_string())
}
