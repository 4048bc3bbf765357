//! The forms of `QUORATE REGION` for active-active regions.

use std::rc::Rc;
use std::time::Duration;

use quorate_env::{Instant, clock};
use quorate_keyspace::command::lookup;
use quorate_keyspace::glob::Glob;
use quorate_keyspace::regions::{Change, ConflictReport, LostValue, NewRegion, Regions, Request};
use quorate_keyspace::{CommandError, Keyspace, Reply};
use quorate_resp::Value;

use super::count;
use crate::connection::Connection;
use crate::node::Node;
use crate::regions::link::{Link, secret};
use crate::regions::status::ActiveRegion;

const POLL_INTERVAL: Duration = Duration::from_millis(10);
/// How long a change of the table waits for the other regions before it replies.
const CONFIRM_TIMEOUT: Duration = Duration::from_secs(5);
/// How long the primary region may take for the snapshot of a first copy.
const SNAPSHOT_TIMEOUT: Duration = Duration::from_secs(3600);
/// The bytes of a first copy in one log entry.
const CHUNK_BYTES: usize = 256 << 10;
/// A join fails if the clock of the primary region is further ahead.
const CLOCK_WAIT_MAX_MS: u64 = 60_000;
/// The default and the highest COUNT of CONFLICTS.
const CONFLICTS: (u64, u64) = (100, 10_000);

fn refusal(text: impl std::fmt::Display) -> CommandError {
    CommandError::new(format!("ERR {text}"))
}

/// This cluster as a region, if it can be one.
pub(super) fn describe_cluster(node: &Node) -> Result<NewRegion, CommandError> {
    let (id, name) = (node.cluster.node_id(), node.config.region());
    let lacks = match () {
        () if name.is_empty() => format!("a name: start node {id} with --region"),
        () if !node.replica.with_keyspace(|k| k.level().supports_regions) => {
            "cluster version 7: see QUORATE UPGRADE".to_owned()
        }
        () if node.shards.is_multi_shard() => quorate_cluster::ONE_LOG_BY_RESTORE.to_owned(),
        () if node.config.wants_several_logs() => {
            "a cluster with one log: set shard-logs shared and shard-placement everywhere".to_owned()
        }
        () if node.cluster.has_two_regions() => "a cluster without a standby region".to_owned(),
        () if node.origins.is_some() => "a cluster without cache origins".to_owned(),
        () => {
            secret(node).map_err(refusal)?;
            let cluster = node.cluster.consensus().identity().cluster();
            return Ok(NewRegion { name: name.to_string(), cluster, addresses: node.region_addresses() });
        }
    };
    Err(refusal(format_args!("an active-active region needs {lacks}")))
}

/// `JOIN address ...`: makes this cluster a region, with a copy of the primary region's data.
pub(super) async fn join(node: &Node, addresses: &[String]) -> Result<String, CommandError> {
    let own = describe_cluster(node)?;
    node.replica.catch_up().await;
    node.replica.with_keyspace(Keyspace::check_may_join)?;
    let failed = |error: std::io::Error| {
        let text = error.to_string();
        if text.starts_with("TRYAGAIN") {
            CommandError::new(text)
        } else {
            refusal(format_args!("cannot join: {}", text.trim_start_matches("ERR ")))
        }
    };
    let mut link = Link::connect(node, addresses).await.map_err(failed)?;
    let words = [own.name, own.cluster.to_string(), node.databases().to_string()]
        .into_iter()
        .chain(own.addresses)
        .collect::<Vec<_>>();
    let request = Vec::from_iter([&b"ADD"[..]].into_iter().chain(words.iter().map(String::as_bytes)));
    link.call_within(&request, SNAPSHOT_TIMEOUT).await.map_err(failed)?;
    let (attempt, mut chunk) = (node.regions.random.next_u64(), 0);
    loop {
        let reply = link.call_within(&[b"COPY"], SNAPSHOT_TIMEOUT).await.map_err(failed)?;
        let Some([Value::Bulk(bytes), Value::Int(time_ms)]) = reply.as_array() else {
            return Err(refusal("the copy is damaged"));
        };
        if bytes.is_empty() {
            break;
        }
        // This region's first write must be later than every write of the copy.
        while let ahead_ms @ 1.. = (time_ms.unsigned_abs() + 2).saturating_sub(node.now_ms()) {
            if ahead_ms > CLOCK_WAIT_MAX_MS {
                return Err(refusal(format_args!(
                    "the clock of the primary region is {} s ahead of this one's",
                    ahead_ms / 1000
                )));
            }
            clock::sleep(Duration::from_millis(ahead_ms)).await;
        }
        for piece in bytes.chunks(CHUNK_BYTES) {
            node.request_in_region(&Request::Load { attempt, chunk }, &[piece]).await?;
            chunk += 1;
        }
    }
    let has_joined = node.with_regions(Regions::exchanges) == Some(true);
    has_joined.then(|| "OK".to_owned()).ok_or(CommandError::fixed("TRYAGAIN the copy could not be loaded"))
}

