//! Turns the void changesets of a removed region into the commands of a lost-writes file (R160).
//!
//! The target has received other writes meanwhile, so a command changes as little as possible. The effects of one millisecond form one
//! write, which therefore has whole transactions. A ONCE request is a write of its own, which the target skips if it has executed a retry.

mod queues;
mod scripts;

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use quorate_data::small_bytes::SmallBytes;
use quorate_data::value::Value;
use quorate_resp::encode_command;

use crate::lost_writes::Commands;
use crate::state::contents::take_whole;
use crate::state::keyspace::{Keyspace, is_past};
use crate::state::regions::Buffers;
use crate::state::regions::changeset::{Changeset, from_bytes, parse_body};
use crate::state::regions::effect::{Effect, Op, dump, encode, number};
use crate::state::regions::marks::Place;
use crate::state::regions::note::{NOTE_DB, Note};
use crate::state::regions::run::only_removes;
use queues::VoidQueues;
use scripts::{
    ADD_ENTRY, EXPIRE_MEMBER, Line, REPLACE_ELEMENT, RESTORE_IF_EXPIRED, WRITE, Write, fits_script, script,
    unless_retried,
};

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
    expiries: Expiries,
    /// The keys that have got a TTL or a whole value.
    keys: BTreeMap<(usize, Vec<u8>), ChangedKey>,
    /// The number of effects so far.
    count: u64,
    has_config: bool,
}

/// What the void effects have done to a key.
#[derive(Default)]
struct ChangedKey {
    /// The expiry time of its contents from before them. 0 if it had none, or if they have replaced the contents.
    old_ms: u64,
    /// Whether the end of the file restores it if it has expired, once that is known.
    is_restored: Option<bool>,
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

/// A key with its database, or one of its members.
type Item = (usize, Vec<u8>, Option<Vec<u8>>);

/// The last expiry time that each key and member got before it ended. An earlier one may have passed by the time of the replay.
#[derive(Default)]
struct Expiries {
    buffers: Buffers,
    count: u64,
    /// For each life of an item: the number of its first effect, and its last expiry time.
    lives: BTreeMap<Item, Vec<(u64, u64)>>,
}

impl Expiries {
    fn note(&mut self, item: Item, is_new: bool, time_ms: u64, expiry_ms: u64) {
        if expiry_ms == 0 && !self.lives.contains_key(&item) {
            return;
        }
        let lives = self.lives.entry(item).or_default();
        match lives.last_mut() {
            Some((_, last_ms)) if !is_new && !is_past(*last_ms, time_ms) => *last_ms = expiry_ms,
            _ => lives.push((self.count, expiry_ms)),
        }
    }

    /// What becomes of the expiry time of the effect with this number.
    fn last(&self, item: &Item, count: u64, expiry_ms: u64) -> u64 {
        let lives = self.lives.get(item).filter(|_| expiry_ms != 0).map_or(&[][..], Vec::as_slice);
        lives[..lives.partition_point(|(first, _)| *first <= count)]
            .last()
            .map_or(expiry_ms, |(_, last_ms)| *last_ms)
    }
}

impl VoidWrites {
    /// Reads the TTLs of the next changeset. All changesets pass here before the first goes to [`Self::push`].
    pub fn scan(&mut self, changeset: &Changeset) {
        let expiries = &mut self.expiries;
        let Some(body) = expiries.buffers.complete(changeset) else { return };
        let origin = Arc::default();
        for (db, key, time_ms, bytes) in parse_body(&body).1.filter(|(db, ..)| *db != NOTE_DB) {
            let effect = Effect { origin: Arc::clone(&origin), time_ms, bytes: SmallBytes::new(bytes) };
            let (op, (expiry_ms, args)) = (effect.op(), effect.parse());
            expiries.count += 1;
            if !effect.is_replayed() {
                continue;
            }
            if op.is_whole() {
                self.keys.insert((db, key.to_vec()), ChangedKey::default());
            } else if op == Op::Ttl {
                let old_ms = if args.is_empty() { LONG_AGO_MS } else { number(&args, 0) };
                self.keys.entry((db, key.to_vec())).or_insert(ChangedKey { old_ms, is_restored: None });
            }
            expiries.note((db, key.to_vec(), None), op.is_whole(), time_ms, expiry_ms);
            if let Place::Member(member) = Place::of(op, &args) {
                expiries.note(
                    (db, key.to_vec(), Some(member.to_vec())),
                    op.is_deletion(),
                    time_ms,
                    number(&args, 2),
                );
            }
        }
    }

