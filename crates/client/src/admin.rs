//! Typed wrappers for the administrative `QUORATE` commands.

use std::io::Write as _;
use std::time::Duration;
use std::{fmt, io};

use anyhow::Context;
use quorate_resp::Value;
use serde::Serialize;

use crate::Client;

/// Makes a Quorate node answer for all keys on this connection, whatever `cluster-enabled` and `redirect`
/// say. Other servers ignore it.
///
/// # Errors
/// If the connection fails, or if the user lacks the permission and the node is in cluster mode.
pub fn disable_redirects(client: &mut Client) -> io::Result<()> {
    let reply = client.call(&["QUORATE", "REDIRECT", "OFF"])?;
    let Some(error) = reply.as_error().filter(|error| !error.starts_with("ERR")) else { return Ok(()) };
    let info = client.call(&["INFO", "cluster"])?;
    if !info.as_str().is_some_and(|info| info.contains("cluster_enabled:1")) {
        return Ok(());
    }
    let kind = if error.starts_with("NOPERM") { io::ErrorKind::InvalidData } else { io::ErrorKind::Other };
    Err(io::Error::new(
        kind,
        format!("the node has cluster-enabled yes, and refuses QUORATE REDIRECT OFF: {error}"),
    ))
}

/// A member, as the queried node sees it.
#[derive(Debug, Clone, Default, PartialEq, Serialize)]
pub struct Member {
    /// The node ID.
    pub id: u64,
    /// The client address.
    pub addr: String,
    /// The HTTP address.
    pub http: String,
    /// The failure domain.
    pub zone: String,
    /// The region, if it has one.
    #[serde(skip_serializing_if = "String::is_empty")]
    pub region: String,
    /// `leader`, `follower`, `witness`, `learner`, `reader` or `standby`.
    pub role: String,
}

impl Member {
    /// Whether the member is a Raft voter.
    pub fn is_voter(&self) -> bool {
        matches!(self.role.as_str(), "leader" | "follower" | "witness")
    }
}

/// A node's own status, from QUORATE STATUS.
#[derive(Debug, Clone, Default, PartialEq)]
pub struct NodeView {
    /// The node ID.
    pub id: u64,
    /// The cluster ID. Older versions do not report it.
    pub cluster: Option<String>,
    /// The current Raft term.
    pub term: u64,
    /// The leader's ID, if known.
    pub leader: Option<u64>,
    /// The index of the last applied entry.
    pub applied: u64,
    /// The index of the last log entry.
    pub last: u64,
    /// The time since the process started.
    pub uptime: Duration,
    /// The version of the binary.
    pub version: String,
    /// Why the node is not ready for clients, or `None` if it is.
    pub not_ready: Option<String>,
    /// Whether the node can serve linearizable reads of shard 0, even if it is otherwise not ready.
    pub reads_first_shard: bool,
    /// Every write acknowledged before this time (Unix milliseconds) is in a backup. Only the node that ships
    /// the backups reports it.
    pub backups_complete_ms: Option<u64>,
    /// Every moment from this time on can be restored.
    pub backups_since_ms: Option<u64>,
    /// The time of the oldest base backup.
    pub backups_oldest_ms: Option<u64>,
    /// Whether `backup-to` is set.
    pub backups_enabled: bool,
    /// How many more voters may fail, as the minimum over all shards; -1 if a quorum is lost. Older versions
    /// do not report it.
    pub failures_to_spare: Option<i64>,
    /// The shards as the node sees them. Only [`member_view`] fills this in.
    pub shards: Vec<Shard>,
    /// The regions as the node sees them. Only [`member_view`] fills this in.
    pub regions: Vec<Region>,
    /// The downtime of the cluster in each window.
    pub downtime: Vec<Downtime>,
    /// The active warnings for the operator.
    pub warnings: Vec<String>,
}

/// How long the cluster was unavailable in the last day, week or month.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize)]
pub struct Downtime {
    /// `day`, `week` or `month`.
    pub window: String,
    /// How much of the window was observed.
    pub watched_ms: u64,
    /// How much of the observed time was downtime.
    pub down_ms: u64,
}

