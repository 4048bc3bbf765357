//! Scenarios with a standby region.

use quorate_inject::Bug;
use quorate_sim::Settings;
use quorate_sim::checkers::{Promise, Violation};

use super::lab::{MS, SECOND};
use crate::simulation::regions::{EAST, TwoRegions, WEST};

const TAKEOVER: [&str; 4] = ["QUORATE", "REGION", "TAKEOVER", "east"];

fn start(seed: u64, has_arbiter: bool) -> TwoRegions {
    let mut regions = TwoRegions::new(seed, has_arbiter, 20 * MS, Settings::default());
    regions.run_for(2 * SECOND);
    regions
}

fn crash(regions: &mut TwoRegions, nodes: &[usize]) {
    nodes.iter().for_each(|n| regions.c.crash(*n));
}

/// The primary region keeps serving behind a cut link while the standby takes over.
fn split_brain(seed: u64) -> Vec<Violation> {
    let mut regions = start(seed, false);
    regions.disaster(WEST, false, |r| {
        r.isolate(EAST);
        r.insist(4, &TAKEOVER);
        r.run_for(8 * SECOND);
    });
    regions.finish()
}

/// Only `ahead` of the standby's nodes get the last writes. Then `lost` fail, and node 6 gets the order to
/// take over.
fn uneven_logs(seed: u64, ahead: usize, lost: &[usize]) -> Vec<Violation> {
    let mut regions = start(seed, false);
    regions.disaster(WEST, true, |r| {
        r.cut(&EAST.1, &WEST.1[ahead..]);
        r.run_for(2 * SECOND);
        crash(r, lost);
        r.insist(6, &TAKEOVER);
    });
    regions.finish()
}

/// Under `everysec`, the standby region loses power together with the primary.
fn standby_loses_power(seed: u64) -> Vec<Violation> {
    let mut regions =
        TwoRegions::new(seed, false, 5 * MS, Settings::default().with("appendfsync", "everysec"));
    // The reported lag does not cover a power loss under `everysec`.
    regions.reads_lag = false;
    regions.run_for(2700 * MS);
    regions.disaster(WEST, true, |r| {
        crash(r, &EAST.1);
        for n in WEST.1 {
            r.c.power_loss(n);
            r.c.start(n);
        }
        r.insist(4, &TAKEOVER);
    });
    regions.finish()
}

/// Entries of the primary region arrive in the middle of a slow takeover.
fn late_entries(seed: u64) -> Vec<Violation> {
    let mut regions = start(seed, false);
    regions.disaster(WEST, false, |r| {
        r.delay(&WEST.1, &WEST.1, 20 * MS);
        r.cut(&EAST.1, &WEST.1[..1]);
        r.delay(&EAST.1, &WEST.1[1..], 2080 * MS + 40 * MS * seed as u32);
        // The command first waits a second for the primary region.
        r.run_for(100 * MS);
        let _may_fail = r.call(4, &TAKEOVER);
        r.run_for(4 * SECOND);
    });
    regions.finish()
}

/// The former primary region returns, and reaches all nodes of the new one except its leader.
fn returns_without_leader(seed: u64) -> Vec<Violation> {
    let mut regions = start(seed, false);
    regions.disaster(WEST, true, |r| {
        crash(r, &EAST.1);
        r.insist(4, &TAKEOVER);
        r.run_for(SECOND);
        let leader = r.c.leader();
        r.cut(&EAST.1, leader.as_slice());
        EAST.1.into_iter().for_each(|n| r.c.start(n));
        r.run_for(8 * SECOND);
    });
    regions.finish()
}

/// The primary region loses both the standby and the arbiter, and its clients stay.
fn primary_is_isolated(seed: u64) -> Vec<Violation> {
    let mut regions = start(seed, true);
    regions.disaster(WEST, true, |r| {
        r.isolate(EAST);
        r.run_for(20 * SECOND);
        assert!(r.c.leader().is_some_and(|leader| leader > 3), "no automatic takeover{}", r.c.describe());
    });
    regions.finish()
}

/// Restarts the arbiter with a wall clock that is `ms` later.
fn step_arbiter_clock(regions: &mut TwoRegions, ms: i64) {
    let arbiter = regions.arbiter.expect("there is an arbiter");
    regions.c.world().step_wall(arbiter, ms);
    regions.c.restart_arbiter(arbiter);
}

/// The arbiter's clock jumps past the end of its lease, which outlasts that of the standby.
fn arbiter_clock_jumps_ahead(seed: u64) -> Vec<Violation> {
    let mut regions = start(seed, true);
    regions.disaster(WEST, true, |r| {
        r.cut(&EAST.1, &WEST.1);
        r.run_for(4 * SECOND);
        r.isolate(EAST);
        step_arbiter_clock(r, 20_000);
        r.run_for(14 * SECOND);
        assert!(r.c.leader().is_some_and(|leader| leader > 3), "no automatic takeover{}", r.c.describe());
    });
    regions.finish()
}

