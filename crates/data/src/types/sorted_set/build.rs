//! Restoring a sorted set from its snapshot fields.

use std::cmp::Ordering;

use super::large::Large;
use super::small::Small;
use super::{LAYOUT_LISTPACK, LAYOUT_SKIPLIST, Repr, ScoredMember, SortedSet, score};
use crate::collection::Builder;
use crate::encodings::EncodingRules;
use crate::small_bytes::SmallBytes;
use crate::value::Value;

pub(super) struct SortedSetBuilder {
    rules: EncodingRules,
    /// The members so far, in rank order.
    all: Vec<ScoredMember>,
    /// A member whose score is still to come.
    member: Option<SmallBytes>,
}

impl SortedSetBuilder {
    pub(super) fn new(rules: &EncodingRules) -> Self {
        Self { rules: *rules, all: Vec::new(), member: None }
    }
}

impl Builder for SortedSetBuilder {
    fn push(&mut self, field: &[u8]) -> bool {
        let Some(member) = self.member.take() else {
            self.member = Some(SmallBytes::new(field));
            return true;
        };
        let Some(score) = score::decode_strictly(field) else { return false };
        let follows =
            self.all.last().is_none_or(|last| last.order(score, member.as_bytes()) == Ordering::Less);
        self.all.push(ScoredMember { score, member });
        follows
    }

    fn finish(self: Box<Self>, layout: u8) -> Option<Value> {
        if self.all.is_empty() || self.member.is_some() {
            return None;
        }
        let repr = match layout {
            LAYOUT_LISTPACK => Repr::Small(small(&self.all)?),
            LAYOUT_SKIPLIST => Repr::Large(Box::new(Large::try_from_ordered(&self.rules, self.all)?)),
            _ => return None,
        };
        Some(SortedSet(repr).into())
    }
}

/// Packs the members. `None` if a member repeats or is too long, or a score is -0.
fn small(all: &[ScoredMember]) -> Option<Small> {
    let is_negative_zero = |scored: &ScoredMember| scored.score == 0.0 && scored.score.is_sign_negative();
    let mut small = Small::default();
    for scored in all {
        if is_negative_zero(scored) || !small.push_checked(scored.member.as_bytes(), scored.score) {
            return None;
        }
    }
    small.all_distinct().then_some(small)
}
