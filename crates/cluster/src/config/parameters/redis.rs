//! Redis 7.2 parameters that exist only for compatibility.
//!
//! Parameters with *no effect* are accepted and shown, but tune something that Quorate does not have. *Fixed*
//! parameters would promise behavior that Quorate does not provide, so they accept only their default.

use super::{INT_MAX, Parameter, bytes, count, milliseconds, node, seconds};
use crate::config::kind::Kind;

const fn no_effect(name: &'static str, kind: Kind, default: &'static str, doc: &'static str) -> Parameter {
    node(name, kind, default).doc(doc)
}

const fn no_effect_bool(name: &'static str, default: &'static str, doc: &'static str) -> Parameter {
    no_effect(name, Kind::Bool, default, doc)
}

const ANNOUNCE: &str =
    "Fixed: use `cluster-announce-ip` and the related parameters to set the announced addresses.";
const fn announced(name: &'static str, kind: Kind, default: &'static str) -> Parameter {
    node(name, kind, default)
        .fixed("cluster-announce-ip and the related parameters set the announced addresses")
        .doc(ANNOUNCE)
}

const CPUS: &str = "Fixed: CPU affinity is left to the service manager or other parent process.";
const fn cpus(name: &'static str) -> Parameter {
    node(name, Kind::Text, "")
        .fixed("can't set immutable config: CPU affinity is left to the parent process")
        .doc(CPUS)
}

const EXPIRY: &str = "No effect: keys expire by the time in the replicated log, identically on all nodes.";
const LAZY: &str = "No effect: large values are always freed incrementally.";
const SNAPSHOT_FILE: &str = "No effect: snapshots use their own format and checksums.";
const AOF: &str = "No effect: the write-ahead log is never rewritten, but compacted after snapshots.";
const REPLICATION: &str = "No effect: nodes replicate through the Raft log. See ARCHITECTURE.md.";
const DEFRAG: &str =
    "No effect: defragmentation and the release of pages always run in the background, in slices.";
const EVICTION: &str = "No effect: the leader decides evictions, and every node applies them.";
const CLUSTER: &str =
    "No effect: Raft decides which nodes serve a slot, and every node serves every channel.";
const QUORUM: &str = "No effect: every write waits for a majority. See `appendfsync`.";
const SCRIPTS: &str = "No effect: scripts are stopped by an instruction limit. See `script-steps-max`.";
const CRASH: &str = "No effect: crashes are reported by the operating system.";
const PROCESS: &str = "Fixed: process management is left to the service manager or other parent process.";
const NO_PROCESS: &str = "can't set immutable config: process management is left to the parent process";
const FILES: &str = "Fixed: the file names in the data directory are not configurable.";
const NO_FILES: &str = "can't set immutable config: the file names in the data directory are fixed";
const TESTS: &str = "No effect: only Redis's own tests use this parameter.";

/// The prefix of the description of a parameter that is accepted but has no effect.
pub(in crate::config) const NO_EFFECT: &str = "No effect: ";
/// The prefix of the description of a parameter that accepts only its default.
pub(in crate::config) const FIXED: &str = "Fixed: ";

/// Parameters that CONFIG GET returns only by exact name, not by pattern.
pub(in crate::config) const HIDDEN: &[&str] = &[
    "close-on-replica-write",
    "key-load-delay",
    "loading-process-events-interval-bytes",
    "rdb-key-save-delay",
    "use-exit-on-panic",
    "watchdog-period",
];

