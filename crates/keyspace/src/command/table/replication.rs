//! The commands that a Redis replica sends to its primary. Sessions handle them, so they never enter the log
//! and do not depend on the cluster version.

use super::*;

const SERVER: Family = Family::new(Group::Server, categories!(), props!(PINS));

pub(super) static COMMANDS: &[Command] = &[
    session(SERVER, "psync", -3, flags!(ADMIN NOSCRIPT NO_ASYNC_LOADING NO_MULTI))
        .props(props!(READS_DATASET))
        .since("2.8.0")
        .summary("Sends all keys, and from then on their changes.")
        .arguments(&[arg("replicationid", "string"), arg("offset", "integer")])
        .note(
            "Always starts with a full resynchronization: see [migrating back to \
             Redis](../guides/migrating-from-redis.md).",
        ),
    session(SERVER, "replconf", -1, flags!(ADMIN NOSCRIPT NO_MULTI))
        .since("3.0.0")
        .summary("Takes what a replica says of itself.")
        .arguments(&[block("setting", &[arg("option", "string"), arg("value", "string")])
            .optional()
            .multiple()])
        .note("Accepts what Redis replicas and redis-cli send before and after PSYNC."),
    session(SERVER, "sync", 1, flags!(ADMIN NOSCRIPT NO_ASYNC_LOADING NO_MULTI))
        .props(props!(READS_DATASET))
        .summary("As PSYNC, without offsets.")
        .note("Like PSYNC."),
];
