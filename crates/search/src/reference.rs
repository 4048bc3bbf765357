//! The plain evaluator: it tests a query on every document, and sorts all matches. It shares only the reading
//! of fields, patterns and distances with the index, and defines what the index must return.
//!
//! Scores have the same bits as those of the index if sums of the fields' weights are exact, as they are for
//! 0.5, 1 and 2.

use std::borrow::Cow;
use std::cell::RefCell;
use std::cmp::Ordering;
use std::collections::BTreeMap;
use std::ops::{Add, RangeBounds};
use std::rc::Rc;

use quorate_data::index_definition::FieldKind;
use smallvec::SmallVec;

use crate::admission::Admission;
use crate::budget::{self, Budget};
use crate::query::{Condition, Direction, Distance, Order, Pattern, Phrase, Scorer, Term};
use crate::{Hit, Hits, Record, Schema, Selection, SortKey, Values, vector};

/// Evaluates a selection on the keys of a database, which may have any names and types.
#[must_use]
pub fn select(schema: &Schema, records: &[Rc<Record>], selection: &Selection) -> Hits {
    let query = &selection.query;
    let documents = Vec::from_iter(records.iter().filter_map(|record| Document::new(schema, record)));
    let corpus = Corpus {
        documents: &documents,
        average_length: documents.iter().map(Document::length).sum::<f64>() / documents.len() as f64,
        matching: RefCell::default(),
    };
    let mut found = Vec::from_iter(documents.iter().filter(|document| {
        query.keys.as_ref().is_none_or(|keys| keys.iter().any(|key| key == document.record.key()))
            && document.matches(&query.condition)
    }));
    // The later sorts are stable, so ties stay in this order.
    found.sort_by_key(|document| document.record.key());
    if let Some(knn) = &query.knn {
        found.retain(|document| document.distance(&knn.distance).is_some());
        found.sort_by_cached_key(|document| document.distance(&knn.distance).map(SortKey::Number));
        found.truncate(knn.count);
        found.sort_by_key(|document| document.record.key());
    }
    let mut hits = Vec::from_iter(found.into_iter().map(|document| {
        let mut distances: SmallVec<_, 1> = smallvec::from_elem(None, query.distance_names.len());
        document.measure_ranges(&query.condition, &mut distances);
        if let Some(knn) = &query.knn {
            document.measure(&knn.distance, f64::INFINITY, &mut distances);
        }
        let score = selection.scorer.map_or(0.0, |scorer| corpus.score(scorer, document, &query.condition));
        let key = match selection.order {
            Order::Score => Some(SortKey::Number(-score)),
            Order::Key => None,
            Order::Field(field, _) => schema.sort_key(field, &document.record.value),
            Order::Distance(output, _) => distances[output].map(SortKey::Number),
        };
        (key, Hit { record: Rc::clone(document.record), score, distances })
    }));
    hits.sort_by(|(a, _), (b, _)| match (a, b, selection.order) {
        (Some(_), None, _) => Ordering::Less,
        (None, Some(_), _) => Ordering::Greater,
        (.., Order::Field(_, Direction::Descending) | Order::Distance(_, Direction::Descending)) => b.cmp(a),
        _ => a.cmp(b),
    });
    Hits { total: hits.len(), hits: hits.into_iter().take(selection.limit).map(|(_, hit)| hit).collect() }
}

/// One value of an indexed text field.
struct Text<'a> {
    field: usize,
    weight: f64,
    is_stemmed: bool,
    words: Vec<Cow<'a, [u8]>>,
}

struct Document<'a> {
    schema: &'a Schema,
    record: &'a Rc<Record>,
    values: Vec<Values<'a>>,
    texts: Vec<Text<'a>>,
}

impl<'a> Document<'a> {
    /// `None` if the key is not in the index.
    fn new(schema: &'a Schema, record: &'a Rc<Record>) -> Option<Self> {
        if !schema.definition.covers(record.key()) || !schema.accepts(&record.value) {
            return None;
        }
        let mut document = Self { schema, record, values: Vec::new(), texts: Vec::new() };
        let admitted =
            budget::finish(Admission::new(schema, &Budget::default(), &|_| ()).decide(record, None)).ok()?;
        for (field, values) in admitted.fields.into_iter().enumerate() {
            let definition = &schema.definition.fields[field];
            if let (Values::Text(texts), &FieldKind::Text { weight, is_stemmed }) =
                (&values, &definition.kind)
                && definition.is_indexed
            {
                let words = texts.iter().map(|text| schema.words(field, text).collect());
                document.texts.extend(words.map(|words| Text { field, weight, is_stemmed, words }));
            }
            document.values.push(values);
        }
        Some(document)
    }

