//! Turns the void changesets of a removed region into the commands of a lost-writes file (R160).
//!
//! The target has received other writes meanwhile, so a command changes as little as possible. Each write has
//! a footprint, to which [`crate::lost_writes::replay`] applies the same rule as to the writes of a lost
//! timeline.
//!
//! | module | contents |
//! |---|---|
//! | `writes` | the effects that form one write |
//! | `lines` | the commands for one effect |
//! | `scripts` | the Lua scripts in the directory `lua`, which keep those commands from destroying newer data |
//! | `expiries` | the last expiry time of each key and member |
//! | `bases` | what a key was before its first void write |
//! | `queues` | the net change of a job queue |

mod bases;
mod expiries;
mod lines;
mod queues;
pub(crate) mod scripts;
mod writes;

use std::cell::Cell;
use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use quorate_data::level::behaviour;
use quorate_data::small_bytes::SmallBytes;
use quorate_resp::encode_command;

use crate::lost_writes::Commands;
use crate::state::keyspace::Keyspace;
use crate::state::regions::Buffers;
use crate::state::regions::changeset::{Changeset, Header, from_bytes, parse_body};
use crate::state::regions::effect::{Effect, Op};
use crate::state::regions::note::{NOTE_DB, Note};
use crate::state::timelines::deferred_effects::DbKey;
use crate::state::timelines::footprint::{EarlierTtl, Footprint, Fork, Source};
use crate::state::timelines::span::Span;
use bases::Bases;
use expiries::{Expiries, Lifetime, replaced_expiry_ms};
use lines::{ChangedKey, guarded_write, restore_if_expired};
use queues::VoidQueues;
use writes::{Grouping, VoidWrite};

/// An expiry time that has passed.
const LONG_AGO_MS: u64 = 1;

/// A command in RESP, with its database.
fn encoded(db: usize, line: &[impl AsRef<[u8]>]) -> (usize, Vec<u8>) {
    let mut bytes = Vec::new();
    encode_command(&mut bytes, line);
    (db, bytes)
}

/// The position of one pass over the changesets. Both passes give each effect the same number.
#[derive(Default)]
struct Pass {
    /// The parts of a changeset that is not complete yet.
    buffers: Buffers,
    /// The number of effects so far.
    count: u64,
}

/// Translates the consecutive changesets of one region.
#[derive(Default)]
pub struct VoidWrites {
    scanned: Pass,
    pushed: Pass,
    queues: VoidQueues,
    /// The keys that are locks. Cluster version 7 does not mark their effects.
    locks: BTreeSet<(usize, Vec<u8>)>,
    expiries: Expiries,
    /// The keys that have got a TTL or a whole value.
    keys: BTreeMap<(usize, Vec<u8>), ChangedKey>,
    /// A changeset may have changed function libraries or search indexes.
    has_config: bool,
    bases: Bases,
    /// The position of the last changeset.
    source: Option<Source>,
    /// The changesets since the last write of the file.
    span: Cell<Span>,
    fork: Fork,
}

impl VoidWrites {
    /// Reads the TTLs of the next changeset. All changesets pass here before the first goes to
    /// [`Self::push`].
    pub fn scan(&mut self, changeset: &Changeset) {
        let Some(body) = self.scanned.buffers.complete(changeset) else { return };
        let (_, effects) = parse_body(&body);

        let origin = Arc::default();
        for (db, key, time_ms, bytes) in effects.filter(|(db, ..)| *db != NOTE_DB) {
            self.scanned.count += 1;
            let effect = Effect { origin: Arc::clone(&origin), time_ms, bytes: SmallBytes::new(bytes) };
            if !effect.is_replayed() {
                continue;
            }

            if effect.op().is_whole() {
                // The old contents no longer matter, so neither does their expiry.
                self.keys.insert((db, key.to_vec()), ChangedKey::default());
            } else if effect.op() == Op::Ttl {
                // Cluster version 7 lacks the old expiry time, so a missing key may have expired.
                let old_ms = replaced_expiry_ms(&effect.args()).unwrap_or(LONG_AGO_MS);
                self.keys.entry((db, key.to_vec())).or_insert(ChangedKey { old_ms, ..ChangedKey::default() });
            }
            self.expiries.add(db, key, &effect, self.scanned.count);
        }
    }

    /// The commands that create the function libraries and search indexes of the removed region, if void
    /// changesets may have changed them.
    #[must_use]
    pub fn functions(&self, keyspace: &Keyspace) -> Vec<Commands> {
        let mut writes = Vec::new();
        if !self.has_config {
            return writes;
        }

        for library in keyspace.scripts.libraries.values() {
            writes.push(vec![encoded(0, &[b"FUNCTION", &b"LOAD"[..], b"REPLACE", &library.code])]);
        }
        for (db, line) in keyspace.search_indexes().commands() {
            writes.push(vec![encoded(db, &line)]);
        }
        writes
    }

