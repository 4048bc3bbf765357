//! Backup statistics and warnings, for status and metrics.

use std::collections::BTreeMap;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex, PoisonError};
use std::time::Duration;

use quorate_env::Instant;

use crate::cluster_clock::is_in_future;
use crate::window::RestorableWindow;

/// A shipper that has not finished a round for this long counts as stalled.
const STALL_TIMEOUT: Duration = Duration::from_secs(60);
/// A base backup that has not advanced for this long counts as hung.
const BASE_STALL_TIMEOUT: Duration = Duration::from_mins(15);

/// The kind of a warning. At most one warning of each kind is active.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum WarningKind {
    /// Nothing is shipped.
    Failure,
    /// A base backup has failed.
    Base,
    /// A base backup does not advance.
    HungBase,
    /// The chain is broken, or has another history.
    Chain,
    /// The location cannot be listed.
    Check,
    /// Expired files cannot be removed.
    Retention,
    /// The location is short of space.
    Space,
}

/// The state of the backups that this process ships.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct BackupStats {
    /// Every write acknowledged before this Unix time in milliseconds can be restored. `None` if the current
    /// state cannot be restored, or if another node ships the backups.
    pub complete_ms: Option<u64>,
    /// The cluster ID of the chain that `complete_ms` refers to.
    pub chain: String,
    /// How far back a restore can go. `None` until a check has found the chain complete.
    pub window: Option<RestorableWindow>,
    /// Bytes written, before compression.
    pub bytes: u64,
    /// The number of completed base backups.
    pub backups: u64,
    /// The number of failed base backups and failed shipping attempts.
    pub failures: u64,
    /// How often the backup chain was found broken.
    pub chain_breaks: u64,
    /// The uploaded and the total bytes of the snapshot that is being uploaded. Both are 0 while it is taken.
    pub snapshot: Option<(u64, u64)>,
    /// The last shipped entry of each shard. `None` while the log of that shard waits for a new base backup.
    pub(crate) shipped: Vec<Option<u64>>,
    pub(crate) warnings: BTreeMap<WarningKind, String>,
    /// When the complete chain last got a log file, or came to cover a later time without one.
    pub(crate) saved_at: Option<Instant>,
    /// When `snapshot` last advanced.
    pub(crate) uploaded_at: Option<Instant>,
    /// Since when base backups have been failing, for a reason that another node may not have.
    pub(crate) base_failing_since: Option<Instant>,
    /// An abandoned shipper still waits for the location, so no other one starts yet.
    pub(crate) is_blocked: bool,
    /// When the shipper last began a round. `None` if none runs.
    pub(crate) active_at: Option<Instant>,
}

impl BackupStats {
    /// Whether the location has so little space that the log expires sooner than `backup-window` says, or
    /// soon will.
    #[must_use]
    pub fn is_short_of_space(&self) -> bool {
        self.warnings.contains_key(&WarningKind::Space)
    }

    /// These statistics, without a claim that a time before `from_ms` can be restored.
    #[must_use]
    pub fn restorable_from(mut self, from_ms: u64) -> Self {
        if self.complete_ms.unwrap_or(0) < from_ms {
            self.complete_ms = None;
            self.window = None;
        }
        if let Some(window) = &mut self.window {
            window.since_ms = window.since_ms.max(from_ms);
        }
        self
    }

    /// The warning for a shipper that has been waiting for long, if it has.
    pub(crate) fn stall_warning(&self, location: &str) -> Option<String> {
        self.active_at.filter(|at| at.elapsed() >= STALL_TIMEOUT).map(|_| {
            format!("nothing has been saved to {location} for over a minute: a request has not returned")
        })
    }

    /// For how long the running base backup has not advanced.
    pub(crate) fn base_stall(&self) -> Option<Duration> {
        self.snapshot.and(self.uploaded_at).map(|at| at.elapsed())
    }

    /// Forgets what can be restored, and how far the log is shipped.
    fn forget_chain(&mut self) {
        self.complete_ms = None;
        self.window = None;
        self.shipped = Vec::new();
    }
}

/// A handle to the [`BackupStats`], shared between threads.
#[derive(Clone, Default)]
pub struct Progress {
    stats: Arc<Mutex<BackupStats>>,
    /// Changes through this handle and its clones are discarded.
    is_detached: Arc<AtomicBool>,
}

impl Progress {
    /// Returns a copy of the current statistics.
    pub fn stats(&self) -> BackupStats {
        self.stats.lock().unwrap_or_else(PoisonError::into_inner).clone()
    }

    pub(crate) fn update<T>(&self, change: impl FnOnce(&mut BackupStats) -> T) -> T {
        let mut stats = self.stats.lock().unwrap_or_else(PoisonError::into_inner);
        if self.is_detached() { change(&mut stats.clone()) } else { change(&mut stats) }
    }

    /// Another handle to the same statistics, which can be detached without this one.
    pub(crate) fn detachable(&self) -> Self {
        Self { stats: self.stats.clone(), is_detached: Arc::default() }
    }

    /// Discards all later changes through this handle. What an abandoned shipper reports is about another
    /// location, or outdated.
    pub(crate) fn detach(&self) {
        // The lock orders this with the changes.
        self.update(|_| self.is_detached.store(true, Ordering::Relaxed));
    }

