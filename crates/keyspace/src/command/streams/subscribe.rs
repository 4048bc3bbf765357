//! `XSUB` and `XGROUP ACK`: subscribers that go away and come back. A subscriber is a group of a stream; how far it is, is what it has
//! acknowledged, and an acknowledgement names from where it has read (R79).

use quorate_data::{
    error::CommandError,
    glob::Glob,
    types::stream::{Entry, Group, Stream, StreamId},
};
use quorate_planted::{Bug, is_planted};

use super::{
    Outcome, exact_id,
    groups::{no_such_key_or_group, stream_of},
    integer,
    read::Streams,
    reply_entry, reply_id, shown,
};
use crate::{
    command::{
        context::{ReadCtx, WriteCtx},
        reply::Reply,
        waiting::milliseconds,
    },
    state::{
        keyspace::Keyspace,
        waiters::{Wait, WaitsFor},
    },
};

const ELSEWHERE: CommandError =
    CommandError::fixed("NOCLAIM the subscriber is not where this was read from: XSUB says where it is");
const COUNT: usize = 100;
/// Entries that a filter looks at for one answer.
const LOOKED_AT_MAX: usize = 10_000;

/// What stands behind the key and the name.
struct Options<'a> {
    count: usize,
    block_ms: Option<u64>,
    /// A field, and what it has to say.
    filter: Option<(&'a [u8], Glob<'a>)>,
}

