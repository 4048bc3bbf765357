//! `/metrics`: the statistics of a node for Prometheus, in the OpenMetrics text format.
//!
//! [`origins`] has the counters of cache origins, [`proxy`] has the metrics of a proxy, `regions` those of an
//! active-active region, `search` those of search indexes, and `label` encodes label values. The HELP texts
//! also generate `docs/reference/metrics.md`. `queues` collects those of job queues. `report` selects the
//! statistics for the console.

pub(crate) mod label;
pub mod origins;
pub mod proxy;
mod queues;
mod regions;
pub(crate) mod report;
mod search;

use std::collections::BTreeMap;
use std::fmt;
use std::rc::Rc;
use std::sync::atomic::AtomicU64;
use std::sync::atomic::Ordering::Relaxed;
use std::sync::{Arc, Mutex, PoisonError};
use std::time::Duration;

use prometheus_client::collector::Collector;
use prometheus_client::encoding::{DescriptorEncoder, EncodeMetric, MetricEncoder, NoLabelSet, text};
use prometheus_client::metrics::MetricType;
use prometheus_client::metrics::counter::ConstCounter;
use prometheus_client::metrics::gauge::ConstGauge;
use prometheus_client::registry::Registry;
use quorate_backup::Progress;
use quorate_cluster::shards::local::ShardInfo;
use quorate_env::{clock, wall_ms};

use quorate_replica::Histogram;
use quorate_session::{Downtime, IndexStatus, Node, NodeTotals, SearchCounters};

use crate::auth::Named;
use crate::history::{History, Sample};
use crate::status::{DowntimeStatus, NodeStatus, RegionStatus, ShardStatus};
use label::{HIDDEN, label};
use queues::{Jobs, QueueScan, Queues};

/// How often the node thread publishes its statistics. This bounds their staleness.
const PUBLISH_INTERVAL: Duration = Duration::from_secs(1);
/// Histogram bucket bounds in microseconds: for client latency, and for command execution time.
const LATENCY_BUCKETS: [u64; 14] = [
    100, 250, 500, 1000, 2500, 5000, 10_000, 25_000, 50_000, 100_000, 250_000, 500_000, 1_000_000, 5_000_000,
];
const EXECUTION_BUCKETS: [u64; 7] = [1, 10, 100, 1000, 10_000, 100_000, 1_000_000];

/// The label of the sum of the job queues that are not reported by name. That series has no database.
const OTHER_QUEUES: &str = "(others)";

