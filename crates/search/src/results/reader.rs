//! Reads the columns of a row, for a computation or for the reply.

use std::borrow::Cow;

use quorate_data::index_definition::{FieldKind, KeyType};
use quorate_data::number::parse_f64;
use quorate_data::types::json::{Format, Kind, Node, Number, Path, Steps, TextWriter};
use quorate_data::value::Value;
use quorate_resp::{Protocol, Writer};
use smallvec::SmallVec;

use super::columns::{Attribute, Columns, Source};
use super::datum::{Datum, integer_text};
use super::envelope;
use super::memory::Memory;
use crate::budget::{Budget, DOCUMENT_UNITS};
use crate::query::Hit;
use crate::schema::MATCHES_MAX;
use crate::{Result, Schema, SortKey};

/// The length of the longest escape of one byte in JSON text.
const ESCAPE_BYTES: usize = 6;

/// A document or a group, with the values that were computed for it.
pub(crate) struct Row {
    pub(crate) hit: Option<Hit>,
    pub(crate) computed: Vec<Datum>,
}

impl Row {
    /// The document is not counted, because the index shares it.
    pub(crate) fn bytes(&self) -> usize {
        size_of::<Self>() + self.computed.iter().map(Datum::bytes).sum::<usize>()
    }

    pub(crate) fn hit(&self) -> &Hit {
        self.hit.as_ref().expect("a group has only computed columns")
    }
}

impl From<Hit> for Row {
    fn from(hit: Hit) -> Self {
        Self { hit: Some(hit), computed: Vec::new() }
    }
}

/// The value of a column, before any conversion.
enum Found<'r> {
    Bytes(&'r [u8]),
    /// At least one match of a JSON path.
    Nodes(SmallVec<Node<'r>, 1>),
    Datum(Datum),
}

/// Reads rows within the limits of one query.
pub(crate) struct Reader<'a> {
    pub(crate) schema: &'a Schema,
    columns: &'a Columns,
    /// The hash field and the JSON path of each attribute.
    locations: Vec<(&'a [u8], Option<Path<'a>>)>,
    pub(crate) budget: &'a Budget,
    pub(crate) memory: Memory,
}

impl<'a> Reader<'a> {
    pub(crate) async fn new(
        schema: &'a Schema,
        columns: &'a Columns,
        bytes_max: usize,
        budget: &'a Budget,
    ) -> Result<Self> {
        let is_json = schema.definition.key_type == KeyType::Json;
        let (mut locations, mut steps) = (Vec::new(), Steps::default());
        for attribute in &columns.attributes {
            let (identifier, is_path) = match attribute {
                Attribute::Field(field) => (&schema.definition.fields[*field].identifier[..], is_json),
                Attribute::Other(name) => (&name[..], is_json && name.starts_with(b"$")),
            };
            let before = steps.spent();
            locations.push((
                identifier,
                is_path.then(|| Path::parse_indexed(identifier, &mut steps)).transpose()?,
            ));
            budget.spend(identifier.len() + steps.spent() - before).await;
        }
        Ok(Self { schema, columns, locations, budget, memory: Memory::new(bytes_max) })
    }

