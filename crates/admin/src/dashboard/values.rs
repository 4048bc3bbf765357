//! The console's endpoints that list keys and show the value of one, a page at a time.

use anyhow::bail;
use serde_json::{Value as Json, json};

use super::client::InProcessClient;
use super::documents;
use super::preview::Preview;
use super::replies::{show, show_start, to_json, to_object, truncate, url_encoded, whole_characters};
use super::request::BadRequest;
use crate::pacing::on_worker;

/// The COUNT of each SCAN call.
const SCAN_COUNT: &str = "100";
/// The bytes that are shown of a name in the list.
const NAME_BYTES: usize = 1 << 10;
/// The elements on a page.
const ELEMENTS: u64 = 100;
/// The bytes on a page of a string.
const STRING_BYTES: u64 = 4 << 10;
/// A stream entry can have any number of fields. A page is therefore read in growing steps, until it has
/// [`STREAM_BYTES`].
const STREAM_STEPS: [usize; 5] = [1, 4, 15, 40, 40];
const STREAM_BYTES: usize = 256 << 10;
/// How many jobs are shown of each state.
const JOBS: &[u8] = b"20";
const JOB_STATES: [&str; 7] = ["waiting", "delayed", "taken", "dead", "stuck", "done", "undone"];
/// The cursor of the first page, and the one after the last.
const START: &str = "0";

/// Some elements, and the cursor of the next page.
type Page = (Vec<Preview>, String);

/// The body of `/dashboard/keys`. A key whose name is too long for a URL has no `id`. An empty `kind` means
/// all types.
pub(super) async fn list(
    client: &mut InProcessClient,
    cursor: &str,
    pattern: &str,
    kind: &str,
) -> anyhow::Result<Json> {
    let mut line: Vec<&[u8]> =
        vec![b"SCAN", cursor.as_bytes(), b"MATCH", pattern.as_bytes(), b"COUNT", SCAN_COUNT.as_bytes()];
    if !kind.is_empty() {
        line.extend([b"TYPE", kind.as_bytes()]);
    }
    let (found, next) = scanned(client.call(&line).await?)?;
    let commands: Vec<Vec<&[u8]>> = found
        .iter()
        .filter_map(Preview::whole)
        .flat_map(|name| [vec![&b"TYPE"[..], name], vec![b"PTTL", name], vec![b"MEMORY", b"USAGE", name]])
        .collect();
    let answers = client.pipeline(&commands).await?;
    Ok(on_worker(move || json!({ "cursor": next, "keys": describe_keys(&found, &answers) })).await)
}

/// `answers` has three replies for each name that is not truncated.
fn describe_keys(names: &[Preview], answers: &[Preview]) -> Vec<Json> {
    let (mut answers, mut keys) = (answers.chunks(3), Vec::new());
    for name in names {
        let Preview::Bulk(start, length) = name else { continue };
        let about = name.whole().and_then(|_| answers.next());
        let [kind, ttl, bytes] = [0, 1, 2].map(|at| about.map(|about| to_json(&about[at])));
        let (id, cut) =
            (name.whole().map(url_encoded), (*length > start.len().min(NAME_BYTES)).then_some(length));
        let shown = if cut.is_some() { show_start(start, NAME_BYTES) } else { show(start) };
        keys.push(
            json!({ "name": shown, "cut": cut, "id": id, "type": kind, "ttl_ms": ttl, "bytes": bytes }),
        );
    }
    keys
}

