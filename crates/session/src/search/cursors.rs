//! The cursors of this node. Each holds the finished rows of an aggregation.
//!
//! Another node fetches a page in chunks, and then confirms it. Until then the cursor cannot be read, so a
//! lost page is never skipped.

use std::cell::{Cell, RefCell};
use std::collections::BTreeMap;
use std::rc::Rc;
use std::time::Duration;

use quorate_cluster::NODE_ID_MAX;
use quorate_env::{Instant, clock};
use quorate_inject::{Bug, is_injected};
use quorate_keyspace::{CommandError, contain, level};
use quorate_replica::{CursorAction, CursorRequest, CursorResponse, NodeId};
use quorate_resp::Protocol;
use quorate_search::aggregate::Cursor;
use quorate_search::info::CURSORS_MAX;
use quorate_search::{Definition, Held};
use sha2::{Digest, Sha256};
use tokio::sync::Notify;

use super::{Encoded, Invocation};
use crate::connection::Connection;
use crate::node::Node;

/// The limit for the MAXIDLE of a read.
const IDLE_MS_MAX: u64 = 300_000;
/// A short ID fits 31 bits, as in Redis. It consists of a node ID of up to 10 bits and a counter.
const SHORT_BITS: u32 = 31;
const SHORT_COUNTER_BITS: u32 = 21;
/// Each start of a node moves that counter on by its range divided by the golden ratio, which keeps the IDs
/// of nearby runs apart.
const COUNTS_PER_START: u64 = 1_296_111;
/// A long ID serves higher node IDs, and cluster versions below 9. It consists of the 16-bit node ID, the
/// start count and a counter. It is below 2^53, for libraries that store numbers as doubles.
const START_BITS: u32 = 13;
const COUNTER_BITS: u32 = 24;
/// A chunk fits into one frame of a control connection, which also carries heartbeats.
pub(super) const CHUNK_BYTES: usize = 128 << 10;
/// A cursor is deleted if another node stops fetching its page for this long.
const FETCH_TIMEOUT: Duration = Duration::from_secs(10);
/// How often the memory of expired cursors is freed.
const SWEEP_INTERVAL: Duration = Duration::from_secs(1);

const TOO_MANY: CommandError = CommandError::fixed(
    "ERR this node has too many cursors: read them to the end, or delete them with FT.CURSOR DEL",
);
const TOO_LARGE: CommandError = CommandError::fixed(
    "ERR this node has no memory for the rows of another cursor: finish other cursors, or raise \
     queue-memory-limit",
);

/// The node that has a cursor.
pub(super) fn node_of(id: u64) -> NodeId {
    if id < 1 << SHORT_BITS { id >> SHORT_COUNTER_BITS } else { id >> (START_BITS + COUNTER_BITS) }
}

/// Identifies the user and the index of a cursor. It includes the prefixes, because the permissions are
/// checked against those.
pub(super) fn owner(connection: &Connection, definition: &Definition) -> [u8; 32] {
    let user = if is_injected(Bug::CursorIgnoresOwner) { 0 } else { connection.auth.user.get() };
    let mut digest = Sha256::new();
    digest.update([user, connection.db.get() as u64].map(u64::to_le_bytes).as_flattened());
    for part in std::iter::once(&definition.name).chain(&definition.prefixes) {
        digest.update((part.len() as u64).to_le_bytes());
        digest.update(part);
    }
    digest.finalize().into()
}

struct Entry {
    cursor: Cursor,
    _held: Held,
    owner: [u8; 32],
    db: usize,
    index: Vec<u8>,
    used: Instant,
    idle_ms: u64,
    /// The page that another node is fetching.
    page: Option<Encoded>,
}

impl Entry {
    fn has_expired(&self) -> bool {
        self.used.elapsed()
            > if self.page.is_some() { FETCH_TIMEOUT } else { Duration::from_millis(self.idle_ms) }
    }
}

/// The open cursors, by ID. They are changed on the executor, because many rows take long to encode or free
/// (R20).
#[derive(Default)]
pub(super) struct Cursors {
    entries: RefCell<BTreeMap<u64, Entry>>,
    counter: Cell<u64>,
    opened: Notify,
}

/// Returns the first page of a cursor, and keeps the rest.
pub(super) fn open(
    call: &Invocation,
    definition: &Definition,
    mut cursor: Cursor,
) -> Result<Encoded, CommandError> {
    let (node, connection, cursors) = (&call.node, &call.connection, &call.node.search.cursors);
    let id = cursors.new_id(node);
    let page = Encoded::new(node, cursor.page(None, id, connection.protocol.get()))?;
    if cursor.is_finished() {
        return Ok(page);
    }
    cursors.sweep(node);
    if cursors.len() >= CURSORS_MAX {
        return Err(TOO_MANY);
    }
    let others: usize = cursors.entries.borrow().values().map(|entry| entry.cursor.memory_bytes()).sum();
    if others + cursor.memory_bytes() > node.search_bytes_max() {
        return Err(TOO_LARGE);
    }
    let (owner, db, index) = (owner(connection, definition), connection.db.get(), definition.name.clone());
    let held = node.process.search_memory.hold(cursor.memory_bytes());
    cursors.keep(
        id,
        Entry {
            idle_ms: cursor.idle_ms(),
            cursor,
            _held: held,
            owner,
            db,
            index,
            used: Instant::now(),
            page: None,
        },
    );
    cursors.opened.notify_one();
    Ok(page)
}

