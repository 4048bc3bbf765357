//! Executes the searches that other nodes [forward](super::forwarding). They are never forwarded again.
//!
//! Requests and replies travel in chunks, because their connection also carries heartbeats. The caller polls
//! for the reply.

use std::cell::{Cell, RefCell};
use std::collections::BTreeMap;
use std::rc::Rc;
use std::time::Duration;

use quorate_env::{Instant, clock};
use quorate_keyspace::batch::{first_element, only_element};
use quorate_keyspace::command::lookup;
use quorate_keyspace::{CommandError, Element, INTERNAL_ERROR};
use quorate_replica::{ForwardedSearch, SearchKind, SearchRequest, SearchResponse};
use quorate_resp::Protocol;
use quorate_search::Held;
use quorate_search::info::Build;
use tokio::sync::Notify;
use tokio::task::spawn_local;

use super::cursors::CHUNK_BYTES;
use super::cut::lacks_logs;
use super::scheduler::NO_MEMORY;
use super::{Encoded, Invocation, compound, drop_index, query};
use crate::node::Node;

/// A request waits this long for the reply of its search.
pub(super) const POLL_TIME: Duration = Duration::from_millis(500);
/// A search is ended, and its reply dropped, if its caller has not asked for this long.
const ABANDONED_AFTER: Duration = Duration::from_secs(3);

enum Stage {
    /// The start of the payload has arrived.
    Uploading(Vec<u8>, Held),
    Running,
    /// The error is the response for the caller.
    Ended(Result<Encoded, SearchResponse>),
}

/// A search of another node.
struct Served {
    stage: Stage,
    asked: Instant,
}

/// The searches that this node executes for others.
#[derive(Default)]
pub(super) struct Searches {
    by_id: RefCell<BTreeMap<u64, Served>>,
    last_id: Cell<u64>,
    ended: Notify,
}

impl Node {
    pub(super) fn build_of(&self, db: usize, name: &[u8]) -> Option<Build> {
        let definition = self.index_definition(db, name)?;
        let mut indexes = self.search_status().into_iter();
        indexes
            .find(|index| index.db == db && index.definition.name == definition.name)
            .map(|index| index.build)
    }

    /// Whether the node has indexes, or will have them when their builds end.
    fn can_search(&self) -> bool {
        self.is_configured.get()
            && !lacks_logs(self)
            && self.config.search_indexing()
            && self.is_current(self.cluster.node_id())
    }

    /// Whether a search would wait neither for a build nor for a leader.
    fn can_search_at_once(&self, search: &ForwardedSearch) -> bool {
        let is_built = match (search.kind, only_element(&search.payload)) {
            (SearchKind::Query | SearchKind::Drop, Element::Command { db, args, .. }) => {
                args.get(1).and_then(|name| self.build_of(db, name)) == Some(Build::Complete)
            }
            _ => self.search_status().iter().all(|index| index.build == Build::Complete),
        };
        is_built && self.cluster.not_ready().is_none()
    }
}

/// Serves the requests of other nodes.
pub(super) async fn run(node: Rc<Node>) {
    let mut calls = node.replica.consensus().search_calls();
    while let Some((request, sender)) = calls.recv().await {
        let node = node.clone();
        spawn_local(async move { drop(sender.send(respond(&node, request).await)) });
    }
}

async fn respond(node: &Rc<Node>, request: SearchRequest) -> SearchResponse {
    let searches = &node.search.served;
    let mut search = match request {
        SearchRequest::Fetch { id, offset } => return searches.fetch(id, offset).await,
        _ if !node.can_search() => return SearchResponse::Unavailable,
        SearchRequest::Upload { id, bytes } => return upload(node, id, &bytes),
        SearchRequest::Execute(search) => search,
    };

    if let Some(id) = search.uploaded {
        let Some((mut start, _held)) = searches.take_upload(id) else { return SearchResponse::Unavailable };
        start.append(&mut search.payload);
        search.payload = start;
    }
    if let Err(error) = first_element(&search.payload) {
        return SearchResponse::Refused(format!("ERR {error}"));
    }
    if !search.may_wait && !node.can_search_at_once(&search) {
        return SearchResponse::Building;
    }

    let id = searches.add(node, Stage::Running);
    spawn_local(serve(node.clone(), id, search));
    searches.fetch(id, 0).await
}

/// Adds a chunk to the payload of a search.
fn upload(node: &Rc<Node>, id: Option<u64>, chunk: &[u8]) -> SearchResponse {
    let searches = &node.search.served;
    let id = id.unwrap_or_else(|| {
        let id = searches.add(node, Stage::Uploading(Vec::new(), node.process.search_memory.hold(0)));
        let node = node.clone();
        spawn_local(async move { node.search.served.remove_when_abandoned(id).await });
        id
    });

    let mut all = searches.by_id.borrow_mut();
    let Some(Served { stage: Stage::Uploading(bytes, held), asked }) = all.get_mut(&id) else {
        return SearchResponse::Unavailable;
    };
    if bytes.len() > node.search_bytes_max() || node.queries_lack_memory() {
        all.remove(&id);
        return SearchResponse::Refused(NO_MEMORY.text().to_owned());
    }

    bytes.extend_from_slice(chunk);
    held.set(bytes.capacity());
    *asked = Instant::now();
    SearchResponse::Running(id)
}

