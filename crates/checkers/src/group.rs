//! Consumer groups of a stream (`no-lost-ack`, `linearizable`). Each entry is delivered to one consumer,
//! belongs to it until another one claims it, and is pending until it is acknowledged.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use crate::{OpOutcome, Promise, Violation, check_unique};

/// The action of an operation on a consumer group.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum GroupAction {
    /// XADD of a unique entry.
    Add(u64),
    /// XREADGROUP with `>`: the consumer, and the new entries that it received.
    Deliver(usize, Vec<u64>),
    /// XAUTOCLAIM or XCLAIM: the consumer, and the entries that it claimed.
    Claim(usize, Vec<u64>),
    /// XACK: the entry, and whether it was pending.
    Acknowledge(u64, bool),
}

/// An operation on a consumer group. Its results count only if the operation was acknowledged.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct GroupOp {
    /// When the operation was invoked.
    pub begin: Duration,
    /// When the reply arrived. Ignored if the outcome is unknown.
    pub end: Duration,
    /// The outcome that the client saw.
    pub outcome: OpOutcome,
    /// The action and its result.
    pub action: GroupAction,
}

/// The final state of a consumer group.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct GroupFinalState {
    /// The entries of the stream. The workload deletes none.
    pub entries: Vec<u64>,
    /// The pending entries, each with its consumer.
    pub pending: Vec<(u64, usize)>,
    /// The entries that have not been delivered yet.
    pub undelivered: Vec<u64>,
}

/// The operations that involved one entry.
#[derive(Debug, Default)]
struct EntryHistory<'a> {
    delivered: Vec<&'a GroupOp>,
    claimed: Vec<&'a GroupOp>,
    acknowledged: Vec<&'a GroupOp>,
    /// The XACKs that reported the entry as not pending.
    denied: Vec<&'a GroupOp>,
    may_be_acknowledged: bool,
}

/// Checks the operations on a consumer group against its final state.
#[must_use]
pub fn check_group(ops: &[GroupOp], end: &GroupFinalState) -> Vec<Violation> {
    let mut violations = Vec::new();
    let entries: BTreeSet<u64> = end.entries.iter().copied().collect();
    if entries.len() != end.entries.len() {
        violations.push(wrong(format!("the stream has a duplicate entry: {:?}", end.entries)));
    }
    let mut added = BTreeSet::new();
    for op in ops {
        let GroupAction::Add(value) = op.action else { continue };
        assert!(added.insert(value), "{value} is added twice");
        violations.extend(check_unique(format!("the entry {value}"), op.outcome, entries.contains(&value)));
    }
    let histories = histories(ops);
    let strange = |value: &&u64| !added.contains(value);
    for value in entries.iter().chain(histories.keys()).filter(strange) {
        let what = format!("no client added the entry {value}");
        violations.push(Violation::new(Promise::NoSilentCorruption, what));
    }
    let maybe_received: BTreeSet<usize> = ops.iter().filter_map(may_have_received).collect();
    let pending: BTreeMap<u64, usize> = end.pending.iter().copied().collect();
    let undelivered: BTreeSet<u64> = end.undelivered.iter().copied().collect();
    for value in &entries {
        let none = EntryHistory::default();
        let history = histories.get(value).unwrap_or(&none);
        let last = (pending.get(value).copied(), undelivered.contains(value));
        violations.extend(check_entry(*value, history, last, &maybe_received).err().map(|(promise, why)| {
            let at = last.0.map_or(String::new(), |consumer| format!(", pending at {consumer}"));
            Violation::new(promise, format!("the entry {value}{at}: {why}; {history:?}"))
        }));
    }
    violations
}

fn wrong(what: String) -> Violation {
    Violation::new(Promise::Linearizable, what)
}

