//! Gives the room of removed files back little by little. A file system that frees a gigabyte at once holds up every fsync meanwhile, for
//! tenths of a second.

use std::os::fd::OwnedFd;
use std::path::Path;
use std::sync::{LazyLock, mpsc};
use std::thread;

use rustix::fs::{Mode, OFlags, fstat, fstatvfs, ftruncate};

use crate::clock::Instant;

/// So much is freed at once. Then the disk is left to others for twice as long as that took.
const STEP_BYTES: u64 = 8 << 20;
/// More files than this do not wait for it.
const FILES_MAX: usize = 32;
/// With less room on its disk a file goes at once.
const FREE_BYTES_MIN: u64 = 1 << 30;

#[allow(clippy::disallowed_methods, reason = "a thread of the real disk")]
static QUEUE: LazyLock<mpsc::SyncSender<OwnedFd>> = LazyLock::new(|| {
    let (queue, files) = mpsc::sync_channel(FILES_MAX);
    let _or_at_once =
        thread::Builder::new().name("disk-free".to_owned()).spawn(|| files.into_iter().for_each(shred));
    queue
});

/// The name goes at once.
pub(super) fn remove(path: &Path) -> rustix::io::Result<()> {
    let file = rustix::fs::open(path, OFlags::RDWR | OFlags::CLOEXEC | OFlags::NOFOLLOW, Mode::empty());
    rustix::fs::unlink(path)?;
    if let Some(file) = file.ok().filter(|file| next_length(file).is_some()) {
        let _or_at_once = QUEUE.try_send(file);
    }
    Ok(())
}

/// `None`: it is only closed. So is one that has another name, such as in a copy of the folder by hard links.
fn next_length(file: &OwnedFd) -> Option<u64> {
    fstatvfs(file).ok().filter(|disk| disk.f_bavail.saturating_mul(disk.f_frsize) >= FREE_BYTES_MIN)?;
    u64::try_from(fstat(file).ok().filter(|stat| stat.st_nlink == 0)?.st_size).ok()?.checked_sub(STEP_BYTES)
}

#[allow(clippy::disallowed_methods, reason = "on a thread of its own")]
fn shred(file: OwnedFd) {
    while let (began, Some(length)) = (Instant::now(), next_length(&file))
        && ftruncate(&file, length).is_ok()
    {
        thread::sleep(2 * began.elapsed());
    }
}

#[cfg(test)]
#[allow(clippy::disallowed_methods, clippy::disallowed_types, reason = "real files")]
mod tests {
    use super::*;

    #[test]
    fn a_file_with_another_name_stays_whole() {
        let folder = tempfile::tempdir().unwrap();
        let [name, other] = ["a", "b"].map(|name| folder.path().join(name));
        let file = std::fs::File::create(&name).unwrap();
        file.set_len(3 * STEP_BYTES).unwrap();
        std::fs::hard_link(&name, &other).unwrap();
        remove(&name).unwrap();
        shred(file.into());
        assert!(!name.exists() && other.metadata().unwrap().len() == 3 * STEP_BYTES);
    }
}
