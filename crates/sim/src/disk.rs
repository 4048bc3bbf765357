//! Simulated disks: I/O queues with latency, and fault injection.

use std::collections::{BTreeSet, VecDeque};
use std::io;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use bytes::Bytes;
use fastrand::Rng;

use quorate_env::{Completion, Disk, Op, Queue, Space};

use crate::files::{DirImage, FileTree, OpKind};
use crate::node::NodeId;
use crate::options::DiskProfile;
use crate::state::{Effects, SharedState};
use crate::timeline::{Event, Timeline, chance, generator, nanos, pick};

/// Linux's error number for EIO.
const EIO: i32 = 5;

/// The disk of one machine, and the I/O state of the process that uses it.
pub(crate) struct DiskState {
    node: NodeId,
    files: FileTree,
    queues: [QueueState; 3],
    profile: DiskProfile,
    faults: Vec<Fault>,
    /// The end of the paths whose reads fail, and how many more of those reads succeed.
    read_fault: Option<(String, u32)>,
    rng: Rng,
    /// The process generation that owns the queues.
    generation: u64,
    /// The process is paused, so its I/O in progress does not complete.
    paused: bool,
    locks: BTreeSet<PathBuf>,
    boot_id: u64,
}

#[derive(Default)]
struct QueueState {
    submissions: VecDeque<Submission>,
    /// The exact time at which the last operation ended. Unlike event times, it is not rounded up to a tick.
    free_at: u64,
    /// The file's change count when the sync in progress started.
    changes: u64,
    /// An operation ended while the process was paused.
    ended_in_pause: bool,
}

struct Submission {
    ops: VecDeque<Op>,
    done: Completion,
}

/// An injected fault: the operation of this kind fails after `skip` others have succeeded.
struct Fault {
    kind: OpKind,
    skip: u32,
}

impl DiskState {
    pub(crate) fn new(seed: u64, node: NodeId, profile: DiskProfile) -> Self {
        let mut rng = generator(seed, "disk", node.index() as u64);
        Self {
            node,
            files: FileTree::default(),
            queues: Default::default(),
            profile,
            faults: Vec::new(),
            read_fault: None,
            boot_id: rng.u64(..),
            rng,
            generation: 0,
            paused: false,
            locks: BTreeSet::new(),
        }
    }

    /// Hands the disk to a new process.
    pub(crate) fn start(&mut self, generation: u64) {
        self.generation = generation;
    }

    /// Kills the process. Each operation in progress completes fully, partly or not at all. Returns the
    /// completions, which the caller must drop outside the lock.
    pub(crate) fn kill(&mut self) -> Vec<Completion> {
        let mut dropped = Vec::new();
        for queue in &mut self.queues {
            let mut submissions = std::mem::take(queue).submissions;
            if let Some(op) = submissions.front().and_then(|submission| submission.ops.front()) {
                match self.rng.u8(..3) {
                    0 => {}
                    1 => self.files.apply_partly(op, &mut self.rng),
                    _ => drop(self.files.apply(op)),
                }
            }
            dropped.extend(submissions.drain(..).map(|submission| submission.done));
        }
        self.generation += 1;
        self.paused = false;
        self.locks.clear();
        dropped
    }

    /// Loses or tears unsynced data, and changes the boot id.
    pub(crate) fn lose_power(&mut self) {
        self.files.lose_power(&mut self.rng);
        self.boot_id = self.rng.u64(..);
    }

    pub(crate) fn pause(&mut self) {
        self.paused = true;
    }

    pub(crate) fn resume(&mut self, timeline: &mut Timeline) {
        self.paused = false;
        for (queue, state) in self.queues.iter_mut().enumerate() {
            if std::mem::take(&mut state.ended_in_pause) {
                state.free_at = timeline.now();
                let event = Event::DiskOp { node: self.node, queue, generation: self.generation };
                timeline.schedule(timeline.now(), event);
            }
        }
    }

