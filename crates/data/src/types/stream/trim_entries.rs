//! Trimming entry by entry, for the `ACKED` and `DELREF` options, which look at the consumer groups of each
//! entry.
//!
//! The result is that of Redis, so that a stream that replays the commands of a Redis primary stays equal to
//! it. Nodes are visited from the front. The first node that an approximate trim would keep is the last one
//! visited, also if it holds pending entries and the stream stays longer than asked for.

use std::cmp::Reverse;
use std::collections::BinaryHeap;
use std::collections::binary_heap::PeekMut;
use std::ops::RangeInclusive;

use super::{Group, Stream, StreamId, Trim, TrimTo};

/// Which entries a trim may remove.
#[derive(Clone, Copy, Debug)]
pub enum Removable {
    /// All of them.
    All,
    /// Those that every group has read and acknowledged.
    Acknowledged {
        /// The trim ends after it has skipped this many pending entries.
        skipped_max: u64,
    },
}

/// The entries that a trim removes. It is valid until the stream changes, and smaller than the nodes that it
/// names.
#[derive(Debug, Default)]
pub struct TrimPlan {
    nodes: Vec<NodePlan>,
    removed: u64,
    skipped: u64,
    /// From the first to the last entry that is removed.
    ids: Option<RangeInclusive<StreamId>>,
}

#[derive(Debug)]
struct NodePlan {
    index: usize,
    /// The offsets of the entries. `None` if the node itself is removed.
    places: Option<Box<[usize]>>,
}

impl TrimPlan {
    /// Whether the trim changes nothing.
    #[must_use]
    pub fn is_empty(&self) -> bool {
        self.nodes.is_empty()
    }

    /// The number of pending entries that the trim passes and keeps.
    #[must_use]
    pub fn skipped(&self) -> u64 {
        self.skipped
    }

    fn note_removed(&mut self, id: StreamId) {
        self.removed += 1;
        self.ids = Some(self.ids.as_ref().map_or(id, |ids| *ids.start())..=id);
    }
}

/// Tells for ascending IDs whether a group has them pending. It asks a group only when it passes one of its
/// pending entries, so a trim does not take entries × groups steps.
struct PendingCursor<'a> {
    groups: Vec<&'a Group>,
    /// The next pending ID of each group, and the group's index.
    next: BinaryHeap<Reverse<(StreamId, usize)>>,
}

impl<'a> PendingCursor<'a> {
    fn new(groups: impl Iterator<Item = &'a Group>) -> Self {
        let groups = Vec::from_iter(groups.filter(|group| group.pending_len() > 0));
        let first_of =
            |(at, group): (usize, &&Group)| Some(Reverse((next_pending(group, StreamId::MIN)?, at)));
        Self { next: groups.iter().enumerate().filter_map(first_of).collect(), groups }
    }

    /// Takes one of the groups that have `id` pending, and returns its index.
    fn take_group(&mut self, id: StreamId) -> Option<usize> {
        if !self.is_pending(id) {
            return None;
        }
        let Reverse((_, at)) = self.next.pop()?;
        self.next.extend(self.groups[at].pending_from(id).nth(1).map(|next| Reverse((next.id, at))));
        Some(at)
    }

    fn is_pending(&mut self, id: StreamId) -> bool {
        while let Some(mut least) = self.next.peek_mut() {
            let Reverse((pending, at)) = *least;
            if pending >= id {
                return pending == id;
            }
            match next_pending(self.groups[at], id) {
                Some(next) => *least = Reverse((next, at)),
                None => _ = PeekMut::pop(least),
            }
        }
        false
    }
}

fn next_pending(group: &Group, start: StreamId) -> Option<StreamId> {
    group.pending_from(start).next().map(|pending| pending.id)
}

