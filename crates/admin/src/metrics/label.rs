//! Encodes user-chosen names as metric label values.

use std::fmt::Write;

use sha2::{Digest, Sha256};

/// The label of the queues and indexes whose names a scraper may not see. [`label`] maps no name to it.
pub(crate) const HIDDEN: &str = "(hidden)";

/// A longer name is truncated and followed by its hash.
const NAME_BYTES_MAX: usize = 1024;

/// The value of a label, to which `prometheus-client` adds the escapes of the exposition format. Different
/// names get different labels.
///
/// Ordinary text keeps its value. Any other name gets a value that contains `\x`: the name with its
/// backslashes doubled and its unprintable bytes as `\xNN`.
pub(crate) fn label(name: &[u8]) -> String {
    match std::str::from_utf8(name) {
        _ if name.len() > NAME_BYTES_MAX => {
            format!(
                "{}\\x...{}",
                with_hex_escapes(&name[..NAME_BYTES_MAX]),
                hex::encode(Sha256::digest(name))
            )
        }
        Ok(HIDDEN) => HIDDEN.replace('(', "\\x28"),
        Ok(text) if !text.contains("\\x") && !text.contains(is_unprintable) => text.to_owned(),
        _ => with_hex_escapes(name),
    }
}

/// Whether the exposition format cannot carry the character, or a parser may take it for the end of a line.
fn is_unprintable(c: char) -> bool {
    c.is_control() && !matches!(c, '\n' | '\t') || matches!(c, '\u{2028}' | '\u{2029}')
}

fn with_hex_escapes(name: &[u8]) -> String {
    let mut out = String::new();
    // Writing to a String cannot fail.
    let hex = |out: &mut String, bytes: &[u8]| bytes.iter().for_each(|byte| _ = write!(out, "\\x{byte:02x}"));
    for chunk in name.utf8_chunks() {
        for c in chunk.valid().chars() {
            match c {
                '\\' => out.push_str("\\\\"),
                _ if is_unprintable(c) => hex(&mut out, c.encode_utf8(&mut [0; 4]).as_bytes()),
                _ => out.push(c),
            }
        }
        hex(&mut out, chunk.invalid());
    }
    out
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;

    use super::*;

    #[test]
    fn text_keeps_its_value() {
        assert_eq!(label("mail:Ж".as_bytes()), "mail:Ж");
        assert_eq!(label(b"a\"b\\c\nd"), "a\"b\\c\nd");
        assert_eq!(label(b"a\xff\r"), r"a\xff\x0d");
    }

    #[test]
    fn different_names_get_different_labels() {
        let pieces: [&[u8]; 8] = [b"", b"\\", b"x", b"ff", b"\xff", b"\n", b"n", b"\r"];
        let mut names = BTreeSet::from([Vec::new()]);
        for _ in 0..5 {
            names = names.iter().flat_map(|name| pieces.map(|piece| [name, piece].concat())).collect();
        }
        let long = [b'a'; NAME_BYTES_MAX];
        names.extend([&b""[..], b"1", b"2"].map(|end| [&long, end].concat()));
        names.extend([HIDDEN.into(), b"\\x28hidden)".to_vec()]);
        let labels: BTreeSet<String> = names.iter().map(|name| label(name)).collect();
        assert_eq!(labels.len(), names.len());
        assert!(!labels.contains(HIDDEN));
    }
}
