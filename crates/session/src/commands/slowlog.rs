//! SLOWLOG. It covers this node (R18).

use quorate_keyspace::{Reply, slowlog_count};

use super::{CommandResult, Cx};

pub(super) fn get(cx: &Cx<'_>, args: &[&[u8]], reply: &mut Reply<'_>) -> CommandResult {
    let log = cx.node.stats.slow.borrow();
    let count = slowlog_count(args)?.min(log.iter().len());
    reply.array(count);
    for slow in log.iter().take(count) {
        reply.array(6);
        reply.int(slow.id.cast_signed());
        reply.int(slow.at.cast_signed());
        reply.int(slow.micros.cast_signed());
        reply.array(slow.args.len());
        slow.args.iter().for_each(|arg| reply.bulk(arg));
        reply.bulk(slow.addr.as_bytes());
        reply.bulk(&slow.name);
    }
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
