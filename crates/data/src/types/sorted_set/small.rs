//! The small encoding of a sorted set: alternating members and scores in rank order, in one allocation.

use std::{cmp::Ordering, ops::Range};

use quorate_memory::{Footprint, Mover, Visitor};
use smallvec::SmallVec;

use super::{
    ScoredMember, compare,
    score::{self, ScoreBytes},
};
use crate::packed::{self, Packed};

#[derive(Clone, Debug, Default)]
pub(super) struct Small(Packed);

impl Small {
    /// Packs members that are in rank order.
    pub(super) fn of(all: &[ScoredMember]) -> Self {
        let scores: SmallVec<_, 16> = all.iter().map(|scored| packed_score(scored.score)).collect();
        let pairs =
            all.iter().zip(&scores).flat_map(|(scored, score)| [scored.member.as_bytes(), score.as_bytes()]);
        Self(Packed::of(&pairs.collect::<SmallVec<_, 32>>()))
    }

    pub(super) fn len(&self) -> usize {
        self.0.len() / 2
    }

    pub(super) fn memory_bytes(&self) -> usize {
        self.0.memory_bytes()
    }

    /// All members with their scores, in order.
    pub(super) fn pairs(&self) -> PackedPairs<'_> {
        PackedPairs(self.0.iter())
    }

    /// The member at a rank, with its score.
    pub(super) fn get(&self, rank: usize) -> Option<(&[u8], f64)> {
        self.pairs().nth(rank)
    }

    /// The rank and the score of a member.
    pub(super) fn find(&self, member: &[u8]) -> Option<(usize, f64)> {
        let mut strings = self.0.iter();
        let mut rank = 0;
        while let (Some(candidate), Some(score)) = (strings.next(), strings.next()) {
            if candidate == member {
                return Some((rank, score::decode(score)));
            }
            rank += 1;
        }
        None
    }

    /// Appends a member from untrusted input. Returns false if it is too long to pack.
    pub(super) fn push_checked(&mut self, member: &[u8], score: f64) -> bool {
        self.0.push_checked(member) && self.0.push_checked(packed_score(score).as_bytes())
    }

    /// Whether all members are distinct.
    pub(super) fn all_distinct(&self) -> bool {
        self.0.all_distinct(2)
    }

    /// Inserts a member or updates its score. `found` is the result of [`Self::find`].
    pub(super) fn insert(&mut self, found: Option<(usize, f64)>, member: &[u8], score: f64) {
        let is_before = |pair: &(&[u8], f64)| compare((pair.1, pair.0), (score, member)) == Ordering::Less;
        let mut rank = self.pairs().take_while(is_before).count();
        if let Some((old_rank, old_score)) = found {
            // Do not count the member itself if it currently precedes its new position.
            rank -= usize::from(compare((old_score, member), (score, member)) == Ordering::Less);
            if rank == old_rank {
                self.0.replace(2 * rank + 1, packed_score(score).as_bytes());
                return;
            }
            self.remove(old_rank..old_rank + 1);
        }
        self.put(rank, member, score);
    }

    /// Removes the members at these ranks.
    pub(super) fn remove(&mut self, ranks: Range<usize>) {
        self.0.remove(2 * ranks.start, 2 * ranks.len());
    }

    fn put(&mut self, rank: usize, member: &[u8], score: f64) {
        self.0.insert(2 * rank, &[member, packed_score(score).as_bytes()]);
    }
}

/// Encodes a score with -0 turned into 0. Redis stores it as a listpack integer, which has no -0.
fn packed_score(score: f64) -> ScoreBytes {
    score::encode(score + 0.0)
}

/// The iterator of [`Small::pairs`].
#[derive(Clone)]
pub(crate) struct PackedPairs<'a>(packed::Iter<'a>);

impl<'a> Iterator for PackedPairs<'a> {
    type Item = (&'a [u8], f64);

    fn next(&mut self) -> Option<Self::Item> {
        Some((self.0.next()?, score::decode(self.0.next()?)))
    }

    fn size_hint(&self) -> (usize, Option<usize>) {
        let len = self.0.len() / 2;
        (len, Some(len))
    }
}

impl ExactSizeIterator for PackedPairs<'_> {}

impl Footprint for Small {
    fn visit<'a>(&'a self, visitor: &mut Visitor<'a>) {
        self.0.visit(visitor);
    }

    fn relocate(&mut self, mover: &mut Mover) {
        self.0.relocate(mover);
    }
}
