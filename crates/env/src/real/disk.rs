//! The real disk, with one writer thread per queue.

use std::io::{self, IoSlice};
use std::num::NonZeroU64;
use std::os::fd::OwnedFd;
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicU64, AtomicUsize, Ordering};
use std::sync::{Arc, Mutex, PoisonError, mpsc};
use std::time::{Duration, UNIX_EPOCH};
use std::{fs, thread};

use bytes::Bytes;
use rustix::fs::{Advice, AtFlags, FallocateFlags, Mode, OFlags};
use rustix::io::Errno;

use super::direct::DirectTail;
use super::locked_dirs::LockedDirs;
use crate::clock::Instant;
use crate::disk::{Completion, Disk, LOCK_FILE, Op, Queue, Space, Unreadable};
use crate::random::Random;
use crate::real::RealRandom;

/// The number of open files that a queue caches. The log writes to one segment at a time and prepares the
/// next.
const HANDLES_MAX: usize = 16;

/// The most buffers that one pwritev(2) accepts on Linux.
const IOV_MAX: usize = 1024;

/// The largest write done on the caller's thread. A larger one would take longer than waking the writer
/// thread.
const INLINE_BYTES_MAX: usize = 64 << 10;

/// A write on the caller's thread that takes longer than this means that the disk is overloaded.
const INLINE_SLOW_THRESHOLD: Duration = Duration::from_millis(10);

/// After such a slow write, the writer thread does all writes for this long.
const INLINE_BACKOFF: Duration = Duration::from_secs(10);

/// A [`Disk`] backed by the file system. Dropping it waits for all submitted operations.
#[derive(Debug)]
pub struct RealDisk {
    log: Writer,
    log_sync: Writer,
    snapshot: Writer,
    dirs: Arc<LockedDirs>,
    boot_id: String,
}

impl RealDisk {
    /// Starts the writer threads. Fails if the operating system cannot create them.
    pub fn new() -> io::Result<Self> {
        let dirs = Arc::<LockedDirs>::default();
        Ok(Self {
            log: Writer::start("disk-log", &dirs)?,
            log_sync: Writer::start("disk-log-sync", &dirs)?,
            snapshot: Writer::start("disk-snapshot", &dirs)?,
            dirs,
            boot_id: boot_id(),
        })
    }

    /// Sets the function that implements [`Disk::stop_node`].
    #[must_use]
    pub fn stopping_node_with(self, stop_node: fn(&io::Error)) -> Self {
        let _first = self.dirs.stop_node.set(stop_node);
        self
    }
}

impl RealDisk {
    fn writer(&self, queue: Queue) -> &Writer {
        match queue {
            Queue::Log => &self.log,
            Queue::LogSync => &self.log_sync,
            Queue::Snapshot => &self.snapshot,
        }
    }
}

impl Disk for RealDisk {
    fn submit(&self, queue: Queue, ops: Vec<Op>, done: Completion) {
        self.writer(queue).submit(Submission::new(ops, done));
    }

    fn submit_inline(&self, queue: Queue, ops: Vec<Op>, done: Completion) {
        let writer = self.writer(queue);
        match writer.state.try_write_inline(ops) {
            Ok(result) => done(result),
            Err(ops) => writer.submit(Submission::new(ops, done)),
        }
    }

    fn submit_append(&self, ops: Vec<Op>, done: Completion) {
        self.log.submit(Submission { ops, done, appends: true });
    }

    fn spawn_read(&self, read: Box<dyn FnOnce() + Send>) {
        // A commit may depend on this read, so it must not wait for an fsync. Nor may the log wait for a read
        // that hangs.
        match self.snapshot.state.outstanding_ops.load(Ordering::Relaxed) {
            0 => self.snapshot.submit(Submission::call(read)),
            _ => read(),
        }
    }

    fn space(&self, dir: &Path, found: Box<dyn FnOnce(Option<Space>) + Send>) {
        let dir = dir.to_owned();
        // Use the snapshot thread, where a hung disk does the least harm.
        self.snapshot.submit(Submission::call(move || found(space_of(&dir))));
    }

