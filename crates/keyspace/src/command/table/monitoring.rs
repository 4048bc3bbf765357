//! Monitoring commands, and other commands that administration tools expect.

use super::{BASE, arg, block, categories, flags, one_of, token};
use crate::command::{Argument, Categories, Command, Group, Handler, ScriptPolicy};

/// Defaults for the administrative commands.
const ADMIN: Command = Command {
    flags: flags!(ADMIN NOSCRIPT LOADING STALE),
    group: Group::Server,
    script: ScriptPolicy::Refused,
    ..BASE
};
const ALL_NODES: &[&str] =
    &["nondeterministic_output", "request_policy:all_nodes", "response_policy:special"];
const RESET_ON_ALL_NODES: &[&str] = &["request_policy:all_nodes", "response_policy:all_succeeded"];
/// Defaults for the SLOWLOG subcommands, which scripts may call.
const SLOWLOG_BASE: Command =
    Command { flags: flags!(ADMIN LOADING STALE), script: ScriptPolicy::Allowed, ..ADMIN };
const PRIMARY: &[Argument] = &[one_of(
    "args",
    &[
        block("host-port", &[arg("host", "string"), arg("port", "integer")]),
        block("no-one", &[token("no", "NO"), token("one", "ONE")]),
    ],
)];
const NONE: Categories = categories!();

const fn help(name: &'static str, since: &'static str) -> Command {
    Command {
        name,
        arity: 2,
        flags: flags!(LOADING STALE),
        categories: NONE,
        since,
        summary: "Lists the subcommands.",
        group: Group::Server,
        ..BASE
    }
}

pub(super) static MONITORING: &[Command] = &[
    Command {
        name: "commandlog",
        level: 7,
        arity: -2,
        since: "8.1.0",
        complexity: "Depends on subcommand.",
        summary: "Container for the logs of slow commands, large requests and large replies.",
        group: Group::Server,
        subcommands: COMMANDLOG,
        handler: Handler::Container,
        ..BASE
    },
    Command {
        name: "hotkeys",
        level: 7,
        arity: -2,
        since: "8.6.0",
        complexity: "Depends on subcommand.",
        summary: "Container for tracking the keys that cost this node most.",
        group: Group::Server,
        subcommands: HOTKEYS,
        handler: Handler::Container,
        ..BASE
    },
    Command {
        name: "failover",
        arity: -1,
        flags: flags!(ADMIN NOSCRIPT STALE),
        since: "6.2.0",
        summary: "Hands leadership over.",
        arguments: &[
            block(
                "target",
                &[arg("host", "string"), arg("port", "integer"), token("force", "FORCE").optional()],
            )
            .after("TO")
            .optional(),
            token("abort", "ABORT").optional(),
            arg("milliseconds", "integer").after("TIMEOUT").optional(),
        ],
        ..ADMIN
    },
    Command {
        name: "latency",
        arity: -2,
        since: "2.8.13",
        complexity: "Depends on subcommand.",
        summary: "Container for what is known of delays.",
        group: Group::Server,
        subcommands: LATENCY,
        handler: Handler::Container,
        ..BASE
    },
    Command {
        name: "lolwut",
        arity: -1,
        flags: flags!(READONLY FAST),
        since: "5.0.0",
        summary: "Draws a picture and tells the version.",
        group: Group::Server,
        arguments: &[arg("version", "integer").after("VERSION").optional()],
        ..BASE
    },
    Command {
        name: "module",
        arity: -2,
        since: "4.0.0",
        complexity: "Depends on subcommand.",
        summary: "Container for commands about modules, which there are none of.",
        group: Group::Server,
        subcommands: &[
            help("module|help", "5.0.0"),
            Command {
                name: "module|list",
                arity: 2,
                flags: flags!(ADMIN NOSCRIPT),
                since: "4.0.0",
                summary: "Lists the modules: none.",
                tips: &["nondeterministic_output_order"],
                ..ADMIN
            },
        ],
        handler: Handler::Container,
        ..BASE
    },
    Command {
        name: "monitor",
        arity: 1,
        since: "1.0.0",
        summary: "Shows all commands that the node is given.",
        ..ADMIN
    },
    Command {
        name: "replicaof",
        arity: 3,
        flags: flags!(ADMIN NOSCRIPT STALE NO_ASYNC_LOADING),
        since: "5.0.0",
        summary: "Takes NO ONE: a node follows the log of its cluster.",
        arguments: PRIMARY,
        ..ADMIN
    },
    Command {
        name: "slaveof",
        arity: 3,
        flags: flags!(ADMIN NOSCRIPT STALE NO_ASYNC_LOADING),
        since: "1.0.0",
        summary: "Takes NO ONE: a node follows the log of its cluster.",
        arguments: PRIMARY,
        ..ADMIN
    },
    Command {
        name: "slowlog",
        arity: -2,
        since: "2.2.12",
        complexity: "Depends on subcommand.",
        summary: "Container for the commands that took long.",
        group: Group::Server,
        subcommands: SLOWLOG,
        handler: Handler::Container,
        ..BASE
    },
];

