//! Popping the members with the lowest or highest scores.

use quorate_data::{error::CommandError, number::parse_i64, types::sorted_set::SortedSet};

use super::{Outcome, range::remove_ranks};
use crate::command::invoke::context::WriteCtx;
use crate::command::reply::Reply;

/// One of the two ends of a sorted set.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum End {
    /// The lowest scores.
    Min,
    /// The highest scores.
    Max,
}

/// Pops up to `count` members from an end, passing each to the callback, outermost first. Deletes the key if
/// it becomes empty. Does nothing for a missing key.
///
/// # Errors
/// WRONGTYPE.
pub(crate) fn pop(
    ctx: &mut WriteCtx<'_>,
    key: &[u8],
    end: End,
    count: usize,
    mut visit: impl FnMut(&[u8], f64),
) -> Outcome {
    let Some(set) = ctx.get_sorted_set(key)? else { return Ok(()) };
    let (len, taken) = (set.len(), count.min(set.len()));
    ctx.check_room_for_removal(key, taken)?;
    let ranks = if end == End::Min { 0..taken } else { len - taken..len };
    set.range(ranks.clone(), end == End::Max).for_each(|(member, score)| visit(member, score));
    remove_ranks(ctx, if end == End::Min { "zpopmin" } else { "zpopmax" }, key, ranks, len)
}

/// `ZPOPMIN key [count]`
pub(crate) fn zpopmin(ctx: &mut WriteCtx<'_>, reply: &mut Reply<'_>) -> Outcome {
    pop_one(ctx, reply, End::Min)
}

/// `ZPOPMAX key [count]`
pub(crate) fn zpopmax(ctx: &mut WriteCtx<'_>, reply: &mut Reply<'_>) -> Outcome {
    pop_one(ctx, reply, End::Max)
}

fn pop_one(ctx: &mut WriteCtx<'_>, reply: &mut Reply<'_>, end: End) -> Outcome {
    let count = match &ctx.args[2..] {
        [] => None,
        [count] => Some(parse_count(count, 0, CommandError::OUT_OF_RANGE)?),
        _ => return Err(CommandError::SYNTAX),
    };
    let taken = ctx.get_sorted_set(ctx.arg(1))?.map_or(0, SortedSet::len).min(count.unwrap_or(1));
    // Without a count, the member and the score are not nested in a pair, even in RESP3.
    let is_pair = count.is_some() && taken > 0;
    match is_pair {
        true => reply.pairs(taken),
        false => reply.array(2 * taken),
    }
    pop(ctx, ctx.arg(1), end, taken, |member, score| {
        if is_pair {
            reply.pair();
        }
        reply.bulk(member);
        reply.double(score);
    })
}

/// `ZMPOP numkeys key [key ...] MIN | MAX [COUNT count]`
pub(crate) fn zmpop(ctx: &mut WriteCtx<'_>, reply: &mut Reply<'_>) -> Outcome {
    let MultiPop { keys, end, count } = MultiPop::parse(&ctx.args[1..])?;
    for key in keys {
        if ctx.get_sorted_set(key)?.is_some() {
            return reply_popped(ctx, reply, key, end, count);
        }
    }
    reply.null_array();
    Ok(())
}

/// The arguments of ZMPOP and BZMPOP.
pub(crate) struct MultiPop<'a> {
    /// Tried in this order.
    pub(crate) keys: Vec<&'a [u8]>,
    /// The end to pop from.
    pub(crate) end: End,
    /// The maximum number of members to pop.
    pub(crate) count: usize,
}

impl<'a> MultiPop<'a> {
    /// Parses the arguments from `numkeys` on.
    pub(crate) fn parse(args: &[&'a [u8]]) -> Result<Self, CommandError> {
        const NUMKEYS: CommandError = CommandError::fixed("ERR numkeys should be greater than 0");
        const COUNT: CommandError = CommandError::fixed("ERR count should be greater than 0");
        let numkeys = parse_count(args.first().copied().unwrap_or_default(), 1, NUMKEYS)?;
        let Some((keys, [end, options @ ..])) = args[1..].split_at_checked(numkeys) else {
            return Err(CommandError::SYNTAX);
        };
        let end = match end.to_ascii_lowercase().as_slice() {
            b"min" => End::Min,
            b"max" => End::Max,
            _ => return Err(CommandError::SYNTAX),
        };
        let count = match options {
            [] => 1,
            [word, count, rest @ ..] if word.eq_ignore_ascii_case(b"count") => {
                let count = parse_count(count, 1, COUNT)?;
                if rest.is_empty() { count } else { return Err(CommandError::SYNTAX) }
            }
            _ => return Err(CommandError::SYNTAX),
        };
        Ok(Self { keys: keys.to_vec(), end, count })
    }
}

/// Pops from an existing sorted set, and replies as ZMPOP does: the key, then member-score pairs.
///
/// # Errors
/// WRONGTYPE.
pub(crate) fn reply_popped(
    ctx: &mut WriteCtx<'_>,
    reply: &mut Reply<'_>,
    key: &[u8],
    end: End,
    count: usize,
) -> Outcome {
    let taken = ctx.get_sorted_set(key)?.map_or(0, SortedSet::len).min(count);
    reply.array(2);
    reply.bulk(key);
    reply.array(taken);
    pop(ctx, key, end, taken, |member, score| {
        reply.array(2);
        reply.bulk(member);
        reply.double(score);
    })
}

/// Parses an integer of at least `min`, or returns `error`.
pub(super) fn parse_count(text: &[u8], min: usize, error: CommandError) -> Result<usize, CommandError> {
    let count = parse_i64(text).and_then(|count| usize::try_from(count).ok());
    count.filter(|&count| count >= min).ok_or(error)
}
