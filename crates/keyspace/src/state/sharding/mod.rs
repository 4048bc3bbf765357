//! Slots, shards and their migration.
//!
//! | module | contents |
//! |---|---|
//! | `closed_logs` | the generation of the logs, and their last close |
//! | `migration_inventory` | the keys of a slot migration |
//! | `shard_counts` | the number of keys in each shard |
//! | `shard_filter` | the keys of some shards |
//! | `slot` | hash slots |
//! | `slot_map` | the assignment of slots to shards |
//! | `slot_set` | a set of slots |

pub(crate) mod closed_logs;
pub(crate) mod migration_inventory;
pub(in crate::state) mod shard_counts;
pub(crate) mod shard_filter;
pub(crate) mod slot;
pub(crate) mod slot_map;
pub(crate) mod slot_set;
