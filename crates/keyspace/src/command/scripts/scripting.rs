//! EVAL, its variants, and SCRIPT. Also executes the commands that scripts and functions call.

use std::cell::Cell;

use quorate_data::error::CommandError;
use quorate_data::level::Behaviour;
use quorate_data::number::parse_i64;
use quorate_data::random::Random;
use quorate_script::{
    Code, FLAGS, Invocation, LogBuffer, RunOptions, SOURCE_BYTES_MAX, ScriptError, ScriptValue, Sha,
    SharedState, mlua,
};
use xxhash_rust::xxh3::xxh3_64_with_seed;

use super::calls::{Calls, REROUTED, check_read_only};
use super::script_results;
use crate::command::invoke::context::{LookupStats, ReadCtx, WriteCtx};
use crate::command::invoke::meter::{CallContext, Meter};
use crate::command::invoke::panic_isolation::INTERNAL_ERROR;
use crate::command::invoke::{Call, Source};
use crate::command::reply::{Reply, ReplyKind};
use crate::command::scripts::shebang;
use crate::command::{Command, Control, Flags, Handler};
use crate::state::keyspace::Keyspace;
use crate::state::requests::budget::Exceeded;
use crate::state::requests::request_limits::Limits;
use crate::state::storage::key::KnownHash;

type Outcome = Result<(), CommandError>;

const NOSCRIPT: CommandError = CommandError::fixed("NOSCRIPT No matching script. Please use EVAL.");
const MORE_KEYS_THAN_ARGS: CommandError =
    CommandError::fixed("ERR Number of keys can't be greater than number of args");
const NEGATIVE_KEYS: CommandError = CommandError::fixed("ERR Number of keys can't be negative");
pub(crate) const TOO_LARGE: CommandError = CommandError::fixed("ERR a script has at most 16 MiB");
const NOT_BUSY: CommandError = CommandError::fixed("NOTBUSY No scripts in execution right now.");

/// `EVAL script numkeys [key ...] [arg ...]`
pub(crate) fn eval(ctx: &mut WriteCtx<'_>, reply: &mut Reply<'_>) -> Outcome {
    eval_source(ctx, false, reply)
}

/// `EVALSHA sha1 numkeys [key ...] [arg ...]`
pub(crate) fn evalsha(ctx: &mut WriteCtx<'_>, reply: &mut Reply<'_>) -> Outcome {
    eval_sha(ctx, false, reply)
}

/// `EVAL_RO script numkeys [key ...] [arg ...]`
pub(crate) fn eval_ro(ctx: &mut WriteCtx<'_>, reply: &mut Reply<'_>) -> Outcome {
    eval_source(ctx, true, reply)
}

/// `EVALSHA_RO sha1 numkeys [key ...] [arg ...]`
pub(crate) fn evalsha_ro(ctx: &mut WriteCtx<'_>, reply: &mut Reply<'_>) -> Outcome {
    eval_sha(ctx, true, reply)
}

fn eval_source(ctx: &mut WriteCtx<'_>, read_only: bool, reply: &mut Reply<'_>) -> Outcome {
    let source = ctx.arg(1);
    let (keys, args) = keys_and_args(ctx.args, CommandError::NOT_AN_INTEGER)?;
    let (sha, is_known) = ctx.keyspace.scripts.look_up(source);
    let script = Script::new(source, sha)?;
    if !is_known {
        script.compile(ctx.keyspace)?;
        ctx.keyspace.reroute_for_script();
        if ctx.keyspace.has_rerouted() {
            return Err(NOSCRIPT);
        }
        ctx.keyspace.cache_script(script.code.sha, source, false);
    } else {
        ctx.keyspace.note_script_use(&script.code.sha);
    }
    script.run(ctx, keys, args, read_only, reply);
    Ok(())
}

