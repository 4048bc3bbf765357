//! Delivers events to this node's clients: the effects of applied entries, and messages published on other
//! nodes (R18).

use std::cell::{Cell, RefCell};
use std::collections::{BTreeMap, VecDeque};
use std::rc::Rc;
use std::time::Duration;

use quorate_env::Instant;
use quorate_inject::inject;
use quorate_keyspace::{Interest, Keyspace, KeyspaceEvent};

use crate::transport::{InboxPermit, Publication};

/// How long messages wait for a shard that makes no progress. A failover takes less.
const STALL_LIMIT: Duration = Duration::from_secs(3);

/// Receives events in order: those of each applied entry, and messages from other nodes. The second argument
/// has the client ID of each command in the entry, with 0 for clients of other nodes.
pub type OnEvents = Rc<dyn Fn(&[KeyspaceEvent], &[u64])>;

/// The sink for a node's events.
#[derive(Clone)]
pub struct EventSink {
    /// The kinds of events that are currently wanted.
    pub interest: Rc<Cell<Interest>>,
    /// Receives the events.
    pub on_events: OnEvents,
    /// Whether finding the subscribers of a channel name of this length may be slow.
    pub is_slow: Rc<dyn Fn(usize) -> bool>,
    /// The messages that await delivery, shared by all shards of a node.
    pub pending: PendingMessages,
}

/// Messages from other nodes, in arrival order. Each waits until this node has applied the writes that its
/// publisher made before it.
#[derive(Clone, Default)]
pub struct PendingMessages(Rc<RefCell<Waiting>>);

#[derive(Default)]
struct Waiting {
    messages: VecDeque<(Publication, InboxPermit)>,
    /// The applied index of each shard, or `u64::MAX` if messages no longer wait for it.
    applied: Vec<u64>,
    /// For each shard, the highest index that a delivered message has followed while the shard was skipped.
    announced: BTreeMap<usize, u64>,
}

impl PendingMessages {
    fn put(&self, publication: Publication, held: InboxPermit) {
        self.0.borrow_mut().messages.push_back((publication, held));
    }

    fn note_applied(&self, shard: usize, index: u64) {
        let mut waiting = self.0.borrow_mut();
        if waiting.applied.len() <= shard {
            waiting.applied.resize(shard + 1, 0);
        }
        waiting.applied[shard] = index;
    }

    /// Whether the first message needs a later entry of a shard than `index`.
    fn waits_for(&self, shard: usize, index: u64) -> bool {
        let waiting = self.0.borrow();
        let Some((first, _)) = waiting.messages.front() else { return false };
        first.after.get(shard).is_some_and(|after| *after > index)
    }

    /// Records that subscribers get a message that may be ahead of the skipped shards.
    fn note_announced(&self, publication: &Publication) {
        let Waiting { applied, announced, .. } = &mut *self.0.borrow_mut();
        for (shard, after) in publication.after.iter().enumerate() {
            if applied.get(shard) == Some(&u64::MAX) {
                let highest = announced.entry(shard).or_insert(0);
                *highest = (*highest).max(*after);
            }
        }
    }

    /// Takes the first message, if every shard has applied its publisher's writes.
    fn take_due(&self) -> Option<(Publication, InboxPermit)> {
        let Waiting { messages, applied, .. } = &mut *self.0.borrow_mut();
        messages.pop_front_if(|(publication, _)| is_due(publication, applied))
    }
}

/// Whether the writes before a message are applied, so that a subscriber who reads on receipt sees them
/// (R18). `applied` has the applied index of each shard.
fn is_due(publication: &Publication, applied: &[u64]) -> bool {
    inject!(MessageBeforeWrite => return true);
    let applied_in = |shard: usize| applied.get(shard).copied().unwrap_or(0);
    publication.after.iter().enumerate().all(|(shard, after)| *after <= applied_in(shard))
}

impl Default for EventSink {
    fn default() -> Self {
        Self {
            interest: Rc::default(),
            on_events: Rc::new(|_, _| ()),
            is_slow: Rc::new(|_| false),
            pending: PendingMessages::default(),
        }
    }
}