    /// The commands that load the function libraries of the removed region, if void changesets may have changed them.
    #[must_use]
    pub fn functions(&self, keyspace: &Keyspace) -> Vec<Commands> {
        let libraries = keyspace.scripts.libraries.values().filter(|_| self.has_config);
        libraries
            .map(|library| vec![encoded(0, &[b"FUNCTION", &b"LOAD"[..], b"REPLACE", &library.code])])
            .collect()
    }

    /// The writes of the next changeset that are not older than `since_ms`. `keyspace` is that of the removed region.
    pub fn push(&mut self, keyspace: &Keyspace, changeset: &Changeset, since_ms: u64) -> Vec<Commands> {
        let Some(body) = self.buffers.complete(changeset) else { return Vec::new() };
        let (mut writes, mut last_ms, origin) = (Vec::<Write>::new(), 0, Arc::default());
        let mut in_request = false;
        let (config, effects) = parse_body(&body);
        self.has_config |= !config.is_empty() && changeset.header.closed_ms >= since_ms;
        for (db, key, time_ms, bytes) in effects {
            if db != NOTE_DB {
                self.count += 1;
                // A request that has blocked or failed has no end.
                let before_ms = std::mem::replace(&mut last_ms, time_ms);
                if before_ms != time_ms && !(in_request && before_ms == 0) {
                    writes.push(Vec::new());
                    in_request = false;
                }
                let effect = Effect { origin: Arc::clone(&origin), time_ms, bytes: SmallBytes::new(bytes) };
                let lines = if time_ms < since_ms || !effect.is_replayed() {
                    Vec::new()
                } else {
                    self.lines(keyspace, db, key, &effect)
                };
                writes
                    .last_mut()
                    .expect("no effect has the time 0")
                    .extend(lines.into_iter().map(|line| (db, line)));
                continue;
            }
            match from_bytes(bytes) {
                Ok(Note::Job(job)) => self.queues.set_running_job(job),
                Ok(Note::Command(db, line))
                    if changeset.header.closed_ms >= since_ms && !self.queues.in_inherited_job =>
                {
                    let line =
                        guarded_write(&line, self.old_expiry(keyspace, db, &line[1]), 0).unwrap_or(line);
                    match writes.last_mut() {
                        Some(write) => write.push((db, line)),
                        None => writes.push(vec![(db, line)]),
                    }
                }
                Ok(Note::Request) => {
                    writes.push(Vec::new());
                    (in_request, last_ms) = (true, 0);
                }
                Ok(Note::Session { token, request: Some(request), .. })
                    if std::mem::take(&mut in_request) =>
                {
                    let write = writes.last_mut().expect("the request has begun");
                    let guarded = unless_retried(token, &request, write);
                    if !write.is_empty() && fits_script(&guarded) {
                        *write = vec![(write[0].0, guarded)];
                    }
                    writes.push(Vec::new());
                    last_ms = 0;
                }
                _ => {}
            }
        }
        let writes = writes.into_iter().filter(|write| !write.is_empty());
        writes.map(|write| write.iter().map(|(db, line)| encoded(*db, line)).collect()).collect()
    }

    /// The first argument of the scripts on a key.
    fn old_expiry(&mut self, keyspace: &Keyspace, db: usize, key: &[u8]) -> u64 {
        let Some(ChangedKey { old_ms: old_ms @ 1.., is_restored }) = self.keys.get_mut(&(db, key.to_vec()))
        else {
            return 0;
        };
        let is_restored =
            is_restored.get_or_insert_with(|| restore_if_expired(keyspace, db, key, *old_ms).is_some());
        if *is_restored { *old_ms } else { 0 }
    }

