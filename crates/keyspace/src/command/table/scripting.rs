//! Scripts and functions.

use super::*;
use crate::command::scripts::{functions, scripting};

const LUA: Family = Family::new(Group::Scripting, categories!(SCRIPTING), props!());

/// Other shards may still have scripts that shard 0 has dropped.
const FLUSH_SCRIPTS: Effects = Effects::SERVER_STATE.split(Split::AllShards(|args| args.len() == 2));
const MAY_WRITE: Flags = flags!(NOSCRIPT STALE SKIP_MONITOR MAY_REPLICATE NO_MANDATORY_KEYS MOVABLEKEYS);
const ONLY_READS: Flags = flags!(READONLY NOSCRIPT STALE SKIP_MONITOR NO_MANDATORY_KEYS MOVABLEKEYS);

/// The keys of a script, counted by `numkeys`.
const fn script_keys(flags: KeyFlags) -> KeySpec {
    KeySpec { flags, begin: BeginSearch::Index(2), find: FindKeys::KeyNum { number: 0, first: 1, step: 1 } }
}

const FLUSH_MODE: Argument =
    one_of("flush-type", &[token("async", "ASYNC"), token("sync", "SYNC")]).optional();

macro_rules! call_arguments {
    ($what:literal) => {
        &[
            arg($what, "string"),
            arg("numkeys", "integer"),
            key("key", 0).optional().multiple(),
            arg("arg", "string").optional().multiple(),
        ]
    };
}

pub(super) static COMMANDS: &[Command] = &[
    write(LUA, "eval", -3, MAY_WRITE, Effects::IMPLICIT, Cost::SCRIPT, scripting::eval)
        .keys(&[script_keys(key_flags!(RW ACCESS UPDATE))])
        .props(props!(STORES_MUCH))
        .nested(Nested::Script(ScriptSource::Text))
        .since("2.6.0")
        .complexity("That of the script")
        .summary("Runs a script.")
        .arguments(call_arguments!("script"))
        .note(
            "A script fails when it exceeds `script-steps-max` instructions or `script-memory-max` bytes; \
             the limits are the same on every node. Time is frozen while it runs, random numbers are seeded \
             from the Raft log, and memory addresses are never visible.",
        ),
    write(LUA, "evalsha", -3, MAY_WRITE, Effects::IMPLICIT, Cost::SCRIPT, scripting::evalsha)
        .keys(&[script_keys(key_flags!(RW ACCESS UPDATE))])
        .props(props!(STORES_MUCH))
        .nested(Nested::Script(ScriptSource::Sha))
        .since("2.6.0")
        .complexity("That of the script")
        .summary("Runs a script that is known already.")
        .arguments(call_arguments!("sha1")),
    write(LUA, "eval_ro", -3, ONLY_READS, Effects::IMPLICIT, Cost::SCRIPT, scripting::eval_ro)
        .keys(&[script_keys(key_flags!(RO ACCESS))])
        .nested(Nested::Script(ScriptSource::Text))
        .since("7.0.0")
        .complexity("That of the script")
        .summary("Runs a script that may only read.")
        .arguments(call_arguments!("script")),
    write(LUA, "evalsha_ro", -3, ONLY_READS, Effects::IMPLICIT, Cost::SCRIPT, scripting::evalsha_ro)
        .keys(&[script_keys(key_flags!(RO ACCESS))])
        .nested(Nested::Script(ScriptSource::Sha))
        .since("7.0.0")
        .complexity("That of the script")
        .summary("Runs a script that is known already and may only read.")
        .arguments(call_arguments!("sha1")),
    write(LUA, "fcall", -3, MAY_WRITE, Effects::IMPLICIT, Cost::SCRIPT, functions::fcall)
        .keys(&[script_keys(key_flags!(RW ACCESS UPDATE))])
        .props(props!(STORES_MUCH))
        .nested(Nested::Script(ScriptSource::Function))
        .since("7.0.0")
        .complexity("That of the script")
        .summary("Calls a function.")
        .arguments(call_arguments!("function")),
    write(LUA, "fcall_ro", -3, ONLY_READS, Effects::IMPLICIT, Cost::SCRIPT, functions::fcall_ro)
        .keys(&[script_keys(key_flags!(RO ACCESS))])
        .nested(Nested::Script(ScriptSource::Function))
        .since("7.0.0")
        .complexity("That of the script")
        .summary("Calls a function that only reads.")
        .arguments(call_arguments!("function")),
    container(LUA, "script", flags!(), SCRIPT_SUBCOMMANDS)
        .categories(categories!())
        .props(props!(SCRIPT_CACHE))
        .since("2.6.0")
        .complexity("That of the subcommand")
        .summary("Container of the commands about scripts."),
    container(LUA, "function", flags!(), FUNCTION_SUBCOMMANDS)
        .categories(categories!())
        .since("7.0.0")
        .complexity("That of the subcommand")
        .summary("Container of the commands about functions."),
];

