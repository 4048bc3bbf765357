//! Connects the apply of one entry to the clients of this node that wait for it.
//!
//! The items of the gateway's [`Batch`] are in the order of the entry's commands, with the reads and
//! callbacks of the same connections between them. While a command runs, its item is at the front. The next
//! call of [`Host::before`] removes that item, and runs the reads and callbacks up to the next write (R1).

use std::collections::BTreeMap;
use std::rc::Rc;

use quorate_inject::inject;
use quorate_keyspace::batch::Header;
use quorate_keyspace::{BlockedId, Element, Host, Keyspace, Random, Reply, ReplyFormat, TxnId};

use crate::client::Client;
use crate::histogram::Histogram;
use crate::progress::{ApplyProgress, injected, stage};
use crate::replica::replies::{WARM_READS, execute_read};
use crate::replica::{Milestone, Stats};
use crate::trace::TraceParent;
use crate::write::blocked_clients::BlockedClientTable;
use crate::write::command_buffer;
use crate::write::outbox::{Batch, Item, Outbox};
use crate::write::parked::{ParkedItem, ParkedPipeline, payload_of};
use crate::write::transaction::LocalStep;

/// The [`Host`] for apply on this node. If this node is the batch's gateway, it routes replies to the waiting
/// clients, in order.
pub(in crate::replica) struct GatewayHost<'a> {
    outbox: &'a mut Outbox,
    blocked: &'a mut BlockedClientTable,
    header: Header,
    /// Set at the first command, if this node is the gateway and the clients still wait.
    pub(super) batch: Option<Batch>,
    /// Whether the commands have started.
    has_begun: bool,
    /// The bytes of the batch's encoded reads that are executed or parked.
    reads_done: usize,
    /// The index of the entry.
    index: u64,
    /// The total pause that DEBUG SLEEP has requested.
    pub(super) pause_ms: u64,
    /// The stage of the last element that has requested a pause.
    pub(super) pause_stage: Option<u32>,
    writes: u64,
    reads: u64,
    on_milestone: &'a dyn Fn(Milestone),
    /// The client ID of each command so far. Only filled if client tracking needs it.
    pub(in crate::replica) authors: Vec<u64>,
    /// Whether client tracking needs `authors`.
    pub(in crate::replica) names_authors: bool,
    /// The clients' trace contexts, if tracing is enabled.
    pub(super) traces: Option<Vec<TraceParent>>,
    /// The commands of this node's clients that were parked.
    pub(in crate::replica) parked: Vec<ParkedPipeline>,
    /// Each client's position in `parked`. Its later reads and callbacks are parked there too (R40).
    parked_by_client: BTreeMap<u64, usize>,
    /// The shard's count of lock releases before the current command.
    releases: u64,
    progress: &'a ApplyProgress,
    /// With an injected bug: the position of the element that ends the process.
    pub(super) fatal_element: Option<usize>,
}

impl<'a> GatewayHost<'a> {
    pub(in crate::replica) fn new(
        outbox: &'a mut Outbox,
        blocked: &'a mut BlockedClientTable,
        header: Header,
        index: u64,
        on_milestone: &'a dyn Fn(Milestone),
        progress: &'a ApplyProgress,
    ) -> Self {
        Self {
            outbox,
            blocked,
            header,
            batch: None,
            has_begun: false,
            reads_done: 0,
            index,
            pause_ms: 0,
            pause_stage: None,
            writes: 0,
            reads: 0,
            on_milestone,
            authors: Vec::new(),
            names_authors: false,
            traces: None,
            parked: Vec::new(),
            parked_by_client: BTreeMap::new(),
            releases: 0,
            progress,
            fatal_element: None,
        }
    }

    /// Takes the batch from the outbox, before the first command.
    fn begin(&mut self) {
        if !std::mem::replace(&mut self.has_begun, true) {
            (self.on_milestone)(Milestone::Reclaimed);
            self.batch = self.outbox.take_applied(&self.header);
        }
    }

