//! What a replica does for non-hosting nodes. Every replica retains their recent replies, because it may
//! become the next leader. The leader streams replies and events to them (R42, R43).

use std::collections::{BTreeMap, VecDeque};
use std::pin::Pin;
use std::rc::Rc;
use std::time::Duration;

use bytes::Bytes;
use quorate_env::{Budget, Charge, Instant, MemoryUse};
use quorate_inject::{Bug, is_injected};
use quorate_keyspace::{BlockedId, Interest, Keyspace, KeyspaceEvent};
use tokio::sync::mpsc;
use tokio::task::spawn_local;

use super::messages::{ShardSize, ToHost, ToNonHost};
use super::queries::Query;
use super::recorded_replies::Recording;
use super::remote_requests::RemoteRequests;
use crate::codec::{decode, encode};
use crate::raft::consensus::RaftView;
use crate::replica::{Inner, Replica};
use crate::transport::Pipe;
use crate::types::{NodeId, Role, StoredMembership};
use crate::write::outbox::IN_FLIGHT_MAX;

/// Limits on the replies retained per non-hosting node. Commands whose replies it misses beyond that fail
/// with UNKNOWN.
const KEPT_BYTES_MAX: usize = 16 << 20;
const KEPT_TTL: Duration = Duration::from_secs(30);
/// The minimum interval between progress updates that carry nothing else, for a node that waits for them to
/// pass a read index.
const PROGRESS_INTERVAL: Duration = Duration::from_millis(2);
/// The same for a node that forwards its reads, and wakes blocked clients by them. It is multiplied by the
/// number of subscribers, so that a leader sends no more updates as the cluster grows.
const IDLE_PROGRESS_INTERVAL: Duration = Duration::from_millis(5);
/// A subscriber with more unread messages is disconnected when memory is short.
const UNREAD_MAX: usize = 16;
/// The [`ShardSize`] are recomputed once per this many heartbeats.
const HEARTBEATS_PER_COUNT: u64 = 5;

/// A replica's state for the non-hosting nodes of its shard.
pub(in crate::replica) struct Hosting {
    /// The shard may have, or may have had, non-hosting nodes.
    pub(in crate::replica) is_on: bool,
    kept: BTreeMap<NodeId, RetainedReplies>,
    subscriptions: BTreeMap<NodeId, Subscription>,
    memory: Budget,
    heartbeats: u64,
    figures: ShardSize,
}

struct RetainedReplies {
    /// Each message with its log index, and whether that entry was a batch of the non-hosting node.
    messages: VecDeque<(u64, bool, Bytes)>,
    batches: usize,
    bytes: usize,
    charge: Charge,
    since: Instant,
}

struct Subscription {
    start: u64,
    sender: mpsc::Sender<Bytes>,
    remote_requests: Rc<RemoteRequests>,
    unsent: Vec<u8>,
    tracks: bool,
    /// The node has asked about the keys of a blocked cross-shard command. It asks again whenever the shard
    /// makes progress.
    has_blocked_clients: bool,
    /// The last applied index that was reported to the node, and when.
    reported: (u64, Instant),
}

/// A message that is charged to the memory budget until it is written.
struct Charged {
    bytes: Vec<u8>,
    _charge: Charge,
}

impl AsRef<[u8]> for Charged {
    fn as_ref(&self) -> &[u8] {
        &self.bytes
    }
}

impl Subscription {
    fn push(&mut self, message: &ToNonHost) {
        self.unsent.extend_from_slice(&encode(message));
    }

    /// When the next progress update is due. `None` if there is no progress, or if the node can wait for the
    /// next heartbeat.
    fn progress_due(&self, state: &Keyspace, subscribers: usize) -> Option<Instant> {
        let interval = match self.tracks || !state.level().scales_out {
            true => Some(PROGRESS_INTERVAL),
            false => self.has_blocked_clients.then(|| IDLE_PROGRESS_INTERVAL * subscribers as u32),
        };
        interval.filter(|_| self.reported.0 != state.index()).map(|interval| self.reported.1 + interval)
    }
}

impl Hosting {
    pub(in crate::replica) fn new(memory: Budget) -> Self {
        let (is_on, kept, subscriptions, pulses, figures) = Default::default();
        Self { is_on, kept, subscriptions, memory, heartbeats: pulses, figures }
    }

