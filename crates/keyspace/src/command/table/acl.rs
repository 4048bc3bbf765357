//! Access control.

use super::*;
use crate::command::server::acl;

const ACL: Family = Family::new(Group::Server, categories!(), props!(NOT_PIPELINED));

const NO_ACL_FILE: &str = "Fails, as in Redis without an ACL file. Users are stored in the Raft log, and are \
     durable when ACL SETUSER replies.";

/// The flags of the non-administrative subcommands.
const OPEN: Flags = flags!(NOSCRIPT LOADING STALE);

/// The flags of the administrative subcommands.
const ADMIN: Flags = flags!(ADMIN NOSCRIPT LOADING STALE);

pub(super) static COMMANDS: &[Command] = &[container(ACL, "acl", flags!(), ACL_SUBCOMMANDS)
    .since("6.0.0")
    .summary("Container for commands about users and what they may do.")];

static ACL_SUBCOMMANDS: &[Command] = &[
    read(ACL, "acl|cat", -2, OPEN, Cost::estimated(estimates::command_names), acl::cat)
        .since("6.0.0")
        .summary("Lists the categories of commands, or the commands of one.")
        .arguments(&[arg("category", "string").optional()])
        .note("Commands are listed in the order of the command table."),
    write(ACL, "acl|deluser", -3, ADMIN, Effects::SERVER_STATE, Cost::REMOVAL, acl::deluser)
        .props(props!(PRIMARY_REGION AUDITED))
        .since("6.0.0")
        .complexity("O(N) in the number of users")
        .summary("Deletes users and closes their connections, on every node.")
        .arguments(&[arg("username", "string").multiple()])
        .note("Takes effect on each node as soon as that node applies the command."),
    read(ACL, "acl|dryrun", -4, ADMIN, Cost::REPLY, acl::dryrun)
        .nested(Nested::Inspected(3))
        .since("7.0.0")
        .summary("Tells whether a user may do what a command line says, without doing it.")
        .arguments(&[
            arg("username", "string"),
            arg("command", "string"),
            arg("arg", "string").optional().multiple(),
        ]),
    session(ACL, "acl|genpass", -2, OPEN)
        .since("6.0.0")
        .summary("Makes a password that nobody can guess.")
        .arguments(&[arg("bits", "integer").optional()]),
    read(ACL, "acl|getuser", 3, ADMIN, Cost::REPLY, acl::getuser)
        .since("6.0.0")
        .complexity("O(N) in the number of rules of the user")
        .summary("Tells the rules of a user, part by part.")
        .arguments(&[arg("username", "string")]),
    session(ACL, "acl|help", 2, flags!(LOADING STALE)).since("6.0.0").summary("Lists the subcommands."),
    read(ACL, "acl|list", 2, ADMIN, Cost::REPLY, acl::list)
        .since("6.0.0")
        .complexity("O(N) in the number of users")
        .summary("Tells the rules of all users, a line for each."),
    session(ACL, "acl|load", 2, ADMIN)
        .props(props!(AUDITED))
        .since("6.0.0")
        .complexity("O(N) in the number of users")
        .summary("Fails: users are in the log, not in a file.")
        .note(NO_ACL_FILE),
    session(ACL, "acl|log", -2, ADMIN)
        .since("6.0.0")
        .complexity("O(N) in the number of entries told")
        .summary("Tells what was refused lately on this node.")
        .arguments(&[one_of("operation", &[arg("count", "integer"), token("reset", "RESET")]).optional()])
        .note("Shows the denials on this node. Names and keys are truncated to 1024 bytes."),
    session(ACL, "acl|save", 2, ADMIN)
        .since("6.0.0")
        .complexity("O(N) in the number of users")
        .summary("Fails: users are in the log, not in a file.")
        .note(NO_ACL_FILE),
    write(ACL, "acl|setuser", -3, ADMIN, Effects::SERVER_STATE, Cost::ARGUMENTS, acl::setuser)
        .props(props!(PRIMARY_REGION AUDITED))
        .secrets(Secrets::AclRules)
        .since("6.0.0")
        .complexity("O(N) in the number of rules")
        .summary("Makes or changes a user, on every node.")
        .arguments(&[arg("username", "string"), arg("rule", "string").optional().multiple()])
        .note(
            "Takes effect on every node at the same Raft log entry, which contains passwords only as \
             SHA-256 hashes. A user's rules may take up to 1 MiB. Rules may name Redis commands that Quorate \
             does not implement.",
        ),
    read(ACL, "acl|users", 2, ADMIN, Cost::REPLY, acl::users)
        .since("6.0.0")
        .complexity("O(N) in the number of users")
        .summary("Lists the names of all users."),
    session(ACL, "acl|whoami", 2, OPEN).since("6.0.0").summary("Tells the name of the connection's user."),
];
