//! Script execution. A run starts in the shared interpreter, and is repeated in a dedicated one if it
//! outgrows that.

use std::collections::{BTreeMap, btree_map::Entry};

use mlua::Function;
use quorate_data::level::Behaviour;

use super::{
    ScriptError,
    budget::SharedState,
    calls::{Call, Replies},
    log::LogBuffer,
    redis::RegisteredFunction,
    sha::Sha,
    vm::{CompileError, Finish, LOAD_STEPS_MAX, RunOptions, Vm, Work},
};

/// The interpreter is replaced when it has cached more compiled sources than this.
const COMPILED_MAX: usize = 300;

/// The interpreter is replaced when it uses more memory than this after a garbage collection.
const CLEAN_BYTES_MAX: usize = 16 << 20;

/// The source code of a script or a function library.
#[derive(Clone, Copy, Debug)]
pub struct Code<'a> {
    /// The SHA-1 of the whole source.
    pub sha: Sha,
    /// The source without its shebang.
    pub text: &'a [u8],
    /// Whether this is a function library instead of a script.
    pub is_library: bool,
}

impl Code<'_> {
    /// The chunk name that appears in error messages.
    fn name(&self) -> &'static str {
        if self.is_library { "user_function" } else { "user_script" }
    }
}

/// An invocation of a script or a function.
#[derive(Clone, Copy, Debug)]
pub struct Invocation<'a> {
    /// The name of the library function to call, or `None` for a script.
    pub function: Option<&'a str>,
    /// `KEYS`
    pub keys: &'a [&'a [u8]],
    /// `ARGV`
    pub args: &'a [&'a [u8]],
}

impl<'a> Invocation<'a> {
    fn work(&self, library: Sha) -> Work<'a> {
        let (keys, args) = (self.keys, self.args);
        match self.function {
            Some(name) => Work::Function { library, name, keys, args },
            None => Work::Script { keys, args },
        }
    }
}

/// The cache of compiled code, keyed by `is_library` and the SHA-1.
type Compiled = BTreeMap<(bool, Sha), Function>;

/// The shared interpreter and its cache of compiled code.
#[derive(Debug)]
pub struct Interpreter {
    vm: Vm,
    compiled: Compiled,
    replies: Replies,
    level: &'static Behaviour,
    /// The steps spent by the last run.
    pub(super) steps: u64,
}

impl Interpreter {
    /// Creates a fresh interpreter.
    pub(super) fn new(level: &'static Behaviour) -> Self {
        Self {
            vm: Vm::shared(level),
            compiled: BTreeMap::new(),
            replies: Replies::default(),
            level,
            steps: 0,
        }
    }

    /// The steps spent by the last run, up to its budget. They are the same on every node.
    #[must_use]
    pub fn steps(&self) -> u64 {
        self.steps
    }

