//! Linearizability: one order of all reads and writes of a key explains every reply.

use super::{Call, History, Operation};
use crate::history::{Action, Op, check_register};

/// Checks a key that is used as a register. [`super::session_reads`] covers READONLY reads, [`super::expiry`]
/// keys with a TTL, and [`super::exactly_once`] counters.
pub(super) fn check(history: &History, key: &str) -> Result<(), String> {
    if history.expires(key) || history.is_counter(key) {
        return Ok(());
    }
    let ops = history
        .calls_of(key)
        .filter(|call| !(call.is_not_applied() || call.readonly && call.act == Operation::Get))
        .map(op);
    let last = history.final_values_of(key).map(|seen| Op {
        begin: history.now,
        end: Some(history.now),
        action: Action::Read(seen.value),
    });
    let ops: Vec<Op> = ops.chain(last).collect();
    check_register(&ops).map_err(|why| format!("{key}: {why}"))
}

fn op(call: &Call) -> Op {
    let action = match call.act {
        Operation::Set(value) => Action::Write(value),
        _ => Action::Read(call.value_read().flatten()),
    };
    Op { begin: call.begin, end: call.end.filter(|_| call.is_acknowledged()), action }
}
