//! The string type.

use std::{fmt, sync::Arc};

use quorate_memory::{Footprint, Mover, Visitor, prefetch};

use crate::number::{I64_TEXT_BYTES_MAX, parse_i64};

/// Longest string, in bytes: Redis's default for `proto-max-bulk-len`.
pub const STRING_BYTES_MAX: usize = 512 << 20;

/// The maximum length that is stored inline, in bytes.
const INLINE_BYTES_MAX: usize = 22;
/// The maximum length that a clone copies, in bytes. The reference counts of a shared string would be a large
/// part of its memory.
const OWNED_BYTES_MAX: usize = 256;
/// Longest string that `OBJECT ENCODING` calls `embstr`, in bytes.
const EMBSTR_BYTES_MAX: usize = 44;
/// The maximum spare capacity that a growing string reserves, in bytes.
const SPARE_BYTES_MAX: usize = 1 << 20;
/// The overhead of a shared string: the reference counts of the `Arc`, and allocator overhead.
const SHARED_OVERHEAD_BYTES: usize = 16 + 8;
/// The overhead of a growable string: the reference counts of the `Arc`, the `Vec`, and allocator overhead
/// for two allocations.
const HEAP_OVERHEAD_BYTES: usize = 16 + 24 + 16;

const LAYOUT_PLAIN: u8 = 0;
const LAYOUT_INT: u8 = 1;
const LAYOUT_CHANGED: u8 = 2;

/// A string value. It occupies 24 bytes, which hold an integer, up to 22 inline bytes, or a pointer.
///
/// Clones share the bytes of a long string, so a snapshot costs nothing until it changes. The encoding that
/// `OBJECT ENCODING` reports depends on the history of the value, so it is part of the state
/// ([`Str::layout`]).
#[derive(Clone)]
pub struct Str(Repr);

/// Tracks whether a command such as APPEND has modified the string in place. Redis reports such strings as
/// `raw` at any length, and also those that commands such as PFADD create.
#[derive(Clone)]
enum Repr {
    /// Canonical text of a 64-bit integer.
    Int(i64),
    /// At most [`INLINE_BYTES_MAX`] bytes.
    Inline(Inline),
    /// More than [`INLINE_BYTES_MAX`] and at most [`OWNED_BYTES_MAX`] bytes, as SET stored them.
    Owned(Box<[u8]>),
    /// More than [`OWNED_BYTES_MAX`] bytes, as SET stored them: one allocation.
    Shared(Arc<[u8]>),
    /// More than [`INLINE_BYTES_MAX`] and at most [`EMBSTR_BYTES_MAX`] bytes, reported as `raw`.
    Raw(Box<[u8]>),
    /// More than [`INLINE_BYTES_MAX`] bytes that have been modified in place, with spare capacity.
    Heap(Arc<Vec<u8>>),
}

#[derive(Clone, Copy)]
struct Inline {
    /// The length, with [`Inline::CHANGED`] added.
    length_and_mark: u8,
    bytes: [u8; INLINE_BYTES_MAX],
}

impl Inline {
    const CHANGED: u8 = 1 << 7;

    fn new(text: &[u8], changed: bool) -> Self {
        let mut bytes = [0; INLINE_BYTES_MAX];
        bytes[..text.len()].copy_from_slice(text);
        Self { length_and_mark: text.len() as u8 | if changed { Self::CHANGED } else { 0 }, bytes }
    }

    fn len(&self) -> usize {
        usize::from(self.length_and_mark & !Self::CHANGED)
    }

    fn is_changed(&self) -> bool {
        self.length_and_mark & Self::CHANGED != 0
    }
}

impl Str {
    /// Creates a string as SET does: the canonical text of an integer is stored as an integer.
    #[must_use]
    pub fn new(bytes: &[u8]) -> Self {
        parse_i64(bytes).map_or_else(|| Self::text(bytes), Self::from_i64)
    }

    /// Like [`Str::new`].
    #[must_use]
    pub fn from_vec(bytes: Vec<u8>) -> Self {
        Self::new(&bytes)
    }

