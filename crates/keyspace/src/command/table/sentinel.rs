//! `SENTINEL`. A Redis server does not have it, so it is not in the table that scripts see. Sessions handle it, for clients
//! that discover the leader that way.

use super::{BASE, arg, flags};
use crate::command::{Command, Group, Handler, ScriptPolicy};

/// Its subcommands are plain arguments, like those of DEBUG in Redis. An ACL rule such as `+sentinel|masters` therefore allows a first
/// argument, the same way in every version.
pub(super) static SENTINEL: &[Command] = &[Command {
    name: "sentinel",
    arity: -2,
    flags: flags!(ADMIN STALE),
    since: "2.8.4",
    complexity: "O(N) in the number of nodes",
    summary: "Tells clients of Redis Sentinel where the leader is.",
    group: Group::Sentinel,
    arguments: &[arg("subcommand", "string"), arg("argument", "string").optional().multiple()],
    script: ScriptPolicy::Refused,
    handler: Handler::Session,
    ..BASE
}];
