//! The state that all connections of a node share.
//!
//! | module | contents |
//! |---|---|
//! | `advertising` | withdraws this node as an advertised replica while it restarts |
//! | `call` | commands that the node submits to its own replicas |
//! | `comparison` | compares the contents of the replicas in the background |
//! | `defrag` | returns freed memory to the system |
//! | `descriptors` | keeps outgoing connections within the limit on open files |
//! | `isolation` | makes clients leave a node that has no quorum |
//! | `logins` | checks credentials, also again after the node has caught up |
//! | `maintenance` | maintenance notifications to clients |
//! | `memory` | accounting for `maxmemory` and `maxmemory-clients` |
//! | `primary_slots` | the slots whose reads stay linearizable after READONLY |
//! | `routes` | the targets of MOVED redirects |
//! | `scrubber` | finds and replaces damaged files |
//! | `standby_clients` | keeps the standby region in the slot maps of its clients |
//! | `tls_address` | the TLS address of each member |
//! | `topology` | the primaries and replicas that cluster clients see |
//! | `txn_host` | the services that cross-shard transactions need |

pub(crate) mod advertising;
pub(crate) mod call;
pub(crate) mod comparison;
pub(crate) mod defrag;
pub(crate) mod descriptors;
pub(crate) mod isolation;
pub(crate) mod logins;
pub(crate) mod maintenance;
pub(crate) mod memory;
mod primary_slots;
pub(crate) mod routes;
pub(crate) mod scrubber;
pub(crate) mod standby_clients;
pub(crate) mod tls_address;
pub(crate) mod topology;
mod txn_host;

use std::cell::Cell;
use std::collections::BTreeMap;
use std::rc::{Rc, Weak};
use std::sync::Arc;
use std::time::Duration;

use quorate_cluster::config::{AnnounceRole, Config};
use quorate_cluster::shards::local::{ShardInfo, Shards};
use quorate_cluster::{Cluster, NODE_ID_MAX};
use quorate_env::{BoxFuture, Instant, IoThreads, Network, clock};
use quorate_inject::{Bug, is_injected};
use quorate_keyspace::CommandError;
use quorate_keyspace::acl::Acl;
use quorate_keyspace::state::catalog::renames::Renames;
use quorate_replica::{Changesets, ConflictArchive, Histogram, Member, NodeId, RaftView, Replica, Tracer};
use quorate_resp::{BULK_BYTES_MAX, Limits};
use quorate_txn::{Gateway, TxnState};
use tokio::sync::{Notify, Semaphore};

use crate::acl::Access;
use crate::connection::{Auth, Connection, Peer, Traffic};
use crate::origins::{OriginTransport, Origins};
use crate::psync::RedisReplicas;
use crate::pubsub::channels::Channels;
use crate::pubsub::tracking::{Connections, Tracking};
use crate::regions::RegionService;
use crate::search::Search;
use crate::settings::changes::Configured;
use crate::stats::Stats;
use crate::stats::key_sampler::Sampler;
use crate::stats::totals::NodeTotals;
use maintenance::Maintenance;
use memory::{Class, ClientMemory, ConnectionMemory};
use primary_slots::PrimarySlots;
use routes::RouteCache;
use tls_address::tls_address_of;

