//! The history of the keys: the record before each change of the last `history-keep` seconds, and who made the change.
//!
//! The changes form one queue in log order. The changes of one key are linked from the newest to the oldest. A clone of a record shares
//! its memory with the live one. The history is local to the node, and no result of apply depends on it.
#![allow(clippy::disallowed_methods, reason = "memory accounting is node-local")]

use std::collections::VecDeque;
use std::ops::RangeInclusive;
use std::sync::Arc;

use quorate_data::types::string::Str;
use quorate_data::value::Value;
use quorate_data::varint::{put_bytes, put_varint};
use quorate_inject::{Bug, is_injected};

use super::key::Key;
use super::keyspace::Keyspace;
use super::read_views::{BYTES_PER_CHANGE, FlushedKeys};
use super::table::{Record, Table, VERSION_MAX};

/// A longer string is not kept when it changes in place, because each change would copy it (R185).
const STRING_BYTES_MAX: usize = 1 << 20;
/// The history keeps this many words of a command, and this many bytes of each.
const WORDS_MAX: usize = 8;
const WORD_BYTES_MAX: usize = 64;
/// The history is kept a little longer than configured, so that a read as of `history-keep` ago succeeds.
const KEEP_MARGIN_MS: u64 = 1000;
/// How much history is kept while it is held.
const HOLD_MS: u64 = 3_600_000;
/// The estimated bytes of a change beside its old record and its command: the queue entry and the index entry.
const CHANGE_BYTES: usize = 144;

/// One change of one key.
#[derive(Debug)]
pub(crate) struct Change {
    /// The log time of its entry, or the time of its cross-shard transaction.
    pub(crate) time_ms: u64,
    /// The log time when it was applied.
    log_ms: u64,
    /// The keyspace version before its entry or transaction.
    version: u64,
    pub(super) hash: u64,
    /// The sequence number of the key's previous change in any database, or 0.
    previous: u64,
    /// The number of consecutive earlier changes of the key that have the same generation.
    depth: u32,
    /// Of those, the one whose depth is this one's without its lowest bit, or 0. A search by time takes logarithmic time with it.
    skip: u64,
    pub(crate) db: u16,
    /// See [`History::generations`].
    pub(super) generation: u32,
    bytes: usize,
    /// The record before the change. It has [`VERSION_MAX`] if no moment can see it: the key was missing, or the same entry wrote it.
    pub(crate) before: Record,
    /// False if `before` lacks its value.
    pub(super) has_value: bool,
    /// The encoded user and command. `None` for a change that no command made.
    pub(crate) author: Option<Arc<[u8]>>,
}

/// A change of whole databases.
#[derive(Debug)]
pub(crate) struct DatabaseChange {
    pub(crate) time_ms: u64,
    /// The sequence number of the next change of a key.
    pub(crate) next: u64,
    pub(crate) author: Option<Arc<[u8]>>,
    pub(crate) kind: DatabaseChangeKind,
}

#[derive(Debug)]
pub(crate) enum DatabaseChangeKind {
    Flush { db: usize, generation: u32, table: Arc<Table>, size: FlushedKeys, keys_before: usize },
    Swap(usize, usize),
}

/// Changes that have one time: an entry, or the writes of a cross-shard transaction. The fields are those of [`Change`].
#[derive(Debug, Clone, Copy)]
struct Segment {
    time_ms: u64,
    log_ms: u64,
    version: u64,
}

/// The writes of a cross-shard transaction that were applied after the log had passed the transaction's time.
#[derive(Debug, Clone)]
pub(super) struct LateCommit {
    time_ms: u64,
    versions: RangeInclusive<u64>,
}

/// The record versions that were written up to a moment (R177).
#[derive(Debug, Clone, Copy)]
pub(super) struct Cut<'a> {
    pub(super) time_ms: u64,
    /// The keyspace version when the log passed the moment.
    pub(super) version: u64,
    /// In log order.
    pub(super) late: &'a VecDeque<LateCommit>,
}

impl Cut<'_> {
    pub(super) fn includes(self, version: u64) -> bool {
        let late = || self.late.get(self.late.partition_point(|late| *late.versions.end() < version));
        version <= self.version
            || late().is_some_and(|late| late.versions.contains(&version) && late.time_ms <= self.time_ms)
    }

    /// The late commits that belong to the moment.
    pub(super) fn late_commits(self) -> VecDeque<LateCommit> {
        let later = self.late.range(self.late.partition_point(|late| *late.versions.end() <= self.version)..);
        later.filter(|late| late.time_ms <= self.time_ms).cloned().collect()
    }
}

