//! QMACK and QMCOMPLETE: a worker completes many jobs with one command.
//!
//! Each token is checked by itself, so a stale one neither fails the command nor aborts a transaction.

use quorate_data::error::CommandError;
use quorate_data::number::parse_i64;

use super::results::check_length;
use super::{COUNT_MAX, Outcome};
use crate::command::invoke::context::WriteCtx;
use crate::command::reply::Reply;
use crate::state::observers::events::NotifyFlags;

const TOO_MANY: CommandError = CommandError::fixed("ERR one command completes at most 1000 jobs");

/// `QMACK key token [token …]`
pub(crate) fn qmack(ctx: &mut WriteCtx<'_>, reply: &mut Reply<'_>) -> Outcome {
    let tokens = ctx.args.get(2..).unwrap_or_default();
    complete_all(ctx, tokens.iter().map(|token| (*token, None)), reply)
}

/// `QMCOMPLETE key token result [token result …]`
pub(crate) fn qmcomplete(ctx: &mut WriteCtx<'_>, reply: &mut Reply<'_>) -> Outcome {
    let (pairs, []) = ctx.args.get(2..).unwrap_or_default().as_chunks::<2>() else {
        return Err(CommandError::SYNTAX);
    };
    pairs.iter().try_for_each(|[_, result]| check_length(result))?;
    complete_all(ctx, pairs.iter().map(|[token, result]| (*token, Some(*result))), reply)
}

fn complete_all<'a>(
    ctx: &mut WriteCtx<'_>,
    jobs: impl ExactSizeIterator<Item = (&'a [u8], Option<&'a [u8]>)>,
    reply: &mut Reply<'_>,
) -> Outcome {
    if jobs.len() as u64 > COUNT_MAX {
        return Err(TOO_MANY);
    }
    let (key, now_ms) = (ctx.arg(1), ctx.time_ms());
    let parse = |token| {
        parse_i64(token).and_then(|token| u64::try_from(token).ok()).ok_or(CommandError::NOT_AN_INTEGER)
    };
    let jobs =
        jobs.map(|(token, result)| Ok((parse(token)?, result))).collect::<Result<Vec<_>, CommandError>>()?;
    let changes = ctx.get_queue(key)?.is_some_and(|queue| {
        jobs.iter().any(|(token, _)| queue.is_valid_token(*token) || queue.reserves_for(*token))
    });
    let checks_deadlines = ctx.keyspace.level().checks_job_deadlines;
    let mut completed = vec![false; jobs.len()];
    if changes && let Some(queue) = ctx.modify_queue(key)? {
        for (is_completed, (token, result)) in completed.iter_mut().zip(jobs) {
            if checks_deadlines {
                queue.fail_late_claim(token, now_ms);
            }
            // As with QACK, the worker of a revoked claim has now finished.
            queue.end_reservation(token);
            *is_completed = match result {
                Some(result) => queue.acknowledge_with(token, now_ms, result),
                None => queue.acknowledge(token, now_ms),
            };
        }
    }
    if completed.contains(&true) {
        ctx.notify(NotifyFlags::GENERIC, "qack", key);
    }
    reply.array(completed.len());
    completed.into_iter().for_each(|is_completed| reply.int(is_completed.into()));
    Ok(())
}