fn downtime(row: &Value) -> Option<Downtime> {
    let [window, watched, down] = row.as_array()? else { return None };
    Some(Downtime {
        window: window.as_str()?.to_owned(),
        watched_ms: number(watched)?,
        down_ms: number(down)?,
    })
}

/// A digest of a node's state.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Digest {
    /// The applied index at which the digest was taken.
    pub index: u64,
    /// The digest in hexadecimal.
    pub hex: String,
}

/// Runs QUORATE NODE LIST. The members are sorted by ID.
pub fn members(client: &mut Client) -> anyhow::Result<Vec<Member>> {
    let reply = client.expect(&["QUORATE", "NODE", "LIST"])?;
    let rows = reply.as_array().context("the reply to QUORATE NODE LIST is not an array")?;
    let mut members: Vec<Member> = rows.iter().map(member).collect();
    members.sort_by_key(|member| member.id);
    Ok(members)
}

fn member(row: &Value) -> Member {
    let fields = Fields(row);
    Member {
        id: fields.number("id").unwrap_or(0),
        addr: fields.text("addr"),
        http: fields.text("http"),
        zone: fields.text("zone"),
        region: fields.text("region"),
        role: fields.text("role"),
    }
}

/// A row of QUORATE SHARDS.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize)]
pub struct Shard {
    /// The shard number, from 0.
    pub shard: u64,
    /// The number of its log.
    pub log: u64,
    /// The slot ranges, as text.
    pub slots: String,
    /// The leader's ID, if there is a leader.
    pub leader: Option<u64>,
    /// The nodes that replicate the shard.
    pub nodes: Vec<u64>,
    /// The number of keys.
    pub keys: u64,
    /// The approximate size of keys and values.
    pub bytes: u64,
}

/// Runs QUORATE SHARDS. The list is empty on an error, as from older versions, which lack the command and
/// have one shard.
pub fn shards(client: &mut Client) -> Vec<Shard> {
    let Ok(reply) = client.expect(&["QUORATE", "SHARDS"]) else { return Vec::new() };
    let shard = |row: &Value| {
        let fields = Fields(row);
        Shard {
            shard: fields.number("shard").unwrap_or(0),
            log: fields.number("log").or(fields.number("shard")).unwrap_or(0),
            slots: fields.text("slots"),
            leader: fields.number("leader").filter(|id| *id != 0),
            nodes: fields
                .get("nodes")
                .and_then(Value::as_array)
                .unwrap_or_default()
                .iter()
                .filter_map(number)
                .collect(),
            keys: fields.number("keys").unwrap_or(0),
            bytes: fields.number("bytes").unwrap_or(0),
        }
    };
    reply.as_array().unwrap_or_default().iter().map(shard).collect()
}

/// A row of QUORATE REGION.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize)]
pub struct Region {
    /// Its name.
    pub name: String,
    /// `primary` or `standby`; for an active-active region `primary`, `writer` or `removed`.
    pub role: String,
    /// For an active-active region: the state of its link.
    #[serde(skip_serializing_if = "String::is_empty")]
    pub state: String,
    /// For an active-active region: all its writes older than this are applied.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub lag_ms: Option<u64>,
    /// The standby has stored all writes older than this.
    pub stored_ms: Option<u64>,
    /// The standby has applied all writes older than this.
    pub applied_ms: Option<u64>,
    /// The committed log entries that the standby lacks.
    pub at_risk: Option<u64>,
    /// The log that the leader retains for the standby.
    pub backlog_bytes: Option<u64>,
}

impl fmt::Display for Region {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}: {}", self.name, self.role)?;
        if let Some(ms) = self.lag_ms.filter(|_| self.state != "self") {
            return write!(f, ", {}, its writes older than {ms} ms are applied", self.state);
        }
        match self.stored_ms {
            Some(ms) => write!(f, ", has stored all writes older than {ms} ms"),
            None if self.role == "standby" => write!(f, ", its lag is unknown"),
            None => Ok(()),
        }
    }
}

