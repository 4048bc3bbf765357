//! Reads the fields of a definition from a hash or a JSON document.

use std::borrow::Cow;
use std::cell::Cell;
use std::cmp::Ordering;
use std::sync::Arc;

use hashbrown::HashTable;
use quorate_data::encodings::EncodingRules;
use quorate_data::index_definition::{Definition, Field, FieldKind, KeyType, VectorOptions};
use quorate_data::number::parse_f64;
use quorate_data::types::json::{Document, Kind, Node, Path, Steps};
use quorate_data::value::Value;
use rust_stemmers::Stemmer;
use smallvec::SmallVec;
use xxhash_rust::xxh3::xxh3_64;

use crate::budget::DOCUMENT_UNITS;
use crate::document_size::{DocumentSize, NUMBER_BYTES, SizeLimit, TERM_BYTES};
use crate::geo::Point;
use crate::text::{self, STOP_WORDS, lowercase};
use crate::vector::{self, Vector};
use crate::{CommandError, Result, panics};

/// The most tags, numbers, points, texts and vectors of one document.
pub(crate) const VALUES_MAX: usize = 1_000_000;
/// The most vectors in one field of a document. They are indexed in one step.
const VECTORS_MAX: usize = 65_536;
/// The limit for the JSON path of a field. Every node evaluates it after each write, so its work must follow
/// the size of the document.
const PATH_STEPS: usize = 16_384;
const PATH_STEPS_PER_BYTE: usize = 32;
/// The most matches of a JSON path, including nulls. They take 16 bytes each, and a path may match a value
/// many times.
pub(crate) const MATCHES_MAX: usize = 1 << 21;
/// A longer word is its own stem.
const STEMMED_BYTES_MAX: usize = 128;

pub(crate) const TOO_MANY_VALUES: CommandError =
    CommandError::fixed("ERR the document has more than 1000000 indexed values");
const TOO_MANY_VECTORS: CommandError = CommandError::fixed("ERR the value has more than 65536 vectors");
const TOO_MANY_STEPS: CommandError = CommandError::fixed(
    "ERR the JSON path needs too many steps for a document of this size, or has too many matches",
);
const NOT_A_STRING: CommandError = CommandError::fixed("ERR the value is not a string");
const NOT_A_NUMBER: CommandError = CommandError::fixed("ERR the value is not a number");
const NOT_A_POINT: CommandError = CommandError::fixed("ERR the value is not a valid longitude,latitude");
const NOT_A_VECTOR: CommandError = CommandError::fixed("ERR the value is not an array of numbers");

/// Whether the error of a field comes from one of the fixed limits.
pub(crate) fn is_limit(error: &CommandError) -> bool {
    [TOO_MANY_VALUES, TOO_MANY_VECTORS, TOO_MANY_STEPS]
        .iter()
        .any(|limit| error.text().starts_with(limit.text()))
}

type Few<T> = SmallVec<T, 1>;

/// The values of one field of a document.
#[derive(Debug, PartialEq)]
pub enum Values<'a> {
    /// The field is absent or null.
    Missing,
    /// See [`Schema::words`].
    Text(Few<&'a [u8]>),
    /// Split, trimmed and, unless the field is case-sensitive, in lower case.
    Tags(Few<Cow<'a, [u8]>>),
    /// None is NaN.
    Numbers(Few<f64>),
    /// Of a GEO field.
    Points(Few<Point>),
    /// Of a VECTOR field.
    Vectors(Vec<Vector>),
}

impl Values<'_> {
    pub(crate) fn count(&self) -> usize {
        match self {
            Self::Missing => 0,
            Self::Text(texts) => texts.len(),
            Self::Tags(tags) => tags.len(),
            Self::Numbers(numbers) => numbers.len(),
            Self::Points(points) => points.len(),
            Self::Vectors(vectors) => vectors.len(),
        }
    }

    /// An estimate of the memory that they do not share with the document.
    pub(crate) fn heap_bytes(&self) -> usize {
        let copied_bytes = match self {
            Self::Tags(tags) => {
                tags.iter().map(|tag| if let Cow::Owned(copy) = tag { copy.len() } else { 0 }).sum()
            }
            Self::Vectors(vectors) => vectors.iter().map(Vector::byte_len).sum(),
            _ => 0,
        };
        copied_bytes + self.count() * size_of::<Cow<'_, [u8]>>()
    }
}

/// What `SORTBY` compares.
#[derive(Clone, Debug, PartialEq)]
pub enum SortKey<'a> {
    /// It is not NaN.
    Number(f64),
    /// Compared by bytes.
    Text(Cow<'a, [u8]>),
}

