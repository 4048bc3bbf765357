//! A long list: a deque of segments. A segment is a deque of chunks, and a chunk packs up to 128 elements.
//!
//! With three fixed levels, operations at both ends take constant time, and a lookup by index scans only
//! counts. A clone for a snapshot increments one reference count per segment, which holds up to 65536
//! elements. A later change copies the pointers of one segment and one chunk.

use std::{collections::VecDeque, sync::Arc};

use quorate_memory::{Footprint, Mover, Visitor, footprint};

use super::{
    End,
    chunk::{self, Chunk},
    listpack_entry_bytes,
    range::LongRange,
};

/// The maximum number of chunks in a segment.
pub(super) const SEGMENT_CHUNKS_MAX: usize = 512;

/// The chunked representation of a list.
#[derive(Clone, Default)]
pub(super) struct Long {
    /// No segment is empty.
    pub(super) segments: VecDeque<Arc<Segment>>,
    pub(super) len: usize,
    /// Sum of the elements' lengths.
    pub(super) element_bytes: usize,
    /// Sum of the elements' sizes in a listpack.
    pub(super) listpack_bytes: usize,
    /// Whether `OBJECT ENCODING` reports `quicklist`. This depends on the history of the list.
    pub(super) quicklist: bool,
}

/// Consecutive chunks, with their total number of elements.
#[derive(Clone, Default)]
pub(super) struct Segment {
    /// No chunk is empty.
    pub(super) chunks: VecDeque<Chunk>,
    pub(super) len: usize,
}

impl Long {
    /// Adds an element at an end.
    pub(super) fn push(&mut self, end: End, element: &[u8]) {
        let pushed = at_end_mut(&mut self.segments, end)
            .is_some_and(|segment| Arc::make_mut(segment).push(end, element));
        if !pushed {
            let segment = Arc::new(Segment::new(element));
            add_at_end(&mut self.segments, end, segment);
        }
        self.len += 1;
        self.element_bytes += element.len();
        self.listpack_bytes += listpack_entry_bytes(element);
    }

    /// The element at an end.
    pub(super) fn peek(&self, end: End) -> Option<&[u8]> {
        at_end(&self.segments, end).map(|segment| segment.peek(end))
    }

    /// Removes the element at an end. Returns false if the list is empty.
    pub(super) fn remove(&mut self, end: End) -> bool {
        let Some(segment) = at_end_mut(&mut self.segments, end) else {
            return false;
        };
        let element = segment.peek(end);
        self.len -= 1;
        self.element_bytes -= element.len();
        self.listpack_bytes -= listpack_entry_bytes(element);
        if segment.len == 1 {
            remove_at_end(&mut self.segments, end);
        } else {
            Arc::make_mut(segment).remove(end);
        }
        true
    }

    /// The element at `index`, counted from 0.
    pub(super) fn get(&self, index: usize) -> Option<&[u8]> {
        if index < self.len { self.range(index, 1).next() } else { None }
    }

    /// A double-ended iterator over up to `count` elements starting at index `start`.
    pub(super) fn range(&self, start: usize, count: usize) -> LongRange<'_> {
        LongRange::new(self, start, count)
    }

    /// Approximate memory usage in bytes.
    pub(super) fn memory_bytes(&self) -> usize {
        /// The two length bytes of a typical element.
        const ELEMENT_OVERHEAD_BYTES: usize = 2;
        /// The reference counts of the `Arc`, the fields, the pointer, and allocator overhead for two
        /// allocations.
        const CHUNK_OVERHEAD_BYTES: usize = 16 + size_of::<chunk::Packed>() + size_of::<Chunk>() + 16;
        const SEGMENT_OVERHEAD_BYTES: usize = 16 + size_of::<Segment>() + 8 + 16;
        let chunks: usize = self.segments.iter().map(|segment| segment.chunks.len()).sum();
        size_of::<Self>()
            + self.element_bytes
            + self.len * ELEMENT_OVERHEAD_BYTES
            + chunks * CHUNK_OVERHEAD_BYTES
            + self.segments.len() * SEGMENT_OVERHEAD_BYTES
    }
}

impl Segment {
    fn new(element: &[u8]) -> Self {
        let mut chunks = VecDeque::with_capacity(1);
        chunks.push_back(Chunk::new(element));
        Self { chunks, len: 1 }
    }

    /// Returns false if the segment is full.
    fn push(&mut self, end: End, element: &[u8]) -> bool {
        let full = self.chunks.len() == SEGMENT_CHUNKS_MAX;
        let chunk = at_end_mut(&mut self.chunks, end).expect("no segment is empty");
        if !chunk.push(end, element) {
            if full {
                return false;
            }
            chunk.seal();
            add_at_end(&mut self.chunks, end, Chunk::new(element));
        }
        self.len += 1;
        true
    }

    fn peek(&self, end: End) -> &[u8] {
        at_end(&self.chunks, end).expect("no segment is empty").peek(end)
    }

    /// Removes the element at an end. The segment must have more than one element.
    fn remove(&mut self, end: End) {
        let chunk = at_end_mut(&mut self.chunks, end).expect("no segment is empty");
        if chunk.len() == 1 {
            remove_at_end(&mut self.chunks, end);
        } else {
            chunk.remove(end);
        }
        self.len -= 1;
    }
}

pub(super) fn at_end<T>(deque: &VecDeque<T>, end: End) -> Option<&T> {
    match end {
        End::Front => deque.front(),
        End::Back => deque.back(),
    }
}

pub(super) fn at_end_mut<T>(deque: &mut VecDeque<T>, end: End) -> Option<&mut T> {
    match end {
        End::Front => deque.front_mut(),
        End::Back => deque.back_mut(),
    }
}

pub(super) fn add_at_end<T>(deque: &mut VecDeque<T>, end: End, item: T) {
    match end {
        End::Front => deque.push_front(item),
        End::Back => deque.push_back(item),
    }
}

pub(super) fn remove_at_end<T>(deque: &mut VecDeque<T>, end: End) {
    match end {
        End::Front => deque.pop_front(),
        End::Back => deque.pop_back(),
    };
}

impl Footprint for Long {
    fn visit<'a>(&'a self, visitor: &mut Visitor<'a>) {
        visitor.nodes(&self.segments);
    }

    fn relocate(&mut self, mover: &mut Mover) {
        self.segments.relocate(mover);
    }
}

footprint!(Segment: chunks; len);
