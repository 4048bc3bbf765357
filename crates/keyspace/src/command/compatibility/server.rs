//! The status of the commands on keys, scripts, transactions, connections, the server and the cluster.

use super::{Entry, absent, complete, partial, with_note};

const NO_ACL_FILE: &str = "Fails, as in Redis without an ACL file. Users are stored in the Raft log, and are durable when ACL SETUSER replies.";
const OWN_LOCKS: &str = "Quorate extension: see [distributed locks](../guides/distributed-locks.md).";
const OWN_QUEUES: &str = "Quorate extension: see [job queues](../guides/job-queues.md).";
const ALL_NODES_NOTE: &str =
    "Covers the subscribers of all nodes. A node learns of subscriptions on other nodes after a short delay.";
const TOPOLOGY: &str = "The slots of a shard are listed under its [primary](../guides/cluster-clients.md#primaries-and-replicas).";
const FLUSH: &str = "ASYNC and SYNC behave the same: memory is freed incrementally. [SLOTS](quorate-commands.md#flushall-flushdb) limits it to some slots.";
const MODULES: &str = "there are no modules: no JSON, search, time series or Bloom filters";
const SLOTS: &str = "slots move with QUORATE SLOTS MOVE and QUORATE REBALANCE, and nodes join with `--join`";
pub(super) const REPLICATION: &str =
    "replication is the log that all nodes share, not a stream from a primary";

pub(super) static GENERIC: &[Entry] = &[
    complete("copy"),
    complete("del"),
    complete("dump"),
    complete("exists"),
    complete("expire"),
    complete("expireat"),
    complete("expiretime"),
    with_note("extend", OWN_LOCKS),
    with_note("keys", "Keys are returned in the order of a keyed hash, which is the same on every node."),
    with_note("lock", OWN_LOCKS),
    with_note(
        "migrate",
        "Does not block the server. If a key is written while it is being sent, the write is kept on the source, and the command \
         sends the key again (with REPLACE) or reports it. Not allowed in MULTI or scripts.",
    ),
    complete("move"),
    complete("object"),
    complete("object|encoding"),
    with_note(
        "object|freq",
        "Tracked by the node that executes the command; needs an LFU policy. Always 5 in transactions and scripts.",
    ),
    complete("object|help"),
    with_note(
        "object|idletime",
        "Tracked by the node that executes the command: writes count on every node, reads only on the node that executes them. \
         Always 0 in transactions and scripts.",
    ),
    with_note("object|refcount", "Returns what Redis would return, although no objects are shared."),
    complete("persist"),
    complete("pexpire"),
    complete("pexpireat"),
    complete("pexpiretime"),
    complete("pttl"),
    with_note("qack", OWN_QUEUES),
    with_note("qadd", OWN_QUEUES),
    with_note("qcomplete", OWN_QUEUES),
    with_note("qinfo", OWN_QUEUES),
    with_note("qjob", OWN_QUEUES),
    with_note("qmack", OWN_QUEUES),
    with_note("qmcomplete", OWN_QUEUES),
    with_note("qpop", OWN_QUEUES),
    with_note("qprogress", OWN_QUEUES),
    with_note("qsaga", OWN_QUEUES),
    with_note("qset", OWN_QUEUES),
    with_note("randomkey", "Never returns an expired key."),
    with_note("release", OWN_LOCKS),
    complete("rename"),
    complete("renamenx"),
    with_note(
        "restore",
        "Each node records IDLETIME and FREQ by its own clock. Module values and zipmaps (before Redis 2.6) are rejected.",
    ),
    with_note(
        "scan",
        "Keys are returned in the order of a keyed hash, which is the same on every node. A cursor remains valid on another node \
         and after a failover.",
    ),
    with_note(
        "sort",
        "The order of elements with equal weights, and of unsorted results, may differ from Redis, which guarantees none.",
    ),
    with_note("sort_ro", "Like SORT."),
    with_note(
        "touch",
        "Counts as an access on the node that executes it; in transactions and scripts, on every node.",
    ),
    complete("ttl"),
    complete("type"),
    with_note("unlink", "The same as DEL: both free memory incrementally."),
    with_note(
        "wait",
        "Not needed for durability: a write is acknowledged only when a majority has it. Returns the number of other nodes that \
         have the connection's last write.",
    ),
    with_note(
        "waitaof",
        "The first number is whether this node has fsynced its log, the second is how many other nodes have.",
    ),
];

