//! Derives the effects of the commands on JSON documents and filters.

use quorate_data::types::bloom::Bloom;
use quorate_data::types::json::{Change, PathChange, Selection, path_text};
use quorate_data::value::Value;
use quorate_inject::{Bug, is_injected};

use super::translate::KeyEffects;
use crate::command::{JsonWrite, Region, lookup};
use crate::lost_writes::SCRIPT_ARGS_MAX;
use crate::lost_writes::checks::{check, sha_of_match};
use crate::lost_writes::modules::accepted_items;
use crate::psync::documents::{JsonLine, slices};
use crate::state::observers::events::NotifyFlags;
use crate::state::regions::documents::{encode_path, op_of};
use crate::state::regions::effect::{Effect, Op};
use crate::state::regions::filters::settings_of;

/// Like [`Effect::event`], also for the effects that are commands.
pub(super) fn event_of(effect: &Effect) -> Option<(NotifyFlags, &'static str)> {
    if effect.op() != Op::Command {
        return effect.event();
    }
    let command = lookup(effect.parse().1.get(1)?)?;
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

/// Each method returns false if it cannot describe the change.
impl KeyEffects<'_> {
    pub(super) fn command(&mut self, args: &[&[u8]], checks: &[Vec<u8>]) -> bool {
        self.put(Op::Command, &[&[&encode_path(checks), args[0]], &args[2..]].concat())
    }

    pub(super) fn bloom(&mut self, region: Region, args: &[&[u8]], filter: &Bloom) -> bool {
        let settings = settings_of(filter);
        let settings = settings.each_ref().map(String::as_bytes);
        if region == Region::BloomReserve {
            return self.put(Op::BloomReserve, &settings);
        }
        // The replay of a void effect needs a script.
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
        if is_injected(Bug::JsonEffectIsWholeValue) {
            return false;
        }
        let guess = Selection { by_position: line.may_use_positions(), by_filter: false };
        let Some((mut changes, evaluated)) =
            (is_shared || !guess.by_position).then(|| line.evaluate(old)).flatten()
        else {
            self.is_conditional |= is_shared;
            return !is_shared && line.is_same_in_version_8(old) && self.json_command(line, old, new);
        };
        let is_guessed = !evaluates_conditions || is_injected(Bug::JsonConditionGuessed);
        let Selection { by_position, by_filter } = if is_guessed { guess } else { evaluated };
        if by_filter {
            self.is_conditional = true;
            replace_additions(&mut changes, new);
        }

        let may_overlap = by_position || line.write == JsonWrite::SetMany;
        let (is_conditional, mut current) = (self.is_conditional, old.filter(|_| may_overlap).cloned());
        let is_nx = line.write == JsonWrite::Set
            && line.args[4..].iter().any(|word| word.eq_ignore_ascii_case(b"nx"));
        for PathChange { names, change } in &changes {
            let (names, mut args) = (slices(names), line.operands(change));
            // The new array has elements that the client did not write.
            let is_whole_array = by_position && matches!(change, Change::Set(_)) && args[0].starts_with(b"[");
            if is_whole_array {
                args.extend(check(path_text(&names), current.as_ref(), None));
            } else if is_nx {
                args.extend([path_text(&names), sha_of_match(&args[0]), b"none".into()]);
            } else if matches!(change, Change::Set(_) | Change::Delete | Change::Object)
                && let Some(Value::Json(before)) = current.as_ref().or(old)
                && let Some(before) = before.get(&names)
            {
                let is_container = before.root().is_array()
                    || before.root().is_object() && !matches!(change, Change::Object);
                let text = is_container.then(|| before.to_text());
                self.hashed_bytes.update(|bytes| bytes + text.as_ref().map_or(0, |text| text.len()));
                args.push(text.map(|text| sha_of_match(&text)).unwrap_or_default());
            }
            match (&mut current, change) {
                (_, Change::Set(root)) if may_overlap && names.is_empty() => {
                    current = Some(Value::Json(root.clone()))
                }
                (Some(Value::Json(current)), _) => _ = current.apply(&names, change),
                _ => {}
            }
            args.insert(0, encode_path(&names));
            self.is_conditional = is_conditional || is_whole_array;
            self.put(op_of(change), &slices(&args));
        }
        true
    }

    /// With one writer, all regions have the same positions.
    fn json_command(&mut self, line: JsonLine<'_>, old: Option<&Value>, new: &Value) -> bool {
        let mut checks = line.checks(old, Some(new), self.hashed_bytes);
        if line.write != JsonWrite::SetMany {
            return self.command(line.args, &checks);
        }
        line.args[1..].chunks(3).all(|triple| {
            self.command(&[b"JSON.SET", triple[0], triple[1], triple[2]], &std::mem::take(&mut checks))
        })
    }
}
