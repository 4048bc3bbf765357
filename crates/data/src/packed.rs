//! A short sequence of byte strings in a single allocation.
//!
//! Small lists, sets, hashes and sorted sets use it where Redis uses a listpack: a linear scan is cheaper
//! than chasing pointers, and there is almost no overhead. The strings keep their insertion order. That order
//! is part of the state, and snapshots preserve it (R11).

use std::{
    fmt,
    ops::{Deref, Range},
};

use quorate_memory::{Footprint, Mover, Visitor};
use smallvec::SmallVec;

/// A count followed by length-prefixed strings. A count or length takes 1 byte below 128, and 5 bytes
/// otherwise.
///
/// There is no spare capacity, because small values are numerous and reallocating costs no more than a scan.
#[derive(Clone, Default, PartialEq, Eq)]
pub struct Packed(Box<[u8]>);

impl Packed {
    /// Creates an empty sequence.
    pub fn new() -> Self {
        Self::default()
    }

    /// Packs `strings` with a single allocation.
    pub fn of<T: Deref<Target = [u8]>>(strings: &[T]) -> Self {
        if strings.is_empty() {
            return Self::default();
        }
        let (head, head_len) = encode_len(strings.len());
        let len: usize = strings.iter().map(|string| encode_len(string.len()).1 + string.len()).sum();
        let mut bytes = Vec::with_capacity(head_len + len);
        bytes.extend_from_slice(&head[..head_len]);
        for string in strings {
            match encode_len(string.len()) {
                ([short, ..], 1) => bytes.push(short),
                (long, _) => bytes.extend_from_slice(&long),
            }
            bytes.extend_from_slice(string);
        }
        Self(bytes.into_boxed_slice())
    }

    /// The inverse of [`Self::into_bytes`].
    pub fn from_bytes(bytes: Box<[u8]>) -> Self {
        Self(bytes)
    }

    /// Returns the allocation. It is empty if there are no strings. Otherwise its first byte is at most
    /// [`FIRST_BYTE_MAX`].
    pub fn into_bytes(self) -> Box<[u8]> {
        self.0
    }

    /// Number of strings.
    pub fn len(&self) -> usize {
        self.head().0
    }

    /// Whether there are no strings.
    pub fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    /// Approximate memory usage in bytes. It selects encodings, so it must depend only on the strings (R204).
    pub fn memory_bytes(&self) -> usize {
        /// Allocator overhead.
        const OVERHEAD_BYTES: usize = 8;
        self.0.len() + OVERHEAD_BYTES
    }

