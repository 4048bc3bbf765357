//! The data directories that a process has locked.
//!
//! A path can come to lead elsewhere: a disk is mounted over it or detached, or a directory is renamed. The
//! files there belong to another node, or to none. So each operation by path first compares the path with the
//! open directory, and then starts from that descriptor. Operations on open files need neither.

use std::ffi::OsStr;
use std::io;
use std::os::fd::{AsFd, BorrowedFd, OwnedFd};
use std::os::unix::ffi::OsStrExt;
use std::path::{Path, PathBuf};
use std::sync::{Arc, OnceLock, PoisonError, RwLock};

use bytes::Bytes;
use rustix::fs::{AtFlags, CWD, FlockOperation, Mode, OFlags};
use rustix::io::Errno;

use super::disk::{create_dir, read_at, retry, with_context, write_all};
use super::subdirectories::Subdirectories;
use crate::disk::{DirectoryReplaced, LOCK_FILE};

/// The locks are released when this is dropped or the process exits.
#[derive(Debug, Default)]
pub(super) struct LockedDirs {
    dirs: RwLock<Vec<LockedDir>>,
    /// See [`crate::Disk::stop_node`].
    pub(super) stop_node: OnceLock<fn(&io::Error)>,
}

/// The lock of the directory itself outlasts a deletion of the lock file. Only the lock file excludes earlier
/// releases, and other hosts of a network file system.
#[derive(Debug)]
struct LockedDir {
    path: PathBuf,
    handle: Arc<OwnedFd>,
    subdirectories: Subdirectories,
    _lock_file: OwnedFd,
}

/// Where the path of a locked directory leads.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Found {
    Locked,
    /// The directory was deleted, and at most an empty one on the same file system has taken its place.
    Deleted,
}

/// A path that is relative to its locked directory, if it is in one.
#[derive(Debug)]
pub(super) struct Place<'a> {
    dir: Option<Arc<OwnedFd>>,
    pub(super) path: &'a Path,
}

impl Place<'_> {
    /// The directory that the path starts from.
    pub(super) fn dir(&self) -> BorrowedFd<'_> {
        match &self.dir {
            Some(dir) => dir.as_fd(),
            None => CWD,
        }
    }

    pub(super) fn open(&self, flags: OFlags) -> Result<OwnedFd, Errno> {
        let mode = Mode::from_raw_mode(0o600);
        retry(|| rustix::fs::openat(self.dir(), self.path, flags | OFlags::CLOEXEC, mode))
    }
}

impl LockedDirs {
    /// See [`crate::Disk::lock`].
    pub(super) fn lock(&self, path: &Path) -> io::Result<()> {
        let handle = lock_directory(path)?;
        let lock_file = take_lock_file(path, &handle)?;
        let dir = LockedDir {
            path: path.to_owned(),
            handle: Arc::new(handle),
            subdirectories: Subdirectories::default(),
            _lock_file: lock_file,
        };
        self.dirs.write().unwrap_or_else(PoisonError::into_inner).push(dir);
        Ok(())
    }

