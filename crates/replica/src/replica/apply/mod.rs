//! Applies committed entries to the keyspace, and replies to this node's clients that wait for them.
//!
//! - `gateway_host`: routes the replies of an entry to the waiting clients.
//! - `reports`: delivers the reports of jobs.
//! - `script_log`: writes the output of `redis.log`.

mod gateway_host;
pub(crate) mod reports;
pub(crate) mod script_log;

use std::collections::VecDeque;
use std::io;
use std::time::Duration;

use bytes::Bytes;
use quorate_env::{Instant, clock};
use quorate_inject::{Bug, is_injected};
use quorate_keyspace::batch::{self, BatchError, Header};
use quorate_keyspace::{Keyspace, Outcome};

use super::non_hosting::RecordingHost;
use super::parallel::Attempt;
use super::shared_keyspace::SharedKeyspace;
use super::{EntryId, Inner, Milestone, Options};
use crate::codec::unsupported_version::other_version;
use crate::identity::start_records;
use crate::progress::{RunningEntry, injected};
use crate::raft::state_machine::{CommittedEntry, CommittedPayload};
use crate::trace::{BatchTrace, Tracer};
use crate::write::outbox::{Batch, Item};
use crate::write::parked::{ParkedItem, ParkedPipeline, Rerouted};

pub(super) use gateway_host::GatewayHost;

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

/// Reports an applied batch to the tracer, if that wants it. `begun` is when its apply began.
fn report_trace(
    tracer: &Tracer,
    host: &mut GatewayHost<'_>,
    header: &Header,
    entry: EntryId,
    term: u64,
    begun: Instant,
) {
    let Some(clients) = host.traces.take() else { return };
    if !tracer.wants(header, &clients) {
        return;
    }

    (tracer.report)(BatchTrace {
        shard: entry.shard,
        origin: (header.gateway_node, header.gateway_start, header.gateway_epoch, header.gateway_seq),
        entry: (entry.index, term),
        submitted: host.batch.as_ref().map(Batch::times),
        applied: (begun, Instant::now()),
        clients,
    });
}

/// An injected bug: changes a key on the node that an entry names, without changing the digest.
fn diverge_if_named(keyspace: &mut SharedKeyspace, node: u64, payload: &[u8]) {
    let key = format!("diverges-on-{node}").into_bytes();
    if payload.windows(key.len()).any(|words| words == key) {
        keyspace.exclusive().diverge_silently(&key, b" and more");
    }
}

/// The work that remains after an entry is applied. It may access other shards.
#[derive(Default)]
pub(super) struct AfterApply {
    /// The pause that DEBUG SLEEP has requested.
    pause: Duration,
    /// The commands of this node's clients that did not run.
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
        let index = entry.index;
        let is_batch = matches!(entry.payload, CommittedPayload::Batch(_));
        let began = Instant::now();
        let after = self.apply_untimed(entry)?;

        // A restart would repeat this work, so it counts towards the next snapshot.
        let time = began.elapsed() + after.pause;
        let built_bytes = if is_batch { self.keyspace.entry_built_bytes() } else { 0 };
        self.growth.add_work(time, built_bytes);

