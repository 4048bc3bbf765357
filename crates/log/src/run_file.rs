//! The `run` file: state that one run of the node leaves for the next, like PostgreSQL's control file.

use std::path::{Path, PathBuf};

use bytes::{Buf, BufMut, Bytes, BytesMut};
use quorate_env::Op;

use crate::options::Durability;
use crate::replace::replace_ops;
use crate::segment::FORMAT;

const NAME: &str = "run";
const MAGIC: [u8; 8] = *b"QUORRUN\n";
const FIXED_BYTES: usize = 8 + 4 + 4 + 8 + 8 + 1 + 1 + 2 + 24 + 2;
const BOOT_ID_BYTES_MAX: usize = 1024;
/// A flag beside the bits of [`Suspicion`]. Releases without a watermark ignore it, and clear it when they
/// start.
const HAS_WATERMARK: u8 = 1 << 7;

/// The maximum size of the file.
pub(crate) const RUN_FILE_BYTES_MAX: usize = FIXED_BYTES + BOOT_ID_BYTES_MAX;

/// Where the log ended at a clean shutdown.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct CleanEnd {
    pub(crate) segment: u64,
    pub(crate) lsn: u64,
    /// The checksum of the last record's header.
    pub(crate) chain: u32,
}

/// The reasons to suspect that acknowledged data was lost. They are kept until the replicas have caught up.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub(crate) struct Suspicion {
    pub(crate) last_group_damaged: bool,
    pub(crate) unsynced_lost: bool,
    pub(crate) vote_lost: bool,
    pub(crate) discarded: bool,
    /// No watermark proves that the tail is complete. See
    /// [`Recovery::torn_by_crash`](crate::Recovery::torn_by_crash).
    pub(crate) torn_by_crash: bool,
}

impl Suspicion {
    fn bits(self) -> u8 {
        u8::from(self.last_group_damaged)
            | u8::from(self.unsynced_lost) << 1
            | u8::from(self.vote_lost) << 2
            | u8::from(self.discarded) << 3
            | u8::from(self.torn_by_crash) << 4
    }

    fn from_bits(bits: u8) -> Suspicion {
        Suspicion {
            last_group_damaged: bits & 1 != 0,
            unsynced_lost: bits & 2 != 0,
            vote_lost: bits & 4 != 0,
            discarded: bits & 8 != 0,
            torn_by_crash: bits & 16 != 0,
        }
    }
}

/// The contents of the `run` file.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct RunFile {
    /// The run number, incremented at each start.
    pub(crate) number: u64,
    /// The newest segment when this was written. If it is missing, files were lost.
    pub(crate) newest_segment: u64,
    pub(crate) durability: Durability,
    pub(crate) suspicion: Suspicion,
    /// Set by a clean shutdown, cleared by the next start.
    pub(crate) clean: Option<CleanEnd>,
    pub(crate) boot_id: String,
    /// The run maintains the `watermark` file. Otherwise that file is absent or out of date.
    pub(crate) has_watermark: bool,
}

impl RunFile {
    pub(crate) fn path(dir: &Path) -> PathBuf {
        dir.join(NAME)
    }

    /// The operations that replace the file atomically and durably.
    pub(crate) fn replace_ops(&self, dir: &Path) -> Vec<Op> {
        replace_ops(dir, NAME, self.encode())
    }

    /// The size of the file.
    pub(crate) fn bytes(&self) -> usize {
        FIXED_BYTES + truncated(&self.boot_id).len()
    }