impl Eq for SortKey<'_> {}

impl Ord for SortKey<'_> {
    #[inline]
    fn cmp(&self, other: &Self) -> Ordering {
        match (self, other) {
            // The addition turns -0 into 0.
            (Self::Number(a), Self::Number(b)) => (a + 0.0).total_cmp(&(b + 0.0)),
            (Self::Text(a), Self::Text(b)) => a.cmp(b),
            (Self::Number(_), Self::Text(_)) => Ordering::Less,
            (Self::Text(_), Self::Number(_)) => Ordering::Greater,
        }
    }
}

impl PartialOrd for SortKey<'_> {
    fn partial_cmp(&self, other: &Self) -> Option<Ordering> {
        Some(self.cmp(other))
    }
}

/// A hash field, or a JSON value other than null.
#[derive(Clone, Copy)]
enum Scalar<'a> {
    Bytes(&'a [u8]),
    Json(Kind<'a>),
}

impl<'a> Scalar<'a> {
    fn text(self) -> Result<&'a [u8]> {
        match self {
            Self::Bytes(text) | Self::Json(Kind::String(text)) => Ok(text),
            Self::Json(_) => Err(NOT_A_STRING),
        }
    }

    fn tag(self) -> Result<&'a [u8]> {
        match self {
            Self::Json(Kind::Boolean(is_true)) => Ok(if is_true { b"true" } else { b"false" }),
            _ => self.text(),
        }
    }

    fn number(self) -> Result<f64> {
        match self {
            Self::Bytes(text) => parse_f64(text).ok_or(NOT_A_NUMBER),
            Self::Json(Kind::Number(number)) => Ok(number.as_f64()),
            Self::Json(_) => Err(NOT_A_NUMBER),
        }
    }

    fn point(self) -> Result<Point> {
        Point::parse(self.text()?).ok_or(NOT_A_POINT)
    }
}

/// A definition, prepared for use.
pub struct Schema {
    /// The definition.
    pub definition: Arc<Definition>,
    /// The lookup of a hash field needs them.
    pub rules: EncodingRules,
    pub(crate) size_limit: SizeLimit,
    stop_words: HashTable<Vec<u8>>,
    stemmer: Stemmer,
    /// The work since [`Self::take_units`].
    units: Cell<usize>,
}

impl Schema {
    /// The rules are those of the keyspace whose values it reads.
    #[must_use]
    pub fn new(definition: Arc<Definition>, rules: EncodingRules) -> Self {
        let words: Vec<Vec<u8>> = match &definition.stop_words {
            Some(words) => words.iter().map(|word| lowercase(word).into_owned()).collect(),
            None => STOP_WORDS.split(' ').map(Vec::from).collect(),
        };
        let mut stop_words = HashTable::new();
        for word in words {
            stop_words
                .entry(xxh3_64(&word), |known| *known == word, |word: &Vec<u8>| xxh3_64(word))
                .insert(word);
        }
        Self {
            stemmer: text::stemmer(definition.language.as_deref()),
            definition,
            rules,
            size_limit: SizeLimit::default(),
            stop_words,
            units: Cell::new(0),
        }
    }

    /// The [budget](crate::Budget) units of the fields that were read since the last call.
    pub(crate) fn take_units(&self) -> usize {
        DOCUMENT_UNITS + self.units.take()
    }

    fn add_units(&self, more: usize) {
        self.units.update(|units| units.saturating_add(more));
    }

