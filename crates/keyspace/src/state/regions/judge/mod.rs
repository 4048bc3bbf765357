//! Folds one effect: runs it on the base, lists the conflicts that it causes, and leaves its mark.
//!
//! In active-active regions, an *effect* is one write of some region to one key. Every region *folds* the
//! effects in the order of their times, once no earlier one can arrive, and so computes the same value: the
//! *base*. A folded write leaves a *mark* until all regions have seen it. An effect that replaces a mark
//! which its writer had not seen is a conflict.
//!
//! | module | contents |
//! |---|---|
//! | `overwritten` | the earlier writes that an effect replaces without having seen them |
//! | `expires` | the writes that a concurrent TTL ends early |
//! | `v7` | the frozen rules of cluster version 7 |

mod expires;
mod overwritten;
mod v7;

use quorate_data::encodings::EncodingRules;
use quorate_inject::inject;

use super::Target;
use super::conflicts::{Conflict, Conflicts, LostValue, Reason};
use super::effect::{Effect, Op};
use super::history::{Fold, KeyHistory};
use super::marks::{Mark, Marks, MemberMarks, Place, until};
use super::operands::Operands;
use super::progress::Progress;
use super::run::{Stored, expire, fits, has_member, only_removes, removes_elements, run};
use crate::state::storage::key::Key;

use overwritten::Edit;

/// Beyond this many marks of members in a rebuild, a removal leaves none if no other region has seen its
/// member. A collection whose members come and go would otherwise grow with the writes of a partition.
const MARKED_MEMBERS_MAX: usize = 4096;

/// Lists the conflicts of one effect.
struct Judge<'a> {
    db: usize,
    key: &'a Key,
    effect: &'a Effect,
    op: Op,
    /// The key's expiry time as the effect's writer has left it, or 0.
    expiry_ms: u64,
    operands: Operands<'a, 'a>,
    place: &'a Place<'a>,
    rules: &'a EncodingRules,
    progress: &'a Progress,
    target: Target,
    conflicts: &'a mut Conflicts,
    /// Whether the cluster version is at least 8.
    follows_merge_rules: bool,
}

/// What the base and the marks tell about an effect before it runs.
struct Findings {
    /// The [`Mark::created_in`] of its mark.
    created_in: u64,
    /// It is a removal, and leaves a mark if it succeeds (R207).
    marks_removal: bool,
    /// It relies on a key or a member that a concurrent TTL has ended (R168).
    is_too_late: bool,
    /// The marks that it has replaced, which may be too many to free at once.
    dropped: Option<Box<MemberMarks>>,
}

impl KeyHistory {
    /// Runs the oldest unfolded effect on the base, lists the writes that lose, and leaves a mark against
    /// which later effects are judged.
    pub(super) fn fold_one(&mut self, effect: Effect, fold: &mut Fold<'_>) {
        debug_assert!(effect.time_ms < fold.progress.point_ms, "an earlier effect may still arrive");

        let has_expired = expire(&mut self.base, effect.time_ms, fold.rules);

        let op = effect.op();
        let (expiry_ms, args) = effect.parse();
        let operands = Operands::decode(op, &args);
        let place = Place::from(operands);
        let mut judge = Judge {
            db: self.db,
            key: &self.key,
            effect: &effect,
            op,
            expiry_ms,
            operands,
            place: &place,
            rules: fold.rules,
            progress: fold.progress,
            target: fold.target,
            conflicts: fold.conflicts,
            follows_merge_rules: fold.follows_merge_rules,
        };

        // A conflict keeps the overwritten value, so the earlier writes are judged while the base has it.
        let mut findings = if fold.follows_merge_rules {
            judge.before_run(self.base.as_ref(), &mut self.marks, has_expired)
        } else {
            judge.before_run_v7(self.base.as_ref(), &mut self.marks)
        };

        let existed = self.base.is_some();
        let replaces_path = op.has_path() && replaces(op);
        let old = if replaces_path {
            // The conflicts follow from a comparison of the values before and after.
            self.base.clone()
        } else {
            // A value that is replaced whole is taken out, so that it can be freed lazily.
            self.base.take_if(|_| op.is_whole())
        };
        // A conditional `Del` fails on a missing key, but here `old` has taken the key.
        let is_done = run(&mut self.base, &effect, fold.rules) || (existed && op == Op::Del);

        // Whether a write at a path succeeds is known only afterwards.
        if is_done
            && replaces_path
            && let Place::Path(path) = place
        {
            let edit = Edit::between(old.as_ref(), self.base.as_ref());
            // The object was there already, so this effect has changed nothing and needs no mark.
            if op == Op::JsonObject && edit.has_kept_object(path) {
                return;
            }
            if let Some(marks) = &mut self.marks {
                findings.dropped = judge.list_overwritten_at_path(marks, path, edit);
            }
        }

        let written = self.base.as_ref().filter(|_| is_done && !only_removes(op));
        if !is_done {
            judge.list_effect(Reason::Refused);
        } else if findings.is_too_late || written.is_some_and(|base| judge.is_cut_short(base)) {
            judge.list_effect(Reason::Expires);
        }

        // A write that brings back a key or a member wins against the deletions that it had not seen.
        if written.is_some()
            && !op.sets_ttl()
            && let Some(marks) = &mut self.marks
        {
            marks.undo_deletions(&place, |mark| judge.list_if_overwritten(mark, None));
        }

        let mark_until_ms = match written {
            Some(base) => Some(until(base.expiry_ms)),
            // No TTL can shorten a removal.
            None if is_done && findings.marks_removal => Some(0),
            None => None,
        };
        if let Some(until_ms) = mark_until_ms {
            drop(args);
            let mark = Mark { last: effect, writes: 1, until_ms, created_in: findings.created_in };
            self.marks.get_or_insert_default().add(mark);
        }

        fold.discard(old, findings.dropped);
    }
}

