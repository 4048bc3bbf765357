//! Classifies commands for `CLIENT PAUSE WRITE`, which delays writes and lets reads pass.

use quorate_script::Sha;

use crate::command::scripts::scripting;
use crate::command::{Command, Flags, ScriptSource};
use crate::state::keyspace::Keyspace;

impl Keyspace {
    /// Whether a command may write, as far as is known before it runs. Scripts and functions may declare
    /// `no-writes`.
    #[must_use]
    pub fn may_write(&self, command: &Command, args: &[&[u8]]) -> bool {
        if command.flags.contains(Flags::WRITE) {
            return true;
        }
        command.flags.contains(Flags::MAY_REPLICATE) && !self.declares_no_writes(command, args)
    }

    /// Whether a command runs a script without a shebang. Such a script declares no flags, so its commands
    /// are checked while it runs.
    #[must_use]
    pub fn runs_script_without_shebang(&self, command: &Command, args: &[&[u8]]) -> bool {
        let Some(what) = args.get(1) else { return false };
        match command.writing_script() {
            Some(ScriptSource::Text) => scripting::lacks_shebang(what),
            Some(ScriptSource::Sha) => {
                let source = Sha::parse(what).and_then(|sha| self.scripts.source(&sha));
                source.is_some_and(|source| scripting::lacks_shebang(&source))
            }
            _ => false,
        }
    }

    fn declares_no_writes(&self, command: &Command, args: &[&[u8]]) -> bool {
        let Some(what) = args.get(1) else { return false };
        let text = || String::from_utf8_lossy(what);
        match command.writing_script() {
            Some(ScriptSource::Text) => scripting::declares_no_writes(what),
            Some(ScriptSource::Sha) => {
                let source = Sha::parse(what).and_then(|sha| self.scripts.source(&sha));
                source.is_some_and(|source| scripting::declares_no_writes(&source))
            }
            Some(ScriptSource::Function) => {
                let function = self.scripts.registered(&text()).map(|(.., function)| function);
                function.is_some_and(|function| function.flags.iter().any(|flag| flag == "no-writes"))
            }
            _ => false,
        }
    }
}
