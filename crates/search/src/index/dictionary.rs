//! The inverted index of a tag or text field: for each term, the documents that have it, and how often.

use std::collections::{BTreeMap, BTreeSet};
use std::ops::Bound;

use quorate_data::small_bytes::SmallBytes;
use roaring::RoaringBitmap;

use crate::budget::Budget;
use crate::query::Pattern;
use crate::schema::Schema;

/// The units of looking a term up.
pub(super) const LOOKUP_UNITS: usize = 30;
/// Estimates of the memory of a term, of a term with several documents, and of a posting.
const TERM_BYTES: usize = 64;
const SHARED_TERM_BYTES: usize = 192;
const POSTING_BYTES: usize = 3;
/// An estimate of the memory of a count above 1, and of the first node of their tree.
const COUNT_BYTES: usize = 16;
const COUNTS_BYTES: usize = 96;

/// The documents of one term. Most terms have only one.
pub(super) enum Postings {
    One { id: u32, count: u32 },
    Many(Box<ManyPostings>),
}

pub(super) struct ManyPostings {
    ids: RoaringBitmap,
    /// The counts above 1.
    counts: BTreeMap<u32, u32>,
}

impl Postings {
    pub(super) fn len(&self) -> u64 {
        match self {
            Self::One { .. } => 1,
            Self::Many(many) => many.ids.len(),
        }
    }

    /// How often one of its documents has the term.
    pub(super) fn count(&self, id: u32) -> u32 {
        match self {
            Self::One { count, .. } => *count,
            Self::Many(many) => many.counts.get(&id).copied().unwrap_or(1),
        }
    }

    /// Adds those of its documents that are `within` a set to `ids`, and returns the units of that.
    pub(super) fn add_to(&self, ids: &mut RoaringBitmap, within: &RoaringBitmap) -> usize {
        match self {
            Self::One { id, .. } if within.contains(*id) => _ = ids.insert(*id),
            Self::One { .. } => {}
            Self::Many(many) => *ids |= &many.ids & within,
        }
        // A bitmap has one container for 65,536 IDs.
        let len = self.len() as usize;
        LOOKUP_UNITS * len.min(64) + len / 256
    }

    /// Returns whether the document is new.
    fn insert(&mut self, new: u32) -> bool {
        match self {
            Self::One { id, count } if *id == new => *count += 1,
            Self::One { id, count } => {
                let counts = BTreeMap::from_iter((*count > 1).then_some((*id, *count)));
                *self = Self::Many(Box::new(ManyPostings { ids: [*id, new].into(), counts }));
                return true;
            }
            Self::Many(many) => {
                if many.ids.insert(new) {
                    return true;
                }
                *many.counts.entry(new).or_insert(1) += 1;
            }
        }
        false
    }

    fn bytes(&self) -> usize {
        match self {
            Self::One { .. } => TERM_BYTES,
            Self::Many(many) if many.counts.is_empty() => SHARED_TERM_BYTES,
            Self::Many(many) => SHARED_TERM_BYTES + COUNTS_BYTES + many.counts.len() * COUNT_BYTES,
        }
    }
}

#[derive(Default)]
pub(super) struct Dictionary {
    terms: BTreeMap<SmallBytes, Postings>,
    /// In a field with stemming: the stem and the word, where they differ.
    stems: Option<BTreeSet<(SmallBytes, SmallBytes)>>,
    pub(super) postings: usize,
    term_bytes: usize,
}

fn stem_entry(schema: &Schema, word: &SmallBytes) -> Option<(SmallBytes, SmallBytes)> {
    let stem = schema.stem(word.as_bytes());
    (*stem != *word.as_bytes()).then(|| (SmallBytes::new(&stem), word.clone()))
}

fn stem_bytes((stem, word): &(SmallBytes, SmallBytes)) -> usize {
    TERM_BYTES + stem.heap_bytes() + word.heap_bytes()
}

