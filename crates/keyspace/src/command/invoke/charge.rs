//! Charges every command for its work and its memory, according to the [`Cost`](crate::command::Cost) in its
//! record (R217).
//!
//! In a log entry the charges add up in the [budget](crate::state::requests::budget) of the request. A read
//! outside the log is only compared with the limits. Either way the reply carries the work, so that a script
//! or a transaction can add it up.

use quorate_data::error::CommandError;
use quorate_inject::{Bug, is_injected};

use super::context::ReadCtx;
use crate::command::cost::{Inputs, total_len};
use crate::command::estimates::{PATH_STEP_BYTES, compact_search_steps, may_search_compact};
use crate::command::reply::Reply;
use crate::command::{Command, CostKind, Flags, Group, Nested};
use crate::state::keyspace::Keyspace;
use crate::state::requests::budget::{Charge, Exceeded};
use crate::state::requests::request_limits::Limits;
use crate::state::requests::undo_charges::words_of_work;

/// One step parses this many bytes of a document or a payload.
const PARSED_BYTES_PER_STEP: u64 = 2;

/// The charge of a command before it runs. The reply gets its steps.
#[inline(always)]
fn estimate(inputs: &Inputs<'_>, reply: &mut Reply<'_>) -> Charge {
    let cost = inputs.command.cost;
    let mut charge = cost.of_arguments(inputs.args);
    reply.begin_work(charge.steps);

    if cost.has_estimate() {
        charge = add_estimate(charge, inputs, reply);
    }
    charge
}

#[inline(never)]
fn add_estimate(mut charge: Charge, inputs: &Inputs<'_>, reply: &mut Reply<'_>) -> Charge {
    if !inputs.keyspace.level().charges_commands || is_injected(Bug::EstimateIgnored) {
        return charge;
    }
    let CostKind::Estimated(estimator) = inputs.command.cost.kind else {
        charge.steps += total_len(inputs.args) / PARSED_BYTES_PER_STEP;
        reply.begin_work(charge.steps);
        return charge;
    };
    let estimate = Charge::default().plus(estimator(inputs));
    reply.set_scanned(estimate.steps);
    charge.plus(estimate)
}

/// An internal command repeats a decision that is already made. So may ONCE, and the command that it wraps is
/// charged itself.
fn must_run(command: &Command) -> bool {
    command.flags.contains(Flags::INTERNAL) || command.nested == Nested::Once
}

/// The totals before a command ran.
#[derive(Clone, Copy)]
pub(super) struct Before {
    /// The part of the charge that the handler may replace.
    estimated_steps: u64,
    reply_bytes: usize,
    request_steps: u64,
}

impl Keyspace {
    /// Charges a command of a log entry before it runs. An error means that it must not run.
    #[inline(always)]
    pub(super) fn charge_command(
        &mut self,
        command: &Command,
        db: usize,
        args: &[&[u8]],
        reply: &mut Reply<'_>,
    ) -> Result<Before, Exceeded> {
        let mut charge = estimate(&Inputs { keyspace: self, command, db, args }, reply);
        if may_search_compact(command) {
            charge.steps += compact_search_steps(&Inputs { keyspace: self, command, db, args });
        }
        if self.can_undo() || self.write_set.is_some() {
            self.charge_undo(command, db, args, args.len())?;
        }
        self.budget.changed_compact = None;

        self.charge(charge, || must_run(command))?;
        if matches!(command.cost.kind, CostKind::Estimated(_)) {
            self.budget.note_built(charge.stored - command.cost.of_arguments(args).stored);
        }
        let request_steps = self.budget.charged().steps;
        Ok(Before { estimated_steps: reply.scanned(), reply_bytes: reply.size(), request_steps })
    }

    /// Refuses a write if the host has no room for what the undo log would keep of its keys.
    #[inline(never)]
    fn charge_undo(
        &mut self,
        command: &Command,
        db: usize,
        args: &[&[u8]],
        words: usize,
    ) -> Result<(), Exceeded> {
        let is_limited = command.is_write() && !must_run(command) && self.level().charges_commands;
        if !(is_limited && self.must_charge_undo(words)) {
            return Ok(());
        }

        let positions = command.key_positions(args).unwrap_or_default();
        let words = words / positions.len().max(1);
        let may_edit = command.group != Group::Generic;
        positions.iter().try_for_each(|at| self.charge_undo_of_key(db, args[*at], words, may_edit))
    }

    /// A short command such as LREM may have edited all of its value. If the host has no room for that in the
    /// undo log, the request has exceeded its limit and is rolled back.
    #[inline(never)]
    fn charge_undo_of_work(&mut self, command: &Command, db: usize, args: &[&[u8]], words: usize) {
        // The others replace their value, or their commands are charged one by one.
        let may_edit = !matches!(command.cost.kind, CostKind::Estimated(_) | CostKind::Script);
        if may_edit && command.group != Group::Generic {
            _ = self.charge_undo(command, db, args, words);
        }
    }

    /// Charges the work that a command has reported, its reply, and a change of encoding.
    #[inline]
    pub(super) fn charge_outcome(
        &mut self,
        before: Before,
        command: &Command,
        db: usize,
        args: &[&[u8]],
        reply: &Reply<'_>,
    ) {
        if let Some(hash) = self.budget.changed_compact.take() {
            self.charge_conversion(db, args, hash);
        }
        self.budget.replace_steps(before.estimated_steps, reply.reported_steps(before.reply_bytes));
        if reply.work() > 0 {
            self.budget.note_temporary(reply.work() * PATH_STEP_BYTES);
        }

        if self.can_undo() || self.write_set.is_some() {
            let steps = self.budget.charged().steps.saturating_sub(before.request_steps);
            if let words @ 1.. = words_of_work(steps, reply.work()) {
                self.charge_undo_of_work(command, db, args, words);
            }
        }
    }

    /// Records that a handler has stopped at the memory limit.
    #[cold]
    pub(super) fn note_failure(&mut self, error: &CommandError) {
        if *error == CommandError::REQUEST_MEMORY && self.level().charges_commands {
            self.budget.set_exceeded(Exceeded::Memory);
        }
    }
}

impl ReadCtx<'_> {
    /// The limits that the handler must observe itself.
    pub(crate) fn limits(&self) -> Limits {
        if self.is_outside_log() { self.keyspace.read_limits() } else { self.keyspace.budget.limits() }
    }

    pub(crate) fn inputs<'s>(&'s self, command: &'s Command) -> Inputs<'s> {
        Inputs { keyspace: self.keyspace, command, db: self.db(), args: self.args }
    }

    /// Refuses a read that no budget has been charged for, if it exceeds a limit by itself.
    #[inline(always)]
    pub(super) fn check_limits(&self, command: &Command, reply: &mut Reply<'_>) -> Result<(), CommandError> {
        if command.cost.has_estimate() {
            return self.check_estimate(command, reply);
        }
        reply.begin_work(command.cost.argument_steps(self.args));
        Ok(())
    }

    #[inline(never)]
    fn check_estimate(&self, command: &Command, reply: &mut Reply<'_>) -> Result<(), CommandError> {
        let charge = estimate(&self.inputs(command), reply);
        if !matches!(command.cost.kind, CostKind::Estimated(_)) {
            return Ok(());
        }
        let limits = self.limits();
        if charge.steps > limits.steps || charge.temporary > limits.bytes {
            // The read does no work.
            reply.set_scanned(0);
            let limit = if charge.steps > limits.steps { Exceeded::Steps } else { Exceeded::Memory };
            self.exceeded.set(Some(limit));
            return Err(limit.command_error());
        }
        Ok(())
    }
}
