//! The internal commands of two-phase commit for cross-shard transactions (R25 to R39).
//!
//! 1. Prepare: each participant locks the transaction's keys (`\0hold`).
//! 2. Commit: the coordinator shard writes the commit record and applies its own writes (`\0verdict`). This
//!    is the commit point.
//! 3. The other participants apply their writes and release their locks (`\0part`).
//! 4. The coordinator shard keeps the commit record until all participants have committed and the gateway
//!    node knows the outcome (`\0settled`).
//!
//! A transaction in doubt is resolved at its coordinator shard, which aborts it unless it has committed
//! (`\0void`).

use quorate_data::error::CommandError;
use quorate_data::number::parse_i64;
use quorate_inject::{Bug, is_injected};

use super::participant::{Step, take_step};
use super::shared_locks::commit_order;
use crate::command::invoke::context::WriteCtx;
use crate::command::invoke::{Call, Source};
use crate::command::reply::Reply;
use crate::command::{Flags, resolve_logged};
use crate::state::catalog::users::NODE_USER;
use crate::state::keyspace::Keyspace;
use crate::state::requests::budget::Enforcement;
use crate::state::transactions::txn_locks::{CommitRecord, LockScope, TxnId};

type Outcome = Result<(), CommandError>;

/// A pseudo-command among steps: the following steps run as the user with this id.
const BY: &[u8] = b"\0by";
/// A pseudo-command among steps: the next step runs with a grace period that ends at this time.
const GRACE: &[u8] = b"\0grace";

pub(crate) fn tid(ctx: &WriteCtx<'_>) -> Result<TxnId, CommandError> {
    TxnId::from_bytes(ctx.arg(1)).ok_or(CommandError::SYNTAX)
}

pub(crate) fn number(arg: &[u8]) -> Result<u64, CommandError> {
    parse_i64(arg).and_then(|n| u64::try_from(n).ok()).ok_or(CommandError::NOT_AN_INTEGER)
}

/// Prepare. `\0hold tid home age-ms watches (db key version existed)*watches [key ...]` locks all of these
/// keys or none; without any key it locks the whole shard. `home` is the coordinator shard.
/// `\0join tid home age-ms 0` locks only the state that all shards share. Since cluster version 7,
/// `\0join tid home age-ms 0 first end` also locks a slot range.
pub(crate) fn prepare(ctx: &mut WriteCtx<'_>, reply: &mut Reply<'_>) -> Outcome {
    let (tid, home, age_ms) = (tid(ctx)?, number(ctx.arg(2))?, number(ctx.arg(3))?);
    let count = usize::try_from(number(ctx.arg(4))?).ok().and_then(|count| count.checked_mul(4));
    let rest = &ctx.args[5..];
    let (watches, keys) = count.and_then(|at| rest.split_at_checked(at)).ok_or(CommandError::SYNTAX)?;
    let (mut part, mut is_broken) =
        (LockScope { whole: rest.is_empty() && ctx.arg(0) == b"\0hold", ..LockScope::default() }, false);
    for [db, key, version, existed] in watches.as_chunks::<4>().0 {
        let db = usize::try_from(number(db)?).unwrap_or(usize::MAX);
        is_broken |= ctx.keyspace.watch_broken(db, key, number(version)?, number(existed)? == 1);
        if !is_injected(Bug::WatchedKeyNotLocked) {
            part.keys.insert((*key).into());
        }
    }
    match keys {
        [first, end] if ctx.arg(0) == b"\0join" && ctx.keyspace.level().scales_out => {
            let slot = |arg| u16::try_from(number(arg)?).map_err(|_| CommandError::SYNTAX);
            part.slots = Some(slot(first)?..slot(end)?);
        }
        keys => part.keys.extend(keys.iter().map(|key| (*key).into())),
    }
    let keyspace = &mut *ctx.keyspace;
    reply.simple(if keyspace.is_decided(tid) {
        "BARRED"
    } else if keyspace.refuses_locks() || !part.keys.iter().all(|key| keyspace.owns(key)) {
        "REFUSED"
    } else if is_broken {
        // The transaction will not be retried, so drop its priority reservation.
        keyspace.txn_locks.reservations.remove(&(age_ms, tid.node, tid.start));
        "BROKEN"
    } else if !keyspace.txn_locks.has_room() {
        "OVERLOADED"
    } else if keyspace.acquire_locks(tid, (home, age_ms), part) {
        "HELD"
    } else {
        "REFUSED"
    });
    Ok(())
}

