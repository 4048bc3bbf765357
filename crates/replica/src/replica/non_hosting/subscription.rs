//! The subscription of a non-hosting node: finds the shard's leader and processes its stream of replies and
//! events.

use std::cell::Cell;
use std::io;
use std::time::Duration;

use bytes::Bytes;
use quorate_env::{Instant, clock, timeout};
use quorate_inject::inject;
use quorate_keyspace::batch::parse_header;
use quorate_keyspace::{BlockedId, CommandError, GatewayCursor, Keyspace, KeyspaceEvent, Position};
use quorate_log::IndexTerm;
use serde::de::DeserializeOwned;
use tokio::sync::oneshot;
use tokio::task::spawn_local;

use super::messages::{ToHost, ToNonHost};
use super::recorded_replies::Recording;
use crate::codec::{decode, decode_first, encode};
use crate::raft::consensus::RaftView;
use crate::raft::history::seen_entry::SeenEntries;
use crate::replica::sweep::SWEEP_INTERVAL;
use crate::replica::{Inner, Milestone, Replica, apply};
use crate::transport::Pipe;
use crate::types::NodeId;
use crate::write::failure::Failure;
use crate::write::outbox::Target;
use crate::write::parked::{ParkedItem, ParkedPipeline};

/// A leader that has been silent, or without a quorum, for this long may have been replaced.
const LEADER_SUSPECT_AFTER: Duration = Duration::from_millis(250);
/// If no other leader is found, the node reconnects after this long.
const RECONNECT_AFTER: Duration = Duration::from_secs(3);
/// The initial retry delay.
const RETRY_DELAY_MIN: Duration = Duration::from_millis(1);
/// The maximum retry delay.
const RETRY_DELAY_MAX: Duration = Duration::from_millis(8);

/// What the leader has reported about itself in a heartbeat.
struct LeaderStatus {
    target: Target,
    has_quorum: bool,
}

impl Replica {
    /// Keeps a subscription open for as long as this node does not host the shard.
    pub(super) async fn run_subscription(self) {
        let seen = SeenEntries::new(self.consensus().clone());
        tokio::select! {
            biased;
            () = self.subscribe_to_leaders(&seen) => {}
            never = seen.run() => match never {},
        }
    }

    /// The last entry that the leader has reported.
    fn last_seen(&self) -> IndexTerm {
        self.with_keyspace(|keyspace| (keyspace.index(), keyspace.term()))
    }

    /// Subscribes to one leader after the other. Returns when this node hosts the shard.
    async fn subscribe_to_leaders(&self, seen: &SeenEntries) {
        let consensus = self.consensus();
        let mut checked = None;
        loop {
            if let Some(leader) = consensus.find_leader().await {
                // A leader refuses subscriptions while it catches up, so the same check comes due many times.
                let check = (leader, consensus.identity.known_runs(leader), self.last_seen());
                if checked.replace(check.clone()) != Some(check) {
                    seen.check_with(leader, self.last_seen());
                }

                let heard = Cell::new(Instant::now());
                tokio::select! {
                    biased;
                    ended = self.receive_from_leader(leader, &heard, seen) => {
                        tracing::debug!(leader, ?ended, "the subscription to the leader ended");
                    }
                    () = self.until_replaced(leader, &heard) => {}
                }

                let mut inner = self.shared.inner.borrow_mut();
                let Some(non_hosting) = &mut inner.non_hosting else { return };
                non_hosting.sender = None;
                // That makes the callers repeat their requests.
                non_hosting.pending.clear();
                non_hosting.tracks = false;
                consensus.host_state.set_leader_view(Some(RaftView { leader: None, ..consensus.view() }));
                drop(inner);
                self.set_target(Target::default());
            }
            consensus.pause(RETRY_DELAY_MAX).await;
        }
    }

    /// Returns when another node leads, or when `leader` has not confirmed a quorum for too long. `heard` is
    /// the time of its last confirmation.
    async fn until_replaced(&self, leader: NodeId, heard: &Cell<Instant>) {
        let consensus = self.consensus();
        while heard.get().elapsed() < consensus.request_timeout(leader, RECONNECT_AFTER) {
            clock::sleep_until(heard.get() + LEADER_SUSPECT_AFTER).await;
            if heard.get().elapsed() >= LEADER_SUSPECT_AFTER
                && consensus.find_leader().await.is_some_and(|now| now != leader)
            {
                return;
            }
            consensus.pause(RETRY_DELAY_MAX).await;
        }
    }