/// A serving node: its replicas, its clients and their shared state. It belongs to one thread.
pub struct Node {
    /// The replica of shard 0, which stores the settings and the users.
    pub(crate) replica: Replica,
    /// The replicas of all shards.
    pub(crate) shards: Rc<Shards>,
    pub(crate) cluster: Cluster,
    pub(crate) config: Config,
    pub(crate) started: Instant,
    /// A witness stores no data, and serves only status commands.
    pub(crate) is_witness: bool,
    pub(crate) run_id: String,
    pub(crate) connections: Rc<Connections>,
    next_client: Cell<u64>,
    /// Executes cross-shard commands.
    pub(crate) gateway: Rc<Gateway>,
    /// The targets of MOVED redirects. They are kept up to date once a client has opted in.
    pub(crate) routes: RouteCache,
    pub(crate) uses_redirects: Cell<bool>,
    pub(crate) primary_slots: PrimarySlots,
    quorum_waits: isolation::QuorumWaits,
    outgoing: descriptors::Outgoing,
    standby_clients: standby_clients::StandbyClients,
    pub(crate) sampler: Sampler,
    /// The totals at the last CONFIG RESETSTAT.
    stats_baseline: Cell<NodeTotals>,
    /// Whether the node has reconciled its settings with the cluster's (see [`crate::settings::initial`]).
    pub(crate) is_configured: Cell<bool>,
    /// The table of `rename-command`.
    pub(crate) renamed: Arc<Renames>,
    pause: Cell<Option<Pause>>,
    /// DEBUG PAUSE-CRON has suspended the once-per-second client maintenance.
    pub(crate) is_cron_paused: Cell<bool>,
    pub(crate) maintenance: Maintenance,
    resumed: Notify,
    /// Notified when a client sends SHUTDOWN.
    pub(crate) shutdown: Notify,
    pub(crate) counters: Counters,
    pub(crate) defrag: defrag::DefragStats,
    /// The ACL users and the ACL log.
    pub(crate) access: Rc<Access>,
    /// Command statistics.
    pub(crate) stats: Rc<Stats>,
    /// Pub/Sub subscriptions.
    pub(crate) channels: Rc<Channels>,
    /// The tracking table of client-side caching.
    pub(crate) tracking: Rc<Tracking>,
    /// Each pipeline over several logs holds a clone while it is in flight.
    pub(crate) cross_shard_pipelines: Rc<()>,
    pub(crate) process: Process,
    /// The memory of all clients.
    pub(crate) client_memory: Rc<ClientMemory>,
    /// For connections to servers outside of the cluster.
    pub(crate) network: Arc<dyn Network>,
    /// Limits the number of concurrent MIGRATE connections.
    pub(crate) migrations: Semaphore,
    pub(crate) redis_replicas: RedisReplicas,
    /// The HTTP origins for read-through and write-through caching, if any are configured.
    pub(crate) origins: Option<Rc<Origins>>,
    /// The node's part in an active-active region, and the changesets that it retains.
    pub(crate) regions: RegionService,
    pub(crate) changesets: Changesets,
    pub(crate) conflict_archive: ConflictArchive,
    /// The search indexes, queries and cursors.
    pub(crate) search: Search,
}

/// Process-level measurements and services. The server binary provides them, and a simulation uses the
/// defaults.
pub struct Process {
    /// What INFO says about the binary and its host.
    pub program: Program,
    /// The bytes currently allocated.
    pub memory: fn() -> u64,
    /// The bytes in use before the data was loaded, including the binary.
    pub startup: fn() -> u64,
    /// The bytes that the host, the container and the resource limits allow this process, if that is known.
    pub host_memory: Option<u64>,
    /// The resident set size in bytes.
    pub resident: fn() -> u64,
    /// User and system CPU time in seconds.
    pub cpu: fn() -> (f64, f64),
    /// `None` if the allocator offers no defragmentation.
    pub pages: Option<defrag::Pages>,
    /// The allocator's name.
    pub allocator: &'static str,
    /// Called with the log entry that is being applied, and with `None` afterwards.
    pub on_entry: fn(Option<quorate_replica::EntryId>),
    /// How many clients the open-file limit allows, after the node's own files.
    pub clients_max: usize,
    /// The threads that can take over connections, on a node with several cores.
    pub io_threads: Option<Rc<dyn IoThreads>>,
    /// Traces writes.
    pub tracer: Option<Tracer>,
    /// The HTTP client for origins.
    pub origin_transport: Option<Rc<dyn OriginTransport>>,
    /// The highest number of allocated bytes observed.
    pub memory_peak: Cell<u64>,
    /// The configuration file, if there is one.
    pub config_file: Option<ConfigFile>,
    /// Tracks changes of the file and the environment from one start to the next.
    pub configured: Option<Configured>,
    /// The HNSW graphs. Without them, all vector search is exact.
    pub graphs: quorate_search::Graphs,
    /// The memory that queries hold.
    pub search_memory: quorate_search::TransientMemory,
    /// The estimated bytes that the search indexes will allocate for the writes in their queues.
    pub index_growth: Rc<Cell<u64>>,
}

/// The binary and its host.
#[derive(Default)]
pub struct Program {
    /// The path of the binary.
    pub path: String,
    /// The commit that it was built from, if that is known.
    pub commit: Option<&'static str>,
    /// The name, the release and the architecture of the kernel.
    pub os: String,
    /// Whether systemd expects notifications.
    pub is_supervised: bool,
}

