//! Passes a search to another node: always if this one lacks a log, and while it builds the indexes that the
//! others already have.
//!
//! That node takes a cut of its own after the request has arrived, so the search sees every write that was
//! acknowledged before. A reply is passed on only when all of it has arrived. [`serving`](super::serving) is
//! the other end.

use std::cell::{Cell, RefCell};
use std::collections::{BTreeMap, VecDeque};
use std::rc::Rc;
use std::time::Duration;

use quorate_env::{Instant, MemoryUse, clock};
use quorate_inject::{Bug, is_injected};
use quorate_keyspace::batch::BatchBuilder;
use quorate_keyspace::command::{Command, Nested, ScriptSource, SearchCommand};
use quorate_keyspace::{CommandError, NO_MEMORY_FOR_REPLY, REFUSABLE_BYTES};
use quorate_replica::{ForwardedSearch, NodeId, Role, SearchKind, SearchRequest, SearchResponse};
use quorate_resp::Protocol;

use super::cursors::CHUNK_BYTES;
use super::cut::{lacks_logs, read_barrier};
use super::query::Query;
use super::scheduler::CLIENT_GONE;
use super::serving::POLL_TIME;
use super::{Encoded, Invocation};
use crate::connection::{Connection, OUTPUT_BYTES_MAX};
use crate::node::Node;

/// A node that has failed a search is the last choice for this long. One that lags would otherwise delay
/// search after search.
const AVOIDED_FOR: Duration = Duration::from_secs(10);
/// How often a waiting request checks whether its node is still up.
const LIVENESS_INTERVAL: Duration = Duration::from_millis(100);

const NO_READER: CommandError = CommandError::fixed(
    "ERR this node does not host all shards, and the cluster has no node to search for it: add one with \
     --role reader",
);
const NO_ANSWER: CommandError = CommandError::fixed(
    "TRYAGAIN this node does not host all shards, and no node with --role reader is ready to search for it",
);
const DROP_INTERRUPTED: CommandError = CommandError::fixed(
    "UNKNOWN the node that executes FT.DROPINDEX DD has stopped answering, and may have deleted documents: \
     repeat the command",
);

/// What this node remembers of the searches that it has forwarded.
#[derive(Default)]
pub(super) struct Forwarder {
    /// When each node last failed one.
    failures: RefCell<BTreeMap<NodeId, Instant>>,
    /// The node has lacked a log, and has not completed its indexes since.
    has_lacked_logs: Cell<bool>,
}

/// A request of a client, for another node.
pub(super) struct Job<'a> {
    pub(super) node: &'a Node,
    pub(super) connection: &'a Connection,
    pub(super) kind: SearchKind,
    /// The command or the transaction, as a payload with one element.
    pub(super) payload: &'a [u8],
}

/// Why a node has not returned a reply.
enum Failure {
    /// It was asked not to wait for its index.
    Building,
    /// It has not executed the request, or without an effect.
    Refused(CommandError),
    /// It may have begun the request.
    Lost,
    /// Another node would not change the outcome.
    Final(CommandError),
}

impl Node {
    /// A standby region may lack acknowledged writes.
    pub(super) fn is_current(&self, id: NodeId) -> bool {
        let view = self.cluster.view();
        !view.is_standby(id) && !view.is_witness(id)
    }

    /// The other nodes that are up and may have every acknowledged write, with their roles.
    fn current_peers(&self) -> Vec<(NodeId, Role)> {
        let (me, view) = (self.cluster.node_id(), self.cluster.view());
        let members = self.cluster.liveness().members;
        let peers = members.values().filter(|peer| peer.id != me && peer.is_up());
        peers
            .filter(|peer| !view.is_standby(peer.id) && !view.is_witness(peer.id))
            .map(|peer| (peer.id, peer.member.role))
            .collect()
    }

