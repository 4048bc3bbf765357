//! The serving half of a replica: gathers what clients send, applies what is committed, answers.
//!
//! It belongs to the thread of the sessions. A turn of [`Runner::run`] takes everything that has
//! happened: applies entries, executes reads, sends what gathered meanwhile. All costs are per turn or batch.
//!
//! Here is what sessions ask of it. [`turn`] drives it, [`apply`] and [`answers`] carry out, with the [`crew`] on several cores;
//! [`snapshots`] keep the log short. A node that does not hold the shard is its [`guest`].

mod answers;
mod apply;
mod crew;
mod guest;
mod snapshots;
mod turn;
mod witness;

use std::cell::{Cell, RefCell};
use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::rc::Rc;
use std::sync::Arc;
use std::time::Duration;

use futures_util::StreamExt;
use futures_util::stream::FuturesUnordered;
use quorate_env::{Budget, Charge, Instant, Part, clock, wall_ms};
use quorate_keyspace::acl::{Acl, NODE_USER};
use quorate_keyspace::batch::BatchBuilder;
use quorate_keyspace::mirror::Mirroring;
use quorate_keyspace::{DATABASES_DEFAULT, DueCall, Keyspace, Release, Reply, WaiterId};
use quorate_planted::{Bug, is_planted};
use quorate_resp::Protocol;
use tokio::sync::{Notify, mpsc, oneshot};

use crate::aside::{Aside, Run, Strayed};
use crate::bus::{Forwarder, Probe, Publication, ReadIndex};
use crate::consensus::{Consensus, Feed};
use crate::full_digest::Digests;
use crate::histogram::Histogram;
use crate::identity::Identity;
use crate::line::Pace;
use crate::memory::{Evictor, LookAtMemory, Memory};
use crate::news::{Audience, Desk};
use crate::origins::Origins;
use crate::outbox::{Local, Outbox, Target, Transaction, bytes_of};
use crate::reads::Reads;
use crate::rhythm::Rhythm;
use crate::snapshot::SnapshotStore;
use crate::stage::{Inline, Stage, on_stage};
use crate::trace::Tracer;
use crate::types::{NodeId, StoredMembership};
use crate::vigil::Vigil;
use crate::waiting::Waiting;
use crate::{AtPlace, Client, Manner};

use apply::follow_users;
use guest::{Guest, Hosting};
use snapshots::{Building, Growth, check_level, load_as, must_be_hollow, use_seed};

pub use crew::{Cores, Crew, Lending, Task};
pub use guest::Figures;
pub(crate) use snapshots::load;
pub use turn::Runner;
pub(crate) use witness::Told;

/// Is told of the replicated directory at the start and after each change of it, before anything else happens.
pub type OnDirectory = Rc<dyn Fn(&BTreeMap<String, Vec<u8>>)>;

/// Is told of the users at the start and after each change of them, before anything else happens.
pub type OnUsers = Rc<dyn Fn(&Arc<Acl>)>;

/// Is told the number of a node that leads.
pub type OnLeader = Rc<dyn Fn(u64)>;

/// Which entry of which log.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct EntryId {
    /// The number of its shard.
    pub shard: u32,
    /// Its place in the log of that shard.
    pub index: u64,
}

/// Where the execution of an entry or of reads has come to.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Lap {
    /// It begins: of this entry, or of reads.
    Begin(Option<EntryId>),
    /// The keys whose deadline an entry brings are gone; its commands follow.
    Reclaimed,
    /// It goes on after a wait for another core, which is no command's time.
    Resumed,
    /// Another core has applied the entry.
    Elsewhere {
        /// How long it took there until [`Lap::Reclaimed`].
        reclaimed: Duration,
        /// And altogether.
        applied: Duration,
    },
    /// The entry is applied.
    Applied,
    /// A write or fsync of the log, which has taken so long that this was noticed, is done.
    DiskDone(Duration),
}

/// Called at each of these moments, by whoever measures.
pub type OnLap = Rc<dyn Fn(Lap)>;

