//! Bitmaps.

use super::*;
use crate::command::spec::variable_flags;
use crate::command::types::bitmaps;

const BITMAP: Family = Family::new(Group::Bitmap, categories!(BITMAP), props!(OWN_KEYS_ONLY));

const SET_BITS: Effects = Effects::verbatim(Region::Bits).change(Change::Patch);
const SET_BIT: Effects =
    SET_BITS.change(Change::SetBit).events(&[("setbit", NotifyFlags::STRING)]).merge(Merge::Overwrites);
const COMBINE: Effects = Effects::derived(&[("set", NotifyFlags::STRING)]).change(Change::Bitwise);

pub(super) static COMMANDS: &[Command] = &[
    read(BITMAP, "bitcount", -2, flags!(READONLY), Cost::REPLY, bitmaps::bitcount)
        .keys(&[range(1, 0, 1, key_flags!(RO ACCESS))])
        .props(props!(HEAVY))
        .since("2.6.0")
        .complexity("O(N) in the number of bytes looked at")
        .summary("Counts the ones among the bits of a string.")
        .arguments(&[
            key("key", 0),
            block("range", &[arg("start", "integer"), arg("end", "integer"), UNIT]).optional(),
        ]),
    write(
        BITMAP,
        "bitfield",
        -2,
        flags!(WRITE DENYOOM),
        SET_BITS,
        Cost::estimated(estimates::bitfield),
        bitmaps::bitfield,
    )
    .keys(&[range(1, 0, 1, key_flags!(RW ACCESS UPDATE VARIABLE_FLAGS))])
    .props(props!(STORES_MUCH))
    .key_flags_by(variable_flags::bitfield)
    .since("3.2.0")
    .complexity("O(1) for each step")
    .summary("Reads and changes integers of any width within a string.")
    .arguments(&[
        key("key", 0),
        one_of(
            "operation",
            &[
                block("get-block", &[ENCODING, OFFSET]).after("GET"),
                block(
                    "write",
                    &[
                        one_of(
                            "overflow-block",
                            &[token("wrap", "WRAP"), token("sat", "SAT"), token("fail", "FAIL")],
                        )
                        .after("OVERFLOW")
                        .optional(),
                        one_of(
                            "write-operation",
                            &[
                                block("set-block", &[ENCODING, OFFSET, arg("value", "integer")]).after("SET"),
                                block("incrby-block", &[ENCODING, OFFSET, arg("increment", "integer")])
                                    .after("INCRBY"),
                            ],
                        ),
                    ],
                ),
            ],
        )
        .optional()
        .multiple(),
    ])
    .note("A command that changes no bit leaves the encoding unchanged."),
    read(BITMAP, "bitfield_ro", -2, flags!(READONLY FAST), Cost::ARGUMENTS, bitmaps::bitfield_ro)
        .keys(&[range(1, 0, 1, key_flags!(RO ACCESS))])
        .since("6.0.0")
        .complexity("O(1) for each step")
        .summary("Reads integers of any width within a string.")
        .arguments(&[
            key("key", 0),
            Argument {
                flags: ArgumentFlags::OPTIONAL
                    .union(ArgumentFlags::MULTIPLE)
                    .union(ArgumentFlags::MULTIPLE_TOKEN),
                ..block("get-block", &[ENCODING, OFFSET]).after("GET")
            },
        ]),
    write(
        BITMAP,
        "bitop",
        -4,
        flags!(WRITE DENYOOM),
        COMBINE,
        Cost::estimated(estimates::bitop),
        bitmaps::bitop,
    )
    .keys(&[range(2, 0, 1, key_flags!(OW UPDATE)), range(3, -1, 1, key_flags!(RO ACCESS))])
    .props(props!(HEAVY STORES_MUCH READS_DATA))
    .since("2.6.0")
    .complexity("O(N) in the number of bytes of the strings")
    .summary("Combines the bits of strings and stores the result.")
    .arguments(&[
        one_of(
            "operation",
            &[
                token("and", "AND"),
                token("or", "OR"),
                token("xor", "XOR"),
                token("not", "NOT"),
                token("diff", "DIFF"),
                token("diff1", "DIFF1"),
                token("andor", "ANDOR"),
                token("one", "ONE"),
            ],
        ),
        key("destkey", 0),
        key("key", 1).multiple(),
    ]),
    read(BITMAP, "bitpos", -3, flags!(READONLY), Cost::REPLY, bitmaps::bitpos)
        .keys(&[range(1, 0, 1, key_flags!(RO ACCESS))])
        .props(props!(HEAVY_FROM_8))
        .since("2.8.7")
        .complexity("O(N) in the number of bytes looked at")
        .summary("Finds the first one, or the first zero, among the bits of a string.")
        .arguments(&[
            key("key", 0),
            arg("bit", "integer"),
            block(
                "range",
                &[
                    arg("start", "integer"),
                    block("end-unit-block", &[arg("end", "integer"), UNIT]).optional(),
                ],
            )
            .optional(),
        ]),
    read(BITMAP, "getbit", 3, flags!(READONLY FAST), Cost::ARGUMENTS, bitmaps::getbit)
        .keys(&[range(1, 0, 1, key_flags!(RO ACCESS))])
        .since("2.2.0")
        .summary("Returns a bit of a string.")
        .arguments(&[key("key", 0), OFFSET]),
    write(
        BITMAP,
        "setbit",
        4,
        flags!(WRITE DENYOOM),
        SET_BIT,
        Cost::estimated(estimates::setbit),
        bitmaps::setbit,
    )
    .keys(&[range(1, 0, 1, key_flags!(RW ACCESS UPDATE))])
    .props(props!(STORES_MUCH))
    .since("2.2.0")
    .summary("Sets or clears a bit of a string.")
    .arguments(&[key("key", 0), OFFSET, arg("value", "integer")])
    .note("A command that changes no bit leaves the encoding unchanged."),
];

const ENCODING: Argument = arg("encoding", "string");
const OFFSET: Argument = arg("offset", "integer");
const UNIT: Argument = one_of("unit", &[token("byte", "BYTE"), token("bit", "BIT")]).optional();
