//! Finds the segments that form the log, for crash recovery.
//!
//! The newest segment with a valid start record names its predecessor and where that one ends, and so on back
//! to the oldest. This chain is the log; other files in the directory are not part of it.

use std::io;
use std::path::Path;

use quorate_env::Disk;

use crate::record::StartMark;
use crate::report::{Damage, OpenError};
use crate::scan::{Reader, TailSearch, read_start, search_tail};
use crate::segment::{DecodedHeader, FORMAT, SEGMENT_HEADER_BYTES, SegmentId, number_of, path_of};

/// A segment file found in the directory.
pub(crate) struct SegmentFile {
    pub(crate) number: u64,
    pub(crate) content: Content,
}

pub(crate) enum Content {
    /// Contains no records. Its preallocation may be incomplete.
    Unused,
    Used {
        id: SegmentId,
        start: StartMark,
        /// Where the start record ends.
        first: u64,
        /// The header checksum of the previous segment's last record.
        prev: u32,
        file_bytes: u64,
        is_recycled: bool,
    },
    /// Contains data, but its header or start record is damaged.
    Damaged { id: Option<SegmentId>, is_recycled: bool, offset: u64, reason: &'static str },
}

impl SegmentFile {
    /// The run that created the segment, if it has data and a readable header.
    pub(crate) fn run(&self) -> Option<u64> {
        match &self.content {
            Content::Used { id, .. } | Content::Damaged { id: Some(id), .. } => Some(id.run),
            _ => None,
        }
    }
}

/// Classifies all segment files in a directory, oldest first.
pub(crate) fn find_segments(disk: &dyn Disk, dir: &Path) -> Result<Vec<SegmentFile>, OpenError> {
    let names = disk.list(dir).map_err(|source| OpenError::Io { path: dir.to_owned(), source })?;
    let mut numbers: Vec<u64> = names.iter().filter_map(|name| number_of(name)).collect();
    numbers.sort_unstable();
    numbers.into_iter().map(|number| find_segment(disk, dir, number)).collect()
}

fn find_segment(disk: &dyn Disk, dir: &Path, number: u64) -> Result<SegmentFile, OpenError> {
    let path = path_of(dir, number);
    let found = inspect_segment(disk, &path, number);
    let content = found.map_err(|source| OpenError::Io { path: path.clone(), source })?;
    match content {
        Ok(content) => Ok(SegmentFile { number, content }),
        Err(found) => Err(OpenError::Version { path, found, known: FORMAT }),
    }
}

/// Classifies a segment file. The inner `Err` has the format version of a newer release.
fn inspect_segment(disk: &dyn Disk, path: &Path, number: u64) -> io::Result<Result<Content, u32>> {
    let mut reader = Reader::new(disk, path)?;
    let header_len = reader.len().min(SEGMENT_HEADER_BYTES) as usize;
    let header = reader.bytes(0, header_len)?.unwrap_or_default();

    let content = match SegmentId::decode_header(&header, number) {
        DecodedHeader::Version(format) => return Ok(Err(format)),
        DecodedHeader::Valid(id, is_recycled) => inspect_records(&mut reader, id, is_recycled)?,
        // A crash during the preallocation can tear the header, but then no record follows it.
        DecodedHeader::Damaged if is_zero_after_header(&mut reader)? => Content::Unused,
        DecodedHeader::Damaged => {
            let reason = "the segment's header is damaged";
            Content::Damaged { id: None, is_recycled: false, offset: 0, reason }
        }
    };
    Ok(Ok(content))
}

/// Classifies a segment file whose header is valid.
fn inspect_records(reader: &mut Reader<'_>, id: SegmentId, is_recycled: bool) -> io::Result<Content> {
    if let Some((header, start)) = read_start(reader, id)? {
        let first = start.lsn + header.size();
        let file_bytes = reader.len();
        return Ok(Content::Used { id, start, first, prev: header.prev, file_bytes, is_recycled });
    }

    let is_unused = if is_recycled { is_unused_spare(reader, id)? } else { is_zero_after_header(reader)? };
    if is_unused {
        return Ok(Content::Unused);
    }
    let reason = "the segment's start record is damaged";
    Ok(Content::Damaged { id: Some(id), is_recycled, offset: SEGMENT_HEADER_BYTES, reason })
}

fn is_zero_after_header(reader: &mut Reader<'_>) -> io::Result<bool> {
    Ok(reader.end_of_content(SEGMENT_HEADER_BYTES)? == SEGMENT_HEADER_BYTES)
}

/// Whether a recycled file has no records of the segment `id`. Recycling zeroes only the page after the
/// header. Damage can do that too, so the rest must have no group record of this segment.
fn is_unused_spare(reader: &mut Reader<'_>, id: SegmentId) -> io::Result<bool> {
    let page = reader.bytes(SEGMENT_HEADER_BYTES, SEGMENT_HEADER_BYTES as usize)?;
    let is_page_zero = page.is_some_and(|page| page.iter().all(|byte| *byte == 0));
    Ok(is_page_zero && search_tail(reader, id, SEGMENT_HEADER_BYTES, true)? == TailSearch::default())
}

/// The segments of the log, linked by their start records.
pub(crate) struct Chain<'a> {
    /// Oldest first.
    pub(crate) links: Vec<Link<'a>>,
    /// Damaged segments after the last link, which may or may not have been durable.
    pub(crate) newer: Vec<&'a SegmentFile>,
    /// A segment after the last link that was durable but is unreadable.
    pub(crate) damage: Option<Damage>,
    /// The predecessor that the oldest link names, if its file does not exist.
    pub(crate) missing: Option<u64>,
}