/// Limits and habits of the serving half.
#[derive(Clone)]
pub struct Options {
    /// Where commands are executed.
    pub stage: Rc<dyn Stage>,
    /// Follows the directory.
    pub on_directory: OnDirectory,
    /// Follows the users.
    pub on_users: OnUsers,
    /// Is given what needs keys of other shards than this one.
    pub on_strayed: Rc<dyn Fn(Strayed)>,
    /// Is told when another node leads. It must not ask the replica.
    pub on_leader: OnLeader,
    /// Follows the execution.
    pub on_lap: OnLap,
    /// Is told of batches that are traced.
    pub tracer: Option<Tracer>,
    /// Whom to tell what happens.
    pub audience: Audience,
    /// Looks at the memory of the process.
    pub memory: LookAtMemory,
    /// How many bytes of writes may wait before clients get -OVERLOADED.
    pub pending_bytes_max: usize,
    /// A snapshot is due when the log has grown by this many bytes since the last one, or by the size of that
    /// one if it is larger.
    pub snapshot_log_bytes: u64,
    /// How many bytes of log stay behind a snapshot, for followers that are a little behind.
    pub log_keep_bytes: u64,
    /// How many bytes of log are kept for a follower that is slower than the writes, or as many as a snapshot has, if
    /// those are more.
    pub follower_log_max: u64,
}

impl Default for Options {
    fn default() -> Self {
        Self {
            stage: Rc::new(Inline),
            on_directory: Rc::new(|_| ()),
            on_users: Rc::new(|_| ()),
            on_strayed: Rc::new(|_| unreachable!("there is one shard")),
            on_leader: Rc::new(|_| ()),
            on_lap: Rc::new(|_| ()),
            tracer: None,
            audience: Audience::default(),
            memory: Rc::new(Memory::default),
            pending_bytes_max: 1 << 30,
            snapshot_log_bytes: 256 << 20,
            log_keep_bytes: 64 << 20,
            follower_log_max: 1 << 30,
        }
    }
}

/// Room for the header of a batch, and for what a command adds to its arguments.
const BATCH_HEAD_BYTES: usize = 128;

/// The serving half. Single-threaded; cheap to clone.
#[derive(Clone)]
pub struct Replica {
    shared: Rc<Shared>,
}

struct Shared {
    consensus: Consensus,
    kick: Notify,
    /// Where the answers to read questions come back.
    answers: mpsc::UnboundedSender<(u64, Option<ReadIndex>)>,
    inner: RefCell<Inner>,
    ready: Cell<bool>,
    /// Up to which entry a witness knows settings and users; of anybody else the greatest number.
    outlined: Cell<u64>,
    /// How often [`Replica::read_now`] was called.
    read_now: Cell<u64>,
    /// Commands that are to wait no longer, as sessions have asked.
    released: RefCell<Vec<(WaiterId, Release)>>,
}

pub(crate) struct Inner {
    pub(crate) keyspace: Keyspace,
    pub(crate) digests: Digests,
    shard: u32,
    options: Options,
    is_witness: bool,
    told: Arc<Told>,
    guest: Option<Box<Guest>>,
    hosting: Hosting,
    outbox: Outbox,
    waiting: Waiting,
    aside: Aside,
    write_timeout: Duration,
    evictor: Evictor,
    /// The index when expired keys were last looked at: see `Replica::reclaim`.
    reclaimed_at: u64,
    origins: Origins,
    reads: Reads,
    /// What both hold, in the node's budget.
    queued: Charge,
    target: Target,
    /// Who leads, as this node's own consensus says. A guest does not go by it.
    elected: Target,
    forwarder: Option<Forwarder>,
    /// Whether the forwarder has a connection to the leader.
    way_open: bool,
    applied_term: u64,
    identity: Arc<Identity>,
    membership: StoredMembership,
    building: Option<Building>,
    /// How many snapshots are made, and not yet durable.
    syncing: u64,
    snapshots: SnapshotStore,
    growth: Growth,
    /// The follower that keeps the leader from giving up its log, and how many bytes are kept for it.
    log_kept: Option<(NodeId, u64)>,
    /// Starts of members that this node has proposed to write down.
    starts_proposed: BTreeSet<(u64, u64, u64, u64)>,
    next_sweep: Instant,
    vigil: Vigil,
    desk: Desk,
    /// The changes of the directory that [`Options::on_directory`] was told of.
    directory_seen: Option<u64>,
    /// The changes of users that [`Options::on_users`] was told of.
    users_seen: Option<u64>,
    /// Those of both that witnesses can be told of.
    told_seen: Option<(u64, u64)>,
    /// The writes that [`Inner::answered`] has told of.
    writes_seen: u64,
    stats: Stats,
    /// When this replica was made.
    started_ms: u64,
    /// The latest time in the log before that.
    time_before_start: u64,
    /// How long writes and reads took.
    took: (Histogram, Histogram),
    last_snapshot_ms: u64,
    /// How many writes were in the last snapshot.
    saved_version: u64,
}

