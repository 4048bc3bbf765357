//! `XREAD` and `XREADGROUP`.

use std::collections::BTreeSet;

use quorate_data::error::CommandError;
use quorate_data::level::Behaviour;
use quorate_data::number::parse_i64;
use quorate_data::size::STREAM_PART_BYTES;
use quorate_data::types::stream::{Entry, Stream, StreamId};
use smallvec::SmallVec;

use super::groups::notify_new_consumer;
use super::{Outcome, error_name, exact_id, integer, reply_entries, reply_entry, reply_id, reply_pairs};
use crate::command::estimates::LOOKUP_STEPS;
use crate::command::invoke::context::{ReadCtx, WriteCtx};
use crate::command::reply::Reply;
use crate::command::types::blocking;

/// Stream lookup, from either a read or a write context.
pub(crate) trait Streams {
    /// The stream that a key holds, or WRONGTYPE.
    fn stream(&self, key: &[u8]) -> Result<Option<&Stream>, CommandError>;
    /// The current cluster version.
    fn level(&self) -> &'static Behaviour;
    /// The log time.
    fn now_ms(&self) -> u64;
}

impl Streams for ReadCtx<'_> {
    fn stream(&self, key: &[u8]) -> Result<Option<&Stream>, CommandError> {
        self.get_stream(key)
    }

    fn level(&self) -> &'static Behaviour {
        self.keyspace.level()
    }

    fn now_ms(&self) -> u64 {
        self.time_ms()
    }
}

impl Streams for WriteCtx<'_> {
    fn stream(&self, key: &[u8]) -> Result<Option<&Stream>, CommandError> {
        self.get_stream(key)
    }

    fn level(&self) -> &'static Behaviour {
        self.keyspace.level()
    }

    fn now_ms(&self) -> u64 {
        self.time_ms()
    }
}

/// The arguments of a read, with every `$` replaced by the id that it means now.
pub(crate) struct ReadArgs<'a> {
    /// The streams.
    pub(crate) keys: &'a [&'a [u8]],
    /// The start position in each stream.
    pub(crate) from: SmallVec<From, 2>,
    /// The maximum number of entries per stream.
    count: usize,
    budget: Budget,
    /// How long to block if there is nothing to read; 0 is forever.
    pub(crate) block_ms: Option<u64>,
    /// The group and consumer of an XREADGROUP.
    pub(crate) group: Option<GroupArgs<'a>>,
}

/// The remaining MAXCOUNT and MAXSIZE budget for all streams together.
#[derive(Clone, Copy, Default, PartialEq, Eq)]
struct Budget {
    entries: Option<usize>,
    bytes: Option<usize>,
}

impl Budget {
    fn is_used_up(self) -> bool {
        self.entries == Some(0) || self.bytes == Some(0)
    }

    /// Charges an entry to the budget, or returns false if it is used up. The last entry may exceed it. The
    /// size does not depend on the protocol, which only the gateway node knows.
    fn take(&mut self, entry: Option<&Entry<'_>>) -> bool {
        /// The overhead of an entry (id and array headers) and of a pair (lengths and line ends).
        const ENTRY_BYTES: usize = 30;
        const PAIR_BYTES: usize = 12;
        if self.is_used_up() {
            return false;
        }
        let size = |entry: &Entry<'_>| {
            entry.pairs().map(|(field, value)| PAIR_BYTES + field.len() + value.len()).sum()
        };
        self.entries = self.entries.map(|left| left - 1);
        self.bytes = self.bytes.map(|left| left.saturating_sub(ENTRY_BYTES + entry.map_or(0, size)));
        true
    }
}

fn bound(text: &[u8], option: &str) -> Result<usize, CommandError> {
    let bound = usize::try_from(integer(text)?).ok().filter(|bound| *bound > 0);
    bound.ok_or_else(|| CommandError::new(format!("ERR {option} must be a positive integer")))
}

/// The position from which a stream is read.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum From {
    /// The entries after this id. For a consumer, only its pending ones.
    After(StreamId),
    /// `>`: the entries not yet delivered to the group.
    New,
}

/// The consumer group options of a read.
#[derive(Clone, Copy, Debug)]
pub(crate) struct GroupArgs<'a> {
    group: &'a [u8],
    consumer: &'a [u8],
    /// NOACK: entries do not become pending.
    no_ack: bool,
    /// CLAIM: first deliver pending entries that have been idle for this many milliseconds.
    claim_ms: Option<u64>,
}

