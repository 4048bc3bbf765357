//! Intersection, union and difference of sets.
//!
//! The algorithms follow Redis step by step, because they determine the encoding and the order of the result,
//! which clients can observe.

use super::{Member, Set, View};
use crate::encodings::EncodingRules;

/// Calls `take` for each member of the intersection, until it returns false. Returns how many members it has
/// visited or looked up. There must be at least one set.
pub fn intersection<'a>(
    rules: &EncodingRules,
    sets: &mut [&'a Set],
    mut take: impl FnMut(Member<'a>) -> bool,
) -> usize {
    sets.sort_by_key(|set| set.len());
    let [first, others @ ..] = sets else { return 0 };
    let mut lookups = 0;
    for member in first.iter() {
        let missing = others.iter().position(|set| !std::ptr::eq(*set, *first) && !set.has(rules, member));
        lookups += 1 + missing.map_or(others.len(), |at| at + 1);
        if missing.is_none() && !take(member) {
            break;
        }
    }
    lookups
}

impl Set {
    /// The intersection of at least one set, as SINTERSTORE stores it, and the lookups that it has taken.
    pub fn intersection(rules: &EncodingRules, sets: &mut [&Self]) -> (Self, usize) {
        let smallest = sets.iter().min_by_key(|set| set.len());
        let of_ints = smallest.is_some_and(|set| matches!(set.view(), View::Ints(_)));
        let mut result = if of_ints { Self::default() } else { Self::packed() };
        let lookups = intersection(rules, sets, |member| {
            result.put(rules, member);
            true
        });
        result.try_make_ints(rules);
        (result, lookups)
    }
}

/// The union of the sets.
pub fn union(rules: &EncodingRules, sets: &[&Set]) -> Set {
    let mut result = Set::default();
    for member in sets.iter().flat_map(|set| set.iter()) {
        result.put(rules, member);
    }
    result
}

/// The members of the first set that are in none of the others. `None` stands for a missing key.
pub fn difference(rules: &EncodingRules, sets: &[Option<&Set>]) -> Set {
    let Some((Some(first), others)) = sets.split_first() else { return Set::default() };
    let mut others: Vec<&Set> = others.iter().copied().flatten().collect();
    if others.iter().any(|other| std::ptr::eq(*other, *first)) {
        return Set::default();
    }
    let looking_up = first.len() * (others.len() + 1) / 2;
    let going_through = first.len() + others.iter().map(|set| set.len()).sum::<usize>();
    let mut result = Set::default();
    if looking_up <= going_through {
        others.sort_by_key(|set| std::cmp::Reverse(set.len()));
        for member in first.iter() {
            if !others.iter().any(|other| other.has(rules, member)) {
                result.put(rules, member);
            }
        }
        return result;
    }
    for member in first.iter() {
        result.put(rules, member);
    }
    for member in others.iter().flat_map(|other| other.iter()) {
        if result.take(rules, member) && result.is_empty() {
            break;
        }
    }
    result
}
