//! Commands that pop from the first non-empty list among several keys.

use std::ops::Range;

use quorate_data::error::CommandError;
use quorate_data::number::parse_i64;
use quorate_data::types::list::End;

use super::transfer::parse_end;
use super::{Outcome, drop_elements};
use crate::command::invoke::context::WriteCtx;
use crate::command::reply::Reply;
use crate::command::types::blocking::parse_timeout_seconds;
use crate::state::patterns::blocked_clients::{BlockRequest, BlockedOn};

/// `BLPOP key [key ...] timeout`
pub(crate) fn blpop(ctx: &mut WriteCtx<'_>, reply: &mut Reply<'_>) -> Outcome {
    pop_one_or_block(ctx, reply, End::Front)
}

/// `BRPOP key [key ...] timeout`
pub(crate) fn brpop(ctx: &mut WriteCtx<'_>, reply: &mut Reply<'_>) -> Outcome {
    pop_one_or_block(ctx, reply, End::Back)
}

fn pop_one_or_block(ctx: &mut WriteCtx<'_>, reply: &mut Reply<'_>, end: End) -> Outcome {
    let keys = 1..ctx.args.len() - 1;
    let timeout_ms = parse_timeout_seconds(ctx.arg(keys.end))?;
    let Some((key, len)) = first_list(ctx, keys.clone())? else {
        return block_or(ctx, keys, timeout_ms, || reply.null_array());
    };
    reply.array(2);
    reply.bulk(key);
    if let Some(element) = ctx.get_list(key)?.and_then(|list| list.peek(end)) {
        reply.bulk(element);
    }
    drop_elements(ctx, key, end, 1, len)
}

/// The first of these keys that holds a list, and its length.
fn first_list<'a>(ctx: &WriteCtx<'a>, keys: Range<usize>) -> Result<Option<(&'a [u8], usize)>, CommandError> {
    for i in keys {
        if let Some(list) = ctx.get_list(ctx.arg(i))? {
            return Ok(Some((ctx.arg(i), list.len())));
        }
    }
    Ok(None)
}

/// Blocks on these keys. If the command may not block, calls `at_once` to reply as if it had timed out.
pub(super) fn block_or(
    ctx: &mut WriteCtx<'_>,
    keys: Range<usize>,
    timeout_ms: u64,
    at_once: impl FnOnce(),
) -> Outcome {
    if ctx.may_block() {
        return ctx.block(BlockRequest { kind: BlockedOn::List, keys, timeout_ms, args: None, claim: None });
    }
    at_once();
    Ok(())
}

/// The arguments of LMPOP and BLMPOP.
struct MultiPop {
    keys: Range<usize>,
    end: End,
    count: usize,
}

impl MultiPop {
    /// `at` is the index of `numkeys`.
    fn parse(args: &[&[u8]], at: usize) -> Result<Self, CommandError> {
        const NO_KEYS: CommandError = CommandError::fixed("ERR numkeys should be greater than 0");
        const NO_COUNT: CommandError = CommandError::fixed("ERR count should be greater than 0");
        let positive = |text| parse_i64(text).and_then(|n| usize::try_from(n).ok()).filter(|n| *n > 0);
        let number = positive(args[at]).ok_or(NO_KEYS)?;
        let end = (at + 1).checked_add(number).filter(|end| *end < args.len()).ok_or(CommandError::SYNTAX)?;
        let mut request = Self { keys: at + 1..end, end: parse_end(args[end])?, count: 1 };
        match &args[end + 1..] {
            [] => {}
            [word, count, rest @ ..] if word.eq_ignore_ascii_case(b"count") => {
                request.count = positive(count).ok_or(NO_COUNT)?;
                if !rest.is_empty() {
                    return Err(CommandError::SYNTAX);
                }
            }
            _ => return Err(CommandError::SYNTAX),
        }
        Ok(request)
    }

    /// Pops, and replies with the key and the elements. Returns false, without a reply, if none of the lists
    /// exists.
    fn pop(&self, ctx: &mut WriteCtx<'_>, reply: &mut Reply<'_>) -> Result<bool, CommandError> {
        let Some((key, len)) = first_list(ctx, self.keys.clone())? else { return Ok(false) };
        let taken = self.count.min(len);
        ctx.check_room_for_removal(key, taken)?;
        reply.array(2);
        reply.bulk(key);
        reply.array(taken);
        if let Some(list) = ctx.get_list(key)? {
            match self.end {
                End::Front => list.range(0, taken).for_each(|element| reply.bulk(element)),
                End::Back => list.range(len - taken, taken).rev().for_each(|element| reply.bulk(element)),
            }
        }
        drop_elements(ctx, key, self.end, taken, len)?;
        Ok(true)
    }
}

/// `LMPOP numkeys key [key ...] LEFT | RIGHT [COUNT count]`
pub(crate) fn lmpop(ctx: &mut WriteCtx<'_>, reply: &mut Reply<'_>) -> Outcome {
    if !MultiPop::parse(ctx.args, 1)?.pop(ctx, reply)? {
        reply.null_array();
    }
    Ok(())
}

/// `BLMPOP timeout numkeys key [key ...] LEFT | RIGHT [COUNT count]`
pub(crate) fn blmpop(ctx: &mut WriteCtx<'_>, reply: &mut Reply<'_>) -> Outcome {
    let request = MultiPop::parse(ctx.args, 2)?;
    let timeout_ms = parse_timeout_seconds(ctx.arg(1))?;
    if request.pop(ctx, reply)? {
        return Ok(());
    }
    block_or(ctx, request.keys, timeout_ms, || reply.null_array())
}
