//! Rollback of an element that turns out, while it runs, to need another shard or a locked key (R37), or to
//! exceed a limit (R218).
//!
//! The primitives that change keys save the old records, as they do for a snapshot scan. Clones share memory
//! and take constant time. A command on a whole database is rejected before it runs, except under
//! [`UndoScope::AllKeys`].

use std::collections::{BTreeMap, BTreeSet};
use std::ops::Range;
use std::sync::Arc;
use std::sync::atomic::AtomicBool;
use std::sync::atomic::Ordering::Relaxed;

use quorate_data::value::Value;
use quorate_inject::{Bug, is_injected};
use quorate_script::Library;

use super::string_undo::{EditedStrings, StringUndo};
use crate::state::catalog::search_indexes::Catalog;
use crate::state::catalog::users::Acl;
use crate::state::keyspace::{Keyspace, is_past};
use crate::state::observers::events::SavedEvents;
use crate::state::patterns::blocked_clients::WorkMark;
use crate::state::storage::database::WatchVersions;
use crate::state::storage::hll_cache::HllCache;
use crate::state::storage::key::Key;
use crate::state::storage::table::Record;
use crate::state::transactions::access_set::WritesMark;
use crate::state::versions::retention::writes::ChangeKind;

/// The memory of the undo records for a key that is created or deleted, without its name.
const EXISTENCE_CHANGE_BYTES: u64 = 96;

/// The number of a database, and at its first swap its WATCH versions and its `swapped_version`.
type SwappedDatabase = (usize, Option<(WatchVersions, u64)>);

/// The keys that an element may use under an undo log.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum UndoScope {
    /// Those of this shard that are not locked. For any other, the element is rerouted.
    UsableKeys,
    /// All keys are here and none is locked. Commands on whole databases run, and can be undone.
    AllKeys,
}

/// The state before one change.
#[derive(Debug)]
enum UndoRecord {
    /// The key did not exist.
    Missing {
        db: usize,
        hash: u64,
        key: Key,
    },
    Record {
        db: usize,
        hash: u64,
        record: Record,
    },
    String {
        db: usize,
        hash: u64,
        edit: StringUndo,
    },
    /// The WATCH version of the bucket of this hash.
    WatchVersion {
        db: usize,
        hash: u64,
        version: u64,
    },
    /// Two databases were swapped.
    Swap(Box<[SwappedDatabase; 2]>),
    Library {
        name: String,
        library: Option<Library>,
    },
}

/// The state at the start of an element, and the undo records since.
#[derive(Debug)]
pub(crate) struct UndoLog {
    /// Whether the element has accessed a key that is locked or in another shard.
    rerouted: Arc<AtomicBool>,
    scope: UndoScope,
    changes: Vec<UndoRecord>,
    strings: EditedStrings,
    /// The ranges of the running [`Keyspace::modify_ranges`].
    next_edit: Option<Vec<Range<usize>>>,
    version: u64,
    /// In a workspace, its writes for the shards so far.
    workspace: Option<WritesMark>,
    /// In a workspace, the keys whose first state is saved. Its records have the versions of their shards,
    /// which cannot be compared with `version`.
    saved_keys: BTreeSet<(usize, Box<[u8]>)>,
    swapped_databases: BTreeSet<usize>,
    last_token: u64,
    effects: u64,
    users: Arc<Acl>,
    indexes: Arc<Catalog>,
    /// The replicated settings before their first change.
    metadata: Option<BTreeMap<String, Vec<u8>>>,
    /// The marks of the snapshot scans.
    scans: [Option<usize>; 2],
    /// The sequence number of the next change in the history.
    history: u64,
    work: WorkMark,
    events: SavedEvents,
}

impl UndoLog {
    pub(in crate::state) fn has_string_parts(&self) -> bool {
        !self.strings.is_empty()
    }

    /// Called before a record is changed or deleted.
    pub(in crate::state) fn save_old(&mut self, db: usize, hash: u64, record: &Record, kind: ChangeKind) {
        let ranges = self.next_edit.take().or_else(|| (kind == ChangeKind::Expiry).then(Vec::new));
        let saved_bytes = self.strings.take(db, record);
        let is_first_change = match self.workspace.is_some() {
            true => self.saved_keys.insert((db, record.key.as_bytes().into())),
            // A higher version means that this element has already changed the record.
            false => record.version() <= self.version,
        };
        if is_first_change || saved_bytes.is_some() {
            let edit =
                ranges.and_then(|ranges| self.strings.save(db, record, &ranges, saved_bytes.unwrap_or(0)));
            self.changes.push(match edit {
                Some(edit) => UndoRecord::String { db, hash, edit },
                None => UndoRecord::Record { db, hash, record: record.clone() },
            });
        }
    }
}