    /// The matches of a path, without nulls.
    fn find<'a>(
        &self,
        path: &[u8],
        document: &'a Document,
        size: &mut DocumentSize<'_>,
    ) -> Result<Few<Node<'a>>> {
        let mut parsing = Steps::default();
        let mut steps = Steps::at_most(PATH_STEPS + PATH_STEPS_PER_BYTE * document.byte_len())
            .with_matches_max(MATCHES_MAX);
        let before = steps.spent();
        let found = Path::parse_indexed(path, &mut parsing)?.find(document.root(), &mut steps);

        // The steps count towards the size, which thus bounds the time of all paths together.
        let spent = parsing.spent() + steps.spent() - before;
        self.add_units(path.len() + 4 * spent);
        size.add(spent)?;

        let mut nodes = found.map_err(|_| TOO_MANY_STEPS)?;
        nodes.retain(|node| node.kind() != Kind::Null);

        // Matches may contain each other.
        let bytes = nodes.iter().map(|node| node.byte_len()).sum();
        steps.charge_bytes(bytes).map_err(|_| TOO_MANY_STEPS)?;
        self.add_units(bytes / 4);
        size.add(bytes)?;
        Ok(nodes)
    }

    /// Whether a value has the type of the index.
    #[must_use]
    pub fn accepts(&self, value: &Value) -> bool {
        matches!(
            (self.definition.key_type, value),
            (KeyType::Hash, Value::Hash(_)) | (KeyType::Json, Value::Json(_))
        )
    }

    /// Whether a word in lower case is left out.
    #[must_use]
    pub fn is_stop_word(&self, word: &[u8]) -> bool {
        self.stop_words.find(xxh3_64(word), |known| known == word).is_some()
    }

    /// The stem of a word in lower case. A word with an escaped separator is an identifier, and its own stem.
    #[must_use]
    pub fn stem<'a>(&self, word: &'a [u8]) -> Cow<'a, [u8]> {
        let is_plain = word.len() <= STEMMED_BYTES_MAX && !word.iter().copied().any(text::is_separator);
        let text = is_plain.then(|| str::from_utf8(word).ok()).flatten();

        // The Greek stemmer panics at some words. They are their own stems too.
        match text.and_then(|text| panics::catch_expected(|| self.stemmer.stem(text))) {
            Some(Cow::Owned(stem)) if !stem.is_empty() => stem.into_bytes().into(),
            _ => word.into(),
        }
    }

    /// The words of one value of a text field, without stop words unless one is the whole value. With
    /// `INDEXEMPTY`, an empty text is a word.
    pub fn words<'a>(&self, field: usize, text: &'a [u8]) -> impl Iterator<Item = Cow<'a, [u8]>> {
        let empty = (text.is_empty() && self.definition.fields[field].indexes_empty).then_some(text.into());
        text::split(text).filter(|word| word.len() == text.len() || !self.is_stop_word(word)).chain(empty)
    }

    /// The values of a field.
    ///
    /// # Errors
    /// If a value of an indexed field has the wrong type. The index then leaves the document out.
    pub fn values<'a>(&self, field: usize, value: &'a Value) -> Result<Values<'a>> {
        self.values_within(field, value, &mut DocumentSize::default())
    }

    /// Like [`Self::values`], and adds the field to the size of its document, except for the words of a text.
    pub(crate) fn values_within<'a>(
        &self,
        field: usize,
        value: &'a Value,
        size: &mut DocumentSize<'_>,
    ) -> Result<Values<'a>> {
        let field = &self.definition.fields[field];
        self.typed_values(field, value, size).or_else(|error| {
            if !field.is_indexed && size.has_room(0) {
                return Ok(Values::Missing);
            }
            Err(CommandError::new(format!(
                "{} (field '{}')",
                error.text(),
                String::from_utf8_lossy(&field.name)
            )))
        })
    }

    fn typed_values<'a>(
        &self,
        field: &Field,
        value: &'a Value,
        size: &mut DocumentSize<'_>,
    ) -> Result<Values<'a>> {
        if let (FieldKind::Vector(options), Value::Json(document)) = (&field.kind, value) {
            let nodes = self.find(&field.identifier, document, size)?;
            return json_vectors(options, nodes, size);
        }

        let Some(scalars) = self.scalars(&field.identifier, value, size)? else { return Ok(Values::Missing) };
        let scalars = scalars.into_iter();
        Ok(match &field.kind {
            FieldKind::Text { .. } => Values::Text(scalars.map(Scalar::text).collect::<Result<_>>()?),
            FieldKind::Numeric => {
                size.add(scalars.len() * NUMBER_BYTES)?;
                Values::Numbers(scalars.map(Scalar::number).collect::<Result<_>>()?)
            }
            FieldKind::Geo => {
                size.add(scalars.len() * NUMBER_BYTES)?;
                Values::Points(scalars.map(Scalar::point).collect::<Result<_>>()?)
            }
            FieldKind::Vector(options) => {
                size.add(scalars.len() * vector::indexed_bytes(options))?;
                Values::Vectors(
                    scalars.map(|blob| Vector::from_blob(options, blob.text()?)).collect::<Result<_>>()?,
                )
            }
            FieldKind::Tag { separator, is_case_sensitive } => {
                let mut tags = Few::new();
                for scalar in scalars {
                    let parts = scalar.tag()?.split(|byte| Some(*byte) == *separator);
                    let parts = parts.map(|tag| if separator.is_some() { tag.trim_ascii() } else { tag });
                    for tag in parts.filter(|tag| field.indexes_empty || !tag.is_empty()) {
                        size.add(TERM_BYTES)?;
                        push(&mut tags, if *is_case_sensitive { tag.into() } else { lowercase(tag) })?;
                    }
                }
                Values::Tags(tags)
            }
        })
    }

    /// A hash field, or the matches of a path with arrays replaced by their elements. `None` if the field is
    /// missing.
    fn scalars<'a>(
        &self,
        identifier: &[u8],
        value: &'a Value,
        size: &mut DocumentSize<'_>,
    ) -> Result<Option<Few<Scalar<'a>>>> {
        let nodes = match value {
            Value::Hash(hash) => {
                let Some(bytes) = hash.get(&self.rules, identifier) else { return Ok(None) };
                size.add(bytes.len())?;
                self.add_units(bytes.len() / 4);
                return Ok(Some(SmallVec::from([Scalar::Bytes(bytes)])));
            }
            Value::Json(document) => self.find(identifier, document, size)?,
            _ => return Ok(None),
        };
        let mut scalars = Few::new();
        let mut add = |node: Node<'a>| match node.kind() {
            Kind::Null => Ok(()),
            kind => push(&mut scalars, Scalar::Json(kind)),
        };
        for &node in &nodes {
            if node.is_array() { node.items().try_for_each(&mut add)? } else { add(node)? }
        }
        Ok((!nodes.is_empty()).then_some(scalars))
    }

    fn first_scalar<'a>(&self, identifier: &[u8], value: &'a Value) -> Option<Scalar<'a>> {
        self.scalars(identifier, value, &mut DocumentSize::default()).ok()??.first().copied()
    }

    /// Whether sorting, grouping and comparisons ignore the case of a field. As in Redis, `SORTABLE` without
    /// `UNF` has that effect.
    pub(crate) fn ignores_case(&self, field: usize) -> bool {
        let field = &self.definition.fields[field];
        match field.kind {
            FieldKind::Numeric | FieldKind::Tag { is_case_sensitive: true, .. } => false,
            _ => field.is_sortable && !field.is_unnormalized,
        }
    }

    /// The first value of a field, in lower case if the field ignores case.
    #[must_use]
    pub fn sort_key<'a>(&self, field: usize, value: &'a Value) -> Option<SortKey<'a>> {
        let definition = &self.definition.fields[field];
        let scalar = self.first_scalar(&definition.identifier, value)?;
        if definition.kind == FieldKind::Numeric {
            return scalar.number().ok().map(SortKey::Number);
        }
        let text = scalar.tag().ok()?;
        Some(SortKey::Text(if self.ignores_case(field) { lowercase(text) } else { text.into() }))
    }

    /// The document's own score.
    #[must_use]
    pub fn score(&self, value: &Value) -> f64 {
        let own = self
            .definition
            .score_field
            .as_ref()
            .and_then(|field| self.first_scalar(field, value)?.number().ok());
        own.filter(|score| score.is_finite()).unwrap_or(self.definition.score)
    }
}

