//! The history of the keys: the record before each change of the last `history-keep` seconds, and who made
//! the change.
//!
//! The changes form one queue in log order. The changes of one key are linked from the newest to the oldest.
//! A clone of a record shares its memory with the live one. The history is local to the node, and no result
//! of apply depends on it.
#![allow(clippy::disallowed_methods, reason = "memory accounting is node-local")]

use std::collections::{BTreeMap, VecDeque};
use std::ops::RangeInclusive;
use std::sync::Arc;

use quorate_data::types::string::Str;
use quorate_data::value::Value;
use quorate_data::varint::{put_bytes, put_varint};
use quorate_inject::{Bug, is_injected};
use quorate_memory::{allocated_bytes, owned_bytes};

use super::paged_queue::PagedQueue;
use super::retention::measure::{RECORD_BYTES, is_large};
use super::retention::writes::ChangeKind;
use crate::state::keyspace::Keyspace;
use crate::state::storage::key::Key;
use crate::state::storage::table::{Record, Table, VERSION_MAX};

/// A longer string is not kept when it changes in place, because each change would copy it (R185).
const STRING_BYTES_MAX: usize = 1 << 20;
/// The history keeps this many words of a command, and this many bytes of each.
const WORDS_MAX: usize = 8;
const WORD_BYTES_MAX: usize = 64;
/// The history is kept a little longer than configured, so that a read as of `history-keep` ago succeeds.
const KEEP_MARGIN_MS: u64 = 1000;
/// A slice of expiry ends when it has dropped this many bytes for each change that it may drop.
const SLICE_BYTES_PER_CHANGE: usize = 4 << 10;
/// The memory of a change of whole databases, with the first page and the directory of a flushed table.
const DATABASE_CHANGE_BYTES: usize = 3584;
/// How much history is kept while it is held.
const HOLD_MS: u64 = 3_600_000;

/// One change of one key.
#[derive(Debug)]
pub(crate) struct Change {
    /// The log time of its entry, or the time of its cross-shard transaction.
    pub(crate) time_ms: u64,
    /// The log time when it was applied.
    log_ms: u64,
    /// The keyspace version before its entry or transaction.
    version: u64,
    pub(in crate::state) hash: u64,
    /// The sequence number of the key's previous change in any database, or 0.
    previous: u64,
    /// The number of consecutive earlier changes of the key that have the same generation.
    depth: u32,
    /// Of those, the one whose depth is this one's without its lowest bit, or 0. A search by time takes
    /// logarithmic time with it.
    skip: u64,
    pub(crate) db: u16,
    /// See [`History::generations`].
    pub(in crate::state) generation: u32,
    /// Its memory without the old value, and what that value does not share with the next one.
    bytes: usize,
    value_bytes: usize,
    /// The record before the change. It has [`VERSION_MAX`] if no moment can see it: the key was missing, or
    /// the same entry wrote it.
    pub(crate) before: Record,
    /// False if `before` lacks its value.
    pub(in crate::state) has_value: bool,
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
    Flush { db: usize, generation: u32, table: Arc<Table> },
    Swap(usize, usize),
}

/// Changes that have one time: an entry, or the writes of a cross-shard transaction. The fields are those of
/// [`Change`].
#[derive(Debug, Clone, Copy)]
struct Segment {
    time_ms: u64,
    log_ms: u64,
    version: u64,
}

/// The writes of a cross-shard transaction that were applied after the log had passed the transaction's time.
#[derive(Debug, Clone)]
pub(in crate::state) struct LateCommit {
    time_ms: u64,
    versions: RangeInclusive<u64>,
}

/// The record versions that were written up to a moment (R177).
#[derive(Debug, Clone, Copy)]
pub(in crate::state) struct Cut<'a> {
    pub(in crate::state) time_ms: u64,
    /// The keyspace version when the log passed the moment.
    pub(in crate::state) version: u64,
    /// In log order.
    pub(in crate::state) late: &'a VecDeque<LateCommit>,
}

