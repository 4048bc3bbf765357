//! The whole state of one replica of a shard.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::AtomicU64;

use quorate_data::level::{self, Behaviour};
use quorate_script::{Library, LogLine, Scripts, Sha};

use super::observers::change_capture::Capture;
use super::observers::events::{EventBuffer, Interest, KeyspaceEvent, NotifyFlags};
use super::observers::psync_journal::Journal;
use super::observers::subscribers::SubscriberCounts;
use super::patterns::blocked_clients::{BlockedClients, BlockedId};
use super::patterns::cache_leases::CacheLeases;
use super::patterns::due_calls::DueCalls;
use super::patterns::once_sessions::OnceSessions;
use super::patterns::timers::Timers;
use super::regions::Regions;
use super::requests::budget::{Budget, WrittenKeys};
use super::requests::rollback::UndoLog;
use super::sharding::migration_inventory::Inventory;
use super::sharding::slot_map::SlotMap;
use super::snapshots::snapshot_scan::SnapshotScan;
use super::storage::hll_cache::HllCache;
use super::storage::key::KnownHash;
use super::storage::lazy_free::LazyFree;
use super::timelines::deletions::Deletions;
use super::transactions::access_set::AccessSet;
use super::transactions::txn_locks::TxnLocks;
use super::transactions::write_set::WriteSet;
use super::versions::history::History;
use super::versions::read_views::ReadViews;
use super::versions::retention::flushed::FlushedTables;
use super::versions::retention::writes::{ChangeKind, Writes};
use crate::state::catalog::renames::Renames;
use crate::state::catalog::search_indexes::Catalog;
use crate::state::catalog::settings::Settings;
use crate::state::catalog::users::{ALL_CHANNELS, Acl, CHANNELS_SETTING, DEFAULT_USER};
use crate::state::observers::reports::Reports;
use crate::state::snapshots::digest::ContentDigest;
use crate::state::snapshots::snapshot::Snapshot;
use crate::state::storage::access::AccessTracker;
use crate::state::storage::changes::Effect;
use crate::state::storage::counters::{Counters, Usage};
use crate::state::storage::database::{Database, NEVER_MS};
use crate::state::storage::sizes::Sizes;
use crate::state::storage::table::Record;

/// The default number of databases.
pub const DATABASES_DEFAULT: usize = 16;

/// The replicated setting for the number of databases. The node that bootstraps the cluster writes it before
/// the first client command, so the log alone decides the number on every node.
pub const DATABASES_SETTING: &str = "config.databases";

/// The replicated setting that selects the keyspace notifications.
const EVENTS_SETTING: &str = "config.notify-keyspace-events";

