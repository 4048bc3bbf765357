//! Turns the void changesets of a removed region into the commands of a lost-writes file (R160).
//!
//! The target has received other writes meanwhile, so a command changes as little as possible. The effects of one millisecond form one
//! write, which therefore has whole transactions. A ONCE request is a write of its own, which the target skips if it has executed a retry.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use quorate_data::small_bytes::SmallBytes;
use quorate_data::types::queue::Queue;
use quorate_data::value::Value;
use quorate_resp::encode_command;

use crate::lost_writes::{Commands, SCRIPT_ARGS_MAX, SCRIPT_BYTES_MAX, queues};
use crate::state::contents::take_whole;
use crate::state::keyspace::{Keyspace, is_past};
use crate::state::regions::Buffers;
use crate::state::regions::changeset::{Changeset, from_bytes, parse_body};
use crate::state::regions::effect::{Effect, Op, dump, encode, number};
use crate::state::regions::marks::Place;
use crate::state::regions::note::{Executed, NOTE_DB, Note};
use crate::state::regions::run::only_removes;

/// The arguments are an expiry time, which only a new key gets (R167), and a command without its key.
const CREATE_WITH_TTL: &[u8] = b"local is_new = redis.call('EXISTS', KEYS[1]) == 0 \
    redis.call(ARGV[2], KEYS[1], unpack(ARGV, 3)) if is_new then redis.call('PEXPIREAT', KEYS[1], ARGV[1]) end";
/// The arguments are those of XADD. An entry whose ID is taken gets a new one.
const ADD_ENTRY: &[u8] = b"local reply = redis.pcall('XADD', KEYS[1], unpack(ARGV)) \
    if type(reply) == 'table' then return redis.call('XADD', KEYS[1], '*', unpack(ARGV, 2)) end";
/// The arguments are a member and its expiry time, or 0.
const EXPIRE_MEMBER: &[u8] =
    b"local letter = ({hash = 'H', set = 'S', zset = 'Z'})[redis.call('TYPE', KEYS[1]).ok] \
    local word = letter == 'H' and 'FIELDS' or 'MEMBERS' \
    if letter and ARGV[2] == '0' then redis.call(letter .. 'PERSIST', KEYS[1], word, 1, ARGV[1]) \
    elseif letter then redis.call(letter .. 'PEXPIREAT', KEYS[1], ARGV[2], word, 1, ARGV[1]) end";

/// The arguments are an expiry time, or 0, and a DUMP payload.
const RESTORE_IF_MISSING: &[u8] =
    b"if redis.call('EXISTS', KEYS[1]) == 0 then redis.call('RESTORE', KEYS[1], ARGV[1], ARGV[2], 'ABSTTL') end";

/// The end of a script whose start defines `scripts`. The arguments are those of ONCERESTORE, and commands. Each command follows its
/// database and the number of its words. A command that starts with a number calls that script with its key and its arguments.
const UNLESS_RETRIED: &str = "if redis.call('ONCERESTORE', unpack(ARGV, 1, 4)) == 0 then return end \
    local at = 5 while ARGV[at] do local last, script = at + 1 + ARGV[at + 1], scripts[tonumber(ARGV[at + 2]) or 0] \
    redis.call('SELECT', ARGV[at]) \
    if script then script({ARGV[at + 3]}, {unpack(ARGV, at + 4, last)}) else redis.call(unpack(ARGV, at + 2, last)) end at = last + 1 end";
const SCRIPTS: [&[u8]; 3] = [CREATE_WITH_TTL, ADD_ENTRY, EXPIRE_MEMBER];

type Line = Vec<Vec<u8>>;
/// Commands with their databases.
type Write = Vec<(usize, Line)>;

/// The script that executes the commands of a request, unless the target has executed that request.
fn unless_retried(token: u64, request: &Executed, write: &Write) -> Line {
    let functions =
        SCRIPTS.map(|source| format!("function(KEYS, ARGV) {} end", String::from_utf8_lossy(source)));
    let source = format!("local scripts = {{{}}} {UNLESS_RETRIED}", functions.join(", "));
    let head = [
        "EVAL".into(),
        source,
        "0".into(),
        token.to_string(),
        request.n.to_string(),
        format!("{:x}", request.user),
        format!("{:x}", request.hash),
    ];
    let mut all = Line::from(head.map(String::into_bytes));
    let calls = SCRIPTS.map(|source| script(source, b"", []));
    for (db, line) in write {
        let words = match calls.iter().position(|call| line.starts_with(&call[..2])) {
            Some(at) => [&[(at + 1).to_string().into_bytes()], &line[3..]].concat(),
            None => line.clone(),
        };
        all.extend([*db, words.len()].map(|number| number.to_string().into_bytes()).into_iter().chain(words));
    }
    all
}

fn script<'a>(source: &'a [u8], key: &'a [u8], args: impl IntoIterator<Item = &'a [u8]>) -> Line {
    [b"EVAL", source, b"1", key].into_iter().chain(args).map(<[u8]>::to_vec).collect()
}

