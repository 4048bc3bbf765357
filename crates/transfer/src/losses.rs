//! What Quorate loses when it decodes a JSON document of another server.
//!
//! A comparison of decoded values cannot see these losses, so this module reads the bytes that the other
//! server has written.

use quorate_data::rdb::module::{JsonSource, json_source};
use quorate_data::types::json::{CborSummary, Document, Kind, Node, Number};

/// A double keeps every decimal number with this many digits, unless it is near the limits of its range.
const EXACT_DIGITS_MAX: usize = 15;
/// The largest power of ten that is a double.
const EXACT_EXPONENT_MAX: u64 = 22;

/// How a decoded document differs from its source.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Loss {
    Digits,
    RepeatedNames,
    /// The numbers keep their values.
    FloatWidth,
}

impl Loss {
    /// The most serious loss in a `DUMP` payload that Quorate accepts.
    pub(crate) fn in_payload(payload: &[u8]) -> Option<Self> {
        match json_source(payload)? {
            JsonSource::Text(text) => Self::in_text(&text),
            JsonSource::Cbor(bytes) => {
                let summary = CborSummary::of(&bytes)?;
                if summary.members > member_count(Document::from_cbor(&bytes)?.root()) {
                    return Some(Self::RepeatedNames);
                }
                summary.has_widened_floats.then_some(Self::FloatWidth)
            }
        }
    }

    /// The most serious loss in a valid JSON text.
    pub(crate) fn in_text(text: &[u8]) -> Option<Self> {
        let members = tokens(text).filter(|token| *token == b":").count();
        if members > 1 && members > member_count(Document::parse(text).ok()?.root()) {
            return Some(Self::RepeatedNames);
        }
        numbers(text).any(loses_digits).then_some(Self::Digits)
    }

    /// A clause about the key, for messages.
    pub(crate) fn describe(self) -> &'static str {
        match self {
            Self::Digits => "it has a number with more digits than Quorate keeps",
            Self::RepeatedNames => "it repeats the name of a member, and Quorate keeps only the last value",
            Self::FloatWidth => {
                "it has 16-bit or 32-bit floats, which Quorate keeps as doubles and returns with more digits"
            }
        }
    }
}

/// The members of all objects in a value.
fn member_count(node: Node<'_>) -> usize {
    match node.kind() {
        Kind::Object => node.members().map(|(_, value)| 1 + member_count(value)).sum(),
        Kind::Array => node.items().map(member_count).sum(),
        _ => 0,
    }
}

/// Splits a JSON text into strings, numbers, and single other bytes.
fn tokens(mut text: &[u8]) -> impl Iterator<Item = &[u8]> {
    std::iter::from_fn(move || {
        let len = match text.first()? {
            b'"' => string_len(text),
            b'-' | b'0'..=b'9' => text.iter().take_while(|byte| b"+-.eE0123456789".contains(byte)).count(),
            _ => 1,
        };
        text.split_off(..len)
    })
}

/// The length of the string at the start of a text, with its quotes.
fn string_len(text: &[u8]) -> usize {
    let mut at = 1;
    while text.get(at).is_some_and(|byte| *byte != b'"') {
        at += if text[at] == b'\\' { 2 } else { 1 };
    }
    text.len().min(at + 1)
}

/// The numbers in a JSON text, as they are written.
pub(crate) fn numbers(text: &[u8]) -> impl Iterator<Item = &str> {
    tokens(text)
        .filter(|token| matches!(token[0], b'-' | b'0'..=b'9'))
        .filter_map(|token| str::from_utf8(token).ok())
}

fn is_integer(number: &str) -> bool {
    !number.contains(['.', 'e', 'E'])
}

/// Whether Quorate returns another decimal number for this one, or a double for an integer.
fn loses_digits(number: &str) -> bool {
    if is_integer(number) {
        return number.parse::<i64>().is_err() && number.parse::<u64>().is_err();
    }
    let Some(double) = number.parse::<f64>().ok().filter(|double| double.is_finite()) else { return true };

    let mut returned = Vec::new();
    Number::Float(double).put_text(&mut returned);
    Decimal::of(number) != Decimal::of(&String::from_utf8_lossy(&returned))
}

/// Whether a parser that multiplies the digits by a power of ten, as that of RedisJSON does, may miss the
/// nearest double.
pub(crate) fn may_be_rounded_twice(number: &str) -> bool {
    let is_exact = |decimal: Decimal| {
        decimal.digits.len() <= EXACT_DIGITS_MAX && decimal.exponent.unsigned_abs() <= EXACT_EXPONENT_MAX
    };
    !is_integer(number) && !is_exact(Decimal::of(number))
}

/// The absolute value of a number: an integer without leading and trailing zeros, times a power of ten.
#[derive(Default, PartialEq, Eq)]
struct Decimal {
    digits: String,
    exponent: i64,
}

impl Decimal {
    fn of(number: &str) -> Self {
        let (mantissa, exponent) = number.split_once(['e', 'E']).unwrap_or((number, "0"));
        let (whole, fraction) = mantissa.split_once('.').unwrap_or((mantissa, ""));
        let all = [whole, fraction].concat();
        let digits = all.trim_start_matches(['-', '0']);
        let significant = digits.trim_end_matches('0');
        if significant.is_empty() {
            return Self::default();
        }

        let shift = (digits.len() - significant.len()) as i64 - fraction.len() as i64;
        Self {
            digits: significant.to_owned(),
            exponent: exponent.parse().unwrap_or(i64::MAX).saturating_add(shift),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_text_loses_digits_and_repeated_names() {
        for (text, loss) in [
            (
                "[0.1,1.50,1E2,-0.0,0e99,5e-324,0.30000000000000004,18446744073709551615,-9223372036854775808]",
                None,
            ),
            (r#"{"a":{"a":"\":1.00000000000000000001"},":":[{"a":true}]}"#, None),
            ("18446744073709551616", Some(Loss::Digits)),
            ("100000000000000000000", Some(Loss::Digits)),
            ("[-9223372036854775809]", Some(Loss::Digits)),
            (r#"["\\",1.00000000000000000001]"#, Some(Loss::Digits)),
            ("1e-400", Some(Loss::Digits)),
            (r#"[{"a":1,"\u0061":1}]"#, Some(Loss::RepeatedNames)),
        ] {
            assert_eq!(Loss::in_text(text.as_bytes()), loss, "{text}");
        }
    }
}
