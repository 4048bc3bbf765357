//! Redis data types and their encodings. This crate knows nothing of keys, commands or clocks.
//!
//! | module | contents |
//! |---|---|
//! | [`value`], [`size`] | the value of a key, and its size for the charges of commands |
//! | [`types`] | strings, lists, sets, hashes, sorted sets, streams, HyperLogLogs, JSON documents, filters, locks and job queues |
//! | [`index_definition`] | the definition of a search index |
//! | [`encodings`] | the settings that select an encoding |
//! | [`collection`] | snapshot serialization of aggregate values |
//! | [`member_ttl`] | TTLs of hash fields and of set and sorted set members |
//! | [`packed`], [`small_bytes`], [`tree`] | containers: packed strings, inline byte strings, and a copy-on-write B+tree |
//! | [`listpack`], [`rdb`] | Redis's formats, for stream nodes, `DUMP`, `RESTORE` and RDB files |
//! | [`number`], [`glob`], [`random`] | Redis-compatible number parsing and formatting, glob patterns, and a deterministic random generator |
//! | [`varint`] | variable-length integers for stored formats |
//! | [`cpu`] | vector instructions that depend on the CPU |
//! | [`error`] | error replies |
//! | [`level`] | the cluster version and its feature flags |

pub mod collection;
pub mod cpu;
pub mod encodings;
pub mod error;
pub mod glob;
pub mod index_definition;
pub mod level;
pub mod listpack;
pub mod member_ttl;
pub mod number;
pub mod packed;
pub mod random;
pub mod rdb;
pub mod size;
pub mod small_bytes;
pub mod tree;
pub mod types;
pub mod value;
pub mod varint;
