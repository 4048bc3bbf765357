//! Replays a file into a keyspace with the planner of `quorate replay`. It takes the place of the tool and of
//! the node's session.

use std::io;

use quorate_keyspace::acl::DEFAULT_USER;
use quorate_keyspace::lost_writes::replay::{Connection, Decision, Options, Planner};
use quorate_keyspace::lost_writes::{Commands, Footprint, Words};
use quorate_keyspace::{Keyspace, Reply};
use quorate_resp::{Decoder, Limits, Protocol, Value, ValueDecoder, ValueLimits};

/// The cluster that receives a replay.
pub(crate) trait Target {
    fn keyspace(&self) -> &Keyspace;
    /// Executes a command. The reply starts with `-` if it is an error.
    fn execute(&mut self, db: usize, line: &[&[u8]]) -> String;
    /// Lets clients write between the checks of a batch and its transaction.
    fn before_transaction(&mut self) {}
}

/// One write of a file.
pub(crate) struct Write {
    pub(crate) footprint: Footprint,
    pub(crate) lines: Vec<(usize, Words)>,
}

impl Write {
    /// Makes it a write in database 0 of a file of release 0.2.0.
    pub(crate) fn remove_annotation(&mut self) {
        self.footprint =
            Footprint::infer(0, &Vec::from_iter(self.lines.iter().map(|(_, line)| line.clone())));
    }
}

pub(crate) fn slices(line: &Words) -> Vec<&[u8]> {
    line.iter().map(Vec::as_slice).collect()
}

pub(crate) fn decode_file(writes: impl IntoIterator<Item = Commands>) -> Vec<Write> {
    let decode_line = |(db, bytes): (usize, Vec<u8>)| {
        let mut decoder = Decoder::new(Limits::default());
        decoder.feed(&bytes);
        (db, Words::from_iter(decoder.next().unwrap().unwrap().iter().map(<[u8]>::to_vec)))
    };
    let decode_write = |commands: Commands| {
        let mut lines = Vec::from_iter(commands.into_iter().map(decode_line));
        Write { footprint: Footprint::from_annotation(&slices(&lines.remove(0).1)).unwrap().unwrap(), lines }
    };
    writes.into_iter().map(decode_write).collect()
}

/// The reply to a read, or to a query of the replay.
pub(crate) fn read(keyspace: &Keyspace, db: usize, line: &[&[u8]]) -> Value {
    let mut bytes = Vec::new();
    let reply = &mut Reply::new(&mut bytes, Protocol::Resp2);
    match line {
        [b"QUORATE", _, query @ ..] => {
            assert!(keyspace.answer_replay(&[], DEFAULT_USER, query, reply).unwrap())
        }
        _ => _ = keyspace.read(db, line, keyspace.time_ms(), 0, reply),
    }
    let mut decoder = ValueDecoder::new(ValueLimits::default());
    decoder.feed(&bytes);
    decoder.next().unwrap().unwrap()
}

struct Session<'a> {
    keyspace: &'a Keyspace,
    watches: Vec<(usize, Vec<u8>, (u64, bool))>,
}

impl Connection for Session<'_> {
    fn send(&mut self, commands: Vec<Words>) -> io::Result<Vec<Value>> {
        let now_ms = self.keyspace.time_ms();
        let mut db = 0;
        let answer = |line: &Words| {
            match &slices(line)[..] {
                [b"SELECT", index] => db = str::from_utf8(index).unwrap().parse().unwrap(),
                [b"WATCH", key] => {
                    self.watches.push((db, key.to_vec(), self.keyspace.watch_token(db, key, now_ms)))
                }
                [b"TIME"] => {
                    return Value::Array(
                        [now_ms / 1000, now_ms % 1000 * 1000]
                            .map(|part| Value::Bulk(part.to_string().into()))
                            .into(),
                    );
                }
                line => return read(self.keyspace, db, line),
            }
            Value::Null
        };
        Ok(commands.iter().map(answer).collect())
    }
}

/// The runs of one replay.
pub(crate) struct Replay<'a> {
    pub(crate) file: &'a [Write],
    pub(crate) batch_writes: usize,
    /// The contents of the progress key.
    pub(crate) done: u64,
}

impl Replay<'_> {
    /// Runs until the write `last`. Returns the errors, and one that starts with `-CONFLICT` for each
    /// withheld write.
    pub(crate) fn run(&mut self, target: &mut dyn Target, options: Options, last: usize) -> Vec<String> {
        let mut planner = Planner::new(options);
        let mut writes = Vec::from_iter((1..).zip(self.file.iter().map(|write| &write.footprint)));
        writes.iter().for_each(|(number, write)| planner.scan(*number, write));
        planner.resume(&mut Session { keyspace: target.keyspace(), watches: Vec::new() }, self.done).unwrap();
        writes.truncate(last);
        writes.retain(|(number, write)| planner.is_pending(*number, write));

        let mut errors = Vec::new();
        let together = writes.chunk_by(|a, b| !a.1.needs_own_batch() && !b.1.needs_own_batch());
        for batch in together.flat_map(|writes| writes.chunks(self.batch_writes)) {
            let plan = loop {
                let mut session = Session { keyspace: target.keyspace(), watches: Vec::new() };
                let plan = planner.plan(&mut session, batch).unwrap();
                let watches = session.watches;
                target.before_transaction();
                if !watches.iter().any(|(db, key, (version, existed))| {
                    target.keyspace().watch_broken(*db, key, *version, *existed)
                }) {
                    break plan;
                }
            };

            errors.extend(plan.before.iter().map(|line| target.execute(0, &slices(line))));
            for ((number, _), decision) in batch.iter().zip(&plan.decisions) {
                if let Decision::Withhold(reasons) = decision {
                    errors.push(format!("-CONFLICT write {number}: {}", reasons.join("; ")));
                }
                // A session executes CONFIG.
                let lines = self.file[*number as usize - 1]
                    .lines
                    .iter()
                    .filter(|(_, line)| decision.sends(line) && line[0] != b"CONFIG");
                errors.extend(lines.map(|(db, line)| target.execute(*db, &slices(line))));
                self.done = self.done.max(*number);
            }
            errors.extend(plan.after.iter().map(|line| target.execute(0, &slices(line))));
            planner.commit(batch, &plan);
        }

        errors.retain(|reply| reply.starts_with('-'));
        errors
    }
}

/// One run for each element of `overwrites_all`, with one write in each transaction. Returns the errors of
/// the last run.
pub(crate) fn replay_file(file: &[Write], target: &mut dyn Target, overwrites_all: &[bool]) -> Vec<String> {
    let mut replay = Replay { file, batch_writes: 1, done: 0 };
    let mut errors = Vec::new();
    for &overwrites_all in overwrites_all {
        errors = replay.run(target, Options { overwrites_all, ..Options::default() }, file.len());
    }
    for key in Planner::new(Options::default()).state_keys() {
        target.execute(0, &[b"DEL", &key]);
    }
    errors
}
