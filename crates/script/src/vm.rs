//! The sandboxed Lua state. To each run it appears as if it were new.
//!
//! `prelude.lua` hides other runs, memory usage, addresses and the clock from scripts. This module meters
//! their work: a hook counts instructions, and library functions call `charge`. A script that exceeds its
//! budget therefore stops at the same instruction on every node (R13).
//!
//! Memory is harder to limit deterministically, because the usage of an interpreter depends on everything
//! that has run in it. There are therefore two kinds of interpreter. The *shared* one serves all runs and has
//! a small limit. A run that outgrows it is discarded and repeated in a fresh, *dedicated* interpreter, where
//! memory usage is the same on every node at each step. Only there can a run hit the cluster's memory limit
//! for scripts.
//!
//! Each Lua value that Rust holds uses one of a few thousand `mlua` reference slots, and `mlua` panics when
//! they run out. Collections are therefore processed one element at a time, and the prelude bounds the
//! arguments of all Rust functions.

use std::{cell::RefCell, collections::BTreeMap, rc::Rc};

use mlua::{
    ChunkMode, Error, Function, HookTriggers, IntoLuaMulti, Lua, LuaOptions, MultiValue, StdLib, Table,
    Value, VmState,
};
use quorate_data::level::Behaviour;
use smallvec::SmallVec;

use super::{
    args,
    budget::{SharedState, UNPROTECTED_WORDS_MAX},
    calls::{Call, Replies, Running, running},
    collector::{LARGE_RUN_BYTES, TRAVERSED_BYTES_PER_STEP, collect, collect_if_due},
    errors::{CallError, NO_MEMORY, Returned, ScriptError, ScriptValue, error_value, location, outcome},
    fast_path::{MainThread, forget_stack_overflow},
    libraries, redis,
    sha::Sha,
};

/// The number of instructions between two budget checks.
const STEP: u64 = 1_000;

/// Up to this many keys and arguments are passed as `&str`, which needs no reference slots.
const TEXTS_MAX: usize = 4;

/// Up to this many keys and arguments are passed individually instead of in tables.
const WORDS_MAX: usize = 30;

/// The steps for each byte that `loadstring` compiles.
const COMPILED_BYTE_STEPS: u64 = 2;

/// The step budget for loading a library.
pub(super) const LOAD_STEPS_MAX: u64 = 50_000_000;

/// The memory limit of the shared interpreter, in bytes.
///
/// Where a run outgrows it differs between nodes. So a dedicated interpreter must repeat the run that far
/// without any difference. It behaves differently from [`LARGE_RUN_BYTES`] on, which is also its smallest
/// limit, and it needs a little more memory for the same run.
const SHARED_BYTES_MAX: usize = LARGE_RUN_BYTES / 2;

/// Garbage left by earlier runs is collected once it exceeds both this size and half of the live memory. That
/// is small enough to stay in the CPU cache, and large enough to keep collections cheap.
const GARBAGE_BYTES_MIN: usize = 256 << 10;

/// The seed and the limits of a run.
#[derive(Clone, Copy, Debug)]
pub struct RunOptions {
    /// The seed of `math.random`.
    pub seed: u64,
    /// The step budget. One Lua instruction is one step.
    pub steps: u64,
    /// The memory limit, in bytes.
    pub memory: usize,
}

/// The kind of run.
#[derive(Clone, Copy, Debug)]
pub(super) enum Work<'a> {
    /// A script, with KEYS and ARGV.
    Script { keys: &'a [&'a [u8]], args: &'a [&'a [u8]] },
    /// A library function. It keeps no state between calls.
    Function { library: Sha, name: &'a str, keys: &'a [&'a [u8]], args: &'a [&'a [u8]] },
    /// The loading of a library, to collect the functions that it registers.
    Library,
}

/// Receives the result of a run: a value and whether the script selected RESP3, or an error. If it rejects
/// the value, it is called again with the resulting error.
pub(crate) type Finish<'a> = dyn FnMut(Result<(ScriptValue<'_>, bool), ScriptError>) -> mlua::Result<()> + 'a;

/// The reason why compilation failed.
#[derive(Debug)]
pub(super) enum CompileError {
    /// The compiler's message.
    Message(String),
    /// The interpreter ran out of memory.
    NoMemory,
}

