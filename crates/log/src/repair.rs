//! In-place repair of a corrupt log, before it is opened.
//!
//! A damaged entry whose header is intact is replaced by another node's copy: an index and a term identify an
//! entry in the whole cluster, and the header has the checksum of its payload. Headers and the log's own
//! records exist on no other node. They are short, so their checksums can correct one wrong byte.

use std::io;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use bytes::Bytes;
use memchr::memmem;
use quorate_env::{Disk, Op};
use quorate_inject::inject;

use crate::entry::{IndexTerm, ShardId};
use crate::record::{HEADER_BYTES, Header, RecordType};
use crate::recover::read_run;
use crate::report::{Damage, Recovery};
use crate::run_file;
use crate::scan::{Reader, read_full, read_start};
use crate::segment::{DecodedHeader, HEADER_USED_BYTES, SEGMENT_HEADER_BYTES, SegmentId, number_of, path_of};
use crate::watermark::{Watermark, boot_hash};

/// No byte beyond this length is corrected. Even at this length, the chance that worse damage is "corrected"
/// wrongly is only 1 in 4,000.
const CORRECTABLE_BYTES_MAX: usize = 4096;
/// The offset of the shard, the term and the index in a record header.
const ENTRY_ID_AT: usize = 20;

/// Returns `bytes` with one byte changed so that `is_valid` accepts them, if there is such a change.
pub fn correct_one_byte(bytes: &[u8], is_valid: impl Fn(&[u8]) -> bool) -> Option<Vec<u8>> {
    let mut candidate = bytes.to_vec();
    for at in 0..bytes.len().min(CORRECTABLE_BYTES_MAX) {
        for change in 1..=u8::MAX {
            candidate[at] = bytes[at] ^ change;
            if is_valid(&candidate) {
                return Some(candidate);
            }
        }
        candidate[at] = bytes[at];
    }
    None
}

/// How a [`Damage`] can be repaired.
#[derive(Debug)]
pub enum Remedy {
    /// The checksums determine the original bytes.
    Correct(Patch),
    /// An entry needs its payload from another node.
    Fetch(DamagedEntry),
}

/// Bytes to write back into a segment.
#[derive(Debug)]
pub struct Patch {
    file: PathBuf,
    offset: u64,
    bytes: Bytes,
}

impl Patch {
    /// Writes and fsyncs the bytes. Blocks.
    pub fn apply(self, disk: &dyn Disk) -> io::Result<()> {
        disk.run(self.into_ops())
    }

    /// Writes and fsyncs the bytes, to repair the corruption that `recovery` has reported. Blocks.
    ///
    /// If only zeros follow the patch, the damage may have erased later records too. After a reboot the
    /// watermark is too old to tell, and the patched log looks complete. So the loss suspicion is stored
    /// first.
    pub fn apply_after_recovery(self, disk: &dyn Disk, recovery: &Recovery) -> io::Result<()> {
        let dir = self.file.parent().expect("a segment is in a directory");
        if self.may_hide_lost_tail(disk, dir, recovery)? {
            suspect_tail(disk, dir)?;
        }
        self.apply(disk)
    }

    /// Whether only zeros follow the patch, and nothing records exactly where the log in `dir` must end.
    fn may_hide_lost_tail(&self, disk: &dyn Disk, dir: &Path, recovery: &Recovery) -> io::Result<bool> {
        let boot = boot_hash(run_file::truncated(&disk.boot_id()));
        let is_end_known =
            recovery.clean || Watermark::read(disk, dir, boot)?.is_some_and(|it| it.boot == boot);
        if is_end_known {
            return Ok(false);
        }

        let end = self.offset + self.bytes.len() as u64;
        let content_end = Reader::new(disk, &self.file)?.end_of_content(end)?;
        inject!(PatchHidesLostTail => return Ok(false));
        Ok(content_end == end)
    }

    /// The operations of [`Self::apply`], for a running node.
    #[must_use]
    pub fn into_ops(self) -> Vec<Op> {
        let path: Arc<Path> = self.file.into();
        let write = Op::Write { path: path.clone(), offset: self.offset, bufs: vec![self.bytes] };
        vec![write, Op::Sync { path: path.clone() }, Op::Close { path }]
    }
}

/// Stores that the log in `dir` may have lost its tail.
fn suspect_tail(disk: &dyn Disk, dir: &Path) -> io::Result<()> {
    // Without a `run` file, recovery assumes that anyway.
    let Some(mut run) = read_run(disk, dir).map_err(io::Error::other)? else { return Ok(()) };
    run.suspicion.last_group_damaged = true;
    run.suspicion.torn_by_crash = true;
    disk.run(run.replace_ops(dir))
}

/// An entry with a damaged payload.
#[derive(Debug)]
pub struct DamagedEntry {
    /// Its shard.
    pub shard: ShardId,
    /// Its index and term.
    pub entry: IndexTerm,
    file: PathBuf,
    offset: u64,
    header: Header,
}

impl DamagedEntry {
    /// The patch that restores the entry, if `payload` is its original payload.
    #[must_use]
    pub fn patch(&self, payload: Bytes) -> Option<Patch> {
        let is_original =
            payload.len() == self.header.len as usize && crc32c::crc32c(&payload) == self.header.payload_crc;
        is_original.then(|| Patch { file: self.file.clone(), offset: self.offset, bytes: payload })
    }
}

