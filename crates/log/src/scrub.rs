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
        let (dir, shards) = (&state.dir, state.votes.shards());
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
    /// Within a payload: its record's header, the number of bytes left, and the checksum so far.
    payload: Option<(Header, usize, u32)>,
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
        let (file, offset) = (self.path().to_path_buf(), self.lsn.map_or(0, |lsn| self.segment.offset(lsn)));
        Damage { file, offset, reason: "a checksum is wrong".to_owned(), below_durable: true }
    }

    /// Checks the next bytes of the file. Returns false at a wrong checksum.
    pub fn check(&mut self, mut bytes: &[u8]) -> bool {
        let id = self.segment.id;
        loop {
            if let Some((header, left, crc)) = &mut self.payload {
                let (part, rest) = bytes.split_at(bytes.len().min(*left));
                (*left, *crc, bytes) = (*left - part.len(), crc32c::crc32c_append(*crc, part), rest);
                if *left > 0 || *crc != header.payload_crc {
                    return *left > 0;
                }
                (self.lsn, self.payload) = (self.lsn.map(|lsn| lsn + header.size()), None);
            }
            let wanted = if self.lsn.is_some() { HEADER_BYTES } else { SEGMENT_HEADER_BYTES as usize };
            let (part, rest) = bytes.split_at(bytes.len().min(wanted - self.partial.len()));
            self.partial.extend_from_slice(part);
            bytes = rest;
            if self.partial.len() < wanted {
                return true;
            }
            match self.lsn.map(|lsn| Header::decode(&self.partial, id.seed(), lsn)) {
                Some(Some(header)) => self.payload = Some((header, header.len as usize, 0)),
                None if matches!(
                    SegmentId::decode_header(&self.partial, id.number),
                    DecodedHeader::Valid(..)
                ) =>
                {
                    self.lsn = Some(self.segment.start);
                }
                _ => return false,
            }
            self.partial.clear();
        }
    }
}
