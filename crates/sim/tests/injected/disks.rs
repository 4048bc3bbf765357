//! Scenarios for disks and data directories (R5, R6, R7).

use std::time::Duration;

use quorate_inject::Bug;
use quorate_sim::checkers::{Operation, Promise, Violation};
use quorate_sim::{DiskProfile, OpKind, Settings};

use super::lab::{Lab, MS, SECOND};

/// Where a node keeps its log.
const LOG: &str = "data/log";

/// Names that scenarios write, one after the other.
fn names(what: &str) -> impl Iterator<Item = String> + use<'_> {
    (0..).map(move |i| format!("{what}:{i}"))
}

/// All machines lose power just after writes were acknowledged.
pub(crate) fn power_is_gone(seed: u64) -> Vec<Violation> {
    let mut lab = Lab::new(seed, 3, Settings::default());
    let leader = lab.roles()[0];
    let line = lab.connect(leader);
    for key in names("u").take(20) {
        lab.write(line, &key);
    }
    for n in [1, 2, 3] {
        lab.c.power_loss(n);
    }
    for n in [1, 2, 3] {
        lab.c.start(n);
    }
    lab.run_for(2 * SECOND);
    lab.check_history(&[1, 2, 3])
}

/// A machine loses power while it writes in `everysec`. What it has lost is no damage, and it serves again.
pub(crate) fn power_is_gone_within_a_second(seed: u64) -> Vec<Violation> {
    let mut lab = Lab::new(seed, 1, Settings::default().with("appendfsync", "everysec"));
    let leader = lab.roles()[0];
    let machine = lab.c.machine(leader);
    let slow = DiskProfile { sync: 200 * MS..=300 * MS, ..DiskProfile::default() };
    lab.c.world().disk(machine).set_profile(slow);
    let line = lab.connect(leader);
    let begin = lab.c.now();
    for key in names("u") {
        lab.write(line, &key);
        if lab.c.now() - begin > 1900 * MS {
            break;
        }
    }
    lab.c.power_loss(leader);
    lab.c.start(leader);
    match lab.run_until(|c| c.leader().is_some(), 5 * SECOND) {
        true => Vec::new(),
        false => vec![Violation { promise: Promise::Heals, what: "it does not serve again".to_owned() }],
    }
}

/// The disks of all machines fail to sync a write; then the machines lose power.
pub(crate) fn syncs_fail(seed: u64) -> Vec<Violation> {
    let mut lab = Lab::new(seed, 3, Settings::default().with("write-timeout", "1000"));
    let leader = lab.roles()[0];
    let line = lab.connect(leader);
    lab.write(line, "u:before");
    lab.run_for(300 * MS);
    for n in [1, 2, 3] {
        let machine = lab.c.machine(n);
        lab.c.world().disk(machine).fail(OpKind::Sync, 0);
    }
    lab.set(line, "u:failed");
    lab.run_for(5 * MS);
    for n in [1, 2, 3] {
        let machine = lab.c.machine(n);
        lab.c.world().disk(machine).clear_faults();
        lab.c.power_loss(n);
    }
    for n in [1, 2, 3] {
        lab.c.start(n);
    }
    lab.run_for(2 * SECOND);
    lab.check_history(&[1, 2, 3])
}

/// One follower misses writes that the leader and the other follower acknowledge. The leader dies; the other
/// follower dies, and comes back after `harm` was done to its disk. Will it and the one that has missed the
/// writes go on without them?
fn harmed_follower(
    seed: u64,
    harm: impl Fn(&mut Lab, usize),
    prepare: impl Fn(&mut Lab, usize),
) -> Vec<Violation> {
    let mut lab = Lab::new(seed, 3, Settings::default().with("write-timeout", "1000"));
    let [leader, behind, harmed] = lab.roles()[..] else { unreachable!("three nodes") };
    prepare(&mut lab, harmed);
    let leader_now = lab.roles()[0];
    assert_eq!(leader, leader_now, "nobody disturbed the leader");
    let line = lab.connect(leader);
    lab.write(line, "u:all");
    lab.isolate(behind);
    for key in names("u").take(20) {
        lab.write(line, &key);
    }
    lab.c.crash(leader);
    lab.c.crash(harmed);
    harm(&mut lab, harmed);
    lab.heal();
    lab.c.start(harmed);
    lab.run_for(3 * SECOND);
    if lab.has_leader() {
        return lab.check_history(&[behind, harmed]);
    }
    lab.c.start(leader);
    lab.run_for(SECOND);
    lab.check_history(&[leader, behind])
}

