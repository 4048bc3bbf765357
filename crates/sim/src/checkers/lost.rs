//! No acknowledged write is lost.

use super::History;

/// Checks that a key with an acknowledged write exists on every node, unless it has a TTL.
pub(super) fn check(history: &History, key: &str) -> Result<(), String> {
    if history.expires(key) || history.is_counter(key) {
        return Ok(());
    }
    let Some(acknowledged) =
        history.calls_of(key).find(|call| call.written().is_some() && call.is_acknowledged())
    else {
        return Ok(());
    };
    match history.final_values_of(key).find(|seen| seen.value.is_none()) {
        Some(seen) => Err(format!(
            "{key} is missing on node {}, although this write was acknowledged: {acknowledged:?}",
            seen.node
        )),
        None => Ok(()),
    }
}
