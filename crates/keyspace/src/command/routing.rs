//! Routing: which keys and shards a command line needs, and whether this shard can execute it now. A key may
//! belong to another shard, or be locked by a cross-shard transaction.

use std::sync::atomic::Ordering::Relaxed;

use quorate_data::level::{NEWEST, behaviour};
use quorate_inject::{Bug, is_injected};
use quorate_script::Sha;

use super::admission::once_inner;
use super::{Command, Flags, Handler, Nested, Props, ScriptSource, is_once};
use crate::command;
use crate::state::catalog::settings::is_common;
use crate::state::keyspace::Keyspace;
use crate::state::sharding::slot_map::SlotMap;

/// The shards that a command or a transaction needs.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub enum ShardSet {
    /// No keys, so any shard will do.
    #[default]
    Anywhere,
    /// Exactly this shard.
    One(usize),
    /// More than one shard.
    Several,
}

impl ShardSet {
    /// The union of two shard sets.
    #[must_use]
    pub fn union(self, other: Self) -> Self {
        match (self, other) {
            (Self::Anywhere, shard_set) | (shard_set, Self::Anywhere) => shard_set,
            (Self::One(a), Self::One(b)) if a == b => self,
            _ => Self::Several,
        }
    }
}

impl SlotMap {
    /// The shards that a command needs, as far as is known before it runs.
    #[must_use]
    pub fn shard_set(&self, command: &Command, args: &[&[u8]]) -> ShardSet {
        match command.nested {
            Nested::Once if args.len() > 3 && !is_once(args[3]) => {
                return self.shard_set_of_line(&args[3..]);
            }
            Nested::Once if args.len() > 1 => return ShardSet::Anywhere,
            _ if command.has(Props::FIRST_SHARD) => return ShardSet::One(0),
            _ if command.has(Props::EVERY_SHARD) || uses_key_patterns(command, args) => {
                return ShardSet::Several;
            }
            _ => {}
        }
        // Any shard can report invalid key arguments.
        let Ok(positions) = command.key_positions(args) else { return ShardSet::Anywhere };
        if positions.is_empty() && needs_all_shards(command, args) {
            return ShardSet::Several;
        }
        positions.iter().fold(ShardSet::Anywhere, |shard_set, at| {
            shard_set.union(ShardSet::One(self.shard_of(args[*at])))
        })
    }

    /// Like [`Self::shard_set`], for an unresolved command line, which may be internal.
    #[must_use]
    pub fn shard_set_of_line(&self, args: &[&[u8]]) -> ShardSet {
        resolve_any(args).map_or(ShardSet::Anywhere, |command| self.shard_set(command, args))
    }
}

/// Whether a command without keys concerns all shards.
fn needs_all_shards(command: &Command, args: &[&[u8]]) -> bool {
    if command.flags.contains(Flags::INTERNAL) {
        return changes_shared_state(args);
    }
    let is_local =
        matches!(command.handler, Handler::Session) || command.is_script() || command.has(Props::ANY_SHARD);
    !is_local && (command.is_write() || uses_undeclared_keys(command, args))
}

/// Whether an internal command changes state that all shards share.
pub(crate) fn changes_shared_state(args: &[&[u8]]) -> bool {
    match args {
        [b"\0directory.set" | b"\0directory.remove", name, ..] => is_common(name),
        _ => args[0] == b"\0capture",
    }
}

/// Whether a write may change parameters, captures, users, search indexes or functions.
pub(crate) fn changes_definitions(args: &[&[u8]]) -> bool {
    let is_definition = |command: &Command| {
        keys_of(args).next().is_none()
            && needs_all_shards(command, args)
            && !uses_undeclared_keys(command, args)
            && !command::has_props(args[0], Props::SCRIPT_CACHE)
    };
    changes_shared_state(args) || resolve_any(args).is_some_and(is_definition)
}

/// The keys that a command line names.
pub fn keys_of<'a>(args: &[&'a [u8]]) -> impl Iterator<Item = &'a [u8]> {
    let args = unwrap_once(args);
    let positions = resolve_any(args).and_then(|command| command.key_positions(args).ok());
    positions.unwrap_or_default().into_iter().map(|at| args[at])
}

