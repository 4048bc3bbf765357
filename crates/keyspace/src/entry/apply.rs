//! Applying a Raft log entry to the keyspace.

use quorate_data::error::CommandError;
use quorate_data::level::Behaviour;
use quorate_data::random::Random;
use quorate_inject::{Bug, is_injected};
use smallvec::SmallVec;
use xxhash_rust::xxh3::xxh3_64_with_seed;

use super::growth::Growth;
use super::lock_conflict::{self, Disposition};
use super::parallel::Workers;
use super::transaction_limits::Forecast;
use super::unblock;
use crate::command;
use crate::command::invoke::Executed;
use crate::command::invoke::meter::CallContext;
use crate::command::patterns::idempotent_retries::{RequestId, request_hash};
use crate::command::reply::recorded_reply::ReplyFormat;
use crate::command::reply::{CommandStart, Reply};
use crate::entry::atomic::Atomicity;
use crate::entry::batch::{Args, BatchError, BatchReader, Element, Header, SHARDED_EPOCH, Step, Watch};
use crate::state::keyspace::{GatewayCursor, Keyspace};
use crate::state::observers::change_capture::ORIGIN_BACKLOG_FULL;
use crate::state::patterns::blocked_clients::BlockedId;
use crate::state::requests::budget::{Enforcement, Exceeded};
use crate::state::storage::key::KnownHash;
use crate::state::storage::table::GROUP;
use crate::state::transactions::txn_locks::TxnId;

/// After a leader change, claimed jobs stay with their workers for as long as the log made no progress, up to
/// this limit.
const LONGEST_GRACE_MS: u64 = 10_000;
/// A leader that keeps its term through an outage marks its entries instead. Each extends the grace period by
/// this much.
const GRACE_STEP_MS: u64 = 250;

/// Refuses a whole transaction that has an invalid fencing token. The next two errors also refuse all of its
/// commands.
const EXEC_NO_CLAIM: CommandError = CommandError::fixed(
    "EXECABORT Transaction discarded because of: NOCLAIM a token in it is not valid, or not any more",
);
const EXEC_ORIGIN_BACKLOG_FULL: CommandError = CommandError::fixed(
    "EXECABORT Transaction discarded because of: OVERLOADED too many writes wait for the source of a key",
);
const EXEC_OOM: CommandError = CommandError::fixed(
    "EXECABORT Transaction discarded because of: OOM command not allowed when used memory > 'maxmemory'.",
);

