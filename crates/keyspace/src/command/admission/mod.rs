//! Admission: whether a client's command line may run.
//!
//! A command can arrive directly, in a transaction, from a script, behind ONCE, or as a job. [`admit`] decides for all of them. The gateway
//! node calls it before a command enters the log, always at the newest level. Apply calls it again on every replica, because users may
//! have changed in between, and because only apply sees what scripts and jobs call.
//!
//! | file | holds |
//! |---|---|
//! | `nested` | where a command line contains other command lines |
//! | `renames` | `rename-command` |
//! | `secrets` | which commands the audit log reports, and which arguments no report shows |
//! | `applying` | admission during apply, including the refusals for lack of memory |

pub(crate) mod applying;
mod nested;
mod renames;
mod secrets;

use quorate_data::{error::CommandError, level::Behaviour};
use quorate_planted::{Bug, is_planted};

pub use self::{
    applying::HIDES_INTERNAL_SETTING,
    nested::behind_once,
    secrets::{audit_line, is_audited, shown},
};
use crate::command::{
    Categories, Command, Flags, Handler, ScriptPolicy, asked, context::check_size_of_waiter,
    lookup::resolve_at, rights::Denied,
};
pub use crate::state::renames::{RENAMES_PREFIX, Renames};

/// The refusal of DEBUG.
pub const DEBUG_NOT_ALLOWED: CommandError = CommandError::fixed(
    "ERR DEBUG command not allowed. If the enable-debug-command option is set to \"local\", you can run it from a local \
     connection, otherwise you need to set this option in the configuration file, and then restart the server.",
);
/// Only a session can execute the command.
pub(crate) const NOT_HERE: CommandError = CommandError::fixed("ERR this command cannot be used here");
pub(crate) const NOT_FROM_SCRIPTS: CommandError =
    CommandError::fixed("ERR This Redis command is not allowed from script");
pub(crate) const ONCE_IN_ONCE: CommandError = CommandError::fixed("ERR ONCE names one command");
const NOT_A_JOB: CommandError = CommandError::fixed(
    "ERR CALL needs a command line that changes data, with balanced quotes, of a command that MULTI takes",
);
const PASSWORD_IN_JOB: CommandError =
    CommandError::fixed("ERR a job is stored as it is, so it cannot contain a password: use its #hash");
const TOO_DEEP: CommandError = CommandError::fixed("ERR jobs that add jobs can be nested 8 levels deep");

/// How deep jobs that add jobs may be nested in one command line.
const DEPTH_MAX: u8 = 8;

/// How a command arrives.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Route {
    /// From a connection. Only here can a command block.
    Direct,
    /// Between MULTI and EXEC.
    Transaction,
    /// From a script or a function.
    Script,
    /// As a job or a saga step with CALL that is due.
    Job,
    /// As such a job that is being added, at this depth. Its permissions are checked when it is due.
    NewJob(u8),
}

/// What admission needs to know about the sender of a command.
pub trait Caller {
    /// The level whose rules apply.
    fn level(&self) -> &'static Behaviour;

    /// The commands that are renamed.
    fn renames(&self) -> &Renames;

    /// Whether DEBUG is enabled for a command that arrives in this way.
    fn may_debug(&self, route: Route) -> bool;

