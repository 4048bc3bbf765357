//! Lengths, strings and numbers.

use std::borrow::Cow;

use super::lzf;
use crate::{listpack::Element, number::parse_f64, types::string::STRING_BYTES_MAX};

/// What the strings of one payload may unpack to, all together.
const UNPACKED_BYTES_MAX: usize = 1 << 30;

/// What may be unpacked that holds several elements, each of which takes more memory than it has there.
const CONTAINER_BYTES_MAX: usize = 16 << 20;

/// What is left of a payload.
pub(super) struct Reader<'a> {
    rest: &'a [u8],
    /// How many bytes may still be unpacked.
    room: usize,
    is_limited: bool,
    is_too_large: bool,
}

/// What a length may be in the place of one.
enum Length {
    Is(u64),
    /// The string is packed so.
    Encoding(u8),
}

impl<'a> Reader<'a> {
    /// `is_limited`: what is packed has limits, too.
    pub(super) fn new(bytes: &'a [u8], is_limited: bool) -> Self {
        let room = if is_limited { UNPACKED_BYTES_MAX } else { usize::MAX };
        Self { rest: bytes, room, is_limited, is_too_large: false }
    }

    /// Whether nothing came because it would have been too large.
    pub(super) fn is_too_large(&self) -> bool {
        self.is_too_large
    }

    /// Counts bytes that stand once in the payload and are kept once more, as if they were unpacked.
    pub(super) fn repeat(&mut self, len: usize) -> Option<()> {
        self.is_too_large = len > self.room;
        self.room = self.room.checked_sub(len)?;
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

    /// A number that is a length.
    pub(super) fn length(&mut self) -> Option<u64> {
        match self.length_or_encoding()? {
            Length::Is(length) => Some(length),
            Length::Encoding(_) => None,
        }
    }

    /// How many of something follow, each of which takes a byte at least.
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

    /// A string, however it is packed.
    pub(super) fn string(&mut self) -> Option<Cow<'a, [u8]>> {
        self.string_of(STRING_BYTES_MAX)
    }

    /// A string that holds several elements.
    pub(super) fn container(&mut self) -> Option<Cow<'a, [u8]>> {
        self.string_of(CONTAINER_BYTES_MAX)
    }

    fn string_of(&mut self, unpacked_max: usize) -> Option<Cow<'a, [u8]>> {
        let number = match self.length_or_encoding()? {
            Length::Is(length) => return self.bytes(usize::try_from(length).ok()?).map(Cow::Borrowed),
            Length::Encoding(0) => i64::from(i8::from_le_bytes(self.array()?)),
            Length::Encoding(1) => i64::from(i16::from_le_bytes(self.array()?)),
            Length::Encoding(2) => i64::from(i32::from_le_bytes(self.array()?)),
            Length::Encoding(3) => {
                let (packed, len) = (self.length()?, self.length()?);
                let packed = self.bytes(usize::try_from(packed).ok()?)?;
                let len = usize::try_from(len).ok()?;
                if self.is_limited && len > self.room.min(unpacked_max) {
                    self.is_too_large = lzf::unpacked_len(packed) == Some(len);
                    return None;
                }
                self.room = self.room.saturating_sub(len);
                return lzf::unpack(packed, len).map(Cow::Owned);
            }
            Length::Encoding(_) => return None,
        };
        Some(Cow::Owned(Element::Int(number).text().to_vec()))
    }

    /// A number as 8 bytes. Never NaN.
    pub(super) fn double(&mut self) -> Option<f64> {
        self.array().map(f64::from_le_bytes).filter(|number| !number.is_nan())
    }

    /// A number as text with its length in front. Never NaN.
    pub(super) fn double_as_text(&mut self) -> Option<f64> {
        match self.byte()? {
            255 => Some(f64::NEG_INFINITY),
            254 => Some(f64::INFINITY),
            253 => None,
            len => parse_f64(self.bytes(len.into())?),
        }
    }
}