    pub(crate) fn is_detached(&self) -> bool {
        self.is_detached.load(Ordering::Relaxed)
    }

    /// Records that the shipper is not stalled.
    pub(crate) fn set_active(&self) {
        self.update(|stats| stats.active_at = Some(Instant::now()));
    }

    /// Records how much of a snapshot is uploaded.
    pub(crate) fn set_uploaded(&self, bytes: u64, total: u64) {
        self.update(|stats| {
            stats.snapshot = Some((bytes, total));
            stats.uploaded_at = Some(Instant::now());
        });
    }

    /// Warns while a base backup hangs, and counts that as one failure.
    pub(crate) fn watch_base(&self) {
        const WARNING: &str = "a base backup has not advanced for 15 minutes, and delays the checks and the \
                               removal of old backups";
        self.update(|stats| {
            // The snapshot before the upload reports no progress, and has a timeout of its own.
            let is_uploading = stats.snapshot != Some((0, 0));
            if !is_uploading || stats.base_stall().is_none_or(|stall| stall < BASE_STALL_TIMEOUT) {
                stats.warnings.remove(&WarningKind::HungBase);
            } else if stats.warnings.insert(WarningKind::HungBase, WARNING.to_owned()).is_none() {
                tracing::error!("{WARNING}");
                stats.failures += 1;
            }
        });
    }

    /// Records that every write acknowledged before this time can be restored. 0 means that no time is known.
    /// A time after the present, `now_ms`, is from a wrong clock and does not count.
    pub(crate) fn set_complete(&self, ms: u64, now_ms: u64) {
        self.update(|stats| {
            let known = stats.complete_ms.into_iter().chain([ms]);
            stats.complete_ms = known.filter(|ms| *ms > 0 && !is_in_future(*ms, now_ms)).max();
            stats.warnings.remove(&WarningKind::Failure);
        });
    }

    /// Records which chain is shipped. What was known of another one does not apply to it.
    pub(crate) fn set_chain(&self, chain: &str) {
        self.update(|stats| {
            if std::mem::replace(&mut stats.chain, chain.to_owned()) != chain {
                stats.forget_chain();
            }
        });
    }

    /// Sets or clears a warning.
    pub(crate) fn warn(&self, subject: WarningKind, warning: Option<String>) {
        self.update(|stats| match warning {
            Some(warning) => stats.warnings.insert(subject, warning),
            None => stats.warnings.remove(&subject),
        });
    }

    /// Called when this node stops shipping backups, or when the backup settings change.
    pub(crate) fn reset(&self) {
        self.update(|stats| {
            stats.forget_chain();
            stats.warnings.clear();
            stats.snapshot = None;
            stats.saved_at = None;
            stats.base_failing_since = None;
            stats.is_blocked = false;
            stats.active_at = None;
        });
    }
}

#[cfg(test)]
mod tests {
    use quorate_env::clock::{Simulated, install};

    use super::*;

    #[test]
    fn the_restorable_time_recovers_from_a_clock_that_was_ahead() {
        let progress = Progress::default();
        let report = |ms, now_ms| {
            progress.set_complete(ms, now_ms);
            progress.stats().complete_ms
        };
        assert_eq!(report(900_000, 900_000), Some(900_000));
        assert_eq!(report(1000, 2000), Some(1000), "the clock is corrected");
        assert_eq!(report(900_001, 3000), Some(1000), "an entry from before the correction");
        assert_eq!(report(500, 3000), Some(1000));
    }

    #[test]
    fn an_abandoned_shipper_changes_nothing() {
        let progress = Progress::default();
        let of_shipper = progress.detachable();
        of_shipper.set_complete(1000, 1000);
        of_shipper.detach();
        of_shipper.set_complete(2000, 2000);
        assert_eq!(progress.stats().complete_ms, Some(1000));
        assert!(!progress.is_detached());
    }

    #[test]
    fn a_hung_base_backup_warns_until_it_advances_and_counts_once() {
        let progress = Progress::default();
        let watch = |seconds: u64, advances: bool| {
            let _clock = install(Simulated { boot_ns: seconds * 1_000_000_000, wall_ms: 0 });
            if advances {
                progress.set_uploaded(seconds, 10_000);
            }
            progress.watch_base();
            (progress.stats().warnings.len(), progress.stats().failures)
        };
        assert_eq!(watch(100, true), (0, 0));
        assert_eq!([999, 1000, 2000].map(|now| watch(now, false)), [(0, 0), (1, 1), (1, 1)]);
        assert_eq!(watch(2001, true), (0, 1));

        progress.update(|stats| stats.snapshot = Some((0, 0)));
        assert_eq!(watch(4000, false), (0, 1), "a slow snapshot is no hung upload");
    }

    #[test]
    fn a_shipper_that_waits_for_a_minute_is_reported() {
        let progress = Progress::default();
        let at = |seconds: u64| install(Simulated { boot_ns: seconds * 1_000_000_000, wall_ms: 0 });
        let is_stalled = |seconds| {
            let _clock = at(seconds);
            progress.stats().stall_warning("place").is_some()
        };
        assert!(!is_stalled(100), "no shipper runs");

        let clock = at(100);
        progress.set_active();
        drop(clock);
        assert!(!is_stalled(159) && is_stalled(160));
    }
}
