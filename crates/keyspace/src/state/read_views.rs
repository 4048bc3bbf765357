//! Read views: the keys as they were after one log entry, while later entries change them. `QUORATE SNAPSHOT` opens one.
//!
//! A view saves a record before its first change; the clone shares its bytes. A record that has changed or was created since the view opened
//! is recognized by its version. Rollback needs no support: it restores a record that equals the saved one (R180). Views are local to the
//! node, and no result of apply depends on them.

use std::collections::BTreeMap;
use std::sync::{Arc, Weak};

use quorate_data::error::CommandError;
use quorate_data::value::Value;
use quorate_inject::{Bug, is_injected};

use super::keyspace::{Keyspace, is_past};
use super::lazy_free::Garbage;
use super::table::{Record, Table};

/// Every write visits every view, so their number is limited.
const VIEWS_MAX: usize = 256;
/// The estimated bytes that one change copies from a collection that a view shares.
const BYTES_PER_CHANGE: usize = 4 << 10;
/// The size of a flushed table is estimated from this many records.
const SAMPLES: usize = 1024;

const TOO_OLD: CommandError = CommandError::fixed(
    "TOOOLD this node no longer keeps the snapshot: it exceeded history-memory-max, or the node has replaced its data. \
     QUORATE SNAPSHOT opens a new one",
);
const TOO_MANY: CommandError = CommandError::fixed("ERR this node already has 256 open snapshots");
const SEPARATE_LOGS: CommandError =
    CommandError::fixed("ERR snapshots need a cluster with one log, and a node that hosts it");

/// The handle of a read view. The view closes when the handle is dropped.
#[derive(Debug)]
pub struct ReadView(Arc<u64>);

impl ReadView {
    /// The log time of the view, in milliseconds since 1970.
    #[must_use]
    pub fn time_ms(&self) -> u64 {
        *self.0
    }
}

/// The open views of a keyspace, oldest first.
#[derive(Debug, Default)]
pub(crate) struct ReadViews {
    open: Vec<View>,
    bytes_max: usize,
}

#[derive(Debug)]
struct View {
    /// Identifies the view, also after the keyspace was replaced.
    handle: Weak<u64>,
    /// The keyspace version when it opened.
    version: u64,
    /// Indexed by the database numbers when it opened.
    sections: Vec<Section>,
    /// The section of each database, indexed by its current number.
    section_of: Vec<Option<usize>>,
    saved_bytes: usize,
    flushed_bytes: usize,
    flushed_keys: usize,
}

/// One database of a view.
#[derive(Debug)]
struct Section {
    source: Source,
    /// The number of live keys when the view opened.
    keys: usize,
    /// The records that have changed since.
    saved: Option<Box<Table>>,
    /// By hash, the bytes that a saved collection still shares with the live one.
    shared_bytes: BTreeMap<u64, usize>,
}

/// The location of the unchanged records of a section.
#[derive(Debug)]
enum Source {
    Database(usize),
    Flushed(Arc<Table>),
}

