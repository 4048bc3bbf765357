//! Observes what lost writes read and write while they run, and annotates each with its [`Footprint`].
//!
//! An annotation is an ECHO before its write, so the file stays a sequence of commands.

use std::collections::BTreeSet;

use quorate_data::value::Value;
use quorate_data::varint::DecodeError;
use quorate_inject::{Bug, is_injected};
use quorate_resp::encode_command;

use super::contents::shortened;
use super::keys::KeyChange;
use super::{Commands, fits_transaction};
use crate::command::routing::keys_of;
use crate::command::{Change, Command, Flags, Group, Nested, Props};
use crate::entry::batch::Watch;
use crate::state::keyspace::Keyspace;
use crate::state::observers::psync_journal::Journal;
use crate::state::regions::changeset::{from_bytes, to_bytes};
use crate::state::timelines::deferred_effects::{DbKey, DeferredEffects};
use crate::state::timelines::definitions::Definitions;
use crate::state::timelines::footprint::{Base, EarlierTtl, Footprint, Hazard, Observation, Usage};

/// Precedes the footprint, which is in hexadecimal.
const ANNOTATION_PREFIX: &str = "quorate-footprint-1:";
/// The limits of [`Footprint::commands`].
const SHOWN_WORDS: usize = 8;
const SHOWN_BYTES: usize = 240;

/// Whether an encoded command of a write is its annotation.
#[must_use]
pub fn is_annotation(command: &[u8]) -> bool {
    let argument = command
        .strip_prefix(b"*2\r\n$4\r\nECHO\r\n")
        .and_then(|rest| rest.splitn(2, |byte| *byte == b'\n').nth(1));
    argument.is_some_and(|text| text.starts_with(ANNOTATION_PREFIX.as_bytes()))
}

impl Footprint {
    /// Decodes a command of a file. `None` if it is no annotation.
    ///
    /// # Errors
    /// If the annotation is damaged.
    pub fn from_annotation(words: &[&[u8]]) -> Result<Option<Self>, DecodeError> {
        let [b"ECHO", text] = words else { return Ok(None) };
        let decode = |digits| from_bytes(&hex::decode(digits).map_err(|_| DecodeError)?);
        text.strip_prefix(ANNOTATION_PREFIX.as_bytes()).map(decode).transpose()
    }

    /// Marks a write that is too large for a transaction. Its further commands are writes of their own, which
    /// then depend on it.
    pub fn mark_oversized(&mut self) {
        self.hazards.insert(Hazard::Oversized);
        for key in self.keys.values_mut().filter(|key| key.usage == Usage::Adds) {
            key.usage = Usage::Changes;
        }
    }

    /// Puts the annotation before the commands of a write.
    pub(crate) fn annotate(mut self, mut commands: Commands) -> Commands {
        if commands.len() > 1 && !fits_transaction(&commands) {
            self.mark_oversized();
        }

        let text = format!("{ANNOTATION_PREFIX}{}", hex::encode(to_bytes(&self)));
        let mut bytes = Vec::new();
        encode_command(&mut bytes, &["ECHO", &text]);
        debug_assert!(is_annotation(&bytes), "the writer of the file recognizes an annotation");

        let (db, _) = commands[0];
        commands.insert(0, (db, bytes));
        commands
    }

    /// Gives the definitions that have no base yet their texts from before the write.
    fn note_definitions(&mut self, before: &Definitions) {
        for (name, base) in &mut self.definitions {
            if *base == Base::Unknown {
                *base = Base::of_definition(before.get(name).map(String::as_str));
            }
        }
    }

    /// Adds a command to those that the operator sees, unless these are long enough.
    fn show_command(&mut self, text: String) {
        if self.commands.is_empty() {
            self.commands = text;
        } else if self.commands.len() < SHOWN_BYTES {
            self.commands.extend(["; ", &text]);
        }
    }
}

