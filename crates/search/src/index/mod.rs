//! The contents of an index, and how an update changes them.
//!
//! | module | contents |
//! |---|---|
//! | `documents`, `dictionary`, `words`, `ordered` | the documents, and the indexes of tags, texts and numbers |
//! | `repeated`, `occurrences`, `block` | the positions of words |
//! | `activity` | what the node sees of an update in progress |
//! | `matching`, `phrase` | which documents match |
//! | `scoring`, `ranking` | their scores and their order |

mod activity;
mod block;
mod dictionary;
mod documents;
mod matching;
mod occurrences;
mod ordered;
mod phrase;
mod ranking;
mod repeated;
mod scoring;
mod words;

use std::collections::BTreeMap;
use std::rc::Rc;

use quorate_data::index_definition::FieldKind;
use quorate_data::small_bytes::SmallBytes;
use quorate_data::value::Value;
use quorate_inject::{Bug, is_injected};
use quorate_memory::Reclaimer;
use roaring::RoaringBitmap;

pub(crate) use self::activity::Activity;
pub use self::activity::LeftOut;
use self::dictionary::{Dictionary, LOOKUP_UNITS};
use self::documents::Documents;
use self::ordered::{Ordered, number_code};
use self::words::{Change, Words};
use crate::admission::{Admission, Admitted, Earlier};
use crate::budget::{Budget, DOCUMENT_UNITS};
use crate::record::Record;
use crate::schema::{Schema, Values};
use crate::vector::{Graphs, Vectors};
use crate::{CommandError, Held, TransientMemory};

/// A value up to this size is freed at once.
const SMALL_VALUE_BYTES: usize = 16 << 10;
/// With fewer bytes of documents, the fixed costs of an index would distort an estimate of its growth.
const SAMPLE_BYTES_MIN: usize = 128 << 10;

/// What `FT.INFO` and the metrics report.
#[derive(Clone, Debug, Default)]
pub struct Statistics {
    /// The documents that a search can find.
    pub documents: usize,
    /// The keys that are left out now, because a field has an invalid value or a limit is exceeded.
    pub failures: usize,
    /// The distinct tags and words of each field.
    pub terms: usize,
    /// The pairs of a document and a term, a number or a point.
    pub postings: usize,
    /// An estimate of all memory that the index does not share with the keyspace.
    pub memory_bytes: usize,
    /// The size of the values of all documents.
    pub document_bytes: usize,
    /// The part of `memory_bytes` that belongs to vector fields.
    pub vector_bytes: usize,
    /// The vectors that are not in their graph yet.
    pub vectors_waiting: usize,
    /// The key that was last left out, and the reason.
    pub last_failure: Option<(Vec<u8>, CommandError)>,
}

impl Statistics {
    /// The highest estimate of the size of an index, for each byte of a document. Distinct short words come
    /// close to it.
    pub const GROWTH_MAX: usize = 16;

    /// An estimate of the memory that the index needs for further documents of this size.
    #[must_use]
    pub fn expected_bytes(&self, added_bytes: usize) -> usize {
        let ratio = self.memory_bytes as f64 / self.document_bytes.max(SAMPLE_BYTES_MIN) as f64;
        (added_bytes as f64 * ratio.min(Self::GROWTH_MAX as f64)) as usize
    }
}

/// The index of one field. Its type decides which of the structures is used.
#[derive(Default)]
struct FieldIndex {
    dictionary: Dictionary,
    words: Words,
    ordered: Ordered,
    vectors: Option<Box<Vectors>>,
    missing: RoaringBitmap,
}

impl FieldIndex {
    fn memory_bytes(&self) -> usize {
        let vector_bytes = self.vectors.as_ref().map_or(0, |vectors| vectors.memory_bytes());
        self.dictionary.memory_bytes()
            + self.words.memory_bytes()
            + self.ordered.memory_bytes()
            + vector_bytes
    }
}

pub(crate) struct Contents {
    pub(crate) activity: Rc<Activity>,
    schema: Rc<Schema>,
    memory: TransientMemory,
    documents: Documents,
    document_bytes: usize,
    /// The documents that are not left out.
    valid: RoaringBitmap,
    /// The [`Admitted::word_bytes`] of those that have them.
    word_bytes: BTreeMap<u32, usize>,
    fields: Vec<FieldIndex>,
    last_failure: Option<(SmallBytes, CommandError)>,
}

/// An estimate of the memory of a value.
#[expect(clippy::disallowed_methods, reason = "indexes are node-local")]
pub(crate) fn value_bytes(value: &Value) -> usize {
    value.memory_bytes()
}

/// Frees a value in steps.
#[expect(clippy::disallowed_methods, reason = "indexes are node-local")]
pub(crate) async fn free_value(value: Value, budget: &Budget) {
    let bytes = value_bytes(&value);
    if bytes <= SMALL_VALUE_BYTES {
        return budget.spend(DOCUMENT_UNITS + bytes / 64).await;
    }
    let mut reclaimer = Reclaimer::default();
    reclaimer.push(value);
    while !reclaimer.is_empty() {
        budget.spend(4 * reclaimer.free(1000).work).await;
    }
}