/// `LEAVE`
pub(super) async fn leave(node: &Node) -> Result<String, CommandError> {
    node.request_in_region(&Request::Leave, &[]).await.map(|_| "OK".to_owned())
}

/// Changes the table, and waits a while for the other regions to confirm that.
pub(super) async fn change(node: &Node, change: Change) -> Result<String, CommandError> {
    let leaving = match &change {
        Change::Remove(name) => std::slice::from_ref(name),
        Change::Takeover(names) => names,
        _ => &[],
    };
    // Keys whose writers change are unavailable until all regions have confirmed the change.
    let is_down = |region: &&ActiveRegion| {
        region.state == "unreachable" && region.role != "removed" && !leaving.contains(&region.name)
    };
    if let Some(region) =
        node.active_regions().regions.iter().find(is_down).filter(|_| !matches!(change, Change::Takeover(_)))
    {
        return Err(CommandError::new(format!(
            "TRYAGAIN region {} is unreachable. Nothing was changed",
            region.name
        )));
    }
    let unconfirmed = async |leaving: &[String]| {
        let begun = Instant::now();
        loop {
            let waiting = node.with_regions(|regions| regions.unconfirmed().map(str::to_owned)).flatten();
            if waiting.as_ref().is_none_or(|name| leaving.contains(name)) || begun.elapsed() > CONFIRM_TIMEOUT
            {
                return waiting;
            }
            clock::sleep(POLL_INTERVAL).await;
        }
    };
    if !matches!(change, Change::Takeover(_)) {
        unconfirmed(leaving).await;
    }
    let request = Request::Change(change.clone());
    node.request_in_region(&request, &[]).await?;
    Ok(unconfirmed(&[]).await.map_or_else(
        || "OK".to_owned(),
        |name| format!("OK, but region {name} has not confirmed the change yet"),
    ))
}

/// `WRITERS`
pub(super) fn list_writers(node: &Node, reply: &mut Reply<'_>) {
    let rules = node.with_regions(Regions::writers).unwrap_or_default();
    reply.array(rules.len());
    for (prefix, names) in rules {
        reply.array(1 + names.len());
        reply.bulk(&prefix);
        names.iter().for_each(|name| reply.bulk(name.as_bytes()));
    }
}

