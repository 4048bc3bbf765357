//! Writes JSON text. Replies are part of the digest, so the output must not change with a library.

use super::{Document, Kind, Node, Result};
use crate::error::CommandError;
use crate::types::string::STRING_BYTES_MAX;

const TOO_LONG: CommandError =
    CommandError::fixed("ERR the JSON text would exceed 512 MiB: select less at a time");

/// What `JSON.GET` puts between the tokens. The default is nothing.
#[derive(Clone, Copy, Default)]
pub struct Format<'a> {
    /// Starts a line, once for each level.
    pub indent: &'a [u8],
    /// Ends a line.
    pub newline: &'a [u8],
    /// Follows a colon.
    pub space: &'a [u8],
}

/// Builds a text of at most 512 MiB.
pub struct TextWriter<'a> {
    out: Vec<u8>,
    format: Format<'a>,
    depth: usize,
    /// The memory limit of the request, if it is below the size limit.
    bytes_max: usize,
}

impl Document {
    /// The text without whitespace. It parses to an equal document.
    pub fn to_text(&self) -> Vec<u8> {
        let text = TextWriter::write(Format::default(), self.byte_len(), |out| out.value(self.root()));
        text.expect("a text is at most six times as large as its document")
    }
}

impl<'a> TextWriter<'a> {
    /// Returns what `write` writes. `bytes` is the [size](Node::byte_len) of its values.
    pub fn write(
        format: Format<'a>,
        bytes: usize,
        write: impl FnOnce(&mut Self) -> Result,
    ) -> Result<Vec<u8>> {
        Self::write_within(format, bytes, usize::MAX, write)
    }

    /// Like [`Self::write`]. A text of more than `bytes_max` fails with [`CommandError::REQUEST_MEMORY`].
    pub fn write_within(
        format: Format<'a>,
        bytes: usize,
        bytes_max: usize,
        write: impl FnOnce(&mut Self) -> Result,
    ) -> Result<Vec<u8>> {
        if bytes > STRING_BYTES_MAX {
            return Err(TOO_LONG);
        }
        if bytes > bytes_max {
            return Err(CommandError::REQUEST_MEMORY);
        }
        let out = Vec::with_capacity(bytes + bytes / 2 + 16);
        let mut writer = Self { out, format, depth: 0, bytes_max: bytes_max.min(STRING_BYTES_MAX) };
        write(&mut writer)?;
        Ok(writer.out)
    }

    /// Writes a value.
    pub fn value(&mut self, node: Node<'_>) -> Result {
        match node.kind() {
            Kind::Null => self.out.extend_from_slice(b"null"),
            Kind::Boolean(yes) => self.out.extend_from_slice(if yes { b"true" } else { b"false" }),
            Kind::Number(number) => number.put_text(&mut self.out),
            Kind::String(text) => put_string(&mut self.out, text),
            Kind::Array => self.array(node.items())?,
            Kind::Object => self.object(node.members(), Self::value)?,
        }
        Ok(())
    }

    /// Writes an array of values.
    pub fn array<'n>(&mut self, elements: impl Iterator<Item = Node<'n>>) -> Result {
        self.list(*b"[]", elements, Self::value)
    }

    /// Writes an object. The names must be UTF-8.
    pub fn object<'n, T>(
        &mut self,
        members: impl Iterator<Item = (&'n [u8], T)>,
        write: impl Fn(&mut Self, T) -> Result,
    ) -> Result {
        self.list(*b"{}", members, |this, (name, value)| {
            put_string(&mut this.out, name);
            this.out.push(b':');
            this.whitespace(this.format.space, 1)?;
            write(this, value)
        })
    }

    fn list<T>(
        &mut self,
        [open, close]: [u8; 2],
        entries: impl Iterator<Item = T>,
        write: impl Fn(&mut Self, T) -> Result,
    ) -> Result {
        let mut separator = open;
        self.depth += 1;
        for entry in entries {
            self.out.push(std::mem::replace(&mut separator, b','));
            self.new_line()?;
            write(self, entry)?;
        }
        self.depth -= 1;
        if separator == open {
            self.out.push(open)
        } else {
            self.new_line()?
        }
        self.out.push(close);
        Ok(())
    }

    #[inline]
    fn new_line(&mut self) -> Result {
        self.whitespace(self.format.newline, 1)?;
        self.whitespace(self.format.indent, self.depth)
    }

    /// Also enforces the size limit.
    #[inline]
    fn whitespace(&mut self, text: &[u8], count: usize) -> Result {
        if self.out.len() + text.len() * count >= self.bytes_max {
            return Err(if self.bytes_max < STRING_BYTES_MAX {
                CommandError::REQUEST_MEMORY
            } else {
                TOO_LONG
            });
        }
        if !text.is_empty() {
            (0..count).for_each(|_| self.out.extend_from_slice(text));
        }
        Ok(())
    }
}

fn put_string(out: &mut Vec<u8>, text: &[u8]) {
    let is_escaped = |byte: u8| (byte < 0x20) | (byte == b'"') | (byte == b'\\');
    out.push(b'"');
    for chunk in text.chunks(64) {
        // Without an early exit, the compiler vectorizes the test.
        if chunk.iter().fold(false, |any, byte| any | is_escaped(*byte)) {
            chunk.iter().for_each(|byte| put_escaped(out, *byte));
        } else {
            out.extend_from_slice(chunk);
        }
    }
    out.push(b'"');
}

fn put_escaped(out: &mut Vec<u8>, byte: u8) {
    match byte {
        b'"' | b'\\' => out.extend([b'\\', byte]),
        0x08 => out.extend(b"\\b"),
        0x0c => out.extend(b"\\f"),
        b'\n' => out.extend(b"\\n"),
        b'\r' => out.extend(b"\\r"),
        b'\t' => out.extend(b"\\t"),
        ..0x20 => out.extend([
            b'\\',
            b'u',
            b'0',
            b'0',
            b'0' + (byte >> 4),
            b"0123456789abcdef"[usize::from(byte & 15)],
        ]),
        _ => out.push(byte),
    }
}
