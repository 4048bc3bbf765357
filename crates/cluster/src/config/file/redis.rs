//! Reads configuration files of Redis 6.2 to 8.8 and Valkey 8 to 9.1. A line is a name and its values,
//! separated by spaces.
//!
//! Every line takes effect, is reported in a note, or is rejected. A line is rejected if Redis rejects it
//! too, or if the node would otherwise lack the protection or replication that the line asks for.

use std::path::{Path, PathBuf};

use super::super::kind::Kind;
use super::super::parameters::{self, Mutability, PARAMETERS};
use super::super::{Config, ConfigError, LISTEN, Source};
use super::words::split;
use super::{FileError, Files, acl, foreign, paths, text, values};

/// The maximum nesting depth of `include`.
const DEPTH_MAX: usize = 16;
/// The directive that defines an ACL user.
pub(super) const USER: &str = "user";

/// Applies all lines of `text` and returns notes for the operator.
pub(super) fn read(config: &Config, text: &str, files: &dyn Files) -> Result<Vec<String>, FileError> {
    let mut reader = Reader { config, files, position: Position::default(), state: State::default() };
    reader.lines(text)?;
    reader.finish()
}

/// Adds the users of an `aclfile` and returns notes for the operator.
pub(super) fn read_users(config: &Config, text: &str, files: &dyn Files) -> Result<Vec<String>, FileError> {
    let mut reader = Reader { config, files, position: Position::default(), state: State::default() };
    reader.users(text)?;
    Ok(reader.state.notes)
}

struct Reader<'a> {
    config: &'a Config,
    files: &'a dyn Files,
    /// The line being read.
    position: Position,
    state: State,
}

#[derive(Clone, Default)]
struct Position {
    /// `None` for the main file.
    file: Option<String>,
    line: usize,
}

#[derive(Default)]
struct State {
    depth: usize,
    notes: Vec<String>,
    /// Parameters of other servers and of modules.
    foreign: Vec<String>,
    /// Parameters that have no effect and are set to their default.
    no_effect_at_default: Vec<String>,
    /// Parameters that have no effect and are set to another value.
    no_effect: Vec<String>,
    /// The accumulated values of all `save` lines.
    save_points: String,
    /// The accumulated values of all `origin` lines.
    origins: String,
    /// The last `dir` so far.
    dir: Option<PathBuf>,
    /// Redis reads it after the whole configuration, so a later `dir` applies.
    aclfile: Option<(String, Position)>,
    /// The position of `bind ""`, if that is the last `bind` so far.
    binds_nothing: Option<Position>,
}

