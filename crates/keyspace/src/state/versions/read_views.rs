//! Read views: the keys as they were at one moment, while later entries change them. `QUORATE SNAPSHOT` opens
//! one.
//!
//! A moment is a log time, and includes all entries up to that time. A view saves a record before its first
//! change; the clone shares its bytes. A record that has changed or was created since the moment is
//! recognized by its version. A view of the past finds the changes from before it opened in the
//! [history](super::history). Rollback needs no support: it restores a record that equals the saved one
//! (R180). Views are local to the node, and no result of apply depends on them.
#![allow(clippy::disallowed_methods, reason = "memory accounting is node-local")]

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::sync::{Arc, Weak};

use quorate_data::error::CommandError;
use quorate_data::value::Value;
use quorate_inject::{Bug, is_injected};
use quorate_memory::owned_bytes;

use super::history::{Change, Cut, DatabaseChangeKind, History, LateCommit};
use super::retention::measure::{estimate, is_large, record_bytes};
use crate::state::keyspace::{Keyspace, is_past};
use crate::state::storage::lazy_free::{FreeQueue, Garbage};
use crate::state::storage::table::{Record, Table};

/// Every write visits every view, so their number is limited.
const VIEWS_MAX: usize = 256;
/// The memory of one entry of [`View::shared`].
const SHARED_ENTRY_BYTES: usize = 28;

const TOO_OLD: CommandError = CommandError::fixed(
    "TOOOLD this node no longer keeps the snapshot: it exceeded history-memory-max, or the node has replaced \
     its data. QUORATE SNAPSHOT opens a new one",
);
const NO_HISTORY: CommandError =
    CommandError::fixed("TOOOLD this node keeps no history: CONFIG SET history-keep seconds turns it on");
const STRING_NOT_KEPT: CommandError = CommandError::fixed(
    "TOOOLD the history does not keep a string of more than 1 MiB that was later changed in place",
);
const NOT_PAST: CommandError = CommandError::fixed("ERR this time has not passed yet");
const TOO_MANY: CommandError = CommandError::fixed("ERR this node already has 256 open snapshots");
const LACKS_LOG: CommandError =
    CommandError::fixed("ERR this node does not host all shards: ask a node with --role reader");

/// The handle of a read view. The view closes when the handle is dropped.
#[derive(Debug)]
pub struct ReadView {
    time_ms: Arc<u64>,
    /// False for a view that only reads the history, and that the keyspace does not know of.
    is_open: bool,
}

impl ReadView {
    /// A view of a past moment that needs no opening. Each read fails unless the history still has the
    /// moment.
    #[must_use]
    pub fn of_history(time_ms: u64) -> Self {
        Self { time_ms: Arc::new(time_ms), is_open: false }
    }

    /// The log time of the view, in milliseconds since 1970.
    #[must_use]
    pub fn time_ms(&self) -> u64 {
        *self.time_ms
    }
}

/// The open views of a keyspace, oldest first.
#[derive(Debug, Default)]
pub(crate) struct ReadViews {
    open: Vec<View>,
    /// Views of the current log time. Each opens before the first entry with a later time (R178).
    pub(crate) waiting: Vec<Weak<u64>>,
    /// The memory limit for the views and the history together.
    pub(in crate::state) bytes_max: usize,
    /// See [`Keyspace::hold_history`].
    pub(in crate::state) holds: Arc<()>,
    /// What the views and `garbage` retain. Memory that several views share counts once, until it is really
    /// freed.
    bytes: usize,
    /// The sum of all increases of `bytes`.
    charged: usize,
    /// Old values that open views may share.
    garbage: FreeQueue,
}