    /// The feature flags that the interpreter was created for.
    pub(super) fn level(&self) -> &'static Behaviour {
        self.level
    }

    /// Whether the interpreter has grown enough to be replaced.
    pub(super) fn is_full(&self) -> bool {
        self.compiled.len() > COMPILED_MAX || self.vm.clean_bytes() > CLEAN_BYTES_MAX
    }

    /// The memory of the Lua state, with its garbage.
    pub(super) fn memory_bytes(&self) -> usize {
        self.vm.used_bytes()
    }

    /// Compiles `code` ahead of a run.
    ///
    /// # Errors
    /// The compiler's message.
    pub fn compile(&mut self, code: &Code<'_>, memory: usize) -> Result<(), String> {
        match compiled(&self.vm, &mut self.compiled, code) {
            Ok(_) => Ok(()),
            Err(CompileError::Message(message)) => Err(message),
            Err(CompileError::NoMemory) => {
                compile_dedicated(&Vm::dedicated(memory, self.level), code).map(|_| ())
            }
        }
    }

    /// Runs a script or a function, and passes its result to `finish`. Its `redis.log` output is appended to
    /// `lines`.
    ///
    /// # Errors
    /// The compiler's message.
    pub fn run(
        &mut self,
        code: &Code<'_>,
        invocation: &Invocation<'_>,
        run: RunOptions,
        call: &mut Call<'_>,
        lines: Option<&mut LogBuffer>,
        finish: &mut Finish<'_>,
    ) -> Result<(), String> {
        let vm = self.execute(code, invocation.work(code.sha), run, call, finish)?;
        let vm = vm.as_deref().unwrap_or(&self.vm);
        self.steps = vm.steps();
        if let Some(lines) = lines {
            lines.append(&mut vm.lines().borrow_mut());
        }
        Ok(())
    }

    /// Loads a library and returns the functions that it registers. `steps` gets the steps that this has
    /// taken.
    ///
    /// # Errors
    /// The outer error is the compiler's message. The inner error is raised by the library.
    pub fn functions_of(
        &mut self,
        code: &Code<'_>,
        memory: usize,
        steps: &mut u64,
    ) -> Result<Result<Vec<RegisteredFunction>, ScriptError>, String> {
        let mut failed = None;
        let mut no_call = |_: &[&[u8]], _: &SharedState, _: &mut Vec<u8>| {};
        let run = RunOptions { seed: 0, steps: LOAD_STEPS_MAX, memory };
        let vm = self.execute(code, Work::Library, run, &mut no_call, &mut |result| {
            failed = result.err();
            Ok(())
        })?;
        let vm = vm.as_deref().unwrap_or(&self.vm);
        *steps = vm.steps();
        let registered = vm.registered();
        Ok(failed.map_or(Ok(registered), Err))
    }

    /// Runs `work`, and returns the dedicated interpreter if one was needed.
    fn execute(
        &mut self,
        code: &Code<'_>,
        work: Work<'_>,
        run: RunOptions,
        call: &mut Call<'_>,
        finish: &mut Finish<'_>,
    ) -> Result<Option<Box<Vm>>, String> {
        // A panic may have ended the last run.
        self.replies.clear();
        match compiled(&self.vm, &mut self.compiled, code) {
            Ok(function) => {
                if self.vm.run(function, work, run, &mut self.replies, call, finish) {
                    self.replies.clear();
                    return Ok(None);
                }
            }
            Err(CompileError::Message(message)) => return Err(message),
            Err(CompileError::NoMemory) => {}
        }
        self.replies.begin_replay();
        let mut dedicated = Vm::dedicated(run.memory, self.level);
        let function = compile_dedicated(&dedicated, code)?;
        let done = dedicated.run(&function, work, run, &mut self.replies, call, finish);
        assert!(done, "a run cannot outgrow a dedicated interpreter");
        debug_assert!(
            self.replies.is_replayed() || !self.level.charges_commands,
            "the number of commands that a run executes does not depend on the shared interpreter"
        );
        self.replies.clear();
        Ok(Some(Box::new(dedicated)))
    }
}

fn compiled<'a>(vm: &Vm, compiled: &'a mut Compiled, code: &Code<'_>) -> Result<&'a Function, CompileError> {
    match compiled.entry((code.is_library, code.sha)) {
        Entry::Occupied(known) => Ok(known.into_mut()),
        Entry::Vacant(free) => Ok(free.insert(vm.compile(code.text, code.name())?)),
    }
}

fn compile_dedicated(vm: &Vm, code: &Code<'_>) -> Result<Function, String> {
    vm.compile(code.text, code.name()).map_err(|error| match error {
        CompileError::Message(message) => message,
        CompileError::NoMemory => super::errors::NO_MEMORY.to_owned(),
    })
}

#[cfg(test)]
mod tests {
    use quorate_data::level::{NEWEST, behaviour};

    use super::*;

    const ENTRIES: usize = 5000;

    /// Runs a script with the smallest memory limit, and returns whether it succeeded and the number of its
    /// commands. `entries` is a command with a reply like that of XRANGE. The shared interpreter already
    /// holds a script of `held_bytes`.
    fn run(source: &str, steps: u64, held_bytes: usize) -> (bool, usize) {
        fn code(text: &str) -> Code<'_> {
            Code { sha: Sha::of(text.as_bytes()), text: text.as_bytes(), is_library: false }
        }
        let options = RunOptions { seed: 0, steps, memory: 64 << 20 };
        let mut interpreter = Interpreter::new(behaviour(NEWEST));
        interpreter.compile(&code(&format!("return '{}'", "x".repeat(held_bytes))), options.memory).unwrap();

