//! Runs an effect on a value. In the region that wrote it, the result equals that of the command.

use quorate_data::encodings::EncodingRules;
use quorate_data::number::{I64_TEXT_BYTES_MAX, increment_by_float, parse_f64, parse_i64};
use quorate_data::types::hash::Hash;
use quorate_data::types::hyperloglog::{self, RegisterUpdate};
use quorate_data::types::json::Document;
use quorate_data::types::list::List;
use quorate_data::types::set::Set;
use quorate_data::types::sorted_set::SortedSet;
use quorate_data::types::stream::{IdempotencyRecord, Stream};
use quorate_data::types::string::{STRING_BYTES_MAX, Str};
use quorate_data::value::Value;
use quorate_inject::{Bug, is_injected};

use super::effect::{Effect, Op, number, stream_id};
use super::{documents, filters, lists};
use crate::state::keyspace::{Keyspace, is_past};
use crate::state::snapshots::contents::take_whole;
use crate::state::storage::table::Record;

/// A value with its expiry time, or 0.
#[derive(Clone, Debug)]
pub(crate) struct Stored {
    pub(crate) value: Value,
    pub(crate) expiry_ms: u64,
}

impl From<&Record> for Stored {
    fn from(record: &Record) -> Self {
        Self { value: record.value.clone(), expiry_ms: record.expire_at_ms() }
    }
}

/// Removes the key or the members that have expired by `time_ms`. Returns whether there were any.
pub(crate) fn expire(key: &mut Option<Stored>, time_ms: u64, rules: &EncodingRules) -> bool {
    let Some(Stored { value, expiry_ms }) = key else { return false };
    let has_members_due = value.expirations().is_some_and(|members| members.count_until(time_ms) > 0);
    if has_members_due {
        value.expire_members(rules, time_ms);
    }
    let is_gone = is_past(*expiry_ms, time_ms) || value.is_empty();
    if is_gone {
        *key = None;
    }
    is_gone || has_members_due
}

/// Whether an operation works on the type of a value.
pub(crate) fn fits(op: Op, value: &Value) -> bool {
    use Op::*;
    match op {
        Invalid => false,
        Del | Evict | Put | Ttl => true,
        IncrBy | IncrByFloat | Append | SetRange | SetBits | PfAdd => matches!(value, Value::String(_)),
        HSet | HIncrBy | HIncrByFloat | HDel => matches!(value, Value::Hash(_)),
        SAdd | SRem => matches!(value, Value::Set(_)),
        ZAdd | ZMax | ZMin | ZIncrBy | ZRem => matches!(value, Value::SortedSet(_)),
        MemberTtl => value.member_count() > 0,
        LPush | RPush | LPop | RPop | LTrim | RTrim | LInsert | LSet | PopFront | PopBack | TrimFront
        | TrimBack | Cap | LRem | LReplace => matches!(value, Value::List(_)),
        XAdd | XDel | XTrim | XSetId | XProducer | XGroups => matches!(value, Value::Stream(_)),
        Queue => matches!(value, Value::Queue(_)),
        JsonSet | JsonDel | JsonObject | JsonIncrBy | JsonAppendText | JsonAppend => {
            matches!(value, Value::Json(_))
        }
        BloomReserve | BloomAdd => matches!(value, Value::Bloom(_)),
        Command => value.module().is_some(),
    }
}

/// Whether an operation adds no data. It has nothing to do if its key is missing.
pub(crate) fn only_removes(op: Op) -> bool {
    use Op::*;
    op.is_deletion() || takes_elements(op) || matches!(op, Evict | LTrim | RTrim | Cap | XDel | XTrim)
}

/// Whether an operation removes particular elements of a list or a stream.
pub(super) fn removes_elements(op: Op) -> bool {
    takes_elements(op) || matches!(op, Op::XDel | Op::XTrim)
}

/// Whether an operation fails if a concurrent write has removed its elements.
fn takes_elements(op: Op) -> bool {
    use Op::*;
    matches!(op, LPop | RPop | PopFront | PopBack | TrimFront | TrimBack | LRem)
}

/// The value from which an operation starts if its key is missing.
fn initial(op: Op, args: &[&[u8]], rules: &EncodingRules) -> Option<Value> {
    use Op::*;
    let first = args.first().copied().unwrap_or_default();
    Some(match op {
        IncrBy | IncrByFloat => Str::from_i64(0).into(),
        Append | SetRange | SetBits => Str::text(b"").into(),
        PfAdd => {
            let mut bytes = hyperloglog::new();
            hyperloglog::invalidate_cache(&mut bytes);
            Str::raw(bytes).into()
        }
        HSet | HIncrBy | HIncrByFloat => Hash::new().into(),
        SAdd => Set::for_members(rules, first, 1).into(),
        ZAdd | ZMax | ZMin | ZIncrBy => SortedSet::for_members(rules, 1, first.len()).into(),
        LPush | RPush => List::new().into(),
        XAdd | XSetId => Stream::new().into(),
        JsonSet | JsonObject if first.is_empty() => Value::Json(Document::empty_object()),
        BloomReserve | BloomAdd => Value::Bloom(Box::new(filters::create(args)?)),
        _ => return None,
    })
}