/// The callbacks of the node that applies an entry: they receive replies, and run between commands.
///
/// Every method has a default that does nothing, for replicas that are not the gateway node of the entry. `n`
/// is the position of the command in the batch, from 0.
pub trait Host {
    /// Calls `run` with the reply buffer of command `n`. For a transaction this happens several times, and
    /// the outputs are concatenated in order.
    fn reply(&mut self, n: usize, run: &mut dyn FnMut(&mut Reply<'_>)) {
        let _ = n;
        run(&mut Reply::discard());
    }

    /// Called before command `n`, and at the end with the number of commands. Reads that are ordered between
    /// two commands run here, at the entry's time (R1).
    fn before(&mut self, n: usize, keyspace: &Keyspace) {
        let _ = (n, keyspace);
    }

    /// Executes step `number` of transaction `n`, which only the session on the gateway node can execute.
    /// Appends exactly one reply to that of command `n`.
    fn local(&mut self, n: usize, number: u64) {
        let _ = (n, number);
    }

    /// Command `n` has blocked on a key without writing a reply (R17). A `timeout_ms` of 0 means no timeout.
    fn blocked(&mut self, n: usize, client: BlockedId, timeout_ms: u64) {
        let _ = (n, client, timeout_ms);
    }

    /// Calls `run` exactly once with the reply buffer of a blocked command. If `run` returns false, it has
    /// written nothing and the command stays blocked.
    fn reply_to_blocked(&mut self, client: BlockedId, run: &mut dyn FnMut(&mut Reply<'_>) -> bool) {
        let _ = client;
        run(&mut Reply::discard());
    }

    /// Calls `run` exactly once with the reply buffer of the next command that a transaction has prepared
    /// under a shared lock.
    fn reply_to_prepared(&mut self, tid: TxnId, run: &mut dyn FnMut(&mut Reply<'_>)) {
        let _ = tid;
        run(&mut Reply::discard());
    }

    /// Data is ready for a blocked client. If the client is connected to this node, the node must propose
    /// `\0fetch` (R57).
    fn fetch_needed(&mut self, client: BlockedId) {
        let _ = client;
    }

    /// Called instead of `reply`: element `n` was not executed, because it or an element that it
    /// [follows](crate::batch::BatchBuilder::follow) needs a locked key. The gateway node must resend it, in
    /// order.
    fn lock_conflict(&mut self, n: usize, element: &Element<'_>) {
        let _ = (n, element);
    }

    /// Element `n` was not executed, because it needs another shard, an undeclared key that is locked, or a
    /// shared lock. It must run as a cross-shard transaction. `reply` may have been called for it, but its
    /// output was rolled back.
    fn rerouted(&mut self, n: usize, element: &Element<'_>) {
        let _ = (n, element);
    }

    /// Worker threads are about to execute `count` commands, starting with command `n`. Returns the reply
    /// format of each, or `None` for a command whose reply is discarded. If the formats are unknown, the
    /// commands are executed serially.
    fn begin_parallel(&mut self, n: usize, count: usize) -> Option<Vec<Option<ReplyFormat>>> {
        let _ = (n, count);
        None
    }

    /// The worker threads have finished. The usual calls for their commands follow.
    fn end_parallel(&mut self) {}

    /// Sleeps for `ms` milliseconds (`DEBUG SLEEP`).
    fn debug_sleep(&mut self, ms: u64) {
        let _ = ms;
    }
}

/// The host of a replica that is not the gateway node of the entry.
#[derive(Clone, Copy, Debug, Default)]
pub struct NoHost;

impl Host for NoHost {
    fn begin_parallel(&mut self, _: usize, count: usize) -> Option<Vec<Option<ReplyFormat>>> {
        Some(vec![None; count])
    }
}

/// The result of applying an entry.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Applied {
    /// Whether its commands took effect.
    pub outcome: Outcome,
    /// The header of the batch. All zeros if it cannot be parsed.
    pub header: Header,
    /// The number of commands and transactions executed.
    pub commands: usize,
    /// Whether any of them changed something.
    pub changed: bool,
}

impl Applied {
    /// Whether the batch was skipped, so that none of its commands took effect.
    #[must_use]
    pub fn skipped(&self) -> bool {
        self.outcome != Outcome::Applied
    }
}

/// Whether the commands of an entry took effect.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Outcome {
    /// They did.
    Applied,
    /// They did not: the batch was meant for a leader of another term (R15).
    WrongTerm,
    /// They did not: the batch is a duplicate, or an earlier batch is missing.
    OutOfSequence,
    /// The entry is damaged. Elements before the damage took effect, identically on every replica.
    Damaged,
    /// The entry comes from newer software. **Not applied, and the index has not advanced**: this node must
    /// stop until it is upgraded.
    Unsupported,
}

impl Keyspace {
    /// Applies the entry at `index`, which a leader of `entry_term` appended.
    ///
    /// The log time advances to the entry's time, unless it is already later. Expired keys are reclaimed, and
    /// then the commands run in order. A skipped batch still advances the index and the time.
    ///
    /// # Panics
    /// If `index` is not greater than the last applied index.
    pub fn apply(&mut self, index: u64, entry_term: u64, payload: &[u8], host: &mut dyn Host) -> Applied {
        self.apply_with(index, entry_term, payload, host, None)
    }

