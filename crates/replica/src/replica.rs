//! The replica: batches client commands, applies committed entries, executes reads and replies.
//!
//! It runs on the thread of the client sessions. Each iteration of its event loop ([`EventLoop::run`])
//! handles everything that is pending, so fixed costs are paid per iteration or per batch, not per command.
//! This file has the API that sessions call.
//!
//! | module | purpose |
//! |---|---|
//! | `options`, `stats` | its limits and callbacks; its counters |
//! | `event_loop` | the event loop |
//! | `sweep` | its periodic work: timeouts, and the upkeep of the disk |
//! | `internal_client` | receives the replies to the node's own commands |
//! | `apply` | applies entries, on several cores where that pays |
//! | `replies` | executes reads, and fails commands that time out |
//! | `inline_reads` | lets a session execute small reads under the leader lease |
//! | `prepared` | replies to pipelines under shared locks |
//! | `shared_keyspace` | lets the I/O threads execute reads |
//! | `events` | delivers Pub/Sub messages, keyspace notifications and invalidations |
//! | `executor` | runs slow work without blocking Raft |
//! | `log_compaction` | writes and installs snapshots, and purges the log |
//! | `log_growth` | measures the work since the last snapshot |
//! | `disk_use` | estimates the size of the next snapshot, and frees space without one |
//! | `snapshot_schedule` | starts snapshots, on one voter at a time |
//! | `scan_priority` | pauses apply while a snapshot or a digest retains too much memory |
//! | `missing_files` | finds deleted and shortened files, and rewrites the control files |
//! | `scrub` | verifies the log and the snapshots on disk, and replaces damaged files |
//! | `retained_log` | repairs a damaged segment that must not be purged |
//! | `backup`, `archive_source` | streams a backup; supplies the snapshot and the log for it |
//! | `full_digest` | computes a digest of all contents |
//! | `comparison` | compares that digest with the other replicas in the background |
//! | `discard` | holds before an entry, and applies it without the requests that the operator discards |
//! | `stall_detection` | reports disk and CPU stalls |
//! | `non_hosting` | serves a shard of which this node has no copy |
//! | `witness` | the replica of a witness |

pub(crate) mod apply;
mod archive_source;
pub(crate) mod backup;
pub(crate) mod comparison;
mod discard;
pub(crate) mod disk_use;
pub(crate) mod event_loop;
pub(crate) mod events;
pub(crate) mod executor;
pub(crate) mod full_digest;
mod inline_reads;
mod internal_client;
mod log_compaction;
mod log_growth;
mod missing_files;
pub(crate) mod non_hosting;
mod options;
pub(crate) mod parallel;
mod prepared;
mod replies;
mod retained_log;
mod scan_priority;
pub(crate) mod scrub;
pub(crate) mod shared_keyspace;
mod snapshot_schedule;
pub(crate) mod stall_detection;
mod stats;
mod sweep;
mod witness;

use std::cell::{Cell, RefCell};
use std::collections::BTreeSet;
use std::io;
use std::rc::Rc;
use std::sync::Arc;
use std::time::Duration;

use futures_util::StreamExt;
use futures_util::stream::FuturesUnordered;
use quorate_env::{Budget, Charge, Instant, MemoryUse, clock, wall_ms};
use quorate_inject::{Bug, is_injected};
use quorate_keyspace::acl::NODE_USER;
use quorate_keyspace::batch::BatchBuilder;
use quorate_keyspace::psync::PsyncSource;
use quorate_keyspace::{BlockedId, DATABASES_DEFAULT, DueCall, Keyspace, UnblockReason};
use tokio::sync::{Notify, mpsc, oneshot};

use crate::changesets::Changesets;
use crate::client::{Client, OrderedCallback};
use crate::conflict_archive::ConflictArchive;
use crate::identity::Identity;
use crate::raft::consensus::{Consensus, ReplicaFeed};
use crate::raft::forwarder::Forwarder;
use crate::raft::witness::WitnessMetadata;
use crate::read::read_index::{OnReadIndex, ReadQueue};
use crate::snapshot::SnapshotStore;
use crate::snapshot::load::load_reporting;
use crate::start_progress::{ProgressReporter, Replay, StartPhase};
use crate::transport::Publication;
use crate::transport::messages::{Probe, ReadIndex};
use crate::types::{NodeId, StoredMembership};
use crate::write::adaptive_batching::BatchPacer;
use crate::write::blocked_clients::BlockedClientTable;
use crate::write::command_buffer::{self, CopyPacer};
use crate::write::encoded_commands::EncodedCommands;
use crate::write::gateways::GatewayMonitor;
use crate::write::maxmemory::{Evictor, RetainedShare};
use crate::write::outbox::{Outbox, Target, bytes_of};
use crate::write::parked::{ParkedCommands, ParkedPipeline};
use crate::write::transaction::{LocalStep, Transaction};
use apply::report_user_changes;
use disk_use::DiskUse;
use events::EventDispatcher;
use executor::on_executor;
use full_digest::Digests;
use internal_client::InternalClient;
use log_compaction::{SnapshotInProgress, check_level, must_be_metadata_only, usage_seed};
use log_growth::LogGrowth;
use non_hosting::{Hosting, NonHosting};
use parallel::CostEstimate;
use replies::ForwardedReplies;
use shared_keyspace::SharedKeyspace;
use stall_detection::StallDetector;
use stats::Latencies;