    /// All strings in order.
    pub fn iter(&self) -> Iter<'_> {
        Iter::of(&self.0)
    }

    /// Up to `count` strings from index `start` on.
    pub fn range(&self, start: usize, count: usize) -> Iter<'_> {
        let mut strings = self.iter();
        for _ in 0..start.min(strings.len()) {
            strings.next();
        }
        strings.left = strings.left.min(count);
        strings
    }

    /// The index of the first string that equals `wanted`, checking every `step`-th string from index
    /// `first`.
    pub fn find(&self, wanted: &[u8], first: usize, step: usize) -> Option<usize> {
        let mut candidate = first;
        for (index, string) in self.iter().enumerate() {
            if index == candidate {
                if string == wanted {
                    return Some(index);
                }
                candidate += step;
            }
        }
        None
    }

    /// Whether the strings at indexes 0, `step`, 2 × `step`, ... are distinct.
    pub fn all_distinct(&self, step: usize) -> bool {
        let mut strings: SmallVec<&[u8], 64> = self.iter().step_by(step).collect();
        strings.sort_unstable();
        strings.is_sorted_by(|a, b| a < b)
    }

    /// Adds a string at the end.
    pub fn push(&mut self, string: &[u8]) {
        let end = self.0.len();
        self.put(end..end, 0, &[string]);
    }

    /// Like [`Self::push`], for untrusted input. Returns false if the length or the count would exceed 32
    /// bits.
    pub fn push_checked(&mut self, string: &[u8]) -> bool {
        let fits = u32::try_from(string.len()).is_ok() && self.len() < u32::MAX as usize;
        if fits {
            self.push(string);
        }
        fits
    }

    /// Inserts strings before `index`, which may equal the length.
    pub fn insert(&mut self, index: usize, strings: &[&[u8]]) {
        let (at, _) = self.byte_range(index, 0);
        self.put(at..at, 0, strings);
    }

    /// Replaces the string at `index`.
    pub fn replace(&mut self, index: usize, string: &[u8]) {
        let (begin, end) = self.byte_range(index, 1);
        let (len, head_len) = decode_len(&self.0[begin..]);
        if len == string.len() {
            return self.0[begin + head_len..end].copy_from_slice(string);
        }
        self.put(begin..end, 1, &[string]);
    }

    /// Removes `count` strings starting at `index`.
    pub fn remove(&mut self, index: usize, count: usize) {
        let (begin, end) = self.byte_range(index, count);
        self.put(begin..end, count, &[]);
    }

    /// The number of strings, and the size of the header that holds it.
    fn head(&self) -> (usize, usize) {
        head(&self.0)
    }

    /// Replaces the `count` strings that occupy the byte range `range` with `strings`.
    fn put(&mut self, range: Range<usize>, count: usize, strings: &[&[u8]]) {
        let (old_count, old_head_len) = self.head();
        let new_count = old_count - count + strings.len();
        if new_count == 0 {
            *self = Self::default();
            return;
        }
        let (head, head_len) = encode_len(new_count);
        let put_len: usize = strings.iter().map(|string| encode_len(string.len()).1 + string.len()).sum();
        let mut bytes = std::mem::take(&mut self.0).into_vec();
        if bytes.is_empty() {
            bytes.reserve_exact(head_len + put_len);
        }
        if head_len != old_head_len {
            bytes.splice(..old_head_len, head[..head_len].iter().copied());
        }
        bytes[..head_len].copy_from_slice(&head[..head_len]);
        let begin = range.start - old_head_len + head_len;
        let end = begin + range.len();
        move_tail(&mut bytes, end, begin + put_len);
        let mut at = begin;
        for string in strings {
            let (head, head_len) = encode_len(string.len());
            bytes[at..at + head_len].copy_from_slice(&head[..head_len]);
            bytes[at + head_len..][..string.len()].copy_from_slice(string);
            at += head_len + string.len();
        }
        self.0 = bytes.into_boxed_slice();
    }

    /// The start and end offsets of `count` strings starting at `index`.
    fn byte_range(&self, index: usize, count: usize) -> (usize, usize) {
        assert!(
            index + count <= self.len(),
            "{count} strings at index {index} exceed the length {}",
            self.len()
        );
        let mut strings = self.iter();
        for _ in 0..index {
            strings.next();
        }
        let begin = self.0.len() - strings.rest.len();
        for _ in 0..count {
            strings.next();
        }
        (begin, self.0.len() - strings.rest.len())
    }
}

/// The highest possible first byte of [`Packed::into_bytes`].
pub const FIRST_BYTE_MAX: u8 = 0x80;

fn head(bytes: &[u8]) -> (usize, usize) {
    if bytes.is_empty() { (0, 0) } else { decode_len(bytes) }
}

/// Moves `bytes[from..]` to offset `to`, and resizes the vector to match.
fn move_tail(bytes: &mut Vec<u8>, from: usize, to: usize) {
    let len = bytes.len();
    if to > from {
        bytes.reserve_exact(to - from);
        bytes.resize(len + to - from, 0);
    }
    bytes.copy_within(from..len, to);
    bytes.truncate(len - from + to);
}

impl fmt::Debug for Packed {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_list().entries(self.iter().map(|string| string.escape_ascii().to_string())).finish()
    }
}

/// An iterator over the strings of a [`Packed`].
#[derive(Clone)]
pub struct Iter<'a> {
    /// Starts at the next string. It may extend past the last string of the range.
    rest: &'a [u8],
    left: usize,
}

impl<'a> Iter<'a> {
    /// Iterates over the result of [`Packed::into_bytes`].
    pub fn of(bytes: &'a [u8]) -> Self {
        let (left, head_len) = head(bytes);
        Self { rest: &bytes[head_len..], left }
    }
}

impl<'a> Iterator for Iter<'a> {
    type Item = &'a [u8];

    #[inline]
    fn next(&mut self) -> Option<&'a [u8]> {
        self.left = self.left.checked_sub(1)?;
        let (len, head_len) = decode_len(self.rest);
        let (string, rest) = self.rest[head_len..].split_at(len);
        self.rest = rest;
        Some(string)
    }

    fn size_hint(&self) -> (usize, Option<usize>) {
        (self.left, Some(self.left))
    }
}

/// Each step from the back takes linear time.
impl DoubleEndedIterator for Iter<'_> {
    fn next_back(&mut self) -> Option<Self::Item> {
        let last = self.clone().nth(self.left.checked_sub(1)?)?;
        self.left -= 1;
        Some(last)
    }
}

impl ExactSizeIterator for Iter<'_> {}

/// Decodes the length at the start of `bytes`. Also returns its encoded size.
#[inline]
fn decode_len(bytes: &[u8]) -> (usize, usize) {
    match bytes[0] {
        len @ ..0x80 => (usize::from(len), 1),
        _ => {
            let len: [u8; 4] = bytes[1..5].try_into().expect("four bytes");
            (u32::from_le_bytes(len) as usize, 5)
        }
    }
}

