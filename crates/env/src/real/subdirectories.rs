//! The mounts that the subdirectories of a data directory are on.
//!
//! A subdirectory such as `log` may have a disk of its own. If that disk is mounted or detached while the
//! node runs, the node would divide its files between two places, and overwrite those that it does not know.

use std::collections::BTreeMap;
use std::os::fd::OwnedFd;
use std::path::{Path, PathBuf};
use std::sync::{Mutex, MutexGuard, PoisonError};

use rustix::fs::{AtFlags, StatxFlags};

/// The mount on which each subdirectory was first found, by its path within the data directory.
#[derive(Debug, Default)]
pub(super) struct Subdirectories(Mutex<BTreeMap<PathBuf, Mount>>);

/// The kernel reuses the ID of a mount, and reports none before version 5.8. So the device is compared too.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
struct Mount {
    id: u64,
    device: (u32, u32),
}

impl Subdirectories {
    /// Whether `subdirectory` of `dir` is on another mount than at the first call. A missing one is not.
    pub(super) fn has_moved(&self, dir: &OwnedFd, subdirectory: &Path) -> bool {
        let Some(mount) = mount_of(dir, subdirectory) else { return false };
        *self.mounts().entry(subdirectory.to_owned()).or_insert(mount) != mount
    }

    /// Checks all subdirectories that were found so far.
    pub(super) fn find_moved(&self, dir: &OwnedFd) -> Option<PathBuf> {
        // The disk may hang, so it is not accessed under the mutex.
        let known: Vec<PathBuf> = self.mounts().keys().cloned().collect();
        known.into_iter().find(|subdirectory| self.has_moved(dir, subdirectory))
    }

    fn mounts(&self) -> MutexGuard<'_, BTreeMap<PathBuf, Mount>> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

fn mount_of(dir: &OwnedFd, path: &Path) -> Option<Mount> {
    let found = rustix::fs::statx(dir, path, AtFlags::empty(), StatxFlags::MNT_ID).ok()?;
    Some(Mount { id: found.stx_mnt_id, device: (found.stx_dev_major, found.stx_dev_minor) })
}
