//! The restorable window: how far back the files in a location allow a point-in-time recovery without a gap.

use quorate_env::calendar::stamp_ms;
use quorate_replica::backup::log_archive::Name;

use crate::chain::BaseBackup;
use crate::listing::Listing;

/// The name of a base backup has its time rounded down to a second.
const STAMP_PRECISION_MS: u64 = 1000;

/// What the last check has found in the backup location.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct RestorableWindow {
    /// Every moment from this Unix time in milliseconds up to
    /// [`BackupStats::complete_ms`](crate::BackupStats) can be restored.
    pub since_ms: u64,
    /// When the oldest base backup was taken. Before `since_ms`, only the states of base backups may be
    /// restorable.
    pub oldest_ms: u64,
    /// When the newest base backup was taken.
    pub newest_base_ms: u64,
    /// The number of base backups in the window.
    pub base_backups: usize,
    /// The size of the cluster's files in the location.
    pub stored_bytes: u64,
}

impl RestorableWindow {
    /// `None` if there is no base backup, or if the log after the newest one has a gap.
    pub(crate) fn of(listing: &Listing) -> Option<Self> {
        let kept: Vec<&Name> = listing.files.keys().filter(|name| name.is_backup()).collect();
        let newest = BaseBackup::newest(listing)?;
        let ends: Vec<u64> = newest.positions.iter().map(|position| position.last).collect();

        // A gap after one base backup is also a gap after all older ones.
        let has_gap = |name: &&Name| BaseBackup::named(name, listing).find_gap(listing, &ends).is_some();
        let window = &kept[kept.partition_point(has_gap)..];

        Some(Self {
            since_ms: stamp_ms(&window.first()?.time)? + STAMP_PRECISION_MS,
            oldest_ms: stamp_ms(&kept.first()?.time)? + STAMP_PRECISION_MS,
            newest_base_ms: stamp_ms(&newest.name().time)?,
            base_backups: window.len(),
            stored_bytes: listing.files.values().sum(),
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::expiry::{Expiry, Policy};

    /// The day on which the window begins, and its base backups. Each file name starts with its day.
    fn window(files: &str, keep: usize) -> Option<(u64, usize)> {
        let whole = |file: &str| (format!("1970-01-0{}-00-00-00.c{}", &file[..1], &file[1..]), 1);
        let mut listing = Listing::from_files(&files.split_whitespace().map(whole).collect::<Vec<_>>(), None);
        let expired = Expiry::of(&listing, Policy::Count(keep), 0, 0).files;
        listing.files.retain(|name, _| !expired.contains(name));
        RestorableWindow::of(&listing).map(|found| (found.since_ms / 86_400_000 + 1, found.base_backups))
    }

    #[test]
    fn the_window_begins_after_the_last_gap() {
        let bases = "1.5-1.quorate 2.10-1.quorate 3.20-1.quorate";
        let whole = format!("{bases} 1.6-10-1.log 2.11-20-1.log");
        assert_eq!(window(&whole, 9), Some((1, 3)));
        assert_eq!(window(&whole, 2), Some((2, 2)), "retention removes the first");
        assert_eq!(window(&format!("{bases} 1.6-8-1.log 2.11-20-1.log"), 9), Some((2, 2)));
        assert_eq!(window(&format!("{bases} 1.6-10-1.log 2.11-15-1.log"), 9), Some((3, 1)));
        assert_eq!(window(&format!("{whole} 3.25-30-1.log"), 9), None);
        assert_eq!(window("1.6-10-1.log", 9), None);
    }
}
