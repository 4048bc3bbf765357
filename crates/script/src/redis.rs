//! The `redis` table that scripts use.

use std::rc::Rc;

use mlua::{BorrowedBytes, Function, Lua, MultiValue, Table, Value};
use quorate_data::number::{format_f64, format_f64_17g};
use smallvec::SmallVec;

use super::{
    args::{Arg, First, Next, function},
    budget::SharedState,
    calls,
    collector::collect_if_due,
    convert,
    errors::CallError,
    fast_path::{self, Unfinished},
    log::LogLevel,
    sha::Sha,
    vm::MemoryLimit,
};

const WRONG_ARGUMENTS: &str = "ERR wrong number or type of arguments";

/// A function that a library has registered.
#[derive(Debug)]
pub struct RegisteredFunction {
    /// Its name.
    pub name: String,
    /// The description given at registration.
    pub description: Option<String>,
    /// The declared flags, in the order given.
    pub flags: Vec<String>,
    /// The function itself, unless it is in `SharedState::callbacks`.
    pub(super) callback: Option<Function>,
}

/// The fixed cost of a command call in steps. The sizes of its arguments and its reply are charged in
/// addition.
const CALL_STEPS: u64 = 500;

/// The flags that a script or a function can declare.
pub const FLAGS: [&str; 5] = ["no-writes", "allow-oom", "allow-stale", "no-cluster", "allow-cross-slot-keys"];

/// Creates the full table, including the entries that are visible only while a library is being loaded.
pub(super) fn table(lua: &Lua, shared: &Rc<SharedState>, limit: MemoryLimit) -> mlua::Result<Table> {
    let redis = lua.create_table()?;
    for (level, name) in ["LOG_DEBUG", "LOG_VERBOSE", "LOG_NOTICE", "LOG_WARNING"].into_iter().enumerate() {
        redis.set(name, level)?;
    }
    for (value, name) in
        [(0, "REPL_NONE"), (1, "REPL_SLAVE"), (1, "REPL_REPLICA"), (2, "REPL_AOF"), (3, "REPL_ALL")]
    {
        redis.set(name, value)?;
    }
    let version = shared.level.redis_version();
    redis.set("REDIS_VERSION", version)?;
    redis.set(
        "REDIS_VERSION_NUM",
        version.split('.').flat_map(str::parse::<i64>).fold(0, |all, part| all << 8 | part),
    )?;
    let state = shared.clone();
    redis.set("error_reply", function(lua, move |lua, args| error_reply(lua, &args, &state))?)?;
    let state = shared.clone();
    redis.set("status_reply", function(lua, move |lua, args| status_reply(lua, &args, &state))?)?;
    let state = shared.clone();
    redis.set("sha1hex", function(lua, move |_, args: MultiValue| sha1_hex(&args, &state))?)?;
    let state = shared.clone();
    redis.set("log", function(lua, move |_, args: MultiValue| log(&args, &state))?)?;
    redis.set("set_repl", function(lua, set_repl)?)?;
    redis.set("replicate_commands", lua.create_function(|_, ()| Ok(true))?)?;
    redis.set("breakpoint", lua.create_function(|_, ()| Ok(false))?)?;
    redis.set("debug", function(lua, |_, _: MultiValue| Ok(()))?)?;
    let state = shared.clone();
    redis.set("setresp", function(lua, move |_, args: MultiValue| set_resp(&args, &state))?)?;
    let state = shared.clone();
    redis.set("register_function", function(lua, move |lua, args| register(lua, args, &state))?)?;
    add_calls(lua, &redis, shared, limit)?;
    Ok(redis)
}

/// A command argument: a Lua string, or a formatted number.
enum Word<'a> {
    Text(BorrowedBytes<'a>),
    Formatted(Vec<u8>),
}

impl<'a> Word<'a> {
    fn of(value: &'a Value, shared: &SharedState) -> Option<Self> {
        Some(match value {
            Value::String(string) => Self::Text(string.as_bytes()),
            value => Self::Formatted(number_text(number_of(value)?, shared)),
        })
    }

