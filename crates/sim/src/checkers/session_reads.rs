//! A READONLY connection has read-your-writes and monotonic reads.

use std::collections::BTreeMap;

use super::History;

/// Checks keys that are written with increasing values, by one connection at a time. A READONLY read may be
/// stale, but is never older than what its connection has written or read.
pub(super) fn check(history: &History, key: &str) -> Result<(), String> {
    let written: Vec<u64> = history.calls_of(key).filter_map(|call| call.written()).collect();
    if history.expires(key) || history.is_counter(key) || !written.is_sorted() {
        return Ok(());
    }
    let mut known: BTreeMap<usize, u64> = BTreeMap::new();
    for call in history.calls_of(key).filter(|call| call.readonly && call.is_acknowledged()) {
        let value = call.written().or(call.value_read().flatten()).unwrap_or(0);
        let least = known.insert(call.client, value).unwrap_or(0);
        if value < least {
            return Err(format!("this connection had already seen {least}: {call:?}"));
        }
    }
    Ok(())
}
