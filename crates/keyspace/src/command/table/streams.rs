//! Streams.

use super::*;
use crate::command::types::blocking;
use crate::command::types::streams::{self, claim, config, delete, groups, info, read, subscribe};

const STREAM: Family = Family::new(Group::Stream, categories!(STREAM), props!());

const EDIT: Effects = Effects::VALUE.lost(Repeat::Stream).merge(Merge::Combines);
const DELIVER: Effects = EDIT.change(Change::Deliver).split(Split::Streams);
const CONFIGURE: Effects =
    EDIT.lost(Repeat::Verbatim).change(Change::ConfigureStream).merge(Merge::Conditional);

const OWN_SUBSCRIBERS: &str =
    "Quorate extension: see [durable subscribers](../guides/durable-subscriptions.md).";

/// The keys after `STREAMS`. Clients search for that keyword from index `from` on.
const fn read_keys(from: i64) -> KeySpec {
    let begin = BeginSearch::CustomKeyword("STREAMS", from, read::streams_position);
    KeySpec { flags: key_flags!(RO ACCESS), begin, find: FindKeys::Part { parts: 2, step: 1 } }
}

/// What happens to consumer groups' references to deleted entries.
const REFERENCES: Argument =
    one_of("condition", &[token("keepref", "KEEPREF"), token("delref", "DELREF"), token("acked", "ACKED")])
        .optional();

const TRIM: Argument = block(
    "trim",
    &[
        one_of("strategy", &[token("maxlen", "MAXLEN"), token("minid", "MINID")]),
        one_of("operator", &[token("equal", "="), token("approximately", "~")]).optional(),
        arg("threshold", "string"),
        arg("count", "integer").after("LIMIT").optional(),
    ],
);

const STREAM_KEYS: Argument =
    block("streams", &[key("key", 0).multiple(), arg("id", "string").multiple()]).after("STREAMS");

const GROUP_ID: Argument = one_of("id-selector", &[arg("id", "string"), token("new-id", "$")]);

