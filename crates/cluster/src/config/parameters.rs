//! The parameter table, which drives CONFIG, the configuration file, `--set` and docs/reference/parameters.md.
//!
//! `tls` has the TLS parameters, and `redis` those that exist only for compatibility with Redis.

mod redis;
mod tls;

use quorate_keyspace::EvictionPolicy;

use super::kind::{Kind, Unit};

pub(super) use redis::{FIXED, HIDDEN, NO_EFFECT};

/// Whether a parameter is per node or cluster-wide (R12).
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Scope {
    /// Each node has its own value.
    Node,
    /// All nodes share one value, which is stored in the replicated settings and changed through the log.
    Cluster,
}

/// When a value may change.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Mutability {
    /// At any time, by CONFIG SET.
    Live,
    /// Only at startup: by a restart for a node parameter, or at cluster bootstrap for a cluster-wide one.
    AtStart,
    /// Never. Any value but the default is rejected with this reason. The parameter exists because clients set it.
    Never(&'static str),
}

/// One parameter.
#[derive(Debug, Clone, Copy)]
pub struct Parameter {
    /// The name, which is Redis's if Redis has the parameter.
    pub name: &'static str,
    /// Whether it is per node or cluster-wide.
    pub scope: Scope,
    /// Its type and range.
    pub kind: Kind,
    /// The default, as it would be written in a file.
    pub default: &'static str,
    /// When it may change.
    pub mutability: Mutability,
    /// The description in the parameter reference, in Markdown.
    pub doc: &'static str,
}

/// What CONFIG GET shows in place of a secret that is set. CONFIG SET takes it for the unchanged secret.
pub const SECRET_SHOWN: &str = "(set)";

impl Parameter {
    /// Whether the value must never be shown to a client or written to the log.
    #[must_use]
    pub fn is_secret(&self) -> bool {
        self.kind == Kind::Secret
    }

    /// A value as CONFIG GET shows it.
    pub(super) fn masked(&self, value: String) -> String {
        if self.is_secret() && !value.is_empty() { SECRET_SHOWN.to_owned() } else { value }
    }

    /// A value as a message may quote it.
    #[must_use]
    pub fn quotable<'a>(&self, value: &'a str) -> &'a str {
        if self.is_secret() { "***" } else { value }
    }
}

const fn count(min: i64, max: i64) -> Kind {
    Kind::Integer { min, max, unit: Unit::Count }
}

const fn seconds(min: i64, max: i64) -> Kind {
    Kind::Integer { min, max, unit: Unit::Seconds }
}

const fn milliseconds(min: i64, max: i64) -> Kind {
    Kind::Integer { min, max, unit: Unit::Milliseconds }
}

const fn bytes(min: i64, max: i64) -> Kind {
    Kind::Integer { min, max, unit: Unit::Bytes }
}

const MB: i64 = 1 << 20;
const GB: i64 = 1 << 30;
const INT_MAX: i64 = i32::MAX as i64;

/// The words of `appendfsync`, in the order of [`Appendfsync`](super::Appendfsync).
const APPENDFSYNC: &[&str] = &["everysec", "always"];
/// The words of `enable-debug-command`, in the order of [`DebugAccess`](super::DebugAccess).
const DEBUG_ACCESS: &[&str] = &["no", "yes", "local"];
/// The words of `announce-role`, in the order of [`AnnounceRole`](super::AnnounceRole).
const ANNOUNCE_ROLE: &[&str] = &["actual", "master"];
/// The words of `loglevel`, in the order of [`LogLevel`](super::LogLevel).
const LOGLEVEL: &[&str] = &["debug", "verbose", "notice", "warning"];

/// Every parameter, in the order of the documentation.
pub const PARAMETERS: &[Parameter] =
    &join::<{ GENERAL_AND_TLS.len() + redis::REDIS.len() }>(GENERAL_AND_TLS, redis::REDIS);

/// The general and TLS parameters.
const GENERAL_AND_TLS: &[Parameter] = &join::<{ GENERAL.len() + tls::TLS.len() }>(GENERAL, tls::TLS);

const fn join<const N: usize>(first: &[Parameter], second: &[Parameter]) -> [Parameter; N] {
    assert!(N == first.len() + second.len());
    let mut all = [first[0]; N];
    let mut i = 0;
    while i < N {
        all[i] = if i < first.len() { first[i] } else { second[i - first.len()] };
        i += 1;
    }
    all
}

/// Parameters that are immutable in Redis too.
pub(super) const IMMUTABLE: &[&str] =
    &["databases", "enable-debug-command", "logfile", "tcp-backlog", "unixsocket", "unixsocketperm"];

