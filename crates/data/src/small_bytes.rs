//! An immutable byte string with inline storage for short values.

use std::{borrow::Borrow, cmp::Ordering, fmt, sync::Arc};

use quorate_memory::{Footprint, Mover, Visitor};

/// The maximum length that is stored inline.
const INLINE_LEN_MAX: usize = 22;

/// An immutable byte string that occupies 24 bytes. More than 22 bytes go into an allocation, which clones
/// share.
#[derive(Clone)]
pub struct SmallBytes(Repr);

#[derive(Clone)]
enum Repr {
    Inline { len: u8, bytes: [u8; INLINE_LEN_MAX] },
    Heap(Arc<[u8]>),
}

impl SmallBytes {
    /// Copies `bytes`.
    #[inline]
    pub fn new(bytes: &[u8]) -> Self {
        if bytes.len() > INLINE_LEN_MAX {
            return Self(Repr::Heap(bytes.into()));
        }
        let mut inline = [0; INLINE_LEN_MAX];
        inline[..bytes.len()].copy_from_slice(bytes);
        Self(Repr::Inline { len: bytes.len() as u8, bytes: inline })
    }

    /// The bytes.
    #[inline]
    pub fn as_bytes(&self) -> &[u8] {
        match &self.0 {
            Repr::Inline { len, bytes } => &bytes[..usize::from(*len)],
            Repr::Heap(bytes) => bytes,
        }
    }

    /// Approximate heap usage in bytes.
    #[inline]
    pub fn heap_bytes(&self) -> usize {
        /// The reference counts of the `Arc`, plus allocator overhead.
        const OVERHEAD_BYTES: usize = 16 + 8;
        match &self.0 {
            Repr::Inline { .. } => 0,
            Repr::Heap(bytes) => bytes.len() + OVERHEAD_BYTES,
        }
    }
}

impl PartialEq for SmallBytes {
    #[inline]
    fn eq(&self, other: &Self) -> bool {
        self.as_bytes() == other.as_bytes()
    }
}

impl Eq for SmallBytes {}

impl PartialOrd for SmallBytes {
    #[inline]
    fn partial_cmp(&self, other: &Self) -> Option<Ordering> {
        Some(self.cmp(other))
    }
}

impl Ord for SmallBytes {
    #[inline]
    fn cmp(&self, other: &Self) -> Ordering {
        // The padding is zero, so different prefixes decide the order without a call of `memcmp`.
        if let (Repr::Inline { bytes: a, .. }, Repr::Inline { bytes: b, .. }) = (&self.0, &other.0)
            && let (Some(a), Some(b)) = (a.first_chunk(), b.first_chunk())
            && a != b
        {
            return u128::from_be_bytes(*a).cmp(&u128::from_be_bytes(*b));
        }
        self.as_bytes().cmp(other.as_bytes())
    }
}

impl Borrow<[u8]> for SmallBytes {
    fn borrow(&self) -> &[u8] {
        self.as_bytes()
    }
}

impl fmt::Debug for SmallBytes {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}", self.as_bytes().escape_ascii())
    }
}

impl Footprint for SmallBytes {
    fn visit<'a>(&'a self, visitor: &mut Visitor<'a>) {
        match &self.0 {
            Repr::Inline { .. } => {}
            Repr::Heap(bytes) => bytes.visit(visitor),
        }
    }

    fn relocate(&mut self, mover: &mut Mover) {
        if let Repr::Heap(bytes) = &mut self.0 {
            bytes.relocate(mover);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_order_is_that_of_the_bytes() {
        let endings: [&[u8]; 5] = [b"", b"\0", b"\0\0", b"\0a", b"\xff"];
        let texts =
            Vec::from_iter((0..25).flat_map(|len| endings.map(|end| [&vec![b'a'; len], end].concat())));
        for (a, b) in texts.iter().flat_map(|a| texts.iter().map(move |b| (a, b))) {
            assert_eq!(SmallBytes::new(a).cmp(&SmallBytes::new(b)), a.cmp(b), "{a:?} and {b:?}");
        }
    }
}
