//! Access control.

use super::{BASE, arg, flags, one_of, token};
use crate::command::{Command, Flags, Group, Handler, ScriptPolicy, acl};

/// The flags of the non-administrative subcommands.
const OPEN: Flags = flags!(NOSCRIPT LOADING STALE);

/// The flags of the administrative subcommands.
const ADMIN: Flags = flags!(ADMIN NOSCRIPT LOADING STALE);

/// Defaults for the ACL subcommands.
const SUBCOMMAND: Command =
    Command { flags: ADMIN, since: "6.0.0", group: Group::Server, script: ScriptPolicy::Refused, ..BASE };

pub(super) static ACL: &[Command] = &[Command {
    name: "acl",
    arity: -2,
    since: "6.0.0",
    summary: "Container for commands about users and what they may do.",
    group: Group::Server,
    subcommands: &[
        Command {
            name: "acl|cat",
            arity: -2,
            flags: OPEN,
            summary: "Lists the categories of commands, or the commands of one.",
            arguments: &[arg("category", "string").optional()],
            handler: Handler::Read(acl::cat),
            ..SUBCOMMAND
        },
        Command {
            name: "acl|deluser",
            arity: -3,
            complexity: "O(N) in the number of users",
            summary: "Deletes users and closes their connections, on every node.",
            arguments: &[arg("username", "string").multiple()],
            handler: Handler::Write(acl::deluser),
            ..SUBCOMMAND
        },
        Command {
            name: "acl|dryrun",
            arity: -4,
            since: "7.0.0",
            summary: "Tells whether a user may do what a command line says, without doing it.",
            arguments: &[
                arg("username", "string"),
                arg("command", "string"),
                arg("arg", "string").optional().multiple(),
            ],
            handler: Handler::Read(acl::dryrun),
            ..SUBCOMMAND
        },
        Command {
            name: "acl|genpass",
            arity: -2,
            flags: OPEN,
            summary: "Makes a password that nobody can guess.",
            arguments: &[arg("bits", "integer").optional()],
            handler: Handler::Session,
            ..SUBCOMMAND
        },
        Command {
            name: "acl|getuser",
            arity: 3,
            complexity: "O(N) in the number of rules of the user",
            summary: "Tells the rules of a user, part by part.",
            arguments: &[arg("username", "string")],
            handler: Handler::Read(acl::getuser),
            ..SUBCOMMAND
        },
        Command {
            name: "acl|help",
            arity: 2,
            flags: flags!(LOADING STALE),
            summary: "Lists the subcommands.",
            script: ScriptPolicy::Allowed,
            handler: Handler::Session,
            ..SUBCOMMAND
        },
        Command {
            name: "acl|list",
            arity: 2,
            complexity: "O(N) in the number of users",
            summary: "Tells the rules of all users, a line for each.",
            handler: Handler::Read(acl::list),
            ..SUBCOMMAND
        },
        Command {
            name: "acl|load",
            arity: 2,
            complexity: "O(N) in the number of users",
            summary: "Fails: users are in the log, not in a file.",
            handler: Handler::Session,
            ..SUBCOMMAND
        },
        Command {
            name: "acl|log",
            arity: -2,
            complexity: "O(N) in the number of entries told",
            summary: "Tells what was refused lately on this node.",
            arguments: &[one_of("operation", &[arg("count", "integer"), token("reset", "RESET")]).optional()],
            handler: Handler::Session,
            ..SUBCOMMAND
        },
        Command {
            name: "acl|save",
            arity: 2,
            complexity: "O(N) in the number of users",
            summary: "Fails: users are in the log, not in a file.",
            handler: Handler::Session,
            ..SUBCOMMAND
        },
        Command {
            name: "acl|setuser",
            arity: -3,
            complexity: "O(N) in the number of rules",
            summary: "Makes or changes a user, on every node.",
            arguments: &[arg("username", "string"), arg("rule", "string").optional().multiple()],
            handler: Handler::Write(acl::setuser),
            ..SUBCOMMAND
        },
        Command {
            name: "acl|users",
            arity: 2,
            complexity: "O(N) in the number of users",
            summary: "Lists the names of all users.",
            handler: Handler::Read(acl::users),
            ..SUBCOMMAND
        },
        Command {
            name: "acl|whoami",
            arity: 2,
            flags: OPEN,
            summary: "Tells the name of the connection's user.",
            handler: Handler::Session,
            ..SUBCOMMAND
        },
    ],
    handler: Handler::Container,
    ..BASE
}];