fn histories(ops: &[GroupOp]) -> BTreeMap<u64, EntryHistory<'_>> {
    let mut histories: BTreeMap<u64, EntryHistory<'_>> = BTreeMap::new();
    for op in ops {
        let is_certain = op.outcome == OpOutcome::Acknowledged;
        match &op.action {
            GroupAction::Deliver(_, returned) if is_certain => {
                returned.iter().for_each(|value| histories.entry(*value).or_default().delivered.push(op));
            }
            GroupAction::Claim(_, returned) if is_certain => {
                returned.iter().for_each(|value| histories.entry(*value).or_default().claimed.push(op));
            }
            GroupAction::Acknowledge(value, was_pending) => {
                let history = histories.entry(*value).or_default();
                match (is_certain, was_pending) {
                    (true, true) => history.acknowledged.push(op),
                    (true, false) => history.denied.push(op),
                    (false, _) => history.may_be_acknowledged |= op.outcome == OpOutcome::Unknown,
                }
            }
            _ => {}
        }
    }
    histories
}

/// Returns the consumer of an operation with an unknown outcome, which may have received entries.
fn may_have_received(op: &GroupOp) -> Option<usize> {
    match op.action {
        GroupAction::Deliver(consumer, _) | GroupAction::Claim(consumer, _) => {
            (op.outcome == OpOutcome::Unknown).then_some(consumer)
        }
        _ => None,
    }
}

fn consumer(op: &GroupOp) -> Option<usize> {
    match op.action {
        GroupAction::Deliver(consumer, _) | GroupAction::Claim(consumer, _) => Some(consumer),
        _ => None,
    }
}

/// Checks one entry of the final stream. It is pending at a consumer, undelivered, or neither.
fn check_entry(
    value: u64,
    history: &EntryHistory<'_>,
    (pending, is_undelivered): (Option<usize>, bool),
    maybe_received: &BTreeSet<usize>,
) -> Result<(), (Promise, String)> {
    let linearizable = |why: &str| Err((Promise::Linearizable, why.to_owned()));
    if history.delivered.len() > 1 {
        return linearizable("it was delivered as a new entry twice");
    }
    if history.acknowledged.len() > 1 {
        return linearizable("it was acknowledged twice");
    }
    let was_taken = !history.delivered.is_empty() || !history.claimed.is_empty();
    let is_done = !history.acknowledged.is_empty();
    if is_undelivered && (pending.is_some() || was_taken || is_done) {
        return linearizable("it was delivered, but is undelivered again");
    }
    if pending.is_some() && is_done {
        return linearizable("it was acknowledged, and is pending again");
    }
    if !is_undelivered && pending.is_none() && !is_done && !history.may_be_acknowledged {
        return Err((
            Promise::NoLostAck,
            "it is neither undelivered nor pending, and no client acknowledged it".to_owned(),
        ));
    }
    check_denials(history)?;
    let takers = || history.delivered.iter().chain(&history.claimed);
    let Some(owner) = pending else { return Ok(()) };
    if !takers().any(|op| consumer(op) == Some(owner)) && !maybe_received.contains(&owner) {
        return linearizable("it is pending at a consumer that never received it");
    }
    // The last consumer known to have received the entry must own it, unless the owner had an operation with
    // an unknown outcome.
    let last = takers().find(|op| takers().all(|other| std::ptr::eq(*op, other) || other.end < op.begin));
    match last {
        Some(op) if consumer(op) != Some(owner) && !maybe_received.contains(&owner) => {
            Err((Promise::Linearizable, format!("another consumer received {value} last: {op:?}")))
        }
        _ => Ok(()),
    }
}

