//! The encoding of a short sorted run of occurrences.
//!
//! Each occurrence is stored relative to the one before it, or to [`Occurrence::ORIGIN`], in LEB128 integers.
//! The lowest bit of the first integer tells the two forms apart:
//!
//! | the occurrence is in | integers |
//! |---|---|
//! | the same document | 2 × the difference of the positions |
//! | a later document | 2 × the difference of the IDs + 1, and then the position |

/// A block grows by this much, so that little of its allocation is unused.
const GROWTH_BYTES: usize = 32;
/// The longest encoding of two occurrences.
const PAIR_BYTES_MAX: usize = 2 * (5 + 10);

/// A place at which a field has a word.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct Occurrence {
    pub(super) id: u32,
    pub(super) position: u64,
}

impl Occurrence {
    pub(super) const ORIGIN: Self = Self::start_of(0);

    /// The lowest possible occurrence in a document.
    pub(super) const fn start_of(id: u32) -> Self {
        Self { id, position: 0 }
    }

    #[inline(always)]
    fn encode(self, previous: Self, mut put: impl FnMut(u8)) {
        debug_assert!(previous <= self, "occurrences are sorted");
        if self.id == previous.id {
            encode_integer((self.position - previous.position) << 1, &mut put);
        } else {
            encode_integer((u64::from(self.id - previous.id) << 1) | 1, &mut put);
            encode_integer(self.position, &mut put);
        }
    }
}

#[inline(always)]
fn encode_integer(mut integer: u64, put: &mut impl FnMut(u8)) {
    while integer >= 0x80 {
        put(integer as u8 | 0x80);
        integer >>= 7;
    }
    put(integer as u8);
}

/// Decodes a block.
#[derive(Clone, Default)]
pub(super) struct Decoder<'a> {
    rest: &'a [u8],
    previous: Occurrence,
}

impl Decoder<'_> {
    #[inline(always)]
    fn integer(&mut self) -> Option<u64> {
        let mut integer = 0;
        let mut shift = 0_u32;
        while let [byte, rest @ ..] = self.rest {
            self.rest = rest;
            integer |= u64::from(byte & 0x7f).wrapping_shl(shift);
            if *byte < 0x80 {
                return Some(integer);
            }
            shift = shift.wrapping_add(7);
        }
        None
    }
}

impl Iterator for Decoder<'_> {
    type Item = Occurrence;

    #[inline(always)]
    fn next(&mut self) -> Option<Occurrence> {
        let first = self.integer()?;
        if first & 1 == 0 {
            self.previous.position += first >> 1;
        } else {
            self.previous.id += (first >> 1) as u32;
            self.previous.position = self.integer()?;
        }
        Some(self.previous)
    }
}

/// The occurrences beside one that was inserted or removed, as far as they are in its block.
pub(super) struct Neighbors {
    pub(super) before: Option<Occurrence>,
    pub(super) after: Option<Occurrence>,
}

#[derive(Default)]
pub(super) struct Block(Vec<u8>);

impl Block {
    #[inline]
    pub(super) fn encoded_bytes(&self) -> usize {
        self.0.len()
    }

    #[inline]
    pub(super) fn allocated_bytes(&self) -> usize {
        self.0.capacity()
    }

    #[inline]
    pub(super) fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    pub(super) fn iter(&self) -> Decoder<'_> {
        Decoder { rest: &self.0, previous: Occurrence::ORIGIN }
    }

    /// Starts to load the place of the next [`Self::push`] into the CPU's cache.
    #[inline]
    pub(super) fn prefetch_end(&self) {
        quorate_memory::prefetch(self.0.as_ptr_range().end);
    }

    /// Appends an occurrence. `last` is the one before it, or the origin.
    #[inline]
    pub(super) fn push(&mut self, last: Occurrence, new: Occurrence) {
        new.encode(last, |byte| {
            if self.0.len() == self.0.capacity() {
                self.0.reserve_exact(self.0.len().clamp(8, 2 * GROWTH_BYTES));
            }
            self.0.push(byte);
        });
    }

    /// Inserts an occurrence that the block lacks, or removes one that it has.
    pub(super) fn set(&mut self, changed: Occurrence, inserts: bool) -> Neighbors {
        let mut decoder = self.iter();
        let mut before = None;
        let mut start = 0;
        let mut after = decoder.next();
        while after.is_some_and(|next| next < changed) {
            before = after;
            start = self.0.len() - decoder.rest.len();
            after = decoder.next();
        }
        assert_eq!(after == Some(changed), !inserts, "the old text tells which occurrences exist");
        if !inserts {
            after = decoder.next();
        }
        let end = self.0.len() - decoder.rest.len();

        // The following occurrence gets another predecessor, so it is encoded again.
        let mut encoded = [0; PAIR_BYTES_MAX];
        let mut len = 0;
        let mut previous = before.unwrap_or(Occurrence::ORIGIN);
        for occurrence in [inserts.then_some(changed), after].into_iter().flatten() {
            occurrence.encode(previous, |byte| {
                encoded[len] = byte;
                len += 1;
            });
            previous = occurrence;
        }
        self.replace(start, end, &encoded[..len]);
        Neighbors { before, after }
    }

    fn replace(&mut self, start: usize, end: usize, bytes: &[u8]) {
        let old_len = self.0.len();
        let new_len = old_len - (end - start) + bytes.len();
        if new_len > self.0.capacity() {
            self.0.reserve_exact(GROWTH_BYTES);
        }

        self.0.resize(old_len.max(new_len), 0);
        self.0.copy_within(end..old_len, start + bytes.len());
        self.0[start..start + bytes.len()].copy_from_slice(bytes);
        self.0.truncate(new_len);

        if new_len + 2 * GROWTH_BYTES < self.0.capacity() / 2 {
            self.0.shrink_to_fit();
        }
    }

    /// Removes the first half of a block of several occurrences, and returns it with its last occurrence.
    pub(super) fn take_first_half(&mut self) -> (Occurrence, Self) {
        let mut decoder = self.iter();
        while decoder.rest.len() > self.0.len() / 2 {
            decoder.next();
        }
        let last = decoder.previous;
        let first_half = Self(self.0[..self.0.len() - decoder.rest.len()].to_vec());

        let mut second_half = Self::default();
        second_half.push(Occurrence::ORIGIN, decoder.next().expect("the block has several occurrences"));
        second_half.0.extend_from_slice(decoder.rest);
        *self = second_half;
        (last, first_half)
    }
}
