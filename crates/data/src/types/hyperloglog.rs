//! HyperLogLog: approximate counting of distinct elements, in a string of at most 12 KiB.
//!
//! The format is Redis's, so the strings are interchangeable. The 16-byte header holds `HYLL`, the encoding,
//! 3 unused bytes, and the cached estimate, whose highest bit marks it as stale. 16384 registers follow. They
//! are either dense (6 bits each, lowest bits first) or run-length encoded (module `sparse`).
//!
//! 14 bits of an element's hash select a register. The register holds the longest run of zeros seen in the
//! other 50 bits, plus 1 (Flajolet, Fusy, Gandouet, Meunier, AofA 2007). Module `estimate` implements Ertl's
//! estimator (arXiv:1702.01284).

mod estimate;
mod sparse;

use self::estimate::Histogram;
use crate::{cpu::with_wide_vectors, error::CommandError};

/// Number of registers.
pub const REGISTERS: usize = 1 << INDEX_BITS;

/// Redis's seed for the hash of an element.
const SEED: u64 = 0xadc8_3b19;
/// Bits of a hash that choose the register.
const INDEX_BITS: u32 = 14;

/// Bits of a hash in which zeros are counted.
const RUN_BITS: u32 = 64 - INDEX_BITS;

const HEADER_LEN: usize = 16;
const MAGIC: &[u8; 4] = b"HYLL";
const ENCODING_AT: usize = 4;
const ESTIMATE_AT: usize = 8;

const DENSE: u8 = 0;
const SPARSE: u8 = 1;

/// The offset of the highest byte of the cached estimate, and the stale bit in it.
const MARK_AT: usize = 15;
const STALE: u8 = 0x80;

/// The size of the dense registers, and of a whole dense string.
const DENSE_REGISTERS_LEN: usize = REGISTERS * 6 / 8;
const DENSE_LEN: usize = HEADER_LEN + DENSE_REGISTERS_LEN;

/// The runs of a sparse HyperLogLog do not add up to the number of registers.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Corrupted;

impl From<Corrupted> for CommandError {
    fn from(_: Corrupted) -> Self {
        Self::fixed("INVALIDOBJ Corrupted HLL object detected")
    }
}

type Result<T> = std::result::Result<T, Corrupted>;

/// The register that an element maps to, and the minimum value that the element gives it.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct RegisterUpdate {
    index: u16,
    value: u8,
}

impl RegisterUpdate {
    /// Hashes an element.
    pub fn of(element: &[u8]) -> Self {
        let hash = super::murmur::murmur64a(element, SEED);
        let run = (hash >> INDEX_BITS | 1 << RUN_BITS).trailing_zeros();
        Self { index: (hash as usize % REGISTERS) as u16, value: run as u8 + 1 }
    }
}

/// Creates an empty HyperLogLog: sparse, with an estimate of 0.
pub fn new() -> Vec<u8> {
    let mut bytes = header(SPARSE).to_vec();
    bytes.extend_from_slice(&sparse::EMPTY);
    bytes
}

fn header(encoding: u8) -> [u8; HEADER_LEN] {
    let mut header = [0; HEADER_LEN];
    header[..MAGIC.len()].copy_from_slice(MAGIC);
    header[ENCODING_AT] = encoding;
    header
}

/// Whether a string has a valid HyperLogLog header. All other functions of this module require one.
pub fn is_hyperloglog(bytes: &[u8]) -> bool {
    bytes.len() >= HEADER_LEN
        && bytes.starts_with(MAGIC)
        && match bytes[ENCODING_AT] {
            DENSE => bytes.len() == DENSE_LEN,
            SPARSE => true,
            _ => false,
        }
}

/// Whether the encoding is dense.
pub fn is_dense(bytes: &[u8]) -> bool {
    bytes[ENCODING_AT] == DENSE
}

/// Marks the cached estimate as stale.
pub fn invalidate_cache(bytes: &mut [u8]) {
    bytes[MARK_AT] |= STALE;
}

/// Returns the estimate, using the cached one unless it is stale.
pub fn count(bytes: &[u8]) -> Result<u64> {
    if bytes[MARK_AT] & STALE == 0 {
        let estimate = bytes[ESTIMATE_AT..HEADER_LEN].try_into().expect("eight bytes");
        return Ok(u64::from_le_bytes(estimate));
    }
    if is_dense(bytes) {
        let mut union = Union::default();
        union.merge(bytes)?;
        return Ok(union.count());
    }
    let mut histogram = Histogram::default();
    for run in sparse::runs(bytes) {
        let run = run?;
        histogram.add(run.value, run.len);
    }
    Ok(histogram.estimate())
}

/// The registers of a union of HyperLogLogs.
#[derive(Clone)]
pub struct Union(Box<[u8; REGISTERS]>);

impl Default for Union {
    /// The empty union.
    fn default() -> Self {
        Self(Box::new([0; REGISTERS]))
    }
}

impl Union {
    /// Merges a HyperLogLog into the union.
    pub fn merge(&mut self, bytes: &[u8]) -> Result<()> {
        if is_dense(bytes) {
            with_wide_vectors(
                #[inline(always)]
                || merge_dense(&mut self.0, &bytes[HEADER_LEN..]),
            );
            return Ok(());
        }
        let mut at = 0;
        for run in sparse::runs(bytes) {
            let run = run?;
            if run.value > 0 {
                self.0[at..at + run.len].iter_mut().for_each(|register| *register = run.value.max(*register));
            }
            at += run.len;
        }
        Ok(())
    }

    /// The estimated cardinality of the union.
    pub fn count(&self) -> u64 {
        with_wide_vectors(
            #[inline(always)]
            || Histogram::of(&self.0),
        )
        .estimate()
    }

