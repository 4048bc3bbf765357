//! The large encoding of a sorted set: one tree for ranks, and one for lookups by member.

use std::cmp::Ordering;
use std::ops::Range;

use quorate_memory::{Footprint, Mover, Visitor, footprint, relocate_all};

use super::ScoredMember;
use crate::encodings::EncodingRules;
use crate::small_bytes::SmallBytes;
use crate::tree::{Seek, Tree};
use crate::types::expirations::Expirations;

/// Both trees contain the same members, and share the allocations of long members.
#[derive(Clone, Debug)]
pub(super) struct Large {
    /// By (score, member).
    by_rank: Tree<ScoredMember>,
    /// By (hash, member).
    by_member: Tree<Hashed>,
    /// The heap bytes of the members.
    heap_bytes: usize,
    /// The total length of the members.
    pub(super) member_bytes: usize,
    pub(super) expirations: Expirations,
}

#[derive(Clone, Debug)]
struct Hashed {
    hash: u64,
    score: f64,
    member: SmallBytes,
}

impl Hashed {
    fn compare(&self, hash: u64, member: &[u8]) -> Ordering {
        self.hash.cmp(&hash).then_with(|| self.member.as_bytes().cmp(member))
    }
}

/// The search key for `by_member`.
struct SearchKey<'a> {
    hash: u64,
    member: &'a [u8],
}

impl<'a> SearchKey<'a> {
    fn new(rules: &EncodingRules, member: &'a [u8]) -> Self {
        Self { hash: rules.hash(member), member }
    }
}

impl Seek<Hashed> for SearchKey<'_> {
    fn order(&self, entry: &Hashed) -> Ordering {
        entry.compare(self.hash, self.member)
    }

    fn hint(entry: &Hashed) -> u64 {
        entry.hash
    }

    fn target_hint(&self) -> u64 {
        self.hash
    }
}

/// The search key for `by_rank`.
struct Ranked<'a> {
    score: f64,
    member: &'a [u8],
}

/// Scores can have any distribution, so this uses binary search.
impl Seek<ScoredMember> for Ranked<'_> {
    fn order(&self, scored: &ScoredMember) -> Ordering {
        scored.order(self.score, self.member)
    }

    fn hint(_: &ScoredMember) -> u64 {
        0
    }

    fn target_hint(&self) -> u64 {
        0
    }
}

impl Large {
    /// Builds the set from distinct members in rank order.
    pub(super) fn from_ordered(rules: &EncodingRules, all: Vec<ScoredMember>) -> Self {
        Self::try_from_ordered(rules, all).expect("the members are distinct")
    }

    /// Builds the set from members in rank order. `None` if a member repeats.
    pub(super) fn try_from_ordered(rules: &EncodingRules, all: Vec<ScoredMember>) -> Option<Self> {
        let mut members: Vec<Hashed> = all.iter().map(|scored| Hashed::new(rules, scored)).collect();
        members.sort_unstable_by(|a, b| a.compare(b.hash, b.member.as_bytes()));
        if !members.is_sorted_by(|a, b| a.compare(b.hash, b.member.as_bytes()) == Ordering::Less) {
            return None;
        }
        let heap_bytes = all.iter().map(|scored| scored.member.heap_bytes()).sum();
        let member_bytes = all.iter().map(|scored| scored.member.as_bytes().len()).sum();
        let (by_rank, by_member) = (Tree::from_ordered(all), Tree::from_ordered(members));
        Some(Self { by_rank, by_member, heap_bytes, member_bytes, expirations: Expirations::default() })
    }

    pub(super) fn by_rank(&self) -> &Tree<ScoredMember> {
        &self.by_rank
    }

    pub(super) fn len(&self) -> usize {
        self.by_rank.len()
    }

    pub(super) fn memory_bytes(&self) -> usize {
        /// One entry in each tree, plus the small spare capacity of the leaves.
        const MEMBER_BYTES: usize = (size_of::<ScoredMember>() + size_of::<Hashed>()) * 9 / 8;
        size_of::<Self>() - size_of::<Expirations>()
            + self.expirations.memory_bytes()
            + self.len() * MEMBER_BYTES
            + self.heap_bytes
    }

    pub(super) fn score(&self, rules: &EncodingRules, member: &[u8]) -> Option<f64> {
        self.by_member.find(&SearchKey::new(rules, member)).map(|entry| entry.score)
    }

    pub(super) fn rank(&self, rules: &EncodingRules, member: &[u8]) -> Option<(usize, f64)> {
        let score = self.score(rules, member)?;
        Some((self.rank_of(score, member), score))
    }

