//! Descent from the root to an element, by position or by key.

use std::cmp::Ordering;

use super::Child;

/// A search key for a sorted tree without duplicates.
pub trait Seek<E> {
    /// Compares `element` with the key.
    fn order(&self, element: &E) -> Ordering;

    /// A number for interpolation search, such as a hash. It must be non-decreasing along the sequence and
    /// uniformly distributed. Return 0 for all elements to get binary search.
    fn hint(element: &E) -> u64;

    /// The interpolation number of the key.
    fn target_hint(&self) -> u64;
}

/// A strategy for descending from the root to a leaf.
pub(super) trait Descent<E> {
    /// Chooses the child to descend into.
    fn child(&mut self, children: &[Child<E>]) -> usize;

    /// The index within the leaf.
    fn index(&self, elements: &[E]) -> usize;
}

/// Descends to a position, which is relative to the current node.
pub(super) struct ByPosition(pub(super) usize);

impl<E> Descent<E> for ByPosition {
    fn child(&mut self, children: &[Child<E>]) -> usize {
        let (i, before) = super::child_at(children, self.0);
        self.0 -= before;
        i
    }

    fn index(&self, _elements: &[E]) -> usize {
        self.0
    }
}

/// Descends to the element that matches a key, or to its insertion point.
pub(super) struct ByKey<'a, S> {
    seek: &'a S,
    /// Approximate bounds of the interpolation numbers in the current node.
    low: u64,
    high: u64,
}

impl<'a, S> ByKey<'a, S> {
    pub(super) fn new(seek: &'a S) -> Self {
        Self { seek, low: 0, high: u64::MAX }
    }

    /// The number of leading items for which `is_before` is true.
    ///
    /// Interpolation search (Perl, Itai, Avni, CACM 1978) finds uniformly distributed numbers within one or
    /// two cache lines. Binary search would touch a new line at each step.
    fn bound<E, T>(&self, items: &[T], is_before: impl Fn(&T) -> bool) -> usize
    where
        S: Seek<E>,
    {
        let wanted = self.seek.target_hint();
        if wanted == 0 || items.is_empty() {
            return items.partition_point(is_before);
        }
        let step = (self.high.saturating_sub(self.low) / items.len() as u64).max(1);
        let guess = wanted.saturating_sub(self.low) / step;
        let mut i = usize::try_from(guess).map_or(items.len(), |guess| guess.min(items.len()));
        while i < items.len() && is_before(&items[i]) {
            i += 1;
        }
        while i > 0 && !is_before(&items[i - 1]) {
            i -= 1;
        }
        i
    }
}

impl<E, S: Seek<E>> Descent<E> for ByKey<'_, S> {
    fn child(&mut self, children: &[Child<E>]) -> usize {
        let behind = self.bound(children, |child| self.seek.order(&child.first) != Ordering::Greater);
        let i = behind.saturating_sub(1);
        self.low = S::hint(&children[i].first);
        self.high = children.get(i + 1).map_or(self.high, |next| S::hint(&next.first));
        i
    }

    fn index(&self, elements: &[E]) -> usize {
        self.bound(elements, |element| self.seek.order(element) == Ordering::Less)
    }
}