/// All data of one replica of a shard. It is a pure function of the Raft log (R11).
#[derive(Debug)]
pub struct Keyspace {
    pub(crate) databases: Vec<Database>,
    pub(crate) meta: Meta,
    /// The parsed form of the replicated settings in `meta`.
    pub(crate) settings: Settings,
    /// The renamed commands that the nodes have published, also derived from the settings.
    pub(crate) renames: Renames,
    /// Local to this node; not replicated.
    pub(crate) reports: Reports,
    /// Sources of scripts and functions, and this node's interpreter.
    pub(crate) scripts: Scripts,
    /// The clients that are blocked on keys.
    pub(crate) blocked: BlockedClients,
    /// The timers of queues and streams.
    pub(crate) timers: Timers,
    /// The locks and commit records of cross-shard transactions.
    pub(crate) txn_locks: TxnLocks,
    /// The slot map, derived from the settings. `None` until the cluster starts to have several shards.
    pub(crate) slot_map: Option<Arc<SlotMap>>,
    /// Local to this node; not replicated.
    pub(crate) inventory: Inventory,
    pub(crate) sizes: Sizes,
    pub(crate) deletions: Deletions,
    /// Blocked commands whose keys have migrated, each as a payload of its own; not replicated.
    pub(crate) displaced: Vec<(BlockedId, Vec<u8>)>,
    /// Due jobs that this shard cannot execute alone; not replicated.
    pub(crate) due_calls: DueCalls,
    /// The hash of the first key of the command that is being applied.
    pub(crate) known_hash: KnownHash,
    /// The snapshot, the digest, the undo log and the PSYNC journal, where active.
    pub(crate) observers: Observers,
    /// The most memory that the results of one parallel run have taken; not replicated.
    pub(crate) speculation_peak: usize,
    /// The index of an entry, and the bytes that COPY has copied in it; not replicated.
    pub(crate) copied: (u64, usize),
    /// The charges of the current entry. They follow from the log, and end with the entry.
    pub(crate) budget: Budget,
    /// The free bytes of this host, or `u64::MAX` if they are unknown; not replicated.
    pub(super) free_memory: AtomicU64,
    /// The keys that the running request has written, while the budget or [`crate::entry::growth`] needs
    /// them.
    pub(crate) written: Option<WrittenKeys>,
    /// Whether the running command has changed anything.
    pub(super) changed: bool,
    /// The number of changes to the replicated settings since this keyspace was created; not replicated.
    metadata_changes: u64,
    /// Local to this node; not replicated.
    pub(crate) counters: Counters,
    /// Local to this node; not replicated.
    pub(crate) hll_cache: HllCache,
    /// Local to this node; not replicated.
    pub(crate) access: AccessTracker,
    /// Whether the leader was short of memory when it proposed the current entry.
    pub(crate) memory_short: bool,
    /// Whether the cluster had too few voters for writes at that time.
    pub(crate) few_replicas: bool,
    /// The pub/sub subscriber counts that the current entry carries.
    pub(crate) subscribers: SubscriberCounts,
    /// Local to this node; not replicated.
    pub(crate) events: EventBuffer,
    /// The number of the user whose command is running; not replicated.
    pub(crate) caller: u64,
    /// The blocked command that is being retried; not replicated.
    pub(crate) retried: Option<BlockedId>,
    /// Local to this node; not replicated.
    pub(crate) request_observer: Option<Arc<dyn super::observers::request_observer::RequestObserver>>,
    /// The number of changes to users since this keyspace was created; not replicated.
    users_changes: u64,
    /// A hash of the effects of the current entry on keys, for the running digest.
    pub(crate) effects: u64,
    /// Set only in a [`Workspace`](crate::Workspace).
    pub(crate) access_set: Option<Box<AccessSet>>,
    /// Set only in the scratch keyspace of a worker thread.
    pub(crate) write_set: Option<Box<WriteSet>>,
}

/// The replicated state other than the keys.
#[derive(Clone, Debug)]
pub(crate) struct Meta {
    /// The cluster version, which selects the [behaviour](level::behaviour) of commands.
    pub(crate) level: u16,
    /// The number of write commands that have changed something.
    pub(crate) version: u64,
    pub(crate) index: u64,
    pub(crate) term: u64,
    pub(crate) time_ms: u64,
    /// The running digest.
    pub(crate) digest: u64,
    /// The cluster's secret hash key. All zeros until the bootstrap entry.
    pub(crate) hash_key: [u8; 16],
    /// All zeros until the bootstrap entry.
    pub(crate) cluster_id: [u8; 16],
    /// The last fencing token issued.
    pub(crate) last_token: u64,
    /// Until this time, claimed jobs stay with their workers even if the visibility timeout has passed.
    pub(crate) grace_ms: u64,
    /// The term of the last entry that carried a timestamp.
    pub(crate) timed_term: u64,
    pub(crate) sessions: OnceSessions,
    pub(crate) leases: CacheLeases,
    pub(crate) metadata: BTreeMap<String, Vec<u8>>,
    /// The last applied batch of each gateway node.
    pub(crate) gateways: BTreeMap<u64, GatewayCursor>,
    pub(crate) users: Arc<Acl>,
    pub(crate) indexes: Arc<Catalog>,
}

impl Default for Meta {
    fn default() -> Self {
        Self {
            level: level::OLDEST,
            version: 0,
            index: 0,
            term: 0,
            time_ms: 0,
            digest: 0,
            hash_key: [0; 16],
            cluster_id: [0; 16],
            last_token: 0,
            grace_ms: 0,
            timed_term: 0,
            sessions: OnceSessions::default(),
            leases: CacheLeases::default(),
            metadata: BTreeMap::new(),
            gateways: BTreeMap::new(),
            users: Arc::default(),
            indexes: Arc::default(),
        }
    }
}

