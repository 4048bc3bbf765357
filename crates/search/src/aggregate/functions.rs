//! The operators and functions of expressions. An argument of the wrong type gives null. `libm` has the same
//! results on every machine.

use std::cmp::Ordering;

use jiff::civil::Date;
use quorate_data::error::CommandError;

use self::Function::{Arithmetic, Calendar, Comparison, General, Numeric, Text};
use super::time;
use crate::Result;
use crate::arguments::{bad_arguments, shown};
use crate::geo::Point;
use crate::results::datum::{Datum, List, check_text_length};
use crate::text::lowercase;

/// A function, by the types of its arguments.
#[derive(Clone, Copy)]
pub(super) enum Function {
    Numeric(fn(f64) -> f64),
    Arithmetic(fn(f64, f64) -> f64),
    Comparison(fn(Ordering) -> bool),
    /// Gets the date of a Unix time.
    Calendar(fn(Date) -> i16),
    /// Gets the first argument as a string, and the others.
    Text(fn(&[u8], &[Datum]) -> Result<Datum>),
    General(fn(&[Datum]) -> Datum),
}

pub(super) const NEGATE: Function = Numeric(|x| -x);
pub(super) const NOT: Function = General(|args| (!args[0].is_true()).into());

/// The binary operators with their precedence. A symbol comes before its prefixes.
pub(super) const OPERATORS: &[(&str, u8, Function)] = &[
    ("||", 0, General(|args| args.iter().any(Datum::is_true).into())),
    ("&&", 1, General(|args| args.iter().all(Datum::is_true).into())),
    ("==", 2, Comparison(Ordering::is_eq)),
    ("!=", 2, General(|args| args[0].compare(&args[1]).is_none_or(Ordering::is_ne).into())),
    ("<=", 2, Comparison(Ordering::is_le)),
    (">=", 2, Comparison(Ordering::is_ge)),
    ("<", 2, Comparison(Ordering::is_lt)),
    (">", 2, Comparison(Ordering::is_gt)),
    ("+", 3, Arithmetic(|a, b| a + b)),
    ("-", 3, Arithmetic(|a, b| a - b)),
    ("*", 4, Arithmetic(|a, b| a * b)),
    ("/", 4, Arithmetic(|a, b| a / b)),
    ("%", 4, Arithmetic(libm::fmod)),
    ("^", 5, Arithmetic(libm::pow)),
];

/// The function with this name in lower case, if it takes `count` arguments.
pub(super) fn find(name: &[u8], count: usize) -> Result<Function> {
    let (counts, function) = match name {
        b"exists" => (1..=1, General(|args| (!args[0].is_null()).into())),
        b"case" => (3..=3, General(|args| args[if args[0].is_true() { 1 } else { 2 }].with_case())),
        b"to_number" => (1..=1, Numeric(|x| x)),
        b"abs" => (1..=1, Numeric(f64::abs)),
        b"ceil" => (1..=1, Numeric(f64::ceil)),
        b"floor" => (1..=1, Numeric(f64::floor)),
        b"sqrt" => (1..=1, Numeric(f64::sqrt)),
        b"exp" => (1..=1, Numeric(libm::exp)),
        b"log" => (1..=1, Numeric(libm::log)),
        b"log2" => (1..=1, Numeric(libm::log2)),
        b"to_str" => (1..=1, Text(|text, _| Datum::text(text))),
        b"lower" => (1..=1, Text(|text, _| Datum::text(&lowercase(text)))),
        b"upper" => (1..=1, Text(|text, _| Datum::text(&uppercase(text)))),
        b"strlen" => (1..=1, Text(|text, _| Ok((text.len() as f64).into()))),
        b"startswith" => {
            (2..=2, Text(|text, args| Ok(args[0].to_text().map(|start| text.starts_with(&start)).into())))
        }
        b"contains" => (2..=2, Text(contains)),
        b"substr" => (3..=3, Text(substring)),
        b"format" => (1..=usize::MAX, Text(format)),
        b"split" => (1..=3, Text(split)),
        b"timefmt" => (1..=2, General(|args| time::format(&args[0], args.get(1)).into())),
        b"parsetime" => (1..=2, Text(|text, args| Ok(time::parse(text, args.first()).into()))),
        b"minute" => (1..=1, Numeric(|time| time::round_down(time, 60.0))),
        b"hour" => (1..=1, Numeric(|time| time::round_down(time, 3600.0))),
        b"day" => (1..=1, Numeric(|time| time::round_down(time, time::DAY_SECONDS))),
        b"month" => (1..=1, General(|args| time::start_of_month(&args[0]).into())),
        b"dayofweek" => (1..=1, Calendar(|date| date.weekday().to_sunday_zero_offset().into())),
        b"dayofmonth" => (1..=1, Calendar(|date| date.day().into())),
        b"dayofyear" => (1..=1, Calendar(|date| date.day_of_year() - 1)),
        b"monthofyear" => (1..=1, Calendar(|date| i16::from(date.month()) - 1)),
        b"year" => (1..=1, Calendar(|date| date.year())),
        b"geodistance" => (2..=4, General(|args| meters_between(args).into())),
        _ => return Err(CommandError::new(format!("ERR Unknown function name '{}'", shown(name)))),
    };
    if counts.contains(&count) {
        Ok(function)
    } else {
        Err(bad_arguments(&shown(name), "wrong number of arguments"))
    }
}