/// Counters of a replica, for INFO.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct Stats {
    /// Entries applied since the start.
    pub entries: u64,
    /// Write commands of this node's own clients executed.
    pub writes: u64,
    /// Reads executed.
    pub reads: u64,
    /// Snapshots written.
    pub snapshots: u64,
    /// Snapshots taken over from a leader.
    pub installs: u64,
    /// Commands answered NOQUORUM.
    pub not_applied: u64,
    /// Commands answered UNKNOWN.
    pub unknown: u64,
    /// Commands answered OVERLOADED.
    pub overloaded: u64,
    /// How often the leader changed.
    pub leader_changes: u64,
}

impl std::ops::Add for Stats {
    type Output = Self;

    /// Of two shards.
    fn add(self, other: Self) -> Self {
        Self {
            entries: self.entries + other.entries,
            writes: self.writes + other.writes,
            reads: self.reads + other.reads,
            snapshots: self.snapshots + other.snapshots,
            installs: self.installs + other.installs,
            not_applied: self.not_applied + other.not_applied,
            unknown: self.unknown + other.unknown,
            overloaded: self.overloaded + other.overloaded,
            leader_changes: self.leader_changes + other.leader_changes,
        }
    }
}

impl Replica {
    /// Loads the snapshot that consensus began with. Then [`Runner::run`] must be driven.
    pub fn new(consensus: Consensus, feed: Feed, options: Options) -> io::Result<(Self, Runner)> {
        let mut keyspace = Keyspace::new(DATABASES_DEFAULT);
        let is_witness = consensus.identity.is_witness();
        if is_witness {
            keyspace.take_outline(keyspace.outline());
        }
        let mut membership = StoredMembership::default();
        let mut growth = Growth::default();
        if let Some((meta, file)) = &feed.snapshot {
            tracing::info!(bytes = file.bytes, "loading the snapshot");
            keyspace = load_as(feed.snapshots.reader(file)?, must_be_hollow(&consensus.identity))?;
            check_level(&keyspace, &consensus.identity)?;
            membership = meta.last_membership.clone();
            growth.last_snapshot_bytes = file.bytes;
            growth.covered = meta.last_log_id.as_ref().map_or(0, |id| id.index);
        }
        let (saved_version, time_before_start) = (keyspace.version(), keyspace.time_ms());
        let outbox =
            Outbox::new(consensus.identity.node_id(), consensus.identity.start(), options.pending_bytes_max);
        let (answers, answers_rx) = mpsc::unbounded_channel();
        let inner = Inner {
            applied_term: keyspace.term(),
            identity: consensus.identity.clone(),
            keyspace,
            digests: Digests::default(),
            is_witness,
            told: consensus.told.clone(),
            guest: None,
            hosting: Hosting::new(consensus.env.memory.clone()),
            elected: Target::default(),
            shard: consensus.shard().0,
            desk: Desk::new(options.audience.clone(), consensus.shard().0 as usize),
            options,
            outbox,
            waiting: Waiting::default(),
            aside: Aside::default(),
            write_timeout: consensus.timing.write_timeout,
            evictor: Evictor::new(use_seed(&consensus.identity)),
            origins: Origins::default(),
            reads: Reads::new(consensus.freshness.clone()),
            queued: consensus.env.memory.charge(Part::Commands),
            target: Target::default(),
            forwarder: None,
            way_open: false,
            membership,
            building: None,
            syncing: 0,
            reclaimed_at: 0,
            snapshots: feed.snapshots,
            growth,
            log_kept: None,
            starts_proposed: BTreeSet::new(),
            next_sweep: Instant::now(),
            vigil: Vigil::new(),
            directory_seen: None,
            users_seen: None,
            told_seen: None,
            writes_seen: 0,
            stats: Stats::default(),
            started_ms: wall_ms(),
            time_before_start,
            took: Default::default(),
            last_snapshot_ms: consensus.clock().now_ms(),
            saved_version,
        };
        let shared = Shared {
            outlined: Cell::new(if is_witness && consensus.identity.is_first() { 0 } else { u64::MAX }),
            consensus,
            kick: Notify::new(),
            answers,
            inner: RefCell::new(inner),
            ready: Cell::new(false),
            read_now: Cell::new(0),
            released: RefCell::default(),
        };
        let this = Self { shared: Rc::new(shared) };
        this.shared.inner.borrow_mut().follow_directory()?;
        this.note_clock(&mut this.shared.inner.borrow_mut());
        Ok((
            this.clone(),
            Runner {
                replica: this,
                rhythm: Rhythm::default(),
                events: feed.events,
                answers: answers_rx,
                aside_due: Instant::now(),
            },
        ))
    }