/// The parameters that are not about TLS.
const GENERAL: &[Parameter] = &[
    // Network.
    Parameter {
        name: "port",
        scope: Scope::Node,
        kind: count(0, 55_535),
        default: "6379",
        mutability: Mutability::AtStart,
        doc: "Sets the TCP port for clients; `--listen` also sets it. The cluster bus listens on this port + 10000 and HTTP on this port \
         + 3000, unless `cluster-port` and `http-port` are set. 0 disables the port: clients then use `tls-port`, from which the \
         other two ports are derived, or only `unixsocket`.",
    },
    Parameter {
        name: "bind",
        scope: Scope::Node,
        kind: Kind::Addresses,
        default: "127.0.0.1",
        mutability: Mutability::AtStart,
        doc: "Specifies the [addresses](#addresses) on which the node listens for clients; `--listen` sets a single one. The cluster bus \
         and HTTP listen on the first address, on loopback addresses, and with `* ::*` on both IP families. An address prefixed with \
         `-` is skipped if the host does not have it.",
    },
    Parameter {
        name: "cluster-port",
        scope: Scope::Node,
        kind: count(0, 65_535),
        default: "0",
        mutability: Mutability::AtStart,
        doc: "Sets the port of the cluster bus, which nodes use to communicate. 0 means the client port + 10000. To join a node that \
         uses another port, give its address as `HOST:PORT@BUSPORT`.",
    },
    Parameter {
        name: "http-port",
        scope: Scope::Node,
        kind: count(0, 65_535),
        default: "0",
        mutability: Mutability::AtStart,
        doc: "Sets the port of the HTTP endpoints. 0 means the client port + 3000.",
    },
    Parameter {
        name: "http-listen",
        scope: Scope::Node,
        kind: Kind::Text,
        default: "",
        mutability: Mutability::AtStart,
        doc: "Sets the address and port of the HTTP endpoints, if the address differs from the client address. `--http-listen` also sets \
         it.",
    },
    Parameter {
        name: "unixsocket",
        scope: Scope::Node,
        kind: Kind::Text,
        default: "",
        mutability: Mutability::AtStart,
        doc: "Specifies the path of a Unix socket on which the node accepts clients in addition to TCP. Protected mode treats these \
         clients as local. A stale socket left by a process that has exited is replaced.",
    },
    Parameter {
        name: "unixsocketperm",
        scope: Scope::Node,
        kind: Kind::FileMode,
        default: "0",
        mutability: Mutability::AtStart,
        doc: "Sets the permissions of the Unix socket in octal, such as 770. 0 uses the umask of the process.",
    },
    Parameter {
        name: "unixsocketgroup",
        scope: Scope::Node,
        kind: Kind::Text,
        default: "",
        mutability: Mutability::AtStart,
        doc: "Sets the name of the group that owns the Unix socket. If empty, the group of the process is used.",
    },
    Parameter {
        name: "cores",
        scope: Scope::Node,
        kind: count(0, 64),
        default: "0",
        mutability: Mutability::AtStart,
        doc: "Sets the number of CPU cores that serve clients; `--cores` also sets it. While the first core is busy, the others take \
         over connections and execute their reads. Expensive writes are executed in parallel. 0 uses all cores of the host, up to 8.",
    },
    Parameter {
        name: "cluster-announce-ip",
        scope: Scope::Node,
        kind: Kind::Text,
        default: "",
        mutability: Mutability::AtStart,
        doc: "Specifies the address or host name at which clients and other nodes reach this node, if it differs from the listen \
         address, as it does behind NAT or in a container.",
    },
    Parameter {
        name: "cluster-announce-hostname",
        scope: Scope::Node,
        kind: Kind::Text,
        default: "",
        mutability: Mutability::AtStart,
        doc: "Specifies an address or host name that is announced only for clients and HTTP, when they use a different network from the \
         cluster bus. `--announce` takes precedence.",
    },
    Parameter {
        name: "cluster-announce-port",
        scope: Scope::Node,
        kind: count(0, 65_535),
        default: "0",
        mutability: Mutability::AtStart,
        doc: "Sets the port at which clients reach this node. 0 means the port that it listens on. `--announce` takes precedence.",
    },
    Parameter {
        name: "cluster-announce-bus-port",
        scope: Scope::Node,
        kind: count(0, 65_535),
        default: "0",
        mutability: Mutability::AtStart,
        doc: "Sets the cluster bus port at which other nodes reach this node. 0 means the announced client port + 10000.",
    },
    Parameter {
        name: "cluster-announce-http",
        scope: Scope::Node,
        kind: Kind::Text,
        default: "",
        mutability: Mutability::AtStart,
        doc: "Specifies the `HOST:PORT` at which this node's HTTP endpoints are reached. If empty, it is derived from the client address.",
    },
    Parameter {
        name: "tcp-backlog",
        scope: Scope::Node,
        kind: count(0, INT_MAX),
        default: "511",
        mutability: Mutability::AtStart,
        doc: "Sets the maximum number of connections that the operating system queues until the node accepts them.",
    },
    Parameter {
        name: "tcp-keepalive",
        scope: Scope::Node,
        kind: seconds(0, INT_MAX),
        default: "300",
        mutability: Mutability::Live,
        doc: "Sets the idle time after which TCP sends keepalive probes to a client. 0 disables them. A change applies only to new \
         connections.",
    },
    Parameter {
        name: "timeout",
        scope: Scope::Node,
        kind: seconds(0, INT_MAX),
        default: "0",
        mutability: Mutability::Live,
        doc: "Closes a client connection that has been idle for this long, unless the client is subscribed or blocked. 0 disables the \
         timeout.",
    },
    Parameter {
        name: "maxclients",
        scope: Scope::Node,
        kind: count(1, u32::MAX as i64),
        default: "10000",
        mutability: Mutability::Live,
        doc: "Sets the maximum number of clients connected to this node. Further clients get an error. The open file limit of the \
         process must be high enough.",
    },
    Parameter {
        name: "client-query-buffer-limit",
        scope: Scope::Node,
        kind: bytes(MB, i64::MAX),
        default: "1gb",
        mutability: Mutability::Live,
        doc: "Sets the maximum size of the incomplete commands buffered for one connection. A connection that exceeds it is closed.",
    },
    Parameter {
        name: "client-output-buffer-limit",
        scope: Scope::Node,
        kind: Kind::OutputLimits,
        default: "normal 0 0 0 slave 268435456 67108864 60 pubsub 33554432 8388608 60",
        mutability: Mutability::Live,
        doc: "Limits the replies buffered for a client that does not read them, for each client class: `normal`, `pubsub` and `replica` \
         (Redis replicas of this node, for which only HARD applies). A client is disconnected as soon as it exceeds HARD, or after \
         exceeding SOFT for SECONDS. 0 means no limit. Classes that are not named keep their limits.",
    },
    Parameter {
        name: "proto-max-bulk-len",
        scope: Scope::Node,
        kind: bytes(MB, 512 * MB),
        default: "512mb",
        mutability: Mutability::Live,
        doc: "Sets the maximum size of a single command argument. String values are limited to 512 MB regardless of this setting.",
    },
    // Membership.
    Parameter {
        name: "announce",
        scope: Scope::Node,
        kind: Kind::Text,
        default: "",
        mutability: Mutability::AtStart,
        doc: "Specifies the `HOST:PORT` at which clients and other nodes reach this node, if it differs from the listen address. \
         `--announce` also sets it.",
    },
    Parameter {
        name: "join",
        scope: Scope::Node,
        kind: Kind::Text,
        default: "",
        mutability: Mutability::AtStart,
        doc: "Lists the client addresses of nodes in the cluster to join, separated by spaces or commas; `--join` also sets it. A node \
         that has already joined stays in its cluster.",
    },
    Parameter {
        name: "cluster-secret-file",
        scope: Scope::Node,
        kind: Kind::Text,
        default: "",
        mutability: Mutability::AtStart,
        doc: "Specifies the file that contains the secret shared by all nodes of the cluster. `--cluster-secret-file` also sets it.",
    },
    Parameter {
        name: "region",
        scope: Scope::Node,
        kind: Kind::Text,
        default: "",
        mutability: Mutability::AtStart,
        doc: "Names the region of this node; `--region` also sets it. The nodes of one region are the voters, and a second region is \
         the standby. An active-active region joins its group under this name. A member keeps its region.",
    },
    Parameter {
        name: "region-backlog-max",
        scope: Scope::Node,
        kind: bytes(MB, i64::MAX),
        default: "32gb",
        mutability: Mutability::Live,
        doc: "Sets the maximum amount of data that this node retains for other regions. A standby that falls further behind is sent a \
         snapshot. An active-active region refuses writes beyond it.",
    },
    Parameter {
        name: "region-secret",
        scope: Scope::Node,
        kind: Kind::Secret,
        default: "",
        mutability: Mutability::Live,
        doc: "Sets the secret with which active-active regions authenticate each other: 16 bytes or more, the same on all their nodes. \
         A client that has it can read and write all data.",
    },
    Parameter {
        name: "region-addresses",
        scope: Scope::Node,
        kind: Kind::Text,
        default: "",
        mutability: Mutability::Live,
        doc: "Lists the addresses at which other active-active regions reach this one, separated by spaces or commas. An address that \
         starts with `rediss://` uses TLS. If empty, these are the client addresses of the nodes, or their TLS addresses if they have any.",
    },
    Parameter {
        name: "region-interval",
        scope: Scope::Node,
        kind: milliseconds(1, 1000),
        default: "100",
        mutability: Mutability::Live,
        doc: "Sets how often an active-active region sends its writes and applies those of the others, in milliseconds.",
    },
    Parameter {
        name: "region-history-max",
        scope: Scope::Node,
        kind: bytes(1, i64::MAX),
        default: "8mb",
        mutability: Mutability::Live,
        doc: "Sets how much memory the writes may take that wait for an active-active region which lags by more than 2 seconds. Beyond \
         it they wait on disk, and a rebuild merges them later.",
    },
    Parameter {
        name: "region-checkpoint-max",
        scope: Scope::Node,
        kind: bytes(0, i64::MAX),
        default: "0",
        mutability: Mutability::Live,
        doc: "Sets how much memory an active-active region may keep for the merge with other regions. Beyond it this node refuses writes \
         until the regions have merged. 0 means the largest of `maxmemory`, `queue-memory-limit` and 1 GB.",
    },
    Parameter {
        name: "region-conflicts-max",
        scope: Scope::Node,
        kind: count(1, INT_MAX),
        default: "100000",
        mutability: Mutability::Live,
        doc: "Sets how many conflicts `QUORATE REGION CONFLICTS` retains. They also take at most 64 MB.",
    },
    Parameter {
        name: "region-arbiter",
        scope: Scope::Node,
        kind: Kind::Text,
        default: "",
        mutability: Mutability::AtStart,
        doc: "Lists the client addresses of the arbiter, a separate cluster at a third site, separated by spaces or commas; \
         `--region-arbiter` also sets it. With an arbiter, the standby region takes over automatically. Set it on all nodes. \
         An address that starts with `rediss://` uses TLS.",
    },
    Parameter {
        name: "region-arbiter-user",
        scope: Scope::Node,
        kind: Kind::Text,
        default: "default",
        mutability: Mutability::Live,
        doc: "Sets the ACL user with which this node logs in to the arbiter.",
    },
    Parameter {
        name: "region-arbiter-password",
        scope: Scope::Node,
        kind: Kind::Secret,
        default: "",
        mutability: Mutability::Live,
        doc: "Sets the password with which this node logs in to the arbiter. If empty, the node does not log in.",
    },
    Parameter {
        name: "region-loss-max",
        scope: Scope::Node,
        kind: seconds(0, INT_MAX),
        default: "5",
        mutability: Mutability::Live,
        doc: "Prevents an automatic takeover if the standby region was last known to lag by more than this many seconds.",
    },
    Parameter {
        name: "zone",
        scope: Scope::Node,
        kind: Kind::Text,
        default: "",
        mutability: Mutability::AtStart,
        doc: "Sets the failure domain of this node, such as an availability zone; `--zone` also sets it. A member keeps its zone until \
         another one is given. An empty value removes it.",
    },
    Parameter {
        name: "role",
        scope: Scope::Node,
        kind: Kind::Enum(&["data", "reader", "witness"]),
        default: "data",
        mutability: Mutability::AtStart,
        doc: "Sets the role of this node; `--role` also sets it. A `data` node can vote and become leader, a `reader` replicates the log \
         and serves reads, and a `witness` votes but stores no data. A member keeps its role until another one is given.",
    },
    Parameter {
        name: "node-id",
        scope: Scope::Node,
        kind: count(0, super::NODE_ID_MAX as i64),
        default: "0",
        mutability: Mutability::AtStart,
        doc: "Sets the ID of this node in its cluster; `--node-id` also sets it. 0 assigns the next free ID.",
    },
    // Access.
    Parameter {
        name: "protected-mode",
        scope: Scope::Node,
        kind: Kind::Bool,
        default: "yes",
        mutability: Mutability::Live,
        doc: "Accepts only clients from the local host while no password is set.",
    },
    Parameter {
        name: "requirepass",
        scope: Scope::Cluster,
        kind: Kind::Secret,
        default: "",
        mutability: Mutability::Live,
        doc: "Sets the password of the default user. If empty, no password is required. As with ACL SETUSER, only a hash is stored: \
         CONFIG GET shows `(set)`, and CONFIG SET accepts that value as the unchanged password.",
    },
    Parameter {
        name: "acl-pubsub-default",
        scope: Scope::Cluster,
        kind: Kind::Enum(&["resetchannels", "allchannels"]),
        default: "resetchannels",
        mutability: Mutability::Live,
        doc: "Sets the Pub/Sub channels that a user or selector may access when it is created or `reset`.",
    },
    Parameter {
        name: "tracking-table-max-keys",
        scope: Scope::Node,
        kind: count(0, i64::MAX),
        default: "1000000",
        mutability: Mutability::Live,
        doc: "Sets the maximum number of keys that the node tracks for client-side caching (CLIENT TRACKING). Beyond it, the node sends \
         invalidations for some keys. 0 means no limit.",
    },
    Parameter {
        name: "acllog-max-len",
        scope: Scope::Node,
        kind: count(0, i64::MAX),
        default: "128",
        mutability: Mutability::Live,
        doc: "Sets the maximum number of entries in each node's ACL LOG.",
    },
    Parameter {
        name: "enable-debug-command",
        scope: Scope::Node,
        kind: Kind::Enum(DEBUG_ACCESS),
        default: "no",
        mutability: Mutability::AtStart,
        doc: "Controls which clients may use DEBUG, which is intended for tests: none (`no`), all (`yes`), or those on the local host \
         (`local`).",
    },
    Parameter {
        name: "migrate-targets",
        scope: Scope::Node,
        kind: Kind::Text,
        default: "*",
        mutability: Mutability::AtStart,
        doc: "Lists the servers to which MIGRATE may send keys, separated by spaces and spelled as clients write them: `HOST:PORT`, or \
         `HOST` for any port. `*` allows any server, and an empty value allows none. Any user who may run MIGRATE can make this node \
         connect to the listed servers.",
    },
    Parameter {
        name: "origin",
        scope: Scope::Node,
        kind: Kind::Origins,
        default: "",
        mutability: Mutability::AtStart,
        doc: "Configures [read-through and write-through caching](../guides/caching.md). Missing keys with the \
         prefix are fetched from an HTTP origin, and changes can be written back to it: `user: http://10.0.0.5/u/ ttl=60000 \
         write=behind`. Set it on all nodes.",
    },
    // Durability and consistency.
    Parameter {
        name: "appendfsync",
        scope: Scope::Cluster,
        kind: Kind::Enum(APPENDFSYNC),
        default: "always",
        mutability: Mutability::Live,
        doc: "Determines when a write is acknowledged. With `always`, a majority of the voters has fsynced it. With `everysec`, a \
         majority has written it to the operating system, and the log is fsynced once per second. `everysec` survives any process \
         crash, but can lose the last second of writes if a majority suffers an operating system crash or power loss at the same \
         time.",
    },
    Parameter {
        name: "appendonly",
        scope: Scope::Cluster,
        kind: Kind::Bool,
        default: "yes",
        mutability: Mutability::Never("the replicated log is the database, it cannot be switched off"),
        doc: "Always `yes`: every write is in the write-ahead log before it is acknowledged.",
    },
    Parameter {
        name: "save",
        scope: Scope::Node,
        kind: Kind::SavePoints,
        default: "",
        mutability: Mutability::Live,
        doc: "No effect: every write is in the write-ahead log, and snapshots are triggered by its growth. See `snapshot-log-size`.",
    },
    Parameter {
        name: "write-timeout",
        scope: Scope::Node,
        kind: milliseconds(100, 3_600_000),
        default: "5000",
        mutability: Mutability::AtStart,
        doc: "Sets the maximum time to wait for a write to commit. After it, the client gets `-UNKNOWN` if the write may still be \
         applied, or `-CLUSTERDOWN NOQUORUM` if it will not be.",
    },
    Parameter {
        name: "shutdown-drain",
        scope: Scope::Node,
        kind: seconds(0, 3600),
        default: "0",
        mutability: Mutability::Live,
        doc: "Sets how long a node keeps serving all clients after SIGTERM or SHUTDOWN while `/health/ready` reports it as not ready, so \
         that load balancers stop sending it connections. The node then transfers leadership and closes its port. A second signal or \
         SHUTDOWN NOW ends the wait.",
    },
    Parameter {
        name: "moving-notice",
        scope: Scope::Node,
        kind: seconds(0, 3600),
        default: "0",
        mutability: Mutability::Live,
        doc: "Sets how long a stopping node waits for clients to move to another node. If it is nonzero, a node that is drained or \
         stopping redirects the clients that have requested [maintenance notifications](../operations/maintenance.md). 0 disables \
         this. Enable it only if clients can reach the addresses that nodes announce.",
    },
    Parameter {
        name: "disk-free-min",
        scope: Scope::Node,
        kind: bytes(0, i64::MAX),
        default: "0",
        mutability: Mutability::Live,
        doc: "Sets the minimum free disk space. Below it, a node reports a warning and transfers leadership. If no majority of the \
         voters has enough space, writes are rejected with `-MISCONF` and not applied, while reads continue. Writes resume \
         automatically when space is available. 0 means 512 MB, or 10 % of a disk smaller than 5 GB. See [disk \
         full](../operations/runbooks/disk-full.md).",
    },
    Parameter {
        name: "backup-to",
        scope: Scope::Cluster,
        kind: Kind::Text,
        default: "",
        mutability: Mutability::Live,
        doc: "Specifies the location for continuous [backups](../operations/backup-and-restore.md): a directory that exists on every \
         node, or `s3://BUCKET/PREFIX` with credentials in the environment of every node. One node at a time writes the backups.",
    },
    Parameter {
        name: "backup-credentials",
        scope: Scope::Node,
        kind: Kind::Enum(&["environment", "web-identity", "container", "instance"]),
        default: "environment",
        mutability: Mutability::AtStart,
        doc: "Selects the source of the node's [credentials](../operations/backup-and-restore.md#credentials) for an S3 location in \
         `backup-to`.",
    },
    Parameter {
        name: "backup-keep",
        scope: Scope::Cluster,
        kind: count(0, 100_000),
        default: "14",
        mutability: Mutability::Live,
        doc: "Sets the number of backups retained in `backup-to`, each with the log that follows it. A new backup is taken at least once \
         a day. 0 retains all backups, and 1 is treated as 2.",
    },
    Parameter {
        name: "backup-rate",
        scope: Scope::Cluster,
        kind: count(1, 100_000),
        default: "64",
        mutability: Mutability::Live,
        doc: "Sets the maximum rate at which a backup is read, in megabytes per second.",
    },
    Parameter {
        name: "backup-encrypt-to",
        scope: Scope::Cluster,
        kind: Kind::Text,
        default: "",
        mutability: Mutability::Live,
        doc: "Lists the age public keys (`age1…`) to which backups are encrypted, separated by spaces. Reading a backup requires one of \
         the matching secret keys. If empty, backups are not encrypted.",
    },
    Parameter {
        name: "replication-factor",
        scope: Scope::Cluster,
        kind: count(1, 7),
        default: "3",
        mutability: Mutability::Live,
        doc: "Sets the number of Raft voters, once the cluster has that many nodes. Additional nodes are learners until a voter is \
         removed. Raising it promotes learners, and lowering it demotes voters other than the leader. Use an odd number: with an \
         even one, the cluster has one voter fewer, or keeps one more if it already has it.",
    },
    Parameter {
        name: "upgrade-after",
        scope: Scope::Cluster,
        kind: seconds(-1, INT_MAX),
        default: "86400",
        mutability: Mutability::Live,
        doc: "Sets how long all nodes must have run a newer release before the cluster version is raised, which activates its new \
         features. After that, no node can be downgraded to the previous release. 0 raises it immediately, and -1 only on `QUORATE \
         UPGRADE NOW`.",
    },
    Parameter {
        name: "min-replicas-to-write",
        scope: Scope::Cluster,
        kind: count(0, INT_MAX),
        default: "0",
        mutability: Mutability::Live,
        doc: "Rejects writes with `-NOREPLICAS`, without applying them, while the cluster has fewer than this many voters besides the \
         leader. 1 prevents a single node from accepting unreplicated writes. Scripts and functions with a shebang line count as \
         writes unless they declare `no-writes`; scripts without one may still read. Every write waits for a majority of the voters \
         regardless of this setting.",
    },
    Parameter {
        name: "quorum-loss-disconnect",
        scope: Scope::Node,
        kind: Kind::Bool,
        default: "yes",
        mutability: Mutability::Live,
        doc: "Makes a node [without a quorum](../guides/clients.md#a-node-without-a-quorum) disconnect or redirect the clients that it \
         cannot serve, so that they look for another node.",
    },
    Parameter {
        name: "announce-role",
        scope: Scope::Cluster,
        kind: Kind::Enum(ANNOUNCE_ROLE),
        default: "actual",
        mutability: Mutability::Live,
        doc: "Determines the role that nodes report in INFO, ROLE and HELLO. With `actual`, the leader reports `master` and all other \
         nodes `slave` or `replica`. With `master`, every node reports `master`, for clients and load balancers that send writes \
         only to masters. Every node accepts every command regardless of this setting.",
    },
    Parameter {
        name: "sentinel-master-name",
        scope: Scope::Cluster,
        kind: Kind::Text,
        default: "mymaster",
        mutability: Mutability::Live,
        doc: "Lists the master names under which Redis Sentinel clients find this cluster, separated by spaces. Every node answers \
         SENTINEL commands. If empty, no master is reported.",
    },
    Parameter {
        name: "heartbeat-interval",
        scope: Scope::Node,
        kind: milliseconds(5, 60_000),
        default: "30",
        mutability: Mutability::AtStart,
        doc: "Sets the interval between the leader's Raft heartbeats. It must be at most half of `election-timeout-min`.",
    },
    Parameter {
        name: "election-timeout-min",
        scope: Scope::Node,
        kind: milliseconds(20, 599_999),
        default: "120",
        mutability: Mutability::AtStart,
        doc: "Sets the lower bound of the Raft election timeout. A follower that does not hear from the leader for a random time between \
         this and `election-timeout-max` starts an election. The timeout grows automatically if round trips between nodes are slow. \
         It must be the same on all nodes, because the leader lease depends on it: a node with a different value cannot join, and \
         the leader reports a member that was restarted with one.",
    },
    Parameter {
        name: "election-timeout-max",
        scope: Scope::Node,
        kind: milliseconds(21, 600_000),
        default: "180",
        mutability: Mutability::AtStart,
        doc: "Sets the upper bound of the Raft election timeout. It must be greater than `election-timeout-min` and the same on all \
         nodes.",
    },
    Parameter {
        name: "clock-drift",
        scope: Scope::Node,
        kind: Kind::Decimal { min: 0.0, max: 0.5 },
        default: "0.05",
        mutability: Mutability::AtStart,
        doc: "Sets the maximum difference in clock rate between two nodes (0.05 is 5 %). The leader lease, during which the leader \
         serves reads without contacting other nodes, is shortened by this fraction. It must be the same on all nodes.",
    },
    Parameter {
        name: "clock-step-max",
        scope: Scope::Node,
        kind: milliseconds(0, 3_600_000),
        default: "1000",
        mutability: Mutability::AtStart,
        doc: "Sets the largest wall clock step that key expiry follows. A larger step is reported and ignored.",
    },
    Parameter {
        name: "lease-reads",
        scope: Scope::Node,
        kind: Kind::Bool,
        default: "yes",
        mutability: Mutability::AtStart,
        doc: "Enables reads under the leader lease. With `yes`, the leader serves reads locally while a majority has recently responded \
         to it, which requires a clock that keeps running while the host is suspended. With `no`, it confirms its leadership with a \
         majority each time (read index), which costs a round trip. Set `no` on all nodes if a virtual machine can be paused while \
         the others keep running.",
    },
    // Storage.
    Parameter {
        name: "dir",
        scope: Scope::Node,
        kind: Kind::Text,
        default: "./quorate-data",
        mutability: Mutability::AtStart,
        doc: "Specifies the node's data directory. `--data-dir` also sets it.",
    },
    Parameter {
        name: "segment-size",
        scope: Scope::Node,
        kind: bytes(MB, 4 * GB),
        default: "64mb",
        mutability: Mutability::AtStart,
        doc: "Sets the size of a write-ahead log segment, which is preallocated. A larger entry gets a segment of its own.",
    },
    Parameter {
        name: "snapshot-log-size",
        scope: Scope::Node,
        kind: bytes(MB, i64::MAX),
        default: "256mb",
        mutability: Mutability::AtStart,
        doc: "Sets how much the log must grow before the next snapshot is taken. If the last snapshot is larger than this, its size is \
         used instead.",
    },
    Parameter {
        name: "log-keep-size",
        scope: Scope::Node,
        kind: bytes(0, i64::MAX),
        default: "64mb",
        mutability: Mutability::AtStart,
        doc: "Sets how much log is retained when a snapshot allows log compaction, so that a slightly lagging follower does not need a \
         full snapshot.",
    },
    Parameter {
        name: "scrub-interval",
        scope: Scope::Node,
        kind: seconds(0, INT_MAX),
        default: "86400",
        mutability: Mutability::Live,
        doc: "Sets how often the node reads its log and its snapshots back from disk, to find and [repair](../operations/repair.md) \
         damage. 0 disables periodic scrubbing.",
    },
    Parameter {
        name: "scrub-rate",
        scope: Scope::Node,
        kind: bytes(MB, i64::MAX),
        default: "8mb",
        mutability: Mutability::Live,
        doc: "Sets the maximum amount of data that scrubbing reads per second. The comparison of contents hashes at the same rate.",
    },
    Parameter {
        name: "scrub-compare-interval",
        scope: Scope::Node,
        kind: seconds(0, INT_MAX),
        default: "600",
        mutability: Mutability::Live,
        doc: "Sets the minimum pause between two [comparisons of the replicas' contents](../operations/repair.md#comparison-of-contents). \
         The value on a shard's leader applies. 0 disables them.",
    },
    Parameter {
        name: "follower-log-max",
        scope: Scope::Node,
        kind: bytes(MB, i64::MAX),
        default: "1gb",
        mutability: Mutability::AtStart,
        doc: "Sets the maximum amount of log that the leader retains for a follower that is reachable but cannot keep up. If a snapshot \
         is larger than this, its size is used instead. Beyond the limit, the follower is sent a snapshot.",
    },
    // Memory.
    Parameter {
        name: "pending-writes-max",
        scope: Scope::Node,
        kind: bytes(MB, i64::MAX),
        default: "1gb",
        mutability: Mutability::AtStart,
        doc: "Sets the maximum total size of the uncommitted writes on a node. Beyond it, writes are rejected with `-CLUSTERDOWN \
         OVERLOADED` and not applied.",
    },
    Parameter {
        name: "queue-memory-limit",
        scope: Scope::Node,
        kind: bytes(0, i64::MAX),
        default: "0",
        mutability: Mutability::AtStart,
        doc: "Sets the maximum memory for all queues of a node together: incoming commands, unread replies, unapplied writes and \
         messages from other nodes. At the limit, large commands are not read until memory is free, and are eventually rejected with \
         `CLUSTERDOWN OVERLOADED` and not applied; small commands continue. A command of up to 25 % of the limit never makes a node exceed it, \
         and a larger one is served alone. 0 means 25 % of the host's memory or cgroup limit, raised to 1 GB if that is at most half \
         of it. Other values are raised to at least 16 MB.",
    },
    Parameter {
        name: "maxmemory",
        scope: Scope::Cluster,
        kind: bytes(0, i64::MAX),
        default: "0",
        mutability: Mutability::Live,
        doc: "Sets the memory limit, which is compared with the leader's `used_memory` in INFO, excluding queues, the log cache and a \
         snapshot in progress. Above it, keys are evicted according to `maxmemory-policy`. If no key can be evicted, commands that \
         may need memory are rejected with `-OOM` and not applied, on every node and also in transactions and scripts. Every node \
         needs this much memory plus `queue-memory-limit`. 0 means no limit.",
    },
    Parameter {
        name: "maxmemory-policy",
        scope: Scope::Cluster,
        kind: Kind::Enum(&EvictionPolicy::NAMES),
        default: "noeviction",
        mutability: Mutability::Live,
        doc: "Selects which keys are evicted at `maxmemory`. Among all keys (`allkeys`) or those with a TTL (`volatile`), it evicts the \
         least recently used (`lru`), the least frequently used (`lfu`), the next to expire (`ttl`) or random ones (`random`). \
         `noeviction` evicts nothing. The leader chooses keys from its own access statistics and replicates the evictions through \
         the log. Writes count as accesses on every node, but reads only on the node that executes them. A new leader starts with \
         the statistics it has collected so far.",
    },
    Parameter {
        name: "maxmemory-samples",
        scope: Scope::Cluster,
        kind: count(1, INT_MAX),
        default: "5",
        mutability: Mutability::Live,
        doc: "Sets the number of keys sampled for each eviction. Higher values make `lru` and `lfu` more accurate but use more CPU.",
    },
    Parameter {
        name: "maxmemory-eviction-tenacity",
        scope: Scope::Cluster,
        kind: count(0, 100),
        default: "10",
        mutability: Mutability::Live,
        doc: "Controls how many keys are evicted at a time, in addition to two for each incoming write. 0 evicts a few dozen, 10 evicts \
         a thousand, and 100 evicts as many as needed while all clients wait.",
    },
    Parameter {
        name: "lfu-log-factor",
        scope: Scope::Cluster,
        kind: count(0, INT_MAX),
        default: "10",
        mutability: Mutability::Live,
        doc: "Controls how slowly the logarithmic access counter of a key grows (OBJECT FREQ, at most 255). With 10, a million accesses \
         saturate it.",
    },
    Parameter {
        name: "lfu-decay-time",
        scope: Scope::Cluster,
        kind: count(0, INT_MAX),
        default: "1",
        mutability: Mutability::Live,
        doc: "Sets the number of minutes after which the access counter of a key is decremented. 0 disables the decay.",
    },
    Parameter {
        name: "maxmemory-clients",
        scope: Scope::Node,
        kind: Kind::BytesOrPercent,
        default: "0",
        mutability: Mutability::Live,
        doc: "Limits the memory used by all clients of this node together (incomplete commands, commands queued by MULTI and unread \
         replies), in bytes or as a percentage of `maxmemory`. Beyond it, the clients that use the most are disconnected, except \
         those that set CLIENT NO-EVICT. 0 means no limit.",
    },
    Parameter {
        name: "history-keep",
        scope: Scope::Node,
        kind: seconds(0, INT_MAX),
        default: "0",
        mutability: Mutability::Live,
        doc: "Sets how many seconds of history this node keeps for `QUORATE AT`, `QUORATE SNAPSHOT AT` and `QUORATE HISTORY`. 0 turns \
         the history off.",
    },
    Parameter {
        name: "history-memory-max",
        scope: Scope::Node,
        kind: bytes(1024, i64::MAX),
        default: "256mb",
        mutability: Mutability::Live,
        doc: "Limits the memory in which this node keeps old values for the history and for `QUORATE SNAPSHOT`. Beyond it, the node \
         drops the oldest history, and then closes the oldest snapshot.",
    },
    Parameter {
        name: "databases",
        scope: Scope::Cluster,
        kind: count(1, 10_000),
        default: "16",
        mutability: Mutability::AtStart,
        doc: "Sets the number of databases available to SELECT. The value on the node that bootstraps the cluster applies to all nodes \
         and cannot be changed later.",
    },
    Parameter {
        name: "shards",
        scope: Scope::Cluster,
        kind: count(1, 128),
        default: "1",
        mutability: Mutability::Live,
        doc: "Sets the number of shards. It can be changed while the cluster is running; see [sharding](../guides/sharding.md).",
    },
    Parameter {
        name: "shard-logs",
        scope: Scope::Cluster,
        kind: Kind::Enum(&["shared", "separate"]),
        default: "shared",
        mutability: Mutability::Live,
        doc: "Determines whether the shards share one Raft log. With `separate`, each shard has its own log and leader. A cluster that \
         already has several logs uses `separate` until this parameter is set. `shard-placement spread` and cluster versions below 7 \
         imply `separate`. A change [migrates the keys](../guides/sharding.md#merging-and-splitting-logs).",
    },
    Parameter {
        name: "move-rate",
        scope: Scope::Cluster,
        kind: bytes(1024, i64::MAX),
        default: "32mb",
        mutability: Mutability::Live,
        doc: "Sets the maximum amount of data that slot migration moves between shards per second.",
    },
    Parameter {
        name: "move-value-max",
        scope: Scope::Cluster,
        kind: bytes(1024, 512 * MB),
        default: "4mb",
        mutability: Mutability::Live,
        doc: "Sets the size of the largest value that slot migration moves. A larger value stays pinned in its shard, because moving it \
         would block the clients of both shards. It is moved once it shrinks or this limit is raised.",
    },
    Parameter {
        name: "balance-after",
        scope: Scope::Cluster,
        kind: seconds(0, INT_MAX),
        default: "600",
        mutability: Mutability::Live,
        doc: "Sets how long a shard must have had too much of the load or data before slots are rebalanced automatically. 0 disables \
         automatic rebalancing.",
    },
    Parameter {
        name: "replace-after",
        scope: Scope::Cluster,
        kind: seconds(0, INT_MAX),
        default: "300",
        mutability: Mutability::Live,
        doc: "Sets how long a voter must be unreachable before a learner replaces it. Voters are not replaced while a whole zone is \
         unreachable. 0 disables replacement. See [placement](../operations/placement.md).",
    },
    Parameter {
        name: "shard-placement",
        scope: Scope::Cluster,
        kind: Kind::Enum(&["everywhere", "spread"]),
        default: "everywhere",
        mutability: Mutability::Live,
        doc: "Determines which nodes store each shard. With `everywhere`, all nodes store all shards. With `spread`, each shard except \
         shard 0 is stored on `replication-factor` nodes, for [data sets larger than one \
         machine](../operations/placement.md#spread-shards-across-nodes).",
    },
    Parameter {
        name: "shard-groups",
        scope: Scope::Cluster,
        kind: count(0, 127),
        default: "0",
        mutability: Mutability::Live,
        doc: "Sets the number of [groups](../operations/placement.md#groups) with `shard-placement spread`. A group has \
         `replication-factor` nodes and one log for all its shards. With 0, each shard has its own log.",
    },
    Parameter {
        name: "leader-zone",
        scope: Scope::Cluster,
        kind: Kind::Text,
        default: "",
        mutability: Mutability::Live,
        doc: "Specifies the zone whose voters are preferred as leaders while they are available. If empty, all voters are eligible.",
    },
    Parameter {
        name: "pipeline-order",
        scope: Scope::Node,
        kind: Kind::Enum(&["all", "slot"]),
        default: "all",
        mutability: Mutability::Live,
        doc: "Determines which pipelined commands take effect in order when there are several shards: `all` commands, as on a single \
         Redis server, or only those in the same `slot`, as in Redis Cluster, which is \
         [faster](../guides/sharding.md#pipelines-and-redirects).",
    },
    Parameter {
        name: "cluster-enabled",
        scope: Scope::Node,
        kind: Kind::Bool,
        default: "no",
        mutability: Mutability::Live,
        doc: "Makes the node look like a node of [Redis Cluster](../guides/cluster-clients.md) to new connections: it redirects them, \
         and answers only for its own slots. Set it on every node. CLUSTER commands work without it, too.",
    },
    Parameter {
        name: "redirect",
        scope: Scope::Node,
        kind: Kind::Bool,
        default: "no",
        mutability: Mutability::Live,
        doc: "Starts new connections with `QUORATE REDIRECT ON`, so that they get MOVED for keys whose primary is another node. `cluster-enabled` implies it.",
    },
    // Encodings and script limits.
    Parameter {
        name: "hash-max-listpack-entries",
        scope: Scope::Cluster,
        kind: count(0, INT_MAX),
        default: "512",
        mutability: Mutability::Live,
        doc: "Sets the maximum number of fields in a hash that uses the compact encoding (`listpack` in OBJECT ENCODING).",
    },
    Parameter {
        name: "hash-max-listpack-value",
        scope: Scope::Cluster,
        kind: bytes(0, GB),
        default: "64",
        mutability: Mutability::Live,
        doc: "Sets the maximum length of a field or value in a hash that uses the `listpack` encoding.",
    },
    Parameter {
        name: "set-max-intset-entries",
        scope: Scope::Cluster,
        kind: count(0, INT_MAX),
        default: "512",
        mutability: Mutability::Live,
        doc: "Sets the maximum number of members in a set of integers that uses the compact sorted encoding (`intset`).",
    },
    Parameter {
        name: "set-max-listpack-entries",
        scope: Scope::Cluster,
        kind: count(0, INT_MAX),
        default: "128",
        mutability: Mutability::Live,
        doc: "Sets the maximum number of members in any other set that uses the compact encoding (`listpack`).",
    },
    Parameter {
        name: "set-max-listpack-value",
        scope: Scope::Cluster,
        kind: bytes(0, GB),
        default: "64",
        mutability: Mutability::Live,
        doc: "Sets the maximum length of a member in a set that uses the `listpack` encoding.",
    },
    Parameter {
        name: "zset-max-listpack-entries",
        scope: Scope::Cluster,
        kind: count(0, INT_MAX),
        default: "128",
        mutability: Mutability::Live,
        doc: "Sets the maximum number of members in a sorted set that uses the compact encoding (`listpack`).",
    },
    Parameter {
        name: "zset-max-listpack-value",
        scope: Scope::Cluster,
        kind: bytes(0, GB),
        default: "64",
        mutability: Mutability::Live,
        doc: "Sets the maximum length of a member in a sorted set that uses the `listpack` encoding.",
    },
    Parameter {
        name: "list-max-listpack-size",
        scope: Scope::Cluster,
        kind: count(-5, INT_MAX),
        default: "-2",
        mutability: Mutability::Live,
        doc: "Sets the size above which OBJECT ENCODING reports a list as `quicklist`: a number of elements, or -1 to -5 for 4, 8, 16, \
         32 and 64 KiB.",
    },
    Parameter {
        name: "stream-node-max-bytes",
        scope: Scope::Cluster,
        kind: bytes(0, 4 * GB),
        default: "4096",
        mutability: Mutability::Live,
        doc: "Sets the maximum size of one internal node of a stream. 0 means no limit.",
    },
    Parameter {
        name: "stream-node-max-entries",
        scope: Scope::Cluster,
        kind: count(0, INT_MAX),
        default: "100",
        mutability: Mutability::Live,
        doc: "Sets the maximum number of entries in one internal node of a stream. 0 means no limit. XTRIM with `~` removes only whole \
         nodes.",
    },
    Parameter {
        name: "hll-sparse-max-bytes",
        scope: Scope::Cluster,
        kind: bytes(0, 64 << 10),
        default: "3000",
        mutability: Mutability::Live,
        doc: "Sets the maximum size of a HyperLogLog that uses the sparse encoding.",
    },
    Parameter {
        name: "script-steps-max",
        scope: Scope::Cluster,
        kind: count(1_000_000, 100_000_000_000),
        default: "1000000000",
        mutability: Mutability::Live,
        doc: "Sets the maximum number of Lua instructions in one run of a script or function. Library functions and commands count in \
         proportion to their work. A run that exceeds the limit fails at the same step on every node, and its writes so far are \
         kept. A billion instructions take several seconds, during which other clients wait. Lower the limit if scripts block other \
         clients, because SCRIPT KILL cannot stop them.",
    },
    Parameter {
        name: "script-memory-max",
        scope: Scope::Cluster,
        kind: bytes(64 * MB, 64 * GB),
        default: "1gb",
        mutability: Mutability::Live,
        doc: "Sets the maximum memory that the Lua interpreter may use in one run of a script or function. A run that needs more gets \
         the Lua error \"not enough memory\" at the same step on every node. Every node that stores the data needs this much memory \
         during the run.",
    },
    Parameter {
        name: "user-jobs-max",
        scope: Scope::Cluster,
        kind: count(1, 1_000_000_000),
        default: "10000000",
        mutability: Mutability::Live,
        doc: "Sets the maximum number of jobs and sagas with CALL that one user may have in one shard, across all queues. Finished ones \
         count for as long as their queue retains them. Beyond the limit, QADD and QSAGA fail with OVERLOADED. It applies from \
         cluster version 7.",
    },
    // Monitoring.
    Parameter {
        name: "notify-keyspace-events",
        scope: Scope::Cluster,
        kind: Kind::KeyspaceEvents,
        default: "",
        mutability: Mutability::Live,
        doc: "Selects the keyspace notifications to publish, as a string of letters. The channel types are keyspace (`K`), keyevent \
         (`E`), and the Redis 8.8 channels that also name fields (`S`, `T`, `I`, `V`); without a channel type nothing is published. \
         The event classes are generic commands (`g`), strings (`$`), lists (`l`), sets (`s`), hashes (`h`), sorted sets (`z`), \
         streams (`t`), expired keys (`x`), evicted keys (`e`), all of these (`A`), and new keys (`n`). `d` is accepted but has no \
         effect. `m` (key misses) is rejected, because reads are not in the log. Each node notifies its own subscribers as it \
         applies the log, so all nodes publish the same events.",
    },
    Parameter {
        name: "slowlog-log-slower-than",
        scope: Scope::Node,
        kind: count(-1, i64::MAX),
        default: "10000",
        mutability: Mutability::Live,
        doc: "Records commands of this node's clients in SLOWLOG if they take at least this many microseconds. 0 records all commands, \
         and -1 none.",
    },
    Parameter {
        name: "slowlog-max-len",
        scope: Scope::Node,
        kind: count(0, i64::MAX),
        default: "128",
        mutability: Mutability::Live,
        doc: "Sets the maximum number of entries in SLOWLOG.",
    },
    Parameter {
        name: "commandlog-request-larger-than",
        scope: Scope::Node,
        kind: count(-1, i64::MAX),
        default: "1048576",
        mutability: Mutability::Live,
        doc: "Records a command in the `large-request` log of COMMANDLOG if its request has at least this many bytes. -1 records none.",
    },
    Parameter {
        name: "commandlog-large-request-max-len",
        scope: Scope::Node,
        kind: count(0, i64::MAX),
        default: "128",
        mutability: Mutability::Live,
        doc: "Sets the maximum number of entries in the `large-request` log of COMMANDLOG.",
    },
    Parameter {
        name: "commandlog-reply-larger-than",
        scope: Scope::Node,
        kind: count(-1, i64::MAX),
        default: "1048576",
        mutability: Mutability::Live,
        doc: "Records a command in the `large-reply` log of COMMANDLOG if its reply has at least this many bytes. -1 records none.",
    },
    Parameter {
        name: "commandlog-large-reply-max-len",
        scope: Scope::Node,
        kind: count(0, i64::MAX),
        default: "128",
        mutability: Mutability::Live,
        doc: "Sets the maximum number of entries in the `large-reply` log of COMMANDLOG.",
    },
    Parameter {
        name: "latency-monitor-threshold",
        scope: Scope::Node,
        kind: milliseconds(0, i64::MAX),
        default: "0",
        mutability: Mutability::Live,
        doc: "Records events for the LATENCY command if they take at least this long. 0 disables the latency monitor.",
    },
    Parameter {
        name: "latency-tracking",
        scope: Scope::Node,
        kind: Kind::Bool,
        default: "yes",
        mutability: Mutability::Live,
        doc: "Enables the per-command latency statistics of INFO latencystats and LATENCY HISTOGRAM.",
    },
    Parameter {
        name: "latency-tracking-info-percentiles",
        scope: Scope::Node,
        kind: Kind::Percentiles,
        default: "50 99 99.9",
        mutability: Mutability::Live,
        doc: "Lists the percentiles that INFO latencystats reports.",
    },
    // Logging and tracing.
    Parameter {
        name: "loglevel",
        scope: Scope::Node,
        kind: Kind::Enum(LOGLEVEL),
        default: "notice",
        mutability: Mutability::Live,
        doc: "Sets the verbosity of the server log.",
    },
    Parameter {
        name: "log-format",
        scope: Scope::Node,
        kind: Kind::Enum(&["text", "json"]),
        default: "text",
        mutability: Mutability::AtStart,
        doc: "Sets the format of the server log. With `json`, each line is a JSON object, for log collectors.",
    },
    Parameter {
        name: "log-levels",
        scope: Scope::Node,
        kind: Kind::Text,
        default: "",
        mutability: Mutability::Live,
        doc: "Sets log levels for individual modules, on top of `loglevel`, such as `quorate_replica=debug,openraft=info`.",
    },
    Parameter {
        name: "otlp-endpoint",
        scope: Scope::Node,
        kind: Kind::Text,
        default: "",
        mutability: Mutability::AtStart,
        doc: "Specifies the OpenTelemetry collector to which [traces](../operations/monitoring.md#traces) of writes are sent by OTLP \
         over HTTP, such as `http://collector:4318`.",
    },
    Parameter {
        name: "otlp-every",
        scope: Scope::Node,
        kind: count(0, 1_000_000_000),
        default: "1000",
        mutability: Mutability::AtStart,
        doc: "Traces one in this many write batches. 0 traces only the batches that belong to a client's own trace.",
    },
    Parameter {
        name: "logfile",
        scope: Scope::Node,
        kind: Kind::Text,
        default: "",
        mutability: Mutability::AtStart,
        doc: "Specifies the file to which the server log is appended. If empty, the log goes to standard error.",
    },
];

