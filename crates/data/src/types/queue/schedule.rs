//! Schedules of recurring jobs. The next run depends only on the UTC time and the bundled time zones, so it
//! is the same on every replica and in every later version (R73).

use quorate_inject::{Bug, is_injected};

use super::time_zone::TimeZone;
use crate::level::Behaviour;

const MINUTE_MS: u64 = 60_000;
const EVERY_MAX_MS: u64 = 366 * 24 * 60 * MINUTE_MS;
const DAY_MINUTES: u64 = 24 * 60;
/// The longest gap between two matching days: 29 February around a century year that is not a leap year.
const DAYS_MAX: u64 = 8 * 366;
/// The most changes of the UTC offset that are examined for one run. It covers [`DAYS_MAX`] in every zone.
const TRANSITIONS_MAX: usize = 64;
const ALL_HOURS: u64 = (1 << 24) - 1;

/// The schedule of a recurring job.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Schedule {
    /// At every Unix time that is a multiple of this interval in milliseconds. The interval is at most one
    /// year.
    Every(u64),
    /// A cron expression.
    Cron(Cron),
}

/// A parsed cron expression: bitmaps for minute, hour, day of the month, month and day of the week.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Cron {
    fields: [u64; 5],
    /// The bitmap of the seconds.
    seconds: u64,
    /// Both day fields are restricted. As in cron, a day then has to match only one of them.
    either_day: bool,
    /// `None` for UTC.
    zone: Option<TimeZone>,
}

/// The bit for `L` in the days of the month.
const LAST_DAY: u64 = 32;
/// The days of the week have a byte for every week, then one for each of `#1` to `#5`, and this one for `L`.
const LAST_WEEK: u64 = 6;

/// The lowest and the highest value of a field.
type Range = (u64, u64);

const DAYS_OF_MONTH: Range = (1, 31);
const MONTHS_OF_YEAR: Range = (1, 12);
const DAYS_OF_WEEK: Range = (0, 7);
const RANGES: [Range; 5] = [(0, 59), (0, 23), DAYS_OF_MONTH, MONTHS_OF_YEAR, DAYS_OF_WEEK];
const MONTHS: &str = "janfebmaraprmayjunjulaugsepoctnovdec";
const DAYS: &str = "sunmontuewedthufrisat";
const SHORTHANDS: [(&str, &str); 7] = [
    ("@hourly", "0 * * * *"),
    ("@daily", "0 0 * * *"),
    ("@midnight", "0 0 * * *"),
    ("@weekly", "0 0 * * 0"),
    ("@monthly", "0 0 1 * *"),
    ("@yearly", "0 0 1 1 *"),
    ("@annually", "0 0 1 1 *"),
];

/// The forms of a cron expression. An expression that is valid in both has the same meaning in both.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Syntax {
    /// Up to cluster version 7: five fields, each of which takes the names of both days and months.
    Basic,
    /// Also seconds, shorthands, ranges that wrap around, `?`, `L` and `#`.
    Extended,
}

impl Schedule {
    /// Parses a stored schedule: an interval in milliseconds, or a cron expression, which a time zone may
    /// follow. `None` if the text is invalid or the schedule never fires.
    #[must_use]
    pub fn parse(text: &[u8]) -> Option<Self> {
        Self::parse_basic(text).or_else(|| Self::parse_as(text, Syntax::Extended))
    }

    /// Parses a schedule that a client sends at this cluster version.
    #[must_use]
    pub fn parse_new(text: &[u8], level: &Behaviour) -> Option<Self> {
        Self::parse_as(text, if level.identifies_jobs { Syntax::Extended } else { Syntax::Basic })
    }

    pub(super) fn parse_basic(text: &[u8]) -> Option<Self> {
        Self::parse_as(text, Syntax::Basic)
    }