impl View {
    fn save_old(&mut self, db: usize, hash: u64, record: &Record, is_removed: bool) {
        let Some(section) = self.section_of[db].map(|section| &mut self.sections[section]) else { return };
        if record.version() <= self.version {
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

    /// The bytes that count towards the limit. Flushed keys count only as far as new keys have replaced them (R184).
    fn charged_bytes(&self, keys_now: usize) -> usize {
        if self.flushed_keys == 0 {
            return self.saved_bytes;
        }
        let keys_then: usize = self.sections.iter().map(|section| section.keys).sum();
        let replaced = self.flushed_keys.saturating_sub(keys_then.saturating_sub(keys_now));
        self.saved_bytes + self.flushed_bytes / self.flushed_keys * replaced
    }
}

impl ReadViews {
    pub(super) fn is_empty(&self) -> bool {
        self.open.is_empty()
    }

    /// Called before a record changes or, with `is_removed`, loses its value.
    pub(super) fn save_old(&mut self, db: usize, hash: u64, record: &Record, is_removed: bool) {
        self.open.iter_mut().for_each(|view| view.save_old(db, hash, record, is_removed));
    }

    /// Called when a database is flushed.
    pub(super) fn flushed(&mut self, db: usize, table: &Arc<Table>) {
        if self.is_empty() || is_injected(Bug::SnapshotLosesFlushedKeys) {
            return;
        }
        let sampled: usize = table.iter_from(0).take(SAMPLES).map(|(_, record)| record.memory_bytes()).sum();
        let bytes = sampled / table.len().clamp(1, SAMPLES) * table.len();
        for view in &mut self.open {
            if let Some(section) = view.section_of[db].take() {
                view.sections[section].source = Source::Flushed(Arc::clone(table));
                view.flushed_bytes += bytes;
                view.flushed_keys += table.len();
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
        let flushed = self.open.iter().map(|view| view.flushed_bytes).max().unwrap_or(0);
        flushed + self.open.iter().map(|view| view.saved_bytes).sum::<usize>()
    }
}

/// One database as a view sees it.
#[derive(Clone, Copy)]
pub(crate) struct ViewDatabase<'a> {
    current: &'a Table,
    saved: Option<&'a Table>,
    version: u64,
    /// Keys expire by the time of the view (R179).
    time_ms: u64,
    /// The number of live keys.
    pub(crate) keys: usize,
}

impl<'a> ViewDatabase<'a> {
    /// The record of a key that exists in the view.
    pub(crate) fn get(self, hash: u64, key: &[u8]) -> Option<&'a Record> {
        let saved = self.saved.and_then(|saved| saved.get(hash, key));
        saved.or_else(|| self.current.get(hash, key)).filter(|record| self.contains(record))
    }

    /// The records from a hash on, in hash order. Each record that the view skips yields `None`, so that callers can limit their work.
    pub(crate) fn iter_from(self, from: u64) -> impl Iterator<Item = (u64, Option<&'a Record>)> {
        let mut saved = self.saved.into_iter().flat_map(move |saved| saved.iter_from(from)).peekable();
        let mut current = self.current.iter_from(from).peekable();
        std::iter::from_fn(move || {
            let limit = current.peek().map_or(u64::MAX, |(hash, _)| *hash);
            if let Some((hash, record)) = saved.next_if(|(hash, _)| *hash <= limit) {
                return Some((hash, self.contains(record).then_some(record)));
            }
            let (hash, record) = current.next()?;
            let is_saved =
                || self.saved.is_some_and(|saved| saved.get(hash, record.key.as_bytes()).is_some());
            Some((hash, (self.contains(record) && !is_saved()).then_some(record)))
        })
    }

    fn contains(self, record: &Record) -> bool {
        record.version() <= self.version && !is_past(record.expire_at_ms(), self.time_ms)
    }
}

impl Keyspace {
    /// Opens a view of the state after the last applied entry. From now on, all views together may keep `bytes_max`.
    ///
    /// # Errors
    /// If this keyspace does not have all keys of the cluster, or has too many views.
    pub fn open_view(&mut self, bytes_max: usize) -> Result<ReadView, CommandError> {
        if self.slot_map.is_some() || self.is_metadata_only() {
            return Err(SEPARATE_LOGS);
        }
        self.scans.views.bytes_max = bytes_max;
        self.close_views();
        if self.scans.views.open.len() >= VIEWS_MAX {
            return Err(TOO_MANY);
        }
        let handle = Arc::new(self.meta.time_ms);
        let section = |db| Section {
            source: Source::Database(db),
            keys: self.live_keys(db),
            saved: None,
            shared_bytes: BTreeMap::new(),
        };
        let view = View {
            handle: Arc::downgrade(&handle),
            version: self.meta.version,
            sections: (0..self.databases()).map(section).collect(),
            section_of: (0..self.databases()).map(Some).collect(),
            saved_bytes: 0,
            flushed_bytes: 0,
            flushed_keys: 0,
        };
        self.scans.views.open.push(view);
        Ok(ReadView(handle))
    }

    /// The number of open views, and the approximate bytes that only they retain.
    #[must_use]
    pub fn view_usage(&self) -> (usize, usize) {
        (self.scans.views.open.len(), self.scans.views.retained_bytes())
    }

    /// The databases of a view, in order. TOOOLD if the view is no longer kept (R182).
    pub(crate) fn view_databases(
        &self,
        handle: &ReadView,
    ) -> Result<impl Iterator<Item = ViewDatabase<'_>> + use<'_>, CommandError> {
        let view = self.scans.views.open.iter().find(|view| view.handle.as_ptr() == Arc::as_ptr(&handle.0));
        let view = view.filter(|_| !self.is_metadata_only()).ok_or(TOO_OLD)?;
        let time_ms = if is_injected(Bug::SnapshotKeysExpire) { self.time_ms() } else { handle.time_ms() };
        Ok(view.sections.iter().map(move |section| ViewDatabase {
            current: match &section.source {
                Source::Database(db) => &self.databases[*db].table,
                Source::Flushed(table) => table,
            },
            saved: section.saved.as_deref(),
            version: view.version,
            time_ms,
            keys: section.keys,
        }))
    }

    /// The position of a view that must be closed: one whose handle was dropped or, beyond the memory limit, the oldest (R183).
    pub(super) fn view_to_close(&self) -> Option<usize> {
        let ReadViews { open, bytes_max } = &self.scans.views;
        if open.is_empty() {
            return None;
        }
        let keys = self.databases.iter().map(|database| database.table.len()).sum();
        let bytes: usize = open.iter().map(|view| view.charged_bytes(keys)).sum();
        let is_over = bytes > *bytes_max && !is_injected(Bug::SnapshotMemoryUnbounded);
        open.iter().position(|view| view.handle.strong_count() == 0).or(is_over.then_some(0))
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