/// `\0verdict tid time-ms steps [shard steps] ...`: commits the transaction at its coordinator shard, if it
/// still holds its locks here. Otherwise writes an abort record.
pub(crate) fn commit(ctx: &mut WriteCtx<'_>, reply: &mut Reply<'_>) -> Outcome {
    let (tid, time_ms, steps) = (tid(ctx)?, number(ctx.arg(2))?, ctx.arg(3));
    let (pairs, []) = ctx.args[4..].as_chunks::<2>() else { return Err(CommandError::SYNTAX) };
    let parts = pairs.iter().map(|[shard, steps]| Ok((number(shard)?, steps.to_vec())));
    let parts = parts.collect::<Result<_, CommandError>>()?;
    validate_steps(steps)?;
    let keyspace = &mut *ctx.keyspace;
    let home = keyspace.settings.shard;
    let is_held = keyspace.txn_locks.by_tid.get(&tid).is_some_and(|lock| lock.coordinator == home);
    if keyspace.txn_locks.commit_records.contains_key(&tid) {
        reply.simple("DONE");
    } else if is_held || is_injected(Bug::CommitWithoutLock) {
        let others = pairs.iter().filter(|[_, steps]| !steps.is_empty());
        let others = others.filter_map(|[shard, _]| usize::try_from(parse_i64(shard)?).ok());
        keyspace.commit_journaled(tid, Some(others.collect()), time_ms, steps);
        keyspace.release_locks(tid);
        let is_confirmed = keyspace.gateway_cursor(tid.node).is_some_and(|origin| tid.start < origin.start);
        keyspace.txn_locks.record_commit(tid, CommitRecord { time_ms, participants: parts, is_confirmed });
        reply.simple("DONE");
    } else {
        keyspace.txn_locks.record_abort(tid);
        keyspace.record_txn_outcome(tid);
        reply.simple("VOID");
    }
    Ok(())
}

/// `\0part tid time-ms steps`: commits at a participant other than the coordinator shard. Without steps it
/// only releases the locks. Time 0 means that the transaction did not commit and will be retried.
pub(crate) fn commit_participant(ctx: &mut WriteCtx<'_>, reply: &mut Reply<'_>) -> Outcome {
    let (tid, time_ms, steps) = (tid(ctx)?, number(ctx.arg(2))?, ctx.arg(3));
    validate_steps(steps)?;
    if !ctx.keyspace.txn_locks.by_tid.contains_key(&tid) {
        reply.simple("PASSED");
        return Ok(());
    }
    let order = commit_order(steps);
    if !order.is_empty() {
        ctx.keyspace.schedule_prepared(time_ms, order);
    } else if steps.is_empty() && time_ms == 0 {
        ctx.keyspace.release_for_retry(tid);
    } else {
        ctx.keyspace.commit_journaled(tid, None, time_ms, steps);
        ctx.keyspace.release_locks(tid);
    }
    reply.simple("DONE");
    Ok(())
}

/// `\0settled tid shard ...`: these participants have committed. `\0settled tid`: the gateway node knows the
/// outcome.
pub(crate) fn acknowledge_commit(ctx: &mut WriteCtx<'_>, reply: &mut Reply<'_>) -> Outcome {
    let tid = tid(ctx)?;
    let shards = ctx.args[2..].iter().map(|shard| number(shard)).collect::<Result<Vec<_>, _>>()?;
    ctx.keyspace.txn_locks.acknowledge(tid, &shards);
    ctx.keyspace.record_txn_outcome(tid);
    reply.ok();
    Ok(())
}