/// The history of one keyspace.
#[derive(Debug)]
pub(crate) struct History {
    /// The earliest moment that the changes can restore.
    complete_from_ms: u64,
    /// The changes up to this time are due to be dropped.
    expired_ms: u64,
    changes: VecDeque<Change>,
    /// The sequence number of the first change.
    first: u64,
    /// Has a record for each changed key. Its version is the sequence number of the key's newest change.
    newest: Table,
    pub(crate) database_changes: VecDeque<DatabaseChange>,
    /// By database number: an ID of its table, which SWAPDB moves and FLUSHDB replaces.
    pub(super) generations: Vec<u32>,
    next_generation: u32,
    bytes: usize,
    flushed: FlushedKeys,
    segment: Segment,
    late: VecDeque<LateCommit>,
    /// The next sequence number before the current entry.
    entry_first: u64,
    /// The encoded running command, and the copy that its changes share.
    command: Vec<u8>,
    author: Option<Arc<[u8]>>,
    /// The size of its arguments. It may replace elements of that size in a collection.
    argument_bytes: usize,
}

fn placeholder(key: Key, expire_at_ms: u64, version: u64) -> Record {
    Record::new(key, Value::String(Str::new(b"")), expire_at_ms, version)
}

impl History {
    pub(super) fn new(databases: usize, time_ms: u64, version: u64) -> Self {
        Self {
            complete_from_ms: time_ms,
            expired_ms: 0,
            changes: VecDeque::new(),
            first: 1,
            newest: Table::new(),
            database_changes: VecDeque::new(),
            generations: (0..databases as u32).collect(),
            next_generation: databases as u32,
            bytes: 0,
            flushed: FlushedKeys::default(),
            segment: Segment { time_ms, log_ms: time_ms, version },
            late: VecDeque::new(),
            entry_first: 1,
            command: Vec::new(),
            author: None,
            argument_bytes: 0,
        }
    }

    /// The earliest moment that can be read.
    pub(super) fn oldest_ms(&self) -> u64 {
        if is_injected(Bug::HistoryGapIgnored) { 0 } else { self.complete_from_ms.max(self.expired_ms) }
    }

    /// The sequence number of the next change.
    pub(super) fn next(&self) -> u64 {
        self.first + self.changes.len() as u64
    }

    pub(crate) fn begin_entry(&mut self, time_ms: u64, version: u64) {
        self.entry_first = self.next();
        self.begin_segment(time_ms, time_ms, version);
    }

    /// Dates the changes that follow at `time_ms`, while the log's time is `log_ms`.
    fn begin_segment(&mut self, time_ms: u64, log_ms: u64, version: u64) {
        let last = std::mem::replace(&mut self.segment, Segment { time_ms, log_ms, version });
        if last.time_ms < last.log_ms && last.version < version {
            self.late.push_back(LateCommit { time_ms: last.time_ms, versions: last.version + 1..=version });
        }
        self.end_command();
    }

    /// Names the author of the changes that follow.
    pub(crate) fn begin_command(&mut self, user: u64, args: &[&[u8]]) {
        self.end_command();
        self.argument_bytes = args.iter().map(|word| word.len()).sum();
        put_varint(&mut self.command, user);
        put_varint(&mut self.command, args.len() as u64);
        for word in args.iter().take(WORDS_MAX) {
            put_varint(&mut self.command, word.len() as u64);
            put_bytes(&mut self.command, &word[..word.len().min(WORD_BYTES_MAX)]);
        }
    }

    pub(crate) fn end_command(&mut self) {
        self.command.clear();
        (self.author, self.argument_bytes) = (None, 0);
    }

    fn author(&mut self) -> Option<Arc<[u8]>> {
        let command = Some(&self.command[..]).filter(|command| !command.is_empty())?;
        Some(Arc::clone(self.author.get_or_insert_with(|| command.into())))
    }

