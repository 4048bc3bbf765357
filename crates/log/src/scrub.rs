//! Verifies the files of an open log, for scrubbing.

use std::path::Path;
use std::sync::Arc;

use crate::record::{HEADER_BYTES, Header};
use crate::report::Damage;
use crate::run_file::RunFile;
use crate::segment::{DecodedHeader, SEGMENT_HEADER_BYTES, Segment, SegmentId};
use crate::state::LogState;
use crate::votes::{self, Votes};
use crate::watermark::{self, Watermark};

/// Checks one of the files `run`, `votes` and `watermark`. The caller reads the file.
pub struct ControlFileCheck {
    path: Arc<Path>,
    bytes: usize,
    kind: ControlFile,
}

enum ControlFile {
    Run,
    Votes { shards: u32 },
    Watermark,
}

impl ControlFileCheck {
    /// The checks of a writable log.
    pub(crate) fn all(state: &LogState) -> Vec<Self> {
        let Some(mark) = state.watermark.filter(|_| state.check_writable().is_ok()) else {
            return Vec::new();
        };
        let dir = &state.dir;
        let shards = state.votes.shards();
        let mut checks = vec![
            Self { path: RunFile::path(dir).into(), bytes: state.run.bytes(), kind: ControlFile::Run },
            Self { path: Watermark::path(dir), bytes: watermark::FILE_BYTES, kind: ControlFile::Watermark },
        ];
        // The file is shorter while a shard's first vote is being saved.
        if mark.votes == shards {
            let kind = ControlFile::Votes { shards };
            checks.push(Self { path: Votes::path(dir).into(), bytes: state.votes.bytes(), kind });
        }
        checks
    }

    /// The file.
    #[must_use]
    pub fn path(&self) -> &Path {
        &self.path
    }

    /// How many bytes of the file are to be checked.
    #[must_use]
    pub fn bytes(&self) -> usize {
        self.bytes
    }

    /// Whether these bytes are intact.
    #[must_use]
    pub fn check(&self, file: &[u8]) -> bool {
        match self.kind {
            ControlFile::Run => matches!(RunFile::decode(file), Ok(Some(_))),
            ControlFile::Votes { shards } => votes::intact_slots(file) >= shards as usize,
            ControlFile::Watermark => !Watermark::copies(file).contains(&None),
        }
    }
}

/// Checks the durable part of one segment against its checksums. The caller reads the file.
pub struct SegmentCheck {
    segment: Segment,
    bytes: u64,
    /// The LSN of the current record, or `None` within the segment's header.
    lsn: Option<u64>,
    /// The bytes so far of a header.
    partial: Vec<u8>,
    /// Set within the payload of a record.
    payload: Option<PayloadCheck>,
}

/// The progress within the payload of one record.
struct PayloadCheck {
    header: Header,
    bytes_left: usize,
    /// The checksum of the bytes so far.
    crc: u32,
}

impl SegmentCheck {
    /// `end` is the LSN up to which the segment is checked.
    pub(crate) fn new(segment: Segment, end: u64) -> Self {
        Self { bytes: segment.offset(end), segment, lsn: None, partial: Vec::new(), payload: None }
    }

    /// The segment's file.
    #[must_use]
    pub fn path(&self) -> &Arc<Path> {
        &self.segment.path
    }

    /// How many bytes of the file are to be checked.
    #[must_use]
    pub fn bytes(&self) -> u64 {
        self.bytes
    }

    /// The least size of the file, including its preallocated space.
    #[must_use]
    pub fn file_bytes(&self) -> u64 {
        self.bytes.max(self.segment.file_bytes)
    }

    /// The record or the header at which [`Self::check`] has failed.
    #[must_use]
    pub fn damage(&self) -> Damage {
        let file = self.path().to_path_buf();
        let offset = self.lsn.map_or(0, |lsn| self.segment.offset(lsn));
        Damage { file, offset, reason: "a checksum is wrong".to_owned(), below_durable: true }
    }

    /// Checks the next bytes of the file. Returns false at a wrong checksum.
    pub fn check(&mut self, mut bytes: &[u8]) -> bool {
        loop {
            if let Some(payload) = &mut self.payload {
                let (part, rest) = bytes.split_at(bytes.len().min(payload.bytes_left));
                bytes = rest;
                payload.bytes_left -= part.len();
                payload.crc = crc32c::crc32c_append(payload.crc, part);
                if payload.bytes_left > 0 {
                    return true;
                }
                if payload.crc != payload.header.payload_crc {
                    return false;
                }
                self.lsn = self.lsn.map(|lsn| lsn + payload.header.size());
                self.payload = None;
            }

            // A header may span two calls, so it is collected first.
            let header_bytes = if self.lsn.is_some() { HEADER_BYTES } else { SEGMENT_HEADER_BYTES as usize };
            let (part, rest) = bytes.split_at(bytes.len().min(header_bytes - self.partial.len()));
            bytes = rest;
            self.partial.extend_from_slice(part);
            if self.partial.len() < header_bytes {
                return true;
            }
            if !self.check_header() {
                return false;
            }
            self.partial.clear();
        }
    }

    /// Checks the collected header of the segment or of a record. If it is valid, continues behind it.
    fn check_header(&mut self) -> bool {
        let id = self.segment.id;
        if let Some(lsn) = self.lsn {
            let Some(header) = Header::decode(&self.partial, id.seed(), lsn) else { return false };
            self.payload = Some(PayloadCheck { header, bytes_left: header.len as usize, crc: 0 });
        } else {
            let DecodedHeader::Valid(..) = SegmentId::decode_header(&self.partial, id.number) else {
                return false;
            };
            self.lsn = Some(self.segment.start);
        }
        true
    }
}
