//! Snapshot files: the complete state at one log index, in checksummed chunks (R9).
//!
//! A file consists of the magic, a chunk of metadata, the data chunks and an empty chunk as the end mark.
//! Each chunk has a length and a CRC-32C. The file is written under a temporary name and renamed once it is
//! durable, so it appears atomically. The log is fsynced first, even under `everysec`. Otherwise a power
//! failure could bring back truncated entries that contradict the snapshot.
//!
//! This file writes and manages snapshots. `read` reads and verifies them, `load` builds a keyspace from one,
//! and `transfer` receives one. `expected` remembers which one must exist, and `pins` which ones are being
//! read.

pub(crate) mod divergence_mark;
mod expected;
pub(crate) mod load;
mod pins;
mod read;
mod transfer;

use std::io;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

use bytes::{BufMut, Bytes, BytesMut};
use quorate_env::{Env, Instant, MemoryUse, Op, Queue};
use quorate_inject::{Bug, is_injected};
use quorate_keyspace::ShardMetadata;
use quorate_log::{Log, ShardId};
use tokio::sync::{Semaphore, oneshot};

use crate::advice::REPLACE_NODE_ADVICE;
use crate::codec::v5;
use crate::disk_space::{DiskPressure, LocalDiskSpace, SnapshotSpace};
use crate::durable::durable;
use crate::types::{SnapshotMeta, TypeConfig, WITNESS_LEVEL, term_of};

pub(crate) use pins::Pin;
pub(crate) use read::{Reader, Verifier};

/// The first bytes of a snapshot file. The last byte is the format version. It is frozen, because release
/// 9da9938 treats any other value as damage. Changes go into the data chunks, the first of which has its own
/// format and cluster version.
pub(crate) const MAGIC: &[u8; 8] = b"QUORSNP\x01";
/// The limit on bytes queued for the disk.
const IN_FLIGHT_BYTES_MAX: usize = 8 << 20;
/// The file is fsynced after this many bytes, so that the log's fsync never waits behind a large backlog.
/// While the log is being written, the snapshot then pauses for as long as its fsync took.
const SYNC_BYTES: u64 = 2 << 20;
/// The maximum chunk size. A larger length indicates corruption.
const CHUNK_BYTES_MAX: usize = 64 << 20;
/// How many bytes of a file are read at once.
pub(crate) const READ_BYTES: usize = 1 << 20;

/// The file that marks a shard's snapshots as wrong. It contains the index at which the digest differed from
/// the majority's.
pub(crate) const DIVERGED_FILE: &str = "diverged";
/// Exists from the receipt of a snapshot until a comparison has confirmed the contents (R205).
const COPIED_FILE: &str = ".copied";

/// A finished snapshot on disk.
#[derive(Debug, Clone)]
pub(crate) struct SnapshotFile {
    pub(crate) path: Arc<Path>,
    pub(crate) bytes: u64,
}

/// The snapshots of one replica.
#[derive(Clone)]
pub(crate) struct SnapshotStore {
    env: Env,
    dir: PathBuf,
    log: Log,
    unique: Arc<AtomicU64>,
    /// The index of the last snapshot that this process has received.
    received_index: Arc<AtomicU64>,
    sending: Arc<AtomicU64>,
    pins: pins::Pins,
    /// The last index that the standby region has; the maximum without one.
    standby_index: Arc<AtomicU64>,
    partial: transfer::PartialSlot,
    expected: expected::Expected,
    disk_space: Arc<LocalDiskSpace>,
}

/// Whether a file in a snapshot directory is still being written or received.
pub(crate) fn is_unfinished(name: &str) -> bool {
    name.ends_with(".tmp")
}

/// Marks a snapshot transfer to a follower while it lives.
pub(crate) struct Sending(Arc<AtomicU64>);

impl Drop for Sending {
    fn drop(&mut self) {
        self.0.fetch_sub(1, Ordering::Relaxed);
    }
}

/// Fsyncs the log. Call it before a snapshot gets its final name.
async fn sync_log(log: &Log) -> io::Result<()> {
    if is_injected(Bug::SnapshotBeforeLog) {
        return Ok(());
    }
    durable(|done| log.sync(done)).await
}

