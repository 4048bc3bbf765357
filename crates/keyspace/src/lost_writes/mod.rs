//! Translates log entries that a rewind drops into commands that repeat their effects on another timeline (R196).
//!
//! It uses the journal of [`crate::psync`]. Unlike a Redis replica, the target has received other writes meanwhile, and its clock has
//! advanced. So a command changes as little as possible, and what the target does by itself is left out: expiry, change data capture, and
//! the jobs with CALL that it has too.
//!
//! | module | contents |
//! |---|---|
//! | `commands` | the hook that records one command |
//! | `conditions`, `guard` | what a write has depended on, and the script that checks it |
//! | `retries` | ONCE requests that the target has executed too |
//! | `overwrites`, `consumed` | what such a request repeats or reports, although it is skipped |
//! | `additions` | the jobs and stream entries of a write that is skipped |
//! | `expiry` | the condition of a TTL that ends earlier |
//! | `keys` | the change of one key and its TTL; locks |
//! | `strings` | conditional writes, counters and unions |
//! | `modules` | JSON documents and filters |
//! | `checks`, `filters` | what their writes have relied on |
//! | `queues`, `streams` | the net change of a job queue or a stream |

mod additions;
pub(crate) mod checks;
mod commands;
mod conditions;
mod consumed;
mod expiry;
mod filters;
mod guard;
mod keys;
pub(crate) mod modules;
mod overwrites;
pub(crate) mod queues;
mod retries;
mod streams;
mod strings;

use crate::entry::apply::{Host, Outcome};
use crate::state::deferred_effects::{DbKey, DeferredEffects};
use crate::state::keyspace::Keyspace;
use crate::state::psync_journal::{Journal, JournalEvent};

pub use crate::state::deferred_effects::PROGRESS_KEY;
pub use commands::untranslated;
pub use retries::{Replay, replays_request};

/// The most arguments of a command in a script, and the most bytes that a script is given.
pub(crate) const SCRIPT_ARGS_MAX: usize = 7000;
pub(crate) const SCRIPT_BYTES_MAX: usize = 8 << 20;

/// The commands that repeat one write or transaction: each in RESP, with its database.
pub type Commands = Vec<(usize, Vec<u8>)>;

/// A keyspace that reports the effects of the entries that it applies.
pub struct LostWrites(Keyspace);

/// The length of the journal before each element of a batch.
struct Boundaries(Vec<usize>);

impl Host for Boundaries {
    fn before(&mut self, _: usize, keyspace: &Keyspace) {
        self.0.extend(keyspace.observers.journal.as_ref().map(|journal| journal.events.len()));
    }
}

impl LostWrites {
    /// Starts from the last state that both timelines share. `now_ms` is the current Unix time.
    #[must_use]
    pub fn new(mut keyspace: Keyspace, now_ms: u64) -> Self {
        let has_job_uids = keyspace.level().identifies_jobs;
        let shared_token = if keyspace.meta.sessions.len() > 0 { keyspace.meta.last_token } else { 0 };
        let journal = keyspace.observers.journal.insert(Box::default());
        journal.deferred =
            Some(DeferredEffects { now_ms, shared_token, has_job_uids, ..DeferredEffects::default() });
        journal.keeps_values = true;
        Self(keyspace)
    }

    /// Applies the next entry, which may have no batch. `None` if it comes from a newer version.
    pub fn apply(&mut self, index: u64, term: u64, batch: Option<&[u8]>) -> Option<Vec<Commands>> {
        let mut boundaries = Boundaries(Vec::new());
        match batch.map(|batch| self.0.apply(index, term, batch, &mut boundaries).outcome) {
            Some(Outcome::Unsupported) => return None,
            Some(_) => {}
            None => self.0.apply_blank(index, term),
        }
        let deferred = self.0.journal()?.deferred();
        deferred.fallbacks.clear();
        deferred.settled_additions = deferred.additions.len();
        let mut events = std::mem::take(&mut self.0.journal()?.events);
        let starts = boundaries.0.into_iter().rev().chain([0]);
        let mut writes = Vec::from_iter(starts.map(|at| commands_of(events.split_off(at.min(events.len())))));
        writes.retain(|effects| !effects.is_empty());
        writes.reverse();
        Some(writes)
    }

    /// The effects that follow those of all entries.
    #[must_use]
    pub fn finish(mut self) -> Vec<Commands> {
        self.0.with_journal(|_, journal| journal.deferred().is_finished = true);
        self.0.put_deferred_if(|_| true);
        self.0.with_journal(|_, journal| journal.delete_skipped_sets());
        let events = self.0.observers.journal.take().map(|journal| journal.events).unwrap_or_default();
        commands_of(events).into_iter().map(|command| vec![command]).collect()
    }
}

fn commands_of(events: Vec<JournalEvent>) -> Commands {
    let lines = events.into_iter().flat_map(|event| match event {
        JournalEvent::Command(line) => vec![line],
        JournalEvent::Commit(.., lines) | JournalEvent::ParticipantCommit(_, lines) => lines,
        JournalEvent::Locked(_) => Vec::new(),
    });
    lines.map(|line| (line.db, line.bytes)).collect()
}

fn fits_script(args: &[&[u8]]) -> bool {
    args.len() <= SCRIPT_ARGS_MAX && args.iter().map(|arg| arg.len()).sum::<usize>() <= SCRIPT_BYTES_MAX
}

impl Journal {
    fn deferred(&mut self) -> &mut DeferredEffects {
        self.deferred.as_mut().expect("the journal records lost writes")
    }
}

impl Keyspace {
    /// Runs `f` with the journal, which is detached meanwhile.
    fn with_journal(&mut self, f: impl FnOnce(&Self, &mut Journal)) {
        if let Some(mut journal) = self.observers.journal.take() {
            f(self, &mut journal);
            self.observers.journal = Some(journal);
        }
    }

    fn put_deferred_if(&mut self, is_due: impl Fn(&DbKey) -> bool) {
        self.with_journal(|keyspace, journal| {
            let DeferredEffects { ttls, locks, queues, streams, .. } = journal.deferred();
            for at in Vec::from_iter(
                queues
                    .keys()
                    .chain(streams.keys())
                    .chain(&*ttls)
                    .chain(&*locks)
                    .filter(|at| is_due(at))
                    .cloned(),
            ) {
                journal.unconditionally(|journal| keyspace.put_deferred(journal, &at));
            }
        });
    }
}
