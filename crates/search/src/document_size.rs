//! The size of a document in an index, and its limit.
//!
//! The size bounds the memory and the time that the document takes. It is the sum over all fields of the
//! bytes of their values, the steps of their JSON paths, and a fixed amount for each entry. It depends only
//! on the definition and the contents, so all nodes get the same.

use std::cell::Cell;

use crate::{CommandError, Result};

/// The default of `search-document-max`.
const BYTES_MAX_DEFAULT: usize = 128 << 20;
/// The size of a tag, of a distinct word and of its stem, without their bytes.
pub(crate) const TERM_BYTES: usize = 64;
/// The size of a number or a point.
pub(crate) const NUMBER_BYTES: usize = 24;

/// The limit of one index.
pub(crate) struct SizeLimit {
    bytes_max: Cell<usize>,
    /// The largest size on which a decision was based.
    largest_bytes: Cell<usize>,
}

impl Default for SizeLimit {
    fn default() -> Self {
        Self { bytes_max: Cell::new(BYTES_MAX_DEFAULT), largest_bytes: Cell::new(0) }
    }
}

impl SizeLimit {
    /// Sets the limit. Returns false, and changes nothing, if an earlier decision might have been different.
    pub(crate) fn change(&self, bytes_max: usize) -> bool {
        let old = self.bytes_max.get();
        let is_neutral = bytes_max == old || self.largest_bytes.get() <= bytes_max.min(old);
        if is_neutral {
            self.bytes_max.set(bytes_max);
        }
        is_neutral
    }
}

/// The size of the parts of a document that were read so far. The default has no limit.
#[derive(Default)]
pub(crate) struct DocumentSize<'a> {
    bytes: usize,
    limit: Option<&'a SizeLimit>,
}

impl<'a> DocumentSize<'a> {
    pub(crate) fn within(limit: &'a SizeLimit) -> Self {
        Self { bytes: 0, limit: Some(limit) }
    }

    /// Whether this many more bytes would be within the limit.
    pub(crate) fn has_room(&self, bytes: usize) -> bool {
        self.limit.is_none_or(|limit| self.bytes.saturating_add(bytes) <= limit.bytes_max.get())
    }

    /// Adds a part, and fails beyond the limit. The caller allocates the part only afterwards.
    #[inline]
    pub(crate) fn add(&mut self, bytes: usize) -> Result {
        let Some(limit) = self.limit else { return Ok(()) };
        self.bytes = self.bytes.saturating_add(bytes);
        limit.largest_bytes.update(|largest| largest.max(self.bytes));

        if self.has_room(0) { Ok(()) } else { Err(too_large(limit.bytes_max.get())) }
    }
}

#[cold]
fn too_large(bytes_max: usize) -> CommandError {
    CommandError::new(format!(
        "ERR the document is too large for this index: it needs more than search-document-max, which is \
         {bytes_max} bytes"
    ))
}