/// The body of `/dashboard/key`: the page at `cursor`.
pub(super) async fn describe(
    client: &mut InProcessClient,
    name: &[u8],
    cursor: &str,
) -> anyhow::Result<Json> {
    let Preview::Simple(kind) = client.call(&[b"TYPE", name]).await? else {
        bail!("unexpected reply to TYPE")
    };
    let mut found = match &*kind {
        "none" => bail!("{} no longer exists", show(name)),
        // The fencing token is not shown, because it can release the lock.
        "lock" => json!({ "ttl_ms": to_json(&client.call(&[b"PTTL", name]).await?) }),
        "queue" => queue(client, name).await?,
        "string" => string(client, name, position(cursor)?).await?,
        "ReJSON-RL" => documents::describe(client, name).await?,
        "MBbloom--" => json!({ "value": to_json(&client.call(&[b"BF.INFO", name]).await?) }),
        "MBbloomCF" => json!({ "value": to_json(&client.call(&[b"CF.INFO", name]).await?) }),
        kind => collection(client, kind, name, cursor).await?,
    };
    found["name"] = show(name).into();
    found["type"] = kind.into();
    Ok(found)
}

fn invalid_cursor() -> BadRequest {
    BadRequest("the cursor parameter must be 0, or the cursor of the previous page".to_owned())
}

/// Parses a numeric cursor. The limit keeps the end of its page within the range of an index.
fn position(cursor: &str) -> Result<u64, BadRequest> {
    cursor.parse().ok().filter(|at| *at < 1 << 62).ok_or_else(invalid_cursor)
}

fn cursor_at(next: u64, length: u64) -> String {
    if next < length { next.to_string() } else { START.to_owned() }
}

async fn length_of(client: &mut InProcessClient, command: &str, name: &[u8]) -> anyhow::Result<u64> {
    match client.call(&[command.as_bytes(), name]).await? {
        Preview::Int(length) => Ok(length.unsigned_abs()),
        _ => bail!("unexpected reply to {command}"),
    }
}

fn elements_of(reply: Preview) -> anyhow::Result<Vec<Preview>> {
    let Preview::Array(elements, _) = reply else { bail!("the reply is not an array") };
    Ok(elements)
}

/// Splits the reply of a command like SCAN.
fn scanned(reply: Preview) -> anyhow::Result<Page> {
    match <[Preview; 2]>::try_from(elements_of(reply)?) {
        Ok([Preview::Bulk(next, _), found]) => Ok((elements_of(found)?, show(&next))),
        _ => bail!("the reply has no cursor"),
    }
}

async fn string(client: &mut InProcessClient, name: &[u8], from: u64) -> anyhow::Result<Json> {
    let length = length_of(client, "STRLEN", name).await?;
    let [first, last] = [from, from + STRING_BYTES - 1].map(|at| at.to_string());
    let part = client.call(&[b"GETRANGE", name, first.as_bytes(), last.as_bytes()]).await?;
    let part = part.whole().unwrap_or_default();
    let part = if from + STRING_BYTES < length { whole_characters(part) } else { part };
    Ok(json!({
        "length": length, "value": show(part), "cursor": cursor_at(from + part.len() as u64, length)
    }))
}

async fn collection(
    client: &mut InProcessClient,
    kind: &str,
    name: &[u8],
    cursor: &str,
) -> anyhow::Result<Json> {
    let (command, ttls) = match kind {
        "list" => ("LLEN", None),
        "set" => ("SCARD", Some(("SPTTL", "MEMBERS", 1))),
        "hash" => ("HLEN", Some(("HPTTL", "FIELDS", 2))),
        "zset" => ("ZCARD", Some(("ZPTTL", "MEMBERS", 2))),
        "stream" => ("XLEN", None),
        _ => bail!("the dashboard cannot show a value of type {kind}"),
    };
    let length = length_of(client, command, name).await?;
    let (mut elements, next) = match kind {
        "stream" => entries(client, name, cursor).await?,
        _ => match members(client, kind, name, (position(cursor)?, ELEMENTS), length).await {
            // Another node sends whole elements, which can exceed the limits of a reply.
            Err(error)
                if ["ERR", "CLUSTERDOWN OVERLOADED"]
                    .iter()
                    .any(|code| error.to_string().starts_with(code)) =>
            {
                members(client, kind, name, (position(cursor)?, 1), length).await?
            }
            page => page?,
        },
    };
    let mut found = json!({ "length": length, "cursor": next });
    if let Some((command, word, step)) = ttls.filter(|_| !elements.is_empty()) {
        let members = Vec::from_iter(elements.iter().step_by(step).map(Preview::whole));
        match member_ttls(client, [command.as_bytes(), name, word.as_bytes()], &members).await {
            Ok(ttls) => found["member_ttls_ms"] = ttls,
            Err(error) => found["member_ttls_error"] = error.to_string().into(),
        }
    }
    let convert = move || {
        found["cut"] = truncate(&mut elements).into();
        found["value"] = elements.iter().map(to_json).collect();
        found
    };
    Ok(on_worker(convert).await)
}