    /// The nodes that can search for one that lacks a log: the readers, or else the data nodes that host all
    /// logs.
    fn hosts_of_all_logs(&self) -> Vec<NodeId> {
        let peers = self.current_peers();
        let readers =
            Vec::from_iter(peers.iter().filter(|(_, role)| *role == Role::Reader).map(|(id, _)| *id));
        if !readers.is_empty() {
            return readers;
        }

        let views = Vec::from_iter(self.shards.all().iter().map(|log| log.consensus().view()));
        let ids = peers.into_iter().map(|(id, _)| id);
        ids.filter(|id| views.iter().all(|view| view.members.contains_key(id))).collect()
    }

    /// Whether a read-only script that names a search command should run where the indexes are. Otherwise
    /// only its searches fail.
    pub(crate) fn runs_at_indexes(&self, command: &Command) -> bool {
        if !lacks_logs(self) || !self.hosts_of_all_logs().is_empty() {
            return true;
        }

        // While the readers are down, a function still runs, because the search may be in another one of its
        // library.
        self.has_reader() && command.nested != Nested::Script(ScriptSource::Function)
    }

    fn has_reader(&self) -> bool {
        self.cluster.view().members.values().any(|member| member.role == Role::Reader)
    }

    /// Whether this node builds indexes that the other nodes may already have. Other builds happen on all
    /// nodes at once.
    fn builds_alone(&self) -> bool {
        let has_lacked_logs = &self.search.forwarder.has_lacked_logs;
        if has_lacked_logs.get() {
            has_lacked_logs.set(self.search_status().iter().any(|index| index.build.is_pending()));
        }
        has_lacked_logs.get() || self.cluster.first_index_build().is_some()
    }
}

/// Executes a query or `FT.DROPINDEX DD` with `execute_here`, or else on another node.
pub(super) async fn execute_anywhere(
    call: &Rc<Invocation>,
    execute_here: impl AsyncFnOnce(&Rc<Invocation>) -> Result<Encoded, CommandError>,
) -> Result<Encoded, CommandError> {
    let node = &call.node;
    if !lacks_logs(node) {
        if node.builds_alone()
            && let Some(result) = Box::pin(forward_during_build(call)).await
        {
            return result;
        }

        match execute_here(call).await {
            // A replica has moved away meanwhile.
            Err(error) if lacks_logs(node) && !error.text().starts_with("UNKNOWN") => {}
            result => return result,
        }
    }
    Box::pin(forward_command(call)).await
}

/// The result of a query from another node. `None` if this node should execute it, or if no other one can.
async fn forward_during_build(call: &Invocation) -> Option<Result<Encoded, CommandError>> {
    let (node, connection) = (&*call.node, &*call.connection);
    // FT.INFO reports the progress of this node.
    let may_forward = !matches!(call.command.search, Some(SearchCommand::Info | SearchCommand::DropIndex))
        && node.is_current(node.cluster.node_id())
        && node.build_of(connection.db.get(), &call.args[1])?.is_pending();
    if !may_forward {
        return None;
    }
    if let Err(error) = check_here(call).await {
        return Some(Err(error));
    }

    let job = Job { node, connection, kind: SearchKind::Query, payload: &payload_of(call) };
    let peers = node.current_peers().into_iter().map(|(id, _)| id).collect();
    for peer in job.in_order(peers) {
        let result = match job.execute_at(peer, false).await {
            Ok(reply) => Ok(reply),
            Err(Failure::Final(error)) => Err(error),
            Err(Failure::Building | Failure::Refused(_) | Failure::Lost) => continue,
        };
        node.search.forwarded.update(|count| count + 1);
        return Some(result);
    }
    None
}

/// Executes a command on a node that hosts all logs.
async fn forward_command(call: &Invocation) -> Result<Encoded, CommandError> {
    let (node, connection) = (&*call.node, &*call.connection);
    check_here(call).await?;

    let is_drop = call.command.search == Some(SearchCommand::DropIndex);
    let kind = if is_drop { SearchKind::Drop } else { SearchKind::Query };
    let reply = Job { node, connection, kind, payload: &payload_of(call) }.execute_at_any_host().await?;

    // WAIT counts from the drop. The drop is done, so a failure of the barrier is not one of the command.
    if is_drop && read_barrier(&node.replica).await.is_ok() {
        connection.position.written.set(node.replica.with_keyspace(|k| k.index()));
    }
    Ok(reply)
}