pub use event_loop::EventLoop;
pub use non_hosting::ShardSize;
pub use options::{EntryId, LiveLimits, Milestone, OnLeader, OnMetadata, OnMilestone, OnUsers, Options};
pub use parallel::Cores;
pub use stats::Stats;

/// Extra capacity for the batch header and the framing of a command.
const BATCH_HEAD_BYTES: usize = 128;

/// One shard's replica on this node. Single-threaded, and cheap to clone.
#[derive(Clone)]
pub struct Replica {
    shared: Rc<Shared>,
}

/// What the clones of a [`Replica`] share. The fields outside `inner` can be used while apply has borrowed
/// it.
struct Shared {
    consensus: Consensus,
    changesets: Changesets,
    conflict_archive: ConflictArchive,
    /// Starts an iteration of the event loop.
    wakeup: Notify,
    /// Delivers read index responses to the event loop.
    read_indexes: mpsc::UnboundedSender<(u64, Option<ReadIndex>)>,
    inner: RefCell<Inner>,
    /// See [`Replica::is_ready`].
    ready: Cell<bool>,
    /// On a witness: the index as of which it has the settings and users. Otherwise `u64::MAX`.
    metadata_index: Cell<u64>,
    /// See [`Replica::set_logs_share_voters`].
    logs_share_voters: Cell<bool>,
    /// The number of calls of [`Replica::read_now`].
    read_now: Cell<u64>,
    /// Blocked commands that sessions have asked to unblock.
    released: RefCell<Vec<(BlockedId, UnblockReason)>>,
}

/// The state that the event loop and the sessions change.
pub(crate) struct Inner {
    pub(crate) keyspace: SharedKeyspace,
    pub(crate) digests: Digests,
    digest_history: Arc<crate::raft::divergence::DigestHistory>,
    progress: Arc<crate::progress::ApplyProgress>,
    forwarded_replies: ForwardedReplies,
    /// The recent cost of entries and of reads, on a node with several cores.
    apply_cost: CostEstimate,
    read_cost: CostEstimate,
    shard: u32,
    options: Options,
    is_witness: bool,
    witness_metadata: Arc<WitnessMetadata>,
    /// Set while this node does not host the shard.
    non_hosting: Option<Box<NonHosting>>,
    hosting: Hosting,
    outbox: Outbox,
    blocked: BlockedClientTable,
    parked: ParkedCommands,
    write_timeout: Duration,
    evictor: Evictor,
    /// The applied index at the last check for expired keys.
    reclaimed_at: u64,
    gateways: GatewayMonitor,
    reads: ReadQueue,
    /// The memory of pending writes and reads, charged to the node's budget.
    queued: Charge,
    /// The leader that gets the batches and the read index requests.
    target: Target,
    /// The leader according to this node's own Raft instance. A non-hosting node ignores it.
    elected: Target,
    /// The connection to the leader, if that is another node.
    forwarder: Option<Forwarder>,
    /// Whether the forwarder is connected to the leader.
    is_forwarder_connected: bool,
    /// The term of the last applied entry.
    applied_term: u64,
    identity: Arc<Identity>,
    membership: StoredMembership,
    snapshot_in_progress: Option<SnapshotInProgress>,
    /// The number of snapshots that are written but not durable yet.
    syncing: u64,
    snapshots: SnapshotStore,
    changesets: Changesets,
    conflict_archive: ConflictArchive,
    growth: LogGrowth,
    disk_use: DiskUse,
    /// Set until the entries that the log had at the start are applied.
    replay: Option<Replay>,
    /// The follower that holds back log compaction on this leader, and the bytes kept for it.
    log_kept: Option<(NodeId, u64)>,
    /// The start records that this node has proposed: term, node ID, start count and nonce.
    starts_proposed: BTreeSet<(u64, u64, u64, u64)>,
    next_sweep: Instant,
    stall_detector: StallDetector,
    dispatcher: EventDispatcher,
    /// The change count of the replicated settings when they were last reported.
    metadata_seen: Option<u64>,
    /// The change count of the users when they were last reported.
    users_seen: Option<u64>,
    /// Both change counts when the metadata for witnesses and non-hosting nodes was last updated.
    shared_metadata_seen: Option<(u64, u64)>,
    /// The write count when the batch pacer was last updated.
    writes_seen: u64,
    stats: Stats,
    /// When this replica was created, in Unix milliseconds.
    started_ms: u64,
    /// The last term in which this node has applied an entry as the leader.
    led_term: Option<u64>,
    /// The latest timestamp in the log from before `started_ms`.
    time_before_start: u64,
    latencies: Latencies,
    last_snapshot_ms: u64,
    snapshot_times: log_compaction::SnapshotTimes,
    /// The keyspace's write count at the last snapshot.
    saved_version: u64,
}

