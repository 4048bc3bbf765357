//! Pins: the snapshots that a backup or a transfer is reading, and that must not be deleted meanwhile.

use std::collections::BTreeMap;
use std::path::Path;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use quorate_env::Instant;

/// A reader that has read nothing for this long is taken to hang.
const IDLE_TIME_MAX: Duration = Duration::from_secs(30);

/// The pinned files of one replica.
#[derive(Clone, Default)]
pub(super) struct Pins(Arc<Mutex<BTreeMap<Arc<Path>, Readers>>>);

struct Readers {
    count: usize,
    last_read: Instant,
}

/// Keeps a snapshot on disk while it lives, unless the disk is full and its reader hangs.
pub(crate) struct Pin {
    pins: Pins,
    path: Arc<Path>,
}

impl Pins {
    fn files(&self) -> MutexGuard<'_, BTreeMap<Arc<Path>, Readers>> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }

    pub(super) fn pin(&self, path: &Arc<Path>) -> Pin {
        let mut files = self.files();
        let count = files.get(path).map_or(0, |readers| readers.count) + 1;
        files.insert(path.clone(), Readers { count, last_read: Instant::now() });
        Pin { pins: self.clone(), path: path.clone() }
    }

    pub(super) fn note_read(&self, path: &Path) {
        if let Some(readers) = self.files().get_mut(path) {
            readers.last_read = Instant::now();
        }
    }

    /// Whether the file must stay. On a full disk, a reader that hangs would otherwise stop all writes. Its
    /// next read fails.
    pub(super) fn protects(&self, path: &Path, is_disk_full: bool) -> bool {
        let is_active = |readers: &Readers| readers.last_read.elapsed() < IDLE_TIME_MAX;
        self.files().get(path).is_some_and(|readers| !is_disk_full || is_active(readers))
    }
}

impl Pin {
    /// Records that the reader makes progress.
    pub(crate) fn note_read(&self) {
        self.pins.note_read(&self.path);
    }
}

impl Drop for Pin {
    fn drop(&mut self) {
        let mut files = self.pins.files();
        debug_assert!(files.contains_key(&self.path), "a file stays pinned until its last pin is dropped");
        if let Some(readers) = files.get_mut(&self.path) {
            readers.count -= 1;
        }
        files.retain(|_, readers| readers.count > 0);
    }
}
