//! Strings.

use super::member_ttl::{EXISTENCE, TIME_OR_KEEP};
use super::*;
use crate::command::patterns::cache_leases;
use crate::command::spec::variable_flags;
use crate::command::types::{blocking, strings};

const STRING: Family = Family::new(Group::String, categories!(STRING), props!(OWN_KEYS_ONLY));

const APPEND: Effects = Effects::verbatim(Region::Verbatim(Op::Append))
    .change(Change::Append)
    .events(&[("append", NotifyFlags::STRING)])
    .merge(Merge::Combines);
const PATCH: Effects =
    Effects::verbatim(Region::Verbatim(Op::SetRange)).change(Change::Patch).merge(Merge::Overwrites);
const INCR: Effects = Effects::verbatim(Region::Step).change(Change::Increment).merge(Merge::Combines);
const DECR: Effects = INCR.change(Change::Accumulate);
const INCR_BY: Effects = INCR.region(Region::Verbatim(Op::IncrBy));
const INCR_FLOAT: Effects = DECR.psync(Psync::WholeValue).region(Region::Verbatim(Op::IncrByFloat));
const INCR_BOUNDED: Effects =
    Effects::VALUE.region(Region::Counter).change(Change::BoundedIncrement).merge(Merge::Combines);
const SET: Effects = Effects::VALUE.change(Change::Set).merge(Merge::Overwrites);
const SET_MANY: Effects = Effects::VALUE.events(&[("set", NotifyFlags::STRING)]).merge(Merge::Overwrites);
const SET_MANY_IF: Effects = SET_MANY.change(Change::SetMany).options(Options::AfterPairs);
const REPLACE: Effects = Effects::VALUE.options(Options::Implied("GET"));
const DELETE_IF: Effects = Effects::VALUE.options(Options::From(2));
const DELETE_IF_EQUAL: Effects = Effects::VALUE.options(Options::Implied("IFEQ"));