/// A sandboxed Lua state, either shared or dedicated to one run.
#[derive(Debug)]
pub(super) struct Vm {
    /// Set if the interpreter has fast paths.
    main_thread: Option<MainThread>,
    lua: Lua,
    run: EntryPoints,
    call: EntryPoints,
    load: Function,
    /// Quorate's extension of Lua (crates/script/lua/lguard.h). Set from cluster version 6 on.
    guard: Option<Function>,
    /// The functions, by name, of each library that is unmodified since it was loaded.
    loaded: BTreeMap<Sha, Table>,
    /// The function from `loaded` that was called last.
    last: Option<(Sha, String, Function)>,
    shared: Rc<SharedState>,
    limit: MemoryLimit,

    /// The memory in use after the last garbage collection.
    clean_bytes: usize,
}

/// The memory limit of an interpreter.
#[derive(Clone, Copy, Debug)]
pub(super) struct MemoryLimit {
    bytes: usize,
    /// Whether this is the shared interpreter. A run that outgrows it is repeated in a dedicated one.
    pub(super) is_shared: bool,
}

impl MemoryLimit {
    /// Enables the limit.
    pub(super) fn set(self, lua: &Lua) -> mlua::Result<()> {
        lua.set_memory_limit(self.bytes).map(drop)
    }

    /// Disables the limit of the shared interpreter while Rust code uses it. With a limit, `mlua` protects
    /// every operation against allocation failure, which dominates the time of a short run. Any excess is
    /// detected as soon as Lua resumes.
    pub(super) fn lift(self, lua: &Lua) -> mlua::Result<()> {
        if self.is_shared {
            lua.set_memory_limit(0)?;
        }
        Ok(())
    }

    /// Whether Rust code has allocated beyond the limit while it was lifted. Lua would notice that only when
    /// it next allocates.
    pub(super) fn is_exceeded(self, lua: &Lua) -> bool {
        lua.used_memory() > self.bytes
    }

    /// Enables the limit for the duration of `run`.
    fn enforced<T>(self, lua: &Lua, run: impl FnOnce() -> mlua::Result<T>) -> mlua::Result<T> {
        self.set(lua)?;
        let result = run();
        self.lift(lua)?;
        result
    }

    /// Lifts the limit for the duration of `run`, which is Rust code called from Lua.
    pub(super) fn lifted<T>(self, lua: &Lua, run: impl FnOnce() -> mlua::Result<T>) -> mlua::Result<T> {
        self.lift(lua)?;
        let result = run();
        self.set(lua)?;
        result
    }
}

/// The prelude's entry points for running a script or calling a function.
#[derive(Debug)]
struct EntryPoints {
    /// Takes a table of keys and a table of arguments.
    tables: Function,
    /// Takes the number of keys, then the keys and the arguments individually.
    words: Function,
    /// An optional fast path of `words`, for one key and few arguments.
    short: Option<Function>,
}

impl EntryPoints {
    fn of(parts: &Table, name: &str) -> mlua::Result<Self> {
        Ok(Self {
            tables: parts.get(name)?,
            words: parts.get(format!("{name}_words"))?,
            short: parts.get(format!("{name}_short"))?,
        })
    }

    /// Calls `code` with its keys and arguments. The memory limit is enabled once they have been passed to
    /// Lua.
    fn call(
        &self,
        (lua, limit): (&Lua, MemoryLimit),
        main_thread: Option<&mut MainThread>,
        code: &Function,
        words: &Words<'_>,
    ) -> mlua::Result<Returned> {
        let (texts, count) = (words.texts(), words.keys.len());
        let function = match &self.short {
            Some(short) if texts.is_some() && count == 1 => short,
            _ => &self.words,
        };
        if let Some(main_thread) = main_thread.filter(|_| words.len() <= WORDS_MAX) {
            return main_thread.call((lua, limit), [function, code], [words.keys, words.args]);
        }
        let restorer = LimitRestorer::again(limit);
        // A `&str` is passed without using a reference slot.
        let returned: mlua::Result<(bool, Value)> = match texts.as_deref() {
            Some([]) => function.call((code, count, restorer)),
            Some(&[a]) => function.call((code, count, a, restorer)),
            Some(&[a, b]) => function.call((code, count, a, b, restorer)),
            Some(&[a, b, c]) => function.call((code, count, a, b, c, restorer)),
            Some(&[a, b, c, d]) => function.call((code, count, a, b, c, d, restorer)),
            _ if words.len() <= WORDS_MAX => {
                function.call((code, count, LimitRestorer { limit, values: words.strings(lua)? }))
            }
            _ => {
                let (keys, args) = (table_of(lua, words.keys)?, table_of(lua, words.args)?);
                self.tables.call((code, keys, args, restorer))
            }
        };
        limit.lift(lua)?;
        returned.map(Returned::from)
    }
}

