//! The shard replicas of a node, and the routing of keys to them.

use std::cell::{Cell, OnceCell, RefCell};
use std::collections::BTreeMap;
use std::io;
use std::ops::Range;
use std::sync::Arc;
use std::time::Duration;

use futures_util::future::join_all;
use quorate_env::{Instant, clock};
use quorate_inject::{Bug, is_injected};
use quorate_keyspace::command::Command;
use quorate_keyspace::{
    INITIAL_VOTERS_PREFIX, Keyspace, SHARDS_MAX, ShardSet, SlotMap, Usage, log_generation,
};
use quorate_replica::{DiskPressure, NodeId, Options, Replica, ShardSize, Stats, on_executor};
use tokio::sync::{Notify, mpsc};
use tokio::task::spawn_local;

use super::closing::HasClosedLogs;
use super::table::TableCache;
use crate::membership::Cluster;

/// How often to check whether the shards of the newest slot map are open.
const POLL_INTERVAL: Duration = Duration::from_millis(5);

/// How long a start waits for the quorum of the other logs, once log 0 has caught up. Nodes that are started
/// together do not come up at the same moment.
const START_QUORUM_WAIT: Duration = Duration::from_secs(10);

/// After an ACL change, authentication waits up to this long for all shards to apply it. The limit lets
/// operators log in to a node that is partitioned meanwhile.
const ACL_SYNC_TIMEOUT: Duration = Duration::from_secs(10);

/// What this node has seen of a slot migration.
#[derive(Clone, Copy)]
struct MigrationProgress {
    /// The number of shards to which the migration leads.
    shards: usize,
    since: Instant,
    /// The slots that were left at `since`, and at the last check.
    first: usize,
    last: usize,
}

/// A node's replicas of all shards, and the slot map that routes keys to them.
pub struct Shards {
    /// Element `n` lists the first `n + 1` replicas, so that borrowed slices stay valid when a shard is
    /// added.
    lists: [OnceCell<Vec<Replica>>; SHARDS_MAX],
    open: Cell<usize>,
    /// The generation of logs that shard 0 has reached. While it replays its log, that may be older than the
    /// stored one.
    pub(super) generation: Cell<u32>,
    /// The newest slot map that any local shard knows.
    newest: RefCell<Arc<SlotMap>>,
    /// The slot map used for routing, all of whose shards are open. A shard reroutes commands for keys that
    /// it does not own.
    slot_map: RefCell<Arc<SlotMap>>,
    pub(super) is_sharded: Cell<bool>,
    /// Notified when the replicated settings of a shard change.
    changed: Notify,
    /// When a shard's ACL users last changed, unless all shards are known to agree since.
    users_changed: Cell<Option<Instant>>,
    /// For each shard, the total command count at the last sample, and the count in the second before it.
    rates: RefCell<Vec<(u64, u64)>>,
    /// The number of evictable keys in each shard at the last count.
    evictable: RefCell<Vec<u64>>,
    /// Notified when a shard asks for those counts, which means that memory is over the limit.
    is_full: Notify,
    migration_progress: Cell<Option<MigrationProgress>>,
    pub(super) table: TableCache,
}

impl Default for Shards {
    fn default() -> Self {
        Self::new()
    }
}

impl Shards {
    /// Creates an empty set. Shard 0 must be [added](Self::add) before any other call.
    pub fn new() -> Self {
        Self {
            lists: std::array::from_fn(|_| OnceCell::new()),
            open: Cell::new(0),
            generation: Cell::new(0),
            newest: RefCell::default(),
            slot_map: RefCell::default(),
            is_sharded: Cell::new(false),
            changed: Notify::new(),
            users_changed: Cell::new(None),
            rates: RefCell::default(),
            evictable: RefCell::default(),
            is_full: Notify::new(),
            migration_progress: Cell::new(None),
            table: TableCache::default(),
        }
    }

    /// Adds the replica of the next shard.
    pub fn add(&self, replica: Replica) {
        let list = self.opened().iter().cloned().chain([replica]).collect();
        self.lists[self.open.replace(self.open.get() + 1)].get_or_init(|| list);
        self.adopt_newest_slot_map();
    }

    /// Updates the slot map from a shard's replicated settings.
    pub fn on_settings_changed(&self, shard: usize, directory: &BTreeMap<String, Vec<u8>>) {
        let generation = log_generation(directory);
        if shard == 0 && generation > self.generation.get() {
            // The epochs of the slot map start again.
            self.generation.set(generation);
            self.newest.take();
            self.slot_map.take();
            self.is_sharded.set(false);
            self.changed.notify_one();
        }

        let Some(slot_map) = SlotMap::of(directory).filter(|_| generation == self.generation.get()) else {
            return;
        };
        self.is_sharded.set(true);
        if slot_map.epoch() > self.newest.borrow().epoch() {
            self.newest.replace(Arc::new(slot_map));
            self.adopt_newest_slot_map();
        }
        self.changed.notify_one();
    }

