//! The record format of the write-ahead log.
//!
//! A record is a header of [`HEADER_BYTES`] followed by a payload. The header checksum covers the segment's
//! identity, the record's LSN, the previous record's header checksum and the payload checksum. A record is
//! therefore valid only at its original position and after its original predecessor (R6).

use bytes::{Buf, BufMut, Bytes, BytesMut};

use crate::entry::{IndexTerm, SHARDS_MAX, ShardId};

/// Length of a record's header.
pub(crate) const HEADER_BYTES: usize = 40;

/// Length of a group record, payload included.
pub(crate) const GROUP_BYTES: u64 = (HEADER_BYTES + GROUP_PAYLOAD_BYTES) as u64;

/// Starts the payload of a group record, so that recovery can find one after a damaged region.
pub(crate) const GROUP_MAGIC: [u8; 8] = *b"\xf1QrmGrp\x01";

const GROUP_PAYLOAD_BYTES: usize = 40;
const SHARD_STATE_BYTES: usize = 40;
const START_FIXED_BYTES: usize = 20;

/// The longest payload of a start record.
pub(crate) const START_PAYLOAD_BYTES_MAX: usize = START_FIXED_BYTES + SHARDS_MAX * SHARD_STATE_BYTES;

/// The record type.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum RecordType {
    /// The first record of a segment, with its LSN and the range of each shard's log at that point.
    Start = 1,
    /// The first record of a group, with the LSN up to which the log was durable before it.
    Group = 2,
    /// A Raft log entry.
    Entry = 3,
    /// Removes the entries from `index` on.
    Truncate = 4,
    /// Removes the entries up to `index`, whose term is `term`.
    Purge = 5,
    /// Removes all entries. The next index is `index + 1`.
    Reset = 6,
}

impl RecordType {
    fn from_byte(byte: u8) -> Option<RecordType> {
        Some(match byte {
            1 => RecordType::Start,
            2 => RecordType::Group,
            3 => RecordType::Entry,
            4 => RecordType::Truncate,
            5 => RecordType::Purge,
            6 => RecordType::Reset,
            _ => return None,
        })
    }
}

/// A record whose header checksum has not been computed yet.
#[derive(Debug)]
pub(crate) struct Record {
    pub(crate) tag: RecordType,
    pub(crate) kind: u8,
    pub(crate) shard: ShardId,
    pub(crate) index: u64,
    pub(crate) term: u64,
    pub(crate) payload: Bytes,
    pub(crate) payload_crc: u32,
}

impl Record {
    pub(crate) fn new(tag: RecordType, shard: ShardId, (index, term): IndexTerm, payload: Bytes) -> Record {
        let payload_crc = crc32c::crc32c(&payload);
        Record { tag, kind: 0, shard, index, term, payload, payload_crc }
    }

    /// Its length in the log.
    pub(crate) fn size(&self) -> u64 {
        (HEADER_BYTES + self.payload.len()) as u64
    }

    /// Writes the header and returns its checksum, which goes into the next record's header.
    pub(crate) fn seal(&self, seed: u32, lsn: u64, prev: u32, out: &mut BytesMut) -> u32 {
        let mut header = [0; HEADER_BYTES];
        let mut fields = &mut header[4..];
        fields.put_u32_le(prev);
        fields.put_u32_le(self.payload_crc);
        fields.put_u32_le(u32::try_from(self.payload.len()).expect("payloads are limited"));
        fields.put_u8(self.tag as u8);
        fields.put_u8(self.kind);
        fields.put_u16_le(0);
        fields.put_u32_le(self.shard.0);
        fields.put_u64_le(self.term);
        fields.put_u64_le(self.index);
        let crc = header_crc(seed, lsn, &header[4..]);
        header[..4].copy_from_slice(&crc.to_le_bytes());
        out.extend_from_slice(&header);
        crc
    }
}

