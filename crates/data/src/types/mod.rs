//! The data types.
//!
//! - Redis's types: [`string`], [`list`], [`set`], [`hash`], [`sorted_set`], [`stream`] and [`hyperloglog`].
//! - Quorate's own types: [`lock`] and the job [`queue`].
//! - Shared parts: [`hashed`] (large sets and hashes), [`expirations`] (member TTLs) and [`sample`] (random picks).

pub mod expirations;
pub mod hash;
pub mod hashed;
pub mod hyperloglog;
pub mod list;
pub mod lock;
pub mod queue;
pub mod sample;
pub mod set;
pub mod sorted_set;
pub mod stream;
pub mod string;
