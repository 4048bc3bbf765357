//! The logs and snapshots in the data directory of a stopped node.

use std::io;
use std::path::{Path, PathBuf};

use quorate_env::Env;
use quorate_log::{IndexTerm, Log, ShardId};

use super::unsafe_recovery::SHARD;
use crate::snapshot::{SnapshotFile, SnapshotStore};

/// The number of shards in a log.
pub(crate) fn shard_count(log: &Log) -> u32 {
    log.shards().iter().map(|shard| shard.number() + 1).max().unwrap_or(1)
}

pub(crate) fn snapshot_dir(dir: &Path, shard: ShardId) -> PathBuf {
    match shard {
        SHARD => dir.join("snapshots"),
        ShardId(id) => dir.join("shards").join(id.to_string()).join("snapshots"),
    }
}

/// Opens the snapshots of a shard in the data directory of a stopped node.
pub(crate) fn snapshots_of(env: &Env, dir: &Path, log: &Log, shard: ShardId) -> io::Result<SnapshotStore> {
    SnapshotStore::open(env, snapshot_dir(dir, shard), log.clone())
}

/// The snapshot files of a shard, oldest first, each with its last entry according to its name.
pub(super) fn snapshot_files(
    env: &Env,
    dir: &Path,
    shard: ShardId,
) -> io::Result<Vec<(IndexTerm, SnapshotFile)>> {
    let dir = snapshot_dir(dir, shard);
    let mut found = Vec::new();
    for name in env.disk.list(&dir)? {
        let path = dir.join(&name);
        if let Some((last, bytes)) = SnapshotStore::last_entry_of(&name).zip(env.disk.len(&path)?) {
            found.push((last, SnapshotFile { path: path.into(), bytes }));
        }
    }
    Ok(found)
}
