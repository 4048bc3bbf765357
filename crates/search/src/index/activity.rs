//! What the updates of an index are doing. The work on a batch owns the contents, so the node watches and
//! stops it through this.

use std::cell::{Cell, RefCell};

use quorate_data::small_bytes::SmallBytes;

use crate::CommandError;

/// The most documents that wait to be reported.
const REPORTS_MAX: usize = 16;

/// A document that a limit or a panic has kept out of an index.
#[derive(Clone, Debug)]
pub struct LeftOut {
    /// Its key.
    pub key: Vec<u8>,
    /// The reason.
    pub error: CommandError,
}

/// Shared by the contents and the queue of an index.
#[derive(Default)]
pub(crate) struct Activity {
    /// The estimated memory of the contents, including a document that is partly indexed.
    stored_bytes: Cell<usize>,
    /// The memory of the values that were read from the current document.
    pub(super) held_bytes: Cell<usize>,
    /// The key whose update has begun and not ended.
    pub(crate) current_key: Cell<Option<SmallBytes>>,
    /// No query will read the contents again, so the current batch may end anywhere.
    pub(crate) is_abandoned: Cell<bool>,
    left_out: RefCell<Vec<LeftOut>>,
}

impl Activity {
    pub(crate) fn memory_bytes(&self) -> usize {
        self.stored_bytes.get() + self.held_bytes.get()
    }

    /// Counts the new size of a part of the contents. `counted_bytes` is its last size.
    pub(super) fn resize(&self, counted_bytes: &mut usize, bytes: usize) {
        let old_bytes = std::mem::replace(counted_bytes, bytes);
        self.stored_bytes.update(|stored| (stored + bytes).saturating_sub(old_bytes));
    }

    pub(super) fn report(&self, key: &[u8], error: &CommandError) {
        let mut left_out = self.left_out.borrow_mut();
        if left_out.len() < REPORTS_MAX {
            left_out.push(LeftOut { key: key.to_vec(), error: error.clone() });
        }
    }

    pub(crate) fn take_left_out(&self) -> Vec<LeftOut> {
        self.left_out.take()
    }
}
