//! Commands on hashes.

use quorate_data::encodings::EncodingRules;
use quorate_data::error::CommandError;
use quorate_data::number::{IncrementError, increment_by_float, parse_i64};
use quorate_data::random::Random;
use quorate_data::types::hash::Hash;
use quorate_data::types::sample::sample;
use smallvec::SmallVec;

use super::random_members::{Count, Picks};
use super::scan::{self, Cursor, ScanOptions};
use crate::command::estimates::float_steps;
use crate::command::invoke::context::{ReadCtx, WriteCtx};
use crate::command::reply::Reply;
use crate::state::keyspace::Expiry;
use crate::state::observers::events::NotifyFlags;

type Outcome = Result<(), CommandError>;

const HASH_VALUE_NOT_AN_INTEGER: CommandError = CommandError::fixed("ERR hash value is not an integer");
const HASH_VALUE_NOT_A_FLOAT: CommandError = CommandError::fixed("ERR hash value is not a float");
const NOT_FINITE: CommandError = CommandError::fixed("ERR value is NaN or Infinity");

/// `HSET key field value [field value ...]`
pub(crate) fn hset(ctx: &mut WriteCtx<'_>, reply: &mut Reply<'_>) -> Outcome {
    let added = set_pairs(ctx, "hset")?;
    reply.count(added);
    Ok(())
}

/// `HMSET key field value [field value ...]`
pub(crate) fn hmset(ctx: &mut WriteCtx<'_>, reply: &mut Reply<'_>) -> Outcome {
    set_pairs(ctx, "hmset")?;
    reply.ok();
    Ok(())
}

/// Sets the fields in the arguments, and returns the number of new ones.
fn set_pairs(ctx: &mut WriteCtx<'_>, command: &str) -> Result<usize, CommandError> {
    let fields_and_values = ctx.args.get(2..).unwrap_or_default();
    if !fields_and_values.len().is_multiple_of(2) {
        return Err(CommandError::wrong_arity(command));
    }
    change(ctx, "hset", |rules, hash| {
        hash.prepare_for(rules, fields_and_values);
        let pairs = fields_and_values.as_chunks::<2>().0;
        hash.persist(pairs.iter().map(|[field, _]| *field));
        pairs.iter().filter(|[field, value]| hash.set(rules, field, value)).count()
    })
}

/// Changes the hash at the first argument, creating it if needed. Publishes `event` for the fields among the
/// following field-value pairs.
fn change<R>(
    ctx: &mut WriteCtx<'_>,
    event: &'static str,
    change: impl FnOnce(&EncodingRules, &mut Hash) -> R,
) -> Result<R, CommandError> {
    let (key, rules) = (ctx.arg(1), ctx.rules());
    let result = match ctx.modify_hash(key)? {
        Some(hash) => change(&rules, hash),
        None => {
            let mut hash = Hash::new();
            let result = change(&rules, &mut hash);
            ctx.set(key, hash, Expiry::Clear);
            result
        }
    };
    ctx.notify_members(
        NotifyFlags::HASH,
        event,
        key,
        ctx.args[2..].as_chunks::<2>().0.iter().map(|[field, _]| *field),
    );
    Ok(result)
}

/// `HSETNX key field value`
pub(crate) fn hsetnx(ctx: &mut WriteCtx<'_>, reply: &mut Reply<'_>) -> Outcome {
    let (field, value, rules) = (ctx.arg(2), ctx.arg(3), ctx.rules());
    let absent = ctx.get_hash(ctx.arg(1))?.is_none_or(|hash| hash.get(&rules, field).is_none());
    if absent {
        change(ctx, "hset", |rules, hash| hash.set(rules, field, value))?;
    }
    reply.int(i64::from(absent));
    Ok(())
}

/// `HGET key field`
pub(crate) fn hget(ctx: &ReadCtx<'_>, reply: &mut Reply<'_>) -> Outcome {
    let hash = ctx.get_hash(ctx.arg(1))?;
    reply_value(hash.and_then(|hash| hash.get(&ctx.rules(), ctx.arg(2))), reply);
    Ok(())
}

pub(crate) fn reply_value(value: Option<&[u8]>, reply: &mut Reply<'_>) {
    match value {
        Some(value) => reply.bulk(value),
        None => reply.null(),
    }
}

/// `HMGET key field [field ...]`
pub(crate) fn hmget(ctx: &ReadCtx<'_>, reply: &mut Reply<'_>) -> Outcome {
    let (hash, rules) = (ctx.get_hash(ctx.arg(1))?, ctx.rules());
    let fields = ctx.args.get(2..).unwrap_or_default();
    reply.array(fields.len());
    for field in fields {
        reply_value(hash.and_then(|hash| hash.get(&rules, field)), reply);
    }
    Ok(())
}

