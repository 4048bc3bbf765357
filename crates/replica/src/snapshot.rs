//! Snapshot files: the complete state at one log index, in checksummed chunks (R9).
//!
//! A file consists of the magic, a chunk of metadata, the data chunks and an empty chunk as the end mark.
//! Each chunk has a length and a CRC-32C. The file is written under a temporary name and renamed once it is
//! durable, so it appears atomically. The log is fsynced first, even under `everysec`. Otherwise a power
//! failure could bring back truncated entries that contradict the snapshot.
//!
//! This file manages the snapshots of a replica. `write` writes one, `read` reads and verifies one, `load`
//! builds a keyspace from one, and `transfer` receives one. `expected` remembers which one must exist, `pins`
//! which ones are being read, and `divergence_mark` that all of them are wrong.

pub(crate) mod divergence_mark;
mod expected;
pub(crate) mod load;
mod pins;
mod read;
mod transfer;
mod write;

use std::io;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

use bytes::{BufMut, Bytes, BytesMut};
use quorate_env::{Env, Op, Queue};
use quorate_inject::inject;
use quorate_keyspace::ShardMetadata;
use quorate_log::{Log, ShardId};
use tokio::sync::oneshot;

use crate::advice::REPLACE_NODE_ADVICE;
use crate::codec::v5;
use crate::disk_space::{DiskPressure, LocalDiskSpace};
use crate::durable::durable;
use crate::types::{SnapshotMeta, TypeConfig, WITNESS_LEVEL, term_of};

pub(crate) use pins::Pin;
pub(crate) use read::{Reader, Verifier};
pub(crate) use write::Writer;

/// The first bytes of a snapshot file. The last byte is the format version. It is frozen, because release
/// 9da9938 treats any other value as damage. Changes go into the data chunks, the first of which has its own
/// format and cluster version.
pub(crate) const MAGIC: &[u8; 8] = b"QUORSNP\x01";
/// The length and the checksum that precede a chunk.
const CHUNK_HEADER_BYTES: usize = 8;
/// The largest chunk that is written. Releases up to a73f3298 wrote a larger one for a key of that size.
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
    /// Numbers the temporary files and the transfers.
    unique: Arc<AtomicU64>,
    /// The index of the last snapshot that this process has received.
    received_index: Arc<AtomicU64>,
    /// How many transfers to followers are in progress.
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
    inject!(SnapshotBeforeLog => return Ok(()));
    durable(|done| log.sync(done)).await
}

