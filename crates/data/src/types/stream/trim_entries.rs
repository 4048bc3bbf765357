//! Trimming entry by entry, for the `ACKED` and `DELREF` options, which look at the consumer groups of each entry.
//!
//! The result is that of Redis, so that a stream that replays the commands of a Redis primary stays equal to it. Nodes are visited
//! from the front. The first node that an approximate trim would keep is the last one visited, also if it holds pending entries and
//! the stream stays longer than asked for.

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

/// The entries that a trim removes. It is valid until the stream changes.
#[derive(Debug, Default)]
pub struct TrimPlan(Vec<NodePlan>);

#[derive(Debug)]
struct NodePlan {
    index: usize,
    /// The node itself is removed.
    is_whole: bool,
    places: Vec<usize>,
    ids: Vec<StreamId>,
}

impl TrimPlan {
    /// Whether the trim changes nothing.
    #[must_use]
    pub fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    /// The ids of the entries, ascending.
    pub fn ids(&self) -> impl Iterator<Item = StreamId> {
        self.0.iter().flat_map(|node| &node.ids).copied()
    }
}

impl Stream {
    /// An upper bound of the number of entries in the plan of a trim.
    #[must_use]
    pub fn planned_max(&self, trim: &Trim) -> u64 {
        let count = match trim.to {
            TrimTo::Len(max) => self.len.saturating_sub(max),
            TrimTo::MinId(min) => {
                let whole = self.nodes().take_while(|node| node.last() < min).count();
                self.nodes().take(whole + 1).map(|node| node.len() as u64).sum()
            }
        };
        if trim.limit > 0 { count.min(trim.limit) } else { count }
    }

    /// Finds the entries that a trim removes. `trim.approximate` has no effect; `trim.limit` has.
    #[must_use]
    pub fn plan_trim(&self, trim: &Trim, removable: Removable) -> TrimPlan {
        let (read_to, mut skips_left) = match removable {
            Removable::All => (None, u64::MAX),
            Removable::Acknowledged { skipped_max } => (self.groups().map(Group::last_id).min(), skipped_max),
        };
        let (mut plan, mut len) = (TrimPlan::default(), self.len);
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
            let (mut places, mut ids) = (Vec::new(), Vec::new());
            for entry in node.all_entries().filter(|entry| !entry.is_deleted()) {
                let is_kept = is_short(len) || matches!(trim.to, TrimTo::MinId(min) if entry.id >= min);
                if is_kept || skips_left == 0 || read_to.is_some_and(|read_to| entry.id > read_to) {
                    is_last = true;
                    break;
                }
                if read_to.is_some() && self.is_needed(entry.id) {
                    skips_left -= 1;
                } else {
                    places.push(entry.offset());
                    ids.push(entry.id);
                    len -= 1;
                }
            }
            let is_whole = !is_last && ids.len() == node.len();
            if is_whole || !ids.is_empty() {
                plan.0.push(NodePlan { index, is_whole, places, ids });
            }
            if is_last {
                break;
            }
        }
        plan
    }

    /// Removes the entries of a plan that was made for this state, and returns their number. Records the last one as
    /// [`Self::trim_and_record`] does.
    pub fn execute_trim(&mut self, plan: &TrimPlan) -> u64 {
        let mut gone = 0;
        // From the back, so that the removal of a node leaves the remaining indexes valid.
        for node in plan.0.iter().rev() {
            if node.is_whole {
                self.remove_node(node.index);
            } else {
                self.modify_node(node.index, |stored| stored.delete(&node.places));
            }
            gone += node.ids.len() as u64;
            self.trimmed_id = self.trimmed_id.max(node.ids.last().copied().unwrap_or(StreamId::MIN));
        }
        if gone > 0 {
            self.len -= gone;
            self.find_first();
        }
        gone
    }

    /// Removes these ids from the pending entries lists of all groups, whether the stream has such entries or not.
    pub fn remove_references(&mut self, ids: &[StreamId]) {
        let is_sorted = ids.is_sorted();
        let pending_of = |group: &Group| -> Vec<StreamId> {
            // A trim may remove far more entries than a group has pending.
            if is_sorted && group.pending_len() < ids.len() {
                let pending = group.pending_from(ids[0]).map(|pending| pending.id);
                return pending.filter(|id| ids.binary_search(id).is_ok()).collect();
            }
            ids.iter().copied().filter(|id| group.pending(*id).is_some()).collect()
        };

        let found = self.groups().map(|group| (group, pending_of(group))).filter(|(_, ids)| !ids.is_empty());
        for (name, ids) in Vec::from_iter(found.map(|(group, ids)| (group.name().to_vec(), ids))) {
            self.modify_group(&name, |group| ids.iter().for_each(|id| _ = group.acknowledge(*id)));
        }
    }
}