    /// The consensus half.
    #[must_use]
    pub fn consensus(&self) -> &Consensus {
        &self.shared.consensus
    }

    /// What the queues of this node may take together, and take.
    #[must_use]
    pub fn memory(&self) -> &Budget {
        &self.shared.consensus.env.memory
    }

    /// Whether this node leads, as far as it knows. Never to be relied on for correctness.
    #[must_use]
    pub fn leads(&self) -> bool {
        self.shared.inner.borrow().target.leader == Some(self.shared.consensus.identity.node_id())
    }

    /// Whether the node has applied, since it started, what was committed before: until then it knows neither
    /// the data nor the password, and answers -LOADING.
    #[must_use]
    pub fn is_ready(&self) -> bool {
        self.shared.ready.get()
    }

    /// Has the entry say how many listen to what, for a command that may publish and is written next, before anything else is: each
    /// by its kind, its name and their number.
    pub fn tell_listeners(&self, all: &[[Vec<u8>; 3]]) {
        let words = all.iter().flatten().map(Vec::as_slice);
        let line: Vec<&[u8]> = std::iter::once(&b"\0listeners"[..]).chain(words).collect();
        self.shared.inner.borrow_mut().outbox.announce(&line);
    }

    /// Puts a write into the gathering batch. The client is answered when it was applied, or got an error.
    pub fn write(&self, client: &Rc<dyn Client>, db: usize, args: &[&[u8]]) {
        let mut inner = self.shared.inner.borrow_mut();
        if let Err(failure) = inner.outbox.write(client.clone(), db, args) {
            inner.refuse(client.clone(), failure);
        }
        self.shared.kick.notify_one();
    }

    /// The same for a command that is so large that copying it takes a while: everybody else goes on meanwhile (R20).
    pub async fn write_large(&self, client: &Rc<dyn Client>, db: usize, args: &[&[u8]]) {
        let copy = async |batch: &mut BatchBuilder| {
            batch.open_command(client.user(), db, args.len());
            Pace::steps().put_args(batch, args).await;
            Vec::new()
        };
        self.put_large(client, bytes_of(args), copy).await;
    }

    async fn put_large(
        &self,
        client: &Rc<dyn Client>,
        bytes: usize,
        copy: impl AsyncFnOnce(&mut BatchBuilder) -> Vec<Local>,
    ) {
        let shared = &self.shared;
        let reserved = shared.inner.borrow_mut().outbox.reserve_large(bytes);
        let reserved = match reserved {
            Ok(bytes) => Reserved { shared, bytes },
            Err(failure) => {
                shared.inner.borrow_mut().refuse(client.clone(), failure);
                return shared.kick.notify_one();
            }
        };
        let mut batch = BatchBuilder::with_buffer(Vec::with_capacity(reserved.bytes + BATCH_HEAD_BYTES));
        let locals = copy(&mut batch).await;
        let bytes = reserved.keep();
        shared.inner.borrow_mut().outbox.put_large(client.clone(), batch, locals, bytes);
        shared.kick.notify_one();
    }