    /// Creates a string with the `int` encoding.
    #[must_use]
    pub fn from_i64(number: i64) -> Self {
        Self(Repr::Int(number))
    }

    /// Creates a string that is never stored as an integer, as INCRBYFLOAT does.
    #[must_use]
    pub fn text(bytes: &[u8]) -> Self {
        Self(match bytes.len() {
            ..=INLINE_BYTES_MAX => Repr::Inline(Inline::new(bytes, false)),
            len if len <= OWNED_BYTES_MAX => Repr::Owned(bytes.into()),
            _ => Repr::Shared(bytes.into()),
        })
    }

    /// Creates a string with the `raw` encoding, as if it had been modified in place.
    #[must_use]
    pub fn raw(bytes: Vec<u8>) -> Self {
        let layout = if bytes.len() > EMBSTR_BYTES_MAX { LAYOUT_PLAIN } else { LAYOUT_CHANGED };
        Self::restore(layout, bytes).expect("the layout was chosen to fit")
    }

    /// Whether these bytes are too long to store inline. Such bytes are never an integer.
    pub fn is_long(bytes: &[u8]) -> bool {
        bytes.len() > INLINE_BYTES_MAX
    }

    /// Overwrites the string without allocating, if it is unshared and has the same length as `bytes`.
    /// Returns whether it did. This is the fast path for a key that is SET repeatedly.
    pub fn overwrite(&mut self, bytes: &[u8]) -> bool {
        let old = match &mut self.0 {
            Repr::Owned(old) => Some(&mut **old),
            Repr::Shared(old) => Arc::get_mut(old),
            _ => None,
        };
        old.filter(|old| old.len() == bytes.len()).map(|old| old.copy_from_slice(bytes)).is_some()
    }

    /// Prefetches the first 64 bytes, and the reference counts before them, into the CPU cache.
    #[inline]
    pub fn prefetch(&self) {
        match &self.0 {
            Repr::Int(_) | Repr::Inline(_) => {}
            Repr::Owned(bytes) | Repr::Raw(bytes) => {
                prefetch(bytes.as_ptr());
                prefetch(bytes.as_ptr().wrapping_add(bytes.len().min(64) - 1));
            }
            Repr::Shared(bytes) => {
                prefetch(bytes.as_ptr().wrapping_sub(2 * size_of::<usize>()));
                prefetch(bytes.as_ptr().wrapping_add(bytes.len().min(64) - 1));
            }
            Repr::Heap(bytes) => prefetch(bytes.as_ptr()),
        }
    }

    /// Length in bytes.
    #[must_use]
    pub fn len(&self) -> usize {
        match &self.0 {
            Repr::Int(number) => itoa::Buffer::new().format(*number).len(),
            Repr::Inline(inline) => inline.len(),
            Repr::Owned(bytes) | Repr::Raw(bytes) => bytes.len(),
            Repr::Shared(bytes) => bytes.len(),
            Repr::Heap(bytes) => bytes.len(),
        }
    }

    /// Whether the string has no bytes.
    #[must_use]
    pub fn is_empty(&self) -> bool {
        self.len() == 0
    }

    /// The bytes of the string. An integer is formatted into `scratch`.
    #[must_use]
    pub fn bytes<'a>(&'a self, scratch: &'a mut [u8; I64_TEXT_BYTES_MAX]) -> &'a [u8] {
        match &self.0 {
            Repr::Int(number) => {
                let mut buffer = itoa::Buffer::new();
                let text = buffer.format(*number).as_bytes();
                scratch[..text.len()].copy_from_slice(text);
                &scratch[..text.len()]
            }
            Repr::Inline(inline) => &inline.bytes[..inline.len()],
            Repr::Owned(bytes) | Repr::Raw(bytes) => bytes,
            Repr::Shared(bytes) => bytes,
            Repr::Heap(bytes) => bytes,
        }
    }

