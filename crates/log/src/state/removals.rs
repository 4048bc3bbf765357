//! The removal and recycling of segments that log compaction has emptied.

use super::{LogState, Removals, SPARES_MAX};
use crate::segment::{Segment, spare_path};

impl LogState {
    /// Takes the files to remove: the oldest segments without live entries, once the records that made them
    /// obsolete and the next segment's start record are durable. Some are kept as spares.
    pub(crate) fn take_removals(&mut self) -> Removals {
        let mut removals = Removals::default();
        if self.removing || self.failed.is_some() || self.keeps_orphans {
            return removals;
        }
        removals.files = std::mem::take(&mut self.orphans);
        if !self.keeps_spares {
            removals.files.append(&mut self.spares);
        }

        // Oldest first, because recovery follows the chain of segments back to the first missing one.
        while let Some(oldest) = self.segments.front()
            && let Some(next) = self.segments.get(1)
            && self.is_obsolete(oldest, next)
        {
            debug_assert!(
                self.shards
                    .values()
                    .filter_map(|log| log.location(log.first()))
                    .all(|it| it.lsn >= next.start),
                "a removed segment has no live entry"
            );
            let path = oldest.path.to_path_buf();
            let wants_spare =
                self.keeps_spares && !self.closed && self.spares.len() + removals.spares.len() < SPARES_MAX;
            if wants_spare && self.is_recyclable(oldest, next) {
                removals.spares.push((path, spare_path(&self.dir, self.next_spare)));
                self.next_spare += 1;
            } else {
                removals.files.push(path);
            }
            self.segments.pop_front();
        }

        self.removing = !removals.is_empty();
        removals
    }

    /// Whether no read and no recovery needs a segment any more. `next` is its successor.
    fn is_obsolete(&self, segment: &Segment, next: &Segment) -> bool {
        // Otherwise recovery would find entries missing that nothing has removed.
        let is_removal_durable = self.durable >= segment.dead_at;
        // Recovery takes the range of each shard from the oldest start record.
        let is_next_durable = self.durable >= next.first;
        segment.live == 0 && is_removal_durable && is_next_durable && self.syncing != Some(segment.id)
    }

    /// Whether the file of a segment has exactly the size of a new one. Segments of earlier runs were
    /// truncated to their contents, and a large entry extends its file.
    fn is_recyclable(&self, segment: &Segment, next: &Segment) -> bool {
        segment.id.run == self.run.number
            && segment.file_bytes == self.options.segment_bytes
            && segment.offset(next.start) <= self.options.segment_bytes
    }

    /// Records that files were removed, and that the new spares can be recycled.
    pub(crate) fn finish_removals(&mut self, removals: Removals) {
        self.removing = false;
        self.spares.extend(removals.spares.into_iter().map(|(_, spare)| spare));
    }
}
