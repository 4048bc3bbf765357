//! A key that was seen expired never comes back (R2).

use super::{History, Operation};

/// Checks keys that are written once, with a TTL: after one read finds the key gone, no later read returns
/// its value.
pub(super) fn check(history: &History, key: &str) -> Result<(), String> {
    let mut writes = history.calls_of(key).filter(|call| call.act != Operation::Get);
    let (Some(write), None) = (writes.next(), writes.next()) else { return Ok(()) };
    if !history.expires(key) || !write.is_acknowledged() {
        return Ok(());
    }
    let reads = || history.calls_of(key).filter(|call| !call.readonly);
    let gone = |call: &&super::Call| call.value_read() == Some(None) && Some(call.begin) >= write.end;
    for seen in reads().filter(gone) {
        let back = reads().find(|call| call.value_read().flatten().is_some() && Some(call.begin) >= seen.end);
        if let Some(back) = back {
            return Err(format!("an expired key came back: {seen:?}, then {back:?}"));
        }
    }
    Ok(())
}
