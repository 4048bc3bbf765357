//! Frees values in slices, and counts the bytes that really become free.

use std::fmt;

use crate::count::Count;
use crate::footprint::{Footprint, Handle, Visitor};

/// The allocations of dropped values that are not freed yet.
#[derive(Default)]
pub struct Reclaimer(Vec<Handle>);

impl Reclaimer {
    /// Whether nothing is left to free.
    #[must_use]
    pub fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    /// Frees what a value owns, and queues its references.
    pub fn push(&mut self, value: impl Footprint) -> Count {
        self.queue(|visitor| value.visit(visitor))
    }

    /// Takes over the allocations of another reclaimer.
    pub fn append(&mut self, mut other: Self) {
        self.0.append(&mut other.0);
    }

    /// Frees allocations until the work reaches `work_max`. A subtree that another value shares takes one
    /// step.
    pub fn free(&mut self, work_max: usize) -> Count {
        let mut freed = Count::default();
        while freed.work < work_max
            && let Some(handle) = self.0.pop()
        {
            match handle.target().is_unique() {
                true => freed += self.queue(|visitor| handle.target().open(visitor)),
                false => freed.work += 1,
            }
        }
        freed
    }

    fn queue<'a>(&mut self, visit: impl FnOnce(&mut Visitor<'a>)) -> Count {
        let mut visitor = Visitor { lists_aliases: true, ..Visitor::default() };
        visit(&mut visitor);
        self.0.extend(visitor.references.iter().map(|reference| reference.target.handle()));
        Count { bytes: visitor.bytes, work: visitor.work }
    }
}

impl fmt::Debug for Reclaimer {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "Reclaimer({} references)", self.0.len())
    }
}