/// The configuration file that the node was started with.
pub struct ConfigFile {
    /// The path of the file.
    pub path: String,
    /// Implements CONFIG REWRITE.
    pub rewrite: Rewrite,
}

/// Writes the current parameters and users to the configuration file. An error is sent to the client.
pub type Rewrite = Box<dyn Fn(Config, Arc<Acl>) -> BoxFuture<'static, Result<(), String>>>;

impl Default for Process {
    fn default() -> Self {
        Self {
            program: Program::default(),
            memory: || 0,
            search_memory: Default::default(),
            index_growth: Rc::default(),
            startup: || 0,
            host_memory: None,
            resident: || 0,
            cpu: || (0.0, 0.0),
            pages: None,
            allocator: "unknown",
            on_entry: |_| (),
            clients_max: usize::MAX,
            io_threads: None,
            tracer: None,
            origin_transport: None,
            memory_peak: Cell::new(0),
            config_file: None,
            configured: None,
            graphs: Default::default(),
        }
    }
}

impl Process {
    pub(crate) fn used(&self) -> u64 {
        let used = (self.memory)();
        self.memory_peak.set(self.memory_peak.get().max(used));
        used
    }

    pub(crate) fn peak(&self) -> u64 {
        self.memory_peak.get().max(self.used())
    }

    pub(crate) fn cpu_seconds(&self) -> (f64, f64) {
        (self.cpu)()
    }
}

#[derive(Clone, Copy)]
struct Pause {
    until: Instant,
    writes_only: bool,
}

/// Counters for INFO.
#[derive(Default)]
pub(crate) struct Counters {
    pub(crate) accepted: Cell<u64>,
    pub(crate) rejected: Cell<u64>,
    /// The traffic of the connections that have closed.
    pub(crate) closed: Traffic,
    /// Commands refused because there was no memory to read them.
    pub(crate) overloaded: Cell<u64>,
    /// The keys that the node had when it first caught up.
    pub(crate) keys_loaded: Cell<u64>,
    /// The rates of commands and bytes, as of the last sample.
    pub(crate) ops_per_second: Cell<u64>,
    pub(crate) bytes_in_per_second: Cell<u64>,
    pub(crate) bytes_out_per_second: Cell<u64>,
}

/// The buffers of a client are freed after it has been idle for this long.
const FREE_BUFFERS_AFTER: Duration = Duration::from_secs(2);
/// A client ID is the 16-bit node ID followed by a counter of this many bits. IDs are thus unique in the
/// cluster, and below 2^53 for libraries that store numbers as doubles.
const CLIENT_COUNTER_BITS: u32 = 37;
/// Each restart of a node offsets the counter by this much, so that the IDs of the previous run are not
/// reused soon.
const CLIENTS_PER_START: u64 = 1 << 20;

/// Truncates a number to the counter bits of a client ID.
fn client_counter(n: u64) -> u64 {
    n & ((1 << CLIENT_COUNTER_BITS) - 1)
}

impl Node {
    /// Creates a node around an open replica of shard 0.
    #[must_use]
    pub(crate) fn new(
        replica: Replica,
        cluster: Cluster,
        config: Config,
        memory: Process,
        network: Arc<dyn Network>,
        stats: Rc<Stats>,
        channels: Rc<Channels>,
        tracking: Rc<Tracking>,
        connections: Rc<Connections>,
        access: Rc<Access>,
        origins: Option<Rc<Origins>>,
        shards: Rc<Shards>,
        txn_state: Rc<TxnState>,
        regions: RegionService,
    ) -> Rc<Self> {
        let client_memory = ClientMemory::new(&config);
        let identity = replica.consensus().identity();
        let first_client = client_counter(identity.start().wrapping_mul(CLIENTS_PER_START));
        let run_id = format!(
            "{:016x}{:016x}{:08x}",
            identity.cluster(),
            identity.incarnation(),
            identity.start() as u32
        );
        Rc::new_cyclic(|node: &Weak<Self>| Self {
            gateway: Rc::new(Gateway::new(
                replica.clone(),
                shards.clone(),
                cluster.clone(),
                config.clone(),
                txn_state,
                node.clone(),
            )),
            regions,
            changesets: replica.changesets(),
            conflict_archive: replica.conflict_archive(),
            is_configured: Cell::new(false),
            is_witness: cluster.is_witness(),
            renamed: Renames::new(config.renamed_commands()).into(),
            replica,
            shards,
            cluster,
            config,
            started: Instant::now(),
            run_id,
            connections,
            next_client: Cell::new(first_client),
            routes: RouteCache::default(),
            uses_redirects: Cell::new(false),
            primary_slots: PrimarySlots::default(),
            quorum_waits: Default::default(),
            outgoing: Default::default(),
            standby_clients: Default::default(),
            sampler: Sampler::default(),
            stats_baseline: Cell::default(),
            pause: Cell::new(None),
            is_cron_paused: Cell::new(false),
            maintenance: Maintenance::default(),
            resumed: Notify::new(),
            shutdown: Notify::new(),
            counters: Counters::default(),
            defrag: Default::default(),
            access,
            stats,
            channels,
            tracking,
            cross_shard_pipelines: Rc::default(),
            search: Search::new(memory.graphs.clone(), &memory.search_memory),
            process: memory,
            client_memory,
            network,
            migrations: Semaphore::new(MIGRATIONS_MAX),
            redis_replicas: RedisReplicas::default(),
            origins,
        })
    }