/// Runs operations after all earlier ones of the snapshot queue, whose results are then known too.
async fn run_in_order(env: &Env, ops: Vec<Op>) -> io::Result<()> {
    let (tx, rx) = oneshot::channel();
    env.disk.submit(Queue::Snapshot, ops, Box::new(|result| _ = tx.send(result)));
    rx.await.map_err(|_| io::Error::other("the disk was closed"))?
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

        let mut needs_sync = !named.is_empty();
        inject!(FoundSnapshotNotSynced => needs_sync = false);
        if needs_sync {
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
        self.file_named(name).map(Some)
    }

    fn file_named(&self, name: &str) -> io::Result<SnapshotFile> {
        let path: Arc<Path> = self.dir.join(name).into();
        let bytes = self.env.disk.len(&path)?.ok_or(io::ErrorKind::NotFound)?;
        Ok(SnapshotFile { path, bytes })
    }

    /// The last index of the newest snapshot according to its name, or 0.
    pub(crate) fn newest_index(&self) -> io::Result<u64> {
        let names = self.env.disk.list(&self.dir)?;
        Ok(names.iter().rev().find_map(|name| Self::last_entry_of(name)).map_or(0, |(index, _)| index))
    }

    /// The index and term of the last entry in the snapshot with this file name.
    pub(crate) fn last_entry_of(name: &str) -> Option<(u64, u64)> {
        let (index, term) = name.strip_suffix(".snap")?.split_once('-')?;
        u64::from_str_radix(index, 16).ok().zip(u64::from_str_radix(term, 16).ok())
    }

    /// Whether the state comes from another replica, and would share a divergence of that one.
    pub(crate) fn is_unconfirmed_copy(&self) -> bool {
        // After an error the file may exist.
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
        let path = self.dir.join(DIVERGED_FILE);
        quorate_env::replace::replace_file(
            &*self.env.disk,
            &path,
            &path.with_extension("new"),
            &mark.text().into(),
        )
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
            let file = self.file_named(&name)?;
            Ok((self.reader(&file)?.meta, file))
        };
        names.map(open).collect()
    }

    /// Removes the snapshots that cover `index`. Blocks; never call it while a node runs.
    pub(crate) fn remove_from(&self, index: u64) -> io::Result<()> {
        // The names decide, because an older snapshot may be unreadable.
        let covers = |name: &String| Self::last_entry_of(name).is_some_and(|(last, _term)| last >= index);
        let newer = self.env.disk.list(&self.dir)?.into_iter().filter(covers);
        let mut ops: Vec<Op> = newer.map(|name| Op::Remove { path: self.dir.join(name) }).collect();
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

        // A takeover would rewind this node to that snapshot.
        let Ok(base) = self.backlog_base() else { return };
        if base.is_some() {
            names.retain(|name| Self::last_entry_of(name).map(|(index, _)| index) != base);
        }

        // A newer file is not known to be durable, so the log may not depend on it.
        let durable = self.expected_file().map(|(file, _)| file.path);
        let mut is_disk_full = self.disk_space.verdict().pressure == DiskPressure::Severe;
        inject!(HungBackupFillsDisk => is_disk_full = false);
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
            standby => self.backlog_base().ok().flatten().filter(|base| *base <= standby).unwrap_or(0),
        }
    }

    /// The index of the snapshot to which a takeover would rewind this node: the newest that the standby
    /// region has reached, or else the oldest that the log continues.
    fn backlog_base(&self) -> io::Result<Option<u64>> {
        let standby = self.standby_index.load(Ordering::Relaxed);
        if standby == u64::MAX {
            return Ok(None);
        }

        let names = self.env.disk.list(&self.dir)?;
        let purged = self.log.state(ShardId(0)).purged;
        let usable = names.iter().filter_map(|name| Self::last_entry_of(name)).map(|(index, _)| index);
        let usable = usable.filter(|index| purged.is_none_or(|(purged, _)| *index >= purged));
        Ok(usable.clone().rfind(|index| *index <= standby).or(usable.min()))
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

        // The mark precedes the rename, so that no received snapshot is taken for a confirmed one (R205).
        let ops = vec![
            Op::Create { path: self.dir.join(COPIED_FILE), len: 0 },
            Op::Close { path: self.dir.join(COPIED_FILE).into() },
            Op::Rename { from: file.path.to_path_buf(), to: path.to_path_buf() },
            Op::SyncDir { path: self.dir.clone() },
        ];
        run_in_order(&self.env, ops).await?;

        let file = SnapshotFile { path, bytes: file.bytes };
        self.expect(meta, &file);
        Ok(file)
    }

    /// File names sort by index, which never decreases.
    fn path_of(&self, meta: &SnapshotMeta) -> Arc<Path> {
        let (term, index) = meta.last_log_id.as_ref().map_or((0, 0), |id| (term_of(id), id.index));
        self.dir.join(format!("{index:016x}-{term:016x}.snap")).into()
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
    let mut file = BytesMut::from(&MAGIC[..]);
    put_chunk(&mut file, &v5::encode(meta));
    for chunk in state.chunks(READ_BYTES) {
        put_chunk(&mut file, chunk);
    }
    // The end mark.
    put_chunk(&mut file, &[]);
    file.freeze()
}

/// Appends a chunk with its length and checksum.
fn put_chunk(out: &mut BytesMut, data: &[u8]) {
    out.put_u32_le(data.len() as u32);
    out.put_u32_le(crc32c::crc32c(data));
    out.put_slice(data);
}

/// A snapshot file with its metadata.
pub(crate) type Snapshot = openraft::type_config::alias::SnapshotOf<TypeConfig, SnapshotFile>;
