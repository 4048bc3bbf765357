//! Server commands.

use super::*;
use crate::command::generic::databases;
use crate::command::scripts::node_queries;
use crate::command::server::{connection, introspect};

const SERVER: Family = Family::new(Group::Server, categories!(), props!());
const COMMAND: Family = Family::new(Group::Server, categories!(CONNECTION), props!(WHILE_LOADING));
const QUORATE: Family = Family::new(Group::Cluster, categories!(), props!(IGNORES_PAUSE));

const DATABASES: Effects = Effects::VALUE.split(Split::AllShards(|_| false)).merge(Merge::Overwrites);

const FLUSH: &str = "ASYNC and SYNC behave the same: memory is freed incrementally. \
     [SLOTS](quorate-commands.md#flushall-flushdb) limits it to some slots.";
const BEFORE_AUTH: Flags = flags!(NOSCRIPT LOADING STALE NO_AUTH NO_MULTI SKIP_MONITOR);

const FLUSH_OPTIONS: &[Argument] = &[
    one_of("async", &[token("async", "ASYNC"), token("sync", "SYNC")]).optional(),
    block("range", &[arg("first-slot", "integer"), arg("last-slot", "integer")])
        .after("SLOTS")
        .optional()
        .multiple(),
    token("dropindexes", "DROPINDEXES").optional().level(8),
];