    /// Completes the current operation of a queue and starts the next one.
    pub(crate) fn complete_op(
        &mut self,
        timeline: &mut Timeline,
        queue: usize,
        generation: u64,
        effects: &mut Effects,
    ) {
        if generation != self.generation {
            return;
        }
        if self.paused {
            self.queues[queue].ended_in_pause = true;
            return;
        }
        let Some(mut submission) = self.queues[queue].submissions.pop_front() else { return };
        let result = match submission.ops.pop_front() {
            Some(op) => self.execute(timeline, &op, Some(self.queues[queue].changes)),
            None => Ok(()),
        };
        if result.is_ok() && !submission.ops.is_empty() {
            self.queues[queue].submissions.push_front(submission);
        } else {
            let number = [self.node.index() as u64, queue as u64, u64::from(result.is_ok())];
            timeline.record("completion", number, &[]);
            effects.completions.push((self.node, submission.done, result));
            effects.reached.push(self.node);
        }
        self.start_next(timeline, queue);
    }

    fn submit(&mut self, timeline: &mut Timeline, queue: usize, submission: Submission) {
        let idle = self.queues[queue].submissions.is_empty();
        self.queues[queue].submissions.push_back(submission);
        if idle {
            self.queues[queue].free_at = timeline.now();
            self.start_next(timeline, queue);
        }
    }

    fn start_next(&mut self, timeline: &mut Timeline, queue: usize) {
        let state = &mut self.queues[queue];
        let Some(submission) = state.submissions.front() else { return };
        if let Some(Op::Sync { path }) = submission.ops.front() {
            state.changes = self.files.changes(path);
        }
        state.free_at += match submission.ops.front() {
            Some(op) => duration(&self.profile, &mut self.rng, op),
            None => 0,
        };
        let event = Event::DiskOp { node: self.node, queue, generation: self.generation };
        timeline.schedule(state.free_at, event);
    }

    /// Executes one operation, or fails it if a fault is due. A sync covers the first `changes` changes, or
    /// all if `None`.
    fn execute(&mut self, timeline: &mut Timeline, op: &Op, changes: Option<u64>) -> io::Result<()> {
        let kind = OpKind::of(op);
        let result = if self.fault_is_due(kind) {
            self.files.apply_partly(op, &mut self.rng);
            Err(io::Error::from_raw_os_error(EIO))
        } else if let (Op::Sync { path }, Some(changes)) = (op, changes) {
            self.files.sync_up_to(path, changes)
        } else {
            self.files.apply(op)
        };
        if matches!(&result, Err(error) if error.kind() == io::ErrorKind::StorageFull) {
            self.files.apply_partly(op, &mut self.rng);
        }
        record(timeline, self.node, kind, op);
        result.map_err(|error| with_context(&format!("{kind:?}"), path_of(op), &error))
    }

    fn check_readable(&mut self, path: &Path) -> io::Result<()> {
        let fault = self.read_fault.as_mut().filter(|(suffix, _)| path.to_string_lossy().ends_with(suffix));
        match fault {
            Some((_, 0)) => return Err(with_context("read", path, &io::Error::from_raw_os_error(EIO))),
            Some((_, skip)) => *skip -= 1,
            None => {}
        }
        Ok(())
    }

    fn fault_is_due(&mut self, kind: OpKind) -> bool {
        let Some(at) = self.faults.iter().position(|fault| fault.kind == kind) else { return false };
        if self.faults[at].skip > 0 {
            self.faults[at].skip -= 1;
            return false;
        }
        self.faults.remove(at);
        true
    }
}

/// The `Disk` implementation that a simulated process uses.
pub(crate) struct SimDisk {
    pub(crate) core: Arc<SharedState>,
    pub(crate) node: NodeId,
    pub(crate) generation: u64,
}

impl SimDisk {
    /// Runs `act` on the disk. Fails if the process that owned this handle has exited.
    fn with<T>(&self, act: impl FnOnce(&mut DiskState, &mut Timeline) -> io::Result<T>) -> io::Result<T> {
        let state = &mut *self.core.lock();
        let disk = &mut state.disks[self.node.index()];
        if disk.generation != self.generation {
            return Err(io::Error::new(io::ErrorKind::NotConnected, "this simulated process has exited"));
        }
        act(disk, &mut state.timeline)
    }
}

