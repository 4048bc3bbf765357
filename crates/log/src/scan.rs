//! Scans segments sequentially for recovery, verifying every byte.

use std::io;
use std::path::Path;

use bytes::{Bytes, BytesMut};
use memchr::memmem;
use quorate_env::Disk;
use quorate_inject::inject;

use crate::entry::PAYLOAD_BYTES_MAX;
use crate::record::{
    GROUP_BYTES, GROUP_MAGIC, GroupMark, HEADER_BYTES, Header, RecordType, START_PAYLOAD_BYTES_MAX, StartMark,
};
use crate::segment::{SEGMENT_HEADER_BYTES, SegmentId};

/// The size of one read, and the most that a corrupt length field can make recovery allocate.
const WINDOW_BYTES: usize = 1 << 20;
/// How many bytes one comparison checks for zeros.
const BLOCK_BYTES: usize = 4096;

/// A buffered file reader.
pub(crate) struct Reader<'a> {
    disk: &'a dyn Disk,
    path: &'a Path,
    len: u64,
    window: Bytes,
    window_at: u64,
}

impl<'a> Reader<'a> {
    pub(crate) fn new(disk: &'a dyn Disk, path: &'a Path) -> io::Result<Reader<'a>> {
        let len = disk.len(path)?.unwrap_or(0);
        Ok(Reader { disk, path, len, window: Bytes::new(), window_at: 0 })
    }

    pub(crate) fn len(&self) -> u64 {
        self.len
    }

    /// Reads exactly `len` bytes, or returns `None` if the file is too short.
    pub(crate) fn bytes(&mut self, at: u64, len: usize) -> io::Result<Option<Bytes>> {
        if at.checked_add(len as u64).is_none_or(|end| end > self.len) {
            return Ok(None);
        }
        if let Some(from) = at.checked_sub(self.window_at)
            && from + len as u64 <= self.window.len() as u64
        {
            let from = from as usize;
            return Ok(Some(self.window.slice(from..from + len)));
        }
        self.window = read_full(self.disk, self.path, at, len.max(WINDOW_BYTES))?;
        self.window_at = at;
        Ok((self.window.len() >= len).then(|| self.window.slice(..len)))
    }

    /// The checksum of `len` bytes, read in chunks, or `None` if the file is too short.
    fn checksum(&mut self, mut at: u64, len: u64) -> io::Result<Option<u32>> {
        if at.checked_add(len).is_none_or(|end| end > self.len) {
            return Ok(None);
        }

        let mut crc = 0;
        let mut rest = len;
        while rest > 0 {
            let piece = rest.min(WINDOW_BYTES as u64);
            let Some(bytes) = self.bytes(at, piece as usize)? else { return Ok(None) };
            crc = crc32c::crc32c_append(crc, &bytes);
            at += piece;
            rest -= piece;
        }
        Ok(Some(crc))
    }

    /// The offset after the last nonzero byte from `at` on, or `at` if there is none.
    pub(crate) fn end_of_content(&mut self, mut at: u64) -> io::Result<u64> {
        let mut end = at;
        while at < self.len {
            let piece = (self.len - at).min(WINDOW_BYTES as u64) as usize;
            let Some(bytes) = self.bytes(at, piece)? else { break };
            if let Some(last) = last_nonzero(&bytes) {
                end = at + last as u64 + 1;
            }
            at += piece as u64;
        }
        Ok(end)
    }
}

/// The position of the last nonzero byte. Most of a preallocated segment is zero, so this skips whole blocks
/// first.
fn last_nonzero(bytes: &[u8]) -> Option<usize> {
    static ZEROS: [u8; BLOCK_BYTES] = [0; BLOCK_BYTES];
    let (number, block) =
        bytes.chunks(BLOCK_BYTES).enumerate().rfind(|(_, block)| **block != ZEROS[..block.len()])?;
    Some(number * BLOCK_BYTES + block.iter().rposition(|byte| *byte != 0)?)
}

/// Reads `len` bytes, fewer only at the end of the file.
pub(crate) fn read_full(disk: &dyn Disk, path: &Path, at: u64, len: usize) -> io::Result<Bytes> {
    let first = disk.read(path, at, len)?;
    if first.len() >= len || first.is_empty() {
        return Ok(first);
    }
    let mut all = BytesMut::from(&first[..]);
    while all.len() < len {
        let more = disk.read(path, at + all.len() as u64, len - all.len())?;
        if more.is_empty() {
            break;
        }
        all.extend_from_slice(&more);
    }
    Ok(all.freeze())
}

