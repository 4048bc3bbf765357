//! Turns the void changesets of a removed region into the commands of a lost-writes file (R160).
//!
//! The target has received other writes meanwhile, so a command changes as little as possible. Each write has
//! a footprint, to which [`crate::lost_writes::replay`] applies the same rule as to the writes of a lost
//! timeline.

mod bases;
mod expiries;
mod queues;
pub(crate) mod scripts;
mod writes;

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use quorate_data::level::behaviour;
use quorate_data::small_bytes::SmallBytes;
use quorate_data::value::Value;
use quorate_resp::encode_command;

use crate::command::{Region, named};
use crate::lost_writes::Commands;
use crate::psync::documents::slices;
use crate::state::keyspace::{Keyspace, is_past};
use crate::state::regions::Buffers;
use crate::state::regions::changeset::{Changeset, from_bytes, parse_body};
use crate::state::regions::documents::names_of;
use crate::state::regions::effect::{Effect, Op, dump, encode, number};
use crate::state::regions::marks::Place;
use crate::state::regions::note::{NOTE_DB, Note};
use crate::state::regions::run::only_removes;
use crate::state::snapshots::contents::take_whole;
use crate::state::timelines::footprint::{EarlierTtl, Footprint, Fork, Source};
use bases::Bases;
use expiries::{Expiries, Lifetime};
use queues::VoidQueues;
use scripts::{
    ADD_ENTRY, EXPIRE, EXPIRE_MEMBER, INCREMENT_MEMBER, Line, REMOVE, REPLACE_ELEMENT, RESTORE_IF_EXPIRED,
    SET_MEMBER, WRITE, WRITE_CHECKED, fits_script, script,
};
use writes::Grouping;

/// An expiry time that has passed.
const LONG_AGO_MS: u64 = 1;

fn encoded(db: usize, line: &[impl AsRef<[u8]>]) -> (usize, Vec<u8>) {
    let mut bytes = Vec::new();
    encode_command(&mut bytes, line);
    (db, bytes)
}

/// Translates the consecutive changesets of one region.
#[derive(Default)]
pub struct VoidWrites {
    buffers: Buffers,
    queues: VoidQueues,
    /// The keys that are locks. Cluster version 7 does not mark their effects.
    locks: BTreeSet<(usize, Vec<u8>)>,
    /// The counterparts of `buffers` and `count` for [`Self::scan`].
    scanned: (Buffers, u64),
    expiries: Expiries,
    /// The keys that have got a TTL or a whole value.
    keys: BTreeMap<(usize, Vec<u8>), ChangedKey>,
    /// The number of effects so far.
    count: u64,
    has_config: bool,
    bases: Bases,
    /// That of the last changeset.
    source: Option<Source>,
    fork: Fork,
}

/// What the void effects have done to a key.
#[derive(Default)]
struct ChangedKey {
    /// The expiry time of its contents from before them. 0 if it had none, or if they have replaced the
    /// contents.
    old_ms: u64,
    /// Whether the end of the file restores it if it has expired, once that is known.
    is_restored: Option<bool>,
    /// The expiry time of the whole value that the file has written so far, or 0, and whether that write had
    /// a condition.
    written: Option<(u64, bool)>,
}

/// The command that creates a key as the removed region has it, if it has expired at `old_ms` in the target.
fn restore_if_expired(keyspace: &Keyspace, db: usize, key: &[u8], old_ms: u64) -> Option<Line> {
    let record = keyspace
        .record(db, key)
        .filter(|record| !matches!(record.value, Value::Lock(_) | Value::Queue(_)))?;
    let (expiry, payload) = (record.expire_at_ms().to_string(), dump(&record.value)?);
    Some(script(RESTORE_IF_EXPIRED, key, [old_ms.to_string().as_bytes(), expiry.as_bytes(), &payload]))
        .filter(fits_script)
}

