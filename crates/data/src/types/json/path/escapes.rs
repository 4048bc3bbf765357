//! The escapes in the strings of a path (RFC 9535, section 2.3.1.1).

use std::ops::Range;

const HIGH_SURROGATES: Range<u16> = 0xd800..0xdc00;

/// Decodes the escape at the start of `text`. Returns its character and its length, or `None` if it is
/// invalid.
///
/// Both kinds of quotes may be escaped in any string, as in cluster version 8.
pub(super) fn decode(text: &[u8]) -> Option<(char, usize)> {
    let character = match *text.get(1)? {
        b'b' => '\u{8}',
        b'f' => '\u{c}',
        b'n' => '\n',
        b'r' => '\r',
        b't' => '\t',
        byte @ (b'/' | b'\\' | b'"' | b'\'') => byte.into(),
        _ => return decode_unicode(text),
    };
    Some((character, 2))
}

/// Decodes one `\uXXXX`, or two that form a surrogate pair.
fn decode_unicode(text: &[u8]) -> Option<(char, usize)> {
    let first = code_unit(text)?;
    if !HIGH_SURROGATES.contains(&first) {
        return Some((char::from_u32(first.into())?, 6));
    }

    let second = code_unit(&text[6..])?;
    Some((char::decode_utf16([first, second]).next()?.ok()?, 12))
}

fn code_unit(text: &[u8]) -> Option<u16> {
    let digits = text.strip_prefix(b"\\u")?.get(..4)?;
    digits.iter().try_fold(0, |unit, digit| Some(unit << 4 | char::from(*digit).to_digit(16)? as u16))
}
