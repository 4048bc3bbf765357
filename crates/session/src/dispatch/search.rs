//! Recognizes the transactions and scripts that search. They stay out of the log, because apply never reads
//! an index.

use std::cell::OnceCell;
use std::rc::Rc;

use quorate_keyspace::batch::BatchBuilder;
use quorate_keyspace::command::{Command, Flags, Handler, Props, SearchCommand, drops_documents, lookup};
use quorate_keyspace::{CommandError, Keyspace, SearchUse};
use quorate_replica::Transaction;
use tokio::task::spawn_local;

use super::fast_path::requests;
use super::{Dispatch, State};
use crate::commands;
use crate::search::compound;

pub(super) const SEARCH_WITH_WRITES: CommandError = CommandError::fixed(
    "ERR a transaction that searches can only read. Nothing was applied: send the search separately, or in a \
     pipeline without MULTI",
);

/// The outcome of a read barrier that runs in the background.
pub(super) type Barrier = Rc<OnceCell<Result<(), CommandError>>>;

/// Whether a command is FT.DROPINDEX without DD, which is an ordinary write.
pub(super) fn drops_only_index(command: &Command, args: &[&[u8]]) -> bool {
    command.search == Some(SearchCommand::DropIndex) && !drops_documents(args).unwrap_or(false)
}

/// Whether a command can be in a transaction that searches.
pub(super) fn may_accompany_search(command: &Command, may_write: bool) -> bool {
    match command.handler {
        _ if command.props.intersects(Props::CHECKS_TOKEN | Props::ROLLS_BACK) => false,
        _ if command.flags.contains(Flags::READONLY) => true,
        Handler::Read(_) | Handler::Connection(_) => true,
        Handler::Session => !may_write && !commands::sets_parameters(command),
        _ => command.is_script() && !may_write,
    }
}

impl State {
    /// Whether a script among these requests must be dispatched by itself. `may_be_read_only`: the name or
    /// the text of one suggests that.
    pub(super) fn run_may_search(&self, run: &[u8], may_be_read_only: bool) -> bool {
        self.node.replica.with_keyspace(|k| {
            (may_be_read_only || k.expects_searches())
                && requests(run).any(|(args, _)| {
                    lookup(args[0])
                        .is_some_and(|command| !matches!(k.search_use(command, &args), SearchUse::None))
                })
        })
    }

    /// Whether a command is a read-only script that may search. `Err` if the command must wait, or was
    /// refused.
    #[inline]
    pub(super) fn script_may_search(&mut self, command: &Command, args: &[&[u8]]) -> Result<bool, Dispatch> {
        if !command.is_script() || self.connection.modes.snapshot.borrow().is_some() {
            return Ok(false);
        }
        let barrier = self.script_barrier.take();
        match self.node.replica.with_keyspace(|k| k.search_use(command, args)) {
            SearchUse::None => Ok(false),
            SearchUse::Possible(_) => Ok(self.node.runs_at_indexes(command)),
            SearchUse::Unknown => self.await_script(command, barrier).map_or(Ok(false), Err),
        }
    }

    /// Waits for a script that this connection, or a client of another node, may have just loaded.
    fn await_script(&mut self, command: &Command, barrier: Option<Barrier>) -> Option<Dispatch> {
        let is_expected = self.node.replica.with_keyspace(Keyspace::expects_searches);
        if !self.connection.in_flight.is_empty() && (is_expected || command.flags.contains(Flags::READONLY)) {
            return Some(Dispatch::WhenIdle);
        }
        let barrier = barrier.or_else(|| is_expected.then(|| self.start_barrier()))?;
        if let Some(outcome) = barrier.get() {
            return outcome.as_ref().err().map(|error| self.refuse(error));
        }
        self.script_barrier = Some(barrier);
        Some(Dispatch::Soon)
    }

    pub(super) fn start_barrier(&self) -> Barrier {
        let (barrier, gateway) = (Barrier::default(), self.node.gateway.clone());
        let outcome = barrier.clone();
        spawn_local(async move { outcome.set(quorate_txn::read_barrier(&gateway, [0]).await) });
        barrier
    }

    pub(super) fn script_with_searches(&self, args: &[&[u8]]) -> Dispatch {
        let c = &self.connection;
        if !c.in_flight.is_empty() {
            return Dispatch::WhenIdle;
        }
        let mut batch = BatchBuilder::new();
        batch.command_by(c.auth.user.get(), c.db.get(), args);
        c.begin_exclusive();
        detached(compound::execute(self.node.clone(), c.clone(), batch.finish_alone(), Vec::new()))
    }

    /// `tracks`: the transaction has a CLIENT TRACKING or CLIENT CACHING.
    pub(super) fn exec_with_searches(&self, transaction: Transaction, tracks: bool) -> Dispatch {
        let (node, c) = (self.node.clone(), self.connection.clone());
        c.begin_exclusive();
        if tracks {
            c.in_flight.track_command();
        }
        detached(async move {
            let (payload, locals) = transaction.into_payload(c.auth.user.get()).await;
            compound::execute(node, c, payload, locals).await;
        })
    }
}

/// Makes the next command wait for `work`, which continues if the client disconnects, because the command
/// counts as in flight.
fn detached(work: impl Future<Output = ()> + 'static) -> Dispatch {
    let task = spawn_local(work);
    Dispatch::Async(Box::pin(async move { drop(task.await) }))
}
