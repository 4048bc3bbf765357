//! Marks: the folded writes of a key that some region may not have seen. A later effect that replaces one
//! without having seen it is a conflict (R170).
//!
//! There is one mark for each region and place, however many writes it stands for. A place is the whole
//! value, the TTL, a member, a JSON path, or a range of bits. From cluster version 8 on, the removal of a
//! key, of a member or of elements leaves a mark too (R207).

mod members;

use std::ops::Range;

use quorate_data::small_bytes::SmallBytes;
use quorate_memory::{Footprint, Mover, Visitor};
use smallvec::SmallVec;

use super::changeset::Vector;
use super::effect::{Effect, Op};
use super::operands::Operands;
use super::run::removes_elements;

pub(crate) use members::MemberMarks;

/// The approximate memory of a mark without the bytes of its effect.
const MARK_BYTES: usize = 120;

/// The writes of one region to one place.
#[derive(Clone, Debug)]
pub(crate) struct Mark {
    pub(crate) last: Effect,
    pub(crate) writes: u64,
    /// The latest time until which one of them was to last; the maximum without a TTL.
    pub(crate) until_ms: u64,
    /// The changeset in which the first of them has created its member, or 0. From cluster version 8 on.
    pub(crate) created_in: u64,
}

impl Footprint for Mark {
    fn visit<'a>(&'a self, visitor: &mut Visitor<'a>) {
        self.last.bytes.visit(visitor);
    }

    fn relocate(&mut self, _: &mut Mover) {}
}

impl Mark {
    pub(crate) fn is_deletion(&self) -> bool {
        self.last.op().is_deletion()
    }

    /// Whether it is a deletion, or the removal of elements. Only a new whole value undoes the latter.
    pub(crate) fn is_removal(&self) -> bool {
        self.is_deletion() || removes_elements(self.last.op())
    }

    fn is_ttl(&self) -> bool {
        self.last.op().sets_ttl()
    }

    fn bytes(&self) -> usize {
        MARK_BYTES + self.last.bytes.heap_bytes()
    }

    /// Calls `lose` if it was to last beyond `until_ms`.
    fn shorten(&mut self, until_ms: u64, lose: &mut impl FnMut(&Self)) {
        if until_ms < self.until_ms {
            lose(self);
            self.until_ms = until_ms;
        }
    }
}

/// An expiry time as a comparable number.
pub(crate) fn until(expiry_ms: u64) -> u64 {
    if expiry_ms == 0 { u64::MAX } else { expiry_ms }
}

