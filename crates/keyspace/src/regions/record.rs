//! Turns the changes of this region into effects, and adds them to the histories and to the open changeset.

use quorate_data::error::CommandError;
use quorate_data::types::json::Dialect;
use smallvec::SmallVec;

use super::charges::{Recorded, is_nested};
use super::translate::{Cause, ChangedKey};
use crate::command::invoke::context::WriteCtx;
use crate::command::routing::keys_of;
use crate::command::{Change, Command, Flags, Group, KeyFlags, KeySpec, Merge, Nested, Props, Region};
use crate::psync::documents::JsonLines;
use crate::state::keyspace::{Keyspace, is_past};
use crate::state::regions::effect::{Effect, Op};
use crate::state::regions::note::{NOTE_DB, Note};
use crate::state::regions::recorder::{Element, Recorder, Touched, Transaction};
use crate::state::regions::run::Stored;
use crate::state::regions::table::{Placement, Scope};
use crate::state::storage::key::Key;

/// A changeset closes early at this size, which bounds the pause in the regions that apply it.
const OPEN_BYTES_MAX: usize = 8 << 10;
/// At cluster version 7 it closes at this size, and only at the end of an entry.
const OPEN_BYTES_MAX_V7: usize = 256 << 10;
/// The buffer that encodes effects keeps this much memory.
const SCRATCH_BYTES_MAX: usize = 64 << 10;

/// Whether a replay could take the effect of a command for a plain addition.
fn has_additive_effect(command: &Command, args: &[&[u8]]) -> bool {
    (command.group == Group::Set && command.flags.contains(Flags::DENYOOM))
        || matches!(
            Region::released(&command.effects, args),
            Region::Increments(..) | Region::Verbatim(Op::LPush | Op::RPush)
        )
}

/// Whether the reply of a command has something of the old value of a key.
fn returns_value(command: &Command) -> bool {
    let is_returned = |spec: &KeySpec| {
        spec.flags.contains(KeyFlags::ACCESS) && !spec.flags.contains(KeyFlags::VARIABLE_FLAGS)
    };
    command.keys.iter().any(is_returned)
}

/// Cluster version 8 marks only the transactions that have written a JSON document.
fn transaction_note_v8(effects: usize, has_document: bool) -> Option<Note> {
    (effects > 1 && has_document).then_some(Note::Transaction(effects))
}

impl Recorder {
    fn has_changes(&self) -> bool {
        !self.touched.is_empty() || !self.staged.is_empty() || !self.notes.is_empty()
    }

    /// Sorts the touched keys, and keeps the first occurrence of each, which has its old state.
    fn merge_touched(&mut self) {
        self.touched.sort_by(|a, b| (a.hash, a.db, a.key.as_bytes()).cmp(&(b.hash, b.db, b.key.as_bytes())));
        self.touched.dedup_by(|later, first| {
            let is_same = later.db == first.db && later.key.as_bytes() == first.key.as_bytes();
            first.is_replaced |= is_same && later.is_replaced;
            is_same
        });
    }
}

impl WriteCtx<'_> {
    /// Calls the handler of a command, records its effects, and charges them.
    pub(crate) fn call_in_region(
        &mut self,
        command: &'static Command,
        call: impl FnOnce(&mut Self) -> Result<(), CommandError>,
    ) -> Result<(), CommandError> {
        // Earlier changes must not be taken for those of this command.
        self.keyspace.record_changes();
        let db = self.db();
        let random = self.random();
        let Some(regions) = &mut self.keyspace.observers.regions else { return call(self) };

        let element = &mut regions.recorder.element;
        let mut cause = if regions.follows_merge_rules {
            // The reply of INCR or GETEX may decide a later write, but hardly a trim.
            let has_read =
                element.has_read || (element.has_result && command.effects.merge == Merge::Overwrites);
            Cause::new(command, db, self.args, random, has_read)
        } else {
            Cause::new_v7(&command.effects, db, self.args, random)
        };

        // The later commands of the script or transaction may depend on this one.
        element.has_read |= command.effects.merge == Merge::Conditional && !command.keys.is_empty();
        element.has_result |= cause.is_conditional || returns_value(command);

        regions.recorder.ignores_old_values = cause.translation.follows_from_arguments();
        cause.evaluates_conditions = self.keyspace.level().evaluates_conditions;
        cause.increments_before_ttl = self.keyspace.level().increments_before_ttl;
        cause.json = JsonLines::new(Dialect::of(self.keyspace.level()));

        let result = self.check_room_for_values(command, cause.translation).and_then(|()| call(self));
        if result.is_ok() {
            self.keyspace.touch_unchanged(&cause);
            if command.effects.change == Change::ConfigureStream {
                self.keyspace
                    .send_note(|_| Note::Command(db, cause.args.iter().map(|arg| arg.to_vec()).collect()));
            }
        }

        // Whatever has changed is recorded, also after an error. Otherwise the regions would diverge.
        let recorded = self.keyspace.record_effects(&mut cause);
        self.charge_effects(recorded, cause.hashed_bytes.get());
        result
    }
}

