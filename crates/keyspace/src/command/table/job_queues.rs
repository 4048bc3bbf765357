//! Job queues and sagas.

use super::{BASE, arg, block, categories, flags, key, key_flags, one_of, range, token};
use crate::command::{Command, Group, Handler, blocking, job_queues};

pub(super) static QUEUES: &[Command] = &[
    Command {
        name: "qadd",
        level: 6,
        arity: -3,
        flags: flags!(WRITE DENYOOM FAST),
        keys: &[range(1, 0, 1, key_flags!(RW INSERT))],
        categories: categories!(KEYSPACE QUEUE),
        since: "9.0.0",
        complexity: "O(log(N)) with N jobs in the queue.",
        summary: "Adds a job to a queue, and answers its id; null if one of that name waits already.",
        group: Group::Generic,
        arguments: &[
            key("key", 0),
            arg("job", "string"),
            token("call", "CALL").optional(),
            block("name", &[arg("id", "string").after("ID"), token("replace", "REPLACE").optional()])
                .optional(),
            arg("group", "string").after("GROUP").optional(),
            arg("seconds", "integer").after("PRIORITY").optional(),
            arg("time", "integer").after("WITHIN").optional(),
            block("after", &[arg("dependency", "string").after("AFTER")]).optional().multiple(),
            one_of(
                "when",
                &[
                    arg("delay", "integer").after("DELAY"),
                    arg("interval", "integer").after("EVERY"),
                    block(
                        "schedule",
                        &[arg("cron", "string").after("CRON"), arg("zone", "string").after("TZ").optional()],
                    ),
                ],
            )
            .optional(),
        ],
        handler: Handler::Write(job_queues::qadd),
        ..BASE
    },
    Command {
        name: "qsaga",
        level: 6,
        arity: -5,
        flags: flags!(WRITE DENYOOM FAST),
        keys: &[range(1, 0, 1, key_flags!(RW INSERT))],
        categories: categories!(KEYSPACE QUEUE),
        since: "9.0.0",
        complexity: "O(log(N)) with N jobs in the queue.",
        summary: "Adds a job of several steps, of which all are done, or none remains.",
        group: Group::Generic,
        arguments: &[
            key("key", 0),
            arg("id", "string"),
            block(
                "step",
                &[
                    arg("job", "string").after("STEP"),
                    token("call", "CALL").optional(),
                    arg("group", "string").after("GROUP").optional(),
                    arg("time", "integer").after("WITHIN").optional(),
                    block(
                        "undo",
                        &[
                            arg("undo-job", "string").after("UNDO"),
                            token("undo-call", "CALL").optional(),
                            arg("undo-group", "string").after("GROUP").optional(),
                        ],
                    )
                    .optional(),
                ],
            )
            .multiple(),
        ],
        handler: Handler::Write(job_queues::qsaga),
        ..BASE
    },
    Command {
        name: "qpop",
        level: 6,
        arity: -3,
        flags: flags!(WRITE BLOCKING),
        blocks: Some(blocking::has_block_option),
        keys: &[range(1, 0, 1, key_flags!(RW ACCESS UPDATE))],
        categories: categories!(KEYSPACE QUEUE),
        since: "9.0.0",
        complexity: "O(M log(N)) with M jobs taken of N.",
        summary: "Takes jobs for a while; waits for one if asked to.",
        group: Group::Generic,
        arguments: &[
            key("key", 0),
            arg("milliseconds", "integer"),
            arg("group", "string").after("GROUP").optional(),
            arg("count", "integer").after("COUNT").optional(),
            arg("patience", "integer").after("BLOCK").optional(),
        ],
        handler: Handler::Write(job_queues::qpop),
        ..BASE
    },
    Command {
        name: "qack",
        level: 6,
        arity: 3,
        flags: flags!(WRITE FAST),
        keys: &[range(1, 0, 1, key_flags!(RW DELETE))],
        categories: categories!(KEYSPACE QUEUE),
        since: "9.0.0",
        complexity: "O(log(N)) with N jobs in the queue.",
        summary: "Ends a job that is done.",
        group: Group::Generic,
        arguments: &[key("key", 0), arg("token", "integer")],
        handler: Handler::Write(job_queues::qack),
        ..BASE
    },
    Command {
        name: "qcomplete",
        level: 7,
        arity: 4,
        flags: flags!(WRITE DENYOOM FAST),
        keys: &[range(1, 0, 1, key_flags!(RW UPDATE))],
        categories: categories!(KEYSPACE QUEUE),
        since: "9.0.0",
        complexity: "O(log(N)) with N jobs in the queue.",
        summary: "Completes a claimed job and stores its result.",
        group: Group::Generic,
        arguments: &[key("key", 0), arg("token", "integer"), arg("result", "string")],
        handler: Handler::Write(job_queues::qcomplete),
        ..BASE
    },
    Command {
        name: "qmack",
        level: 7,
        arity: -3,
        flags: flags!(WRITE),
        keys: &[range(1, 0, 1, key_flags!(RW DELETE))],
        categories: categories!(KEYSPACE QUEUE),
        since: "9.0.0",
        complexity: "O(M log(N)) for M of the N jobs in the queue.",
        summary: "Completes several claimed jobs.",
        group: Group::Generic,
        arguments: &[key("key", 0), arg("token", "integer").multiple()],
        handler: Handler::Write(job_queues::qmack),
        ..BASE
    },
    Command {
        name: "qmcomplete",
        level: 7,
        arity: -4,
        flags: flags!(WRITE DENYOOM),
        keys: &[range(1, 0, 1, key_flags!(RW UPDATE))],
        categories: categories!(KEYSPACE QUEUE),
        since: "9.0.0",
        complexity: "O(M log(N)) for M of the N jobs in the queue.",
        summary: "Completes several claimed jobs and stores their results.",
        group: Group::Generic,
        arguments: &[
            key("key", 0),
            block("job", &[arg("token", "integer"), arg("result", "string")]).multiple(),
        ],
        handler: Handler::Write(job_queues::qmcomplete),
        ..BASE
    },
    Command {
        name: "qprogress",
        level: 7,
        arity: 4,
        flags: flags!(WRITE DENYOOM FAST),
        keys: &[range(1, 0, 1, key_flags!(RW UPDATE))],
        categories: categories!(KEYSPACE QUEUE),
        since: "9.0.0",
        complexity: "O(log(N)) with N jobs in the queue.",
        summary: "Stores the progress of a claimed job.",
        group: Group::Generic,
        arguments: &[key("key", 0), arg("token", "integer"), arg("progress", "string")],
        handler: Handler::Write(job_queues::qprogress),
        ..BASE
    },
    Command {
        name: "qjob",
        level: 6,
        arity: -4,
        flags: flags!(WRITE),
        keys: &[range(2, 0, 1, key_flags!(RW UPDATE))],
        categories: categories!(KEYSPACE QUEUE),
        since: "9.0.0",
        complexity: "O(log(N)) with N jobs in the queue; O(N log(N)) for all of them.",
        summary: "Pauses a queue; tries jobs anew that were given up, or drops those that nobody has taken.",
        group: Group::Generic,
        arguments: &[
            one_of(
                "what",
                &[
                    token("pause", "PAUSE"),
                    token("resume", "RESUME"),
                    token("retry", "RETRY"),
                    token("cancel", "CANCEL"),
                ],
            ),
            key("key", 0),
            arg("id", "string").multiple(),
        ],
        handler: Handler::Write(job_queues::qjob),
        ..BASE
    },
    Command {
        name: "qset",
        level: 6,
        arity: -4,
        flags: flags!(WRITE DENYOOM FAST),
        keys: &[range(1, 0, 1, key_flags!(RW UPDATE))],
        categories: categories!(KEYSPACE QUEUE),
        since: "9.0.0",
        complexity: "O(1), and O(N log(N)) for N jobs that are forgotten.",
        summary: "Says how a queue treats its jobs.",
        group: Group::Generic,
        arguments: &[
            key("key", 0),
            arg("tries", "integer").after("TRIES").optional(),
            arg("backoff", "integer").after("BACKOFF").optional(),
            arg("limit", "integer").after("LIMIT").optional(),
            arg("group-limit", "integer").after("GROUPLIMIT").optional(),
            arg("most", "integer").after("MAXLEN").optional(),
            arg("kept", "integer").after("KEEP").optional(),
            arg("retention", "integer").after("RETAIN").optional(),
            block("rate", &[arg("count", "integer"), arg("period", "integer")]).after("RATE").optional(),
            block("group-rate", &[arg("group-count", "integer"), arg("group-period", "integer")])
                .after("GROUPRATE")
                .optional(),
        ],
        handler: Handler::Write(job_queues::qset),
        ..BASE
    },
    Command {
        name: "qinfo",
        level: 6,
        arity: -2,
        flags: flags!(READONLY),
        keys: &[range(1, 0, 1, key_flags!(RO ACCESS))],
        categories: categories!(KEYSPACE QUEUE),
        since: "9.0.0",
        complexity: "O(log(N)) with N jobs in the queue; O(N) for a list.",
        summary: "Tells how many jobs a queue has, and of which kind; or of one job; or lists those of a kind.",
        group: Group::Generic,
        arguments: &[
            key("key", 0),
            one_of(
                "what",
                &[
                    arg("id", "string").after("ID"),
                    block(
                        "list",
                        &[
                            arg("state", "string").after("LIST"),
                            arg("cursor", "integer"),
                            arg("count", "integer").after("COUNT").optional(),
                        ],
                    ),
                ],
            )
            .optional(),
        ],
        handler: Handler::Read(job_queues::qinfo),
        ..BASE
    },
];
