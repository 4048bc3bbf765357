//! Queues of unique elements with blocking and non-blocking pops (`no-lost-ack`, `linearizable`,
//! `honest-errors`). No element may be lost or delivered twice (R17).

use std::collections::BTreeMap;
use std::time::Duration;

use crate::{OpOutcome, Promise, Violation};

/// The action of an operation on a queue.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum QueueAction {
    /// Pushes these unique elements, in this order.
    Push(Vec<u64>),
    /// Pops up to this many elements.
    Pop(usize),
    /// Moves one element to the queue's destination list (BLMOVE).
    Move,
}

/// An operation on a queue.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct QueueOp {
    /// When the operation was invoked.
    pub begin: Duration,
    /// When the reply arrived. Ignored if the outcome is unknown.
    pub end: Duration,
    /// The outcome that the client saw.
    pub outcome: OpOutcome,
    /// The action.
    pub action: QueueAction,
    /// The elements that an acknowledged pop or move returned.
    pub returned: Vec<u64>,
}

/// The history and the final state of one queue.
#[derive(Debug, Clone, Default)]
pub struct Queue {
    /// The operations of all clients.
    pub ops: Vec<QueueOp>,
    /// The final contents of the queue.
    pub left: Vec<u64>,
    /// The final contents of the destination list, from which no client pops.
    pub moved: Vec<u64>,
    /// Whether the queue is FIFO.
    pub in_order: bool,
    /// Whether all pops use a single key, so that a pop must not come back empty while the queue has
    /// elements.
    pub single_key: bool,
}

/// What happened to one element.
#[derive(Debug, Clone, Copy)]
struct Element {
    push: usize,
    /// The index of the operation that removed it.
    taken: Option<usize>,
    is_left: bool,
    is_moved: bool,
}

/// Checks that each element was removed once, is still present, or may have been removed by an operation with
/// an unknown outcome. Also checks FIFO order, and that no pop came back empty while an element was present.
#[must_use]
pub fn check_queue(queue: &Queue) -> Vec<Violation> {
    let mut elements = match pushed(&queue.ops) {
        Ok(elements) => elements,
        Err(violation) => return vec![violation],
    };
    let mut violations = trace_elements(queue, &mut elements);
    violations.extend(find_lost(queue, &elements));
    if violations.is_empty() {
        violations.extend(find_skipped(queue, &elements));
    }
    violations
}

fn violation(promise: Promise, what: String) -> Violation {
    Violation::new(promise, what)
}

fn pushed(ops: &[QueueOp]) -> Result<BTreeMap<u64, Element>, Violation> {
    let mut elements = BTreeMap::new();
    for (push, op) in ops.iter().enumerate() {
        let QueueAction::Push(values) = &op.action else { continue };
        for value in values {
            let element = Element { push, taken: None, is_left: false, is_moved: false };
            assert!(elements.insert(*value, element).is_none(), "{value} is pushed twice");
        }
    }
    Ok(elements)
}

/// Records where each element was seen, and returns the violations found on the way.
fn trace_elements(queue: &Queue, elements: &mut BTreeMap<u64, Element>) -> Vec<Violation> {
    let mut violations = Vec::new();
    for (at, op) in queue.ops.iter().enumerate().filter(|(_, op)| op.outcome == OpOutcome::Acknowledged) {
        for value in &op.returned {
            let Some(element) = elements.get_mut(value) else {
                violations.push(violation(
                    Promise::NoSilentCorruption,
                    format!("{value} was popped, but never pushed: {op:?}"),
                ));
                continue;
            };
            if let Some(other) = element.taken.replace(at) {
                let other = &queue.ops[other];
                violations.push(violation(
                    Promise::Linearizable,
                    format!("{value} was popped twice: {other:?} and {op:?}"),
                ));
            }
            if op.end < queue.ops[element.push].begin {
                violations.push(violation(
                    Promise::Linearizable,
                    format!("{value} was popped before its push: {op:?}"),
                ));
            }
        }
    }
    for (place, is_other) in [(&queue.left, false), (&queue.moved, true)] {
        for value in place {
            violations.extend(record_final(queue, elements, *value, is_other));
        }
    }
    let lied = |(value, element): (&u64, &Element)| {
        let push = &queue.ops[element.push];
        let was_seen = element.taken.is_some() || element.is_left || element.is_moved;
        (push.outcome == OpOutcome::Refused && was_seen).then(|| {
            violation(
                Promise::HonestErrors,
                format!(
                    "the push of {value} was reported as not applied, but the element was seen: {push:?}"
                ),
            )
        })
    };
    violations.extend(elements.iter().filter_map(lied));
    violations
}