    /// The bytes, unless the string is stored as an integer.
    #[must_use]
    pub fn as_slice(&self) -> Option<&[u8]> {
        match &self.0 {
            Repr::Int(_) => None,
            Repr::Inline(inline) => Some(&inline.bytes[..inline.len()]),
            Repr::Owned(bytes) | Repr::Raw(bytes) => Some(bytes),
            Repr::Shared(bytes) => Some(bytes),
            Repr::Heap(bytes) => Some(bytes),
        }
    }

    /// The number, if the bytes are the canonical text of a 64-bit integer.
    #[must_use]
    pub fn as_i64(&self) -> Option<i64> {
        match &self.0 {
            Repr::Int(number) => Some(*number),
            _ => parse_i64(self.bytes(&mut [0; I64_TEXT_BYTES_MAX])),
        }
    }

    /// Adds `suffix` at the end.
    pub fn append(&mut self, suffix: &[u8]) {
        self.set_range(self.len(), suffix);
    }

    /// Overwrites the bytes starting at `offset`. A gap between the old end and `offset` is filled with
    /// zeros.
    pub fn set_range(&mut self, offset: usize, part: &[u8]) {
        let end = offset + part.len();
        self.bytes_mut(end)[offset..end].copy_from_slice(part);
    }

    /// Shortens the string to at most `len` bytes.
    pub fn truncate(&mut self, len: usize) {
        if len >= self.len() {
            return;
        }
        match &mut self.0 {
            Repr::Heap(bytes) if len > INLINE_BYTES_MAX => {
                let bytes = Arc::make_mut(bytes);
                bytes.truncate(len);
                // Undoing a small append must not reallocate.
                bytes.shrink_to(len + 2 * len.min(SPARE_BYTES_MAX));
            }
            _ => *self = Self::raw(self.bytes(&mut [0; _])[..len].to_vec()),
        }
    }

    /// Pads the string with zeros to at least `len_min` bytes and returns them for writing. Shared bytes are
    /// copied first.
    ///
    /// From then on, `OBJECT ENCODING` reports `raw`.
    pub fn bytes_mut(&mut self, len_min: usize) -> &mut [u8] {
        let len = self.len().max(len_min);
        self.make_changeable(len);
        match &mut self.0 {
            Repr::Inline(inline) => &mut inline.bytes[..len],
            Repr::Heap(bytes) => Arc::get_mut(bytes).expect("just made unshared"),
            Repr::Int(_) | Repr::Owned(_) | Repr::Shared(_) | Repr::Raw(_) => {
                unreachable!("just made mutable")
            }
        }
    }

    /// Converts the string to an unshared, modified one of `len` bytes. `len` must be at least the current
    /// length.
    fn make_changeable(&mut self, len: usize) {
        if let Repr::Heap(bytes) = &mut self.0
            && let Some(bytes) = Arc::get_mut(bytes)
        {
            if len > bytes.capacity() {
                bytes.reserve_exact(len - bytes.len() + len.min(SPARE_BYTES_MAX));
            }
            bytes.resize(len, 0);
            return;
        }
        let mut scratch = [0; I64_TEXT_BYTES_MAX];
        let old = self.bytes(&mut scratch);
        let repr = if len <= INLINE_BYTES_MAX {
            let mut inline = Inline::new(old, true);
            inline.length_and_mark = len as u8 | Inline::CHANGED;
            Repr::Inline(inline)
        } else {
            let mut bytes = Vec::with_capacity(len);
            bytes.extend_from_slice(old);
            bytes.resize(len, 0);
            Repr::Heap(Arc::new(bytes))
        };
        self.0 = repr;
    }

