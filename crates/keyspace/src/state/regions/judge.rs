//! Folds one effect: runs it on the base, lists the conflicts that it causes, and leaves its mark.

use quorate_data::encodings::EncodingRules;
use quorate_data::number::{I64_TEXT_BYTES_MAX, format_f64};
use quorate_data::types::json::Document;
use quorate_data::value::{Parts, Value};
use quorate_inject::{Bug, is_injected};
use smallvec::SmallVec;

use super::Target;
use super::conflicts::{Conflict, Conflicts, LostValue, Reason};
use super::documents::{ancestors, names_of};
use super::effect::{Effect, Op, dump, number};
use super::history::{Fold, KeyHistory};
use super::marks::{Mark, Marks, MemberMarks, Place, until};
use super::run::{Stored, expire, fits, has_member, only_removes, removes_elements, run};
use crate::state::storage::key::Key;

/// A conflict keeps an overwritten collection of up to this many fields and bytes.
const LOST_COLLECTION_MAX: (usize, usize) = (4096, 1 << 20);
/// Beyond this many marks of members in a rebuild, a removal leaves none if no other region has seen its
/// member. A collection whose members come and go would otherwise grow with the writes of a partition.
const MARKED_MEMBERS_MAX: usize = 4096;

/// Lists the conflicts of one effect.
struct Judge<'a> {
    db: usize,
    key: &'a Key,
    effect: &'a Effect,
    rules: &'a EncodingRules,
    conflicts: &'a mut Conflicts,
    follows_merge_rules: bool,
}

