//! `redis.call`: resolves and admits the commands of a script, whether it runs in the log or outside.

use quorate_data::error::CommandError;
use quorate_data::number::parse_i64;
use quorate_inject::{Bug, is_injected};
use quorate_resp::Protocol;
use quorate_script::{SharedState, put_oversized_reply};

use crate::command::admission::{NOT_FROM_SCRIPTS, Refusal, Route};
use crate::command::cost::{Cost, Inputs};
use crate::command::estimates::compact_search_steps;
use crate::command::invoke::execute::reject;
use crate::command::invoke::meter::{CallContext, Meter};
use crate::command::reply::Reply;
use crate::command::{self, Command, Flags};
use crate::state::keyspace::Keyspace;
use crate::state::requests::request_limits::Limits;

const UNKNOWN_COMMAND: CommandError = CommandError::fixed("ERR Unknown Redis command called from script");

/// The work that the fixed charge of a call already covers.
const INCLUDED_STEPS: u64 = 250;
/// The work of converting one line of a reply to Lua.
const LINE_STEPS: u64 = 10;
/// The work of creating one Lua table for a reply.
const TABLE_STEPS: u64 = 30;
/// In a workspace, a script continues after a key that it lacks, to find further ones. On that guess it may
/// loop for ever, so it gets only this many steps: enough for a few hundred calls.
const GUESS_STEPS: u64 = 200_000;
/// Its budget also grows with the steps before the guess, so that a long script needs few runs.
const GUESS_GROWTH: u64 = 5;

/// The error of a call whose script is rolled back and rerouted. No client sees it.
pub(super) const REROUTED: CommandError =
    CommandError::fixed("ERR a script has looked up a key that is not here, or not now");
/// The memory of converting one line of a reply to Lua, beside its bytes.
const LINE_BYTES: u64 = 32;

/// One run of a script, as its commands see it.
pub(super) trait Calls<'a> {
    /// The keyspace, and the ID of the user that runs the script.
    fn caller(&self) -> (&Keyspace, u64);

    /// Observes the calls.
    fn meter(&self) -> Option<&'a dyn Meter>;

    /// The selected database.
    fn db(&self) -> usize;

    /// The limits of the request that runs the script.
    fn limits(&self) -> Limits;

    /// The memory limit of the interpreter.
    fn memory(&self) -> usize {
        self.caller().0.settings.interpreter_bytes(self.limits())
    }

    /// Whether a command has exceeded a limit of the request.
    fn has_exceeded_limit(&self) -> bool {
        false
    }

    /// Called if the interpreter's share of the host has no room for the reply to a command.
    fn exceed_host_share(&mut self) {}

    /// Rejects an admitted command that this run may not execute.
    fn check_flags(&self, command: &'static Command, args: &[&[u8]]) -> Result<(), CommandError>;

    /// Executes a command that has passed all checks.
    fn call_admitted(&mut self, command: &'static Command, args: &[&[u8]], reply: &mut Reply<'_>);

    /// Whether the result of this run will be discarded.
    fn is_abandoned(&self) -> bool;

    /// Executes one command and appends its encoded reply.
    fn call(&mut self, args: &[&[u8]], shared: &SharedState, out: &mut Vec<u8>) {
        let protocol = if shared.resp.get() == 3 { Protocol::Resp3 } else { Protocol::Resp2 };
        let (keyspace, user) = self.caller();
        let (start, level) = (out.len(), keyspace.level());
        let bytes_max = if level.measures_contents { self.memory() } else { usize::MAX };
        let mut reply = Reply::new(out, protocol).bounded(level).limited(bytes_max).metered(self.meter());
        if shared.is_acl_check.get() {
            return acl_check_cmd(keyspace, user, args, &mut reply);
        }
        match keyspace.real_name(args) {
            Ok(None) => self.call_by_real_name(args, &mut reply),
            Ok(Some(name)) => self.call_by_real_name(&[&[&name[..]], &args[1..]].concat(), &mut reply),
            Err(_) => reply.reject(None, CallContext::Script, &UNKNOWN_COMMAND),
        }
        let mut steps = reply.script_steps();
        // A call that is refused before it runs has passed its arguments too.
        let argument_steps = reply.argument_steps().max(Cost::REMOVAL.of_arguments(args).steps);
        let command_steps = argument_steps + reply.scanned();
        let bytes = reply.encoded_len() - start;
        let is_truncated = reply.is_truncated();
        let mut conversion =
            if level.charges_commands { Conversion::of(&out[start..]) } else { Conversion::default() };

        // The interpreter notices its limit only after the conversion, so the host must have room for that.
        let lines = conversion.lines;
        let lacks_room = lines > 0 && bytes as u64 + lines * LINE_BYTES > self.limits().interpreter_bytes;
        if is_truncated || bytes > bytes_max || lacks_room {
            out.truncate(start);
            put_oversized_reply(out, bytes);
            conversion = Conversion::default();
            if lacks_room || bytes_max < self.caller().0.settings.script_memory_max {
                self.exceed_host_share();
            }
        }

        if level.charges_commands {
            steps += (command_steps + conversion.steps()).saturating_sub(INCLUDED_STEPS);
        }
        // Beyond the budget, the next charge ends the script.
        if steps > 0 {
            _ = shared.charge(steps);
        }
        if self.has_exceeded_limit() {
            shared.exhaust();
        }
        if self.is_abandoned() {
            shared.abandon();
        }
        if self.caller().0.is_guessing() {
            shared.limit_to(GUESS_STEPS + shared.spent().saturating_mul(GUESS_GROWTH));
        }
    }

    fn call_by_real_name(&mut self, args: &[&[u8]], reply: &mut Reply<'_>) {
        let (keyspace, user) = self.caller();
        let command = match command::resolve_at(keyspace.level(), args) {
            Ok(command) => command,
            Err(error) => {
                return reply.reject(command::named(args), CallContext::Script, &lookup_error(&error));
            }
        };
        let admitted = keyspace.admit_command(user, Route::Script, command, args);
        match admitted.and_then(|()| Ok(self.check_flags(command, args)?)) {
            Ok(()) => {
                let search_steps = compact_search_steps(&Inputs { keyspace, command, db: self.db(), args });
                self.call_admitted(command, args, reply);
                reply.set_scanned(reply.scanned() + search_steps);
            }
            // The script runs again elsewhere, so the statistics count no error.
            Err(Refusal::Error(error)) if error == REROUTED => reply.error(&error),
            Err(refusal) => reject(&refusal, command, args, CallContext::Script, reply),
        }
    }

    /// Reports a command to MONITOR and to client-side caching.
    fn report_call(&self, db: usize, command: &'static Command, args: &[&[u8]], reply: &Reply<'_>) {
        if let Some(meter) = self.meter() {
            meter.called(db, command, args);
        }
        if !is_injected(Bug::ScriptNotTracked) {
            self.caller().0.track_read(db, command, args, reply);
        }
    }
}