impl Function {
    pub(super) fn call(self, args: &[Datum]) -> Result<Datum> {
        Ok(match self {
            Numeric(function) => args[0].to_number().map(function).into(),
            Arithmetic(function) => {
                args[0].to_number().zip(args[1].to_number()).map(|(a, b)| function(a, b)).into()
            }
            Comparison(accepts) => args[0].compare(&args[1]).is_some_and(accepts).into(),
            Calendar(function) => time::date(&args[0]).map(function).map(f64::from).into(),
            Text(function) => args[0].to_text().map(|text| function(&text, &args[1..])).transpose()?.into(),
            General(function) => function(args),
        })
    }
}

fn uppercase(text: &[u8]) -> Vec<u8> {
    str::from_utf8(text).map_or_else(|_| text.to_ascii_uppercase(), |text| text.to_uppercase().into_bytes())
}

fn contains(text: &[u8], args: &[Datum]) -> Result<Datum> {
    Ok(args[0].to_text().map(|part| memchr::memmem::find_iter(text, &part).count() as f64).into())
}

fn substring(text: &[u8], args: &[Datum]) -> Result<Datum> {
    let Some((offset, count)) = args[0].to_number().zip(args[1].to_number()) else { return Ok(Datum::Null) };
    // The casts turn negative numbers into 0.
    let start = if offset < 0.0 { text.len() as f64 + offset } else { offset } as usize;
    let rest = text.get(start..).unwrap_or_default();
    let count = if count < 0.0 { rest.len() as f64 + count + 1.0 } else { count } as usize;
    Datum::text(rest.get(..count).unwrap_or(rest))
}

fn format(mut template: &[u8], mut args: &[Datum]) -> Result<Datum> {
    let mut out = Vec::new();
    while let Some(position) = memchr::memchr(b'%', template) {
        out.extend_from_slice(&template[..position]);
        match template.get(position + 1) {
            Some(b'%') => out.push(b'%'),
            Some(b's') => {
                let text = args
                    .split_off_first()
                    .ok_or_else(|| bad_arguments("format", "an argument is missing"))?
                    .to_text();
                let text = text.as_deref().unwrap_or(b"(null)");
                check_text_length(out.len() + text.len())?;
                out.extend_from_slice(text);
            }
            _ => return Err(bad_arguments("format", "expected %s or %%")),
        }
        template = &template[position + 2..];
    }
    out.extend_from_slice(template);
    Datum::text(&out)
}

fn split(text: &[u8], args: &[Datum]) -> Result<Datum> {
    let byte_set = |position: usize, default: &'static [u8]| {
        let mut set = [false; 256];
        for byte in args.get(position).map_or(Some(default.into()), Datum::to_text)?.iter() {
            set[usize::from(*byte)] = true;
        }
        Some(set)
    };
    let Some((separators, stripped)) = byte_set(0, b",").zip(byte_set(1, b" ")) else {
        return Ok(Datum::Null);
    };
    let (mut list, is_kept) = (List::default(), |byte: &u8| !stripped[usize::from(*byte)]);
    for part in text.split(|byte| separators[usize::from(*byte)]) {
        if let Some((first, last)) = part.iter().position(is_kept).zip(part.iter().rposition(is_kept)) {
            list.push_text(&part[first..=last]);
        }
    }
    Ok(list.into())
}

/// Each point is one string or two numbers. As in Redis, the result has two decimals.
fn meters_between(mut args: &[Datum]) -> Option<f64> {
    let mut point = || {
        let first = args.split_off_first()?;
        match first.to_number() {
            Some(longitude) => Point::new(longitude, args.split_off_first()?.to_number()?),
            None => Point::parse(&first.to_text()?),
        }
    };
    let meters = point()?.meters_to(point()?);
    args.is_empty().then(|| (meters * 100.0).round() / 100.0)
}
