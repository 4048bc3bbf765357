//! The replica's event loop: handles Raft events, sends batches and read index requests, and runs background
//! work.
//!
//! An iteration waits for an event, applies all committed entries, executes the reads that are ready, and
//! then sends what the clients have submitted meanwhile.

use std::collections::VecDeque;
use std::io;
use std::rc::Rc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use bytes::Bytes;
use futures_util::FutureExt;
use quorate_env::{Instant, LocalBoxFuture, clock};
use quorate_inject::{Bug, is_injected};
use quorate_keyspace::{MemoryStamp, Victim};
use tokio::sync::mpsc;

use super::executor::{on_executor, on_executor_locked};
use super::{Inner, InternalClient, Replica, usage_seed};
use crate::raft::state_machine::{ApplyPermit, CommittedEntry, Event};
use crate::transport::messages::ReadIndex;
use crate::transport::{InboxPermit, Publication};
use crate::write::adaptive_batching::BatchPacer;
use crate::write::outbox::{Stamp, Target};

/// How many deleted keys and values are freed per slice of background work.
const GARBAGE_SLICE: usize = 500;
/// Background work runs when the event loop is idle, and gets at least one part in this many (25 %) under
/// load.
const BACKGROUND_SHARE_DIVISOR: u32 = 4;
/// How long a follower trusts the out-of-memory flag of the last batch.
const MEMORY_FLAG_TTL_MS: u64 = 5_000;
/// The maximum number of events taken at once, before other work gets to run.
const EVENTS_PER_ITERATION: usize = 64;

/// The event loop of a replica. Drive it with [`EventLoop::run`].
pub struct EventLoop {
    pub(super) replica: Replica,
    pub(super) batch_pacer: BatchPacer,
    pub(super) events: mpsc::UnboundedReceiver<Event>,
    pub(super) read_indexes: mpsc::UnboundedReceiver<(u64, Option<ReadIndex>)>,
    /// When background work must run next, even under load.
    pub(super) background_due: Instant,
}

