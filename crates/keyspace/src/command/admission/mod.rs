//! Admission: whether a client's command line may run.
//!
//! A command can arrive directly, in a transaction, from a script, wrapped in ONCE, or as a job. [`admit`]
//! decides for all of them. The gateway node calls it before a command enters the log, always with the newest
//! cluster version. Apply calls it again on every replica, because users may have changed in between, and
//! because only apply sees what scripts and jobs call.
//!
//! | module | contents |
//! |---|---|
//! | `nested` | finding the command lines inside a command line |
//! | `renames` | `rename-command` |
//! | `secrets` | audited commands, and redaction of secret arguments |
//! | `client_pause` | which commands CLIENT PAUSE WRITE delays |
//! | `origins` | protection of write-behind queues |
//! | `applying` | admission during apply, including out-of-memory rejections |

pub(crate) mod applying;
pub(crate) mod client_pause;
mod nested;
pub(crate) mod origins;
mod renames;
mod secrets;

use quorate_data::error::CommandError;
use quorate_data::level::Behaviour;
use quorate_inject::{Bug, is_injected};

use super::permissions::Denied;
use crate::command::invoke::context::check_blocking_size;
use crate::command::lookup::resolve_at;
use crate::command::{Categories, Change, Command, Control, Flags, Handler, Nested, Props, is_once};

pub use self::{
    applying::HIDES_INTERNAL_SETTING,
    nested::once_inner,
    secrets::{audit_line, has_age_secret_key, is_audited, redacted_args},
};
pub use crate::state::catalog::renames::{RENAMES_PREFIX, Renames};

/// The error for DEBUG when `enable-debug-command` forbids it.
pub const DEBUG_NOT_ALLOWED: CommandError = CommandError::fixed(
    "ERR DEBUG command not allowed. If the enable-debug-command option is set to \"local\", you can run it \
     from a local connection, otherwise you need to set this option in the configuration file, and then \
     restart the server.",
);
/// Redis's reply, by which applications recognize a standalone server.
pub const NO_CLUSTER: CommandError = CommandError::fixed("ERR This instance has cluster support disabled");
/// Only a session can execute the command.
pub(crate) const SESSION_ONLY: CommandError = CommandError::fixed("ERR this command cannot be used here");
pub(crate) const NOT_FROM_SCRIPTS: CommandError =
    CommandError::fixed("ERR This Redis command is not allowed from script");
pub(crate) const NO_SEARCH_HERE: CommandError = CommandError::fixed(
    "ERR a search cannot run here: send it by itself, in a read-only transaction, or from a read-only script \
     (EVAL_RO, no-writes) that names the command, outside of snapshots and on a node with all shards",
);
pub(crate) const ONCE_IN_ONCE: CommandError = CommandError::fixed("ERR ONCE names one command");
const NOT_A_JOB: CommandError = CommandError::fixed(
    "ERR CALL needs a command line that changes data, with balanced quotes, of a command that MULTI takes",
);
const PASSWORD_IN_JOB: CommandError =
    CommandError::fixed("ERR a job is stored as it is, so it cannot contain a password: use its #hash");
const TOO_DEEP: CommandError = CommandError::fixed("ERR jobs that add jobs can be nested 8 levels deep");

/// The maximum nesting of jobs that add jobs in one command line.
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
    /// As a due job or saga step with CALL.
    Job,
    /// As such a job that is being added, at this depth. Its permissions are checked when it is due.
    NewJob(u8),
}

/// What admission needs to know about the sender of a command.
pub trait Caller {
    /// The cluster version whose rules apply.
    fn level(&self) -> &'static Behaviour;

    /// The `rename-command` table.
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
    /// The user lacks a permission for this command, which may be nested. Argument indexes count from the
    /// start of the whole line.
    Denied(&'static Command, Denied),
    /// Any other reason.
    Error(CommandError),
}

impl From<CommandError> for Refusal {
    fn from(error: CommandError) -> Self {
        Self::Error(error)
    }
}

/// Decides whether a command, and every command nested in it, may run. `args` has the right arity, and
/// [`Renames::line`] was applied to it. Nested names are looked up among client commands only.
///
/// # Errors
/// The first reason to reject the command.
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
        Route::Job | Route::NewJob(_) if command.is_query() => return Err(NO_SEARCH_HERE.into()),
        Route::Job | Route::NewJob(_) if !is_allowed_in_jobs(command) => return Err(NOT_A_JOB.into()),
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
    if is_plain(command) || !caller.level().checks_nested_commands {
        return Ok(());
    }
    admit_special(caller, route, command, args)
}