    /// Writes on the node's own behalf, whether anybody waits for it or not; the encoded answer (RESP2).
    pub fn write_internal(&self, args: &[&[u8]]) -> impl Future<Output = Vec<u8>> + use<> {
        self.write_internal_by(NODE_USER, args)
    }

    /// The same for a user who has asked for it.
    pub fn write_internal_by(&self, user: u64, args: &[&[u8]]) -> impl Future<Output = Vec<u8>> + use<> {
        let waiter = Rc::new(Waiter { user, ..Waiter::default() });
        self.write(&(waiter.clone() as Rc<dyn Client>), 0, args);
        waiter.answered()
    }

    /// Reads on the node's own behalf, with the rights of a user; the encoded answer (RESP2).
    pub fn read_internal_by(
        &self,
        user: u64,
        db: usize,
        args: &[&[u8]],
    ) -> impl Future<Output = Vec<u8>> + use<> {
        let waiter = Rc::new(Waiter { user, ..Waiter::default() });
        self.read(&(waiter.clone() as Rc<dyn Client>), db, args);
        waiter.answered()
    }

    /// Answers a read with what is here. The caller knows that this is right, and that none of its keys expires until `now_ms`.
    pub fn read_now(&self, client: &dyn Client, db: usize, args: &[&[u8]], now_ms: u64) {
        let (keyspace, seed) = (&self.shared.inner.borrow().keyspace, self.seed());
        let read = |now_ms| answers::read_for(keyspace, client, (db, args), now_ms, seed);
        read(now_ms).or_else(|| read(keyspace.time_ms()));
        self.shared.read_now.set(self.shared.read_now.get() + 1);
        client.done(keyspace.index());
    }

    /// The next job whose command needs a transaction over shards.
    pub fn take_due_call(&self) -> Option<DueCall> {
        self.shared.inner.borrow_mut().keyspace.take_due_call()
    }

    /// How many other replicas have entry `index` on disk, as far as the leader tells.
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

    /// Makes this node's log durable up to here, whatever `appendfsync` says. False: it is not, the disk has failed.
    pub async fn sync_log(&self) -> bool {
        let (tx, rx) = oneshot::channel();
        self.shared.consensus.log.sync(Box::new(move |result| drop(tx.send(result))));
        matches!(rx.await, Ok(Ok(())))
    }

    /// How many other replicas have made their logs durable at least up to entry `index`, now that they are asked to;
    /// stops asking once there are `wanted`. Takes `limit` at most.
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

    /// What other members say of themselves, side by side; `None` for those that do not answer.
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

    /// What `write` adds stands in one entry.
    pub fn together(&self, write: impl FnOnce()) {
        self.shared.inner.borrow_mut().outbox.keep_together(true);
        write();
        self.shared.inner.borrow_mut().outbox.keep_together(false);
    }

    /// Whether a command that a client with commands under way adds now stands right behind its last one. With several shards none may
    /// stand elsewhere: if the one before it cannot run, it must not run either (R40).
    #[must_use]
    pub fn continues(&self, client: u64) -> bool {
        self.shared.inner.borrow().outbox.continues(client)
    }

    /// What was sent behind a command that has strayed goes on.
    pub fn go_on(&self, rest: Run) {
        if !rest.items.is_empty() {
            self.shared.inner.borrow_mut().go_on(rest);
            self.shared.kick.notify_one();
        }
    }

    /// Puts a transaction into the gathering batch.
    pub fn transaction(&self, client: &Rc<dyn Client>, transaction: Transaction) {
        let mut inner = self.shared.inner.borrow_mut();
        if let Err(failure) = inner.outbox.transaction(client.clone(), transaction) {
            inner.refuse(client.clone(), failure);
        }
        self.shared.kick.notify_one();
    }

    /// The same for one that is so large that copying it takes a while (R20).
    pub async fn transaction_large(&self, client: &Rc<dyn Client>, transaction: Transaction) {
        let bytes = transaction.bytes();
        let copy =
            async |batch: &mut BatchBuilder| transaction.put(batch, client.user(), Pace::steps()).await;
        self.put_large(client, bytes, copy).await;
    }

    /// Has a command that waits for a key end soon, unless it is served before. From anywhere, apply too.
    pub fn release(&self, waiter: WaiterId, release: Release) {
        self.shared.released.borrow_mut().push((waiter, release));
        self.shared.kick.notify_one();
    }