impl EventLoop {
    /// Runs the event loop until Raft stops. An error is the reason why the node must exit.
    pub fn run(self) -> LocalBoxFuture<'static, io::Result<()>> {
        Box::pin(async move {
            let span = self.replica.consensus().span();
            let replica = self.replica.clone();
            let turns = tracing::Instrument::instrument(self.run_loop(), span);

            if !replica.consensus().identity.is_witness() {
                replica.resume_non_hosting();
                return turns.await;
            }
            tokio::select! {
                biased;
                ended = turns => ended,
                ended = replica.run_witness() => ended,
            }
        })
    }

    async fn run_loop(mut self) -> io::Result<()> {
        let shared = self.replica.shared.clone();
        let mut sleep = std::pin::pin!(clock::sleep_until(self.replica.next_timer()));
        loop {
            // Wait for something to do. With background work, only let the other tasks run.
            sleep.as_mut().reset(self.replica.next_timer());
            let busy = self.replica.can_write_snapshot() || shared.inner.borrow().is_busy();
            let logged = shared.inner.borrow().growth.total;
            let mut first = None;
            let mut is_idle = false;
            tokio::select! {
                biased;
                event = self.events.recv() => first = Some(event.unwrap_or(Event::Stopped)),
                answer = self.read_indexes.recv() => {
                    let (number, answer) = answer.expect("the replica holds a sender");
                    shared.inner.borrow_mut().reads.on_response(number, answer);
                }
                () = shared.wakeup.notified() => {}
                () = &mut sleep => {}
                () = tokio::task::yield_now(), if busy => is_idle = true,
            }

            if !self.drain(first).await? {
                return Ok(());
            }

            self.update_batch_pacer();
            // An idle iteration has brought no new commands.
            if self.batch_pacer.is_on() && !is_idle {
                self.wait_for_clients().await;
                if !self.drain(None).await? {
                    return Ok(());
                }
            }

            let sweeps = Instant::now() >= shared.inner.borrow().next_sweep;
            let lock = if busy || sweeps { Some(self.replica.lock_keyspace().await) } else { None };
            let has_sent = self.replica.finish_iteration(sweeps);
            if busy {
                self.run_background_work(is_idle, logged);
            }
            drop(lock);
            if !has_sent {
                self.replica.send_large().await;
            }
        }
    }

    /// Passes to adaptive batching how many clients have just got replies, and may return with a command.
    #[inline]
    fn update_batch_pacer(&mut self) {
        let shared = &self.replica.shared;
        let mut inner = shared.inner.borrow_mut();
        let answered = inner.take_replied_count();
        let gathered = inner.outbox.open_len();

        // Waiting gains nothing for a single client, whose next command starts the next batch anyway, or if
        // an entry costs no wake-up.
        let is_single = answered == 1 && gathered == 0;
        let gains_nothing = is_single || (answered > 0 && shared.consensus.log.appends_inline());
        let expected = if gains_nothing { 0 } else { answered };
        self.batch_pacer.on_replies(expected, gathered);
    }

    /// Runs one slice of background work if the loop is idle, for example during a disk write, or if that
    /// work is behind its share. `logged` is the log's total growth at the start of this iteration.
    fn run_background_work(&mut self, is_idle: bool, logged: u64) {
        let began = Instant::now();
        if !is_idle && began < self.background_due {
            return;
        }

        let mut inner = self.replica.shared.inner.borrow_mut();
        let grown = inner.growth.total.saturating_sub(logged);
        self.replica.snapshot_slice(&mut inner, grown);
        inner.digest_slice();
        inner.keyspace.exclusive().free_garbage(GARBAGE_SLICE);
        inner.evictor.report_retained(&inner.keyspace);

        let ended = Instant::now();
        self.background_due = ended + (ended - began) * (BACKGROUND_SHARE_DIVISOR - 1);
    }

    /// Lets the sessions flush their replies, and waits for their next commands as long as adaptive batching
    /// advises.
    async fn wait_for_clients(&mut self) {
        let shared = self.replica.shared.clone();
        let gathered = || shared.inner.borrow().outbox.open_len();
        while self.batch_pacer.should_wait(gathered()) {
            clock::yield_thread();
            tokio::task::yield_now().await;
        }
    }

    /// Takes the pending events, so that one iteration handles them all, and executes whatever is ready.
    /// Returns false if Raft has stopped.
    async fn drain(&mut self, first: Option<Event>) -> io::Result<bool> {
        let replica = &self.replica;
        let mut work = Vec::new();
        let more = std::iter::from_fn(|| self.events.try_recv().ok());
        for event in first.into_iter().chain(more.take(EVENTS_PER_ITERATION)) {
            match event {
                Event::Apply(entries, room) => work.push((entries, room)),
                Event::Stopped => return Ok(false),
                event => {
                    // Raft has sent the entries before this event, so they are applied before it is handled.
                    replica.execute(std::mem::take(&mut work)).await?;
                    replica.handle_event(event).await?;
                }
            }
        }

        while let Ok((number, answer)) = self.read_indexes.try_recv() {
            replica.shared.inner.borrow_mut().reads.on_response(number, answer);
        }
        replica.execute(work).await?;
        Ok(true)
    }
}

/// Entries to apply, and their capacity in the apply queue.
type Entries = (Vec<CommittedEntry>, ApplyPermit);

impl Replica {
    /// Starts as a non-hosting node if the snapshot that was loaded at startup has no data.
    fn resume_non_hosting(&self) {
        let own = self.with_keyspace(|state| state.is_metadata_only().then(|| state.metadata_only_copy()));
        if let Some(own) = own {
            self.become_non_hosting(own);
        }
    }

    /// Applies `work`, and executes the reads whose read index is then applied.
    async fn execute(&self, work: Vec<Entries>) -> io::Result<()> {
        {
            let mut inner = self.shared.inner.borrow_mut();
            if inner.reads.has_due(inner.keyspace.index())
                && let Some(granted) = self.lease_read_index(&inner)
            {
                inner.reads.grant(granted);
            }

            let applied = inner.keyspace.index();
            inner.reads.finish_probe(applied);
            if work.is_empty() && !inner.reads.has_ready(applied) {
                return Ok(());
            }
        }

        if self.do_scans_fill_host() {
            Box::pin(self.advance_scans()).await;
        }

        // The permits limit the entries that wait for apply, so they are held until this function returns.
        let mut permits = Vec::with_capacity(work.len());
        let mut entries = VecDeque::new();
        for (more, permit) in work {
            match entries.is_empty() {
                true => entries = more.into(),
                false => entries.extend(more),
            }
            permits.push(permit);
        }

        // These futures are boxed, so that this rare case does not enlarge the future of the event loop.
        while let Some(position) = self.first_held(&entries) {
            let mut later = entries.split_off(position);
            let held = later.pop_front().expect("the position is that of an entry");
            Box::pin(self.apply_entries(entries)).await?;
            if self.is_non_hosting() {
                // While the members hold, no client has seen this entry, so the copy has caught up.
                let _lock = self.lock_keyspace().await;
                self.host_if_caught_up()?;
            }
            let unchanged = Box::pin(self.hold_before(held)).await?;
            Box::pin(self.apply_entries(unchanged.into_iter().collect())).await?;
            entries = later;
        }
        self.apply_entries(entries).await
    }