fn eval_sha(ctx: &mut WriteCtx<'_>, read_only: bool, reply: &mut Reply<'_>) -> Outcome {
    let sha = Sha::parse(ctx.arg(1)).ok_or(NOSCRIPT)?;
    let (keys, args) = keys_and_args(ctx.args, CommandError::NOT_AN_INTEGER)?;
    let Some(source) = ctx.keyspace.scripts.source(&sha) else {
        ctx.keyspace.reroute_for_script();
        return Err(NOSCRIPT);
    };
    ctx.keyspace.note_script_use(&sha);
    Script::new(&source, sha)?.run(ctx, keys, args, read_only, reply);
    Ok(())
}

/// Keys and arguments.
type Words<'a> = (&'a [&'a [u8]], &'a [&'a [u8]]);

/// The keys and the arguments of a script or a function.
#[inline]
pub(crate) fn keys_and_args<'a>(
    words: &'a [&'a [u8]],
    not_a_number: CommandError,
) -> Result<Words<'a>, CommandError> {
    let rest = &words[3..];
    let count = parse_i64(words[2]).ok_or(not_a_number)?;
    let count = usize::try_from(count).map_err(|_| NEGATIVE_KEYS)?;
    rest.split_at_checked(count).ok_or(MORE_KEYS_THAN_ARGS)
}

/// A script about to run.
pub(super) struct Script<'a> {
    pub(super) code: Code<'a>,
    declared_flags: ScriptFlags,
}

/// The flags that a script or a function declares.
#[derive(Clone, Copy)]
pub(crate) struct ScriptFlags {
    /// `no-writes`: it writes nothing.
    pub(crate) no_writes: bool,
    /// `allow-oom`: it may run when out of memory.
    pub(crate) allow_oom: bool,
    /// The script has no shebang. It may start when out of memory, but its first `denyoom` command is then
    /// rejected.
    pub(crate) lacks_shebang: bool,
}

impl ScriptFlags {
    /// From the declared flags; `None` for a script without a shebang.
    pub(crate) fn of(flags: Option<&[String]>) -> Self {
        let has = |wanted: &str| flags.is_some_and(|flags| flags.iter().any(|flag| flag == wanted));
        Self { no_writes: has("no-writes"), allow_oom: has("allow-oom"), lacks_shebang: flags.is_none() }
    }

    /// Rejects the script before it runs if the leader is out of memory and the flags do not allow that.
    fn check_memory(self, keyspace: &Keyspace) -> Outcome {
        const OOM: CommandError = CommandError::fixed(
            "OOM allow-oom flag is not set on the script, can not run it when used memory > 'maxmemory'",
        );
        let may_run = self.no_writes || self.allow_oom || self.lacks_shebang;
        if keyspace.memory_short && !may_run { Err(OOM) } else { Ok(()) }
    }
}

impl<'a> Script<'a> {
    pub(super) fn new(source: &'a [u8], sha: Sha) -> Result<Self, CommandError> {
        if source.len() > SOURCE_BYTES_MAX {
            return Err(TOO_LARGE);
        }
        let (text, declared_flags) = if lacks_shebang(source) {
            (source, ScriptFlags::of(None))
        } else {
            let (text, flags) = shebang::of_script(source, &FLAGS)?;
            (text, ScriptFlags::of(Some(&flags)))
        };
        Ok(Self { code: Code { sha, text, is_library: false }, declared_flags })
    }

    fn compile(&self, keyspace: &Keyspace) -> Outcome {
        let mut interpreter = keyspace.scripts.take_interpreter(keyspace.level());
        let compiled = interpreter.compile(&self.code, keyspace.settings.script_memory_max);
        keyspace.scripts.return_interpreter(interpreter);
        compiled.map_err(compile_error)
    }