fn push<T>(values: &mut Few<T>, value: T) -> Result {
    (values.len() < VALUES_MAX).then(|| values.push(value)).ok_or(TOO_MANY_VALUES)
}

/// The matches are the elements of one vector, or vectors, or arrays of vectors.
fn json_vectors<'v>(
    options: &VectorOptions,
    nodes: Few<Node<'_>>,
    size: &mut DocumentSize<'_>,
) -> Result<Values<'v>> {
    fn vector<'a>(options: &VectorOptions, elements: impl Iterator<Item = Node<'a>>) -> Result<Vector> {
        let numbers =
            elements.take(options.dimensions + 1).map(|node| Scalar::Json(node.kind()).number().ok());
        Vector::from_numbers(options, numbers.collect::<Option<Vec<_>>>().ok_or(NOT_A_VECTOR)?.into_iter())
    }
    match nodes.first() {
        None => return Ok(Values::Missing),
        Some(first) if !first.is_array() => {
            size.add(vector::indexed_bytes(options))?;
            return Ok(Values::Vectors(vec![vector(options, nodes.into_iter())?]));
        }
        Some(_) => {}
    }
    let mut vectors = Few::new();
    let mut add = |node: Node<'_>| match node.is_array() {
        true if vectors.len() == VECTORS_MAX => Err(TOO_MANY_VECTORS),
        true => {
            size.add(vector::indexed_bytes(options))?;
            push(&mut vectors, vector(options, node.items())?)
        }
        false => Err(NOT_A_VECTOR),
    };
    for node in nodes {
        let is_nested = node.is_array() && node.items().next().is_some_and(Node::is_array);
        if is_nested { node.items().try_for_each(&mut add)? } else { add(node)? }
    }
    Ok(Values::Vectors(vectors.into_vec()))
}
