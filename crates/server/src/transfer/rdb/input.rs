//! Bytes, lengths and strings of a file. Nothing is allocated for what a length only announces.

use std::borrow::Cow;
use std::io::{self, Read};
use std::ops::Range;

use anyhow::{Context, bail, ensure};
use quorate_data::rdb::file::{Checksum, unpack};
use quorate_resp::BULK_BYTES_MAX;

const READ_BYTES: usize = 256 << 10;

/// A string of the item at hand.
pub(super) enum Text {
    Plain(Range<usize>),
    Number(i32),
    /// With the length that it says it has.
    Packed(Range<usize>, u64),
}

/// Keeps all bytes of the item at hand.
pub(super) struct Input<R> {
    source: R,
    /// Of the file, if it is known.
    len: Option<u64>,
    buffer: Vec<u8>,
    /// Places in the buffer: the item at hand, the next byte, the end of what was read.
    item: usize,
    pub(super) at: usize,
    filled: usize,
    /// Bytes before the buffer, and their checksum.
    passed: u64,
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
            passed: 0,
            checksum: Checksum::default(),
        }
    }

    pub(super) fn offset(&self) -> u64 {
        self.passed + self.at as u64
    }

    /// Of all before the next byte.
    pub(super) fn checksum(&self) -> u64 {
        let mut checksum = self.checksum.clone();
        checksum.update(&self.buffer[..self.at]);
        checksum.value()
    }

    /// What was read beyond that.
    pub(super) fn rest(&self) -> &[u8] {
        &self.buffer[self.at..self.filled]
    }

    /// Ranges from before mean nothing any more.
    pub(super) fn begin_item(&mut self) {
        if self.at >= READ_BYTES {
            self.checksum.update(&self.buffer[..self.at]);
            self.buffer.copy_within(self.at..self.filled, 0);
            (self.passed, self.filled, self.at) = (self.offset(), self.filled - self.at, 0);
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
            "it is damaged, or a key takes more than 512 MB there, which is more than can be brought"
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
            _ => bail!("it is damaged: no length begins with byte {first}"),
        })
    }

    pub(super) fn text(&mut self) -> anyhow::Result<Text> {
        Ok(match self.byte()? {
            0xc0 => Text::Number(i8::from_le_bytes(self.array()?).into()),
            0xc1 => Text::Number(i16::from_le_bytes(self.array()?).into()),
            0xc2 => Text::Number(i32::from_le_bytes(self.array()?)),
            0xc3 => {
                let (packed, len) = (self.length()?, self.length()?);
                Text::Packed(self.take(packed)?, len)
            }
            first => Text::Plain(self.length_from(first).and_then(|len| self.take(len))?),
        })
    }

    pub(super) fn bytes(&self, text: &Text) -> anyhow::Result<Cow<'_, [u8]>> {
        Ok(match text {
            Text::Plain(range) => self.get(range.clone()).into(),
            Text::Number(number) => number.to_string().into_bytes().into(),
            Text::Packed(range, len) => {
                let len = usize::try_from(*len).ok().filter(|len| *len <= BULK_BYTES_MAX);
                let bytes = len.and_then(|len| unpack(self.get(range.clone()), len));
                bytes.context("it is damaged: a string cannot be unpacked")?.into()
            }
        })
    }

    pub(super) fn string(&mut self) -> anyhow::Result<Vec<u8>> {
        let text = self.text()?;
        Ok(self.bytes(&text)?.into_owned())
    }
}