/// Dispatches the events of one shard to the node's sink.
pub(crate) struct EventDispatcher {
    sink: EventSink,
    shard: usize,
    /// The kinds of events that non-hosting nodes want.
    pub(crate) non_hosting_interest: Interest,
    /// The applied index at which a message has waited for this shard, and since when.
    stalled: Option<(u64, Instant)>,
    /// While the shard stays at this index, messages do not wait for it.
    skipped_at: Option<u64>,
    /// The index and the term of the last entry whose events this node's clients do not get.
    muted_through: Option<(u64, u64)>,
}

impl EventDispatcher {
    pub(crate) fn new(sink: EventSink, shard: usize) -> Self {
        Self {
            sink,
            shard,
            non_hosting_interest: Interest::default(),
            stalled: None,
            skipped_at: None,
            muted_through: None,
        }
    }

    /// Drops the events of the entries up to `last`, an index and a term. Subscribers may have received them
    /// before this node restarted. An entry that replaces one of them in a later term keeps its events.
    pub(crate) fn mute_through(&mut self, last: (u64, u64)) {
        self.muted_through = Some(last);
    }

    /// Call before applying an entry. Returns whether the client ID of each command is needed.
    pub(crate) fn before_apply(&self, keyspace: &mut Keyspace) -> bool {
        let local = self.sink.interest.get();
        let remote = self.non_hosting_interest;
        keyspace.set_interest(Interest {
            messages: local.messages || remote.messages,
            keys: local.keys || remote.keys,
        });
        local.keys
    }

    /// Call after applying an entry. `authors` has the local client ID of each command.
    pub(crate) fn after_apply(&mut self, keyspace: &mut Keyspace, authors: &[u64]) -> Vec<KeyspaceEvent> {
        let events = keyspace.take_events();
        let is_muted = self
            .muted_through
            .is_some_and(|(index, term)| keyspace.index() <= index && keyspace.term() <= term);
        if !events.is_empty() && !is_muted {
            (self.sink.on_events)(&events, authors);
        }
        self.deliver(keyspace.index());
        events
    }

    /// Whether delivering a message may be slow.
    pub(crate) fn is_slow(&self, publication: &Publication) -> bool {
        (self.sink.is_slow)(publication.channel.len())
    }

    /// Queues a message that was published on another node.
    pub(crate) fn published(&mut self, publication: Publication, held: InboxPermit, index: u64) {
        self.sink.pending.put(publication, held);
        self.deliver(index);
    }

    /// Invalidates all client-side caches, because changes may have been missed.
    pub(crate) fn invalidate_all(&self) {
        if self.sink.interest.get().keys {
            (self.sink.on_events)(&[KeyspaceEvent::AnyChanged], &[]);
        }
    }

    /// Whether a delivered message has followed a later entry than `index`.
    pub(crate) fn lags_behind_messages(&self, index: u64) -> bool {
        self.sink.pending.0.borrow().announced.get(&self.shard).is_some_and(|announced| *announced > index)
    }

    /// If the shard has made no progress since earlier calls, messages stop waiting for it.
    pub(crate) fn skip_if_stalled(&mut self, index: u64) {
        let since = self.stalled.take().filter(|(at, _)| *at == index).map(|(_, since)| since);
        if self.skipped_at == Some(index) || !self.sink.pending.waits_for(self.shard, index) {
            return;
        }

        self.stalled = Some((index, since.unwrap_or_else(Instant::now)));
        if since.is_some_and(|since| since.elapsed() >= STALL_LIMIT) {
            self.skipped_at = Some(index);
            self.invalidate_all();
            self.deliver(index);
        }
    }

    /// Delivers the messages that waited for this shard to apply `index`.
    pub(crate) fn deliver(&mut self, index: u64) {
        // Messages wait for a skipped shard again as soon as it makes progress.
        self.skipped_at.take_if(|at| *at != index);
        let awaited = if self.skipped_at.is_some() { u64::MAX } else { index };
        self.sink.pending.note_applied(self.shard, awaited);

        while let Some((publication, _held)) = self.sink.pending.take_due() {
            if self.sink.interest.get().messages {
                self.sink.pending.note_announced(&publication);
            }
            let Publication { channel, message, sharded, .. } = publication;
            let event = KeyspaceEvent::Message {
                channel: channel.as_ref().into(),
                message: message.as_ref().into(),
                sharded,
            };
            (self.sink.on_events)(&[event], &[]);
        }
    }
}
