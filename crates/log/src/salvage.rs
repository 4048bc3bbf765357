//! Finds the entries of a shard in a log that may be damaged anywhere, so that a rewind can save them (R196).
//!
//! A record's checksum is valid only at its own position in its own segment. So the search can continue
//! behind damage, without the chain of checksums that recovery follows.

use std::collections::BTreeMap;
use std::io;
use std::path::Path;
use std::sync::Arc;

use memchr::memmem;
use quorate_env::Disk;

use crate::entry::{Entry, ShardId};
use crate::record::{GROUP_BYTES, GROUP_MAGIC, GroupMark, HEADER_BYTES, Header, RecordType};
use crate::scan::read_full;
use crate::segment::{DecodedHeader, SegmentId, number_of, path_of};

/// How many run numbers are tried for a segment whose header is damaged.
const RUNS_MAX: u64 = 1 << 14;
/// The offset of the type in a record header.
const TAG_AT: usize = 16;

/// An entry whose header is intact.
#[derive(Debug)]
pub struct SalvagedEntry {
    /// Its index.
    pub index: u64,
    /// Its term.
    pub term: u64,
    kind: u8,
    file: Arc<Path>,
    offset: u64,
    len: u32,
    /// The CRC-32C that its payload had.
    pub crc: u32,
}

impl SalvagedEntry {
    /// Reads the entry. `None` if its payload is damaged. Blocks.
    pub fn read(&self, disk: &dyn Disk) -> io::Result<Option<Entry>> {
        let payload = read_full(disk, &self.file, self.offset, self.len as usize)?;
        let is_intact = payload.len() == self.len as usize && crc32c::crc32c(&payload) == self.crc;
        Ok(is_intact.then_some(Entry { index: self.index, term: self.term, kind: self.kind, payload }))
    }
}

/// The entries of a shard in the segments in `dir`, by index and possibly with gaps. Purged entries are
/// included while their segment exists, and truncated ones are not. Blocks.
pub fn salvage(disk: &dyn Disk, dir: &Path, shard: ShardId) -> io::Result<Vec<SalvagedEntry>> {
    Ok(salvage_all(disk, dir)?.remove(&shard).unwrap_or_default())
}

/// The entries of each shard in the segments in `dir`, by index and possibly with gaps. Purged entries are
/// included while their segment exists, and truncated ones are not. Blocks.
pub fn salvage_all(disk: &dyn Disk, dir: &Path) -> io::Result<BTreeMap<ShardId, Vec<SalvagedEntry>>> {
    let mut shards: BTreeMap<ShardId, Vec<SalvagedEntry>> = BTreeMap::new();
    // The names are sorted, so the records are replayed in the order in which they were written.
    for number in disk.list(dir)?.iter().filter_map(|name| number_of(name)) {
        let file: Arc<Path> = path_of(dir, number).into();
        let bytes = read_full(disk, &file, 0, disk.len(&file)?.unwrap_or(0) as usize)?;
        let Some((seed, base)) = addressing(&bytes, number) else { continue };

        // No record has the type 0, so unused space is skipped without a checksum.
        let mut at = 0;
        while let Some(skipped) =
            bytes.get(at + TAG_AT..).and_then(|rest| rest.iter().position(|tag| *tag != 0))
        {
            at += skipped;
            let Some(header) = header_at(&bytes[at..], seed, base.wrapping_add(at as u64)) else {
                at += 1;
                continue;
            };
            replay(shards.entry(header.shard).or_default(), &header, &file, (at + HEADER_BYTES) as u64);
            at += header.size() as usize;
        }
    }
    Ok(shards)
}

/// Applies a record to the entries of its shard. Its payload is at `offset` in `file`.
fn replay(entries: &mut Vec<SalvagedEntry>, header: &Header, file: &Arc<Path>, offset: u64) {
    let Header { index, term, kind, len, payload_crc: crc, .. } = *header;
    let before = entries.partition_point(|entry| entry.index < index);
    match header.tag {
        RecordType::Entry => {
            // The truncate record that has made room for this entry may be damaged.
            entries.truncate(before);
            entries.push(SalvagedEntry { index, term, kind, file: file.clone(), offset, len, crc });
        }
        RecordType::Truncate => entries.truncate(before),
        RecordType::Reset | RecordType::Purge => {
            // The entries before a snapshot from the leader may contradict it.
            let may_contradict =
                entries.get(before).is_none_or(|entry| entry.index == index && entry.term != term);
            if may_contradict {
                entries.clear();
            } else if header.tag == RecordType::Reset {
                entries.retain(|entry| entry.index <= index);
            }
        }
        RecordType::Start | RecordType::Group => {}
    }
}

/// The header at the start of `bytes`, if it is valid at `lsn`. The type and the reserved bytes are tested
/// before the checksum, because the search tries every offset.
fn header_at(bytes: &[u8], seed: u32, lsn: u64) -> Option<Header> {
    matches!(bytes.get(TAG_AT..TAG_AT + 4)?, [1..=6, _, 0, 0]).then(|| Header::decode(bytes, seed, lsn))?
}

/// The checksum seed of a segment, and what must be added to an offset to get its LSN. Any intact group
/// record has both.
fn addressing(bytes: &[u8], number: u64) -> Option<(u32, u64)> {
    let runs = match SegmentId::decode_header(bytes, number) {
        DecodedHeader::Valid(id, _) => id.run..=id.run,
        _ => 1..=RUNS_MAX,
    };
    memmem::find_iter(bytes, &GROUP_MAGIC).find_map(|hit| {
        let at = hit.checked_sub(HEADER_BYTES)?;
        let record = bytes.get(at..at + GROUP_BYTES as usize)?;
        let mark = GroupMark::decode(&record[HEADER_BYTES..]).filter(|mark| mark.segment == number)?;
        let mut seeds = runs.clone().map(|run| SegmentId { number, run }.seed());
        let seed = seeds.find(|seed| Header::decode(record, *seed, mark.lsn).is_some())?;
        Some((seed, mark.lsn.wrapping_sub(at as u64)))
    })
}