/// Runs QUORATE REGION. The list is empty on an error.
pub fn regions(client: &mut Client) -> Vec<Region> {
    let Ok(reply) = client.expect(&["QUORATE", "REGION"]) else { return Vec::new() };
    let region = |fields: Fields<'_>| Region {
        name: fields.text("name"),
        role: fields.text("role"),
        state: fields.text("state"),
        lag_ms: fields.number("lag-ms"),
        stored_ms: fields.number("stored-ms"),
        applied_ms: fields.number("applied-ms"),
        at_risk: fields.number("at-risk"),
        backlog_bytes: fields.number("backlog-bytes"),
    };
    reply.as_array().unwrap_or_default().iter().map(Fields).map(region).collect()
}

/// Runs QUORATE STATUS.
pub fn node_view(client: &mut Client) -> io::Result<NodeView> {
    let reply = client.expect(&["QUORATE", "STATUS"])?;
    let fields = Fields(&reply);
    let warnings = fields.get("warnings").and_then(Value::as_array).unwrap_or_default();
    let rows = fields.get("downtime").and_then(Value::as_array).unwrap_or_default();
    Ok(NodeView {
        id: fields.number("id").unwrap_or(0),
        cluster: fields.get("cluster").and_then(Value::as_str).map(str::to_owned),
        term: fields.number("term").unwrap_or(0),
        // 0 is not a valid node ID.
        leader: fields.number("leader").filter(|id| *id != 0),
        applied: fields.number("applied").unwrap_or(0),
        last: fields.number("last").unwrap_or(0),
        uptime: Duration::from_millis(fields.number("uptime-ms").unwrap_or(0)),
        version: fields.text("version"),
        // Older versions do not report readiness.
        not_ready: fields.number("ready").filter(|ready| *ready == 0).map(|_| fields.text("not-ready")),
        reads_first_shard: fields.number("reads-first-shard") == Some(1),
        backups_complete_ms: fields.number("backups-complete-ms"),
        backups_since_ms: fields.number("backups-since-ms"),
        backups_oldest_ms: fields.number("backups-oldest-ms"),
        backups_enabled: fields.number("backups-enabled") == Some(1),
        failures_to_spare: fields.get("failures-to-spare").and_then(Value::as_int),
        shards: Vec::new(),
        regions: Vec::new(),
        downtime: rows.iter().filter_map(downtime).collect(),
        warnings: warnings.iter().filter_map(Value::as_str).map(str::to_owned).collect(),
    })
}

/// Queries the status and shards of `member`. Fails if another node now listens at its address. `cluster` is
/// the expected cluster ID.
pub fn member_view(client: &mut Client, member: &Member, cluster: Option<&str>) -> io::Result<NodeView> {
    let view = node_view(client)?;
    if view.cluster.as_deref().zip(cluster).is_some_and(|(theirs, ours)| theirs != ours) {
        return Err(io::Error::other("a node of another cluster answers at its address"));
    }
    if view.id != member.id {
        return Err(io::Error::other(format!("node {} answers at its address", view.id)));
    }
    Ok(NodeView {
        shards: shards(client),
        regions: if member.region.is_empty() { Vec::new() } else { regions(client) },
        ..view
    })
}

/// The ID of a node's cluster, if the node reports it.
pub fn cluster(client: &mut Client) -> Option<String> {
    node_view(client).ok()?.cluster
}

/// The cluster version in force, if the node reports it.
pub fn cluster_version(client: &mut Client) -> Option<u64> {
    Fields(&client.expect(&["QUORATE", "STATUS"]).ok()?).number("level")
}

/// The key prefixes of the cache origins whose writes the cluster queues, or the node is configured to queue.
/// A released binary reports only the latter. `config` is the name of CONFIG. If the node reports neither,
/// this prints a warning and returns none.
///
/// # Errors
/// If the connection fails.
pub fn written_origins(client: &mut Client, config: &str) -> io::Result<Vec<String>> {
    let status = client.call(&["QUORATE", "STATUS"])?;
    let queued = Fields(&status).get("written-origins").and_then(Value::as_array);

    let reply = client.call(&[config, "GET", "origin"])?;
    if let Some(why) = reply.as_error().filter(|_| queued.is_none()) {
        writeln!(
            io::stderr(),
            "warning: the keys of cache origins with write= cannot be left out, because CONFIG GET origin \
             has failed: {why}"
        )?;
    }
    let text = reply.as_array().and_then(|pair| pair.get(1)?.as_str());
    let mut prefixes = prefixes_with_writes(text.unwrap_or_default());
    prefixes.extend(queued.unwrap_or_default().iter().filter_map(Value::as_str).map(str::to_owned));
    prefixes.sort();
    prefixes.dedup();
    Ok(prefixes)
}

