//! The JSON document of `/status`.

use std::sync::Arc;
use std::time::Duration;

use quorate_cluster::shards::local::ShardInfo;
use serde::Serialize;

/// Produces the current status.
pub type StatusFn = Arc<dyn Fn() -> NodeStatus + Send + Sync>;

/// A node's view of itself and its cluster: the body of `/status`.
#[derive(Debug, Clone, Default, PartialEq, Serialize)]
pub struct NodeStatus {
    /// The node ID, or 0 until one is assigned.
    pub id: u64,
    /// The client address.
    pub addr: String,
    /// The version of the binary.
    pub version: String,
    /// The time since the process started, in milliseconds.
    pub uptime_ms: u64,
    /// `leader`, `follower`, `witness`, `learner` or `reader`.
    pub role: String,
    /// Why the node does not serve clients, or `None` if it does.
    pub not_ready: Option<String>,
    /// Whether the node is ready, apart from logs other than log 0.
    #[serde(skip)]
    pub is_serving: bool,
    /// How long the node has been building the search indexes that it started with, unless it is done.
    #[serde(skip)]
    pub first_index_build: Option<Duration>,
    /// Whether the node is a witness, which never serves clients.
    #[serde(skip)]
    pub is_witness: bool,
    /// The current Raft term.
    pub term: u64,
    /// The leader's ID, if known.
    pub leader: Option<u64>,
    /// Whether this node can reach the leader, and the leader can reach a majority.
    pub leader_answers: bool,
    /// The index of the last applied entry.
    pub applied: u64,
    /// The commit index known to this node.
    pub committed: u64,
    /// The index of the last entry in this node's log.
    pub last: u64,
    /// The digest of the state at `applied`, in hexadecimal.
    pub digest: Option<String>,
    /// How many voters may fail before the quorum is lost, or `None` if it is lost.
    pub failures_to_spare: Option<usize>,
    /// Free bytes on the disk of this node.
    pub disk_free: Option<u64>,
    /// Whether writes are refused because too few voters have free disk space.
    pub writes_refused: bool,
    /// How far this node's clock is ahead of the cluster time, in milliseconds.
    pub clock_ahead_ms: i64,
    /// How far the log's time is ahead of the cluster time, in milliseconds.
    pub log_time_ahead_ms: u64,
    /// When this node's certificate expires, in Unix seconds. `None` without a certificate.
    pub certificate_ends: Option<i64>,
    /// When the expiry warning begins, in Unix seconds.
    pub certificate_renewal_due: Option<i64>,
    /// The downtime of the cluster in each window.
    pub downtime: Vec<DowntimeStatus>,
    /// The active warnings for the operator.
    pub warnings: Vec<String>,
    /// The shards. Empty until the node has caught up.
    pub shards: Vec<ShardStatus>,
    /// The regions. Empty if no member has one.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub regions: Vec<RegionStatus>,
    /// All members, this node included.
    pub members: Vec<MemberStatus>,
}

/// One shard, as a node sees it.
#[derive(Debug, Clone, Default, PartialEq, Serialize)]
pub struct ShardStatus {
    /// The shard number, from 0.
    pub(crate) shard: usize,
    /// The slot ranges, each with its first and last slot.
    pub(crate) slots: Vec<[u16; 2]>,
    /// The leader's ID, if there is a leader.
    pub(crate) leader: Option<u64>,
    /// The nodes that replicate the shard.
    pub(crate) nodes: Vec<u64>,
    /// The number of its log.
    pub(crate) log: usize,
    /// The node that cluster clients are sent to.
    pub(crate) advertised: Option<u64>,
    /// The number of keys.
    pub(crate) keys: u64,
    /// The approximate size of keys and values.
    pub(crate) bytes: u64,
    /// The commands from this node's clients in the last second.
    pub(crate) ops_per_second: u64,
    /// The index of the shard's last entry that this node has applied.
    pub(crate) applied: u64,
}

impl From<&ShardInfo> for ShardStatus {
    fn from(seen: &ShardInfo) -> Self {
        Self {
            shard: seen.number,
            slots: seen.slots.iter().map(|slots| [slots.start, slots.end - 1]).collect(),
            leader: seen.leader,
            nodes: seen.nodes.clone(),
            log: seen.log,
            advertised: seen.advertised,
            keys: seen.keys,
            bytes: seen.bytes,
            ops_per_second: seen.ops_per_second,
            applied: seen.applied,
        }
    }
}

/// How long the cluster was unavailable in the last day, week or month.
#[derive(Debug, Clone, Default, PartialEq, Serialize)]
pub struct DowntimeStatus {
    /// `day`, `week` or `month`.
    pub(crate) window: &'static str,
    /// How much of the window was observed.
    pub(crate) watched_ms: u64,
    /// How much of the observed time was downtime.
    pub(crate) down_ms: u64,
}

/// One member, as a node sees it.
#[derive(Debug, Clone, Default, PartialEq, Serialize)]
pub struct MemberStatus {
    /// The node ID.
    pub id: u64,
    /// The client address.
    pub addr: String,
    /// The HTTP address.
    pub http: String,
    /// `leader`, `follower`, `witness`, `learner` or `reader`.
    pub role: String,
    /// The failure domain.
    pub zone: String,
    /// The region, if it has one.
    #[serde(skip_serializing_if = "String::is_empty")]
    pub region: String,
    /// The Raft match index: the last entry that the member has stored durably, as reported by the leader.
    pub matched: Option<u64>,
    /// The number of entries by which the member lags behind the leader's log.
    pub lag: Option<u64>,
    /// Whether the member has responded to this node recently. `None` if it has not been probed for long
    /// enough.
    pub reachable: Option<bool>,
    /// The milliseconds since its last response.
    pub answered_ms_ago: Option<u64>,
}

/// One region. The figures are those of `QUORATE REGION`.
#[derive(Debug, Clone, Default, PartialEq, Serialize)]
pub struct RegionStatus {
    pub(crate) name: String,
    pub(crate) role: &'static str,
    nodes: usize,
    pub(crate) reachable: usize,
    pub(crate) stored_ms: Option<u64>,
    pub(crate) applied_ms: Option<u64>,
    pub(crate) at_risk: Option<u64>,
    pub(crate) backlog_bytes: Option<u64>,
}

impl From<quorate_cluster::RegionStatus> for RegionStatus {
    fn from(region: quorate_cluster::RegionStatus) -> Self {
        let role = region.role();
        let quorate_cluster::RegionStatus {
            name,
            nodes,
            reachable,
            stored_ms,
            applied_ms,
            at_risk,
            backlog_bytes,
            ..
        } = region;
        Self { name, role, nodes, reachable, stored_ms, applied_ms, at_risk, backlog_bytes }
    }
}
