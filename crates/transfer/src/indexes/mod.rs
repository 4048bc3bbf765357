//! The definitions of search indexes. An index has no data of its own, so one that cannot be imported is
//! reported, and the import goes on.
//!
//! | module | contents |
//! |---|---|
//! | `changes` | executes the commands that change definitions |
//! | `source`, `info` | the indexes of a running server; converts FT.INFO into FT.CREATE |
//! | `saved` | the definitions in an RDB file that Quorate has written |

mod changes;
mod info;
mod saved;
mod source;

pub(crate) use changes::{Change, Indexes};
pub(crate) use saved::Saved;
pub(crate) use source::{compare, copy, drop_all};

/// Describes the metadata of the search module, which is not parsed.
pub(crate) const METADATA: &str = "search indexes in the RDB format of Redis (module ft_index0)";

fn slices(words: &[Vec<u8>]) -> Vec<&[u8]> {
    words.iter().map(Vec::as_slice).collect()
}
