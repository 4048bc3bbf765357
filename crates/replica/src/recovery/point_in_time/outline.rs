//! Recovery with one log in memory at a time.
//!
//! A first pass replays each log alone, and writes its [outline](quorate_keyspace::Keyspace::outline) to a
//! temporary file. The outlines are replayed together to find a consistent cut. A second pass replays each
//! log up to that cut.

use std::collections::VecDeque;
use std::io::{self, BufRead, BufReader, BufWriter, Read, Seek, Write};

use bytes::{Buf, BufMut};
use quorate_keyspace::Outcome;
use quorate_log::Entry;

use super::RecoveryTarget;
use super::replay::{Replay, Source, too_new};
use crate::backup::Base;
use crate::codec::EntryKind;

/// How far an outline reaches beyond a target time. This is far more than any transaction lasts.
const MARGIN_MS: u64 = 3_600_000;
/// The index, term, kind and length of an entry.
const HEADER_BYTES: usize = 21;

/// A temporary file.
pub trait ScratchFile: Read + Write + Seek {}

impl<T: Read + Write + Seek> ScratchFile for T {}

/// Creates an empty temporary file.
pub type NewScratchFile<'a> = &'a dyn Fn() -> io::Result<Box<dyn ScratchFile>>;

/// The entries of an outline.
pub(super) struct OutlineFile {
    file: BufReader<Box<dyn ScratchFile>>,
    /// Why the log cannot be read beyond them. That matters only if the recovery needs more.
    error: Option<io::Error>,
}

impl OutlineFile {
    /// The next entry, or none at the end.
    pub(super) fn read(&mut self) -> io::Result<VecDeque<Entry>> {
        if self.file.fill_buf()?.is_empty() {
            return match &self.error {
                Some(error) => Err(io::Error::new(error.kind(), error.to_string())),
                None => Ok(VecDeque::new()),
            };
        }

        let mut header = [0; HEADER_BYTES];
        self.file.read_exact(&mut header)?;
        let mut header = &header[..];
        let index = header.get_u64_le();
        let term = header.get_u64_le();
        let kind = header.get_u8();

        let mut payload = vec![0; header.get_u32_le() as usize];
        self.file.read_exact(&mut payload)?;
        Ok([Entry { index, term, kind, payload: payload.into() }].into())
    }
}

/// Appends an entry to the file of an outline.
fn write_entry(out: &mut impl Write, entry: &Entry) -> io::Result<()> {
    let mut header = Vec::with_capacity(HEADER_BYTES);
    header.put_u64_le(entry.index);
    header.put_u64_le(entry.term);
    header.put_u8(entry.kind);
    header.put_u32_le(entry.payload.len() as u32);

    out.write_all(&header)?;
    out.write_all(&entry.payload)
}

impl Replay {
    /// Replays log `shard` as far as `target` may need it, and returns the replay of its outline.
    pub(super) fn into_outline(
        mut self,
        shard: usize,
        target: RecoveryTarget,
        file: Box<dyn ScratchFile>,
    ) -> io::Result<Self> {
        let base =
            Base { keyspace: self.keyspace.outline(shard), horizon: self.horizon, tail: VecDeque::new() };

        let mut out = BufWriter::new(file);
        let error = loop {
            let entry = match self.next_outlined(shard, target) {
                Ok(Some(entry)) => entry,
                Ok(None) => break None,
                // The target may precede the error, so only a read beyond these entries reports it.
                Err(error) => break Some(error),
            };
            write_entry(&mut out, &entry)?;
            if self.is_beyond_margin(&entry, target) {
                break None;
            }
        };

        let mut file = out.into_inner().map_err(io::IntoInnerError::into_error)?;
        file.rewind()?;
        let mut outline =
            Self::from_base(base, Source::Outline(OutlineFile { file: BufReader::new(file), error }));
        outline.timestamps = self.timestamps;
        Ok(outline)
    }

    /// Whether an entry is so much later than a target time that the recovery needs nothing after it.
    fn is_beyond_margin(&mut self, entry: &Entry, target: RecoveryTarget) -> bool {
        let RecoveryTarget::Time(ms) = target else { return false };
        if self.due_ms(entry) <= ms.saturating_add(MARGIN_MS) {
            return false;
        }

        // The clock of this entry may have been wrong. If the survey fails, the outline must not end here,
        // because the survey of its replay may succeed.
        let survey = self.timestamps.survey(entry.index, ms);
        self.due_until = if survey.error.is_some() { u64::MAX } else { survey.returns_until.unwrap_or(0) };
        self.due_until == 0
    }

    /// Applies the next entry, and returns its outline.
    fn next_outlined(&mut self, shard: usize, target: RecoveryTarget) -> io::Result<Option<Entry>> {
        let Some(entry) = self.take_next()? else { return Ok(None) };
        if entry.kind != EntryKind::Batch as u8 {
            self.keyspace.apply_blank(entry.index, entry.term);
            return Ok(Some(entry));
        }

        let is_split = match target {
            RecoveryTarget::Before(point) => point.shard == shard && point.entry == entry.index,
            RecoveryTarget::Newest | RecoveryTarget::Time(_) => false,
        };
        let (applied, payload) =
            self.keyspace.apply_and_outline(entry.index, entry.term, &entry.payload, is_split);
        if applied.outcome == Outcome::Unsupported {
            return Err(too_new(&entry));
        }
        Ok(Some(Entry { payload: payload.into(), ..entry }))
    }
}
