//! Orders the matches of a query, and returns the first ones. Ties go by key, because document IDs differ
//! between nodes.

use std::cmp::Ordering;

use quorate_data::index_definition::FieldKind;
use quorate_inject::{Bug, is_injected};
use roaring::RoaringBitmap;
use smallvec::SmallVec;

use super::Contents;
use super::dictionary::LOOKUP_UNITS;
use super::matching::Evaluation;
use super::ordered::number_code;
use crate::budget::{Budget, DOCUMENT_UNITS};
use crate::query::{Condition, Direction, Distance, Hit, Hits, Knn, Order, Query, Selection};
use crate::schema::SortKey;

/// This many documents are prefetched together.
const GROUP: usize = 32;

struct Ranked<'a> {
    value: Option<SortKey<'a>>,
    /// The first bytes in which keys can differ. They save most comparisons a cache miss.
    key_start: u64,
    id: u32,
}

/// The first documents in some order.
struct Top<'a> {
    evaluation: Evaluation<'a>,
    direction: Direction,
    limit: usize,
    /// All keys have the same bytes up to here.
    common_bytes: usize,
    best: Vec<Ranked<'a>>,
    /// Whether `best` starts with `limit` sorted documents.
    is_full: bool,
}

impl<'a> Top<'a> {
    fn new(evaluation: Evaluation<'a>, direction: Direction, limit: usize) -> Self {
        let common_bytes = match &evaluation.contents.schema.definition.prefixes[..] {
            [prefix] => prefix.len(),
            _ => 0,
        };
        Self { evaluation, direction, limit, common_bytes, best: Vec::new(), is_full: false }
    }

    fn key(&self, id: u32) -> &'a [u8] {
        self.evaluation.contents.documents.record(id).key()
    }

    #[inline]
    fn compare(&self, a: &Ranked<'_>, b: &Ranked<'_>) -> Ordering {
        let by_value = match (&a.value, &b.value) {
            (Some(a), Some(b)) if self.direction == Direction::Ascending => a.cmp(b),
            (a, b) => b.cmp(a),
        };
        by_value.then(a.key_start.cmp(&b.key_start)).then_with(|| self.key(a.id).cmp(self.key(b.id)))
    }

    async fn offer(&mut self, id: u32, value: Option<SortKey<'a>>) {
        let mut start = [0; 8];
        start.iter_mut().zip(&self.key(id)[self.common_bytes..]).for_each(|(to, from)| *to = *from);
        let key_start =
            if is_injected(Bug::TiesByDocumentId) { id.into() } else { u64::from_be_bytes(start) };
        let ranked = Ranked { value, key_start, id };
        if !self.is_full
            || self.best[..self.limit].last().is_some_and(|last| self.compare(&ranked, last).is_lt())
        {
            self.best.push(ranked);
        }
        if self.best.len() / 2 >= self.limit.max(GROUP) {
            Box::pin(self.sort()).await;
            self.is_full = true;
        }
    }

    async fn sort(&mut self) {
        let best = std::mem::take(&mut self.best);
        self.best = self.evaluation.budget.sort(best, &|a, b| self.compare(a, b)).await;
        self.best.truncate(self.limit);
    }

    async fn into_ids(mut self) -> Vec<u32> {
        self.sort().await;
        self.best.iter().map(|ranked| ranked.id).collect()
    }
}

/// The distances that a query returns, each with its radius.
fn outputs(query: &Query) -> Vec<Option<(&Distance, f64)>> {
    let mut outputs = vec![None; query.distance_names.len()];
    let mut found = Vec::from_iter(query.knn.iter().map(|knn| (&knn.distance, f64::INFINITY)));
    let mut conditions = Vec::from_iter((outputs.len() > found.len()).then_some(&query.condition));
    while let Some(condition) = conditions.pop() {
        match condition {
            Condition::And(parts) | Condition::Or(parts) => conditions.extend(parts),
            Condition::Not(inner) | Condition::Optional(inner) | Condition::Weighted(_, inner) => {
                conditions.push(inner)
            }
            Condition::VectorRange(distance, radius) => found.push((distance, *radius)),
            _ => {}
        }
    }
    for (distance, radius) in found {
        distance.output.inspect(|at| outputs[*at] = Some((distance, radius)));
    }
    outputs
}

/// Whether a condition takes some work for each matching document. The others combine bitmaps, which is
/// quicker than taking a sample.
fn is_costly(condition: &Condition) -> bool {
    match condition {
        Condition::Phrase(_) | Condition::Range(..) | Condition::Geo(..) | Condition::VectorRange(..) => true,
        Condition::And(parts) | Condition::Or(parts) => parts.iter().any(is_costly),
        Condition::Not(inner) | Condition::Weighted(_, inner) => is_costly(inner),
        Condition::All
        | Condition::Term(_)
        | Condition::Optional(_)
        | Condition::Tag(..)
        | Condition::Missing(_) => false,
    }
}

impl Contents {
    pub(crate) async fn select(&self, selection: &Selection, budget: &Budget) -> Hits {
        let evaluation = Evaluation { contents: self, budget };
        let ids = evaluation.query(&selection.query).await;
        let hits = if selection.limit == 0 { Vec::new() } else { evaluation.hits(selection, &ids).await };
        Hits { total: ids.len() as usize, hits }
    }
}

