//! Bloom filters.

use super::*;
use crate::command::types::bloom;

const BLOOM: Family = Family::new(Group::Bloom, categories!(BLOOM), props!(OWN_KEYS_ONLY));

pub(super) static COMMANDS: &[Command] = &[
    write(BLOOM, "bf.add", 3, flags!(WRITE DENYOOM), Effects::BLOOM_ADD, Cost::METERED, bloom::add)
        .level(8)
        .keys(&[range(1, 0, 1, key_flags!(RW INSERT))])
        .props(props!(ADDITIVE STORES_MUCH))
        .since("8.0.0")
        .complexity("O(L) in the number of sub-filters")
        .summary("Adds an item to a Bloom filter.")
        .arguments(&[key("key", 0), arg("item", "string")]),
    read(BLOOM, "bf.card", 2, flags!(READONLY FAST), Cost::ARGUMENTS, bloom::card)
        .level(8)
        .keys(&[range(1, 0, 1, key_flags!(RO ACCESS))])
        .since("8.0.0")
        .summary("Returns the number of items in a Bloom filter.")
        .arguments(&[key("key", 0)]),
    read(BLOOM, "bf.exists", 3, flags!(READONLY FAST), Cost::REPLY, bloom::exists)
        .level(8)
        .keys(&[range(1, 0, 1, key_flags!(RO ACCESS))])
        .since("8.0.0")
        .complexity("O(L) in the number of sub-filters")
        .summary("Tests whether a Bloom filter may contain an item.")
        .arguments(&[key("key", 0), arg("item", "string")]),
    read(BLOOM, "bf.info", -2, flags!(READONLY FAST), Cost::REPLY, bloom::info)
        .level(8)
        .keys(&[range(1, 0, 1, key_flags!(RO ACCESS))])
        .since("8.0.0")
        .summary("Returns the parameters and counters of a Bloom filter.")
        .arguments(&[
            key("key", 0),
            one_of(
                "field",
                &[
                    token("capacity", "CAPACITY"),
                    token("size", "SIZE"),
                    token("filters", "FILTERS"),
                    token("items", "ITEMS"),
                    token("expansion", "EXPANSION"),
                ],
            )
            .optional(),
        ]),
    write(BLOOM, "bf.insert", -4, flags!(WRITE DENYOOM), Effects::BLOOM_INSERT, Cost::METERED, bloom::insert)
        .level(8)
        .keys(&[range(1, 0, 1, key_flags!(RW INSERT))])
        .props(props!(ADDITIVE STORES_MUCH))
        .since("8.0.0")
        .complexity("O(N * L) for N items and L sub-filters")
        .summary("Adds items to a Bloom filter, with the parameters for a new one.")
        .arguments(&[
            key("key", 0),
            arg("capacity", "integer").after("CAPACITY").optional(),
            arg("error", "double").after("ERROR").optional(),
            arg("expansion", "integer").after("EXPANSION").optional(),
            token("nocreate", "NOCREATE").optional(),
            token("nonscaling", "NONSCALING").optional(),
            token("items", "ITEMS"),
            arg("item", "string").multiple(),
        ]),
    write(
        BLOOM,
        "bf.loadchunk",
        4,
        flags!(WRITE DENYOOM),
        Effects::BLOOM_LOAD,
        Cost::METERED,
        bloom::loadchunk,
    )
    .level(8)
    .keys(&[range(1, 0, 1, key_flags!(RW UPDATE))])
    .props(props!(HEAVY STORES_MUCH NEEDS_HOME))
    .since("8.0.0")
    .complexity("O(N) in the size of the chunk, or of the filter for the first chunk")
    .summary("Loads a chunk that BF.SCANDUMP has returned.")
    .arguments(&[key("key", 0), arg("iterator", "integer"), arg("data", "string")]),
    write(BLOOM, "bf.madd", -3, flags!(WRITE DENYOOM), Effects::BLOOM_ADD, Cost::METERED, bloom::madd)
        .level(8)
        .keys(&[range(1, 0, 1, key_flags!(RW INSERT))])
        .props(props!(ADDITIVE STORES_MUCH))
        .since("8.0.0")
        .complexity("O(N * L) for N items and L sub-filters")
        .summary("Adds items to a Bloom filter.")
        .arguments(&[key("key", 0), arg("item", "string").multiple()]),
    read(BLOOM, "bf.mexists", -3, flags!(READONLY), Cost::REPLY, bloom::mexists)
        .level(8)
        .keys(&[range(1, 0, 1, key_flags!(RO ACCESS))])
        .since("8.0.0")
        .complexity("O(N * L) for N items and L sub-filters")
        .summary("Tests whether a Bloom filter may contain each of several items.")
        .arguments(&[key("key", 0), arg("item", "string").multiple()]),
    write(
        BLOOM,
        "bf.reserve",
        -4,
        flags!(WRITE DENYOOM),
        Effects::BLOOM_RESERVE,
        Cost::METERED,
        bloom::reserve,
    )
    .level(8)
    .keys(&[range(1, 0, 1, key_flags!(RW INSERT))])
    .props(props!(HEAVY STORES_MUCH))
    .since("8.0.0")
    .complexity("O(N) in the size of the filter")
    .summary("Creates an empty Bloom filter.")
    .arguments(&[
        key("key", 0),
        arg("error_rate", "double"),
        arg("capacity", "integer"),
        arg("expansion", "integer").after("EXPANSION").optional(),
        token("nonscaling", "NONSCALING").optional(),
    ])
    .note("A filter has at most 512 MiB. An unknown option is an error."),
    read(BLOOM, "bf.scandump", 3, flags!(READONLY), Cost::REPLY, bloom::scandump)
        .level(8)
        .keys(&[range(1, 0, 1, key_flags!(RO ACCESS))])
        .props(props!(HEAVY))
        .since("8.0.0")
        .complexity("O(N) in the size of the chunk")
        .summary("Returns the next chunk of a Bloom filter.")
        .arguments(&[key("key", 0), arg("iterator", "integer")])
        .note("A chunk has at most 1 MiB."),
];
