//! Applies committed entries to the keyspace, and replies to this node's clients that wait for them.
//!
//! - `reports`: delivers the reports of jobs.
//! - `script_log`: writes the output of `redis.log`.

pub(crate) mod reports;
pub(crate) mod script_log;

use std::collections::{BTreeMap, VecDeque};
use std::io;
use std::rc::Rc;
use std::time::Duration;

use bytes::Bytes;
use quorate_env::{Instant, clock};
use quorate_inject::{Bug, is_injected};
use quorate_keyspace::batch::{self, BatchError, Header};
use quorate_keyspace::{BlockedId, Element, Host, Keyspace, Outcome, Random, Reply, ReplyFormat, TxnId};

use super::non_hosting::RecordingHost;
use super::parallel::Attempt;
use super::replies::{WARM_READS, execute_read};
use super::{EntryId, Inner, Milestone, Options};
use crate::client::Client;
use crate::codec::unsupported_version::other_version;
use crate::identity::start_records;
use crate::progress::{ApplyProgress, RunningEntry, injected, stage};
use crate::raft::state_machine::{CommittedEntry, CommittedPayload};
use crate::trace::{BatchTrace, TraceParent};
use crate::write::blocked_clients::BlockedClientTable;
use crate::write::command_buffer;
use crate::write::outbox::{Batch, Item, Outbox};
use crate::write::parked::{ParkedItem, ParkedPipeline, Rerouted, payload_of};

/// Parses the header of a batch. A damaged header yields the default, because apply handles damage
/// identically on every replica.
///
/// # Errors
/// If the entry needs a newer version. The node stops before the entry, and a newer binary can resume there.
pub(super) fn header_of(index: u64, bytes: &[u8], newest: u16) -> io::Result<Header> {
    let (format, level) = match batch::parse_header(bytes) {
        Ok(header) if header.semantics <= newest => return Ok(header),
        Ok(header) => (batch::FORMAT, header.semantics),
        Err(BatchError::Unsupported { format, semantics }) => (format, semantics),
        Err(BatchError::Damaged) => return Ok(Header::default()),
    };
    let needed =
        if format == batch::FORMAT { format!("cluster version {level}") } else { format!("format {format}") };
    Err(other_version(format!(
        "entry {index} of the log needs {needed}, but this release supports cluster versions up to {newest}"
    )))
}

/// Calls the users callback if the users have changed.
pub(super) fn report_user_changes(options: &Options, keyspace: &Keyspace, seen: &mut Option<u64>) {
    let users = Some(keyspace.users_changes());
    if users != *seen {
        *seen = users;
        (options.on_users)(keyspace.users());
    }
}

/// The [`Host`] for apply on this node. If this node is the batch's gateway, it routes replies to the waiting
/// clients, in order.
pub(super) struct GatewayHost<'a> {
    outbox: &'a mut Outbox,
    blocked: &'a mut BlockedClientTable,
    header: Header,
    /// Set at the first command, if this node is the gateway and the clients still wait.
    batch: Option<Batch>,
    /// Whether the commands have started.
    has_begun: bool,
    reads_done: usize,
    index: u64,
    pause_ms: u64,
    /// The stage of the last element that has requested a pause.
    pause_stage: Option<u32>,
    writes: u64,
    reads: u64,
    pub(super) on_milestone: &'a dyn Fn(Milestone),
    /// The client ID of each command so far. Only filled if client tracking needs it.
    pub(super) authors: Vec<u64>,
    pub(super) names_authors: bool,
    /// The clients' trace contexts, if tracing is enabled.
    traces: Option<Vec<TraceParent>>,
    /// The commands of this node's clients that were parked.
    pub(super) parked: Vec<ParkedPipeline>,
    /// Each client's position in that list. Its later commands are parked there too.
    parked_by_client: BTreeMap<u64, usize>,
    pub(super) releases: u64,
    progress: &'a ApplyProgress,
    /// With an injected bug: the position of the element that ends the process.
    fatal_element: Option<usize>,
}