/// The size of an aggregate reply, whose elements each become a Lua value. Zero for another reply.
#[derive(Default)]
struct Conversion {
    /// The text of a string is one line.
    lines: u64,
    tables: u64,
}

impl Conversion {
    fn of(mut reply: &[u8]) -> Self {
        let mut size = Self::default();
        if !matches!(reply, [b'*' | b'%' | b'~', ..]) {
            return size;
        }
        while let Some(end) = reply.iter().position(|byte| *byte == b'\n') {
            let text_len = match &reply[..end] {
                [b'$' | b'=', digits @ .., b'\r'] => {
                    parse_i64(digits).and_then(|len| usize::try_from(len).ok())
                }
                _ => None,
            };
            size.lines += 1 + u64::from(text_len.is_some());
            size.tables += tables_of(&reply[..end]);
            reply = reply.get(end + 1 + text_len.map_or(0, |len| len + 2)..).unwrap_or_default();
        }
        size
    }

    fn steps(&self) -> u64 {
        self.lines * LINE_STEPS + self.tables * TABLE_STEPS
    }
}

/// The number of Lua tables for the value that begins with `line`, without those of its elements.
fn tables_of(line: &[u8]) -> u64 {
    match line {
        b"*-1\r" => 0,
        // An array, or a value with a marker, such as `{ok = "OK"}`.
        [b'*' | b'+' | b'-' | b',' | b'(', ..] => 1,
        // A table with a marker, such as `{map = {}}`.
        [b'%' | b'~' | b'=', ..] => 2,
        _ => 0,
    }
}

/// Rejects a write of a read-only script. As in Redis, publishing counts as a write.
pub(super) fn check_read_only(command: &Command) -> Result<(), CommandError> {
    match command.is_write() || command.flags.contains(Flags::MAY_REPLICATE) {
        true => Err(CommandError::fixed("ERR Write commands are not allowed from read-only scripts.")),
        false => Ok(()),
    }
}

/// Replies to `redis.acl_check_cmd` with 1 or 0.
fn acl_check_cmd(keyspace: &Keyspace, user: u64, args: &[&[u8]], reply: &mut Reply<'_>) {
    match command::named(args).filter(|command| command.is_known_at(keyspace.level())) {
        Some(command) => {
            let may =
                command.accepts_arg_count(args.len()) && keyspace.check_acl(user, command, args).is_ok();
            reply.int(may.into());
        }
        None => reply.error(&CommandError::fixed("ERR Invalid command passed to redis.acl_check_cmd()")),
    }
}

/// The error that a script gets for an unknown command or a wrong arity.
fn lookup_error(error: &CommandError) -> CommandError {
    if error.text().starts_with("ERR wrong number of arguments") {
        CommandError::fixed("ERR Wrong number of args calling Redis command from script")
    } else if error.text().starts_with("ERR unknown") {
        UNKNOWN_COMMAND
    } else {
        NOT_FROM_SCRIPTS
    }
}
