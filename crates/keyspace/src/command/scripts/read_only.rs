//! Runs scripts and functions that cannot write outside the log, on a keyspace that they cannot change (R4).

use std::cell::Cell;
use std::sync::Arc;

use quorate_data::error::CommandError;
use quorate_data::random::Random;
use quorate_script::{Invocation, LogBuffer, RunOptions, ScriptError, Sha};

use super::calls::{Calls, check_read_only};
use super::functions;
use super::scripting::{Script, ScriptFlags, failure, keys_and_args, put_result};
use crate::command::admission::NO_SEARCH_HERE;
use crate::command::invoke::context::ReadCtx;
use crate::command::invoke::meter::{CallContext, Meter};
use crate::command::reply::{Reply, ReplyKind};
use crate::command::server::connection::parse_db;
use crate::command::{Command, Control, Flags, Handler, Nested, ScriptSource};
use crate::state::keyspace::Keyspace;
use crate::state::requests::budget::Exceeded;
use crate::state::requests::request_limits::Limits;

/// A stored script or function that cannot write.
pub(crate) struct ReadOnlyScript<'a> {
    source: Arc<[u8]>,
    sha: Sha,
    function: Option<&'a str>,
}

impl Keyspace {
    /// The script of a command line, if running it changes nothing. A script that is not cached, or is close
    /// to its eviction, changes the script cache.
    pub(crate) fn read_only_script(&self, command: &Command, args: &[&[u8]]) -> Option<ReadOnlyScript<'_>> {
        let sha = match command.nested {
            Nested::Script(ScriptSource::Function) => {
                let (library, name, function) = self.scripts.registered(&String::from_utf8_lossy(args[1]))?;
                return ScriptFlags::of(Some(&function.flags)).no_writes.then(|| ReadOnlyScript {
                    source: library.code.clone(),
                    sha: library.sha,
                    function: Some(name),
                });
            }
            _ if !command.flags.contains(Flags::READONLY) && self.may_write(command, args) => return None,
            Nested::Script(ScriptSource::Text) => self.scripts.sha_of(args[1]),
            Nested::Script(ScriptSource::Sha) => Sha::parse(args[1])?,
            _ => return None,
        };
        let source = self.scripts.source(&sha).filter(|_| !self.scripts.is_aging(&sha))?;
        Some(ReadOnlyScript { source, sha, function: None })
    }
}

/// The context of a read outside the log.
#[derive(Clone, Copy)]
pub(crate) struct Reader<'a> {
    pub(crate) keyspace: &'a Keyspace,
    pub(crate) user: u64,
    pub(crate) db: usize,
    /// The leader's time.
    pub(crate) now_ms: u64,
    pub(crate) seed: u64,
}

impl<'a> Reader<'a> {
    pub(crate) fn context(self, args: &'a [&'a [u8]]) -> ReadCtx<'a> {
        ReadCtx::new(self.keyspace, self.db, args, self.now_ms, self.seed).outside_log(self.user)
    }
}

impl ReadOnlyScript<'_> {
    /// Runs the script and replies. Returns `None` if only apply can run it.
    pub(crate) fn run(
        &self,
        reader: Reader<'_>,
        line: &[&[u8]],
        lines: &mut LogBuffer,
        reply: &mut Reply<'_>,
    ) -> Option<()> {
        let code = match self.function {
            Some(_) => functions::code_of(&self.source, self.sha),
            None => Script::new(&self.source, self.sha).ok()?.code,
        };
        let (keys, args) = keys_and_args(line, CommandError::NOT_AN_INTEGER).ok()?;
        let (keyspace, needs_log) = (reader.keyspace, Cell::new(false));
        let (level, rules) = (keyspace.level(), &keyspace.settings);
        let limits = keyspace.read_limits();
        let memory = rules.interpreter_bytes(limits);
        let exceeded = Cell::new(None);
        let mut calls = ReadOnlyCalls {
            reader,
            limits,
            meter: reply.meter(),
            needs_log: &needs_log,
            exceeded: &exceeded,
        };
        let name = || self.function.map_or_else(|| self.sha.to_string(), str::to_owned);
        let failed = |error: &ScriptError| {
            exceeded.get().map_or_else(|| failure(error, &name()), Exceeded::script_error)
        };
        let mut interpreter = keyspace.scripts.take_interpreter(level);
        let compiled = interpreter.run(
            &code,
            &Invocation { function: self.function, keys, args },
            RunOptions { seed: reader.seed, steps: rules.script_steps_max, memory },
            &mut |args, shared, out| calls.call(args, shared, out),
            Some(lines),
            &mut |result| put_result(result, ReplyKind::Read, level, &failed, reply),
        );
        reply.set_scanned(interpreter.steps());
        keyspace.scripts.return_after_read(interpreter);
        compiled.ok().filter(|_| !needs_log.get())
    }
}

/// Executes the commands that such a script calls.
struct ReadOnlyCalls<'a> {
    reader: Reader<'a>,
    limits: Limits,
    meter: Option<&'a dyn Meter>,
    needs_log: &'a Cell<bool>,
    exceeded: &'a Cell<Option<Exceeded>>,
}

impl<'a> Calls<'a> for ReadOnlyCalls<'a> {
    fn caller(&self) -> (&Keyspace, u64) {
        (self.reader.keyspace, self.reader.user)
    }

    fn meter(&self) -> Option<&'a dyn Meter> {
        self.meter
    }

    fn db(&self) -> usize {
        self.reader.db
    }

    fn has_exceeded_limit(&self) -> bool {
        self.exceeded.get().is_some()
    }

    fn limits(&self) -> Limits {
        self.limits
    }

    fn check_flags(&self, command: &'static Command, _: &[&[u8]]) -> Result<(), CommandError> {
        if command.is_query() { Err(NO_SEARCH_HERE) } else { check_read_only(command) }
    }

    fn call_admitted(&mut self, command: &'static Command, args: &[&[u8]], reply: &mut Reply<'_>) {
        let Reader { keyspace, db, seed, .. } = self.reader;
        self.reader.seed = Random::for_command(seed, 1, 0);
        let begun = reply.begin();
        let context = self.reader.context(args).in_script();
        if matches!(command.handler, Handler::Write(_) | Handler::SessionOrWrite(_))
            || keyspace.needs_unavailable_keys(command, args)
            || context.invoke(command, reply).is_some()
        {
            self.needs_log.set(true);
            // No client sees this error.
            return reply.error(&CommandError::SYNTAX);
        }
        self.exceeded.set(context.exceeded.get());
        self.report_call(db, command, args, reply);
        reply.end(begun, command, args, CallContext::Script, 0);
        if command.control == Control::Select {
            self.reader.db = parse_db(args[1], keyspace.databases()).unwrap_or(db);
        }
    }

    fn is_abandoned(&self) -> bool {
        self.needs_log.get()
    }
}
