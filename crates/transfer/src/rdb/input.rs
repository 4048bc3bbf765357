//! Reads the bytes, lengths and strings of an RDB file. Memory is allocated as data arrives, never for a
//! length that is only declared.

use std::borrow::Cow;
use std::io::{self, Read};
use std::ops::Range;

use anyhow::{Context, bail, ensure};
use quorate_data::rdb::file::{Checksum, decompress};
use quorate_resp::BULK_BYTES_MAX;

const READ_BYTES: usize = 256 << 10;

/// An encoded string of the current item.
pub(super) enum EncodedString {
    Plain(Range<usize>),
    Number(i32),
    /// LZF-compressed, with its declared uncompressed length.
    Compressed(Range<usize>, u64),
}

/// A buffered reader that keeps all bytes of the current item.
pub(super) struct Input<R> {
    source: R,
    /// The length of the file, if known.
    len: Option<u64>,
    buffer: Vec<u8>,
    /// Offsets in the buffer: the start of the current item, the next byte, and the end of the data.
    item: usize,
    pub(super) at: usize,
    filled: usize,
    /// The number of bytes before the buffer, which `checksum` covers.
    consumed: u64,
    checksum: Checksum,
}

impl<R: Read> Input<R> {
    pub(super) fn new(source: R, len: Option<u64>) -> Self {
        Self {
            source,
            len,
            buffer: Vec::new(),
            item: 0,
            at: 0,
            filled: 0,
            consumed: 0,
            checksum: Checksum::default(),
        }
    }

    pub(super) fn offset(&self) -> u64 {
        self.consumed + self.at as u64
    }

    /// The checksum of all bytes consumed so far.
    pub(super) fn checksum(&self) -> u64 {
        let mut checksum = self.checksum.clone();
        checksum.update(&self.buffer[..self.at]);
        checksum.value()
    }

    /// The bytes that are buffered but not consumed.
    pub(super) fn rest(&self) -> &[u8] {
        &self.buffer[self.at..self.filled]
    }

    /// Starts a new item. This invalidates all ranges returned earlier.
    pub(super) fn begin_item(&mut self) {
        if self.at >= READ_BYTES {
            self.checksum.update(&self.buffer[..self.at]);
            self.buffer.copy_within(self.at..self.filled, 0);
            (self.consumed, self.filled, self.at) = (self.offset(), self.filled - self.at, 0);
        }
        self.item = self.at;
    }

    pub(super) fn get(&self, range: Range<usize>) -> &[u8] {
        &self.buffer[range]
    }

    #[inline]
    pub(super) fn take(&mut self, len: u64) -> anyhow::Result<Range<usize>> {
        if len > (self.filled - self.at) as u64 {
            self.fill(len)?;
        }
        self.at += len as usize;
        Ok(self.at - len as usize..self.at)
    }

    #[cold]
    fn fill(&mut self, len: u64) -> anyhow::Result<()> {
        let left = self.len.map_or(u64::MAX, |all| all.saturating_sub(self.offset()));
        ensure!(len <= left, "it is cut off or damaged: {len} bytes should follow, and there are {left}");
        ensure!(
            len.saturating_add((self.at - self.item) as u64) <= BULK_BYTES_MAX as u64,
            "it is damaged, or contains a key larger than 512 MB, which cannot be imported"
        );
        while ((self.filled - self.at) as u64) < len {
            let end = self.filled + READ_BYTES;
            self.buffer.resize(self.buffer.len().max(end), 0);
            match self.source.read(&mut self.buffer[self.filled..end]) {
                Ok(0) => bail!("it is cut off"),
                Ok(count) => self.filled += count,
                Err(error) if error.kind() == io::ErrorKind::Interrupted => {}
                Err(error) => return Err(error.into()),
            }
        }
        Ok(())
    }

    pub(super) fn array<const N: usize>(&mut self) -> anyhow::Result<[u8; N]> {
        let range = self.take(N as u64)?;
        Ok(self.buffer[range].try_into()?)
    }

    pub(super) fn byte(&mut self) -> anyhow::Result<u8> {
        self.take(1).map(|range| self.buffer[range.start])
    }

    pub(super) fn length(&mut self) -> anyhow::Result<u64> {
        self.byte().and_then(|first| self.length_from(first))
    }

    fn length_from(&mut self, first: u8) -> anyhow::Result<u64> {
        Ok(match first {
            ..0x40 => first.into(),
            0x40..0x80 => u16::from_be_bytes([first & 0x3f, self.byte()?]).into(),
            0x80 => u32::from_be_bytes(self.array()?).into(),
            0x81 => u64::from_be_bytes(self.array()?),
            _ => bail!("it is damaged: invalid length prefix {first}"),
        })
    }

    pub(super) fn encoded_string(&mut self) -> anyhow::Result<EncodedString> {
        Ok(match self.byte()? {
            0xc0 => EncodedString::Number(i8::from_le_bytes(self.array()?).into()),
            0xc1 => EncodedString::Number(i16::from_le_bytes(self.array()?).into()),
            0xc2 => EncodedString::Number(i32::from_le_bytes(self.array()?)),
            0xc3 => {
                let (packed, len) = (self.length()?, self.length()?);
                EncodedString::Compressed(self.take(packed)?, len)
            }
            first => EncodedString::Plain(self.length_from(first).and_then(|len| self.take(len))?),
        })
    }

    pub(super) fn bytes(&self, text: &EncodedString) -> anyhow::Result<Cow<'_, [u8]>> {
        Ok(match text {
            EncodedString::Plain(range) => self.get(range.clone()).into(),
            EncodedString::Number(number) => number.to_string().into_bytes().into(),
            EncodedString::Compressed(range, len) => {
                let len = usize::try_from(*len).ok().filter(|len| *len <= BULK_BYTES_MAX);
                let bytes = len.and_then(|len| decompress(self.get(range.clone()), len));
                bytes.context("it is damaged: a string cannot be unpacked")?.into()
            }
        })
    }

    pub(super) fn string(&mut self) -> anyhow::Result<Vec<u8>> {
        let text = self.encoded_string()?;
        Ok(self.bytes(&text)?.into_owned())
    }
}