fn figures(region: &ActiveRegion) -> [(&'static str, i64); 4] {
    [
        ("lag-ms", region.lag_ms as i64),
        ("backlog-bytes", region.backlog_bytes as i64),
        ("clock-offset-ms", region.clock_offset_ms),
        ("conflicts", region.conflicts as i64),
    ]
}

/// `STATUS`
pub(super) fn status(node: &Node, reply: &mut Reply<'_>) {
    let regions = node.active_regions().regions;
    reply.array(regions.len());
    for region in &regions {
        reply.map(7);
        ["name", &region.name, "role", region.role, "state", region.state]
            .iter()
            .for_each(|word| reply.bulk(word.as_bytes()));
        for (field, number) in figures(region) {
            reply.bulk(field.as_bytes());
            reply.int(number);
        }
    }
}

/// The lines of INFO replication.
pub(super) fn info(node: &Node, out: &mut String) {
    let all = node.active_regions();
    for (number, region) in all.regions.iter().enumerate() {
        let figures =
            String::from_iter(figures(region).map(|(field, n)| format!(",{}={n}", field.replace('-', "_"))));
        *out += &format!(
            "quorate_active_region{number}:name={},role={},state={}{figures}\r\n",
            region.name, region.role, region.state
        );
    }
    let (keys, bytes) = all.unsettled;
    *out += &format!(
        "quorate_unsettled_keys:{keys}\r\nquorate_unsettled_bytes:{bytes}\r\nquorate_changeset_bytes:{}\r\n",
        all.retained_bytes
    );
}

/// `CONFLICTS [FROM id] [MATCH pattern] [COUNT count]`. A user sees the conflicts of the keys that it may GET.
pub(super) async fn conflicts(
    node: &Node,
    connection: &Rc<Connection>,
    options: &[Vec<u8>],
) -> Result<Vec<ConflictReport>, CommandError> {
    let ((pairs, rest), mut from, mut pattern, mut most) =
        (options.as_chunks(), None, b"*".to_vec(), CONFLICTS.0);
    for [option, value] in pairs {
        match &option.to_ascii_lowercase()[..] {
            b"from" => from = Some(count(value)?),
            b"match" => pattern.clone_from(value),
            b"count" => most = count(value)?.min(CONFLICTS.1),
            _ => return Err(CommandError::SYNTAX),
        }
    }
    if !rest.is_empty() {
        return Err(CommandError::SYNTAX);
    }
    let (users, user, get) = (
        node.access.users(),
        connection.auth.user.get(),
        lookup(b"get").expect("GET is in the command table"),
    );
    let list = move |k: &Keyspace| {
        let glob = Glob::new(&pattern);
        k.conflicts(from, most as usize, |key| {
            glob.matches(key).unwrap_or(false) && users.check(user, get, &[b"GET", key]).is_ok()
        })
    };
    node.replica.with_keyspace_on_executor(list).await
}

pub(super) fn reply_conflicts(conflicts: &[ConflictReport], reply: &mut Reply<'_>) {
    reply.array(conflicts.len());
    for conflict in conflicts {
        let (loser, winner) = (&conflict.loser, conflict.winner.as_ref());
        let (value, dump) = match &conflict.value {
            LostValue::None => (None, None),
            LostValue::Text(bytes) => (Some(&bytes[..]), None),
            LostValue::Dump(bytes) => (None, Some(&bytes[..])),
        };
        let text = |reply: &mut Reply<'_>, name: &str, bytes: Option<&[u8]>| {
            reply.bulk(name.as_bytes());
            match bytes {
                Some(bytes) => reply.bulk(bytes),
                None => reply.null(),
            }
        };
        let number = |reply: &mut Reply<'_>, name: &str, number: u64| {
            reply.bulk(name.as_bytes());
            reply.int(number as i64);
        };
        let line = |reply: &mut Reply<'_>, name: &str, words: &[Vec<u8>]| {
            reply.bulk(name.as_bytes());
            reply.array(words.len());
            words.iter().for_each(|word| reply.bulk(word));
        };
        reply.map(12);
        number(reply, "id", conflict.id);
        number(reply, "db", conflict.db as u64);
        text(reply, "key", Some(&conflict.key));
        text(reply, "reason", Some(conflict.reason.name().as_bytes()));
        text(reply, "region", Some(loser.region.as_bytes()));
        number(reply, "time-ms", loser.time_ms);
        line(reply, "command", &loser.command);
        number(reply, "writes", conflict.writes);
        text(reply, "value", value);
        text(reply, "dump", dump);
        text(reply, "winner-region", winner.map(|winner| winner.region.as_bytes()));
        line(reply, "winner-command", winner.map_or(&[], |winner| &winner.command));
    }
}

/// For WAIT: returns a function that counts the other regions which have applied all writes of this region so far.
pub(super) fn confirmations(node: &Node) -> Option<impl Fn() -> i64> {
    let (me, needed) = node.with_regions(|regions| (regions.me(), regions.changeset_of_writes()))?;
    Some(move || {
        let regions = node.with_regions(Regions::reports).unwrap_or_default();
        regions
            .iter()
            .filter(|region| {
                region.id != me
                    && region.role != "removed"
                    && region.has_started
                    && region.confirmed >= needed
            })
            .count() as i64
    })
}
