//! Configuration: the table of [parameters](PARAMETERS) and a node's current values.
//!
//! In order of increasing precedence, a value comes from the default, the configuration file
//! ([`Config::read_file`]), the environment ([`Config::set_from_environment`]), the command line
//! ([`Config::set_at_start`]) and CONFIG SET ([`Config::set`]). For a cluster-wide parameter, the replicated
//! settings ([`Config::apply_cluster`]) override all of these.
//!
//! - `parameters`: the table.
//! - `kind`: parsing and formatting of values.
//! - `getters`: typed accessors.
//! - `file`, `environment`: the configuration file and environment variables.
//! - `origins`, `output_limits`, `users`: the values of `origin`, `client-output-buffer-limit` and `user`.
//! - `markdown`: generates the parameter reference.

mod environment;
mod file;
mod getters;
mod kind;
mod markdown;
mod origins;
mod output_limits;
mod parameters;
mod users;

use std::fmt;
use std::sync::atomic::{AtomicI64, Ordering};
use std::sync::{Arc, Mutex, OnceLock, PoisonError, RwLock};

use quorate_keyspace::command::{lookup, lookup_session_only};
use quorate_keyspace::glob::{Glob, TooComplex};
use quorate_replica::NodeId;

use kind::Setting;

pub use environment::{PREFIX, is_service_link};
pub use file::{FileError, Files, NoFiles, RunningConfig, has_passwords, is_redacted, locate, rewrite};
pub use getters::{
    AnnounceRole, Appendfsync, BusTlsMode, BytesOrPercent, ClientCertMode, DebugAccess, LogLevel,
};
pub use kind::{Kind, Unit};
pub use markdown::reference_pages;
pub use origins::{Origin, WritePolicy};
pub use output_limits::{OutputLimit, OutputLimits};
pub use parameters::{Mutability, PARAMETERS, Parameter, SECRET_SHOWN, Scope, find, nearest};
pub use users::{UserLine, password_hash};

/// CONFIG HELP, line by line.
pub const HELP: &[&str] = &[
    "CONFIG <subcommand> [<arg> ...]. Subcommands are:",
    "GET <pattern> [<pattern> ...]",
    "    The parameters whose names match a glob-style pattern, with their values.",
    "SET <parameter> <value> [<parameter> <value> ...]",
    "    Change parameters: all of them, or after an error none.",
    "REWRITE",
    "    Have the configuration file say what is in force.",
    "RESETSTAT",
    "    Set the statistics of INFO back to zero.",
    "HELP",
    "    This help.",
];

/// The configuration of a node. Clones share their values and may be used from any thread. A typed getter
/// costs an atomic load for a number and a short lock for a string.
#[derive(Clone)]
pub struct Config {
    shared: Arc<Shared>,
}

struct Shared {
    slots: Box<[Slot]>,
    /// Serializes CONFIG SET, so that concurrent calls do not interleave.
    writer: Mutex<StartupState>,
    listeners: RwLock<Vec<Listener>>,
    validators: RwLock<Vec<Validator>>,
    path_resolver: OnceLock<PathResolver>,
}

/// Resolves a relative path given to CONFIG SET.
type PathResolver = Box<dyn Fn(&str) -> String + Send + Sync>;

type Listener = Box<dyn Fn(&Change) + Send + Sync>;

/// Checks a set of changes. The error has the offending parameter and the reason.
type Validator = Box<dyn Fn(&[Change]) -> Result<(), (&'static str, String)> + Send + Sync>;

/// The current value of one parameter. Its kind determines which field is used.
struct Slot {
    number: AtomicI64,
    text: RwLock<Arc<str>>,
}

struct StartupState {
    /// The startup value of each parameter, as CONFIG GET shows it.
    values: Vec<String>,
    /// The source of each startup value.
    sources: Vec<Source>,
    /// The users defined in the configuration file.
    users: Vec<UserLine>,
    /// The names of the users in the `aclfile` that the environment or the command line names, if there is
    /// one.
    external_users: Option<Vec<Vec<u8>>>,
    /// The commands renamed or disabled by `rename-command`.
    renamed: Vec<(String, String)>,
}

/// The source of a parameter's startup value.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Source {
    /// The parameter was not set.
    Default,
    /// A file in Redis syntax, whose paths and addresses are interpreted as Redis does.
    RedisFile,
    /// A TOML file, the environment or the command line.
    Other,
}

