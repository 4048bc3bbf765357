//! `INCREX`: a counter with bounds and a TTL.

mod level6;

use quorate_data::error::CommandError;
use quorate_data::number::{Extended, parse_i64};
use quorate_data::types::string::Str;

use super::{Outcome, TtlOption, is_expired};
use crate::command::estimates::float_steps;
use crate::command::invoke::context::WriteCtx;
use crate::command::reply::Reply;
use crate::state::keyspace::Expiry;
use crate::state::observers::events::NotifyFlags;

const ENX_ALONE: CommandError = CommandError::fixed("ERR ENX flag requires an expiration");

/// The arithmetic of a counter: 64-bit integers for BYINT, extended floats for BYFLOAT.
trait Number: Copy {
    /// The keyspace notification of a change.
    const EVENT: &str;
    /// Completes the error for an argument that is not such a number.
    const INVALID: &str;
    /// The error for a change that is not such a number.
    const CHANGE_TOO_LARGE: CommandError;
    const ZERO: Self;
    /// The default bounds.
    const RANGE: (Self, Self);

    fn parse(text: &[u8]) -> Option<Self>;
    /// The value of a key.
    fn of(string: &Str) -> Result<Self, CommandError>;
    fn is_below(self, other: Self) -> bool;
    /// `None` on overflow.
    fn add(self, other: Self) -> Option<Self>;
    /// `None` on overflow.
    fn subtract(self, other: Self) -> Option<Self>;
    fn to_value(self) -> Str;
    fn reply(self, reply: &mut Reply<'_>);

    /// The argument that errors call `name`.
    fn argument(text: &[u8], name: &str) -> Result<Self, CommandError> {
        Self::parse(text).ok_or_else(|| CommandError::new(format!("ERR {name} {}", Self::INVALID)))
    }
}

impl Number for i64 {
    const EVENT: &str = "incrby";
    const INVALID: &str = "is not an integer or out of range";
    const CHANGE_TOO_LARGE: CommandError = CommandError::fixed("ERR applied increment would overflow");
    const ZERO: Self = 0;
    const RANGE: (Self, Self) = (Self::MIN, Self::MAX);

    fn parse(text: &[u8]) -> Option<Self> {
        parse_i64(text)
    }

    fn of(string: &Str) -> Result<Self, CommandError> {
        string.as_i64().ok_or(CommandError::NOT_AN_INTEGER)
    }

    fn is_below(self, other: Self) -> bool {
        self < other
    }

    fn add(self, other: Self) -> Option<Self> {
        self.checked_add(other)
    }

    fn subtract(self, other: Self) -> Option<Self> {
        self.checked_sub(other)
    }

    fn to_value(self) -> Str {
        Str::from_i64(self)
    }

    fn reply(self, reply: &mut Reply<'_>) {
        reply.int(self);
    }
}

impl Number for Extended {
    const EVENT: &str = "incrbyfloat";
    const INVALID: &str = "is not a valid float";
    const CHANGE_TOO_LARGE: CommandError = CommandError::fixed("ERR applied increment would be Infinity");
    const ZERO: Self = Self::zero(false);
    const RANGE: (Self, Self) = (Self::MAX.negated(), Self::MAX);

    fn parse(text: &[u8]) -> Option<Self> {
        Extended::parse(text)
    }

    fn of(string: &Str) -> Result<Self, CommandError> {
        const INFINITE: CommandError = CommandError::fixed("ERR value cannot be Infinity");
        let value = Extended::parse(string.bytes(&mut [0; _])).ok_or(CommandError::NOT_A_FLOAT)?;
        if value.is_infinite() { Err(INFINITE) } else { Ok(value) }
    }

    fn is_below(self, other: Self) -> bool {
        self.compare(other).is_lt()
    }

    fn add(self, other: Self) -> Option<Self> {
        self.plus(other).filter(|sum| !sum.is_infinite())
    }

    fn subtract(self, other: Self) -> Option<Self> {
        self.add(other.negated())
    }

    fn to_value(self) -> Str {
        Str::text(self.format_human().unwrap_or_default().as_bytes())
    }

    fn reply(self, reply: &mut Reply<'_>) {
        reply.double_text(&self.format_human().unwrap_or_default());
    }
}

/// What is added.
#[derive(Clone, Copy)]
enum Increment {
    Integer(i64),
    Float(Extended),
}

/// The options. Each may be given once.
struct Options<'a> {
    by: Option<Increment>,
    low: Option<&'a [u8]>,
    high: Option<&'a [u8]>,
    saturates: bool,
    lifetime: TtlOption<'a>,
    /// ENX: an existing TTL stays.
    keeps_ttl: bool,
}

