//! Bloom and cuckoo filters. They start small, so that they add sub-filters during the faults.
//!
//! A filter has no false negative: a query or a deletion finds each item whose addition was acknowledged
//! before it began, unless a deletion of that item may have taken effect.

use std::collections::{BTreeMap, VecDeque};
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use quorate_checkers::{OpOutcome, Promise, Violation};
use quorate_resp::Value;
use serde::Serialize;

use super::{Request, Step, number, words};
use crate::history::Answer;

/// This many consecutive items share one Bloom filter and one cuckoo filter.
const ITEMS_PER_PAIR: u64 = 200;
/// The capacity of the first sub-filter. A cuckoo filter stays far below its limit of 32 sub-filters.
const CAPACITY: u64 = 32;
/// A query chooses among this many of the newest items.
const ITEMS_QUERIED: u64 = 40;

/// An operation on an item, which is added only once. Odd items belong to cuckoo filters.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize)]
#[serde(rename_all = "kebab-case")]
#[allow(clippy::enum_variant_names, reason = "the names appear in history.jsonl, among those of other calls")]
pub(crate) enum Call {
    AddItem(u64),
    FindItem(u64),
    DeleteItem(u64),
}

fn is_cuckoo(item: u64) -> bool {
    item % 2 == 1
}

fn key(item: u64) -> String {
    format!("{}:{}", if is_cuckoo(item) { "cuckoo" } else { "bloom" }, item / ITEMS_PER_PAIR)
}

/// The number of the next item.
#[derive(Debug, Default)]
pub(super) struct Items(AtomicU64);

/// The items that a client has added to cuckoo filters. It deletes only these, and each only once, because
/// deleting an absent item can remove another one.
#[derive(Default)]
pub(super) struct Added(VecDeque<u64>);

impl Added {
    pub(super) fn observe(&mut self, call: Call, answer: &Answer) {
        if let (Call::AddItem(item), Answer::Done) = (call, answer)
            && is_cuckoo(item)
        {
            self.0.push_back(item);
        }
    }
}

pub(super) fn next(rng: &mut fastrand::Rng, items: &Items, added: &mut Added) -> Call {
    match rng.u8(..10) {
        0 if let Some(item) = added.0.pop_front() => Call::DeleteItem(item),
        0..6 => Call::AddItem(items.0.fetch_add(1, Ordering::Relaxed)),
        _ => Call::FindItem(items.0.load(Ordering::Relaxed).saturating_sub(rng.u64(1..=ITEMS_QUERIED))),
    }
}

impl Request for Call {
    fn command(&self) -> Vec<String> {
        let (Self::AddItem(item) | Self::FindItem(item) | Self::DeleteItem(item)) = *self;
        let family = if is_cuckoo(item) { "CF" } else { "BF" };
        let key = key(item);
        words(&match self {
            Self::AddItem(_) => format!("{family}.INSERT {key} CAPACITY {CAPACITY} ITEMS {item}"),
            Self::FindItem(_) => format!("{family}.EXISTS {key} {item}"),
            Self::DeleteItem(_) => format!("CF.DEL {key} {item}"),
        })
    }

    fn answer(&self, reply: &Value) -> Option<Answer> {
        match self {
            // A Bloom filter replies 0 if it already has all bits of the item.
            Self::AddItem(_) => number(reply.as_array()?.first()?).map(|_| Answer::Done),
            Self::FindItem(_) | Self::DeleteItem(_) => number(reply).map(Answer::Number),
        }
    }

    fn writes(&self) -> bool {
        !matches!(self, Self::FindItem(_))
    }

    fn kind(&self) -> &'static str {
        match self {
            Self::AddItem(_) => "filter additions",
            Self::FindItem(_) => "filter queries",
            Self::DeleteItem(_) => "filter deletions",
        }
    }

    fn is_progress(&self, answer: &Answer) -> bool {
        matches!((self, answer), (Self::FindItem(_), Answer::Number(1)))
    }
}

pub(super) fn final_reads(steps: &[Step<Call>]) -> impl Iterator<Item = Call> {
    steps.iter().filter_map(|step| match step.call {
        Call::AddItem(item) => Some(Call::FindItem(item)),
        _ => None,
    })
}

pub(super) fn check(steps: &[Step<Call>]) -> Vec<Violation> {
    // For each item: from when it must be found, and from when it may be absent again.
    let mut added: BTreeMap<u64, Duration> = BTreeMap::new();
    let mut deleted: BTreeMap<u64, Duration> = BTreeMap::new();
    for step in steps {
        match (step.call, step.outcome()) {
            (Call::AddItem(item), OpOutcome::Acknowledged) => added.insert(item, step.end),
            (Call::DeleteItem(item), OpOutcome::Acknowledged | OpOutcome::Unknown) => {
                deleted.insert(item, step.begin)
            }
            _ => None,
        };
    }

    let false_negative = |step: &Step<Call>| {
        let item = match step.call {
            Call::FindItem(item) if deleted.get(&item).is_some_and(|at| *at <= step.end) => return None,
            Call::FindItem(item) | Call::DeleteItem(item) => item,
            Call::AddItem(_) => return None,
        };
        let since = added.get(&item).filter(|at| **at < step.begin)?;
        let promise = if step.is_final { Promise::NoLostAck } else { Promise::Linearizable };
        let what =
            format!("{} lacks item {item} at {:.3?}, which was added at {since:.3?}", key(item), step.end);
        Some(Violation::new(promise, what))
    };
    steps.iter().filter(|step| step.answer == Answer::Number(0)).filter_map(false_negative).collect()
}

#[cfg(test)]
mod tests {
    use Promise::{Linearizable, NoLostAck};

    use super::super::testing::{last, promises, refused, step, unknown};
    use super::*;

    fn add(answer: Answer) -> Step<Call> {
        step(10, Call::AddItem(1), answer)
    }

    fn miss(at: u64) -> Step<Call> {
        step(at, Call::FindItem(1), Answer::Number(0))
    }

    #[test]
    fn an_acknowledged_item_is_found() {
        assert_eq!(promises(check(&[add(Answer::Done), miss(10)])), []);
        assert_eq!(promises(check(&[add(unknown()), miss(20)])), []);
        assert_eq!(promises(check(&[add(Answer::Done), miss(20)])), [Linearizable]);
        let lost = last(Call::FindItem(1), Answer::Number(0));
        assert_eq!(promises(check(&[add(Answer::Done), lost])), [NoLostAck]);
    }

    #[test]
    fn only_its_deletion_removes_an_item() {
        let with_deletion = |answer, query| {
            promises(check(&[add(Answer::Done), step(30, Call::DeleteItem(1), answer), miss(query)]))
        };
        assert_eq!(with_deletion(Answer::Number(1), 40), []);
        assert_eq!(with_deletion(unknown(), 40), []);
        assert_eq!(with_deletion(Answer::Number(1), 20), [Linearizable]);
        assert_eq!(with_deletion(refused(), 40), [Linearizable]);
        assert_eq!(with_deletion(Answer::Number(0), 40), [Linearizable], "the deletion did not find it");
    }
}
