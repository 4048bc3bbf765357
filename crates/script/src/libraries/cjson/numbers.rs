//! The number parser of `cjson.decode`, from cluster version 7 on.

use quorate_data::number::parse_f64;

/// Why a text does not begin with a number.
pub(super) enum NoNumber {
    /// The text starts like a number but is invalid.
    Malformed,
    /// The text is some other token.
    OtherToken,
}

/// The number that `text` begins with, and its length in bytes. `is_lenient` admits what JSON forbids and C's
/// `strtod` reads: a plus sign, leading zeros, hexadecimal digits, infinity and NaN.
pub(super) fn read(text: &[u8], is_lenient: bool) -> Result<(f64, usize), NoNumber> {
    let unsigned = text.strip_prefix(b"-").unwrap_or(text);
    let is_forbidden = text.starts_with(b"+")
        || matches!(unsigned, [b'0', b'x' | b'X' | b'0'..=b'9', ..])
        || begins_with(unsigned, "inf")
        || begins_with(unsigned, "nan");
    match (matches!(text, [b'-' | b'0'..=b'9', ..]), is_forbidden) {
        (true, true) if !is_lenient => Err(NoNumber::Malformed),
        (false, _) if !(is_forbidden && is_lenient) => Err(NoNumber::OtherToken),
        _ => {
            let sign = usize::from(matches!(text, [b'-' | b'+', ..]));
            let (magnitude, len) = magnitude(&text[sign..]).ok_or(NoNumber::Malformed)?;
            Ok((if text.starts_with(b"-") { -magnitude } else { magnitude }, sign + len))
        }
    }
}

fn begins_with(text: &[u8], word: &str) -> bool {
    text.get(..word.len()).is_some_and(|start| start.eq_ignore_ascii_case(word.as_bytes()))
}

/// The longest beginning of `text` that is a number without a sign.
fn magnitude(text: &[u8]) -> Option<(f64, usize)> {
    if let Some(word) = ["infinity", "inf"].into_iter().find(|word| begins_with(text, word)) {
        return Some((f64::INFINITY, word.len()));
    }
    if begins_with(text, "nan") {
        let inner =
            text.iter().skip(4).take_while(|byte| byte.is_ascii_alphanumeric() || **byte == b'_').count();
        let has_payload = text.get(3) == Some(&b'(') && text.get(4 + inner) == Some(&b')');
        return Some((f64::NAN, if has_payload { 5 + inner } else { 3 }));
    }
    if begins_with(text, "0x")
        && let Some(len) = digits_len(&text[2..], u8::is_ascii_hexdigit, b'p')
    {
        let number = &text[..2 + len];
        let out_of_range = if number.contains(&b'-') { 0.0 } else { f64::INFINITY };
        return Some((parse_f64(number).unwrap_or(out_of_range), number.len()));
    }
    let len = digits_len(text, u8::is_ascii_digit, b'e')?;
    Some((str::from_utf8(&text[..len]).ok()?.parse().ok()?, len))
}

/// The length of the digits that `text` begins with, including a point and an exponent. `None` without a
/// digit.
fn digits_len(text: &[u8], is_digit: fn(&u8) -> bool, exponent: u8) -> Option<usize> {
    let run = |from: usize, is_digit: fn(&u8) -> bool| {
        text.iter().skip(from).take_while(|byte| is_digit(byte)).count()
    };
    let whole = run(0, is_digit);
    let point = usize::from(text.get(whole) == Some(&b'.'));
    let len = whole + point + run(whole + point, is_digit);
    if len == point {
        return None;
    }
    let has_exponent = text.get(len).is_some_and(|byte| byte.eq_ignore_ascii_case(&exponent));
    let start = len + 1 + usize::from(matches!(text.get(len + 1), Some(b'-' | b'+')));
    Some(match run(start, u8::is_ascii_digit) {
        digits @ 1.. if has_exponent => start + digits,
        _ => len,
    })
}
