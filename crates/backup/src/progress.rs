//! Backup statistics and warnings, for status and metrics.

use std::collections::BTreeMap;
use std::sync::{Arc, Mutex, PoisonError};

use crate::window::RestorableWindow;

/// The kind of a warning. At most one warning of each kind is active.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum WarningKind {
    /// Nothing is shipped.
    Failure,
    /// A base backup has failed.
    Base,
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
    /// The uploaded and the total bytes of the snapshot that is being uploaded.
    pub snapshot: Option<(u64, u64)>,
    /// The last shipped entry of each shard. `None` while the log of that shard waits for a new base backup.
    pub(crate) shipped: Vec<Option<u64>>,
    pub(crate) warnings: BTreeMap<WarningKind, String>,
}

impl BackupStats {
    /// Whether the location has so little space that the log expires sooner than `backup-window` says, or
    /// soon will.
    #[must_use]
    pub fn is_short_of_space(&self) -> bool {
        self.warnings.contains_key(&WarningKind::Space)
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
pub struct Progress(Arc<Mutex<BackupStats>>);

impl Progress {
    /// Returns a copy of the current statistics.
    pub fn stats(&self) -> BackupStats {
        self.0.lock().unwrap_or_else(PoisonError::into_inner).clone()
    }

    pub(crate) fn update<T>(&self, change: impl FnOnce(&mut BackupStats) -> T) -> T {
        change(&mut self.0.lock().unwrap_or_else(PoisonError::into_inner))
    }

    /// Records that every write acknowledged before this time can be restored. 0 means that no time is known.
    pub(crate) fn set_complete(&self, ms: u64) {
        self.update(|stats| {
            stats.complete_ms = stats.complete_ms.max(Some(ms).filter(|ms| *ms > 0));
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
        });
    }
}
