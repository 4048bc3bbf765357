//! Charges a command for the effects that its region records (R217).
//!
//! An effect stays in the history of its key and in a changeset, whatever becomes of the key. Effects are
//! charged after their command, which stops a loop. A single command can have a whole value as its effect, so
//! it is checked before it runs, too.

use quorate_data::error::CommandError;
use quorate_data::small_bytes::SmallBytes;
use quorate_data::value::Value;

use crate::command::cost::{Inputs, total_len};
use crate::command::invoke::context::WriteCtx;
use crate::command::{Change, Command, CostKind, Flags, Region, Repeat};
use crate::state::regions::history::{EFFECT_BYTES, HISTORY_BYTES};
use crate::state::regions::recorder::{EFFECT_COPIES, EffectMemory};

/// One step derives and copies effects that take this much memory.
const BYTES_PER_STEP: u64 = 6;
/// The work of comparing the old and the new form of a stream or a queue, apart from their differences.
const COMPARISON_STEPS: u64 = 1000;
/// The work of looking up one argument in the old and the new form of a stream or a queue.
const COMPARED_ARGUMENT_STEPS: u64 = 256;
/// The work of copying the nodes with one member that the old value still shares.
const ARGUMENT_STEPS: u64 = 32;

/// What recording the effects of a command has changed.
#[derive(Default)]
pub(super) struct Recorded {
    added: EffectMemory,
    /// The streams and queues that it has changed.
    pub(super) compared: u64,
    /// The capacity that the histories have gained.
    pub(super) grown_bytes: u64,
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

/// Whether a value consists of several collections. Its size is counted, and its changes are found by a
/// comparison.
pub(super) fn is_nested(value: &Value) -> bool {
    matches!(value, Value::Stream(_) | Value::Queue(_))
}

/// The bytes of a value, and the work of counting them.
fn measure(value: &Value) -> (u64, u64) {
    let size = value.size();
    (size.bytes, if is_nested(value) { size.memory / BYTES_PER_STEP } else { 0 })
}

impl WriteCtx<'_> {
    /// Charges the memory and the work of the effects of a command. Each of the `hashed_bytes` of JSON text
    /// takes one step.
    pub(super) fn charge_effects(&mut self, recorded: Recorded, hashed_bytes: usize) {
        let bytes = recorded.added.total() + recorded.grown_bytes;
        self.keyspace.charge_effects(bytes);

        let args = self.args.len() as u64;
        let copying = bytes / BYTES_PER_STEP + args * ARGUMENT_STEPS;
        let comparing = match recorded.compared {
            0 => 0,
            values => values * COMPARISON_STEPS + args * COMPARED_ARGUMENT_STEPS,
        };
        self.add_recording_steps(copying + comparing + hashed_bytes as u64);
    }

    fn add_recording_steps(&mut self, steps: u64) {
        if let Some(regions) = &mut self.keyspace.observers.regions {
            regions.recorder.steps += steps;
        }
    }

    /// Refuses a command if the host has no room for the effects with its arguments and with the values that
    /// it builds or moves.
    pub(super) fn check_room_for_values(
        &mut self,
        command: &'static Command,
        translation: Region,
    ) -> Result<(), CommandError> {
        if !self.keyspace.level().charges_commands || command.flags.contains(Flags::INTERNAL) {
            return Ok(());
        }

        let inputs = Inputs { keyspace: self.keyspace, command, db: self.db(), args: self.args };
        // The effect of a JSON command may have the text or the digest of any part of its document.
        let may_send_first_value = command.effects.lost == Repeat::Rename
            || command.effects.change == Change::ConfigureStream
            || matches!(translation, Region::Json(_));
        let (value_bytes, steps) = match command.cost.kind {
            _ if may_send_first_value => inputs.get(self.args[1]).map_or((0, 0), measure),
            CostKind::Estimated(estimator) => (estimator(&inputs).stored, 0),
            _ => (0, 0),
        };
        self.add_recording_steps(steps);

        // Such an effect is short, but folding it builds the value a second time.
        let copies = if translation.follows_from_arguments() { 1 } else { EFFECT_COPIES };
        let bytes = value_bytes.saturating_mul(copies).saturating_add(EFFECT_COPIES * total_len(self.args));
        self.check_room(bytes)?;
        self.keyspace.budget.note_temporary(bytes);
        Ok(())
    }

    /// In a region, refuses to remove `count` elements of a key if the host has no room for an effect that
    /// names each. Call it before visiting them: a refused command pays for no reply.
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