impl Damage {
    /// How to repair this in place, if that is possible. Blocks.
    pub fn remedy(&self, disk: &dyn Disk) -> io::Result<Option<Remedy>> {
        let number = self.file.file_name().and_then(|name| number_of(name.to_str()?));
        let mut reader = Reader::new(disk, &self.file)?;
        let Some(head) = reader.bytes(0, HEADER_USED_BYTES)? else { return Ok(None) };
        let Some(number) = number else { return Ok(None) };

        // No record can be verified without the segment's header, which has the seed of its checksum, and the
        // start record, which has its LSN. So these are repaired first.
        let DecodedHeader::Valid(id, _) = SegmentId::decode_header(&head, number) else {
            let is_header =
                |head: &[u8]| matches!(SegmentId::decode_header(head, number), DecodedHeader::Valid(..));
            return Ok(self.correct(0, &head, is_header));
        };
        let Some((_, start)) = read_start(&mut reader, id)? else {
            let bytes = read_full(disk, &self.file, SEGMENT_HEADER_BYTES, CORRECTABLE_BYTES_MAX)?;
            return Ok(self.correct(SEGMENT_HEADER_BYTES, &bytes, |bytes| is_start_record(bytes, id)));
        };

        let Some(bytes_before) = self.offset.checked_sub(SEGMENT_HEADER_BYTES) else { return Ok(None) };
        self.remedy_for_record(&mut reader, id, start.lsn + bytes_before)
    }

    /// How to repair the record at the damaged offset, whose LSN is `lsn`.
    fn remedy_for_record(
        &self,
        reader: &mut Reader<'_>,
        id: SegmentId,
        lsn: u64,
    ) -> io::Result<Option<Remedy>> {
        let Some(bytes) = reader.bytes(self.offset, HEADER_BYTES)? else { return Ok(None) };
        let Some(header) = Header::decode(&bytes, id.seed(), lsn) else {
            let is_header = |bytes: &[u8]| Header::decode(bytes, id.seed(), lsn).is_some();
            return Ok(self.correct(self.offset, &bytes, is_header));
        };

        let offset = self.offset + HEADER_BYTES as u64;
        let Some(payload) = reader.bytes(offset, header.len as usize)? else { return Ok(None) };
        let is_payload = |payload: &[u8]| crc32c::crc32c(payload) == header.payload_crc;
        if is_payload(&payload) {
            return Ok(None);
        }
        if header.tag != RecordType::Entry {
            return Ok(self.correct(offset, &payload, is_payload));
        }

        let entry = (header.index, header.term);
        let file = self.file.clone();
        Ok(Some(Remedy::Fetch(DamagedEntry { shard: header.shard, entry, file, offset, header })))
    }

    /// The correction of one of the `bytes` at `offset` that makes them valid, if there is one.
    fn correct(&self, offset: u64, bytes: &[u8], is_valid: impl Fn(&[u8]) -> bool) -> Option<Remedy> {
        let bytes = correct_one_byte(bytes, is_valid)?.into();
        Some(Remedy::Correct(Patch { file: self.file.clone(), offset, bytes }))
    }
}

fn is_start_record(bytes: &[u8], id: SegmentId) -> bool {
    let lsn = bytes.get(HEADER_BYTES + 8..).and_then(<[u8]>::first_chunk).map(|lsn| u64::from_le_bytes(*lsn));
    lsn.and_then(|lsn| Header::decode(bytes, id.seed(), lsn)).is_some_and(|header| {
        let payload = bytes[HEADER_BYTES..].get(..header.len as usize);
        payload.is_some_and(|payload| crc32c::crc32c(payload) == header.payload_crc)
    })
}

/// Searches the segments in `dir` for the intact payload of an entry, also behind corruption. Blocks.
pub fn find_payload(
    disk: &dyn Disk,
    dir: &Path,
    shard: ShardId,
    (index, term): IndexTerm,
) -> io::Result<Option<Bytes>> {
    let entry_id = [&shard.0.to_le_bytes()[..], &term.to_le_bytes(), &index.to_le_bytes()].concat();
    let numbers = disk.list(dir)?.into_iter().filter_map(|name| number_of(&name));
    inject!(DamagedNodeHelpsNobody => return Ok(None));

    for number in numbers {
        let path = path_of(dir, number);
        let mut reader = Reader::new(disk, &path)?;
        let Some(bytes) = reader.bytes(0, reader.len() as usize)? else { continue };
        let DecodedHeader::Valid(id, _) = SegmentId::decode_header(&bytes, number) else { continue };
        let Some((_, start)) = read_start(&mut reader, id)? else { continue };
        let records = bytes.slice(SEGMENT_HEADER_BYTES as usize..);

        // A header is valid only at its own LSN, so a value that contains such bytes is not mistaken for an
        // entry.
        let payload_at = |at: usize| {
            let header = Header::decode(&records[at..], id.seed(), start.lsn + at as u64)?;
            let payload = records[at + HEADER_BYTES..].get(..header.len as usize)?;
            (header.tag == RecordType::Entry && crc32c::crc32c(payload) == header.payload_crc)
                .then(|| records.slice_ref(payload))
        };
        let found =
            memmem::find_iter(&records, &entry_id).find_map(|hit| payload_at(hit.checked_sub(ENTRY_ID_AT)?));
        if found.is_some() {
            return Ok(found);
        }
    }
    Ok(None)
}
