//! Limits the memory of an undo log (R217).
//!
//! The log keeps the old record of each written key. The new value shares memory with it, but a write copies
//! the parts that it changes. A value in a compact encoding is one part. That memory is free again when the
//! request ends, so only the host limits it, and `maxmemory` does not.

use std::collections::BTreeMap;

use quorate_data::size::JOB_BYTES;
use quorate_data::value::Value;
use quorate_inject::{Bug, is_injected};

use super::budget::{BYTES_PER_STEP, Exceeded, SPECULATION_BYTES_MAX};
use super::removal_charges::MEMBER_STEPS;
use crate::state::keyspace::Keyspace;

/// The first words of a request's writes are not estimated, so that a short request pays no lookups.
const FREE_WORDS: u64 = 1024;
/// The undo records of one key, including the spare capacity of their list.
const KEY_BYTES: u64 = 256;
/// What the first write to a large value copies.
const FIRST_PART_BYTES: u64 = 16 << 10;
/// What each word of a command copies in a large value.
const PART_BYTES_PER_WORD: u64 = 512;
/// What one write copies at least in a list or a stream, whose elements are packed into nodes.
const NODE_BYTES: u64 = 4 << 10;

/// A command that edits many places of a value counts as one word for this much of its work.
const STEPS_PER_WORD: u64 = PART_BYTES_PER_WORD / BYTES_PER_STEP;
/// Each step of a JSON path may lead to another node.
const WORDS_PER_PATH_STEP: u64 = NODE_BYTES / PART_BYTES_PER_WORD;

/// The words that would copy as much of a value as a command with this work, or 0 if its own words cover it.
pub(crate) fn words_of_work(steps: u64, path_steps: u64) -> usize {
    let words = steps / STEPS_PER_WORD + path_steps * WORDS_PER_PATH_STEP;
    if words * PART_BYTES_PER_WORD > FIRST_PART_BYTES { words as usize } else { 0 }
}

/// An estimate of the undo log of a request. It depends only on the commands and the contents (R204).
#[derive(Clone, Copy, Debug, Default)]
pub(super) struct UndoUsage {
    written_words: u64,
    bytes: u64,
}

impl UndoUsage {
    /// The work of a rollback. Without it, one entry could flush and restore a database any number of times.
    pub(super) fn rollback_steps(self) -> u64 {
        self.bytes / KEY_BYTES * MEMBER_STEPS
    }
}

/// For each written key, by database and hash, how many bytes of its old value are still shared.
#[derive(Debug, Default)]
pub(super) struct SharedValues(BTreeMap<(usize, u64), u64>);

impl SharedValues {
    /// Returns the bytes that a write adds to the undo log.
    fn add_write(&mut self, place: (usize, u64), old: Option<&Value>, words: u64) -> u64 {
        let mut first_bytes = 0;
        let shared_bytes = self.0.entry(place).or_insert_with(|| {
            let (copied, shared) = old.map_or((0, 0), split_at_first_write);
            first_bytes = KEY_BYTES + copied;
            shared
        });

        let least = if matches!(old, Some(Value::List(_) | Value::Stream(_))) { NODE_BYTES } else { 0 };
        let copied = (words * PART_BYTES_PER_WORD).max(least).min(*shared_bytes);
        *shared_bytes -= copied;
        first_bytes + copied
    }
}

/// The bytes of a value that its first write copies, and those that further writes may copy.
fn split_at_first_write(value: &Value) -> (u64, u64) {
    let size = value.size_up_to(FIRST_PART_BYTES);
    if value.is_compact() {
        // Each element has a length of one or two bytes, and none of the overhead in `size.memory`.
        return (size.bytes + 2 * size.elements, 0);
    }
    let copied = size.memory.min(FIRST_PART_BYTES);
    match value {
        // The undo log keeps only the changed ranges of a string.
        Value::String(_) => (copied, 0),
        // The whole size of these would take linear time.
        Value::Stream(stream) => (copied, (stream.node_count() as u64).saturating_sub(1) * NODE_BYTES),
        Value::Queue(queue) => (copied, queue.len() as u64 * JOB_BYTES),
        _ => (copied, size.memory - copied),
    }
}

impl Keyspace {
    /// Counts the words of a write, and returns whether the request has used up its free ones. Call it under
    /// an undo log, and in a speculative execution, which stands in for one that may have it.
    pub(crate) fn must_charge_undo(&mut self, words: usize) -> bool {
        let usage = self.budget.undo_usage();
        let was_free = usage.written_words <= FREE_WORDS;
        usage.written_words += words as u64;
        let is_charged = usage.written_words > FREE_WORDS;
        if was_free && is_charged {
            self.budget.shared_values = SharedValues::default();
        }
        is_charged
    }

    /// Charges what the undo log would keep of a key. The command has `words` for each of its keys, and
    /// `may_edit` says whether it can change a value in place.
    pub(crate) fn charge_undo_of_key(
        &mut self,
        db: usize,
        key: &[u8],
        words: usize,
        may_edit: bool,
    ) -> Result<(), Exceeded> {
        let hash = self.settings.rules.hash(key);
        let old = self.databases[db].table.get(hash, key).filter(|_| may_edit).map(|record| &record.value);
        let bytes = self.budget.shared_values.add_write((db, hash), old, words as u64);
        if self.add_undo_bytes(bytes) {
            return Ok(());
        }
        self.budget.set_exceeded(Exceeded::Memory);
        Err(Exceeded::Memory)
    }

    /// Charges the undo records of a flush. Returns whether the host has room for them.
    pub(crate) fn charge_undo_of_flush(&mut self, keys: u64) -> bool {
        !self.can_undo() || self.add_undo_bytes(keys * KEY_BYTES)
    }

    /// Returns whether the host has room for the undo log.
    fn add_undo_bytes(&mut self, added: u64) -> bool {
        let bytes = self.budget.undo_usage().bytes + added;

        // Half of the allowance always has room. Beyond it, only serial execution can decide. A speculation
        // also makes these copies itself, on each worker thread.
        if bytes > (self.budget.limits().host_bytes / 2).min(SPECULATION_BYTES_MAX) {
            self.abort_speculation();
            if self.write_set.is_some() {
                return false;
            }
        }
        let has_room = self.budget.host_has_room(bytes) || is_injected(Bug::UndoLogUncharged);
        if has_room {
            self.budget.undo_usage().bytes = bytes;
        }
        has_room
    }
}
