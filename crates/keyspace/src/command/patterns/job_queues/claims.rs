//! QPOP and QSTART: a worker claims jobs, and starts them.

use quorate_data::error::CommandError;
use quorate_data::types::queue::{Claim, ClaimRequest, Job, Queue, State};
use xxhash_rust::xxh3::xxh3_64;

use super::{COUNT_MAX, Outcome, is, number};
use crate::command::invoke::context::WriteCtx;
use crate::command::is_once;
use crate::command::patterns::locks::parse_duration;
use crate::command::reply::Reply;
use crate::command::types::blocking::parse_timeout_ms;
use crate::state::observers::events::NotifyFlags;
use crate::state::patterns::blocked_clients::{BlockRequest, BlockedOn};

const TOO_MANY: CommandError = CommandError::fixed("ERR one command starts at most 1000 jobs");

/// The GROUP of a blocked QPOP.
pub(crate) fn qpop_group(args: &[Box<[u8]>]) -> Option<&[u8]> {
    // The QPOP may be wrapped in ONCE.
    let options = if is_once(args.first()?) { 6 } else { 3 };
    let (pairs, _) = args.get(options..)?.as_chunks::<2>();
    pairs.iter().find(|[option, _]| is(option, "GROUP")).map(|[_, group]| &**group)
}

/// The memory for taking one job, until its reply is written.
const CLAIM_BYTES: u64 = 512;

/// `QPOP key ms [GROUP name] [COUNT n] [BLOCK ms] [REQUEST id]`
pub(crate) fn qpop(ctx: &mut WriteCtx<'_>, reply: &mut Reply<'_>) -> Outcome {
    let key = ctx.arg(1);
    let ms = parse_duration(ctx.arg(2), 1)?;
    let (mut count, mut block_ms, mut group, mut request) = (1, None, None, None);
    let (pairs, rest) = ctx.args.get(3..).unwrap_or_default().as_chunks::<2>();
    for [option, value] in pairs {
        match option {
            option if is(option, "COUNT") => count = number(value, COUNT_MAX)?.max(1) as usize,
            option if is(option, "GROUP") => group = Some(*value),
            option if is(option, "BLOCK") => block_ms = Some(parse_timeout_ms(value)?),
            option if is(option, "REQUEST") && ctx.keyspace.level().identifies_jobs => {
                request = Some(ClaimRequest::from_hash(xxh3_64(value)))
            }
            _ => return Err(CommandError::SYNTAX),
        }
    }
    if !rest.is_empty() {
        return Err(CommandError::SYNTAX);
    }

    let (now, obeys_pause) = (ctx.keyspace.queue_time(), ctx.keyspace.level().pauses_repeated_claims);
    let has_failed_jobs = request.map_or(Ok(false), |request| fail_late_claims(ctx, key, request))?;
    if let Some(request) = request
        && ctx
            .get_queue(key)?
            .is_some_and(|queue| queue.has_claims_of(request) && !(obeys_pause && queue.settings().is_paused))
        && let Some(queue) = ctx.modify_queue(key)?
    {
        reply_claims(&queue.repeat_claims(request, now.ms + ms), reply);
        return Ok(());
    }
    let available = ctx.get_queue(key)?.map_or(0, |queue| queue.available(group, now));
    ctx.keyspace.budget.note_temporary(count.min(available) as u64 * CLAIM_BYTES);
    let tokens: Vec<u64> = (0..count.min(available)).map(|_| ctx.keyspace.next_fencing_token()).collect();
    let mut taken = Vec::new();
    if available > 0
        && let Some(queue) = ctx.modify_queue(key)?
    {
        let mut tokens = tokens.into_iter();
        taken = queue.claim(group, now, ms, count.min(available), request, || {
            tokens.next().expect("one token per job")
        });
    }
    if taken.is_empty() {
        let wait = block_ms.map(|timeout_ms| BlockRequest {
            kind: BlockedOn::Job,
            keys: 1..2,
            timeout_ms,
            args: None,
            claim: None,
        });
        // Nothing would wake the client for the jobs behind the late ones, so it must ask again.
        let has_backlog = available > 0
            && ctx.keyspace.level().checks_job_deadlines
            && ctx.get_queue(key)?.is_some_and(|queue| queue.has_late_backlog(group, now));
        let may_wait = ctx.may_block() && !has_backlog;
        let Some(wait) = wait.filter(|_| may_wait) else {
            reply.null_array();
            return Ok(());
        };
        let outcome = ctx.block(wait);
        // Some jobs may have been dead-lettered, and an error would claim that nothing changed.
        if (available > 0 || has_failed_jobs) && outcome.is_err() {
            reply.null_array();
            return Ok(());
        }
        return outcome;
    }
    ctx.notify(NotifyFlags::GENERIC, "qpop", key);
    reply_claims(&taken, reply);
    Ok(())
}

