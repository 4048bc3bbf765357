//! Deserialization of RDB values.

use std::ops::Deref;

use smallvec::SmallVec;

use super::member_ttl::{self, TtlFormat};
use super::reader::Reader;
use super::{Family, kind, module, save, stream, ziplist};
use crate::encodings::EncodingRules;
use crate::level::Behaviour;
use crate::listpack::{self, Element, Text};
use crate::number::parse_f64;
use crate::small_bytes::SmallBytes;
use crate::types::hash::Hash;
use crate::types::list::List;
use crate::types::set::Set;
use crate::types::sorted_set::{ScoredMember, SortedSet};
use crate::types::string::Str;
use crate::value::Value;

/// Reads a type byte and a value. Rejects empty collections, except streams.
pub(super) fn take_value(
    reader: &mut Reader<'_>,
    rules: &EncodingRules,
    family: Family,
    level: &Behaviour,
) -> Option<Value> {
    let value = match reader.byte()? {
        kind::STRING => Str::new(&reader.string()?).into(),
        kind::LIST => take_list(reader, rules)?.into(),
        kind::LIST_ZIPLIST => list_of_ziplist(&reader.container()?, rules)?.into(),
        kind::LIST_QUICKLIST => take_quicklist(reader, rules, false)?.into(),
        kind::LIST_QUICKLIST_2 => take_quicklist(reader, rules, true)?.into(),
        kind::SET => take_set(reader, rules)?.into(),
        kind::SET_INTSET => set_of_ints(&ziplist::ints(&reader.container()?)?, rules)?.into(),
        kind::SET_LISTPACK => set_of_elements(&listpack_elements(&reader.container()?)?, rules)?.into(),
        kind::HASH => take_hash(reader, rules)?.into(),
        kind::HASH_ZIPLIST => hash_of(&ziplist::elements(&reader.container()?)?, rules)?.into(),
        kind::HASH_LISTPACK => hash_of(&listpack_elements(&reader.container()?)?, rules)?.into(),
        kind::SORTED_SET => take_sorted_set(reader, rules, Reader::double_as_text)?.into(),
        kind::SORTED_SET_2 => take_sorted_set(reader, rules, Reader::double)?.into(),
        kind::SORTED_SET_ZIPLIST => sorted_set_of(&ziplist::elements(&reader.container()?)?, rules)?.into(),
        kind::SORTED_SET_LISTPACK => sorted_set_of(&listpack_elements(&reader.container()?)?, rules)?.into(),
        version @ (kind::STREAM | kind::STREAM_2 | kind::STREAM_3) => {
            stream::take(reader, version, level)?.into()
        }
        later => take_newer_type(reader, rules, family, later, level)?,
    };
    Some(value)
}

/// Reads a value of a type added after Redis 7.2.
fn take_newer_type(
    reader: &mut Reader<'_>,
    rules: &EncodingRules,
    family: Family,
    kind: u8,
    level: &Behaviour,
) -> Option<Value> {
    use Family::{Redis, Valkey};
    match (family, kind) {
        (_, kind::MODULE) if level.has_module_types => module::take(reader),
        (Redis, kind::HASH_TTL_EARLY) => {
            member_ttl::take(reader, rules, Hash::default(), TtlFormat::Prefixed)
        }
        (Redis, kind::HASH_LISTPACK_TTL_EARLY) => {
            member_ttl::take(reader, rules, Hash::default(), TtlFormat::Packed)
        }
        (Redis, kind::HASH_TTL) => member_ttl::take(reader, rules, Hash::default(), TtlFormat::FromEarliest),
        (Redis, kind::HASH_LISTPACK_TTL) => {
            member_ttl::take(reader, rules, Hash::default(), TtlFormat::EarliestAndPacked)
        }
        (Redis, kind::SET_TTL) => member_ttl::take(reader, rules, Set::default(), TtlFormat::FromEarliest),
        (Redis, kind::SET_LISTPACK_TTL) => {
            member_ttl::take(reader, rules, Set::default(), TtlFormat::EarliestAndPacked)
        }
        (Redis, kind::SORTED_SET_TTL) => {
            member_ttl::take(reader, rules, SortedSet::default(), TtlFormat::FromEarliest)
        }
        (Valkey, kind::VALKEY_HASH_TTL) => {
            member_ttl::take(reader, rules, Hash::default(), TtlFormat::Suffixed)
        }
        (Valkey, kind::VALKEY_SET_TTL) => {
            member_ttl::take(reader, rules, Set::default(), TtlFormat::Suffixed)
        }

        (Redis, kind::STREAM_4 | kind::STREAM_5) => stream::take(reader, kind, level).map(Value::from),
        (Redis, kind::STREAM_WITH_RETENTION) if level.dumps_every_type => {
            stream::take_with_retention(reader, level).map(Value::from)
        }
        (Redis, kind::HASH_TEMPLATE | kind::HASH_TEMPLATE_LISTPACK) => {
            take_template(reader, rules, kind).map(Value::from)
        }
        _ => None,
    }
}