impl Judge<'_> {
    fn list(&mut self, reason: Reason, loser: Option<&Mark>, value: LostValue) {
        let is_unlisted = match reason {
            Reason::Expires => is_injected(Bug::ShortenedWriteUnlisted),
            Reason::Refused => is_injected(Bug::RefusedEffectUnlisted),
            _ => loser.is_some_and(Mark::is_deletion) && is_injected(Bug::LostRemovalUnlisted),
        };
        let (db, key, winner) = (self.db, self.key.clone(), loser.map(|_| self.effect.clone()));
        let (loser, writes) = loser.map_or((self.effect.clone(), 1), |mark| (mark.last.clone(), mark.writes));
        if !is_unlisted {
            self.conflicts
                .add(Conflict { db, key, reason, loser, writes, value, winner }, self.follows_merge_rules);
        }
    }

    /// Lists the write of a mark that the effect replaces, unless it had seen that write.
    fn overwritten(&mut self, mark: &Mark, value: Option<&Value>) {
        let lost = match value {
            _ if !self.effect.contests(&mark.last) => None,
            _ if self.follows_merge_rules && self.effect.refreshes(&mark.last) => None,
            _ if mark.is_removal() => (!only_removes(self.effect.op())).then_some(LostValue::None),
            value => value.and_then(|value| lost_value(&mark.last, value, self.rules)),
        };
        if let Some(lost) = lost {
            self.list(Reason::Overwritten, Some(mark), lost);
        }
    }

    /// Lists the writes of a whole value of which the effect replaces a member or some bits.
    fn overwritten_in_part(&mut self, marks: &Marks, place: &Place<'_>, value: &Value) {
        let effect = self.effect;
        let keeps_value = |mark: &Mark| {
            mark.created_in == 0 && (mark.last.op() == Op::MemberTtl || !replaces(mark.last.op()))
        };
        let is_part = || match place {
            Place::Member(member) => {
                effect.op() != Op::MemberTtl && marks.of_member(member).into_iter().all(keeps_value)
            }
            Place::Bits(_) => true,
            Place::Value | Place::Ttl | Place::Path(_) => false,
        };
        for mark in marks.of_value().filter(|mark| !effect.saw(&mark.last) && is_part()) {
            let is_equal = |lost: &LostValue| match (lost, &effect.parse().1[..]) {
                (LostValue::Text(old), args @ [member, new, _]) => {
                    (effect.op() == Op::SAdd || new == old)
                        && value.expiry_of(member).unwrap_or(0) == number(args, 2)
                }
                _ => false,
            };
            // A write such as ZADD XX relies on a member that the whole value has removed.
            let returns = effect.is_conditional() && !only_removes(effect.op());
            if let Some(lost) = lost_value(effect, value, self.rules)
                .or(returns.then_some(LostValue::None))
                .filter(|lost| effect.is_conditional() || !is_equal(lost))
            {
                self.list(Reason::Overwritten, Some(mark), lost);
            }
        }
    }

    /// Lists the writes at, below and above the path that the effect has replaced. Returns the marks that the
    /// caller must free.
    fn overwritten_at(
        &mut self,
        marks: &mut Marks,
        path: &[u8],
        [old, new]: [Option<&Value>; 2],
    ) -> Option<Box<MemberMarks>> {
        let (effect, before) = (self.effect, value_at(old, path));
        let is_lost = || match before {
            Some(_) => effect.is_conditional() || before != value_at(new, path),
            // It brings back a member that the other write has removed.
            None => {
                (effect.is_conditional() || effect.op() == Op::JsonSet && effect.parse().1.len() > 2)
                    && !only_removes(effect.op())
            }
        };
        for mark in writers_above(marks, path).into_iter().filter(|mark| !effect.saw(&mark.last) && is_lost())
        {
            self.list(Reason::Overwritten, Some(mark), before.as_ref().map_or(LostValue::None, lost_text));
        }
        marks.replace(effect, &Place::Path(path), |mark| {
            match Place::of(mark.last.op(), &mark.last.parse().1) {
                Place::Path(own) if own != path && is_injected(Bug::NestedJsonWriteUnlisted) => {}
                Place::Path(own) if mark.is_deletion() && value_at(new, own).is_none() => {}
                _ => self.overwritten(mark, old),
            }
        })
    }

    /// Lists the writes that the effect makes expire earlier.
    fn shortened(&mut self, marks: &mut Marks, place: &Place<'_>, expiry_ms: u64, args: &[&[u8]]) {
        let effect = self.effect;
        let mut shortened = |mark: &Mark| {
            if effect.contests(&mark.last) && !mark.is_deletion() {
                self.list(Reason::Expires, Some(mark), LostValue::None);
            }
        };
        match (effect.op(), place) {
            (Op::Ttl, _) => marks.shorten(until(expiry_ms), shortened),
            (Op::MemberTtl, Place::Member(member)) => {
                let is_shorter =
                    |mark: &&Mark| until(number(args, 2)) < until(number(&mark.last.parse().1, 2));
                marks.of_member(member).into_iter().filter(is_shorter).for_each(&mut shortened);
            }
            _ => {}
        }
    }
}

impl KeyHistory {
    /// Whether an effect relies on a key or a member that a concurrent TTL has ended before it (R168).
    fn is_too_late(
        &self,
        effect: &Effect,
        place: &Place<'_>,
        args: &[&[u8]],
        has_expired: bool,
        rules: &EncodingRules,
    ) -> bool {
        let (op, marks) = (effect.op(), self.marks.as_deref());
        let sets_ttl = matches!(op, Op::Ttl | Op::MemberTtl);
        let is_whole = op.is_whole() || matches!((op, place), (Op::JsonSet, Place::Path([])));
        if !sets_ttl && (!has_expired || is_whole || only_removes(op)) {
            return false;
        }
        let of_member = match (place, &self.base) {
            (Place::Member(member), base) if !has_member(base.as_ref(), args, rules) => {
                marks.map(|marks| marks.of_member(member)).unwrap_or_default()
            }
            (_, None) => SmallVec::new(),
            _ => return false,
        };
        let of_key = marks.into_iter().flat_map(Marks::of_key).filter(|_| sets_ttl || self.base.is_none());
        let mut all = of_key.chain(of_member.iter().copied().filter(|_| sets_ttl || !replaces(op)));
        match sets_ttl {
            true => has_expired && self.base.is_none() || !all.any(Mark::is_removal),
            false => all.any(|mark| {
                !effect.saw(&mark.last)
                    && (matches!(mark.last.op(), Op::Ttl | Op::Put) || !of_member.is_empty())
            }),
        }
    }

