//! Commands on strings.

mod condition;
mod increx;
mod lcs;
mod throttle;

use std::ops::Range;

use quorate_data::error::CommandError;
use quorate_data::level::Behaviour;
use quorate_data::number::{I64_TEXT_BYTES_MAX, IncrementError, increment_by_float, parse_i64};
use quorate_data::types::string::{STRING_BYTES_MAX, Str};

use super::blocking::parse_timeout_ms;
use crate::command::estimates::{BYTES_PER_STEP, float_steps};
use crate::command::invoke::context::{ReadCtx, WriteCtx};
use crate::command::reply::Reply;
use crate::state::keyspace::{Expiry, is_past};
use crate::state::observers::events::NotifyFlags;
use crate::state::storage::table::GROUP;
use condition::Condition;
use lcs::Matches;

pub(crate) use increx::increx;
pub(crate) use throttle::throttle;

const DECREMENT_OVERFLOW: CommandError = CommandError::fixed("ERR decrement would overflow");
const LCS_NOT_STRINGS: CommandError =
    CommandError::fixed("ERR The specified keys must contain string values");
const LCS_LEN_AND_IDX: CommandError =
    CommandError::fixed("ERR If you want both the length and indexes, please just use IDX.");
const LCS_TOO_LARGE: CommandError =
    CommandError::fixed("ERR Insufficient memory, transient memory for LCS exceeds proto-max-bulk-len");

type Outcome = Result<(), CommandError>;

/// The option that gives an expiry time.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum ExpiryOption {
    Ex,
    Px,
    ExAt,
    PxAt,
}

/// The TTL option of SET and GETEX.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum TtlOption<'a> {
    /// None was given.
    Unset,
    /// KEEPTTL of SET.
    Keep,
    /// PERSIST of GETEX.
    Persist,
    /// EX, PX, EXAT, PXAT, with the number as it was sent.
    Until(ExpiryOption, &'a [u8]),
}

impl<'a> TtlOption<'a> {
    /// Parses one option. Returns true if it consumed `next`. An option may repeat, and the last one counts.
    /// Two different options are an error.
    fn take(&mut self, option: &[u8], next: Option<&'a [u8]>) -> Result<bool, CommandError> {
        let deadline = match () {
            () if option.eq_ignore_ascii_case(b"EX") => ExpiryOption::Ex,
            () if option.eq_ignore_ascii_case(b"PX") => ExpiryOption::Px,
            () if option.eq_ignore_ascii_case(b"EXAT") => ExpiryOption::ExAt,
            () if option.eq_ignore_ascii_case(b"PXAT") => ExpiryOption::PxAt,
            () => return Err(CommandError::SYNTAX),
        };
        match self {
            Self::Unset => {}
            Self::Until(before, _) if *before == deadline => {}
            _ => return Err(CommandError::SYNTAX),
        }
        *self = Self::Until(deadline, next.ok_or(CommandError::SYNTAX)?);
        Ok(true)
    }

    /// Accepts KEEPTTL or PERSIST.
    fn take_plain(&mut self, plain: Self) -> Result<bool, CommandError> {
        if !matches!(self, Self::Unset) && *self != plain {
            return Err(CommandError::SYNTAX);
        }
        *self = plain;
        Ok(false)
    }

    /// Resolves the option at the log time. `command` is the name for the error.
    fn expiry(self, command: &str, time_ms: u64) -> Result<Expiry, CommandError> {
        match self {
            Self::Unset | Self::Persist => Ok(Expiry::Clear),
            Self::Keep => Ok(Expiry::Keep),
            Self::Until(deadline, number) => deadline.resolve(number, command, time_ms).map(Expiry::At),
        }
    }
}

