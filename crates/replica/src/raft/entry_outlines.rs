//! What openraft gets in place of the entries that it passes to the state machine.
//!
//! openraft reads all committed entries into memory before it applies the first. After a restart, that would
//! be the whole log. So it gets *outlines*, which are entries without their batches, and the [state
//! machine](super::state_machine) reads the log itself, in chunks.
//!
//! openraft needs an outline only to complete the proposal of that entry, and to mark the end of a range. No
//! proposal is from an earlier run, so the entries of earlier runs need none.

use std::collections::BTreeMap;
use std::io;
use std::ops::Range;
use std::sync::Mutex;

use openraft::EntryPayload;

use crate::types::{Entry, LogId, Membership, log_id};

/// The outlines of one shard.
#[derive(Default)]
pub(crate) struct EntryOutlines(Mutex<Appended>);

/// What this run has appended.
#[derive(Default)]
struct Appended {
    /// No proposal waits for an entry before this one.
    lowest_index: Option<u64>,
    /// The memberships that are not applied yet. The result of a membership change contains its membership.
    memberships: BTreeMap<LogId, Membership>,
}

impl EntryOutlines {
    /// Must be called with each entry that openraft appends.
    pub(super) fn record(&self, entry: &Entry) {
        let mut appended = self.0.lock().expect("not poisoned");
        let index = entry.log_id.index;
        appended.lowest_index = Some(appended.lowest_index.map_or(index, |lowest| lowest.min(index)));
        if let EntryPayload::Membership(membership) = &entry.payload {
            appended.memberships.insert(entry.log_id, membership.clone());
        }
    }

    /// The outlines for a range of committed entries, in order. They always include the last entry of the
    /// range.
    pub(super) fn of_range(
        &self,
        range: Range<u64>,
        term_at: impl Fn(u64) -> Option<u64>,
    ) -> impl Iterator<Item = io::Result<Entry>> {
        let mut appended = self.0.lock().expect("not poisoned");
        let last = range.end.saturating_sub(1);
        let first = appended.lowest_index.unwrap_or(last).min(last).max(range.start);

        // This also drops the memberships that a truncation or a snapshot has replaced.
        let mut memberships: Vec<_> = appended.memberships.extract_if(.., |id, _| id.index <= last).collect();

        (first..range.end).map(move |index| {
            let term = term_at(index).ok_or_else(|| missing_entry(index))?;
            let id = log_id(term, index);
            let payload = match memberships.iter().position(|(appended_id, _)| *appended_id == id) {
                Some(position) => {
                    let (_, membership) = memberships.swap_remove(position);
                    EntryPayload::Membership(membership)
                }
                None => EntryPayload::Blank,
            };
            Ok(Entry { log_id: id, payload })
        })
    }
}

pub(super) fn missing_entry(index: u64) -> io::Error {
    io::Error::new(io::ErrorKind::NotFound, format!("the log lacks the committed entry {index}"))
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;

    use bytes::Bytes;

    use super::*;
    use crate::types::{Batch, Member, shared_members};

    fn membership_entry(term: u64, index: u64) -> Entry {
        let members = shared_members(BTreeMap::from([(1, Member::default())]));
        let membership = Membership::new(vec![BTreeSet::from([1])], members).unwrap();
        Entry { log_id: log_id(term, index), payload: EntryPayload::Membership(membership) }
    }

    /// The index of each outline in a log of term 2, and whether it is a membership.
    fn outlined(outlines: &EntryOutlines, range: Range<u64>) -> Vec<(u64, bool)> {
        let describe = |entry: Entry| match entry.payload {
            EntryPayload::Normal(_) => panic!("an outline has a batch"),
            payload => (entry.log_id.index, matches!(payload, EntryPayload::Membership(_))),
        };
        outlines.of_range(range, |_| Some(2)).map(|entry| describe(entry.unwrap())).collect()
    }

    #[test]
    fn the_log_of_an_earlier_run_takes_no_memory() {
        let outlines = EntryOutlines::default();
        assert_eq!(outlined(&outlines, 0..1_000), [(999, false)]);

        let batch = EntryPayload::Normal(Batch::new(Bytes::from_static(b"batch")));
        outlines.record(&Entry { log_id: log_id(2, 5_000), payload: batch });
        outlines.record(&membership_entry(2, 5_001));
        assert_eq!(outlined(&outlines, 1_000..2_000), [(1_999, false)]);
        assert_eq!(outlined(&outlines, 2_000..5_002), [(5_000, false), (5_001, true)]);
    }

    #[test]
    fn a_truncated_membership_is_forgotten() {
        let outlines = EntryOutlines::default();
        outlines.record(&membership_entry(1, 7));
        outlines.record(&Entry { log_id: log_id(2, 7), payload: EntryPayload::Blank });
        outlines.record(&membership_entry(2, 8));
        assert_eq!(outlined(&outlines, 7..8), [(7, false)]);
        assert_eq!(outlined(&outlines, 8..9), [(8, true)]);
        assert!(outlines.0.lock().unwrap().memberships.is_empty());
    }
}
