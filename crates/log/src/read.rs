//! Reads entries back from segments. An entry that fails verification yields an error, never data.

use std::io;
use std::path::Path;

use bytes::{Bytes, BytesMut};
use quorate_env::Disk;
use quorate_inject::{Bug, is_injected};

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
    /// The bytes read so far of a large entry. `crc` is the running checksum of its payload.
    part: BytesMut,
    crc: u32,
}

impl IncrementalRead {
    pub(crate) fn new(shard: ShardId, plan: ReadPlan) -> Self {
        let count = if plan.on_disk.is_empty() { 0 } else { plan.on_disk.len() + plan.cached.len() };
        let entries = Vec::with_capacity(count);
        Self { shard, plan, done: 0, entries, part: BytesMut::new(), crc: 0 }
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
                let read = read_chunk(
                    disk,
                    self.shard,
                    segment,
                    first,
                    &mut self.part,
                    &mut self.crc,
                    &mut self.entries,
                );
                self.done += usize::from(read?);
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

/// Reads the next chunk of a large entry. Returns true after the last chunk.
fn read_chunk(
    disk: &dyn Disk,
    shard: ShardId,
    segment: &Segment,
    entry: &OnDisk,
    part: &mut BytesMut,
    crc: &mut u32,
    out: &mut Vec<Entry>,
) -> io::Result<bool> {
    let (at, size) = (segment.offset(entry.location.lsn), entry.location.size() as usize);
    if part.is_empty() {
        (*part, *crc) = (BytesMut::with_capacity(size), 0);
    }
    let have = part.len();
    let bytes = read_full(disk, &segment.path, at + have as u64, STEP_BYTES.min(size - have))?;
    if bytes.is_empty() {
        return Err(damaged(&segment.path, at, shard, entry));
    }
    part.extend_from_slice(&bytes);
    *crc = crc32c::crc32c_append(*crc, &part[have.max(HEADER_BYTES).min(part.len())..]);
    if part.len() < size {
        return Ok(false);
    }
    let read = verify(shard, segment, entry, part.split().freeze(), *crc);
    *part = BytesMut::new();
    out.push(read.ok_or_else(|| damaged(&segment.path, at, shard, entry))?);
    Ok(true)
}

/// How many of the leading entries one read can fetch. `entries` must not be empty.
fn batch_len(entries: &[OnDisk], segment_end: Option<u64>) -> usize {
    let first = &entries[0].location;
    let joins = |pair: &[OnDisk]| {
        let (before, next) = (&pair[0].location, &pair[1].location);
        next.lsn.checked_sub(before.end()).is_some_and(|gap| gap <= GAP_BYTES_MAX)
            && next.end() - first.lsn <= READ_BYTES_MAX
            && segment_end.is_none_or(|end| next.lsn < end)
    };
    1 + entries.windows(2).take_while(|pair| joins(pair)).count()
}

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

fn verify(shard: ShardId, segment: &Segment, entry: &OnDisk, record: Bytes, crc: u32) -> Option<Entry> {
    let header = Header::decode(&record, segment.id.seed(), entry.location.lsn)?;
    let payload = record.slice(HEADER_BYTES..);
    let (index, term) = (entry.index, entry.location.term);
    let same = header.tag == RecordType::Entry
        && (header.shard, header.index, header.term, header.len) == (shard, index, term, entry.location.len)
        && (header.payload_crc == crc || is_injected(Bug::IgnoreChecksum));
    same.then_some(Entry { index, term, kind: header.kind, payload })
}

fn damaged(file: &Path, offset: u64, shard: ShardId, entry: &OnDisk) -> io::Error {
    let (file, index) = (file.display(), entry.index);
    let reason = format!("{file} at byte {offset}: entry {index} of shard {shard} is damaged");
    io::Error::new(io::ErrorKind::InvalidData, reason)
}