/// The SHA-1 of the script that a command line runs.
pub(crate) fn script_of(args: &[&[u8]]) -> Option<Sha> {
    let args = unwrap_once(args);
    match resolve_any(args)?.nested {
        Nested::Script(ScriptSource::Text) => Some(Sha::of(args[1])),
        Nested::Script(ScriptSource::Sha) => Sha::parse(args[1]),
        _ => None,
    }
}

impl Keyspace {
    /// Whether a command line conflicts with a lock of a cross-shard transaction in this shard.
    #[must_use]
    pub fn conflicts_with_lock(&self, args: &[&[u8]]) -> bool {
        if self.txn_locks.is_empty() {
            return false;
        }
        let args = unwrap_once(args);
        let Some(command) = resolve_any(args) else { return false };
        self.needs_locked_keys(command, args)
    }

    pub(crate) fn needs_locked_keys(&self, command: &Command, args: &[&[u8]]) -> bool {
        if self.txn_locks.is_shard_locked() {
            return !matches!(command.handler, Handler::Connection(_));
        }
        uses_undeclared_keys(command, args)
            || command
                .key_positions(args)
                .unwrap_or_default()
                .iter()
                .any(|at| self.txn_locks.is_in_use(args[*at]) || self.has_expired_members(args[*at]))
            || command.is_write() && self.is_capture_locked()
    }

    /// Whether a command that runs with rollback enabled must be rolled back and rerouted, because it needs
    /// locked keys or other shards. If so, marks the execution as rerouted.
    pub(crate) fn must_reroute(&self, command: &Command, args: &[&[u8]]) -> bool {
        if self.undoes_all_keys() {
            return false;
        }
        let must_reroute = self.rerouted().load(Relaxed)
            || uses_undeclared_keys(command, args)
            || self.conflicts_with_lock(args)
            || self.needs_other_shards(command, args);
        if must_reroute {
            self.reroute();
        }
        must_reroute
    }

    /// Whether this replica cannot serve a read now.
    #[must_use]
    pub fn cannot_serve_read(&self, args: &[&[u8]]) -> bool {
        if self.is_metadata_only() {
            // By name: this is the exact line with which a node confirms a read index.
            return args[0] != b"PING";
        }

        resolve_any(args).is_some_and(|command| {
            self.has_txn_locks() && self.needs_locked_keys(command, args)
                || self.needs_other_shards(command, args)
        })
    }

    /// Whether a command needs other shards. Its gateway node may have routed it by an outdated slot map
    /// (R44).
    pub(crate) fn needs_other_shards(&self, command: &Command, args: &[&[u8]]) -> bool {
        let Some(slot_map) = self.slot_map() else { return false };
        match slot_map.shard_set(command, args) {
            ShardSet::Anywhere => false,
            ShardSet::One(shard) if shard != self.shard() => !is_injected(Bug::OldSlotMapCounts),
            ShardSet::One(_) => {
                self.capture_count() > 0
                    && command.is_write()
                    && keys_of(args).flat_map(|key| self.capture_targets(key)).any(|into| !self.owns(into))
            }
            ShardSet::Several => slot_map.count() > 1,
        }
    }

    /// Handles a script that this shard does not have. Shard 0 has all scripts, so any other shard reroutes
    /// the command to a workspace.
    pub(crate) fn reroute_for_script(&mut self) {
        self.abort_speculation();
        if self.shard() != 0 {
            self.reroute();
        }
    }
}

/// The command line that ONCE wraps, or `args` itself.
pub(crate) fn unwrap_once<'a, 'b>(args: &'a [&'b [u8]]) -> &'a [&'b [u8]] {
    once_inner(args).unwrap_or(args)
}

/// Resolves a command line, which may be internal. `None` if it is invalid.
pub(crate) fn resolve_any(args: &[&[u8]]) -> Option<&'static Command> {
    command::resolve_logged(args, behaviour(NEWEST)).ok()
}

/// Whether a command reads or changes keys that it does not declare.
pub(crate) fn uses_undeclared_keys(command: &Command, args: &[&[u8]]) -> bool {
    command.has(Props::ALL_KEYS) || uses_key_patterns(command, args)
}

fn uses_key_patterns(command: &Command, args: &[&[u8]]) -> bool {
    let is_option = |word: &[u8]| word.eq_ignore_ascii_case(b"BY") || word.eq_ignore_ascii_case(b"GET");
    command.has(Props::KEY_PATTERNS)
        && args.windows(2).skip(1).any(|pair| is_option(pair[0]) && pair[1].contains(&b'*'))
}
