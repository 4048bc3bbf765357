//! Counters of commands and bytes.

use std::cell::Cell;

/// The traffic of one connection, or the sum over several.
#[derive(Clone, Default)]
pub(crate) struct Traffic {
    pub(crate) commands: Cell<u64>,
    /// The number of error replies.
    pub(crate) errors: Cell<u64>,
    pub(crate) bytes_in: Cell<u64>,
    pub(crate) bytes_out: Cell<u64>,
}

impl Traffic {
    pub(crate) fn add(&self, other: &Self) {
        self.commands.update(|n| n + other.commands.get());
        self.errors.update(|n| n + other.errors.get());
        self.bytes_in.update(|n| n + other.bytes_in.get());
        self.bytes_out.update(|n| n + other.bytes_out.get());
    }
}