impl<'a> Options<'a> {
    fn parse(mut args: &'a [&'a [u8]]) -> Result<Self, CommandError> {
        const INFINITE: CommandError = CommandError::fixed("ERR BYFLOAT increment cannot be Infinity");
        let mut options = Self {
            by: None,
            low: None,
            high: None,
            saturates: false,
            lifetime: TtlOption::Unset,
            keeps_ttl: false,
        };
        while let Some(option) = args.split_off_first() {
            let is = |name: &str| option.eq_ignore_ascii_case(name.as_bytes());
            let mut value = || args.split_off_first().copied().ok_or(CommandError::SYNTAX);
            if is("BYINT") && options.by.is_none() {
                options.by = Some(Increment::Integer(i64::argument(value()?, "Increment")?));
            } else if is("BYFLOAT") && options.by.is_none() {
                let by = Extended::argument(value()?, "Increment")?;
                if by.is_infinite() {
                    return Err(INFINITE);
                }
                options.by = Some(Increment::Float(by));
            } else if is("LBOUND") && options.low.is_none() {
                options.low = Some(value()?);
            } else if is("UBOUND") && options.high.is_none() {
                options.high = Some(value()?);
            } else if is("SATURATE") && !options.saturates {
                options.saturates = true;
            } else if is("ENX") && !options.keeps_ttl && options.lifetime != TtlOption::Persist {
                options.keeps_ttl = true;
            } else if options.lifetime != TtlOption::Unset {
                return Err(CommandError::SYNTAX);
            } else if is("PERSIST") && !options.keeps_ttl {
                options.lifetime = TtlOption::Persist;
            } else {
                options.lifetime.take(option, value().ok())?;
            }
        }
        Ok(options)
    }

    fn bounds<N: Number>(&self) -> Result<(N, N), CommandError> {
        const EMPTY: CommandError = CommandError::fixed("ERR LBOUND can't be greater than UBOUND");
        let low = self.low.map_or(Ok(N::RANGE.0), |text| N::argument(text, "LBOUND"))?;
        let high = self.high.map_or(Ok(N::RANGE.1), |text| N::argument(text, "UBOUND"))?;
        if high.is_below(low) { Err(EMPTY) } else { Ok((low, high)) }
    }

    fn expiry(&self, ctx: &WriteCtx<'_>) -> Result<Expiry, CommandError> {
        let expiry = match self.lifetime {
            TtlOption::Unset if self.keeps_ttl => return Err(ENX_ALONE),
            TtlOption::Unset => Expiry::Keep,
            lifetime => lifetime.expiry("increx", ctx.time_ms())?,
        };
        let has_ttl = ctx.expire_at(ctx.arg(1)).flatten().is_some();
        Ok(if self.keeps_ttl && has_ttl { Expiry::Keep } else { expiry })
    }
}

/// `INCREX key [BYINT n | BYFLOAT x] [LBOUND n] [UBOUND n] [SATURATE] [EX s | PX ms | EXAT s | PXAT ms |
/// PERSIST] [ENX]`
pub(crate) fn increx(ctx: &mut WriteCtx<'_>, reply: &mut Reply<'_>) -> Outcome {
    let value = ctx.peek(ctx.arg(1)).and_then(|value| value.as_string().ok()?.as_slice()).unwrap_or_default();
    reply.set_scanned(float_steps(&[value]).max(float_steps(&ctx.args[2..])));

    if !ctx.keyspace.level().follows_redis_8_8 {
        return level6::increx(ctx, reply);
    }
    let options = Options::parse(ctx.args.get(2..).unwrap_or_default())?;
    match options.by.unwrap_or(Increment::Integer(1)) {
        Increment::Integer(by) => increment(ctx, reply, &options, by),
        Increment::Float(by) => increment(ctx, reply, &options, by),
    }
}

/// Replies with the new value and the change. A sum beyond a bound changes nothing, or with SATURATE becomes
/// that bound.
fn increment<N: Number>(
    ctx: &mut WriteCtx<'_>,
    reply: &mut Reply<'_>,
    options: &Options<'_>,
    by: N,
) -> Outcome {
    let (low, high) = options.bounds::<N>()?;
    let expiry = options.expiry(ctx)?;
    let old = ctx.get_string(ctx.arg(1))?.map_or(Ok(N::ZERO), N::of)?;
    let saturated = |bound| options.saturates.then_some(bound);
    let new = match old.add(by) {
        None => saturated(if by.is_below(N::ZERO) { low } else { high }),
        Some(sum) if sum.is_below(low) => saturated(low),
        Some(sum) if high.is_below(sum) => saturated(high),
        sum => sum,
    };
    let change = new.map_or(Some(N::ZERO), |new| new.subtract(old)).ok_or(N::CHANGE_TOO_LARGE)?;
    if let Some(new) = new {
        store(ctx, new.to_value(), expiry, N::EVENT);
    }
    reply.array(2);
    new.unwrap_or(old).reply(reply);
    change.reply(reply);
    Ok(())
}

fn store(ctx: &mut WriteCtx<'_>, value: Str, expiry: Expiry, event: &'static str) {
    let key = ctx.arg(1);
    if is_expired(expiry, ctx.time_ms()) {
        if ctx.keyspace.hides_removal_from_origin(ctx.db(), key) {
            // The origin gets the new value, as it would with a TTL of 1 ms.
            ctx.set(key, value, Expiry::Clear);
            ctx.notify(NotifyFlags::STRING, event, key);
            ctx.expire_now(key);
        } else if ctx.keyspace.level().follows_redis_8_8 {
            ctx.delete(key);
        } else {
            ctx.remove(key);
            ctx.notify(NotifyFlags::EXPIRED, "expired", key);
        }
        return;
    }
    let persists = matches!(expiry, Expiry::Clear) && ctx.expire_at(key).flatten().is_some();
    ctx.set(key, value, expiry);
    ctx.notify(NotifyFlags::STRING, event, key);
    if persists {
        ctx.notify(NotifyFlags::GENERIC, "persist", key);
    }
    if matches!(expiry, Expiry::At(_)) {
        ctx.notify(NotifyFlags::GENERIC, "expire", key);
    }
}
