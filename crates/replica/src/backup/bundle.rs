//! The base backup of several shards: one file with a snapshot per shard, plus the log entries that bring all
//! shards to a consistent point.
//!
//! ```text
//! file     MAGIC, shards u32, row × shards, CRC-32C of all that, (snapshot, entries) × shards
//! row      (index, term, horizon, bytes of the snapshot, bytes of the entries) u64
//! ```
//!
//! Integers are little-endian. Each snapshot is a snapshot file, byte for byte. Entries are encoded as in the
//! [log archive](super::log_archive).

use std::collections::VecDeque;
use std::io;

use bytes::{Buf, BufMut};
use quorate_env::Env;
use quorate_keyspace::SHARDS_MAX;

use super::{Base, DAMAGE_ADVICE, TAIL_BYTES_MAX, log_archive};
use crate::codec::unsupported_version::other_version;
use crate::snapshot::load::load;
use crate::snapshot::{Reader, SnapshotFile, Verifier};

/// The first bytes of a bundle. The last byte is the format version.
const MAGIC: &[u8; 8] = b"QUORSHD\x01";
/// Size of the magic, the shard count and the checksum.
const FRAME_BYTES: usize = 16;
const ROW_BYTES: usize = 40;

/// One shard's row in the header.
#[derive(Debug, Clone, Copy)]
pub(crate) struct ShardHeader {
    /// Index and term of the last entry in the snapshot.
    pub(crate) last: (u64, u64),
    /// No snapshot of another shard depends on entries after this index.
    pub(crate) horizon: u64,
    pub(crate) snapshot_bytes: u64,
    pub(crate) tail_bytes: u64,
}

/// Whether `bytes` start a bundle of any format version.
pub(super) fn has_magic(bytes: &[u8]) -> bool {
    bytes.starts_with(&MAGIC[..MAGIC.len() - 1])
}

pub(crate) fn encode_header(rows: &[ShardHeader]) -> Vec<u8> {
    let mut out = MAGIC.to_vec();
    out.put_u32_le(rows.len() as u32);
    for row in rows {
        let (index, term) = row.last;
        for number in [index, term, row.horizon, row.snapshot_bytes, row.tail_bytes] {
            out.put_u64_le(number);
        }
    }
    out.put_u32_le(crc32c::crc32c(&out));
    out
}

fn header_bytes(shards: usize) -> usize {
    FRAME_BYTES + shards * ROW_BYTES
}

fn damaged(why: &str) -> io::Error {
    io::Error::new(io::ErrorKind::InvalidData, format!("the backup is damaged: {why}. {DAMAGE_ADVICE}"))
}

/// Parses the header. Returns `None` if more bytes are needed.
fn rows(bytes: &[u8]) -> io::Result<Option<Vec<ShardHeader>>> {
    if bytes.len() < FRAME_BYTES {
        return Ok(None);
    }

    let mut rest = &bytes[MAGIC.len() - 1..];
    let format = rest.get_u8();
    let known = MAGIC[MAGIC.len() - 1];
    if format != known {
        return Err(other_version(format!("the backup has format {format}, this version reads {known}")));
    }

    let shards = rest.get_u32_le() as usize;
    if !(1..=SHARDS_MAX).contains(&shards) {
        return Err(damaged("its shard count is invalid"));
    }
    if bytes.len() < header_bytes(shards) {
        return Ok(None);
    }

    let row = |_| {
        let [index, term, horizon, snapshot_bytes, tail_bytes] = [(); 5].map(|()| rest.get_u64_le());
        ShardHeader { last: (index, term), horizon, snapshot_bytes, tail_bytes }
    };
    let rows: Vec<ShardHeader> = (0..shards).map(row).collect();

    // Encoding the rows again computes the checksum that the header must have.
    let is_intact = bytes.starts_with(&encode_header(&rows));
    if !is_intact || rows.iter().any(|row| row.tail_bytes > TAIL_BYTES_MAX as u64) {
        return Err(damaged("its header has a wrong checksum"));
    }
    Ok(Some(rows))
}

/// Reads the header of a bundle. Blocks.
pub(super) fn read_header(env: &Env, file: &SnapshotFile) -> io::Result<Vec<ShardHeader>> {
    rows(&env.disk.read(&file.path, 0, header_bytes(SHARDS_MAX))?)?
        .ok_or_else(|| damaged("it ends too early"))
}

