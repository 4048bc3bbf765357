//! Reading of RDB primitives: lengths, strings and numbers.

use std::borrow::Cow;

use super::lzf;
use crate::{listpack::Element, number::parse_f64, types::string::STRING_BYTES_MAX};

/// The limit on the total decompressed size of the strings in one payload.
pub const DECOMPRESSED_BYTES_MAX: usize = 1 << 30;

/// The limit on the decompressed size of one container, such as a listpack. Its elements take more memory
/// once they are loaded.
const CONTAINER_BYTES_MAX: usize = 16 << 20;

/// A cursor over the unread part of a payload.
pub(super) struct Reader<'a> {
    rest: &'a [u8],
    /// The remaining decompression budget in bytes.
    budget: usize,
    is_limited: bool,
    is_too_large: bool,
}

/// A decoded length prefix.
enum Length {
    Is(u64),
    /// Not a length: the string has this special encoding.
    Encoding(u8),
}

impl<'a> Reader<'a> {
    /// `is_limited` enables the limits on decompressed sizes.
    pub(super) fn new(bytes: &'a [u8], is_limited: bool) -> Self {
        let budget = if is_limited { DECOMPRESSED_BYTES_MAX } else { usize::MAX };
        Self { rest: bytes, budget, is_limited, is_too_large: false }
    }

    /// Lowers the decompression budget.
    pub(super) fn within(self, bytes: usize) -> Self {
        Self { budget: self.budget.min(bytes), ..self }
    }

    /// Whether a read failed because it exceeded a size limit.
    pub(super) fn is_too_large(&self) -> bool {
        self.is_too_large
    }

    /// Charges the decompression budget for a further in-memory copy of bytes that occur once in the payload.
    pub(super) fn charge_copy(&mut self, len: usize) -> Option<()> {
        self.is_too_large = len > self.budget;
        self.budget = self.budget.checked_sub(len)?;
        Some(())
    }

    pub(super) fn is_empty(&self) -> bool {
        self.rest.is_empty()
    }

    pub(super) fn rest(&self) -> &'a [u8] {
        self.rest
    }

    /// Skips `prefix` if it comes next.
    pub(super) fn skip(&mut self, prefix: &[u8]) -> bool {
        self.rest.starts_with(prefix) && self.bytes(prefix.len()).is_some()
    }

    fn bytes(&mut self, len: usize) -> Option<&'a [u8]> {
        let (bytes, rest) = self.rest.split_at_checked(len)?;
        self.rest = rest;
        Some(bytes)
    }

    pub(super) fn array<const N: usize>(&mut self) -> Option<[u8; N]> {
        self.bytes(N)?.try_into().ok()
    }

    pub(super) fn byte(&mut self) -> Option<u8> {
        self.array().map(|[byte]| byte)
    }

    /// Eight bytes, little-endian.
    pub(super) fn u64(&mut self) -> Option<u64> {
        self.array().map(u64::from_le_bytes)
    }

    /// Reads a length-encoded number.
    pub(super) fn length(&mut self) -> Option<u64> {
        match self.length_or_encoding()? {
            Length::Is(length) => Some(length),
            Length::Encoding(_) => None,
        }
    }

    /// Reads a count of items. Each item takes at least 1 byte, so a count above the remaining length is
    /// rejected.
    pub(super) fn count(&mut self) -> Option<usize> {
        let count = usize::try_from(self.length()?).ok()?;
        (count <= self.rest.len()).then_some(count)
    }

    fn length_or_encoding(&mut self) -> Option<Length> {
        let first = self.byte()?;
        let low = first & 0x3f;
        Some(match first >> 6 {
            0 => Length::Is(low.into()),
            1 => Length::Is(u64::from(low) << 8 | u64::from(self.byte()?)),
            3 => Length::Encoding(low),
            _ => match low {
                0 => Length::Is(u32::from_be_bytes(self.array()?).into()),
                1 => Length::Is(u64::from_be_bytes(self.array()?)),
                _ => return None,
            },
        })
    }

    /// Reads a string in any encoding.
    pub(super) fn string(&mut self) -> Option<Cow<'a, [u8]>> {
        self.string_of(STRING_BYTES_MAX)
    }

    /// Reads a string that holds a container, such as a listpack.
    pub(super) fn container(&mut self) -> Option<Cow<'a, [u8]>> {
        self.string_of(CONTAINER_BYTES_MAX)
    }

    fn string_of(&mut self, decompressed_max: usize) -> Option<Cow<'a, [u8]>> {
        let number = match self.length_or_encoding()? {
            Length::Is(length) => return self.bytes(usize::try_from(length).ok()?).map(Cow::Borrowed),
            Length::Encoding(0) => i64::from(i8::from_le_bytes(self.array()?)),
            Length::Encoding(1) => i64::from(i16::from_le_bytes(self.array()?)),
            Length::Encoding(2) => i64::from(i32::from_le_bytes(self.array()?)),
            Length::Encoding(3) => {
                let (packed, len) = (self.length()?, self.length()?);
                let packed = self.bytes(usize::try_from(packed).ok()?)?;
                let len = usize::try_from(len).ok()?;
                if self.is_limited && len > self.budget.min(decompressed_max) {
                    self.is_too_large = lzf::decompressed_len(packed) == Some(len);
                    return None;
                }
                self.budget = self.budget.saturating_sub(len);
                return lzf::decompress(packed, len).map(Cow::Owned);
            }
            Length::Encoding(_) => return None,
        };
        Some(Cow::Owned(Element::Int(number).text().to_vec()))
    }

    /// Reads an 8-byte double. Rejects NaN.
    pub(super) fn double(&mut self) -> Option<f64> {
        self.array().map(f64::from_le_bytes).filter(|number| !number.is_nan())
    }

    /// Reads a double stored as length-prefixed text. Rejects NaN.
    pub(super) fn double_as_text(&mut self) -> Option<f64> {
        match self.byte()? {
            255 => Some(f64::NEG_INFINITY),
            254 => Some(f64::INFINITY),
            253 => None,
            len => parse_f64(self.bytes(len.into())?),
        }
    }
}
