//! Trimming: removing entries from the start of a stream.

use super::{Stream, StreamId};

/// The trimming strategy and its threshold.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum TrimTo {
    /// `MAXLEN`: keep this many entries.
    Len(u64),
    /// `MINID`: keep the entries from this ID on.
    MinId(StreamId),
}

/// The arguments of a trim.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Trim {
    /// The entries to keep.
    pub to: TrimTo,
    /// `~`: remove only whole nodes.
    pub approximate: bool,
    /// `LIMIT`: the maximum number of entries to remove, or 0 for no limit.
    pub limit: u64,
}

/// The next action of a trim.
enum Step {
    Done,
    /// Remove the first node, which has this many entries.
    Node(u64),
    /// Remove some entries of the first node.
    Entries,
}

impl Stream {
    /// Trims the stream and returns the number of entries removed.
    pub fn trim(&mut self, trim: &Trim) -> u64 {
        self.trim_up_to(trim).0
    }

    /// Like [`Self::trim`], but records the last removed ID, so that lagging subscribers can detect the gap.
    pub fn trim_and_record(&mut self, trim: &Trim) -> u64 {
        let (gone, last) = self.trim_up_to(trim);
        self.trimmed_id = self.trimmed_id.max(last);
        gone
    }

    /// Removes the entries that a trim has removed in another region. They need not be the first ones here.
    pub fn trim_entries_of(&mut self, ids: &[StreamId]) {
        let deleted = self.max_deleted_id;
        self.delete(ids);
        self.max_deleted_id = deleted;
        self.trimmed_id = ids.iter().copied().fold(self.trimmed_id, StreamId::max);
    }

    fn trim_up_to(&mut self, trim: &Trim) -> (u64, StreamId) {
        let (mut gone, mut last) = (0, StreamId::MIN);
        loop {
            match self.trim_step(trim, gone) {
                Step::Done => break,
                Step::Node(entries) => {
                    last = self.node(0).map_or(last, super::Node::last);
                    self.remove_node(0);
                    self.len -= entries;
                    gone += entries;
                }
                Step::Entries => {
                    let (entries, id) = self.trim_first_node(trim.to);
                    (gone, last) = (gone + entries, last.max(id));
                    break;
                }
            }
        }
        if gone > 0 {
            self.find_first();
        }
        (gone, last)
    }

    /// Whether some group has not yet read or acknowledged an entry.
    #[must_use]
    pub fn is_needed(&self, id: StreamId) -> bool {
        self.groups().any(|group| group.last_id() < id || group.pending(id).is_some())
    }

    /// The entries beyond the threshold that no group needs: ACKED at cluster version 6. Later versions use
    /// [`Self::plan_trim`].
    #[must_use]
    pub fn surplus_not_needed(&self, trim: &Trim) -> Vec<StreamId> {
        let read_to = self.groups().map(super::Group::last_id).min().unwrap_or(StreamId::MAX);
        let most = if trim.limit > 0 { trim.limit as usize } else { usize::MAX };
        let surplus = match trim.to {
            TrimTo::Len(len) => self.len.saturating_sub(len) as usize,
            TrimTo::MinId(_) => usize::MAX,
        };
        let is_surplus = |id: &StreamId| !matches!(trim.to, TrimTo::MinId(min) if *id >= min);
        let ids = self.entries(StreamId::MIN, read_to).map(|entry| entry.id).take(surplus.min(most));
        ids.take_while(is_surplus).filter(|id| !self.is_needed(*id)).collect()
    }

    /// Removes trimmed entries from the pending entries lists of all groups: DELREF at cluster version 6.
    pub fn forget_trimmed(&mut self) {
        let first = if self.is_empty() { StreamId::MAX } else { self.first_id };
        let names: Vec<Vec<u8>> = self.groups().map(|group| group.name().to_vec()).collect();
        for name in names {
            self.modify_group(&name, |group| {
                while let Some(id) = group
                    .pending_from(StreamId::MIN)
                    .next()
                    .map(|pending| pending.id)
                    .filter(|id| *id < first)
                {
                    group.acknowledge(id);
                }
            });
        }
    }

    /// Whether [`Self::trim`] changes anything.
    pub fn would_trim(&self, trim: &Trim) -> bool {
        match self.trim_step(trim, 0) {
            Step::Done => false,
            Step::Node(_) => true,
            Step::Entries => !self.surplus(trim.to).is_empty(),
        }
    }

    fn trim_step(&self, trim: &Trim, gone: u64) -> Step {
        let Some(node) = self.node(0) else { return Step::Done };
        if matches!(trim.to, TrimTo::Len(len) if self.len <= len) {
            return Step::Done;
        }
        let entries = node.len() as u64;
        if trim.limit > 0 && gone + entries > trim.limit {
            return Step::Done;
        }
        let whole = match trim.to {
            TrimTo::Len(len) => self.len - entries >= len,
            TrimTo::MinId(id) => node.last() < id,
        };
        match (whole, trim.approximate) {
            (true, _) => Step::Node(entries),
            (false, true) => Step::Done,
            (false, false) => Step::Entries,
        }
    }

    /// The offsets and IDs of the entries in the first node that are beyond the threshold.
    fn surplus(&self, to: TrimTo) -> Vec<(usize, StreamId)> {
        let Some(node) = self.node(0) else { return Vec::new() };
        let entries = node.all_entries().filter(|entry| !entry.is_deleted());
        match to {
            TrimTo::Len(len) => {
                let surplus = self.len.saturating_sub(len) as usize;
                entries.take(surplus).map(|entry| (entry.offset(), entry.id)).collect()
            }
            TrimTo::MinId(id) => {
                entries.take_while(|entry| entry.id < id).map(|entry| (entry.offset(), entry.id)).collect()
            }
        }
    }

    fn trim_first_node(&mut self, to: TrimTo) -> (u64, StreamId) {
        let surplus = self.surplus(to);
        let places: Vec<usize> = surplus.iter().map(|(place, _)| *place).collect();
        if !places.is_empty() {
            self.modify_node(0, |node| node.delete(&places));
        }
        self.len -= places.len() as u64;
        (places.len() as u64, surplus.last().map_or(StreamId::MIN, |(_, id)| *id))
    }
}