    fn read(&self, path: &Path, offset: u64, len: usize) -> io::Result<Bytes> {
        let place = self.dirs.resolve(path)?;
        let file = place.open(OFlags::RDONLY).map_err(|errno| with_context("open", path, errno))?;
        read_at(&file, offset, len).map(Bytes::from).map_err(|errno| read_error(path, errno))
    }

    fn read_uncached(
        &self,
        path: &Path,
        offset: u64,
        len: usize,
        done: Box<dyn FnOnce(io::Result<Bytes>) + Send>,
    ) {
        let path = path.to_owned();
        let dirs = self.dirs.clone();
        let read = move || {
            let file = dirs.resolve(&path)?.open(OFlags::RDONLY)?;
            // The kernel drops the clean pages that lie wholly within the range. Without read-ahead, it
            // caches no others.
            let _ = rustix::fs::fadvise(&file, offset, NonZeroU64::new(len as u64), Advice::DontNeed);
            let _ = rustix::fs::fadvise(&file, 0, None, Advice::Random);
            Ok(read_at(&file, offset, len)?.into())
        };
        self.snapshot.submit(Submission::call(move || done(read())));
    }

    fn list(&self, path: &Path) -> io::Result<Vec<String>> {
        self.dirs.resolve(path)?;
        let entries = match fs::read_dir(path) {
            Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(Vec::new()),
            entries => entries.map_err(|error| with_context("read directory", path, error))?,
        };
        let mut names = entries
            .map(|entry| entry.map(|entry| entry.file_name().to_string_lossy().into_owned()))
            .collect::<io::Result<Vec<_>>>()
            .map_err(|error| with_context("read directory", path, error))?;
        names.sort_unstable();
        Ok(names)
    }

    fn len(&self, path: &Path) -> io::Result<Option<u64>> {
        let place = self.dirs.resolve(path)?;
        match rustix::fs::statat(place.dir(), place.path, AtFlags::empty()) {
            Ok(stat) => Ok(Some(u64::try_from(stat.st_size).unwrap_or(0))),
            Err(Errno::NOENT) => Ok(None),
            Err(errno) => Err(with_context("stat", path, errno)),
        }
    }

    fn create_dir(&self, path: &Path) -> io::Result<()> {
        self.dirs.check_lock(path)?;
        create_dir(&self.dirs, path)
    }

    fn lock(&self, path: &Path) -> io::Result<()> {
        self.dirs.lock(path)
    }

    fn check_lock(&self, path: &Path) -> io::Result<()> {
        self.dirs.check_lock(path)
    }

    fn boot_id(&self) -> String {
        self.boot_id.clone()
    }

    fn dir_fingerprint(&self, path: &Path) -> String {
        file_fingerprint(&path.join(LOCK_FILE)).unwrap_or_default()
    }

    fn run(&self, ops: Vec<Op>) -> io::Result<()> {
        Handles::new(&self.dirs).execute(ops)
    }

    fn stop_node(&self, error: &io::Error) {
        self.dirs.stop(error);
    }
}

struct Submission {
    ops: Vec<Op>,
    done: Completion,
    /// See [`Disk::submit_append`].
    appends: bool,
}

impl Submission {
    fn new(ops: Vec<Op>, done: Completion) -> Self {
        Self { ops, done, appends: false }
    }

    fn call(f: impl FnOnce() + Send + 'static) -> Self {
        Self::new(Vec::new(), Box::new(|_| f()))
    }
}

/// A thread that executes submissions in FIFO order.
#[derive(Debug)]
struct Writer {
    /// `None` only during drop. The channel is unbounded, so that a completion can submit without blocking.
    submissions: Option<mpsc::Sender<Submission>>,
    thread: Option<thread::JoinHandle<()>>,
    state: Arc<WriterState>,
}