/// Encodes a length. Returns the buffer and the number of bytes used.
fn encode_len(len: usize) -> ([u8; 5], usize) {
    if len < 0x80 {
        return ([len as u8, 0, 0, 0, 0], 1);
    }
    let [a, b, c, d] = u32::try_from(len).expect("packed strings are short").to_le_bytes();
    ([FIRST_BYTE_MAX, a, b, c, d], 5)
}

impl Footprint for Packed {
    fn visit<'a>(&'a self, visitor: &mut Visitor<'a>) {
        self.0.visit(visitor);
    }

    fn relocate(&mut self, mover: &mut Mover) {
        self.0.relocate(mover);
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    #[derive(Clone, Debug)]
    enum Step {
        Insert(usize, Vec<u8>),
        Replace(usize, Vec<u8>),
        Remove(usize, usize),
    }

    fn steps() -> impl Strategy<Value = Vec<Step>> {
        let string = || {
            prop_oneof![
                prop::collection::vec(any::<u8>(), 0..10),
                prop::collection::vec(any::<u8>(), 120..300)
            ]
        };
        let step = prop_oneof![
            3 => (any::<usize>(), string()).prop_map(|(i, s)| Step::Insert(i, s)),
            1 => (any::<usize>(), string()).prop_map(|(i, s)| Step::Replace(i, s)),
            1 => (any::<usize>(), 0_usize..3).prop_map(|(i, n)| Step::Remove(i, n)),
        ];
        prop::collection::vec(step, 0..60)
    }

    #[test]
    fn there_may_be_many() {
        let strings: Vec<String> = (0..300).map(|n| n.to_string()).collect();
        let mut packed = Packed::new();
        for pair in strings.chunks(2) {
            packed.insert(packed.len(), &[pair[0].as_bytes(), pair[1].as_bytes()]);
        }
        let all = || strings.iter().map(String::as_bytes);
        assert!(packed.len() == 300 && packed.iter().eq(all()));
        packed.remove(100, 172);
        assert_eq!(packed.len(), 128);
        packed.remove(0, 1);
        assert!(packed.len() == 127 && packed.iter().eq(all().take(100).chain(all().skip(272)).skip(1)));
        packed.insert(0, &[b"first"]);
        assert!(packed.len() == 128 && packed.iter().next() == Some(b"first"));
        packed.remove(0, 128);
        assert!(packed.is_empty() && packed == Packed::new());
    }

    #[test]
    fn a_string_is_replaced_by_one_of_the_same_length() {
        for len in [0, 1, 127, 128, 300] {
            let (old, new) = (vec![b'o'; len], vec![b'n'; len]);
            let mut packed = Packed::of(&[&b"before"[..], &old, b"after"]);
            packed.replace(1, &new);
            assert_eq!(packed, Packed::of(&[&b"before"[..], &new, b"after"]));
        }
    }

    proptest! {
        #[test]
        fn it_is_a_sequence_of_strings(steps in steps()) {
            let mut model: Vec<Vec<u8>> = Vec::new();
            let mut packed = Packed::new();
            for step in steps {
                match step {
                    Step::Insert(i, string) => {
                        let i = i % (model.len() + 1);
                        packed.insert(i, &[&string]);
                        model.insert(i, string);
                    }
                    Step::Replace(i, string) if !model.is_empty() => {
                        let i = i % model.len();
                        packed.replace(i, &string);
                        model[i] = string;
                    }
                    Step::Replace(..) => {}
                    Step::Remove(i, n) => {
                        let i = i % (model.len() + 1);
                        let n = n.min(model.len() - i);
                        packed.remove(i, n);
                        model.drain(i..i + n);
                    }
                }
            }
            prop_assert_eq!(packed.len(), model.len());
            prop_assert_eq!(&packed, &Packed::of(&model));
            prop_assert!(packed.iter().eq(model.iter().map(Vec::as_slice)));
            prop_assert!(packed.iter().rev().eq(model.iter().rev().map(Vec::as_slice)));
            for (i, string) in model.iter().enumerate() {
                prop_assert!(packed.range(i, 3).eq(model.iter().skip(i).take(3).map(Vec::as_slice)));
                prop_assert_eq!(packed.iter().nth(i), Some(&string[..]));
                prop_assert!(packed.find(string, 0, 1) <= Some(i));
                for (first, step) in [(0, 1), (0, 2), (1, 2), (2, 3)] {
                    let expected = (first..model.len()).step_by(step).find(|at| model[*at] == *string);
                    prop_assert_eq!(packed.find(string, first, step), expected);
                }
            }
        }
    }
}