#[expect(clippy::disallowed_methods, reason = "indexes are node-local")]
async fn free_record(record: Rc<Record>, memory: &TransientMemory, budget: &Budget) {
    match Rc::try_unwrap(record) {
        Ok(record) => free_value(record.value, budget).await,
        Err(record) => {
            let size = quorate_memory::size(&record.value, 1000);
            let own = size_of::<(Record, Held, [usize; 2])>() + record.key.heap_bytes();
            record
                .held
                .get_or_init(|| Box::new(memory.hold(own + size.bytes.max(value_bytes(&record.value)))));
            budget.spend(DOCUMENT_UNITS + size.work).await;
        }
    }
}

impl Contents {
    pub(crate) fn new(db: usize, schema: Rc<Schema>, graphs: &Graphs, memory: TransientMemory) -> Self {
        let definition = &schema.definition;
        let fields = definition.fields.iter().enumerate().map(|(at, field)| FieldIndex {
            words: Words::new(matches!(field.kind, FieldKind::Text { is_stemmed: true, .. })),
            vectors: matches!(field.kind, FieldKind::Vector(_))
                .then(|| Box::new(Vectors::new(db, definition, at, graphs))),
            ..FieldIndex::default()
        });
        Self {
            activity: Rc::default(),
            fields: fields.collect(),
            word_bytes: BTreeMap::new(),
            schema,
            memory,
            documents: Documents::new(),
            document_bytes: 0,
            valid: RoaringBitmap::new(),
            last_failure: None,
        }
    }

    /// The current value of a key.
    pub(crate) fn get(&self, hash: u64, key: &[u8]) -> Option<&Value> {
        self.documents.find(hash, key).map(|id| &self.documents.record(id).value)
    }

    /// Sets or removes a document. The old value tells which postings to remove, and fields that are
    /// unchanged keep theirs.
    pub(crate) async fn update(&mut self, hash: u64, key: SmallBytes, value: Option<Value>, budget: &Budget) {
        assert!(!(is_injected(Bug::IndexPanics) && key.as_bytes().ends_with(b"panic")), "injected bug");
        let id = match self.documents.find(hash, key.as_bytes()) {
            Some(id) => id,
            None if value.is_some() => self.documents.allocate(hash),
            None => return budget.spend(DOCUMENT_UNITS).await,
        };
        let new = value.map(|value| Rc::new(Record::new(key.as_bytes(), value)));
        let mut counted_bytes = self.documents.memory_bytes;
        let old = self.documents.replace(hash, id, new.clone());
        self.activity.resize(&mut counted_bytes, self.documents.memory_bytes);
        let [old_bytes, new_bytes] =
            [&old, &new].map(|record| record.as_ref().map_or(0, |it| value_bytes(&it.value)));
        self.document_bytes = (self.document_bytes + new_bytes).saturating_sub(old_bytes);

        // A document that is removed or left out has no fields.
        let earlier = old.as_ref().map(|old| &old.value).zip(self.word_bytes.remove(&id));
        let Admitted { fields, word_bytes } = match &new {
            Some(new) => self.admit(new, earlier, budget).await,
            None => Admitted::default(),
        };
        self.word_bytes.extend(word_bytes.map(|bytes| (id, bytes)));

        let was_valid = if fields.is_empty() { self.valid.remove(id) } else { !self.valid.insert(id) };
        for field in 0..self.fields.len() {
            if !self.schema.definition.fields[field].is_indexed {
                continue;
            }
            if let Some(old) = old.as_ref().filter(|_| was_valid) {
                let values = self.schema.values(field, &old.value).expect("the document was valid");
                budget.spend(self.schema.take_units()).await;
                if fields.get(field) == Some(&values) {
                    continue;
                }
                if let (Values::Text(old), Some(Values::Text(new))) = (&values, fields.get(field))
                    && !old.is_empty()
                    && let Some(appended) = new.strip_prefix(&old[..])
                {
                    self.change_texts(id, field, appended, Change::Append, budget).await;
                    continue;
                }
                self.set_postings(id, field, &values, false, budget).await;
            }
            if let Some(values) = fields.get(field) {
                self.set_postings(id, field, values, true, budget).await;
            }
        }

        drop(fields);
        self.activity.held_bytes.set(0);
        if let Some(old) = old {
            free_record(old, &self.memory, budget).await;
        }
    }

