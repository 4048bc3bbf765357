//! What a replica of Redis says to its primary. Sessions answer it: the log, and so the level, knows nothing of it.

use super::{BASE, arg, flags};
use crate::command::{Command, Group, Handler, ScriptPolicy};

const OF_REPLICAS: Command = Command {
    flags: flags!(ADMIN NOSCRIPT NO_MULTI),
    group: Group::Server,
    script: ScriptPolicy::Refused,
    handler: Handler::Session,
    ..BASE
};

pub(super) static REPLICATION: &[Command] = &[
    Command {
        name: "psync",
        arity: 3,
        since: "2.8.0",
        summary: "Sends all keys, and from then on their changes.",
        arguments: &[arg("replicationid", "string"), arg("offset", "integer")],
        ..OF_REPLICAS
    },
    Command {
        name: "replconf",
        arity: -1,
        since: "3.0.0",
        summary: "Takes what a replica says of itself.",
        ..OF_REPLICAS
    },
    Command { name: "sync", arity: 1, since: "1.0.0", summary: "As PSYNC, without offsets.", ..OF_REPLICAS },
];
