//! Admission during apply. It reads only replicated state, so every replica makes the same decision.

use quorate_data::error::CommandError;
use quorate_data::level::Behaviour;

use super::{Caller, Refusal, Route, admit, admit_job, once_inner};
use crate::command::permissions::Denied;
use crate::command::{self, Command, Flags, is_lease_command};
use crate::state::catalog::renames::Renames;
use crate::state::keyspace::Keyspace;

/// The replicated setting that hides internal commands from ONCE before the cluster version is raised to 7.
/// The leader sets it when all members are upgraded, because a gateway node cannot see the jobs that a script
/// will build.
pub const HIDES_INTERNAL_SETTING: &str = "debug.hide-internal-commands";

static NO_RENAMES: Renames = Renames::new(Vec::new());

/// The user whose command is being applied.
struct ApplyCaller<'a> {
    keyspace: &'a Keyspace,
    user: u64,
}

impl Caller for ApplyCaller<'_> {
    fn level(&self) -> &'static Behaviour {
        self.keyspace.level()
    }

    fn renames(&self) -> &Renames {
        if self.level().checks_nested_commands { &self.keyspace.renames } else { &NO_RENAMES }
    }

    fn may_debug(&self, route: Route) -> bool {
        match route {
            // The gateway node has already decided, using its own configuration.
            Route::Direct | Route::Transaction => true,
            Route::Script => self.keyspace.settings.scripts_may_debug,
            Route::Job | Route::NewJob(_) => false,
        }
    }

    #[inline]
    fn check_acl(&self, command: &'static Command, args: &[&[u8]]) -> Result<(), Denied> {
        self.keyspace.check_acl(self.user, command, args)
    }
}

impl Keyspace {
    /// [`admit`] for the user with this id.
    #[inline]
    pub(crate) fn admit_command(
        &self,
        user: u64,
        route: Route,
        command: &'static Command,
        args: &[&[u8]],
    ) -> Result<(), Refusal> {
        self.admit_anywhere(user, route, command, args)?;
        Ok(self.check_region(user, route, command, args)?)
    }

    /// Like [`Self::admit_command`], whichever region writes the keys.
    #[inline]
    pub(crate) fn admit_anywhere(
        &self,
        user: u64,
        route: Route,
        command: &'static Command,
        args: &[&[u8]],
    ) -> Result<(), Refusal> {
        admit(&ApplyCaller { keyspace: self, user }, route, command, args)
    }

    /// Admits a job of this user that is due, and returns the command line to execute.
    pub(crate) fn admit_due_job(&self, user: u64, text: &[u8]) -> Result<Vec<Vec<u8>>, Refusal> {
        admit_job(&ApplyCaller { keyspace: self, user }, Route::Job, text)
    }

    /// The arguments of a stored job, with the real names of its commands.
    pub(crate) fn job_args(&self, text: &[u8]) -> Vec<Vec<u8>> {
        let words = quorate_resp::words(text).unwrap_or_default();
        let typed: Vec<&[u8]> = words.iter().map(Vec::as_slice).collect();
        let applying = ApplyCaller { keyspace: self, user: self.caller };
        applying.renames().stored_line(&typed).iter().map(|word| word.to_vec()).collect()
    }

    /// Checks the text of a job that is being stored.
    pub(crate) fn check_new_job(&self, text: &[u8]) -> Result<(), CommandError> {
        match admit_job(&ApplyCaller { keyspace: self, user: self.caller }, Route::NewJob(1), text) {
            Ok(_) => Ok(()),
            Err(Refusal::Error(error)) => Err(error),
            Err(Refusal::Denied(command, denied)) => Err(denied.error(command)),
        }
    }

    /// The real name of the command that a script calls. `None`: the name is not renamed.
    #[inline]
    pub(crate) fn real_name(&self, args: &[&[u8]]) -> Result<Option<Vec<u8>>, CommandError> {
        let applying = ApplyCaller { keyspace: self, user: self.caller };
        let line = applying.renames().line(&args[..args.len().min(1)])?;
        Ok(matches!(line, std::borrow::Cow::Owned(_)).then(|| line[0].to_vec()))
    }

    /// Whether ONCE accepts only client commands. Cluster version 6 also accepted internal ones, and old logs
    /// must replay that way.
    pub(crate) fn hides_internal_commands(&self) -> bool {
        self.level().checks_nested_commands || self.meta.metadata.contains_key(HIDES_INTERNAL_SETTING)
    }

    /// The command line that does the work: from cluster version 7 on, the one that ONCE wraps.
    pub(crate) fn effective_line<'a, 'b>(&self, args: &'a [&'b [u8]]) -> &'a [&'b [u8]] {
        once_inner(args).filter(|_| self.level().checks_nested_commands).unwrap_or(args)
    }

    /// Returns the command if it is `denyoom` and the leader is out of memory.
    pub(crate) fn lacks_memory_for(&self, args: &[&[u8]]) -> Option<&'static Command> {
        if !self.memory_short {
            return None;
        }
        let command = command::resolve_logged(args, self.level()).ok()?;
        command.flags.contains(Flags::DENYOOM).then_some(command)
    }

    /// Whether a command would write a key whose write-behind queue is full because the origin is too far
    /// behind.
    pub(crate) fn is_write_behind_full(&self, db: usize, args: &[&[u8]]) -> bool {
        self.full_captures(db).any(|capture| {
            command::resolve_logged(args, self.level()).is_ok_and(|command| {
                let positions = command.key_positions(args).unwrap_or_default();
                let writes = command.is_write() && !is_lease_command(command, args);
                writes && positions.iter().any(|at| capture.matches(db, args[*at]))
            })
        })
    }
}