    /// The position of the first entry that a [discard](crate::discard) concerns.
    fn first_held(&self, entries: &VecDeque<CommittedEntry>) -> Option<usize> {
        let discards = self.shared.consensus.discards();
        if !discards.may_concern_from(entries.front()?.index) {
            return None;
        }

        let inner = self.shared.inner.borrow();
        let applies_data = !inner.is_witness && inner.non_hosting.as_ref().is_none_or(|it| it.has_copy());
        if !applies_data {
            return None;
        }
        entries.iter().position(|entry| discards.concerns(entry.index))
    }

    /// Applies entries on the executor, and then executes the reads that are ready.
    async fn apply_entries(&self, mut entries: VecDeque<CommittedEntry>) -> io::Result<()> {
        let mut lock = if entries.is_empty() { None } else { Some(self.lock_keyspace().await) };
        let executor = self.shared.inner.borrow().options.executor.clone();

        // The node may begin to host the shard at any entry. The remaining ones are then applied as usual.
        if self.is_non_hosting() {
            let this = self.clone();
            let catch_up = move || {
                entries
                    .into_iter()
                    .filter_map(|entry| this.apply_as_non_hosting(entry).transpose())
                    .collect::<io::Result<_>>()
            };
            let rest;
            (lock, rest) = on_executor_locked(&*executor, lock, catch_up).await;
            entries = rest?;
        }

        loop {
            let this = self.clone();
            let apply = move || this.apply_and_read(entries);
            let pause;
            (lock, (entries, pause)) = on_executor_locked(&*executor, lock, apply).await;
            match pause? {
                Duration::ZERO => return Ok(()),
                pause => clock::sleep(pause).await,
            }
        }
    }

    /// Applies entries and executes reads. Runs on the executor. Returns the remaining entries, and the pause
    /// that must precede them.
    fn apply_and_read(
        &self,
        mut entries: VecDeque<CommittedEntry>,
    ) -> (VecDeque<CommittedEntry>, io::Result<Duration>) {
        let mut inner = self.shared.inner.borrow_mut();
        let pause = inner.apply_all(&mut entries);

        // Evict here, on the executor, because eviction may take as long as the writes that caused it.
        self.enforce_maxmemory(&mut inner);
        self.update_proposal_flags(&mut inner);

        if matches!(pause, Ok(Duration::ZERO)) && inner.execute_reads() {
            self.shared.wakeup.notify_one();
        }
        (entries, pause)
    }

    /// Handles an event other than committed entries.
    async fn handle_event(&self, event: Event) -> io::Result<()> {
        let is_frequent = matches!(event, Event::Published(..));
        let _lock = if is_frequent { None } else { Some(self.lock_keyspace().await) };

        match event {
            Event::Apply(..) | Event::Stopped => unreachable!("the caller handles these events"),
            Event::BuildSnapshot(ack) => self.shared.inner.borrow_mut().begin_snapshot(ack),
            Event::InstallSnapshot(meta, file) => self.install(meta, &file).await?,
            Event::Leader { term, leader } => {
                self.shared.inner.borrow_mut().elected = Target { term, leader };
                if !self.is_non_hosting() {
                    self.set_target(Target { term, leader });
                }
            }
            Event::NonHosting(id, start, pipe) => {
                drop(tokio::task::spawn_local(self.clone().serve_subscription(id, start, pipe)))
            }
            Event::Refused(header) => self.shared.inner.borrow_mut().outbox.refused(&header),
            Event::Published(publication, held) => self.published(publication, held).await,
            Event::Diverged(diverged) => return Err(io::Error::other(diverged)),
            Event::Failed(error) => return Err(error),
            Event::Forwarding { open } => {
                let mut inner = self.shared.inner.borrow_mut();
                inner.is_forwarder_connected = open;
                inner.outbox.on_connection_change();
            }
        }
        Ok(())
    }