/// The keys and the arguments of a run.
struct Words<'a> {
    keys: &'a [&'a [u8]],
    args: &'a [&'a [u8]],
}

impl<'a> Words<'a> {
    fn len(&self) -> usize {
        self.keys.len() + self.args.len()
    }

    fn all(&self) -> impl Iterator<Item = &'a [u8]> {
        self.keys.iter().chain(self.args).copied()
    }

    /// The keys and arguments as `&str`, if there are few and all are valid UTF-8.
    fn texts(&self) -> Option<SmallVec<&'a str, TEXTS_MAX>> {
        let mut texts = SmallVec::new();
        if self.len() > TEXTS_MAX {
            return None;
        }
        for words in [self.keys, self.args] {
            for word in words {
                texts.push(str::from_utf8(word).ok()?);
            }
        }
        Some(texts)
    }

    fn strings(&self, lua: &Lua) -> mlua::Result<MultiValue> {
        self.all().map(|word| lua.create_string(word).map(Value::String)).collect()
    }
}

/// The last values passed to Lua. Converting them enables the memory limit.
struct LimitRestorer {
    limit: MemoryLimit,
    values: MultiValue,
}

impl LimitRestorer {
    /// Passes no values, and only enables the limit again.
    fn again(limit: MemoryLimit) -> Self {
        Self { limit, values: MultiValue::new() }
    }
}

impl IntoLuaMulti for LimitRestorer {
    fn into_lua_multi(self, lua: &Lua) -> mlua::Result<MultiValue> {
        self.limit.set(lua)?;
        Ok(self.values)
    }
}

fn table_of(lua: &Lua, strings: &[&[u8]]) -> mlua::Result<Table> {
    let table = lua.create_table_with_capacity(strings.len(), 0)?;
    for (i, string) in strings.iter().enumerate() {
        table.raw_set(i + 1, lua.create_string(string)?)?;
    }
    Ok(table)
}

impl Vm {
    /// Creates the shared interpreter.
    pub(super) fn shared(level: &'static Behaviour) -> Self {
        let bytes = if level.charges_commands { SHARED_BYTES_MAX } else { LARGE_RUN_BYTES };
        Self::new(true, bytes, level)
    }

    /// Creates a dedicated interpreter for one run, with a limit of `memory` bytes.
    pub(super) fn dedicated(memory: usize, level: &'static Behaviour) -> Self {
        Self::new(false, memory, level)
    }

    fn new(is_shared: bool, memory: usize, level: &'static Behaviour) -> Self {
        Self::try_new(is_shared, memory, level).expect("the prelude always loads")
    }

    fn try_new(is_shared: bool, memory: usize, level: &'static Behaviour) -> mlua::Result<Self> {
        let libraries = StdLib::STRING | StdLib::TABLE | StdLib::MATH;
        let lua = Lua::new_with(libraries, LuaOptions::default())?;
        if level.bounds_lua_collisions {
            super::fast_path::guard_hashes(&lua)?;
        }
        let shared = Rc::new(SharedState::new(is_shared, level));
        shared.begin(0, LOAD_STEPS_MAX);
        args::prepare(&lua)?;
        let limit = MemoryLimit { bytes: memory, is_shared };
        let native = native(&lua, &shared, limit)?;
        // An error can name a line of the prelude, so from cluster version 9 on both kinds have the same one.
        let prelude = match (level.isolates_scripts, is_shared) {
            _ if level.charges_actual_lua_work => {
                concat!(include_str!("prelude.lua"), include_str!("bounded.lua"), include_str!("shared.lua"))
            }
            (true, true) => concat!(include_str!("prelude.lua"), include_str!("shared.lua")),
            (true, false) => concat!(include_str!("prelude.lua"), include_str!("alone.lua")),
            (false, _) => include_str!("prelude5.lua"),
        };
        let prelude = lua.load(prelude).set_name("=prelude").into_function()?;
        let parts: Table = prelude.call(native)?;
        if level.checks_table_order {
            super::fast_path::guard_table_order(&lua)?;
        }
        if level.has_portable_numbers {
            super::fast_path::guard_numbers(&lua)?;
        }
        if level.charges_actual_lua_work {
            super::fast_path::guard_work(&lua)?;
        }
        lua.set_globals(parts.get("globals")?)?;
        let mut vm = Self {
            main_thread: shared.mirrors_dedicated().then(|| MainThread::of(&lua, &shared)).transpose()?,
            run: EntryPoints::of(&parts, "run")?,
            call: EntryPoints::of(&parts, "call")?,
            load: parts.get("load")?,
            guard: parts.get("guard")?,
            loaded: BTreeMap::new(),
            last: None,

            lua,
            shared,
            limit,
            clean_bytes: 0,
        };
        drop(parts);
        vm.collect();
        Ok(vm)
    }

