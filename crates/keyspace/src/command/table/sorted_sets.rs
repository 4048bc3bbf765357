//! Sorted sets.

use super::member_ttl::{EXISTENCE, MEMBERS};
use super::*;
use crate::command::types::{blocking, sorted_sets};

const ZSET: Family = Family::new(Group::SortedSet, categories!(SORTEDSET), props!(OWN_KEYS_ONLY));

const ADD: Effects =
    Effects::MEMBERS.lost(Repeat::Verbatim).change(Change::SetScores).merge(Merge::Overwrites);
const INCR: Effects =
    ADD.region(Region::Increments(Op::ZIncrBy, 3, 2)).change(Change::Accumulate).merge(Merge::Combines);
const TAKE: Effects = Effects::new(Psync::Ranks, Region::Ranks, Repeat::Elements);
const REMOVE: Effects = TAKE.merge(Merge::Overwrites);
const REMOVE_SCORES: Effects = REMOVE.change(Change::RemoveScores);
const REMOVE_RANKS: Effects = REMOVE.psync(Psync::Verbatim);
const POP_RANKS: Effects = TAKE.psync(Psync::Verbatim);
const MOVE: Effects = TAKE.psync(Psync::MoveRange);
const POP: Effects = TAKE.psync(Psync::Pop).split(Split::Pop).ends(Ends::Keyword);
const POP_MIN: Effects = POP.ends(Ends::Front);
const POP_MAX: Effects = POP.ends(Ends::Back);
const DIFFERENCE: Effects = Effects::derived(&[("zdiffstore", NotifyFlags::SORTED_SET)]);
const INTERSECTION: Effects = Effects::store(&[("zinterstore", NotifyFlags::SORTED_SET)]);
const UNION: Effects = Effects::store(&[("zunionstore", NotifyFlags::SORTED_SET)]);
const RANGE: Effects = Effects::store(&[("zrangestore", NotifyFlags::SORTED_SET)]);

const WITHSCORES: Argument = token("withscores", "WITHSCORES").optional();
const REV: Argument = token("rev", "REV").optional();
const SORT_BY: Argument =
    one_of("sortby", &[token("byscore", "BYSCORE"), token("bylex", "BYLEX")]).optional();
const LIMIT: Argument =
    block("limit", &[arg("offset", "integer"), arg("count", "integer")]).after("LIMIT").optional();
const WEIGHTS: Argument = arg("weight", "integer").after("WEIGHTS").optional().multiple();
const AGGREGATE: Argument = one_of(
    "aggregate",
    &[token("sum", "SUM"), token("min", "MIN"), token("max", "MAX"), token("count", "COUNT")],
)
.after("AGGREGATE")
.optional();

/// Keys whose `numkeys` argument is at `position`.
const fn numkeys(position: usize, flags: KeyFlags) -> KeySpec {
    KeySpec {
        flags,
        begin: BeginSearch::Index(position),
        find: FindKeys::KeyNum { number: 0, first: 1, step: 1 },
    }
}