pub(super) static COMMANDS: &[Command] = &[
    session(SERVER, "bgrewriteaof", 1, flags!(ADMIN NOSCRIPT NO_ASYNC_LOADING))
        .summary("Has the node write a snapshot, which replaces the beginning of its log.")
        .note("Like BGSAVE: takes a snapshot and compacts the Raft log."),
    session(SERVER, "bgsave", -1, flags!(ADMIN NOSCRIPT NO_ASYNC_LOADING))
        .summary("Has the node write a snapshot.")
        .arguments(&[token("schedule", "SCHEDULE").optional()])
        .note(
            "Takes a snapshot on this node, like those that it takes automatically. `LASTSAVE` shows when \
             it is done.",
        ),
    connection(
        COMMAND,
        "command",
        -1,
        flags!(LOADING STALE),
        Cost::estimated(estimates::command_table),
        introspect::command,
    )
    .subcommands(COMMAND_SUBCOMMANDS)
    .since("2.8.13")
    .complexity("O(N) in the number of commands")
    .summary("Describes all commands.")
    .tips(&["nondeterministic_output_order"]),
    container(SERVER, "config", flags!(), CONFIG_SUBCOMMANDS)
        .since("2.0.0")
        .summary("Container for commands about parameters."),
    read(SERVER, "dbsize", 1, flags!(READONLY FAST), Cost::REPLY, databases::dbsize)
        .categories(categories!(KEYSPACE))
        .props(props!(ALL_KEYS NOT_QUICK))
        .scans(KeyScan::Count)
        .summary("Counts the keys of the database.")
        .tips(&["request_policy:all_shards", "response_policy:agg_sum"])
        .note("Expired keys are not counted."),
    write(
        SERVER,
        "flushall",
        -1,
        flags!(WRITE),
        DATABASES.change(Change::FlushAll),
        Cost::REPLY.stores_nothing(),
        databases::flushall,
    )
    .categories(categories!(KEYSPACE DANGEROUS))
    .props(props!(ALL_KEYS NEEDS_USER AUDITED FREES_DISK))
    .summary("Removes all keys of all databases.")
    .tips(&["request_policy:all_shards", "response_policy:all_succeeded"])
    .arguments(FLUSH_OPTIONS)
    .note(FLUSH),
    write(
        SERVER,
        "flushdb",
        -1,
        flags!(WRITE),
        DATABASES.change(Change::FlushDb),
        Cost::REPLY.stores_nothing(),
        databases::flushdb,
    )
    .categories(categories!(KEYSPACE DANGEROUS))
    .props(props!(ALL_KEYS NEEDS_USER AUDITED FREES_DISK))
    .summary("Removes all keys of the database.")
    .tips(&["request_policy:all_shards", "response_policy:all_succeeded"])
    .arguments(FLUSH_OPTIONS)
    .note(FLUSH),
    session(SERVER, "info", -1, flags!(LOADING STALE))
        .categories(categories!(DANGEROUS))
        .props(props!(ALL_KEYS WHILE_LOADING IGNORES_PAUSE NO_DATA READY_CHECK))
        .in_scripts(node_queries::info)
        .summary("Tells how the server fares.")
        .tips(&["nondeterministic_output", "request_policy:all_shards", "response_policy:special"])
        .arguments(&[arg("section", "string").optional().multiple()])
        .note(
            "Has the sections and fields of Redis 7.2; fields that do not apply are 0. Quorate's own fields \
             start with `quorate_`. `used_memory` includes the in-memory part of the Raft log (most of \
             `mem_not_counted_for_evict`). `rdb_changes_since_last_save` counts commands. The `rdb_` and \
             `aof_` fields describe snapshots and the Raft log. The `sync_` fields describe Redis replicas. \
             A node does not measure these, and reports 0: the fields about forks, the event loop, reply \
             buffers and the expiry cycle, `total_reads_processed`, `total_writes_processed`, the \
             `io_threaded_` fields, the time above `maxmemory`, the progress of a snapshot, the \
             defragmentation of whole keys, and replication input and rates.",
        ),
    session(SERVER, "lastsave", 1, flags!(LOADING STALE FAST))
        .categories(categories!(ADMIN DANGEROUS))
        .in_scripts(node_queries::lastsave)
        .summary("Tells when the node has last finished a snapshot.")
        .tips(&["nondeterministic_output"])
        .note("The time of this node's last snapshot, or of its start."),
    container(SERVER, "quorate", flags!(), QUORATE_SUBCOMMANDS)
        .since("7.2.0")
        .summary("Container for what Redis does not have."),
    session(SERVER, "role", 1, flags!(NOSCRIPT LOADING STALE FAST))
        .categories(categories!(DANGEROUS ADMIN))
        .props(props!(WHILE_LOADING))
        .since("2.8.12")
        .summary("Tells the part this node plays in replication.")
        .note("The leader reports `master`, other nodes report `slave`. Offsets are Raft log indexes."),
    session(SERVER, "save", 1, flags!(ADMIN NOSCRIPT NO_ASYNC_LOADING NO_MULTI))
        .complexity("O(N) in the size of the state")
        .summary("Has the node write a snapshot, and waits for it.")
        .note("Like BGSAVE, but waits until the snapshot is complete."),
    session(SERVER, "shutdown", -1, flags!(ADMIN NOSCRIPT LOADING STALE NO_MULTI ALLOW_BUSY))
        .props(props!(AUDITED ON_WITNESS PINS))
        .summary("Stops the node after handing over its leadership.")
        .arguments(&[
            one_of("nosave_save", &[token("nosave", "NOSAVE"), token("save", "SAVE")]).optional(),
            token("now", "NOW").optional(),
            token("force", "FORCE").optional(),
            token("abort", "ABORT").optional(),
        ])
        .note(
            "Transfers leadership first. SAVE, NOSAVE, NOW and FORCE are ignored, and there is never a \
             shutdown to ABORT. Not allowed in MULTI.",
        ),
    write(
        SERVER,
        "swapdb",
        3,
        flags!(WRITE FAST),
        DATABASES.change(Change::SwapDb),
        Cost::estimated(estimates::swap).stores_nothing(),
        databases::swapdb,
    )
    .categories(categories!(KEYSPACE DANGEROUS))
    .props(props!(ALL_KEYS AUDITED))
    .since("4.0.0")
    .summary("Exchanges two databases.")
    .arguments(&[arg("index1", "integer"), arg("index2", "integer")]),
    connection(SERVER, "time", 1, flags!(LOADING STALE FAST), Cost::ARGUMENTS, connection::time)
        .props(props!(OWN_KEYS_ONLY ON_WITNESS NO_DATA))
        .since("2.6.0")
        .summary("Tells the server's time.")
        .tips(&["nondeterministic_output"])
        .note(
            "Returns the node's clock. In a transaction or script, returns the time of the Raft log entry.",
        ),
];

