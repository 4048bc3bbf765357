//! [`Pages`]: a copy-on-write byte array for scattered writes of single bytes.
//!
//! The pages are the leaves of a radix tree. Copying a path for each byte would cost too much while the
//! history keeps every version. So, as in a buffer tree, each reference to a node has a small write buffer,
//! and a shared node is copied only when that buffer is full.

use std::sync::Arc;

use quorate_memory::{Footprint, Mover, Visitor, footprint};

/// With its reference counts, a page fills a block of 4 KiB. Snapshots have one field for each page.
pub(super) const PAGE_BYTES: usize = 4080;
const FANOUT: usize = 16;
const BUFFERED_MAX: usize = 16;

/// An array with a fixed length, from 1 byte to 4 GiB. A clone takes constant time. Access beyond the end
/// panics.
#[derive(Clone, Debug)]
pub(crate) struct Pages {
    root: Subtree,
    len: usize,
}

#[derive(Clone, Debug)]
struct Subtree {
    node: Node,
    /// Newer than everything in `node`.
    buffer: WriteBuffer,
}

#[derive(Clone, Debug)]
enum Node {
    Page(Arc<[u8]>),
    Branch(Arc<Branch>),
}

#[derive(Clone, Debug)]
struct Branch {
    /// 0 if the children are pages.
    height: u32,
    children: Vec<Subtree>,
}

/// Writes, oldest first. Offsets are from the start of the array.
#[derive(Clone, Copy, Debug, Default)]
struct WriteBuffer {
    offsets: [u32; BUFFERED_MAX],
    bytes: [u8; BUFFERED_MAX],
    len: usize,
}

impl Pages {
    pub(super) fn zeroed(len: usize) -> Self {
        let page = |start| Arc::from(&[0; PAGE_BYTES][..PAGE_BYTES.min(len - start)]);
        Self::from_pages((0..len).step_by(PAGE_BYTES).map(page).collect())
    }

    pub(crate) fn from_bytes(bytes: &[u8]) -> Self {
        Self::from_pages(bytes.chunks(PAGE_BYTES).map(Arc::from).collect())
    }

    /// All pages but the last must have [`PAGE_BYTES`].
    pub(super) fn from_pages(pages: Vec<Arc<[u8]>>) -> Self {
        let len = pages.iter().map(|page| page.len()).sum();
        let subtree = |node| Subtree { node, buffer: WriteBuffer::default() };
        let (mut nodes, mut height) = (Vec::from_iter(pages.into_iter().map(Node::Page)), 0);
        while nodes.len() > 1 {
            let mut rest = std::mem::take(&mut nodes).into_iter();
            while rest.len() > 0 {
                let children = rest.by_ref().take(FANOUT).map(subtree).collect();
                nodes.push(Node::Branch(Arc::new(Branch { height, children })));
            }
            height += 1;
        }
        Self { root: subtree(nodes.pop().expect("an array is not empty")), len }
    }

    pub(crate) fn len(&self) -> usize {
        self.len
    }

    pub(super) fn page_count(&self) -> usize {
        self.len.div_ceil(PAGE_BYTES)
    }

    /// Approximate memory usage.
    pub(super) fn memory_bytes(&self) -> usize {
        self.len + self.page_count() * (size_of::<Subtree>() + 4 * size_of::<usize>())
    }

    pub(super) fn get(&self, offset: usize) -> u8 {
        let mut subtree = &self.root;
        loop {
            match (subtree.buffer.get(offset), &subtree.node) {
                (Some(byte), _) => return byte,
                (None, Node::Page(page)) => return page[offset % PAGE_BYTES],
                (None, Node::Branch(branch)) => subtree = branch.child(offset),
            }
        }
    }

    pub(super) fn set(&mut self, offset: usize, byte: u8) {
        assert!(offset < self.len, "a write is within the array");
        self.root.set(offset, byte);
    }

    /// Fills `out` with the bytes from `offset` on.
    pub(crate) fn read(&self, mut offset: usize, mut out: &mut [u8]) {
        while !out.is_empty() {
            let (part, rest) = out.split_at_mut(out.len().min(PAGE_BYTES - offset % PAGE_BYTES));
            self.root.read(offset, part);
            (offset, out) = (offset + part.len(), rest);
        }
    }

    /// Up to `len_max` bytes from `offset` on.
    pub(super) fn copy(&self, offset: usize, len_max: usize) -> Vec<u8> {
        let mut bytes = vec![0; len_max.min(self.len - offset)];
        self.read(offset, &mut bytes);
        bytes
    }

    pub(super) fn write(&mut self, mut offset: usize, mut bytes: &[u8]) {
        while !bytes.is_empty() {
            let (part, rest) = bytes.split_at(bytes.len().min(PAGE_BYTES - offset % PAGE_BYTES));
            self.root.write(offset, part);
            (offset, bytes) = (offset + part.len(), rest);
        }
    }
}

impl Subtree {
    fn set(&mut self, offset: usize, byte: u8) {
        self.buffer.push(offset, byte);
        if self.buffer.len == BUFFERED_MAX || !self.node.is_shared() {
            self.flush();
        }
    }

    /// Moves the buffered writes one level down.
    fn flush(&mut self) {
        match &mut self.node {
            Node::Page(page) => {
                let page = Arc::make_mut(page);
                self.buffer.iter().for_each(|(offset, byte)| page[offset % PAGE_BYTES] = byte);
            }
            Node::Branch(branch) => {
                let branch = Arc::make_mut(branch);
                self.buffer.iter().for_each(|(offset, byte)| branch.child_mut(offset).set(offset, byte));
            }
        }
        self.buffer.len = 0;
    }

