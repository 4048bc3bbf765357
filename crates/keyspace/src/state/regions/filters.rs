//! Runs the effects on Bloom filters. Their first three arguments are the settings of the writer's filter,
//! which create a missing one.

use quorate_data::types::bloom::{Bloom, ItemHash, Settings};

use super::effect::{Op, number};

/// The capacity, the error rate and the expansion.
pub(crate) fn settings_of(filter: &Bloom) -> [String; 3] {
    let Settings { capacity, error, expansion } = filter.settings();
    [capacity.to_string(), format!("{error:?}"), expansion.to_string()]
}

pub(super) fn create(args: &[&[u8]]) -> Option<Bloom> {
    let error = str::from_utf8(args.get(1)?).ok()?.parse().ok()?;
    Bloom::new(Settings { capacity: number(args, 0), error, expansion: number(args, 2).try_into().ok()? })
        .ok()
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

pub(super) fn run(op: Op, args: &[&[u8]], filter: &mut Bloom) -> Option<()> {
    let (settings, items) = args.split_at_checked(3)?;
    // An item that one region has accepted goes into a full filter too. That costs accuracy, but gives no
    // false negative.
    for item in items {
        filter.force(ItemHash::of(item));
    }
    (op == Op::BloomAdd || settings == settings_of(filter).each_ref().map(String::as_bytes)).then_some(())
}