impl Cut<'_> {
    pub(in crate::state) fn includes(self, version: u64) -> bool {
        let late = || self.late.get(self.late.partition_point(|late| *late.versions.end() < version));
        version <= self.version
            || late().is_some_and(|late| late.versions.contains(&version) && late.time_ms <= self.time_ms)
    }

    /// The late commits that belong to the moment.
    pub(in crate::state) fn late_commits(self) -> VecDeque<LateCommit> {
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
    changes: PagedQueue<Change>,
    /// The sequence number of the first change.
    first: u64,
    /// Has a record for each changed key. Its version is the sequence number of the key's newest change.
    newest: Table,
    pub(crate) database_changes: VecDeque<DatabaseChange>,
    /// By database number: an ID of its table, which SWAPDB moves and FLUSHDB replaces.
    pub(in crate::state) generations: Vec<u32>,
    next_generation: u32,
    bytes: usize,
    /// By database and hash, the changes of the current segment that have a large value.
    holders: BTreeMap<(usize, u64), u64>,
    segment: Segment,
    late: VecDeque<LateCommit>,
    /// The next sequence number before the current entry.
    entry_first: u64,
    /// The encoded running command, and the copy that its changes share.
    command: Vec<u8>,
    author: Option<Arc<[u8]>>,
}

fn placeholder(key: Key, expire_at_ms: u64, version: u64) -> Record {
    Record::new(key, Value::String(Str::new(b"")), expire_at_ms, version)
}

impl History {
    pub(in crate::state) fn new(databases: usize, time_ms: u64, version: u64) -> Self {
        Self {
            complete_from_ms: time_ms,
            expired_ms: 0,
            changes: PagedQueue::new(),
            first: 1,
            newest: Table::new(),
            database_changes: VecDeque::new(),
            generations: (0..databases as u32).collect(),
            next_generation: databases as u32,
            bytes: 0,
            holders: BTreeMap::new(),
            segment: Segment { time_ms, log_ms: time_ms, version },
            late: VecDeque::new(),
            entry_first: 1,
            command: Vec::new(),
            author: None,
        }
    }

    /// The earliest moment that can be read.
    pub(in crate::state) fn oldest_ms(&self) -> u64 {
        if is_injected(Bug::HistoryGapIgnored) { 0 } else { self.complete_from_ms.max(self.expired_ms) }
    }

    /// The sequence number of the next change.
    pub(in crate::state) fn next(&self) -> u64 {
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
        self.holders.clear();
        self.end_command();
    }

    /// Names the author of the changes that follow.
    pub(crate) fn begin_command(&mut self, user: u64, args: &[&[u8]]) {
        self.end_command();
        put_varint(&mut self.command, user);
        put_varint(&mut self.command, args.len() as u64);
        for word in args.iter().take(WORDS_MAX) {
            put_varint(&mut self.command, word.len() as u64);
            put_bytes(&mut self.command, &word[..word.len().min(WORD_BYTES_MAX)]);
        }
    }

    pub(crate) fn end_command(&mut self) {
        self.command.clear();
        self.author = None;
    }

    /// The bytes that [`Self::author`] will allocate.
    fn new_author_bytes(&self) -> usize {
        let is_new = self.author.is_none() && !self.command.is_empty();
        if is_new { allocated_bytes(2 * size_of::<usize>() + self.command.len()) } else { 0 }
    }

    fn author(&mut self) -> Option<Arc<[u8]>> {
        let command = Some(&self.command[..]).filter(|command| !command.is_empty())?;
        Some(Arc::clone(self.author.get_or_insert_with(|| command.into())))
    }

