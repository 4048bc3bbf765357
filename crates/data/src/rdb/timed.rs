//! Hashes, sets and sorted sets whose members have deadlines.

use super::{
    kind,
    load::pack,
    reader::Reader,
    save::{put_length, put_string},
};
use crate::{number::parse_i64, rules::Rules, types::deadlines::Deadlines, value::Value};

/// How deadlines stand beside their members. In the forms of Redis, 0 is none.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Form {
    /// As a length in front of each.
    InFront,
    /// The same, counted from 1 at the earliest deadline, which stands before all.
    FromEarliest,
    /// Behind each, all in one listpack.
    Packed,
    /// The same, behind the earliest deadline.
    EarliestAndPacked,
    /// Valkey's: 8 bytes behind each; -1 is none.
    Behind,
}

/// Appends what says the type, and the value. Returns the first version of the format that has it.
pub(super) fn put(out: &mut Vec<u8>, value: &Value, deadlines: &Deadlines) -> u16 {
    let (kind, version) = match value {
        Value::Hash(_) => (kind::HASH_TIMED, super::REDIS_7_4),
        Value::Set(_) => (kind::SET_TIMED, super::REDIS_8_12),
        _ => (kind::SORTED_SET_TIMED, super::REDIS_8_12),
    };
    let earliest = deadlines.first().unwrap_or(0);
    out.push(kind);
    out.extend_from_slice(&earliest.to_le_bytes());
    put_length(out, value.member_count() as u64);
    let put_member = |out: &mut Vec<u8>, member: &[u8]| {
        put_length(out, deadlines.of(member).map_or(0, |ms| ms - earliest + 1));
        put_string(out, member);
    };
    match value {
        Value::Hash(hash) => hash.iter().for_each(|(field, text)| {
            put_member(out, field);
            put_string(out, text);
        }),
        Value::Set(set) => set.iter().for_each(|member| put_member(out, member.bytes(&mut [0; _]))),
        Value::SortedSet(set) => set.iter().for_each(|(member, score)| {
            put_member(out, member);
            out.extend_from_slice(&score.to_le_bytes());
        }),
        _ => unreachable!("no other type has deadlines"),
    }
    version
}

/// Fills an empty value.
pub(super) fn take(
    reader: &mut Reader<'_>,
    rules: &Rules,
    empty: impl Into<Value>,
    form: Form,
) -> Option<Value> {
    let mut value = empty.into();
    let earliest =
        if matches!(form, Form::FromEarliest | Form::EarliestAndPacked) { reader.u64()? } else { 1 };
    if matches!(form, Form::Packed | Form::EarliestAndPacked) {
        take_packed(&reader.container()?, rules, &mut value)?;
    } else {
        for _ in 0..reader.count()? {
            let in_front = if form == Form::Behind { 0 } else { reader.length()? };
            let member = reader.string()?;
            add(reader, rules, &mut value, &member)?;
            let deadline = match (form, in_front) {
                (Form::Behind, _) => Some(reader.u64()?).filter(|ms| *ms != u64::MAX).map(|ms| ms.max(1)),
                (_, 0) => None,
                (_, ms) => Some(earliest.checked_add(ms - 1)?),
            };
            deadline.is_none_or(|ms| value.set_deadline(rules, &member, ms)).then_some(())?;
        }
    }
    (!value.is_empty()).then_some(value)
}

/// Adds a member, which must be new, with what follows it.
fn add(reader: &mut Reader<'_>, rules: &Rules, value: &mut Value, member: &[u8]) -> Option<()> {
    let before = value.member_count();
    match value {
        Value::Hash(hash) => _ = hash.set(rules, member, &reader.string()?),
        Value::Set(set) => _ = set.add(rules, member),
        Value::SortedSet(set) => set.update(rules, member, |_| reader.double()),
        _ => {}
    }
    (value.member_count() > before).then_some(())
}

fn take_packed(bytes: &[u8], rules: &Rules, value: &mut Value) -> Option<()> {
    let mut elements = pack(bytes)?.into_iter();
    while let Some(member) = elements.next() {
        let member = member.text();
        let is_new = match value {
            Value::Hash(hash) => hash.set(rules, &member, &elements.next()?.text()),
            Value::Set(set) => set.add(rules, &member),
            _ => false,
        };
        let ms = u64::try_from(parse_i64(&elements.next()?.text())?).ok()?;
        (is_new && (ms == 0 || value.set_deadline(rules, &member, ms))).then_some(())?;
    }
    Some(())
}
