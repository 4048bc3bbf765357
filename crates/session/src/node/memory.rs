//! Memory accounting for `maxmemory`, which the leader enforces, and for `maxmemory-clients`, which each node
//! enforces on its own clients.

use std::cell::Cell;
use std::rc::Rc;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

use quorate_cluster::Cluster;
use quorate_cluster::config::{BytesOrPercent, Config, OutputLimit, OutputLimits};
use quorate_env::{Budget, MemoryUse};
use quorate_keyspace::{EvictionPolicy, Keyspace, Retained};
use quorate_replica::{Consensus, Memory, MemoryProbe};
use tokio::sync::Notify;

use super::{Node, Process};
use crate::connection::Connection;
use crate::search::indexer::{margin_bytes, memory_limit};

/// The approximate size of a connection without its buffers.
const CONNECTION_BYTES: usize = 4 << 10;
/// A connection's memory use is updated when it has changed by this much, and once per second.
const STEP_BYTES: usize = 4 << 10;
/// The buffers of a few large requests, and the freed pages that the allocator keeps, take about this much on
/// a host of any size.
const HOST_RESERVE_BYTES_MIN: u64 = 256 << 20;
/// The part of the reserve that buffers leave too. The program and the freed pages are resident, but not
/// counted as in use.
const UNCOUNTED_BYTES_MAX: u64 = 128 << 20;

/// The bytes in use that do not count towards `maxmemory`, because eviction would not free them: the queues
/// to other nodes and to the disk, the log's memory, and `startup`. Excluding the last makes a small limit
/// apply to the data. Client buffers count, as in Redis.
pub(crate) fn not_counted(startup: u64, budget: &Budget, consensus: &Consensus) -> u64 {
    let parts = [MemoryUse::Commands, MemoryUse::Bus, MemoryUse::Apply, MemoryUse::Snapshots];
    let queued: usize = parts.into_iter().map(|part| budget.used_by(part)).sum();
    let log = consensus.log().stats();
    startup + queued as u64 + log.bytes_cached + log.bytes_indexed + log.bytes_pending
}

/// Lowers a `maxmemory` that is slightly too high for the host, so that eviction starts before the host is
/// full. A much smaller host is more likely a wrong setting, which must not evict most keys.
fn limit_within_host(maxmemory: u64, host: u64, startup: u64, consensus: &Consensus) -> u64 {
    let log = consensus.log().stats();
    let room = host
        .saturating_sub(2 * host_reserve(host, maxmemory) + startup + log.bytes_cached + log.bytes_indexed);
    if room > maxmemory / 2 { maxmemory.min(room) } else { maxmemory }
}

/// Returns the callback with which the replica measures the memory of this process.
pub(crate) fn memory_probe(
    process: &Process,
    config: Config,
    budget: Budget,
    cluster: Cluster,
) -> MemoryProbe {
    let consensus = cluster.consensus().clone();
    let (in_use, startup, graphs) = (process.memory, process.startup, process.graphs.clone());
    let (search, index_growth) = (process.search_memory.clone(), process.index_growth.clone());
    let detected = process.host_memory;
    Rc::new(move || {
        let (limit, in_use) = (config.own_maxmemory(), in_use());
        let host = host_memory(&config, detected);
        let free = host.map(|host| host.saturating_sub(in_use + host_reserve(host, limit)));
        let is_host_full = free == Some(0);
        if limit == 0 {
            return Memory { used: in_use, free, is_host_full, ..Memory::default() };
        }
        let limit = match host.filter(|host| in_use + 2 * host_reserve(*host, limit) > *host) {
            Some(host) if config.maxmemory_policy() != EvictionPolicy::NoEviction => {
                limit_within_host(limit, host, startup(), &consensus)
            }
            _ => limit,
        };
        // Writes can outrun the indexes. The estimate is rough, so it counts only where a rebuild might no
        // longer fit.
        let in_use = in_use + index_growth.get().saturating_sub(margin_bytes(limit) / 2);
        let used = if in_use > limit {
            let of_search = graphs.retained_bytes() + search.bytes() as u64;
            in_use.saturating_sub(not_counted(startup(), &budget, &consensus) + of_search)
        } else {
            in_use
        };
        let (samples, tenacity) = (config.maxmemory_samples(), config.maxmemory_eviction_tenacity());
        let spares_keys = cluster.lacks_keys();
        Memory { used, limit, samples, tenacity, elsewhere: 0, free, is_host_full, spares_keys }
    })
}