pub(super) static COMMANDS: &[Command] = &[
    write(
        STREAM,
        "xack",
        -4,
        flags!(WRITE FAST),
        EDIT.change(Change::UpdatePending),
        Cost::REMOVAL,
        groups::xack,
    )
    .keys(&[range(1, 0, 1, key_flags!(RW UPDATE))])
    .props(props!(SHARES_LOCKS NEEDS_HOME))
    .since("5.0.0")
    .complexity("O(1) for each id")
    .summary("Takes entries from those that a group has not acknowledged.")
    .arguments(&[key("key", 0), arg("group", "string"), arg("id", "string").multiple()]),
    write(
        STREAM,
        "xackdel",
        -6,
        flags!(WRITE FAST),
        EDIT.change(Change::DeletePending),
        Cost::REPLY.per_argument(256, 0),
        delete::xackdel,
    )
    .level(6)
    .keys(&[range(1, 0, 1, key_flags!(RW UPDATE DELETE))])
    .props(props!(NEEDS_HOME))
    .old_key_flags(key_flags!(RW DELETE))
    .since("8.2.0")
    .complexity("O(1) for each id")
    .summary("Acknowledges entries and deletes them, or those that no group needs.")
    .arguments(&[
        key("key", 0),
        arg("group", "string"),
        REFERENCES,
        block("ids", &[arg("numids", "integer").after("IDS"), arg("id", "string").multiple()]),
    ])
    .note("From Redis 8.2."),
    write(
        STREAM,
        "xadd",
        -5,
        flags!(WRITE DENYOOM FAST),
        EDIT.change(Change::AddEntry),
        Cost::ARGUMENTS.per_argument(24, 96),
        streams::xadd,
    )
    .keys(&[range(1, 0, 1, key_flags!(RW UPDATE))])
    .props(props!(ADDITIVE SHARES_LOCKS))
    .since("5.0.0")
    .complexity("O(1) to add, and O(N) in the number of entries trimmed")
    .summary("Adds an entry to a stream.")
    .tips(&["nondeterministic_output"])
    .arguments(&[
        key("key", 0),
        token("nomkstream", "NOMKSTREAM").optional(),
        REFERENCES,
        one_of(
            "idempotency",
            &[
                arg("producer-id", "string").after("IDMPAUTO"),
                block("idmp", &[arg("producer-id", "string"), arg("idempotent-id", "string")]).after("IDMP"),
            ],
        )
        .optional(),
        TRIM.optional(),
        one_of("id-selector", &[token("auto-id", "*"), arg("id", "string")]),
        block("data", &[arg("field", "string"), arg("value", "string")]).multiple(),
    ]),
    write(STREAM, "xautoclaim", -6, flags!(WRITE FAST), EDIT, Cost::REPLY, claim::xautoclaim)
        .keys(&[range(1, 0, 1, key_flags!(RW DELETE))])
        .props(props!(NEEDS_HOME LARGE_REPLY))
        .since("6.2.0")
        .complexity("O(1) for a small count")
        .summary("Gives a consumer entries that others have left unacknowledged for long.")
        .tips(&["nondeterministic_output"])
        .arguments(&[
            key("key", 0),
            arg("group", "string"),
            arg("consumer", "string"),
            arg("min-idle-time", "string"),
            arg("start", "string"),
            arg("count", "integer").after("COUNT").optional(),
            token("justid", "JUSTID").optional(),
        ]),
    write(STREAM, "xcfgset", -4, flags!(WRITE DENYOOM FAST), CONFIGURE, Cost::REPLY, config::xcfgset)
        .level(6)
        .keys(&[range(1, 0, 1, key_flags!(RW UPDATE))])
        .props(props!(EVERY_SHARD NEEDS_HOME NEEDS_USER))
        .since("8.6.0")
        .complexity("O(1), and O(N) in the numbers of producers that it forgets")
        .summary("Sets how a stream is kept, and which changes of keys are written into it.")
        .arguments(&[
            key("key", 0),
            arg("idmp-duration", "integer").after("IDMP-DURATION").optional(),
            arg("idmp-maxsize", "integer").after("IDMP-MAXSIZE").optional(),
            arg("maxlen", "integer").after("MAXLEN").optional(),
            arg("maxage", "integer").after("MAXAGE").optional(),
            block(
                "capture",
                &[arg("pattern", "pattern").after("CAPTURE"), token("values", "VALUES").optional()],
            )
            .optional(),
        ])
        .note(
            "From Redis 8.6. MAXLEN, MAXAGE and CAPTURE are Quorate extensions: see [change data \
             capture](../guides/change-data-capture.md).",
        ),
    write(
        STREAM,
        "xclaim",
        -6,
        flags!(WRITE FAST),
        EDIT.change(Change::UpdatePending),
        Cost::METERED.per_argument(512, 48),
        claim::xclaim,
    )
    .keys(&[range(1, 0, 1, key_flags!(RW UPDATE))])
    .props(props!(NEEDS_HOME LARGE_REPLY))
    .since("5.0.0")
    .complexity("O(log(N)) in the number of entries not acknowledged, for each id")
    .summary("Gives a consumer entries that were delivered to another.")
    .tips(&["nondeterministic_output"])
    .arguments(&[
        key("key", 0),
        arg("group", "string"),
        arg("consumer", "string"),
        arg("min-idle-time", "string"),
        arg("id", "string").multiple(),
        arg("ms", "integer").after("IDLE").optional(),
        arg("unix-time-milliseconds", "unix-time").after("TIME").optional(),
        arg("count", "integer").after("RETRYCOUNT").optional(),
        token("force", "FORCE").optional(),
        token("justid", "JUSTID").optional(),
        arg("lastid", "string").after("LASTID").optional(),
    ]),
    write(
        STREAM,
        "xdel",
        -3,
        flags!(WRITE FAST),
        EDIT.change(Change::DeleteEntries),
        Cost::REMOVAL.per_argument(256, 0),
        streams::xdel,
    )
    .keys(&[range(1, 0, 1, key_flags!(RW DELETE))])
    .props(props!(SHARES_LOCKS))
    .since("5.0.0")
    .complexity("O(1) for each id")
    .summary("Removes entries from a stream.")
    .arguments(&[key("key", 0), arg("id", "string").multiple()]),
    write(
        STREAM,
        "xdelex",
        -5,
        flags!(WRITE FAST),
        EDIT.change(Change::DeletePending),
        Cost::REPLY.per_argument(256, 0),
        delete::xdelex,
    )
    .level(6)
    .keys(&[range(1, 0, 1, key_flags!(RW DELETE))])
    .since("8.2.0")
    .complexity("O(1) for each id")
    .summary("Deletes entries with what groups keep of them, without it, or only those that no group needs.")
    .arguments(&[
        key("key", 0),
        REFERENCES,
        block("ids", &[arg("numids", "integer").after("IDS"), arg("id", "string").multiple()]),
    ])
    .note("From Redis 8.2."),
    container(STREAM, "xgroup", flags!(), XGROUP_SUBCOMMANDS)
        .categories(categories!())
        .since("5.0.0")
        .complexity("Depends on subcommand.")
        .summary("Container for groups of consumers."),
    container(STREAM, "xinfo", flags!(), XINFO_SUBCOMMANDS)
        .categories(categories!())
        .since("5.0.0")
        .complexity("Depends on subcommand.")
        .summary("Container for what is known of streams."),
    read(STREAM, "xlen", 2, flags!(READONLY FAST), Cost::ARGUMENTS, streams::xlen)
        .keys(&[range(1, 0, 1, key_flags!(RO))])
        .props(props!(SHARES_LOCKS))
        .since("5.0.0")
        .summary("Tells how many entries a stream has.")
        .arguments(&[key("key", 0)]),
    write(
        STREAM,
        "xnack",
        -7,
        flags!(WRITE FAST),
        EDIT.change(Change::UpdatePending),
        Cost::ARGUMENTS.per_argument(256, 48),
        claim::xnack,
    )
    .level(6)
    .keys(&[range(1, 0, 1, key_flags!(RW UPDATE))])
    .props(props!(NEEDS_HOME))
    .since("8.8.0")
    .complexity("O(log(N)) in the number of entries not acknowledged, for each id")
    .summary("Gives entries back to their group, so that others can claim them at once.")
    .arguments(&[
        key("key", 0),
        arg("group", "string"),
        one_of("mode", &[token("silent", "SILENT"), token("fail", "FAIL"), token("fatal", "FATAL")]),
        block("ids", &[arg("numids", "integer").after("IDS"), arg("id", "string").multiple()]),
        arg("count", "integer").after("RETRYCOUNT").optional(),
        token("force", "FORCE").optional(),
    ])
    .note("From Redis 8.8."),
    read(STREAM, "xpending", -3, flags!(READONLY), Cost::REPLY, groups::xpending)
        .keys(&[range(1, 0, 1, key_flags!(RO ACCESS))])
        .since("5.0.0")
        .complexity("O(N) in the number of entries returned, or looked at with IDLE")
        .summary("Tells what a group has not acknowledged.")
        .tips(&["nondeterministic_output"])
        .arguments(&[
            key("key", 0),
            arg("group", "string"),
            block(
                "filters",
                &[
                    arg("min-idle-time", "integer").after("IDLE").optional(),
                    arg("start", "string"),
                    arg("end", "string"),
                    arg("count", "integer"),
                    arg("consumer", "string").optional(),
                ],
            )
            .optional(),
        ]),
    read(STREAM, "xrange", -4, flags!(READONLY), Cost::REPLY, streams::xrange)
        .keys(&[range(1, 0, 1, key_flags!(RO ACCESS))])
        .props(props!(SHARES_LOCKS))
        .since("5.0.0")
        .complexity("O(N) in the number of entries returned")
        .summary("Returns the entries between two ids.")
        .arguments(&[
            key("key", 0),
            arg("start", "string"),
            arg("end", "string"),
            arg("count", "integer").after("COUNT").optional(),
        ]),
    read(STREAM, "xread", -4, flags!(READONLY BLOCKING MOVABLEKEYS), Cost::REPLY, read::xread)
        .or_block(EDIT, blocking::streams::xread)
        .blocks(blocking::streams::has_block_option)
        .keys(&[read_keys(1)])
        .props(props!(KEEPS_DATA))
        .since("5.0.0")
        .complexity("O(N) in the number of entries returned")
        .summary("Returns the entries behind an id of each stream, and can wait for some.")
        .arguments(&[
            arg("count", "integer").after("COUNT").optional(),
            arg("milliseconds", "integer").after("BLOCK").optional(),
            arg("maxcount", "integer").after("MAXCOUNT").optional(),
            arg("maxsize", "integer").after("MAXSIZE").optional(),
            STREAM_KEYS,
        ]),
    write(
        STREAM,
        "xreadgroup",
        -7,
        flags!(WRITE BLOCKING MOVABLEKEYS),
        DELIVER,
        Cost::estimated(estimates::group_read),
        blocking::streams::xreadgroup,
    )
    .blocks(blocking::streams::has_block_option)
    .keys(&[read_keys(4)])
    .props(props!(NEEDS_HOME))
    .since("5.0.0")
    .complexity("O(N) in the number of entries returned")
    .summary("Returns entries for one consumer of a group, and can wait for some.")
    .arguments(&[
        block("group-block", &[arg("group", "string"), arg("consumer", "string")]).after("GROUP"),
        arg("count", "integer").after("COUNT").optional(),
        arg("milliseconds", "integer").after("BLOCK").optional(),
        arg("maxcount", "integer").after("MAXCOUNT").optional(),
        arg("maxsize", "integer").after("MAXSIZE").optional(),
        arg("min-idle-time", "integer").after("CLAIM").optional(),
        token("noack", "NOACK").optional(),
        STREAM_KEYS,
    ]),
    read(STREAM, "xrevrange", -4, flags!(READONLY), Cost::REPLY, streams::xrevrange)
        .keys(&[range(1, 0, 1, key_flags!(RO ACCESS))])
        .props(props!(SHARES_LOCKS))
        .since("5.0.0")
        .complexity("O(N) in the number of entries returned")
        .summary("Returns the entries between two ids, last ones first.")
        .arguments(&[
            key("key", 0),
            arg("end", "string"),
            arg("start", "string"),
            arg("count", "integer").after("COUNT").optional(),
        ]),
    write(STREAM, "xsetid", -3, flags!(WRITE DENYOOM FAST), EDIT, Cost::REPLY, streams::xsetid)
        .keys(&[range(1, 0, 1, key_flags!(RW UPDATE))])
        .since("5.0.0")
        .summary("Sets the last id of a stream, for replication.")
        .arguments(&[
            key("key", 0),
            arg("last-id", "string"),
            arg("entries-added", "integer").after("ENTRIESADDED").optional(),
            arg("max-deleted-id", "string").after("MAXDELETEDID").optional(),
        ]),
    read(STREAM, "xsub", -3, flags!(READONLY BLOCKING), Cost::REPLY.per_argument(256, 48), subscribe::xsub)
        .or_block(EDIT, subscribe::xsub_or_block)
        .level(6)
        .blocks(subscribe::has_block_option)
        .keys(&[range(1, 0, 1, key_flags!(RO ACCESS))])
        .props(props!(NEEDS_HOME))
        .since("9.0.0")
        .complexity("O(N) in the number of entries looked at")
        .summary(
            "Returns what a subscriber has not acknowledged, and from where to where that is; can wait for \
             some.",
        )
        .arguments(&[
            key("key", 0),
            arg("group", "string"),
            arg("count", "integer").after("COUNT").optional(),
            arg("milliseconds", "integer").after("BLOCK").optional(),
            arg("maxcount", "integer").after("MAXCOUNT").optional(),
            arg("maxsize", "integer").after("MAXSIZE").optional(),
            block("filter", &[arg("field", "string"), arg("pattern", "pattern")]).after("MATCH").optional(),
        ])
        .note(OWN_SUBSCRIBERS),
    write(
        STREAM,
        "xtrim",
        -4,
        flags!(WRITE),
        EDIT.change(Change::TrimEntries),
        Cost::REPLY.stores_nothing(),
        streams::xtrim,
    )
    .keys(&[range(1, 0, 1, key_flags!(RW DELETE))])
    .props(props!(SHARES_LOCKS))
    .since("5.0.0")
    .complexity("O(N) in the number of entries trimmed")
    .summary("Removes entries from the beginning of a stream.")
    .tips(&["nondeterministic_output"])
    .arguments(&[key("key", 0), TRIM, REFERENCES]),
];

