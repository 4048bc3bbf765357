//! The list type.
//!
//! A short list is packed into one allocation. A list that outgrows it is split into chunks and never
//! converts back. The representation and the chunk boundaries depend on the history of the list, and clients
//! cannot observe them (R11).
//!
//! `long` and `chunk` define the chunked representation, `edit` changes it in the middle, and `range`
//! iterates.

mod chunk;
mod edit;
mod long;
mod range;

use std::fmt;

use quorate_memory::{Footprint, Mover, Visitor};

use long::Long;
pub use range::Range;
use range::Repr as RangeRepr;

use crate::{listpack::Text, number::parse_i64, packed::Packed};

/// The maximum number of elements of a short list. It bounds the cost of a lookup.
const SHORT_ELEMENTS_MAX: usize = 64;

/// The approximate maximum size of a short list. It bounds the bytes that a change moves, or copies after a
/// snapshot.
const SHORT_BYTES_MAX: usize = 512;

const LAYOUT_LISTPACK: u8 = 0;
const LAYOUT_QUICKLIST: u8 = 1;

/// One of the two ends of a list.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum End {
    /// The head: LPUSH, LPOP.
    Front,
    /// The tail: RPUSH, RPOP.
    Back,
}

/// A list value. It occupies 16 bytes, so a short list needs only the allocation for its elements.
#[derive(Clone, Default)]
pub struct List(Repr);

#[derive(Clone)]
enum Repr {
    /// `OBJECT ENCODING` always reports `listpack`.
    Short(Packed),
    Long(Box<Long>),
}

impl Default for Repr {
    fn default() -> Self {
        Self::Short(Packed::new())
    }
}

/// The parsed `list-max-listpack-size`: the size above which `OBJECT ENCODING` reports `quicklist`.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct ListpackLimit {
    bytes: usize,
    elements: usize,
    parameter: i64,
}

impl ListpackLimit {
    /// Parses the parameter. A positive number limits the element count, and the size to 8 KiB. -1 to -5
    /// limit the size to 4, 8, 16, 32 or 64 KiB.
    #[must_use]
    pub const fn new(list_max_listpack_size: i64) -> Self {
        let (bytes, elements) = match list_max_listpack_size {
            0 => (8 << 10, 1),
            1.. => (8 << 10, list_max_listpack_size as usize),
            -4..=-1 => ((2 << 10) << -list_max_listpack_size, usize::MAX),
            _ => (64 << 10, usize::MAX),
        };
        Self { bytes, elements, parameter: list_max_listpack_size }
    }

    /// The parameter as it was given.
    pub const fn parameter(self) -> i64 {
        self.parameter
    }
}

impl Default for ListpackLimit {
    /// Redis's default of -2: 8 KiB.
    fn default() -> Self {
        Self::new(-2)
    }
}

impl List {
    /// An empty list.
    #[must_use]
    pub fn new() -> Self {
        Self::default()
    }

    /// Number of elements.
    #[must_use]
    pub fn len(&self) -> usize {
        match &self.0 {
            Repr::Short(packed) => packed.len(),
            Repr::Long(long) => long.len,
        }
    }

    /// Whether the list has no elements.
    #[must_use]
    pub fn is_empty(&self) -> bool {
        self.len() == 0
    }

    /// Adds an element at an end.
    pub fn push(&mut self, end: End, element: &[u8]) {
        match (self.short_with_room(element), end) {
            (Some(packed), End::Front) => packed.insert(0, &[element]),
            (Some(packed), End::Back) => packed.push(element),
            (None, _) => self.long_mut().push(end, element),
        }
    }

