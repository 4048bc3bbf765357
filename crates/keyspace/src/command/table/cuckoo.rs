//! Cuckoo filters.

use super::*;
use crate::command::types::cuckoo;

const CUCKOO: Family = Family::new(Group::Cuckoo, categories!(CUCKOO), props!(OWN_KEYS_ONLY));

const INSERT_ARGUMENTS: &[Argument] = &[
    key("key", 0),
    arg("capacity", "integer").after("CAPACITY").optional(),
    token("nocreate", "NOCREATE").optional(),
    token("items", "ITEMS"),
    arg("item", "string").multiple(),
];

pub(super) static COMMANDS: &[Command] = &[
    write(CUCKOO, "cf.add", 3, flags!(WRITE DENYOOM), Effects::CUCKOO, Cost::METERED, cuckoo::add)
        .level(8)
        .keys(&[range(1, 0, 1, key_flags!(RW INSERT))])
        .props(props!(STORES_MUCH NEEDS_HOME))
        .since("8.0.0")
        .complexity("O(L) in the number of sub-filters")
        .summary("Adds a copy of an item to a cuckoo filter.")
        .arguments(&[key("key", 0), arg("item", "string")]),
    write(CUCKOO, "cf.addnx", 3, flags!(WRITE DENYOOM), Effects::CUCKOO, Cost::METERED, cuckoo::addnx)
        .level(8)
        .keys(&[range(1, 0, 1, key_flags!(RW INSERT))])
        .props(props!(STORES_MUCH NEEDS_HOME))
        .since("8.0.0")
        .complexity("O(L) in the number of sub-filters")
        .summary("Adds an item to a cuckoo filter that does not contain it.")
        .arguments(&[key("key", 0), arg("item", "string")]),
    write(CUCKOO, "cf.compact", 2, flags!(WRITE), Effects::CUCKOO_COMPACT, Cost::METERED, cuckoo::compact)
        .level(8)
        .keys(&[range(1, 0, 1, key_flags!(RW UPDATE))])
        .props(props!(HEAVY NEEDS_HOME))
        .since("8.0.0")
        .complexity("O(N) in the size of the filter")
        .summary("Moves the items of a cuckoo filter into fewer sub-filters.")
        .arguments(&[key("key", 0)])
        .note("One call moves at most about 900,000 items."),
    read(CUCKOO, "cf.count", 3, flags!(READONLY FAST), Cost::REPLY, cuckoo::count)
        .level(8)
        .keys(&[range(1, 0, 1, key_flags!(RO ACCESS))])
        .since("8.0.0")
        .complexity("O(L) in the number of sub-filters")
        .summary("Estimates the number of copies of an item in a cuckoo filter.")
        .arguments(&[key("key", 0), arg("item", "string")]),
    write(CUCKOO, "cf.del", 3, flags!(WRITE), Effects::CUCKOO_DELETE, Cost::METERED, cuckoo::del)
        .level(8)
        .keys(&[range(1, 0, 1, key_flags!(RW DELETE))])
        .props(props!(NEEDS_HOME))
        .since("8.0.0")
        .complexity("O(L) in the number of sub-filters, amortized")
        .summary("Deletes one copy of an item from a cuckoo filter.")
        .arguments(&[key("key", 0), arg("item", "string")]),
    read(CUCKOO, "cf.exists", 3, flags!(READONLY FAST), Cost::REPLY, cuckoo::exists)
        .level(8)
        .keys(&[range(1, 0, 1, key_flags!(RO ACCESS))])
        .since("8.0.0")
        .complexity("O(L) in the number of sub-filters")
        .summary("Tests whether a cuckoo filter may contain an item.")
        .arguments(&[key("key", 0), arg("item", "string")]),
    read(CUCKOO, "cf.info", 2, flags!(READONLY FAST), Cost::REPLY, cuckoo::info)
        .level(8)
        .keys(&[range(1, 0, 1, key_flags!(RO ACCESS))])
        .since("8.0.0")
        .summary("Returns the parameters and counters of a cuckoo filter.")
        .arguments(&[key("key", 0)]),
    write(
        CUCKOO,
        "cf.insert",
        -4,
        flags!(WRITE DENYOOM),
        Effects::CUCKOO_INSERT,
        Cost::METERED,
        cuckoo::insert,
    )
    .level(8)
    .keys(&[range(1, 0, 1, key_flags!(RW INSERT))])
    .props(props!(STORES_MUCH NEEDS_HOME))
    .since("8.0.0")
    .complexity("O(N * L) for N items and L sub-filters")
    .summary("Adds items to a cuckoo filter, with the capacity for a new one.")
    .arguments(INSERT_ARGUMENTS),
    write(
        CUCKOO,
        "cf.insertnx",
        -4,
        flags!(WRITE DENYOOM),
        Effects::CUCKOO_INSERT_NEW,
        Cost::METERED,
        cuckoo::insertnx,
    )
    .level(8)
    .keys(&[range(1, 0, 1, key_flags!(RW INSERT))])
    .props(props!(STORES_MUCH NEEDS_HOME))
    .since("8.0.0")
    .complexity("O(N * L) for N items and L sub-filters")
    .summary("Adds the items that a cuckoo filter does not contain.")
    .arguments(INSERT_ARGUMENTS),
    write(
        CUCKOO,
        "cf.loadchunk",
        4,
        flags!(WRITE DENYOOM),
        Effects::CUCKOO_LOAD,
        Cost::METERED,
        cuckoo::loadchunk,
    )
    .level(8)
    .keys(&[range(1, 0, 1, key_flags!(RW UPDATE))])
    .props(props!(HEAVY STORES_MUCH NEEDS_HOME))
    .since("8.0.0")
    .complexity("O(N) in the size of the chunk, or of the filter for the first chunk")
    .summary("Loads a chunk that CF.SCANDUMP has returned.")
    .arguments(&[key("key", 0), arg("iterator", "integer"), arg("data", "string")]),
    read(CUCKOO, "cf.mexists", -3, flags!(READONLY), Cost::REPLY, cuckoo::mexists)
        .level(8)
        .keys(&[range(1, 0, 1, key_flags!(RO ACCESS))])
        .since("8.0.0")
        .complexity("O(N * L) for N items and L sub-filters")
        .summary("Tests whether a cuckoo filter may contain each of several items.")
        .arguments(&[key("key", 0), arg("item", "string").multiple()]),
    write(
        CUCKOO,
        "cf.reserve",
        -3,
        flags!(WRITE DENYOOM),
        Effects::CUCKOO_RESERVE,
        Cost::METERED,
        cuckoo::reserve,
    )
    .level(8)
    .keys(&[range(1, 0, 1, key_flags!(RW INSERT))])
    .props(props!(HEAVY STORES_MUCH NEEDS_HOME))
    .since("8.0.0")
    .complexity("O(N) in the size of the filter")
    .summary("Creates an empty cuckoo filter.")
    .arguments(&[
        key("key", 0),
        arg("capacity", "integer"),
        arg("bucketsize", "integer").after("BUCKETSIZE").optional(),
        arg("maxiterations", "integer").after("MAXITERATIONS").optional(),
        arg("expansion", "integer").after("EXPANSION").optional(),
    ])
    .note("A filter has at most 512 MiB. An unknown option is an error."),
    read(CUCKOO, "cf.scandump", 3, flags!(READONLY), Cost::REPLY, cuckoo::scandump)
        .level(8)
        .keys(&[range(1, 0, 1, key_flags!(RO ACCESS))])
        .props(props!(HEAVY))
        .since("8.0.0")
        .complexity("O(N) in the size of the chunk")
        .summary("Returns the next chunk of a cuckoo filter.")
        .arguments(&[key("key", 0), arg("iterator", "integer")])
        .note("A chunk has at most 1 MiB."),
];