/// A segment of the chain. It has the fields of [`Content::Used`].
pub(crate) struct Link<'a> {
    pub(crate) id: SegmentId,
    pub(crate) start: &'a StartMark,
    pub(crate) first: u64,
    prev: u32,
    pub(crate) file_bytes: u64,
    pub(crate) is_recycled: bool,
    /// `None` for the last link.
    pub(crate) end: Option<SegmentEnd>,
}

/// Where a segment ends, according to the start record of the next one.
#[derive(Clone, Copy)]
pub(crate) struct SegmentEnd {
    pub(crate) lsn: u64,
    /// The header checksum of its last record.
    pub(crate) chain: u32,
}

impl<'a> Chain<'a> {
    /// Links the segments among `found`, which must be sorted by number.
    pub(crate) fn find(dir: &Path, found: &'a [SegmentFile]) -> Chain<'a> {
        let mut chain = Chain { links: Vec::new(), newer: Vec::new(), damage: None, missing: None };

        // The newest segment with a valid start record is the end of the chain.
        let mut older = found;
        while let Some((last, rest)) = older.split_last()
            && chain.links.is_empty()
        {
            older = rest;
            match Link::of(last, None) {
                Some(link) => chain.links.push(link),
                None if matches!(last.content, Content::Damaged { .. }) => chain.newer.push(last),
                None => {}
            }
        }

        // Each start record names its predecessor. A file between the two has been cut off by a recovery.
        while let Some(next) = chain.links.last()
            && next.start.previous != 0
        {
            let Some(position) = older.iter().position(|file| file.number == next.start.previous) else {
                // Log compaction deletes segments too. The scan shows whether live entries are missing.
                chain.missing = Some(next.start.previous);
                break;
            };
            let end = SegmentEnd { lsn: next.start.lsn, chain: next.prev };
            match Link::of(&older[position], Some(end)).filter(|link| link.start.lsn <= end.lsn) {
                Some(link) => chain.links.push(link),
                None => chain.break_at(dir, &older[position], &older[..position]),
            }
            older = &older[..position];
        }

        chain.links.reverse();
        debug_assert!(chain.links.is_sorted_by_key(|link| link.start.lsn), "segments are in LSN order");
        chain
    }

    /// Ends the log before a segment that newer ones depend on but that is unreadable.
    fn break_at(&mut self, dir: &Path, broken: &SegmentFile, older: &'a [SegmentFile]) {
        let (offset, reason) = match broken.content {
            Content::Damaged { offset, reason, .. } => (offset, reason),
            Content::Unused => (SEGMENT_HEADER_BYTES, "the segment is empty"),
            Content::Used { .. } => (SEGMENT_HEADER_BYTES, "the segment starts after its end"),
        };
        let file = path_of(dir, broken.number);
        self.damage = Some(Damage { file, offset, reason: reason.to_owned(), below_durable: true });
        self.newer.clear();
        self.links.clear();
        self.links.extend(older.iter().rev().find_map(|found| Link::of(found, None)));
    }
}

impl<'a> Link<'a> {
    fn of(found: &'a SegmentFile, end: Option<SegmentEnd>) -> Option<Link<'a>> {
        match &found.content {
            Content::Used { id, start, first, prev, file_bytes, is_recycled } => Some(Link {
                id: *id,
                start,
                first: *first,
                prev: *prev,
                file_bytes: *file_bytes,
                is_recycled: *is_recycled,
                end,
            }),
            Content::Unused | Content::Damaged { .. } => None,
        }
    }
}