/// The memory of the host that data may not take. An operator who has set `maxmemory` has chosen a reserve,
/// so the node enforces less.
fn host_reserve(host: u64, maxmemory: u64) -> u64 {
    if maxmemory > 0 { host / 20 } else { HOST_RESERVE_BYTES_MIN.clamp(host / 10, host / 4) }
}

/// Has the budget refuse commands and replies for which the host has no room.
pub(crate) fn watch_host(budget: &Budget, process: &Process, config: Config) {
    let (in_use, detected) = (process.memory, process.host_memory);
    budget.watch_host(move |more| {
        let usable = |host: u64| {
            host - UNCOUNTED_BYTES_MAX.min(host / 10).min(host_reserve(host, config.own_maxmemory()))
        };
        host_memory(&config, detected).is_none_or(|host| in_use().saturating_add_signed(more) <= usable(host))
    });
}

/// `host-memory`, or else what the process has `detected`.
fn host_memory(config: &Config, detected: Option<u64>) -> Option<u64> {
    Some(config.host_memory()).filter(|bytes| *bytes > 0).or(detected)
}

impl Node {
    /// The bytes that this node may use, if that is known.
    pub(crate) fn host_memory(&self) -> Option<u64> {
        host_memory(&self.config, self.process.host_memory)
    }

    /// The limit that this node's memory use should stay below, or 0 without one. Where `maxmemory` does not
    /// apply, that is the limit at which search indexes stop growing.
    pub(crate) fn own_memory_limit(&self) -> u64 {
        match self.config.is_exempt_from_maxmemory() {
            true => Some(memory_limit(self)).filter(|limit| *limit < u64::MAX).unwrap_or(0),
            false => self.config.maxmemory(),
        }
    }

    /// Warns of a reader that is nearly full. No write is refused for its sake, so only the operator can make
    /// room.
    pub(crate) fn full_reader_warning(&self) -> Option<String> {
        let (used, limit) = self.memory_use();
        (self.config.is_exempt_from_maxmemory() && limit > 0 && used > limit / 10 * 9).then(|| {
            format!(
                "this reader stores all shards, and uses {} MB of the {} MB at which its search indexes stop \
                 growing: give it more memory, or delete keys",
                used >> 20,
                limit >> 20
            )
        })
    }

    /// Whether `maxmemory-policy` may evict keys without a TTL when this node is at its limit.
    #[must_use]
    pub fn evicts_any_key(&self) -> bool {
        matches!(self.config.maxmemory_policy(), EvictionPolicy::Evict { volatile: false, .. })
            && !self.config.is_exempt_from_maxmemory()
    }

    /// The memory that is not live data, for each owner.
    #[must_use]
    pub fn memory_by_owner(&self) -> Vec<(&'static str, u64)> {
        let sum = |part: fn(Retained) -> usize| {
            self.shards.sum(|log| part(log.with_keyspace(Keyspace::retained)) as u64)
        };
        vec![
            ("lazy_free", sum(|retained| retained.lazy_free)),
            ("history", sum(|retained| retained.history)),
            ("read_snapshots", sum(|retained| retained.views)),
            ("snapshot_scans", sum(|retained| retained.scans)),
            ("region_checkpoints", sum(|retained| retained.regions)),
            ("excess_bookkeeping", sum(|retained| retained.bookkeeping)),
            ("forwarded_replies", self.forwarded_reply_bytes() as u64),
            ("search_queries", self.process.search_memory.bytes() as u64),
            ("search_backlog", self.search.indexer.retained_bytes() as u64),
        ]
    }

