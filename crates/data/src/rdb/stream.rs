//! RDB serialization of streams and their consumer groups.

use std::{
    collections::{BTreeMap, BTreeSet},
    sync::Arc,
};

use super::{
    Version, kind,
    reader::Reader,
    save::{put_blob, put_length, put_string},
};
use crate::{
    level::Behaviour,
    types::stream::{Config, Consumer, Gaps, Group, IdempotencyRecord, Node, Pending, Stream, StreamId},
};

/// Encodes an unknown entry count or active time.
const UNKNOWN: u64 = u64::MAX;

/// Marks a trailer after a stream whose subscribers may have missed entries. The trailer holds what only
/// `XSUB` needs: the last trimmed ID, and the gaps of each group. Redis and Valkey ignore the bytes between a
/// value and the footer, so they still accept the payload.
const GAPS_MARK: &[u8] = b"gaps";

/// Appends a stream in the format of `version`, which has no settings and no producers.
pub(super) fn put(out: &mut Vec<u8>, stream: &Stream, version: Version) {
    let format = if version >= Version::V11 { kind::STREAM_3 } else { kind::STREAM_2 };
    out.push(format);
    put_entries_and_groups(out, stream, format);
}

/// Appends a stream in the oldest format that loses nothing, and returns the version of that format.
///
/// [`Version::V10`] is the fallback for old servers. There a consumer without a name gets the entries that
/// `XNACK` has released.
pub(super) fn put_lossless(out: &mut Vec<u8>, stream: &Stream, version: Version, now_ms: u64) -> u16 {
    let config = stream.extra().map(|extra| extra.config).unwrap_or_default();
    let has_released = || stream.groups().any(|group| released(group).next().is_some());
    let number = if stream.has_retention() {
        out.push(kind::STREAM_WITH_RETENTION);
        [config.max_len, config.max_age_ms].into_iter().for_each(|setting| put_length(out, setting));
        put_with_producers(out, stream, config);
        super::REDIS_8_12
    } else if stream.has_producers(now_ms) || version >= Version::V11 && has_released() {
        out.push(kind::STREAM_5);
        put_with_producers(out, stream, config);
        super::REDIS_8_8
    } else {
        put(out, stream, version);
        version.number()
    };
    let front = if stream.is_empty() { stream.last_id() } else { stream.first_id() };
    let is_trimmed = stream.trimmed_id() > StreamId::MIN;
    if stream.groups().any(|group| is_trimmed && group.last_id() < front || group.gaps != Gaps::default()) {
        out.extend_from_slice(GAPS_MARK);
        put_gaps(out, stream);
    }
    number
}

fn put_gaps(out: &mut Vec<u8>, stream: &Stream) {
    put_id(out, stream.trimmed_id());
    for Gaps { trimmed_before, after, capture_ended } in stream.groups().map(|group| group.gaps) {
        put_id(out, trimmed_before);
        out.extend([u8::from(capture_ended), u8::from(after.is_some())]);
        after.into_iter().flat_map(<[_; 2]>::from).for_each(|id| put_id(out, id));
    }
}

fn take_gaps(reader: &mut Reader<'_>, stream: &mut Stream) -> Option<()> {
    stream.set_trimmed_id(take_id(reader)?);
    for name in stream.groups().map(|group| group.name().to_vec()).collect::<Vec<_>>() {
        let trimmed_before = take_id(reader)?;
        let [capture_ended @ 0..=1, has_gaps @ 0..=1] = reader.array()? else { return None };
        let after = match has_gaps {
            0 => None,
            _ => Some(take_id(reader).zip(take_id(reader)).filter(|(first, last)| first <= last)?),
        };
        let gaps = Gaps { trimmed_before, after, capture_ended: capture_ended == 1 };
        stream.modify_group(&name, |group| group.gaps = gaps);
    }
    Some(())
}

fn put_with_producers(out: &mut Vec<u8>, stream: &Stream, config: Config) {
    put_entries_and_groups(out, stream, kind::STREAM_5);
    put_length(out, config.idmp_duration_s);
    put_length(out, config.idmp_max_size);
    let all: Vec<&IdempotencyRecord> =
        stream.extra().into_iter().flat_map(|extra| extra.idempotency.by_producer()).collect();
    let producers = all.chunk_by(|a, b| a.producer == b.producer);
    put_length(out, producers.clone().count() as u64);
    for numbers in producers {
        put_string(out, &numbers[0].producer);
        put_length(out, numbers.len() as u64);
        for record in numbers {
            put_string(out, &record.idempotency_id);
            put_id(out, record.id);
        }
    }
    // Redis counts all additions and all duplicates. Quorate does not, and writes the lower bounds.
    put_length(out, all.len() as u64);
    put_length(out, 0);
}