/// The state with which a replica starts, before it applies its log.
struct StartState {
    keyspace: Keyspace,
    membership: StoredMembership,
    growth: LogGrowth,
}

impl StartState {
    /// Loads the startup snapshot. Without one, the state is empty.
    fn load(consensus: &Consensus, feed: &ReplicaFeed) -> io::Result<Self> {
        let Some((meta, file)) = &feed.snapshot else {
            let mut keyspace = Keyspace::new(DATABASES_DEFAULT);
            if consensus.identity.is_witness() {
                keyspace.install_metadata(keyspace.shard_metadata());
            }
            return Ok(Self {
                keyspace,
                membership: StoredMembership::default(),
                growth: LogGrowth::default(),
            });
        };

        tracing::info!(bytes = file.bytes, "loading the snapshot");
        let mut progress =
            ProgressReporter::new(consensus.start_progress.clone(), StartPhase::Snapshot, file.bytes);
        let began = Instant::now();
        let report = |bytes| _ = progress.advance(bytes, began.elapsed());
        let reader = feed.snapshots.reader(file)?;
        let keyspace = load_reporting(reader, must_be_metadata_only(&consensus.identity), report)?;
        check_level(&keyspace, &consensus.identity)?;

        let covered = meta.last_log_id.as_ref().map_or(0, |id| id.index);
        let growth = LogGrowth::after_snapshot(covered, file.bytes);
        Ok(Self { keyspace, membership: meta.last_membership.clone(), growth })
    }
}

impl Inner {
    fn new(consensus: &Consensus, start: StartState, snapshots: SnapshotStore, options: Options) -> Self {
        let StartState { keyspace, membership, growth } = start;
        let saved_version = keyspace.version();
        let time_before_start = keyspace.time_ms();
        let outbox =
            Outbox::new(consensus.identity.node_id(), consensus.identity.start(), options.pending_bytes_max);
        let last = consensus.log.state(consensus.shard()).last.map_or(0, |(index, _)| index);

        let mut inner = Self {
            replay: Replay::new(consensus.start_progress.clone(), keyspace.index(), last),
            disk_use: DiskUse::new(),
            evictor: Evictor::new(usage_seed(&consensus.identity), options.retained.clone()),
            applied_term: keyspace.term(),
            identity: consensus.identity.clone(),
            changesets: Changesets::open(consensus.env.disk.clone(), consensus.identity.dir(), &keyspace),
            conflict_archive: ConflictArchive::open(
                consensus.env.disk.clone(),
                consensus.identity.dir(),
                &keyspace,
            ),
            keyspace: SharedKeyspace::new(keyspace),
            digests: Digests::default(),
            digest_history: consensus.digests.clone(),
            progress: consensus.apply_progress().clone(),
            forwarded_replies: ForwardedReplies::default(),
            apply_cost: CostEstimate::default(),
            read_cost: CostEstimate::default(),
            is_witness: consensus.identity.is_witness(),
            witness_metadata: consensus.witness_metadata.clone(),
            non_hosting: None,
            hosting: Hosting::new(consensus.env.memory.clone()),
            elected: Target::default(),
            shard: consensus.shard().number(),
            dispatcher: EventDispatcher::new(options.event_sink.clone(), consensus.shard().number() as usize),
            options,
            outbox,
            blocked: BlockedClientTable::default(),
            parked: ParkedCommands::default(),
            write_timeout: consensus.timing.write_timeout,
            gateways: GatewayMonitor::default(),
            reads: ReadQueue::new(consensus.freshness.clone()),
            queued: consensus.env.memory.charge(MemoryUse::Commands),
            target: Target::default(),
            forwarder: None,
            is_forwarder_connected: false,
            membership,
            snapshot_in_progress: None,
            syncing: 0,
            reclaimed_at: 0,
            snapshots,
            growth,
            log_kept: None,
            starts_proposed: BTreeSet::new(),
            next_sweep: Instant::now(),
            stall_detector: StallDetector::new(),
            metadata_seen: None,
            users_seen: None,
            shared_metadata_seen: None,
            writes_seen: 0,
            stats: Stats::default(),
            started_ms: wall_ms(),
            led_term: None,
            time_before_start,
            latencies: Default::default(),
            last_snapshot_ms: consensus.clock().now_ms(),
            snapshot_times: Default::default(),
            saved_version,
        };
        inner.note_snapshot(inner.growth.last_snapshot_bytes);
        inner
    }
}

