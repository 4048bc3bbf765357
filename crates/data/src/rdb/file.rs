//! What stands around values in a file of Redis.

use super::{CRC, FOOTER_LEN, Version, lzf, save};
use crate::value::Value;

/// What may stand in a file in the place of a value's type.
pub mod opcode {
    /// Sizes of a slot.
    pub const SLOT_INFO: u8 = 244;
    /// The source of a library.
    pub const FUNCTION: u8 = 245;
    /// What a module keeps beside keys.
    pub const MODULE_AUX: u8 = 247;
    /// For how long the next key was not used.
    pub const IDLE: u8 = 248;
    /// How often it was.
    pub const FREQUENCY: u8 = 249;
    /// A name and a text.
    pub const AUX: u8 = 250;
    /// Sizes of a database.
    pub const SIZES: u8 = 251;
    /// The deadline of the next key.
    pub const DEADLINE_MS: u8 = 252;
    /// The same in seconds.
    pub const DEADLINE_S: u8 = 253;
    /// The database of the next keys.
    pub const SELECT: u8 = 254;
    /// Only the checksum follows.
    pub const END: u8 = 255;
}

/// The checksum of a file so far.
#[derive(Clone)]
pub struct Checksum(crc::Digest<'static, u64, crc::Table<16>>);

impl Default for Checksum {
    fn default() -> Self {
        Self(CRC.digest())
    }
}

impl Checksum {
    /// Takes in the next bytes.
    pub fn update(&mut self, bytes: &[u8]) {
        self.0.update(bytes);
    }

    /// Of all so far.
    pub fn value(&self) -> u64 {
        self.0.clone().finalize()
    }
}

/// Writes a file of version 11, piece by piece. Its length does not depend on the order of the keys.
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
    /// Appends a name and a text. Servers pass over names that they do not know.
    pub fn aux(&mut self, name: &str, text: &[u8]) {
        self.out.push(opcode::AUX);
        save::put_blob(&mut self.out, name.as_bytes());
        save::put_blob(&mut self.out, text);
    }

    /// Appends a library of functions.
    pub fn function(&mut self, source: &[u8]) {
        self.out.push(opcode::FUNCTION);
        save::put_blob(&mut self.out, source);
    }

    /// Appends a key. A deadline of 0 is none.
    pub fn key(&mut self, db: usize, key: &[u8], value: &Value, deadline_ms: u64) {
        self.out.push(opcode::SELECT);
        save::put_length(&mut self.out, db as u64);
        if deadline_ms != 0 {
            self.out.push(opcode::DEADLINE_MS);
            self.out.extend_from_slice(&deadline_ms.to_le_bytes());
        }
        let begin = self.out.len();
        save::put_blob(&mut self.out, key);
        let kind_at = self.out.len();
        save::put_value(&mut self.out, value, Version::V11);
        // The type stands before the key.
        self.out[begin..=kind_at].rotate_right(1);
    }

    /// What was appended since the last call.
    pub fn take(&mut self) -> Vec<u8> {
        self.checksum.update(&self.out);
        std::mem::take(&mut self.out)
    }

    /// The rest of the file.
    pub fn finish(mut self) -> Vec<u8> {
        self.out.push(opcode::END);
        let mut rest = self.take();
        rest.extend_from_slice(&self.checksum.value().to_le_bytes());
        rest
    }
}

/// A value as it stands in a file of this version, as a payload for RESTORE.
pub fn payload(kind: u8, value: &[u8], version: u16) -> Vec<u8> {
    let mut out = Vec::with_capacity(1 + value.len() + FOOTER_LEN);
    out.push(kind);
    out.extend_from_slice(value);
    out.extend_from_slice(&version.to_le_bytes());
    out.extend_from_slice(&CRC.checksum(&out).to_le_bytes());
    out
}

/// A packed string, if it has this length.
pub fn unpack(packed: &[u8], len: usize) -> Option<Vec<u8>> {
    lzf::unpack(packed, len)
}

/// A hash as Redis packed it before 2.6, as a value of the plain type of hashes.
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
