//! Vector fields, without the rest of an index.

mod exact;
mod filters;
mod graphs;

use std::sync::Arc;

use quorate_data::index_definition::{Definition, FieldKind, VectorOptions};
use quorate_search::query::{Distance, Knn};
use quorate_search::vector::Vector;

fn define(algorithm: &str, attributes: &str) -> (Arc<Definition>, VectorOptions) {
    let line = format!("i SCHEMA v VECTOR {algorithm} {} {attributes}", attributes.split(' ').count());
    let definition = Definition::parse(&Vec::from_iter(line.split(' ').map(str::as_bytes))).unwrap();
    let FieldKind::Vector(options) = definition.fields[0].kind else { unreachable!() };
    (Arc::new(definition), options)
}

fn knn(vector: Vector, count: usize) -> Knn {
    Knn { distance: Distance { field: 0, vector, output: Some(0) }, count, ef_runtime: None, is_exact: false }
}
