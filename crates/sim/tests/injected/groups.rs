//! Bugs in the membership, logs and time of the Raft groups after shard 0. There are two shards, and node 2
//! leads shard 1.

use quorate_inject::Bug;
use quorate_sim::checkers::{Promise, Violation};
use quorate_sim::{Settings, SimCluster};

use super::lab::{Lab, MS, SECOND};

pub(super) const SCENARIOS: &[super::Scenario] = &[
    (Bug::VotersOutrunShards, voters_are_removed_and_switched_off, 2),
    (Bug::OnlyFirstLogIsChecked, copy_lacks_writes_of_one_shard, 1),
];

/// The cluster, a connection to node 1, and a key of the second shard that was written.
fn lab(seed: u64) -> (Lab, usize, String) {
    let mut lab = Lab::new(seed, 3, Settings::default().with("shard-logs", "separate").with("shards", "2"));
    let second = |c: &SimCluster| c.shards(2).get(1).map(|(view, _)| view.clone()).unwrap_or_default();
    assert!(lab.run_until(|c| second(c).is_leader, 10 * SECOND), "{}", lab.c.describe());
    lab.run_for(SECOND);
    let (line, before) = (lab.connect(1), second(&lab.c).last);
    let key =
        (0..50).map(|n| format!("g{n}")).find(|key| lab.write(line, key) && second(&lab.c).last > before);
    (lab, line, key.expect("the shard has slots"))
}

/// Each machine is powered off as soon as the removal of its node is acknowledged.
fn voters_are_removed_and_switched_off(seed: u64) -> Vec<Violation> {
    let (mut lab, line, _) = lab(seed);
    for n in [2, 3] {
        let reply = lab.call_unrecorded(line, &[b"QUORATE", b"NODE", b"REMOVE", n.to_string().as_bytes()]);
        assert!(reply.as_ref().is_some_and(|reply| reply.as_error().is_none()), "{reply:?}");
        lab.c.crash(n);
    }
    lab.check_history(&[1])
}

/// A data directory is copied while its node runs, and restored after only shard 1 has advanced.
fn copy_lacks_writes_of_one_shard(seed: u64) -> Vec<Violation> {
    let (mut lab, line, key) = lab(seed);
    lab.run_for(100 * MS);
    let machine = lab.c.machine(3);
    let image = lab.c.world().disk(machine).image("data");
    lab.write(line, &key);
    lab.run_for(100 * MS);
    lab.c.crash(3);
    lab.c.world().disk(machine).restore("data", &image).expect("it was taken from there");
    lab.c.start(3);
    lab.run_for(2 * SECOND);
    if lab.c.trusts_its_log(3) {
        let what = "an older copy of a data directory votes".to_owned();
        return vec![Violation { promise: Promise::NoLostAck, what }];
    }
    lab.check_history(&[1, 2])
}

#[test]
fn an_idle_shard_replaces_its_dead_leader() {
    let (mut lab, ..) = lab(0);
    lab.c.crash(2);
    assert_eq!(lab.check_history(&[1, 3]), []);
}
