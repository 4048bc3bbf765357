//! An array of rows of equal width. It grows and shrinks by chunks, so it never copies much, and removing
//! rows frees memory.

/// The largest chunk, unless one row is larger.
const CHUNK_BYTES: usize = 64 << 10;

#[derive(Debug)]
pub(super) struct Rows<T> {
    chunks: Vec<Vec<T>>,
    width: usize,
    /// A chunk has `1 << shift` rows.
    shift: u32,
    len: usize,
}

impl<T: Copy> Rows<T> {
    pub(super) fn new(width: usize) -> Self {
        let shift = (CHUNK_BYTES / (width * size_of::<T>())).max(1).ilog2();
        Self { chunks: Vec::new(), width, shift, len: 0 }
    }

    pub(super) fn len(&self) -> usize {
        self.len
    }

    pub(super) fn memory_bytes(&self) -> usize {
        self.len * self.width * size_of::<T>()
    }

    #[inline]
    fn offset(&self, row: usize) -> usize {
        (row & ((1 << self.shift) - 1)) * self.width
    }

    #[inline]
    pub(super) fn get(&self, row: usize) -> &[T] {
        &self.chunks[row >> self.shift][self.offset(row)..][..self.width]
    }

    pub(super) fn set(&mut self, row: usize, items: &[T]) {
        let offset = self.offset(row);
        self.chunks[row >> self.shift][offset..][..self.width].copy_from_slice(items);
    }

    pub(super) fn push(&mut self, items: &[T]) {
        assert_eq!(items.len(), self.width);
        if self.offset(self.len) == 0 {
            // The first chunk grows by doubling, because most indexes are small.
            self.chunks.push(Vec::with_capacity(if self.len == 0 { 0 } else { self.width << self.shift }));
        }
        self.chunks[self.len >> self.shift].extend_from_slice(items);
        self.len += 1;
    }

    /// Removes a row, and moves the last one into its place.
    pub(super) fn swap_remove(&mut self, row: usize) {
        self.len -= 1;
        let (from, to) = (self.offset(self.len), self.offset(row));
        let mut last = self.chunks.pop().expect("the row exists");
        match self.chunks.get_mut(row >> self.shift) {
            Some(chunk) => chunk[to..][..self.width].copy_from_slice(&last[from..]),
            None => last.copy_within(from.., to),
        }
        if from > 0 {
            last.truncate(from);
            self.chunks.push(last);
        }
    }

    pub(super) fn into_chunks(self) -> Vec<Vec<T>> {
        self.chunks
    }
}
