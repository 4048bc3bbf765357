//! SLOWLOG, and COMMANDLOG, which also has logs of large requests and large replies. They cover this node
//! (R18).

use std::cell::RefCell;

use quorate_keyspace::{CommandError, Reply, slowlog_count};

use super::{CommandResult, Cx};
use crate::stats::SlowLog;

pub(super) fn get(cx: &Cx<'_>, args: &[&[u8]], reply: &mut Reply<'_>) -> CommandResult {
    put_entries(&cx.node.stats.slow.borrow(), slowlog_count(args)?, reply);
    Ok(())
}

pub(super) fn len(cx: &Cx<'_>, reply: &mut Reply<'_>) -> CommandResult {
    reply.count(cx.node.stats.slow.borrow().iter().len());
    Ok(())
}

pub(super) fn reset(cx: &Cx<'_>, reply: &mut Reply<'_>) -> CommandResult {
    cx.node.stats.slow.borrow_mut().reset();
    reply.ok();
    Ok(())
}

/// `COMMANDLOG GET count type`
pub(super) fn commandlog_get(cx: &Cx<'_>, args: &[&[u8]], reply: &mut Reply<'_>) -> CommandResult {
    let count = slowlog_count(&args[..3])?;
    put_entries(&log_of(cx, args[3])?.borrow(), count, reply);
    Ok(())
}

/// `COMMANDLOG LEN type`
pub(super) fn commandlog_len(cx: &Cx<'_>, args: &[&[u8]], reply: &mut Reply<'_>) -> CommandResult {
    reply.count(log_of(cx, args[2])?.borrow().iter().len());
    Ok(())
}

/// `COMMANDLOG RESET type`
pub(super) fn commandlog_reset(cx: &Cx<'_>, args: &[&[u8]], reply: &mut Reply<'_>) -> CommandResult {
    log_of(cx, args[2])?.borrow_mut().reset();
    reply.ok();
    Ok(())
}

fn log_of<'a>(cx: &Cx<'a>, kind: &[u8]) -> Result<&'a RefCell<SlowLog>, CommandError> {
    let stats = &cx.node.stats;
    match &kind.to_ascii_lowercase()[..] {
        b"slow" => Ok(&stats.slow),
        b"large-request" => Ok(&stats.large_requests),
        b"large-reply" => Ok(&stats.large_replies),
        _ => Err(CommandError::fixed(
            "ERR type should be one of the following: slow, large-request, large-reply",
        )),
    }
}

fn put_entries(log: &SlowLog, count: usize, reply: &mut Reply<'_>) {
    reply.array(count.min(log.iter().len()));
    for slow in log.iter().take(count) {
        reply.array(6);
        reply.int(slow.id.cast_signed());
        reply.int(slow.at.cast_signed());
        reply.int(slow.amount.cast_signed());
        reply.array(slow.args.len());
        slow.args.iter().for_each(|arg| reply.bulk(arg));
        reply.bulk(slow.addr.as_bytes());
        reply.bulk(&slow.name);
    }
}