    /// Called before a record changes.
    pub(in crate::state) fn save_old(&mut self, db: usize, hash: u64, record: &Record, kind: ChangeKind) {
        let too_long = record
            .value
            .as_string()
            .ok()
            .filter(|string| kind == ChangeKind::InPlace && string.len() > STRING_BYTES_MAX);
        if let Some(string) = too_long.filter(|string| string.is_shared()) {
            self.release_string(hash, record.key.as_bytes(), string);
        }
        if record.version() > self.segment.version {
            self.key_created(db, hash, record.key.as_bytes());
        } else if too_long.is_some() {
            self.push(
                db,
                hash,
                placeholder(record.key.clone(), record.expire_at_ms(), record.version()),
                false,
            );
        } else {
            if is_large(&record.value) {
                self.holders.insert((db, hash), self.next());
            }
            self.push(db, hash, record.clone(), true);
        }
    }

    /// Drops a string from the last changes of its key, which only changed its expiry time.
    fn release_string(&mut self, hash: u64, key: &[u8], string: &Str) {
        let address = |string: &Str| string.bytes(&mut [0; _]).as_ptr();
        let seen = self.changes_of(hash, key).filter(|(_, change)| change.before.version() != VERSION_MAX);
        let same = seen.take_while(|(_, change)| {
            change.before.value.as_string().is_ok_and(|own| address(own) == address(string))
        });
        for number in Vec::from_iter(same.map(|(number, _)| number)) {
            if let Some(change) = self.get_mut(number) {
                (change.before.value, change.has_value) = (Str::new(b"").into(), false);
            }
        }
    }

    /// Counts bytes that a write of the current segment has left to the old value of a key.
    pub(in crate::state) fn charge(&mut self, db: usize, hash: u64, key: &[u8], bytes: usize) {
        let is_of_key = |number: &u64| self.get(*number).is_some_and(|change| change.hash == hash);
        let number =
            self.holders.get(&(db, hash)).copied().into_iter().chain([self.next() - 1]).find(is_of_key);
        let number = number.or_else(|| Some(self.newest.get(hash, key)?.version()));
        if let Some(change) = number.and_then(|number| self.get_mut(number)) {
            change.value_bytes += bytes;
            self.bytes += bytes;
        }
    }

    /// Records a change before which no moment sees the key: it was missing, or the same entry wrote it.
    pub(in crate::state) fn key_created(&mut self, db: usize, hash: u64, key: &[u8]) {
        // A command may change a key in several steps.
        let is_repeated = |change: &Change| {
            usize::from(change.db) == db
                && change.author.as_ref().zip(self.author.as_ref()).is_some_and(|(a, b)| Arc::ptr_eq(a, b))
        };
        if self.author.is_none() || !self.changes_of(hash, key).next().is_some_and(|(_, c)| is_repeated(c)) {
            self.push(db, hash, placeholder(Key::new(key), 0, VERSION_MAX), true);
        }
    }

