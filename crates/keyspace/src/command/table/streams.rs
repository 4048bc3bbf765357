//! Streams.

use super::{BASE, arg, block, categories, flags, key, key_flags, one_of, range, token};
use crate::command::streams::{self, claim, config, delete, groups, info, read, subscribe};
use crate::command::{Argument, BeginSearch, Command, FindKeys, Group, Handler, KeySpec, blocking};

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

pub(super) static STREAMS: &[Command] = &[
    Command {
        name: "xack",
        arity: -4,
        flags: flags!(WRITE FAST),
        keys: &[range(1, 0, 1, key_flags!(RW UPDATE))],
        categories: categories!(STREAM),
        since: "5.0.0",
        complexity: "O(1) for each id",
        summary: "Takes entries from those that a group has not acknowledged.",
        group: Group::Stream,
        arguments: &[key("key", 0), arg("group", "string"), arg("id", "string").multiple()],
        handler: Handler::Write(groups::xack),
        ..BASE
    },
    Command {
        name: "xackdel",
        level: 6,
        arity: -6,
        flags: flags!(WRITE FAST),
        keys: &[range(1, 0, 1, key_flags!(RW UPDATE DELETE))],
        categories: categories!(STREAM),
        since: "8.2.0",
        complexity: "O(1) for each id",
        summary: "Acknowledges entries and deletes them, or those that no group needs.",
        group: Group::Stream,
        arguments: &[
            key("key", 0),
            arg("group", "string"),
            REFERENCES,
            block("ids", &[arg("numids", "integer").after("IDS"), arg("id", "string").multiple()]),
        ],
        handler: Handler::Write(delete::xackdel),
        ..BASE
    },
    Command {
        name: "xadd",
        arity: -5,
        flags: flags!(WRITE DENYOOM FAST),
        keys: &[range(1, 0, 1, key_flags!(RW UPDATE))],
        categories: categories!(STREAM),
        since: "5.0.0",
        complexity: "O(1) to add, and O(N) in the number of entries trimmed",
        summary: "Adds an entry to a stream.",
        group: Group::Stream,
        tips: &["nondeterministic_output"],
        arguments: &[
            key("key", 0),
            token("nomkstream", "NOMKSTREAM").optional(),
            REFERENCES,
            one_of(
                "idempotency",
                &[
                    arg("producer-id", "string").after("IDMPAUTO"),
                    block("idmp", &[arg("producer-id", "string"), arg("idempotent-id", "string")])
                        .after("IDMP"),
                ],
            )
            .optional(),
            TRIM.optional(),
            one_of("id-selector", &[token("auto-id", "*"), arg("id", "string")]),
            block("data", &[arg("field", "string"), arg("value", "string")]).multiple(),
        ],
        handler: Handler::Write(streams::xadd),
        ..BASE
    },
    Command {
        name: "xautoclaim",
        arity: -6,
        flags: flags!(WRITE FAST),
        keys: &[range(1, 0, 1, key_flags!(RW DELETE))],
        categories: categories!(STREAM),
        since: "6.2.0",
        complexity: "O(1) for a small count",
        summary: "Gives a consumer entries that others have left unacknowledged for long.",
        group: Group::Stream,
        tips: &["nondeterministic_output"],
        arguments: &[
            key("key", 0),
            arg("group", "string"),
            arg("consumer", "string"),
            arg("min-idle-time", "string"),
            arg("start", "string"),
            arg("count", "integer").after("COUNT").optional(),
            token("justid", "JUSTID").optional(),
        ],
        handler: Handler::Write(claim::xautoclaim),
        ..BASE
    },
    Command {
        name: "xcfgset",
        level: 6,
        arity: -4,
        flags: flags!(WRITE DENYOOM FAST),
        keys: &[range(1, 0, 1, key_flags!(RW UPDATE))],
        categories: categories!(STREAM),
        since: "8.6.0",
        complexity: "O(1), and O(N) in the numbers of producers that it forgets",
        summary: "Sets how a stream is kept, and which changes of keys are written into it.",
        group: Group::Stream,
        arguments: &[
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
        ],
        handler: Handler::Write(config::xcfgset),
        ..BASE
    },
    Command {
        name: "xclaim",
        arity: -6,
        flags: flags!(WRITE FAST),
        keys: &[range(1, 0, 1, key_flags!(RW UPDATE))],
        categories: categories!(STREAM),
        since: "5.0.0",
        complexity: "O(log(N)) in the number of entries not acknowledged, for each id",
        summary: "Gives a consumer entries that were delivered to another.",
        group: Group::Stream,
        tips: &["nondeterministic_output"],
        arguments: &[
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
        ],
        handler: Handler::Write(claim::xclaim),
        ..BASE
    },
    Command {
        name: "xdel",
        arity: -3,
        flags: flags!(WRITE FAST),
        keys: &[range(1, 0, 1, key_flags!(RW DELETE))],
        categories: categories!(STREAM),
        since: "5.0.0",
        complexity: "O(1) for each id",
        summary: "Removes entries from a stream.",
        group: Group::Stream,
        arguments: &[key("key", 0), arg("id", "string").multiple()],
        handler: Handler::Write(streams::xdel),
        ..BASE
    },
    Command {
        name: "xdelex",
        level: 6,
        arity: -5,
        flags: flags!(WRITE FAST),
        keys: &[range(1, 0, 1, key_flags!(RW DELETE))],
        categories: categories!(STREAM),
        since: "8.2.0",
        complexity: "O(1) for each id",
        summary: "Deletes entries with what groups keep of them, without it, or only those that no group needs.",
        group: Group::Stream,
        arguments: &[
            key("key", 0),
            REFERENCES,
            block("ids", &[arg("numids", "integer").after("IDS"), arg("id", "string").multiple()]),
        ],
        handler: Handler::Write(delete::xdelex),
        ..BASE
    },
    Command {
        name: "xgroup",
        arity: -2,
        since: "5.0.0",
        complexity: "Depends on subcommand.",
        summary: "Container for groups of consumers.",
        group: Group::Stream,
        subcommands: &[
            Command {
                name: "xgroup|ack",
                level: 6,
                arity: 6,
                flags: flags!(WRITE FAST),
                keys: &[range(2, 0, 1, key_flags!(RW UPDATE))],
                categories: categories!(STREAM),
                since: "9.0.0",
                summary: "Notes how far a subscriber is, if it is still where it has read from.",
                group: Group::Stream,
                arguments: &[
                    key("key", 0),
                    arg("group", "string"),
                    arg("from", "string"),
                    arg("to", "string"),
                ],
                handler: Handler::Write(subscribe::ack),
                ..BASE
            },
            Command {
                name: "xgroup|create",
                arity: -5,
                flags: flags!(WRITE DENYOOM),
                keys: &[range(2, 0, 1, key_flags!(RW INSERT))],
                categories: categories!(STREAM),
                since: "5.0.0",
                summary: "Makes a group of consumers.",
                group: Group::Stream,
                arguments: &[
                    key("key", 0),
                    arg("group", "string"),
                    GROUP_ID,
                    token("mkstream", "MKSTREAM").optional(),
                    arg("entries-read", "integer").after("ENTRIESREAD").optional(),
                ],
                handler: Handler::Write(groups::create),
                ..BASE
            },
            Command {
                name: "xgroup|createconsumer",
                arity: 5,
                flags: flags!(WRITE DENYOOM),
                keys: &[range(2, 0, 1, key_flags!(RW INSERT))],
                categories: categories!(STREAM),
                since: "6.2.0",
                summary: "Makes a consumer in a group.",
                group: Group::Stream,
                arguments: &[key("key", 0), arg("group", "string"), arg("consumer", "string")],
                handler: Handler::Write(groups::create_consumer),
                ..BASE
            },
            Command {
                name: "xgroup|delconsumer",
                arity: 5,
                flags: flags!(WRITE),
                keys: &[range(2, 0, 1, key_flags!(RW DELETE))],
                categories: categories!(STREAM),
                since: "5.0.0",
                complexity: "O(N) in the number of entries it has not acknowledged",
                summary: "Removes a consumer from a group.",
                group: Group::Stream,
                arguments: &[key("key", 0), arg("group", "string"), arg("consumer", "string")],
                handler: Handler::Write(groups::delete_consumer),
                ..BASE
            },
            Command {
                name: "xgroup|destroy",
                arity: 4,
                flags: flags!(WRITE),
                keys: &[range(2, 0, 1, key_flags!(RW DELETE))],
                categories: categories!(STREAM),
                since: "5.0.0",
                complexity: "O(N) in the number of entries not acknowledged",
                summary: "Removes a group of consumers.",
                group: Group::Stream,
                arguments: &[key("key", 0), arg("group", "string")],
                handler: Handler::Write(groups::destroy),
                ..BASE
            },
            Command {
                name: "xgroup|help",
                arity: 2,
                flags: flags!(LOADING STALE),
                categories: categories!(STREAM),
                since: "5.0.0",
                summary: "Lists the subcommands.",
                group: Group::Stream,
                handler: Handler::Read(groups::help),
                ..BASE
            },
            Command {
                name: "xgroup|setid",
                arity: -5,
                flags: flags!(WRITE),
                keys: &[range(2, 0, 1, key_flags!(RW UPDATE))],
                categories: categories!(STREAM),
                since: "5.0.0",
                summary: "Sets up to where entries count as delivered to a group.",
                group: Group::Stream,
                arguments: &[
                    key("key", 0),
                    arg("group", "string"),
                    GROUP_ID,
                    arg("entries-read", "integer").after("ENTRIESREAD").optional(),
                ],
                handler: Handler::Write(groups::set_id),
                ..BASE
            },
        ],
        handler: Handler::Container,
        ..BASE
    },
    Command {
        name: "xinfo",
        arity: -2,
        since: "5.0.0",
        complexity: "Depends on subcommand.",
        summary: "Container for what is known of streams.",
        group: Group::Stream,
        subcommands: &[
            Command {
                name: "xinfo|consumers",
                arity: 4,
                flags: flags!(READONLY),
                keys: &[range(2, 0, 1, key_flags!(RO ACCESS))],
                categories: categories!(STREAM),
                since: "5.0.0",
                summary: "Tells about the consumers of a group.",
                group: Group::Stream,
                tips: &["nondeterministic_output"],
                arguments: &[key("key", 0), arg("group", "string")],
                handler: Handler::Read(info::consumers),
                ..BASE
            },
            Command {
                name: "xinfo|groups",
                arity: 3,
                flags: flags!(READONLY),
                keys: &[range(2, 0, 1, key_flags!(RO ACCESS))],
                categories: categories!(STREAM),
                since: "5.0.0",
                summary: "Tells about the groups of a stream.",
                group: Group::Stream,
                arguments: &[key("key", 0)],
                handler: Handler::Read(info::groups),
                ..BASE
            },
            Command {
                name: "xinfo|help",
                arity: 2,
                flags: flags!(LOADING STALE),
                categories: categories!(STREAM),
                since: "5.0.0",
                summary: "Lists the subcommands.",
                group: Group::Stream,
                handler: Handler::Read(info::help),
                ..BASE
            },
            Command {
                name: "xinfo|stream",
                arity: -3,
                flags: flags!(READONLY),
                keys: &[range(2, 0, 1, key_flags!(RO ACCESS))],
                categories: categories!(STREAM),
                since: "5.0.0",
                summary: "Tells about a stream.",
                group: Group::Stream,
                arguments: &[
                    key("key", 0),
                    block(
                        "full-block",
                        &[token("full", "FULL"), arg("count", "integer").after("COUNT").optional()],
                    )
                    .optional(),
                ],
                handler: Handler::Read(info::stream),
                ..BASE
            },
        ],
        handler: Handler::Container,
        ..BASE
    },
    Command {
        name: "xlen",
        arity: 2,
        flags: flags!(READONLY FAST),
        keys: &[range(1, 0, 1, key_flags!(RO))],
        categories: categories!(STREAM),
        since: "5.0.0",
        summary: "Tells how many entries a stream has.",
        group: Group::Stream,
        arguments: &[key("key", 0)],
        handler: Handler::Read(streams::xlen),
        ..BASE
    },
    Command {
        name: "xnack",
        level: 6,
        arity: -7,
        flags: flags!(WRITE FAST),
        keys: &[range(1, 0, 1, key_flags!(RW UPDATE))],
        categories: categories!(STREAM),
        since: "8.8.0",
        complexity: "O(log(N)) in the number of entries not acknowledged, for each id",
        summary: "Gives entries back to their group, so that others can claim them at once.",
        group: Group::Stream,
        arguments: &[
            key("key", 0),
            arg("group", "string"),
            one_of("mode", &[token("silent", "SILENT"), token("fail", "FAIL"), token("fatal", "FATAL")]),
            block("ids", &[arg("numids", "integer").after("IDS"), arg("id", "string").multiple()]),
            arg("count", "integer").after("RETRYCOUNT").optional(),
            token("force", "FORCE").optional(),
        ],
        handler: Handler::Write(claim::xnack),
        ..BASE
    },
    Command {
        name: "xpending",
        arity: -3,
        flags: flags!(READONLY),
        keys: &[range(1, 0, 1, key_flags!(RO ACCESS))],
        categories: categories!(STREAM),
        since: "5.0.0",
        complexity: "O(N) in the number of entries returned, or looked at with IDLE",
        summary: "Tells what a group has not acknowledged.",
        group: Group::Stream,
        tips: &["nondeterministic_output"],
        arguments: &[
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
        ],
        handler: Handler::Read(groups::xpending),
        ..BASE
    },
    Command {
        name: "xrange",
        arity: -4,
        flags: flags!(READONLY),
        keys: &[range(1, 0, 1, key_flags!(RO ACCESS))],
        categories: categories!(STREAM),
        since: "5.0.0",
        complexity: "O(N) in the number of entries returned",
        summary: "Returns the entries between two ids.",
        group: Group::Stream,
        arguments: &[
            key("key", 0),
            arg("start", "string"),
            arg("end", "string"),
            arg("count", "integer").after("COUNT").optional(),
        ],
        handler: Handler::Read(streams::xrange),
        ..BASE
    },
    Command {
        name: "xread",
        arity: -4,
        flags: flags!(READONLY BLOCKING MOVABLEKEYS),
        blocks: Some(blocking::streams::has_block_option),
        keys: &[read_keys(1)],
        categories: categories!(STREAM),
        since: "5.0.0",
        complexity: "O(N) in the number of entries returned",
        summary: "Returns the entries behind an id of each stream, and can wait for some.",
        group: Group::Stream,
        arguments: &[
            arg("count", "integer").after("COUNT").optional(),
            arg("milliseconds", "integer").after("BLOCK").optional(),
            arg("maxcount", "integer").after("MAXCOUNT").optional(),
            arg("maxsize", "integer").after("MAXSIZE").optional(),
            STREAM_KEYS,
        ],
        handler: Handler::ReadOrBlock { read: read::xread, wait: blocking::streams::xread },
        ..BASE
    },
    Command {
        name: "xreadgroup",
        arity: -7,
        flags: flags!(WRITE BLOCKING MOVABLEKEYS),
        blocks: Some(blocking::streams::has_block_option),
        keys: &[read_keys(4)],
        categories: categories!(STREAM),
        since: "5.0.0",
        complexity: "O(N) in the number of entries returned",
        summary: "Returns entries for one consumer of a group, and can wait for some.",
        group: Group::Stream,
        arguments: &[
            block("group-block", &[arg("group", "string"), arg("consumer", "string")]).after("GROUP"),
            arg("count", "integer").after("COUNT").optional(),
            arg("milliseconds", "integer").after("BLOCK").optional(),
            arg("maxcount", "integer").after("MAXCOUNT").optional(),
            arg("maxsize", "integer").after("MAXSIZE").optional(),
            arg("min-idle-time", "integer").after("CLAIM").optional(),
            token("noack", "NOACK").optional(),
            STREAM_KEYS,
        ],
        handler: Handler::Write(blocking::streams::xreadgroup),
        ..BASE
    },
    Command {
        name: "xrevrange",
        arity: -4,
        flags: flags!(READONLY),
        keys: &[range(1, 0, 1, key_flags!(RO ACCESS))],
        categories: categories!(STREAM),
        since: "5.0.0",
        complexity: "O(N) in the number of entries returned",
        summary: "Returns the entries between two ids, last ones first.",
        group: Group::Stream,
        arguments: &[
            key("key", 0),
            arg("end", "string"),
            arg("start", "string"),
            arg("count", "integer").after("COUNT").optional(),
        ],
        handler: Handler::Read(streams::xrevrange),
        ..BASE
    },
    Command {
        name: "xsetid",
        arity: -3,
        flags: flags!(WRITE DENYOOM FAST),
        keys: &[range(1, 0, 1, key_flags!(RW UPDATE))],
        categories: categories!(STREAM),
        since: "5.0.0",
        summary: "Sets the last id of a stream, for replication.",
        group: Group::Stream,
        arguments: &[
            key("key", 0),
            arg("last-id", "string"),
            arg("entries-added", "integer").after("ENTRIESADDED").optional(),
            arg("max-deleted-id", "string").after("MAXDELETEDID").optional(),
        ],
        handler: Handler::Write(streams::xsetid),
        ..BASE
    },
    Command {
        name: "xsub",
        level: 6,
        arity: -3,
        flags: flags!(READONLY BLOCKING),
        blocks: Some(subscribe::has_block_option),
        keys: &[range(1, 0, 1, key_flags!(RO ACCESS))],
        categories: categories!(STREAM),
        since: "9.0.0",
        complexity: "O(N) in the number of entries looked at",
        summary: "Returns what a subscriber has not acknowledged, and from where to where that is; can wait for some.",
        group: Group::Stream,
        arguments: &[
            key("key", 0),
            arg("group", "string"),
            arg("count", "integer").after("COUNT").optional(),
            arg("milliseconds", "integer").after("BLOCK").optional(),
            arg("maxcount", "integer").after("MAXCOUNT").optional(),
            arg("maxsize", "integer").after("MAXSIZE").optional(),
            block("filter", &[arg("field", "string"), arg("pattern", "pattern")]).after("MATCH").optional(),
        ],
        handler: Handler::ReadOrBlock { read: subscribe::xsub, wait: subscribe::xsub_or_block },
        ..BASE
    },
    Command {
        name: "xtrim",
        arity: -4,
        flags: flags!(WRITE),
        keys: &[range(1, 0, 1, key_flags!(RW DELETE))],
        categories: categories!(STREAM),
        since: "5.0.0",
        complexity: "O(N) in the number of entries trimmed",
        summary: "Removes entries from the beginning of a stream.",
        group: Group::Stream,
        tips: &["nondeterministic_output"],
        arguments: &[key("key", 0), TRIM, REFERENCES],
        handler: Handler::Write(streams::xtrim),
        ..BASE
    },
];
