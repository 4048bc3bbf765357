//! The index of a vector field.
//!
//! - `value`: a validated vector.
//! - `metric`: distances, with the same result on every CPU.
//! - `store`: the vectors of all documents, and exact search.
//! - `rows`: an array in chunks.
//! - `nearest`: collects the nearest documents.
//! - `hnsw`: graphs. They only propose candidates, and the store measures those.

mod hnsw;
mod metric;
mod nearest;
mod rows;
mod store;
mod value;

use roaring::RoaringBitmap;

use quorate_data::index_definition::{Definition, FieldKind, Metric, VectorOptions};

use crate::budget::Budget;
use crate::query::Knn;
use hnsw::Hnsw;
pub use hnsw::{GraphBuilder, GraphCache, Graphs};
pub use metric::distance;
use nearest::Nearest;
use store::Store;
pub use value::Vector;

/// The size of the sample that shows how broad a filter is.
const SAMPLE_DOCUMENTS: usize = 64;
/// A filter is broad if this many documents of the sample pass it. Fewer give no useful estimate.
const SAMPLE_MATCHES_MIN: usize = 4;

/// An estimate of the memory of one vector of a field. It includes a node for `HNSW`, whether or not the
/// field has a graph at present.
pub(crate) fn indexed_bytes(options: &VectorOptions) -> usize {
    let node_bytes = options.hnsw.map_or(0, |hnsw| hnsw::node_bytes(options.dimensions, hnsw.m));
    size_of::<Vector>() + options.dimensions * options.element.bytes() + node_bytes
}

/// The vectors of one field, by document ID.
#[derive(Debug)]
pub struct Vectors {
    store: Store,
    hnsw: Option<Hnsw>,
}

impl Vectors {
    /// An empty index. It takes over the graph of an earlier index of the same field, which continues with
    /// exact search.
    ///
    /// # Panics
    /// If the field has another type.
    #[must_use]
    pub fn new(db: usize, definition: &Definition, field: usize, graphs: &Graphs) -> Self {
        let field = &definition.fields[field];
        let FieldKind::Vector(options) = field.kind else { panic!("not a vector field") };
        Self { store: Store::new(options), hnsw: graphs.attach(db, definition, field) }
    }

    /// Sets the vectors of a document.
    pub fn insert(&mut self, id: u32, vectors: &[Vector]) {
        self.remove(id);
        self.store.insert(id, vectors);
        if let Some(hnsw) = &self.hnsw {
            vectors.iter().for_each(|vector| hnsw.insert(id, vector.view()));
        }
    }

    /// Removes the vectors of a document, if it has any.
    pub fn remove(&mut self, id: u32) {
        if let Some(hnsw) = &self.hnsw {
            self.store.vectors(id).for_each(|vector| hnsw.remove(id, vector));
        }
        self.store.remove(id);
    }

    /// All documents are inserted, so the other vectors in the graph may be dropped.
    pub fn end_backfill(&mut self) {
        self.hnsw.iter().for_each(Hnsw::end_backfill);
    }

    /// The approximate memory of the current vectors, with their part of the graph.
    #[must_use]
    pub fn memory_bytes(&self) -> usize {
        self.store.memory_bytes() + self.hnsw.as_ref().map_or(0, Hnsw::memory_bytes)
    }

    /// The number of vectors that are yet to be added to the graph.
    #[must_use]
    pub fn waiting(&self) -> usize {
        self.hnsw.as_ref().map_or(0, Hnsw::waiting)
    }

    /// Frees the memory in steps.
    pub async fn free(self, budget: &Budget) {
        if let Some(hnsw) = self.hnsw {
            hnsw.free(budget).await;
        }
        self.store.free(budget).await;
    }

    /// The nearest documents and all that tie with the last, with their distances and in any order. `None`
    /// searches all documents.
    pub async fn nearest(
        &self,
        knn: &Knn,
        within: Option<&RoaringBitmap>,
        budget: &Budget,
    ) -> Vec<(u32, f64)> {
        if knn.count == 0 {
            return Vec::new();
        }
        let matching = within.map_or(usize::MAX, |ids| ids.len() as usize).min(self.store.len());
        let filter = async |ids| match within {
            Some(within) => ids & within,
            None => ids,
        };
        match self.approximate(knn, &filter, matching, budget).await {
            Some(found) => found,
            None => self.exact(knn, within, budget).await,
        }
    }

    /// Like [`Self::nearest`], for a filter that is costly to evaluate on all documents. `filter` returns
    /// those of some documents that pass. It gets only a sample and the candidates of the graph. `None` if
    /// the filter is not broad, or the graph cannot answer.
    pub async fn nearest_if_broad(
        &self,
        knn: &Knn,
        filter: &impl AsyncFn(RoaringBitmap) -> RoaringBitmap,
        budget: &Budget,
    ) -> Option<Vec<(u32, f64)>> {
        let documents = self.store.len();
        if knn.count == 0 || !self.graph(knn)?.is_useful(knn, documents) {
            return None;
        }

        let sample = self.store.sample(SAMPLE_DOCUMENTS);
        let sampled = sample.len() as usize;
        let passed = filter(sample).await.len() as usize;
        if passed < SAMPLE_MATCHES_MIN {
            return None;
        }
        self.approximate(knn, filter, documents * passed / sampled, budget).await
    }

    fn graph(&self, knn: &Knn) -> Option<&Hnsw> {
        self.hnsw.as_ref().filter(|_| !knn.is_exact)
    }

    /// Searches the graph. About `matching` documents pass the filter.
    async fn approximate(
        &self,
        knn: &Knn,
        filter: &impl AsyncFn(RoaringBitmap) -> RoaringBitmap,
        matching: usize,
        budget: &Budget,
    ) -> Option<Vec<(u32, f64)>> {
        let candidates = self.graph(knn)?.candidates(knn, filter, matching, self.store.len(), budget).await?;
        let found = self.exact(knn, Some(&candidates), budget).await;

        // The graph does not find the zero vector, whose cosine distance to any vector is 1.
        (self.store.options.metric != Metric::Cosine || found.iter().all(|found| found.1 < 1.0))
            .then_some(found)
    }

    async fn exact(&self, knn: &Knn, within: Option<&RoaringBitmap>, budget: &Budget) -> Vec<(u32, f64)> {
        let mut nearest = Nearest::new(knn.count);
        self.store
            .scan(&knn.distance.vector, within, budget, |id, distance| nearest.offer(id, distance))
            .await;
        nearest.finish()
    }

    /// Exactly the documents whose distance is at most `radius`.
    pub async fn in_range(
        &self,
        query: &Vector,
        radius: f64,
        within: Option<&RoaringBitmap>,
        budget: &Budget,
    ) -> RoaringBitmap {
        let mut found = RoaringBitmap::new();
        self.store.scan(query, within, budget, |id, distance| distance <= radius && found.insert(id)).await;
        found
    }

    /// The distance to the nearest vector of a document.
    #[must_use]
    pub fn distance_to(&self, id: u32, query: &Vector) -> Option<f64> {
        let between = |vector| metric::between(&self.store.options, query.view(), vector);
        self.store.vectors(id).map(between).reduce(f64::min)
    }
}
