//! Backups: a snapshot that leaves a node ([`Backup`]), and a new cluster that begins with one ([`restore`]).
//!
//! A backup of one shard is the file of a snapshot, byte for byte. So it has the formats of snapshots, and every later version reads it.
//! That of several has such a file of each in it (`bundle`).
//!
//! # Why the new cluster is none of its nodes' old self
//!
//! The state remembers the last batch of each node, and the last start of each member. A new node 1 would find its first batches
//! applied before, and itself an older copy. So the node that begins with a backup has a number that the old cluster has not used.
//! Number, secret and membership of its cluster are new: old members and it refuse each other.

mod bundle;

use std::collections::{BTreeSet, VecDeque};
use std::io;
use std::path::Path;
use std::rc::Rc;

use bytes::Bytes;
use quorate_env::Env;
use quorate_keyspace::Keyspace;
use quorate_log::{Entry, Log, Options, ShardId};

pub use self::bundle::Check;
use crate::identity::Identity;
use crate::recover::{NewCluster, SEGMENT_BYTES, close_trusted, completed, go_on_alone, only_voter};
use crate::replica::load;
use crate::secret::Secret;
use crate::snapshot::{MAGIC, Pin, READ_BYTES, Reader, SnapshotFile, SnapshotStore};
use crate::stage::{Stage, on_stage};
use crate::starts::START_PREFIX;
use crate::types::{Membership, NodeId, SnapshotMeta, StoredMembership, log_id};

/// So many bytes of entries may stand behind the snapshots of a backup, together.
pub const TAIL_BYTES_MAX: usize = 256 << 20;
/// The shard that a cluster begins with.
const SHARD: ShardId = ShardId(0);
/// What a folder may hold that is to be filled: file systems make this themselves.
const LOST_AND_FOUND: &str = "lost+found";
/// What to do when a backup is damaged.
const ANOTHER_COPY: &str = "Take another copy of it, or an older backup";

/// A snapshot of a running node that somebody fetches. It stays on the node's disk meanwhile.
pub struct Pinned {
    /// Its last entry, and the term of that.
    pub(crate) last: (u64, u64),
    pub(crate) bytes: u64,
    pub(crate) source: Source,
}

pub(crate) enum Source {
    Here {
        snapshots: SnapshotStore,
        file: SnapshotFile,
        stage: Rc<dyn Stage>,
        _pin: Pin,
    },
    /// At the leader of a shard whose guest this node is, under the number of its entry.
    There(crate::Replica, Rc<u64>),
}

impl Pinned {
    /// The last entry that it holds.
    #[must_use]
    pub fn index(&self) -> u64 {
        self.last.0
    }

    /// The term of that.
    #[must_use]
    pub fn term(&self) -> u64 {
        self.last.1
    }

    /// The next bytes from `offset` on.
    pub(crate) async fn read(&self, offset: u64) -> io::Result<Bytes> {
        match &self.source {
            Source::Here { snapshots, file, stage, .. } => {
                let (snapshots, file) = (snapshots.clone(), file.clone());
                on_stage(&**stage, move || snapshots.read_raw(&file, offset)).await
            }
            Source::There(shard, index) => shard.read_there(**index, offset).await,
        }
    }
}

/// What a running node gives out.
pub struct Backup {
    head: Bytes,
    shards: Vec<(Pinned, Bytes)>,
}

impl Backup {
    /// Of the only shard.
    #[must_use]
    pub fn of_one(snapshot: Pinned) -> Self {
        Self { head: Bytes::new(), shards: vec![(snapshot, Bytes::new())] }
    }

    /// Of all shards. `horizons`: for each an entry that is not before any that was committed when the last of the snapshots began. Behind
    /// each snapshot are at least the entries that were committed when the last of the horizons was.
    #[must_use]
    pub fn of_several(shards: Vec<(Pinned, Vec<u8>)>, horizons: &[u64]) -> Self {
        let row = |((snapshot, tail), horizon): (&(Pinned, Vec<u8>), &u64)| bundle::Row {
            horizon: *horizon,
            last: (snapshot.index(), snapshot.term()),
            snapshot_bytes: snapshot.bytes,
            tail_bytes: tail.len() as u64,
        };
        let head = bundle::head(&shards.iter().zip(horizons).map(row).collect::<Vec<_>>()).into();
        Self { head, shards: shards.into_iter().map(|(snapshot, tail)| (snapshot, tail.into())).collect() }
    }

    /// The last entry in the snapshot of the first shard.
    #[must_use]
    pub fn index(&self) -> u64 {
        self.shards[0].0.index()
    }

    /// The term of that.
    #[must_use]
    pub fn term(&self) -> u64 {
        self.shards[0].0.term()
    }

    /// How long it is.
    #[must_use]
    pub fn bytes(&self) -> u64 {
        let shards = self.shards.iter().map(|(snapshot, tail)| snapshot.bytes + tail.len() as u64);
        self.head.len() as u64 + shards.sum::<u64>()
    }

    /// The next bytes from `offset` on; none at the end.
    pub async fn read(&self, offset: u64) -> io::Result<Bytes> {
        let some =
            |bytes: &Bytes, at: u64| Ok(bytes.slice(at as usize..bytes.len().min(at as usize + READ_BYTES)));
        let Some(mut at) = offset.checked_sub(self.head.len() as u64) else {
            return some(&self.head, offset);
        };
        for (snapshot, tail) in &self.shards {
            let Some(in_tail) = at.checked_sub(snapshot.bytes) else { return snapshot.read(at).await };
            let Some(behind) = in_tail.checked_sub(tail.len() as u64) else { return some(tail, in_tail) };
            at = behind;
        }
        Ok(Bytes::new())
    }
}

