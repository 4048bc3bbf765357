//! Collects the nearest documents. It keeps all that tie with the last, because the caller breaks ties by
//! key.

use std::cmp::Ordering;
use std::collections::BinaryHeap;

#[derive(PartialEq)]
struct Distance(f64);

impl Eq for Distance {}

impl Ord for Distance {
    fn cmp(&self, other: &Self) -> Ordering {
        self.0.total_cmp(&other.0)
    }
}

impl PartialOrd for Distance {
    fn partial_cmp(&self, other: &Self) -> Option<Ordering> {
        Some(self.cmp(other))
    }
}

pub(super) struct Nearest {
    count: usize,
    /// The `count - 1` smallest distances.
    smallest: BinaryHeap<Distance>,
    /// The next distance after those.
    limit: f64,
    /// The documents that were within the limit when they were offered.
    found: Vec<(u32, f64)>,
}

impl Nearest {
    pub(super) fn new(count: usize) -> Self {
        Self { count, smallest: BinaryHeap::new(), limit: f64::INFINITY, found: Vec::new() }
    }

    /// Returns whether the document is among the nearest so far.
    #[inline]
    pub(super) fn offer(&mut self, id: u32, distance: f64) -> bool {
        if distance > self.limit {
            return false;
        }
        self.found.push((id, distance));
        self.smallest.push(Distance(distance));
        if self.smallest.len() == self.count
            && let Some(Distance(limit)) = self.smallest.pop()
        {
            self.limit = limit;
        }
        true
    }

    pub(super) fn finish(mut self) -> Vec<(u32, f64)> {
        self.found.retain(|&(_, distance)| distance <= self.limit);
        self.found
    }
}
