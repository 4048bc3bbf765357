//! The parameters for memory limits, eviction and history.

use quorate_keyspace::EvictionPolicy;

use super::{INT_MAX, MB, Parameter, bytes, cluster, count, milliseconds, node, seconds};
use crate::config::kind::Kind;

pub(super) const MEMORY: &[Parameter] = &[
    node("pending-writes-max", bytes(MB, i64::MAX), "1gb").at_start().doc(
        "Sets the maximum total size of the uncommitted writes on a node. Beyond it, writes are rejected \
         with `-CLUSTERDOWN OVERLOADED` and not applied.",
    ),
    node("queue-memory-limit", bytes(0, i64::MAX), "0").at_start().doc(
        "Sets the maximum memory for all queues of a node together: incoming commands, unread replies, \
         unapplied writes and messages from other nodes. At the limit, large commands are not read until \
         memory is free, and are eventually rejected with `CLUSTERDOWN OVERLOADED` and not applied; small \
         commands continue. A command of up to 25 % of the limit never makes a node exceed it, and a larger \
         one is served alone. 0 means 25 % of `host-memory` at the start, raised to 1 GB if that is at most \
         half of it. Other values are raised to at least 16 MB.",
    ),
    cluster("maxmemory", bytes(0, i64::MAX), "0").doc(
        "Sets the memory limit, which is compared with the leader's `used_memory` in INFO, excluding queues, \
         the log cache and a snapshot in progress. Above it, keys are evicted according to \
         `maxmemory-policy`. If no key can be evicted, commands that may need memory are rejected with \
         `-OOM` and not applied, on every node and also in transactions and scripts. Every node needs this \
         much memory plus `queue-memory-limit`. It does not apply to the [readers of a spread \
         cluster](../operations/placement.md#search-in-a-spread-cluster). 0 means no limit.",
    ),
    node("activedefrag", Kind::Bool, "yes").doc(
        "Enables [defragmentation](../operations/sizing.md#defragmentation), which returns the memory of \
         deleted values to the system.",
    ),
    node("active-defrag-ignore-bytes", bytes(1, i64::MAX), "104857600")
        .doc("Sets the least resident memory that must be unused for defragmentation to start."),
    node("active-defrag-threshold-lower", count(0, 1000), "10")
        .doc("Sets the same as a percentage of `used_memory`."),
    node("active-defrag-threshold-upper", count(0, 1000), "100")
        .doc("Sets the percentage from which defragmentation runs at `active-defrag-cycle-max`."),
    node("active-defrag-cycle-min", count(1, 99), "1").doc(
        "Sets the percentage of the time that defragmentation takes at `active-defrag-threshold-lower`.",
    ),
    node("active-defrag-cycle-max", count(1, 99), "25")
        .doc("Sets the percentage of the time that defragmentation takes at most."),
    node("host-memory", bytes(0, i64::MAX), "0").doc(
        "Sets the memory that this node may use. 0 means the least of the host's memory, the cgroup limit, \
         and 75 % of the limits `RLIMIT_DATA` and `RLIMIT_AS`. The leader derives the default of \
         `request-memory-max` from it. Commands that may need memory are rejected with `-OOM` once the \
         leader has less than its reserve left: 10 %, raised to 256 MB or 25 %, whichever is less, or 5 % \
         with `maxmemory`. Eviction starts at 90 %, also somewhat below `maxmemory`. Set it if nodes share a \
         host. If the hosts differ, set it on every node to the memory of the smallest one.",
    ),
    cluster("request-memory-max", bytes(0, i64::MAX), "0").doc(
        "Sets the maximum memory that one command, transaction, script or job may add to the keys and use \
         temporarily. Beyond it, a command or a transaction fails with `-OOM` and is not applied, and a \
         script is ended. 0 means half of what the leader has left of `host-memory`, but with `maxmemory` at \
         most twice that limit or 128 MB, whichever is more. It applies from cluster version 9 on.",
    ),
    cluster("maxmemory-policy", Kind::Enum(&EvictionPolicy::NAMES), "noeviction").doc(
        "Selects which keys are evicted at `maxmemory`. Among all keys (`allkeys`) or those with a TTL \
         (`volatile`), it evicts the least recently used (`lru`), the least frequently used (`lfu`), the \
         next to expire (`ttl`) or random ones (`random`). `noeviction` evicts nothing. The leader chooses \
         keys from its own access statistics and replicates the evictions through the log. Writes count as \
         accesses on every node, but reads only on the node that executes them. A new leader starts with the \
         statistics it has collected so far.",
    ),
    cluster("maxmemory-samples", count(1, INT_MAX), "5").doc(
        "Sets the number of keys sampled for each eviction. Higher values make `lru` and `lfu` more accurate \
         but use more CPU.",
    ),
    cluster("maxmemory-eviction-tenacity", count(0, 100), "10").doc(
        "Controls how many keys are evicted at a time, in addition to two for each incoming write. 0 evicts \
         a few dozen, 10 evicts a thousand, and 100 evicts as many as needed while all clients wait.",
    ),
    cluster("lfu-log-factor", count(0, INT_MAX), "10").doc(
        "Controls how slowly the logarithmic access counter of a key grows (OBJECT FREQ, at most 255). With \
         10, a million accesses saturate it.",
    ),
    cluster("lfu-decay-time", count(0, INT_MAX), "1").doc(
        "Sets the number of minutes after which the access counter of a key is decremented. 0 disables the \
         decay.",
    ),
    node("maxmemory-clients", Kind::BytesOrPercent, "0").doc(
        "Limits the memory used by all clients of this node together (incomplete commands, commands queued \
         by MULTI and unread replies), in bytes or as a percentage of `maxmemory`. Beyond it, the clients \
         that use the most are disconnected, except those that set CLIENT NO-EVICT. 0 means no limit.",
    ),
    node("search-timeout", milliseconds(0, INT_MAX), "500").doc(
        "Sets how long a search query without `TIMEOUT` may run before it fails. Waiting does not count. 0 \
         means no limit.",
    ),
    cluster("search-document-max", bytes(1024, i64::MAX), "128mb").doc(
        "Limits the size of one document in one search index: the bytes of its indexed values, plus an \
         estimate for its entries. The index leaves a larger document out. A change rebuilds the indexes \
         that it may affect.",
    ),
    node("search-memory-limit", bytes(0, i64::MAX), "0").doc(
        "Sets the `used_memory` at which search indexes stop growing, with or without `maxmemory`. Above it, \
         builds pause, and an index that keeps growing is freed; their searches fail with `OOM`. 0 means \
         `host-memory` minus an eighth or 160 MB, whichever is more, but at least half of it.",
    ),
    node("search-indexing", Kind::Bool, "yes").doc(
        "Controls whether this node builds search indexes. With `no`, it frees them and its searches fail. \
         Keys and index definitions are not affected.",
    ),
    node("history-keep", seconds(0, INT_MAX), "0").doc(
        "Sets how many seconds of history this node keeps for `QUORATE AT`, `QUORATE SNAPSHOT AT` and \
         `QUORATE HISTORY`. 0 turns the history off.",
    ),
    node("history-memory-max", bytes(1024, i64::MAX), "256mb").doc(
        "Limits the memory in which this node keeps old values for the history and for `QUORATE SNAPSHOT`. \
         Beyond it, the node drops the oldest history, and then closes the oldest snapshot.",
    ),
];
