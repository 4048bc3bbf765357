//! The stream type: entries in ID order, and their consumer groups.
//!
//! Entries are stored in nodes of a few dozen each. The nodes are in a [`Tree`], ordered by the ID of their
//! first entry, except for the last node, which is still growing. Consumer groups keep their pending entries
//! in trees too. A clone therefore takes constant time, and a later change copies one node.
//!
//! Approximate trimming exposes the node boundaries. They are therefore part of the state, and snapshots and
//! digests contain whole nodes.
//!
//! | module | contents |
//! |---|---|
//! | `id`, [`node`], `range` | entry IDs, listpack nodes, and iteration |
//! | [`group`], `reads`, `gaps` | consumer groups, their lag, and the entries that subscribers have missed |
//! | `trim`, `trim_entries` | trimming by node and by entry |
//! | `config`, `idempotency` | `XCFGSET` settings and idempotent producers |
//! | `snapshot` | snapshot serialization |

mod config;
mod gaps;
pub mod group;
mod id;
pub mod node;
mod range;
mod reads;
mod trim;
mod trim_entries;

use std::cmp::Ordering;
use std::sync::Arc;

use quorate_memory::footprint;

use crate::encodings::EncodingRules;
use crate::tree::Tree;

pub use self::config::{Config, Extra};
pub use self::gaps::Gaps;
pub use self::group::{Consumer, Group, Pending};
pub use self::node::Node;
pub use self::range::Entries;
pub use self::trim::{Trim, TrimTo};
pub use self::trim_entries::{Removable, TrimPlan};
pub use self::{
    id::{RequestedId, StreamId},
    node::Entry,
};
pub use idempotency::{IdempotencyIndex, IdempotencyRecord};

/// The maximum total size of the fields and values of one entry, in bytes.
pub const ENTRY_BYTES_MAX: usize = node::BYTES_MAX;

/// Up to this many stream nodes, the size of Redis's radix tree is computed exactly. Beyond that it is
/// extrapolated.
const RADIX_KEYS_COUNTED_MAX: usize = 16_384;

/// A stream value, including its consumer groups.
#[derive(Clone, Debug, Default)]
pub struct Stream {
    /// All nodes but the last.
    sealed: Tree<Node>,
    /// The last node. `None` only if the stream has no nodes.
    tail: Option<Node>,
    /// The number of entries, excluding deleted ones.
    len: u64,
    /// The last generated ID, which `XSETID` can also set.
    last_id: StreamId,
    /// The ID of the first entry, or `0-0` if the stream is empty.
    first_id: StreamId,
    /// The highest id that `XDEL` has removed.
    max_deleted_id: StreamId,
    /// The last trimmed ID that [`Self::trim_and_record`] has recorded.
    trimmed_id: StreamId,
    /// The number of entries ever added.
    entries_added: u64,
    /// Sorted by name.
    groups: Option<Tree<Arc<Group>>>,
    /// The latest changes that WATCH ignores.
    group_changes: GroupChanges,
    /// Settings and idempotency IDs. They are boxed because few streams have them.
    extra: Option<Box<Extra>>,
}

/// The key's version before and after the latest run of changes that affected only consumer groups.
#[derive(Clone, Copy, Debug, Default)]
struct GroupChanges {
    before: u64,
    after: u64,
}

impl Stream {
    /// Creates an empty stream.
    #[must_use]
    pub fn new() -> Self {
        Self::default()
    }

    /// Number of entries.
    #[must_use]
    pub fn len(&self) -> usize {
        self.len as usize
    }

    /// Whether the stream has no entries.
    #[must_use]
    pub fn is_empty(&self) -> bool {
        self.len == 0
    }

    /// The last generated ID, which `XSETID` can also set.
    #[must_use]
    pub fn last_id(&self) -> StreamId {
        self.last_id
    }