pub(super) static SCRIPTING: &[Entry] = &[
    with_note(
        "eval",
        "A script fails when it exceeds `script-steps-max` instructions or `script-memory-max` bytes; the limits are the same on \
         every node. Time is frozen while it runs, random numbers are seeded from the Raft log, and memory addresses are never \
         visible.",
    ),
    complete("eval_ro"),
    complete("evalsha"),
    complete("evalsha_ro"),
    complete("fcall"),
    complete("fcall_ro"),
    complete("function"),
    complete("function|delete"),
    complete("function|dump"),
    with_note("function|flush", "ASYNC and SYNC behave the same."),
    complete("function|help"),
    with_note(
        "function|kill",
        "Always fails with NOTBUSY: a function stops by itself when it reaches its limits.",
    ),
    with_note("function|list", "Libraries are sorted by name."),
    complete("function|load"),
    complete("function|restore"),
    complete("function|stats"),
    complete("script"),
    absent("script|debug", "there is no debugger of scripts"),
    complete("script|exists"),
    with_note("script|flush", "ASYNC and SYNC behave the same."),
    complete("script|help"),
    with_note(
        "script|kill",
        "Always fails with NOTBUSY: a script stops by itself when it reaches its limits.",
    ),
    complete("script|load"),
    complete("script|show"),
];

pub(super) static TRANSACTIONS: &[Entry] = &[
    complete("discard"),
    with_note(
        "exec",
        "The transaction takes effect atomically. An UNKNOWN error means that its outcome is not known.",
    ),
    complete("multi"),
    with_note("once", "Quorate extension: see [idempotent retries](../guides/idempotent-retries.md)."),
    with_note("oncerestore", "Quorate extension: see [lost writes](../operations/lost-writes.md)."),
    complete("unwatch"),
    with_note(
        "watch",
        "Remains valid across failovers and restarts. In rare cases (two keys share a deletion marker) a transaction is aborted \
         unnecessarily.",
    ),
];

pub(super) static CONNECTION: &[Entry] = &[
    with_note("auth", "Fails with LOADING on a node that has not caught up."),
    complete("client"),
    complete("client|caching"),
    with_note(
        "client|capa",
        "Every node accepts every command, so a client that declares `redirect` never gets REDIRECT.",
    ),
    complete("client|getname"),
    complete("client|getredir"),
    complete("client|help"),
    complete("client|id"),
    with_note("client|info", "Like CLIENT LIST."),
    with_note("client|kill", "Affects connections to this node, of the types `normal` and `pubsub`."),
    with_note(
        "client|list",
        "Lists connections to this node. Ids are unique in the cluster. Fields that do not apply, such as `fd`, are 0. `rbs` and \
         `rbp` describe the pending replies. A buffer that held a large command is freed at once, and all buffers are freed after 2 \
         idle seconds.",
    ),
    with_note("client|maint_notifications", "See [maintenance](../operations/maintenance.md)."),
    complete("client|no-evict"),
    with_note(
        "client|no-touch",
        "Applies to reads outside transactions. A write counts as an access on every node.",
    ),
    with_note(
        "client|pause",
        "Pauses the clients of this node. Keys still expire, because other nodes keep serving clients.",
    ),
    complete("client|reply"),
    complete("client|setinfo"),
    complete("client|setname"),
    with_note(
        "client|tracking",
        "After a leader change, and when a node installs a snapshot, clients are told to invalidate their whole cache. Turning \
         tracking off and on again resets it.",
    ),
    complete("client|trackinginfo"),
    with_note(
        "client|unblock",
        "Affects connections to this node. The blocked command may still be served first.",
    ),
    with_note("client|unpause", "Affects the clients of this node."),
    complete("echo"),
    with_note("hello", "Reports the Redis version whose replies Quorate follows."),
    complete("ping"),
    complete("quit"),
    complete("reset"),
    with_note("select", "The number of databases is set by `databases` when the first node starts."),
];

pub(super) static PUBSUB: &[Entry] = &[
    complete("psubscribe"),
    with_note(
        "publish",
        "Returns the number of receiving subscribers on all nodes, as far as this node knows: it learns of subscriptions on other \
         nodes after a short delay. In a transaction or script, each node delivers the message when it applies the log entry. There, \
         the count covers channels that appear in the command's arguments, and other channels as long as all clients together \
         subscribe to at most 64 names.",
    ),
    complete("pubsub"),
    with_note("pubsub|channels", ALL_NODES_NOTE),
    complete("pubsub|help"),
    with_note("pubsub|numpat", ALL_NODES_NOTE),
    with_note("pubsub|numsub", ALL_NODES_NOTE),
    with_note("pubsub|shardchannels", ALL_NODES_NOTE),
    with_note("pubsub|shardnumsub", ALL_NODES_NOTE),
    complete("punsubscribe"),
    with_note("spublish", "Like PUBLISH. Every node accepts every channel."),
    with_note("ssubscribe", "Every node accepts every channel."),
    complete("subscribe"),
    complete("sunsubscribe"),
    complete("unsubscribe"),
];

