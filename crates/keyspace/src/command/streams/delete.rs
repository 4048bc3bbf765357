//! `XDELEX` and `XACKDEL`: deleting entries with regard to groups that may need them.

use quorate_data::{
    error::CommandError,
    types::stream::{Stream, StreamId},
};

use super::{Outcome, exact_ids, integer};
use crate::{
    command::{context::WriteCtx, reply::Reply},
    state::news::Events,
};

const NOT_POSITIVE: CommandError = CommandError::fixed("ERR Number of IDs must be a positive integer");
const OTHER_NUMBER: CommandError =
    CommandError::fixed("ERR The `numids` parameter must match the number of arguments");

/// What becomes of what groups keep of an entry.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Mode {
    /// It stays.
    KeepRef,
    /// It goes, too.
    DelRef,
    /// No entry is deleted that a group has not read and acknowledged.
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

/// `IDS numids id [id …]`, and the options before and behind it.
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

/// `[KEEPREF|DELREF|ACKED] IDS numids id [id …]`, in either order.
fn parse(args: &[&[u8]]) -> Result<(Mode, Vec<StreamId>), CommandError> {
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

/// Deletes an entry if it may go: 1, or 2 if a group needs it.
fn delete(stream: &mut Stream, id: StreamId, mode: Mode) -> i64 {
    if mode == Mode::Acked && stream.is_needed(id) {
        return 2;
    }
    stream.delete(&[id]);
    if mode == Mode::DelRef {
        let names: Vec<Vec<u8>> = stream.groups().map(|group| group.name().to_vec()).collect();
        for name in names {
            stream.modify_group(&name, |group| group.acknowledge(id));
        }
    }
    1
}

fn answer(ctx: &mut WriteCtx<'_>, key: &[u8], outcomes: &[i64], reply: &mut Reply<'_>) {
    if outcomes.contains(&1) {
        ctx.notify(Events::STREAM, "xdel", key);
    }
    reply.array(outcomes.len());
    outcomes.iter().for_each(|outcome| reply.int(*outcome));
}

/// `XDELEX key [KEEPREF|DELREF|ACKED] IDS numids id [id …]`
pub(in crate::command) fn xdelex(ctx: &mut WriteCtx<'_>, reply: &mut Reply<'_>) -> Outcome {
    let key = ctx.arg(1);
    let (mode, ids) = parse(&ctx.args[2..])?;
    let mut outcomes = vec![-1; ids.len()];
    if ctx.get_stream(key)?.is_some_and(|stream| ids.iter().any(|id| stream.contains(*id)))
        && let Some(stream) = ctx.modify_stream(key)?
    {
        for (outcome, id) in outcomes.iter_mut().zip(&ids) {
            if stream.contains(*id) {
                *outcome = delete(stream, *id, mode);
            }
        }
    }
    answer(ctx, key, &outcomes, reply);
    Ok(())
}

/// `XACKDEL key group [KEEPREF|DELREF|ACKED] IDS numids id [id …]`
pub(in crate::command) fn xackdel(ctx: &mut WriteCtx<'_>, reply: &mut Reply<'_>) -> Outcome {
    let (key, group) = (ctx.arg(1), ctx.arg(2));
    let (mode, ids) = parse(&ctx.args[3..])?;
    let mut outcomes = vec![-1; ids.len()];
    let group_of = |stream: &Stream| {
        stream.group(group).is_some_and(|group| ids.iter().any(|id| group.pending(*id).is_some()))
    };
    if ctx.get_stream(key)?.is_some_and(group_of)
        && let Some(stream) = ctx.modify_stream(key)?
    {
        for (outcome, id) in outcomes.iter_mut().zip(&ids) {
            if stream.modify_group(group, |group| group.acknowledge(*id)) == Some(true) {
                *outcome = delete(stream, *id, mode);
            }
        }
    }
    answer(ctx, key, &outcomes, reply);
    Ok(())
}
