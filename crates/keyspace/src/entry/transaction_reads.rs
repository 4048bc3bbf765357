//! Measures the reads of a transaction ahead, because their replies can exceed a limit together (R203).

use super::batch::Step;
use crate::command::admission::Route;
use crate::command::invoke::context::ReadCtx;
use crate::command::reply::Reply;
use crate::command::{self, Command, Handler};
use crate::state::keyspace::Keyspace;

impl Keyspace {
    /// The command of a step that only reads.
    pub(super) fn read_of(&self, step: &Step<'_>) -> Option<&'static Command> {
        let Step::Command { args, .. } = step else { return None };
        let command = command::resolve_logged(args, self.level()).ok()?;
        matches!(command.handler, Handler::Read(_) | Handler::Connection(_)).then_some(command)
    }

    /// Reserves memory for the replies to these steps, each with its seed, up to the first that is not a
    /// read. Returns their number.
    #[cold]
    pub(super) fn reserve_for_reads<'s, 'a: 's>(
        &mut self,
        steps: impl Iterator<Item = (&'s Step<'a>, u64)>,
        reply: &mut Reply<'_>,
    ) -> usize {
        let mut reads = Vec::new();
        for (step, seed) in steps {
            let (Step::Command { db, args }, Some(command)) = (step, self.read_of(step)) else {
                break;
            };
            if *db >= self.databases()
                || self.admit_command(self.caller, Route::Transaction, command, args).is_err()
            {
                break;
            }
            self.load_from_view(*db, args, seed);
            reads.push((command, *db, args, seed));
        }
        reply.reserve_ahead(reads.iter().map(|&(command, db, args, seed)| {
            let ctx = ReadCtx::new(self, db, args, self.time_ms(), seed);
            move |reply: &mut Reply<'_>| ctx.dry_run(command, reply)
        }));
        reads.len()
    }
}
