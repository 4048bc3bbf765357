//! Remote keys: the keys of a cross-shard transaction whose large values stay in a shard that the gateway
//! node does not host.
//!
//! A command on such a key becomes a [`Call`] to the leader of that shard. A run cannot wait for a message,
//! so it notes the call, continues as if the key did not exist, and is discarded. The next run finds the
//! [`Answer`]. Runs are deterministic, so each gets further than the last.
//!
//! The leader keeps nothing between two requests. Each request repeats the writes that the transaction has
//! made to its remote keys.
//!
//! Fetching a whole value is always correct. It is the fallback for every access to a remote key that is not
//! a call.

mod call_tree;
pub(crate) mod listings;
pub(crate) mod messages;

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use call_tree::CallTree;
pub(crate) use call_tree::Position;
use listings::{Listing, ListingQuery, Listings};
use messages::{Answer, Call, CallInputs, LargeValue, RemoteAnswers, RemoteCalls};

type Name = Box<[u8]>;

/// The remote keys of a transaction, and the calls on them. It outlasts the runs of one attempt.
#[derive(Debug, Default)]
pub struct RemoteKeys {
    keys: BTreeMap<Name, LargeValue>,
    /// Keys that a run has needed whole. They never become remote again.
    whole: BTreeSet<Name>,
    /// Those of them that have not been fetched yet, each with its shard.
    to_fetch: Vec<(usize, Vec<u8>)>,
    /// Small keys that become remote after this run, each with its shard.
    to_add: BTreeMap<Name, usize>,
    /// The keys of the calls of this run.
    used: BTreeSet<Name>,
    /// What the answers were computed from.
    inputs: CallInputs,
    calls: CallTree,
    pub(crate) listings: Listings,
    /// The listing that the last run has lacked.
    pub(crate) to_list: Option<ListingQuery>,
}

impl RemoteKeys {
    /// Adds the keys that a remote read has left out.
    pub fn add(&mut self, values: Vec<LargeValue>) {
        if !values.is_empty() {
            self.keys.extend(values.into_iter().map(|value| (Name::from(&value.key[..]), value)));
            self.calls.forget_answers();
        }
    }

    /// Makes keys local. The caller must fetch their values.
    pub(crate) fn need_whole(&mut self, keys: impl IntoIterator<Item = Name>) {
        for key in keys {
            if let Some(value) = self.keys.remove(&key) {
                self.to_fetch.push((value.shard, value.key));
                self.calls.forget_answers();
            }
            self.whole.insert(key);
        }
    }

    /// Makes the keys local whose values take at most `bytes_max` each, as far as they fit into `room`.
    pub fn need_whole_up_to(&mut self, bytes_max: usize, mut room: usize) {
        let mut small = Vec::new();
        for (key, value) in &self.keys {
            // A small key that a command needs with a large one has no size here, and must not take that one
            // along.
            if (1..=bytes_max.min(room)).contains(&value.bytes) {
                room -= value.bytes;
                small.push(key.clone());
            }
        }
        self.need_whole(small);
    }

    /// Takes the keys whose values must be fetched before the next run, each with its shard.
    pub fn take_keys_to_fetch(&mut self) -> Vec<(usize, Vec<u8>)> {
        std::mem::take(&mut self.to_fetch)
    }

    /// Takes the query that all shards must answer before the next run.
    pub fn take_listing_query(&mut self) -> Option<ListingQuery> {
        self.to_list.take()
    }

    /// Stores the answers of all shards to that query.
    pub fn record_listing(&mut self, query: ListingQuery, answers: Vec<Listing>) {
        self.listings.record(query, answers);
    }

    /// Called if the answers to that query are too large. Returns whether the next run may ask for less.
    pub fn try_smaller_listings(&mut self) -> bool {
        self.listings.return_to_patterns()
    }

    /// The request to each shard that has unanswered calls.
    #[must_use]
    pub fn requests(&self) -> Vec<(usize, RemoteCalls)> {
        let request = |shard: usize| {
            let keys = self.keys.values().filter(|value| value.shard == shard);
            let keys = keys.map(|value| value.key.clone()).collect();
            (shard, RemoteCalls { inputs: self.inputs.clone(), keys, calls: self.calls.to_send(shard) })
        };
        self.calls.shards_with_unanswered().map(request).collect()
    }

    /// Stores the response to the request of a shard.
    pub fn record(&mut self, shard: usize, answers: RemoteAnswers) {
        self.calls.record(shard, answers.0);
    }

    /// Whether a run has needed to know more than the answers and the fetched values.
    #[must_use]
    pub fn is_incomplete(&self) -> bool {
        !self.to_fetch.is_empty()
            || self.to_list.is_some()
            || self.calls.shards_with_unanswered().next().is_some()
    }

    /// Whether no key is remote.
    #[must_use]
    pub fn is_empty(&self) -> bool {
        self.keys.is_empty()
    }

    pub(crate) fn get(&self, key: &[u8]) -> Option<&LargeValue> {
        self.keys.get(key)
    }

    /// Whether a remote key, or one of its members, had expired and was still stored when it was read.
    #[must_use]
    pub fn has_expired_data(&self, key: &[u8]) -> bool {
        self.get(key).is_some_and(|value| value.has_expired_data)
    }

    /// Sets the inputs of the next run. Answers to other inputs are dropped.
    pub(crate) fn set_inputs(&mut self, inputs: CallInputs) {
        if !inputs.has_same_effect(&self.inputs) {
            self.calls.forget_answers();
        }
        self.inputs = inputs;
    }

    pub(crate) fn begin_run(&mut self) {
        self.used.clear();
        self.calls.begin_run();
    }

    /// Ends a run that has needed these values whole. Returns whether it has changed which keys are remote.
    pub(crate) fn end_run(&mut self, whole: BTreeSet<Name>) -> bool {
        self.calls.end_run();
        let has_changed = !whole.is_empty() || !self.to_add.is_empty();
        self.need_whole(whole);

        let added = std::mem::take(&mut self.to_add).into_iter().filter(|(key, _)| !self.whole.contains(key));
        let added = added.map(|(key, shard)| LargeValue { key: key.into(), shard, ..LargeValue::default() });
        self.add(added.collect());
        has_changed
    }

    /// Makes a small key remote after this run, because a command needs it together with a remote key of its
    /// shard. Returns false if another command needs it whole.
    pub(crate) fn try_add_small(&mut self, key: &[u8], shard: usize) -> bool {
        let is_allowed = !self.whole.contains(key);
        if is_allowed {
            self.to_add.insert(key.into(), shard);
        }
        is_allowed
    }

    /// Notes that a call of this run concerns a key.
    pub(crate) fn mark_used(&mut self, key: &[u8]) {
        self.used.insert(key.into());
    }

    /// The keys of the calls of this run so far.
    pub(crate) fn used(&self) -> impl Iterator<Item = &[u8]> {
        self.used.iter().map(|key| &**key)
    }

    /// Takes the keys of the calls of this run.
    pub(crate) fn take_used(&mut self) -> BTreeSet<Name> {
        std::mem::take(&mut self.used)
    }

    /// Makes the next call of this run to a shard. `token` is the last fencing token so far.
    pub(crate) fn call(&mut self, shard: usize, call: Call, token: u64) -> Option<Arc<Answer>> {
        self.calls.call(shard, call, token)
    }

    /// The last call to each shard, to which a rollback can [return](Self::rewind).
    pub(crate) fn position(&self) -> Position {
        self.calls.position()
    }

    pub(crate) fn rewind(&mut self, position: Position) {
        self.calls.rewind(position);
    }
}
