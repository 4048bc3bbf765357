//! QINFO: counts and lists the jobs of a queue by state, including dead-letter jobs.

use quorate_data::error::CommandError;
use quorate_data::level::Behaviour;
use quorate_data::types::queue::{Job, JobOutcome, Queue, QueueTime, State};

use super::{COUNT_MAX, Outcome, is, number};
use crate::command::estimates::LOOKUP_STEPS;
use crate::command::invoke::context::ReadCtx;
use crate::command::reply::Reply;

const STATES: [&str; 8] = ["waiting", "delayed", "taken", "dead", "stuck", "done", "undone", "paused"];
const NO_STATE: CommandError =
    CommandError::fixed("ERR jobs are waiting, delayed, taken, dead, stuck, done or undone");

/// `QINFO key [ID id | LIST state cursor [COUNT n]]`
pub(crate) fn qinfo(ctx: &ReadCtx<'_>, reply: &mut Reply<'_>) -> Outcome {
    let Some(queue) = ctx.get_queue(ctx.arg(1))? else {
        reply.null();
        return Ok(());
    };
    let now = QueueTime { ms: ctx.time_ms(), grace_ms: 0 };
    let level = ctx.keyspace.level();
    let has_workflows = level.supports_job_workflows;
    match *ctx.args.get(2..).unwrap_or_default() {
        [] => {
            let oldest_ms = queue.oldest_due(now).map_or(0, |due| now.ms - due);
            reply.map(if has_workflows { 10 } else { 7 });
            for (name, count) in STATES.iter().zip(queue.counts(now)) {
                reply.bulk(name.as_bytes());
                reply.count(count);
            }
            reply.bulk(b"oldest-ms");
            reply.int(oldest_ms as i64);
            reply.bulk(b"paused");
            reply.int(queue.settings().is_paused.into());
            if has_workflows {
                reply_workflow_counts(queue, now, reply);
            }
        }
        [option, id] if is(option, "ID") => match queue.current(id, level).next() {
            Some(job) => reply_job(queue, job, now, level, reply),
            None => reply.null(),
        },
        [option, state, cursor, ref rest @ ..] if is(option, "LIST") => {
            let count = match rest {
                [] => 10,
                [option, count] if is(option, "COUNT") => number(count, COUNT_MAX)?.max(1) as usize,
                _ => return Err(CommandError::SYNTAX),
            };
            let mut known = STATES.iter().filter(|name| **name != "paused" || ctx.keyspace.level().owns_jobs);
            let wanted = known.find(|name| is(state, name)).ok_or(NO_STATE)?;
            let has_state = |job: &&Job| state_of(queue, job, now) == *wanted;
            let from = number(cursor, i64::MAX as u64)?;
            // A few failed jobs may be among a million others.
            let candidates: Box<dyn Iterator<Item = &Job>> = match *wanted {
                "dead" => Box::new(queue.maybe_dead_from(from)),
                "stuck" => Box::new(queue.maybe_stuck_from(from)),
                _ => Box::new(queue.jobs_from(from)),
            };
            let mut visited = 0;
            let mut found: Vec<&Job> =
                candidates.inspect(|_| visited += 1).filter(has_state).take(count + 1).collect();
            reply.set_scanned(visited * LOOKUP_STEPS);
            let next = if found.len() > count { found.pop().map_or(0, |job| job.number) } else { 0 };
            reply.array(2);
            reply.bulk(next.to_string().as_bytes());
            reply.array(found.len());
            found.into_iter().for_each(|job| reply_job(queue, job, now, level, reply));
        }
        _ => return Err(CommandError::SYNTAX),
    }
    Ok(())
}

fn reply_workflow_counts(queue: &Queue, now: QueueTime, reply: &mut Reply<'_>) {
    reply.bulk(b"results");
    reply.count(queue.result_count());
    reply.bulk(b"dependent");
    reply.count(queue.waiting_for_dependencies());
    reply.bulk(b"throttled-ms");
    reply.int(queue.throttled_ms(now) as i64);
}

fn state_of(queue: &Queue, job: &Job, now: QueueTime) -> &'static str {
    match job.state {
        State::Ended { how: JobOutcome::DeadLetter, .. } => "dead",
        State::Ended { how: JobOutcome::Done, .. } => "done",
        State::Ended { how: JobOutcome::Compensated, .. } => "undone",
        State::Claimed { .. } | State::Running => "taken",
        State::Paused { .. } => "paused",
        _ if queue.is_stuck(job) => "stuck",
        State::Waiting if job.due_ms <= now.ms => "waiting",
        State::Waiting | State::Blocked | State::Dependent => "delayed",
    }
}

fn reply_job(queue: &Queue, job: &Job, now: QueueTime, level: &Behaviour, reply: &mut Reply<'_>) {
    let has_workflows = level.supports_job_workflows;
    let (state, id, step) = (state_of(queue, job, now), job.id(), job.step());
    let texts = [
        ("id", if job.name.is_empty() { &id[..] } else { &job.name }),
        ("job", &job.task.text),
        ("state", state.as_bytes()),
        ("reason", &job.reason),
        ("group", &job.task.group),
        ("schedule", &job.schedule),
        ("step", step.as_bytes()),
    ];
    reply.map(texts.len() + if has_workflows { 5 } else { 2 } + if level.identifies_jobs { 5 } else { 0 });
    for (name, value) in texts {
        reply.bulk(name.as_bytes());
        reply.bulk(value);
    }
    for (name, value) in [("tries", u64::from(job.tries)), ("due-ms", job.due_ms)] {
        reply.bulk(name.as_bytes());
        reply.int(value as i64);
    }
    if has_workflows {
        reply.bulk(b"result");
        match &job.result {
            Some(result) => reply.bulk(result),
            None => reply.null(),
        }
        reply.bulk(b"progress");
        reply.bulk(&job.progress);
        reply.bulk(b"dependencies");
        reply.count(job.after.len());
    }
    if level.identifies_jobs {
        let (uid, details) = (Job::uid(job.number), job.details());
        for (name, value) in
            [("uid", uid.as_bytes()), ("task", &details.task_name), ("trace", &details.trace)]
        {
            reply.bulk(name.as_bytes());
            reply.bulk(value);
        }
        reply.bulk(b"max-tries");
        reply.int(queue.max_tries(job) as i64);
        reply.bulk(b"inputs");
        reply.array(details.inputs.len());
        details.inputs.iter().for_each(|number| reply.bulk(Job::uid(*number).as_bytes()));
    }
}
