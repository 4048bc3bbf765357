//! Derives the effects of the commands on JSON documents and filters.

use quorate_data::types::bloom::Bloom;
use quorate_data::types::json::{Change, PathChange, Selection, path_text};
use quorate_data::value::Value;
use quorate_inject::inject;

use super::KeyEffects;
use crate::command::{JsonWrite, Region, lookup};
use crate::lost_writes::SCRIPT_ARGS_MAX;
use crate::lost_writes::checks::{check, sha_of_match};
use crate::lost_writes::modules::accepted_items;
use crate::psync::documents::{JsonLine, slices};
use crate::state::observers::events::NotifyFlags;
use crate::state::regions::documents::{encode_path, op_of};
use crate::state::regions::effect::{Effect, Op};
use crate::state::regions::filters::settings_of;
use crate::state::regions::operands::Operands;

/// The keyspace notification that other regions publish for an effect, which may be a command.
pub(in crate::regions) fn event_of(effect: &Effect) -> Option<(NotifyFlags, &'static str)> {
    if effect.op() != Op::Command {
        return effect.event();
    }

    let args = effect.args();
    let Operands::Command { line: [name, ..] } = Operands::decode(Op::Command, &args) else { return None };
    let command = lookup(name)?;
    match command.effects.region {
        Region::Json(JsonWrite::Delete) => Some((NotifyFlags::MODULE, Op::JsonDel.name())),
        Region::Json(_) => Some((NotifyFlags::MODULE, command.name)),
        _ => None,
    }
}

/// Turns increments and appends into their results. Two of them would combine, although the filter may have
/// admitted only one.
fn replace_additions(changes: &mut [PathChange], new: &Value) {
    for PathChange { names, change } in changes {
        if matches!(change, Change::Increment(_) | Change::AppendText(_) | Change::Append(_))
            && let Some(result) = new.as_json().ok().and_then(|document| document.get(&slices(names)))
        {
            *change = Change::Set(result);
        }
    }
}

/// Applies a change to the document on which the next change of the same command works.
fn advance(current: &mut Option<Value>, names: &[&[u8]], change: &Change) {
    match (current, change) {
        (current, Change::Set(root)) if names.is_empty() => *current = Some(Value::Json(root.clone())),
        (Some(Value::Json(document)), _) => _ = document.apply(names, change),
        _ => {}
    }
}

/// A method that returns false cannot describe the change.
impl KeyEffects<'_> {
    /// Writes the command itself, without its key.
    pub(super) fn command(&mut self, args: &[&[u8]], checks: &[Vec<u8>]) -> bool {
        let name = args[0];
        let after_key = &args[2..];
        self.put(Op::Command, &[&[&encode_path(checks), name], after_key].concat())
    }

    pub(super) fn bloom(&mut self, region: Region, args: &[&[u8]], filter: &Bloom) -> bool {
        let settings = settings_of(filter);
        let settings = settings.each_ref().map(String::as_bytes);
        if region == Region::BloomReserve {
            return self.put(Op::BloomReserve, &settings);
        }

        // The replay of a void effect needs a script, which takes a limited number of arguments.
        let items = accepted_items(region, args, filter);
        items.chunks(SCRIPT_ARGS_MAX / 2).all(|items| self.put(Op::BloomAdd, &[&settings, items].concat()))
    }

    pub(super) fn json(
        &mut self,
        line: JsonLine<'_>,
        old: Option<&Value>,
        new: &Value,
        is_shared: bool,
        evaluates_conditions: bool,
    ) -> bool {
        inject!(JsonEffectIsWholeValue => return false);

        // A write by position on a homed key is sent as its command.
        let guess = Selection { by_position: line.may_use_positions(), by_filter: false };
        let evaluation = if is_shared || !guess.by_position { line.evaluate(old) } else { None };
        let Some((mut changes, evaluated)) = evaluation else {
            if is_shared {
                self.is_conditional = true;
                return false;
            }
            return line.is_same_in_version_8(old) && self.json_command(line, old, new);
        };

        let mut selection = if evaluates_conditions { evaluated } else { guess };
        inject!(JsonConditionGuessed => selection = guess);
        if selection.by_filter {
            self.is_conditional = true;
            replace_additions(&mut changes, new);
        }

        self.json_changes(line, &changes, old, selection.by_position);
        true
    }

    /// Writes an effect for each path, with the checks that the lost-writes file needs.
    fn json_changes(
        &mut self,
        line: JsonLine<'_>,
        changes: &[PathChange],
        old: Option<&Value>,
        by_position: bool,
    ) {
        // If one change can affect the path of the next, each check must see the changes before it.
        let may_overlap = by_position || line.write == JsonWrite::SetMany;
        let mut current = old.filter(|_| may_overlap).cloned();
        let is_conditional = self.is_conditional;
        let is_nx = line.write == JsonWrite::Set
            && line.args[4..].iter().any(|word| word.eq_ignore_ascii_case(b"nx"));

        for PathChange { names, change } in changes {
            let names = slices(names);
            let mut args = line.operands(change);

            // The new array has elements that the client did not write.
            let is_whole_array = by_position && matches!(change, Change::Set(_)) && args[0].starts_with(b"[");
            if is_whole_array {
                args.extend(check(path_text(&names), current.as_ref(), None));
            } else if is_nx {
                args.extend([path_text(&names), sha_of_match(&args[0]), b"none".into()]);
            } else {
                args.extend(self.digest_of_replaced(current.as_ref().or(old), &names, change));
            }
            if may_overlap {
                advance(&mut current, &names, change);
            }

            args.insert(0, encode_path(&names));
            self.is_conditional = is_conditional || is_whole_array;
            self.put(op_of(change), &slices(&args));
        }
    }

    /// The SHA-1 of the array or the object that a change replaces. It is empty for a scalar, and for an
    /// object that stays. `None` if the change replaces nothing.
    fn digest_of_replaced(
        &self,
        document: Option<&Value>,
        names: &[&[u8]],
        change: &Change,
    ) -> Option<Vec<u8>> {
        if !matches!(change, Change::Set(_) | Change::Delete | Change::Object) {
            return None;
        }
        let Some(Value::Json(document)) = document else { return None };
        let before = document.get(names)?;

        let replaces_object = before.root().is_object() && !matches!(change, Change::Object);
        if !before.root().is_array() && !replaces_object {
            return Some(Vec::new());
        }

        let text = before.to_text();
        self.hashed_bytes.update(|bytes| bytes + text.len());
        Some(sha_of_match(&text))
    }

    /// With one writer, all regions have the same positions.
    fn json_command(&mut self, line: JsonLine<'_>, old: Option<&Value>, new: &Value) -> bool {
        let mut checks = line.checks(old, Some(new), self.hashed_bytes);
        if line.write != JsonWrite::SetMany {
            return self.command(line.args, &checks);
        }

        // An effect has one key, so JSON.MSET becomes several JSON.SET. The first one has the checks.
        let (triples, _) = line.args[1..].as_chunks();
        triples.iter().all(|&[key, path, value]| {
            self.command(&[b"JSON.SET", key, path, value], &std::mem::take(&mut checks))
        })
    }
}
