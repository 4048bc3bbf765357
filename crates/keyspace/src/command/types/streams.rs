//! Stream commands that add, trim, delete and list entries. The submodules have blocking reads (`read`),
//! consumer groups (`groups`, `claim`, `delete`), `XINFO` (`info`), idempotent producers (`producers`),
//! durable subscribers (`subscribe`) and change data capture (`config`).

pub(crate) mod claim;
pub(crate) mod config;
pub(crate) mod delete;
pub(crate) mod groups;
pub(crate) mod info;
mod producers;
pub(crate) mod read;
pub(crate) mod subscribe;

use std::borrow::Cow;

use quorate_data::encodings::EncodingRules;
use quorate_data::error::CommandError;
use quorate_data::level::Behaviour;
use quorate_data::number::parse_i64;
use quorate_data::types::stream::Group;
use quorate_data::types::stream::{
    ENTRY_BYTES_MAX, Entry, Removable, RequestedId, Stream, StreamId, Trim, TrimTo,
};
use quorate_data::value::Value;

use self::delete::Mode;
use self::producers::Producer;
use crate::command::estimates::LOOKUP_STEPS;
use crate::command::invoke::context::{ReadCtx, WriteCtx};
use crate::command::reply::Reply;
use crate::state::keyspace::Expiry;
use crate::state::observers::events::NotifyFlags;
use crate::state::requests::removal_charges::MEMBER_STEPS;

type Outcome = Result<(), CommandError>;

const INVALID_ID: CommandError =
    CommandError::fixed("ERR Invalid stream ID specified as stream command argument");

/// A name for an error message. As in Redis, it ends at a NUL.
fn error_name(name: &[u8]) -> Cow<'_, str> {
    String::from_utf8_lossy(name.split(|&byte| byte == 0).next().unwrap_or_default())
}

fn integer(text: &[u8]) -> Result<i64, CommandError> {
    parse_i64(text).ok_or(CommandError::NOT_AN_INTEGER)
}

/// Parses an entry id. `-` and `+` are not accepted.
fn exact_id(text: &[u8]) -> Result<StreamId, CommandError> {
    StreamId::parse(text, 0).ok_or(INVALID_ID)
}

fn exact_ids(texts: &[&[u8]]) -> Result<Vec<StreamId>, CommandError> {
    texts.iter().map(|text| exact_id(text)).collect()
}

/// Parses an id, `-` or `+`. An id without a sequence number gets `missing_seq`.
fn any_id(text: &[u8], missing_seq: u64) -> Result<StreamId, CommandError> {
    match text {
        b"-" => Ok(StreamId::MIN),
        b"+" => Ok(StreamId::MAX),
        _ => StreamId::parse(text, missing_seq).ok_or(INVALID_ID),
    }
}

/// Parses the start of an interval. A leading `(` excludes the id.
fn interval_start(text: &[u8]) -> Result<StreamId, CommandError> {
    const INVALID: CommandError = CommandError::fixed("ERR invalid start ID for the interval");
    match text {
        [b'(', id @ ..] if !id.is_empty() => exact_id(id)?.next().ok_or(INVALID),
        _ => any_id(text, 0),
    }
}

/// Parses the end of an interval. A leading `(` excludes the id.
fn interval_end(text: &[u8]) -> Result<StreamId, CommandError> {
    const INVALID: CommandError = CommandError::fixed("ERR invalid end ID for the interval");
    match text {
        [b'(', id @ ..] if !id.is_empty() => {
            StreamId::parse(id, u64::MAX).ok_or(INVALID_ID)?.previous().ok_or(INVALID)
        }
        _ => any_id(text, u64::MAX),
    }
}

fn reply_id(reply: &mut Reply<'_>, id: StreamId) {
    id.with_text(|text| reply.bulk(text));
}

/// Writes an entry: its id, then its fields and values.
fn reply_entry(reply: &mut Reply<'_>, entry: &Entry<'_>) {
    reply.array(2);
    reply_id(reply, entry.id);
    reply_pairs(reply, entry);
}

fn reply_pairs(reply: &mut Reply<'_>, entry: &Entry<'_>) {
    reply.array(2 * entry.len());
    for (field, value) in entry.pairs() {
        reply.bulk(&field);
        reply.bulk(&value);
    }
}

