//! The inverted index of a text field: for each word, the documents that have it and its positions in them.
//!
//! A position counts the words of the field from 0, without stop words. [`Phrase::VALUE_GAP`] unused
//! positions separate two values.

use std::borrow::Cow;
use std::collections::btree_map::Entry;
use std::collections::{BTreeMap, BTreeSet};

use quorate_data::small_bytes::SmallBytes;
use quorate_inject::{Bug, is_injected};
use roaring::RoaringBitmap;
use xxhash_rust::xxh3::xxh3_64;

use super::block::Occurrence;
use super::dictionary::{LOOKUP_UNITS, TERM_BYTES, add_one, expand};
use super::occurrences::{Cursor, Occurrences};
use super::repeated::RepeatedWords;
use crate::budget::Budget;
use crate::query::{Pattern, Phrase};
use crate::schema::Schema;

/// This many words are prefetched together.
const BATCH_WORDS: usize = 32;

/// Where the occurrences of a word are. Most words have only one.
#[derive(Clone, Copy)]
enum Stored {
    Once { id: u32, position: u64 },
    Repeated { slot: u32 },
}

/// The occurrences of one word.
#[derive(Clone, Copy)]
pub(super) enum WordPostings<'a> {
    Once(Occurrence),
    Repeated(&'a Occurrences),
}

impl<'a> WordPostings<'a> {
    /// The number of documents.
    pub(super) fn len(self) -> u64 {
        match self {
            Self::Once(_) => 1,
            Self::Repeated(occurrences) => occurrences.documents().into(),
        }
    }

    /// Adds those of its documents that are `within` a set to `ids`, and returns the units of that.
    pub(super) fn add_to(self, ids: &mut RoaringBitmap, within: &RoaringBitmap) -> usize {
        match self {
            Self::Once(occurrence) => add_one(occurrence.id, ids, within),
            Self::Repeated(occurrences) => occurrences.add_to(ids, within),
        }
    }

    /// Reads the occurrences in this document and the later ones.
    pub(super) fn cursor(self, id: u32) -> Cursor<'a> {
        match self {
            Self::Once(occurrence) => Cursor::single((occurrence.id >= id).then_some(occurrence)),
            Self::Repeated(occurrences) => Cursor::new(occurrences, id),
        }
    }
}

/// What happens to the values of a text field of one document.
#[derive(Clone, Copy, PartialEq)]
pub(super) enum Change {
    /// The field has no values yet, and gets these.
    Insert,
    /// These follow the field's values, of which there is at least one.
    Append,
    /// These are all of the field's values.
    Remove,
}

/// A word of a text that waits in a batch.
struct Token<'a> {
    word: Cow<'a, [u8]>,
    hash: u64,
    position: u64,
}

#[derive(Default)]
pub(super) struct Words {
    terms: BTreeMap<SmallBytes, Stored>,
    repeated: RepeatedWords,
    /// In a field with stemming: the stem and the word, where they differ.
    stems: Option<BTreeSet<(SmallBytes, SmallBytes)>>,
    /// For each document, the position after its last value, unless that is 0.
    ends: Occurrences,
    /// The pairs of a word and a document.
    pub(super) postings: usize,
    /// The memory of the terms, the stems and the occurrences.
    term_bytes: usize,
}

fn stem_entry(schema: &Schema, word: &SmallBytes) -> Option<(SmallBytes, SmallBytes)> {
    let stem = schema.stem(word.as_bytes());
    (*stem != *word.as_bytes()).then(|| (SmallBytes::new(&stem), word.clone()))
}

fn stem_bytes((stem, word): &(SmallBytes, SmallBytes)) -> usize {
    TERM_BYTES + stem.heap_bytes() + word.heap_bytes()
}

impl Words {
    pub(super) fn new(is_stemmed: bool) -> Self {
        Self { stems: is_stemmed.then(BTreeSet::new), ..Self::default() }
    }

    /// The number of distinct words.
    pub(super) fn len(&self) -> usize {
        self.terms.len()
    }