    /// Called before a record changes or, with `is_removed`, loses its value.
    pub(super) fn save_old(&mut self, db: usize, hash: u64, record: &Record, is_removed: bool) {
        if record.version() > self.segment.version {
            let is_collection = !matches!(record.value, Value::String(_));
            return self.push_unseen(
                db,
                hash,
                record.key.as_bytes(),
                if is_collection { self.argument_bytes } else { 0 },
            );
        }
        match (&record.value, record.memory_bytes()) {
            (Value::String(string), _) if !is_removed && string.len() > STRING_BYTES_MAX => {
                let before = placeholder(record.key.clone(), record.expire_at_ms(), record.version());
                self.push(db, hash, before, false, 0);
            }
            (Value::String(_), bytes) => self.push(db, hash, record.clone(), true, bytes),
            (_, bytes) => {
                let copied =
                    if is_removed { bytes } else { bytes.min(BYTES_PER_CHANGE + self.argument_bytes) };
                self.push(db, hash, record.clone(), true, copied);
            }
        }
    }

    pub(super) fn key_created(&mut self, db: usize, hash: u64, key: &[u8]) {
        self.push_unseen(db, hash, key, 0);
    }

    /// Records a change before which no moment sees the key.
    fn push_unseen(&mut self, db: usize, hash: u64, key: &[u8], bytes: usize) {
        // A command may change a key in several steps.
        let is_repeated = |change: &Change| {
            usize::from(change.db) == db
                && change.author.as_ref().zip(self.author.as_ref()).is_some_and(|(a, b)| Arc::ptr_eq(a, b))
        };
        if self.author.is_none() || !self.changes_of(hash, key).next().is_some_and(|(_, c)| is_repeated(c)) {
            self.push(db, hash, placeholder(Key::new(key), 0, VERSION_MAX), true, bytes);
        }
    }

    fn push(&mut self, db: usize, hash: u64, before: Record, has_value: bool, bytes: usize) {
        let next = self.next();
        let previous = match self.newest.find(hash, before.key.as_bytes()) {
            Some(place) => self.newest.at_mut(place).stamp.set_version(next),
            None => {
                self.newest.insert(hash, placeholder(before.key.clone(), 0, next));
                0
            }
        };
        let own = bytes.max(size_of::<Record>() + before.key.heap_bytes());
        let bytes = CHANGE_BYTES + own + if self.author.is_none() { self.command.len() } else { 0 };
        self.bytes += bytes;
        let (Segment { time_ms, log_ms, version }, generation, author) =
            (self.segment, self.generations[db], self.author());
        let depth = self
            .get(previous)
            .filter(|last| last.generation == generation)
            .map_or(0, |last| last.depth.wrapping_add(1));
        let mut skip = if depth == 0 { 0 } else { previous };
        while let Some(earlier) = self.get(skip).filter(|earlier| earlier.depth > depth & (depth - 1)) {
            skip = earlier.skip;
        }
        self.changes.push_back(Change {
            depth,
            skip,
            time_ms,
            log_ms,
            version,
            hash,
            previous,
            db: db as u16,
            generation,
            bytes,
            before,
            has_value,
            author,
        });
    }

    /// Called when a database is flushed. All databases together had `keys_before` keys.
    pub(super) fn flushed(&mut self, db: usize, table: &Arc<Table>, keys_before: usize) {
        let generation = std::mem::replace(&mut self.generations[db], self.next_generation);
        self.next_generation = self.next_generation.wrapping_add(1);
        let (table, size) = (Arc::clone(table), FlushedKeys::of(table));
        self.flushed.add(size);
        self.push_database_change(DatabaseChangeKind::Flush { db, generation, table, size, keys_before });
    }

    pub(super) fn swapped(&mut self, a: usize, b: usize) {
        self.generations.swap(a, b);
        self.push_database_change(DatabaseChangeKind::Swap(a, b));
    }

    /// Called when the number of databases changes, which ends the earlier history. Dropped databases are empty.
    pub(super) fn resized(&mut self, databases: usize) {
        let fresh = std::iter::successors(Some(self.next_generation), |n| Some(n.wrapping_add(1)));
        self.generations = self.generations.iter().copied().chain(fresh).take(databases).collect();
        self.next_generation = self.next_generation.wrapping_add(databases as u32);
        self.complete_from_ms = self.segment.log_ms;
    }

    fn push_database_change(&mut self, kind: DatabaseChangeKind) {
        let (time_ms, next, author) = (self.segment.time_ms, self.next(), self.author());
        self.bytes += CHANGE_BYTES;
        self.database_changes.push_back(DatabaseChange { time_ms, next, author, kind });
    }

    /// Reverts the last call of [`Self::swapped`].
    pub(super) fn undo_swap(&mut self, a: usize, b: usize) {
        self.generations.swap(a, b);
        self.database_changes.pop_back();
        self.bytes -= CHANGE_BYTES;
    }

