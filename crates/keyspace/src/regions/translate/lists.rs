//! Derives the effects on lists. Positions differ between regions, so an effect names the elements that it
//! has removed (R164).

use quorate_data::number::parse_i64;
use quorate_data::types::list::{End, List};

use super::{Cause, KeyEffects, text};
use crate::command::Change;
use crate::state::regions::effect::Op;
use crate::state::regions::lists::is_distinct;

/// The operations that remove elements from each end.
#[derive(Clone, Copy)]
pub(super) struct Removal {
    pub(super) front: Op,
    pub(super) back: Op,
}

const POP: Removal = Removal { front: Op::PopFront, back: Op::PopBack };
const TRIM: Removal = Removal { front: Op::TrimFront, back: Op::TrimBack };

/// A list before and after a command of [`Region::List`](crate::command::Region::List). A missing one is
/// empty.
pub(super) struct ListChange<'a, 'c> {
    pub(super) cause: &'a Cause<'c>,
    pub(super) key: &'a [u8],
    pub(super) old: &'a List,
    pub(super) new: &'a List,
    pub(super) is_shared: bool,
}

/// A method that returns false cannot describe the change.
impl ListChange<'_, '_> {
    pub(super) fn describe(&self, out: &mut KeyEffects<'_>) -> bool {
        let args = self.cause.args;

        match self.cause.effects.change {
            Change::SetElement => self.replacement(out),
            Change::RemoveElements => {
                let gone = self.gone() as i64;
                let count = if self.removes_from_back() { -gone } else { gone };
                gone == 0 || out.put(Op::LRem, &[text(count).as_bytes(), self.element()])
            }
            Change::Trim if self.cause.is_cap() => out.put(Op::Cap, &args[2..]),
            Change::Trim => self.trim(out, TRIM),
            _ => self.pop_or_move(out, POP),
        }
    }

    /// The number of elements that the list has lost.
    pub(super) fn gone(&self) -> usize {
        self.old.len().saturating_sub(self.new.len())
    }

    /// The element of LSET or LREM.
    pub(super) fn element(&self) -> &[u8] {
        self.cause.args[3]
    }

    /// The index of LSET, counted from the front.
    pub(super) fn index(&self) -> usize {
        parse_i64(self.cause.args[2]).unwrap_or(0).rem_euclid(self.new.len().max(1) as i64) as usize
    }

    /// Whether the count of LREM is negative.
    pub(super) fn removes_from_back(&self) -> bool {
        self.cause.args[2].starts_with(b"-")
    }

    /// LSET. The old element and the old length let another region find the element after it has moved.
    fn replacement(&self, out: &mut KeyEffects<'_>) -> bool {
        let index = self.index();
        let old_len = if self.is_shared && is_distinct(self.old, index) { self.old.len() } else { 0 };

        match self.old.get(index) {
            Some(replaced) => out.put(
                Op::LReplace,
                &[text(index).as_bytes(), self.element(), replaced, text(old_len).as_bytes()],
            ),
            None => out.put(Op::LSet, &[text(index).as_bytes(), self.element()]),
        }
    }

    /// LTRIM, as the elements that it has removed from each end.
    pub(super) fn trim(&self, out: &mut KeyEffects<'_>, removal: Removal) -> bool {
        let start = parse_i64(self.cause.args[2]).unwrap_or(0);
        let start = if start < 0 { start.saturating_add(self.old.len() as i64) } else { start };
        let at_front = start.clamp(0, self.gone() as i64) as usize;
        let at_back = self.gone() - at_front;

        self.remove(out, removal, End::Front, at_front) && self.remove(out, removal, End::Back, at_back)
    }

    /// A pop, or a move for which this key is the source, the destination or both.
    pub(super) fn pop_or_move(&self, out: &mut KeyEffects<'_>, removal: Removal) -> bool {
        let args = self.cause.args;
        let (from, to) = self.cause.effects.ends.of(args);
        let Some(to) = to else { return self.remove(out, removal, from, self.gone()) };

        let is_source = self.key == args[1];
        if is_source {
            self.remove(out, removal, from, 1);
        }

        let is_destination = self.key == args[2];
        let push = if to == End::Front { Op::LPush } else { Op::RPush };
        !is_destination || self.new.peek(to).is_some_and(|element| out.put(push, &[element]))
    }

    /// Names `count` elements at one end of the old list, from the outside in.
    fn remove(&self, out: &mut KeyEffects<'_>, removal: Removal, end: End, count: usize) -> bool {
        let elements = match end {
            End::Front => Vec::from_iter(self.old.range(0, count)),
            End::Back => self.old.range(self.old.len() - count, count).rev().collect(),
        };
        let op = if end == End::Front { removal.front } else { removal.back };
        elements.is_empty() || out.put(op, &elements)
    }
}