    pub(super) fn memory_bytes(&self) -> usize {
        self.term_bytes + self.repeated.memory_bytes() + self.ends.heap_bytes()
    }

    /// The number of positions that the field takes in a document.
    pub(super) fn end(&self, id: u32) -> u64 {
        Cursor::new(&self.ends, id).current().filter(|end| end.id == id).map_or(0, |end| end.position)
    }

    /// Changes the values of a document, and returns their number of words. `report_bytes` gets the memory
    /// before each pause.
    pub(super) async fn change(
        &mut self,
        (schema, field): (&Schema, usize),
        id: u32,
        texts: &[&[u8]],
        change: Change,
        mut report_bytes: impl FnMut(usize),
        budget: &Budget,
    ) -> u64 {
        let old_end = if change == Change::Insert { 0 } else { self.end(id) };
        let continues = change == Change::Append;
        let gap = if is_injected(Bug::PositionsOmitValueGap) { 0 } else { Phrase::VALUE_GAP as u64 };
        let mut position = if continues { old_end } else { 0 };
        let mut batch = Vec::with_capacity(BATCH_WORDS);
        let mut count = 0;

        for (number, text) in texts.iter().enumerate() {
            if number > 0 || continues {
                position += gap;
            }
            for word in schema.words(field, text) {
                batch.push(Token { hash: xxh3_64(&word), word, position });
                position += 1;
                count += 1;
                if batch.len() == BATCH_WORDS {
                    let units = self.apply(schema, id, &mut batch, change);
                    report_bytes(self.memory_bytes());
                    budget.spend(units).await;
                }
            }
        }
        let units = self.apply(schema, id, &mut batch, change);

        self.move_end(id, old_end, if change == Change::Remove { 0 } else { position });
        report_bytes(self.memory_bytes());
        budget.spend(units).await;
        count
    }

    fn move_end(&mut self, id: u32, old: u64, new: u64) {
        if old > 0 {
            self.ends.remove(Occurrence { id, position: old });
        }
        if new > 0 {
            self.ends.insert(Occurrence { id, position: new });
        } else if self.ends.is_empty() {
            self.ends = Occurrences::default();
        }
    }

    /// Empties a batch, and returns the units of that.
    fn apply(&mut self, schema: &Schema, id: u32, batch: &mut Vec<Token<'_>>, change: Change) -> usize {
        // Each word needs two dependent loads from memory. These passes let those of different words overlap.
        for token in &*batch {
            if let Some((_, guessed)) = self.repeated.guess(token.hash) {
                quorate_memory::prefetch(guessed);
                quorate_memory::prefetch(std::ptr::from_ref(guessed).wrapping_byte_add(64));
            }
        }
        for token in &*batch {
            if let Some((_, guessed)) = self.repeated.guess(token.hash) {
                guessed.occurrences.prefetch_end();
            }
        }

        let mut units = 0;
        for token in &*batch {
            let occurrence = Occurrence { id, position: token.position };
            if change == Change::Remove {
                self.remove(schema, token, occurrence);
            } else {
                self.insert(schema, token, occurrence);
            }
            units += LOOKUP_UNITS + token.word.len() / 8;
        }
        batch.clear();
        units
    }

    #[inline]
    fn insert(&mut self, schema: &Schema, token: &Token<'_>, new: Occurrence) {
        let cached = self.repeated.cached(&token.word, token.hash);
        let Some(slot) = cached.or_else(|| self.insert_word(schema, token, new)) else { return };

        let occurrences = self.repeated.get_mut(slot);
        self.term_bytes -= occurrences.heap_bytes();
        self.postings += usize::from(occurrences.insert(new));
        self.term_bytes += occurrences.heap_bytes();
    }

