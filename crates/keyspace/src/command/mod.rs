//! Commands: their definitions, their handlers, and their execution.
//!
//! Each command is one [`Command`] record in the [`table`]. The arity check, routing, the ACL, the replies of
//! `COMMAND`, the reference and the translation of writes are all derived from it.
//!
//! | subject | modules |
//! |---|---|
//! | specification | `spec` (the types of a record), [`table`] (the records), `lookup`, [`compatibility`], [`modules`] |
//! | whether and where a command runs | [`admission`], `permissions`, `routing` |
//! | invocation | `invoke`, `reply`, `estimates` (the charges of commands that read or build whole values) |
//! | handlers | `types`, `generic`, `scripts`, `patterns`, `server`, `internal` (also two-phase commit and slot migration) |

pub mod admission;
pub mod compatibility;
pub(crate) mod estimates;
pub(crate) mod generic;
pub(crate) mod internal;
pub(crate) mod invoke;
mod lookup;
pub mod modules;
pub(crate) mod patterns;
pub(crate) mod permissions;
pub(crate) mod reply;
pub(crate) mod routing;
pub(crate) mod scripts;
pub(crate) mod server;
mod spec;
pub mod table;
pub(crate) mod types;

pub use self::lookup::{
    Internal, control_of, has_props, lookup, lookup_internal, lookup_session_only, named, resolve,
    unknown_at, unknown_command, unknown_subcommand,
};
pub(crate) use self::lookup::{resolve_at, resolve_logged, resolve_read, subcommand};
pub(crate) use self::patterns::cache_leases::is_lease_command;
pub(crate) use self::patterns::job_queues::qpop_group;
pub use self::server::introspect;
pub use self::server::search_indexes::drops_documents;
pub(crate) use self::spec::variable_flags::{declared_flags, flags_by_arguments};
pub use self::spec::*;
pub(crate) use self::types::blocking::streams::{claim_of, group_of};
pub(crate) use crate::state::patterns::once_sessions::is_once;