fn header_crc(seed: u32, lsn: u64, fields: &[u8]) -> u32 {
    let mut covered = [0; 8 + HEADER_BYTES - 4];
    covered[..8].copy_from_slice(&lsn.to_le_bytes());
    covered[8..].copy_from_slice(fields);
    crc32c::crc32c_append(seed, &covered)
}

/// A record's header as read.
#[derive(Debug, Clone, Copy)]
pub(crate) struct Header {
    pub(crate) crc: u32,
    pub(crate) prev: u32,
    pub(crate) payload_crc: u32,
    pub(crate) len: u32,
    pub(crate) tag: RecordType,
    pub(crate) kind: u8,
    pub(crate) shard: ShardId,
    pub(crate) term: u64,
    pub(crate) index: u64,
}

impl Header {
    /// Decodes the header at `lsn` of the segment with checksum seed `seed`. Returns `None` if it is not
    /// valid at that position.
    pub(crate) fn decode(bytes: &[u8], seed: u32, lsn: u64) -> Option<Header> {
        let bytes = bytes.get(..HEADER_BYTES)?;
        let mut rest = bytes;
        let crc = rest.get_u32_le();
        if crc != header_crc(seed, lsn, rest) {
            return None;
        }
        let prev = rest.get_u32_le();
        let payload_crc = rest.get_u32_le();
        let len = rest.get_u32_le();
        let tag = RecordType::from_byte(rest.get_u8())?;
        let kind = rest.get_u8();
        let _reserved = rest.get_u16_le();
        let shard = ShardId(rest.get_u32_le());
        let term = rest.get_u64_le();
        let index = rest.get_u64_le();
        Some(Header { crc, prev, payload_crc, len, tag, kind, shard, term, index })
    }

    pub(crate) fn size(&self) -> u64 {
        HEADER_BYTES as u64 + u64::from(self.len)
    }
}

/// The payload of a group record.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct GroupMark {
    /// The number of the segment that contains the group.
    pub(crate) segment: u64,
    /// The LSN of the group record.
    pub(crate) lsn: u64,
    /// The LSN up to which the log was durable when the group was written.
    pub(crate) durable: u64,
    /// Where the group ends.
    pub(crate) end: u64,
}

impl GroupMark {
    /// An empty group that ends each write to a recycled segment, until the next write overwrites it. It
    /// proves that the following bytes are stale.
    pub(crate) fn end_of_write(segment: u64, lsn: u64, durable: u64) -> GroupMark {
        GroupMark { segment, lsn, durable, end: lsn + GROUP_BYTES }
    }

    pub(crate) fn is_end_of_write(&self) -> bool {
        self.end == self.lsn + GROUP_BYTES
    }

    pub(crate) fn encode(&self) -> Bytes {
        let [segment, lsn, durable, end] =
            [self.segment, self.lsn, self.durable, self.end].map(u64::to_le_bytes);
        Bytes::copy_from_slice([GROUP_MAGIC, segment, lsn, durable, end].as_flattened())
    }

    pub(crate) fn decode(mut bytes: &[u8]) -> Option<GroupMark> {
        if bytes.len() != GROUP_PAYLOAD_BYTES || !bytes.starts_with(&GROUP_MAGIC) {
            return None;
        }
        bytes.advance(GROUP_MAGIC.len());
        let [segment, lsn, durable, end] = std::array::from_fn(|_| bytes.get_u64_le());
        Some(GroupMark { segment, lsn, durable, end })
    }
}

/// The payload of a start record. It has the state that is needed once older segments are deleted.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct StartMark {
    /// The number of the previous segment, or 0 for none. Any bytes in it beyond `lsn` are not part of the
    /// log.
    pub(crate) previous: u64,
    /// The LSN at which this segment starts. Everything before it was durable when this record was written.
    pub(crate) lsn: u64,
    /// The range of each shard's log at that point: (shard, purged, last).
    pub(crate) shards: Vec<(ShardId, Option<IndexTerm>, Option<IndexTerm>)>,
}