    fn run(
        &self,
        ctx: &mut WriteCtx<'_>,
        keys: &[&[u8]],
        args: &[&[u8]],
        read_only: bool,
        reply: &mut Reply<'_>,
    ) {
        let name = |failed: &ScriptError| failure(failed, &self.code.sha.to_string());
        let job = Invocation { function: None, keys, args };
        let declared_flags =
            ScriptFlags { no_writes: read_only || self.declared_flags.no_writes, ..self.declared_flags };
        run(ctx, &self.code, &job, declared_flags, reply, &name, &compile_error);
    }
}

fn compile_error(message: String) -> CommandError {
    CommandError::new(format!("ERR Error compiling script (new function): {message}"))
}

/// How a script has failed.
#[derive(Clone, Copy)]
struct Failure {
    is_out_of_memory: bool,
}

/// Runs a script or a function.
pub(crate) fn run(
    ctx: &mut WriteCtx<'_>,
    code: &Code<'_>,
    job: &Invocation<'_>,
    declared_flags: ScriptFlags,
    reply: &mut Reply<'_>,
    failed: &dyn Fn(&ScriptError) -> CommandError,
    not_compiled: &dyn Fn(String) -> CommandError,
) {
    if let Err(error) = declared_flags.check_memory(ctx.keyspace) {
        return reply.refuse(&error);
    }
    let mut interpreter = ctx.keyspace.scripts.take_interpreter(ctx.keyspace.level());
    let mut lines = reply.has_client().then(LogBuffer::default);
    ctx.keyspace.scripts.running = true;
    let (kind, level) = (Cell::new(ReplyKind::Read), ctx.keyspace.level());
    let configured_memory = ctx.keyspace.settings.script_memory_max;
    let mut calls = ScriptCalls::new(ctx, declared_flags, reply.meter());
    let run = calls.run();
    let exceeded = Cell::new(None);
    let mut call = |args: &[&[u8]], shared: &SharedState, out: &mut Vec<u8>| {
        calls.call(args, shared, out);
        kind.set(calls.kind);
        exceeded.set(calls.keyspace.budget.exceeded());
    };
    let failure = Cell::new(None);
    let failed = |error: &ScriptError| {
        failure.set(Some(Failure { is_out_of_memory: error.is_out_of_memory() }));
        // The share of the host's memory is a limit of the request.
        if run.memory < configured_memory && error.is_failed_allocation() {
            exceeded.update(|limit| limit.or(Some(Exceeded::Memory)));
        }
        exceeded.get().map_or_else(|| failed(error), Exceeded::script_error)
    };
    let ran = interpreter.run(code, job, run, &mut call, lines.as_mut(), &mut |result| {
        // A script can return between its refused command and the next check of its budget.
        if let Some(limit) = exceeded.get() {
            reply.error(&limit.script_error());
            return Ok(());
        }
        put_result(result, kind.get(), level, &failed, reply)
    });
    let steps = if ran.is_ok() { interpreter.steps() } else { 0 };
    if let Err(message) = ran {
        reply.error(&not_compiled(message));
    }
    let (sleep_ms, written) = (calls.sleep_ms, calls.written);
    ctx.sleep(sleep_ms);
    if level.charges_commands {
        let budget = &mut ctx.keyspace.budget;
        budget.add_steps(steps);
        // The size of the Lua heap differs between nodes, and the interpreter limits it. A loop of calls
        // leaves about a byte for each step.
        budget.note_temporary(steps.min(run.memory as u64));
        exceeded.get().into_iter().for_each(|limit| budget.set_exceeded(limit));
        match failure.get() {
            Some(_) if steps >= run.steps => budget.set_exceeded(Exceeded::ScriptSteps),
            Some(Failure { is_out_of_memory: true }) => budget.set_exceeded(Exceeded::ScriptMemory),
            _ => {}
        }
    }
    if ctx.keyspace.level().hashes_script_writes {
        reply.hash_writes(written);
    }
    ctx.keyspace.scripts.running = false;
    ctx.keyspace.scripts.return_interpreter(interpreter);
    if let Some(mut lines) = lines.filter(|lines| !lines.is_empty()) {
        ctx.keyspace.scripts.lines.append(&mut lines);
    }
}

