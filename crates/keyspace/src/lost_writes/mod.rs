//! Translates log entries that a rewind drops into commands that repeat their effects on another timeline
//! (R196).
//!
//! It uses the journal of [`crate::psync`]. Unlike a Redis replica, the target has received other writes
//! meanwhile, and its clock has advanced. So a command changes as little as possible, and what the target
//! does by itself is left out: expiry, change data capture, and the jobs with CALL that it has too.
//!
//! | module | contents |
//! |---|---|
//! | `commands` | the hook that records one command |
//! | `observe`, `infer`, `contents` | the [`Footprint`] of a write: what it has read and written |
//! | [`replay`] | which writes a replay applies |
//! | `conditions`, `guard` | the conditions that a client has stated, and the script that checks them |
//! | `retries` | ONCE requests that the target has executed too |
//! | `consumed` | the jobs and stream entries that such a request has consumed |
//! | `additions` | the jobs and stream entries of a write that is skipped |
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
mod contents;
mod filters;
mod guard;
mod infer;
mod keys;
pub(crate) mod modules;
mod observe;
pub(crate) mod queues;
pub mod replay;
mod retries;
mod streams;
mod strings;

use std::collections::BTreeMap;

use quorate_resp::encode_command;

use crate::entry::apply::{Host, Outcome};
use crate::psync::translate::KeyWriter;
use crate::state::keyspace::Keyspace;
use crate::state::observers::psync_journal::{Journal, JournalEvent};
use crate::state::regions::changeset::raise;
use crate::state::timelines::deferred_effects::{DbKey, DeferredEffects};
use crate::state::timelines::footprint::{Fork, Hazard, Observation, Role, Usage};

pub use crate::state::timelines::deferred_effects::PROGRESS_KEY;
pub use crate::state::timelines::footprint::{Footprint, Source};
pub use commands::untranslated;
pub use observe::is_annotation;
pub use retries::{Replay, replays_request};

/// The most arguments of a command in a script, and the most bytes that a script is given.
pub(crate) const SCRIPT_ARGS_MAX: usize = 7000;
pub(crate) const SCRIPT_BYTES_MAX: usize = 8 << 20;

/// Larger effects are not made a transaction, because a node limits the size of one.
const TRANSACTION_BYTES_MAX: usize = 256 << 20;
const TRANSACTION_COMMANDS_MAX: usize = 500_000;

/// The commands that repeat one write or transaction: each in RESP, with its database. The first may be its
/// [annotation](is_annotation).
pub type Commands = Vec<(usize, Vec<u8>)>;
/// The name and the arguments of a command.
pub type Words = Vec<Vec<u8>>;

/// A keyspace that reports the effects of the entries that it applies.
pub struct LostWrites {
    keyspace: Keyspace,
    /// The running digest at the fork.
    fork_digest: u64,
    fork: Fork,
}

/// The fork of a file, for the writes behind a gap in its log.
#[derive(Default)]
pub struct ForkPoint(Fork);

impl ForkPoint {
    /// Continues from a later state of the lost timeline, whose versions the cluster does not share.
    #[must_use]
    pub fn resume(&self, keyspace: Keyspace, now_ms: u64) -> LostWrites {
        let mut writes = LostWrites::new(keyspace, now_ms);
        match (&self.0, &mut writes.fork) {
            // The forks that the cluster knows may all be later ones.
            (Fork::Unknown, Fork::Timeline { version, .. }) => *version = 0,
            (known, fork) => fork.clone_from(known),
        }
        writes
    }
}

/// The numbers of events and of observations before each element of a batch.
struct Boundaries(Vec<(usize, usize)>);

impl Host for Boundaries {
    fn before(&mut self, _: usize, keyspace: &Keyspace) {
        if let Some(Journal { events, deferred: Some(deferred), .. }) = keyspace.observers.journal.as_deref()
        {
            self.0.push((events.len(), deferred.observations.len()));
        }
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

        let fork = match keyspace.regions() {
            Some(regions) => {
                let mut seen = regions.live.progress.applied();
                raise(&mut seen, regions.me(), regions.changeset_of_writes());
                Fork::Region { group: regions.core.group, seen }
            }
            None => Fork::Timeline {
                cluster: keyspace.meta.cluster_id,
                term: keyspace.term(),
                version: keyspace.version(),
            },
        };
        Self { fork_digest: keyspace.digest(), fork, keyspace }
    }

    /// The state from which it has started.
    #[must_use]
    pub fn fork_point(&self) -> ForkPoint {
        ForkPoint(self.fork.clone())
    }

