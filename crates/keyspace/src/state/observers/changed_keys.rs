//! Records which documents of search indexes have changed, for the node's indexer. It is not replicated
//! state, and apply never reads it.
//!
//! Only names are recorded, each once. The indexer reads the current values between entries, so a rollback
//! needs no care. A key also counts as changed when the log time passes its expiry time. If the contents of a
//! database are replaced, the recording ends, and the indexer must rebuild.

use std::cmp::Ordering;
use std::collections::BTreeMap;
use std::ops::RangeInclusive;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};

use quorate_data::encodings::EncodingRules;
use quorate_data::value::Value;
use quorate_inject::{Bug, is_injected};
use quorate_memory::size;

use super::index_coverage::{CommonBits, Coverage, key_type};
use crate::state::keyspace::{Keyspace, is_past};
use crate::state::storage::database::Database;
use crate::state::storage::key::Key;
use crate::state::storage::table::Record;
use crate::state::versions::retention::measure::{at_least_estimate, is_large};

/// The memory of a recorded key, without a long name.
const ENTRY_BYTES: usize = 64;
/// The recording ends when the names of removed keys take this much, plus [`ENTRY_BYTES`] for each key of the
/// database. The other names are those of stored keys.
const REMOVED_BYTES_MAX: usize = 16 << 20;
/// The size of an old value with more parts than this is estimated.
const SIZE_WORK_MAX: usize = 64;

/// The name of a key that has changed.
#[derive(Debug)]
pub struct ChangedKey {
    /// Its hash, which is the same in all logs.
    pub hash: u64,
    /// The size of the value that it had, if indexes may share that.
    pub old_bytes: usize,
    key: Key,
}

impl ChangedKey {
    /// The name.
    #[must_use]
    pub fn name(&self) -> &[u8] {
        self.key.as_bytes()
    }
}

impl Ord for ChangedKey {
    fn cmp(&self, other: &Self) -> Ordering {
        self.hash.cmp(&other.hash).then_with(|| self.name().cmp(other.name()))
    }
}

impl PartialOrd for ChangedKey {
    fn partial_cmp(&self, other: &Self) -> Option<Ordering> {
        Some(self.cmp(other))
    }
}

impl PartialEq for ChangedKey {
    fn eq(&self, other: &Self) -> bool {
        self.cmp(other).is_eq()
    }
}

impl Eq for ChangedKey {}

/// The estimated bytes that the indexes will free for a recorded key.
#[derive(Clone, Copy, Debug, Default)]
struct Stale {
    /// See [`ChangedKey::old_bytes`].
    value: usize,
    /// The postings, if the key is removed.
    postings: Option<usize>,
}

#[derive(Debug)]
struct Recording {
    coverage: Arc<Coverage>,
    /// Those of `coverage`.
    common_bits: CommonBits,
    keys: BTreeMap<ChangedKey, Stale>,
    /// The sum of those bytes.
    retained_bytes: usize,
    /// The memory of the entries of removed documents.
    removed_bytes: usize,
    /// The log time when the indexer last read this database.
    seen_ms: u64,
    /// The last entry of the expiry index that was recorded. It is never later than `seen_ms`.
    expired: (u64, u64),
}

impl Recording {
    /// Only the first change of a key has an `old` value that the indexes know.
    #[expect(clippy::disallowed_methods, reason = "the counts are local to the node (R204)")]
    fn set(&mut self, hash: u64, key: &[u8], old: Option<&Value>, postings: Option<usize>) {
        let stale =
            self.keys.entry(ChangedKey { hash, old_bytes: 0, key: Key::new(key) }).or_insert_with(|| {
                let value = old
                    .filter(|old| is_large(old))
                    .map_or(0, |old| at_least_estimate(size(old, SIZE_WORK_MAX).bytes, old));
                self.retained_bytes += value;
                Stale { value, postings: None }
            });
        let replaced = std::mem::replace(&mut stale.postings, postings);
        self.subtract(key, replaced);
        if let Some(bytes) = postings {
            self.retained_bytes += bytes;
            self.removed_bytes += ENTRY_BYTES + key.len();
        }
    }

    fn subtract(&mut self, key: &[u8], postings: Option<usize>) {
        if let Some(bytes) = postings {
            self.retained_bytes -= bytes;
            self.removed_bytes -= ENTRY_BYTES + key.len();
        }
    }

    fn changed(&mut self, hash: u64, record: &Record) {
        self.changed_from(hash, record, None);
    }