    /// Drops the changes from the sequence number `next` on, which were rolled back (R180).
    pub(super) fn rollback_to(&mut self, next: u64) {
        while self.next() > next && !is_injected(Bug::HistoryKeepsRolledBackChanges) {
            let Some(change) = self.changes.pop_back() else { return };
            self.bytes -= change.bytes;
            let key = change.before.key.as_bytes();
            match self.newest.find(change.hash, key) {
                Some(place) if change.previous >= self.first => {
                    self.newest.at_mut(place).stamp.set_version(change.previous);
                }
                _ => drop(self.newest.remove(change.hash, key)),
            }
        }
    }

    /// The changes of a key in all databases with their sequence numbers, newest first.
    pub(crate) fn changes_of(&self, hash: u64, key: &[u8]) -> impl Iterator<Item = (u64, &Change)> + use<'_> {
        let at = |number: u64| Some((number, self.get(number)?));
        let newest = self.newest.get(hash, key).and_then(|record| at(record.version()));
        std::iter::successors(newest, move |(_, change)| at(change.previous))
    }

    fn get(&self, number: u64) -> Option<&Change> {
        self.changes.get(number.checked_sub(self.first)? as usize)
    }

    /// The change that has replaced the record that a key had in this generation at a cut.
    pub(super) fn change_after(
        &self,
        cut: Cut<'_>,
        generation: u32,
        hash: u64,
        key: &[u8],
    ) -> Option<&Change> {
        let later = |number: u64| self.get(number).filter(|change| change.time_ms > cut.time_ms);
        let newest = later(self.newest.get(hash, key)?.version());
        std::iter::successors(newest, |change| later(change.skip).or_else(|| later(change.previous)))
            .find(|change| change.generation == generation && cut.includes(change.before.version()))
    }

    /// The changed keys from a hash on, in hash order.
    pub(super) fn keys_from(&self, from: u64) -> impl Iterator<Item = (u64, &[u8])> {
        self.newest.iter_from(from).map(|(hash, record)| (hash, record.key.as_bytes()))
    }

    /// The cut at a moment. `version` is the current keyspace version.
    pub(super) fn cut_at(&self, time_ms: u64, version: u64) -> Cut<'_> {
        let later = self.changes.get(self.changes.partition_point(|change| change.log_ms <= time_ms));
        Cut { time_ms, version: later.map_or(version, |change| change.version), late: &self.late }
    }

    /// The number of keys before the first flush that the history has.
    fn keys_before_flush(&self) -> usize {
        let keys_before = |change: &DatabaseChange| match change.kind {
            DatabaseChangeKind::Flush { keys_before, .. } => Some(keys_before),
            DatabaseChangeKind::Swap(..) => None,
        };
        let flushes = (self.flushed.bytes > 0).then(|| self.database_changes.iter().find_map(keys_before));
        flushes.flatten().unwrap_or(0)
    }

    /// The approximate bytes that only the history retains.
    pub(super) fn retained_bytes(&self) -> usize {
        self.bytes + self.flushed.bytes
    }

    /// The time of the oldest change.
    fn first_ms(&self) -> Option<u64> {
        let of_databases = self.database_changes.front().map(|change| change.time_ms);
        self.changes.front().map(|change| change.time_ms).into_iter().chain(of_databases).min()
    }

    fn has_expired(&self) -> bool {
        self.first_ms().is_some_and(|first_ms| first_ms <= self.expired_ms)
    }
}

impl Keyspace {
    /// Configures the history and the read views. `keep_ms` of 0 turns the history off. `now_ms` is this node's time.
    pub fn set_history(&mut self, keep_ms: u64, bytes_max: usize, now_ms: u64) {
        self.scans.views.bytes_max = bytes_max;
        let keep_ms =
            if Arc::strong_count(&self.scans.views.holds) > 1 { keep_ms.max(HOLD_MS) } else { keep_ms };
        if keep_ms > 0 && !self.is_metadata_only() {
            let history = self.scans.history.get_or_insert_with(|| {
                Box::new(History::new(self.databases.len(), self.meta.time_ms, self.meta.version))
            });
            history.expired_ms = now_ms.saturating_sub(keep_ms.saturating_add(KEEP_MARGIN_MS));
        } else if let Some(history) = &mut self.scans.history {
            // It is freed in slices.
            history.expired_ms = u64::MAX;
            if history.first_ms().is_none() {
                self.scans.history = None;
                self.scans.views.history_dropped();
            }
        }
    }