    /// Removes the item of the command that has just run, and lets its client send the reply.
    #[inline]
    fn complete_command(&mut self) {
        let Some(batch) = &mut self.batch else { return };
        let Some(item) = batch.items.pop_front() else { return };
        debug_assert!(
            matches!(item, Item::Write(..) | Item::Blocked),
            "the reads and callbacks before a command have run before it"
        );

        self.writes += 1;
        if let Item::Write(client, _) = item {
            if let Some(traces) = &mut self.traces {
                traces.extend(client.trace());
            }
            client.done(self.index);
        }
    }

    /// Parks the current command, which did not run. `n` is its position in the entry.
    fn park(&mut self, n: usize, element: &Element<'_>, is_rerouted: bool) {
        let Some(batch) = &mut self.batch else { return };
        let item = batch.items.front_mut();
        let Some(Item::Write(client, locals)) = item.map(|item| std::mem::replace(item, Item::Blocked))
        else {
            return;
        };
        let since = batch.waits_since(client.id(), element.follows());
        client.postpone();

        let continues_last_run =
            element.follows() && self.parked.last().is_some_and(|run| Rc::ptr_eq(&run.client, &client));
        if !continues_last_run {
            if client.id() != 0 {
                self.parked_by_client.insert(client.id(), self.parked.len());
            }
            let mut run = ParkedPipeline::new(client, self.releases, is_rerouted);
            run.since = since;
            self.parked.push(run);
        }

        let announcement = batch.announcements.remove(&n);
        let run = self.parked.last_mut().expect("just made");
        run.items.push(ParkedItem::Write(payload_of(element), locals, announcement));
    }

    /// Executes the reads and callbacks before the next write. Those of a client with a parked command are
    /// parked behind it instead (R40).
    fn run_until_write(&mut self, keyspace: &Keyspace) {
        let Some(batch) = &mut self.batch else { return };
        let place_of = |client: u64| {
            inject!(ParkedWithOtherClient => return self.parked_by_client.values().copied().max());
            self.parked_by_client.get(&client).copied()
        };

        while let Some(item) =
            batch.items.pop_front_if(|item| matches!(item, Item::Read(_) | Item::Local(..)))
        {
            match item {
                Item::Write(..) | Item::Blocked => unreachable!("they stay in the batch"),
                Item::Local(client, callback) if let Some(place) = place_of(client) => {
                    self.parked[place].items.push(ParkedItem::Local(callback))
                }
                Item::Read(client) if let Some(place) = place_of(client.id()) => {
                    let lines = &batch.reads[self.reads_done..];
                    let (_, _, rest) = command_buffer::take(lines);
                    let line = &lines[..lines.len() - rest.len()];
                    self.reads_done += line.len();
                    self.parked[place].items.push(ParkedItem::Read(line.to_vec()));
                }
                Item::Local(_, callback) => callback(keyspace, self.index),
                Item::Read(client) => {
                    self.progress.enter(stage::READ);
                    let lines = &batch.reads[self.reads_done..];
                    if self.reads.is_multiple_of(WARM_READS as u64) {
                        keyspace.prefetch(command_buffer::first_keys(lines).take(WARM_READS));
                    }

                    self.reads += 1;
                    let seed = Random::for_command(self.header.seed, u64::MAX, self.reads);
                    let read = execute_read(keyspace, &*client, self.index, lines, keyspace.time_ms(), seed)
                        .expect("the time of the entry is the time of the read");
                    self.reads_done = batch.reads.len() - read.bytes_after;
                }
            }
        }
    }

    /// The client of the current command, and the steps of it that only this node executes.
    fn front(&mut self) -> Option<(&Rc<dyn Client>, &mut Vec<LocalStep>)> {
        match self.batch.as_mut()?.items.front_mut()? {
            Item::Write(client, locals) => Some((client, locals)),
            _ => None,
        }
    }

