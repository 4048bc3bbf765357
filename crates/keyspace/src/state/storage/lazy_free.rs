//! Lazy freeing. Large values and flushed databases are freed in slices, because freeing them at once would
//! stall clients.
//!
//! While more than [`LAZY_FREE_BYTES_MAX`] wait, each write frees twice what it has allocated, also in the
//! middle of an entry. So the deletion of a huge value causes no pause, and the memory of the process does
//! not grow until that value is gone (R201).

#![expect(clippy::disallowed_methods, reason = "the counts are local to the node (R204)")]

use std::collections::BTreeSet;
use std::sync::Arc;

use quorate_data::value::Value;
use quorate_inject::{Bug, is_injected};
use quorate_memory::{Count, Mover, Reclaimer, unshared_size};

use super::table::Table;
use crate::state::keyspace::Keyspace;
use crate::state::regions::MergeState;
use crate::state::regions::history::{Bucket, HISTORY_BYTES};
use crate::state::regions::marks::MemberMarks;
use crate::state::versions::retention::measure::{TableSize, at_least_estimate, record_bytes};

/// The bytes that may wait to be freed in one log before writes free them.
pub const LAZY_FREE_BYTES_MAX: usize = 16 << 20;
/// A value that takes up to this much work is freed at once.
const WORK_AT_ONCE: usize = 256;
/// The work of counting a deleted value or database: about a millisecond. A larger one counts as beyond the
/// limit.
const COUNT_WORK_MAX: usize = 1 << 17;
/// A smaller table or index is freed at once.
const TABLE_BYTES_MIN: usize = 16 << 10;
/// The memory of one entry of an expiry index.
const EXPIRY_BYTES: usize = 24;

/// Deleted keys or metadata.
#[derive(Debug)]
pub(in crate::state) enum Garbage {
    Table(Table),
    ExpiryIndex(BTreeSet<(u64, u64)>),
    Histories(Vec<Option<Arc<Bucket>>>),
}

/// Data that is not freed yet.
#[derive(Debug, Default)]
pub(in crate::state) struct FreeQueue {
    nodes: Reclaimer,
    /// The number of values in `nodes`.
    values: usize,
    pub(in crate::state) garbage: Vec<Garbage>,
    /// The number of keys and values that were freed and are not in the statistics yet.
    freed: usize,
}

impl FreeQueue {
    pub(in crate::state) fn is_empty(&self) -> bool {
        self.nodes.is_empty() && self.garbage.is_empty()
    }

    /// Frees a small value, or the first part of a large one. Returns the freed bytes.
    pub(in crate::state) fn push(&mut self, value: Value) -> usize {
        let mut nodes = Reclaimer::default();
        let freed = nodes.push(value).bytes + nodes.free(WORK_AT_ONCE).bytes;
        self.values += usize::from(!nodes.is_empty());
        self.nodes.append(nodes);
        freed
    }

    /// Frees until the work reaches `work_max`, or the freed memory `bytes_max`. Returns the freed bytes.
    pub(in crate::state) fn free(&mut self, work_max: usize, bytes_max: usize) -> usize {
        let mut freed = Count::default();
        while freed.work < work_max && freed.bytes < bytes_max && !self.is_empty() {
            freed += self.step((work_max - freed.work).min(WORK_AT_ONCE));
        }
        freed.bytes
    }

    fn step(&mut self, work_max: usize) -> Count {
        let mut freed = self.nodes.free(work_max);
        if self.nodes.is_empty() {
            self.freed += std::mem::take(&mut self.values);
        }
        match self.garbage.last_mut().filter(|_| freed.work == 0) {
            None => return freed,
            Some(Garbage::Table(table)) => {
                for record in table.release(work_max) {
                    freed += Count { bytes: record_bytes(&record), work: 1 };
                    freed += self.nodes.push(record.value);
                    self.freed += 1;
                }
            }
            Some(Garbage::ExpiryIndex(expiries)) => {
                let work = (0..work_max).take_while(|_| expiries.pop_first().is_some()).count();
                freed = Count { bytes: work * EXPIRY_BYTES, work };
            }
            Some(Garbage::Histories(buckets)) => {
                freed.work = usize::from(!buckets.is_empty());
                let bucket = buckets.pop().flatten().and_then(Arc::into_inner).unwrap_or_default();
                // A history that another state shares was counted too, and releasing it takes time.
                for history in bucket.into_iter().map(|(_, history)| Arc::into_inner(history)) {
                    let Some(mut history) = history else {
                        freed += Count { bytes: HISTORY_BYTES, work: 1 };
                        continue;
                    };
                    freed += self.nodes.push(history.marks.as_mut().and_then(|marks| marks.members.take()));
                    freed += Count { bytes: history.metadata_bytes(), work: 1 };
                    freed += self.nodes.push(history.base.map(|base| base.value));
                }
            }
        }
        if freed.work == 0 {
            self.garbage.pop();
        }
        freed
    }
}

