//! The state of a replica as a whole.

use std::{collections::BTreeMap, sync::Arc};

use quorate_data::level::{self, Behaviour};
use quorate_script::{Library, LogLine, Scripts, Sha};

use crate::entry::jobs::DueCalls;
use crate::state::{
    access::Access,
    alarms::Alarms,
    captures::Capture,
    changes::Effect,
    counters::{Counters, Usage},
    database::{Database, NEVER_MS},
    digest::ContentDigest,
    division::Division,
    estimates::Estimates,
    garbage::Garbage,
    holds::Holds,
    inventory::Inventory,
    journal::Journal,
    leases::Leases,
    listeners::Listeners,
    news::{Events, Gazette, Interest, News},
    notebook::Notebook,
    renames::Renames,
    reports::Reports,
    sessions::Sessions,
    settings::Settings,
    sizes::Sizes,
    snapshot::Snapshot,
    table::Record,
    undo::Undo,
    users::{ALL_CHANNELS, Acl, CHANNELS_SETTING, DEFAULT_USER},
    waiters::{WaiterId, Waiters},
    walk::Walk,
};

/// Databases of a keyspace unless configured otherwise.
pub const DATABASES_DEFAULT: usize = 16;

/// The replicated setting that says how many databases there are. The founder of a cluster writes it before the first
/// client, so that the log alone decides, on whatever node.
pub const DATABASES_SETTING: &str = "config.databases";

/// The replicated setting that says which keyspace notifications are published.
const EVENTS_SETTING: &str = "config.notify-keyspace-events";

/// All the data of one replica: a pure function of the log (R11).
#[derive(Debug)]
pub struct Keyspace {
    pub(crate) databases: Vec<Database>,
    pub(crate) meta: Meta,
    /// What follows from the settings in `meta`.
    pub(crate) settings: Settings,
    /// The renamed commands that the nodes have published. They follow from the settings, too.
    pub(crate) renames: Renames,
    /// Of this node; not part of the state.
    pub(crate) reports: Reports,
    /// Sources of scripts and functions, and this node's interpreter.
    pub(crate) scripts: Scripts,
    /// The commands that wait for keys.
    pub(crate) waiters: Waiters,
    /// When queues want to be looked at.
    pub(crate) alarms: Alarms,
    /// What transactions over several shards hold.
    pub(crate) holds: Holds,
    /// Which shard has which slots, if there are several, or will be. It follows from the settings.
    pub(crate) division: Option<Arc<Division>>,
    /// Of this node; not part of the state.
    pub(crate) inventory: Inventory,
    pub(crate) sizes: Sizes,
    /// Commands that waited for keys which have moved, each alone in a payload; not part of the state.
    pub(crate) displaced: Vec<(WaiterId, Vec<u8>)>,
    /// Jobs whose commands this shard cannot carry out alone; not part of the state.
    pub(crate) due_calls: DueCalls,
    /// The snapshot and the digest under way.
    pub(crate) walks: Walks,
    /// What has gone from it and is freed in slices.
    pub(super) garbage: Vec<Garbage>,
    /// Whether the command under execution has changed something.
    pub(super) changed: bool,
    /// How often the directory has changed since this keyspace was made; not part of the state.
    directory_changes: u64,
    /// Of this node; not part of the state.
    pub(crate) counters: Counters,
    /// Of this node; not part of the state.
    pub(crate) estimates: Estimates,
    /// Of this node; not part of the state.
    pub(crate) access: Access,
    /// Whether the leader was short of memory when it proposed the entry at hand.
    pub(crate) memory_short: bool,
    /// Whether the cluster had too few voters for writes then.
    pub(crate) few_replicas: bool,
    /// How many listen to what, as far as the entry at hand says.
    pub(crate) listeners: Listeners,
    /// Of this node; not part of the state.
    pub(crate) gazette: Gazette,
    /// The number of the user whose command is carried out; not part of the state.
    pub(crate) caller: u64,
    /// The command that waited and is tried again; not part of the state.
    pub(crate) tried: Option<WaiterId>,
    /// How often users have changed since this keyspace was made; not part of the state.
    users_changes: u64,
    /// Hash of what the commands of this entry did to which keys, for the running digest.
    pub(crate) effects: u64,
    /// Only a [`Bench`](crate::Bench) has one.
    pub(crate) notebook: Option<Box<Notebook>>,
}

