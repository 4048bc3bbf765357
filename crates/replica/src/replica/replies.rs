//! Executes reads, and sends error replies for commands that cannot be executed.

use std::collections::VecDeque;
use std::rc::Rc;

use quorate_keyspace::batch::only_element;
use quorate_keyspace::command::{Props, has_props};
use quorate_keyspace::{
    BlockedId, Host, Keyspace, NO_MEMORY_FOR_REPLY, ParallelRead, RUN_MAX, Random, ReadOutcome,
    RecordedReply, Reply, Workers,
};

use super::apply::script_log;
use super::parallel::Attempt;
use super::{Inner, Milestone};
use crate::client::Client;
use crate::read::read_index::{Read, ReadBatch};
use crate::write::command_buffer;
use crate::write::outbox::{Batch, Failure, Item};
use crate::write::parked::{ParkedItem, ParkedPipeline};

/// The limit on bytes of read replies per event loop iteration, so that writes and blocked clients are not
/// starved.
const READ_BYTES_PER_ITERATION: usize = 4 << 20;
/// The keys of this many reads are prefetched together before the reads execute.
pub(super) const WARM_READS: usize = 16;

/// How far the execution of a batch of reads got.
enum Executed {
    All,
    /// The iteration's byte limit was reached.
    LimitReached,
    /// The next read depends on whether a key has expired.
    NeedsTime,
}

/// Executes the read at the start of `lines`. Returns the number of bytes after it, and the length of the
/// reply. Returns `None`, without a reply, if the log's time must advance first.
pub(super) fn execute_read(
    keyspace: &Keyspace,
    client: &dyn Client,
    index: u64,
    lines: &[u8],
    now_ms: u64,
    seed: u64,
) -> Option<(usize, usize)> {
    let (db, args, rest) = command_buffer::take(lines);
    let length = write_read_reply(keyspace, client, (db, &args), now_ms, seed)?;
    client.done(index);
    Some((rest.len(), length))
}

/// Writes the reply to a read, and returns its length.
#[inline]
pub(super) fn write_read_reply(
    keyspace: &Keyspace,
    client: &dyn Client,
    (db, args): (usize, &[&[u8]]),
    now_ms: u64,
    seed: u64,
) -> Option<usize> {
    let mut outcome = ReadOutcome::Done;
    let mut read = || {
        client
            .write(&mut |reply| outcome = keyspace.read_as_user(client.user(), db, args, now_ms, seed, reply))
    };
    if client.touches() || has_props(args[0], Props::TOUCHES) {
        read();
    } else {
        keyspace.without_touch(read);
    }
    if outcome == ReadOutcome::Done {
        return Some(accept(client));
    }
    client.postpone();
    None
}

/// Accepts the reply just written and returns its length, or replaces it by an error if there is no memory
/// for it.
#[inline]
fn accept(client: &dyn Client) -> usize {
    let length = client.accept_reply();
    if length.is_none() {
        client.write(&mut |reply| reply.error(&NO_MEMORY_FOR_REPLY));
    }
    length.unwrap_or(0)
}

/// Passes the replies of a script or a transaction to a client, and counts their bytes.
struct ToClient<'a>(&'a dyn Client, usize);

impl Host for ToClient<'_> {
    fn reply(&mut self, _: usize, run: &mut dyn FnMut(&mut Reply<'_>)) {
        self.0.write(&mut |reply| {
            let before = reply.encoded_len();
            run(reply);
            self.1 += reply.encoded_len().saturating_sub(before);
        });
    }
}

impl Inner {
    /// Executes a script or a transaction, and returns the length of its reply. Returns `None`, without a
    /// reply, if it needs the log.
    pub(super) fn execute_element(
        &mut self,
        client: &dyn Client,
        payload: &[u8],
        now_ms: u64,
    ) -> Option<usize> {
        let (keyspace, mut host) = (&self.keyspace, ToClient(client, 0));
        let seed = Random::for_command(now_ms, self.stats.reads, keyspace.index());
        let Some(lines) = keyspace.read_element(&only_element(payload), now_ms, seed, &mut host) else {
            client.discard_reply();
            return None;
        };
        lines.iter().for_each(script_log::report);
        client.done(keyspace.index());
        self.stats.reads += 1;
        Some(host.1)
    }

