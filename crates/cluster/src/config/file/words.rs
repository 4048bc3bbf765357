//! Splitting and quoting of the words in a Redis configuration line.

/// Splits a line into words. In double quotes, `\n \r \t \a \b \xHH` are escapes and `\` takes any other
/// character literally. In single quotes, the only escape is `\'`.
pub(super) fn split(line: &str) -> Result<Vec<String>, String> {
    const UNBALANCED: &str =
        "unbalanced quotes: a closing quote is followed by a space or the end of the line";
    const TYPOGRAPHIC: &str = "typographic quotes are part of a value: write \" or '";
    let mut rest = line.trim_start().as_bytes();
    let mut words = Vec::new();
    while !rest.is_empty() {
        let mut word = Vec::new();
        if ["\u{201c}", "\u{201d}", "\u{201e}", "\u{2018}"]
            .iter()
            .any(|quote| rest.starts_with(quote.as_bytes()))
        {
            return Err(TYPOGRAPHIC.to_owned());
        }
        while let Some((first, after)) = rest.split_first().filter(|(byte, _)| !byte.is_ascii_whitespace()) {
            rest = match first {
                b'"' | b'\'' => quoted(*first, after, &mut word).ok_or(UNBALANCED)?,
                byte => {
                    word.push(*byte);
                    after
                }
            };
        }
        rest = rest.trim_ascii_start();
        words.push(String::from_utf8(word).map_err(|_| "\\x in a value must make UTF-8 text")?);
    }
    Ok(words)
}

/// Reads a quoted string after its opening quote, and returns the rest of the line. `None` if the quote is
/// unclosed or not followed by whitespace.
fn quoted<'a>(quote: u8, mut rest: &'a [u8], word: &mut Vec<u8>) -> Option<&'a [u8]> {
    let hex = |digits: &[u8]| -> Option<u8> {
        let digits =
            std::str::from_utf8(digits).ok().filter(|text| text.bytes().all(|b| b.is_ascii_hexdigit()))?;
        u8::from_str_radix(digits, 16).ok()
    };
    loop {
        let byte;
        (byte, rest) = match (quote, rest) {
            (b'"', [b'\\', b'x', high, low, rest @ ..]) if hex(&[*high, *low]).is_some() => {
                (hex(&[*high, *low])?, rest)
            }
            (b'"', [b'\\', escaped, rest @ ..]) => {
                let byte = match escaped {
                    b'n' => b'\n',
                    b'r' => b'\r',
                    b't' => b'\t',
                    b'b' => 8,
                    b'a' => 7,
                    other => *other,
                };
                (byte, rest)
            }
            (b'\'', [b'\\', b'\'', rest @ ..]) => (b'\'', rest),
            (_, [byte, rest @ ..]) if *byte == quote => {
                return rest.first().is_none_or(u8::is_ascii_whitespace).then_some(rest);
            }
            (_, [byte, rest @ ..]) => (*byte, rest),
            (_, []) => return None,
        };
        word.push(byte);
    }
}

/// Quotes a word if necessary, so that [`split`] reads it back unchanged.
pub(super) fn quote(word: &str) -> String {
    let is_plain = |byte: u8| byte.is_ascii_graphic() && !b"\"'\\".contains(&byte);
    if !word.is_empty() && word.bytes().all(is_plain) {
        return word.to_owned();
    }
    let mut out = String::from("\"");
    for c in word.chars() {
        match c {
            '"' | '\\' => out.extend(['\\', c]),
            '\n' => out.push_str("\\n"),
            '\r' => out.push_str("\\r"),
            '\t' => out.push_str("\\t"),
            c if c.is_ascii_control() => out.push_str(&format!("\\x{:02x}", u32::from(c))),
            c => out.push(c),
        }
    }
    out.push('"');
    out
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;
    use crate::config::Config;

    #[test]
    fn words_are_divided_as_redis_does() {
        let words = |line: &str| split(line);
        assert_eq!(words("  save  900\t1 "), Ok(vec!["save".into(), "900".into(), "1".into()]));
        assert_eq!(
            words(r#"a "b c" 'd "e"' """#),
            Ok(vec!["a".into(), "b c".into(), r#"d "e""#.into(), String::new()])
        );
        assert_eq!(words(r#""\x41\n\t\"\\\q" 'it\'s\n'"#), Ok(vec!["A\n\t\"\\q".into(), r"it's\n".into()]));
        assert_eq!(words(r#"x"y z""#), Ok(vec!["xy z".into()]));
        for line in [r#"a "b"#, "a 'b", r#"a "b"c"#, "a 'b'c", r#""\""#, "a \u{201c}b\u{201d}", r#""\xff""#] {
            assert!(words(line).is_err(), "{line}");
        }
    }

    proptest! {
        #![proptest_config(ProptestConfig { cases: 500, ..ProptestConfig::default() })]

        #[test]
        fn what_is_quoted_is_read_again(words in proptest::collection::vec("(?s).{0,12}", 1..5)) {
            let line: Vec<String> = words.iter().map(|word| quote(word)).collect();
            prop_assert_eq!(split(&line.join(" ")), Ok(words));
        }

        #[test]
        fn no_line_causes_a_panic(line in r#"(?s)(port|save|user|bind|rename-command|")?[ \\x"'a-f0-9\n=#.]{0,24}.{0,4}"#) {
            let config = Config::default();
            if config.read_file(line.as_bytes(), &super::super::NoFiles).is_ok() {
                // Reading it again gives the same result.
                let again = Config::default();
                prop_assert!(again.read_file(line.as_bytes(), &super::super::NoFiles).is_ok());
                prop_assert_eq!(format!("{config:?}"), format!("{again:?}"));
            }
        }
    }
}
