//! A write reported as not applied never takes effect (R14).

use super::History;

/// Checks that the value of such a write appears in no read and in no final state.
pub(super) fn check(history: &History, key: &str) -> Result<(), String> {
    for call in history.calls_of(key).filter(|call| call.is_not_applied()) {
        let Some(value) = call.written() else { continue };
        let shown = history.calls_of(key).find(|read| read.value_read() == Some(Some(value)));
        let last = history.final_values_of(key).find(|seen| seen.value == Some(value));
        if shown.is_some() || last.is_some() {
            return Err(format!("a write reported as not applied took effect: {call:?}; {shown:?} {last:?}"));
        }
    }
    Ok(())
}
