//! The sizes of values, records and tables.

use quorate_data::value::Value;
use quorate_memory::{Count, has_references, size};

use crate::state::storage::table::{Record, Table};

/// The most work for counting one value that has left the keyspace: some ten milliseconds.
pub(crate) const VALUE_WORK_MAX: usize = 1 << 22;
/// The memory of a record in a table, with its share of the segment.
pub(crate) const RECORD_BYTES: usize = size_of::<Record>() + 13;
/// A change of a string up to this length counts as a copy, without a comparison.
const SHORT_STRING_BYTES_MAX: usize = 256;

/// Whether the memory that a change leaves to the holders of an old version must be found by comparing the
/// versions.
pub(crate) fn is_large(value: &Value) -> bool {
    match value {
        Value::String(string) => string.len() > SHORT_STRING_BYTES_MAX,
        _ => has_references(value),
    }
}

/// The size that `MEMORY USAGE` reports. It takes constant time.
pub(crate) fn estimate(value: &Value) -> usize {
    value.memory_bytes()
}

/// The size of a value whose count has stopped at `counted` bytes.
pub(crate) fn at_least_estimate(counted: usize, value: &Value) -> usize {
    counted.max(estimate(value))
}

/// The memory of a record in a table, without its value.
pub(crate) fn record_bytes(record: &Record) -> usize {
    RECORD_BYTES + record.key.heap_bytes()
}

/// The size of a table that no longer changes, counted in slices.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct TableSize {
    pub(super) bytes: usize,
    keys: usize,
    next_hash: u64,
    pub(super) is_complete: bool,
    has_estimate: bool,
}

impl TableSize {
    /// Counts further records until the work reaches `work_max`, with up to `value_work_max` for each.
    pub(crate) fn count(&mut self, table: &Table, work_max: usize, value_work_max: usize) -> Count {
        let mut counted = Count::default();
        if self.is_complete {
            return counted;
        }
        self.is_complete = true;
        for (hash, record) in table.iter_from(self.next_hash) {
            if std::mem::replace(&mut self.next_hash, hash) != hash && counted.work >= work_max {
                self.is_complete = false;
                break;
            }
            let mut value = size(&record.value, value_work_max);
            if value.work > value_work_max {
                (value.bytes, self.has_estimate) = (at_least_estimate(value.bytes, &record.value), true);
            }
            counted += value;
            // A record costs a cache miss.
            counted += Count { bytes: record_bytes(record), work: 8 };
            self.keys += 1;
        }
        self.bytes += counted.bytes;
        counted
    }

    pub(crate) fn is_exact(&self) -> bool {
        self.is_complete && !self.has_estimate
    }

    /// The size if the records that are not counted yet are like the others.
    pub(crate) fn extrapolated_bytes(&self, table: &Table) -> usize {
        self.bytes + self.bytes / self.keys.max(1) * (table.len() - self.keys)
    }
}
