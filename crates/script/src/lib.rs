//! Deterministic Lua scripts and functions (R13).
//!
//! Source code is replicated state: scripts are stored by SHA-1, and function libraries by name. Compiled
//! code and the interpreter are local to a node. Every replica executes a script at its position in the log.
//! All get the same effects and the same reply, because a script can observe only the state and its
//! arguments.
//!
//! | module | contents |
//! |---|---|
//! | `interpreter`, `vm`, `pool` | script execution, the sandboxed Lua state, and the per-thread pool of interpreters |
//! | `sources`, `function_libraries` | the cached scripts and the function libraries, with their memory |
//! | `budget` | the step budget and the state of a run |
//! | `redis`, `calls`, `convert`, `log` | the `redis` table, command calls, reply conversion, and `redis.log` |
//! | `fast_path` | the common cases of a run, of `redis.call` and of `cmsgpack.unpack`, on Lua's C API |
//! | `libraries`, `math`, `power` | `cjson`, `cmsgpack`, `bit`, `struct`, string patterns, and deterministic math |
//! | `args`, `errors`, `sha` | argument limits, error texts, and script digests |
//! | [`embed`] | the Lua files from which a node builds its own scripts |

mod args;
mod budget;
mod calls;
mod collector;
mod convert;
pub mod embed;
mod errors;
mod fast_path;
mod function_libraries;
mod interpreter;
mod libraries;
mod log;
mod math;
pub(crate) mod pool;
mod power;
mod redis;
mod sha;
mod sources;
mod vm;

use std::collections::{BTreeMap, VecDeque};
use std::sync::Arc;
use std::sync::atomic::AtomicU64;
use std::sync::atomic::Ordering::Relaxed;

use quorate_data::level::Behaviour;

use pool::InterpreterSlot;
use sources::{Source, Sources, source_bytes};

pub use mlua;

pub use self::log::{LogLevel, LogLine};
pub use self::{
    budget::SharedState,
    calls::put_oversized_reply,
    convert::ordered_len,
    errors::{ScriptError, ScriptValue},
    fast_path::{is_array, set_lua_hash_key, table_slots},
    function_libraries::Libraries,
    interpreter::{Code, Interpreter, Invocation},
    log::LogBuffer,
    redis::FLAGS,
    sha::Sha,
    vm::RunOptions,
};

/// The number of scripts from EVAL that are cached for EVALSHA, with LRU eviction. Scripts from SCRIPT LOAD
/// are never evicted.
const EVALUATED_MAX: usize = 500;

/// The size of the cache that maps recent script texts to their SHA-1.
const RECENT_MAX: usize = 8;

/// The maximum source size of a script or a library, in bytes.
pub const SOURCE_BYTES_MAX: usize = 16 << 20;

/// The script cache, the function libraries, and the interpreter that runs them.
#[derive(Debug, Default)]
pub struct Scripts {
    sources: Sources,
    /// The scripts from EVAL, in eviction order.
    evaluated: VecDeque<Sha>,
    /// The undo log of the script cache, while changes can be rolled back.
    undo_log: Option<Vec<UndoRecord>>,
    /// The function libraries, by name.
    pub libraries: Libraries,
    /// Whether a source that [names a search](names_search) has been cached. This is not replicated state.
    has_cached_search: bool,
    /// The most recently looked-up sources with their SHA-1. This is not replicated state.
    recent: Vec<(Sha, Arc<[u8]>)>,
    interpreter: InterpreterSlot,
    /// See [`Self::interpreter_bytes`].
    interpreter_bytes: AtomicU64,
    /// The steps spent by the last run, saved when the interpreter is returned.
    steps: AtomicU64,
    /// Whether a script or a function is running.
    pub running: bool,
    /// The `redis.log` output that is waiting to be written to this node's log.
    pub lines: LogBuffer,
}

/// An undo record for one change of the script cache.
#[derive(Debug)]
enum UndoRecord {
    /// A script from EVAL moved from this position to the end of the eviction order.
    Moved(usize, Sha),
    /// SCRIPT LOAD pinned a script from EVAL, which was at this position in the eviction order.
    Pinned(usize, Sha),
    /// A script was added.
    Added(Sha),
    /// The oldest script from EVAL was evicted.
    Evicted(Sha, Source),
    /// The cache was flushed.
    Flushed(Sources, VecDeque<Sha>),
}

