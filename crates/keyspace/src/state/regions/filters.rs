//! Runs the effects on Bloom filters. Their first three arguments are the settings of the writer's filter,
//! which create a missing one.

use quorate_data::types::bloom::{Bloom, ItemHash, Settings};

use super::effect::Op;
use super::operands::{FilterSettings, Operands};

/// The capacity, the error rate and the expansion.
pub(crate) fn settings_of(filter: &Bloom) -> [String; 3] {
    let Settings { capacity, error, expansion } = filter.settings();
    [capacity.to_string(), format!("{error:?}"), expansion.to_string()]
}

/// An empty filter with the writer's settings. `None` if they are invalid.
pub(super) fn create(operands: Operands<'_, '_>) -> Option<Bloom> {
    let Operands::Bloom { settings: FilterSettings { capacity, error, expansion }, .. } = operands else {
        return None;
    };

    let error = str::from_utf8(error).ok()?.parse().ok()?;
    let expansion = expansion.unsigned().try_into().ok()?;
    Bloom::new(Settings { capacity: capacity.unsigned(), error, expansion }).ok()
}

/// The arguments of the effect's command, after the key.
pub(crate) fn command_args<'a>(op: Op, args: &[&'a [u8]]) -> Vec<&'a [u8]> {
    let &[capacity, error, expansion, ref items @ ..] = args else { return Vec::new() };
    let growth: &[&[u8]] = if expansion == b"0" { &[b"NONSCALING"] } else { &[b"EXPANSION", expansion] };
    match op {
        Op::BloomReserve => [&[error, capacity], growth].concat(),
        _ => [&[b"CAPACITY", capacity, b"ERROR", error], growth, &[b"ITEMS"], items].concat(),
    }
}

/// Returns `None` if the effect fails in this place: it reserves a filter that exists with other settings.
pub(super) fn run(op: Op, operands: Operands<'_, '_>, filter: &mut Bloom) -> Option<()> {
    let Operands::Bloom { settings, items } = operands else { return None };

    // An item that one region has accepted goes into a full filter too. That costs accuracy, but gives no
    // false negative.
    for item in items {
        filter.force(ItemHash::of(item));
    }

    (op == Op::BloomAdd || settings.texts() == settings_of(filter).each_ref().map(String::as_bytes))
        .then_some(())
}
