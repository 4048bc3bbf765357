//! Member TTLs: the operations that hashes, sets and sorted sets share for members that expire.
//!
//! Only the large encoding of each type stores expiry times, so small values pay nothing for them. Removing a
//! member also removes its TTL. In a snapshot, a value with TTLs has its own type tag and these fields:
//!
//! ```text
//! (expiry time u64, member) for each member with a TTL, earliest first;
//! an empty field; the fields of the plain type
//! ```

use std::borrow::Cow;

use crate::collection::{Builder, Collection, Fields};
use crate::encodings::EncodingRules;
use crate::small_bytes::SmallBytes;
use crate::types::expirations::Expirations;
use crate::value::{Parts, Value};

/// The valid expiry times. Replies report them as signed integers.
const EXPIRY_RANGE_MS: std::ops::RangeInclusive<u64> = 1..=i64::MAX as u64;

impl Value {
    /// The expiry times of the members, or `None` if no member has a TTL.
    #[inline]
    pub fn expirations(&self) -> Option<&Expirations> {
        let expirations = match self {
            Self::Hash(hash) => &hash.as_hashed()?.expirations,
            Self::Set(set) => &set.as_hashed()?.expirations,
            Self::SortedSet(set) => set.expirations()?,
            _ => return None,
        };
        (!expirations.is_empty()).then_some(expirations)
    }

    /// The expiry time of a member, in Unix milliseconds.
    pub fn expiry_of(&self, member: &[u8]) -> Option<u64> {
        self.expirations()?.of(member)
    }

    /// The number of members of a hash, set or sorted set. 0 for other types.
    pub fn member_count(&self) -> usize {
        match self {
            Self::Hash(hash) => hash.len(),
            Self::Set(set) => set.len(),
            Self::SortedSet(set) => set.len(),
            _ => 0,
        }
    }

    /// Whether this is a hash, a set or a sorted set in a compact encoding.
    #[inline]
    #[must_use]
    pub fn is_compact(&self) -> bool {
        match self {
            Self::Hash(hash) => hash.as_hashed().is_none(),
            Self::Set(set) => set.as_hashed().is_none(),
            Self::SortedSet(set) => set.is_packed(),
            _ => false,
        }
    }

    /// Whether the value contains `member`.
    pub fn has_member(&self, rules: &EncodingRules, member: &[u8]) -> bool {
        match self {
            Self::Hash(hash) => hash.get(rules, member).is_some(),
            Self::Set(set) => set.contains(rules, member),
            Self::SortedSet(set) => set.score(rules, member).is_some(),
            _ => false,
        }
    }

    /// Removes a member. Returns false if it does not exist.
    pub fn remove_member(&mut self, rules: &EncodingRules, member: &[u8]) -> bool {
        match self {
            Self::Hash(hash) => hash.remove(rules, member),
            Self::Set(set) => set.remove(rules, member),
            Self::SortedSet(set) => set.remove(rules, member),
            _ => false,
        }
    }

    /// Sets the expiry time of a member. Returns false if the member does not exist or the time is out of
    /// range.
    pub fn set_expiry(&mut self, rules: &EncodingRules, member: &[u8], expires_at_ms: u64) -> bool {
        EXPIRY_RANGE_MS.contains(&expires_at_ms)
            && self.has_member(rules, member)
            && self.expirations_mut(rules).map(|expirations| expirations.set(member, expires_at_ms)).is_some()
    }

    /// Removes the TTL of a member.
    pub fn persist(&mut self, rules: &EncodingRules, member: &[u8]) {
        if self.expirations().is_some()
            && let Some(expirations) = self.expirations_mut(rules)
        {
            expirations.remove(member);
        }
    }

    /// Removes the members that expire at or before `time_ms`. This can leave the value empty.
    pub fn expire_members(&mut self, rules: &EncodingRules, time_ms: u64) {
        let due = |value: &Self| {
            let (expires_at_ms, member) = value.expirations()?.iter_from(0).next()?;
            (expires_at_ms <= time_ms).then(|| SmallBytes::new(member))
        };
        while let Some(member) = due(self) {
            assert!(self.remove_member(rules, member.as_bytes()), "every expiry time belongs to a member");
        }
    }

    /// Converts the value to its large encoding and returns its expiry times.
    fn expirations_mut(&mut self, rules: &EncodingRules) -> Option<&mut Expirations> {
        match self {
            Self::Hash(hash) => hash.expirations_mut(rules),
            Self::Set(set) => set.expirations_mut(rules),
            Self::SortedSet(set) => Some(set.expirations_mut(rules)),
            _ => None,
        }
    }

    fn both_parts(&self) -> (&Expirations, &dyn Collection) {
        match (self.expirations(), self.parts_without_ttls()) {
            (Some(expirations), Parts::Collection(members)) => (expirations, members),
            _ => unreachable!("only a value with member TTLs is used as a collection directly"),
        }
    }
}

/// Valid only for a value with member TTLs. [`Value::parts`] returns it for no other value.
impl Collection for Value {
    fn layout(&self) -> u8 {
        self.both_parts().1.layout()
    }

    fn field_count(&self) -> usize {
        let (expirations, members) = self.both_parts();
        expirations.len() + 1 + members.field_count()
    }

    fn fields_from(&self, start: usize) -> Fields<'_> {
        let (expirations, members) = self.both_parts();
        let first =
            expirations.iter_from(start).map(|(ms, member)| [&ms.to_le_bytes(), member].concat().into());
        let between = (start <= expirations.len()).then(Cow::default);
        Box::new(first.chain(between).chain(members.fields_from(start.saturating_sub(expirations.len() + 1))))
    }
}

/// Rebuilds a value with member TTLs from its snapshot fields.
pub(crate) struct MemberTtlBuilder {
    rules: EncodingRules,
    expirations: Vec<(u64, SmallBytes)>,
    has_all_expirations: bool,
    members: Box<dyn Builder>,
}

impl MemberTtlBuilder {
    pub(crate) fn wrap(members: Box<dyn Builder>, rules: &EncodingRules) -> Box<dyn Builder> {
        Box::new(Self { rules: *rules, expirations: Vec::new(), has_all_expirations: false, members })
    }
}

impl Builder for MemberTtlBuilder {
    fn push(&mut self, part: &[u8]) -> bool {
        if self.has_all_expirations {
            return self.members.push(part);
        }
        match part.split_first_chunk() {
            Some((ms, member)) => self.expirations.push((u64::from_le_bytes(*ms), SmallBytes::new(member))),
            None if part.is_empty() => self.has_all_expirations = true,
            None => return false,
        }
        true
    }

    fn finish(self: Box<Self>, layout: u8) -> Option<Value> {
        let mut value = self.members.finish(layout)?;
        for (ms, member) in &self.expirations {
            value.set_expiry(&self.rules, member.as_bytes(), *ms);
        }
        (value.expirations()?.len() == self.expirations.len() && value.layout() == layout).then_some(value)
    }
}
