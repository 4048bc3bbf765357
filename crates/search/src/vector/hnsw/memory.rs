//! Counts the memory of all graphs of a node. A graph shrinks only when it is rebuilt, so `maxmemory` counts
//! what the current vectors need and not the rest. Otherwise eviction would see no effect, and go on.

use std::sync::Arc;
use std::sync::atomic::AtomicUsize;
use std::sync::atomic::Ordering::Relaxed;

/// Sums of bytes.
#[derive(Clone, Debug, Default)]
pub(super) struct Memory {
    /// What `usearch` has allocated.
    pub(super) native: Total,
    /// The points that wait.
    pub(super) waiting: Total,
    /// The size of graphs that have exactly the current vectors.
    pub(super) needed: Total,
}

#[derive(Clone, Debug, Default)]
pub(super) struct Total(Arc<AtomicUsize>);

impl Total {
    pub(super) fn get(&self) -> usize {
        self.0.load(Relaxed)
    }

    pub(super) fn share(&self) -> Share {
        Share { total: self.clone(), own: AtomicUsize::new(0) }
    }
}

/// One owner's part of a total, until it is dropped.
#[derive(Debug)]
pub(super) struct Share {
    total: Total,
    own: AtomicUsize,
}

impl Share {
    pub(super) fn set(&self, bytes: usize) {
        self.total.0.fetch_add(bytes.wrapping_sub(self.own.swap(bytes, Relaxed)), Relaxed);
    }
}

impl Drop for Share {
    fn drop(&mut self) {
        self.set(0);
    }
}
