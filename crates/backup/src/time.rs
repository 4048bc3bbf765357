//! Parses the argument of `--time`.

use jiff::civil::DateTime;
use jiff::fmt::temporal::Pieces;
use jiff::tz::TimeZone;
use jiff::{Span, Timestamp};

const FORMS: &str = "expected a time such as '2026-12-18 10:15:30' (UTC), 2026-12-18T12:15+02:00, \
                     '2026-12-18 11:15 Europe/Berlin' or -10m";
/// Accepted formats outside RFC 3339: without leading zeros, and as in the names of backup files.
const OTHER_FORMS: [&str; 3] = ["%Y-%m-%d %H:%M:%S%.f", "%Y-%m-%dT%H:%M:%S%.f", "%Y-%m-%d-%H-%M-%S"];

/// Returns Unix time in milliseconds. A time without a zone is in UTC; a relative time counts back from
/// `now_ms`.
pub(crate) fn parse(text: &str, now_ms: u64) -> Result<u64, String> {
    let text = text.trim();
    let time = match text.starts_with('-') || text.ends_with(" ago") {
        true => relative(text, now_ms)?,
        false => absolute(text)?,
    };
    u64::try_from(time.as_millisecond()).map_err(|_| "the time is before 1970".to_owned())
}

fn relative(text: &str, now_ms: u64) -> Result<Timestamp, String> {
    let span: Span = text.parse().map_err(|_| FORMS)?;
    let now = Timestamp::from_millisecond(now_ms.cast_signed()).map_err(|error| error.to_string())?;
    Ok(now.to_zoned_datetime(TimeZone::UTC).checked_add(span).map_err(|error| error.to_string())?.timestamp())
}

fn absolute(text: &str) -> Result<Timestamp, String> {
    // The parser accepts no space before an offset, and the name of a zone only in brackets.
    let text = text.split_whitespace().collect::<Vec<_>>().join(" ");
    let text = match text.rsplit_once(' ') {
        Some((time, offset)) if offset.starts_with(['+', '-']) => format!("{time}{offset}"),
        // Only IANA names are accepted: an abbreviation such as CET or IST is ambiguous.
        Some((time, zone)) if zone.contains('/') && !zone.contains('[') => format!("{time}[{zone}]"),
        _ => text,
    };
    let (text, is_utc) = text.strip_suffix("UTC").map_or((&*text, false), |time| (time.trim_end(), true));

    let Ok(pieces) = Pieces::parse(text) else {
        let text = text.strip_suffix(['Z', 'z']).unwrap_or(text);
        let time = OTHER_FORMS.iter().find_map(|form| DateTime::strptime(form, text).ok()).ok_or(FORMS)?;
        return TimeZone::UTC.to_timestamp(time).map_err(|error| error.to_string());
    };

    let time = pieces.date().to_datetime(pieces.time().ok_or("the time of day is missing")?);
    let named = pieces.to_time_zone().map_err(|error| error.to_string())?;
    let zone = match (pieces.to_numeric_offset(), named) {
        (Some(offset), _) if is_utc && !offset.is_zero() => return Err("the time has two zones".to_owned()),
        (Some(offset), _) => TimeZone::fixed(offset),
        (None, named) => named.unwrap_or(TimeZone::UTC),
    };

    let time = zone.to_ambiguous_timestamp(time).unambiguous();
    time.map_err(|_| {
        "a clock change in this time zone skips or repeats that time: give its offset".to_owned()
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    const NOON: u64 = 1_797_595_200_000;

    #[test]
    fn every_form_names_the_same_moment() {
        for text in [
            "2026-12-18 12:00:00",
            "2026-12-18 12:00:00.000 UTC",
            "2026-12-18T12:00:00Z",
            "2026-12-18t12:00:00z",
            " 2026-12-18  12:00 ",
            "2026-12-18 12:0:0",
            "2026-12-18 12:00:00,0004",
            "2026-12-18T14:00:00.000+02:00",
            "2026-12-18 14:00:00.000000+02",
            "2026-12-18 06:30:00 -0530",
            "2026-12-18 12:00:00 +0000",
            "2026-12-18-12-00-00",
            "-90m",
            "-1h30m",
            "1 hour 30 minutes ago",
        ] {
            assert_eq!(parse(text, NOON + 90 * 60_000), Ok(NOON), "{text}");
        }
        assert_eq!(parse("2026-12-18 12:00:00.412", 0), Ok(NOON + 412));
        assert_eq!(parse("-2d", NOON), Ok(NOON - 2 * 86_400_000));
    }

    #[test]
    fn a_named_zone_follows_its_rules_or_is_refused() {
        let (winter, repeated) = ("2026-12-18 13:00 Europe/Berlin", "2026-10-25T02:30[Europe/Berlin]");
        match TimeZone::get("Europe/Berlin") {
            Ok(_) => {
                assert_eq!(parse(winter, 0), Ok(NOON));
                assert!(parse(repeated, 0).unwrap_err().contains("give its offset"));
            }
            // The host has no time zone database.
            Err(_) => assert!(parse(winter, 0).unwrap_err().contains("Europe/Berlin")),
        }
    }

    #[test]
    fn nothing_is_cut_off() {
        for text in [
            "",
            "now",
            "10m",
            "12:00:00",
            "2026-12-18",
            "2026-13-18 12:00:00",
            "2026-02-29 12:00:00",
            "18.12.2026 12:00:00",
            "2026-12-18 12:00:00 CET",
            "2026-12-18 12:00:00.412 CET",
            "2026-12-18 12:00:00.412 pm",
            "2026-12-18 12:00:00.412+02:00 UTC",
            "2026-12-18 12:00 Nowhere/City",
            "1969-12-31 23:59:59",
            "-10 minutes or so",
        ] {
            assert!(parse(text, NOON).is_err(), "{text}");
        }
    }
}