/// Runs an effect at its time. Returns false if it fails in this place: a wrong type, an overflow, or an
/// element that is already popped.
pub(crate) fn run(key: &mut Option<Stored>, effect: &Effect, rules: &EncodingRules) -> bool {
    expire(key, effect.time_ms, rules);
    let (op, (expiry_ms, args), existed) = (effect.op(), effect.parse(), key.is_some());
    let stored = match (op, &mut *key) {
        (Op::Del | Op::Evict, key) => return key.take().is_some() || !effect.is_conditional(),
        (Op::Put, key) => {
            let value = args.first().and_then(|bytes| take_whole(bytes, rules));
            return value.map(|value| *key = Some(Stored { value, expiry_ms })).is_some();
        }
        (Op::Ttl, Some(stored)) => {
            stored.expiry_ms = expiry_ms;
            return true;
        }
        (Op::Command, key) => {
            let (mut value, old_ms) = key.take().map(|stored| (stored.value, stored.expiry_ms)).unzip();
            let is_done = Keyspace::write_isolated(&mut value, args.get(1..).unwrap_or_default());
            *key = value.map(|value| Stored { value, expiry_ms: old_ms.unwrap_or(expiry_ms) });
            return is_done;
        }
        (_, stored)
            if op.is_deletion() && effect.is_conditional() && !has_member(stored.as_ref(), &args, rules) =>
        {
            return false;
        }
        (_, Some(stored)) => stored,
        (_, None) if takes_elements(op) => return false,
        (_, None) => {
            let Some(value) = initial(op, &args, rules) else {
                return only_removes(op) || matches!(op, Op::Ttl | Op::MemberTtl);
            };
            // The key may have been deleted by a write that this one had not seen (R167).
            let expiry_ms = if is_injected(Bug::EffectCreatesKeyWithoutTtl) { 0 } else { expiry_ms };
            key.insert(Stored { value, expiry_ms })
        }
    };
    let done = match &mut stored.value {
        value if !fits(op, value) => None,
        Value::String(string) => on_string(op, &args, string, rules),
        Value::List(list) => lists::run(op, &args, list, rules),
        Value::Stream(stream) => on_stream(op, &args, stream, effect.time_ms, rules),
        Value::Queue(queue) => args.first().and_then(|delta| queue.apply_delta(delta).ok()),
        Value::Json(document) => documents::run(op, &args, document),
        Value::Bloom(filter) => filters::run(op, &args, filter),
        value => on_member(op, &args, value, rules),
    };
    if stored.value.is_empty() || done.is_none() && !existed {
        *key = None;
    }
    done.is_some()
}

/// Whether a value has the member or the path that an effect names.
pub(crate) fn has_member(stored: Option<&Stored>, args: &[&[u8]], rules: &EncodingRules) -> bool {
    stored.zip(args.first()).is_some_and(|(stored, member)| match &stored.value {
        Value::Json(document) => document.get(&documents::names_of(member)).is_some(),
        value => value.has_member(rules, member),
    })
}

fn on_string(op: Op, args: &[&[u8]], string: &mut Str, rules: &EncodingRules) -> Option<()> {
    let fits = |len: u64| (len <= STRING_BYTES_MAX as u64).then_some(());
    match (op, args) {
        (Op::IncrBy, [by]) => *string = Str::from_i64(string.as_i64()?.checked_add(parse_i64(by)?)?),
        (Op::IncrByFloat, [by]) => {
            *string = Str::text(
                increment_by_float(string.bytes(&mut [0; I64_TEXT_BYTES_MAX]), by).ok()?.as_bytes(),
            );
        }
        (Op::Append, [suffix]) => {
            fits((string.len() + suffix.len()) as u64).map(|()| string.append(suffix))?
        }
        (Op::SetRange, [_, part]) => {
            fits(number(args, 0).checked_add(part.len() as u64)?)?;
            string.set_range(number(args, 0) as usize, part);
        }
        (Op::SetBits, [_, _, _]) => {
            let (offset, bits, value) = (number(args, 0), number(args, 1).min(64), number(args, 2));
            fits(offset / 8)?;
            let bytes = string.bytes_mut((offset + bits).div_ceil(8) as usize);
            for (at, shift) in (offset..offset + bits).zip((0..bits).rev()) {
                let (byte, mask) = (&mut bytes[(at / 8) as usize], 0x80 >> (at % 8));
                *byte = if value >> shift & 1 == 1 { *byte | mask } else { *byte & !mask };
            }
        }
        (Op::PfAdd, elements) => {
            let mut updates = elements.iter().map(|element| RegisterUpdate::of(element));
            let bytes = string.as_slice().filter(|bytes| hyperloglog::is_hyperloglog(bytes))?;
            if hyperloglog::is_dense(bytes) {
                let bytes = string.bytes_mut(0);
                if updates.filter(|update| hyperloglog::raise_dense(bytes, *update)).count() > 0 {
                    hyperloglog::invalidate_cache(bytes);
                }
                return Some(());
            }
            let mut bytes = bytes.to_vec();
            let raise = |any, update| {
                Some(hyperloglog::raise(&mut bytes, update, rules.hll_sparse_bytes_max).ok()? || any)
            };
            if updates.try_fold(false, raise)? {
                hyperloglog::invalidate_cache(&mut bytes);
                *string = Str::raw(bytes);
            }
        }
        _ => return None,
    }
    Some(())
}