/// The deleted data that no other owner counts.
#[derive(Debug, Default)]
pub(crate) struct LazyFree {
    queue: FreeQueue,
    bytes: usize,
    /// The queue may retain more than `bytes`.
    has_uncounted: bool,
    is_over_limit: bool,
}

impl LazyFree {
    pub(in crate::state) fn bytes(&self) -> usize {
        self.bytes
    }

    #[inline]
    pub(in crate::state) fn is_over_limit(&self) -> bool {
        self.is_over_limit
    }

    /// Takes a value, and the bytes that it retains if they are known.
    #[inline(never)]
    pub(in crate::state) fn push_value(&mut self, value: Value, bytes: Option<usize>) {
        let (size, has_shared) = unshared_size(&value, self.count_work_max());
        let is_cut_short = size.work > self.count_work_max();
        // In the queue, shared nodes would outlive the owner that counts them.
        if size.work <= WORK_AT_ONCE || has_shared && !is_cut_short {
            return;
        }
        let bytes = if is_cut_short {
            bytes.unwrap_or_else(|| at_least_estimate(size.bytes, &value))
        } else {
            size.bytes
        };
        let freed = self.queue.push(value);
        self.has_uncounted |= is_cut_short;
        self.set_bytes(self.bytes + bytes.saturating_sub(freed));
    }

    /// Takes over a queue that retains `bytes`, and may share more with live keys.
    pub(in crate::state) fn append(&mut self, mut other: FreeQueue, bytes: usize) {
        let bytes = bytes.saturating_sub(other.free(16 * WORK_AT_ONCE, usize::MAX));
        if other.is_empty() {
            return;
        }
        self.has_uncounted = true;
        self.queue.nodes.append(other.nodes);
        self.queue.values += other.values;
        self.queue.garbage.append(&mut other.garbage);
        self.set_bytes(self.bytes + bytes);
    }

    /// Takes a table, of which `size` may have counted a part.
    pub(in crate::state) fn push_table(&mut self, table: Table, mut size: TableSize) {
        size.count(&table, self.count_work_max(), self.count_work_max());
        self.has_uncounted |= !size.is_exact();
        let bytes = size.extrapolated_bytes(&table);
        // The unused part of a table is not counted, and would outweigh a few keys.
        if size.is_exact() && bytes < TABLE_BYTES_MIN {
            self.queue.freed += table.len();
            return;
        }
        self.push(Garbage::Table(table), bytes);
    }

    #[inline(never)]
    pub(in crate::state) fn push_marks(&mut self, marks: MemberMarks) {
        let bytes = marks.bytes();
        self.queue.nodes.push(marks);
        self.set_bytes(self.bytes + bytes);
    }

    /// Takes the large histories that a snapshot or a digest has written.
    pub(in crate::state) fn push_histories(&mut self, buckets: Vec<Option<Arc<Bucket>>>) {
        if !buckets.is_empty() {
            self.has_uncounted = true;
            self.push(Garbage::Histories(buckets), 0);
        }
    }

    pub(in crate::state) fn push_expiries(&mut self, expiries: BTreeSet<(u64, u64)>) {
        let bytes = expiries.len() * EXPIRY_BYTES;
        if bytes >= TABLE_BYTES_MIN {
            self.push(Garbage::ExpiryIndex(expiries), bytes);
        }
    }

    /// Called after a write that has allocated `bytes`.
    pub(in crate::state) fn offset(&mut self, bytes: usize) {
        if self.is_over_limit && !is_injected(Bug::LazyFreeUnbounded) {
            self.free(usize::MAX, 2 * bytes);
        }
    }

    /// Counting takes a part of the time of freeing, so it stops when the result no longer decides anything.
    fn count_work_max(&self) -> usize {
        if self.has_uncounted || self.bytes > 2 * LAZY_FREE_BYTES_MAX { WORK_AT_ONCE } else { COUNT_WORK_MAX }
    }