/// `HGETALL key`
pub(crate) fn hgetall(ctx: &ReadCtx<'_>, reply: &mut Reply<'_>) -> Outcome {
    let hash = ctx.get_hash(ctx.arg(1))?;
    reply.map(hash.map_or(0, Hash::len));
    for (field, value) in hash.into_iter().flat_map(Hash::iter) {
        reply.bulk(field);
        reply.bulk(value);
    }
    Ok(())
}

/// `HKEYS key`
pub(crate) fn hkeys(ctx: &ReadCtx<'_>, reply: &mut Reply<'_>) -> Outcome {
    let hash = ctx.get_hash(ctx.arg(1))?;
    reply.array(hash.map_or(0, Hash::len));
    hash.into_iter().flat_map(Hash::iter).for_each(|(field, _)| reply.bulk(field));
    Ok(())
}

/// `HVALS key`
pub(crate) fn hvals(ctx: &ReadCtx<'_>, reply: &mut Reply<'_>) -> Outcome {
    let hash = ctx.get_hash(ctx.arg(1))?;
    reply.array(hash.map_or(0, Hash::len));
    hash.into_iter().flat_map(Hash::iter).for_each(|(_, value)| reply.bulk(value));
    Ok(())
}

/// `HDEL key field [field ...]`
pub(crate) fn hdel(ctx: &mut WriteCtx<'_>, reply: &mut Reply<'_>) -> Outcome {
    let (key, rules) = (ctx.arg(1), ctx.rules());
    let fields = ctx.args.get(2..).unwrap_or_default();
    let mut removed = 0;
    let hash = ctx.get_hash(key)?;
    if hash.is_some_and(|hash| fields.iter().any(|field| hash.get(&rules, field).is_some()))
        && let Some(hash) = ctx.modify_hash(key)?
    {
        let gone: SmallVec<&[u8], 8> =
            fields.iter().copied().filter(|field| hash.remove(&rules, field)).collect();
        removed = gone.len();
        ctx.notify_members(NotifyFlags::HASH, "hdel", key, gone.into_iter());
        ctx.delete_if_empty(key);
    }
    reply.count(removed);
    Ok(())
}

/// `HLEN key`
pub(crate) fn hlen(ctx: &ReadCtx<'_>, reply: &mut Reply<'_>) -> Outcome {
    reply.count(ctx.get_hash(ctx.arg(1))?.map_or(0, Hash::len));
    Ok(())
}

/// `HEXISTS key field`
pub(crate) fn hexists(ctx: &ReadCtx<'_>, reply: &mut Reply<'_>) -> Outcome {
    let hash = ctx.get_hash(ctx.arg(1))?;
    reply.int(i64::from(hash.is_some_and(|hash| hash.get(&ctx.rules(), ctx.arg(2)).is_some())));
    Ok(())
}

/// `HSTRLEN key field`
pub(crate) fn hstrlen(ctx: &ReadCtx<'_>, reply: &mut Reply<'_>) -> Outcome {
    let hash = ctx.get_hash(ctx.arg(1))?;
    reply.count(hash.and_then(|hash| hash.get(&ctx.rules(), ctx.arg(2))).map_or(0, <[u8]>::len));
    Ok(())
}

/// `HINCRBY key field increment`
pub(crate) fn hincrby(ctx: &mut WriteCtx<'_>, reply: &mut Reply<'_>) -> Outcome {
    let by = parse_i64(ctx.arg(3)).ok_or(CommandError::NOT_AN_INTEGER)?;
    let (field, rules) = (ctx.arg(2), ctx.rules());
    let value = match ctx.get_hash(ctx.arg(1))?.and_then(|hash| hash.get(&rules, field)) {
        Some(value) => parse_i64(value).ok_or(HASH_VALUE_NOT_AN_INTEGER)?,
        None => 0,
    };
    let sum = value.checked_add(by).ok_or(CommandError::OVERFLOW)?;
    change(ctx, "hincrby", |rules, hash| hash.set(rules, field, itoa::Buffer::new().format(sum).as_bytes()))?;
    reply.int(sum);
    Ok(())
}