fn on_member(op: Op, args: &[&[u8]], value: &mut Value, rules: &EncodingRules) -> Option<()> {
    let (member, operand) = (*args.first()?, args.get(1).copied().unwrap_or_default());
    let is_increment = matches!(op, Op::HIncrBy | Op::HIncrByFloat | Op::ZIncrBy);
    let keeps_ttl = (is_increment || matches!(op, Op::ZMax | Op::ZMin)) && value.has_member(rules, member);
    match (op, &mut *value) {
        (Op::HSet, Value::Hash(hash)) => _ = hash.set(rules, member, operand),
        (Op::HIncrBy, Value::Hash(hash)) => {
            let sum = hash.get(rules, member).map_or(Some(0), parse_i64)?.checked_add(parse_i64(operand)?)?;
            hash.set(rules, member, itoa::Buffer::new().format(sum).as_bytes());
        }
        (Op::HIncrByFloat, Value::Hash(hash)) => {
            let sum = increment_by_float(hash.get(rules, member).unwrap_or(b"0"), operand).ok()?;
            hash.set(rules, member, sum.as_bytes());
        }
        (Op::SAdd, Value::Set(set)) => _ = set.add(rules, member),
        (Op::ZAdd | Op::ZIncrBy, Value::SortedSet(set)) => {
            let (old, operand) = (set.score(rules, member).filter(|_| is_increment), parse_f64(operand)?);
            let score = Some(old.map_or(operand, |old| old + operand)).filter(|score| !score.is_nan())?;
            set.update(rules, member, |_| Some(score));
        }
        (Op::ZMax | Op::ZMin, Value::SortedSet(set)) => {
            let score = parse_f64(operand)?;
            if set
                .score(rules, member)
                .is_some_and(|old| if op == Op::ZMax { old >= score } else { old <= score })
            {
                return Some(());
            }
            set.update(rules, member, |_| Some(score));
        }
        (Op::HDel | Op::SRem | Op::ZRem, value) => _ = value.remove_member(rules, member),
        _ => {}
    }
    match number(args, 2) {
        _ if keeps_ttl => {}
        0 => value.persist(rules, member),
        expiry_ms => _ = value.set_expiry(rules, member, expiry_ms),
    }
    Some(())
}

fn on_stream(op: Op, args: &[&[u8]], stream: &mut Stream, time_ms: u64, rules: &EncodingRules) -> Option<()> {
    let ids = || args.iter().map(|id| stream_id(id)).collect::<Option<Vec<_>>>();
    match (op, args) {
        (Op::XAdd, [id, pairs @ ..]) if !pairs.is_empty() && pairs.len().is_multiple_of(2) => {
            stream.append(stream_id(id).filter(|id| *id > stream.last_id())?, pairs, rules);
        }
        (Op::XDel, _) => _ = stream.delete(&ids()?),
        (Op::XTrim, _) => stream.trim_entries_of(&ids()?),
        (Op::XSetId, [last, _, deleted]) => {
            let last =
                stream_id(last).filter(|id| stream.last_entry().is_none_or(|entry| entry.id <= *id))?;
            stream.set_id(last, Some(number(args, 1)), stream_id(deleted));
        }
        (Op::XProducer, [id, producer, idempotency_id]) => {
            let id = stream_id(id).filter(|id| *id == stream.last_id())?;
            // Two regions may have added the same message.
            if stream.find_idempotent_entry(producer, idempotency_id, time_ms).is_none() {
                let (producer, idempotency_id) = ((*producer).into(), (*idempotency_id).into());
                stream.record_idempotency_id(IdempotencyRecord { producer, idempotency_id, id }, time_ms);
            }
        }
        (Op::XGroups, [delta]) => stream.apply_group_delta(delta)?,
        _ => return None,
    }
    Some(())
}