/// Reads a template hash, which shared its field names with other hashes.
fn take_template(reader: &mut Reader<'_>, rules: &EncodingRules, kind: u8) -> Option<Hash> {
    let fields = match reader.length()? {
        0 => texts(&listpack_elements(&reader.container()?)?),
        1 => reader.count().and_then(|count| take_strings(reader, count))?,
        _ => return None,
    };
    let values = match kind {
        kind::HASH_TEMPLATE => take_strings(reader, fields.len())?,
        // The first element is the ID of the template.
        _ => texts(listpack_elements(&reader.container()?)?.get(1..)?),
    };
    let mut hash = Hash::new();
    let all_distinct = fields.iter().zip(&values).all(|(field, value)| hash.set(rules, field, value));
    (all_distinct && fields.len() == values.len() && !hash.is_empty()).then_some(hash)
}

fn take_strings(reader: &mut Reader<'_>, count: usize) -> Option<Vec<Vec<u8>>> {
    (0..count).map(|_| reader.string().map(|string| string.into_owned())).collect()
}

/// Validates a listpack and returns its elements.
pub(super) fn listpack_elements(bytes: &[u8]) -> Option<Vec<Element<'_>>> {
    let mut elements = Vec::with_capacity(listpack::validate(bytes)?);
    elements.extend(listpack::elements(bytes));
    Some(elements)
}

/// The texts of the elements, if there are few enough that a second pass over them is cheap.
fn few_texts<'a>(elements: &[Element<'a>]) -> Option<SmallVec<Text<'a>, 16>> {
    const FEW: usize = 1024;
    (elements.len() <= FEW).then(|| elements.iter().map(|element| element.text()).collect())
}