    fn encode(&self) -> Bytes {
        let boot_id = truncated(&self.boot_id);
        let end = self.clean.unwrap_or(CleanEnd { segment: 0, lsn: 0, chain: 0 });
        let mut out = BytesMut::with_capacity(FIXED_BYTES + boot_id.len());
        out.put_slice(&MAGIC);
        out.put_u32_le(FORMAT);
        out.put_u32_le(0);
        out.put_u64_le(self.number);
        out.put_u64_le(self.newest_segment);
        out.put_u8(match self.durability {
            Durability::Always => 0,
            Durability::EverySecond => 1,
        });
        out.put_u8(self.suspicion.bits() | if self.has_watermark { HAS_WATERMARK } else { 0 });
        out.put_u16_le(u16::from(self.clean.is_some()));
        out.put_u64_le(end.segment);
        out.put_u64_le(end.lsn);
        out.put_u64_le(u64::from(end.chain));
        out.put_u16_le(u16::try_from(boot_id.len()).expect("boot ids are limited"));
        out.put_slice(boot_id.as_bytes());
        let crc = checksum(&out);
        out[12..16].copy_from_slice(&crc.to_le_bytes());
        out.freeze()
    }

    /// Returns `None` if the file is damaged, and `Err` with the format version of a newer release.
    pub(crate) fn decode(bytes: &[u8]) -> Result<Option<RunFile>, u32> {
        if bytes.len() < FIXED_BYTES || !bytes.starts_with(&MAGIC) {
            return Ok(None);
        }
        let crc = checksum(bytes);
        let mut rest = &bytes[MAGIC.len()..];
        let format = rest.get_u32_le();
        if rest.get_u32_le() != crc {
            return Ok(None);
        }
        if format != FORMAT {
            return Err(format);
        }

        let number = rest.get_u64_le();
        let newest_segment = rest.get_u64_le();
        let durability = if rest.get_u8() == 0 { Durability::Always } else { Durability::EverySecond };
        let flags = rest.get_u8();
        let suspicion = Suspicion::from_bits(flags);
        let is_clean = rest.get_u16_le() != 0;
        let segment = rest.get_u64_le();
        let lsn = rest.get_u64_le();
        let chain = rest.get_u64_le() as u32;
        let clean = is_clean.then_some(CleanEnd { segment, lsn, chain });
        let boot_id_len = usize::from(rest.get_u16_le());
        let boot_id = rest.get(..boot_id_len).and_then(|b| std::str::from_utf8(b).ok());
        Ok(boot_id.map(|boot_id| RunFile {
            number,
            newest_segment,
            durability,
            suspicion,
            clean,
            boot_id: boot_id.to_owned(),
            has_watermark: flags & HAS_WATERMARK != 0,
        }))
    }
}

/// The CRC of everything except the checksum field.
fn checksum(bytes: &[u8]) -> u32 {
    crc32c::crc32c_append(crc32c::crc32c(&bytes[..12]), &bytes[16..])
}

/// Truncates a boot ID to the length that the file stores. Compare only truncated IDs.
pub(crate) fn truncated(boot_id: &str) -> &str {
    let mut end = boot_id.len().min(BOOT_ID_BYTES_MAX);
    while !boot_id.is_char_boundary(end) {
        end -= 1;
    }
    &boot_id[..end]
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn it_reads_back_and_every_flipped_bit_is_seen() {
        let run = RunFile {
            number: 3,
            newest_segment: 9,
            durability: Durability::EverySecond,
            suspicion: Suspicion { unsynced_lost: true, ..Suspicion::default() },
            clean: Some(CleanEnd { segment: 9, lsn: 1234, chain: u32::MAX }),
            boot_id: "a boot".to_owned(),
            has_watermark: true,
        };
        let bytes = run.encode();
        assert_eq!(RunFile::decode(&bytes), Ok(Some(run)));
        for bit in 0..bytes.len() * 8 {
            let mut damaged = bytes.to_vec();
            damaged[bit / 8] ^= 1 << (bit % 8);
            assert_eq!(RunFile::decode(&damaged), Ok(None), "bit {bit}");
        }
        for len in 0..bytes.len() {
            assert_eq!(RunFile::decode(&bytes[..len]), Ok(None), "cut to {len}");
        }
    }
}