/// The options before `STREAMS`.
#[derive(Default)]
struct Options<'a> {
    count: Option<usize>,
    budget: Budget,
    block_ms: Option<u64>,
    group: Option<(&'a [u8], &'a [u8])>,
    no_ack: bool,
    claim_ms: Option<u64>,
    /// The index of the first argument after `STREAMS`.
    streams: Option<usize>,
}

impl<'a> Options<'a> {
    fn parse(
        args: &[&'a [u8]],
        in_group: bool,
        now_ms: u64,
        level: &Behaviour,
    ) -> Result<Self, CommandError> {
        const NO_GROUP_HERE: CommandError = CommandError::fixed(
            "ERR The GROUP option is only supported by XREADGROUP. You called XREAD instead.",
        );
        const NO_NOACK_HERE: CommandError = CommandError::fixed(
            "ERR The NOACK option is only supported by XREADGROUP. You called XREAD instead.",
        );
        const NO_CLAIM_HERE: CommandError = CommandError::fixed(
            "ERR The CLAIM option is only supported by XREADGROUP. You called XREAD instead.",
        );
        let mut options = Self::default();
        let mut i = 1;
        while i < args.len() && options.streams.is_none() {
            let more = args.len() - 1 - i;
            let is = |word: &str| args[i].eq_ignore_ascii_case(word.as_bytes());
            if is("block") && more > 0 {
                options.block_ms = Some(timeout_ms(args[i + 1], now_ms)?);
                i += 2;
            } else if is("count") && more > 0 {
                let count = usize::try_from(integer(args[i + 1])?).unwrap_or(0);
                options.count = Some(count).filter(|&count| count > 0);
                i += 2;
            } else if is("claim") && more > 0 && level.supports_once {
                if !in_group {
                    return Err(NO_CLAIM_HERE);
                }
                options.claim_ms = Some(idle_time(args[i + 1])?);
                i += 2;
            } else if is("maxcount") && more > 0 && level.follows_later_redis {
                options.budget.entries = Some(bound(args[i + 1], "MAXCOUNT")?);
                i += 2;
            } else if is("maxsize") && more > 0 && level.follows_later_redis {
                options.budget.bytes = Some(bound(args[i + 1], "MAXSIZE")?);
                i += 2;
            } else if is("streams") && more > 0 {
                options.streams = Some(i + 1);
            } else if is("group") && more >= 2 {
                if !in_group {
                    return Err(NO_GROUP_HERE);
                }
                options.group = Some((args[i + 1], args[i + 2]));
                i += 3;
            } else if is("noack") {
                if !in_group {
                    return Err(NO_NOACK_HERE);
                }
                options.no_ack = true;
                i += 1;
            } else {
                return Err(CommandError::SYNTAX);
            }
        }
        if options.budget.entries.is_some_and(|all| Some(all) < options.count) {
            return Err(CommandError::fixed("ERR MAXCOUNT must be greater than or equal to COUNT"));
        }
        Ok(options)
    }
}

/// The index of the first key: after the first `STREAMS` that is not the value of an option.
pub(crate) fn streams_position(args: &[&[u8]]) -> Option<usize> {
    let mut i = 1;
    while let Some(option) = args.get(i) {
        i += match option.to_ascii_lowercase().as_slice() {
            b"streams" => return Some(i + 1),
            b"block" | b"count" | b"claim" => 2,
            b"group" => 3,
            _ => 1,
        };
    }
    None
}

fn idle_time(text: &[u8]) -> Result<u64, CommandError> {
    const NO_NUMBER: CommandError =
        CommandError::fixed("ERR min-idle-time is not an integer or out of range");
    const NEGATIVE: CommandError = CommandError::fixed("ERR min-idle-time must be a positive integer");
    u64::try_from(parse_i64(text).ok_or(NO_NUMBER)?).map_err(|_| NEGATIVE)
}

/// Parses a timeout in milliseconds, whose deadline must fit in an `i64`.
fn timeout_ms(text: &[u8], now_ms: u64) -> Result<u64, CommandError> {
    const TOO_LONG: CommandError = CommandError::fixed("ERR timeout is out of range");
    let ms = blocking::parse_timeout_ms(text)?;
    if ms > (i64::MAX as u64).saturating_sub(now_ms) { Err(TOO_LONG) } else { Ok(ms) }
}

impl<'a> ReadArgs<'a> {
    /// Parses the arguments of `XREAD` or `XREADGROUP` and validates the streams, so that the read itself
    /// cannot fail.
    pub(crate) fn parse(
        args: &'a [&'a [u8]],
        in_group: bool,
        now_ms: u64,
        streams: &impl Streams,
    ) -> Result<Self, CommandError> {
        const NO_GROUP: CommandError = CommandError::fixed("ERR Missing GROUP option for XREADGROUP");
        let options = Options::parse(args, in_group, now_ms, streams.level())?;
        let behind = &args[options.streams.unwrap_or(args.len())..];
        if !behind.len().is_multiple_of(2) {
            return Err(unbalanced(in_group));
        }
        if behind.is_empty() {
            return Err(CommandError::SYNTAX);
        }
        let group = match options.group {
            None if in_group => return Err(NO_GROUP),
            None => None,
            Some((group, consumer)) => {
                let (no_ack, claim_ms) = (options.no_ack, options.claim_ms);
                Some(GroupArgs { group, consumer, no_ack, claim_ms })
            }
        };
        let (keys, ids) = behind.split_at(behind.len() / 2);
        let from = keys.iter().zip(ids).map(|(key, id)| parse_from(key, id, group, streams));
        let from = from.collect::<Result<_, _>>()?;
        Ok(Self {
            keys,
            from,
            count: options.count.unwrap_or(usize::MAX),
            budget: options.budget,
            block_ms: options.block_ms,
            group,
        })
    }