/// Fails the late jobs of a request, so that it does not get them again. Returns whether there were any.
/// Their names stay reserved: this may be a delayed copy of a request whose worker has the jobs.
fn fail_late_claims(ctx: &mut WriteCtx<'_>, key: &[u8], request: ClaimRequest) -> Result<bool, CommandError> {
    if !ctx.keyspace.level().checks_job_deadlines {
        return Ok(false);
    }
    let now_ms = ctx.time_ms();
    let late = ctx.get_queue(key)?.map(|queue| queue.late_jobs_of(request, now_ms)).unwrap_or_default();
    if !late.is_empty()
        && let Some(queue) = ctx.modify_queue(key)?
    {
        late.iter().for_each(|number| queue.fail_late_job(*number, now_ms));
    }
    Ok(!late.is_empty())
}

fn reply_claims(claims: &[Claim], reply: &mut Reply<'_>) {
    reply.array(claims.len());
    for Claim { job, max_tries, must_start } in claims {
        let State::Claimed { token, .. } = job.state else { unreachable!("the job was just claimed") };
        reply.array(if job.request.is_some() { 9 } else { 5 });
        reply.int(token as i64);
        reply.bulk(&job.id());
        reply.bulk(&job.task.text);
        reply.int(job.tries.into());
        reply.int(job.due_ms as i64);
        if job.request.is_some() {
            reply.bulk(Job::uid(job.number).as_bytes());
            reply.bulk(&job.details().task_name);
            reply.int(*max_tries as i64);
            reply.int((*must_start).into());
        }
    }
}

/// `QSTART key ms [token …]`
pub(crate) fn qstart(ctx: &mut WriteCtx<'_>, reply: &mut Reply<'_>) -> Outcome {
    let (key, until_ms) = (ctx.arg(1), ctx.time_ms() + parse_duration(ctx.arg(2), 1)?);
    let tokens = ctx.args.get(3..).unwrap_or_default();
    if tokens.len() as u64 > COUNT_MAX {
        return Err(TOO_MANY);
    }
    let tokens = tokens.iter().map(|token| number(token, i64::MAX as u64)).collect::<Result<Vec<_>, _>>()?;

    let now_ms = ctx.time_ms();
    let checks_deadlines = ctx.keyspace.level().checks_job_deadlines;
    let may_start = |queue: &Queue, token: u64| {
        queue.is_valid_token(token) && !(checks_deadlines && queue.is_late_claim(token, now_ms))
    };
    let changes =
        ctx.get_queue(key)?.is_some_and(|queue| tokens.iter().any(|token| may_start(queue, *token)));
    let mut queue = if changes { ctx.modify_queue(key)? } else { None };
    reply.array(tokens.len());
    for token in tokens {
        let is_started =
            queue.as_mut().is_some_and(|queue| may_start(queue, token) && queue.start(token, until_ms));
        reply.int(is_started.into());
    }
    Ok(())
}