/// Replies with the value that a script has returned, or with its error.
pub(super) fn put_result(
    result: Result<(ScriptValue<'_>, bool), ScriptError>,
    kind: ReplyKind,
    level: &'static Behaviour,
    failed: &dyn Fn(&ScriptError) -> CommandError,
    reply: &mut Reply<'_>,
) -> mlua::Result<()> {
    let mark = reply.mark();
    match result {
        Ok((value, resp3)) => reply
            .measured(kind, |reply, _| script_results::to_reply(value, resp3, level, reply))
            .inspect_err(|_| reply.rollback(mark)),
        Err(error) => {
            reply.error(&failed(&error));
            Ok(())
        }
    }
}

/// The error of a failed script, with the source line that raised it.
pub(crate) fn failure(failed: &ScriptError, name: &str) -> CommandError {
    match &failed.location {
        Some((source, line)) => {
            CommandError::new(format!("{} script: {name}, on {source}:{line}.", failed.text))
        }
        None => CommandError::new(format!("{} script: {name}", failed.text)),
    }
}

/// Whether a script has no shebang, and therefore declares no flags.
pub(crate) fn lacks_shebang(source: &[u8]) -> bool {
    !matches!(source, [b'#', b'!', ..])
}

/// Whether a script's shebang declares `no-writes`.
pub(crate) fn declares_no_writes(source: &[u8]) -> bool {
    shebang::of_script(source, &FLAGS).is_ok_and(|(_, flags)| flags.iter().any(|flag| flag == "no-writes"))
}

/// Executes the commands that a script calls.
pub(crate) struct ScriptCalls<'a> {
    keyspace: &'a mut Keyspace,
    db: usize,
    seed: u64,
    /// The number of calls so far. Each call gets its own random seed.
    count: u64,
    read_only: bool,
    /// Out of memory: `denyoom` commands are rejected, unless the script has already written.
    denies_oom: bool,
    /// The script runs with rollback enabled, and is rerouted if it needs keys that are locked or in other
    /// shards.
    can_roll_back: bool,
    /// `min-replicas-to-write` is not met. The session rejects scripts with declared flags before they run.
    denies_writes: bool,
    /// How long every replica must sleep afterwards (DEBUG SLEEP).
    sleep_ms: u64,
    /// A hash of all write commands so far.
    written: u64,
    /// Whether the script has only read so far.
    kind: ReplyKind,
    /// The keyspace hits and misses of the script.
    lookups: &'a LookupStats,
    /// The first key of the script and its hash, if apply has computed that.
    first_key: Option<(&'a [u8], u64)>,
    /// Observes the calls.
    meter: Option<&'a dyn Meter>,
}

impl<'a> ScriptCalls<'a> {
    pub(crate) fn new(
        ctx: &'a mut WriteCtx<'_>,
        declared_flags: ScriptFlags,
        meter: Option<&'a dyn Meter>,
    ) -> Self {
        let (db, seed) = (ctx.db(), ctx.random().next_u64());
        let denies_oom = ctx.keyspace.memory_short && !declared_flags.allow_oom;
        let denies_writes = ctx.keyspace.few_replicas && declared_flags.lacks_shebang;
        let read_only = declared_flags.no_writes || ctx.keyspace.can_search();
        let can_undo = ctx.keyspace.can_undo();
        let keyspace = &mut *ctx.keyspace;
        // A workspace must see each lookup.
        let first_key = ctx.args.get(3).filter(|_| keyspace.access_set.is_none());
        let first_key = first_key.and_then(|key| Some((*key, keyspace.known_hash.of(key)?)));
        Self {
            keyspace,
            db,
            seed,
            count: 0,
            read_only,
            denies_oom,
            can_roll_back: can_undo,
            denies_writes,
            sleep_ms: 0,
            written: 0,
            kind: ReplyKind::Read,
            lookups: &ctx.lookups,
            first_key,
            meter,
        }
    }

    /// The seed and the limits for the interpreter.
    pub(crate) fn run(&self) -> RunOptions {
        RunOptions { seed: self.seed, steps: self.keyspace.script_steps_max(), memory: self.memory() }
    }

    fn execute(&mut self, command: &'static Command, args: &[&[u8]], reply: &mut Reply<'_>) {
        self.count += 1;
        // Once a script has written, running out of memory must not stop it halfway.
        self.denies_oom &= !command.flags.contains(Flags::WRITE);
        if command.is_write() {
            self.written = args.iter().fold(self.written, |hash, arg| xxh3_64_with_seed(arg, hash));
        }
        let (db, seed) = (self.db, Random::for_command(self.seed, self.count, 0));
        self.keyspace.load_from_view(db, args, seed);
        self.keyspace.discover_keys(command, db, args, seed);
        self.keyspace.begin_step();
        self.keyspace.end_leases_for(command, self.db, args);
        if matches!(command.handler, Handler::Write(_) | Handler::SessionOrWrite(_)) {
            self.kind = ReplyKind::Write;
        }
        if let (Some((first, hash)), Some(key)) = (self.first_key, args.get(1))
            && first == *key
        {
            self.keyspace.known_hash = KnownHash::new(key, hash);
        }
        let request_steps = self.keyspace.budget.charged().steps;
        self.sleep_ms += self
            .keyspace
            .invoke(command, Call { db, args, seed, source: Source::Command(self.lookups) }, reply)
            .sleep_ms;
        self.keyspace.budget.reset_steps(request_steps);
        // Lua may reuse the address of the key.
        self.keyspace.known_hash = KnownHash::default();
        if command.control == Control::Select {
            self.db = crate::command::server::connection::parse_db(args[1], self.keyspace.databases())
                .unwrap_or(db);
        }
        self.keyspace.end_step(db, args, seed);
    }
}

impl<'a> Calls<'a> for ScriptCalls<'a> {
    fn caller(&self) -> (&Keyspace, u64) {
        (self.keyspace, self.keyspace.caller)
    }

    fn meter(&self) -> Option<&'a dyn Meter> {
        self.meter
    }

    fn db(&self) -> usize {
        self.db
    }

    fn limits(&self) -> Limits {
        self.keyspace.budget.limits()
    }

    fn has_exceeded_limit(&self) -> bool {
        self.keyspace.budget.exceeded().is_some()
    }

    /// A script that has only read can handle the error of its command, and has nothing to roll back.
    fn exceed_host_share(&mut self) {
        if self.kind == ReplyKind::Write {
            self.keyspace.budget.set_exceeded(Exceeded::Memory);
        }
    }

    fn check_flags(&self, command: &'static Command, args: &[&[u8]]) -> Outcome {
        if !(self.can_roll_back || self.read_only || self.denies_writes || self.denies_oom) {
            return Ok(());
        }
        if self.can_roll_back && self.keyspace.must_reroute(command, args) {
            return Err(REROUTED);
        }
        if self.read_only {
            check_read_only(command)?;
        }
        if self.denies_writes && command.is_write() {
            return Err(CommandError::NOREPLICAS);
        }
        if self.denies_oom && command.flags.contains(Flags::DENYOOM) {
            return Err(CommandError::OOM);
        }
        Ok(())
    }

    fn call_admitted(&mut self, command: &'static Command, args: &[&[u8]], reply: &mut Reply<'_>) {
        if self.keyspace.write_set.is_some() && !self.keyspace.admit_speculative_call(command, self.db, args)
        {
            // No client sees this error.
            return reply.error(&INTERNAL_ERROR);
        }
        self.report_call(self.db, command, args, reply);
        let (begun, slept) = (reply.begin(), self.sleep_ms);
        self.execute(command, args, reply);
        reply.end(begun, command, args, CallContext::Script, self.sleep_ms - slept);
    }

    fn is_abandoned(&self) -> bool {
        self.keyspace.write_set.as_ref().is_some_and(|set| set.is_aborted)
            || self.keyspace.has_view_failed()
            || self.keyspace.has_copied_too_much()
    }
}

