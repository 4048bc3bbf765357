//! Which keys a command line needs, and whether they are here and free: transactions over several shards hold some, and other shards have
//! others.

use std::sync::atomic::Ordering::Relaxed;

use quorate_data::level::{NEWEST, behaviour};
use quorate_planted::{Bug, is_planted};
use quorate_script::Sha;

use crate::{
    command::{self, Command, Flags, Handler, admission::behind_once},
    state::{division::Division, keyspace::Keyspace, settings::is_common},
};

/// The shards that something needs.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub enum Spread {
    /// It needs no keys.
    #[default]
    Anywhere,
    /// This one.
    One(usize),
    /// Several.
    Several,
}

impl Spread {
    /// Of two things that happen at once.
    #[must_use]
    pub fn and(self, other: Self) -> Self {
        match (self, other) {
            (Self::Anywhere, spread) | (spread, Self::Anywhere) => spread,
            (Self::One(a), Self::One(b)) if a == b => self,
            _ => Self::Several,
        }
    }
}

impl Division {
    /// The shards that a command needs, as far as that shows before it runs.
    #[must_use]
    pub fn spread(&self, command: &Command, args: &[&[u8]]) -> Spread {
        match command.name {
            "once" if args.len() > 3 && !args[3].eq_ignore_ascii_case(b"once") => {
                return self.spread_of_line(&args[3..]);
            }
            "once" if args.len() > 1 => return Spread::Anywhere,
            "script|exists" => return Spread::One(0),
            // Every shard knows the settings, and what is captured.
            "config|set" | "xcfgset" => return Spread::Several,
            "sort" | "sort_ro" if needs_others(command, args) => return Spread::Several,
            _ => {}
        }
        // What is wrong with the keys, any shard says.
        let Ok(positions) = command.key_positions(args) else { return Spread::Anywhere };
        if positions.is_empty() && is_for_all(command, args) {
            return Spread::Several;
        }
        positions
            .iter()
            .fold(Spread::Anywhere, |spread, at| spread.and(Spread::One(self.shard_of(args[*at]))))
    }

    /// The same of a line, which may be one of Quorate itself.
    #[must_use]
    pub fn spread_of_line(&self, args: &[&[u8]]) -> Spread {
        named(args).map_or(Spread::Anywhere, |command| self.spread(command, args))
    }
}

/// Whether a command without keys concerns all shards.
fn is_for_all(command: &Command, args: &[&[u8]]) -> bool {
    if command.flags.contains(Flags::INTERNAL) {
        return changes_all(args);
    }
    let is_local =
        matches!(command.handler, Handler::Session) || is_script(command) || command.name == "debug|sleep";
    !is_local && (command.is_write() || needs_others(command, args))
}

/// Whether a line of Quorate itself changes what all shards have in common.
pub(crate) fn changes_all(args: &[&[u8]]) -> bool {
    match args {
        [b"\0directory.set" | b"\0directory.remove", name, ..] => is_common(name),
        _ => args[0] == b"\0capture",
    }
}

/// The keys that a command line names.
pub fn keys_of<'a>(args: &[&'a [u8]]) -> impl Iterator<Item = &'a [u8]> {
    let args = inner(args);
    let positions = named(args).and_then(|command| command.key_positions(args).ok());
    positions.unwrap_or_default().into_iter().map(|at| args[at])
}

/// The script that a command line runs.
pub(crate) fn script_of(args: &[&[u8]]) -> Option<Sha> {
    let args = Some(inner(args)).filter(|args| may_look_further(args[0]))?;
    match named(args)?.name {
        "eval" | "eval_ro" => Some(Sha::of(args[1])),
        "evalsha" | "evalsha_ro" => Sha::parse(args[1]),
        _ => None,
    }
}

impl Keyspace {
    /// Whether a command line needs something that a transaction over several shards holds here.
    #[must_use]
    pub fn meets_hold(&self, args: &[&[u8]]) -> bool {
        if self.holds.is_empty() {
            return false;
        }
        let args = inner(args);
        let Some(command) = named(args) else { return false };
        self.needs_held(command, args)
    }

