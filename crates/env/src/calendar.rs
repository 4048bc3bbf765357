//! Formats timestamps for messages and file names, in UTC.

use jiff::Timestamp;

fn format(ms: u64, form: &str) -> String {
    let time = i64::try_from(ms).ok().and_then(|ms| Timestamp::from_millisecond(ms).ok());
    time.unwrap_or(Timestamp::MAX).strftime(form).to_string()
}

/// Formats Unix milliseconds for a message: `2026-12-18 10:15:30.412 UTC`.
#[must_use]
pub fn utc(ms: u64) -> String {
    format(ms, "%Y-%m-%d %H:%M:%S%.3f UTC")
}

const STAMP: &str = "%Y-%m-%d-%H-%M-%S";

/// Formats Unix milliseconds for the name of a backup: `2026-12-18-10-15-30`.
#[must_use]
pub fn stamp(ms: u64) -> String {
    format(ms, STAMP)
}

/// Parses a [`stamp`] into Unix milliseconds.
#[must_use]
pub fn stamp_ms(stamp: &str) -> Option<u64> {
    let time = jiff::civil::DateTime::strptime(STAMP, stamp).ok()?;
    u64::try_from(jiff::tz::Offset::UTC.to_timestamp(time).ok()?.as_millisecond()).ok()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn times_are_those_of_the_calendar() {
        for (ms, text) in [
            (0, "1970-01-01 00:00:00.000 UTC"),
            (951_782_400_000, "2000-02-29 00:00:00.000 UTC"),
            (1_735_689_599_999, "2024-12-31 23:59:59.999 UTC"),
            (1_797_588_930_412, "2026-12-18 10:15:30.412 UTC"),
        ] {
            assert_eq!(utc(ms), text);
            assert_eq!(stamp_ms(&stamp(ms)), Some(ms - ms % 1000));
        }
        assert_eq!(stamp(1_797_588_930_412), "2026-12-18-10-15-30");
        assert!(utc(u64::MAX).starts_with("9999-"));
    }
}