impl<'a> GatewayHost<'a> {
    pub(super) fn new(
        outbox: &'a mut Outbox,
        waiting: &'a mut BlockedClientTable,
        header: Header,
        index: u64,
        on_milestone: &'a dyn Fn(Milestone),
        progress: &'a ApplyProgress,
    ) -> Self {
        Self {
            outbox,
            blocked: waiting,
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

    /// Parks the current command, which did not run.
    fn park(&mut self, n: usize, element: &Element<'_>, is_rerouted: bool) {
        let Some(batch) = &mut self.batch else { return };
        let item = batch.items.front_mut();
        let Some(Item::Write(client, locals)) = item.map(|item| std::mem::replace(item, Item::Blocked))
        else {
            return;
        };
        let since = batch.waits_since(client.id(), element.follows());
        client.postpone();
        let is_new =
            !self.parked.last().is_some_and(|run| element.follows() && Rc::ptr_eq(&run.client, &client));
        if is_new {
            if client.id() != 0 {
                self.parked_by_client.insert(client.id(), self.parked.len());
            }
            let mut run = ParkedPipeline::new(client, self.releases, is_rerouted);
            run.since = since;
            self.parked.push(run);
        }
        let run = self.parked.last_mut().expect("just made");
        run.items.push(ParkedItem::Write(payload_of(element), locals, batch.announcements.remove(&n)));
    }

    /// Executes the reads and callbacks before the next write.
    fn run_until_write(&mut self, keyspace: &Keyspace) {
        let Some(batch) = &mut self.batch else { return };
        let place_of = |client: u64| match is_injected(Bug::ParkedWithOtherClient) {
            false => self.parked_by_client.get(&client).copied(),
            true => self.parked_by_client.values().copied().max(),
        };
        while let Some(item) =
            batch.items.pop_front_if(|item| matches!(item, Item::Read(_) | Item::Local(..)))
        {
            match item {
                Item::Write(..) | Item::Blocked => unreachable!("they stay in the batch"),
                Item::Local(client, f) if let Some(place) = place_of(client) => {
                    self.parked[place].items.push(ParkedItem::Local(f))
                }
                Item::Read(client) if let Some(place) = place_of(client.id()) => {
                    let lines = &batch.reads[self.reads_done..];
                    let (_, _, rest) = command_buffer::take(lines);
                    let line = &lines[..lines.len() - rest.len()];
                    self.reads_done += line.len();
                    self.parked[place].items.push(ParkedItem::Read(line.to_vec()));
                }
                Item::Local(_, f) => f(keyspace, self.index),
                Item::Read(client) => {
                    self.progress.enter(stage::READ);
                    if self.reads.is_multiple_of(WARM_READS as u64) {
                        keyspace.prefetch(
                            command_buffer::first_keys(&batch.reads[self.reads_done..]).take(WARM_READS),
                        );
                    }
                    self.reads += 1;
                    let seed = Random::for_command(self.header.seed, u64::MAX, self.reads);
                    let lines = &batch.reads[self.reads_done..];
                    let rest = execute_read(keyspace, &*client, self.index, lines, keyspace.time_ms(), seed);
                    let (rest, _) = rest.expect("the time of the entry is the time of the read");
                    self.reads_done = batch.reads.len() - rest;
                }
            }
        }
    }

    /// The client of the current command.
    fn front(&mut self) -> Option<(&Rc<dyn Client>, &mut Vec<crate::write::outbox::LocalStep>)> {
        match self.batch.as_mut()?.items.front_mut()? {
            Item::Write(client, locals) => Some((client, locals)),
            _ => None,
        }
    }

    /// Records the command counts and the write latency.
    pub(super) fn count(&self, stats: &mut super::Stats, took: &mut crate::histogram::Histogram) {
        if let Some(batch) = self.batch.as_ref().filter(|_| self.writes > 0) {
            took.record_many(batch.age().as_nanos() as u64, self.writes);
        }
        stats.writes += self.writes;
        stats.reads += self.reads;
    }

    fn finish(&mut self, _keyspace: &Keyspace) {
        let left = self.batch.as_ref().map_or(0, |b| b.items.len());
        assert_eq!(left, 0, "a batch has one waiting client per command");
    }
}

impl Host for GatewayHost<'_> {
    fn before(&mut self, n: usize, keyspace: &Keyspace) {
        if n == 0 {
            self.begin();
        } else if let Some(batch) = &mut self.batch
            && let Some(item) = batch.items.pop_front()
        {
            self.writes += 1;
            if let Item::Write(client, _) = item {
                if let Some(traces) = &mut self.traces {
                    traces.extend(client.trace());
                }
                client.done(self.index);
            }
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
        let formats = batch.items.iter().skip(usize::from(n > 0)).filter_map(|item| match item {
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

/// The work that remains after an entry is applied. It may access other shards.
pub(super) struct AfterApply {
    pause: Duration,
    parked: Vec<ParkedPipeline>,
}

impl Inner {
    /// Applies entries until one requests a pause (DEBUG SLEEP) that the caller must wait out.
    pub(super) fn apply_all(&mut self, entries: &mut VecDeque<CommittedEntry>) -> io::Result<Duration> {
        if is_injected(Bug::ReplyBeforeApply) {
            self.reply_before_apply(entries);
        }
        while let Some(entry) = entries.pop_front() {
            let after_apply = self.apply(entry)?;
            let left = self.finish_entry(after_apply)?;
            if left > Duration::ZERO {
                return Ok(left);
            }
        }
        Ok(Duration::ZERO)
    }

    /// An injected bug: resubmits the blocked commands of this node's clients.
    pub(super) fn register_again(&mut self) {
        let (ids, client) = self.blocked.again();
        for (db, args) in ids.into_iter().filter_map(|id| self.keyspace.blocked_command(id)) {
            let _refused = self.outbox.write(client.clone(), db, &args);
        }
    }

    /// An injected bug: replies to this node's clients before their entries are applied.
    fn reply_before_apply(&mut self, entries: &VecDeque<CommittedEntry>) {
        for entry in entries {
            let CommittedPayload::Batch(bytes) = &entry.payload else { continue };
            let header = batch::parse_header(bytes).unwrap_or_default();
            for item in self.outbox.take_applied(&header).into_iter().flat_map(|batch| batch.items) {
                match item {
                    Item::Write(client, _) | Item::Read(client) => {
                        client.write_reply(entry.index, &mut |reply| reply.ok())
                    }
                    Item::Local(_, f) => f(&self.keyspace, entry.index),
                    Item::Blocked => unreachable!("nothing of it was applied"),
                }
            }
        }
    }

    /// Applies one entry and replies to this node's clients in it.
    pub(super) fn apply(&mut self, entry: CommittedEntry) -> io::Result<AfterApply> {
        let (index, is_batch) = (entry.index, matches!(entry.payload, CommittedPayload::Batch(_)));
        let began = Instant::now();
        let after = self.apply_untimed(entry)?;

        let time = began.elapsed() + after.pause;
        self.growth.add_work(time, if is_batch { self.keyspace.entry_built_bytes() } else { 0 });
        if self.replay.as_mut().is_some_and(|replay| !replay.applied(index, time)) {
            self.replay = None;
        }
        Ok(after)
    }

    fn apply_untimed(&mut self, entry: CommittedEntry) -> io::Result<AfterApply> {
        self.stats.entries += 1;
        self.applied_term = entry.term;
        let bytes = match entry.payload {
            CommittedPayload::Batch(bytes) => bytes,
            CommittedPayload::Blank => return Ok(self.apply_blank(entry.index, entry.term)),
            CommittedPayload::Membership(membership) => {
                self.membership = membership;
                return Ok(self.apply_blank(entry.index, entry.term));
            }
        };
        self.growth.add(entry.index, bytes.len() as u64);
        let header = header_of(entry.index, &bytes, self.identity.max_level())?;
        if self.is_witness {
            self.keyspace.exclusive().skip_entry((entry.index, entry.term), header.semantics, header.time_ms);
            self.dispatcher.deliver(entry.index);
            return Ok(AfterApply { pause: Duration::ZERO, parked: Vec::new() });
        }
        if header.time_ms < self.started_ms {
            self.time_before_start = self.time_before_start.max(header.time_ms);
        }
        let on_milestone = self.options.on_milestone.clone();
        let id = Some(EntryId { shard: self.shard, index: entry.index });
        on_milestone(Milestone::Begin(id));
        let is_serial = self.begin_progress(entry.index, header.seed, &bytes);
        let mut host = GatewayHost::new(
            &mut self.outbox,
            &mut self.blocked,
            header,
            entry.index,
            &*on_milestone,
            &self.progress,
        );
        let begun = self.options.tracer.as_ref().map(|_| Instant::now());
        host.traces = begun.map(|_| Vec::new());
        host.names_authors = self.dispatcher.before_apply(self.keyspace.exclusive());
        host.fatal_element = injected::fatal_element(&bytes);
        let mut recordings = None;
        let cores = self.options.executor.cores().filter(|_| !is_serial);
        let attempt = cores.as_deref().map(|cores| self.apply_cost.begin(cores, id));
        let workers = attempt.as_ref().and_then(Attempt::workers);
        let applied = if self.hosting.is_on {
            let is_non_hosting = |id| self.hosting.records_for(id, self.identity.node_id(), &self.membership);
            let mut relay = RecordingHost::new(&mut host, &is_non_hosting, header.gateway_node, &bytes);
            let applied =
                self.keyspace.exclusive().apply_with(entry.index, entry.term, &bytes, &mut relay, workers);
            recordings = Some(relay.recordings);
            applied
        } else {
            self.keyspace.exclusive().apply_with(entry.index, entry.term, &bytes, &mut host, workers)
        };
        // DEBUG SLEEP pauses after the entry, and counts as running until then. But replies for non-hosting
        // nodes leave before that.
        match host.pause_stage.filter(|_| host.pause_ms > 0 && !self.hosting.is_on) {
            Some(stage) => self.progress.enter(stage),
            None => self.progress.end_entry(),
        }
        if let Some(attempt) = &attempt {
            self.apply_cost.end(attempt, applied.commands as u64);
            self.stats.parallel += attempt.parallel_commands();
        }
        host.finish(&self.keyspace);
        if is_injected(Bug::SilentDivergence) {
            let key = format!("diverges-on-{}", self.identity.node_id()).into_bytes();
            if bytes.windows(key.len()).any(|words| words == key) {
                self.keyspace.exclusive().diverge_silently(&key, b" and more");
            }
        }
        self.changesets.follow(self.keyspace.exclusive());
        self.conflict_archive.follow(self.keyspace.exclusive());
        // Update ACL permissions first. Messages of this entry, and those that waited for it, must not reach
        // users who lost access in it.
        if !is_injected(Bug::MessageBeforeAclChange) {
            report_user_changes(&self.options, &self.keyspace, &mut self.users_seen);
        }
        let events = self.dispatcher.after_apply(self.keyspace.exclusive(), &host.authors);
        if self.hosting.is_on {
            self.hosting.applied(&self.keyspace, recordings.unwrap_or_default(), &events);
        }
        on_milestone(Milestone::Applied);
        self.keyspace.exclusive().take_script_lines().iter().for_each(script_log::report);
        if let (Some(tracer), Some(begun), Some(clients)) = (&self.options.tracer, begun, host.traces.take())
            && tracer.wants(&header, &clients)
        {
            (tracer.report)(BatchTrace {
                shard: self.identity.shard().number(),
                origin: (header.gateway_node, header.gateway_start, header.gateway_epoch, header.gateway_seq),
                entry: (entry.index, entry.term),
                submitted: host.batch.as_ref().map(Batch::times),
                applied: (begun, Instant::now()),
                clients,
            });
        }
        host.count(&mut self.stats, &mut self.latencies.0);
        let (pause, parked) = (Duration::from_millis(host.pause_ms), host.parked);
        self.deliver_reports(entry.term, header.time_ms);
        match applied.outcome {
            Outcome::Applied | Outcome::Damaged => {}
            Outcome::WrongTerm | Outcome::OutOfSequence => self.outbox.on_skipped(&header),
            Outcome::Unsupported => unreachable!("the header was checked above"),
        }
        Ok(AfterApply { pause, parked })
    }

    /// Publishes that an entry begins. Returns whether its requests must run serially, so that a crash can be
    /// traced to one of them.
    fn begin_progress(&mut self, index: u64, seed: u64, payload: &Bytes) -> bool {
        self.keyspace.exclusive().observe_requests(|| self.progress.clone());
        let users = self.keyspace.users().clone();
        self.progress.begin_entry(RunningEntry {
            shard: self.shard,
            index,
            seed,
            payload: payload.clone(),
            users,
        })
    }

    /// Finishes an applied entry. Returns the remainder of the pause that the entry requested.
    pub(super) fn finish_entry(&mut self, AfterApply { pause, parked }: AfterApply) -> io::Result<Duration> {
        if !self.keyspace.is_metadata_only() {
            self.digest_history.record(self.keyspace.index(), self.keyspace.digest());
            self.update_compared_scan();
        }
        if !parked.is_empty() || !self.parked.is_empty() {
            self.park_or_resubmit(parked);
        }
        self.report_metadata_changes()?;

        let left = clock::block_thread(pause);
        if !pause.is_zero() {
            self.progress.end_entry();
        }
        Ok(left)
    }

    /// Parks or reroutes the commands that did not run, and resubmits the parked commands whose locks were
    /// released.
    fn park_or_resubmit(&mut self, new: Vec<ParkedPipeline>) {
        for run in new {
            if run.is_rerouted { self.reroute(run) } else { self.parked.put(run) }
        }
        for run in self.parked.take_released(&self.keyspace) {
            // Resubmitting would restart its timeout.
            if run.since.elapsed() > self.write_timeout {
                self.fail_parked(run)
            } else {
                self.outbox.resubmit(run)
            }
        }
    }

    /// Hands a command that needs other shards to the rerouting callback.
    pub(super) fn reroute(&self, mut run: ParkedPipeline) {
        let ParkedItem::Write(payload, locals, announcement) = run.items.remove(0) else {
            unreachable!("a rerouted run starts with a write")
        };
        (self.options.on_rerouted)(Rerouted {
            client: run.client.clone(),
            payload,
            locals,
            announcement,
            rest: run,
        });
    }

    /// Reports the new state, and changes of the replicated settings and of the users.
    ///
    /// # Errors
    /// If the settings show that this node's data directory is a copy.
    pub(super) fn report_metadata_changes(&mut self) -> io::Result<()> {
        (self.options.on_state)(self.shard as usize, &self.keyspace);
        report_user_changes(&self.options, &self.keyspace, &mut self.users_seen);
        let both = (self.keyspace.metadata_changes(), self.keyspace.users_changes());
        if self.shared_metadata_seen.replace(both) != Some(both) {
            if self.shard == 0 {
                self.witness_metadata.update(&self.keyspace)
            } else {
                self.hosting.send_metadata(&self.keyspace)
            }
        }
        let now = Some(self.keyspace.metadata_changes());
        if now != self.metadata_seen {
            self.metadata_seen = now;
            self.on_slot_map_change();
            (self.options.on_metadata)(self.keyspace.metadata());
            for (id, (start, nonce)) in start_records::in_metadata(self.keyspace.metadata()) {
                self.identity.set_known_start(id, start, nonce)?;
            }
        }
        Ok(())
    }

    fn apply_blank(&mut self, index: u64, term: u64) -> AfterApply {
        self.growth.add(index, 0);
        // The bootstrap entry has index 0, which is also the index of an empty state.
        if index > 0 {
            self.keyspace.exclusive().apply_blank(index, term);
            self.dispatcher.deliver(index);
        }
        AfterApply { pause: Duration::ZERO, parked: Vec::new() }
    }
}
