//! Linearizability of cells: set members, hash fields and bits. Every write, removal and read of a cell
//! returns something about its previous state.

use std::time::Duration;

use crate::linearization::{Timed, linearize};

/// What an operation does with a cell.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum CellAction {
    /// Writes a value unconditionally (SADD, HSET, ZADD, SETBIT to 1).
    Put(u64),
    /// Writes a value if the cell is empty (HSETNX, ZADD NX).
    PutIfEmpty(u64),
    /// Empties the cell (SREM, HDEL, ZREM, SETBIT to 0).
    Remove,
    /// Reads the cell (SISMEMBER, HGET, ZSCORE, GETBIT).
    Read,
}

/// What a reply reveals about the previous state of the cell.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum CellReply {
    /// Whether the cell had a value.
    Existed(bool),
    /// The value that the cell had.
    Previous(Option<u64>),
}

/// An operation on a cell.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct CellOp {
    /// When the operation was invoked.
    pub begin: Duration,
    /// When the reply arrived, or `None` if the outcome is unknown.
    pub end: Option<Duration>,
    /// The action.
    pub action: CellAction,
    /// The reply. Ignored if the outcome is unknown.
    pub reply: CellReply,
}

impl Timed for CellOp {
    fn begin(&self) -> Duration {
        self.begin
    }

    fn end(&self) -> Option<Duration> {
        self.end
    }
}

impl CellOp {
    /// Returns the next state of the cell, or `None` if the reply contradicts the current state.
    fn step(&self, current: Option<u64>) -> Option<Option<u64>> {
        let is_right = match self.reply {
            CellReply::Existed(there) => there == current.is_some(),
            CellReply::Previous(value) => value == current,
        };
        if self.end.is_some() && !is_right {
            return None;
        }
        Some(match self.action {
            CellAction::Put(value) => Some(value),
            CellAction::PutIfEmpty(value) => current.or(Some(value)),
            CellAction::Remove => None,
            CellAction::Read => current,
        })
    }
}

/// Checks that the operations on a cell with the value `initial` are linearizable. The error shows how far
/// the search got.
pub fn check_cell(initial: Option<u64>, ops: &[CellOp]) -> Result<(), String> {
    let mut ops: Vec<CellOp> =
        ops.iter().filter(|op| op.end.is_some() || op.action != CellAction::Read).copied().collect();
    ops.sort_by_key(|op| (op.begin, op.end));
    linearize(&ops, initial, |current, op| op.step(*current))
}

#[cfg(test)]
mod tests {
    use super::*;
    use CellAction::{Put, PutIfEmpty, Read, Remove};
    use CellReply::{Existed, Previous};

    fn op(begin: u64, end: u64, action: CellAction, reply: CellReply) -> CellOp {
        let end = (end > 0).then(|| Duration::from_millis(end));
        CellOp { begin: Duration::from_millis(begin), end, action, reply }
    }

    #[test]
    fn linearizable_histories_are_accepted() {
        let plain = [
            op(0, 1, Put(1), Existed(false)),
            op(2, 3, PutIfEmpty(2), Existed(true)),
            op(4, 5, Read, Previous(Some(1))),
            op(6, 7, Remove, Existed(true)),
            op(8, 9, Remove, Existed(false)),
            op(10, 11, PutIfEmpty(3), Existed(false)),
            op(12, 13, Put(4), Previous(Some(3))),
        ];
        check_cell(None, &plain).unwrap();
        let unknown = [
            op(0, 0, Put(1), Existed(false)),
            op(5, 6, Read, Previous(None)),
            op(7, 8, Read, Previous(Some(1))),
        ];
        check_cell(None, &unknown).unwrap();
        check_cell(Some(7), &[op(0, 1, Remove, Previous(Some(7)))]).unwrap();
        let together = [op(0, 9, Remove, Existed(true)), op(1, 8, Put(1), Existed(false))];
        check_cell(None, &together).unwrap();
    }

    #[test]
    fn non_linearizable_histories_are_rejected() {
        let histories: [&[CellOp]; 6] = [
            &[op(0, 1, Put(1), Existed(true))],
            &[op(0, 1, Put(1), Existed(false)), op(2, 3, Read, Existed(false))],
            // Two conditional writes both succeed; then two removals both succeed.
            &[op(0, 9, PutIfEmpty(1), Existed(false)), op(1, 8, PutIfEmpty(2), Existed(false))],
            &[
                op(0, 1, Put(1), Existed(false)),
                op(2, 9, Remove, Existed(true)),
                op(3, 8, Remove, Existed(true)),
            ],
            &[op(0, 0, Remove, Existed(true)), op(1, 2, Read, Previous(Some(3)))],
            &[
                op(0, 0, Put(1), Existed(false)),
                op(1, 2, Read, Previous(Some(1))),
                op(3, 4, Read, Previous(None)),
            ],
        ];
        for history in histories {
            assert!(check_cell(None, history).is_err(), "{history:?}");
        }
    }
}
