//! Scenarios in which high latency alone, without any failure, could block writes (R55).

use quorate_inject::Bug;
use quorate_sim::Settings;
use quorate_sim::checkers::Violation;

use super::lab::{Lab, MS, SECOND};

/// An answer takes longer than a leader's lease lasts, and all clients are idle for a while.
pub(crate) fn far_apart(seed: u64) -> Vec<Violation> {
    let mut lab = Lab::new(seed, 3, Settings::default());
    for (a, b) in [(1, 2), (1, 3), (2, 3)] {
        lab.delay(a, b, 100 * MS);
        lab.delay(b, a, 100 * MS);
    }
    lab.run_for(5 * SECOND);
    lab.write_on_each(&[1, 2, 3], "r")
}

/// One node of five is gone, and the leader reaches a single one of the others, which reach each other.
pub(crate) fn heard_by_one(seed: u64) -> Vec<Violation> {
    let mut lab = Lab::new(seed, 5, Settings::default());
    let [leader, hears, a, b, gone] = lab.roles()[..] else { unreachable!("five nodes") };
    lab.c.crash(gone);
    lab.cut(leader, a);
    lab.cut(leader, b);
    lab.run_for(5 * SECOND);
    lab.write_on_each(&[hears, a, b], "r")
}

/// The bug that each scenario is for.
pub(crate) const SCENARIOS: &[super::Scenario] =
    &[(Bug::TimeoutsAreFixed, far_apart, 1), (Bug::HeartbeatsWithoutQuorum, heard_by_one, 1)];