impl Replica {
    /// Creates the replica and loads the startup snapshot. The caller must then drive [`EventLoop::run`].
    pub fn new(consensus: Consensus, feed: ReplicaFeed, options: Options) -> io::Result<(Self, EventLoop)> {
        let start = StartState::load(&consensus, &feed)?;
        consensus.digests.record_snapshot(&start.keyspace);
        let inner = Inner::new(&consensus, start, feed.snapshots, options);

        let fetches_metadata = inner.is_witness && consensus.identity.is_shard_zero();
        let (answers, answers_rx) = mpsc::unbounded_channel();
        let shared = Shared {
            metadata_index: Cell::new(if fetches_metadata { 0 } else { u64::MAX }),
            logs_share_voters: Cell::new(false),
            consensus,
            changesets: inner.changesets.clone(),
            conflict_archive: inner.conflict_archive.clone(),
            wakeup: Notify::new(),
            read_indexes: answers,
            inner: RefCell::new(inner),
            ready: Cell::new(false),
            read_now: Cell::new(0),
            released: RefCell::default(),
        };
        let this = Self { shared: Rc::new(shared) };
        this.shared.inner.borrow_mut().report_metadata_changes()?;
        this.note_clock(&mut this.shared.inner.borrow_mut());

        let event_loop = EventLoop {
            replica: this.clone(),
            batch_pacer: BatchPacer::default(),
            events: feed.events,
            read_indexes: answers_rx,
            background_due: Instant::now(),
        };
        Ok((this, event_loop))
    }

    /// The Raft side of this replica.
    #[must_use]
    pub fn consensus(&self) -> &Consensus {
        &self.shared.consensus
    }

    /// The changesets that this node retains as part of an active-active region.
    #[must_use]
    pub fn changesets(&self) -> Changesets {
        self.shared.changesets.clone()
    }

    /// The conflicts that have left the list of an active-active region.
    #[must_use]
    pub fn conflict_archive(&self) -> ConflictArchive {
        self.shared.conflict_archive.clone()
    }

    /// The memory budget that all queues of this node share.
    #[must_use]
    pub fn memory(&self) -> &Budget {
        &self.shared.consensus.env.memory
    }

    /// Whether this node believes that it is the leader. Never rely on this for correctness.
    #[must_use]
    pub fn leads(&self) -> bool {
        self.shared.inner.borrow().target.leader == Some(self.shared.consensus.identity.node_id())
    }

    /// Whether the node has applied everything that was committed before it started. Until then it knows
    /// neither the data nor the password, and replies with `LOADING`.
    #[must_use]
    pub fn is_ready(&self) -> bool {
        self.shared.ready.get()
    }

    /// Puts subscriber counts into the entry, for a command that may publish. That command must be the very
    /// next write. Each item is a subscription kind, a name and a count.
    pub fn announce_subscriber_counts(&self, all: &[[Vec<u8>; 3]]) {
        self.shared.inner.borrow_mut().outbox.announce(crate::write::announcement::Announcement::of(all));
    }

    /// Adds a write to the open batch. The client gets its reply when the write is applied or fails.
    pub fn write(&self, client: &Rc<dyn Client>, db: usize, args: &[&[u8]]) {
        let mut inner = self.shared.inner.borrow_mut();
        if let Err(failure) = inner.outbox.write(client.clone(), db, args) {
            inner.refuse(client.clone(), failure);
        }
        self.shared.wakeup.notify_one();
    }

    /// Adds a run of writes and reads to the open batch. Returns false if the caller must submit them one by
    /// one, with [`Self::write`] and [`Self::read_behind_writes`].
    #[must_use]
    pub fn write_encoded(&self, client: &Rc<dyn Client>, commands: &EncodedCommands) -> bool {
        self.shared.wakeup.notify_one();
        self.shared.inner.borrow_mut().outbox.append(client, commands)
    }

    /// Submits a very large write in a batch of its own. It yields to other tasks while it copies the command
    /// (R20).
    pub async fn write_large(&self, client: &Rc<dyn Client>, db: usize, args: &[&[u8]]) {
        let copy = async |batch: &mut BatchBuilder| {
            batch.open_command(client.user(), db, args.len());
            CopyPacer::steps().put_args(batch, args).await;
            Vec::new()
        };
        self.put_large(client, bytes_of(args), copy).await;
    }

