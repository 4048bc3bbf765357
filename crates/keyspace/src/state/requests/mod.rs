//! The limits of a request, and its rollback.
//!
//! | module | contents |
//! |---|---|
//! | `bookkeeping` | the memory of the replicated state beside the keys, and its share of `maxmemory` |
//! | `budget` | the work and the memory that a request has used |
//! | `conversion_charges` | the memory of leaving a compact encoding |
//! | `memory_stamp` | the free memory of the leader |
//! | `removal_charges` | the work of removing data |
//! | `request_limits` | the limits of a request |
//! | `rollback` | the undo log of one element of an entry |
//! | `string_undo` | the undo records for edits of long strings |
//! | `undo_charges` | the memory of an undo log |

pub(crate) mod bookkeeping;
pub(crate) mod budget;
pub(in crate::state) mod conversion_charges;
pub(crate) mod memory_stamp;
pub(crate) mod removal_charges;
pub(crate) mod request_limits;
pub(crate) mod rollback;
pub(in crate::state) mod string_undo;
pub(crate) mod undo_charges;
