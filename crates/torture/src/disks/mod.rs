//! Disk faults (power loss, full disk, bit flips), through one in-memory FUSE file system per node.
//!
//! [`tree`] and [`quorate_faultfs`] track what is durable; [`mount`](mod@mount) exposes that to the kernel.
//! The mounts are in a mount namespace that is private to this process and its children, so they disappear
//! however the tool exits.

mod mount;
mod tree;

use std::fs;
use std::path::PathBuf;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::{Arc, Mutex};

use anyhow::{Context, ensure};
use fuser::BackgroundSession;
use memchr::memmem;
use nix::mount::{MsFlags, mount as remount};
use nix::sched::{CloneFlags, unshare};
use quorate_local::{MOUNT, boot_id_file};

use mount::{SharedTree, lock};
use tree::Tree;

/// The directories in which a node must detect corruption: the log with its votes, and snapshots.
const CORRUPTIBLE_DIRS: [&str; 2] = ["/log/", "/snapshots/"];
/// A node does not read the copies that a rewind has kept.
const DROPPED: &str = "/dropped-";

/// The disks of all nodes. Dropping this unmounts them, so the nodes must have exited.
#[derive(Debug)]
pub(super) struct Disks {
    disks: Vec<Disk>,
    seed: u64,
    ignores_fsync: AtomicBool,
}

#[derive(Debug)]
struct Disk {
    tree: SharedTree,
    session: Option<BackgroundSession>,
    dir: PathBuf,
    boots: AtomicU64,
}

impl Disks {
    /// Mounts one disk in each of these directories, which belong to nodes 1, 2 and so on. An error names
    /// what this machine lacks. Call this before starting any thread that must see the mounts.
    pub(super) fn mount(dirs: &[PathBuf], seed: u64) -> anyhow::Result<Self> {
        ensure!(
            rustix::process::geteuid().is_root(),
            "it needs a FUSE file system, which only root may mount"
        );
        fs::File::options()
            .read(true)
            .write(true)
            .open("/dev/fuse")
            .context("it needs FUSE, and /dev/fuse cannot be opened")?;
        unshare(CloneFlags::CLONE_NEWNS).context("it needs a mount namespace")?;
        let private = MsFlags::MS_REC | MsFlags::MS_PRIVATE;
        remount(None::<&str>, "/", None::<&str>, private, None::<&str>)
            .context("it needs a private mount namespace")?;
        let disks = (1..).zip(dirs).map(|(id, dir)| Disk::mount(dir.clone(), seed.wrapping_add(id)));
        let disks = Self {
            disks: disks.collect::<anyhow::Result<_>>()?,
            seed,
            ignores_fsync: AtomicBool::new(false),
        };
        for disk in &disks.disks {
            disks.write_boot_id(disk)?;
        }
        Ok(disks)
    }

    /// From now on, every fsync on every disk succeeds without making anything durable.
    pub(super) fn ignore_fsync(&self) {
        self.ignores_fsync.store(true, Ordering::Relaxed);
        for disk in &self.disks {
            lock(&disk.tree).ignore_sync();
        }
    }

    /// Whether [`Self::ignore_fsync`] was called.
    pub(super) fn ignores_fsync(&self) -> bool {
        self.ignores_fsync.load(Ordering::Relaxed)
    }

    /// Simulates a power loss: unsynced changes may be lost, torn or reordered. The node must have exited.
    pub(super) fn lose_power(&self, id: u64) -> anyhow::Result<()> {
        let disk = &self.disks[index(id)];
        lock(&disk.tree).lose_power();
        disk.boots.fetch_add(1, Ordering::Relaxed);
        self.write_boot_id(disk)
    }

    /// Makes a node's disk full, or frees it again.
    pub(super) fn set_full(&self, id: u64, full: bool) {
        lock(&self.disks[index(id)].tree).set_full(full);
    }

    /// Flips a bit in the log or a snapshot of a node that has exited. Returns a description of the location,
    /// or `None` if there is no data.
    pub(super) fn damage(&self, id: u64) -> Option<String> {
        let wanted =
            |path: &str| CORRUPTIBLE_DIRS.iter().any(|part| path.contains(part)) && !path.contains(DROPPED);
        let (path, place) = lock(&self.disks[index(id)].tree).flip_random_bit(wanted)?;
        Some(format!("{path}, byte {place}"))
    }

    /// Flips a bit in a command in the log of a node that has exited. The log of node `good` has that command
    /// too. Returns a description of the location, or `None` if the logs have no such command in common.
    pub(super) fn damage_copy(&self, id: u64, good: u64) -> Option<String> {
        /// The start of a unique write's key.
        const KEY: &[u8] = b"note:";
        let logs = |id| lock(&self.disks[index(id)].tree).contents(|path| path.contains(CORRUPTIBLE_DIRS[0]));
        let (files, copies) = (logs(id), logs(good));
        let (path, bytes) = files.iter().rfind(|(_, bytes)| memmem::find(bytes, KEY).is_some())?;
        // The other node may have compacted older entries, and damage to the last one looks like a torn
        // write.
        let places = Vec::from_iter(memmem::rfind_iter(bytes, KEY).skip(3).take(20));
        let at = fastrand::Rng::with_seed(self.seed ^ id ^ *places.first()? as u64).choice(places)?;
        let command = bytes.get(at.checked_sub(4)?..at + 32).filter(|command| command.starts_with(b"SET"))?;
        copies.iter().find_map(|(_, copy)| memmem::find(copy, command))?;
        lock(&self.disks[index(id)].tree).flip_bit(path, at as u64);
        Some(format!("node {id}, {path}, byte {at}"))
    }

