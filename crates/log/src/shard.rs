//! The in-memory index and entry cache of one shard's log.

use std::collections::VecDeque;

use crate::entry::{Entry, IndexTerm, ShardState};
use crate::record::HEADER_BYTES;

/// The location of an entry in the write-ahead log.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct Location {
    pub(crate) lsn: u64,
    pub(crate) term: u64,
    /// The payload length.
    pub(crate) len: u32,
    /// The CRC-32C of the payload.
    pub(crate) checksum: u32,
}

impl Location {
    pub(crate) fn size(&self) -> u64 {
        HEADER_BYTES as u64 + u64::from(self.len)
    }

    pub(crate) fn end(&self) -> u64 {
        self.lsn + self.size()
    }
}

/// The locations of a shard's live entries, and a cache of the most recent ones.
#[derive(Debug, Default)]
pub(crate) struct Shard {
    purged: Option<IndexTerm>,
    /// Used only during recovery: the last entry in segments that no longer exist. Unless a later purge
    /// record covers it, entries are lost.
    missing: Option<IndexTerm>,
    /// The Raft index of the first element of `locations`.
    first: u64,
    locations: VecDeque<Location>,
    /// The most recent entries, which correspond to the tail of `locations`.
    cached: VecDeque<Entry>,
    /// Entries below this index have been handed to apply. `None` if the owner does not report that.
    released: Option<u64>,
    /// The last index that the owner has reported as committed.
    committed: Option<u64>,
    pub bytes: u64,
}

impl Shard {
    /// Creates a shard from its range in a start record.
    pub(crate) fn from_start(purged: Option<IndexTerm>, last: Option<IndexTerm>) -> Shard {
        let index_of = |(index, _): IndexTerm| index;
        let missing = if last.map(index_of) > purged.map(index_of) { last } else { None };
        Shard { purged, missing, ..Shard::default() }
    }

    /// Whether unpurged entries are in segments that no longer exist.
    pub(crate) fn has_gap(&self) -> bool {
        self.missing.is_some()
    }

    pub(crate) fn purged(&self) -> Option<IndexTerm> {
        self.purged
    }

    pub(crate) fn last(&self) -> Option<IndexTerm> {
        match self.locations.back() {
            Some(location) => Some((self.first + self.locations.len() as u64 - 1, location.term)),
            None => self.missing.or(self.purged),
        }
    }

    pub(crate) fn state(&self) -> ShardState {
        ShardState { purged: self.purged, last: self.last(), bytes: self.bytes }
    }

    /// The index of the oldest live entry, or where the next one goes.
    pub(crate) fn first(&self) -> u64 {
        self.first
    }

    /// The end of the range of live indexes.
    pub(crate) fn end(&self) -> u64 {
        self.first + self.locations.len() as u64
    }

    pub(crate) fn locations(&self) -> impl Iterator<Item = &Location> {
        self.locations.iter()
    }

    /// The memory used by the index, in bytes.
    pub(crate) fn index_bytes(&self) -> usize {
        self.locations.capacity() * size_of::<Location>() + self.cached.capacity() * size_of::<Entry>()
    }

    /// The last entry that ends at or before `lsn`.
    pub(crate) fn last_before(&self, lsn: u64) -> Option<u64> {
        let count = self.locations.partition_point(|location| location.end() <= lsn) as u64;
        count.checked_sub(1).map(|last| self.first + last)
    }

    pub(crate) fn location(&self, index: u64) -> Option<&Location> {
        self.locations.get(usize::try_from(index.checked_sub(self.first)?).ok()?)
    }

    pub(crate) fn term_of(&self, index: u64) -> Option<u64> {
        match self.purged {
            Some((purged, term)) if purged == index => Some(term),
            _ => self.location(index).map(|location| location.term),
        }
    }

    /// Records that the entries up to `index` are committed. Returns whether that is new.
    pub(crate) fn commit(&mut self, index: u64) -> bool {
        let is_new = self.committed < Some(index) && self.location(index).is_some();
        if is_new {
            self.committed = Some(index);
        }
        is_new
    }