impl Dictionary {
    pub(super) fn new(is_stemmed: bool) -> Self {
        Self { stems: is_stemmed.then(BTreeSet::new), ..Self::default() }
    }

    pub(super) fn terms(&self) -> impl ExactSizeIterator<Item = &[u8]> {
        self.terms.keys().map(SmallBytes::as_bytes)
    }

    pub(super) fn memory_bytes(&self) -> usize {
        self.term_bytes + self.postings * POSTING_BYTES
    }

    /// Adds one occurrence.
    pub(super) fn insert(&mut self, schema: &Schema, term: &[u8], id: u32) {
        let term = SmallBytes::new(term);
        if let Some(postings) = self.terms.get_mut(&term) {
            self.term_bytes -= postings.bytes();
            self.postings += usize::from(postings.insert(id));
            self.term_bytes += postings.bytes();
            return;
        }
        if let Some(stems) = &mut self.stems
            && let Some(entry) = stem_entry(schema, &term)
        {
            self.term_bytes += stem_bytes(&entry);
            stems.insert(entry);
        }
        self.postings += 1;
        self.term_bytes += TERM_BYTES + term.heap_bytes();
        self.terms.insert(term, Postings::One { id, count: 1 });
    }

    /// Removes all occurrences in a document.
    pub(super) fn remove(&mut self, schema: &Schema, term: &[u8], old: u32) {
        let term = SmallBytes::new(term);
        let Some(postings) = self.terms.get_mut(&term) else { return };
        self.term_bytes -= postings.bytes();
        let (was_present, is_unused) = match postings {
            Postings::One { id, .. } => (*id == old, *id == old),
            Postings::Many(many) => {
                many.counts.remove(&old);
                (many.ids.remove(old), many.ids.is_empty())
            }
        };
        self.postings -= usize::from(was_present);
        if !is_unused {
            self.term_bytes += postings.bytes();
            return;
        }

        self.term_bytes -= term.heap_bytes();
        self.terms.remove(&term);
        if let Some(stems) = &mut self.stems
            && let Some(entry) = stem_entry(schema, &term)
        {
            self.term_bytes -= stem_bytes(&entry);
            stems.remove(&entry);
        }
    }

    /// All terms that match. With a `stemmer`, an exact pattern also matches the words with the same stem.
    pub(super) async fn expand(
        &self,
        pattern: &Pattern,
        stemmer: Option<&Schema>,
        budget: &Budget,
    ) -> Vec<(&SmallBytes, &Postings)> {
        budget.spend(LOOKUP_UNITS).await;
        let mut found = Vec::new();
        match (pattern, stemmer.zip(self.stems.as_ref())) {
            (Pattern::Exact(word), None) => found.extend(self.terms.get_key_value(&word[..])),
            (Pattern::Exact(word), Some((schema, stems))) => {
                let stem = schema.stem(word);
                found.extend(self.terms.get_key_value(&*stem).filter(|_| schema.stem(&stem) == stem));
                let words = stems.range((SmallBytes::new(&stem), SmallBytes::new(b""))..);
                let words = words.take_while(|(other, _)| *other.as_bytes() == *stem);
                found.extend(words.filter_map(|(_, word)| self.terms.get_key_value(word)));
                budget.spend(4 * LOOKUP_UNITS).await;
            }
            _ => {
                let prefix = pattern.prefix();
                let terms = self.terms.range::<[u8], _>((Bound::Included(prefix), Bound::Unbounded));
                for (term, postings) in terms.take_while(|(term, _)| term.as_bytes().starts_with(prefix)) {
                    if pattern.matches(term.as_bytes()) {
                        found.push((term, postings));
                    }
                    budget.spend(1 + pattern.units(term.as_bytes())).await;
                }
            }
        }
        found
    }

    pub(super) async fn free(self, budget: &Budget) {
        for postings in self.terms.into_values() {
            budget.spend(8 + postings.len() as usize / 16).await;
        }
        for _ in self.stems.into_iter().flatten() {
            budget.spend(2).await;
        }
    }
}