/// What a backup has of a shard.
pub(crate) struct Base {
    pub(crate) keyspace: Keyspace,
    /// No snapshot of another shard knows of entries behind this one.
    pub(crate) horizon: u64,
    /// Entries that follow.
    pub(crate) tail: VecDeque<Entry>,
}

/// Who has not given a backup, or has compressed it, is told so.
fn check_kind(path: &Path, begin: &[u8]) -> io::Result<()> {
    let kinds: [(&[u8], &str, &str); 3] = [
        (&[0x1f, 0x8b], "gzip", "gunzip -k"),
        (&[0x28, 0xb5, 0x2f, 0xfd], "zstd", "zstd -d"),
        (&[0xfd, b'7', b'z', b'X'], "xz", "xz -dk"),
    ];
    let file = path.display();
    let why = match kinds.iter().find(|(magic, ..)| begin.starts_with(magic)) {
        Some((_, kind, tool)) => format!("{file} is compressed with {kind}. Unpack it first: {tool} {file}"),
        None if !begin.starts_with(&MAGIC[..MAGIC.len() - 1]) => format!("{file} is no backup of Quorate"),
        None => return Ok(()),
    };
    Err(io::Error::new(io::ErrorKind::InvalidInput, why))
}

/// What a backup has of each shard. Blocks.
///
/// # Errors
/// If it is damaged, or of a newer version.
pub(crate) fn bases(env: &Env, path: &Path) -> io::Result<Vec<Base>> {
    let bytes = env.disk.len(path)?.ok_or(io::ErrorKind::NotFound)?;
    let (file, begin) = (SnapshotFile { path: path.into(), bytes }, env.disk.read(path, 0, MAGIC.len())?);
    if bundle::begins(&begin) {
        return bundle::read(env, &file);
    }
    check_kind(path, &begin)?;
    Ok(vec![Base {
        keyspace: load(Reader::open(env, &file, ANOTHER_COPY)?)?,
        horizon: 0,
        tail: VecDeque::new(),
    }])
}

/// Whether a backup can be restored to a folder.
///
/// # Errors
/// If something is there.
pub fn check_empty(env: &Env, dir: &Path) -> io::Result<()> {
    if env.disk.list(dir)?.iter().all(|name| name == LOST_AND_FOUND) {
        return Ok(());
    }
    Err(io::Error::new(
        io::ErrorKind::AlreadyExists,
        format!(
            "{} is not empty. A backup is restored to an empty folder, beside what there is: nothing was changed",
            dir.display()
        ),
    ))
}

/// The lowest number that no node has had which the state knows.
fn unused_number(state: &Keyspace) -> NodeId {
    let names = state.directory().keys().filter_map(|name| name.strip_prefix(START_PREFIX)?.parse().ok());
    let used: BTreeSet<NodeId> = state.nodes().chain(names).collect();
    (1..).find(|id| !used.contains(id)).expect("they never end")
}

/// Makes an empty folder that of the only member of a new cluster, which begins with `state`. The identity comes last: no node
/// starts on what is not finished.
///
/// # Errors
/// If the folder is not empty, or the disk fails.
pub async fn restore(env: &Env, mut state: Keyspace, dir: &Path) -> io::Result<NewCluster> {
    check_empty(env, dir)?;
    // Two clusters with one place for backups: only the old one was meant (R99).
    state.forget_setting("config.backup-to");
    // Nor is its time without the old cluster an outage.
    state.forget_settings("outage");
    env.disk.create_dir(dir)?;
    env.disk.lock(dir)?;
    let options = Options { segment_bytes: SEGMENT_BYTES, ..Options::default() };
    let (log, _) = Log::open(env.disk.clone(), &dir.join("log"), options).map_err(io::Error::other)?;
    let snapshots = SnapshotStore::open(env, dir.join("snapshots"), log.clone())?;
    let (id, incarnation) = (unused_number(&state), env.random.next_u64() | 1);
    // It names no old member, so that nobody looks for one.
    let alone = only_voter(id, &Membership::default(), incarnation)?;
    let last = (state.term(), state.index());
    let last_log_id = Some(log_id(last.0, last.1));
    let last_membership = StoredMembership::new(last_log_id, alone.clone());
    let mut writer = snapshots.create(&SnapshotMeta { last_log_id, last_membership });
    state.snapshot_begin();
    let mut is_done = false;
    while !is_done {
        let mut piece = Vec::new();
        is_done = state.snapshot_slice(&mut piece, READ_BYTES);
        writer.wait_for_room().await?;
        if !piece.is_empty() {
            writer.piece(&piece);
        }
    }
    writer.finish_pieces().await?;
    completed(|done| log.reset(SHARD, (last.1, last.0), done)).await?;
    let last = go_on_alone(&log, SHARD, (id, incarnation), &alone, last).await?;
    close_trusted(&log).await?;
    let cluster = env.random.next_u64() | 1;
    Identity::found(env, dir, (id, incarnation), cluster, &Secret::generate(&*env.random))?;
    Ok(NewCluster { cluster, node_id: id, last, cut: None })
}
