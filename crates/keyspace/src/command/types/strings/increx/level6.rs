//! `INCREX` at cluster version 6. All replicas at that version must agree, so this behaviour must never
//! change.

use quorate_data::error::CommandError;
use quorate_data::number::{IncrementError, increment_by_float, parse_f64, parse_i64};
use quorate_data::types::string::Str;

use super::{ENX_ALONE, store};
use crate::command::invoke::context::WriteCtx;
use crate::command::reply::Reply;
use crate::command::types::strings::{Outcome, TtlOption};
use crate::state::keyspace::Expiry;

const EMPTY_RANGE: CommandError = CommandError::fixed("ERR LBOUND must not be greater than UBOUND");
const NO_INCREMENT: CommandError = CommandError::fixed("ERR the difference to the bound would overflow");

/// The options of INCREX.
struct Options<'a> {
    by: &'a [u8],
    is_float: bool,
    low: Option<&'a [u8]>,
    high: Option<&'a [u8]>,
    saturates: bool,
    lifetime: TtlOption<'a>,
    keeps_ttl: bool,
}

impl<'a> Options<'a> {
    fn parse(args: &'a [&'a [u8]]) -> Result<Self, CommandError> {
        let mut by = None;
        let mut options = Self {
            by: b"1",
            is_float: false,
            low: None,
            high: None,
            saturates: false,
            lifetime: TtlOption::Unset,
            keeps_ttl: false,
        };
        let mut i = 0;
        while let Some(option) = args.get(i) {
            let is = |name: &str| option.eq_ignore_ascii_case(name.as_bytes());
            let next = args.get(i + 1).copied();
            let value = || next.ok_or(CommandError::SYNTAX);
            let takes_next = if is("BYINT") || is("BYFLOAT") {
                if by.replace(value()?).is_some() {
                    return Err(CommandError::SYNTAX);
                }
                options.is_float = is("BYFLOAT");
                true
            } else if is("LBOUND") {
                options.low = Some(value()?);
                true
            } else if is("UBOUND") {
                options.high = Some(value()?);
                true
            } else if is("SATURATE") {
                options.saturates = true;
                false
            } else if is("ENX") {
                options.keeps_ttl = true;
                false
            } else if is("PERSIST") {
                options.lifetime.take_plain(TtlOption::Persist)?
            } else {
                options.lifetime.take(option, next)?
            };
            i += 1 + usize::from(takes_next);
        }
        options.by = by.unwrap_or(options.by);
        match options.lifetime {
            TtlOption::Persist if options.keeps_ttl => Err(CommandError::SYNTAX),
            TtlOption::Unset if options.keeps_ttl => Err(ENX_ALONE),
            _ => Ok(options),
        }
    }
}

/// `INCREX key [BYINT n | BYFLOAT x] [LBOUND n] [UBOUND n] [SATURATE] [EX s | PX ms | EXAT s | PXAT ms |
/// PERSIST] [ENX]`
pub(super) fn increx(ctx: &mut WriteCtx<'_>, reply: &mut Reply<'_>) -> Outcome {
    let options = Options::parse(ctx.args.get(2..).unwrap_or_default())?;
    let key = ctx.arg(1);
    let expiry = match options.lifetime {
        TtlOption::Unset => Expiry::Keep,
        lifetime => lifetime.expiry("increx", ctx.time_ms())?,
    };
    let has_deadline = ctx.expire_at(key).flatten().is_some();
    let expiry = if options.keeps_ttl && has_deadline { Expiry::Keep } else { expiry };
    if options.is_float {
        let (value, by, is_changed) = step_float(ctx, &options)?;
        if is_changed {
            store(ctx, Str::text(value.as_bytes()), expiry, "incrbyfloat");
        }
        reply.array(2);
        [value, by].iter().for_each(|number| reply.double(parse_f64(number.as_bytes()).unwrap_or_default()));
    } else {
        let (value, by, is_changed) = step(ctx, &options)?;
        if is_changed {
            store(ctx, Str::from_i64(value), expiry, "incrby");
        }
        reply.array(2);
        [value, by].iter().for_each(|number| reply.int(*number));
    }
    Ok(())
}

/// Returns the new value, the applied increment, and whether to store the value.
fn step(ctx: &WriteCtx<'_>, options: &Options<'_>) -> Result<(i64, i64, bool), CommandError> {
    let number = |text: Option<&[u8]>, unsaid: i64| match text {
        Some(text) => parse_i64(text).ok_or(CommandError::NOT_AN_INTEGER),
        None => Ok(unsaid),
    };
    let (by, low, high) =
        (number(Some(options.by), 0)?, number(options.low, i64::MIN)?, number(options.high, i64::MAX)?);
    if low > high {
        return Err(EMPTY_RANGE);
    }
    let value = match ctx.get_string(ctx.arg(1))? {
        Some(string) => string.as_i64().ok_or(CommandError::NOT_AN_INTEGER)?,
        None => 0,
    };
    let sum = i128::from(value) + i128::from(by);
    if (i128::from(low)..=i128::from(high)).contains(&sum) {
        return Ok((value + by, by, true));
    }
    let bound = if sum > i128::from(high) { high } else { low };
    // A value that is already beyond the bound is not pulled back by an increment away from the bound.
    if !options.saturates || (bound > value) != (by > 0) && bound != value {
        return Ok((value, 0, false));
    }
    Ok((bound, bound.checked_sub(value).ok_or(NO_INCREMENT)?, true))
}

/// Like `step`, for BYFLOAT. Numbers are strings, because sums have more precision than a double.
fn step_float(ctx: &WriteCtx<'_>, options: &Options<'_>) -> Result<(String, String, bool), CommandError> {
    let add = |a: &[u8], b: &[u8]| {
        increment_by_float(a, b).map_err(|error| match error {
            IncrementError::NotAFloat => CommandError::NOT_A_FLOAT,
            IncrementError::NotFinite => CommandError::NAN_OR_INFINITY,
        })
    };
    let number =
        |text: &[u8]| parse_f64(text).filter(|number| !number.is_nan()).ok_or(CommandError::NOT_A_FLOAT);
    let low = options.low.map_or(Ok(f64::NEG_INFINITY), number)?;
    let high = options.high.map_or(Ok(f64::INFINITY), number)?;
    if low > high {
        return Err(EMPTY_RANGE);
    }
    let mut scratch = [0; _];
    let held = ctx.get_string(ctx.arg(1))?.map_or(b"0".as_slice(), |string| string.bytes(&mut scratch));
    let (value, by) = (add(held, b"0")?, add(options.by, b"0")?);
    let sum = add(held, options.by)?;
    let reached = number(sum.as_bytes())?;
    if (low..=high).contains(&reached) {
        return Ok((sum, by, true));
    }
    let (bound, text) = if reached > high { (high, options.high) } else { (low, options.low) };
    let (now, text) = (number(value.as_bytes())?, text.unwrap_or_default());
    if !options.saturates || (bound > now) != (number(by.as_bytes())? > 0.0) && bound != now {
        return Ok((value, "0".to_owned(), false));
    }
    let negated = value.strip_prefix('-').map_or_else(|| format!("-{value}"), str::to_owned);
    Ok((add(text, b"0")?, add(text, negated.as_bytes())?, true))
}