    fn lines(&mut self, keyspace: &Keyspace, db: usize, key: &[u8], effect: &Effect) -> Vec<Line> {
        let (op, (expiry_ms, args), rules) = (effect.op(), effect.parse(), &keyspace.settings.rules);
        let expiry_ms = self.expiries.last(&(db, key.to_vec(), None), self.count, expiry_ms);
        let expire_member = match Place::of(op, &args) {
            Place::Member(member) if op == Op::MemberTtl || number(&args, 2) != 0 => {
                let ms = self.expiries.last(
                    &(db, key.to_vec(), Some(member.to_vec())),
                    self.count,
                    number(&args, 2),
                );
                Some(script(EXPIRE_MEMBER, key, [member, ms.to_string().as_bytes()]))
            }
            _ => None,
        };
        let (at, expiry) = ((db, key.to_vec()), expiry_ms.to_string());
        let whole = args.first().filter(|_| op == Op::Put).and_then(|whole| take_whole(whole, rules));
        let was_lock = self.locks.remove(&at);
        match (op, &whole) {
            (Op::Queue, _) => _ = self.queues.change((db, key.into()), &args),
            (_, Some(Value::Queue(queue))) => self.queues.created((db, key.into()), queue),
            (_, Some(Value::Lock(_))) => _ = self.locks.insert(at),
            _ if self.queues.in_inherited_job || op == Op::Del && was_lock => {}
            (Op::Invalid | Op::Evict | Op::XProducer | Op::XGroups | Op::XSetId, _) => {}
            (Op::MemberTtl, _) => return Vec::from_iter(expire_member),
            // XGROUP CREATE has made it, perhaps in the target too.
            (_, Some(value @ Value::Stream(stream))) if stream.entries_added() == 0 => {
                let (old, payload) = (LONG_AGO_MS.to_string(), dump(value).unwrap_or_default());
                return vec![script(RESTORE_IF_EXPIRED, key, [old.as_bytes(), expiry.as_bytes(), &payload])];
            }
            _ => {
                let old_ms = self.old_expiry(keyspace, db, key);
                let effect =
                    Effect { bytes: encode(&mut Vec::new(), op as u8, expiry_ms, &args), ..effect.clone() };
                let lines = effect.executable_lines(key, rules).into_iter();
                return lines
                    .map(|line| guarded(&effect, &line, old_ms).unwrap_or(line))
                    .chain(expire_member)
                    .collect();
            }
        }
        Vec::new()
    }

    /// The writes that bring back keys whose TTL was extended, and repeat the changes of job queues.
    #[must_use]
    pub fn finish(self, keyspace: &Keyspace) -> Vec<Commands> {
        let restored = self.keys.iter().filter(|(_, changed)| changed.is_restored == Some(true));
        let restores = restored.filter_map(|((db, key), changed)| {
            Some(vec![encoded(*db, &restore_if_expired(keyspace, *db, key, changed.old_ms)?)])
        });
        restores.chain(self.queues.finish(keyspace)).collect()
    }
}

/// The script that executes the command of an effect, if it needs one.
fn guarded(effect: &Effect, line: &Line, old_ms: u64) -> Option<Line> {
    let ((expiry_ms, args), old) = (effect.parse(), old_ms.to_string());
    let call = |source, rest: &[&[u8]]| {
        Some(script(source, &line[1], [&[old.as_bytes()], rest].concat())).filter(fits_script)
    };
    match effect.op() {
        Op::XAdd => call(ADD_ENTRY, &Vec::from_iter(line[2..].iter().map(Vec::as_slice))),
        Op::LReplace => call(REPLACE_ELEMENT, args.get(..3)?),
        op if only_removes(op) || matches!(op, Op::Put | Op::Ttl) => None,
        _ => guarded_write(line, old_ms, expiry_ms),
    }
}

fn guarded_write(line: &Line, old_ms: u64, expiry_ms: u64) -> Option<Line> {
    let times = [old_ms, expiry_ms].map(|ms| ms.to_string().into_bytes());
    let args = times.iter().chain(&line[..1]).chain(&line[2..]).map(Vec::as_slice);
    (old_ms.max(expiry_ms) > 0 && fits_script(line)).then(|| script(WRITE, &line[1], args))
}
