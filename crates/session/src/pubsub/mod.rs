//! Pub/Sub and client-side caching for the clients of this node.
//!
//! - `channels`: subscriptions and message delivery.
//! - `tracking`: the tracking table and invalidations.
//! - `events`: routes the events of applied entries to both.
//! - `quota`: the memory limit on subscriptions, watched keys and tracking prefixes.

pub(crate) mod channels;
pub(crate) mod events;
pub(crate) mod quota;
pub(crate) mod tracking;