impl ExpiryOption {
    /// The expiry time in Unix milliseconds, positive and within 63 bits.
    fn resolve(self, number: &[u8], command: &str, time_ms: u64) -> Result<u64, CommandError> {
        let number = parse_i64(number).ok_or(CommandError::NOT_AN_INTEGER)?;
        let scale = if matches!(self, Self::Ex | Self::ExAt) { 1000 } else { 1 };
        let start = if matches!(self, Self::Ex | Self::Px) { time_ms as i64 } else { 0 };
        let deadline = (number > 0).then(|| number.checked_mul(scale)?.checked_add(start)).flatten();
        let deadline = deadline.ok_or_else(|| CommandError::invalid_expire(command))?;
        Ok(deadline as u64)
    }
}

/// The options of SET.
struct SetOptions<'a> {
    if_absent: bool,
    if_present: bool,
    condition: Option<Condition<'a>>,
    /// IFTOKEN: the token of a cache lease.
    token: Option<&'a [u8]>,
    /// JITTER: shortens the TTL by a random amount of up to this many milliseconds, so that keys do not all
    /// expire at once.
    jitter_ms: u64,
    get: bool,
    lifetime: TtlOption<'a>,
}

impl<'a> SetOptions<'a> {
    /// `compares`: whether the command accepts conditions on the value.
    fn parse(args: &'a [&'a [u8]], compares: bool, level: &Behaviour) -> Result<Self, CommandError> {
        let (get, lifetime) = (false, TtlOption::Unset);
        let mut options = Self {
            if_absent: false,
            if_present: false,
            condition: None,
            token: None,
            jitter_ms: 0,
            get,
            lifetime,
        };
        let mut i = 0;
        while let Some(option) = args.get(i) {
            let next = args.get(i + 1).copied();
            let condition = if compares { Condition::parse(option, next, level)? } else { None };
            let takes_next = match condition {
                Some(new)
                    if options
                        .condition
                        .is_some_and(|old| !(level.follows_redis_8_8 && old.is_same_option(&new))) =>
                {
                    return Err(CommandError::SYNTAX);
                }
                Some(_) => {
                    options.condition = condition;
                    true
                }
                None if compares && option.eq_ignore_ascii_case(b"IFTOKEN") => {
                    options.token = Some(next.ok_or(CommandError::SYNTAX)?);
                    true
                }
                None if compares && option.eq_ignore_ascii_case(b"JITTER") => {
                    options.jitter_ms = parse_timeout_ms(next.ok_or(CommandError::SYNTAX)?)?;
                    true
                }
                None => options.take(option, next)?,
            };
            i += 1 + usize::from(takes_next);
        }
        let is_asked_twice = options.condition.is_some() && (options.if_absent || options.if_present);
        if is_asked_twice { Err(CommandError::SYNTAX) } else { Ok(options) }
    }

    /// True if the next argument belongs to the option.
    fn take(&mut self, option: &[u8], next: Option<&'a [u8]>) -> Result<bool, CommandError> {
        if option.eq_ignore_ascii_case(b"NX") && !self.if_present {
            self.if_absent = true;
        } else if option.eq_ignore_ascii_case(b"XX") && !self.if_absent {
            self.if_present = true;
        } else if option.eq_ignore_ascii_case(b"GET") {
            self.get = true;
        } else if option.eq_ignore_ascii_case(b"KEEPTTL") {
            return self.lifetime.take_plain(TtlOption::Keep);
        } else {
            return self.lifetime.take(option, next);
        }
        Ok(false)
    }
}