    /// The ID of the first entry, or `0-0` if the stream is empty.
    #[must_use]
    pub fn first_id(&self) -> StreamId {
        self.first_id
    }

    /// The highest ID that was deleted individually, as by `XDEL`.
    #[must_use]
    pub fn max_deleted_id(&self) -> StreamId {
        self.max_deleted_id
    }

    /// The highest ID that trimming is recorded to have removed.
    #[must_use]
    pub fn trimmed_id(&self) -> StreamId {
        self.trimmed_id
    }

    /// The number of entries ever added.
    #[must_use]
    pub fn entries_added(&self) -> u64 {
        self.entries_added
    }

    /// Sets the last ID and, optionally, the counters, as `XSETID` does.
    pub fn set_id(
        &mut self,
        last_id: StreamId,
        entries_added: Option<u64>,
        max_deleted_id: Option<StreamId>,
    ) {
        self.last_id = last_id;
        self.entries_added = entries_added.unwrap_or(self.entries_added);
        self.max_deleted_id = max_deleted_id.unwrap_or(self.max_deleted_id);
    }

    /// The ID for an entry added at `now_ms`. `None` if it would not be greater than the last ID.
    #[must_use]
    pub fn resolve(&self, wanted: RequestedId, now_ms: u64) -> Option<StreamId> {
        let id = match wanted {
            RequestedId::Next => self.last_id.following(now_ms)?,
            RequestedId::InMs(ms) if ms == self.last_id.ms => {
                StreamId::new(ms, self.last_id.seq.checked_add(1)?)
            }
            RequestedId::InMs(ms) => StreamId::new(ms, 0),
            RequestedId::Exactly(id) => id,
        };
        (id > self.last_id).then_some(id)
    }

    /// Appends an entry.
    ///
    /// # Panics
    /// If `id` is not greater than the last ID.
    pub fn append(&mut self, id: StreamId, pairs: &[&[u8]], rules: &EncodingRules) {
        assert!(id > self.last_id, "{id} is not greater than the last ID {}", self.last_id);
        let bytes: usize = pairs.iter().map(|text| text.len()).sum();
        let (bytes_max, entries_max) = (rules.stream_node_bytes_max, rules.stream_node_entries_max);
        match &mut self.tail {
            Some(tail) if tail.has_room(bytes, bytes_max, entries_max) => tail.append(id, pairs),
            tail => {
                let full = tail.replace(Node::new(id, pairs));
                if let Some(mut full) = full {
                    full.seal();
                    self.sealed.insert(self.sealed.len(), full);
                }
            }
        }
        self.len += 1;
        self.entries_added = self.entries_added.wrapping_add(1);
        self.last_id = id;
        if self.len == 1 {
            self.first_id = id;
        }
    }

    /// Whether an entry with this ID exists.
    #[must_use]
    pub fn contains(&self, id: StreamId) -> bool {
        self.entry(id).is_some()
    }

