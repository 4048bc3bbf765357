//! TTLs on fields and members: the same nine commands for each of three types, and those that also read or write values.

use super::{BASE, arg, block, categories, flags, key, key_flags, one_of, range, token};
use crate::command::{Argument, Command, Group, Handler, member_ttl};

const FIELDS: Argument =
    block("fields", &[arg("numfields", "integer"), arg("field", "string").multiple()]).after("FIELDS");
pub(super) const MEMBERS: Argument =
    block("members", &[arg("nummembers", "integer"), arg("member", "string").multiple()]).after("MEMBERS");
const CONDITION: Argument =
    one_of("condition", &[token("nx", "NX"), token("xx", "XX"), token("gt", "GT"), token("lt", "LT")])
        .optional();
pub(super) const EXISTENCE: Argument =
    one_of("existence", &[token("nx", "NX"), token("xx", "XX")]).optional();

const SECONDS: Argument = arg("seconds", "integer");
const MILLISECONDS: Argument = arg("milliseconds", "integer");
const AT_SECONDS: Argument = arg("unix-time-seconds", "unix-time");
const AT_MILLISECONDS: Argument = arg("unix-time-milliseconds", "unix-time");

const fn times_or(other: Argument) -> [Argument; 5] {
    [
        SECONDS.after("EX"),
        MILLISECONDS.after("PX"),
        AT_SECONDS.after("EXAT"),
        AT_MILLISECONDS.after("PXAT"),
        other,
    ]
}

pub(super) const TIME_OR_KEEP: Argument =
    one_of("expiration", &times_or(token("keepttl", "KEEPTTL"))).optional();

/// Defaults for the commands of one type.
const HASH: Command = Command {
    level: 6,
    arity: -5,
    flags: flags!(WRITE FAST),
    keys: &[range(1, 0, 1, key_flags!(RW UPDATE))],
    categories: categories!(HASH),
    since: "7.4.0",
    complexity: "O(log(N)) for each one that is named",
    group: Group::Hash,
    ..BASE
};
const SET: Command = Command { categories: categories!(SET), since: "8.12.0", group: Group::Set, ..HASH };
const SORTEDSET: Command = Command { categories: categories!(SORTEDSET), group: Group::SortedSet, ..SET };

/// Defines the nine commands of a type: a setter and a getter for each of four time formats, and PERSIST.
macro_rules! ttl_commands {
    ($letter:literal, $type:ident, $list:ident, $what:literal) => {
        ttl_commands!($letter, $type, $list, $what,
            ("expire", "ttl", SECONDS, "in seconds from now", &["nondeterministic_output"]),
            ("pexpire", "pttl", MILLISECONDS, "in milliseconds from now", &["nondeterministic_output"]),
            ("expireat", "expiretime", AT_SECONDS, "in seconds since 1970", &[]),
            ("pexpireat", "pexpiretime", AT_MILLISECONDS, "in milliseconds since 1970", &[]))
    };
    ($letter:literal, $type:ident, $list:ident, $what:literal, $(($set:literal, $tell:literal, $time:ident, $how:literal, $tips:expr)),+) => {
        &[
            $(Command {
                name: concat!($letter, $set),
                arity: -6,
                summary: concat!("Sets when ", $what, " expire, ", $how, "."),
                arguments: &[key("key", 0), $time, CONDITION, $list],
                handler: Handler::Write(|ctx, reply| member_ttl::expire(ctx, reply, &member_ttl::$type, member_ttl::$time)),
                ..$type
            },
            Command {
                name: concat!($letter, $tell),
                flags: flags!(READONLY FAST),
                keys: &[range(1, 0, 1, key_flags!(RO ACCESS))],
                summary: concat!("Tells when ", $what, " expire, ", $how, "."),
                tips: $tips,
                arguments: &[key("key", 0), $list],
                handler: Handler::Read(|ctx, reply| member_ttl::ttl(ctx, reply, &member_ttl::$type, member_ttl::$time)),
                ..$type
            },)+
            Command {
                name: concat!($letter, "persist"),
                summary: concat!("Keeps ", $what, " from expiring."),
                arguments: &[key("key", 0), $list],
                handler: Handler::Write(|ctx, reply| member_ttl::persist(ctx, reply, &member_ttl::$type)),
                ..$type
            },
        ]
    };
}

pub(super) static OF_HASHES: &[Command] = ttl_commands!("h", HASH, FIELDS, "fields of a hash");
pub(super) static OF_SETS: &[Command] = ttl_commands!("s", SET, MEMBERS, "members of a set");
pub(super) static OF_SORTED_SETS: &[Command] =
    ttl_commands!("z", SORTEDSET, MEMBERS, "members of a sorted set");

pub(super) static WITH_VALUES: &[Command] = &[
    Command {
        name: "hgetdel",
        keys: &[range(1, 0, 1, key_flags!(RW ACCESS DELETE))],
        since: "8.0.0",
        summary: "Takes fields out of a hash and returns their values.",
        arguments: &[key("key", 0), FIELDS],
        handler: Handler::Write(member_ttl::hgetdel),
        ..HASH
    },
    Command {
        name: "hgetex",
        keys: &[range(1, 0, 1, key_flags!(RW ACCESS UPDATE))],
        since: "8.0.0",
        summary: "Returns values of fields of a hash, and changes when they expire.",
        arguments: &[
            key("key", 0),
            one_of("expiration", &times_or(token("persist", "PERSIST"))).optional(),
            FIELDS,
        ],
        handler: Handler::Write(member_ttl::hgetex),
        ..HASH
    },
    Command {
        name: "hsetex",
        arity: -6,
        flags: flags!(WRITE DENYOOM FAST),
        since: "8.0.0",
        summary: "Sets fields of a hash to values, and when they expire.",
        arguments: &[
            key("key", 0),
            EXISTENCE,
            one_of("condition", &[token("fnx", "FNX"), token("fxx", "FXX")]).optional(),
            TIME_OR_KEEP,
            block(
                "fields",
                &[
                    arg("numfields", "integer"),
                    block("data", &[arg("field", "string"), arg("value", "string")]).multiple(),
                ],
            )
            .after("FIELDS"),
        ],
        handler: Handler::Write(member_ttl::hsetex),
        ..HASH
    },
    Command {
        name: "saddex",
        flags: flags!(WRITE DENYOOM FAST),
        summary: "Adds members to a set, and sets when they expire.",
        arguments: &[
            key("key", 0),
            EXISTENCE,
            one_of("condition", &[token("mnx", "MNX"), token("mxx", "MXX")]).optional(),
            TIME_OR_KEEP,
            MEMBERS,
        ],
        handler: Handler::Write(member_ttl::saddex),
        ..SET
    },
];
