//! The data types.
//!
//! - Redis's types: [`string`], [`list`], [`set`], [`hash`], [`sorted_set`], [`stream`] and [`hyperloglog`].
//! - [`json`] documents.
//! - Filters: [`bloom`] and [`cuckoo`], with their common parts in [`filter`], `pages` and `murmur`.
//! - Quorate's own types: [`lock`] and the job [`queue`].
//! - Shared parts: [`hashed`] (large sets and hashes), [`expirations`] (member TTLs) and [`sample`] (random
//!   picks).

pub mod bloom;
pub mod cuckoo;
pub mod expirations;
pub mod filter;
pub mod hash;
pub mod hashed;
pub mod hyperloglog;
pub mod json;
pub mod list;
pub mod lock;
mod murmur;
pub(crate) mod pages;
pub mod queue;
pub mod sample;
pub mod set;
pub mod sorted_set;
pub mod stream;
pub mod string;
