//! The parameters for a node's place in its cluster, and regions.

use super::{INT_MAX, MB, Parameter, bytes, cluster, count, milliseconds, node, seconds};
use crate::config::kind::Kind;

pub(super) const MEMBERSHIP: &[Parameter] = &[
    node("announce", Kind::Text, "").at_start().doc(
        "Specifies the `HOST:PORT` at which clients and other nodes reach this node, if it differs from the \
         listen address. `--announce` also sets it.",
    ),
    node("join", Kind::Text, "").at_start().doc(
        "Lists the client addresses of nodes in the cluster to join, separated by spaces or commas; `--join` \
         also sets it. A node that has already joined stays in its cluster.",
    ),
    node("cluster-secret-file", Kind::Text, "").at_start().doc(
        "Specifies the file that contains the secret shared by all nodes of the cluster. \
         `--cluster-secret-file` also sets it.",
    ),
    node("region", Kind::Text, "").at_start().doc(
        "Names the region of this node; `--region` also sets it. The nodes of one region are the voters, and \
         a second region is the standby. An active-active region joins its group under this name. A member \
         keeps its region.",
    ),
    node("region-backlog-max", bytes(MB, i64::MAX), "32gb").doc(
        "Sets the maximum amount of data that this node retains for other regions. A standby that falls \
         further behind is sent a snapshot. An active-active region refuses writes when its own take that \
         much.",
    ),
    node("region-secret", Kind::Secret, "").doc(
        "Sets the secret with which active-active regions authenticate each other: 16 bytes or more, the \
         same on all their nodes. A client that has it can read and write all data.",
    ),
    node("region-secret-alternate", Kind::Secret, "").doc(
        "Sets a second secret that this node accepts from other active-active regions, while `region-secret` \
         is being rotated.",
    ),
    cluster("region-pubsub", Kind::Enum(&["local", "global"]), "local").doc(
        "With `global`, the other active-active regions get all messages that are published in this one, and \
         each `PUBLISH` takes a log entry. With `local`, they get only those of transactions and scripts on \
         keys that some region forwards. Needs cluster version 8.",
    ),
    node("region-addresses", Kind::Text, "").doc(
        "Lists the addresses at which other active-active regions reach this one, separated by spaces or \
         commas. An address that starts with `rediss://` uses TLS. If empty, these are the client addresses \
         of the nodes, or their TLS addresses if they have any.",
    ),
    node("region-interval", milliseconds(1, 1000), "100").doc(
        "Sets how often an active-active region sends its writes and applies those of the others, in \
         milliseconds.",
    ),
    node("region-history-max", bytes(1, i64::MAX), "8mb").doc(
        "Sets how much memory the writes may take that wait for an active-active region which lags by more \
         than 2 seconds. Beyond it they wait on disk, and a rebuild merges them later.",
    ),
    node("region-checkpoint-max", bytes(0, i64::MAX), "0").doc(
        "Sets how much memory an active-active region may keep for the merge with other regions. Beyond it \
         this node refuses writes until the regions have merged. 0 means the largest of `maxmemory`, \
         `queue-memory-limit` and 1 GB.",
    ),
    node("region-conflicts-max", count(1, INT_MAX), "100000").doc(
        "Sets how many conflicts `QUORATE REGION CONFLICTS` retains in memory. They also take at most 64 MB, \
         or 640 bytes times this number if that is more.",
    ),
    node("region-conflicts-disk-max", bytes(0, i64::MAX), "1gb").doc(
        "Sets how much disk space this node uses for the conflicts beyond `region-conflicts-max`. It deletes \
         the oldest first.",
    ),
    node("region-arbiter", Kind::Text, "").at_start().doc(
        "Lists the client addresses of the arbiter, a separate cluster at a third site, separated by spaces \
         or commas; `--region-arbiter` also sets it. With an arbiter, the standby region takes over \
         automatically. Set it on all nodes. An address that starts with `rediss://` uses TLS.",
    ),
    node("region-arbiter-user", Kind::Text, "default")
        .doc("Sets the ACL user with which this node logs in to the arbiter."),
    node("region-arbiter-password", Kind::Secret, "").doc(
        "Sets the password with which this node logs in to the arbiter. If empty, the node does not log in.",
    ),
    node("region-loss-max", seconds(0, INT_MAX), "5").doc(
        "Prevents an automatic takeover if the standby region was last known to lag by more than this many \
         seconds.",
    ),
    node("zone", Kind::Text, "").at_start().doc(
        "Sets the failure domain of this node, such as an availability zone; `--zone` also sets it. A member \
         keeps its zone until another one is given. An empty value removes it.",
    ),
    node("role", Kind::Enum(&["data", "reader", "witness"]), "data").at_start().doc(
        "Sets the role of this node; `--role` also sets it. A `data` node can vote and become leader, a \
         `reader` replicates the log and serves reads, and a `witness` votes but stores no data. A member \
         keeps its role until another one is given.",
    ),
    node("node-id", count(0, crate::config::NODE_ID_MAX as i64), "0").at_start().doc(
        "Sets the ID of this node in its cluster; `--node-id` also sets it. 0 assigns the next free ID.",
    ),
];
