//! The words that a text field has more than once, in numbered slots.
//!
//! Indexing looks up every word of a text, and a search of the field's tree of words would take most of its
//! time. So a direct-mapped cache finds the slot by the word's hash. A miss only costs that search: the cache
//! needs no rehashing, and colliding words do no harm.

use quorate_data::small_bytes::SmallBytes;
use roaring::RoaringBitmap;

use super::occurrences::Occurrences;

/// The cache has at least this many entries for each word, up to its maximum of 2 MiB.
const ENTRIES_PER_WORD: usize = 4;
const ENTRIES_MAX: usize = 1 << 19;
/// The memory of a word with its slot, without its occurrences.
const WORD_BYTES: usize = size_of::<RepeatedWord>() + 16;

pub(super) struct RepeatedWord {
    word: SmallBytes,
    pub(super) occurrences: Occurrences,
}

#[derive(Default)]
pub(super) struct RepeatedWords {
    slots: Vec<Option<Box<RepeatedWord>>>,
    free_slots: RoaringBitmap,
    count: usize,
    /// The length is 0 or a power of two. An entry may name a slot that is free or has another word.
    cache: Vec<u32>,
}

impl RepeatedWords {
    /// Without the occurrences.
    pub(super) fn memory_bytes(&self) -> usize {
        self.count * WORD_BYTES + size_of_val(&self.cache[..])
    }

    #[inline]
    pub(super) fn get(&self, slot: u32) -> &Occurrences {
        &self.slots[slot as usize].as_ref().expect("the slot is in use").occurrences
    }

    #[inline]
    pub(super) fn get_mut(&mut self, slot: u32) -> &mut Occurrences {
        &mut self.slots[slot as usize].as_mut().expect("the slot is in use").occurrences
    }

    #[inline]
    fn cache_position(&self, hash: u64) -> usize {
        hash as usize & self.cache.len().wrapping_sub(1)
    }

    /// The word that the cache has for a hash, with its slot.
    #[inline]
    pub(super) fn guess(&self, hash: u64) -> Option<(u32, &RepeatedWord)> {
        let slot = *self.cache.get(self.cache_position(hash))?;
        Some((slot, self.slots.get(slot as usize)?.as_ref()?))
    }

    /// The slot of a word, if the cache has it.
    #[inline]
    pub(super) fn cached(&self, word: &[u8], hash: u64) -> Option<u32> {
        let (slot, guessed) = self.guess(hash)?;
        (guessed.word.as_bytes() == word).then_some(slot)
    }

    /// Puts a slot that is in use into the cache.
    pub(super) fn remember(&mut self, hash: u64, slot: u32) {
        let position = self.cache_position(hash);
        self.cache[position] = slot;
    }

    /// Returns the slot of a new word without occurrences.
    pub(super) fn add(&mut self, word: SmallBytes) -> u32 {
        let slot = self.free_slots.min().unwrap_or(self.slots.len() as u32);
        if !self.free_slots.remove(slot) {
            self.slots.push(None);
        }
        self.slots[slot as usize] =
            Some(Box::new(RepeatedWord { word, occurrences: Occurrences::default() }));
        self.count += 1;

        if self.cache.len() < self.wanted_entries() {
            self.cache = vec![0; self.wanted_entries()];
        }
        slot
    }

    pub(super) fn remove(&mut self, slot: u32) {
        self.slots[slot as usize] = None;
        self.free_slots.insert(slot);
        self.count -= 1;

        if self.count == 0 {
            *self = Self::default();
        } else if self.cache.len() > 2 * self.wanted_entries() {
            self.cache = vec![0; self.wanted_entries()];
        }
    }

    fn wanted_entries(&self) -> usize {
        (self.count * ENTRIES_PER_WORD).next_power_of_two().min(ENTRIES_MAX)
    }

    pub(super) fn into_occurrences(self) -> impl Iterator<Item = Occurrences> {
        self.slots.into_iter().flatten().map(|word| word.occurrences)
    }
}