/// Whether a source has a string literal that starts with `ft.`, in any case, as the search commands do.
#[must_use]
pub fn names_search(source: &[u8]) -> bool {
    memchr::memchr_iter(b'.', source)
        .any(|at| matches!(source[..at], [.., b'\'' | b'"' | b'[', b'f' | b'F', b't' | b'T']))
}

/// A function library.
#[derive(Clone, Debug)]
pub struct Library {
    /// The source code, including the shebang.
    pub code: Arc<[u8]>,
    /// The SHA-1 of the source code.
    pub sha: Sha,
    /// The registered functions, by name.
    pub functions: BTreeMap<String, FunctionInfo>,
    /// The result of [`names_search`] for the source code.
    pub names_search: bool,
}

impl Library {
    /// A library with this source code, which has this SHA-1 and registers these functions.
    #[must_use]
    pub fn new(code: Arc<[u8]>, sha: Sha, functions: BTreeMap<String, FunctionInfo>) -> Self {
        Self { names_search: names_search(&code), code, sha, functions }
    }

    /// Looks up a function by name, ignoring case.
    pub fn function(&self, name: &str) -> Option<(&String, &FunctionInfo)> {
        let exact = self.functions.get_key_value(name);
        exact.or_else(|| self.functions.iter().find(|(known, _)| known.eq_ignore_ascii_case(name)))
    }
}

/// The metadata of a registered function.
#[derive(Clone, Debug, Default)]
pub struct FunctionInfo {
    /// The description given at registration.
    pub description: Option<String>,
    /// The declared flags, such as `no-writes`.
    pub flags: Vec<String>,
}

impl Scripts {
    /// The source of a script.
    pub fn source(&self, sha: &Sha) -> Option<Arc<[u8]>> {
        self.sources.get(sha).map(|source| source.code.clone())
    }

    /// The source of a script, and whether it [names a search](names_search).
    pub fn source_and_search(&self, sha: &Sha) -> Option<(&Arc<[u8]>, bool)> {
        self.sources.get(sha).map(|source| (&source.code, source.names_search))
    }

    /// Whether any script or library may [name a search](names_search).
    pub fn may_name_search(&self) -> bool {
        self.has_cached_search || self.libraries.any_names_search()
    }

    /// Adds a script to the cache. With `loaded`, it stays until SCRIPT FLUSH. Returns whether the cache
    /// changed.
    pub fn remember(&mut self, sha: Sha, code: &[u8], loaded: bool) -> bool {
        if let Some(source) = self.sources.get(&sha) {
            let changes = loaded && !source.loaded;
            if changes {
                self.sources.set_loaded(sha, true);
                let place = self.evaluated.iter().position(|other| *other == sha);
                place.map(|place| self.evaluated.remove(place));
                self.record_undo(|| UndoRecord::Pinned(place.unwrap_or(0), sha));
            }
            return changes;
        }
        let source = Source { code: code.into(), loaded, names_search: names_search(code) };
        self.has_cached_search |= source.names_search;
        self.sources.insert(sha, source);
        if !loaded {
            self.evaluated.push_back(sha);
        }
        self.record_undo(|| UndoRecord::Added(sha));

        if self.evaluated.len() > EVALUATED_MAX {
            self.evict_oldest();
        }
        true
    }

    /// Evicts scripts from EVAL until they take at most `bytes_max`. The newest one stays.
    pub fn limit_evaluated(&mut self, bytes_max: usize) {
        while self.evaluated.len() > 1 && self.evaluated_bytes() > bytes_max {
            self.evict_oldest();
        }
    }

    fn evict_oldest(&mut self) {
        let Some(oldest) = self.evaluated.pop_front() else { return };
        self.recent.retain(|(sha, _)| *sha != oldest);
        if let Some(source) = self.sources.remove(&oldest) {
            self.record_undo(|| UndoRecord::Evicted(oldest, source));
        }
    }