fn fits_script(line: &Line) -> bool {
    line.len() < SCRIPT_ARGS_MAX && line.iter().map(Vec::len).sum::<usize>() < SCRIPT_BYTES_MAX
}

fn encoded(db: usize, line: &[impl AsRef<[u8]>]) -> (usize, Vec<u8>) {
    let mut bytes = Vec::new();
    encode_command(&mut bytes, line);
    (db, bytes)
}

/// Translates the consecutive changesets of one region.
#[derive(Default)]
pub struct VoidWrites {
    buffers: Buffers,
    /// The changed job queues, each with the number of its first void job.
    queues: BTreeMap<(usize, Vec<u8>), u64>,
    expiries: Expiries,
    /// The keys whose TTL has changed since their last whole value. They may have expired in the target.
    extended: BTreeSet<(usize, Vec<u8>)>,
    /// The number of effects so far.
    count: u64,
    has_config: bool,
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
                let lines =
                    if time_ms < since_ms { Vec::new() } else { self.lines(keyspace, db, key, &effect) };
                writes
                    .last_mut()
                    .expect("no effect has the time 0")
                    .extend(lines.into_iter().map(|line| (db, line)));
                continue;
            }
            match from_bytes(bytes) {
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
                    last_ms = 0;
                }
                _ => {}
            }
        }
        let writes = writes.into_iter().filter(|write| !write.is_empty());
        writes.map(|write| write.iter().map(|(db, line)| encoded(*db, line)).collect()).collect()
    }

    fn lines(&mut self, keyspace: &Keyspace, db: usize, key: &[u8], effect: &Effect) -> Vec<Line> {
        let (op, (expiry_ms, args), rules) = (effect.op(), effect.parse(), &keyspace.settings.rules);
        let expiry_ms = self.expiries.last(&(db, key.to_vec(), None), self.count, expiry_ms);
        match op {
            Op::Ttl => _ = self.extended.insert((db, key.to_vec())),
            _ if op.is_whole() => _ = self.extended.remove(&(db, key.to_vec())),
            _ => {}
        }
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
        let first_job = match (op, &args[..]) {
            (Op::Queue, [delta]) => Queue::first_added_in(delta).ok(),
            (Op::Put, [whole]) => match take_whole(whole, rules) {
                Some(Value::Queue(_)) => Some(0),
                // No token of the removed region is valid.
                Some(Value::Lock(_)) => return Vec::new(),
                _ => None,
            },
            (Op::Invalid | Op::Evict | Op::XProducer | Op::XGroups | Op::XSetId, _) => return Vec::new(),
            (Op::MemberTtl, _) => return Vec::from_iter(expire_member),
            _ => None,
        };
        if let Some(first) = first_job {
            self.queues
                .entry((db, key.to_vec()))
                .and_modify(|known| *known = first.min(*known))
                .or_insert(first);
            return Vec::new();
        }
        let bytes = encode(&mut Vec::new(), op as u8, expiry_ms, &args);
        let mut lines = Effect { bytes, ..effect.clone() }.executable_lines(key, rules);
        if let [line] = &mut lines[..]
            && fits_script(line)
        {
            let (words, expiry) = (line.iter().map(Vec::as_slice), expiry_ms.to_string());
            if op == Op::XAdd {
                *line = script(ADD_ENTRY, key, words.skip(2));
            } else if expiry_ms != 0 && !only_removes(op) && !matches!(op, Op::Put | Op::Ttl) {
                *line = script(
                    CREATE_WITH_TTL,
                    key,
                    [expiry.as_bytes(), &line[0]].into_iter().chain(words.skip(2)),
                );
            }
        }
        lines.extend(expire_member);
        lines
    }

    /// The writes that bring back keys whose TTL was extended, and add the void jobs which are unfinished or dead-letter jobs.
    #[must_use]
    pub fn finish(self, keyspace: &Keyspace) -> Vec<Commands> {
        let mut writes = Vec::new();
        for (db, key) in &self.extended {
            let record = keyspace
                .record(*db, key)
                .filter(|record| !matches!(record.value, Value::Lock(_) | Value::Queue(_)));
            let Some((record, payload)) = record.and_then(|record| Some((record, dump(&record.value)?)))
            else {
                continue;
            };
            let line =
                script(RESTORE_IF_MISSING, key, [record.expire_at_ms().to_string().as_bytes(), &payload]);
            writes.extend(fits_script(&line).then(|| vec![encoded(*db, &line)]));
        }
        for ((db, key), first) in self.queues {
            let Some(queue) = keyspace.queue(db, &key) else { continue };
            let settings =
                (first == 0).then(|| queues::settings(&key, Queue::default().settings(), queue.settings()));
            let jobs = queue.jobs_from(first).filter(|job| !job.is_finished() || job.is_dead_letter());
            let added = jobs.map(|job| queues::add(&key, job, queue, keyspace.time_ms()));
            writes.extend(
                settings.into_iter().flatten().chain(added).map(|line| vec![encoded(db, &line.words())]),
            );
        }
        writes
    }
}
