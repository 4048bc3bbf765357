//! Linearizability of pipelines on several counters: one order of all commands must agree with the replies,
//! with real time, and with the order of each pipeline (R40).
//!
//! The replies give the order on each counter. So it is enough that these constraints have no cycle, and that
//! each command can take effect between its request and its reply.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use crate::counter::CounterOp;

/// A counter, one of its values, and `None` for the increment to that value or the number of a read of it.
type Event = (usize, u64, Option<usize>);

/// Checks the completed commands of some pipelines. Each pipeline lists its commands in order, with the
/// number of their counter.
pub fn check_program_order(pipelines: &[Vec<(usize, CounterOp)>]) -> Result<(), String> {
    let (mut ops, mut edges) = (BTreeMap::<Event, CounterOp>::new(), BTreeSet::<(Event, Event)>::new());
    for pipeline in pipelines {
        let mut previous = None;
        for &(counter, op) in pipeline {
            let event = (counter, op.value, (!op.increments).then_some(ops.len()));
            if let Some(other) = ops.insert(event, op) {
                return Err(format!(
                    "two increments of counter {counter} returned the same value: {other:?} and {op:?}"
                ));
            }
            edges.extend(previous.replace(event).map(|previous| (previous, event)));
        }
    }
    // An increment that no client saw complete is an event too.
    let increments: BTreeSet<Event> =
        ops.keys().map(|(counter, value, _)| (*counter, *value, None)).collect();
    for event @ &(counter, value, read) in ops.keys().chain(&increments) {
        edges.extend(read.map(|_| ((counter, value, None), *event)));
        let next = increments.range((counter, value + 1, None)..).next().filter(|next| next.0 == counter);
        edges.extend(next.map(|next| (*event, *next)));
    }
    // For each event: the number of its unplaced predecessors, and the earliest time at which it can take
    // effect.
    let begin = |event: &Event| ops.get(event).map_or(Duration::ZERO, |op| op.begin);
    let mut waiting: BTreeMap<_, _> =
        ops.keys().chain(&increments).map(|event| (*event, (0, begin(event)))).collect();
    edges.iter().for_each(|(_, to)| waiting.entry(*to).or_default().0 += 1);
    let mut ready =
        Vec::from_iter(waiting.iter().filter(|(_, (before, _))| *before == 0).map(|(event, _)| *event));
    while let Some((event, (_, time))) = ready.pop().and_then(|event| waiting.remove_entry(&event)) {
        if let Some(op) = ops.get(&event).filter(|op| op.end < time) {
            return Err(format!(
                "{op:?} on counter {} must follow a command that was sent at {time:?}",
                event.0
            ));
        }
        for (_, to) in edges.range((event, (0, 0, None))..).take_while(|(from, _)| *from == event) {
            let (before, earliest) = waiting.entry(*to).or_default();
            (*before, *earliest) = (*before - 1, time.max(*earliest));
            ready.extend((*before == 0).then_some(*to));
        }
    }
    match waiting.keys().filter_map(|event| Some((event.0, ops.get(event)?))).min_by_key(|(_, op)| op.end) {
        Some((counter, op)) => {
            Err(format!("the order of pipelines and counters has a cycle, near {op:?} on counter {counter}"))
        }
        None => Ok(()),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// A pipeline that runs from `begin` to `end`. Each command is a counter and its reply, which is negative
    /// for a read.
    fn pipeline((begin, end): (u64, u64), commands: &[(usize, i64)]) -> Vec<(usize, CounterOp)> {
        let [begin, end] = [begin, end].map(Duration::from_millis);
        let op = |value: i64| CounterOp { begin, end, increments: value > 0, value: value.unsigned_abs() };
        commands.iter().map(|(counter, value)| (*counter, op(*value))).collect()
    }

    #[test]
    fn pipelines_may_interleave_but_not_cross() {
        let first = pipeline((0, 9), &[(0, 1), (1, 2)]);
        assert_eq!(check_program_order(&[first, pipeline((0, 9), &[(1, 1), (0, 2)])]), Ok(()));
        let crossed = [pipeline((0, 9), &[(0, 2), (1, 1)]), pipeline((0, 9), &[(1, 2), (0, 1)])];
        assert!(check_program_order(&crossed).unwrap_err().contains("cycle"));
    }

    #[test]
    fn a_later_write_is_not_seen_before_an_earlier_one() {
        let history = |second_read| {
            [
                pipeline((0, 9), &[(0, 1), (1, 1)]),
                pipeline((1, 2), &[(1, -1)]),
                pipeline(second_read, &[(0, 0)]),
            ]
        };
        assert_eq!(check_program_order(&history((2, 4))), Ok(()));
        assert!(check_program_order(&history((3, 4))).unwrap_err().contains("must follow"));
    }
}