/// Executes a search and keeps its reply, as long as the caller asks for it.
async fn serve(node: Rc<Node>, id: u64, search: ForwardedSearch) {
    let searches = &node.search.served;
    let execute = async {
        let result = execute(&node, search).await.map_err(|error| response_for(&node, &error));
        searches.by_id.borrow_mut().entry(id).and_modify(|served| served.stage = Stage::Ended(result));
        searches.ended.notify_waiters();
        std::future::pending().await
    };
    tokio::select! {
        biased;
        () = execute => {}
        () = searches.remove_when_abandoned(id) => {}
    }
}

async fn execute(node: &Rc<Node>, search: ForwardedSearch) -> Result<Encoded, CommandError> {
    let connection = node.unlisted_connection(String::new(), String::new());
    connection.db.set(search.db);
    connection.auth.user.set(search.user);
    connection.protocol.set(if search.is_resp3 { Protocol::Resp3 } else { Protocol::Resp2 });
    if search.kind == SearchKind::Compound {
        return Box::pin(compound::execute_for_other_node(node, connection, search.payload)).await;
    }

    let Element::Command { args, .. } = only_element(&search.payload) else { return Err(INTERNAL_ERROR) };
    let command = lookup(args[0]).ok_or(INTERNAL_ERROR)?;
    let args = args.iter().map(|arg| arg.to_vec()).collect();
    let call =
        Rc::new(Invocation { node: node.clone(), connection, command, args, running_time: Cell::default() });
    match search.kind {
        SearchKind::Drop => Box::pin(drop_index::execute_here(&call)).await,
        _ => query::execute_here(&call).await,
    }
}

/// Tells the caller whether another node might not have failed. An error of a request that has had an effect
/// is `UNKNOWN`.
fn response_for(node: &Node, error: &CommandError) -> SearchResponse {
    let text = error.text().to_owned();
    let has_code = |codes: &[&str]| codes.iter().any(|code| text.starts_with(code));
    if has_code(&["UNKNOWN"]) {
        SearchResponse::Error(text)
    } else if has_code(&["LOADING", "CLUSTERDOWN", "TRYAGAIN", "OVERLOADED", "OOM"]) || !node.can_search() {
        SearchResponse::Refused(text)
    } else {
        SearchResponse::Error(text)
    }
}

impl Searches {
    fn add(&self, node: &Node, stage: Stage) -> u64 {
        self.last_id.update(|id| id + 1);
        // A node that has restarted must not answer with a part of another reply.
        let id = (node.replica.consensus().identity().start() << 40) | self.last_id.get();
        self.by_id.borrow_mut().insert(id, Served { stage, asked: Instant::now() });
        id
    }

    fn take_upload(&self, id: u64) -> Option<(Vec<u8>, Held)> {
        match self.by_id.borrow_mut().remove(&id)?.stage {
            Stage::Uploading(bytes, held) => Some((bytes, held)),
            Stage::Running | Stage::Ended(_) => None,
        }
    }

    async fn remove_when_abandoned(&self, id: u64) {
        let is_wanted =
            || self.by_id.borrow().get(&id).is_some_and(|served| served.asked.elapsed() < ABANDONED_AFTER);
        while is_wanted() {
            clock::sleep(POLL_TIME).await;
        }
        self.by_id.borrow_mut().remove(&id);
    }

    /// The last chunk removes the search.
    async fn fetch(&self, id: u64, offset: usize) -> SearchResponse {
        let deadline = Instant::now() + POLL_TIME;
        let is_running =
            || self.by_id.borrow().get(&id).is_some_and(|served| matches!(served.stage, Stage::Running));
        while is_running() && clock::timeout_at(deadline, self.ended.notified()).await.is_ok() {}

        let mut searches = self.by_id.borrow_mut();
        let Some(served) = searches.get_mut(&id) else { return SearchResponse::Unavailable };
        served.asked = Instant::now();
        let (response, is_last) = match &served.stage {
            Stage::Uploading(..) | Stage::Running => (SearchResponse::Running(id), false),
            Stage::Ended(Err(response)) => (response.clone(), true),
            Stage::Ended(Ok(reply)) => {
                let rest = reply.bytes.get(offset..).unwrap_or_default();
                let bytes = rest[..rest.len().min(CHUNK_BYTES)].to_vec();
                (SearchResponse::Chunk { id, bytes, total: reply.bytes.len() }, rest.len() <= CHUNK_BYTES)
            }
        };
        if is_last {
            searches.remove(&id);
        }
        response
    }
}