/// `\0void tid`: aborts the transaction unless it has a commit record, and replies with the outcome. After an
/// abort it can never commit.
pub(crate) fn abort(ctx: &mut WriteCtx<'_>, reply: &mut Reply<'_>) -> Outcome {
    let tid = tid(ctx)?;
    if ctx.keyspace.txn_locks.commit_records.contains_key(&tid) {
        reply.simple("DONE");
        return Ok(());
    }
    ctx.keyspace.release_locks(tid);
    // Write the abort record even if the transaction was prepared: another prepare for it may be in flight.
    ctx.keyspace.txn_locks.record_abort(tid);
    ctx.keyspace.record_txn_outcome(tid);
    reply.simple("VOID");
    Ok(())
}

/// Checks that all steps can be decoded, before any is executed.
fn validate_steps(mut steps: &[u8]) -> Outcome {
    while take_step(&mut steps).map_err(|_| CommandError::SYNTAX)?.is_some() {}
    Ok(())
}

impl Keyspace {
    /// Executes steps at the transaction's time, within the current command. They were admitted before the
    /// commit, so nothing rejects them now (R28).
    pub(crate) fn execute_steps(&mut self, tid: TxnId, time_ms: u64, steps: &[u8]) {
        let log_ms = self.meta.time_ms.max(time_ms);
        self.date_changes(
            if is_injected(Bug::HistoryUsesParticipantTime) { log_ms } else { time_ms },
            log_ms,
        );
        // Migrating keys keep even their expired members. The destination shard removes those.
        let stay = |step: Step<'_>| step.args.first() != Some(&&b"\0leave"[..]);
        if take_step(&mut { steps }).ok().flatten().is_some_and(stay)
            && !is_injected(Bug::ParticipantSeesExpiredMembers)
        {
            self.expire_locked_members(tid, time_ms);
        }
        let (before_ms, caller) = (self.meta.time_ms, self.caller);
        let (before, stood_still) = (self.queue_time(), self.timers_suspended());
        let lacks = (self.memory_short, self.few_replicas);
        self.meta.time_ms = time_ms;
        if is_injected(Bug::ParticipantUsesOwnTime) {
            self.meta.time_ms = before_ms;
        }
        (self.memory_short, self.few_replicas) =
            (lacks.0 && is_injected(Bug::ParticipantRejectsCommit), false);
        self.events.cdc.participant_lacks_memory = lacks.0;
        let enforcement = std::mem::replace(&mut self.budget.enforcement, Enforcement::Committed);
        self.execute_step_lines(steps);
        (self.meta.time_ms, self.caller) = (before_ms.max(time_ms), caller);
        (self.memory_short, self.few_replicas) = lacks;
        self.budget.enforcement = enforcement;
        self.events.cdc.participant_lacks_memory = false;
        self.fire_skipped_timers(before, stood_still);
        self.date_changes(log_ms, log_ms);
    }

    /// Executes the command lines of steps, at the current time and within the current command.
    pub(in crate::command) fn execute_step_lines(&mut self, mut steps: &[u8]) {
        self.caller = NODE_USER;
        let mut next_grace_ms = None;
        while let Ok(Some(step)) = take_step(&mut steps) {
            if let [BY, user] = step.args[..] {
                self.caller = number(user).unwrap_or(NODE_USER);
                continue;
            }
            if let [GRACE, ms] = step.args[..] {
                next_grace_ms = number(ms).ok();
                continue;
            }
            let grace_ms = next_grace_ms.take();
            let command = resolve_logged(&step.args, self.level());
            let Some(command) = command.ok().filter(|_| step.db < self.databases()) else { continue };
            if self.memory_short && command.flags.contains(Flags::DENYOOM) {
                continue;
            }
            // The step must issue the same fencing tokens that the client received.
            let last_token = std::mem::replace(&mut self.meta.last_token, step.token);
            self.end_leases_for(command, step.db, &step.args);
            let reply = &mut Reply::discard().bounded(self.level());
            // The workspace has counted the hits and misses.
            let source = Source::Command(&Default::default());
            let own_grace_ms = grace_ms.map(|ms| std::mem::replace(&mut self.meta.grace_ms, ms));
            // Errors are ignored: a failed command changes nothing, here as in the workspace.
            self.invoke(command, Call { db: step.db, args: &step.args, seed: step.seed, source }, reply);
            self.meta.grace_ms = own_grace_ms.unwrap_or(self.meta.grace_ms);
            self.flush_captures();
            self.meta.last_token = self.meta.last_token.max(last_token);
        }
    }
}