/// Checks the index and the permissions, so that a denial is in the ACL log of the client's node. The other
/// node checks both at its cut.
async fn check_here(call: &Invocation) -> Result<(), CommandError> {
    call.node.await_forwarded(&call.connection).await?;
    if Query::of(call).is_allowed() {
        return Ok(());
    }

    // The local state may lack an acknowledged change of the index or the user.
    read_barrier(&call.node.replica).await?;
    Query::of(call).definition().map(drop)
}

fn payload_of(call: &Invocation) -> Vec<u8> {
    let mut batch = BatchBuilder::new();
    batch.command_by(call.connection.auth.user.get(), call.connection.db.get(), &call.args());
    batch.finish_alone()
}

impl Job<'_> {
    /// Tries the nodes that host all logs in turn. It waits for an index only if no node has a complete one.
    pub(super) async fn execute_at_any_host(&self) -> Result<Encoded, CommandError> {
        let forwarder = &self.node.search.forwarder;
        forwarder.has_lacked_logs.set(true);

        let peers = self.in_order(self.node.hosts_of_all_logs());
        let mut attempts = VecDeque::from_iter(peers.into_iter().map(|peer| (peer, false)));
        let mut error = if attempts.is_empty() && !self.node.has_reader() { NO_READER } else { NO_ANSWER };

        while let Some((peer, is_building)) = attempts.pop_front() {
            match self.execute_at(peer, is_building || attempts.is_empty()).await {
                Ok(reply) => return Ok(reply),
                Err(Failure::Final(error)) => return Err(error),
                Err(Failure::Building) => {
                    attempts.push_back((peer, true));
                    continue;
                }
                Err(Failure::Refused(refusal)) => error = refusal,
                // A second node would delete the documents that clients have written since.
                Err(Failure::Lost) if self.kind == SearchKind::Drop => return Err(DROP_INTERRUPTED),
                Err(Failure::Lost) => {}
            }
            forwarder.failures.borrow_mut().insert(peer, Instant::now());
        }
        Err(error)
    }

    /// Connections take turns with the nodes. Those that have just failed come last.
    fn in_order(&self, mut peers: Vec<NodeId>) -> Vec<NodeId> {
        let first = self.connection.id as usize % peers.len().max(1);
        peers.rotate_left(first);

        let mut failures = self.node.search.forwarder.failures.borrow_mut();
        failures.retain(|_, at| at.elapsed() < AVOIDED_FOR);
        peers.sort_by_key(|peer| failures.get(peer).copied());
        peers
    }

    async fn execute_at(&self, peer: NodeId, may_wait: bool) -> Result<Encoded, Failure> {
        let (node, connection) = (self.node, self.connection);
        // Whether a drop has begun is unknown once it is sent, so a node that has just failed must not get
        // it.
        let is_reached = node.replica.consensus().takes_searches(peer, self.kind == SearchKind::Drop).await;
        if !is_reached {
            return Err(Failure::Refused(NO_ANSWER));
        }

        let (uploaded, rest) = self.upload(peer).await?;
        let search = ForwardedSearch {
            kind: self.kind,
            db: connection.db.get(),
            user: connection.auth.user.get(),
            is_resp3: connection.protocol.get() == Protocol::Resp3,
            may_wait,
            uploaded,
            payload: rest.to_vec(),
        };
        let reply = self.download(peer, SearchRequest::Execute(search)).await?;

        // A later read of the local state must not be older than this reply.
        if connection.modes.readonly.get() && self.kind != SearchKind::Drop {
            let logs = node.shards.all().iter().enumerate();
            let hosted = logs.filter(|(_, log)| !log.is_non_hosting()).map(|(number, _)| number);
            quorate_txn::read_barrier(&node.gateway, hosted).await.map_err(Failure::Final)?;
        }
        Ok(reply)
    }

    /// Sends all chunks of the payload but the last. Returns their ID, if there are any, and the last chunk.
    async fn upload(&self, peer: NodeId) -> Result<(Option<u64>, &[u8]), Failure> {
        let (mut id, mut rest) = (None, self.payload);
        while rest.len() > CHUNK_BYTES {
            let (chunk, after) = rest.split_at(CHUNK_BYTES);
            match self.ask(peer, SearchRequest::Upload { id, bytes: chunk.to_vec() }).await {
                Some(SearchResponse::Running(given)) => id = Some(given),
                Some(SearchResponse::Refused(text)) => return Err(refusal(peer, text)),
                _ => return Err(Failure::Refused(NO_ANSWER)),
            }
            rest = after;
        }
        Ok((id, rest))
    }

    /// Sends the request that starts the search, and fetches the whole reply.
    async fn download(&self, peer: NodeId, mut request: SearchRequest) -> Result<Encoded, Failure> {
        let (id, mut bytes, total) = loop {
            let has_begun = matches!(request, SearchRequest::Fetch { .. });
            request = match self.ask(peer, request).await.ok_or(Failure::Lost)? {
                SearchResponse::Unavailable if has_begun => return Err(Failure::Lost),
                SearchResponse::Unavailable => return Err(Failure::Refused(NO_ANSWER)),
                SearchResponse::Building => return Err(Failure::Building),
                SearchResponse::Refused(text) => return Err(refusal(peer, text)),
                SearchResponse::Error(text) => return Err(Failure::Final(CommandError::new(text))),
                SearchResponse::Chunk { id, bytes, total } => break (id, bytes, total),
                SearchResponse::Running(_)
                    if self.kind == SearchKind::Query && self.connection.input.is_closed() =>
                {
                    return Err(Failure::Final(CLIENT_GONE));
                }
                SearchResponse::Running(id) => SearchRequest::Fetch { id, offset: 0 },
            };
        };

        // The other node may have far more memory than this one.
        let mut charge = self.node.replica.memory().charge(MemoryUse::Replies);
        if total > OUTPUT_BYTES_MAX || (!charge.try_set(total) && total > REFUSABLE_BYTES) {
            return Err(Failure::Final(NO_MEMORY_FOR_REPLY));
        }
        let held = self.node.process.search_memory.hold(total);
        bytes.reserve_exact(total.saturating_sub(bytes.len()));

        while bytes.len() < total {
            match self.ask(peer, SearchRequest::Fetch { id, offset: bytes.len() }).await {
                Some(SearchResponse::Chunk { bytes: chunk, .. }) if !chunk.is_empty() => bytes.extend(chunk),
                _ if is_injected(Bug::ForwardedReplyIsPartial) => {
                    return Ok(Encoded { bytes, _charge: charge, _held: held });
                }
                _ => return Err(Failure::Lost),
            }
        }
        debug_assert_eq!(bytes.len(), total, "all chunks belong to one reply");
        Ok(Encoded { bytes, _charge: charge, _held: held })
    }

    /// `None` if the node does not respond in time, or is found to be down before that.
    async fn ask(&self, peer: NodeId, request: SearchRequest) -> Option<SearchResponse> {
        let node = self.node;
        let is_down = async {
            loop {
                clock::sleep(LIVENESS_INTERVAL).await;
                if !node.cluster.liveness().members.get(&peer).is_some_and(|peer| peer.is_up()) {
                    break;
                }
            }
        };
        let limit = POLL_TIME + node.config.write_timeout();
        tokio::select! {
            biased;
            response = node.replica.consensus().call_search(peer, request, limit) => response,
            () = is_down => None,
        }
    }
}

/// `CLUSTERDOWN` would make clients and proxies leave this node, which is not the one that has failed.
fn refusal(peer: NodeId, text: String) -> Failure {
    Failure::Refused(CommandError::new(match text.strip_prefix("CLUSTERDOWN ") {
        Some(why) => format!("TRYAGAIN node {peer} searches for this node, and has failed: {why}"),
        None => text,
    }))
}
