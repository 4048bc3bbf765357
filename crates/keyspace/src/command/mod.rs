//! Commands: their definitions, their handlers, and their execution.
//!
//! Each command is one [`Command`] record in the [`table`]. The arity check, the key positions, the replies of `COMMAND` and the ACL
//! categories are all derived from it.
//!
//! | subject | modules |
//! |---|---|
//! | definitions | [`table`], `lookup`, [`introspect`] (COMMAND), [`compatibility`] |
//! | execution | `execute`, `context`, `reply`, `meter`, `panic_isolation`, `client_pause`, `view_keys` |
//! | parallel execution | `speculation`, `recorded_reply` |
//! | access control | [`admission`], `permissions`, `acl`, `origins` |
//! | data types | `strings`, `bitmaps`, `hyperloglog`, `lists`, `sets`, `hashes`, `sorted_sets`, `geo`, `streams`, `member_ttl` |
//! | shared by several types | `blocking`, `scan`, `random_members` |
//! | keys and server | `keys`, `databases`, `flush_slots`, `object`, `sort`, `dump`, `migrate`, `connection`, `pubsub`, `debug` |
//! | scripts | `scripting`, `functions`, `shebang`, `script_results`, `node_queries` |
//! | Quorate's extensions | `locks` (with fencing tokens), `job_queues` (with dead-letter jobs and sagas), `cache_leases`, `idempotent_retries` (ONCE) |
//! | shards | `routing`, `two_phase_commit`, `participant`, `rewrite`, `slot_migration` |
//! | other internal commands | `internal` |

pub mod admission;
pub mod compatibility;
pub mod introspect;
mod spec;
pub mod table;

pub(crate) mod context;
pub(crate) mod execute;
pub(crate) mod invoke;
pub(crate) mod meter;
pub(crate) mod reply;

mod acl;
pub(crate) mod bitmaps;
pub(crate) mod blocking;
pub(crate) mod cache_leases;
pub(crate) mod client_pause;
mod connection;
pub(crate) mod databases;
mod debug;
pub(crate) mod dump;
mod flush_slots;
mod functions;
mod geo;
mod hashes;
mod hyperloglog;
pub(crate) mod idempotent_retries;
mod internal;
pub(crate) mod job_queues;
mod key_history;
mod keys;
mod lists;
mod locks;
mod lookup;
pub(crate) mod member_ttl;
mod migrate;
pub(crate) mod node_queries;
mod object;
mod origins;
pub(crate) mod panic_isolation;
pub(crate) mod participant;
pub(crate) mod permissions;
mod pubsub;
pub(crate) mod random_members;
pub(crate) mod recorded_reply;
mod rewrite;
pub(crate) mod routing;
mod scan;
pub(crate) mod script_results;
mod scripting;
mod sets;
pub(crate) mod shared_locks;
mod shebang;
pub(crate) mod slot_migration;
mod sort;
mod sorted_sets;
pub(crate) mod speculation;
mod streams;
mod strings;
pub(crate) mod two_phase_commit;
pub(crate) mod view_keys;

pub use self::lookup::{
    Internal, control_of, has_props, lookup, lookup_internal, lookup_session_only, named, resolve,
    unknown_command, unknown_subcommand,
};
pub(crate) use self::lookup::{resolve_at, resolve_logged, resolve_read, subcommand};
pub(crate) use self::spec::variable_flags::{declared_flags, flags_by_arguments};
pub use self::spec::*;
pub(crate) use crate::state::once_sessions::is_once;
pub(crate) use blocking::streams::{claim_of, group_of};
pub(crate) use cache_leases::is_lease_command;
pub(crate) use job_queues::qpop_group;