/// A page of a list, set, hash or sorted set.
async fn members(
    client: &mut InProcessClient,
    kind: &str,
    name: &[u8],
    (from, count): (u64, u64),
    length: u64,
) -> anyhow::Result<Page> {
    let numbers = [from, from + count - 1, count].map(|number| number.to_string());
    let [first, last, most] = numbers.each_ref().map(String::as_bytes);
    let range = match kind {
        "set" => return scanned(client.call(&[b"SSCAN", name, first, b"COUNT", most]).await?),
        "hash" => return scanned(client.call(&[b"HSCAN", name, first, b"COUNT", most]).await?),
        "zset" => client.call(&[b"ZRANGE", name, first, last, b"WITHSCORES"]).await?,
        _ => client.call(&[b"LRANGE", name, first, last]).await?,
    };
    Ok((elements_of(range)?, cursor_at(from + count, length)))
}

/// A page of a stream, newest first. The cursor is the ID of the last entry of the previous page.
async fn entries(client: &mut InProcessClient, name: &[u8], cursor: &str) -> anyhow::Result<Page> {
    if cursor.splitn(2, '-').any(|part| part.parse::<u64>().is_err()) {
        return Err(invalid_cursor().into());
    }
    let (mut entries, mut cursor) = (Vec::new(), cursor.to_owned());
    for count in STREAM_STEPS {
        let end = if cursor == START { "+".to_owned() } else { format!("({cursor}") };
        let more = client
            .call(&[b"XREVRANGE", name, end.as_bytes(), b"-", b"COUNT", count.to_string().as_bytes()])
            .await?;
        let more = elements_of(more)?;
        let last = more.get(count - 1).and_then(|entry| entry.as_array()?.first()?.whole());
        cursor = last.map_or_else(|| START.to_owned(), show);
        entries.extend(more);
        if cursor == START || client.received() >= STREAM_BYTES {
            break;
        }
    }
    Ok((entries, cursor))
}

/// The TTL of each member, or null for one that is truncated.
async fn member_ttls(
    client: &mut InProcessClient,
    command: [&[u8]; 3],
    members: &[Option<&[u8]>],
) -> anyhow::Result<Json> {
    let count = members.len().to_string();
    let mut line = [&command[..], &[count.as_bytes()]].concat();
    line.extend(members.iter().map(|member| member.unwrap_or_default()));
    let ttls = elements_of(client.call(&line).await?)?;
    Ok(members.iter().zip(&ttls).map(|(member, ttl)| member.map(|_| to_json(ttl))).collect())
}

/// The first jobs in each state. `/dashboard/jobs` has all of them in pages.
async fn queue(client: &mut InProcessClient, name: &[u8]) -> anyhow::Result<Json> {
    let counts = to_object(&client.call(&[b"QINFO", name]).await?);
    let mut jobs = Vec::new();
    // QINFO does not count finished sagas, so their states are always listed.
    for state in JOB_STATES.into_iter().filter(|state| counts.get(*state).is_none_or(|count| *count != 0)) {
        let page = client.call(&[b"QINFO", name, b"LIST", state.as_bytes(), b"0", b"COUNT", JOBS]).await?;
        if page != Preview::Null {
            jobs.extend(scanned(page)?.0);
        }
    }
    let convert = move || {
        let is_cut = !truncate(&mut jobs).is_empty();
        json!({ "counts": counts, "value": jobs.iter().map(to_object).collect::<Json>(), "is_cut": is_cut })
    };
    Ok(on_worker(convert).await)
}
