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
//! | `keys` | the keys that a command has changed |
//! | `ttls` | their TTLs |
//! | `elements` | the elements that it has popped or moved |
//! | `deferred` | the changes that come later in the file: locks, queues and streams |
//! | `strings` | conditional writes, counters and unions |
//! | `modules` | JSON documents and filters |
//! | `checks`, `filters` | what their writes have relied on |
//! | `queues`, `streams` | the net change of a job queue or a stream |
//! | `scripts` | the Lua scripts in the directory `lua` |

mod additions;
pub(crate) mod checks;
mod commands;
mod conditions;
mod consumed;
mod contents;
mod deferred;
mod elements;
mod filters;
mod guard;
mod infer;
mod keys;
pub(crate) mod modules;
mod observe;
pub(crate) mod queues;
pub mod replay;
mod retries;
pub(crate) mod scripts;
mod streams;
mod strings;
mod ttls;

use std::collections::{BTreeMap, BTreeSet};

use quorate_data::encodings::EncodingRules;
use quorate_data::level::{NEWEST, behaviour, is_known};
use quorate_data::rdb;
use quorate_resp::encode_command;

use crate::command::resolve;
use crate::command::routing::keys_of;
use crate::entry::apply::{Host, Outcome};
use crate::psync::documents::slices;
use crate::state::keyspace::Keyspace;
use crate::state::observers::psync_journal::{Journal, JournalEvent};
use crate::state::regions::changeset::raise;
use crate::state::timelines::deferred_effects::DeferredEffects;
use crate::state::timelines::footprint::{Fork, Hazard, Observation, Role, Usage};

pub use crate::state::timelines::deferred_effects::PROGRESS_KEY;
pub use crate::state::timelines::footprint::{Footprint, Source};
pub use crate::state::timelines::span::Span;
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

/// Whether a command is a RESTORE with a payload that only a cluster version above `level` accepts.
#[must_use]
pub fn needs_version_above(level: u16, line: &[Vec<u8>]) -> bool {
    let rules = EncodingRules::default();
    let is_valid = |payload: &[u8], level| {
        rdb::restore_queue(payload, &rules, behaviour(level)).is_ok()
            || rdb::restore(payload, &rules, behaviour(level)).is_ok()
    };

    // The merge of a queue has a second payload.
    let [name, _key, _ttl, rest @ ..] = line else { return false };
    is_known(level)
        && name.eq_ignore_ascii_case(b"RESTORE")
        && rest.iter().any(|word| !is_valid(word, level) && is_valid(word, NEWEST))
}

/// Whether the `failed` commands of a write can be sent again without its `applied` ones. They cannot if they
/// share a key: an applied one may have set its TTL, or have created and deleted a scratch key.
#[must_use]
pub fn can_retry(failed: &[&Words], applied: &[&Words]) -> bool {
    let applied = Vec::from_iter(applied.iter().map(|line| slices(line)));
    let applied_keys: BTreeSet<&[u8]> = applied.iter().flat_map(|line| keys_of(line)).collect();
    let shares_key = |line: &Words| line.iter().any(|word| applied_keys.contains(&word[..]));
    failed.iter().all(|line| is_single_write(line) && !shares_key(line))
}

/// Whether a line has no effect if it fails. A script may run in part, hide an error, or rely on other writes
/// of the file.
fn is_single_write(line: &[Vec<u8>]) -> bool {
    resolve(&slices(line)).is_ok_and(|command| command.is_write() && !command.is_script())
}