/// The part of the state that is not keys.
#[derive(Clone, Debug)]
pub(crate) struct Meta {
    /// Which [behaviour](level::behaviour) is in force.
    pub(crate) level: u16,
    /// Number of write commands so far that changed something.
    pub(crate) version: u64,
    pub(crate) index: u64,
    pub(crate) term: u64,
    pub(crate) time_ms: u64,
    /// The running digest.
    pub(crate) digest: u64,
    /// The secret of the cluster from which all hashes follow; zeros until the bootstrap entry.
    pub(crate) hash_key: [u8; 16],
    /// Zeros until the bootstrap entry.
    pub(crate) cluster_id: [u8; 16],
    /// The last token that was given to anybody.
    pub(crate) last_token: u64,
    /// Until then jobs stay with their holders, however late.
    pub(crate) grace_ms: u64,
    /// Term of the last entry that brought a time.
    pub(crate) timed_term: u64,
    pub(crate) sessions: Sessions,
    pub(crate) leases: Leases,
    pub(crate) directory: BTreeMap<String, Vec<u8>>,
    /// By node: which batches of it were applied.
    pub(crate) origins: BTreeMap<u64, Origin>,
    pub(crate) users: Arc<Acl>,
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
            sessions: Sessions::default(),
            leases: Leases::default(),
            directory: BTreeMap::new(),
            origins: BTreeMap::new(),
            users: Arc::default(),
        }
    }
}

/// The last batch applied of one node.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, serde::Serialize, serde::Deserialize)]
pub struct Origin {
    /// The node's start counter.
    pub start: u64,
    /// Raised by the node whenever it begins to number anew within one start.
    pub epoch: u32,
    /// Number of its last batch applied, from 1.
    pub seq: u64,
}

/// What becomes of the deadline when a value is set.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Expiry {
    /// It stays as it is.
    Keep,
    /// It goes.
    Clear,
    /// In milliseconds of the log's time.
    At(u64),
}

/// Counts of one database.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, serde::Serialize, serde::Deserialize)]
pub struct DatabaseStats {
    /// Keys, without those past their deadline.
    pub keys: usize,
    /// Keys that have a deadline, with those past it and not yet reclaimed.
    pub expires: usize,
}

/// The walks over the contents: each keeps what changes before it gets there. So does whoever may put things back.
#[derive(Debug, Default)]
pub(crate) struct Walks {
    pub(crate) snapshot: Option<Box<Snapshot>>,
    pub(crate) digest: Option<Box<ContentDigest>>,
    pub(crate) undo: Option<Box<Undo>>,
    pub(crate) journal: Option<Box<Journal>>,
}

impl Walks {
    pub(super) fn all(&mut self) -> impl Iterator<Item = &mut Walk> {
        let snapshot = self.snapshot.as_mut().map(|snapshot| &mut snapshot.contents.walk);
        let digest = self.digest.as_mut().map(|digest| &mut digest.contents.walk);
        let copies = self.journal.iter_mut().flat_map(|journal| journal.walks.values_mut());
        snapshot.into_iter().chain(digest).chain(copies)
    }

    /// What only they still hold, about, in bytes.
    pub(crate) fn held_bytes(&self) -> usize {
        let snapshot = self.snapshot.as_ref().map(|snapshot| snapshot.contents.walk.held_bytes());
        let digest = self.digest.as_ref().map(|digest| digest.contents.walk.held_bytes());
        let copies = self.journal.iter().flat_map(|journal| journal.walks.values().map(Walk::held_bytes));
        snapshot.max(digest).max(copies.max()).unwrap_or(0)
    }

    /// Whether nobody needs old values.
    pub(super) fn is_idle(&self) -> bool {
        self.snapshot.is_none() && self.digest.is_none() && self.undo.is_none() && self.journal.is_none()
    }

    #[inline]
    pub(super) fn keep(&mut self, db: usize, hash: u64, record: &Record, goes: bool) {
        if !self.is_idle() {
            self.keep_for_all(db, hash, record, goes);
        }
    }

    fn keep_for_all(&mut self, db: usize, hash: u64, record: &Record, goes: bool) {
        for walk in self.all() {
            walk.keep(db, hash, record, goes);
        }
        if let Some(undo) = &mut self.undo {
            undo.keep(db, hash, record);
        }
        if let Some(journal) = &mut self.journal {
            journal.keep(db, record, goes);
        }
    }

    /// What each of them has kept.
    pub(super) fn marks(&self) -> [Option<(usize, usize)>; 2] {
        let snapshot = self.snapshot.as_ref().map(|snapshot| snapshot.contents.walk.mark());
        [snapshot, self.digest.as_ref().map(|digest| digest.contents.walk.mark())]
    }

