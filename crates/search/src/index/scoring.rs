//! Scores documents, one term at a time. [`Scorer`] has the formulas.
//!
//! The statistics are integers, and the order of summation depends only on the query and the words. So all
//! nodes get the same bits.

use quorate_data::index_definition::FieldKind;
use roaring::RoaringBitmap;

use super::matching::{Evaluation, Word};
use super::occurrences::Cursor;
use crate::query::{Condition, Scorer, Term};

const K1: f64 = 1.2;
const B: f64 = 0.75;
/// This many occurrences are counted without a pause.
const COUNTED_MAX: usize = 1024;

/// A number for each document of a set.
pub(super) struct Scores(Vec<(u32, f64)>);

impl Scores {
    async fn new(ids: &RoaringBitmap, initial: f64, evaluation: Evaluation<'_>) -> Self {
        let mut scores = Vec::with_capacity(ids.len() as usize);
        for id in ids {
            scores.push((id, initial));
            evaluation.budget.spend(1).await;
        }
        Self(scores)
    }

    fn position(&self, id: u32) -> usize {
        self.0.partition_point(|(other, _)| *other < id)
    }

    pub(super) fn get(&self, id: u32) -> f64 {
        self.0[self.position(id)].1
    }

    fn add(&mut self, id: u32, score: f64) {
        let position = self.position(id);
        self.0[position].1 += score;
    }
}

/// How often a document has some words.
#[derive(Clone, Copy, Default)]
struct Frequency {
    count: usize,
    /// Each occurrence counts as the weight of its field.
    weighted: f64,
}

/// How often a document has the words of a term.
#[derive(Clone, Copy, Default)]
struct Frequencies {
    id: u32,
    asked: Frequency,
    variants: Frequency,
}

/// Whether a part of a condition adds to the score.
fn is_scored(condition: &Condition) -> bool {
    match condition {
        Condition::Term(_) | Condition::Phrase(_) | Condition::Optional(_) | Condition::Weighted(..) => true,
        Condition::And(parts) | Condition::Or(parts) => parts.iter().any(is_scored),
        _ => false,
    }
}

fn has_sum(scorer: Scorer, condition: &Condition) -> bool {
    scorer != Scorer::DocumentScore && is_scored(condition)
}

struct Scoring<'a> {
    evaluation: Evaluation<'a>,
    scorer: Scorer,
    sums: Scores,
}

impl Evaluation<'_> {
    /// Whether two matching documents can have different scores.
    pub(super) fn scores_differ(self, scorer: Scorer, condition: &Condition) -> bool {
        has_sum(scorer, condition) || self.contents.schema.definition.score_field.is_some()
    }

    /// The scores of documents that match.
    pub(super) async fn scores(self, scorer: Scorer, condition: &Condition, ids: &RoaringBitmap) -> Scores {
        let (schema, has_sum) = (&self.contents.schema, has_sum(scorer, condition));
        let sums = Scores::new(ids, if has_sum { 0.0 } else { 1.0 }, self).await;
        let mut scoring = Scoring { evaluation: self, scorer, sums };
        if has_sum {
            scoring.add(condition, None, ids).await;
        }
        for (id, sum) in &mut scoring.sums.0 {
            let value =
                schema.definition.score_field.as_ref().map(|_| &self.contents.documents.record(*id).value);
            *sum *= value.map_or(schema.definition.score, |value| schema.score(value));
            // Weights can overflow.
            if sum.is_nan() {
                *sum = 0.0;
            }
            self.budget.spend(value.map_or(1, |_| schema.take_units())).await;
        }
        scoring.sums
    }
}

