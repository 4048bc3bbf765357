//! Scripts and functions (R13).
//!
//! Their sources are part of the state: of scripts by their SHA-1, of libraries by their names. What they compile to is not: the
//! interpreter ([`vm`]) belongs to a node. Every replica carries a script out, at its place in the log, and gets the same
//! effects and the same reply, because all that a script can see follows from the state and its arguments.

mod args;
mod budget;
mod calls;
mod convert;
mod errors;
mod idle;
mod interpreter;
mod libraries;
mod log;
mod math;
mod power;
mod redis;
mod sha;
mod vm;

use std::{
    collections::{BTreeMap, VecDeque},
    sync::{
        Arc,
        atomic::{AtomicU64, Ordering::Relaxed},
    },
};

use quorate_data::level::Behaviour;

pub use mlua;

use self::idle::Idle;
pub use self::log::{LogLevel, LogLine};
pub use self::{
    budget::Shared,
    convert::ordered_len,
    errors::Failed,
    interpreter::{Code, Interpreter, Job},
    log::Lines,
    redis::FLAGS,
    sha::Sha,
    vm::Run,
};

/// So many scripts that EVAL has brought are kept for EVALSHA: those used last. What SCRIPT LOAD has brought stays.
const EVALUATED_MAX: usize = 500;

/// So many scripts are known by their text.
const NAMED_MAX: usize = 8;

/// Longest source of a script or a library.
pub const SOURCE_BYTES_MAX: usize = 16 << 20;

/// Sources of scripts and libraries, and what runs them.
#[derive(Debug, Default)]
pub struct Scripts {
    sources: BTreeMap<Sha, Source>,
    /// Those that EVAL has brought, in the order in which they go.
    evaluated: VecDeque<Sha>,
    /// While things can be put back: how the sources stood before each change.
    before: Option<Vec<Before>>,
    /// By name.
    pub libraries: BTreeMap<String, Library>,
    /// Those of the sources that were asked for last, and their names; not part of the state.
    named: Vec<(Sha, Arc<[u8]>)>,
    interpreter: Idle,
    /// What was spent in the interpreter that was given back last.
    steps: AtomicU64,
    /// Whether a script or a function runs.
    pub running: bool,
    /// What scripts have said to the log of this node.
    pub lines: Lines,
}

/// How sources stood before a change.
#[derive(Debug)]
enum Before {
    /// One that EVAL has brought stood at this place.
    Place(usize, Sha),
    /// SCRIPT LOAD had not brought this one, which stood at this place.
    Evaluated(usize, Sha),
    /// This one was not there, and the other one was the first to go.
    Missing(Sha, Option<(Sha, Source)>),
    /// All.
    All(BTreeMap<Sha, Source>, VecDeque<Sha>),
}

#[derive(Clone, Debug)]
struct Source {
    code: Arc<[u8]>,
    /// Whether SCRIPT LOAD has brought it.
    loaded: bool,
}

/// A library of functions.
#[derive(Clone, Debug)]
pub struct Library {
    /// Its source, with the first line.
    pub code: Arc<[u8]>,
    /// Of its source.
    pub sha: Sha,
    /// By name.
    pub functions: BTreeMap<String, FunctionInfo>,
}

impl Library {
    /// The function of this name, in whatever case.
    pub fn function(&self, name: &str) -> Option<(&String, &FunctionInfo)> {
        let exact = self.functions.get_key_value(name);
        exact.or_else(|| self.functions.iter().find(|(known, _)| known.eq_ignore_ascii_case(name)))
    }
}

/// What is known of a function without running it.
#[derive(Clone, Debug, Default)]
pub struct FunctionInfo {
    /// In the author's words.
    pub description: Option<String>,
    /// What it promises.
    pub flags: Vec<String>,
}

impl Scripts {
    /// The source of a script.
    pub fn source(&self, sha: &Sha) -> Option<Arc<[u8]>> {
        self.sources.get(sha).map(|source| source.code.clone())
    }

    /// Remembers a source. `loaded`: until SCRIPT FLUSH. True if that changes anything.
    pub fn remember(&mut self, sha: Sha, code: &[u8], loaded: bool) -> bool {
        if let Some(source) = self.sources.get_mut(&sha) {
            let changes = loaded && !source.loaded;
            if changes {
                source.loaded = true;
                let place = self.evaluated.iter().position(|other| *other == sha);
                place.map(|place| self.evaluated.remove(place));
                self.note(|| Before::Evaluated(place.unwrap_or(0), sha));
            }
            return changes;
        }
        self.sources.insert(sha, Source { code: code.into(), loaded });
        let mut gone = None;
        if !loaded {
            self.evaluated.push_back(sha);
            if self.evaluated.len() > EVALUATED_MAX
                && let Some(oldest) = self.evaluated.pop_front()
            {
                gone = self.sources.remove_entry(&oldest);
                self.named.retain(|(sha, _)| *sha != oldest);
            }
        }
        self.note(|| Before::Missing(sha, gone));
        true
    }

    /// A script is carried out: of those that EVAL has brought, it will be the last to go.
    pub fn note_use(&mut self, sha: &Sha) {
        if self.evaluated.back() == Some(sha) || self.sources.get(sha).is_none_or(|source| source.loaded) {
            return;
        }
        if let Some(place) = self.evaluated.iter().rposition(|other| other == sha) {
            self.evaluated.remove(place);
            self.evaluated.push_back(*sha);
            self.note(|| Before::Place(place, *sha));
        }
    }

