//! The flushed tables that the history, read views or snapshot scans still hold.

use std::collections::VecDeque;
use std::sync::{Arc, Weak};

use quorate_memory::Count;

use super::measure::{TableSize, VALUE_WORK_MAX};
use crate::state::storage::table::Table;

/// The work of one slice of counting.
const SLICE_WORK: usize = 4096;

#[derive(Debug)]
struct Flushed {
    table: Weak<Table>,
    size: TableSize,
    /// [`FlushedTables::growth`] at the flush.
    growth: isize,
}

/// The tables and their sizes. Each counts once, however many hold it.
#[derive(Debug, Default)]
pub(crate) struct FlushedTables {
    /// The tables of the history and of read views, oldest first, and their counted bytes.
    kept: VecDeque<Flushed>,
    kept_bytes: usize,
    /// The tables that only scans hold.
    scanned: Vec<Flushed>,
    /// The number of tables that are not fully counted.
    uncounted: usize,
    /// The bytes by which writes have changed the live keys, while any table was kept.
    pub(super) growth: isize,
}

impl FlushedTables {
    /// Registers a table. The caller then [releases](Self::release) its own reference.
    pub(crate) fn insert(&mut self, table: &Arc<Table>) {
        if Arc::strong_count(table) > 1 {
            self.kept.push_back(Flushed {
                table: Arc::downgrade(table),
                size: TableSize::default(),
                growth: self.growth,
            });
            self.uncounted += 1;
            self.count(SLICE_WORK, usize::MAX);
        }
    }

    /// Called before a reference to a table is dropped. `scans` of the other references belong to scans.
    /// Returns the table's size if this reference is the last.
    pub(crate) fn release(&mut self, table: &Arc<Table>, scans: usize) -> TableSize {
        let is_it = |flushed: &Flushed| flushed.table.as_ptr() == Arc::as_ptr(table);
        let others = Arc::strong_count(table) - 1;
        if others <= scans
            && let Some(flushed) = self.kept.iter().position(is_it).and_then(|at| self.kept.remove(at))
        {
            self.kept_bytes -= flushed.size.bytes;
            self.scanned.push(flushed);
        }
        let last = self.scanned.extract_if(.., |flushed| others == 0 && is_it(flushed)).next();
        self.uncounted -= usize::from(last.as_ref().is_some_and(|last| !last.size.is_complete));
        last.map(|last| last.size).unwrap_or_default()
    }

    pub(crate) fn is_counting(&self) -> bool {
        self.uncounted > 0
    }

    /// Counts until the work reaches `work_max`, or until `bytes_max` more bytes are counted.
    pub(crate) fn count(&mut self, work_max: usize, bytes_max: usize) {
        let mut total = Count::default();
        let kept = self.kept.iter_mut().rev().map(|flushed| (flushed, true));
        let all = self.scanned.iter_mut().map(|flushed| (flushed, false)).chain(kept);
        for (flushed, is_kept) in all.filter(|(flushed, _)| !flushed.size.is_complete).take(self.uncounted) {
            let table = flushed.table.upgrade().unwrap_or_default();
            while !flushed.size.is_complete {
                if total.work >= work_max || total.bytes >= bytes_max {
                    return;
                }
                let counted = flushed.size.count(&table, SLICE_WORK.min(bytes_max / 8 + 1), VALUE_WORK_MAX);
                self.kept_bytes += if is_kept { counted.bytes } else { 0 };
                total += counted;
            }
            self.uncounted -= 1;
        }
    }

    /// Whether writes must update [`Self::growth`].
    pub(super) fn tracks_growth(&self) -> bool {
        !self.kept.is_empty()
    }

    pub(super) fn kept_bytes(&self) -> usize {
        self.kept_bytes
    }

    pub(super) fn scanned_bytes(&self) -> usize {
        self.scanned
            .iter()
            .filter(|flushed| flushed.table.strong_count() > 0)
            .map(|flushed| flushed.size.bytes)
            .sum()
    }

    /// Flushed keys count towards the memory limit only as far as new data has replaced them (R184).
    pub(super) fn charged_bytes(&self) -> usize {
        let grown = self.kept.front().map_or(0, |oldest| self.growth - oldest.growth);
        self.kept_bytes.min(usize::try_from(grown).unwrap_or(0))
    }
}
