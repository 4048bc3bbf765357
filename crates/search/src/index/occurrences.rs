//! A sorted set of occurrences, in [blocks](super::block) of bounded size.
//!
//! A block may end within a document, so a change takes about the same time however often the document has
//! the word. New documents have the highest IDs, so most changes append to the last block, the *tail*.

use std::collections::BTreeMap;
use std::ops::Bound;

use roaring::RoaringBitmap;

use super::block::{Block, Decoder, Occurrence};
use super::dictionary::{LOOKUP_UNITS, add_bitmap};

/// A block of this size is full.
const BLOCK_BYTES: usize = 240;
/// Estimates of the memory of [`Body`] with the first node of its tree, of a block's share of that tree, and
/// of an ID in a bitmap.
const BODY_BYTES: usize = 640;
const ENTRY_BYTES: usize = 72;
const ID_BYTES: usize = 2;

#[derive(Default)]
pub(super) struct Occurrences {
    tail: Block,
    /// The last occurrence of the tail, or the origin.
    last: Occurrence,
    documents: u32,
    body: Option<Box<Body>>,
    body_bytes: usize,
}

/// The blocks before the tail.
#[derive(Default)]
struct Body {
    /// No block is empty. Its key is at least its last occurrence, and below all later occurrences.
    blocks: BTreeMap<Occurrence, Block>,
    /// Their documents, so that a query without a phrase decodes only the tail to find its matches.
    ids: RoaringBitmap,
}

impl Occurrences {
    /// The number of documents.
    #[inline]
    pub(super) fn documents(&self) -> u32 {
        self.documents
    }

    #[inline]
    pub(super) fn heap_bytes(&self) -> usize {
        self.tail.allocated_bytes() + self.body_bytes
    }

    #[inline]
    pub(super) fn prefetch_end(&self) {
        self.tail.prefetch_end();
    }

    /// Adds an occurrence, which must be the last of its document so far. Returns whether the document is
    /// new.
    #[inline]
    pub(super) fn insert(&mut self, new: Occurrence) -> bool {
        let is_new_document = if self.last < new && !self.tail.is_empty() {
            self.tail.push(self.last, new);
            std::mem::replace(&mut self.last, new).id != new.id
        } else {
            self.insert_anywhere(new)
        };

        self.documents += u32::from(is_new_document);
        if self.tail.encoded_bytes() >= BLOCK_BYTES {
            self.move_tail_to_body();
        }
        is_new_document
    }

    fn insert_anywhere(&mut self, new: Occurrence) -> bool {
        if let Some(body) = &mut self.body
            && let Some((_, block)) = body.blocks.range_mut(new..).next()
        {
            self.body_bytes -= block.allocated_bytes();
            block.set(new, true);
            let first_half = (block.encoded_bytes() >= BLOCK_BYTES).then(|| block.take_first_half());
            self.body_bytes += block.allocated_bytes();
            if let Some((last, block)) = first_half {
                self.body_bytes += ENTRY_BYTES + block.allocated_bytes();
                body.blocks.insert(last, block);
            }

            let is_new_document = body.ids.insert(new.id);
            self.body_bytes += usize::from(is_new_document) * ID_BYTES;
            return is_new_document;
        }

        self.last = self.last.max(new);
        match self.tail.set(new, true).before {
            Some(before) => before.id != new.id,
            None => !self.body.as_ref().is_some_and(|body| body.ids.contains(new.id)),
        }
    }

    fn move_tail_to_body(&mut self) {
        let block = std::mem::take(&mut self.tail);
        let body = self.body.get_or_insert_with(|| {
            self.body_bytes = BODY_BYTES;
            Box::default()
        });

        let mut previous = None;
        for Occurrence { id, .. } in block.iter() {
            // Only the first document can be in the body already.
            if previous.replace(id) != Some(id) && body.ids.try_push(id).is_ok() {
                self.body_bytes += ID_BYTES;
            }
        }
        self.body_bytes += ENTRY_BYTES + block.allocated_bytes();
        body.blocks.insert(std::mem::take(&mut self.last), block);
    }

    /// Removes an occurrence. All others of its document must follow, in ascending order. Returns true for
    /// exactly one of them.
    pub(super) fn remove(&mut self, old: Occurrence) -> bool {
        let is_counted = self.remove_from_body(old).unwrap_or_else(|| {
            let neighbors = self.tail.set(old, false);
            if neighbors.after.is_none() {
                self.last = neighbors.before.unwrap_or(Occurrence::ORIGIN);
            }
            neighbors.after.is_none_or(|after| after.id != old.id)
        });
        self.documents -= u32::from(is_counted);
        is_counted
    }

    /// `None` if the occurrence is in the tail.
    fn remove_from_body(&mut self, old: Occurrence) -> Option<bool> {
        let body = self.body.as_mut()?;
        let (&key, block) = body.blocks.range_mut(old..).next()?;
        self.body_bytes -= block.allocated_bytes();
        block.set(old, false);
        if block.is_empty() {
            self.body_bytes -= ENTRY_BYTES;
            body.blocks.remove(&key);
        } else {
            self.body_bytes += block.allocated_bytes();
        }

        let is_first = body.ids.remove(old.id);
        self.body_bytes -= usize::from(is_first) * ID_BYTES;
        if body.blocks.is_empty() {
            debug_assert_eq!(self.body_bytes, BODY_BYTES);
            self.body = None;
            self.body_bytes = 0;
        }

        // A document that continues in the tail is counted there.
        Some(is_first && self.tail.iter().next().is_none_or(|first| first.id != old.id))
    }