/// `SET key value [NX | XX | IFEQ value | IFNE value | IFDEQ digest | IFDNE digest] [IFTOKEN token] [JITTER
/// ms] [GET] [EX s | PX ms | EXAT s | PXAT ms | KEEPTTL]`
pub(crate) fn set(ctx: &mut WriteCtx<'_>, reply: &mut Reply<'_>) -> Outcome {
    let key = ctx.arg(1);
    if let [_, _, value] = ctx.args {
        store(ctx, key, value, Expiry::Clear);
        reply.ok();
        return Ok(());
    }
    let level = ctx.keyspace.level();
    let options =
        SetOptions::parse(ctx.args.get(3..).unwrap_or_default(), level.supports_set_conditions, level)?;
    let expiry = match options.lifetime.expiry("set", ctx.time_ms())? {
        Expiry::At(deadline) if options.jitter_ms > 0 => {
            let less = ctx.random().below(options.jitter_ms + 1);
            Expiry::At(deadline.saturating_sub(less).max(ctx.time_ms() + 1))
        }
        expiry => expiry,
    };
    let db = ctx.db();
    let is_overtaken = options.token.is_some_and(|token| !ctx.keyspace.holds_lease(db, key, token));
    let is_other = match &options.condition {
        Some(condition) => !condition.holds(ctx.get_string(key)?, reply)?,
        None => false,
    };
    if options.get {
        ctx.count_as_read(key);
        reply_string(ctx.get_string(key)?, reply);
    }
    let refused = is_overtaken
        || is_other
        || (options.if_absent && ctx.exists(key))
        || (options.if_present && !ctx.exists(key));
    if !refused {
        if options.token.is_some() {
            ctx.keyspace.end_lease(db, key);
            ctx.keyspace.events.cdc.is_fill = true;
        }
        store(ctx, key, ctx.arg(2), expiry);
    }
    match (options.get, refused) {
        (true, _) => {}
        (false, true) => reply.null(),
        (false, false) => reply.ok(),
    }
    Ok(())
}

/// `MSETEX numkeys key value [key value ...] [NX | XX] [EX s | PX ms | EXAT s | PXAT ms | KEEPTTL]`
pub(crate) fn msetex(ctx: &mut WriteCtx<'_>, reply: &mut Reply<'_>) -> Outcome {
    const NUMKEYS: CommandError = CommandError::fixed("ERR invalid numkeys value");
    const PAIRS: CommandError = CommandError::fixed("ERR wrong number of key-value pairs");
    let count = parse_i64(ctx.arg(1)).filter(|count| (1..=i32::MAX.into()).contains(count)).ok_or(NUMKEYS)?;
    let (pairs, options) = ctx.args[2..].split_at_checked(2 * count as usize).ok_or(PAIRS)?;
    let (pairs, options) =
        (pairs.as_chunks::<2>().0, SetOptions::parse(options, false, ctx.keyspace.level())?);
    if options.get {
        return Err(CommandError::SYNTAX);
    }
    let expiry = options.lifetime.expiry("msetex", ctx.time_ms())?;
    let refused =
        pairs.iter().any(|[key, _]| if ctx.exists(key) { options.if_absent } else { options.if_present });
    for [key, value] in pairs.iter().filter(|_| !refused) {
        match expiry {
            Expiry::Clear => ctx.run_part(&[b"SET", key, value]),
            Expiry::Keep => ctx.run_part(&[b"SET", key, value, b"KEEPTTL"]),
            Expiry::At(ms) => {
                ctx.run_part(&[b"SET", key, value, b"PXAT", itoa::Buffer::new().format(ms).as_bytes()])
            }
        }
    }
    reply.int(i64::from(!refused));
    Ok(())
}

/// `SETNX key value`
pub(crate) fn setnx(ctx: &mut WriteCtx<'_>, reply: &mut Reply<'_>) -> Outcome {
    let key = ctx.arg(1);
    let absent = !ctx.exists(key);
    if absent {
        store(ctx, key, ctx.arg(2), Expiry::Clear);
    }
    reply.int(i64::from(absent));
    Ok(())
}

/// `SETEX key seconds value`
pub(crate) fn setex(ctx: &mut WriteCtx<'_>, reply: &mut Reply<'_>) -> Outcome {
    set_until(ctx, reply, ExpiryOption::Ex, "setex")
}

/// `PSETEX key milliseconds value`
pub(crate) fn psetex(ctx: &mut WriteCtx<'_>, reply: &mut Reply<'_>) -> Outcome {
    set_until(ctx, reply, ExpiryOption::Px, "psetex")
}