    /// Executes the reads that are ready, up to the iteration's byte limit. Returns true if more are ready.
    pub(super) fn execute_reads(&mut self) -> bool {
        // An entry with evictions is in flight. Let it go first.
        if self.evictor.is_far_above() && self.reads.yield_to_next_entry(self.keyspace.index()) {
            return false;
        }
        let mut bytes_left = READ_BYTES_PER_ITERATION;

        while let Some((mut chunk, now_ms)) = self.reads.take_ready(self.keyspace.index()) {
            let now_ms = now_ms.min(chunk.latest_ms);
            (self.options.on_milestone)(Milestone::Begin(None));
            let (cores, reads) = (self.options.executor.cores(), self.stats.reads);
            let attempt = cores.as_deref().map(|cores| self.read_cost.begin(cores, None));
            let executed = self.execute(
                &mut chunk,
                now_ms,
                &mut bytes_left,
                attempt.as_ref().and_then(Attempt::workers),
            );
            if let Some(attempt) = &attempt {
                self.read_cost.end(attempt, self.stats.reads - reads);
                self.stats.parallel += attempt.parallel_commands();
            }
            match executed {
                Executed::All => {
                    self.reads.done(&chunk);
                    if chunk.commands > 0 {
                        self.latencies.1.record_many(chunk.since.elapsed().as_nanos() as u64, chunk.commands);
                    }
                    if bytes_left == 0 {
                        return self.reads.has_ready(self.keyspace.index());
                    }
                }
                Executed::LimitReached => {
                    self.reads.resume_later(chunk, now_ms);
                    return true;
                }
                Executed::NeedsTime => {
                    // A key may have expired by the clock, but not yet by the log's time. Advance that first
                    // (R2).
                    self.outbox.tick();
                    let applied = self.keyspace.index();
                    // Cap the time, or each retry could find another expired key or member, for ever.
                    chunk.latest_ms = now_ms;
                    self.reads.retry_after(chunk, applied);
                    return false;
                }
            }
        }
        false
    }

    /// Executes the first reads of a batch in parallel, and returns their replies in order. There is at least
    /// one element.
    fn read_ahead(
        &self,
        chunk: &ReadBatch,
        now_ms: u64,
        workers: &dyn Workers,
    ) -> VecDeque<Option<RecordedReply>> {
        let (mut lines, keyspace) = (&chunk.lines[chunk.done..], &self.keyspace);
        let reads = chunk.items.iter().take(RUN_MAX).zip(self.stats.reads..).map_while(|(item, number)| {
            let Read::Command(client) = item else { return None };
            let (db, args, rest) = command_buffer::take(lines);
            lines = rest;
            // NO-TOUCH is a flag of the executing thread (R126).
            let format =
                client.reply_format().filter(|_| client.touches() && !keyspace.cannot_serve_read(&args))?;
            let (user, seed) = (client.user(), Random::for_command(now_ms, number, keyspace.index()));
            Some(ParallelRead { user, db, args: args.into_iter().collect(), seed, format })
        });
        let reads: Vec<_> = reads.collect();
        if reads.len() < workers.run_min() {
            return (0..reads.len().max(1)).map(|_| None).collect();
        }
        let replies = keyspace.read_parallel(&reads, now_ms, workers);
        (self.options.on_milestone)(Milestone::Resumed);
        replies.into()
    }

    fn execute(
        &mut self,
        chunk: &mut ReadBatch,
        now_ms: u64,
        bytes_left: &mut usize,
        workers: Option<&dyn Workers>,
    ) -> Executed {
        let mut ahead = VecDeque::new();
        let index = self.keyspace.index();
        let (mut warmed, is_divided) = (0, self.keyspace.is_divided());
        loop {
            if let Some(workers) = workers.filter(|_| ahead.is_empty()) {
                ahead = self.read_ahead(chunk, now_ms, workers);
            }
            let Some(item) = chunk.items.pop_front() else { return Executed::All };
            let recorded = ahead.pop_front().flatten();
            match item {
                Read::Local(_, f) => f(&self.keyspace, index),
                Read::Element(client, _)
                    if self.forwarded_replies.0 == chunk.request
                        && let Some(forwarded) = self.forwarded_replies.1.pop_front() =>
                {
                    client.write(&mut |reply| forwarded.play(reply));
                    accept(&*client);
                    client.done(index);
                    self.stats.reads += 1;
                }
                Read::Element(client, payload) => match self.execute_element(&*client, &payload, now_ms) {
                    Some(length) => {
                        *bytes_left = bytes_left.saturating_sub(length);
                        if *bytes_left == 0 && !chunk.items.is_empty() {
                            return Executed::LimitReached;
                        }
                    }
                    None => {
                        chunk.items.push_front(Read::Element(client, payload));
                        self.reroute_reads(chunk);
                    }
                },
                Read::Elsewhere(count, f) => {
                    self.stats.reads += count;
                    f(now_ms);
                }
                Read::Command(client)
                    if self.forwarded_replies.0 == chunk.request
                        && let Some(forwarded) = self.forwarded_replies.1.pop_front() =>
                {
                    client.write(&mut |reply| forwarded.play(reply));
                    accept(&*client);
                    client.done(index);
                    chunk.done = chunk.lines.len() - command_buffer::take(&chunk.lines[chunk.done..]).2.len();
                    self.stats.reads += 1;
                }
                Read::Command(_)
                    if is_divided
                        && self
                            .keyspace
                            .cannot_serve_read(&command_buffer::take(&chunk.lines[chunk.done..]).1) =>
                {
                    chunk.items.push_front(item);
                    self.reroute_reads(chunk);
                }
                Read::Command(client) => {
                    if warmed == 0 {
                        warmed = WARM_READS;
                        self.keyspace.prefetch(
                            command_buffer::first_keys(&chunk.lines[chunk.done..]).take(WARM_READS),
                        );
                    }
                    warmed -= 1;
                    let lines = &chunk.lines[chunk.done..];
                    // A different seed for each read, even within one millisecond.
                    let seed = Random::for_command(now_ms, self.stats.reads, index);
                    let answered = match recorded {
                        None => execute_read(&self.keyspace, &*client, index, lines, now_ms, seed),
                        Some(recorded) => {
                            client.write(&mut |reply| recorded.replay(reply));
                            let length = accept(&*client);
                            client.done(index);
                            Some((command_buffer::take(lines).2.len(), length))
                        }
                    };
                    let Some((rest, length)) = answered else {
                        chunk.items.push_front(Read::Command(client));
                        return Executed::NeedsTime;
                    };
                    chunk.done = chunk.lines.len() - rest;
                    self.stats.reads += 1;
                    *bytes_left = bytes_left.saturating_sub(length);
                    if *bytes_left == 0
                        && !chunk.items.is_empty()
                        && ahead.front().is_none_or(Option::is_none)
                    {
                        return Executed::LimitReached;
                    }
                }
            }
        }
    }

