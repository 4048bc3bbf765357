//! The Lua interpreter: before each run as if it were new.
//!
//! What a script may see of others, of memory, of addresses and of the clock is taken away in `prelude.lua`. What it may
//! spend is counted here: instructions by a hook, and the work of library functions by `charge`, so that a script ends at
//! the same instruction on every node (R13).
//!
//! Memory is harder, because what an interpreter holds depends on all that ran in it before. So there are two kinds. One is
//! *shared* by all runs, and small: a run that outgrows it counts for nothing. It is done again in one that is made for it
//! *alone*, where memory is the same on every node at each step, and only there a run can hit the limit of the cluster.
//!
//! A value of Lua that Rust holds takes one of some thousands of places; whoever takes more of them panics. So whatever may be
//! many is taken one by one, and the prelude bounds the arguments of all functions of Rust.

use std::{
    cell::{Cell, RefCell},
    collections::BTreeMap,
    rc::Rc,
};

use mlua::{
    ChunkMode, Error, Function, HookTriggers, IntoLuaMulti, Lua, LuaOptions, MultiValue, StdLib, Table,
    Value, VmState,
};
use quorate_data::level::Behaviour;
use smallvec::SmallVec;

use super::{
    args,
    budget::Shared,
    calls::{Call, Replies, running},
    errors::{CallError, Failed, NO_MEMORY, Returned, error_value, outcome, place},
    libraries, redis,
    sha::Sha,
};

/// Instructions between two looks at the budget.
const STEP: u64 = 1_000;

/// Steps between two collections of garbage. They are the same on every node: tables with weak keys show them.
const COLLECT_STEPS: u64 = 2_000_000;

/// Most keys and arguments that are handed over as texts.
const TEXTS_MAX: usize = 4;

/// Most keys and arguments that are handed over one by one.
const WORDS_MAX: usize = 30;

/// What loading a library may spend, in instructions.
pub(super) const LOAD_STEPS_MAX: u64 = 50_000_000;

/// What a shared interpreter may hold, in bytes. One that a run has alone begins to collect garbage all the time when it holds more.
const SHARED_BYTES_MAX: usize = 64 << 20;

/// Garbage that runs may leave behind before it is collected, in bytes, or half of what is no garbage: little enough to stay in the
/// processor's cache, much enough that collecting takes little of the time.
const GARBAGE_BYTES_MIN: usize = 256 << 10;

/// What a run gets.
#[derive(Clone, Copy, Debug)]
pub struct Run {
    /// Its random numbers follow from it.
    pub seed: u64,
    /// What it may spend, in instructions.
    pub steps: u64,
    /// What it may allocate, in bytes.
    pub memory: usize,
}

