//! `XCLAIM`, `XAUTOCLAIM` and `XNACK`: changing the owner of pending entries.

use std::collections::BTreeMap;

use quorate_data::size::STREAM_PART_BYTES;
use quorate_data::{
    error::CommandError,
    level::Behaviour,
    number::parse_i64,
    types::stream::{Group, Pending, Stream, StreamId},
};

use super::{
    Outcome,
    delete::{parse_ids, take_ids},
    error_name, exact_id, exact_ids,
    groups::{idle_ms, no_such_key_or_group, notify_new_consumer},
    integer, interval_start, reply_entry, reply_id,
};
use crate::command::invoke::context::WriteCtx;
use crate::command::reply::Reply;

/// The delivery count with which XNACK FATAL marks an entry.
const FATAL: u64 = i64::MAX as u64;

/// The arguments of `XCLAIM`.
struct ClaimArgs {
    min_idle_ms: i64,
    ids: Vec<StreamId>,
    delivered_ms: u64,
    deliveries: Option<u64>,
    last_id: StreamId,
    force: bool,
    just_id: bool,
}

impl ClaimArgs {
    fn parse(args: &[&[u8]], now_ms: u64) -> Result<Self, CommandError> {
        let min_idle_ms = number(args[4], "ERR Invalid min-idle-time argument for XCLAIM")?.max(0);
        let ids: Vec<StreamId> = args[5..].iter().map_while(|id| StreamId::parse(id, 0)).collect();
        let mut options = args[5 + ids.len()..].iter();
        let mut parsed = Self {
            min_idle_ms,
            ids,
            delivered_ms: now_ms,
            deliveries: None,
            last_id: StreamId::MIN,
            force: false,
            just_id: false,
        };
        while let Some(option) = options.next() {
            let is = |word: &str| option.eq_ignore_ascii_case(word.as_bytes());
            if is("force") {
                parsed.force = true;
                continue;
            } else if is("justid") {
                parsed.just_id = true;
                continue;
            }
            let is_known = ["idle", "time", "retrycount", "lastid"].into_iter().any(is);
            let value = options.next().filter(|_| is_known).ok_or_else(|| unrecognized(option))?;
            if is("idle") {
                let idle_ms = number(value, "ERR Invalid IDLE option argument for XCLAIM")?;
                parsed.delivered_ms = clamp_to_now((now_ms as i64).wrapping_sub(idle_ms), now_ms);
            } else if is("time") {
                let at_ms = number(value, "ERR Invalid TIME option argument for XCLAIM")?;
                parsed.delivered_ms = clamp_to_now(at_ms, now_ms);
            } else if is("retrycount") {
                let deliveries = number(value, "ERR Invalid RETRYCOUNT option argument for XCLAIM")?;
                parsed.deliveries = u64::try_from(deliveries).ok();
            } else {
                parsed.last_id = exact_id(value)?;
            }
        }
        Ok(parsed)
    }
}

fn number(text: &[u8], error: &'static str) -> Result<i64, CommandError> {
    parse_i64(text).ok_or(CommandError::fixed(error))
}

fn unrecognized(option: &[u8]) -> CommandError {
    CommandError::new(format!("ERR Unrecognized XCLAIM option '{}'", error_name(option)))
}

/// `at_ms`, or the current time if it is negative or in the future.
fn clamp_to_now(at_ms: i64, now_ms: u64) -> u64 {
    u64::try_from(at_ms).ok().filter(|&at_ms| at_ms <= now_ms).unwrap_or(now_ms)
}

/// The stream and the group of a claim.
fn group_of<'a>(ctx: &'a WriteCtx<'_>) -> Result<(&'a Stream, &'a Group), CommandError> {
    let (key, name) = (ctx.arg(1), ctx.arg(2));
    let stream = ctx.get_stream(key)?;
    let found = stream.and_then(|stream| Some((stream, stream.group(name)?)));
    found.ok_or_else(|| no_such_key_or_group(key, name))
}

/// The changes that a claim will make.
#[derive(Default)]
struct Plan {
    claimed: Vec<StreamId>,
    /// Pending entries that are no longer in the stream.
    deleted: Vec<StreamId>,
}