    /// The name that `OBJECT ENCODING` reports.
    #[must_use]
    pub fn encoding(&self) -> &'static str {
        match (self.layout(), self.len()) {
            (LAYOUT_INT, _) => "int",
            (LAYOUT_PLAIN, ..=EMBSTR_BYTES_MAX) => "embstr",
            _ => "raw",
        }
    }

    /// The part of [`Str::encoding`] that cannot be derived from the bytes. Snapshots and digests include it
    /// (R11).
    #[must_use]
    pub fn layout(&self) -> u8 {
        let changed = match &self.0 {
            Repr::Int(_) => return LAYOUT_INT,
            Repr::Inline(inline) => inline.is_changed(),
            // Longer strings are `raw` anyway, so the flag would distinguish states that no client can tell
            // apart.
            Repr::Owned(_) | Repr::Shared(_) => false,
            Repr::Raw(_) => true,
            Repr::Heap(bytes) => bytes.len() <= EMBSTR_BYTES_MAX,
        };
        if changed { LAYOUT_CHANGED } else { LAYOUT_PLAIN }
    }

    /// Rebuilds a string from its layout and bytes. `None` if they are inconsistent.
    #[must_use]
    pub fn restore(layout: u8, bytes: Vec<u8>) -> Option<Self> {
        match layout {
            LAYOUT_PLAIN => Some(Self::text(&bytes)),
            LAYOUT_INT => parse_i64(&bytes).map(Self::from_i64),
            LAYOUT_CHANGED if bytes.len() > EMBSTR_BYTES_MAX => None,
            LAYOUT_CHANGED if bytes.len() > INLINE_BYTES_MAX => Some(Self(Repr::Raw(bytes.into()))),
            LAYOUT_CHANGED => Some(Self(Repr::Inline(Inline::new(&bytes, true)))),
            _ => None,
        }
    }

    /// Whether a clone shares the bytes.
    #[must_use]
    pub fn is_shared(&self) -> bool {
        match &self.0 {
            Repr::Int(_) | Repr::Inline(_) | Repr::Owned(_) | Repr::Raw(_) => false,
            Repr::Shared(bytes) => Arc::strong_count(bytes) > 1,
            Repr::Heap(bytes) => Arc::strong_count(bytes) > 1,
        }
    }

    /// The approximate heap usage in bytes. Apply uses it below cluster version 8, so the formula is frozen.
    #[must_use]
    pub fn memory_bytes(&self) -> usize {
        match &self.0 {
            Repr::Int(_) | Repr::Inline(_) => 0,
            Repr::Owned(bytes) | Repr::Raw(bytes) => bytes.len() + SHARED_OVERHEAD_BYTES,
            Repr::Shared(bytes) => bytes.len() + SHARED_OVERHEAD_BYTES,
            Repr::Heap(bytes) => bytes.capacity() + HEAP_OVERHEAD_BYTES,
        }
    }
}

impl fmt::Debug for Str {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}:\"{}\"", self.encoding(), self.bytes(&mut [0; I64_TEXT_BYTES_MAX]).escape_ascii())
    }
}

/// Equal strings have the same bytes and the same encoding.
impl PartialEq for Str {
    fn eq(&self, other: &Self) -> bool {
        self.layout() == other.layout()
            && self.bytes(&mut [0; I64_TEXT_BYTES_MAX]) == other.bytes(&mut [0; I64_TEXT_BYTES_MAX])
    }
}

impl Eq for Str {}

