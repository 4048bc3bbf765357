//! The directory `quarantine`, which keeps the segments that the last cut of the log has dropped, the
//! snapshot that was replaced last, and the last diverged state of each shard.

use std::io;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use quorate_env::{Disk, Op};
use quorate_log::ShardId;
use tokio::sync::oneshot;

use crate::snapshot::READ_BYTES;

const QUARANTINE_DIR: &str = "quarantine";

/// Removes the quarantined files whose names end with `suffix`, and returns the directory.
fn make_room(disk: &dyn Disk, data_dir: &Path, suffix: &str) -> io::Result<PathBuf> {
    let dir = data_dir.join(QUARANTINE_DIR);
    disk.create_dir(&dir)?;
    let old = disk.list(&dir)?.into_iter().filter(|name| name.ends_with(suffix));
    disk.run(old.map(|name| Op::Remove { path: dir.join(name) }).collect())?;
    Ok(dir)
}

/// Moves a snapshot into the quarantine. Blocks.
pub(super) fn move_snapshot(disk: &dyn Disk, data_dir: &Path, file: &Path) -> io::Result<()> {
    let (dir, name) = file.parent().zip(file.file_name()).ok_or(io::ErrorKind::InvalidInput)?;
    let to = make_room(disk, data_dir, ".snap")?.join(name);
    disk.run(vec![Op::Rename { from: file.to_path_buf(), to }, Op::SyncDir { path: dir.to_path_buf() }])
}

/// Moves the newest snapshot of a replica that diverged at `index` into the quarantine, where other repairs
/// leave it alone. Blocks.
pub(super) fn keep_diverged(
    disk: &dyn Disk,
    data_dir: &Path,
    file: &Path,
    shard: ShardId,
    index: u64,
) -> io::Result<()> {
    let suffix = format!("-shard-{}.diverged", shard.number());
    let to = data_dir.join(QUARANTINE_DIR).join(format!("entry-{index}{suffix}"));
    // After an interrupted repair, the newest snapshot may already be the majority's.
    if disk.len(&to)?.is_some() {
        return move_snapshot(disk, data_dir, file);
    }

    let dir = make_room(disk, data_dir, &suffix)?;
    let mut ops = vec![Op::Rename { from: file.to_path_buf(), to }];
    for changed in [&dir, data_dir].into_iter().chain(file.parent()) {
        ops.push(Op::SyncDir { path: changed.to_path_buf() });
    }
    disk.run(ops)
}

/// Durably copies the segments from which a cut at the segment `damaged` drops entries. They cannot be moved,
/// because they are the evidence of the damage until the cut is durable. Fails unless `reserve` bytes stay
/// free. Blocks.
pub(super) async fn keep_cut_segments(
    disk: &dyn Disk,
    data_dir: &Path,
    damaged: &Path,
    reserve: u64,
) -> io::Result<()> {
    let log = data_dir.join("log");
    // Without a segment in the middle, the log loses the earlier ones too.
    let is_missing = disk.len(damaged)?.is_none();
    let mut segments = Vec::new();
    for name in disk.list(&log)?.into_iter().filter(|name| name.ends_with(".log")) {
        if is_missing || log.join(&name).as_path() >= damaged {
            segments.push((disk.len(&log.join(&name))?.unwrap_or(0), name));
        }
    }
    if segments.is_empty() {
        return Ok(());
    }

    let dir = make_room(disk, data_dir, ".log")?;
    let needed = reserve + segments.iter().map(|(bytes, _)| bytes).sum::<u64>();
    let (tx, rx) = oneshot::channel();
    disk.space(&dir, Box::new(|space| _ = tx.send(space)));
    if rx.await.ok().flatten().is_some_and(|space| space.free < needed) {
        let text =
            format!("a copy of the damaged log in {} needs {needed} bytes of free space", dir.display());
        return Err(io::Error::new(io::ErrorKind::StorageFull, text));
    }

    for (bytes, name) in segments {
        let path = dir.join(&name);
        if let Err(error) = copy(disk, &log.join(name), path.as_path().into(), bytes) {
            // A partial copy would only take the space that the log needs.
            drop(disk.run(vec![Op::Remove { path }]));
            return Err(error);
        }
    }
    disk.run(vec![Op::SyncDir { path: dir }])
}

/// Copies a file. Preallocated space becomes a hole.
fn copy(disk: &dyn Disk, from: &Path, path: Arc<Path>, len: u64) -> io::Result<()> {
    disk.run(vec![Op::Create { path: path.to_path_buf(), len: 0 }, Op::SetLen { path: path.clone(), len }])?;
    for offset in (0..len).step_by(READ_BYTES) {
        let bytes = disk.read(from, offset, READ_BYTES)?;
        if bytes.iter().any(|byte| *byte != 0) {
            disk.run(vec![Op::Write { path: path.clone(), offset, bufs: vec![bytes] }])?;
        }
    }
    disk.run(vec![Op::Sync { path: path.clone() }, Op::Close { path }])
}
