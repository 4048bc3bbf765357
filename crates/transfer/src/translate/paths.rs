//! The JSON paths that select the same values in Quorate, RedisJSON and Valkey JSON.
//!
//! They consist of names without escapes, indexes and wildcards. The servers disagree on filters, slices,
//! unions and `..`, so this is a grammar of its own, which stays the same when that of Quorate grows.

use quorate_data::types::json::{is_literal_name, is_portable_name};
use quorate_resp::parse_integer;

/// A path on which the servers agree.
#[derive(Debug, Default, PartialEq, Eq)]
pub(super) struct CommonPath {
    /// The same path in the syntax with `$`, whose replies list all matches.
    pub(super) text: Vec<u8>,
    /// For each negative index, the path of its arrays and the length that they need. RedisJSON takes the
    /// first element of a shorter one.
    pub(super) needed_lengths: Vec<(Vec<u8>, u64)>,
    pub(super) has_wildcard: bool,
    /// A segment follows a wildcard.
    pub(super) has_inner_wildcard: bool,
    /// A name has a character that only RedisJSON takes as it is.
    pub(super) has_pointer_syntax: bool,
}

enum Segment<'a> {
    Name(&'a [u8]),
    Index(i64),
    Wildcard,
}

impl CommonPath {
    /// `None` if the path is not known to mean the same everywhere.
    pub(super) fn parse(path: &[u8]) -> Option<Self> {
        let (text, is_legacy) = match path {
            b"$" | b"." => (b"$".to_vec(), false),
            [b'$', ..] => (path.to_vec(), false),
            [b'.' | b'[', ..] => ([b"$", path].concat(), true),
            _ => ([b"$.", path].concat(), true),
        };

        let mut common = Self::default();
        let mut at = 1;
        while at < text.len() {
            let (segment, len) = segment(&text[at..])?;
            common.has_inner_wildcard = common.has_wildcard;
            match segment {
                Segment::Wildcard if is_legacy => return None,
                Segment::Wildcard => common.has_wildcard = true,
                Segment::Index(index @ ..0) => {
                    common.needed_lengths.push((text[..at].to_vec(), index.unsigned_abs()))
                }
                Segment::Index(_) => {}
                Segment::Name(name) if !is_literal_name(name) => return None,
                Segment::Name(name) => common.has_pointer_syntax |= !is_portable_name(name),
            }
            at += len;
        }
        Some(Self { text, ..common })
    }

    pub(super) fn is_root(&self) -> bool {
        self.text == b"$"
    }
}

/// The segment at the start of a text, and its length.
fn segment(text: &[u8]) -> Option<(Segment<'_>, usize)> {
    match text {
        [b'.', b'*', ..] => Some((Segment::Wildcard, 2)),
        [b'[', b'*', b']', ..] => Some((Segment::Wildcard, 3)),
        [b'.', rest @ ..] => {
            let is_part =
                |byte: &&u8| byte.is_ascii_alphanumeric() || !byte.is_ascii() || b"_-:@#".contains(byte);
            let len = rest.iter().take_while(is_part).count();
            (len > 0).then_some((Segment::Name(&rest[..len]), 1 + len))
        }
        [b'[', quote @ (b'"' | b'\''), rest @ ..] => {
            let len = rest.iter().position(|byte| byte == quote || *byte == b'\\')?;
            rest[len..].starts_with(&[*quote, b']']).then_some((Segment::Name(&rest[..len]), len + 4))
        }
        [b'[', rest @ ..] => {
            let len = rest.iter().position(|byte| *byte == b']')?;
            Some((Segment::Index(parse_integer(&rest[..len])?), len + 2))
        }
        _ => None,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_names_indexes_and_wildcards_are_common() {
        for path in ["$", ".", "a.b", ".a[0]", "['a,..?']", r#"$["é"][*].n"#, "$.*"] {
            assert!(CommonPath::parse(path.as_bytes()).is_some(), "{path}");
        }
        for path in [
            "",
            "$a",
            "$..a",
            "$[0,1]",
            "$[0:1]",
            "$[?(@.a)]",
            r#"$["\u00e9"]"#,
            "$['a','b']",
            "$[' a']",
            ".*",
            "$[",
            "$['a",
        ] {
            assert_eq!(CommonPath::parse(path.as_bytes()), None, "{path}");
        }
        assert_eq!(CommonPath::parse(b"l[-2].n").unwrap().needed_lengths, [(b"$.l".to_vec(), 2)]);
    }
}