/// Reads the start record that follows a segment's header, and returns its record header and payload.
pub(crate) fn read_start(reader: &mut Reader<'_>, id: SegmentId) -> io::Result<Option<(Header, StartMark)>> {
    // Verifying the record needs its LSN, which is stored in its payload.
    let at = SEGMENT_HEADER_BYTES;
    let Some(bytes) = reader.bytes(at, HEADER_BYTES + 16)? else { return Ok(None) };
    let lsn = u64::from_le_bytes(bytes[HEADER_BYTES + 8..].try_into().expect("eight bytes"));
    let Some(header) = Header::decode(&bytes, id.seed(), lsn) else { return Ok(None) };
    if header.tag != RecordType::Start || header.len as usize > START_PAYLOAD_BYTES_MAX {
        return Ok(None);
    }

    let Some(payload) = reader.bytes(at + HEADER_BYTES as u64, header.len as usize)? else { return Ok(None) };
    if crc32c::crc32c(&payload) != header.payload_crc {
        return Ok(None);
    }
    Ok(StartMark::decode(&payload).map(|start| (header, start)))
}

/// The LSN range of a segment to scan.
pub(crate) struct Extent {
    pub(crate) id: SegmentId,
    /// The LSN of its start record.
    pub(crate) start: u64,
    /// Its end according to the next segment.
    pub(crate) end: Option<u64>,
}

/// The result of a scan.
#[derive(Debug)]
pub(crate) struct Scanned {
    /// The end of the last valid record.
    pub(crate) end: u64,
    /// Its header's checksum.
    pub(crate) chain: u32,
    /// The highest LSN that any group record reports as durable.
    pub(crate) durable: u64,
    /// The end of the last group according to its group record.
    pub(crate) group_end: u64,
    /// The last record is an end-of-write mark. See [`GroupMark::end_of_write`].
    pub(crate) ends_write: bool,
    /// Why the scan stopped, or `None` if it reached the end of the extent.
    pub(crate) stop: Option<Stop>,
}

/// Why a scan stopped before the end of its extent.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Stop {
    /// The next bytes are not a valid record at this position.
    NoRecord(&'static str),
    /// The next record has a valid checksum but inconsistent contents, which a crash cannot cause.
    Impossible(&'static str),
}

impl Stop {
    pub(crate) fn reason(self) -> &'static str {
        match self {
            Stop::NoRecord(reason) | Stop::Impossible(reason) => reason,
        }
    }
}

/// Scans a segment. Calls `apply` for each valid record except start and group records; `apply` may reject
/// it. `chain` is the checksum of the record before the segment, unless that record is deleted.
pub(crate) fn scan(
    reader: &mut Reader<'_>,
    extent: &Extent,
    chain: Option<u32>,
    mut apply: impl FnMut(u64, &Header) -> Result<(), &'static str>,
) -> io::Result<Scanned> {
    let mut scanned = Scanned {
        end: extent.start,
        chain: chain.unwrap_or(0),
        durable: extent.start,
        group_end: extent.start,
        ends_write: false,
        stop: None,
    };
    let mut chain = chain;
    while extent.end.is_none_or(|end| scanned.end < end) {
        let header = match read_record(reader, extent, scanned.end, chain)? {
            Ok(header) => header,
            Err(reason) => {
                scanned.stop = Some(Stop::NoRecord(reason));
                break;
            }
        };

        scanned.ends_write = false;
        let outcome = match header.tag {
            RecordType::Start if scanned.end == extent.start => Ok(()),
            RecordType::Start => Err("a start record inside a segment"),
            RecordType::Group => match read_group(reader, extent, scanned.end)? {
                Some(mark) => {
                    scanned.durable = scanned.durable.max(mark.durable);
                    scanned.group_end = mark.end;
                    scanned.ends_write = mark.is_end_of_write();
                    Ok(())
                }
                None => Err("a group record that does not belong here"),
            },
            _ => apply(scanned.end, &header),
        };
        if let Err(reason) = outcome {
            scanned.stop = Some(Stop::Impossible(reason));
            break;
        }

        chain = Some(header.crc);
        scanned.chain = header.crc;
        scanned.end += header.size();
    }

    debug_assert!(scanned.durable <= scanned.end, "a valid record vouches only for what precedes it");
    Ok(scanned)
}

/// Reads a record's header and verifies both checksums, the checksum chain and the length.
fn read_record(
    reader: &mut Reader<'_>,
    extent: &Extent,
    lsn: u64,
    chain: Option<u32>,
) -> io::Result<Result<Header, &'static str>> {
    let at = SEGMENT_HEADER_BYTES + (lsn - extent.start);
    let Some(bytes) = reader.bytes(at, HEADER_BYTES)? else { return Ok(Err("the file ends")) };
    let Some(header) = Header::decode(&bytes, extent.id.seed(), lsn) else {
        return Ok(Err("the checksum of the record's header is wrong"));
    };
    if chain.is_some_and(|chain| chain != header.prev) {
        return Ok(Err("the record does not follow the one before it"));
    }
    if header.len as usize > PAYLOAD_BYTES_MAX {
        return Ok(Err("the record is too long"));
    }
    if extent.end.is_some_and(|end| lsn + header.size() > end) {
        return Ok(Err("the record reaches beyond the end of the segment"));
    }

    let Some(crc) = reader.checksum(at + HEADER_BYTES as u64, u64::from(header.len))? else {
        return Ok(Err("the file ends inside the record"));
    };
    inject!(IgnoreChecksum => return Ok(Ok(header)));
    if crc != header.payload_crc {
        return Ok(Err("the checksum of the record's payload is wrong"));
    }
    Ok(Ok(header))
}