impl Evaluation<'_> {
    async fn query(self, query: &Query) -> RoaringBitmap {
        let Contents { documents, schema, valid, .. } = self.contents;
        let mut named = RoaringBitmap::new();
        for key in query.keys.iter().flatten() {
            assert!(!(is_injected(Bug::IndexPanics) && key == b"panic"), "injected bug");
            named.extend(documents.find(schema.rules.hash(key), key).filter(|id| valid.contains(*id)));
            self.budget.spend(LOOKUP_UNITS).await;
        }
        let within = if query.keys.is_some() { &named } else { valid };
        match &query.knn {
            Some(knn) => Box::pin(self.nearest(knn, &query.condition, within)).await,
            None => self.matches(&query.condition, within).await,
        }
    }

    /// The nearest of the candidates that match.
    async fn nearest(self, knn: &Knn, condition: &Condition, within: &RoaringBitmap) -> RoaringBitmap {
        let vectors = self.vectors(knn.distance.field);
        let filter = async |ids: RoaringBitmap| self.matches(condition, &(ids & within)).await;
        let found = if is_costly(condition)
            && let Some(found) = vectors.nearest_if_broad(knn, &filter, self.budget).await
        {
            found
        } else {
            let matched = self.matches(condition, within).await;
            vectors.nearest(knn, self.filter(&matched), self.budget).await
        };

        let mut top = Top::new(self, Direction::Ascending, knn.count);
        for (id, distance) in found {
            top.offer(id, Some(SortKey::Number(distance))).await;
            self.budget.spend(DOCUMENT_UNITS).await;
        }
        self.to_set(&top.into_ids().await).await
    }

    async fn to_set(self, ids: &[u32]) -> RoaringBitmap {
        let mut set = RoaringBitmap::new();
        for id in ids {
            set.insert(*id);
            self.budget.spend(4).await;
        }
        set
    }

    async fn hits(self, selection: &Selection, matched: &RoaringBitmap) -> Vec<Hit> {
        let (Selection { query, scorer, order, limit }, documents) = (selection, &self.contents.documents);
        let (outputs, mut scores) = (outputs(query), None);
        if let Some(scorer) =
            scorer.filter(|scorer| *order == Order::Score && self.scores_differ(*scorer, &query.condition))
        {
            scores = Some(self.scores(scorer, &query.condition, matched).await);
        }
        let (direction, leading) = match *order {
            Order::Field(field, direction) => {
                (direction, self.leading(field, direction, *limit, matched).await)
            }
            Order::Distance(_, direction) => (direction, None),
            Order::Score | Order::Key => (Direction::Descending, None),
        };
        let (mut top, mut rest) =
            (Top::new(self, direction, *limit), leading.as_ref().unwrap_or(matched).iter());
        while let group @ [_, ..] = rest.next_many(&mut [0; GROUP]) {
            documents.prefetch(group);
            for &id in &*group {
                let value = &documents.record(id).value;
                let sort_key = match *order {
                    Order::Field(field, _) => self.contents.schema.sort_key(field, value),
                    Order::Distance(at, _) => self.distance(outputs[at], id).await.map(SortKey::Number),
                    Order::Score | Order::Key => {
                        scores.as_ref().map(|scores| SortKey::Number(scores.get(id)))
                    }
                };
                top.offer(id, sort_key).await;
                self.budget.spend(self.contents.schema.take_units()).await;
            }
        }
        let ids = top.into_ids().await;
        if let (Some(scorer), None) = (scorer, &scores) {
            scores = Some(self.scores(*scorer, &query.condition, &self.to_set(&ids).await).await);
        }
        let mut hits = Vec::with_capacity(ids.len());
        for id in ids {
            let mut distances = SmallVec::new();
            for output in &outputs {
                distances.push(self.distance(*output, id).await);
            }
            let score = scores.as_ref().map_or(0.0, |scores| scores.get(id));
            hits.push(Hit { record: documents.record(id).clone(), score, distances });
            self.budget.spend(DOCUMENT_UNITS).await;
        }
        hits
    }

    async fn distance(self, output: Option<(&Distance, f64)>, id: u32) -> Option<f64> {
        let (distance, radius) = output?;
        self.budget.spend(4 * DOCUMENT_UNITS).await;
        self.vectors(distance.field).distance_to(id, &distance.vector).filter(|distance| *distance <= radius)
    }

    /// A few matches that include the first `limit` by a numeric field. `None` unless that field's index
    /// finds them quickly.
    async fn leading(
        self,
        field: usize,
        direction: Direction,
        limit: usize,
        matched: &RoaringBitmap,
    ) -> Option<RoaringBitmap> {
        let (Contents { schema, documents, fields, .. }, count) = (self.contents, matched.len() as usize);
        let (ordered, entries_max) = (&fields[field].ordered, 4 * count);
        let expected_entries = limit.saturating_mul(ordered.len()) / count.max(1);
        if schema.definition.fields[field].kind != FieldKind::Numeric
            || limit > count / 4
            || expected_entries > count
        {
            return None;
        }
        let (mut entries, mut ids, mut last_code) = (ordered.range(0..=u64::MAX), RoaringBitmap::new(), 0);
        for _ in 0..entries_max {
            let (code, id) =
                if direction == Direction::Ascending { entries.next() } else { entries.next_back() }?;
            if code != last_code && ids.len() >= limit as u64 {
                return Some(ids);
            }
            self.budget.spend(4).await;
            if matched.contains(id) {
                // A document with several numbers is ordered by its first.
                let value = &documents.record(id).value;
                if matches!(
                    schema.sort_key(field, value), Some(SortKey::Number(first)) if number_code(first) == code
                ) {
                    ids.insert(id);
                    last_code = code;
                }
                self.budget.spend(self.contents.schema.take_units()).await;
            }
        }
        None
    }
}
