//! Snapshot files: the complete state at one index, in checksummed pieces (R9).
//!
//! A file is a header (magic, what it covers), pieces, and an end mark; each with its length and CRC-32C. It is
//! written under a temporary name and renamed when it is durable, so a snapshot either is there or is not. The log is made
//! durable first, also where `appendfsync` leaves that to the next second: entries that were cut, and came back with a loss of
//! power, would contradict the snapshot.

mod read;

use std::collections::BTreeMap;
use std::io;
use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Mutex};

use bytes::{BufMut, Bytes, BytesMut};
use quorate_env::{Env, Instant, Op, Part, Queue};
use quorate_keyspace::Outline;
use quorate_log::{Log, ShardId};
use quorate_planted::{Bug, is_planted};
use tokio::sync::{Semaphore, oneshot};

use crate::storage::durable;
use crate::types::{SnapshotMeta, WITNESS_LEVEL, term_of};
use crate::wire5;

pub(crate) use read::{Reader, Verifier};

/// What a snapshot file begins with. The last byte is the format, and frozen: 9da9938 takes any other for damage. What is new
/// goes into the pieces, whose first one has a format and a level of its own.
pub(crate) const MAGIC: &[u8; 8] = b"QUORSNP\x01";
/// How much may be on its way to the disk.
const IN_FLIGHT_BYTES_MAX: usize = 8 << 20;
/// So much is written between two syncs: the disk is never left with much to write at once, behind which the fsync of the log
/// would wait. While the log is written, too, the disk is its own for as long as each of these syncs took.
const SYNC_BYTES: u64 = 2 << 20;
/// The largest piece; larger ones are damage.
const PIECE_BYTES_MAX: usize = 64 << 20;
/// How much of a file is read at once.
pub(crate) const READ_BYTES: usize = 1 << 20;

/// What to do when the snapshot of a node is damaged.
const GONE_FROM_LOG: &str = "The log no longer holds what it covers: remove this node from the cluster (QUORATE NODE REMOVE), \
                             empty its folder and join again";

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
    sending: Arc<AtomicU64>,
    pinned: Pinned,
}

/// Files that stay though there are newer ones, and how many ask for that.
type Pinned = Arc<Mutex<BTreeMap<Arc<Path>, usize>>>;

/// While it lives, a snapshot stays. The next one that is written clears up behind it.
pub(crate) struct Pin(Pinned, Arc<Path>);

impl Drop for Pin {
    fn drop(&mut self) {
        let mut pinned = self.0.lock().expect("not poisoned");
        if let Some(count) = pinned.get_mut(&self.1) {
            *count -= 1;
        }
        pinned.retain(|_, count| *count > 0);
    }
}

/// While it lives, a snapshot is on its way to a follower.
pub(crate) struct Sending(Arc<AtomicU64>);

impl Drop for Sending {
    fn drop(&mut self) {
        self.0.fetch_sub(1, Ordering::Relaxed);
    }
}

/// Before a snapshot gets its name.
async fn sync_log(log: &Log) -> io::Result<()> {
    if is_planted(Bug::SnapshotBeforeLog) {
        return Ok(());
    }
    durable(|done| log.sync(done)).await
}

impl SnapshotStore {
    /// Opens the folder and removes what was never finished. What stays is made durable: the last process may have died behind a
    /// rename, and the log will be given up for that snapshot. Blocks; start of a node only.
    pub(crate) fn open(env: &Env, dir: PathBuf, log: Log) -> io::Result<Self> {
        env.disk.create_dir(&dir)?;
        let (unfinished, named): (Vec<_>, Vec<_>) =
            env.disk.list(&dir)?.into_iter().partition(|n| n.ends_with(".tmp"));
        env.disk.run(unfinished.iter().map(|n| Op::Remove { path: dir.join(n) }).collect())?;
        if !named.is_empty() && !is_planted(Bug::FoundSnapshotNotSynced) {
            env.disk.run(vec![Op::SyncDir { path: dir.clone() }])?;
        }
        Ok(Self {
            env: env.clone(),
            dir,
            log,
            unique: Arc::default(),
            sending: Arc::default(),
            pinned: Pinned::default(),
        })
    }

    /// The newest snapshot. A damaged one is an error: what it covers is no longer in the log.
    pub(crate) fn newest(&self) -> io::Result<Option<(SnapshotMeta, SnapshotFile)>> {
        let mut names = self.env.disk.list(&self.dir)?;
        names.retain(|n| n.ends_with(".snap"));
        let Some(name) = names.pop() else { return Ok(None) };
        let path: Arc<Path> = self.dir.join(name).into();
        let bytes = self.env.disk.len(&path)?.ok_or(io::ErrorKind::NotFound)?;
        let file = SnapshotFile { path, bytes };
        let meta = self.reader(&file)?.meta;
        Ok(Some((meta, file)))
    }