    /// The most memory that the results of one parallel execution have taken.
    #[must_use]
    pub fn speculation_peak_bytes(&self) -> usize {
        self.shards
            .all()
            .iter()
            .map(|log| log.with_keyspace(Keyspace::speculation_peak_bytes))
            .max()
            .unwrap_or(0)
    }

    /// The bytes in the keyspaces and the search indexes that are not live data.
    pub(crate) fn retained_bytes(&self) -> u64 {
        self.shards.sum(|log| log.with_keyspace(Keyspace::retained).total() as u64)
            + self.search.indexer.retained_bytes() as u64
    }
}

/// The class of a connection for `client-output-buffer-limit`.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Class {
    /// It has no subscriptions.
    Normal,
    /// It has subscriptions.
    PubSub,
}

/// The total memory of a node's clients, and the limits that are checked with each reply.
#[derive(Debug)]
pub(crate) struct ClientMemory {
    /// The sum of the recorded sizes of all connections.
    total: Cell<usize>,
    /// The number of clients evicted for `maxmemory-clients`.
    pub(crate) evicted: Cell<u64>,
    limits: Arc<Limits>,
    /// Notified when the limit is exceeded.
    exceeded: Notify,
}

/// A copy of the configured limits, which may change on any thread. 0 means no limit.
#[derive(Debug, Default)]
struct Limits {
    clients: AtomicU64,
    normal_output: AtomicU64,
    pubsub_output: AtomicU64,
}

impl Limits {
    fn update(&self, config: &Config) {
        let clients = match config.maxmemory_clients() {
            BytesOrPercent::Bytes(bytes) => bytes,
            BytesOrPercent::Percent(percent) => {
                (config.maxmemory() as u128 * u128::from(percent) / 100) as u64
            }
        };
        let output = config.client_output_buffer_limit();
        self.clients.store(clients, Ordering::Relaxed);
        self.normal_output.store(output.normal.hard_bytes, Ordering::Relaxed);
        self.pubsub_output.store(output.pubsub.hard_bytes, Ordering::Relaxed);
    }
}

impl ClientMemory {
    pub(crate) fn new(config: &Config) -> Rc<Self> {
        let limits = Arc::new(Limits::default());
        limits.update(config);
        let this = Rc::new(Self {
            total: Cell::new(0),
            evicted: Cell::new(0),
            limits: limits.clone(),
            exceeded: Notify::new(),
        });
        let follower = config.clone();
        config.on_change(move |_| limits.update(&follower));
        this
    }

    /// The approximate memory of all clients, in bytes.
    pub(crate) fn total(&self) -> usize {
        self.total.get()
    }

    /// Waits until the clients exceed `maxmemory-clients`.
    pub(crate) async fn exceeded(&self) {
        self.exceeded.notified().await;
    }

    fn limit(&self) -> u64 {
        self.limits.clients.load(Ordering::Relaxed)
    }

    fn record(&self, before: usize, now: usize) {
        let held = (self.total.get() + now).saturating_sub(before);
        self.total.set(held);
        if now > before && self.limit() > 0 && held as u64 > self.limit() {
            self.exceeded.notify_one();
        }
    }
}

/// The memory of one connection apart from its replies.
#[derive(Debug)]
pub(crate) struct ConnectionMemory {
    all_clients: Rc<ClientMemory>,
    /// The connection's total, as last recorded in [`ClientMemory`].
    recorded: Cell<usize>,
    /// The input buffer.
    pub(crate) input: Cell<usize>,
    /// The commands that MULTI has queued.
    pub(crate) queued: Cell<usize>,
    /// Subscriptions, watched keys and tracking prefixes.
    pub(crate) quota: Cell<usize>,
}