impl<'a> Options<'a> {
    fn parse(args: &[&'a [u8]]) -> Result<Self, CommandError> {
        let mut options = Self { count: COUNT, block_ms: None, filter: None };
        let mut rest = args.get(3..).unwrap_or_default();
        while let [option, value, after @ ..] = rest {
            rest = after;
            match option.to_ascii_uppercase().as_slice() {
                b"COUNT" => options.count = usize::try_from(integer(value)?).unwrap_or(1).max(1),
                b"BLOCK" => options.block_ms = Some(milliseconds(value)?),
                b"MATCH" => {
                    let [pattern, after @ ..] = rest else { return Err(CommandError::SYNTAX) };
                    options.filter = Some((value, Glob::new(pattern)));
                    rest = after;
                }
                _ => return Err(CommandError::SYNTAX),
            }
        }
        if rest.is_empty() { Ok(options) } else { Err(CommandError::SYNTAX) }
    }

    fn wants(&self, entry: &Entry<'_>) -> Result<bool, CommandError> {
        const TOO_HARD: CommandError = CommandError::fixed("ERR the pattern takes too long");
        let Some((field, pattern)) = &self.filter else { return Ok(true) };
        for (_, value) in entry.pairs().filter(|(name, _)| **name == **field) {
            if pattern.matches(&value).map_err(|_| TOO_HARD)? {
                return Ok(true);
            }
        }
        Ok(false)
    }
}

/// Whether a command line of XSUB may wait.
pub(in crate::command) fn asks_to_wait(args: &[&[u8]]) -> bool {
    Options::parse(args).is_ok_and(|options| options.block_ms.is_some())
}

/// How far the stream is trimmed, if that has removed entries that the subscriber has not read.
fn trimmed_unread(stream: &Stream, group: &Group, reports_every_gap: bool) -> Option<StreamId> {
    let (trimmed, known) = match group.last_id() {
        from if reports_every_gap => (stream.trimmed_up_to(), from.max(group.gaps.trimmed_before)),
        // Below level 7, `0-0` always means the first entry that is there.
        StreamId::MIN => return None,
        from => (stream.trimmed_id(), from),
    };
    (trimmed > known && !is_planted(Bug::GapIsSilent)).then_some(trimmed)
}

/// Answers with what is behind a subscriber's place, and how far that is. False if there is nothing.
fn answer(
    streams: &impl Streams,
    (key, name): (&[u8], &[u8]),
    options: &Options<'_>,
    reply: &mut Reply<'_>,
) -> Result<bool, CommandError> {
    let stream = streams.stream(key)?;
    let group = stream.and_then(|stream| stream.group(name));
    let (Some(stream), Some(group)) = (stream, group) else {
        return Err(no_such_key_or_group(key, name));
    };
    let from = group.last_id();
    if let Some(last) = trimmed_unread(stream, group, streams.level().bounds_captures) {
        let name = shown(name);
        return Err(CommandError::new(format!(
            "LOST the stream was trimmed up to {last}, and '{name}' has read up to {from}: XGROUP SETID says where it goes on"
        )));
    }
    // The subscriber gets the entries before a gap first.
    let gaps = group.gaps_ahead().filter(|_| !is_planted(Bug::GapIsSilent));
    let end = gaps.map_or(StreamId::MAX, |(first, _)| first);
    let start = from.next().filter(|_| stream.last_id().min(end) > from);
    let (mut to, mut wanted) = (from, Vec::new());
    for entry in start.into_iter().flat_map(|start| stream.entries(start, end)).take(LOOKED_AT_MAX) {
        if wanted.len() == options.count {
            break;
        }
        to = entry.id;
        if options.wants(&entry)? {
            wanted.push(entry);
        }
    }
    if to == from && gaps.is_some() {
        let name = shown(name);
        return Err(CommandError::new(format!(
            "LOST entries were deleted or changes were not captured after {from}, up to which '{name}' has read: XGROUP SETID says where it goes on"
        )));
    }
    if to == from {
        return Ok(false);
    }
    reply.array(3);
    reply_id(reply, from);
    reply_id(reply, to);
    reply.array(wanted.len());
    wanted.iter().for_each(|entry| reply_entry(reply, entry));
    Ok(true)
}

/// `XSUB key name [COUNT n] [BLOCK ms] [MATCH field pattern]`, without waiting.
pub(in crate::command) fn xsub(ctx: &ReadCtx<'_>, reply: &mut Reply<'_>) -> Outcome {
    if !answer(ctx, (ctx.arg(1), ctx.arg(2)), &Options::parse(ctx.args)?, reply)? {
        reply.null_array();
    }
    Ok(())
}

/// The same with BLOCK.
pub(in crate::command) fn xsub_or_wait(ctx: &mut WriteCtx<'_>, reply: &mut Reply<'_>) -> Outcome {
    let options = Options::parse(ctx.args)?;
    if answer(ctx, (ctx.arg(1), ctx.arg(2)), &options, reply)? {
        return Ok(());
    }
    match options.block_ms {
        Some(timeout_ms) if ctx.may_wait() => {
            ctx.wait(Wait { kind: WaitsFor::Stream, keys: 1..2, timeout_ms, args: None, claim: None })
        }
        _ => {
            reply.null_array();
            Ok(())
        }
    }
}

/// `XGROUP ACK key name from to`
pub(in crate::command) fn ack(ctx: &mut WriteCtx<'_>, reply: &mut Reply<'_>) -> Outcome {
    let (key, name) = (ctx.arg(2), ctx.arg(3));
    let (from, to) = (exact_id(ctx.arg(4))?, exact_id(ctx.arg(5))?);
    let group = stream_of(ctx)?.group(name).ok_or_else(|| no_such_key_or_group(key, name))?;
    if (group.last_id() != from && !is_planted(Bug::LateAckMovesBack)) || to < from {
        return Err(ELSEWHERE);
    }
    if let Some(stream) = ctx.modify_groups(key) {
        let read = stream.entries_up_to(to);
        stream.modify_group(name, |group| group.set_last_id(to, read));
    }
    reply.int(1);
    Ok(())
}

impl Keyspace {
    /// Whether `XGROUP ACK key name from to` says where the subscriber is.
    pub(crate) fn holds_place(&self, db: usize, args: &[&[u8]]) -> bool {
        let [_, _, key, name, from, ..] = args else { return false };
        let record = self.live(db, self.hash(key), key);
        let group =
            record.and_then(|record| record.value.as_stream().ok()).and_then(|stream| stream.group(name));
        group.is_some_and(|group| exact_id(from).is_ok_and(|from| from == group.last_id()))
    }
}