    /// All of them, oldest first.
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

    /// Removes those that cover entry `index`. Blocks; never while a node runs.
    pub(crate) fn remove_from(&self, index: u64) -> io::Result<()> {
        let covers = |meta: &SnapshotMeta| meta.last_log_id.as_ref().is_some_and(|id| id.index >= index);
        let newer = self.all()?.into_iter().filter(|(meta, _)| covers(meta));
        let mut ops: Vec<Op> = newer.map(|(_, file)| Op::Remove { path: file.path.to_path_buf() }).collect();
        ops.push(Op::SyncDir { path: self.dir.clone() });
        self.env.disk.run(ops)
    }

    /// The newest snapshot, for a start: with the log it must hold everything.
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
                    "a snapshot is missing in {}: the log begins behind entry {purged}, and {what}. If this folder was \
                     copied or restored, bring the missing files from where it came from. Otherwise remove this node from \
                     the cluster (QUORATE NODE REMOVE), empty its folder and join again",
                    self.dir.display()
                );
                Err(io::Error::new(io::ErrorKind::InvalidData, text))
            }
            _ => Ok(newest),
        }
    }

    /// Removes all but the newest two: the one before may still be on its way to a follower.
    pub(crate) fn remove_old(&self) {
        self.keep_newest(2);
    }

    /// Removes all but so many.
    pub(crate) fn keep_newest(&self, count: usize) {
        let Ok(mut names) = self.env.disk.list(&self.dir) else { return };
        names.retain(|n| n.ends_with(".snap"));
        names.truncate(names.len().saturating_sub(count));
        let pinned = self.pinned.lock().expect("not poisoned");
        let old = names.iter().map(|name| self.dir.join(name)).filter(|path| !pinned.contains_key(&**path));
        let ops = old.map(|path| Op::Remove { path }).collect();
        self.env.disk.submit(Queue::Snapshot, ops, Box::new(|_| ()));
    }

    /// Keeps a snapshot on the disk.
    pub(crate) fn pin(&self, file: &SnapshotFile) -> Pin {
        *self.pinned.lock().expect("not poisoned").entry(file.path.clone()).or_default() += 1;
        Pin(self.pinned.clone(), file.path.clone())
    }

    /// Marks a transfer.
    pub(crate) fn send(&self) -> Sending {
        self.sending.fetch_add(1, Ordering::Relaxed);
        Sending(self.sending.clone())
    }

    /// Whether a transfer is under way.
    pub(crate) fn is_sending(&self) -> bool {
        self.sending.load(Ordering::Relaxed) > 0
    }

    /// Gives a received snapshot the name under which the next start finds it.
    pub(crate) async fn publish(&self, meta: &SnapshotMeta, file: SnapshotFile) -> io::Result<SnapshotFile> {
        let path = self.path_of(meta);
        sync_log(&self.log).await?;
        let (tx, rx) = oneshot::channel();
        let ops = vec![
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
        Ok(SnapshotFile { path, bytes: file.bytes })
    }

    /// The name sorts by index, which never goes back.
    fn path_of(&self, meta: &SnapshotMeta) -> Arc<Path> {
        let (term, index) = meta.last_log_id.as_ref().map_or((0, 0), |id| (term_of(id), id.index));
        self.dir.join(format!("{index:016x}-{term:016x}.snap")).into()
    }

    /// Begins a snapshot of this replica's own state.
    pub(crate) fn create(&self, meta: &SnapshotMeta) -> Writer {
        let mut head = BytesMut::new();
        head.put_slice(MAGIC);
        put_piece(&mut head, &wire5::encode(meta));
        let mut writer = self.writer(meta, self.path_of(meta));
        writer.submit(head.freeze());
        writer
    }

    /// Begins a snapshot that a leader sends: the bytes are a whole file already. They are checked as they come,
    /// and the file gets its name only with [`Self::publish`].
    pub(crate) fn receive(&self, meta: &SnapshotMeta) -> (Writer, Verifier) {
        let n = self.unique.fetch_add(1, Ordering::Relaxed);
        // A name that the next start removes.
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
            room: Arc::new(Semaphore::new(IN_FLIGHT_BYTES_MAX)),
            rest: Rest::default(),
            failed: Arc::default(),
            finished: false,
        };
        writer.run(vec![Op::Create { path: tmp.to_path_buf(), len: 0 }], 0, None);
        writer
    }

    /// Reads a snapshot and checks it on the way.
    pub(crate) fn reader(&self, file: &SnapshotFile) -> io::Result<Reader> {
        Reader::open(&self.env, file, GONE_FROM_LOG)
    }

    /// A part of a file as it is, for sending it.
    pub(crate) fn read_raw(&self, file: &SnapshotFile, offset: u64) -> io::Result<Bytes> {
        self.env.disk.read(&file.path, offset, READ_BYTES)
    }
}