    async fn find<'r>(&self, row: &'r Row, source: Source) -> Result<Option<Found<'r>>> {
        let mut steps = Steps::default().with_matches_max(MATCHES_MAX);
        let found = match source {
            Source::Computed(position) => Some(Found::Datum(row.computed[position].clone())),
            Source::Key => Some(Found::Bytes(row.hit().record.key())),
            Source::Score => Some(Found::Datum(row.hit().score.into())),
            Source::Distance(position) => {
                row.hit().distances[position].map(|distance| Found::Datum(distance.into()))
            }
            Source::Attribute(position) => match (&row.hit().record.value, &self.locations[position]) {
                (Value::Hash(hash), (name, _)) => {
                    steps.charge_bytes(name.len())?;
                    hash.get(&self.schema.rules, name).map(Found::Bytes)
                }
                (Value::Json(document), (_, Some(path))) => Some(path.find(document.root(), &mut steps)?)
                    .filter(|nodes| !nodes.is_empty())
                    .map(Found::Nodes),
                _ => None,
            },
        };
        self.budget.spend(DOCUMENT_UNITS + steps.spent()).await;
        Ok(found)
    }

    /// The value to compute with. For a JSON path it is the first match.
    pub(crate) async fn get(&self, row: &Row, source: Source) -> Result<Datum> {
        let is_numeric = |field: usize| self.schema.definition.fields[field].kind == FieldKind::Numeric;
        let ignores_case = |field: usize| self.schema.ignores_case(field);
        let datum = match self.find(row, source).await? {
            None => Datum::Null,
            Some(Found::Datum(datum)) => datum,
            Some(Found::Bytes(text)) if self.columns.field(source).is_some_and(is_numeric) => {
                parse_f64(text).into()
            }
            Some(Found::Bytes(text)) if self.columns.field(source).is_some_and(ignores_case) => {
                Datum::caseless(text)?
            }
            Some(Found::Bytes(text)) => Datum::text(text)?,
            Some(Found::Nodes(nodes)) => match nodes[0].kind() {
                Kind::Null => Datum::Null,
                Kind::Boolean(is_true) => is_true.into(),
                Kind::Number(number) => number.as_f64().into(),
                Kind::String(text) => Datum::text(text)?,
                Kind::Array | Kind::Object => Datum::text(&self.json_text(&nodes[..1], false)?)?,
            },
        };
        self.budget.spend(datum.units()).await;
        Ok(datum)
    }

    /// The value to sort by. A field sorts as it does in the index.
    pub(crate) async fn sort_key(&self, row: &Row, source: Source) -> Result<Datum> {
        let Some(field) = self.columns.field(source) else { return self.get(row, source).await };
        self.budget.spend(self.schema.take_units()).await;
        let key = match self.schema.sort_key(field, &row.hit().record.value) {
            Some(SortKey::Number(number)) => number.into(),
            Some(SortKey::Text(text)) => Datum::text(&text)?,
            None => Datum::Null,
        };
        self.budget.spend(key.units()).await;
        Ok(key)
    }

    /// Appends the map of the columns that a row has. It stops at the memory limit, but the caller reserves
    /// what was written.
    pub(crate) async fn write(&self, row: &Row, out: &mut Vec<u8>, protocol: Protocol) -> Result {
        let mut map = MapWriter { reader: self, start: out.len(), out, protocol, pairs: 0 };
        for (name, source) in self.columns.list() {
            if let Some(found) = self.find(row, *source).await? {
                map.pair(name, found).await?;
            }
        }
        match self.columns.has_document.then(|| &row.hit().record.value) {
            Some(Value::Hash(hash)) => {
                for (name, value) in hash.iter().filter(|(name, _)| self.columns.get(name).is_none()) {
                    map.pair(name, Found::Bytes(value)).await?;
                }
            }
            Some(Value::Json(document)) if self.columns.get(b"$").is_none() => {
                map.pair(b"$", Found::Bytes(&self.json_text(&[document.root()], self.columns.has_arrays)?))
                    .await?;
            }
            _ => {}
        }
        envelope::insert_header(map.out, map.start, |out| Writer::new(out, protocol).map(map.pairs));
        Ok(())
    }

    /// The matches of a path in a reply. Unlike a computed number, a stored one is not rounded.
    fn returned_text<'r>(&self, nodes: &[Node<'r>]) -> Result<Option<Cow<'r, [u8]>>> {
        Ok(Some(match nodes[0].kind() {
            _ if self.columns.has_arrays => self.json_text(nodes, true)?.into(),
            Kind::Null => return Ok(None),
            Kind::Boolean(is_true) => Cow::Borrowed(if is_true { b"1" } else { b"0" }),
            Kind::Number(Number::Float(number)) if let Some(text) = integer_text(number) => {
                text.into_bytes().into()
            }
            Kind::String(text) => text.into(),
            _ => self.json_text(&nodes[..1], false)?.into(),
        }))
    }

    fn json_text(&self, nodes: &[Node<'_>], is_array: bool) -> Result<Vec<u8>> {
        let bytes = nodes.iter().map(|node| node.byte_len()).sum();
        self.memory.check(bytes)?;

        // The text is built in one step, and escapes can make it several times as large.
        if self.memory.check(ESCAPE_BYTES * bytes).is_err() {
            let escapes: usize = nodes.iter().copied().map(count_long_escapes).sum();
            self.memory.check(bytes + (ESCAPE_BYTES - 1) * escapes)?;
        }

        TextWriter::write(Format::default(), bytes, |out| {
            if is_array { out.array(nodes.iter().copied()) } else { out.value(nodes[0]) }
        })
    }
}

/// The number of characters in a value that JSON text spells as `\u00XX`.
fn count_long_escapes(node: Node<'_>) -> usize {
    let in_text = |text: &[u8]| text.iter().filter(|byte| matches!(byte, 0..=7 | 11 | 14..=31)).count();
    match node.kind() {
        Kind::String(text) => in_text(text),
        Kind::Array => node.items().map(count_long_escapes).sum(),
        Kind::Object => node.members().map(|(name, value)| in_text(name) + count_long_escapes(value)).sum(),
        _ => 0,
    }
}

/// Writes the pairs of one row.
struct MapWriter<'a, 'r> {
    reader: &'a Reader<'r>,
    out: &'a mut Vec<u8>,
    protocol: Protocol,
    start: usize,
    pairs: usize,
}

impl MapWriter<'_, '_> {
    async fn pair(&mut self, name: &[u8], value: Found<'_>) -> Result {
        self.pairs += 1;
        self.text(Some(name)).await?;
        let text = match &value {
            Found::Bytes(bytes) => Some(Cow::Borrowed(*bytes)),
            Found::Nodes(nodes) => self.reader.returned_text(nodes)?,
            Found::Datum(datum @ Datum::List(list)) => {
                Writer::new(self.out, self.protocol).array(list.len());
                for element in datum.elements() {
                    self.text(element.to_text().as_deref()).await?;
                }
                return Ok(());
            }
            Found::Datum(datum) => datum.to_text(),
        };
        self.text(text.as_deref()).await
    }

    async fn text(&mut self, text: Option<&[u8]>) -> Result {
        let bytes = text.map_or(0, <[u8]>::len);
        self.reader.memory.check(self.out.len() - self.start + bytes)?;
        let mut out = Writer::new(self.out, self.protocol);
        match text {
            Some(text) => out.bulk(text),
            None => out.null(),
        }
        self.reader.budget.spend(4 + bytes / 8).await;
        Ok(())
    }
}