    /// The entry with this ID.
    #[must_use]
    pub fn entry(&self, id: StreamId) -> Option<Entry<'_>> {
        self.entries(id, id).next()
    }

    /// The last entry.
    #[must_use]
    pub fn last_entry(&self) -> Option<Entry<'_>> {
        self.entries(StreamId::MIN, StreamId::MAX).next_back()
    }

    /// A double-ended iterator over the entries from `start` to `end`, inclusive.
    pub fn entries(&self, start: StreamId, end: StreamId) -> Entries<'_> {
        Entries::new(self, start, end)
    }

    /// Deletes these entries, and returns how many of them existed.
    pub fn delete(&mut self, ids: &[StreamId]) -> usize {
        let mut deleted = 0;
        let mut first_is_gone = false;
        for &id in ids {
            if self.delete_one(id) {
                deleted += 1;
                first_is_gone |= id == self.first_id;
                self.max_deleted_id = self.max_deleted_id.max(id);
            }
        }
        if first_is_gone || self.len == 0 {
            self.find_first();
        }
        deleted
    }

    fn delete_one(&mut self, id: StreamId) -> bool {
        let Some((i, place)) = self.find(id) else { return false };
        self.modify_node(i, |node| node.delete(&[place]));
        self.len -= 1;
        if self.node(i).is_some_and(|node| node.len() == 0) {
            self.remove_node(i);
        }
        true
    }

    /// The index of the node that contains an entry, and the entry's offset in it.
    fn find(&self, id: StreamId) -> Option<(usize, usize)> {
        let i = self.node_for(id)?;
        let entry = self.node(i)?.all_entries().find(|entry| entry.id >= id)?;
        (entry.id == id && !entry.is_deleted()).then_some((i, entry.offset()))
    }

    /// Recomputes `first_id`.
    fn find_first(&mut self) {
        let first = self.entries(StreamId::MIN, StreamId::MAX).next();
        self.first_id = first.map_or(StreamId::MIN, |entry| entry.id);
    }

    /// Number of nodes.
    #[must_use]
    pub fn node_count(&self) -> usize {
        self.sealed.len() + usize::from(self.tail.is_some())
    }

    /// The node at index `i`.
    pub fn node(&self, i: usize) -> Option<&Node> {
        if i == self.sealed.len() { self.tail.as_ref() } else { self.sealed.get(i) }
    }

    /// All nodes.
    pub fn nodes(&self) -> impl Iterator<Item = &Node> {
        self.nodes_from(0)
    }

    fn nodes_from(&self, start: usize) -> impl Iterator<Item = &Node> {
        let len = self.sealed.len();
        self.sealed.range(start.min(len)..len).chain(self.tail.iter().skip(start.saturating_sub(len)))
    }

    /// The last node whose first ID is at most `id`. No other node can contain that ID.
    fn node_for(&self, id: StreamId) -> Option<usize> {
        match &self.tail {
            Some(tail) if tail.first() <= id => Some(self.sealed.len()),
            _ => self.sealed.position(|node| node.first() <= id).checked_sub(1),
        }
    }

    fn modify_node(&mut self, i: usize, change: impl FnOnce(&mut Node)) {
        if i == self.sealed.len() {
            change(self.tail.as_mut().expect("a stream with nodes has a tail"));
        } else if let Some(mut node) = self.sealed.remove(i) {
            // Remove and reinsert the node. Inner tree nodes may hold a second reference to it, which would
            // force a copy.
            change(&mut node);
            self.sealed.insert(i, node);
        }
    }

    fn remove_node(&mut self, i: usize) {
        if i < self.sealed.len() {
            self.sealed.remove(i);
        } else {
            self.tail = self.sealed.len().checked_sub(1).and_then(|last| self.sealed.remove(last));
        }
    }

    /// Records that a change to consumer groups alone has moved the key's version from `before` to `after`.
    pub fn note_group_change(&mut self, before: u64, after: u64) {
        self.group_changes = GroupChanges { before: self.watched_version(before), after };
    }

    /// Records that a change has affected more than consumer groups.
    pub fn clear_group_changes(&mut self) {
        self.group_changes = GroupChanges::default();
    }

    /// The version that WATCH compares, given the key's current `version`. It ignores changes that affected
    /// only consumer groups.
    #[must_use]
    pub fn watched_version(&self, version: u64) -> u64 {
        if version == self.group_changes.after { self.group_changes.before } else { version }
    }

    /// Number of groups.
    #[must_use]
    pub fn group_count(&self) -> usize {
        self.groups.as_ref().map_or(0, Tree::len)
    }

    /// The consumer groups, sorted by name.
    pub fn groups(&self) -> impl Iterator<Item = &Group> {
        self.groups.iter().flat_map(|groups| groups.iter().map(|group| &**group))
    }

    /// The group of this name.
    pub fn group(&self, name: &[u8]) -> Option<&Group> {
        let groups = self.groups.as_ref()?;
        groups.get(find_group(groups, name).ok()?).map(|group| &**group)
    }

    /// Modifies a group. `None` if it does not exist.
    pub fn modify_group<R>(&mut self, name: &[u8], change: impl FnOnce(&mut Group) -> R) -> Option<R> {
        let groups = self.groups.as_mut()?;
        let place = find_group(groups, name).ok()?;
        groups.update(place, |group| change(Arc::make_mut(group)))
    }

    /// Adds a group. Returns false if the name is in use.
    pub fn create_group(&mut self, group: Group) -> bool {
        let groups = self.groups.get_or_insert_default();
        match find_group(groups, group.name()) {
            Ok(_) => false,
            Err(place) => {
                groups.insert(place, Arc::new(group));
                true
            }
        }
    }

    /// Removes a group. Returns false if it does not exist.
    pub fn destroy_group(&mut self, name: &[u8]) -> bool {
        let Some(groups) = &mut self.groups else { return false };
        let Ok(place) = find_group(groups, name) else { return false };
        groups.remove(place);
        if groups.is_empty() {
            self.groups = None;
        }
        true
    }

    /// The number of nodes that Redis's radix tree would have for this stream, for `XINFO`.
    #[must_use]
    pub fn radix_nodes(&self) -> usize {
        let keys: Vec<[u8; 16]> =
            self.nodes().take(RADIX_KEYS_COUNTED_MAX).map(|node| node.first().to_bytes()).collect();
        let counted = radix_nodes(&keys, 0);
        if keys.is_empty() { counted } else { counted * self.node_count() / keys.len() }
    }

    /// Approximate memory usage in bytes.
    #[must_use]
    pub fn memory_bytes(&self) -> usize {
        /// The sample size. The nodes of one stream have similar sizes.
        const MEASURED_MAX: usize = 64;
        let measured: usize = self.sealed.iter().take(MEASURED_MAX).map(Node::memory_bytes).sum();
        let sealed = match self.sealed.len() {
            len @ ..=MEASURED_MAX => measured + len * size_of::<Node>(),
            len => (measured / MEASURED_MAX + size_of::<Node>()) * len,
        };
        let tail = self.tail.as_ref().map_or(0, Node::memory_bytes);
        let groups: usize = self.groups().map(Group::memory_bytes).sum();
        /// The three index entries of an idempotency record, assuming short names.
        const IDEMPOTENCY_RECORD_BYTES: usize = 200;
        let idempotency = self.extra().map_or(0, |extra| extra.idempotency.len() * IDEMPOTENCY_RECORD_BYTES);
        size_of::<Self>() + 16 + size_of::<Vec<Node>>() + sealed + tail + groups + idempotency
    }
}

fn find_group(groups: &Tree<Arc<Group>>, name: &[u8]) -> Result<usize, usize> {
    group::search(groups, |group| -> Ordering { group.name().cmp(name) })
}

/// Counts the nodes of the radix tree for these sorted, distinct keys, below their first `depth` bytes. Each
/// branch, each compressed run between branches, and each leaf is one node.
fn radix_nodes(keys: &[[u8; 16]], depth: usize) -> usize {
    let [first, .., last] = keys else {
        return match keys {
            [] => 1,
            _ => 1 + usize::from(depth < 16),
        };
    };
    let parts_at = (depth..16).find(|&i| first[i] != last[i]).expect("the keys differ");
    let below =
        keys.chunk_by(|a, b| a[parts_at] == b[parts_at]).map(|chunk| radix_nodes(chunk, parts_at + 1));
    usize::from(parts_at > depth) + 1 + below.sum::<usize>()
}

pub(crate) mod idempotency;
pub(crate) mod snapshot;
footprint!(
    Stream: sealed, tail, groups, extra; len, last_id, first_id, max_deleted_id, trimmed_id, entries_added,
    group_changes
);

#[cfg(test)]
mod tests;