    /// Delivers a message published on another node. Uses the executor if matching the subscribers may be
    /// slow.
    async fn published(&self, publication: Publication, held: InboxPermit) {
        let (takes_time, executor) = {
            let inner = self.shared.inner.borrow();
            (inner.dispatcher.is_slow(&publication), inner.options.executor.clone())
        };

        let this = self.clone();
        let hand_out = move || {
            let mut inner = this.shared.inner.borrow_mut();
            let index = inner.keyspace.index();
            inner.dispatcher.published(publication, held, index);
        };
        if takes_time {
            on_executor(&*executor, hand_out).await;
        } else {
            hand_out();
        }
    }

    /// When the next iteration is due without an event. A retry that cannot be sent yet is left out: it waits
    /// for a leader or a connection, which arrive as events, and an expired timer would cause a busy loop
    /// until then.
    fn next_timer(&self) -> Instant {
        let inner = self.shared.inner.borrow();
        let resend = inner.outbox.resend_at().filter(|_| self.can_send(&inner));
        let timers = [resend, inner.blocked.next_timer(), inner.hosting.due(&inner.keyspace)];
        timers.into_iter().flatten().fold(inner.next_sweep, Instant::min)
    }

    /// Whether a leader is known and reachable.
    fn can_send(&self, inner: &Inner) -> bool {
        let me = self.shared.consensus.identity.node_id();
        !inner.is_witness
            && inner.target.leader.is_some_and(|leader| leader == me || inner.is_forwarder_connected)
    }

    /// Directs batches and read index requests to another leader or term.
    pub(super) fn set_target(&self, target: Target) {
        let mut inner = self.shared.inner.borrow_mut();
        if inner.target == target {
            return;
        }

        inner.stats.leader_changes += u64::from(target.leader.is_some());
        if !is_injected(Bug::CachesOutliveLeader) {
            inner.dispatcher.invalidate_all();
        }
        inner.gateways.reset();
        if let Some(leader) = target.leader
            && inner.target.leader != Some(leader)
        {
            (inner.options.on_leader)(leader);
        }
        inner.target = target;

        let Inner { hosting, keyspace, .. } = &mut *inner;
        hosting.send(keyspace);
        hosting.close_subscriptions();

        inner.outbox.new_target();
        if target.leader.is_some() && is_injected(Bug::BlockedCommandResubmitted) {
            inner.register_again();
        }
        inner.reads.cancel_requests();

        // The forwarder reports when it is connected. Only then are batches sent.
        inner.is_forwarder_connected = false;
        let me = self.shared.consensus.identity.node_id();
        inner.forwarder = target.leader.filter(|id| *id != me).map(|id| self.shared.consensus.forwarder(id));
    }

    /// The second half of an iteration: acts on the events that were handled. If it `sweeps`, it needs the
    /// keyspace lock. Returns false if it leaves the outbox to [`Self::send_large`].
    fn finish_iteration(&self, sweeps: bool) -> bool {
        let mut inner = self.shared.inner.borrow_mut();
        let queued = inner.outbox.bytes() + inner.reads.bytes();
        inner.queued.set(queued);

        if sweeps {
            self.sweep_if_due(&mut inner);
        }
        self.service_blocked_clients(&mut inner);
        self.enforce_maxmemory(&mut inner);
        self.update_proposal_flags(&mut inner);
        self.reclaim(&mut inner);

        let is_small = !inner.outbox.has_large_batch();
        if is_small {
            let batches = self.take_sendable(&mut inner);
            self.send(&inner, batches);
        }
        self.request_read_indexes(&mut inner);

        let Inner { hosting, keyspace, .. } = &mut *inner;
        if hosting.is_on {
            hosting.send(keyspace);
        }
        is_small
    }

    /// Uses the executor, because a batch is copied when it is trimmed or gets a new header (R20).
    async fn send_large(&self) {
        let this = self.clone();
        let batches = self.on_executor(move || this.take_sendable(&mut this.shared.inner.borrow_mut())).await;
        self.send(&self.shared.inner.borrow(), batches);
    }