impl Keyspace {
    /// Like [`Self::modify`], for a string that may grow, and otherwise changes only within these byte
    /// ranges.
    pub(crate) fn modify_ranges(
        &mut self,
        db: usize,
        hash: u64,
        key: &[u8],
        ranges: impl Iterator<Item = Range<usize>>,
    ) -> Option<&mut Value> {
        if let Some(undo) = &mut self.observers.undo {
            let record = self.databases[db].table.get(hash, key)?;
            undo.next_edit = (!is_past(record.expire_at_ms(), self.meta.time_ms)).then(|| ranges.collect());
        }
        self.modify(db, hash, key)
    }

    /// Starts the undo log for one element.
    pub(crate) fn begin_undo(&mut self, scope: UndoScope) {
        assert!(self.observers.undo.is_none(), "only one undo log is active at a time");
        // Pending CDC changes belong to earlier elements.
        self.flush_captures();
        self.record_changes();
        if let Some(journal) = self.journal() {
            journal.begin_undo();
        }
        self.scripts.begin_undo();
        self.meta.leases.begin_undo();
        self.meta.sessions.begin_undo();
        self.timers.begin_undo();
        self.observers.undo = Some(Box::new(UndoLog {
            rerouted: Arc::default(),
            scope,
            changes: Vec::new(),
            strings: EditedStrings::default(),
            next_edit: None,
            version: self.meta.version,
            workspace: self.access_set.as_ref().map(|set| set.mark_writes()),
            saved_keys: BTreeSet::new(),
            swapped_databases: BTreeSet::new(),
            last_token: self.meta.last_token,
            effects: self.effects,
            users: Arc::clone(&self.meta.users),
            indexes: Arc::clone(&self.meta.indexes),
            metadata: None,
            scans: self.observers.marks(),
            history: self.observers.history.as_ref().map_or(0, |history| history.next()),
            work: self.blocked.mark(),
            events: self.events.save(),
        }));
    }

    /// Starts an undo log for a request that has just begun, and calls `run`, which must end the log.
    ///
    /// A lost-writes file must not observe a request that is rolled back. While one is written,
    /// `is_rolled_back` therefore executes the request as a dry run first.
    #[inline]
    pub(crate) fn with_undo<T>(
        &mut self,
        scope: UndoScope,
        is_rolled_back: impl FnOnce(&mut Self) -> bool,
        run: impl FnOnce(&mut Self) -> T,
    ) -> T {
        let mut is_unobserved = false;
        if self.lists_lost_writes() {
            is_unobserved = self.dry_run_in(scope, is_rolled_back);
            self.budget.forget_dry_run();
        }

        self.begin_undo(scope);
        let result = self.unobserved_if(is_unobserved, run);
        debug_assert!(!self.can_undo(), "the undo log has ended");
        result
    }

    /// Whether the journal writes a lost-writes file. What it notes for that file cannot be undone.
    pub(crate) fn lists_lost_writes(&self) -> bool {
        self.observers.journal.as_ref().is_some_and(|journal| journal.deferred.is_some())
    }

    /// Calls `run`, without the journal if `is_unobserved`. It must then roll back all its changes.
    #[inline]
    pub(crate) fn unobserved_if<T>(&mut self, is_unobserved: bool, run: impl FnOnce(&mut Self) -> T) -> T {
        let journal = self.observers.journal.take_if(|_| is_unobserved);
        let result = run(self);
        if journal.is_some() {
            self.observers.journal = journal;
        }
        result
    }

    /// Runs commands whose keys are all available, and rolls them back. A workspace keeps only their lookups.
    pub(crate) fn dry_run<T>(&mut self, run: impl FnOnce(&mut Self) -> T) -> T {
        self.dry_run_in(UndoScope::AllKeys, run)
    }

    fn dry_run_in<T>(&mut self, scope: UndoScope, run: impl FnOnce(&mut Self) -> T) -> T {
        self.begin_undo(scope);
        // The watched keys are noted before a transaction starts. Older cluster versions lose them.
        let recorder =
            self.regions().map(|regions| &regions.recorder).filter(|_| self.level().charges_commands);
        let noted = recorder.map(|recorder| (recorder.reads.clone(), recorder.transaction));

        let result = self.unobserved_if(true, |keyspace| {
            let result = run(keyspace);
            keyspace.rollback_request();
            result
        });

        if let Some((regions, noted)) = self.observers.regions.as_mut().zip(noted) {
            (regions.recorder.reads, regions.recorder.transaction) = noted;
        }
        result
    }

