//! The sorted set type.
//!
//! A small sorted set (`small`) packs alternating members and scores in order. A large one (`large`) is two
//! trees: one ordered by (score, member) for ranks, and one ordered by (hash, member) for score lookups. The
//! hash is keyed with the cluster's secret, so scan order and random picks depend only on the contents (R11).
//!
//! Scores are never NaN. -0 and 0 compare as equal. As in Redis, the small encoding stores -0 as 0.
//!
//! `score` encodes scores, `pairs` iterates, and `build` restores a sorted set from a snapshot.

mod build;
mod large;
mod pairs;
mod score;
mod small;

use std::borrow::Cow;
use std::cmp::Ordering;
use std::ops::Range;

use quorate_memory::{Footprint, Mover, Visitor, footprint};

use self::build::SortedSetBuilder;
use self::large::Large;
use self::small::Small;
use super::expirations::Expirations;
use crate::collection::{Builder, Collection, Fields};
use crate::encodings::EncodingRules;
use crate::small_bytes::SmallBytes;

pub use self::pairs::Pairs;

const LAYOUT_LISTPACK: u8 = 0;
const LAYOUT_SKIPLIST: u8 = 1;

/// A sorted set value: distinct members, ordered by score and then by their bytes.
#[derive(Clone, Debug, Default)]
pub struct SortedSet(Repr);

#[derive(Clone, Debug)]
enum Repr {
    Small(Small),
    Large(Box<Large>),
}

impl Default for Repr {
    fn default() -> Self {
        Self::Small(Small::default())
    }
}

/// A member with its score.
#[derive(Clone, Debug)]
pub struct ScoredMember {
    /// The score, which is never NaN.
    pub score: f64,
    /// The member.
    pub member: SmallBytes,
}

impl From<(&[u8], f64)> for ScoredMember {
    fn from((member, score): (&[u8], f64)) -> Self {
        Self { score, member: SmallBytes::new(member) }
    }
}

impl ScoredMember {
    fn order(&self, score: f64, member: &[u8]) -> Ordering {
        compare((self.score, self.member.as_bytes()), (score, member))
    }
}

/// Compares two (score, member) pairs in sorted set order.
pub fn compare(a: (f64, &[u8]), b: (f64, &[u8])) -> Ordering {
    a.0.partial_cmp(&b.0).unwrap_or(Ordering::Equal).then_with(|| a.1.cmp(b.1))
}

impl SortedSet {
    /// Creates an empty sorted set that is about to receive `count` members, the first of length `first_len`.
    /// These two choose the initial encoding.
    #[must_use]
    pub fn for_members(rules: &EncodingRules, count: usize, first_len: usize) -> Self {
        let mut set = Self::default();
        if first_len > rules.zset_value_max {
            set.make_large(rules);
        }
        set.prepare_for(rules, count);
        set
    }

    /// Builds a sorted set from distinct members in any order.
    pub fn of(rules: &EncodingRules, mut all: Vec<ScoredMember>) -> Self {
        all.sort_unstable_by(|a, b| a.order(b.score, b.member.as_bytes()));
        let fits = |scored: &ScoredMember| scored.member.as_bytes().len() <= rules.zset_value_max;
        if all.len() <= rules.zset_entries_max && all.iter().all(fits) {
            return Self(Repr::Small(Small::of(&all)));
        }
        Self(Repr::Large(Box::new(Large::from_ordered(rules, all))))
    }

    /// Number of members.
    #[must_use]
    pub fn len(&self) -> usize {
        match &self.0 {
            Repr::Small(small) => small.len(),
            Repr::Large(large) => large.len(),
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
        if self.is_packed() { "listpack" } else { "skiplist" }
    }

    /// Whether the set has the small encoding.
    pub fn is_packed(&self) -> bool {
        matches!(self.0, Repr::Small(_))
    }

    /// The total length of the members.
    #[must_use]
    pub fn member_bytes(&self) -> usize {
        match &self.0 {
            Repr::Small(_) => self.iter().map(|(member, _)| member.len()).sum(),
            Repr::Large(large) => large.member_bytes,
        }
    }

    /// Approximate memory usage in bytes.
    #[must_use]
    pub fn memory_bytes(&self) -> usize {
        match &self.0 {
            Repr::Small(small) => small.memory_bytes(),
            Repr::Large(large) => large.memory_bytes(),
        }
    }

    /// The score of a member.
    pub fn score(&self, rules: &EncodingRules, member: &[u8]) -> Option<f64> {
        match &self.0 {
            Repr::Small(small) => small.find(member).map(|(_, score)| score),
            Repr::Large(large) => large.score(rules, member),
        }
    }

    /// The rank of a member, counted from 0, and its score.
    pub fn rank(&self, rules: &EncodingRules, member: &[u8]) -> Option<(usize, f64)> {
        match &self.0 {
            Repr::Small(small) => small.find(member),
            Repr::Large(large) => large.rank(rules, member),
        }
    }

    /// The member of this rank.
    pub fn get(&self, rank: usize) -> Option<(&[u8], f64)> {
        match &self.0 {
            Repr::Small(small) => small.get(rank),
            Repr::Large(large) => large.get(rank),
        }
    }

    /// The number of leading members for which `is_before` is true. As for `partition_point`, it must be
    /// false for all others.
    pub fn position(&self, is_before: impl Fn(&[u8], f64) -> bool) -> usize {
        match &self.0 {
            Repr::Small(small) => {
                small.pairs().take_while(|(member, score)| is_before(member, *score)).count()
            }
            Repr::Large(large) => large.position(is_before),
        }
    }

    /// Iterates over a range of ranks, backwards if `reverse` is set.
    ///
    /// # Panics
    /// If the range extends past the end.
    pub fn range(&self, ranks: Range<usize>, reverse: bool) -> Pairs<'_> {
        match &self.0 {
            Repr::Small(small) => Pairs::of_small(small, ranks, reverse),
            Repr::Large(large) => Pairs::of_large(large, ranks, reverse),
        }
    }