    /// The last entry that is known to be committed, unless it precedes the last purged one.
    pub(crate) fn commit_mark(&self) -> Option<IndexTerm> {
        self.committed.and_then(|index| Some((index, self.term_of(index)?)))
    }

    /// Whether `index` may be appended next. It must follow the last entry, but a log that never had one can
    /// start anywhere.
    pub(crate) fn may_append(&self, index: u64) -> bool {
        self.last().is_none_or(|(last, _)| last.checked_add(1) == Some(index))
    }

    pub(crate) fn push(&mut self, index: u64, location: Location) {
        assert!(self.may_append(index), "entries are contiguous");
        if self.locations.is_empty() {
            self.first = index;
        }
        self.bytes += location.size();
        self.locations.push_back(location);
    }

    /// Caches the entry that was just pushed.
    pub(crate) fn cache(&mut self, entry: Entry) {
        debug_assert_eq!(entry.index + 1, self.end(), "the cache is a suffix of the live entries");
        self.cached.push_back(entry);
    }

    /// The entry, if it is in memory.
    pub(crate) fn cached(&self, index: u64) -> Option<&Entry> {
        let first = self.end() - self.cached.len() as u64;
        self.cached.get(usize::try_from(index.checked_sub(first)?).ok()?)
    }

    /// The location of the oldest cached entry.
    pub(crate) fn cached_from(&self) -> Option<&Location> {
        if self.cached.is_empty() {
            return None;
        }
        self.locations.get(self.locations.len() - self.cached.len())
    }

    /// Whether the entry at `lsn` is live and cached.
    pub(crate) fn has_cached_at(&self, lsn: u64) -> bool {
        self.cached_from().is_some_and(|from| from.lsn <= lsn)
            && self.locations.binary_search_by_key(&lsn, |location| location.lsn).is_ok()
    }

    /// Records that the entries below `index` have been handed to apply.
    pub(crate) fn release(&mut self, index: u64) {
        self.released = self.released.max(Some(index));
    }

    /// Whether the oldest cached entry has been handed to apply.
    pub(crate) fn oldest_cached_is_released(&self) -> bool {
        self.released.is_none_or(|below| self.end() - (self.cached.len() as u64) < below)
    }

    /// Drops the oldest entry in memory.
    pub(crate) fn evict(&mut self) -> Option<Entry> {
        self.cached.pop_front()
    }

    /// Removes the entries from `from` on. Calls `on_removed` with the location and any cached copy of each.
    pub(crate) fn truncate(&mut self, from: u64, mut on_removed: impl FnMut(Location, Option<Entry>)) {
        // The mark must not cover the entries that take the place of these.
        self.committed = self.committed.min(from.checked_sub(1));
        while self.end() > from
            && let Some(location) = self.locations.pop_back()
        {
            self.bytes -= location.size();
            on_removed(location, self.cached.pop_back());
        }

        if let Some((missing, _)) = self.missing
            && missing >= from
        {
            // The term of the new last entry was in a deleted segment, so use 0. If that entry is still
            // missing at the end of recovery, it is reported as corruption anyway.
            let below = from.checked_sub(1).filter(|b| self.purged.is_none_or(|(purged, _)| *b > purged));
            self.missing = below.map(|index| (index, 0));
        }
    }

    /// Removes the entries up to `upto`. If that is past the last entry, the log becomes empty and continues
    /// after `upto`.
    pub(crate) fn purge(&mut self, upto: IndexTerm, mut on_removed: impl FnMut(Location, Option<Entry>)) {
        let (last_purged, _) = upto;
        if self.purged.is_some_and(|(purged, _)| purged >= last_purged) {
            return;
        }

        while self.first <= last_purged
            && let Some(location) = self.locations.pop_front()
        {
            // The cache is a suffix, so it has the oldest entry only if it has all.
            let was_cached = self.cached.len() > self.locations.len();
            let entry = if was_cached { self.cached.pop_front() } else { None };
            self.bytes -= location.size();
            on_removed(location, entry);
            self.first += 1;
        }
        debug_assert!(self.cached.len() <= self.locations.len(), "only live entries are cached");

        self.purged = Some(upto);
        self.missing = self.missing.filter(|(index, _)| *index > last_purged);
        if self.locations.is_empty() {
            self.first = last_purged.saturating_add(1);
        }
    }

