//! The records of a segment, in fixed-size pages.

use quorate_memory::{Footprint, Mover, prefetch};

use super::Record;

/// The records in one page of 2 KiB. All tables use this page size, so the allocator can reuse every page.
/// Growing arrays would fragment memory, because all segments of a table grow at the same pace and leave
/// holes of sizes that are never needed again.
const PAGE_LEN: usize = 32;

/// A sequence of records.
#[derive(Debug, Default)]
pub(super) struct Records {
    /// No page is empty, and all but the last are full.
    pages: Vec<Vec<Record>>,
}

impl Records {
    pub(super) fn len(&self) -> usize {
        self.pages.last().map_or(0, |last| (self.pages.len() - 1) * PAGE_LEN + last.len())
    }

    pub(super) fn is_empty(&self) -> bool {
        self.pages.is_empty()
    }

    /// Prefetches the pointer to the page of `slot`.
    pub(super) fn prefetch_page(&self, slot: u16) {
        let page = self.pages.as_ptr().wrapping_add(usize::from(slot) / PAGE_LEN);
        prefetch(page);
        prefetch(page.wrapping_add(1).wrapping_byte_sub(1));
    }

    pub(super) fn get(&self, slot: u16) -> &Record {
        &self.pages[usize::from(slot) / PAGE_LEN][usize::from(slot) % PAGE_LEN]
    }

    pub(super) fn get_mut(&mut self, slot: u16) -> &mut Record {
        &mut self.pages[usize::from(slot) / PAGE_LEN][usize::from(slot) % PAGE_LEN]
    }

    pub(super) fn push(&mut self, record: Record) {
        match self.pages.last_mut() {
            Some(page) if page.len() < PAGE_LEN => page.push(record),
            _ => {
                let mut page = Vec::with_capacity(PAGE_LEN);
                page.push(record);
                self.pages.push(page);
            }
        }
    }

    pub(super) fn pop(&mut self) -> Option<Record> {
        let page = self.pages.last_mut()?;
        let record = page.pop();
        if page.is_empty() {
            self.pages.pop();
        }
        record
    }

    /// Removes a record and moves the last one into its place.
    pub(super) fn swap_remove(&mut self, slot: u16) -> Record {
        let last = self.pop().expect("there is a record at the slot");
        if usize::from(slot) == self.len() { last } else { std::mem::replace(self.get_mut(slot), last) }
    }

    pub(super) fn relocate(&mut self, mover: &mut Mover) {
        mover.vector(&mut self.pages);
        mover.each(&mut self.pages, |page, mover| {
            mover.vector(page);
            mover.each(page, |record, mover| {
                record.key.relocate(mover);
                record.value.relocate(mover);
            });
        });
    }

    /// All records in order.
    pub(super) fn into_iter(self) -> impl Iterator<Item = Record> {
        self.pages.into_iter().flatten()
    }
}