pub(super) static SERVER: &[Entry] = &[
    complete("acl"),
    with_note("acl|cat", "Commands are listed in the order of the command table."),
    with_note("acl|deluser", "Takes effect on each node as soon as that node applies the command."),
    complete("acl|dryrun"),
    complete("acl|genpass"),
    complete("acl|getuser"),
    complete("acl|help"),
    complete("acl|list"),
    with_note("acl|load", NO_ACL_FILE),
    with_note("acl|log", "Shows the denials on this node. Names and keys are truncated to 1024 bytes."),
    with_note("acl|save", NO_ACL_FILE),
    with_note(
        "acl|setuser",
        "Takes effect on every node at the same Raft log entry, which contains passwords only as SHA-256 hashes. A user's rules may \
         take up to 1 MiB. Rules may name Redis commands that Quorate does not implement.",
    ),
    complete("acl|users"),
    complete("acl|whoami"),
    with_note("bgrewriteaof", "Like BGSAVE: takes a snapshot and compacts the Raft log."),
    with_note(
        "bgsave",
        "Takes a snapshot on this node, like those that it takes automatically. `LASTSAVE` shows when it is done.",
    ),
    complete("command"),
    complete("command|count"),
    complete("command|docs"),
    complete("command|getkeys"),
    complete("command|getkeysandflags"),
    complete("command|help"),
    complete("command|info"),
    complete("command|list"),
    complete("commandlog"),
    with_note("commandlog|get", "Shows the commands of this node's clients. The type `slow` is SLOWLOG."),
    complete("commandlog|help"),
    complete("commandlog|len"),
    complete("commandlog|reset"),
    complete("config"),
    with_note(
        "config|get",
        "Every Redis 7.2 parameter exists. Those that do not apply to Quorate have no effect or are fixed: see \
         [Parameters](parameters.md).",
    ),
    complete("config|help"),
    complete("config|resetstat"),
    with_note(
        "config|rewrite",
        "Also writes users to the file, as `user` lines, which are used when a cluster is bootstrapped. Fails without a \
         configuration file, as in Redis.",
    ),
    with_note(
        "config|set",
        "Cluster parameters are changed on all nodes through the Raft log. Setting a fixed parameter fails with an error that gives \
         the reason.",
    ),
    with_note("dbsize", "Expired keys are not counted."),
    partial(
        "debug",
        "Supports the subcommands listed [below](#debug-subcommands), for testing clients and servers. Those that crash a server \
         are rejected. `enable-debug-command` must allow it.",
    ),
    with_note(
        "failover",
        "Like QUORATE FAILOVER. Replies when the failover is complete. TIMEOUT and FORCE are ignored.",
    ),
    with_note("flushall", FLUSH),
    with_note("flushdb", FLUSH),
    complete("hotkeys"),
    with_note(
        "hotkeys|get",
        "Covers this node's clients. Times exclude replication and log writes. Key names are cut to 1 KiB. QUORATE HOTKEYS covers \
         all nodes, and needs no START.",
    ),
    complete("hotkeys|help"),
    complete("hotkeys|reset"),
    with_note(
        "hotkeys|start",
        "While it tracks keys, the node executes reads on its main thread only. SLOTS works without `cluster-enabled`, too.",
    ),
    complete("hotkeys|stop"),
    with_note(
        "info",
        "Has the sections and fields of Redis 7.2; fields that do not apply are 0. Quorate's own fields start with `quorate_`. \
         `used_memory` includes the in-memory part of the Raft log (most of `mem_not_counted_for_evict`). \
         `rdb_changes_since_last_save` counts commands.",
    ),
    with_note("lastsave", "The time of this node's last snapshot, or of its start."),
    complete("latency"),
    with_note("latency|doctor", "The text differs from Redis's."),
    complete("latency|graph"),
    complete("latency|help"),
    with_note(
        "latency|histogram",
        "Measures the execution of a command on the node that the client is connected to. Replication and log writes are not \
         included.",
    ),
    complete("latency|history"),
    with_note(
        "latency|latest",
        "Events: `command`, `fast-command`, `apply` (one log entry), `expire-cycle` and `fsync` (1 second or longer). Large expired \
         values are freed incrementally and cause no delay.",
    ),
    complete("latency|reset"),
    with_note("lolwut", "Shows Quorate's own picture for every version."),
    complete("memory"),
    with_note("memory|doctor", "The text differs from Redis's."),
    complete("memory|help"),
    with_note("memory|malloc-stats", "The text differs from Redis's."),
    with_note("memory|purge", "Does nothing: the allocator returns pages to the operating system by itself."),
    with_note("memory|stats", "Fields that Quorate does not measure are 0."),
    with_note(
        "memory|usage",
        "An estimate that depends only on the contents, so it is the same on every node.",
    ),
    complete("module"),
    complete("module|help"),
    complete("module|list"),
    absent("module|load", MODULES),
    absent("module|loadex", MODULES),
    absent("module|unload", MODULES),
    with_note(
        "monitor",
        "Shows the clients of this node. Arguments larger than 1 MiB are truncated. A connection in MONITOR mode cannot run data \
         commands.",
    ),
    with_note(
        "psync",
        "Always starts with a full resynchronization: see [migrating back to \
         Redis](../guides/migrating-from-redis.md).",
    ),
    with_note("replconf", "Accepts what Redis replicas and redis-cli send before and after PSYNC."),
    with_note(
        "replicaof",
        "Accepts only NO ONE. Anything else fails with an error that explains the alternative.",
    ),
    with_note("restore-asking", "Like RESTORE."),
    with_note(
        "role",
        "The leader reports `master`, other nodes report `slave`. Offsets are Raft log indexes.",
    ),
    with_note("save", "Like BGSAVE, but waits until the snapshot is complete."),
    with_note(
        "shutdown",
        "Transfers leadership first. SAVE, NOSAVE, NOW and FORCE are ignored, and there is never a shutdown to ABORT. Not allowed \
         in MULTI.",
    ),
    with_note("slaveof", "Like REPLICAOF."),
    complete("slowlog"),
    with_note(
        "slowlog|get",
        "Shows the commands of this node's clients. As for LATENCY HISTOGRAM, replication and log writes are not included.",
    ),
    complete("slowlog|help"),
    complete("slowlog|len"),
    complete("slowlog|reset"),
    complete("swapdb"),
    with_note("sync", "Like PSYNC."),
    with_note(
        "time",
        "Returns the node's clock. In a transaction or script, returns the time of the Raft log entry.",
    ),
];

