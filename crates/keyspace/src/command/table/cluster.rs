//! Redis Cluster commands.

use super::*;
use crate::command::generic::databases;

const CLUSTER: Family = Family::new(Group::Cluster, categories!(), props!());

const TOPOLOGY: &str = "The slots of a shard are listed under its \
     [primary](../guides/cluster-clients.md#primaries-and-replicas).";

pub(super) static COMMANDS: &[Command] = &[
    session(CLUSTER, "asking", 1, flags!(FAST))
        .categories(categories!(CONNECTION))
        .since("3.0.0")
        .summary("Announces a command that was redirected with ASK.")
        .note("Does nothing: Quorate never sends ASK redirections."),
    container(CLUSTER, "cluster", flags!(), CLUSTER_SUBCOMMANDS)
        .since("3.0.0")
        .summary("Container for commands about the cluster."),
    // Its cursor is valid on every node, so unlike Valkey's it has no key specification.
    read(CLUSTER, "clusterscan", -2, flags!(READONLY), Cost::REPLY, databases::scan)
        .level(7)
        .categories(categories!(KEYSPACE))
        .props(props!(ALL_KEYS))
        .scans(KeyScan::ClusterPage)
        .since("9.1.0")
        .complexity("O(1) per call, O(N) for all keys")
        .summary("Iterates over the keys of all shards.")
        .tips(&["nondeterministic_output"])
        .arguments(&[
            arg("cursor", "string"),
            arg("pattern", "pattern").after("MATCH").optional(),
            arg("count", "integer").after("COUNT").optional(),
            arg("type", "string").after("TYPE").optional(),
            arg("slot", "integer").after("SLOT").optional(),
        ])
        .note("Any node scans all shards. The cursor is a number, as in SCAN."),
    session(CLUSTER, "readonly", 1, flags!(LOADING STALE FAST))
        .categories(categories!(CONNECTION))
        .control(Control::ReadOnly(true))
        .since("3.0.0")
        .summary("Lets a follower answer this connection's reads.")
        .note(
            "A follower serves reads locally, without contacting the leader. A read is never older than \
             what the connection has already written or read. See [READONLY on a \
             primary](../guides/cluster-clients.md#readonly-on-a-primary).",
        ),
    session(CLUSTER, "readwrite", 1, flags!(LOADING STALE FAST))
        .categories(categories!(CONNECTION))
        .control(Control::ReadOnly(false))
        .since("3.0.0")
        .summary("Asks for linearizable reads again."),
];

static CLUSTER_SUBCOMMANDS: &[Command] = &[
    session(CLUSTER, "cluster|countkeysinslot", 3, flags!(STALE))
        .props(props!(READS_DATASET NOT_IN_SNAPSHOT))
        .since("3.0.0")
        .complexity("O(N) in the number of keys")
        .summary("Counts the keys of a slot.")
        .arguments(&[arg("slot", "integer")])
        .note("Scans all keys."),
    session(CLUSTER, "cluster|failover", -2, flags!(ADMIN STALE NO_ASYNC_LOADING))
        .since("3.0.0")
        .summary("Hands leadership over to this node.")
        .arguments(&[one_of("options", &[token("force", "FORCE"), token("takeover", "TAKEOVER")]).optional()])
        .note(
            "Transfers leadership to the node that receives the command. FORCE and TAKEOVER are ignored: a \
             leader always needs a majority.",
        ),
    session(CLUSTER, "cluster|getkeysinslot", 4, flags!(STALE))
        .props(props!(READS_DATASET NOT_IN_SNAPSHOT))
        .since("3.0.0")
        .complexity("O(N) in the number of keys")
        .summary("Lists keys of a slot.")
        .tips(&["nondeterministic_output"])
        .arguments(&[arg("slot", "integer"), arg("count", "integer")])
        .note("Scans all keys."),
    session(CLUSTER, "cluster|help", 2, flags!(LOADING STALE))
        .since("5.0.0")
        .summary("Lists the subcommands."),
    session(CLUSTER, "cluster|info", 2, flags!(STALE))
        .since("3.0.0")
        .summary("Tells the state of the cluster.")
        .tips(&["nondeterministic_output"])
        .note("`cluster_size` is the number of shards, or with redirects the number of primaries."),
    session(CLUSTER, "cluster|keyslot", 3, flags!(STALE))
        .since("3.0.0")
        .complexity("O(N) in the length of the key")
        .summary("Tells the slot of a key.")
        .arguments(&[arg("key", "string")]),
    session(CLUSTER, "cluster|myid", 2, flags!(STALE)).since("3.0.0").summary("Tells the id of this node."),
    session(CLUSTER, "cluster|myshardid", 2, flags!(STALE))
        .since("7.2.0")
        .summary("Tells the id of the shard, which is the cluster's.")
        .tips(&["nondeterministic_output"]),
    session(CLUSTER, "cluster|nodes", 2, flags!(STALE))
        .since("3.0.0")
        .complexity("O(N) in the number of nodes")
        .summary("Describes the nodes as text.")
        .tips(&["nondeterministic_output"])
        .note(TOPOLOGY),
    session(CLUSTER, "cluster|replicas", 3, flags!(ADMIN STALE))
        .since("5.0.0")
        .summary("Describes the nodes that follow the leader.")
        .tips(&["nondeterministic_output"])
        .arguments(&[arg("node-id", "string")]),
    session(CLUSTER, "cluster|shards", 2, flags!(STALE))
        .since("7.0.0")
        .complexity("O(N) in the number of nodes")
        .summary("Describes the shards and their nodes.")
        .tips(&["nondeterministic_output"])
        .note("Shards without slots are omitted. With redirects, all shards of a primary are listed as one."),
    session(CLUSTER, "cluster|slaves", 3, flags!(ADMIN STALE))
        .since("3.0.0")
        .summary("Describes the nodes that follow the leader.")
        .tips(&["nondeterministic_output"])
        .arguments(&[arg("node-id", "string")]),
    session(CLUSTER, "cluster|slots", 2, flags!(STALE))
        .since("3.0.0")
        .complexity("O(N) in the number of nodes")
        .summary("Tells which nodes serve which slots.")
        .tips(&["nondeterministic_output"])
        .note(TOPOLOGY),
];