    /// Compiles a script. `name` is the chunk name in error messages.
    pub(super) fn compile(&self, code: &[u8], name: &str) -> Result<Function, CompileError> {
        let chunk = self.lua.load(code).set_name(format!("@{name}")).set_mode(ChunkMode::Text);
        self.limit.enforced(&self.lua, || chunk.into_function()).map_err(|error| match error {
            Error::MemoryError(_) => CompileError::NoMemory,
            Error::SyntaxError { message, .. } if message.contains(NO_MEMORY) => CompileError::NoMemory,
            Error::SyntaxError { message, .. } => CompileError::Message(message),
            error => CompileError::Message(error.to_string()),
        })
    }

    /// Runs compiled code. Returns false if the run has outgrown this interpreter and must be repeated in a
    /// dedicated one.
    pub(super) fn run(
        &mut self,
        code: &Function,
        work: Work<'_>,
        run: RunOptions,
        replies: &mut Replies,
        call: &mut Call<'_>,
        finish: &mut Finish<'_>,
    ) -> bool {
        if let Work::Script { keys, args } | Work::Function { keys, args, .. } = work
            && keys.len() + args.len() > UNPROTECTED_WORDS_MAX
            && self.shared.mirrors_dedicated()
        {
            return false;
        }
        self.shared.begin(run.seed, run.steps);
        let (lua, shared) = (self.lua.clone(), self.shared.clone());
        let returned =
            running(Running { replies, call, lua: &lua, shared: &shared, limit: self.limit }, || {
                self.hook()?;
                self.execute(code, work, run)
            });
        shared.has_returned.set(true);
        let text = self.main_thread.as_ref().map_or(&[][..], |main_thread| &main_thread.text);
        self.finish(outcome(&returned, text), finish);
        drop(returned);
        let garbage_max = GARBAGE_BYTES_MIN.max(self.clean_bytes / 2);
        if self.limit.is_shared && self.lua.used_memory() > self.clean_bytes + garbage_max {
            self.collect();
        }
        !self.shared.has_outgrown()
    }

    fn execute(&mut self, code: &Function, work: Work<'_>, run: RunOptions) -> mlua::Result<Returned> {
        let (library, name, keys, args) = match work {
            Work::Script { keys, args } => {
                return self.run.call(
                    (&self.lua, self.limit),
                    self.main_thread.as_mut(),
                    code,
                    &Words { keys, args },
                );
            }
            Work::Library => return self.load_library(code).map(Returned::from),
            Work::Function { library, name, keys, args } => (library, name, keys, args),
        };
        if let Some(guard) = self.guard.clone() {
            return self.call_loaded(code, library, name, &Words { keys, args }, run, &guard);
        }
        let loaded = self.load_library(code)?;
        if !loaded.0 {
            return Ok(loaded.into());
        }
        let function = self.registered().into_iter().find(|function| function.name == name);
        let callback = function.and_then(|function| function.callback);
        let callback = callback.ok_or_else(|| CallError::raise("ERR Function not found".to_owned()))?;
        self.call.call((&self.lua, self.limit), self.main_thread.as_mut(), &callback, &Words { keys, args })
    }

