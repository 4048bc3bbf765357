//! The set type.
//!
//! As in Redis, there are three encodings. A small set of integers is a sorted array (`ints`). Any other
//! small set is packed and keeps its insertion order. A set that exceeds the thresholds is ordered by member
//! hash, and does not convert back when single members are removed. OBJECT ENCODING exposes the encoding, so
//! it is part of the state.
//!
//! `algebra` has the set operations, and `builder` restores a set from a snapshot.

mod algebra;
mod builder;
mod ints;

use std::borrow::Cow;

use quorate_memory::{Footprint, Mover, Visitor};

use self::ints::IntSet;
use super::expirations::Expirations;
use crate::collection::{Builder, Collection, Fields};
use crate::encodings::EncodingRules;
use crate::listpack::Text;
use crate::number::{I64_TEXT_BYTES_MAX, parse_i64};
use crate::packed::{self, Packed};
use crate::tree::Range;
use crate::types::hashed::{Entry, Hashed};

pub use self::algebra::{difference, intersection, union};

const LAYOUT_INTS: u8 = 0;
const LAYOUT_PACKED: u8 = 1;
const LAYOUT_HASHED: u8 = 2;

/// Redis's hard limit for one listpack, regardless of the thresholds.
const PACKED_BYTES_MAX: usize = 1 << 30;

/// Redis's hard limit for one intset, regardless of the threshold.
const INTS_MAX: usize = 1 << 30;

/// A removal rebuilds the set if it removes at least this many times as many members as remain.
const REBUILD_FACTOR: usize = 5;

/// A set value. It occupies 16 bytes, so a small set needs only the allocation for its members.
#[derive(Clone, Debug)]
pub struct Set(Stored);

#[derive(Clone, Debug)]
enum Stored {
    /// The bytes of an intset or of [`Packed`]. The first byte distinguishes them.
    Small(Box<[u8]>),
    Hashed(Box<Hashed>),
}

/// The owned form of a set, used while it is being modified.
enum Repr {
    Ints(IntSet),
    Packed(Packed),
    Hashed(Box<Hashed>),
}