    /// The range must be within one page.
    fn read(&self, start: usize, out: &mut [u8]) {
        match &self.node {
            Node::Page(page) => out.copy_from_slice(&page[start % PAGE_BYTES..][..out.len()]),
            Node::Branch(branch) => branch.child(start).read(start, out),
        }
        for (offset, byte) in self.buffer.iter() {
            if let Some(target) = out.get_mut(offset.wrapping_sub(start)) {
                *target = byte;
            }
        }
    }

    /// The range must be within one page.
    fn write(&mut self, start: usize, bytes: &[u8]) {
        self.flush();
        match &mut self.node {
            Node::Page(page) => {
                Arc::make_mut(page)[start % PAGE_BYTES..][..bytes.len()].copy_from_slice(bytes)
            }
            Node::Branch(branch) => Arc::make_mut(branch).child_mut(start).write(start, bytes),
        }
    }
}

impl Node {
    fn is_shared(&self) -> bool {
        match self {
            Self::Page(page) => Arc::strong_count(page) > 1,
            Self::Branch(branch) => Arc::strong_count(branch) > 1,
        }
    }
}

impl Branch {
    fn index(&self, offset: usize) -> usize {
        ((offset / PAGE_BYTES) >> (self.height * FANOUT.ilog2())) % FANOUT
    }

    fn child(&self, offset: usize) -> &Subtree {
        &self.children[self.index(offset)]
    }

    fn child_mut(&mut self, offset: usize) -> &mut Subtree {
        let index = self.index(offset);
        &mut self.children[index]
    }
}

impl WriteBuffer {
    fn iter(&self) -> impl DoubleEndedIterator<Item = (usize, u8)> {
        self.offsets[..self.len].iter().zip(&self.bytes).map(|(offset, byte)| (*offset as usize, *byte))
    }

    fn get(&self, offset: usize) -> Option<u8> {
        // Nearly all lookups miss. A comparison with the whole array needs no branches.
        if self.len == 0 || !self.offsets.iter().fold(false, |found, own| found | (*own == offset as u32)) {
            return None;
        }
        self.iter().rfind(|(own, _)| *own == offset).map(|(_, byte)| byte)
    }

    fn push(&mut self, offset: usize, byte: u8) {
        (self.offsets[self.len], self.bytes[self.len]) = (offset as u32, byte);
        self.len += 1;
    }
}

impl Footprint for Pages {
    fn visit<'a>(&'a self, visitor: &mut Visitor<'a>) {
        match &self.root.node {
            Node::Page(page) => page.visit(visitor),
            Node::Branch(branch) => visitor.root(branch, branch.height as usize),
        }
    }

    fn relocate(&mut self, mover: &mut Mover) {
        self.root.relocate(mover);
    }
}

impl Footprint for Subtree {
    fn visit<'a>(&'a self, visitor: &mut Visitor<'a>) {
        match &self.node {
            Node::Page(page) => page.visit(visitor),
            Node::Branch(branch) => visitor.child(branch),
        }
    }

    fn relocate(&mut self, mover: &mut Mover) {
        match &mut self.node {
            Node::Page(page) => page.relocate(mover),
            Node::Branch(branch) => branch.relocate(mover),
        }
    }
}

footprint!(Branch: children; height);

#[cfg(test)]
mod tests {
    use super::*;
    use crate::random::Random;

    #[test]
    fn every_version_equals_a_plain_array() {
        for len in [1, 100, PAGE_BYTES, PAGE_BYTES + 1, FANOUT * PAGE_BYTES, 40 * PAGE_BYTES + 7] {
            let mut random = Random::new(len as u64);
            let mut below = |bound: usize| random.below(bound as u64) as usize;
            let (mut pages, mut model, mut versions) = (Pages::zeroed(len), vec![0; len], Vec::new());
            for step in 0..10_000 {
                // Half of the accesses go to a few bytes, so that buffers hold several writes of one.
                let offset = if step % 2 == 0 { below(len) } else { below(8) * len / 8 };
                let (end, byte) = (len.min(offset + below(3 * PAGE_BYTES)), below(256) as u8);
                assert_eq!(pages.get(offset), model[offset]);
                match below(100) {
                    0 => {
                        model[offset..end].fill(byte);
                        pages.write(offset, &model[offset..end]);
                    }
                    1..5 => assert_eq!(pages.copy(offset, end - offset), model[offset..end]),
                    5..15 => versions.push((pages.clone(), model.clone())),
                    15 => versions.drain(..).for_each(|(pages, model)| assert_eq!(pages.copy(0, len), model)),
                    _ => {
                        model[offset] = byte;
                        pages.set(offset, byte);
                    }
                }
            }
        }
    }

    #[test]
    #[expect(clippy::disallowed_methods, reason = "the test measures memory")]
    fn a_write_copies_a_fraction_of_a_page() {
        let (mut pages, mut random, mut copied) = (Pages::zeroed(2 << 20), Random::new(1), 0);
        let writes = 20_000;
        for _ in 0..writes {
            let old = pages.clone();
            pages.set(random.below(2 << 20) as usize, 1);
            copied += quorate_memory::difference(&[&old], Some(&pages), usize::MAX).released;
        }
        assert!((200..PAGE_BYTES / 6).contains(&(copied / writes)), "{copied}");
        let size = quorate_memory::size(&pages, usize::MAX).bytes;
        assert!(size.abs_diff(pages.memory_bytes()) < size / 100 && size < pages.len() * 21 / 20, "{size}");
    }
}