#[derive(Debug)]
struct View {
    /// Identifies the view, also after the keyspace was replaced.
    handle: Weak<u64>,
    time_ms: u64,
    /// See [`Cut`].
    version: u64,
    late: VecDeque<LateCommit>,
    /// Indexed by the database numbers at that time.
    sections: Vec<Section>,
    /// The section of each database, indexed by its current number.
    section_of: Vec<Option<usize>>,
    /// The hashes of the keys whose large value the view may share, each with the bytes that writes can still
    /// leave to it.
    shared: BTreeMap<u64, usize>,
    /// [`ReadViews::charged`] when it opened.
    charged_before: usize,
}

/// One database of a view.
#[derive(Debug)]
struct Section {
    source: Source,
    /// In a view of the past: the generation of the database in the history.
    generation: Option<u32>,
    /// The number of live keys, if it is known.
    keys: Option<usize>,
    /// The records that have changed since.
    saved: Option<Box<Table>>,
    /// The hashes of the saved records that lack their value.
    without_value: BTreeSet<u64>,
}

impl Section {
    fn new(source: Source, generation: Option<u32>, keys: Option<usize>) -> Self {
        Self { source, generation, keys, saved: None, without_value: BTreeSet::new() }
    }
}

/// The location of the unchanged records of a section.
#[derive(Debug)]
enum Source {
    Database(usize),
    Flushed(Arc<Table>),
}

impl View {
    fn cut(&self) -> Cut<'_> {
        Cut { time_ms: self.time_ms, version: self.version, late: &self.late }
    }

    /// Returns the bytes that it has allocated.
    fn save_old(&mut self, section: usize, hash: u64, record: &Record) -> usize {
        if !self.cut().includes(record.version()) {
            return 0;
        }
        let saved = self.sections[section].saved.get_or_insert_default();
        if saved.get(hash, record.key.as_bytes()).is_some() {
            return 0;
        }
        let record = record.clone();
        let bytes = record_bytes(&record) + owned_bytes(&record.value);
        let size = is_large(&record.value).then(|| estimate(&record.value));
        saved.insert(hash, record);
        bytes + size.map_or(0, |size| self.share(hash, 2 * size))
    }

    /// Returns the bytes that it has allocated.
    fn share(&mut self, hash: u64, bytes: usize) -> usize {
        let count = self.shared.len();
        let left = self.shared.entry(hash).or_default();
        *left = bytes.max(*left);
        (self.shared.len() - count) * SHARED_ENTRY_BYTES
    }
}

impl ReadViews {
    pub(in crate::state) fn is_empty(&self) -> bool {
        self.open.is_empty()
    }

    /// Called before a record changes.
    pub(in crate::state) fn save_old(&mut self, db: usize, hash: u64, record: &Record) {
        let save = |view: &mut View| Some(view.save_old(view.section_of[db]?, hash, record));
        let bytes = self.open.iter_mut().filter_map(save).sum();
        self.charge(bytes);
    }

    /// Takes over a change that leaves the history, for the views of earlier moments (R182).
    pub(in crate::state) fn inherit(&mut self, change: &Change) {
        let mut bytes = 0;
        for view in self.open.iter_mut().filter(|view| view.time_ms < change.time_ms) {
            let section = view.sections.iter().position(|s| s.generation == Some(change.generation));
            let Some(section) = section.filter(|_| !is_injected(Bug::SnapshotLosesTrimmedHistory)) else {
                continue;
            };
            let saved = view.sections[section].saved.as_ref();
            let is_saved =
                saved.is_some_and(|saved| saved.get(change.hash, change.before.key.as_bytes()).is_some());
            bytes += view.save_old(section, change.hash, &change.before);
            if !is_saved && !change.has_value && view.cut().includes(change.before.version()) {
                view.sections[section].without_value.insert(change.hash);
            }
        }
        self.charge(bytes);
    }

    /// Called when the history has ended. A new one uses the same generations for other tables.
    pub(in crate::state) fn history_dropped(&mut self) {
        self.open
            .iter_mut()
            .flat_map(|view| &mut view.sections)
            .for_each(|section| section.generation = None);
    }

