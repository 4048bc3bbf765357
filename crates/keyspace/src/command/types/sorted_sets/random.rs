//! ZRANDMEMBER and ZSCAN.

use quorate_data::error::CommandError;
use quorate_data::number::{format_f64, format_f64_17g};
use quorate_data::random::Random;
use quorate_data::types::sample::sample;
use quorate_data::types::sorted_set::SortedSet;

use super::{Outcome, reply_pairs};
use crate::command::invoke::context::ReadCtx;
use crate::command::reply::Reply;
use crate::command::types::random_members::{Count, Picks};
use crate::command::types::scan::{self, Cursor, ScanOptions};

/// `ZRANDMEMBER key [count [WITHSCORES]]`
pub(crate) fn zrandmember(ctx: &ReadCtx<'_>, reply: &mut Reply<'_>) -> Outcome {
    let Some(count) = ctx.args.get(2) else {
        match ctx.get_sorted_set(ctx.arg(1))? {
            Some(set) => {
                let rank = ctx.random().below(set.len() as u64) as usize;
                reply.bulk(member_at(set, rank).0);
            }
            None => reply.null(),
        }
        return Ok(());
    };
    let count = Count::parse(count)?;
    let with_scores = match &ctx.args[3..] {
        [] => false,
        [word] if word.eq_ignore_ascii_case(b"withscores") => true,
        _ => return Err(CommandError::SYNTAX),
    };
    if with_scores {
        count.check_pairs()?;
    }
    let Some(set) = ctx.get_sorted_set(ctx.arg(1))? else {
        reply.array(0);
        return Ok(());
    };
    let mut random = ctx.random();
    match count.picks()? {
        Picks::Distinct(count) => {
            let ranks = distinct_ranks(&mut random, set, count);
            reply_picks(reply, set, ranks.into_iter(), with_scores);
        }
        Picks::Repeated(count) => {
            let len = set.len() as u64;
            let ranks = (0..count).map(|_| random.below(len) as usize);
            reply_picks(reply, set, ranks, with_scores);
        }
    }
    Ok(())
}

fn reply_picks(
    reply: &mut Reply<'_>,
    set: &SortedSet,
    ranks: impl ExactSizeIterator<Item = usize>,
    with_scores: bool,
) {
    // Indexing a small set takes linear time, so collect it once.
    let small: Option<Vec<(&[u8], f64)>> = set.is_packed().then(|| set.iter().collect());
    let at = |rank: usize| small.as_ref().map_or_else(|| member_at(set, rank), |pairs| pairs[rank]);
    reply_pairs(reply, ranks.map(at), with_scores);
}

/// Up to `count` distinct ranks, ordered as in Redis: descending for the whole set, ascending for part of a
/// small set, and shuffled for part of a large one.
fn distinct_ranks(random: &mut Random, set: &SortedSet, count: usize) -> Vec<usize> {
    let mut ranks = sample(random, set.len(), count);
    if count >= set.len() {
        ranks.reverse();
    } else if !set.is_packed() {
        for last in (1..ranks.len()).rev() {
            ranks.swap(last, random.below(last as u64 + 1) as usize);
        }
    }
    ranks
}

fn member_at(set: &SortedSet, rank: usize) -> (&[u8], f64) {
    set.get(rank).expect("a rank below the length")
}

/// `ZSCAN key cursor [MATCH pattern] [COUNT count] [NOSCORES]`
pub(crate) fn zscan(ctx: &ReadCtx<'_>, reply: &mut Reply<'_>) -> Outcome {
    let cursor = Cursor::parse(ctx.arg(2), ctx.keyspace.level())?;
    let Some(set) = ctx.get_sorted_set(ctx.arg(1))? else {
        scan::reply_empty(reply);
        return Ok(());
    };
    let (options, has_scores) = ScanOptions::of_pairs(&ctx.args[3..], b"noscores", ctx.keyspace.level())?;
    let wanted = |pair: &(&[u8], f64)| options.matches(pair.0);
    let page = match set.is_packed() {
        true => options.single_page(set.iter(), wanted, reply)?,
        false => options.page(cursor, |hash| set.iter_from_hash(hash), wanted, reply)?,
    };
    page.reply(reply, 1 + usize::from(has_scores), |reply, (member, score)| {
        reply.bulk(member);
        match (has_scores, set.is_packed()) {
            (false, _) => {}
            (true, true) => reply.bulk(format_f64(score).as_bytes()),
            // Redis formats a `long double` here, and does not use the shortest representation.
            (true, false) => reply.bulk(format_f64_17g(score).as_bytes()),
        }
    });
    Ok(())
}
