//! Jobs with CALL, whose commands the server executes.
//!
//! | module | contents |
//! |---|---|
//! | `schedule` | which due jobs an entry executes within its work budget |
//! | `call` | executing one job, and rolling it back |
//! | `meter` | the cost of a job, and the permissions it lacked |
//! | `owners` | the limit per user; resuming and removing jobs when users change |
//! | `remote` | due jobs that need a cross-shard transaction |

mod call;
mod meter;
mod owners;
mod remote;
mod schedule;

pub use self::remote::DueCall;

pub(crate) use self::owners::CHANGES_MAX;