impl VoidWrites {
    /// Reads the TTLs of the next changeset. All changesets pass here before the first goes to
    /// [`Self::push`].
    pub fn scan(&mut self, changeset: &Changeset) {
        let Some(body) = self.scanned.0.complete(changeset) else { return };
        let origin = Arc::default();
        for (db, key, time_ms, bytes) in parse_body(&body).1.filter(|(db, ..)| *db != NOTE_DB) {
            let effect = Effect { origin: Arc::clone(&origin), time_ms, bytes: SmallBytes::new(bytes) };
            let (op, (_, args)) = (effect.op(), effect.parse());
            self.scanned.1 += 1;
            if !effect.is_replayed() {
                continue;
            }
            if op.is_whole() {
                self.keys.insert((db, key.to_vec()), ChangedKey::default());
            } else if op == Op::Ttl {
                let old_ms = if args.is_empty() { LONG_AGO_MS } else { number(&args, 0) };
                self.keys.entry((db, key.to_vec())).or_insert(ChangedKey { old_ms, ..ChangedKey::default() });
            }
            self.expiries.add(db, key, &effect, self.scanned.1);
        }
    }

    /// The commands that create the function libraries and search indexes of the removed region, if void
    /// changesets may have changed them.
    #[must_use]
    pub fn functions(&self, keyspace: &Keyspace) -> Vec<Commands> {
        let libraries = keyspace.scripts.libraries.values().filter(|_| self.has_config);
        let indexes = keyspace.search_indexes().commands().filter(|_| self.has_config);
        libraries
            .map(|library| vec![encoded(0, &[b"FUNCTION", &b"LOAD"[..], b"REPLACE", &library.code])])
            .chain(indexes.map(|(db, line)| vec![encoded(db, &line)]))
            .collect()
    }

    /// The writes of the next changeset that are not older than `since_ms`. `keyspace` is that of the removed
    /// region.
    pub fn push(&mut self, keyspace: &Keyspace, changeset: &Changeset, since_ms: u64) -> Vec<Commands> {
        let Some(body) = self.buffers.complete(changeset) else { return Vec::new() };
        let header = &*changeset.header;
        let (config, effects) = parse_body(&body);
        self.has_config |= !config.is_empty() && header.closed_ms >= since_ms;
        let fork = self.source.map_or(changeset.checksum(), |source| source.fork);
        self.source = Some(Source { fork, position: (0, changeset.number()) });

        if let Some(regions) =
            keyspace.regions().filter(|_| self.fork == Fork::Unknown && header.closed_ms >= since_ms)
        {
            self.fork = Fork::Region { group: regions.core.group, seen: header.seen.clone() };
        }

        let origin = Arc::default();
        let mut grouping = Grouping::new(behaviour(changeset.level()).notes_reads);
        for (db, key, time_ms, bytes) in effects {
            if db != NOTE_DB {
                self.count += 1;
                let write = grouping.add_effect(time_ms);
                let effect = Effect { origin: Arc::clone(&origin), time_ms, bytes: SmallBytes::new(bytes) };
                if time_ms >= since_ms && effect.is_replayed() {
                    let at = (db, key.into());
                    self.bases.note_write(keyspace, &at, header, time_ms);
                    if effect.op() == Op::Ttl {
                        let last_ms = self.expiries.of(db, key, None, self.count).expiry_ms;
                        let ttl = EarlierTtl::Extended { earlier_ms: number(&effect.parse().1, 0), last_ms };
                        write.earlier_ttls.entry(at.clone()).or_insert(Some(ttl));
                    } else if effect.op().is_whole() {
                        write.earlier_ttls.entry(at.clone()).or_insert(None);
                    }
                    write.netted_keys.extend((effect.op() == Op::MemberTtl).then(|| at.clone()));
                    write.has_decided |= effect.is_conditional() && !effect.op().is_whole();
                    write
                        .lines
                        .extend(self.lines(keyspace, db, key, &effect).into_iter().map(|line| (db, line)));
                    if std::mem::take(&mut self.queues.has_changed_jobs) && !self.queues.in_inherited_job {
                        write.queues.insert(at.clone());
                    }
                    write.keys.push(at);
                }
                continue;
            }

            match from_bytes(bytes) {
                Ok(Note::Job(job)) => self.queues.set_running_job(job),
                Ok(Note::Command(db, line))
                    if header.closed_ms >= since_ms && !self.queues.in_inherited_job =>
                {
                    self.bases.note_read(keyspace, &(db, line[1][..].into()), header);
                    let line =
                        guarded_write(&line, self.old_expiry(keyspace, db, &line[1]), Lifetime::default())
                            .unwrap_or(line);
                    grouping.add_command().lines.push((db, line));
                }
                Ok(Note::Write { effects, reads }) => {
                    reads.iter().flatten().for_each(|at| self.bases.note_read(keyspace, at, header));
                    grouping.end_transaction(effects, reads.as_deref());
                }
                Ok(Note::Request) => grouping.begin_request(),
                Ok(Note::Session { token, request: Some(request), .. }) => {
                    grouping.end_request(token, request)
                }
                _ => {}
            }
        }

        grouping.writes.iter_mut().for_each(|write| self.queues.note_guarded(write));
        let writes = grouping.writes.into_iter().filter(|write| !write.lines.is_empty());
        writes.map(|write| self.annotate(keyspace, write.finish())).collect()
    }

