//! Append-only lists of unique values (`linearizable`, `no-lost-ack`, `honest-errors`).

use std::collections::BTreeMap;
use std::time::Duration;

use crate::{CounterOp, OpOutcome, Promise, Violation, check_counter, check_unique};

/// An append of a unique value.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Append {
    /// When the operation was invoked.
    pub begin: Duration,
    /// When the reply arrived. Ignored if the outcome is unknown.
    pub end: Duration,
    /// The appended value.
    pub value: u64,
    /// The outcome that the client saw.
    pub outcome: OpOutcome,
    /// The length of the list that the reply reported.
    pub length: u64,
}

/// A read of the whole list.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct ListRead {
    /// When the operation was invoked.
    pub begin: Duration,
    /// When the reply arrived.
    pub end: Duration,
    /// The elements in the reply.
    pub values: Vec<u64>,
}

/// Checks the operations on a list against its final contents, `last`. Every acknowledged append must be at
/// the position that its reply reported, no refused append may be present, every read must be a prefix of
/// `last`, and all must respect real-time order.
#[must_use]
pub fn check_list(last: &[u64], appends: &[Append], reads: &[ListRead]) -> Vec<Violation> {
    let mut violations = Vec::new();
    let mut positions = BTreeMap::new();
    for (index, value) in last.iter().enumerate() {
        if positions.insert(*value, index as u64 + 1).is_some() {
            violations.push(Violation::new(Promise::Linearizable, format!("{value} was appended twice")));
        }
    }
    let mut steps = Vec::new();
    for append in appends {
        let position = positions.get(&append.value);
        let what = format!("the append of {}", append.value);
        violations.extend(check_unique(&what, append.outcome, position.is_some()));
        if append.outcome != OpOutcome::Acknowledged {
            continue;
        }
        if position.is_some_and(|position| *position != append.length) {
            violations.push(Violation::new(
                Promise::Linearizable,
                format!("{what} returned the length {}, but its position is {position:?}", append.length),
            ));
        }
        steps.push(CounterOp {
            begin: append.begin,
            end: append.end,
            increments: true,
            value: append.length,
        });
    }
    for read in reads {
        if !last.starts_with(&read.values) {
            violations.push(Violation::new(
                Promise::Linearizable,
                format!("a read at {:?} is not a prefix of the final list: {:?}", read.begin, read.values),
            ));
        }
        let value = read.values.len() as u64;
        steps.push(CounterOp { begin: read.begin, end: read.end, increments: false, value });
    }
    violations.extend(check_counter(&steps).err().map(|why| Violation::new(Promise::Linearizable, why)));
    violations
}

#[cfg(test)]
mod tests {
    use super::*;

    fn append(at: u64, value: u64, outcome: OpOutcome, length: u64) -> Append {
        let (begin, end) = (Duration::from_millis(at), Duration::from_millis(at + 1));
        Append { begin, end, value, outcome, length }
    }

    fn read(at: u64, values: &[u64]) -> ListRead {
        let (begin, end) = (Duration::from_millis(at), Duration::from_millis(at + 1));
        ListRead { begin, end, values: values.to_vec() }
    }

    fn promises(last: &[u64], appends: &[Append], reads: &[ListRead]) -> Vec<Promise> {
        check_list(last, appends, reads).into_iter().map(|violation| violation.promise).collect()
    }

    #[test]
    fn a_list_that_keeps_its_promises() {
        let appends = [
            append(0, 10, OpOutcome::Acknowledged, 1),
            append(2, 20, OpOutcome::Unknown, 0),
            append(4, 30, OpOutcome::Refused, 0),
            append(6, 40, OpOutcome::Acknowledged, 3),
        ];
        assert_eq!(promises(&[10, 20, 40], &appends, &[read(1, &[10]), read(8, &[10, 20, 40])]), []);
    }

    #[test]
    fn every_way_to_break_one_is_found() {
        use Promise::{HonestErrors, Linearizable, NoLostAck};
        let acknowledged = append(0, 10, OpOutcome::Acknowledged, 1);
        assert_eq!(promises(&[], std::slice::from_ref(&acknowledged), &[]), [NoLostAck]);
        assert_eq!(promises(&[30], &[append(0, 30, OpOutcome::Refused, 0)], &[]), [HonestErrors]);
        assert_eq!(
            promises(&[10, 10], std::slice::from_ref(&acknowledged), &[]),
            [Linearizable, Linearizable]
        );
        assert_eq!(promises(&[20, 10], std::slice::from_ref(&acknowledged), &[]), [Linearizable]);
        // A read of a value that was later lost, and a read that starts after the append but misses it.
        assert_eq!(promises(&[10], std::slice::from_ref(&acknowledged), &[read(0, &[77])]), [Linearizable]);
        assert_eq!(promises(&[10], std::slice::from_ref(&acknowledged), &[read(5, &[])]), [Linearizable]);
        // Two primaries that both acknowledged a first element.
        let both = [acknowledged, append(3, 20, OpOutcome::Acknowledged, 1)];
        assert_eq!(promises(&[20], &both, &[]), [NoLostAck, Linearizable]);
    }
}