    /// The approximate memory of the scripts from EVAL. It is the same on every replica.
    pub fn evaluated_bytes(&self) -> usize {
        self.sources.bytes(false)
    }

    /// The approximate memory of the scripts from SCRIPT LOAD. It is the same on every replica.
    pub fn loaded_bytes(&self) -> usize {
        self.sources.bytes(true)
    }

    /// What SCRIPT LOAD of this script would add to [`Self::loaded_bytes`].
    pub fn bytes_to_load(&self, sha: &Sha, code: &[u8]) -> usize {
        if self.sources.get(sha).is_some_and(|source| source.loaded) { 0 } else { source_bytes(code) }
    }

    /// The memory of the interpreter that ran last, with its compiled code. It differs between nodes.
    pub fn interpreter_bytes(&self) -> usize {
        self.interpreter_bytes.load(Relaxed) as usize
    }

    /// Records a use of a script. A script from EVAL moves to the end of the eviction order.
    pub fn note_use(&mut self, sha: &Sha) {
        if self.evaluated.back() == Some(sha) || self.sources.get(sha).is_none_or(|source| source.loaded) {
            return;
        }
        if let Some(place) = self.evaluated.iter().rposition(|other| other == sha) {
            self.evaluated.remove(place);
            self.evaluated.push_back(*sha);
            self.record_undo(|| UndoRecord::Moved(place, *sha));
        }
    }

    /// Starts recording changes of the script cache, so that they can be rolled back.
    pub fn begin_undo(&mut self) {
        self.undo_log = Some(Vec::new());
    }

    /// Stops recording changes, and rolls them back if `undone` is set.
    pub fn end_undo(&mut self, undone: bool) {
        for before in self.undo_log.take().into_iter().flatten().rev().filter(|_| undone) {
            match before {
                UndoRecord::Moved(place, sha) => {
                    self.evaluated.pop_back();
                    self.evaluated.insert(place, sha);
                }
                UndoRecord::Pinned(place, sha) => {
                    self.evaluated.insert(place, sha);
                    self.sources.set_loaded(sha, false);
                }
                UndoRecord::Added(sha) => {
                    let is_loaded = self.sources.remove(&sha).is_some_and(|source| source.loaded);
                    if !is_loaded {
                        self.evaluated.pop_back();
                    }
                    self.recent.retain(|(named, _)| *named != sha);
                }
                UndoRecord::Evicted(sha, source) => {
                    self.evaluated.push_front(sha);
                    self.sources.insert(sha, source);
                }
                UndoRecord::Flushed(sources, evaluated) => {
                    (self.sources, self.evaluated) = (sources, evaluated);
                    self.recent.clear();
                }
            }
        }
    }

    fn record_undo(&mut self, before: impl FnOnce() -> UndoRecord) {
        if let Some(all) = &mut self.undo_log {
            all.push(before());
        }
    }

    /// The number of cached scripts.
    pub fn sources_len(&self) -> usize {
        self.sources.len()
    }

    /// Flushes the script cache. Returns whether it contained any scripts.
    pub fn flush(&mut self) -> bool {
        let had = !self.sources.is_empty();
        let (sources, evaluated) = (std::mem::take(&mut self.sources), std::mem::take(&mut self.evaluated));
        self.record_undo(|| UndoRecord::Flushed(sources, evaluated));
        self.recent.clear();
        had
    }

    /// Copies the scripts and libraries of `others`. The copied scripts are never evicted here.
    pub fn copy_from(&mut self, others: &Self) {
        // Usually nothing has changed.
        if !self.sources.is_clone_of(&others.sources) {
            self.sources = others.sources.clone();
            self.recent.clear();
        }
        self.libraries = others.libraries.clone();
        self.evaluated.clear();
    }

    /// All sources with their `loaded` flag, for a snapshot. The scripts from EVAL come last, in eviction
    /// order.
    pub fn all_sources(&self) -> impl Iterator<Item = (bool, &[u8])> {
        let loaded = self.sources.values().filter(|source| source.loaded);
        let evaluated = self.evaluated.iter().map(|sha| &self.sources[sha]);
        loaded.chain(evaluated).map(|source| (source.loaded, &source.code[..]))
    }