        let entry = |n| format!("*2\r\n$6\r\n{n:06}\r\n*2\r\n$1\r\na\r\n$1\r\nb\r\n");
        let entries = format!("*{ENTRIES}\r\n") + &String::from_iter((0..ENTRIES).map(entry));
        let (mut has_succeeded, mut commands) = (false, 0);
        let mut call = |words: &[&[u8]], shared: &SharedState, out: &mut Vec<u8>| {
            commands += 1;
            if words[0] == b"entries" {
                _ = shared.charge(80 * ENTRIES as u64);
                out.extend(entries.bytes());
            } else {
                out.extend(b":1\r\n");
            }
        };
        let invocation = Invocation { function: None, keys: &[], args: &[] };
        let ran = interpreter.run(&code(source), &invocation, options, &mut call, None, &mut |result| {
            has_succeeded = result.is_ok();
            Ok(())
        });
        ran.unwrap();
        (has_succeeded, commands)
    }

    fn assert_ends_after_the_same_commands(source: &str) {
        let [fresh, used] = [0, 10 << 20].map(|held_bytes| run(source, 20_000_000, held_bytes));
        assert!(fresh == used && !fresh.0, "{source}: {fresh:?}, {used:?}");
    }

    #[test]
    fn a_run_ends_at_a_limit_after_the_same_commands_whatever_the_interpreter_holds() {
        assert_ends_after_the_same_commands(
            "local kept = {} for i = 1, 100 do
                redis.call('entries')
                local rows = {} for j = 1, 15000 do rows[j] = {j} end
                kept[i] = rows
                redis.call('set')
            end",
        );
    }

    #[test]
    #[ignore = "extended"]
    fn runs_that_keep_replies_or_never_end_also_end_after_the_same_commands() {
        let keeps_replies = "local kept = {} for i = 1, 100 do kept[i] = redis.call('entries') end";
        let is_endless = |megabytes| {
            format!(
                "local kept, text = {{}}, string.rep('x', 2^20) for i = 1, {megabytes} do kept[i] = text .. i end
                while true do for j = 1, 10000 do end redis.call('set') end"
            )
        };
        for source in [keeps_replies, &is_endless(25), &is_endless(56)] {
            assert_ends_after_the_same_commands(source);
        }
    }

    #[test]
    fn a_collection_between_calls_does_not_change_the_order_of_a_library_table() {
        let text = b"local t = {last = 0, count = 0, name = nil}
            redis.register_function('read', function() return 1 end)
            redis.register_function('fill', function() t.name = 1 return redis.call(cjson.encode(t)) end)";
        let library = Code { sha: Sha::of(text), text, is_library: true };
        let text = b"for i = 1, 20000 do local garbage = {i} end";
        let garbage = Code { sha: Sha::of(text), text, is_library: false };

        let commands_of = |runs: &[(&Code<'_>, Option<&str>)]| {
            let (mut interpreter, mut commands) = (Interpreter::new(behaviour(NEWEST)), Vec::new());
            let options = RunOptions { seed: 0, steps: 1_000_000, memory: 64 << 20 };
            for (code, function) in runs {
                let mut call = |words: &[&[u8]], _: &SharedState, out: &mut Vec<u8>| {
                    commands.push(words[0].escape_ascii().to_string());
                    out.extend(b":1\r\n");
                };
                let invocation = Invocation { function: *function, keys: &[], args: &[] };
                interpreter.run(code, &invocation, options, &mut call, None, &mut |_| Ok(())).unwrap();
            }
            commands
        };
        let (read, fill) = ((&library, Some("read")), (&library, Some("fill")));
        let expected = commands_of(&[read, fill]);
        assert_eq!(expected.len(), 1);
        assert_eq!(commands_of(&[read, (&garbage, None), fill]), expected);
    }

    #[test]
    fn the_garbage_of_replies_is_collected_in_a_loop_of_few_instructions() {
        assert_eq!(run("for i = 1, 25 do redis.call('entries') end", 1_000_000_000, 0), (true, 25));
    }
}