fn texts(elements: &[Element<'_>]) -> Vec<Vec<u8>> {
    elements.iter().map(|element| element.text().to_vec()).collect()
}

/// Chooses the encoding of a list by its size. Rejects an empty list.
fn finish_list(mut list: List, rules: &EncodingRules) -> Option<List> {
    list.encode_for_growth(rules.list_limit, &[]);
    (!list.is_empty()).then_some(list)
}

fn take_list(reader: &mut Reader<'_>, rules: &EncodingRules) -> Option<List> {
    let mut list = List::new();
    for _ in 0..reader.count()? {
        list.push_back(&reader.string()?);
    }
    finish_list(list, rules)
}

fn list_of_ziplist(bytes: &[u8], rules: &EncodingRules) -> Option<List> {
    let mut list = List::new();
    push_all(&mut list, &ziplist::elements(bytes)?);
    finish_list(list, rules)
}

fn push_all(list: &mut List, elements: &[Element<'_>]) {
    match few_texts(elements) {
        Some(texts) => list.extend(&texts),
        None => elements.iter().for_each(|element| list.push_back(&element.text())),
    }
}

/// Reads a quicklist. Its nodes are ziplists or, in version 2, listpacks and large elements. Only a list with
/// a single packed node can get the listpack encoding.
fn take_quicklist(reader: &mut Reader<'_>, rules: &EncodingRules, is_2: bool) -> Option<List> {
    let mut list = List::new();
    let (mut nodes, mut has_plain) = (0, false);
    for _ in 0..reader.count()? {
        let container = if is_2 { reader.length()? } else { save::PACKED.into() };
        let is_plain = container == u64::from(save::PLAIN);
        let bytes = if is_plain { reader.string()? } else { reader.container()? };
        let len = list.len();
        if is_plain {
            has_plain = true;
            list.push_back(&bytes);
        } else if container != u64::from(save::PACKED) {
            return None;
        } else if is_2 {
            push_all(&mut list, &listpack_elements(&bytes)?);
        } else {
            push_all(&mut list, &ziplist::elements(&bytes)?);
        }
        nodes += usize::from(list.len() > len);
    }
    let mut list = finish_list(list, rules)?;
    if nodes > 1 || has_plain {
        list.mark_as_quicklist();
    }
    Some(list)
}

fn take_set(reader: &mut Reader<'_>, rules: &EncodingRules) -> Option<Set> {
    let count = reader.count()?;
    set_of(&take_strings(reader, count)?, rules)
}

fn set_of_ints(ints: &[i64], rules: &EncodingRules) -> Option<Set> {
    let members: Vec<Vec<u8>> = ints.iter().map(|int| int.to_string().into_bytes()).collect();
    set_of(&members, rules)
}

fn set_of_elements(elements: &[Element<'_>], rules: &EncodingRules) -> Option<Set> {
    match few_texts(elements) {
        Some(members) => Set::packed_of(rules, &members).or_else(|| set_of(&members, rules)),
        None => set_of(&texts(elements), rules),
    }
}

fn set_of(members: &[impl Deref<Target = [u8]>], rules: &EncodingRules) -> Option<Set> {
    let mut set = Set::for_members(rules, members.first()?, members.len());
    members.iter().all(|member| set.add(rules, member)).then_some(set)
}

fn take_hash(reader: &mut Reader<'_>, rules: &EncodingRules) -> Option<Hash> {
    let mut hash = Hash::new();
    for _ in 0..reader.count()? {
        let (field, value) = (reader.string()?, reader.string()?);
        if !hash.set(rules, &field, &value) {
            return None;
        }
    }
    (!hash.is_empty()).then_some(hash)
}

fn hash_of(elements: &[Element<'_>], rules: &EncodingRules) -> Option<Hash> {
    let (pairs @ [_, ..], []) = elements.as_chunks::<2>() else { return None };
    few_texts(elements).and_then(|texts| Hash::small_of(rules, &texts)).or_else(|| {
        let mut hash = Hash::new();
        pairs.iter().all(|[field, value]| hash.set(rules, &field.text(), &value.text())).then_some(hash)
    })
}

fn take_sorted_set<'a>(
    reader: &mut Reader<'a>,
    rules: &EncodingRules,
    score: impl Fn(&mut Reader<'a>) -> Option<f64>,
) -> Option<SortedSet> {
    let mut all = Vec::new();
    for _ in 0..reader.count()? {
        let member = SmallBytes::new(&reader.string()?);
        all.push(ScoredMember { member, score: score(reader)? });
    }
    finish_sorted_set(all, rules)
}

fn sorted_set_of(elements: &[Element<'_>], rules: &EncodingRules) -> Option<SortedSet> {
    let (pairs, rest) = elements.as_chunks::<2>();
    let mut all = Vec::with_capacity(pairs.len());
    for [member, score] in pairs {
        let score = match score.int().map(i32::try_from) {
            Some(Ok(exact)) => exact.into(),
            _ => parse_f64(&score.text()).filter(|score| !score.is_nan())?,
        };
        all.push(ScoredMember { member: SmallBytes::new(&member.text()), score });
    }
    if rest.is_empty() { finish_sorted_set(all, rules) } else { None }
}

fn finish_sorted_set(all: Vec<ScoredMember>, rules: &EncodingRules) -> Option<SortedSet> {
    let all_distinct = {
        let mut members: SmallVec<_, 16> = all.iter().map(|scored| scored.member.as_bytes()).collect();
        members.sort_unstable();
        members.is_sorted_by(|a, b| a < b)
    };
    (all_distinct && !all.is_empty()).then(|| SortedSet::of(rules, all))
}