    /// Has all clients of this node that wait for keys answered, for at most `limit`: the node stops.
    pub async fn release_all(&self, limit: Duration) {
        self.shared.inner.borrow_mut().waiting.release_all(Release::Stopped);
        self.shared.kick.notify_one();
        let until = Instant::now() + limit;
        while self.shared.inner.borrow().waiting.clients() > 0 && Instant::now() < until {
            clock::sleep(Duration::from_millis(2)).await;
        }
    }

    /// Puts a read behind the writes of its connection that are under way (R1).
    pub fn read_behind_writes(&self, client: &Rc<dyn Client>, db: usize, args: &[&[u8]]) {
        if is_planted(Bug::ReadOutOfOrder) {
            return self.read(client, db, args);
        }
        self.shared.inner.borrow_mut().outbox.read(client.clone(), db, args);
        self.shared.kick.notify_one();
    }

    /// Executes a linearizable read as soon as this node knows that it has seen everything acknowledged.
    pub fn read(&self, client: &Rc<dyn Client>, db: usize, args: &[&[u8]]) {
        self.shared.inner.borrow_mut().reads.command(client.clone(), db, args);
        self.shared.kick.notify_one();
    }

    /// Calls `f` with the state and its index behind the writes of its connection that are under way.
    pub fn local_behind_writes(&self, client: u64, f: AtPlace) {
        self.shared.inner.borrow_mut().outbox.local(client, f);
        self.shared.kick.notify_one();
    }

    /// Calls `f` with the state and its index as if it were a linearizable read of this client; 0 is none.
    pub fn local(&self, client: u64, f: AtPlace) {
        self.shared.inner.borrow_mut().reads.local(client, f);
        self.shared.kick.notify_one();
    }

    /// Looks at the state as this node has applied it: never older than what this node's clients wrote or
    /// read (session-reads), for READONLY connections and for what is not data.
    pub fn with_keyspace<R>(&self, f: impl FnOnce(&Keyspace) -> R) -> R {
        f(&self.shared.inner.borrow().keyspace)
    }