    fn length(&self) -> f64 {
        self.texts.iter().map(|text| text.words.len()).sum::<usize>() as f64
    }

    fn matches(&self, condition: &Condition) -> bool {
        match condition {
            Condition::All | Condition::Optional(_) => true,
            Condition::And(parts) => parts.iter().all(|part| self.matches(part)),
            Condition::Or(parts) => parts.iter().any(|part| self.matches(part)),
            Condition::Not(inner) => !self.matches(inner),
            Condition::Weighted(_, inner) => self.matches(inner),
            Condition::Term(term) => self.has_term(term),
            Condition::Phrase(phrase) if phrase.spans_values => self.has_phrase(&self.texts, phrase),
            Condition::Phrase(phrase) => self.texts.chunks(1).any(|text| self.has_phrase(text, phrase)),
            Condition::Tag(field, patterns) => matches!(&self.values[*field],
                Values::Tags(tags)
                    if tags.iter().any(|tag| patterns.iter().any(|pattern| pattern.matches(tag)))),
            Condition::Range(field, range) => matches!(&self.values[*field],
                Values::Numbers(numbers) if numbers.iter().any(|number| range.contains(number))),
            Condition::Geo(field, circle) => matches!(&self.values[*field],
                Values::Points(points) if points.iter().any(|point| circle.contains(*point))),
            Condition::Missing(field) => self.values[*field] == Values::Missing,
            Condition::VectorRange(distance, radius) => {
                self.distance(distance).is_some_and(|found| found <= *radius)
            }
        }
    }

    fn is_word_of(&self, term: &Term, text: &Text<'_>, word: &[u8]) -> bool {
        term.fields.contains(&text.field)
            && match &term.pattern {
                Pattern::Exact(wanted) if term.is_stemmed && text.is_stemmed => {
                    self.schema.stem(wanted) == self.schema.stem(word)
                }
                pattern => pattern.matches(word),
            }
    }

    /// The weight of each occurrence of the term that is a variant, or of each that is none.
    fn weights(&self, term: &Term, of_variants: bool) -> Vec<f64> {
        let words = self.texts.iter().flat_map(|text| text.words.iter().map(move |word| (text, word)));
        let found = words.filter(|(text, word)| self.is_word_of(term, text, word));
        found.filter(|(_, word)| term.is_variant(word) == of_variants).map(|(text, _)| text.weight).collect()
    }

    fn has_term(&self, term: &Term) -> bool {
        self.texts.iter().any(|text| text.words.iter().any(|word| self.is_word_of(term, text, word)))
    }

    /// Tries every window of the allowed width.
    fn has_phrase(&self, texts: &[Text<'_>], phrase: &Phrase) -> bool {
        let mut positions = Vec::new();
        for (at, text) in texts.iter().enumerate() {
            if at > 0 && texts[at - 1].field == text.field {
                positions.extend([None; Phrase::VALUE_GAP]);
            }
            positions.extend(text.words.iter().map(|word| Some((text, word))));
        }
        (0..positions.len()).filter(|start| positions[*start].is_some()).any(|start| {
            let mut window =
                positions[start..].iter().take(phrase.parts.len().saturating_add(phrase.slop)).flatten();
            phrase.parts.iter().all(|part| {
                let is_match = |(text, word): &(&Text<'_>, &Cow<'_, [u8]>)| {
                    part.iter().any(|term| self.is_word_of(term, text, word))
                };
                if phrase.is_ordered { window.any(is_match) } else { window.clone().any(is_match) }
            })
        })
    }

    /// What counts for the score, with its weight: a term, or `None` for another condition within `Optional`
    /// or `Weighted`.
    fn scored<'q>(&self, condition: &'q Condition, boost: Option<f64>) -> Vec<(f64, Option<&'q Term>)> {
        let weight = boost.unwrap_or(1.0);
        match condition {
            _ if !self.matches(condition) => Vec::new(),
            Condition::Term(term) => vec![(weight, Some(term))],
            Condition::Phrase(phrase) => {
                let terms = phrase.parts.iter().flatten().filter(|term| self.has_term(term));
                terms.map(|term| (weight, Some(term))).collect()
            }
            Condition::Optional(inner) => self.scored(inner, Some(weight)),
            Condition::Weighted(factor, inner) => self.scored(inner, Some(weight * factor)),
            Condition::And(parts) | Condition::Or(parts) => {
                parts.iter().flat_map(|part| self.scored(part, boost)).collect()
            }
            _ => Vec::from_iter(boost.map(|weight| (weight, None))),
        }
    }

