//! The framing of RDB files: opcodes, the checksum, and a writer.

use super::{CRC, FOOTER_LEN, Version, lzf, save};
use crate::value::Value;

/// The opcodes that can appear in place of a type byte.
pub mod opcode {
    /// Size hints for a slot.
    pub const SLOT_INFO: u8 = 244;
    /// The source code of a function library.
    pub const FUNCTION: u8 = 245;
    /// Auxiliary data of a module.
    pub const MODULE_AUX: u8 = 247;
    /// The LRU idle time of the next key.
    pub const IDLE: u8 = 248;
    /// The LFU frequency of the next key.
    pub const FREQUENCY: u8 = 249;
    /// An auxiliary field: a name and a value.
    pub const AUX: u8 = 250;
    /// Size hints for a database (`RESIZEDB` in Redis).
    pub const RESIZEDB: u8 = 251;
    /// The expiry time of the next key, in milliseconds.
    pub const EXPIRETIME_MS: u8 = 252;
    /// The expiry time of the next key, in seconds.
    pub const EXPIRETIME: u8 = 253;
    /// Selects the database of the following keys.
    pub const SELECT: u8 = 254;
    /// The end of the file. Only the checksum follows.
    pub const END: u8 = 255;
}

/// The running CRC-64 of a file.
#[derive(Clone)]
pub struct Checksum(crc::Digest<'static, u64, crc::Table<16>>);

impl Default for Checksum {
    fn default() -> Self {
        Self(CRC.digest())
    }
}

impl Checksum {
    /// Adds the next bytes.
    pub fn update(&mut self, bytes: &[u8]) {
        self.0.update(bytes);
    }

    /// The checksum of all bytes so far.
    pub fn value(&self) -> u64 {
        self.0.clone().finalize()
    }
}

/// Writes an RDB file of version 11 incrementally. The length of the file does not depend on the order of the
/// keys.
pub struct Writer {
    out: Vec<u8>,
    checksum: Checksum,
}

impl Default for Writer {
    fn default() -> Self {
        Self { out: b"REDIS0011".to_vec(), checksum: Checksum::default() }
    }
}

impl Writer {
    /// Appends an auxiliary field. Servers ignore names that they do not know.
    pub fn aux(&mut self, name: &str, text: &[u8]) {
        self.out.push(opcode::AUX);
        save::put_blob(&mut self.out, name.as_bytes());
        save::put_blob(&mut self.out, text);
    }

    /// Appends a function library.
    pub fn function(&mut self, source: &[u8]) {
        self.out.push(opcode::FUNCTION);
        save::put_blob(&mut self.out, source);
    }

    /// Appends a key. An expiry time of 0 means no TTL.
    pub fn key(&mut self, db: usize, key: &[u8], value: &Value, expires_at_ms: u64) {
        self.begin_key(db as u64, expires_at_ms);
        let begin = self.out.len();
        save::put_blob(&mut self.out, key);
        let kind_at = self.out.len();
        save::put_value(&mut self.out, value, Version::V11);
        // In a file, the type byte precedes the key.
        self.out[begin..=kind_at].rotate_right(1);
    }

    /// Like [`Self::key`], for a type byte and a value from another file of this version.
    pub fn serialized_key(&mut self, db: u64, key: &[u8], (kind, value): (u8, &[u8]), expires_at_ms: u64) {
        self.begin_key(db, expires_at_ms);
        self.out.push(kind);
        save::put_blob(&mut self.out, key);
        self.out.extend_from_slice(value);
    }

    fn begin_key(&mut self, db: u64, expires_at_ms: u64) {
        self.out.push(opcode::SELECT);
        save::put_length(&mut self.out, db);
        if expires_at_ms != 0 {
            self.out.push(opcode::EXPIRETIME_MS);
            self.out.extend_from_slice(&expires_at_ms.to_le_bytes());
        }
    }

    /// Returns the bytes appended since the last call.
    pub fn take(&mut self) -> Vec<u8> {
        self.checksum.update(&self.out);
        std::mem::take(&mut self.out)
    }

    /// Ends the file and returns its remaining bytes.
    pub fn finish(mut self) -> Vec<u8> {
        self.out.push(opcode::END);
        let mut rest = self.take();
        rest.extend_from_slice(&self.checksum.value().to_le_bytes());
        rest
    }
}

/// Wraps a value from an RDB file of `version` into a RESTORE payload.
pub fn payload(kind: u8, value: &[u8], version: u16) -> Vec<u8> {
    let mut out = Vec::with_capacity(1 + value.len() + FOOTER_LEN);
    out.push(kind);
    out.extend_from_slice(value);
    out.extend_from_slice(&version.to_le_bytes());
    out.extend_from_slice(&CRC.checksum(&out).to_le_bytes());
    out
}

/// Decompresses an LZF string. `None` if it is invalid or does not expand to `len` bytes.
pub fn decompress(packed: &[u8], len: usize) -> Option<Vec<u8>> {
    lzf::decompress(packed, len)
}

/// Converts a zipmap, the hash encoding before Redis 2.6, to the body of a plain RDB hash.
pub fn hash_of_zipmap(zipmap: &[u8]) -> Option<Vec<u8>> {
    let (mut rest, mut strings) = (zipmap.get(1..)?, Vec::new());
    loop {
        let len = match *rest.split_off_first()? {
            255 => break,
            254 => u32::from_le_bytes(rest.split_off(..4)?.try_into().ok()?) as usize,
            len => len.into(),
        };
        let spare = if strings.len() % 2 == 1 { *rest.split_off_first()? } else { 0 };
        strings.push(rest.split_off(..len)?);
        rest = rest.get(spare.into()..)?;
    }
    let mut out = Vec::new();
    save::put_length(&mut out, strings.len() as u64 / 2);
    strings.iter().for_each(|string| save::put_blob(&mut out, string));
    (rest.is_empty() && strings.len().is_multiple_of(2)).then_some(out)
}