pub(super) static COMMANDS: &[Command] = &[
    write(ZSET, "bzmove", -5, flags!(WRITE DENYOOM BLOCKING), MOVE, Cost::REPLY, sorted_sets::bzmove)
        .level(6)
        .keys(&[range(1, 0, 1, key_flags!(RW ACCESS DELETE)), range(2, 0, 1, key_flags!(RW UPDATE))])
        .props(props!(HEAVY_FROM_8))
        .since("8.12.0")
        .complexity("O(log(N)) for each member that moves")
        .summary("Takes members from an end of a sorted set into another; waits for one if there is none.")
        .arguments(&[
            key("source", 0),
            key("destination", 1),
            one_of("where", &[token("min", "MIN"), token("max", "MAX")]),
            arg("timeout", "double"),
            arg("count", "integer").after("COUNT").optional(),
        ])
        .note("From Redis 8.12."),
    write(
        ZSET,
        "bzmpop",
        -5,
        flags!(WRITE BLOCKING MOVABLEKEYS),
        POP,
        Cost::REMOVAL,
        blocking::sorted_sets::bzmpop,
    )
    .keys(&[numkeys(2, key_flags!(RW ACCESS DELETE))])
    .since("7.0.0")
    .complexity("O(K + M*log(N)) for K keys and M of N members taken")
    .summary(
        "Takes members from an end of the first of several sorted sets that has any; waits for some if \
             none has.",
    )
    .arguments(&[
        arg("timeout", "double"),
        arg("numkeys", "integer"),
        key("key", 0).multiple(),
        one_of("where", &[token("min", "MIN"), token("max", "MAX")]),
        arg("count", "integer").after("COUNT").optional(),
    ]),
    write(
        ZSET,
        "bzpopmax",
        -3,
        flags!(WRITE BLOCKING FAST),
        POP_MAX,
        Cost::REMOVAL,
        blocking::sorted_sets::bzpopmax,
    )
    .keys(&[range(1, -2, 1, key_flags!(RW ACCESS DELETE))])
    .since("5.0.0")
    .complexity("O(log(N)) in the number of members")
    .summary(
        "Takes the member with the highest score of the first of several sorted sets that has any; \
             waits for one if none has.",
    )
    .arguments(&[key("key", 0).multiple(), arg("timeout", "double")]),
    write(
        ZSET,
        "bzpopmin",
        -3,
        flags!(WRITE BLOCKING FAST),
        POP_MIN,
        Cost::REMOVAL,
        blocking::sorted_sets::bzpopmin,
    )
    .keys(&[range(1, -2, 1, key_flags!(RW ACCESS DELETE))])
    .since("5.0.0")
    .complexity("O(log(N)) in the number of members")
    .summary(
        "Takes the member with the lowest score of the first of several sorted sets that has any; waits \
             for one if none has.",
    )
    .arguments(&[key("key", 0).multiple(), arg("timeout", "double")]),
    write(ZSET, "zadd", -4, flags!(WRITE DENYOOM FAST), ADD, Cost::ARGUMENTS, sorted_sets::zadd)
        .keys(&[range(1, 0, 1, key_flags!(RW UPDATE))])
        .since("1.2.0")
        .complexity("O(log(N)) for each member")
        .summary("Adds members to a sorted set, or changes their scores.")
        .arguments(&[
            key("key", 0),
            one_of("condition", &[token("nx", "NX"), token("xx", "XX")]).optional(),
            one_of("comparison", &[token("gt", "GT"), token("lt", "LT")]).optional(),
            token("change", "CH").optional(),
            token("increment", "INCR").optional(),
            block("data", &[arg("score", "double"), arg("member", "string")]).multiple(),
        ]),
    read(ZSET, "zcard", 2, flags!(READONLY FAST), Cost::ARGUMENTS, sorted_sets::zcard)
        .keys(&[range(1, 0, 1, key_flags!(RO))])
        .since("1.2.0")
        .summary("Counts the members of a sorted set.")
        .arguments(&[key("key", 0)]),
    read(ZSET, "zcount", 4, flags!(READONLY FAST), Cost::ARGUMENTS, sorted_sets::zcount)
        .keys(&[range(1, 0, 1, key_flags!(RO ACCESS))])
        .since("2.0.0")
        .complexity("O(log(N))")
        .summary("Counts the members with scores in a range.")
        .arguments(&[key("key", 0), arg("min", "double"), arg("max", "double")]),
    read(
        ZSET,
        "zdiff",
        -3,
        flags!(READONLY MOVABLEKEYS),
        Cost::estimated(estimates::sorted_difference),
        sorted_sets::zdiff,
    )
    .keys(&[numkeys(1, key_flags!(RO ACCESS))])
    .props(props!(HEAVY))
    .since("6.2.0")
    .complexity("O(N*K + M*log(M)) for N members of the first of K keys, M of which are left")
    .summary("Returns the members of a sorted set that others do not have.")
    .arguments(&[arg("numkeys", "integer"), key("key", 0).multiple(), WITHSCORES]),
    write(
        ZSET,
        "zdiffstore",
        -4,
        flags!(WRITE DENYOOM MOVABLEKEYS),
        DIFFERENCE,
        Cost::estimated(estimates::sorted_difference),
        sorted_sets::zdiffstore,
    )
    .keys(&[range(1, 0, 1, key_flags!(OW UPDATE)), numkeys(2, key_flags!(RO ACCESS))])
    .props(props!(HEAVY STORES_MUCH READS_DATA))
    .since("6.2.0")
    .complexity("O(N*K + M*log(M)) for N members of the first of K keys, M of which are left")
    .summary("Stores the members of a sorted set that others do not have.")
    .arguments(&[key("destination", 0), arg("numkeys", "integer"), key("key", 1).multiple()]),
    write(ZSET, "zincrby", 4, flags!(WRITE DENYOOM FAST), INCR, Cost::ARGUMENTS, sorted_sets::zincrby)
        .keys(&[range(1, 0, 1, key_flags!(RW ACCESS UPDATE))])
        .props(props!(ADDITIVE))
        .since("1.2.0")
        .complexity("O(log(N))")
        .summary("Adds to the score of a member.")
        .arguments(&[key("key", 0), arg("increment", "integer"), arg("member", "string")]),
    read(
        ZSET,
        "zinter",
        -3,
        flags!(READONLY MOVABLEKEYS),
        Cost::estimated(estimates::sorted_intersection),
        sorted_sets::zinter,
    )
    .keys(&[numkeys(1, key_flags!(RO ACCESS))])
    .props(props!(HEAVY))
    .since("6.2.0")
    .complexity("O(N*K + M*log(M)) for N members of the smallest of K keys, M of which all have")
    .summary("Returns the members that all of several sorted sets have.")
    .arguments(&[arg("numkeys", "integer"), key("key", 0).multiple(), WEIGHTS, AGGREGATE, WITHSCORES]),
    read(
        ZSET,
        "zintercard",
        -3,
        flags!(READONLY MOVABLEKEYS),
        Cost::estimated(estimates::intersection_count),
        sorted_sets::zintercard,
    )
    .keys(&[numkeys(1, key_flags!(RO ACCESS))])
    .props(props!(HEAVY))
    .since("7.0.0")
    .complexity("O(N*K) for N members of the smallest of K keys")
    .summary("Counts the members that all of several sorted sets have.")
    .arguments(&[
        arg("numkeys", "integer"),
        key("key", 0).multiple(),
        arg("limit", "integer").after("LIMIT").optional(),
    ]),
    write(
        ZSET,
        "zinterstore",
        -4,
        flags!(WRITE DENYOOM MOVABLEKEYS),
        INTERSECTION,
        Cost::estimated(estimates::sorted_intersection),
        sorted_sets::zinterstore,
    )
    .keys(&[range(1, 0, 1, key_flags!(OW UPDATE)), numkeys(2, key_flags!(RO ACCESS))])
    .props(props!(HEAVY STORES_MUCH READS_DATA))
    .since("2.0.0")
    .complexity("O(N*K + M*log(M)) for N members of the smallest of K keys, M of which all have")
    .summary("Stores the members that all of several sorted sets have.")
    .arguments(&[
        key("destination", 0),
        arg("numkeys", "integer"),
        key("key", 1).multiple(),
        WEIGHTS,
        AGGREGATE,
    ]),
    read(ZSET, "zlexcount", 4, flags!(READONLY FAST), Cost::REPLY, sorted_sets::zlexcount)
        .keys(&[range(1, 0, 1, key_flags!(RO ACCESS))])
        .since("2.8.9")
        .complexity("O(log(N))")
        .summary("Counts the members in a lexicographic range.")
        .arguments(&[key("key", 0), arg("min", "string"), arg("max", "string")]),
    write(ZSET, "zmove", -4, flags!(WRITE DENYOOM), MOVE, Cost::REPLY, sorted_sets::zmove)
        .level(6)
        .keys(&[range(1, 0, 1, key_flags!(RW ACCESS DELETE)), range(2, 0, 1, key_flags!(RW UPDATE))])
        .props(props!(HEAVY_FROM_8))
        .since("8.12.0")
        .complexity("O(log(N)) for each member that moves")
        .summary("Takes members from an end of a sorted set, or by their scores, into another.")
        .arguments(&[
            key("source", 0),
            key("destination", 1),
            one_of(
                "selection",
                &[
                    token("min", "MIN"),
                    token("max", "MAX"),
                    block("score-range", &[arg("min", "double"), arg("max", "double")]).after("BYSCORE"),
                ],
            ),
            arg("count", "integer").after("COUNT").optional(),
        ])
        .note("From Redis 8.12."),
    write(
        ZSET,
        "zmovemember",
        -6,
        flags!(WRITE DENYOOM),
        Effects::MEMBERS,
        Cost::ARGUMENTS,
        sorted_sets::zmovemember,
    )
    .level(6)
    .keys(&[range(1, 0, 1, key_flags!(RW ACCESS DELETE)), range(2, 0, 1, key_flags!(RW UPDATE))])
    .since("8.12.0")
    .complexity("O(log(N)) for each member that moves")
    .summary("Takes members by name from a sorted set into another.")
    .arguments(&[key("source", 0), key("destination", 1), EXISTENCE, MEMBERS])
    .note("From Redis 8.12."),
    write(ZSET, "zmpop", -4, flags!(WRITE MOVABLEKEYS), POP, Cost::REMOVAL, sorted_sets::zmpop)
        .keys(&[numkeys(1, key_flags!(RW ACCESS DELETE))])
        .since("7.0.0")
        .complexity("O(K + M*log(N)) for K keys and M of N members taken")
        .summary("Takes members from an end of the first of several sorted sets that has any.")
        .arguments(&[
            arg("numkeys", "integer"),
            key("key", 0).multiple(),
            one_of("where", &[token("min", "MIN"), token("max", "MAX")]),
            arg("count", "integer").after("COUNT").optional(),
        ]),
    read(ZSET, "zmscore", -3, flags!(READONLY FAST), Cost::ARGUMENTS, sorted_sets::zmscore)
        .keys(&[range(1, 0, 1, key_flags!(RO ACCESS))])
        .since("6.2.0")
        .complexity("O(M*log(N)) for M members asked for")
        .summary("Returns the scores of members.")
        .arguments(&[key("key", 0), arg("member", "string").multiple()]),
    write(ZSET, "zpopmax", -2, flags!(WRITE FAST), POP_RANKS, Cost::REMOVAL, sorted_sets::zpopmax)
        .keys(&[range(1, 0, 1, key_flags!(RW ACCESS DELETE))])
        .since("5.0.0")
        .complexity("O(log(N)) for each member taken")
        .summary("Takes the members with the highest scores.")
        .arguments(&[key("key", 0), arg("count", "integer").optional()]),
    write(ZSET, "zpopmin", -2, flags!(WRITE FAST), POP_RANKS, Cost::REMOVAL, sorted_sets::zpopmin)
        .keys(&[range(1, 0, 1, key_flags!(RW ACCESS DELETE))])
        .since("5.0.0")
        .complexity("O(log(N)) for each member taken")
        .summary("Takes the members with the lowest scores.")
        .arguments(&[key("key", 0), arg("count", "integer").optional()]),
    read(ZSET, "zrandmember", -2, flags!(READONLY), Cost::REPLY, sorted_sets::zrandmember)
        .keys(&[range(1, 0, 1, key_flags!(RO ACCESS))])
        .since("6.2.0")
        .complexity("O(log(N)) for each member returned")
        .summary("Returns random members.")
        .tips(&["nondeterministic_output"])
        .arguments(&[
            key("key", 0),
            block("options", &[arg("count", "integer"), token("withscores", "WITHSCORES").optional()])
                .optional(),
        ])
        .note("A negative count may ask for up to 2^24 members."),
    read(ZSET, "zrange", -4, flags!(READONLY), Cost::REPLY, sorted_sets::zrange)
        .keys(&[range(1, 0, 1, key_flags!(RO ACCESS))])
        .since("1.2.0")
        .complexity("O(log(N)+M) for M members returned out of N")
        .summary("Returns the members in a range of ranks, scores or members.")
        .arguments(&[
            key("key", 0),
            arg("start", "string"),
            arg("stop", "string"),
            SORT_BY,
            REV,
            LIMIT,
            WITHSCORES,
        ]),
    read(ZSET, "zrangebylex", -4, flags!(READONLY), Cost::REPLY, sorted_sets::zrangebylex)
        .keys(&[range(1, 0, 1, key_flags!(RO ACCESS))])
        .since("2.8.9")
        .complexity("O(log(N)+M) for M members returned out of N")
        .summary("Returns the members in a lexicographic range.")
        .arguments(&[key("key", 0), arg("min", "string"), arg("max", "string"), LIMIT])
        .note(
            "If scores differ, the result is unspecified in Redis. In Quorate, a large set returns the same \
             result as a small one.",
        ),
    read(ZSET, "zrangebyscore", -4, flags!(READONLY), Cost::REPLY, sorted_sets::zrangebyscore)
        .keys(&[range(1, 0, 1, key_flags!(RO ACCESS))])
        .since("1.0.5")
        .complexity("O(log(N)+M) for M members returned out of N")
        .summary("Returns the members with scores in a range.")
        .arguments(&[key("key", 0), arg("min", "double"), arg("max", "double"), WITHSCORES, LIMIT]),
    write(
        ZSET,
        "zrangestore",
        -5,
        flags!(WRITE DENYOOM),
        RANGE,
        Cost::estimated(sorted_sets::estimate_zrangestore),
        sorted_sets::zrangestore,
    )
    .keys(&[range(1, 0, 1, key_flags!(OW UPDATE)), range(2, 0, 1, key_flags!(RO ACCESS))])
    .props(props!(HEAVY_FROM_8 STORES_MUCH READS_DATA))
    .since("6.2.0")
    .complexity("O(log(N)+M*log(M)) for M members stored out of N")
    .summary("Stores the members in a range of ranks, scores or members.")
    .arguments(&[
        key("dst", 0),
        key("src", 1),
        arg("min", "string"),
        arg("max", "string"),
        SORT_BY,
        REV,
        LIMIT,
    ]),
    read(ZSET, "zrank", -3, flags!(READONLY FAST), Cost::ARGUMENTS, sorted_sets::zrank)
        .keys(&[range(1, 0, 1, key_flags!(RO ACCESS))])
        .since("2.0.0")
        .complexity("O(log(N))")
        .summary("Tells the rank of a member, counted from the lowest score.")
        .arguments(&[key("key", 0), arg("member", "string"), token("withscore", "WITHSCORE").optional()]),
    write(ZSET, "zrem", -3, flags!(WRITE FAST), Effects::removal(Op::ZRem), Cost::REMOVAL, sorted_sets::zrem)
        .keys(&[range(1, 0, 1, key_flags!(RW DELETE))])
        .since("1.2.0")
        .complexity("O(log(N)) for each member")
        .summary("Removes members from a sorted set.")
        .arguments(&[key("key", 0), arg("member", "string").multiple()]),
    write(
        ZSET,
        "zremrangebylex",
        4,
        flags!(WRITE),
        REMOVE,
        Cost::REPLY.stores_nothing(),
        sorted_sets::zremrangebylex,
    )
    .keys(&[range(1, 0, 1, key_flags!(RW DELETE))])
    .since("2.8.9")
    .complexity("O(log(N)) and O(log(N)) for each member removed")
    .summary("Removes the members in a lexicographic range.")
    .arguments(&[key("key", 0), arg("min", "string"), arg("max", "string")]),
    write(
        ZSET,
        "zremrangebyrank",
        4,
        flags!(WRITE),
        REMOVE_RANKS,
        Cost::REMOVAL,
        sorted_sets::zremrangebyrank,
    )
    .keys(&[range(1, 0, 1, key_flags!(RW DELETE))])
    .since("2.0.0")
    .complexity("O(log(N)) and O(log(N)) for each member removed")
    .summary("Removes the members in a range of ranks.")
    .arguments(&[key("key", 0), arg("start", "integer"), arg("stop", "integer")]),
    write(
        ZSET,
        "zremrangebyscore",
        4,
        flags!(WRITE),
        REMOVE_SCORES,
        Cost::REMOVAL,
        sorted_sets::zremrangebyscore,
    )
    .keys(&[range(1, 0, 1, key_flags!(RW DELETE))])
    .since("1.2.0")
    .complexity("O(log(N)) and O(log(N)) for each member removed")
    .summary("Removes the members with scores in a range.")
    .arguments(&[key("key", 0), arg("min", "double"), arg("max", "double")]),
    read(ZSET, "zrevrange", -4, flags!(READONLY), Cost::REPLY, sorted_sets::zrevrange)
        .keys(&[range(1, 0, 1, key_flags!(RO ACCESS))])
        .since("1.2.0")
        .complexity("O(log(N)+M) for M members returned out of N")
        .summary("Returns the members in a range of ranks, the highest score first.")
        .arguments(&[key("key", 0), arg("start", "integer"), arg("stop", "integer"), WITHSCORES]),
    read(ZSET, "zrevrangebylex", -4, flags!(READONLY), Cost::REPLY, sorted_sets::zrevrangebylex)
        .keys(&[range(1, 0, 1, key_flags!(RO ACCESS))])
        .since("2.8.9")
        .complexity("O(log(N)+M) for M members returned out of N")
        .summary("Returns the members in a lexicographic range, the last first.")
        .arguments(&[key("key", 0), arg("max", "string"), arg("min", "string"), LIMIT]),
    read(ZSET, "zrevrangebyscore", -4, flags!(READONLY), Cost::REPLY, sorted_sets::zrevrangebyscore)
        .keys(&[range(1, 0, 1, key_flags!(RO ACCESS))])
        .since("2.2.0")
        .complexity("O(log(N)+M) for M members returned out of N")
        .summary("Returns the members with scores in a range, the highest score first.")
        .arguments(&[key("key", 0), arg("max", "double"), arg("min", "double"), WITHSCORES, LIMIT]),
    read(ZSET, "zrevrank", -3, flags!(READONLY FAST), Cost::ARGUMENTS, sorted_sets::zrevrank)
        .keys(&[range(1, 0, 1, key_flags!(RO ACCESS))])
        .since("2.0.0")
        .complexity("O(log(N))")
        .summary("Tells the rank of a member, counted from the highest score.")
        .arguments(&[key("key", 0), arg("member", "string"), token("withscore", "WITHSCORE").optional()]),
    read(ZSET, "zscan", -3, flags!(READONLY), Cost::REPLY, sorted_sets::zscan)
        .keys(&[range(1, 0, 1, key_flags!(RO ACCESS))])
        .since("2.8.0")
        .complexity("O(1) per call, O(N) for all members")
        .summary("Goes through the members in portions.")
        .tips(&["nondeterministic_output"])
        .arguments(&[
            key("key", 0),
            arg("cursor", "integer"),
            arg("pattern", "pattern").after("MATCH").optional(),
            arg("count", "integer").after("COUNT").optional(),
            token("noscores", "NOSCORES").optional(),
        ])
        .note(
            "A large sorted set is scanned in the order of a keyed hash, which is the same on every node. A \
             cursor remains valid on another node and after a failover.",
        ),
    read(ZSET, "zscore", 3, flags!(READONLY FAST), Cost::ARGUMENTS, sorted_sets::zscore)
        .keys(&[range(1, 0, 1, key_flags!(RO ACCESS))])
        .since("1.2.0")
        .complexity("O(log(N))")
        .summary("Returns the score of a member.")
        .arguments(&[key("key", 0), arg("member", "string")]),
    read(
        ZSET,
        "zunion",
        -3,
        flags!(READONLY MOVABLEKEYS),
        Cost::estimated(estimates::sorted_union),
        sorted_sets::zunion,
    )
    .keys(&[numkeys(1, key_flags!(RO ACCESS))])
    .props(props!(HEAVY_FROM_8))
    .since("6.2.0")
    .complexity("O(N*log(N)) for N members altogether")
    .summary("Returns the members that any of several sorted sets has.")
    .arguments(&[arg("numkeys", "integer"), key("key", 0).multiple(), WEIGHTS, AGGREGATE, WITHSCORES]),
    write(
        ZSET,
        "zunionstore",
        -4,
        flags!(WRITE DENYOOM MOVABLEKEYS),
        UNION,
        Cost::estimated(estimates::sorted_union),
        sorted_sets::zunionstore,
    )
    .keys(&[range(1, 0, 1, key_flags!(OW UPDATE)), numkeys(2, key_flags!(RO ACCESS))])
    .props(props!(HEAVY STORES_MUCH READS_DATA))
    .since("2.0.0")
    .complexity("O(N*log(N)) for N members altogether")
    .summary("Stores the members that any of several sorted sets has.")
    .arguments(&[
        key("destination", 0),
        arg("numkeys", "integer"),
        key("key", 1).multiple(),
        WEIGHTS,
        AGGREGATE,
    ]),
];
