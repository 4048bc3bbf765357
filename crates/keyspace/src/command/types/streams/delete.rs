//! `XDELEX` and `XACKDEL`: deleting entries while taking consumer groups into account.

use quorate_data::error::CommandError;
use quorate_data::types::stream::{Stream, StreamId};

use super::{Outcome, exact_ids, integer};
use crate::command::estimates::LOOKUP_STEPS;
use crate::command::invoke::context::WriteCtx;
use crate::command::reply::Reply;
use crate::state::observers::events::NotifyFlags;

const NOT_POSITIVE: CommandError = CommandError::fixed("ERR Number of IDs must be a positive integer");
const OTHER_NUMBER: CommandError =
    CommandError::fixed("ERR The `numids` parameter must match the number of arguments");

/// The reply codes for one id.
const NO_ENTRY: i64 = -1;
const DELETED: i64 = 1;
const NEEDED: i64 = 2;

/// What happens to the references that consumer groups have to a deleted entry.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Mode {
    /// They stay.
    KeepRef,
    /// They are deleted too.
    DelRef,
    /// An entry is deleted only if every group has read and acknowledged it.
    Acked,
}

impl Mode {
    pub(super) fn parse(word: &[u8]) -> Option<Self> {
        match word.to_ascii_uppercase().as_slice() {
            b"KEEPREF" => Some(Self::KeepRef),
            b"DELREF" => Some(Self::DelRef),
            b"ACKED" => Some(Self::Acked),
            _ => None,
        }
    }
}

/// Parses `IDS numids id [id …]` and the options around it, at cluster version 6.
pub(super) fn parse_ids<'a>(
    mut args: &'a [&'a [u8]],
    mut option: impl FnMut(&'a [u8], &mut &'a [&'a [u8]]) -> Outcome,
) -> Result<Vec<StreamId>, CommandError> {
    let mut ids = None;
    while let [word, rest @ ..] = args {
        args = rest;
        match word.to_ascii_uppercase().as_slice() {
            b"IDS" if ids.is_none() => {
                let [count, rest @ ..] = rest else { return Err(CommandError::SYNTAX) };
                let count = integer(count).ok().and_then(|n| usize::try_from(n).ok()).filter(|n| *n > 0);
                let (named, rest) = rest.split_at_checked(count.ok_or(NOT_POSITIVE)?).ok_or(OTHER_NUMBER)?;
                ids = Some(exact_ids(named)?);
                args = rest;
            }
            _ => option(word, &mut args)?,
        }
    }
    ids.ok_or(CommandError::SYNTAX)
}

/// Parses `[KEEPREF|DELREF|ACKED] IDS numids id [id …]`, in either order, at cluster version 6.
fn parse_at_level_6(args: &[&[u8]]) -> Result<(Mode, Vec<StreamId>), CommandError> {
    let mut mode = None;
    let ids = parse_ids(args, |word, _| match Mode::parse(word) {
        Some(parsed) if mode.is_none() => {
            mode = Some(parsed);
            Ok(())
        }
        _ => Err(CommandError::SYNTAX),
    })?;
    Ok((mode.unwrap_or(Mode::KeepRef), ids))
}

/// The mode and the ids from argument `from` on. Returns `None` after it has replied, if no entry can be
/// affected: the key or the `group` is missing. The ids are not validated then.
fn parse(
    ctx: &WriteCtx<'_>,
    from: usize,
    group: Option<&[u8]>,
    reply: &mut Reply<'_>,
) -> Result<Option<(Mode, Vec<StreamId>)>, CommandError> {
    const NO_IDS: CommandError = CommandError::fixed("ERR IDS option is required");
    let mut args = &ctx.args[from..];
    if !ctx.keyspace.level().follows_redis_8_8 {
        return parse_at_level_6(args).map(Some);
    }
    let stream = ctx.get_stream(ctx.arg(1))?;
    let (mut mode, mut ids) = (None, None);
    while let Some(word) = args.split_off_first() {
        if word.eq_ignore_ascii_case(b"ids") && !args.is_empty() {
            ids = Some(take_ids(&mut args, i64::MAX, NOT_POSITIVE, OTHER_NUMBER)?);
        } else if mode.replace(Mode::parse(word).ok_or(CommandError::SYNTAX)?).is_some() {
            return Err(CommandError::SYNTAX);
        }
    }
    let ids = ids.ok_or(NO_IDS)?;
    if stream.is_some_and(|stream| group.is_none_or(|name| stream.group(name).is_some())) {
        return Ok(Some((mode.unwrap_or(Mode::KeepRef), exact_ids(ids)?)));
    }
    reply_outcomes(&vec![NO_ENTRY; ids.len()], reply);
    Ok(None)
}

/// Consumes `numids id [id …]` from the arguments.
pub(super) fn take_ids<'a>(
    args: &mut &'a [&'a [u8]],
    count_max: i64,
    not_positive: CommandError,
    too_few: CommandError,
) -> Result<&'a [&'a [u8]], CommandError> {
    let count = args.split_off_first().and_then(|count| integer(count).ok());
    let count = count.filter(|count| (1..=count_max).contains(count)).ok_or(not_positive)?;
    args.split_off(..count as usize).ok_or(too_few)
}