    fn bytes(&self) -> &[u8] {
        match self {
            Self::Text(bytes) => bytes,
            Self::Formatted(bytes) => bytes,
        }
    }
}

const NO_WORDS: &str = "ERR Please specify at least one argument for this redis lib call";
const BAD_WORD: &str = "ERR Lua redis lib command arguments must be strings or integers";

/// Adds `call`, `pcall` and `acl_check_cmd`. Scripts call these Rust functions directly, without a Lua
/// wrapper, so that an error reports the caller's line even in a tail call.
fn add_calls(lua: &Lua, redis: &Table, shared: &Rc<SharedState>, limit: MemoryLimit) -> mlua::Result<()> {
    for (name, protected) in [("call", false), ("pcall", true)] {
        let state = shared.clone();
        let function = if limit.is_shared {
            // Most calls have few arguments, which need no count check.
            lua.create_function(
                move |lua, (a, b, c, d, Next(next), rest): (Arg, Arg, Arg, Arg, Next, MultiValue)| {
                    let first = [&a, &b, &c, &d, &next].into_iter().map_while(Arg::given);
                    // An iterator of `rest` is costly to create, even if it is empty.
                    let further = (0..rest.len()).map(|at| &rest[at]);
                    call(lua, protected, first.chain(further), &state, limit)
                },
            )
            .and_then(|general| {
                if shared.mirrors_dedicated() { fast_path::call(lua, general) } else { Ok(general) }
            })
        } else {
            // The count check allocates Lua memory. A dedicated interpreter must use the same memory on every
            // node, so it checks on every call.
            lua.create_function(move |lua, (First(first), rest): (First, MultiValue)| {
                call(lua, protected, [&first].into_iter().chain(&rest), &state, limit)
            })
        };
        redis.set(name, function?)?;
    }
    let state = shared.clone();
    redis.set("acl_check_cmd", function(lua, move |_, args: MultiValue| acl_check_cmd(&args, &state))?)
}

/// Implements `redis.call` and, with `protected`, `redis.pcall`.
fn call<'v>(
    lua: &Lua,
    protected: bool,
    mut args: impl Iterator<Item = &'v Value>,
    shared: &SharedState,
    limit: MemoryLimit,
) -> mlua::Result<Value> {
    let mut words: SmallVec<Word<'_>, 5> = SmallVec::new();
    let refused = loop {
        match args.next().map(|value| (value, Word::of(value, shared))) {
            Some((_, Some(word))) => words.push(word),
            // A single nil counts as no argument, as in `args::all`.
            Some((value, None)) if value.is_nil() && words.is_empty() && args.next().is_none() => {
                break Some(NO_WORDS);
            }
            Some((_, None)) => break Some(BAD_WORD),
            None if words.is_empty() => break Some(NO_WORDS),
            None => break None,
        }
    };
    let reply = match refused {
        Some(text) => Err(text.to_owned()),
        None => execute_command(lua, &words, shared, limit)?,
    };
    match reply {
        Ok(answer) => Ok(answer),
        Err(text) if protected => limit.lifted(lua, || convert::error_table(lua, &text)).map(Value::Table),
        Err(text) => Err(CallError::raise(text)),
    }
}

