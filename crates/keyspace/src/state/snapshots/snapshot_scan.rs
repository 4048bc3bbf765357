//! A scan of all records as they were at its start, in slices, while commands keep changing them (R9).
//!
//! The scan visits each table in hash order. A record that changes before the scan reaches it is saved first;
//! the clone shares its bytes. A record that has changed since the start is recognised by its version and
//! skipped. Table splits do no harm, because the cursor is a hash.
#![allow(clippy::disallowed_methods, reason = "memory accounting is node-local")]

use std::collections::{BTreeMap, VecDeque};
use std::sync::Arc;

use quorate_memory::{owned_bytes, size};

use crate::state::storage::database::Database;
use crate::state::storage::table::{Record, Table};
use crate::state::versions::retention::measure::{estimate, is_large};

/// A scan in progress.
#[derive(Debug)]
pub(crate) struct SnapshotScan {
    /// The keyspace version at the start. Records with a higher version are skipped.
    version: u64,
    /// The current location of each database's contents, indexed by its number at the start.
    sections: Vec<Section>,
    /// The section of each database, indexed by its current number.
    section_of: Vec<Option<usize>>,
    /// The cursor is this section and `next_hash`.
    section: usize,
    next_hash: u64,
    /// The old records of keys that changed before the scan reached them.
    saved: VecDeque<SavedRecord>,
    /// The bytes of old records that the scan retains.
    retained_bytes: usize,
    /// By hash, the large values that the scan or its caller holds: what writes have left to each, and its
    /// approximate size.
    shared: BTreeMap<u64, (usize, usize)>,
    /// For each of those values that was renamed: the hash of its new key, and that of its old one.
    renamed: BTreeMap<u64, u64>,
    /// The hash of the record at which the caller has stopped the scan. It may hold that value until it
    /// continues.
    stopped_at: Option<u64>,
    /// Flushed tables that the scan has finished.
    finished: Vec<Arc<Table>>,
}

/// An old record.
#[derive(Debug)]
struct SavedRecord {
    section: usize,
    hash: u64,
    record: Record,
    /// Its contribution to the retained bytes.
    bytes: usize,
}

#[derive(Debug)]
enum Section {
    /// In the database that now has this number.
    Live(usize),
    /// Flushed since the start.
    Flushed(Arc<Table>),
    Done,
}

impl SnapshotScan {
    /// Starts a scan at the current version.
    pub(crate) fn new(databases: usize, version: u64) -> Self {
        Self {
            version,
            sections: (0..databases).map(Section::Live).collect(),
            section_of: (0..databases).map(Some).collect(),
            section: 0,
            next_hash: 0,
            saved: VecDeque::new(),
            retained_bytes: 0,
            shared: BTreeMap::new(),
            renamed: BTreeMap::new(),
            stopped_at: None,
            finished: Vec::new(),
        }
    }

    /// Called before a record of database `db` changes.
    pub(crate) fn save_old(&mut self, db: usize, hash: u64, record: &Record) {
        let Some(section) = self.section_of[db] else { return };
        let ahead = section > self.section || section == self.section && hash >= self.next_hash;
        if ahead && record.version() <= self.version {
            let record = record.clone();
            let of_value = if is_large(&record.value) {
                self.shared.entry(hash).or_default().1 += estimate(&record.value);
                owned_bytes(&record.value)
            } else {
                size(&record.value, usize::MAX).bytes
            };
            let bytes = size_of::<SavedRecord>() + record.key.heap_bytes() + of_value;
            self.retained_bytes += bytes;
            self.saved.push_back(SavedRecord { section, hash, record, bytes });
        }
    }

    /// Takes back the last saved record with its section, if it is a string with this hash. The caller visits
    /// it at once.
    pub(in crate::state) fn take_saved_string(&mut self, hash: u64) -> Option<(usize, Record)> {
        let saved =
            self.saved.pop_back_if(|saved| saved.hash == hash && saved.record.value.as_string().is_ok())?;
        self.retained_bytes -= saved.bytes;
        self.forget(hash);
        Some((saved.section, saved.record))
    }

    pub(in crate::state) fn has_stopped_at(&self, hash: u64) -> bool {
        self.stopped_at == Some(hash)
    }

    /// Whether the scan holds a large value of the key with this hash.
    pub(in crate::state) fn holds(&self, hash: u64) -> bool {
        self.held_as(hash).is_some()
    }

    fn held_as(&self, hash: u64) -> Option<u64> {
        [&hash]
            .into_iter()
            .chain(self.renamed.get(&hash))
            .copied()
            .find(|hash| self.shared.contains_key(hash))
    }

    /// Called when a value has moved from the key with one hash to that with another.
    pub(in crate::state) fn moved(&mut self, from: u64, to: u64) {
        self.renamed.extend(self.held_as(from).map(|old| (to, old)));
    }

    pub(in crate::state) fn holds_table(&self, table: &Arc<Table>) -> bool {
        let is_it = |section: &Section| matches!(section, Section::Flushed(own) if Arc::ptr_eq(own, table));
        self.sections.iter().any(is_it) || self.finished.iter().any(|own| Arc::ptr_eq(own, table))
    }