    /// See [`Walk::back_to`].
    pub(super) fn back_to(&mut self, [snapshot, digest]: [Option<(usize, usize)>; 2]) {
        if let (Some(of), Some(mark)) = (&mut self.snapshot, snapshot) {
            of.contents.walk.back_to(mark);
        }
        if let (Some(of), Some(mark)) = (&mut self.digest, digest) {
            of.contents.walk.back_to(mark);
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
            waiters: Waiters::default(),
            alarms: Alarms::default(),
            holds: Holds::default(),
            division: None,
            inventory: Inventory::default(),
            sizes: Sizes::default(),
            displaced: Vec::new(),
            due_calls: DueCalls::default(),
            walks: Walks::default(),
            garbage: Vec::new(),
            changed: false,
            directory_changes: 0,
            counters: Counters::default(),
            estimates: Estimates::default(),
            access: Access::default(),
            memory_short: false,
            few_replicas: false,
            listeners: Listeners::default(),
            gazette: Gazette::default(),
            caller: DEFAULT_USER,
            tried: None,
            renames: Renames::default(),
            reports: Reports::default(),
            users_changes: 0,
            effects: 0,
            notebook: None,
        }
    }

    /// Number of databases.
    #[must_use]
    pub fn databases(&self) -> usize {
        self.databases.len()
    }

    /// Index of the last entry applied; 0 if none.
    #[must_use]
    pub fn index(&self) -> u64 {
        self.meta.index
    }

