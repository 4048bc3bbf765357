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
use quorate_inject::inject;

use super::effect::{Effect, Op, stream_id};
use super::operands::{Member, Operands};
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
fn initial(op: Op, operands: Operands<'_, '_>, rules: &EncodingRules) -> Option<Value> {
    use Op::*;
    let name = operands.name().unwrap_or_default();
    Some(match op {
        IncrBy | IncrByFloat => Str::from_i64(0).into(),
        Append | SetRange | SetBits => Str::text(b"").into(),
        PfAdd => {
            let mut bytes = hyperloglog::new();
            hyperloglog::invalidate_cache(&mut bytes);
            Str::raw(bytes).into()
        }
        HSet | HIncrBy | HIncrByFloat => Hash::new().into(),
        SAdd => Set::for_members(rules, name, 1).into(),
        ZAdd | ZMax | ZMin | ZIncrBy => SortedSet::for_members(rules, 1, name.len()).into(),
        LPush | RPush => List::new().into(),
        XAdd | XSetId => Stream::new().into(),
        JsonSet | JsonObject if name.is_empty() => Value::Json(Document::empty_object()),
        BloomReserve | BloomAdd => Value::Bloom(Box::new(filters::create(operands)?)),
        _ => return None,
    })
}

/// Runs an effect at its time. Returns false if it fails in this place: a wrong type, an overflow, or an
/// element that is already popped.
pub(crate) fn run(key: &mut Option<Stored>, effect: &Effect, rules: &EncodingRules) -> bool {
    expire(key, effect.time_ms, rules);

    let op = effect.op();
    let (expiry_ms, args) = effect.parse();
    let operands = Operands::decode(op, &args);

    // The effects on the key as a whole.
    match operands {
        // A conditional deletion has taken something, and two regions cannot both take it (R207).
        Operands::Delete => return key.take().is_some() || !effect.is_conditional(),
        Operands::Put { value } => {
            let Some(value) = take_whole(value, rules) else { return false };
            *key = Some(Stored { value, expiry_ms });
            return true;
        }
        Operands::Malformed { .. } if op == Op::Put => return false,
        Operands::Ttl => {
            if let Some(stored) = key {
                stored.expiry_ms = expiry_ms;
            }
            return true;
        }
        Operands::Command { line } => return run_command(key, line, expiry_ms),
        _ => {}
    }

    let takes_member = op.is_deletion() && effect.is_conditional();
    if takes_member && !operands.name().is_some_and(|name| has_member(key.as_ref(), name, rules)) {
        return false;
    }

    let existed = key.is_some();
    let stored = match &mut *key {
        Some(stored) => stored,
        None if takes_elements(op) => return false,
        None => {
            let Some(value) = initial(op, operands, rules) else {
                return only_removes(op) || op == Op::MemberTtl;
            };
            // The key may have been deleted by a write that this one had not seen (R167).
            let created = key.insert(Stored { value, expiry_ms });
            inject!(EffectCreatesKeyWithoutTtl => created.expiry_ms = 0);
            created
        }
    };
    let is_done = on_value(op, operands, &mut stored.value, effect.time_ms, rules).is_some();

    // An effect that fails must not leave its initial value behind.
    if stored.value.is_empty() || (!is_done && !existed) {
        *key = None;
    }
    is_done
}

/// Runs the handler of a command on the value alone. `expiry_ms` is for a key that it creates.
fn run_command(key: &mut Option<Stored>, line: &[&[u8]], expiry_ms: u64) -> bool {
    let expiry_ms = key.as_ref().map_or(expiry_ms, |stored| stored.expiry_ms);
    let mut value = key.take().map(|stored| stored.value);
    let is_done = Keyspace::write_isolated(&mut value, line);
    *key = value.map(|value| Stored { value, expiry_ms });
    is_done
}

/// Whether a value has a member or, if it is a JSON document, a path.
pub(crate) fn has_member(stored: Option<&Stored>, name: &[u8], rules: &EncodingRules) -> bool {
    stored.is_some_and(|stored| match &stored.value {
        Value::Json(document) => document.get(&documents::names_of(name)).is_some(),
        value => value.has_member(rules, name),
    })
}

