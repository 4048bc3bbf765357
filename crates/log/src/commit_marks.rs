//! The commit index of each shard, stored at the end of the `watermark` file.
//!
//! Raft needs no stored commit index. A node needs one to notice that a leader lacks committed entries, which
//! happens if the data directories of other nodes were rolled back. A mark may be out of date or missing, but
//! it never claims too much. No append waits for it, and the periodic fsync of the watermark makes it
//! durable.

use std::collections::BTreeMap;
use std::io;
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use bytes::{Buf, BufMut};
use quorate_env::{Disk, Instant, Op};
use quorate_inject::inject;

use crate::entry::{IndexTerm, SHARDS_MAX, ShardId};
use crate::scan::read_full;
use crate::shard::Shard;
use crate::watermark::Watermark;

/// The marks share no sector with the watermark.
const MARKS_AT: u64 = 1024;
/// The shard, the index, the term and a checksum.
const MARK_BYTES: usize = 4 + 8 + 8 + 4;
/// The least time between two writes that commits cause.
const WRITE_INTERVAL: Duration = Duration::from_millis(10);

/// Limits the writes of the marks to one at a time, and to one per [`WRITE_INTERVAL`].
#[derive(Default)]
pub(crate) struct MarkSchedule {
    /// The file lacks a commit index.
    pub(crate) is_outdated: bool,
    pub(crate) is_writing: bool,
    last_write: Option<Instant>,
}

impl MarkSchedule {
    /// Whether a write is due. If so, the caller must submit it.
    pub(crate) fn begin_write(&mut self) -> bool {
        let is_too_soon = self.last_write.is_some_and(|time| time.elapsed() < WRITE_INTERVAL);
        if !self.is_outdated || self.is_writing || is_too_soon {
            return false;
        }
        *self = Self { is_outdated: false, is_writing: true, last_write: Some(Instant::now()) };
        true
    }
}

/// The write of all marks, unless there are none. It has each mark twice, because a crash may tear the write
/// within one.
pub(crate) fn write_op(watermark: &Arc<Path>, shards: &BTreeMap<ShardId, Shard>) -> Option<Op> {
    let mut bytes = Vec::with_capacity(2 * shards.len() * MARK_BYTES);
    for (id, shard) in shards {
        if let Some(mark) = shard.commit_mark() {
            bytes.extend_from_slice(&encode(*id, mark));
        }
    }
    bytes.extend_from_within(..);
    (!bytes.is_empty()).then(|| Op::Write {
        path: watermark.clone(),
        offset: MARKS_AT,
        bufs: vec![bytes.into()],
    })
}

/// The intact marks in a log directory, including those of entries that a damaged log no longer has. Blocks.
pub fn stored_commits(disk: &dyn Disk, dir: &Path) -> io::Result<BTreeMap<ShardId, IndexTerm>> {
    let path = Watermark::path(dir);
    let len = disk.len(&path)?.unwrap_or(0).saturating_sub(MARKS_AT) as usize;
    inject!(CommitIndexForgotten => return Ok(BTreeMap::new()));
    if len == 0 {
        return Ok(BTreeMap::new());
    }

    let bytes = read_full(disk, &path, MARKS_AT, len.min(2 * SHARDS_MAX * MARK_BYTES))?;
    // A shorter list leaves older marks behind it, so the first mark of a shard counts.
    Ok(bytes.as_chunks::<MARK_BYTES>().0.iter().rev().filter_map(|mark| decode(mark)).collect())
}

/// Gives the recovered shards their stored commit indexes.
pub(crate) fn load(disk: &dyn Disk, dir: &Path, shards: &mut BTreeMap<ShardId, Shard>) -> io::Result<()> {
    for (id, (index, term)) in stored_commits(disk, dir)? {
        let Some(shard) = shards.get_mut(&id) else { continue };
        // A crash or a rewind may have removed the entry. The earlier entries of its term are committed too.
        let index = index.min(shard.last().map_or(0, |(last, _)| last));
        if shard.term_of(index) == Some(term) {
            shard.commit(index);
        }
    }
    Ok(())
}

fn encode(shard: ShardId, (index, term): IndexTerm) -> [u8; MARK_BYTES] {
    let mut mark = [0; MARK_BYTES];
    let (fields, checksum) = mark.split_at_mut(MARK_BYTES - 4);
    let mut out = &mut *fields;
    out.put_u32_le(shard.0);
    out.put_u64_le(index);
    out.put_u64_le(term);
    checksum.copy_from_slice(&crc32c::crc32c(fields).to_le_bytes());
    mark
}

fn decode(mark: &[u8]) -> Option<(ShardId, IndexTerm)> {
    let (mut fields, checksum) = mark.split_at(MARK_BYTES - 4);
    if checksum != crc32c::crc32c(fields).to_le_bytes() {
        return None;
    }
    let shard = ShardId(fields.get_u32_le());
    let index = fields.get_u64_le();
    let term = fields.get_u64_le();
    Some((shard, (index, term)))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_mark_reads_back_and_every_flipped_bit_is_seen() {
        let mark = encode(ShardId(3), (70, 2));
        assert_eq!(decode(&mark), Some((ShardId(3), (70, 2))));
        assert_eq!(decode(&[0; MARK_BYTES]), None);
        for bit in 0..MARK_BYTES * 8 {
            let mut damaged = mark;
            damaged[bit / 8] ^= 1 << (bit % 8);
            assert_eq!(decode(&damaged), None, "bit {bit}");
        }
    }
}
