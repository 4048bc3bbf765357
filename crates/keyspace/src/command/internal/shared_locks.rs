//! The internal commands of pipelines over several logs (R130 to R134). They are a variant of [two-phase
//! commit](super::two_phase_commit) that provides order instead of isolation.
//!
//! 1. Prepare: each log stores its commands under a shared lock (`\0share`).
//! 2. Commit: log 0 writes the commit record (`\0order`). Its position among the commit records is the order
//!    of execution in all logs.
//! 3. Each other log runs its commands (`\0part`). The steps name the transaction and all earlier ones that
//!    the log may not have run yet.

use std::collections::BTreeMap;

use quorate_data::error::CommandError;
use quorate_inject::{Bug, is_injected};

use super::participant::{Step, put_step, take_step};
use super::two_phase_commit::{number, tid};
use crate::command::invoke::context::WriteCtx;
use crate::command::invoke::speculation::uses_only_its_keys;
use crate::command::reply::Reply;
use crate::command::{Command, Props};
use crate::state::keyspace::Keyspace;
use crate::state::transactions::shared_locks::PreparedCommands;
use crate::state::transactions::txn_locks::{CommitRecord, TxnId};

type Outcome = Result<(), CommandError>;

/// A pseudo-command among steps: run the prepared commands of this transaction. The step's token is its
/// position in the commit order.
const RUN: &[u8] = b"\0run";

/// Whether a command may be prepared under a shared lock: it uses only the keys that it names, and never
/// blocks.
#[must_use]
pub fn may_share_locks(command: &Command, args: &[&[u8]]) -> bool {
    uses_only_its_keys(command, args) || command.has(Props::SHARES_LOCKS)
}

/// The position and the transaction that a step runs.
fn run_step(step: &Step<'_>) -> Option<(u64, TxnId)> {
    let [RUN, tid] = step.args[..] else { return None };
    Some((step.token, TxnId::from_bytes(tid)?))
}

/// The transactions that these steps run, in commit order. Empty for the steps of any other transaction.
pub(crate) fn commit_order(mut steps: &[u8]) -> Vec<TxnId> {
    let mut order = Vec::from_iter(std::iter::from_fn(|| run_step(&take_step(&mut steps).ok()??)));
    order.sort_unstable();
    order.into_iter().map(|(_, tid)| tid).collect()
}

/// `\0share tid commands`: prepares a batch of commands under a shared lock. `UNFIT` means that no retry can
/// succeed.
pub(crate) fn prepare(ctx: &mut WriteCtx<'_>, reply: &mut Reply<'_>) -> Outcome {
    let (tid, payload) = (tid(ctx)?, ctx.arg(2));
    let keyspace = &mut *ctx.keyspace;
    let keys = keyspace
        .fingerprints(payload)
        .filter(|_| keyspace.grants_shared_locks() && !keyspace.refuses_locks());
    let Some(keys) = keys.filter(|_| keyspace.txn_locks.has_room() && !keyspace.is_decided(tid)) else {
        reply.simple("UNFIT");
        return Ok(());
    };
    let is_granted = keyspace.acquire_shared_lock(tid, PreparedCommands::new(payload.to_vec(), keys));
    reply.simple(if is_granted { "HELD" } else { "REFUSED" });
    Ok(())
}

/// `\0order tid time-ms log ...`: commits a transaction that these logs have prepared, unless it is aborted.
pub(crate) fn commit(ctx: &mut WriteCtx<'_>, reply: &mut Reply<'_>) -> Outcome {
    let (tid, time_ms) = (tid(ctx)?, number(ctx.arg(2))?);
    let logs = ctx.args[3..].iter().map(|log| number(log)).collect::<Result<Vec<_>, _>>()?;
    let keyspace = &mut *ctx.keyspace;
    let own = keyspace.settings.shard;
    keyspace.record_txn_outcome(tid);
    if keyspace.is_decided(tid) || logs.contains(&own) && !keyspace.is_locked_by(tid) {
        keyspace.txn_locks.record_abort(tid);
        reply.simple("VOID");
        return Ok(());
    }
    keyspace.schedule_prepared(time_ms, vec![tid]);
    let steps = |log: &u64| (*log, keyspace.steps_in_order(tid, *log));
    let participants: BTreeMap<_, _> = logs.iter().filter(|log| **log != own).map(steps).collect();
    let time_ms = keyspace.time_ms();
    keyspace.txn_locks.record_commit(tid, CommitRecord { time_ms, participants, is_confirmed: false });
    reply.simple("DONE");
    Ok(())
}

impl Keyspace {
    /// Whether commands can be prepared at all. A capture would write to a key that the command does not
    /// name.
    #[must_use]
    pub fn grants_shared_locks(&self) -> bool {
        self.level().scales_out && self.capture_count() == 0
    }

    /// The steps with which `log` runs a transaction that commits now. Its own step comes first, followed by
    /// those of the earlier transactions that the log has not acknowledged (R130).
    fn steps_in_order(&self, tid: TxnId, log: u64) -> Vec<u8> {
        let first_step =
            |record: &CommitRecord| run_step(&take_step(&mut &record.participants.get(&log)?[..]).ok()??);
        let records = self.txn_locks.commit_records.values();
        let earlier: Vec<_> =
            records.filter(|_| !is_injected(Bug::PreparedRunOutOfOrder)).filter_map(first_step).collect();
        let position = earlier.iter().map(|(position, _)| position + 1).max().unwrap_or(0);
        let mut steps = Vec::new();
        for (position, tid) in std::iter::once((position, tid)).chain(earlier) {
            put_step(&mut steps, 0, position, 0, &[RUN, &tid.to_bytes()]);
        }
        steps
    }

    /// Advances the log time to a commit time, and has apply run these transactions after the current
    /// command.
    pub(crate) fn schedule_prepared(&mut self, time_ms: u64, order: Vec<TxnId>) {
        self.execute_steps(TxnId::default(), time_ms, &[]);
        self.expire_members();
        self.txn_locks.scheduled = order.into_iter().filter(|tid| self.is_locked_by(*tid)).collect();
    }
}
