//! Finds the documents that match a condition.
//!
//! Each condition is evaluated within a set of candidates. A conjunction starts with its most selective part,
//! so its cost follows the size of that part and not that of the index.

use std::ops::{RangeBounds, RangeInclusive};

use quorate_data::small_bytes::SmallBytes;
use roaring::RoaringBitmap;

use super::Contents;
use super::dictionary::LOOKUP_UNITS;
use super::ordered::number_codes;
use super::words::WordPostings;
use crate::budget::{Budget, DOCUMENT_UNITS};
use crate::query::{Condition, Pattern, Term};
use crate::schema::Values;
use crate::vector::Vectors;

/// An estimate counts at most this many entries of a range.
const COUNTED_MAX: u64 = 4096;
/// The estimate of a condition that should come last.
const UNKNOWN: u64 = 1 << 32;

/// One query on an index.
#[derive(Clone, Copy)]
pub(super) struct Evaluation<'a> {
    pub(super) contents: &'a Contents,
    pub(super) budget: &'a Budget,
}

/// A word of a field, with its documents.
pub(super) type Word<'a> = (usize, &'a SmallBytes, WordPostings<'a>);

impl<'a> Evaluation<'a> {
    /// The candidates that match.
    pub(super) async fn matches(self, condition: &Condition, within: &RoaringBitmap) -> RoaringBitmap {
        let mut ids = RoaringBitmap::new();
        if within.is_empty() {
            return ids;
        }
        self.budget.spend(LOOKUP_UNITS + within.len() as usize / 1024).await;
        match condition {
            Condition::All | Condition::Optional(_) => ids.clone_from(within),
            Condition::And(parts) => ids = Box::pin(self.intersect(parts, within)).await,
            Condition::Or(parts) => {
                for part in parts {
                    ids |= Box::pin(self.matches(part, within)).await;
                }
            }
            Condition::Not(inner) => ids = within - Box::pin(self.matches(inner, within)).await,
            Condition::Weighted(_, inner) => ids = Box::pin(self.matches(inner, within)).await,
            Condition::Term(term) => ids = self.union(&self.words(term).await, within).await,
            Condition::Phrase(phrase) => ids = Box::pin(self.phrase(phrase, within)).await,
            Condition::Tag(field, patterns) => {
                for pattern in patterns {
                    for (_, postings) in
                        self.contents.fields[*field].dictionary.expand(pattern, self.budget).await
                    {
                        self.budget.spend(postings.add_to(&mut ids, within)).await;
                    }
                }
            }
            Condition::Range(field, range) => {
                let is_inside = |values: &Values<'_>| {
                    matches!(
                        values, Values::Numbers(all) if all.iter().any(|n| range.contains(n))
                    )
                };
                ids = match self.scan(*field, vec![number_codes(*range)], within).await {
                    Some(ids) => ids,
                    None => self.check(*field, &is_inside, within).await,
                };
            }
            Condition::Geo(field, circle) => {
                let is_inside = |values: &Values<'_>| {
                    matches!(
                        values, Values::Points(all) if all.iter().any(|p| circle.contains(*p))
                    )
                };
                let in_box = self.scan(*field, circle.codes(), within).await;
                ids = self.check(*field, &is_inside, in_box.as_ref().unwrap_or(within)).await;
            }
            Condition::Missing(field) => ids = &self.contents.fields[*field].missing & within,
            Condition::VectorRange(distance, radius) => {
                let vectors = self.vectors(distance.field);
                ids = Box::pin(vectors.in_range(&distance.vector, *radius, self.filter(within), self.budget))
                    .await;
            }
        }
        ids
    }

    pub(super) fn vectors(self, field: usize) -> &'a Vectors {
        self.contents.fields[field].vectors.as_ref().expect("the parser has checked the type")
    }

    /// The candidates, unless they are all documents.
    pub(super) fn filter(self, within: &RoaringBitmap) -> Option<&RoaringBitmap> {
        (within.len() < self.contents.valid.len()).then_some(within)
    }

    /// The words that match a term, in an order that is the same on every node.
    pub(super) async fn words(self, term: &Term) -> Vec<Word<'a>> {
        let (stemmer, mut words) = (term.is_stemmed.then_some(&*self.contents.schema), Vec::new());
        for &field in term.fields.iter() {
            let found = self.contents.fields[field].words.expand(&term.pattern, stemmer, self.budget).await;
            words.extend(found.map(|(word, postings)| (field, word, postings)));
        }
        words
    }

    /// The candidates that have one of the words.
    pub(super) async fn union(self, words: &[Word<'_>], within: &RoaringBitmap) -> RoaringBitmap {
        let mut ids = RoaringBitmap::new();
        for (_, _, postings) in words {
            self.budget.spend(postings.add_to(&mut ids, within)).await;
        }
        ids
    }

    async fn intersect(self, parts: &[Condition], within: &RoaringBitmap) -> RoaringBitmap {
        let (mut ordered, mut least) = (Vec::with_capacity(parts.len()), within.len());
        // Counting a range is the most work, so the other parts limit it.
        for is_range in [false, true] {
            for part in parts
                .iter()
                .filter(|part| matches!(part, Condition::Range(..) | Condition::Geo(..)) == is_range)
            {
                let estimate = self.estimate(part, least.min(COUNTED_MAX)).await;
                least = least.min(estimate);
                ordered.push((estimate, part));
            }
        }
        ordered.sort_by_key(|(estimate, _)| *estimate);
        let mut ids = None;
        for (_, part) in ordered {
            ids = Some(self.matches(part, ids.as_ref().unwrap_or(within)).await);
        }
        ids.unwrap_or_else(|| within.clone())
    }

    /// An upper bound on the number of matches. It is [`UNKNOWN`] for a range with more than `counted_max`
    /// entries.
    async fn estimate(self, condition: &Condition, counted_max: u64) -> u64 {
        let is_exact = |pattern: &Pattern| matches!(pattern, Pattern::Exact(_));
        let mut sum = 0;
        self.budget.spend(4).await;
        match condition {
            Condition::And(parts) => {
                sum = UNKNOWN;
                for part in parts {
                    sum = sum.min(Box::pin(self.estimate(part, counted_max.min(sum))).await);
                }
            }
            Condition::Or(parts) => {
                for part in parts {
                    sum += Box::pin(self.estimate(part, counted_max.saturating_sub(sum))).await;
                }
            }
            Condition::Weighted(_, inner) => sum = Box::pin(self.estimate(inner, counted_max)).await,
            Condition::Term(term) if is_exact(&term.pattern) => {
                sum = self.words(term).await.iter().map(|(_, _, postings)| postings.len()).sum();
            }
            Condition::Tag(field, patterns) if patterns.iter().all(is_exact) => {
                for pattern in patterns {
                    let found = self.contents.fields[*field].dictionary.expand(pattern, self.budget).await;
                    sum += found.first().map_or(0, |(_, postings)| postings.len());
                }
            }
            // These read the same terms whatever the candidates are, so they come before a wide range.
            Condition::Term(_) | Condition::Tag(..) | Condition::Phrase(_) => sum = UNKNOWN - 1,
            Condition::Range(field, range) => {
                sum = self.count(*field, vec![number_codes(*range)], counted_max).await
            }
            Condition::Geo(field, circle) => sum = self.count(*field, circle.codes(), counted_max).await,
            Condition::Missing(field) => sum = self.contents.fields[*field].missing.len(),
            Condition::All | Condition::Optional(_) | Condition::Not(_) => sum = UNKNOWN,
            Condition::VectorRange(..) => sum = 2 * UNKNOWN,
        }
        sum.min(2 * UNKNOWN)
    }

    async fn count(self, field: usize, ranges: Vec<RangeInclusive<u64>>, counted_max: u64) -> u64 {
        let (ordered, lookups) = (&self.contents.fields[field].ordered, ranges.len());
        let count =
            ranges.into_iter().flat_map(|codes| ordered.range(codes)).take(counted_max as usize + 1).count();
        self.budget.spend(lookups * LOOKUP_UNITS + count).await;
        if count as u64 > counted_max { UNKNOWN } else { count as u64 }
    }

    /// The candidates with a code in one of the ranges. `None` if it is less work to [check](Self::check)
    /// each candidate.
    async fn scan(
        self,
        field: usize,
        ranges: Vec<RangeInclusive<u64>>,
        within: &RoaringBitmap,
    ) -> Option<RoaringBitmap> {
        let (mut ids, mut left) = (RoaringBitmap::new(), within.len() as usize * DOCUMENT_UNITS / 2);
        for codes in ranges {
            self.budget.spend(LOOKUP_UNITS).await;
            for (_, id) in self.contents.fields[field].ordered.range(codes) {
                left = left.checked_sub(1)?;
                if within.contains(id) {
                    ids.insert(id);
                }
                self.budget.spend(4).await;
            }
        }
        Some(ids)
    }

    /// Reads a field of each candidate.
    async fn check(
        self,
        field: usize,
        is_match: &dyn Fn(&Values<'_>) -> bool,
        within: &RoaringBitmap,
    ) -> RoaringBitmap {
        let mut ids = RoaringBitmap::new();
        for id in within {
            let value = &self.contents.documents.record(id).value;
            if self.contents.schema.values(field, value).is_ok_and(|values| is_match(&values)) {
                ids.insert(id);
            }
            self.budget.spend(2 * self.contents.schema.take_units()).await;
        }
        ids
    }
}
