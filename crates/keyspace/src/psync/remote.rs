//! Translates what other active-active regions have done to a JSON document or a filter.

use quorate_data::collection::Collection;
use quorate_data::encodings::EncodingRules;
use quorate_data::types::bloom::{Bloom, ItemHash};
use quorate_data::types::json::{Dialect, Document};
use quorate_data::value::Value;

use super::documents::{JsonLine, lines_at, portable_writes, slices};
use super::filters::without_settings;
use crate::command::{FilterForm, Psync, named};
use crate::state::regions::documents::names_of;
use crate::state::regions::effect::{Effect, Op};

/// Commands that turn `old` into `new` at a Redis replica. `is_exact`: the `effects` do that in this order.
/// `None` if the replica needs the whole value.
pub(crate) fn lines(
    key: &[u8],
    [old, new]: [&Value; 2],
    effects: &[Effect],
    is_exact: bool,
    rules: &EncodingRules,
) -> Option<Vec<Vec<Vec<u8>>>> {
    new.module()?;
    let changes = || effects.iter().filter(|effect| effect.op() != Op::Ttl);
    let commands = || Vec::from_iter(changes().map(|effect| effect.command_line(key, rules)));
    match (old, new) {
        (Value::Bloom(old), Value::Bloom(new)) if changes().any(|effect| effect.op() == Op::BloomAdd) => {
            added_items(key, old, new, effects)
        }
        (Value::Json(old), Value::Json(_)) if is_exact => document_lines(key, old, &commands()),
        (Value::Json(old), Value::Json(new)) => {
            let paths = changes().filter(|effect| !matches!(effect.op(), Op::Command | Op::JsonObject));
            let paths = paths.filter_map(|effect| effect.parse().1.first().copied().map(names_of));
            document_lines(key, old, &lines_at(key, &Vec::from_iter(paths), old, new)?)
        }
        _ if is_exact && changes().all(|effect| effect.op() == Op::Command) => {
            let has_one_layer =
                |value: &Value| value.as_cuckoo().is_ok_and(|filter| filter.layer_count() == 1);
            let may_compact = !has_one_layer(old) || !has_one_layer(new);
            commands().iter().map(|line| filter_line(&slices(line), may_compact)).collect()
        }
        _ => None,
    }
}

/// The portable form of JSON commands, which regions execute in the dialect of cluster version 8.
fn document_lines(key: &[u8], old: &Document, commands: &[Vec<Vec<u8>>]) -> Option<Vec<Vec<Vec<u8>>>> {
    let commands = Vec::from_iter(commands.iter().map(|words| slices(words)));
    let lines = commands.iter().map(|args| match named(args)?.effects.psync {
        Psync::Json(write) => Some(JsonLine { write, args, dialect: Dialect::Version8 }),
        _ => None,
    });
    let writes = portable_writes(Some(old), &lines.collect::<Option<Vec<_>>>()?)?;
    Some(writes.iter().map(|write| write.command(key)).collect())
}

/// The portable form of a command on a filter that exists. A compaction may have stopped at a limit that
/// Redis lacks.
fn filter_line(args: &[&[u8]], may_compact: bool) -> Option<Vec<Vec<u8>>> {
    match named(args)?.effects.psync {
        Psync::Filter(FilterForm::Compact) if may_compact => None,
        Psync::Filter(form) => without_settings(form, args),
        Psync::Verbatim => Some(args.iter().map(|word| word.to_vec()).collect()),
        _ => None,
    }
}

/// The items may give another filter at the replica: if it is full, or if their order decides which layer
/// gets them.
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