/// Whether the ACL alone decides if a client may send this command.
#[inline]
#[must_use]
pub fn is_plain(command: &Command) -> bool {
    !command.flags.intersects(Flags::BLOCKING.union(Flags::ADMIN))
        && !command.categories.contains(Categories::QUEUE)
}

/// Checks the commands that are protected, have a limit, or contain other commands.
#[inline(never)]
fn admit_special(
    caller: &impl Caller,
    route: Route,
    command: &'static Command,
    args: &[&[u8]],
) -> Result<(), Refusal> {
    command.limits.map_or(Ok(()), |check| check(args))?;
    match command.nested {
        Nested::Once => admit_once_inner(caller, route, args),
        Nested::Job | Nested::Saga => {
            let depth = if let Route::NewJob(depth) = route { depth + 1 } else { 1 };
            nested::calls(command, args, caller.level())
                .try_for_each(|text| admit_new_job(caller, depth, text))
        }
        _ if command.has(Props::DEBUG) && !caller.may_debug(route) => Err(DEBUG_NOT_ALLOWED.into()),
        _ if matches!(route, Route::NewJob(_)) && secrets::has_password(command, args) => {
            Err(PASSWORD_IN_JOB.into())
        }
        _ => Ok(check_blocking_read(route, command, args, args)?),
    }
}

fn admit_once_inner(caller: &impl Caller, route: Route, args: &[&[u8]]) -> Result<(), Refusal> {
    let Some(line) = once_inner(args).filter(|_| !is_injected(Bug::NestedCommandUnchecked)) else {
        return Ok(());
    };
    if is_once(line[0]) {
        return Err(ONCE_IN_ONCE.into());
    }
    let command = resolve_at(caller.level(), line)?;
    let offset = args.len() - line.len();
    admit_by_arguments(caller, route, command, line).map_err(|refusal| match refusal {
        Refusal::Denied(command, denied) => Refusal::Denied(command, denied.shifted(offset)),
        refusal => refusal,
    })?;
    if command.is_query() {
        return Err(NO_SEARCH_HERE.into());
    }
    // SELECT would reply OK without selecting anything.
    if !runs_in_apply(command) || command.control == Control::Select {
        return Err(SESSION_ONLY.into());
    }
    Ok(check_blocking_read(route, command, line, args)?)
}

fn admit_new_job(caller: &impl Caller, depth: u8, text: &[u8]) -> Result<(), Refusal> {
    if depth > DEPTH_MAX {
        return Err(TOO_DEEP.into());
    }
    admit_job(caller, Route::NewJob(depth), text).map(drop)
}

/// Admits the text of a job, and returns its arguments with the real names of its commands.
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

/// XREADGROUP creates its consumer before it blocks, and release e05e00e panics if the command is then too
/// large to block. Such a command must never enter a log that a replica of that release applies. `whole` is
/// the line that would block.
fn check_blocking_read(
    route: Route,
    command: &Command,
    args: &[&[u8]],
    whole: &[&[u8]],
) -> Result<(), CommandError> {
    let may_block =
        route == Route::Direct && command.effects.change == Change::Deliver && command.may_block(args);
    if may_block { check_blocking_size(whole) } else { Ok(()) }
}

fn check_in_script(caller: &impl Caller, command: &Command) -> Result<(), CommandError> {
    // A script always sees a standalone server.
    if command.needs_cluster() && caller.level().extends_script_info {
        return Err(NO_CLUSTER);
    }
    let is_answered = caller.level().scripts_may_call_info && command.in_scripts.is_some();
    let is_forbidden = command.flags.contains(Flags::NOSCRIPT);
    let is_excepted = || command.has(Props::DEBUG) && caller.may_debug(Route::Script);
    let may_run = is_answered || runs_in_apply(command) && (!is_forbidden || is_excepted());
    // Whether a query can run depends on where the script is executed.
    if may_run || command.is_query() { Ok(()) } else { Err(NOT_FROM_SCRIPTS) }
}

/// Whether a command can be the CALL of a job.
fn is_allowed_in_jobs(command: &Command) -> bool {
    command.is_write() && !command.flags.contains(Flags::NO_MULTI)
}

fn runs_in_apply(command: &Command) -> bool {
    !matches!(command.handler, Handler::Session | Handler::Container)
}