/// The position of the last applied batch of one gateway node, used to reject duplicates and gaps.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, serde::Serialize, serde::Deserialize)]
pub struct GatewayCursor {
    /// The node's start counter.
    pub start: u64,
    /// Incremented whenever the node restarts its batch numbering within one start.
    pub epoch: u32,
    /// The sequence number of the batch, from 1.
    pub seq: u64,
}

/// What happens to the TTL when a value is set.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Expiry {
    /// The TTL is kept.
    Keep,
    /// The TTL is removed.
    Clear,
    /// The key expires at this log time, in milliseconds.
    At(u64),
}

/// The key counts of one database.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, serde::Serialize, serde::Deserialize)]
pub struct DatabaseStats {
    /// Keys, not counting expired ones.
    pub keys: usize,
    /// Keys with a TTL, including expired keys that are not reclaimed yet.
    pub expires: usize,
}

/// Everything that needs the old value of a record before it changes: the snapshot scans, the undo log, the
/// PSYNC journal, the read views, the history, and the state of an active-active region.
#[derive(Debug, Default)]
pub(crate) struct Observers {
    pub(crate) snapshot: Option<Box<Snapshot>>,
    pub(crate) digest: Option<Box<ContentDigest>>,
    /// The index of the last entry that asked the replicas to compare their contents.
    pub(crate) comparison_index: Option<u64>,
    pub(crate) undo: Option<Box<UndoLog>>,
    pub(crate) journal: Option<Box<Journal>>,
    pub(crate) views: ReadViews,
    pub(crate) history: Option<Box<History>>,
    /// Unlike the others, this is replicated state.
    pub(crate) regions: Option<Box<Regions>>,
    pub(super) writes: Writes,
    pub(super) flushed: FlushedTables,
    /// Deleted data that is being freed in slices.
    pub(super) garbage: LazyFree,
}

impl Observers {
    pub(super) fn all(&mut self) -> impl Iterator<Item = &mut SnapshotScan> {
        let snapshot = self.snapshot.as_mut().map(|snapshot| &mut snapshot.contents.scan);
        let digest = self.digest.as_mut().map(|digest| &mut digest.contents.scan);
        let copies = self.journal.iter_mut().flat_map(|journal| journal.scans.values_mut());
        snapshot.into_iter().chain(digest).chain(copies)
    }

    /// Whether nothing needs old values, or the size of a write.
    #[inline]
    pub(crate) fn is_idle(&self) -> bool {
        self.snapshot.is_none()
            && self.digest.is_none()
            && self.undo.is_none()
            && self.journal.is_none()
            && self.history.is_none()
            && self.regions.is_none()
            && self.views.is_empty()
            && !self.garbage.is_over_limit()
    }

    #[inline]
    pub(super) fn save_old(&mut self, db: usize, hash: u64, record: &Record, kind: ChangeKind) {
        if !self.is_idle() {
            self.save_old_for_all(db, hash, record, kind);
        }
    }

    fn save_old_for_all(&mut self, db: usize, hash: u64, record: &Record, kind: ChangeKind) {
        for scan in self.all() {
            scan.save_old(db, hash, record);
        }
        // After a rollback, the scan would find the record again.
        if let (Some(digest), ChangeKind::InPlace, None) = (&mut self.digest, kind, &self.undo) {
            digest.before_change(hash, &record.value);
        }
        if let Some(history) = &mut self.history {
            history.save_old(db, hash, record, kind);
        }
        self.views.save_old(db, hash, record);
        if kind != ChangeKind::Expiry {
            self.track_write(db, hash, record.key.as_bytes(), Some(record), kind);
        }
        let is_removed = kind == ChangeKind::Removal;
        if let Some(undo) = &mut self.undo {
            undo.save_old(db, hash, record, kind);
        }
        if let Some(journal) = &mut self.journal {
            journal.save_old(db, record, is_removed);
        }
        if let Some(regions) = &mut self.regions {
            regions.save_old(db, hash, record, is_removed);
        }
    }

    /// The rollback marks of the snapshot scan and the digest scan.
    pub(super) fn marks(&self) -> [Option<usize>; 2] {
        let snapshot = self.snapshot.as_ref().map(|snapshot| snapshot.contents.scan.mark());
        [snapshot, self.digest.as_ref().map(|digest| digest.contents.scan.mark())]
    }