    /// Applies the next entry, which may have no batch. `None` if it comes from a newer version.
    pub fn apply(&mut self, index: u64, term: u64, batch: Option<&[u8]>) -> Option<Vec<Commands>> {
        let mut boundaries = Boundaries(vec![(0, 0)]);
        match batch.map(|batch| self.keyspace.apply(index, term, batch, &mut boundaries).outcome) {
            Some(Outcome::Unsupported) => return None,
            Some(_) => {}
            None => self.keyspace.apply_blank(index, term),
        }

        let deferred = self.keyspace.journal()?.deferred();
        deferred.fallbacks.clear();
        deferred.settled_additions = deferred.additions.len();
        let mut observations = std::mem::take(&mut deferred.observations);
        let mut events = std::mem::take(&mut self.keyspace.journal()?.events);

        let mut writes = Vec::new();
        for (event, observation) in boundaries.0.into_iter().rev() {
            let events = events.split_off(event.min(events.len()));
            let spans_logs = events
                .iter()
                .any(|it| matches!(it, JournalEvent::Commit(..) | JournalEvent::ParticipantCommit(..)));
            let mut commands = commands_of(events);
            let mut footprint =
                self.keyspace.journal()?.deferred().footprint(&commands, observations.split_off(observation));
            footprint.role = Role::Effect;
            footprint.hazards.extend(spans_logs.then_some(Hazard::SeveralLogs));
            // A key that no command has named gets an early net change, on which its later ones build.
            for key in footprint.keys.values_mut().filter(|key| key.lost_value.is_none()) {
                key.usage = Usage::Changes;
            }

            // Its changes of queues and streams follow at the end, and need a write that can be withheld.
            let may_be_withheld = !footprint.needs.is_empty()
                || !footprint.hazards.is_empty()
                || footprint.keys.values().any(|key| key.is_checked);
            if commands.is_empty() && may_be_withheld && !footprint.additions.is_empty() {
                let mut bytes = Vec::new();
                encode_command(&mut bytes, &["PING"]);
                commands.push((0, bytes));
            }
            if !commands.is_empty() {
                writes.push((footprint, commands));
            }
        }
        writes.reverse();

        let deferred = self.keyspace.journal()?.deferred();
        writes.iter_mut().for_each(|(footprint, _)| deferred.follow_removals(footprint));
        Some(writes.into_iter().map(|(footprint, commands)| self.annotate(footprint, commands)).collect())
    }

    /// The effects that follow those of all entries.
    #[must_use]
    pub fn finish(mut self) -> Vec<Commands> {
        self.keyspace.with_journal(|_, journal| {
            let DeferredEffects { is_finished, suspended, ttls, .. } = journal.deferred();
            *is_finished = true;
            suspended.retain(|at, _| !ttls.contains(at));
        });
        self.keyspace.put_deferred_if(|_| true);

        let Some(mut journal) = self.keyspace.observers.journal.take() else { return Vec::new() };
        for ((db, key), expiry_ms) in std::mem::take(&mut journal.deferred().suspended) {
            KeyWriter { journal: &mut journal, db, key: &key }.resume_ttl(expiry_ms, 0);
        }
        journal.delete_skipped_sets();

        let mut needs = BTreeMap::<usize, Vec<Observation>>::new();
        for observation in std::mem::take(&mut journal.deferred().observations) {
            if let Observation::Needs { event, .. } = observation {
                needs.entry(event).or_default().push(observation);
            }
        }

        let mut writes = Vec::new();
        for (event, command) in commands_of(std::mem::take(&mut journal.events)).into_iter().enumerate() {
            let commands = vec![command];
            let mut footprint =
                journal.deferred().footprint(&commands, needs.remove(&event).unwrap_or_default());
            footprint.mark_net_change();
            for (at, key) in &footprint.keys {
                // A queue is merged as a whole. Of a stream, only the checked commands remove anything.
                if let Some(removals) = journal.deferred().removals.get(at)
                    && (key.is_checked || self.keyspace.queue(at.0, &at.1).is_some())
                {
                    footprint.needs.extend(removals);
                }
            }
            writes.push(self.annotate(footprint, commands));
        }
        writes
    }

    fn annotate(&self, mut footprint: Footprint, commands: Commands) -> Commands {
        footprint.fork = self.fork.clone();
        footprint.source =
            Some(Source { fork: self.fork_digest, position: (self.keyspace.term(), self.keyspace.index()) });
        footprint.annotate(commands)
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

/// Whether a file has these commands as one write.
#[must_use]
pub fn fits_transaction(commands: &Commands) -> bool {
    commands.len() <= TRANSACTION_COMMANDS_MAX
        && commands.iter().map(|(_, bytes)| bytes.len()).sum::<usize>() <= TRANSACTION_BYTES_MAX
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
