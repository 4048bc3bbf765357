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
use super::non_hosting::recorded_replies::RecordedReply as ForwardedReply;
use super::parallel::Attempt;
use super::{Inner, Milestone};
use crate::client::Client;
use crate::read::read_index::{Read, ReadBatch};
use crate::write::command_buffer;
use crate::write::failure::Failure;
use crate::write::outbox::{Batch, Item};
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

/// A read that has its reply.
pub(super) struct ExecutedRead {
    /// The bytes of encoded reads that follow it.
    pub(super) bytes_after: usize,
    reply_bytes: usize,
}

/// On a non-hosting node: the leader's replies to a batch of reads that are not delivered yet.
#[derive(Default)]
pub(super) struct ForwardedReplies {
    /// The ID of the request that they belong to.
    pub(super) request: u64,
    pub(super) replies: VecDeque<ForwardedReply>,
}

impl ForwardedReplies {
    /// Takes the reply to the next read of `batch`, if the leader has executed that read.
    #[inline]
    fn take_for(&mut self, batch: &ReadBatch) -> Option<ForwardedReply> {
        if self.request == batch.request { self.replies.pop_front() } else { None }
    }
}

/// Executes the read at the start of `lines`. Returns `None`, without a reply, if the log's time must advance
/// first.
pub(super) fn execute_read(
    keyspace: &Keyspace,
    client: &dyn Client,
    index: u64,
    lines: &[u8],
    now_ms: u64,
    seed: u64,
) -> Option<ExecutedRead> {
    let (db, args, rest) = command_buffer::take(lines);
    let reply_bytes = write_read_reply(keyspace, client, (db, &args), now_ms, seed)?;
    client.done(index);
    Some(ExecutedRead { bytes_after: rest.len(), reply_bytes })
}

/// Delivers the reply that a worker thread has recorded for the read at the start of `lines`.
fn deliver_recorded(client: &dyn Client, index: u64, lines: &[u8], recorded: &RecordedReply) -> ExecutedRead {
    client.write(&mut |reply| recorded.replay(reply));
    let reply_bytes = accept(client);
    client.done(index);

    let (_, _, rest) = command_buffer::take(lines);
    ExecutedRead { bytes_after: rest.len(), reply_bytes }
}

/// Delivers a reply that the leader has produced for this non-hosting node.
fn deliver_forwarded(client: &dyn Client, index: u64, forwarded: &ForwardedReply) {
    client.write(&mut |reply| forwarded.play(reply));
    accept(client);
    client.done(index);
}

/// Writes the reply to a read, and returns its length. Returns `None`, without a reply, if the log's time
/// must advance first.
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
struct ToClient<'a> {
    client: &'a dyn Client,
    reply_bytes: usize,
}