/// Writes an array of up to `count` entries.
fn reply_entries<'a>(reply: &mut Reply<'_>, entries: impl Iterator<Item = Entry<'a>>, count: usize) {
    let open = reply.open();
    let mut found = 0;
    for entry in entries.take(count) {
        reply_entry(reply, &entry);
        found += 1;
    }
    reply.close_array(open, found);
}

/// The options of `XADD` and `XTRIM`.
struct TrimArgs<'a> {
    trim: Option<Trim>,
    mode: Option<Mode>,
    producer: Option<Producer<'a>>,
    no_mkstream: bool,
    id: RequestedId,
    /// The index of the first argument after the options and the id.
    rest: usize,
}

impl<'a> TrimArgs<'a> {
    fn parse(
        args: &[&'a [u8]],
        adds: bool,
        rules: &EncodingRules,
        level: &Behaviour,
    ) -> Result<Self, CommandError> {
        const TWO_STRATEGIES: CommandError = CommandError::fixed(
            "ERR syntax error, MAXLEN and MINID options at the same time are not compatible",
        );
        let (mut to, mut approximate, mut limit) = (None, false, None);
        let mut parsed = Self {
            trim: None,
            mode: None,
            producer: None,
            no_mkstream: false,
            id: RequestedId::Next,
            rest: args.len(),
        };
        let mut i = 2;
        while i < args.len() {
            let option = args[i];
            let more = args.len() - 1 - i;
            let is = |word: &str| option.eq_ignore_ascii_case(word.as_bytes());
            let takes_producer =
                adds && level.supports_once && (level.follows_redis_8_8 || parsed.producer.is_none());
            if adds && option == b"*" {
                parsed.rest = i + 1;
                break;
            } else if (is("maxlen") || is("minid")) && more > 0 {
                if to.is_some() {
                    return Err(TWO_STRATEGIES);
                }
                let operator = args[i + 1];
                approximate = more >= 2 && operator == b"~";
                i += 1 + usize::from(approximate || more >= 2 && operator == b"=");
                to = Some(if is("maxlen") { max_len(args[i])? } else { TrimTo::MinId(exact_id(args[i])?) });
            } else if is("limit") && more > 0 {
                i += 1;
                limit = Some(integer(args[i])?);
                if limit < Some(0) {
                    return Err(CommandError::fixed("ERR The LIMIT argument must be >= 0."));
                }
            } else if adds && is("nomkstream") {
                parsed.no_mkstream = true;
            } else if level.supports_once && parsed.mode.is_none() && Mode::parse(option).is_some() {
                parsed.mode = Mode::parse(option);
            } else if takes_producer && (is("idmpauto") && more > 0 || is("idmp") && more > 1) {
                let producer = Producer { name: args[i + 1], number: is("idmp").then(|| args[i + 2]) };
                if level.follows_redis_8_8 {
                    producer.check(parsed.producer.is_some())?;
                }
                i += 1 + usize::from(producer.number.is_some());
                parsed.producer = Some(producer);
            } else if adds {
                parsed.id = StreamId::parse_requested(option).ok_or(INVALID_ID)?;
                if level.follows_redis_8_8 && parsed.producer.is_some() {
                    return Err(Producer::explicit_id());
                }
                parsed.rest = i + 1;
                break;
            } else {
                return Err(CommandError::SYNTAX);
            }
            i += 1;
        }
        parsed.trim = trim(to, approximate, limit, adds, rules)?;
        Ok(parsed)
    }
}

fn max_len(text: &[u8]) -> Result<TrimTo, CommandError> {
    const NEGATIVE: CommandError = CommandError::fixed("ERR The MAXLEN argument must be >= 0.");
    u64::try_from(integer(text)?).map(TrimTo::Len).map_err(|_| NEGATIVE)
}

/// Validates the trim options and combines them.
fn trim(
    to: Option<TrimTo>,
    approximate: bool,
    limit: Option<i64>,
    adds: bool,
    rules: &EncodingRules,
) -> Result<Option<Trim>, CommandError> {
    const LIMIT_OF_NOTHING: CommandError =
        CommandError::fixed("ERR syntax error, LIMIT cannot be used without specifying a trimming strategy");
    const NO_STRATEGY: CommandError =
        CommandError::fixed("ERR syntax error, XTRIM must be called with a trimming strategy");
    const EXACT_LIMIT: CommandError =
        CommandError::fixed("ERR syntax error, LIMIT cannot be used without the special ~ option");
    if limit.is_some_and(|limit| limit > 0) && to.is_none() {
        return Err(LIMIT_OF_NOTHING);
    }
    if !adds && to.is_none() {
        return Err(NO_STRATEGY);
    }
    if limit.is_some() && !approximate {
        return Err(EXACT_LIMIT);
    }
    let limit = match limit {
        Some(limit) => limit as u64,
        None if !approximate => 0,
        None => match 100_u64.saturating_mul(rules.stream_node_entries_max as u64) {
            0 => 10_000,
            limit => limit.min(1_000_000),
        },
    };
    Ok(to.map(|to| Trim { to, approximate, limit }))
}

/// `XADD key [NOMKSTREAM] [KEEPREF | DELREF | ACKED] [IDMPAUTO producer | IDMP producer number] [MAXLEN |
/// MINID [= | ~] threshold [LIMIT count]] * | id field value [field value ...]`
pub(crate) fn xadd(ctx: &mut WriteCtx<'_>, reply: &mut Reply<'_>) -> Outcome {
    const ZERO: CommandError = CommandError::fixed("ERR The ID specified in XADD must be greater than 0-0");
    let (key, now_ms, rules, level) = (ctx.arg(1), ctx.time_ms(), ctx.rules(), ctx.keyspace.level());
    let args = TrimArgs::parse(ctx.args, true, &rules, level)?;
    let pairs = ctx.args.get(args.rest..).unwrap_or_default();
    if pairs.is_empty() || !pairs.len().is_multiple_of(2) {
        return Err(CommandError::wrong_arity("xadd"));
    }
    if args.id == RequestedId::Exactly(StreamId::MIN) {
        return Err(ZERO);
    }
    let old = ctx.get_stream(key)?;
    if old.is_none() && args.no_mkstream {
        reply.null();
        return Ok(());
    }
    let message = args.producer.map(|producer| producer.message(args.id, pairs, level)).transpose()?;
    if let Some(id) = message.as_ref().zip(old).and_then(|(message, stream)| message.find(stream, now_ms)) {
        reply_id(reply, id);
        return Ok(());
    }
    let is_next =
        |first: &StreamId| args.id == RequestedId::Next && old.is_none_or(|stream| stream.last_id() < *first);
    let wanted = ctx.keyspace.first_stream_id(key).filter(is_next).map_or(args.id, RequestedId::Exactly);
    let id = new_id(old, wanted, now_ms, pairs)?;

    reply.set_scanned(trim_steps(old, args.mode));
    let mut add = |stream: &mut Stream| {
        stream.append(id, pairs, &rules);
        if let Some(message) = &message {
            message.record(stream, id, now_ms);
        }
        let (removed, skipped) =
            args.trim.map_or((0, 0), |trim| trim_now(stream, &trim, args.mode, EXAMINED_MAX, level));
        let steps = removed_steps(stream, args.mode, removed) + skipped_steps(stream, skipped);
        reply.set_scanned(reply.scanned() + steps);
        (removed, stream.apply_retention(now_ms))
    };
    // The type is checked already, so skip the extra lookup of `modify_stream`.
    let (removed, has_expired) = match ctx.modify(key).map(Value::as_stream_mut).transpose()? {
        Some(stream) => add(stream),
        None => {
            let mut stream = Stream::new();
            let trimmed = add(&mut stream);
            ctx.set(key, stream, Expiry::Clear);
            trimmed
        }
    };
    charge_trimmed(ctx, args.mode, removed);
    note_plan(ctx, args.mode, removed);
    ctx.notify(NotifyFlags::STREAM, "xadd", key);
    if removed > 0 || has_expired {
        ctx.notify(NotifyFlags::STREAM, "xtrim", key);
    }
    reply_id(reply, id);
    Ok(())
}

/// The ACKED trim of an XADD skips at most this many pending entries (at cluster version 6 it examines this
/// many entries), so that a stalled group does not slow down every XADD without bound. XTRIM has no such
/// limit.
const EXAMINED_MAX: u64 = 10_000;

/// Which entries a trim may remove, if it must examine each of them.
fn removable(mode: Option<Mode>, skipped_max: u64, level: &Behaviour) -> Option<Removable> {
    match mode.filter(|_| level.follows_redis_8_8)? {
        Mode::KeepRef => None,
        Mode::DelRef => Some(Removable::All),
        Mode::Acked => Some(Removable::Acknowledged { skipped_max }),
    }
}

/// Charges the removal of the references to trimmed entries.
fn charge_trimmed(ctx: &mut WriteCtx<'_>, mode: Option<Mode>, removed: u64) {
    if mode == Some(Mode::DelRef) {
        ctx.keyspace.charge_removal(removed as usize, MEMBER_STEPS);
    }
}

/// Trims, and returns the numbers of removed and of skipped entries. From cluster version 6 on, subscribers
/// learn what they have missed.
fn trim_now(
    stream: &mut Stream,
    trim: &Trim,
    mode: Option<Mode>,
    looked_at_max: u64,
    level: &Behaviour,
) -> (u64, u64) {
    if let Some(removable) = removable(mode, looked_at_max, level) {
        let plan = stream.plan_trim(trim, removable);
        if mode == Some(Mode::DelRef) {
            stream.remove_planned_references(&plan);
        }
        return (stream.execute_trim(&plan), plan.skipped());
    }

    // These cluster versions do not charge for skipped entries.
    let removed = match mode {
        Some(Mode::Acked) => {
            let limit = if trim.limit == 0 { looked_at_max } else { trim.limit };
            let ids = stream.surplus_not_needed(&Trim { limit, ..*trim });
            stream.delete(&ids) as u64
        }
        Some(Mode::DelRef) => {
            let gone = stream.trim_and_record(trim);
            if gone > 0 {
                stream.forget_trimmed();
            }
            gone
        }
        _ if level.supports_once => stream.trim_and_record(trim),
        _ => stream.trim(trim),
    };
    (removed, 0)
}

fn new_id(
    old: Option<&Stream>,
    wanted: RequestedId,
    now_ms: u64,
    pairs: &[&[u8]],
) -> Result<StreamId, CommandError> {
    const EXHAUSTED: CommandError =
        CommandError::fixed("ERR The stream has exhausted the last possible ID, unable to add more items");
    const NOT_ABOVE: CommandError = CommandError::fixed(
        "ERR The ID specified in XADD is equal or smaller than the target stream top item",
    );
    const TOO_LARGE: CommandError = CommandError::fixed("ERR Elements are too large to be stored");
    if old.is_some_and(|stream| stream.last_id() == StreamId::MAX) {
        return Err(EXHAUSTED);
    }
    let id = match old {
        Some(stream) => stream.resolve(wanted, now_ms),
        None => Stream::new().resolve(wanted, now_ms),
    };
    let id = id.ok_or(NOT_ABOVE)?;
    let bytes: usize = pairs.iter().map(|text| text.len()).sum();
    if bytes > ENTRY_BYTES_MAX { Err(TOO_LARGE) } else { Ok(id) }
}

/// `XTRIM key MAXLEN | MINID [= | ~] threshold [LIMIT count] [KEEPREF | DELREF | ACKED]`
pub(crate) fn xtrim(ctx: &mut WriteCtx<'_>, reply: &mut Reply<'_>) -> Outcome {
    let (key, level) = (ctx.arg(1), ctx.keyspace.level());
    let args = TrimArgs::parse(ctx.args, false, &ctx.rules(), level)?;
    let (trim, mode) = (args.trim.ok_or(CommandError::SYNTAX)?, args.mode);

    reply.set_scanned(trim_steps(ctx.get_stream(key)?, mode));
    let would_trim = ctx.get_stream(key)?.is_some_and(|stream| match removable(mode, u64::MAX, level) {
        Some(removable) => {
            let plan = stream.plan_trim(&trim, removable);
            reply.set_scanned(reply.scanned() + skipped_steps(stream, plan.skipped()));
            !plan.is_empty()
        }
        None if mode == Some(Mode::Acked) => !stream.surplus_not_needed(&trim).is_empty(),
        None => stream.would_trim(&trim),
    });
    let gone = match would_trim {
        true => ctx.modify_stream(key)?.map_or(0, |stream| trim_now(stream, &trim, mode, u64::MAX, level).0),
        false => 0,
    };
    if gone > 0 {
        let of_removed = ctx.get_stream(key)?.map_or(0, |stream| removed_steps(stream, mode, gone));
        reply.set_scanned(reply.scanned() + of_removed);
        charge_trimmed(ctx, mode, gone);
        note_plan(ctx, mode, gone);
        ctx.notify(NotifyFlags::STREAM, "xtrim", key);
    }
    reply.count(gone as usize);
    Ok(())
}

/// `XDEL key id [id ...]`
pub(crate) fn xdel(ctx: &mut WriteCtx<'_>, reply: &mut Reply<'_>) -> Outcome {
    let key = ctx.arg(1);
    let Some(stream) = ctx.get_stream(key)? else {
        reply.int(0);
        return Ok(());
    };
    let ids = exact_ids(&ctx.args[2..])?;
    let is_there = ids.iter().any(|&id| stream.contains(id));
    let deleted = match is_there {
        true => ctx.modify_stream(key)?.map_or(0, |stream| stream.delete(&ids)),
        false => 0,
    };
    if deleted > 0 {
        ctx.notify(NotifyFlags::STREAM, "xdel", key);
    }
    reply.count(deleted);
    Ok(())
}

/// `XLEN key`
pub(crate) fn xlen(ctx: &ReadCtx<'_>, reply: &mut Reply<'_>) -> Outcome {
    reply.count(ctx.get_stream(ctx.arg(1))?.map_or(0, Stream::len));
    Ok(())
}

/// `XRANGE key start end [COUNT count]`
pub(crate) fn xrange(ctx: &ReadCtx<'_>, reply: &mut Reply<'_>) -> Outcome {
    range(ctx, reply, false)
}

/// `XREVRANGE key end start [COUNT count]`
pub(crate) fn xrevrange(ctx: &ReadCtx<'_>, reply: &mut Reply<'_>) -> Outcome {
    range(ctx, reply, true)
}

fn range(ctx: &ReadCtx<'_>, reply: &mut Reply<'_>, reversed: bool) -> Outcome {
    let (start, end) = if reversed { (ctx.arg(3), ctx.arg(2)) } else { (ctx.arg(2), ctx.arg(3)) };
    let (start, end) = (interval_start(start)?, interval_end(end)?);
    let mut count = usize::MAX;
    let mut options = ctx.args[4..].iter();
    while let Some(option) = options.next() {
        match options.next() {
            Some(text) if option.eq_ignore_ascii_case(b"count") => {
                count = usize::try_from(integer(text)?).unwrap_or(0);
            }
            _ => return Err(CommandError::SYNTAX),
        }
    }
    match ctx.get_stream(ctx.arg(1))? {
        None => reply.array(0),
        Some(_) if count == 0 => reply.null_array(),
        Some(stream) if reversed => reply_entries(reply, stream.entries(start, end).rev(), count),
        Some(stream) => reply_entries(reply, stream.entries(start, end), count),
    }
    Ok(())
}

/// `XSETID key last-id [ENTRIESADDED entries-added] [MAXDELETEDID max-deleted-id]`
pub(crate) fn xsetid(ctx: &mut WriteCtx<'_>, reply: &mut Reply<'_>) -> Outcome {
    let key = ctx.arg(1);
    let id = exact_id(ctx.arg(2))?;
    let (entries_added, max_deleted_id) = parse_setid(&ctx.args[3..], id)?;
    let stream = ctx.get_stream(key)?.ok_or(CommandError::NO_SUCH_KEY)?;
    check_setid(stream, id, entries_added)?;
    let notes_gaps = ctx.keyspace.level().bounds_captures;
    if let Some(stream) = if notes_gaps { ctx.modify_groups_and_signal(key) } else { ctx.modify_groups(key) }
    {
        if notes_gaps {
            reply.set_scanned(if id < stream.last_id() { gap_steps(stream) } else { 0 });
            stream.note_last_id(id);
        }
        stream.set_id(id, entries_added, max_deleted_id.filter(|&id| id != StreamId::MIN));
    }
    ctx.notify(NotifyFlags::STREAM, "xsetid", key);
    reply.ok();
    Ok(())
}

fn parse_setid(options: &[&[u8]], id: StreamId) -> Result<(Option<u64>, Option<StreamId>), CommandError> {
    const NEGATIVE: CommandError = CommandError::fixed("ERR entries_added must be positive");
    const BELOW_GIVEN: CommandError = CommandError::fixed(
        "ERR The ID specified in XSETID is smaller than the provided max_deleted_entry_id",
    );
    let (mut entries_added, mut max_deleted_id) = (None, None);
    let mut options = options.iter();
    while let Some(option) = options.next() {
        let value = options.next().ok_or(CommandError::SYNTAX)?;
        if option.eq_ignore_ascii_case(b"entriesadded") {
            entries_added = Some(u64::try_from(integer(value)?).map_err(|_| NEGATIVE)?);
        } else if option.eq_ignore_ascii_case(b"maxdeletedid") {
            let max = exact_id(value)?;
            if id < max {
                return Err(BELOW_GIVEN);
            }
            max_deleted_id = Some(max);
        } else {
            return Err(CommandError::SYNTAX);
        }
    }
    Ok((entries_added, max_deleted_id))
}

fn check_setid(stream: &Stream, id: StreamId, entries_added: Option<u64>) -> Outcome {
    const BELOW_DELETED: CommandError =
        CommandError::fixed("ERR The ID specified in XSETID is smaller than current max_deleted_entry_id");
    const BELOW_TOP: CommandError =
        CommandError::fixed("ERR The ID specified in XSETID is smaller than the target stream top item");
    const BELOW_LEN: CommandError = CommandError::fixed(
        "ERR The entries_added specified in XSETID is smaller than the target stream length",
    );
    if id < stream.max_deleted_id() {
        return Err(BELOW_DELETED);
    }
    if stream.last_entry().is_some_and(|last| id < last.id) {
        return Err(BELOW_TOP);
    }
    match entries_added {
        Some(added) if added < stream.len() as u64 => Err(BELOW_LEN),
        _ => Ok(()),
    }
}

/// The work of looking up one ID in one consumer group.
const GROUP_STEPS: u64 = 3 * LOOKUP_STEPS;

/// The work of recording a gap in every consumer group.
fn gap_steps(stream: &Stream) -> u64 {
    stream.group_count() as u64 * 2 * GROUP_STEPS
}

/// The most memory that an ACKED or a DELREF trim needs for one entry that it removes.
const PLANNED_ENTRY_BYTES: u64 = 64;

fn note_plan(ctx: &mut WriteCtx<'_>, mode: Option<Mode>, removed: u64) {
    if matches!(mode, Some(Mode::Acked | Mode::DelRef)) {
        ctx.keyspace.budget.note_temporary(removed * PLANNED_ENTRY_BYTES);
    }
}

/// The work of passing the pending entries among those that a trim has removed. Their XADD has not paid for
/// that.
fn removed_steps(stream: &Stream, mode: Option<Mode>, removed: u64) -> u64 {
    let Some(Mode::Acked | Mode::DelRef) = mode else { return 0 };
    stream.groups().map(|group| removed.min(group.pending_len() as u64)).sum::<u64>() * GROUP_STEPS
}

/// The work of a trim apart from the entries that it removes or skips.
fn trim_steps(stream: Option<&Stream>, mode: Option<Mode>) -> u64 {
    let (Some(stream), Some(Mode::Acked | Mode::DelRef)) = (stream, mode) else { return 0 };
    (1 + stream.group_count() as u64) * GROUP_STEPS
}

/// The work of skipping pending entries in an ACKED trim, each in the groups that have it.
fn skipped_steps(stream: &Stream, skipped: u64) -> u64 {
    if skipped == 0 {
        return 0;
    }
    let pending: usize = stream.groups().map(Group::pending_len).sum();
    2 * (pending as u64).min(skipped * stream.group_count() as u64) * GROUP_STEPS
}
