//! Client connections: reads RESP, dispatches commands in program order, and writes the replies.
//!
//! - [`serve()`] runs the serving side of a node: it opens the replicas and accepts clients.
//! - [`Session`] drives one connection over any byte stream.
//! - [`Connection`] is the state of that connection that the rest of the node shares, above all its output
//!   buffer.
//! - [`Node`] is the state that all connections of a node share.
//!
//! **Program order (R1).** A replica has two lanes: one for writes and the reads queued behind them, and one
//! for all other reads. Each lane replies in order. A connection has commands in flight in only one lane, so
//! it waits for its reads before it submits a write. A reply that the session produces itself is queued in
//! the same lane.
//!
//! A module imports only from its own row and the rows below it, which `tools/layers.py` checks.
//!
//! | modules | contents |
//! |---|---|
//! | `serve` | startup, listeners, periodic tasks and shutdown |
//! | `session` | the event loop of one connection |
//! | `offload` | serves a connection on an I/O thread |
//! | `dispatch`, `commands` | checks and routes commands; the commands that a node executes itself |
//! | `connection`, `node`, `pubsub`, `stats`, `settings`, `origins`, `psync`, `regions`, `search` | shared state, and the services built on it |
//! | `acl` | the node's copy of the users, and ACL LOG |
//!
//! Cross-shard transactions are in [`quorate_txn`], and slot migration is in [`quorate_rebalance`].

pub(crate) mod acl;
mod commands;
mod connection;
mod dispatch;
mod node;
mod offload;
mod origins;
pub(crate) mod psync;
pub(crate) mod pubsub;
mod regions;
mod search;
mod serve;
mod session;
pub(crate) mod settings;
mod stats;

pub use commands::table::session_commands;
pub use connection::Connection;
pub use node::defrag::Pages;
pub use node::{ConfigFile, Node, Process, Program, Rewrite};
pub use origins::{LARGE_BYTES, OriginRequest, OriginResponse, OriginTransport};
pub use regions::status::{ActiveRegion, ActiveRegions};
pub use search::SearchCounters;
pub use search::indexer::IndexStatus;
pub use serve::{OnReady, ServeArgs, refusal, serve};
pub use session::Session;
pub use settings::changes::{Configured, Sources};
pub use stats::audit;
pub use stats::availability::{Downtime, record_outages};

pub use stats::totals::{NodeTotals, ReplicationTotals};
