//! RDB serialization of hashes, sets and sorted sets with member TTLs.

use super::kind;
use super::load::listpack_elements;
use super::reader::Reader;
use super::save::{put_length, put_string};
use crate::encodings::EncodingRules;
use crate::number::parse_i64;
use crate::types::expirations::Expirations;
use crate::value::Value;

/// The ways in which expiry times are stored next to members. In Redis's forms, 0 means no TTL.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum TtlFormat {
    /// A length-encoded absolute time precedes each member.
    Prefixed,
    /// The earliest expiry time comes first. Each member is preceded by its offset from that time, plus 1.
    FromEarliest,
    /// A single listpack, in which the time follows each member.
    Packed,
    /// The earliest expiry time, then a listpack as in `Packed`.
    EarliestAndPacked,
    /// Valkey's form: 8 bytes follow each member, and -1 means no TTL.
    Suffixed,
}

/// Appends the type byte and the value. Returns the first RDB version that supports the type.
pub(super) fn put(out: &mut Vec<u8>, value: &Value, expirations: &Expirations) -> u16 {
    let (kind, version) = match value {
        Value::Hash(_) => (kind::HASH_TTL, super::REDIS_7_4),
        Value::Set(_) => (kind::SET_TTL, super::REDIS_8_12),
        _ => (kind::SORTED_SET_TTL, super::REDIS_8_12),
    };
    let earliest = expirations.first().unwrap_or(0);
    out.push(kind);
    out.extend_from_slice(&earliest.to_le_bytes());
    put_length(out, value.member_count() as u64);
    let put_member = |out: &mut Vec<u8>, member: &[u8]| {
        put_length(out, expirations.of(member).map_or(0, |ms| ms - earliest + 1));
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
        _ => unreachable!("no other type has member TTLs"),
    }
    version
}

/// Reads the members and their TTLs into the value `empty`.
pub(super) fn take(
    reader: &mut Reader<'_>,
    rules: &EncodingRules,
    empty: impl Into<Value>,
    form: TtlFormat,
) -> Option<Value> {
    let mut value = empty.into();
    let earliest = if matches!(form, TtlFormat::FromEarliest | TtlFormat::EarliestAndPacked) {
        reader.u64()?
    } else {
        1
    };
    if matches!(form, TtlFormat::Packed | TtlFormat::EarliestAndPacked) {
        take_packed(&reader.container()?, rules, &mut value)?;
    } else {
        for _ in 0..reader.count()? {
            let in_front = if form == TtlFormat::Suffixed { 0 } else { reader.length()? };
            let member = reader.string()?;
            add(reader, rules, &mut value, &member)?;
            let expires_at = match (form, in_front) {
                (TtlFormat::Suffixed, _) => {
                    Some(reader.u64()?).filter(|ms| *ms != u64::MAX).map(|ms| ms.max(1))
                }
                (_, 0) => None,
                (_, ms) => Some(earliest.checked_add(ms - 1)?),
            };
            expires_at.is_none_or(|ms| value.set_expiry(rules, &member, ms)).then_some(())?;
        }
    }
    (!value.is_empty()).then_some(value)
}

/// Adds a member and reads its value or score. Fails on a duplicate.
fn add(reader: &mut Reader<'_>, rules: &EncodingRules, value: &mut Value, member: &[u8]) -> Option<()> {
    let before = value.member_count();
    match value {
        Value::Hash(hash) => _ = hash.set(rules, member, &reader.string()?),
        Value::Set(set) => _ = set.add(rules, member),
        Value::SortedSet(set) => set.update(rules, member, |_| reader.double()),
        _ => {}
    }
    (value.member_count() > before).then_some(())
}

fn take_packed(bytes: &[u8], rules: &EncodingRules, value: &mut Value) -> Option<()> {
    let mut elements = listpack_elements(bytes)?.into_iter();
    while let Some(member) = elements.next() {
        let member = member.text();
        let is_new = match value {
            Value::Hash(hash) => hash.set(rules, &member, &elements.next()?.text()),
            Value::Set(set) => set.add(rules, &member),
            _ => false,
        };
        let ms = u64::try_from(parse_i64(&elements.next()?.text())?).ok()?;
        (is_new && (ms == 0 || value.set_expiry(rules, &member, ms))).then_some(())?;
    }
    Some(())
}
