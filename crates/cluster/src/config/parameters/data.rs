//! The parameters for encodings, and the limits of scripts and jobs.

use super::{GB, INT_MAX, MB, Parameter, bytes, cluster, count};

pub(super) const DATA: &[Parameter] = &[
    cluster("hash-max-listpack-entries", count(0, INT_MAX), "512").doc(
        "Sets the maximum number of fields in a hash that uses the compact encoding (`listpack` in OBJECT \
         ENCODING).",
    ),
    cluster("hash-max-listpack-value", bytes(0, GB), "64")
        .doc("Sets the maximum length of a field or value in a hash that uses the `listpack` encoding."),
    cluster("set-max-intset-entries", count(0, INT_MAX), "512").doc(
        "Sets the maximum number of members in a set of integers that uses the compact sorted encoding \
         (`intset`).",
    ),
    cluster("set-max-listpack-entries", count(0, INT_MAX), "128").doc(
        "Sets the maximum number of members in any other set that uses the compact encoding (`listpack`).",
    ),
    cluster("set-max-listpack-value", bytes(0, GB), "64")
        .doc("Sets the maximum length of a member in a set that uses the `listpack` encoding."),
    cluster("zset-max-listpack-entries", count(0, INT_MAX), "128").doc(
        "Sets the maximum number of members in a sorted set that uses the compact encoding (`listpack`).",
    ),
    cluster("zset-max-listpack-value", bytes(0, GB), "64")
        .doc("Sets the maximum length of a member in a sorted set that uses the `listpack` encoding."),
    cluster("list-max-listpack-size", count(-5, INT_MAX), "-2").doc(
        "Sets the size above which OBJECT ENCODING reports a list as `quicklist`: a number of elements, or \
         -1 to -5 for 4, 8, 16, 32 and 64 KiB.",
    ),
    cluster("stream-node-max-bytes", bytes(0, 4 * GB), "4096")
        .doc("Sets the maximum size of one internal node of a stream. 0 means no limit."),
    cluster("stream-node-max-entries", count(0, INT_MAX), "100").doc(
        "Sets the maximum number of entries in one internal node of a stream. 0 means no limit. XTRIM with \
         `~` removes only whole nodes.",
    ),
    cluster("hll-sparse-max-bytes", bytes(0, 64 << 10), "3000")
        .doc("Sets the maximum size of a HyperLogLog that uses the sparse encoding."),
    cluster("request-steps-max", count(1_000_000, 1_000_000_000_000_000), "10000000000").doc(
        "Sets the maximum work of one command, transaction or job. A step is about 10 ns. Beyond it, the \
         request fails and is not applied. Once the requests of one log entry together exceed it, its \
         further requests fail with `-OVERLOADED`. It applies from cluster version 9 on.",
    ),
    cluster("script-steps-max", count(1_000_000, 100_000_000_000), "1000000000").doc(
        "Sets the maximum number of Lua instructions in one run of a script or function. Library functions \
         and commands count in proportion to their work. A run that exceeds the limit fails at the same step \
         on every node, and its writes so far are kept. A billion instructions take several seconds, during \
         which other clients wait. Lower the limit if scripts block other clients, because SCRIPT KILL \
         cannot stop them.",
    ),
    cluster("script-memory-max", bytes(64 * MB, 64 * GB), "1gb").doc(
        "Sets the maximum memory that the Lua interpreter may use in one run of a script or function. A run \
         that needs more gets the Lua error \"not enough memory\" at the same step on every node. Every node \
         that stores the data needs this much memory during the run.",
    ),
    cluster("user-jobs-max", count(1, 1_000_000_000), "10000000").doc(
        "Sets the maximum number of jobs and sagas with CALL that one user may have in one shard, across all \
         queues. Finished ones count for as long as their queue retains them. Beyond the limit, QADD and \
         QSAGA fail with OVERLOADED. It applies from cluster version 7.",
    ),
];