fn set_until(
    ctx: &mut WriteCtx<'_>,
    reply: &mut Reply<'_>,
    deadline: ExpiryOption,
    command: &str,
) -> Outcome {
    let at = deadline.resolve(ctx.arg(2), command, ctx.time_ms())?;
    store(ctx, ctx.arg(1), ctx.arg(3), Expiry::At(at));
    reply.ok();
    Ok(())
}

/// Stores a string. If its expiry time has already passed, no key remains, but notifications are published as
/// if it had been stored and expired.
fn store(ctx: &mut WriteCtx<'_>, key: &[u8], value: &[u8], expiry: Expiry) {
    let is_over = is_expired(expiry, ctx.time_ms());
    if !is_over {
        ctx.set_bytes(key, value, expiry);
    } else if !ctx.remove(key) {
        ctx.notify(NotifyFlags::NEW, "new", key);
    }
    ctx.notify(NotifyFlags::STRING, "set", key);
    if matches!(expiry, Expiry::At(_)) {
        ctx.notify(NotifyFlags::GENERIC, "expire", key);
    }
    if is_over {
        ctx.notify(NotifyFlags::EXPIRED, "expired", key);
        if !ctx.keyspace.events.cdc.is_fill {
            ctx.keyspace.keep_written_value(ctx.db(), key, || Str::new(value));
        }
    }
}

fn is_expired(expiry: Expiry, time_ms: u64) -> bool {
    matches!(expiry, Expiry::At(deadline_ms) if is_past(deadline_ms, time_ms))
}

/// `GET key`
pub(crate) fn get(ctx: &ReadCtx<'_>, reply: &mut Reply<'_>) -> Outcome {
    reply_string(ctx.get_string(ctx.arg(1))?, reply);
    Ok(())
}

fn reply_string(string: Option<&Str>, reply: &mut Reply<'_>) {
    match string {
        Some(string) => reply.bulk(string.bytes(&mut [0; I64_TEXT_BYTES_MAX])),
        None => reply.null(),
    }
}

/// `GETEX key [EX s | PX ms | EXAT s | PXAT ms | PERSIST]`
pub(crate) fn getex(ctx: &mut WriteCtx<'_>, reply: &mut Reply<'_>) -> Outcome {
    let (key, args) = (ctx.arg(1), ctx.args);
    let mut lifetime = TtlOption::Unset;
    let mut i = 2;
    while let Some(option) = args.get(i) {
        let takes_next = if option.eq_ignore_ascii_case(b"PERSIST") {
            lifetime.take_plain(TtlOption::Persist)?
        } else {
            lifetime.take(option, args.get(i + 1).copied())?
        };
        i += 1 + usize::from(takes_next);
    }
    ctx.count_as_read(key);
    let Some(string) = ctx.get_string(key)? else {
        reply.null();
        return Ok(());
    };
    let expiry = lifetime.expiry("getex", ctx.time_ms())?;
    reply_string(Some(string), reply);
    match expiry {
        _ if is_expired(expiry, ctx.time_ms()) => ctx.expire_now(key),
        Expiry::At(deadline_ms) => {
            ctx.set_expiry(key, Some(deadline_ms));
            ctx.notify(NotifyFlags::GENERIC, "expire", key);
        }
        // PERSIST changes nothing if the key has no TTL.
        _ if lifetime == TtlOption::Persist && ctx.expire_at(key).flatten().is_some() => {
            ctx.set_expiry(key, None);
            ctx.notify(NotifyFlags::GENERIC, "persist", key);
        }
        _ => {}
    }
    Ok(())
}

