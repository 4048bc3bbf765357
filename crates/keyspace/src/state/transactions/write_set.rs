//! The write set of a speculative execution: the changes that one element makes to copies of its keys, in
//! order.
//!
//! Only the scratch keyspace of a worker thread has one. The changes are later repeated in the real keyspace,
//! through the same primitives.

#![expect(clippy::disallowed_methods, reason = "the counts are local to the node (R204)")]

use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::AtomicUsize;
use std::sync::atomic::Ordering::Relaxed;

use quorate_data::value::Value;
use quorate_inject::{Bug, is_injected};
use quorate_memory::size;
use quorate_script::Sha;

use crate::state::keyspace::{Expiry, Keyspace};
use crate::state::storage::key::Key;

/// The most memory that the results of one parallel run may take. The element that exceeds it is executed
/// serially (R201).
pub const RUN_BYTES_MAX: usize = 32 << 20;
/// A worker adds to the count of its run in steps of this size.
const STEP_BYTES: usize = 64 << 10;

/// A call of a primitive that changes a key.
#[derive(Debug)]
pub(crate) enum Change {
    /// A change in place. [`UsedKey::value`] has the result.
    Modify,
    Set(Value, Expiry),
    Expire(u64),
    Remove,
}

/// A key that an element has read or written.
#[derive(Debug)]
pub(crate) struct UsedKey {
    pub(crate) db: usize,
    pub(crate) hash: u64,
    pub(crate) key: Key,
    pub(crate) is_modified: bool,
    /// The value after the element, if it was changed in place and still exists.
    pub(crate) value: Option<Value>,
    /// The LRU or LFU data after the element, if the key exists.
    pub(crate) access_bits: Option<u32>,
}

/// What one element has done.
#[derive(Debug, Default)]
pub(crate) struct Writes {
    pub(crate) keys: Vec<UsedKey>,
    /// Each change, with the position of its key in `keys` and the version of the scratch keyspace at that
    /// time.
    pub(crate) changes: Vec<(usize, u64, Change)>,
    /// The cached scripts that it ran.
    pub(crate) scripts: Vec<Sha>,
}

/// The keys that a task has loaded, and the writes of its current element.
#[derive(Debug, Default)]
pub(crate) struct WriteSet {
    /// By database and hash: the key, and its position in `writes.keys`.
    loaded: BTreeMap<(usize, u64), (Key, Option<usize>)>,
    writes: Writes,
    /// The element needs state that the scratch keyspace lacks, or too much memory, so its result is invalid.
    pub(crate) is_aborted: bool,
    /// The memory of the results of all workers, and what this one has yet to add to it.
    run_bytes: Arc<AtomicUsize>,
    unreported_bytes: usize,
}

impl WriteSet {
    pub(crate) fn new(run_bytes: Arc<AtomicUsize>) -> Self {
        Self { run_bytes, ..Self::default() }
    }

    /// Adds to the memory of the run. Returns false if that exceeds its limit.
    pub(crate) fn report(&mut self, bytes: usize) -> bool {
        let bytes = bytes + std::mem::take(&mut self.unreported_bytes);
        self.run_bytes.fetch_add(bytes, Relaxed) + bytes <= RUN_BYTES_MAX
            || is_injected(Bug::SpeculationUnbounded)
    }

    /// Marks a key as loaded. Returns false if a key with this hash already is.
    pub(crate) fn load(&mut self, db: usize, hash: u64, key: &[u8]) -> bool {
        let count = self.loaded.len();
        self.loaded.entry((db, hash)).or_insert_with(|| (Key::new(key), None));
        self.loaded.len() > count
    }

    /// The loaded keys.
    pub(crate) fn into_loaded(self) -> impl Iterator<Item = (usize, u64, Key)> {
        self.loaded.into_iter().map(|((db, hash), (key, _))| (db, hash, key))
    }

    /// Records that the element uses a key, and returns its position. Aborts if the key is not loaded.
    pub(crate) fn use_key(&mut self, db: usize, hash: u64, key: &[u8]) -> Option<usize> {
        let Some((key, position)) = self.loaded.get_mut(&(db, hash)).filter(|(own, _)| own.as_bytes() == key)
        else {
            self.is_aborted = true;
            return None;
        };
        Some(*position.get_or_insert_with(|| {
            let key = key.clone();
            self.writes.keys.push(UsedKey {
                db,
                hash,
                key,
                is_modified: false,
                value: None,
                access_bits: None,
            });
            self.writes.keys.len() - 1
        }))
    }

    /// Takes the writes of the element that has ended.
    pub(crate) fn take(&mut self) -> Writes {
        for used in &self.writes.keys {
            self.loaded.entry((used.db, used.hash)).and_modify(|(_, position)| *position = None);
        }
        std::mem::take(&mut self.writes)
    }
}

impl Keyspace {
    /// Adds a change to the write set, if this is a scratch keyspace.
    #[inline(always)]
    pub(in crate::state) fn trace(
        &mut self,
        db: usize,
        hash: u64,
        key: &[u8],
        change: impl FnOnce() -> Change,
    ) {
        if self.write_set.is_some() {
            self.push_change(db, hash, key, change());
        }
    }

    #[cold]
    fn push_change(&mut self, db: usize, hash: u64, key: &[u8], change: Change) {
        if let Some(set) = &mut self.write_set
            && !set.is_aborted
            && let Some(position) = set.use_key(db, hash, key)
        {
            // The vector may have twice the capacity.
            set.unreported_bytes += 2 * size_of::<(usize, u64, Change)>();
            if let Change::Set(value, _) = &change {
                set.unreported_bytes += size(value, RUN_BYTES_MAX / 8).bytes;
            }
            if set.unreported_bytes >= STEP_BYTES && !set.report(0) {
                (set.is_aborted, set.writes.changes) = (true, Vec::new());
                return;
            }
            set.writes.keys[position].is_modified |= matches!(change, Change::Modify);
            set.writes.changes.push((position, self.meta.version, change));
        }
    }

    /// The most memory that the results of one parallel run have taken. They take none between entries.
    #[must_use]
    pub fn speculation_peak_bytes(&self) -> usize {
        self.speculation_peak
    }

    /// Invalidates the running element, if it is speculative. The real keyspace then executes it.
    pub(crate) fn abort_speculation(&mut self) {
        if let Some(set) = &mut self.write_set {
            set.is_aborted = true;
        }
    }

    /// Records that a cached script runs, so that it is evicted last.
    pub(crate) fn note_script_use(&mut self, sha: &Sha) {
        match &mut self.write_set {
            Some(set) => set.writes.scripts.push(*sha),
            None if quorate_data::level::behaviour(self.meta.level).keeps_used_scripts => {
                self.scripts.note_use(sha)
            }
            None => {}
        }
    }
}
