//! The rows of aggregations that have failed or were cancelled. Freeing millions of them at once would stall
//! the executor (R20).

use std::cell::RefCell;
use std::rc::Rc;

use crate::Held;
use crate::budget::STEP_UNITS;

/// Each item frees a small part, and is the cost of that.
pub(super) type Parts = Box<dyn Iterator<Item = usize>>;

/// A shared list of what remains to be freed.
#[derive(Clone, Default)]
pub(crate) struct Garbage(Rc<RefCell<Vec<Parts>>>);

impl Garbage {
    /// Frees a small amount immediately.
    pub(super) fn push(&self, mut parts: Parts) {
        if free_some(&mut parts) {
            self.0.borrow_mut().push(parts);
        }
    }

    /// Keeps the count of a query's memory until the current garbage is freed.
    pub(crate) fn keep(&self, held: Rc<Held>) {
        let mut list = self.0.borrow_mut();
        if !list.is_empty() {
            list.insert(0, Box::new(std::iter::once(held).map(|_| 0)));
        }
    }

    /// Does one step of freeing. Returns false if there was nothing to free.
    pub(crate) fn step(&self) -> bool {
        let parts = self.0.borrow_mut().pop();
        parts.map(|parts| self.push(parts)).is_some()
    }
}

/// Returns whether more may remain.
fn free_some(parts: &mut Parts) -> bool {
    let mut spent = 0;
    parts.any(|units| {
        spent += units;
        spent >= STEP_UNITS
    })
}
