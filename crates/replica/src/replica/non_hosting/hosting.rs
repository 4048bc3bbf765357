//! What a replica does for non-hosting nodes. Every replica retains their recent replies, because it may
//! become the next leader. The leader streams replies and events to them (R42, R43).

use std::collections::{BTreeMap, VecDeque};
use std::pin::Pin;
use std::rc::Rc;
use std::time::Duration;

use bytes::Bytes;
use quorate_env::{Budget, Charge, Instant, MemoryUse};
use quorate_inject::inject;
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
/// The minimum interval between such updates for a node that forwards its reads, and wakes blocked clients by
/// them. It is multiplied by the number of subscribers, so that a leader sends no more updates as the cluster
/// grows.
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

/// The recent messages for one non-hosting node, which a new subscription may have missed.
struct RetainedReplies {
    messages: VecDeque<RetainedMessage>,
    /// The number of messages with `is_batch`.
    batches: usize,
    /// The total length of the messages.
    bytes: usize,
    charge: Charge,
    /// When the last message was added.
    since: Instant,
}

struct RetainedMessage {
    /// The index of the entry that has caused it.
    index: u64,
    /// That entry was a batch of the non-hosting node, and apply has executed it.
    is_batch: bool,
    bytes: Bytes,
}

impl RetainedReplies {
    /// Adds a message, and drops the oldest ones beyond the limits.
    fn push(&mut self, message: RetainedMessage) {
        self.batches += usize::from(message.is_batch);
        self.bytes += message.bytes.len();
        self.messages.push_back(message);

        // The node sent this batch only after it had the replies to all but its last few.
        while (self.batches > IN_FLIGHT_MAX || self.bytes > KEPT_BYTES_MAX)
            && let Some(oldest) = self.messages.pop_front()
        {
            self.batches -= usize::from(oldest.is_batch);
            self.bytes -= oldest.bytes.len();
        }
        debug_assert!(
            self.batches <= IN_FLIGHT_MAX && self.bytes <= KEPT_BYTES_MAX,
            "the replies retained for a node are bounded"
        );
        self.charge.set(self.bytes);
    }
}

/// The leader's end of the connection to one non-hosting node.
struct Subscription {
    /// The start count of that node.
    start: u64,
    sender: mpsc::Sender<Bytes>,
    remote_requests: Rc<RemoteRequests>,
    /// The encoded messages that the next write carries. The node processes them together.
    unsent: Vec<u8>,
    /// The node has tracking clients, and needs every key change.
    tracks: bool,
    /// The node has asked about the keys of a blocked cross-shard command. It asks again whenever the shard
    /// makes progress.
    has_blocked_clients: bool,
    /// The last applied index that was reported to the node.
    reported_index: u64,
    reported_at: Instant,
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
        let forwards_reads = !self.tracks && state.level().scales_out;
        let interval = if !forwards_reads {
            PROGRESS_INTERVAL
        } else if self.has_blocked_clients {
            IDLE_PROGRESS_INTERVAL * subscribers as u32
        } else {
            return None;
        };
        (self.reported_index != state.index()).then(|| self.reported_at + interval)
    }

    /// Sends the queued messages, and the leader's position after them. Returns false if the subscription
    /// must be closed.
    fn flush(&mut self, state: &Keyspace, memory: &Budget) -> bool {
        self.reported_index = state.index();
        self.reported_at = Instant::now();
        self.push(&ToNonHost::Progress(state.position()));

        let bytes = std::mem::take(&mut self.unsent);
        let mut charge = memory.charge(MemoryUse::Replies);
        let is_within_budget = charge.try_set(bytes.len());
        if !is_within_budget && self.sender.max_capacity() - self.sender.capacity() >= UNREAD_MAX {
            return false;
        }
        self.sender.try_send(Bytes::from_owner(Charged { bytes, _charge: charge })).is_ok()
    }
}

impl Hosting {
    pub(in crate::replica) fn new(memory: Budget) -> Self {
        Self {
            is_on: false,
            kept: BTreeMap::new(),
            subscriptions: BTreeMap::new(),
            memory,
            heartbeats: 0,
            figures: ShardSize::default(),
        }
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

    /// Retains a message about the entry `index`, and queues it if the node is subscribed here.
    fn keep(&mut self, non_hosting: NodeId, index: u64, is_batch: bool, message: &ToNonHost) {
        let message = encode(message);
        match self.subscriptions.get_mut(&non_hosting) {
            Some(subscription) => subscription.unsent.extend_from_slice(&message),
            None => inject!(OnlyLeaderKeepsReplies => return),
        }

        let since = Instant::now();
        let kept = self.kept.entry(non_hosting).or_insert_with(|| RetainedReplies {
            messages: VecDeque::new(),
            batches: 0,
            bytes: 0,
            charge: self.memory.charge(MemoryUse::Replies),
            since,
        });
        kept.since = since;
        kept.push(RetainedMessage { index, is_batch, bytes: message });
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
            if is_batch {
                debug_assert!(origin.is_none(), "an entry is the batch of one gateway node");
                origin = Some(non_hosting);
            }
            self.keep(non_hosting, state.index(), is_batch, &ToNonHost::Entry(state.position(), recording));
        }
        self.queue_events(events, origin);
    }