impl Plan {
    /// Applies the changes to the group. Returns whether the consumer is new.
    fn apply(&self, group: &mut Group, consumer: &[u8], now_ms: u64, change: impl Fn(&mut Pending)) -> bool {
        let is_new = group.touch_consumer(consumer, now_ms);
        for &id in &self.deleted {
            group.acknowledge(id);
        }
        for &id in &self.claimed {
            group.claim(consumer, id, &change);
        }
        if !self.claimed.is_empty() {
            group.mark_active(consumer, now_ms);
        }
        is_new
    }
}

/// The delivery count after a claim. JUSTID does not count as a delivery.
fn count_delivery(deliveries: u64, just_id: bool, level: &Behaviour) -> u64 {
    deliveries.wrapping_add(u64::from(!just_id)).min(deliveries_max(level))
}

/// Delivery counts do not rise above this, so that the mark of XNACK FATAL stays.
pub(super) fn deliveries_max(level: &Behaviour) -> u64 {
    if level.follows_redis_8_8 { FATAL } else { u64::MAX }
}

/// Writes one claimed entry.
fn reply_claimed(reply: &mut Reply<'_>, stream: &Stream, id: StreamId, just_id: bool) {
    match stream.entry(id) {
        Some(entry) if !just_id => reply_entry(reply, &entry),
        _ => reply_id(reply, id),
    }
}

/// `XCLAIM key group consumer min-idle-time id [id ...] [IDLE ms] [TIME unix-time-milliseconds] [RETRYCOUNT
/// count] [FORCE] [JUSTID] [LASTID id]`
pub(crate) fn xclaim(ctx: &mut WriteCtx<'_>, reply: &mut Reply<'_>) -> Outcome {
    let (key, name, consumer, now_ms) = (ctx.arg(1), ctx.arg(2), ctx.arg(3), ctx.time_ms());
    let level = ctx.keyspace.level();
    let (stream, group) = group_of(ctx)?;
    let args = ClaimArgs::parse(ctx.args, now_ms)?;
    ctx.keyspace.check_room_for_consumer(group, consumer)?;
    let plan = plan_claim(stream, group, &args, now_ms);
    reply.measured_write(|reply| {
        reply.array(plan.claimed.len());
        plan.claimed.iter().for_each(|&id| reply_claimed(reply, stream, id, args.just_id));
    });
    let change = |pending: &mut Pending| {
        pending.delivered_ms = args.delivered_ms;
        pending.deliveries = match args.deliveries {
            Some(deliveries) => deliveries,
            None => count_delivery(pending.deliveries, args.just_id, level),
        };
    };
    let forced = if args.force { plan.claimed.len() as u64 } else { 0 };
    ctx.keyspace.charge_bytes(forced * STREAM_PART_BYTES, 0);
    let Some(stream) = ctx.modify_groups(key) else { return Ok(()) };
    let is_new = stream.modify_group(name, |group| {
        if args.last_id > group.last_id() {
            group.set_last_id(args.last_id, group.entries_read());
        }
        plan.apply(group, consumer, now_ms, change)
    });
    if is_new == Some(true) {
        notify_new_consumer(ctx, key);
    }
    Ok(())
}

/// Decides which entries are claimed. An entry named twice is claimed twice, if its new idle time allows it.
fn plan_claim(stream: &Stream, group: &Group, args: &ClaimArgs, now_ms: u64) -> Plan {
    let mut plan = Plan::default();
    let mut seen = BTreeMap::new();
    for &id in &args.ids {
        let delivered_ms =
            *seen.entry(id).or_insert_with(|| group.pending(id).map(|pending| pending.delivered_ms));
        if !stream.contains(id) {
            if delivered_ms.is_some() {
                plan.deleted.push(id);
                seen.insert(id, None);
            }
            continue;
        }
        let is_idle =
            |delivered_ms| args.min_idle_ms == 0 || idle_ms(now_ms, delivered_ms) >= args.min_idle_ms;
        if delivered_ms.map_or(args.force, is_idle) {
            plan.claimed.push(id);
            seen.insert(id, Some(args.delivered_ms));
        }
    }
    plan
}

/// The arguments of `XAUTOCLAIM`.
struct AutoclaimArgs {
    min_idle_ms: i64,
    start: StreamId,
    count: usize,
    just_id: bool,
}