/// `SCRIPT LOAD script`
pub(crate) fn script_load(ctx: &mut WriteCtx<'_>, reply: &mut Reply<'_>) -> Outcome {
    let code = ctx.arg(2);
    let script = Script::new(code, Sha::of(code))?;
    ctx.keyspace.check_room_for_script(&script.code.sha, code)?;
    script.compile(ctx.keyspace)?;
    ctx.keyspace.cache_script(script.code.sha, code, true);
    reply.bulk(script.code.sha.to_string().as_bytes());
    Ok(())
}

/// `SCRIPT EXISTS sha1 [sha1 ...]`
pub(crate) fn script_exists(ctx: &ReadCtx<'_>, reply: &mut Reply<'_>) -> Outcome {
    let names = &ctx.args[2..];
    reply.array(names.len());
    for name in names {
        let source = Sha::parse(name).and_then(|sha| ctx.keyspace.scripts.source(&sha));
        reply.int(i64::from(source.is_some()));
    }
    Ok(())
}

/// `SCRIPT SHOW sha1`
pub(crate) fn script_show(ctx: &ReadCtx<'_>, reply: &mut Reply<'_>) -> Outcome {
    let source = Sha::parse(ctx.arg(2)).and_then(|sha| ctx.keyspace.scripts.source(&sha));
    reply.bulk(&source.ok_or(CommandError::fixed("NOSCRIPT No matching script."))?);
    Ok(())
}

