//! Streams a backup out of a running node.

use std::io;
use std::rc::Rc;
use std::time::Duration;

use bytes::Bytes;
use quorate_env::timeout;
use quorate_keyspace::Keyspace;

use super::executor::{Executor, on_executor};
use crate::backup::bundle;
use crate::backup::position::OwnPosition;
use crate::snapshot::{Pin, READ_BYTES, SnapshotFile, SnapshotStore};
use crate::transport::messages::{Request, Response};

/// How long a node waits for the leader when it is asked about a position.
const POSITION_TIMEOUT: Duration = Duration::from_secs(2);

impl super::Replica {
    /// What this node knows of an index at which archived files end.
    pub async fn own_position(&self, index: u64) -> OwnPosition {
        // Only committed entries are archived. So if a node lacks one after it has caught up, that entry has
        // another history.
        let is_applied = || self.with_keyspace(Keyspace::index) >= index;
        if !is_applied() && timeout(POSITION_TIMEOUT, self.catch_up()).await.is_err() {
            return self.position_without_leader(index).await;
        }
        if !is_applied() {
            return OwnPosition::BeyondEnd;
        }

        let consensus = self.consensus();
        if !self.is_non_hosting() {
            let term = consensus.log.term_of(consensus.shard(), index);
            let digest = match consensus.digests.at(index) {
                None if term.is_none() => consensus.digest_from_other_member(index).await,
                digest => digest,
            };
            return OwnPosition::Applied { term, digest };
        }

        let leader = self.shared.inner.borrow().target.leader;
        let response = match leader {
            Some(leader) => consensus.call(leader, Request::DigestAt(index), POSITION_TIMEOUT).await.ok(),
            None => None,
        };
        match response {
            // The leader may have started from a later snapshot.
            Some(Response::Digest(None)) => {
                OwnPosition::Applied { term: None, digest: consensus.digest_from_other_member(index).await }
            }
            Some(Response::Digest(digest)) => OwnPosition::Applied { term: None, digest },
            _ => self.position_without_leader(index).await,
        }
    }

    /// An archived entry is committed, so any replica that has applied it can answer for the leader.
    async fn position_without_leader(&self, index: u64) -> OwnPosition {
        match self.consensus().digest_from_other_member(index).await {
            None => OwnPosition::Lagging,
            digest => OwnPosition::Applied { term: None, digest },
        }
    }
}

/// A base backup that a running node streams out.
pub struct Backup {
    /// The header of a bundle. Empty for one shard.
    head: Bytes,
    shards: Vec<ShardBackup>,
}

/// One shard's part of a backup.
struct ShardBackup {
    snapshot: PinnedSnapshot,
    /// The entries after the snapshot.
    tail: Bytes,
}

/// The next bytes of `bytes` from `offset`.
fn chunk_at(bytes: &Bytes, offset: u64) -> Bytes {
    let start = offset as usize;
    bytes.slice(start..bytes.len().min(start + READ_BYTES))
}

impl Backup {
    /// The backup of a cluster with one shard.
    #[must_use]
    pub fn of_one(snapshot: PinnedSnapshot) -> Self {
        Self { head: Bytes::new(), shards: vec![ShardBackup { snapshot, tail: Bytes::new() }] }
    }

    /// The backup of a cluster with several shards: a snapshot and the entries after it for each.
    ///
    /// A shard's horizon must be at least its commit index when the last snapshot started. Its entries must
    /// reach at least its commit index when the last horizon was committed.
    #[must_use]
    pub fn of_several(shards: Vec<(PinnedSnapshot, Vec<u8>)>, horizons: &[u64]) -> Self {
        let shards: Vec<_> =
            shards.into_iter().map(|(snapshot, tail)| ShardBackup { snapshot, tail: tail.into() }).collect();

        let mut rows = Vec::new();
        for (ShardBackup { snapshot, tail }, horizon) in shards.iter().zip(horizons) {
            rows.push(bundle::ShardHeader {
                horizon: *horizon,
                last: (snapshot.index(), snapshot.term()),
                snapshot_bytes: snapshot.bytes,
                tail_bytes: tail.len() as u64,
            });
        }
        Self { head: bundle::encode_header(&rows).into(), shards }
    }