impl AutoclaimArgs {
    fn parse(args: &[&[u8]]) -> Result<Self, CommandError> {
        /// Redis's limit, which keeps the number of examined entries from overflowing.
        const COUNT_MAX: i64 = i64::MAX / 16;
        const BAD_COUNT: CommandError = CommandError::fixed("ERR COUNT must be > 0");
        let min_idle_ms = number(args[4], "ERR Invalid min-idle-time argument for XAUTOCLAIM")?.max(0);
        let start = interval_start(args[5])?;
        let mut parsed = Self { min_idle_ms, start, count: 100, just_id: false };
        let mut options = args[6..].iter();
        while let Some(option) = options.next() {
            if option.eq_ignore_ascii_case(b"justid") {
                parsed.just_id = true;
                continue;
            }
            let value = options.next().filter(|_| option.eq_ignore_ascii_case(b"count"));
            let count = parse_i64(value.ok_or(CommandError::SYNTAX)?).ok_or(BAD_COUNT)?;
            if !(1..=COUNT_MAX).contains(&count) {
                return Err(BAD_COUNT);
            }
            parsed.count = count as usize;
        }
        Ok(parsed)
    }
}

/// `XAUTOCLAIM key group consumer min-idle-time start [COUNT count] [JUSTID]`
pub(crate) fn xautoclaim(ctx: &mut WriteCtx<'_>, reply: &mut Reply<'_>) -> Outcome {
    let (key, name, consumer, now_ms) = (ctx.arg(1), ctx.arg(2), ctx.arg(3), ctx.time_ms());
    let (args, level) = (AutoclaimArgs::parse(ctx.args)?, ctx.keyspace.level());
    let (stream, group) = group_of(ctx)?;
    ctx.keyspace.check_room_for_consumer(group, consumer)?;
    let (plan, next) = plan_autoclaim(stream, group, &args, now_ms);
    let attempts = args.count.saturating_mul(ATTEMPTS);
    let visited = group
        .pending_from(args.start)
        .take(attempts)
        .take_while(|pending| next == StreamId::MIN || pending.id < next);
    // A claimed entry is found again for the reply, and moves between the indexes of two consumers.
    reply.set_scanned((visited.count() + 2 * plan.claimed.len()) as u64 * ENTRY_LOOKUP_STEPS);
    reply.array(3);
    reply_id(reply, next);
    reply.array(plan.claimed.len());
    plan.claimed.iter().for_each(|&id| reply_claimed(reply, stream, id, args.just_id));
    reply.array(plan.deleted.len());
    plan.deleted.iter().for_each(|&id| reply_id(reply, id));
    let change = |pending: &mut Pending| {
        pending.delivered_ms = now_ms;
        pending.deliveries = count_delivery(pending.deliveries, args.just_id, level);
    };
    let Some(stream) = ctx.modify_groups(key) else { return Ok(()) };
    let is_new = stream.modify_group(name, |group| plan.apply(group, consumer, now_ms, change));
    if is_new == Some(true) {
        notify_new_consumer(ctx, key);
    }
    Ok(())
}

/// Decides which entries are claimed. Also returns the cursor for the next call, which is `0-0` at the end.
fn plan_autoclaim(stream: &Stream, group: &Group, args: &AutoclaimArgs, now_ms: u64) -> (Plan, StreamId) {
    let mut plan = Plan::default();
    let mut attempts = args.count.saturating_mul(ATTEMPTS);
    for pending in group.pending_from(args.start) {
        if attempts == 0 || plan.claimed.len() + plan.deleted.len() == args.count {
            return (plan, pending.id);
        }
        attempts -= 1;
        if !stream.contains(pending.id) {
            plan.deleted.push(pending.id);
        } else if args.min_idle_ms == 0 || idle_ms(now_ms, pending.delivered_ms) >= args.min_idle_ms {
            plan.claimed.push(pending.id);
        }
    }
    (plan, StreamId::MIN)
}

/// The arguments of `XNACK`.
struct NackArgs {
    /// The new delivery count, from the old one.
    mode: fn(u64) -> u64,
    ids: Vec<StreamId>,
    retry_count: Option<u64>,
    force: bool,
}

impl NackArgs {
    fn mode(word: &[u8]) -> Option<fn(u64) -> u64> {
        match word.to_ascii_lowercase().as_slice() {
            b"silent" => Some(|deliveries| deliveries.saturating_sub(1)),
            b"fail" => Some(|deliveries| deliveries),
            b"fatal" => Some(|_| FATAL),
            _ => None,
        }
    }