/// Checks that XACK reports a delivered entry as pending, unless another XACK may have come first.
fn check_denials(history: &EntryHistory<'_>) -> Result<(), (Promise, String)> {
    let Some(delivery) = history.delivered.first() else { return Ok(()) };
    let explained = |denial: &GroupOp| {
        history.may_be_acknowledged || history.acknowledged.iter().any(|op| op.begin < denial.end)
    };
    match history.denied.iter().find(|denial| denial.begin > delivery.end && !explained(denial)) {
        Some(denial) => Err((Promise::NoLostAck, format!("it was not pending at {denial:?}"))),
        None => Ok(()),
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use GroupAction::{Acknowledge, Add, Claim, Deliver};
    use OpOutcome::{Acknowledged, Unknown};

    fn op(begin: u64, outcome: OpOutcome, action: GroupAction) -> GroupOp {
        let (begin, end) = (Duration::from_millis(begin), Duration::from_millis(begin + 1));
        GroupOp { begin, end, outcome, action }
    }

    fn yes(begin: u64, action: GroupAction) -> GroupOp {
        op(begin, Acknowledged, action)
    }

    fn promises(
        ops: &[GroupOp],
        entries: &[u64],
        pending: &[(u64, usize)],
        undelivered: &[u64],
    ) -> Vec<Promise> {
        let (entries, undelivered) = (entries.to_vec(), undelivered.to_vec());
        let end = GroupFinalState { entries, pending: pending.to_vec(), undelivered };
        check_group(ops, &end).into_iter().map(|violation| violation.promise).collect()
    }

    #[test]
    fn a_group_that_keeps_its_promises() {
        let ops = [
            yes(0, Add(1)),
            yes(2, Add(2)),
            op(4, Unknown, Add(3)),
            yes(6, Add(4)),
            yes(8, Deliver(1, vec![1, 2])),
            yes(10, Acknowledge(1, true)),
            yes(12, Acknowledge(1, false)),
            yes(14, Claim(2, vec![2])),
            op(16, Unknown, Deliver(3, vec![])),
        ];
        assert_eq!(promises(&ops, &[1, 2, 3, 4], &[(2, 2), (3, 3)], &[4]), []);
        assert_eq!(promises(&ops, &[1, 2, 4], &[(2, 2)], &[4]), []);
        assert_eq!(promises(&ops, &[1, 2, 4], &[(2, 3), (4, 3)], &[]), [], "3 may have claimed it");
    }

    #[test]
    fn every_way_to_break_one_is_found() {
        use Promise::{Linearizable, NoLostAck, NoSilentCorruption};
        let delivered = [yes(0, Add(1)), yes(2, Deliver(1, vec![1]))];
        let and = |more: GroupOp| [&delivered[..], &[more]].concat();
        assert_eq!(promises(&delivered[..1], &[], &[], &[]), [NoLostAck]);
        assert_eq!(promises(&delivered[..1], &[1, 7], &[], &[1, 7]), [NoSilentCorruption]);
        assert_eq!(promises(&delivered, &[1], &[], &[]), [NoLostAck], "no longer pending");
        assert_eq!(promises(&delivered, &[1], &[], &[1]), [Linearizable], "new again");
        assert_eq!(promises(&delivered, &[1], &[(1, 2)], &[]), [Linearizable], "pending at another consumer");
        assert_eq!(promises(&and(yes(4, Deliver(2, vec![1]))), &[1], &[(1, 2)], &[]), [Linearizable]);
        assert_eq!(promises(&and(yes(4, Acknowledge(1, true))), &[1], &[(1, 1)], &[]), [Linearizable]);
        assert_eq!(promises(&and(yes(4, Acknowledge(1, false))), &[1], &[(1, 1)], &[]), [NoLostAck]);
        assert_eq!(promises(&and(yes(4, Claim(2, vec![1]))), &[1], &[(1, 1)], &[]), [Linearizable]);
        let twice = [and(yes(4, Acknowledge(1, true))), vec![yes(6, Acknowledge(1, true))]].concat();
        assert_eq!(promises(&twice, &[1], &[], &[]), [Linearizable]);
        assert_eq!(promises(&and(op(4, Unknown, Acknowledge(1, false))), &[1], &[], &[]), []);
    }
}
