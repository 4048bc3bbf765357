//! Hashes.

use super::*;
use crate::command::types::hashes;

const HASH: Family = Family::new(Group::Hash, categories!(HASH), props!(OWN_KEYS_ONLY));

const SET: Effects =
    Effects::verbatim(Region::Writes(2, 2)).change(Change::SetFields).merge(Merge::Overwrites);
const SET_NEW: Effects =
    SET.region(Region::Members).change(Change::SetFieldIfMissing).merge(Merge::Conditional);
const INCR: Effects =
    SET.region(Region::Increments(Op::HIncrBy, 2, 3)).change(Change::IncrementField).merge(Merge::Combines);
const INCR_FLOAT: Effects = SET
    .psync(Psync::Members)
    .region(Region::Increments(Op::HIncrByFloat, 2, 3))
    .change(Change::Accumulate)
    .merge(Merge::Combines);

pub(super) static COMMANDS: &[Command] = &[
    write(HASH, "hdel", -3, flags!(WRITE FAST), Effects::removal(Op::HDel), Cost::REMOVAL, hashes::hdel)
        .keys(&[range(1, 0, 1, key_flags!(RW DELETE))])
        .since("2.0.0")
        .complexity("O(N) in the number of fields named")
        .summary("Removes fields from a hash.")
        .arguments(&[key("key", 0), arg("field", "string").multiple()]),
    read(HASH, "hexists", 3, flags!(READONLY FAST), Cost::ARGUMENTS, hashes::hexists)
        .keys(&[range(1, 0, 1, key_flags!(RO))])
        .since("2.0.0")
        .summary("Tells whether a hash has a field.")
        .arguments(&[key("key", 0), arg("field", "string")]),
    read(HASH, "hget", 3, flags!(READONLY FAST), Cost::REPLY, hashes::hget)
        .keys(&[range(1, 0, 1, key_flags!(RO ACCESS))])
        .since("2.0.0")
        .summary("Returns the value of a field of a hash.")
        .arguments(&[key("key", 0), arg("field", "string")]),
    read(HASH, "hgetall", 2, flags!(READONLY), Cost::REPLY, hashes::hgetall)
        .keys(&[range(1, 0, 1, key_flags!(RO ACCESS))])
        .since("2.0.0")
        .complexity("O(N) in the number of fields")
        .summary("Returns all fields of a hash with their values.")
        .tips(&["nondeterministic_output_order"])
        .arguments(&[key("key", 0)])
        .note("The order of a large hash depends only on its contents, and is the same on every node."),
    write(HASH, "hincrby", 4, flags!(WRITE DENYOOM FAST), INCR, Cost::ARGUMENTS, hashes::hincrby)
        .keys(&[range(1, 0, 1, key_flags!(RW ACCESS UPDATE))])
        .props(props!(ADDITIVE))
        .since("2.0.0")
        .summary("Adds to the integer in a field of a hash.")
        .arguments(&[key("key", 0), arg("field", "string"), arg("increment", "integer")]),
    write(
        HASH,
        "hincrbyfloat",
        4,
        flags!(WRITE DENYOOM FAST),
        INCR_FLOAT,
        Cost::ARGUMENTS,
        hashes::hincrbyfloat,
    )
    .keys(&[range(1, 0, 1, key_flags!(RW ACCESS UPDATE))])
    .props(props!(ADDITIVE))
    .since("2.6.0")
    .summary("Adds to the floating point number in a field of a hash.")
    .arguments(&[key("key", 0), arg("field", "string"), arg("increment", "double")]),
    read(HASH, "hkeys", 2, flags!(READONLY), Cost::REPLY, hashes::hkeys)
        .keys(&[range(1, 0, 1, key_flags!(RO ACCESS))])
        .since("2.0.0")
        .complexity("O(N) in the number of fields")
        .summary("Returns all fields of a hash.")
        .tips(&["nondeterministic_output_order"])
        .arguments(&[key("key", 0)]),
    read(HASH, "hlen", 2, flags!(READONLY FAST), Cost::ARGUMENTS, hashes::hlen)
        .keys(&[range(1, 0, 1, key_flags!(RO))])
        .since("2.0.0")
        .summary("Tells the number of fields of a hash.")
        .arguments(&[key("key", 0)]),
    read(HASH, "hmget", -3, flags!(READONLY FAST), Cost::REPLY, hashes::hmget)
        .keys(&[range(1, 0, 1, key_flags!(RO ACCESS))])
        .since("2.0.0")
        .complexity("O(N) in the number of fields named")
        .summary("Returns the values of several fields of a hash.")
        .arguments(&[key("key", 0), arg("field", "string").multiple()]),
    write(HASH, "hmset", -4, flags!(WRITE DENYOOM FAST), SET, Cost::ARGUMENTS, hashes::hmset)
        .keys(&[range(1, 0, 1, key_flags!(RW UPDATE))])
        .since("2.0.0")
        .complexity("O(N) in the number of fields set")
        .summary("Sets fields of a hash. HSET does the same.")
        .arguments(&[key("key", 0), FIELDS_AND_VALUES]),
    read(HASH, "hrandfield", -2, flags!(READONLY), Cost::REPLY, hashes::hrandfield)
        .keys(&[range(1, 0, 1, key_flags!(RO ACCESS))])
        .since("6.2.0")
        .complexity("O(N) in the number of fields returned")
        .summary("Returns random fields of a hash.")
        .tips(&["nondeterministic_output"])
        .arguments(&[
            key("key", 0),
            block("options", &[arg("count", "integer"), token("withvalues", "WITHVALUES").optional()])
                .optional(),
        ])
        .note("A negative count may ask for up to 2^24 fields."),
    read(HASH, "hscan", -3, flags!(READONLY), Cost::REPLY, hashes::hscan)
        .keys(&[range(1, 0, 1, key_flags!(RO ACCESS))])
        .since("2.8.0")
        .complexity("O(1) for each call; O(N) in the number of fields for all calls of a scan")
        .summary("Goes through the fields of a hash and their values in portions.")
        .tips(&["nondeterministic_output"])
        .arguments(&[
            key("key", 0),
            arg("cursor", "integer"),
            arg("pattern", "pattern").after("MATCH").optional(),
            arg("count", "integer").after("COUNT").optional(),
            token("novalues", "NOVALUES").optional(),
        ])
        .note(
            "A large hash is scanned in the order of a keyed hash, which is the same on every node. A \
             cursor remains valid on another node and after a failover.",
        ),
    write(HASH, "hset", -4, flags!(WRITE DENYOOM FAST), SET, Cost::ARGUMENTS, hashes::hset)
        .keys(&[range(1, 0, 1, key_flags!(RW UPDATE))])
        .since("2.0.0")
        .complexity("O(N) in the number of fields set")
        .summary("Sets fields of a hash to values.")
        .arguments(&[key("key", 0), FIELDS_AND_VALUES]),
    write(HASH, "hsetnx", 4, flags!(WRITE DENYOOM FAST), SET_NEW, Cost::ARGUMENTS, hashes::hsetnx)
        .keys(&[range(1, 0, 1, key_flags!(RW INSERT))])
        .since("2.0.0")
        .summary("Sets a field of a hash unless it is there already.")
        .arguments(&[key("key", 0), arg("field", "string"), arg("value", "string")]),
    read(HASH, "hstrlen", 3, flags!(READONLY FAST), Cost::ARGUMENTS, hashes::hstrlen)
        .keys(&[range(1, 0, 1, key_flags!(RO))])
        .since("3.2.0")
        .summary("Tells the length of the value of a field of a hash.")
        .arguments(&[key("key", 0), arg("field", "string")]),
    read(HASH, "hvals", 2, flags!(READONLY), Cost::REPLY, hashes::hvals)
        .keys(&[range(1, 0, 1, key_flags!(RO ACCESS))])
        .since("2.0.0")
        .complexity("O(N) in the number of fields")
        .summary("Returns the values of all fields of a hash.")
        .tips(&["nondeterministic_output_order"])
        .arguments(&[key("key", 0)]),
];

const FIELDS_AND_VALUES: Argument =
    block("data", &[arg("field", "string"), arg("value", "string")]).multiple();
