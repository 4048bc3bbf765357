//! The stored results of one ONCE session.

use std::collections::VecDeque;

use super::OnceResult;

/// Results by sequence number. Most sessions have few, so this is a sorted array: a B-tree would allocate a
/// whole node for the first.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(super) struct Window(VecDeque<(u64, OnceResult)>);

impl Window {
    pub(super) fn len(&self) -> usize {
        self.0.len()
    }

    fn position(&self, n: u64) -> Result<usize, usize> {
        self.0.binary_search_by_key(&n, |(other, _)| *other)
    }

    pub(super) fn get(&self, n: u64) -> Option<&OnceResult> {
        Some(&self.0[self.position(n).ok()?].1)
    }

    pub(super) fn contains(&self, n: u64) -> bool {
        self.position(n).is_ok()
    }

    /// The lowest number.
    pub(super) fn oldest(&self) -> Option<u64> {
        self.0.front().map(|(n, _)| *n)
    }

    /// The results in the order of their numbers.
    pub(super) fn iter(&self) -> impl DoubleEndedIterator<Item = (&u64, &OnceResult)> {
        self.0.iter().map(|(n, result)| (n, result))
    }

    /// Adds the result of a number that has none.
    pub(super) fn insert(&mut self, n: u64, result: OnceResult) {
        let position = self.position(n).expect_err("a number has one result");
        // Doubling would leave up to half of the array unused.
        if self.0.len() == self.0.capacity() {
            self.0.reserve_exact(1 + self.0.len() / 4);
        }
        self.0.insert(position, (n, result));
    }

    pub(super) fn remove(&mut self, n: u64) -> Option<OnceResult> {
        let (_, result) = self.0.remove(self.position(n).ok()?)?;
        // A client that skips numbers empties the window.
        if self.0.capacity() > 2 * (self.0.len() + 1) {
            self.0.shrink_to_fit();
        }
        Some(result)
    }
}