    /// Calls a library function. The library is loaded once for all its functions, and again only after a
    /// call has modified its state. Loading is not charged to any call, because not every node has to do it.
    fn call_loaded(
        &mut self,
        code: &Function,
        library: Sha,
        name: &str,
        words: &Words<'_>,
        run: RunOptions,
        guard: &Function,
    ) -> mlua::Result<Returned> {
        if self.last.as_ref().is_none_or(|(last, ..)| *last != library) && !self.loaded.contains_key(&library)
        {
            self.shared.begin(run.seed, LOAD_STEPS_MAX);
            let loaded = self.load_library(code)?;
            if !loaded.0 {
                return Ok(loaded.into());
            }
            let functions = self.shared.callbacks.take().map_or_else(|| self.lua.create_table(), Ok)?;
            for function in self.registered() {
                if let Some(callback) = function.callback {
                    functions.raw_set(function.name, callback)?;
                }
            }
            guard.call::<bool>("settle")?;
            self.loaded.insert(library, functions);
            self.shared.begin(run.seed, run.steps);
            self.hook()?;
        }
        if !matches!(&self.last, Some((last, function, _)) if *last == library && function == name) {
            self.last = None;
            let function = self.loaded[&library].raw_get::<Option<Function>>(name)?;
            let function = function.ok_or_else(|| CallError::raise("ERR Function not found".to_owned()))?;
            self.last = Some((library, name.to_owned(), function));
        }
        let (_, _, function) = self.last.as_ref().expect("the function was just looked up");
        let returned = self.call.call((&self.lua, self.limit), self.main_thread.as_mut(), function, words);
        if guard.call::<bool>("touched").unwrap_or(true) {
            self.loaded.remove(&library);
            self.last = None;
        }
        returned
    }

    fn load_library(&self, library: &Function) -> mlua::Result<(bool, Value)> {
        self.shared.loading.set(true);
        let loaded = self.limit.enforced(&self.lua, || self.load.call(library));
        self.shared.loading.set(false);
        loaded
    }

    /// Takes the functions that the last loaded library has registered.
    pub(super) fn registered(&self) -> Vec<redis::RegisteredFunction> {
        std::mem::take(&mut *self.shared.registered.borrow_mut())
    }

    /// The steps spent by the last run. They are the same on every node.
    pub(super) fn steps(&self) -> u64 {
        self.shared.deterministic_steps()
    }

    /// The `redis.log` output of the last run.
    pub(super) fn lines(&self) -> &RefCell<super::log::LogBuffer> {
        &self.shared.lines
    }

    /// Passes the result to `finish`, unless the run has outgrown the interpreter.
    fn finish(&self, value: Result<ScriptValue<'_>, ScriptError>, finish: &mut Finish<'_>) {
        let failed = match value {
            Ok(_) if self.shared.has_outgrown() => return,
            Ok(value) => {
                let resp3 = self.shared.resp.get() == 3;
                match finish(Ok((value, resp3))) {
                    Ok(()) => return,
                    Err(error) => ScriptError::of(&error),
                }
            }
            Err(failed) => failed,
        };
        if failed.is_out_of_memory() {
            self.shared.outgrow();
        }
        if !self.shared.has_outgrown() {
            finish(Err(failed)).expect("the callback always accepts an error");
        }
    }

    /// Runs a full garbage collection.
    fn collect(&mut self) {
        collect(&self.lua, self.limit).expect("no finalizer can fail");
        self.clean_bytes = self.lua.used_memory();
        self.limit.lift(&self.lua).expect("the allocator supports memory limits");
    }

    /// The memory in use now.
    pub(super) fn used_bytes(&self) -> usize {
        self.lua.used_memory()
    }

    /// The memory in use after the last garbage collection between runs.
    pub(super) fn clean_bytes(&self) -> usize {
        self.clean_bytes
    }

    /// Installs the instruction hook, and restarts its count and the limit on nested calls for the next run.
    fn hook(&self) -> mlua::Result<()> {
        let step = u32::try_from(STEP).expect("a small number");
        self.shared.collector.begin();
        if self.shared.level.charges_commands {
            forget_stack_overflow(&self.lua, &self.shared)?;
        }
        if self.main_thread.as_ref().is_some_and(MainThread::restart_hook) {
            return Ok(());
        }
        let (shared, limit) = (self.shared.clone(), self.limit);
        self.lua.set_global_hook(HookTriggers::new().every_nth_instruction(step), move |lua, _| {
            on_hook(lua, &shared, limit).map(|()| VmState::Continue)
        })
    }
}

/// Charges the instructions since the last call of the hook, and collects garbage if that is due.
fn on_hook(lua: &Lua, shared: &SharedState, limit: MemoryLimit) -> mlua::Result<()> {
    let result = shared.charge(STEP).and_then(|()| collect_if_due(lua, shared, limit));

    // Below cluster version 9, traversing the result calls the hook. Nothing would catch an error there, so
    // Lua would abort the process.
    if shared.has_returned.get() {
        return Ok(());
    }
    // An error handler would run without the hook. `bounded.lua` skips it in a run that has ended.
    if result.is_err() && shared.level.charges_actual_lua_work {
        shared.exhaust();
    }
    result
}

