//! The size of a value, and the difference between versions of it.

use crate::footprint::{Footprint, Reference, Visitor};

/// A number of bytes, and what it cost to count or to free them.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Count {
    /// In the allocator's block sizes.
    pub bytes: usize,
    /// The number of visited elements and allocations. A count whose work exceeds its limit may be
    /// incomplete.
    pub work: usize,
}

impl std::ops::AddAssign for Count {
    fn add_assign(&mut self, other: Self) {
        (self.bytes, self.work) = (self.bytes + other.bytes, self.work + other.work);
    }
}

/// The result of [`difference`].
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Difference {
    /// The bytes that only the old versions have.
    pub released: usize,
    /// The bytes that only the new version has.
    pub added: usize,
    /// See [`Count::work`].
    pub work: usize,
}

impl<'a> Visitor<'a> {
    fn of<T: Footprint>(values: impl IntoIterator<Item = &'a T>) -> Self {
        let mut visitor = Self::default();
        values.into_iter().for_each(|value| value.visit(&mut visitor));
        visitor
    }

    /// Follows the references that `follows` accepts, depth first.
    fn descend(&mut self, work_max: usize, mut follows: impl FnMut(&Reference<'_>) -> bool) -> Count {
        while self.work <= work_max
            && let Some(reference) = self.references.pop()
        {
            if follows(&reference) {
                self.open(reference);
            }
        }
        Count { bytes: self.bytes, work: self.work }
    }

    fn take_rank(&mut self, rank: u16) -> Vec<Reference<'a>> {
        match self.references.iter().all(|reference| reference.rank == rank) {
            true => std::mem::take(&mut self.references),
            false => self.references.extract_if(.., |reference| reference.rank == rank).collect(),
        }
    }

    /// Opens each of `own` that is not in `other`, once. Both are sorted by address.
    fn open_unshared(&mut self, own: &[Reference<'a>], other: &[Reference<'a>], work_max: usize) {
        let mut other = other.iter().map(|reference| reference.address).peekable();
        for same in own.chunk_by(|a, b| a.address == b.address) {
            while other.next_if(|address| *address < same[0].address).is_some() {}
            if other.peek() != Some(&same[0].address) && self.work <= work_max {
                self.open(same[0]);
            }
        }
    }
}

/// The heap bytes that a clone of the value copies.
pub fn owned_bytes(value: &impl Footprint) -> usize {
    Visitor::of([value]).bytes
}

/// Whether a clone of the value shares memory with it.
pub fn has_references(value: &impl Footprint) -> bool {
    !Visitor::of([value]).references.is_empty()
}

/// All heap bytes of a value, shared or not.
pub fn size(value: &impl Footprint, work_max: usize) -> Count {
    Visitor::of([value]).descend(work_max, |_| true)
}

/// Like [`size`], without the subtrees that other values share. Single elements always count, because a value
/// may have several references to one. Also returns whether there is a shared subtree.
pub fn unshared_size(value: &impl Footprint, work_max: usize) -> (Count, bool) {
    let mut has_shared = false;
    let size = Visitor::of([value]).descend(work_max, |reference| {
        let is_shared = reference.is_node && !reference.target.is_unique();
        has_shared |= is_shared;
        !is_shared
    });
    (size, has_shared)
}

/// Compares old versions of a value with the new one. Shared subtrees are skipped, so the work follows the
/// size of the change.
pub fn difference<T: Footprint>(olds: &[&T], new: Option<&T>, work_max: usize) -> Difference {
    let (mut old, mut new) = (Visitor::of(olds.iter().copied()), Visitor::of(new));
    while old.work + new.work <= work_max
        && let Some(rank) = old.references.iter().chain(&new.references).map(|reference| reference.rank).min()
    {
        if old.references.is_empty() || new.references.is_empty() && olds.len() == 1 {
            old.descend(work_max, |_| true);
            new.descend(work_max, |_| true);
            break;
        }
        let (mut of_old, mut of_new) = (old.take_rank(rank), new.take_rank(rank));
        if olds.len() == 1 {
            strip_common_ends(&mut of_old, &mut of_new);
        }
        of_old.sort_unstable_by_key(|reference| reference.address);
        of_new.sort_unstable_by_key(|reference| reference.address);
        old.open_unshared(&of_old, &of_new, work_max);
        new.open_unshared(&of_new, &of_old, work_max);
    }
    Difference { released: old.bytes, added: new.bytes, work: old.work + new.work }
}

/// A copied node has most of its references at their old places. They need no sorting.
fn strip_common_ends(a: &mut Vec<Reference<'_>>, b: &mut Vec<Reference<'_>>) {
    let is_same = |(a, b): &(&Reference<'_>, &Reference<'_>)| a.address == b.address;
    let prefix = a.iter().zip(&*b).take_while(is_same).count();
    let suffix = a[prefix..].iter().rev().zip(b[prefix..].iter().rev()).take_while(is_same).count();
    a.truncate(a.len() - suffix);
    b.truncate(b.len() - suffix);
    a.drain(..prefix);
    b.drain(..prefix);
}