/// `SCRIPT FLUSH [ASYNC | SYNC]`
pub(crate) fn script_flush(ctx: &mut WriteCtx<'_>, reply: &mut Reply<'_>) -> Outcome {
    if ctx.args.len() > 3 || ctx.args.len() == 3 && !is_flush_mode(ctx.arg(2)) {
        return Err(CommandError::fixed("ERR SCRIPT FLUSH only support SYNC|ASYNC option"));
    }
    ctx.keyspace.flush_scripts();
    reply.ok();
    Ok(())
}

/// Whether a word is SYNC or ASYNC.
pub(crate) fn is_flush_mode(word: &[u8]) -> bool {
    word.eq_ignore_ascii_case(b"sync") || word.eq_ignore_ascii_case(b"async")
}

/// `SCRIPT KILL`, `FUNCTION KILL`: no script can be running while this command executes. A long script stops
/// by itself, at the same instruction on every node.
pub(crate) fn kill(_: &ReadCtx<'_>, _: &mut Reply<'_>) -> Outcome {
    Err(NOT_BUSY)
}

/// `SCRIPT HELP`
pub(crate) fn script_help(ctx: &ReadCtx<'_>, reply: &mut Reply<'_>) -> Outcome {
    let mut lines = vec![
        "SCRIPT <subcommand> [<arg> [value] [opt] ...]. Subcommands are:",
        "EXISTS <sha1> [<sha1> ...]",
        "    Say of each script whether EVALSHA would find it.",
        "FLUSH [ASYNC|SYNC]",
        "    Forget all scripts.",
        "KILL",
        "    Answers that nothing runs: a script ends by itself after a fixed number of steps.",
        "LOAD <script>",
        "    Keep a script for EVALSHA.",
    ];
    if ctx.keyspace.level().has_newer_options {
        lines.extend(["SHOW <sha1>", "    Return the source of a cached script."]);
    }
    lines.extend(["HELP", "    Print this help."]);
    help(reply, &lines)
}

/// Writes the lines of a HELP reply.
pub(crate) fn help(reply: &mut Reply<'_>, lines: &[&str]) -> Outcome {
    reply.array(lines.len());
    lines.iter().for_each(|line| reply.simple(line));
    Ok(())
}