    /// Records that a shard's ACL users have changed.
    pub fn on_users_changed(&self) {
        self.users_changed.set(Some(Instant::now()));
    }

    /// Whether only some shards have applied an ACL change. Shard 0 decides authentication, and the result
    /// must be consistent with what the client reads from any shard (R24).
    pub fn users_are_changing(&self) -> bool {
        let users = |shard: &Replica| shard.with_keyspace(|k| k.users().clone());
        let differ = || self.all().windows(2).any(|pair| users(&pair[0]) != users(&pair[1]));
        self.users_changed
            .set(self.users_changed.get().filter(|at| at.elapsed() < ACL_SYNC_TIMEOUT && differ()));
        self.users_changed.get().is_some()
    }

    fn adopt_newest_slot_map(&self) {
        let newest = self.newest.borrow();
        if newest.count() <= self.running().len() {
            self.slot_map.replace(newest.clone());
        }
    }

    /// The slot map that this node routes by.
    pub fn slot_map(&self) -> Arc<SlotMap> {
        self.slot_map.borrow().clone()
    }

    /// Whether no local shard knows a newer slot map.
    pub fn is_newest(&self, slot_map: &SlotMap) -> bool {
        slot_map.epoch() == self.newest.borrow().epoch()
    }

    /// Whether a shard has applied the latest migration to or from it that any local shard knows of.
    pub fn is_current(&self, shard: &Keyspace) -> bool {
        shard.slot_map().is_some_and(|own| {
            own.agrees_on(&self.newest.borrow(), shard.shard()) || is_injected(Bug::ReturnedKeyReadLocally)
        })
    }

    /// Whether a locally hosted shard has yet to import or drop the keys of a committed slot migration.
    pub fn lags_behind_migration(&self) -> bool {
        let lags = |shard: &Keyspace| shard.slot_map().is_some() && !self.is_current(shard);
        self.all().iter().any(|shard| !shard.is_non_hosting() && shard.with_keyspace(lags))
    }

    /// The replicas of all shards in the slot map, starting with shard 0.
    pub fn all(&self) -> &[Replica] {
        &self.opened()[..self.slot_map.borrow().count()]
    }

    /// Like [`Self::all`], including shards that are still being bootstrapped.
    pub fn running(&self) -> &[Replica] {
        let opened = self.opened();
        if self.has_closed_replicas() { &opened[..1] } else { opened }
    }

    /// Like [`Self::running`], including closed shards. It never gets shorter, so a shard number stays valid
    /// across an `await`.
    pub fn opened(&self) -> &[Replica] {
        self.lists[self.open.get().saturating_sub(1)].get().map_or(&[], Vec::as_slice)
    }

    /// The keyspace usage counters, summed over all shards.
    pub fn usage(&self) -> Usage {
        let each = self.all().iter().map(|replica| replica.with_keyspace(Keyspace::usage));
        each.reduce(|a, b| a + b).unwrap_or_default()
    }

    /// The request statistics of this node's clients, summed over all shards.
    pub fn stats(&self) -> Stats {
        self.all().iter().map(Replica::stats).reduce(|a, b| a + b).unwrap_or_default()
    }

    /// Sums a value over all shards.
    pub fn sum(&self, of: impl Fn(&Replica) -> u64) -> u64 {
        self.all().iter().map(of).sum()
    }

    /// Whether there is more than one shard, or soon will be.
    pub fn is_multi_shard(&self) -> bool {
        self.is_sharded.get()
    }

    /// The shards that a command needs.
    pub fn shard_set(&self, command: &Command, args: &[&[u8]]) -> ShardSet {
        if self.is_multi_shard() { self.slot_map.borrow().shard_set(command, args) } else { ShardSet::One(0) }
    }

    /// The number of the shard that owns a key.
    pub fn of(&self, key: &[u8]) -> usize {
        self.slot_map.borrow().shard_of(key)
    }

    /// The replica of the shard that owns a key.
    pub fn with_key(&self, key: &[u8]) -> &Replica {
        &self.opened()[self.of(key)]
    }