    /// Whether replies for node `id` must be recorded, because it may be non-hosting when it would apply the
    /// next entry. A learner may be about to leave, or may just have joined.
    pub(in crate::replica) fn records_for(&self, id: NodeId, me: NodeId, members: &StoredMembership) -> bool {
        let members = members.membership();
        let stays = || {
            members.voter_ids().any(|voter| voter == id)
                || members.member(id).is_some_and(|member| member.role != Role::Data)
        };
        self.is_on && id != 0 && id != me && (self.subscriptions.contains_key(&id) || !stays())
    }

    fn keep(&mut self, non_hosting: NodeId, index: u64, is_batch: bool, message: &ToNonHost) {
        let message = encode(message);
        match self.subscriptions.get_mut(&non_hosting) {
            Some(subscription) => subscription.unsent.extend_from_slice(&message),
            None if is_injected(Bug::OnlyLeaderKeepsReplies) => return,
            None => {}
        }
        let since = Instant::now();
        let kept = self.kept.entry(non_hosting).or_insert_with(|| RetainedReplies {
            messages: VecDeque::new(),
            batches: 0,
            bytes: 0,
            charge: self.memory.charge(MemoryUse::Replies),
            since,
        });
        (kept.since, kept.batches, kept.bytes) =
            (since, kept.batches + usize::from(is_batch), kept.bytes + message.len());
        kept.messages.push_back((index, is_batch, message));
        // The node sent this batch only after it had the replies to all but its last few.
        while (kept.batches > IN_FLIGHT_MAX || kept.bytes > KEPT_BYTES_MAX)
            && let Some((_, was_batch, message)) = kept.messages.pop_front()
        {
            (kept.batches, kept.bytes) = (kept.batches - usize::from(was_batch), kept.bytes - message.len());
        }
        kept.charge.set(kept.bytes);
    }

    /// Retains the recordings of an applied entry, and queues them and its events for subscribers.
    pub(in crate::replica) fn applied(
        &mut self,
        state: &Keyspace,
        recordings: BTreeMap<NodeId, Recording>,
        events: &[KeyspaceEvent],
    ) {
        let mut origin = None;
        for (non_hosting, recording) in recordings {
            let is_batch = !recording.is_skipped();
            origin = is_batch.then_some(non_hosting).or(origin);
            self.keep(non_hosting, state.index(), is_batch, &ToNonHost::Entry(state.position(), recording));
        }
        for (non_hosting, subscription) in
            self.subscriptions.iter_mut().filter(|_| !is_injected(Bug::NonHostingGetsNoEvents))
        {
            let wanted = events.iter().filter(|item| {
                subscription.tracks
                    || matches!(item, KeyspaceEvent::Message { .. } | KeyspaceEvent::Notification { .. })
            });
            let items: Vec<_> = wanted.cloned().map(Into::into).collect();
            if !items.is_empty() {
                subscription.push(&ToNonHost::Events(items, origin == Some(*non_hosting)));
            }
        }
    }

    pub(in crate::replica) fn displaced(&mut self, waiter: BlockedId, index: u64, payload: Vec<u8>) {
        self.keep(waiter.node, index, false, &ToNonHost::Displaced(waiter, payload.into()));
    }

    pub(in crate::replica) fn notify_ready(&mut self, waiter: BlockedId) {
        self.subscriptions
            .get_mut(&waiter.node)
            .into_iter()
            .for_each(|subscription| subscription.push(&ToNonHost::Ready(waiter)));
    }

    /// The subscribed nodes, with their start counts.
    pub(in crate::replica) fn subscribers(&self) -> impl Iterator<Item = (NodeId, u64)> {
        self.subscriptions.iter().map(|(id, subscription)| (*id, subscription.start))
    }

    /// Sends changed settings or users to all subscribers.
    pub(in crate::replica) fn send_metadata(&mut self, state: &Keyspace) {
        self.is_on |= state.may_have_non_hosts();
        self.subscriptions.values_mut().for_each(|subscription| subscription.push(&metadata_message(state)));
    }

    /// The kinds of events that the subscribers want.
    pub(in crate::replica) fn interest(&self) -> Interest {
        Interest {
            messages: !self.subscriptions.is_empty(),
            keys: self.subscriptions.values().any(|subscription| subscription.tracks),
        }
    }

