//! The subscriptions of this node's clients to channels, patterns and shard channels. For other nodes only
//! the counts are known (R18).

use std::cell::{Cell, RefCell};
use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::rc::{Rc, Weak};
use std::sync::Arc;

use quorate_keyspace::glob::{self, TooComplex};
use quorate_keyspace::{CommandError, Interest, NotifyFlags, Reply, ShardFilter};
use quorate_replica::{ClusterSubscribers, Publication};
use quorate_resp::Protocol;
use smallvec::SmallVec;
use tokio::sync::Notify;

use super::quota::Quota;
use crate::connection::Connection;

pub(crate) use quorate_replica::SubscriptionKind;

/// The memory overhead of a subscription, in addition to its name.
const SUBSCRIPTION_BYTES: usize = 320;
/// The maximum length of a pattern. Matching time is proportional to this times the length of the channel.
const PATTERN_BYTES_MAX: usize = 16 << 10;
/// Large sets of names are subscribed or unsubscribed in steps of this many, with a yield in between. Steps
/// are small because the runtime polls for I/O only about every 60 yields.
pub(crate) const STEP: usize = 128;
/// The maximum size of the names in a step, unless it has only one name.
pub(crate) const STEP_BYTES: usize = 64 << 10;
/// Matching runs on the executor if the total length of all patterns times the length of the channel exceeds
/// this.
const INLINE_MATCH_COST_MAX: usize = 16 << 20;

/// The most names, and bytes of names, whose subscriber counts are written to a log entry.
pub(crate) const LOGGED_NAMES_MAX: usize = 64;
const LOGGED_BYTES_MAX: usize = 4096;

const LONG_PATTERN: CommandError = CommandError::fixed("ERR a pattern may have at most 16 KB");

/// The subscriptions of one connection.
#[derive(Default)]
pub(crate) struct Subscriptions {
    names: [BTreeSet<Arc<[u8]>>; 3],
}

impl Subscriptions {
    /// The number of subscriptions of one kind.
    pub(crate) fn len(&self, kind: SubscriptionKind) -> usize {
        self.names[kind as usize].len()
    }

    /// The number of subscriptions of all kinds.
    pub(crate) fn len_of_all(&self) -> usize {
        self.names.iter().map(BTreeSet::len).sum()
    }

    /// Whether the connection subscribes to this name.
    pub(crate) fn has(&self, kind: SubscriptionKind, name: &[u8]) -> bool {
        self.names[kind as usize].contains(name)
    }

    /// Whether there are none.
    pub(crate) fn is_empty(&self) -> bool {
        self.names.iter().all(BTreeSet::is_empty)
    }

    /// Whether `test` holds for every name. Its second argument says whether the name is a pattern.
    pub(crate) fn all(&self, test: impl Fn(&[u8], bool) -> bool) -> bool {
        let kinds = [SubscriptionKind::Channel, SubscriptionKind::Pattern, SubscriptionKind::Shard];
        kinds.into_iter().all(|kind| {
            self.names[kind as usize].iter().all(|name| test(name, kind == SubscriptionKind::Pattern))
        })
    }

    /// The first names in order, as many as fit into one step.
    pub(crate) fn some_names(&self, kind: SubscriptionKind) -> Vec<Arc<[u8]>> {
        self.names[kind as usize].iter().take(STEP).cloned().collect()
    }

    /// The count in a confirmation: channels plus patterns, or shard channels.
    fn confirmed_count(&self, kind: SubscriptionKind) -> usize {
        match kind {
            SubscriptionKind::Channel | SubscriptionKind::Pattern => {
                self.len(SubscriptionKind::Channel) + self.len(SubscriptionKind::Pattern)
            }
            SubscriptionKind::Shard => self.len(SubscriptionKind::Shard),
        }
    }
}

/// The subscribers of one name, ordered by client ID, so that messages reach the oldest client first. Most
/// names have one.
type SubscriberList = SmallVec<(u64, Weak<Connection>), 1>;

/// The names of one kind that a disconnected client had subscribed to.
type Orphaned = (u64, SubscriptionKind, BTreeSet<Arc<[u8]>>);