static COMMAND_SUBCOMMANDS: &[Command] = &[
    connection(COMMAND, "command|count", 2, flags!(LOADING STALE), Cost::REPLY, introspect::command_count)
        .since("2.8.13")
        .summary("Counts the commands."),
    connection(
        COMMAND,
        "command|docs",
        -2,
        flags!(LOADING STALE),
        Cost::estimated(estimates::command_table),
        introspect::command_docs,
    )
    .since("7.0.0")
    .complexity("O(N) in the number of commands asked for")
    .summary("Documents commands.")
    .tips(&["nondeterministic_output_order"])
    .arguments(&[arg("command-name", "string").optional().multiple()]),
    connection(
        COMMAND,
        "command|getkeys",
        -3,
        flags!(LOADING STALE),
        Cost::REPLY,
        introspect::command_getkeys,
    )
    .nested(Nested::Inspected(2))
    .since("2.8.13")
    .complexity("O(N) in the number of arguments")
    .summary("Names the keys of a command line."),
    connection(
        COMMAND,
        "command|getkeysandflags",
        -3,
        flags!(LOADING STALE),
        Cost::REPLY,
        introspect::command_getkeysandflags,
    )
    .nested(Nested::Inspected(2))
    .since("7.0.0")
    .complexity("O(N) in the number of arguments")
    .summary("Names the keys of a command line and what becomes of them."),
    connection(COMMAND, "command|help", 2, flags!(LOADING STALE), Cost::REPLY, introspect::command_help)
        .since("5.0.0")
        .summary("Lists the subcommands."),
    connection(
        COMMAND,
        "command|info",
        -2,
        flags!(LOADING STALE),
        Cost::estimated(estimates::command_table),
        introspect::command_info,
    )
    .since("2.8.13")
    .complexity("O(N) in the number of commands asked for")
    .summary("Describes commands.")
    .tips(&["nondeterministic_output_order"])
    .arguments(&[arg("command-name", "string").optional().multiple()]),
    connection(
        COMMAND,
        "command|list",
        -2,
        flags!(LOADING STALE),
        Cost::estimated(estimates::command_names),
        introspect::command_list,
    )
    .since("7.0.0")
    .complexity("O(N) in the number of commands")
    .summary("Lists the names of commands.")
    .tips(&["nondeterministic_output_order"])
    .arguments(&[one_of(
        "filterby",
        &[
            arg("module-name", "string").after("MODULE"),
            arg("category", "string").after("ACLCAT"),
            arg("pattern", "pattern").after("PATTERN"),
        ],
    )
    .after("FILTERBY")
    .optional()]),
];

static CONFIG_SUBCOMMANDS: &[Command] = &[
    session(SERVER, "config|get", -3, flags!(ADMIN NOSCRIPT LOADING STALE))
        .props(props!(ON_WITNESS))
        .since("2.0.0")
        .complexity("O(N) in the number of parameters named")
        .summary("Returns parameters.")
        .arguments(&[block("parameter", &[arg("parameter", "string")]).multiple()])
        .note(
            "Every Redis 7.2 parameter exists. Those that do not apply to Quorate have no effect or are \
             fixed: see [Parameters](parameters.md).",
        ),
    session(SERVER, "config|help", 2, flags!(LOADING STALE)).since("5.0.0").summary("Lists the subcommands."),
    session(SERVER, "config|resetstat", 2, flags!(ADMIN NOSCRIPT LOADING STALE))
        .since("2.0.0")
        .summary("Sets the statistics back to zero."),
    session(SERVER, "config|rewrite", 2, flags!(ADMIN NOSCRIPT LOADING STALE))
        .props(props!(AUDITED))
        .since("2.8.0")
        .summary("Writes the parameters into the configuration file.")
        .note(
            "Also writes users to the file, as `user` lines, which are used when a cluster is bootstrapped. \
             Fails without a configuration file, as in Redis.",
        ),
    session(SERVER, "config|set", -4, flags!(ADMIN NOSCRIPT LOADING STALE))
        .props(props!(EVERY_SHARD AUDITED))
        .secrets(Secrets::Parameters)
        .since("2.0.0")
        .complexity("O(N) in the number of parameters")
        .summary("Sets parameters.")
        .tips(&["request_policy:all_nodes", "response_policy:all_succeeded"])
        .arguments(&[
            block("parameter_value", &[arg("parameter", "string"), arg("value", "string")]).multiple()
        ])
        .note(
            "Cluster parameters are changed on all nodes through the Raft log. Setting a fixed parameter \
             fails with an error that gives the reason.",
        ),
];