    fn parse_as(text: &[u8], syntax: Syntax) -> Option<Self> {
        let text = std::str::from_utf8(text).ok()?;
        if let Ok(ms) = text.parse::<u64>() {
            return (1..=EVERY_MAX_MS).contains(&ms).then_some(Self::Every(ms));
        }
        let mut words: Vec<&str> = text.split_ascii_whitespace().collect();
        let first = *words.first()?;
        let shorthand = SHORTHANDS
            .iter()
            .find(|(name, _)| syntax == Syntax::Extended && name.eq_ignore_ascii_case(first));
        if let Some((_, fields)) = shorthand {
            words.splice(..1, fields.split(' '));
        }
        let zone = words.last().filter(|_| words.len() > 5).and_then(|word| TimeZone::parse(word));
        words.truncate(words.len() - usize::from(zone.is_some()));
        let has_seconds = syntax == Syntax::Extended && words.len() == 6 && shorthand.is_none();
        let seconds = if has_seconds { bits(words.remove(0), RANGES[0], syntax)? } else { 1 };
        let words: [&str; 5] = words.try_into().ok()?;
        let mut fields = [0; 5];
        for (field, (word, range)) in fields.iter_mut().zip(words.iter().zip(RANGES)) {
            *field = bits(word, range, syntax)?;
        }
        // Sunday is both 0 and 7.
        fields[4] |= fields[4] >> 7 & 1;
        let either_day = !words[2].starts_with(['*', '?']) && !words[4].starts_with(['*', '?']);
        let schedule = Self::Cron(Cron { fields, seconds, either_day, zone });
        schedule.next(0).map(|_| schedule)
    }

    /// Whether the schedule has a time zone.
    #[must_use]
    pub fn has_zone(&self) -> bool {
        matches!(self, Self::Cron(Cron { zone: Some(_), .. }))
    }

    /// The first scheduled time after `after_ms`.
    #[must_use]
    pub fn next(&self, after_ms: u64) -> Option<u64> {
        match self {
            Self::Every(ms) => Some((after_ms / ms + 1) * ms),
            Self::Cron(cron) => {
                let now = after_ms / MINUTE_MS;
                let later_seconds = cron.seconds & (u64::MAX << (after_ms % MINUTE_MS / 1000 + 1));
                let from = now + u64::from(later_seconds == 0);
                let minute =
                    cron.zone.as_ref().map_or_else(|| cron.next(from), |zone| cron.next_in(zone, from))?;
                let seconds = if minute == now { later_seconds } else { cron.seconds };
                Some(minute * MINUTE_MS + u64::from(seconds.trailing_zeros()) * 1000)
            }
        }
    }
}

fn number(word: &str, range: Range, syntax: Syntax) -> Option<u64> {
    let name = word.to_ascii_lowercase();
    let place = |names: &str, own: Range| {
        let is_allowed = name.len() == 3 && (range == own || syntax == Syntax::Basic);
        names.find(&name).filter(|at| is_allowed && at % 3 == 0).map(|at| own.0 + at as u64 / 3)
    };
    let number =
        word.parse().ok().or_else(|| place(DAYS, DAYS_OF_WEEK)).or_else(|| place(MONTHS, MONTHS_OF_YEAR));
    number.filter(|number| (range.0..=range.1).contains(number))
}

/// The bit for a day that is counted within its month: `L`, `5L` or `fri#2`.
fn relative_day(part: &str, range: Range) -> Option<u64> {
    let (day, week) = match (range, part.split_once('#')) {
        (DAYS_OF_MONTH, _) => return part.eq_ignore_ascii_case("L").then_some(LAST_DAY),
        (DAYS_OF_WEEK, Some((day, week))) => (day, number(week, (1, 5), Syntax::Extended)?),
        (DAYS_OF_WEEK, None) => (part.strip_suffix(['L', 'l'])?, LAST_WEEK),
        _ => return None,
    };
    Some(8 * week + number(day, range, Syntax::Extended)? % 7)
}