    /// Reserves `bytes` in the outbox, lets `copy` fill a new batch, and submits that. If the caller is
    /// cancelled during the copy, the reservation is released.
    async fn put_large(
        &self,
        client: &Rc<dyn Client>,
        bytes: usize,
        copy: impl AsyncFnOnce(&mut BatchBuilder) -> Vec<LocalStep>,
    ) {
        let shared = &self.shared;
        let reserved = shared.inner.borrow_mut().outbox.reserve_large(bytes);
        let reserved = match reserved {
            Ok(bytes) => Reserved { shared, bytes },
            Err(failure) => {
                shared.inner.borrow_mut().refuse(client.clone(), failure);
                return shared.wakeup.notify_one();
            }
        };

        let mut batch = BatchBuilder::with_buffer(Vec::with_capacity(reserved.bytes + BATCH_HEAD_BYTES));
        let locals = copy(&mut batch).await;

        let bytes = reserved.keep();
        shared.inner.borrow_mut().outbox.put_large(client.clone(), batch, locals, bytes);
        shared.wakeup.notify_one();
    }

    /// Submits an internal write, which runs even if the future is dropped. Resolves to the reply in RESP2.
    pub fn write_internal(&self, args: &[&[u8]]) -> impl Future<Output = Vec<u8>> + use<> {
        self.write_internal_by(NODE_USER, args)
    }

    /// Submits an internal write on behalf of an ACL user.
    pub fn write_internal_by(&self, user: u64, args: &[&[u8]]) -> impl Future<Output = Vec<u8>> + use<> {
        let waiter = InternalClient::of_user(user);
        self.write(&(waiter.clone() as Rc<dyn Client>), 0, args);
        waiter.wait_for_reply()
    }

    /// Submits an internal read with the permissions of an ACL user. Resolves to the reply in RESP2.
    pub fn read_internal_by(
        &self,
        user: u64,
        db: usize,
        args: &[&[u8]],
    ) -> impl Future<Output = Vec<u8>> + use<> {
        let waiter = InternalClient::of_user(user);
        self.read(&(waiter.clone() as Rc<dyn Client>), db, args);
        waiter.wait_for_reply()
    }

    /// Executes a read on the local state, without a read index. The caller must know that this is correct,
    /// and that none of the keys expires by `now_ms`.
    pub fn read_now(&self, client: &dyn Client, db: usize, args: &[&[u8]], now_ms: u64) {
        let keyspace = &self.shared.inner.borrow().keyspace;
        let seed = self.seed();
        let read = |now_ms| replies::write_read_reply(keyspace, client, (db, args), now_ms, seed);
        // At the log's own time, a read never needs a later entry.
        if read(now_ms).is_none() {
            read(keyspace.time_ms());
        }

        self.shared.read_now.set(self.shared.read_now.get() + 1);
        client.done(keyspace.index());
    }

    /// Takes the next due job whose command needs a cross-shard transaction.
    pub fn take_due_call(&self) -> Option<DueCall> {
        let keyspace = &mut self.shared.inner.borrow_mut().keyspace;
        // A keyspace with a slot map is not shared.
        keyspace.slot_map()?;
        keyspace.exclusive().take_due_call()
    }

    /// The number of other replicas that have the entry `index` on disk, according to the leader.
    pub async fn replicas_with(&self, index: u64) -> i64 {
        let consensus = &self.shared.consensus;
        let me = consensus.identity.node_id();
        let leader = self.shared.inner.borrow().target.leader;

        let matched = match leader {
            Some(id) if id == me => consensus.view().matched,
            Some(id) => consensus.probe(id).await.map(|p| p.matched).unwrap_or_default(),
            None => return 0,
        };
        matched.iter().filter(|(id, m)| **id != me && **m >= index).count() as i64
    }

    /// Fsyncs this node's log, regardless of `appendfsync`. Returns false if the disk has failed.
    pub async fn sync_log(&self) -> bool {
        let (tx, rx) = oneshot::channel();
        self.shared.consensus.log.sync(Box::new(move |result| drop(tx.send(result))));
        matches!(rx.await, Ok(Ok(())))
    }

    /// Asks the other replicas to fsync their logs, and counts those that have at least `index`. Stops when
    /// `wanted` have, or after `limit`.
    pub async fn replicas_synced(&self, index: u64, wanted: i64, limit: Duration) -> i64 {
        let consensus = &self.shared.consensus;
        let me = consensus.identity.node_id();
        let others: Vec<_> = consensus.view().members.into_keys().filter(|id| *id != me).collect();
        let mut answers: FuturesUnordered<_> =
            others.iter().map(|id| consensus.sync_on(*id, limit)).collect();

        let mut have = 0;
        while have < wanted
            && let Some(answer) = answers.next().await
        {
            have += i64::from(answer.is_ok_and(|upto| upto >= index));
        }
        have
    }