    /// Called when a database is flushed.
    pub(in crate::state) fn flushed(&mut self, db: usize, table: &Arc<Table>) {
        if self.is_empty() || is_injected(Bug::SnapshotLosesFlushedKeys) {
            return;
        }
        for view in &mut self.open {
            if let Some(section) = view.section_of[db].take() {
                view.sections[section].source = Source::Flushed(Arc::clone(table));
            }
        }
    }

    /// Called when two databases are swapped.
    pub(in crate::state) fn swapped(&mut self, a: usize, b: usize) {
        for view in &mut self.open {
            view.section_of.swap(a, b);
            for db in [a, b] {
                if let Some(section) = view.section_of[db] {
                    view.sections[section].source = Source::Database(db);
                }
            }
        }
    }

    /// Called when the number of databases changes. Dropped databases are empty.
    pub(in crate::state) fn resized(&mut self, databases: usize) {
        for view in &mut self.open {
            for section in view.section_of.iter().skip(databases).flatten() {
                view.sections[*section].source = Source::Flushed(Arc::default());
            }
            view.section_of.resize(databases, None);
        }
    }

    /// Called when a value has moved from the key with one hash to that with another.
    pub(in crate::state) fn moved(&mut self, from: u64, to: u64) {
        let bytes =
            self.open.iter_mut().filter_map(|view| Some(view.share(to, *view.shared.get(&from)?))).sum();
        self.charge(bytes);
    }

    /// Whether a view may have an old value of this key. A closed one has its values until they are freed.
    pub(in crate::state) fn holds(&self, hash: u64, key: &[u8]) -> bool {
        let has_saved =
            |section: &Section| section.saved.as_ref().is_some_and(|saved| saved.get(hash, key).is_some());
        !self.garbage.is_empty()
            || self
                .open
                .iter()
                .any(|view| view.shared.contains_key(&hash) || view.sections.iter().any(has_saved))
    }

    /// The bytes that only the views retain, without flushed tables.
    pub(in crate::state) fn bytes(&self) -> usize {
        self.bytes
    }

    pub(in crate::state) fn charge(&mut self, bytes: usize) {
        (self.bytes, self.charged) = (self.bytes + bytes, self.charged + bytes);
    }

    /// Like [`Self::charge`], for bytes that may belong to another holder of the key.
    pub(in crate::state) fn charge_up_to_size(&mut self, hash: u64, bytes: usize) {
        let sizes = self.open.iter_mut().filter_map(|view| view.shared.get_mut(&hash));
        let left = sizes.map(|left| std::mem::replace(left, left.saturating_sub(bytes))).max();
        self.charge(bytes.min(left.unwrap_or(0)));
    }

    /// Frees an old value that has `bytes` beside the newer versions. What a view shares with it stays
    /// counted.
    pub(in crate::state) fn adopt(&mut self, value: Value, bytes: usize) {
        let freed = self.garbage.push(value);
        self.charge(bytes.saturating_sub(freed));
    }

    /// See [`FreeQueue::free`]. Returns false if there was nothing to free.
    pub(in crate::state) fn free(&mut self, work_max: usize, bytes_max: usize) -> bool {
        if self.garbage.is_empty() {
            return false;
        }
        self.bytes = self.bytes.saturating_sub(self.garbage.free(work_max, bytes_max));
        // Memory that a closed view shared with a live key, after COPY, was counted and has not become free.
        if let Some(oldest) = self.open.first().filter(|_| self.garbage.is_empty()) {
            self.bytes = self.bytes.min(self.charged - oldest.charged_before);
        }
        true
    }

    pub(in crate::state) fn has_garbage(&self) -> bool {
        !self.garbage.is_empty() || self.dropped().is_some()
    }

    /// The position of a view whose handle was dropped.
    fn dropped(&self) -> Option<usize> {
        self.open.iter().position(|view| view.handle.strong_count() == 0)
    }
}

