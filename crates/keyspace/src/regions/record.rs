//! Turns the changes of this region into effects, and adds them to the histories and to the open changeset.

use quorate_data::error::CommandError;
use quorate_data::types::json::Dialect;
use smallvec::SmallVec;

use super::charges::{Recorded, is_nested};
use super::translate::Cause;
use crate::command::invoke::context::WriteCtx;
use crate::command::routing::keys_of;
use crate::command::{Change, Command, Flags, Group, KeyFlags, KeySpec, Merge, Nested, Props, Region};
use crate::psync::documents::JsonLines;
use crate::state::keyspace::{Keyspace, is_past};
use crate::state::regions::effect::{Effect, Op};
use crate::state::regions::note::{NOTE_DB, Note};
use crate::state::regions::recorder::{Element, Touched};
use crate::state::regions::run::Stored;
use crate::state::regions::table::{Placement, Scope};
use crate::state::storage::key::Key;

/// A changeset closes early at this size, which bounds the pause in the regions that apply it.
const OPEN_BYTES_MAX: usize = 8 << 10;
const OPEN_BYTES_MAX_BELOW_8: usize = 256 << 10;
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

impl WriteCtx<'_> {
    /// Calls the handler of a command, records its effects, and charges them.
    pub(crate) fn call_in_region(
        &mut self,
        command: &'static Command,
        call: impl FnOnce(&mut Self) -> Result<(), CommandError>,
    ) -> Result<(), CommandError> {
        self.keyspace.record_changes();
        let (db, random) = (self.db(), self.random());
        let Some(regions) = &mut self.keyspace.observers.regions else { return call(self) };
        let element = &mut regions.recorder.element;
        // The reply of INCR or GETEX may decide a later write, but hardly a trim.
        let has_read = element.has_read || element.has_result && command.effects.merge == Merge::Overwrites;
        let has_read = regions.follows_merge_rules.then_some(has_read);
        element.has_read |= command.effects.merge == Merge::Conditional && !command.keys.is_empty();
        let mut cause = Cause::new(&command.effects, db, self.args, random, has_read);
        cause.is_move = regions.follows_merge_rules
            && command.keys.len() == 2
            && matches!(cause.translation, Region::Members | Region::Ranks);
        let returns_value = |spec: &KeySpec| {
            spec.flags.contains(KeyFlags::ACCESS) && !spec.flags.contains(KeyFlags::VARIABLE_FLAGS)
        };
        element.has_result |= cause.is_conditional || command.keys.iter().any(returns_value);
        regions.recorder.ignores_old_values = cause.translation.follows_from_arguments();
        cause.evaluates_conditions = self.keyspace.level().evaluates_conditions;
        cause.json = JsonLines::new(Dialect::of(self.keyspace.level()));
        let result = self.check_room_for_values(command, cause.translation).and_then(|()| call(self));
        if result.is_ok() {
            self.keyspace.touch_unchanged(&cause);
            if command.effects.change == Change::ConfigureStream {
                self.keyspace
                    .send_note(|_| Note::Command(db, cause.args.iter().map(|arg| arg.to_vec()).collect()));
            }
        }
        let recorded = self.keyspace.record_effects(&mut cause);
        self.charge_effects(recorded, cause.hashed_bytes.get());
        result
    }
}

impl Keyspace {
    /// What is known of the running element of the batch, at cluster version 8.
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
        let has_any = |regions: &super::Regions| {
            let recorder = &regions.recorder;
            !recorder.touched.is_empty() || !recorder.staged.is_empty() || !recorder.notes.is_empty()
        };
        if let Some(regions) = self.regions().filter(|regions| has_any(regions)) {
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
        if std::mem::replace(&mut regions.follows_merge_rules, follows_merge_rules) != follows_merge_rules {
            self.refresh_regions();
            self.send_own_captures();
        }
    }

    /// Marks the effects that the replay of void writes applies or skips together.
    #[inline]
    pub(super) fn end_transaction_in_region(&mut self) {
        let Some(regions) = self.regions().filter(|regions| regions.follows_merge_rules) else { return };
        if regions.recorder.transaction.1 || !regions.recorder.staged.is_empty() {
            self.record_changes();
        }
        let Some(regions) = &mut self.observers.regions else { return };
        let (effects, has_document) = std::mem::take(&mut regions.recorder.transaction);
        let reads = regions.recorder.reads.take().map(Vec::from_iter);

        let note = match self.level().notes_reads {
            true if effects > 1 || (effects == 1 && reads.is_some()) => Note::Write { effects, reads },
            false if effects > 1 && has_document => Note::Transaction(effects),
            _ => return,
        };
        self.send_note(|_| note);
        self.record_changes();
    }

    /// Called after each command or transaction, because one entry may have a pipeline of a megabyte.
    #[inline]
    pub(crate) fn finish_element_in_region(&mut self) {
        self.end_transaction_in_region();
        if self
            .regions()
            .is_some_and(|regions| regions.follows_merge_rules && regions.core.open.len() >= OPEN_BYTES_MAX)
        {
            self.record_changes();
            self.observers
                .regions
                .iter_mut()
                .for_each(|regions| regions.closed_bytes += regions.core.open.len());
            self.close_changeset();
        }
    }

