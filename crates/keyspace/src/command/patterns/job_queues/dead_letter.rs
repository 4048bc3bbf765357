//! QJOB: retries dead-letter jobs, cancels jobs, and pauses or resumes a queue.
//!
//! A job is dead-lettered when it runs out of attempts, exceeds its WITHIN time or is released with FATAL.
//! [`Queue`] decides that and keeps such jobs, and `QINFO key LIST dead` lists them.

use quorate_data::error::CommandError;
use quorate_data::types::queue::{Job, JobOutcome, Queue, Settings, State};

use super::{ALL_MAX, NOT_RETRIED, ONLY_ALL, Outcome, is, queue_of};
use crate::command::estimates::LOOKUP_STEPS;
use crate::command::invoke::context::WriteCtx;
use crate::command::reply::Reply;
use crate::state::requests::removal_charges::MEMBER_STEPS;

/// `QJOB PAUSE|RESUME|RETRY|CANCEL|ABORT key id|* [id …]`: replies with the number of changes. RETRY requeues
/// dead-letter jobs.
pub(crate) fn qjob(ctx: &mut WriteCtx<'_>, reply: &mut Reply<'_>) -> Outcome {
    let (what, key, ids) = (ctx.arg(1), ctx.arg(2), ctx.args.get(3..).unwrap_or_default());
    let now_ms = ctx.time_ms();
    let (retries, pauses) = (is(what, "RETRY"), is(what, "PAUSE"));
    if pauses || is(what, "RESUME") {
        if ids != [b"*"] {
            return Err(ONLY_ALL);
        }
        let settings = ctx.get_queue(key)?.map(Queue::settings).unwrap_or_default();
        let changes = settings.is_paused != pauses;
        // An existing queue can be paused when memory is short. A new one would take memory that no eviction
        // frees.
        if changes && ctx.keyspace.memory_short && ctx.keyspace.level().dumps_every_type && !ctx.exists(key) {
            return Err(CommandError::OOM);
        }
        if changes {
            queue_of(ctx, key)?.set_settings(Settings { is_paused: pauses, ..settings });
        }
        reply.int(changes.into());
        return Ok(());
    }
    let level = ctx.keyspace.level();
    let aborts = level.identifies_jobs && is(what, "ABORT");
    if !retries && !aborts && !is(what, "CANCEL") {
        return Err(CommandError::SYNTAX);
    }
    let skips_outdated = retries && level.protects_origins && ctx.keyspace.queues_for_origin(ctx.db(), key);
    let Some(queue) = ctx.get_queue(key)? else {
        reply.int(0);
        return Ok(());
    };
    let is_allowed = |job: &Job| !retries || ctx.keyspace.may_retry(job);
    // An older value must not follow a newer one to an origin.
    let is_current = |job: &Job| !(skips_outdated && queue.is_outdated(job));
    let cancels_schedules = level.supports_job_workflows;
    let meant: Vec<u64> = match ids {
        [b"*"] => {
            let is_meant = |job: &&Job| match job.state {
                State::Ended { how, .. } => {
                    retries && how == JobOutcome::DeadLetter && is_allowed(job) && is_current(job)
                }
                State::Claimed { .. } if !aborts => !retries && cancels_schedules && !job.schedule.is_empty(),
                _ => !retries && !job.is_compensating(),
            };
            let mut numbers = Vec::new();
            let mut visited = 0;
            for job in queue.jobs_from(0).inspect(|_| visited += 1).filter(is_meant) {
                if !(retries && level.identifies_jobs) || queue.can_follow_dependencies(job, &numbers) {
                    numbers.push(job.number);
                }
                if numbers.len() == ALL_MAX {
                    break;
                }
            }
            reply.set_scanned(visited * LOOKUP_STEPS);
            numbers
        }
        ids => {
            let numbers = ids.iter().flat_map(|id| queue.find_to_manage(id, level));
            numbers.filter(|number| queue.job(*number).is_none_or(is_current)).collect()
        }
    };
    if !meant.iter().filter_map(|number| queue.job(*number)).all(is_allowed) {
        return Err(NOT_RETRIED);
    }
    ctx.keyspace.charge_removal(meant.len(), MEMBER_STEPS);
    let mut count = 0;
    if !meant.is_empty()
        && let Some(queue) = ctx.modify_queue(key)?
    {
        let unfinished = queue.len();
        let mut done = |number: &u64| {
            if retries {
                queue.resume(*number) || queue.retry(*number, now_ms)
            } else if aborts {
                queue.abort(*number, now_ms)
            } else {
                queue.cancel(*number, now_ms)
            }
        };
        count = meant.iter().filter(|number| done(number)).count();
        let discarded = unfinished.saturating_sub(queue.len());
        ctx.keyspace.note_discarded_jobs(ctx.db(), key, discarded);
    }
    reply.count(count);
    Ok(())
}
