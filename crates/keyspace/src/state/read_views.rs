//! Read views: the keys as they were at one moment, while later entries change them. `QUORATE SNAPSHOT` opens one.
//!
//! A moment is a log time, and includes all entries up to that time. A view saves a record before its first change; the clone shares its
//! bytes. A record that has changed or was created since the moment is recognized by its version. A view of the past finds the changes
//! from before it opened in the [history](super::history). Rollback needs no support: it restores a record that equals the saved one
//! (R180). Views are local to the node, and no result of apply depends on them.
#![allow(clippy::disallowed_methods, reason = "memory accounting is node-local")]

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::sync::{Arc, Weak};

use quorate_data::error::CommandError;
use quorate_data::value::Value;
use quorate_inject::{Bug, is_injected};

use super::history::{Change, Cut, DatabaseChangeKind, History, LateCommit};
use super::keyspace::{Keyspace, is_past};
use super::lazy_free::Garbage;
use super::table::{Record, Table};

/// Every write visits every view, so their number is limited.
const VIEWS_MAX: usize = 256;
/// The estimated bytes that one change copies from a collection that a view shares.
pub(super) const BYTES_PER_CHANGE: usize = 16 << 10;
/// The size of a flushed table is estimated from this many records.
const SAMPLES: usize = 1024;

