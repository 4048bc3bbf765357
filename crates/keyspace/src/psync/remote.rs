//! Translates what other active-active regions have done to a JSON document or a Bloom filter.

use quorate_data::collection::Collection;
use quorate_data::encodings::EncodingRules;
use quorate_data::types::bloom::{Bloom, ItemHash};
use quorate_data::value::Value;

use super::documents::{JsonLine, is_empty_document, lines_at, slices};
use crate::command::{Psync, named};
use crate::state::regions::documents::names_of;
use crate::state::regions::effect::{Effect, Op};

/// Commands that turn `old` into `new` at a Redis replica. `is_exact`: the `effects` do that in this order. `None` if the replica needs
/// the whole value.
pub(crate) fn lines(
    key: &[u8],
    [old, new]: [&Value; 2],
    effects: &[Effect],
    is_exact: bool,
    rules: &EncodingRules,
) -> Option<Vec<Vec<Vec<u8>>>> {
    new.module().filter(|_| !is_empty_document(new))?;
    let changes = || effects.iter().filter(|effect| effect.op() != Op::Ttl);
    let verbatim = || Vec::from_iter(changes().map(|effect| effect.command_line(key, rules)));
    match (old, new) {
        (Value::Bloom(old), Value::Bloom(new)) if changes().any(|effect| effect.op() == Op::BloomAdd) => {
            added_items(key, old, new, effects)
        }
        _ if is_exact => Some(verbatim()).filter(|lines| {
            changes().zip(lines).all(|(effect, line)| match effect.op() {
                Op::Command => is_portable(&slices(line)),
                op => op != Op::BloomReserve,
            })
        }),
        (Value::Json(old), Value::Json(new)) => {
            let paths = changes().filter(|effect| !matches!(effect.op(), Op::Command | Op::JsonObject));
            let paths = paths.filter_map(|effect| effect.parse().1.first().copied().map(names_of));
            lines_at(key, &Vec::from_iter(paths), old, new)
        }
        _ => None,
    }
}

fn is_portable(args: &[&[u8]]) -> bool {
    named(args).is_some_and(|command| match command.effects.psync {
        Psync::Json(write) => JsonLine { write, args }.is_portable(),
        psync => psync == Psync::Verbatim,
    })
}

/// The items may give another filter at the replica: if it is full, or if their order decides which layer gets them.
fn added_items(key: &[u8], old: &Bloom, new: &Bloom, effects: &[Effect]) -> Option<Vec<Vec<Vec<u8>>>> {
    let (mut copy, mut lines) = (old.clone(), Vec::new());
    for effect in effects.iter().filter(|effect| effect.op() == Op::BloomAdd) {
        for item in effect.parse().1.into_iter().skip(3) {
            if copy.add(ItemHash::of(item)).ok()? {
                lines.push([b"BF.ADD", key, item].map(<[u8]>::to_vec).into());
            }
        }
    }
    let is_equal = copy.field_count() == new.field_count()
        && copy.fields_from(0).zip(new.fields_from(0)).all(|(a, b)| std::ptr::eq(&*a, &*b) || *a == *b);
    is_equal.then_some(lines)
}