    /// The cluster, as this node knows it.
    #[must_use]
    pub fn cluster(&self) -> &Cluster {
        &self.cluster
    }

    /// The replica of shard 0.
    #[must_use]
    pub fn replica(&self) -> &Replica {
        &self.replica
    }

    /// The replicas of all shards, starting with shard 0.
    #[must_use]
    pub fn replicas(&self) -> &[Replica] {
        self.shards.all()
    }

    /// The number of slots that have yet to migrate. It is 0 only when every migration has finished.
    #[must_use]
    pub fn slots_to_move(&self) -> usize {
        quorate_rebalance::slots_to_move(&self.gateway)
    }

    /// The shards as this node sees them, without the retired shards that own no keys.
    #[must_use]
    pub fn shard_statuses(&self) -> Vec<ShardInfo> {
        let (mut seen, slot_map) = (self.shards.status(), self.shards.visible_slot_map());
        for (shard, replica) in seen.iter_mut().zip(self.shards.all()) {
            shard.leader = self.cluster.leader_of(replica.consensus());
            shard.advertised = shard.leader;
        }
        if let Some(table) = self.shards.table() {
            seen = self.shards.table_status(&table, &seen, &self.cluster.latest_key_samples());
        }
        seen.retain(|shard| shard.number < self.config.shards() || slot_map.uses(shard.number));
        seen
    }

    /// Resolves when a client has asked the node to stop (SHUTDOWN).
    pub async fn shutdown_requested(&self) {
        self.shutdown.notified().await;
    }

    /// The bytes in use that do not count towards `maxmemory`.
    #[must_use]
    pub fn uncounted_memory(&self) -> u64 {
        let startup = (self.process.startup)();
        memory::not_counted(startup, self.replica.memory(), self.replica.consensus())
            + self.process.graphs.retained_bytes()
            + self.process.search_memory.bytes() as u64
    }

    /// The number of connected clients.
    #[must_use]
    pub fn connected(&self) -> usize {
        self.connections.borrow().len()
    }

    /// The maximum number of clients: `maxclients`, or fewer if the open-file limit requires it.
    #[must_use]
    pub fn clients_max(&self) -> usize {
        self.config.maxclients().min(self.process.clients_max)
    }

    /// Whether another client may connect. If not, counts a rejected connection.
    #[must_use]
    pub fn accepts_client(&self) -> bool {
        let room = self.connected() < self.clients_max()
            && self.connected() + self.outgoing.beyond_reserve() < self.process.clients_max;
        if !room {
            self.counters.rejected.set(self.counters.rejected.get() + 1);
        }
        room
    }

    pub(crate) fn open(&self, addr: String, local_addr: String) -> Rc<Connection> {
        self.counters.accepted.set(self.counters.accepted.get() + 1);
        let connection = self.unlisted_connection(addr, local_addr);
        self.reset_login(&connection);
        connection.modes.redirects.set(self.redirects_by_default());
        self.connections.borrow_mut().insert(connection.id, Rc::downgrade(&connection));
        connection
    }