    /// Rolls back the changes and the charges of a request that goes on.
    pub(crate) fn rollback_request(&mut self) {
        let element = self.regions().map(|regions| regions.recorder.element);
        self.rollback();
        if let Some((regions, element)) = self.observers.regions.as_mut().zip(element) {
            regions.recorder.element = element;
        }
        self.refund_memory();
    }

    /// Whether an undo log of [`UndoScope::AllKeys`] is active.
    pub(crate) fn undoes_all_keys(&self) -> bool {
        self.observers.undo.as_ref().is_some_and(|undo| undo.scope == UndoScope::AllKeys)
    }

    /// A shared flag that is set as soon as the element accesses a key that is locked or in another shard.
    pub(crate) fn rerouted(&self) -> Arc<AtomicBool> {
        self.observers.undo.as_ref().map(|undo| Arc::clone(&undo.rerouted)).unwrap_or_default()
    }

    /// Whether an undo log is active. The running command is then restricted to changes that can be rolled
    /// back.
    pub(crate) fn can_undo(&self) -> bool {
        self.observers.undo.is_some()
    }

    pub(crate) fn has_rerouted(&self) -> bool {
        self.observers.undo.as_ref().is_some_and(|undo| undo.rerouted.load(Relaxed))
    }

    /// Marks the running element for rollback and rerouting.
    pub(crate) fn reroute(&self) {
        self.rerouted().store(true, Relaxed);
    }

    /// Ends the undo log and keeps the changes.
    pub(crate) fn end_undo(&mut self) {
        let Some(undo) = self.observers.undo.take() else { return };
        self.scripts.end_undo(false);
        self.meta.leases.end_undo(false);
        self.meta.sessions.end_undo(false);
        self.timers.end_undo(false);
        self.events.restore(undo.events, false);
        for change in undo.changes {
            // The log is the last owner of a value that was deleted or replaced.
            if let UndoRecord::Record { record, .. } = change
                && !record.value.is_compact()
            {
                self.free_lazily(record.value);
            }
        }
        self.bound_memory(&[]);
    }

    /// Rolls back all changes since [`Self::begin_undo`].
    pub(crate) fn rollback(&mut self) {
        if is_injected(Bug::ReroutedScriptKeepsWrites) {
            return self.end_undo();
        }
        let Some(undo) = self.observers.undo.take() else { return };
        for before in undo.changes.into_iter().rev() {
            self.undo_change(before);
        }
        if let Some((access_set, mark)) = self.access_set.as_mut().zip(undo.workspace) {
            access_set.rollback_to(mark);
        }
        self.scripts.end_undo(true);
        self.meta.leases.end_undo(true);
        self.meta.sessions.end_undo(true);
        self.events.restore(undo.events, true);
        if !Arc::ptr_eq(&undo.users, &self.meta.users) {
            self.replace_users(undo.users);
        }
        self.replace_search_indexes(undo.indexes);
        if let Some(metadata) = undo.metadata {
            self.replace_metadata(metadata);
        }
        (self.meta.version, self.meta.last_token) = (undo.version, undo.last_token);
        (self.effects, self.changed) = (undo.effects, false);
        self.observers.rollback_to(undo.scans);
        if let Some(history) = &mut self.observers.history {
            history.rollback_to(undo.history);
        }
        if let Some(journal) = &mut self.observers.journal {
            journal.undo();
        }
        if let Some(regions) = &mut self.observers.regions {
            regions.rollback(&self.settings.rules);
        }
        self.blocked.rollback_to(undo.work);
        self.timers.end_undo(true);
        // The same versions will be reused for other values.
        self.hll_cache = HllCache::default();
    }