/// The table of Rust functions and libraries that the prelude receives.
fn native(lua: &Lua, shared: &Rc<SharedState>, limit: MemoryLimit) -> mlua::Result<Table> {
    let native = lua.create_table()?;
    let charged = shared.clone();
    native.set("charge", lua.create_function(move |_, steps: f64| charged.charge(steps.max(0.0) as u64))?)?;
    let ended = shared.clone();
    native.set("check", lua.create_function(move |_, ()| ended.charge(0))?)?;
    if shared.level.charges_actual_lua_work {
        let ended = shared.clone();
        native.set("has_ended", lua.create_function(move |_, ()| Ok(ended.charge(0).is_err()))?)?;
    }
    let full = shared.clone();
    native.set(
        "no_memory",
        lua.create_function(move |lua, ()| {
            full.outgrow();
            // The operation that failed may have read a string or a table of any size.
            if full.level.charges_actual_lua_work {
                full.charge_dedicated(lua.used_memory() as u64 / TRAVERSED_BYTES_PER_STEP)?;
            }
            full.charge(0)
        })?,
    )?;
    native.set("null", Value::NULL)?;
    native.set("place", lua.create_function(|lua, ()| Ok(location(lua)))?)?;
    native.set(
        "error_of",
        lua.create_function(|lua, error: Value| match error {
            Value::Error(error) => error_value(lua, &error),
            other => Ok(other),
        })?,
    )?;
    let state = shared.clone();
    native.set("loadstring", lua.create_function(move |lua, args| load_string(lua, args, &state))?)?;
    // CPU time differs between nodes, so the clock that scripts see stands still.
    native.set("clock", lua.create_function(|_, ()| Ok(0.0))?)?;
    native.set("redis", redis::table(lua, shared, limit)?)?;
    native.set("math", super::math::functions(lua, shared)?)?;
    native.set("string", libraries::string_functions(lua, shared, limit.bytes)?)?;
    native.set("libraries", libraries::tables(lua, shared, limit.bytes)?)?;
    Ok(native)
}

fn load_string(
    lua: &Lua,
    (code, name, globals): (mlua::String, Option<String>, Table),
    shared: &SharedState,
) -> mlua::Result<(Option<Function>, Option<String>)> {
    let name = name.unwrap_or_else(|| "=(loadstring)".to_owned());
    let code = code.as_bytes();
    shared.charge_actual(code.len() as u64 * COMPILED_BYTE_STEPS + name.len() as u64 / 8)?;
    let chunk = lua.load(&code[..]).set_name(name).set_mode(ChunkMode::Text).set_environment(globals);
    match chunk.into_function() {
        Ok(function) => Ok((Some(function), None)),
        Err(error @ Error::MemoryError(_)) => Err(error),
        Err(Error::SyntaxError { message, .. }) if message.contains(NO_MEMORY) => {
            Err(Error::MemoryError(message))
        }
        Err(Error::SyntaxError { message, .. }) => Ok((None, Some(message))),
        Err(error) => Ok((None, Some(error.to_string()))),
    }
}

#[cfg(test)]
mod tests {
    use std::cell::Cell;

    use quorate_data::level::{NEWEST, OLDEST, behaviour};

    use super::*;

    /// Counts the Lua instructions of a trivial run: in total, and before the script or function starts.
    fn instructions(vm: &Vm, entry_points: &EntryPoints, keys: usize, args: usize) -> (u64, u64) {
        let code = vm.compile(b"local n = 1 return n", "user_script").expect("it compiles");
        let counts = Rc::new((Cell::new(0), Cell::new(None)));
        let counted = counts.clone();
        let each = HookTriggers::new().every_nth_instruction(1);
        let set = vm.lua.set_global_hook(each, move |_, frame| {
            let (all, before) = &*counted;
            if before.get().is_none() && frame.source().source.as_deref() == Some("@user_script") {
                before.set(Some(all.get()));
            }
            all.set(all.get() + 1);
            Ok(VmState::Continue)
        });
        set.expect("the hook can be set");
        let words = Words { keys: &vec![&b"key"[..]; keys], args: &vec![&b"argument"[..]; args] };
        let mut main_thread = vm
            .shared
            .mirrors_dedicated()
            .then(|| MainThread::of(&vm.lua, &vm.shared).expect("it has memory"));
        let returned = entry_points.call((&vm.lua, vm.limit), main_thread.as_mut(), &code, &words);
        assert!(
            matches!(returned, Ok(Returned::Value(true, Value::Number(_) | Value::Integer(_)))),
            "{returned:?}"
        );
        (counts.0.get(), counts.1.get().expect("the script has run"))
    }