        if let Some(replay) = &mut self.replay
            && !replay.applied(index, time)
        {
            self.replay = None;
        }
        Ok(after)
    }

    fn apply_untimed(&mut self, entry: CommittedEntry) -> io::Result<AfterApply> {
        let CommittedEntry { index, term, payload, .. } = entry;
        self.stats.entries += 1;
        self.applied_term = term;

        let bytes = match payload {
            CommittedPayload::Batch(bytes) => bytes,
            CommittedPayload::Blank => return Ok(self.apply_blank(index, term)),
            CommittedPayload::Membership(membership) => {
                self.membership = membership;
                return Ok(self.apply_blank(index, term));
            }
        };
        self.growth.add(index, bytes.len() as u64);
        let header = header_of(index, &bytes, self.identity.max_level())?;

        if self.is_witness {
            // A witness has no data, and follows only the position of the log.
            self.keyspace.exclusive().skip_entry((index, term), header.semantics, header.time_ms);
            self.dispatcher.deliver(index);
            return Ok(AfterApply::default());
        }

        if header.time_ms < self.started_ms {
            self.time_before_start = self.time_before_start.max(header.time_ms);
        }
        Ok(self.apply_batch(index, term, header, &bytes))
    }

    /// Executes the commands of an entry, and passes on its replies, changesets and events.
    #[inline]
    fn apply_batch(&mut self, index: u64, term: u64, header: Header, bytes: &Bytes) -> AfterApply {
        let on_milestone = self.options.on_milestone.clone();
        let id = EntryId { shard: self.shard, index };
        on_milestone(Milestone::Begin(Some(id)));
        let is_serial = self.begin_progress(index, header.seed, bytes);

        // The host borrows the outbox and the blocked clients until the replies are counted.
        let mut host = GatewayHost::new(
            &mut self.outbox,
            &mut self.blocked,
            header,
            index,
            &*on_milestone,
            &self.progress,
        );
        let begun = self.options.tracer.as_ref().map(|_| Instant::now());
        host.traces = begun.map(|_| Vec::new());
        host.names_authors = self.dispatcher.before_apply(self.keyspace.exclusive());
        host.fatal_element = injected::fatal_element(bytes);

        // Execute the commands. The replies for a non-hosting gateway node are recorded.
        let cores = self.options.executor.cores().filter(|_| !is_serial);
        let attempt = cores.as_deref().map(|cores| self.apply_cost.begin(cores, Some(id)));
        let workers = attempt.as_ref().and_then(Attempt::workers);
        let mut recordings = None;
        let applied = if self.hosting.is_on {
            let is_non_hosting = |id| self.hosting.records_for(id, self.identity.node_id(), &self.membership);
            let mut relay = RecordingHost::new(&mut host, &is_non_hosting, header.gateway_node, bytes);
            let applied = self.keyspace.exclusive().apply_with(index, term, bytes, &mut relay, workers);
            recordings = Some(relay.recordings);
            applied
        } else {
            self.keyspace.exclusive().apply_with(index, term, bytes, &mut host, workers)
        };

        // DEBUG SLEEP pauses after the entry, and counts as running until then. But replies for non-hosting
        // nodes leave before that.
        match host.pause_stage {
            Some(stage) if host.pause_ms > 0 && !self.hosting.is_on => self.progress.enter(stage),
            _ => self.progress.end_entry(),
        }
        if let Some(attempt) = &attempt {
            self.apply_cost.end(attempt, applied.commands as u64);
            self.stats.parallel += attempt.parallel_commands();
        }
        host.finish();

        if is_injected(Bug::SilentDivergence) {
            diverge_if_named(&mut self.keyspace, self.identity.node_id(), bytes);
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

        // Report the entry to the server log, the tracer and the statistics.
        self.keyspace.exclusive().take_script_lines().iter().for_each(script_log::report);
        if let Some(tracer) = &self.options.tracer
            && let Some(begun) = begun
        {
            report_trace(tracer, &mut host, &header, id, term, begun);
        }
        host.count(&mut self.stats, &mut self.latencies.writes);
        let after = AfterApply { pause: Duration::from_millis(host.pause_ms), parked: host.parked };
        self.deliver_reports(term, header.time_ms);

        match applied.outcome {
            Outcome::Applied | Outcome::Damaged => {}
            Outcome::WrongTerm | Outcome::OutOfSequence => self.outbox.on_skipped(&header),
            Outcome::Unsupported => unreachable!("the header was checked above"),
        }
        after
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
        debug_assert!(run.is_rerouted, "commands that only wait for a lock stay in this shard");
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
        self.share_changed_metadata();

        let changes = Some(self.keyspace.metadata_changes());
        if changes == self.metadata_seen {
            return Ok(());
        }
        self.metadata_seen = changes;

        self.on_slot_map_change();
        (self.options.on_metadata)(self.keyspace.metadata());
        for (id, (start, nonce)) in start_records::in_metadata(self.keyspace.metadata()) {
            self.identity.set_known_start(id, start, nonce)?;
        }
        Ok(())
    }

    /// Passes changed settings and users to the nodes that cannot get them from apply: witnesses for shard 0,
    /// and non-hosting nodes for the other shards.
    fn share_changed_metadata(&mut self) {
        let changes = (self.keyspace.metadata_changes(), self.keyspace.users_changes());
        if self.shared_metadata_seen.replace(changes) == Some(changes) {
            return;
        }

        if self.shard == 0 {
            self.witness_metadata.update(&self.keyspace)
        } else {
            self.hosting.send_metadata(&self.keyspace)
        }
    }

    /// Applies an entry without commands.
    fn apply_blank(&mut self, index: u64, term: u64) -> AfterApply {
        self.growth.add(index, 0);
        // The bootstrap entry has index 0, which is also the index of an empty state.
        if index > 0 {
            self.keyspace.exclusive().apply_blank(index, term);
            self.dispatcher.deliver(index);
        }
        AfterApply::default()
    }
}
