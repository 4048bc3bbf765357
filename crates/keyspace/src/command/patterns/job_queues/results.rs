//! QCOMPLETE and QPROGRESS: a worker stores the result or the progress of its job. QINFO reports both.

use quorate_data::error::CommandError;
use quorate_data::types::queue::PROGRESS_BYTES_MAX;

use super::{Outcome, TEXT_BYTES_MAX, end_reservation, valid_token};
use crate::command::invoke::context::WriteCtx;
use crate::command::patterns::locks::NO_CLAIM;
use crate::command::reply::Reply;
use crate::state::observers::events::NotifyFlags;

const RESULT_TOO_LONG: CommandError = CommandError::fixed("ERR the result of a job has at most 1 MiB");
const PROGRESS_TOO_LONG: CommandError = CommandError::fixed("ERR the progress of a job has at most 4 KiB");

/// Refuses a QCOMPLETE line whose result is too long.
///
/// Admission calls this too. Otherwise the other commands of a transaction would take effect although the job
/// is not completed.
pub(crate) fn check_result(args: &[&[u8]]) -> Outcome {
    args.get(3).map_or(Ok(()), |result| check_length(result))
}

pub(super) fn check_length(result: &[u8]) -> Outcome {
    if result.len() > TEXT_BYTES_MAX { Err(RESULT_TOO_LONG) } else { Ok(()) }
}

/// `QCOMPLETE key token result`
pub(crate) fn qcomplete(ctx: &mut WriteCtx<'_>, reply: &mut Reply<'_>) -> Outcome {
    let (key, result) = (ctx.arg(1), ctx.arg(3));
    check_result(ctx.args)?;
    if end_reservation(ctx, reply) {
        return Ok(());
    }
    let token = valid_token(ctx, key, ctx.arg(2))?.ok_or(NO_CLAIM)?;
    let now_ms = ctx.time_ms();
    if let Some(queue) = ctx.modify_queue(key)? {
        queue.acknowledge_with(token, now_ms, result);
    }
    ctx.notify(NotifyFlags::GENERIC, "qack", key);
    reply.int(1);
    Ok(())
}

/// `QPROGRESS key token progress`
pub(crate) fn qprogress(ctx: &mut WriteCtx<'_>, reply: &mut Reply<'_>) -> Outcome {
    let (key, progress) = (ctx.arg(1), ctx.arg(3));
    if progress.len() > PROGRESS_BYTES_MAX {
        return Err(PROGRESS_TOO_LONG);
    }
    let token = valid_token(ctx, key, ctx.arg(2))?.ok_or(NO_CLAIM)?;
    if let Some(queue) = ctx.modify_queue(key)? {
        queue.report_progress(token, progress);
    }
    reply.int(1);
    Ok(())
}