    #[inline(never)]
    fn changed_from(&mut self, hash: u64, record: &Record, old: Option<&Value>) {
        if self.coverage.count_change(record.key.as_bytes(), &record.value) {
            self.set(hash, record.key.as_bytes(), old, None);
        }
    }

    #[inline(never)]
    fn removed(&mut self, hash: u64, key: &[u8], value: &Value) {
        if self.coverage.count_change(key, value) {
            self.set(hash, key, Some(value), Some(self.coverage.document_bytes(key, value)));
        }
    }
}

/// The recording of one database, if the indexer has started one.
#[derive(Debug, Default)]
pub(crate) struct ChangedKeys(Mutex<Option<Box<Recording>>>);

impl ChangedKeys {
    fn lock(&self) -> MutexGuard<'_, Option<Box<Recording>>> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }

    #[inline(always)]
    fn recording_for(&mut self, key: &[u8], value: &Value) -> Option<&mut Recording> {
        key_type(value)?;
        let recording = self.0.get_mut().unwrap_or_else(PoisonError::into_inner).as_deref_mut();
        recording.filter(|recording| recording.common_bits.may_match(key))
    }

    /// Called when a value is about to change in place.
    #[inline(always)]
    pub(in crate::state) fn changing(&mut self, hash: u64, record: &Record) {
        if let Some(recording) = self.recording_for(record.key.as_bytes(), &record.value) {
            recording.changed_from(hash, record, Some(&record.value));
        }
    }

    /// Called when a key has got a value.
    #[inline(always)]
    pub(in crate::state) fn changed(&mut self, hash: u64, record: &Record) {
        if let Some(recording) = self.recording_for(record.key.as_bytes(), &record.value) {
            recording.changed(hash, record);
        }
    }

    /// Called when a key has lost this value. `keys` is the size of the database.
    #[inline(always)]
    pub(in crate::state) fn removed(&mut self, hash: u64, key: &[u8], value: &Value, keys: usize) {
        if let Some(recording) = self.recording_for(key, value) {
            recording.removed(hash, key, value);
            if recording.removed_bytes > REMOVED_BYTES_MAX + keys * ENTRY_BYTES {
                *self = Self::default();
            }
        }
    }

    /// Called when a key has entered, left or moved in the expiry index. That matters only at a time that the
    /// indexer has passed: a cross-shard transaction writes as of its commit time, and may even revive a key
    /// (R28).
    #[inline(always)]
    pub(in crate::state) fn expiry_changed(&mut self, hash: u64, record: &Record, old_ms: u64) {
        let Some(recording) = self.recording_for(record.key.as_bytes(), &record.value) else { return };
        if is_past(old_ms, recording.seen_ms) || is_past(record.expire_at_ms(), recording.seen_ms) {
            recording.changed(hash, record);
        } else if old_ms != record.expire_at_ms() {
            recording.coverage.count_change(record.key.as_bytes(), &record.value);
        }
    }

    /// Whether an index may have a clone of this value.
    pub(in crate::state) fn covers(&mut self, key: &[u8], value: &Value) -> bool {
        self.recording_for(key, value)
            .is_some_and(|recording| recording.coverage.of_document(key, value).next().is_some())
    }

    /// The estimated memory of a key in the indexes.
    pub(in crate::state) fn index_bytes(&self, record: &Record) -> usize {
        self.lock()
            .as_ref()
            .map_or(0, |recording| recording.coverage.document_bytes(record.key.as_bytes(), &record.value))
    }
}

/// What waits for the indexer in one database of one log.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct PendingChanges {
    /// The number of recorded keys.
    pub keys: usize,
    /// Whether [`ChangeReader::record_expired`] has work.
    pub has_expired: bool,
    /// The estimated bytes that the indexes will free for these keys.
    pub retained_bytes: usize,
}

/// The indexer's access to one database of one log. It locks the recording, so there can be only one at a
/// time.
#[derive(Debug)]
pub struct ChangeReader<'a> {
    database: &'a Database,
    time_ms: u64,
    recording: MutexGuard<'a, Option<Box<Recording>>>,
}

impl<'a> ChangeReader<'a> {
    /// Records the keys that have expired and are not reclaimed, looking at up to `keys_max`. Returns false
    /// if there were none.
    pub fn record_expired(&mut self, keys_max: usize) -> bool {
        let Some(recording) = self.recording.as_mut() else { return false };
        let before = recording.expired;
        let due = self.database.expiries_from(before).filter(|entry| *entry != before);
        for (at_ms, hash) in due.take_while(|(at_ms, _)| *at_ms <= self.time_ms).take(keys_max) {
            recording.expired = (at_ms, hash);
            if !is_injected(Bug::IndexKeepsExpired) {
                self.database.same_hash(hash).for_each(|record| recording.changed(hash, record));
            }
        }
        recording.expired != before
    }

