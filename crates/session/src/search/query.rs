//! FT.SEARCH, FT.AGGREGATE, FT.TAGVALS and FT.INFO. At a cut, a query is checked, parsed and queued behind
//! all changes of its index.

use std::cell::Cell;
use std::rc::Rc;
use std::sync::Arc;
use std::time::Duration;

use quorate_env::{Instant, clock, timeout};
use quorate_keyspace::command::{Command, SearchCommand};
use quorate_keyspace::{CallContext, CommandError, INTERNAL_ERROR, Meter, UNKNOWN_INDEX};
use quorate_resp::Protocol;
use quorate_search::Definition;
use quorate_search::info::Build;
use quorate_search::{Held, Index, Output, ReplyOptions, Request, Search, Statistics, Step, info};

use super::cut::{Scope, with_cut};
use super::scheduler::{NO_MEMORY, Pending, submit, timed_step};
use super::{Encoded, Invocation, cursors, forwarding};
use crate::connection::Connection;
use crate::node::Node;

/// FT.INFO waits this long for a backfill before it reports the progress.
const INFO_WAIT: Duration = Duration::from_millis(100);
/// The pause before another cut, if a backfill began before the last one.
const RETRY_PAUSE: Duration = Duration::from_millis(1);
/// A transaction or script stops all other commands, so it runs the earlier queries of its index only for
/// this long.
const BLOCKED_MAX: Duration = Duration::from_millis(500);
/// A parsed query up to this size is queued even while memory is short.
const SMALL_QUERY_BYTES: usize = 64 << 10;
/// An error shows this much of an index name.
const SHOWN_BYTES: usize = 128;

const STALLS_NODE: CommandError = CommandError::fixed(
    "Timeout limit was reached: a transaction or script may search for half of write-timeout, because other \
     clients wait meanwhile",
);
pub(super) const BLOCKED: CommandError =
    CommandError::fixed("TRYAGAIN a long query uses the index, and this one cannot wait any longer");
const NESTED_CURSOR: CommandError =
    CommandError::fixed("ERR WITHCURSOR is not supported in a transaction or a script");

/// A command on an index.
pub(super) struct Query<'a> {
    node: &'a Node,
    connection: &'a Connection,
    db: usize,
    command: &'static Command,
    args: Vec<&'a [u8]>,
    protocol: Protocol,
    context: CallContext,
}

/// What has begun at the cut.
enum Started {
    /// With its timeout, and the memory of the parsed query.
    Rows(Search<Output>, Duration, Held),
    Statistics(Search<Statistics>),
    /// The reply of FT.INFO for an index that is not complete.
    Progress(Vec<u8>),
}

impl<'a> Query<'a> {
    pub(super) fn of(call: &'a Invocation) -> Self {
        let Invocation { node, connection, command, .. } = call;
        let (db, protocol) = (connection.db.get(), connection.protocol.get());
        Self { node, connection, db, command, args: call.args(), protocol, context: CallContext::Client }
    }

    /// Whether the index exists in the local state, and the user may use it. A denial is not logged.
    pub(super) fn is_allowed(&self) -> bool {
        let Self { node, connection, command, args, .. } = self;
        let (user, writes) = (connection.auth.user.get(), command.search == Some(SearchCommand::DropIndex));
        node.index_definition(self.db, args[1]).is_some_and(|definition| {
            node.replica
                .with_keyspace(|k| k.check_index_access(user, command, args, &definition, writes).is_ok())
        })
    }

    /// Checks the user's permissions for an index, and logs a denial.
    pub(super) fn authorize(&self, definition: &Definition) -> Result<(), CommandError> {
        let Self { node, connection, command, args, .. } = self;
        let (user, writes) = (connection.auth.user.get(), command.search == Some(SearchCommand::DropIndex));
        node.replica.with_keyspace(|k| k.check_index_access(user, command, args, definition, writes)).map_err(
            |denied| {
                denied.denial(command, args).inspect(|denial| connection.denied(denial, self.context));
                denied.error(command)
            },
        )
    }

