//! Writes a snapshot file under a temporary name, and renames it when it is durable.

use std::io;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

use bytes::{BufMut, Bytes, BytesMut};
use quorate_env::{Env, Instant, MemoryUse, Op, Queue};
use quorate_log::Log;
use tokio::sync::Semaphore;

use super::{
    CHUNK_BYTES_MAX, CHUNK_HEADER_BYTES, MAGIC, SnapshotFile, SnapshotStore, Verifier, put_chunk,
    run_in_order, sync_log,
};
use crate::codec::v5;
use crate::disk_space::SnapshotSpace;
use crate::types::{SnapshotMeta, term_of};

/// The limit on bytes queued for the disk.
const IN_FLIGHT_BYTES_MAX: usize = 8 << 20;
/// The file is fsynced after this many bytes, so that the log's fsync never waits behind a large backlog.
/// While the log is being written, the snapshot then pauses for as long as its fsync took.
const SYNC_BYTES: u64 = 2 << 20;

impl SnapshotStore {
    /// Starts writing a snapshot of this replica's state.
    pub(crate) fn create(&self, meta: &SnapshotMeta) -> Writer {
        let mut head = BytesMut::new();
        head.put_slice(MAGIC);
        put_chunk(&mut head, &v5::encode(meta));
        let mut writer = self.writer(meta, self.path_of(meta));
        writer.submit(head.freeze());
        writer
    }

    /// Starts receiving a snapshot file from a leader. The bytes are verified as they arrive, and only
    /// [`Self::publish`] gives the file its final name.
    pub(crate) fn receive(&self, meta: &SnapshotMeta) -> (Writer, Verifier) {
        let n = self.unique.fetch_add(1, Ordering::Relaxed);
        // The next startup removes files with this suffix.
        let path: Arc<Path> = self.dir.join(format!("received-{n}.part.tmp")).into();
        (self.writer(meta, path), Verifier::default())
    }

    /// Creates a temporary file, which [`Writer::finish`] renames to `path`.
    fn writer(&self, meta: &SnapshotMeta, path: Arc<Path>) -> Writer {
        let (term, index) = meta.last_log_id.as_ref().map_or((0, 0), |id| (term_of(id), id.index));
        let n = self.unique.fetch_add(1, Ordering::Relaxed);
        let tmp: Arc<Path> = self.dir.join(format!("{term:016x}-{index:016x}-{n}.tmp")).into();
        let writer = Writer {
            env: self.env.clone(),
            dir: self.dir.clone(),
            log: self.log.clone(),
            tmp: tmp.clone(),
            path,
            offset: 0,
            synced: 0,
            capacity: Arc::new(Semaphore::new(IN_FLIGHT_BYTES_MAX)),
            pause: SyncPause::default(),
            failed: Arc::default(),
            space: SnapshotSpace::new(self.disk_space.clone()),
            finished: false,
        };

        // The directory may have been deleted.
        if matches!(self.env.disk.len(&self.dir), Ok(None)) {
            let _next_operation_fails = self.env.disk.create_dir(&self.dir);
        }
        writer.run(vec![Op::Create { path: tmp.to_path_buf(), len: 0 }], 0, None);
        writer
    }
}

/// Tracks the last fsync, after which the snapshot leaves the disk to the log for a while.
#[derive(Default)]
struct SyncPause {
    begun: Option<Instant>,
    /// The log's group commit count when the fsync started.
    groups: u64,
    /// When the fsync completed, or 0 while it runs.
    done: Arc<AtomicU64>,
}

impl SyncPause {
    /// Whether the pause is still on. `groups` is the log's current group commit count.
    fn is_active(&self, groups: u64) -> bool {
        // Without a group commit since the fsync began, the log does not need the disk.
        let Some(begun) = self.begun.filter(|_| groups != self.groups) else { return false };
        let done = self.done.load(Ordering::Relaxed);
        if done == 0 {
            return false;
        }

        let done = Instant::from_nanos(done);
        let duration = done - begun;
        done.elapsed() < duration
    }
}

/// A snapshot being written.
pub(crate) struct Writer {
    env: Env,
    dir: PathBuf,
    log: Log,
    tmp: Arc<Path>,
    path: Arc<Path>,
    /// How many bytes have been submitted.
    offset: u64,
    /// The offset at which the last fsync was submitted.
    synced: u64,
    /// One permit for each byte that may still be queued.
    capacity: Arc<Semaphore>,
    pause: SyncPause,
    /// The first error. No write is submitted after it.
    failed: Arc<std::sync::Mutex<Option<String>>>,
    space: SnapshotSpace,
    finished: bool,
}

impl Writer {
    /// Whether another chunk may be written without waiting.
    pub(crate) fn has_capacity(&self) -> bool {
        self.capacity.available_permits() > IN_FLIGHT_BYTES_MAX / 2
            && !self.pause.is_active(self.log.stats().groups)
    }

