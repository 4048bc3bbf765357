//! Access statistics of keys: `OBJECT IDLETIME` and `OBJECT FREQ`.
//!
//! They are local to the node that executes the command (R12). In a transaction or a script every replica
//! must give the same reply, so every key looks newly created (R13).

use quorate_data::error::CommandError;

use crate::command::invoke::context::ReadCtx;
use crate::command::reply::Reply;
use crate::state::storage::access::LFU_INIT_VAL;

const NO_LFU: CommandError = CommandError::fixed(
    "ERR An LFU maxmemory policy is not selected, access frequency not tracked. Please note that when \
     switching between policies at runtime LRU and LFU data will take some time to adjust.",
);
const LFU: CommandError = CommandError::fixed(
    "ERR An LFU maxmemory policy is selected, idle time not tracked. Please note that when switching between \
     policies at runtime LRU and LFU data will take some time to adjust.",
);

/// `OBJECT IDLETIME key`
#[expect(clippy::disallowed_methods, reason = "only a node-local read uses access data")]
pub(crate) fn idletime(ctx: &ReadCtx<'_>, reply: &mut Reply<'_>) -> Result<(), CommandError> {
    let Some(record) = ctx.peek_in(ctx.db(), ctx.arg(2)) else {
        reply.null();
        return Ok(());
    };
    if ctx.keyspace.settings.policy.is_lfu() {
        return Err(LFU);
    }
    let idle_s = if ctx.is_node_local() { ctx.keyspace.access.idle_s(record.stamp.access_bits()) } else { 0 };
    reply.int(idle_s as i64);
    Ok(())
}

/// `OBJECT FREQ key`
#[expect(clippy::disallowed_methods, reason = "only a node-local read uses access data")]
pub(crate) fn freq(ctx: &ReadCtx<'_>, reply: &mut Reply<'_>) -> Result<(), CommandError> {
    let Some(record) = ctx.peek_in(ctx.db(), ctx.arg(2)) else {
        reply.null();
        return Ok(());
    };
    if !ctx.keyspace.settings.policy.is_lfu() {
        return Err(NO_LFU);
    }
    let frequency = match ctx.is_node_local() {
        true => ctx.keyspace.access.frequency(&ctx.keyspace.settings, record.stamp.access_bits()),
        false => LFU_INIT_VAL,
    };
    reply.int(frequency.into());
    Ok(())
}
