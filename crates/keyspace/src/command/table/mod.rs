//! The command table, with one submodule per command group.
//!
//! Names, arities, flags, key positions and ACL categories are those of Redis 7.2, which clients rely on. Key
//! flags are those of Redis 8.8. Scripts can read `COMMAND LIST` and `COMMAND DOCS`, so the order and the
//! texts of released records must not change.

mod acl;
mod bitmaps;
mod bloom;
mod cluster;
mod connection;
mod cuckoo;
mod debug;
mod geo;
mod hashes;
mod hyperloglog;
mod internal;
mod job_queues;
mod json;
mod keys;
mod lists;
mod member_ttl;
mod monitoring;
mod pubsub;
mod replication;
mod scripting;
mod search;
mod sentinel;
mod server;
mod sets;
mod sort;
mod sorted_sets;
mod streams;
mod strings;
mod transactions;

use super::spec::family::*;
use super::spec::*;
use crate::command::{FindKeys, estimates};
use crate::state::observers::events::NotifyFlags;
use crate::state::regions::effect::Op;

/// All commands that clients may call, by group.
pub fn all() -> impl Iterator<Item = &'static Command> {
    GROUPS.iter().flat_map(|family| family.iter())
}

/// The commands that only Quorate itself writes to the log or reads with. Their names start with a NUL, so
/// that they cannot collide with a client command.
pub fn internal() -> impl Iterator<Item = &'static Command> {
    internal::COMMANDS.iter()
}

/// The commands that only sessions know. They are not in the table that scripts and the log see.
pub fn session_only() -> impl Iterator<Item = &'static Command> {
    sentinel::COMMANDS.iter().chain(replication::COMMANDS)
}

/// The size of a hash table that all commands and subcommands for clients fill at most half. As a constant
/// power of two, it costs a lookup no division and no bounds check.
pub const HASH_BUCKETS: usize = {
    let (mut records, mut group) = (count(sentinel::COMMANDS) + count(replication::COMMANDS), 0);
    while group < GROUPS.len() {
        records += count(GROUPS[group]);
        group += 1;
    }
    (2 * records).next_power_of_two()
};

/// The number of these commands and their subcommands.
const fn count(mut commands: &[Command]) -> usize {
    let mut records = 0;
    while let [first, rest @ ..] = commands {
        records += 1 + first.subcommands.len();
        commands = rest;
    }
    records
}

static GROUPS: &[&[Command]] = &[
    strings::COMMANDS,
    bitmaps::COMMANDS,
    hyperloglog::COMMANDS,
    lists::COMMANDS,
    sets::COMMANDS,
    hashes::COMMANDS,
    sorted_sets::COMMANDS,
    geo::COMMANDS,
    streams::COMMANDS,
    keys::COMMANDS,
    job_queues::COMMANDS,
    sort::COMMANDS,
    scripting::COMMANDS,
    transactions::COMMANDS,
    pubsub::COMMANDS,
    connection::COMMANDS,
    server::COMMANDS,
    monitoring::COMMANDS,
    acl::COMMANDS,
    debug::COMMANDS,
    cluster::COMMANDS,
    member_ttl::OF_HASHES,
    member_ttl::OF_SETS,
    member_ttl::OF_SORTED_SETS,
    member_ttl::WITH_VALUES,
    json::COMMANDS,
    bloom::COMMANDS,
    cuckoo::COMMANDS,
    search::COMMANDS,
];

macro_rules! flags {
    ($($flag:ident)*) => { $crate::command::Flags::empty()$(.union($crate::command::Flags::$flag))* };
}
use flags;

macro_rules! categories {
    ($($category:ident)*) => { $crate::command::Categories::empty()$(.union($crate::command::Categories::$category))* };
}
use categories;

macro_rules! key_flags {
    ($($flag:ident)*) => { $crate::command::KeyFlags::empty()$(.union($crate::command::KeyFlags::$flag))* };
}
use key_flags;

macro_rules! props {
    ($($prop:ident)*) => { $crate::command::Props::empty()$(.union($crate::command::Props::$prop))* };
}
use props;

/// Keys from position `first` on, see [`FindKeys::Range`].
const fn range(first: usize, last: i32, step: usize, flags: KeyFlags) -> KeySpec {
    KeySpec { flags, begin: BeginSearch::Index(first), find: FindKeys::Range { last, step } }
}

/// An argument of a simple type.
const fn arg(name: &'static str, kind: &'static str) -> Argument {
    Argument {
        name,
        kind,
        token: "",
        key_spec: None,
        flags: ArgumentFlags::empty(),
        arguments: &[],
        level: 0,
    }
}

/// A key argument, and the index of the key specification that finds it.
const fn key(name: &'static str, key_spec: u8) -> Argument {
    Argument { key_spec: Some(key_spec), ..arg(name, "key") }
}

/// A keyword without a value.
const fn token(name: &'static str, token: &'static str) -> Argument {
    Argument { token, ..arg(name, "pure-token") }
}

/// A choice among arguments.
const fn one_of(name: &'static str, arguments: &'static [Argument]) -> Argument {
    Argument { arguments, ..arg(name, "oneof") }
}

/// A sequence of arguments.
const fn block(name: &'static str, arguments: &'static [Argument]) -> Argument {
    Argument { arguments, ..arg(name, "block") }
}

impl Argument {
    const fn after(self, token: &'static str) -> Self {
        Self { token, ..self }
    }

    const fn level(self, level: u16) -> Self {
        Self { level, ..self }
    }

    const fn optional(self) -> Self {
        Self { flags: self.flags.union(ArgumentFlags::OPTIONAL), ..self }
    }

    const fn multiple(self) -> Self {
        Self { flags: self.flags.union(ArgumentFlags::MULTIPLE), ..self }
    }
}
