//! Sets.

use super::*;
use crate::command::types::sets;

const SET: Family = Family::new(Group::Set, categories!(SET), props!(OWN_KEYS_ONLY));

const ADD: Effects = Effects::verbatim(Region::Writes(2, 1)).merge(Merge::Overwrites);
const POP: Effects = Effects::new(Psync::Pick, Region::Pick, Repeat::Elements);
const MOVE: Effects = Effects::MEMBERS.psync(Psync::Verbatim).change(Change::MoveMember).split(Split::Move);
const DIFFERENCE: Effects = Effects::derived(&[("sdiffstore", NotifyFlags::SET)]);
const INTERSECTION: Effects = Effects::derived(&[("sinterstore", NotifyFlags::SET)]);
const UNION: Effects = Effects::derived(&[("sunionstore", NotifyFlags::SET)]);

pub(super) static COMMANDS: &[Command] = &[
    write(SET, "sadd", -3, flags!(WRITE DENYOOM FAST), ADD, Cost::ARGUMENTS, sets::sadd)
        .keys(&[range(1, 0, 1, key_flags!(RW INSERT))])
        .props(props!(ADDITIVE))
        .complexity("O(N) in the number of members named")
        .summary("Adds members to a set.")
        .arguments(&[key("key", 0), arg("member", "string").multiple()]),
    read(SET, "scard", 2, flags!(READONLY FAST), Cost::ARGUMENTS, sets::scard)
        .keys(&[range(1, 0, 1, key_flags!(RO))])
        .summary("Tells the number of members of a set.")
        .arguments(&[key("key", 0)]),
    read(SET, "sdiff", -2, flags!(READONLY), Cost::estimated(estimates::set_difference), sets::sdiff)
        .keys(&[range(1, -1, 1, key_flags!(RO ACCESS))])
        .props(props!(HEAVY))
        .complexity("O(N) in the number of members of all sets")
        .summary("Returns what is in the first set and in none of the others.")
        .tips(&["nondeterministic_output_order"])
        .arguments(&[key("key", 0).multiple()]),
    write(
        SET,
        "sdiffstore",
        -3,
        flags!(WRITE DENYOOM),
        DIFFERENCE,
        Cost::estimated(estimates::set_difference),
        sets::sdiffstore,
    )
    .keys(&[range(1, 0, 1, key_flags!(OW UPDATE)), range(2, -1, 1, key_flags!(RO ACCESS))])
    .props(props!(HEAVY STORES_MUCH READS_DATA))
    .complexity("O(N) in the number of members of all sets")
    .summary("Stores what is in the first set and in none of the others.")
    .arguments(&[key("destination", 0), key("key", 1).multiple()]),
    read(SET, "sinter", -2, flags!(READONLY), Cost::estimated(estimates::set_intersection), sets::sinter)
        .keys(&[range(1, -1, 1, key_flags!(RO ACCESS))])
        .props(props!(HEAVY))
        .complexity("O(N*M) for N members of the smallest of M sets, at worst")
        .summary("Returns what is in all of the sets.")
        .tips(&["nondeterministic_output_order"])
        .arguments(&[key("key", 0).multiple()]),
    read(
        SET,
        "sintercard",
        -3,
        flags!(READONLY MOVABLEKEYS),
        Cost::estimated(estimates::intersection_count),
        sets::sintercard,
    )
    .keys(&[KeySpec {
        flags: key_flags!(RO ACCESS),
        begin: BeginSearch::Index(1),
        find: FindKeys::KeyNum { number: 0, first: 1, step: 1 },
    }])
    .props(props!(HEAVY))
    .since("7.0.0")
    .complexity("O(N*M) for N members of the smallest of M sets, at worst")
    .summary("Tells how many members are in all of the sets.")
    .arguments(&[
        arg("numkeys", "integer"),
        key("key", 0).multiple(),
        arg("limit", "integer").after("LIMIT").optional(),
    ]),
    write(
        SET,
        "sinterstore",
        -3,
        flags!(WRITE DENYOOM),
        INTERSECTION,
        Cost::estimated(estimates::set_intersection),
        sets::sinterstore,
    )
    .keys(&[range(1, 0, 1, key_flags!(OW UPDATE)), range(2, -1, 1, key_flags!(RO ACCESS))])
    .props(props!(HEAVY STORES_MUCH READS_DATA))
    .old_key_flags(key_flags!(RW UPDATE))
    .complexity("O(N*M) for N members of the smallest of M sets, at worst")
    .summary("Stores what is in all of the sets.")
    .arguments(&[key("destination", 0), key("key", 1).multiple()]),
    read(SET, "sismember", 3, flags!(READONLY FAST), Cost::ARGUMENTS, sets::sismember)
        .keys(&[range(1, 0, 1, key_flags!(RO))])
        .summary("Tells whether something is in a set.")
        .arguments(&[key("key", 0), arg("member", "string")]),
    read(SET, "smembers", 2, flags!(READONLY), Cost::REPLY, sets::smembers)
        .keys(&[range(1, 0, 1, key_flags!(RO ACCESS))])
        .complexity("O(N) in the number of members")
        .summary("Returns all members of a set.")
        .tips(&["nondeterministic_output_order"])
        .arguments(&[key("key", 0)])
        .note("The order of a large set depends only on its contents, and is the same on every node."),
    read(SET, "smismember", -3, flags!(READONLY FAST), Cost::ARGUMENTS, sets::smismember)
        .keys(&[range(1, 0, 1, key_flags!(RO ACCESS))])
        .old_key_flags(key_flags!(RO))
        .since("6.2.0")
        .complexity("O(N) in the number of members named")
        .summary("Tells of several things whether each is in a set.")
        .arguments(&[key("key", 0), arg("member", "string").multiple()]),
    write(SET, "smove", 4, flags!(WRITE FAST), MOVE, Cost::ARGUMENTS, sets::smove)
        .keys(&[range(1, 0, 1, key_flags!(RW ACCESS DELETE)), range(2, 0, 1, key_flags!(RW INSERT))])
        .summary("Moves a member from one set to another.")
        .arguments(&[key("source", 0), key("destination", 1), arg("member", "string")]),
    write(SET, "spop", -2, flags!(WRITE FAST), POP, Cost::REMOVAL, sets::spop)
        .keys(&[range(1, 0, 1, key_flags!(RW ACCESS DELETE))])
        .complexity("O(N) in the number of members returned")
        .summary("Takes random members out of a set.")
        .tips(&["nondeterministic_output"])
        .arguments(&[key("key", 0), arg("count", "integer").optional()])
        .note("A large set loses random members, the same ones on every node."),
    read(SET, "srandmember", -2, flags!(READONLY), Cost::REPLY, sets::srandmember)
        .keys(&[range(1, 0, 1, key_flags!(RO ACCESS))])
        .complexity("O(N) in the number of members returned")
        .summary("Returns random members of a set.")
        .tips(&["nondeterministic_output"])
        .arguments(&[key("key", 0), arg("count", "integer").optional()])
        .note("A negative count may ask for up to 2^24 members."),
    write(SET, "srem", -3, flags!(WRITE FAST), Effects::removal(Op::SRem), Cost::REMOVAL, sets::srem)
        .keys(&[range(1, 0, 1, key_flags!(RW DELETE))])
        .complexity("O(N) in the number of members named")
        .summary("Removes members from a set.")
        .arguments(&[key("key", 0), arg("member", "string").multiple()]),
    read(SET, "sscan", -3, flags!(READONLY), Cost::REPLY, sets::sscan)
        .keys(&[range(1, 0, 1, key_flags!(RO ACCESS))])
        .since("2.8.0")
        .complexity("O(1) for each call; O(N) in the number of members for all calls of a scan")
        .summary("Goes through the members of a set in portions.")
        .tips(&["nondeterministic_output"])
        .arguments(&[
            key("key", 0),
            arg("cursor", "integer"),
            arg("pattern", "pattern").after("MATCH").optional(),
            arg("count", "integer").after("COUNT").optional(),
        ])
        .note(
            "A large set is scanned in the order of a keyed hash, which is the same on every node. A cursor \
             remains valid on another node and after a failover.",
        ),
    read(SET, "sunion", -2, flags!(READONLY), Cost::estimated(estimates::set_union), sets::sunion)
        .keys(&[range(1, -1, 1, key_flags!(RO ACCESS))])
        .props(props!(HEAVY))
        .complexity("O(N) in the number of members of all sets")
        .summary("Returns what is in any of the sets.")
        .tips(&["nondeterministic_output_order"])
        .arguments(&[key("key", 0).multiple()]),
    write(
        SET,
        "sunionstore",
        -3,
        flags!(WRITE DENYOOM),
        UNION,
        Cost::estimated(estimates::set_union),
        sets::sunionstore,
    )
    .keys(&[range(1, 0, 1, key_flags!(OW UPDATE)), range(2, -1, 1, key_flags!(RO ACCESS))])
    .props(props!(HEAVY STORES_MUCH READS_DATA))
    .complexity("O(N) in the number of members of all sets")
    .summary("Stores what is in any of the sets.")
    .arguments(&[key("destination", 0), key("key", 1).multiple()]),
];