    /// The last index in the snapshot of shard 0.
    #[must_use]
    pub fn index(&self) -> u64 {
        self.shards[0].snapshot.index()
    }

    /// The term of the snapshot's last entry.
    #[must_use]
    pub fn term(&self) -> u64 {
        self.shards[0].snapshot.term()
    }

    /// The total size.
    #[must_use]
    pub fn bytes(&self) -> u64 {
        let shards = self.shards.iter().map(|shard| shard.snapshot.bytes + shard.tail.len() as u64);
        self.head.len() as u64 + shards.sum::<u64>()
    }

    /// Reads the next bytes from `offset`. Returns no bytes at the end.
    pub async fn read(&self, offset: u64) -> io::Result<Bytes> {
        // The snapshots of later shards wait for their turn.
        for shard in &self.shards {
            if let Source::Local { pin, .. } = &shard.snapshot.source {
                pin.note_read();
            }
        }

        // The stream is the header, and then each shard's snapshot and tail.
        let Some(mut in_shard) = offset.checked_sub(self.head.len() as u64) else {
            return Ok(chunk_at(&self.head, offset));
        };
        for ShardBackup { snapshot, tail } in &self.shards {
            if in_shard < snapshot.bytes {
                return snapshot.read(in_shard).await;
            }
            let in_tail = in_shard - snapshot.bytes;
            if in_tail < tail.len() as u64 {
                return Ok(chunk_at(tail, in_tail));
            }
            in_shard = in_tail - tail.len() as u64;
        }
        Ok(Bytes::new())
    }
}

/// A snapshot that is being downloaded. It is not deleted while this value lives.
pub struct PinnedSnapshot {
    /// Index and term of its last entry.
    pub(crate) last: (u64, u64),
    pub(crate) bytes: u64,
    pub(crate) source: Source,
}

pub(crate) enum Source {
    Local {
        snapshots: SnapshotStore,
        file: SnapshotFile,
        executor: Rc<dyn Executor>,
        pin: Pin,
    },
    /// On the shard's leader, because this node does not host the shard. The snapshot is identified by its
    /// index.
    Remote(super::Replica, Rc<u64>),
}

impl PinnedSnapshot {
    /// The last index in the snapshot.
    #[must_use]
    pub fn index(&self) -> u64 {
        let (index, _) = self.last;
        index
    }

    /// The term of the snapshot's last entry.
    #[must_use]
    pub fn term(&self) -> u64 {
        let (_, term) = self.last;
        term
    }

    /// Returns a function that reads the next chunk of the state, or `None` at the end. Each call may read a
    /// megabyte from disk.
    ///
    /// # Errors
    /// If the snapshot is on another node, or cannot be read.
    pub fn into_chunks(self) -> io::Result<impl FnMut() -> io::Result<Option<Bytes>> + use<>> {
        let Source::Local { snapshots, file, pin, .. } = self.source else {
            return Err(io::ErrorKind::NotFound.into());
        };
        let mut reader = snapshots.reader(&file)?;
        Ok(move || {
            pin.note_read();
            reader.next_chunk()
        })
    }

    /// Reads the next bytes from `offset`.
    pub(crate) async fn read(&self, offset: u64) -> io::Result<Bytes> {
        match &self.source {
            Source::Local { snapshots, file, executor, .. } => {
                let (snapshots, file) = (snapshots.clone(), file.clone());
                on_executor(&**executor, move || snapshots.read_raw(&file, offset)).await
            }
            Source::Remote(shard, index) => shard.read_remote_snapshot(**index, offset).await,
        }
    }
}