impl SnapshotStore {
    /// Opens the directory and removes unfinished files. The directory is then fsynced, because the previous
    /// process may have died right after a rename, and log compaction will rely on that snapshot. Blocks;
    /// call it only at startup.
    pub(crate) fn open(env: &Env, dir: PathBuf, log: Log) -> io::Result<Self> {
        env.disk.create_dir(&dir)?;
        let (unfinished, named): (Vec<_>, Vec<_>) =
            env.disk.list(&dir)?.into_iter().partition(|n| is_unfinished(n));
        env.disk.run(unfinished.iter().map(|n| Op::Remove { path: dir.join(n) }).collect())?;
        if !named.is_empty() && !is_injected(Bug::FoundSnapshotNotSynced) {
            env.disk.run(vec![Op::SyncDir { path: dir.clone() }])?;
        }
        Ok(Self {
            env: env.clone(),
            dir,
            log,
            unique: Arc::default(),
            received_index: Arc::default(),
            sending: Arc::default(),
            pins: pins::Pins::default(),
            standby_index: Arc::new(u64::MAX.into()),
            partial: Arc::default(),
            expected: expected::Expected::default(),
            disk_space: Arc::default(),
        })
    }

    /// Makes new snapshots leave room for the log on this disk.
    pub(crate) fn within(self, disk_space: Arc<LocalDiskSpace>) -> Self {
        Self { disk_space, ..self }
    }

    /// The newest snapshot. A damaged one is an error, because the log no longer has the entries that it
    /// covers.
    pub(crate) fn newest(&self) -> io::Result<Option<(SnapshotMeta, SnapshotFile)>> {
        self.newest_file()?.map(|file| Ok((self.reader(&file)?.meta, file))).transpose()
    }

    /// The file of the newest snapshot, without reading it.
    pub(crate) fn newest_file(&self) -> io::Result<Option<SnapshotFile>> {
        let names = self.env.disk.list(&self.dir)?;
        let Some(name) = names.iter().rfind(|n| n.ends_with(".snap")) else { return Ok(None) };
        let path: Arc<Path> = self.dir.join(name).into();
        let bytes = self.env.disk.len(&path)?.ok_or(io::ErrorKind::NotFound)?;
        Ok(Some(SnapshotFile { path, bytes }))
    }

    /// The last index of the newest snapshot according to its name, or 0.
    pub(crate) fn newest_index(&self) -> u64 {
        let names = self.env.disk.list(&self.dir).unwrap_or_default();
        names.iter().rev().find_map(|name| Self::last_entry_of(name)).map_or(0, |(index, _)| index)
    }

    /// The index and term of the last entry in the snapshot with this file name.
    pub(crate) fn last_entry_of(name: &str) -> Option<(u64, u64)> {
        let (index, term) = name.strip_suffix(".snap")?.split_once('-')?;
        u64::from_str_radix(index, 16).ok().zip(u64::from_str_radix(term, 16).ok())
    }

    /// Whether the state comes from another replica, and would share a divergence of that one.
    pub(crate) fn is_unconfirmed_copy(&self) -> bool {
        !matches!(self.env.disk.len(&self.dir.join(COPIED_FILE)), Ok(None))
    }

    /// Called when a comparison has confirmed the contents at an index. If this fails, the next comparison
    /// repeats it.
    pub(crate) fn confirm_copy(&self, index: u64) {
        if index > self.received_index.load(Ordering::Relaxed) && self.is_unconfirmed_copy() {
            self.env.disk.submit(
                Queue::Snapshot,
                vec![Op::Remove { path: self.dir.join(COPIED_FILE) }],
                Box::new(drop),
            );
        }
    }

    /// Makes the next start replace all snapshots by one of the majority. Blocks.
    pub(crate) fn mark_diverged(&self, mark: &divergence_mark::DivergenceMark) -> io::Result<()> {
        let to = self.dir.join(DIVERGED_FILE);
        let path: Arc<Path> = to.with_extension("new").into();
        self.env.disk.run(vec![
            Op::Create { path: path.to_path_buf(), len: 0 },
            Op::Write { path: path.clone(), offset: 0, bufs: vec![mark.text().into()] },
            Op::Sync { path: path.clone() },
            Op::Close { path: path.clone() },
            Op::Rename { from: path.to_path_buf(), to },
            Op::SyncDir { path: self.dir.clone() },
        ])
    }

    /// Removes a file in the background.
    pub(crate) fn remove(&self, path: &Path) {
        self.env.disk.submit(
            Queue::Snapshot,
            vec![Op::Remove { path: path.to_path_buf() }],
            Box::new(|_| ()),
        );
    }

