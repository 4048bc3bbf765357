//! A search command from its arguments to its reply. Only its first part, the selection, needs the index.

use std::rc::Rc;

use quorate_data::index_definition::FieldKind;
use quorate_resp::{Protocol, Writer};

use crate::aggregate::{Cursor, Pipeline};
use crate::budget::{Budget, DOCUMENT_UNITS};
use crate::index::Statistics;
use crate::query::{Hits, Selection};
use crate::queue::{Index, Search, Turn};
use crate::record::Record;
use crate::results::SearchPlan;
use crate::schema::Schema;
use crate::{CommandError, Result};

/// The most rows of one result.
pub const ROWS_MAX: usize = 1_000_000;

const TOO_MANY_TAGS: CommandError =
    CommandError::fixed("ERR the tags of this field exceed the size limit of a reply");

/// How a reply is written.
#[derive(Clone, Copy, Debug)]
pub struct ReplyOptions {
    /// That of the connection.
    pub protocol: Protocol,
    /// The limit for the reply, and for the rows in memory.
    pub bytes_max: usize,
}

/// The result of a [`Request`].
pub enum Output {
    /// An encoded reply.
    Reply(Vec<u8>),
    /// The rows of `FT.AGGREGATE … WITHCURSOR`.
    Cursor(Cursor),
}

/// A parsed command. The constructors take the arguments after the name of the index, and fail if those are
/// invalid.
pub struct Request(Kind);

enum Kind {
    Search(Selection, SearchPlan),
    Aggregate(Selection, Pipeline),
    TagValues(usize),
}

impl Request {
    /// `FT.SEARCH`
    pub fn search(schema: &Schema, args: &[&[u8]]) -> Result<Self> {
        SearchPlan::parse(schema, args).map(|(selection, plan)| Self(Kind::Search(selection, plan)))
    }

    /// `FT.AGGREGATE`
    pub fn aggregate(schema: &Schema, args: &[&[u8]]) -> Result<Self> {
        Pipeline::parse(schema, args).map(|(selection, pipeline)| Self(Kind::Aggregate(selection, pipeline)))
    }

    /// `FT.TAGVALS`
    pub fn tag_values(schema: &Schema, args: &[&[u8]]) -> Result<Self> {
        let [name] = args else { return Err(CommandError::wrong_arity("ft.tagvals")) };
        let at = schema.definition.field(name).ok_or(CommandError::fixed("No such field"))?;
        let field = &schema.definition.fields[at];
        match field.kind {
            FieldKind::Tag { .. } if field.is_indexed => Ok(Self(Kind::TagValues(at))),
            FieldKind::Tag { .. } => Err(CommandError::fixed("ERR the field has NOINDEX")),
            _ => Err(CommandError::fixed("Not a tag field")),
        }
    }

    /// Its `TIMEOUT`, where 0 means no limit.
    #[must_use]
    pub fn timeout_ms(&self) -> Option<u64> {
        match &self.0 {
            Kind::Search(_, plan) => plan.timeout_ms,
            Kind::Aggregate(_, pipeline) => pipeline.timeout_ms,
            Kind::TagValues(_) => None,
        }
    }

    /// Whether its output is a cursor.
    #[must_use]
    pub fn has_cursor(&self) -> bool {
        matches!(&self.0, Kind::Aggregate(_, pipeline) if pipeline.has_cursor())
    }
}

impl Turn {
    async fn select(self, selection: &Selection, budget: &Budget) -> Hits {
        self.contents.select(selection, budget).await
    }

    async fn tag_values(self, field: usize, options: ReplyOptions, budget: &Budget) -> Result<Output> {
        let (tags, mut reply) = (self.contents.tags(field), Vec::new());
        Writer::new(&mut reply, options.protocol).set(tags.len());
        for tag in tags {
            if reply.len() + tag.len() > options.bytes_max {
                return Err(TOO_MANY_TAGS);
            }
            Writer::new(&mut reply, options.protocol).bulk(tag);
            budget.spend(4 + tag.len() / 32).await;
        }
        Ok(Output::Reply(reply))
    }
}

/// Each of these queues a query, which sees exactly the updates before the call.
impl Index {
    /// Executes a command that was parsed with the schema of this index.
    #[must_use]
    pub fn start(&self, Request(kind): Request, options: ReplyOptions) -> Search<Output> {
        let (schema, garbage) = (self.schema().clone(), self.garbage.clone());
        self.enqueue(async move |turn, budget| match kind {
            Kind::Search(selection, plan) => {
                plan.run(&schema, turn.select(&selection, budget).await, options, budget).await
            }
            Kind::Aggregate(selection, pipeline) => {
                pipeline
                    .with_garbage(garbage)
                    .run(&schema, turn.select(&selection, budget).await, options, budget)
                    .await
            }
            Kind::TagValues(field) => turn.tag_values(field, options, budget).await,
        })
    }

    /// Finds and orders documents.
    #[must_use]
    pub fn select(&self, selection: Selection) -> Search<Hits> {
        self.enqueue(async move |turn, budget| Ok(turn.select(&selection, budget).await))
    }

    /// All documents, in no particular order.
    #[must_use]
    pub fn keys(&self) -> Search<Vec<Rc<Record>>> {
        self.enqueue(async |turn, budget| {
            let mut records = Vec::new();
            for record in turn.contents.records() {
                records.push(record.clone());
                budget.spend(DOCUMENT_UNITS).await;
            }
            Ok(records)
        })
    }

    /// The statistics.
    #[must_use]
    pub fn current_statistics(&self) -> Search<Statistics> {
        self.enqueue(async |turn, _| Ok(turn.contents.statistics()))
    }
}