impl Cursors {
    pub(super) fn len(&self) -> usize {
        self.entries.borrow().len()
    }

    pub(super) fn count_of(&self, db: usize, index: &[u8]) -> usize {
        self.entries.borrow().values().filter(|entry| entry.db == db && entry.index == index).count()
    }

    fn new_id(&self, node: &Node) -> u64 {
        let identity = node.replica.consensus().identity();
        let run = ((identity.node_id() & NODE_ID_MAX) << START_BITS) | (identity.start() % (1 << START_BITS));
        let is_short = level::behaviour(node.replica.consensus().level().clamp(level::OLDEST, level::NEWEST))
            .has_short_cursors
            && identity.node_id() < 1 << (SHORT_BITS - SHORT_COUNTER_BITS);
        loop {
            self.counter.update(|n| n + 1);
            // A node with a new data directory counts its starts anew.
            let counter = self.counter.get().wrapping_add(identity.incarnation()) % (1 << COUNTER_BITS);
            let id = if is_short {
                let counter = counter.wrapping_add(identity.start().wrapping_mul(COUNTS_PER_START));
                (identity.node_id() << SHORT_COUNTER_BITS) | (counter % (1 << SHORT_COUNTER_BITS))
            } else {
                (run << COUNTER_BITS) | counter
            };
            debug_assert_eq!(node_of(id), identity.node_id() & NODE_ID_MAX);
            if !self.entries.borrow().contains_key(&id) {
                return id;
            }
        }
    }

    /// Deletes the cursors that have expired or lost their index.
    fn sweep(&self, node: &Node) {
        let is_live =
            |entry: &Entry| !entry.has_expired() && node.index_definition(entry.db, &entry.index).is_some();
        self.entries.borrow_mut().retain(|_, entry| is_live(entry));
    }

    /// Removes a cursor that the request may use. A failure before [`Self::keep`] therefore deletes it.
    fn take(&self, request: &CursorRequest) -> Option<Entry> {
        let mut entries = self.entries.borrow_mut();
        let entry = entries.get_mut(&request.id)?;
        let is_busy = entry.page.is_some() && matches!(request.action, CursorAction::Read { .. });
        if entry.owner != request.owner || entry.has_expired() || is_busy {
            return None;
        }
        if let CursorAction::Read { idle_ms: Some(idle_ms), .. } = request.action {
            entry.idle_ms = idle_ms.min(IDLE_MS_MAX);
        }
        entries.remove(&request.id)
    }

    fn keep(&self, id: u64, entry: Entry) {
        if entry.page.is_some() || !entry.cursor.is_finished() {
            self.entries.borrow_mut().insert(id, Entry { used: Instant::now(), ..entry });
        }
    }

    /// Reads or deletes a cursor for a client of this node. `None` if it is not found.
    pub(super) fn execute(
        &self,
        node: &Node,
        request: &CursorRequest,
    ) -> Result<Option<Encoded>, CommandError> {
        let Some(mut entry) = self.take(request) else { return Ok(None) };
        let CursorAction::Read { count, is_resp3, .. } = request.action else {
            return Encoded::ok(node).map(Some);
        };
        let page = Encoded::new(node, entry.cursor.page(count, request.id, protocol(is_resp3)))?;
        self.keep(request.id, entry);
        Ok(Some(page))
    }

    /// Handles a request of another node.
    fn respond(&self, node: &Node, request: &CursorRequest) -> CursorResponse {
        let Some(mut entry) = self.take(request) else { return CursorResponse::NotFound };
        let mut offset = 0;
        match request.action {
            CursorAction::Delete => return CursorResponse::Done,
            CursorAction::Read { count, is_resp3, .. } => {
                let page = entry.cursor.page(count, request.id, protocol(is_resp3));
                let Ok(page) = Encoded::new(node, page) else { return CursorResponse::NoMemory };
                entry.page = Some(page);
            }
            CursorAction::Fetch(from) => offset = from,
            CursorAction::Confirm => entry.page = None,
        }
        let response = entry.page.as_ref().map_or(CursorResponse::Done, |page| {
            let rest = page.bytes.get(offset..).unwrap_or_default();
            CursorResponse::Chunk {
                bytes: rest[..rest.len().min(CHUNK_BYTES)].to_vec(),
                total: page.bytes.len(),
            }
        });
        self.keep(request.id, entry);
        response
    }
}

fn protocol(is_resp3: bool) -> Protocol {
    if is_resp3 { Protocol::Resp3 } else { Protocol::Resp2 }
}

/// Serves the requests of other nodes, and frees expired cursors.
pub(super) async fn run(node: Rc<Node>) {
    let serve = async {
        let mut calls = node.replica.consensus().cursor_calls();
        while let Some((request, sender)) = calls.recv().await {
            let at = node.clone();
            let respond = move || drop(sender.send(at.search.cursors.respond(&at, &request)));
            node.replica.on_executor(|| contain(respond)).await;
        }
    };
    let sweep = async {
        loop {
            node.search.cursors.opened.notified().await;
            while node.search.cursors.len() > 0 {
                clock::sleep(SWEEP_INTERVAL).await;
                let at = node.clone();
                node.replica.on_executor(move || at.search.cursors.sweep(&at)).await;
            }
        }
    };
    let ((), ()) = futures_util::future::join(serve, sweep).await;
}
