//! Finds out whether the cluster has changed a key since the fork.
//!
//! A key is compared with its base in the file until the replay writes it. That transaction stores a *stamp* of the result, which takes
//! the place of the base, also in a later run.

use std::collections::BTreeMap;
use std::io;

use quorate_data::encodings::EncodingRules;
use quorate_data::{level, rdb};
use quorate_inject::{Bug, is_injected};
use quorate_resp::Value;
use quorate_script::Sha;
use xxhash_rust::xxh3::xxh3_64;

use super::{Connection, accepted, words};
use crate::lost_writes::Words;
use crate::lost_writes::contents::{LOCK_DIGEST, MISSING, digest, preview};
use crate::lost_writes::infer::number;
use crate::state::deferred_effects::DbKey;
use crate::state::footprint::Base;
use crate::state::keyspace::is_past;

/// The stamp of a key that stays changed, whatever value it gets.
pub(super) const CHANGED: &[u8] = b"changed";

/// The state of a key at the fork.
#[derive(Clone, Copy)]
pub(super) struct Expected {
    pub(super) base: Base,
    pub(super) fork_version: Option<([u8; 16], u64)>,
}

/// The result of a comparison.
pub(super) struct Found {
    pub(super) is_changed: bool,
    pub(super) value: String,
}

/// The field of a key's stamp.
pub(super) fn stamp_field((db, key): &DbKey) -> Vec<u8> {
    [format!("{db} ").as_bytes(), key].concat()
}

/// The command that stores the stamp of a key.
pub(super) fn store_stamp(state_key: &[u8], at: &DbKey) -> Words {
    words(&[b"EVAL", include_bytes!("stamp.lua"), b"2", state_key, &at.1, at.0.to_string().as_bytes()])
}

/// Watches keys, and compares them.
pub(super) fn compare(
    cluster: &mut dyn Connection,
    state_key: &[u8],
    keys: &BTreeMap<&DbKey, Expected>,
) -> io::Result<BTreeMap<DbKey, Found>> {
    if keys.is_empty() {
        return Ok(BTreeMap::new());
    }
    let all = Vec::from_iter(keys.keys().copied());
    let watch: &[u8] = if is_injected(Bug::ReplayDoesNotWatch) { b"EXISTS" } else { b"WATCH" };
    for_each_key(cluster, watch, &all)?.into_iter().try_for_each(|reply| accepted(reply).map(drop))?;

    let payloads = for_each_key(cluster, b"DUMP", &all)?;
    let expiries = for_each_key(cluster, b"PEXPIRETIME", &all)?;
    let stamps =
        cluster.send(all.iter().map(|at| words(&[b"HGET", state_key, &stamp_field(at)])).collect())?;
    // The reads have brought the node's own state up to date. A node of release 0.2.0 refuses the query, so only values count there.
    let versions = cluster.send(keys.iter().map(|(at, expected)| version_query(at, expected)).collect())?;
    let now_ms = time_ms(cluster)?;

    let mut found = BTreeMap::new();
    for (index, (at, expected)) in keys.iter().enumerate() {
        let expiry = accepted(expiries[index].clone())?.as_int().unwrap_or(0);
        let (current, value) = decode(&payloads[index], expiry.max(0) as u64)?;
        let has_expired = |expiry_ms| current == Base::Missing && is_past(expiry_ms, now_ms);

        let is_changed = if let Some(stamp) = accepted(stamps[index].clone())?.as_bytes() {
            let stamped_ms = stamp.split(|byte| *byte == b' ').next().and_then(number).unwrap_or(0);
            let sha = Sha::of(payloads[index].as_bytes().unwrap_or_default());
            stamp != format!("{expiry} {sha}").as_bytes() && !has_expired(stamped_ms)
        } else {
            let is_equal = match expected.base {
                Base::Unknown | Base::Missing => current == Base::Missing,
                base @ Base::Present { expiry_ms, .. } => current == base || has_expired(expiry_ms),
            };
            !is_equal || was_written(&versions[index], expected)
        };
        found.insert((*at).clone(), Found { is_changed, value });
    }
    Ok(found)
}

fn version_query((db, key): &DbKey, expected: &Expected) -> Words {
    let cluster = expected.fork_version.map(|(cluster, _)| hex::encode(cluster)).unwrap_or_default();
    words(&[b"QUORATE", b"DIGEST", b"KEY", cluster.as_bytes(), db.to_string().as_bytes(), key])
}

fn was_written(version: &Value, expected: &Expected) -> bool {
    if is_injected(Bug::ReplayComparesOnlyValues) {
        return false;
    }
    version
        .as_int()
        .zip(expected.fork_version)
        .is_some_and(|(version, (_, at_fork))| version as u64 > at_fork)
}

/// Sends a command for each key in its database, and ends in database 0.
fn for_each_key(cluster: &mut dyn Connection, name: &[u8], keys: &[&DbKey]) -> io::Result<Vec<Value>> {
    let mut replies = Vec::new();
    for of_database in keys.chunk_by(|a, b| a.0 == b.0) {
        let mut lines = vec![words(&[b"SELECT", of_database[0].0.to_string().as_bytes()])];
        lines.extend(of_database.iter().map(|(_, key)| words(&[name, key])));
        lines.push(words(&[b"SELECT", b"0"]));

        let mut all = cluster.send(lines)?;
        accepted(all.remove(0))?;
        replies.extend(all.into_iter().take(of_database.len()));
    }
    Ok(replies)
}

fn time_ms(cluster: &mut dyn Connection) -> io::Result<u64> {
    let time = accepted(cluster.send(vec![words(&[b"TIME"])])?.remove(0))?;
    let part = |at: usize| number::<u64>(time.as_array()?.get(at)?.as_bytes()?);
    Ok(part(0).unwrap_or(0) * 1000 + part(1).unwrap_or(0) / 1000)
}

/// The contents and the preview of a key, from its reply to DUMP.
fn decode(reply: &Value, expiry_ms: u64) -> io::Result<(Base, String)> {
    let present = |digest| Base::Present { digest, expiry_ms };
    if let Some(why) = reply.as_error() {
        // Any other error says nothing of the key.
        let is_refused = why.starts_with("ERR") || why.starts_with("WRONGTYPE");
        return if is_refused {
            Ok((present(LOCK_DIGEST), format!("not shown ({why})")))
        } else {
            Err(io::Error::other(why))
        };
    }

    let rules = EncodingRules::new([0; 16], |_| None);
    Ok(match reply.as_bytes() {
        None => (Base::Missing, MISSING.into()),
        Some(payload) if rdb::is_queue(payload) => (present(xxh3_64(payload)), "queue".into()),
        Some(payload) => match rdb::restore(payload, &rules, level::behaviour(level::NEWEST)) {
            Ok(value) => (present(digest(&value)), preview(&value, expiry_ms)),
            Err(_) => (Base::Unknown, "of an unknown type".into()),
        },
    })
}