impl Writer {
    #[allow(clippy::disallowed_methods, reason = "the writer threads of the real disk live here")]
    fn start(name: &str, dirs: &Arc<LockedDirs>) -> io::Result<Self> {
        let (submissions, queue) = mpsc::channel::<Submission>();
        let handles = Mutex::new(Handles::new(dirs));
        let state = Arc::new(WriterState { handles, ..WriterState::default() });
        let mine = state.clone();
        let thread = thread::Builder::new().name(name.to_owned()).spawn(move || {
            for Submission { ops, done, appends } in queue {
                let count = ops.len();
                let execute = if appends { Handles::append } else { Handles::execute };
                let result = execute(&mut mine.handles.lock().unwrap_or_else(PoisonError::into_inner), ops);
                mine.outstanding_ops.fetch_sub(count, Ordering::Relaxed);
                done(result);
                mine.outstanding.fetch_sub(1, Ordering::Release);
            }
        })?;
        Ok(Self { submissions: Some(submissions), thread: Some(thread), state })
    }

    fn submit(&self, submission: Submission) {
        self.state.outstanding.fetch_add(1, Ordering::Relaxed);
        self.state.outstanding_ops.fetch_add(submission.ops.len(), Ordering::Relaxed);
        let sent = self.submissions.as_ref().map(|submissions| submissions.send(submission));
        // A completion panicked and killed the thread, so this submission can never execute.
        if let Some(Err(mpsc::SendError(submission))) = sent {
            (submission.done)(Err(io::Error::other("the writer thread of this disk has died")));
        }
    }
}

/// State that a writer thread shares with callers that write on their own thread.
#[derive(Debug, Default)]
struct WriterState {
    handles: Mutex<Handles>,
    /// Submissions that the thread has yet to complete.
    outstanding: AtomicUsize,
    /// The operations in them. A read has none.
    outstanding_ops: AtomicUsize,
    /// All writes go to the writer thread until this time ([`Instant::as_nanos`]).
    pause_until: AtomicU64,
}

impl WriterState {
    /// Executes `ops` on this thread, or returns them for queueing. See [`Disk::submit_inline`].
    fn try_write_inline(&self, ops: Vec<Op>) -> Result<io::Result<()>, Vec<Op>> {
        let size = |op: &Op| match op {
            Op::Write { bufs, .. } => bufs.iter().map(Bytes::len).sum(),
            _ => usize::MAX,
        };
        let bytes = ops.iter().map(size).fold(0, usize::saturating_add);
        if bytes > INLINE_BYTES_MAX || self.outstanding.load(Ordering::Acquire) > 0 {
            return Err(ops);
        }
        let began = Instant::now();
        if began.as_nanos() < self.pause_until.load(Ordering::Relaxed) {
            return Err(ops);
        }
        let Ok(mut handles) = self.handles.try_lock() else { return Err(ops) };
        let result = handles.execute(ops);
        drop(handles);
        let ended = Instant::now();
        if ended - began > INLINE_SLOW_THRESHOLD {
            self.pause_until.store((ended + INLINE_BACKOFF).as_nanos(), Ordering::Relaxed);
        }
        Ok(result)
    }
}

impl Drop for Writer {
    fn drop(&mut self) {
        self.submissions = None;
        let Some(thread) = self.thread.take() else { return };
        // The last reference to a disk may be dropped in one of its completions, and a thread cannot join
        // itself.
        if thread.thread().id() != thread::current().id() {
            let _ended = thread.join();
        }
    }
}

/// An LRU cache of open files, most recently used last.
#[derive(Debug, Default)]
struct Handles {
    dirs: Arc<LockedDirs>,
    open: Vec<(PathBuf, OwnedFd)>,
    /// The file that the last submission has appended to with direct I/O.
    direct: Option<DirectTail>,
    /// The file system has refused direct I/O.
    lacks_direct_io: bool,
}

impl Handles {
    fn new(dirs: &Arc<LockedDirs>) -> Self {
        Self { dirs: dirs.clone(), ..Self::default() }
    }

    fn execute(&mut self, ops: Vec<Op>) -> io::Result<()> {
        self.end_direct()?;
        ops.into_iter().try_for_each(|op| self.execute_one(op))
    }

