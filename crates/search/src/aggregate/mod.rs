//! `FT.AGGREGATE`. Rows pass through the stages one at a time, and only sorting and grouping keep any. Hits
//! arrive in the same order on every node, so sums, samples and ties agree too.
//!
//! | module | contents |
//! |---|---|
//! | `parse`, `optimize` | from arguments to stages; moves sorting and limits into the index |
//! | `pipeline`, `garbage` | runs the stages; frees the rows of an unfinished run |
//! | `expression`, `functions`, `time`, `matched_terms` | `APPLY` and `FILTER` |
//! | `group`, `reducer`, `sort` | `GROUPBY` and `SORTBY` |
//! | `cursor` | the finished rows and their pages |

mod cursor;
mod expression;
mod functions;
mod garbage;
mod group;
mod matched_terms;
mod optimize;
mod parse;
mod pipeline;
mod reducer;
mod sort;
mod time;

pub use cursor::Cursor;
pub(crate) use garbage::Garbage;
pub use pipeline::Pipeline;

/// The cost of inserting into a large B-tree or removing from it, without the comparisons of long values.
const TREE_UNITS: usize = 40;