    /// Counts bytes that a write has left to the holders of a key. With `has_others`, they may belong to a
    /// later version than the scan's.
    pub(in crate::state) fn charge(&mut self, hash: u64, bytes: usize, has_others: bool) {
        if let Some((charged, size)) = self.held_as(hash).and_then(|hash| self.shared.get_mut(&hash)) {
            let bytes = if has_others { bytes.min(size.saturating_sub(*charged)) } else { bytes };
            *charged += bytes;
            self.retained_bytes += bytes;
        }
    }

    fn forget(&mut self, hash: u64) {
        self.retained_bytes -= self.shared.remove(&hash).map_or(0, |(charged, _)| charged);
    }

    /// A mark of the saved records, for rollback.
    pub(crate) fn mark(&self) -> usize {
        self.saved.len()
    }

    /// Drops the records saved since a mark, because rollback has restored them in the table. The scan must
    /// not have advanced meanwhile.
    pub(crate) fn rollback_to(&mut self, mark: usize) {
        while self.saved.len() > mark
            && let Some(saved) = self.saved.pop_back()
        {
            self.retained_bytes -= saved.bytes;
            self.forget(saved.hash);
        }
    }

    /// The bytes of old records that stay allocated until the scan has passed them.
    pub(crate) fn retained_bytes(&self) -> usize {
        self.retained_bytes
    }

    /// Called when database `db` is flushed.
    pub(crate) fn flushed(&mut self, db: usize, table: &Arc<Table>) {
        if let Some(section) = self.section_of[db].take()
            && section >= self.section
        {
            self.sections[section] = Section::Flushed(Arc::clone(table));
        }
    }

    /// Called when two databases are swapped.
    pub(crate) fn swapped(&mut self, a: usize, b: usize) {
        self.section_of.swap(a, b);
        for db in [a, b] {
            if let Some(section) = self.section_of[db]
                && section >= self.section
            {
                self.sections[section] = Section::Live(db);
            }
        }
    }

    /// Called when the number of databases changes. Dropped databases are empty.
    pub(crate) fn resized(&mut self, databases: usize) {
        for section in &mut self.sections {
            if matches!(section, Section::Live(db) if *db >= databases) {
                *section = Section::Flushed(Arc::new(Table::new()));
            }
        }
        self.section_of.resize(databases, None);
    }

    /// Calls `visit` with the section and the record, until about `steps_max` records were examined or it
    /// returns false. Returns true at the end.
    pub(crate) fn advance(
        &mut self,
        databases: &[Database],
        steps_max: usize,
        visit: &mut impl FnMut(usize, &Record) -> bool,
    ) -> bool {
        if let Some(hash) = self.stopped_at.take() {
            self.forget(hash);
        }
        while let Some(SavedRecord { section, hash, record, bytes }) = self.saved.pop_front() {
            self.retained_bytes -= bytes;
            if !visit(section, &record) {
                self.stopped_at = Some(hash);
                return false;
            }
            self.forget(hash);
        }
        self.saved.shrink_to(1024);
        self.renamed.clear();
        let mut steps = 0;
        while let Some(section) = self.sections.get(self.section) {
            let table = match section {
                Section::Live(db) => &databases[*db].table,
                Section::Flushed(table) => table,
                Section::Done => unreachable!("no section is scanned twice"),
            };
            let mut go_on = true;
            let mut last = None;
            for (hash, record) in table.scan_from(self.next_hash) {
                // Stop only between two hashes, so that the cursor tells which records were visited.
                if last != Some(hash) && (!go_on || steps >= steps_max) {
                    self.next_hash = hash;
                    return false;
                }
                last = Some(hash);
                steps += 1;
                if record.version() <= self.version {
                    go_on &= visit(self.section, record);
                    if !go_on && is_large(&record.value) {
                        self.shared.insert(hash, (0, estimate(&record.value)));
                        self.stopped_at = Some(hash);
                    }
                }
            }
            self.next_hash = 0;
            if let Section::Flushed(table) =
                std::mem::replace(&mut self.sections[self.section], Section::Done)
            {
                self.finished.push(table);
            }
            self.section += 1;
            if !go_on {
                return false;
            }
        }
        true
    }

    /// Whether the scan retains old records or a flushed table.
    pub(crate) fn has_backlog(&self) -> bool {
        !self.saved.is_empty() || self.sections.iter().any(|section| matches!(section, Section::Flushed(..)))
    }

    /// Takes the flushed tables that the scan no longer needs.
    pub(crate) fn take_finished(&mut self) -> Vec<Arc<Table>> {
        std::mem::take(&mut self.finished)
    }

    /// Aborts the scan and returns the flushed tables that it retained.
    pub(crate) fn abort(self) -> impl Iterator<Item = Arc<Table>> {
        let flushed = self.sections.into_iter().filter_map(|section| match section {
            Section::Flushed(table) => Some(table),
            Section::Live(_) | Section::Done => None,
        });
        self.finished.into_iter().chain(flushed)
    }
}