    fn annotate(&self, keyspace: &Keyspace, (mut footprint, commands): (Footprint, Commands)) -> Commands {
        self.bases.complete(keyspace, &mut footprint);
        footprint.source = self.source;
        footprint.fork = self.fork.clone();
        footprint.annotate(commands)
    }

    /// The first argument of the scripts on a key.
    fn old_expiry(&mut self, keyspace: &Keyspace, db: usize, key: &[u8]) -> u64 {
        let Some(ChangedKey { old_ms: old_ms @ 1.., is_restored, .. }) =
            self.keys.get_mut(&(db, key.to_vec()))
        else {
            return 0;
        };
        let is_restored =
            is_restored.get_or_insert_with(|| restore_if_expired(keyspace, db, key, *old_ms).is_some());
        if *is_restored { *old_ms } else { 0 }
    }

    fn lines(&mut self, keyspace: &Keyspace, db: usize, key: &[u8], effect: &Effect) -> Vec<Line> {
        let (op, (_, args), rules) = (effect.op(), effect.parse(), &keyspace.settings.rules);
        let (at, mut lifetime) = ((db, key.to_vec()), self.expiries.of(db, key, None, self.count));
        // An addition to a key that has expired since needs that time, so that it stays out of a newer key.
        let is_part_of_expired = !op.is_whole() && is_past(lifetime.expiry_ms, keyspace.time_ms());
        if effect.parse().0 == 0 && op != Op::Ttl && !is_part_of_expired {
            // The later write that gives the key a TTL may be withheld.
            lifetime.expiry_ms = 0;
        }
        let expiry_ms = lifetime.expiry_ms;
        let own_ms = effect.parse().0;
        let longer_ms = if own_ms.min(expiry_ms) == 0 { 0 } else { own_ms.max(expiry_ms) };
        let whole = args.first().filter(|_| op == Op::Put).and_then(|whole| take_whole(whole, rules));
        let was_lock = self.locks.remove(&at);
        match (op, &whole) {
            (Op::Queue, _) => _ = self.queues.change((db, key.into()), &args),
            (_, Some(Value::Queue(queue))) => self.queues.created((db, key.into()), queue),
            (_, Some(Value::Lock(_))) => _ = self.locks.insert(at),
            _ if self.queues.in_inherited_job || op == Op::Del && was_lock => {}
            (Op::Invalid | Op::Evict | Op::XProducer | Op::XGroups | Op::XSetId, _) => {}
            (Op::Ttl, _) => {
                let is_lost = self.old_expiry(keyspace, db, key) == 0 && keyspace.record(db, key).is_some();
                let changed = self.keys.entry(at).or_default();
                let has_condition = effect.is_conditional() || changed.written.is_some_and(|(_, had)| had);
                let times = [
                    if is_lost { changed.old_ms } else { 0 },
                    expiry_ms,
                    number(&args, 0),
                    has_condition.into(),
                    longer_ms,
                ]
                .map(text);
                return vec![script(EXPIRE, key, times.iter().map(Vec::as_slice))];
            }
            // XGROUP CREATE has made it, perhaps in the target too.
            (_, Some(value @ Value::Stream(stream))) if stream.entries_added() == 0 => {
                let (old, payload) = (LONG_AGO_MS.to_string(), dump(value).unwrap_or_default());
                return vec![script(RESTORE_IF_EXPIRED, key, [old.as_bytes(), &text(expiry_ms), &payload])];
            }
            _ if op.is_whole() => {
                let last =
                    Effect { bytes: encode(&mut Vec::new(), op as u8, longer_ms, &args), ..effect.clone() };
                let (line, new) = (
                    last.command_line(key, rules),
                    (op == Op::Put).then_some((expiry_ms, effect.is_conditional())),
                );
                let before = std::mem::replace(&mut self.keys.entry(at).or_default().written, new);
                let before = before.filter(|(ms, _)| !is_past(*ms, effect.time_ms));
                return vec![guarded_whole(effect, &line, expiry_ms, before).unwrap_or(line)];
            }
            _ if op.has_path() || matches!(op, Op::BloomAdd | Op::Command) => {
                let (checks, lines) = checked_lines(effect, effect.command_line(key, rules));
                let head = [
                    &part_args(self.old_expiry(keyspace, db, key), lifetime)[..],
                    &[text(checks.len() as u64)],
                    &checks,
                ]
                .concat();
                let guarded =
                    |line| with_command(WRITE_CHECKED, &head, &line).filter(fits_script).unwrap_or(line);
                return lines.into_iter().map(guarded).collect();
            }
            _ => {
                let (old_ms, lines) =
                    (self.old_expiry(keyspace, db, key), effect.executable_lines(key, rules));
                if let Place::Member(member) = Place::of(op, &args)
                    && let ms = self.expiries.of(db, key, Some(member), self.count).expiry_ms
                    && (op == Op::MemberTtl || !op.is_deletion() && ms.max(number(&args, 2)) > 0)
                {
                    return member_lines(effect, &lines[0], part_args(old_ms, lifetime), ms);
                }
                return lines
                    .into_iter()
                    .map(|line| guarded(effect, &line, old_ms, lifetime).unwrap_or(line))
                    .collect();
            }
        }
        Vec::new()
    }

