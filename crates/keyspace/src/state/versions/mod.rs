//! Old values, for reads of the past.
//!
//! | module | contents |
//! |---|---|
//! | `history` | the old records that `QUORATE AT` reads |
//! | `paged_queue` | the history's container |
//! | `read_views` | the old records that `QUORATE SNAPSHOT` reads |
//! | `retention` | the counts and limits of the memory that is not live data |

pub(crate) mod history;
pub(in crate::state) mod paged_queue;
pub(crate) mod read_views;
pub(crate) mod retention;