static QUORATE_SUBCOMMANDS: &[Command] = &[
    session(QUORATE, "quorate|backup", -3, flags!(ADMIN NOSCRIPT))
        .level(6)
        .props(props!(PINS))
        .since("7.2.0")
        .summary("Hands a snapshot, or the log, out for a backup.")
        .arguments(&[arg("argument", "string").multiple()]),
    session(QUORATE, "quorate|digest", -2, flags!(LOADING STALE NOSCRIPT))
        .since("7.2.0")
        .summary("Tells the digests of the state.")
        .arguments(&[arg("argument", "string").optional().multiple()]),
    session(QUORATE, "quorate|failover", -2, flags!(ADMIN NOSCRIPT LOADING STALE))
        .props(props!(AUDITED))
        .since("7.2.0")
        .summary("Hands leadership over.")
        .arguments(&[arg("node-id", "integer").optional()]),
    session(QUORATE, "quorate|help", 2, flags!(LOADING STALE))
        .since("7.2.0")
        .summary("Lists the subcommands."),
    session(QUORATE, "quorate|hotkeys", -2, flags!(ADMIN NOSCRIPT LOADING STALE))
        .level(6)
        .since("7.2.0")
        .summary("Lists the keys that are used most, at all nodes together.")
        .arguments(&[arg("count", "integer").optional()]),
    session(QUORATE, "quorate|hotslots", -2, flags!(ADMIN NOSCRIPT LOADING STALE))
        .level(6)
        .since("7.2.0")
        .summary("Lists the slots that are used most, at all nodes together.")
        .arguments(&[arg("count", "integer").optional()]),
    session(QUORATE, "quorate|node", -2, flags!(ADMIN NOSCRIPT LOADING STALE))
        .props(props!(AUDITED REPORTS_WHILE_LOADING))
        .only_reports(|args| has_verb(args, &["list"]))
        .since("7.2.0")
        .summary("Lists, promotes, drains and removes nodes.")
        .arguments(&[arg("argument", "string").optional().multiple()]),
    session(QUORATE, "quorate|rebalance", -2, flags!(ADMIN NOSCRIPT LOADING STALE))
        .level(6)
        .props(props!(AUDITED))
        .only_reports(|args| has_verb(args, &["status"]))
        .since("7.2.0")
        .summary("Gives all shards equal shares; plans that, tells how far it is, or cancels it.")
        .arguments(&[arg("argument", "string").optional().multiple()]),
    session(QUORATE, "quorate|load", 5, flags!(ADMIN NOSCRIPT))
        .level(7)
        .since("7.2.0")
        .summary("Stores a chunk of the keys that quorate restore --keys-to has written.")
        .arguments(&[arg("restore-id", "string"), arg("number", "integer"), arg("chunk", "string")]),
    session(QUORATE, "quorate|recover", -2, flags!(ADMIN NOSCRIPT LOADING STALE))
        .level(7)
        .props(props!(AUDITED WHILE_LOADING))
        .since("7.2.0")
        .summary(
            "Lists the logs that have lost their majority; ACCEPT-LOSS continues them without the lost \
             nodes.",
        )
        .arguments(&[
            token("accept-loss", "ACCEPT-LOSS").optional(),
            arg("node-id", "integer").optional().multiple(),
        ]),
    session(QUORATE, "quorate|via", 3, BEFORE_AUTH)
        .level(6)
        .since("7.2.0")
        .summary("Says that this connection is that of a proxy's client.")
        .arguments(&[arg("local-or-remote", "string")]),
    session(QUORATE, "quorate|link", -3, BEFORE_AUTH.union(Flags::SKIP_SLOWLOG))
        .level(7)
        .props(props!(UNTIMED PINS))
        .since("7.2.0")
        .summary(
            "Carries the requests of another active-active region, which must prove region-secret first.",
        )
        .arguments(&[arg("request", "string").multiple()]),
    session(QUORATE, "quorate|position", -2, BEFORE_AUTH)
        .level(6)
        .since("7.2.0")
        .summary("Tells how far this node is, once it is as far as another one.")
        .arguments(&[arg("position", "string").optional()]),
    session(QUORATE, "quorate|snapshot", -2, flags!(NOSCRIPT))
        .level(7)
        .props(props!(READS_DATASET PINS))
        .since("7.2.0")
        .summary("Makes this connection read the whole database as it is now or was at a time, until END.")
        .arguments(&[one_of(
            "moment",
            &[token("end", "END"), block("at", &[token("at", "AT"), arg("time", "string")])],
        )
        .optional()]),
    session(QUORATE, "quorate|at", -4, flags!(NOSCRIPT))
        .level(7)
        .nested(Nested::PastRead)
        .since("7.2.0")
        .summary("Executes a read-only command on the database as it was at a time.")
        .arguments(&[
            arg("time", "string"),
            arg("command", "string"),
            arg("arg", "string").optional().multiple(),
        ]),
    session(QUORATE, "quorate|history", -3, flags!(ADMIN NOSCRIPT))
        .level(7)
        .keys(&[range(2, 0, 1, key_flags!(RO ACCESS))])
        .props(props!(IN_SNAPSHOT))
        .since("7.2.0")
        .summary("Lists the recent changes of a key: when, by which user and by which command.")
        .arguments(&[
            key("key", 0),
            block("count", &[token("count", "COUNT"), arg("count", "integer")]).optional(),
        ]),
    session(QUORATE, "quorate|region", -2, flags!(NOSCRIPT LOADING STALE))
        .level(7)
        .props(props!(AUDITED WHILE_LOADING UNTIMED))
        .only_reports(reports_on_regions)
        .since("7.2.0")
        .summary(
            "Lists the regions, their lag and their conflicts; changes the regions or their writers; or \
             waits until other regions have a write.",
        )
        .arguments(&[one_of(
            "action",
            &[
                block("switch", &[token("switch", "SWITCH"), arg("region", "string")]),
                token("status", "STATUS"),
                block("join", &[token("join", "JOIN"), arg("address", "string").multiple()]),
                token("leave", "LEAVE"),
                block(
                    "writers",
                    &[
                        token("writers", "WRITERS"),
                        arg("prefix", "string").optional(),
                        arg("region", "string").optional().multiple(),
                    ],
                ),
                block(
                    "conflicts",
                    &[
                        token("conflicts", "CONFLICTS"),
                        arg("id", "integer").after("FROM").optional(),
                        arg("pattern", "pattern").after("MATCH").optional(),
                        arg("count", "integer").after("COUNT").optional(),
                    ],
                ),
                block("takeover", &[token("takeover", "TAKEOVER"), arg("region", "string").multiple()]),
                block("remove", &[token("remove", "REMOVE"), arg("region", "string")]),
                block(
                    "wait",
                    &[token("wait", "WAIT"), arg("numregions", "integer"), arg("timeout", "integer")],
                ),
            ],
        )
        .optional()]),
    session(QUORATE, "quorate|redirect", 3, flags!(NOSCRIPT LOADING STALE))
        .level(6)
        .props(props!(NAMES_NODES))
        .since("7.2.0")
        .summary("Has this connection sent to the leaders of its keys by MOVED, or not.")
        .arguments(&[arg("on-or-off", "string")]),
    session(QUORATE, "quorate|shards", -2, flags!(NOSCRIPT LOADING STALE))
        .level(6)
        .since("7.2.0")
        .summary("Lists the shards: slots, leader, keys, bytes, commands a second; or sets their number.")
        .arguments(&[arg("count", "integer").optional()]),
    session(QUORATE, "quorate|slots", -2, flags!(ADMIN NOSCRIPT LOADING STALE))
        .level(6)
        .props(props!(AUDITED))
        .since("7.2.0")
        .summary("Lists which shard has which slots and ranges of keys, or moves some.")
        .arguments(&[arg("argument", "string").optional().multiple()]),
    session(QUORATE, "quorate|status", -2, flags!(LOADING STALE NOSCRIPT))
        .props(props!(WHILE_LOADING))
        .since("7.2.0")
        .summary("Tells the state of the shard's replicas.")
        .arguments(&[arg("argument", "string").optional().multiple()]),
    session(QUORATE, "quorate|upgrade", -2, flags!(ADMIN NOSCRIPT LOADING STALE))
        .level(6)
        .props(props!(AUDITED))
        .since("7.2.0")
        .summary("Tells the level in force and which comes next; NOW brings it into force.")
        .arguments(&[token("now", "NOW").optional()]),
];

fn has_verb(args: &[&[u8]], verbs: &[&str]) -> bool {
    args.get(2).is_some_and(|word| verbs.iter().any(|verb| word.eq_ignore_ascii_case(verb.as_bytes())))
}

fn reports_on_regions(args: &[&[u8]]) -> bool {
    args.len() < 4 && !has_verb(args, &["leave"]) || has_verb(args, &["wait", "conflicts"])
}
