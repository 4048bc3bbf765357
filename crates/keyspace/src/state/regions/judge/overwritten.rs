//! Finds the earlier writes that an effect replaces without having seen them (R170), and the values that are
//! lost with them.

use quorate_data::encodings::EncodingRules;
use quorate_data::number::{I64_TEXT_BYTES_MAX, format_f64};
use quorate_data::types::json::Document;
use quorate_data::value::{Parts, Value};
use quorate_inject::inject;
use smallvec::SmallVec;

use super::{Judge, replaces};
use crate::state::regions::conflicts::{LostValue, Reason};
use crate::state::regions::documents::{ancestors, names_of};
use crate::state::regions::effect::{Op, dump};
use crate::state::regions::marks::{Mark, Marks, MemberMarks, Place};
use crate::state::regions::operands::Operands;
use crate::state::regions::run::{Stored, only_removes};

/// A conflict keeps an overwritten collection of up to this many fields.
const LOST_FIELDS_MAX: usize = 4096;
/// A conflict keeps an overwritten collection or JSON value of up to this many bytes.
const LOST_BYTES_MAX: usize = 1 << 20;

/// A JSON document before and after an effect.
#[derive(Clone, Copy)]
pub(super) struct Edit<'a> {
    old: Option<&'a Value>,
    new: Option<&'a Value>,
}

impl<'a> Edit<'a> {
    pub(super) fn between(old: Option<&'a Stored>, new: Option<&'a Stored>) -> Self {
        Self { old: old.map(|stored| &stored.value), new: new.map(|stored| &stored.value) }
    }

    /// Whether [`Op::JsonObject`] has found an object at the path, and has therefore changed nothing.
    pub(super) fn has_kept_object(self, path: &[u8]) -> bool {
        let was_empty = value_at(self.old, path) == Some(Document::empty_object());
        let is_empty = value_at(self.new, path) == Some(Document::empty_object());
        was_empty || !is_empty
    }
}

impl Judge<'_> {
    /// Removes the marks of the effect's place, and lists those that lose. `value` is the base before the
    /// effect. Returns the marks that the caller must free.
    pub(super) fn replace_marks(
        &mut self,
        marks: &mut Marks,
        value: Option<&Value>,
    ) -> Option<Box<MemberMarks>> {
        marks.replace(self.effect, self.place, |mark| self.list_if_overwritten(mark, value))
    }

    /// Lists the write of a mark that the effect replaces, unless it had seen that write. `value` is the base
    /// before the effect.
    pub(super) fn list_if_overwritten(&mut self, mark: &Mark, value: Option<&Value>) {
        if !self.effect.contests(&mark.last) {
            return;
        }
        // Cluster version 7 lists a refreshed TTL too.
        if self.follows_merge_rules && self.effect.refreshes(&mark.last) {
            return;
        }

        if mark.is_removal() {
            // Two removals agree.
            if !only_removes(self.op) {
                self.list_mark(Reason::Overwritten, mark, LostValue::None);
            }
        } else if let Some(value) = value
            && let Some(lost) = lost_value(&mark.last.place(), value, self.rules)
        {
            self.list_mark(Reason::Overwritten, mark, lost);
        }
    }

    /// Lists the writes of a whole value of which the effect replaces a member or some bits. Their marks
    /// stay, because the rest of the value can still lose.
    pub(super) fn list_overwritten_in_part(&mut self, marks: &Marks, value: &Value) {
        for mark in marks.of_value() {
            if self.effect.saw(&mark.last) || !self.replaces_part_of_whole(marks) {
                continue;
            }

            let lost = match lost_value(self.place, value, self.rules) {
                Some(lost) => lost,
                // A write such as ZADD XX relies on a member that the whole value has removed.
                None if self.effect.is_conditional() && !only_removes(self.op) => LostValue::None,
                None => continue,
            };
            if self.effect.is_conditional() || !self.repeats_member(&lost, value) {
                self.list_mark(Reason::Overwritten, mark, lost);
            }
        }
    }

    /// Whether what the effect replaces still comes from the last whole value, and not from a later write.
    fn replaces_part_of_whole(&self, marks: &Marks) -> bool {
        let keeps_value = |mark: &Mark| {
            let op = mark.last.op();
            mark.created_in == 0 && (op == Op::MemberTtl || !replaces(op))
        };

        match self.place {
            Place::Member(member) => {
                self.op != Op::MemberTtl && marks.of_member(member).into_iter().all(keeps_value)
            }
            Place::Bits(_) => true,
            Place::Value | Place::Ttl | Place::Path(_) => false,
        }
    }

    /// Whether the effect gives a member the contents and the TTL that it already has in `value`.
    fn repeats_member(&self, old: &LostValue, value: &Value) -> bool {
        let LostValue::Text(old) = old else { return false };
        let Operands::Member(member) = self.operands else { return false };

        member.is_complete
            && (self.op == Op::SAdd || member.operand == old.as_slice())
            && value.expiry_of(member.name).unwrap_or(0) == member.expiry_ms.unsigned()
    }

    /// Lists the writes above, at and below the path that the effect has replaced. Returns the marks that the
    /// caller must free.
    pub(super) fn list_overwritten_at_path(
        &mut self,
        marks: &mut Marks,
        path: &[u8],
        edit: Edit<'_>,
    ) -> Option<Box<MemberMarks>> {
        let before = value_at(edit.old, path);
        for mark in writers_above(marks, path) {
            if !self.effect.saw(&mark.last) && self.changes_part(before.as_ref(), path, edit) {
                self.list_mark(Reason::Overwritten, mark, before.as_ref().map_or(LostValue::None, lost_text));
            }
        }

        marks.replace(self.effect, &Place::Path(path), |mark| {
            if let Place::Path(own) = mark.last.place() {
                if own != path {
                    inject!(NestedJsonWriteUnlisted => return);
                }
                // A deletion has not lost while its path is still missing.
                if mark.is_deletion() && value_at(edit.new, own).is_none() {
                    return;
                }
            }
            self.list_if_overwritten(mark, edit.old);
        })
    }

    /// Whether the effect contradicts the write of an ancestor, which has left `before` at the path.
    fn changes_part(&self, before: Option<&Document>, path: &[u8], edit: Edit<'_>) -> bool {
        if before.is_some() {
            return self.effect.is_conditional() || before != value_at(edit.new, path).as_ref();
        }

        // It brings back a member that the other write has removed.
        let has_check =
            self.op == Op::JsonSet && matches!(self.operands, Operands::Json { has_check: true, .. });
        (self.effect.is_conditional() || has_check) && !only_removes(self.op)
    }
}

