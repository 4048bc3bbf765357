//! QWAIT: a client waits for the outcome of jobs.

use quorate_data::error::CommandError;
use quorate_data::level::Behaviour;
use quorate_data::types::queue::Queue;

use super::{COUNT_MAX, Outcome};
use crate::command::invoke::context::{ReadCtx, WriteCtx};
use crate::command::reply::Reply;
use crate::command::types::blocking::parse_timeout_ms;
use crate::state::patterns::blocked_clients::{BlockRequest, BlockedOn};

const TOO_MANY: CommandError = CommandError::fixed("ERR one command waits for at most 1000 jobs");

/// Whether the job with this ID is finished, is not in the queue, or is a recurring job with a result.
pub(crate) fn has_outcome(queue: Option<&Queue>, id: &[u8], level: &Behaviour) -> bool {
    let job = queue.and_then(|queue| queue.current(id, level).next());
    job.is_none_or(|job| job.is_finished() || !job.schedule.is_empty() && job.result.is_some())
}

/// Replies with the IDs that have an outcome. If there are none, returns the timeout instead.
fn reply_outcomes(
    queue: Option<&Queue>,
    args: &[&[u8]],
    level: &Behaviour,
    reply: &mut Reply<'_>,
) -> Result<Option<u64>, CommandError> {
    let (timeout_ms, ids) = (parse_timeout_ms(args[2])?, &args[3..]);
    if ids.len() as u64 > COUNT_MAX {
        return Err(TOO_MANY);
    }
    let found = Vec::from_iter(ids.iter().filter(|id| has_outcome(queue, id, level)));
    if found.is_empty() {
        return Ok(Some(timeout_ms));
    }
    reply.array(found.len());
    found.into_iter().for_each(|id| reply.bulk(id));
    Ok(None)
}

/// `QWAIT key timeout id [id …]`, where it cannot block.
pub(crate) fn qwait(ctx: &ReadCtx<'_>, reply: &mut Reply<'_>) -> Outcome {
    if reply_outcomes(ctx.get_queue(ctx.arg(1))?, ctx.args, ctx.keyspace.level(), reply)?.is_some() {
        reply.null_array();
    }
    Ok(())
}

/// QWAIT in the log.
pub(crate) fn qwait_or_block(ctx: &mut WriteCtx<'_>, reply: &mut Reply<'_>) -> Outcome {
    match reply_outcomes(ctx.get_queue(ctx.arg(1))?, ctx.args, ctx.keyspace.level(), reply)? {
        Some(timeout_ms) if ctx.may_block() => {
            return ctx.block(BlockRequest {
                kind: BlockedOn::Outcome,
                keys: 1..2,
                timeout_ms,
                args: None,
                claim: None,
            });
        }
        Some(_) => reply.null_array(),
        None => {}
    }
    Ok(())
}