/// The file that a witness gets in place of a snapshot.
pub(crate) fn hollow(meta: &SnapshotMeta) -> Bytes {
    let entry = meta.last_log_id.as_ref().map_or((0, 0), |id| (id.index, term_of(id)));
    let mut file = BytesMut::from(&MAGIC[..]);
    for piece in [&wire5::encode(meta)[..], &Outline::default().into_snapshot(entry, WITNESS_LEVEL), &[]] {
        put_piece(&mut file, piece);
    }
    file.freeze()
}

fn put_piece(out: &mut BytesMut, data: &[u8]) {
    out.put_u32_le(data.len() as u32);
    out.put_u32_le(crc32c::crc32c(data));
    out.put_slice(data);
}

/// The last sync, after which the disk is left to the log for a while.
#[derive(Default)]
struct Rest {
    begun: Option<Instant>,
    /// Groups of the log that were written by then.
    groups: u64,
    /// When it was done; 0: it is not.
    done: Arc<AtomicU64>,
}

impl Rest {
    /// `groups`: what is written of the log by now.
    fn lasts(&self, groups: u64) -> bool {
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
    room: Arc<Semaphore>,
    rest: Rest,
    failed: Arc<std::sync::Mutex<Option<String>>>,
    finished: bool,
}

impl Writer {
    /// Whether another piece may be written without waiting.
    pub(crate) fn has_room(&self) -> bool {
        self.room.available_permits() > IN_FLIGHT_BYTES_MAX / 2 && !self.rest.lasts(self.log.stats().groups)
    }

    /// Adds a piece of the state, framed.
    pub(crate) fn piece(&mut self, data: &[u8]) {
        let mut framed = BytesMut::with_capacity(data.len() + 8);
        put_piece(&mut framed, data);
        self.submit(framed.freeze());
    }

    /// Adds bytes as they are, when there is room.
    pub(crate) async fn write(&mut self, data: Bytes) -> io::Result<()> {
        self.wait_for_room().await?;
        self.submit(data);
        Ok(())
    }

    /// Waits until another piece may be written.
    pub(crate) async fn wait_for_room(&self) -> io::Result<()> {
        while !self.has_room() {
            quorate_env::sleep(std::time::Duration::from_millis(1)).await;
        }
        self.check()
    }

    /// Ends a snapshot that was made of pieces, then as [`Self::finish`].
    pub(crate) async fn finish_pieces(mut self) -> io::Result<SnapshotFile> {
        self.piece(&[]);
        self.finish().await
    }

    /// Makes the file durable and gives it its name.
    pub(crate) async fn finish(mut self) -> io::Result<SnapshotFile> {
        self.wait_for(vec![Op::Sync { path: self.tmp.clone() }]).await?;
        // A write that has failed does not keep what is behind it from being carried out: the file gets its name only
        // when it is known that all are done.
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

    /// Carries out operations behind all earlier ones, whose outcomes are known then, too.
    async fn wait_for(&self, ops: Vec<Op>) -> io::Result<()> {
        let (tx, rx) = oneshot::channel();
        let done = |result| {
            let _ = tx.send(result);
        };
        self.env.disk.submit(Queue::Snapshot, ops, Box::new(done));
        rx.await.map_err(|_| io::Error::other("the disk was closed"))?
    }

    fn check(&self) -> io::Result<()> {
        match self.failed.lock().expect("not poisoned").clone() {
            Some(why) => Err(io::Error::other(why)),
            None => Ok(()),
        }
    }

    fn submit(&mut self, data: Bytes) {
        let len = data.len();
        let op = Op::Write { path: self.tmp.clone(), offset: self.offset, bufs: vec![data] };
        self.offset += len as u64;
        let mut ops = vec![op];
        if self.offset - self.synced >= SYNC_BYTES {
            self.synced = self.offset;
            ops.push(Op::Sync { path: self.tmp.clone() });
            self.rest =
                Rest { begun: Some(Instant::now()), groups: self.log.stats().groups, done: Arc::default() };
            return self.run(ops, len, Some(self.rest.done.clone()));
        }
        self.run(ops, len, None);
    }

    /// `noted`: where the time is left when it is done.
    fn run(&self, ops: Vec<Op>, bytes: usize, noted: Option<Arc<AtomicU64>>) {
        let take = bytes.min(self.room.available_permits()) as u32;
        if let Ok(permit) = self.room.try_acquire_many(take) {
            permit.forget();
        }
        let (room, failed) = (self.room.clone(), self.failed.clone());
        let mut charge = self.env.memory.charge(Part::Snapshots);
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
            let ops = vec![Op::Close { path: self.tmp.clone() }, Op::Remove { path: self.tmp.to_path_buf() }];
            self.env.disk.submit(Queue::Snapshot, ops, Box::new(|_| ()));
        }
    }
}