    /// At the start of the node: waits until all announced shards are open, and those in the slot map have
    /// applied everything committed before the call.
    ///
    /// A log other than log 0 is [left behind](Replica::defer_catch_up) if it `lacks_quorum`, so that a lost
    /// group does not keep clients from the others. A log with a quorum is awaited however long it replays.
    pub async fn catch_up(&self, lacks_quorum: impl Fn(usize) -> bool) {
        let first = &self.opened()[0];
        first.catch_up().await;
        while self.is_close_pending()
            || self.founders_of_next().is_some()
            || !self.is_newest(&self.slot_map())
        {
            clock::sleep(POLL_INTERVAL).await;
        }
        first.consensus().mark_shards_open();

        let logs = self.all();
        let behind = || logs.iter().enumerate().filter(|(_, log)| !log.is_ready());
        let only_lost_logs_are_behind = async {
            clock::sleep(START_QUORUM_WAIT).await;
            while !behind().all(|(number, _)| lacks_quorum(number)) {
                clock::sleep(POLL_INTERVAL).await;
            }
        };
        tokio::select! {
            biased;
            _ = join_all(logs[1..].iter().map(Replica::catch_up)) => {}
            () = only_lost_logs_are_behind => {}
        }

        for (number, log) in behind() {
            tracing::warn!(log = number, "this log has no quorum: the start continues without it");
            log.defer_catch_up();
        }
    }

    /// Whether some log [is outdated](Replica::is_outdated).
    #[must_use]
    pub fn has_outdated_log(&self) -> bool {
        self.all().iter().any(Replica::is_outdated)
    }

    /// Waits until no log is outdated, before the start changes `what` in all logs. Each attempt at such a
    /// change would lock the healthy logs until it fails.
    pub async fn wait_for_all_logs(&self, what: &str) {
        if let Some(log) = self.all().iter().position(Replica::is_outdated) {
            tracing::warn!(log, "the start waits for this log, because it must change {what} in all logs");
        }
        while self.has_outdated_log() {
            clock::sleep(POLL_INTERVAL).await;
        }
    }

    /// The initial membership of the first shard that is not open, if shard 0 has announced it.
    fn founders_of_next(&self) -> Option<Vec<u8>> {
        // A replay of shard 0 announces shards that are closed by now (R231).
        if self.generation.get() != self.stored_generation() {
            return None;
        }
        let name = format!("{INITIAL_VOTERS_PREFIX}{}", self.running().len());
        self.opened()[0].with_keyspace(|k| k.metadata().get(&name).cloned())
    }

    /// Opens each shard that shard 0 announces, and closes those that it closes, for as long as the node
    /// runs. Returns when an open shard stops, with its result, or with [`HasClosedLogs`].
    pub async fn keep_open(&self, cluster: &Cluster, options: impl Fn(usize) -> Options) -> io::Result<()> {
        let (ended, mut why) = mpsc::unbounded_channel();
        loop {
            if self.is_close_pending() {
                if let Some(deletion) = self.close(cluster).await? {
                    let ended = ended.clone();
                    spawn_local(async move { deletion.await.map_err(|error| ended.send(Err(error))) });
                }
                continue;
            }

            let number = self.open.get();
            let Some(founders) = self.founders_of_next() else {
                tokio::select! {
                    biased;
                    Some(why) = why.recv() => return why,
                    () = self.changed.notified() => continue,
                }
            };
            if self.has_closed_replicas() {
                return Err(io::Error::other(HasClosedLogs));
            }

            let (consensus, feed) = cluster.open_shard(number as u32, &founders).await?;
            let group = consensus.clone();
            let options = options(number);
            let executor = options.executor.clone();
            let (replica, runner) =
                on_executor(&*executor, move || Replica::new(consensus, feed, options)).await?;
            let (ended, driver) = (ended.clone(), spawn_local(runner.run()));
            spawn_local(async move {
                let result = driver.await.unwrap_or_else(|panic| Err(io::Error::other(panic)));
                if !group.is_closed() {
                    let _ = ended.send(result);
                }
            });
            self.add(replica);
        }
    }
}

/// The status of a shard, as seen from this node.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct ShardInfo {
    /// The shard number, from 0.
    pub number: usize,
    /// Its slots.
    pub slots: Vec<Range<u16>>,
    /// Its leader, if it has one.
    pub leader: Option<NodeId>,
    /// The number of its log.
    pub log: usize,
    /// The node that cluster clients are sent to.
    pub advertised: Option<NodeId>,
    /// The members of its Raft group.
    pub nodes: Vec<NodeId>,
    /// The number of keys.
    pub keys: u64,
    /// The approximate size of its keys and values.
    pub bytes: u64,
    /// The commands of this node's clients that it executed in the last second.
    pub ops_per_second: u64,
    /// The last entry of its log that this node has applied.
    pub applied: u64,
}

impl ShardInfo {
    /// Its slot ranges for display: `0-99,200-299`.
    #[must_use]
    pub fn slots_text(&self) -> String {
        let ranges = self.slots.iter().map(|slots| format!("{}-{}", slots.start, slots.end - 1));
        ranges.collect::<Vec<_>>().join(",")
    }
}

