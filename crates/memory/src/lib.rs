//! Counts and frees the memory of copy-on-write data structures (R202).
//!
//! The results depend on the memory layout, so they are local to a node. No result of apply may depend on
//! them.
//!
//! | module | contents |
//! |---|---|
//! | `footprint` | how a type lists its allocations |
//! | `count` | the size of a value, and the difference between two versions of it |
//! | `reclaimer` | freeing in slices, with a count of the freed bytes |
//! | `mover` | defragmentation in slices |
//! | `prefetch` | the CPU's prefetch instruction |
//! | `size_class` | the allocator's block sizes |

mod count;
mod footprint;
mod mover;
mod prefetch;
mod reclaimer;
mod size_class;

pub use count::{Count, Difference, difference, has_references, owned_bytes, size, unshared_size};
pub use footprint::{Footprint, Visitor};
pub use mover::{IsSparse, Mover};
pub use prefetch::prefetch;
pub use reclaimer::Reclaimer;
pub use size_class::allocated_bytes;