static XGROUP_SUBCOMMANDS: &[Command] = &[
    write(
        STREAM,
        "xgroup|ack",
        6,
        flags!(WRITE FAST),
        EDIT.change(Change::AdvanceGroup),
        Cost::REMOVAL,
        subscribe::ack,
    )
    .level(6)
    .keys(&[range(2, 0, 1, key_flags!(RW UPDATE))])
    .props(props!(NEEDS_HOME))
    .since("9.0.0")
    .summary("Notes how far a subscriber is, if it is still where it has read from.")
    .arguments(&[key("key", 0), arg("group", "string"), arg("from", "string"), arg("to", "string")])
    .note(OWN_SUBSCRIBERS),
    write(
        STREAM,
        "xgroup|create",
        -5,
        flags!(WRITE DENYOOM),
        EDIT,
        Cost::ARGUMENTS.per_argument(24, 128),
        groups::create,
    )
    .keys(&[range(2, 0, 1, key_flags!(RW INSERT))])
    .props(props!(NEEDS_HOME))
    .since("5.0.0")
    .summary("Makes a group of consumers.")
    .arguments(&[
        key("key", 0),
        arg("group", "string"),
        GROUP_ID,
        token("mkstream", "MKSTREAM").optional(),
        arg("entries-read", "integer").after("ENTRIESREAD").optional(),
    ]),
    write(
        STREAM,
        "xgroup|createconsumer",
        5,
        flags!(WRITE DENYOOM),
        EDIT,
        Cost::ARGUMENTS.per_argument(24, 128),
        groups::create_consumer,
    )
    .keys(&[range(2, 0, 1, key_flags!(RW INSERT))])
    .props(props!(NEEDS_HOME))
    .since("6.2.0")
    .summary("Makes a consumer in a group.")
    .arguments(&[key("key", 0), arg("group", "string"), arg("consumer", "string")]),
    write(STREAM, "xgroup|delconsumer", 5, flags!(WRITE), EDIT, Cost::REMOVAL, groups::delete_consumer)
        .keys(&[range(2, 0, 1, key_flags!(RW DELETE))])
        .props(props!(NEEDS_HOME))
        .since("5.0.0")
        .complexity("O(N) in the number of entries it has not acknowledged")
        .summary("Removes a consumer from a group.")
        .arguments(&[key("key", 0), arg("group", "string"), arg("consumer", "string")]),
    write(STREAM, "xgroup|destroy", 4, flags!(WRITE), EDIT, Cost::REMOVAL, groups::destroy)
        .keys(&[range(2, 0, 1, key_flags!(RW DELETE))])
        .props(props!(NEEDS_HOME))
        .since("5.0.0")
        .complexity("O(N) in the number of entries not acknowledged")
        .summary("Removes a group of consumers.")
        .arguments(&[key("key", 0), arg("group", "string")]),
    read(STREAM, "xgroup|help", 2, flags!(LOADING STALE), Cost::REPLY, groups::help)
        .since("5.0.0")
        .summary("Lists the subcommands."),
    write(STREAM, "xgroup|setid", -5, flags!(WRITE), EDIT, Cost::ARGUMENTS, groups::set_id)
        .keys(&[range(2, 0, 1, key_flags!(RW UPDATE))])
        .props(props!(NEEDS_HOME))
        .since("5.0.0")
        .summary("Sets up to where entries count as delivered to a group.")
        .arguments(&[
            key("key", 0),
            arg("group", "string"),
            GROUP_ID,
            arg("entries-read", "integer").after("ENTRIESREAD").optional(),
        ]),
];