    /// Like [`Self::apply`], with the same result. With `workers`, commands on different keys are executed in
    /// parallel.
    ///
    /// # Panics
    /// If `index` is not greater than the last applied index.
    pub fn apply_with(
        &mut self,
        index: u64,
        entry_term: u64,
        payload: &[u8],
        host: &mut dyn Host,
        workers: Option<&dyn Workers>,
    ) -> Applied {
        assert!(index > self.meta.index, "entry {index} after {}", self.meta.index);
        let (header, mut reader) = match BatchReader::new(payload) {
            Ok(batch) => batch,
            Err(error) => return self.reject_entry(index, entry_term, payload, error),
        };
        self.events.begin(None);
        // A skipped batch raises the cluster version too, because the batch that raises it is not resent.
        self.meta.level = self.meta.level.max(header.semantics);
        if self.observers.regions.is_some() {
            self.begin_entry_in_region();
        }
        self.memory_short = header.memory_short;
        self.few_replicas = header.few_replicas;
        self.begin_budget(header.memory, payload.len());
        self.subscribers.clear();
        let (before, version) = (self.queue_time(), self.version());
        self.advance(index, entry_term, header.time_ms);
        if header.in_outage && !is_injected(Bug::OutageRedeliversJobs) {
            self.meta.grace_ms = self.meta.grace_ms.max(self.meta.time_ms + GRACE_STEP_MS);
        }
        if is_injected(Bug::LockTimesOut) {
            for (tid, _) in self.stale_locks(self.time_ms().saturating_sub(5)) {
                self.release_locks(tid);
            }
        }
        self.contain_housekeeping(|keyspace| keyspace.reclaim_some(payload.len()));
        self.contain_housekeeping(Self::expire_members);
        self.contain_housekeeping(|keyspace| keyspace.fire_timers(before, header.seed));
        self.flush_captures();
        let mut applied =
            Applied { outcome: self.admit(&header, entry_term), header, commands: 0, changed: false };
        let mut replies = 0;
        // Unblock the clients of the gateway node's earlier starts, and serve those whose keys have just
        // expired.
        let gateway = (!applied.skipped()).then_some((header.gateway_node, header.gateway_start));
        self.serve_blocked(&unblock::ElementContext { n: 0, seed: header.seed, gateway }, &mut replies, host);
        let mut run = Progress {
            header: &header,
            gateway,
            replies,
            commands: 0,
            is_rejecting: false,
            growth: Growth::default(),
        };
        let mut group: SmallVec<Element<'_>, GROUP> = SmallVec::new();
        let mut serial = if workers.is_some() { 0 } else { usize::MAX };
        while applied.outcome == Outcome::Applied {
            if let (0, Some(workers)) = (serial, workers) {
                serial = self.apply_parallel(&mut reader, &mut run, host, workers);
                continue;
            }
            let read = reader.next_elements(serial.min(GROUP), &mut group);
            serial -= group.len();
            let (mut hashes, hash_key) = (self.prefetch_elements(&group), self.meta.hash_key);
            let mut rest = &group[..];
            while !rest.is_empty() {
                let done = match self.txn_locks.weight()
                    | usize::from(self.slot_map.is_some())
                    | usize::from(run.is_rejecting)
                {
                    0 => self.apply_fast(rest, &hashes[group.len() - rest.len()..], &mut run, host),
                    _ => self.apply_checked(rest, &mut run, host),
                };
                rest = &rest[done..];
                if self.meta.hash_key != hash_key {
                    // The bootstrap has changed the hash function.
                    hashes = Default::default();
                }
            }
            group.clear();
            match read {
                Ok(true) => {}
                Ok(false) => break,
                Err(_) => applied.outcome = Outcome::Damaged,
            }
        }
        self.serve_outcomes(&mut run.replies, host);
        self.limit_sessions();
        (applied.commands, replies) = (run.commands, run.replies);
        if !applied.skipped() || applied.outcome == Outcome::Damaged {
            host.before(applied.commands, self);
        }
        if self.observers.regions.is_some() {
            self.finish_entry_in_region(payload.len());
        }
        self.end_budget(header.memory);
        // A workspace fires no timers.
        if self.access_set.is_none() {
            self.update_timers();
        }
        applied.changed = self.version() != version;
        self.extend_digest(payload, replies);
        if !self.observers.is_idle() {
            self.bound_memory_after_entry();
        }
        applied
    }