const LATENCY: &[Command] = &[
    Command {
        name: "latency|doctor",
        arity: 2,
        since: "2.8.13",
        summary: "Says in words what took long, and what to do about it.",
        tips: ALL_NODES,
        ..ADMIN
    },
    Command {
        name: "latency|graph",
        arity: 3,
        since: "2.8.13",
        summary: "Draws the delays of an event.",
        tips: ALL_NODES,
        arguments: &[arg("event", "string")],
        ..ADMIN
    },
    help("latency|help", "2.8.13"),
    Command {
        name: "latency|histogram",
        arity: -2,
        since: "7.0.0",
        complexity: "O(N) in the number of commands",
        summary: "Tells how the times of commands are distributed.",
        tips: ALL_NODES,
        arguments: &[arg("command", "string").optional().multiple()],
        ..ADMIN
    },
    Command {
        name: "latency|history",
        arity: 3,
        since: "2.8.13",
        summary: "Lists the delays of an event.",
        tips: ALL_NODES,
        arguments: &[arg("event", "string")],
        ..ADMIN
    },
    Command {
        name: "latency|latest",
        arity: 2,
        since: "2.8.13",
        summary: "Tells the latest delay of each event.",
        tips: ALL_NODES,
        ..ADMIN
    },
    Command {
        name: "latency|reset",
        arity: -2,
        since: "2.8.13",
        summary: "Forgets the delays of events.",
        tips: RESET_ON_ALL_NODES,
        arguments: &[arg("event", "string").optional().multiple()],
        ..ADMIN
    },
];

const SLOWLOG: &[Command] = &[
    Command {
        name: "slowlog|get",
        arity: -2,
        since: "2.2.12",
        complexity: "O(N) in the number of entries returned",
        summary: "Lists the newest commands that took long.",
        tips: &["request_policy:all_nodes", "nondeterministic_output"],
        arguments: &[arg("count", "integer").optional()],
        ..SLOWLOG_BASE
    },
    help("slowlog|help", "6.2.0"),
    Command {
        name: "slowlog|len",
        arity: 2,
        since: "2.2.12",
        summary: "Counts the commands that took long.",
        tips: &["request_policy:all_nodes", "response_policy:agg_sum", "nondeterministic_output"],
        ..SLOWLOG_BASE
    },
    Command {
        name: "slowlog|reset",
        arity: 2,
        since: "2.2.12",
        complexity: "O(N) in the number of entries",
        summary: "Forgets the commands that took long.",
        tips: RESET_ON_ALL_NODES,
        ..SLOWLOG_BASE
    },
];

const COMMANDLOG_BASE: Command = Command { level: 7, since: "8.1.0", ..ADMIN };
const COMMANDLOG_TYPE: Argument = one_of(
    "type",
    &[token("slow", "SLOW"), token("large-request", "LARGE-REQUEST"), token("large-reply", "LARGE-REPLY")],
);

const COMMANDLOG: &[Command] = &[
    Command {
        name: "commandlog|get",
        arity: 4,
        complexity: "O(N) in the number of entries returned",
        summary: "Returns the newest entries of a log.",
        tips: &["request_policy:all_nodes", "nondeterministic_output"],
        arguments: &[arg("count", "integer"), COMMANDLOG_TYPE],
        ..COMMANDLOG_BASE
    },
    Command { level: 7, ..help("commandlog|help", "8.1.0") },
    Command {
        name: "commandlog|len",
        arity: 3,
        summary: "Counts the entries of a log.",
        tips: &["request_policy:all_nodes", "response_policy:agg_sum", "nondeterministic_output"],
        arguments: &[COMMANDLOG_TYPE],
        ..COMMANDLOG_BASE
    },
    Command {
        name: "commandlog|reset",
        arity: 3,
        complexity: "O(N) in the number of entries",
        summary: "Removes all entries of a log.",
        tips: RESET_ON_ALL_NODES,
        arguments: &[COMMANDLOG_TYPE],
        ..COMMANDLOG_BASE
    },
];

const HOTKEYS_BASE: Command = Command {
    level: 7,
    arity: 2,
    flags: flags!(ADMIN NOSCRIPT),
    since: "8.6.0",
    tips: &["request_policy:special"],
    ..ADMIN
};

const HOTKEYS: &[Command] = &[
    Command {
        name: "hotkeys|get",
        complexity: "O(N) in the number of tracked keys",
        summary: "Returns the keys with the most execution time and network traffic.",
        tips: &["nondeterministic_output", "request_policy:special", "response_policy:special"],
        ..HOTKEYS_BASE
    },
    Command { level: 7, ..help("hotkeys|help", "8.6.1") },
    Command { name: "hotkeys|reset", summary: "Discards the results.", ..HOTKEYS_BASE },
    Command {
        name: "hotkeys|start",
        arity: -2,
        summary: "Starts tracking the keys of this node's clients.",
        arguments: &[
            block(
                "metrics",
                &[arg("count", "integer"), token("cpu", "CPU").optional(), token("net", "NET").optional()],
            )
            .after("METRICS"),
            arg("k", "integer").after("COUNT").optional(),
            arg("seconds", "integer").after("DURATION").optional(),
            arg("ratio", "integer").after("SAMPLE").optional(),
            block("slots", &[arg("count", "integer"), arg("slot", "integer").multiple()])
                .after("SLOTS")
                .optional(),
        ],
        ..HOTKEYS_BASE
    },
    Command { name: "hotkeys|stop", summary: "Stops tracking, and keeps the results.", ..HOTKEYS_BASE },
];