/// The part of a key that an effect writes.
pub(crate) enum Place<'a> {
    Value,
    Ttl,
    Member(&'a [u8]),
    /// It includes the paths below it.
    Path(&'a [u8]),
    Bits(Range<u64>),
}

impl<'a> Place<'a> {
    /// The place of an operation with these arguments.
    pub(crate) fn of(op: Op, args: &[&'a [u8]]) -> Self {
        Operands::decode(op, args).into()
    }
}

impl<'a> From<Operands<'a, '_>> for Place<'a> {
    #[inline]
    fn from(operands: Operands<'a, '_>) -> Self {
        let range = |first: u64, count: u64| Self::Bits(first..first.saturating_add(count));

        match operands {
            Operands::Ttl => Self::Ttl,
            Operands::Member(member) => Self::Member(member.name),
            Operands::Json { path, .. } | Operands::JsonAppend { path, .. } => Self::Path(path),
            Operands::SetBits { offset, bits, .. } => range(offset.unsigned(), bits.unsigned()),
            Operands::SetRange { offset, part } => {
                range(offset.unsigned().saturating_mul(8), 8 * part.len() as u64)
            }
            _ => Self::Value,
        }
    }
}

impl Effect {
    /// The part of its key that it writes.
    pub(crate) fn place(&self) -> Place<'_> {
        Place::of(self.op(), &self.args())
    }
}

/// The name of a range of bits among the members. Names sort by the first bit.
fn name_of(first: u64, end: u64) -> SmallBytes {
    SmallBytes::new([first.to_be_bytes(), end.to_be_bytes()].as_flattened())
}

type Group = SmallVec<Mark, 1>;

/// The marks of one key.
#[derive(Clone, Debug, Default)]
pub(crate) struct Marks {
    /// Those of the whole value and of the TTL.
    whole: Group,
    /// Not empty.
    pub(crate) members: Option<Box<MemberMarks>>,
    /// An upper bound on `until_ms`.
    pub(crate) until_max_ms: u64,
    /// An upper bound on the length of the bit ranges.
    pub(crate) bits_max: u64,
}

impl Marks {
    pub(crate) fn is_empty(&self) -> bool {
        self.whole.is_empty() && self.members.is_none()
    }

    pub(crate) fn bytes(&self) -> usize {
        self.whole.iter().map(Mark::bytes).chain(self.members.as_deref().map(MemberMarks::bytes)).sum()
    }

    /// Removes and returns those marks of a member, or else of the key, that `is_taken` accepts.
    fn take(&mut self, member: Option<&[u8]>, is_taken: impl Fn(&Mark) -> bool) -> Group {
        let mut taken = Group::new();
        match (member, &mut self.members) {
            (Some(name), Some(members)) => taken = members.take(name, is_taken),
            (Some(_), None) => {}
            (None, _) => {
                while let Some(at) = self.whole.iter().position(&is_taken) {
                    taken.push(self.whole.remove(at));
                }
            }
        }
        self.members.take_if(|members| members.len() == 0);
        taken
    }

    /// Adds a mark, or merges it with the one of its region and place.
    pub(crate) fn add(&mut self, mut mark: Mark) {
        let name = match mark.last.place() {
            Place::Value | Place::Ttl => None,
            Place::Member(member) | Place::Path(member) => Some(SmallBytes::new(member)),
            Place::Bits(bits) => {
                self.bits_max = self.bits_max.max(bits.end - bits.start);
                Some(name_of(bits.start, bits.end))
            }
        };

        // A write, a TTL and a removal of elements lose against different effects, so each has its own mark.
        let kind = |mark: &Mark| {
            let op = mark.last.op();
            (mark.last.region(), op.sets_ttl(), removes_elements(op))
        };
        let own_kind = kind(&mark);
        for old in self.take(name.as_ref().map(SmallBytes::as_bytes), |old| kind(old) == own_kind) {
            mark.writes += old.writes;
            mark.until_ms = mark.until_ms.max(old.until_ms);
        }

        self.until_max_ms = self.until_max_ms.max(mark.until_ms);
        match (name, &mut self.members) {
            (None, _) => self.whole.push(mark),
            (Some(name), Some(members)) => members.push(name, mark),
            (Some(name), members) => *members = Some(Box::new(MemberMarks::new(name, mark))),
        }
    }

    /// Removes the marks that an effect on a place replaces. It calls `lose` with each that the effect has
    /// not seen and replaces at least in part, and possibly with those that it has seen. Returns the marks
    /// that the caller must free.
    #[must_use]
    pub(crate) fn replace(
        &mut self,
        effect: &Effect,
        place: &Place<'_>,
        mut lose: impl FnMut(&Mark),
    ) -> Option<Box<MemberMarks>> {
        match place {
            Place::Value => {
                std::mem::take(&mut self.whole).iter().for_each(&mut lose);
                return self.members.take().inspect(|members| members.visit_unseen(effect, lose));
            }
            Place::Ttl => self.take(None, Mark::is_ttl).iter().for_each(lose),
            Place::Member(member) => {
                let is_replaced = |mark: &Mark| !effect.op().sets_ttl() || mark.is_ttl();
                self.take(Some(member), is_replaced).iter().for_each(lose);
            }
            Place::Path([]) => {
                // A new root replaces the whole document, but keeps the key's TTL.
                self.take(None, |mark| !mark.is_ttl()).iter().for_each(&mut lose);
                return self.members.take().inspect(|members| members.visit_unseen(effect, lose));
            }
            Place::Path(path) => {
                for name in self.members.as_ref()?.names_with_prefix(path) {
                    self.take(Some(name.as_bytes()), |_| true).iter().for_each(&mut lose);
                }
            }
            Place::Bits(bits) => self.replace_bits(bits, lose),
        }
        None
    }

    /// Calls `lose` with the marks that overlap a range of bits. Those that reach beyond it stay, because
    /// their other bits can still lose.
    fn replace_bits(&mut self, bits: &Range<u64>, mut lose: impl FnMut(&Mark)) {
        let Some(members) = &self.members else { return };

        // No range that starts earlier is long enough to overlap.
        let near = name_of(bits.start.saturating_sub(self.bits_max), 0)..name_of(bits.end, 0);
        for name in members.names_in(&near) {
            let (bounds, _) = name.as_bytes().as_chunks::<8>();
            let &[first, end] = bounds else { continue };
            let marked = u64::from_be_bytes(first)..u64::from_be_bytes(end);

            if bits.start <= marked.start && marked.end <= bits.end {
                self.take(Some(name.as_bytes()), |_| true).iter().for_each(&mut lose);
            } else if bits.start < marked.end {
                self.of_member(name.as_bytes()).into_iter().for_each(&mut lose);
            }
        }
    }

    /// Removes the marks of the deletions that a write to the key or to a member undoes, and calls `lose`
    /// with each.
    pub(crate) fn undo_deletions(&mut self, place: &Place<'_>, mut lose: impl FnMut(&Mark)) {
        self.take(None, Mark::is_deletion).iter().for_each(&mut lose);
        if let Place::Member(member) = place {
            self.take(Some(member), Mark::is_deletion).iter().for_each(lose);
        }
    }

    /// Called while the key is missing. The marks of members stay, because they are those of the removals
    /// that have emptied it.
    pub(crate) fn keep_deletions(&mut self) {
        self.whole.retain(|mark| mark.is_removal());
    }

    /// The marks that are not those of members.
    pub(crate) fn of_key(&self) -> &[Mark] {
        &self.whole
    }

    /// The marks of the writes of the whole value.
    pub(crate) fn of_value(&self) -> impl Iterator<Item = &Mark> {
        self.whole.iter().filter(|mark| !mark.is_removal() && !mark.is_ttl())
    }

    pub(crate) fn of_member(&self, member: &[u8]) -> SmallVec<&Mark, 2> {
        self.members.iter().flat_map(|members| members.of(member)).map(|(_, mark)| mark).collect()
    }

    /// The marks of all members, from a position on.
    pub(crate) fn of_members(&self, at: usize) -> impl Iterator<Item = &Mark> {
        self.members.iter().flat_map(move |members| members.iter_from(at)).map(|(_, mark)| mark)
    }

    /// The number of the marks of all members.
    pub(crate) fn member_count(&self) -> usize {
        self.members.as_ref().map_or(0, |members| members.len())
    }

    /// Records that the key now expires at `until_ms`, and calls `lose` with each mark that was to last
    /// longer.
    pub(crate) fn shorten(&mut self, until_ms: u64, mut lose: impl FnMut(&Mark)) {
        if until_ms < self.until_max_ms {
            self.until_max_ms = until_ms;
            self.whole.iter_mut().for_each(|mark| mark.shorten(until_ms, &mut lose));
            self.members.iter_mut().for_each(|members| members.shorten(until_ms, &mut lose));
        }
    }

    /// Whether [`Self::drop_stable`] would find something.
    pub(crate) fn has_stable(&self, stable: &Vector) -> bool {
        self.whole.iter().any(|mark| mark.last.is_in(stable))
            || self.members.as_ref().is_some_and(|members| members.next_stable(stable).is_some())
    }

    /// Drops the marks that all future effects have seen. Each member takes one from `budget`.
    pub(crate) fn drop_stable(&mut self, stable: &Vector, budget: &mut u64) {
        self.whole.retain(|mark| !mark.last.is_in(stable));
        while *budget > 0
            && let Some(name) = self.members.as_ref().and_then(|members| members.next_stable(stable)).cloned()
        {
            self.take(Some(name.as_bytes()), |mark| mark.last.is_in(stable));
            *budget -= 1;
        }
    }
}
