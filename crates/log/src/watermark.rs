//! The `watermark` file: a second record of how far the log reaches, so that a missing tail is not mistaken
//! for one that was never written (R193).
//!
//! Each group commit overwrites the record after its own write and fsync, and before it completes. That write
//! is not fsynced. After a crash of the process the record is exact, because the page cache survives. After a
//! crash of the operating system it may be out of date, but it never claims too much.
//!
//! A group commit writes two adjacent copies at once. The background fsync writes a third, the *checkpoint*,
//! into the next sector.

use std::io;
use std::path::Path;
use std::sync::Arc;

use bytes::{Buf, BufMut, Bytes};
use quorate_env::{Disk, Op};

use crate::replace::replace_ops;
use crate::scan::read_full;

const NAME: &str = "watermark";
const MAGIC: [u8; 8] = *b"QUORWMK\n";
const RECORD_BYTES: usize = 8 + 5 * 8 + 3 * 4;
const CHECKPOINT_AT: usize = 512;

/// The size of the file without the [commit marks](crate::commit_marks).
pub(crate) const FILE_BYTES: usize = CHECKPOINT_AT + RECORD_BYTES;

/// What a log directory must contain. The default claims nothing.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub(crate) struct Watermark {
    /// The run that wrote it.
    pub(crate) run: u64,
    /// The number of the newest segment. Its start record names the older ones.
    pub(crate) segment: u64,
    /// The least size of that segment's file.
    pub(crate) file_bytes: u64,
    /// The LSN up to which the operating system has accepted the log.
    pub(crate) written: u64,
    /// The LSN up to which the log is fsynced.
    pub(crate) durable: u64,
    /// The number of shards with a durable vote.
    pub(crate) votes: u32,
    /// The [hash](boot_hash) of the boot ID. `written` holds only during this boot.
    pub(crate) boot: u32,
}

/// The short form of a boot ID.
pub(crate) fn boot_hash(boot_id: &str) -> u32 {
    crc32c::crc32c(boot_id.as_bytes())
}

impl Watermark {
    pub(crate) fn path(dir: &Path) -> Arc<Path> {
        dir.join(NAME).into()
    }

    /// Reads the file during the boot `boot`. Returns `None` if it is missing, or more damaged than a crash
    /// can explain.
    pub(crate) fn read(disk: &dyn Disk, dir: &Path, boot: u32) -> io::Result<Option<Watermark>> {
        let path = Self::path(dir);
        if disk.len(&path)?.is_none() {
            return Ok(None);
        }
        let [first, second, checkpoint] = Self::copies(&read_full(disk, &path, 0, FILE_BYTES)?);

        // During its own boot, the checkpoint would pass for an exact record, although it may be out of date.
        let newest = first.or(second).or(checkpoint.filter(|checkpoint| checkpoint.boot != boot));
        let durable = checkpoint.map_or(0, |checkpoint| checkpoint.durable);
        Ok(newest.map(|newest| Watermark { durable: newest.durable.max(durable), ..newest }))
    }

    /// The three records in the contents of the file.
    pub(crate) fn copies(file: &[u8]) -> [Option<Watermark>; 3] {
        [0, RECORD_BYTES, CHECKPOINT_AT].map(|at| Self::decode(file.get(at..at + RECORD_BYTES)?))
    }

    /// The LSN that the log must reach during the boot `boot`.
    pub(crate) fn required_end(&self, boot: u32) -> u64 {
        if boot == self.boot { self.written.max(self.durable) } else { self.durable }
    }

    /// The write of a group commit.
    pub(crate) fn write_op(&self, path: &Arc<Path>) -> Op {
        Op::Write { path: path.clone(), offset: 0, bufs: vec![self.encode().repeat(2).into()] }
    }

    /// The operations that make the file durable. They must follow an fsync of the log up to `written`.
    pub(crate) fn checkpoint_ops(&self, dir: &Path) -> [Op; 3] {
        let path = Self::path(dir);
        let record = Watermark { durable: self.written, ..*self }.encode_checkpoint();
        let bufs = vec![Bytes::copy_from_slice(&record)];
        [
            Op::Write { path: path.clone(), offset: CHECKPOINT_AT as u64, bufs },
            Op::Sync { path: path.clone() },
            Op::Close { path },
        ]
    }

    /// The operations that replace the file atomically and durably.
    pub(crate) fn replace_ops(&self, dir: &Path) -> Vec<Op> {
        let mut file = self.encode().repeat(2);
        file.resize(CHECKPOINT_AT, 0);
        file.extend(self.encode_checkpoint());
        replace_ops(dir, NAME, file.into())
    }

    /// A checkpoint claims no file size, because a shutdown truncates the segment without a new checkpoint.
    fn encode_checkpoint(&self) -> [u8; RECORD_BYTES] {
        Watermark { file_bytes: 0, ..*self }.encode()
    }

    fn encode(&self) -> [u8; RECORD_BYTES] {
        let mut record = [0; RECORD_BYTES];
        let (fields, crc) = record.split_at_mut(RECORD_BYTES - 4);
        let mut out = &mut *fields;
        out.put_slice(&MAGIC);
        for field in [self.run, self.segment, self.file_bytes, self.written, self.durable] {
            out.put_u64_le(field);
        }
        out.put_u32_le(self.votes);
        out.put_u32_le(self.boot);
        crc.copy_from_slice(&crc32c::crc32c(fields).to_le_bytes());
        record
    }

    fn decode(record: &[u8]) -> Option<Watermark> {
        let (fields, crc) = record.split_at(RECORD_BYTES - 4);
        let mut fields =
            fields.strip_prefix(&MAGIC).filter(|_| crc == crc32c::crc32c(fields).to_le_bytes())?;
        let [run, segment, file_bytes, written, durable] = std::array::from_fn(|_| fields.get_u64_le());
        let votes = fields.get_u32_le();
        let boot = fields.get_u32_le();
        Some(Watermark { run, segment, file_bytes, written, durable, votes, boot })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_record_reads_back_and_every_flipped_bit_is_seen() {
        let mark = Watermark { run: 1, segment: 2, file_bytes: 3, written: 5, durable: 4, votes: 6, boot: 7 };
        assert_eq!(Watermark::decode(&mark.encode()), Some(mark));
        for bit in 0..RECORD_BYTES * 8 {
            let mut damaged = mark.encode();
            damaged[bit / 8] ^= 1 << (bit % 8);
            assert_eq!(Watermark::decode(&damaged), None, "bit {bit}");
        }
    }
}
