//! Scenarios for cluster version upgrades (R84).

use quorate_inject::Bug;
use quorate_keyspace::level::{NEWEST, OLDEST};
use quorate_sim::Settings;
use quorate_sim::checkers::Violation;

use super::lab::{Lab, MS, SECOND};

/// Two of three nodes have the newer version when an operator wants what it brings; the third, which has the
/// older one, is down. It comes back as it was.
pub(crate) fn older_node_is_down(seed: u64) -> Vec<Violation> {
    let settings = Settings { newest: Some(OLDEST), ..Settings::default() };
    let mut lab = Lab::new(seed, 3, settings);
    let [_, other, old] = lab.roles()[..] else { unreachable!("three nodes") };
    for n in lab.c.numbers().filter(|n| *n != old).collect::<Vec<_>>() {
        lab.c.set_newest(n, NEWEST);
        lab.c.restart(n);
        lab.run_for(2 * SECOND);
    }
    lab.c.crash(old);
    let line = lab.connect(other);
    lab.write(line, "r");
    lab.call_unrecorded(line, &[b"QUORATE", b"UPGRADE", b"NOW"]);
    lab.run_for(500 * MS);
    lab.c.start(old);
    lab.run_for(SECOND);
    lab.check_history(&[1, 2, 3])
}

/// See [`prove`](super::prove).
pub(crate) const SCENARIOS: &[super::Scenario] = &[(Bug::UpgradeWithoutAllMembers, older_node_is_down, 2)];
