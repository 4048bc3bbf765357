//! The encoding of an entry in the log archive. A replica also uses it to give entries to the node that ships
//! them.

use bytes::BufMut;
use quorate_log::Entry;

/// Size of an entry's length and checksum.
pub(crate) const FRAME_BYTES: usize = 8;
/// Size of an entry's index, term and kind.
pub(crate) const HEAD_BYTES: usize = 17;

/// Appends an encoded entry to `out`.
pub(crate) fn append_entry(out: &mut Vec<u8>, entry: &Entry) {
    let begin = out.len();
    out.put_u32_le((HEAD_BYTES + entry.payload.len()) as u32);
    out.put_u32_le(0);
    out.put_u64_le(entry.index);
    out.put_u64_le(entry.term);
    out.put_u8(entry.kind);
    out.put_slice(&entry.payload);
    let crc = crc32c::crc32c(&out[begin + FRAME_BYTES..]);
    out[begin + 4..begin + FRAME_BYTES].copy_from_slice(&crc.to_le_bytes());
}