fn value_at(value: Option<&Value>, path: &[u8]) -> Option<Document> {
    value?.as_json().ok()?.get(&names_of(path))
}

/// The marks of the write that has set a path as a part of an ancestor, unless the path was replaced since.
fn writers_above<'a>(marks: &'a Marks, path: &[u8]) -> SmallVec<&'a Mark, 2> {
    let has_set_path = |mark: &Mark| mark.created_in != 0 || replaces(mark.last.op());
    if path.is_empty() || marks.of_member(path).into_iter().any(has_set_path) {
        return SmallVec::new();
    }

    for ancestor in ancestors(path).iter().rev() {
        let nearest = marks.of_member(ancestor);
        if !nearest.is_empty() {
            return nearest.into_iter().filter(|mark| mark.last.op() == Op::JsonSet).collect();
        }
    }
    marks.of_value().collect()
}

fn lost_text(value: &Document) -> LostValue {
    if value.byte_len() <= LOST_BYTES_MAX { LostValue::Text(value.to_text()) } else { LostValue::None }
}

/// What a value holds at a place. `None` if it lacks that member or path.
fn lost_value(place: &Place<'_>, value: &Value, rules: &EncodingRules) -> Option<LostValue> {
    Some(match (place, value) {
        (Place::Member(field), Value::Hash(hash)) => LostValue::Text(hash.get(rules, field)?.to_vec()),
        (Place::Member(member), Value::SortedSet(set)) => {
            LostValue::Text(format_f64(set.score(rules, member)?).into_bytes())
        }
        (Place::Member(member), _) => {
            value.has_member(rules, member).then(|| LostValue::Text(member.to_vec()))?
        }
        (Place::Path(path), _) => lost_text(&value_at(Some(value), path)?),
        (Place::Ttl | Place::Bits(_), _) => LostValue::None,
        (Place::Value, value) => lost_whole(value),
    })
}

fn lost_whole(value: &Value) -> LostValue {
    match value.parts() {
        Parts::String(string) => LostValue::Text(string.bytes(&mut [0; I64_TEXT_BYTES_MAX]).to_vec()),
        Parts::Collection(collection) => {
            let is_small = collection.field_count() <= LOST_FIELDS_MAX
                && collection.fields_from(0).map(|field| field.len()).sum::<usize>() <= LOST_BYTES_MAX;
            if is_small && let Some(payload) = dump(value) {
                LostValue::Dump(payload)
            } else {
                LostValue::None
            }
        }
    }
}
