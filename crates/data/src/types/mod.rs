//! The types of values: one file each.

pub mod deadlines;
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
