//! The parameters of a graph, and the points that it stores in place of vectors.

use xxhash_rust::xxh3::xxh3_64;

use quorate_data::index_definition::{Definition, ElementType, Field, FieldKind, Metric, VectorOptions};

use crate::vector::metric::{View, convert};

/// Increase this when points or labels change, so that old cache files are not found.
const FORMAT: u32 = 1;
/// `usearch` is compiled for finite numbers only. With this limit, no distance overflows.
const COORDINATE_MAX: f64 = 1e15;
/// The widest search.
pub(super) const EF_MAX: usize = 4096;
/// A search of a graph cannot pause. This limit on the coordinates that it reads keeps it to about 10 ms.
const COORDINATES_MAX: usize = 24 << 20;
/// The cost of reaching a node, in coordinates.
const VISIT_COORDINATES: usize = 256;

/// The hash of a point. A collision only hides a vector from approximate search.
pub(super) type Label = u64;
/// A vector in single precision. For the cosine metric its length is 1, so that Euclidean distances have the
/// same order.
pub(super) type Point = Box<[f32]>;

/// The approximate memory of a node: its point, its 2 M links, and the rest.
pub(in crate::vector) fn node_bytes(dimensions: usize, m: usize) -> usize {
    dimensions * size_of::<f32>() + 2 * m * size_of::<u32>() + 128
}

#[derive(Clone, Copy, Debug)]
pub(super) struct Shape {
    /// The hash of the field's identity and of the values below.
    pub(super) id: u64,
    element: ElementType,
    pub(super) dimensions: usize,
    pub(super) metric: Metric,
    pub(super) m: usize,
    pub(super) ef_construction: usize,
}

impl Shape {
    /// `None` if the field has no graph, or if every search of it would take too long.
    pub(super) fn of(db: usize, definition: &Definition, field: &Field) -> Option<Self> {
        let FieldKind::Vector(VectorOptions { element, dimensions, metric, hnsw: Some(hnsw) }) = field.kind
        else {
            return None;
        };
        let (m, ef_construction) = (hnsw.m, hnsw.ef_construction.max(hnsw.m));
        let names = (xxh3_64(&definition.name), xxh3_64(&field.name));
        let identity = (FORMAT, db, names, element, dimensions, metric, m, ef_construction);
        let id = xxh3_64(format!("{identity:?}").as_bytes());
        // A search may wait while an insertion compares the 2 M neighbors of a node with each other.
        Some(Self { id, element, dimensions, metric, m, ef_construction })
            .filter(|shape| 2 * m <= shape.ef_max())
    }

    /// About how many coordinates a search of this width reads.
    pub(super) fn coordinates(&self, ef: usize) -> usize {
        ef * self.m * (self.dimensions + VISIT_COORDINATES)
    }

    /// The widest search that is quick enough.
    pub(super) fn ef_max(&self) -> usize {
        (COORDINATES_MAX / self.coordinates(1)).min(EF_MAX)
    }

    pub(super) fn point_bytes(&self) -> usize {
        self.dimensions * size_of::<f32>()
    }

    pub(super) fn node_bytes(&self) -> usize {
        node_bytes(self.dimensions, self.m)
    }

    pub(super) fn point(&self, vector: View<'_>) -> (Label, Point) {
        let scale = if self.metric == Metric::Cosine { vector.squared_norm.sqrt().recip() } else { 1.0 };
        let point = if scale.is_normal() {
            convert(self.element, vector.bytes, |x| (x * scale).clamp(-COORDINATE_MAX, COORDINATE_MAX) as f32)
        } else {
            // At the origin, a zero vector would be the nearest neighbor of most points, and displace their
            // other links.
            vec![COORDINATE_MAX as f32; self.dimensions].into()
        };
        let bytes = Vec::from_iter(point.iter().map(|x| x.to_le_bytes()));
        // `usearch` reserves the highest label.
        (xxh3_64(bytes.as_flattened()) >> 1, point)
    }
}