    /// The writes that bring back keys whose TTL was extended, and repeat the changes of job queues.
    #[must_use]
    pub fn finish(mut self, keyspace: &Keyspace) -> Vec<Commands> {
        let guarded = std::mem::take(&mut self.queues.guarded);
        let queues = std::mem::take(&mut self.queues).finish(keyspace);
        let restored = self.keys.iter().filter(|(_, changed)| changed.is_restored == Some(true));
        let restores = restored.filter_map(|((db, key), changed)| {
            Some(vec![encoded(*db, &restore_if_expired(keyspace, *db, key, changed.old_ms)?)])
        });

        let annotated = restores.map(|it| (it, true)).chain(queues.into_iter().map(|it| (it, false))).map(
            |(commands, is_restore)| {
                let mut footprint = Footprint::of_encoded(&commands);
                footprint.mark_net_change();
                // The key may be missing because a client has deleted it.
                footprint.keys.values_mut().for_each(|key| key.is_checked |= is_restore);
                footprint.needs.extend(footprint.keys.keys().filter_map(|at| guarded.get(at)));
                self.annotate(keyspace, (footprint, commands))
            },
        );
        annotated.collect()
    }
}

/// The checks of an effect whose command is `line`, and the commands that repeat it. Only a filter has
/// checks, against false negatives.
fn checked_lines(effect: &Effect, line: Line) -> (Line, Vec<Line>) {
    let args = slices(&line);
    if let (Op::Command, [facts, ..]) = (effect.op(), &effect.parse().1[..])
        && let Some(Region::Filter(write)) = named(&args).map(|command| command.effects.region)
    {
        return write.replay(&args, names_of(facts).iter().map(|word| word.to_vec()).collect());
    }
    (Vec::new(), vec![line])
}