    /// Fetches the data that is ready for blocked commands, and proposes to unblock those that have timed
    /// out.
    fn service_blocked_clients(&self, inner: &mut Inner) {
        for (waiter, release) in self.shared.released.take() {
            inner.blocked.release(waiter, release);
        }

        let Inner { blocked, outbox, .. } = inner;
        blocked.fetch(|client, waiter| outbox.write(client, 0, &[b"\0fetch", &waiter.to_bytes()]).is_ok());
        blocked.send_unblocks(|client, waiter, release| {
            outbox.write(client, 0, &[b"\0unblock", &waiter.to_bytes(), release.as_arg()]).is_ok()
        });
    }

    /// On the leader: evicts keys, or has commands refused, while memory is above `maxmemory`.
    fn enforce_maxmemory(&self, inner: &mut Inner) {
        let leads = inner.target.leader == Some(self.shared.consensus.identity.node_id());
        let memory = (inner.options.memory)();
        inner.keyspace.set_free_memory(memory.free);
        self.shared.consensus.proposer.memory.store(inner.keyspace.memory_stamp().0, Ordering::Relaxed);

        let Inner { evictor, outbox, keyspace, is_witness, .. } = inner;
        let mut is_short = false;
        if !leads {
            evictor.on_not_leading();
            evictor.report_retained(keyspace);
        } else if !*is_witness {
            is_short =
                evictor.check(keyspace, &memory, |client, db, args| outbox.write(client, db, args).is_ok());
        }
        self.shared.consensus.proposer.memory_short.store(is_short, Ordering::Relaxed);
    }

    /// Takes the shared keys of an active-active region that the leader wants to evict. Each must come back
    /// through [`Self::decide_evictions`].
    #[must_use]
    pub fn eviction_candidates(&self) -> Vec<Victim> {
        self.shared.inner.borrow_mut().evictor.take_candidates()
    }

    /// Evicts the candidates for which the flag is set.
    pub fn decide_evictions(&self, candidates: Vec<(Victim, bool)>) {
        let evictor = &mut self.shared.inner.borrow_mut().evictor;
        for (candidate, evicts) in candidates {
            evictor.decide(candidate, evicts);
        }
        self.shared.wakeup.notify_one();
    }

    /// Active expiry. While no client writes, the leader reclaims expired keys as fast as it can. If another
    /// entry arrived since the last check, it waits for the next sweep, because client entries reclaim keys
    /// too.
    fn reclaim(&self, inner: &mut Inner) {
        let leads = inner.target.leader == Some(self.shared.consensus.identity.node_id());
        let index = inner.keyspace.index();
        let is_quiet = leads && inner.outbox.is_idle() && index <= inner.reclaimed_at + 1;
        if is_quiet && inner.keyspace.has_expired() {
            inner.reclaimed_at = index;
            let _ = inner.outbox.write(Rc::new(InternalClient::default()), 0, &[b"\0reclaim"]);
        }
    }

    /// Updates two values that the leader stamps on batches: whether there are too few replicas for scripts
    /// to write, and the cluster version.
    fn update_proposal_flags(&self, inner: &mut Inner) {
        let wanted = inner.keyspace.replicas_to_write();
        let lacks = wanted > 0 && inner.membership.voter_ids().count() <= wanted;
        let proposer = &self.shared.consensus.proposer;
        proposer.few_replicas.store(lacks, Ordering::Relaxed);
        proposer.level.store(inner.keyspace.level().level, Ordering::Relaxed);
    }

    /// The memory that this node's host can spare for a request.
    #[must_use]
    pub fn memory_stamp(&self) -> MemoryStamp {
        MemoryStamp(self.shared.consensus.proposer.memory.load(Ordering::Relaxed))
    }

    /// Whether a command that may need memory would be refused now. The leader checks its own memory. Other
    /// nodes use the flag of the last batch, but only if it is recent: while all writes are refused, no batch
    /// arrives to clear it.
    #[must_use]
    pub fn memory_is_short(&self) -> bool {
        let inner = self.shared.inner.borrow();
        let keyspace = &inner.keyspace;
        let memory = (inner.options.memory)();
        if inner.target.leader == Some(self.shared.consensus.identity.node_id()) {
            return inner.evictor.is_short(keyspace, &memory);
        }

        let age_ms = self.shared.consensus.clock().now_ms().saturating_sub(keyspace.time_ms());
        let has_limit = memory.limit > 0 || memory.is_host_full;
        let is_flagged = has_limit && keyspace.memory_is_short() && age_ms < MEMORY_FLAG_TTL_MS;
        is_flagged || inner.leader_memory_is_short()
    }