    /// The writes of the next changeset that are not older than `since_ms`. `keyspace` is that of the removed
    /// region.
    pub fn push(&mut self, keyspace: &Keyspace, changeset: &Changeset, since_ms: u64) -> Vec<Commands> {
        let Some(body) = self.pushed.buffers.complete(changeset) else { return Vec::new() };
        let (config, effects) = parse_body(&body);
        let header = &*changeset.header;
        let is_included = header.closed_ms >= since_ms;
        self.has_config |= is_included && !config.is_empty();

        // The first changeset identifies the file, and the first that is included has its fork.
        let fork = self.source.map_or(changeset.checksum(), |source| source.fork);
        self.source = Some(Source { fork, position: (0, changeset.number()) });
        if is_included {
            self.span.get_mut().extend(&Span::of_entry(fork, changeset.number()));
        }
        if is_included
            && self.fork == Fork::Unknown
            && let Some(regions) = keyspace.regions()
        {
            self.fork = Fork::Region { group: regions.core.group, seen: header.seen.clone() };
        }

        let origin = Arc::default();
        let mut grouping = Grouping::new(behaviour(changeset.level()).notes_reads);
        for (db, key, time_ms, bytes) in effects {
            if db == NOTE_DB {
                if let Ok(note) = from_bytes(bytes) {
                    self.add_note(keyspace, header, is_included, note, &mut grouping);
                }
                continue;
            }

            // An effect that is left out still counts, because `scan` and the notes have counted it.
            self.pushed.count += 1;
            let write = grouping.add_effect(time_ms);
            let effect = Effect { origin: Arc::clone(&origin), time_ms, bytes: SmallBytes::new(bytes) };
            if time_ms >= since_ms && effect.is_replayed() {
                self.add_effect(keyspace, header, (db, key.into()), &effect, write);
            }
        }

        for write in &mut grouping.writes {
            self.queues.note_guarded(write);
        }
        let writes = grouping.writes.into_iter().filter(|write| !write.lines.is_empty());
        writes.map(|write| self.annotate(keyspace, write.finish())).collect()
    }

    /// Adds the commands of an effect to its write, with what the footprint must know of it.
    fn add_effect(
        &mut self,
        keyspace: &Keyspace,
        header: &Header,
        at: DbKey,
        effect: &Effect,
        write: &mut VoidWrite,
    ) {
        let (db, ref key) = at;
        let op = effect.op();
        self.bases.note_write(keyspace, &at, header, effect.time_ms);

        // Earlier writes of the file have already set the last TTL, which must not stay if this is withheld.
        if op == Op::Ttl {
            let earlier_ms = replaced_expiry_ms(&effect.args()).unwrap_or(0);
            let last_ms = self.expiries.of(db, key, None, self.pushed.count).expiry_ms;
            write
                .earlier_ttls
                .entry(at.clone())
                .or_insert(Some(EarlierTtl::Extended { earlier_ms, last_ms }));
        } else if op.is_whole() {
            write.earlier_ttls.entry(at.clone()).or_insert(None);
        } else if op == Op::MemberTtl {
            write.netted_keys.insert(at.clone());
        }
        write.has_decided |= effect.is_conditional() && !op.is_whole();

        for line in self.lines(keyspace, db, key, effect) {
            write.lines.push((db, line));
        }
        let has_changed_jobs = std::mem::take(&mut self.queues.has_changed_jobs);
        if has_changed_jobs && !self.queues.in_inherited_job {
            write.queues.insert(at.clone());
        }
        if std::mem::take(&mut self.queues.has_finished_jobs) && !self.queues.in_inherited_job {
            write.acknowledged.insert(at.clone());
        }
        write.keys.push(at);
    }

    /// Takes a note of a changeset. `is_included` is false if the file leaves out all its writes.
    fn add_note(
        &mut self,
        keyspace: &Keyspace,
        header: &Header,
        is_included: bool,
        note: Note,
        grouping: &mut Grouping,
    ) {
        match note {
            Note::Job(job) => self.queues.set_running_job(job),
            Note::Command(db, line) if is_included && !self.queues.in_inherited_job => {
                let key = &line[1][..];
                self.bases.note_read(keyspace, &(db, key.into()), header);

                let old_ms = self.old_expiry(keyspace, db, key);
                let line = guarded_write(&line, old_ms, Lifetime::default()).unwrap_or(line);
                grouping.add_command().lines.push((db, line));
            }
            Note::Write { effects, reads } => {
                for at in reads.iter().flatten() {
                    self.bases.note_read(keyspace, at, header);
                }
                grouping.end_transaction(effects, reads.as_deref());
            }
            Note::Request => grouping.begin_request(),
            Note::Session { token, request: Some(request), .. } => grouping.end_request(token, request),
            _ => {}
        }
    }

    fn annotate(&self, keyspace: &Keyspace, (mut footprint, commands): (Footprint, Commands)) -> Commands {
        self.bases.complete(keyspace, &mut footprint);
        footprint.source = self.source;
        footprint.span = self.span.take();
        footprint.fork = self.fork.clone();
        footprint.annotate(commands)
    }

    /// The writes that bring back keys whose TTL was extended, and repeat the changes of job queues.
    #[must_use]
    pub fn finish(mut self, keyspace: &Keyspace) -> Vec<Commands> {
        let guarded = std::mem::take(&mut self.queues.guarded);
        let queues = std::mem::take(&mut self.queues).finish(keyspace);
        let footprint_of = |commands: &Commands| {
            let mut footprint = Footprint::of_encoded(commands);
            footprint.mark_net_change();
            footprint.needs.extend(footprint.keys.keys().filter_map(|at| guarded.get(at)));
            footprint
        };

        let mut writes = Vec::new();
        for ((db, key), changed) in self.keys.iter().filter(|(_, changed)| changed.is_restored == Some(true))
        {
            let Some(line) = restore_if_expired(keyspace, *db, key, changed.old_ms) else { continue };
            let commands = vec![encoded(*db, &line)];

            // The key may be missing because a client has deleted it.
            let mut footprint = footprint_of(&commands);
            for key in footprint.keys.values_mut() {
                key.is_checked = true;
            }
            writes.push(self.annotate(keyspace, (footprint, commands)));
        }
        for commands in queues {
            writes.push(self.annotate(keyspace, (footprint_of(&commands), commands)));
        }
        writes
    }
}