    fn distance(&self, to: &Distance) -> Option<f64> {
        let FieldKind::Vector(options) = &self.schema.definition.fields[to.field].kind else { return None };
        let Values::Vectors(vectors) = &self.values[to.field] else { return None };
        vectors.iter().map(|own| vector::distance(options, &to.vector, own)).reduce(f64::min)
    }

    fn measure(&self, to: &Distance, radius: f64, outputs: &mut [Option<f64>]) {
        if let Some(output) = to.output {
            outputs[output] = self.distance(to).filter(|found| *found <= radius);
        }
    }

    fn measure_ranges(&self, condition: &Condition, outputs: &mut [Option<f64>]) {
        match condition {
            Condition::VectorRange(to, radius) => self.measure(to, *radius, outputs),
            _ => children(condition).iter().for_each(|child| self.measure_ranges(child, outputs)),
        }
    }
}

/// What scores need to know about all documents.
struct Corpus<'a, 'b> {
    documents: &'a [Document<'b>],
    average_length: f64,
    /// The number of documents that match each term of the query, with and without its variants.
    matching: RefCell<BTreeMap<(*const Term, bool), usize>>,
}

impl Corpus<'_, '_> {
    fn score(&self, scorer: Scorer, document: &Document<'_>, condition: &Condition) -> f64 {
        let has_sum = scorer != Scorer::DocumentScore && is_scored(condition);
        let term_score = |(weight, term): (f64, Option<_>)| {
            weight
                * term.map_or(1.0, |term| {
                    self.term_score(scorer, document, term, false)
                        + self.term_score(scorer, document, term, true)
                })
        };
        let sum = if has_sum {
            document.scored(condition, None).into_iter().map(term_score).fold(0.0, f64::add)
        } else {
            1.0
        };
        let score = document.schema.score(&document.record.value) * sum;
        if score.is_nan() { 0.0 } else { score }
    }

    /// The part of a term's score that comes from its variants, or the other part.
    fn term_score(&self, scorer: Scorer, document: &Document<'_>, term: &Term, of_variants: bool) -> f64 {
        let weights = document.weights(term, of_variants);
        if weights.is_empty() {
            return 0.0;
        }
        let divisor = if of_variants { weights.len() + 1 } else { 1 };
        let frequency = weights.iter().sum::<f64>() / divisor as f64;

        let is_counted = |other: &&Document<'_>| {
            if of_variants { other.has_term(term) } else { !other.weights(term, false).is_empty() }
        };
        let count = || self.documents.iter().filter(is_counted).count();
        let matching = *self.matching.borrow_mut().entry((term, of_variants)).or_insert_with(count) as f64;
        let (all, length) = (self.documents.len() as f64, document.length());
        if scorer == Scorer::TfIdf {
            return libm::log2(1.0 + all / matching) * frequency / length;
        }
        let rarity = libm::log(1.0 + (all - matching + 0.5) / (matching + 0.5));
        rarity * 2.2 * frequency / (frequency + 1.2 * (0.25 + 0.75 * length / self.average_length))
    }
}

fn children(condition: &Condition) -> &[Condition] {
    match condition {
        Condition::And(parts) | Condition::Or(parts) => parts,
        Condition::Not(inner) | Condition::Optional(inner) | Condition::Weighted(_, inner) => {
            std::slice::from_ref(inner)
        }
        _ => &[],
    }
}

fn is_scored(condition: &Condition) -> bool {
    match condition {
        Condition::Term(_) | Condition::Phrase(_) | Condition::Optional(_) | Condition::Weighted(..) => true,
        Condition::Not(_) => false,
        _ => children(condition).iter().any(is_scored),
    }
}