/// The first arguments of a script that changes a part of a key.
fn part_args(old_ms: u64, lifetime: Lifetime) -> [Vec<u8>; 3] {
    [old_ms, lifetime.expiry_ms, lifetime.is_inherited.into()].map(text)
}

/// The script that executes the command of an effect on a part of a key, if it needs one.
fn guarded(effect: &Effect, line: &Line, old_ms: u64, lifetime: Lifetime) -> Option<Line> {
    let head = part_args(old_ms, lifetime);
    let call = match effect.op() {
        Op::XAdd => script(ADD_ENTRY, &line[1], head.iter().chain(&line[2..]).map(Vec::as_slice)),
        Op::LReplace => {
            script(REPLACE_ELEMENT, &line[1], [&[&head[0][..]], effect.parse().1.get(..3)?].concat())
        }
        op if only_removes(op) => return None,
        _ => return guarded_write(line, old_ms, lifetime),
    };
    Some(call).filter(fits_script)
}

/// The same for a new value that lasts until `expiry_ms`, or for a delete. `before` is
/// [`ChangedKey::written`].
fn guarded_whole(effect: &Effect, line: &Line, expiry_ms: u64, before: Option<(u64, bool)>) -> Option<Line> {
    let (first_ms, args) = effect.parse();
    let (from_ms, expected_ms) = match (effect.op(), before) {
        (Op::Put, _) if expiry_ms == 0 => return None,
        (Op::Put, Some((ms, _))) => (expiry_ms, ms),
        // Unless the TTL came later, no existing key has the expected time.
        (Op::Put, None) => (expiry_ms, first_ms.min(LONG_AGO_MS)),
        (_, Some((ms @ 1.., true))) => (LONG_AGO_MS, ms),
        _ => (LONG_AGO_MS, Some(number(&args, 0)).filter(|ms| *ms != 0)?),
    };
    with_command(REMOVE, &[0, from_ms, expected_ms].map(text), line)
}

fn guarded_write(line: &Line, old_ms: u64, lifetime: Lifetime) -> Option<Line> {
    (old_ms.max(lifetime.expiry_ms) > 0).then(|| with_command(WRITE, &part_args(old_ms, lifetime), line))?
}

/// The commands for an effect on a member that lasts until `expiry_ms`.
fn member_lines(effect: &Effect, line: &Line, head: [Vec<u8>; 3], expiry_ms: u64) -> Vec<Line> {
    let args = effect.parse().1;
    let head = |earlier_ms| [&head[..], &[args[0].to_vec(), text(expiry_ms), text(earlier_ms)]].concat();
    let expire = |old_ms| script(EXPIRE_MEMBER, &line[1], head(old_ms).iter().map(Vec::as_slice));
    let source = match effect.op() {
        Op::MemberTtl => return vec![expire(number(&args, 1))],
        Op::HIncrBy | Op::HIncrByFloat | Op::ZIncrBy => INCREMENT_MEMBER,
        _ => SET_MEMBER,
    };
    with_command(source, &head(number(&args, 2)), line)
        .map_or_else(|| vec![line.clone(), expire(0)], |call| vec![call])
}

/// The call of a script whose last arguments are a command without its key, if that fits.
fn with_command(source: &[u8], head: &[Vec<u8>], line: &Line) -> Option<Line> {
    let args = head.iter().chain(&line[..1]).chain(&line[2..]).map(Vec::as_slice);
    fits_script(line).then(|| script(source, &line[1], args))
}

fn text(ms: u64) -> Vec<u8> {
    ms.to_string().into_bytes()
}
