//! `DEBUG`. Redis has a single command of that name. Here each subcommand has its own record, which `COMMAND`
//! does not list.

use super::*;
use crate::command::server::debug;

const DEBUG: Family = Family::new(Group::Server, categories!(), props!(DEBUG));

const POPULATE: Effects = Effects::VALUE.split(Split::AllShards(|_| true));

const FLAGS: Flags = flags!(ADMIN NOSCRIPT LOADING STALE);

const SWITCH: &[Argument] = &[one_of("switch", &[token("off", "0"), token("on", "1")])];
const KEY: &[Argument] = &[arg("key", "string")];

pub(super) static COMMANDS: &[Command] = &[container(DEBUG, "debug", FLAGS, DEBUG_SUBCOMMANDS)
    .complexity("That of the subcommand")
    .summary("Container for what tests of clients and of the server use.")
    .partial(
        "Supports the subcommands listed [below](#debug-subcommands), for testing clients and servers. \
             Those that crash a server are rejected. `enable-debug-command` must allow it.",
    )];

static DEBUG_SUBCOMMANDS: &[Command] = &[
    connection(DEBUG, "debug|change-repl-id", 2, FLAGS, Cost::REPLY, debug::nothing_to_do)
        .props(props!(ALL_KEYS))
        .summary("Does nothing: replicas follow a log, whose identity never changes."),
    read(DEBUG, "debug|digest", 2, FLAGS, Cost::estimated(estimates::all_keys), debug::whole_digest)
        .props(props!(ALL_KEYS))
        .complexity("O(N) in the number of keys and elements")
        .summary("Tells a digest of the contents of all databases, as Redis makes it."),
    read(DEBUG, "debug|digest-value", -2, FLAGS, Cost::estimated(estimates::encoding), debug::value_digests)
        .props(props!(ALL_KEYS))
        .complexity("O(N) in the number of elements")
        .summary("Tells digests of the values of keys.")
        .arguments(&[arg("key", "string").optional().multiple()]),
    connection(DEBUG, "debug|error", 3, FLAGS, Cost::REPLY, debug::error)
        .props(props!(ALL_KEYS))
        .summary("Answers with an error of that text.")
        .arguments(&[arg("text", "string")]),
    session(DEBUG, "debug|help", 2, FLAGS).props(props!(ALL_KEYS)).summary("Lists the subcommands."),
    read(DEBUG, "debug|htstats", 3, FLAGS, Cost::REPLY, debug::htstats)
        .props(props!(ALL_KEYS))
        .summary("Counts the keys of a database.")
        .arguments(&[arg("db", "integer")]),
    read(DEBUG, "debug|htstats-key", 3, FLAGS, Cost::REPLY, debug::htstats_key)
        .props(props!(ALL_KEYS))
        .summary("Counts the elements of a large collection.")
        .arguments(KEY),
    read(DEBUG, "debug|listpack", 3, FLAGS, Cost::estimated(estimates::encoding), debug::listpack)
        .props(props!(ALL_KEYS))
        .complexity("O(N) in the number of elements")
        .summary("Shows the elements of a small collection.")
        .arguments(KEY),
    session(DEBUG, "debug|loadaof", 2, FLAGS)
        .props(props!(ALL_KEYS))
        .complexity("O(N) in the size of the state")
        .summary("Like RELOAD."),
    session(DEBUG, "debug|log", 3, FLAGS)
        .props(props!(ALL_KEYS))
        .summary("Writes a text into the log of this node.")
        .arguments(&[arg("text", "string")]),
    read(DEBUG, "debug|object", -3, FLAGS, Cost::estimated(estimates::encoding), debug::object)
        .props(props!(ALL_KEYS))
        .complexity("O(N) in the number of elements")
        .summary("Tells how a value is kept.")
        .arguments(&[arg("key", "string"), token("fast", "FAST").optional()]),
    session(DEBUG, "debug|pause-cron", 3, FLAGS)
        .props(props!(ALL_KEYS))
        .summary("Stops or resumes what this node does for its clients once a second.")
        .arguments(SWITCH),
    write(
        DEBUG,
        "debug|populate",
        -3,
        FLAGS,
        POPULATE,
        Cost::estimated(estimates::populate),
        debug::populate,
    )
    .props(props!(ALL_KEYS CREATES_ANY_KEY))
    .complexity("O(N) in the number of keys")
    .summary("Creates keys.")
    .arguments(&[
        arg("count", "integer"),
        arg("prefix", "string").optional(),
        arg("size", "integer").optional(),
    ]),
    connection(DEBUG, "debug|protocol", 3, FLAGS, Cost::REPLY, debug::protocol)
        .props(props!(ALL_KEYS))
        .summary("Answers with an example of a kind of reply.")
        .arguments(&[arg("type", "string")]),
    read(DEBUG, "debug|quicklist", -3, FLAGS, Cost::estimated(estimates::encoding), debug::quicklist)
        .props(props!(ALL_KEYS))
        .complexity("O(N) in the number of elements")
        .summary("Shows the elements of a large list.")
        .arguments(&[arg("key", "string"), arg("detail", "integer").optional()]),
    connection(
        DEBUG,
        "debug|quicklist-packed-threshold",
        3,
        FLAGS,
        Cost::REPLY,
        debug::quicklist_packed_threshold,
    )
    .props(props!(ALL_KEYS))
    .summary("Does nothing: which elements of a list stand alone is not to be chosen.")
    .arguments(&[arg("size", "integer")]),
    session(DEBUG, "debug|reload", -2, FLAGS)
        .props(props!(ALL_KEYS))
        .complexity("O(N) in the size of the state")
        .summary(
            "Writes a snapshot, and checks that what a snapshot holds makes the same state again. NOFLUSH \
             without MERGE fails where there is anything, as in Redis.",
        )
        .arguments(&[
            token("merge", "MERGE").optional(),
            token("noflush", "NOFLUSH").optional(),
            token("nosave", "NOSAVE").optional(),
        ]),
    connection(DEBUG, "debug|replybuffer", 4, FLAGS, Cost::REPLY, debug::nothing_to_do)
        .props(props!(ALL_KEYS))
        .summary("Does nothing: no buffer is kept for answers, they take what they need.")
        .arguments(&[arg("what", "string"), arg("value", "string")]),
    read(DEBUG, "debug|sdslen", 3, FLAGS, Cost::REPLY, debug::sdslen)
        .props(props!(ALL_KEYS))
        .summary("Tells the lengths of a key and its string.")
        .arguments(KEY),
    write(
        DEBUG,
        "debug|set-active-expire",
        3,
        FLAGS,
        Effects::VALUE,
        Cost::ARGUMENTS,
        debug::set_active_expire,
    )
    .props(props!(ALL_KEYS))
    .summary("Lets keys past their deadline be freed on their own, or only after they are looked up.")
    .arguments(SWITCH),
    write(
        DEBUG,
        "debug|set-disable-deny-scripts",
        3,
        FLAGS,
        Effects::VALUE,
        Cost::ARGUMENTS,
        debug::set_disable_deny_scripts,
    )
    .props(props!(ALL_KEYS))
    .summary("Lets scripts call DEBUG.")
    .arguments(SWITCH),
    write(
        DEBUG,
        "debug|set-skip-checksum-validation",
        3,
        FLAGS,
        Effects::VALUE,
        Cost::ARGUMENTS,
        debug::set_skip_checksum_validation,
    )
    .props(props!(ALL_KEYS))
    .summary("Lets RESTORE take payloads whose checksum is wrong.")
    .arguments(SWITCH),
    write(DEBUG, "debug|sleep", 3, FLAGS, Effects::VALUE, Cost::ARGUMENTS, debug::sleep)
        .props(props!(ANY_SHARD))
        .summary("Lets every replica stand still.")
        .arguments(&[arg("seconds", "double")]),
    connection(DEBUG, "debug|stringmatch-len", 4, FLAGS, Cost::REPLY, debug::stringmatch_len)
        .props(props!(ALL_KEYS))
        .complexity("O(N*M) in the two lengths")
        .summary("Tells whether a pattern matches a string.")
        .arguments(&[arg("pattern", "pattern"), arg("string", "string")]),
    connection(DEBUG, "debug|structsize", 2, FLAGS, Cost::REPLY, debug::structsize)
        .props(props!(ALL_KEYS))
        .summary("Tells the bytes of what there is one of for each key."),
];
