//! The tests of indexes and queries.

mod aggregation;
mod equality;
mod indexing;
mod limits;
mod model;
mod positions;
mod queries;
mod replies;
mod support;
mod vectors;
