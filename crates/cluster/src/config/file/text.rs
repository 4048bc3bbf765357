//! Decodes a configuration file from the encodings and line endings that editors produce.

use super::FileError;

/// Strips a byte order mark, decodes UTF-16 and normalizes line endings to `\n`. Invalid UTF-8 is tolerated
/// only in comment lines, because elsewhere its meaning would be ambiguous.
pub(super) fn decode(bytes: &[u8]) -> Result<String, FileError> {
    let text = match bytes {
        [0xff, 0xfe, rest @ ..] => utf16(rest, u16::from_le_bytes)?,
        [0xfe, 0xff, rest @ ..] => utf16(rest, u16::from_be_bytes)?,
        [0xef, 0xbb, 0xbf, rest @ ..] => utf8(rest)?,
        _ => utf8(bytes)?,
    };
    if let Some(at) = text.find('\0') {
        let line = text[..at].matches('\n').count() + 1;
        return Err(FileError::new(line, "there is a zero byte: save the file as plain text, in UTF-8"));
    }
    let text = text.replace("\r\n", "\n");
    // Treat a lone CR as a line ending (classic Mac OS) only if the file has no LF.
    Ok(if text.contains('\n') { text } else { text.replace('\r', "\n") })
}

fn utf16(bytes: &[u8], unit: fn([u8; 2]) -> u16) -> Result<String, FileError> {
    let (pairs, rest) = bytes.as_chunks::<2>();
    let units = pairs.iter().map(|pair| unit(*pair));
    let text: Option<String> = char::decode_utf16(units).collect::<Result<_, _>>().ok();
    text.filter(|_| rest.is_empty())
        .ok_or_else(|| FileError::new(None, "it begins as UTF-16 and is none: save it in UTF-8"))
}

fn utf8(bytes: &[u8]) -> Result<String, FileError> {
    if let Ok(text) = std::str::from_utf8(bytes) {
        return Ok(text.to_owned());
    }
    let mut text = String::with_capacity(bytes.len());
    for (at, line) in bytes.split_inclusive(|byte| *byte == b'\n').enumerate() {
        let is_comment = || line.trim_ascii_start().starts_with(b"#");
        match std::str::from_utf8(line) {
            Ok(line) => text.push_str(line),
            // Decode as Latin-1, the most likely encoding.
            Err(_) if is_comment() => text.extend(line.iter().map(|byte| char::from(*byte))),
            Err(_) => {
                let why = "it is not UTF-8, which only comments on lines of their own need not be: save the \
                           file in UTF-8";
                return Err(FileError::new(at + 1, why));
            }
        }
    }
    Ok(text)
}

#[cfg(test)]
mod tests {
    use super::*;

    const TEXT: &str = "# größer\nport 7000\n";

    #[test]
    fn every_way_to_save_it_gives_the_same_text() {
        let utf16 = |bytes: fn(u16) -> [u8; 2]| -> Vec<u8> {
            "\u{feff}".encode_utf16().chain(TEXT.encode_utf16()).flat_map(bytes).collect()
        };
        let windows = TEXT.replace('\n', "\r\n").into_bytes();
        let old_mac = TEXT.replace('\n', "\r").into_bytes();
        let marked = [b"\xef\xbb\xbf", TEXT.as_bytes()].concat();
        for bytes in [
            TEXT.as_bytes().to_vec(),
            utf16(u16::to_le_bytes),
            utf16(u16::to_be_bytes),
            windows,
            old_mac,
            marked,
        ] {
            assert_eq!(decode(&bytes).unwrap(), TEXT, "{bytes:?}");
        }
        assert_eq!(decode(b"# gr\xf6\xdfer\nport 7000\n").unwrap(), TEXT);
    }

    #[test]
    fn what_is_ambiguous_is_named() {
        let error = |bytes: &[u8]| decode(bytes).unwrap_err().to_string();
        assert!(error(b"port 7000\nrequirepass gr\xfcn\n").starts_with("line 2: it is not UTF-8"));
        assert!(error(b"p\0o\0r\0t\0").starts_with("line 1: there is a zero byte"));
        assert!(error(b"\xff\xfea").contains("UTF-16"));
    }
}
