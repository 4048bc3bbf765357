//! A clock that is off by a day neither expires keys early nor keeps them for ever (R66).

use quorate_inject::Bug;
use quorate_sim::Settings;
use quorate_sim::checkers::{Promise, Violation};

use super::lab::{Lab, SECOND};

const DAY_MS: i64 = 86_400_000;

/// A follower is started with a clock that is a day off, and leads; then another node does.
fn leader_from_another_day(seed: u64, ahead_ms: i64) -> Vec<Violation> {
    let mut lab = Lab::new(seed, 3, Settings::default());
    let [first, wrong, third] = lab.roles()[..] else { unreachable!("three nodes") };
    let line = lab.connect(first);
    lab.call_unrecorded(line, &[b"LOCK", b"job", b"3600000"]);
    let machine = lab.c.machine(wrong);
    lab.c.world().step_wall(machine, ahead_ms);
    lab.c.restart(wrong);
    lab.run_for(SECOND);
    let mut found = Vec::new();
    let status = lab.call_unrecorded(line, &[b"QUORATE", b"STATUS"]).expect("a whole cluster");
    let warnings = status.as_array().and_then(|fields| fields.last()?.as_array()).unwrap_or_default();
    let name = format!("the clock of node {wrong} ");
    if !warnings.iter().any(|warning| warning.as_str().is_some_and(|text| text.contains(&name))) {
        let what = format!("nobody is told of the clock: {warnings:?}");
        found.push(Violation { promise: Promise::AccurateHealth, what });
    }
    for leader in [wrong, third] {
        lab.hand_over(leader);
        let line = lab.connect(leader);
        lab.call_unrecorded(line, &[b"SET", b"short", b"1", b"PX", b"300"]);
        lab.run_for(SECOND);
        let there = [&b"job"[..], b"short"]
            .map(|key| lab.call_unrecorded(line, &[b"EXISTS", key]).and_then(|n| n.as_int()));
        if there != [Some(1), Some(0)] {
            let what = format!(
                "node {leader} leads, and a lock for an hour and a key for 300 ms are there: {there:?}"
            );
            found.push(Violation { promise: Promise::RightTime, what });
        }
        lab.c.check_leader_time();
    }
    found.extend(lab.c.violations().iter().cloned());
    found
}

pub(crate) const SCENARIOS: &[super::Scenario] = &[
    (Bug::SkewedLeaderClock, |seed| leader_from_another_day(seed, DAY_MS), 1),
    (Bug::SkewedLeaderClock, |seed| leader_from_another_day(seed, -DAY_MS), 1),
];

#[test]
fn a_slow_reader_does_not_stop_the_time_of_a_sole_voter() {
    let mut lab = Lab::new(0, 2, Settings { learners: 1, readers: 1, ..Settings::default() });
    let machine = lab.c.machine(2);
    lab.c.world().step_wall(machine, -DAY_MS);
    lab.c.restart(2);
    let line = lab.connect(1);
    lab.call_unrecorded(line, &[b"SET", b"long", b"1", b"EX", b"3600"]);
    lab.c.crash(1);
    lab.run_for(60 * SECOND);
    lab.c.start(1);
    lab.run_for(3 * SECOND);

    let line = lab.connect(1);
    lab.call_unrecorded(line, &[b"SET", b"lock", b"1", b"PX", b"1000"]);
    lab.run_for(2 * SECOND);
    assert_eq!(lab.call_unrecorded(line, &[b"EXISTS", b"lock"]).and_then(|n| n.as_int()), Some(0));
    let left = lab.call_unrecorded(line, &[b"TTL", b"long"]).and_then(|n| n.as_int());
    assert!(left.is_some_and(|seconds| (3500..3540).contains(&seconds)), "{left:?}");
}
