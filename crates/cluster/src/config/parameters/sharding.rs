//! The parameters for databases, shards, their placement and redirects.

use super::{INT_MAX, MB, Parameter, bytes, cluster, count, node, seconds};
use crate::config::kind::Kind;

pub(super) const SHARDING: &[Parameter] = &[
    cluster("databases", count(1, 10_000), "16").at_start().doc(
        "Sets the number of databases available to SELECT. The value on the node that bootstraps the cluster \
         applies to all nodes and cannot be changed later.",
    ),
    cluster("shards", count(1, 128), "1").doc(
        "Sets the number of shards. It can be changed while the cluster is running; see \
         [sharding](../guides/sharding.md).",
    ),
    cluster("shard-logs", Kind::Enum(&["shared", "separate"]), "shared").doc(
        "Determines whether the shards share one Raft log. With `separate`, each shard has its own log and \
         leader. A cluster that already has several logs uses `separate` until this parameter is set. \
         `shard-placement spread` and cluster versions below 7 imply `separate`. A change [migrates the \
         keys](../guides/sharding.md#merging-and-splitting-logs).",
    ),
    cluster("move-rate", bytes(1024, i64::MAX), "32mb")
        .doc("Sets the maximum amount of data that slot migration moves between shards per second."),
    cluster("move-value-max", bytes(1024, 512 * MB), "4mb").doc(
        "Sets the size of the largest value that slot migration moves. A larger value stays pinned in its \
         shard, because moving it would block the clients of both shards. It is moved once it shrinks or \
         this limit is raised.",
    ),
    cluster("fetch-value-max", bytes(0, 256 * MB), "16kb").doc(
        "Sets the size of the largest value that a cross-shard command copies from a log that its node does \
         not host. The leader of that log executes the commands on larger values, which takes [further round \
         trips](../operations/placement.md#commands-on-a-non-hosting-node).",
    ),
    cluster("balance-after", seconds(0, INT_MAX), "600").doc(
        "Sets how long a shard must have had too much of the load or data before slots are rebalanced \
         automatically. 0 disables automatic rebalancing.",
    ),
    cluster("replace-after", seconds(0, INT_MAX), "300").doc(
        "Sets how long a voter must be unreachable before a learner replaces it. Voters are not replaced \
         while a whole zone is unreachable. 0 disables replacement. See \
         [placement](../operations/placement.md).",
    ),
    cluster("shard-placement", Kind::Enum(&["everywhere", "spread"]), "everywhere").doc(
        "Determines which nodes store each shard. With `everywhere`, all nodes store all shards. With \
         `spread`, each shard except shard 0 is stored on `replication-factor` nodes, for [data sets larger \
         than one machine](../operations/placement.md#spread-shards-across-nodes).",
    ),
    cluster("shard-groups", count(0, 127), "0").doc(
        "Sets the number of [groups](../operations/placement.md#groups) with `shard-placement spread`. A \
         group has `replication-factor` nodes and one log for all its shards. With 0, each shard has its own \
         log.",
    ),
    cluster("leader-zone", Kind::Text, "").doc(
        "Specifies the zone whose voters are preferred as leaders while they are available. If empty, all \
         voters are eligible.",
    ),
    node("pipeline-order", Kind::Enum(&["all", "slot"]), "all").doc(
        "Determines which pipelined commands take effect in order when there are several shards: `all` \
         commands, as on a single Redis server, or only those in the same `slot`, as in Redis Cluster, which \
         is [faster](../guides/sharding.md#pipelines-and-redirects).",
    ),
    node("cluster-enabled", Kind::Bool, "no").doc(
        "Makes the node look like a node of [Redis Cluster](../guides/cluster-clients.md) to new \
         connections: it redirects them, and answers only for its own slots. Set it on every node. CLUSTER \
         commands work without it, too.",
    ),
    node("redirect", Kind::Bool, "no").doc(
        "Starts new connections with `QUORATE REDIRECT ON`, so that they get MOVED for keys whose primary is \
         another node. `cluster-enabled` implies it.",
    ),
];