/// Looks up a parameter by name, ignoring case.
#[must_use]
pub fn find(name: &str) -> Option<&'static Parameter> {
    position_of(name).map(|at| &PARAMETERS[at])
}

/// Names from earlier Redis versions, and their current names.
pub(super) const ALIASES: &[(&str, &str)] = &[
    ("cluster-slave-no-failover", "cluster-replica-no-failover"),
    ("cluster-slave-validity-factor", "cluster-replica-validity-factor"),
    ("commandlog-execution-slower-than", "slowlog-log-slower-than"),
    ("commandlog-slow-execution-max-len", "slowlog-max-len"),
    ("hash-max-ziplist-entries", "hash-max-listpack-entries"),
    ("hash-max-ziplist-value", "hash-max-listpack-value"),
    ("list-max-ziplist-size", "list-max-listpack-size"),
    ("lua-time-limit", "busy-reply-threshold"),
    ("min-slaves-max-lag", "min-replicas-max-lag"),
    ("min-slaves-to-write", "min-replicas-to-write"),
    ("repl-ping-slave-period", "repl-ping-replica-period"),
    ("slave-announce-ip", "replica-announce-ip"),
    ("slave-announce-port", "replica-announce-port"),
    ("slave-ignore-maxmemory", "replica-ignore-maxmemory"),
    ("slave-lazy-flush", "replica-lazy-flush"),
    ("slave-priority", "replica-priority"),
    ("slave-read-only", "replica-read-only"),
    ("slave-serve-stale-data", "replica-serve-stale-data"),
    ("slaveof", "replicaof"),
    ("zset-max-ziplist-entries", "zset-max-listpack-entries"),
    ("zset-max-ziplist-value", "zset-max-listpack-value"),
];

pub(super) fn position_of(name: &str) -> Option<usize> {
    let alias = ALIASES.iter().find(|(alias, _)| alias.eq_ignore_ascii_case(name));
    let name = alias.map_or(name, |(_, name)| name);
    PARAMETERS.iter().position(|parameter| parameter.name.eq_ignore_ascii_case(name))
}

/// The parameter name that `name` is probably a typo of.
#[must_use]
pub fn nearest(name: &str) -> Option<&'static str> {
    let name = name.to_ascii_lowercase().replace('_', "-");
    PARAMETERS
        .iter()
        .map(|parameter| (strsim::damerau_levenshtein(parameter.name, &name), parameter.name))
        .min()
        // A greater distance means a different word, not a typo.
        .filter(|(distance, nearest)| *distance <= (nearest.len() / 3).max(2))
        .map(|(_, nearest)| nearest)
}