    /// Sends reads through the log if they hit a lock or their keys have moved. There they queue for the lock
    /// (R33) or are rerouted.
    fn reroute_reads(&mut self, chunk: &mut ReadBatch) {
        for run in self.reads.take_rerouted(chunk, |args| self.keyspace.cannot_serve_read(args)).all {
            self.resubmit(run);
        }
    }

    /// Submits a client's pending commands through this shard's log.
    pub(super) fn resubmit(&mut self, run: ParkedPipeline) {
        run.client.route_to_shard(self.identity.shard().number() as usize);
        self.outbox.resubmit(run);
    }

    /// Handles a change of the slot map.
    pub(super) fn on_slot_map_change(&mut self) {
        if self.keyspace.slot_map().is_some() || self.identity.shard().number() != 0 {
            self.outbox.set_sharded();
        }
        for (id, payload) in self.keyspace.exclusive().take_displaced() {
            if self.hosting.records_for(id.node, self.identity.node_id(), &self.membership) {
                self.hosting.displaced(id, self.keyspace.index(), payload);
            } else {
                self.displace(id, payload);
            }
        }
    }

    /// Resubmits a blocked command whose key has moved.
    pub(super) fn displace(&mut self, id: BlockedId, payload: Vec<u8>) {
        if let Some(client) = self.blocked.displace(id, self.keyspace.index()) {
            let mut run = ParkedPipeline::new(client, 0, false);
            run.items.push(ParkedItem::Write(payload, Vec::new(), None));
            self.resubmit(run);
        }
    }

    /// Fails a command that cannot be queued. The error is ordered after the pending writes of its
    /// connection.
    pub(super) fn refuse(&mut self, client: Rc<dyn Client>, failure: Failure) {
        self.stats.overloaded += u64::from(failure == Failure::Overloaded);
        let id = client.id();
        let answer = move |_: &Keyspace, index| {
            client.write_reply(index, &mut |reply| reply.error(&failure.error()));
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
                    client.write_reply(index, &mut |reply| reply.error(&failure.error()));
                }
                Item::Read(client) => {
                    client.write_reply(index, &mut |reply| reply.error(&Failure::NoQuorum.error()));
                }
                Item::Local(_, f) => f(&self.keyspace, index),
                Item::Blocked => unreachable!("nothing of it was applied"),
            }
        }
    }

    pub(super) fn fail_reads(&mut self, chunk: ReadBatch) {
        let index = self.keyspace.index();
        for item in chunk.items {
            match item {
                Read::Command(client) | Read::Element(client, _) => {
                    self.stats.not_applied += 1;
                    client.write_reply(index, &mut |reply| reply.error(&Failure::NoQuorum.error()));
                }
                Read::Local(_, f) => f(&self.keyspace, index),
                Read::Elsewhere(..) => {}
            }
        }
    }

    /// Fails commands that were parked for too long.
    pub(super) fn fail_parked(&mut self, run: ParkedPipeline) {
        let index = self.keyspace.index();
        for item in run.items {
            match item {
                ParkedItem::Write(..) | ParkedItem::Read(_) => {
                    self.stats.not_applied += 1;
                    run.client.write_reply(index, &mut |reply| reply.error(&Failure::Held.error()));
                }
                ParkedItem::Local(f) => f(&self.keyspace, index),
            }
        }
    }
}
