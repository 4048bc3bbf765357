//! Restoring a set from a snapshot.

use quorate_inject::{Bug, is_injected};

use super::ints::IntSet;
use super::{LAYOUT_HASHED, LAYOUT_INTS, LAYOUT_PACKED, Repr, Set};
use crate::collection::Builder;
use crate::encodings::EncodingRules;
use crate::number::parse_i64;
use crate::packed::Packed;
use crate::types::hashed::{Entry, Hashed};
use crate::value::Value;

/// Rebuilds a set from its snapshot fields, which are untrusted.
pub(super) struct SetBuilder {
    rules: EncodingRules,
    members: Packed,
}

impl SetBuilder {
    pub(super) fn new(rules: &EncodingRules) -> Self {
        Self { rules: *rules, members: Packed::new() }
    }
}

impl Builder for SetBuilder {
    fn push(&mut self, member: &[u8]) -> bool {
        self.members.push_checked(member)
    }

    fn finish(self: Box<Self>, layout: u8) -> Option<Value> {
        let Self { rules, members } = *self;
        if members.is_empty() {
            return None;
        }
        let repr = match layout {
            LAYOUT_INTS => {
                let ints: Vec<i64> = members.iter().map(parse_i64).collect::<Option<_>>()?;
                if !ints.is_sorted_by(|a, b| a < b) {
                    return None;
                }
                Repr::Ints(IntSet::from_sorted(&ints))
            }
            LAYOUT_PACKED if !members.all_distinct(1) => return None,
            LAYOUT_PACKED if is_injected(Bug::OrderByHistory) => Repr::Packed(backwards(&members)),
            LAYOUT_PACKED => Repr::Packed(members),
            LAYOUT_HASHED => {
                let entry = |member| Entry::new(rules.hash(member), member, b"");
                Repr::Hashed(Box::new(Hashed::from_decoded(&rules, members.iter().map(entry).collect())?))
            }
            _ => return None,
        };
        Some(Set::from(repr).into())
    }
}

/// An injected bug: the same members in another order.
fn backwards(members: &Packed) -> Packed {
    let mut other = Packed::new();
    members.iter().rev().for_each(|member| other.push(member));
    other
}