    /// Subscribes to `leader`, and processes its messages until the connection ends.
    async fn receive_from_leader(
        &self,
        leader: NodeId,
        heard: &Cell<Instant>,
        seen: &SeenEntries,
    ) -> io::Result<()> {
        let Pipe { tx, mut rx } = self.consensus().connect_as_non_hosting(leader);
        let _has_room = tx.try_send(encode(&ToHost::Subscribe(self.with_keyspace(Keyspace::index))));
        if let Some(non_hosting) = &mut self.shared.inner.borrow_mut().non_hosting {
            non_hosting.sender = Some(tx.clone());
        }
        self.shared.inner.borrow_mut().send_keepalive();

        while let Some(message) = rx.recv().await {
            // The local log always lags the leader's stream a little. Pause the stream so that the log can
            // catch up.
            if self.take_catch_up_signal() {
                clock::sleep(SWEEP_INTERVAL).await;
            }

            let this = self.clone();
            let sender = tx.downgrade();
            // The subscription may end before the executor runs this.
            let hear = move || {
                if sender.strong_count() > 1 { this.handle_leader_message(&message) } else { Ok(false) }
            };
            if self.on_executor(hear).await? {
                heard.set(Instant::now());
            }
            seen.advance(self.last_seen());
        }
        Ok(())
    }

    /// Whether the local log has come close to the leader's stream since the last call.
    fn take_catch_up_signal(&self) -> bool {
        let mut inner = self.shared.inner.borrow_mut();
        inner.non_hosting.as_mut().is_some_and(|state| std::mem::take(&mut state.catch_up.is_close))
    }

    /// Processes a message from the leader. Returns whether it confirms that the leader has a quorum.
    fn handle_leader_message(&self, mut message: &[u8]) -> io::Result<bool> {
        let host_state = &self.consensus().host_state;
        let mut inner = self.shared.inner.borrow_mut();
        (inner.options.on_milestone)(Milestone::Begin(None));
        let before = inner.keyspace.index();

        // The client ID of each command of the last entry, for the events that follow it.
        let mut authors = Vec::new();
        let mut status = None;
        while !message.is_empty()
            && let Some(non_hosting) = &mut inner.non_hosting
        {
            let decoded;
            (decoded, message) = decode_first(message)?;
            match decoded {
                ToNonHost::Metadata(snapshot) => {
                    let state = Keyspace::from_snapshot(&snapshot).map_err(io::Error::other)?;
                    inner.keyspace.exclusive().install_metadata(state.shard_metadata());
                    inner.report_metadata_changes()?;
                }
                ToNonHost::Entry(at, recording) => authors = self.replay(&mut inner, at, &recording),
                ToNonHost::Events(items, is_own) => {
                    let events: Vec<KeyspaceEvent> = items.into_iter().map(Into::into).collect();
                    (inner.options.event_sink.on_events)(&events, if is_own { &authors } else { &[] });
                }
                ToNonHost::Displaced(waiter, payload) => inner.displace(waiter, payload.into()),
                ToNonHost::Ready(waiter) => inner.blocked.mark_ready(waiter),
                ToNonHost::CaughtUp(last, waiters) => inner.on_caught_up(last, &waiters),
                ToNonHost::ExpiringMembers(keys) => non_hosting.expiring_members = keys,
                ToNonHost::Tracks => inner.dispatcher.invalidate_all(),
                ToNonHost::Progress(at) => {
                    inner.keyspace.exclusive().set_position(at);
                    inner.applied_term = at.term;
                    inner.dispatcher.deliver(at.index);
                    host_state.set_commit_index(at.index);
                }
                ToNonHost::Heartbeat { view, figures, has_leftovers } => {
                    non_hosting.figures = figures;
                    if has_leftovers {
                        inner.outbox.tick();
                    }
                    let target = Target { term: view.term, leader: view.leader };
                    status = Some(LeaderStatus { target, has_quorum: self.leader_has_quorum(&view) });
                    host_state.set_leader_view(Some(RaftView { is_leader: false, ..view }));
                }
                ToNonHost::Response(number, answer) => {
                    if let Some(asker) = non_hosting.pending.remove(&number) {
                        let _has_given_up = asker.send(answer);
                    }
                }
            }
        }

        // Client tracking was switched on or off, and the leader does not know yet.
        if let Some(non_hosting) = &inner.non_hosting
            && non_hosting.tracks != inner.options.event_sink.interest.get().keys
        {
            inner.send_keepalive();
        }
        if inner.keyspace.index() != before {
            (inner.options.on_milestone)(Milestone::Applied);
        }
        drop(inner);
        self.shared.wakeup.notify_one();

        let Some(LeaderStatus { target, has_quorum }) = status else { return Ok(false) };
        self.set_target(target);
        Ok(has_quorum)
    }

    /// Whether the leader whose view this is has heard from a majority recently.
    fn leader_has_quorum(&self, view: &RaftView) -> bool {
        if view.voters.len() == 1 {
            return true;
        }
        let Some(silence_ms) = view.quorum_ms else { return false };

        let limit = match view.leader {
            Some(id) => self.consensus().request_timeout(id, LEADER_SUSPECT_AFTER),
            None => LEADER_SUSPECT_AFTER,
        };
        Duration::from_millis(silence_ms) < limit
    }

