//! Reads the fields of a document, and decides whether an index takes it.
//!
//! The decision is a function of the definition, the document and `search-document-max`, so it is the same on
//! all nodes (R209). It is made before the index changes, so a refusal or a panic leaves nothing to undo.

use std::pin::pin;

use hashbrown::HashTable;
use quorate_data::index_definition::FieldKind;
use quorate_data::value::Value;
use quorate_inject::{Bug, is_injected};
use smallvec::SmallVec;
use xxhash_rust::xxh3::xxh3_64;

use crate::budget::Budget;
use crate::document_size::{DocumentSize, TERM_BYTES};
use crate::schema::{Schema, TOO_MANY_VALUES, VALUES_MAX, Values, is_limit};
use crate::{CommandError, Record, Result, panics};

/// The longest key of a document. Each index has its own copies of a key.
pub(crate) const KEY_BYTES_MAX: usize = 64 << 10;
/// The units of hashing a word and looking it up.
const WORD_UNITS: usize = 8;

const KEY_TOO_LONG: CommandError = CommandError::fixed("ERR the key is longer than 65536 bytes");
const PANICKED: CommandError =
    CommandError::fixed("ERR internal error while the document was read. The server's log has the details");

/// Why an index leaves a document out.
pub(crate) struct Refusal {
    pub(crate) error: CommandError,
    /// The cause is a value of the wrong type, and not a limit or a panic.
    pub(crate) is_invalid_value: bool,
}

/// A document that an index takes.
#[derive(Default)]
pub(crate) struct Admitted<'a> {
    /// The values of each field of the definition.
    pub(crate) fields: SmallVec<Values<'a>, 8>,
    /// An upper bound on the size of its distinct words, if its texts are so long that their length gives no
    /// useful one.
    pub(crate) word_bytes: Option<usize>,
}

/// An earlier version of a document, with its [`Admitted::word_bytes`].
pub(crate) type Earlier<'a> = (&'a Value, usize);

/// The decision on one document.
pub(crate) struct Admission<'s> {
    schema: &'s Schema,
    budget: &'s Budget,
    size: DocumentSize<'s>,
    /// Gets the memory that the reading holds, whenever that changes.
    report_held: &'s dyn Fn(usize),
    /// The memory of the values that were read.
    value_bytes: usize,
}

impl<'s> Admission<'s> {
    pub(crate) fn new(schema: &'s Schema, budget: &'s Budget, report_held: &'s dyn Fn(usize)) -> Self {
        Self { schema, budget, size: DocumentSize::within(&schema.size_limit), report_held, value_bytes: 0 }
    }

