//! The parameters for the log, snapshots and scrubbing.

use super::{GB, INT_MAX, MB, Parameter, bytes, node, seconds};
use crate::config::kind::Kind;

pub(super) const STORAGE: &[Parameter] = &[
    node("dir", Kind::Text, "./quorate-data")
        .at_start()
        .doc("Specifies the node's data directory. `--data-dir` also sets it."),
    node("log-direct-io", Kind::Bool, "yes").at_start().doc(
        "Writes the write-ahead log with direct I/O under `appendfsync always`, which takes less CPU time. \
         With `no`, or if the file system refuses direct I/O, the node writes through the page cache. \
         Durability is the same.",
    ),
    node("segment-size", bytes(MB, 4 * GB), "64mb").at_start().doc(
        "Sets the size of a write-ahead log segment, which is preallocated. A larger entry gets a segment of \
         its own.",
    ),
    node("snapshot-log-size", bytes(MB, i64::MAX), "256mb").at_start().doc(
        "Sets how much the log must grow before the next snapshot is taken. If the last snapshot is larger \
         than this, its size is used instead.",
    ),
    node("replay-time-max", seconds(0, INT_MAX), "30").doc(
        "Limits the time that a restart takes to execute the log after the last snapshot again. A snapshot \
         starts once the commands since the last one have taken half of this time. Loading the snapshot \
         takes further time. 0 disables the limit.",
    ),
    node("log-keep-size", bytes(0, i64::MAX), "64mb").at_start().doc(
        "Sets how much log is retained when a snapshot allows log compaction, so that a slightly lagging \
         follower does not need a full snapshot.",
    ),
    node("discard-requests", Kind::Text, "").at_start().doc(
        "Lists the IDs of requests that [crash or stall every \
         node](../operations/runbooks/internal-error.md), separated by commas. They are discarded once all \
         members that have data agree. An ID names one request of one cluster, and has no effect on any \
         other.",
    ),
    node("run-cross-shard-jobs", Kind::Bool, "yes").doc(
        "Controls whether this node runs the commands of jobs that need several shards. With `no` on all \
         nodes, such jobs wait, so that you can remove one that [crashes or stalls the \
         nodes](../operations/runbooks/internal-error.md#a-cross-shard-job-crashes-or-stalls-the-nodes).",
    ),
    node("scrub-interval", seconds(0, INT_MAX), "86400").doc(
        "Sets how often the node reads its log and its snapshots back from disk, to find and \
         [repair](../operations/repair.md) damage. 0 disables periodic scrubbing.",
    ),
    node("scrub-rate", bytes(MB, i64::MAX), "8mb").doc(
        "Sets the maximum amount of data that scrubbing reads per second. The comparison of contents hashes \
         at the same rate.",
    ),
    node("scrub-compare-interval", seconds(0, INT_MAX), "600").doc(
        "Sets the minimum pause between two [comparisons of the replicas' \
         contents](../operations/repair.md#comparison-of-contents). The value on a shard's leader applies. 0 \
         disables them.",
    ),
    node("follower-log-max", bytes(MB, i64::MAX), "1gb").at_start().doc(
        "Sets the maximum amount of log that the leader retains for a follower that is reachable but cannot \
         keep up. If a snapshot is larger than this, its size is used instead. Beyond the limit, the \
         follower is sent a snapshot.",
    ),
];