    /// [`Mark::created_in`] for an effect on a member. It is 0 if another region has written the member too.
    fn created_in(&self, effect: &Effect, member: &[u8], rules: &EncodingRules) -> u64 {
        let marks = self.marks.as_ref().map(|marks| marks.of_member(member)).unwrap_or_default();
        let of_own = |mark: &Mark| if mark.last.region() == effect.region() { mark.created_in } else { 0 };
        marks.into_iter().map(of_own).min().unwrap_or_else(|| {
            let is_new =
                !has_member(self.base.as_ref(), &[member], rules) || is_injected(Bug::KnownMemberCountsAsNew);
            if is_new { effect.origin.number } else { 0 }
        })
    }

    /// See the module.
    pub(super) fn fold_one(&mut self, effect: Effect, fold: &mut Fold<'_>) {
        let (rules, marks_deletions) = (fold.rules, fold.follows_merge_rules);
        let has_expired = expire(&mut self.base, effect.time_ms, rules);
        let (op, (expiry_ms, args)) = (effect.op(), effect.parse());
        let place = Place::of(op, &args);
        let mut judge = Judge {
            db: self.db,
            key: &self.key,
            effect: &effect,
            rules,
            conflicts: fold.conflicts,
            follows_merge_rules: marks_deletions,
        };
        let created_in = match place {
            Place::Member(member) | Place::Path(member) if marks_deletions => {
                self.created_in(&effect, member, rules)
            }
            _ => 0,
        };
        let is_transient = |marks: &Marks| {
            fold.target == Target::Rebuild
                && marks.member_count() > MARKED_MEMBERS_MAX
                && created_in > fold.progress.seen_by_any(effect.region())
        };
        let marks_deletion = marks_deletions
            && (op.is_deletion() && !self.marks.as_deref().is_some_and(is_transient) || removes_elements(op));
        let is_too_late = marks_deletions && self.is_too_late(&effect, &place, &args, has_expired, rules);
        let mut dropped = None;
        match (&self.base, &mut self.marks) {
            (Some(Stored { value, .. }), Some(marks)) if fits(op, value) => {
                if replaces(op) && !op.has_path() {
                    if marks_deletions {
                        judge.overwritten_in_part(marks, &place, value);
                    }
                    dropped = marks.replace(&effect, &place, |mark| judge.overwritten(mark, Some(value)));
                }
                judge.shortened(marks, &place, expiry_ms, &args);
            }
            (None, Some(marks)) if marks_deletions && !has_expired => match op {
                Op::Put => dropped = marks.replace(&effect, &place, |mark| judge.overwritten(mark, None)),
                _ => marks.keep_deletions(),
            },
            (None, marks) => dropped = marks.take().and_then(|marks| marks.members),
            _ => {}
        }
        let existed = self.base.is_some();
        // Whether a write at a path succeeds is known only afterwards.
        let replaces_path = op.has_path() && replaces(op);
        let old = if replaces_path { self.base.clone() } else { self.base.take_if(|_| op.is_whole()) };
        let is_done = run(&mut self.base, &effect, rules) || existed && op == Op::Del;
        if let (Place::Path(path), true) = (&place, replaces_path && is_done) {
            let values = [&old, &self.base].map(|stored| stored.as_ref().map(|stored| &stored.value));
            if op == Op::JsonObject && was_object(values, path) {
                return;
            }
            if let Some(marks) = &mut self.marks {
                dropped = judge.overwritten_at(marks, path, values);
            }
        }
        let written = self.base.as_ref().filter(|_| is_done && !only_removes(op));
        let is_cut_short = |base: &Stored| {
            let member_ms = |member| until(base.value.expiry_of(member).unwrap_or(0));
            until(base.expiry_ms) < until(expiry_ms)
                || matches!(place, Place::Member(member) if member_ms(member) < until(number(&args, 2)))
        };
        if !is_done {
            judge.list(Reason::Refused, None, LostValue::None);
        } else if is_too_late || written.is_some_and(is_cut_short) {
            judge.list(Reason::Expires, None, LostValue::None);
        }
        if let Some(marks) =
            self.marks.as_mut().filter(|_| written.is_some() && !matches!(op, Op::Ttl | Op::MemberTtl))
        {
            marks.undo_deletions(&place, |mark| judge.overwritten(mark, None));
        }
        // A deletion does not expire.
        if let Some(until_ms) =
            written.map(|base| until(base.expiry_ms)).or((marks_deletion && is_done).then_some(0))
        {
            drop(args);
            self.marks.get_or_insert_default().add(Mark { last: effect, writes: 1, until_ms, created_in });
        }
        fold.discard(old, dropped);
    }
}