static SCRIPT_SUBCOMMANDS: &[Command] = &[
    read(LUA, "script|exists", -3, flags!(NOSCRIPT), Cost::REPLY, scripting::script_exists)
        .props(props!(FIRST_SHARD))
        .since("2.6.0")
        .complexity("O(N) in the number of scripts asked for")
        .summary("Says which scripts are known.")
        .tips(&["request_policy:all_shards", "response_policy:agg_logical_and"])
        .arguments(&[arg("sha1", "string").multiple()]),
    write(LUA, "script|flush", -2, flags!(NOSCRIPT), FLUSH_SCRIPTS, Cost::REMOVAL, scripting::script_flush)
        .since("2.6.0")
        .complexity("O(N) in the number of scripts")
        .summary("Forgets all scripts.")
        .tips(&["request_policy:all_nodes", "response_policy:all_succeeded"])
        .arguments(&[FLUSH_MODE])
        .note("ASYNC and SYNC behave the same."),
    connection(LUA, "script|help", 2, flags!(LOADING STALE), Cost::REPLY, scripting::script_help)
        .since("5.0.0")
        .summary("Lists the subcommands."),
    connection(LUA, "script|kill", 2, flags!(NOSCRIPT ALLOW_BUSY), Cost::REPLY, scripting::kill)
        .since("2.6.0")
        .summary("Answers that no script runs: a script ends by itself.")
        .tips(&["request_policy:all_shards", "response_policy:one_succeeded"])
        .note("Always fails with NOTBUSY: a script stops by itself when it reaches its limits."),
    write(
        LUA,
        "script|load",
        3,
        flags!(NOSCRIPT STALE),
        Effects::SERVER_STATE,
        Cost::METERED,
        scripting::script_load,
    )
    .props(props!(IN_SNAPSHOT))
    .since("2.6.0")
    .complexity("O(N) in the length of the script")
    .summary("Keeps a script.")
    .tips(&["request_policy:all_nodes", "response_policy:all_succeeded"])
    .arguments(&[arg("script", "string")]),
    read(LUA, "script|show", 3, flags!(NOSCRIPT STALE), Cost::REPLY, scripting::script_show)
        .level(7)
        .props(props!(FIRST_SHARD))
        .since("8.0.0")
        .summary("Returns the source of a cached script.")
        .arguments(&[arg("sha1", "string")]),
];

static FUNCTION_SUBCOMMANDS: &[Command] = &[
    write(
        LUA,
        "function|delete",
        3,
        flags!(WRITE NOSCRIPT),
        Effects::VALUE,
        Cost::REMOVAL,
        functions::delete,
    )
    .props(props!(PRIMARY_REGION AUDITED))
    .since("7.0.0")
    .summary("Removes a library.")
    .tips(&["request_policy:all_shards", "response_policy:all_succeeded"])
    .arguments(&[arg("library-name", "string")]),
    read(LUA, "function|dump", 2, flags!(NOSCRIPT), Cost::REPLY, functions::dump)
        .since("7.0.0")
        .complexity("O(N) in the length of all libraries")
        .summary("Returns all libraries as bytes for FUNCTION RESTORE."),
    write(LUA, "function|flush", -2, flags!(WRITE NOSCRIPT), Effects::VALUE, Cost::REMOVAL, functions::flush)
        .props(props!(PRIMARY_REGION AUDITED))
        .since("7.0.0")
        .complexity("O(N) in the number of libraries")
        .summary("Removes all libraries.")
        .tips(&["request_policy:all_shards", "response_policy:all_succeeded"])
        .arguments(&[FLUSH_MODE])
        .note("ASYNC and SYNC behave the same."),
    connection(LUA, "function|help", 2, flags!(LOADING STALE), Cost::REPLY, functions::function_help)
        .since("7.0.0")
        .summary("Lists the subcommands."),
    connection(LUA, "function|kill", 2, flags!(NOSCRIPT ALLOW_BUSY), Cost::REPLY, scripting::kill)
        .since("7.0.0")
        .summary("Answers that no function runs: a function ends by itself.")
        .tips(&["request_policy:all_shards", "response_policy:one_succeeded"])
        .note("Always fails with NOTBUSY: a function stops by itself when it reaches its limits."),
    read(LUA, "function|list", -2, flags!(NOSCRIPT), Cost::REPLY, functions::list)
        .since("7.0.0")
        .complexity("O(N) in the number of functions")
        .summary("Lists libraries and their functions.")
        .tips(&["nondeterministic_output_order"])
        .arguments(&[
            arg("library-name-pattern", "string").after("LIBRARYNAME").optional(),
            token("withcode", "WITHCODE").optional(),
        ])
        .note("Libraries are sorted by name."),
    write(
        LUA,
        "function|load",
        -3,
        flags!(WRITE DENYOOM NOSCRIPT),
        Effects::VALUE,
        Cost::METERED,
        functions::load,
    )
    .props(props!(PRIMARY_REGION AUDITED))
    .since("7.0.0")
    .summary("Keeps a library of functions.")
    .tips(&["request_policy:all_shards", "response_policy:all_succeeded"])
    .arguments(&[token("replace", "REPLACE").optional(), arg("function-code", "string")]),
    write(
        LUA,
        "function|restore",
        -3,
        flags!(WRITE DENYOOM NOSCRIPT),
        Effects::VALUE,
        Cost::METERED,
        functions::restore,
    )
    .props(props!(PRIMARY_REGION AUDITED))
    .since("7.0.0")
    .complexity("O(N) in the length of the payload")
    .summary("Brings back the libraries of FUNCTION DUMP.")
    .tips(&["request_policy:all_shards", "response_policy:all_succeeded"])
    .arguments(&[
        arg("serialized-value", "string"),
        one_of("policy", &[token("flush", "FLUSH"), token("append", "APPEND"), token("replace", "REPLACE")])
            .optional(),
    ]),
    read(LUA, "function|stats", 2, flags!(NOSCRIPT ALLOW_BUSY), Cost::REPLY, functions::stats)
        .since("7.0.0")
        .summary("Counts libraries and functions.")
        .tips(&["nondeterministic_output", "request_policy:all_shards", "response_policy:special"])
        .partial("`running_script` is always null: the command waits until a running function has ended."),
];
