//! The read progress of consumer groups: `entries-read`, lag, and idle entries.
//!
//! A group counts the entries delivered to it. The count is exact as long as no entry ahead of the group has
//! been deleted. Otherwise it can be derived only at the two ends of the stream.

use super::{Group, Node, Stream, StreamId};

impl Stream {
    /// The delivery times and IDs of the pending entries that still exist and have been idle for at least
    /// `idle_ms`, oldest first.
    pub fn idle_entries(
        &self,
        group: &Group,
        idle_ms: u64,
        now_ms: u64,
    ) -> impl Iterator<Item = (u64, StreamId)> {
        let is_idle = move |(ms, _): &(u64, StreamId)| ms.saturating_add(idle_ms) <= now_ms;
        group.oldest().take_while(is_idle).filter(|(_, id)| self.contains(*id))
    }

    /// Counts the entries not yet delivered to a group, starting from the nearer end of the stream.
    pub fn unread(&self, group: &Group) -> usize {
        let last = group.last_id();
        let Some(at) = self.node_for(last) else { return self.len() };
        let behind = self.entries(last, StreamId::MAX).filter(|entry| entry.id > last);
        let Some(next) = self.node(at + 1) else { return behind.count() };
        let here = behind.take_while(|entry| entry.id < next.first()).count();
        let count = |nodes: &mut dyn Iterator<Item = &Node>| nodes.map(Node::len).sum::<usize>();
        if at < self.node_count() / 2 {
            let read = self.node(at).map_or(0, Node::len) - here;
            return self.len() - count(&mut self.nodes().take(at)) - read;
        }
        here + count(&mut self.nodes_from(at + 1))
    }

    /// The lag as cluster version 5 reports it. It is derived from counters, and can be unknown or wrong.
    pub fn lag(&self, group: &Group) -> Option<i64> {
        let added = self.entries_added as i64;
        if self.entries_added == 0 {
            return Some(0);
        }
        let read = match group.entries_read() {
            Some(read) if !self.may_have_gaps_from(group.last_id()) => Some(read),
            _ => self.entries_up_to(group.last_id()),
        };
        read.map(|read| added.wrapping_sub(read))
    }

    /// The `entries-read` counter of a group after the entry `id` is delivered to it.
    pub fn count_read(&self, read: Option<i64>, id: StreamId) -> Option<i64> {
        match read {
            Some(read) if !self.may_have_gaps_from(id) => Some(read.wrapping_add(1)),
            _ if self.entries_added > 0 => self.entries_up_to(id),
            read => read,
        }
    }

    /// Whether an entry at or after `start` may have been deleted individually.
    fn may_have_gaps_from(&self, start: StreamId) -> bool {
        self.len > 0
            && self.max_deleted_id != StreamId::MIN
            && self.first_id <= self.max_deleted_id
            && start <= self.max_deleted_id
    }

    /// The number of entries ever added with an ID of at most `id`, if it can be derived.
    pub fn entries_up_to(&self, id: StreamId) -> Option<i64> {
        let added = self.entries_added as i64;
        if self.entries_added == 0 {
            return Some(0);
        }
        if id == self.last_id || (self.len == 0 && id < self.last_id) {
            return Some(added);
        }
        if id > self.last_id {
            return None;
        }
        let has_no_gaps = self.max_deleted_id == StreamId::MIN || self.max_deleted_id < self.first_id;
        let before_first = added.wrapping_sub(self.len as i64);
        match id.cmp(&self.first_id) {
            _ if !has_no_gaps => None,
            std::cmp::Ordering::Less => Some(before_first),
            std::cmp::Ordering::Equal => Some(before_first.wrapping_add(1)),
            std::cmp::Ordering::Greater => None,
        }
    }
}
