//! Transactions.

use super::{BASE, arg, block, categories, flags, key, key_flags, range};
use crate::command::{Command, Group, Handler, ScriptPolicy, idempotent_retries};

pub(super) static TRANSACTIONS: &[Command] = &[
    Command {
        name: "once",
        level: 6,
        arity: -1,
        flags: flags!(WRITE NOSCRIPT BLOCKING MOVABLEKEYS),
        blocks: Some(idempotent_retries::inner_may_block),
        categories: categories!(TRANSACTION),
        since: "9.0.0",
        complexity: "That of the command",
        summary: "Carries a command out once, however often it is sent; alone it begins a session.",
        group: Group::Transactions,
        arguments: &[block(
            "call",
            &[
                arg("session", "integer"),
                arg("number", "integer"),
                arg("command", "string"),
                arg("arg", "string").optional().multiple(),
            ],
        )
        .optional()],
        script: ScriptPolicy::Refused,
        handler: Handler::Write(idempotent_retries::once),
        ..BASE
    },
    Command {
        name: "oncerestore",
        level: 8,
        arity: 5,
        flags: flags!(WRITE DENYOOM),
        categories: categories!(TRANSACTION DANGEROUS),
        since: "9.0.0",
        summary: "Records a ONCE request of a lost timeline, and reports whether it is new.",
        group: Group::Transactions,
        arguments: &[
            arg("session", "integer"),
            arg("number", "integer"),
            arg("user", "string"),
            arg("hash", "string"),
        ],
        handler: Handler::Write(idempotent_retries::restore_request),
        ..BASE
    },
    Command {
        name: "discard",
        arity: 1,
        flags: flags!(NOSCRIPT LOADING STALE FAST ALLOW_BUSY),
        categories: categories!(TRANSACTION),
        since: "2.0.0",
        complexity: "O(N) in the number of commands queued",
        summary: "Drops the transaction.",
        group: Group::Transactions,
        script: ScriptPolicy::Refused,
        handler: Handler::Session,
        ..BASE
    },
    Command {
        name: "exec",
        arity: 1,
        flags: flags!(NOSCRIPT LOADING STALE SKIP_SLOWLOG),
        categories: categories!(TRANSACTION),
        since: "1.2.0",
        complexity: "That of the commands queued",
        summary: "Carries out the transaction.",
        group: Group::Transactions,
        script: ScriptPolicy::Refused,
        handler: Handler::Session,
        ..BASE
    },
    Command {
        name: "multi",
        arity: 1,
        flags: flags!(NOSCRIPT LOADING STALE FAST ALLOW_BUSY),
        categories: categories!(TRANSACTION),
        since: "1.2.0",
        summary: "Begins a transaction.",
        group: Group::Transactions,
        script: ScriptPolicy::Refused,
        handler: Handler::Session,
        ..BASE
    },
    Command {
        name: "unwatch",
        arity: 1,
        flags: flags!(NOSCRIPT LOADING STALE FAST ALLOW_BUSY),
        categories: categories!(TRANSACTION),
        since: "2.2.0",
        summary: "Forgets the watched keys.",
        group: Group::Transactions,
        script: ScriptPolicy::Refused,
        handler: Handler::Session,
        ..BASE
    },
    Command {
        name: "watch",
        arity: -2,
        flags: flags!(NOSCRIPT LOADING STALE FAST ALLOW_BUSY),
        keys: &[range(1, -1, 1, key_flags!(RO))],
        categories: categories!(TRANSACTION),
        since: "2.2.0",
        complexity: "O(1) for each key",
        summary: "Makes the next transaction depend on keys staying as they are.",
        group: Group::Transactions,
        arguments: &[key("key", 0).multiple()],
        script: ScriptPolicy::Refused,
        handler: Handler::Session,
        ..BASE
    },
];