    /// The prelude's instructions count towards the budget, so their number must be the same in every
    /// release.
    #[test]
    fn the_prelude_takes_the_same_steps_in_every_release() {
        // The numbers of keys and arguments, then the instructions before a script and before a function: at
        // the newest cluster version, and at version 5.
        let known = [
            (0, 0, [26, 32], [26, 29]),
            (0, 3, [26, 32], [26, 29]),
            (0, 9, [29, 35], [26, 29]),
            (1, 0, [22, 43], [22, 40]),
            (1, 1, [22, 43], [22, 40]),
            (1, 2, [22, 43], [22, 40]),
            (1, 3, [22, 43], [22, 40]),
            (1, 4, [22, 43], [22, 40]),
            (1, 9, [25, 48], [22, 40]),
            (2, 0, [37, 43], [37, 40]),
            (2, 2, [37, 43], [37, 40]),
            (2, 9, [42, 48], [37, 40]),
            (9, 2, [43, 49], [37, 40]),
            (20, 20, [12, 19], [12, 16]),
        ];
        for (keys, args, newest, oldest) in known {
            for (level, before) in [(NEWEST, newest), (OLDEST, oldest)] {
                for vm in [Vm::shared(behaviour(level)), Vm::dedicated(64 << 20, behaviour(level))] {
                    let case = format!("{keys} keys, {args} arguments, level {level}, {:?}", vm.limit);
                    for (entry_points, before) in [&vm.run, &vm.call].into_iter().zip(before) {
                        // Three more instructions: two in the script, and the return of its caller.
                        assert_eq!(
                            instructions(&vm, entry_points, keys, args),
                            (before + 3, before),
                            "{case}"
                        );
                    }
                }
            }
        }
    }

    /// The result or the error of a script, and the steps that it spent.
    fn result(vm: &mut Vm, source: &str) -> (String, u64) {
        let code = vm.compile(source.as_bytes(), "user_script").expect("it compiles");
        let mut call = |words: &[&[u8]], _: &SharedState, out: &mut Vec<u8>| match words[0] {
            b"list" => {
                out.extend(format!("*{}\r\n", words.len()).bytes());
                words.iter().for_each(|word| out.extend(format!(":{}\r\n", word.len()).bytes()));
            }
            b"echo" => {
                out.extend(format!("${}\r\n", words[1].len()).bytes());
                out.extend([words[1], b"\r\n"].concat());
            }
            reply => out.extend([reply, b"\r\n"].concat()),
        };
        let (mut replies, mut text) = (Replies::default(), String::new());
        let work = Work::Script { keys: &[b"key"], args: &[b"\xff", b"2"] };
        let run = RunOptions { seed: 0, steps: 1_000_000, memory: 64 << 20 };
        vm.run(&code, work, run, &mut replies, &mut call, &mut |result| {
            text = match result {
                Ok((ScriptValue::Text(text), _)) => format!("{text:?}"),
                Ok((ScriptValue::Lua(Value::String(string)), _)) => format!("{:?}", &*string.as_bytes()),
                Ok((ScriptValue::Lua(Value::Integer(n)), _)) => {
                    format!("{:?}", ScriptValue::Lua(&Value::Number(*n as f64)))
                }
                Ok((value, _)) => format!("{value:?}"),
                Err(failed) => format!("{failed:?}"),
            };
            Ok(())
        });
        (text, vm.shared.spent())
    }

    /// With Lua's own hash, these strings would share one chain. `pairs` shows it: such keys collide in a
    /// table, whose order then does not depend on them.
    #[test]
    fn every_byte_of_a_long_string_is_hashed() {
        let source = "local orders, count = {}, 0
            for first = 1, 20 do
                local t, order = {}, ''
                for i = 1, 8 do t[(100 * first + i + 1000) .. ('x'):rep(996)] = i end
                for _, i in pairs(t) do order = order .. i end
                if not orders[order] then orders[order], count = true, count + 1 end
            end
            return count";
        let orders = |level| result(&mut Vm::shared(behaviour(level)), source).0;
        let number = |n| format!("{:?}", ScriptValue::Lua(&Value::Number(n)));
        assert_eq!([orders(8), orders(9)], [number(1.0), number(20.0)]);
    }

