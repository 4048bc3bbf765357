//! The memory limit of one query. Sizes depend only on contents, so nodes with the same limit refuse the same
//! queries.

use std::cell::Cell;

use quorate_data::error::CommandError;

use crate::Result;

/// Counts the bytes of the reply and of the rows that a query keeps.
pub(crate) struct Memory {
    bytes: Cell<usize>,
    bytes_max: usize,
}

impl Memory {
    pub(crate) fn new(bytes_max: usize) -> Self {
        Self { bytes: Cell::new(0), bytes_max }
    }

    /// Fails unless there is room for this many more bytes.
    pub(crate) fn check(&self, bytes: usize) -> Result {
        if bytes <= self.bytes_max - self.bytes.get() {
            return Ok(());
        }
        Err(CommandError::new(format!(
            "ERR the results of this query need more than {} bytes: select fewer rows or fields",
            self.bytes_max
        )))
    }

    pub(crate) fn reserve(&self, bytes: usize) -> Result {
        self.check(bytes).map(|()| self.bytes.update(|used| used + bytes))
    }

    pub(crate) fn release(&self, bytes: usize) {
        self.bytes.update(|used| used - bytes);
    }
}
