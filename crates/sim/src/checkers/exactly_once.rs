//! An acknowledged command took effect exactly once; a command with an unknown outcome at most once.

use super::{History, Operation};
use crate::history::{CounterOp, check_counter};

/// Checks a key that is only incremented and read.
pub(super) fn check(history: &History, key: &str) -> Result<(), String> {
    if !history.is_counter(key) {
        return Ok(());
    }
    let increments = || history.calls_of(key).filter(|call| call.act == Operation::Increment);
    let least = increments().filter(|call| call.is_acknowledged()).count() as u64;
    let most =
        least + increments().filter(|call| !call.is_acknowledged() && !call.is_not_applied()).count() as u64;
    for seen in history.final_values_of(key) {
        let value = seen.value.unwrap_or(0);
        if !(least..=most).contains(&value) {
            return Err(format!(
                "{key} is {value} on node {}: {least} increments were acknowledged, {most} may have been \
                 applied",
                seen.node
            ));
        }
    }
    let answered = history.calls_of(key).filter(|call| call.is_acknowledged() && !call.readonly);
    let counts = answered.filter_map(|call| {
        Some(CounterOp {
            begin: call.begin,
            end: call.end?,
            increments: call.act == Operation::Increment,
            value: call.reply.as_ref().and_then(super::number).unwrap_or(0),
        })
    });
    check_counter(&counts.collect::<Vec<_>>()).map_err(|why| format!("{key}: {why}"))
}