/// The borrowed form of a set, used for reading.
enum View<'a> {
    Ints(ints::View<'a>),
    Packed(packed::Iter<'a>),
    Hashed(&'a Hashed),
}

impl From<Repr> for Set {
    fn from(repr: Repr) -> Self {
        Self(match repr {
            Repr::Ints(ints) => Stored::Small(ints.into_bytes()),
            Repr::Packed(packed) => Stored::Small(packed.into_bytes()),
            Repr::Hashed(hashed) => Stored::Hashed(hashed),
        })
    }
}

/// A member in its stored form.
#[derive(Clone, Copy, Debug)]
pub enum Member<'a> {
    /// An integer, which stands for its canonical text.
    Int(i64),
    /// Raw bytes.
    Bytes(&'a [u8]),
    /// Bytes whose hash is known.
    Hashed(&'a Entry),
}

impl<'a> Member<'a> {
    /// The bytes of the member. An integer is formatted into `scratch`.
    pub fn bytes<'b>(self, scratch: &'b mut [u8; I64_TEXT_BYTES_MAX]) -> &'b [u8]
    where
        'a: 'b,
    {
        match self {
            Self::Int(int) => {
                let mut buffer = itoa::Buffer::new();
                let text = buffer.format(int).as_bytes();
                scratch[..text.len()].copy_from_slice(text);
                &scratch[..text.len()]
            }
            Self::Bytes(bytes) => bytes,
            Self::Hashed(entry) => entry.key(),
        }
    }

    /// The member as an integer, if it is the canonical text of one.
    fn as_i64(self) -> Option<i64> {
        match self {
            Self::Int(int) => Some(int),
            Self::Bytes(bytes) => parse_i64(bytes),
            Self::Hashed(entry) => parse_i64(entry.key()),
        }
    }

    fn hash(self, rules: &EncodingRules, bytes: &[u8]) -> u64 {
        match self {
            Self::Int(_) | Self::Bytes(_) => rules.hash(bytes),
            Self::Hashed(entry) => entry.hash(),
        }
    }
}

impl Default for Set {
    fn default() -> Self {
        Repr::Ints(IntSet::default()).into()
    }
}

impl Set {
    /// Creates an empty set that is about to receive `members` members, starting with `first`. As in Redis,
    /// these two choose the encoding, even if some members repeat.
    pub fn for_members(rules: &EncodingRules, first: &[u8], members: usize) -> Self {
        if parse_i64(first).is_some() && members <= rules.set_ints_max {
            Self::default()
        } else if members <= rules.set_entries_max {
            Self::packed()
        } else {
            Repr::Hashed(Box::default()).into()
        }
    }

    /// Builds in one step what [`Self::for_members`] and [`Self::add`] would build. `None` unless the set is
    /// packed from the first member on and all members are distinct.
    pub(crate) fn packed_of(rules: &EncodingRules, members: &[Text<'_>]) -> Option<Self> {
        let fits = parse_i64(members.first()?).is_none()
            && members.len() <= rules.set_entries_max
            && members.iter().all(|member| member.len() <= rules.set_value_max);
        let is_valid = |packed: &Packed| packed.memory_bytes() <= PACKED_BYTES_MAX && packed.all_distinct(1);
        Some(Repr::Packed(fits.then(|| Packed::of(members)).filter(is_valid)?).into())
    }

    fn packed() -> Self {
        Repr::Packed(Packed::new()).into()
    }

    fn view(&self) -> View<'_> {
        match &self.0 {
            Stored::Small(bytes) => {
                ints::View::of(bytes).map_or_else(|| View::Packed(packed::Iter::of(bytes)), View::Ints)
            }
            Stored::Hashed(hashed) => View::Hashed(hashed),
        }
    }

    fn change<R>(&mut self, change: impl FnOnce(&mut Repr) -> R) -> R {
        let mut repr = match &mut self.0 {
            Stored::Small(bytes) => {
                let is_ints = ints::View::of(bytes).is_some();
                let bytes = std::mem::take(bytes);
                if is_ints {
                    Repr::Ints(IntSet::from_bytes(bytes))
                } else {
                    Repr::Packed(Packed::from_bytes(bytes))
                }
            }
            Stored::Hashed(_) => match std::mem::replace(&mut self.0, Stored::Small(Box::default())) {
                Stored::Hashed(hashed) => Repr::Hashed(hashed),
                Stored::Small(_) => unreachable!("the set was just matched as hashed"),
            },
        };
        let result = change(&mut repr);
        *self = repr.into();
        result
    }

    /// Number of members.
    #[must_use]
    pub fn len(&self) -> usize {
        match self.view() {
            View::Ints(ints) => ints.len(),
            View::Packed(strings) => strings.len(),
            View::Hashed(hashed) => hashed.len(),
        }
    }

    /// Whether the set has no members.
    #[must_use]
    pub fn is_empty(&self) -> bool {
        self.len() == 0
    }

    /// The name that `OBJECT ENCODING` reports.
    #[must_use]
    pub fn encoding(&self) -> &'static str {
        match self.view() {
            View::Ints(_) => "intset",
            View::Packed(_) => "listpack",
            View::Hashed(_) => "hashtable",
        }
    }

    /// Approximate memory usage in bytes.
    #[must_use]
    pub fn memory_bytes(&self) -> usize {
        /// Allocator overhead.
        const OVERHEAD_BYTES: usize = 8;
        match &self.0 {
            Stored::Small(bytes) => OVERHEAD_BYTES + bytes.len(),
            Stored::Hashed(hashed) => hashed.memory_bytes(),
        }
    }

    /// Chooses the encoding before `members` members are added, even if some of them already exist.
    pub fn prepare_for(&mut self, rules: &EncodingRules, members: usize) {
        let too_many = match self.view() {
            View::Ints(_) => members > rules.set_ints_max,
            View::Packed(_) => members > rules.set_entries_max,
            View::Hashed(_) => false,
        };
        if too_many {
            self.make_hashed(rules);
        }
    }

    /// Whether the set contains `member`.
    pub fn contains(&self, rules: &EncodingRules, member: &[u8]) -> bool {
        self.has(rules, Member::Bytes(member))
    }

    fn has(&self, rules: &EncodingRules, member: Member<'_>) -> bool {
        let mut scratch = [0; _];
        match self.view() {
            View::Ints(ints) => member.as_i64().is_some_and(|int| ints.position(int).is_ok()),
            View::Packed(mut strings) => {
                let bytes = member.bytes(&mut scratch);
                strings.any(|string| string == bytes)
            }
            View::Hashed(hashed) => {
                let bytes = member.bytes(&mut scratch);
                hashed.get(member.hash(rules, bytes), bytes).is_some()
            }
        }
    }

    /// Adds a member. Returns false if it already exists.
    pub fn add(&mut self, rules: &EncodingRules, member: &[u8]) -> bool {
        self.put(rules, Member::Bytes(member))
    }

    fn put(&mut self, rules: &EncodingRules, member: Member<'_>) -> bool {
        self.change(|repr| repr.put(rules, member))
    }

    /// Removes a member. Returns false if it does not exist.
    pub fn remove(&mut self, rules: &EncodingRules, member: &[u8]) -> bool {
        self.take(rules, Member::Bytes(member))
    }

    fn take(&mut self, rules: &EncodingRules, member: Member<'_>) -> bool {
        self.change(|repr| repr.take(rules, member))
    }

    /// All members.
    pub fn iter(&self) -> Iter<'_> {
        match self.view() {
            View::Ints(ints) => Iter::Ints(ints, 0..ints.len()),
            View::Packed(strings) => Iter::Packed(strings),
            View::Hashed(hashed) => Iter::Hashed(hashed.iter_from(0)),
        }
    }

    /// The members at these ascending positions.
    pub fn at<'a>(&'a self, positions: &'a [usize]) -> Box<dyn Iterator<Item = Member<'a>> + 'a> {
        match self.view() {
            View::Ints(ints) => {
                Box::new(positions.iter().map(move |&position| Member::Int(ints.get(position))))
            }
            View::Packed(mut strings) => {
                let mut at = 0;
                Box::new(positions.iter().filter_map(move |&position| {
                    let string = strings.nth(position - at);
                    at = position + 1;
                    string.map(Member::Bytes)
                }))
            }
            View::Hashed(hashed) => {
                let entries = positions.iter().filter_map(|&position| hashed.at(position));
                Box::new(entries.map(Member::Hashed))
            }
        }
    }

    /// Removes the members at these ascending positions. At least one member must remain.
    ///
    /// As in Redis, a set that loses most of its members is rebuilt from the rest, and may return to a small
    /// encoding.
    pub fn remove_at(&mut self, rules: &EncodingRules, positions: &[usize]) {
        let stay = self.len() - positions.len();
        if stay * REBUILD_FACTOR <= positions.len()
            && self.as_hashed().is_none_or(|hashed| hashed.expirations.is_empty())
        {
            let mut gone = positions.iter().peekable();
            let rest =
                self.iter().enumerate().filter(|(i, _)| gone.next_if(|&&position| position == *i).is_none());
            let mut set = if matches!(self.view(), View::Ints(_)) { Self::default() } else { Self::packed() };
            for (_, member) in rest {
                set.put(rules, member);
            }
            *self = set;
            return;
        }
        let positions = positions.iter().rev();
        self.change(|repr| match repr {
            Repr::Ints(ints) => positions.for_each(|&position| ints.remove(position)),
            Repr::Packed(packed) => positions.for_each(|&position| packed.remove(position, 1)),
            Repr::Hashed(hashed) => positions.for_each(|&position| hashed.remove_at(position)),
        });
    }

    /// The table of a large set. `None` for a small set, which SSCAN returns in one call.
    pub fn as_hashed(&self) -> Option<&Hashed> {
        match &self.0 {
            Stored::Small(_) => None,
            Stored::Hashed(hashed) => Some(hashed),
        }
    }

    pub(crate) fn expirations_mut(&mut self, rules: &EncodingRules) -> Option<&mut Expirations> {
        if self.as_hashed().is_none() {
            self.make_hashed(rules);
        }
        match &mut self.0 {
            Stored::Small(_) => None,
            Stored::Hashed(hashed) => Some(&mut hashed.expirations),
        }
    }

    fn make_hashed(&mut self, rules: &EncodingRules) {
        self.change(|repr| repr.make_hashed(rules));
    }

    /// Converts to an intset if all members are integers and their number is within the threshold.
    fn try_make_ints(&mut self, rules: &EncodingRules) {
        if matches!(self.view(), View::Ints(_)) || self.len() > rules.set_ints_max.min(INTS_MAX) {
            return;
        }
        let ints: Option<Vec<i64>> = self.iter().map(Member::as_i64).collect();
        if let Some(mut ints) = ints {
            ints.sort_unstable();
            *self = Repr::Ints(IntSet::from_sorted(&ints)).into();
        }
    }

    /// Returns a builder that rebuilds a set from its [`Collection`] fields.
    pub fn builder(rules: &EncodingRules) -> Box<dyn Builder> {
        Box::new(builder::SetBuilder::new(rules))
    }
}

