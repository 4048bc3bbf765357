//! The tests of indexes and queries.

mod aggregation;
mod indexing;
mod limits;
mod model;
mod queries;
mod replies;
mod support;
mod vectors;