/// The subscription table of a node.
pub(crate) struct Channels {
    subscribers: [RefCell<BTreeMap<Arc<[u8]>, SubscriberList>>; 3],
    /// Publishes the local subscriber counts, and has those of the other nodes.
    cluster_counts: ClusterSubscribers,
    /// The total length of the patterns, each counted once per client.
    pattern_bytes: Cell<usize>,
    /// The number of names, each counted once per client.
    names: Cell<usize>,
    /// How many [`ExpectedSubscriber`]s exist.
    expected: Cell<usize>,
    interest: Rc<Cell<Interest>>,
    /// The size of the messages that wait behind the writes of their connections.
    pub(crate) waiting_bytes: Cell<usize>,
    /// Such messages that follow events of the entry that is being applied, each with the number of those
    /// events.
    pub(super) behind_events: RefCell<VecDeque<(usize, Publication)>>,
    /// The memory quota that subscriptions are charged to.
    pub(crate) quota: Rc<Quota>,
    orphaned: RefCell<VecDeque<Orphaned>>,
    /// Notified when a disconnected client's subscriptions need cleaning up.
    on_orphaned: Notify,
    /// Whether a client has sent this node a SENTINEL command.
    pub(crate) sentinels_asked: Cell<bool>,
    /// With `cluster-enabled`, the shards whose keyspace notifications reach connections with redirects.
    /// `None` stands for all.
    pub(crate) own_shards: RefCell<Option<ShardFilter>>,
}

/// While it exists, replicas collect messages and notifications even if the node has no subscriber.
///
/// A replica decides what to collect before it applies an entry, so a subscription within that entry would
/// come too late.
pub(crate) struct ExpectedSubscriber(Rc<Channels>);

impl ExpectedSubscriber {
    pub(crate) fn new(channels: Rc<Channels>) -> Self {
        channels.expected.set(channels.expected.get() + 1);
        channels.update_interest();
        Self(channels)
    }
}

impl Drop for ExpectedSubscriber {
    fn drop(&mut self) {
        self.0.expected.set(self.0.expected.get() - 1);
        self.0.update_interest();
    }
}

impl Channels {
    /// Creates an empty table.
    pub(crate) fn new(quota: Rc<Quota>, cluster_counts: ClusterSubscribers) -> Self {
        Self {
            subscribers: Default::default(),
            cluster_counts,
            pattern_bytes: Cell::new(0),
            names: Cell::new(0),
            expected: Cell::new(0),
            waiting_bytes: Cell::new(0),
            behind_events: RefCell::default(),
            interest: Rc::default(),
            quota,
            orphaned: RefCell::default(),
            on_orphaned: Notify::new(),
            sentinels_asked: Cell::new(false),
            own_shards: RefCell::default(),
        }
    }

    /// Whether matching a channel of this length against all patterns may take long.
    pub(crate) fn is_match_slow(&self, channel_len: usize) -> bool {
        let bytes = self.pattern_bytes.get() + self.cluster_counts.pattern_bytes_elsewhere();
        bytes.saturating_mul(channel_len + 16) > INLINE_MATCH_COST_MAX
    }

    /// Tells the replica which events this node's clients need.
    pub(crate) fn interest(&self) -> Rc<Cell<Interest>> {
        self.interest.clone()
    }

    /// Subscribes a connection to a name. Returns its new subscription count.
    ///
    /// # Errors
    /// If the pattern is not allowed, or the memory quota would be exceeded.
    pub(crate) fn subscribe(
        &self,
        kind: SubscriptionKind,
        c: &Rc<Connection>,
        name: &[u8],
    ) -> Result<usize, CommandError> {
        let mut own = c.subscriptions.borrow_mut();
        if own.names[kind as usize].contains(name) {
            return Ok(own.confirmed_count(kind));
        }
        Self::validate(kind, name)?;
        self.quota.charge(c, Self::bytes_of(name))?;
        self.names.set(self.names.get() + 1);
        if kind == SubscriptionKind::Pattern {
            self.pattern_bytes.set(self.pattern_bytes.get() + name.len());
        }
        let mut all = self.subscribers[kind as usize].borrow_mut();
        let shared = all.get_key_value(name).map_or_else(|| Arc::from(name), |(name, _)| name.clone());
        let subscribers = all.entry(shared.clone()).or_default();
        let place = subscribers.partition_point(|(id, _)| *id < c.id);
        subscribers.insert(place, (c.id, Rc::downgrade(c)));
        self.cluster_counts.set(kind, &shared, subscribers.len());
        own.names[kind as usize].insert(shared);
        self.update_interest();
        Ok(own.confirmed_count(kind))
    }

    /// The memory charged for a subscription.
    pub(crate) fn bytes_of(name: &[u8]) -> usize {
        name.len() + SUBSCRIPTION_BYTES
    }

