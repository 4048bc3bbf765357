//! Marks: the folded writes of a key that some region may not have seen. A later effect that replaces one without having seen it is a
//! conflict (R170).
//!
//! There is one mark for each region and place, however many writes it stands for. A place is the whole value, the TTL, a member, or a range
//! of bits. From cluster version 8 on, the removal of a key, of a member or of elements leaves a mark too (R207).

use std::collections::BTreeMap;
use std::ops::Range;

use quorate_data::small_bytes::SmallBytes;
use smallvec::SmallVec;

use super::changeset::Vector;
use super::effect::{Effect, Op, number};
use super::run::removes_elements;
use super::table::RegionId;

/// The approximate memory of a mark without the bytes of its effect.
const MARK_BYTES: usize = 120;

/// The writes of one region to one place.
#[derive(Clone, Debug)]
pub(crate) struct Mark {
    pub(crate) last: Effect,
    pub(crate) writes: u64,
    /// The latest time until which one of them was to last; the maximum without a TTL.
    pub(crate) until_ms: u64,
}

impl Mark {
    pub(crate) fn is_deletion(&self) -> bool {
        self.last.op().is_deletion()
    }

    /// Whether it is a deletion, or the removal of elements. Only a new whole value undoes the latter.
    pub(crate) fn is_removal(&self) -> bool {
        self.is_deletion() || removes_elements(self.last.op())
    }

    fn bytes(&self) -> usize {
        MARK_BYTES + self.last.bytes.heap_bytes()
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
    Bits(Range<u64>),
}

impl<'a> Place<'a> {
    pub(crate) fn of(op: Op, args: &[&'a [u8]]) -> Self {
        use Op::*;
        let bits = |first: u64, count: u64| Self::Bits(first..first.saturating_add(count));
        match (op, args) {
            (Ttl, _) => Self::Ttl,
            (
                HSet | SAdd | ZAdd | ZMax | ZMin | HIncrBy | HIncrByFloat | ZIncrBy | HDel | SRem | ZRem
                | MemberTtl,
                [member, ..],
            ) => Self::Member(member),
            (SetBits, _) => bits(number(args, 0), number(args, 1)),
            (SetRange, [_, part]) => bits(number(args, 0).saturating_mul(8), 8 * part.len() as u64),
            _ => Self::Value,
        }
    }
}

/// The name of a range of bits among the members. Names sort by the first bit.
fn name_of(first: u64, end: u64) -> SmallBytes {
    SmallBytes::new([first.to_be_bytes(), end.to_be_bytes()].as_flattened())
}

type Group = SmallVec<[Mark; 1]>;

/// The marks of one key.
#[derive(Clone, Debug, Default)]
pub(crate) struct Marks {
    /// Those of the whole value and of the TTL.
    whole: Group,
    /// Those of members, or of the bit ranges of a string.
    members: BTreeMap<SmallBytes, Group>,
    /// An upper bound on `until_ms`.
    pub(crate) until_max_ms: u64,
    /// An upper bound on the length of the bit ranges.
    pub(crate) bits_max: u64,
    /// For each region, a lower bound on the changeset numbers of its marks.
    oldest: SmallVec<[(RegionId, u64); 2]>,
    bytes: usize,
}

impl Marks {
    pub(crate) fn is_empty(&self) -> bool {
        self.bytes == 0
    }

    pub(crate) fn bytes(&self) -> usize {
        self.bytes
    }

    pub(crate) fn iter(&self) -> impl Iterator<Item = &Mark> {
        self.whole.iter().chain(self.members.values().flatten())
    }

    /// Adds a mark, or merges it with the one of its region and place.
    pub(crate) fn add(&mut self, mut mark: Mark) {
        let (effect, op) = (mark.last.clone(), mark.last.op());
        let group = match Place::of(op, &effect.parse().1) {
            Place::Value | Place::Ttl => &mut self.whole,
            Place::Member(member) => self.members.entry(SmallBytes::new(member)).or_default(),
            Place::Bits(bits) => {
                self.bits_max = self.bits_max.max(bits.end - bits.start);
                self.members.entry(name_of(bits.start, bits.end)).or_default()
            }
        };
        let kind = |op| (is_ttl(op), removes_elements(op));
        let is_same = |old: &Mark| old.last.region() == effect.region() && kind(old.last.op()) == kind(op);
        if let Some(at) = group.iter().position(is_same) {
            let old = group.remove(at);
            (mark.writes, mark.until_ms) = (mark.writes + old.writes, mark.until_ms.max(old.until_ms));
            self.bytes -= old.bytes();
        }
        (self.bytes, self.until_max_ms) = (self.bytes + mark.bytes(), self.until_max_ms.max(mark.until_ms));
        group.push(mark);
        note_oldest(&mut self.oldest, &effect);
    }