    /// Checks the user's permissions on the command, its keys and its channels.
    ///
    /// # Errors
    /// The permission that is missing.
    fn check_acl(&self, command: &'static Command, args: &[&[u8]]) -> Result<(), Denied>;
}

/// Why a command line may not run.
#[derive(Clone, Debug)]
pub enum Refusal {
    /// The user lacks a permission for this command, which may be nested. Positions count from the start of the whole line.
    Denied(&'static Command, Denied),
    /// Any other reason.
    Error(CommandError),
}

impl From<CommandError> for Refusal {
    fn from(error: CommandError) -> Self {
        Self::Error(error)
    }
}

/// Decides whether a command may run, and every command that it contains. `args` has the right arity, and [`Renames::line`] was applied to
/// it. Nested names are looked up among the clients' commands only.
///
/// # Errors
/// The first reason to refuse it.
#[inline]
pub fn admit(
    caller: &impl Caller,
    route: Route,
    command: &'static Command,
    args: &[&[u8]],
) -> Result<(), Refusal> {
    match route {
        Route::Direct | Route::Transaction => {}
        Route::Script => check_in_script(caller, command)?,
        Route::Job | Route::NewJob(_) if !is_for_jobs(command) => return Err(NOT_A_JOB.into()),
        Route::Job | Route::NewJob(_) => {}
    }
    admit_by_arguments(caller, route, command, args)
}

#[inline]
fn admit_by_arguments(
    caller: &impl Caller,
    route: Route,
    command: &'static Command,
    args: &[&[u8]],
) -> Result<(), Refusal> {
    if !matches!(route, Route::NewJob(_)) {
        caller.check_acl(command, args).map_err(|denied| Refusal::Denied(command, denied))?;
    }
    let is_plain = !command.flags.intersects(Flags::BLOCKING.union(Flags::ADMIN))
        && !command.categories.contains(Categories::QUEUE);
    if is_plain || !caller.level().checks_nested_commands {
        return Ok(());
    }
    admit_special(caller, route, command, args)
}

/// The commands that are protected, have a limit, or contain other commands.
#[inline(never)]
fn admit_special(
    caller: &impl Caller,
    route: Route,
    command: &'static Command,
    args: &[&[u8]],
) -> Result<(), Refusal> {
    match command.name {
        "once" => admit_behind_once(caller, route, args),
        "qadd" | "qsaga" => {
            let depth = if let Route::NewJob(depth) = route { depth + 1 } else { 1 };
            nested::calls(command, args).try_for_each(|text| admit_new_job(caller, depth, text))
        }
        "xreadgroup" => Ok(check_blocking_read(route, command, args, args)?),
        _ if is_debug(command) && !caller.may_debug(route) => Err(DEBUG_NOT_ALLOWED.into()),
        _ if matches!(route, Route::NewJob(_)) && secrets::has_password(command, args) => {
            Err(PASSWORD_IN_JOB.into())
        }
        _ => Ok(()),
    }
}

fn admit_behind_once(caller: &impl Caller, route: Route, args: &[&[u8]]) -> Result<(), Refusal> {
    let Some(line) = behind_once(args).filter(|_| !is_planted(Bug::NestedCommandUnchecked)) else {
        return Ok(());
    };
    if line[0].eq_ignore_ascii_case(b"once") {
        return Err(ONCE_IN_ONCE.into());
    }
    let command = resolve_at(caller.level(), line)?;
    let offset = args.len() - line.len();
    admit_by_arguments(caller, route, command, line).map_err(|refusal| match refusal {
        Refusal::Denied(command, denied) => Refusal::Denied(command, denied.behind(offset)),
        refusal => refusal,
    })?;
    // SELECT would answer OK and select nothing.
    if !runs_in_apply(command) || command.name == "select" {
        return Err(NOT_HERE.into());
    }
    Ok(check_blocking_read(route, command, line, args)?)
}

fn admit_new_job(caller: &impl Caller, depth: u8, text: &[u8]) -> Result<(), Refusal> {
    if depth > DEPTH_MAX {
        return Err(TOO_DEEP.into());
    }
    admit_job(caller, Route::NewJob(depth), text).map(drop)
}

/// Admits the text of a job, and returns its words with the real names of its commands.
fn admit_job(caller: &impl Caller, route: Route, text: &[u8]) -> Result<Vec<Vec<u8>>, Refusal> {
    let words = quorate_resp::words(text).ok_or(NOT_A_JOB)?;
    let typed: Vec<&[u8]> = words.iter().map(Vec::as_slice).collect();
    let line = match route {
        Route::Job => caller.renames().stored_line(&typed),
        _ => caller.renames().line(&typed)?,
    };
    let command = resolve_at(caller.level(), &line).map_err(|_| NOT_A_JOB)?;
    admit(caller, route, command, &line)?;
    Ok(line.iter().map(|word| word.to_vec()).collect())
}

/// XREADGROUP creates its consumer before it blocks, and e05e00e panics if the command is then too large to block. Such a command must
/// never enter a log that a replica of that version applies. `whole` is the line that would block.
fn check_blocking_read(
    route: Route,
    command: &Command,
    args: &[&[u8]],
    whole: &[&[u8]],
) -> Result<(), CommandError> {
    let may_block = route == Route::Direct && command.name == "xreadgroup" && command.may_wait(args);
    if may_block { check_size_of_waiter(whole) } else { Ok(()) }
}

fn check_in_script(caller: &impl Caller, command: &Command) -> Result<(), CommandError> {
    let is_answered = caller.level().scripts_may_ask && asked::has_answer(command);
    let is_forbidden = command.script == ScriptPolicy::Refused || command.flags.contains(Flags::NOSCRIPT);
    let is_excepted = || is_debug(command) && caller.may_debug(Route::Script);
    let may_run = is_answered || runs_in_apply(command) && (!is_forbidden || is_excepted());
    if may_run { Ok(()) } else { Err(NOT_FROM_SCRIPTS) }
}

/// Whether a command can be the CALL of a job.
fn is_for_jobs(command: &Command) -> bool {
    command.is_write() && !command.flags.contains(Flags::NO_MULTI)
}

fn runs_in_apply(command: &Command) -> bool {
    !matches!(command.handler, Handler::Session | Handler::Container)
}

fn is_debug(command: &Command) -> bool {
    command.name.starts_with("debug|")
}