impl Reader<'_> {
    fn lines(&mut self, text: &str) -> Result<(), FileError> {
        for (at, line) in text.lines().enumerate() {
            self.position.line = at + 1;
            let line = line.trim_start().trim_end_matches([' ', '\t', '\r']);
            if line.starts_with('#') {
                continue;
            }
            let words = split(line).map_err(|why| self.error(why))?;
            let Some((name, values)) = words.split_first() else { continue };
            self.line(&name.to_ascii_lowercase(), values)?;
        }
        Ok(())
    }

    fn line(&mut self, name: &str, values: &[String]) -> Result<(), FileError> {
        match (name, values) {
            ("include", [pattern]) => return self.include(pattern),
            (USER, [_, ..]) => self.user(values),
            ("aclfile", [path]) => {
                let new = (!path.is_empty()).then_some((path.clone(), self.position.clone()));
                let old = std::mem::replace(&mut self.state.aclfile, new);
                if let Some((old, _)) = old.filter(|(old, _)| old != path) {
                    self.note(&format!("aclfile replaces the earlier aclfile {old}, which is not read"));
                }
                Ok(())
            }
            ("rename-command", [old, new]) => self.rename(old, new),
            ("loadmodule", [path, ..]) => {
                self.note(&format!(
                    "loadmodule {path} is ignored: JSON, search, Bloom filters and cuckoo filters are built \
                     in, and other modules are unavailable"
                ));
                Ok(())
            }
            (LISTEN, [address]) => self.config.set_at_start(name, address).map_err(|error| error.to_string()),
            ("include" | USER | "rename-command" | "loadmodule" | LISTEN, _) => {
                Err(format!("{name}: wrong number of arguments"))
            }
            ("sentinel", _) => Err("this is a file of Redis Sentinel, which is not needed here".to_owned()),
            (id, [_, _, ..]) if id.len() == 40 && id.bytes().all(|byte| byte.is_ascii_hexdigit()) => {
                Err("this is the cluster-config-file of a Redis Cluster, which is not needed here: name the \
                 other nodes with --join"
                    .to_owned())
            }
            ("save", []) => self.parameter(name, &[String::new()]),
            _ => self.parameter(name, values),
        }
        .map_err(|why| self.error(why))
    }

    fn parameter(&mut self, name: &str, values: &[String]) -> Result<(), String> {
        let Some(position) = foreign::position_of(name) else {
            if !foreign::is_parameter(name) {
                let nearest = foreign::nearest(name);
                return Err(ConfigError::Unknown { name: name.to_owned(), nearest }.to_string());
            }
            add(&mut self.state.foreign, name);
            return Ok(());
        };
        let parameter = &PARAMETERS[position];
        let given = match values {
            [] => return Err(format!("{name}: the value is missing")),
            [value] => value.clone(),
            [first, ..] if first == "=" => {
                return Err(format!(
                    "{name}: this file is in Redis's syntax, where a line is NAME VALUE, without ="
                ));
            }
            _ if takes_several(parameter.name, parameter.kind) => values.join(" "),
            _ => {
                return Err(format!(
                    "{name} takes one value: put it in quotes if there are spaces in it, and comments on \
                     lines of their own"
                ));
            }
        };
        let replacement = values::replacement(parameter, &given);
        if let Mutability::Never(_) = parameter.mutability {
            return self.fixed(position, name, &given, replacement.as_deref().unwrap_or(&given));
        }
        if let Some(used) = &replacement {
            self.note(&format!("{name} {given} is not supported: using {used:?}"));
        }
        let Some(value) = self.effective(name, parameter.name, replacement.unwrap_or(given))? else {
            return Ok(());
        };
        self.set(parameter.name, &value)?;
        if parameter.doc.starts_with(parameters::NO_EFFECT) {
            let is_default = self.config.get(parameter.name).as_deref() == Some(parameter.default);
            add(
                if is_default { &mut self.state.no_effect_at_default } else { &mut self.state.no_effect },
                name,
            );
        }
        Ok(())
    }

    /// The effective value of a parameter that depends on earlier lines, or `None` if the line sets nothing.
    fn effective(&mut self, written: &str, name: &str, value: String) -> Result<Option<String>, String> {
        let append = |all: &mut String| {
            *all = format!("{all} {value}").trim().to_owned();
            all.clone()
        };
        Ok(Some(match name {
            "save" if value.is_empty() => {
                self.state.save_points.clear();
                value
            }
            "save" => append(&mut self.state.save_points),
            "origin" => append(&mut self.state.origins),
            "dir" => self.change_dir(value),
            "bind" => {
                self.state.binds_nothing = value.is_empty().then(|| self.position.clone());
                return Ok(Some(value).filter(|value| !value.is_empty()));
            }
            "port" if value.parse::<u16>().is_ok_and(|port| port.checked_add(10_000).is_none()) => {
                return Err(format!(
                    "port {value}: the bus listens on this port + 10000, so it must be at most 55535"
                ));
            }
            "zone" if written != name && value.is_empty() => return Ok(None),
            "zone" if written != name => {
                self.note(&format!("{written} {value} sets the zone of this node"));
                value
            }
            _ => value,
        }))
    }

    /// A relative `dir` is resolved against the previous one. Released versions used the working directory,
    /// so an existing data directory there takes precedence.
    fn change_dir(&mut self, value: String) -> String {
        let has_node = self.files.canonical(&Path::new(&value).join("identity")).is_some();
        let dir = match &self.state.dir {
            Some(previous) if !has_node => previous.join(value),
            _ => value.into(),
        };
        self.state.dir.insert(dir).display().to_string()
    }

    fn set(&self, name: &str, value: &str) -> Result<(), String> {
        self.config.set_from(Source::RedisFile, name, value).map_err(|error| error.to_string())
    }

    /// Handles a fixed parameter. `value` is `written`, adjusted to the table's range.
    fn fixed(&mut self, position: usize, name: &str, written: &str, value: &str) -> Result<(), String> {
        let parameter = &PARAMETERS[position];
        let given = self.config.canonical_value(position, value).map_err(|why| format!("{name}: {why}"))?;
        let is_replicaof = parameter.name == "replicaof";
        if given == parameter.default || is_replicaof && given.eq_ignore_ascii_case("no one") {
            if parameter.doc.starts_with(parameters::FIXED) {
                add(&mut self.state.no_effect_at_default, name);
            }
            return Ok(());
        }
        let instead = parameter.doc.trim_start_matches(parameters::FIXED);
        if is_replicaof {
            // Ignoring the line would start a second, empty database where clients expect a replica of the
            // first.
            return Err(format!(
                "{name} {written}: {instead} Remove the line to start a database of its own"
            ));
        }
        let shown = parameter.quotable(written);
        self.note(&format!("{name} {shown} is ignored: {instead}"));
        Ok(())
    }

    fn user(&mut self, words: &[String]) -> Result<(), String> {
        let (user, notes) = acl::user(words)?;
        notes.iter().for_each(|note| self.note(note));
        self.config.add_user(user).map_err(|error| error.to_string())
    }

    fn rename(&mut self, old: &str, new: &str) -> Result<(), String> {
        if self.config.rename(old, new)? {
            return Ok(());
        }
        let mut of_redis = quorate_keyspace::command::compatibility::entries().map(|entry| entry.name);
        let is_absent = of_redis.any(|name| name.eq_ignore_ascii_case(old)) || foreign::is_command(old);
        let is_renamed =
            self.config.renamed_commands().iter().any(|(name, _)| name.eq_ignore_ascii_case(old));
        if !is_absent || is_renamed {
            return Err(format!("rename-command: there is no command {old}"));
        }
        self.note(&format!("rename-command {old} has no effect: Quorate does not have this command"));
        Ok(())
    }

    fn include(&mut self, pattern: &str) -> Result<(), FileError> {
        if self.state.depth == DEPTH_MAX {
            return Err(self.error(format!("files include each other more than {DEPTH_MAX} deep")));
        }
        self.state.depth += 1;
        self.read_each("include", pattern, Self::lines)?;
        self.state.depth -= 1;
        Ok(())
    }

    /// Passes the text of each file that matches `pattern` to `read`.
    fn read_each(
        &mut self,
        directive: &str,
        pattern: &str,
        read: fn(&mut Self, &str) -> Result<(), FileError>,
    ) -> Result<(), FileError> {
        let dir = self.state.dir.clone();
        let found = paths::find(self.files, dir.as_deref(), pattern)
            .map_err(|why| self.error(format!("{directive}: {why}")))?;
        if let Some(note) = found.note {
            self.note(&format!("{directive} {pattern}: {note}"));
        }
        if found.paths.is_empty() {
            self.note(&format!(
                "{directive} {} matches no file",
                dir.unwrap_or_default().join(pattern).display()
            ));
        }
        for path in found.paths {
            let name = path.display().to_string();
            let bytes =
                self.files.read(&path).map_err(|why| self.error(format!("{directive}: {name}: {why}")))?;
            let text = text::decode(&bytes).map_err(|error| error.within(&name))?;
            let outer = std::mem::replace(&mut self.position, Position { file: Some(name), line: 0 });
            read(self, &text)?;
            self.position = outer;
        }
        Ok(())
    }

    /// Reads an `aclfile`, whose lines have no quoting.
    fn users(&mut self, text: &str) -> Result<(), FileError> {
        for (at, line) in text.lines().enumerate() {
            self.position.line = at + 1;
            let words: Vec<String> = line.split_ascii_whitespace().map(str::to_owned).collect();
            match words.split_first() {
                None => {}
                Some((first, _)) if first.starts_with('#') => {}
                Some((first, rest)) if first == USER => self.user(rest).map_err(|why| self.error(why))?,
                Some(_) => return Err(self.error("each line begins with the word user".to_owned())),
            }
        }
        Ok(())
    }

    /// Applies the settings that depend on the whole file.
    fn finish(mut self) -> Result<Vec<String>, FileError> {
        if let Some((path, position_in_file)) = self.state.aclfile.take() {
            self.position = position_in_file;
            if self.config.external_users().is_some() {
                self.note(&format!("aclfile {path} is not read: the environment or --set names another"));
            } else {
                self.read_each("aclfile", &path, Self::users)?;
            }
        }
        if let Some(position_in_file) = self.state.binds_nothing.take() {
            self.position = position_in_file;
            self.note("bind \"\" closes the TCP ports for clients: using port 0 and tls-port 0");
            for (name, value) in [("port", "0"), ("tls-port", "0"), ("bind", "127.0.0.1")] {
                self.set(name, value).map_err(|why| self.error(why))?;
            }
        }
        for name in paths::TLS_PATHS.iter().filter(|name| self.config.source(name) == Source::RedisFile) {
            let path = self.config.get(name).unwrap_or_default();
            let found = paths::literal(self.files, self.state.dir.as_deref(), &path);
            self.state.notes.extend(found.note.map(|note| format!("{name} {path}: {note}")));
            self.set(name, &found.paths[0].display().to_string()).map_err(|why| FileError::new(None, why))?;
        }
        let State { mut notes, foreign, mut no_effect_at_default, no_effect, .. } = self.state;
        if !foreign.is_empty() {
            notes.push(format!(
                "ignored, because only Redis, Valkey or a module has them: {}",
                foreign.join(", ")
            ));
        }
        no_effect_at_default.retain(|name| !no_effect.contains(name));
        let lists = [("At the default", no_effect_at_default), ("Changed", no_effect)];
        let lists = lists.iter().filter(|(_, names)| !names.is_empty());
        let lists: Vec<String> = lists.map(|(what, names)| format!("{what}: {}", names.join(", "))).collect();
        if !lists.is_empty() {
            notes.push(format!(
                "without effect here, docs/reference/redis-configuration.md says why. {}",
                lists.join(". ")
            ));
        }
        Ok(notes)
    }

    fn note(&mut self, text: &str) {
        self.state.notes.push(self.error(text.to_owned()).to_string());
    }

    fn error(&self, why: String) -> FileError {
        FileError { file: self.position.file.clone(), line: Some(self.position.line), why }
    }
}

fn add(names: &mut Vec<String>, name: &str) {
    if !names.iter().any(|known| known == name) {
        names.push(name.to_owned());
    }
}

/// Whether a parameter's value may consist of several words.
fn takes_several(name: &str, kind: Kind) -> bool {
    matches!(
        kind,
        Kind::SavePoints | Kind::Percentiles | Kind::OutputLimits | Kind::Addresses | Kind::Origins
    ) || matches!(name, "oom-score-adj-values" | "replicaof" | "shutdown-on-sigint" | "shutdown-on-sigterm")
}

/// Whether a line starts with a parameter or directive in Redis syntax.
pub(super) fn begins_with_parameter(line: &str) -> bool {
    let name = line.split_whitespace().next().unwrap_or_default();
    foreign::position_of(name).is_some() || [USER, "include", "rename-command"].contains(&name)
}