    /// Reads a document. If it is left out, this notes the reason and returns no fields.
    async fn admit<'a>(
        &mut self,
        record: &'a Record,
        earlier: Option<Earlier<'_>>,
        budget: &Budget,
    ) -> Admitted<'a> {
        let report_held = |bytes| self.activity.held_bytes.set(bytes);
        let refusal = match Admission::new(&self.schema, budget, &report_held).decide(record, earlier).await {
            Ok(admitted) => return admitted,
            Err(refusal) => refusal,
        };

        if !refusal.is_invalid_value {
            self.activity.report(record.key(), &refusal.error);
        }
        self.last_failure = Some((record.key.clone(), refusal.error));
        Admitted::default()
    }

    /// Changes the postings of a text field, and the length of the document.
    async fn change_texts(
        &mut self,
        id: u32,
        field: usize,
        texts: &[&[u8]],
        change: Change,
        budget: &Budget,
    ) {
        let words = &mut self.fields[field].words;
        let mut counted_bytes = words.memory_bytes();
        let report_bytes = |bytes| self.activity.resize(&mut counted_bytes, bytes);
        let count = words.change((&self.schema, field), id, texts, change, report_bytes, budget).await as i64;
        self.documents.add_length(id, if change == Change::Remove { -count } else { count });
    }

    /// Inserts or removes the postings of one field of a document.
    async fn set_postings(
        &mut self,
        id: u32,
        field: usize,
        values: &Values<'_>,
        inserts: bool,
        budget: &Budget,
    ) {
        let (schema, index) = (&*self.schema, &mut self.fields[field]);
        let set_term = if inserts { Dictionary::insert } else { Dictionary::remove };

        // The node checks its memory between steps, so the count must be current at each.
        let mut counted_bytes = index.memory_bytes();
        let mut spend = |index: &FieldIndex, units| {
            self.activity.resize(&mut counted_bytes, index.memory_bytes());
            budget.spend(units)
        };

        match values {
            Values::Missing if !schema.definition.fields[field].indexes_missing => {}
            Values::Missing if inserts => _ = index.missing.insert(id),
            Values::Missing => _ = index.missing.remove(id),
            Values::Text(texts) => {
                let change = if inserts { Change::Insert } else { Change::Remove };
                self.change_texts(id, field, texts, change, budget).await;
            }
            Values::Tags(_) if !inserts && is_injected(Bug::IndexKeepsOldPostings) => {}
            Values::Tags(tags) => {
                for tag in tags {
                    set_term(&mut index.dictionary, tag, id);
                    spend(index, LOOKUP_UNITS + tag.len() / 8).await;
                }
            }
            Values::Numbers(numbers) => {
                for number in numbers {
                    index.ordered.set(number_code(*number), id, inserts);
                    spend(index, LOOKUP_UNITS).await;
                }
            }
            Values::Points(points) => {
                for point in points {
                    index.ordered.set(point.code(), id, inserts);
                    spend(index, LOOKUP_UNITS).await;
                }
            }
            Values::Vectors(values) => {
                let vectors = index.vectors.as_mut().expect("a vector field");
                if inserts {
                    vectors.insert(id, values)
                } else {
                    vectors.remove(id)
                }
                spend(index, 10 * LOOKUP_UNITS * values.len()).await;
            }
        }
    }

    pub(crate) fn end_backfill(&mut self) {
        self.fields
            .iter_mut()
            .flat_map(|field| &mut field.vectors)
            .for_each(|vectors| vectors.end_backfill());
    }

    /// The tags of a field, in ascending order.
    pub(crate) fn tags(&self, field: usize) -> impl ExactSizeIterator<Item = &[u8]> {
        self.fields[field].dictionary.terms()
    }

    /// The documents that a search can find.
    pub(crate) fn records(&self) -> impl Iterator<Item = &Rc<Record>> {
        self.valid.iter().map(|id| self.documents.record(id))
    }

    pub(crate) fn statistics(&self) -> Statistics {
        let sum = |of: fn(&FieldIndex) -> usize| self.fields.iter().map(of).sum::<usize>();
        let vector_bytes = sum(|field| field.vectors.as_ref().map_or(0, |vectors| vectors.memory_bytes()));
        let documents = self.valid.len() as usize;
        Statistics {
            documents,
            failures: self.documents.count() - documents,
            terms: sum(|field| field.dictionary.terms().len() + field.words.len()),
            postings: sum(|field| field.dictionary.postings + field.words.postings + field.ordered.len()),
            memory_bytes: self.documents.memory_bytes + sum(FieldIndex::memory_bytes),
            document_bytes: self.document_bytes,
            vector_bytes,
            vectors_waiting: sum(|field| field.vectors.as_ref().map_or(0, |vectors| vectors.waiting())),
            last_failure: self
                .last_failure
                .as_ref()
                .map(|(key, error)| (key.as_bytes().to_vec(), error.clone())),
        }
    }

    pub(crate) async fn free(self, budget: &Budget) {
        for record in self.documents.into_records() {
            free_record(record, &self.memory, budget).await;
        }
        for field in self.fields {
            field.dictionary.free(budget).await;
            field.words.free(budget).await;
            field.ordered.free(budget).await;
            if let Some(vectors) = field.vectors {
                vectors.free(budget).await;
            }
        }
    }
}