impl Scoring<'_> {
    /// Adds the scores of a condition that all of `ids` match. `boost` is the weight within `Optional` or
    /// `Weighted`.
    async fn add(&mut self, condition: &Condition, boost: Option<f64>, ids: &RoaringBitmap) {
        let weight = boost.unwrap_or(1.0);
        match condition {
            _ if ids.is_empty() => {}
            Condition::And(parts) => {
                for part in parts {
                    Box::pin(self.add(part, boost, ids)).await;
                }
            }
            Condition::Or(parts) => {
                for part in parts {
                    Box::pin(self.add_where_matched(part, boost, ids)).await;
                }
            }
            Condition::Optional(inner) => Box::pin(self.add_where_matched(inner, Some(weight), ids)).await,
            Condition::Weighted(factor, inner) => Box::pin(self.add(inner, Some(weight * factor), ids)).await,
            Condition::Term(term) => self.add_term(term, weight, ids).await,
            Condition::Phrase(phrase) => {
                for term in phrase.parts.iter().flatten() {
                    self.add_term(term, weight, ids).await;
                }
            }
            _ if boost.is_none() => {}
            _ => {
                for id in ids {
                    self.sums.add(id, weight);
                    self.evaluation.budget.spend(8).await;
                }
            }
        }
    }

    async fn add_where_matched(&mut self, condition: &Condition, boost: Option<f64>, ids: &RoaringBitmap) {
        if let Condition::Term(term) = condition {
            self.add_term(term, boost.unwrap_or(1.0), ids).await;
        } else if boost.is_some() || is_scored(condition) {
            let matched = self.evaluation.matches(condition, ids).await;
            self.add(condition, boost, &matched).await;
        }
    }

    async fn add_term(&mut self, term: &Term, weight: f64, ids: &RoaringBitmap) {
        let evaluation @ Evaluation { contents, budget } = self.evaluation;
        let words = evaluation.words(term).await;
        let frequencies = self.frequencies(term, &words, ids).await;
        if frequencies.is_empty() {
            return;
        }

        let asked_words =
            Vec::from_iter(words.iter().copied().filter(|word| !term.is_variant(word.1.as_bytes())));
        let asked_idf = self.idf(&asked_words).await;
        let variant_idf = if asked_words.len() < words.len() { self.idf(&words).await } else { asked_idf };
        let average_length = contents.documents.total_length as f64 / contents.valid.len() as f64;

        for Frequencies { id, asked, variants } in frequencies {
            let length = contents.documents.length(id) as f64;
            let formula = |idf: f64, frequency: f64| match self.scorer {
                Scorer::TfIdf => idf * frequency / length,
                _ => {
                    idf * (K1 + 1.0) * frequency / (frequency + K1 * (1.0 - B + B * length / average_length))
                }
            };

            let mut score = 0.0;
            if asked.count > 0 {
                score += formula(asked_idf, asked.weighted);
            }
            if variants.count > 0 {
                // All variants together count as less than one occurrence, so they never outweigh the word
                // itself.
                score += formula(variant_idf, variants.weighted / (variants.count + 1) as f64);
            }
            self.sums.add(id, weight * score);
            budget.spend(8).await;
        }
    }

    /// The frequencies in those of `ids` that have one of the words, in ascending order of IDs.
    async fn frequencies(&self, term: &Term, words: &[Word<'_>], ids: &RoaringBitmap) -> Vec<Frequencies> {
        let evaluation @ Evaluation { contents, budget } = self.evaluation;
        let mut all = Vec::new();
        for id in evaluation.union(words, ids).await {
            all.push(Frequencies { id, ..Frequencies::default() });
            budget.spend(1).await;
        }

        for &word @ (field, text, postings) in words {
            let FieldKind::Text { weight, .. } = contents.schema.definition.fields[field].kind else {
                continue;
            };
            let with_word = evaluation.union(&[word], ids).await;
            let Some(first) = with_word.min() else { continue };
            let is_variant = term.is_variant(text.as_bytes());
            let mut cursor = postings.cursor(first);
            for id in with_word {
                cursor.seek(id);
                let mut count = cursor.count_in(id, COUNTED_MAX);
                while cursor.current().is_some_and(|next| next.id == id) {
                    budget.spend(COUNTED_MAX).await;
                    count += cursor.count_in(id, COUNTED_MAX);
                }

                let position = all.partition_point(|other| other.id < id);
                let frequency =
                    if is_variant { &mut all[position].variants } else { &mut all[position].asked };
                frequency.count += count;
                frequency.weighted += weight * count as f64;
                budget.spend(Cursor::SEEK_UNITS / 2 + count.min(COUNTED_MAX)).await;
            }
        }
        all
    }

    /// The inverse document frequency of having one of the words.
    async fn idf(&self, words: &[Word<'_>]) -> f64 {
        let valid = &self.evaluation.contents.valid;
        let all = valid.len() as f64;
        let with_word = match words {
            [(_, _, postings)] => postings.len(),
            _ => self.evaluation.union(words, valid).await.len(),
        } as f64;
        match self.scorer {
            Scorer::TfIdf => libm::log2(1.0 + all / with_word),
            _ => libm::log(1.0 + (all - with_word + 0.5) / (with_word + 0.5)),
        }
    }
}