    pub(crate) fn needs_held(&self, command: &Command, args: &[&[u8]]) -> bool {
        if self.holds.is_whole() {
            return !matches!(command.handler, Handler::Connection(_));
        }
        needs_others(command, args)
            || command
                .key_positions(args)
                .unwrap_or_default()
                .iter()
                .any(|at| self.holds.has(args[*at]) || self.has_overdue_members(args[*at]))
            || command.is_write() && self.holds_capture()
    }

    /// Whether a command that can be undone has to be: it needs what is held, or what other shards have.
    pub(crate) fn goes_astray(&self, command: &Command, args: &[&[u8]]) -> bool {
        if self.undoes_all_keys() {
            return false;
        }
        let strays = self.strayed().load(Relaxed)
            || needs_others(command, args)
            || self.meets_hold(args)
            || self.is_elsewhere(command, args);
        if strays {
            self.stray();
        }
        strays
    }

    /// Whether a read cannot be answered here and now.
    #[must_use]
    pub fn turns_away(&self, args: &[&[u8]]) -> bool {
        if self.is_hollow() {
            return args[0] != b"PING";
        }

        named(args).is_some_and(|command| {
            self.has_holds() && self.needs_held(command, args) || self.is_elsewhere(command, args)
        })
    }

    /// Whether a command needs other shards. Its origin may have gone by an older division (R44).
    pub(crate) fn is_elsewhere(&self, command: &Command, args: &[&[u8]]) -> bool {
        let Some(division) = self.division() else { return false };
        match division.spread(command, args) {
            Spread::Anywhere => false,
            Spread::One(shard) if shard != self.shard() => !is_planted(Bug::OldDivisionCounts),
            Spread::One(_) => {
                self.captures() > 0
                    && command.is_write()
                    && keys_of(args).flat_map(|key| self.captured_into(key)).any(|into| !self.owns(into))
            }
            Spread::Several => division.count() > 1,
        }
    }

    /// A script is not known here. The first shard knows all, so elsewhere the command goes where both are.
    pub(crate) fn ask_first_shard(&self) {
        if self.shard() != 0 {
            self.stray();
        }
    }
}

/// The command line that ONCE carries out.
pub(crate) fn inner<'a, 'b>(args: &'a [&'b [u8]]) -> &'a [&'b [u8]] {
    behind_once(args).unwrap_or(args)
}

/// The command of a line, if it is a sound one.
pub(crate) fn named(args: &[&[u8]]) -> Option<&'static Command> {
    command::resolve_logged(args, behaviour(NEWEST)).ok()
}

fn has_keys(command: &Command, args: &[&[u8]]) -> bool {
    command.key_positions(args).is_ok_and(|positions| !positions.is_empty())
}

/// Whether a script or a function runs: it may look up any key.
pub(crate) fn is_script(command: &Command) -> bool {
    ["eval", "evalsha", "fcall"]
        .iter()
        .any(|name| command.name.strip_prefix(name).is_some_and(|rest| rest.is_empty() || rest == "_ro"))
}

/// Whether this may be the name of a command that looks up keys which it does not name. Most are told by four letters.
pub(crate) fn may_look_further(name: &[u8]) -> bool {
    let begins = |word: &&[u8; 4]| name.get(..4).is_some_and(|begin| begin.eq_ignore_ascii_case(*word));
    [b"eval", b"fcal", b"sort"].iter().any(begins)
}

/// Whether a command depends on keys that it does not name, or changes them.
pub(crate) fn needs_others(command: &Command, args: &[&[u8]]) -> bool {
    match command.name {
        "keys" | "scan" | "dbsize" | "randomkey" | "flushall" | "flushdb" | "swapdb" | "info" => true,
        "sort" | "sort_ro" => args.windows(2).skip(1).any(|pair| {
            let is_pattern = [&b"BY"[..], b"GET"].iter().any(|word| pair[0].eq_ignore_ascii_case(word));
            is_pattern && pair[1].contains(&b'*')
        }),
        name => name.starts_with("debug|") && name != "debug|sleep" && !has_keys(command, args),
    }
}
