//! Commands that move members, with their scores, from one sorted set to another.

use std::collections::BTreeSet;

use quorate_data::error::CommandError;
use quorate_data::number::format_f64;
use quorate_data::types::sorted_set::{ScoredMember, SortedSet};

use super::Outcome;
use super::bounds::{Bounds, By};
use super::pop::parse_count;
use crate::command::invoke::context::WriteCtx;
use crate::command::reply::Reply;
use crate::command::types::blocking::parse_timeout_seconds;
use crate::command::types::member_ttl::expiry_after_move;
use crate::state::patterns::blocked_clients::{BlockRequest, BlockedOn};
use crate::state::requests::removal_charges::MEMBER_STEPS;

/// The members to move.
struct Choice<'a> {
    bounds: Bounds<'a>,
    highest_first: bool,
    count: usize,
}

impl<'a> Choice<'a> {
    /// Parses `MIN`, `MAX` or `BYSCORE` and the arguments after it.
    fn parse(how: &[u8], rest: &[&'a [u8]]) -> Result<Self, CommandError> {
        const COUNT: CommandError = CommandError::fixed("ERR count should be greater than 0");
        let (bounds, count, options) = match (how.to_ascii_lowercase().as_slice(), rest) {
            (b"min" | b"max", options) => (Bounds::Rank(0, -1), 1, options),
            (b"byscore", [min, max, options @ ..]) => {
                (Bounds::parse(By::Score, min, max)?, usize::MAX, options)
            }
            _ => return Err(CommandError::SYNTAX),
        };
        let count = match options {
            [] => count,
            [word, count] if word.eq_ignore_ascii_case(b"count") => parse_count(count, 1, COUNT)?,
            _ => return Err(CommandError::SYNTAX),
        };
        Ok(Self { bounds, highest_first: how.eq_ignore_ascii_case(b"max"), count })
    }

    fn of(&self, set: &SortedSet) -> Vec<ScoredMember> {
        set.range(self.bounds.ranks(set, false), self.highest_first)
            .take(self.count)
            .map(ScoredMember::from)
            .collect()
    }
}

/// `ZMOVE source destination MIN | MAX | BYSCORE min max [COUNT count]`
pub(crate) fn zmove(ctx: &mut WriteCtx<'_>, reply: &mut Reply<'_>) -> Outcome {
    let choice = Choice::parse(ctx.arg(3), &ctx.args[4..])?;
    move_chosen(ctx, reply, |source, _| choice.of(source))
}

/// `BZMOVE source destination MIN | MAX timeout [COUNT count]`
pub(crate) fn bzmove(ctx: &mut WriteCtx<'_>, reply: &mut Reply<'_>) -> Outcome {
    if ctx.arg(3).eq_ignore_ascii_case(b"byscore") {
        return Err(CommandError::SYNTAX);
    }
    let (choice, timeout_ms) =
        (Choice::parse(ctx.arg(3), &ctx.args[5..])?, parse_timeout_seconds(ctx.arg(4))?);
    if ctx.may_block() && !ctx.exists(ctx.arg(1)) && ctx.arg(1) != ctx.arg(2) {
        return ctx.block(BlockRequest {
            kind: BlockedOn::SortedSet,
            keys: 1..2,
            timeout_ms,
            args: None,
            claim: None,
        });
    }
    move_chosen(ctx, reply, |source, _| choice.of(source))
}

/// `ZMOVEMEMBER source destination [NX | XX] MEMBERS num-members member [member ...]`
pub(crate) fn zmovemember(ctx: &mut WriteCtx<'_>, reply: &mut Reply<'_>) -> Outcome {
    const NUMBER: CommandError = CommandError::fixed("ERR num-members should be greater than 0");
    let (mut rest, mut members, mut must_exist, rules) = (&ctx.args[3..], None, None, ctx.rules());
    while let Some(option) = rest.split_off_first() {
        match option.to_ascii_lowercase().as_slice() {
            b"nx" if must_exist != Some(true) => must_exist = Some(false),
            b"xx" if must_exist != Some(false) => must_exist = Some(true),
            b"members" if members.is_none() => {
                let count = parse_count(rest.split_off_first().ok_or(CommandError::SYNTAX)?, 1, NUMBER)?;
                members = Some(rest.split_off(..count).ok_or(CommandError::SYNTAX)?);
            }
            _ => return Err(CommandError::SYNTAX),
        }
    }
    let (members, mut seen) = (members.ok_or(CommandError::SYNTAX)?, BTreeSet::new());
    move_chosen(ctx, reply, |source, destination| {
        let exists = |member| destination.is_some_and(|set| set.score(&rules, member).is_some());
        let meant = members
            .iter()
            .filter(|member| must_exist.is_none_or(|must| must == exists(member)) && seen.insert(**member));
        meant
            .filter_map(|member| Some(ScoredMember::from((*member, source.score(&rules, member)?))))
            .collect()
    })
}

/// Moves the members that `choose` selects, given the source and the destination.
fn move_chosen(
    ctx: &mut WriteCtx<'_>,
    reply: &mut Reply<'_>,
    choose: impl FnOnce(&SortedSet, Option<&SortedSet>) -> Vec<ScoredMember>,
) -> Outcome {
    let (source, destination) = (ctx.arg(1), ctx.arg(2));
    let chosen = match ctx.get_sorted_set(source)? {
        Some(set) if source != destination => choose(set, ctx.get_sorted_set(destination)?),
        _ => Vec::new(),
    };
    if chosen.is_empty() {
        reply.null_array();
        return Ok(());
    }
    let scores: Vec<_> = chosen.iter().map(|scored| format_f64(scored.score)).collect();
    let (mut remove, mut add) = (vec![&b"ZREM"[..], source], vec![&b"ZADD"[..], destination]);
    let mut deadlines = Vec::new();
    reply.array(chosen.len());
    for (scored, score) in chosen.iter().zip(&scores) {
        let member = scored.member.as_bytes();
        reply.array(2);
        reply.bulk(member);
        reply.double(scored.score);
        remove.push(member);
        add.extend([score.as_bytes(), member]);
        deadlines.extend(expiry_after_move(ctx, member).map(|ms| (member, ms)));
    }
    ctx.keyspace.charge_removal(chosen.len(), 2 * MEMBER_STEPS);
    ctx.run_part(&remove);
    ctx.run_part(&add);
    for (member, ms) in deadlines {
        ctx.run_part(&[b"ZPEXPIREAT", destination, ms.as_bytes(), b"MEMBERS", b"1", member]);
    }
    Ok(())
}