pub(super) const REDIS: &[Parameter] = &[
    node("aclfile", Kind::Text, "")
        .fixed(
            "can't set immutable config: users are kept in the log of the cluster, ACL SETUSER creates them",
        )
        .doc(
            "Fixed: users are stored in the replicated log, and each ACL SETUSER is durable when it returns. \
             At startup, a Redis configuration file, the environment or `--set` may name a file of initial \
             users.",
        ),
    no_effect("active-defrag-max-scan-fields", count(1, i64::MAX), "1000", DEFRAG),
    no_effect("active-expire-effort", count(1, 10), "1", EXPIRY),
    no_effect_bool("activerehashing", "yes", "No effect: hash tables grow incrementally during writes."),
    node("always-show-logo", Kind::Bool, "no")
        .fixed("can't set immutable config: there is no logo")
        .doc("Fixed: there is no logo."),
    no_effect_bool("aof-disable-auto-gc", "no", AOF),
    no_effect_bool(
        "aof-load-truncated",
        "yes",
        "No effect: a torn tail of the log is always truncated, and any other corruption is repaired from \
         other nodes.",
    ),
    no_effect_bool("aof-rewrite-incremental-fsync", "yes", AOF),
    no_effect_bool("aof-timestamp-enabled", "no", "No effect: every log entry has a timestamp."),
    no_effect_bool("aof-use-rdb-preamble", "yes", AOF),
    cpus("aof_rewrite_cpulist"),
    node("appenddirname", Kind::Text, "appendonlydir").fixed(NO_FILES).doc(FILES),
    node("appendfilename", Kind::Text, "appendonly.aof").fixed(NO_FILES).doc(FILES),
    no_effect("auto-aof-rewrite-min-size", bytes(0, i64::MAX), "67108864", AOF),
    no_effect("auto-aof-rewrite-percentage", count(0, INT_MAX), "100", AOF),
    cpus("bgsave_cpulist"),
    announced("bind-source-addr", Kind::Text, ""),
    cpus("bio_cpulist"),
    no_effect("busy-reply-threshold", milliseconds(0, i64::MAX), "5000", SCRIPTS),
    no_effect("close-on-replica-write", Kind::Bool, "yes", TESTS),
    no_effect_bool("cluster-allow-pubsubshard-when-down", "yes", CLUSTER),
    no_effect_bool(
        "cluster-allow-reads-when-down",
        "no",
        "No effect: READONLY connections can always read without a quorum.",
    ),
    no_effect_bool("cluster-allow-replica-migration", "yes", CLUSTER),
    announced("cluster-announce-human-nodename", Kind::Text, ""),
    node("cluster-config-file", Kind::Text, "nodes.conf").fixed(NO_FILES).doc(FILES),
    no_effect("cluster-link-sendbuf-limit", bytes(0, i64::MAX), "0", CLUSTER),
    no_effect("cluster-migration-barrier", count(0, INT_MAX), "1", CLUSTER),
    no_effect(
        "cluster-node-timeout",
        milliseconds(0, i64::MAX),
        "15000",
        "No effect: see `election-timeout-min`.",
    ),
    no_effect(
        "cluster-preferred-endpoint-type",
        Kind::Enum(&["ip", "hostname", "unknown-endpoint"]),
        "ip",
        ANNOUNCE_NO_EFFECT,
    ),
    no_effect_bool("cluster-replica-no-failover", "no", "No effect: any voter may become leader."),
    no_effect(
        "cluster-replica-validity-factor",
        count(0, INT_MAX),
        "10",
        "No effect: only a replica that has all acknowledged writes can become leader.",
    ),
    no_effect_bool("cluster-require-full-coverage", "yes", CLUSTER),
    no_effect_bool("crash-log-enabled", "yes", CRASH),
    no_effect_bool("crash-memcheck-enabled", "yes", CRASH),
    node("daemonize", Kind::Bool, "no").fixed(NO_PROCESS).doc(PROCESS),
    node("dbfilename", Kind::Text, "dump.rdb").fixed(NO_FILES).doc(FILES),
    node("disable-thp", Kind::Bool, "yes")
        .fixed("can't set immutable config: huge pages are not asked for")
        .doc("Fixed: the node does not request huge pages."),
    no_effect_bool("dynamic-hz", "yes", EXPIRY),
    node("enable-module-command", Kind::Enum(&["no", "yes", "local"]), "no")
        .fixed("can't set immutable config: there are no modules")
        .doc("Fixed: modules cannot be loaded."),
    node("enable-protected-configs", Kind::Enum(&["no", "yes", "local"]), "no")
        .fixed("can't set immutable config: dir and dbfilename never change while a node runs")
        .doc("Fixed: `dir` and `dbfilename` cannot be changed while a node is running."),
    no_effect("hz", count(1, 500), "10", EXPIRY),
    no_effect("ignore-warnings", Kind::Text, "", "No effect: the node does not issue these warnings."),
    node("io-threads", count(1, 128), "1")
        .fixed("can't set immutable config: threads are chosen by the node")
        .doc("Fixed: the node manages its own threads. See `cores`."),
    node("io-threads-do-reads", Kind::Bool, "no")
        .fixed("can't set immutable config: threads are chosen by the node")
        .doc("Fixed: the node manages its own threads. See `cores`."),
    no_effect_bool("jemalloc-bg-thread", "yes", DEFRAG),
    no_effect("key-load-delay", count(-INT_MAX - 1, INT_MAX), "0", TESTS),
    no_effect_bool("lazyfree-lazy-eviction", "no", LAZY),
    no_effect_bool("lazyfree-lazy-expire", "no", LAZY),
    no_effect_bool("lazyfree-lazy-server-del", "no", LAZY),
    no_effect_bool("lazyfree-lazy-user-del", "no", LAZY),
    no_effect_bool("lazyfree-lazy-user-flush", "no", LAZY),
    no_effect("list-compress-depth", count(0, INT_MAX), "0", "No effect: list elements are not compressed."),
    no_effect("loading-process-events-interval-bytes", bytes(1 << 10, INT_MAX), "2097152", TESTS),
    no_effect(
        "locale-collate",
        Kind::Text,
        "",
        "No effect: SORT ALPHA compares bytes, so that all nodes agree.",
    ),
    node("masterauth", Kind::Secret, "")
        .fixed("nodes authenticate each other with the cluster secret")
        .doc("Fixed: nodes authenticate each other with the cluster secret."),
    node("masteruser", Kind::Text, "")
        .fixed("nodes authenticate each other with the cluster secret")
        .doc("Fixed: nodes authenticate each other with the cluster secret."),
    no_effect(
        "max-new-connections-per-cycle",
        count(1, 1000),
        "10",
        "No effect: connections are accepted as they arrive.",
    ),
    no_effect(
        "max-new-tls-connections-per-cycle",
        count(1, 1000),
        "1",
        "No effect: connections are accepted as they arrive.",
    ),
    no_effect("min-replicas-max-lag", seconds(0, INT_MAX), "10", QUORUM),
    no_effect_bool("no-appendfsync-on-rewrite", "no", AOF),
    node("oom-score-adj", Kind::Enum(&["no", "yes", "relative", "absolute"]), "no")
        .fixed(NO_PROCESS)
        .doc(PROCESS),
    node("oom-score-adj-values", Kind::Text, "0 200 800").fixed(NO_PROCESS).doc(PROCESS),
    node("pidfile", Kind::Text, "").fixed(NO_PROCESS).doc(PROCESS),
    no_effect(
        "proc-title-template",
        Kind::Text,
        "{title} {listen-addr} {server-mode}",
        "No effect: the process title is not changed.",
    ),
    no_effect(
        "propagation-error-behavior",
        Kind::Enum(&["ignore", "panic", "panic-on-replicas"]),
        "ignore",
        TESTS,
    ),
    no_effect_bool("rdb-del-sync-files", "no", SNAPSHOT_FILE),
    no_effect("rdb-key-save-delay", count(-INT_MAX - 1, INT_MAX), "0", TESTS),
    no_effect_bool(
        "rdb-save-incremental-fsync",
        "yes",
        "No effect: snapshots are always written to disk incrementally.",
    ),
    node("rdbchecksum", Kind::Bool, "yes")
        .fixed("can't set immutable config: everything on disk has a checksum")
        .doc("Fixed: all data on disk is checksummed."),
    no_effect_bool("rdbcompression", "yes", SNAPSHOT_FILE),
    no_effect("repl-backlog-size", bytes(1, i64::MAX), "1048576", "No effect: see `log-keep-size`."),
    no_effect("repl-backlog-ttl", seconds(0, i64::MAX), "3600", "No effect: see `log-keep-size`."),
    no_effect_bool("repl-disable-tcp-nodelay", "no", REPLICATION),
    no_effect(
        "repl-diskless-load",
        Kind::Enum(&["disabled", "on-empty-db", "swapdb"]),
        "disabled",
        REPLICATION,
    ),
    no_effect_bool("repl-diskless-sync", "yes", REPLICATION),
    no_effect("repl-diskless-sync-delay", seconds(0, INT_MAX), "5", REPLICATION),
    no_effect("repl-diskless-sync-max-replicas", count(0, INT_MAX), "0", REPLICATION),
    no_effect("repl-ping-replica-period", seconds(1, INT_MAX), "10", "No effect: see `heartbeat-interval`."),
    no_effect("repl-timeout", seconds(1, INT_MAX), "60", "No effect: see `election-timeout-min`."),
    announced("replica-announce-ip", Kind::Text, ""),
    announced("replica-announce-port", count(0, 65_535), "0"),
    no_effect_bool("replica-announced", "yes", REPLICATION),
    no_effect_bool(
        "replica-ignore-disk-write-errors",
        "no",
        "No effect: a node that cannot write to disk stops.",
    ),
    no_effect_bool("replica-ignore-maxmemory", "yes", EVICTION),
    no_effect_bool("replica-lazy-flush", "no", LAZY),
    no_effect("replica-priority", count(0, INT_MAX), "100", "No effect: any voter may become leader."),
    no_effect_bool(
        "replica-read-only",
        "yes",
        "No effect: every node accepts writes and forwards them to the leader.",
    ),
    no_effect_bool(
        "replica-serve-stale-data",
        "yes",
        "No effect: only READONLY connections can read stale data.",
    ),
    node("replicaof", Kind::Text, "")
        .fixed("can't set immutable config: nodes join a cluster with --join")
        .doc("Fixed: nodes join a cluster with `--join`."),
    no_effect(
        "sanitize-dump-payload",
        Kind::Enum(&["no", "yes", "clients"]),
        "yes",
        "No effect: RESTORE always validates the whole payload.",
    ),
    cpus("server_cpulist"),
    node("set-proc-title", Kind::Bool, "yes").fixed(NO_PROCESS).doc(PROCESS),
    no_effect("shutdown-on-sigint", Kind::Text, "default", SHUTDOWN),
    no_effect("shutdown-on-sigterm", Kind::Text, "default", SHUTDOWN),
    no_effect("shutdown-timeout", seconds(0, INT_MAX), "10", SHUTDOWN),
    node("socket-mark-id", count(0, u32::MAX as i64), "0")
        .fixed("can't set immutable config: sockets are not marked")
        .doc("Fixed: sockets are not marked."),
    no_effect_bool(
        "stop-writes-on-bgsave-error",
        "yes",
        "No effect: a node that cannot write to disk stops.",
    ),
    node("supervised", Kind::Enum(&["no", "upstart", "systemd", "auto"]), "no")
        .fixed(NO_PROCESS)
        .doc(PROCESS),
    node("syslog-enabled", Kind::Bool, "no")
        .fixed("can't set immutable config: see logfile")
        .doc("Fixed: syslog is not supported. See `logfile`."),
    node("syslog-facility", Kind::Text, "local0")
        .fixed("can't set immutable config: see logfile")
        .doc("Fixed: syslog is not supported. See `logfile`."),
    node("syslog-ident", Kind::Text, "redis")
        .fixed("can't set immutable config: see logfile")
        .doc("Fixed: syslog is not supported. See `logfile`."),
    no_effect("use-exit-on-panic", Kind::Bool, "no", TESTS),
    no_effect("watchdog-period", milliseconds(0, INT_MAX), "0", TESTS),
];

const ANNOUNCE_NO_EFFECT: &str = "No effect: nodes announce their addresses.";
const SHUTDOWN: &str = "No effect: on shutdown, a node always transfers leadership and closes its log.";
