//! Typed getters. A getter for a name that is not in the parameter table fails to compile.

use std::net::{IpAddr, Ipv4Addr};
use std::sync::Arc;
use std::time::Duration;

use quorate_keyspace::EvictionPolicy;
use quorate_replica::Timing;

use super::origins::Origin;
use super::output_limits::OutputLimits;
use super::parameters::PARAMETERS;
use super::{Config, Slot};

/// The values of `appendfsync`, in table order: when a write is acknowledged (R8).
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Appendfsync {
    /// When a majority has written it to the operating system.
    Everysec,
    /// When a majority has fsynced it.
    Always,
}

/// The values of `enable-debug-command`, in table order: which clients may use DEBUG.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum DebugAccess {
    /// No client.
    No,
    /// All clients.
    Yes,
    /// Clients on the same host.
    Local,
}

/// The values of `announce-role`, in table order: the role that nodes report.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum AnnounceRole {
    /// Only the leader reports `master`.
    Actual,
    /// Every node reports `master`.
    Master,
}

/// The values of `loglevel`, in table order.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum LogLevel {
    /// Everything.
    Debug,
    /// Details that help to follow the node's activity.
    Verbose,
    /// Events of interest to an operator.
    Notice,
    /// Problems that need an operator's attention.
    Warning,
}

/// A limit, either absolute or as a percentage of another limit.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum BytesOrPercent {
    /// Bytes.
    Bytes(u64),
    /// 1 to 100.
    Percent(u64),
}

/// The values of `tls-auth-clients`: whether TLS clients must present a certificate.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum ClientCertMode {
    /// A valid certificate is required.
    Required,
    /// No certificate is requested.
    Ignored,
    /// A certificate is optional, but must be valid if presented.
    Optional,
}

/// The values of `tls-cluster`: whether the cluster bus uses TLS.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum BusTlsMode {
    /// Plaintext only.
    Off,
    /// Accepts both, and tries TLS first when connecting.
    Both,
    /// TLS only.
    On,
}

pub(super) const fn position(name: &str) -> usize {
    let mut at = 0;
    while at < PARAMETERS.len() {
        if same(PARAMETERS[at].name, name) {
            return at;
        }
        at += 1;
    }
    panic!("no such parameter")
}

const fn same(left: &str, right: &str) -> bool {
    let (left, right) = (left.as_bytes(), right.as_bytes());
    if left.len() != right.len() {
        return false;
    }
    let mut at = 0;
    while at < left.len() {
        if left[at] != right[at] {
            return false;
        }
        at += 1;
    }
    true
}