    /// Appends elements. An empty list is built in one step if the result is short.
    pub(crate) fn extend(&mut self, elements: &[Text<'_>]) {
        let short = (self.is_empty() && elements.len() <= SHORT_ELEMENTS_MAX).then(|| Packed::of(elements));
        match (&mut self.0, short.filter(|packed| packed.memory_bytes() <= SHORT_BYTES_MAX)) {
            (Repr::Short(empty), Some(packed)) => *empty = packed,
            _ => elements.iter().for_each(|element| self.push_back(element)),
        }
    }

    /// Appends an element.
    pub fn push_back(&mut self, element: &[u8]) {
        self.push(End::Back, element);
    }

    /// The element at an end.
    #[must_use]
    pub fn peek(&self, end: End) -> Option<&[u8]> {
        match (&self.0, end) {
            (Repr::Short(packed), End::Front) => packed.iter().next(),
            (Repr::Short(packed), End::Back) => packed.iter().next_back(),
            (Repr::Long(long), _) => long.peek(end),
        }
    }

    /// Removes the element at an end. Returns false if the list is empty.
    pub fn remove(&mut self, end: End) -> bool {
        match &mut self.0 {
            Repr::Short(packed) => {
                let Some(last) = packed.len().checked_sub(1) else { return false };
                packed.remove(if end == End::Front { 0 } else { last }, 1);
                true
            }
            Repr::Long(long) => long.remove(end),
        }
    }

    /// The element at `index`, counted from 0.
    #[must_use]
    pub fn get(&self, index: usize) -> Option<&[u8]> {
        match &self.0 {
            Repr::Short(packed) => packed.iter().nth(index),
            Repr::Long(long) => long.get(index),
        }
    }

    /// A double-ended iterator over up to `count` elements starting at index `start`.
    #[must_use]
    pub fn range(&self, start: usize, count: usize) -> Range<'_> {
        Range(match &self.0 {
            Repr::Short(packed) => RangeRepr::Short(packed.range(start, count)),
            Repr::Long(long) => RangeRepr::Long(long.range(start, count)),
        })
    }

    /// Elements from `start` on, first to last.
    #[must_use]
    pub fn iter_from(&self, start: usize) -> Range<'_> {
        self.range(start, usize::MAX)
    }

    /// Replaces the element at `index`. Returns false if the index is out of range.
    pub fn set(&mut self, index: usize, element: &[u8]) -> bool {
        if index >= self.len() {
            return false;
        }
        match self.short_with_room(element) {
            Some(packed) => packed.replace(index, element),
            None => self.long_mut().set(index, element),
        }
        true
    }

    /// Inserts an element before `index`, or at the end if the index is out of range.
    pub fn insert(&mut self, index: usize, element: &[u8]) {
        let index = index.min(self.len());
        match self.short_with_room(element) {
            Some(packed) => packed.insert(index, &[element]),
            None => self.long_mut().insert(index, element),
        }
    }

    /// Trims the list to the `count` elements starting at `start`.
    pub fn trim(&mut self, start: usize, count: usize) {
        match &mut self.0 {
            Repr::Short(packed) => {
                let start = start.min(packed.len());
                let end = start + count.min(packed.len() - start);
                packed.remove(end, packed.len() - end);
                packed.remove(0, start);
            }
            Repr::Long(long) => long.trim(start, count),
        }
    }

    /// Removes the elements at these ascending indices. All of them must equal `element`.
    pub fn remove_equal(&mut self, element: &[u8], indices: &[usize]) {
        match &mut self.0 {
            Repr::Short(packed) => indices.iter().rev().for_each(|&index| packed.remove(index, 1)),
            Repr::Long(long) => long.remove_equal(element, indices),
        }
    }

    /// Chooses the encoding before `elements` are added.
    ///
    /// As in Redis, the decision uses their raw length, not their encoded length. Many small elements can
    /// therefore exceed the limit until the next push.
    pub fn encode_for_growth(&mut self, limit: ListpackLimit, elements: &[&[u8]]) {
        let bytes = self.listpack_total_bytes() + elements.iter().map(|element| element.len()).sum::<usize>();
        if bytes > limit.bytes || self.len() + elements.len() > limit.elements {
            self.mark_as_quicklist();
        }
    }

    /// Chooses the encoding after elements were removed. A quicklist becomes a listpack again only at half of
    /// the limit or less.
    pub fn encode_after_shrinking(&mut self, limit: ListpackLimit) {
        if self.shrinks(limit) {
            self.long_mut().quicklist = false;
        }
    }

    /// Whether [`List::encode_after_shrinking`] would change the encoding.
    #[must_use]
    pub fn shrinks(&self, limit: ListpackLimit) -> bool {
        let fits = self.listpack_total_bytes() <= limit.bytes / 2 && self.len() <= limit.elements / 2;
        self.is_quicklist() && fits
    }

    fn listpack_total_bytes(&self) -> usize {
        /// The total length, the count, and the end marker.
        const HEADER_AND_END_BYTES: usize = 7;
        let elements = match &self.0 {
            Repr::Short(packed) => packed.iter().map(listpack_entry_bytes).sum(),
            Repr::Long(long) => long.listpack_bytes,
        };
        HEADER_AND_END_BYTES + elements
    }

    /// The number of listpacks that the elements would fill under `limit`, and their size in bytes. Both
    /// depend only on the contents.
    pub fn listpacks(&self, limit: ListpackLimit) -> (usize, usize) {
        let bytes = self.listpack_total_bytes();
        (bytes.div_ceil(limit.bytes).max(self.len().div_ceil(limit.elements)), bytes)
    }

    fn is_quicklist(&self) -> bool {
        matches!(&self.0, Repr::Long(long) if long.quicklist)
    }

    /// The name that `OBJECT ENCODING` reports.
    #[must_use]
    pub fn encoding(&self) -> &'static str {
        if self.is_quicklist() { "quicklist" } else { "listpack" }
    }

    /// The encoding as a byte. It cannot be derived from the elements, so snapshots and digests include it
    /// (R11).
    #[must_use]
    pub fn layout(&self) -> u8 {
        if self.is_quicklist() { LAYOUT_QUICKLIST } else { LAYOUT_LISTPACK }
    }

    /// Sets the encoding of a restored list after all its elements are pushed. Returns false if `layout` is
    /// invalid.
    #[must_use]
    pub fn restore_layout(&mut self, layout: u8) -> bool {
        if layout == LAYOUT_QUICKLIST {
            self.mark_as_quicklist();
        }
        matches!(layout, LAYOUT_LISTPACK | LAYOUT_QUICKLIST)
    }

    /// Makes `OBJECT ENCODING` report `quicklist`, regardless of the size.
    pub fn mark_as_quicklist(&mut self) {
        self.long_mut().quicklist = true;
    }

    /// The sum of the elements' lengths.
    #[must_use]
    pub fn element_bytes(&self) -> usize {
        match &self.0 {
            Repr::Short(packed) => packed.iter().map(<[u8]>::len).sum(),
            Repr::Long(long) => long.element_bytes,
        }
    }

    /// Approximate memory usage in bytes.
    #[must_use]
    pub fn memory_bytes(&self) -> usize {
        match &self.0 {
            Repr::Short(packed) => packed.memory_bytes(),
            Repr::Long(long) => long.memory_bytes(),
        }
    }

    /// The packed elements, if the list is short and has space for `element`.
    fn short_with_room(&mut self, element: &[u8]) -> Option<&mut Packed> {
        let Repr::Short(packed) = &mut self.0 else { return None };
        let has_room =
            packed.len() < SHORT_ELEMENTS_MAX && packed.memory_bytes() + element.len() <= SHORT_BYTES_MAX;
        has_room.then_some(packed)
    }

    fn long_mut(&mut self) -> &mut Long {
        if let Repr::Short(packed) = &self.0 {
            let mut long = Long::default();
            packed.iter().for_each(|element| long.push(End::Back, element));
            self.0 = Repr::Long(Box::new(long));
        }
        match &mut self.0 {
            Repr::Long(long) => long,
            Repr::Short(_) => unreachable!("the list was just converted to a long one"),
        }
    }
}