    /// Takes a recorded key.
    pub fn pop(&mut self) -> Option<ChangedKey> {
        let recording = self.recording.as_mut()?;
        let (key, stale) = recording.keys.pop_last()?;
        recording.subtract(key.name(), stale.postings);
        recording.retained_bytes -= stale.value;
        Some(ChangedKey { old_bytes: stale.value, ..key })
    }

    /// The value of a key, if it is a hash or a JSON document that has not expired.
    #[must_use]
    pub fn document(&self, key: &ChangedKey) -> Option<&'a Value> {
        self.document_of(self.database.table.get(key.hash, key.name())?)
    }

    /// All such keys within a range of hashes, with their hashes and values.
    pub fn documents(&self, hashes: RangeInclusive<u64>) -> impl Iterator<Item = (u64, &'a [u8], &'a Value)> {
        let records = self.database.table.scan_from(*hashes.start());
        records
            .take_while(move |(hash, _)| hash <= hashes.end())
            .filter_map(|(hash, record)| Some((hash, record.key.as_bytes(), self.document_of(record)?)))
    }

    /// The number of stored keys of any type.
    #[must_use]
    pub fn stored_keys(&self) -> usize {
        self.database.table.len()
    }

    fn document_of(&self, record: &'a Record) -> Option<&'a Value> {
        (key_type(&record.value).is_some() && !is_past(record.expire_at_ms(), self.time_ms))
            .then_some(&record.value)
    }
}

impl Keyspace {
    /// Records the changes of the covered keys of a database from now on. Keys that are already recorded
    /// stay.
    pub fn start_recording(&self, db: usize, coverage: &Arc<Coverage>) {
        let Some(database) = self.databases.get(db) else { return };
        match &mut *database.changed_keys.lock() {
            Some(recording) => {
                (recording.coverage, recording.common_bits) = (coverage.clone(), coverage.common_bits())
            }
            none => {
                *none = Some(Box::new(Recording {
                    coverage: coverage.clone(),
                    common_bits: coverage.common_bits(),
                    keys: BTreeMap::new(),
                    retained_bytes: 0,
                    removed_bytes: 0,
                    seen_ms: self.time_ms(),
                    expired: (self.time_ms(), u64::MAX),
                }));
            }
        }
    }

    /// Ends the recording of a database.
    pub fn stop_recording(&self, db: usize) {
        if let Some(database) = self.databases.get(db) {
            *database.changed_keys.lock() = None;
        }
    }

    /// What is recorded for a database. `None` if the recording has ended or never started.
    #[must_use]
    pub fn pending_changes(&self, db: usize) -> Option<PendingChanges> {
        let database = self.databases.get(db)?;
        database.changed_keys.lock().as_ref().map(|recording| PendingChanges {
            keys: recording.keys.len(),
            has_expired: database.first_expiry_ms() <= self.time_ms()
                && database
                    .expiry_after(Some(recording.expired))
                    .is_some_and(|(at_ms, _)| at_ms <= self.time_ms()),
            retained_bytes: recording.retained_bytes,
        })
    }

    /// Opens the recording of a database, between entries. `None` if it has ended or never started.
    #[must_use]
    pub fn read_changes(&self, db: usize) -> Option<ChangeReader<'_>> {
        let (database, time_ms) = (self.databases.get(db)?, self.time_ms());
        let mut guard = database.changed_keys.lock();
        let recording = guard.as_mut()?;
        let before_ms = std::mem::replace(&mut recording.seen_ms, time_ms);
        if before_ms < time_ms && !is_injected(Bug::IndexKeepsExpired) {
            // Locked keys are not in the expiry index.
            for key in self.txn_locks.by_tid.values().flat_map(|lock| &lock.scope.keys) {
                if recording.coverage.of_key(key).next().is_some()
                    && let hash = self.hash(key)
                    && let Some(record) = database.table.get(hash, key)
                    && (before_ms + 1..=time_ms).contains(&record.expire_at_ms())
                {
                    recording.changed(hash, record);
                }
            }
        }
        Some(ChangeReader { database, time_ms, recording: guard })
    }

    /// The rules with which an index reads the fields of hashes.
    #[must_use]
    pub fn encoding_rules(&self) -> EncodingRules {
        self.settings.rules
    }
}
