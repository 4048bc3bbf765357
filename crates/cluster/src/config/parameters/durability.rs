//! The parameters for durability, backups, replication and Raft timing.

use super::{INT_MAX, Parameter, bytes, cluster, count, milliseconds, node, seconds};
use crate::config::kind::Kind;

/// The words of `appendfsync`, in the order of [`Appendfsync`](crate::config::Appendfsync).
const APPENDFSYNC: &[&str] = &["everysec", "always"];
/// The words of `announce-mode`.
const ANNOUNCE_MODE: &[&str] = &["auto", "standalone"];
/// The words of `announce-role`, in the order of [`AnnounceRole`](crate::config::AnnounceRole).
const ANNOUNCE_ROLE: &[&str] = &["actual", "master"];

pub(super) const DURABILITY: &[Parameter] = &[
    cluster("appendfsync", Kind::Enum(APPENDFSYNC), "always").doc(
        "Determines when a write is acknowledged. With `always`, a majority of the voters has fsynced it. \
         With `everysec`, a majority has written it to the operating system, and the log is fsynced once per \
         second. `everysec` survives any process crash, but can lose the last second of writes if a majority \
         suffers an operating system crash or power loss at the same time.",
    ),
    cluster("appendonly", Kind::Bool, "yes")
        .fixed("the replicated log is the database, it cannot be switched off")
        .doc("Always `yes`: every write is in the write-ahead log before it is acknowledged."),
    node("save", Kind::SavePoints, "").doc(
        "No effect: every write is in the write-ahead log, and snapshots are triggered by its growth. See \
         `snapshot-log-size`.",
    ),
    node("write-timeout", milliseconds(100, 3_600_000), "5000").at_start().doc(
        "Sets the maximum time to wait for a write to commit. After it, the client gets `-UNKNOWN` if the \
         write may still be applied, or `-CLUSTERDOWN NOQUORUM` if it will not be.",
    ),
    node("shutdown-drain", seconds(0, 3600), "0").doc(
        "Sets how long a node keeps serving all clients after SIGTERM or SHUTDOWN while `/health/ready` \
         reports it as not ready, so that load balancers stop sending it connections. The node then \
         transfers leadership and closes its port. A second signal or SHUTDOWN NOW ends the wait.",
    ),
    node("moving-notice", seconds(0, 3600), "0").doc(
        "Sets how long a stopping node waits for clients to move to another node. If it is nonzero, a node \
         that is drained or stopping redirects the clients that have requested [maintenance \
         notifications](../operations/maintenance.md). 0 disables this. Enable it only if clients can reach \
         the addresses that nodes announce.",
    ),
    node("disk-free-min", bytes(0, i64::MAX), "0").doc(
        "Sets the minimum free disk space. Below it, a node reports a warning and transfers leadership. If \
         no majority of the voters has enough space, writes are rejected with `-MISCONF` and not applied, \
         while reads continue. Writes resume automatically when space is available. 0 means the size of the \
         next snapshot, plus 512 MB or 10 % of a disk smaller than 5 GB. 1 disables the check. Any other \
         value counts as at least 1.25 times `segment-size`. See [disk \
         full](../operations/runbooks/disk-full.md).",
    ),
    cluster("backup-to", Kind::Text, "").doc(
        "Specifies the location for continuous [backups](../operations/backup-and-restore.md): a directory \
         that exists on every node, or `s3://BUCKET/PREFIX` with credentials in the environment of every \
         node. One node at a time writes the backups.",
    ),
    node(
        "backup-credentials",
        Kind::Enum(&["environment", "web-identity", "container", "instance"]),
        "environment",
    )
    .at_start()
    .doc(
        "Selects the source of the node's [credentials](../operations/backup-and-restore.md#credentials) for \
         an S3 location in `backup-to`.",
    ),
    cluster("backup-window", seconds(1, INT_MAX), "86400").doc(
        "Sets how far back every moment can be restored from `backup-to`. The location then holds all writes \
         of that time. See [retention](../operations/backup-and-restore.md#retention).",
    ),
    cluster("backup-days", count(0, 100_000), "14").doc(
        "Sets the number of earlier days for which one base backup is retained in `backup-to`. Days without \
         a base backup do not count. At least this many base backups also keep their log.",
    ),
    cluster("backup-keep", count(-1, 100_000), "-1").doc(
        "Retains this number of base backups in `backup-to`, each with the log that follows it, whatever \
         their age. 0 retains all backups, and 1 is treated as 2. With -1, `backup-window` and `backup-days` \
         decide.",
    ),
    cluster("backup-rate", count(1, 100_000), "64")
        .doc("Sets the maximum rate at which a backup is read, in megabytes per second."),
    cluster("backup-encrypt-to", Kind::Text, "").doc(
        "Lists the age public keys (`age1…`) to which backups are encrypted, separated by spaces. Reading a \
         backup requires one of the matching secret keys. If empty, backups are not encrypted.",
    ),
    cluster("replication-factor", count(1, 7), "3").doc(
        "Sets the number of Raft voters, once the cluster has that many nodes. Additional nodes are learners \
         until a voter is removed. Raising it promotes learners, and lowering it demotes voters other than \
         the leader. Use an odd number: with an even one, the cluster has one voter fewer, or keeps one more \
         if it already has it.",
    ),
    cluster("upgrade-after", seconds(-1, INT_MAX), "86400").doc(
        "Sets how long all nodes must have run a newer release before the cluster version is raised, which \
         activates its new features. After that, no node can be downgraded to the previous release. 0 raises \
         it immediately, and -1 only on `QUORATE UPGRADE NOW`.",
    ),
    cluster("min-replicas-to-write", count(0, INT_MAX), "0").doc(
        "Rejects writes with `-NOREPLICAS`, without applying them, while the cluster has fewer than this \
         many voters besides the leader. 1 prevents a single node from accepting unreplicated writes. \
         Scripts and functions with a shebang line count as writes unless they declare `no-writes`; scripts \
         without one may still read. Every write waits for a majority of the voters regardless of this \
         setting.",
    ),
    node("quorum-loss-disconnect", Kind::Bool, "yes").doc(
        "Makes a node [without a quorum](../guides/clients.md#a-node-without-a-quorum) disconnect or \
         redirect the clients that it cannot serve, so that they look for another node.",
    ),
    cluster("announce-mode", Kind::Enum(ANNOUNCE_MODE), "auto").doc(
        "Determines what kind of server the nodes claim to be. With `standalone`, every node answers as one \
         standalone primary: CLUSTER fails, and INFO, ROLE and HELLO report a master and no other node. It \
         overrides `announce-role`, `cluster-enabled` and `redirect`, but not `QUORATE REDIRECT ON`. With \
         `auto`, those settings decide, and CLUSTER works.",
    ),
    cluster("announce-role", Kind::Enum(ANNOUNCE_ROLE), "actual").doc(
        "Determines the role that nodes report in INFO, ROLE and HELLO. With `actual`, the leader reports \
         `master` and all other nodes `slave` or `replica`. With `master`, every node reports `master`, for \
         clients and load balancers that send writes only to masters. Every node accepts every command \
         regardless of this setting.",
    ),
    cluster("sentinel-master-name", Kind::Text, "mymaster").doc(
        "Lists the master names under which Redis Sentinel clients find this cluster, separated by spaces. \
         Every node answers SENTINEL commands. If empty, no master is reported.",
    ),
    node("heartbeat-interval", milliseconds(5, 60_000), "30").at_start().doc(
        "Sets the interval between the leader's Raft heartbeats. It must be at most half of \
         `election-timeout-min`. Without writes, the interval is a third of `election-timeout-max`, up to \
         100 ms, if that is longer.",
    ),
    node("election-timeout-min", milliseconds(20, 599_999), "120").at_start().doc(
        "Sets the lower bound of the Raft election timeout. A follower that does not hear from the leader \
         for a random time between this and `election-timeout-max` starts an election. The timeout grows \
         automatically if round trips between nodes are slow. It must be the same on all nodes, except \
         during a rolling change: a node with a different value cannot join, and status warns of a member \
         that was restarted with one.",
    ),
    node("election-timeout-max", milliseconds(21, 600_000), "180").at_start().doc(
        "Sets the upper bound of the Raft election timeout. It must be greater than `election-timeout-min` \
         and the same on all nodes.",
    ),
    node("clock-drift", Kind::Decimal { min: 0.0, max: 0.5 }, "0.05").at_start().doc(
        "Sets the maximum difference in clock rate between two nodes (0.05 is 5 %). The leader lease, during \
         which the leader serves reads without contacting other nodes, is shortened by this fraction. It \
         must be the same on all nodes.",
    ),
    node("clock-step-max", milliseconds(0, 3_600_000), "1000").at_start().doc(
        "Sets the largest wall clock step that key expiry follows. A larger step is reported and ignored.",
    ),
    node("lease-reads", Kind::Bool, "yes").at_start().doc(
        "Enables reads under the leader lease. With `yes`, the leader serves reads locally while a majority \
         has recently responded to it, which requires a clock that keeps running while the host is \
         suspended. With `no`, it confirms its leadership with a majority each time (read index), which \
         costs a round trip. Set `no` on all nodes if a virtual machine can be paused while the others keep \
         running.",
    ),
];