    /// Unmounts all disks and copies their contents to the mount points, for later inspection.
    pub(super) fn export(mut self) -> anyhow::Result<()> {
        for disk in &mut self.disks {
            disk.unmount();
            let to = disk.dir.join(MOUNT);
            lock(&disk.tree).export(&to).with_context(|| format!("copying a disk to {}", to.display()))?;
        }
        Ok(())
    }

    /// Writes a new boot ID, from which the node detects that its machine has rebooted (R8).
    fn write_boot_id(&self, disk: &Disk) -> anyhow::Result<()> {
        let path = boot_id_file(&disk.dir);
        fs::write(&path, format!("torture-{}-{}\n", self.seed, disk.boots.load(Ordering::Relaxed)))
            .with_context(|| path.display().to_string())
    }
}

fn index(id: u64) -> usize {
    usize::try_from(id - 1).expect("a node's number")
}

impl Disk {
    fn mount(dir: PathBuf, seed: u64) -> anyhow::Result<Self> {
        let at = dir.join(MOUNT);
        fs::create_dir_all(&at).with_context(|| at.display().to_string())?;
        let tree = Arc::new(Mutex::new(Tree::new(seed)));
        let session =
            mount::mount(&tree, &at).with_context(|| format!("mounting FUSE on {}", at.display()))?;
        Ok(Self { tree, session: Some(session), dir, boots: AtomicU64::new(0) })
    }

    fn unmount(&mut self) {
        let Some(session) = self.session.take() else { return };
        // This fails while the mount is still in use. It then disappears with the namespace when this process
        // exits.
        let _ = session.umount_and_join();
    }
}

impl Drop for Disk {
    fn drop(&mut self) {
        self.unmount();
    }
}

#[cfg(test)]
mod tests {
    use std::io::Write;

    use rustix::fs::FlockOperation;

    use quorate_local::data_dir;

    use super::*;

    /// Mounts two disks in a temporary directory. Prints the reason and returns `None` if this machine cannot
    /// mount them.
    fn disks() -> Option<(tempfile::TempDir, Disks)> {
        let dir = tempfile::tempdir().unwrap();
        match Disks::mount(&[dir.path().join("a"), dir.path().join("b")], 1) {
            Ok(disks) => Some((dir, disks)),
            Err(error) => {
                let _ = writeln!(std::io::stderr(), "skipped: {error:#}");
                None
            }
        }
    }

    #[test]
    fn the_kernel_shows_what_was_written_and_forgets_it_with_the_power() {
        let Some((dir, disks)) = disks() else { return };
        let data = data_dir(&dir.path().join("a"));
        fs::create_dir(&data).unwrap();
        let mut file = fs::File::create(data.join("file")).unwrap();
        let long = vec![7; 3_000_000];
        file.write_all(&long).unwrap();
        assert!(fs::read(data.join("file")).unwrap() == long);
        fs::rename(data.join("file"), data.join("other")).unwrap();
        let names: Vec<_> = fs::read_dir(&data).unwrap().map(|entry| entry.unwrap().file_name()).collect();
        assert_eq!(names, ["other"]);
        assert!(fs::read_dir(data_dir(&dir.path().join("b")).parent().unwrap()).unwrap().next().is_none());
        for durable in [&data, data.parent().unwrap()] {
            fs::File::open(durable).unwrap().sync_all().unwrap();
        }
        file.sync_data().unwrap();
        let boot = fs::read(boot_id_file(&dir.path().join("a"))).unwrap();
        for round in 0..20_u8 {
            fs::write(data.join("new"), b"new").unwrap();
            file.set_len(3_000_001 + u64::from(round)).unwrap();
            drop(fs::File::open(data.join("other")).unwrap());
            disks.lose_power(1).unwrap();
            assert!(fs::read(data.join("other")).unwrap()[..3_000_000] == long, "{round}");
        }
        assert_ne!(fs::read(boot_id_file(&dir.path().join("a"))).unwrap(), boot);
        drop(file);
        disks.export().unwrap();
        assert!(fs::read(data.join("other")).unwrap().starts_with(&long), "a copy stays");
    }

    #[test]
    fn locks_and_preallocation_work_and_a_full_disk_returns_enospc() {
        let Some((dir, disks)) = disks() else { return };
        let path = dir.path().join("b").join(MOUNT).join("lock");
        let first = fs::File::create(&path).unwrap();
        let second = fs::File::open(&path).unwrap();
        rustix::fs::flock(&first, FlockOperation::NonBlockingLockExclusive).unwrap();
        assert!(rustix::fs::flock(&second, FlockOperation::NonBlockingLockExclusive).is_err());
        drop(first);
        rustix::fs::flock(&second, FlockOperation::NonBlockingLockExclusive).unwrap();
        let mut file = fs::File::create(path.with_file_name("log")).unwrap();
        rustix::fs::fallocate(&file, rustix::fs::FallocateFlags::empty(), 0, 1 << 26).unwrap();
        assert_eq!(file.metadata().unwrap().len(), 1 << 26);
        disks.set_full(2, true);
        assert_eq!(file.write_all(b"content").unwrap_err().kind(), std::io::ErrorKind::StorageFull);
        assert!(fs::File::create(path.with_file_name("more")).is_err());
        disks.set_full(2, false);
        file.write_all(b"content").unwrap();
        assert_eq!(disks.damage(1), None);
        drop((file, second));
        drop(disks);
        assert!(!path.exists(), "unmounted");
    }
}