    pub(super) fn get(&self, rank: usize) -> Option<(&[u8], f64)> {
        self.by_rank.get(rank).map(ScoredMember::pair)
    }

    pub(super) fn position(&self, is_before: impl Fn(&[u8], f64) -> bool) -> usize {
        self.by_rank.position(|scored| is_before(scored.member.as_bytes(), scored.score))
    }

    pub(super) fn iter_from_hash(&self, hash: u64) -> impl Iterator<Item = (u64, (&[u8], f64))> {
        let begin = self.by_member.position(|entry| entry.hash < hash);
        let entries = self.by_member.range(begin..self.len());
        entries.map(|entry| (entry.hash, (entry.member.as_bytes(), entry.score)))
    }

    /// Calls `decide` with the current score of a member, and stores the score that it returns, if any.
    pub(super) fn update(
        &mut self,
        rules: &EncodingRules,
        member: &[u8],
        decide: impl FnOnce(Option<f64>) -> Option<f64>,
    ) {
        let search_key = SearchKey::new(rules, member);
        let old_score = self.by_member.find(&search_key).map(|entry| entry.score);
        let Some(score) = decide(old_score) else { return };
        if let Some(old_score) = old_score {
            self.by_member.update_at(&search_key, |entry| entry.score = score);
            self.move_to(old_score, score, member);
            return;
        }
        let bytes = SmallBytes::new(member);
        self.heap_bytes += bytes.heap_bytes();
        self.member_bytes += member.len();
        self.by_rank.insert_at(&Ranked { score, member }, ScoredMember { score, member: bytes.clone() });
        self.by_member.insert_at(&search_key, Hashed { hash: search_key.hash, score, member: bytes });
    }

    /// Removes a member. Returns false if it does not exist.
    pub(super) fn remove(&mut self, rules: &EncodingRules, member: &[u8]) -> bool {
        let Some(score) = self.score(rules, member) else { return false };
        self.by_rank.remove_at(&Ranked { score, member });
        self.remove_member(rules, member);
        true
    }

    /// Removes the members at these ranks.
    pub(super) fn remove_range(&mut self, rules: &EncodingRules, ranks: Range<usize>) {
        for _ in ranks.clone() {
            let scored = self.by_rank.remove(ranks.start).expect("the rank is in range");
            self.remove_member(rules, scored.member.as_bytes());
        }
    }

    fn remove_member(&mut self, rules: &EncodingRules, member: &[u8]) {
        let removed = self.by_member.remove_at(&SearchKey::new(rules, member));
        assert_eq!(removed.member.as_bytes(), member, "both trees have the same members");
        self.heap_bytes -= removed.member.heap_bytes();
        self.member_bytes -= member.len();
        self.expirations.remove(member);
    }

    /// The number of members that sort before (`score`, `member`).
    fn rank_of(&self, score: f64, member: &[u8]) -> usize {
        self.by_rank.position(|scored| scored.order(score, member) == Ordering::Less)
    }

    /// Moves a member to the rank of its new score. Usually the rank is unchanged.
    fn move_to(&mut self, old_score: f64, score: f64, member: &[u8]) {
        let rank = self.rank_of(old_score, member);
        let neighbour = |rank: usize| self.by_rank.get(rank).map(|scored| scored.order(score, member));
        let follows = rank == 0 || neighbour(rank - 1) == Some(Ordering::Less);
        let precedes = neighbour(rank + 1).is_none_or(|order| order == Ordering::Greater);
        if follows && precedes {
            self.by_rank.update(rank, |scored| scored.score = score);
            return;
        }
        let moved = self.by_rank.remove(rank).expect("both trees have the same members");
        debug_assert_eq!(moved.order(old_score, member), Ordering::Equal);
        let rank = self.rank_of(score, member);
        self.by_rank.insert(rank, ScoredMember { score, ..moved });
    }
}

impl Hashed {
    fn new(rules: &EncodingRules, scored: &ScoredMember) -> Self {
        let hash = rules.hash(scored.member.as_bytes());
        Self { hash, score: scored.score, member: scored.member.clone() }
    }
}

impl Footprint for Large {
    fn visit<'a>(&'a self, visitor: &mut Visitor<'a>) {
        self.by_rank.visit(visitor);
        visitor.index(&self.by_member);
        self.expirations.visit(visitor);
    }

    fn relocate(&mut self, mover: &mut Mover) {
        relocate_all!(mover; &mut self.by_rank, &mut self.by_member, &mut self.expirations);
    }
}

footprint!(Hashed: member; hash, score);