/// A keyspace that reports the effects of the entries that it applies.
pub struct LostWrites {
    keyspace: Keyspace,
    /// The running digest at the fork.
    fork_digest: u64,
    fork: Fork,
    /// The entries since the last write of the file.
    span: Span,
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

/// The numbers of events and of observations before an element of a batch.
#[derive(Default)]
struct Boundary {
    events: usize,
    observations: usize,
}

/// Where each write of an entry begins. The first is for what precedes the elements.
struct Boundaries(Vec<Boundary>);

impl Boundaries {
    /// Makes each command of a blocked client a write of its own, so that the addition that has woken it does
    /// not depend on what it has read.
    ///
    /// A push stays one write with a pop. If only the pop were withheld, a consumed element would return.
    fn with_retries(self, observations: &[Observation]) -> Vec<Boundary> {
        let mut all = Vec::new();
        let mut elements = self.0.into_iter().peekable();
        while let Some(element) = elements.next() {
            let end = elements.peek().map_or(observations.len(), |next| next.observations);
            let retries = (element.observations..end).filter_map(|at| match observations[at] {
                Observation::Retry { event, pops } => {
                    Some((Boundary { events: event, observations: at }, pops))
                }
                _ => None,
            });

            all.push(element);
            if !retries.clone().any(|(_, pops)| pops) {
                all.extend(retries.map(|(boundary, _)| boundary));
            }
        }
        all
    }
}

impl Host for Boundaries {
    fn before(&mut self, _: usize, keyspace: &Keyspace) {
        if let Some(Journal { events, deferred: Some(deferred), .. }) = keyspace.observers.journal.as_deref()
        {
            self.0.push(Boundary { events: events.len(), observations: deferred.observations.len() });
        }
    }
}

impl LostWrites {
    /// Starts from the last state that both timelines share. `now_ms` is the current Unix time.
    #[must_use]
    pub fn new(mut keyspace: Keyspace, now_ms: u64) -> Self {
        let has_job_uids = keyspace.level().identifies_jobs;
        // A client can retry a request at the target only in a session from before the fork.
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
        Self { fork_digest: keyspace.digest(), fork, keyspace, span: Span::default() }
    }

    /// The state from which it has started.
    #[must_use]
    pub fn fork_point(&self) -> ForkPoint {
        ForkPoint(self.fork.clone())
    }

    /// Applies the next entry, which may have no batch. `None` if it comes from a newer version.
    pub fn apply(&mut self, index: u64, term: u64, batch: Option<&[u8]>) -> Option<Vec<Commands>> {
        let mut boundaries = Boundaries(vec![Boundary::default()]);
        match batch.map(|batch| self.keyspace.apply(index, term, batch, &mut boundaries).outcome) {
            Some(Outcome::Unsupported) => return None,
            Some(_) => self.span.extend(&Span::of_entry(term, index)),
            None => self.keyspace.apply_blank(index, term),
        }

        // All writes of the entry have ended, so none gets a further condition.
        let journal = self.keyspace.journal()?;
        let mut events = std::mem::take(&mut journal.events);
        let deferred = journal.deferred();
        deferred.fallbacks.clear();
        deferred.settled_additions = deferred.additions.len();
        let mut observations = std::mem::take(&mut deferred.observations);

        // Each write is split off the end, so that the others do not move.
        let mut writes = Vec::new();
        for boundary in boundaries.with_retries(&observations).into_iter().rev() {
            let events = events.split_off(boundary.events.min(events.len()));
            writes.extend(deferred.write_of(events, observations.split_off(boundary.observations)));
        }
        writes.reverse();
        debug_assert!(events.is_empty(), "each event belongs to a write");

        for (footprint, _) in &mut writes {
            deferred.follow_removals(footprint);
        }
        Some(writes.into_iter().map(|(footprint, commands)| self.annotate(footprint, commands)).collect())
    }

