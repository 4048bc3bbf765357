//! The memory of a keyspace that is not live data: its owners, their counts and their limits (R201). All of
//! this is local to the node.
//!
//! | module | contents |
//! |---|---|
//! | `measure` | the sizes of values, records and tables |
//! | `writes` | what each write leaves to the holders of old values |
//! | `flushed` | flushed tables that still have a holder |

#![expect(clippy::disallowed_methods, reason = "the counts are local to the node (R204)")]

pub(crate) mod flushed;
pub(crate) mod measure;
pub(crate) mod writes;

use quorate_inject::{Bug, is_injected};

use crate::state::keyspace::{Keyspace, Observers};
use crate::state::snapshots::snapshot_scan::SnapshotScan;

/// The bytes that a keyspace has beside its live keys, by owner. Eviction cannot free them.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Retained {
    /// Deleted data that waits to be freed.
    pub lazy_free: usize,
    /// The history, with the databases that were flushed during it.
    pub history: usize,
    /// What only open read views hold.
    pub views: usize,
    /// What Raft snapshots, digests and full syncs in progress hold.
    pub scans: usize,
    /// The merge state of an active-active region, with its checkpoint and its rebuild.
    pub regions: usize,
    /// The replicated state beside the keys, as far as it exceeds a quarter of `maxmemory` (R215).
    pub bookkeeping: usize,
}

impl Retained {
    /// The sum of all owners.
    #[must_use]
    pub fn total(&self) -> usize {
        self.lazy_free + self.history + self.views + self.scans + self.regions + self.bookkeeping
    }
}

impl Observers {
    /// The bytes by which the history and the views exceed their limit.
    pub(in crate::state) fn excess_bytes(&self) -> usize {
        let history = self.history.as_ref().map_or(0, |history| history.bytes());
        let views = if is_injected(Bug::SnapshotMemoryUnbounded) { 0 } else { self.views.bytes() };
        (history + views + self.flushed.charged_bytes()).saturating_sub(self.views.bytes_max)
    }
}

impl Keyspace {
    /// The memory that is not live data.
    #[must_use]
    pub fn retained(&self) -> Retained {
        let Observers { snapshot, digest, journal, history, views, regions, garbage, flushed, .. } =
            &self.observers;
        let scans = snapshot.iter().map(|snapshot| &snapshot.contents.scan);
        let scans = scans.chain(digest.iter().map(|digest| &digest.contents.scan));
        let scans = scans.chain(journal.iter().flat_map(|journal| journal.scans.values()));
        let flushed_in_history = history
            .as_ref()
            .filter(|history| !history.database_changes.is_empty())
            .map_or(0, |_| flushed.kept_bytes());
        Retained {
            lazy_free: garbage.bytes(),
            history: history.as_ref().map_or(0, |history| history.bytes()) + flushed_in_history,
            views: views.bytes() + flushed.kept_bytes() - flushed_in_history,
            scans: scans.map(SnapshotScan::retained_bytes).sum::<usize>() + flushed.scanned_bytes(),
            regions: regions.as_ref().map_or(0, |regions| regions.retained_bytes()),
            bookkeeping: self.excess_bookkeeping_bytes(),
        }
    }

    /// Beyond the limit, the oldest history goes, and then the oldest view (R183).
    pub(in crate::state) fn enforce_history_limit(&mut self) {
        if self.observers.excess_bytes() > 0 {
            self.close_dropped_views();
        }
        while let excess @ 1.. = self.observers.excess_bytes()
            && (self.observers.views.free(usize::MAX, excess)
                || self.drop_oldest_change()
                || self.close_view(0))
        {}
    }

    /// Frees the base values and the marks that a region has dropped.
    fn free_region_garbage(&mut self) {
        let Some(regions) = &mut self.observers.regions else { return };
        while let Some(marks) = regions.bases.dropped_marks.pop() {
            self.observers.garbage.push_marks(marks);
        }
        while let Some(value) =
            self.observers.regions.as_mut().and_then(|regions| regions.bases.garbage.pop())
        {
            self.free_lazily(value);
        }
    }
}