static XINFO_SUBCOMMANDS: &[Command] = &[
    read(STREAM, "xinfo|consumers", 4, flags!(READONLY), Cost::REPLY, info::consumers)
        .keys(&[range(2, 0, 1, key_flags!(RO ACCESS))])
        .since("5.0.0")
        .summary("Tells about the consumers of a group.")
        .tips(&["nondeterministic_output"])
        .arguments(&[key("key", 0), arg("group", "string")]),
    read(STREAM, "xinfo|groups", 3, flags!(READONLY), Cost::REPLY, info::groups)
        .keys(&[range(2, 0, 1, key_flags!(RO ACCESS))])
        .since("5.0.0")
        .summary("Tells about the groups of a stream.")
        .arguments(&[key("key", 0)])
        .note(
            "The lag of a group is always exact. Redis estimates it, and cannot determine it after entries \
             were deleted.",
        ),
    read(STREAM, "xinfo|help", 2, flags!(LOADING STALE), Cost::REPLY, info::help)
        .since("5.0.0")
        .summary("Lists the subcommands."),
    read(STREAM, "xinfo|stream", -3, flags!(READONLY), Cost::REPLY, info::stream)
        .keys(&[range(2, 0, 1, key_flags!(RO ACCESS))])
        .since("5.0.0")
        .summary("Tells about a stream.")
        .arguments(&[
            key("key", 0),
            block("full-block", &[token("full", "FULL"), arg("count", "integer").after("COUNT").optional()])
                .optional(),
        ])
        .note(
            "The lag of a group is always exact. Redis estimates it, and cannot determine it after entries \
             were deleted.",
        ),
];