/// `HINCRBYFLOAT key field increment`
pub(crate) fn hincrbyfloat(ctx: &mut WriteCtx<'_>, reply: &mut Reply<'_>) -> Outcome {
    let (field, by, rules) = (ctx.arg(2), ctx.arg(3), ctx.rules());
    reply.set_scanned(float_steps(&[by]));
    // The increment is validated before the key is looked up.
    increment_by_float(b"0", by).map_err(|error| match error {
        IncrementError::NotAFloat => CommandError::NOT_A_FLOAT,
        IncrementError::NotFinite => NOT_FINITE,
    })?;
    let value = ctx.get_hash(ctx.arg(1))?.and_then(|hash| hash.get(&rules, field)).unwrap_or(b"0");
    reply.set_scanned(float_steps(&[value, by]));
    let sum = increment_by_float(value, by).map_err(|error| match error {
        IncrementError::NotAFloat => HASH_VALUE_NOT_A_FLOAT,
        IncrementError::NotFinite => CommandError::NAN_OR_INFINITY,
    })?;
    change(ctx, "hincrbyfloat", |rules, hash| hash.set(rules, field, sum.as_bytes()))?;
    reply.bulk(sum.as_bytes());
    Ok(())
}

/// `HRANDFIELD key [count [WITHVALUES]]`
pub(crate) fn hrandfield(ctx: &ReadCtx<'_>, reply: &mut Reply<'_>) -> Outcome {
    let key = ctx.arg(1);
    let (count, with_values) = match ctx.args.get(2..).unwrap_or_default() {
        [] => {
            match ctx.get_hash(key)? {
                Some(hash) => {
                    let position = ctx.random().below(hash.len() as u64) as usize;
                    hash.at(&[position]).for_each(|(field, _)| reply.bulk(field));
                }
                None => reply.null(),
            }
            return Ok(());
        }
        [count] => (Count::parse(count)?, false),
        [count, option] => {
            let count = Count::parse(count)?;
            if !option.eq_ignore_ascii_case(b"withvalues") {
                return Err(CommandError::SYNTAX);
            }
            count.check_pairs()?;
            (count, true)
        }
        [count, ..] => {
            Count::parse(count)?;
            return Err(CommandError::SYNTAX);
        }
    };
    let Some(hash) = ctx.get_hash(key)? else {
        reply.array(0);
        return Ok(());
    };
    reply_picks(hash, count.picks()?, with_values, &mut ctx.random(), reply);
    Ok(())
}

fn reply_picks(hash: &Hash, picks: Picks, with_values: bool, random: &mut Random, reply: &mut Reply<'_>) {
    let head = |reply: &mut Reply<'_>, n| if with_values { reply.pairs(n) } else { reply.array(n) };
    let put = |reply: &mut Reply<'_>, (field, value): (&[u8], &[u8])| {
        if with_values {
            reply.pair();
        }
        reply.bulk(field);
        if with_values {
            reply.bulk(value);
        }
    };
    match picks {
        Picks::Distinct(count) => {
            let positions = sample(random, hash.len(), count);
            head(reply, positions.len());
            hash.at(&positions).for_each(|pair| put(reply, pair));
        }
        Picks::Repeated(count) => {
            head(reply, count);
            // Indexing a small hash takes linear time, so collect it once.
            let small: Option<Vec<_>> = hash.as_hashed().is_none().then(|| hash.iter().collect());
            for _ in 0..count {
                if reply.is_too_large() {
                    return;
                }
                let position = random.below(hash.len() as u64) as usize;
                match &small {
                    Some(pairs) => put(reply, pairs[position]),
                    None => hash.at(&[position]).for_each(|pair| put(reply, pair)),
                }
            }
        }
    }
}

/// `HSCAN key cursor [MATCH pattern] [COUNT count] [NOVALUES]`
pub(crate) fn hscan(ctx: &ReadCtx<'_>, reply: &mut Reply<'_>) -> Outcome {
    let cursor = Cursor::parse(ctx.arg(2), ctx.keyspace.level())?;
    let Some(hash) = ctx.get_hash(ctx.arg(1))? else {
        scan::reply_empty(reply);
        return Ok(());
    };
    let (options, has_values) = ScanOptions::of_pairs(&ctx.args[3..], b"novalues", ctx.keyspace.level())?;
    let wanted = |(field, _): &(&[u8], &[u8])| options.matches(field);
    let page = match hash.as_hashed() {
        None => options.single_page(hash.iter(), wanted, reply)?,
        Some(hashed) => {
            let from = |at| hashed.iter_from_hash(at).map(|(at, entry)| (at, (entry.key(), entry.value())));
            options.page(cursor, from, wanted, reply)?
        }
    };
    page.reply(reply, 1 + usize::from(has_values), |reply, (field, value)| {
        reply.bulk(field);
        if has_values {
            reply.bulk(value);
        }
    });
    Ok(())
}
