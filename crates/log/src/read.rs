//! Reads entries back from segments. An entry that fails verification yields an error, never data.

use std::io;
use std::path::Path;

use bytes::{Bytes, BytesMut};
use quorate_env::Disk;
use quorate_inject::inject;

use crate::entry::{Entry, ShardId};
use crate::record::{HEADER_BYTES, Header, RecordType};
use crate::scan::read_full;
use crate::segment::Segment;
use crate::state::{OnDisk, ReadPlan};

/// The entries of different shards are interleaved. Entries at most this far apart are fetched in one read.
const GAP_BYTES_MAX: u64 = 16 << 10;

/// The most that is read at once, unless one entry is larger.
const READ_BYTES_MAX: u64 = 1 << 20;

/// How much of a large entry is read in one step.
const STEP_BYTES: usize = 1 << 20;

/// The state of an incremental read.
pub(crate) struct IncrementalRead {
    shard: ShardId,
    plan: ReadPlan,
    /// The number of on-disk entries read so far.
    done: usize,
    entries: Vec<Entry>,
    large: PartialRecord,
}

/// What has been read so far of the record of a large entry.
#[derive(Default)]
struct PartialRecord {
    bytes: BytesMut,
    /// The running checksum of its payload.
    crc: u32,
}

impl IncrementalRead {
    pub(crate) fn new(shard: ShardId, plan: ReadPlan) -> Self {
        let count = if plan.on_disk.is_empty() { 0 } else { plan.on_disk.len() + plan.cached.len() };
        let entries = Vec::with_capacity(count);
        Self { shard, plan, done: 0, entries, large: PartialRecord::default() }
    }

    /// Whether the next step reads from the disk.
    pub(crate) fn needs_disk(&self) -> bool {
        self.done < self.plan.on_disk.len()
    }

    /// Reads one batch of small entries or one chunk of a large entry, blocking on the disk. Returns the
    /// entries once all are read, which is immediately if all are cached.
    pub(crate) fn step(&mut self, disk: &dyn Disk) -> io::Result<Option<Vec<Entry>>> {
        if self.plan.on_disk.is_empty() {
            return Ok(Some(std::mem::take(&mut self.plan.cached)));
        }
        if let Some(first) = self.plan.on_disk.get(self.done) {
            let segments = &self.plan.segments;
            let segment = &segments[segments.partition_point(|s| s.start <= first.location.lsn) - 1];
            if first.location.size() > STEP_BYTES as u64 {
                if let Some(entry) = read_chunk(disk, self.shard, segment, first, &mut self.large)? {
                    self.entries.push(entry);
                    self.done += 1;
                }
            } else {
                let segment_end = segments.iter().map(|s| s.start).find(|start| *start > first.location.lsn);
                let count = batch_len(&self.plan.on_disk[self.done..], segment_end);
                let now = &self.plan.on_disk[self.done..self.done + count];
                read_batch(disk, self.shard, segment, now, &mut self.entries)?;
                self.done += count;
            }
        }

        if self.needs_disk() {
            return Ok(None);
        }
        self.entries.append(&mut self.plan.cached);
        Ok(Some(std::mem::take(&mut self.entries)))
    }
}

/// Reads the next chunk of a large entry. Returns the entry after the last chunk.
fn read_chunk(
    disk: &dyn Disk,
    shard: ShardId,
    segment: &Segment,
    entry: &OnDisk,
    partial: &mut PartialRecord,
) -> io::Result<Option<Entry>> {
    let at = segment.offset(entry.location.lsn);
    let size = entry.location.size() as usize;
    if partial.bytes.is_empty() {
        *partial = PartialRecord { bytes: BytesMut::with_capacity(size), crc: 0 };
    }

    let have = partial.bytes.len();
    let chunk = read_full(disk, &segment.path, at + have as u64, STEP_BYTES.min(size - have))?;
    if chunk.is_empty() {
        return Err(damaged(&segment.path, at, shard, entry));
    }
    partial.bytes.extend_from_slice(&chunk);
    let new_payload_at = have.max(HEADER_BYTES).min(partial.bytes.len());
    partial.crc = crc32c::crc32c_append(partial.crc, &partial.bytes[new_payload_at..]);
    if partial.bytes.len() < size {
        return Ok(None);
    }

    let verified = verify(shard, segment, entry, partial.bytes.split().freeze(), partial.crc);
    partial.bytes = BytesMut::new();
    verified.map(Some).ok_or_else(|| damaged(&segment.path, at, shard, entry))
}

/// How many of the leading entries one read can fetch. `entries` must not be empty.
fn batch_len(entries: &[OnDisk], segment_end: Option<u64>) -> usize {
    let first = &entries[0].location;
    let joins = |[before, next]: &&[OnDisk; 2]| {
        let gap = next.location.lsn.checked_sub(before.location.end());
        gap.is_some_and(|gap| gap <= GAP_BYTES_MAX)
            && next.location.end() - first.lsn <= READ_BYTES_MAX
            && segment_end.is_none_or(|end| next.location.lsn < end)
    };
    1 + entries.array_windows().take_while(joins).count()
}

/// Reads entries of one segment with a single read, and adds them to `out`.
fn read_batch(
    disk: &dyn Disk,
    shard: ShardId,
    segment: &Segment,
    entries: &[OnDisk],
    out: &mut Vec<Entry>,
) -> io::Result<()> {
    let (Some(first), Some(last)) = (entries.first(), entries.last()) else { return Ok(()) };
    let from = first.location.lsn;
    let bytes = read_full(disk, &segment.path, segment.offset(from), (last.location.end() - from) as usize)?;
    for entry in entries {
        let at = (entry.location.lsn - from) as usize;
        let record = bytes.get(at..at + entry.location.size() as usize);
        let read = record.and_then(|record| {
            let crc = crc32c::crc32c(record.get(HEADER_BYTES..)?);
            verify(shard, segment, entry, bytes.slice_ref(record), crc)
        });
        out.push(
            read.ok_or_else(|| damaged(&segment.path, segment.offset(entry.location.lsn), shard, entry))?,
        );
    }
    Ok(())
}

/// The entry in `record`, if it is intact and is the one that the index expects. `crc` is the checksum of the
/// payload as it was read.
fn verify(shard: ShardId, segment: &Segment, entry: &OnDisk, record: Bytes, crc: u32) -> Option<Entry> {
    let header = Header::decode(&record, segment.id.seed(), entry.location.lsn)?;
    let is_expected = header.tag == RecordType::Entry
        && header.shard == shard
        && header.index == entry.index
        && header.term == entry.location.term
        && header.len == entry.location.len;
    if !is_expected {
        return None;
    }

    let payload = record.slice(HEADER_BYTES..);
    let read = Entry { index: header.index, term: header.term, kind: header.kind, payload };
    inject!(IgnoreChecksum => return Some(read));
    (header.payload_crc == crc).then_some(read)
}

fn damaged(file: &Path, offset: u64, shard: ShardId, entry: &OnDisk) -> io::Error {
    let file = file.display();
    let index = entry.index;
    let reason = format!("{file} at byte {offset}: entry {index} of shard {shard} is damaged");
    io::Error::new(io::ErrorKind::InvalidData, reason)
}
