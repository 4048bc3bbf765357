//! Forks of the history, and the writes that they lose.
//!
//! | module | contents |
//! |---|---|
//! | `deferred_effects` | the changes recorded for lost-writes files |
//! | `definitions` | the users and settings that a replay of lost writes checks |
//! | `deletions` | the deleted keys that a replay of lost writes checks |
//! | `footprint` | what a lost write has read and written |
//! | `fork_retries` | the ONCE requests around a fork |
//! | `forks` | the terms and the fencing tokens of a new timeline |
//! | `span` | the log entries that a lost-writes file covers |

pub(crate) mod deferred_effects;
pub(crate) mod definitions;
pub(crate) mod deletions;
pub(crate) mod footprint;
pub(crate) mod fork_retries;
pub(crate) mod forks;
pub(crate) mod span;
