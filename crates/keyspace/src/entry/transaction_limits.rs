//! Keeps a transaction within the limits of its request. One that exceeds a limit has no effect (R218).
//!
//! | the transaction | how it runs |
//! |---|---|
//! | its arguments show that it fits | directly |
//! | it has steps of the session, runs in a workspace, or is observed for a lost-writes file | as a dry run first |
//! | any other | under an undo log; its replies are taken back with its changes |

use quorate_data::level::{NEWEST, behaviour};
use quorate_data::size::SORTED_MEMBER_BYTES;
use quorate_inject::{Bug, is_injected};

use super::apply::{Host, NoHost, Replies};
use super::batch::Step;
use crate::command::estimates::may_search_compact;
use crate::command::reply::{REPLY_TOO_LARGE, Reply};
use crate::command::{Command, CostKind, KeyFlags, flags_by_arguments};
use crate::state::keyspace::Keyspace;
use crate::state::observers::change_capture::VALUE_BYTES_MAX;
use crate::state::requests::budget::{Charge, Enforcement, Exceeded};
use crate::state::requests::rollback::UndoScope;

/// The most commands whose work grows with their key that run directly. Each visits one value at most.
const SCANS_MAX: usize = 64;

/// What the arguments of a transaction tell about its charges.
#[derive(Clone, Copy, Default)]
pub(super) struct Forecast {
    arguments: Charge,
    /// The words that may be searched in a compact encoding.
    searched_words: u64,
    /// The commands that may convert a value from its compact encoding.
    conversions: u64,
    /// The commands whose work grows with their key.
    scans: usize,
    /// A command may need any amount of work or memory.
    is_unbounded: bool,
}

impl Forecast {
    pub(super) fn note(&mut self, command: &Command, args: &[&[u8]]) {
        let charge = command.cost.of_arguments(args);
        self.arguments.steps += charge.steps;
        if may_search_compact(command) {
            self.searched_words += args.len() as u64;
            self.conversions += u64::from(command.is_write() && charge.stored > 0);
        }
        self.arguments.stored += charge.stored;
        match command.cost.kind {
            // The options of SET can make it return or digest the old value.
            CostKind::Arguments if args.len() > 3 && command.key_flags_by.is_some() => {
                let flags = flags_by_arguments(command, args, behaviour(NEWEST));
                self.scans += usize::from(flags.is_some_and(|flags| flags.contains(KeyFlags::RW)));
            }
            CostKind::Arguments => {}
            CostKind::Reply => self.scans += 1,
            CostKind::Estimated(_) | CostKind::Metered | CostKind::Script => self.is_unbounded = true,
        }
    }
}

type Outcome = Result<(), Exceeded>;
type Seeds<'a> = &'a dyn Fn(usize) -> u64;

impl Keyspace {
    /// Executes the steps of a transaction, and writes the reply to EXEC. After an error nothing has changed,
    /// and nothing is written.
    pub(super) fn run_within_limits(
        &mut self,
        steps: &[Step<'_>],
        forecast: Forecast,
        seed_of: Seeds<'_>,
        replies: &mut Replies,
        host: &mut dyn Host,
    ) -> Outcome {
        if !self.level().charges_commands || self.certainly_fits(forecast, steps.len()) {
            return self.run_checked(steps, seed_of, replies, host);
        }
        // The result of a speculation, of a dry run or of a discovery run is discarded anyway.
        if self.write_set.is_some() || self.can_undo() || self.is_discovering() {
            return self.run_steps(steps, seed_of, replies, host).inspect_err(|_| self.abort_speculation());
        }

        let is_final = self.access_set.is_some() || steps.iter().any(|step| matches!(step, Step::Local(_)));
        if is_final || self.lists_lost_writes() {
            let mut discarded = *replies;
            self.dry_run(|keyspace| keyspace.run_steps(steps, seed_of, &mut discarded, &mut NoHost))?;
            self.budget.forget_dry_run();
        }
        match is_final {
            true => self.run_checked(steps, seed_of, replies, host),
            false => self.run_or_roll_back(steps, seed_of, replies, host),
        }
    }

    fn certainly_fits(&self, forecast: Forecast, steps: usize) -> bool {
        // Each capture may copy each write, or the value that it has changed.
        let captured = forecast.arguments.stored + (steps * VALUE_BYTES_MAX) as u64;
        let stored = forecast.arguments.stored + self.capture_count() as u64 * captured;

        let rules = &self.settings.rules;
        let members_max =
            rules.hash_entries_max.max(rules.set_entries_max).max(rules.zset_entries_max) as u64;
        let steps = forecast.arguments.steps + forecast.searched_words * members_max;
        let converted_max = members_max.max(rules.set_ints_max as u64).saturating_mul(SORTED_MEMBER_BYTES);
        // The parameters allow a compact encoding of any size.
        let stored = stored + forecast.conversions.saturating_mul(converted_max).min(1 << 56);
        // In a region, the effects of a short command can be as large as its key.
        !forecast.is_unbounded
            // The leader of a remote key applies the limits of its own host.
            && self.access_set.as_ref().is_none_or(|set| set.remote.is_empty())
            && self.regions().is_none()
            && forecast.scans <= SCANS_MAX
            && self.budget.certainly_fits(Charge { steps, stored, temporary: 0 })
    }

    /// Executes steps of which none may be refused.
    fn run_checked(
        &mut self,
        steps: &[Step<'_>],
        seed_of: Seeds<'_>,
        replies: &mut Replies,
        host: &mut dyn Host,
    ) -> Outcome {
        let enforcement = std::mem::replace(&mut self.budget.enforcement, Enforcement::Checked);
        let outcome = self.run_steps(steps, seed_of, replies, host);
        self.budget.enforcement = enforcement;
        debug_assert!(outcome.is_ok(), "a transaction that was checked runs to its end");
        outcome
    }

    fn run_or_roll_back(
        &mut self,
        steps: &[Step<'_>],
        seed_of: Seeds<'_>,
        replies: &mut Replies,
        host: &mut dyn Host,
    ) -> Outcome {
        let replies_before = *replies;
        let mut outcome = Ok(());
        let mut sleep_ms = 0;
        self.begin_undo(UndoScope::AllKeys);

        // A reply can be taken back only within one call of the host.
        host.reply(replies.n, &mut |reply| {
            let start = reply.mark();
            outcome =
                self.run_steps(steps, seed_of, replies, &mut OneReply { reply, sleep_ms: &mut sleep_ms });
            if outcome.is_err() {
                reply.rollback(start);
            }
        });

        if outcome.is_ok() || is_injected(Bug::TransactionHalfApplied) {
            self.end_undo();
        } else {
            self.rollback_request();
        }
        if outcome.is_err() {
            *replies = replies_before;
        } else if sleep_ms > 0 {
            host.debug_sleep(sleep_ms);
        }
        outcome
    }
}

/// A host that appends the replies of all steps to one reply.
struct OneReply<'a, 'r> {
    reply: &'a mut Reply<'r>,
    sleep_ms: &'a mut u64,
}

impl Host for OneReply<'_, '_> {
    fn reply(&mut self, _: usize, run: &mut dyn FnMut(&mut Reply<'_>)) {
        let start = self.reply.mark();
        run(self.reply);
        // As in a call of its own, the size limit applies to each step.
        if self.reply.is_too_large() {
            self.reply.rollback(start);
            self.reply.replace_too_large(&REPLY_TOO_LARGE);
        }
    }

    fn debug_sleep(&mut self, ms: u64) {
        *self.sleep_ms += ms;
    }
}