    /// Rolls both scans back to their marks.
    pub(super) fn rollback_to(&mut self, [snapshot, digest]: [Option<usize>; 2]) {
        if let (Some(of), Some(mark)) = (&mut self.snapshot, snapshot) {
            of.contents.scan.rollback_to(mark);
        }
        if let (Some(of), Some(mark)) = (&mut self.digest, digest) {
            of.contents.scan.rollback_to(mark);
        }
    }
}

impl Keyspace {
    /// An empty keyspace with this many databases.
    ///
    /// # Panics
    /// Unless there are between 1 and 65,535 of them.
    #[must_use]
    pub fn new(databases: usize) -> Self {
        assert!((1..=usize::from(u16::MAX)).contains(&databases), "{databases} databases");
        Self {
            databases: (0..databases).map(|_| Database::new()).collect(),
            meta: Meta::default(),
            settings: Settings::of(&Meta::default()),
            scripts: Scripts::default(),
            blocked: BlockedClients::default(),
            timers: Timers::default(),
            txn_locks: TxnLocks::default(),
            slot_map: None,
            inventory: Inventory::default(),
            sizes: Sizes::default(),
            deletions: Deletions::default(),
            displaced: Vec::new(),
            due_calls: DueCalls::default(),
            known_hash: KnownHash::default(),
            observers: Observers::default(),
            speculation_peak: 0,
            copied: (0, 0),
            budget: Budget::default(),
            free_memory: AtomicU64::new(u64::MAX),
            written: None,
            changed: false,
            metadata_changes: 0,
            counters: Counters::default(),
            hll_cache: HllCache::default(),
            access: AccessTracker::default(),
            memory_short: false,
            few_replicas: false,
            subscribers: SubscriberCounts::default(),
            events: EventBuffer::default(),
            caller: DEFAULT_USER,
            retried: None,
            request_observer: None,
            renames: Renames::default(),
            reports: Reports::default(),
            users_changes: 0,
            effects: 0,
            access_set: None,
            write_set: None,
        }
    }

    /// The number of databases.
    #[must_use]
    pub fn databases(&self) -> usize {
        self.databases.len()
    }

    /// The index of the last applied entry, or 0.
    #[must_use]
    pub fn index(&self) -> u64 {
        self.meta.index
    }

