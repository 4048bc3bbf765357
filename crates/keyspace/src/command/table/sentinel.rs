//! `SENTINEL`. A Redis server does not have it, so it is not in the table that scripts see. Sessions handle
//! it, for clients that discover the leader that way.

use super::*;

const SENTINEL: Family = Family::new(Group::Sentinel, categories!(), props!());

/// Its subcommands are plain arguments, like those of DEBUG in Redis. An ACL rule such as `+sentinel|masters`
/// therefore allows a first argument, the same way in every version.
pub(super) static COMMANDS: &[Command] = &[session(SENTINEL, "sentinel", -2, flags!(ADMIN STALE))
    .since("2.8.4")
    .complexity("O(N) in the number of nodes")
    .summary("Tells clients of Redis Sentinel where the leader is.")
    .arguments(&[arg("subcommand", "string"), arg("argument", "string").optional().multiple()])
    .partial(
        "Every node acts as a Sentinel that monitors one master, this cluster. Supports CKQUORUM, \
             FAILOVER, GET-MASTER-ADDR-BY-NAME, IS-MASTER-DOWN-BY-ADDR, MASTER, MASTERS, MYID, REPLICAS, \
             SENTINELS and SLAVES. Scripts cannot call it.",
    )];