fn record_final(
    queue: &Queue,
    elements: &mut BTreeMap<u64, Element>,
    value: u64,
    in_other_place: bool,
) -> Option<Violation> {
    let Some(element) = elements.get_mut(&value) else {
        return Some(violation(
            Promise::NoSilentCorruption,
            format!("{value} is in the final state, but was never pushed"),
        ));
    };
    if element.is_left || element.is_moved {
        return Some(violation(Promise::Linearizable, format!("{value} is in the final state twice")));
    }
    (element.is_left, element.is_moved) = (!in_other_place, in_other_place);
    let by = element.taken.map(|at| &queue.ops[at]);
    match by {
        Some(op) if !in_other_place || op.action != QueueAction::Move => Some(violation(
            Promise::Linearizable,
            format!("{value} was popped, but is still in the final state: {op:?}"),
        )),
        _ if in_other_place
            && queue
                .ops
                .iter()
                .all(|op| op.action != QueueAction::Move || op.outcome == OpOutcome::Refused) =>
        {
            Some(violation(
                Promise::Linearizable,
                format!("{value} was moved, but no client requested a move"),
            ))
        }
        _ => None,
    }
}

/// Finds lost elements. An acknowledged element that was never seen must be explained by a pop with an
/// unknown outcome. A moved element must be in one of the two lists.
fn find_lost(queue: &Queue, elements: &BTreeMap<u64, Element>) -> Option<Violation> {
    let acknowledged = |element: &Element| queue.ops[element.push].outcome == OpOutcome::Acknowledged;
    let by_move =
        |element: &Element| element.taken.is_some_and(|at| queue.ops[at].action == QueueAction::Move);
    let (mut nowhere, mut dropped) = (Vec::new(), Vec::new());
    for (value, element) in elements {
        match element.is_left || element.is_moved {
            false if by_move(element) => dropped.push(*value),
            false if element.taken.is_none() && acknowledged(element) => nowhere.push(*value),
            _ => {}
        }
    }
    if !dropped.is_empty() {
        return Some(violation(
            Promise::NoLostAck,
            format!("{dropped:?} were moved, but are missing from the final state"),
        ));
    }
    let explained: usize =
        queue.ops.iter().filter(|op| op.outcome == OpOutcome::Unknown).map(could_have_taken).sum();
    (nowhere.len() > explained).then(|| {
        violation(
            Promise::NoLostAck,
            format!(
                "{nowhere:?} were pushed and never popped, but are missing; pops with an unknown outcome \
                 explain only {explained}"
            ),
        )
    })
}

fn could_have_taken(op: &QueueOp) -> usize {
    match op.action {
        QueueAction::Pop(most) => most,
        QueueAction::Push(_) | QueueAction::Move => 0,
    }
}

/// Finds an element that was present throughout a pop that came back empty, or that returned an element
/// pushed later.
fn find_skipped(queue: &Queue, elements: &BTreeMap<u64, Element>) -> Option<Violation> {
    let ops = &queue.ops;
    // The interval in which each element was certainly present, and its value.
    let mut stays: Vec<(Duration, Duration, u64)> = elements
        .iter()
        .filter(|(_, element)| ops[element.push].outcome == OpOutcome::Acknowledged)
        .filter_map(|(value, element)| {
            let until = match element.taken {
                Some(at) => ops[at].begin,
                None if element.is_left => Duration::MAX,
                // An operation with an unknown outcome removed it at an unknown time.
                None => return None,
            };
            Some((ops[element.push].end, until, *value))
        })
        .collect();
    stays.sort_unstable();
    // The pops that may have skipped an element: empty pops, and pops of elements that were pushed later.
    let mut skipping_pops: Vec<(Duration, Duration, String)> = Vec::new();
    if queue.single_key {
        let empty = |op: &&QueueOp| {
            op.outcome == OpOutcome::Acknowledged
                && !matches!(op.action, QueueAction::Push(_))
                && op.returned.is_empty()
        };
        skipping_pops
            .extend(ops.iter().filter(empty).map(|op| (op.begin, op.end, format!("{op:?} found nothing"))));
    }
    if queue.in_order {
        skipping_pops.extend(elements.iter().filter_map(|(value, element)| {
            let by = &ops[element.taken?];
            Some((
                ops[element.push].begin,
                by.end,
                format!("{value} was pushed later but popped earlier: {by:?}"),
            ))
        }));
    }
    skipping_pops.sort_unstable();
    let (mut longest, mut stays) = ((Duration::ZERO, 0), stays.into_iter().peekable());
    for (from, until, what) in skipping_pops {
        while let Some((_, end, value)) = stays.next_if(|(begin, ..)| *begin < from) {
            longest = longest.max((end, value));
        }
        if longest.0 > until {
            return Some(violation(
                Promise::Linearizable,
                format!("{} was present the whole time; {what}", longest.1),
            ));
        }
    }
    None
}

