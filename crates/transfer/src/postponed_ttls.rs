//! Postpones TTLs during an import, so that only the source expires keys. It replicates each expiry as a DEL.
//!
//! The cluster lags behind the source. By its own clock it would expire a session whose renewal is still in
//! flight, and a late INCR would recreate a counter without a TTL. Expiry times are therefore moved about
//! 1,700 years ahead, and restored at the cut-over.

use std::ops::Range;

use quorate_data::rdb::{self, Version};
use quorate_data::value::Value;

use crate::checkpoint::Checkpoint;
use crate::connection::{Commands, check_reply};
use crate::fingerprint::{RULES, decode};
use crate::progress::ProgressMeter;

/// The range that expiry times before the year 2109 are moved to. Later ones need no postponing.
const POSTPONED_MS: Range<u64> = 3 << 44..(3 << 44) + (1 << 42);
/// The number of keys per SCAN while restoring TTLs.
const SCAN_COUNT: u64 = 900;
/// A transaction is sent when it reaches this number of commands.
const COMMANDS_MAX: usize = 10_000;

/// The latest TTL that a command can give a field or member, in the year 4199. Valkey accepts later ones.
pub(crate) const MEMBER_MS_MAX: u64 = (1 << 46) - 1;

/// Whether a TTL is too late to be postponed, and so is out of order with postponed ones.
pub(crate) fn is_late(expire_at_ms: u64) -> bool {
    (POSTPONED_MS.end - POSTPONED_MS.start..POSTPONED_MS.end).contains(&expire_at_ms)
}

/// Returns the postponed expiry time. 0, which means no TTL, is unchanged.
pub(crate) fn postponed(expire_at_ms: u64) -> u64 {
    match expire_at_ms.saturating_add(POSTPONED_MS.start) {
        later if expire_at_ms > 0 && POSTPONED_MS.contains(&later) => later,
        // A time in this range would be mistaken for a postponed one, and might expire at the cut-over.
        _ if POSTPONED_MS.contains(&expire_at_ms) => POSTPONED_MS.end,
        _ => expire_at_ms,
    }
}

/// Returns the original of an expiry time that may have been postponed.
pub(crate) fn original(expire_at_ms: u64) -> u64 {
    if POSTPONED_MS.contains(&expire_at_ms) { expire_at_ms - POSTPONED_MS.start } else { expire_at_ms }
}

/// Decodes a payload if any of its fields or members has a TTL.
fn decode_with_member_ttls(payload: &[u8]) -> Option<Value> {
    // The types of Redis 7.2, later stream types and hash templates have no such TTLs.
    let may_have = !matches!(payload.first()?, 0..=21 | 26..=32);
    may_have.then(|| decode(payload))?.filter(|value| value.expirations().is_some())
}

/// A payload with the TTLs of its members postponed, and whether one of them [is late](is_late).
pub(crate) fn postponed_in(payload: Vec<u8>) -> (Vec<u8>, bool) {
    let mut has_late = false;
    let payload = map_member_ttls(payload, |ms| {
        has_late |= is_late(ms);
        postponed(ms)
    });
    (payload, has_late)
}

/// The inverse of [`postponed_in`].
pub(crate) fn original_in(payload: Vec<u8>) -> Vec<u8> {
    map_member_ttls(payload, original)
}

fn map_member_ttls(payload: Vec<u8>, mut map: impl FnMut(u64) -> u64) -> Vec<u8> {
    let Some(old) = decode_with_member_ttls(&payload) else { return payload };
    let mut new = old.clone();
    for (ms, member) in old.expirations().into_iter().flat_map(|deadlines| deadlines.iter_from(0)) {
        new.set_expiry(&RULES, member, map(ms));
    }
    rdb::dump(&new, Version::default())
}

/// Restores the original TTLs of all keys, fields and members. It is idempotent.
pub(crate) fn restore_ttls(checkpoint: &mut Checkpoint) -> anyhow::Result<()> {
    let mut conn = checkpoint.conn.duplicate();
    let databases = conn.databases()?;
    let mut meter = ProgressMeter::new("restoring TTLs", databases.values().sum());
    for db in databases.into_keys() {
        conn.scan(db, SCAN_COUNT, |conn, keys| {
            let (mut questions, mut changes) = (Commands::in_db(db), Commands::in_db(db));
            for key in &keys {
                questions.push(&[b"PEXPIRETIME", key]);
                questions.push(&[b"OBJECT", b"ENCODING", key]);
            }
            let replies = conn.with_retries(|client| questions.send(client))?;
            for (key, [deadline, encoding]) in keys.iter().zip(replies[1..].as_chunks().0) {
                if matches!(encoding.as_str(), Some("hashtable" | "skiplist"))
                    && let Some(value) =
                        conn.call(db, &[b"DUMP", key])?.as_bytes().and_then(decode_with_member_ttls)
                {
                    let [name, word] =
                        quorate_keyspace::psync::member_expiry_command(&value).map(str::as_bytes);
                    let all = value.expirations().into_iter().flat_map(|deadlines| deadlines.iter_from(0));
                    for (ms, member) in all.filter(|(ms, _)| POSTPONED_MS.contains(ms)) {
                        changes.push(&[name, key, original(ms).to_string().as_bytes(), word, b"1", member]);
                        if changes.count >= COMMANDS_MAX {
                            commit(checkpoint, &std::mem::replace(&mut changes, Commands::in_db(db)))?;
                        }
                    }
                }
                if let Some(ms) =
                    deadline.as_int().map(i64::cast_unsigned).filter(|ms| POSTPONED_MS.contains(ms))
                {
                    changes.push(&[b"PEXPIREAT", key, original(ms).to_string().as_bytes()]);
                }
            }
            meter.add(keys.len() as u64);
            commit(checkpoint, &changes)
        })?;
    }
    Ok(())
}

fn commit(checkpoint: &mut Checkpoint, changes: &Commands) -> anyhow::Result<()> {
    if changes.count > 1 { checkpoint.commit(changes)?.iter().try_for_each(check_reply) } else { Ok(()) }
}