    fn undo_change(&mut self, before: UndoRecord) {
        match before {
            UndoRecord::Missing { db, hash, key } => {
                if let Some(record) = self.databases[db].remove(hash, key.as_bytes()) {
                    self.free_lazily(record.value);
                }
            }
            UndoRecord::Record { db, hash, record } => {
                if let Some(new) = self.databases[db].remove(hash, record.key.as_bytes()) {
                    self.free_lazily(new.value);
                }
                self.databases[db].insert(hash, record);
            }
            UndoRecord::String { db, hash, edit } => edit.apply(&mut self.databases[db], hash),
            UndoRecord::WatchVersion { db, hash, version } => {
                self.databases[db].watch_versions.reset(hash, version)
            }
            UndoRecord::Swap(both) => {
                let (a, b) = (both[0].0, both[1].0);
                self.databases.swap(a, b);
                self.observers.all().for_each(|scan| scan.swapped(a, b));
                self.observers.views.swapped(a, b);
                if let Some(history) = &mut self.observers.history {
                    history.undo_swap(a, b);
                }
                for (db, first) in *both {
                    if let Some(first) = first {
                        (self.databases[db].watch_versions, self.databases[db].swapped_version) = first;
                    }
                }
            }
            UndoRecord::Library { name, library: Some(library) } => {
                self.scripts.libraries.insert(name, library);
            }
            UndoRecord::Library { name, library: None } => {
                self.scripts.libraries.remove(&name);
            }
        }
    }

    /// Records for WATCH that a key was created or deleted. `created_key` is the key if it was created.
    pub(in crate::state) fn record_existence_change(
        &mut self,
        db: usize,
        hash: u64,
        created_key: Option<&[u8]>,
        version: u64,
    ) {
        if let Some(undo) = &mut self.observers.undo {
            let last = self.databases[db].watch_versions.last(hash);
            undo.changes.push(UndoRecord::WatchVersion { db, hash, version: last });
            undo.changes.extend(created_key.map(|key| UndoRecord::Missing { db, hash, key: Key::new(key) }));
            // A speculative execution has no undo log. It is never used once the written keys are recorded.
            if self.written.is_some() {
                self.charge_retained(EXISTENCE_CHANGE_BYTES + created_key.map_or(0, |key| key.len() as u64));
            }
        }
        if let (Some(journal), Some(key)) = (&mut self.observers.journal, created_key) {
            journal.key_created(db, key);
        }
        if let (Some(history), Some(key)) = (&mut self.observers.history, created_key) {
            history.key_created(db, hash, key);
        }
        if let (Some(regions), Some(key)) = (&mut self.observers.regions, created_key) {
            regions.key_created(db, hash, key);
        }
        if let Some(key) = created_key.filter(|_| !self.observers.is_idle()) {
            self.observers.track_write(db, hash, key, None, ChangeKind::Removal);
        }
        // A workspace and a scratch keyspace do not check WATCH.
        if self.access_set.is_none() && self.write_set.is_none() {
            self.databases[db].watch_versions.record(hash, version);
        }
    }

    /// Empties a database key by key, so that the undo log and the other regions get every record.
    pub(in crate::state) fn remove_all_undoably(&mut self, db: usize, version: u64) {
        let keys: Vec<_> =
            self.databases[db].table.iter_from(0).map(|(hash, record)| (hash, record.key.clone())).collect();
        for (hash, key) in keys {
            let Some(record) = self.databases[db].remove(hash, key.as_bytes()) else { continue };
            self.observers.save_old(db, hash, &record, ChangeKind::Removal);
            self.record_existence_change(db, hash, None, version);
            self.note_deletion(db, hash, version);
            self.free_lazily(record.value);
        }
    }

    /// Ends the cache leases of a database; one by one if that may have to be undone.
    pub(in crate::state) fn end_all_leases(&mut self, db: usize) {
        if !self.can_undo() {
            return self.meta.leases.end_all(db);
        }
        for (_, key) in self.meta.leases.places_in(db) {
            self.meta.leases.end(db, &key);
        }
    }

    /// Called before two databases are swapped.
    pub(in crate::state) fn save_for_swap(&mut self, a: usize, b: usize) {
        if let Some(undo) = &mut self.observers.undo {
            let before = [a, b].map(|db| {
                let database = &mut self.databases[db];
                let first = undo.swapped_databases.insert(db).then(|| {
                    database.watch_versions.share();
                    (database.watch_versions.clone(), database.swapped_version)
                });
                (db, first)
            });
            undo.saved_keys.clear();
            undo.changes.push(UndoRecord::Swap(Box::new(before)));
            undo.strings.swapped(a, b);
        }
    }

    /// Called before a library of functions changes.
    pub(in crate::state) fn save_library(&mut self, name: &str) {
        if let Some(undo) = &mut self.observers.undo {
            let library = self.scripts.libraries.get(name).cloned();
            undo.changes.push(UndoRecord::Library { name: name.to_owned(), library });
        }
    }

    /// Called before a setting changes.
    pub(in crate::state) fn save_metadata(&mut self) {
        if let Some(undo) = &mut self.observers.undo {
            undo.metadata.get_or_insert_with(|| self.meta.metadata.clone());
        }
    }
}
