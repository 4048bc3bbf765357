//! Taking entries away from the beginning of a stream.

use super::{Stream, StreamId};

/// What is to be left.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum TrimTo {
    /// So many entries.
    Len(u64),
    /// Those from this id on.
    MinId(StreamId),
}

/// How a stream is to be trimmed.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Trim {
    /// What is to be left.
    pub to: TrimTo,
    /// Only whole nodes go.
    pub approximate: bool,
    /// At most so many entries go; 0 is any number.
    pub limit: u64,
}

/// What comes next.
enum Step {
    Done,
    /// The first node goes with this many entries.
    Node(u64),
    /// Some entries of the first node go.
    Entries,
}

impl Stream {
    /// Takes entries away, and returns how many.
    pub fn trim(&mut self, trim: &Trim) -> u64 {
        self.trim_up_to(trim).0
    }

    /// The same, and notes the last one that went, for subscribers who have not read so far.
    pub fn trim_and_note(&mut self, trim: &Trim) -> u64 {
        let (gone, last) = self.trim_up_to(trim);
        self.trimmed_id = self.trimmed_id.max(last);
        gone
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

    /// Whether a group has yet to read an entry, or to acknowledge it.
    #[must_use]
    pub fn is_needed(&self, id: StreamId) -> bool {
        self.groups().any(|group| group.last_id() < id || group.pending(id).is_some())
    }

    /// Of the entries that are not to be left, those that no group needs: ACKED at level 6. See [`Self::plan_trim`].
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

    /// Groups forget what they have not acknowledged of entries that were trimmed away: DELREF at level 6.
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

    /// The places of those entries of the first node that are not to be left.
    fn surplus(&self, to: TrimTo) -> Vec<(usize, StreamId)> {
        let Some(node) = self.node(0) else { return Vec::new() };
        let entries = node.all_entries().filter(|entry| !entry.is_deleted());
        match to {
            TrimTo::Len(len) => {
                let surplus = self.len.saturating_sub(len) as usize;
                entries.take(surplus).map(|entry| (entry.place(), entry.id)).collect()
            }
            TrimTo::MinId(id) => {
                entries.take_while(|entry| entry.id < id).map(|entry| (entry.place(), entry.id)).collect()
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