    /// All snapshots, oldest first.
    pub(crate) fn all(&self) -> io::Result<Vec<(SnapshotMeta, SnapshotFile)>> {
        let names = self.env.disk.list(&self.dir)?.into_iter().filter(|n| n.ends_with(".snap"));
        let open = |name: String| {
            let path: Arc<Path> = self.dir.join(name).into();
            let bytes = self.env.disk.len(&path)?.ok_or(io::ErrorKind::NotFound)?;
            let file = SnapshotFile { path, bytes };
            Ok((self.reader(&file)?.meta, file))
        };
        names.map(open).collect()
    }

    /// Removes the snapshots that cover `index`. Blocks; never call it while a node runs.
    pub(crate) fn remove_from(&self, index: u64) -> io::Result<()> {
        let covers = |meta: &SnapshotMeta| meta.last_log_id.as_ref().is_some_and(|id| id.index >= index);
        let newer = self.all()?.into_iter().filter(|(meta, _)| covers(meta));
        let mut ops: Vec<Op> = newer.map(|(_, file)| Op::Remove { path: file.path.to_path_buf() }).collect();
        ops.push(Op::SyncDir { path: self.dir.clone() });
        self.env.disk.run(ops)
    }

    /// The newest snapshot, for startup. Fails if there is a gap between it and the log.
    pub(crate) fn newest_with_log(&self, shard: ShardId) -> io::Result<Option<(SnapshotMeta, SnapshotFile)>> {
        let newest = self.newest()?;
        let covered = newest.as_ref().and_then(|(meta, _)| meta.last_log_id).map(|id| id.index);
        match self.log.state(shard).purged {
            Some((purged, _)) if covered.is_none_or(|covered| covered < purged) => {
                let what = covered.map_or_else(
                    || "there is none".to_owned(),
                    |covered| format!("the newest ends with entry {covered}"),
                );
                let text = format!(
                    "a snapshot is missing in {}: the log starts after entry {purged}, and {what}. If this \
                     data directory was copied or restored, copy the missing files from the original. \
                     {REPLACE_NODE_ADVICE}",
                    self.dir.display()
                );
                Err(io::Error::new(io::ErrorKind::InvalidData, text))
            }
            _ => Ok(newest.inspect(|(meta, file)| self.expect(meta, file))),
        }
    }

    /// Removes all but the newest two snapshots. The older of them may still be in transfer to a follower.
    /// Otherwise, a disk without room keeps only the newest.
    pub(crate) fn remove_old(&self) {
        let has_room = !self.disk_space.verdict().drops_older_snapshot;
        self.keep_newest(if has_room || self.delays_compaction() { 2 } else { 1 });
    }

    /// Removes all but the newest `count` snapshots, except pinned ones and the base of the backlog.
    pub(crate) fn keep_newest(&self, count: usize) {
        let Ok(mut names) = self.env.disk.list(&self.dir) else { return };
        names.retain(|n| n.ends_with(".snap"));
        names.truncate(names.len().saturating_sub(count));
        let base = self.backlog_base();
        names.retain(|name| base.is_none() || Self::last_entry_of(name).map(|(index, _)| index) != base);
        // A newer file is not known to be durable, so the log may not depend on it.
        let durable = self.expected_file().map(|(file, _)| file.path);
        let is_disk_full = self.disk_space.verdict().pressure == DiskPressure::Severe
            && !is_injected(Bug::HungBackupFillsDisk);
        let is_needed =
            |path: &Path| self.pins.protects(path, is_disk_full) || durable.as_deref() == Some(path);
        let old = names.iter().map(|name| self.dir.join(name)).filter(|path| !is_needed(path));
        let mut ops = Vec::from_iter(old.map(|path| Op::Remove { path }));
        if ops.is_empty() {
            return;
        }
        // A file system may free the space only once the removal is durable.
        if self.disk_space.verdict().drops_older_snapshot {
            ops.push(Op::SyncDir { path: self.dir.clone() });
        }
        self.env.disk.submit(Queue::Snapshot, ops, Box::new(|_| ()));
    }

    /// Sets the last index that the standby region has, or `None` if there is no such region.
    pub(crate) fn retain_base_for(&self, index: Option<u64>) {
        self.standby_index.store(index.unwrap_or(u64::MAX), Ordering::Relaxed);
    }