impl StartMark {
    pub(crate) fn encode(&self) -> Bytes {
        let mut out = BytesMut::with_capacity(START_FIXED_BYTES + self.shards.len() * SHARD_STATE_BYTES);
        out.put_u64_le(self.previous);
        out.put_u64_le(self.lsn);
        out.put_u32_le(u32::try_from(self.shards.len()).expect("shards are limited"));
        for (shard, purged, last) in &self.shards {
            out.put_u32_le(shard.0);
            out.put_u32_le(u32::from(purged.is_some()) | u32::from(last.is_some()) << 1);
            for (index, term) in [purged.unwrap_or_default(), last.unwrap_or_default()] {
                out.put_u64_le(index);
                out.put_u64_le(term);
            }
        }
        out.freeze()
    }

    pub(crate) fn decode(mut bytes: &[u8]) -> Option<StartMark> {
        if bytes.len() < START_FIXED_BYTES {
            return None;
        }
        let previous = bytes.get_u64_le();
        let lsn = bytes.get_u64_le();
        let count = bytes.get_u32_le() as usize;
        if bytes.len() != count.checked_mul(SHARD_STATE_BYTES)? {
            return None;
        }
        let shards =
            bytes.as_chunks::<SHARD_STATE_BYTES>().0.iter().map(|state| decode_shard_state(state)).collect();
        Some(StartMark { previous, lsn, shards })
    }
}

fn decode_shard_state(mut bytes: &[u8]) -> (ShardId, Option<IndexTerm>, Option<IndexTerm>) {
    let shard = ShardId(bytes.get_u32_le());
    let present = bytes.get_u32_le();
    let purged = (bytes.get_u64_le(), bytes.get_u64_le());
    let last = (bytes.get_u64_le(), bytes.get_u64_le());
    (shard, (present & 1 != 0).then_some(purged), (present & 2 != 0).then_some(last))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn sealed() -> BytesMut {
        let record = Record::new(RecordType::Entry, ShardId(3), (7, 2), Bytes::from_static(b"payload"));
        let mut out = BytesMut::new();
        record.seal(11, 4096, 99, &mut out);
        out
    }

    #[test]
    fn a_header_reads_back_only_at_its_own_place_of_its_own_segment() {
        let bytes = sealed();
        let header = Header::decode(&bytes, 11, 4096).unwrap();
        assert_eq!((header.shard, header.index, header.term), (ShardId(3), 7, 2));
        assert_eq!((header.prev, header.len, header.tag), (99, 7, RecordType::Entry));
        assert!(Header::decode(&bytes, 12, 4096).is_none(), "another segment");
        assert!(Header::decode(&bytes, 11, 4097).is_none(), "another position");
    }

    #[test]
    fn every_flipped_bit_of_a_header_is_seen() {
        let bytes = sealed();
        for bit in 0..HEADER_BYTES * 8 {
            let mut damaged = bytes.clone();
            damaged[bit / 8] ^= 1 << (bit % 8);
            assert!(Header::decode(&damaged, 11, 4096).is_none(), "bit {bit}");
        }
    }

    #[test]
    fn zeros_are_no_record() {
        for seed in 0..1000 {
            assert!(Header::decode(&[0; HEADER_BYTES], seed, 0).is_none());
        }
    }

    #[test]
    fn marks_read_back() {
        let group = GroupMark { segment: 1, lsn: 2, durable: 3, end: 4 };
        assert_eq!(GroupMark::decode(&group.encode()), Some(group));
        let start = StartMark {
            previous: 1,
            lsn: 2,
            shards: vec![(ShardId(9), None, Some((0, 1))), (ShardId(10), Some((5, 1)), Some((6, 2)))],
        };
        assert_eq!(StartMark::decode(&start.encode()), Some(start.clone()));
        assert_eq!(StartMark::decode(&start.encode()[..50]), None);
    }
}
