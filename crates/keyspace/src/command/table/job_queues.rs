//! Job queues and sagas.

use super::*;
use crate::command::patterns::job_queues;
use crate::command::types::blocking;

const QUEUE: Family = Family::new(Group::Generic, categories!(KEYSPACE QUEUE), props!(NEEDS_HOME));

const ADD: Effects = Effects::VALUE.change(Change::AddJob);
const ADD_SAGA: Effects = Effects::VALUE.change(Change::AddSaga);
const FINISH: Effects = Effects::VALUE.change(Change::FinishJobs);

const OWN_QUEUES: &str = "Quorate extension: see [job queues](../guides/job-queues.md).";

pub(super) static COMMANDS: &[Command] = &[
    write(
        QUEUE,
        "qadd",
        -3,
        flags!(WRITE DENYOOM FAST),
        ADD,
        Cost::ARGUMENTS.per_argument(64, 256),
        job_queues::qadd,
    )
    .level(6)
    .keys(&[range(1, 0, 1, key_flags!(RW INSERT))])
    .props(props!(ADDITIVE NEEDS_USER STARTS_JOBS))
    .nested(Nested::Job)
    .since("9.0.0")
    .complexity("O(log(N)) with N jobs in the queue.")
    .summary("Adds a job to a queue, and answers its id; null if one of that name waits already.")
    .arguments(&[
        key("key", 0),
        arg("job", "string"),
        token("call", "CALL").optional(),
        block("name", &[arg("id", "string").after("ID"), token("replace", "REPLACE").optional()]).optional(),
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
        arg("task", "string").after("TASK").optional().level(8),
        arg("tries", "integer").after("TRIES").optional().level(8),
        arg("backoff", "integer").after("BACKOFF").optional().level(8),
        token("withuid", "WITHUID").optional().level(8),
    ])
    .note(OWN_QUEUES),
    write(
        QUEUE,
        "qsaga",
        -5,
        flags!(WRITE DENYOOM FAST),
        ADD_SAGA,
        Cost::ARGUMENTS.per_argument(64, 256),
        job_queues::qsaga,
    )
    .level(6)
    .keys(&[range(1, 0, 1, key_flags!(RW INSERT))])
    .props(props!(ADDITIVE NEEDS_USER STARTS_JOBS))
    .nested(Nested::Saga)
    .since("9.0.0")
    .complexity("O(log(N)) with N jobs in the queue.")
    .summary("Adds a job of several steps, of which all are done, or none remains.")
    .arguments(&[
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
    ])
    .note(OWN_QUEUES),
    write(QUEUE, "qpop", -3, flags!(WRITE BLOCKING), Effects::VALUE, Cost::REPLY, job_queues::qpop)
        .level(6)
        .blocks(blocking::has_block_option)
        .keys(&[range(1, 0, 1, key_flags!(RW ACCESS UPDATE))])
        .props(props!(ISSUES_TOKEN))
        .since("9.0.0")
        .complexity("O(M log(N)) with M jobs taken of N.")
        .summary("Takes jobs for a while; waits for one if asked to.")
        .arguments(&[
            key("key", 0),
            arg("milliseconds", "integer"),
            arg("group", "string").after("GROUP").optional(),
            arg("count", "integer").after("COUNT").optional(),
            arg("patience", "integer").after("BLOCK").optional(),
            arg("request", "string").after("REQUEST").optional().level(8),
        ])
        .note(OWN_QUEUES),
    write(QUEUE, "qack", 3, flags!(WRITE FAST), FINISH, Cost::REMOVAL, job_queues::qack)
        .level(6)
        .keys(&[range(1, 0, 1, key_flags!(RW DELETE))])
        .props(props!(CHECKS_TOKEN))
        .since("9.0.0")
        .complexity("O(log(N)) with N jobs in the queue.")
        .summary("Ends a job that is done.")
        .arguments(&[key("key", 0), arg("token", "integer")])
        .note(OWN_QUEUES),
    write(
        QUEUE,
        "qcomplete",
        4,
        flags!(WRITE DENYOOM FAST),
        FINISH,
        Cost::ARGUMENTS.per_argument(64, 256),
        job_queues::qcomplete,
    )
    .level(7)
    .keys(&[range(1, 0, 1, key_flags!(RW UPDATE))])
    .props(props!(CHECKS_TOKEN))
    .limits(job_queues::check_result)
    .since("9.0.0")
    .complexity("O(log(N)) with N jobs in the queue.")
    .summary("Completes a claimed job and stores its result.")
    .arguments(&[key("key", 0), arg("token", "integer"), arg("result", "string")])
    .note(OWN_QUEUES),
    write(QUEUE, "qmack", -3, flags!(WRITE), FINISH, Cost::REMOVAL, job_queues::qmack)
        .level(7)
        .keys(&[range(1, 0, 1, key_flags!(RW DELETE))])
        .since("9.0.0")
        .complexity("O(M log(N)) for M of the N jobs in the queue.")
        .summary("Completes several claimed jobs.")
        .arguments(&[key("key", 0), arg("token", "integer").multiple()])
        .note(OWN_QUEUES),
    write(
        QUEUE,
        "qmcomplete",
        -4,
        flags!(WRITE DENYOOM),
        FINISH,
        Cost::ARGUMENTS.per_argument(64, 256),
        job_queues::qmcomplete,
    )
    .level(7)
    .keys(&[range(1, 0, 1, key_flags!(RW UPDATE))])
    .since("9.0.0")
    .complexity("O(M log(N)) for M of the N jobs in the queue.")
    .summary("Completes several claimed jobs and stores their results.")
    .arguments(&[key("key", 0), block("job", &[arg("token", "integer"), arg("result", "string")]).multiple()])
    .note(OWN_QUEUES),
    write(
        QUEUE,
        "qprogress",
        4,
        flags!(WRITE DENYOOM FAST),
        Effects::VALUE,
        Cost::ARGUMENTS,
        job_queues::qprogress,
    )
    .level(7)
    .keys(&[range(1, 0, 1, key_flags!(RW UPDATE))])
    .props(props!(CHECKS_TOKEN))
    .since("9.0.0")
    .complexity("O(log(N)) with N jobs in the queue.")
    .summary("Stores the progress of a claimed job.")
    .arguments(&[key("key", 0), arg("token", "integer"), arg("progress", "string")])
    .note(OWN_QUEUES),
    write(
        QUEUE,
        "qjob",
        -4,
        flags!(WRITE),
        Effects::VALUE.change(Change::ManageJobs),
        Cost::REPLY,
        job_queues::qjob,
    )
    .level(6)
    .keys(&[range(2, 0, 1, key_flags!(RW UPDATE))])
    .props(props!(NEEDS_OWNER STARTS_JOBS))
    .since("9.0.0")
    .complexity("O(log(N)) with N jobs in the queue; O(N log(N)) for all of them.")
    .summary("Pauses a queue; tries jobs anew that were given up, or drops those that nobody has taken.")
    .arguments(&[
        one_of(
            "what",
            &[
                token("pause", "PAUSE"),
                token("resume", "RESUME"),
                token("retry", "RETRY"),
                token("cancel", "CANCEL"),
                token("abort", "ABORT").level(8),
            ],
        ),
        key("key", 0),
        arg("id", "string").multiple(),
    ])
    .note(OWN_QUEUES),
    write(
        QUEUE,
        "qset",
        -4,
        flags!(WRITE DENYOOM FAST),
        Effects::VALUE,
        Cost::REPLY.per_argument(64, 256),
        job_queues::qset,
    )
    .level(6)
    .keys(&[range(1, 0, 1, key_flags!(RW UPDATE))])
    .since("9.0.0")
    .complexity("O(1), and O(N log(N)) for N jobs that are forgotten.")
    .summary("Says how a queue treats its jobs.")
    .arguments(&[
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
    ])
    .note(OWN_QUEUES),
    read(QUEUE, "qinfo", -2, flags!(READONLY), Cost::REPLY, job_queues::qinfo)
        .level(6)
        .keys(&[range(1, 0, 1, key_flags!(RO ACCESS))])
        .since("9.0.0")
        .complexity("O(log(N)) with N jobs in the queue; O(N) for a list.")
        .summary(
            "Tells how many jobs a queue has, and of which kind; or of one job; or lists those of a kind.",
        )
        .arguments(&[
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
        ])
        .note(OWN_QUEUES),
    write(QUEUE, "qstart", -3, flags!(WRITE), Effects::VALUE, Cost::ARGUMENTS, job_queues::qstart)
        .level(8)
        .keys(&[range(1, 0, 1, key_flags!(RW UPDATE))])
        .since("9.0.0")
        .complexity("O(M log(N)) for M of the N jobs in the queue.")
        .summary("Counts the attempts of claimed jobs, and extends their claims.")
        .arguments(&[
            key("key", 0),
            arg("milliseconds", "integer"),
            arg("token", "integer").optional().multiple(),
        ])
        .note(OWN_QUEUES),
    read(QUEUE, "qwait", -4, flags!(READONLY BLOCKING), Cost::REPLY, job_queues::qwait)
        .or_block(Effects::VALUE, job_queues::qwait_or_block)
        .level(8)
        .keys(&[range(1, 0, 1, key_flags!(RO ACCESS))])
        .props(props!(KEEPS_DATA))
        .since("9.0.0")
        .complexity("O(M log(N)) for M of the N jobs in the queue.")
        .summary("Waits until one of the jobs is finished.")
        .arguments(&[key("key", 0), arg("timeout", "integer"), arg("id", "string").multiple()])
        .note(OWN_QUEUES),
];