/// Loads one shard of a bundle. Blocks.
pub(super) fn read(env: &Env, file: &SnapshotFile, shard: usize) -> io::Result<Base> {
    let rows = read_header(env, file)?;

    let after =
        |at: u64, row: &ShardHeader| at.saturating_add(row.snapshot_bytes).saturating_add(row.tail_bytes);
    let at = rows.iter().take(shard).fold(header_bytes(rows.len()) as u64, after);
    let row = rows
        .get(shard)
        .filter(|row| after(at, row) <= file.bytes)
        .ok_or_else(|| damaged("it ends too early"))?;

    let keyspace = load(Reader::open_at(env, file, at, DAMAGE_ADVICE)?)?;
    let tail = env.disk.read(&file.path, at + row.snapshot_bytes, row.tail_bytes as usize)?;
    Ok(Base { keyspace, horizon: row.horizon, tail: log_archive::entries(tail).map_err(damaged)? })
}

/// Verifies a base backup of one or several shards while it is streamed.
#[derive(Default)]
pub struct BackupVerifier {
    /// Buffers the header, or a shard's entries, until they are complete.
    pending: Vec<u8>,
    /// Whether the backup is a single snapshot rather than a bundle.
    is_snapshot: bool,
    /// Index and term of the last entry in each snapshot. Empty until the header of a bundle has been read.
    lasts: Vec<(u64, u64)>,
    /// The shards, and their byte counts, that are still expected.
    rows: VecDeque<ShardHeader>,
    snapshot: Verifier,
}

impl BackupVerifier {
    /// Verifies the next bytes.
    ///
    /// # Errors
    /// If the backup is damaged or was written by a newer version.
    pub fn update(&mut self, bytes: &[u8]) -> io::Result<()> {
        if self.is_snapshot {
            return self.snapshot.check(bytes);
        }
        if !self.lasts.is_empty() {
            return self.update_shards(bytes);
        }

        // The first bytes show the kind of backup.
        let begin = [&std::mem::take(&mut self.pending), bytes].concat();
        if begin.len() >= MAGIC.len() && !has_magic(&begin) {
            self.is_snapshot = true;
            return self.snapshot.check(&begin);
        }

        let Some(rows) = rows(&begin)? else {
            self.pending = begin;
            return Ok(());
        };
        self.lasts = rows.iter().map(|row| row.last).collect();
        self.rows = rows.into();
        self.update_shards(&begin[header_bytes(self.rows.len())..])
    }

    /// Verifies bytes after the header of a bundle.
    fn update_shards(&mut self, mut bytes: &[u8]) -> io::Result<()> {
        while !bytes.is_empty() {
            let row = self.rows.front_mut().ok_or_else(|| damaged("it has extra bytes after its end"))?;
            let snapshot = take_up_to(&mut bytes, &mut row.snapshot_bytes);
            let tail = take_up_to(&mut bytes, &mut row.tail_bytes);
            self.snapshot.check(snapshot)?;
            self.pending.extend_from_slice(tail);

            if row.snapshot_bytes == 0 && row.tail_bytes == 0 {
                std::mem::take(&mut self.snapshot).finish()?;
                log_archive::entries(std::mem::take(&mut self.pending).into()).map_err(damaged)?;
                self.rows.pop_front();
            }
        }
        Ok(())
    }

    /// Index and term of the last entry in the snapshot of each shard except shard 0. `None` until the header
    /// has been read.
    #[must_use]
    pub fn other_shards(&self) -> Option<&[(u64, u64)]> {
        if self.is_snapshot { Some(&[]) } else { self.lasts.get(1..) }
    }

    /// Checks that the backup is complete.
    ///
    /// # Errors
    /// If it is truncated.
    pub fn finish(&self) -> io::Result<()> {
        if self.lasts.is_empty() {
            return self.snapshot.finish();
        }
        if self.rows.is_empty() { Ok(()) } else { Err(damaged("it ends too early")) }
    }
}

/// Splits at most `left` bytes off the start of `bytes`, and subtracts them from `left`.
fn take_up_to<'a>(bytes: &mut &'a [u8], left: &mut u64) -> &'a [u8] {
    let (taken, rest) = bytes.split_at((*left).min(bytes.len() as u64) as usize);
    *bytes = rest;
    *left -= taken.len() as u64;
    taken
}
