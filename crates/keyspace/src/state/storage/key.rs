//! A key name as the hash table stores it.

use std::fmt;

/// Longest key that needs no allocation of its own.
pub(crate) const INLINE_KEY_LEN_MAX: usize = 22;

/// A key: 24 bytes, with an allocation only if it is longer than [`INLINE_KEY_LEN_MAX`].
#[derive(Clone)]
pub(crate) struct Key(Repr);

#[derive(Clone)]
enum Repr {
    Inline { len: u8, bytes: [u8; INLINE_KEY_LEN_MAX] },
    Heap(Box<[u8]>),
}

impl Key {
    /// Copies `bytes`.
    #[must_use]
    pub(crate) fn new(bytes: &[u8]) -> Self {
        if bytes.len() > INLINE_KEY_LEN_MAX {
            return Self(Repr::Heap(bytes.into()));
        }
        let mut inline = [0; INLINE_KEY_LEN_MAX];
        inline[..bytes.len()].copy_from_slice(bytes);
        Self(Repr::Inline { len: bytes.len() as u8, bytes: inline })
    }

    /// The bytes of the key.
    #[must_use]
    pub(crate) fn as_bytes(&self) -> &[u8] {
        match &self.0 {
            Repr::Inline { len, bytes } => &bytes[..usize::from(*len)],
            Repr::Heap(bytes) => bytes,
        }
    }

    pub(crate) fn relocate(&mut self, mover: &mut quorate_memory::Mover) {
        if let Repr::Heap(bytes) = &mut self.0 {
            mover.boxed_slice(bytes);
        }
    }

    /// Prefetches the bytes of a long key.
    #[inline]
    pub(crate) fn prefetch(&self) {
        if let Repr::Heap(bytes) = &self.0 {
            quorate_memory::prefetch(bytes.as_ptr());
        }
    }

    /// The approximate heap bytes in addition to the 24 inline bytes.
    #[must_use]
    pub(crate) fn heap_bytes(&self) -> usize {
        match &self.0 {
            Repr::Inline { .. } => 0,
            Repr::Heap(bytes) => bytes.len() + 8,
        }
    }
}

impl fmt::Debug for Key {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}", self.as_bytes().escape_ascii())
    }
}

/// The hash of a key in the entry that is being applied, which prefetching has computed. The key is
/// identified by its address, so the value must not outlive the entry. It only saves work: the result of a
/// command is the same without it.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct KnownHash {
    address: usize,
    len: usize,
    hash: u64,
}

impl KnownHash {
    pub(crate) fn new(key: &[u8], hash: u64) -> Self {
        Self { address: key.as_ptr().addr(), len: key.len(), hash }
    }

    /// The hash, if this is the same key.
    pub(crate) fn of(&self, key: &[u8]) -> Option<u64> {
        ((key.as_ptr().addr(), key.len()) == (self.address, self.len)).then_some(self.hash)
    }
}