    /// Reads a document. `earlier` only saves time, and never changes the decision.
    pub(crate) async fn decide<'a>(
        mut self,
        record: &'a Record,
        earlier: Option<Earlier<'_>>,
    ) -> std::result::Result<Admitted<'a>, Refusal> {
        if record.key().len() > KEY_BYTES_MAX {
            return Err(Refusal { error: KEY_TOO_LONG, is_invalid_value: false });
        }

        let outcome = panics::catch(pin!(self.read(&record.value, earlier))).await;
        match outcome {
            Some(Ok(admitted)) => Ok(admitted),
            Some(Err(error)) => {
                let is_invalid_value = self.size.has_room(0) && !is_limit(&error);
                Err(Refusal { error, is_invalid_value })
            }
            None => Err(Refusal { error: PANICKED, is_invalid_value: false }),
        }
    }

    async fn read<'a>(&mut self, value: &'a Value, earlier: Option<Earlier<'_>>) -> Result<Admitted<'a>> {
        if is_injected(Bug::IndexPanics)
            && let Value::Hash(hash) = value
        {
            assert!(hash.get(&self.schema.rules, b"panic").is_none(), "injected bug");
        }

        let mut fields = SmallVec::new();
        let mut count = 0;
        for field in 0..self.schema.definition.fields.len() {
            let values = self.schema.values_within(field, value, &mut self.size);
            self.value_bytes += values.as_ref().map_or(0, Values::heap_bytes);
            (self.report_held)(self.value_bytes);
            self.budget.spend(self.schema.take_units()).await;

            let values = values?;
            count += values.count();
            if count > VALUES_MAX {
                return Err(TOO_MANY_VALUES);
            }
            fields.push(values);
        }

        // Counting words takes about as long as indexing them, so it is left to the few documents that could
        // exceed the limit.
        let most_bytes =
            self.indexed_texts(&fields).map(|(field, texts)| self.most_word_bytes(field, texts)).sum();
        if self.size.has_room(most_bytes) {
            self.size.add(most_bytes)?;
            return Ok(Admitted { fields, word_bytes: None });
        }

        let word_bytes = Box::pin(self.add_long_texts(&fields, earlier)).await?;
        Ok(Admitted { fields, word_bytes: Some(word_bytes) })
    }

    /// The text fields whose words get postings, with their values.
    fn indexed_texts<'f, 'a>(
        &self,
        fields: &'f [Values<'a>],
    ) -> impl Iterator<Item = (usize, &'f [&'a [u8]])> + use<'s, 'f, 'a> {
        let definitions = &self.schema.definition.fields;
        fields.iter().enumerate().filter_map(move |(field, values)| match values {
            Values::Text(texts) if definitions[field].is_indexed => Some((field, &texts[..])),
            _ => None,
        })
    }

    /// The size of one distinct word of a field.
    fn bytes_per_word(&self, field: usize) -> usize {
        match self.schema.definition.fields[field].kind {
            FieldKind::Text { is_stemmed: true, .. } => 2 * TERM_BYTES,
            _ => TERM_BYTES,
        }
    }

    /// An upper bound on the size of the words of some texts. Each word but the last takes at least one byte
    /// and a separator.
    fn most_word_bytes(&self, field: usize, texts: &[&[u8]]) -> usize {
        texts.iter().map(|text| text.len() / 2 + 1).sum::<usize>() * self.bytes_per_word(field)
    }

    /// Adds the words of a document with long texts to its size, and returns an upper bound on their part.
    async fn add_long_texts(&mut self, fields: &[Values<'_>], earlier: Option<Earlier<'_>>) -> Result<usize> {
        // A small change of a large document must not split all its text again.
        if let Some((earlier, earlier_bytes)) = earlier {
            let most_bytes = earlier_bytes + self.most_added_bytes(fields, earlier).await;
            if self.size.has_room(most_bytes) {
                return self.size.add(most_bytes).map(|()| most_bytes);
            }
        }

        let mut word_bytes = 0;
        for (field, texts) in self.indexed_texts(fields) {
            word_bytes += self.add_distinct_words(field, texts).await?;
        }
        Ok(word_bytes)
    }

    /// An upper bound on the size of the words that an earlier version lacks.
    async fn most_added_bytes(&self, fields: &[Values<'_>], earlier: &Value) -> usize {
        let mut most_bytes = 0;
        for (field, texts) in self.indexed_texts(fields) {
            let unchanged = match self.schema.values(field, earlier) {
                Ok(Values::Text(old)) => texts.iter().zip(&old).take_while(|(new, old)| new == old).count(),
                _ => 0,
            };
            most_bytes += self.most_word_bytes(field, &texts[unchanged..]);
            self.budget.spend(self.schema.take_units()).await;
        }
        most_bytes
    }

    /// Adds the distinct words of a field to the size, and returns their part. It stops at the limit, which
    /// thus bounds its own memory.
    async fn add_distinct_words(&mut self, field: usize, texts: &[&[u8]]) -> Result<usize> {
        let schema = self.schema;
        let bytes_per_word = self.bytes_per_word(field);

        let mut hashes = HashTable::<u64>::new();
        for word in texts.iter().flat_map(|text| schema.words(field, text)) {
            let hash = xxh3_64(&word);
            if hashes.find(hash, |known| *known == hash).is_none() {
                self.size.add(bytes_per_word)?;
                hashes.insert_unique(hash, hash, |known| *known);
                (self.report_held)(self.value_bytes + hashes.allocation_size());
            }
            self.budget.spend(WORD_UNITS + word.len() / 8).await;
        }

        (self.report_held)(self.value_bytes);
        Ok(hashes.len() * bytes_per_word)
    }
}