    /// The SHA-1 of a script, and whether the script is cached, which implies that it compiles. Recently used
    /// sources are compared first, because that is faster than hashing.
    pub fn look_up(&mut self, code: &[u8]) -> (Sha, bool) {
        if let Some(place) = self.recent.iter().position(|(_, known)| **known == *code) {
            self.recent[..=place].rotate_right(1);
            return (self.recent[0].0, true);
        }
        let sha = Sha::of(code);
        let known = self.source(&sha);
        let is_known = known.is_some();
        if let Some(known) = known {
            self.recent.truncate(RECENT_MAX - 1);
            self.recent.insert(0, (sha, known));
        }
        (sha, is_known)
    }

    /// The SHA-1 of a script.
    pub fn sha_of(&self, code: &[u8]) -> Sha {
        self.recent.iter().find(|(_, known)| **known == *code).map_or_else(|| Sha::of(code), |(sha, _)| *sha)
    }

    /// Whether a script is a quarter of the way to its eviction, so that its next use should be
    /// [noted](Self::note_use).
    pub fn is_aging(&self, sha: &Sha) -> bool {
        self.sources.get(sha).is_some_and(|source| !source.loaded)
            && !self.evaluated.iter().rev().take(EVALUATED_MAX / 4).any(|other| other == sha)
    }

    /// Checks out the interpreter for one run. Return it with [`Self::return_interpreter`].
    pub fn take_interpreter(&self, level: &'static Behaviour) -> Box<Interpreter> {
        let kept = self.interpreter.take().filter(|kept| kept.level().level == level.level);
        kept.unwrap_or_else(|| Box::new(Interpreter::new(level)))
    }

    /// Returns an interpreter to the pool, or drops it if it has grown too large.
    pub fn return_interpreter(&self, interpreter: Box<Interpreter>) {
        self.steps.store(interpreter.steps, Relaxed);
        self.return_after_read(interpreter);
    }

    /// The same after a run outside the log, whose steps apply must not see.
    pub fn return_after_read(&self, mut interpreter: Box<Interpreter>) {
        interpreter.steps = 0;
        let bytes = if interpreter.is_full() { 0 } else { interpreter.memory_bytes() };
        self.interpreter_bytes.store(bytes as u64, Relaxed);
        if !interpreter.is_full() {
            self.interpreter.put(interpreter);
        }
    }

    /// The steps of the script or function that has just run, or 0 if they were taken already. They are the
    /// same on every node.
    pub fn take_steps(&mut self) -> u64 {
        std::mem::take(self.steps.get_mut())
    }

    /// Finds a function by name, ignoring case. Returns its library, its registered name and its metadata.
    pub fn registered(&self, function: &str) -> Option<(&Library, &String, &FunctionInfo)> {
        let mut libraries = self.libraries.with_function(function);
        let exact = libraries.clone().find(|library| library.functions.contains_key(function));
        let library = exact.or_else(|| libraries.next())?;
        library.function(function).map(|(name, function)| (library, name, function))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_source_is_known_as_long_as_it_is_cached() {
        let mut scripts = Scripts::default();
        let code = |n: usize| format!("return {n}").into_bytes();
        let known = |scripts: &mut Scripts, n: usize| {
            let (sha, is_known) = scripts.look_up(&code(n));
            assert_eq!(sha, Sha::of(&code(n)));
            is_known
        };
        assert!(!known(&mut scripts, 0));
        scripts.remember(Sha::of(&code(0)), &code(0), false);
        for n in 1..=EVALUATED_MAX {
            assert!(known(&mut scripts, 0) && !known(&mut scripts, n));
            scripts.remember(Sha::of(&code(n)), &code(n), false);
            assert!(known(&mut scripts, n));
        }
        assert!(!known(&mut scripts, 0), "the oldest script is evicted");
        for n in 1..=2 * RECENT_MAX {
            assert!(known(&mut scripts, n) && known(&mut scripts, 1));
        }
        scripts.flush();
        assert!((0..=EVALUATED_MAX).all(|n| !known(&mut scripts, n)));
    }
}
