//! Sorting.

use super::*;
use crate::command::generic::sort;

const GENERIC: Family = Family::new(
    Group::Generic,
    categories!(SET SORTEDSET LIST DANGEROUS),
    props!(OWN_KEYS_ONLY KEY_PATTERNS HEAVY),
);

const STORE: Effects = Effects::VALUE.events(&[("sortstore", NotifyFlags::LIST)]);

const BY: Argument = Argument { key_spec: Some(1), ..arg("by-pattern", "pattern").after("BY").optional() };
const LIMIT: Argument =
    block("limit", &[arg("offset", "integer"), arg("count", "integer")]).after("LIMIT").optional();
const GET: Argument =
    Argument { key_spec: Some(1), flags: ArgumentFlags::all(), ..arg("get-pattern", "pattern").after("GET") };
const ORDER: Argument = one_of("order", &[token("asc", "ASC"), token("desc", "DESC")]).optional();
const ALPHA: Argument = token("sorting", "ALPHA").optional();

/// Keys that only a function can find.
const fn found(find: fn(&[&[u8]]) -> Option<usize>, flags: KeyFlags) -> KeySpec {
    KeySpec { flags, begin: BeginSearch::Custom(find), find: FindKeys::Range { last: 0, step: 1 } }
}

/// The keys that BY and GET patterns name depend on the data, so they cannot be listed.
const PATTERNS: KeySpec = found(|_| None, key_flags!(RO ACCESS));

pub(super) static COMMANDS: &[Command] = &[
    write(
        GENERIC,
        "sort",
        -2,
        flags!(WRITE DENYOOM MOVABLEKEYS),
        STORE,
        Cost::estimated(sort::estimate),
        sort::sort_any,
    )
    .keys(&[
        range(1, 0, 1, key_flags!(RO ACCESS)),
        PATTERNS,
        KeySpec {
            begin: BeginSearch::CustomVersioned(sort::store_position, sort::legacy_store_position),
            ..found(|_| None, key_flags!(OW UPDATE))
        },
    ])
    .props(props!(STORES_MUCH NEEDS_USER READS_DATA LARGE_REPLY))
    .complexity("O(N*log(N)) for N elements, O(N) if they stay in their order")
    .summary("Returns or stores the elements of a list, a set or a sorted set in another order.")
    .arguments(&[
        key("key", 0),
        BY,
        LIMIT,
        GET,
        ORDER,
        ALPHA,
        key("destination", 2).after("STORE").optional(),
    ])
    .note(
        "The order of elements with equal weights, and of unsorted results, may differ from Redis, \
             which guarantees none.",
    ),
    read(
        GENERIC,
        "sort_ro",
        -2,
        flags!(READONLY MOVABLEKEYS),
        Cost::estimated(sort::estimate),
        sort::sort_ro,
    )
    .keys(&[range(1, 0, 1, key_flags!(RO ACCESS)), PATTERNS])
    .since("7.0.0")
    .complexity("O(N*log(N)) for N elements, O(N) if they stay in their order")
    .summary("Returns the elements of a list, a set or a sorted set in another order.")
    .arguments(&[key("key", 0), BY, LIMIT, GET, ORDER, ALPHA])
    .note("Like SORT."),
];