const TOO_OLD: CommandError = CommandError::fixed(
    "TOOOLD this node no longer keeps the snapshot: it exceeded history-memory-max, or the node has replaced its data. \
     QUORATE SNAPSHOT opens a new one",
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
    /// A view of a past moment that needs no opening. Each read fails unless the history still has the moment.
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

/// The estimated size of flushed tables.
#[derive(Debug, Default, Clone, Copy)]
pub(crate) struct FlushedKeys {
    pub(super) bytes: usize,
    keys: usize,
}

impl FlushedKeys {
    pub(super) fn of(table: &Table) -> Self {
        let sampled: usize = table.iter_from(0).take(SAMPLES).map(|(_, record)| record.memory_bytes()).sum();
        Self { bytes: sampled / table.len().clamp(1, SAMPLES) * table.len(), keys: table.len() }
    }

    pub(super) fn add(&mut self, other: Self) {
        self.bytes += other.bytes;
        self.keys += other.keys;
    }

    pub(super) fn remove(&mut self, other: Self) {
        self.bytes -= other.bytes;
        self.keys -= other.keys;
    }

    /// Flushed keys count towards the memory limit only as far as new keys have replaced them (R184).
    pub(super) fn charged_bytes(self, keys_then: usize, keys_now: usize) -> usize {
        let replaced = self.keys.saturating_sub(keys_then.saturating_sub(keys_now));
        self.bytes.checked_div(self.keys).unwrap_or(0) * replaced
    }
}

/// The open views of a keyspace, oldest first.
#[derive(Debug, Default)]
pub(crate) struct ReadViews {
    open: Vec<View>,
    /// Views of the current log time. Each opens before the first entry with a later time (R178).
    pub(crate) waiting: Vec<Weak<u64>>,
    /// The memory limit for the views and the history together.
    pub(super) bytes_max: usize,
    /// See [`Keyspace::hold_history`].
    pub(super) holds: Arc<()>,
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
    saved_bytes: usize,
    flushed: FlushedKeys,
    /// The number of keys in the sources when it opened.
    keys: usize,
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
    /// By hash, the bytes that a saved collection still shares with the live one.
    shared_bytes: BTreeMap<u64, usize>,
}

impl Section {
    fn new(source: Source, generation: Option<u32>, keys: Option<usize>) -> Self {
        let (saved, without_value, shared_bytes) = Default::default();
        Self { source, generation, keys, saved, without_value, shared_bytes }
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

    fn save_old(&mut self, section: usize, hash: u64, record: &Record, is_removed: bool) {
        let (is_in_view, section) = (self.cut().includes(record.version()), &mut self.sections[section]);
        if is_in_view {
            let saved = section.saved.get_or_insert_default();
            if saved.get(hash, record.key.as_bytes()).is_none() {
                saved.insert(hash, record.clone());
                let bytes = record.memory_bytes();
                if is_removed || bytes <= BYTES_PER_CHANGE || matches!(record.value, Value::String(_)) {
                    self.saved_bytes += bytes;
                    return;
                }
                section.shared_bytes.insert(hash, bytes);
            }
        }
        if let Some(shared) = section.shared_bytes.get_mut(&hash) {
            let copied = if is_removed { *shared } else { BYTES_PER_CHANGE.min(*shared) };
            *shared -= copied;
            self.saved_bytes += copied;
        }
    }
}

impl ReadViews {
    pub(super) fn is_empty(&self) -> bool {
        self.open.is_empty()
    }

    /// Called before a record changes or, with `is_removed`, loses its value.
    pub(super) fn save_old(&mut self, db: usize, hash: u64, record: &Record, is_removed: bool) {
        for view in &mut self.open {
            if let Some(section) = view.section_of[db] {
                view.save_old(section, hash, record, is_removed);
            }
        }
    }

    /// Takes over a change that leaves the history, for the views of earlier moments (R182).
    pub(super) fn inherit(&mut self, change: &Change) {
        for view in self.open.iter_mut().filter(|view| view.time_ms < change.time_ms) {
            let section = view.sections.iter().position(|s| s.generation == Some(change.generation));
            let Some(section) = section.filter(|_| !is_injected(Bug::SnapshotLosesTrimmedHistory)) else {
                continue;
            };
            let saved = view.sections[section].saved.as_ref();
            let is_saved =
                saved.is_some_and(|saved| saved.get(change.hash, change.before.key.as_bytes()).is_some());
            view.save_old(section, change.hash, &change.before, false);
            if !is_saved && !change.has_value && view.cut().includes(change.before.version()) {
                view.sections[section].without_value.insert(change.hash);
            }
        }
    }

    /// Called when the history has ended. A new one uses the same generations for other tables.
    pub(super) fn history_dropped(&mut self) {
        self.open
            .iter_mut()
            .flat_map(|view| &mut view.sections)
            .for_each(|section| section.generation = None);
    }

    /// Called when a database is flushed.
    pub(super) fn flushed(&mut self, db: usize, table: &Arc<Table>) {
        if self.is_empty() || is_injected(Bug::SnapshotLosesFlushedKeys) {
            return;
        }
        let size = FlushedKeys::of(table);
        for view in &mut self.open {
            if let Some(section) = view.section_of[db].take() {
                view.sections[section].source = Source::Flushed(Arc::clone(table));
                view.flushed.add(size);
            }
        }
    }

    /// Called when two databases are swapped.
    pub(super) fn swapped(&mut self, a: usize, b: usize) {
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
    pub(super) fn resized(&mut self, databases: usize) {
        for view in &mut self.open {
            for section in view.section_of.iter().skip(databases).flatten() {
                view.sections[*section].source = Source::Flushed(Arc::default());
            }
            view.section_of.resize(databases, None);
        }
    }

    /// The approximate bytes that only the views retain.
    pub(super) fn retained_bytes(&self) -> usize {
        let flushed = self.open.iter().map(|view| view.flushed.bytes).max().unwrap_or(0);
        flushed + self.open.iter().map(|view| view.saved_bytes).sum::<usize>()
    }

    /// The bytes that count towards the memory limit, while the keyspace has `keys_now` keys.
    pub(super) fn charged_bytes(&self, keys_now: usize) -> usize {
        self.open.iter().map(|view| view.saved_bytes + view.flushed.charged_bytes(view.keys, keys_now)).sum()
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

    /// The records from a hash on, in hash order. Their values may be missing. Each record that the view skips yields `None`, so that
    /// callers can limit their work.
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
    /// The number of records, including expired ones.
    pub(super) fn stored_keys(&self) -> usize {
        self.databases.iter().map(|database| database.table.len()).sum()
    }

    /// Opens a view of a past moment, or else of the current log time. That view can be read once an entry with a later time is applied.
    ///
    /// # Errors
    /// If this keyspace has no data or too many views, or if the history does not have the moment.
    pub fn open_view(&mut self, past_ms: Option<u64>) -> Result<ReadView, CommandError> {
        if self.is_metadata_only() {
            return Err(LACKS_LOG);
        }
        self.close_views();
        self.scans.views.waiting.retain(|handle| handle.strong_count() > 0);
        if self.scans.views.open.len() + self.scans.views.waiting.len() >= VIEWS_MAX {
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
            self.scans.views.open.push(view);
        } else {
            self.scans.views.waiting.push(handle);
            if is_injected(Bug::SnapshotOpensWithinMoment) {
                self.open_waiting_views();
            }
        }
        Ok(ReadView { time_ms, is_open: true })
    }

    /// Called before the log time advances.
    #[cold]
    pub(crate) fn open_waiting_views(&mut self) {
        for handle in std::mem::take(&mut self.scans.views.waiting) {
            let section = |db| Section::new(Source::Database(db), None, Some(self.live_keys(db)));
            let sections = (0..self.databases()).map(section).collect();
            let cut = Cut { time_ms: self.meta.time_ms, version: self.meta.version, late: &VecDeque::new() };
            let view = self.new_view(handle, cut, sections);
            self.scans.views.open.push(view);
        }
    }

    fn new_view(&self, handle: Weak<u64>, cut: Cut<'_>, sections: Vec<Section>) -> View {
        let (mut section_of, mut flushed, mut keys) =
            (vec![None; self.databases()], FlushedKeys::default(), 0);
        for (number, section) in sections.iter().enumerate() {
            keys += self.table_of(&section.source).len();
            match &section.source {
                Source::Database(db) => section_of[*db] = Some(number),
                Source::Flushed(table) => flushed.add(FlushedKeys::of(table)),
            }
        }
        let (Cut { time_ms, version, .. }, late) = (cut, cut.late_commits());
        View { handle, time_ms, version, late, sections, section_of, saved_bytes: 0, flushed, keys }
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
                "TOOOLD the history of this node begins at {oldest_ms}: see history-keep and history-memory-max"
            )));
        }
        if time_ms >= self.meta.time_ms {
            return Err(NOT_PAST);
        }
        Ok((history, history.cut_at(time_ms, self.meta.version)))
    }

    /// The number of open views, and the approximate bytes that only they retain.
    #[must_use]
    pub fn view_usage(&self) -> (usize, usize) {
        (self.scans.views.open.len(), self.scans.views.retained_bytes())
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
        let view =
            self.scans.views.open.iter().find(|view| view.handle.as_ptr() == Arc::as_ptr(&handle.time_ms));
        let view = view.filter(|_| !self.is_metadata_only()).ok_or(TOO_OLD)?;
        let databases = view.sections.iter().map(|section| ViewDatabase {
            current: self.table_of(&section.source),
            section: Some(section),
            past: self.scans.history.as_deref().zip(section.generation),
            cut: view.cut(),
            time_ms,
        });
        Ok(databases.collect())
    }

    /// The position of a view that must be closed: one whose handle was dropped or, beyond the memory limit, the oldest (R183).
    pub(super) fn view_to_close(&self) -> Option<usize> {
        let views = &self.scans.views;
        if views.open.is_empty() {
            return None;
        }
        let is_over = views.charged_bytes(self.stored_keys()) > views.bytes_max
            && !is_injected(Bug::SnapshotMemoryUnbounded);
        views.open.iter().position(|view| view.handle.strong_count() == 0).or(is_over.then_some(0))
    }

    /// Closes the views that must be closed, and queues their records for lazy freeing.
    pub(super) fn close_views(&mut self) {
        while let Some(position) = self.view_to_close() {
            for section in self.scans.views.open.remove(position).sections {
                self.garbage.extend(section.saved.map(|saved| Garbage::Table(*saved)));
                if let Source::Flushed(table) = section.source {
                    self.free_table_lazily(table);
                }
            }
        }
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