    /// The behaviour of commands at the current cluster version (R12).
    #[must_use]
    pub fn level(&self) -> &'static Behaviour {
        level::behaviour(self.meta.level)
    }

    /// The term of the last applied entry.
    #[must_use]
    pub fn term(&self) -> u64 {
        self.meta.term
    }

    /// The log time: the timestamp of the last applied entry, in milliseconds since 1970. Keys expire by it
    /// (R2).
    #[must_use]
    pub fn time_ms(&self) -> u64 {
        self.meta.time_ms
    }

    /// The number of write commands that have changed something.
    #[must_use]
    pub fn version(&self) -> u64 {
        self.meta.version
    }

    /// The running digest: a hash over all entries, their effects and their replies (R10).
    #[must_use]
    pub fn digest(&self) -> u64 {
        self.meta.digest
    }

    /// The id of the cluster; `None` before its bootstrap entry.
    #[must_use]
    pub fn cluster_id(&self) -> Option<[u8; 16]> {
        (self.meta.cluster_id != [0; 16]).then_some(self.meta.cluster_id)
    }

    /// This shard's copy of the slot map. `None` if it is the only shard.
    #[must_use]
    pub fn slot_map(&self) -> Option<&SlotMap> {
        self.slot_map.as_deref()
    }

    /// The number of this shard.
    #[must_use]
    pub fn shard(&self) -> usize {
        self.settings.shard as usize
    }

    /// The number of shards that this shard knows of. Shard 0 knows of all.
    #[must_use]
    pub fn shard_count(&self) -> usize {
        self.slot_map().map_or(1, SlotMap::count)
    }

    /// Whether a key belongs to this shard.
    #[must_use]
    pub fn owns(&self, key: &[u8]) -> bool {
        self.slot_map().is_none_or(|slot_map| slot_map.shard_of(key) == self.shard())
    }

    /// The replicated settings, by name.
    #[must_use]
    pub fn metadata(&self) -> &BTreeMap<String, Vec<u8>> {
        &self.meta.metadata
    }

    /// Removes a setting from a state that will seed a new cluster. Never call it on a state that follows a
    /// log.
    pub fn remove_setting(&mut self, name: &str) {
        self.set_metadata(name, None);
    }

    /// The same for all settings with this prefix.
    pub fn remove_settings(&mut self, prefix: &str) {
        let names = self.meta.metadata.range(prefix.to_owned()..).map(|(name, _)| name.clone());
        for name in names.take_while(|name| name.starts_with(prefix)).collect::<Vec<_>>() {
            self.set_metadata(&name, None);
        }
    }

    /// A counter that increases with every change of the replicated settings, so that callers can poll
    /// cheaply. It restarts with each keyspace.
    #[must_use]
    pub fn metadata_changes(&self) -> u64 {
        self.metadata_changes
    }

    /// The ACL users.
    #[must_use]
    pub fn users(&self) -> &Arc<Acl> {
        &self.meta.users
    }

    /// A counter that increases with every change of users. It restarts with each keyspace.
    #[must_use]
    pub fn users_changes(&self) -> u64 {
        self.users_changes
    }

    /// This node's statistics for the shard.
    #[must_use]
    pub fn usage(&self) -> Usage {
        self.counters.usage()
    }

    /// Adds the keyspace hits and misses that a [meter](crate::Meter::takes_lookups) has counted.
    pub fn add_lookups(&self, hits: u64, misses: u64) {
        self.counters.looked_up(hits, misses);
    }

    /// Adds the statistics of the keyspace that this one replaces.
    pub fn inherit_usage(&self, usage: Usage) {
        self.counters.inherit(usage);
    }

    /// Calls `f` with each live key of a database, in hash order.
    pub fn for_each_key(&self, db: usize, f: &mut dyn FnMut(&[u8])) {
        let Some(database) = self.databases.get(db) else { return };
        for (_, record) in database.table.iter_from(0) {
            if !self.is_expired(record) {
                f(record.key.as_bytes());
            }
        }
    }

    /// The last applied batch of gateway node `node`.
    #[must_use]
    pub fn gateway_cursor(&self, node: u64) -> Option<GatewayCursor> {
        self.meta.gateways.get(&node).copied()
    }

    /// The gateway nodes whose batches were applied.
    pub fn nodes(&self) -> impl Iterator<Item = u64> {
        self.meta.gateways.keys().copied()
    }

    /// The key counts of one database. All zeros if there is no such database.
    #[must_use]
    pub fn stats(&self, db: usize) -> DatabaseStats {
        let Some(database) = self.databases.get(db) else { return DatabaseStats::default() };
        DatabaseStats { keys: self.live_keys(db), expires: database.expiry_count() }
    }

    /// The mean TTL at `now_ms` of the keys of a database that have one, or 0.
    #[must_use]
    pub fn mean_ttl_ms(&self, db: usize, now_ms: u64) -> u64 {
        self.databases.get(db).map_or(0, |database| database.mean_expiry_ms().saturating_sub(now_ms))
    }

    /// The earliest log time, in milliseconds, at which a key or member expires or a timer fires. A key
    /// exists until an entry with that time or a later one is applied. A result up to [`Keyspace::time_ms`]
    /// means that keys await reclaiming. `None` if nothing is due, if a lock suspends expiry, or if active
    /// expiry is off (DEBUG SET-ACTIVE-EXPIRE 0).
    #[must_use]
    pub fn next_expiry(&self) -> Option<u64> {
        if self.settings.reclaims_lazily || self.timers_suspended() {
            return None;
        }
        let first_ms = self.databases.iter().map(Database::first_expiry_ms).min()?;
        // A blocked client waits for a cache lease to expire.
        let lease_ms = self
            .blocked
            .any_on_fills()
            .then(|| self.meta.leases.first_expiry(|key| self.txn_locks.is_locked(key)))
            .flatten();
        let first_ms = first_ms.min(self.timers.first().unwrap_or(NEVER_MS));
        let member_expiries = self
            .databases
            .iter()
            .filter_map(|database| database.member_expiries.first_after(self.meta.time_ms));
        let first_ms = member_expiries.fold(first_ms, u64::min);
        Some(first_ms.min(lease_ms.unwrap_or(NEVER_MS))).filter(|first_ms| *first_ms != NEVER_MS)
    }

    /// Whether expired keys await reclaiming.
    #[must_use]
    pub fn has_expired(&self) -> bool {
        !self.settings.reclaims_lazily
            && !self.timers_suspended()
            && self.databases.iter().any(|database| database.first_expiry_ms() <= self.meta.time_ms)
    }

    /// The number of expired keys that are not reclaimed yet. The cost is linear in the result.
    #[must_use]
    pub fn expired_backlog(&self) -> usize {
        self.expired_by(self.meta.time_ms)
    }

    /// The number of keys that expire by `time_ms`. The cost is linear in the result.
    #[must_use]
    pub fn expired_by(&self, time_ms: u64) -> usize {
        self.databases.iter().map(|database| database.expired_count(time_ms)).sum()
    }

    /// With active expiry off (DEBUG SET-ACTIVE-EXPIRE 0): whether a client of this node has looked up an
    /// expired key since the last call. If so, the node must propose `\0reclaim`.
    #[must_use]
    pub fn take_expired_seen(&self) -> bool {
        self.counters.take_expired_seen()
    }

    /// Records a lookup that missed.
    pub(crate) fn record_miss(&self, db: usize, hash: u64, key: &[u8]) {
        if self.settings.reclaims_lazily && self.databases[db].table.get(hash, key).is_some() {
            self.counters.expired_seen();
        }
    }

    /// What WATCH stores for a key: the current version, and whether the key exists at `now_ms`.
    #[must_use]
    pub fn watch_token(&self, db: usize, key: &[u8], now_ms: u64) -> (u64, bool) {
        // This shard knows nothing about a key that has migrated or may be migrating.
        let is_known = self.owns(key) && !self.txn_locks.is_under_wide_lock(key);
        (if is_known { self.meta.version } else { 0 }, self.exists_at(db, key, now_ms))
    }

    /// Whether a key exists at `now_ms`, or at the log time if that is later.
    #[must_use]
    pub fn exists_at(&self, db: usize, key: &[u8], now_ms: u64) -> bool {
        let record = self.databases.get(db).and_then(|database| database.table.get(self.hash(key), key));
        record.is_some_and(|record| !is_past(record.expire_at_ms(), now_ms.max(self.meta.time_ms)))
    }

    /// Whether a key or one of its members has expired by `now_ms` and is still stored.
    #[must_use]
    pub fn has_expired_data(&self, db: usize, key: &[u8], now_ms: u64) -> bool {
        let record = self.databases.get(db).and_then(|database| database.table.get(self.hash(key), key));
        record.is_some_and(|record| {
            is_past(record.expire_at_ms(), now_ms) || self.has_members_expiring_by(db, key, now_ms)
        })
    }

    /// Whether the cluster had too few voters for writes at the last entry.
    #[must_use]
    pub fn lacks_replicas(&self) -> bool {
        self.few_replicas
    }

    /// Whether a key may have changed since its watch token was taken (R16). There are no false negatives.
    #[must_use]
    pub fn watch_broken(&self, db: usize, key: &[u8], as_of_version: u64, existed: bool) -> bool {
        let Some(database) = self.databases.get(db) else { return true };
        let hash = self.hash(key);
        match database.table.get(hash, key) {
            Some(record) => {
                let exists = !is_past(record.expire_at_ms(), self.meta.time_ms);
                exists != existed || database.version_of(record) > as_of_version
            }
            None => {
                existed
                    || database.watch_versions.last(hash).max(self.settings.arrived_version) > as_of_version
                    || self.has_watched_definition_changed(key)
            }
        }
    }

    /// Whether SWAPDB has replaced the keys of a database after a version.
    #[must_use]
    pub fn was_swapped(&self, db: usize, as_of_version: u64) -> bool {
        self.databases.get(db).is_some_and(|database| database.swapped_version > as_of_version)
    }

    /// The hash of a key in the table. In a workspace, this also records the lookup in the access set.
    pub(crate) fn hash(&self, key: &[u8]) -> u64 {
        if let Some(access_set) = &self.access_set {
            access_set.record_lookup(key);
        }
        self.settings.rules.hash(key)
    }

    /// The record of a key that exists at the log time.
    pub(crate) fn live(&self, db: usize, hash: u64, key: &[u8]) -> Option<&Record> {
        self.databases[db].table.get(hash, key).filter(|record| !self.is_expired(record))
    }

    /// Whether a record has expired at the log time.
    pub(crate) fn is_expired(&self, record: &Record) -> bool {
        is_past(record.expire_at_ms(), self.meta.time_ms)
    }

    /// The number of live keys in all databases.
    #[must_use]
    pub fn keys(&self) -> usize {
        (0..self.databases()).map(|db| self.live_keys(db)).sum()
    }

    /// The number of live keys in one database.
    pub(crate) fn live_keys(&self, db: usize) -> usize {
        let database = &self.databases[db];
        database.table.len().saturating_sub(database.expired_count(self.meta.time_ms))
    }

    /// Modifies the users. `change` returns whether it changed anything.
    pub(crate) fn change_users<E>(
        &mut self,
        change: impl FnOnce(&mut Acl) -> Result<bool, E>,
    ) -> Result<(), E> {
        // Work on a clone, so that the old users stay after an error or a no-op.
        let mut users = Acl::clone(&self.meta.users);
        if change(&mut users)? {
            self.meta.users = Arc::new(users);
            self.users_changes += 1;
            self.record_change(Effect::Users, 0, self.meta.users.len() as u64);
            self.events.cdc.users_changed();
            self.note_config_change();
        }
        Ok(())
    }

    /// Replaces the users, for rollback or with those of the primary region.
    pub(crate) fn replace_users(&mut self, users: Arc<Acl>) {
        self.meta.users = users;
        self.users_changes += 1;
    }

    /// Replaces the definitions of the search indexes. That counts as a change of the settings, which nodes
    /// without data follow.
    pub(super) fn replace_search_indexes(&mut self, indexes: Arc<Catalog>) {
        if !Arc::ptr_eq(&indexes, &self.meta.indexes) {
            self.meta.indexes = indexes;
            self.metadata_changes += 1;
        }
    }

    /// Replaces the replicated settings, for rollback.
    pub(super) fn replace_metadata(&mut self, metadata: BTreeMap<String, Vec<u8>>) {
        self.meta.metadata = metadata;
        self.reload_settings();
        self.metadata_changes += 1;
    }

    /// Whether new users may use all channels.
    pub(crate) fn all_channels(&self) -> bool {
        self.meta.metadata.get(CHANNELS_SETTING).is_some_and(|value| value == ALL_CHANNELS)
    }

    /// Sets a replicated setting, or removes it with `None`. Returns false if there was nothing to remove.
    pub(crate) fn set_metadata(&mut self, name: &str, value: Option<&[u8]>) -> bool {
        self.save_metadata();
        match value {
            Some(value) => {
                self.meta.metadata.insert(name.to_owned(), value.to_vec());
            }
            None if self.meta.metadata.remove(name).is_none() => return false,
            None => {}
        }
        if name == DATABASES_SETTING {
            self.set_databases(value);
        }
        self.reload_settings();
        self.record_change(Effect::Metadata, 0, 0);
        self.metadata_changes += 1;
        true
    }

    /// Applies [`DATABASES_SETTING`]. An invalid number, or one that would drop keys or indexes, is ignored.
    fn set_databases(&mut self, value: Option<&[u8]>) {
        let text = value.and_then(|value| std::str::from_utf8(value).ok());
        let Some(wanted) = text.and_then(|text| text.parse::<u16>().ok()).filter(|n| *n > 0) else { return };
        let wanted = usize::from(wanted);
        if self.databases.iter().skip(wanted).all(|database| database.table.is_empty())
            && self.meta.indexes.iter().all(|(db, _)| db < wanted)
        {
            self.databases.resize_with(wanted, Database::new);
            for scan in self.observers.all() {
                scan.resized(wanted);
            }
            self.observers.views.resized(wanted);
            if let Some(history) = self.observers.history.as_mut().filter(|h| h.generations.len() != wanted) {
                history.resized(wanted);
            }
        }
    }

    /// Sets the hash key and the cluster id. Returns false if they are already set or if keys exist.
    pub(crate) fn bootstrap(&mut self, hash_key: [u8; 16], cluster_id: [u8; 16]) -> bool {
        let empty = self.databases.iter().all(|database| database.table.is_empty());
        if self.cluster_id().is_some() || !empty || cluster_id == [0; 16] {
            return false;
        }
        self.meta.hash_key = hash_key;
        self.meta.cluster_id = cluster_id;
        self.settings = Settings::of(&self.meta);
        self.record_change(Effect::Metadata, 0, 1);
        true
    }

    /// Adds a script to the script cache.
    pub(crate) fn cache_script(&mut self, sha: Sha, code: &[u8], loaded: bool) {
        if self.scripts.remember(sha, code, loaded) {
            self.record_change(Effect::Script, 0, u64::from(loaded));
            self.limit_script_cache();
        }
    }

    /// The numbers of scripts, libraries and functions.
    #[must_use]
    pub fn script_counts(&self) -> (usize, usize, usize) {
        let libraries = &self.scripts.libraries;
        let functions = libraries.values().map(|library| library.functions.len()).sum();
        (self.scripts.sources_len(), libraries.len(), functions)
    }

    /// The bytes of the cached scripts, of the libraries of functions, and of the idle Lua interpreter.
    #[must_use]
    pub fn script_bytes(&self) -> (usize, usize, usize) {
        let scripts = &self.scripts;
        (
            scripts.evaluated_bytes() + scripts.loaded_bytes(),
            scripts.libraries.bytes(),
            scripts.interpreter_bytes(),
        )
    }

    /// The lines that scripts have logged since the last call. Only the gateway node of a script collects
    /// them.
    pub fn take_script_lines(&mut self) -> Vec<LogLine> {
        self.scripts.lines.take()
    }

    /// Flushes the script cache.
    pub(crate) fn flush_scripts(&mut self) {
        if self.scripts.flush() {
            self.record_change(Effect::Script, 0, 2);
        }
    }

    /// Adds, replaces or (with `None`) removes a library of functions.
    pub(crate) fn set_library(&mut self, name: &str, library: Option<Library>) {
        let what = if library.is_some() { 3 } else { 4 };
        self.save_library(name);
        self.note_config_change();
        // All shards have the same libraries, so only shard 0 writes them to the PSYNC journal.
        let is_propagated =
            self.shard() == 0 && (library.is_some() || self.scripts.libraries.contains_key(name));
        match (self.journal().filter(|_| is_propagated), &library) {
            (Some(journal), Some(new)) => journal.line(0, &[b"FUNCTION", b"LOAD", b"REPLACE", &new.code]),
            (Some(journal), None) => journal.line(0, &[b"FUNCTION", b"DELETE", name.as_bytes()]),
            (None, _) => {}
        }
        match library {
            Some(library) => {
                self.scripts.libraries.insert(name.to_owned(), library);
            }
            None => {
                self.scripts.libraries.remove(name);
            }
        }
        self.record_change(Effect::Script, 0, what);
    }

    /// Selects the events to collect, starting with the next entry.
    pub fn set_interest(&mut self, interest: Interest) {
        self.events.set_interest(interest);
    }

    /// The events that this node collects.
    #[must_use]
    pub fn interest(&self) -> Interest {
        self.events.interest()
    }

    /// Whether keyspace notifications are enabled.
    #[must_use]
    pub fn notifies(&self) -> bool {
        self.events.notify_flags.any()
    }

    /// The number of events that [`Self::take_events`] would return.
    #[must_use]
    pub fn pending_events(&self) -> usize {
        self.events.count()
    }

    /// Takes the events since the last call, in order.
    pub fn take_events(&mut self) -> Vec<KeyspaceEvent> {
        self.events.take()
    }

    /// The total number of messages and notifications dropped because one entry produced too many.
    #[must_use]
    pub fn events_dropped(&self) -> u64 {
        self.events.dropped()
    }

    /// Recomputes everything that is derived from the replicated settings.
    pub(crate) fn reload_settings(&mut self) {
        self.settings = Settings::of(&self.meta);
        self.renames = Renames::published(&self.meta.metadata);
        self.slot_map = SlotMap::of(&self.meta.metadata).map(Arc::new);
        let events = self.meta.metadata.get(EVENTS_SETTING);
        let events = events.and_then(|text| NotifyFlags::parse(std::str::from_utf8(text).ok()?));
        self.events.notify_flags = events.unwrap_or_default();
        self.events.cdc.set_captures(Capture::all(&self.meta), self.meta.index);
    }
}

/// Whether an expiry time has passed; 0 means no TTL.
pub(crate) fn is_past(expiry_ms: u64, time_ms: u64) -> bool {
    expiry_ms != 0 && expiry_ms <= time_ms
}

/// Worker threads share a keyspace.
const _: () = {
    const fn is_send<T: Send + Sync>() {}
    is_send::<Keyspace>();
};