impl Stream {
    /// Finds the entries that a trim removes. `trim.approximate` has no effect; `trim.limit` has.
    #[must_use]
    pub fn plan_trim(&self, trim: &Trim, removable: Removable) -> TrimPlan {
        let (read_to, skipped_max) = match removable {
            Removable::All => (None, u64::MAX),
            Removable::Acknowledged { skipped_max } => (self.groups().map(Group::last_id).min(), skipped_max),
        };
        let (mut plan, mut len) = (TrimPlan::default(), self.len);
        let mut pending = read_to.map(|_| PendingCursor::new(self.groups()));
        let mut places = Vec::new();
        for (index, node) in self.nodes().enumerate() {
            let entries = node.len() as u64;
            let is_short = |len| matches!(trim.to, TrimTo::Len(max) if len <= max);
            if is_short(len) || trim.limit > 0 && self.len - len + entries > trim.limit {
                break;
            }
            let mut is_last = match trim.to {
                TrimTo::Len(max) => len - entries < max,
                TrimTo::MinId(min) => node.last() >= min,
            };
            places.clear();
            for entry in node.all_entries().filter(|entry| !entry.is_deleted()) {
                let is_kept = is_short(len) || matches!(trim.to, TrimTo::MinId(min) if entry.id >= min);
                if is_kept || plan.skipped == skipped_max || read_to.is_some_and(|read_to| entry.id > read_to)
                {
                    is_last = true;
                    break;
                }
                if pending.as_mut().is_some_and(|pending| pending.is_pending(entry.id)) {
                    plan.skipped += 1;
                } else {
                    places.push(entry.offset());
                    plan.note_removed(entry.id);
                    len -= 1;
                }
            }
            let is_whole = !is_last && places.len() == node.len();
            if is_whole || !places.is_empty() {
                plan.nodes.push(NodePlan { index, places: (!is_whole).then(|| places[..].into()) });
            }
            if is_last {
                break;
            }
        }
        plan
    }

    /// Removes the entries of a plan that was made for this state, and returns their number. Records the last
    /// one as [`Self::trim_and_record`] does.
    pub fn execute_trim(&mut self, plan: &TrimPlan) -> u64 {
        // From the back, so that the removal of a node leaves the remaining indexes valid.
        for node in plan.nodes.iter().rev() {
            match &node.places {
                None => self.remove_node(node.index),
                Some(places) => self.modify_node(node.index, |stored| stored.delete(places)),
            }
        }
        if let Some(ids) = &plan.ids {
            self.trimmed_id = self.trimmed_id.max(*ids.end());
            self.len -= plan.removed;
            self.find_first();
        }
        plan.removed
    }

    /// Removes the entries of a plan for [`Removable::All`] from the pending entries lists of all groups.
    /// Call it before the trim.
    pub fn remove_planned_references(&mut self, plan: &TrimPlan) {
        let Some(ids) = &plan.ids else { return };
        let mut pending = PendingCursor::new(self.groups());
        if pending.groups.is_empty() {
            return;
        }

        // As in Redis, the references to entries that were deleted earlier stay.
        let mut found = vec![Vec::new(); pending.groups.len()];
        let entries =
            self.nodes().flat_map(|node| node.all_entries()).take_while(|entry| entry.id <= *ids.end());
        for entry in entries.filter(|entry| !entry.is_deleted()) {
            while let Some(at) = pending.take_group(entry.id) {
                found[at].push(entry.id);
            }
        }
        self.acknowledge_all(by_name(pending.groups.into_iter().zip(found)));
    }

    /// Removes these ids from the pending entries lists of all groups, whether the stream has such entries or
    /// not.
    pub fn remove_references(&mut self, ids: &[StreamId]) {
        let pending_of =
            |group: &Group| ids.iter().copied().filter(|id| group.pending(*id).is_some()).collect();
        self.acknowledge_all(by_name(self.groups().map(|group| (group, pending_of(group)))));
    }

    fn acknowledge_all(&mut self, ids_by_group: Vec<(Vec<u8>, Vec<StreamId>)>) {
        for (name, ids) in ids_by_group {
            self.modify_group(&name, |group| ids.iter().for_each(|id| _ = group.acknowledge(*id)));
        }
    }
}

/// The names of the groups that have IDs, with those IDs.
fn by_name<'a>(found: impl Iterator<Item = (&'a Group, Vec<StreamId>)>) -> Vec<(Vec<u8>, Vec<StreamId>)> {
    found.filter(|(_, ids)| !ids.is_empty()).map(|(group, ids)| (group.name().to_vec(), ids)).collect()
}
