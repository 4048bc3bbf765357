//! Undo records for edits of long strings. A clone in the undo log would make the edit copy the whole string.

use std::collections::BTreeMap;
use std::ops::Range;

use quorate_inject::{Bug, is_injected};

use crate::state::storage::database::Database;
use crate::state::storage::key::Key;
use crate::state::storage::table::{Record, Stamp};

/// A shorter string is saved whole. It is cheap to copy, and an edit may change its encoding.
const STRING_BYTES_MIN: usize = 1024;

/// An offset in a string, and the bytes there.
type Part = (usize, Box<[u8]>);

/// What one edit, or one change of the expiry time, has overwritten.
#[derive(Debug)]
pub(in crate::state) struct StringUndo {
    key: Key,
    stamp: Stamp,
    len: usize,
    parts: Vec<Part>,
}

impl StringUndo {
    /// All later changes must have been undone.
    pub(in crate::state) fn apply(self, database: &mut Database, hash: u64) {
        let mut record = database.remove(hash, self.key.as_bytes()).expect("its removal was undone");
        let string = record.value.as_string_mut().expect("its replacement was undone");
        string.truncate(self.len);
        if !is_injected(Bug::StringEditNotUndone) {
            self.parts.iter().for_each(|(offset, bytes)| string.set_range(*offset, bytes));
        }
        record.stamp = self.stamp;
        database.insert(hash, record);
    }
}

/// The strings of which an undo log has only parts, by database and key, with the size of their undo records.
#[derive(Debug, Default)]
pub(in crate::state) struct EditedStrings(BTreeMap<(usize, Box<[u8]>), usize>);

fn long_string(record: &Record) -> Option<&[u8]> {
    record.value.as_string().ok()?.as_slice().filter(|bytes| bytes.len() >= STRING_BYTES_MIN)
}

impl EditedStrings {
    pub(in crate::state) fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    /// Removes a key, and returns the size of its undo records.
    pub(in crate::state) fn take(&mut self, db: usize, record: &Record) -> Option<usize> {
        long_string(record).and_then(|_| self.0.remove(&(db, record.key.as_bytes().into())))
    }

    /// Saves ranges of a string that has `saved_bytes` of undo records. Returns `None` if the whole record
    /// must be saved instead, so that the undo records never outgrow the string.
    pub(in crate::state) fn save(
        &mut self,
        db: usize,
        record: &Record,
        ranges: &[Range<usize>],
        saved_bytes: usize,
    ) -> Option<StringUndo> {
        let (bytes, key) = (long_string(record)?, record.key.as_bytes());
        let len = bytes.len();
        let ranges =
            ranges.iter().map(|range| range.start..range.end.min(len)).filter(|range| !range.is_empty());
        let part_bytes: usize = ranges.clone().map(|range| size_of::<Part>() + range.len()).sum();
        let total = saved_bytes + size_of::<StringUndo>() + key.len() + part_bytes;
        if total > len {
            return None;
        }
        self.0.insert((db, key.into()), total);
        let parts = ranges.map(|range| (range.start, bytes[range].into())).collect();
        Some(StringUndo { key: record.key.clone(), stamp: record.stamp.clone(), len, parts })
    }

    /// Called when two databases are swapped.
    pub(in crate::state) fn swapped(&mut self, a: usize, b: usize) {
        let other = |db| if db == a || db == b { a + b - db } else { db };
        self.0 = std::mem::take(&mut self.0)
            .into_iter()
            .map(|((db, key), bytes)| ((other(db), key), bytes))
            .collect();
    }
}