    /// Whether the command can reply without blocking.
    pub(crate) fn is_ready(&self, streams: &impl Streams) -> bool {
        self.keys.iter().zip(&self.from).any(|(key, &from)| {
            let now_ms = streams.now_ms();
            streams.stream(key).ok().flatten().is_some_and(|stream| self.has_entries(stream, from, now_ms))
        })
    }

    fn has_entries(&self, stream: &Stream, from: From, now_ms: u64) -> bool {
        let group = self.group.map(|args| stream.group(args.group));
        let id = match (group, from) {
            (None, From::After(id)) => id,
            // A consumer gets its history even if that is empty.
            (Some(Some(_)), From::After(_)) => return true,
            (Some(Some(group)), From::New) => {
                let claim_ms = self.group.and_then(|args| args.claim_ms);
                if claim_ms.is_some_and(|ms| stream.idle_entries(group, ms, now_ms).next().is_some()) {
                    return true;
                }
                group.last_id()
            }
            (Some(None), _) | (None, From::New) => return false,
        };
        stream.last_id() > id && stream.last_entry().is_some_and(|last| last.id > id)
    }
}

/// Parses the start position for one stream.
fn parse_from(
    key: &[u8],
    id: &[u8],
    group: Option<GroupArgs<'_>>,
    streams: &impl Streams,
) -> Result<From, CommandError> {
    const LAST_IN_GROUP: CommandError = CommandError::fixed(
        "ERR The $ ID is meaningless in the context of XREADGROUP: you want to read the history of this \
         consumer by specifying a proper ID, or use the > ID to get new messages. The $ ID would just return \
         an empty result set.",
    );
    const NEW_WITHOUT_GROUP: CommandError = CommandError::fixed(
        "ERR The > ID can be specified only when calling XREADGROUP using the GROUP <group> <consumer> \
         option.",
    );
    let stream = streams.stream(key)?;
    if let Some(args) = group
        && stream.and_then(|stream| stream.group(args.group)).is_none()
    {
        return Err(no_such_group(key, args.group));
    }
    match id {
        b"$" if group.is_some() => Err(LAST_IN_GROUP),
        b"$" => Ok(From::After(stream.map_or(StreamId::MIN, Stream::last_id))),
        b"+" if group.is_none() && streams.level().follows_later_redis => {
            let before_last = |stream: &Stream| {
                stream.last_entry().and_then(|last| last.id.previous()).unwrap_or(stream.last_id())
            };
            Ok(From::After(stream.map_or(StreamId::MIN, before_last)))
        }
        b">" if group.is_none() => Err(NEW_WITHOUT_GROUP),
        b">" => Ok(From::New),
        _ => match exact_id(id)? {
            StreamId::MAX if group.is_some() => Ok(From::New),
            id => Ok(From::After(id)),
        },
    }
}