pub(super) static CLUSTER: &[Entry] = &[
    with_note("asking", "Does nothing: Quorate never sends ASK redirections."),
    complete("cluster"),
    absent("cluster|addslots", SLOTS),
    absent("cluster|addslotsrange", SLOTS),
    absent("cluster|bumpepoch", SLOTS),
    absent("cluster|count-failure-reports", SLOTS),
    with_note("cluster|countkeysinslot", "Scans all keys."),
    absent("cluster|delslots", SLOTS),
    absent("cluster|delslotsrange", SLOTS),
    with_note(
        "cluster|failover",
        "Transfers leadership to the node that receives the command. FORCE and TAKEOVER are ignored: a leader always needs a \
         majority.",
    ),
    absent("cluster|flushslots", SLOTS),
    absent("cluster|forget", "QUORATE NODE REMOVE removes a member"),
    with_note("cluster|getkeysinslot", "Scans all keys."),
    complete("cluster|help"),
    with_note(
        "cluster|info",
        "`cluster_size` is the number of shards, or with redirects the number of primaries.",
    ),
    complete("cluster|keyslot"),
    absent(
        "cluster|links",
        "nodes have a connection for each class of traffic; QUORATE NODE LIST tells who answers",
    ),
    absent("cluster|meet", "nodes join with `--join`"),
    complete("cluster|myid"),
    complete("cluster|myshardid"),
    with_note("cluster|nodes", TOPOLOGY),
    complete("cluster|replicas"),
    absent("cluster|replicate", REPLICATION),
    absent("cluster|reset", SLOTS),
    absent("cluster|saveconfig", SLOTS),
    absent("cluster|set-config-epoch", SLOTS),
    absent("cluster|setslot", SLOTS),
    with_note(
        "cluster|shards",
        "Shards without slots are omitted. With redirects, all shards of a primary are listed as one.",
    ),
    complete("cluster|slaves"),
    with_note("cluster|slots", TOPOLOGY),
    with_note("clusterscan", "Any node scans all shards. The cursor is a number, as in SCAN."),
    with_note(
        "readonly",
        "A follower serves reads locally, without contacting the leader. A read is never older than what the connection has already \
         written or read. See [READONLY on a primary](../guides/cluster-clients.md#readonly-on-a-primary).",
    ),
    complete("readwrite"),
];

pub(super) static SENTINEL: &[Entry] = &[partial(
    "sentinel",
    "Every node acts as a Sentinel that monitors one master, this cluster. Supports CKQUORUM, FAILOVER, GET-MASTER-ADDR-BY-NAME, \
     IS-MASTER-DOWN-BY-ADDR, MASTER, MASTERS, MYID, REPLICAS, SENTINELS and SLAVES. Scripts cannot call it.",
)];
