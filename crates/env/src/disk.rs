//! The completion-based disk interface: submit a batch of operations, get one completion (R22).

use std::io;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use bytes::Bytes;

/// A callback that runs at most once, when all operations of a submission have finished or one has failed.
///
/// The real disk calls it on a writer thread or on the submitting thread, and the simulator on its only
/// thread. It must be fast and must not block or panic. It may submit more operations. It is dropped without
/// being called only when a simulated node crashes.
pub type Completion = Box<dyn FnOnce(io::Result<()>) + Send>;

/// The name of the lock file that [`Disk::lock`] creates in a data directory.
pub const LOCK_FILE: &str = "LOCK";

/// An I/O queue. Submissions to one queue execute in order. Different queues run concurrently, so writing a
/// snapshot never delays an fsync of the log. A file belongs to one queue at a time.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Queue {
    /// The write-ahead log and votes.
    Log,
    /// Log work that must not block log writes: creating the next segment, and fsyncs. [`Queue::Log`] may
    /// write to the file meanwhile. An fsync covers all writes that completed before it was submitted.
    LogSync,
    /// Snapshots.
    Snapshot,
}

/// A disk operation. Paths are used as given to the process. A directory must exist before files are created
/// in it.
#[derive(Debug)]
pub enum Op {
    /// Creates or truncates a file and gives it `len` zero bytes, preallocated if the file system supports
    /// that.
    Create {
        /// The file to create.
        path: PathBuf,
        /// How many bytes to reserve; 0 for none.
        len: u64,
    },
    /// Writes all of `bufs` contiguously, starting at `offset`.
    Write {
        /// An existing file.
        path: Arc<Path>,
        /// Bytes from the start of the file.
        offset: u64,
        /// The data to write.
        bufs: Vec<Bytes>,
    },
    /// Makes the contents (and the length) of a file durable: fdatasync.
    Sync {
        /// An existing file.
        path: Arc<Path>,
    },
    /// Truncates or extends a file to `len` bytes.
    SetLen {
        /// An existing file.
        path: Arc<Path>,
        /// The new length.
        len: u64,
    },
    /// Renames a file, replacing any file of the new name.
    Rename {
        /// The current name.
        from: PathBuf,
        /// The new name.
        to: PathBuf,
    },
    /// Removes a file. A missing file is not an error.
    Remove {
        /// The path to operate on.
        path: PathBuf,
    },
    /// Fsyncs a directory, which makes its entries durable (R7).
    SyncDir {
        /// The path to operate on.
        path: PathBuf,
    },
    /// Closes the cached handle of a file that will not be written any more.
    Close {
        /// The file to close.
        path: Arc<Path>,
    },
}

/// The capacity and free space of a file system, in bytes.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Space {
    /// The space available to this process.
    pub free: u64,
    /// The total size.
    pub size: u64,
}

/// The payload of the error of [`Disk::read`] if the device has failed to return the bytes of an open file.
#[derive(Debug, thiserror::Error)]
#[error("{0}")]
pub struct Unreadable(pub String);

impl Unreadable {
    /// Whether the error may be caused by a bad sector. A lack of descriptors or memory is not.
    #[must_use]
    pub fn is_cause_of(error: &io::Error) -> bool {
        error.get_ref().is_some_and(|payload| payload.is::<Self>())
    }
}

/// The payload of the error of any operation in a locked directory whose path leads elsewhere.
#[derive(Debug, thiserror::Error)]
#[error(
    "{} is no longer the data directory that this process has locked, or a part of it: a disk was mounted \
     or detached there, or the directory was moved. Put the right directory at this path, and start again",
    .0.display()
)]
pub struct DirectoryReplaced(pub PathBuf);

impl DirectoryReplaced {
    /// Whether the error has this payload.
    #[must_use]
    pub fn is_cause_of(error: &io::Error) -> bool {
        error.get_ref().is_some_and(|payload| payload.is::<Self>())
    }
}