fn unbalanced(in_group: bool) -> CommandError {
    let (command, symbol) = if in_group { ("xreadgroup", '>') } else { ("xread", '$') };
    CommandError::new(format!(
        "ERR Unbalanced '{command}' list of streams: for each stream key an ID or '{symbol}' must be \
         specified."
    ))
}

fn no_such_group(key: &[u8], group: &[u8]) -> CommandError {
    let (key, group) = (error_name(key), error_name(group));
    CommandError::new(format!(
        "NOGROUP No such key '{key}' or consumer group '{group}' in XREADGROUP with GROUP option"
    ))
}

/// `XREAD [COUNT count] [BLOCK milliseconds] STREAMS key [key ...] id [id ...]`, without blocking.
pub(crate) fn xread(ctx: &ReadCtx<'_>, reply: &mut Reply<'_>) -> Outcome {
    let args = ReadArgs::parse(ctx.args, false, ctx.time_ms(), ctx)?;
    read(ctx, &args, reply);
    Ok(())
}

/// Replies to an `XREAD` with the available entries, or null.
pub(crate) fn read(streams: &impl Streams, args: &ReadArgs<'_>, reply: &mut Reply<'_>) {
    if !args.is_ready(streams) {
        reply.null_array();
        return;
    }
    let open = reply.open();
    let (mut served, mut budget) = (0, args.budget);
    for (key, &from) in args.keys.iter().zip(&args.from) {
        if let (From::After(id), Ok(Some(stream))) = (from, streams.stream(key))
            && args.has_entries(stream, from, streams.now_ms())
            && !budget.is_used_up()
        {
            served += 1;
            reply.name(key);
            let entries = stream.entries(id_after(id), StreamId::MAX).take(args.count);
            reply_entries(reply, entries.take_while(|entry| budget.take(Some(entry))), usize::MAX);
        }
    }
    reply.close_named(open, served);
}

/// The first id after `id`. It exists whenever there are entries to read.
fn id_after(id: StreamId) -> StreamId {
    id.next().unwrap_or(StreamId::MAX)
}

/// The first read with CLAIM indexes the pending entries on each node. Each such read pays a share of that.
const INDEX_STEPS_MAX: u64 = 2048;

/// Replies to an `XREADGROUP` with the available entries, or null. Creates the consumer in either case.
pub(crate) fn read_in_group(ctx: &mut WriteCtx<'_>, args: &ReadArgs<'_>, reply: &mut Reply<'_>) -> Outcome {
    let Some(group) = args.group else { return Err(CommandError::SYNTAX) };
    if ctx.keyspace.memory_short {
        // Not `get_stream`, which would count each hit twice.
        let records = args.keys.iter().filter_map(|key| ctx.keyspace.record(ctx.db(), key));
        for found in records.filter_map(|record| record.value.as_stream().ok()?.group(group.group)) {
            ctx.keyspace.check_room_for_consumer(found, group.consumer)?;
        }
    }
    let (now_ms, mut shares) = (ctx.time_ms(), Vec::new());
    let most = super::claim::deliveries_max(ctx.keyspace.level());
    let (mut looked_up, mut index_steps, mut delivered) = (0, 0, 0);
    let open = reply.open();
    let (mut served, mut budget) = (0, args.budget);
    for (n, (key, &from)) in args.keys.iter().zip(&args.from).enumerate() {
        let Some(stream) = ctx.get_stream(key)?.filter(|_| !budget.is_used_up()) else { continue };
        if budget != Budget::default() && ctx.keyspace.access_set.is_some() {
            shares.push((n, budget));
        }
        let claimed_from = group.claim_ms.and_then(|_| stream.group(group.group));
        index_steps += claimed_from.map_or(0, |found| found.pending_len() as u64).min(INDEX_STEPS_MAX);
        let mut delivery = Delivery::default();
        if args.has_entries(stream, from, now_ms) {
            served += 1;
            reply.name(key);
            delivery = match from {
                From::New => deliver_new(stream, group, args.count, &mut budget, now_ms, reply),
                From::After(id) => deliver_history(stream, group, id, args.count, &mut budget, reply),
            };
        }
        looked_up += delivery.again.len() + delivery.claimed.len();
        delivered += delivery.new.len() as u64;
        reply.set_scanned(
            looked_up as u64 * super::claim::ENTRY_LOOKUP_STEPS + index_steps + delivered * LOOKUP_STEPS,
        );

        // Each stream gets its own copy of the name of the consumer.
        let pending = if group.no_ack { 0 } else { delivery.new.len() as u64 };
        ctx.keyspace.charge_bytes(pending * STREAM_PART_BYTES + group.consumer.len() as u64, 0);
        if ctx.modify_groups(key).is_some_and(|stream| delivery.record(stream, group, now_ms, most)) {
            notify_new_consumer(ctx, key);
        }
    }
    shares.into_iter().for_each(|(n, budget)| record_stream_step(ctx, args, n, budget));
    match served {
        0 => reply.null_array(),
        _ => reply.close_named(open, served),
    }
    Ok(())
}

