//! Scenarios with active-active regions. The tests of the keyspace catch the other bugs of the merge rules.

use quorate_inject::Bug;
use quorate_sim::Settings;
use quorate_sim::checkers::Violation;

use super::Scenario;
use super::lab::{MS, SECOND};
use crate::simulation::active_regions::ActiveRegions;
use crate::simulation::runbooks::groups::Operator;

pub(super) const SCENARIOS: &[Scenario] = &[
    (Bug::EffectsInArrivalOrder, partition, 2),
    (Bug::PopByPosition, partition, 2),
    (Bug::ShortenedWriteUnlisted, partition, 2),
    (Bug::RefusedEffectUnlisted, partition, 2),
    (Bug::ChangesetsNotFlushed, restart_in_partition, 1),
    (Bug::RegionSplitsItsLog, separate_logs, 1),
    (Bug::LinkTrustsAddress, |seed| disaster(seed, &[1, 1], |operator| operator.lose_disks(0)), 6),
    (Bug::ForkedRegionServes, recovery, 1),
    (Bug::VoidChosenByNumber, |seed| disaster(seed, &[1, 1], |operator| operator.roll_back(1)), 4),
    (Bug::EvictsWithoutAsking, eviction, 1),
];

fn disaster(seed: u64, sizes: &[usize], procedure: fn(&mut Operator)) -> Vec<Violation> {
    let mut operator = Operator::new(seed, sizes);
    procedure(&mut operator);
    operator.finish()
}

/// The recovered region must refuse writes although it cannot ask the other one.
fn recovery(seed: u64) -> Vec<Violation> {
    disaster(seed, &[1, 3], |operator| operator.recover(1))
}

/// East reads some keys all the time, and west is short of memory now and then, also in a partition.
fn eviction(seed: u64) -> Vec<Violation> {
    let memory = || if quorate_env::wall_ms() % 500 < 20 { (1 << 20) + 200_000 } else { 0 };
    let settings =
        Settings { memory: Some(memory), ..Settings::default() }.with("maxmemory-policy", "allkeys-lru");
    let mut regions = ActiveRegions::new(seed, 2, 1, 30 * MS, settings.with("maxmemory-samples", "64"));
    let line = |text: String| Vec::from_iter(text.split(' ').map(str::to_owned));
    let [hot, cold] = [("hot", 20), ("cold", 150)]
        .map(|(name, keys)| Vec::from_iter((0..keys).map(|n| format!("{name}:{n}"))));
    for (r, keys) in [(0, &hot), (1, &cold)] {
        regions.call(r, &Vec::from_iter(keys.iter().map(|key| line(format!("SETRANGE {key} 30000 x")))));
        regions.run_for(3 * SECOND);
    }
    for turn in 0..30 {
        regions.call(0, &[line(format!("MGET {}", hot.join(" ")))]);
        match turn {
            0 => _ = regions.insist(1, "CONFIG SET maxmemory 1mb"),
            15 => regions.isolate(1),
            _ => regions.run_for(300 * MS),
        }
    }
    regions.insist(1, "CONFIG SET maxmemory 0");
    regions.heal();
    regions.insist(1, "QUORATE REGION WAIT 1 9000");
    let [hot, cold] =
        [hot, cold].map(|keys| regions.insist(0, &format!("EXISTS {}", keys.join(" "))).as_int());
    assert!(hot == Some(20) && cold < Some(150), "{hot:?} keys in use and {cold:?} others are left");
    Vec::new()
}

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