    /// The definition of the index, if the user may use it.
    pub(super) fn definition(&self) -> Result<Arc<Definition>, CommandError> {
        let name = self.args[1];
        let definition =
            self.node.index_definition(self.db, name).ok_or_else(|| match self.command.search {
                Some(SearchCommand::Search | SearchCommand::Aggregate) => {
                    let shown = String::from_utf8_lossy(&name[..name.len().min(SHOWN_BYTES)])
                        .replace(['\r', '\n'], " ");
                    CommandError::new(format!("No such index {shown}"))
                }
                _ => UNKNOWN_INDEX,
            })?;
        self.authorize(&definition).map(|()| definition)
    }

    /// The index, with all changes up to now in its queue.
    pub(super) fn index(&self) -> Result<Index, CommandError> {
        self.node.search.indexer.current(self.node, self.db, self.args[1])?.ok_or(UNKNOWN_INDEX)
    }

    fn start(&self, definition: &Definition) -> Result<Started, CommandError> {
        if self.command.search == Some(SearchCommand::Info) {
            return match self.index() {
                Ok(index) => Ok(Started::Statistics(index.current_statistics())),
                Err(error) => self.progress(definition).map(Started::Progress).ok_or(error),
            };
        }
        let (node, index, args) = (self.node, self.index()?, &self.args[2..]);
        let parsed = node.process.search_memory.hold(0);
        let request = parsed.measure(|| match self.command.search {
            Some(SearchCommand::Search) => Request::search(index.schema(), args),
            Some(SearchCommand::Aggregate) => Request::aggregate(index.schema(), args),
            Some(SearchCommand::TagValues) => Request::tag_values(index.schema(), args),
            _ => Err(INTERNAL_ERROR),
        })?;
        if parsed.bytes() > SMALL_QUERY_BYTES && node.queries_lack_memory() {
            return Err(NO_MEMORY);
        }
        if request.has_cursor() && self.context != CallContext::Client {
            return Err(NESTED_CURSOR);
        }
        node.search.queries.update(|n| n + 1);
        let timeout =
            request.timeout_ms().map_or_else(|| node.config.search_timeout(), Duration::from_millis);
        let options = ReplyOptions { protocol: self.protocol, bytes_max: node.search_bytes_max() };
        Ok(Started::Rows(index.start(request, options), timeout, parsed))
    }

    fn progress(&self, definition: &Definition) -> Option<Vec<u8>> {
        let all = self.node.search_status();
        let status =
            all.iter().find(|status| status.db == self.db && status.definition.name == definition.name)?;
        (status.build != Build::Complete).then(|| self.info(definition, &status.statistics, status.build))
    }

    fn info(&self, definition: &Definition, statistics: &Statistics, build: Build) -> Vec<u8> {
        let cursors = self.node.search.cursors.count_of(self.db, &definition.name);
        info::reply(definition, statistics, build, cursors, self.node.search.cursors.len(), self.protocol)
    }
}

fn is_loading<T>(result: &Result<T, CommandError>) -> bool {
    result.as_ref().is_err_and(|error| error.text().starts_with("LOADING"))
}

/// Waits for the backfill of the command's index, and calls `start` at a cut.
pub(super) async fn start_at_cut<T: 'static>(
    call: &Rc<Invocation>,
    start: fn(&Rc<Invocation>) -> Result<T, CommandError>,
) -> Result<T, CommandError> {
    let (node, db, name, began) = (&call.node, call.connection.db.get(), &call.args[1], Instant::now());
    node.await_forwarded(&call.connection).await?;
    let started = loop {
        let ready = node.search.indexer.ready(node, db, name);
        if call.command.search == Some(SearchCommand::Info) {
            let _either = timeout(INFO_WAIT, ready).await;
        } else if let Err(error) = ready.await {
            break Err(error);
        }
        let call = call.clone();
        let look = move || {
            call.connection.position.seen.set(call.node.replica.with_keyspace(|k| k.index()));
            start(&call)
        };
        let started = with_cut(node, Scope::Index { db, name: name.clone() }, look).await?;
        if !is_loading(&started) || began.elapsed() > node.config.write_timeout() {
            break started;
        }
        clock::sleep(RETRY_PAUSE).await;
    };
    node.search.refused_while_loading.update(|n| n + u64::from(is_loading(&started)));
    started
}