    /// Called at the end of each entry.
    pub(crate) fn finish_entry_in_region(&mut self, entry_bytes: usize) {
        self.record_changes();
        let Some(regions) = &mut self.observers.regions else { return };
        regions.core.forgotten_session =
            regions.core.forgotten_session.max(self.meta.sessions.take_last_dropped());
        (regions.recorder.element, regions.recorder.installed, regions.closed_bytes) = Default::default();
        regions.recorder.transaction = (0, false);
        regions.recorder.reads = None;
        regions.bases.allow_work(entry_bytes);
        if regions.core.open.len()
            >= if regions.follows_merge_rules { OPEN_BYTES_MAX } else { OPEN_BYTES_MAX_BELOW_8 }
        {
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
            let (db, hash) = (cause.db, self.settings.rules.hash(key));
            let record = self.databases[db].table.get(hash, key);
            // A move does not delete a key that it has not found.
            if cause.is_move
                && (regions.recorder.touched.is_empty()
                    || record.is_none_or(|record| is_past(record.expire_at_ms(), self.meta.time_ms)))
            {
                continue;
            }
            let (expiry_ms, value) =
                record.map(|record| (record.expire_at_ms(), record.value.clone())).unzip();
            regions.recorder.touched.push(Touched {
                hash,
                db,
                key: Key::new(key),
                expiry_ms,
                value,
                is_replaced: false,
            });
        }
    }

    fn record_effects(&mut self, cause: &mut Cause<'_>) -> Recorded {
        let (compacts, mut recorded) = (self.level().measures_contents, Recorded::default());
        let Some(regions) = self.observers.regions.as_deref_mut() else { return recorded };
        let (recorder, rules, time_ms) = (&mut regions.recorder, &self.settings.rules, self.meta.time_ms);
        recorder.ignores_old_values = false;
        recorder
            .touched
            .sort_by(|a, b| (a.hash, a.db, a.key.as_bytes()).cmp(&(b.hash, b.db, b.key.as_bytes())));
        recorder.touched.dedup_by(|later, first| {
            let is_same = (later.db, later.key.as_bytes()) == (first.db, first.key.as_bytes());
            first.is_replaced |= is_same && later.is_replaced;
            is_same
        });
        let record_of = |key: &Touched| self.databases[key.db].table.get(key.hash, key.key.as_bytes());
        let moved = cause.moved_members(recorder.touched.iter().map(|key| (key, record_of(key))), rules);
        for mut key in recorder.touched.drain(..) {
            let mut effects = SmallVec::new();
            recorded.compared += u64::from(record_of(&key).is_some_and(|record| is_nested(&record.value)));
            let is_shared = regions.placement.is_shared(key.key.as_bytes());
            cause.translate(
                &key,
                record_of(&key),
                (time_ms, is_shared, || self.events.cdc.capture_at(key.db, key.key.as_bytes()).is_some()),
                &moved,
                rules,
                &mut recorder.scratch,
                &mut effects,
            );
            if let Some(reads) = recorder.reads.as_mut().filter(|_| !effects.is_empty()) {
                reads.remove(&(key.db, key.key.as_bytes().into()));
            }
            recorder.transaction.0 += effects.len();
            recorder.transaction.1 |= matches!(cause.translation, Region::Json(_));

            let is_staged = self.observers.undo.is_some()
                && !recorder.staged_keys.insert((key.db, key.key.as_bytes().into()));
            if is_staged {
                key.value = None;
            }
            recorded.add_key(key.key.as_bytes(), &effects, || {
                !is_staged && !regions.live.keys.contains(key.id())
            });
            recorder.staged.push((key, effects));
        }
        recorder.scratch.clear();
        recorder.scratch.shrink_to(SCRATCH_BYTES_MAX);
        if self.observers.undo.is_some() {
            return recorded;
        }

        recorder.installed.clear();
        recorder.staged_keys.clear();
        recorder.notes.drain(..).for_each(|note| note.put(&mut regions.core.open));
        let mut staged = std::mem::take(&mut recorder.staged);
        for (mut key, effects) in staged.drain(..) {
            let old =
                key.value.take().zip(key.expiry_ms).map(|(value, expiry_ms)| Stored { value, expiry_ms });
            let origin = regions.origin.clone();
            let effects = effects.into_iter().map(|bytes| Effect { origin: origin.clone(), time_ms, bytes });
            let added = regions.add_own(key.id(), rules, || old, effects, compacts);
            recorded.freed += added.freed.total();
            recorded.grown_bytes += added.grown_bytes;
        }
        // The lists of a FLUSHALL would keep their memory.
        staged.shrink_to(1024);
        regions.recorder.touched.shrink_to(1024);
        regions.recorder.staged = staged;
        recorded
    }
}
