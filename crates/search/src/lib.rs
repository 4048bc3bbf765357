//! Secondary indexes, text search and vector search over hashes and JSON documents.
//!
//! An [`Index`] is derived state of one node. The node gives it the current value of each key that has
//! changed, and the index keeps a copy-on-write clone. A query sees exactly the updates that were queued
//! before it, and never reads the keyspace. Both run in [steps](budget), so apply continues meanwhile.
//!
//! | module | contents |
//! |---|---|
//! | [`budget`] | long work in steps |
//! | [`text`], [`geo`], [`vector`] | words, points and vectors; exact and approximate vector search |
//! | `panics` | a panic that concerns one word, document or query |
//! | `record`, `schema` | a document, and the values of its fields |
//! | `document_size`, `admission` | which documents an index leaves out |
//! | [`arguments`], [`query`] | the query language |
//! | [`mod@reference`] | the plain evaluator, with which the checkers compare an index |
//! | `index` | the data structures, and the evaluation of a query on them |
//! | [`results`], [`aggregate`], [`info`] | the replies of `FT.SEARCH`, `FT.AGGREGATE` and `FT.INFO` |
//! | `queue` | the order of updates and queries |
//! | `search` | a command from its arguments to its reply |
//! | `transient` | the memory that queries hold |

mod admission;
pub mod aggregate;
pub mod arguments;
pub mod budget;
mod document_size;
pub mod geo;
mod index;
pub mod info;
mod panics;
pub mod query;
mod queue;
mod record;
pub mod reference;
pub mod results;
mod schema;
mod search;
pub mod text;
mod transient;
pub mod vector;

pub use quorate_data::error::CommandError;
pub use quorate_data::index_definition::Definition;

pub use self::aggregate::Cursor;
pub use self::budget::Budget;
pub use self::index::{LeftOut, Statistics};
pub use self::panics::is_panic_expected;
pub use self::query::{Hit, Hits, Selection};
pub use self::queue::{Index, Search, Step};
pub use self::record::Record;
pub use self::schema::{Schema, SortKey, Values};
pub use self::search::{Output, ROWS_MAX, ReplyOptions, Request};
pub use self::transient::{Held, TransientMemory};
pub use self::vector::Graphs;

/// A value or an error reply.
pub type Result<T = ()> = std::result::Result<T, CommandError>;