fn bits(word: &str, field @ (low, high): Range, syntax: Syntax) -> Option<u64> {
    let (mut bits, is_extended, number) = (0, syntax == Syntax::Extended, |word| number(word, field, syntax));
    for part in word.split(',') {
        if let Some(bit) = relative_day(part, field).filter(|_| is_extended) {
            bits |= 1 << bit;
            continue;
        }
        let (range, step) = match part.split_once('/') {
            Some((range, step)) => (range, step.parse::<usize>().ok().filter(|step| *step > 0)?),
            None => (part, 1),
        };
        let (first, last) = match range.split_once('-') {
            _ if range == "*" => field,
            _ if word == "?" && is_extended && matches!(field, DAYS_OF_MONTH | DAYS_OF_WEEK) => field,
            Some((first, last)) => (number(first)?, number(last)?),
            None if part.contains('/') => (number(range)?, high),
            None => (number(range)?, number(range)?),
        };
        // Sunday must not count twice.
        let period = match field {
            _ if first <= last => 0,
            DAYS_OF_WEEK if is_extended => 7,
            MONTHS_OF_YEAR if is_extended => high + 1 - low,
            _ => return None,
        };
        (first..=last + period)
            .step_by(step)
            .for_each(|n| bits |= 1 << if n > high { n - period } else { n });
    }
    Some(bits)
}

impl Cron {
    fn has(&self, field: usize, n: u64) -> bool {
        self.fields[field] >> n & 1 == 1
    }

    /// The first matching minute at or after `from`. Both count minutes since the Unix epoch.
    fn next(&self, from: u64) -> Option<u64> {
        let first_day = from / DAY_MINUTES;
        for day in (first_day..first_day + DAYS_MAX).filter(|day| self.has_day(*day)) {
            let start = day * DAY_MINUTES;
            let minutes = start.max(from)..start + DAY_MINUTES;
            let is_meant = |minute: &u64| {
                let minute = minute - start;
                self.has(1, minute / 60) && self.has(0, minute % 60)
            };
            if let Some(minute) = minutes.into_iter().find(is_meant) {
                return Some(minute);
            }
        }
        None
    }

    /// Like [`Self::next`], for the local time of a zone.
    ///
    /// An expression for every hour follows the clock. Any other one names times of day: a time that occurs
    /// twice matches only the first time, and a time that is skipped matches at the moment when the clock
    /// jumps.
    fn next_in(&self, zone: &TimeZone, from: u64) -> Option<u64> {
        let next_local = |local: i64| self.next(local.max(0) as u64).map(|minute| minute as i64);
        let names_hours = self.fields[1] != ALL_HOURS && !is_injected(Bug::CronIgnoresClockChange);
        let from = from as i64;
        // Start early enough to see a recent jump.
        let mut start = from - 3 * DAY_MINUTES as i64;
        let (mut previous, _) = zone.offset_at(start);
        for _ in 0..TRANSITIONS_MAX {
            let (offset, end) = zone.offset_at(start);
            let mut local = start.max(from) + offset;
            if names_hours && (offset < previous || start >= from) {
                // Continue at the local time that the clock showed before the jump.
                local = if offset < previous { local.max(start + previous) } else { start + previous };
            }
            let minute = (next_local(local)? - offset).max(start);
            if minute < end {
                return Some(minute as u64);
            }
            (start, previous) = (end, offset);
        }
        None
    }

    fn has_day(&self, day: u64) -> bool {
        let (month, of_month) = month_and_day(day);
        // 1 January 1970 was a Thursday.
        let (weekday, ends_within) = ((day + 4) % 7, |days| month_and_day(day + days).0 != month);
        let in_week = |week: u64| self.has(4, 8 * week + weekday);
        let of_week = in_week(0) || in_week(of_month.div_ceil(7)) || in_week(LAST_WEEK) && ends_within(7);
        let of_month = self.has(2, of_month) || self.has(2, LAST_DAY) && ends_within(1);
        self.has(3, month) && if self.either_day { of_month || of_week } else { of_month && of_week }
    }
}

/// Converts days since the Unix epoch to a month and a day of the month. The calculation starts years in
/// March, so that the leap day comes last and every 5 months have 153 days.
fn month_and_day(day: u64) -> (u64, u64) {
    const TO_YEAR_0: u64 = 719_468;
    const FOUR_CENTURIES: u64 = 146_097;
    let day = (day + TO_YEAR_0) % FOUR_CENTURIES;
    let year = (day - day / 1460 + day / 36_524 - day / (FOUR_CENTURIES - 1)) / 365;
    let of_year = day - (365 * year + year / 4 - year / 100);
    let month = (5 * of_year + 2) / 153;
    let of_month = of_year - (153 * month + 2) / 5 + 1;
    (if month < 10 { month + 3 } else { month - 9 }, of_month)
}