/// What is to be run.
#[derive(Clone, Copy, Debug)]
pub(super) enum Work<'a> {
    /// A script, with KEYS and ARGV.
    Script { keys: &'a [&'a [u8]], args: &'a [&'a [u8]] },
    /// A function of a library, which remembers nothing of other calls.
    Function { library: Sha, name: &'a str, keys: &'a [&'a [u8]], args: &'a [&'a [u8]] },
    /// A library, to see what it registers.
    Library,
}

/// Takes what came of a run: a value, and whether it is meant for RESP3. If it cannot take a value it gets the error.
pub(crate) type Finish<'a> = dyn FnMut(Result<(&Value, bool), Failed>) -> mlua::Result<()> + 'a;

/// Why a source is refused.
#[derive(Debug)]
pub(super) enum NotCompiled {
    /// The compiler's message.
    Message(String),
    /// There is no room for it here.
    NoMemory,
}

/// See the module.
#[derive(Debug)]
pub(super) struct Vm {
    lua: Lua,
    run: Carrier,
    call: Carrier,
    load: Function,
    /// What is added to Lua (vendor/lua-src/lua-5.1.5/lguard.h), from level 6 on.
    guard: Option<Function>,
    /// Functions by their names of libraries that are as they were when they were loaded.
    loaded: BTreeMap<Sha, Table>,
    /// The function of them that was called last.
    last: Option<(Sha, String, Function)>,
    shared: Rc<Shared>,
    limit: Limit,
    watch: Rc<Watch>,
    /// Memory in use when there was no garbage.
    clean_bytes: usize,
}

/// What an interpreter may hold.
#[derive(Clone, Copy, Debug)]
pub(super) struct Limit {
    bytes: usize,
    /// A run that outgrows it is done again in another interpreter.
    pub(super) is_shared: bool,
}

impl Limit {
    /// From here on it holds.
    fn set(self, lua: &Lua) -> mlua::Result<()> {
        lua.set_memory_limit(self.bytes).map(drop)
    }

    /// Lifts the limit of an interpreter that is shared, for what Rust does there: with a limit `mlua` guards every step against it, which
    /// takes much of the time of a short run. What goes beyond it is noticed as soon as Lua goes on.
    pub(super) fn lift(self, lua: &Lua) -> mlua::Result<()> {
        if self.is_shared {
            lua.set_memory_limit(0)?;
        }
        Ok(())
    }

    /// Lets Lua run within the limit.
    fn held<T>(self, lua: &Lua, run: impl FnOnce() -> mlua::Result<T>) -> mlua::Result<T> {
        self.set(lua)?;
        let result = run();
        self.lift(lua)?;
        result
    }

    /// Lets Rust do something while Lua runs.
    pub(super) fn lifted<T>(self, lua: &Lua, run: impl FnOnce() -> mlua::Result<T>) -> mlua::Result<T> {
        self.lift(lua)?;
        let result = run();
        self.set(lua)?;
        result
    }
}

/// The functions of the prelude that carry something out.
#[derive(Debug)]
struct Carrier {
    /// With a table of keys and one of arguments.
    tables: Function,
    /// With the number of keys, the keys, and the arguments.
    words: Function,
    /// The same for one key and a few arguments, if there is a shorter way for that.
    short: Option<Function>,
}

impl Carrier {
    fn of(parts: &Table, name: &str) -> mlua::Result<Self> {
        Ok(Self {
            tables: parts.get(name)?,
            words: parts.get(format!("{name}_words"))?,
            short: parts.get(format!("{name}_short"))?,
        })
    }

    /// Hands over what is carried out with its keys and arguments. When they are in Lua, the limit holds.
    fn call(&self, lua: &Lua, limit: Limit, code: &Function, words: &Words<'_>) -> mlua::Result<Returned> {
        let (texts, count) = (words.texts(), words.keys.len());
        let function = match &self.short {
            Some(short) if texts.is_some() && count == 1 => short,
            _ => &self.words,
        };
        let held = Held::again(limit);
        // Text is handed over without a place being taken for each word.
        let returned = match texts.as_deref() {
            Some([]) => function.call((code, count, held)),
            Some(&[a]) => function.call((code, count, a, held)),
            Some(&[a, b]) => function.call((code, count, a, b, held)),
            Some(&[a, b, c]) => function.call((code, count, a, b, c, held)),
            Some(&[a, b, c, d]) => function.call((code, count, a, b, c, d, held)),
            _ if words.len() <= WORDS_MAX => {
                function.call((code, count, Held { limit: Some(limit), values: words.strings(lua)? }))
            }
            _ => {
                let (keys, args) = (table_of(lua, words.keys)?, table_of(lua, words.args)?);
                self.tables.call((code, keys, args, held))
            }
        };
        limit.lift(lua)?;
        returned
    }
}

/// Keys and arguments.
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

    /// If there are few of them, and all are texts.
    fn texts(&self) -> Option<SmallVec<[&'a str; TEXTS_MAX]>> {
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

/// The last of what is handed over to Lua. From here on the limit holds.
#[derive(Default)]
pub(super) struct Held {
    limit: Option<Limit>,
    values: MultiValue,
}

impl Held {
    /// Nothing more is handed over, and the limit holds again.
    pub(super) fn again(limit: Limit) -> Self {
        Self { limit: Some(limit), values: MultiValue::new() }
    }
}

impl IntoLuaMulti for Held {
    fn into_lua_multi(self, lua: &Lua) -> mlua::Result<MultiValue> {
        if let Some(limit) = self.limit {
            limit.set(lua)?;
        }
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
    /// An interpreter for all runs.
    pub(super) fn shared(level: &'static Behaviour) -> Self {
        Self::new(true, SHARED_BYTES_MAX, level)
    }

    /// An interpreter for one run that may hold so many bytes.
    pub(super) fn alone(memory: usize, level: &'static Behaviour) -> Self {
        Self::new(false, memory, level)
    }

    fn new(is_shared: bool, memory: usize, level: &'static Behaviour) -> Self {
        Self::try_new(is_shared, memory, level).expect("the prelude runs everywhere alike")
    }

    fn try_new(is_shared: bool, memory: usize, level: &'static Behaviour) -> mlua::Result<Self> {
        let libraries = StdLib::STRING | StdLib::TABLE | StdLib::MATH;
        let lua = Lua::new_with(libraries, LuaOptions::default())?;
        let shared = Rc::new(Shared::new(is_shared, level));
        shared.begin(0, LOAD_STEPS_MAX);
        args::prepare(&lua)?;
        let limit = Limit { bytes: memory, is_shared };
        let native = native(&lua, &shared, limit)?;
        let prelude = match (level.guards_scripts, is_shared) {
            (true, true) => concat!(include_str!("prelude.lua"), include_str!("shared.lua")),
            (true, false) => concat!(include_str!("prelude.lua"), include_str!("alone.lua")),
            (false, _) => include_str!("prelude5.lua"),
        };
        let prelude = lua.load(prelude).set_name("=prelude").into_function()?;
        let parts: Table = prelude.call(native)?;
        lua.set_globals(parts.get("globals")?)?;
        let mut vm = Self {
            run: Carrier::of(&parts, "run")?,
            call: Carrier::of(&parts, "call")?,
            load: parts.get("load")?,
            guard: parts.get("guard")?,
            loaded: BTreeMap::new(),
            last: None,
            watch: Rc::new(Watch::new(shared.clone(), limit)),
            lua,
            shared,
            limit,
            clean_bytes: 0,
        };
        drop(parts);
        vm.collect();
        Ok(vm)
    }

    /// Compiles a script; `name` is where errors say they come from.
    pub(super) fn compile(&self, code: &[u8], name: &str) -> Result<Function, NotCompiled> {
        let chunk = self.lua.load(code).set_name(format!("@{name}")).set_mode(ChunkMode::Text);
        self.limit.held(&self.lua, || chunk.into_function()).map_err(|error| match error {
            Error::MemoryError(_) => NotCompiled::NoMemory,
            Error::SyntaxError { message, .. } if message.contains(NO_MEMORY) => NotCompiled::NoMemory,
            Error::SyntaxError { message, .. } => NotCompiled::Message(message),
            error => NotCompiled::Message(error.to_string()),
        })
    }

    /// Carries out what `code` was compiled to. False: it has outgrown this interpreter, and must be done again in one of its own.
    pub(super) fn run(
        &mut self,
        code: &Function,
        work: Work<'_>,
        run: Run,
        replies: &mut Replies,
        call: &mut Call<'_>,
        finish: &mut Finish<'_>,
    ) -> bool {
        self.shared.begin(run.seed, run.steps);
        let returned = running(replies, call, || {
            self.watch()?;
            self.carry_out(code, work, run)
        });
        self.finish(outcome(returned), finish);
        let garbage_max = GARBAGE_BYTES_MIN.max(self.clean_bytes / 2);
        if self.limit.is_shared && self.lua.used_memory() > self.clean_bytes + garbage_max {
            self.collect();
        }
        !self.shared.has_outgrown()
    }

    fn carry_out(&mut self, code: &Function, work: Work<'_>, run: Run) -> mlua::Result<Returned> {
        let (library, name, keys, args) = match work {
            Work::Script { keys, args } => {
                return self.run.call(&self.lua, self.limit, code, &Words { keys, args });
            }
            Work::Library => return self.load_library(code),
            Work::Function { library, name, keys, args } => (library, name, keys, args),
        };
        if let Some(guard) = self.guard.clone() {
            return self.call_loaded(code, library, name, &Words { keys, args }, run, &guard);
        }
        let loaded = self.load_library(code)?;
        if !loaded.0 {
            return Ok(loaded);
        }
        let function = self.registered().into_iter().find(|function| function.name == name);
        let function = function.ok_or_else(|| CallError::raise("ERR Function not found".to_owned()))?;
        self.call.call(&self.lua, self.limit, &function.callback, &Words { keys, args })
    }

    /// Calls a function of a library that is loaded once, however many functions it has: it is loaded again only after a call that has changed
    /// something of it. What loading takes counts for no call, because not every node has to do it.
    fn call_loaded(
        &mut self,
        code: &Function,
        library: Sha,
        name: &str,
        words: &Words<'_>,
        run: Run,
        guard: &Function,
    ) -> mlua::Result<Returned> {
        if self.last.as_ref().is_none_or(|(last, ..)| *last != library) && !self.loaded.contains_key(&library)
        {
            self.shared.begin(run.seed, LOAD_STEPS_MAX);
            let loaded = self.load_library(code)?;
            if !loaded.0 {
                return Ok(loaded);
            }
            let functions = self.lua.create_table()?;
            for function in self.registered() {
                functions.raw_set(function.name, function.callback)?;
            }
            guard.call::<bool>("settle")?;
            self.loaded.insert(library, functions);
            self.shared.begin(run.seed, run.steps);
            self.watch()?;
        }
        if !matches!(&self.last, Some((last, function, _)) if *last == library && function == name) {
            self.last = None;
            let function = self.loaded[&library].raw_get::<Option<Function>>(name)?;
            let function = function.ok_or_else(|| CallError::raise("ERR Function not found".to_owned()))?;
            self.last = Some((library, name.to_owned(), function));
        }
        let (_, _, function) = self.last.as_ref().expect("it was looked up");
        let returned = self.call.call(&self.lua, self.limit, function, words);
        if guard.call::<bool>("touched").unwrap_or(true) {
            self.loaded.remove(&library);
            self.last = None;
        }
        returned
    }

    fn load_library(&self, library: &Function) -> mlua::Result<Returned> {
        self.shared.loading.set(true);
        let loaded = self.limit.held(&self.lua, || self.load.call(library));
        self.shared.loading.set(false);
        loaded
    }

    /// What the last library has registered.
    pub(super) fn registered(&self) -> Vec<redis::Registered> {
        std::mem::take(&mut *self.shared.registered.borrow_mut())
    }

    /// What the last run has spent; the same on every node.
    pub(super) fn steps(&self) -> u64 {
        self.shared.spent_everywhere()
    }

    /// What the last run has said to the log.
    pub(super) fn lines(&self) -> &RefCell<super::log::Lines> {
        &self.shared.lines
    }

    /// Hands the result out, unless this run counts for nothing.
    fn finish(&self, value: Result<Value, Failed>, finish: &mut Finish<'_>) {
        let failed = match value {
            Ok(_) if self.shared.has_outgrown() => return,
            Ok(value) => {
                let resp3 = self.shared.resp.get() == 3;
                match finish(Ok((&value, resp3))) {
                    Ok(()) => return,
                    Err(error) => Failed::of(&error),
                }
            }
            Err(failed) => failed,
        };
        if failed.is_no_memory() {
            self.shared.outgrow();
        }
        if !self.shared.has_outgrown() {
            finish(Err(failed)).expect("an error is always taken");
        }
    }

    /// Frees all garbage.
    fn collect(&mut self) {
        collect(&self.lua, self.limit).expect("nothing has a finalizer that fails");
        self.clean_bytes = self.lua.used_memory();
        self.limit.lift(&self.lua).expect("the allocator is ours");
    }

    /// Bytes that are in use when nothing runs, as of the last collection.
    pub(super) fn clean_bytes(&self) -> usize {
        self.clean_bytes
    }

    /// Counts the instructions of the next run, from 0.
    fn watch(&self) -> mlua::Result<()> {
        let step = u32::try_from(STEP).expect("a small number");
        self.watch.collect_at.set(COLLECT_STEPS);
        let watch = self.watch.clone();
        self.lua.set_global_hook(HookTriggers::new().every_nth_instruction(step), move |lua, _| {
            watch.step(lua)?;
            Ok(VmState::Continue)
        })
    }
}

/// What is done every [`STEP`] instructions.
#[derive(Debug)]
struct Watch {
    shared: Rc<Shared>,
    limit: Limit,
    /// Steps at which garbage is to be collected next.
    collect_at: Cell<u64>,
    /// Garbage is collected all the time.
    collects: Cell<bool>,
}

impl Watch {
    fn new(shared: Rc<Shared>, limit: Limit) -> Self {
        Self { shared, limit, collect_at: Cell::new(COLLECT_STEPS), collects: Cell::new(false) }
    }

    fn step(&self, lua: &Lua) -> mlua::Result<()> {
        self.shared.charge(STEP)?;
        if self.shared.spent() >= self.collect_at.get() {
            self.collect_at.set(self.shared.spent() + COLLECT_STEPS);
            collect(lua, self.limit)?;
            if self.shared.level.guards_scripts && !self.limit.is_shared {
                // All that is in use was looked at.
                self.shared.charge_alone(lua.used_memory() as u64 / 64)?;
            }
            if self.collects.get() {
                lua.gc_restart();
            }
        }
        if !self.limit.is_shared && !self.collects.get() && lua.used_memory() > SHARED_BYTES_MAX {
            self.collects.set(true);
            lua.gc_restart();
        }
        Ok(())
    }
}

/// Frees all garbage of an interpreter with this limit.
fn collect(lua: &Lua, limit: Limit) -> mlua::Result<()> {
    // It may be full to the last byte, and this takes some.
    lua.set_memory_limit(0)?;
    let collected = lua.gc_collect();
    limit.set(lua)?;
    // A collection starts the automatic ones, which come when memory says so: not at the same step everywhere.
    lua.gc_stop();
    collected
}

/// What the prelude needs of Rust.
fn native(lua: &Lua, shared: &Rc<Shared>, limit: Limit) -> mlua::Result<Table> {
    let native = lua.create_table()?;
    let charged = shared.clone();
    native.set("charge", lua.create_function(move |_, steps: f64| charged.charge(steps.max(0.0) as u64))?)?;
    let ended = shared.clone();
    native.set("check", lua.create_function(move |_, ()| ended.charge(0))?)?;
    let full = shared.clone();
    native.set(
        "no_memory",
        lua.create_function(move |_, ()| {
            full.outgrow();
            full.charge(0)
        })?,
    )?;
    native.set("null", Value::NULL)?;
    native.set("place", lua.create_function(|lua, ()| Ok(place(lua)))?)?;
    native.set(
        "error_of",
        lua.create_function(|lua, error: Value| match error {
            Value::Error(error) => error_value(lua, &error),
            other => Ok(other),
        })?,
    )?;
    native.set("loadstring", lua.create_function(load_string)?)?;
    // Processor time differs from node to node: a script sees none pass.
    native.set("clock", lua.create_function(|_, ()| Ok(0.0))?)?;
    native.set("redis", redis::table(lua, shared, limit)?)?;
    native.set("math", super::math::functions(lua, shared)?)?;
    native.set("string", libraries::string_functions(lua, shared)?)?;
    native.set("libraries", libraries::tables(lua, shared, limit.bytes)?)?;
    Ok(native)
}

fn load_string(
    lua: &Lua,
    (code, name, globals): (mlua::String, Option<String>, Table),
) -> mlua::Result<(Option<Function>, Option<String>)> {
    let name = name.unwrap_or_else(|| "=(loadstring)".to_owned());
    let code = code.as_bytes();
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
    use quorate_data::level::{NEWEST, OLDEST, behaviour};

    use super::*;

    /// Instructions of Lua that are carried out in all, and before the script or the function has begun.
    fn instructions(vm: &Vm, carrier: &Carrier, keys: usize, args: usize) -> (u64, u64) {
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
        set.expect("it can be set");
        let words = Words { keys: &vec![&b"key"[..]; keys], args: &vec![&b"argument"[..]; args] };
        let returned = carrier.call(&vm.lua, vm.limit, &code, &words);
        assert!(matches!(returned, Ok((true, Value::Number(_) | Value::Integer(_)))), "{returned:?}");
        (counts.0.get(), counts.1.get().expect("it has run"))
    }

    /// What a run may spend counts from there on, in all versions of this program alike.
    #[test]
    fn beginning_takes_as_many_steps_as_ever() {
        // Keys, arguments, and the instructions before a script and before a function, and before that at level 5.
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
                for vm in [Vm::shared(behaviour(level)), Vm::alone(64 << 20, behaviour(level))] {
                    let case = format!("{keys} keys, {args} arguments, level {level}, {:?}", vm.limit);
                    for (carrier, before) in [&vm.run, &vm.call].into_iter().zip(before) {
                        // Three more: two of the script, and the end of what has called it.
                        assert_eq!(instructions(&vm, carrier, keys, args), (before + 3, before), "{case}");
                    }
                }
            }
        }
    }

    /// What a script returns or is told, and what it has spent.
    fn result(vm: &mut Vm, source: &str) -> (String, u64) {
        let code = vm.compile(source.as_bytes(), "user_script").expect("it compiles");
        let mut call = |words: &[&[u8]], _: &Shared, out: &mut Vec<u8>| match words[0] {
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
        let run = Run { seed: 0, steps: 1_000_000, memory: 64 << 20 };
        vm.run(&code, work, run, &mut replies, &mut call, &mut |result| {
            text = match result {
                Ok((Value::String(string), _)) => format!("{:?}", string.as_bytes()),
                Ok((value, _)) => format!("{value:?}"),
                Err(failed) => format!("{failed:?}"),
            };
            Ok(())
        });
        (text, vm.shared.spent())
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
            let (mut shared, mut alone) =
                (Vm::shared(behaviour(level)), Vm::alone(64 << 20, behaviour(level)));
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
                        result(&mut alone, &source),
                        "{call}, level {level}"
                    );
                }
            }
        }
    }
}