/// Executes a command and converts its reply. The inner error is the command's error reply.
fn execute_command(
    lua: &Lua,
    words: &[Word<'_>],
    shared: &SharedState,
    limit: MemoryLimit,
) -> mlua::Result<Result<Value, String>> {
    let convert = |reply: &[u8]| convert_reply(lua, reply, shared, limit);
    match shared.unfinished.take() {
        Some(Unfinished::Reply) => return calls::with_last_reply(convert),
        Some(Unfinished::Panic(panic)) => std::panic::resume_unwind(panic),
        None => {}
    }
    let words: SmallVec<&[u8], 8> = words.iter().map(Word::bytes).collect();
    shared.charge(steps_of_call(&words))?;

    // A loop of few instructions can produce much garbage between two calls of the hook.
    if shared.level.charges_commands {
        collect_if_due(lua, shared, limit)?;
    }
    calls::execute(&words, shared, convert)
}

/// Charges for a reply and converts it. The inner error is the text of an error reply.
fn convert_reply(
    lua: &Lua,
    reply: &[u8],
    shared: &SharedState,
    limit: MemoryLimit,
) -> mlua::Result<Result<Value, String>> {
    shared.charge(steps_of_reply(reply))?;
    if let Some(number) = convert::number(reply) {
        return Ok(Ok(number));
    }
    let reply = limit.lifted(lua, || convert::to_lua(lua, reply, shared))?;
    if shared.level.charges_commands && limit.is_exceeded(lua) {
        shared.outgrow();
    }
    Ok(reply)
}

/// The steps for calling a command, without its own work and its reply.
#[inline]
pub(super) fn steps_of_call(words: &[&[u8]]) -> u64 {
    CALL_STEPS + words.iter().map(|word| word.len() as u64 / 16).sum::<u64>()
}

/// The steps for converting a reply.
#[inline]
pub(super) fn steps_of_reply(reply: &[u8]) -> u64 {
    calls::oversized_len(reply).unwrap_or(reply.len()) as u64 / 16
}

fn number_of(value: &Value) -> Option<f64> {
    match value {
        Value::Integer(n) => Some(*n as f64),
        Value::Number(x) => Some(*x),
        _ => None,
    }
}

/// Formats a number as a command argument. An integer has no decimal point.
pub(super) fn number_text(x: f64, shared: &SharedState) -> Vec<u8> {
    let is_integer = match shared.level.keeps_large_numbers {
        true => (-9_223_372_036_854_775_808.0..9_223_372_036_854_775_808.0).contains(&x),
        false => x.abs() < 9.3e18,
    };
    if x.trunc() == x && is_integer {
        return (x as i64).to_string().into_bytes();
    }
    if shared.level.converts_numbers_as_redis { format_f64(x) } else { format_f64_17g(x) }.into_bytes()
}

fn error_reply(lua: &Lua, args: &MultiValue, shared: &SharedState) -> mlua::Result<Table> {
    let Some(text) = one_string(args) else { return convert::error_table(lua, WRONG_ARGUMENTS) };
    shared.charge_actual(text.len() as u64 / 8)?;
    let text = String::from_utf8_lossy(&text).into_owned();
    let text = match text.strip_prefix('-') {
        Some(text) => text.to_owned(),
        None if text.contains(' ') => text,
        None => format!("ERR {text}"),
    };
    convert::error_table(lua, text.trim_end_matches(['\r', '\n']))
}

fn status_reply(lua: &Lua, args: &MultiValue, shared: &SharedState) -> mlua::Result<Table> {
    let Some(text) = one_string(args) else { return convert::error_table(lua, WRONG_ARGUMENTS) };
    shared.charge_actual(text.len() as u64 / 8)?;
    let table = lua.create_table()?;
    table.raw_set("ok", lua.create_string(&text)?)?;
    Ok(table)
}

fn sha1_hex(args: &MultiValue, shared: &SharedState) -> mlua::Result<String> {
    if args.len() != 1 {
        return Err(CallError::raise("ERR wrong number of arguments".to_owned()));
    }
    let text = match &args[0] {
        Value::String(string) => string.as_bytes().to_vec(),
        Value::Integer(n) => n.to_string().into_bytes(),
        Value::Number(x) => number_text(*x, shared),
        _ => Vec::new(),
    };
    shared.charge_actual(text.len() as u64 / 16)?;
    Ok(Sha::of(&text).to_string())
}

/// `redis.log`: buffers a line. The caller of the script decides whether it is written.
fn log(args: &MultiValue, shared: &SharedState) -> mlua::Result<()> {
    if args.len() < 2 {
        return Err(CallError::raise("ERR redis.log() requires two arguments or more.".to_owned()));
    }
    let Some(level) = number_of(&args[0]) else {
        return Err(CallError::raise("ERR First argument must be a number (log level).".to_owned()));
    };
    let Some(level) = LogLevel::of(level) else {
        return Err(CallError::raise("ERR Invalid debug level.".to_owned()));
    };
    let words: Vec<Word<'_>> = args.iter().skip(1).filter_map(|value| Word::of(value, shared)).collect();
    let parts: Vec<&[u8]> = words.iter().map(Word::bytes).collect();
    shared.charge(parts.iter().map(|part| part.len() as u64 / 16).sum())?;
    shared.lines.borrow_mut().push(level, &parts);
    Ok(())
}

/// `redis.set_repl`: only validates its argument. The Raft log holds the script invocation, whatever the
/// script asks to replicate.
fn set_repl(_: &Lua, args: MultiValue) -> mlua::Result<()> {
    if args.len() != 1 {
        return Err(CallError::raise("ERR redis.set_repl() requires one argument.".to_owned()));
    }
    match number_of(&args[0]) {
        Some(flags) if (0.0..=3.0).contains(&flags) => Ok(()),
        _ => {
            let text = "ERR Invalid replication flags. Use REPL_AOF, REPL_REPLICA, REPL_ALL or REPL_NONE.";
            Err(CallError::raise(text.to_owned()))
        }
    }
}

/// `redis.acl_check_cmd`: whether the script's user may execute the given command. The internal reply is 1
/// or 0.
fn acl_check_cmd(args: &MultiValue, shared: &SharedState) -> mlua::Result<bool> {
    let words: Option<SmallVec<Word<'_>, 8>> = args.iter().map(|value| Word::of(value, shared)).collect();
    let words = words.ok_or_else(|| CallError::raise(BAD_WORD.to_owned()))?;
    let words: SmallVec<&[u8], 8> = words.iter().map(Word::bytes).collect();
    if words.is_empty() {
        return Err(CallError::raise(NO_WORDS.to_owned()));
    }
    shared.charge(steps_of_call(&words))?;
    shared.is_acl_check.set(true);
    let answer = calls::execute(&words, shared, |reply| match reply.strip_prefix(b"-") {
        Some(text) => Err(CallError::raise(String::from_utf8_lossy(text.trim_ascii_end()).into_owned())),
        None => Ok(reply.starts_with(b":1")),
    });
    shared.is_acl_check.set(false);
    answer
}

fn set_resp(args: &MultiValue, shared: &SharedState) -> mlua::Result<()> {
    if args.len() != 1 {
        return Err(CallError::raise("ERR redis.setresp() requires one argument.".to_owned()));
    }
    let version = match number_of(&args[0]) {
        Some(2.0) => 2,
        Some(3.0) => 3,
        _ => return Err(CallError::raise("ERR RESP version must be 2 or 3.".to_owned())),
    };
    shared.resp.set(version);
    Ok(())
}

fn one_string(args: &MultiValue) -> Option<Vec<u8>> {
    match args.front() {
        Some(Value::String(text)) if args.len() == 1 => Some(text.as_bytes().to_vec()),
        _ => None,
    }
}

/// `redis.register_function(name, callback)`, or with one table of named arguments.
fn register(lua: &Lua, args: MultiValue, shared: &SharedState) -> mlua::Result<()> {
    let raise = |text: &str| Err(CallError::raise(format!("ERR {text}")));
    if !shared.loading.get() {
        return raise("redis.register_function can only be called on FUNCTION LOAD command");
    }
    let mut args = args.into_iter();
    let mut function = match (args.next(), args.next(), args.next()) {
        // The order of the arguments decides which of their errors is reported.
        (Some(Value::Table(named)), None, None)
            if shared.level.checks_table_order && super::fast_path::has_had_address_keys(&named) =>
        {
            return raise(&super::fast_path::why_unordered(&named));
        }
        (Some(Value::Table(named)), None, None) => match named_arguments(&named)? {
            Ok(function) => function,
            Err(text) => return raise(text),
        },
        (Some(Value::String(name)), Some(Value::Function(callback)), None) => {
            let name = name.to_string_lossy();
            RegisteredFunction { name, description: None, flags: Vec::new(), callback: Some(callback) }
        }
        (Some(Value::String(_)), Some(_), None) => {
            return raise("second argument to redis.register_function must be a function");
        }
        (Some(_), Some(_), None) => {
            return raise("first argument to redis.register_function must be a string");
        }
        (Some(_), None, None) => {
            return raise(
                "calling redis.register_function with a single argument is only applicable to Lua table \
                 (representing named arguments).",
            );
        }
        _ => return raise("wrong number of arguments to redis.register_function"),
    };
    // Functions can share one long description or list of flags, and each name is compared with all others.
    let compared = function.name.len() * (1 + shared.registered.borrow().len() / 8);
    let copied = function.description.as_ref().map_or(0, String::len);
    shared.charge_actual(((compared + copied) / 8 + function.flags.len()) as u64)?;

    let is_name = |c: char| c.is_ascii_alphanumeric() || c == '_';
    if function.name.is_empty() || !function.name.chars().all(is_name) {
        return raise(
            "Library names can only contain letters, numbers, or underscores(_) and must be at least one \
             character long",
        );
    }
    if shared.registered.borrow().iter().any(|other| other.name.eq_ignore_ascii_case(&function.name)) {
        return raise("Function already exists in the library");
    }

    // Rust can refer to only about 8,000 Lua values at a time.
    if shared.level.keeps_callbacks_in_lua {
        let callbacks = shared.callbacks.take().map_or_else(|| lua.create_table(), Ok)?;
        shared.callbacks.replace(Some(callbacks.clone()));
        callbacks.raw_set(function.name.as_str(), function.callback.take())?;
    }
    shared.registered.borrow_mut().push(function);
    Ok(())
}

fn named_arguments(named: &Table) -> mlua::Result<Result<RegisteredFunction, &'static str>> {
    let (mut name, mut callback, mut description, mut flags) = (None, None, None, Vec::new());
    for pair in named.pairs::<Value, Value>() {
        let (key, value) = pair?;
        let Value::String(key) = key else {
            return Ok(Err("named argument key given to redis.register_function is not a string"));
        };
        match (&key.as_bytes()[..], value) {
            (b"function_name", Value::String(text)) => name = Some(text.to_string_lossy()),
            (b"function_name", _) => {
                return Ok(Err("function_name argument given to redis.register_function must be a string"));
            }
            (b"description", Value::String(text)) => description = Some(text.to_string_lossy()),
            (b"description", _) => {
                return Ok(Err("description argument given to redis.register_function must be a string"));
            }
            (b"callback", Value::Function(function)) => callback = Some(function),
            (b"callback", _) => {
                return Ok(Err("callback argument given to redis.register_function must be a function"));
            }
            (b"flags", Value::Table(list)) => {
                for flag in list.sequence_values::<Value>() {
                    match flag? {
                        Value::String(flag) if FLAGS.contains(&&*flag.to_string_lossy()) => {
                            flags.push(flag.to_string_lossy());
                        }
                        _ => return Ok(Err("unknown flag given")),
                    }
                }
            }
            (b"flags", _) => {
                return Ok(Err(
                    "flags argument to redis.register_function must be a table representing function flags",
                ));
            }
            _ => return Ok(Err("unknown argument given to redis.register_function")),
        }
    }
    let Some(name) = name else {
        return Ok(Err("redis.register_function must get a function name argument"));
    };
    let Some(callback) = callback else {
        return Ok(Err("redis.register_function must get a callback argument"));
    };
    Ok(Ok(RegisteredFunction { name, description, flags, callback: Some(callback) }))
}