    /// Like [`Self::execute`], with direct I/O for the first operation if that is possible.
    fn append(&mut self, ops: Vec<Op>) -> io::Result<()> {
        let (Some(Op::Write { path, offset, bufs }), false) = (ops.first(), self.lacks_direct_io) else {
            return self.execute(ops);
        };
        let mut tail = self.direct.take_if(|tail| tail.path.as_os_str() == path.as_os_str());
        self.end_direct()?;
        let file = self.file(path)?;
        let result = tail
            .take()
            .map_or_else(|| DirectTail::begin(path.clone(), file), Ok)
            .and_then(|begun| tail.insert(begun).append(file, *offset, bufs));
        self.lacks_direct_io = tail.is_none() || matches!(result, Err(Errno::INVAL | Errno::OPNOTSUPP));
        self.direct = tail;
        match result {
            Ok(true) => ops.into_iter().skip(1).try_for_each(|op| self.execute_one(op)),
            Err(errno) if !self.lacks_direct_io => Err(with_context("write", path, errno)),
            Ok(false) | Err(_) => self.execute(ops),
        }
    }

    fn end_direct(&mut self) -> io::Result<()> {
        let Some(tail) = self.direct.take() else { return Ok(()) };
        let ended = self.position(&tail.path).map_or(Ok(()), |at| tail.end(&self.open[at].1));
        ended.map_err(|errno| with_context("end direct I/O on", &tail.path, errno))
    }

    fn execute_one(&mut self, op: Op) -> io::Result<()> {
        match op {
            Op::Create { path, len } => self.create(path, len),
            Op::Write { path, offset, bufs } => {
                let file = self.file(&path)?;
                write_all(file, offset, &bufs).map_err(|error| with_context("write", &path, error))
            }
            Op::Sync { path } => {
                let file = self.file(&path)?;
                // Never retried: after a failed fsync the kernel marks the lost pages clean (R7).
                rustix::fs::fdatasync(file).map_err(|errno| with_context("fdatasync", &path, errno))
            }
            Op::SetLen { path, len } => {
                let file = self.file(&path)?;
                retry(|| rustix::fs::ftruncate(file, len))
                    .map_err(|errno| with_context("set length of", &path, errno))
            }
            Op::Rename { from, to } => self.rename(&from, &to),
            Op::Remove { path } => self.remove(&path),
            Op::SyncDir { path } => sync_dir(&self.dirs, &path),
            Op::Close { path } => {
                self.close(&path);
                Ok(())
            }
        }
    }

    fn create(&mut self, path: PathBuf, len: u64) -> io::Result<()> {
        let opened = self.dirs.resolve(&path)?.open(OFlags::CREATE | OFlags::TRUNC | OFlags::RDWR);
        let file = opened.map_err(|errno| with_context("create", &path, errno))?;
        preallocate(&file, len).map_err(|errno| with_context("preallocate space for", &path, errno))?;
        self.close(&path);
        self.keep(path, file);
        Ok(())
    }

    fn rename(&mut self, from: &Path, to: &Path) -> io::Result<()> {
        let old = self.dirs.resolve(from)?;
        let new = self.dirs.resolve(to)?;
        rustix::fs::renameat(old.dir(), old.path, new.dir(), new.path)
            .map_err(|errno| with_context(&format!("rename {} to", from.display()), to, errno))?;
        self.close(to);
        if let Some(at) = self.position(from) {
            self.open[at].0 = to.to_owned();
        }
        Ok(())
    }

    fn remove(&mut self, path: &Path) -> io::Result<()> {
        self.close(path);
        let place = self.dirs.resolve(path)?;
        match super::gradual_delete::remove(place.dir(), place.path) {
            Ok(()) | Err(Errno::NOENT) => Ok(()),
            Err(errno) => Err(with_context("remove", path, errno)),
        }
    }

