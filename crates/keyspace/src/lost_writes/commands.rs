//! Records the effect of each lost command.

use quorate_data::error::CommandError;
use quorate_data::random::Random;
use quorate_data::types::json::Dialect;
use quorate_inject::{Bug, is_injected};
use quorate_resp::encode_command;

use super::Commands;
use crate::command::invoke::context::WriteCtx;
use crate::command::routing::unwrap_once;
use crate::command::{Change, Command, Effects, Nested, Props, Repeat, named};
use crate::entry::batch::{Element, Step};
use crate::psync::documents::JsonLines;
use crate::state::catalog::renames::RENAMES_PREFIX;
use crate::state::catalog::users::PASSWORD_SETTING;
use crate::state::keyspace::{DATABASES_SETTING, Keyspace};
use crate::state::timelines::deferred_effects::DbKey;
use crate::state::timelines::footprint::{Footprint, Hazard, Usage};

/// The command that has changed keys.
pub(super) struct Cause<'a> {
    pub(super) name: &'static str,
    pub(super) effects: &'static Effects,
    pub(super) repeat: Repeat,
    pub(super) usage: Usage,
    pub(super) db: usize,
    pub(super) args: &'a [&'a [u8]],
    pub(super) random: Random,
    pub(super) json: JsonLines<'a>,
}

impl WriteCtx<'_> {
    /// Calls the handler of a lost write, and records its effect.
    pub(crate) fn call_lost(
        &mut self,
        command: &'static Command,
        run: impl FnOnce(&mut Self) -> Result<(), CommandError>,
    ) -> Result<(), CommandError> {
        let (name, effects, db, args) = (command.name, &command.effects, self.db(), self.args);
        let (repeat, change) = (effects.lost, effects.change);
        if let Some(journal) = self.keyspace.journal() {
            // A string that is shared is copied whole for each change.
            journal.keeps_values = !matches!(change, Change::Append | Change::Patch | Change::SetBit);
        }
        if change == Change::SwapDb || command.is_flush() {
            self.keyspace.put_deferred_if(|at| change != Change::FlushDb || at.0 == db);
        } else if repeat == Repeat::Eviction {
            self.keyspace.with_journal(|keyspace, journal| {
                args[1..].iter().for_each(|key| keyspace.put_deferred(journal, &(db, (*key).into())));
            });
        } else if matches!(repeat, Repeat::Rename | Repeat::Expiry) || change == Change::ConfigureStream {
            let at: DbKey = (db, args[1].into());
            self.keyspace.with_journal(|keyspace, journal| {
                let deferred = journal.deferred();
                let has_deferred_ttl = deferred.ttls.contains(&at)
                    || repeat == Repeat::Expiry && deferred.queues.contains_key(&at);
                if repeat == Repeat::Rename || !has_deferred_ttl {
                    // A lock is acquired only under its final name.
                    let lock = journal.deferred().locks.take(&at);
                    journal.unconditionally(|journal| keyspace.put_deferred(journal, &at));
                    journal.deferred().locks.extend(lock);
                } else if change == Change::ConfigureStream {
                    journal.unconditionally(|journal| keyspace.put_deferred_stream(journal, &at));
                }
            });
        }
        let usage = if command.has(Props::ADDITIVE) { Usage::Adds } else { Usage::Changes };
        let mut cause = Cause {
            name,
            effects,
            repeat,
            usage,
            db,
            args,
            random: self.random(),
            json: JsonLines::new(Dialect::of(self.keyspace.level())),
        };
        let result = if command.is_script() { self.call_lost_script(run) } else { run(self) };
        self.keyspace.with_journal(|keyspace, journal| {
            if repeat == Repeat::Elements && is_injected(Bug::LostWritesOmitEffects) {
                journal.touched.clear();
            }
            if repeat == Repeat::BloomItems && result.is_ok() {
                keyspace.touch_filter(journal, db, args[1]);
            }
            keyspace.put_changes(journal, &mut cause);
            if result.is_ok() && !journal.deferred().in_inherited_job {
                if change == Change::ServerState {
                    journal.line(db, args);
                }
                settings_of(args).for_each(|line| journal.line(db, &line));
            }
        });
        result
    }

    fn call_lost_script(
        &mut self,
        run: impl FnOnce(&mut Self) -> Result<(), CommandError>,
    ) -> Result<(), CommandError> {
        let transaction = self.keyspace.begin_lost_transaction();
        self.keyspace.with_journal(|_, journal| journal.deferred().in_script = true);
        let result = run(self);
        self.keyspace.with_journal(|_, journal| journal.deferred().in_script = false);
        if let Some(start) = transaction {
            self.keyspace.end_lost_transaction(start);
        }
        result
    }
}