    /// Requests the status of several members concurrently. `None` stands for a member that does not respond.
    pub async fn probe_all(&self, ids: &[u64]) -> Vec<Option<Probe>> {
        let probe = |id: &u64| {
            let (consensus, id) = (self.shared.consensus.clone(), *id);
            tokio::task::spawn_local(async move { consensus.probe(id).await.ok() })
        };
        let tasks: Vec<_> = ids.iter().map(probe).collect();

        let mut probes = Vec::with_capacity(tasks.len());
        for task in tasks {
            probes.push(task.await.ok().flatten());
        }
        probes
    }

    /// Puts everything that `write` submits into one entry.
    pub fn in_one_entry(&self, write: impl FnOnce()) {
        self.shared.inner.borrow_mut().outbox.keep_together(true);
        write();
        self.shared.inner.borrow_mut().outbox.keep_together(false);
    }

    /// Whether the client's next command would directly follow its previous one in the batch. With several
    /// shards, pipelined commands must: if one cannot run, those after it must not run either (R40).
    #[must_use]
    pub fn continues_pipeline(&self, client: u64) -> bool {
        self.shared.inner.borrow().outbox.continues(client)
    }

    /// Resubmits the commands that were pipelined behind a rerouted command.
    pub fn resubmit(&self, rest: ParkedPipeline) {
        if !rest.items.is_empty() {
            self.shared.inner.borrow_mut().resubmit(rest);
            self.shared.wakeup.notify_one();
        }
    }

    /// Adds a transaction to the open batch.
    pub fn transaction(&self, client: &Rc<dyn Client>, transaction: Transaction) {
        let mut inner = self.shared.inner.borrow_mut();
        if let Err(failure) = inner.outbox.transaction(client.clone(), transaction) {
            inner.refuse(client.clone(), failure);
        }
        self.shared.wakeup.notify_one();
    }

    /// Adds a very large transaction. It yields to other tasks while it copies the commands (R20).
    pub async fn transaction_large(&self, client: &Rc<dyn Client>, transaction: Transaction) {
        let bytes = transaction.bytes();
        let copy =
            async |batch: &mut BatchBuilder| transaction.put(batch, client.user(), CopyPacer::steps()).await;
        self.put_large(client, bytes, copy).await;
    }

    /// Unblocks a blocked command soon, unless it is served first. Safe to call from within apply.
    pub fn release(&self, waiter: BlockedId, release: UnblockReason) {
        self.shared.released.borrow_mut().push((waiter, release));
        self.shared.wakeup.notify_one();
    }

    /// Unblocks all blocked clients of this node for shutdown. Waits at most `limit` for their replies.
    pub async fn release_all(&self, limit: Duration) {
        self.shared.inner.borrow_mut().blocked.release_all(UnblockReason::Shutdown);
        self.shared.wakeup.notify_one();
        let until = Instant::now() + limit;
        while self.shared.inner.borrow().blocked.clients() > 0 && Instant::now() < until {
            clock::sleep(Duration::from_millis(2)).await;
        }
    }

    /// Queues a read behind the pending writes of its connection (R1).
    pub fn read_behind_writes(&self, client: &Rc<dyn Client>, db: usize, args: &[&[u8]]) {
        quorate_inject::inject!(ReadOutOfOrder => return self.read(client, db, args));
        self.shared.inner.borrow_mut().outbox.read(client.clone(), db, args);
        self.shared.wakeup.notify_one();
    }

    /// Queues a linearizable read. It executes once this node has applied its read index.
    pub fn read(&self, client: &Rc<dyn Client>, db: usize, args: &[&[u8]]) {
        self.shared.inner.borrow_mut().reads.command(client.clone(), db, args);
        self.shared.wakeup.notify_one();
    }

    /// Queues the linearizable reads of a run without writes, except for its first `skipped` reads.
    pub fn read_encoded(&self, client: &Rc<dyn Client>, commands: &EncodedCommands, skipped: usize) {
        let reads = &mut self.shared.inner.borrow_mut().reads;
        for (db, args) in command_buffer::iter(&commands.reads).skip(skipped) {
            reads.command(client.clone(), db, &args);
        }
        self.shared.wakeup.notify_one();
    }