/// Changes a value in place. This and the functions for each type return `None` if the effect fails.
fn on_value(
    op: Op,
    operands: Operands<'_, '_>,
    value: &mut Value,
    time_ms: u64,
    rules: &EncodingRules,
) -> Option<()> {
    if !fits(op, value) {
        return None;
    }

    match (value, operands) {
        (Value::String(string), _) => on_string(operands, string, rules),
        (Value::List(list), _) => lists::run(op, operands, list, rules),
        (Value::Stream(stream), _) => on_stream(operands, stream, time_ms, rules),
        (Value::Queue(queue), Operands::Queue { delta }) => queue.apply_delta(delta).ok(),
        (Value::Json(document), _) => documents::run(op, operands, document),
        (Value::Bloom(filter), _) => filters::run(op, operands, filter),
        (value, Operands::Member(member)) => on_member(op, member, value, rules),
        _ => None,
    }
}

/// Fails if a string of this length is too long.
fn check_len(len: u64) -> Option<()> {
    (len <= STRING_BYTES_MAX as u64).then_some(())
}

fn on_string(operands: Operands<'_, '_>, string: &mut Str, rules: &EncodingRules) -> Option<()> {
    match operands {
        Operands::IncrBy { by } => *string = Str::from_i64(string.as_i64()?.checked_add(parse_i64(by)?)?),
        Operands::IncrByFloat { by } => {
            let sum = increment_by_float(string.bytes(&mut [0; I64_TEXT_BYTES_MAX]), by).ok()?;
            *string = Str::text(sum.as_bytes());
        }
        Operands::Append { suffix } => {
            check_len((string.len() + suffix.len()) as u64)?;
            string.append(suffix);
        }
        Operands::SetRange { offset, part } => {
            let offset = offset.unsigned();
            check_len(offset.checked_add(part.len() as u64)?)?;
            string.set_range(offset as usize, part);
        }
        Operands::SetBits { offset, bits, value: Some(value) } => {
            set_bits(string, offset.unsigned(), bits.unsigned().min(64), value.unsigned())?;
        }
        Operands::PfAdd { elements } => add_to_hyperloglog(string, elements, rules)?,
        _ => return None,
    }
    Some(())
}

/// Writes the lowest `bits` of a value at a bit offset, highest first.
fn set_bits(string: &mut Str, offset: u64, bits: u64, value: u64) -> Option<()> {
    check_len(offset / 8)?;

    let bytes = string.bytes_mut((offset + bits).div_ceil(8) as usize);
    for (at, shift) in (offset..offset + bits).zip((0..bits).rev()) {
        let byte = &mut bytes[(at / 8) as usize];
        let mask = 0x80 >> (at % 8);
        *byte = if (value >> shift) & 1 == 1 { *byte | mask } else { *byte & !mask };
    }
    Some(())
}

fn add_to_hyperloglog(string: &mut Str, elements: &[&[u8]], rules: &EncodingRules) -> Option<()> {
    let updates = elements.iter().map(|element| RegisterUpdate::of(element));
    let bytes = string.as_slice().filter(|bytes| hyperloglog::is_hyperloglog(bytes))?;
    let mut has_changed = false;

    if hyperloglog::is_dense(bytes) {
        let bytes = string.bytes_mut(0);
        for update in updates {
            has_changed |= hyperloglog::raise_dense(bytes, update);
        }
        if has_changed {
            hyperloglog::invalidate_cache(bytes);
        }
        return Some(());
    }

    // An update of a sparse one can fail. The copy keeps the value unchanged in that case.
    let mut bytes = bytes.to_vec();
    for update in updates {
        has_changed |= hyperloglog::raise(&mut bytes, update, rules.hll_sparse_bytes_max).ok()?;
    }
    if has_changed {
        hyperloglog::invalidate_cache(&mut bytes);
        *string = Str::raw(bytes);
    }
    Some(())
}

