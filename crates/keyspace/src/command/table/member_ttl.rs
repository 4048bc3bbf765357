//! TTLs on fields and members: the same nine commands for each of three types, and those that also read or
//! write values.

use super::*;
use crate::command::types::member_ttl;

const HASH: Family = Family::new(Group::Hash, categories!(HASH), props!(OWN_KEYS_ONLY));
const SET: Family = Family::new(Group::Set, categories!(SET), props!(OWN_KEYS_ONLY));
const SORTEDSET: Family = Family::new(Group::SortedSet, categories!(SORTEDSET), props!(OWN_KEYS_ONLY));

const EXPIRE: Effects = Effects::MEMBERS.change(Change::ExpireMembers).merge(Merge::Overwrites);
const TAKE: Effects = Effects::MEMBERS.options(Options::Implied("GET"));
const ADD: Effects = Effects::MEMBERS.region(Region::Counted(1)).merge(Merge::Overwrites);
const PERSIST: Effects = Effects::MEMBERS.merge(Merge::Overwrites);
const SET_IF: Effects =
    Effects::MEMBERS.region(Region::Counted(2)).options(Options::From(2)).merge(Merge::Overwrites);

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

/// The compatibility note of a command, with the name of the same command on sets.
macro_rules! note {
    (HASH, $of_sets:literal) => {
        "From Redis 7.4."
    };
    (SET, $of_sets:literal) => {
        "From Redis 8.12."
    };
    (SORTEDSET, $of_sets:literal) => {
        concat!("Quorate extension: like ", $of_sets, ".")
    };
}

/// What the TTL commands have in common.
const fn ttl_command(command: Command) -> Command {
    const READS: &[KeySpec] = &[range(1, 0, 1, key_flags!(RO ACCESS))];
    const UPDATES: &[KeySpec] = &[range(1, 0, 1, key_flags!(RW UPDATE))];
    let keys = if command.flags.contains(Flags::WRITE) { UPDATES } else { READS };
    let since = if matches!(command.group, Group::Hash) { "7.4.0" } else { "8.12.0" };
    command.level(6).keys(keys).since(since).complexity("O(log(N)) for each one that is named")
}

/// Defines the nine commands of a type: a setter and a getter for each of four time formats, and PERSIST.
macro_rules! ttl_commands {
    ($letter:literal, $type:ident, $list:ident, $what:literal) => {
        ttl_commands!($letter, $type, $list, $what,
            ("expire" "SEXPIRE", "ttl" "STTL", SECONDS, "in seconds from now", &["nondeterministic_output"]),
            (
                "pexpire" "SPEXPIRE",
                "pttl" "SPTTL",
                MILLISECONDS,
                "in milliseconds from now",
                &["nondeterministic_output"]
            ),
            ("expireat" "SEXPIREAT", "expiretime" "SEXPIRETIME", AT_SECONDS, "in seconds since 1970", &[]),
            (
                "pexpireat" "SPEXPIREAT",
                "pexpiretime" "SPEXPIRETIME",
                AT_MILLISECONDS,
                "in milliseconds since 1970",
                &[]
            ))
    };
    ($letter:literal, $type:ident, $list:ident, $what:literal,
        $(
            (
                $set:literal $like_set:literal,
                $get:literal $like_get:literal,
                $time:ident,
                $how:literal,
                $tips:expr
            )
        ),
        +) => {
        &[
            $(ttl_command(write($type, concat!(
                $letter, $set
            ), -6, flags!(WRITE FAST), EXPIRE, Cost::ARGUMENTS,
                |ctx, reply| member_ttl::expire(ctx, reply, &member_ttl::$type, member_ttl::$time)))
                .summary(concat!("Sets when ", $what, " expire, ", $how, "."))
                .arguments(&[key("key", 0), $time, CONDITION, $list])
                .note(note!($type, $like_set)),
            ttl_command(read($type, concat!($letter, $get), -5, flags!(READONLY FAST), Cost::ARGUMENTS,
                |ctx, reply| member_ttl::ttl(ctx, reply, &member_ttl::$type, member_ttl::$time)))
                .summary(concat!("Tells when ", $what, " expire, ", $how, "."))
                .tips($tips)
                .arguments(&[key("key", 0), $list])
                .note(note!($type, $like_get)),)+
            ttl_command(write($type, concat!(
                $letter, "persist"
            ), -5, flags!(WRITE FAST), PERSIST, Cost::REMOVAL,
                |ctx, reply| member_ttl::persist(ctx, reply, &member_ttl::$type)))
                .summary(concat!("Keeps ", $what, " from expiring."))
                .arguments(&[key("key", 0), $list])
                .note(note!($type, "SPERSIST")),
        ]
    };
}

pub(super) static OF_HASHES: &[Command] = ttl_commands!("h", HASH, FIELDS, "fields of a hash");
pub(super) static OF_SETS: &[Command] = ttl_commands!("s", SET, MEMBERS, "members of a set");
pub(super) static OF_SORTED_SETS: &[Command] =
    ttl_commands!("z", SORTEDSET, MEMBERS, "members of a sorted set");

pub(super) static WITH_VALUES: &[Command] = &[
    write(HASH, "hgetdel", -5, flags!(WRITE FAST), TAKE, Cost::REMOVAL, member_ttl::hgetdel)
        .level(6)
        .keys(&[range(1, 0, 1, key_flags!(RW ACCESS DELETE))])
        .props(props!(READS_DATA))
        .since("8.0.0")
        .complexity("O(log(N)) for each one that is named")
        .summary("Takes fields out of a hash and returns their values.")
        .arguments(&[key("key", 0), FIELDS])
        .note("From Redis 8.0."),
    write(HASH, "hgetex", -5, flags!(WRITE FAST), EXPIRE, Cost::REPLY, member_ttl::hgetex)
        .level(6)
        .keys(&[range(1, 0, 1, key_flags!(RW ACCESS UPDATE))])
        .props(props!(READS_DATA LARGE_REPLY))
        .since("8.0.0")
        .complexity("O(log(N)) for each one that is named")
        .summary("Returns values of fields of a hash, and changes when they expire.")
        .arguments(&[
            key("key", 0),
            one_of("expiration", &times_or(token("persist", "PERSIST"))).optional(),
            FIELDS,
        ])
        .note("From Redis 8.0."),
    write(HASH, "hsetex", -6, flags!(WRITE DENYOOM FAST), SET_IF, Cost::ARGUMENTS, member_ttl::hsetex)
        .level(6)
        .keys(&[range(1, 0, 1, key_flags!(RW UPDATE))])
        .since("8.0.0")
        .complexity("O(log(N)) for each one that is named")
        .summary("Sets fields of a hash to values, and when they expire.")
        .arguments(&[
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
        ])
        .note("From Redis 8.0."),
    write(SET, "saddex", -5, flags!(WRITE DENYOOM FAST), ADD, Cost::ARGUMENTS, member_ttl::saddex)
        .level(6)
        .keys(&[range(1, 0, 1, key_flags!(RW UPDATE))])
        .since("8.12.0")
        .complexity("O(log(N)) for each one that is named")
        .summary("Adds members to a set, and sets when they expire.")
        .arguments(&[
            key("key", 0),
            EXISTENCE,
            one_of("condition", &[token("mnx", "MNX"), token("mxx", "MXX")]).optional(),
            TIME_OR_KEEP,
            MEMBERS,
        ])
        .note("From Redis 8.12."),
];