/// Deletes an entry, unless a group needs it and `mode` respects that.
fn delete(stream: &mut Stream, id: StreamId, mode: Mode) -> i64 {
    if mode == Mode::Acked && stream.is_needed(id) {
        return NEEDED;
    }
    stream.delete(&[id]);
    if mode == Mode::DelRef {
        stream.remove_references(&[id]);
    }
    DELETED
}

fn reply_outcomes(outcomes: &[i64], reply: &mut Reply<'_>) {
    reply.array(outcomes.len());
    outcomes.iter().for_each(|outcome| reply.int(*outcome));
}

/// `XDELEX key [KEEPREF|DELREF|ACKED] IDS numids id [id …]`
pub(crate) fn xdelex(ctx: &mut WriteCtx<'_>, reply: &mut Reply<'_>) -> Outcome {
    let key = ctx.arg(1);
    let Some((mode, ids)) = parse(ctx, 2, None, reply)? else { return Ok(()) };
    reply.set_scanned(group_steps(ctx.get_stream(key)?, mode, ids.len()));
    let mut outcomes = vec![NO_ENTRY; ids.len()];
    if ctx.get_stream(key)?.is_some_and(|stream| ids.iter().any(|id| stream.contains(*id)))
        && let Some(stream) = ctx.modify_stream(key)?
    {
        for (outcome, id) in outcomes.iter_mut().zip(&ids) {
            if stream.contains(*id) {
                *outcome = delete(stream, *id, mode);
            }
        }
    }
    // An entry that was deleted or trimmed earlier can still be pending.
    let has_references =
        |stream: &Stream| stream.groups().any(|group| ids.iter().any(|id| group.pending(*id).is_some()));
    if mode == Mode::DelRef
        && ctx.keyspace.level().follows_redis_8_8
        && ctx.get_stream(key)?.is_some_and(has_references)
        && let Some(stream) = ctx.modify_groups(key)
    {
        stream.remove_references(&ids);
    }
    if outcomes.contains(&DELETED) {
        ctx.notify(NotifyFlags::STREAM, "xdel", key);
    }
    reply_outcomes(&outcomes, reply);
    Ok(())
}

/// `XACKDEL key group [KEEPREF|DELREF|ACKED] IDS numids id [id …]`
pub(crate) fn xackdel(ctx: &mut WriteCtx<'_>, reply: &mut Reply<'_>) -> Outcome {
    let (key, group, level) = (ctx.arg(1), ctx.arg(2), ctx.keyspace.level());
    let Some((mode, ids)) = parse(ctx, 3, Some(group), reply)? else { return Ok(()) };
    reply.set_scanned(group_steps(ctx.get_stream(key)?, mode, ids.len()));
    let mut outcomes = vec![NO_ENTRY; ids.len()];
    let group_of = |stream: &Stream| {
        stream.group(group).is_some_and(|group| ids.iter().any(|id| group.pending(*id).is_some()))
    };
    if ctx.get_stream(key)?.is_some_and(group_of)
        && let Some(stream) = ctx.modify_stream(key)?
    {
        let len = stream.len();
        for (outcome, id) in outcomes.iter_mut().zip(&ids) {
            if stream.modify_group(group, |group| group.acknowledge(*id)) == Some(true) {
                *outcome = delete(stream, *id, mode);
            }
        }
        // A pending entry that the stream has lost earlier is reported as deleted, too.
        let has_deleted =
            if level.follows_redis_8_8 { stream.len() < len } else { outcomes.contains(&DELETED) };
        if has_deleted {
            ctx.notify(NotifyFlags::STREAM, "xdel", key);
        }
    }
    reply_outcomes(&outcomes, reply);
    Ok(())
}

/// The work of looking up these many IDs in each group.
fn group_steps(stream: Option<&Stream>, mode: Mode, ids: usize) -> u64 {
    let groups = stream.filter(|_| mode != Mode::KeepRef).map_or(0, Stream::group_count);
    (groups * ids) as u64 * LOOKUP_STEPS
}