    /// With Lua's own hash, these keys would share one chain in a table of 1,024 slots. `pairs` shows it: a
    /// chain takes the free slots in turn, so most keys follow their successor.
    #[test]
    fn number_keys_with_a_common_factor_do_not_collide_in_a_large_table() {
        let source = "local t, last, neighbors = {}, 0, 0
            for i = 1, 1000 do t[(1026 + i) * 1023] = i end
            for _, i in pairs(t) do
                if math.abs(i - last) == 1 then neighbors = neighbors + 1 end
                last = i
            end
            return neighbors > 400";
        let collides = |level| result(&mut Vm::shared(behaviour(level)), source).0.contains("true");
        assert_eq!([collides(8), collides(9)], [true, false]);
    }

    /// These bytes count towards `script-memory-max`, so they decide whether a script succeeds. A change of
    /// the prelude, of Lua or of `mlua` that alters them needs a new cluster version.
    #[test]
    fn a_dedicated_interpreter_uses_the_same_memory_in_every_build() {
        let known = [
            ("return 1", 79_065),
            ("local t = {} for i = 1, 1000 do t[i] = {i, tostring(i), function() return i end} end", 337_014),
            ("return {redis.call('list', 1, 2), redis.call('echo', ('x'):rep(2000))}", 96_950),
            (
                "return {redis.pcall('-ERR no'), pcall(redis.call, '-ERR no'), pcall(cjson.decode, '{')}",
                97_830,
            ),
            ("return cjson.encode(cjson.decode('{\"a\":[1,2,{\"b\":null}]}'))", 96_180),
            (
                "return {cmsgpack.unpack(cmsgpack.pack({1, 'a'})), struct.pack('>I2', 7), bit.tohex(9)}",
                95_616,
            ),
            ("return {('a b'):gsub('%a', string.upper), ('%5.2f'):format(1), redis.sha1hex('')}", 95_313),
            ("return coroutine.wrap(function() coroutine.yield(loadstring('return 1')()) end)()", 81_760),
        ];
        let measured = known.map(|(source, _)| {
            let mut vm = Vm::dedicated(64 << 20, behaviour(9));
            result(&mut vm, source);
            (source, vm.used_bytes())
        });
        assert_eq!(measured, known);
    }

    #[test]
    fn calls_are_the_same_in_both_kinds_of_interpreters() {
        let words = [
            "",
            "nil",
            "nil, nil",
            "nil, 'a'",
            "{}",
            "'a', nil",
            "'a', 'b', nil",
            "'a', 'b', 'c', 'd', nil",
            "'a', 'b', 'c', 'd', 'e', nil",
            "'a', 'b', 'c', 'd', {}",
            "'list'",
            "'list', 1, 2.5, 2^53",
            "'list', 1, 2, 3, 4",
            "'list', 1, 2, 3, 4, 5, 6, 7, 8, 9",
            "'echo', ''",
            "'echo', 'text'",
            "'echo', KEYS[1]",
            "'echo', ARGV[1]",
            "'echo', ARGV[1] .. ('x'):rep(2000)",
            "'echo', ('x'):rep(2000)",
            "':17'",
            "':9007199254740993'",
            "'+OK'",
            "'$-1'",
            "'-ERR no'",
            "unpack(many(7000))",
            "unpack(many(7600))",
        ];
        for level in OLDEST..=NEWEST {
            let (mut shared, mut dedicated) =
                (Vm::shared(behaviour(level)), Vm::dedicated(64 << 20, behaviour(level)));
            for words in words {
                for call in ["redis.call(W)", "redis.pcall(W)", "{pcall(redis.call, W)}"] {
                    let call = call.replace("W", words).replace(", )", ")");
                    let source = format!(
                        "local function many(n) local t = {{'list'}} for i = 2, n do t[i] = i end return t end
                        local result = {call}
                        if type(result) ~= 'table' then return result end
                        local texts = {{}}
                        for i, value in ipairs(result) do texts[i] = tostring(value) end
                        return table.concat(texts, ' ', 1, math.min(#texts, 20)) .. (result.ok or result.err or '')"
                    );
                    assert_eq!(
                        result(&mut shared, &source),
                        result(&mut dedicated, &source),
                        "{call}, level {level}"
                    );
                }
            }
        }
    }
}