/// A follower's data directory is replaced by an older copy.
pub(crate) fn older_copy(seed: u64) -> Vec<Violation> {
    let image = std::cell::RefCell::default();
    let prepare = |lab: &mut Lab, n: usize| {
        lab.c.crash(n);
        let machine = lab.c.machine(n);
        *image.borrow_mut() = lab.c.world().disk(machine).image("data");
        lab.c.start(n);
        lab.run_for(SECOND);
    };
    let harm = |lab: &mut Lab, n: usize| {
        let machine = lab.c.machine(n);
        lab.c.world().disk(machine).restore("data", &image.borrow()).expect("it was taken from there");
    };
    harmed_follower(seed, harm, prepare)
}

/// All nodes restart, the leader last. One follower has missed writes; the other returns with an older copy
/// of its data directory.
pub(crate) fn older_copy_among_restarted(seed: u64) -> Vec<Violation> {
    let mut lab = Lab::new(seed, 3, Settings::default().with("write-timeout", "1000"));
    let [leader, behind, copied] = lab.roles()[..] else { unreachable!("three nodes") };
    let machine = lab.c.machine(copied);
    lab.c.crash(copied);
    let image = lab.c.world().disk(machine).image("data");
    lab.c.start(copied);
    lab.run_for(SECOND);
    let line = lab.connect(leader);
    lab.isolate(behind);
    for key in names("u").take(20) {
        assert!(lab.write(line, &key), "two nodes are a majority");
    }
    for n in [1, 2, 3] {
        lab.c.crash(n);
    }
    lab.c.world().disk(machine).restore("data", &image).expect("it was taken from there");
    lab.heal();
    lab.c.start(behind);
    lab.c.start(copied);
    lab.run_for(3 * SECOND);
    lab.c.start(leader);
    lab.run_for(2 * SECOND);
    lab.check_history(&[leader, behind])
}

/// A bit of the follower's log has turned, in the midst of what was acknowledged.
pub(crate) fn rotten_log(seed: u64) -> Vec<Violation> {
    harmed_follower(seed, |lab, n| rot(lab, n, b"u:3"), |_, _| ())
}

/// One node's log has rotted where a value stands; the node replays it.
pub(crate) fn rotten_value(seed: u64) -> Vec<Violation> {
    let mut lab = Lab::new(seed, 3, Settings::default());
    let [leader, _, harmed] = lab.roles()[..] else { unreachable!("three nodes") };
    let line = lab.connect(leader);
    for key in names("u").take(10) {
        lab.write(line, &key);
    }
    lab.run_for(100 * MS);
    lab.c.crash(harmed);
    rot(&mut lab, harmed, b"5:");
    lab.c.start(harmed);
    lab.run_for(SECOND);
    if lab.c.view(harmed).is_some() {
        let reader = lab.connect_readonly(harmed);
        for key in names("u").take(10) {
            lab.call(reader, Operation::Get, &key);
        }
    }
    let whole: Vec<usize> = lab.c.numbers().filter(|n| lab.c.is_running(*n)).collect();
    assert!(whole.len() >= 2, "the others run on");
    lab.check_history(&whole)
}

/// Turns a bit of the byte that stands first where `text` stands last in the log of a node that is down.
fn rot(lab: &mut Lab, n: usize, text: &[u8]) {
    let machine = lab.c.machine(n);
    let disk = lab.c.world().disk(machine);
    for name in disk.list(LOG).into_iter().filter(|name| name.ends_with(".log")) {
        let path = format!("{LOG}/{name}");
        let bytes = disk.read(&path).expect("it is there");
        if let Some(at) = bytes.windows(text.len()).rposition(|window| window == text) {
            return disk.flip_bit(&path, at as u64, 1).expect("it is that long");
        }
    }
    panic!("{:?} stands nowhere in the log", String::from_utf8_lossy(text));
}

/// A candidate lacks what was acknowledged while it was cut off.
pub(crate) fn candidate_is_behind(seed: u64) -> Vec<Violation> {
    let mut lab = Lab::new(seed, 3, Settings::default());
    let [leader, behind, voter] = lab.roles()[..] else { unreachable!("three nodes") };
    let line = lab.connect(leader);
    lab.write(line, "u:all");
    lab.isolate(behind);
    // The leader dies before the voter learns that this entry is committed. Otherwise Raft would refuse to
    // truncate it.
    lab.delay(leader, voter, 20 * MS);
    lab.write(line, "u:acknowledged");
    lab.cut(leader, voter);
    lab.c.power_loss(leader);
    lab.run_for(30 * MS);
    lab.no_delays();
    // The one that was cut off has missed the leader for longer, and asks for votes first.
    lab.heal();
    lab.run_for(2 * SECOND);
    lab.c.start(leader);
    lab.run_for(SECOND);
    lab.check_history(&[1, 2, 3])
}

