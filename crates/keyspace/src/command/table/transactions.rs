//! Transactions.

use super::*;
use crate::command::patterns::idempotent_retries;
use crate::command::server::connection::atomic;

const TRANSACTIONS: Family = Family::new(Group::Transactions, categories!(TRANSACTION), props!());

pub(super) static COMMANDS: &[Command] = &[
    write(
        TRANSACTIONS,
        "once",
        -1,
        flags!(WRITE NOSCRIPT BLOCKING MOVABLEKEYS),
        Effects::IMPLICIT,
        Cost::REMOVAL,
        idempotent_retries::once,
    )
    .level(6)
    .blocks(idempotent_retries::inner_may_block)
    .props(props!(NEEDS_OWNER LARGE_REPLY))
    .nested(Nested::Once)
    .since("9.0.0")
    .complexity("That of the command")
    .summary("Carries a command out once, however often it is sent; alone it begins a session.")
    .arguments(&[block(
        "call",
        &[
            arg("session", "integer"),
            arg("number", "integer"),
            arg("command", "string"),
            arg("arg", "string").optional().multiple(),
        ],
    )
    .optional()])
    .note("Quorate extension: see [idempotent retries](../guides/idempotent-retries.md)."),
    write(
        TRANSACTIONS,
        "oncerestore",
        5,
        flags!(WRITE DENYOOM),
        Effects::VALUE,
        Cost::ARGUMENTS,
        idempotent_retries::restore_request,
    )
    .level(8)
    .categories(categories!(TRANSACTION DANGEROUS))
    .props(props!(STORES_MUCH))
    .since("9.0.0")
    .summary("Records a ONCE request of a lost timeline, and reports whether it is new.")
    .arguments(&[
        arg("session", "integer"),
        arg("number", "integer"),
        arg("user", "string"),
        arg("hash", "string"),
    ])
    .note("Quorate extension: see [lost writes](../operations/lost-writes.md)."),
    connection(TRANSACTIONS, "atomic", 1, flags!(NOSCRIPT FAST), Cost::ARGUMENTS, atomic)
        .level(8)
        .categories(categories!(TRANSACTION QUEUE))
        .props(props!(ROLLS_BACK NO_DATA))
        .since("9.0.0")
        .summary("Discards its transaction if one of the commands fails.")
        .note("Quorate extension: see [ATOMIC](quorate-commands.md#atomic)."),
    session(TRANSACTIONS, "discard", 1, flags!(NOSCRIPT LOADING STALE FAST ALLOW_BUSY))
        .props(props!(NOT_QUEUED))
        .control(Control::Discard)
        .since("2.0.0")
        .complexity("O(N) in the number of commands queued")
        .summary("Drops the transaction."),
    session(TRANSACTIONS, "exec", 1, flags!(NOSCRIPT LOADING STALE SKIP_SLOWLOG))
        .props(props!(NOT_QUEUED LARGE_REPLY))
        .control(Control::Exec)
        .since("1.2.0")
        .complexity("That of the commands queued")
        .summary("Carries out the transaction.")
        .note(
            "The transaction takes effect atomically. An UNKNOWN error means that its outcome is not known.",
        ),
    session(TRANSACTIONS, "multi", 1, flags!(NOSCRIPT LOADING STALE FAST ALLOW_BUSY))
        .props(props!(NOT_QUEUED SETS_UP))
        .control(Control::Multi)
        .since("1.2.0")
        .summary("Begins a transaction."),
    session(TRANSACTIONS, "unwatch", 1, flags!(NOSCRIPT LOADING STALE FAST ALLOW_BUSY))
        .control(Control::Unwatch)
        .since("2.2.0")
        .summary("Forgets the watched keys."),
    session(TRANSACTIONS, "watch", -2, flags!(NOSCRIPT LOADING STALE FAST ALLOW_BUSY))
        .keys(&[range(1, -1, 1, key_flags!(RO))])
        .props(props!(NOT_QUEUED NOT_IN_SNAPSHOT SETS_UP))
        .control(Control::Watch)
        .since("2.2.0")
        .complexity("O(1) for each key")
        .summary("Makes the next transaction depend on keys staying as they are.")
        .arguments(&[key("key", 0).multiple()])
        .note(
            "Remains valid across failovers and restarts. In rare cases (two keys share a deletion marker) \
             a transaction is aborted unnecessarily.",
        ),
];
