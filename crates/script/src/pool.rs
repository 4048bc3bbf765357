//! A thread-local pool of idle interpreters.
//!
//! An interpreter stays on the thread that created it, because it shares state with its callbacks through
//! `Rc`. Atomic reference counts would dominate the time of a short script. A `Scripts` value may move
//! between threads, and then uses a different interpreter. Scripts cannot observe this, because a run sees
//! nothing of earlier runs.

use std::cell::RefCell;
use std::sync::atomic::AtomicU64;
use std::sync::atomic::Ordering::Relaxed;

use crate::Interpreter;

/// The maximum number of idle interpreters per thread, one per [`InterpreterSlot`]. The one that has been
/// idle longest is evicted.
const WAITING_MAX: usize = 32;

thread_local! {
    /// The idle interpreters of this thread, each with the ID of its slot.
    static WAITING: RefCell<Vec<(u64, Box<Interpreter>)>> = const { RefCell::new(Vec::new()) };
}

/// A slot that holds one idle interpreter on each thread.
#[derive(Debug)]
pub(super) struct InterpreterSlot(u64);

impl Default for InterpreterSlot {
    fn default() -> Self {
        static PLACES: AtomicU64 = AtomicU64::new(0);
        Self(PLACES.fetch_add(1, Relaxed))
    }
}

impl InterpreterSlot {
    /// Takes this thread's interpreter out of the slot.
    pub(super) fn take(&self) -> Option<Box<Interpreter>> {
        // The thread-local is already gone if the thread is exiting.
        WAITING.try_with(|waiting| self.take_from(&mut waiting.borrow_mut())).ok().flatten()
    }

    fn take_from(&self, waiting: &mut Vec<(u64, Box<Interpreter>)>) -> Option<Box<Interpreter>> {
        let place = waiting.iter().position(|(place, _)| *place == self.0)?;
        Some(waiting.remove(place).1)
    }

    /// Stores an interpreter in this thread's slot.
    pub(super) fn put(&self, interpreter: Box<Interpreter>) {
        let gone = WAITING.try_with(|waiting| {
            let waiting = &mut waiting.borrow_mut();
            let before = self.take_from(waiting);
            let oldest = (waiting.len() >= WAITING_MAX).then(|| waiting.remove(0).1);
            waiting.push((self.0, interpreter));
            (before, oldest)
        });
        drop(gone);
    }
}

impl Drop for InterpreterSlot {
    fn drop(&mut self) {
        drop(self.take());
    }
}

#[cfg(test)]
mod tests {
    use quorate_data::level::{NEWEST, behaviour};

    use super::*;

    fn waiting() -> usize {
        WAITING.with_borrow(Vec::len)
    }

    #[test]
    fn each_thread_and_slot_has_its_own_interpreter() {
        let interpreter = || Box::new(Interpreter::new(behaviour(NEWEST)));
        let (one, other) = (InterpreterSlot::default(), InterpreterSlot::default());
        one.put(interpreter());
        assert!(other.take().is_none());
        let one = std::thread::scope(|scope| {
            let there = scope.spawn(move || {
                assert!(one.take().is_none());
                one.put(interpreter());
                assert!(one.take().is_some());
                one
            });
            there.join().expect("the thread does not panic")
        });
        one.put(interpreter());
        assert_eq!(waiting(), 1);
        assert!(one.take().is_some() && one.take().is_none());
        one.put(interpreter());
        drop(one);
        assert_eq!(waiting(), 0);
    }

    #[test]
    fn idle_interpreters_are_bounded() {
        let places: Vec<InterpreterSlot> = (0..=WAITING_MAX).map(|_| InterpreterSlot::default()).collect();
        for place in &places {
            place.put(Box::new(Interpreter::new(behaviour(NEWEST))));
        }
        assert_eq!(waiting(), WAITING_MAX);
        assert!(places[0].take().is_none() && places[WAITING_MAX].take().is_some());
    }
}