    /// Removes all entries. The next entry follows `last`.
    pub(crate) fn reset(&mut self, last: IndexTerm, on_removed: impl FnMut(Location, Option<Entry>)) {
        self.truncate(0, on_removed);
        self.purged = Some(last);
        self.missing = None;
        let (last_index, _) = last;
        self.first = last_index.saturating_add(1);
    }

    /// Called after recovery. If entries are missing between `purged` and the first live entry, empties the
    /// shard, because an intact prefix has no gap, and returns the last missing index.
    pub(crate) fn clear_if_gap(&mut self) -> Option<u64> {
        let (missing, _) = self.missing.take()?;
        self.truncate(0, |_, _| ());
        self.first = self.purged.map_or(0, |(index, _)| index + 1);
        Some(missing)
    }
}

#[cfg(test)]
mod tests {
    use bytes::Bytes;

    use super::*;

    fn shard(range: std::ops::Range<u64>) -> Shard {
        let mut shard = Shard::default();
        for index in range {
            shard.push(index, Location { lsn: index * 100, term: 1, len: 10, checksum: 0 });
            shard.cache(Entry { index, term: 1, kind: 0, payload: Bytes::new() });
        }
        shard
    }

    #[test]
    fn truncate_and_purge_leave_the_range_between() {
        let mut shard = shard(0..10);
        shard.truncate(8, |_, _| ());
        shard.purge((3, 1), |_, _| ());
        assert_eq!(shard.state(), ShardState { purged: Some((3, 1)), last: Some((7, 1)), bytes: 4 * 50 });
        assert!(shard.may_append(8) && !shard.may_append(9));
        assert_eq!((shard.term_of(3), shard.term_of(4), shard.term_of(8)), (Some(1), Some(1), None));
        assert_eq!(shard.cached(4).map(|e| e.index), Some(4));
    }

    #[test]
    fn a_purge_past_the_end_empties_and_advances_the_log() {
        let mut shard = shard(0..3);
        shard.purge((9, 4), |_, _| ());
        assert_eq!(shard.state(), ShardState { purged: Some((9, 4)), last: Some((9, 4)), bytes: 0 });
        assert!(shard.may_append(10));
    }

    #[test]
    fn evicted_entries_keep_their_place() {
        let mut shard = shard(0..3);
        shard.evict();
        assert!(shard.cached(0).is_none() && shard.location(0).is_some());
        assert_eq!(shard.cached_from().map(|location| location.lsn), Some(100));
        let mut on_removed = Vec::new();
        shard.purge((1, 1), |location, entry| on_removed.push((location.lsn, entry.is_some())));
        assert_eq!(on_removed, [(0, false), (100, true)]);
    }

    #[test]
    fn what_an_older_segment_held_is_missing_until_a_purge_forgets_it() {
        let mut shard = Shard::from_start(Some((4, 1)), Some((9, 1)));
        shard.push(10, Location { lsn: 0, term: 1, len: 0, checksum: 0 });
        shard.purge((8, 1), |_, _| ());
        assert_eq!(shard.clear_if_gap(), Some(9));
        assert_eq!(shard.state().last, Some((8, 1)));

        let mut shard = Shard::from_start(Some((4, 1)), Some((9, 1)));
        shard.push(10, Location { lsn: 0, term: 1, len: 0, checksum: 0 });
        shard.purge((9, 1), |_, _| ());
        assert_eq!(shard.clear_if_gap(), None);
        assert_eq!(shard.state().last, Some((10, 1)));
    }
}