    fn push(&mut self, db: usize, hash: u64, before: Record, has_value: bool) {
        let next = self.next();
        let previous = match self.newest.find(hash, before.key.as_bytes()) {
            Some(place) => self.newest.at_mut(place).stamp.set_version(next),
            None => {
                self.newest.insert(hash, placeholder(before.key.clone(), 0, next));
                0
            }
        };
        // The index has another copy of the key.
        let bytes = size_of::<Change>() + 2 * before.key.heap_bytes() + self.new_author_bytes();
        let value_bytes = owned_bytes(&before.value);
        self.bytes += bytes + value_bytes;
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
            value_bytes,
            before,
            has_value,
            author,
        });
    }

    /// Called when a database is flushed.
    pub(in crate::state) fn flushed(&mut self, db: usize, table: &Arc<Table>) {
        let generation = std::mem::replace(&mut self.generations[db], self.next_generation);
        self.next_generation = self.next_generation.wrapping_add(1);
        self.push_database_change(DatabaseChangeKind::Flush { db, generation, table: Arc::clone(table) });
    }

    pub(in crate::state) fn swapped(&mut self, a: usize, b: usize) {
        self.generations.swap(a, b);
        self.push_database_change(DatabaseChangeKind::Swap(a, b));
    }

    /// Called when the number of databases changes, which ends the earlier history. Dropped databases are
    /// empty.
    pub(in crate::state) fn resized(&mut self, databases: usize) {
        let fresh = std::iter::successors(Some(self.next_generation), |n| Some(n.wrapping_add(1)));
        self.generations = self.generations.iter().copied().chain(fresh).take(databases).collect();
        self.next_generation = self.next_generation.wrapping_add(databases as u32);
        self.forbid_earlier_moments();
    }

    /// Makes the current entry the earliest moment that can be read.
    pub(crate) fn forbid_earlier_moments(&mut self) {
        self.complete_from_ms = self.segment.log_ms;
    }

    fn push_database_change(&mut self, kind: DatabaseChangeKind) {
        let (time_ms, next, author) = (self.segment.time_ms, self.next(), self.author());
        self.database_changes.push_back(DatabaseChange { time_ms, next, author, kind });
    }

    /// Reverts the last call of [`Self::swapped`]. If the limit has dropped that swap, it has dropped all
    /// earlier database changes too.
    pub(in crate::state) fn undo_swap(&mut self, a: usize, b: usize) {
        self.generations.swap(a, b);
        self.database_changes.pop_back();
    }

    /// Drops the changes from the sequence number `next` on, which were rolled back (R180).
    pub(in crate::state) fn rollback_to(&mut self, next: u64) {
        while self.next() > next && !is_injected(Bug::HistoryKeepsRolledBackChanges) {
            let Some(change) = self.changes.pop_back() else { return };
            self.bytes -= change.bytes + change.value_bytes;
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

    fn get_mut(&mut self, number: u64) -> Option<&mut Change> {
        self.changes.get_mut(number.checked_sub(self.first)? as usize)
    }

    /// The change that has replaced the record that a key had in this generation at a cut.
    pub(in crate::state) fn change_after(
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
    pub(in crate::state) fn keys_from(&self, from: u64) -> impl Iterator<Item = (u64, &[u8])> {
        self.newest.iter_from(from).map(|(hash, record)| (hash, record.key.as_bytes()))
    }

    /// The cut at a moment. `version` is the current keyspace version.
    pub(in crate::state) fn cut_at(&self, time_ms: u64, version: u64) -> Cut<'_> {
        let later = self.changes.first_not(|change| change.log_ms <= time_ms);
        Cut { time_ms, version: later.map_or(version, |change| change.version), late: &self.late }
    }

    /// The bytes that only the history retains, without flushed tables.
    pub(in crate::state) fn bytes(&self) -> usize {
        self.bytes + self.newest.len() * RECORD_BYTES + self.database_changes.len() * DATABASE_CHANGE_BYTES
    }

    /// The number of changes of the current entry.
    pub(in crate::state) fn added_by_entry(&self) -> usize {
        self.next().saturating_sub(self.entry_first) as usize
    }

    /// The time of the oldest change.
    fn first_ms(&self) -> Option<u64> {
        let of_databases = self.database_changes.front().map(|change| change.time_ms);
        self.changes.get(0).map(|change| change.time_ms).into_iter().chain(of_databases).min()
    }

    fn has_expired(&self) -> bool {
        self.first_ms().is_some_and(|first_ms| first_ms <= self.expired_ms)
    }
}

impl Keyspace {
    /// Configures the history and the read views. `keep_ms` of 0 turns the history off. `now_ms` is this
    /// node's time.
    pub fn set_history(&mut self, keep_ms: u64, bytes_max: usize, now_ms: u64) {
        self.observers.views.bytes_max = bytes_max;
        let keep_ms =
            if Arc::strong_count(&self.observers.views.holds) > 1 { keep_ms.max(HOLD_MS) } else { keep_ms };
        if keep_ms > 0 && !self.is_metadata_only() {
            let history = self.observers.history.get_or_insert_with(|| {
                Box::new(History::new(self.databases.len(), self.meta.time_ms, self.meta.version))
            });
            history.expired_ms = now_ms.saturating_sub(keep_ms.saturating_add(KEEP_MARGIN_MS));
        } else if let Some(history) = &mut self.observers.history {
            // It is freed in slices.
            history.expired_ms = u64::MAX;
            if history.first_ms().is_none() {
                self.observers.history = None;
                self.observers.views.history_dropped();
            }
        }
    }

    /// Tells the history the time of the next changes (R177).
    pub(crate) fn date_changes(&mut self, time_ms: u64, log_ms: u64) {
        self.settle_writes();
        if let Some(history) = &mut self.observers.history {
            // The changes of the current command already have the next version.
            history.begin_segment(time_ms, log_ms, self.meta.version + u64::from(self.changed));
        }
    }

    /// Makes [`Self::set_history`] keep a history until the result is dropped. A view of several logs opens
    /// from their histories.
    #[must_use]
    pub fn hold_history(&self) -> Arc<()> {
        Arc::clone(&self.observers.views.holds)
    }

    /// The earliest moment that the history can read, and the bytes that only the history retains.
    #[must_use]
    pub fn history_usage(&self) -> (Option<u64>, usize) {
        (self.history().map(History::oldest_ms), self.retained().history)
    }

    /// The history, if it is on.
    pub(crate) fn history(&self) -> Option<&History> {
        self.observers
            .history
            .as_deref()
            .filter(|history| history.expired_ms != u64::MAX && !self.is_metadata_only())
    }

    /// Whether the history has changes that are older than `history-keep`.
    pub(in crate::state) fn has_expired_history(&self) -> bool {
        self.observers.history.as_deref().is_some_and(History::has_expired)
    }

    /// Drops up to `max` of those changes, and fewer if they are large.
    pub(in crate::state) fn drop_expired_history(&mut self, max: usize) {
        let bytes = |keyspace: &Self| keyspace.observers.history.as_ref().map_or(0, |history| history.bytes);
        let bytes_min = bytes(self).saturating_sub(max.saturating_mul(SLICE_BYTES_PER_CHANGE));
        for _ in 0..max {
            if !self.has_expired_history() || bytes(self) < bytes_min || !self.drop_oldest_change() {
                break;
            }
        }
        if let Some(history) = &mut self.observers.history {
            let oldest = history.changes.get(0).map_or(u64::MAX, |change| change.version);
            while history.late.pop_front_if(|late| *late.versions.end() <= oldest).is_some() {}
        }
    }

    /// Returns false if the history is empty.
    pub(in crate::state) fn drop_oldest_change(&mut self) -> bool {
        let Some(history) = self.observers.history.as_deref_mut() else { return false };
        let Some(first_ms) = history.first_ms() else { return false };
        history.complete_from_ms = history.complete_from_ms.max(first_ms);
        let first = history.first;
        if let Some(change) = history.database_changes.pop_front_if(|change| change.next <= first) {
            if let DatabaseChangeKind::Flush { table, .. } = change.kind {
                self.free_table_lazily(table);
            }
            return true;
        }
        let Some(change) = history.changes.pop_front() else { return false };
        let key = change.before.key.as_bytes();
        if history.newest.get(change.hash, key).is_some_and(|newest| newest.version() == first) {
            history.newest.remove(change.hash, key);
        }
        history.first += 1;
        history.bytes -= change.bytes + change.value_bytes;
        self.observers.views.inherit(&change);
        match self.observers.views.holds(change.hash, key) {
            true => self.observers.views.adopt(change.before.value, change.value_bytes),
            false if matches!(change.before.value, Value::String(_)) => {}
            false => self.observers.garbage.push_value(change.before.value, Some(change.value_bytes)),
        }
        true
    }
}
