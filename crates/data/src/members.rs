//! What hashes, sets and sorted sets have in common: members by name, each of which may have a deadline.
//!
//! Only the large form of each type keeps deadlines, so the small ones pay nothing for them. A member that goes takes its deadline
//! along. In a snapshot such a value is of a kind of its own, and its parts are
//!
//! ```text
//! (deadline u64, member) for each one that has a deadline, the earliest first; an empty part; those of the type
//! ```

use std::borrow::Cow;

use crate::{
    collection::{Builder, Collection, Fields},
    rules::Rules,
    small_bytes::SmallBytes,
    types::deadlines::Deadlines,
    value::{Parts, Value},
};

/// Deadlines are told as signed numbers.
const DEADLINES_MS: std::ops::RangeInclusive<u64> = 1..=i64::MAX as u64;

impl Value {
    /// The deadlines of its members, if any has one.
    #[inline]
    pub fn deadlines(&self) -> Option<&Deadlines> {
        let deadlines = match self {
            Self::Hash(hash) => &hash.as_hashed()?.deadlines,
            Self::Set(set) => &set.as_hashed()?.deadlines,
            Self::SortedSet(set) => set.deadlines()?,
            _ => return None,
        };
        (!deadlines.is_empty()).then_some(deadlines)
    }

    /// The deadline of a member, in milliseconds since 1970.
    pub fn deadline_of(&self, member: &[u8]) -> Option<u64> {
        self.deadlines()?.of(member)
    }

    /// How many members it has; other types have none.
    pub fn member_count(&self) -> usize {
        match self {
            Self::Hash(hash) => hash.len(),
            Self::Set(set) => set.len(),
            Self::SortedSet(set) => set.len(),
            _ => 0,
        }
    }

    /// Whether it has this one.
    pub fn has_member(&self, rules: &Rules, member: &[u8]) -> bool {
        match self {
            Self::Hash(hash) => hash.get(rules, member).is_some(),
            Self::Set(set) => set.contains(rules, member),
            Self::SortedSet(set) => set.score(rules, member).is_some(),
            _ => false,
        }
    }

    /// Removes one. False if it is not there.
    pub fn remove_member(&mut self, rules: &Rules, member: &[u8]) -> bool {
        match self {
            Self::Hash(hash) => hash.remove(rules, member),
            Self::Set(set) => set.remove(rules, member),
            Self::SortedSet(set) => set.remove(rules, member),
            _ => false,
        }
    }

    /// Gives a member a deadline. False if it is not there, or that is no time.
    pub fn set_deadline(&mut self, rules: &Rules, member: &[u8], deadline_ms: u64) -> bool {
        DEADLINES_MS.contains(&deadline_ms)
            && self.has_member(rules, member)
            && self.deadlines_mut(rules).map(|deadlines| deadlines.set(member, deadline_ms)).is_some()
    }

    /// Takes a member's deadline away.
    pub fn persist(&mut self, rules: &Rules, member: &[u8]) {
        if self.deadlines().is_some()
            && let Some(deadlines) = self.deadlines_mut(rules)
        {
            deadlines.remove(member);
        }
    }

    /// Removes the members whose deadline is not later than `time_ms`. It may be empty then.
    pub fn expire_members(&mut self, rules: &Rules, time_ms: u64) {
        let due = |value: &Self| {
            let (deadline_ms, member) = value.deadlines()?.iter_from(0).next()?;
            (deadline_ms <= time_ms).then(|| SmallBytes::new(member))
        };
        while let Some(member) = due(self) {
            assert!(self.remove_member(rules, member.as_bytes()), "every deadline belongs to a member");
        }
    }

    /// It is a large one from now on.
    fn deadlines_mut(&mut self, rules: &Rules) -> Option<&mut Deadlines> {
        match self {
            Self::Hash(hash) => hash.deadlines_mut(rules),
            Self::Set(set) => set.deadlines_mut(rules),
            Self::SortedSet(set) => Some(set.deadlines_mut(rules)),
            _ => None,
        }
    }

    fn both_parts(&self) -> (&Deadlines, &dyn Collection) {
        match (self.deadlines(), self.parts_of_type()) {
            (Some(deadlines), Parts::Collection(members)) => (deadlines, members),
            _ => unreachable!("only a value with deadlines is a collection by itself"),
        }
    }
}

/// What [`Value::parts`] gives of a value whose members have deadlines, and of no other.
impl Collection for Value {
    fn layout(&self) -> u8 {
        self.both_parts().1.layout()
    }

    fn field_count(&self) -> usize {
        let (deadlines, members) = self.both_parts();
        deadlines.len() + 1 + members.field_count()
    }

    fn fields_from(&self, start: usize) -> Fields<'_> {
        let (deadlines, members) = self.both_parts();
        let first =
            deadlines.iter_from(start).map(|(ms, member)| [&ms.to_le_bytes(), member].concat().into());
        let between = (start <= deadlines.len()).then(Cow::default);
        Box::new(first.chain(between).chain(members.fields_from(start.saturating_sub(deadlines.len() + 1))))
    }

    fn pieces(&self) -> usize {
        let (deadlines, members) = self.both_parts();
        2 * deadlines.len() + members.pieces()
    }

    fn release(&mut self, max: usize) -> usize {
        Self::release(self, max)
    }
}

/// Makes such a value of its parts.
pub(crate) struct WithDeadlines {
    rules: Rules,
    deadlines: Vec<(u64, SmallBytes)>,
    has_all_deadlines: bool,
    members: Box<dyn Builder>,
}

impl WithDeadlines {
    pub(crate) fn around(members: Box<dyn Builder>, rules: &Rules) -> Box<dyn Builder> {
        Box::new(Self { rules: *rules, deadlines: Vec::new(), has_all_deadlines: false, members })
    }
}

impl Builder for WithDeadlines {
    fn push(&mut self, part: &[u8]) -> bool {
        if self.has_all_deadlines {
            return self.members.push(part);
        }
        match part.split_first_chunk() {
            Some((ms, member)) => self.deadlines.push((u64::from_le_bytes(*ms), SmallBytes::new(member))),
            None if part.is_empty() => self.has_all_deadlines = true,
            None => return false,
        }
        true
    }

    fn finish(self: Box<Self>, layout: u8) -> Option<Value> {
        let mut value = self.members.finish(layout)?;
        for (ms, member) in &self.deadlines {
            value.set_deadline(&self.rules, member.as_bytes(), *ms);
        }
        (value.deadlines()?.len() == self.deadlines.len() && value.layout() == layout).then_some(value)
    }
}
