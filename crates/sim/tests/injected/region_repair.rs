//! Scenarios with damaged files in two regions, and with what a rewind keeps (R196, R198).

use quorate_inject::Bug;
use quorate_sim::checkers::{Promise, Violation};
use quorate_sim::{DiskFaults, OpKind, Settings};

use super::lab::{MS, SECOND};
use crate::simulation::regions::{EAST, TwoRegions, WEST};

const TAKEOVER: [&str; 4] = ["QUORATE", "REGION", "TAKEOVER", "east"];
const SHARED: &str = "SHARED-ENTRY";
const LOST: &str = "LOST-ENTRY";

fn start(seed: u64, settings: Settings) -> TwoRegions {
    let mut r = TwoRegions::new(seed, false, 5 * MS, settings.with("scrub-rate", "1gb"));
    r.insist(1, &["SET", "shared", SHARED]);
    r.run_for(SECOND);
    r
}

fn disk(r: &mut TwoRegions, n: usize) -> DiskFaults {
    let machine = r.c.machine(n);
    r.c.world().disk(machine)
}

/// The first file of a directory that contains `text`, and the offset.
fn find(disk: &DiskFaults, dir: &str, text: &str) -> Option<(String, u64)> {
    disk.list(dir).iter().map(|name| format!("{dir}/{name}")).find_map(|path| {
        let at = disk.read(&path).ok()?.windows(text.len()).position(|bytes| bytes == text.as_bytes())?;
        Some((path, at as u64))
    })
}

/// Damages the entry with `text`. Beyond repair, the headers of the entry and of its segment are destroyed
/// too.
fn damage(r: &mut TwoRegions, n: usize, text: &str, is_repairable: bool) {
    let disk = disk(r, n);
    let (path, at) = find(&disk, "data/log", text).expect("the log has the entry");
    let headers = (0..30).chain(at - 300..at).filter(|_| !is_repairable);
    headers.chain([at]).for_each(|at| disk.flip_bit(&path, at, 0).unwrap());
}

fn names(r: &mut TwoRegions, n: usize, prefix: &str) -> Vec<String> {
    disk(r, n).list("data").into_iter().filter(|name| name.starts_with(prefix)).collect()
}

fn fill(r: &mut TwoRegions, n: usize, megabytes: usize) {
    let value = "v".repeat(1 << 20);
    (0..megabytes).for_each(|_| drop(r.insist(n, &["SET", "filler", &value])));
}

/// East accepts writes behind a cut link and fails. `before_return` runs after the takeover.
fn lose_east(r: &mut TwoRegions, megabytes: usize, before_return: impl FnOnce(&mut TwoRegions)) {
    r.disaster(WEST, true, |r| {
        r.cut(&EAST.1, &WEST.1);
        r.insist(1, &["SET", "lost", LOST]);
        fill(r, 1, megabytes);
        r.run_for(500 * MS);
        EAST.1.into_iter().for_each(|n| r.c.crash(n));
        r.insist(4, &TAKEOVER);
        r.run_for(SECOND);
        before_return(r);
    });
}

fn has_one_copy(r: &mut TwoRegions, n: usize, dir: &str) -> bool {
    matches!(
        &names(r, n, "dropped-")[..],
        [copy] if find(&disk(r, n), &format!("data/{copy}/{dir}"), LOST).is_some()
    )
}

/// Log compaction has left a lost write only in the snapshots.
fn rewind_beyond_the_backlog(seed: u64) -> Vec<Violation> {
    let small = Settings::default().with("snapshot-log-size", "1mb").with("log-keep-size", "0");
    let mut r = start(seed, small.with("region-backlog-max", "1mb"));
    lose_east(&mut r, 8, |_| {});
    let without = EAST.1.into_iter().filter(|n| !has_one_copy(&mut r, *n, "snapshots"));
    without
        .map(|n| Violation { promise: Promise::HonestRpo, what: format!("node {n} has no copy") })
        .collect()
}

/// An entry that the standby and a voter lack is damaged on the leader, and no longer in its memory.
fn damaged_backlog(seed: u64, has_good_copy: bool) -> Vec<Violation> {
    let mut r = start(seed, Settings::default());
    let leader = r.c.leader().expect("there is a leader");
    let (lagging, other) = (leader % 3 + 1, (leader + 1) % 3 + 1);
    WEST.1.into_iter().chain([lagging]).for_each(|n| r.c.crash(n));
    r.insist(leader, &["SET", "early", "RETAINED-ENTRY"]);
    fill(&mut r, leader, 18);
    damage(&mut r, leader, "RETAINED-ENTRY", true);
    if !has_good_copy {
        damage(&mut r, other, "RETAINED-ENTRY", true);
    }
    let last = r.c.view(leader).expect("the leader runs").last;
    r.c.start(lagging);
    r.run_for(6 * SECOND);
    if r.c.view(lagging).is_none_or(|view| view.last < last) {
        return vec![Violation { promise: Promise::Heals, what: format!("node {lagging} is stuck") }];
    }
    r.heal();
    assert_eq!(r.c.stats(4).expect("the node runs").installs == 0, has_good_copy);
    r.insist(1, &["QUORATE", "REGION", "SWITCH", "west"]);
    r.finish()
}

