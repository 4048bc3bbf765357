//! The vectors of all documents. The first vector of each is in an array without gaps, which exact search
//! reads in order.

use std::collections::BTreeMap;

use roaring::RoaringBitmap;

use quorate_data::index_definition::VectorOptions;
use quorate_memory::prefetch;

use super::Vector;
use super::metric::{View, between};
use super::rows::Rows;
use crate::budget::{Budget, DOCUMENT_UNITS, STEP_UNITS};

const NO_ROW: u32 = u32::MAX;
/// A full scan prefetches the first cache lines of a later row.
const PREFETCH_ROWS: usize = 8;
const PREFETCH_LINES: usize = 16;
/// The bytes that a distance reads in one unit of the budget.
pub(super) const UNIT_BYTES: usize = 128;

#[derive(Clone, Copy, Debug)]
struct Header {
    id: u32,
    has_others: bool,
    squared_norm: f64,
}

#[derive(Debug)]
pub(super) struct Store {
    pub(super) options: VectorOptions,
    row_by_id: Rows<u32>,
    headers: Rows<Header>,
    elements: Rows<u8>,
    /// The vectors after the first, by document ID.
    others: BTreeMap<u32, Box<[Vector]>>,
    other_bytes: usize,
}

fn bytes_of(vectors: &[Vector]) -> usize {
    vectors.iter().map(|vector| size_of::<Vector>() + vector.view().bytes.len()).sum()
}

impl Store {
    pub(super) fn new(options: VectorOptions) -> Self {
        let elements = Rows::new(options.dimensions * options.element.bytes());
        Self {
            options,
            row_by_id: Rows::new(1),
            headers: Rows::new(1),
            elements,
            others: BTreeMap::new(),
            other_bytes: 0,
        }
    }

    /// The number of documents.
    pub(super) fn len(&self) -> usize {
        self.headers.len()
    }

    pub(super) fn memory_bytes(&self) -> usize {
        self.row_by_id.memory_bytes()
            + self.headers.memory_bytes()
            + self.elements.memory_bytes()
            + self.other_bytes
    }

    /// Up to `count` documents from all over the store, which must not be empty.
    pub(super) fn sample(&self, count: usize) -> RoaringBitmap {
        // Equal steps could follow a period in the data. Multiples of the golden ratio have none.
        let fraction = |n: usize| (n as f64 * std::f64::consts::GOLDEN_RATIO).fract();
        (0..count).map(|n| self.headers.get((fraction(n) * self.len() as f64) as usize)[0].id).collect()
    }

    /// Adds a document that is not in the store.
    pub(super) fn insert(&mut self, id: u32, vectors: &[Vector]) {
        let [first, others @ ..] = vectors else { return };
        while self.row_by_id.len() <= id as usize {
            self.row_by_id.push(&[NO_ROW]);
        }
        self.row_by_id.set(id as usize, &[self.headers.len() as u32]);
        let View { bytes, squared_norm } = first.view();
        self.headers.push(&[Header { id, has_others: !others.is_empty(), squared_norm }]);
        self.elements.push(bytes);
        if !others.is_empty() {
            self.other_bytes += bytes_of(others);
            self.others.insert(id, others.into());
        }
    }

    pub(super) fn remove(&mut self, id: u32) {
        let Some(row) = self.row(id) else { return };
        let moved = self.headers.get(self.len() - 1)[0].id;
        self.row_by_id.set(moved as usize, &[row as u32]);
        self.row_by_id.set(id as usize, &[NO_ROW]);
        self.headers.swap_remove(row);
        self.elements.swap_remove(row);
        self.other_bytes -= self.others.remove(&id).map_or(0, |others| bytes_of(&others));
    }

    fn row(&self, id: u32) -> Option<usize> {
        let row = ((id as usize) < self.row_by_id.len()).then(|| self.row_by_id.get(id as usize)[0])?;
        (row != NO_ROW).then_some(row as usize)
    }

    #[inline]
    fn read(&self, row: usize) -> (Header, View<'_>) {
        let header = self.headers.get(row)[0];
        (header, View { bytes: self.elements.get(row), squared_norm: header.squared_norm })
    }

    pub(super) fn vectors(&self, id: u32) -> impl Iterator<Item = View<'_>> {
        let others = self.others.get(&id).into_iter().flatten().map(Vector::view);
        self.row(id).map(|row| self.read(row).1).into_iter().chain(others)
    }

    /// Passes each document's ID and distance to `keep`, which returns whether it has stored them.
    pub(super) async fn scan(
        &self,
        query: &Vector,
        within: Option<&RoaringBitmap>,
        budget: &Budget,
        mut keep: impl FnMut(u32, f64) -> bool,
    ) {
        let mut all = (0..self.len()).inspect(|&row| self.prefetch_after(row)).map(Some);
        let mut some = within.map(|ids| ids.iter().map(|id| self.row(id)));
        loop {
            let units = match &mut some {
                Some(some) => self.scan_step(query.view(), some, &mut keep),
                None => self.scan_step(query.view(), &mut all, &mut keep),
            };
            budget.spend(units).await;
            if units < STEP_UNITS {
                return;
            }
        }
    }

    /// The CPU's own prefetching stops at the end of each page.
    #[inline]
    fn prefetch_after(&self, row: usize) {
        if row + PREFETCH_ROWS < self.len() {
            self.elements
                .get(row + PREFETCH_ROWS)
                .iter()
                .step_by(64)
                .take(PREFETCH_LINES)
                .for_each(|byte| prefetch(byte));
        }
    }

    /// Scans until the rows or the step end, and returns the units.
    fn scan_step(
        &self,
        query: View<'_>,
        rows: &mut impl Iterator<Item = Option<usize>>,
        keep: &mut impl FnMut(u32, f64) -> bool,
    ) -> usize {
        let (mut units, vector_units) = (0, query.bytes.len().div_ceil(UNIT_BYTES));
        while units < STEP_UNITS
            && let Some(row) = rows.next()
        {
            units += 1;
            let Some((header, first)) = row.map(|row| self.read(row)) else { continue };
            let mut distance = between(&self.options, query, first);
            if header.has_others {
                for other in &self.others[&header.id] {
                    distance = distance.min(between(&self.options, query, other.view()));
                    units += vector_units + DOCUMENT_UNITS;
                }
            }
            units += vector_units + if keep(header.id, distance) { DOCUMENT_UNITS } else { 0 };
        }
        units
    }

    pub(super) async fn free(self, budget: &Budget) {
        for chunk in self.elements.into_chunks() {
            budget.spend(chunk.len() / UNIT_BYTES).await;
        }
        for others in self.others.into_values() {
            budget.spend(others.len() * DOCUMENT_UNITS).await;
        }
    }
}
