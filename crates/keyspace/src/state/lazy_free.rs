//! Lazy freeing. Large values and flushed databases are freed in slices, because freeing them at once would stall clients.

use std::collections::BTreeSet;
use std::sync::Arc;

use quorate_data::value::Value;

use super::keyspace::Keyspace;
use super::regions::MergeState;
use super::regions::history::Bucket;
use super::table::Table;

/// A value with more allocations than this is freed in slices.
const PIECES_AT_ONCE_MAX: usize = 64;

/// Deleted data that is not freed yet.
#[derive(Debug)]
pub(super) enum Garbage {
    Table(Table),
    ExpiryIndex(BTreeSet<(u64, u64)>),
    Value(Value),
    Histories(Vec<Option<Arc<Bucket>>>),
}

/// Whether a value is freed in slices.
pub(crate) fn is_large(value: &Value) -> bool {
    value.free_effort() > PIECES_AT_ONCE_MAX
}

impl Keyspace {
    /// Frees up to about `items_max` deleted values and keys. Returns true if more are left.
    pub fn free_garbage(&mut self, items_max: usize) -> bool {
        self.trim_history(items_max);
        self.close_views();
        let mut left = items_max;
        while left > 0 {
            let Some(garbage) = self.garbage.last_mut() else { return false };
            let freed = match garbage {
                Garbage::Table(table) => {
                    let records = table.release(left);
                    let freed = records.len();
                    self.counters.freed(freed);
                    for record in records {
                        if is_large(&record.value) {
                            self.garbage.insert(0, Garbage::Value(record.value));
                        }
                    }
                    freed
                }
                Garbage::ExpiryIndex(expiries) => {
                    (0..left).take_while(|_| expiries.pop_first().is_some()).count()
                }
                Garbage::Histories(buckets) => {
                    buckets.pop().map_or(0, |bucket| bucket.map_or(1, |bucket| 1 + bucket.len()))
                }
                Garbage::Value(value) => {
                    let freed = value.release(left);
                    self.counters.freed(usize::from(freed == 0));
                    freed
                }
            };
            if freed == 0 {
                self.garbage.pop();
            }
            left = left.saturating_sub(freed.max(1));
        }
        !self.garbage.is_empty()
    }

    /// Drops all garbage at once. For values that share their memory with others.
    pub(crate) fn drop_garbage(&mut self) {
        self.garbage.clear();
    }

    /// Whether anything waits for [`Keyspace::free_garbage`].
    #[must_use]
    pub fn has_garbage(&self) -> bool {
        !self.garbage.is_empty() || self.view_to_close().is_some() || self.has_expired_history()
    }

    /// How many keys and large values wait for [`Keyspace::free_garbage`].
    #[must_use]
    pub fn garbage_len(&self) -> usize {
        let len = |garbage: &Garbage| match garbage {
            Garbage::Table(table) => table.len(),
            Garbage::ExpiryIndex(_) | Garbage::Histories(_) => 0,
            Garbage::Value(_) => 1,
        };
        self.garbage.iter().map(len).sum()
    }

    /// Queues the tables that a snapshot scan no longer needs for freeing.
    pub(crate) fn free_tables_lazily(&mut self, tables: impl IntoIterator<Item = Arc<Table>>) {
        tables.into_iter().for_each(|table| self.free_table_lazily(table));
    }

    pub(super) fn free_table_lazily(&mut self, table: Arc<Table>) {
        if let Some(table) = Arc::into_inner(table) {
            self.garbage.push(Garbage::Table(table));
        }
    }

    pub(crate) fn discard_state(&mut self, state: MergeState) {
        self.garbage.push(Garbage::Histories(state.keys.buckets));
    }

    pub(crate) fn free_lazily(&mut self, value: Value) {
        if is_large(&value) {
            self.garbage.push(Garbage::Value(value));
        }
    }
}
