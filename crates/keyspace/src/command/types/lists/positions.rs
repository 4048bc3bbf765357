//! List commands that address elements by index or by value.

use quorate_data::error::CommandError;
use quorate_data::number::parse_i64;
use quorate_data::types::list::List;

use super::{Outcome, index_range};
use crate::command::estimates::BYTES_PER_STEP;
use crate::command::invoke::context::{ReadCtx, WriteCtx};
use crate::command::reply::Reply;
use crate::state::observers::events::NotifyFlags;

/// The size of a full node of packed elements.
const NODE_BYTES_MAX: usize = 8 << 10;

/// `LINDEX key index`
pub(crate) fn lindex(ctx: &ReadCtx<'_>, reply: &mut Reply<'_>) -> Outcome {
    let Some(list) = ctx.get_list(ctx.arg(1))? else {
        reply.null();
        return Ok(());
    };
    let index = parse_i64(ctx.arg(2)).ok_or(CommandError::NOT_AN_INTEGER)?;
    match absolute(index, list.len()).and_then(|index| list.get(index)) {
        Some(element) => reply.bulk(element),
        None => reply.null(),
    }
    Ok(())
}

/// Converts an index, which counts from the end if negative, to one from the front. `None` if it is out of
/// range.
fn absolute(index: i64, len: usize) -> Option<usize> {
    let index = if index < 0 { index.saturating_add(len as i64) } else { index };
    usize::try_from(index).ok().filter(|index| *index < len)
}

/// `LSET key index element`
pub(crate) fn lset(ctx: &mut WriteCtx<'_>, reply: &mut Reply<'_>) -> Outcome {
    let (key, element, limit) = (ctx.arg(1), ctx.arg(3), ctx.rules().list_limit);
    let len = ctx.get_list(key)?.ok_or(CommandError::NO_SUCH_KEY)?.len();
    let index = parse_i64(ctx.arg(2)).ok_or(CommandError::NOT_AN_INTEGER)?;
    let index = absolute(index, len).ok_or(CommandError::INDEX_OUT_OF_RANGE)?;
    if let Some(list) = ctx.modify_list(key)? {
        list.encode_for_growth(limit, &[element]);
        list.set(index, element);
        list.encode_after_shrinking(limit);
    }
    ctx.notify(NotifyFlags::LIST, "lset", key);
    reply.ok();
    Ok(())
}

/// `LINSERT key BEFORE | AFTER pivot element`
pub(crate) fn linsert(ctx: &mut WriteCtx<'_>, reply: &mut Reply<'_>) -> Outcome {
    let (key, pivot, element, limit) = (ctx.arg(1), ctx.arg(3), ctx.arg(4), ctx.rules().list_limit);
    let offset = match ctx.arg(2).to_ascii_lowercase().as_slice() {
        b"before" => 0,
        b"after" => 1,
        _ => return Err(CommandError::SYNTAX),
    };
    let Some(list) = ctx.get_list(key)? else {
        reply.int(0);
        return Ok(());
    };
    let mut matches = Matches::new(list, pivot, false);
    let found = matches.next();
    reply.set_scanned(matches.steps());
    let Some(index) = found else {
        reply.int(-1);
        return Ok(());
    };
    if let Some(list) = ctx.modify_list(key)? {
        list.encode_for_growth(limit, &[element]);
        list.insert(index + offset, element);
        reply.count(list.len());
    }
    ctx.notify(NotifyFlags::LIST, "linsert", key);
    Ok(())
}

/// `LREM key count element`
pub(crate) fn lrem(ctx: &mut WriteCtx<'_>, reply: &mut Reply<'_>) -> Outcome {
    let (key, element, limit) = (ctx.arg(1), ctx.arg(3), ctx.rules().list_limit);
    let count = parse_negatable(ctx.arg(2))?;
    let Some(list) = ctx.get_list(key)? else {
        reply.int(0);
        return Ok(());
    };
    let most =
        if count == 0 { list.len() } else { usize::try_from(count.unsigned_abs()).unwrap_or(usize::MAX) };
    let mut matches = Matches::new(list, element, count < 0);
    let mut found = matches.by_ref().take(most).collect::<Vec<_>>();
    reply.set_scanned(matches.steps());
    if count < 0 {
        found.reverse();
    }
    reply.count(found.len());
    let leaves_none = found.len() == list.len();
    // Each removal rewrites a node, and an undo log keeps the old one.
    let rewritten_bytes = list.element_bytes().min(found.len().saturating_mul(NODE_BYTES_MAX));
    ctx.keyspace.budget.add_steps(rewritten_bytes as u64 / BYTES_PER_STEP);
    if !found.is_empty() {
        ctx.notify(NotifyFlags::LIST, "lrem", key);
    }
    if leaves_none {
        ctx.delete(key);
    } else if !found.is_empty()
        && let Some(list) = ctx.modify_list(key)?
    {
        list.remove_equal(element, &found);
        list.encode_after_shrinking(limit);
    }
    Ok(())
}

/// Parses an integer that can be negated: any but `i64::MIN`.
fn parse_negatable(text: &[u8]) -> Result<i64, CommandError> {
    const OUT_OF_RANGE: CommandError = CommandError::fixed(
        "ERR value is out of range, value must between -9223372036854775807 and 9223372036854775807",
    );
    let n = parse_i64(text).ok_or(CommandError::NOT_AN_INTEGER)?;
    if n == i64::MIN { Err(OUT_OF_RANGE) } else { Ok(n) }
}

