//! Reads the words, quotes and punctuation of a query string. What a token is depends on its place, so the
//! parser asks for each kind.

use std::borrow::Cow;

use quorate_data::error::CommandError;

use crate::Result;
use crate::arguments::shown;
use crate::text::is_separator;

/// A position in a query string. A copy serves to look ahead. Tokens keep their escapes.
#[derive(Clone, Copy, Debug)]
pub(super) struct Scanner<'a> {
    text: &'a [u8],
    offset: usize,
}

impl<'a> Scanner<'a> {
    pub(super) fn new(text: &'a [u8]) -> Self {
        Self { text, offset: 0 }
    }

    pub(super) fn rest(&self) -> &'a [u8] {
        &self.text[self.offset..]
    }

    pub(super) fn peek(&self) -> Option<u8> {
        self.text.get(self.offset).copied()
    }

    fn take(&mut self, len: usize) -> &'a [u8] {
        let taken = &self.rest()[..len];
        self.offset += len;
        taken
    }

    /// Reads this text, in any case, if it is next.
    pub(super) fn accept(&mut self, text: &str) -> bool {
        let is_next =
            self.rest().get(..text.len()).is_some_and(|next| next.eq_ignore_ascii_case(text.as_bytes()));
        self.offset += if is_next { text.len() } else { 0 };
        is_next
    }

    /// Reads all of these texts, with any blanks before each, or nothing.
    pub(super) fn accept_all(&mut self, texts: &[&str]) -> bool {
        let mut ahead = *self;
        let are_next = texts.iter().all(|text| ahead.skip_blanks().accept(text));
        if are_next {
            *self = ahead;
        }
        are_next
    }

    pub(super) fn expect(&mut self, text: &str) -> Result<()> {
        if self.skip_blanks().accept(text) { Ok(()) } else { Err(self.error(&format!("expected `{text}`"))) }
    }

    pub(super) fn skip_blanks(&mut self) -> &mut Self {
        self.offset = self.text.len() - self.rest().trim_ascii_start().len();
        self
    }

    /// Skips the blanks and punctuation that only separate words.
    pub(super) fn skip_separators(&mut self, has_single_quotes: bool) {
        while let Some(byte) = self.peek() {
            let has_meaning = match byte {
                b'(' | b')' | b'{' | b'}' | b'[' | b']' | b'|' | b'-' | b'~' => true,
                b'@' | b':' | b';' | b'"' | b'%' | b'*' | b'$' => true,
                b'=' => self.rest().starts_with(b"=>"),
                b'\'' => {
                    has_single_quotes
                        && self.text[..self.offset].last().is_none_or(|last| is_separator(*last))
                        && self.rest()[1..].contains(&byte)
                }
                _ => starts_word(self.rest()),
            };
            if has_meaning {
                return;
            }
            self.offset += 1;
        }
    }

    /// Reads up to the first such byte that is not escaped.
    pub(super) fn until(&mut self, is_end: impl Fn(u8) -> bool) -> &'a [u8] {
        let (rest, mut len) = (self.rest(), 0);
        while let Some(byte) = rest.get(len) {
            match byte {
                b'\\' if starts_escape(&rest[len..]) => len += 2,
                _ if is_end(*byte) => break,
                _ => len += 1,
            }
        }
        self.take(len)
    }

    /// Reads the name of a field, parameter or attribute.
    pub(super) fn name(&mut self) -> Result<Cow<'a, [u8]>> {
        match self.until(is_separator) {
            [] => Err(self.error("expected a name")),
            name => Ok(unescape(name)),
        }
    }

    /// Reads a word, which is empty if none is next. A number is one word, with its minus sign and its
    /// decimal point.
    pub(super) fn word(&mut self) -> &'a [u8] {
        match self.number_len() {
            Some(len) => self.take(len),
            None => self.until(is_separator),
        }
    }

    pub(super) fn number_len(&self) -> Option<usize> {
        let rest = self.rest();
        let after_digits = |start: usize| {
            let digits = rest[start..].iter().take_while(|byte| byte.is_ascii_digit()).count();
            (digits > 0).then_some(start + digits)
        };
        let mut len = after_digits(usize::from(rest.starts_with(b"-")))?;
        if rest.get(len) == Some(&b'.') {
            len = after_digits(len + 1).unwrap_or(len);
        }
        (!starts_word(&rest[len..])).then_some(len)
    }

    /// Reads the text between two single or double quotes, if a quote is next.
    pub(super) fn quoted(&mut self) -> Result<Option<&'a [u8]>> {
        let Some(quote @ (b'"' | b'\'')) = self.peek() else { return Ok(None) };
        self.offset += 1;
        let text = self.until(|byte| byte == quote);
        self.expect(if quote == b'"' { "\"" } else { "'" })?;
        Ok(Some(text))
    }

    pub(super) fn error(&self, problem: &str) -> CommandError {
        let near = self.rest().split(u8::is_ascii_whitespace).find(|token| !token.is_empty());
        let near = shown(near.unwrap_or(b"the end"));
        CommandError::new(format!("Syntax error at offset {} near {near}: {problem}", self.offset))
    }
}

fn starts_escape(text: &[u8]) -> bool {
    matches!(text, [b'\\', next, ..] if next.is_ascii_punctuation() || is_separator(*next))
}

fn starts_word(text: &[u8]) -> bool {
    text.first().is_some_and(|byte| !is_separator(*byte)) || starts_escape(text)
}

/// Removes the backslashes that escape punctuation or a blank.
pub(super) fn unescape(text: &[u8]) -> Cow<'_, [u8]> {
    if !text.contains(&b'\\') {
        return Cow::Borrowed(text);
    }
    let (mut plain, mut at) = (Vec::with_capacity(text.len()), 0);
    while at < text.len() {
        at += usize::from(starts_escape(&text[at..]));
        plain.push(text[at]);
        at += 1;
    }
    Cow::Owned(plain)
}