/// One database of one log, as a view sees it.
#[derive(Clone, Copy)]
pub(crate) struct ViewDatabase<'a> {
    current: &'a Table,
    section: Option<&'a Section>,
    /// In a view of the past: the history, and the generation of the database.
    past: Option<(&'a History, u32)>,
    cut: Cut<'a>,
    /// Keys expire by the time of the view (R179).
    time_ms: u64,
}

/// Merges two iterators that are in hash order.
fn merge<T>(
    a: impl Iterator<Item = (u64, T)>,
    b: impl Iterator<Item = (u64, T)>,
) -> impl Iterator<Item = (u64, T)> {
    let (mut a, mut b) = (a.peekable(), b.peekable());
    std::iter::from_fn(move || {
        let limit = b.peek().map_or(u64::MAX, |(hash, _)| *hash);
        a.next_if(|(hash, _)| *hash <= limit).or_else(|| b.next())
    })
}

/// [`ViewDatabase::iter_from`] for one database in all logs. A key is in one log at each moment (R181).
pub(crate) fn iter_logs_from<'a>(
    logs: &[ViewDatabase<'a>],
    from: u64,
) -> impl Iterator<Item = (u64, Option<&'a Record>)> + use<'a> {
    let mut logs = Vec::from_iter(logs.iter().map(|log| log.iter_from(from).peekable()));
    std::iter::from_fn(move || {
        logs.iter_mut().filter_map(|log| Some((log.peek()?.0, log))).min_by_key(|(hash, _)| *hash)?.1.next()
    })
}

impl<'a> ViewDatabase<'a> {
    /// The record of a key that exists in the view.
    pub(crate) fn get(self, hash: u64, key: &[u8]) -> Result<Option<&'a Record>, CommandError> {
        let (record, has_value) = match self.saved(hash, key) {
            Some(saved) => (Some(saved), self.section.is_none_or(|s| !s.without_value.contains(&hash))),
            None => match self.current.get(hash, key).filter(|record| self.cut.includes(record.version())) {
                Some(unchanged) => (Some(unchanged), true),
                None => self.in_history(hash, key).map_or((None, true), |c| (Some(&c.before), c.has_value)),
            },
        };
        match record.filter(|record| self.contains(record)) {
            Some(_) if !has_value => Err(STRING_NOT_KEPT),
            record => Ok(record),
        }
    }

    /// The records from a hash on, in hash order. Their values may be missing. Each record that the view
    /// skips yields `None`, so that callers can limit their work.
    pub(crate) fn iter_from(self, from: u64) -> impl Iterator<Item = (u64, Option<&'a Record>)> {
        let saved = self.section.and_then(|section| section.saved.as_deref());
        let saved = saved.into_iter().flat_map(move |saved| saved.iter_from(from));
        let changed = self.past.into_iter().flat_map(move |(history, _)| history.keys_from(from));
        let changed = changed.map(move |(hash, key)| (hash, self.in_history(hash, key).map(|c| &c.before)));
        let unsaved = merge(changed, self.current.iter_from(from).map(|(hash, record)| (hash, Some(record))));
        let unsaved = unsaved.map(move |(hash, record)| {
            (hash, record.filter(|record| self.saved(hash, record.key.as_bytes()).is_none()))
        });
        merge(saved.map(|(hash, record)| (hash, Some(record))), unsaved)
            .map(move |(hash, record)| (hash, record.filter(|record| self.contains(record))))
    }

    /// The number of keys, or any number from `limit` on. A view of the past has to count them.
    pub(crate) fn count_keys(self, limit: usize) -> usize {
        let counted = || self.iter_from(0).filter(|(_, record)| record.is_some()).take(limit).count();
        self.section.and_then(|section| section.keys).unwrap_or_else(counted)
    }

    fn saved(self, hash: u64, key: &[u8]) -> Option<&'a Record> {
        self.section?.saved.as_ref()?.get(hash, key)
    }

    /// The change that has replaced the record of the moment.
    fn in_history(self, hash: u64, key: &[u8]) -> Option<&'a Change> {
        let (history, generation) = self.past?;
        history.change_after(self.cut, generation, hash, key)
    }

    fn contains(self, record: &Record) -> bool {
        let expired_members = record.value.expirations().map(|members| members.count_until(self.time_ms));
        self.cut.includes(record.version())
            && !is_past(record.expire_at_ms(), self.time_ms)
            && expired_members.is_none_or(|expired| expired < record.value.member_count())
    }
}

