//! Consistency checkers for client histories, shared by the simulator and `quorate torture`.
//!
//! Each checker takes the operations of clients, with their replies and with invocation and completion times
//! from one clock. It reports a [`Violation`] if no correct execution can explain them. An operation that
//! never completed, or that failed with UNKNOWN, may take effect at any time after its invocation, or never.
//! The names in brackets are those of each [`Promise`].
//!
//! | module | checker | checks |
//! |---|---|---|
//! | `register` | [`check_register`] | keys that are written and read (`linearizable`) |
//! | `cell` | [`check_cell`] | set members, hash fields and bits (`linearizable`) |
//! | `counter` | [`check_counter`] | keys that are only incremented (`linearizable`) |
//! | `list` | [`check_list`] | append-only lists (`linearizable`, `no-lost-ack`, `honest-errors`) |
//! | `queue` | [`check_queue`] | pushes, and blocking and non-blocking pops (`no-lost-ack`, `linearizable`) |
//! | `group` | [`check_group`] | consumer groups of streams (`no-lost-ack`, `linearizable`) |
//! | `bank` | [`check_bank`] | strict serializability of MULTI/EXEC with WATCH (`linearizable`) |
//! | `pipeline` | [`check_pipeline`] | program order within a pipeline (`linearizable`) |
//! | `program_order` | [`check_program_order`] | pipelines of many clients on several counters (`linearizable`) |
//! | `expiry` | [`check_expiry`] | keys with a TTL (`linearizable`) |
//! | `search` | [`check_searches`] | searches against the writes of their documents (`linearizable`) |
//! | `unique` | [`check_unique`] | unique writes against the final state (`no-lost-ack`, `honest-errors`) |
//! | `caches` | [`check_cached`] | client-side caching (`fresh-caches`) |
//! | `messages` | [`check_order`], [`check_no_gaps`], [`check_complete`] | Pub/Sub delivery (`messages`) |
//! | `notifications` | [`check_notifications`] | keyspace notifications (`messages`) |
//! | `permissions` | [`check_journal`], [`check_journal_read`], [`check_authentication`], [`check_channel_access`] | ACL changes (`users`) |
//! | `session` | [`check_session`] | follower reads on one connection (`session-reads`) |
//! | `regions` | [`RegionHistory`] | snapshot reads and regions (`as-of`, `prefix`, `one-writer`, `honest-rpo`) |
//! | `merges` | [`MergeHistory`] | active-active regions (`converged`, `accounted`, `linearizable`) |
//! | `leaders` | [`Leaders`] | at most one leader per term (`one-leader`) |
//! | `availability` | [`Availability`] | write pauses (`fast-failover`) |
//!
//! `linearization` has the linearizability search, and `promise` the types that all checkers share.

mod availability;
mod bank;
mod caches;
mod cell;
mod counter;
mod expiry;
mod group;
mod leaders;
pub(crate) mod linearization;
mod list;
mod merges;
mod messages;
pub(crate) mod notifications;
pub(crate) mod permissions;
mod pipeline;
mod program_order;
mod promise;
mod queue;
mod regions;
mod register;
mod search;
mod session;
mod unique;

pub use availability::Availability;
pub use bank::{Audit, Transfer, check_bank};
pub use caches::{CachedValue, Changes, check_cached};
pub use cell::{CellAction, CellOp, CellReply, check_cell};
pub use counter::{CounterOp, check_counter};
pub use expiry::{ExpiringRead, ExpiringWrite, check_expiry};
pub use group::{GroupAction, GroupFinalState, GroupOp, check_group};
pub use leaders::Leaders;
pub use list::{Append, ListRead, check_list};
pub use merges::{MergeHistory, MergeRequest, RegionEnd};
pub use messages::{Message, check_complete, check_no_gaps, check_order};
pub use notifications::{KeyEffect, Notice, check_notifications};
pub use permissions::{
    Line as JournalLine, check_authentication, check_channel_access, check_journal, check_journal_read, mutes,
};
pub use pipeline::{Step as PipelineStep, check_pipeline};
pub use program_order::check_program_order;
pub use promise::{OpOutcome, Promise, Violation};
pub use queue::{Queue, QueueAction, QueueOp, check_queue};
pub use regions::{RegionHistory, RegionRequest, Takeover};
pub use register::{Action, Op, check_register, has_order};
pub use search::{Document, Documents, Filter, GroupWrite, SearchRead, check_searches};
pub use session::{Step as SessionStep, check_session};
pub use unique::check_unique;