    /// Validates a name for subscription.
    ///
    /// # Errors
    /// If a pattern is too long, or too expensive to match.
    pub(crate) fn validate(kind: SubscriptionKind, name: &[u8]) -> Result<(), CommandError> {
        match kind {
            SubscriptionKind::Pattern if name.len() > PATTERN_BYTES_MAX => Err(LONG_PATTERN),
            // Refuse it now, because a later PUBLISH could not report the error.
            SubscriptionKind::Pattern if !glob::is_bounded(name) => Err(TooComplex.into()),
            _ => Ok(()),
        }
    }

    /// Unsubscribes a connection from a name. Returns its new subscription count.
    pub(crate) fn unsubscribe(&self, kind: SubscriptionKind, c: &Connection, name: &[u8]) -> usize {
        let mut own = c.subscriptions.borrow_mut();
        if own.names[kind as usize].remove(name) {
            self.quota.release(c, Self::bytes_of(name));
            self.forget(c.id, kind, name);
            self.update_interest();
        }
        own.confirmed_count(kind)
    }

    /// Removes a client from the subscribers of a name.
    fn forget(&self, id: u64, kind: SubscriptionKind, name: &[u8]) {
        self.names.set(self.names.get() - 1);
        if kind == SubscriptionKind::Pattern {
            self.pattern_bytes.set(self.pattern_bytes.get() - name.len());
        }
        let mut all = self.subscribers[kind as usize].borrow_mut();
        let Some((shared, _)) = all.get_key_value(name) else { return };
        let shared = shared.clone();
        let Some(subscribers) = all.get_mut(name) else { return };
        subscribers.retain(|(other, _)| *other != id);
        self.cluster_counts.set(kind, &shared, subscribers.len());
        if subscribers.is_empty() {
            all.remove(name);
        }
    }

    /// One step of removing all subscriptions of a connection. Returns whether any remain.
    pub(crate) fn unsubscribe_step(&self, c: &Connection) -> bool {
        for kind in [SubscriptionKind::Channel, SubscriptionKind::Pattern, SubscriptionKind::Shard] {
            let names = c.subscriptions.borrow().some_names(kind);
            for name in names {
                self.unsubscribe(kind, c, &name);
            }
            if c.subscriptions.borrow().len(kind) > 0 {
                return true;
            }
        }
        false
    }

    /// Removes all subscriptions of a disconnected client. Large sets are left to [`Self::run_cleanup`].
    pub(crate) fn remove_client(&self, c: &Connection) {
        for kind in [SubscriptionKind::Channel, SubscriptionKind::Pattern, SubscriptionKind::Shard] {
            let names = std::mem::take(&mut c.subscriptions.borrow_mut().names[kind as usize]);
            if names.len() <= STEP {
                names.iter().for_each(|name| self.forget(c.id, kind, name));
            } else {
                self.orphaned.borrow_mut().push_back((c.id, kind, names));
                self.on_orphaned.notify_one();
            }
        }
        self.update_interest();
    }

    /// Background task: removes the subscriptions of disconnected clients in short steps.
    pub(crate) async fn run_cleanup(&self) {
        loop {
            let left = self.orphaned.borrow_mut().pop_front();
            let Some((id, kind, mut names)) = left else {
                self.on_orphaned.notified().await;
                continue;
            };
            for name in (0..STEP).map_while(|_| names.pop_first()) {
                self.forget(id, kind, &name);
            }
            if !names.is_empty() {
                self.orphaned.borrow_mut().push_back((id, kind, names));
            }
            self.update_interest();
            tokio::task::yield_now().await;
        }
    }

    /// Calls `f`, in order, with each name of a kind that has subscribers on any node.
    ///
    /// # Errors
    /// The first error of `f`.
    pub(crate) fn each<E>(
        &self,
        kind: SubscriptionKind,
        f: impl FnMut(&[u8]) -> Result<(), E>,
    ) -> Result<(), E> {
        let (here, elsewhere) =
            (self.subscribers[kind as usize].borrow(), self.cluster_counts.names_elsewhere(kind));
        let mut here = here.keys().map(|name| &**name);
        if elsewhere.iter().all(|names| names.is_empty()) {
            return here.try_for_each(f);
        }
        let all: BTreeSet<&[u8]> =
            here.chain(elsewhere.iter().flat_map(|names| names.keys().map(|name| &**name))).collect();
        all.into_iter().try_for_each(f)
    }

    /// How many names of a kind have subscribers among this node's clients.
    pub(crate) fn len(&self, kind: SubscriptionKind) -> usize {
        self.subscribers[kind as usize].borrow().len()
    }

