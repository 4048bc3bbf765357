//! The effects of cluster version 7. They are frozen, because all replicas must derive the same changesets
//! from the entries of that version.
//!
//! A command has no condition, all effects are replayed, and an effect says nothing of what it has replaced.

use quorate_data::random::Random;
use quorate_data::types::queue::Queue;

use super::lists::{ListChange, Removal};
use super::{Cause, KeyEffects, text};
use crate::command::{Change, Effects, Region};
use crate::state::regions::effect::Op;

const POP: Removal = Removal { front: Op::LPop, back: Op::RPop };
const TRIM: Removal = Removal { front: Op::LTrim, back: Op::RTrim };

impl<'a> Cause<'a> {
    pub(in crate::regions) fn new_v7(
        effects: &'static Effects,
        db: usize,
        args: &'a [&'a [u8]],
        random: Random,
    ) -> Self {
        Self::plain(effects, Region::released(effects, args), db, args, random)
    }
}

impl KeyEffects<'_> {
    pub(super) fn ttl_v7(&mut self) -> bool {
        self.put(Op::Ttl, &[])
    }

    pub(super) fn member_ttl_v7(&mut self, name: &[u8], expiry_ms: u64) -> bool {
        self.put(Op::MemberTtl, &[name, b"", text(expiry_ms).as_bytes()])
    }

    /// An eviction is a deletion too.
    pub(super) fn deletion_v7(&mut self) -> bool {
        self.put(Op::Del, &[])
    }

    pub(super) fn queue_v7(&mut self, old: &Queue, new: &Queue) -> bool {
        self.put(Op::Queue, &[&new.delta_from(old)])
    }
}

impl ListChange<'_, '_> {
    pub(super) fn describe_v7(&self, out: &mut KeyEffects<'_>) -> bool {
        match self.cause.effects.change {
            // An index means nothing in another region's list, so the whole list is sent.
            Change::SetElement if self.is_shared => false,
            Change::SetElement => out.put(Op::LSet, &[text(self.index()).as_bytes(), self.element()]),
            Change::RemoveElements => {
                let op = if self.removes_from_back() { TRIM.back } else { TRIM.front };
                out.put(op, &vec![self.element(); self.gone()])
            }
            Change::Trim => self.trim(out, TRIM),
            _ => self.pop_or_move(out, POP),
        }
    }
}
