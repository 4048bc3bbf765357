//! The console's endpoints that list keys and show the value of one.

use anyhow::bail;
use quorate_resp::Value;
use serde_json::{Value as Json, json};

use super::client::InProcessClient;
use super::replies::{bytes_of, show, to_json, to_object, url_encoded};

/// The COUNT of each SCAN call.
const SCAN_COUNT: &str = "100";
/// How many elements are shown, and the index of the last one.
const ELEMENTS: &[u8] = b"100";
const LAST_ELEMENT: &[u8] = b"99";
/// The offset of the last byte that is shown of a string.
const LAST_BYTE: &[u8] = b"4095";
/// How many jobs are shown of each state.
const JOBS: &[u8] = b"20";
const JOB_STATES: [&str; 7] = ["waiting", "delayed", "taken", "dead", "stuck", "done", "undone"];

/// The body of `/dashboard/keys`.
pub(super) async fn list(client: &mut InProcessClient, cursor: &str, pattern: &str) -> anyhow::Result<Json> {
    let line: [&[u8]; 6] =
        [b"SCAN", cursor.as_bytes(), b"MATCH", pattern.as_bytes(), b"COUNT", SCAN_COUNT.as_bytes()];
    let reply = client.call(&line).await?;
    let Some([next, Value::Array(found)]) = reply.as_array() else {
        bail!("unexpected reply to SCAN: {reply:?}")
    };
    let names: Vec<&[u8]> = found.iter().filter_map(bytes_of).collect();
    let commands: Vec<Vec<&[u8]>> = names
        .iter()
        .flat_map(|name| [vec![&b"TYPE"[..], name], vec![b"PTTL", name], vec![b"MEMORY", b"USAGE", name]])
        .collect();
    let answers = client.pipeline(&commands).await?;
    let keys: Vec<Json> = names
        .iter()
        .zip(answers.chunks(3))
        .map(|(name, about)| {
            let [kind, ttl, bytes] = [0, 1, 2].map(|at| to_json(&about[at]));
            let id = url_encoded(name);
            json!({ "name": show(name), "id": id, "type": kind, "ttl_ms": ttl, "bytes": bytes })
        })
        .collect();
    Ok(json!({ "cursor": to_json(next), "keys": keys }))
}

/// The body of `/dashboard/key`.
pub(super) async fn describe(client: &mut InProcessClient, name: &[u8]) -> anyhow::Result<Json> {
    let kind = client.call(&[b"TYPE", name]).await?;
    let kind = kind.as_str().unwrap_or_default();
    let mut found = match kind {
        "none" => bail!("{} no longer exists", show(name)),
        // The fencing token is not shown, because it can release the lock.
        "lock" => json!({ "ttl_ms": to_json(&client.call(&[b"PTTL", name]).await?) }),
        "queue" => queue(client, name).await?,
        _ => elements(client, kind, name).await?,
    };
    found["name"] = show(name).into();
    found["type"] = kind.into();
    Ok(found)
}

async fn elements(client: &mut InProcessClient, kind: &str, name: &[u8]) -> anyhow::Result<Json> {
    let (length, part): (&[u8], Vec<&[u8]>) = match kind {
        "string" => (b"STRLEN", vec![b"GETRANGE", name, b"0", LAST_BYTE]),
        "list" => (b"LLEN", vec![b"LRANGE", name, b"0", LAST_ELEMENT]),
        "set" => (b"SCARD", vec![b"SSCAN", name, b"0", b"COUNT", ELEMENTS]),
        "hash" => (b"HLEN", vec![b"HSCAN", name, b"0", b"COUNT", ELEMENTS]),
        "zset" => (b"ZCARD", vec![b"ZRANGE", name, b"0", LAST_ELEMENT, b"WITHSCORES"]),
        "stream" => (b"XLEN", vec![b"XREVRANGE", name, b"+", b"-", b"COUNT", ELEMENTS]),
        _ => bail!("the dashboard cannot show a value of type {kind}"),
    };
    let (length, part) = (client.call(&[length, name]).await?, client.call(&part).await?);
    // SSCAN and HSCAN return a cursor before the elements.
    let part = match (kind, part.as_array()) {
        ("set" | "hash", Some([_, elements])) => elements,
        _ => &part,
    };
    let mut found = json!({ "length": to_json(&length), "value": to_json(part) });
    let (command, word, step): (&[u8], &[u8], usize) = match kind {
        "hash" => (b"HPTTL", b"FIELDS", 2),
        "set" => (b"SPTTL", b"MEMBERS", 1),
        "zset" => (b"ZPTTL", b"MEMBERS", 2),
        _ => return Ok(found),
    };
    let members: Vec<&[u8]> =
        part.as_array().unwrap_or_default().iter().step_by(step).filter_map(bytes_of).collect();
    if !members.is_empty() {
        let count = members.len().to_string();
        match client.call(&[&[command, name, word, count.as_bytes()][..], &members].concat()).await {
            Ok(ttls) => found["member_ttls_ms"] = to_json(&ttls),
            Err(error) => found["member_ttls_error"] = error.to_string().into(),
        }
    }
    Ok(found)
}

async fn queue(client: &mut InProcessClient, name: &[u8]) -> anyhow::Result<Json> {
    let counts = to_object(&client.call(&[b"QINFO", name]).await?);
    let mut jobs = Vec::new();
    // QINFO does not count finished sagas, so their states are always listed.
    for state in JOB_STATES.into_iter().filter(|state| counts.get(*state).is_none_or(|count| *count != 0)) {
        let page = client.call(&[b"QINFO", name, b"LIST", state.as_bytes(), b"0", b"COUNT", JOBS]).await?;
        if let Some([_, Value::Array(listed)]) = page.as_array() {
            jobs.extend(listed.iter().map(to_object));
        }
    }
    Ok(json!({ "counts": counts, "value": jobs }))
}