    /// An upper bound of the names of a kind with subscribers on any node: a name counts once per node.
    pub(crate) fn len_of_all(&self, kind: SubscriptionKind) -> usize {
        self.len(kind)
            + self.cluster_counts.names_elsewhere(kind).iter().map(|names| names.len()).sum::<usize>()
    }

    /// The number of subscribers of a name, on all nodes.
    pub(crate) fn subscribers(&self, kind: SubscriptionKind, name: &[u8]) -> usize {
        self.subscribers_here(kind, name) + self.cluster_counts.elsewhere(kind, name)
    }

    /// The number of subscribers of a name among this node's clients.
    pub(crate) fn subscribers_here(&self, kind: SubscriptionKind, name: &[u8]) -> usize {
        self.subscribers[kind as usize].borrow().get(name).map_or(0, SmallVec::len)
    }

    /// How many clients of other nodes will get a message.
    pub(crate) fn receivers_elsewhere(&self, channel: &[u8], sharded: bool) -> usize {
        if sharded {
            return self.cluster_counts.elsewhere(SubscriptionKind::Shard, channel);
        }
        self.cluster_counts.elsewhere(SubscriptionKind::Channel, channel) + self.patterns_elsewhere(channel)
    }

    /// Whether any node has a subscriber.
    pub(crate) fn has_subscribers(&self) -> bool {
        self.names.get() > 0 || self.cluster_counts.are_elsewhere()
    }

