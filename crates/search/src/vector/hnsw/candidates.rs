//! Finds the candidates for a KNN query, or decides on exact search.
//!
//! Filters and deletions apply to the result of the graph search, which is wider in proportion. A filter
//! inside the search would make its work unbounded. The filter gets the documents in a few batches, because
//! it may have to evaluate a condition for each batch.

use roaring::RoaringBitmap;
use smallvec::SmallVec;

use quorate_inject::{Bug, is_injected};

use super::shape::{EF_MAX, Label};
use super::{Hnsw, NODES_MIN, lock};
use crate::budget::{Budget, DOCUMENT_UNITS};
use crate::query::Knn;
use crate::vector::store::UNIT_BYTES;

/// Reaching a vector through the graph or the waiting list costs as much as scanning this many.
const VISIT_COST: usize = 8;
/// The least width of a search for each wanted document.
const EF_PER_RESULT: usize = 4;
/// Candidates beyond the wanted number, because the graph rounds distances differently.
const SPARE_CANDIDATES: usize = 2;
/// The documents that are read under one lock.
const BATCH_IDS: usize = 32;

impl Hnsw {
    /// Whether the graph would answer a query without a filter.
    pub(in crate::vector) fn is_useful(&self, knn: &Knn, documents: usize) -> bool {
        self.width(knn, documents, documents).is_some()
    }

    /// Some of the field's `documents` that pass a filter and are likely to include the nearest. About
    /// `matching` documents pass it. `None` asks for exact search.
    pub(in crate::vector) async fn candidates(
        &self,
        knn: &Knn,
        filter: &impl AsyncFn(RoaringBitmap) -> RoaringBitmap,
        matching: usize,
        documents: usize,
        budget: &Budget,
    ) -> Option<RoaringBitmap> {
        let ef = self.width(knn, matching, documents)?;
        let (label, point) = self.slot.shape.point(knn.distance.vector.view());

        // A search for a stored vector always finds it.
        let mut outside_graph = RoaringBitmap::new();
        self.collect(label, &mut outside_graph, budget).await;
        // The waiting vectors come first, because the builder moves them to the graph meanwhile.
        let next_waiting = |from| lock(&self.members).next_waiting(from).map(|(label, _)| label);
        let mut from = 0;
        while let Some(label) = next_waiting(from).filter(|_| !is_injected(Bug::GraphSearchSkipsWaiting)) {
            self.collect(label, &mut outside_graph, budget).await;
            from = label + 1;
        }
        if !self.slot.is_owner(&self.members) {
            return None;
        }

        let labels = lock(&self.slot.graph).as_ref()?.search(&point, ef)?;
        budget.spend(self.slot.shape.coordinates(ef) * size_of::<f32>() / UNIT_BYTES).await;

        // The far half of a search misses many nodes.
        let mut labels = labels.into_iter().take(ef / 2).peekable();
        let wanted = knn.count + SPARE_CANDIDATES;
        let mut batch_len = wanted * documents / matching;
        let mut found = RoaringBitmap::new();
        while (found.len() as usize) < wanted {
            labels.peek()?;
            let mut batch = RoaringBitmap::new();
            while (batch.len() as usize) < batch_len
                && let Some(label) = labels.next()
            {
                self.collect(label, &mut batch, budget).await;
            }
            found |= filter(batch).await;
            batch_len += batch_len / 2;
        }
        Some(found | filter(outside_graph).await)
    }

    /// The width of the graph search. `None` if exact search is quicker, or the graph cannot answer in one
    /// step.
    fn width(&self, knn: &Knn, matching: usize, documents: usize) -> Option<usize> {
        let (nodes, default_ef) =
            lock(&self.slot.graph).as_ref().map(|graph| (graph.len(), graph.default_ef()))?;
        let (shape, members) = (&self.slot.shape, lock(&self.members));
        let (labels, waiting) = (members.labels(), members.waiting());
        if matching == 0 || labels - waiting < NODES_MIN {
            return None;
        }
        let selectivity = matching as f64 / documents as f64;
        let widen = |ef: usize| (ef as f64 * nodes as f64 / (labels - waiting) as f64 / selectivity) as usize;
        let ef = match knn.ef_runtime.or(self.ef_runtime) {
            Some(ef) => widen(ef),
            // No width may be enough for these vectors.
            None if default_ef > EF_MAX * 3 / 4 => return None,
            // The default aims at a recall of 0.98, so it has some margin.
            None => widen(default_ef).min(shape.ef_max()).max(default_ef / 2),
        };
        let ef = ef.max(widen(knn.count.saturating_add(SPARE_CANDIDATES).saturating_mul(EF_PER_RESULT)));
        let scanned = (labels.max(documents) as f64 * selectivity) as usize;
        (ef <= shape.ef_max() && (ef * shape.m + waiting) * VISIT_COST < scanned).then_some(ef)
    }

    /// Adds the documents with this label.
    async fn collect(&self, label: Label, into: &mut RoaringBitmap, budget: &Budget) {
        let mut from = 0;
        loop {
            let ids: SmallVec<u32, BATCH_IDS> =
                lock(&self.members).documents(label, from).take(BATCH_IDS).collect();
            into.extend(&ids);
            budget.spend(2 * (DOCUMENT_UNITS + ids.len())).await;
            let Some(last) = ids.get(BATCH_IDS - 1) else { return };
            from = last + 1;
        }
    }
}
