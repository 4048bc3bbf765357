//! Values, and what they are made of. Nothing here knows of keys, commands or time.
//!
//! | module | holds |
//! |---|---|
//! | [`value`] | what a key holds: one of the [`types`] |
//! | [`types`] | strings, lists, sets, hashes, sorted sets and streams: a file each |
//! | [`rules`] | how values are kept, as the settings say |
//! | [`collection`] | what all values of several parts have in common: how a snapshot writes and makes them |
//! | [`members`] | what hashes, sets and sorted sets have in common: members that may have deadlines |
//! | [`packed`], [`small_bytes`], [`tree`] | small collections in one piece of memory, short bytes, and an ordered tree |
//! | [`listpack`], [`rdb`] | values as Redis packs them: nodes of streams, `DUMP` and `RESTORE` |
//! | [`number`], [`glob`], [`random`] | numbers as Redis reads and writes them, its patterns, and random numbers that follow from a seed |
//! | [`varint`] | numbers in few bytes, for whatever is stored |
//! | [`error`] | what a client is told when something cannot be |
//! | [`level`] | what commands mean from which version on |

pub mod collection;
pub mod error;
pub mod glob;
pub mod level;
pub mod listpack;
pub mod members;
pub mod number;
pub mod packed;
pub mod random;
pub mod rdb;
pub mod rules;
pub mod small_bytes;
pub mod tree;
pub mod types;
pub mod value;
pub mod varint;
