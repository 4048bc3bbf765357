//! The periodic sweep of a replica: fails commands that time out, repeats the internal writes that may have
//! been lost, and starts the upkeep of the disk.

use std::rc::Rc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use quorate_env::{Instant, MemoryUse, clock};

use super::stall_detection::{Notice, StallDetector};
use super::{Inner, InternalClient, Milestone, Replica};
use crate::client::Client;
use crate::identity::start_records;

/// The interval of the periodic sweep, which checks timeouts and key expiry.
pub(super) const SWEEP_INTERVAL: Duration = Duration::from_millis(100);
/// After this long without a read, a node issues one itself to check that it could serve reads.
const IDLE_READ_INTERVAL: Duration = Duration::from_millis(250);
/// The forwarder reconnects if a batch has been in flight for longer than this.
const FORWARD_TIMEOUT: Duration = Duration::from_millis(1500);
/// The extra timeout per pending byte. It allows for a slow disk or network of 20 MB/s.
const NS_PER_BYTE: u64 = 50;

impl Replica {
    /// Keeps timeouts running while a snapshot is being installed.
    pub(super) fn run_timers(&self) {
        let mut inner = self.shared.inner.borrow_mut();
        self.sweep_if_due(&mut inner);
    }

    /// Sweeps if the interval has passed. The caller must hold the keyspace lock.
    pub(super) fn sweep_if_due(&self, inner: &mut Inner) {
        if Instant::now() < inner.next_sweep {
            return;
        }

        if let Some(late) = StallDetector::process_stall(inner.next_sweep) {
            if inner.identity.is_shard_zero() {
                tracing::warn!(
                    ms = late.as_millis() as u64,
                    "this node stalled: a command took a long time, or the host gave the process no CPU \
                     time"
                );
            }
            // Silence during the stall says nothing about the other nodes.
            inner.gateways.reset();
            inner.outbox.extend_timeouts(late);
            inner.reads.extend_timeouts(late);
            inner.parked.extend_timeouts(late);
        }

        // All shards sweep at the same moment, so that their requests to the leaders share a write.
        inner.next_sweep = clock::next_beat(SWEEP_INTERVAL);
        self.note_clock(inner);
        self.sweep(inner);
    }

    fn sweep(&self, inner: &mut Inner) {
        let allowance = self.transfer_allowance(inner);
        inner.fail_overdue_commands(self.shared.consensus.timing.write_timeout + allowance);

        self.shared.consensus.freshness.set_usual_gap(self.read_gap_max());
        inner.reads.probe_if_idle(self.idle_read_interval());
        self.report_disk_stall(inner);
        inner.reclaimed_at = inner.keyspace.index();
        let leads = inner.target.leader == Some(self.shared.consensus.identity.node_id());
        self.reconnect_stuck_forwarder(inner, leads, allowance);

        if leads && !inner.is_witness {
            self.sweep_as_leader(inner);
        }
        if inner.keyspace.take_expired_seen() {
            // If this write is lost, the next access to the key triggers it again.
            let _ = inner.outbox.write(Rc::new(InternalClient::default()), 0, &[b"\0reclaim"]);
        }
        self.sweep_blocked_clients(inner);

        self.manage_disk(inner);
        self.schedule_snapshot(inner, false);
        self.follow_up_discards(inner);
        self.publish_progress(inner, leads);
    }

    /// Warns when a write or fsync of the log stalls, and when it completes. All shards share the log, so
    /// only shard 0 checks it.
    fn report_disk_stall(&self, inner: &mut Inner) {
        if !inner.identity.is_shard_zero() {
            return;
        }

        match inner.stall_detector.check_disk(&self.shared.consensus.log.stats()) {
            Some(Notice::DiskHangs(time)) => tracing::warn!(
                ms = time.as_millis() as u64,
                "the disk is stalled: a write or fsync of the log has taken this long and has not completed"
            ),
            Some(Notice::DiskDone(time)) => {
                tracing::warn!(ms = time.as_millis() as u64, "the stalled disk operation has completed");
                (inner.options.on_milestone)(Milestone::DiskDone(time));
            }
            None => {}
        }
    }

    /// Proposes the entries that only the leader is responsible for.
    fn sweep_as_leader(&self, inner: &mut Inner) {
        // Keys expire only when an entry advances the log's time (R2).
        let now_ms = self.shared.consensus.clock.now_ms();
        if inner.keyspace.next_expiry().is_some_and(|expiry_ms| expiry_ms <= now_ms) {
            inner.outbox.tick();
        }

        self.record_starts(inner);
        self.drop_orphaned_blocked_clients(inner);
    }

    /// Repeats the requests of blocked clients that have failed or are overdue, and removes what this node's
    /// earlier runs have left.
    fn sweep_blocked_clients(&self, inner: &mut Inner) {
        let me = self.shared.consensus.identity.node_id();
        let start = self.shared.consensus.identity.start();
        inner.blocked.retry_failed(inner.keyspace.index());

        let gateways: Vec<_> = inner.hosting.subscribers().chain([(me, start)]).collect();
        for waiter in inner.keyspace.exclusive().overdue_fetches(&gateways) {
            inner.blocked.mark_ready(waiter);
            inner.hosting.notify_ready(waiter);
        }

        if inner.keyspace.has_blocked_before(me, start) || inner.keyspace.has_txns_before(me, start) {
            // Any batch of this run cleans up after earlier runs.
            inner.outbox.tick();
        }
    }

