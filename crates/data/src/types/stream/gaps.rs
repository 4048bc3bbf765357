//! Gaps: entries that the subscriber of a consumer group has missed. Every gap must be reported to the
//! subscriber.
//!
//! Trimming removes entries from the front, so one ID in the stream records it for all groups. Any other gap
//! can lie between entries that still exist. Each group that has yet to pass such a gap records it, and the
//! subscriber reads up to it first.

use super::{Group, Stream, StreamId};

/// What a group records about gaps. It is empty below cluster version 7.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Gaps {
    /// For a group placed at `0-0`: how far the stream had been trimmed by then. The subscriber did not ask
    /// for those entries.
    pub trimmed_before: StreamId,
    /// The ids that the first and the last gap follow.
    pub after: Option<(StreamId, StreamId)>,
    /// Change data capture into the stream has ended. If it starts again, the changes in between are a gap.
    pub capture_ended: bool,
}

impl Group {
    /// The ids that the first and the last gap follow, unless the group has passed them all.
    #[must_use]
    pub fn gaps_ahead(&self) -> Option<(StreamId, StreamId)> {
        self.gaps.after.filter(|(_, last)| *last >= self.last_id())
    }

    /// The group's record with an additional gap after `id`.
    fn with_gap(&self, id: StreamId) -> Gaps {
        let (first, last) = self.gaps_ahead().unwrap_or((id, id));
        Gaps { after: Some((first.min(id), last.max(id))), ..self.gaps }
    }
}

impl Stream {
    /// The highest id that trimming may have removed.
    ///
    /// Redis's serialization has no field for [`Self::trimmed_id`]. For a restored or imported stream that
    /// has lost entries to trimming, every id before the first entry counts.
    #[must_use]
    pub fn trimmed_up_to(&self) -> StreamId {
        let is_unrecorded = self.trimmed_id == StreamId::MIN
            && self.entries_added > self.len
            && self.max_deleted_id == StreamId::MIN;
        match is_unrecorded {
            true if self.is_empty() => self.last_id,
            true => self.first_id.previous().unwrap_or(StreamId::MIN),
            false => self.trimmed_id,
        }
    }

    /// The record of a group that is placed at `id` now.
    #[must_use]
    pub fn gaps_from(&self, id: StreamId) -> Gaps {
        let trimmed_before = if id == StreamId::MIN { self.trimmed_up_to() } else { StreamId::MIN };
        Gaps { trimmed_before, ..Gaps::default() }
    }

    /// Whether [`Self::note_gap`] would change anything.
    #[must_use]
    pub fn would_note_gap(&self) -> bool {
        self.groups().any(|group| group.with_gap(self.last_id.max(group.last_id())) != group.gaps)
    }

    /// Records that an entry which belongs at the end of the stream was not added.
    pub fn note_gap(&mut self) {
        let end = self.last_id;
        self.update_gaps(|group| group.with_gap(end.max(group.last_id())));
    }

    /// Records that change data capture into the stream has ended.
    pub fn note_capture_ended(&mut self) {
        self.update_gaps(|group| Gaps { capture_ended: true, ..group.gaps });
    }

    /// Records that change data capture into the stream has started.
    pub fn note_capture_started(&mut self) {
        let end = self.last_id;
        self.update_gaps(|group| match group.gaps.capture_ended {
            true => Gaps { capture_ended: false, ..group.with_gap(end.max(group.last_id())) },
            false => group.gaps,
        });
    }

    /// Records that `XSETID` is about to set the last id. If it lowers the id, new entries can get ids that
    /// groups have passed.
    pub fn note_last_id(&mut self, id: StreamId) {
        if id >= self.last_id {
            return;
        }
        let trimmed = self.trimmed_id;
        self.trimmed_id = trimmed.min(id);
        self.update_gaps(|group| match group.last_id().max(trimmed) > id {
            true => group.with_gap(group.last_id()),
            false => group.gaps,
        });
    }

    fn update_gaps(&mut self, update: impl Fn(&Group) -> Gaps) {
        let changed = |group: &Group| {
            let gaps = update(group);
            (gaps != group.gaps).then(|| (group.name().to_vec(), gaps))
        };
        for (name, gaps) in self.groups().filter_map(changed).collect::<Vec<_>>() {
            self.modify_group(&name, |group| group.gaps = gaps);
        }
    }
}