    /// The state of a client that is not among those of this node.
    pub(crate) fn unlisted_connection(&self, addr: String, local_addr: String) -> Rc<Connection> {
        Connection::new(
            self.new_client_id(),
            Peer::new(addr, local_addr),
            Auth::new(self.is_passwordless()),
            self.replica.memory(),
            self.stats.clone(),
            self.access.clone(),
            ConnectionMemory::new(self.client_memory.clone()),
            self.tracking.clone(),
        )
    }

    /// The view of shard 0, with the addresses that this client can use: a TLS client gets TLS ports.
    pub(crate) fn view_for(&self, connection: &Connection) -> RaftView {
        self.view_of_shard(0, connection.peer.is_tls.get())
    }

    /// Like [`Self::view_for`], for any shard. Witnesses are hidden from clients, and so is the standby
    /// region outside of it. Without a quorum there is no leader (R199).
    pub(crate) fn view_of_shard(&self, shard: usize, is_tls: bool) -> RaftView {
        let mut view =
            if shard == 0 { self.cluster.view() } else { self.shards.opened()[shard].consensus().view() };
        let is_hidden = |id: &NodeId| view.is_witness(*id) || self.is_in_distant_standby(&view, *id);
        let hidden: Vec<NodeId> = view.members.keys().copied().filter(is_hidden).collect();
        for id in hidden.iter().filter(|_| !self.is_witness) {
            view.members.remove(id);
            view.matched.remove(id);
            view.leader.take_if(|leader| leader == id);
        }
        if self.lacks_quorum(shard) {
            (view.leader, view.is_leader) = (None, false);
        }
        if is_tls {
            view.members.iter_mut().for_each(|(id, member)| self.use_tls_address(*id, member));
        }
        view
    }

    /// The number of open snapshots of `QUORATE SNAPSHOT`, and their bytes.
    pub fn snapshot_usage(&self) -> (usize, usize) {
        let logs = self.shards.all().iter().map(|log| log.with_keyspace(|k| k.view_usage()));
        logs.fold((0, 0), |(count, bytes), log| (count.max(log.0), bytes + log.1))
    }

    /// The oldest moment that the history has in all logs, and its bytes.
    pub fn history_usage(&self) -> (Option<u64>, usize) {
        let logs = self.shards.all().iter().map(|log| log.with_keyspace(|k| k.history_usage()));
        logs.fold((Some(0), 0), |(oldest, bytes), log| {
            (oldest.zip(log.0).map(|(a, b)| a.max(b)), bytes + log.1)
        })
    }

    /// Whether a member is in the standby region and this node is not. Clients of this node should not read
    /// from it.
    pub(crate) fn is_in_distant_standby(&self, view: &RaftView, id: NodeId) -> bool {
        view.is_standby(id) && !view.is_standby(self.cluster.node_id()) && view.leader != Some(id)
    }

    pub(crate) fn use_tls_address(&self, id: NodeId, member: &mut Member) {
        if let Some(addr) = tls_address_of(self, id) {
            member.addr = addr;
        }
    }

    fn new_client_id(&self) -> u64 {
        let node = (self.cluster.node_id() & NODE_ID_MAX) << CLIENT_COUNTER_BITS;
        loop {
            let n = self.next_client.get() + 1;
            self.next_client.set(n);
            let id = node | client_counter(n);
            // After the counter wraps around, an old client may still have this ID.
            if client_counter(n) > 0 && !self.connections.borrow().contains_key(&id) {
                return id;
            }
        }
    }

    pub(crate) fn closed(&self, connection: &Connection) {
        self.counters.closed.add(&connection.traffic);
        self.connections.borrow_mut().remove(&connection.id);
        self.channels.remove_client(connection);
        self.tracking.disable(connection);
        self.channels.quota.release_all(connection);
    }

    /// All connections, oldest first.
    pub(crate) fn clients(&self) -> Vec<Rc<Connection>> {
        self.connections.borrow().values().filter_map(Weak::upgrade).collect()
    }

    /// The counters since the start or the last CONFIG RESETSTAT. Must not be called during apply.
    #[must_use]
    pub fn totals_since_reset(&self) -> NodeTotals {
        self.totals() - self.stats_baseline.get()
    }

