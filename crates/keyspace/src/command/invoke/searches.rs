//! Searches in transactions and scripts. The indexes are outside this crate, and differ between nodes while
//! they are built. So a search runs only in a workspace to which the node has passed a [`Searcher`], and
//! apply refuses it.

use quorate_data::error::CommandError;
use quorate_resp::Protocol;
use scoped_tls_hkt::scoped_thread_local;

use super::meter::CallContext;
use crate::command::admission::NO_SEARCH_HERE;
use crate::command::reply::{Reply, ReplyKind};
use crate::command::{Command, SearchCommand};
use crate::state::keyspace::Keyspace;

/// Executes searches on the indexes of a node.
pub trait Searcher {
    /// The steps for which a script that starts now may run. The logs may be locked meanwhile.
    fn script_steps_max(&self) -> u64;

    /// Executes a [query](Command::is_query) to its end.
    fn search(
        &self,
        db: usize,
        command: &'static Command,
        args: &[&[u8]],
        protocol: Protocol,
        context: CallContext,
    ) -> Searched;
}

/// The outcome of one search.
#[derive(Debug)]
pub struct Searched {
    /// The encoded reply.
    pub reply: Result<Vec<u8>, CommandError>,
    /// What it costs a script, in units of 8 steps.
    pub work: usize,
}

scoped_thread_local!(
    /// A searcher borrows the node, so the keyspace of a workspace cannot store it.
    static SEARCHER: for<'a> &'a (dyn Searcher + 'a)
);

/// Calls `run`, whose workspace passes its searches to `searcher`.
pub(crate) fn with_searcher(searcher: &dyn Searcher, run: impl FnOnce()) {
    SEARCHER.set(searcher, run);
}

impl Command {
    /// Whether it reads a search index, and can be part of a read-only transaction or script.
    #[must_use]
    pub fn is_query(&self) -> bool {
        use SearchCommand::{Aggregate, Info, Search, TagValues};
        matches!(self.search, Some(Search | Aggregate | TagValues | Info))
    }
}

impl Keyspace {
    /// Whether this is a workspace that can search. Its changes are discarded, so it must refuse writes.
    #[inline]
    pub(crate) fn can_search(&self) -> bool {
        self.access_set.is_some() && SEARCHER.is_set()
    }

    /// The steps for which a script may run here.
    pub(crate) fn script_steps_max(&self) -> u64 {
        let configured = self.settings.script_steps_max;
        if self.can_search() {
            SEARCHER.with(|searcher| searcher.script_steps_max()).min(configured)
        } else {
            configured
        }
    }

    /// Executes or refuses a query.
    #[cold]
    pub(super) fn search(&self, db: usize, command: &'static Command, args: &[&[u8]], reply: &mut Reply<'_>) {
        if !self.can_search() {
            return reply.error(&NO_SEARCH_HERE);
        }
        let context = if self.scripts.running { CallContext::Script } else { CallContext::Transaction };
        let searched =
            SEARCHER.with(|searcher| searcher.search(db, command, args, reply.raw_protocol(), context));
        reply.set_work(searched.work);
        let write = |reply: &mut Reply<'_>, _| searched.reply.as_ref().map(|bytes| reply.raw(bytes));
        if let Err(error) = reply.measured(ReplyKind::Read, write) {
            reply.error(error);
        }
    }
}