#[cfg(test)]
mod tests {
    use super::*;

    /// 18 December 2026, a Friday, 10:30 UTC.
    const NOW: u64 = 1_797_589_800_000;

    fn next(text: &str) -> Option<u64> {
        Schedule::parse(text.as_bytes())?.next(NOW).map(|ms| (ms - NOW) / MINUTE_MS)
    }

    #[test]
    fn times_are_those_of_cron() {
        for (text, minutes) in [
            ("60000", 1),
            ("3600000", 30),
            ("* * * * *", 1),
            ("*/20 * * * *", 10),
            ("0 3 * * *", 16 * 60 + 30),
            ("30 10 * * *", 24 * 60),
            ("0 9-17/4 * * mon-fri", 2 * 60 + 30),
            ("0 0 * * 7", 37 * 60 + 30),
            ("0 0 * * SUN", 37 * 60 + 30),
            ("0 0 1 jan *", 13 * 24 * 60 + 13 * 60 + 30),
            // Either day field may match.
            ("0 0 1 * sat", 13 * 60 + 30),
            ("5,40 10 * * *", 10),
        ] {
            assert_eq!(next(text), Some(minutes), "{text}");
        }
        let leap_day = Schedule::parse(b"0 0 29 2 *").unwrap();
        assert_eq!(leap_day.next(NOW), Some(1_835_395_200_000));
        assert_eq!(
            leap_day.next(4_000_000_000_000),
            Some(4_233_686_400_000),
            "29 February 2100 does not exist"
        );
    }

    #[test]
    fn extended_forms_need_version_8() {
        const DAY: u64 = 86_400;
        const MIDNIGHT: u64 = (13 * 60 + 30) * 60;
        for (text, seconds) in [
            ("*/15 * * * * *", 15),
            ("0 * * * * *", 60),
            ("7 31 11 * * * Europe/Berlin", 67),
            ("@hourly", 1800),
            ("@DAILY", MIDNIGHT),
            ("@daily Europe/Berlin", MIDNIGHT - 3600),
            ("0 0 * * mon-sun", MIDNIGHT),
            ("0 0 * * fri-tue/3", MIDNIGHT + 2 * DAY),
            ("0 0 ? * sun", MIDNIGHT + DAY),
            ("0 0 1 nov-feb ?", MIDNIGHT + 13 * DAY),
            ("0 0 L * *", MIDNIGHT + 12 * DAY),
            ("0 0 * * 6L", MIDNIGHT + 7 * DAY),
            ("0 0 * * mon#1", MIDNIGHT + 16 * DAY),
        ] {
            assert_eq!(
                Schedule::parse(text.as_bytes()).unwrap().next(NOW),
                Some(NOW + seconds * 1000),
                "{text}"
            );
            assert_eq!(Schedule::parse_basic(text.as_bytes()), None, "{text}");
        }
        assert!(Schedule::parse(b"0 0 * mon *").is_some(), "a stored schedule continues");
        for text in
            ["0 0 * mon *", "@daily *", "@reboot", "60 * * * * *", "? * * * *", "* * * * 1#6", "* * * * L"]
        {
            assert_eq!(Schedule::parse_as(text.as_bytes(), Syntax::Extended), None, "{text}");
        }
    }

    #[test]
    fn invalid_schedules_are_rejected() {
        for text in [
            "",
            "0",
            "-5",
            "18446744073709551615",
            "* * * *",
            "60 * * * *",
            "* * 0 * *",
            "0 0 30 feb *",
            "5-1 * * * *",
            "*/0 * * * *",
            "a * * * *",
            "* * * * 8",
        ] {
            assert_eq!(Schedule::parse(text.as_bytes()), None, "{text}");
        }
    }
}