    /// Returns the handle of an existing file, opening it if necessary.
    fn file(&mut self, path: &Path) -> io::Result<&OwnedFd> {
        match self.position(path) {
            // It is mostly among the last two, for which `rotate_left` is slow.
            Some(at) => (at + 1..self.open.len()).for_each(|next| self.open.swap(next - 1, next)),
            None => {
                let place = self.dirs.resolve(path)?;
                let file = place.open(OFlags::RDWR).map_err(|errno| with_context("open", path, errno))?;
                self.keep(path.to_owned(), file);
            }
        }
        let (_, file) = self.open.last().expect("a handle was just moved or added");
        Ok(file)
    }

    fn keep(&mut self, path: PathBuf, file: OwnedFd) {
        if self.open.len() == HANDLES_MAX {
            self.open.remove(0);
        }
        self.open.push((path, file));
    }

    fn close(&mut self, path: &Path) {
        if let Some(at) = self.position(path) {
            self.open.remove(at);
        }
    }

    fn position(&self, path: &Path) -> Option<usize> {
        self.open.iter().rposition(|(open, _)| open.as_os_str() == path.as_os_str())
    }
}

/// Writes all of `bufs` from `offset` on, in as few system calls as the kernel allows.
pub(super) fn write_all(file: &OwnedFd, mut offset: u64, bufs: &[Bytes]) -> io::Result<()> {
    let (mut one, mut many);
    let mut rest: &mut [IoSlice<'_>] = match bufs {
        [buf] if !buf.is_empty() => {
            one = [IoSlice::new(buf)];
            &mut one
        }
        _ => {
            many = Vec::from_iter(bufs.iter().filter(|buf| !buf.is_empty()).map(|buf| IoSlice::new(buf)));
            &mut many
        }
    };
    while !rest.is_empty() {
        let at_once = rest.len().min(IOV_MAX);
        let written = retry(|| rustix::io::pwritev(file, &rest[..at_once], offset))?;
        if written == 0 {
            return Err(io::ErrorKind::WriteZero.into());
        }
        offset += written as u64;
        IoSlice::advance_slices(&mut rest, written);
    }
    Ok(())
}

/// Up to `len` bytes, fewer at the end of the file.
pub(super) fn read_at(file: &OwnedFd, offset: u64, len: usize) -> Result<Vec<u8>, Errno> {
    let size = u64::try_from(rustix::fs::fstat(file)?.st_size).unwrap_or(0);
    let available = usize::try_from(size.saturating_sub(offset)).unwrap_or(usize::MAX);
    let mut bytes = vec![0; len.min(available)];
    let mut filled = 0;
    while filled < bytes.len() {
        match retry(|| rustix::io::pread(file, &mut bytes[filled..], offset + filled as u64))? {
            0 => break,
            read => filled += read,
        }
    }
    bytes.truncate(filled);
    Ok(bytes)
}

/// Extends the file to `len` zero bytes, preallocated if the file system supports that.
fn preallocate(file: &OwnedFd, len: u64) -> Result<(), Errno> {
    if len == 0 {
        return Ok(());
    }
    match retry(|| rustix::fs::fallocate(file, FallocateFlags::empty(), 0, len)) {
        Err(Errno::OPNOTSUPP | Errno::NOSYS) => retry(|| rustix::fs::ftruncate(file, len)),
        // ext4 keeps the blocks that it could allocate, which would leave the disk without any room.
        Err(Errno::NOSPC) => retry(|| rustix::fs::ftruncate(file, 0)).and(Err(Errno::NOSPC)),
        result => result,
    }
}

/// Returns `None` for file systems that report zero blocks.
fn space_of(dir: &Path) -> Option<Space> {
    let stat = rustix::fs::statvfs(dir).ok().filter(|stat| stat.f_blocks > 0)?;
    Some(Space {
        free: stat.f_bavail * stat.f_frsize + super::gradual_delete::pending_bytes(),
        size: stat.f_blocks * stat.f_frsize,
    })
}