    /// All members in order.
    pub fn iter(&self) -> Pairs<'_> {
        self.range(0..self.len(), false)
    }

    /// Iterates in hash order over the members whose hash is at least `hash`, with their hashes. Empty for a
    /// small sorted set.
    pub fn iter_from_hash(&self, hash: u64) -> impl Iterator<Item = (u64, (&[u8], f64))> {
        let large = match &self.0 {
            Repr::Small(_) => None,
            Repr::Large(large) => Some(large.iter_from_hash(hash)),
        };
        large.into_iter().flatten()
    }

    /// Chooses the encoding before `count` members are added. As in Redis, a count above the threshold
    /// converts the set, even if the members already exist.
    pub fn prepare_for(&mut self, rules: &EncodingRules, count: usize) {
        if count > rules.zset_entries_max {
            self.make_large(rules);
        }
    }

    /// Calls `decide` with the current score of a member, and stores the score that it returns, if any. That
    /// must not be NaN.
    pub fn update(
        &mut self,
        rules: &EncodingRules,
        member: &[u8],
        decide: impl FnOnce(Option<f64>) -> Option<f64>,
    ) {
        if let Repr::Small(small) = &mut self.0 {
            let found = small.find(member);
            let Some(score) = decide(found.map(|(_, score)| score)) else { return };
            let has_room = small.len() < rules.zset_entries_max && member.len() <= rules.zset_value_max;
            if found.is_some() || has_room {
                small.insert(found, member, score);
            } else {
                self.make_large(rules).update(rules, member, |_| Some(score));
            }
        } else {
            self.make_large(rules).update(rules, member, decide);
        }
    }

    /// Removes a member. Returns false if it does not exist.
    pub fn remove(&mut self, rules: &EncodingRules, member: &[u8]) -> bool {
        match &mut self.0 {
            Repr::Small(small) => {
                let found = small.find(member);
                found.inspect(|(rank, _)| small.remove(*rank..rank + 1)).is_some()
            }
            Repr::Large(large) => large.remove(rules, member),
        }
    }

    /// Removes the members of these ranks.
    pub fn remove_range(&mut self, rules: &EncodingRules, ranks: Range<usize>) {
        match &mut self.0 {
            Repr::Small(small) => small.remove(ranks),
            Repr::Large(large) => large.remove_range(rules, ranks),
        }
    }

    #[inline]
    pub(crate) fn expirations(&self) -> Option<&Expirations> {
        match &self.0 {
            Repr::Small(_) => None,
            Repr::Large(large) => Some(&large.expirations),
        }
    }

    pub(crate) fn expirations_mut(&mut self, rules: &EncodingRules) -> &mut Expirations {
        &mut self.make_large(rules).expirations
    }

    fn make_large(&mut self, rules: &EncodingRules) -> &mut Large {
        if let Repr::Small(small) = &self.0 {
            let scored = |(member, score)| ScoredMember { score, member: SmallBytes::new(member) };
            let large = Large::from_ordered(rules, small.pairs().map(scored).collect());
            self.0 = Repr::Large(Box::new(large));
        }
        match &mut self.0 {
            Repr::Large(large) => large,
            Repr::Small(_) => unreachable!("the set was just converted to a large one"),
        }
    }

    /// Returns a builder that rebuilds a sorted set from its [`Collection`] fields.
    pub fn builder(rules: &EncodingRules) -> Box<dyn Builder> {
        Box::new(SortedSetBuilder::new(rules))
    }
}

/// The fields are alternating members and scores, in rank order.
impl Collection for SortedSet {
    fn layout(&self) -> u8 {
        if self.is_packed() { LAYOUT_LISTPACK } else { LAYOUT_SKIPLIST }
    }

    fn field_count(&self) -> usize {
        2 * self.len()
    }

    fn fields_from(&self, start: usize) -> Fields<'_> {
        let pairs = self.range(start / 2..self.len(), false);
        let fields = pairs.flat_map(|(member, score)| {
            [Cow::Borrowed(member), Cow::Owned(score::encode(score).as_bytes().to_vec())]
        });
        Box::new(fields.skip(start % 2))
    }
}

impl Footprint for SortedSet {
    fn visit<'a>(&'a self, visitor: &mut Visitor<'a>) {
        match &self.0 {
            Repr::Small(small) => small.visit(visitor),
            Repr::Large(large) => large.visit(visitor),
        }
    }

    fn relocate(&mut self, mover: &mut Mover) {
        match &mut self.0 {
            Repr::Small(small) => small.relocate(mover),
            Repr::Large(large) => large.relocate(mover),
        }
    }
}

footprint!(ScoredMember: member; score);

#[cfg(test)]
mod tests;
