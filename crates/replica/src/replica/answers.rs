//! Executes reads, and answers what cannot be carried out.

use std::rc::Rc;

use quorate_keyspace::{CommandError, Keyspace, Random, ReadOutcome, WaiterId};

use crate::aside::{Again, Run};
use crate::outbox::{Batch, Failure, Item};
use crate::reads::{Chunk, Read};
use crate::{Client, line};

use super::{Inner, Lap};

/// So many bytes of replies to reads are made in one turn; then it is the turn of writes, and of clients that wait.
const READ_BYTES_PER_TURN: usize = 4 << 20;
/// So many reads are looked at together before they are executed: see [`Keyspace::warm`].
const WARM_READS: usize = 16;

/// How far the execution of gathered reads has come.
enum Executed {
    All,
    /// As far as one turn allows.
    Enough,
    /// The next one depends on whether a key has expired.
    NeedsTime,
}

/// What a client gets instead of a large reply that there is no memory for (R21).
const REPLY_TOO_LARGE: CommandError = CommandError::fixed(
    "CLUSTERDOWN OVERLOADED this node has no memory for so large a reply now, because clients are slow to read theirs: try \
     again, or raise queue-memory-limit. A read changes nothing",
);

/// How much of an answer is written before it is known how large it will be. More than most have: those are written once.
const DRAFT_BYTES: usize = 16 << 20;

/// Executes the read at the start of `lines` for its client; how many bytes follow it, and how long the reply is. `None`:
/// it needs a later time first, and nothing was answered.
pub(super) fn answer_read(
    keyspace: &Keyspace,
    client: &dyn Client,
    index: u64,
    lines: &[u8],
    now_ms: u64,
    seed: u64,
) -> Option<(usize, usize)> {
    let (db, args, rest) = line::take(lines);
    let length = read_for(keyspace, client, (db, &args), now_ms, seed)?;
    client.done(index);
    Some((rest.len(), length))
}

/// Writes the reply to a read; how long it is.
#[inline]
pub(super) fn read_for(
    keyspace: &Keyspace,
    client: &dyn Client,
    (db, args): (usize, &[&[u8]]),
    now_ms: u64,
    seed: u64,
) -> Option<usize> {
    // What came of it, and the size of an answer that is too large to be written without asking.
    let read = |draft: usize| {
        let (mut outcome, mut size) = (ReadOutcome::Done, None);
        let mut read = || {
            client.write(&mut |reply| {
                let begin = reply.mark();
                reply.draft(draft);
                outcome = keyspace.read_by(client.user(), db, args, now_ms, seed, reply);
                if reply.is_cut() && !reply.is_over() {
                    size = Some(reply.size());
                    reply.rollback(begin);
                }
            });
        };
        if client.touches() || args[0].eq_ignore_ascii_case(b"touch") {
            read();
        } else {
            keyspace.untouched(read);
        }
        (outcome, size)
    };
    let (mut outcome, size) = read(DRAFT_BYTES);
    let has_room = size.is_none_or(|size| client.make_room(size));
    if size.is_some() && has_room {
        (outcome, _) = read(usize::MAX);
    }
    if outcome == ReadOutcome::Done {
        let length = if has_room { client.accept() } else { None };
        if length.is_none() {
            client.write(&mut |reply| reply.error(&REPLY_TOO_LARGE));
        }
        return Some(length.unwrap_or(0));
    }
    client.postpone();
    None
}

impl Inner {
    /// Executes reads that may be executed now, until their replies are as long as a turn allows. True: there are more.
    pub(super) fn execute_reads(&mut self) -> bool {
        // What is evicted is on its way in an entry.
        if self.evictor.is_far_above() && self.reads.give_way(self.keyspace.index()) {
            return false;
        }
        let mut room = READ_BYTES_PER_TURN;

        while let Some((mut chunk, now_ms)) = self.reads.take_ready(self.keyspace.index()) {
            let now_ms = now_ms.min(chunk.latest_ms);
            (self.options.on_lap)(Lap::Begin(None));
            match self.execute(&mut chunk, now_ms, &mut room) {
                Executed::All => {
                    self.reads.done(&chunk);
                    if chunk.commands > 0 {
                        self.took.1.count_many(chunk.since.elapsed().as_nanos() as u64, chunk.commands);
                    }
                    if room == 0 {
                        return self.reads.has_ready(self.keyspace.index());
                    }
                }
                Executed::Enough => {
                    self.reads.go_on_with(chunk, now_ms);
                    return true;
                }
                Executed::NeedsTime => {
                    // A key may have expired that the log does not know to be expired yet: its time first (R2).
                    self.outbox.tick();
                    let applied = self.keyspace.index();
                    // With each new time another key or member may be due, for ever.
                    chunk.latest_ms = now_ms;
                    self.reads.put_back(chunk, applied);
                    return false;
                }
            }
        }
        false
    }