impl Disk for SimDisk {
    fn submit(&self, queue: Queue, ops: Vec<Op>, done: Completion) {
        let queue = match queue {
            Queue::Log => 0,
            Queue::Snapshot => 1,
            Queue::LogSync => 2,
        };
        let mut submission = Some(Submission { ops: ops.into(), done });
        let submitted = self.with(|disk, timeline| {
            disk.submit(timeline, queue, submission.take().expect("submitted once"));
            Ok(())
        });
        // If the process has exited, the submission is dropped here, outside the lock.
        drop((submitted, submission));
    }

    fn space(&self, _dir: &Path, found: Box<dyn FnOnce(Option<Space>) + Send>) {
        if !self.with(|disk, _| Ok(disk.files.capacity.is_some())).unwrap_or(false) {
            return found(None);
        }
        let this = Self { core: self.core.clone(), node: self.node, generation: self.generation };
        let measure = move |_| {
            let space = this.with(|disk, _| {
                let used = disk.files.used();
                Ok(disk.files.capacity.map(|size| Space { free: size.saturating_sub(used), size }))
            });
            found(space.unwrap_or(None));
        };
        self.submit(Queue::Snapshot, Vec::new(), Box::new(measure));
    }

    fn read(&self, path: &Path, offset: u64, len: usize) -> io::Result<Bytes> {
        self.with(|disk, _| {
            disk.check_readable(path)?;
            disk.files.read(path, offset, len).map_err(|error| with_context("read", path, &error))
        })
    }

    fn list(&self, path: &Path) -> io::Result<Vec<String>> {
        self.with(|disk, _| Ok(disk.files.list(path)))
    }

    fn len(&self, path: &Path) -> io::Result<Option<u64>> {
        self.with(|disk, _| disk.check_readable(path).map(|()| disk.files.len(path)))
    }

    fn create_dir(&self, path: &Path) -> io::Result<()> {
        self.with(|disk, _| {
            disk.files.create_dir(path).map_err(|error| with_context("create directory", path, &error))
        })
    }

    fn lock(&self, path: &Path) -> io::Result<()> {
        self.with(|disk, _| {
            if !disk.files.has_dir(path) {
                return Err(with_context("lock", path, &io::ErrorKind::NotFound.into()));
            }
            if !disk.locks.insert(path.to_owned()) {
                let message = format!("data directory {} is in use by {}", path.display(), disk.node);
                return Err(io::Error::new(io::ErrorKind::ResourceBusy, message));
            }
            Ok(())
        })
    }

    fn boot_id(&self) -> String {
        let id = self.core.lock().disks[self.node.index()].boot_id;
        format!("{id:016x}")
    }

    fn run(&self, ops: Vec<Op>) -> io::Result<()> {
        self.with(|disk, timeline| ops.iter().try_for_each(|op| disk.execute(timeline, op, None)))
    }
}

/// Lets a test inspect a node's disk and inject faults.
#[derive(Clone)]
pub struct DiskFaults {
    pub(crate) core: Arc<SharedState>,
    pub(crate) node: NodeId,
}

impl DiskFaults {
    fn with<T>(&self, act: impl FnOnce(&mut DiskState) -> T) -> T {
        act(&mut self.core.lock().disks[self.node.index()])
    }

    /// Fails an operation of this kind with EIO, after `skip` others of the kind. A failed write may be
    /// partly applied. The data of a failed sync never becomes durable.
    pub fn fail(&self, kind: OpKind, skip: u32) {
        self.with(|disk| disk.faults.push(Fault { kind, skip }));
    }

    /// After `skip` reads of the contents or the length of files whose paths end with `suffix`, fails all
    /// further ones with EIO. Replaces an earlier such fault.
    pub fn fail_reads(&self, suffix: &str, skip: u32) {
        self.with(|disk| disk.read_fault = Some((suffix.to_owned(), skip)));
    }

    /// Cancels the pending faults of [`fail`](Self::fail) and [`fail_reads`](Self::fail_reads).
    pub fn clear_faults(&self) {
        self.with(|disk| {
            disk.faults.clear();
            disk.read_fault = None;
        });
    }