    /// Closes all subscriptions. The nodes resubscribe, here or at the new leader.
    pub(in crate::replica) fn close_subscriptions(&mut self) {
        self.subscriptions.clear();
    }

    /// When the next progress update is due.
    pub(in crate::replica) fn due(&self, state: &Keyspace) -> Option<Instant> {
        self.subscriptions
            .values()
            .filter_map(|subscription| subscription.progress_due(state, self.subscriptions.len()))
            .min()
    }

    /// Sends the queued messages.
    pub(in crate::replica) fn send(&mut self, state: &Keyspace) {
        let subscribers = self.subscriptions.len();
        self.subscriptions.retain(|_, subscription| {
            if subscription.unsent.is_empty()
                && subscription.progress_due(state, subscribers).is_none_or(|due| Instant::now() < due)
            {
                return true;
            }
            subscription.reported = (state.index(), Instant::now());
            subscription.push(&ToNonHost::Progress(state.position()));
            let (bytes, mut charge) =
                (std::mem::take(&mut subscription.unsent), self.memory.charge(MemoryUse::Replies));
            (charge.try_set(bytes.len())
                || subscription.sender.max_capacity() - subscription.sender.capacity() < UNREAD_MAX)
                && subscription.sender.try_send(Bytes::from_owner(Charged { bytes, _charge: charge })).is_ok()
        });
    }

    /// Sends the periodic heartbeat, with the shard's Raft state and statistics.
    pub(in crate::replica) fn send_heartbeat(
        &mut self,
        state: &Keyspace,
        view: &RaftView,
        memory_is_short: bool,
    ) {
        self.kept.retain(|_, kept| kept.since.elapsed() < KEPT_TTL);
        if self.subscriptions.is_empty() {
            self.heartbeats = 0;
            return;
        }
        if self.heartbeats.is_multiple_of(HEARTBEATS_PER_COUNT) {
            let databases =
                (0..state.databases()).map(|db| (db, state.stats(db))).filter(|(_, stats)| stats.keys > 0);
            self.figures = ShardSize { databases: databases.collect(), ..ShardSize::of(state) };
            // Nodes that support only cluster version 6 cannot decode this message.
            if state.level().follows_redis_8_8 {
                #[expect(clippy::disallowed_methods, reason = "the figure is for INFO")]
                let keys =
                    self.figures.databases.keys().map(|db| (*db, state.keys_with_expiring_members(*db)));
                let message = ToNonHost::ExpiringMembers(keys.collect());
                self.subscriptions.values_mut().for_each(|subscription| subscription.push(&message));
            }
        }
        (self.heartbeats, self.figures.memory_is_short) = (self.heartbeats + 1, memory_is_short);
        for (non_hosting, subscription) in &mut self.subscriptions {
            let has_leftovers = state.has_blocked_before(*non_hosting, subscription.start)
                || state.has_txns_before(*non_hosting, subscription.start);
            subscription.push(&ToNonHost::Heartbeat {
                view: view.clone(),
                figures: self.figures.clone(),
                has_leftovers,
            });
        }
    }
}

fn metadata_message(state: &Keyspace) -> ToNonHost {
    ToNonHost::Metadata(state.shard_metadata().into_snapshot((0, 0), state.level().level).into())
}

