//! Script execution. A run starts in the shared interpreter, and is repeated in a dedicated one if it outgrows that.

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
const CLEAN_BYTES_MAX: usize = 24 << 20;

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

    /// Runs a script or a function, and passes its result to `finish`. Its `redis.log` output is appended to `lines`.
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

    /// Loads a library and returns the functions that it registers. `steps` gets the steps that this has taken.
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
        self.replies.begin();
        match compiled(&self.vm, &mut self.compiled, code) {
            Ok(function) => {
                if self.vm.run(function, work, run, &mut self.replies, call, finish) {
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