/// `DELEX key [IFEQ value | IFNE value | IFDEQ digest | IFDNE digest]`
pub(crate) fn delex(ctx: &mut WriteCtx<'_>, reply: &mut Reply<'_>) -> Outcome {
    const NO_STRING: CommandError =
        CommandError::fixed("ERR Key should be of string type if conditions are specified");
    const NO_CONDITION: CommandError =
        CommandError::fixed("ERR Invalid condition. Use IFEQ, IFNE, IFDEQ, or IFDNE");
    let key = ctx.arg(1);
    let level = ctx.keyspace.level();
    let is_meant = match *ctx.args.get(2..).unwrap_or_default() {
        [] => true,
        [option, value] if !level.follows_redis_8_8 => {
            let condition = Condition::parse(option, Some(value), level)?.ok_or(CommandError::SYNTAX)?;
            condition.holds(ctx.get_string(key)?, reply)?
        }
        _ if !level.follows_redis_8_8 => return Err(CommandError::SYNTAX),
        [option, value] => match ctx.get_string(key).map_err(|_| NO_STRING)? {
            None => false,
            held => Condition::parse(option, Some(value), level)?.ok_or(NO_CONDITION)?.holds(held, reply)?,
        },
        _ => return Err(CommandError::wrong_arity("delex")),
    };
    reply.int((is_meant && ctx.delete(key)).into());
    Ok(())
}

/// `DIGEST key`
pub(crate) fn digest(ctx: &ReadCtx<'_>, reply: &mut Reply<'_>) -> Outcome {
    match ctx.get_string(ctx.arg(1))? {
        Some(string) => {
            reply.set_scanned(string.len() as u64 / BYTES_PER_STEP);
            reply.bulk(condition::digest(string.bytes(&mut [0; _])).as_bytes());
        }
        None => reply.null(),
    }
    Ok(())
}

/// `DELIFEQ key value`
pub(crate) fn delifeq(ctx: &mut WriteCtx<'_>, reply: &mut Reply<'_>) -> Outcome {
    let key = ctx.arg(1);
    let is_equal = ctx.get_string(key)?.is_some_and(|held| held.bytes(&mut [0; _]) == ctx.arg(2));
    reply.int((is_equal && ctx.delete(key)).into());
    Ok(())
}

/// `GETDEL key`
pub(crate) fn getdel(ctx: &mut WriteCtx<'_>, reply: &mut Reply<'_>) -> Outcome {
    let key = ctx.arg(1);
    ctx.count_as_read(key);
    reply_string(ctx.get_string(key)?, reply);
    ctx.delete(key);
    Ok(())
}

/// `GETSET key value`
pub(crate) fn getset(ctx: &mut WriteCtx<'_>, reply: &mut Reply<'_>) -> Outcome {
    let key = ctx.arg(1);
    ctx.count_as_read(key);
    reply_string(ctx.get_string(key)?, reply);
    store(ctx, key, ctx.arg(2), Expiry::Clear);
    Ok(())
}

/// `MGET key [key ...]`
pub(crate) fn mget(ctx: &ReadCtx<'_>, reply: &mut Reply<'_>) -> Outcome {
    let keys = ctx.args.get(1..).unwrap_or_default();
    reply.array(keys.len());
    // A workspace records each hashed key, and must not get those after the limit of the reply.
    let group_len = if ctx.keyspace.access_set.is_some() { 1 } else { GROUP };
    for group in keys.chunks(group_len) {
        if reply.is_too_large() {
            break;
        }
        for (key, hash) in
            group.iter().zip(ctx.keyspace.hash_and_prefetch(ctx.db(), group.iter().copied(), false))
        {
            if reply.is_too_large() {
                break;
            }
            // A key of another type is null, not an error.
            reply_string(
                ctx.hashed_record(hash, key).and_then(|record| record.value.as_string().ok()),
                reply,
            );
        }
    }
    Ok(())
}

/// `MSET key value [key value ...]`
pub(crate) fn mset(ctx: &mut WriteCtx<'_>, reply: &mut Reply<'_>) -> Outcome {
    store_pairs(ctx, key_value_pairs(ctx.args, "mset")?);
    reply.ok();
    Ok(())
}

/// `MSETNX key value [key value ...]`
pub(crate) fn msetnx(ctx: &mut WriteCtx<'_>, reply: &mut Reply<'_>) -> Outcome {
    let pairs = key_value_pairs(ctx.args, "msetnx")?;
    let absent = pairs.iter().all(|[key, _]| !ctx.exists(key));
    if absent {
        store_pairs(ctx, pairs);
    }
    reply.int(i64::from(absent));
    Ok(())
}