impl Command {
    /// Whether its result depends on keys that are not among its arguments, as that of SCAN or of SORT with a
    /// pattern does.
    pub(crate) fn reads_unnamed_keys(&self, args: &[&[u8]]) -> bool {
        if self.has(Props::KEY_PATTERNS) {
            return args.iter().skip(2).any(|word| word.contains(&b'*'));
        }
        self.flags.contains(Flags::READONLY) && (self.keys.is_empty() || self.is_query())
    }
}

impl DeferredEffects {
    /// Completes what follows from the commands of a write with what was observed while it ran.
    pub(super) fn footprint(&mut self, commands: &Commands, observations: Vec<Observation>) -> Footprint {
        let mut footprint = Footprint::of_encoded(commands);
        let decisions = observations.iter().filter(|it| matches!(it, Observation::Decision)).count();
        let mut removals = BTreeSet::new();

        for observation in observations {
            match observation {
                Observation::Key(_, Usage::Reads, _) if is_injected(Bug::ReplayIgnoresReads) => {}
                Observation::Key(at, usage, value) => {
                    let key = footprint.keys.entry(at).or_default();
                    key.usage = key.usage.max(usage);
                    key.is_checked |= decisions > 0;
                    key.lost_value = Some(value);
                }
                Observation::Definitions(before) => footprint.note_definitions(&before),
                Observation::Command(text) => footprint.show_command(text),
                Observation::Addition(number) => footprint.additions.push(number),
                Observation::Needs { addition, .. } => footprint.needs.push(addition),
                Observation::Request(request) => footprint.request = Some(request),
                Observation::ReplacedTtl(at, ms) => {
                    _ = footprint.earlier_ttls.entry(at).or_insert(EarlierTtl::Suspended(ms))
                }
                Observation::UnnamedReads => _ = footprint.hazards.insert(Hazard::UnnamedReads),
                Observation::Removal(at) => _ = removals.insert(at),
                Observation::Acknowledgement(at) => _ = footprint.acknowledged.insert(at),
                Observation::OmittedAcknowledgement => {
                    footprint.hazards.insert(Hazard::LacksAcknowledgement);
                }
                Observation::Decision | Observation::Retry { .. } => {}
            }
        }

        for (at, key) in &mut footprint.keys {
            key.base = self.bases.get(at).copied().unwrap_or_default();
        }

        for at in removals {
            // The command that removes is one decision. On its own it needs no check beyond that of the net
            // change.
            let checks_other_key = footprint.keys.iter().any(|(other, key)| key.is_checked && *other != at);
            if decisions > 1 || checks_other_key {
                self.add_removal(&mut footprint, at);
            }
        }
        footprint
    }
}

impl Journal {
    /// Notes that the next event adds or consumes these jobs or stream entries.
    pub(super) fn observe_needs(&mut self, additions: impl IntoIterator<Item = usize>) {
        let event = self.events.len();
        self.deferred()
            .observations
            .extend(additions.into_iter().map(|addition| Observation::Needs { event, addition }));
    }
}

impl Keyspace {
    /// Runs `observe` if lost writes are recorded, and the file repeats the running one.
    fn if_observed(&mut self, observe: impl FnOnce(&Self, &mut DeferredEffects)) {
        self.with_journal(|keyspace, journal| {
            if let Some(deferred) = journal.deferred.as_mut().filter(|deferred| !deferred.in_inherited_job) {
                observe(keyspace, deferred);
            }
        });
    }

    /// Remembers a key as it is, unless an earlier lost write has used it.
    fn observe_base(&self, deferred: &mut DeferredEffects, db: usize, key: &[u8]) -> DbKey {
        let at: DbKey = (db, key.into());
        deferred.bases.entry(at.clone()).or_insert_with(|| self.current_base(db, key));
        at
    }