/// Whether an operation leaves nothing of earlier writes to its place.
fn replaces(op: Op) -> bool {
    use Op::*;
    op.is_whole()
        || op.is_deletion()
        || matches!(op, Ttl | SetRange | SetBits | HSet | SAdd | ZAdd | MemberTtl | JsonSet | JsonObject)
}

fn value_at(value: Option<&Value>, path: &[u8]) -> Option<Document> {
    value?.as_json().ok()?.get(&names_of(path))
}

/// Whether [`Op::JsonObject`] has changed nothing between two values.
fn was_object(values: [Option<&Value>; 2], path: &[u8]) -> bool {
    let [was_empty, is_empty] = values.map(|value| value_at(value, path) == Some(Document::empty_object()));
    was_empty || !is_empty
}

/// The marks of the write that has set a path as a part of an ancestor, unless the path was replaced since.
fn writers_above<'a>(marks: &'a Marks, path: &[u8]) -> SmallVec<&'a Mark, 2> {
    if path.is_empty()
        || marks.of_member(path).iter().any(|mark| mark.created_in != 0 || replaces(mark.last.op()))
    {
        return SmallVec::new();
    }
    match ancestors(path).iter().rev().map(|ancestor| marks.of_member(ancestor)).find(|own| !own.is_empty()) {
        Some(nearest) => nearest.into_iter().filter(|mark| mark.last.op() == Op::JsonSet).collect(),
        None => marks.of_value().collect(),
    }
}

fn lost_text(value: &Document) -> LostValue {
    if value.byte_len() <= LOST_COLLECTION_MAX.1 { LostValue::Text(value.to_text()) } else { LostValue::None }
}

/// What a value holds at the place of an effect. `None` if that member has expired.
fn lost_value(effect: &Effect, value: &Value, rules: &EncodingRules) -> Option<LostValue> {
    Some(match (Place::of(effect.op(), &effect.parse().1), value) {
        (Place::Member(field), Value::Hash(hash)) => LostValue::Text(hash.get(rules, field)?.to_vec()),
        (Place::Member(member), Value::SortedSet(set)) => {
            LostValue::Text(format_f64(set.score(rules, member)?).into_bytes())
        }
        (Place::Member(member), _) => {
            value.has_member(rules, member).then(|| LostValue::Text(member.to_vec()))?
        }
        (Place::Path(path), _) => lost_text(&value_at(Some(value), path)?),
        (Place::Ttl | Place::Bits(_), _) => LostValue::None,
        (Place::Value, value) => match value.parts() {
            Parts::String(string) => LostValue::Text(string.bytes(&mut [0; I64_TEXT_BYTES_MAX]).to_vec()),
            Parts::Collection(collection) => {
                let (fields_max, bytes_max) = LOST_COLLECTION_MAX;
                let is_small = collection.field_count() <= fields_max
                    && collection.fields_from(0).map(|field| field.len()).sum::<usize>() <= bytes_max;
                is_small.then(|| dump(value)).flatten().map_or(LostValue::None, LostValue::Dump)
            }
        },
    })
}