    /// Stops the node if `path` is in a locked directory whose path leads elsewhere, or in a subdirectory
    /// that is on another mount than before.
    pub(super) fn resolve<'a>(&self, path: &'a Path) -> io::Result<Place<'a>> {
        let dirs = self.dirs.read().unwrap_or_else(PoisonError::into_inner);
        let found = dirs.iter().find_map(|dir| Some((dir, relative_to(path, &dir.path)?)));
        let Some((dir, within)) = found else { return Ok(Place { dir: None, path }) };

        self.check(dir)?;
        if let Some(parent) = subdirectory_of(within)
            && dir.subdirectories.has_moved(&dir.handle, parent)
        {
            return Err(self.stop_as_replaced(dir.path.join(parent)));
        }

        let within = if within.as_os_str().is_empty() { Path::new(".") } else { within };
        Ok(Place { dir: Some(dir.handle.clone()), path: within })
    }

    /// See [`crate::Disk::check_lock`].
    pub(super) fn check_lock(&self, path: &Path) -> io::Result<()> {
        let Some(handle) = self.resolve(path)?.dir else { return Ok(()) };
        self.check_subdirectories(path)?;
        if !matches!(rustix::fs::statat(&*handle, LOCK_FILE, AtFlags::empty()), Err(Errno::NOENT)) {
            return Ok(());
        }

        let mut dirs = self.dirs.write().unwrap_or_else(PoisonError::into_inner);
        let Some(dir) = dirs.iter_mut().find(|dir| path.starts_with(&dir.path)) else { return Ok(()) };
        if self.check(dir)? == Found::Deleted {
            // The memory of this node may be the only copy of the data, so it must not exit (R193).
            create_dir(&Self::default(), &dir.path)?;
            dir.handle = Arc::new(lock_directory(&dir.path)?);
            dir.subdirectories = Subdirectories::default();
        }

        // A failure, as on a full disk, must not prevent the repair of other files.
        if let Ok(lock_file) = take_lock_file(&dir.path, &dir.handle) {
            dir._lock_file = lock_file;
        }
        Ok(())
    }

    /// See [`crate::Disk::stop_node`].
    pub(super) fn stop(&self, error: &io::Error) {
        if let Some(stop_node) = self.stop_node.get() {
            stop_node(error);
        }
    }

    fn stop_as_replaced(&self, path: PathBuf) -> io::Error {
        let error = io::Error::other(DirectoryReplaced(path));
        self.stop(&error);
        error
    }

    /// Checks all subdirectories of the locked directory that contains `path`.
    fn check_subdirectories(&self, path: &Path) -> io::Result<()> {
        let dirs = self.dirs.read().unwrap_or_else(PoisonError::into_inner);
        let Some(dir) = dirs.iter().find(|dir| path.starts_with(&dir.path)) else { return Ok(()) };
        match dir.subdirectories.find_moved(&dir.handle) {
            Some(moved) => Err(self.stop_as_replaced(dir.path.join(moved))),
            None => Ok(()),
        }
    }

    fn check(&self, dir: &LockedDir) -> io::Result<Found> {
        // Both are read each time, because some file systems renumber an open directory.
        match (rustix::fs::stat(dir.path.as_path()), rustix::fs::fstat(&*dir.handle)) {
            (Ok(found), Ok(open)) if (found.st_dev, found.st_ino) == (open.st_dev, open.st_ino) => {
                Ok(Found::Locked)
            }
            (Err(Errno::NOENT), Ok(open)) if open.st_nlink == 0 => Ok(Found::Deleted),
            (Ok(found), Ok(open))
                if open.st_nlink == 0 && found.st_dev == open.st_dev && is_empty(&dir.path) =>
            {
                Ok(Found::Deleted)
            }
            (Ok(_), Ok(_)) | (Err(Errno::NOENT | Errno::NOTDIR), _) => {
                Err(self.stop_as_replaced(dir.path.clone()))
            }
            (Err(errno), _) | (_, Err(errno)) => Err(with_context("stat", &dir.path, errno)),
        }
    }
}

/// Like [`Path::strip_prefix`], which takes 2,000 instructions. Each log entry can cause a call, so this
/// function only compares bytes if `path` is `dir`, a slash and ordinary names.
fn relative_to<'a>(path: &'a Path, dir: &Path) -> Option<&'a Path> {
    let is_ordinary = |end: Option<&u8>| !matches!(end, None | Some(b'/' | b'.'));
    let prefix = dir.as_os_str().as_bytes();
    if let Some([b'/', rest @ ..]) = path.as_os_str().as_bytes().strip_prefix(prefix)
        && !prefix.is_empty()
        && is_ordinary(rest.first())
        && is_ordinary(rest.last())
    {
        return Some(Path::new(OsStr::from_bytes(rest)));
    }
    path.strip_prefix(dir).ok()
}