    /// Queues a payload with one script or transaction as a linearizable read. If it turns out to need the
    /// log, it moves there together with the later reads of its client.
    pub fn read_element(&self, client: &Rc<dyn Client>, payload: Vec<u8>) {
        let mut inner = self.shared.inner.borrow_mut();
        if is_injected(Bug::ReadOnlyRequestIsStale)
            && inner.reads.bytes() == 0
            && inner.execute_element(&**client, &payload, 0).is_some()
        {
            return;
        }

        inner.reads.element(client.clone(), payload);
        self.shared.wakeup.notify_one();
    }

    /// Whether the open batch ends with a command of this client.
    #[must_use]
    pub fn is_last_in_open_batch(&self, client: u64) -> bool {
        self.shared.inner.borrow().outbox.ends_with(client)
    }

    /// Calls `f` with the leader's time when `count` reads that have arrived by now can be executed
    /// linearizably by a [`KeyspaceReader`](crate::KeyspaceReader). Without a quorum, `f` is dropped.
    pub fn after_read_index(&self, count: u64, f: OnReadIndex) {
        self.shared.inner.borrow_mut().reads.elsewhere(count, f);
        self.shared.wakeup.notify_one();
    }

    /// Calls `f` with the keyspace and the applied index, after the pending writes of the connection.
    pub fn local_behind_writes(&self, client: u64, f: OrderedCallback) {
        self.shared.inner.borrow_mut().outbox.local(client, f);
        self.shared.wakeup.notify_one();
    }

    /// Calls `f` with the keyspace and the applied index, ordered like a linearizable read of `client`. Pass
    /// 0 for no client.
    pub fn local(&self, client: u64, f: OrderedCallback) {
        self.shared.inner.borrow_mut().reads.local(client, f);
        self.shared.wakeup.notify_one();
    }

    /// Calls `f` with the locally applied state. That is never older than anything this node's clients have
    /// written or read (session reads). Used for READONLY connections and for metadata.
    pub fn with_keyspace<R>(&self, f: impl FnOnce(&Keyspace) -> R) -> R {
        f(&self.shared.inner.borrow().keyspace)
    }

    /// The applied index. `None` within an [`OrderedCallback`] of this replica, which gets the index as an
    /// argument.
    #[must_use]
    pub fn try_index(&self) -> Option<u64> {
        self.shared.inner.try_borrow().ok().map(|inner| inner.keyspace.index())
    }

    /// Call regularly while other logs are available. If this log makes no progress, messages from other
    /// nodes stop waiting for it (R41).
    pub fn skip_if_stalled(&self) {
        let inner = &mut *self.shared.inner.borrow_mut();
        inner.dispatcher.skip_if_stalled(inner.keyspace.index());
    }

    /// Whether subscribers have received a message that is ahead of this replica. Its reads then need a read
    /// index.
    #[must_use]
    pub fn lags_behind_messages(&self) -> bool {
        let inner = self.shared.inner.borrow();
        inner.dispatcher.lags_behind_messages(inner.keyspace.index())
    }