impl ConnectionMemory {
    pub(crate) fn new(memory: Rc<ClientMemory>) -> Self {
        Self {
            all_clients: memory,
            recorded: Cell::new(0),
            input: Cell::new(0),
            queued: Cell::new(0),
            quota: Cell::new(0),
        }
    }
}

impl Drop for ConnectionMemory {
    fn drop(&mut self) {
        self.all_clients.record(self.recorded.get(), 0);
    }
}

impl Connection {
    /// The connection's class for `client-output-buffer-limit`.
    pub(crate) fn class(&self) -> Class {
        // They are borrowed while a subscriber's command writes its reply.
        if self.subscriptions.try_borrow().is_ok_and(|all| all.is_empty()) {
            Class::Normal
        } else {
            Class::PubSub
        }
    }

    /// The connection's approximate memory in bytes, given `output` bytes of replies.
    fn memory_with_output(&self, output: usize) -> usize {
        let ConnectionMemory { input, queued, quota: registered, .. } = &self.memory;
        let held = input.get() + queued.get() + registered.get() + self.peer.names_bytes();
        CONNECTION_BYTES + output + held
    }

    /// The connection's approximate memory in bytes, including its buffered replies.
    pub(crate) fn memory_bytes(&self) -> usize {
        self.memory_with_output(self.output.bytes())
    }

    /// Records the connection's memory if it has changed significantly. `output` is the size of its replies.
    pub(crate) fn account_memory(&self, output: usize) {
        let before = self.memory.recorded.get();
        let now = if self.closing.get() { 0 } else { self.memory_with_output(output) };
        if now.abs_diff(before) >= STEP_BYTES || now == 0 {
            self.memory.recorded.set(now);
            self.memory.all_clients.record(before, now);
        }
    }

    /// Records the connection's memory unconditionally.
    fn account_memory_exactly(&self) {
        let before = self.memory.recorded.get();
        let now = if self.closing.get() { 0 } else { self.memory_bytes() };
        self.memory.recorded.set(now);
        self.memory.all_clients.record(before, now);
    }

    /// Whether `output` bytes exceed the hard limit of `client-output-buffer-limit`.
    pub(crate) fn exceeds_hard_limit(&self, output: usize) -> bool {
        let limits = &self.memory.all_clients.limits;
        // Compare with both limits first, which is cheaper than finding the class.
        let (normal, pubsub) =
            (limits.normal_output.load(Ordering::Relaxed), limits.pubsub_output.load(Ordering::Relaxed));
        let exceeds = |limit: u64| limit > 0 && output as u64 > limit;
        (exceeds(normal) || exceeds(pubsub))
            && exceeds(match self.class() {
                Class::Normal => normal,
                Class::PubSub => pubsub,
            })
    }
}

impl Class {
    /// The output limits of this class.
    pub(crate) fn limit(self, limits: &OutputLimits) -> OutputLimit {
        match self {
            Self::Normal => limits.normal,
            Self::PubSub => limits.pubsub,
        }
    }
}

impl Node {
    /// Disconnects the largest clients until the total is within `maxmemory-clients`.
    pub(crate) fn evict_clients(&self) {
        let clients = self.clients();
        clients.iter().for_each(|c| c.account_memory_exactly());
        let limit = self.client_memory.limit();
        if limit == 0 || self.client_memory.total() as u64 <= limit {
            return;
        }
        let mut largest: Vec<_> =
            clients.into_iter().filter(|c| !c.modes.no_evict.get() && !c.closing.get()).collect();
        largest.sort_by_key(|c| std::cmp::Reverse(c.memory.recorded.get()));
        for c in largest {
            if self.client_memory.total() as u64 <= limit {
                break;
            }
            tracing::info!(
                client = c.id,
                bytes = c.memory.recorded.get(),
                "disconnecting a client: maxmemory-clients"
            );
            c.close();
            c.account_memory_exactly();
            self.client_memory.evicted.set(self.client_memory.evicted.get() + 1);
        }
    }
}
