//! The memory usage that simulated processes report.

use std::cell::{Cell, RefCell};
use std::collections::BTreeMap;

use crate::node::{NodeId, current_node};

thread_local! {
    /// The bytes that count towards `maxmemory`, for every process of this thread's world.
    static COUNTED: Cell<fn() -> u64> = const { Cell::new(nothing) };
    /// The bytes per machine that do not count, such as the log cache, as of the last invariant check.
    static UNCOUNTED: RefCell<BTreeMap<NodeId, u64>> = const { RefCell::new(BTreeMap::new()) };
}

fn nothing() -> u64 {
    0
}

/// Resets the accounting for a new world.
pub(crate) fn begin(counted: Option<fn() -> u64>) {
    COUNTED.set(counted.unwrap_or(nothing));
    UNCOUNTED.with_borrow_mut(BTreeMap::clear);
}

/// Records the bytes on a machine that do not count towards `maxmemory`.
pub(crate) fn note_uncounted(machine: NodeId, bytes: u64) {
    UNCOUNTED.with_borrow_mut(|all| all.insert(machine, bytes));
}

/// The memory usage of the running process.
pub(crate) fn in_use() -> u64 {
    let beside = current_node().and_then(|machine| UNCOUNTED.with_borrow(|all| all.get(&machine).copied()));
    COUNTED.get()() + beside.unwrap_or(0)
}