    /// The fast path, for a single shard without locks. Returns the number of elements executed. It stops
    /// early if that condition may have changed.
    fn apply_fast(
        &mut self,
        elements: &[Element<'_>],
        hashes: &[KnownHash],
        run: &mut Progress<'_>,
        host: &mut dyn Host,
    ) -> usize {
        let hash_key = self.meta.hash_key;
        for (i, element) in elements.iter().enumerate() {
            host.before(run.commands, self);
            self.events.begin(Some(run.commands));
            self.begin_request();
            self.watch_growth(element);
            self.known_hash = hashes[i];
            run.replies = self.apply_element(run.commands, element, run.header, run.replies, host);
            self.known_hash = KnownHash::default();
            self.limit_growth(&mut run.growth);
            let may_have_changed = self.blocked.has_work();
            if may_have_changed {
                self.serve_blocked(&run.unblock_context(), &mut run.replies, host);
            }
            self.finish_element_in_region();
            run.commands += 1;
            if may_have_changed || self.meta.hash_key != hash_key {
                return i + 1;
            }
        }
        elements.len()
    }

    /// The general path, which checks each element for lock conflicts and for keys of other shards.
    fn apply_checked(
        &mut self,
        elements: &[Element<'_>],
        run: &mut Progress<'_>,
        host: &mut dyn Host,
    ) -> usize {
        if self.txn_locks.is_empty() {
            self.txn_locks.expire_reservations(self.meta.time_ms);
        }
        for element in elements {
            let n = run.commands;
            host.before(n, self);
            self.events.begin(Some(n));
            let disposition = match lock_conflict::is_internal(element) {
                true if run.is_rejecting && is_injected(Bug::ReleaseBehindWaiting) => Disposition::Conflict,
                true if lock_conflict::marks_gap(element) && self.would_conflict(element) => {
                    Disposition::Conflict
                }
                true => Disposition::Run,
                false
                    if run.is_rejecting && element.follows() && !is_injected(Bug::OvertakesParkedCommand) =>
                {
                    Disposition::Conflict
                }
                false => match self.disposition_of(element) {
                    Disposition::Conflict if self.may_join_shared_locks(element) => Disposition::Reroute,
                    disposition => disposition,
                },
            };
            self.begin_request();
            self.watch_growth(element);
            let hash = match disposition {
                Disposition::Run => Some(self.apply_one(n, element, run.header, run.replies, host)),
                Disposition::MayReroute => self.apply_or_rollback(n, element, run.header, run.replies, host),
                Disposition::Reroute | Disposition::Conflict => None,
            };
            match hash {
                Some(hash) => {
                    run.replies = hash;
                    if !self.txn_locks.scheduled.is_empty() {
                        run.replies = self.run_prepared(run.header.seed, hash, host);
                    }
                    self.end_reservations(element);
                }
                None if disposition == Disposition::Conflict => {
                    if !self.may_join_shared_locks(element) {
                        self.reserve_keys(element);
                    }
                    host.lock_conflict(n, element);
                }
                None => {
                    self.end_reservations(element);
                    host.rerouted(n, element);
                }
            }
            self.limit_growth(&mut run.growth);
            // Internal commands belong to no connection, so they do not end a run of rejected elements.
            run.is_rejecting = hash.is_none() || run.is_rejecting && lock_conflict::is_internal(element);
            self.serve_blocked(&run.unblock_context(), &mut run.replies, host);
            self.finish_element_in_region();
            run.commands += 1;
        }
        elements.len()
    }

    /// Applies an entry without a batch, such as a membership change or a leader's first entry.
    ///
    /// # Panics
    /// If `index` is not greater than the last applied index.
    pub fn apply_blank(&mut self, index: u64, entry_term: u64) {
        assert!(index > self.meta.index, "entry {index} after {}", self.meta.index);
        // Time does not advance and nothing expires, because there is no host to notify blocked clients.
        (self.meta.index, self.meta.term) = (index, entry_term);
        self.extend_digest(&[], 0);
    }

    fn reject_entry(&mut self, index: u64, entry_term: u64, payload: &[u8], error: BatchError) -> Applied {
        let outcome = match error {
            BatchError::Unsupported { .. } => Outcome::Unsupported,
            BatchError::Damaged => {
                (self.meta.index, self.meta.term) = (index, entry_term);
                self.extend_digest(payload, 0);
                Outcome::Damaged
            }
        };
        Applied { outcome, header: Header::default(), commands: 0, changed: false }
    }

    /// Advances the index, the term and the log time, and starts the grace period of a new leader.
    fn advance(&mut self, index: u64, entry_term: u64, time_ms: u64) {
        self.meta.index = index;
        self.meta.term = entry_term;
        let before_ms = self.meta.time_ms;
        if time_ms > before_ms && !self.observers.views.waiting.is_empty() {
            self.open_waiting_views();
        }
        self.meta.time_ms = self.meta.time_ms.max(time_ms);
        if let Some(history) = &mut self.observers.history {
            history.begin_entry(self.meta.time_ms, self.meta.version);
        }
        if self.level().supports_once && self.meta.timed_term != entry_term {
            // Workers could not acknowledge jobs while there was no leader (R67). A new cluster has no jobs.
            let stood_still_ms = self.meta.time_ms - before_ms;
            self.skip_tokens_after_fork(entry_term);
            self.meta.timed_term = entry_term;
            if is_injected(Bug::FailoverLosesCacheLeases) {
                self.meta.leases = Default::default();
            }
            let grace_ms = self.meta.time_ms
                + if before_ms == 0 || is_injected(Bug::OutageRedeliversJobs) {
                    0
                } else {
                    stood_still_ms.min(LONGEST_GRACE_MS)
                };
            // A later leader never shortens the grace period. Timers rely on that: one set under a longer
            // period would fire late, except on a replica that recomputes it from a snapshot (R11).
            self.meta.grace_ms = self.meta.grace_ms.max(grace_ms);
        }
    }

    /// Checks that this is the next batch of its gateway node, and that it was appended in the term it was
    /// sent for (R15). If so, records it.
    fn admit(&mut self, header: &Header, entry_term: u64) -> Outcome {
        if header.term != entry_term && !is_injected(Bug::OldTermAccepted) {
            return Outcome::WrongTerm;
        }
        let last = self.gateway_cursor(header.gateway_node).unwrap_or_default();
        let (old, new) = ((last.start, last.epoch), (header.gateway_start, header.gateway_epoch));
        let follows = new == old && last.seq.checked_add(1) == Some(header.gateway_seq);
        let is_unknown = old == (0, 0) && is_injected(Bug::ApplyTwiceAfterSnapshot);
        let begins = new > old && (header.gateway_seq == 1 || is_unknown);
        if !follows && !begins || self.slot_map.is_some() && header.gateway_epoch < SHARDED_EPOCH {
            return Outcome::OutOfSequence;
        }
        if new.0 > old.0 {
            // The clients of the node's earlier starts are disconnected.
            self.unblock_all(header.gateway_node, old.0);
            self.txn_locks.gateway_restarted(header.gateway_node, new.0);
        }
        let gateway = GatewayCursor { start: new.0, epoch: new.1, seq: header.gateway_seq };
        self.meta.gateways.insert(header.gateway_node, gateway);
        Outcome::Applied
    }

    /// A non-inlined copy of `apply_element`, for cold callers.
    #[inline(never)]
    pub(super) fn apply_one(
        &mut self,
        n: usize,
        element: &Element<'_>,
        header: &Header,
        hash: u64,
        host: &mut dyn Host,
    ) -> u64 {
        self.apply_element(n, element, header, hash, host)
    }

    /// Executes one element. Takes and returns the running hash of the replies.
    #[inline(always)]
    fn apply_element(
        &mut self,
        n: usize,
        element: &Element<'_>,
        header: &Header,
        hash: u64,
        host: &mut dyn Host,
    ) -> u64 {
        let level = self.level();
        let mut replies = Replies { n, hash: if level.hashes_elements_apart { 0 } else { hash }, level };
        match element {
            Element::Command { user, db, args, .. } => {
                self.caller = *user;
                let id = header.blocked_id(n);
                self.apply_command_or_block(*db, args, header.seed, id, &mut replies, host);
            }
            Element::Transaction { user, watches, steps, .. } => {
                self.caller = *user;
                self.apply_transaction(watches, steps, header.seed, &mut replies, host);
            }
        }
        if level.hashes_elements_apart { chain_replies(hash, replies.hash) } else { replies.hash }
    }

    /// Executes a command outside of a transaction. It may block.
    fn apply_command_or_block(
        &mut self,
        db: usize,
        args: &Args<'_>,
        seed: u64,
        id: BlockedId,
        replies: &mut Replies,
        host: &mut dyn Host,
    ) {
        let seed = Random::for_command(seed, replies.n as u64, 0);
        let mut executed = Executed::default();
        if let Some(command) = self.plain_write(self.caller, db, args) {
            replies.write(host, |reply| executed = self.execute_plain(command, db, args, seed, reply));
        } else if let Some(command) = self.lacks_memory_for(args) {
            return replies
                .write(host, |reply| reply.reject(Some(command), CallContext::Client, &CommandError::OOM));
        } else if self.is_write_behind_full(db, args) {
            let command = command::resolve_logged(args, self.level()).ok();
            return replies
                .write(host, |reply| reply.reject(command, CallContext::Client, &ORIGIN_BACKLOG_FULL));
        } else if self.is_limited_script(args) {
            executed = self.execute_limited_script(db, args, seed, replies, host);
        } else {
            replies.write(host, |reply| executed = self.execute_or_block(db, args, seed, reply));
        }
        if let Some(wait) = executed.wait {
            let timeout_ms = wait.timeout_ms;
            self.block(id, db, args, wait);
            host.blocked(replies.n, id, timeout_ms);
        }
        if executed.sleep_ms > 0 {
            host.debug_sleep(executed.sleep_ms);
        }
    }

    /// Executes a command of a transaction. Returns whether its client's output is large.
    fn apply_command(
        &mut self,
        db: usize,
        args: &Args<'_>,
        seed: u64,
        only_reads: bool,
        replies: &mut Replies,
        host: &mut dyn Host,
    ) -> bool {
        let (mut sleep_ms, mut is_large) = (0, false);
        replies.write(host, |reply| {
            if !only_reads {
                reply.require();
            }
            sleep_ms = self.execute(db, args, seed, reply);
            is_large = reply.is_large();
        });
        if sleep_ms > 0 {
            host.debug_sleep(sleep_ms);
        }
        is_large
    }

    fn apply_transaction(
        &mut self,
        watches: &[Watch<'_>],
        steps: &[Step<'_>],
        seed: u64,
        replies: &mut Replies,
        host: &mut dyn Host,
    ) {
        let mut numbers = steps.iter().filter_map(|step| match step {
            Step::Command { args, .. } => RequestId::of_step(args),
            Step::Local(_) => None,
        });
        let lost = self.begin_lost_transaction();
        if lost.is_some() {
            self.note_lost_reads(steps);
            self.observe_watches(watches);
        }
        if self.observers.regions.is_some() {
            watches.iter().for_each(|watch| self.note_reads_in_region(watch.db, [watch.key]));
        }
        match numbers.next().filter(|_| self.level().supports_once) {
            Some(number) => self.apply_transaction_once(number, watches, steps, seed, replies, host),
            None => self.apply_transaction_now(watches, steps, seed, replies, host),
        }
        if let Some(start) = lost {
            self.end_lost_transaction(start);
        }
    }

    /// Executes a transaction that contains `ONCE session n`.
    fn apply_transaction_once(
        &mut self,
        number: Result<RequestId, CommandError>,
        watches: &[Watch<'_>],
        steps: &[Step<'_>],
        seed: u64,
        replies: &mut Replies,
        host: &mut dyn Host,
    ) {
        const NOT_ON_DATA: CommandError = CommandError::fixed(
            "EXECABORT Transaction discarded because of: ONCE covers only commands on data",
        );
        let exec = command::lookup(b"exec").expect("EXEC is in the command table");
        let (n, level) = (replies.n, replies.level);
        let hash = steps.iter().fold(0, |hash, step| match step {
            Step::Command { args, .. } => request_hash(hash, args),
            Step::Local(_) => hash,
        });
        replies.write(host, |reply| {
            let begun = reply.begin();
            let is_on_data = steps.iter().all(|step| matches!(step, Step::Command { .. }));
            let outcome = number.clone().and_then(|number| {
                if !is_on_data {
                    return Err(NOT_ON_DATA);
                }
                self.execute_once(number, hash, reply, |keyspace, reply| {
                    if !level.measures_contents {
                        reply.unmeasured();
                    }
                    let mut inner = Replies { n, hash: 0, level };
                    keyspace.apply_transaction_now(watches, steps, seed, &mut inner, reply);
                    true
                })
            });
            if let Err(error) = outcome {
                reply.error(&error);
            }
            reply.end(begun, exec, &[b"exec"], CallContext::Client, 0);
        });
    }

    fn apply_transaction_now(
        &mut self,
        watches: &[Watch<'_>],
        steps: &[Step<'_>],
        seed: u64,
        replies: &mut Replies,
        host: &mut dyn Host,
    ) {
        let exec = command::lookup(b"exec").expect("EXEC is in the command table");
        let lacks_memory = |step: &Step<'_>| {
            matches!(
                step, Step::Command { args, .. } if self.lacks_memory_for(self.effective_line(args)).is_some()
            )
        };
        if steps.iter().any(lacks_memory) {
            return replies.write(host, |reply| reply.reject(Some(exec), CallContext::Client, &EXEC_OOM));
        }
        let lacks_room = |step: &Step<'_>| {
            matches!(
                step, Step::Command { db, args } if self.is_write_behind_full(*db, self.effective_line(args))
            )
        };
        if steps.iter().any(lacks_room) {
            return replies.write(host, |reply| {
                reply.reject(Some(exec), CallContext::Client, &EXEC_ORIGIN_BACKLOG_FULL)
            });
        }
        let lines = steps.iter().filter_map(|step| match step {
            Step::Command { args, .. } => Some(&args[..]),
            Step::Local(_) => None,
        });
        if let Some(error) = self.refuses_transaction(lines, watches.iter().map(|watch| watch.key)) {
            return replies.write(host, |reply| reply.reject(Some(exec), CallContext::Client, &error));
        }
        // Fencing tokens are checked before the first step, so that no effect happens without a valid claim
        // (R63).
        let mut atomicity = Atomicity::default();
        let mut forecast = Forecast::default();
        let lacks_claim = |step: &Step<'_>| {
            let Step::Command { db, args } = step else { return false };
            let args = self.effective_line(args);
            let Some(command) = command::named(args) else { return false };
            atomicity.note(command);
            forecast.note(command, args);
            self.lacks_claim_for(*db, command, args)
        };
        if steps.iter().any(lacks_claim) && !is_injected(Bug::FencingTokenUnchecked) {
            return replies
                .write(host, |reply| reply.reject(Some(exec), CallContext::Client, &EXEC_NO_CLAIM));
        }
        if watches
            .iter()
            .any(|watch| self.watch_broken(watch.db, watch.key, watch.as_of_version, watch.existed))
        {
            replies.write(host, |reply| {
                let begun = reply.begin();
                reply.null_array();
                reply.end(begun, exec, &[b"exec"], CallContext::Client, 0);
            });
            return;
        }
        let n = replies.n as u64;
        let seed_of = |i: usize| Random::for_command(seed, n, 1 + i as u64);
        if let Some(error) = self.failure_of_atomic(steps, atomicity, &seed_of) {
            return replies.write(host, |reply| reply.reject(Some(exec), CallContext::Client, &error));
        }
        self.budget.forget_dry_run();
        if let Err(limit) = self.run_within_limits(steps, forecast, &seed_of, replies, host) {
            replies.write(host, |reply| {
                reply.reject(Some(exec), CallContext::Client, &limit.transaction_error())
            });
        }
    }

    /// Executes the steps of a transaction, and writes the reply to EXEC. It stops at a step that exceeds a
    /// limit.
    pub(super) fn run_steps(
        &mut self,
        steps: &[Step<'_>],
        seed_of: &dyn Fn(usize) -> u64,
        replies: &mut Replies,
        host: &mut dyn Host,
    ) -> Result<(), Exceeded> {
        let mut begun = CommandStart::default();
        let mut only_reads = false;
        let mut measured = 0;
        replies.write(host, |reply| {
            begun = reply.begin();
            reply.array(steps.len());
            only_reads = reply.has_client() && steps.iter().all(|step| self.read_of(step).is_some());
        });
        for (i, step) in steps.iter().enumerate() {
            if i.is_multiple_of(GROUP)
                && let Some(group) = steps.get(i..i + GROUP)
            {
                self.prefetch_steps(group);
            }
            match step {
                Step::Command { db, args } => {
                    if self.apply_command(*db, args, seed_of(i), only_reads, replies, host) && i >= measured {
                        let rest = || steps[i + 1..].iter().zip((i + 1..).map(seed_of));
                        replies.write(host, |reply| measured = i + 1 + self.reserve_for_reads(rest(), reply));
                    }
                }
                Step::Local(number) => host.local(replies.n, *number),
            }
            if self.budget.enforcement == Enforcement::Enforced {
                self.budget.exceeded().map_or(Ok(()), Err)?;
            }
        }
        let exec = command::lookup(b"exec").expect("EXEC is in the command table");
        replies.write(host, |reply| reply.end(begun, exec, &[b"exec"], CallContext::Client, 0));
        Ok(())
    }

    /// Adds an entry to the running digest: its payload, its effects, its replies and the resulting counters
    /// (R10).
    fn extend_digest(&mut self, payload: &[u8], replies: u64) {
        let keys: usize = self.databases.iter().map(|database| database.table.len()).sum();
        let effects = self.take_effects();
        let meta = &self.meta;
        let words = [meta.index, meta.term, meta.time_ms, meta.version, keys as u64, effects, replies];
        let mut bytes = [0; 7 * 8];
        for (place, word) in bytes.as_chunks_mut::<8>().0.iter_mut().zip(words) {
            place.copy_from_slice(&word.to_le_bytes());
        }
        self.meta.digest = xxh3_64_with_seed(&bytes, xxh3_64_with_seed(payload, meta.digest));
    }
}

/// Appends the hash of an element's reply to that of the replies before it. If those have the hash 0, the
/// result is `reply`.
pub(super) fn chain_replies(before: u64, reply: u64) -> u64 {
    before.rotate_left(23).wrapping_mul(0x9fb2_1c65_1e98_df25) ^ reply
}

/// The progress through the current entry.
pub(super) struct Progress<'a> {
    pub(super) header: &'a Header,
    /// The gateway node and its start counter; `None` if the batch is skipped.
    gateway: Option<(u64, u64)>,
    /// The hash of all replies.
    pub(super) replies: u64,
    /// The number of elements processed.
    pub(super) commands: usize,
    /// The last element was rejected, so the elements that follow it on its connection are rejected too.
    pub(super) is_rejecting: bool,
    pub(super) growth: Growth,
}

impl Progress<'_> {
    /// The context for serving blocked clients after the current element.
    pub(super) fn unblock_context(&self) -> unblock::ElementContext {
        unblock::ElementContext { n: self.commands, seed: self.header.seed, gateway: self.gateway }
    }
}

/// As a host, a reply receives the replies of all commands.
impl Host for Reply<'_> {
    fn reply(&mut self, _n: usize, run: &mut dyn FnMut(&mut Reply<'_>)) {
        run(self);
    }
}

/// The replies of one element.
#[derive(Clone, Copy)]
pub(crate) struct Replies {
    pub(super) n: usize,
    hash: u64,
    level: &'static Behaviour,
}

impl Replies {
    pub(super) fn write(&mut self, host: &mut dyn Host, mut write: impl FnMut(&mut Reply<'_>)) {
        let mut calls = 0;
        host.reply(self.n, &mut |reply| {
            calls += 1;
            reply.start_hash(self.hash, self.level);
            write(reply);
            self.hash = reply.hash();
        });
        assert_eq!(calls, 1, "a host calls `run` exactly once");
    }

    /// Writes the reply to a blocked command, unless it stays blocked.
    pub(crate) fn reply_to_blocked(
        hash: &mut u64,
        level: &'static Behaviour,
        host: &mut dyn Host,
        client: BlockedId,
        run: &mut dyn FnMut(&mut Reply<'_>) -> bool,
    ) {
        let mut calls = 0;
        host.reply_to_blocked(client, &mut |reply| {
            calls += 1;
            reply.start_hash(*hash, level);
            let is_answered = run(reply);
            *hash = reply.hash();
            is_answered
        });
        assert_eq!(calls, 1, "a host calls `run` exactly once");
    }
}