impl Keyspace {
    /// Opens a view of a past moment, or else of the current log time. That view can be read once an entry
    /// with a later time is applied.
    ///
    /// # Errors
    /// If this keyspace has no data or too many views, or if the history does not have the moment.
    pub fn open_view(&mut self, past_ms: Option<u64>) -> Result<ReadView, CommandError> {
        if self.is_metadata_only() {
            return Err(LACKS_LOG);
        }
        self.close_dropped_views();
        self.observers.views.waiting.retain(|handle| handle.strong_count() > 0);
        if self.observers.views.open.len() + self.observers.views.waiting.len() >= VIEWS_MAX {
            return Err(TOO_MANY);
        }
        let time_ms = Arc::new(past_ms.unwrap_or(self.meta.time_ms));
        let handle = Arc::downgrade(&time_ms);
        if let Some(past_ms) = past_ms {
            let (history, cut) = self.history_at(past_ms)?;
            let section = |(generation, place): (u32, Result<usize, &Arc<Table>>)| {
                let source = place.map_or_else(|table| Source::Flushed(Arc::clone(table)), Source::Database);
                Section::new(source, Some(generation), None)
            };
            let sections = databases_at(history, past_ms).into_iter().map(section).collect();
            let view = self.new_view(handle, cut, sections);
            self.observers.views.open.push(view);
        } else {
            self.observers.views.waiting.push(handle);
            if is_injected(Bug::SnapshotOpensWithinMoment) {
                self.open_waiting_views();
            }
        }
        Ok(ReadView { time_ms, is_open: true })
    }

    /// Called before the log time advances.
    #[cold]
    pub(crate) fn open_waiting_views(&mut self) {
        for handle in std::mem::take(&mut self.observers.views.waiting) {
            let section = |db| Section::new(Source::Database(db), None, Some(self.live_keys(db)));
            let sections = (0..self.databases()).map(section).collect();
            let cut = Cut { time_ms: self.meta.time_ms, version: self.meta.version, late: &VecDeque::new() };
            let view = self.new_view(handle, cut, sections);
            self.observers.views.open.push(view);
        }
    }

    fn new_view(&self, handle: Weak<u64>, cut: Cut<'_>, sections: Vec<Section>) -> View {
        let mut section_of = vec![None; self.databases()];
        for (number, section) in sections.iter().enumerate() {
            if let Source::Database(db) = section.source {
                section_of[db] = Some(number);
            }
        }
        let (Cut { time_ms, version, .. }, late) = (cut, cut.late_commits());
        let (shared, charged_before) = (BTreeMap::new(), self.observers.views.charged);
        View { handle, time_ms, version, late, sections, section_of, shared, charged_before }
    }

    fn table_of<'a>(&'a self, source: &'a Source) -> &'a Table {
        match source {
            Source::Database(db) => &self.databases[*db].table,
            Source::Flushed(table) => table,
        }
    }

    /// The history, or the reason why there is none.
    pub(crate) fn require_history(&self) -> Result<&History, CommandError> {
        self.history().ok_or(if self.is_metadata_only() { LACKS_LOG } else { NO_HISTORY })
    }

    /// The history if it has a moment, and the cut at that moment.
    fn history_at(&self, time_ms: u64) -> Result<(&History, Cut<'_>), CommandError> {
        let history = self.require_history()?;
        let oldest_ms = history.oldest_ms();
        if time_ms < oldest_ms {
            return Err(CommandError::new(format!(
                "TOOOLD the history of this node begins at {oldest_ms}: see history-keep and \
                 history-memory-max"
            )));
        }
        if time_ms >= self.meta.time_ms {
            return Err(NOT_PAST);
        }
        Ok((history, history.cut_at(time_ms, self.meta.version)))
    }

