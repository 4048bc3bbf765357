//! JSON documents.
//!
//! A small value is one allocation in a binary encoding. A large array or object is a copy-on-write tree of
//! such allocations, so a change copies only its path. No result depends on how a value is divided (R11).
//!
//! | module | contents |
//! |---|---|
//! | `encoding`, `number` | the binary encoding and its writer; numbers |
//! | `document`, `sequence`, `name_index` | the stored value; the items of a large array or object; the lookup of members |
//! | `node` | reads a value |
//! | `parse`, `text`, `cbor`, `snapshot` | from and to JSON text, from Redis's CBOR, and from and to snapshots |
//! | `path` | JSONPath and legacy paths |
//! | `edit`, `changes` | the writes, and their description for other regions |
//! | `portable` | their description for Redis replicas |

mod cbor;
mod changes;
mod document;
mod edit;
mod encoding;
mod name_index;
mod node;
mod number;
mod parse;
mod path;
mod portable;
mod sequence;
mod snapshot;
#[cfg(test)]
mod tests;
mod text;

pub use cbor::CborSummary;
pub use changes::{Change, PathChange};
pub use document::Document;
pub use edit::{Condition, Editor, NO_SUCH_KEY, Selection, Write, Written};
pub use node::{Equality, Kind, Node};
pub use number::Number;
pub use path::{Dialect, Path, Steps, is_simple_path, path_text};
pub use portable::{PortableWrite, is_literal_name, is_portable_name};
pub use text::{Format, TextWriter};

use crate::error::CommandError;

/// The most arrays and objects within each other.
pub const DEPTH_MAX: usize = 128;
/// The size limit of a document, in its binary encoding.
pub const DOCUMENT_BYTES_MAX: usize = 64 << 20;

const TOO_DEEP: CommandError =
    CommandError::fixed("ERR a JSON document may be nested at most 128 levels deep");
const TOO_LARGE: CommandError = CommandError::fixed("ERR a JSON document may have at most 64 MiB");

type Result<T = ()> = std::result::Result<T, CommandError>;