    /// Sets the capacity of the disk in bytes; `None` means unlimited.
    pub fn set_capacity(&self, capacity: Option<u64>) {
        self.with(|disk| disk.files.capacity = capacity);
    }

    /// The total size of all files in bytes, synced or not.
    pub fn used(&self) -> u64 {
        self.with(|disk| disk.files.used())
    }

    /// Sets the speed of the disk. Operations in progress are not affected.
    pub fn set_profile(&self, profile: DiskProfile) {
        self.with(|disk| disk.profile = profile);
    }

    /// Bit rot: flips bit `bit` (0 to 7) of the byte at `offset`, in the page cache and on disk. Errors: no
    /// such file (`NotFound`), no such byte (`UnexpectedEof`).
    pub fn flip_bit(&self, path: impl AsRef<Path>, offset: u64, bit: u8) -> io::Result<()> {
        self.with(|disk| disk.files.flip_bit(path.as_ref(), offset, bit))
    }

    /// Changes files at once, as another program on the machine would.
    pub fn apply(&self, ops: &[Op]) -> io::Result<()> {
        self.with(|disk| ops.iter().try_for_each(|op| disk.files.apply(op)))
    }

    /// The names in a directory, sorted.
    pub fn list(&self, path: impl AsRef<Path>) -> Vec<String> {
        self.with(|disk| disk.files.list(path.as_ref()))
    }

    /// The contents of a file, synced or not.
    pub fn read(&self, path: impl AsRef<Path>) -> io::Result<Bytes> {
        self.with(|disk| disk.files.read(path.as_ref(), 0, usize::MAX))
    }

    /// Copies a data directory, as a backup or a cloned disk does (R5).
    pub fn image(&self, dir: impl AsRef<Path>) -> DirImage {
        self.with(|disk| disk.files.image(dir.as_ref()))
    }

    /// Replaces a data directory with an image of this or another node. The node must be down.
    pub fn restore(&self, dir: impl AsRef<Path>, image: &DirImage) -> io::Result<()> {
        self.with(|disk| {
            assert!(
                disk.locks.is_empty(),
                "cannot replace the data directory while {} is running",
                disk.node
            );
            disk.files.restore(dir.as_ref(), image)
        })
    }

    /// Empties a data directory. The node must be down.
    pub fn clear(&self, dir: impl AsRef<Path>) -> io::Result<()> {
        self.restore(dir, &DirImage::default())
    }
}

fn duration(profile: &DiskProfile, rng: &mut Rng, op: &Op) -> u64 {
    match op {
        Op::Sync { .. } | Op::SyncDir { .. } if chance(rng, profile.slow_sync_share) => {
            pick(rng, &profile.slow_sync)
        }
        Op::Sync { .. } | Op::SyncDir { .. } => pick(rng, &profile.sync),
        Op::Write { bufs, .. } => {
            let bytes: usize = bufs.iter().map(Bytes::len).sum();
            let seconds = bytes as f64 / profile.bandwidth as f64;
            pick(rng, &profile.op) + nanos(std::time::Duration::from_secs_f64(seconds))
        }
        _ => pick(rng, &profile.op),
    }
}

fn record(timeline: &mut Timeline, node: NodeId, kind: OpKind, op: &Op) {
    let node = node.index() as u64;
    timeline.record("disk", [node, kind as u64, 0], path_of(op).as_os_str().as_encoded_bytes());
    if let Op::Write { offset, bufs, .. } = op {
        for bytes in bufs {
            timeline.record("write", [node, *offset, bytes.len() as u64], bytes);
        }
    }
}

fn path_of(op: &Op) -> &Path {
    match op {
        Op::Create { path, .. } | Op::Remove { path } | Op::SyncDir { path } => path,
        Op::Write { path, .. } | Op::Sync { path } | Op::SetLen { path, .. } | Op::Close { path } => path,
        Op::Rename { from, .. } => from,
    }
}

/// Adds the operation and path to an error and keeps its kind, as the real disk does.
fn with_context(operation: &str, path: &Path, error: &io::Error) -> io::Error {
    io::Error::new(error.kind(), format!("{operation} {}: {error}", path.display()))
}