    fn push(&mut self, garbage: Garbage, bytes: usize) {
        self.queue.garbage.push(garbage);
        self.set_bytes(self.bytes + bytes);
    }

    fn free(&mut self, work_max: usize, bytes_max: usize) {
        let freed = self.queue.free(work_max, bytes_max);
        self.set_bytes(self.bytes.saturating_sub(freed));
    }

    fn set_bytes(&mut self, bytes: usize) {
        (self.bytes, self.has_uncounted) =
            if self.queue.is_empty() { (0, false) } else { (bytes, self.has_uncounted) };
        self.is_over_limit = self.has_uncounted || self.bytes > LAZY_FREE_BYTES_MAX;
    }
}

impl Keyspace {
    /// Frees about `items_max` deleted keys and elements. Returns true if more are left.
    pub fn free_garbage(&mut self, items_max: usize) -> bool {
        self.observers.flushed.count(items_max.saturating_mul(16), usize::MAX);
        if let Some(regions) = &mut self.observers.regions {
            regions.count_bases(&self.databases);
        }
        self.drop_expired_history(items_max);
        self.close_dropped_views();
        self.enforce_history_limit();
        if !self.observers.views.free(items_max, usize::MAX) {
            self.observers.garbage.free(items_max, usize::MAX);
        }
        self.counters.freed(std::mem::take(&mut self.observers.garbage.queue.freed));
        self.has_garbage()
    }

    /// Defragments about `work` elements, and returns whether the pass continues. Nothing that a command can
    /// observe changes.
    pub fn relocate_slice(&mut self, mover: &mut Mover, work: usize) -> bool {
        mover.slice(work, |mover| {
            mover.each(&mut self.databases, |database, mover| database.table.relocate(mover))
        })
    }

    /// Whether anything waits for [`Keyspace::free_garbage`].
    #[must_use]
    pub fn has_garbage(&self) -> bool {
        !self.observers.garbage.queue.is_empty()
            || self.observers.garbage.queue.freed > 0
            || self.observers.views.has_garbage()
            || self.observers.flushed.is_counting()
            || self.regions().is_some_and(|regions| regions.bases.has_work())
            || self.has_expired_history()
            || self.observers.excess_bytes() > 0
    }

    /// Whether deleted data waits of which [`Keyspace::retained`] may lack a part. Writes do not increase the
    /// uncounted memory meanwhile.
    #[must_use]
    pub fn has_uncounted_garbage(&self) -> bool {
        self.observers.garbage.has_uncounted || self.observers.flushed.is_counting()
    }

    /// How many keys and large values wait for [`Keyspace::free_garbage`].
    #[must_use]
    pub fn garbage_len(&self) -> usize {
        let len = |garbage: &Garbage| match garbage {
            Garbage::Table(table) => table.len(),
            Garbage::ExpiryIndex(_) | Garbage::Histories(_) => 0,
        };
        let queue = &self.observers.garbage.queue;
        queue.values + queue.garbage.iter().map(len).sum::<usize>()
    }

    /// Queues the tables that a snapshot scan no longer needs for freeing.
    pub(crate) fn free_tables_lazily(&mut self, tables: impl IntoIterator<Item = Arc<Table>>) {
        tables.into_iter().for_each(|table| self.free_table_lazily(table));
    }

    /// Called when one holder of a flushed table no longer needs it.
    pub(in crate::state) fn free_table_lazily(&mut self, table: Arc<Table>) {
        let scans = self.observers.all().filter(|scan| scan.holds_table(&table)).count();
        let size = self.observers.flushed.release(&table, scans);
        if let Some(table) = Arc::into_inner(table) {
            // A closed view may share nodes with the table, and does not count them.
            self.observers.views.free(usize::MAX, usize::MAX);
            self.observers.garbage.push_table(table, size);
        }
    }

    pub(crate) fn discard_state(&mut self, state: MergeState) {
        let bytes = state.keys.bytes();
        // Its large base values are not part of that figure.
        self.observers.garbage.has_uncounted = true;
        self.observers.garbage.push(Garbage::Histories(state.keys.buckets), bytes);
        if let Some(regions) = &mut self.observers.regions {
            regions.bases.all_changed();
        }
    }

    /// Frees a deleted value. A worker thread does so at once.
    #[inline]
    pub(crate) fn free_lazily(&mut self, value: Value) {
        if !matches!(value, Value::String(_)) && self.write_set.is_none() {
            self.observers.garbage.push_value(value, None);
        }
    }
}