    /// The last index that log compaction may purge for the sake of the standby region; the maximum without
    /// one.
    pub(crate) fn backlog_floor(&self) -> u64 {
        match self.standby_index.load(Ordering::Relaxed) {
            u64::MAX => u64::MAX,
            standby => self.backlog_base().filter(|base| *base <= standby).unwrap_or(0),
        }
    }

    /// The index of the snapshot to which a takeover would rewind this node: the newest that the standby
    /// region has reached, or else the oldest that the log continues.
    fn backlog_base(&self) -> Option<u64> {
        let standby = Some(self.standby_index.load(Ordering::Relaxed)).filter(|index| *index != u64::MAX)?;
        let (names, purged) = (self.env.disk.list(&self.dir).ok()?, self.log.state(ShardId(0)).purged);
        let usable = names.iter().filter_map(|name| Some(Self::last_entry_of(name)?.0));
        let usable = usable.filter(|index| purged.is_none_or(|(purged, _)| *index >= purged));
        usable.clone().rfind(|index| *index <= standby).or(usable.min())
    }

    /// Protects a snapshot from deletion.
    pub(crate) fn pin(&self, file: &SnapshotFile) -> Pin {
        self.pins.pin(&file.path)
    }

    /// Registers a transfer until the result is dropped.
    pub(crate) fn send(&self) -> Sending {
        self.sending.fetch_add(1, Ordering::Relaxed);
        Sending(self.sending.clone())
    }

    /// Whether a transfer is in progress.
    pub(crate) fn is_sending(&self) -> bool {
        self.sending.load(Ordering::Relaxed) > 0
    }

    /// Whether compaction waits for a transfer, so that the follower can continue with the log. A nearly full
    /// disk does not wait, because a transfer lasts as long as the follower has no room for it.
    pub(crate) fn delays_compaction(&self) -> bool {
        self.is_sending() && self.disk_space.verdict().pressure < DiskPressure::Severe
    }

    /// Gives a received snapshot its final name, under which the next startup finds it.
    pub(crate) async fn publish(&self, meta: &SnapshotMeta, file: SnapshotFile) -> io::Result<SnapshotFile> {
        let path = self.path_of(meta);
        self.received_index.store(meta.last_log_id.as_ref().map_or(0, |id| id.index), Ordering::Relaxed);
        sync_log(&self.log).await?;
        let (tx, rx) = oneshot::channel();
        let ops = vec![
            Op::Create { path: self.dir.join(COPIED_FILE), len: 0 },
            Op::Close { path: self.dir.join(COPIED_FILE).into() },
            Op::Rename { from: file.path.to_path_buf(), to: path.to_path_buf() },
            Op::SyncDir { path: self.dir.clone() },
        ];
        self.env.disk.submit(
            Queue::Snapshot,
            ops,
            Box::new(|r| {
                let _ = tx.send(r);
            }),
        );
        rx.await.map_err(|_| io::Error::other("the disk was closed"))??;
        let file = SnapshotFile { path, bytes: file.bytes };
        self.expect(meta, &file);
        Ok(file)
    }

    /// File names sort by index, which never decreases.
    fn path_of(&self, meta: &SnapshotMeta) -> Arc<Path> {
        let (term, index) = meta.last_log_id.as_ref().map_or((0, 0), |id| (term_of(id), id.index));
        self.dir.join(format!("{index:016x}-{term:016x}.snap")).into()
    }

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

    /// Opens a snapshot for reading. Checksums are verified as it is read.
    pub(crate) fn reader(&self, file: &SnapshotFile) -> io::Result<Reader> {
        Reader::open(&self.env, file, REPLACE_NODE_ADVICE)
    }

    /// Reads raw bytes of a file, for a transfer.
    pub(crate) fn read_raw(&self, file: &SnapshotFile, offset: u64) -> io::Result<Bytes> {
        self.pins.note_read(&file.path);
        self.env.disk.read(&file.path, offset, READ_BYTES)
    }
}

/// Builds the metadata-only snapshot file for a witness or a non-hosting node.
pub(crate) fn metadata_only(meta: &SnapshotMeta) -> Bytes {
    let entry = meta.last_log_id.as_ref().map_or((0, 0), |id| (id.index, term_of(id)));
    file_of(meta, &ShardMetadata::default().into_snapshot(entry, WITNESS_LEVEL))
}

