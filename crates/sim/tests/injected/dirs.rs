//! Scenarios with cloned and empty data directories.

use quorate_inject::Bug;
use quorate_sim::Settings;
use quorate_sim::checkers::{Operation, Violation};

use super::lab::{Lab, SECOND};

/// A clone of a follower's data directory is started elsewhere, and dies. Then the cluster needs that
/// follower.
pub(crate) fn copy_beside_its_original(seed: u64) -> Vec<Violation> {
    let mut lab = Lab::new(seed, 3, Settings::default());
    let [leader, copied, other] = lab.roles()[..] else { unreachable!("three nodes") };
    let line = lab.connect(leader);
    lab.write(line, "c");
    lab.c.start_clone(copied);
    lab.run_for(SECOND);
    lab.c.crash_clone();
    lab.write(line, "c");
    lab.c.crash(other);
    lab.run_for(SECOND);
    lab.check_history(&[leader, copied])
}

/// A member starts with an empty data directory and without `--join`, and clients reach it at its old
/// address.
pub(crate) fn disk_is_not_mounted(seed: u64) -> Vec<Violation> {
    let mut lab = Lab::new(seed, 3, Settings::default());
    let [leader, empty, other] = lab.roles()[..] else { unreachable!("three nodes") };
    let line = lab.connect(leader);
    lab.write(line, "m");
    lab.c.start_empty(empty);
    lab.run_for(2 * SECOND);
    let line = lab.connect(empty);
    lab.call(line, Operation::Get, "m");
    lab.c.crash(empty);
    lab.check_history(&[leader, other])
}

pub(crate) const SCENARIOS: &[super::Scenario] = &[
    (Bug::CopyTakesOver, copy_beside_its_original, 2),
    (Bug::BootstrapDespiteMembers, disk_is_not_mounted, 2),
];