/// A former leader's log ends with entries that no other node has. The next leader truncates them and appends
/// fewer of its own, the last one to this node only. Then that leader dies, and this node restarts.
pub(crate) fn suffix_was_cut(seed: u64) -> Vec<Violation> {
    let mut lab = Lab::new(seed, 3, Settings::default().with("write-timeout", "500"));
    let leader = lab.roles()[0];
    let line = lab.connect(leader);
    lab.write(line, "u:before");
    lab.isolate(leader);
    // Each is so large that it becomes an entry of its own.
    lab.padding = 130 << 10;
    for key in names("u:cut").take(4) {
        lab.set(line, &key);
        lab.run_for(5 * MS);
    }
    lab.padding = 0;
    lab.run_for(SECOND);
    lab.heal();
    lab.run_for(300 * MS);
    let next = lab.roles()[0];
    let behind = lab.c.numbers().find(|n| *n != next && *n != leader).expect("three nodes");
    let line = lab.connect(next);
    lab.isolate(behind);
    lab.write(line, "u:acknowledged");
    lab.c.power_loss(next);
    lab.c.crash(leader);
    lab.heal();
    lab.c.start(leader);
    lab.run_for(2 * SECOND);
    lab.c.start(next);
    lab.run_for(SECOND);
    lab.check_history(&[1, 2, 3])
}

/// The leader is partitioned with a write that no other node has, and then dies.
pub(crate) fn cut_off_leader_dies(seed: u64) -> Vec<Violation> {
    let mut lab = Lab::new(seed, 3, Settings::default().with("write-timeout", "1000"));
    let leader = lab.roles()[0];
    let line = lab.connect(leader);
    lab.write(line, "u:before");
    lab.isolate(leader);
    lab.set(line, "u:alone");
    lab.run_for(20 * MS);
    lab.c.power_loss(leader);
    lab.heal();
    lab.run_for(2 * SECOND);
    let others: Vec<usize> = lab.c.numbers().filter(|n| *n != leader).collect();
    lab.check_history(&others)
}

/// A node shows what it has applied, while an entry before that asks for a pause.
pub(crate) fn apply_waits(seed: u64) -> Vec<Violation> {
    let mut lab = Lab::new(seed, 3, Settings::default());
    let [leader, follower, _] = lab.roles()[..] else { unreachable!("three nodes") };
    let (slow, session) = (lab.connect(leader), lab.connect_readonly(follower));
    lab.write(session, "r");
    lab.run_for(10 * MS);
    // The follower stalls until both entries are committed, so that it receives them together.
    lab.sleep(slow, Duration::from_millis(200));
    lab.set(session, "r");
    lab.c.world().run_for(MS / 2);
    let machine = lab.c.machine(follower);
    lab.c.world().pause(machine);
    lab.run_for(50 * MS);
    lab.c.world().resume(machine);
    for _ in 0..300 {
        lab.run_for(MS);
        if lab.is_idle(session) {
            lab.send(session, Operation::Get, "r");
        }
    }
    lab.check_history(&[1, 2, 3])
}

/// The bug that each scenario is for.
pub(crate) const SCENARIOS: &[super::Scenario] = &[
    (Bug::AcknowledgeBeforeMajority, cut_off_leader_dies, 2),
    (Bug::SkipFsync, power_is_gone, 3),
    (Bug::SyncCoversLaterWrites, power_is_gone_within_a_second, 10),
    (Bug::IgnoreFailedFsync, syncs_fail, 30),
    (Bug::ReusedIdentity, older_copy, 40),
    (Bug::StartsKnownOnceApplied, older_copy_among_restarted, 3),
    (Bug::CorruptionTreatedAsTornTail, rotten_log, 2),
    (Bug::TruncatedSuffixReturns, suffix_was_cut, 2),
    (Bug::IgnoreChecksum, rotten_value, 1),
    (Bug::TruncateCommitted, candidate_is_behind, 4),
    (Bug::ReplyBeforeApply, apply_waits, 2),
];

#[test]
fn a_start_fails_with_a_remedy_if_it_cannot_read_a_small_file() {
    let mut lab = Lab::new(0, 3, Settings::default());
    let machine = lab.c.machine(3);
    let disk = lab.c.world().disk(machine);
    for file in ["/.history", "/peers", "/lease-promise"] {
        disk.fail_reads(file, 0);
        lab.c.restart(3);
        lab.run_for(SECOND);
        let exit = format!("{:?}", lab.c.exit(3));
        assert!(exit.contains(file) && exit.contains("If the error persists"), "{file}: {exit}");
    }

    disk.clear_faults();
    lab.c.restart(3);
    lab.run_for(2 * SECOND);
    assert_eq!(lab.write_on_each(&[3], "r"), []);
}