    /// Queues the events of an entry for the subscribers that want them. `origin` is its gateway node, if
    /// that is non-hosting.
    fn queue_events(&mut self, events: &[KeyspaceEvent], origin: Option<NodeId>) {
        inject!(NonHostingGetsNoEvents => return);

        for (non_hosting, subscription) in &mut self.subscriptions {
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

    /// Hands a blocked command whose key has moved back to its non-hosting gateway node.
    pub(in crate::replica) fn displaced(&mut self, waiter: BlockedId, index: u64, payload: Vec<u8>) {
        self.keep(waiter.node, index, false, &ToNonHost::Displaced(waiter, payload.into()));
    }

    /// Reminds a subscriber to fetch the data that is ready for its blocked command.
    pub(in crate::replica) fn notify_ready(&mut self, waiter: BlockedId) {
        if let Some(subscription) = self.subscriptions.get_mut(&waiter.node) {
            subscription.push(&ToNonHost::Ready(waiter));
        }
    }

    /// The subscribed nodes, with their start counts.
    pub(in crate::replica) fn subscribers(&self) -> impl Iterator<Item = (NodeId, u64)> {
        self.subscriptions.iter().map(|(id, subscription)| (*id, subscription.start))
    }

    /// Sends changed settings or users to all subscribers.
    pub(in crate::replica) fn send_metadata(&mut self, state: &Keyspace) {
        self.is_on |= state.may_have_non_hosts();
        for subscription in self.subscriptions.values_mut() {
            subscription.push(&metadata_message(state));
        }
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
            let can_wait = subscription.unsent.is_empty()
                && subscription.progress_due(state, subscribers).is_none_or(|due| Instant::now() < due);
            if can_wait {
                return true;
            }
            subscription.flush(state, &self.memory)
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
            self.update_figures(state);
        }
        self.heartbeats += 1;
        self.figures.memory_is_short = memory_is_short;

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

    /// Counts the keys of the shard for the next heartbeats.
    fn update_figures(&mut self, state: &Keyspace) {
        let databases =
            (0..state.databases()).map(|db| (db, state.stats(db))).filter(|(_, stats)| stats.keys > 0);
        self.figures = ShardSize { databases: databases.collect(), ..ShardSize::of(state) };

        // Nodes that support only cluster version 6 cannot decode this message.
        if state.level().follows_redis_8_8 {
            #[expect(clippy::disallowed_methods, reason = "the figure is for INFO")]
            let keys = self.figures.databases.keys().map(|db| (*db, state.keys_with_expiring_members(*db)));
            let message = ToNonHost::ExpiringMembers(keys.collect());
            for subscription in self.subscriptions.values_mut() {
                subscription.push(&message);
            }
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
        Pipe { tx: sender, mut rx }: Pipe,
    ) {
        let Some(Ok(ToHost::Subscribe(index))) = rx.recv().await.map(|bytes| decode(&bytes)) else { return };
        let remote_requests = Rc::<RemoteRequests>::default();
        let subscription = Subscription {
            start,
            sender,
            remote_requests: remote_requests.clone(),
            unsent: Vec::new(),
            tracks: false,
            has_blocked_clients: false,
            reported_index: index,
            reported_at: Instant::now(),
        };
        self.accept_subscription(non_hosting, subscription);

        // A request that may wait gets its own task, so that it does not delay the node's other requests.
        let respond = |number: u64, answer: Pin<Box<dyn Future<Output = Option<Bytes>>>>| {
            let this = self.clone();
            let remote_requests = remote_requests.clone();
            spawn_local(async move {
                let Some(answer) = answer.await else { return };
                this.with_subscription(non_hosting, &remote_requests, |subscription| {
                    subscription.push(&ToNonHost::Response(number, answer))
                });
            });
        };

        while let Some(Ok(message)) = rx.recv().await.map(|bytes| decode(&bytes)) {
            self.consensus().host_state.note_non_hosting(non_hosting);
            let this = self.clone();
            let remote_requests = remote_requests.clone();
            match message {
                ToHost::Subscribe(_) => return,
                ToHost::Keepalive { tracks, pins } => {
                    self.with_subscription(non_hosting, &remote_requests, |subscription| {
                        remote_requests.keep_only(&pins);
                        let began_tracking = tracks && !subscription.tracks;
                        subscription.tracks = tracks;
                        if began_tracking {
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
        let leads = view.is_leader && inner.target.term == view.term;
        let has_applied_earlier_terms = inner.applied_term == view.term;
        if !leads || !has_applied_earlier_terms || inner.keyspace.is_metadata_only() {
            return;
        }

        // The retained replies go before `CaughtUp`, which fails the applied batches that still have no
        // reply.
        let Inner { hosting, keyspace, dispatcher, .. } = inner;
        subscription.push(&metadata_message(keyspace));
        let kept = hosting.kept.get(&non_hosting).into_iter().flat_map(|kept| &kept.messages);
        for message in kept {
            if message.index > subscription.reported_index {
                subscription.unsent.extend_from_slice(&message.bytes);
            }
        }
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
        let Some(subscription) = hosting.subscriptions.get_mut(&non_hosting) else { return };
        if !Rc::ptr_eq(&subscription.remote_requests, remote_requests) {
            return;
        }

        f(subscription);
        if !subscription.unsent.is_empty() {
            self.shared.wakeup.notify_one();
        }
        dispatcher.non_hosting_interest = hosting.interest();
    }
}
