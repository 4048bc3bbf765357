//! Placement policies, as pure functions.
//!
//! - `voters`: which members vote and which lead.
//! - `replicas`: which nodes host which shards.
//! - `room`: whether the nodes have room for a change of layout.

pub(crate) mod replicas;
pub(crate) mod room;
pub(crate) mod voters;