    pub(super) fn is_empty(&self) -> bool {
        self.tail.is_empty() && self.body.is_none()
    }

    /// Adds those of its documents that are `within` a set to `ids`, and returns the units of that.
    pub(super) fn add_to(&self, ids: &mut RoaringBitmap, within: &RoaringBitmap) -> usize {
        let body_units = self.body.as_ref().map_or(0, |body| add_bitmap(&body.ids, ids, within));
        let mut previous = None;
        for Occurrence { id, .. } in self.tail.iter() {
            if previous.replace(id) != Some(id) && within.contains(id) {
                ids.insert(id);
            }
        }
        LOOKUP_UNITS + body_units + 2 * self.tail.encoded_bytes()
    }

    /// Each item frees a block.
    pub(super) fn into_garbage(self) -> impl Iterator<Item = Block> {
        self.body.into_iter().flat_map(|body| body.blocks.into_values())
    }
}

/// Reads a set of occurrences in ascending order.
pub(super) struct Cursor<'a> {
    current: Option<Occurrence>,
    decoder: Decoder<'a>,
    /// The set, and the key of the current block. `None` if no block follows.
    more: Option<(&'a Occurrences, Occurrence)>,
}

impl<'a> Cursor<'a> {
    /// The units of [`Self::seek`], which decodes half a block on average.
    pub(super) const SEEK_UNITS: usize = LOOKUP_UNITS;

    /// Starts at the first occurrence in this document or a later one.
    pub(super) fn new(set: &'a Occurrences, id: u32) -> Self {
        let mut cursor = Self::at_block(set, Bound::Included(Occurrence::start_of(id)));
        cursor.seek(id);
        cursor
    }

    /// Reads at most one occurrence.
    pub(super) fn single(current: Option<Occurrence>) -> Self {
        Self { current, decoder: Decoder::default(), more: None }
    }

    fn at_block(set: &'a Occurrences, from: Bound<Occurrence>) -> Self {
        let found = set.body.as_ref().and_then(|body| body.blocks.range((from, Bound::Unbounded)).next());
        let mut decoder = found.map_or(&set.tail, |(_, block)| block).iter();
        Self { current: decoder.next(), decoder, more: found.map(|(key, _)| (set, *key)) }
    }

    /// `None` at the end.
    #[inline]
    pub(super) fn current(&self) -> Option<Occurrence> {
        self.current
    }

    #[inline]
    pub(super) fn advance(&mut self) {
        self.current = self.decoder.next();
        if let (None, Some((set, key))) = (self.current, self.more) {
            *self = Self::at_block(set, Bound::Excluded(key));
        }
    }

    /// Skips the documents before this one.
    pub(super) fn seek(&mut self, id: u32) {
        if let Some((set, key)) = self.more
            && key.id < id
        {
            *self = Self::at_block(set, Bound::Included(Occurrence::start_of(id)));
        }
        while self.current.is_some_and(|current| current.id < id) {
            self.advance();
        }
    }

    /// Skips up to `limit` occurrences in this document, and returns their number.
    pub(super) fn count_in(&mut self, id: u32, limit: usize) -> usize {
        let mut count = 0;
        while count < limit && self.current.is_some_and(|current| current.id == id) {
            self.advance();
            count += 1;
        }
        count
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn read(mut cursor: Cursor<'_>) -> impl Iterator<Item = Occurrence> {
        std::iter::from_fn(move || cursor.current().inspect(|_| cursor.advance()))
    }

    #[test]
    fn a_set_agrees_with_a_tree() {
        for seed in 0..12 {
            let mut random = fastrand::Rng::with_seed(seed);
            let mut set = Occurrences::default();
            let mut model = BTreeMap::<u32, Vec<Occurrence>>::new();
            let id_step = [1, 1000, u32::MAX / 40][seed as usize % 3];

            for _ in 0..200 {
                let id = random.u32(..40) * id_step;
                if random.bool() {
                    let removed = model.remove(&id).unwrap_or_default();
                    let counted = removed.iter().filter(|old| set.remove(**old)).count();
                    assert_eq!(counted, removed.len().min(1));
                } else {
                    // Some documents fill several blocks.
                    let own = model.entry(id).or_default();
                    for _ in 0..random.choice([1, 1, 2, 5, 20, 200]).unwrap() {
                        let gap = random.choice([0, 0, 63, 64, 20_000, 1 << 40]).unwrap();
                        let position = own.last().map_or(0, |last| last.position + 1) + gap;
                        assert_eq!(set.insert(Occurrence { id, position }), own.is_empty());
                        own.push(Occurrence { id, position });
                    }
                }

                let from = random.u32(..40) * id_step;
                let mut cursor = Cursor::new(&set, random.u32(..=from));
                cursor.seek(from);
                assert!(
                    read(cursor).eq(model.range(from..).flat_map(|(_, own)| own).copied()),
                    "seed {seed}"
                );

                let mut ids = RoaringBitmap::new();
                set.add_to(&mut ids, &(0..40).map(|n| n * id_step).collect());
                assert!(ids.iter().eq(model.keys().copied()), "seed {seed}");
                assert_eq!(set.documents() as usize, model.len());
            }

            model.into_values().flatten().for_each(|old| _ = set.remove(old));
            assert!(set.is_empty() && set.body_bytes == 0);
        }
    }
}
