//! The first message of a cluster bus connection. It is one frame, and names both ends.

use std::io;

/// Starts every connection, so that a stray client is detected.
pub const MAGIC: u64 = u64::from_be_bytes(*b"QUORATE\x01");
/// The maximum message size before the peer is authenticated.
pub const HANDSHAKE_BYTES_MAX: usize = 4 << 10;
/// Header of a frame: payload length with [`LAST`] in the top bit, then the CRC-32C of the payload.
pub const HEADER_BYTES: usize = 8;
/// Marks the last frame of a message.
pub const LAST: u32 = 1 << 31;

/// Parses a single-frame message at the start of `bytes`. Returns `None` if more bytes are needed.
pub fn first_message(bytes: &[u8], limit: usize) -> io::Result<Option<&[u8]>> {
    let Some((header, rest)) = bytes.split_first_chunk::<HEADER_BYTES>() else { return Ok(None) };
    let (word, crc) = header.split_at(4);
    let word = u32::from_le_bytes(word.try_into().expect("four bytes"));
    let crc = u32::from_le_bytes(crc.try_into().expect("four bytes"));
    let len = (word & !LAST) as usize;
    if word & LAST == 0 || len > limit {
        return Err(bad(format!("expected a single-frame message of at most {limit} bytes")));
    }
    match rest.get(..len) {
        None => Ok(None),
        Some(payload) if crc32c::crc32c(payload) == crc => Ok(Some(payload)),
        Some(_) => Err(bad("a frame has a wrong checksum".to_owned())),
    }
}

/// Extracts the caller's and the callee's node IDs from the first bytes of a connection, for a proxy between
/// nodes. Returns `None` if more bytes are needed. A node without an ID calls as 0. Fails if this is not a
/// cluster bus connection.
pub fn caller(bytes: &[u8]) -> io::Result<Option<(u64, u64)>> {
    let Some(message) = first_message(bytes, HANDSHAKE_BYTES_MAX)? else { return Ok(None) };
    match postcard::from_bytes::<(u64, u16, u64, u64, u64)>(message) {
        Ok((MAGIC, _version, _cluster, from, to)) => Ok(Some((from, to))),
        _ => Err(bad("not the handshake of a node".to_owned())),
    }
}

fn bad(message: String) -> io::Error {
    io::Error::new(io::ErrorKind::InvalidData, message)
}
