//! Turns the changes of this region into effects, and adds them to the histories and to the open changeset.

use quorate_data::error::CommandError;
use smallvec::SmallVec;

use super::translate::Cause;
use crate::command::invoke::context::WriteCtx;
use crate::command::{Command, Region};
use crate::state::key::Key;
use crate::state::keyspace::Keyspace;
use crate::state::regions::effect::Effect;
use crate::state::regions::recorder::Touched;
use crate::state::regions::run::Stored;

/// A changeset closes early at this size, which bounds the pause in the regions that apply it.
const OPEN_BYTES_MAX: usize = 256 << 10;

impl WriteCtx<'_> {
    /// Calls the handler of a command, and records its effects.
    pub(crate) fn call_in_region(
        &mut self,
        command: &'static Command,
        call: impl FnOnce(&mut Self) -> Result<(), CommandError>,
    ) -> Result<(), CommandError> {
        self.keyspace.record_changes();
        let effects = &command.effects;
        let translation = Region::for_arguments(effects, self.args);
        if let Some(regions) = &mut self.keyspace.observers.regions {
            regions.recorder.ignores_old_values = translation.follows_from_arguments();
        }
        let mut cause = Cause { effects, translation, db: self.db(), args: self.args, random: self.random() };
        let result = call(self);
        if result.is_ok() {
            self.keyspace.touch_unchanged(&cause);
        }
        self.keyspace.record_effects(&mut cause);
        result
    }
}

impl Keyspace {
    /// Records the changes that were made outside of commands, such as those of timers.
    #[inline]
    pub(crate) fn record_changes(&mut self) {
        let has_any = |regions: &super::Regions| {
            !regions.recorder.touched.is_empty() || !regions.recorder.staged.is_empty()
        };
        if self.regions().is_some_and(has_any) {
            self.record_effects(&mut Cause::none());
        }
    }

    /// Called at the end of each entry.
    pub(crate) fn finish_entry_in_region(&mut self, entry_bytes: usize) {
        self.record_changes();
        let Some(regions) = &mut self.observers.regions else { return };
        regions.core.forgotten_session =
            regions.core.forgotten_session.max(self.meta.sessions.take_last_dropped());
        regions.count_bases(&self.databases, entry_bytes);
        if regions.core.open.len() >= OPEN_BYTES_MAX {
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
        for key in keys.iter().filter(|key| regions.placement.is_shared(key)) {
            let (db, hash) = (cause.db, self.settings.rules.hash(key));
            let record = self.databases[db].table.get(hash, key);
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

    fn record_effects(&mut self, cause: &mut Cause<'_>) {
        let compacts = self.level().measures_contents;
        let Some(regions) = self.observers.regions.as_deref_mut() else { return };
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
        let moved = cause.moved_members(recorder.touched.iter().map(|key| (key, record_of(key))));
        for key in recorder.touched.drain(..) {
            let mut effects = SmallVec::new();
            let is_shared = regions.placement.is_shared(key.key.as_bytes());
            cause.translate(
                &key,
                record_of(&key),
                (time_ms, is_shared),
                &moved,
                rules,
                &mut recorder.scratch,
                &mut effects,
            );
            recorder.staged.push((key, effects));
        }
        if self.observers.undo.is_some() {
            return;
        }
        let mut staged = std::mem::take(&mut recorder.staged);
        for (mut key, effects) in staged.drain(..) {
            let old =
                key.value.take().zip(key.expiry_ms).map(|(value, expiry_ms)| Stored { value, expiry_ms });
            let origin = regions.origin.clone();
            let effects = effects.into_iter().map(|bytes| Effect { origin: origin.clone(), time_ms, bytes });
            regions.add_own(key.id(), rules, || old, effects, compacts);
        }
        // The lists of a FLUSHALL would keep their memory.
        staged.shrink_to(1024);
        regions.recorder.touched.shrink_to(1024);
        regions.recorder.staged = staged;
    }
}
