//! Scenarios for the health that nodes report of themselves and of each other (R108).

use quorate_inject::Bug;
use quorate_sim::Settings;
use quorate_sim::checkers::{Operation, Promise, Violation};

use super::lab::{Lab, MS, SECOND};

/// What is wrong, if it is.
fn check(found: &mut Vec<Violation>, is_right: bool, what: impl FnOnce() -> String) {
    if !is_right {
        found.push(Violation { promise: Promise::AccurateHealth, what: what() });
    }
}

/// Each node in turn is partitioned, and then a majority is killed. A node that cannot serve a read reports
/// not ready within a second. A node that can stays ready, also during an ordinary failover.
pub(crate) fn cut_off_node(seed: u64) -> Vec<Violation> {
    let mut lab = Lab::new(seed, 3, Settings::default());
    let mut found = Vec::new();
    lab.run_for(SECOND);
    for alone in lab.roles() {
        lab.isolate(alone);
        for _ in 0..150 {
            lab.run_for(10 * MS);
            for n in lab.c.numbers().filter(|n| *n != alone) {
                let why = lab.c.not_ready(n);
                check(&mut found, why.is_none(), || format!("node {n} of a majority is not ready: {why:?}"));
            }
        }
        let is_ready = lab.c.not_ready(alone).is_none();
        check(&mut found, !is_ready, || {
            format!("node {alone} is cut off for 1.5 s and says that it is ready")
        });
        lab.heal();
        lab.run_for(2 * SECOND);
        let why = lab.c.not_ready(alone);
        check(&mut found, why.is_none(), || format!("node {alone} is back for 2 s and not ready: {why:?}"));
    }
    let [leader, a, b] = lab.roles()[..] else { unreachable!("three nodes") };
    lab.c.crash(a);
    lab.c.crash(b);
    lab.run_for(SECOND);
    let is_ready = lab.c.not_ready(leader).is_none();
    check(&mut found, !is_ready, || "the only node that is left says that it is ready".to_owned());
    let line = lab.connect_readonly(leader);
    check(&mut found, lab.call(line, Operation::Get, "key"), || "what is left cannot be read".to_owned());
    found
}

/// A voter dies: all others say so, and what it costs, until it is back.
pub(crate) fn dead_voter(seed: u64) -> Vec<Violation> {
    let mut lab = Lab::new(seed, 3, Settings::default());
    let mut found = Vec::new();
    lab.run_for(SECOND);
    for dead in lab.roles() {
        let id = lab.c.member_id(dead).expect("it is a member");
        lab.c.crash(dead);
        lab.run_for(3 * SECOND);
        for n in lab.c.numbers().filter(|n| *n != dead) {
            let liveness = lab.c.liveness(n).expect("it serves");
            let ups = liveness.members.values().filter(|seen| seen.is_up()).count();
            let seen = (liveness.is_down(id), liveness.failures_to_spare(), ups);
            check(&mut found, seen == (true, Some(0), 2), || {
                format!("node {n} says of dead node {dead}: {seen:?}")
            });
        }
        lab.c.start(dead);
        lab.run_for(2 * SECOND);
        for n in lab.c.numbers() {
            let spare = lab.c.liveness(n).and_then(|liveness| liveness.failures_to_spare());
            check(&mut found, spare == Some(1), || {
                format!("all are there, node {n} says {spare:?} may be lost")
            });
        }
    }
    found
}

/// All disks fill up. Writes are refused before space runs out, reads continue, and writes resume when space
/// is free again.
pub(crate) fn full_disks(seed: u64) -> Vec<Violation> {
    let mut lab = Lab::new(seed, 3, Settings::default().with("disk-free-min", "2mb"));
    let mut found = Vec::new();
    let leader = lab.roles()[0];
    for n in lab.c.numbers() {
        let machine = lab.c.machine(n);
        let disk = lab.c.world().disk(machine);
        disk.set_capacity(Some(disk.used() + (5 << 20)));
    }
    lab.padding = 20_000;
    let line = lab.connect(leader);
    // Compaction would make room for any number of writes to one key.
    let mut keys = std::iter::once("key".to_owned()).chain((1..).map(|n| format!("key{n}")));
    let mut takes = |lab: &mut Lab| {
        lab.run_for(20 * MS);
        lab.write(line, &keys.next().expect("endless"))
    };
    let written = (0..1000).take_while(|_| takes(&mut lab)).count();
    check(&mut found, (1..1000).contains(&written), || format!("{written} writes fit on a disk for 250"));
    lab.run_for(SECOND);
    for n in lab.c.numbers() {
        let is_ready = lab.c.is_running(n) && lab.c.not_ready(n).is_none();
        check(&mut found, is_ready, || format!("node {n} does not outlive a full disk: {:?}", lab.c.exit(n)));
    }
    if !found.is_empty() {
        return found;
    }
    check(&mut found, lab.call(line, Operation::Get, "key"), || "full disks cannot be read".to_owned());
    for n in lab.c.numbers() {
        let machine = lab.c.machine(n);
        lab.c.world().disk(machine).set_capacity(None);
    }
    lab.run_for(2 * SECOND);
    check(&mut found, takes(&mut lab), || "there is room again, and nothing can be written".to_owned());
    found
}

/// The bug that each scenario is for.
pub(crate) const SCENARIOS: &[super::Scenario] = &[
    (Bug::ReadyWhileLeaderIsKnown, cut_off_node, 3),
    (Bug::DeadMemberIsUp, dead_voter, 1),
    (Bug::WritesFillDisks, full_disks, 1),
];