    /// The values that this node, as leader, stamps on a batch.
    fn stamp(&self) -> Stamp {
        let consensus = &self.shared.consensus;
        Stamp {
            time_ms: consensus.clock.now_ms(),
            seed: consensus.env.random.next_seed(),
            memory_short: consensus.proposer.memory_short.load(Ordering::Relaxed),
            few_replicas: consensus.proposer.few_replicas.load(Ordering::Relaxed),
            in_outage: consensus.freshness.is_in_outage(),
            memory: MemoryStamp(consensus.proposer.memory.load(Ordering::Relaxed)),
        }
    }

    /// Passes the log's time to the clock, and this node's time to the keyspace for LRU and LFU data and for
    /// the history.
    pub(super) fn note_clock(&self, inner: &mut Inner) {
        let consensus = &self.shared.consensus;
        consensus.clock.record_log_time(consensus.shard(), inner.keyspace.time_ms());

        let now_ms = consensus.clock.now_ms();
        let limits = (inner.options.limits)();
        let keyspace = inner.keyspace.exclusive();
        keyspace.set_access_clock(now_ms / 1000, usage_seed(&consensus.identity));
        keyspace.set_history(limits.history_keep.as_millis() as u64, limits.history_bytes_max, now_ms);
    }

    /// The pending batches, if the leader is reachable and not too many are in flight.
    fn take_sendable(&self, inner: &mut Inner) -> Vec<Bytes> {
        if !self.can_send(inner) {
            return Vec::new();
        }

        let leads = inner.target.leader == Some(self.shared.consensus.identity.node_id());
        let stamp = || if leads { self.stamp() } else { Stamp::default() };
        inner.outbox.take_sendable(inner.target, inner.keyspace.level().level, stamp)
    }

    /// Forwards batches to the leader, or proposes them if this node leads.
    fn send(&self, inner: &Inner, batches: Vec<Bytes>) {
        if batches.is_empty() {
            return;
        }

        if let Some(forwarder) = &inner.forwarder {
            for batch in batches {
                forwarder.send(batch);
            }
        } else {
            // A proposal rarely has to wait, and only then needs a task. This poll must reach the lock that
            // keeps proposals in order.
            let mut proposal = Box::pin(self.shared.consensus.propose(batches));
            if tokio::task::unconstrained(proposal.as_mut()).now_or_never().is_none() {
                tokio::task::spawn_local(proposal);
            }
        }
    }

    /// Starts the requests that the queued reads need.
    fn request_read_indexes(&self, inner: &mut Inner) {
        if inner.forwards_reads() {
            return self.forward_reads(inner);
        }

        while let Some(number) = inner.reads.start_request(inner.keyspace.index()) {
            let shared = self.shared.clone();
            let leader = inner.target.leader;
            tokio::task::spawn_local(async move {
                let answer = shared.consensus.read_index(leader).await;
                // The event loop repeats a failed request at once, which must not become a busy loop.
                if answer.is_none() {
                    shared.consensus.pause(Duration::from_millis(10)).await;
                }
                let _ = shared.read_indexes.send((number, answer));
            });
        }
    }

    /// Whether a snapshot is in progress, and its writer can take another slice.
    pub(super) fn can_write_snapshot(&self) -> bool {
        let inner = self.shared.inner.borrow();
        inner.snapshot_in_progress.as_ref().is_some_and(|building| building.writer.has_capacity())
    }
}

impl Inner {
    /// Whether background work is ready to run.
    fn is_busy(&self) -> bool {
        self.digests.is_busy() || self.keyspace.has_garbage()
    }

    /// The number of writes of this node's clients that got a reply since the last call.
    fn take_replied_count(&mut self) -> usize {
        let writes = self.stats.writes;
        let answered = writes - std::mem::replace(&mut self.writes_seen, writes);
        usize::try_from(answered).unwrap_or(usize::MAX)
    }
}