pub(super) fn create_dir(dirs: &LockedDirs, path: &Path) -> io::Result<()> {
    let missing: Vec<&Path> =
        path.ancestors().filter(|dir| !dir.as_os_str().is_empty()).take_while(|p| !p.is_dir()).collect();
    for dir in missing.into_iter().rev() {
        let place = dirs.resolve(dir)?;
        match rustix::fs::mkdirat(place.dir(), place.path, Mode::from_raw_mode(0o700)) {
            Err(errno) if errno != Errno::EXIST || !dir.is_dir() => {
                return Err(with_context("create directory", dir, errno));
            }
            _ => sync_dir(dirs, parent(dir))?,
        }
    }
    // The process that created the directory may have died before it could fsync the parent.
    sync_dir(dirs, parent(path))
}

fn sync_dir(dirs: &LockedDirs, path: &Path) -> io::Result<()> {
    let place = dirs.resolve(path)?;
    let dir = place
        .open(OFlags::RDONLY | OFlags::DIRECTORY)
        .map_err(|errno| with_context("open directory", path, errno))?;
    rustix::fs::fsync(&dir).map_err(|errno| with_context("fsync directory", path, errno))
}

fn parent(path: &Path) -> &Path {
    match path.parent() {
        Some(parent) if parent.as_os_str().is_empty() => Path::new("."),
        Some(parent) => parent,
        None => path,
    }
}

/// The inode number and creation time of a file. File systems that renumber inodes on each mount (FUSE)
/// report no creation time, which yields `None`.
fn file_fingerprint(path: &Path) -> Option<String> {
    let metadata = fs::metadata(path).ok()?;
    let created = metadata.created().ok()?.duration_since(UNIX_EPOCH).ok()?;
    Some(format!("{}-{}", metadata.ino(), created.as_nanos()))
}

/// The environment variable that names a file to read the boot ID from, instead of the kernel's.
/// `quorate torture` uses it to signal a simulated power loss without a reboot.
pub const BOOT_ID_FILE: &str = "QUORATE_BOOT_ID_FILE";

/// If the boot ID is unreadable, every start counts as a reboot, which is the safe assumption (R8).
fn boot_id() -> String {
    let file = std::env::var_os(BOOT_ID_FILE).unwrap_or_else(|| "/proc/sys/kernel/random/boot_id".into());
    match fs::read_to_string(file) {
        Ok(id) => id.trim().to_owned(),
        Err(_) => format!("{:016x}{:016x}", RealRandom.next_u64(), RealRandom.next_u64()),
    }
}

pub(super) fn retry<T>(mut call: impl FnMut() -> Result<T, Errno>) -> Result<T, Errno> {
    rustix::io::retry_on_intr(&mut call)
}

/// The error of a failed read of an open file.
fn read_error(path: &Path, errno: Errno) -> io::Error {
    let error = with_context("read", path, errno);
    if errno == Errno::IO { io::Error::new(error.kind(), Unreadable(error.to_string())) } else { error }
}

/// Adds the operation and path to an error. Keeps the kind, so that callers can detect a full disk.
pub(super) fn with_context(operation: &str, path: &Path, error: impl Into<io::Error>) -> io::Error {
    let error = error.into();
    io::Error::new(error.kind(), format!("{operation} {}: {error}", path.display()))
}

#[cfg(test)]
#[allow(clippy::disallowed_methods, reason = "the test reads the file directly")]
mod tests {
    use super::*;

    #[test]
    fn only_an_error_of_the_device_makes_a_file_unreadable() {
        let is_unreadable = |errno| Unreadable::is_cause_of(&read_error(Path::new("file"), errno));
        assert!(is_unreadable(Errno::IO));
        assert!(![Errno::MFILE, Errno::NOMEM, Errno::ACCESS].into_iter().any(is_unreadable));
    }

    fn ops(path: &Path, bytes: usize) -> Vec<Op> {
        vec![Op::Write { path: path.into(), offset: 0, bufs: vec![vec![7; bytes].into()] }]
    }