    /// Removes the marks that a write to a place replaces, and calls `lose` with each mark that it replaces at least in part.
    pub(crate) fn replace(&mut self, op: Op, place: &Place<'_>, mut lose: impl FnMut(&Mark)) {
        let mut take = |group: &mut Group, is_replaced: &dyn Fn(&Mark) -> bool| {
            for mark in group.iter().filter(|mark| is_replaced(mark)) {
                lose(mark);
                self.bytes -= mark.bytes();
            }
            group.retain(|mark| !is_replaced(mark));
        };
        match place {
            Place::Value => {
                take(&mut self.whole, &|_| true);
                std::mem::take(&mut self.members).values_mut().for_each(|group| take(group, &|_| true));
            }
            Place::Ttl => take(&mut self.whole, &|mark| is_ttl(mark.last.op())),
            Place::Member(member) => {
                let Some(group) = self.members.get_mut(*member) else { return };
                take(group, &|mark| !is_ttl(op) || is_ttl(mark.last.op()));
                if group.is_empty() {
                    self.members.remove(*member);
                }
            }
            Place::Bits(bits) => {
                let near = name_of(bits.start.saturating_sub(self.bits_max), 0)..name_of(bits.end, 0);
                for name in Vec::from_iter(self.members.range(near).map(|(name, _)| name.clone())) {
                    let (bounds, _) = name.as_bytes().as_chunks::<8>();
                    let &[first, end] = bounds else { continue };
                    let (first, end) = (u64::from_be_bytes(first), u64::from_be_bytes(end));
                    if bits.start <= first && end <= bits.end {
                        for mark in self.members.remove(&name).unwrap_or_default() {
                            lose(&mark);
                            self.bytes -= mark.bytes();
                        }
                    } else if bits.start < end {
                        self.members[&name].iter().for_each(&mut lose);
                    }
                }
            }
        }
    }

    /// Removes the marks of the deletions that a write to a place undoes, and calls `lose` with each.
    pub(crate) fn undo_deletions(&mut self, place: &Place<'_>, mut lose: impl FnMut(&Mark)) {
        let mut take = |group: &mut Group| {
            for mark in group.iter().filter(|mark| mark.is_deletion()) {
                lose(mark);
                self.bytes -= mark.bytes();
            }
            group.retain(|mark| !mark.is_deletion());
            group.is_empty()
        };
        take(&mut self.whole);
        if let Place::Member(member) = place
            && self.members.get_mut(*member).is_some_and(take)
        {
            self.members.remove(*member);
        }
    }

    /// Called while the key is missing. The marks of members stay, because they are those of the removals that have emptied it.
    pub(crate) fn keep_deletions(&mut self) {
        self.bytes -= self.whole.iter().filter(|mark| !mark.is_removal()).map(Mark::bytes).sum::<usize>();
        self.whole.retain(|mark| mark.is_removal());
    }

    /// The marks that are not those of members.
    pub(crate) fn of_key(&self) -> &[Mark] {
        &self.whole
    }

    /// The marks of the writes of the whole value.
    pub(crate) fn of_value(&self) -> impl Iterator<Item = &Mark> {
        self.whole.iter().filter(|mark| !mark.is_removal() && !is_ttl(mark.last.op()))
    }

    /// The number of members that have marks.
    pub(crate) fn member_count(&self) -> usize {
        self.members.len()
    }

    /// Records that the key now expires at `until_ms`, and calls `lose` with each mark that was to last longer.
    pub(crate) fn shorten(&mut self, until_ms: u64, mut lose: impl FnMut(&Mark)) {
        if until_ms < self.until_max_ms {
            self.until_max_ms = until_ms;
            let all = self.whole.iter_mut().chain(self.members.values_mut().flatten());
            for mark in all.filter(|mark| until_ms < mark.until_ms) {
                lose(mark);
                mark.until_ms = until_ms;
            }
        }
    }

    pub(crate) fn of_member(&self, member: &[u8]) -> &[Mark] {
        self.members.get(member).map_or(&[], |group| group)
    }

    /// Whether [`Self::drop_stable`] may find something.
    pub(crate) fn may_have_stable(&self, stable: &Vector) -> bool {
        self.oldest.iter().any(|(region, number)| stable.get(region).is_some_and(|seen| seen >= number))
    }

    /// Drops the marks that all future effects have seen.
    pub(crate) fn drop_stable(&mut self, stable: &Vector) {
        if !self.may_have_stable(stable) {
            return;
        }
        self.whole.retain(|mark| !mark.last.is_in(stable));
        self.members.retain(|_, group| {
            group.retain(|mark| !mark.last.is_in(stable));
            !group.is_empty()
        });
        let mut oldest = SmallVec::new();
        self.iter().for_each(|mark| note_oldest(&mut oldest, &mark.last));
        (self.oldest, self.bytes) = (oldest, self.iter().map(Mark::bytes).sum());
    }
}

fn is_ttl(op: Op) -> bool {
    matches!(op, Op::Ttl | Op::MemberTtl)
}

fn note_oldest(oldest: &mut SmallVec<[(RegionId, u64); 2]>, effect: &Effect) {
    match oldest.iter_mut().find(|(region, _)| *region == effect.region()) {
        Some((_, number)) => *number = effect.origin.number.min(*number),
        None => oldest.push((effect.region(), effect.origin.number)),
    }
}