    /// Updates what this replica reports to probes and to non-hosting nodes.
    fn publish_progress(&self, inner: &mut Inner, leads: bool) {
        let mut probe = self.shared.consensus.probe.lock().expect("not poisoned");
        probe.applied = inner.keyspace.index();
        probe.digest = (inner.keyspace.index(), inner.keyspace.digest());
        probe.term = inner.target.term;
        probe.leader = leads;

        let view = self.shared.consensus.view();
        self.limit_follower_log(inner, &view);
        self.publish_copy_status(inner);
        inner.send_keepalive();
        let memory_is_short = self.shared.consensus.proposer.memory_short.load(Ordering::Relaxed);
        inner.hosting.send_heartbeat(&inner.keyspace, &view, memory_is_short);
        inner.dispatcher.non_hosting_interest = inner.hosting.interest();

        probe.last = view.last;
        if !view.is_leader {
            self.shared.consensus.identity.forget_acknowledged(view.term);
        }
        probe.matched = view.matched;
    }

    /// After this long without a read, this replica issues one itself.
    fn idle_read_interval(&self) -> Duration {
        let consensus = &self.shared.consensus;
        if consensus.identity.is_shard_zero() {
            IDLE_READ_INTERVAL
        } else {
            IDLE_READ_INTERVAL.max(consensus.timing.election.1)
        }
    }

    /// The longest time between two linearizable reads of a healthy replica. An idle one issues them at its
    /// sweeps.
    #[must_use]
    pub fn read_gap_max(&self) -> Duration {
        SWEEP_INTERVAL * (self.idle_read_interval().as_millis() / SWEEP_INTERVAL.as_millis() + 1) as u32
    }

    /// The extra timeout for pending commands, because large entries of this node and of others are ahead of
    /// them.
    fn transfer_allowance(&self, inner: &Inner) -> Duration {
        let bytes = inner.outbox.bytes() + self.memory().used_by(MemoryUse::Bus);
        Duration::from_nanos(bytes as u64 * NS_PER_BYTE)
    }

    /// Reconnects the forwarder if it seems stuck. TCP would take minutes to notice a dead connection.
    fn reconnect_stuck_forwarder(&self, inner: &mut Inner, leads: bool, allowance: Duration) {
        let is_stuck = inner.outbox.oldest_in_flight().is_some_and(|age| age > FORWARD_TIMEOUT + allowance);
        let Some(leader) = inner.target.leader else { return };

        if is_stuck && !leads && inner.is_forwarder_connected {
            tracing::info!(leader, "forwarded writes get no response from the leader: reconnecting");
            inner.is_forwarder_connected = false;
            inner.forwarder = Some(self.shared.consensus.forwarder(leader));
        }
    }

    /// On the leader: records each member's start count in the log, so that an older copy of a data directory
    /// can be detected (R5).
    fn record_starts(&self, inner: &mut Inner) {
        for (id, start, nonce) in self.shared.consensus.identity.unrecorded_starts() {
            // Propose once per term, because a proposal may be lost with its leader.
            if inner.starts_proposed.insert((inner.target.term, id, start, nonce)) {
                let [name, value] = start_records::encode(id, (start, nonce));
                let client: Rc<dyn Client> = Rc::new(InternalClient::default());
                let line = [start_records::RECORD, name.as_bytes(), value.as_bytes()];
                let _ = inner.outbox.write(client, 0, &line);
            }
        }
    }

    /// On the leader: unblocks the commands of gateway nodes that have exited, have been silent for long, or
    /// were removed. Those commands must not consume elements that no client would receive.
    fn drop_orphaned_blocked_clients(&self, inner: &mut Inner) {
        let consensus = &self.shared.consensus;
        let waiting = inner.keyspace.blocked_gateways();
        if waiting.is_empty() {
            return;
        }

        let max_wait = consensus.timing.write_timeout * 2;
        let heard = consensus.last_contacts();
        let down = consensus.peers.down();
        for (node, start) in inner.gateways.gone(waiting, &heard, &down, max_wait) {
            tracing::info!(
                node,
                "dropping the blocked clients of a node that is down or has been silent for too long"
            );

            let [node, start, term] = [node, start, inner.target.term].map(|n| n.to_string());
            let client: Rc<dyn Client> = Rc::new(InternalClient::default());
            let line: [&[u8]; 4] = [b"\0drop-waiters", node.as_bytes(), start.as_bytes(), term.as_bytes()];
            // If this write is lost, a later sweep repeats it.
            let _ = inner.outbox.write(client, 0, &line);
        }
    }
}

impl Inner {
    /// Fails the writes, reads and parked commands that have waited longer than `limit`.
    fn fail_overdue_commands(&mut self, limit: Duration) {
        for (batch, failure) in self.outbox.expire(limit, self.applied_term) {
            self.fail_batch(batch, failure);
        }
        for batch in self.reads.expire(limit) {
            self.fail_reads(batch);
        }
        for run in self.parked.expire(limit) {
            self.fail_parked(run);
        }
    }
}
