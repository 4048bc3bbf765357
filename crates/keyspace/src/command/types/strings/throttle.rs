//! `CL.THROTTLE`: rate limiting.

use quorate_data::error::CommandError;
use quorate_data::number::parse_i64;
use quorate_data::types::string::Str;

use super::Outcome;
use crate::command::invoke::context::WriteCtx;
use crate::command::reply::Reply;
use crate::state::keyspace::Expiry;
use crate::state::observers::events::NotifyFlags;

const NO_LIMIT: CommandError =
    CommandError::fixed("ERR max_burst and quantity must not be negative; count and period must be positive");

/// The longest time that a burst or a quantity may stand for, in microseconds. Sums of such times do not
/// overflow.
const SPAN_US_MAX: i128 = i128::MAX / 4;

/// `CL.THROTTLE key max_burst count period [quantity]`: allows `count` requests per `period` seconds, plus a
/// burst.
///
/// This is the generic cell rate algorithm (GCRA). The key holds the theoretical arrival time in
/// microseconds: the time by which all admitted requests would have arrived at an even rate. A request may be
/// ahead of that time by up to one burst.
pub(crate) fn throttle(ctx: &mut WriteCtx<'_>, reply: &mut Reply<'_>) -> Outcome {
    if ctx.args.len() > 6 {
        return Err(CommandError::wrong_arity("cl.throttle"));
    }
    let key = ctx.arg(1);
    let number = |text: &[u8]| parse_i64(text).map(i128::from).ok_or(CommandError::NOT_AN_INTEGER);
    let (burst, count, period) = (number(ctx.arg(2))?, number(ctx.arg(3))?, number(ctx.arg(4))?);
    let quantity = ctx.args.get(5).map_or(Ok(1), |quantity| number(quantity))?;
    if burst < 0 || quantity < 0 || count <= 0 || period <= 0 {
        return Err(NO_LIMIT);
    }
    let now = i128::from(ctx.time_ms()) * 1000;
    let interval = (period * 1_000_000 / count).max(1);
    let is_too_long = |times: i128| interval.checked_mul(times).is_none_or(|us| us > SPAN_US_MAX);
    if ctx.keyspace.level().follows_redis_8_8 && (is_too_long(burst + 1) || is_too_long(quantity)) {
        return Err(CommandError::OVERFLOW);
    }
    // Below cluster version 7, larger products wrap around.
    let (limit, tolerance, cost) =
        (burst + 1, interval.wrapping_mul(burst + 1), interval.wrapping_mul(quantity));
    let even = match ctx.get_string(key)? {
        Some(string) => i128::from(string.as_i64().ok_or(CommandError::NOT_AN_INTEGER)?).max(now),
        None => now,
    };
    let wanted = even.wrapping_add(cost);
    let wait = wanted.wrapping_sub(tolerance).wrapping_sub(now);
    let even = if wait > 0 { even } else { wanted };
    if wait <= 0 && quantity > 0 {
        let deadline = u64::try_from(even.wrapping_add(999) / 1000).map_err(|_| CommandError::OVERFLOW)?;
        let value = i64::try_from(even).map_err(|_| CommandError::OVERFLOW)?;
        ctx.set(key, Str::from_i64(value), Expiry::At(deadline));
        ctx.notify(NotifyFlags::STRING, "set", key);
    }
    let seconds = |us: i128| i64::try_from(us.wrapping_add(999_999) / 1_000_000).unwrap_or(i64::MAX);
    // A quantity larger than the burst can never succeed, so there is no retry time.
    let retry = if wait > 0 && cost <= tolerance { seconds(wait) } else { -1 };
    let left = tolerance.wrapping_sub(even - now) / interval;
    reply.array(5);
    reply.int(i64::from(wait > 0));
    reply.int(i64::try_from(limit).unwrap_or(i64::MAX));
    reply.int(i64::try_from(left.clamp(0, limit)).unwrap_or(i64::MAX));
    reply.int(retry);
    reply.int(seconds(even - now));
    Ok(())
}
