//! The parameter table, which drives CONFIG, the configuration file, `--set` and
//! docs/reference/parameters.md.
//!
//! Each module has the records of one subject. `redis` has those that exist only for compatibility with
//! Redis.

mod access;
mod data;
mod durability;
mod membership;
mod memory;
mod monitoring;
mod network;
mod redis;
mod sharding;
mod storage;
mod tls;

use quorate_keyspace::command::admission::has_age_secret_key;

use super::kind::{Kind, Unit};

pub(super) use redis::{FIXED, HIDDEN, NO_EFFECT};

/// Whether a parameter is per node or cluster-wide (R12).
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Scope {
    /// Each node has its own value.
    Node,
    /// All nodes share one value, which is stored in the replicated settings and changed through the log.
    Cluster,
}

/// When a value may change.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Mutability {
    /// At any time, by CONFIG SET.
    Live,
    /// Only at startup: by a restart for a node parameter, or at cluster bootstrap for a cluster-wide one.
    AtStart,
    /// Never. Any value but the default is rejected with this reason. The parameter exists because clients
    /// set it.
    Never(&'static str),
}

/// One parameter.
#[derive(Debug, Clone, Copy)]
pub struct Parameter {
    /// The name, which is Redis's if Redis has the parameter.
    pub name: &'static str,
    /// Whether it is per node or cluster-wide.
    pub scope: Scope,
    /// Its type and range.
    pub kind: Kind,
    /// The default, as it would be written in a file.
    pub default: &'static str,
    /// When it may change.
    pub mutability: Mutability,
    /// The description in the parameter reference, in Markdown.
    pub doc: &'static str,
}

/// What CONFIG GET shows in place of a secret that is set. CONFIG SET takes it for the unchanged secret.
pub const SECRET_SHOWN: &str = "(set)";

impl Parameter {
    /// Whether the value must never be shown to a client or written to the log.
    #[must_use]
    pub fn is_secret(&self) -> bool {
        self.kind == Kind::Secret
    }

    /// A value as CONFIG GET shows it.
    pub(super) fn masked(&self, value: String) -> String {
        if self.is_secret() && !value.is_empty() { SECRET_SHOWN.to_owned() } else { value }
    }

    /// A value as a message may quote it.
    #[must_use]
    pub fn quotable<'a>(&self, value: &'a str) -> &'a str {
        if self.is_secret() || has_age_secret_key(value.as_bytes()) { "***" } else { value }
    }
}

/// A record that still lacks its description.
struct Draft(Parameter);

/// A parameter of each node, which CONFIG SET can change.
const fn node(name: &'static str, kind: Kind, default: &'static str) -> Draft {
    Draft(Parameter { name, scope: Scope::Node, kind, default, mutability: Mutability::Live, doc: "" })
}

/// A cluster-wide parameter, which CONFIG SET can change.
const fn cluster(name: &'static str, kind: Kind, default: &'static str) -> Draft {
    Draft(Parameter { scope: Scope::Cluster, ..node(name, kind, default).0 })
}

impl Draft {
    const fn at_start(self) -> Self {
        Self(Parameter { mutability: Mutability::AtStart, ..self.0 })
    }

    const fn fixed(self, reason: &'static str) -> Self {
        Self(Parameter { mutability: Mutability::Never(reason), ..self.0 })
    }

    const fn doc(self, doc: &'static str) -> Parameter {
        Parameter { doc, ..self.0 }
    }
}

const fn count(min: i64, max: i64) -> Kind {
    Kind::Integer { min, max, unit: Unit::Count }
}

const fn seconds(min: i64, max: i64) -> Kind {
    Kind::Integer { min, max, unit: Unit::Seconds }
}

const fn milliseconds(min: i64, max: i64) -> Kind {
    Kind::Integer { min, max, unit: Unit::Milliseconds }
}

const fn bytes(min: i64, max: i64) -> Kind {
    Kind::Integer { min, max, unit: Unit::Bytes }
}

const MB: i64 = 1 << 20;
const GB: i64 = 1 << 30;
const INT_MAX: i64 = i32::MAX as i64;