/// Records the step for stream `n` of a cross-shard read. Its shard does not know what the others delivered,
/// so the step carries the remaining budget.
fn record_stream_step(ctx: &mut WriteCtx<'_>, args: &ReadArgs<'_>, n: usize, budget: Budget) {
    let (front, ids) = ctx.args.split_at(ctx.args.len() - args.keys.len());
    let options = &front[..front.len() - args.keys.len() - 1];
    let count = budget.entries.map_or(args.count, |left| left.min(args.count));
    let [count, bytes] =
        [count, budget.bytes.unwrap_or(usize::MAX)].map(|n| i64::try_from(n).unwrap_or(i64::MAX).to_string());
    let own = [b"COUNT", count.as_bytes(), b"MAXSIZE", bytes.as_bytes(), b"STREAMS", args.keys[n], ids[n]];
    ctx.record_part(args.keys[n], &[options, &own].concat());
}

/// The entries delivered to a consumer.
#[derive(Default)]
struct Delivery {
    /// Claimed from other consumers.
    claimed: Vec<StreamId>,
    new: Vec<StreamId>,
    /// The group's `entries-read` after the delivery.
    entries_read: Option<i64>,
    again: Vec<StreamId>,
}

impl Delivery {
    /// Records the delivery in the group. Returns whether the consumer is new.
    fn record(&self, stream: &mut Stream, args: GroupArgs<'_>, now_ms: u64, deliveries_max: u64) -> bool {
        let is_new = stream.modify_group(args.group, |group| {
            let is_new = group.touch_consumer(args.consumer, now_ms);
            group.deliver_again(&self.again, now_ms, deliveries_max);
            if args.claim_ms.is_some() {
                group.index_by_delivery_time();
            }
            for id in &self.claimed {
                group.claim(args.consumer, *id, |pending| {
                    (pending.delivered_ms, pending.deliveries) =
                        (now_ms, pending.deliveries.saturating_add(1).min(deliveries_max));
                });
            }
            if !self.claimed.is_empty() {
                group.mark_active(args.consumer, now_ms);
            }
            if let Some(&last) = self.new.last() {
                group.set_last_id(last, self.entries_read);
                if !args.no_ack {
                    group.deliver(args.consumer, &self.new, now_ms);
                }
            }
            is_new
        });
        is_new.unwrap_or(false)
    }
}

/// Writes the idle pending entries, if CLAIM is given, and then the entries not yet delivered to the group.
fn deliver_new(
    stream: &Stream,
    args: GroupArgs<'_>,
    count: usize,
    budget: &mut Budget,
    now_ms: u64,
    reply: &mut Reply<'_>,
) -> Delivery {
    let mut delivery = Delivery::default();
    let Some(group) = stream.group(args.group) else { return delivery };
    delivery.entries_read = group.entries_read();
    let open = reply.open();
    let claims = args.claim_ms.is_some();
    if let Some(idle_ms) = args.claim_ms {
        for (delivered_ms, id) in stream.idle_entries(group, idle_ms, now_ms).take(count) {
            let (Some(entry), Some(pending)) = (stream.entry(id), group.pending(id)) else { continue };
            if !budget.take(Some(&entry)) {
                break;
            }
            // An entry that XNACK returned has no delivery time, and reports an idle time of 0.
            let idle_ms = if delivered_ms == 0 { 0 } else { now_ms - delivered_ms };
            reply_delivered(reply, &entry, idle_ms, pending.deliveries);
            delivery.claimed.push(id);
        }
    }
    let left = count - delivery.claimed.len();
    for entry in stream
        .entries(id_after(group.last_id()), StreamId::MAX)
        .take(left)
        .take_while(|entry| budget.take(Some(entry)))
    {
        match claims {
            true => reply_delivered(reply, &entry, 0, 0),
            false => reply_entry(reply, &entry),
        }
        delivery.entries_read = stream.count_read(delivery.entries_read, entry.id);
        delivery.new.push(entry.id);
    }
    reply.close_array(open, delivery.claimed.len() + delivery.new.len());
    delivery
}