fn key_value_pairs<'a>(args: &'a [&'a [u8]], command: &str) -> Result<&'a [[&'a [u8]; 2]], CommandError> {
    match args.get(1..).unwrap_or_default().as_chunks() {
        (pairs, []) => Ok(pairs),
        _ => Err(CommandError::wrong_arity(command)),
    }
}

fn store_pairs(ctx: &mut WriteCtx<'_>, pairs: &[[&[u8]; 2]]) {
    let db = ctx.db();
    for group in pairs.chunks(GROUP) {
        let hashes = ctx.keyspace.hash_and_prefetch(db, group.iter().map(|[key, _]| *key), true);
        for ([key, value], hash) in group.iter().zip(hashes) {
            ctx.keyspace.set_bytes(db, hash, key, value, Expiry::Clear);
            ctx.notify(NotifyFlags::STRING, "set", key);
        }
    }
}

/// `STRLEN key`
pub(crate) fn strlen(ctx: &ReadCtx<'_>, reply: &mut Reply<'_>) -> Outcome {
    reply.count(ctx.get_string(ctx.arg(1))?.map_or(0, Str::len));
    Ok(())
}

/// `APPEND key value`
pub(crate) fn append(ctx: &mut WriteCtx<'_>, reply: &mut Reply<'_>) -> Outcome {
    let (key, suffix) = (ctx.arg(1), ctx.arg(2));
    let Some(len) = ctx.get_string(key)?.map(Str::len) else {
        ctx.set(key, Str::new(suffix), Expiry::Clear);
        ctx.notify(NotifyFlags::STRING, "append", key);
        reply.count(suffix.len());
        return Ok(());
    };
    check_length(len, suffix.len())?;
    if let Some(string) = ctx.edit_string(key, std::iter::empty())? {
        string.append(suffix);
    }
    ctx.notify(NotifyFlags::STRING, "append", key);
    reply.count(len + suffix.len());
    Ok(())
}

/// `SETRANGE key offset value`
pub(crate) fn setrange(ctx: &mut WriteCtx<'_>, reply: &mut Reply<'_>) -> Outcome {
    let (key, part) = (ctx.arg(1), ctx.arg(3));
    let offset = parse_i64(ctx.arg(2)).ok_or(CommandError::NOT_AN_INTEGER)?;
    let offset = usize::try_from(offset).map_err(|_| CommandError::OFFSET_OUT_OF_RANGE)?;
    let len = ctx.get_string(key)?.map(Str::len);
    if part.is_empty() {
        reply.count(len.unwrap_or(0));
        return Ok(());
    }
    check_length(offset, part.len())?;
    if let Some(string) = ctx.edit_string(key, std::iter::once(offset..offset + part.len()))? {
        string.set_range(offset, part);
    } else {
        let mut string = Str::text(b"");
        string.set_range(offset, part);
        ctx.set(key, string, Expiry::Clear);
    }
    ctx.notify(NotifyFlags::STRING, "setrange", key);
    reply.count(len.unwrap_or(0).max(offset + part.len()));
    Ok(())
}

fn check_length(len: usize, added: usize) -> Outcome {
    match len.checked_add(added) {
        Some(..=STRING_BYTES_MAX) => Ok(()),
        _ => Err(CommandError::STRING_TOO_LONG),
    }
}

/// `GETRANGE key start end`, and its old name SUBSTR.
pub(crate) fn getrange(ctx: &ReadCtx<'_>, reply: &mut Reply<'_>) -> Outcome {
    let start = parse_i64(ctx.arg(2)).ok_or(CommandError::NOT_AN_INTEGER)?;
    let end = parse_i64(ctx.arg(3)).ok_or(CommandError::NOT_AN_INTEGER)?;
    let Some(string) = ctx.get_string(ctx.arg(1))? else {
        reply.bulk(b"");
        return Ok(());
    };
    let mut scratch = [0; I64_TEXT_BYTES_MAX];
    let bytes = string.bytes(&mut scratch);
    reply.bulk(&bytes[byte_range(start, end, bytes.len())]);
    Ok(())
}

/// The bytes from `start` to `end` inclusive. Negative indexes count from the end.
fn byte_range(start: i64, end: i64, len: usize) -> Range<usize> {
    if len == 0 || (start < 0 && end < 0 && start > end) {
        return 0..0;
    }
    // As in Redis, an index before the string is clamped to its first byte.
    let absolute =
        |index: i64| if index < 0 { index.saturating_add_unsigned(len as u64).max(0) } else { index };
    let start = absolute(start) as usize;
    let end = (absolute(end) as usize).min(len - 1);
    if start > end { 0..0 } else { start..end + 1 }
}

/// `INCR key`
pub(crate) fn incr(ctx: &mut WriteCtx<'_>, reply: &mut Reply<'_>) -> Outcome {
    increment(ctx, reply, 1)
}

/// `DECR key`
pub(crate) fn decr(ctx: &mut WriteCtx<'_>, reply: &mut Reply<'_>) -> Outcome {
    increment(ctx, reply, -1)
}

/// `INCRBY key increment`
pub(crate) fn incrby(ctx: &mut WriteCtx<'_>, reply: &mut Reply<'_>) -> Outcome {
    let by = parse_i64(ctx.arg(2)).ok_or(CommandError::NOT_AN_INTEGER)?;
    increment(ctx, reply, by)
}

/// `DECRBY key decrement`
pub(crate) fn decrby(ctx: &mut WriteCtx<'_>, reply: &mut Reply<'_>) -> Outcome {
    let by = parse_i64(ctx.arg(2)).ok_or(CommandError::NOT_AN_INTEGER)?;
    increment(ctx, reply, by.checked_neg().ok_or(DECREMENT_OVERFLOW)?)
}

fn increment(ctx: &mut WriteCtx<'_>, reply: &mut Reply<'_>, by: i64) -> Outcome {
    let key = ctx.arg(1);
    let value = match ctx.get_string(key)? {
        Some(string) => string.as_i64().ok_or(CommandError::NOT_AN_INTEGER)?,
        None => 0,
    };
    let sum = value.checked_add(by).ok_or(CommandError::OVERFLOW)?;
    ctx.set(key, Str::from_i64(sum), Expiry::Keep);
    ctx.notify(NotifyFlags::STRING, "incrby", key);
    reply.int(sum);
    Ok(())
}

/// `INCRBYFLOAT key increment`
pub(crate) fn incrbyfloat(ctx: &mut WriteCtx<'_>, reply: &mut Reply<'_>) -> Outcome {
    let key = ctx.arg(1);
    let mut scratch = [0; I64_TEXT_BYTES_MAX];
    let value = ctx.get_string(key)?.map_or(b"0".as_slice(), |string| string.bytes(&mut scratch));
    reply.set_scanned(float_steps(&[value, ctx.arg(2)]));
    let sum = increment_by_float(value, ctx.arg(2)).map_err(|error| match error {
        IncrementError::NotAFloat => CommandError::NOT_A_FLOAT,
        IncrementError::NotFinite => CommandError::NAN_OR_INFINITY,
    })?;
    // Redis leaves the sum as text even when it is an integer, and OBJECT ENCODING shows it.
    ctx.set(key, Str::text(sum.as_bytes()), Expiry::Keep);
    ctx.notify(NotifyFlags::STRING, "incrbyfloat", key);
    reply.bulk(sum.as_bytes());
    Ok(())
}

/// The options of LCS.
#[derive(Default)]
struct LcsOptions {
    len: bool,
    idx: bool,
    min_match_len: i64,
    with_match_len: bool,
}

impl LcsOptions {
    fn parse(args: &[&[u8]]) -> Result<Self, CommandError> {
        let mut options = Self::default();
        let mut args = args.iter();
        while let Some(option) = args.next() {
            if option.eq_ignore_ascii_case(b"IDX") {
                options.idx = true;
            } else if option.eq_ignore_ascii_case(b"LEN") {
                options.len = true;
            } else if option.eq_ignore_ascii_case(b"WITHMATCHLEN") {
                options.with_match_len = true;
            } else if option.eq_ignore_ascii_case(b"MINMATCHLEN") {
                let number = args.next().ok_or(CommandError::SYNTAX)?;
                options.min_match_len = parse_i64(number).ok_or(CommandError::NOT_AN_INTEGER)?;
            } else {
                return Err(CommandError::SYNTAX);
            }
        }
        if options.idx && options.len { Err(LCS_LEN_AND_IDX) } else { Ok(options) }
    }
}

/// `LCS key1 key2 [LEN] [IDX] [MINMATCHLEN len] [WITHMATCHLEN]`
pub(crate) fn lcs(ctx: &ReadCtx<'_>, reply: &mut Reply<'_>) -> Outcome {
    let (a, b) = (ctx.get_string(ctx.arg(1)), ctx.get_string(ctx.arg(2)));
    let (Ok(a), Ok(b)) = (a, b) else {
        return Err(LCS_NOT_STRINGS);
    };
    let options = LcsOptions::parse(ctx.args.get(3..).unwrap_or_default())?;
    let (mut scratch_a, mut scratch_b) = ([0; I64_TEXT_BYTES_MAX], [0; I64_TEXT_BYTES_MAX]);
    let a = a.map_or(b"".as_slice(), |string| string.bytes(&mut scratch_a));
    let b = b.map_or(b"".as_slice(), |string| string.bytes(&mut scratch_b));
    // The size of Redis's table of lengths. Quorate's is smaller, but the limit also bounds the running time.
    let redis_table_bytes = (a.len() as u64 + 1) * (b.len() as u64 + 1) * 4;
    if redis_table_bytes > STRING_BYTES_MAX as u64 {
        return Err(LCS_TOO_LARGE);
    }
    if options.len {
        reply.int(i64::from(lcs::length(a, b)));
        return Ok(());
    }
    let matches = lcs::matches(a, b);
    if options.idx {
        reply_matches(&matches, &options, reply);
    } else {
        reply.bulk(&matches.common_bytes(a));
    }
    Ok(())
}

fn reply_matches(matches: &Matches, options: &LcsOptions, reply: &mut Reply<'_>) {
    let wanted = || matches.runs.iter().filter(|run| i64::from(run.len) >= options.min_match_len);
    reply.map(2);
    reply.bulk(b"matches");
    reply.array(wanted().count());
    for run in wanted() {
        reply.array(2 + usize::from(options.with_match_len));
        for start in [run.start_a, run.start_b] {
            reply.array(2);
            reply.int(i64::from(start));
            reply.int(i64::from(start) + i64::from(run.len) - 1);
        }
        if options.with_match_len {
            reply.int(i64::from(run.len));
        }
    }
    reply.bulk(b"len");
    reply.int(i64::from(matches.len));
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn ranges_of_bytes_count_from_either_end() {
        let cases = [
            ((0, 3), 0..4),
            ((-3, -1), 10..13),
            ((0, -1), 0..13),
            ((10, 100), 10..13),
            ((5, 3), 0..0),
            ((-1, -5), 0..0),
            ((13, 20), 0..0),
            ((0, -100), 0..1),
            ((-100, -100), 0..1),
            ((i64::MIN, i64::MAX), 0..13),
            ((i64::MAX, i64::MAX), 0..0),
            ((0, i64::MIN), 0..1),
        ];
        for ((start, end), expected) in cases {
            assert_eq!(byte_range(start, end, 13), expected, "{start} {end}");
        }
        assert_eq!(byte_range(0, -1, 0), 0..0);
    }
}
