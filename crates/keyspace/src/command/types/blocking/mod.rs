//! Timeout parsing for all blocking commands. `sorted_sets` and `streams` have the blocking commands of those
//! types.

pub(crate) mod sorted_sets;
pub(crate) mod streams;

use quorate_data::error::CommandError;
use quorate_data::number::{parse_f64, parse_i64};

type Outcome = Result<(), CommandError>;

/// Whether a LOCK, GETLEASE or QPOP may block: BLOCK appears after its key.
pub(crate) fn has_block_option(args: &[&[u8]]) -> bool {
    args.iter().skip(2).any(|word| word.eq_ignore_ascii_case(b"BLOCK"))
}

const NEGATIVE: CommandError = CommandError::fixed("ERR timeout is negative");
const OUT_OF_RANGE: CommandError = CommandError::fixed("ERR timeout is out of range");

/// Parses a timeout in fractional seconds into milliseconds. 0 blocks forever.
pub(crate) fn parse_timeout_seconds(text: &[u8]) -> Result<u64, CommandError> {
    const NOT_A_TIME: CommandError = CommandError::fixed("ERR timeout is not a float or out of range");
    /// The smallest number of milliseconds that overflows an `i64`.
    const TOO_LONG: f64 = 9_223_372_036_854_775_808.0;
    let ms = parse_f64(text).ok_or(NOT_A_TIME)? * 1000.0;
    if ms >= TOO_LONG {
        return Err(OUT_OF_RANGE);
    }
    // Round up to a whole millisecond.
    let whole = ms as i64;
    let rounded = whole.saturating_add(i64::from(whole as f64 != ms && ms > 0.0));
    not_negative(rounded)
}

/// Parses a timeout in whole milliseconds. 0 blocks forever.
pub(crate) fn parse_timeout_ms(text: &[u8]) -> Result<u64, CommandError> {
    const NOT_A_TIME: CommandError = CommandError::fixed("ERR timeout is not an integer or out of range");
    not_negative(parse_i64(text).ok_or(NOT_A_TIME)?)
}

fn not_negative(ms: i64) -> Result<u64, CommandError> {
    u64::try_from(ms).map_err(|_| NEGATIVE)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn timeouts_are_parsed_as_in_redis() {
        let cases = [
            ("0", Ok(0)),
            ("1", Ok(1000)),
            ("0.001", Ok(1)),
            ("0.0001", Ok(1)),
            ("1.5", Ok(1500)),
            ("-0.0001", Ok(0)),
            ("-1", Err("ERR timeout is negative")),
            ("-inf", Err("ERR timeout is negative")),
            ("1e30", Err("ERR timeout is out of range")),
            ("inf", Err("ERR timeout is out of range")),
            ("nan", Err("ERR timeout is not a float or out of range")),
            ("abc", Err("ERR timeout is not a float or out of range")),
            ("", Err("ERR timeout is not a float or out of range")),
        ];
        for (text, expected) in cases {
            let found = parse_timeout_seconds(text.as_bytes());
            assert_eq!(
                found.as_ref().map_err(CommandError::text),
                expected.as_ref().map_err(|text| *text),
                "{text}"
            );
        }
        assert_eq!(parse_timeout_ms(b"1500"), Ok(1500));
        assert_eq!(
            parse_timeout_ms(b"1.5").unwrap_err().text(),
            "ERR timeout is not an integer or out of range"
        );
        assert_eq!(parse_timeout_ms(b"-1").unwrap_err().text(), "ERR timeout is negative");
    }
}