    fn observe_read(&self, deferred: &mut DeferredEffects, db: usize, key: &[u8]) {
        let at = self.observe_base(deferred, db, key);
        deferred.observations.push(Observation::Key(at, Usage::Reads, self.preview_of(db, key)));
    }

    /// Notes the watched keys of a transaction as reads, before it runs.
    #[cold]
    pub(crate) fn observe_watches(&mut self, watches: &[Watch<'_>]) {
        self.if_observed(|keyspace, deferred| {
            for watch in watches.iter().filter(|watch| watch.db < keyspace.databases()) {
                deferred.observations.push(Observation::Decision);
                deferred.observations.push(Observation::Command(format!("WATCH {}", shortened(watch.key))));
                keyspace.observe_read(deferred, watch.db, watch.key);
            }
        });
    }

    /// Notes that the command of a blocked client is about to run again.
    #[cold]
    pub(crate) fn observe_retry(&mut self, pops: bool) {
        if let Some(Journal { events, deferred: Some(deferred), .. }) = self.observers.journal.as_deref_mut()
        {
            deferred.observations.push(Observation::Retry { event: events.len(), pops });
        }
    }

    /// Notes what a command is about to read. Called before each command, also within a script.
    #[cold]
    pub(crate) fn observe_command(&mut self, command: &Command, db: usize, args: &[&[u8]]) {
        self.if_observed(|keyspace, deferred| {
            // The commands that these run are observed too.
            if command.nested == Nested::Once {
                return;
            }
            let is_opaque = command.flags.contains(Flags::INTERNAL) && args[0] != b"\0directory.set";
            if command.is_script() || is_opaque {
                deferred.observations.push(Observation::Decision);
                return;
            }

            if command.reads_unnamed_keys(args) {
                deferred.observations.push(Observation::UnnamedReads);
            }
            if command.keys.is_empty() && !command.flags.contains(Flags::READONLY) {
                // The arguments may be secret.
                if command.read_handler().is_none() && command.group != Group::Pubsub {
                    deferred.observations.push(Observation::Definitions(keyspace.definitions()));
                }
                return;
            }

            let words = Vec::from_iter(args.iter().take(SHOWN_WORDS).map(|word| shortened(word)));
            deferred.observations.push(Observation::Command(words.join(" ")));
            if !keyspace.only_adds(command, db, args) {
                deferred.observations.push(Observation::Decision);
            }

            // Producers do not depend on a queue or a stream, and an acknowledgement has a condition on its
            // own job or group.
            let is_merged = matches!(
                command.effects.change,
                Change::AddEntry
                    | Change::AddJob
                    | Change::AddSaga
                    | Change::FinishJobs
                    | Change::AdvanceGroup
            );
            for key in keys_of(args) {
                if is_merged {
                    keyspace.observe_base(deferred, db, key);
                } else {
                    keyspace.observe_read(deferred, db, key);
                }
            }
        });
    }

    /// Whether a command only adds to its key, so that it applies whatever the cluster has written since. A
    /// member that a set has already is no addition: the cluster may have removed it since.
    pub(crate) fn only_adds(&self, command: &Command, db: usize, args: &[&[u8]]) -> bool {
        if !command.has(Props::ADDITIVE) {
            return false;
        }
        match self.record(db, args[1]).map(|record| &record.value) {
            Some(Value::Set(set)) => {
                !args[2..].iter().any(|member| set.contains(&self.settings.rules, member))
            }
            _ => true,
        }
    }

    /// Notes a key that a command has changed, also if its arguments do not name it.
    pub(super) fn observe_change(
        &self,
        deferred: &mut DeferredEffects,
        change: &KeyChange<'_>,
        usage: Usage,
    ) {
        let (db, key) = change.at;
        deferred
            .bases
            .entry(change.at.clone())
            .or_insert_with(|| self.base_of(change.old_value(), change.old.expiry_ms));
        deferred.observations.push(Observation::Key(change.at.clone(), usage, self.preview_of(*db, key)));
    }
}