impl Footprint for Str {
    fn visit<'a>(&'a self, visitor: &mut Visitor<'a>) {
        match &self.0 {
            Repr::Int(_) | Repr::Inline(_) => {}
            Repr::Owned(bytes) | Repr::Raw(bytes) => bytes.visit(visitor),
            Repr::Shared(bytes) => bytes.visit(visitor),
            Repr::Heap(bytes) => visitor.buffer(bytes),
        }
    }

    fn relocate(&mut self, mover: &mut Mover) {
        match &mut self.0 {
            Repr::Int(_) | Repr::Inline(_) => {}
            Repr::Owned(bytes) | Repr::Raw(bytes) => bytes.relocate(mover),
            Repr::Shared(bytes) => bytes.relocate(mover),
            Repr::Heap(bytes) => bytes.relocate(mover),
        }
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    fn bytes(len_max: usize) -> impl Strategy<Value = Vec<u8>> {
        prop::collection::vec(any::<u8>(), 0..len_max)
    }

    fn bytes_of(string: &Str) -> Vec<u8> {
        string.bytes(&mut [0; I64_TEXT_BYTES_MAX]).to_vec()
    }

    #[test]
    fn a_string_takes_24_bytes() {
        assert_eq!(size_of::<Str>(), 24);
        assert_eq!(size_of::<Option<Str>>(), 24);
    }

    #[test]
    fn encodings_are_named_as_in_redis() {
        let cases: [(&[u8], &str); 10] = [
            (b"0", "int"),
            (b"-9223372036854775808", "int"),
            (b"9223372036854775807", "int"),
            (b"9223372036854775808", "embstr"),
            (b"01", "embstr"),
            (b"", "embstr"),
            (&[b'x'; 22], "embstr"),
            (&[b'x'; 23], "embstr"),
            (&[b'x'; 44], "embstr"),
            (&[b'x'; 45], "raw"),
        ];
        for (bytes, encoding) in cases {
            assert_eq!(Str::new(bytes).encoding(), encoding);
            assert_eq!(Str::from_vec(bytes.to_vec()), Str::new(bytes));
        }
        assert_eq!(Str::text(b"15").encoding(), "embstr");
        let mut appended = Str::new(b"1");
        appended.append(b"2");
        assert_eq!((appended.encoding(), bytes_of(&appended)), ("raw", b"12".to_vec()));
        assert_ne!(appended, Str::new(b"12"));
        assert_eq!(appended.as_i64(), Some(12));
    }

    #[test]
    fn a_layout_that_does_not_fit_is_refused() {
        assert_eq!(Str::restore(LAYOUT_INT, b"01".to_vec()), None);
        assert_eq!(Str::restore(LAYOUT_CHANGED, vec![b'x'; 45]), None);
        assert_eq!(Str::restore(3, Vec::new()), None);
    }

    #[test]
    fn a_clone_keeps_its_bytes_when_the_other_changes() {
        for len in [3, 22, 30, 100, 300] {
            let mut string = Str::text(&vec![b'a'; len]);
            let snapshot = string.clone();
            string.set_range(0, b"b");
            string.append(b"c");
            assert_eq!(bytes_of(&snapshot), vec![b'a'; len]);
            assert_eq!(bytes_of(&string), [b"b".as_slice(), &vec![b'a'; len - 1], b"c"].concat());
        }
    }

    #[test]
    #[expect(clippy::disallowed_methods, reason = "it tests the allocation")]
    fn bounded_a_growing_string_reserves_at_most_a_megabyte() {
        let mut string = Str::text(&vec![0; 5 << 20]);
        string.append(b"x");
        string.append(b"y");
        assert!(string.memory_bytes() <= (6 << 20) + HEAP_OVERHEAD_BYTES + 2);
    }

    proptest! {
        #[test]
        fn changes_match_a_vector(
            start in prop_oneof![any::<i64>().prop_map(|n| n.to_string().into_bytes()), bytes(60)],
            changes in prop::collection::vec((any::<bool>(), 0usize..80, bytes(40)), 0..12),
        ) {
            let mut string = Str::new(&start);
            let mut model = start;
            for (append, offset, part) in changes {
                let before = (string.clone(), model.clone());
                let offset = if append { model.len() } else { offset };
                string.set_range(offset, &part);
                model.resize(model.len().max(offset + part.len()), 0);
                model[offset..offset + part.len()].copy_from_slice(&part);
                prop_assert_eq!(bytes_of(&string), model.clone());
                prop_assert_eq!(string.len(), model.len());
                prop_assert_eq!(string.encoding(), "raw");
                prop_assert_eq!(bytes_of(&before.0), before.1);
                prop_assert_eq!(&Str::restore(string.layout(), bytes_of(&string)).unwrap(), &string);
            }
            prop_assert_eq!(&Str::restore(string.layout(), model).unwrap(), &string);
        }
    }
}
