//! What an index wants its graph to contain. The main thread and the builder share this under a mutex, so
//! every method is quick.
//!
//! Each label with a document is waiting, or in the graph, or both. Only the builder ends the wait of such a
//! label.

use std::collections::{BTreeMap, BTreeSet};

use quorate_inject::{Bug, is_injected};

use super::memory::{Memory, Share};
use super::shape::{Label, Point, Shape};

/// The approximate memory of an entry in a B-tree below.
const ENTRY_BYTES: usize = 26;

#[derive(Debug)]
pub(super) struct Members {
    shape: Shape,
    documents: BTreeSet<(Label, u32)>,
    labels: usize,
    waiting: BTreeMap<Label, Point>,
    /// The waiting labels that the builder has not looked up in the graph yet.
    unchecked: BTreeSet<Label>,
    /// Whether all documents of the index are here.
    pub(super) is_complete: bool,
    waiting_bytes: Share,
    needed_bytes: Share,
}

impl Members {
    pub(super) fn new(shape: Shape, memory: &Memory) -> Self {
        Self {
            shape,
            documents: BTreeSet::new(),
            labels: 0,
            waiting: BTreeMap::new(),
            unchecked: BTreeSet::new(),
            is_complete: false,
            waiting_bytes: memory.waiting.share(),
            needed_bytes: memory.needed.share(),
        }
    }

    /// The number of distinct vectors.
    pub(super) fn labels(&self) -> usize {
        self.labels
    }

    pub(super) fn waiting(&self) -> usize {
        self.waiting.len()
    }

    pub(super) fn memory_bytes(&self) -> usize {
        self.labels * self.shape.node_bytes() + self.documents.len() * ENTRY_BYTES
    }

    fn count_memory(&self) {
        self.waiting_bytes.set(self.waiting.len() * (self.shape.point_bytes() + 2 * ENTRY_BYTES));
        self.needed_bytes.set(self.labels * self.shape.node_bytes());
    }

    /// The documents with this label, from this ID on.
    pub(super) fn documents(&self, label: Label, from: u32) -> impl Iterator<Item = u32> {
        self.documents.range((label, from)..).take_while(move |entry| entry.0 == label).map(|entry| entry.1)
    }

    pub(super) fn insert(&mut self, label: Label, id: u32, point: Point) {
        if self.documents(label, 0).next().is_none() {
            self.labels += 1;
            self.waiting.insert(label, point);
            self.unchecked.insert(label);
            self.count_memory();
        }
        self.documents.insert((label, id));
    }

    pub(super) fn remove(&mut self, label: Label, id: u32) {
        if !is_injected(Bug::GraphReturnsDeleted) && self.documents.remove(&(label, id)) {
            self.forget_if_unused(label);
        }
    }

    /// Returns false if there is no document.
    pub(super) fn remove_first(&mut self) -> bool {
        self.documents.pop_first().inspect(|&(label, _)| self.forget_if_unused(label)).is_some()
    }

    fn forget_if_unused(&mut self, label: Label) {
        if self.documents(label, 0).next().is_none() {
            self.labels -= 1;
            self.end_wait(label);
        }
    }

    pub(super) fn end_wait(&mut self, label: Label) {
        self.waiting.remove(&label);
        self.unchecked.remove(&label);
        self.count_memory();
    }

    pub(super) fn take_unchecked(&mut self) -> Option<Label> {
        self.unchecked.pop_first()
    }

    pub(super) fn next_label(&self, from: Label) -> Option<Label> {
        self.documents.range((from, 0)..).next().map(|entry| entry.0)
    }

    pub(super) fn next_waiting(&self, from: Label) -> Option<(Label, &Point)> {
        self.waiting.range(from..).next().map(|(&label, point)| (label, point))
    }
}