    /// The same for a look that may take long.
    pub async fn look<R: 'static>(&self, f: impl FnOnce(&Keyspace) -> R + 'static) -> R {
        let this = self.clone();
        self.on_stage(move || this.with_keyspace(f)).await
    }

    /// Has `f` called where it may take long.
    async fn on_stage<R: 'static>(&self, f: impl FnOnce() -> R + 'static) -> R {
        let stage = self.shared.inner.borrow().options.stage.clone();
        on_stage(&*stage, f).await
    }

    /// What replicas of Redis need of the state. Not from within apply.
    pub fn mirroring<R>(&self, f: impl FnOnce(&mut Mirroring<'_>) -> R) -> R {
        f(&mut self.shared.inner.borrow_mut().keyspace.mirroring())
    }

    /// Looks at who waits for a full digest, and goes on with it.
    pub(crate) fn with_digests(&self, f: impl FnOnce(&mut Digests)) {
        f(&mut self.shared.inner.borrow_mut().digests);
        self.shared.kick.notify_one();
    }

    /// A seed for reads that pick at random.
    #[must_use]
    pub fn seed(&self) -> u64 {
        self.shared.consensus.env.random.next_u64()
    }

    /// Counters since the start.
    #[must_use]
    pub fn stats(&self) -> Stats {
        self.shared.inner.borrow().stats + Stats { reads: self.shared.read_now.get(), ..Stats::default() }
    }

    /// Whether the next start would take long, for want of a newer snapshot.
    #[must_use]
    pub fn starts_slowly(&self) -> bool {
        self.shared.inner.borrow().growth.is_long()
    }

    /// The latest time in the log from before this node was started, in milliseconds since 1970, as far as it is applied; 0: there is none.
    #[must_use]
    pub fn time_before_start(&self) -> u64 {
        self.shared.inner.borrow().time_before_start
    }

    /// How long writes, and reads, of this node's clients took, from when they came until they were answered.
    #[must_use]
    pub fn took(&self) -> (Histogram, Histogram) {
        self.shared.inner.borrow().took.clone()
    }

    /// The follower for which this node, which leads, keeps log that it could give up otherwise, and how many bytes.
    #[must_use]
    pub fn log_kept(&self) -> Option<(NodeId, u64)> {
        self.shared.inner.borrow().log_kept
    }

    /// How many bytes of writes wait.
    #[must_use]
    pub fn pending_bytes(&self) -> usize {
        self.shared.inner.borrow().outbox.bytes()
    }

    /// Waits until this node has applied everything that was committed when it began to wait.
    pub async fn catch_up(&self) {
        loop {
            let leader = self.shared.inner.borrow().target.leader;
            if let Some(read) = self.shared.consensus.read_index(leader).await {
                while self.shared.inner.borrow().keyspace.index().min(self.shared.outlined.get()) < read.index
                {
                    self.shared.consensus.pause(Duration::from_millis(1)).await;
                }
                self.shared.ready.set(true);
                return;
            }
            self.shared.consensus.pause(Duration::from_millis(5)).await;
        }
    }

    /// Sends a message of one of this node's clients to the clients of other nodes: at most once, after what its connection
    /// has written (R18). This node's own clients are the caller's business.
    pub fn publish(&self, publication: &Publication) {
        self.shared.consensus.publisher.publish(publication);
    }

    /// How many published messages did not reach another node, each counted once for each node.
    #[must_use]
    pub fn publications_dropped(&self) -> u64 {
        self.shared.consensus.publisher.dropped()
    }

    /// Asks for a snapshot now. False: the disk has no room for one.
    #[must_use]
    pub fn snapshot(&self) -> bool {
        let fits = self.shared.inner.borrow().fits_snapshot(self.shared.consensus.room());
        if fits && !self.is_guest() {
            self.shared.consensus.trigger_snapshot();
        }
        fits
    }

    /// When this node last finished a snapshot, or was started if it has not since, in milliseconds since 1970.
    #[must_use]
    pub fn last_snapshot_ms(&self) -> u64 {
        self.shared.inner.borrow().last_snapshot_ms
    }

    /// How large the last one is.
    #[must_use]
    pub fn snapshot_bytes(&self) -> u64 {
        self.shared.inner.borrow().growth.last_snapshot_bytes
    }

    /// How many writes have changed something since this node's last snapshot.
    #[must_use]
    pub fn changes_since_snapshot(&self) -> u64 {
        let inner = self.shared.inner.borrow();
        inner.keyspace.version().saturating_sub(inner.saved_version)
    }

    /// Whether a snapshot is being made of the state. Then it is synced.
    #[must_use]
    pub fn is_snapshotting(&self) -> bool {
        self.shared.inner.borrow().building.is_some()
    }

    /// How many have begun and are not counted yet: they are being made, or synced.
    #[must_use]
    pub fn snapshots_under_way(&self) -> u64 {
        let inner = self.shared.inner.borrow();
        u64::from(inner.building.is_some()) + inner.syncing
    }
}

/// Room in the outbox for a command that is being copied.
struct Reserved<'a> {
    shared: &'a Shared,
    bytes: usize,
}

impl Reserved<'_> {
    /// The command is whole: the room goes with it.
    fn keep(mut self) -> usize {
        std::mem::take(&mut self.bytes)
    }
}

impl Drop for Reserved<'_> {
    fn drop(&mut self) {
        if self.bytes > 0 {
            self.shared.inner.borrow_mut().outbox.give_up_large(self.bytes);
        }
    }
}

/// Waits for the answer to a write of the node itself.
#[derive(Default)]
struct Waiter {
    user: u64,
    answer: RefCell<Vec<u8>>,
    done: Notify,
}

impl Waiter {
    async fn answered(self: Rc<Self>) -> Vec<u8> {
        self.done.notified().await;
        self.answer.take()
    }
}

impl Client for Waiter {
    fn manner(&self) -> Option<Manner> {
        Some(Manner::PLAIN)
    }

    fn write(&self, run: &mut dyn FnMut(&mut Reply<'_>)) {
        run(&mut Reply::new(&mut self.answer.borrow_mut(), Protocol::Resp2));
    }

    fn done(&self, _index: u64) {
        self.done.notify_one();
    }

    fn postpone(&self) {}

    fn user(&self) -> u64 {
        self.user
    }
}