impl Keyspace {
    /// Records the changes that were made outside of commands.
    pub(crate) fn put_implicit_changes(&mut self) {
        let mut cause = Cause {
            name: "",
            effects: &Effects::IMPLICIT,
            repeat: Repeat::Implicit,
            usage: Usage::Changes,
            db: 0,
            args: &[],
            random: Random::new(0),
            json: JsonLines::new(Dialect::of(self.level())),
        };
        self.with_journal(|keyspace, journal| keyspace.put_changes(journal, &mut cause));
    }
}

/// The client commands for the parameters that an internal command sets.
fn settings_of<'a>(args: &[&'a [u8]]) -> impl Iterator<Item = Vec<&'a [u8]>> {
    let pairs = if args[0] == b"\0directory.set" { args[1..].as_chunks::<2>().0 } else { &[] };
    pairs.iter().filter_map(|&[name, value]| -> Option<Vec<&[u8]>> {
        if name == PASSWORD_SETTING.as_bytes() {
            // The log has only the hash of the password.
            return Some(vec![
                b"ACL",
                b"SETUSER",
                b"default",
                b"resetpass",
                if value.is_empty() { b"nopass" } else { value },
            ]);
        }
        let is_fixed = name == DATABASES_SETTING.as_bytes() || name.starts_with(RENAMES_PREFIX.as_bytes());
        Some(vec![b"CONFIG", b"SET", name.strip_prefix(b"config.").filter(|_| !is_fixed)?, value])
    })
}

/// The commands of an element as the client has sent them, for when the state before it is unknown. Those
/// that need a session or a token of the lost timeline are left out, because they would abort their
/// transaction.
#[must_use]
pub fn untranslated(element: &Element<'_>, fork: &super::ForkPoint, is_in_sequence: bool) -> Commands {
    let mut effects = Commands::new();
    let mut has_script = false;
    let mut has_once = false;
    let mut add = |db: usize, args: &[&[u8]]| {
        has_once |= named(args).is_some_and(|command| command.nested == Nested::Once);
        let args = unwrap_once(args);
        has_script |= named(args).is_some_and(Command::is_script);
        let needs_token = named(args).is_some_and(|command| {
            command.nested == Nested::Once
                || command.has(Props::CHECKS_TOKEN)
                || command.has(Props::ISSUES_TOKEN) && !command.has(Props::LEASE)
        });
        let own = (args[0].first() != Some(&0) && !needs_token).then(|| args.to_vec());
        for line in settings_of(args).chain(own) {
            let mut bytes = Vec::new();
            encode_command(&mut bytes, &line);
            effects.push((db, bytes));
        }
    };
    match element {
        Element::Command { db, args, .. } => add(*db, args),
        Element::Transaction { steps, .. } => steps.iter().for_each(|step| {
            if let Step::Command { db, args } = step {
                add(*db, args);
            }
        }),
    }
    if effects.is_empty() {
        return effects;
    }

    let mut footprint = Footprint::of_encoded(&effects);
    footprint.fork = fork.0.clone();
    footprint.is_unbounded |= has_script;
    footprint.hazards.extend(has_once.then_some(Hazard::UnknownRetry));
    footprint.hazards.extend((!is_in_sequence).then_some(Hazard::OutOfSequence));
    if let Element::Transaction { watches, .. } = element {
        for watch in watches {
            footprint.keys.entry((watch.db, watch.key.into())).or_default().is_checked = true;
        }
    }
    footprint.annotate(effects)
}