/// A validated change from CONFIG SET, with the value as CONFIG GET shows it.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Change {
    /// The parameter.
    pub name: &'static str,
    /// A [`Scope::Node`] change takes effect immediately. A [`Scope::Cluster`] change is only validated: the
    /// caller proposes it to the replicated settings, and it takes effect through [`Config::apply_cluster`].
    pub scope: Scope,
    /// The value.
    pub value: String,
}

impl Change {
    fn of(at: usize, setting: &Setting) -> Self {
        let parameter = &PARAMETERS[at];
        Self { name: parameter.name, scope: parameter.scope, value: parameter.kind.show(setting) }
    }
}

/// Why a node cannot start with a configuration.
#[derive(Debug, thiserror::Error)]
pub enum ConfigError {
    /// The file is not valid TOML.
    #[error("{0}")]
    Syntax(Box<toml::de::Error>),
    /// No parameter has this name.
    #[error("unknown parameter '{}'{}", quotable_name(.name), hint(.nearest))]
    Unknown {
        /// The name.
        name: String,
        /// The closest known name.
        nearest: Option<&'static str>,
    },
    /// The value is invalid.
    #[error("{name} = {value:?}: {reason}")]
    Value {
        /// The parameter.
        name: &'static str,
        /// The value as it was given; `***` for a secret.
        value: String,
        /// Why it was rejected.
        reason: String,
    },
    /// A value in the file is a table or a date.
    #[error("{name}: the value must be a string, a number, a boolean or a list of them")]
    Type {
        /// The parameter.
        name: String,
    },
    /// A `user` line is invalid.
    #[error("{0}")]
    User(String),
    /// Two values conflict.
    #[error("{0}")]
    Conflict(&'static str),
}

/// A name as a message may quote it. After a wrong separator, the name of a secret includes its value.
#[must_use]
pub fn quotable_name(text: &str) -> String {
    let (name, rest) = file::split_name(text.trim_start());
    match rest.chars().next() {
        Some(separator) if is_redacted(name.as_bytes()) => format!("{name}{separator}***"),
        _ => text.to_owned(),
    }
}

fn hint(nearest: &Option<&'static str>) -> String {
    nearest.map(|name| format!(": did you mean '{name}'?")).unwrap_or_default()
}

/// The error reply for a parameter that CONFIG SET cannot set.
fn set_failed(at: usize, reason: &str) -> String {
    let name = PARAMETERS[at].name;
    format!("ERR CONFIG SET failed (possibly related to argument '{name}') - {reason}")
}

impl Default for Config {
    fn default() -> Self {
        let slots: Box<[Slot]> =
            PARAMETERS.iter().map(|parameter| Slot::new(&default_setting(parameter))).collect();
        let own = PARAMETERS.iter().zip(&slots).map(|(parameter, slot)| slot.show(parameter)).collect();
        let sources = vec![Source::Default; PARAMETERS.len()];
        let writer = Mutex::new(StartupState {
            values: own,
            sources,
            users: Vec::new(),
            external_users: None,
            renamed: Vec::new(),
        });
        Self {
            shared: Arc::new(Shared {
                slots,
                writer,
                listeners: RwLock::default(),
                validators: RwLock::default(),
                path_resolver: OnceLock::new(),
            }),
        }
    }
}

fn default_setting(parameter: &Parameter) -> Setting {
    parameter
        .kind
        .parse(parameter.default, &Setting::Text("".into()))
        .unwrap_or_else(|error| panic!("the default of {} is not valid: {error}", parameter.name))
}

/// A pseudo-parameter that sets both `bind` and `port`, like `--listen`.
const LISTEN: &str = "listen";

/// Whether a parameter with this value gives the shards separate logs.
#[must_use]
pub fn is_several_logs(name: &str, value: &str) -> bool {
    matches!((name, value), ("shard-logs", "separate") | ("shard-placement", "spread"))
}

impl Config {
    /// Whether the shards have separate logs, or will have once there are several.
    pub fn wants_several_logs(&self) -> bool {
        ["shard-logs", "shard-placement"]
            .iter()
            .any(|name| self.get(name).is_some_and(|value| is_several_logs(name, &value)))
    }

