//! Resolves the names in a command. Nothing is loaded in advance: a column says where its value is.

use std::collections::BTreeMap;

use quorate_data::error::CommandError;
use quorate_data::index_definition::KeyType;

use crate::arguments::{Arguments, shown};
use crate::query::Query;
use crate::{Result, Schema};

/// The limits for the arguments that describe the rows of one command. They bound the time of parsing.
const ARGUMENTS_MAX: usize = 4096;
const ARGUMENT_BYTES_MAX: usize = 256 << 10;
const TOO_LARGE: CommandError = CommandError::fixed(
    "ERR the returned fields and aggregation steps of a query may have at most 4096 arguments and 256 KiB",
);

/// Where the value of a column is.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Source {
    Key,
    Score,
    Distance(usize),
    /// A position in [`Columns::attributes`].
    Attribute(usize),
    /// A position in the computed values of the row.
    Computed(usize),
}

/// A part of a document.
#[derive(Debug)]
pub(crate) enum Attribute {
    /// A position in the schema.
    Field(usize),
    /// Another hash field or JSON path.
    Other(Vec<u8>),
}

/// The columns of the rows.
#[derive(Debug, Default)]
pub(crate) struct Columns {
    /// In the order of the reply.
    list: Vec<(Vec<u8>, Source)>,
    positions: BTreeMap<Vec<u8>, usize>,
    pub(super) attributes: Vec<Attribute>,
    /// The whole document follows the columns.
    pub(crate) has_document: bool,
    /// A JSON path returns an array of all its matches.
    pub(super) has_arrays: bool,
}

impl Columns {
    /// Starts with the distances of a query.
    pub(crate) fn new(query: &Query, dialect: u8) -> Self {
        let mut columns = Self { has_arrays: dialect >= 3, ..Self::default() };
        for (position, name) in query.distance_names.iter().enumerate() {
            columns.set(name, Source::Distance(position));
        }
        columns
    }

    pub(super) fn list(&self) -> &[(Vec<u8>, Source)] {
        &self.list
    }

    pub(crate) fn get(&self, name: &[u8]) -> Option<Source> {
        self.positions.get(name).map(|position| self.list[*position].1)
    }

    /// Adds or replaces a column.
    pub(crate) fn set(&mut self, name: &[u8], source: Source) {
        let position = *self.positions.entry(name.to_vec()).or_insert(self.list.len());
        match self.list.get_mut(position) {
            Some(column) => column.1 = source,
            None => self.list.push((name.to_vec(), source)),
        }
    }

    /// Removes all columns. Their sources stay valid.
    pub(crate) fn clear(&mut self) {
        self.list.clear();
        self.positions.clear();
        self.has_document = false;
    }

    /// The source of a name in `RETURN` or `LOAD`.
    pub(crate) fn locate(&mut self, schema: &Schema, name: &[u8]) -> Source {
        let attribute = match (self.get(name), schema.definition.field(name)) {
            (Some(source @ (Source::Distance(_) | Source::Score)), _) => return source,
            (_, Some(field)) => Attribute::Field(field),
            _ if name == b"__key" => return Source::Key,
            _ => Attribute::Other(name.to_vec()),
        };
        self.attributes.push(attribute);
        Source::Attribute(self.attributes.len() - 1)
    }

    /// The source of a column. If there is none, it adds one for the key, a field of the schema, or a part of
    /// a loaded document.
    pub(crate) fn resolve(&mut self, schema: &Schema, name: &[u8]) -> Result<Source> {
        if let Some(source) = self.get(name) {
            return Ok(source);
        }
        // `LOAD *` loads the fields of a hash, but not the members of a JSON document.
        let is_loaded =
            self.has_document && (schema.definition.key_type == KeyType::Hash || name.starts_with(b"$"));
        if !is_loaded && name != b"__key" && schema.definition.field(name).is_none() {
            return Err(unknown_property(name, "schema"));
        }
        let source = self.locate(schema, name);
        self.set(name, source);
        Ok(source)
    }

    /// The position in the schema, if the source is a field.
    pub(crate) fn field(&self, source: Source) -> Option<usize> {
        match source {
            Source::Attribute(position) if let Attribute::Field(field) = self.attributes[position] => {
                Some(field)
            }
            _ => None,
        }
    }
}

/// Counts the arguments that describe the rows.
#[derive(Default)]
pub(crate) struct ArgumentLimit {
    count: usize,
    bytes: usize,
}

impl ArgumentLimit {
    pub(crate) fn add<'a>(&mut self, argument: &'a [u8]) -> Result<&'a [u8]> {
        self.count += 1;
        self.bytes += argument.len();
        if self.count > ARGUMENTS_MAX || self.bytes > ARGUMENT_BYTES_MAX {
            Err(TOO_LARGE)
        } else {
            Ok(argument)
        }
    }

    pub(crate) fn add_all<'a>(&mut self, arguments: &'a [&'a [u8]]) -> Result<&'a [&'a [u8]]> {
        arguments.iter().try_for_each(|argument| self.add(argument).map(drop)).map(|()| arguments)
    }
}

/// Reads an optional `AS name`.
pub(crate) fn alias<'a>(args: &mut Arguments<'a>) -> Result<Option<&'a [u8]>> {
    args.accept("AS").then(|| args.value("AS")).transpose()
}

/// A name without its optional `@`.
pub(crate) fn property_name(argument: &[u8]) -> &[u8] {
    argument.strip_prefix(b"@").unwrap_or(argument)
}

pub(crate) fn unknown_property(name: &[u8], place: &str) -> CommandError {
    CommandError::new(format!("ERR Property `{}` not loaded nor in {place}", shown(name)))
}