    /// Replays an entry's replies to its clients. Returns the client ID of each command.
    fn replay(&self, inner: &mut Inner, at: Position, recording: &Recording) -> Vec<u64> {
        let header = parse_header(&recording.header).unwrap_or_default();
        inner.keyspace.exclusive().set_position(at);

        if recording.is_skipped() {
            inner.outbox.on_skipped(&header);
        } else {
            // Apply executes batches in order, so the earlier ones were applied too. Their replies are lost.
            inner.fail_lost_replies(GatewayCursor {
                start: header.gateway_start,
                epoch: header.gateway_epoch,
                seq: header.gateway_seq.saturating_sub(1),
            });
        }

        let batch = inner.outbox.to_be_applied(&header).and_then(|batch| batch.wire.clone());
        let prepared = inner.outbox.prepared.commands();
        let mut host = apply::GatewayHost::new(
            &mut inner.outbox,
            &mut inner.blocked,
            header,
            at.index,
            &*inner.options.on_milestone,
            &inner.progress,
        );
        host.names_authors = true;
        recording.replay(&mut host, batch.as_deref(), &prepared, &inner.keyspace);
        host.count(&mut inner.stats, &mut inner.latencies.writes);
        let apply::GatewayHost { parked, authors, .. } = host;

        // Tracking may have missed some keys that clients have read.
        if recording.is_abridged() {
            inner.dispatcher.invalidate_all();
        }
        for run in parked {
            if run.is_rerouted {
                inner.reroute(run)
            } else {
                drop(spawn_local(self.clone().park_until_unlocked(run)))
            }
        }
        authors
    }

    /// Parks commands that hit a lock, and resubmits them once it is released. This node has no locks in its
    /// keyspace, so it polls the leader.
    async fn park_until_unlocked(self, run: ParkedPipeline) {
        let Some(ParkedItem::Write(payload, ..)) = run.items.first() else {
            unreachable!("a parked run starts with a write")
        };

        let payload = Bytes::copy_from_slice(payload);
        let mut pause = RETRY_DELAY_MIN;
        let is_free = async {
            while self.would_stop(payload.clone()).await.unwrap_or(true) {
                clock::sleep(pause).await;
                pause = (pause * 2).min(RETRY_DELAY_MAX);
            }
        };

        let time_left = self.consensus().timing.write_timeout.saturating_sub(run.since.elapsed());
        match timeout(time_left, is_free).await {
            Ok(()) => self.resubmit(run),
            Err(_) => self.shared.inner.borrow_mut().fail_parked(run),
        }
    }

    /// Sends a request to the leader, retrying for up to `limit`. Returns `None` if this node hosts the
    /// shard.
    pub(super) async fn request_from_leader<T: DeserializeOwned>(
        &self,
        limit: Duration,
        message: impl Fn(u64) -> ToHost,
    ) -> Result<Option<T>, CommandError> {
        let send = || {
            let mut inner = self.shared.inner.borrow_mut();
            let non_hosting = inner.non_hosting.as_mut()?;
            non_hosting.last_request_id += 1;
            let id = non_hosting.last_request_id;

            // If the request cannot be sent, `asker` is dropped, which fails the attempt at once.
            let (asker, answer) = oneshot::channel();
            if let Some(sender) = &non_hosting.sender
                && sender.try_send(encode(&message(id))).is_ok()
            {
                non_hosting.pending.insert(id, asker);
            }
            Some(answer)
        };

        let asking = async {
            loop {
                if let Ok(Ok(answer)) = send()?.await.map(|bytes| decode(&bytes)) {
                    return Some(answer);
                }
                clock::sleep(RETRY_DELAY_MAX).await;
            }
        };
        timeout(limit, asking).await.map_err(|_| Failure::NoQuorum.error())
    }
}

impl Inner {
    /// Handles the end of the recordings that the leader has retained. A batch up to `last` that is still in
    /// flight was applied, and must not time out as not applied (R14).
    fn on_caught_up(&mut self, last: Option<GatewayCursor>, waiters: &[BlockedId]) {
        inject!(NonHostingMissesNothing => return);
        self.reconcile(last, waiters);
    }

    /// Sends the leader a keepalive with this node's tracking state and pinned snapshots.
    pub(in crate::replica) fn send_keepalive(&mut self) {
        let Some(non_hosting) = &mut self.non_hosting else { return };
        non_hosting.catch_up.target = self.keyspace.index();
        non_hosting.tracks = self.options.event_sink.interest.get().keys;

        non_hosting.pins.retain(|pin| pin.strong_count() > 0);
        let pins = non_hosting.pins.iter().filter_map(|pin| pin.upgrade().as_deref().copied()).collect();
        if let Some(sender) = &non_hosting.sender {
            let _said_again_soon =
                sender.try_send(encode(&ToHost::Keepalive { tracks: non_hosting.tracks, pins }));
        }
    }
}