    /// Whether these are the settings of a node of Redis Cluster, to which no `join` was added. Such a file
    /// names no other node.
    #[must_use]
    pub fn is_unjoined_redis_cluster(&self) -> bool {
        let is_of_redis = self.source("cluster-enabled") == Source::RedisFile
            || self.source("cluster-config-file") != Source::Default;
        is_of_redis && self.cluster_enabled() && self.get("join").is_none_or(|join| join.is_empty())
    }

    /// Sets a parameter at startup. All parameters except fixed ones can be set then.
    pub fn set_at_start(&self, name: &str, value: &str) -> Result<(), ConfigError> {
        self.set_from(Source::Other, name, value)
    }

    /// The source of a parameter's startup value.
    #[must_use]
    pub fn source(&self, name: &str) -> Source {
        parameters::position_of(name).map_or(Source::Default, |at| self.lock().sources[at])
    }

    fn set_from(&self, source: Source, name: &str, value: &str) -> Result<(), ConfigError> {
        if name.eq_ignore_ascii_case(LISTEN) {
            let wrong = || ConfigError::Conflict("listen: the value must be ADDRESS:PORT");
            let (host, port) = value.rsplit_once(':').ok_or_else(wrong)?;
            let host = match host.strip_prefix('[').and_then(|host| host.strip_suffix(']')) {
                Some(ipv6) => ipv6,
                None if host.contains([':', ' ']) => return Err(wrong()),
                None if host == "localhost" => "127.0.0.1",
                None => host,
            };
            self.set_from(source, "bind", host)?;
            return self.set_from(source, "port", &port.parse::<u16>().map_err(|_| wrong())?.to_string());
        }
        // An alias that matches the command-line flag.
        let name = if name.eq_ignore_ascii_case("data-dir") { "dir" } else { name };
        let at = parameters::position_of(name)
            .ok_or_else(|| ConfigError::Unknown { name: name.to_owned(), nearest: nearest(name) })?;
        let parameter = &PARAMETERS[at];
        let mut writer = self.lock();
        let setting = self.parse(at, value).map_err(|reason| ConfigError::Value {
            name: parameter.name,
            value: parameter.quotable(value).to_owned(),
            reason,
        })?;
        writer.values[at] = parameter.kind.show(&setting);
        writer.sources[at] = source;
        self.shared.slots[at].store(setting);
        Ok(())
    }

    /// Validates a value for the parameter at `at` and returns its canonical form, even if the parameter is
    /// fixed.
    fn canonical_value(&self, at: usize, value: &str) -> Result<String, String> {
        let kind = PARAMETERS[at].kind;
        kind.parse(value, &self.shared.slots[at].load(&PARAMETERS[at])).map(|setting| kind.show(&setting))
    }

    /// Adds an initial user of the cluster.
    fn add_user(&self, user: UserLine) -> Result<(), ConfigError> {
        let mut writer = self.lock();
        if writer.users.iter().any(|other| other.name == user.name) {
            let name = String::from_utf8_lossy(&user.name);
            return Err(ConfigError::User(format!("there are two lines for user {name}")));
        }
        writer.users.push(user);
        Ok(())
    }

