//! The charge of every command of the table covers what the command allocates (R217).

use quorate_inject::Bug;

use crate::allocator::{exclusive, peak_of, used};
use crate::cases::{SCALES, Scale, State, abbreviated, commands};
use crate::with_bug;

/// A request may use half of the free memory of its host, so a charge must be at least half of the truth.
const MARGIN: u64 = 2;
/// Allows for a table that grows, an interpreter that starts, and a copied path of a tree.
const FIXED_BYTES: u64 = 96 << 10;
/// A command may collect references to the elements that it returns. The limits of replies cover that.
const BYTES_PER_REPLY_BYTE: u64 = 4;

/// The lines that allocate more than they are charged.
fn undercharged(scale: Scale, random_lines: usize) -> Vec<String> {
    let mut state = State::new(scale);
    let mut found = Vec::new();
    for command in commands() {
        for line in state.lines_of(command, random_lines) {
            let payload = state.payload(std::slice::from_ref(&line));
            let before = used() as u64;
            let mut has_changed = false;
            let peak = peak_of(|| has_changed = state.apply(&payload)) as u64 - before;
            let kept = (used() as u64).saturating_sub(before);

            let charge = state.keyspace.last_charge();
            // The entry has a list of the arguments, and a handler may have one more.
            let of_line = 2 * payload.len() as u64 + 64 * line.len() as u64;
            let allowed = FIXED_BYTES + of_line + BYTES_PER_REPLY_BYTE * state.replies.len() as u64;
            if peak > MARGIN * (charge.stored + charge.temporary) + allowed
                || kept > MARGIN * charge.stored + FIXED_BYTES
            {
                found.push(format!(
                    "{}, {}: peak {peak}, kept {kept}, {charge:?}",
                    scale.name,
                    abbreviated(&line)
                ));
            }
            if has_changed {
                state.reset_after(&line);
            }
        }
    }
    found
}

fn check_all(random_lines: usize) {
    let _alone = exclusive();
    let found = Vec::from_iter(SCALES.into_iter().flat_map(|scale| undercharged(scale, random_lines)));
    assert!(found.is_empty(), "{}", found.join("\n"));
}

#[test]
fn every_command_is_charged_for_what_it_allocates() {
    check_all(1);
}

#[test]
#[ignore = "extended"]
fn every_command_is_charged_with_more_lines() {
    check_all(20);
}

#[test]
#[ignore = "extended"]
#[cfg(feature = "injected")]
fn a_missing_estimate_is_caught() {
    let _alone = exclusive();
    let found = with_bug(Some(Bug::EstimateIgnored), || undercharged(SCALES[1], 0));
    for name in ["SETBIT", "ZUNIONSTORE", "SORT", "COPY"] {
        assert!(found.iter().any(|line| line.contains(name)), "{name}: {found:?}");
    }
}
