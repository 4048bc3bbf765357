//! Removes the expired files, and warns before a lack of space shortens the window.

use std::sync::atomic::{AtomicBool, Ordering};

use quorate_env::calendar::{stamp, utc};
use quorate_replica::backup::log_archive::Name;

use super::{Expiry, Policy};
use crate::chain::{BaseBackup, is_log};
use crate::listing::{Listing, set_back_name, start_name};
use crate::positions;
use crate::progress::WarningKind;
use crate::saver::Saver;

/// A directory keeps room for two base backups, and this much or a fifth of its disk. That exceeds the
/// reserve of a node on the same disk.
const RESERVE_BYTES_MAX: u64 = 1 << 30;
/// The warning comes about this long before the window shrinks.
const NOTICE_MS: u64 = 3_600_000;

impl Saver {
    /// Removes the expired files from the location and from the listing. A failure only raises a warning, so
    /// that shipping continues.
    pub(crate) fn apply_retention(&self, listing: &mut Listing, is_cancelled: &AtomicBool) {
        let warning = self.remove_expired(listing, is_cancelled).err().map(|error| {
            format!(
                "old backups cannot be removed: {error:#}. If a lifecycle rule of the store removes \
                     them, set backup-keep to 0"
            )
        });
        self.progress.warn(WarningKind::Retention, warning);
    }

    /// Removes the expired files from the location and from the listing.
    pub(crate) fn remove_expired(
        &self,
        listing: &mut Listing,
        is_cancelled: &AtomicBool,
    ) -> anyhow::Result<()> {
        let missing_bytes = self.check_space(listing);
        let Expiry { files, first, is_early } =
            Expiry::of(listing, self.policy, self.clock.now_ms(), missing_bytes);
        let Some(first) = first else { return Ok(()) };
        if is_early {
            tracing::warn!("the backup location is short of space: the log before {first} expires early");
        }

        for name in &files {
            if is_cancelled.load(Ordering::Relaxed) {
                return Ok(());
            }
            self.remove_file(name)?;
            listing.files.remove(name);
        }

        for marker in listing.keys.iter().filter(|marker| marker.base < first) {
            self.writable()?.remove(&marker.to_string())?;
        }
        for marker in &listing.set_backs {
            let oldest_log = listing.files.keys().find(|name| is_log(name) && name.shard == marker.shard);
            if oldest_log.is_none_or(|log| log.first > Some(marker.last)) {
                self.writable()?.remove(&set_back_name(marker))?;
            }
        }
        self.record_start(listing, &first)
    }

    fn remove_file(&self, name: &Name) -> anyhow::Result<()> {
        let file = name.to_string();
        self.writable()?.remove(&file)?;
        if name.is_backup() {
            self.writable()?.remove(&positions::file_name(&self.store, name))?;
            tracing::info!("{}: removed", self.store.display_path(&file));
        }
        Ok(())
    }

    /// Replaces the start file. That follows the removal, because a restore ignores the log before it, and a
    /// store may refuse to delete.
    fn record_start(&self, listing: &Listing, first: &Name) -> anyhow::Result<()> {
        let has_daily_backup = listing.files.keys().any(|name| name.is_backup() && name < first);
        let new = start_name(first);
        if has_daily_backup && !listing.log_starts.iter().any(|start| start_name(start) == new) {
            self.writable()?.put(&new, b"")?;
        }

        for file in listing.log_starts.iter().filter(|start| *start < first).map(start_name) {
            // A start file names its backup without the packing, so it can sort before that same backup.
            if file != new {
                self.writable()?.remove(&file)?;
            }
        }
        Ok(())
    }

    /// Sets or clears the warning about space. Returns the bytes to free, but only if an earlier call has
    /// warned.
    fn check_space(&self, listing: &Listing) -> u64 {
        let Some((free, capacity)) = self.store.space() else { return 0 };
        let Policy::Age { is_from_keep, .. } = self.policy else { return 0 };
        let setting = if is_from_keep { "--keep" } else { "backup-window" };

        let base_bytes = BaseBackup::newest(listing).map_or(0, |base| base.bytes);
        let reserve = 2 * base_bytes + RESERVE_BYTES_MAX.min(capacity / 5);

        // The warning begins at a margin above the reserve: the size of the recent files, as an estimate of
        // the next ones.
        let recently = stamp(self.clock.now_ms().saturating_sub(NOTICE_MS));
        let recent_files = listing.files.iter().filter(|(name, _)| name.time >= recently);
        let margin = recent_files.map(|(_, bytes)| bytes).sum::<u64>().max(reserve / 2);

        // These are the statistics from before this call's warning.
        let stats = self.progress.stats();
        let warning = (free < reserve + margin).then(|| {
            let since = stats.window.map(|window| format!(" The window begins at {}.", utc(window.since_ms)));
            format!(
                "the backup location {} has {} MB free. Below {} MB, the oldest log is removed although \
                 {setting} covers it.{} Add space, or lower {setting}",
                self.store.display_path(""),
                free >> 20,
                reserve >> 20,
                since.unwrap_or_default()
            )
        });
        self.progress.warn(WarningKind::Space, warning);
        if stats.is_short_of_space() { reserve.saturating_sub(free) } else { 0 }
    }

    /// Whether the location is a directory without room for further files.
    pub(crate) fn is_full(&self) -> bool {
        self.store.space().is_some_and(|(free, capacity)| free < RESERVE_BYTES_MAX.min(capacity / 5))
    }
}
