//! Bugs of I/O threads. A simulated connection moves to one after each simple command, and returns at random.

use quorate_inject::Bug;
use quorate_sim::Settings;
use quorate_sim::checkers::{Operation, Violation};

use super::Scenario;
use super::lab::{Lab, MS, SECOND};

pub(super) const SCENARIOS: &[Scenario] = &[
    (Bug::IoThreadSkipsReadIndex, a_lagging_follower_is_read, 2),
    (Bug::ReturnedWritesRepeat, a_connection_returns_during_a_slow_write, 3),
];

/// A cluster, its leader, a follower, and a connection to that follower that has moved to an I/O thread.
fn lab(seed: u64) -> (Lab, usize, usize, usize) {
    let mut lab = Lab::new(seed, 3, Settings::default().with("cores", "2"));
    let [leader, follower, _] = lab.roles()[..] else { unreachable!("three nodes") };
    let line = lab.connect(follower);
    lab.call(line, Operation::Get, "other");
    (lab, leader, follower, line)
}

fn a_lagging_follower_is_read(seed: u64) -> Vec<Violation> {
    let (mut lab, leader, follower, reader) = lab(seed);
    let writer = lab.connect(leader);
    lab.delay(leader, follower, 40 * MS);
    for _ in 0..3 {
        lab.write(writer, "key");
        lab.call(reader, Operation::Get, "key");
    }
    lab.no_delays();
    lab.check_history(&[1, 2, 3])
}

fn a_connection_returns_during_a_slow_write(seed: u64) -> Vec<Violation> {
    let (mut lab, leader, follower, line) = lab(seed);
    lab.delay(follower, leader, 300 * MS);
    lab.call(line, Operation::Increment, "counter");
    lab.no_delays();
    lab.run_for(SECOND);
    lab.check_history(&[1, 2, 3])
}