/// A disk. A running node changes it only through `submit`. The blocking methods are for startup and for
/// reading data that is not in memory. Errors name the operation and the path, and keep their kind
/// (`StorageFull`, `NotFound`).
pub trait Disk: Send + Sync {
    /// Executes `ops` in order, stopping at the first error, then calls `done`. The completions of one queue
    /// run in submission order.
    ///
    /// Never blocks. The queue is unbounded, so the caller must limit its outstanding submissions.
    fn submit(&self, queue: Queue, ops: Vec<Op>, done: Completion);

    /// Like `submit`, but if the queue is empty, small writes may execute on the calling thread and `done`
    /// may run before this returns. That saves two thread wake-ups. The caller must tolerate an occasional
    /// stall, because a small write can block when the operating system is short of memory or busy with I/O.
    fn submit_inline(&self, queue: Queue, ops: Vec<Op>, done: Completion) {
        self.submit(queue, ops, done);
    }

    /// Like `submit` to [`Queue::Log`], for `ops` that start with a write at the end of a file's contents,
    /// and its fsync. That write may bypass the page cache. It may also replace the bytes behind it with
    /// zeros.
    fn submit_append(&self, ops: Vec<Op>, done: Completion) {
        self.submit(Queue::Log, ops, done);
    }

    /// Calls `read`, which blocks on this disk, on a thread that may block. Calls it at once if it would wait
    /// for writes there.
    fn spawn_read(&self, read: Box<dyn FnOnce() + Send>) {
        read();
    }

    /// Reports the free space of the file system that holds a directory, or `None` if it is unknown. Never
    /// blocks: `found` is called like a completion, after the operations that [`Queue::Snapshot`] already
    /// has.
    fn space(&self, _dir: &Path, found: Box<dyn FnOnce(Option<Space>) + Send>) {
        found(None);
    }

    /// Reads up to `len` bytes from `offset` on; fewer at the end of the file. Blocks.
    fn read(&self, path: &Path, offset: u64, len: usize) -> io::Result<Bytes>;

    /// Like `read`, but from the device and not from the page cache, where possible. Never blocks: `done` is
    /// called like a completion.
    fn read_uncached(
        &self,
        path: &Path,
        offset: u64,
        len: usize,
        done: Box<dyn FnOnce(io::Result<Bytes>) + Send>,
    ) {
        done(self.read(path, offset, len));
    }

    /// The sorted file names (not paths) in a directory. A missing directory counts as empty.
    fn list(&self, path: &Path) -> io::Result<Vec<String>>;

    /// The length of a file, or `None` if it does not exist.
    fn len(&self, path: &Path) -> io::Result<Option<u64>>;

    /// Creates a directory and its parents and makes them durable. Blocks.
    fn create_dir(&self, path: &Path) -> io::Result<()>;

    /// Locks an existing data directory exclusively for the life of this process or simulated node. If it is
    /// already locked, the error has kind `ResourceBusy` and names the holder where that is known.
    ///
    /// Once `path` leads elsewhere, each operation by a path that starts with it calls [`Self::stop_node`],
    /// and fails with [`DirectoryReplaced`]. Files that are open already stay in the locked directory.
    fn lock(&self, path: &Path) -> io::Result<()>;

    /// Checks the locked directory that contains `path`, as each operation does. Creates that directory and
    /// its lock file again if they were deleted. Call it before a write that bypasses this trait. Blocks.
    fn check_lock(&self, _path: &Path) -> io::Result<()> {
        Ok(())
    }

    /// Identifies the current boot of the operating system. It changes whenever unsynced writes may have been
    /// lost (R8).
    fn boot_id(&self) -> String;

    /// Identifies the lock file of a data directory among all files that its file system has ever had, so a
    /// copy of the directory gets a different value. Empty if the file system cannot provide one.
    fn dir_fingerprint(&self, path: &Path) -> String {
        let _ = path;
        String::new()
    }

    /// Executes `ops` synchronously. Only for startup; never call it on a thread that serves requests.
    fn run(&self, ops: Vec<Op>) -> io::Result<()>;

    /// Ends the process of a node whose files may contradict its memory. Returns in any other process, which
    /// must then fail with the error.
    fn stop_node(&self, _error: &io::Error) {}
}
