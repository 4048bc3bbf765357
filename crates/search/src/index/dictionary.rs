//! The inverted index of a tag field: for each tag, the documents that have it. Text fields share its lookup
//! of patterns.

use std::collections::BTreeMap;
use std::collections::btree_map::Entry;
use std::ops::Bound;

use quorate_data::small_bytes::SmallBytes;
use roaring::RoaringBitmap;

use crate::budget::Budget;
use crate::query::Pattern;

/// The units of looking a term up.
pub(super) const LOOKUP_UNITS: usize = 30;
/// Estimates of the memory of a term, of a tag with several documents, and of a posting.
pub(super) const TERM_BYTES: usize = 64;
const SHARED_TERM_BYTES: usize = 192;
const POSTING_BYTES: usize = 3;

/// The documents of one tag. Most tags have only one.
pub(super) enum Postings {
    One(u32),
    Many(Box<RoaringBitmap>),
}

impl Postings {
    pub(super) fn len(&self) -> u64 {
        match self {
            Self::One(_) => 1,
            Self::Many(many) => many.len(),
        }
    }

    /// Adds those of its documents that are `within` a set to `ids`, and returns the units of that.
    pub(super) fn add_to(&self, ids: &mut RoaringBitmap, within: &RoaringBitmap) -> usize {
        match self {
            Self::One(id) => add_one(*id, ids, within),
            Self::Many(many) => add_bitmap(many, ids, within),
        }
    }

    /// Returns whether the document is new.
    fn insert(&mut self, new: u32) -> bool {
        match self {
            Self::One(id) if *id == new => false,
            Self::One(id) => {
                *self = Self::Many(Box::new([*id, new].into()));
                true
            }
            Self::Many(many) => many.insert(new),
        }
    }

    fn bytes(&self) -> usize {
        match self {
            Self::One(_) => TERM_BYTES,
            Self::Many(_) => SHARED_TERM_BYTES,
        }
    }
}

/// Adds a document to `ids` if it is `within` a set, and returns the units of that.
pub(super) fn add_one(id: u32, ids: &mut RoaringBitmap, within: &RoaringBitmap) -> usize {
    if within.contains(id) {
        ids.insert(id);
    }
    LOOKUP_UNITS
}

/// Adds those of the `added` documents that are `within` a set to `ids`, and returns the units of that.
pub(super) fn add_bitmap(added: &RoaringBitmap, ids: &mut RoaringBitmap, within: &RoaringBitmap) -> usize {
    *ids |= added & within;

    // A bitmap has one container for 65,536 IDs.
    let len = added.len() as usize;
    LOOKUP_UNITS * len.min(64) + len / 256
}

/// The terms that match a pattern, in ascending order.
pub(super) async fn expand<'a, T>(
    terms: &'a BTreeMap<SmallBytes, T>,
    pattern: &Pattern,
    budget: &Budget,
) -> Vec<(&'a SmallBytes, &'a T)> {
    budget.spend(LOOKUP_UNITS).await;
    if let Pattern::Exact(term) = pattern {
        return Vec::from_iter(terms.get_key_value(&term[..]));
    }

    let mut found = Vec::new();
    let prefix = pattern.prefix();
    let later = terms.range::<[u8], _>((Bound::Included(prefix), Bound::Unbounded));
    for (term, postings) in later.take_while(|(term, _)| term.as_bytes().starts_with(prefix)) {
        if pattern.matches(term.as_bytes()) {
            found.push((term, postings));
        }
        budget.spend(1 + pattern.units(term.as_bytes())).await;
    }
    found
}

#[derive(Default)]
pub(super) struct Dictionary {
    terms: BTreeMap<SmallBytes, Postings>,
    pub(super) postings: usize,
    term_bytes: usize,
}

impl Dictionary {
    pub(super) fn terms(&self) -> impl ExactSizeIterator<Item = &[u8]> {
        self.terms.keys().map(SmallBytes::as_bytes)
    }

    pub(super) fn memory_bytes(&self) -> usize {
        self.term_bytes + self.postings * POSTING_BYTES
    }

    /// Adds a tag of a document, unless it has that already.
    pub(super) fn insert(&mut self, tag: &[u8], id: u32) {
        match self.terms.entry(SmallBytes::new(tag)) {
            Entry::Occupied(mut entry) => {
                let postings = entry.get_mut();
                self.term_bytes -= postings.bytes();
                self.postings += usize::from(postings.insert(id));
                self.term_bytes += postings.bytes();
            }
            Entry::Vacant(entry) => {
                self.postings += 1;
                self.term_bytes += TERM_BYTES + entry.key().heap_bytes();
                entry.insert(Postings::One(id));
            }
        }
    }

    /// Removes a tag of a document, if it has that.
    pub(super) fn remove(&mut self, tag: &[u8], old: u32) {
        let Entry::Occupied(mut entry) = self.terms.entry(SmallBytes::new(tag)) else { return };
        let (was_present, is_unused) = match entry.get_mut() {
            Postings::One(id) => (*id == old, *id == old),
            Postings::Many(many) => (many.remove(old), many.is_empty()),
        };
        self.postings -= usize::from(was_present);
        if is_unused {
            let (tag, postings) = entry.remove_entry();
            self.term_bytes -= postings.bytes() + tag.heap_bytes();
        }
    }

    /// All tags that match.
    pub(super) async fn expand(&self, pattern: &Pattern, budget: &Budget) -> Vec<(&SmallBytes, &Postings)> {
        expand(&self.terms, pattern, budget).await
    }

    pub(super) async fn free(self, budget: &Budget) {
        for postings in self.terms.into_values() {
            budget.spend(8 + postings.len() as usize / 16).await;
        }
    }
}
