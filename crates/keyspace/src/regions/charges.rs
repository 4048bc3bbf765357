//! Charges a command for the effects that its region records (R217).
//!
//! An effect stays in the history of its key and in a changeset, whatever becomes of the key. Effects are charged after their command, which
//! stops a loop. A single command can have a whole value as its effect, so it is checked before it runs, too.

use quorate_data::error::CommandError;
use quorate_data::small_bytes::SmallBytes;
use quorate_data::value::Value;

use crate::command::cost::{Inputs, total_len};
use crate::command::invoke::context::WriteCtx;
use crate::command::{Change, Command, CostKind, Flags, Region, Repeat};
use crate::state::regions::history::{EFFECT_BYTES, HISTORY_BYTES};
use crate::state::regions::recorder::EffectMemory;

/// The bytes of an effect are in a history, in the open changeset, and in the closed one.
pub(crate) const EFFECT_COPIES: u64 = 3;
/// One step derives and copies effects that take this much memory.
const BYTES_PER_STEP: u64 = 8;

/// What recording the effects of a command has changed.
#[derive(Default)]
pub(super) struct Recorded {
    added: EffectMemory,
    /// The memory of the earlier effects that it has superseded.
    pub(super) freed: u64,
}

impl Recorded {
    /// Counts the effects on one key. `is_at_rest` tells whether the key gets a new history.
    pub(super) fn add_key(&mut self, key: &[u8], effects: &[SmallBytes], is_at_rest: impl FnOnce() -> bool) {
        effects.iter().for_each(|effect| self.added.add_effect(key, effect.as_bytes().len()));
        if is_at_rest() {
            self.added.in_histories += (HISTORY_BYTES + key.len()) as u64;
        }
    }
}

impl WriteCtx<'_> {
    pub(super) fn charge_effects(&mut self, recorded: Recorded) {
        self.keyspace.charge_retained(recorded.added.total());
        self.keyspace.budget.refund_retained(recorded.freed);
        if let Some(regions) = &mut self.keyspace.observers.regions {
            regions.recorder.steps = recorded.added.total() / BYTES_PER_STEP;
        }
    }

    /// Refuses a command if the host has no room for the effects with its arguments and with the values that it builds or moves.
    pub(super) fn check_room_for_values(
        &self,
        command: &'static Command,
        translation: Region,
    ) -> Result<(), CommandError> {
        if !self.keyspace.level().charges_commands || command.flags.contains(Flags::INTERNAL) {
            return Ok(());
        }
        let inputs = Inputs { keyspace: self.keyspace, command, db: self.db(), args: self.args };
        let first_value = || self.args.get(1).and_then(|key| inputs.get(key));
        let value_bytes = match command.cost.kind {
            _ if command.effects.lost == Repeat::Rename => first_value().map_or(0, |value| value.size().bytes),
            _ if command.effects.change == Change::ConfigureStream => {
                first_value().map_or(0, |value| value.size().bytes)
            }
            CostKind::Estimated(estimator) => estimator(&inputs).stored,
            _ => 0,
        };

        // Such an effect is short, but folding it builds the value a second time.
        let copies = if translation.follows_from_arguments() { 1 } else { EFFECT_COPIES };
        self.check_room(value_bytes.saturating_mul(copies).saturating_add(EFFECT_COPIES * total_len(self.args)))
    }

    /// In a region, refuses to remove `count` elements of a key if the host has no room for an effect that names each.
    #[inline]
    pub(crate) fn check_room_for_removal(&self, key: &[u8], count: usize) -> Result<(), CommandError> {
        if self.keyspace.observers.regions.is_none() || count <= 1 {
            return Ok(());
        }
        let value = self.keyspace.live(self.db(), self.keyspace.settings.rules.hash(key), key);
        let Some(value) = value.map(|record| &record.value) else { return Ok(()) };
        let size = value.size();
        // The elements of a list share one effect.
        let overhead = if matches!(value, Value::List(_)) { 16 } else { EFFECT_BYTES + 2 * key.len() as u64 };
        let element_bytes = size.bytes / size.elements.max(1);
        self.check_room(count as u64 * (overhead + EFFECT_COPIES * element_bytes))
    }

    /// In a region, refuses a flush if the host has no room for a history and an effect for each key.
    pub(crate) fn check_room_for_flush(&self, keys: u64) -> Result<(), CommandError> {
        match self.keyspace.observers.regions {
            Some(_) => self.check_room(keys * (HISTORY_BYTES as u64 + EFFECT_BYTES)),
            None => Ok(()),
        }
    }

    fn check_room(&self, bytes: u64) -> Result<(), CommandError> {
        if self.keyspace.budget.host_has_room(bytes) { Ok(()) } else { Err(CommandError::REQUEST_MEMORY) }
    }
}
