//! Configuration files, in TOML or Redis syntax. The first setting determines which: `name = value` or
//! `name value`.
//!
//! - `toml`, `redis`: the two readers.
//! - `text`, `words`: character encodings, and splitting and quoting of Redis lines.
//! - `foreign`, `values`, `acl`: names, values and ACL rules that only Redis or Valkey supports.
//! - `paths`: relative paths.
//! - `rewrite`: CONFIG REWRITE.

mod acl;
mod foreign;
mod paths;
mod redis;
mod rewrite;
mod text;
mod toml;
mod values;
mod words;

use std::fmt;
use std::path::{Path, PathBuf};

pub(super) use paths::TLS_PATHS;
pub use paths::locate;
pub use rewrite::{RunningConfig, rewrite};

use super::{Config, ConfigError, PARAMETERS, Parameter};

/// File system access for files that a configuration file refers to. This module does no I/O itself.
pub trait Files {
    /// The files that a pattern such as `conf.d/*.conf` matches, in order. A relative pattern starts at
    /// `dir`.
    ///
    /// # Errors
    /// Why a directory cannot be listed.
    fn glob(&self, dir: &Path, pattern: &str) -> Result<Vec<PathBuf>, String>;

    /// The absolute path with symbolic links resolved, or `None` if it does not exist.
    fn canonical(&self, path: &Path) -> Option<PathBuf>;

    /// The contents of a file.
    ///
    /// # Errors
    /// Why it cannot be read.
    fn read(&self, path: &Path) -> Result<Vec<u8>, String>;
}

/// A [`Files`] with no files, for configurations that refer to none.
#[derive(Debug, Clone, Copy, Default)]
pub struct NoFiles;

impl Files for NoFiles {
    fn glob(&self, _: &Path, pattern: &str) -> Result<Vec<PathBuf>, String> {
        Err(format!("{pattern} cannot be read from here"))
    }

    fn canonical(&self, _: &Path) -> Option<PathBuf> {
        None
    }

    fn read(&self, _: &Path) -> Result<Vec<u8>, String> {
        Err("it cannot be read from here".to_owned())
    }
}

/// An error in a configuration file, with its location.
#[derive(Debug, thiserror::Error)]
pub struct FileError {
    /// The included file, or `None` for the main file.
    file: Option<String>,
    line: Option<usize>,
    why: String,
}

impl FileError {
    fn new(line: impl Into<Option<usize>>, why: impl fmt::Display) -> Self {
        Self { file: None, line: line.into(), why: why.to_string() }
    }

    fn within(mut self, file: &str) -> Self {
        self.file.get_or_insert_with(|| file.to_owned());
        self
    }
}

impl fmt::Display for FileError {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        if let Some(file) = &self.file {
            write!(f, "{file}: ")?;
        }
        if let Some(line) = self.line {
            write!(f, "line {line}: ")?;
        }
        f.write_str(&self.why)
    }
}

/// The syntax of a configuration file.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Syntax {
    Toml,
    Redis,
}

impl Syntax {
    /// Detects the syntax, and returns the line number of the first setting. A text without settings is valid
    /// in both.
    fn of(text: &str) -> (Self, usize) {
        let is_setting = |line: &&str| !line.is_empty() && !line.starts_with('#');
        let mut lines = text.lines().map(str::trim).enumerate();
        let Some((at, line)) = lines.find(|(_, line)| is_setting(line)) else { return (Self::Toml, 1) };
        // A quoted key or a table header can only be TOML.
        let is_name = |c: char| c.is_alphanumeric() || "-_.".contains(c);
        let behind_name = line.trim_start_matches(is_name).trim_start();
        let is_toml = behind_name.starts_with('=') || line.starts_with(['[', '"', '\'']);
        (if is_toml { Self::Toml } else { Self::Redis }, at + 1)
    }
}

impl Config {
    /// Applies a configuration file on top of the current values. Returns notes for the operator about lines
    /// that have no effect and values that were replaced.
    ///
    /// Values are not checked against each other. See [`Self::check`].
    ///
    /// # Errors
    /// The error and its line. Part of the file may have been applied.
    pub fn read_file(&self, bytes: &[u8], files: &dyn Files) -> Result<Vec<String>, FileError> {
        let text = text::decode(bytes)?;
        match Syntax::of(&text) {
            (Syntax::Redis, _) => redis::read(self, &text, files),
            (Syntax::Toml, first) => {
                toml::read(self, &text).map_err(|error| locate_toml_error(error, &text, first))
            }
        }
        .map(|mut notes| {
            notes.dedup();
            notes
        })
    }

    /// Declares that the environment or the command line names an `aclfile`. The `aclfile` of a configuration
    /// file is then not read.
    pub fn expect_aclfile(&self) {
        self.lock().external_users = Some(Vec::new());
    }

