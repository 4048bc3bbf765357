//! The support status of every Redis 7.2 command.
//!
//! `docs/reference/redis-commands.md` is generated from the command table and the list of absent commands.
//! The note of an absent command is also part of the error that a client gets for it.

mod document;

use std::sync::LazyLock;

use quorate_data::error::CommandError;

pub use self::document::markdown;
use super::{Group, lookup, table};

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
    /// Its group.
    pub group: Group,
    /// How well it is supported.
    pub state: Support,
    /// What differs, what is missing, or why the command is absent. May be empty for a complete command.
    pub note: &'static str,
}

const MODULES: &str =
    "no modules can be loaded or unloaded; JSON, search, Bloom filters and cuckoo filters are built in";
const SLOTS: &str = "slots move with QUORATE SLOTS MOVE and QUORATE REBALANCE, and nodes join with `--join`";
const REPLICATION: &str = "replication is the log that all nodes share, not a stream from a primary";

/// The subcommands that are not implemented, each with the reason.
static ABSENT: [(&str, &str); 19] = [
    ("script|debug", "there is no debugger of scripts"),
    ("module|load", MODULES),
    ("module|loadex", MODULES),
    ("module|unload", MODULES),
    ("cluster|addslots", SLOTS),
    ("cluster|addslotsrange", SLOTS),
    ("cluster|bumpepoch", SLOTS),
    ("cluster|count-failure-reports", SLOTS),
    ("cluster|delslots", SLOTS),
    ("cluster|delslotsrange", SLOTS),
    ("cluster|flushslots", SLOTS),
    ("cluster|forget", "QUORATE NODE REMOVE removes a member"),
    (
        "cluster|links",
        "nodes have a connection for each class of traffic; QUORATE NODE LIST tells who answers",
    ),
    ("cluster|meet", "nodes join with `--join`"),
    ("cluster|replicate", REPLICATION),
    ("cluster|reset", SLOTS),
    ("cluster|saveconfig", SLOTS),
    ("cluster|set-config-epoch", SLOTS),
    ("cluster|setslot", SLOTS),
];

/// Commands that only sessions know, and that scripts therefore lack. A script can inspect these error texts,
/// so they must never change.
static MISSING_IN_SCRIPTS: [(&str, &str); 4] = [
    ("sentinel", "failover is built in: no other software watches the nodes"),
    ("psync", REPLICATION),
    ("replconf", REPLICATION),
    ("sync", REPLICATION),
];

static ENTRIES: LazyLock<Vec<Entry>> = LazyLock::new(|| {
    // By name: the subcommands of QUORATE have a section of their own.
    let commands = table::all().chain(table::session_only()).filter(|command| command.name != "quorate");
    let present = commands.flat_map(|command| std::iter::once(command).chain(command.listed_subcommands()));
    let mut all = Vec::from_iter(present.map(|command| {
        let state = if command.is_partial { Support::Partial } else { Support::Complete };
        Entry { name: command.name, group: command.group, state, note: command.note }
    }));
    all.extend(ABSENT.map(|(name, note)| {
        let container = name.split_once('|').and_then(|(container, _)| lookup(container.as_bytes()));
        Entry { name, group: container.expect("its container exists").group, state: Support::Absent, note }
    }));
    // Subcommands follow their container, so `command|list` precedes `commandlog`.
    all.sort_by_cached_key(|entry| entry.name.replace('|', " "));
    all
});

/// The commands of Redis 7.2 and the newer ones that Quorate has, sorted by name.
pub fn entries() -> impl Iterator<Item = &'static Entry> {
    ENTRIES.iter()
}

/// The error for a Redis command that is not implemented. `word` is case-insensitive. `None` if Redis has no
/// such command either.
pub(super) fn not_implemented(container: Option<&str>, word: &[u8]) -> Option<CommandError> {
    let word = std::str::from_utf8(word).ok()?.to_ascii_lowercase();
    let name = container.map_or_else(|| word.clone(), |container| format!("{container}|{word}"));
    let (_, note) = ABSENT.iter().chain(&MISSING_IN_SCRIPTS).find(|(absent, _)| *absent == name)?;
    let shown = name.to_ascii_uppercase().replace('|', " ");
    Some(CommandError::new(format!("ERR {shown} is not implemented in Quorate: {note}")))
}