impl Replica {
    /// Serves one run of a non-hosting node for as long as this node leads.
    pub(in crate::replica) async fn serve_subscription(
        self,
        non_hosting: NodeId,
        start: u64,
        Pipe { tx: line, mut rx }: Pipe,
    ) {
        let Some(Ok(ToHost::Subscribe(index))) = rx.recv().await.map(|bytes| decode(&bytes)) else { return };
        let remote_requests = Rc::<RemoteRequests>::default();
        let subscription = Subscription {
            start,
            sender: line,
            remote_requests: remote_requests.clone(),
            unsent: Vec::new(),
            tracks: false,
            has_blocked_clients: false,
            reported: (index, Instant::now()),
        };
        self.accept_subscription(non_hosting, subscription);
        let respond = |number: u64, answer: Pin<Box<dyn Future<Output = Option<Bytes>>>>| {
            let (this, remote_requests) = (self.clone(), remote_requests.clone());
            spawn_local(async move {
                let Some(answer) = answer.await else { return };
                this.with_subscription(non_hosting, &remote_requests, |subscription| {
                    subscription.push(&ToNonHost::Response(number, answer))
                });
            });
        };
        while let Some(Ok(message)) = rx.recv().await.map(|bytes| decode(&bytes)) {
            self.consensus().host_state.note_non_hosting(non_hosting);
            let (this, remote_requests) = (self.clone(), remote_requests.clone());
            match message {
                ToHost::Subscribe(_) => return,
                ToHost::Keepalive { tracks, pins } => {
                    self.with_subscription(non_hosting, &remote_requests, |subscription| {
                        remote_requests.keep_only(&pins);
                        if !std::mem::replace(&mut subscription.tracks, tracks) && tracks {
                            subscription.push(&ToNonHost::Tracks);
                        }
                    })
                }
                ToHost::Query(number, query) => {
                    // The response is ordered with the messages of entries.
                    let answer = move || {
                        let is_for_blocked = matches!(query, Query::MayServe(..));
                        let answer = this.with_keyspace(|state| query.answer(state));
                        this.with_subscription(non_hosting, &remote_requests, |subscription| {
                            subscription.has_blocked_clients |= is_for_blocked;
                            subscription.push(&ToNonHost::Response(number, answer))
                        });
                    };
                    self.on_executor(answer).await;
                }
                ToHost::Accessed(keys) => {
                    self.with_keyspace_on_executor(move |k| k.record_accesses(&keys)).await
                }
                ToHost::Read(number, reads) => {
                    respond(number, Box::pin(async move { this.serve_reads(reads, Vec::new()).await }))
                }
                ToHost::ReadWithElements(number, reads, elements) => {
                    respond(number, Box::pin(async move { this.serve_reads(reads, elements).await }))
                }
                ToHost::CurrentQuery(number, query) => {
                    respond(number, Box::pin(async move { this.serve_current_query(query).await }))
                }
                ToHost::Calls(number, calls) => {
                    respond(number, Box::pin(async move { Some(encode(&this.serve_calls(calls).await?)) }))
                }
                ToHost::RemoteRequest(number, request) => {
                    respond(number, Box::pin(async move { Some(remote_requests.run(&this, request).await) }))
                }
            }
        }
    }

    /// Accepts a subscription and sends what the node has missed. Does nothing unless this node leads and has
    /// applied everything that an earlier leader may have reported.
    fn accept_subscription(&self, non_hosting: NodeId, mut subscription: Subscription) {
        let view = self.consensus().view();
        let inner = &mut *self.shared.inner.borrow_mut();
        if !view.is_leader
            || inner.target.term != view.term
            || inner.applied_term != view.term
            || inner.keyspace.is_metadata_only()
        {
            return;
        }
        let Inner { hosting, keyspace, dispatcher, .. } = inner;
        subscription.push(&metadata_message(keyspace));
        let kept = hosting.kept.get(&non_hosting).into_iter().flat_map(|kept| &kept.messages);
        kept.filter(|(index, ..)| *index > subscription.reported.0)
            .for_each(|(.., message)| subscription.unsent.extend_from_slice(message));
        subscription.push(&ToNonHost::CaughtUp(
            keyspace.gateway_cursor(non_hosting),
            keyspace.blocked_clients_of(non_hosting, subscription.start),
        ));
        hosting.is_on = true;
        hosting.subscriptions.insert(non_hosting, subscription);
        hosting.send_heartbeat(keyspace, &view, hosting.figures.memory_is_short);
        dispatcher.non_hosting_interest = hosting.interest();
        self.shared.wakeup.notify_one();
    }

    /// Calls `f`, unless the subscription that owns `remote_requests` has ended.
    fn with_subscription(
        &self,
        non_hosting: NodeId,
        remote_requests: &Rc<RemoteRequests>,
        f: impl FnOnce(&mut Subscription),
    ) {
        let Inner { hosting, dispatcher, .. } = &mut *self.shared.inner.borrow_mut();
        if let Some(subscription) = hosting
            .subscriptions
            .get_mut(&non_hosting)
            .filter(|subscription| Rc::ptr_eq(&subscription.remote_requests, remote_requests))
        {
            f(subscription);
            if !subscription.unsent.is_empty() {
                self.shared.wakeup.notify_one();
            }
            dispatcher.non_hosting_interest = hosting.interest();
        }
    }
}