/// The time of the arbiter's log stands still after the correction, so none of its keys expires.
#[test]
#[ignore = "extended"]
fn an_arbiter_whose_clock_was_ahead_delays_no_takeover() {
    let mut regions = start(0, true);
    for ms in [7_200_000, -7_200_000] {
        step_arbiter_clock(&mut regions, ms);
        regions.run_for(3 * SECOND);
    }
    regions.disaster(WEST, true, |r| {
        crash(r, &EAST.1);
        r.run_for(12 * SECOND);
        assert!(r.c.leader().is_some_and(|leader| leader > 3), "no automatic takeover{}", r.c.describe());
    });
    assert_eq!(regions.finish(), []);
}

/// The link is down for long, and then the primary region fails.
fn standby_is_stale(seed: u64) -> Vec<Violation> {
    let mut regions = start(seed, true);
    regions.disaster(WEST, true, |r| {
        r.cut(&EAST.1, &WEST.1);
        r.run_for(22 * SECOND);
        crash(r, &EAST.1);
        r.run_for(13 * SECOND);
    });
    regions.finish()
}

/// The standby region is down while the primary writes more log than it keeps for a follower.
fn standby_is_away(seed: u64) -> Vec<Violation> {
    let small = Settings::default().with("snapshot-log-size", "1mb").with("log-keep-size", "0");
    let mut regions = TwoRegions::new(seed, false, 5 * MS, small);
    regions.run_for(2 * SECOND);
    crash(&mut regions, &WEST.1);
    regions.run_for(6 * SECOND);
    let value = "v".repeat(200_000);
    for round in 0..30 {
        regions.insist(1, &["SET", "large", &value]);
        if round == 15 {
            EAST.1.into_iter().for_each(|n| regions.c.restart(n));
        }
    }
    regions.run_for(SECOND);
    regions.heal();
    match WEST.1.into_iter().find(|n| regions.c.stats(*n).is_some_and(|stats| stats.installs > 0)) {
        Some(n) => {
            vec![Violation { promise: Promise::Heals, what: format!("node {n} has needed a full copy") }]
        }
        None => regions.finish(),
    }
}

/// Appends so many entries that openraft's search for a follower's match index has several steps.
fn lengthen_log(regions: &mut TwoRegions) {
    let mut client = regions.c.connect(1);
    while regions.c.view(1).is_some_and(|view| view.last < 9000) {
        client.send(&[b"SET", b"k", b"v"]);
        regions.c.run_for(MS);
        while client.reply().is_some() {}
    }
}

/// Clients write through a switchover. The leader must not append their writes after the entry that ends its
/// vote.
fn writes_during_a_switchover(seed: u64) -> Vec<Violation> {
    let mut regions = TwoRegions::new(seed, false, 50 * MS, Settings::default());
    regions.run_for(2 * SECOND);
    let leader = regions.c.leader().expect("there is a leader");
    let mut operator = regions.c.connect(leader);
    operator.send(&[b"QUORATE", b"REGION", b"SWITCH", b"west"]);

    let mut writers = Vec::new();
    let mut ends = std::collections::BTreeSet::new();
    while let Some(view) = regions.c.view(leader).filter(|view| view.is_leader) {
        assert!(writers.len() < 500, "the switchover ends{}", regions.c.describe());
        if !view.voters.contains(&(leader as u64)) {
            ends.insert(view.last);
        }
        let mut writer = regions.c.connect(EAST.1[writers.len() % 3]);
        writer.send(&[b"INCR", b"during"]);
        writers.push(writer);
        regions.run_for(5 * MS);
    }
    assert!(!ends.is_empty(), "the leader has led without a vote");
    if ends.len() > 1 {
        return vec![Violation { promise: Promise::NoLostAck, what: format!("a learner appends: {ends:?}") }];
    }

    // The refused writes are sent again, and apply once.
    regions.run_for(3 * SECOND);
    assert_eq!(regions.insist(4, &["INCRBY", "during", "0"]).as_int(), Some(writers.len() as i64));
    regions.finish()
}

/// Only east has the entry that ends a switchover when all nodes restart. West needs its votes, and has the
/// shorter logs.
fn only_former_voters_know_of_the_switchover(
    settings: Settings,
    stop: impl Fn(&mut quorate_sim::SimCluster, usize),
) -> Vec<Violation> {
    let mut regions = TwoRegions::new(0, false, 50 * MS, settings);
    regions.run_for(2 * SECOND);
    let leader = regions.c.leader().expect("there is a leader");
    let mut client = regions.c.connect(leader);
    client.send(&[b"QUORATE", b"REGION", b"SWITCH", b"west"]);
    let has_ended =
        |c: &quorate_sim::SimCluster, n: usize| c.view(n).is_some_and(|v| !v.joint && !v.voters.contains(&1));
    assert!(regions.c.run_until(|c| EAST.1.into_iter().all(|n| has_ended(c, n)), 10 * SECOND));
    assert!(WEST.1.into_iter().all(|n| regions.c.view(n).is_some_and(|view| view.joint)));

    WEST.1.into_iter().for_each(|n| stop(&mut regions.c, n));
    regions.run_for(10 * MS);
    EAST.1.into_iter().for_each(|n| stop(&mut regions.c, n));
    regions.run_for(SECOND);
    EAST.1.into_iter().chain(WEST.1).for_each(|n| regions.c.start(n));
    if !regions.c.run_until(|c| c.leader().is_some(), 10 * SECOND) {
        return vec![Violation { promise: Promise::Heals, what: "no node is elected".to_owned() }];
    }
    regions.insist(4, &["SET", "k", "v"]);
    regions.finish()
}

