//! Transactions that have no effect if one of their commands fails.
//!
//! Replies and session steps cannot be taken back, so the commands first run as a dry run under an undo log.
//! Apply is deterministic, so the real run has the same results.

use quorate_data::error::CommandError;
use quorate_inject::{Bug, is_injected};
use quorate_resp::Protocol;

use super::batch::Step;
use crate::command::reply::Reply;
use crate::command::{self, Change, Command, Props};
use crate::state::keyspace::Keyspace;

/// Only an error matters in a dry run, and that is written whole.
const REPLY_BYTES_MAX: usize = 1 << 20;

/// The commands of a transaction that decide which failures discard it.
#[derive(Clone, Copy, Default)]
pub(super) struct Atomicity {
    /// Any failure discards it.
    has_atomic: bool,
    /// With both of these, a refused follow-up job discards it. That job would otherwise be lost.
    acknowledges: bool,
    has_follow_up: bool,
}

impl Atomicity {
    pub(super) fn note(&mut self, command: &Command) {
        self.has_atomic |= command.has(Props::ROLLS_BACK);
        self.acknowledges |= matches!(command.effects.change, Change::FinishJobs | Change::AdvanceGroup);
        self.has_follow_up |= adds_job(command);
    }
}

fn adds_job(command: &Command) -> bool {
    matches!(command.effects.change, Change::AddJob | Change::AddSaga)
}

impl Keyspace {
    /// The reply to EXEC if the transaction must be discarded. Changes nothing.
    pub(super) fn failure_of_atomic(
        &mut self,
        steps: &[Step<'_>],
        atomicity: Atomicity,
        seed_of: &dyn Fn(usize) -> u64,
    ) -> Option<CommandError> {
        // With an undo log, this is already a dry run, which looks for keys of other shards.
        if !self.level().identifies_jobs || self.can_undo() || is_injected(Bug::FailedTransactionStays) {
            return None;
        }
        if !(atomicity.has_atomic || atomicity.acknowledges && atomicity.has_follow_up) {
            return None;
        }
        let failure = self.dry_run(|keyspace| {
            steps.iter().enumerate().find_map(|(i, step)| {
                let Step::Command { db, args } = step else { return None };
                let mut out = Vec::new();
                let reply = Reply::new(&mut out, Protocol::Resp2).bounded(keyspace.level());
                keyspace.execute(*db, args, seed_of(i), &mut reply.limited(REPLY_BYTES_MAX));
                let counts = || {
                    atomicity.has_atomic
                        || command::named(keyspace.effective_line(args)).is_some_and(adds_job)
                };
                (out.starts_with(b"-") && counts()).then_some(out)
            })
        })?;
        let cause = String::from_utf8_lossy(failure[1..].trim_ascii_end());
        Some(CommandError::new(format!("EXECABORT Transaction discarded because of: {cause}")))
    }
}