pub(super) static COMMANDS: &[Command] = &[
    write(
        STRING,
        "append",
        3,
        flags!(WRITE DENYOOM FAST),
        APPEND,
        Cost::estimated(estimates::append),
        strings::append,
    )
    .keys(&[range(1, 0, 1, key_flags!(RW INSERT))])
    .props(props!(ADDITIVE STORES_MUCH))
    .since("2.0.0")
    .complexity("O(N) in the number of bytes added")
    .summary("Adds bytes to the end of a string.")
    .arguments(&[key("key", 0), arg("value", "string")]),
    write(
        STRING,
        "cl.throttle",
        -5,
        flags!(WRITE DENYOOM FAST),
        Effects::VALUE,
        Cost::ARGUMENTS,
        strings::throttle,
    )
    .level(6)
    .keys(&[range(1, 0, 1, key_flags!(RW ACCESS UPDATE))])
    .since("9.0.0")
    .summary("Says whether something may happen once more: so often in a period, and a burst beyond.")
    .arguments(&[
        key("key", 0),
        arg("max_burst", "integer"),
        arg("count", "integer"),
        arg("period", "integer"),
        arg("quantity", "integer").optional(),
    ])
    .note(
        "From redis-cell: rate limiting with the generic cell rate algorithm (GCRA), with the same \
             five-number reply.",
    ),
    write(STRING, "decr", 2, flags!(WRITE DENYOOM FAST), DECR, Cost::ARGUMENTS, strings::decr)
        .keys(&[range(1, 0, 1, key_flags!(RW ACCESS UPDATE))])
        .props(props!(ADDITIVE))
        .summary("Subtracts one from the integer a key holds.")
        .arguments(&[key("key", 0)]),
    write(STRING, "decrby", 3, flags!(WRITE DENYOOM FAST), DECR, Cost::ARGUMENTS, strings::decrby)
        .keys(&[range(1, 0, 1, key_flags!(RW ACCESS UPDATE))])
        .props(props!(ADDITIVE))
        .summary("Subtracts from the integer a key holds.")
        .arguments(&[key("key", 0), arg("decrement", "integer")]),
    write(STRING, "delex", -2, flags!(WRITE FAST), DELETE_IF, Cost::REPLY.stores_nothing(), strings::delex)
        .level(6)
        .keys(&[range(1, 0, 1, key_flags!(RW DELETE VARIABLE_FLAGS))])
        .key_flags_by(variable_flags::delex)
        .since("8.4.0")
        .complexity("O(1); O(N) in the length of the string for a digest")
        .summary("Removes a key if the string it holds is, or is not, the one given.")
        .arguments(&[
            key("key", 0),
            one_of(
                "condition",
                &[
                    arg("ifeq-value", "string").after("IFEQ"),
                    arg("ifne-value", "string").after("IFNE"),
                    arg("ifdeq-digest", "string").after("IFDEQ"),
                    arg("ifdne-digest", "string").after("IFDNE"),
                ],
            )
            .optional(),
        ])
        .note("From Redis 8.4."),
    write(STRING, "delifeq", 3, flags!(WRITE FAST), DELETE_IF_EQUAL, Cost::REMOVAL, strings::delifeq)
        .level(6)
        .keys(&[range(1, 0, 1, key_flags!(RM ACCESS DELETE))])
        .since("9.0.0")
        .summary("Removes a key if the string it holds is the one given.")
        .arguments(&[key("key", 0), arg("value", "string")])
        .note("From Valkey 9. Atomically releases a lock that was taken with SET … NX."),
    read(STRING, "digest", 2, flags!(READONLY FAST), Cost::REPLY, strings::digest)
        .level(6)
        .keys(&[range(1, 0, 1, key_flags!(RO ACCESS))])
        .props(props!(HEAVY_FROM_8 NOT_QUICK))
        .since("8.4.0")
        .complexity("O(N) in the length of the string")
        .summary("Returns the XXH3 hash of the string a key holds, for conditions on it.")
        .arguments(&[key("key", 0)])
        .note("From Redis 8.4."),
    read(STRING, "get", 2, flags!(READONLY FAST), Cost::REPLY, strings::get)
        .keys(&[range(1, 0, 1, key_flags!(RO ACCESS))])
        .props(props!(READS_THROUGH))
        .summary("Returns the string a key holds.")
        .arguments(&[key("key", 0)]),
    write(STRING, "getdel", 2, flags!(WRITE FAST), REPLACE, Cost::REMOVAL, strings::getdel)
        .keys(&[range(1, 0, 1, key_flags!(RW ACCESS DELETE))])
        .props(props!(READS_DATA))
        .since("6.2.0")
        .summary("Returns the string a key holds and removes the key.")
        .arguments(&[key("key", 0)]),
    write(STRING, "getex", -2, flags!(WRITE FAST), Effects::EXPIRY, Cost::REPLY, strings::getex)
        .keys(&[range(1, 0, 1, key_flags!(RW ACCESS UPDATE))])
        .props(props!(READS_DATA LARGE_REPLY))
        .since("6.2.0")
        .summary("Returns the string a key holds and changes its expiry.")
        .arguments(&[
            key("key", 0),
            one_of(
                "expiration",
                &[
                    arg("seconds", "integer").after("EX"),
                    arg("milliseconds", "integer").after("PX"),
                    arg("unix-time-seconds", "unix-time").after("EXAT"),
                    arg("unix-time-milliseconds", "unix-time").after("PXAT"),
                    token("persist", "PERSIST"),
                ],
            )
            .optional(),
        ]),
    write(
        STRING,
        "getlease",
        -3,
        flags!(WRITE DENYOOM BLOCKING),
        Effects::VALUE,
        Cost::REPLY,
        cache_leases::getlease,
    )
    .level(6)
    .blocks(blocking::has_block_option)
    .keys(&[range(1, 0, 1, key_flags!(RW ACCESS UPDATE))])
    .categories(categories!(STRING LOCK))
    .props(props!(NEEDS_OWNER LEASE ISSUES_TOKEN READS_DATA))
    .old_key_flags(key_flags!(RW ACCESS))
    .since("9.0.0")
    .summary("Returns a string, and if it is missing or old a token to one caller, who fills it.")
    .arguments(&[
        key("key", 0),
        arg("milliseconds", "integer"),
        arg("stale", "integer").after("STALE").optional(),
        arg("patience", "integer").after("BLOCK").optional(),
    ])
    .note("Quorate extension: see [caching](../guides/caching.md)."),
    read(STRING, "getrange", 4, flags!(READONLY), Cost::REPLY, strings::getrange)
        .keys(&[range(1, 0, 1, key_flags!(RO ACCESS))])
        .since("2.4.0")
        .complexity("O(N) in the number of bytes returned")
        .summary("Returns a part of a string.")
        .arguments(&[key("key", 0), arg("start", "integer"), arg("end", "integer")]),
    write(STRING, "getset", 3, flags!(WRITE DENYOOM FAST), REPLACE, Cost::ARGUMENTS, strings::getset)
        .keys(&[range(1, 0, 1, key_flags!(RW ACCESS UPDATE))])
        .props(props!(READS_DATA))
        .summary("Returns the string a key holds and sets another.")
        .arguments(&[key("key", 0), arg("value", "string")]),
    write(STRING, "incr", 2, flags!(WRITE DENYOOM FAST), INCR, Cost::ARGUMENTS, strings::incr)
        .keys(&[range(1, 0, 1, key_flags!(RW ACCESS UPDATE))])
        .props(props!(ADDITIVE))
        .summary("Adds one to the integer a key holds.")
        .arguments(&[key("key", 0)]),
    write(STRING, "incrby", 3, flags!(WRITE DENYOOM FAST), INCR_BY, Cost::ARGUMENTS, strings::incrby)
        .keys(&[range(1, 0, 1, key_flags!(RW ACCESS UPDATE))])
        .props(props!(ADDITIVE))
        .summary("Adds to the integer a key holds.")
        .arguments(&[key("key", 0), arg("increment", "integer")]),
    write(
        STRING,
        "incrbyfloat",
        3,
        flags!(WRITE DENYOOM FAST),
        INCR_FLOAT,
        Cost::ARGUMENTS,
        strings::incrbyfloat,
    )
    .keys(&[range(1, 0, 1, key_flags!(RW ACCESS UPDATE))])
    .props(props!(ADDITIVE))
    .since("2.6.0")
    .summary("Adds to the number a key holds.")
    .arguments(&[key("key", 0), arg("increment", "double")]),
    write(STRING, "increx", -2, flags!(WRITE DENYOOM FAST), INCR_BOUNDED, Cost::ARGUMENTS, strings::increx)
        .level(6)
        .keys(&[range(1, 0, 1, key_flags!(RW ACCESS UPDATE))])
        .since("8.8.0")
        .summary("Adds to the number a key holds, within bounds, and says when it expires.")
        .arguments(&[
            key("key", 0),
            one_of(
                "increment",
                &[arg("float", "double").after("BYFLOAT"), arg("integer", "integer").after("BYINT")],
            )
            .optional(),
            token("saturate", "SATURATE").optional(),
            arg("lowerbound", "string").after("LBOUND").optional(),
            arg("upperbound", "string").after("UBOUND").optional(),
            one_of(
                "expiration",
                &[
                    arg("seconds", "integer").after("EX"),
                    arg("milliseconds", "integer").after("PX"),
                    arg("unix-time-seconds", "unix-time").after("EXAT"),
                    arg("unix-time-milliseconds", "unix-time").after("PXAT"),
                    token("persist", "PERSIST"),
                ],
            )
            .optional(),
            token("enx", "ENX").optional(),
        ])
        .note("From Redis 8.8."),
    read(STRING, "lcs", -3, flags!(READONLY), Cost::estimated(estimates::lcs), strings::lcs)
        .keys(&[range(1, 1, 1, key_flags!(RO ACCESS))])
        .props(props!(HEAVY))
        .since("7.0.0")
        .complexity("O(N*M) in the lengths of the strings")
        .summary("Finds the longest common subsequence of two strings.")
        .arguments(&[
            key("key1", 0),
            key("key2", 0),
            token("len", "LEN").optional(),
            token("idx", "IDX").optional(),
            arg("len", "integer").after("MINMATCHLEN").optional(),
            token("withmatchlen", "WITHMATCHLEN").optional(),
        ]),
    read(STRING, "mget", -2, flags!(READONLY FAST), Cost::REPLY, strings::mget)
        .keys(&[range(1, -1, 1, key_flags!(RO ACCESS))])
        .props(props!(READS_THROUGH))
        .complexity("O(N) in the number of keys")
        .summary("Returns the strings that several keys hold.")
        .tips(&["request_policy:multi_shard"])
        .arguments(&[key("key", 0).multiple()]),
    write(
        STRING,
        "mset",
        -3,
        flags!(WRITE DENYOOM),
        SET_MANY.split(Split::Pairs),
        Cost::ARGUMENTS,
        strings::mset,
    )
    .keys(&[range(1, -1, 2, key_flags!(OW UPDATE))])
    .since("1.0.1")
    .complexity("O(N) in the number of keys")
    .summary("Gives several keys string values.")
    .tips(&["request_policy:multi_shard", "response_policy:all_succeeded"])
    .arguments(&[block("key_value", &[key("key", 0), arg("value", "string")]).multiple()]),
    write(
        STRING,
        "msetex",
        -4,
        flags!(WRITE DENYOOM MOVABLEKEYS),
        SET_MANY_IF,
        Cost::ARGUMENTS,
        strings::msetex,
    )
    .level(6)
    .keys(&[KeySpec {
        flags: key_flags!(OW UPDATE),
        begin: BeginSearch::Index(1),
        find: FindKeys::KeyNum { number: 0, first: 1, step: 2 },
    }])
    .since("8.4.0")
    .complexity("O(N) in the number of keys")
    .summary("Gives several keys string values that expire together.")
    .tips(&["request_policy:multi_shard", "response_policy:all_succeeded"])
    .arguments(&[
        arg("numkeys", "integer"),
        block("data", &[key("key", 0), arg("value", "string")]).multiple(),
        EXISTENCE,
        TIME_OR_KEEP,
    ])
    .note("From Redis 8.4."),
    write(
        STRING,
        "msetnx",
        -3,
        flags!(WRITE DENYOOM),
        SET_MANY.change(Change::Create).merge(Merge::Conditional),
        Cost::ARGUMENTS,
        strings::msetnx,
    )
    .keys(&[range(1, -1, 2, key_flags!(OW INSERT))])
    .since("1.0.1")
    .complexity("O(N) in the number of keys")
    .summary("Gives several keys string values if none of them exists.")
    .tips(&["request_policy:multi_shard", "response_policy:agg_min"])
    .arguments(&[block("key_value", &[key("key", 0), arg("value", "string")]).multiple()]),
    write(STRING, "psetex", 4, flags!(WRITE DENYOOM), SET, Cost::ARGUMENTS, strings::psetex)
        .keys(&[range(1, 0, 1, key_flags!(OW UPDATE))])
        .since("2.6.0")
        .summary("Gives a key a string value that expires in so many milliseconds.")
        .arguments(&[key("key", 0), arg("milliseconds", "integer"), arg("value", "string")]),
    write(
        STRING,
        "set",
        -3,
        flags!(WRITE DENYOOM),
        SET.options(Options::From(3)),
        Cost::ARGUMENTS,
        strings::set,
    )
    .keys(&[range(1, 0, 1, key_flags!(RW ACCESS UPDATE VARIABLE_FLAGS))])
    .props(props!(FILLS_LEASE))
    .key_flags_by(variable_flags::set)
    .summary("Gives a key a string value, with conditions and an expiry if wanted.")
    .arguments(&[
        key("key", 0),
        arg("value", "string"),
        one_of("condition", &[token("nx", "NX"), token("xx", "XX")]).optional(),
        token("get", "GET").optional(),
        one_of(
            "expiration",
            &[
                arg("seconds", "integer").after("EX"),
                arg("milliseconds", "integer").after("PX"),
                arg("unix-time-seconds", "unix-time").after("EXAT"),
                arg("unix-time-milliseconds", "unix-time").after("PXAT"),
                token("keepttl", "KEEPTTL"),
            ],
        )
        .optional(),
    ])
    .note(
        "IFEQ, IFNE, IFDEQ and IFDNE are from Redis 8.4. IFTOKEN and JITTER are Quorate extensions for \
             [caching](../guides/caching.md).",
    ),
    write(STRING, "setex", 4, flags!(WRITE DENYOOM), SET, Cost::ARGUMENTS, strings::setex)
        .keys(&[range(1, 0, 1, key_flags!(OW UPDATE))])
        .since("2.0.0")
        .summary("Gives a key a string value that expires in so many seconds.")
        .arguments(&[key("key", 0), arg("seconds", "integer"), arg("value", "string")]),
    write(
        STRING,
        "setnx",
        3,
        flags!(WRITE DENYOOM FAST),
        SET.change(Change::SetIfMissing).merge(Merge::Conditional),
        Cost::ARGUMENTS,
        strings::setnx,
    )
    .keys(&[range(1, 0, 1, key_flags!(OW INSERT))])
    .summary("Gives a key a string value if it does not exist.")
    .arguments(&[key("key", 0), arg("value", "string")]),
    write(
        STRING,
        "setrange",
        4,
        flags!(WRITE DENYOOM),
        PATCH,
        Cost::estimated(estimates::setrange),
        strings::setrange,
    )
    .keys(&[range(1, 0, 1, key_flags!(RW UPDATE))])
    .props(props!(HEAVY STORES_MUCH))
    .since("2.2.0")
    .complexity("O(N) in the length of the string")
    .summary("Overwrites a part of a string.")
    .arguments(&[key("key", 0), arg("offset", "integer"), arg("value", "string")]),
    read(STRING, "strlen", 2, flags!(READONLY FAST), Cost::ARGUMENTS, strings::strlen)
        .keys(&[range(1, 0, 1, key_flags!(RO))])
        .since("2.2.0")
        .summary("Tells the length of a string.")
        .arguments(&[key("key", 0)]),
    read(STRING, "substr", 4, flags!(READONLY), Cost::REPLY, strings::getrange)
        .keys(&[range(1, 0, 1, key_flags!(RO ACCESS))])
        .complexity("O(N) in the number of bytes returned")
        .summary("Returns a part of a string.")
        .arguments(&[key("key", 0), arg("start", "integer"), arg("end", "integer")]),
];
