//! Executes a read-only transaction or script that may search. All of it runs at one cut, so its searches and
//! its other reads see the same instant.

use std::cell::Cell;
use std::collections::BTreeSet;
use std::rc::Rc;
use std::sync::Arc;

use futures_util::future::join_all;
use memchr::memmem;
use quorate_env::Instant;
use quorate_keyspace::batch::{Step, only_element};
use quorate_keyspace::command::{Command, SearchCommand, lookup};
use quorate_keyspace::{
    CallContext, CommandError, Element, Host, INTERNAL_ERROR, Keyspace, SearchUse, Searched, Searcher,
    Workspace, contain,
};
use quorate_replica::{Client as _, LocalStep, Replica, SearchKind, report_script_line};
use quorate_resp::Protocol;

use super::cut::{LACKS_LOGS, Scope, lacks_logs, with_cut};
use super::forwarding::Job;
use super::relayed_reply::{self, Recorder};
use super::{Encoded, execute_now};
use crate::connection::Connection;
use crate::connection::snapshot::ToConnection;
use crate::node::Node;
use crate::node::call::Call;

/// The time of 8 steps of Lua on a slow host. A search costs a script as much as code that takes the same
/// time. No replica repeats it, so the cost may depend on the clock.
const NANOS_PER_WORK: u128 = 128;
/// The cost of a search that takes no measurable time.
const WORK_MIN: usize = 256;
/// The bytes of sources and arguments that are scanned for the names of indexes. A request with more waits
/// for all indexes.
const SCANNED_BYTES_MAX: usize = 16 << 20;
/// The workspace is replaced when it has grown by this much.
const WORKSPACE_BYTES_MAX: usize = 4 << 20;

/// Executes the script or transaction in `payload`, and replies. The caller has called
/// [`Connection::begin_exclusive`]. The future must not be cancelled.
pub(crate) async fn execute(node: Rc<Node>, c: Rc<Connection>, payload: Vec<u8>, locals: Vec<LocalStep>) {
    let (payload, locals) = (Rc::new(payload), Rc::new(Cell::new(Some(locals))));
    let mut executed = Err(LACKS_LOGS);
    if !lacks_logs(&node) {
        executed = execute_here(&node, &c, &payload, locals.clone()).await;
    }

    // A replica may also have moved away while the request waited for its cut.
    if executed.is_err()
        && lacks_logs(&node)
        && let Some(locals) = locals.take()
    {
        executed = Box::pin(forward(&node, &c, &payload, locals)).await;
    }
    if let Err(error) = executed {
        c.write_reply(c.position.written.get(), &mut |reply| reply.error(&error));
    }
}

/// Replies unless it returns an error. It takes `locals` when the execution begins.
async fn execute_here(
    node: &Rc<Node>,
    connection: &Rc<Connection>,
    payload: &Rc<Vec<u8>>,
    locals: Rc<Cell<Option<Vec<LocalStep>>>>,
) -> Result<(), CommandError> {
    node.await_forwarded(connection).await?;
    let (connection, request) = (connection.clone(), payload.clone());
    let reply = move |node: &Node| {
        let mut host = ToConnection { connection: &connection, locals: locals.take().unwrap_or_default() };
        let uncached = read(node, &connection, &request, &mut host);
        match uncached {
            Ok(_) => connection.done(connection.position.written.get()),
            Err(_) => connection.discard_reply(),
        }
        uncached
    };
    let uncached = at_cut(node, payload.clone(), reply).await?;
    cache_scripts(node, uncached).await;
    Ok(())
}

/// Has a node that hosts all logs execute the request. Replies unless it returns an error.
async fn forward(
    node: &Node,
    connection: &Rc<Connection>,
    payload: &[u8],
    locals: Vec<LocalStep>,
) -> Result<(), CommandError> {
    let recorded =
        Job { node, connection, kind: SearchKind::Compound, payload }.execute_at_any_host().await?;

    let (client, memory) = (connection.clone(), node.process.search_memory.clone());
    let reply = move || {
        client.stats.restart_timer();
        relayed_reply::replay(&recorded.bytes, &mut ToConnection { connection: &client, locals });
        client.done(client.position.written.get());
        client.output.hold_in(&memory);
    };
    node.replica.on_executor(reply).await;

    // This node does not know which keys were read, nor whether it has invalidated them before the reply.
    node.tracking.invalidate_all(connection);
    Ok(())
}

/// Executes the request that another node has forwarded. `connection` stands for its client.
pub(super) async fn execute_for_other_node(
    node: &Rc<Node>,
    connection: Rc<Connection>,
    payload: Vec<u8>,
) -> Result<Encoded, CommandError> {
    let payload = Rc::new(payload);
    let request = payload.clone();
    let record = move |node: &Node| {
        let mut recorder = Recorder::new(&connection);
        let uncached = read(node, &connection, &request, &mut recorder)?;
        Ok((recorder.finish()?, uncached))
    };
    let (bytes, uncached) = at_cut(node, payload, record).await?;
    let reply = Encoded::new(node, bytes)?;
    cache_scripts(node, uncached).await;
    Ok(reply)
}

