//! Rolls back a script that exceeds a limit of its request (R218).
//!
//! The size of a script is unknown until it has run, so each one runs under an undo log. A job, a transaction
//! and a script that may be rerouted start that log themselves.

use super::apply::{Host, NoHost, Replies};
use crate::command::invoke::Executed;
use crate::command::{self, Command};
use crate::state::keyspace::Keyspace;
use crate::state::requests::rollback::UndoScope;

impl Keyspace {
    /// Whether a command line runs a script that a limit of its request can end.
    pub(super) fn is_limited_script(&self, args: &[&[u8]]) -> bool {
        self.level().charges_commands
            && command::lookup(self.effective_line(args)[0]).is_some_and(Command::is_script)
    }

    /// Executes a script outside of a transaction. Beyond a limit, its error is its only effect.
    pub(super) fn execute_limited_script(
        &mut self,
        db: usize,
        args: &[&[u8]],
        seed: u64,
        replies: &mut Replies,
        host: &mut dyn Host,
    ) -> Executed {
        let execute = |keyspace: &mut Self, replies: &mut Replies, host: &mut dyn Host| {
            let mut executed = Executed::default();
            replies.write(host, |reply| executed = keyspace.execute_or_block(db, args, seed, reply));
            executed
        };

        // The caller discards the result of a speculation or a discovery run, and ends its own undo log.
        if self.write_set.is_some() || self.is_discovering() || self.can_undo() {
            let executed = execute(self, replies, host);
            if self.budget.must_roll_back_script() {
                self.abort_speculation();
            }
            return executed;
        }

        let mut discarded = *replies;
        let is_rolled_back = |keyspace: &mut Self| {
            execute(keyspace, &mut discarded, &mut NoHost);
            keyspace.budget.must_roll_back_script()
        };
        self.with_undo(UndoScope::AllKeys, is_rolled_back, |keyspace| {
            let executed = execute(keyspace, replies, host);
            keyspace.end_undo_of_script();
            executed
        })
    }

    /// Ends the undo log of a script, and keeps its changes unless it has exceeded a limit.
    pub(super) fn end_undo_of_script(&mut self) {
        if self.budget.must_roll_back_script() { self.rollback_request() } else { self.end_undo() }
    }
}