fn put_entries_and_groups(out: &mut Vec<u8>, stream: &Stream, format: u8) {
    put_length(out, stream.node_count() as u64);
    for node in stream.nodes() {
        put_blob(out, &node.first().to_bytes());
        put_blob(out, node.listpack());
    }
    put_length(out, stream.len() as u64);
    for id in [stream.last_id(), stream.first_id(), stream.max_deleted_id()] {
        put_id(out, id);
    }
    put_length(out, stream.entries_added());
    put_length(out, stream.group_count() as u64);
    stream.groups().for_each(|group| put_group(out, group, format));
}

fn put_id(out: &mut Vec<u8>, id: StreamId) {
    put_length(out, id.ms);
    put_length(out, id.seq);
}

/// The pending entries that `XNACK` has released.
fn released(group: &Group) -> impl Iterator<Item = StreamId> {
    group.pending_from(StreamId::MIN).filter(|pending| pending.owner.is_none()).map(|pending| pending.id)
}

fn put_group(out: &mut Vec<u8>, group: &Group, format: u8) {
    put_string(out, group.name());
    put_id(out, group.last_id());
    put_length(out, group.entries_read().map_or(UNKNOWN, |read| read as u64));
    put_length(out, group.pending_len() as u64);
    for pending in group.pending_from(StreamId::MIN) {
        out.extend_from_slice(&pending.id.to_bytes());
        out.extend_from_slice(&pending.delivered_ms.to_le_bytes());
        put_length(out, pending.deliveries);
    }
    // Before Redis 8.8 every pending entry has a consumer: one without a name gets the released entries.
    let released: Vec<StreamId> = released(group).collect();
    let adopted = if format >= kind::STREAM_5 { &[] } else { &released[..] };
    let unnamed = (!adopted.is_empty() && group.consumer(b"").is_none()).then(|| Consumer::new(b"", 0));
    put_length(out, (group.consumers().len() + usize::from(unnamed.is_some())) as u64);
    for consumer in unnamed.iter().chain(group.consumers()) {
        put_string(out, consumer.name());
        out.extend_from_slice(&consumer.seen_ms.to_le_bytes());
        if format >= kind::STREAM_3 {
            out.extend_from_slice(&consumer.active_ms.unwrap_or(UNKNOWN).to_le_bytes());
        }
        let more = if consumer.name().is_empty() { adopted } else { &[] };
        put_length(out, (consumer.pending_len() + more.len()) as u64);
        consumer.pending_from(StreamId::MIN).chain(more).for_each(|id| out.extend_from_slice(&id.to_bytes()));
    }
    if format >= kind::STREAM_5 {
        put_length(out, released.len() as u64);
        released.iter().for_each(|id| out.extend_from_slice(&id.to_bytes()));
    }
}

/// Reads a stream with `MAXLEN` and `MAXAGE`.
pub(super) fn take_with_retention(reader: &mut Reader<'_>, level: &Behaviour) -> Option<Stream> {
    // The bounds of XCFGSET.
    const AGE_MS_MAX: u64 = 100 * 366 * 24 * 3600 * 1000;
    let max_len = reader.length().filter(|max_len| i64::try_from(*max_len).is_ok())?;
    let age_ms = reader.length().filter(|ms| *ms <= AGE_MS_MAX)?;
    let mut stream = take(reader, kind::STREAM_5, level)?;
    let config = &mut stream.extra_mut().config;
    (config.max_len, config.max_age_ms) = (max_len, age_ms);
    Some(stream)
}

/// Reads a stream in any format version.
pub(super) fn take(reader: &mut Reader<'_>, version: u8, level: &Behaviour) -> Option<Stream> {
    let mut nodes = Vec::new();
    for _ in 0..reader.count()? {
        let first = StreamId::from_bytes(reader.string()?.as_ref().try_into().ok()?);
        let node = Node::from_listpack(first, reader.container()?.into_owned())?;
        nodes.push(node);
    }
    let len = reader.length()?;
    let last_id = take_id(reader)?;
    let (mut max_deleted_id, mut entries_added) = (StreamId::MIN, len);
    if version != kind::STREAM {
        // Skip the first ID, which is recomputed from the entries.
        take_id(reader)?;
        max_deleted_id = take_id(reader)?;
        entries_added = reader.length()?;
    }
    let mut stream = Stream::new();
    stream.set_id(last_id, Some(entries_added), Some(max_deleted_id));
    let stream = stream.with_parts(nodes, Vec::new()).filter(|stream| stream.len() as u64 == len)?;
    let mut stream = take_groups(reader, version, stream)?;
    if version >= kind::STREAM_4 {
        take_producers(reader, &mut stream, level)?;
    }
    if level.dumps_every_type && reader.skip(GAPS_MARK) {
        take_gaps(reader, &mut stream)?;
    }
    Some(stream)
}