#[cfg(test)]
mod tests {
    use super::*;
    use OpOutcome::{Acknowledged, Refused, Unknown};

    fn op(begin: u64, end: u64, outcome: OpOutcome, action: QueueAction, returned: &[u64]) -> QueueOp {
        let (begin, end) = (Duration::from_millis(begin), Duration::from_millis(end));
        QueueOp { begin, end, outcome, action, returned: returned.to_vec() }
    }

    fn push(begin: u64, outcome: OpOutcome, values: &[u64]) -> QueueOp {
        op(begin, begin + 1, outcome, QueueAction::Push(values.to_vec()), &[])
    }

    fn pop(begin: u64, end: u64, returned: &[u64]) -> QueueOp {
        op(begin, end, Acknowledged, QueueAction::Pop(returned.len().max(1)), returned)
    }

    fn promises(ops: &[QueueOp], left: &[u64], moved: &[u64]) -> Vec<Promise> {
        let (left, moved) = (left.to_vec(), moved.to_vec());
        let queue = Queue { ops: ops.to_vec(), left, moved, in_order: true, single_key: true };
        check_queue(&queue).into_iter().map(|violation| violation.promise).collect()
    }

    #[test]
    fn a_queue_that_keeps_its_promises() {
        let ops = [
            pop(0, 5, &[1]),
            push(2, Acknowledged, &[1, 2]),
            push(6, Unknown, &[3]),
            push(7, Refused, &[4]),
            pop(8, 9, &[2]),
            op(10, 0, Unknown, QueueAction::Pop(1), &[]),
            push(11, Acknowledged, &[5, 6]),
            op(13, 14, Acknowledged, QueueAction::Move, &[6]),
            op(15, 16, Acknowledged, QueueAction::Pop(1), &[]),
        ];
        assert_eq!(promises(&ops, &[], &[6]), [], "the pop with an unknown outcome took 5");
        assert_eq!(promises(&[push(0, Unknown, &[1]), pop(2, 3, &[]), pop(4, 5, &[1])], &[], &[]), []);
        // The outcome of the move is unknown, but the element is in one of the lists.
        let in_doubt = op(5, 0, Unknown, QueueAction::Move, &[]);
        let pushed = push(0, Acknowledged, &[1]);
        assert_eq!(promises(&[pushed.clone(), in_doubt.clone()], &[], &[1]), []);
        assert_eq!(promises(&[pushed.clone(), in_doubt.clone()], &[1], &[]), []);
        assert_eq!(promises(&[pushed, in_doubt], &[], &[]), [Promise::NoLostAck], "a move loses nothing");
    }

    #[test]
    fn every_way_to_break_one_is_found() {
        use Promise::{HonestErrors, Linearizable, NoLostAck, NoSilentCorruption};
        let pushed = || push(0, Acknowledged, &[1]);
        assert_eq!(promises(&[pushed()], &[], &[]), [NoLostAck]);
        assert_eq!(promises(&[pushed(), pop(2, 3, &[1]), pop(4, 5, &[1])], &[], &[]), [Linearizable]);
        assert_eq!(promises(&[pushed(), pop(2, 3, &[1])], &[1], &[]), [Linearizable], "still there");
        assert_eq!(promises(&[pushed()], &[1, 1], &[]), [Linearizable], "there twice");
        assert_eq!(promises(&[push(0, Refused, &[1])], &[1], &[]), [HonestErrors]);
        assert_eq!(promises(&[pushed(), pop(2, 3, &[7])], &[1], &[]), [NoSilentCorruption]);
        assert_eq!(promises(&[pop(0, 1, &[1]), push(2, Acknowledged, &[1])], &[], &[]), [Linearizable]);
        assert_eq!(promises(&[pushed(), pop(2, 3, &[]), pop(4, 5, &[1])], &[], &[]), [Linearizable]);
        assert_eq!(promises(&[pushed(), pop(2, 3, &[])], &[1], &[]), [Linearizable], "an empty pop");
        let moved = |returned: &[u64]| op(2, 3, Acknowledged, QueueAction::Move, returned);
        assert_eq!(promises(&[pushed(), moved(&[1])], &[], &[]), [NoLostAck]);
        assert_eq!(promises(&[pushed(), moved(&[1])], &[1], &[]), [Linearizable]);
        assert_eq!(promises(&[pushed()], &[], &[1]), [Linearizable], "no client moved it");
        let later = [pushed(), push(2, Acknowledged, &[2]), pop(4, 5, &[2]), pop(6, 7, &[1])];
        assert_eq!(promises(&later, &[], &[]), [Linearizable], "out of order");
        assert_eq!(promises(&later[..3], &[1], &[]), [Linearizable], "out of order, and the first is left");
    }
}