/// The bug that each scenario is for.
pub(crate) const SCENARIOS: &[super::Scenario] = &[
    (Bug::RewindKeepsNoCopy, rewind_beyond_the_backlog, 1),
    (Bug::BacklogBlocksRepair, |seed| damaged_backlog(seed, true), 1),
];

#[test]
fn a_backlog_without_a_good_copy_is_replaced_by_a_snapshot() {
    assert_eq!(damaged_backlog(0, false), []);
}

#[test]
fn a_rewind_saves_the_writes_behind_damage() {
    for is_repairable in [true, false] {
        let mut r = start(0, Settings::default());
        lose_east(&mut r, 0, |r| EAST.1.into_iter().for_each(|n| damage(r, n, SHARED, is_repairable)));
        assert_eq!(names(&mut r, 1, "lost-writes-")[0].contains("incomplete"), !is_repairable);
        assert!(has_one_copy(&mut r, 1, "log"));
        assert_eq!(r.finish(), []);
    }
}

/// Node 1 copies its files, node 2 moves them because they are damaged, and node 3 because it lacks space.
#[test]
fn an_interrupted_rewind_keeps_one_copy() {
    for kind in [OpKind::Sync, OpKind::SyncDir] {
        let mut r = start(0, Settings::default());
        lose_east(&mut r, 3, |r| {
            damage(r, 2, SHARED, false);
            let used = disk(r, 3).used();
            disk(r, 3).set_capacity(Some(used + (6 << 20)));
            r.c.world().network().heal();
            for (skip, n) in (0..24).flat_map(|skip| EAST.1.map(|n| (skip, n))) {
                disk(r, n).fail(kind, skip);
                r.c.start(n);
                r.c.run_for(150 * MS);
                let _failed = r.c.exit(n);
                disk(r, n).clear_faults();
                if kind == OpKind::Sync { r.c.power_loss(n) } else { r.c.crash(n) }
            }
            assert_eq!(EAST.1.map(|n| has_one_copy(r, n, "log")), [true; 3], "{kind:?}");
            disk(r, 3).set_capacity(None);
        });
        assert!(
            EAST.1
                .into_iter()
                .all(|n| has_one_copy(&mut r, n, "log") && names(&mut r, n, "lost-writes-").len() == 1)
        );
        assert_eq!(r.finish(), []);
    }
}

/// Runs a node for a moment, and clears the faults of its disk. Returns whether it has failed with EIO.
fn fails_to_start(r: &mut TwoRegions, n: usize) -> bool {
    r.c.start(n);
    r.c.run_for(300 * MS);
    let has_failed = format!("{:?}", r.c.exit(n)).contains("os error 5");
    r.c.crash(n);
    disk(r, n).clear_faults();
    has_failed
}

#[test]
fn a_failed_read_does_not_hide_an_interrupted_rewind() {
    let is_moving = |r: &mut TwoRegions| {
        let copies = names(r, 2, "dropped-");
        copies.iter().any(|copy| disk(r, 2).read(format!("data/{copy}/moving")).is_ok())
    };
    let mut r = start(0, Settings::default());
    lose_east(&mut r, 0, |r| {
        damage(r, 2, SHARED, false);
        r.c.world().network().heal();
        let has_marker = (0..24).any(|skip| {
            disk(r, 2).fail(OpKind::Sync, skip);
            fails_to_start(r, 2);
            is_moving(r)
        });
        assert!(has_marker);

        for file in ["/moving", "/origin"] {
            disk(r, 2).fail_reads(file, 0);
            assert!(fails_to_start(r, 2) && is_moving(r), "{file}");
        }
    });
    assert!(!is_moving(&mut r) && has_one_copy(&mut r, 2, "log"));
    assert_eq!(r.finish(), []);
}

/// Each read of the snapshot fails in turn. The log can be truncated, so the node keeps that snapshot.
#[test]
fn a_failed_read_does_not_make_a_rewind_start_empty() {
    let snapshots = |r: &mut TwoRegions| {
        Vec::from_iter(disk(r, 1).list("data/snapshots").into_iter().filter(|name| name.ends_with(".snap")))
    };
    let mut r = start(0, Settings::default());
    r.insist(1, &["SAVE"]);
    r.run_for(SECOND);
    let before = snapshots(&mut r);
    assert!(!before.is_empty());

    lose_east(&mut r, 0, |r| {
        r.c.world().network().heal();
        let failures = (0..100).take_while(|skip| {
            disk(r, 1).fail_reads(".snap", *skip);
            let has_failed = fails_to_start(r, 1);
            assert_eq!(snapshots(r), before, "{skip}");
            has_failed
        });
        assert!((1..100).contains(&failures.count()));
    });
    assert_eq!(r.finish(), []);
}

/// Node 5 is repaired by its neighbours. Node 6 can be repaired only after they have taken over without it.
#[test]
fn damaged_standby_nodes_return_without_the_primary() {
    let mut r = start(0, Settings::default());
    r.disaster(WEST, true, |r| {
        [1, 2, 3, 5, 6].into_iter().for_each(|n| r.c.crash(n));
        for n in [5, 6] {
            damage(r, n, SHARED, n == 5);
            r.c.start(n);
        }
        r.run_for(3 * SECOND);
        r.insist(4, &TAKEOVER);
        r.insist(6, &["SET", "k", "v"]);
    });
    assert_eq!(r.finish(), []);
}
