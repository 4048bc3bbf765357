//! While a node builds the indexes that it has started with, another node executes its searches.
//!
//! That node takes a cut of its own after the request has arrived, so the search sees every write that was acknowledged before.

use std::cell::{Cell, RefCell};
use std::collections::BTreeMap;
use std::rc::Rc;
use std::time::Duration;

use quorate_env::{Instant, clock};
use quorate_keyspace::CommandError;
use quorate_keyspace::command::{SearchCommand, lookup};
use quorate_replica::{NodeId, SearchRequest, SearchResponse};
use quorate_resp::Protocol;
use quorate_search::info::Build;
use tokio::sync::Notify;
use tokio::task::spawn_local;

use super::cursors::CHUNK_BYTES;
use super::cut::read_barrier;
use super::query::{self, Query};
use super::scheduler::CLIENT_GONE;
use super::{Encoded, Invocation};
use crate::node::Node;

/// A request waits this long for the reply of its search.
const POLL_TIME: Duration = Duration::from_millis(500);
/// A search is ended, and its reply dropped, if its caller has not asked for this long.
const ABANDONED_AFTER: Duration = Duration::from_secs(3);

/// A search of another node.
struct Served {
    /// `None` while it runs.
    result: Option<Result<Encoded, CommandError>>,
    asked: Instant,
}

/// The searches that this node executes for others.
#[derive(Default)]
pub(super) struct Searches {
    by_id: RefCell<BTreeMap<u64, Served>>,
    last_id: Cell<u64>,
    ended: Notify,
}

fn is_query(command: Option<SearchCommand>) -> bool {
    matches!(command, Some(SearchCommand::Search | SearchCommand::Aggregate | SearchCommand::TagValues))
}

/// Whether another node might not have failed.
fn is_of_node(error: &CommandError) -> bool {
    ["LOADING", "CLUSTERDOWN", "TRYAGAIN", "OVERLOADED", "OOM"]
        .iter()
        .any(|code| error.text().starts_with(code))
}

impl Node {
    fn build_of(&self, db: usize, name: &[u8]) -> Option<Build> {
        let definition = self.index_definition(db, name)?;
        let mut indexes = self.search_status().into_iter();
        indexes
            .find(|index| index.db == db && index.definition.name == definition.name)
            .map(|index| index.build)
    }

    /// A standby region may lack acknowledged writes.
    fn is_current(&self, id: NodeId) -> bool {
        let view = self.cluster.view();
        !view.is_standby(id) && !view.is_witness(id)
    }
}

/// The result of a search from another node. `None` if this node should execute it, or if no other one can.
pub(super) async fn forward(call: &Rc<Invocation>) -> Option<Result<Encoded, CommandError>> {
    let (node, connection, me) = (&call.node, &call.connection, call.node.cluster.node_id());
    let may_forward = is_query(call.command.search)
        && call.args.iter().map(|arg| arg.len() + size_of::<u64>()).sum::<usize>() <= CHUNK_BYTES
        && node.is_current(me)
        && node.build_of(connection.db.get(), &call.args[1])?.is_pending();
    if !may_forward {
        return None;
    }
    let checked = async {
        node.await_forwarded(connection).await?;
        read_barrier(&node.replica).await?;
        Query::of(call).definition()
    };
    if let Err(error) = checked.await {
        return Some(Err(error));
    }

    let members = node.cluster.liveness().members;
    let peers = members.values().filter(|peer| peer.id != me && peer.is_up() && node.is_current(peer.id));
    let mut peers = Vec::from_iter(peers.map(|peer| peer.id));
    // Connections take turns with the other nodes.
    let first = connection.id as usize % peers.len().max(1);
    peers.rotate_left(first);
    for peer in peers {
        let Some(result) = execute_at(call, peer).await else { continue };
        node.search.forwarded.update(|count| count + 1);
        // A later read of the local state must not be older than this reply.
        if connection.modes.readonly.get()
            && let Err(error) = quorate_txn::read_barrier(&node.gateway, 0..node.shards.all().len()).await
        {
            return Some(Err(error));
        }
        return Some(result);
    }
    None
}

