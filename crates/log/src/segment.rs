//! Segments: the files of the write-ahead log.
//!
//! A segment is a one-page header followed by records. The header and the directory entry are fsynced before
//! the first record is written. LSNs count record bytes across all segments. Segments are append-only: a torn
//! tail is cut off by the next segment's start record, which states where this one ends.
//!
//! A segment whose entries are all purged becomes a spare and is later recycled, because an fsync of
//! previously written blocks takes two thirds as long as one of preallocated blocks. A recycled file still
//! has stale records after the new ones. Its header therefore has a flag, and each write ends with a
//! [mark](crate::record::GroupMark::end_of_write) that the next write overwrites.

use std::path::{Path, PathBuf};
use std::sync::Arc;

use bytes::{Buf, BufMut, Bytes, BytesMut};

/// The format version of all files in a log directory.
pub(crate) const FORMAT: u32 = 1;

/// Length of a segment's header: one page, so that no write of records touches it.
pub(crate) const SEGMENT_HEADER_BYTES: u64 = 4096;

const MAGIC: [u8; 8] = *b"QUORLOG\n";
const HEADER_FIELDS_BYTES: usize = 32;
pub(crate) const HEADER_USED_BYTES: usize = HEADER_FIELDS_BYTES + 4;
const SUFFIX: &str = ".log";

/// The file name prefix of spares, followed by a number. Releases that do not recycle segments ignore these
/// files.
const SPARE: &str = "spare-";

/// The identity of a segment, which distinguishes its records from those of all past and future segments.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct SegmentId {
    /// The number in its file name.
    pub(crate) number: u64,
    /// The run that created it ([`Recovery::starts`](crate::Recovery::starts)).
    pub(crate) run: u64,
}

/// The result of decoding a segment header.
#[derive(Debug, PartialEq, Eq)]
pub(crate) enum DecodedHeader {
    /// The segment's identity, and whether its file is recycled.
    Valid(SegmentId, bool),
    Version(u32),
    Damaged,
}

impl SegmentId {
    /// The seed of the segment's record checksums.
    pub(crate) fn seed(self) -> u32 {
        let mut bytes = [0; 16];
        bytes[..8].copy_from_slice(&self.number.to_le_bytes());
        bytes[8..].copy_from_slice(&self.run.to_le_bytes());
        crc32c::crc32c(&bytes)
    }

    pub(crate) fn path(self, dir: &Path) -> PathBuf {
        path_of(dir, self.number)
    }

    pub(crate) fn encode_header(self, is_recycled: bool) -> Bytes {
        let mut out = BytesMut::zeroed(SEGMENT_HEADER_BYTES as usize);
        let mut fields = &mut out[..];
        fields.put_slice(&MAGIC);
        fields.put_u32_le(FORMAT);
        fields.put_u32_le(u32::from(is_recycled));
        fields.put_u64_le(self.number);
        fields.put_u64_le(self.run);
        let crc = crc32c::crc32c(&out[..HEADER_FIELDS_BYTES]);
        out[HEADER_FIELDS_BYTES..HEADER_USED_BYTES].copy_from_slice(&crc.to_le_bytes());
        out.freeze()
    }

    pub(crate) fn decode_header(bytes: &[u8], number: u64) -> DecodedHeader {
        let Some(mut fields) = bytes.get(..HEADER_USED_BYTES) else { return DecodedHeader::Damaged };
        let crc = crc32c::crc32c(&fields[..HEADER_FIELDS_BYTES]);
        if !fields.starts_with(&MAGIC) {
            return DecodedHeader::Damaged;
        }
        fields.advance(MAGIC.len());
        let format = fields.get_u32_le();
        let is_recycled = fields.get_u32_le() == 1;
        let id = SegmentId { number: fields.get_u64_le(), run: fields.get_u64_le() };
        // A file that was copied or renamed to another number is not that segment.
        if crc != fields.get_u32_le() || id.number != number {
            return DecodedHeader::Damaged;
        }
        if format != FORMAT { DecodedHeader::Version(format) } else { DecodedHeader::Valid(id, is_recycled) }
    }
}

pub(crate) fn path_of(dir: &Path, number: u64) -> PathBuf {
    dir.join(format!("{number:020}{SUFFIX}"))
}

pub(crate) fn spare_path(dir: &Path, number: u64) -> PathBuf {
    dir.join(format!("{SPARE}{number}"))
}

/// The number in the name of a spare; 0 if there is none.
pub(crate) fn spare_number(path: &Path) -> u64 {
    let name = path.file_name().and_then(|name| name.to_str()).unwrap_or_default();
    name.strip_prefix(SPARE).and_then(|number| number.parse().ok()).filter(|n| *n < u64::MAX).unwrap_or(0)
}

/// Whether a file in a log directory is a spare segment, which holds no entries.
pub fn is_spare(name: &str) -> bool {
    name.starts_with(SPARE)
}

/// The number in a segment's file name.
pub(crate) fn number_of(name: &str) -> Option<u64> {
    let digits = name.strip_suffix(SUFFIX)?;
    (digits.len() == 20 && digits.bytes().all(|b| b.is_ascii_digit())).then(|| digits.parse().ok())?
}

/// A segment that belongs to the log.
#[derive(Debug, Clone)]
pub(crate) struct Segment {
    pub(crate) id: SegmentId,
    pub(crate) path: Arc<Path>,
    /// The LSN of its start record.
    pub(crate) start: u64,
    /// The LSN after its start record.
    pub(crate) first: u64,
    /// How many entries in it are live.
    pub(crate) live: u64,
    /// The end of the log when `live` last decreased. Once this LSN is durable, so is the record that removed
    /// those entries.
    pub(crate) dead_at: u64,
    /// The file size, as far as it is known.
    pub(crate) file_bytes: u64,
}

impl Segment {
    /// The file offset of `lsn`.
    pub(crate) fn offset(&self, lsn: u64) -> u64 {
        debug_assert!(lsn >= self.start, "a record is looked up in its own segment");
        SEGMENT_HEADER_BYTES + (lsn - self.start)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_header_reads_back_and_every_flipped_bit_is_seen() {
        let id = SegmentId { number: 5, run: 2 };
        let bytes = id.encode_header(true);
        assert_eq!(SegmentId::decode_header(&bytes, 5), DecodedHeader::Valid(id, true));
        assert_eq!(SegmentId::decode_header(&id.encode_header(false), 5), DecodedHeader::Valid(id, false));
        assert_eq!(SegmentId::decode_header(&bytes, 6), DecodedHeader::Damaged, "another file's name");
        for bit in 0..HEADER_USED_BYTES * 8 {
            let mut damaged = bytes.to_vec();
            damaged[bit / 8] ^= 1 << (bit % 8);
            assert_eq!(SegmentId::decode_header(&damaged, 5), DecodedHeader::Damaged, "bit {bit}");
        }
    }

    #[test]
    fn names_read_back() {
        let name = path_of(Path::new("d"), 42);
        assert_eq!(number_of(name.file_name().unwrap().to_str().unwrap()), Some(42));
        for other in ["votes", "1.log", "0000000000000000004x.log", "99999999999999999999.log"] {
            assert_eq!(number_of(other), None, "{other}");
        }
    }
}