async fn cache_scripts(node: &Node, sources: Vec<Arc<[u8]>>) {
    for source in sources {
        // After a failure EVALSHA replies NOSCRIPT, which clients handle.
        if Call::write(&node.replica, 0, &[b"\0script", &source]).answer().await.is_err() {
            break;
        }
    }
}

/// Calls `execute` at a cut, once the indexes of the request are built.
async fn at_cut<T: 'static>(
    node: &Rc<Node>,
    payload: Rc<Vec<u8>>,
    execute: impl FnOnce(&Node) -> Result<T, CommandError> + 'static,
) -> Result<T, CommandError> {
    await_indexes(node, payload).await?;
    let owner = node.clone();
    with_cut(node, Scope::Everything, move || execute(&owner)).await?
}

/// Waits for the backfill of the indexes that a request may read. A search of an index that is still not
/// ready then fails by itself.
async fn await_indexes(node: &Rc<Node>, payload: Rc<Vec<u8>>) -> Result<(), CommandError> {
    quorate_txn::read_barrier(&node.gateway, [0]).await?;
    let indexes =
        node.replica.with_keyspace_on_executor(move |k| indexes_of(k, &only_element(&payload))).await;
    join_all(indexes.iter().map(|(db, name)| node.search.indexer.ready(node, *db, name))).await;
    Ok(())
}

/// The databases and names of the indexes that a request names. A script that names none may compute any
/// name.
fn indexes_of(keyspace: &Keyspace, element: &Element<'_>) -> BTreeSet<(usize, Vec<u8>)> {
    let lines = match element {
        Element::Command { db, args, .. } => vec![(*db, args)],
        Element::Transaction { steps, .. } => Vec::from_iter(steps.iter().filter_map(|step| match step {
            Step::Command { db, args } => Some((*db, args)),
            Step::Local(_) => None,
        })),
    };
    let catalog = keyspace.search_indexes();
    let names = || {
        let aliases = catalog.aliases().map(|(db, alias, _)| (db, alias));
        catalog.iter().map(|(db, definition)| (db, &*definition.name)).chain(aliases)
    };
    let (mut found, mut scanned) = (BTreeSet::new(), 0);
    for (db, args) in lines {
        let Some(command) = lookup(args[0]) else { continue };
        // FT.INFO reports the progress of backfill instead of waiting for it.
        if command.is_query() && command.search != Some(SearchCommand::Info) {
            found.extend(catalog.resolve(db, args[1]).map(|definition| (db, &*definition.name)));
        } else if let SearchUse::Possible(source) = keyspace.search_use(command, args) {
            scanned += names().count() * (source.len() + args.len());
            let is_named =
                |(_, name): &(usize, &[u8])| args.contains(name) || memmem::find(&source, name).is_some();
            if scanned > SCANNED_BYTES_MAX || !names().any(|name| is_named(&name)) {
                found.extend(names());
                break;
            }
            found.extend(names().filter(is_named));
        }
    }
    found.into_iter().map(|(db, name)| (db, name.to_vec())).collect()
}

/// Executes the request, which must be at a cut, and returns the scripts that are not cached. After an error,
/// the caller must discard what `host` has received.
fn read(
    node: &Node,
    connection: &Connection,
    payload: &[u8],
    host: &mut dyn Host,
) -> Result<Vec<Arc<[u8]>>, CommandError> {
    connection.stats.restart_timer();
    let (mut workspace, now_ms) = (node.search.workspace.borrow_mut(), node.now_ms());
    let deadline = Instant::now() + node.config.write_timeout() / 2;
    let (searcher, seed) = (Indexes { node, connection, deadline }, node.replica.seed());

    let held = &node.search.workspace_memory;
    let result = held.measure(|| {
        let result = Replica::with_keyspaces(node.shards.all(), |logs| {
            contain(|| {
                workspace.read_with_searches(logs, &only_element(payload), (now_ms, seed), &searcher, host)
            })
        });
        workspace.take_script_lines().iter().for_each(report_script_line);
        connection.output.hold_in(&node.process.search_memory);
        result
    });

    if result.is_none() || held.bytes() > WORKSPACE_BYTES_MAX {
        *workspace = Workspace::new();
        held.set(0);
    }
    result.unwrap_or(Err(INTERNAL_ERROR))
}

/// The indexes of a node, as one client may read them.
struct Indexes<'a> {
    node: &'a Node,
    connection: &'a Connection,
    /// No search of the request runs beyond this.
    deadline: Instant,
}

impl Searcher for Indexes<'_> {
    fn script_steps_max(&self) -> u64 {
        (self.deadline.duration_since(Instant::now()).as_nanos() / NANOS_PER_WORK * 8) as u64
    }

    fn search(
        &self,
        db: usize,
        command: &'static Command,
        args: &[&[u8]],
        protocol: Protocol,
        context: CallContext,
    ) -> Searched {
        let began = Instant::now();
        let reply =
            execute_now(self.node, self.connection, db, command, args, protocol, context, self.deadline);
        Searched { reply, work: WORK_MIN.max((began.elapsed().as_nanos() / NANOS_PER_WORK) as usize) }
    }
}