    /// Records the command counts and the write latency.
    pub(in crate::replica) fn count(&self, stats: &mut Stats, write_latency: &mut Histogram) {
        if let Some(batch) = &self.batch
            && self.writes > 0
        {
            write_latency.record_many(batch.age().as_nanos() as u64, self.writes);
        }
        stats.writes += self.writes;
        stats.reads += self.reads;
    }

    /// Checks that the entry has left no client without a reply.
    pub(super) fn finish(&self) {
        let left = self.batch.as_ref().map_or(0, |batch| batch.items.len());
        assert_eq!(left, 0, "a batch has one waiting client per command");
        debug_assert!(
            self.batch.as_ref().is_none_or(|batch| self.reads_done == batch.reads.len()),
            "each read of the batch was executed or parked"
        );
    }
}

impl Host for GatewayHost<'_> {
    fn before(&mut self, n: usize, keyspace: &Keyspace) {
        if n == 0 {
            self.begin();
        } else {
            self.complete_command();
        }
        self.run_until_write(keyspace);

        self.releases = keyspace.lock_releases();
        if self.names_authors {
            let author = self.front().map_or(0, |(client, _)| client.id());
            self.authors.push(author);
        }

        self.progress.enter(n as u32 + 1);
        if quorate_inject::BY_ENVIRONMENT && self.fatal_element == Some(n) {
            injected::crash();
        }
    }

    fn blocked(&mut self, _n: usize, waiter: BlockedId, timeout_ms: u64) {
        let item = self.batch.as_mut().and_then(|batch| batch.items.front_mut());
        let client = match item.map(|item| std::mem::replace(item, Item::Blocked)) {
            Some(Item::Write(client, _)) => {
                client.postpone();
                Some(client)
            }
            _ => None,
        };

        // If there is no client, it has already received UNKNOWN.
        if self.outbox.is_of_this_start(waiter) {
            self.blocked.block(waiter, client, timeout_ms);
        }
    }

    fn lock_conflict(&mut self, n: usize, element: &Element<'_>) {
        self.park(n, element, false);
    }

    fn rerouted(&mut self, n: usize, element: &Element<'_>) {
        self.park(n, element, true);
    }

    fn reply_to_blocked(&mut self, waiter: BlockedId, run: &mut dyn FnMut(&mut Reply<'_>) -> bool) {
        self.blocked.serve(waiter, self.index, run);
    }

    fn reply_to_prepared(&mut self, tid: TxnId, run: &mut dyn FnMut(&mut Reply<'_>)) {
        self.outbox.prepared.reply(tid, self.index, run);
    }

    fn fetch_needed(&mut self, waiter: BlockedId) {
        self.blocked.mark_ready(waiter);
    }

    fn reply(&mut self, _n: usize, run: &mut dyn FnMut(&mut Reply<'_>)) {
        match self.front() {
            Some((client, _)) => client.write(run),
            None => run(&mut Reply::discard()),
        }
    }

    fn local(&mut self, _n: usize, number: u64) {
        if let Some((client, locals)) = self.front()
            && let Some(local) = locals.get_mut(number as usize)
        {
            client.write(local);
        }
    }

    fn begin_parallel(&mut self, n: usize, count: usize) -> Option<Vec<Option<ReplyFormat>>> {
        self.begin();
        self.progress.enter(stage::PARALLEL);
        let Some(batch) = &self.batch else { return Some(vec![None; count]) };

        // The item of the previous command is removed only before the next one.
        let items = batch.items.iter().skip(usize::from(n > 0));
        let formats = items.filter_map(|item| match item {
            Item::Write(client, _) => Some(client.reply_format().map(Some)),
            _ => None,
        });
        formats.take(count).collect()
    }

    fn end_parallel(&mut self) {
        (self.on_milestone)(Milestone::Resumed);
    }

    fn debug_sleep(&mut self, ms: u64) {
        self.pause_ms += ms;
        self.pause_stage = Some(self.progress.stage());
    }
}