    /// Checks the limits on all configured users together. Each of them was validated when it was read.
    ///
    /// # Errors
    /// The first user that does not fit, and the limit.
    pub fn check_users(&self) -> Result<(), String> {
        let mut all = quorate_keyspace::acl::Acl::default();
        self.lock().users.iter().try_for_each(|user| {
            let name = String::from_utf8_lossy(&user.name);
            user.apply_to(&mut all)
                .map_err(|why| format!("the configured users exceed a limit at user {name}: {why}"))
        })
    }

    /// The users defined in the configuration file.
    #[must_use]
    pub fn users(&self) -> Vec<UserLine> {
        self.lock().users.clone()
    }

    /// Renames a command, or disables it if `new` is empty. Returns false if no command is currently named
    /// `old`.
    fn rename(&self, old: &str, new: &str) -> Result<bool, String> {
        let (old, new) = (old.to_ascii_lowercase(), new.to_ascii_lowercase());
        let renamed = &mut self.lock().renamed;
        let real_name =
            |name: &str| match renamed.iter().find(|(_, other)| !other.is_empty() && other == name) {
                Some((real, _)) => Some(real.clone()),
                None if renamed.iter().any(|(real, _)| real == name) => None,
                None => lookup(name.as_bytes())
                    .or_else(|| lookup_session_only(name.as_bytes()))
                    .map(|_| name.to_owned()),
            };
        let Some(real) = real_name(&old) else { return Ok(false) };
        if new != old && real_name(&new).is_some() {
            return Err(format!("rename-command: there is a command {new} already"));
        }
        renamed.retain(|(other, _)| *other != real);
        if new != real {
            renamed.push((real, new));
        }
        Ok(true)
    }

    /// The commands renamed for this node's clients, as lowercase (original, new) pairs. An empty new name
    /// disables the command.
    #[must_use]
    pub fn renamed_commands(&self) -> Vec<(String, String)> {
        self.lock().renamed.clone()
    }

    /// Sets a parameter from the `NAME=VALUE` argument of `--set`. See [`Self::set_at_start`].
    pub fn set_pair(&self, pair: &str) -> Result<(), ConfigError> {
        let (name, value) = pair.split_once('=').unwrap_or((pair, ""));
        if !pair.contains('=') && find(name).is_some() {
            return Err(ConfigError::Conflict("--set takes NAME=VALUE"));
        }
        self.set_at_start(name.trim(), value.trim())
    }

    /// Checks that the values are consistent with each other. Call it after all of them are set.
    pub fn check(&self) -> Result<(), ConfigError> {
        if self.election_timeout_min() >= self.election_timeout_max() {
            return Err(ConfigError::Conflict("election-timeout-min must be less than election-timeout-max"));
        }
        if self.heartbeat_interval() * 2 > self.election_timeout_min() {
            return Err(ConfigError::Conflict(
                "heartbeat-interval must be at most half of election-timeout-min",
            ));
        }
        if self.write_timeout() < self.election_timeout_max() * 2 {
            return Err(ConfigError::Conflict(
                "write-timeout must be at least twice election-timeout-max, or every failover fails writes",
            ));
        }
        Ok(())
    }

    /// The value of a parameter in the form of CONFIG GET. A secret is not masked.
    #[must_use]
    pub fn get(&self, name: &str) -> Option<String> {
        parameters::position_of(name).map(|at| self.shared.slots[at].show(&PARAMETERS[at]))
    }