impl Keyspace {
    /// What is known of the running element of the batch. `None` below cluster version 8.
    pub(super) fn running_element(&mut self) -> Option<(&mut Element, &Placement)> {
        let number = self.events.element();
        let regions = self.observers.regions.as_deref_mut().filter(|regions| regions.follows_merge_rules)?;
        let element = &mut regions.recorder.element;
        if element.number != number {
            *element = Element { number, ..Element::default() };
        }
        Some((element, &regions.placement))
    }

    /// Called before each command of an entry, a transaction or a script.
    #[inline(never)]
    pub(crate) fn begin_command_in_region(&mut self, command: &'static Command, db: usize, args: &[&[u8]]) {
        let Some((element, placement)) = self.running_element() else { return };
        element.has_read |= command.flags.contains(Flags::READONLY);
        element.is_forwardable |=
            command.is_script() && placement.is_forwardable(placement.scope(command, args));
        self.install_keys_of(command, args);

        // After a read or within a script, a write that changes nothing may decide too.
        let has_decided = self.regions().is_some_and(|regions| regions.recorder.reads.is_some());
        let decides = command.flags.contains(Flags::READONLY)
            || command.has(Props::CHECKS_TOKEN | Props::READS_DATA)
            || command.effects.change == Change::BoundedIncrement
            || (self.level().notes_reads
                && has_additive_effect(command, args)
                && !self.only_adds(command, db, args));
        if command.is_script() {
            self.note_reads_in_region(db, []);
        } else if (has_decided || decides) && command.nested != Nested::Once {
            self.note_reads_in_region(db, keys_of(args));
        }
        if command.reads_unnamed_keys(args) {
            self.note_reads_in_region(NOTE_DB, [&b""[..]]);
        }
    }