fn on_member(op: Op, member: Member<'_>, value: &mut Value, rules: &EncodingRules) -> Option<()> {
    let Member { name, operand, expiry_ms, .. } = member;
    let is_increment = matches!(op, Op::HIncrBy | Op::HIncrByFloat | Op::ZIncrBy);
    // An effect that combines with the old value sets its writer's TTL only on a member that it creates.
    let keeps_ttl = (is_increment || matches!(op, Op::ZMax | Op::ZMin)) && value.has_member(rules, name);

    match (op, &mut *value) {
        (Op::HSet, Value::Hash(hash)) => _ = hash.set(rules, name, operand),
        (Op::HIncrBy, Value::Hash(hash)) => {
            let old = hash.get(rules, name).map_or(Some(0), parse_i64)?;
            let sum = old.checked_add(parse_i64(operand)?)?;
            hash.set(rules, name, itoa::Buffer::new().format(sum).as_bytes());
        }
        (Op::HIncrByFloat, Value::Hash(hash)) => {
            let sum = increment_by_float(hash.get(rules, name).unwrap_or(b"0"), operand).ok()?;
            hash.set(rules, name, sum.as_bytes());
        }
        (Op::SAdd, Value::Set(set)) => _ = set.add(rules, name),
        (Op::ZAdd | Op::ZIncrBy, Value::SortedSet(set)) => {
            let old = set.score(rules, name).filter(|_| is_increment);
            let operand = parse_f64(operand)?;
            let score = old.map_or(operand, |old| old + operand);
            if score.is_nan() {
                return None;
            }
            set.update(rules, name, |_| Some(score));
        }
        (Op::ZMax | Op::ZMin, Value::SortedSet(set)) => {
            let score = parse_f64(operand)?;
            let stays = |old| if op == Op::ZMax { old >= score } else { old <= score };
            if set.score(rules, name).is_some_and(stays) {
                return Some(());
            }
            set.update(rules, name, |_| Some(score));
        }
        (Op::HDel | Op::SRem | Op::ZRem, value) => _ = value.remove_member(rules, name),
        // `MemberTtl` changes only the TTL.
        _ => {}
    }

    if !keeps_ttl {
        match expiry_ms.unsigned() {
            0 => value.persist(rules, name),
            expiry_ms => _ = value.set_expiry(rules, name, expiry_ms),
        }
    }
    Some(())
}

fn on_stream(
    operands: Operands<'_, '_>,
    stream: &mut Stream,
    time_ms: u64,
    rules: &EncodingRules,
) -> Option<()> {
    let parse_ids = |ids: &[&[u8]]| ids.iter().map(|id| stream_id(id)).collect::<Option<Vec<_>>>();

    match operands {
        Operands::AddEntry { id, pairs } => {
            let id = stream_id(id).filter(|id| *id > stream.last_id())?;
            stream.append(id, pairs, rules);
        }
        Operands::DeleteEntries { ids } => _ = stream.delete(&parse_ids(ids)?),
        Operands::TrimEntries { ids } => stream.trim_entries_of(&parse_ids(ids)?),
        Operands::SetId { last_id, entries_added, max_deleted_id } => {
            let last_id = stream_id(last_id)?;
            if stream.last_entry().is_some_and(|entry| entry.id > last_id) {
                return None;
            }
            stream.set_id(last_id, Some(entries_added.unsigned()), stream_id(max_deleted_id));
        }
        Operands::Producer { id, producer, idempotency_id } => {
            let id = stream_id(id).filter(|id| *id == stream.last_id())?;
            // Two regions may have added the same message.
            if stream.find_idempotent_entry(producer, idempotency_id, time_ms).is_none() {
                let record = IdempotencyRecord {
                    producer: producer.into(),
                    idempotency_id: idempotency_id.into(),
                    id,
                };
                stream.record_idempotency_id(record, time_ms);
            }
        }
        Operands::Groups { delta } => stream.apply_group_delta(delta)?,
        _ => return None,
    }
    Some(())
}