/// Builds the snapshot file of a state without keys.
pub(crate) fn file_of(meta: &SnapshotMeta, state: &[u8]) -> Bytes {
    let (mut file, meta) = (BytesMut::from(&MAGIC[..]), v5::encode(meta));
    for chunk in [&meta[..]].into_iter().chain(state.chunks(READ_BYTES)).chain([&[][..]]) {
        put_chunk(&mut file, chunk);
    }
    file.freeze()
}

fn put_chunk(out: &mut BytesMut, data: &[u8]) {
    out.put_u32_le(data.len() as u32);
    out.put_u32_le(crc32c::crc32c(data));
    out.put_slice(data);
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
        let Some(begun) = self.begun.filter(|_| groups != self.groups) else { return false };
        match self.done.load(Ordering::Relaxed) {
            0 => false,
            done => {
                let done = Instant::from_nanos(done);
                done.elapsed() < done - begun
            }
        }
    }
}

/// A snapshot being written.
pub(crate) struct Writer {
    env: Env,
    dir: PathBuf,
    log: Log,
    tmp: Arc<Path>,
    path: Arc<Path>,
    offset: u64,
    synced: u64,
    capacity: Arc<Semaphore>,
    pause: SyncPause,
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

    /// Appends a chunk of state, with its length and checksum.
    pub(crate) fn write_chunk(&mut self, data: &[u8]) {
        let mut framed = BytesMut::with_capacity(data.len() + 8);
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
        self.wait_for(vec![Op::Sync { path: self.tmp.clone() }]).await?;
        // A failed write does not cancel the operations queued after it. So rename the file only once all
        // writes are known to have succeeded.
        self.check()?;
        sync_log(&self.log).await?;
        self.wait_for(vec![
            Op::Close { path: self.tmp.clone() },
            Op::Rename { from: self.tmp.to_path_buf(), to: self.path.to_path_buf() },
            Op::SyncDir { path: self.dir.clone() },
        ])
        .await?;
        self.finished = true;
        Ok(SnapshotFile { path: self.path.clone(), bytes: self.offset })
    }

    /// Runs operations after all earlier ones, whose results are then known too.
    async fn wait_for(&self, ops: Vec<Op>) -> io::Result<()> {
        let (tx, rx) = oneshot::channel();
        let done = |result| {
            let _ = tx.send(result);
        };
        self.env.disk.submit(Queue::Snapshot, ops, Box::new(done));
        rx.await.map_err(|_| io::Error::other("the disk was closed"))?
    }

    /// Fails if an earlier write has failed.
    pub(crate) fn check(&self) -> io::Result<()> {
        match self.failed.lock().expect("not poisoned").clone() {
            Some(why) => Err(io::Error::other(why)),
            None => Ok(()),
        }
    }

    fn submit(&mut self, data: Bytes) {
        let len = data.len();
        if self.check().is_err() {
            return;
        }
        if !self.space.take(len as u64) {
            let why =
                format!("No space left on device for more than {} MB of the snapshot", self.offset >> 20);
            self.failed.lock().expect("not poisoned").get_or_insert(why);
            return;
        }
        let op = Op::Write { path: self.tmp.clone(), offset: self.offset, bufs: vec![data] };
        self.offset += len as u64;
        let mut ops = vec![op];
        if self.offset - self.synced >= SYNC_BYTES {
            self.synced = self.offset;
            ops.push(Op::Sync { path: self.tmp.clone() });
            self.pause = SyncPause {
                begun: Some(Instant::now()),
                groups: self.log.stats().groups,
                done: Arc::default(),
            };
            return self.run(ops, len, Some(self.pause.done.clone()));
        }
        self.run(ops, len, None);
    }

    /// Submits operations. The completion time is stored in `noted`, if given.
    fn run(&self, ops: Vec<Op>, bytes: usize, noted: Option<Arc<AtomicU64>>) {
        let take = bytes.min(self.capacity.available_permits()) as u32;
        if let Ok(permit) = self.capacity.try_acquire_many(take) {
            permit.forget();
        }
        let (room, failed) = (self.capacity.clone(), self.failed.clone());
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
            // See `keep_newest`.
            ops.extend(self.check().is_err().then(|| Op::SyncDir { path: self.dir.clone() }));
            self.env.disk.submit(Queue::Snapshot, ops, Box::new(|_| ()));
        }
    }
}

/// A snapshot file with its metadata.
pub(crate) type Snapshot = openraft::type_config::alias::SnapshotOf<TypeConfig, SnapshotFile>;