    /// Notes that the running command, script or transaction depends on these keys.
    pub(crate) fn note_reads_in_region<'a>(&mut self, db: usize, keys: impl IntoIterator<Item = &'a [u8]>) {
        if self.level().notes_reads
            && let Some(regions) = &mut self.observers.regions
        {
            regions
                .recorder
                .reads
                .get_or_insert_default()
                .extend(keys.into_iter().map(|key| (db, key.into())));
        }
    }

    /// Called before a transaction with this scope checks its watched keys.
    pub(super) fn begin_transaction_in_region(&mut self, scope: Scope, watched: &[&[u8]]) {
        let Some((element, placement)) = self.running_element() else { return };
        element.has_read = !watched.is_empty();
        element.is_forwardable |= placement.is_forwardable(scope);
        self.install_keys(watched.iter().copied());
    }

    /// Records the changes that were made outside of commands, such as those of timers.
    #[inline]
    pub(crate) fn record_changes(&mut self) {
        if let Some(regions) = self.regions()
            && regions.recorder.has_changes()
        {
            self.record_effects(&mut Cause::none(regions.follows_merge_rules));
        }
    }

    /// Called at the start of each entry, which may have raised the cluster version.
    pub(crate) fn begin_entry_in_region(&mut self) {
        let follows_merge_rules = self.level().follows_merge_rules;
        let Some(regions) = &mut self.observers.regions else { return };

        // A caller that stores changesets and conflicts has taken those of the last entry.
        regions.outbox.clear();
        regions.conflicts.evicted.clear();

        if regions.follows_merge_rules != follows_merge_rules {
            regions.follows_merge_rules = follows_merge_rules;
            self.refresh_regions();
            self.send_own_captures();
        }
    }

    /// Marks the effects that the replay of void writes applies or skips together.
    #[inline]
    pub(super) fn end_transaction_in_region(&mut self) {
        let Some(regions) = self.regions().filter(|regions| regions.follows_merge_rules) else { return };
        if regions.recorder.transaction.has_document || !regions.recorder.staged.is_empty() {
            self.record_changes();
        }

        let Some(regions) = &mut self.observers.regions else { return };
        let Transaction { effects, has_document } = std::mem::take(&mut regions.recorder.transaction);
        let reads = regions.recorder.reads.take().map(Vec::from_iter);

        // A single effect that depends on no read needs no note.
        let note = if self.level().notes_reads {
            (effects > 1 || (effects == 1 && reads.is_some())).then_some(Note::Write { effects, reads })
        } else {
            transaction_note_v8(effects, has_document)
        };
        let Some(note) = note else { return };
        self.send_note(|_| note);
        self.record_changes();
    }

    /// Called after each command or transaction, because one entry may have a pipeline of a megabyte.
    #[inline]
    pub(crate) fn finish_element_in_region(&mut self) {
        let Some(regions) = self.regions() else { return };
        // Cluster version 7 has no notes, and does not close a full changeset within an entry.
        if !regions.follows_merge_rules {
            return;
        }

        self.end_transaction_in_region();
        if self.regions().is_some_and(|regions| regions.core.open.len() >= OPEN_BYTES_MAX) {
            self.record_changes();
            if let Some(regions) = &mut self.observers.regions {
                regions.closed_bytes += regions.core.open.len();
            }
            self.close_changeset();
        }
    }

    /// Called at the end of each entry.
    pub(crate) fn finish_entry_in_region(&mut self, entry_bytes: usize) {
        self.record_changes();
        let Some(regions) = &mut self.observers.regions else { return };
        debug_assert!(regions.recorder.touched.is_empty(), "every change of the entry has its effects");

        regions.core.forgotten_session =
            regions.core.forgotten_session.max(self.meta.sessions.take_last_dropped());

        // No snapshot has these, so nothing of them may reach the next entry.
        regions.recorder.element = Element::default();
        regions.recorder.installed = Vec::new();
        regions.recorder.transaction = Transaction::default();
        regions.recorder.reads = None;
        regions.closed_bytes = 0;

        regions.bases.allow_work(entry_bytes);
        let open_bytes_max = if regions.follows_merge_rules { OPEN_BYTES_MAX } else { OPEN_BYTES_MAX_V7 };
        if regions.core.open.len() >= open_bytes_max {
            self.close_changeset();
        }
    }

    /// An unconditional write counts in other regions although it has changed nothing here (R165).
    fn touch_unchanged(&mut self, cause: &Cause<'_>) {
        let Some(regions) = &mut self.observers.regions else { return };
        let keys = cause.unconditional_keys();
        if keys.len() == regions.recorder.touched.len() {
            return;
        }

        // The void writes of a home may be replayed into a filter with other false positives.
        let is_filter = matches!(cause.translation, Region::BloomAdd | Region::BloomInsert);
        for key in keys.iter().filter(|key| is_filter || regions.placement.is_shared(key)) {
            let hash = self.settings.rules.hash(key);
            let record = self.databases[cause.db].table.get(hash, key);

            // A move that has moved nothing writes nothing, and does not delete a key that it has not found.
            let is_missing = || record.is_none_or(|record| is_past(record.expire_at_ms(), self.meta.time_ms));
            if cause.is_move && (regions.recorder.touched.is_empty() || is_missing()) {
                continue;
            }

            // If the command has changed the key, its earlier occurrence wins.
            regions.recorder.touched.push(Touched {
                hash,
                db: cause.db,
                key: Key::new(key),
                expiry_ms: record.map(|record| record.expire_at_ms()),
                value: record.map(|record| record.value.clone()),
                is_replaced: false,
            });
        }
    }

    /// Derives the effects on the touched keys. They stay staged while an undo log may roll them back.
    fn record_effects(&mut self, cause: &mut Cause<'_>) -> Recorded {
        let mut recorded = Recorded::default();
        self.stage_effects(cause, &mut recorded);
        if self.observers.undo.is_none() {
            self.commit_staged(&mut recorded);
        }
        recorded
    }

    fn stage_effects(&mut self, cause: &mut Cause<'_>, recorded: &mut Recorded) {
        let charges_commands = self.level().charges_commands;
        let Some(regions) = self.observers.regions.as_deref_mut() else { return };
        let recorder = &mut regions.recorder;
        let rules = &self.settings.rules;
        recorder.ignores_old_values = false;
        recorder.merge_touched();

        let record_of = |key: &Touched| self.databases[key.db].table.get(key.hash, key.key.as_bytes());
        let moved = cause.moved_members(recorder.touched.iter().map(|key| (key, record_of(key))), rules);

        for mut key in recorder.touched.drain(..) {
            let name = key.key.as_bytes();
            let new = record_of(&key);
            recorded.compared += u64::from(new.is_some_and(|record| is_nested(&record.value)));

            let is_shared = regions.placement.is_shared(name);
            let changed = ChangedKey { old: &key, new, time_ms: self.meta.time_ms, is_shared, moved: &moved };
            let is_capture_target = || self.events.cdc.capture_at(key.db, name).is_some();
            let mut effects = SmallVec::new();
            cause.translate(&changed, is_capture_target, rules, &mut recorder.scratch, &mut effects);

            // The note that ends the transaction names only the keys that it has not written.
            if !effects.is_empty()
                && let Some(reads) = &mut recorder.reads
            {
                reads.remove(&(key.db, name.into()));
            }
            recorder.transaction.effects += effects.len();
            recorder.transaction.has_document |= matches!(cause.translation, Region::Json(_));

            // Only the first old value of a key can become the base of its history.
            let was_staged =
                self.observers.undo.is_some() && !recorder.staged_keys.insert((key.db, name.into()));
            if was_staged {
                // Nothing would be charged for the entry of a write without effects.
                if effects.is_empty() && charges_commands {
                    continue;
                }
                key.value = None;
            }
            recorded.add_key(name, &effects, || !was_staged && !regions.live.keys.contains(key.id()));
            recorder.staged.push((key, effects));
        }

        recorder.scratch.clear();
        recorder.scratch.shrink_to(SCRATCH_BYTES_MAX);
    }

    /// Adds the staged notes and effects to the open changeset, and the effects to the histories.
    fn commit_staged(&mut self, recorded: &mut Recorded) {
        /// The lists of a FLUSHALL would otherwise keep their memory.
        const KEPT_CAPACITY: usize = 1024;

        let compacts = self.level().measures_contents;
        let keeps_order = self.level().charges_commands;
        let time_ms = self.meta.time_ms;
        let Some(regions) = self.observers.regions.as_deref_mut() else { return };
        regions.recorder.installed.clear();
        regions.recorder.staged_keys.clear();

        // The notes of a ONCE request must enclose its effects. Older cluster versions put all notes first.
        let mut notes = std::mem::take(&mut regions.recorder.notes).into_iter().peekable();
        let mut staged = std::mem::take(&mut regions.recorder.staged);
        for (position, (mut key, effects)) in staged.drain(..).enumerate() {
            while let Some((_, note)) = notes.next_if(|(at, _)| *at <= position || !keeps_order) {
                note.put(&mut regions.core.open);
            }

            let old =
                key.value.take().zip(key.expiry_ms).map(|(value, expiry_ms)| Stored { value, expiry_ms });
            let origin = regions.origin.clone();
            let effects = effects.into_iter().map(|bytes| Effect { origin: origin.clone(), time_ms, bytes });
            recorded.grown_bytes +=
                regions.add_own(key.id(), &self.settings.rules, || old, effects, compacts);
        }
        notes.for_each(|(_, note)| note.put(&mut regions.core.open));

        staged.shrink_to(KEPT_CAPACITY);
        regions.recorder.touched.shrink_to(KEPT_CAPACITY);
        regions.recorder.staged = staged;
    }
}