/// Reads the IDMP settings (duration and maximum count) and the recorded idempotency IDs.
fn take_producers(reader: &mut Reader<'_>, stream: &mut Stream, level: &Behaviour) -> Option<()> {
    // The bounds of XCFGSET.
    let idmp_duration_s = reader.length().filter(|seconds| (1..=86_400).contains(seconds))?;
    let numbers = reader.length().filter(|numbers| (1..=10_000).contains(numbers))?;
    let config = Config { idmp_duration_s, idmp_max_size: numbers, ..Config::default() };
    if config != Config::default() {
        stream.extra_mut().config = config;
    }
    let mut all = Vec::new();
    for _ in 0..reader.count()? {
        let producer = reader.string()?;
        for _ in 0..reader.count()? {
            reader.charge_copy(producer.len())?;
            all.push(IdempotencyRecord {
                producer: (*producer).into(),
                idempotency_id: reader.string()?.into(),
                id: take_id(reader)?,
            });
        }
    }
    // Skip the lifetime counts of additions and duplicates, which Quorate does not track.
    reader.length().and(reader.length())?;
    all.sort_by_key(|record| record.id);
    if !level.dumps_every_type {
        // Cluster version 6 does not expect the IDs that XSETID can leave behind.
        all.retain(|record| record.id <= stream.last_id());
        all.is_sorted_by(|a, b| a.id < b.id).then_some(())?;
    }
    all.into_iter().all(|record| stream.extra_mut().idempotency.restore(record)).then_some(())
}

fn take_id(reader: &mut Reader<'_>) -> Option<StreamId> {
    Some(StreamId::new(reader.length()?, reader.length()?))
}

fn take_raw_id(reader: &mut Reader<'_>) -> Option<StreamId> {
    reader.array().map(StreamId::from_bytes)
}

fn take_groups(reader: &mut Reader<'_>, version: u8, mut stream: Stream) -> Option<Stream> {
    for _ in 0..reader.count()? {
        let group = take_group(reader, version, &stream)?;
        if !stream.create_group(group) {
            return None;
        }
    }
    Some(stream)
}

/// The delivery time and count of a pending entry. The owner is filled in when the consumers are read.
struct Delivery {
    at_ms: u64,
    times: u64,
    owner: Option<Arc<[u8]>>,
}

fn take_group(reader: &mut Reader<'_>, version: u8, stream: &Stream) -> Option<Group> {
    let name = reader.string()?;
    let last_id = take_id(reader)?;
    let entries_read = match version {
        kind::STREAM => stream.entries_up_to(last_id),
        _ => Some(reader.length()?).filter(|&read| read != UNKNOWN).map(|read| read as i64),
    };
    let mut deliveries = BTreeMap::new();
    for _ in 0..reader.count()? {
        let id = take_raw_id(reader)?;
        let delivery = Delivery { at_ms: reader.u64()?, times: reader.length()?, owner: None };
        if deliveries.insert(id, delivery).is_some() {
            return None;
        }
    }
    let mut consumers: Vec<Consumer> = Vec::new();
    for _ in 0..reader.count()? {
        consumers.push(take_consumer(reader, version, &mut deliveries)?);
    }
    consumers.sort_by(|a, b| a.name().cmp(b.name()));
    let count = if version >= kind::STREAM_5 { reader.count()? } else { 0 };
    let released: BTreeSet<_> = (0..count).map(|_| take_raw_id(reader)).collect::<Option<_>>()?;
    let mut pending = Vec::with_capacity(deliveries.len());
    for (id, delivery) in deliveries {
        let place = match (&delivery.owner, released.contains(&id)) {
            (Some(owner), false) => consumers.binary_search_by(|consumer| consumer.name().cmp(owner)).ok()?,
            (None, true) => 0,
            _ => return None,
        };
        pending.push((
            Pending { id, owner: delivery.owner, delivered_ms: delivery.at_ms, deliveries: delivery.times },
            place,
        ));
    }
    Group::from_parts(&name, last_id, entries_read, consumers, pending)
}

/// Reads a consumer and records it as the owner of its pending entries.
fn take_consumer(
    reader: &mut Reader<'_>,
    version: u8,
    deliveries: &mut BTreeMap<StreamId, Delivery>,
) -> Option<Consumer> {
    let name = reader.string()?;
    let seen_ms = reader.u64()?;
    let mut consumer = Consumer::new(&name, seen_ms);
    consumer.active_ms = match version {
        kind::STREAM_3.. => Some(reader.u64()?).filter(|&ms| ms != UNKNOWN),
        _ => Some(seen_ms),
    };
    for _ in 0..reader.count()? {
        let delivery = deliveries.get_mut(&take_raw_id(reader)?)?;
        if delivery.owner.replace(consumer.shared_name()).is_some() {
            return None;
        }
    }
    Some(consumer)
}