/// Parses any number of `PREFIX URL [ttl=MS] [write=behind|through]`.
fn prefixes_with_writes(text: &str) -> Vec<String> {
    let mut words = text.split_ascii_whitespace().peekable();
    let mut prefixes = Vec::new();
    while let (Some(prefix), Some(_url)) = (words.next(), words.next()) {
        while let Some(option) = words.next_if(|word| word.contains('=')) {
            if option.starts_with("write=") {
                prefixes.push(prefix.to_owned());
            }
        }
    }
    prefixes
}

/// Runs QUORATE DIGEST.
pub fn digest(client: &mut Client) -> anyhow::Result<Digest> {
    read_digest(&client.expect(&["QUORATE", "DIGEST"])?)
}

/// Runs QUORATE DIGEST SHARD.
pub fn shard_digest(client: &mut Client, shard: u32) -> anyhow::Result<Digest> {
    read_digest(&client.expect(&["QUORATE", "DIGEST", "SHARD", &shard.to_string()])?)
}

/// Runs QUORATE DIGEST FULL.
pub fn full_digest(client: &mut Client) -> anyhow::Result<Digest> {
    read_digest(&client.expect(&["QUORATE", "DIGEST", "FULL"])?)
}

fn read_digest(reply: &Value) -> anyhow::Result<Digest> {
    match reply.as_array() {
        Some([index, hex]) => Ok(Digest {
            index: number(index).context("QUORATE DIGEST: the index is not a number")?,
            hex: hex.as_str().context("QUORATE DIGEST: the digest is not a string")?.to_owned(),
        }),
        _ => anyhow::bail!("the reply to QUORATE DIGEST is not an index and a digest"),
    }
}

/// A RESP3 map, or its RESP2 form: a flat list of names and values.
struct Fields<'a>(&'a Value);

impl<'a> Fields<'a> {
    fn get(&self, name: &str) -> Option<&'a Value> {
        match self.0 {
            Value::Map(pairs) => {
                pairs.iter().find(|(key, _)| key.as_str() == Some(name)).map(|(_, value)| value)
            }
            other => other
                .as_array()?
                .as_chunks::<2>()
                .0
                .iter()
                .find(|pair| pair[0].as_str() == Some(name))
                .map(|pair| &pair[1]),
        }
    }

    fn text(&self, name: &str) -> String {
        self.get(name).and_then(Value::as_str).unwrap_or_default().to_owned()
    }

    fn number(&self, name: &str) -> Option<u64> {
        self.get(name).and_then(number)
    }
}

fn number(value: &Value) -> Option<u64> {
    match value {
        Value::Int(number) => u64::try_from(*number).ok(),
        other => other.as_str()?.parse().ok(),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn bulk(text: &str) -> Value {
        Value::Bulk(text.into())
    }

    #[test]
    fn a_row_reads_alike_from_a_map_and_from_a_flat_list() {
        let pairs = vec![
            (bulk("id"), Value::Int(2)),
            (bulk("addr"), bulk("127.0.0.1:7002")),
            (bulk("role"), bulk("follower")),
            (bulk("matched"), Value::Null),
        ];
        let flat = pairs.iter().cloned().flat_map(|(key, value)| [key, value]).collect();
        let from_map = member(&Value::Map(pairs));
        assert_eq!(from_map, member(&Value::Array(flat)));
        assert_eq!((from_map.id, from_map.addr.as_str(), from_map.is_voter()), (2, "127.0.0.1:7002", true));
    }

    #[test]
    fn numbers_may_be_text_and_may_be_missing() {
        let value = Value::Array(vec![bulk("term"), bulk("12"), bulk("leader"), Value::Null]);
        let fields = Fields(&value);
        assert_eq!(
            (fields.number("term"), fields.number("leader"), fields.number("last")),
            (Some(12), None, None)
        );
    }
}
