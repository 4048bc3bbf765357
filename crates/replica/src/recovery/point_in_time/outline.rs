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
use super::replay::{Replay, Source, time_of, too_new};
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
            return self
                .error
                .as_ref()
                .map_or(Ok(VecDeque::new()), |error| Err(io::Error::new(error.kind(), error.to_string())));
        }
        let mut header = [0; HEADER_BYTES];
        self.file.read_exact(&mut header)?;
        let mut header = &header[..];
        let (index, term, kind) = (header.get_u64_le(), header.get_u64_le(), header.get_u8());
        let mut payload = vec![0; header.get_u32_le() as usize];
        self.file.read_exact(&mut payload)?;
        Ok([Entry { index, term, kind, payload: payload.into() }].into())
    }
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
        let (mut out, mut error) = (BufWriter::new(file), None);
        while let Some(entry) =
            self.next_outlined(shard, target).unwrap_or_else(|failure| error.replace(failure).and(None))
        {
            let mut header = Vec::with_capacity(HEADER_BYTES);
            header.put_u64_le(entry.index);
            header.put_u64_le(entry.term);
            header.put_u8(entry.kind);
            header.put_u32_le(entry.payload.len() as u32);
            out.write_all(&header).and_then(|()| out.write_all(&entry.payload))?;
            if matches!(target, RecoveryTarget::Time(ms) if time_of(&entry) > Some(ms.saturating_add(MARGIN_MS)))
            {
                break;
            }
        }
        let mut file = out.into_inner().map_err(io::IntoInnerError::into_error)?;
        file.rewind()?;
        Ok(Self::from_base(base, Source::Outline(OutlineFile { file: BufReader::new(file), error })))
    }

    /// Applies the next entry, and returns its outline.
    fn next_outlined(&mut self, shard: usize, target: RecoveryTarget) -> io::Result<Option<Entry>> {
        let Some(entry) = self.take_next()? else { return Ok(None) };
        if entry.kind != EntryKind::Batch as u8 {
            self.keyspace.apply_blank(entry.index, entry.term);
            return Ok(Some(entry));
        }
        let is_split = matches!(target, RecoveryTarget::Before(point) if (point.shard, point.entry) == (shard, entry.index));
        match self.keyspace.apply_and_outline(entry.index, entry.term, &entry.payload, is_split) {
            (applied, _) if applied.outcome == Outcome::Unsupported => Err(too_new(&entry)),
            (_, payload) => Ok(Some(Entry { payload: payload.into(), ..entry })),
        }
    }
}