/// The statistics that the node thread has published. All are zero until the node serves.
#[derive(Debug, Clone, Default)]
struct NodeStats {
    tally: NodeTotals,
    clients: usize,
    pending_bytes: usize,
    queue_bytes: usize,
    queue_limit: usize,
    memory_bytes: u64,
    log: quorate_log::Stats,
    families: BTreeMap<&'static str, (u64, u64)>,
    /// Bytes in use, and `maxmemory`.
    memory_use: (u64, u64),
    /// The part of those bytes that is compared with `maxmemory`.
    counted_memory: u64,
    /// The policy may evict any key.
    evicts_any_key: bool,
    memory_by_owner: Vec<(&'static str, u64)>,
    speculation_peak: usize,
    /// The slow follower for which log entries are retained, and their size in bytes.
    log_kept: Option<(u64, u64)>,
    pub(crate) backups: quorate_backup::BackupStats,
    backups_enabled: bool,
    /// When the last snapshot was written.
    snapshot_ms: u64,
    downtime: [Downtime; 3],
    shards: Vec<ShardInfo>,
    slots_to_move: usize,
    /// The latency of writes and of reads.
    latency: (Histogram, Histogram),
    family_times: BTreeMap<&'static str, Histogram>,
    queues: Queues,
    claims: [(&'static str, usize); 3],
    origins: Vec<origins::OriginStats>,
    /// The number of open read views, and their bytes.
    read_views: (usize, usize),
    /// The oldest moment of the history, and its bytes.
    history: (Option<u64>, usize),
    regions: quorate_session::ActiveRegions,
    indexes: Vec<IndexStatus>,
    searches: SearchCounters,
}

impl NodeStats {
    /// Adds the statistics of another shard.
    fn add_shard(&mut self, shard: &quorate_replica::Replica) {
        self.pending_bytes += shard.pending_bytes();
        self.log_kept = self.log_kept.into_iter().chain(shard.log_kept()).max_by_key(|(_, bytes)| *bytes);
        self.snapshot_ms = self.snapshot_ms.min(shard.last_snapshot_ms());
        let (writes, reads) = shard.latencies();
        self.latency.0.add(&writes);
        self.latency.1.add(&reads);
        let claims = shard.with_keyspace(|k| k.claim_counts());
        for ((kind, all), (_, more)) in self.claims.iter_mut().zip(claims) {
            // Every shard holds every ONCE session, so they are not summed.
            *all = if *kind == "session" { more.max(*all) } else { *all + more };
        }
    }
}

/// The data for the dashboard's charts and timeline.
#[derive(Default)]
struct Timeline {
    history: History,
    outages: Vec<(u64, u64)>,
}

/// The latest statistics of a node, shared between the node thread and the HTTP server.
#[derive(Clone, Default)]
pub struct SharedStats(Arc<Mutex<NodeStats>>, Arc<Mutex<Timeline>>);

impl SharedStats {
    /// Publishes the node's statistics once a second, forever. Must run on the node thread.
    pub async fn publish(
        self,
        node: Rc<Node>,
        (backups, origins): (Progress, origins::OriginCounters),
        memory: fn() -> u64,
    ) {
        let mut queue_scan = QueueScan::default();
        loop {
            let job_queues = queue_scan.advance(node.replicas()).await;
            let queues = node.replica().memory();
            let mut figures = NodeStats {
                tally: node.totals_since_reset(),
                clients: node.connected(),
                pending_bytes: node.replica().pending_bytes(),
                queue_bytes: queues.used(),
                queue_limit: queues.limit(),
                memory_bytes: memory(),
                log: node.replica().consensus().log().stats(),
                families: node.families(),
                memory_use: node.memory_use(),
                counted_memory: node.memory_use().0.saturating_sub(node.uncounted_memory()),
                evicts_any_key: node.evicts_any_key(),
                memory_by_owner: node.memory_by_owner(),
                speculation_peak: node.speculation_peak_bytes(),
                log_kept: node.replica().log_kept(),
                backups: backups.stats().restorable_from(node.restorable_from_ms()),
                backups_enabled: node.cluster().backups().is_enabled,
                snapshot_ms: node.replica().last_snapshot_ms(),
                downtime: node.downtime(),
                shards: node.shard_statuses(),
                slots_to_move: node.slots_to_move(),
                latency: node.replica().latencies(),
                family_times: node.family_times(),
                origins: origins.stats(),
                read_views: node.snapshot_usage(),
                history: node.history_usage(),
                regions: node.active_regions(),
                indexes: node.search_status(),
                searches: node.search_counters(),
                queues: job_queues,
                claims: node.replica().with_keyspace(|k| k.claim_counts()),
            };
            node.replicas()[1..].iter().for_each(|shard| figures.add_shard(shard));
            let sample = Sample {
                at_ms: wall_ms(),
                memory: figures.memory_bytes,
                clients: figures.clients,
                leader: node.cluster().reachable_leader().unwrap_or(0),
                ..Sample::default()
            };
            {
                let mut timeline = self.1.lock().unwrap_or_else(PoisonError::into_inner);
                timeline.history.add(sample, figures.tally, figures.latency.clone());
                timeline.outages = node.outages();
            }
            *self.0.lock().unwrap_or_else(PoisonError::into_inner) = figures;
            clock::tick(PUBLISH_INTERVAL).await;
        }
    }

    /// The dashboard's samples after `since_ms`, and the outages of the cluster.
    pub(crate) fn history(&self, since_ms: u64) -> serde_json::Value {
        let timeline = self.1.lock().unwrap_or_else(PoisonError::into_inner);
        let mut history = timeline.history.to_json(since_ms);
        history["outages"] = timeline.outages.iter().map(|(begin, lasted)| vec![*begin, *lasted]).collect();
        history
    }

    /// The downtime of the cluster in each window.
    pub fn downtime(&self) -> Vec<DowntimeStatus> {
        let downtime = self.0.lock().unwrap_or_else(PoisonError::into_inner).downtime;
        let known = downtime.into_iter().filter(|d| !d.window.is_empty());
        known
            .map(|Downtime { window, watched_ms, down_ms }| DowntimeStatus { window, watched_ms, down_ms })
            .collect()
    }

    /// The shards, as this node sees them.
    pub fn shards(&self) -> Vec<ShardStatus> {
        let shards = self.0.lock().unwrap_or_else(PoisonError::into_inner).shards.clone();
        shards.iter().map(ShardStatus::from).collect()
    }

    /// The search indexes of this node.
    pub(crate) fn indexes(&self) -> Vec<IndexStatus> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner).indexes.clone()
    }

    /// Renders the body of `/metrics`. `refused_callers` counts the connections that the bus has refused, by
    /// reason. The queues and indexes whose names `may_see` rejects are aggregated under the label
    /// `(hidden)`.
    pub fn render(
        &self,
        status: NodeStatus,
        refused_callers: Vec<(&'static str, u64)>,
        may_see: &dyn Fn(Named<'_>) -> bool,
    ) -> String {
        let figures = self.0.lock().unwrap_or_else(PoisonError::into_inner).clone();
        let mut queues = BTreeMap::<_, Jobs>::new();
        for queue in &figures.queues.largest {
            let name = queue
                .whole_key()
                .filter(|key| may_see(Named::Queue(key)))
                .map_or_else(|| HIDDEN.to_owned(), label);
            queues.entry((Some(queue.db), name)).or_default().add(queue);
        }
        queues.extend(figures.queues.others.map(|jobs| ((None, OTHER_QUEUES.to_owned()), jobs)));
        let mut registry = Registry::with_prefix("quorate");
        registry.register_collector(Box::new(NodeMetrics {
            status,
            indexes: search::by_label(&figures.indexes, may_see),
            stats: figures,
            queues,
            refused_callers,
        }));
        let mut out = String::new();
        // Writing to a String cannot fail.
        let _ = text::encode(&mut out, &registry);
        out
    }
}

/// Converts OpenMetrics text to the Prometheus 0.0.4 format, in which the metadata of a counter uses the
/// `_total` name.
pub(crate) fn as_prometheus_text(page: &str) -> String {
    let counters: Vec<&str> =
        page.lines().filter_map(|line| line.strip_prefix("# TYPE ")?.strip_suffix(" counter")).collect();
    let mut out = String::with_capacity(page.len());
    for line in page.lines().filter(|line| *line != "# EOF") {
        let mut words = line.splitn(4, ' ');
        match (words.next(), words.next(), words.next(), words.next()) {
            (Some("#"), Some(what), Some(name), Some(rest)) if counters.contains(&name) => {
                out.extend(["# ", what, " ", name, "_total ", rest, "\n"]);
            }
            _ => out.extend([line, "\n"]),
        }
    }
    out
}

/// A histogram with its bucket bounds in microseconds.
struct BucketedHistogram<'a>(&'a Histogram, &'a [u64]);

impl EncodeMetric for BucketedHistogram<'_> {
    fn encode(&self, mut encoder: MetricEncoder<'_>) -> fmt::Result {
        let Self(histogram, bounds) = self;
        let bounds_ns: Vec<u64> = bounds.iter().map(|us| us * 1000).collect();
        let ends = bounds.iter().map(|us| *us as f64 / 1e6).chain([f64::INFINITY]);
        let buckets: Vec<(f64, u64)> = ends.zip(histogram.between(&bounds_ns)).collect();
        let sum = histogram.sum_ns() as f64 / 1e9;
        encoder.encode_histogram::<NoLabelSet>(sum, histogram.total(), &buckets, None)
    }

    fn metric_type(&self) -> MetricType {
        MetricType::Histogram
    }
}

#[derive(Debug)]
struct NodeMetrics {
    status: NodeStatus,
    stats: NodeStats,
    /// By database and label.
    queues: BTreeMap<(Option<usize>, String), Jobs>,
    indexes: search::IndexFigures,
    refused_callers: Vec<(&'static str, u64)>,
}

impl Collector for NodeMetrics {
    fn encode(&self, mut encoder: DescriptorEncoder<'_>) -> fmt::Result {
        let Self { status, stats: figures, queues, indexes, refused_callers } = self;
        let members = |role: &str| status.members.iter().filter(|m| m.role == role).count();
        let unreachable = status.members.iter().filter(|m| m.reachable == Some(false)).count();
        let ready = if status.not_ready.is_none() { 1.0 } else { 0.0 };
        let standby = status.regions.iter().find(|region| region.role == "standby");
        // An unknown lag must not look like none.
        let of_standby = |figure: fn(&RegionStatus) -> Option<u64>| {
            standby.map_or(f64::NAN, |region| figure(region).map_or(f64::INFINITY, |n| n as f64))
        };
        let gauges = [
            (
                "ready",
                "1 if this node can serve linearizable reads, and is neither shutting down nor a recovering \
                 voter",
                ready,
            ),
            (
                "leader",
                "1 if this node is the Raft leader of shard 0",
                f64::from(u8::from(status.role == "leader")),
            ),
            (
                "has_leader",
                "1 if this node knows the leader and can reach it",
                f64::from(u8::from(status.leader_answers)),
            ),
            ("term", "Current Raft term", status.term as f64),
            ("last_index", "Index of the last entry in this node's Raft log", status.last as f64),
            ("committed_index", "Raft commit index known to this node", status.committed as f64),
            ("applied_index", "Index of the last entry that this node has applied", status.applied as f64),
            ("members", "Number of cluster members", status.members.len() as f64),
            (
                "voters",
                "Number of voting members",
                (members("leader") + members("follower") + members("witness")) as f64,
            ),
            (
                "members_unreachable",
                "Members that have not responded to this node for 2 seconds",
                unreachable as f64,
            ),
            (
                "failures_to_spare",
                "Voters that can fail before a shard loses its quorum; -1 if one has lost it",
                status.failures_to_spare.map_or(-1.0, |spare| spare as f64),
            ),
            (
                "disk_free_bytes",
                "Free space on the file system of the data directory",
                status.disk_free.map_or(f64::NAN, |free| free as f64),
            ),
            (
                "writes_refused",
                "1 while writes are refused because the disks are full",
                f64::from(u8::from(status.writes_refused)),
            ),
            (
                "clock_ahead_seconds",
                "Offset of this node's clock from the cluster time, which follows the majority of clocks",
                status.clock_ahead_ms as f64 / 1000.0,
            ),
            (
                "log_time_ahead_seconds",
                "How far the log's time is ahead of the cluster time. Nothing expires meanwhile",
                status.log_time_ahead_ms as f64 / 1000.0,
            ),
            (
                "certificate_ends_seconds",
                "Expiry of this node's TLS certificate, as a Unix timestamp (NaN without a certificate)",
                status.certificate_ends.map_or(f64::NAN, |ends| ends as f64),
            ),
            (
                "certificate_renewal_due_seconds",
                "Unix timestamp from which the node warns that its TLS certificate or one of its CAs expires \
                 (NaN without a certificate)",
                status.certificate_renewal_due.map_or(f64::NAN, |due| due as f64),
            ),
            (
                "warnings",
                "Number of active warnings; /status and INFO replication show their text",
                status.warnings.len() as f64,
            ),
            ("regions", "Number of regions", status.regions.len() as f64),
            (
                "standby_stored_lag_seconds",
                "The standby region has stored all writes older than this (+Inf if unknown, NaN without a \
                 standby)",
                of_standby(|region| region.stored_ms) / 1000.0,
            ),
            (
                "standby_applied_lag_seconds",
                "The standby region has applied all writes older than this",
                of_standby(|region| region.applied_ms) / 1000.0,
            ),
            (
                "standby_at_risk_entries",
                "Committed log entries that the standby region lacks",
                of_standby(|region| region.at_risk),
            ),
            (
                "standby_backlog_bytes",
                "Log that the leader retains for the standby region",
                of_standby(|region| region.backlog_bytes),
            ),
            (
                "standby_nodes_reachable",
                "Nodes of the standby region that respond to this node",
                of_standby(|region| Some(region.reachable as u64)),
            ),
            ("read_snapshots", "Open snapshots of QUORATE SNAPSHOT", figures.read_views.0 as f64),
            (
                "history_bytes",
                "Memory of the history and of the open snapshots, which history-memory-max limits",
                (figures.history.1 + figures.read_views.1) as f64,
            ),
            (
                "history_oldest_seconds",
                "Unix timestamp of the oldest moment in the history (NaN without a history)",
                figures.history.0.map_or(f64::NAN, |ms| ms as f64 / 1000.0),
            ),
            ("backups_enabled", "1 if backup-to is set", f64::from(figures.backups_enabled)),
            (
                "backups_complete_seconds",
                "Unix timestamp before which all acknowledged writes can be restored from backup-to (NaN if \
                 the current state is not restorable, or another node ships the backups)",
                figures.backups.complete_ms.map_or(f64::NAN, |ms| ms as f64 / 1000.0),
            ),
            (
                "backups_since_seconds",
                "Unix timestamp from which every moment can be restored from backup-to (NaN like \
                 backups_complete_seconds)",
                figures.backups.window.map_or(f64::NAN, |window| window.since_ms as f64 / 1000.0),
            ),
            (
                "backups_oldest_seconds",
                "Unix timestamp of the oldest state that can be restored from backup-to (NaN like \
                 backups_complete_seconds)",
                figures.backups.window.map_or(f64::NAN, |window| window.oldest_ms as f64 / 1000.0),
            ),
            (
                "backups_retention_short",
                "1 if the directory in backup-to has so little space that the log expires before \
                 backup-window ends, or soon will",
                f64::from(figures.backups.is_short_of_space()),
            ),
            (
                "last_snapshot_seconds",
                "Unix timestamp of this node's last snapshot, or else of its start",
                figures.snapshot_ms as f64 / 1000.0,
            ),
            (
                "backup_remaining_bytes",
                "Bytes left to upload of the snapshot that is being backed up",
                figures.backups.snapshot.map_or(0.0, |(done, all)| all.saturating_sub(done) as f64),
            ),
            ("uptime_seconds", "Time since the process started", status.uptime_ms as f64 / 1000.0),
            (
                "diverged_shards",
                "Shards whose contents differ from another replica's and are not repaired",
                figures.tally.diverged_shards as f64,
            ),
            ("connected_clients", "Number of client connections", figures.clients as f64),
            ("memory_bytes", "Resident memory (RSS) of the process", figures.memory_bytes as f64),
            (
                "pending_writes_bytes",
                "Size of the writes that are not yet applied",
                figures.pending_bytes as f64,
            ),
            (
                "queue_bytes",
                "Memory used by queued commands, replies and messages",
                figures.queue_bytes as f64,
            ),
            ("queue_limit_bytes", "Limit on queued data (queue-memory-limit)", figures.queue_limit as f64),
            (
                "speculation_peak_bytes",
                "Most memory that the results of one parallel execution have taken",
                figures.speculation_peak as f64,
            ),
            ("log_bytes", "Size of the Raft log on disk", figures.log.bytes_on_disk as f64),
            ("used_memory_bytes", "Memory in use, as used_memory in INFO", figures.memory_use.0 as f64),
            (
                "maxmemory_used_bytes",
                "The part of used_memory_bytes that counts towards maxmemory",
                figures.counted_memory as f64,
            ),
            (
                "maxmemory_evicts",
                "1 if maxmemory-policy may evict any key, so that memory at the limit is normal",
                f64::from(figures.evicts_any_key),
            ),
            (
                "maxmemory_bytes",
                "Memory limit above which keys are evicted or writes are refused; search-memory-limit on a \
                 reader of a spread cluster; 0 means no limit",
                figures.memory_use.1 as f64,
            ),
        ];
        for (name, help, value) in gauges {
            let gauge = ConstGauge::new(value);
            gauge.encode(encoder.encode_descriptor(name, help, None, gauge.metric_type())?)?;
        }
        let help = "Memory that is not live data, by owner";
        let mut family = encoder.encode_descriptor("retained_memory_bytes", help, None, MetricType::Gauge)?;
        for (owner, bytes) in &figures.memory_by_owner {
            ConstGauge::new(*bytes as f64).encode(family.encode_family(&[("owner", *owner)])?)?;
        }
        regions::encode(&figures.regions, &mut encoder)?;
        search::encode(indexes, &figures.searches, &mut encoder)?;
        let help = "Size of the log that this leader retains for a follower that cannot keep up";
        let mut family = encoder.encode_descriptor("log_kept_bytes", help, None, MetricType::Gauge)?;
        if let Some((node, bytes)) = figures.log_kept {
            ConstGauge::new(bytes as f64).encode(family.encode_family(&[("node", node.to_string())])?)?;
        }
        let help = "Replication lag of a member in log entries, as reported by the leader";
        let mut family = encoder.encode_descriptor("member_lag_entries", help, None, MetricType::Gauge)?;
        for (member, lag) in status.members.iter().filter_map(|member| Some((member, member.lag?))) {
            ConstGauge::new(lag as f64).encode(family.encode_family(&[("node", member.id.to_string())])?)?;
        }
        type ShardValue = fn(&ShardInfo) -> u64;
        let of_shards: [(&str, &str, ShardValue); 4] = [
            ("shard_leader", "Node ID of a shard's leader; 0 if it has none", |shard| {
                shard.leader.unwrap_or(0)
            }),
            ("shard_keys", "Number of keys in a shard", |shard| shard.keys),
            ("shard_bytes", "Approximate size of a shard's keys and values", |shard| shard.bytes),
            (
                "shard_operations",
                "Commands from this node's clients to a shard in the last second",
                |shard| shard.ops_per_second,
            ),
        ];
        for (name, help, value) in of_shards {
            let mut family = encoder.encode_descriptor(name, help, None, MetricType::Gauge)?;
            for shard in &figures.shards {
                let labels = [("shard", shard.number.to_string())];
                ConstGauge::new(value(shard) as f64).encode(family.encode_family(&labels)?)?;
            }
        }
        let help = "Jobs in a queue by state, for the 100 largest queues. The others are summed as (others), \
                    with an empty db";
        let mut family = encoder.encode_descriptor("jobs", help, None, MetricType::Gauge)?;
        let labels = |(db, name): &(Option<usize>, String)| {
            [("db", db.map(|db| db.to_string()).unwrap_or_default()), ("queue", name.clone())]
        };
        for (queue, jobs) in queues {
            for (state, count) in ["waiting", "delayed", "taken", "dead", "stuck"].iter().zip(jobs.counts) {
                let [db, name] = labels(queue);
                let labels = [db, name, ("state", (*state).to_owned())];
                ConstGauge::new(count as f64).encode(family.encode_family(&labels)?)?;
            }
        }
        let help = "Time for which the oldest waiting job in a queue has been due";
        let mut family = encoder.encode_descriptor("jobs_oldest_seconds", help, None, MetricType::Gauge)?;
        for (queue, jobs) in queues {
            let seconds = jobs.oldest_ms as f64 / 1000.0;
            ConstGauge::new(seconds).encode(family.encode_family(&labels(queue))?)?;
        }
        let help = "Number of locks, cache leases and ONCE sessions, by kind";
        let mut family = encoder.encode_descriptor("claims", help, None, MetricType::Gauge)?;
        for (kind, count) in figures.claims.iter().filter(|(kind, _)| !kind.is_empty()) {
            ConstGauge::new(*count as f64).encode(family.encode_family(&[("kind", *kind)])?)?;
        }
        let NodeTotals { usage, stats, .. } = figures.tally;
        let counters = [
            ("connections_received", "Client connections accepted", figures.tally.accepted),
            (
                "connections_rejected",
                "Client connections rejected because of maxclients",
                figures.tally.rejected,
            ),
            ("commands_processed", "Commands executed", figures.tally.commands),
            ("error_replies", "Error replies sent", figures.tally.errors),
            ("net_input_bytes", "Bytes received from clients", figures.tally.bytes_in),
            ("net_output_bytes", "Bytes sent to clients", figures.tally.bytes_out),
            ("keyspace_hits", "Key lookups by reads that found the key", usage.hits),
            ("keyspace_misses", "Key lookups by reads that did not find the key", usage.misses),
            ("expired_keys", "Keys removed because their TTL expired", usage.expired),
            ("evicted_keys", "Keys evicted because of maxmemory", usage.evicted),
            ("once_repeated", "Retries of ONCE commands that received the stored reply", usage.repeated),
            (
                "once_forgotten",
                "ONCE commands refused because their session or sequence number was no longer known",
                usage.forgotten,
            ),
            ("command_panics", "Commands stopped by an internal error (panic)", command_panics()),
            ("stalls", "Entries and commands that have run for more than 5 seconds", STALLS.load(Relaxed)),
            ("log_fsyncs", "Fsyncs of the Raft log", figures.log.fsyncs),
            ("log_groups", "Batched writes to the Raft log (group commits)", figures.log.groups),
            ("entries_applied", "Raft log entries applied", stats.entries),
            ("writes", "Writes from this node's clients", stats.writes),
            ("reads", "Reads from this node's clients", stats.reads),
            ("snapshots_written", "Snapshots written", stats.snapshots),
            ("snapshots_installed", "Snapshots installed from a leader", stats.installs),
            ("repairs", "Repairs of damaged files in this node's data directory", figures.tally.repairs),
            ("scrubbed_bytes", "Bytes that scrubbing has read back from disk", figures.tally.scrubbed_bytes),
            (
                "content_comparisons",
                "Comparisons of a shard's contents with other replicas",
                figures.tally.content_comparisons,
            ),
            (
                "incomplete_comparisons",
                "Comparisons of contents that had no result",
                figures.tally.incomplete_comparisons,
            ),
            ("backups", "Backups that this node has written to backup-to", figures.backups.backups),
            ("backup_bytes", "Bytes written to backup-to, before compression", figures.backups.bytes),
            ("backup_failures", "Failed attempts to write to backup-to", figures.backups.failures),
            (
                "backup_chain_breaks",
                "Times that files in backup-to, or log entries not yet shipped, were found missing",
                figures.backups.chain_breaks,
            ),
            ("leader_changes", "Leader changes seen by this node", stats.leader_changes),
            ("parallel_commands", "Commands that this node executed in parallel with others", stats.parallel),
            (
                "io_thread_reads",
                "Reads that the I/O threads of this node executed",
                figures.tally.io_thread_reads,
            ),
            ("replies_not_applied", "Commands that failed with NOQUORUM (not applied)", stats.not_applied),
            ("replies_unknown", "Commands that failed with UNKNOWN (may have been applied)", stats.unknown),
            (
                "replies_overloaded",
                "Commands that failed with OVERLOADED",
                stats.overloaded + figures.tally.overloaded,
            ),
        ];
        for (name, help, value) in counters {
            let counter = ConstCounter::new(value);
            counter.encode(encoder.encode_descriptor(name, help, None, counter.metric_type())?)?;
        }
        let by_family = |help: &str, name: &str, encoder: &mut DescriptorEncoder<'_>, of: &[(&str, f64)]| {
            let mut family = encoder.encode_descriptor(name, help, None, MetricType::Counter)?;
            of.iter().try_for_each(|(name, value)| {
                ConstCounter::new(*value).encode(family.encode_family(&[("family", *name)])?)
            })
        };
        type OriginValue = fn(&origins::OriginStats) -> f64;
        let of_origins: [(&str, &str, OriginValue); 3] = [
            ("origin_requests", "Requests from this node to a cache origin", |origin| origin.requests as f64),
            ("origin_errors", "Requests to a cache origin that got no response or an error", |origin| {
                origin.errors as f64
            }),
            ("origin_seconds", "Total duration of the requests to a cache origin", |origin| origin.seconds),
        ];
        for (name, help, value) in of_origins {
            let mut family = encoder.encode_descriptor(name, help, None, MetricType::Counter)?;
            for origin in &figures.origins {
                let labels = [("origin", label(origin.prefix.as_bytes()))];
                ConstCounter::new(value(origin)).encode(family.encode_family(&labels)?)?;
            }
        }
        let disk = ConstCounter::new(figures.log.disk_time.as_secs_f64());
        let help =
            "Total disk time of Raft log writes; divide by quorate_log_groups_total for the mean latency";
        disk.encode(encoder.encode_descriptor("log_disk_seconds", help, None, MetricType::Counter)?)?;
        let took: Vec<_> = figures.families.iter().map(|(name, (_, ns))| (*name, *ns as f64 / 1e9)).collect();
        by_family(
            "Total command execution time on this node, by family",
            "command_seconds",
            &mut encoder,
            &took,
        )?;
        let count: Vec<_> =
            figures.families.iter().map(|(name, (calls, _))| (*name, *calls as f64)).collect();
        by_family("Commands executed, by family", "commands", &mut encoder, &count)?;
        let help = "Time for which at least one shard was unavailable in the last day, week (7 days) and \
                    month (30 days)";
        let mut family = encoder.encode_descriptor("down_seconds", help, None, MetricType::Gauge)?;
        for Downtime { window, down_ms, .. } in figures.downtime.iter().filter(|d| !d.window.is_empty()) {
            ConstGauge::new(*down_ms as f64 / 1000.0)
                .encode(family.encode_family(&[("window", *window)])?)?;
        }
        let histograms = [
            ("write_seconds", "Write latency, from arrival at this node to the reply", &figures.latency.0),
            ("read_seconds", "Read latency, from arrival at this node to the reply", &figures.latency.1),
        ];
        for (name, help, histogram) in histograms {
            let times = BucketedHistogram(histogram, &LATENCY_BUCKETS);
            times.encode(encoder.encode_descriptor(name, help, None, times.metric_type())?)?;
        }
        let help = "Command execution time, by family (latency-tracking)";
        let mut family =
            encoder.encode_descriptor("command_duration_seconds", help, None, MetricType::Histogram)?;
        for (name, histogram) in &figures.family_times {
            BucketedHistogram(histogram, &EXECUTION_BUCKETS)
                .encode(family.encode_family(&[("family", *name)])?)?;
        }
        let help = "Cluster bus connections refused before they had authenticated as a member, by reason";
        let mut family = encoder.encode_descriptor("bus_callers_refused", help, None, MetricType::Counter)?;
        for (reason, count) in refused_callers {
            ConstCounter::new(*count).encode(family.encode_family(&[("reason", *reason)])?)?;
        }
        Ok(())
    }
}

/// Counts the panics that were contained in a command. The panic hook increments it.
pub static COMMAND_PANICS: AtomicU64 = AtomicU64::new(0);

/// Counts the entries and commands at which the node was stuck. The thread that reports them increments it.
pub static STALLS: AtomicU64 = AtomicU64::new(0);

/// The number of contained panics since the process started.
pub(crate) fn command_panics() -> u64 {
    COMMAND_PANICS.load(Relaxed)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::status::MemberStatus;

    #[test]
    fn the_metrics_show_the_statistics() {
        let member = |role: &str| MemberStatus { role: role.into(), ..MemberStatus::default() };
        let status = NodeStatus {
            term: 7,
            role: "leader".into(),
            members: vec![member("leader"), member("follower"), member("reader")],
            ..NodeStatus::default()
        };
        let shared = SharedStats::default();
        shared.0.lock().unwrap().tally.commands = 42;
        shared.0.lock().unwrap().log_kept = Some((3, 1000));
        let mail = quorate_keyspace::QueueStats {
            key: b"mail".to_vec(),
            jobs: [1, 0, 0, 7, 0],
            oldest_ms: 1500,
            db: 2,
        };
        shared.0.lock().unwrap().queues.largest = vec![mail];
        shared.0.lock().unwrap().claims = [("lock", 4), ("lease", 5), ("session", 6)];
        let page = shared.render(status, vec![("secret", 3), ("slow", 0)], &|_| true);
        for line in [
            "quorate_term 7.0",
            "quorate_leader 1.0",
            "quorate_voters 2.0",
            "quorate_commands_processed_total 42",
            "quorate_jobs{db=\"2\",queue=\"mail\",state=\"dead\"} 7.0",
            "quorate_jobs_oldest_seconds{db=\"2\",queue=\"mail\"} 1.5",
            "quorate_claims{kind=\"lease\"} 5.0",
            "quorate_log_kept_bytes{node=\"3\"} 1000.0",
            "quorate_bus_callers_refused_total{reason=\"secret\"} 3",
            "quorate_bus_callers_refused_total{reason=\"slow\"} 0",
        ] {
            assert!(page.lines().any(|l| l == line), "{line} in {page}");
        }
        assert!(page.contains("# TYPE quorate_commands_processed counter\n") && page.ends_with("# EOF\n"));
        let older = as_prometheus_text(&page);
        assert!(
            older.contains("# TYPE quorate_commands_processed_total counter\n") && !older.contains("EOF")
        );
        assert!(
            older.contains("# TYPE quorate_term gauge\n")
                && older.contains("\nquorate_commands_processed_total 42\n")
        );
    }

    /// Metric names are a stable interface, because alerts depend on them. `UPDATE_DOCS=1` regenerates the
    /// document.
    #[test]
    #[allow(clippy::disallowed_methods, reason = "a test that reads a document")]
    fn the_document_lists_all() {
        const PATH: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/../../docs/reference/metrics.md");
        let page = SharedStats::default().render(NodeStatus::default(), vec![("secret", 0)], &|_| true);
        let of_proxy = proxy::ProxyMetrics::default().render();
        let mut out = INTRODUCTION.to_owned();
        let mut help = String::new();
        for line in page.lines().chain(of_proxy.lines()) {
            if let Some((_, text)) = line.strip_prefix("# HELP ").and_then(|rest| rest.split_once(' ')) {
                text.trim_end_matches('.').clone_into(&mut help);
            } else if let Some((name, kind)) =
                line.strip_prefix("# TYPE ").and_then(|rest| rest.split_once(' '))
            {
                let total = if kind == "counter" { "_total" } else { "" };
                out += &format!("| `{name}{total}` | {kind} | {help} |\n");
            }
        }
        if std::env::var_os("UPDATE_DOCS").is_some() {
            std::fs::write(PATH, &out).unwrap();
        }
        let document = std::fs::read_to_string(PATH).unwrap_or_default();
        assert!(document == out, "docs/reference/metrics.md is out of date: run `make docs`");
    }

    const INTRODUCTION: &str = "\
# Metrics

<!-- Generated from crates/admin/src/metrics/mod.rs: `make docs` -->

To monitor a node, scrape its metrics, or read them with `curl localhost:9379/metrics`.

Each node serves Prometheus metrics at `/metrics` on its HTTP port (by default the client port + 3000). The format is OpenMetrics, or
the Prometheus text format if `Accept` asks only for `text/plain`. Metric names are stable across releases. Those that begin with
`quorate_proxy_` come from [the proxy](../operations/proxy.md). See [monitoring](../operations/monitoring.md) for what to alert on.

| name | type | description |
|---|---|---|
";
}