    /// The names of the users in that `aclfile`. CONFIG REWRITE does not write them, because a copy in the
    /// configuration file would outlive their removal from the `aclfile`.
    #[must_use]
    pub fn external_users(&self) -> Option<Vec<Vec<u8>>> {
        self.lock().external_users.clone()
    }

    /// Adds the users of an `aclfile`, which replace configured users of the same names. Returns notes for
    /// the operator.
    ///
    /// # Errors
    /// The error and its line.
    pub fn read_aclfile(&self, path: &Path, files: &dyn Files) -> Result<Vec<String>, FileError> {
        let bytes = files.read(path).map_err(|why| FileError::new(None, why))?;
        let own = Self::default();
        let notes = redis::read_users(&own, &text::decode(&bytes)?, files)?;
        let (new, mut state) = (own.users(), self.lock());
        state.external_users = Some(new.iter().map(|user| user.name.clone()).collect());
        let users = &mut state.users;
        users.retain(|user| new.iter().all(|other| other.name != user.name));
        users.extend(new);
        Ok(notes)
    }
}

/// The parameter that has this name in Quorate, Redis or Valkey.
fn named(name: &str) -> Option<&'static Parameter> {
    foreign::position_of(name).map(|at| &PARAMETERS[at])
}

/// Splits a line after the parameter name that it starts with.
pub(super) fn split_name(line: &str) -> (&str, &str) {
    line.split_at(line.find(|c: char| !c.is_alphanumeric() && c != '-').unwrap_or(line.len()))
}

/// Whether logs of commands hide the value of this parameter: that of a secret and, as in Redis, of
/// `masteruser`. A misspelled name counts as the parameter that it resembles.
#[must_use]
pub fn is_redacted(name: &[u8]) -> bool {
    const TYPOS_MAX: usize = 2;
    let is_hidden = |parameter: &Parameter| parameter.is_secret() || parameter.name == "masteruser";
    let Ok(name) = str::from_utf8(name) else { return false };
    let resembles = |known: &str| {
        known.len().abs_diff(name.len()) <= TYPOS_MAX
            && strsim::osa_distance(known, &name.to_ascii_lowercase()) <= TYPOS_MAX
    };
    match named(name) {
        Some(parameter) => is_hidden(parameter),
        None => PARAMETERS.iter().any(|parameter| is_hidden(parameter) && resembles(parameter.name)),
    }
}

/// Whether a configuration file in either syntax contains passwords, and so should not be world-readable.
#[must_use]
pub fn has_passwords(bytes: &[u8]) -> bool {
    let Ok(text) = text::decode(bytes) else { return false };
    let mut lines = text.lines().map(|line| line.trim_start().trim_start_matches(['"', '\'']));
    lines.any(|line| {
        let (name, value) = split_name(line);
        match &*name.to_ascii_lowercase() {
            "user" => value.contains(['>', '#']),
            name => named(name).is_some_and(Parameter::is_secret) && value.contains(char::is_alphanumeric),
        }
    })
}

/// Adds the line number to an error in a TOML file, and a hint if that line is in Redis syntax.
fn locate_toml_error(error: ConfigError, text: &str, first: usize) -> FileError {
    let ConfigError::Syntax(syntax) = error else {
        let name = match &error {
            ConfigError::Unknown { name, .. } | ConfigError::Type { name } => Some(name.as_str()),
            ConfigError::Value { name, .. } => Some(*name),
            _ => None,
        };
        let says = |line: &str| {
            let (key, _) = line.split_once('=')?;
            Some(key.trim().trim_matches(['"', '\'']).eq_ignore_ascii_case(name?))
        };
        let line = text.lines().position(|line| says(line) == Some(true));
        return FileError::new(line.map(|at| at + 1), error);
    };
    let at = syntax.span().map_or(0, |span| span.start).min(text.len());
    let line = text.as_bytes()[..at].iter().filter(|byte| **byte == b'\n').count();
    let source = text.lines().nth(line).unwrap_or_default();
    let hint = match redis::begins_with_parameter(source) && !source.contains('=') {
        true => {
            format!(" (line {first} makes this a file of TOML, where a line is name = value, not name value)")
        }
        // Do not quote the line, because it may contain a password.
        false => String::new(),
    };
    FileError::new(line + 1, format!("{}{hint}", syntax.message()))
}

#[cfg(test)]
mod tests {
    use super::has_passwords;

    #[test]
    fn passwords_are_seen_in_both_syntaxes() {
        for text in [
            "port 7\n  RequirePass s3cret",
            "\"requirepass\" = \"s\"",
            "user app on >pw +@all",
            "user = [\"app on #abc\"]",
        ] {
            assert!(has_passwords(text.as_bytes()), "{text}");
        }
        for text in [
            "",
            "# requirepass foobared",
            "requirepass \"\"",
            "user default on nopass ~* +@all",
            "masteruser x",
        ] {
            assert!(!has_passwords(text.as_bytes()), "{text}");
        }
    }
}