/// The parent of a result of [`relative_to`], unless that is the locked directory itself.
fn subdirectory_of(within: &Path) -> Option<&Path> {
    let bytes = within.as_os_str().as_bytes();
    let last_slash = bytes.iter().rposition(|byte| *byte == b'/')?;
    Some(Path::new(OsStr::from_bytes(&bytes[..last_slash])))
}

fn is_empty(dir: &Path) -> bool {
    std::fs::read_dir(dir).is_ok_and(|mut entries| entries.next().is_none())
}

fn lock_directory(path: &Path) -> io::Result<OwnedFd> {
    let handle = Place { dir: None, path }
        .open(OFlags::RDONLY | OFlags::DIRECTORY)
        .map_err(|errno| with_context("open directory", path, errno))?;
    match try_lock(&handle) {
        Err(Errno::WOULDBLOCK) => Err(already_locked_error(path, &handle)),
        // A file system that cannot lock a directory still has the lock file.
        _ => Ok(handle),
    }
}

fn take_lock_file(dir: &Path, handle: &OwnedFd) -> io::Result<OwnedFd> {
    let path = dir.join(LOCK_FILE);
    let flags = OFlags::CREATE | OFlags::RDWR | OFlags::CLOEXEC;
    let file = rustix::fs::openat(handle, LOCK_FILE, flags, Mode::from_raw_mode(0o600))
        .map_err(|errno| with_context("open", &path, errno))?;
    match try_lock(&file) {
        Ok(()) => {}
        Err(Errno::WOULDBLOCK) => return Err(already_locked_error(dir, handle)),
        Err(errno) => return Err(with_context("lock", &path, errno)),
    }

    let pid = Bytes::from(format!("{}\n", rustix::process::getpid()));
    rustix::fs::ftruncate(&file, 0)
        .map_err(io::Error::from)
        .and_then(|()| write_all(&file, 0, &[pid]))
        .map_err(|error| with_context("write", &path, error))?;
    Ok(file)
}

fn try_lock(file: &OwnedFd) -> Result<(), Errno> {
    retry(|| rustix::fs::flock(file, FlockOperation::NonBlockingLockExclusive))
}

fn already_locked_error(dir: &Path, handle: &OwnedFd) -> io::Error {
    let lock_file = rustix::fs::openat(handle, LOCK_FILE, OFlags::RDONLY | OFlags::CLOEXEC, Mode::empty());
    let pid = lock_file.and_then(|file| read_at(&file, 0, 32)).unwrap_or_default();
    let holder = match str::from_utf8(&pid).map(str::trim) {
        Ok(pid) if !pid.is_empty() => format!("process {pid}"),
        _ => "another process".to_owned(),
    };
    io::Error::new(
        io::ErrorKind::ResourceBusy,
        format!("data directory {} is in use by {holder}: stop it, or use another directory", dir.display()),
    )
}

#[cfg(test)]
mod tests {
    use super::*;

    /// All paths of up to `len` characters, of which each is a letter, a dot or a slash.
    fn paths(len: u32) -> impl Iterator<Item = PathBuf> {
        let spell = |number: usize, len| -> String {
            (0..len).map(|place| ['a', '.', '/'][number / 3_usize.pow(place) % 3]).collect()
        };
        (0..=len).flat_map(move |len| (0..3_usize.pow(len)).map(move |number| spell(number, len).into()))
    }

    #[test]
    fn a_relative_path_is_that_of_the_standard_library() {
        for dir in paths(3) {
            for path in paths(7) {
                let expected = path.strip_prefix(&dir).ok().map(Path::as_os_str);
                assert_eq!(relative_to(&path, &dir).map(Path::as_os_str), expected, "{path:?} in {dir:?}");
            }
        }
    }

    #[test]
    fn a_subdirectory_is_the_parent_of_the_standard_library() {
        for path in paths(8) {
            let Some(within) = relative_to(&path, Path::new("a")) else { continue };
            let expected = within.parent().filter(|parent| !parent.as_os_str().is_empty());
            assert_eq!(subdirectory_of(within), expected, "{path:?}");
        }
    }
}