    /// The effects that follow those of all entries.
    #[must_use]
    pub fn finish(mut self) -> Vec<Commands> {
        self.keyspace.with_journal(|_, journal| {
            let DeferredEffects { is_finished, suspended, ttls, .. } = journal.deferred();
            *is_finished = true;
            // The next step resumes the TTLs that are still suspended.
            suspended.retain(|at, _| !ttls.contains(at));
        });
        self.keyspace.put_deferred_if(|_| true);

        let Some(mut journal) = self.keyspace.observers.journal.take() else { return Vec::new() };
        debug_assert!(
            journal.deferred.as_ref().is_some_and(|deferred| {
                let DeferredEffects { ttls, locks, queues, streams, .. } = deferred;
                ttls.is_empty() && locks.is_empty() && queues.is_empty() && streams.is_empty()
            }),
            "the file has all deferred effects"
        );

        // A write has ended each of these suspensions, but the replay may withhold it.
        for (at, expiry_ms) in std::mem::take(&mut journal.deferred().suspended) {
            journal.writer(&at).resume_ttl(expiry_ms, 0);
        }
        journal.delete_skipped_sets();

        let mut needs = BTreeMap::<usize, Vec<Observation>>::new();
        for observation in std::mem::take(&mut journal.deferred().observations) {
            if let Observation::Needs { event, .. } = observation {
                needs.entry(event).or_default().push(observation);
            }
        }

        // Each command is a write of its own, so that it waits only for the additions that it needs.
        let mut writes = Vec::new();
        for (event, command) in commands_of(std::mem::take(&mut journal.events)).into_iter().enumerate() {
            let commands = vec![command];
            let needs = needs.remove(&event).unwrap_or_default();
            let mut footprint = journal.deferred().footprint(&commands, needs);
            footprint.mark_net_change();
            self.need_removals(journal.deferred(), &mut footprint);
            writes.push(self.annotate(footprint, commands));
        }
        writes
    }

    /// Makes a part of a net change wait for the writes whose removals it repeats.
    fn need_removals(&self, deferred: &DeferredEffects, part: &mut Footprint) {
        for (at @ (db, name), key) in &part.keys {
            // A queue is merged as a whole. Of a stream, only the checked commands remove anything.
            if let Some(removals) = deferred.removals.get(at)
                && (key.is_checked || self.keyspace.queue(*db, name).is_some())
            {
                part.needs.extend(removals);
            }
        }
    }

    fn annotate(&mut self, mut footprint: Footprint, commands: Commands) -> Commands {
        footprint.fork = self.fork.clone();
        footprint.span = std::mem::take(&mut self.span);
        footprint.source =
            Some(Source { fork: self.fork_digest, position: (self.keyspace.term(), self.keyspace.index()) });
        footprint.annotate(commands)
    }
}

impl DeferredEffects {
    /// The write for one element of a batch. `None` if the file needs none.
    fn write_of(
        &mut self,
        events: Vec<JournalEvent>,
        observations: Vec<Observation>,
    ) -> Option<(Footprint, Commands)> {
        let spans_logs = events
            .iter()
            .any(|it| matches!(it, JournalEvent::Commit(..) | JournalEvent::ParticipantCommit(..)));
        let mut commands = commands_of(events);

        let mut footprint = self.footprint(&commands, observations);
        footprint.role = Role::Effect;
        if spans_logs {
            footprint.hazards.insert(Hazard::SeveralLogs);
        }
        // A key that no command has named gets an early net change, on which its later ones build.
        for key in footprint.keys.values_mut().filter(|key| key.lost_value.is_none()) {
            key.usage = Usage::Changes;
        }

        // Its changes of queues and streams follow at the end, and need a write that can be withheld.
        let may_be_withheld = !footprint.needs.is_empty()
            || !footprint.hazards.is_empty()
            || !footprint.acknowledged.is_empty()
            || footprint.keys.values().any(|key| key.is_checked);
        if commands.is_empty() && may_be_withheld && !footprint.additions.is_empty() {
            let mut bytes = Vec::new();
            encode_command(&mut bytes, &["PING"]);
            commands.push((0, bytes));
        }

        (!commands.is_empty()).then_some((footprint, commands))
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

/// Whether a script can be given these arguments.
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
}

#[cfg(test)]
mod tests {
    use super::*;

    fn line(text: &str) -> Words {
        text.split(' ').map(Vec::from).collect()
    }

    #[test]
    fn only_a_command_that_stands_alone_is_retried() {
        for (failed, applied, expected) in [
            ("RPUSH k 1", "INCR n", true),
            ("RPUSH k 1", "PEXPIREAT k 1000 NX", false),
            ("PFMERGE k scratch", "DEL scratch", false),
            ("EVAL script 1 k", "INCR n", false),
            ("SELECT 99", "INCR n", false),
        ] {
            assert_eq!(can_retry(&[&line(failed)], &[&line(applied)]), expected, "{failed}");
        }
    }
}