    /// The number of open views, and the bytes that only they retain.
    #[must_use]
    pub fn view_usage(&self) -> (usize, usize) {
        (self.observers.views.open.len(), self.retained().views)
    }

    /// The databases of a view, in order. TOOOLD if the view is no longer kept (R182).
    pub(crate) fn view_databases(&self, handle: &ReadView) -> Result<Vec<ViewDatabase<'_>>, CommandError> {
        let time_ms = if is_injected(Bug::SnapshotKeysExpire) { self.time_ms() } else { handle.time_ms() };
        if !handle.is_open {
            let (history, cut) = self.history_at(handle.time_ms())?;
            let databases = databases_at(history, handle.time_ms()).into_iter();
            let databases = databases.map(|(generation, place)| ViewDatabase {
                current: place.map_or_else(|table| &**table, |db| &self.databases[db].table),
                section: None,
                past: Some((history, generation)),
                cut,
                time_ms,
            });
            return Ok(databases.collect());
        }
        let view = self
            .observers
            .views
            .open
            .iter()
            .find(|view| view.handle.as_ptr() == Arc::as_ptr(&handle.time_ms));
        let view = view.filter(|_| !self.is_metadata_only()).ok_or(TOO_OLD)?;
        let databases = view.sections.iter().map(|section| ViewDatabase {
            current: self.table_of(&section.source),
            section: Some(section),
            past: self.observers.history.as_deref().zip(section.generation),
            cut: view.cut(),
            time_ms,
        });
        Ok(databases.collect())
    }

    /// The databases as they are after the last entry.
    pub(crate) fn current_databases(&self) -> impl Iterator<Item = ViewDatabase<'_>> {
        static NO_LATE_COMMITS: VecDeque<LateCommit> = VecDeque::new();
        let time_ms = self.time_ms();
        let cut = Cut { time_ms, version: u64::MAX, late: &NO_LATE_COMMITS };
        let tables = self.databases.iter().map(|database| &database.table);
        tables.map(move |current| ViewDatabase { current, section: None, past: None, cut, time_ms })
    }

    pub(in crate::state) fn close_dropped_views(&mut self) {
        while let Some(position) = self.observers.views.dropped() {
            self.close_view(position);
        }
    }

    /// Closes a view, and queues its records for freeing. Returns false if there is none at this position.
    pub(in crate::state) fn close_view(&mut self, position: usize) -> bool {
        let views = &mut self.observers.views;
        if position >= views.open.len() {
            return false;
        }
        let mut view = views.open.remove(position);
        views.bytes = views.bytes.saturating_sub(view.shared.len() * SHARED_ENTRY_BYTES);
        let saved = view.sections.iter_mut().filter_map(|section| section.saved.take());
        views.garbage.garbage.extend(saved.map(|saved| Garbage::Table(*saved)));
        if views.open.is_empty() {
            self.observers
                .garbage
                .append(std::mem::take(&mut views.garbage), std::mem::take(&mut views.bytes));
        }
        for section in view.sections {
            if let Source::Flushed(table) = section.source {
                self.free_table_lazily(table);
            }
        }
        true
    }
}

/// For each database number at a moment: its generation, and either its current number or its flushed table.
fn databases_at(history: &History, time_ms: u64) -> Vec<(u32, Result<usize, &Arc<Table>>)> {
    let mut databases: Vec<_> = history.generations.iter().copied().zip((0..).map(Ok)).collect();
    for change in history.database_changes.iter().rev().take_while(|change| change.time_ms > time_ms) {
        match &change.kind {
            DatabaseChangeKind::Swap(a, b) => databases.swap(*a, *b),
            DatabaseChangeKind::Flush { db, generation, table, .. } => {
                databases[*db] = (*generation, Err(table))
            }
        }
    }
    databases
}
