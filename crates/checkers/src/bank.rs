//! The bank test (`linearizable`: strict serializability of MULTI/EXEC with WATCH).
//!
//! Each transfer writes two balances, and appends its number to a journal in the same transaction. Many
//! transfers first read both balances under WATCH. The journal thus records the commit order, and replaying
//! it must reproduce every balance that a client read.

use std::collections::BTreeMap;
use std::time::Duration;

use crate::{CounterOp, OpOutcome, Promise, Violation, check_counter, check_unique};

/// A transfer whose EXEC was sent.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Transfer {
    /// The unique ID of the transfer.
    pub number: u64,
    /// When its first command was sent.
    pub begin: Duration,
    /// When the reply to EXEC arrived. Ignored if the outcome is unknown.
    pub end: Duration,
    /// The account that pays.
    pub from: usize,
    /// The account that receives.
    pub to: usize,
    /// The amount transferred.
    pub amount: i64,
    /// Both balances, if they were read under WATCH.
    pub seen: Option<(i64, i64)>,
    /// The outcome of EXEC. A transaction that WATCH aborted counts as refused.
    pub outcome: OpOutcome,
    /// The length of the journal that the reply reported.
    pub position: u64,
}

/// A transaction that reads all balances and the length of the journal.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Audit {
    /// When the operation was invoked.
    pub begin: Duration,
    /// When the reply arrived.
    pub end: Duration,
    /// The balances.
    pub balances: Vec<i64>,
    /// The length of the journal.
    pub position: u64,
}

/// Checks transfers and audits against the final journal. `initial` has the starting balances.
#[must_use]
pub fn check_bank(
    initial: &[i64],
    journal: &[u64],
    transfers: &[Transfer],
    audits: &[Audit],
) -> Vec<Violation> {
    let by_number: BTreeMap<u64, &Transfer> = transfers.iter().map(|t| (t.number, t)).collect();
    let mut positions = BTreeMap::new();
    let mut violations = Vec::new();
    for (index, number) in journal.iter().enumerate() {
        if positions.insert(*number, index as u64 + 1).is_some() {
            let what = format!("transfer {number} took effect twice");
            violations.push(Violation::new(Promise::Linearizable, what));
        }
    }
    for transfer in transfers {
        let there = positions.contains_key(&transfer.number);
        violations.extend(check_unique(format!("{transfer:?}"), transfer.outcome, there));
    }
    replay(initial, journal, &by_number, audits, &mut violations);
    violations.extend(check_real_time_order(transfers, audits));
    violations
}

/// Replays the journal, and compares every balance that a client read with the replayed one.
fn replay(
    initial: &[i64],
    journal: &[u64],
    transfers: &BTreeMap<u64, &Transfer>,
    audits: &[Audit],
    violations: &mut Vec<Violation>,
) {
    let mut broken = |what: String| violations.push(Violation::new(Promise::Linearizable, what));
    let mut audits: Vec<&Audit> = audits.iter().collect();
    audits.sort_by_key(|audit| audit.position);
    let mut audits = audits.into_iter().peekable();
    let mut balances = initial.to_vec();
    for position in 0..=journal.len() {
        while let Some(audit) = audits.next_if(|audit| audit.position == position as u64) {
            if audit.balances != balances {
                broken(format!("{audit:?} did not read {balances:?}, the balances at its journal position"));
            }
        }
        let Some(number) = journal.get(position) else { break };
        let Some(transfer) = transfers.get(number) else {
            broken(format!("the journal has transfer {number}, which no client made"));
            continue;
        };
        let present = (balances[transfer.from], balances[transfer.to]);
        if transfer.seen.is_some_and(|seen| seen != present) {
            broken(format!("{transfer:?} took effect although its balances had changed to {present:?}"));
        }
        let (payer, payee) = transfer.seen.unwrap_or(present);
        balances[transfer.from] = payer - transfer.amount;
        balances[transfer.to] = payee + transfer.amount;
    }
    for audit in audits {
        broken(format!("{audit:?} saw more transfers than the {} in the final journal", journal.len()));
    }
}

/// Checks that the journal positions are consistent with real-time order.
fn check_real_time_order(transfers: &[Transfer], audits: &[Audit]) -> Option<Violation> {
    let acknowledged = transfers.iter().filter(|t| t.outcome == OpOutcome::Acknowledged);
    let transfers =
        acknowledged.map(|t| CounterOp { begin: t.begin, end: t.end, increments: true, value: t.position });
    let audits =
        audits.iter().map(|a| CounterOp { begin: a.begin, end: a.end, increments: false, value: a.position });
    let steps: Vec<CounterOp> = transfers.chain(audits).collect();
    check_counter(&steps).err().map(|why| Violation::new(Promise::Linearizable, format!("transfers: {why}")))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn transfer(number: u64, seen: (i64, i64), outcome: OpOutcome, position: u64) -> Transfer {
        let begin = Duration::from_millis(number * 10);
        let end = begin + Duration::from_millis(5);
        Transfer { number, begin, end, from: 0, to: 1, amount: 1, seen: Some(seen), outcome, position }
    }

    fn audit(at: u64, balances: &[i64], position: u64) -> Audit {
        let begin = Duration::from_millis(at);
        Audit { begin, end: begin + Duration::from_millis(1), balances: balances.to_vec(), position }
    }

    fn promises(journal: &[u64], transfers: &[Transfer], audits: &[Audit]) -> Vec<Promise> {
        check_bank(&[10, 10], journal, transfers, audits).into_iter().map(|v| v.promise).collect()
    }

    #[test]
    fn a_sound_bank() {
        let transfers = [
            transfer(1, (10, 10), OpOutcome::Acknowledged, 1),
            transfer(2, (10, 10), OpOutcome::Refused, 0),
            transfer(3, (9, 11), OpOutcome::Unknown, 0),
            transfer(4, (8, 12), OpOutcome::Acknowledged, 3),
        ];
        let audits = [audit(0, &[10, 10], 0), audit(17, &[9, 11], 1), audit(60, &[7, 13], 3)];
        assert_eq!(promises(&[1, 3, 4], &transfers, &audits), []);
    }

    #[test]
    fn every_way_to_break_it_is_found() {
        use Promise::{HonestErrors, Linearizable, NoLostAck};
        let first = transfer(1, (10, 10), OpOutcome::Acknowledged, 1);
        assert_eq!(promises(&[], std::slice::from_ref(&first), &[]), [NoLostAck]);
        assert_eq!(promises(&[2], &[transfer(2, (10, 10), OpOutcome::Refused, 0)], &[]), [HonestErrors]);
        // WATCH missed the first transfer.
        let blind = [first.clone(), transfer(2, (10, 10), OpOutcome::Acknowledged, 2)];
        assert_eq!(promises(&[1, 2], &blind, &[]), [Linearizable]);
        // A partial transaction, a stale read, a duplicate, a lost transfer and an invented one.
        let one = std::slice::from_ref(&first);
        assert_eq!(promises(&[1], one, &[audit(30, &[9, 10], 1)]), [Linearizable]);
        assert_eq!(promises(&[1], one, &[audit(30, &[10, 10], 0)]), [Linearizable]);
        assert_eq!(promises(&[1, 1], one, &[]), [Linearizable, Linearizable]);
        assert_eq!(promises(&[1], one, &[audit(30, &[8, 12], 2)]), [Linearizable]);
        assert_eq!(promises(&[1, 7], one, &[]), [Linearizable]);
    }
}