impl Judge<'_> {
    /// Lists the earlier writes that the effect replaces or shortens, and removes the replaced marks.
    /// `has_expired`: the key or some of its members have expired since the previous effect.
    fn before_run(
        &mut self,
        base: Option<&Stored>,
        marks: &mut Option<Box<Marks>>,
        has_expired: bool,
    ) -> Findings {
        // These three read the marks that the effect is about to replace.
        let created_in = self.created_in(base, marks.as_deref());
        let marks_removal = self.marks_removal(marks.as_deref(), created_in);
        let is_too_late = self.is_too_late(base, marks.as_deref(), has_expired);

        let mut dropped = None;
        match (base, marks) {
            (Some(Stored { value, .. }), Some(marks)) if fits(self.op, value) => {
                if replaces_before_run(self.op) {
                    self.list_overwritten_in_part(marks, value);
                    dropped = self.replace_marks(marks, Some(value));
                }
                self.list_shortened(marks);
            }
            // The effect will fail on this type, or no earlier write can lose.
            (Some(_), _) => {}
            // The key was deleted or emptied, and those removals can still lose (R207).
            (None, Some(marks)) if !has_expired => match self.op {
                Op::Put => dropped = self.replace_marks(marks, None),
                _ => marks.keep_deletions(),
            },
            // The marked writes have ended with the key.
            (None, marks) => dropped = marks.take().and_then(|marks| marks.members),
        }

        Findings { created_in, marks_removal, is_too_late, dropped }
    }

    /// The changeset in which the effect's region has created the member or the path that the effect names.
    /// It is 0 if that existed before, or if another region has written it too.
    fn created_in(&self, base: Option<&Stored>, marks: Option<&Marks>) -> u64 {
        let Some(name) = self.operands.name() else { return 0 };

        let earlier = marks.map(|marks| marks.of_member(name)).unwrap_or_default();
        let region = self.effect.region();
        let if_own = |mark: &Mark| if mark.last.region() == region { mark.created_in } else { 0 };
        if let Some(created_in) = earlier.into_iter().map(if_own).min() {
            return created_in;
        }

        inject!(KnownMemberCountsAsNew => return self.effect.origin.number);
        if has_member(base, name, self.rules) { 0 } else { self.effect.origin.number }
    }

    /// Whether the effect is a removal that leaves a mark. [`MARKED_MEMBERS_MAX`] has the exception.
    fn marks_removal(&self, marks: Option<&Marks>, created_in: u64) -> bool {
        if !self.op.is_deletion() {
            return removes_elements(self.op);
        }

        let is_transient = self.target == Target::Rebuild
            && marks.is_some_and(|marks| marks.member_count() > MARKED_MEMBERS_MAX)
            && created_in > self.progress.seen_by_any(self.effect.region());
        !is_transient
    }

    /// Lists the effect itself as lost. No single write has won against it.
    fn list_effect(&mut self, reason: Reason) {
        if reason == Reason::Refused {
            inject!(RefusedEffectUnlisted => return);
        }

        self.list(reason, self.effect.clone(), 1, LostValue::None, None);
    }

    /// Lists the writes of a mark as lost against the effect.
    fn list_mark(&mut self, reason: Reason, mark: &Mark, value: LostValue) {
        debug_assert!(!self.effect.saw(&mark.last), "only concurrent writes conflict");
        if reason == Reason::Overwritten && mark.is_deletion() {
            inject!(LostRemovalUnlisted => return);
        }

        self.list(reason, mark.last.clone(), mark.writes, value, Some(self.effect.clone()));
    }

    fn list(&mut self, reason: Reason, loser: Effect, writes: u64, value: LostValue, winner: Option<Effect>) {
        if reason == Reason::Expires {
            inject!(ShortenedWriteUnlisted => return);
        }

        let conflict = Conflict { db: self.db, key: self.key.clone(), reason, loser, writes, value, winner };
        self.conflicts.add(conflict, self.follows_merge_rules);
    }
}

/// Whether an operation leaves nothing of earlier writes to its place.
fn replaces(op: Op) -> bool {
    use Op::*;
    op.is_whole()
        || op.is_deletion()
        || matches!(op, Ttl | SetRange | SetBits | HSet | SAdd | ZAdd | MemberTtl | JsonSet | JsonObject)
}

/// Whether an operation replaces the marks of its place before it runs. One at a path does so afterwards.
fn replaces_before_run(op: Op) -> bool {
    replaces(op) && !op.has_path()
}