    /// Stores a new word with its occurrence. For a known word, it returns the slot that is to get the
    /// occurrence.
    fn insert_word(&mut self, schema: &Schema, token: &Token<'_>, new: Occurrence) -> Option<u32> {
        let mut entry = match self.terms.entry(SmallBytes::new(&token.word)) {
            Entry::Occupied(entry) => entry,
            Entry::Vacant(entry) => {
                if let Some(stems) = &mut self.stems
                    && let Some(stem) = stem_entry(schema, entry.key())
                {
                    self.term_bytes += stem_bytes(&stem);
                    stems.insert(stem);
                }
                self.postings += 1;
                self.term_bytes += TERM_BYTES + entry.key().heap_bytes();
                entry.insert(Stored::Once { id: new.id, position: new.position });
                return None;
            }
        };

        let slot = match *entry.get() {
            Stored::Repeated { slot } => slot,
            Stored::Once { id, position } => {
                let slot = self.repeated.add(entry.key().clone());
                entry.insert(Stored::Repeated { slot });
                let occurrences = self.repeated.get_mut(slot);
                occurrences.insert(Occurrence { id, position });
                self.term_bytes += occurrences.heap_bytes();
                slot
            }
        };
        self.repeated.remember(token.hash, slot);
        Some(slot)
    }

    fn remove(&mut self, schema: &Schema, token: &Token<'_>, old: Occurrence) {
        let stored = match self.repeated.cached(&token.word, token.hash) {
            Some(slot) => Stored::Repeated { slot },
            None => self.terms[&SmallBytes::new(&token.word)],
        };
        match stored {
            Stored::Once { id, .. } => {
                debug_assert_eq!(id, old.id);
                self.postings -= 1;
            }
            Stored::Repeated { slot } => {
                let occurrences = self.repeated.get_mut(slot);
                self.term_bytes -= occurrences.heap_bytes();
                self.postings -= usize::from(occurrences.remove(old));
                if !occurrences.is_empty() {
                    self.term_bytes += occurrences.heap_bytes();
                    return self.repeated.remember(token.hash, slot);
                }
                self.repeated.remove(slot);
            }
        }

        let word = SmallBytes::new(&token.word);
        self.terms.remove(&word);
        self.term_bytes -= TERM_BYTES + word.heap_bytes();
        if let Some(stems) = &mut self.stems
            && let Some(stem) = stem_entry(schema, &word)
        {
            self.term_bytes -= stem_bytes(&stem);
            stems.remove(&stem);
        }
    }

    /// All words that match. With a `stemmer`, an exact pattern also matches the words with the same stem.
    pub(super) async fn expand(
        &self,
        pattern: &Pattern,
        stemmer: Option<&Schema>,
        budget: &Budget,
    ) -> impl Iterator<Item = (&SmallBytes, WordPostings<'_>)> + use<'_> {
        let mut found = Vec::new();
        if let (Pattern::Exact(word), Some(schema), Some(stems)) = (pattern, stemmer, &self.stems) {
            let stem = schema.stem(word);
            found.extend(self.terms.get_key_value(&*stem).filter(|_| schema.stem(&stem) == stem));
            let words = stems.range((SmallBytes::new(&stem), SmallBytes::new(b""))..);
            let words = words.take_while(|(other, _)| *other.as_bytes() == *stem);
            found.extend(words.filter_map(|(_, word)| self.terms.get_key_value(word)));
            budget.spend(5 * LOOKUP_UNITS).await;
        } else {
            found = expand(&self.terms, pattern, budget).await;
        }

        found.into_iter().map(|(word, stored)| match *stored {
            Stored::Once { id, position } => (word, WordPostings::Once(Occurrence { id, position })),
            Stored::Repeated { slot } => (word, WordPostings::Repeated(self.repeated.get(slot))),
        })
    }

    pub(super) async fn free(self, budget: &Budget) {
        for _ in self.terms {
            budget.spend(8).await;
        }
        for occurrences in self.repeated.into_occurrences().chain([self.ends]) {
            budget.spend(8).await;
            for _ in occurrences.into_garbage() {
                budget.spend(8).await;
            }
        }
        for _ in self.stems.into_iter().flatten() {
            budget.spend(2).await;
        }
    }
}
