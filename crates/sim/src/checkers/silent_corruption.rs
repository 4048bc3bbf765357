//! No read returns a value that was never written.

use std::collections::BTreeSet;

use super::History;

/// Checks that every value read from a key was written to that key.
pub(super) fn check(history: &History, key: &str) -> Result<(), String> {
    if history.is_counter(key) {
        return Ok(());
    }
    let written: BTreeSet<u64> = history.calls_of(key).filter_map(|call| call.written()).collect();
    let alien = |value: Option<u64>| value.is_some_and(|value| !written.contains(&value));
    if let Some(call) = history.calls_of(key).find(|call| call.value_read().is_some_and(alien)) {
        return Err(format!("read a value that was never written: {call:?}"));
    }
    match history.final_values_of(key).find(|seen| alien(seen.value)) {
        Some(seen) => Err(format!("the final value was never written: {seen:?}")),
        None => Ok(()),
    }
}