    /// CONFIG GET: returns each parameter that matches at least one pattern, once, in table order. Secrets
    /// are masked.
    ///
    /// # Errors
    /// If a pattern is too expensive to match.
    pub fn get_matching<P: AsRef<[u8]>>(
        &self,
        patterns: &[P],
    ) -> Result<Vec<(&'static str, String)>, TooComplex> {
        let patterns = patterns.iter().map(AsRef::as_ref);
        let patterns: Vec<(&[u8], Glob<'_>)> = patterns.map(|p: &[u8]| (p, Glob::ignoring_case(p))).collect();
        let matches = |name: &str| {
            let is_hidden = parameters::HIDDEN.contains(&name);
            for (pattern, glob) in &patterns {
                let is_match = match is_hidden {
                    true => pattern.eq_ignore_ascii_case(name.as_bytes()),
                    false => glob.matches(name.as_bytes())?,
                };
                if is_match {
                    return Ok(true);
                }
            }
            Ok(false)
        };
        let mut found = Vec::new();
        for (parameter, slot) in PARAMETERS.iter().zip(&self.shared.slots) {
            if matches(parameter.name)? {
                found.push((parameter.name, parameter.masked(slot.show(parameter))));
            }
        }
        for (alias, name) in parameters::ALIASES {
            if matches(alias)? {
                found.extend(
                    find(name)
                        .zip(self.get(name))
                        .map(|(parameter, value)| (*alias, parameter.masked(value))),
                );
            }
        }
        Ok(found)
    }

    /// CONFIG SET for one parameter. The error is the reply text.
    pub fn set(&self, name: &str, value: &str) -> Result<Change, String> {
        let mut changes = self.set_all(&[name, value])?;
        Ok(changes.remove(0))
    }

    /// CONFIG SET name value [name value …]: sets all parameters, or none on error. The error is the reply
    /// text.
    ///
    /// [Cluster-wide](Scope::Cluster) changes are only validated and returned for the caller to propose. If
    /// that proposal fails, the node-local changes remain in effect.
    pub fn set_all<A: AsRef<[u8]>>(&self, args: &[A]) -> Result<Vec<Change>, String> {
        let guard = self.lock();
        let accepted = self.parse_all_for_set(args)?;
        self.validate(&accepted)?;
        let changes: Vec<Change> =
            accepted.into_iter().map(|(at, setting)| self.store_if_local(at, setting)).collect();
        drop(guard);
        for change in changes.iter().filter(|change| change.scope == Scope::Node) {
            self.notify_listeners(change);
        }
        Ok(changes)
    }

    /// A dry run of [`Self::set_all`]: returns the changes without making them.
    ///
    /// # Errors
    /// The reply text.
    pub fn check_all<A: AsRef<[u8]>>(&self, args: &[A]) -> Result<Vec<Change>, String> {
        let accepted = self.parse_all_for_set(args)?;
        self.validate(&accepted)?;
        Ok(accepted.iter().map(|(at, setting)| Change::of(*at, setting)).collect())
    }

    /// Registers a check that runs before each CONFIG SET, for values that are valid in isolation but may
    /// conflict with the node's state.
    pub fn add_validator(
        &self,
        validator: impl Fn(&[Change]) -> Result<(), (&'static str, String)> + Send + Sync + 'static,
    ) {
        self.shared.validators.write().unwrap_or_else(PoisonError::into_inner).push(Box::new(validator));
    }

    fn validate(&self, accepted: &[(usize, Setting)]) -> Result<(), String> {
        let changes: Vec<Change> = accepted.iter().map(|(at, setting)| Change::of(*at, setting)).collect();
        for validator in self.shared.validators.read().unwrap_or_else(PoisonError::into_inner).iter() {
            validator(&changes).map_err(|(name, why)| set_failed(getters::position(name), &why))?;
        }
        Ok(())
    }

    fn parse_all_for_set<A: AsRef<[u8]>>(&self, args: &[A]) -> Result<Vec<(usize, Setting)>, String> {
        if args.is_empty() {
            return Err("ERR wrong number of arguments for 'config|set' command".into());
        }
        if !args.len().is_multiple_of(2) {
            return Err("ERR syntax error".into());
        }
        // As in Redis, all names are checked before any value.
        let mut found = Vec::with_capacity(args.len() / 2);
        for pair in args.as_chunks::<2>().0 {
            let at = self.find_changeable(pair[0].as_ref(), pair[1].as_ref())?;
            if found.contains(&at) {
                return Err(set_failed(at, "duplicate parameter"));
            }
            found.push(at);
        }
        let values = args.as_chunks::<2>().0.iter().map(|pair| pair[1].as_ref());
        found.into_iter().zip(values).map(|(at, value)| Ok((at, self.parse_for_set(at, value)?))).collect()
    }

    /// Looks up a parameter for CONFIG SET. The error is the reply text.
    fn find_changeable(&self, name: &[u8], value: &[u8]) -> Result<usize, String> {
        let name = String::from_utf8_lossy(name);
        let at = parameters::position_of(&name)
            .ok_or_else(|| format!("ERR Unknown option or number of arguments for CONFIG SET - '{name}'"))?;
        let parameter = &PARAMETERS[at];
        // A parameter that only Redis can change at run time may still be set to its current value, because
        // tools write back what they read.
        let is_already = || self.parse_for_set(at, value) == Ok(self.shared.slots[at].load(parameter));
        if parameter.mutability == Mutability::AtStart
            && (parameters::IMMUTABLE.contains(&parameter.name) || !is_already())
        {
            return Err(set_failed(at, "can't set immutable config"));
        }
        Ok(at)
    }

    /// Parses a value for CONFIG SET. The error is the reply text.
    fn parse_for_set(&self, at: usize, value: &[u8]) -> Result<Setting, String> {
        let value = str::from_utf8(value).map_err(|_| set_failed(at, "argument must be UTF-8 text"))?;
        let parameter = &PARAMETERS[at];
        // Tools write back what CONFIG GET returned. A cluster-wide secret is not stored here, so the caller
        // keeps it.
        if parameter.is_secret() && parameter.scope == Scope::Node && value == SECRET_SHOWN {
            return match self.shared.slots[at].text() {
                secret if secret.is_empty() => Err(set_failed(
                    at,
                    "'(set)' is what CONFIG GET shows in place of a secret, and there is none",
                )),
                secret => Ok(Setting::Text(secret)),
            };
        }
        let locator =
            self.shared.path_resolver.get().filter(|_| file::TLS_PATHS.contains(&PARAMETERS[at].name));
        let located = locator.map(|locate| locate(value));
        self.parse(at, located.as_deref().unwrap_or(value)).map_err(|reason| set_failed(at, &reason))
    }

    /// Makes CONFIG SET resolve certificate and key paths with `locate`. Only the first call has an effect.
    pub fn set_path_resolver(&self, locate: impl Fn(&str) -> String + Send + Sync + 'static) {
        self.shared.path_resolver.get_or_init(|| Box::new(locate));
    }

    fn store_if_local(&self, at: usize, setting: Setting) -> Change {
        let change = Change::of(at, &setting);
        if change.scope == Scope::Node {
            self.shared.slots[at].store(setting);
        }
        change
    }

    /// Applies the replicated value of a cluster-wide parameter. `None` selects the default regardless of
    /// this node's startup value, so that all nodes agree.
    ///
    /// An unknown name or invalid value is an error and changes nothing. It means that a node of another
    /// version wrote the setting.
    pub fn apply_cluster(&self, name: &str, value: Option<&str>) -> Result<(), String> {
        let at = parameters::position_of(name)
            .filter(|at| PARAMETERS[*at].scope == Scope::Cluster)
            .ok_or_else(|| format!("'{name}' is not a parameter of the cluster"))?;
        let parameter = &PARAMETERS[at];
        let guard = self.lock();
        let value = value.unwrap_or(parameter.default);
        let setting = self.parse(at, value).map_err(|reason| format!("{name}: {reason}"))?;
        let shown = parameter.kind.show(&setting);
        let changed = self.shared.slots[at].show(parameter) != shown;
        self.shared.slots[at].store(setting);
        drop(guard);
        if changed {
            self.notify_listeners(&Change { name: parameter.name, scope: Scope::Cluster, value: shown });
        }
        Ok(())
    }

    /// The cluster-wide parameters that were set explicitly at startup. The node that bootstraps a cluster
    /// writes them to the replicated settings.
    #[must_use]
    pub fn explicit_cluster_values(&self) -> Vec<(&'static str, String)> {
        let writer = self.lock();
        PARAMETERS
            .iter()
            .zip(writer.sources.iter().zip(&writer.values))
            .filter(|(parameter, (source, _))| {
                **source != Source::Default && parameter.scope == Scope::Cluster
            })
            .map(|(parameter, (_, value))| (parameter.name, value.clone()))
            .collect()
    }

    /// Calls `listener` after each change takes effect, on the thread that made it.
    pub fn on_change(&self, listener: impl Fn(&Change) + Send + Sync + 'static) {
        let mut listeners = self.shared.listeners.write().unwrap_or_else(PoisonError::into_inner);
        listeners.push(Box::new(listener));
    }

    fn notify_listeners(&self, change: &Change) {
        for listener in self.shared.listeners.read().unwrap_or_else(PoisonError::into_inner).iter() {
            listener(change);
        }
    }

    /// Parses a value for the parameter at `at`. A fixed parameter accepts only its default.
    fn parse(&self, at: usize, value: &str) -> Result<Setting, String> {
        let parameter = &PARAMETERS[at];
        let setting = parameter.kind.parse(value, &self.shared.slots[at].load(parameter));
        match parameter.mutability {
            Mutability::Never(reason) if setting != Ok(default_setting(parameter)) => Err(reason.to_owned()),
            _ => setting,
        }
    }

    fn lock(&self) -> std::sync::MutexGuard<'_, StartupState> {
        // Nothing panics while holding the lock, and every step leaves the state consistent.
        self.shared.writer.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

impl fmt::Debug for Config {
    /// Shows the values that differ from their defaults, with secrets masked.
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let mut out = f.debug_struct("Config");
        for (parameter, slot) in PARAMETERS.iter().zip(&self.shared.slots) {
            if slot.load(parameter) == default_setting(parameter) {
                continue;
            }
            out.field(parameter.name, &parameter.quotable(&slot.show(parameter)));
        }
        out.finish_non_exhaustive()
    }
}

impl Slot {
    fn new(setting: &Setting) -> Self {
        let slot = Self { number: AtomicI64::new(0), text: RwLock::new("".into()) };
        slot.store(setting.clone());
        slot
    }

    /// Values are independent of each other, so relaxed ordering is enough.
    fn number(&self) -> i64 {
        self.number.load(Ordering::Relaxed)
    }

    fn text(&self) -> Arc<str> {
        self.text.read().unwrap_or_else(PoisonError::into_inner).clone()
    }

    fn store(&self, setting: Setting) {
        match setting {
            Setting::Number(number) => self.number.store(number, Ordering::Relaxed),
            Setting::Text(text) => *self.text.write().unwrap_or_else(PoisonError::into_inner) = text,
        }
    }

    fn load(&self, parameter: &Parameter) -> Setting {
        match parameter.kind {
            Kind::Text
            | Kind::Secret
            | Kind::Addresses
            | Kind::SavePoints
            | Kind::Percentiles
            | Kind::KeyspaceEvents
            | Kind::OutputLimits
            | Kind::Origins => Setting::Text(self.text()),
            Kind::Bool
            | Kind::Integer { .. }
            | Kind::Decimal { .. }
            | Kind::FileMode
            | Kind::Enum(_)
            | Kind::BytesOrPercent => Setting::Number(self.number()),
        }
    }

    fn show(&self, parameter: &Parameter) -> String {
        parameter.kind.show(&self.load(parameter))
    }
}

/// The largest node ID. Client IDs have their node's ID as a prefix.
pub const NODE_ID_MAX: NodeId = u16::MAX as NodeId;