/// `LTRIM key start stop`
pub(crate) fn ltrim(ctx: &mut WriteCtx<'_>, reply: &mut Reply<'_>) -> Outcome {
    let start = parse_i64(ctx.arg(2)).ok_or(CommandError::NOT_AN_INTEGER)?;
    let stop = parse_i64(ctx.arg(3)).ok_or(CommandError::NOT_AN_INTEGER)?;
    let (key, limit) = (ctx.arg(1), ctx.rules().list_limit);
    if let Some(list) = ctx.get_list(key)? {
        let len = list.len();
        let (start, count) = index_range(start, stop, len);
        let changes = count < len || list.shrinks(limit);
        ctx.check_room_for_removal(key, len - count)?;
        // As in Redis, notify even if nothing is removed.
        ctx.notify(NotifyFlags::LIST, "ltrim", key);
        if count == 0 {
            ctx.delete(key);
        } else if changes && let Some(list) = ctx.modify_list(key)? {
            list.trim(start, count);
            list.encode_after_shrinking(limit);
        }
    }
    reply.ok();
    Ok(())
}

/// The options of LPOS.
struct LposOptions {
    /// The first match to return, counting from 1.
    rank: u64,
    from_the_end: bool,
    /// COUNT: the number of matches to return in an array; 0 is all.
    count: Option<u64>,
    /// MAXLEN: the number of elements to compare; 0 is all.
    len_max: u64,
}

impl LposOptions {
    fn parse(options: &[&[u8]]) -> Result<Self, CommandError> {
        const RANK_ZERO: CommandError = CommandError::fixed(
            "ERR RANK can't be zero: use 1 to start from the first match, 2 from the second ... or use \
             negative to start from the end of the list",
        );
        let mut wanted = Self { rank: 1, from_the_end: false, count: None, len_max: 0 };
        let (pairs, rest) = options.as_chunks::<2>();
        for [option, value] in pairs {
            match option.to_ascii_lowercase().as_slice() {
                b"rank" => {
                    let rank = parse_negatable(value)?;
                    if rank == 0 {
                        return Err(RANK_ZERO);
                    }
                    (wanted.rank, wanted.from_the_end) = (rank.unsigned_abs(), rank < 0);
                }
                b"count" => wanted.count = Some(not_negative(value, "ERR COUNT can't be negative")?),
                b"maxlen" => wanted.len_max = not_negative(value, "ERR MAXLEN can't be negative")?,
                _ => return Err(CommandError::SYNTAX),
            }
        }
        if rest.is_empty() { Ok(wanted) } else { Err(CommandError::SYNTAX) }
    }
}

fn not_negative(text: &[u8], error: &'static str) -> Result<u64, CommandError> {
    parse_i64(text).and_then(|n| u64::try_from(n).ok()).ok_or(CommandError::fixed(error))
}

/// `LPOS key element [RANK rank] [COUNT num-matches] [MAXLEN len]`
pub(crate) fn lpos(ctx: &ReadCtx<'_>, reply: &mut Reply<'_>) -> Outcome {
    let wanted = LposOptions::parse(&ctx.args[3..])?;
    let all_if_zero = |n: u64| if n == 0 { usize::MAX } else { usize::try_from(n).unwrap_or(usize::MAX) };
    let mut found = Vec::new();
    if let Some(list) = ctx.get_list(ctx.arg(1))? {
        let mut matches =
            Matches::new(list, ctx.arg(2), wanted.from_the_end).within(all_if_zero(wanted.len_max));
        let skipped = usize::try_from(wanted.rank - 1).unwrap_or(usize::MAX);
        found.extend(matches.by_ref().skip(skipped).take(wanted.count.map_or(1, all_if_zero)));
        reply.set_scanned(matches.steps());
    }
    match (wanted.count, found.first()) {
        (Some(_), _) => {
            reply.array(found.len());
            found.into_iter().for_each(|index| reply.count(index));
        }
        (None, Some(index)) => reply.count(*index),
        (None, None) => reply.null(),
    }
    Ok(())
}

/// Iterates over the indexes of the elements that equal `element`, from either end.
struct Matches<'a> {
    elements: quorate_data::types::list::Range<'a>,
    element: &'a [u8],
    from_the_end: bool,
    /// The number of elements compared so far.
    done: usize,
    len: usize,
    most: usize,
}

impl<'a> Matches<'a> {
    fn new(list: &'a List, element: &'a [u8], from_the_end: bool) -> Self {
        Self {
            elements: list.iter_from(0),
            element,
            from_the_end,
            done: 0,
            len: list.len(),
            most: usize::MAX,
        }
    }

    /// Limits the number of elements to compare.
    fn within(self, most: usize) -> Self {
        Self { most, ..self }
    }

    /// The work of the comparisons so far.
    fn steps(&self) -> u64 {
        self.done as u64 * (1 + self.element.len() as u64 / BYTES_PER_STEP)
    }
}

impl Iterator for Matches<'_> {
    type Item = usize;

    fn next(&mut self) -> Option<usize> {
        while self.done < self.most {
            let other = if self.from_the_end { self.elements.next_back() } else { self.elements.next() }?;
            self.done += 1;
            if other == self.element {
                return Some(if self.from_the_end { self.len - self.done } else { self.done - 1 });
            }
        }
        None
    }
}