macro_rules! getters {
    ($($(#[$doc:meta])* $function:ident: $type:ty = $name:literal $read:expr;)*) => {
        impl Config {
            $($(#[$doc])*
            #[must_use]
            pub fn $function(&self) -> $type {
                const AT: usize = position($name);
                let read: fn(&Slot) -> $type = $read;
                read(&self.shared.slots[AT])
            })*
        }
    };
}

getters! {
    /// Port for clients.
    port: u16 = "port" port;
    /// Address to listen on.
    bind: IpAddr = "bind"
        |slot| addresses(slot).first().map_or(IpAddr::V4(Ipv4Addr::LOCALHOST), |(address, _)| *address);
    /// Additional client addresses, each with whether it is optional.
    more_addresses: Vec<(IpAddr, bool)> = "bind" |slot| addresses(slot).into_iter().skip(1).collect();
    /// The cluster bus port; 0 derives it from the client port.
    cluster_port: u16 = "cluster-port" port;
    /// The HTTP port; 0 derives it from the client port.
    http_port: u16 = "http-port" port;
    /// The TLS port for clients; 0 disables it.
    tls_port: u16 = "tls-port" port;
    /// The announced TLS port; 0 if not set.
    cluster_announce_tls_port: u16 = "cluster-announce-tls-port" port;
    /// Whether a client is authenticated as the user named in its certificate.
    tls_logs_in: bool = "tls-auth-clients-user" |slot| slot.number() != 0;
    /// Whether TLS clients must present a certificate.
    tls_auth_clients: ClientCertMode = "tls-auth-clients" |slot| match slot.number() {
        0 => ClientCertMode::Required,
        1 => ClientCertMode::Ignored,
        _ => ClientCertMode::Optional,
    };
    /// Whether the cluster bus uses TLS.
    tls_cluster: BusTlsMode = "tls-cluster" |slot| match slot.number() {
        0 => BusTlsMode::Off,
        1 => BusTlsMode::Both,
        _ => BusTlsMode::On,
    };
    /// The path of the Unix socket; empty disables it.
    unixsocket: Arc<str> = "unixsocket" |slot| slot.text();
    /// The permissions of the Unix socket; 0 uses the umask.
    unixsocketperm: u32 = "unixsocketperm" |slot| u32::try_from(slot.number()).unwrap_or(0);
    /// The group name of the Unix socket; empty uses the group of the process.
    unixsocketgroup: Arc<str> = "unixsocketgroup" |slot| slot.text();
    /// The number of threads that serve clients; 0 picks it from the CPU count.
    cores: usize = "cores" size;
    /// The address announced to clients and nodes; empty if not set.
    cluster_announce_ip: Arc<str> = "cluster-announce-ip" |slot| slot.text();
    /// The address announced to clients only; empty if not set.
    cluster_announce_hostname: Arc<str> = "cluster-announce-hostname" |slot| slot.text();
    /// The announced client port; 0 if not set.
    cluster_announce_port: u16 = "cluster-announce-port" port;
    /// The announced cluster bus port; 0 if not set.
    cluster_announce_bus_port: u16 = "cluster-announce-bus-port" port;
    /// The announced HTTP address; empty if not set.
    cluster_announce_http: Arc<str> = "cluster-announce-http" |slot| slot.text();
    /// The length of the accept queue.
    tcp_backlog: u32 = "tcp-backlog" |slot| u32::try_from(slot.number()).unwrap_or(u32::MAX);
    /// The idle time before TCP keepalive probes; zero disables them.
    tcp_keepalive: Duration = "tcp-keepalive" seconds;
    /// The idle time after which a client is disconnected; zero disables this.
    timeout: Duration = "timeout" seconds;
    /// The maximum number of connected clients.
    maxclients: usize = "maxclients" size;
    /// The maximum bytes of incomplete commands per connection.
    client_query_buffer_limit: usize = "client-query-buffer-limit" size;
    /// The output buffer limits of each client class.
    client_output_buffer_limit: OutputLimits = "client-output-buffer-limit"
        |slot| OutputLimits::parse(&slot.text()).unwrap_or_default();
    /// The maximum length of one argument.
    proto_max_bulk_len: usize = "proto-max-bulk-len" size;
    /// Whether only local clients are accepted while no password is set.
    protected_mode: bool = "protected-mode" |slot| slot.number() != 0;
    /// The maximum number of keys tracked for client-side caching; 0 is unlimited.
    tracking_table_max_keys: usize = "tracking-table-max-keys" size;
    /// The limit on the time that a restart takes to replay the log; zero for none.
    replay_time_max: Duration = "replay-time-max" |slot| Duration::from_secs(slot.number().unsigned_abs());
    /// The backup location: a directory or `s3://BUCKET/PREFIX`; empty disables backups.
    backup_to: Arc<str> = "backup-to" |slot| slot.text();
    /// The number of base backups to retain; 0 retains all, and `None` retains them by age.
    backup_keep: Option<usize> = "backup-keep" |slot| usize::try_from(slot.number()).ok();
    /// How far back every moment can be restored.
    backup_window: Duration = "backup-window" |slot| Duration::from_secs(slot.number().unsigned_abs());
    /// The number of earlier days for which a base backup is retained.
    backup_days: usize = "backup-days" size;
    /// The backup rate limit, in megabytes per second.
    backup_rate: u32 = "backup-rate" |slot| u32::try_from(slot.number()).unwrap_or(u32::MAX);
    /// The public keys to encrypt backups to; empty disables encryption.
    backup_encrypt_to: Arc<str> = "backup-encrypt-to" |slot| slot.text();
    /// Whether the node defragments its memory.
    activedefrag: bool = "activedefrag" |slot| slot.number() != 0;
    /// The unused resident bytes from which it does.
    defrag_ignore_bytes: u64 = "active-defrag-ignore-bytes" |slot| slot.number().unsigned_abs();
    /// The same in percent.
    defrag_threshold_lower: u64 = "active-defrag-threshold-lower" |slot| slot.number().unsigned_abs();
    /// The percentage from which it takes the most time.
    defrag_threshold_upper: u64 = "active-defrag-threshold-upper" |slot| slot.number().unsigned_abs();
    /// Its least share of the time, in percent.
    defrag_cycle_min: u64 = "active-defrag-cycle-min" |slot| slot.number().unsigned_abs();
    /// Its largest share.
    defrag_cycle_max: u64 = "active-defrag-cycle-max" |slot| slot.number().unsigned_abs();
    /// The maximum length of the ACL log.
    acllog_max_len: usize = "acllog-max-len" size;
    /// The password given at startup; empty if none. The current password is a property of the default user.
    requirepass: Arc<str> = "requirepass" |slot| slot.text();
    /// Which clients may use DEBUG.
    enable_debug_command: DebugAccess = "enable-debug-command" |slot| match slot.number() {
        0 => DebugAccess::No,
        1 => DebugAccess::Yes,
        _ => DebugAccess::Local,
    };
    /// The key prefixes that are cached from HTTP origins.
    origins: Vec<Origin> = "origin" |slot| Origin::parse_all(&slot.text()).unwrap_or_default();
    /// Where MIGRATE may send keys.
    migrate_targets: Arc<str> = "migrate-targets" |slot| slot.text();
    /// When a write is acknowledged.
    appendfsync: Appendfsync = "appendfsync" |slot| match slot.number() {
        0 => Appendfsync::Everysec,
        _ => Appendfsync::Always,
    };
    /// Whether a node without a quorum disconnects its clients.
    quorum_loss_disconnect: bool = "quorum-loss-disconnect" |slot| slot.number() != 0;
    /// The time after which an uncommitted write fails.
    write_timeout: Duration = "write-timeout" milliseconds;
    /// How long a node keeps serving after a shutdown request.
    shutdown_drain: Duration = "shutdown-drain" seconds;
    /// How long clients have to move to another node; 0 disables the notifications.
    moving_notice: Duration = "moving-notice" seconds;
    /// The minimum free disk space in bytes; 0 picks it from the disk size.
    disk_free_min: u64 = "disk-free-min" bytes;
    /// The target number of voters.
    replication_factor: usize = "replication-factor" size;
    /// How long all nodes must support a newer cluster version before it is activated; `None` waits for an
    /// operator.
    upgrade_after: Option<Duration> =
        "upgrade-after" |slot| u64::try_from(slot.number()).ok().map(Duration::from_secs);
    /// The minimum number of voters besides the leader for writes to be accepted.
    min_replicas_to_write: usize = "min-replicas-to-write" size;
    /// Whether every node claims to be one standalone primary.
    announces_standalone: bool = "announce-mode" |slot| slot.number() != 0;
    /// The role that nodes report.
    announce_role: AnnounceRole = "announce-role" |slot| match slot.number() {
        0 => AnnounceRole::Actual,
        _ => AnnounceRole::Master,
    };
    /// The master names under which Sentinel clients find this cluster.
    sentinel_master_name: Arc<str> = "sentinel-master-name" |slot| slot.text();
    /// The interval of Raft heartbeats.
    heartbeat_interval: Duration = "heartbeat-interval" milliseconds;
    /// The minimum election timeout.
    election_timeout_min: Duration = "election-timeout-min" milliseconds;
    /// The maximum election timeout.
    election_timeout_max: Duration = "election-timeout-max" milliseconds;
    /// The maximum clock drift between nodes, as a fraction.
    clock_drift: f64 = "clock-drift" |slot| f64::from_bits(slot.number().cast_unsigned());
    /// The largest wall clock step that the log's time follows.
    clock_step_max: Duration = "clock-step-max" milliseconds;
    /// Whether a leader serves reads under its leader lease.
    lease_reads: bool = "lease-reads" |slot| slot.number() != 0;
    /// The data directory.
    dir: Arc<str> = "dir" |slot| slot.text();
    /// Whether the write-ahead log may bypass the page cache.
    log_direct_io: bool = "log-direct-io" |slot| slot.number() != 0;
    /// The size of a write-ahead log segment.
    segment_size: u64 = "segment-size" bytes;
    /// The log growth in bytes that triggers a snapshot.
    snapshot_log_size: u64 = "snapshot-log-size" bytes;
    /// The bytes of log retained after a snapshot.
    log_keep_size: u64 = "log-keep-size" bytes;
    /// The time between two scrubs; zero for none.
    scrub_interval: Duration = "scrub-interval" seconds;
    /// The bytes per second that scrubbing reads.
    scrub_rate: u64 = "scrub-rate" bytes;
    /// The least pause between two comparisons of the replicas' contents; zero disables them.
    scrub_compare_interval: Duration = "scrub-compare-interval" seconds;
    /// The maximum bytes of log retained for a slow follower.
    follower_log_max: u64 = "follower-log-max" bytes;
    /// The maximum bytes of uncommitted writes.
    pending_writes_max: usize = "pending-writes-max" size;
    /// The memory budget of all queues; 0 picks it from the host's memory.
    queue_memory_limit: usize = "queue-memory-limit" size;
    /// The memory that this node may use, or 0 to detect it.
    host_memory: u64 = "host-memory" bytes;
    /// Bytes above which keys are evicted, or commands refused; 0 is no limit.
    maxmemory: u64 = "maxmemory" bytes;
    /// The eviction policy.
    maxmemory_policy: EvictionPolicy = "maxmemory-policy"
        |slot| EvictionPolicy::of(EvictionPolicy::NAMES.get(size(slot)).copied().unwrap_or_default());
    /// The number of keys sampled per eviction.
    maxmemory_samples: usize = "maxmemory-samples" size;
    /// How many keys are evicted at a time.
    maxmemory_eviction_tenacity: u32 = "maxmemory-eviction-tenacity"
        |slot| u32::try_from(slot.number()).unwrap_or(0);
    /// The memory limit for all client buffers together.
    maxmemory_clients: BytesOrPercent = "maxmemory-clients" |slot| match slot.number() {
        percent @ ..0 => BytesOrPercent::Percent(percent.unsigned_abs()),
        bytes => BytesOrPercent::Bytes(bytes.unsigned_abs()),
    };
    /// How long the history of the keys is kept; zero turns it off.
    history_keep: Duration = "history-keep" seconds;
    /// The running time of a search query without TIMEOUT; 0 is no limit.
    search_timeout: Duration = "search-timeout" milliseconds;
    /// The size of the largest document that a search index takes.
    search_document_max: usize = "search-document-max" size;
    /// The memory in use at which search indexes stop growing; 0 derives it from the host.
    search_memory_limit: u64 = "search-memory-limit" bytes;
    /// Whether this node runs the commands of jobs that need several shards.
    run_cross_shard_jobs: bool = "run-cross-shard-jobs" |slot| slot.number() != 0;
    /// Whether this node builds search indexes.
    search_indexing: bool = "search-indexing" |slot| slot.number() != 0;
    /// The region of this node; empty if it was not given.
    region: Arc<str> = "region" |slot| slot.text();
    /// The secret of active-active regions.
    region_secret: Arc<str> = "region-secret" |slot| slot.text();
    /// A second secret that this node accepts from other regions.
    region_secret_alternate: Arc<str> = "region-secret-alternate" |slot| slot.text();
    /// The addresses at which other active-active regions reach this one, if they are configured.
    region_addresses: Arc<str> = "region-addresses" |slot| slot.text();
    /// The time between two exchanges with other active-active regions.
    region_interval: Duration = "region-interval" milliseconds;
    /// The most memory for writes that wait for a lagging active-active region.
    region_history_max: u64 = "region-history-max" bytes;
    /// The most memory for the merge state of an active-active region; 0 means automatic.
    region_checkpoint_max: u64 = "region-checkpoint-max" bytes;
    /// The most disk space for older conflicts.
    region_conflicts_disk_max: u64 = "region-conflicts-disk-max" bytes;
    /// The most conflicts that are retained in memory.
    region_conflicts_max: u64 = "region-conflicts-max" bytes;
    /// The most data that is retained for other regions.
    region_backlog_max: u64 = "region-backlog-max" bytes;
    /// The addresses of the arbiter; empty means none.
    region_arbiter: Arc<str> = "region-arbiter" |slot| slot.text();
    /// The user at the arbiter.
    region_arbiter_user: Arc<str> = "region-arbiter-user" |slot| slot.text();
    /// The password at the arbiter; empty means none.
    region_arbiter_password: Arc<str> = "region-arbiter-password" |slot| slot.text();
    /// The greatest lag of the standby region that allows an automatic takeover.
    region_loss_max: Duration = "region-loss-max" seconds;
    /// The memory limit for the history and all read snapshots of this node together.
    history_memory_max: usize = "history-memory-max" size;
    /// The number of databases.
    databases: usize = "databases" size;
    /// The number of shards.
    shards: usize = "shards" size;
    /// The slot migration rate limit, in bytes per second.
    move_rate: usize = "move-rate" size;
    /// The size of the largest value that slot migration moves.
    move_value_max: usize = "move-value-max" size;
    /// The largest value that a cross-shard command copies from another node.
    fetch_value_max: usize = "fetch-value-max" size;
    /// How long shards may be unbalanced before rebalancing; zero disables it.
    balance_after: Duration = "balance-after" seconds;
    /// How long a voter may be unreachable before it is replaced; zero disables this.
    replace_after: Duration = "replace-after" seconds;
    /// The preferred zone for leaders; empty means any.
    leader_zone: Arc<str> = "leader-zone" |slot| slot.text();
    /// Whether `shard-logs` is `shared`.
    shares_logs: bool = "shard-logs" |slot| slot.number() == 0;
    /// Whether each shard is placed on only some of the nodes.
    spreads_shards: bool = "shard-placement" |slot| slot.number() != 0;
    /// Whether this node has the role `reader`.
    is_reader: bool = "role" |slot| slot.number() == 1;
    /// `shard-groups`; see [`Self::groups`].
    shard_groups: usize = "shard-groups" |slot| slot.number() as usize;
    /// Whether pipelines keep their order only within each slot.
    orders_by_slot: bool = "pipeline-order" |slot| slot.number() != 0;
    /// Whether new connections start with MOVED redirects enabled.
    redirect: bool = "redirect" |slot| slot.number() != 0;
    /// Whether new connections see a node of Redis Cluster.
    cluster_enabled: bool = "cluster-enabled" |slot| slot.number() != 0;
    /// The size in bytes from which COMMANDLOG records a request.
    large_request_bytes: usize =
        "commandlog-request-larger-than" |slot| usize::try_from(slot.number()).unwrap_or(usize::MAX);
    /// The size in bytes from which COMMANDLOG records a reply.
    large_reply_bytes: usize =
        "commandlog-reply-larger-than" |slot| usize::try_from(slot.number()).unwrap_or(usize::MAX);
    /// The maximum length of the log of large requests.
    large_requests_max_len: usize = "commandlog-large-request-max-len" size;
    /// The maximum length of the log of large replies.
    large_replies_max_len: usize = "commandlog-large-reply-max-len" size;
    /// The slow log threshold in microseconds; negative disables it.
    slowlog_log_slower_than: i64 = "slowlog-log-slower-than" Slot::number;
    /// The maximum length of the slow log.
    slowlog_max_len: usize = "slowlog-max-len" size;
    /// The latency monitor threshold; zero disables it.
    latency_monitor_threshold: Duration = "latency-monitor-threshold" milliseconds;
    /// Whether per-command latency is recorded.
    latency_tracking: bool = "latency-tracking" |slot| slot.number() != 0;
    /// The percentiles that INFO latencystats shows, as text.
    latency_tracking_info_percentiles: Arc<str> = "latency-tracking-info-percentiles" |slot| slot.text();
    /// The log level.
    loglevel: LogLevel = "loglevel" |slot| match slot.number() {
        0 => LogLevel::Debug,
        1 => LogLevel::Verbose,
        2 => LogLevel::Notice,
        _ => LogLevel::Warning,
    };
    /// The OTLP endpoint for traces; empty disables them.
    otlp_endpoint: Arc<str> = "otlp-endpoint" |slot| slot.text();
    /// The requests that the operator discards.
    discard_requests: Arc<str> = "discard-requests" |slot| slot.text();
    /// One in this many batches is traced; 0 traces only those that clients request.
    otlp_every: u32 = "otlp-every" |slot| u32::try_from(slot.number()).unwrap_or(u32::MAX);
    /// The log file; empty logs to standard error.
    logfile: Arc<str> = "logfile" |slot| slot.text();
}

impl Config {
    /// Whether this node is a reader of a spread cluster. It then stores all shards, while `maxmemory` is
    /// meant for a node with some.
    #[must_use]
    pub fn is_exempt_from_maxmemory(&self) -> bool {
        self.is_reader() && self.spreads_shards()
    }

    /// The `maxmemory` with which this node compares its own memory use. 0 means no limit.
    #[must_use]
    pub fn own_maxmemory(&self) -> u64 {
        if self.is_exempt_from_maxmemory() { 0 } else { self.maxmemory() }
    }

    /// Whether every TCP client must present a certificate: the plain port is closed, and the TLS port
    /// demands one or only the Unix socket is open.
    #[must_use]
    pub fn requires_client_certificates(&self) -> bool {
        let is_socket_only = || self.tls_port() == 0 && !self.unixsocket().is_empty();
        self.port() == 0 && (self.tls_auth_clients() == ClientCertMode::Required || is_socket_only())
    }
}

impl From<&Config> for Timing {
    fn from(config: &Config) -> Self {
        Self {
            heartbeat: config.heartbeat_interval(),
            election: (config.election_timeout_min(), config.election_timeout_max()),
            drift: config.clock_drift(),
            write_timeout: config.write_timeout(),
            clock_step_max: config.clock_step_max(),
            lease_reads: config.lease_reads(),
        }
    }
}

/// Skips host names, which the server resolves to addresses at startup.
fn addresses(slot: &Slot) -> Vec<(IpAddr, bool)> {
    let one = |word: &str| Some((word.trim_start_matches('-').parse().ok()?, word.starts_with('-')));
    slot.text().split(' ').filter_map(one).collect()
}

/// No range in the table admits a negative number.
fn bytes(slot: &Slot) -> u64 {
    u64::try_from(slot.number()).unwrap_or(0)
}

fn size(slot: &Slot) -> usize {
    usize::try_from(slot.number()).unwrap_or(0)
}

fn port(slot: &Slot) -> u16 {
    u16::try_from(slot.number()).unwrap_or(u16::MAX)
}

fn seconds(slot: &Slot) -> Duration {
    Duration::from_secs(bytes(slot))
}

fn milliseconds(slot: &Slot) -> Duration {
    Duration::from_millis(bytes(slot))
}

impl Config {
    /// The number of groups that the shards are divided among, or 0 if there are none.
    #[must_use]
    pub fn groups(&self) -> usize {
        if self.spreads_shards() { self.shard_groups().min(self.shards()) } else { 0 }
    }
}