    #[test]
    fn a_read_and_a_sync_do_not_wait_for_each_other() {
        let (dir, disk) =
            (tempfile::tempdir().expect("a temporary directory"), RealDisk::new().expect("threads"));
        let (done, finished) = mpsc::channel();
        let next = || finished.recv_timeout(Duration::from_secs(60)).expect("it does not wait");
        let sync = |queue, name| {
            let (ops, done) = (vec![Op::SyncDir { path: dir.path().into() }], done.clone());
            disk.submit(queue, ops, Box::new(move |_| _ = done.send(name)));
        };
        let (release, released) = mpsc::channel::<()>();
        disk.spawn_read(Box::new(move || _ = released.recv()));
        for queue in [Queue::Log, Queue::LogSync] {
            sync(queue, "log");
            assert_eq!(next(), "log");
        }
        sync(Queue::Snapshot, "snapshot");
        disk.spawn_read(Box::new(move || _ = done.send("read")));
        assert_eq!(next(), "read");
        drop(release);
    }

    #[test]
    fn appends_store_the_same_bytes_as_writes() {
        const FILE_BYTES: usize = (6 << 20) + 100;
        for lacks_direct_io in [false, true] {
            let dir = tempfile::tempdir().expect("a temporary directory");
            let path = dir.path().join("file");
            let mut handles = Handles { lacks_direct_io, ..Handles::default() };
            handles
                .execute(vec![Op::Create { path: path.clone(), len: FILE_BYTES as u64 }])
                .expect("created");
            let mut expected = Vec::new();
            let sizes = [4096, 1, 200, 3900, 70_000, 5, 600_000, 90, 8191, 300_000, 4000];
            for (n, size) in sizes.into_iter().cycle().enumerate() {
                // The log overwrites its end-of-write mark.
                expected.truncate(expected.len().saturating_sub(n % 3 * 40));
                let bytes = Bytes::from(vec![n as u8 + 1; size.min(FILE_BYTES - expected.len())]);
                let bufs = vec![bytes.slice(..1), bytes.slice(1..)];
                let ops =
                    vec![Op::Write { path: path.as_path().into(), offset: expected.len() as u64, bufs }];
                if n % 7 == 6 { handles.execute(ops) } else { handles.append(ops) }.expect("written");
                expected.extend_from_slice(&bytes);
                let stored = fs::read(&path).expect("readable");
                assert!(stored.len() == FILE_BYTES && stored.starts_with(&expected), "write {n}");
                if expected.len() == FILE_BYTES {
                    break;
                }
            }
        }
    }

    #[test]
    fn only_small_writes_to_an_empty_queue_run_inline() {
        let dir = tempfile::tempdir().expect("a temporary directory");
        let path = dir.path().join("file");
        let state = WriterState::default();
        let create = Op::Create { path: path.clone(), len: 0 };
        state.handles.lock().expect("no panic").execute(vec![create]).expect("created");
        let is_left = |ops| state.try_write_inline(ops).is_err_and(|ops| !ops.is_empty());

        assert!(matches!(state.try_write_inline(ops(&path, 100)), Ok(Ok(()))));
        assert_eq!(fs::read(&path).expect("readable"), [7; 100]);
        assert!(is_left(ops(&path, INLINE_BYTES_MAX + 1)), "a large one");
        let mut synced = ops(&path, 1);
        synced.push(Op::Sync { path: path.as_path().into() });
        assert!(is_left(synced), "an fsync");
        state.outstanding.store(1, Ordering::Relaxed);
        assert!(is_left(ops(&path, 1)), "it would overtake a queued write");
        state.outstanding.store(0, Ordering::Relaxed);
        let busy = state.handles.lock();
        assert!(is_left(ops(&path, 1)));
        drop(busy);
        state.pause_until.store(u64::MAX, Ordering::Relaxed);
        assert!(is_left(ops(&path, 1)), "the disk is under pressure");
        state.pause_until.store(0, Ordering::Relaxed);
        let missing = state.try_write_inline(ops(&dir.path().join("missing"), 1)).expect("executed");
        assert_eq!(missing.expect_err("nothing to write to").kind(), io::ErrorKind::NotFound);
        assert_eq!(fs::read(&path).expect("readable").len(), 100);
    }
}