impl fmt::Debug for List {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_list().entries(self.iter_from(0).map(|element| element.escape_ascii().to_string())).finish()
    }
}

/// The size of an element in a Redis listpack: header, data and backlen.
fn listpack_entry_bytes(element: &[u8]) -> usize {
    let encoded = match parse_i64(element) {
        Some(0..=127) => 1,
        Some(-4096..=4095) => 2,
        Some(-0x8000..=0x7fff) => 3,
        Some(-0x80_0000..=0x7f_ffff) => 4,
        Some(-0x8000_0000..=0x7fff_ffff) => 5,
        Some(_) => 9,
        None => match element.len() {
            len @ ..64 => 1 + len,
            len @ 64..4096 => 2 + len,
            len => 5 + len,
        },
    };
    let backwards = match encoded {
        ..=127 => 1,
        128..16_383 => 2,
        16_383..2_097_151 => 3,
        2_097_151..268_435_455 => 4,
        _ => 5,
    };
    encoded + backwards
}

impl Footprint for List {
    fn visit<'a>(&'a self, visitor: &mut Visitor<'a>) {
        match &self.0 {
            Repr::Short(packed) => packed.visit(visitor),
            Repr::Long(long) => long.visit(visitor),
        }
    }

    fn relocate(&mut self, mover: &mut Mover) {
        match &mut self.0 {
            Repr::Short(packed) => packed.relocate(mover),
            Repr::Long(long) => long.relocate(mover),
        }
    }
}

#[cfg(test)]
mod tests;
