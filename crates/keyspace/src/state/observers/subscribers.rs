//! Pub/sub subscriber counts, for a PUBLISH in the log, whose reply must be the same on every replica.

use quorate_data::glob;

/// The subscriber counts that the current entry carries. Not replicated state.
#[derive(Debug, Default)]
pub(crate) struct SubscriberCounts(Vec<SubscriberCount>);

/// A channel or a pattern with its number of subscribers.
#[derive(Debug)]
pub(crate) struct SubscriberCount {
    /// `c` for a channel, `p` for a pattern, `s` for a shard channel.
    pub(crate) kind: u8,
    pub(crate) name: Box<[u8]>,
    pub(crate) count: i64,
}

impl SubscriberCounts {
    /// The counts of the current entry.
    pub(crate) fn of_entry(all: Vec<SubscriberCount>) -> Self {
        Self(all)
    }

    /// Called at the start of each entry.
    pub(crate) fn clear(&mut self) {
        self.0.clear();
    }

    /// The number of subscribers that receive a message on this channel.
    pub(crate) fn receivers(&self, channel: &[u8], sharded: bool) -> i64 {
        let hears = |named: &&SubscriberCount| match named.kind {
            b'c' => !sharded && *named.name == *channel,
            b'p' => !sharded && glob::matches(&named.name, channel),
            b's' => sharded && *named.name == *channel,
            _ => false,
        };
        self.0.iter().filter(hears).map(|named| named.count).sum()
    }
}
