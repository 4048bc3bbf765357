//! Approximate search with HNSW graphs.
//!
//! A graph knows nothing of documents. It has one node for each distinct vector, and the node's *label* is
//! the hash of that vector. The index maps labels to its current documents. So any old graph of a field is
//! safe to use, be it from a cache file or from before a rebuild of the index: a node without a document is
//! skipped, and a vector without a node is scanned until it has one.
//!
//! - `shape`: the parameters of a graph, and the points that it stores.
//! - `graph`: the calls into `usearch`.
//! - `members`: the documents of each label, and the vectors that wait.
//! - `memory`: the memory counters.
//! - `registry`: the graphs of a node.
//! - `builder`: the background work.
//! - `candidates`: the query.

mod builder;
mod candidates;
mod graph;
mod members;
mod memory;
mod registry;
mod shape;

use std::sync::{Arc, Mutex, MutexGuard, PoisonError};

use super::metric::View;
use crate::budget::{Budget, DOCUMENT_UNITS};
pub use builder::{GraphBuilder, GraphCache};
use members::Members;
pub use registry::Graphs;
use registry::Slot;
pub(super) use shape::node_bytes;

/// Fewer distinct vectors get no graph.
const NODES_MIN: usize = 1024;

/// The thread that panics gives up the index or the graph, and the other thread must go on.
fn lock<T>(mutex: &Mutex<T>) -> MutexGuard<'_, T> {
    mutex.lock().unwrap_or_else(PoisonError::into_inner)
}

/// An index's handle to the graph of one field.
#[derive(Debug)]
pub(super) struct Hnsw {
    slot: Arc<Slot>,
    members: Arc<Mutex<Members>>,
    /// The field's `EF_RUNTIME`.
    ef_runtime: Option<usize>,
}

impl Hnsw {
    pub(super) fn insert(&self, id: u32, vector: View<'_>) {
        let (label, point) = self.slot.shape.point(vector);
        lock(&self.members).insert(label, id, point);
    }

    pub(super) fn remove(&self, id: u32, vector: View<'_>) {
        let (label, _) = self.slot.shape.point(vector);
        lock(&self.members).remove(label, id);
    }

    pub(super) fn end_backfill(&self) {
        lock(&self.members).is_complete = true;
    }

    pub(super) fn memory_bytes(&self) -> usize {
        lock(&self.members).memory_bytes()
    }

    pub(super) fn waiting(&self) -> usize {
        let is_owner = self.slot.is_owner(&self.members);
        let members = lock(&self.members);
        if is_owner && members.labels() >= NODES_MIN { members.waiting() } else { 0 }
    }

    /// The graph stays, for the next index of the field.
    pub(super) async fn free(self, budget: &Budget) {
        self.slot.release(&self.members);
        lock(&self.members).is_complete = false;
        while lock(&self.members).remove_first() {
            budget.spend(DOCUMENT_UNITS).await;
        }
    }
}