    /// What changes of the sources from now on can be put back.
    pub fn begin_undo(&mut self) {
        self.before = Some(Vec::new());
    }

    /// Puts back what has changed, if that is wanted.
    pub fn end_undo(&mut self, undone: bool) {
        for before in self.before.take().into_iter().flatten().rev().filter(|_| undone) {
            match before {
                Before::Place(place, sha) => {
                    self.evaluated.pop_back();
                    self.evaluated.insert(place, sha);
                }
                Before::Evaluated(place, sha) => {
                    self.evaluated.insert(place, sha);
                    self.sources.entry(sha).and_modify(|source| source.loaded = false);
                }
                Before::Missing(sha, gone) => {
                    let is_loaded = self.sources.remove(&sha).is_some_and(|source| source.loaded);
                    if !is_loaded {
                        self.evaluated.pop_back();
                    }
                    self.named.retain(|(named, _)| *named != sha);
                    if let Some((oldest, source)) = gone {
                        self.evaluated.push_front(oldest);
                        self.sources.insert(oldest, source);
                    }
                }
                Before::All(sources, evaluated) => {
                    (self.sources, self.evaluated) = (sources, evaluated);
                    self.named.clear();
                }
            }
        }
    }

    fn note(&mut self, before: impl FnOnce() -> Before) {
        if let Some(all) = &mut self.before {
            all.push(before());
        }
    }

    /// How many sources are known.
    pub fn sources_len(&self) -> usize {
        self.sources.len()
    }

    /// Forgets all scripts. True if there were any.
    pub fn forget_all(&mut self) -> bool {
        let had = !self.sources.is_empty();
        let (sources, evaluated) = (std::mem::take(&mut self.sources), std::mem::take(&mut self.evaluated));
        self.note(|| Before::All(sources, evaluated));
        self.named.clear();
        had
    }

    /// Knows from now on what others know. None of these sources goes to make room for another one.
    pub fn follow(&mut self, others: &Self) {
        fn sources(all: &Scripts) -> impl Iterator<Item = (&Sha, bool)> {
            all.sources.iter().map(|(sha, source)| (sha, source.loaded))
        }
        fn libraries(all: &Scripts) -> impl Iterator<Item = (&String, Sha)> {
            all.libraries.iter().map(|(name, library)| (name, library.sha))
        }
        // Mostly nothing has changed.
        if !sources(self).eq(sources(others)) {
            self.sources = others.sources.clone();
            self.named.clear();
        }
        if !libraries(self).eq(libraries(others)) {
            self.libraries = others.libraries.clone();
        }
        self.evaluated.clear();
    }

    /// All sources for a snapshot: those that EVAL has brought in the order in which they go.
    pub fn all_sources(&self) -> impl Iterator<Item = (bool, &[u8])> {
        let loaded = self.sources.values().filter(|source| source.loaded);
        let evaluated = self.evaluated.iter().map(|sha| &self.sources[sha]);
        loaded.chain(evaluated).map(|source| (source.loaded, &source.code[..]))
    }

    /// The name of a script, and whether its source is remembered: it has compiled then. Mostly it is one of those that were asked for last:
    /// comparing is faster than hashing.
    pub fn look_up(&mut self, code: &[u8]) -> (Sha, bool) {
        if let Some(place) = self.named.iter().position(|(_, known)| **known == *code) {
            self.named[..=place].rotate_right(1);
            return (self.named[0].0, true);
        }
        let sha = Sha::of(code);
        let known = self.source(&sha);
        let is_known = known.is_some();
        if let Some(known) = known {
            self.named.truncate(NAMED_MAX - 1);
            self.named.insert(0, (sha, known));
        }
        (sha, is_known)
    }

    /// The interpreter, for the time of a run; give it back.
    pub fn take_interpreter(&self, level: &'static Behaviour) -> Box<Interpreter> {
        let kept = self.interpreter.take().filter(|kept| kept.level() == level);
        kept.unwrap_or_else(|| Box::new(Interpreter::new(level)))
    }

    /// See [`Self::take_interpreter`].
    pub fn give_back(&self, mut interpreter: Box<Interpreter>) {
        self.steps.store(std::mem::take(&mut interpreter.steps), Relaxed);
        if !interpreter.is_full() {
            self.interpreter.put(interpreter);
        }
    }

    /// The steps of the script or function that has just run, or 0 if they were taken already. They are the same on every node.
    pub fn take_steps(&mut self) -> u64 {
        std::mem::take(self.steps.get_mut())
    }

    /// The library that has a function of this name, in whatever case, and the name as it was registered.
    pub fn registered(&self, function: &str) -> Option<(&Library, &String, &FunctionInfo)> {
        let exact = |library: &&Library| library.functions.contains_key(function);
        let library = self.libraries.values().find(exact);
        library
            .into_iter()
            .chain(self.libraries.values())
            .find_map(|library| library.function(function).map(|(name, function)| (library, name, function)))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_source_is_known_as_long_as_it_is_remembered() {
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
        assert!(!known(&mut scripts, 0), "others have taken its place");
        for n in 1..=2 * NAMED_MAX {
            assert!(known(&mut scripts, n) && known(&mut scripts, 1));
        }
        scripts.forget_all();
        assert!((0..=EVALUATED_MAX).all(|n| !known(&mut scripts, n)));
    }
}
