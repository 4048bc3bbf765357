//! The support status of every Redis 7.2 command.
//!
//! `docs/reference/redis-commands.md` is generated from these lists and the command table. The note of an absent command is also part of
//! the error that a client gets for it.

mod document;
mod server;
mod values;

use std::{collections::BTreeMap, sync::LazyLock};

use quorate_data::error::CommandError;

pub use self::document::markdown;
use super::Group;

/// How well a Redis command is supported.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Support {
    /// It does everything that it does in Redis 7.2.
    Complete,
    /// It does what the note describes.
    Partial,
    /// It is not implemented, and not planned.
    Absent,
}

/// The status of one command or subcommand.
#[derive(Debug)]
pub struct Entry {
    /// The name as in the command table: `config|get`.
    pub name: &'static str,
    /// How well it is supported.
    pub state: Support,
    /// What differs, what is missing, or why the command is absent. May be empty for a complete command.
    pub note: &'static str,
}

const fn complete(name: &'static str) -> Entry {
    Entry { name, state: Support::Complete, note: "" }
}

/// A complete command that differs by design.
const fn with_note(name: &'static str, note: &'static str) -> Entry {
    Entry { name, state: Support::Complete, note }
}

const fn partial(name: &'static str, note: &'static str) -> Entry {
    Entry { name, state: Support::Partial, note }
}

const fn absent(name: &'static str, note: &'static str) -> Entry {
    Entry { name, state: Support::Absent, note }
}

/// The commands of Redis 7.2, by group.
pub static REDIS_7_2: &[(Group, &[Entry])] = &[
    (Group::String, values::STRING),
    (Group::Bitmap, values::BITMAP),
    (Group::Hyperloglog, values::HYPERLOGLOG),
    (Group::List, values::LIST),
    (Group::Set, values::SET),
    (Group::Hash, values::HASH),
    (Group::SortedSet, values::SORTED_SET),
    (Group::Geo, values::GEO),
    (Group::Stream, values::STREAM),
    (Group::Generic, server::GENERIC),
    (Group::Scripting, server::SCRIPTING),
    (Group::Transactions, server::TRANSACTIONS),
    (Group::Connection, server::CONNECTION),
    (Group::Pubsub, server::PUBSUB),
    (Group::Server, server::SERVER),
    (Group::Cluster, server::CLUSTER),
    (Group::Sentinel, server::SENTINEL),
];

/// The entries of all groups.
pub fn entries() -> impl Iterator<Item = &'static Entry> {
    REDIS_7_2.iter().flat_map(|(_, entries)| entries.iter())
}

/// Commands that only sessions know, and that scripts therefore lack. A script can inspect these error texts, so they must never change.
static MISSING_IN_SCRIPTS: [Entry; 4] = [
    absent("sentinel", "failover is built in: no other software watches the nodes"),
    absent("psync", server::REPLICATION),
    absent("replconf", server::REPLICATION),
    absent("sync", server::REPLICATION),
];

/// The absent commands, by name.
static MISSING: LazyLock<BTreeMap<&'static str, &'static Entry>> = LazyLock::new(|| {
    let missing = entries().filter(|entry| entry.state == Support::Absent);
    missing.chain(&MISSING_IN_SCRIPTS).map(|entry| (entry.name, entry)).collect()
});

/// The error for a Redis command that is not implemented. `word` is case-insensitive. `None` if Redis has no such command either.
pub(super) fn not_implemented(container: Option<&str>, word: &[u8]) -> Option<CommandError> {
    let word = std::str::from_utf8(word).ok()?.to_ascii_lowercase();
    let name = container.map_or_else(|| word.clone(), |container| format!("{container}|{word}"));
    let entry = MISSING.get(name.as_str())?;
    let shown = name.to_ascii_uppercase().replace('|', " ");
    Some(CommandError::new(format!("ERR {shown} is not implemented in Quorate: {}", entry.note)))
}
