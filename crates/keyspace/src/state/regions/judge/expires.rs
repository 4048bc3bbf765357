//! Finds the writes that a concurrent TTL ends early (R168). The TTL may come after the write in timestamp
//! order or before it, and may even have ended the key before the write.

use smallvec::SmallVec;

use super::{Judge, replaces};
use crate::state::regions::conflicts::{LostValue, Reason};
use crate::state::regions::effect::Op;
use crate::state::regions::marks::{Mark, Marks, Place, until};
use crate::state::regions::operands::Operands;
use crate::state::regions::run::{Stored, has_member, only_removes};

impl Judge<'_> {
    /// Lists the earlier writes that the effect makes expire sooner than their writers intended.
    pub(super) fn list_shortened(&mut self, marks: &mut Marks) {
        match (self.op, self.operands) {
            (Op::Ttl, _) => marks.shorten(until(self.expiry_ms), |mark| self.list_if_shortened(mark)),
            (Op::MemberTtl, Operands::Member(member)) => {
                for mark in marks.of_member(member.name) {
                    if until(member.expiry_ms.unsigned()) < until(mark.last.member_expiry_ms()) {
                        self.list_if_shortened(mark);
                    }
                }
            }
            _ => {}
        }
    }

    fn list_if_shortened(&mut self, mark: &Mark) {
        if self.effect.contests(&mark.last) && !mark.is_deletion() {
            self.list_mark(Reason::Expires, mark, LostValue::None);
        }
    }

    /// Whether the effect, which has run on `base`, expires there sooner than it did for its writer.
    pub(super) fn is_cut_short(&self, base: &Stored) -> bool {
        if until(base.expiry_ms) < until(self.expiry_ms) {
            return true;
        }

        let Operands::Member(member) = self.operands else { return false };
        let merged_ms = base.value.expiry_of(member.name).unwrap_or(0);
        until(merged_ms) < until(member.expiry_ms.unsigned())
    }

    /// Whether the effect relies on a key or a member that a concurrent TTL has ended before it.
    /// `has_expired`: the key or some of its members have expired since the previous effect.
    pub(super) fn is_too_late(
        &self,
        base: Option<&Stored>,
        marks: Option<&Marks>,
        has_expired: bool,
    ) -> bool {
        let op = self.op;
        let is_whole = op.is_whole() || matches!((op, self.place), (Op::JsonSet, Place::Path([])));
        let may_have_lost_data = has_expired && !is_whole && !only_removes(op);
        if !op.sets_ttl() && !may_have_lost_data {
            return false;
        }

        let of_member = match self.place {
            Place::Member(member) if !has_member(base, member, self.rules) => {
                marks.map(|marks| marks.of_member(member)).unwrap_or_default()
            }
            _ if base.is_none() => SmallVec::new(),
            // What the effect relies on still exists.
            _ => return false,
        };
        let of_key = marks.map(Marks::of_key).unwrap_or_default();

        // A TTL is only sent for something that exists. Unless a client has removed that, it has expired.
        if op.sets_ttl() {
            let has_key_expired = has_expired && base.is_none();
            return has_key_expired || !of_key.iter().chain(of_member).any(Mark::is_removal);
        }

        let is_unseen_ttl = |mark: &Mark| {
            let may_have_set_ttl = matches!(mark.last.op(), Op::Ttl | Op::Put) || !of_member.is_empty();
            !self.effect.saw(&mark.last) && may_have_set_ttl
        };
        let has_lost_key = base.is_none() && of_key.iter().any(is_unseen_ttl);
        // A write that replaces its member needs nothing of the old one.
        has_lost_key || (!replaces(op) && of_member.iter().copied().any(is_unseen_ttl))
    }
}
