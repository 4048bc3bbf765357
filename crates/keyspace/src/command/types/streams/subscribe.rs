//! Durable subscribers: `XSUB` and `XGROUP ACK`.
//!
//! A subscriber is a consumer group whose position is the last acknowledged id, so it can disconnect and
//! resume. An acknowledgement also names the position that it read from, so that a late one cannot move the
//! subscriber back (R79).

use quorate_data::error::CommandError;
use quorate_data::glob::Glob;
use quorate_data::types::stream::{Entry, Group, Stream, StreamId};
use quorate_inject::{Bug, is_injected};

use super::groups::{no_such_key_or_group, stream_of};
use super::read::Streams;
use super::{Outcome, error_name, exact_id, integer, reply_entry, reply_id};
use crate::command::estimates::{LOOKUP_STEPS, glob_steps};
use crate::command::invoke::context::{ReadCtx, WriteCtx};
use crate::command::reply::Reply;
use crate::command::types::blocking::parse_timeout_ms;
use crate::state::keyspace::Keyspace;
use crate::state::patterns::blocked_clients::{BlockRequest, BlockedOn};

const WRONG_POSITION: CommandError =
    CommandError::fixed("NOCLAIM the subscriber is not where this was read from: XSUB says where it is");
const COUNT: usize = 100;
/// The maximum number of entries that a filter examines for one reply.
const EXAMINED_MAX: usize = 10_000;

/// The options of XSUB.
struct Options<'a> {
    count: usize,
    block_ms: Option<u64>,
    /// MATCH: a field, and the pattern that its value must match.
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
                b"BLOCK" => options.block_ms = Some(parse_timeout_ms(value)?),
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

    /// The work of [`Self::wants`] for an entry, apart from the pattern.
    fn filter_steps(&self, entry: &Entry<'_>) -> u64 {
        if self.filter.is_some() { (2 + entry.len() as u64) * LOOKUP_STEPS } else { 0 }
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

/// Whether an XSUB has the BLOCK option.
pub(crate) fn has_block_option(args: &[&[u8]]) -> bool {
    Options::parse(args).is_ok_and(|options| options.block_ms.is_some())
}

/// The id up to which the stream was trimmed, if that removed entries that the subscriber has not read.
fn trimmed_unread(stream: &Stream, group: &Group, reports_every_gap: bool) -> Option<StreamId> {
    let (trimmed, known) = match group.last_id() {
        from if reports_every_gap => (stream.trimmed_up_to(), from.max(group.gaps.trimmed_before)),
        // Below cluster version 7, `0-0` always means the first remaining entry.
        StreamId::MIN => return None,
        from => (stream.trimmed_id(), from),
    };
    (trimmed > known && !is_injected(Bug::GapIsSilent)).then_some(trimmed)
}

/// Replies with the subscriber's position, the position that this read reached, and the entries between.
/// Returns false, without a reply, if there are none.
fn reply_unread(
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
        let name = error_name(name);
        return Err(CommandError::new(format!(
            "LOST the stream was trimmed up to {last}, and '{name}' has read up to {from}: XGROUP SETID says \
             where it goes on"
        )));
    }
    // The subscriber gets the entries before a gap first.
    let gaps = group.gaps_ahead().filter(|_| !is_injected(Bug::GapIsSilent));
    let end = gaps.map_or(StreamId::MAX, |(first, _)| first);
    let start = from.next().filter(|_| stream.last_id().min(end) > from);
    let (mut to, mut wanted, mut steps) = (from, Vec::new(), 0);
    for entry in start.into_iter().flat_map(|start| stream.entries(start, end)).take(EXAMINED_MAX) {
        if wanted.len() == options.count {
            break;
        }
        to = entry.id;
        steps += options.filter_steps(&entry);
        let is_wanted = options.wants(&entry);
        reply.set_scanned(steps + options.filter.as_ref().map_or(0, |(_, pattern)| glob_steps(pattern)));
        if is_wanted? {
            wanted.push(entry);
        }
    }
    if to == from && gaps.is_some() {
        let name = error_name(name);
        return Err(CommandError::new(format!(
            "LOST entries were deleted or changes were not captured after {from}, up to which '{name}' has \
             read: XGROUP SETID says where it goes on"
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

/// `XSUB key name [COUNT n] [BLOCK ms] [MATCH field pattern]`, without blocking.
pub(crate) fn xsub(ctx: &ReadCtx<'_>, reply: &mut Reply<'_>) -> Outcome {
    if !reply_unread(ctx, (ctx.arg(1), ctx.arg(2)), &Options::parse(ctx.args)?, reply)? {
        reply.null_array();
    }
    Ok(())
}

/// XSUB with BLOCK.
pub(crate) fn xsub_or_block(ctx: &mut WriteCtx<'_>, reply: &mut Reply<'_>) -> Outcome {
    let options = Options::parse(ctx.args)?;
    if reply_unread(ctx, (ctx.arg(1), ctx.arg(2)), &options, reply)? {
        return Ok(());
    }
    match options.block_ms {
        Some(timeout_ms) if ctx.may_block() => ctx.block(BlockRequest {
            kind: BlockedOn::Stream,
            keys: 1..2,
            timeout_ms,
            args: None,
            claim: None,
        }),
        _ => {
            reply.null_array();
            Ok(())
        }
    }
}

/// `XGROUP ACK key name from to`
pub(crate) fn ack(ctx: &mut WriteCtx<'_>, reply: &mut Reply<'_>) -> Outcome {
    let (key, name) = (ctx.arg(2), ctx.arg(3));
    let (from, to) = (exact_id(ctx.arg(4))?, exact_id(ctx.arg(5))?);
    let group = stream_of(ctx)?.group(name).ok_or_else(|| no_such_key_or_group(key, name))?;
    if (group.last_id() != from && !is_injected(Bug::LateAckMovesBack)) || to < from {
        return Err(WRONG_POSITION);
    }
    if let Some(stream) = ctx.modify_groups(key) {
        let read = stream.entries_up_to(to);
        stream.modify_group(name, |group| group.set_last_id(to, read));
    }
    reply.int(1);
    Ok(())
}

impl Keyspace {
    /// Whether `from` in `XGROUP ACK key name from to` is the subscriber's current position.
    pub(crate) fn is_subscriber_position(&self, db: usize, args: &[&[u8]]) -> bool {
        let [_, _, key, name, from, ..] = args else { return false };
        let record = self.live(db, self.hash(key), key);
        let group =
            record.and_then(|record| record.value.as_stream().ok()).and_then(|stream| stream.group(name));
        group.is_some_and(|group| exact_id(from).is_ok_and(|from| from == group.last_id()))
    }
}
