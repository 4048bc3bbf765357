//! The start of a node whose disk is full. Only a running node frees its disk, and a start needs a new log
//! segment.

use std::io;
use std::path::{Path, PathBuf};

use quorate_env::{Env, Op};
use quorate_inject::inject;
use quorate_log::ShardId;
use tokio::sync::oneshot;

use super::data_directory::snapshot_dir;
use crate::snapshot::is_unfinished;

/// The smallest value of `segment-size`.
const SEGMENT_BYTES_MIN: u64 = 1 << 20;
/// The free space must hold this many segments: the current one, the next one, and one for the control files.
const SEGMENTS_NEEDED: u64 = 3;

/// Makes room for a start, and returns the segment size for this run: `segment_bytes`, or less if that does
/// not fit.
///
/// The caller has locked the data directory.
pub async fn make_room(env: &Env, dir: &Path, segment_bytes: u64) -> io::Result<u64> {
    let is_short = |free: &u64| *free < SEGMENTS_NEEDED * segment_bytes;
    if free_bytes(env, dir).await.filter(is_short).is_none() {
        return Ok(segment_bytes);
    }
    inject!(FullDiskPreventsStart => return Ok(segment_bytes));

    remove_unneeded_files(env, dir)?;
    let Some(free) = free_bytes(env, dir).await.filter(is_short) else { return Ok(segment_bytes) };

    let whole_megabytes = free / SEGMENTS_NEEDED / SEGMENT_BYTES_MIN * SEGMENT_BYTES_MIN;
    let smaller = whole_megabytes.max(SEGMENT_BYTES_MIN).min(segment_bytes);
    if smaller < segment_bytes {
        tracing::warn!(
            "the disk has only {} MB free: until its next start, this node uses log segments of {} MB",
            free >> 20,
            smaller >> 20
        );
    }
    Ok(smaller)
}

async fn free_bytes(env: &Env, dir: &Path) -> Option<u64> {
    let (tx, rx) = oneshot::channel();
    env.disk.space(dir, Box::new(move |space| _ = tx.send(space)));
    Some(rx.await.ok()??.free)
}

/// Removes spare segments and unfinished snapshots. Neither recovery nor repair reads them.
fn remove_unneeded_files(env: &Env, dir: &Path) -> io::Result<()> {
    remove_matching(env, dir.join("log"), quorate_log::is_spare)?;

    let others = env.disk.list(&dir.join("shards"))?.into_iter().filter_map(|name| name.parse().ok());
    for shard in others.chain([0]) {
        remove_matching(env, snapshot_dir(dir, ShardId(shard)), is_unfinished)?;
    }
    Ok(())
}

fn remove_matching(env: &Env, dir: PathBuf, matches: fn(&str) -> bool) -> io::Result<()> {
    let names = env.disk.list(&dir)?.into_iter().filter(|name| matches(name));
    let mut ops = Vec::from_iter(names.map(|name| Op::Remove { path: dir.join(name) }));
    if ops.is_empty() {
        return Ok(());
    }

    // A file system may free the space only once the removal is durable.
    ops.push(Op::SyncDir { path: dir });
    env.disk.run(ops)
}