impl Repr {
    fn iter(&self) -> Iter<'_> {
        match self {
            Self::Ints(ints) => Iter::Ints(ints.view(), 0..ints.view().len()),
            Self::Packed(packed) => Iter::Packed(packed.iter()),
            Self::Hashed(hashed) => Iter::Hashed(hashed.iter_from(0)),
        }
    }

    fn put(&mut self, rules: &EncodingRules, member: Member<'_>) -> bool {
        let mut scratch = [0; _];
        match self {
            Self::Ints(ints) => {
                if let Some(int) = member.as_i64() {
                    let added = ints.insert(int);
                    if added && ints.view().len() > rules.set_ints_max.min(INTS_MAX) {
                        self.make_hashed(rules);
                    }
                    return added;
                }
                let bytes = member.bytes(&mut scratch);
                let (len, text_len) = (ints.view().len(), ints.view().longest_text_len());
                let fits = len < rules.set_entries_max
                    && bytes.len().max(text_len) <= rules.set_value_max
                    && len * (text_len + 1) + bytes.len() <= PACKED_BYTES_MAX;
                if fits {
                    self.make_packed();
                } else {
                    self.make_hashed(rules);
                }
                self.put(rules, member)
            }
            Self::Packed(packed) => {
                let bytes = member.bytes(&mut scratch);
                if packed.find(bytes, 0, 1).is_some() {
                    return false;
                }
                let fits = packed.len() < rules.set_entries_max
                    && bytes.len() <= rules.set_value_max
                    && packed.memory_bytes() + bytes.len() <= PACKED_BYTES_MAX;
                if fits {
                    packed.push(bytes);
                    return true;
                }
                self.make_hashed(rules);
                self.put(rules, member)
            }
            Self::Hashed(hashed) => {
                let bytes = member.bytes(&mut scratch);
                hashed.insert(member.hash(rules, bytes), bytes, b"")
            }
        }
    }

    fn take(&mut self, rules: &EncodingRules, member: Member<'_>) -> bool {
        let mut scratch = [0; _];
        match self {
            Self::Ints(ints) => {
                let found = member.as_i64().and_then(|int| ints.view().position(int).ok());
                found.inspect(|&position| ints.remove(position)).is_some()
            }
            Self::Packed(packed) => {
                let found = packed.find(member.bytes(&mut scratch), 0, 1);
                found.inspect(|&position| packed.remove(position, 1)).is_some()
            }
            Self::Hashed(hashed) => {
                let bytes = member.bytes(&mut scratch);
                hashed.remove(member.hash(rules, bytes), bytes)
            }
        }
    }

    fn make_packed(&mut self) {
        let mut packed = Packed::new();
        for member in self.iter() {
            packed.push(member.bytes(&mut [0; _]));
        }
        *self = Self::Packed(packed);
    }

    fn make_hashed(&mut self, rules: &EncodingRules) {
        let entry = |member: Member<'_>| {
            let mut scratch = [0; _];
            let bytes = member.bytes(&mut scratch);
            Entry::new(rules.hash(bytes), bytes, b"")
        };
        let entries = self.iter().map(entry).collect();
        *self = Self::Hashed(Box::new(Hashed::new(entries)));
    }
}