    /// The number of calls and their total nanoseconds, by command family.
    #[must_use]
    pub fn families(&self) -> BTreeMap<&'static str, (u64, u64)> {
        self.stats.commands().families()
    }

    /// The latency histogram of each command family.
    #[must_use]
    pub fn family_times(&self) -> BTreeMap<&'static str, Histogram> {
        self.stats.commands().times()
    }

    /// The bytes in use, and this node's limit: usually `maxmemory`, and 0 for none.
    #[must_use]
    pub fn memory_use(&self) -> (u64, u64) {
        (self.process.used(), self.own_memory_limit())
    }

    /// Resets the counters, for CONFIG RESETSTAT.
    pub(crate) fn reset_stats(&self) {
        self.stats.reset();
        self.access.acl_log.reset_counts();
        self.stats_baseline.set(self.totals());
    }

    /// Excludes the expirations and evictions of log replay from the counters. They were counted in an
    /// earlier run.
    pub(crate) fn forget_replay(&self) {
        self.counters.keys_loaded.set(self.shards.sum(|shard| shard.with_keyspace(|k| k.keys()) as u64));
        let usage = self.totals().usage;
        let mut since = self.stats_baseline.get();
        (since.usage.expired, since.usage.evicted) = (usage.expired, usage.evicted);
        since.usage.expired_members = usage.expired_members;
        self.stats_baseline.set(since);
    }

    /// The counters since the start.
    pub(crate) fn totals(&self) -> NodeTotals {
        let (c, integrity) = (&self.counters, self.replica.consensus().identity().integrity());
        let comparisons = integrity.comparisons();
        let traffic = c.closed.clone();
        self.clients().iter().for_each(|client| traffic.add(&client.traffic));
        let mut t = NodeTotals {
            accepted: c.accepted.get(),
            rejected: c.rejected.get(),
            commands: traffic.commands.get(),
            errors: traffic.errors.get(),
            bytes_in: traffic.bytes_in.get(),
            bytes_out: traffic.bytes_out.get(),
            overloaded: c.overloaded.get(),
            usage: self.shards.usage() + self.gateway.txn_state.usage(),
            stats: self.shards.stats(),
            io_thread_reads: 0,
            replication: self.redis_replicas.totals(),
            repairs: integrity.repairs(),
            scrubbed_bytes: integrity.scrubbed_bytes(),
            content_comparisons: comparisons.completed,
            incomplete_comparisons: comparisons.incomplete,
            diverged_shards: comparisons.diverged.len(),
        };
        self.stats.add_io_threads_to(&mut t);
        t
    }

    pub(crate) fn limits(&self, connection: &Connection) -> Limits {
        let limits = Limits {
            bulk_bytes: self.config.proto_max_bulk_len().min(BULK_BYTES_MAX),
            query_bytes: self.config.client_query_buffer_limit(),
            ..Limits::default()
        };
        // A loading node that knows of no password replies LOADING. Its sessions skip large requests unread.
        let open = self.known_users().is_none_or(|users| users.allows_anonymous());
        if open || connection.is_trusted() { limits } else { limits.unauthenticated() }
    }

    /// Runs once per second: frees idle buffers, and closes connections that exceed `timeout` or their output
    /// buffer limits.
    pub(crate) fn clients_cron(&self) {
        self.tracking.limit_keys(self.config.tracking_table_max_keys());
        let silence = self.config.timeout();
        let limits = self.config.client_output_buffer_limit();
        let exceeds = |bytes: usize, limit: u64| limit > 0 && bytes as u64 > limit;
        for c in self.clients() {
            let (waiting, class) = (c.output.bytes(), c.class());
            let limit = class.limit(&limits);
            let is_quiet = c.in_flight.is_empty() && waiting == 0 && !c.blocking.is_waiting.get();
            if is_quiet
                && c.input.buffered.get() == 0
                && c.memory.input.get() > 0
                && c.last_active.get().elapsed() > FREE_BUFFERS_AFTER
            {
                c.frees_buffers.set(true);
                c.wake.notify_one();
            }
            let is_idle = is_quiet && class != Class::PubSub;
            let silent = silence > Duration::ZERO && is_idle && c.last_active.get().elapsed() > silence;
            let since = c.output.over_soft_limit_since(exceeds(waiting, limit.soft_bytes));
            let unread =
                exceeds(waiting, limit.hard_bytes) || since.is_some_and(|since| since.elapsed() > limit.soft);
            if silent || unread {
                tracing::info!(client = c.id, silent, waiting, "closing a connection");
                c.close();
            }
        }
    }

    /// The error for writes, if they are currently refused.
    pub(crate) fn refuses_writes(&self) -> Option<CommandError> {
        self.refuses_write(None)
    }

    /// The same for one write. `deletion` has its arguments if it only deletes keys.
    pub(crate) fn refuses_write(&self, deletion: Option<&[&[u8]]>) -> Option<CommandError> {
        if self.lacks_replicas() {
            return Some(CommandError::NOREPLICAS);
        }
        if self.gets_no_entries() {
            return Some(quorate_replica::Failure::NoQuorum.error());
        }
        if let Some(error) = self.backlog_error() {
            return Some(error);
        }
        // MISCONF is Redis's error for a full disk.
        let is_full = self.cluster.is_out_of_space()
            && !deletion.is_some_and(|args| self.cluster.admit_deletion(args))
            && !is_injected(Bug::WritesFillDisks);
        is_full.then(|| {
            CommandError::new(format!(
                "MISCONF the command was not applied: {}",
                self.cluster.disk_warning().unwrap_or_else(|| "the disks are full".to_owned())
            ))
        })
    }

    /// Whether the cluster has fewer voters besides the leader than `min-replicas-to-write` requires.
    fn lacks_replicas(&self) -> bool {
        let wanted = self.config.min_replicas_to_write();
        wanted > 0 && self.cluster.view().voters.len() <= wanted
    }

    /// Whether the node has caught up with the data and the users, and may serve clients.
    pub(crate) fn is_ready(&self) -> bool {
        self.is_configured.get() && self.replica.is_ready()
    }

    /// The current users, or the cached ones until the node is ready (see [`Access::cached`]).
    pub(crate) fn known_users(&self) -> Option<Arc<Acl>> {
        if self.is_ready() { Some(self.access.users()) } else { self.access.cached() }
    }

    /// The users, kept current for other threads.
    #[must_use]
    pub fn watch_users(&self) -> tokio::sync::watch::Receiver<Arc<Acl>> {
        self.access.published.subscribe()
    }

    pub(crate) fn requires_password(&self) -> bool {
        self.known_users().is_none_or(|users| !users.allows_anonymous())
    }

    /// Handles a change of the ACL. Disconnects the clients whose user was deleted or may no longer use one
    /// of their channels. Other permissions are checked with each command.
    ///
    /// Called during apply, so it must not borrow the replica.
    pub(crate) fn users_changed(&self, before: &Acl, now: &Acl) {
        self.revalidate_recent_logins(now);
        for connection in self.clients() {
            if connection.auth.is_early.get() {
                // This login is revalidated when the node has caught up.
                continue;
            }
            let number = connection.auth.user.get();
            // A cluster that becomes a region takes over the users of the primary region, whose numbers stand
            // for other names.
            let user =
                now.by_number(number).filter(|user| *user.name() == *connection.auth.user_name.borrow());
            let is_same = |user| before.by_number(number).is_some_and(|old: &Arc<_>| Arc::ptr_eq(old, user));
            if user.is_some_and(|user| user.is_unrestricted() || is_same(user)) {
                continue;
            }
            let may_subscribe =
                |name: &[u8], is_pattern| user.is_some_and(|user| user.may_use_channel(name, is_pattern));
            if user.is_none() && is_injected(Bug::UserStaysConnected) {
                continue;
            }
            let checks_channels = !is_injected(Bug::ChannelPermissionStays);
            if user.is_none() || checks_channels && !connection.subscriptions.borrow().all(may_subscribe) {
                connection.close_after_reply();
            }
        }
    }

    /// The replica of a connection's commands in flight, or of its last ones.
    pub(crate) fn replica_of(&self, connection: &Connection) -> &Replica {
        match connection.in_flight.shard.get() {
            0 => &self.replica,
            shard => &self.shards.opened()[shard],
        }
    }

    /// The log index of each shard that a replica must reach to have all writes of a connection (R41).
    ///
    /// With several shards these are this node's applied indexes. They cover the acknowledged writes, and the
    /// locks of transactions that participants have yet to commit.
    pub(crate) fn written_by(&self, connection: &Connection) -> Vec<u64> {
        match (connection.position.written.get(), self.shards.all()) {
            (0, _) => vec![0],
            // After a close, `written` may be an index of a closed log.
            (written, [_]) if self.shards.opened().len() == 1 => vec![written],
            (_, all) => all.iter().map(|shard| shard.with_keyspace(|k| k.index())).collect(),
        }
    }

    /// An unpredictable random number.
    pub(crate) fn random(&self) -> u64 {
        self.replica.seed()
    }

    /// Whether the node knows that no password is required. It does not know before it has caught up.
    pub(crate) fn is_passwordless(&self) -> bool {
        self.is_ready() && !self.requires_password()
    }

    pub(crate) fn databases(&self) -> usize {
        self.config.databases()
    }

    /// Whether this node leads shard 0, as far as it knows. Must not be called during apply, unlike
    /// [`Self::is_called_master`].
    pub(crate) fn leads(&self) -> bool {
        self.replica.leads()
    }

    /// Whether this node reports its role as master to a client. It always does to a proxy's client, which
    /// has no other address to try. May be called during apply.
    pub(crate) fn is_called_master(&self, by: &Connection) -> bool {
        if self.is_cluster_mode(by) {
            return self.topology(false).is_primary();
        }
        let is_any_node = self.looks_standalone(by) || self.config.announce_role() == AnnounceRole::Master;
        by.peer.is_proxied.get() || !self.lacks_quorum(0) && (is_any_node || self.cluster.view().is_leader)
    }

    /// Whether `name` is one of the cluster's Sentinel master names.
    pub(crate) fn is_name_of_master(&self, name: &[u8]) -> bool {
        self.config.sentinel_master_name().split_whitespace().any(|known| known.as_bytes() == name)
    }

    /// Unix time in milliseconds by this node's clock.
    pub(crate) fn now_ms(&self) -> u64 {
        self.replica.consensus().clock().now_ms()
    }

    /// As in Redis, a running pause is neither shortened nor weakened.
    pub(crate) fn pause(&self, duration: Duration, writes_only: bool) {
        let writes_only = writes_only && !self.is_paused(|| false);
        let until = Instant::now() + duration;
        let until = self.pause.get().map_or(until, |p| p.until.max(until));
        self.pause.set(Some(Pause { until, writes_only }));
        self.resumed.notify_waiters();
    }

    pub(crate) fn unpause(&self) {
        self.pause.set(None);
        self.wake_paused();
    }

    /// Makes the commands that are held back check again.
    pub(crate) fn wake_paused(&self) {
        self.resumed.notify_waiters();
    }

    /// Whether CLIENT PAUSE holds a command back. `is_write` is called only if the pause is limited to
    /// writes.
    pub(crate) fn is_paused(&self, is_write: impl FnOnce() -> bool) -> bool {
        let Some(pause) = self.pause.get() else { return false };
        if Instant::now() >= pause.until {
            self.pause.set(None);
            return false;
        }
        !pause.writes_only || is_write()
    }

    /// Starts to serve all commands, including those that have waited for the node to catch up.
    pub(crate) fn end_loading(&self) {
        self.is_configured.set(true);
        self.revalidate_early_logins();
        self.resumed.notify_waiters();
    }

    /// Waits until the loading, the pause or the write stall of the search indexes ends or changes.
    pub(crate) async fn resumed(&self) {
        let Some(pause) = self.pause.get() else {
            if !self.is_ready() || self.search.indexer.stalls_writes() {
                self.resumed.notified().await;
            }
            return;
        };
        tokio::select! {
            biased;
            () = self.resumed.notified() => {}
            () = clock::sleep_until(pause.until) => {}
        }
    }
}

/// The maximum number of concurrent MIGRATE connections. Further commands wait.
pub(crate) const MIGRATIONS_MAX: usize = 64;

/// The error reply with which `protected-mode` rejects a connection, if it does.
pub(crate) fn protected_mode_error(node: &Node, is_local: bool) -> Option<&'static str> {
    if is_local || !node.config.protected_mode() {
        return None;
    }
    match node.known_users() {
        None => Some(
            "-LOADING this node has not caught up with the cluster since it was started, and does not know \
             yet whether there is a password: until then it takes only clients of its own machine\r\n",
        ),
        Some(users) => users.allows_anonymous().then_some(
            "-DENIED this node is in protected mode: it has no password and takes only clients of its own \
             machine. Set one with CONFIG SET requirepass, or switch protected-mode off if the network is \
             trusted\r\n",
        ),
    }
}
