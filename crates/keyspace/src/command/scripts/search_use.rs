//! Predicts whether a script searches, because its node must prepare that before the script starts. If a
//! search is not predicted, it is refused.

use std::sync::Arc;

use quorate_script::{Sha, names_search};

use crate::command::{Command, Nested, ScriptSource, lookup};
use crate::state::keyspace::Keyspace;

/// What is known about the searches of a script or a function.
#[derive(Debug)]
pub enum SearchUse {
    /// It names no search command, or it may write.
    None,
    /// It cannot write, and this source or an argument names a search command.
    Possible(Arc<[u8]>),
    /// This replica does not have its source.
    Unknown,
}

impl Keyspace {
    /// Whether an index exists, or a stored script may name a search command.
    #[must_use]
    pub fn expects_searches(&self) -> bool {
        self.level().has_search && (!self.search_indexes().is_empty() || self.scripts.may_name_search())
    }

    /// Classifies a command line.
    #[must_use]
    pub fn search_use(&self, command: &Command, args: &[&[u8]]) -> SearchUse {
        let is_query = |arg: &&[u8]| arg.get(2) == Some(&b'.') && lookup(arg).is_some_and(Command::is_query);
        let is_in_args = || args.iter().skip(3).any(is_query);
        let stored = match command.nested {
            _ if !self.level().has_search => return SearchUse::None,
            Nested::Script(ScriptSource::Text)
                if !self.may_write(command, args) && (names_search(args[1]) || is_in_args()) =>
            {
                return SearchUse::Possible(args[1].into());
            }
            Nested::Script(ScriptSource::Sha) => {
                Sha::parse(args[1]).and_then(|sha| self.scripts.source_and_search(&sha))
            }
            Nested::Script(ScriptSource::Function) => {
                let function = self.scripts.registered(&String::from_utf8_lossy(args[1]));
                function.map(|(library, ..)| (&library.code, library.names_search))
            }
            _ => return SearchUse::None,
        };
        match stored {
            Some((source, is_named)) if (is_named || is_in_args()) && !self.may_write(command, args) => {
                SearchUse::Possible(source.clone())
            }
            Some(_) => SearchUse::None,
            None => SearchUse::Unknown,
        }
    }
}
