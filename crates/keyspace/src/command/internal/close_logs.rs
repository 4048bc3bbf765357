//! Closes all logs but log 0, after a merge has emptied them (R230).
//!
//! One entry of log 0 decides this, from the state of log 0 alone. The migration that took the last slots of
//! a log has also passed on its time, its version, its last fencing token and its ONCE results. What remains
//! to check is that no transaction is unfinished.

use quorate_data::error::CommandError;
use quorate_inject::{Bug, is_injected};

use crate::command::invoke::context::WriteCtx;
use crate::command::reply::Reply;
use crate::state::keyspace::Keyspace;
use crate::state::sharding::closed_logs::{CLOSED_SETTING, LOG_GENERATION_SETTING, LastClose};
use crate::state::sharding::slot_map::plan::RebalancePlan;
use crate::state::sharding::slot_map::{INITIAL_VOTERS_PREFIX, SLOT_MAP_SETTING, SlotMap};

const IN_USE: CommandError = CommandError::fixed(
    "ERR nothing was changed: other logs than log 0 have slots or pinned keys. See QUORATE REBALANCE STATUS \
     and QUORATE SLOTS",
);
const UNFINISHED: CommandError =
    CommandError::fixed("TRYAGAIN nothing was changed: a transaction over several logs is not finished");

/// `\0close`, in log 0: replies with the number of logs that it has closed.
pub(crate) fn close_logs(ctx: &mut WriteCtx<'_>, reply: &mut Reply<'_>) -> Result<(), CommandError> {
    let time_ms = ctx.time_ms();
    let keyspace = &mut *ctx.keyspace;
    let Some(slot_map) = keyspace.slot_map().filter(|_| keyspace.shard() == 0) else {
        reply.count(0);
        return Ok(());
    };
    if !is_injected(Bug::CloseIgnoresSlots) {
        check_merged(keyspace, slot_map)?;
    }
    check_no_transaction(keyspace)?;

    let closed = keyspace.metadata().keys().filter(|name| name.starts_with(INITIAL_VOTERS_PREFIX)).count();
    let generation = keyspace.log_generation() + 1;
    let runs = keyspace.member_runs().collect();

    keyspace.remove_settings(INITIAL_VOTERS_PREFIX);
    keyspace.set_metadata(SLOT_MAP_SETTING, None);
    keyspace.set_metadata(LOG_GENERATION_SETTING, Some(generation.to_string().as_bytes()));
    keyspace.set_metadata(CLOSED_SETTING, Some(LastClose { time_ms, runs }.to_string().as_bytes()));
    reply.count(closed);
    Ok(())
}

/// Checks that log 0 owns all keys, and that none is planned to leave it.
fn check_merged(keyspace: &Keyspace, slot_map: &SlotMap) -> Result<(), CommandError> {
    let plan = RebalancePlan::of(keyspace.metadata());
    let is_planned = plan.shards > 1 || !plan.moves.is_empty() || slot_map.in_progress().is_some();
    let is_used = (1..slot_map.count()).any(|log| slot_map.uses(log));
    if is_planned || is_used { Err(IN_USE) } else { Ok(()) }
}

/// Checks that log 0 needs no other log to finish a transaction. A commit record elsewhere matters only while
/// log 0 has its lock.
fn check_no_transaction(keyspace: &Keyspace) -> Result<(), CommandError> {
    let locks = &keyspace.txn_locks;
    let awaits_participant = locks.commit_records.values().any(|record| !record.participants.is_empty());
    if awaits_participant || !locks.is_empty() { Err(UNFINISHED) } else { Ok(()) }
}