    fn execute(&mut self, chunk: &mut Chunk, now_ms: u64, room: &mut usize) -> Executed {
        let index = self.keyspace.index();
        let (mut warmed, is_divided) =
            (0, self.keyspace.division().is_some() || self.keyspace.has_holds() || self.keyspace.is_hollow());
        while let Some(item) = chunk.items.pop_front() {
            match item {
                Read::Local(_, f) => f(&self.keyspace, index),
                Read::Command(_)
                    if is_divided && self.keyspace.turns_away(&line::take(&chunk.lines[chunk.done..]).1) =>
                {
                    chunk.items.push_front(item);
                    self.turn_away(chunk);
                }
                Read::Command(client) => {
                    if warmed == 0 {
                        warmed = WARM_READS;
                        self.keyspace.warm(line::first_keys(&chunk.lines[chunk.done..]).take(WARM_READS));
                    }
                    warmed -= 1;
                    let lines = &chunk.lines[chunk.done..];
                    // Another one for each read, however many of them a millisecond has.
                    let seed = Random::for_command(now_ms, self.stats.reads, index);
                    let answered = answer_read(&self.keyspace, &*client, index, lines, now_ms, seed);
                    let Some((rest, length)) = answered else {
                        chunk.items.push_front(Read::Command(client));
                        return Executed::NeedsTime;
                    };
                    chunk.done = chunk.lines.len() - rest;
                    self.stats.reads += 1;
                    *room = room.saturating_sub(length);
                    if *room == 0 && !chunk.items.is_empty() {
                        return Executed::Enough;
                    }
                }
            }
        }
        Executed::All
    }

    /// Reads that meet a hold, or whose keys have moved, go through the log: there they get their turn (R33), or are sent on.
    fn turn_away(&mut self, chunk: &mut Chunk) {
        for run in self.reads.turn_away(chunk, |args| self.keyspace.turns_away(args)).all {
            self.go_on(run);
        }
    }

    /// Has what a client has under way go through the log of this shard.
    pub(super) fn go_on(&mut self, run: Run) {
        run.client.goes_to(self.identity.shard().0 as usize);
        self.outbox.again(run);
    }

    /// Follows a change of which shard has which slots.
    pub(super) fn follow_division(&mut self) {
        if self.keyspace.division().is_some() || self.identity.shard().0 != 0 {
            self.outbox.set_sharded();
        }
        for (id, payload) in self.keyspace.take_displaced() {
            if self.hosting.records_for(id.node, self.identity.node_id(), &self.membership) {
                self.hosting.displaced(id, self.keyspace.index(), payload);
            } else {
                self.displace(id, payload);
            }
        }
    }

    /// Sends again a command that waited for a key which has moved.
    pub(super) fn displace(&mut self, id: WaiterId, payload: Vec<u8>) {
        if let Some(client) = self.waiting.displace(id, self.keyspace.index()) {
            let mut run = Run::new(client, 0, false);
            run.items.push(Again::Write(payload, Vec::new()));
            self.go_on(run);
        }
    }

    /// Answers a command that there is no room for, behind the writes of its connection.
    pub(super) fn refuse(&mut self, client: Rc<dyn Client>, failure: Failure) {
        self.stats.overloaded += u64::from(failure == Failure::Overloaded);
        let id = client.id();
        let answer = move |_: &Keyspace, index| {
            client.answer(index, &mut |reply| reply.error(&failure.error()));
        };
        self.outbox.local(id, Box::new(answer));
    }

    pub(super) fn fail_batch(&mut self, batch: Batch, failure: Failure) {
        let index = self.keyspace.index();
        for item in batch.items {
            match item {
                Item::Write(client, _) => {
                    match failure {
                        Failure::Unknown => self.stats.unknown += 1,
                        _ => self.stats.not_applied += 1,
                    }
                    client.answer(index, &mut |reply| reply.error(&failure.error()));
                }
                Item::Read(client) => {
                    client.answer(index, &mut |reply| reply.error(&Failure::NoQuorum.error()));
                }
                Item::Local(_, f) => f(&self.keyspace, index),
                Item::Waits => unreachable!("nothing of it was applied"),
            }
        }
    }

    pub(super) fn fail_reads(&mut self, chunk: Chunk) {
        let index = self.keyspace.index();
        for item in chunk.items {
            match item {
                Read::Command(client) => {
                    self.stats.not_applied += 1;
                    client.answer(index, &mut |reply| reply.error(&Failure::NoQuorum.error()));
                }
                Read::Local(_, f) => f(&self.keyspace, index),
            }
        }
    }

    /// Answers what stood aside for too long.
    pub(super) fn fail_run(&mut self, run: Run) {
        let index = self.keyspace.index();
        for item in run.items {
            match item {
                Again::Write(..) | Again::Read(_) => {
                    self.stats.not_applied += 1;
                    run.client.answer(index, &mut |reply| reply.error(&Failure::Held.error()));
                }
                Again::Local(f) => f(&self.keyspace, index),
            }
        }
    }
}
