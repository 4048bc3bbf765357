//! The commands that a Redis replica sends to its primary. Sessions handle them, so they never enter the log and do not depend on the
//! cluster version.

use super::{BASE, arg, block, flags};
use crate::command::{Command, Group, Handler, ScriptPolicy};

const REPLICATION_BASE: Command = Command {
    flags: flags!(ADMIN NOSCRIPT NO_ASYNC_LOADING NO_MULTI),
    group: Group::Server,
    script: ScriptPolicy::Refused,
    handler: Handler::Session,
    ..BASE
};

pub(super) static REPLICATION: &[Command] = &[
    Command {
        name: "psync",
        arity: -3,
        since: "2.8.0",
        summary: "Sends all keys, and from then on their changes.",
        arguments: &[arg("replicationid", "string"), arg("offset", "integer")],
        ..REPLICATION_BASE
    },
    Command {
        name: "replconf",
        arity: -1,
        flags: flags!(ADMIN NOSCRIPT NO_MULTI),
        since: "3.0.0",
        summary: "Takes what a replica says of itself.",
        arguments: &[block("setting", &[arg("option", "string"), arg("value", "string")])
            .optional()
            .multiple()],
        ..REPLICATION_BASE
    },
    Command {
        name: "sync",
        arity: 1,
        since: "1.0.0",
        summary: "As PSYNC, without offsets.",
        ..REPLICATION_BASE
    },
];
