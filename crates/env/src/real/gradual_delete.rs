//! Frees the space of deleted files gradually. A file system that frees a gigabyte at once stalls every fsync
//! for hundreds of milliseconds.

use std::os::fd::{BorrowedFd, OwnedFd};
use std::path::Path;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{LazyLock, mpsc};
use std::thread;

use rustix::fs::{AtFlags, Mode, OFlags, fstat, fstatvfs, ftruncate};

use crate::clock::Instant;

/// The bytes freed per step. After each step the thread sleeps for twice as long as the step took. An fsync
/// may wait for several steps, and a disk that discards freed blocks needs about 2 ms for each megabyte.
const STEP_BYTES: u64 = 1 << 20;
/// A file with less than this after its first step is freed at once, so that small files do not fill the
/// queue.
const QUEUED_BYTES_MIN: u64 = 3 << 20;
/// The length of the queue. Further files are freed at once.
const FILES_MAX: usize = 32;
/// With less free space than this, a file is freed at once.
const FREE_BYTES_MIN: u64 = 1 << 30;

/// The size of the files that are not freed yet.
static PENDING_BYTES: AtomicU64 = AtomicU64::new(0);

/// The space that is about to become free. It does so at once when the disk needs it.
pub(super) fn pending_bytes() -> u64 {
    PENDING_BYTES.load(Ordering::Relaxed)
}

/// An unlinked file, and its part of [`PENDING_BYTES`].
struct Unlinked {
    file: OwnedFd,
    bytes: u64,
}

impl Unlinked {
    fn new(file: OwnedFd, bytes: u64) -> Self {
        PENDING_BYTES.fetch_add(bytes, Ordering::Relaxed);
        Self { file, bytes }
    }

    fn shrink_to(&mut self, bytes: u64) {
        let freed = self.bytes.saturating_sub(bytes);
        self.bytes -= freed;
        PENDING_BYTES.fetch_sub(freed, Ordering::Relaxed);
    }
}

impl Drop for Unlinked {
    fn drop(&mut self) {
        self.shrink_to(0);
    }
}

#[allow(clippy::disallowed_methods, reason = "a thread of the real disk")]
static QUEUE: LazyLock<mpsc::SyncSender<Unlinked>> = LazyLock::new(|| {
    let (queue, files) = mpsc::sync_channel(FILES_MAX);
    let _or_at_once = thread::Builder::new()
        .name("disk-free".to_owned())
        .spawn(|| files.into_iter().for_each(truncate_gradually));
    queue
});

/// Unlinks the file now and frees its space in the background.
pub(super) fn remove(dir: BorrowedFd<'_>, path: &Path) -> rustix::io::Result<()> {
    let flags = OFlags::RDWR | OFlags::CLOEXEC | OFlags::NOFOLLOW;
    let file = rustix::fs::openat(dir, path, flags, Mode::empty());
    rustix::fs::unlinkat(dir, path, AtFlags::empty())?;
    if let Ok(file) = file
        && let Some(bytes) = next_length(&file).filter(|bytes| *bytes >= QUEUED_BYTES_MIN)
    {
        let _or_at_once = QUEUE.try_send(Unlinked::new(file, bytes));
    }
    Ok(())
}

/// The length to truncate the file to next, or `None` to just close it. A file with another hard link, as in
/// a hard-linked copy of the data directory, is never truncated.
fn next_length(file: &OwnedFd) -> Option<u64> {
    fstatvfs(file).ok().filter(|disk| disk.f_bavail.saturating_mul(disk.f_frsize) >= FREE_BYTES_MIN)?;
    u64::try_from(fstat(file).ok().filter(|stat| stat.st_nlink == 0)?.st_size).ok()?.checked_sub(STEP_BYTES)
}

#[allow(clippy::disallowed_methods, reason = "runs on a dedicated thread")]
fn truncate_gradually(mut unlinked: Unlinked) {
    while let (began, Some(length)) = (Instant::now(), next_length(&unlinked.file))
        && ftruncate(&unlinked.file, length).is_ok()
    {
        unlinked.shrink_to(length);
        thread::sleep(2 * began.elapsed());
    }
}

#[cfg(test)]
#[allow(clippy::disallowed_methods, clippy::disallowed_types, reason = "real files")]
mod tests {
    use super::*;

    #[test]
    fn a_file_with_another_name_stays_whole() {
        let dir = tempfile::tempdir().unwrap();
        let [name, other] = ["a", "b"].map(|name| dir.path().join(name));
        let file = std::fs::File::create(&name).unwrap();
        file.set_len(3 * STEP_BYTES).unwrap();
        std::fs::hard_link(&name, &other).unwrap();
        remove(rustix::fs::CWD, &name).unwrap();
        truncate_gradually(Unlinked::new(file.into(), 0));
        assert!(!name.exists() && other.metadata().unwrap().len() == 3 * STEP_BYTES);
    }
}
