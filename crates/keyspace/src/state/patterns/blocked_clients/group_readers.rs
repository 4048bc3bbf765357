//! The clients that are blocked in XREADGROUP, in classes of equal readers (R216).
//!
//! One reader of a group takes a new entry, however many wait. Once a reader finds nothing, so would all
//! later ones of its class, and they need no retry.

use std::collections::BTreeSet;
use std::ops::Bound::{Excluded, Unbounded};
use std::sync::Arc;

use super::{BlockedClient, BlockedClients, KeyId};

/// What decides whether a stream has something for a reader, and whether an entry may serve it (R57).
#[derive(Debug, PartialEq, Eq, PartialOrd, Ord)]
struct Class {
    group: Box<[u8]>,
    /// The minimum idle time of CLAIM.
    claim_ms: Option<u64>,
    /// The gateway node and its start counter.
    gateway: (u64, u64),
}

impl Class {
    fn of(client: &BlockedClient) -> Arc<Self> {
        Arc::new(Self {
            group: group_in(&client.args[..client.keys.start]).into(),
            claim_ms: client.claims().map(|(_, ms)| ms),
            gateway: (client.id.node, client.id.start),
        })
    }
}

/// The group that an XREADGROUP reads. As in the command, the last GROUP option counts.
fn group_in(options: &[Box<[u8]>]) -> &[u8] {
    let (mut words, mut group) = (options.iter(), &[][..]);
    while let Some(word) = words.next() {
        if word.eq_ignore_ascii_case(b"group") {
            group = words.next().map_or(group, |name| name);
            // The consumer may be named like an option.
            words.next();
        }
    }
    group
}

/// (stream, class, client). A class of `None` is only the start of a range.
type Reader = (KeyId, Option<Arc<Class>>, u64);

/// The group readers of all streams.
#[derive(Debug, Default)]
pub(super) struct GroupReaders(BTreeSet<Reader>);

impl GroupReaders {
    pub(super) fn insert(&mut self, keys: &[KeyId], number: u64, client: &BlockedClient) {
        let class = Class::of(client);
        self.0.extend(keys.iter().map(|key| (*key, Some(class.clone()), number)));
    }

    pub(super) fn remove(&mut self, keys: &[KeyId], number: u64, client: &BlockedClient) {
        let class = Class::of(client);
        for key in keys {
            self.0.remove(&(*key, Some(class.clone()), number));
        }
    }

    /// The next reader of the same stream.
    fn after(&self, reader: &Reader) -> Option<&Reader> {
        self.0.range((Excluded(reader), Unbounded)).next().filter(|next| next.0 == reader.0)
    }
}

/// The group readers of one stream that are still to be tried: the first of each class, by number.
#[derive(Debug, Default)]
pub(crate) struct ReaderTurns(BTreeSet<(u64, Reader)>);

impl ReaderTurns {
    /// The first reader of each class at a key.
    pub(crate) fn at(blocked: &BlockedClients, db: usize, key: &[u8]) -> Self {
        let mut turns = Self::default();
        let Some(waiters) = blocked.waiters_at(db, key) else { return turns };

        let mut end_of_class = (waiters.id, None, 0);
        while let Some(first) = blocked.group_readers.after(&end_of_class) {
            turns.0.insert((first.2, first.clone()));
            end_of_class = (first.0, first.1.clone(), u64::MAX);
        }
        turns
    }

    /// The number of the reader whose turn it is.
    pub(crate) fn first(&self) -> Option<u64> {
        self.0.first().map(|(number, _)| *number)
    }

    /// Ends the turn of the first reader. With `is_exhausted`, the rest of its class gets none.
    pub(crate) fn advance(&mut self, blocked: &BlockedClients, is_exhausted: bool) {
        let Some((_, reader)) = self.0.pop_first() else { return };
        let next = blocked.group_readers.after(&reader).filter(|next| !is_exhausted && next.1 == reader.1);
        self.0.extend(next.map(|next| (next.2, next.clone())));
    }
}