    /// Appends a part of the state. A part with a huge key needs several chunks.
    pub(crate) fn write_state(&mut self, data: &[u8]) {
        for chunk in data.chunks(CHUNK_BYTES_MAX) {
            self.write_chunk(chunk);
        }
    }

    /// Appends a chunk, with its length and checksum.
    fn write_chunk(&mut self, data: &[u8]) {
        let mut framed = BytesMut::with_capacity(data.len() + CHUNK_HEADER_BYTES);
        put_chunk(&mut framed, data);
        self.submit(framed.freeze());
    }

    /// Appends raw bytes, waiting for capacity first.
    pub(crate) async fn write(&mut self, data: Bytes) -> io::Result<()> {
        self.wait_for_capacity().await?;
        self.submit(data);
        Ok(())
    }

    /// Waits until another chunk may be written.
    pub(crate) async fn wait_for_capacity(&self) -> io::Result<()> {
        while !self.has_capacity() {
            quorate_env::sleep(std::time::Duration::from_millis(1)).await;
        }
        self.check()
    }

    /// Appends the end mark, and then calls [`Self::finish`].
    pub(crate) async fn finish_chunks(mut self) -> io::Result<SnapshotFile> {
        self.write_chunk(&[]);
        self.finish().await
    }

    /// Makes the file durable and gives it its final name.
    pub(crate) async fn finish(mut self) -> io::Result<SnapshotFile> {
        run_in_order(&self.env, vec![Op::Sync { path: self.tmp.clone() }]).await?;
        // A failed write does not cancel the operations queued after it. So rename the file only once all
        // writes are known to have succeeded.
        self.check()?;

        sync_log(&self.log).await?;
        let rename = vec![
            Op::Close { path: self.tmp.clone() },
            Op::Rename { from: self.tmp.to_path_buf(), to: self.path.to_path_buf() },
            Op::SyncDir { path: self.dir.clone() },
        ];
        run_in_order(&self.env, rename).await?;

        self.finished = true;
        Ok(SnapshotFile { path: self.path.clone(), bytes: self.offset })
    }

    /// Fails if an earlier write has failed.
    pub(crate) fn check(&self) -> io::Result<()> {
        match self.failed.lock().expect("not poisoned").clone() {
            Some(why) => Err(io::Error::other(why)),
            None => Ok(()),
        }
    }

    /// Queues bytes for the disk. A failure shows in the next [`Self::check`].
    fn submit(&mut self, data: Bytes) {
        let len = data.len();
        if self.check().is_err() {
            return;
        }

        // The snapshot must leave room for the log.
        if !self.space.take(len as u64) {
            let why =
                format!("No space left on device for more than {} MB of the snapshot", self.offset >> 20);
            self.failed.lock().expect("not poisoned").get_or_insert(why);
            return;
        }

        let mut ops = vec![Op::Write { path: self.tmp.clone(), offset: self.offset, bufs: vec![data] }];
        self.offset += len as u64;

        let mut sync_done = None;
        if self.offset - self.synced >= SYNC_BYTES {
            self.synced = self.offset;
            ops.push(Op::Sync { path: self.tmp.clone() });
            self.pause = SyncPause {
                begun: Some(Instant::now()),
                groups: self.log.stats().groups,
                done: Arc::default(),
            };
            sync_done = Some(self.pause.done.clone());
        }
        debug_assert!(self.offset - self.synced < SYNC_BYTES, "the log never waits behind a large backlog");
        self.run(ops, len, sync_done);
    }

    /// Submits operations. The completion time is stored in `noted`, if given.
    fn run(&self, ops: Vec<Op>, bytes: usize, noted: Option<Arc<AtomicU64>>) {
        let take = bytes.min(self.capacity.available_permits()) as u32;
        if let Ok(permit) = self.capacity.try_acquire_many(take) {
            permit.forget();
        }

        let room = self.capacity.clone();
        let failed = self.failed.clone();
        let mut charge = self.env.memory.charge(MemoryUse::Snapshots);
        charge.set(bytes);

        let done = move |result: io::Result<()>| {
            drop(charge);
            if let Some(noted) = noted {
                noted.store(Instant::now().as_nanos(), Ordering::Relaxed);
            }
            room.add_permits(take as usize);
            if let Err(e) = result {
                failed.lock().expect("not poisoned").get_or_insert(e.to_string());
            }
        };
        self.env.disk.submit(Queue::Snapshot, ops, Box::new(done));
    }
}

impl Drop for Writer {
    fn drop(&mut self) {
        if !self.finished {
            let mut ops =
                vec![Op::Close { path: self.tmp.clone() }, Op::Remove { path: self.tmp.to_path_buf() }];
            // The disk may be full, and a file system may free the space only once the removal is durable.
            if self.check().is_err() {
                ops.push(Op::SyncDir { path: self.dir.clone() });
            }
            self.env.disk.submit(Queue::Snapshot, ops, Box::new(|_| ()));
        }
    }
}