#[test]
fn former_voters_complete_the_switchover_that_only_they_know() {
    assert_eq!(only_former_voters_know_of_the_switchover(Settings::default(), |c, n| c.crash(n)), []);
}

/// All nodes are recovering voters after the restart.
fn power_loss_at_the_end_of_a_switchover(_seed: u64) -> Vec<Violation> {
    let settings = Settings::default().with("appendfsync", "everysec");
    only_former_voters_know_of_the_switchover(settings, |c, n| c.power_loss(n))
}

#[test]
#[ignore = "extended"]
fn a_switchover_with_a_long_log_takes_few_round_trips() {
    let mut regions = TwoRegions::new(0, false, 50 * MS, Settings::default());
    regions.run_for(2 * SECOND);
    lengthen_log(&mut regions);
    regions.run_for(2 * SECOND);
    let begin = regions.c.now();
    regions.insist(1, &["QUORATE", "REGION", "SWITCH", "west"]);
    regions.insist(1, &["SET", "k", "v"]);
    let time = regions.c.now() - begin;
    assert!(time < 1200 * MS, "{time:?}");
    assert_eq!(regions.finish(), []);
}

/// The bug that each scenario is for.
pub(crate) const SCENARIOS: &[super::Scenario] = &[
    (Bug::TakeoverReusesTokens, split_brain, 1),
    (Bug::LostWritesNotSaved, split_brain, 1),
    (Bug::RegionWaitCountsOneNode, |seed| uneven_logs(seed, 1, &[1, 2, 3, 4]), 2),
    (Bug::TakeoverTakesAnyLog, |seed| uneven_logs(seed, 2, &EAST.1), 1),
    (Bug::RegionWaitSkipsFsync, standby_loses_power, 8),
    (Bug::TakeoverLeavesLinkOpen, late_entries, 8),
    (Bug::FencedRegionElects, returns_without_leader, 2),
    (Bug::RegionLeaseIgnored, primary_is_isolated, 1),
    (Bug::ClaimIgnoresLease, arbiter_clock_jumps_ahead, 1),
    (Bug::TakeoverIgnoresLag, standby_is_stale, 1),
    (Bug::FormerVoterProposes, writes_during_a_switchover, 1),
    (Bug::RecoveringFormerVoterWaits, power_loss_at_the_end_of_a_switchover, 1),
    (Bug::BacklogPurged, standby_is_away, 1),
];

/// East rewinds without getting the entry of the takeover. West is then lost for good.
#[test]
fn a_rewound_region_can_take_over() {
    let mut regions = start(0, false);
    regions.disaster(WEST, true, |r| {
        crash(r, &EAST.1);
        r.insist(4, &TAKEOVER);
        crash(r, &WEST.1[1..]);
        r.c.restart(4);
        r.run_for(SECOND);
        EAST.1.into_iter().for_each(|n| r.c.start(n));
        r.run_for(3 * SECOND);
        r.c.crash(4);
        r.insist(1, &["QUORATE", "REGION", "TAKEOVER", "west"]);
        r.insist(1, &["SET", "k", "v"]);
    });
    // The workload's checker does not expect two takeovers in one period.
    assert_eq!(regions.finish().into_iter().find(|violation| violation.promise != Promise::HonestRpo), None);
}

/// A standby that was removed or has restarted cannot know for how long the primary region has served without
/// it.
#[test]
fn a_standby_that_is_out_of_touch_does_not_take_over() {
    for is_removed in [true, false] {
        let mut regions = start(0, true);
        regions.cut(&EAST.1, &WEST.1);
        if is_removed {
            regions.insist(1, &["QUORATE", "REGION", "REMOVE", "west"]);
        } else {
            crash(&mut regions, &EAST.1);
            WEST.1.into_iter().for_each(|n| regions.c.restart(n));
        }
        regions.run_for(14 * SECOND);
        assert!(regions.c.leader().is_none_or(|leader| leader <= 3), "{}", regions.c.describe());
    }
}

#[test]
fn a_fenced_node_with_a_damaged_snapshot_saves_its_lost_writes() {
    let mut regions = start(0, false);
    EAST.1.into_iter().for_each(|n| drop(regions.insist(n, &["SAVE"])));
    regions.run_for(SECOND);
    regions.disaster(WEST, true, |r| {
        r.cut(&EAST.1, &WEST.1);
        r.run_for(SECOND);
        crash(r, &EAST.1);
        for machine in EAST.1.map(|n| r.c.machine(n)) {
            let disk = r.c.world().disk(machine);
            let name = disk.list("data/snapshots").pop().expect("there is a snapshot");
            disk.flip_bit(format!("data/snapshots/{name}"), 600, 1).unwrap();
        }
        r.insist(4, &TAKEOVER);
    });
    assert_eq!(regions.finish(), []);
}