/// An iterator over the members of a set.
#[derive(Clone)]
pub enum Iter<'a> {
    /// Over an intset.
    Ints(ints::View<'a>, std::ops::Range<usize>),
    /// Over a packed set.
    Packed(packed::Iter<'a>),
    /// Over a large set.
    Hashed(Range<'a, Entry>),
}

impl<'a> Iterator for Iter<'a> {
    type Item = Member<'a>;

    fn next(&mut self) -> Option<Member<'a>> {
        match self {
            Self::Ints(ints, range) => range.next().map(|position| Member::Int(ints.get(position))),
            Self::Packed(strings) => strings.next().map(Member::Bytes),
            Self::Hashed(entries) => entries.next().map(Member::Hashed),
        }
    }
}

impl Collection for Set {
    fn layout(&self) -> u8 {
        match self.view() {
            View::Ints(_) => LAYOUT_INTS,
            View::Packed(_) => LAYOUT_PACKED,
            View::Hashed(_) => LAYOUT_HASHED,
        }
    }

    fn field_count(&self) -> usize {
        self.len()
    }

    fn fields_from(&self, start: usize) -> Fields<'_> {
        match self.view() {
            View::Ints(ints) => {
                let text = move |position| Cow::Owned(ints.get(position).to_string().into_bytes());
                Box::new((start..ints.len()).map(text))
            }
            View::Packed(strings) => Box::new(strings.skip(start).map(Cow::Borrowed)),
            View::Hashed(hashed) => Box::new(hashed.iter_from(start).map(|entry| Cow::Borrowed(entry.key()))),
        }
    }
}

impl Footprint for Set {
    fn visit<'a>(&'a self, visitor: &mut Visitor<'a>) {
        match &self.0 {
            Stored::Small(bytes) => bytes.visit(visitor),
            Stored::Hashed(hashed) => hashed.visit(visitor),
        }
    }

    fn relocate(&mut self, mover: &mut Mover) {
        match &mut self.0 {
            Stored::Small(bytes) => bytes.relocate(mover),
            Stored::Hashed(hashed) => hashed.relocate(mover),
        }
    }
}

#[cfg(test)]
mod tests;