impl Shards {
    /// The status of all shards.
    pub fn status(&self) -> Vec<ShardInfo> {
        let rates = self.rates.borrow();
        let see = |(number, (replica, slots)): (usize, (&Replica, _))| {
            let (ShardSize { keys, bytes, .. }, applied) =
                (replica.shard_size(), replica.with_keyspace(Keyspace::index));
            let view = replica.consensus().view();
            let (leader, ops_per_second) = (view.leader, rates.get(number).map_or(0, |(_, rate)| *rate));
            ShardInfo {
                number,
                slots,
                leader,
                log: number,
                advertised: leader,
                nodes: view.members.into_keys().collect(),
                keys,
                bytes,
                ops_per_second,
                applied,
            }
        };
        self.all().iter().zip(self.slot_map().slots()).enumerate().map(see).collect()
    }

    /// If the shared log exceeds `most` bytes, makes the shard that pins its oldest segment compact its log.
    /// Otherwise a rarely written shard would retain the log of all the others (R48). Under disk pressure,
    /// the limit follows the cost of that shard's snapshot instead.
    pub fn limit_log_size(&self, most: u64) {
        // A witness applies `follower-log-max` to all logs together only if a data node misses them together.
        let voters = Vec::from_iter(self.running().iter().map(|shard| shard.consensus().view().voters));
        let share_voters = voters.iter().all(|of_shard| *of_shard == voters[0]);
        self.running().iter().for_each(|shard| shard.set_logs_share_voters(share_voters));

        let first = self.opened()[0].consensus();
        let stats = first.log().stats();
        let holder = stats.held_by.and_then(|shard| self.running().get(shard.number() as usize));
        let Some(holder) = holder.filter(|_| self.is_multi_shard()) else { return };

        let least = most.min(2 * first.log().segment_bytes());
        let most = match first.disk_pressure() {
            // Large shards retain that much log anyway, and their snapshots would cost more than they free.
            DiskPressure::None => most.max(2 * self.sum(Replica::snapshot_bytes)),
            DiskPressure::Moderate => least.max(holder.snapshot_bytes()),
            // The margin before writes are refused is at least this large.
            DiskPressure::Severe => least.max(holder.snapshot_bytes() / 4),
        };
        if stats.bytes_on_disk > most {
            holder.compact_whole_log();
        }
    }

    /// Updates the command rates. Call it once per second.
    pub fn sample(&self) {
        let mut rates = self.rates.borrow_mut();
        rates.resize(self.all().len(), (0, 0));
        for (replica, rate) in self.all().iter().zip(&mut *rates) {
            let stats = replica.stats();
            let now = stats.writes + stats.reads;
            *rate = (now, now.saturating_sub(rate.0));
        }
    }

    /// Records how many slots are left to migrate until there are `shards` shards. Returns how many this node
    /// has seen migrate, and the estimated seconds remaining.
    pub fn progress(&self, shards: usize, left: usize) -> (usize, Option<usize>) {
        // One migration can end and the next one begin between two checks.
        let is_same_plan = |seen: &MigrationProgress| seen.shards == shards && left <= seen.last && left > 0;
        let same_plan = self.migration_progress.get().filter(is_same_plan);
        let (since, first) = same_plan.map_or((Instant::now(), left), |seen| (seen.since, seen.first));
        self.migration_progress.set(Some(MigrationProgress { shards, since, first, last: left }));

        let ms = (since.elapsed().as_millis() as usize * left).checked_div(first - left);
        (first - left, if left == 0 { Some(0) } else { ms.map(|ms| ms.div_ceil(1000)) })
    }

    /// A warning about pinned keys, which did not migrate with their slots.
    pub fn warning(&self) -> Option<String> {
        let shards: std::collections::BTreeSet<usize> =
            self.slot_map().pins().map(|(_, shard)| shard).collect();
        let shards = shards.iter().map(usize::to_string).collect::<Vec<_>>().join(",");
        let count = self.slot_map().pins().len();
        (count > 0).then(|| {
            format!(
                "{count} values are larger than move-value-max and have not moved from shard {shards}: \
                 QUORATE SLOTS lists them"
            )
        })
    }

    /// Counts the keys that may be evicted.
    pub fn count_evictable(&self) {
        self.evictable
            .replace(self.all().iter().map(|shard| shard.with_keyspace(Keyspace::evictable)).collect());
    }

    /// Recounts evictable keys frequently while memory is over the limit, because writes are admitted as long
    /// as any seem to remain.
    pub async fn count_while_full(&self) {
        loop {
            self.is_full.notified().await;
            self.count_evictable();
            clock::sleep(Duration::from_millis(1)).await;
        }
    }

    /// The number of evictable keys in all other shards at the last count.
    pub fn evictable_in_others(&self, shard: usize) -> u64 {
        let counts = self.evictable.borrow();
        let beside = counts.iter().sum::<u64>() - counts.get(shard).unwrap_or(&0);
        if beside > 0 {
            self.is_full.notify_one();
        }
        beside
    }
}