/// Writes an entry with its idle time and delivery count.
fn reply_delivered(reply: &mut Reply<'_>, entry: &Entry<'_>, idle_ms: u64, deliveries: u64) {
    reply.array(4);
    reply_id(reply, entry.id);
    reply_pairs(reply, entry);
    reply.int(idle_ms as i64);
    reply.int(deliveries as i64);
}

/// Writes the consumer's pending entries.
fn deliver_history(
    stream: &Stream,
    args: GroupArgs<'_>,
    from: StreamId,
    count: usize,
    budget: &mut Budget,
    reply: &mut Reply<'_>,
) -> Delivery {
    let mut delivery = Delivery::default();
    let consumer = stream.group(args.group).and_then(|group| group.consumer(args.consumer));
    let open = reply.open();
    let mut found = 0;
    for &id in consumer.iter().flat_map(|consumer| consumer.pending_from(id_after(from))).take(count) {
        let entry = stream.entry(id);
        if !budget.take(entry.as_ref()) {
            break;
        }
        found += 1;
        match entry {
            Some(entry) => {
                reply_entry(reply, &entry);
                delivery.again.push(id);
            }
            None => {
                reply.array(2);
                reply_id(reply, id);
                reply.null_array();
            }
        }
    }
    reply.close_array(open, found);
    delivery
}

/// The line of an XREAD or XREADGROUP with only the stream at position `at`.
pub(crate) fn line_for_one_stream(args: &[&[u8]], at: usize) -> Option<Vec<Vec<u8>>> {
    let first = streams_position(args)?;
    let id = args.get(at + (args.len() - first) / 2)?;
    Some(args[..first].iter().chain([&args[at], id]).map(|word| word.to_vec()).collect())
}

/// A stream with only what the XREAD or XREADGROUP of `ctx` sees of `stream`, which is its only key.
pub(crate) fn stream_excerpt(ctx: &ReadCtx<'_>, stream: &Stream) -> Option<Stream> {
    let in_group = crate::command::named(ctx.args)?.is_write();
    let Ok(args) = ReadArgs::parse(ctx.args, in_group, ctx.time_ms(), ctx) else {
        // An empty stream gives the same error, unless the group exists and another argument is wrong.
        let options = Options::parse(ctx.args, in_group, ctx.time_ms(), ctx.level());
        let group = options.ok().and_then(|options| stream.group(options.group?.0));
        return group.is_none().then(Stream::new);
    };
    let (mut ids, mut budget, mut excerpt) = (BTreeSet::new(), args.budget, Stream::new());
    let mut group = None;
    match (args.group, args.from[0]) {
        (None, From::After(id)) => {
            let entries = stream.entries(id_after(id), StreamId::MAX).take(args.count);
            ids.extend(entries.take_while(|entry| budget.take(Some(entry))).map(|entry| entry.id));
        }
        (None, From::New) => return None,
        (Some(reader), from) => {
            let (whole, reply) = (stream.group(reader.group)?, &mut Reply::discard());
            let pending: Vec<StreamId> = match from {
                From::New => {
                    let delivery = deliver_new(stream, reader, args.count, &mut budget, ctx.time_ms(), reply);
                    ids.extend(delivery.new);
                    delivery.claimed
                }
                From::After(id) => {
                    let own = whole
                        .consumer(reader.consumer)
                        .into_iter()
                        .flat_map(|own| own.pending_from(id_after(id)));
                    own.take(args.count)
                        .copied()
                        .take_while(|id| budget.take(stream.entry(*id).as_ref()))
                        .collect()
                }
            };
            ids.extend(&pending);
            group = Some(whole.excerpt(reader.consumer, &pending.into_iter().collect())?);
        }
    }

    for entry in ids.into_iter().filter_map(|id| stream.entry(id)) {
        let texts: Vec<_> = entry.pairs().flat_map(|(field, value)| [field, value]).collect();
        excerpt.append(entry.id, &texts.iter().map(|text| &**text).collect::<Vec<_>>(), &ctx.rules());
    }
    excerpt.set_id(stream.last_id(), None, None);
    group.into_iter().for_each(|group| _ = excerpt.create_group(group));
    Some(excerpt)
}