impl Host for ToClient<'_> {
    fn reply(&mut self, _: usize, run: &mut dyn FnMut(&mut Reply<'_>)) {
        self.client.write(&mut |reply| {
            let before = reply.encoded_len();
            run(reply);
            self.reply_bytes += reply.encoded_len().saturating_sub(before);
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
        let keyspace = &self.keyspace;
        let mut host = ToClient { client, reply_bytes: 0 };
        let seed = Random::for_command(now_ms, self.stats.reads, keyspace.index());
        let Some(lines) = keyspace.read_element(&only_element(payload), now_ms, seed, &mut host) else {
            client.discard_reply();
            return None;
        };

        lines.iter().for_each(script_log::report);
        client.done(keyspace.index());
        self.stats.reads += 1;
        Some(host.reply_bytes)
    }

    /// Executes the reads that are ready, up to the iteration's byte limit. Returns true if more are ready.
    pub(super) fn execute_reads(&mut self) -> bool {
        // An entry with evictions is in flight. Let it go first.
        if self.evictor.is_far_above() && self.reads.yield_to_next_entry(self.keyspace.index()) {
            return false;
        }

        let mut bytes_left = READ_BYTES_PER_ITERATION;
        while let Some((mut batch, leader_ms)) = self.reads.take_ready(self.keyspace.index()) {
            let now_ms = leader_ms.min(batch.latest_ms);
            match self.execute_measured(&mut batch, now_ms, &mut bytes_left) {
                Executed::All => {
                    self.complete_reads(&batch);
                    if bytes_left == 0 {
                        return self.reads.has_ready(self.keyspace.index());
                    }
                }
                Executed::LimitReached => {
                    self.reads.resume_later(batch, now_ms);
                    return true;
                }
                Executed::NeedsTime => {
                    // A key may have expired by the clock, but not yet by the log's time. Advance that first
                    // (R2).
                    self.outbox.tick();

                    // Cap the time, or each retry could find another expired key or member, for ever.
                    batch.latest_ms = now_ms;
                    self.reads.retry_after(batch, self.keyspace.index());
                    return false;
                }
            }
        }
        false
    }

    /// Executes a batch of reads, on several cores if the cost of recent reads justifies that.
    fn execute_measured(&mut self, batch: &mut ReadBatch, now_ms: u64, bytes_left: &mut usize) -> Executed {
        (self.options.on_milestone)(Milestone::Begin(None));
        let cores = self.options.executor.cores();
        let reads_before = self.stats.reads;
        let attempt = cores.as_deref().map(|cores| self.read_cost.begin(cores, None));

        let executed = self.execute(batch, now_ms, bytes_left, attempt.as_ref().and_then(Attempt::workers));

        if let Some(attempt) = &attempt {
            self.read_cost.end(attempt, self.stats.reads - reads_before);
            self.stats.parallel += attempt.parallel_commands();
        }
        executed
    }

    /// Records the freshness and the latency of a batch whose reads all have their replies.
    fn complete_reads(&mut self, batch: &ReadBatch) {
        debug_assert!(batch.pending_lines().is_empty(), "each encoded read was executed or rerouted");
        self.reads.done(batch);
        if batch.commands > 0 {
            self.latencies.reads.record_many(batch.since.elapsed().as_nanos() as u64, batch.commands);
        }
    }

    /// Executes the first reads of a batch in parallel, and returns their replies in order. `None` stands for
    /// a read that the caller must execute. There is at least one element.
    fn read_ahead(
        &self,
        batch: &ReadBatch,
        now_ms: u64,
        workers: &dyn Workers,
    ) -> VecDeque<Option<RecordedReply>> {
        let keyspace = &self.keyspace;
        let mut lines = batch.pending_lines();
        let mut reads = Vec::new();
        for (item, number) in batch.items.iter().take(RUN_MAX).zip(self.stats.reads..) {
            let Read::Command(client) = item else { break };
            let (db, args, rest) = command_buffer::take(lines);
            lines = rest;

            let Some(format) = client.reply_format() else { break };
            // NO-TOUCH is a flag of the executing thread (R126).
            if !client.touches() || keyspace.cannot_serve_read(&args) {
                break;
            }
            let seed = Random::for_command(now_ms, number, keyspace.index());
            reads.push(ParallelRead {
                user: client.user(),
                db,
                args: args.into_iter().collect(),
                seed,
                format,
            });
        }
        if reads.len() < workers.run_min() {
            return (0..reads.len().max(1)).map(|_| None).collect();
        }

        let replies = keyspace.read_parallel(&reads, now_ms, workers);
        (self.options.on_milestone)(Milestone::Resumed);
        replies.into()
    }

    /// Executes the items of a batch in order, and subtracts their replies from `bytes_left`. The items that
    /// it does not reach stay in the batch.
    fn execute(
        &mut self,
        batch: &mut ReadBatch,
        now_ms: u64,
        bytes_left: &mut usize,
        workers: Option<&dyn Workers>,
    ) -> Executed {
        let index = self.keyspace.index();
        let is_divided = self.keyspace.is_divided();
        // What `read_ahead` has returned for the next items.
        let mut ahead = VecDeque::new();
        // The number of next reads whose keys are prefetched.
        let mut warmed = 0;

        loop {
            if let Some(workers) = workers
                && ahead.is_empty()
            {
                ahead = self.read_ahead(batch, now_ms, workers);
            }
            let Some(item) = batch.items.pop_front() else { return Executed::All };
            let recorded = ahead.pop_front().flatten();
            debug_assert!(
                recorded.is_none() || matches!(item, Read::Command(_)),
                "a reply from a worker thread belongs to a command"
            );

            match item {
                Read::Local(_, callback) => callback(&self.keyspace, index),
                Read::Elsewhere(count, on_read_index) => {
                    self.stats.reads += count;
                    on_read_index(now_ms);
                }

                Read::Element(client, _) if let Some(forwarded) = self.forwarded_replies.take_for(batch) => {
                    deliver_forwarded(&*client, index, &forwarded);
                    self.stats.reads += 1;
                }
                Read::Element(client, payload) => {
                    let Some(reply_bytes) = self.execute_element(&*client, &payload, now_ms) else {
                        batch.items.push_front(Read::Element(client, payload));
                        self.reroute_reads(batch);
                        continue;
                    };

                    *bytes_left = bytes_left.saturating_sub(reply_bytes);
                    if *bytes_left == 0 && !batch.items.is_empty() {
                        return Executed::LimitReached;
                    }
                }

                Read::Command(client) if let Some(forwarded) = self.forwarded_replies.take_for(batch) => {
                    deliver_forwarded(&*client, index, &forwarded);
                    let (_, _, rest) = command_buffer::take(&batch.lines[batch.done..]);
                    batch.done = batch.lines.len() - rest.len();
                    self.stats.reads += 1;
                }
                Read::Command(_) if is_divided && self.next_read_needs_log(batch) => {
                    batch.items.push_front(item);
                    self.reroute_reads(batch);
                }
                Read::Command(client) => {
                    let lines = batch.pending_lines();
                    if warmed == 0 {
                        warmed = WARM_READS;
                        self.keyspace.prefetch(command_buffer::first_keys(lines).take(WARM_READS));
                    }
                    warmed -= 1;

                    // A different seed for each read, even within one millisecond.
                    let seed = Random::for_command(now_ms, self.stats.reads, index);
                    let read = match recorded {
                        None => execute_read(&self.keyspace, &*client, index, lines, now_ms, seed),
                        Some(recorded) => Some(deliver_recorded(&*client, index, lines, &recorded)),
                    };
                    let Some(read) = read else {
                        batch.items.push_front(Read::Command(client));
                        return Executed::NeedsTime;
                    };
                    batch.done = batch.lines.len() - read.bytes_after;
                    self.stats.reads += 1;

                    *bytes_left = bytes_left.saturating_sub(read.reply_bytes);
                    // A reply that a worker thread has produced would be dropped, so it is delivered first.
                    if *bytes_left == 0 && !batch.items.is_empty() && !matches!(ahead.front(), Some(Some(_)))
                    {
                        return Executed::LimitReached;
                    }
                }
            }
        }
    }

    /// Whether the next encoded read of `batch` hits a lock, or has keys that have moved.
    fn next_read_needs_log(&self, batch: &ReadBatch) -> bool {
        let (_, args, _) = command_buffer::take(batch.pending_lines());
        self.keyspace.cannot_serve_read(&args)
    }

    /// Sends reads through the log if they hit a lock or their keys have moved. There they queue for the lock
    /// (R33) or are rerouted.
    fn reroute_reads(&mut self, batch: &mut ReadBatch) {
        let pipelines = self.reads.take_rerouted(batch, |args| self.keyspace.cannot_serve_read(args));
        for run in pipelines.all {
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
        let has_several_logs = self.keyspace.slot_map().is_some() || self.identity.shard().number() != 0;
        if has_several_logs {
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

    /// Replies to all clients of a batch that has left the outbox without being applied here.
    pub(super) fn fail_batch(&mut self, batch: Batch, failure: Failure) {
        debug_assert!(
            batch.wire.is_some() || failure != Failure::Unknown,
            "a batch that was never sent is certainly not applied (R14)"
        );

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
                // A read has no effect, so a retry is safe whatever became of the writes around it.
                Item::Read(client) => {
                    client.write_reply(index, &mut |reply| reply.error(&Failure::NoQuorum.error()));
                }
                Item::Local(_, callback) => callback(&self.keyspace, index),
                Item::Blocked => unreachable!("nothing of it was applied"),
            }
        }
    }

    /// Fails reads that have waited too long for a read index, or for its apply.
    pub(super) fn fail_reads(&mut self, batch: ReadBatch) {
        let index = self.keyspace.index();
        for item in batch.items {
            match item {
                Read::Command(client) | Read::Element(client, _) => {
                    self.stats.not_applied += 1;
                    client.write_reply(index, &mut |reply| reply.error(&Failure::NoQuorum.error()));
                }
                Read::Local(_, callback) => callback(&self.keyspace, index),
                // Dropping the callback reports the failure.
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
                ParkedItem::Local(callback) => callback(&self.keyspace, index),
            }
        }
    }
}
