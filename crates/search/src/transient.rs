//! Counts the memory that queries hold on a node. Eviction cannot free it, so it does not count towards
//! `maxmemory`.

use std::cell::Cell;
use std::rc::Rc;

use quorate_memory::allocated_bytes;

/// The sum of all [`Held`] bytes. Clones share it.
#[derive(Clone, Debug, Default)]
pub struct TransientMemory {
    total: Rc<Cell<usize>>,
    thread_bytes: Option<fn() -> i64>,
}

impl TransientMemory {
    /// `thread_bytes` returns what the calling thread has allocated, minus what it has freed.
    #[must_use]
    pub fn new(thread_bytes: fn() -> i64) -> Self {
        Self { total: Rc::default(), thread_bytes: Some(thread_bytes) }
    }

    /// The sum.
    #[must_use]
    pub fn bytes(&self) -> usize {
        self.total.get()
    }

    /// Counts an allocation of this size.
    #[must_use]
    pub fn hold(&self, size: usize) -> Held {
        let held = Held { memory: self.clone(), bytes: Cell::new(0) };
        held.set(if size == 0 { 0 } else { allocated_bytes(size) });
        held
    }
}

/// One owner's part of the [`TransientMemory`], until it is dropped.
#[derive(Debug)]
pub struct Held {
    memory: TransientMemory,
    bytes: Cell<usize>,
}

impl Held {
    /// Its size.
    #[must_use]
    pub fn bytes(&self) -> usize {
        self.bytes.get()
    }

    /// Replaces its size.
    pub fn set(&self, bytes: usize) {
        self.memory.total.update(|total| total + bytes - self.bytes.replace(bytes));
    }

    /// Adds what `run` allocates and subtracts what it frees, except for the memory of other owners.
    pub fn measure<T>(&self, run: impl FnOnce() -> T) -> T {
        let Some(thread_bytes) = self.memory.thread_bytes else { return run() };
        let unowned = || thread_bytes().wrapping_sub(self.memory.bytes() as i64);
        let (before, result) = (unowned(), run());
        self.set(self.bytes().saturating_add_signed(unowned().wrapping_sub(before) as isize));
        result
    }
}

impl Drop for Held {
    fn drop(&mut self) {
        self.set(0);
    }
}