    /// The subscriber counts for a log entry in which a script or a transaction may publish, each as kind,
    /// name and count.
    ///
    /// It covers all subscriptions if they are few, and otherwise only the channels in `named`.
    pub(crate) fn counts_for_log<'a>(&self, named: impl Iterator<Item = &'a [u8]>) -> Vec<[Vec<u8>; 3]> {
        let encode_count =
            |kind: &[u8], name: &[u8], count: usize| [kind.to_vec(), name.to_vec(), count.to_string().into()];
        let (mut counts, mut bytes) = (Vec::new(), 0);
        let is_little = [
            (SubscriptionKind::Channel, b"c"),
            (SubscriptionKind::Pattern, b"p"),
            (SubscriptionKind::Shard, b"s"),
        ]
        .into_iter()
        .all(|(kind, letter)| {
            let note = |name: &[u8]| {
                bytes += name.len();
                counts.push(encode_count(letter, name, self.subscribers(kind, name)));
                if counts.len() <= LOGGED_NAMES_MAX && bytes <= LOGGED_BYTES_MAX { Ok(()) } else { Err(()) }
            };
            self.each(kind, note).is_ok()
        });
        if is_little {
            return counts;
        }
        let mut bytes = 0;
        let fits = |name: &&[u8]| {
            bytes += name.len();
            bytes <= LOGGED_BYTES_MAX
        };
        let named: BTreeSet<&[u8]> =
            named.filter(|name| Self::is_loggable(name)).take(LOGGED_NAMES_MAX).take_while(fits).collect();
        let of = |name: &&[u8]| {
            let patterns = if self.is_match_slow(LOGGED_BYTES_MAX) { 0 } else { self.patterns_of(name) };
            let heard = [
                (&b"c"[..], self.subscribers(SubscriptionKind::Channel, name) + patterns),
                (&b"s"[..], self.subscribers(SubscriptionKind::Shard, name)),
            ];
            heard
                .into_iter()
                .filter(|(_, count)| *count > 0)
                .map(|(letter, count)| encode_count(letter, name, count))
                .collect::<Vec<_>>()
        };
        named.iter().flat_map(of).collect()
    }

    /// Whether a name is short enough for its count to be logged when there are many subscriptions.
    pub(crate) fn is_loggable(name: &[u8]) -> bool {
        name.len() <= LOGGED_BYTES_MAX / 4
    }

    /// The number of pattern subscriptions that match a channel, on all nodes.
    fn patterns_of(&self, channel: &[u8]) -> usize {
        let here = self.subscribers[SubscriptionKind::Pattern as usize].borrow();
        let here = here
            .iter()
            .filter(|(pattern, _)| is_match(pattern, channel))
            .map(|(_, subscribers)| subscribers.len());
        here.sum::<usize>() + self.patterns_elsewhere(channel)
    }

    fn patterns_elsewhere(&self, channel: &[u8]) -> usize {
        let patterns = self.cluster_counts.names_elsewhere(SubscriptionKind::Pattern);
        let all = patterns.iter().flat_map(|names| names.iter());
        all.filter(|(pattern, _)| is_match(pattern, channel)).map(|(_, count)| count).sum()
    }

    /// Publishes a Sentinel event. Subscribers of `*` get it only if a client has used this node as a
    /// Sentinel. The message names ports, so it goes either to the TLS clients or to the others.
    pub(crate) fn publish_sentinel_event(&self, channel: &[u8], message: &[u8], over_tls: bool) {
        let is_meant = |pattern: &[u8]| self.sentinels_asked.get() || pattern != b"*";
        self.deliver_filtered(channel, message, false, is_meant, |c| c.peer.is_tls.get() == over_tls);
    }

    /// Delivers a message to the local subscribers, and returns their number.
    pub(crate) fn deliver(&self, channel: &[u8], message: &[u8], sharded: bool) -> usize {
        self.deliver_filtered(channel, message, sharded, |_| true, |_| true)
    }

    /// Delivers a message after this many events of the current entry. Returns the number of its receivers on
    /// all nodes.
    pub(crate) fn deliver_behind(&self, events: usize, publication: Publication) -> usize {
        let Publication { channel, message, sharded, .. } = &publication;
        if events == 0 {
            return self.deliver(channel, message, *sharded) + self.receivers_elsewhere(channel, *sharded);
        }
        let receivers = match sharded {
            true => self.subscribers(SubscriptionKind::Shard, channel),
            false => self.subscribers(SubscriptionKind::Channel, channel) + self.patterns_of(channel),
        };
        self.behind_events.borrow_mut().push_back((events, publication));
        receivers
    }

    /// Delivers a message, limited to the patterns that `is_meant` selects and the connections that
    /// `receives` selects.
    fn deliver_filtered(
        &self,
        channel: &[u8],
        message: &[u8],
        sharded: bool,
        is_meant: impl Fn(&[u8]) -> bool,
        receives: impl Fn(&Connection) -> bool + Copy,
    ) -> usize {
        let (kind, word) = if sharded {
            (SubscriptionKind::Shard, &b"smessage"[..])
        } else {
            (SubscriptionKind::Channel, &b"message"[..])
        };
        let mut receivers = 0;
        if let Some(subscribers) = self.subscribers[kind as usize].borrow().get(channel) {
            receivers += push_to_all(subscribers, &[word, channel, message], receives);
        }
        if !sharded {
            for (pattern, subscribers) in self.subscribers[SubscriptionKind::Pattern as usize].borrow().iter()
            {
                if is_meant(pattern) && is_match(pattern, channel) {
                    receivers +=
                        push_to_all(subscribers, &[b"pmessage", pattern, channel, message], receives);
                }
            }
        }
        receivers
    }

    /// Publishes a keyspace notification.
    pub(crate) fn notify_keyspace_event(&self, db: usize, event: &str, key: &[u8], on: NotifyFlags) {
        let is_own = self.own_shards.borrow().as_ref().is_none_or(|own| own.has_key(key));
        let deliver = |channel: &[u8], message: &[u8]| {
            self.deliver_filtered(channel, message, false, |_| true, |c| is_own || !c.modes.redirects.get());
        };
        if on.contains(NotifyFlags::KEYSPACE) {
            let channel = [format!("__keyspace@{db}__:").as_bytes(), key].concat();
            deliver(&channel, event.as_bytes());
        }
        if on.contains(NotifyFlags::KEYEVENT) {
            deliver(format!("__keyevent@{db}__:{event}").as_bytes(), key);
        }
    }

    fn update_interest(&self) {
        let messages = self.names.get() > 0 || self.expected.get() > 0;
        self.interest.set(Interest { messages, ..self.interest.get() });
    }
}

fn is_match(pattern: &[u8], channel: &[u8]) -> bool {
    pattern == b"*" || glob::matches(pattern, channel)
}

/// Pushes `words` to the subscribers, encoding them once per protocol version.
fn push_to_all(
    subscribers: &SubscriberList,
    words: &[&[u8]],
    receives: impl Fn(&Connection) -> bool,
) -> usize {
    let encode = |protocol| {
        let mut bytes = Vec::new();
        let mut reply = Reply::new(&mut bytes, protocol);
        reply.push(words.len());
        words.iter().for_each(|word| reply.bulk(word));
        bytes
    };
    let (mut resp2, mut resp3) = (Vec::new(), Vec::new());
    for c in subscribers.iter().filter_map(|(_, c)| c.upgrade()).filter(|c| receives(c)) {
        let protocol = c.protocol.get();
        let bytes = if protocol == Protocol::Resp2 { &mut resp2 } else { &mut resp3 };
        if bytes.is_empty() {
            *bytes = encode(protocol);
        }
        c.push(bytes);
    }
    subscribers.len()
}