    /// All registers.
    pub fn registers(&self) -> &[u8; REGISTERS] {
        &self.0
    }

    /// Merges the union into the HyperLogLog `bytes`.
    pub fn merge_into(&self, bytes: &mut Vec<u8>, sparse_len_max: usize) -> Result<()> {
        for (index, &value) in (0..).zip(self.0.iter()).filter(|(_, value)| **value > 0) {
            raise(bytes, RegisterUpdate { index, value }, sparse_len_max)?;
        }
        invalidate_cache(bytes);
        Ok(())
    }

    fn to_dense(&self) -> Vec<u8> {
        let mut bytes = vec![0; DENSE_LEN];
        bytes[..HEADER_LEN].copy_from_slice(&header(DENSE));
        for (registers, packed) in
            self.0.as_chunks::<4>().0.iter().zip(bytes[HEADER_LEN..].as_chunks_mut::<3>().0)
        {
            let word = registers.iter().rev().fold(0, |word, &value| word << 6 | u32::from(value));
            packed.copy_from_slice(&word.to_le_bytes()[..3]);
        }
        bytes
    }
}

/// Converts to the dense encoding, keeping the cached estimate.
pub fn make_dense(bytes: &mut Vec<u8>) -> Result<()> {
    if !is_dense(bytes) {
        let mut union = Union::default();
        union.merge(bytes)?;
        let mut dense = union.to_dense();
        dense[ESTIMATE_AT..HEADER_LEN].copy_from_slice(&bytes[ESTIMATE_AT..HEADER_LEN]);
        *bytes = dense;
    }
    Ok(())
}

/// Raises a register if it is lower, and returns whether it changed. This may convert a sparse HyperLogLog to
/// dense.
pub fn raise(bytes: &mut Vec<u8>, update: RegisterUpdate, sparse_len_max: usize) -> Result<bool> {
    if !is_dense(bytes) {
        match sparse::raise(bytes, update, sparse_len_max)? {
            sparse::Raised::Yes => return Ok(true),
            sparse::Raised::No => return Ok(false),
            sparse::Raised::DoesNotFit => make_dense(bytes)?,
        }
    }
    Ok(raise_dense(bytes, update))
}

/// Whether [`raise_dense`] would change the register.
pub fn would_raise_dense(bytes: &[u8], update: RegisterUpdate) -> bool {
    let (word, shift) = dense_word(bytes, update.index);
    (word >> shift & 0x3f) < u16::from(update.value)
}

/// Raises a register of a dense HyperLogLog if it is lower, and returns whether it changed.
pub fn raise_dense(bytes: &mut [u8], update: RegisterUpdate) -> bool {
    let changed = would_raise_dense(bytes, update);
    if changed {
        let (word, shift) = dense_word(bytes, update.index);
        let word = word & !(0x3f << shift) | u16::from(update.value) << shift;
        let at = dense_at(update.index);
        let rest = &mut bytes[at..];
        let len = rest.len().min(2);
        rest[..len].copy_from_slice(&word.to_le_bytes()[..len]);
    }
    changed
}

fn dense_at(index: u16) -> usize {
    HEADER_LEN + usize::from(index) * 6 / 8
}

/// The 2 bytes that contain a register, and its bit offset in them. The second byte is 0 past the end of the
/// string.
fn dense_word(bytes: &[u8], index: u16) -> (u16, u32) {
    let at = dense_at(index);
    let second = bytes.get(at + 1).copied().unwrap_or(0);
    (u16::from_le_bytes([bytes[at], second]), u32::from(index) * 6 % 8)
}

/// Raises each of `registers` to its value in the dense encoding `packed`.
#[inline(always)]
fn merge_dense(registers: &mut [u8; REGISTERS], packed: &[u8]) {
    const BLOCK: usize = 512;
    const PACKED_BLOCK: usize = BLOCK / 8 * 6;
    let (mut padded, mut words, mut values) = ([0; PACKED_BLOCK + 2], [0; BLOCK / 8], [[0; 8]; BLOCK / 8]);
    for (registers, packed) in
        registers.as_chunks_mut::<BLOCK>().0.iter_mut().zip(packed.as_chunks::<PACKED_BLOCK>().0)
    {
        // Separate loops over a block, because the compiler vectorizes those.
        padded[..PACKED_BLOCK].copy_from_slice(packed);
        for (i, word) in words.iter_mut().enumerate() {
            *word = u64::from_le_bytes(padded[6 * i..6 * i + 8].try_into().expect("eight bytes"));
        }
        for i in 0..words.len() {
            values[i] = spread(words[i]).to_le_bytes();
        }
        let values = values.as_flattened();
        for i in 0..BLOCK {
            registers[i] = registers[i].max(values[i]);
        }
    }
}

/// Moves each of the first eight registers of 6 bits into a byte of its own.
#[inline(always)]
fn spread(word: u64) -> u64 {
    let halves = word & 0xff_ffff | word << 8 & 0x00ff_ffff_0000_0000;
    let quarters = halves & 0x0000_0fff_0000_0fff | halves << 4 & 0x0fff_0000_0fff_0000;
    quarters & 0x003f_003f_003f_003f | quarters << 2 & 0x3f00_3f00_3f00_3f00
}

/// Formats the runs of a sparse HyperLogLog for `PFDEBUG DECODE`.
pub fn describe_runs(bytes: &[u8]) -> Result<String> {
    let texts: Vec<String> =
        sparse::runs(bytes).map(|run| run.map(|run| run.to_string())).collect::<Result<_>>()?;
    Ok(texts.join(" "))
}

#[cfg(test)]
mod tests;
