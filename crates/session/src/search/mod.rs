//! Search on a node: feeds the indexes of [`quorate_search`], and runs queries that see every acknowledged
//! write.
//!
//! | module | contents |
//! |---|---|
//! | `indexer` | keeps the indexes current |
//! | `first_build` | reports the build after a start to the health checks |
//! | `forwarding` | passes searches to another node during that build, or if this one lacks a log |
//! | `serving`, `relayed_reply` | executes the searches of other nodes; the reply of a forwarded transaction |
//! | `cut` | finds an instant at which the local replicas may be searched |
//! | `query` | FT.SEARCH, FT.AGGREGATE, FT.TAGVALS and FT.INFO |
//! | `scheduler` | runs the queries in slices |
//! | `cursors`, `cursor_commands` | the cursors of this node; FT.CURSOR, which reaches those of any node |
//! | `drop_index` | FT.DROPINDEX DD |
//! | `compound` | queries in transactions and scripts |

pub(crate) mod compound;
pub(crate) mod cursor_commands;
mod cursors;
pub(crate) mod cut;
pub(crate) mod drop_index;
mod first_build;
mod forwarding;
pub(crate) mod indexer;
pub(crate) mod query;
mod relayed_reply;
mod scheduler;
mod serving;

use std::cell::{Cell, RefCell};
use std::rc::Rc;
use std::sync::Arc;
use std::time::Duration;

use quorate_env::{Charge, MemoryUse};
use quorate_keyspace::command::Command;
use quorate_keyspace::{CommandError, NO_MEMORY_FOR_REPLY, REFUSABLE_BYTES, Workspace};
use quorate_search::Definition;
use quorate_search::{Graphs, Held, TransientMemory};
use tokio::task::spawn_local;

use crate::connection::{Connection, OUTPUT_BYTES_MAX};
use crate::node::Node;
use indexer::{IndexStatus, Indexer};

pub(crate) use query::execute_now;

/// The queries of a node may hold this much even above `search-memory-limit`.
const QUERY_BYTES_MIN: usize = 16 << 20;

/// The search state of a node.
pub(crate) struct Search {
    pub(crate) indexer: Indexer,
    /// Executes the transactions and scripts that search.
    pub(crate) workspace: RefCell<Workspace>,
    /// What they have left allocated, such as replies that Lua has not collected.
    workspace_memory: Held,
    cuts: cut::LockedCuts,
    scheduler: scheduler::Scheduler,
    cursors: cursors::Cursors,
    served: serving::Searches,
    forwarder: forwarding::Forwarder,
    forwarded: Cell<u64>,
    queries: Cell<u64>,
    timeouts: Cell<u64>,
    refused_while_loading: Cell<u64>,
    write_stalls: Cell<u64>,
}

impl Search {
    pub(crate) fn new(graphs: Graphs, memory: &TransientMemory) -> Self {
        Self {
            indexer: Indexer::new(graphs, memory.clone()),
            workspace_memory: memory.hold(0),
            workspace: RefCell::default(),
            cuts: Default::default(),
            scheduler: Default::default(),
            cursors: Default::default(),
            queries: Cell::new(0),
            timeouts: Cell::new(0),
            refused_while_loading: Cell::new(0),
            served: Default::default(),
            forwarder: Default::default(),
            forwarded: Cell::new(0),
            write_stalls: Cell::new(0),
        }
    }
}

/// Starts the background tasks.
pub(crate) fn spawn_tasks(node: &Rc<Node>) {
    spawn_local(indexer::run(node.clone()));
    spawn_local(cut::run_locked_cuts(node.clone()));
    spawn_local(scheduler::run(node.clone()));
    spawn_local(cursors::run(node.clone()));
    spawn_local(serving::run(node.clone()));
    first_build::report(node.clone());
}

/// The search counters of a node, since its start.
#[derive(Clone, Copy, Debug, Default)]
pub struct SearchCounters {
    /// Queries that have started.
    pub queries: u64,
    /// Queries that have exceeded their timeout.
    pub timeouts: u64,
    /// Queries that have failed with `LOADING`.
    pub refused_while_loading: u64,
    /// Searches that another node has executed, because this one was building the index.
    pub forwarded: u64,
    /// Write stalls that have started, whether or not a write arrived during them.
    pub write_stalls: u64,
    /// Queries that are running or queued now.
    pub running: u64,
    /// Cursors that are open now.
    pub cursors: u64,
    /// Indexes that were built again.
    pub rebuilds: u64,
    /// Panics in an index.
    pub faults: u64,
}

impl Node {
    /// The state of each search index on this node.
    #[must_use]
    pub fn search_status(&self) -> Vec<IndexStatus> {
        self.search.indexer.status(self)
    }

    /// The search counters.
    #[must_use]
    pub fn search_counters(&self) -> SearchCounters {
        let search = &self.search;
        SearchCounters {
            queries: search.queries.get(),
            timeouts: search.timeouts.get(),
            refused_while_loading: search.refused_while_loading.get(),
            forwarded: search.forwarded.get(),
            write_stalls: search.write_stalls.get(),
            running: search.scheduler.len() as u64,
            cursors: search.cursors.len() as u64,
            rebuilds: search.indexer.rebuilds(),
            faults: search.indexer.faults(),
        }
    }

    fn index_definition(&self, db: usize, name: &[u8]) -> Option<Arc<Definition>> {
        self.replica.with_keyspace(|k| k.search_indexes().resolve(db, name).cloned())
    }

    fn queries_lack_memory(&self) -> bool {
        let held_bytes = self.process.search_memory.bytes();
        let is_node_full = || (self.process.memory)() > indexer::memory_limit(self);
        held_bytes > self.replica.memory().limit() || (held_bytes > QUERY_BYTES_MIN && is_node_full())
    }

    /// The limit for the rows of one query, for its reply, and for all cursors together.
    fn search_bytes_max(&self) -> usize {
        // A growing reply needs three times its size for a moment. Only an oversized `queue-memory-limit`
        // allows more than this share.
        let of_host = self.host_memory().map_or(usize::MAX, |bytes| (bytes / 8) as usize);
        (self.replica.memory().limit() / 4).min(of_host).min(OUTPUT_BYTES_MAX)
    }
}

/// A search command of a client.
pub(crate) struct Invocation {
    pub(crate) node: Rc<Node>,
    pub(crate) connection: Rc<Connection>,
    pub(crate) command: &'static Command,
    pub(crate) args: Vec<Vec<u8>>,
    /// The time that it has run, without any waiting.
    pub(crate) running_time: Cell<Duration>,
}

impl Invocation {
    pub(crate) fn args(&self) -> Vec<&[u8]> {
        self.args.iter().map(Vec::as_slice).collect()
    }
}

/// An encoded reply that counts in the node's memory budget (R21).
pub(crate) struct Encoded {
    pub(crate) bytes: Vec<u8>,
    _charge: Charge,
    _held: Held,
}

impl Encoded {
    fn new(node: &Node, bytes: Vec<u8>) -> Result<Self, CommandError> {
        let mut charge = node.replica.memory().charge(MemoryUse::Replies);
        let fits = charge.try_set(bytes.len()) || bytes.len() <= REFUSABLE_BYTES;
        let held = node.process.search_memory.hold(bytes.capacity());
        fits.then_some(Self { bytes, _charge: charge, _held: held }).ok_or(NO_MEMORY_FOR_REPLY)
    }

    fn ok(node: &Node) -> Result<Self, CommandError> {
        Self::new(node, b"+OK\r\n".to_vec())
    }
}
