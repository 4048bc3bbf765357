//! Records the effect of each lost command.

use quorate_data::error::CommandError;
use quorate_data::random::Random;
use quorate_data::types::json::Dialect;
use quorate_inject::inject;
use quorate_resp::encode_command;

use super::{Commands, Span};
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
    /// The random generator as the command has found it.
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
        let db = self.db();
        let args = self.args;
        let change = command.effects.change;

        if let Some(journal) = self.keyspace.journal() {
            // A string that is shared is copied whole for each change.
            journal.keeps_values = !matches!(change, Change::Append | Change::Patch | Change::SetBit);
        }
        self.keyspace.put_deferred_before(command, db, args);

        let mut cause = Cause {
            name: command.name,
            effects: &command.effects,
            repeat: command.effects.lost,
            usage: if command.has(Props::ADDITIVE) { Usage::Adds } else { Usage::Changes },
            db,
            args,
            random: self.random(),
            json: JsonLines::new(Dialect::of(self.keyspace.level())),
        };
        let result = if command.is_script() { self.call_lost_script(run) } else { run(self) };

        self.keyspace.with_journal(|keyspace, journal| {
            if cause.repeat == Repeat::Elements {
                inject!(LostWritesOmitEffects => journal.touched.clear());
            }
            if cause.repeat == Repeat::BloomItems && result.is_ok() {
                keyspace.touch_filter(journal, db, args[1]);
            }
            keyspace.put_changes(journal, &mut cause);

            // The effects that are not on keys.
            if result.is_ok() && !journal.deferred().in_inherited_job {
                if change == Change::ServerState {
                    journal.line(db, args);
                }
                for line in settings_of(args) {
                    journal.line(db, &line);
                }
            }
        });
        result
    }

    /// Calls the handler of a script, whose effects form one transaction.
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
    /// Writes the deferred effects that the target must have before a command, because the command moves,
    /// removes or builds on their keys.
    fn put_deferred_before(&mut self, command: &Command, db: usize, args: &[&[u8]]) {
        let repeat = command.effects.lost;
        let change = command.effects.change;

        if change == Change::SwapDb || command.is_flush() {
            self.put_deferred_if(|(key_db, _)| change != Change::FlushDb || *key_db == db);
        } else if repeat == Repeat::Eviction {
            // The target compares its value with the evicted one.
            self.with_journal(|keyspace, journal| {
                for key in &args[1..] {
                    keyspace.put_deferred(journal, &(db, (*key).into()));
                }
            });
        } else if matches!(repeat, Repeat::Rename | Repeat::Expiry) || change == Change::ConfigureStream {
            let at: DbKey = (db, args[1].into());
            self.with_journal(|keyspace, journal| {
                // A deferred TTL stays deferred, because it may have ended by the time of the replay.
                let deferred = journal.deferred();
                let has_deferred_ttl = deferred.ttls.contains(&at)
                    || (repeat == Repeat::Expiry && deferred.queues.contains_key(&at));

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
    }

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
            let rule: &[u8] = if value.is_empty() { b"nopass" } else { value };
            return Some(vec![b"ACL", b"SETUSER", b"default", b"resetpass", rule]);
        }

        let is_fixed = name == DATABASES_SETTING.as_bytes() || name.starts_with(RENAMES_PREFIX.as_bytes());
        let parameter = name.strip_prefix(b"config.").filter(|_| !is_fixed)?;
        Some(vec![b"CONFIG", b"SET", parameter, value])
    })
}

/// Whether a command needs a session or a token of the lost timeline, or would issue a token to no client.
fn needs_token(command: &Command) -> bool {
    command.nested == Nested::Once
        || command.has(Props::CHECKS_TOKEN)
        || (command.has(Props::ISSUES_TOKEN) && !command.has(Props::LEASE))
}

/// The commands of an element, while [`untranslated`] collects them.
#[derive(Default)]
struct Untranslated {
    commands: Commands,
    has_script: bool,
    has_once: bool,
    lacks_acknowledgement: bool,
}

impl Untranslated {
    fn add(&mut self, db: usize, args: &[&[u8]]) {
        self.has_once |= named(args).is_some_and(|command| command.nested == Nested::Once);
        let args = unwrap_once(args);
        self.has_script |= named(args).is_some_and(Command::is_script);

        for line in settings_of(args) {
            self.push(db, &line);
        }
        let is_internal = args[0].first() == Some(&0);
        if let Some(command) = named(args).filter(|command| needs_token(command)) {
            self.lacks_acknowledgement |=
                matches!(command.effects.change, Change::FinishJobs | Change::AdvanceGroup);
        } else if !is_internal {
            self.push(db, args);
        }
    }

    fn push(&mut self, db: usize, line: &[&[u8]]) {
        let mut bytes = Vec::new();
        encode_command(&mut bytes, line);
        self.commands.push((db, bytes));
    }
}

/// The commands of an element as the client has sent them, for when the state before it is unknown. Those
/// that need a session or a token of the lost timeline are left out, because they would abort their
/// transaction. `entry` is the span of its log entry.
#[must_use]
pub fn untranslated(
    element: &Element<'_>,
    fork: &super::ForkPoint,
    entry: Span,
    is_in_sequence: bool,
) -> Commands {
    let mut write = Untranslated::default();
    match element {
        Element::Command { db, args, .. } => write.add(*db, args),
        Element::Transaction { steps, .. } => {
            for step in steps.iter() {
                if let Step::Command { db, args } = step {
                    write.add(*db, args);
                }
            }
        }
    }
    if write.commands.is_empty() {
        return write.commands;
    }

    let mut footprint = Footprint::of_encoded(&write.commands);
    footprint.fork = fork.0.clone();
    footprint.span = entry;
    // A script may use keys that it does not declare.
    footprint.is_unbounded |= write.has_script;
    if write.has_once {
        footprint.hazards.insert(Hazard::UnknownRetry);
    }
    if write.lacks_acknowledgement {
        footprint.hazards.insert(Hazard::LacksAcknowledgement);
    }
    if !is_in_sequence {
        footprint.hazards.insert(Hazard::OutOfSequence);
    }
    if let Element::Transaction { watches, .. } = element {
        for watch in watches {
            footprint.keys.entry((watch.db, watch.key.into())).or_default().is_checked = true;
        }
    }
    footprint.annotate(write.commands)
}