    /// Calls `f`, which may be slow, with the locally applied state on the executor.
    pub async fn with_keyspace_on_executor<R: 'static>(&self, f: impl FnOnce(&Keyspace) -> R + 'static) -> R {
        let this = self.clone();
        self.on_executor(move || this.with_keyspace(f)).await
    }

    /// Opens a read view of a past moment, or of the locally applied log time.
    ///
    /// # Errors
    /// As [`Keyspace::open_view`].
    pub async fn open_view(
        &self,
        past_ms: Option<u64>,
    ) -> Result<quorate_keyspace::ReadView, quorate_keyspace::CommandError> {
        let _lock = self.lock_keyspace().await;
        self.shared.inner.borrow_mut().keyspace.exclusive().open_view(past_ms)
    }

    /// Runs one step of [`Keyspace::relocate_slice`] under the keyspace lock.
    pub async fn relocate_slice(&self, mover: &mut quorate_keyspace::Mover, work: usize) -> bool {
        let _lock = self.lock_keyspace().await;
        self.shared.inner.borrow_mut().keyspace.exclusive().relocate_slice(mover, work)
    }

    /// Keeps a history until the result is dropped.
    pub async fn hold_history(&self) -> impl Sized + use<> {
        let hold = self.with_keyspace(Keyspace::hold_history);
        self.update_history_limits().await;
        hold
    }

    /// Registers another owner of memory that will be freed without eviction.
    #[must_use]
    pub fn new_retained_share(&self) -> RetainedShare {
        RetainedShare::new(self.shared.inner.borrow().options.retained.clone())
    }

    /// Calls `f` with the locally applied states of several replicas.
    pub fn with_keyspaces<R>(replicas: &[Self], f: impl FnOnce(&[&Keyspace]) -> R) -> R {
        let borrowed = Vec::from_iter(replicas.iter().map(|replica| replica.shared.inner.borrow()));
        f(&Vec::from_iter(borrowed.iter().map(|inner| &*inner.keyspace)))
    }

    /// Applies a change of the [limits](Options::limits) of the history at once.
    pub async fn update_history_limits(&self) {
        let _lock = self.lock_keyspace().await;
        self.note_clock(&mut self.shared.inner.borrow_mut());
    }

    /// Calls `f` on the executor, outside the event loop, where it may be slow.
    pub async fn on_executor<R: 'static>(&self, f: impl FnOnce() -> R + 'static) -> R {
        let executor = self.shared.inner.borrow().options.executor.clone();
        on_executor(&*executor, f).await
    }

    /// Gives access to the state that serves Redis replicas (PSYNC). While there is one log, the caller must
    /// [lock](Self::lock_keyspace) it.
    pub fn mirroring<R>(&self, f: impl FnOnce(&mut PsyncSource<'_>) -> R) -> R {
        f(&mut self.shared.inner.borrow_mut().keyspace.exclusive().psync_source())
    }

    /// Calls `f` with the pending full digest requests, and wakes the event loop.
    pub(crate) fn with_digests(&self, f: impl FnOnce(&mut Digests)) {
        f(&mut self.shared.inner.borrow_mut().digests);
        self.shared.wakeup.notify_one();
    }

    /// A seed for reads that pick elements at random.
    #[must_use]
    pub fn seed(&self) -> u64 {
        self.shared.consensus.env.random.next_u64()
    }

    /// Whether the next startup would be slow without a newer snapshot.
    #[must_use]
    pub fn starts_slowly(&self) -> bool {
        // A replica that holds before an entry handles no request for a snapshot.
        self.shared.inner.borrow().growth.is_replay_slow() && !self.consensus().discards().is_holding()
    }

    /// Waits until this node has applied everything that was committed before the call.
    pub async fn catch_up(&self) {
        let applied = || self.shared.inner.borrow().keyspace.index().min(self.shared.metadata_index.get());
        let timeline = || self.shared.consensus.identity.bus_cluster();

        loop {
            let leader = self.shared.inner.borrow().target.leader;
            let asked_on = timeline();
            if let Some(read) = self.shared.consensus.read_index(leader).await {
                // After a recovery or a takeover, the log may never reach the read index of the earlier
                // timeline.
                while applied() < read.index && timeline() == asked_on {
                    self.shared.consensus.pause(Duration::from_millis(1)).await;
                }
                if applied() >= read.index {
                    self.shared.ready.set(true);
                    return;
                }
            }
            self.shared.consensus.pause(Duration::from_millis(5)).await;
        }
    }

    /// Lets the node serve clients before this replica has caught up. It is [outdated](Self::is_outdated)
    /// until then.
    pub fn defer_catch_up(&self) {
        let consensus = &self.shared.consensus;
        let last = consensus.log.state(consensus.shard()).last.unwrap_or_default();
        self.shared.inner.borrow_mut().dispatcher.mute_through(last);
        consensus.freshness.defer_catch_up();
    }

    /// Whether the local state may be empty, or older than what this node served before its restart. Clients
    /// must not read it without a read index. The first linearizable read ends that.
    #[must_use]
    pub fn is_outdated(&self) -> bool {
        self.shared.consensus.is_outdated()
    }

    /// Sends a client's Pub/Sub message to the other nodes. It is delivered at most once, and after the
    /// earlier writes of its connection (R18). The caller delivers it to this node's own clients.
    pub fn publish(&self, publication: &Publication) {
        self.shared.consensus.publisher.publish(publication);
    }

    /// The number of published messages that were dropped, counted once per destination node.
    #[must_use]
    pub fn publications_dropped(&self) -> u64 {
        self.shared.consensus.publisher.dropped()
    }

    /// Requests a snapshot. Returns false if the disk has no space for one, or one has just failed.
    #[must_use]
    pub fn snapshot(&self) -> bool {
        let fits = self.shared.inner.borrow().may_try_snapshot(self.shared.consensus.local_disk().verdict());
        if fits && !self.is_non_hosting() {
            self.shared.consensus.trigger_snapshot();
        }
        fits
    }
}

/// Capacity reserved in the outbox for a command that is being copied.
struct Reserved<'a> {
    shared: &'a Shared,
    bytes: usize,
}

impl Reserved<'_> {
    /// Transfers the reservation to the completed command.
    fn keep(mut self) -> usize {
        std::mem::take(&mut self.bytes)
    }
}

impl Drop for Reserved<'_> {
    fn drop(&mut self) {
        if self.bytes > 0 {
            self.shared.inner.borrow_mut().outbox.release_large(self.bytes);
        }
    }
}