async fn execute_at(call: &Invocation, peer: NodeId) -> Option<Result<Encoded, CommandError>> {
    let (node, connection) = (&call.node, &call.connection);
    let ask = |request| {
        node.replica.consensus().call_search(peer, request, POLL_TIME + node.config.write_timeout())
    };
    let request = SearchRequest::Execute {
        db: connection.db.get(),
        user: connection.auth.user.get(),
        is_resp3: connection.protocol.get() == Protocol::Resp3,
        args: call.args.clone(),
    };
    let mut response = ask(request).await?;
    let (id, mut reply, total) = loop {
        response = match response {
            SearchResponse::Unavailable => return None,
            SearchResponse::Error(text) => return Some(Err(CommandError::new(text))),
            SearchResponse::Chunk { id, bytes, total } => break (id, bytes, total),
            SearchResponse::Running(_) if connection.input.is_closed() => return Some(Err(CLIENT_GONE)),
            SearchResponse::Running(id) => ask(SearchRequest::Fetch { id, offset: 0 }).await?,
        };
    };
    if total > node.search_bytes_max() {
        return None;
    }

    let held = node.process.search_memory.hold(total);
    reply.reserve_exact(total.saturating_sub(reply.len()));
    while reply.len() < total {
        match ask(SearchRequest::Fetch { id, offset: reply.len() }).await? {
            SearchResponse::Chunk { bytes, .. } if !bytes.is_empty() => reply.extend(bytes),
            _ => return None,
        }
    }
    drop(held);
    Some(Encoded::new(node, reply))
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
    let (db, user, is_resp3, args) = match request {
        SearchRequest::Fetch { id, offset } => return searches.fetch(id, offset).await,
        SearchRequest::Execute { db, user, is_resp3, args } => (db, user, is_resp3, args),
    };
    let command = args.first().and_then(|name| lookup(name)).filter(|command| is_query(command.search));
    let is_complete = args.get(1).is_some_and(|name| node.build_of(db, name) == Some(Build::Complete));
    let is_ready =
        is_complete && node.cluster.not_ready().is_none() && node.is_current(node.cluster.node_id());
    let Some(command) = command.filter(|_| is_ready) else { return SearchResponse::Unavailable };

    let connection = node.unlisted_connection(String::new(), String::new());
    connection.db.set(db);
    connection.auth.user.set(user);
    connection.protocol.set(if is_resp3 { Protocol::Resp3 } else { Protocol::Resp2 });
    let call = Invocation { node: node.clone(), connection, command, args, running_time: Cell::default() };

    searches.last_id.update(|id| id + 1);
    // A node that has restarted must not answer with a part of another reply.
    let id = (node.replica.consensus().identity().start() << 40) | searches.last_id.get();
    searches.by_id.borrow_mut().insert(id, Served { result: None, asked: Instant::now() });
    spawn_local(serve(id, Rc::new(call)));
    searches.fetch(id, 0).await
}

/// Executes a search and keeps its reply, as long as the caller asks for it.
async fn serve(id: u64, call: Rc<Invocation>) {
    let searches = &call.node.search.served;
    let execute = async {
        let result = query::execute_here(&call).await;
        searches.by_id.borrow_mut().entry(id).and_modify(|served| served.result = Some(result));
        searches.ended.notify_waiters();
        std::future::pending().await
    };
    let is_wanted =
        || searches.by_id.borrow().get(&id).is_some_and(|served| served.asked.elapsed() < ABANDONED_AFTER);
    let abandoned = async {
        while is_wanted() {
            clock::sleep(POLL_TIME).await;
        }
    };
    tokio::select! {
        biased;
        () = execute => {}
        () = abandoned => {}
    }
    searches.by_id.borrow_mut().remove(&id);
}

impl Searches {
    /// The last chunk removes the search.
    async fn fetch(&self, id: u64, offset: usize) -> SearchResponse {
        let deadline = Instant::now() + POLL_TIME;
        let is_running = || self.by_id.borrow().get(&id).is_some_and(|served| served.result.is_none());
        while is_running() && clock::timeout_at(deadline, self.ended.notified()).await.is_ok() {}

        let mut searches = self.by_id.borrow_mut();
        let Some(served) = searches.get_mut(&id) else { return SearchResponse::Unavailable };
        served.asked = Instant::now();
        let (response, is_last) = match &served.result {
            None => (SearchResponse::Running(id), false),
            Some(Err(error)) if is_of_node(error) => (SearchResponse::Unavailable, true),
            Some(Err(error)) => (SearchResponse::Error(error.text().to_owned()), true),
            Some(Ok(reply)) => {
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