    fn parse(args: &[&[u8]]) -> Result<Self, CommandError> {
        const BAD_MODE: CommandError = CommandError::fixed("ERR mode must be SILENT, FAIL, or FATAL");
        const BAD_COUNT: CommandError = CommandError::fixed("ERR Invalid RETRYCOUNT value, must be >= 0");
        const NOT_POSITIVE: CommandError = CommandError::fixed("ERR numids must be a positive integer");
        const TOO_FEW: CommandError = CommandError::fixed("ERR number of IDs doesn't match numids");
        const NO_IDS: CommandError = CommandError::fixed("ERR syntax error, expected IDS keyword");
        let mode = Self::mode(args[3]).ok_or(BAD_MODE)?;
        let (mut rest, mut ids, mut retry_count, mut force) = (&args[4..], None, None, false);
        while let Some(option) = rest.split_off_first() {
            let is = |word: &str| option.eq_ignore_ascii_case(word.as_bytes());
            if is("ids") && !rest.is_empty() {
                ids = Some(take_ids(&mut rest, i32::MAX.into(), NOT_POSITIVE, TOO_FEW)?);
            } else if is("force") {
                force = true;
            } else if is("retrycount")
                && let Some(count) = rest.split_off_first()
            {
                retry_count = Some(u64::try_from(integer(count)?).map_err(|_| BAD_COUNT)?);
            } else {
                return Err(CommandError::new(format!(
                    "ERR Unrecognized XNACK option '{}'",
                    error_name(option)
                )));
            }
        }
        Ok(Self { mode, ids: exact_ids(ids.ok_or(NO_IDS)?)?, retry_count, force })
    }

    fn parse_at_level_6(args: &[&[u8]]) -> Result<Self, CommandError> {
        const BAD_COUNT: CommandError =
            CommandError::fixed("ERR RETRYCOUNT must be a number that is not negative");
        let (mut retry_count, mut force) = (None, false);
        let ids = parse_ids(&args[4..], |option, rest| {
            if option.eq_ignore_ascii_case(b"force") {
                force = true;
                return Ok(());
            }
            let [count, behind @ ..] = *rest else { return Err(CommandError::SYNTAX) };
            if !option.eq_ignore_ascii_case(b"retrycount") {
                return Err(CommandError::SYNTAX);
            }
            retry_count = Some(parse_i64(count).and_then(|n| u64::try_from(n).ok()).ok_or(BAD_COUNT)?);
            *rest = behind;
            Ok(())
        })?;
        Ok(Self { mode: Self::mode(args[3]).ok_or(CommandError::SYNTAX)?, ids, retry_count, force })
    }
}

/// `XNACK key group SILENT | FAIL | FATAL IDS numids id [id …] [RETRYCOUNT count] [FORCE]`: returns entries
/// to the group.
pub(crate) fn xnack(ctx: &mut WriteCtx<'_>, reply: &mut Reply<'_>) -> Outcome {
    let (key, name) = (ctx.arg(1), ctx.arg(2));
    let NackArgs { mode, ids, retry_count, force } = if ctx.keyspace.level().follows_redis_8_8 {
        group_of(ctx)?;
        NackArgs::parse(ctx.args)?
    } else {
        NackArgs::parse_at_level_6(ctx.args)?
    };
    let count = |deliveries: u64| retry_count.unwrap_or_else(|| mode(deliveries));
    let (stream, group) = group_of(ctx)?;
    let known: Vec<bool> = ids.iter().map(|id| force && stream.contains(*id)).collect();
    let mut given_back = 0;
    if ids.iter().zip(&known).any(|(id, known)| *known || group.pending(*id).is_some())
        && let Some(stream) = ctx.modify_groups_and_signal(key)
    {
        stream.modify_group(name, |group| {
            let done = ids.iter().zip(&known).filter(|(id, known)| group.nack(**id, **known, count));
            given_back = done.count();
        });
    }
    reply.count(given_back);
    Ok(())
}

/// The number of pending entries examined for each one requested.
const ATTEMPTS: usize = 10;
/// The work of finding an entry, which scans its node.
pub(super) const ENTRY_LOOKUP_STEPS: u64 = 256;