/// Executes a query of a client.
pub(crate) async fn execute(call: &Rc<Invocation>) -> Result<Encoded, CommandError> {
    forwarding::execute_anywhere(call, execute_here).await
}

/// Executes a query on this node's index.
pub(super) async fn execute_here(call: &Rc<Invocation>) -> Result<Encoded, CommandError> {
    start_at_cut(call, schedule).await?.result().await
}

fn schedule(call: &Rc<Invocation>) -> Result<Pending<Encoded>, CommandError> {
    let query = Query::of(call);
    let definition = query.definition()?;
    Ok(match query.start(&definition)? {
        Started::Rows(search, timeout, parsed) => submit(call, search, timeout, move |call, output| {
            drop(parsed);
            match output {
                Output::Reply(bytes) => Encoded::new(&call.node, bytes),
                Output::Cursor(cursor) => cursors::open(call, &definition, cursor),
            }
        }),
        Started::Statistics(search) => submit(call, search, Duration::ZERO, move |call, statistics| {
            Encoded::new(&call.node, Query::of(call).info(&definition, &statistics, Build::Complete))
        }),
        Started::Progress(bytes) => Pending::ready(Encoded::new(&call.node, bytes)),
    })
}

/// Executes a query of a transaction or a script without a pause, and returns its encoded reply. The caller
/// must be at a cut.
pub(crate) fn execute_now(
    node: &Node,
    connection: &Connection,
    db: usize,
    command: &'static Command,
    args: &[&[u8]],
    protocol: Protocol,
    context: CallContext,
    deadline: Instant,
) -> Result<Vec<u8>, CommandError> {
    if Instant::now() > deadline {
        return Err(STALLS_NODE);
    }
    let query = Query { node, connection, db, command, args: args.to_vec(), protocol, context };
    let definition = query.definition()?;
    match query.start(&definition)? {
        Started::Rows(search, timeout, _parsed) => match force(node, search, timeout, deadline)? {
            Output::Reply(bytes) => Ok(bytes),
            Output::Cursor(_) => Err(NESTED_CURSOR),
        },
        Started::Statistics(search) => {
            Ok(query.info(&definition, &force(node, search, Duration::ZERO, deadline)?, Build::Complete))
        }
        Started::Progress(bytes) => Ok(bytes),
    }
}

fn force<T: 'static>(
    node: &Node,
    mut search: Search<T>,
    timeout: Duration,
    deadline: Instant,
) -> Result<T, CommandError> {
    let (spent, mut blocked) = (Cell::default(), Duration::ZERO);
    let mut step = |search: &mut Search<T>| match search.step() {
        Step::Running | Step::Indexing if Instant::now() > deadline => Step::Done(Err(STALLS_NODE)),
        Step::Blocked if blocked > BLOCKED_MAX => Step::Done(Err(BLOCKED)),
        Step::Blocked => {
            let (began, step) = (Instant::now(), search.force());
            blocked += began.elapsed();
            step
        }
        step => step,
    };
    loop {
        match timed_step(node, &spent, timeout, &mut search, &mut step) {
            Step::Done(result) => {
                node.search.indexer.wake();
                return result;
            }
            // The background task, which checks the memory, cannot run meanwhile.
            Step::Indexing => node.search.indexer.limit_growth(node),
            Step::Blocked | Step::Running => {}
        }
    }
}