/// The payload of the group record at `lsn`, if it is consistent with that position.
fn read_group(reader: &mut Reader<'_>, extent: &Extent, lsn: u64) -> io::Result<Option<GroupMark>> {
    let at = SEGMENT_HEADER_BYTES + (lsn - extent.start) + HEADER_BYTES as u64;
    let payload = reader.bytes(at, GROUP_BYTES as usize - HEADER_BYTES)?;
    let mark = payload.and_then(|payload| GroupMark::decode(&payload));
    Ok(mark.filter(|mark| mark.lsn == lsn && mark.segment == extent.id.number && mark.durable <= lsn))
}

/// The result of searching the bytes after the last valid record.
#[derive(Debug, Default, PartialEq, Eq)]
pub(crate) struct TailSearch {
    /// The bytes up to the last nonzero one or, in a recycled file, up to the last group record of this
    /// segment.
    pub(crate) content_bytes: u64,
    /// The highest LSN that an intact group record there reports as durable.
    pub(crate) durable: u64,
    /// The segment's start LSN according to that group record.
    pub(crate) start: u64,
}

/// Searches for group records after the last valid record. A later group can prove that the damaged bytes
/// were durable (R6). The search relies only on a group record's own checksum, which is valid only at its
/// original position in its original segment.
pub(crate) fn search_tail(
    reader: &mut Reader<'_>,
    id: SegmentId,
    from: u64,
    is_recycled: bool,
) -> io::Result<TailSearch> {
    // A recycled file is full of stale records, so only group records of this segment count as content.
    let content_end = if is_recycled { reader.len().max(from) } else { reader.end_of_content(from)? };
    let mut found = TailSearch {
        content_bytes: if is_recycled { 0 } else { content_end - from },
        ..TailSearch::default()
    };
    // This saves a read for each stale group record.
    let is_of_other_segment = |bytes: &[u8], hit: usize| {
        let number = bytes.get(hit + GROUP_MAGIC.len()..hit + GROUP_MAGIC.len() + 8);
        number.is_some_and(|number| number != id.number.to_le_bytes())
    };

    let finder = memmem::Finder::new(&GROUP_MAGIC);
    let mut at = from;
    while at < content_end {
        let piece = (content_end - at).min(WINDOW_BYTES as u64) as usize;
        let Some(bytes) = reader.bytes(at, piece)? else { break };
        for hit in finder.find_iter(&bytes).filter(|hit| !is_of_other_segment(&bytes, *hit)) {
            let Some((mark, offset)) = group_at(reader, id, at + hit as u64)? else { continue };
            if is_recycled {
                found.content_bytes = found.content_bytes.max(offset + GROUP_BYTES - from);
            }
            if mark.durable > found.durable {
                found.durable = mark.durable;
                found.start = mark.lsn - (offset - SEGMENT_HEADER_BYTES);
            }
        }

        // Overlap the windows, because the magic may span two of them.
        let overlap = if piece < WINDOW_BYTES { 0 } else { GROUP_MAGIC.len() - 1 };
        at += (piece - overlap) as u64;
    }
    Ok(found)
}

/// The group record whose payload starts at `magic_at`, and its file offset.
fn group_at(reader: &Reader<'_>, id: SegmentId, magic_at: u64) -> io::Result<Option<(GroupMark, u64)>> {
    let Some(offset) = magic_at.checked_sub(HEADER_BYTES as u64).filter(|o| *o >= SEGMENT_HEADER_BYTES)
    else {
        return Ok(None);
    };
    // Bypass the reader's window, which the caller is searching.
    let bytes = read_full(reader.disk, reader.path, offset, GROUP_BYTES as usize)?;
    let Some(payload) = bytes.get(HEADER_BYTES..GROUP_BYTES as usize) else { return Ok(None) };
    let Some(mark) = GroupMark::decode(payload) else { return Ok(None) };

    let is_in_place = mark.segment == id.number && mark.lsn >= offset - SEGMENT_HEADER_BYTES;
    let is_valid = is_in_place
        && Header::decode(&bytes, id.seed(), mark.lsn).is_some_and(|header| {
            header.tag == RecordType::Group && header.payload_crc == crc32c::crc32c(payload)
        });
    Ok(is_valid.then_some((mark, offset)))
}

#[cfg(test)]
mod tests {
    use super::{BLOCK_BYTES, last_nonzero};

    #[test]
    fn the_last_nonzero_byte_is_found_at_each_block_boundary() {
        let edges =
            [0, 1, BLOCK_BYTES - 1, BLOCK_BYTES, BLOCK_BYTES + 1, 2 * BLOCK_BYTES, 2 * BLOCK_BYTES + 1];
        for len in edges {
            let mut bytes = vec![0; len];
            assert_eq!(last_nonzero(&bytes), None, "{len} zeros");
            for at in edges.into_iter().filter(|at| *at < len) {
                bytes[at] = 1;
                assert_eq!(last_nonzero(&bytes), Some(at), "in {len} bytes");
            }
        }
    }
}
