//! Which commands may run speculatively: those whose result depends only on the keys that they name, and that
//! change nothing else.

use quorate_inject::{Bug, is_injected};

use crate::command::routing::uses_undeclared_keys;
use crate::command::{Command, Flags, Handler, Props, is_lease_command};
use crate::state::keyspace::Keyspace;

/// Whether a command other than a script may run on copies of its keys.
pub(crate) fn uses_only_its_keys(command: &Command, args: &[&[u8]]) -> bool {
    command.has(Props::OWN_KEYS_ONLY)
        && !is_lease_command(command, args)
        && !uses_undeclared_keys(command, args)
        && matches!(command.handler, Handler::Read(_) | Handler::Write(_) | Handler::Connection(_))
        && !command.flags.intersects(Flags::BLOCKING.union(Flags::INTERNAL))
}

impl Keyspace {
    /// Checks a command that a speculative script calls. Returns false, and aborts, unless it uses only keys
    /// of the script's task (R124).
    #[cold]
    pub(crate) fn admit_speculative_call(&mut self, command: &Command, db: usize, args: &[&[u8]]) -> bool {
        let (Some(set), rules) = (&mut self.write_set, &self.settings.rules) else { return true };
        match command.key_positions(args) {
            Ok(_) if !command.is_write() && is_injected(Bug::SpeculationReadsUndeclaredKey) => {}
            Ok(positions) if uses_only_its_keys(command, args) => {
                positions.iter().for_each(|at| _ = set.use_key(db, rules.hash(args[*at]), args[*at]));
            }
            _ => set.is_aborted = true,
        }
        !set.is_aborted
    }
}