    /// Tells the history the time of the next changes (R177).
    pub(crate) fn date_changes(&mut self, time_ms: u64, log_ms: u64) {
        if let Some(history) = &mut self.scans.history {
            // The changes of the current command already have the next version.
            history.begin_segment(time_ms, log_ms, self.meta.version + u64::from(self.changed));
        }
    }

    /// Makes [`Self::set_history`] keep a history until the result is dropped. A view of several logs opens from their histories.
    #[must_use]
    pub fn hold_history(&self) -> Arc<()> {
        Arc::clone(&self.scans.views.holds)
    }

    /// The earliest moment that the history can read, and the approximate bytes that only the history retains.
    #[must_use]
    pub fn history_usage(&self) -> (Option<u64>, usize) {
        let bytes = self.scans.history.as_ref().map_or(0, |history| history.retained_bytes());
        (self.history().map(History::oldest_ms), bytes)
    }

    /// The history, if it is on.
    pub(crate) fn history(&self) -> Option<&History> {
        self.scans
            .history
            .as_deref()
            .filter(|history| history.expired_ms != u64::MAX && !self.is_metadata_only())
    }

    /// Whether [`Self::trim_history`] has work.
    pub(super) fn has_expired_history(&self) -> bool {
        let is_due = |history: &History| history.has_expired() || history.bytes > self.history_room(history);
        self.scans.history.as_deref().is_some_and(is_due)
    }

    /// What the memory limit leaves for the changes. Open views and flushed keys come first (R183, R184).
    fn history_room(&self, history: &History) -> usize {
        let keys = self.stored_keys();
        let flushed = history.flushed.charged_bytes(history.keys_before_flush(), keys);
        let taken = self.scans.views.charged_bytes(keys) + flushed;
        self.scans.views.bytes_max.saturating_sub(taken)
    }

    /// Completes the sizes of an entry's changes, and trims the history at least as fast as entries extend it.
    #[cold]
    pub(crate) fn trim_history_after_entry(&mut self) {
        let Some(history) = self.scans.history.as_deref_mut() else { return };
        let added = history.next().saturating_sub(history.entry_first);
        // Only the history retains the elements that a collection has lost.
        for change in history.changes.iter_mut().rev().take(added as usize) {
            if !matches!(change.before.value, Value::String(_)) {
                let live = self
                    .databases
                    .get(usize::from(change.db))
                    .and_then(|db| db.table.get(change.hash, change.before.key.as_bytes()));
                let whole = change.before.memory_bytes();
                let lost = whole
                    .saturating_sub(live.map_or(0, Record::memory_bytes))
                    .min(whole.saturating_sub(change.bytes));
                change.bytes += lost;
                history.bytes += lost;
            }
        }
        self.trim_history(2 * added as usize);
    }

    /// Drops the oldest changes: all that exceed the memory limit, and up to `expired_max` that are older than `history-keep`.
    pub(super) fn trim_history(&mut self, mut expired_max: usize) {
        let Some(mut history) = self.scans.history.take() else { return };
        let mut room = self.history_room(&history);
        while let Some(first_ms) = history.first_ms() {
            if history.bytes <= room && (expired_max == 0 || first_ms > history.expired_ms) {
                break;
            }
            expired_max = expired_max.saturating_sub(1);
            history.complete_from_ms = history.complete_from_ms.max(first_ms);
            let first = history.first;
            if let Some(change) = history.database_changes.pop_front_if(|change| change.next <= first) {
                history.bytes -= CHANGE_BYTES;
                if let DatabaseChangeKind::Flush { table, size, .. } = change.kind {
                    history.flushed.remove(size);
                    self.free_table_lazily(table);
                }
                room = self.history_room(&history);
            } else if let Some(change) = history.changes.pop_front() {
                let key = change.before.key.as_bytes();
                if history.newest.get(change.hash, key).is_some_and(|newest| newest.version() == first) {
                    history.newest.remove(change.hash, key);
                }
                history.first += 1;
                history.bytes -= change.bytes;
                self.scans.views.inherit(&change);
                self.free_lazily(change.before.value);
            }
        }
        let oldest = history.changes.front().map_or(u64::MAX, |change| change.version);
        while history.late.pop_front_if(|late| *late.versions.end() <= oldest).is_some() {}
        if history.changes.len() < history.changes.capacity() / 4 {
            history.changes.shrink_to(history.changes.len() * 2);
        }
        self.scans.history = Some(history);
    }
}
