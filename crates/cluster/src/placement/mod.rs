//! Placement policies, as pure functions.
//!
//! - `voters`: which members vote and which lead.
//! - `replicas`: which nodes host which shards.

pub(crate) mod replicas;
pub(crate) mod voters;
