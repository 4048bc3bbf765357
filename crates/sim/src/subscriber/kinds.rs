//! The configuration of a subscriber, and the history that it records.

use std::time::Duration;

use quorate_checkers::{CachedValue, Changes, Message, Notice};

/// The client tracking mode of a subscriber.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Caching {
    /// No caching.
    No,
    /// Caches every key that it reads.
    Default,
    /// Caches what it reads, and receives invalidations for all keys (BCAST).
    Broadcast,
    /// Caches only reads that follow CLIENT CACHING YES.
    OptIn,
    /// Caches all reads except those that follow CLIENT CACHING NO.
    OptOut,
}

/// A command that replaces all keys at once.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Wipe {
    /// FLUSHDB.
    Database,
    /// FLUSHALL.
    All,
    /// SWAPDB: other values take their place.
    Swap,
}

/// A Pub/Sub subscription.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Subscription {
    /// SUBSCRIBE.
    Channel(&'static str),
    /// PSUBSCRIBE.
    Pattern(&'static str),
    /// SSUBSCRIBE.
    Shard(&'static str),
}

/// The configuration of a subscriber.
#[derive(Debug, Clone)]
pub struct SubscriberOptions {
    /// The connection is READONLY: its node serves the reads, leader or not.
    pub readonly: bool,
    /// The client tracking mode.
    pub caching: Caching,
    /// NOLOOP: the client gets no invalidations for its own writes.
    pub noloop: bool,
    /// Its subscriptions. It also always subscribes to the channel of messages published through the log.
    pub subscriptions: Vec<Subscription>,
}

/// A message that was published.
#[derive(Debug, Clone)]
pub struct Published {
    /// The message, with the channel as a subscriber by exact name sees it.
    pub message: Message,
    /// The node that it was published on.
    pub node: usize,
    /// When it was sent.
    pub at: Duration,
    /// Whether the node acknowledged it.
    pub is_acknowledged: bool,
}

/// The history of a subscriber.
#[derive(Debug, Clone, Default)]
pub struct Record {
    /// The values that it cached, each with the range of states for which it was cached.
    pub cached: Vec<CachedValue>,
    /// Changes that certainly took place: key, change number and resulting value.
    pub changes: Vec<(String, u64, Option<u64>)>,
    /// The messages that it received, in order.
    pub received: Vec<Message>,
    /// The numbers of the received messages that were published through the log.
    pub log_messages: Vec<u64>,
    /// The messages that it published.
    pub published: Vec<Published>,
    /// Change messages and keyspace notifications, in order. Recorded only by subscribers of the change
    /// channel.
    pub notices: Vec<Notice>,
    /// How often its whole cache was invalidated.
    pub full_invalidations: u64,
    /// The number of replies other than errors.
    pub answered: u64,
}

/// Merges the key changes of several records.
pub fn key_changes<'a>(records: impl IntoIterator<Item = &'a Record>) -> Changes {
    let mut changes = Changes::new();
    for (key, n, left) in records.into_iter().flat_map(|record| &record.changes) {
        changes.entry(key.clone()).or_default().insert(*n, *left);
    }
    changes
}

#[derive(Clone, Copy)]
pub(crate) struct CacheEntry {
    pub(crate) value: Option<u64>,
    pub(crate) since: u64,
    pub(crate) at: Duration,
}
