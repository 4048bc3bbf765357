//! Scenarios with active-active regions. The tests of the keyspace catch the other bugs of the merge rules.

use quorate_inject::Bug;
use quorate_sim::Settings;
use quorate_sim::checkers::Violation;

use super::Scenario;
use super::lab::{MS, SECOND};
use crate::simulation::active_regions::ActiveRegions;

pub(super) const SCENARIOS: &[Scenario] = &[
    (Bug::EffectsInArrivalOrder, partition, 2),
    (Bug::PopByPosition, partition, 2),
    (Bug::ShortenedWriteUnlisted, partition, 2),
    (Bug::RefusedEffectUnlisted, partition, 2),
    (Bug::ChangesetsNotFlushed, restart_in_partition, 1),
    (Bug::RegionSplitsItsLog, separate_logs, 1),
];

fn start(seed: u64) -> ActiveRegions {
    let mut regions = ActiveRegions::new(seed, 2, 1, 30 * MS, Settings::default());
    regions.run_for(2 * SECOND);
    regions.isolate(1);
    regions.run_for(2 * SECOND);
    regions
}

fn partition(seed: u64) -> Vec<Violation> {
    start(seed).finish()
}

/// A region restarts from a snapshot while the other one lacks its changesets.
fn restart_in_partition(seed: u64) -> Vec<Violation> {
    let mut regions = start(seed);
    regions.insist(1, "SAVE");
    regions.c.restart(2);
    regions.restore_links();
    regions.run_for(5 * SECOND);
    regions.finish()
}

/// An operator asks for separate logs. The histories of keys would not move with their slots.
fn separate_logs(seed: u64) -> Vec<Violation> {
    let mut regions = ActiveRegions::new(seed, 2, 1, MS, Settings::default().with("shards", "2"));
    let replies = regions.call(0, &[["CONFIG", "SET", "shard-logs", "separate"].map(str::to_owned).into()]);
    assert!(replies[0].as_error().is_some_and(|error| error.contains("one log")), "{replies:?}");
    Vec::new()
}