    /// What commands mean now (R12).
    #[must_use]
    pub fn level(&self) -> &'static Behaviour {
        level::behaviour(self.meta.level)
    }

    /// Term of the last entry applied.
    #[must_use]
    pub fn term(&self) -> u64 {
        self.meta.term
    }

    /// Time of the last entry applied, in milliseconds since 1970: keys expire by it (R2).
    #[must_use]
    pub fn time_ms(&self) -> u64 {
        self.meta.time_ms
    }

    /// Number of write commands so far that changed something.
    #[must_use]
    pub fn version(&self) -> u64 {
        self.meta.version
    }

    /// The running digest: a hash over all entries, what they did and what they answered (R10).
    #[must_use]
    pub fn digest(&self) -> u64 {
        self.meta.digest
    }

    /// The id of the cluster; `None` before its bootstrap entry.
    #[must_use]
    pub fn cluster_id(&self) -> Option<[u8; 16]> {
        (self.meta.cluster_id != [0; 16]).then_some(self.meta.cluster_id)
    }

    /// Which shard has which slots, as far as this one knows. `None`: it is the only one.
    #[must_use]
    pub fn division(&self) -> Option<&Division> {
        self.division.as_deref()
    }

    /// The number of this shard.
    #[must_use]
    pub fn shard(&self) -> usize {
        self.settings.shard as usize
    }

    /// How many shards this one knows of: the first one knows of all.
    #[must_use]
    pub fn shard_count(&self) -> usize {
        self.division().map_or(1, Division::count)
    }

    /// Whether a key belongs to this shard.
    #[must_use]
    pub fn owns(&self, key: &[u8]) -> bool {
        self.division().is_none_or(|division| division.shard_of(key) == self.shard())
    }

    /// The replicated settings, by name.
    #[must_use]
    pub fn directory(&self) -> &BTreeMap<String, Vec<u8>> {
        &self.meta.directory
    }

    /// Takes a setting out of a state that another cluster begins with. Never on a state that follows a log.
    pub fn forget_setting(&mut self, name: &str) {
        self.set_directory(name, None);
    }

    /// The same for all that begin so.
    pub fn forget_settings(&mut self, prefix: &str) {
        let names = self.meta.directory.range(prefix.to_owned()..).map(|(name, _)| name.clone());
        for name in names.take_while(|name| name.starts_with(prefix)).collect::<Vec<_>>() {
            self.set_directory(&name, None);
        }
    }

    /// Goes up with every change of the directory: whoever follows it looks again only then. It begins anew with
    /// each keyspace.
    #[must_use]
    pub fn directory_changes(&self) -> u64 {
        self.directory_changes
    }

    /// The users there are.
    #[must_use]
    pub fn users(&self) -> &Arc<Acl> {
        &self.meta.users
    }

    /// Goes up with every change of users, as [`Keyspace::directory_changes`] does with those of the directory.
    #[must_use]
    pub fn users_changes(&self) -> u64 {
        self.users_changes
    }

    /// What this node has counted of its own work here.
    #[must_use]
    pub fn usage(&self) -> Usage {
        self.counters.usage()
    }

    /// Goes on counting where another keyspace of this node ended, whose place this one takes.
    pub fn go_on_from(&self, usage: Usage) {
        self.counters.go_on_from(usage);
    }

    /// Calls `f` with each key of a database that exists, in the order of their hashes.
    pub fn for_each_key(&self, db: usize, f: &mut dyn FnMut(&[u8])) {
        let Some(database) = self.databases.get(db) else { return };
        for (_, record) in database.table.iter_from(0) {
            if !self.is_expired(record) {
                f(record.key.as_bytes());
            }
        }
    }

    /// The last batch applied of `node`.
    #[must_use]
    pub fn origin(&self, node: u64) -> Option<Origin> {
        self.meta.origins.get(&node).copied()
    }

    /// The nodes whose batches were applied.
    pub fn nodes(&self) -> impl Iterator<Item = u64> {
        self.meta.origins.keys().copied()
    }

    /// Counts of one database; zeros if there is no such database.
    #[must_use]
    pub fn stats(&self, db: usize) -> DatabaseStats {
        let Some(database) = self.databases.get(db) else { return DatabaseStats::default() };
        DatabaseStats { keys: self.live_keys(db), expires: database.deadline_count() }
    }

    /// The earliest deadline of all keys, in milliseconds of the log's time. Until an entry with that time or a later
    /// one, the key exists; if it is not later than [`Keyspace::time_ms`], keys wait for being reclaimed. `None` if there is
    /// no deadline, or if keys are not reclaimed before somebody looks for them (DEBUG SET-ACTIVE-EXPIRE 0).
    #[must_use]
    pub fn next_deadline(&self) -> Option<u64> {
        if self.settings.reclaims_lazily || self.stands_still() {
            return None;
        }
        let first_ms = self.databases.iter().map(Database::first_deadline_ms).min()?;
        // Somebody waits for the end of a lease.
        let lease_ms = self
            .waiters
            .want_fills()
            .then(|| self.meta.leases.first_end(|key| self.holds.has(key)))
            .flatten();
        let first_ms = first_ms.min(self.alarms.first().unwrap_or(NEVER_MS));
        let visits =
            self.databases.iter().filter_map(|database| database.visits.first_after(self.meta.time_ms));
        let first_ms = visits.fold(first_ms, u64::min);
        Some(first_ms.min(lease_ms.unwrap_or(NEVER_MS))).filter(|first_ms| *first_ms != NEVER_MS)
    }

    /// Whether keys past their deadline wait for being reclaimed.
    #[must_use]
    pub fn has_expired(&self) -> bool {
        !self.settings.reclaims_lazily
            && !self.stands_still()
            && self.databases.iter().any(|database| database.first_deadline_ms() <= self.meta.time_ms)
    }

    /// Number of keys past their deadline that are not reclaimed yet. Takes time in proportion to it.
    #[must_use]
    pub fn expired_backlog(&self) -> usize {
        self.expired_by(self.meta.time_ms)
    }

    /// Number of keys whose deadline is not later than `time_ms`. Takes time in proportion to it.
    #[must_use]
    pub fn expired_by(&self, time_ms: u64) -> usize {
        self.databases.iter().map(|database| database.overdue(time_ms)).sum()
    }

    /// Whether a client of this node has looked for a key past its deadline since this was asked last, while such keys are
    /// freed only then (DEBUG SET-ACTIVE-EXPIRE 0): a `\0reclaim` is due.
    #[must_use]
    pub fn take_met_expired(&self) -> bool {
        self.counters.take_met_expired()
    }

    /// Notes that a key was looked for and not found.
    pub(crate) fn missed(&self, db: usize, hash: u64, key: &[u8]) {
        if self.settings.reclaims_lazily && self.databases[db].table.get(hash, key).is_some() {
            self.counters.met_expired();
        }
    }

    /// What WATCH remembers of a key: the present version, and whether the key exists at `now_ms`.
    #[must_use]
    pub fn watch_token(&self, db: usize, key: &[u8], now_ms: u64) -> (u64, bool) {
        // Of a key that has moved, or may be moving, nothing is known here.
        let is_known = self.owns(key) && !self.holds.is_whole();
        (if is_known { self.meta.version } else { 0 }, self.exists_at(db, key, now_ms))
    }

    /// Whether a key exists at `now_ms`, or at the log's time if that is later.
    #[must_use]
    pub fn exists_at(&self, db: usize, key: &[u8], now_ms: u64) -> bool {
        let record = self.databases.get(db).and_then(|database| database.table.get(self.hash(key), key));
        record.is_some_and(|record| !is_past(record.expire_at_ms(), now_ms.max(self.meta.time_ms)))
    }

    /// Whether a key, or a member of it, is past its deadline at `now_ms` and still stored.
    #[must_use]
    pub fn is_overdue(&self, db: usize, key: &[u8], now_ms: u64) -> bool {
        let record = self.databases.get(db).and_then(|database| database.table.get(self.hash(key), key));
        record.is_some_and(|record| {
            is_past(record.expire_at_ms(), now_ms) || self.loses_members_by(db, key, now_ms)
        })
    }

    /// Whether the cluster had too few voters for writes at the last entry.
    #[must_use]
    pub fn lacks_replicas(&self) -> bool {
        self.few_replicas
    }

    /// Whether a key may have changed since its watch token was taken (R16). Never false when it has.
    #[must_use]
    pub fn watch_broken(&self, db: usize, key: &[u8], as_of_version: u64, existed: bool) -> bool {
        let Some(database) = self.databases.get(db) else { return true };
        let hash = self.hash(key);
        match database.table.get(hash, key) {
            Some(record) => {
                let exists = !is_past(record.expire_at_ms(), self.meta.time_ms);
                exists != existed || database.version_of(record) > as_of_version
            }
            None => existed || database.traces.last(hash).max(self.settings.arrived_version) > as_of_version,
        }
    }

    /// The hash that decides where a key stands.
    pub(crate) fn hash(&self, key: &[u8]) -> u64 {
        if let Some(notebook) = &self.notebook {
            notebook.look_up(key);
        }
        self.settings.rules.hash(key)
    }

    /// The record of a key that exists at the log's time.
    pub(crate) fn live(&self, db: usize, hash: u64, key: &[u8]) -> Option<&Record> {
        self.databases[db].table.get(hash, key).filter(|record| !self.is_expired(record))
    }

    /// Whether the key of `record` has ceased to exist.
    pub(crate) fn is_expired(&self, record: &Record) -> bool {
        is_past(record.expire_at_ms(), self.meta.time_ms)
    }

    /// Number of keys in all databases that exist at the log's time.
    #[must_use]
    pub fn keys(&self) -> usize {
        (0..self.databases()).map(|db| self.live_keys(db)).sum()
    }

    /// Number of keys that exist at the log's time.
    pub(crate) fn live_keys(&self, db: usize) -> usize {
        let database = &self.databases[db];
        database.table.len().saturating_sub(database.overdue(self.meta.time_ms))
    }

    /// Changes users; `change` says whether it has changed anything.
    pub(crate) fn change_users<E>(
        &mut self,
        change: impl FnOnce(&mut Acl) -> Result<bool, E>,
    ) -> Result<(), E> {
        // After an error, or if nothing has changed, the old ones stay.
        let mut users = Acl::clone(&self.meta.users);
        if change(&mut users)? {
            self.meta.users = Arc::new(users);
            self.users_changes += 1;
            self.change(Effect::Users, 0, self.meta.users.len() as u64);
            self.gazette.notes.users_changed();
        }
        Ok(())
    }

    /// Takes back a change of users.
    pub(super) fn put_back_users(&mut self, users: Arc<Acl>) {
        self.meta.users = users;
        self.users_changes += 1;
    }

    /// Takes back changes of settings.
    pub(super) fn put_back_directory(&mut self, directory: BTreeMap<String, Vec<u8>>) {
        self.meta.directory = directory;
        self.follow_settings();
        self.directory_changes += 1;
    }

    /// Whether new users may use all channels.
    pub(crate) fn all_channels(&self) -> bool {
        self.meta.directory.get(CHANNELS_SETTING).is_some_and(|value| value == ALL_CHANNELS)
    }

    /// Sets (or with `None` removes) a replicated setting. False if there was nothing to remove.
    pub(crate) fn set_directory(&mut self, name: &str, value: Option<&[u8]>) -> bool {
        self.keep_directory();
        match value {
            Some(value) => {
                self.meta.directory.insert(name.to_owned(), value.to_vec());
            }
            None if self.meta.directory.remove(name).is_none() => return false,
            None => {}
        }
        if name == DATABASES_SETTING {
            self.set_databases(value);
        }
        self.follow_settings();
        self.change(Effect::Directory, 0, 0);
        self.directory_changes += 1;
        true
    }

    /// Follows [`DATABASES_SETTING`]. A number that is none, or that would drop keys, changes nothing.
    fn set_databases(&mut self, value: Option<&[u8]>) {
        let text = value.and_then(|value| std::str::from_utf8(value).ok());
        let Some(wanted) = text.and_then(|text| text.parse::<u16>().ok()).filter(|n| *n > 0) else { return };
        let wanted = usize::from(wanted);
        if self.databases.iter().skip(wanted).all(|database| database.table.is_empty()) {
            self.databases.resize_with(wanted, Database::new);
            for walk in self.walks.all() {
                walk.resized(wanted);
            }
        }
    }

    /// Sets the secret and the id of the cluster. False if they are set already or there are keys.
    pub(crate) fn bootstrap(&mut self, hash_key: [u8; 16], cluster_id: [u8; 16]) -> bool {
        let empty = self.databases.iter().all(|database| database.table.is_empty());
        if self.cluster_id().is_some() || !empty || cluster_id == [0; 16] {
            return false;
        }
        self.meta.hash_key = hash_key;
        self.meta.cluster_id = cluster_id;
        self.settings = Settings::of(&self.meta);
        self.change(Effect::Directory, 0, 1);
        true
    }

    /// Keeps the source of a script.
    pub(crate) fn remember_script(&mut self, sha: Sha, code: &[u8], loaded: bool) {
        if self.scripts.remember(sha, code, loaded) {
            self.change(Effect::Script, 0, u64::from(loaded));
        }
    }

    /// How many scripts, libraries and functions are known.
    #[must_use]
    pub fn script_counts(&self) -> (usize, usize, usize) {
        let libraries = &self.scripts.libraries;
        let functions = libraries.values().map(|library| library.functions.len()).sum();
        (self.scripts.sources_len(), libraries.len(), functions)
    }

    /// What scripts have said to the log of this node since the last call: only those whose clients wait here.
    pub fn take_script_lines(&mut self) -> Vec<LogLine> {
        self.scripts.lines.take()
    }

    /// Forgets the sources of all scripts.
    pub(crate) fn forget_scripts(&mut self) {
        if self.scripts.forget_all() {
            self.change(Effect::Script, 0, 2);
        }
    }

    /// Adds, replaces or (with `None`) removes a library of functions.
    pub(crate) fn set_library(&mut self, name: &str, library: Option<Library>) {
        let what = if library.is_some() { 3 } else { 4 };
        self.keep_library(name);
        // All shards have the same.
        let is_told = self.shard() == 0 && (library.is_some() || self.scripts.libraries.contains_key(name));
        match (self.journal().filter(|_| is_told), &library) {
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
        self.change(Effect::Script, 0, what);
    }

    /// What this node wants to hear of what entries do, from the next one on.
    pub fn set_interest(&mut self, interest: Interest) {
        self.gazette.set_interest(interest);
    }

    /// What this node wants to hear of.
    #[must_use]
    pub fn interest(&self) -> Interest {
        self.gazette.interest()
    }

    /// What entries have done since the last call, in order.
    pub fn take_news(&mut self) -> Vec<News> {
        self.gazette.take()
    }

    /// Messages and notifications that went because one entry had too many of them, ever.
    #[must_use]
    pub fn news_dropped(&self) -> u64 {
        self.gazette.dropped()
    }

    /// Takes from the settings what follows from them.
    pub(crate) fn follow_settings(&mut self) {
        self.settings = Settings::of(&self.meta);
        self.renames = Renames::published(&self.meta.directory);
        self.division = Division::of(&self.meta.directory).map(Arc::new);
        let events = self.meta.directory.get(EVENTS_SETTING);
        let events = events.and_then(|text| Events::parse(std::str::from_utf8(text).ok()?));
        self.gazette.events = events.unwrap_or_default();
        self.gazette.notes.captures = Capture::all(&self.meta);
    }
}

/// Whether a deadline has passed; 0 is none.
pub(crate) fn is_past(deadline_ms: u64, time_ms: u64) -> bool {
    deadline_ms != 0 && deadline_ms <= time_ms
}

/// A keyspace may move between threads, although it knows of none.
const _: () = {
    const fn is_send<T: Send + Sync>() {}
    is_send::<Keyspace>();
};