const SUBJECTS: &[&[Parameter]] = &[
    network::NETWORK,
    membership::MEMBERSHIP,
    access::ACCESS,
    durability::DURABILITY,
    storage::STORAGE,
    memory::MEMORY,
    sharding::SHARDING,
    data::DATA,
    monitoring::MONITORING,
    tls::TLS,
    redis::REDIS,
];

/// Every parameter, in the order of the documentation.
pub const PARAMETERS: &[Parameter] = &concat::<{ total_len(SUBJECTS) }>(SUBJECTS);

const fn total_len(lists: &[&[Parameter]]) -> usize {
    match lists {
        [] => 0,
        [first, rest @ ..] => first.len() + total_len(rest),
    }
}

const fn concat<const N: usize>(mut lists: &[&[Parameter]]) -> [Parameter; N] {
    let mut all = [lists[0][0]; N];
    let mut unfilled = all.as_mut_slice();
    while let [list, rest @ ..] = lists {
        let (head, tail) = unfilled.split_at_mut(list.len());
        head.copy_from_slice(list);
        (unfilled, lists) = (tail, rest);
    }
    assert!(unfilled.is_empty());
    all
}

/// Parameters that are immutable in Redis too.
pub(super) const IMMUTABLE: &[&str] =
    &["databases", "enable-debug-command", "logfile", "tcp-backlog", "unixsocket", "unixsocketperm"];

/// Looks up a parameter by name, ignoring case.
#[must_use]
pub fn find(name: &str) -> Option<&'static Parameter> {
    position_of(name).map(|at| &PARAMETERS[at])
}

/// Names from earlier Redis versions, and their current names.
pub(super) const ALIASES: &[(&str, &str)] = &[
    ("cluster-slave-no-failover", "cluster-replica-no-failover"),
    ("cluster-slave-validity-factor", "cluster-replica-validity-factor"),
    ("commandlog-execution-slower-than", "slowlog-log-slower-than"),
    ("commandlog-slow-execution-max-len", "slowlog-max-len"),
    ("hash-max-ziplist-entries", "hash-max-listpack-entries"),
    ("hash-max-ziplist-value", "hash-max-listpack-value"),
    ("list-max-ziplist-size", "list-max-listpack-size"),
    ("lua-time-limit", "busy-reply-threshold"),
    ("min-slaves-max-lag", "min-replicas-max-lag"),
    ("min-slaves-to-write", "min-replicas-to-write"),
    ("repl-ping-slave-period", "repl-ping-replica-period"),
    ("slave-announce-ip", "replica-announce-ip"),
    ("slave-announce-port", "replica-announce-port"),
    ("slave-ignore-maxmemory", "replica-ignore-maxmemory"),
    ("slave-lazy-flush", "replica-lazy-flush"),
    ("slave-priority", "replica-priority"),
    ("slave-read-only", "replica-read-only"),
    ("slave-serve-stale-data", "replica-serve-stale-data"),
    ("slaveof", "replicaof"),
    ("zset-max-ziplist-entries", "zset-max-listpack-entries"),
    ("zset-max-ziplist-value", "zset-max-listpack-value"),
];

pub(super) fn position_of(name: &str) -> Option<usize> {
    let alias = ALIASES.iter().find(|(alias, _)| alias.eq_ignore_ascii_case(name));
    let name = alias.map_or(name, |(_, name)| name);
    PARAMETERS.iter().position(|parameter| parameter.name.eq_ignore_ascii_case(name))
}

/// The parameter name that `name` is probably a typo of.
#[must_use]
pub fn nearest(name: &str) -> Option<&'static str> {
    let name = name.to_ascii_lowercase().replace('_', "-");
    PARAMETERS
        .iter()
        .map(|parameter| (strsim::damerau_levenshtein(parameter.name, &name), parameter.name))
        .min()
        // A greater distance means a different word, not a typo.
        .filter(|(distance, nearest)| *distance <= (nearest.len() / 3).max(2))
        .map(|(_, nearest)| nearest)
}
