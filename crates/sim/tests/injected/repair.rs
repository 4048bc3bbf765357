//! Repair of damaged logs and snapshots (R141 to R143, R146).

use quorate_inject::Bug;
use quorate_sim::checkers::{Promise, Violation};
use quorate_sim::{DiskFaults, Settings};

use super::Scenario;
use super::cross_shard::{ask, text, unless};
use super::lab::{Lab, MS, SECOND};

pub(super) const SCENARIOS: &[Scenario] = &[
    (Bug::DamagedNodeHelpsNobody, all_logs_are_damaged_in_different_entries, 1),
    (Bug::DiscardWithoutLeader, two_logs_are_damaged_while_the_third_is_away, 1),
    (Bug::DiscardedLogIsTrusted, the_leader_dies_before_a_cut_log_has_caught_up, 1),
    (Bug::RepairTakesOldSnapshot, the_other_nodes_have_only_older_snapshots, 1),
    (Bug::DivergedReplicaServes, an_entry_changes_and_keeps_its_checksum, 1),
];

const ALL: [usize; 3] = [1, 2, 3];
/// It has a file as soon as a log is being cut.
pub(super) const QUARANTINE: &str = "data/quarantine";

pub(super) fn disk(lab: &mut Lab, n: usize) -> DiskFaults {
    let machine = lab.c.machine(n);
    lab.c.world().disk(machine)
}

/// The file of a node's log that has `text`, and the offset of its end.
pub(super) fn find(disk: &DiskFaults, text: &str) -> (String, usize) {
    let found = disk.list("data/log").into_iter().find_map(|name| {
        let path = format!("data/log/{name}");
        let at = disk.read(&path).ok()?.windows(text.len()).position(|window| window == text.as_bytes())?;
        Some((path, at + text.len()))
    });
    found.expect("the text is in the log")
}

/// Inverts `count` bytes of a node's log, from the end of `key` backwards. More than 100 reach into the
/// record's header.
pub(super) fn damage(lab: &mut Lab, n: usize, key: &str, count: usize) {
    let disk = disk(lab, n);
    let (path, end) = find(&disk, key);
    (end - count..end).for_each(|at| disk.flip_bit(&path, at as u64, 0).expect("the byte exists"));
}

/// Writes the keys `u:a` to `u:j`, each in its own entry.
pub(super) fn write_keys(lab: &mut Lab, node: usize) {
    let line = lab.connect(node);
    ('a'..='j').for_each(|name| assert!(lab.write(line, &format!("u:{name}"))));
    lab.run_for(100 * MS);
}

fn all_logs_are_damaged_in_different_entries(seed: u64) -> Vec<Violation> {
    let mut lab = Lab::new(seed, 3, Settings::default());
    write_keys(&mut lab, 1);
    for (n, keys) in ALL.into_iter().zip([["u:a", "u:e"], ["u:b", "u:e"], ["u:c", "u:a"]]) {
        lab.c.crash(n);
        keys.iter().for_each(|key| damage(&mut lab, n, key, 2));
    }
    for n in ALL {
        lab.c.start(n);
        lab.run_for(SECOND);
    }
    lab.check_history(&ALL)
}

/// Only the two damaged nodes and the absent leader have the writes.
fn two_logs_are_damaged_while_the_third_is_away(seed: u64) -> Vec<Violation> {
    let mut lab = Lab::new(seed, 5, Settings::default().with("replication-factor", "5"));
    let [leader, a, b, c, d] = lab.roles()[..] else { unreachable!("five nodes") };
    [c, d].into_iter().for_each(|n| lab.isolate(n));
    write_keys(&mut lab, leader);
    [leader, a, b].into_iter().for_each(|n| lab.c.crash(n));
    lab.heal();
    damage(&mut lab, a, "u:b", 100);
    damage(&mut lab, b, "u:c", 100);
    [a, b].into_iter().for_each(|n| lab.c.start(n));
    lab.run_for(2 * SECOND);
    if !disk(&mut lab, a).list(QUARANTINE).is_empty() {
        return unless(&lab, false, Promise::NoLostAck, "a log was cut although no node led".to_owned());
    }
    lab.c.start(leader);
    lab.check_history(&[1, 2, 3, 4, 5])
}

fn the_leader_dies_before_a_cut_log_has_caught_up(seed: u64) -> Vec<Violation> {
    let mut lab = Lab::new(seed, 3, Settings::default());
    let [leader, behind, harmed] = lab.roles()[..] else { unreachable!("three nodes") };
    lab.cut(leader, behind);
    write_keys(&mut lab, leader);
    lab.c.crash(harmed);
    damage(&mut lab, harmed, "u:b", 100);
    lab.c.start(harmed);
    let disk = disk(&mut lab, harmed);
    assert!(lab.run_until(|_| !disk.list(QUARANTINE).is_empty(), SECOND), "the leader allows the cut");
    lab.c.crash(leader);
    lab.heal();
    lab.run_for(3 * SECOND);
    if lab.has_leader() {
        return lab.check_history(&[behind, harmed]);
    }
    lab.c.start(leader);
    lab.check_history(&ALL)
}

fn the_other_nodes_have_only_older_snapshots(seed: u64) -> Vec<Violation> {
    let mut lab = Lab::new(seed, 3, Settings::default().with("log-keep-size", "0"));
    let [leader, other, harmed] = lab.roles()[..] else { unreachable!("three nodes") };
    let save = |lab: &mut Lab, n: usize| {
        let line = lab.connect(n);
        ask(lab, line, "SAVE");
        lab.run_for(SECOND);
    };
    [leader, other].into_iter().for_each(|n| save(&mut lab, n));
    lab.padding = 400 << 10;
    write_keys(&mut lab, leader);
    save(&mut lab, harmed);
    let purged = lab.c.view(harmed).expect("it runs").purged;
    lab.c.crash(harmed);
    let disk = disk(&mut lab, harmed);
    let path = format!("data/snapshots/{}", disk.list("data/snapshots").pop().expect("it has saved"));
    disk.flip_bit(path, 100_000, 0).expect("the byte exists");
    lab.c.start(harmed);
    let is_back = lab.run_until(|c| c.not_ready(harmed).is_none() && c.view(harmed).is_some(), 5 * SECOND);
    let snapshot =
        disk.list("data/snapshots").pop().and_then(|name| u64::from_str_radix(&name[..16], 16).ok());
    if !is_back || purged == 0 || snapshot < Some(purged) {
        return unless(
            &lab,
            false,
            Promise::Heals,
            format!("the snapshot ends at {snapshot:?}, and the log starts after {purged}"),
        );
    }
    lab.check_history(&ALL)
}

fn an_entry_changes_and_keeps_its_checksum(seed: u64) -> Vec<Violation> {
    /// The generator polynomial of CRC-32C. Adding it to a message leaves the checksum unchanged.
    const POLYNOMIAL: u64 = 0x1_05EC_76F1;
    const VALUE: &str = "the original value";
    let mut lab = Lab::new(seed, 3, Settings::default());
    let [leader, _, harmed] = lab.roles()[..] else { unreachable!("three nodes") };
    let line = lab.connect(leader);
    lab.call_unrecorded(line, &[b"SET", b"k", VALUE.as_bytes()]);
    write_keys(&mut lab, leader);
    lab.c.crash(harmed);
    let disk = disk(&mut lab, harmed);
    let (path, end) = find(&disk, VALUE);
    for bit in (0..33).filter(|bit| POLYNOMIAL >> bit & 1 == 1) {
        disk.flip_bit(&path, end as u64 - 5 + u64::from(bit / 8), bit % 8).expect("the byte exists");
    }
    // As a supervisor would, start the node again if it stops.
    for _ in 0..2 {
        if !lab.c.is_running(harmed) {
            lab.c.start(harmed);
        }
        lab.run_for(4 * SECOND);
    }
    let line = lab.connect(harmed);
    let is_repaired = text(ask(&mut lab, line, "GET k")) == VALUE;
    let what = "the node serves a value that nobody wrote".to_owned();
    (!is_repaired).then_some(Violation { promise: Promise::NoSilentCorruption, what }).into_iter().collect()
}

/// The leader stays in office, and takes the follower back although it has less than it acknowledged (R143).
#[test]
fn a_follower_with_a_shorter_log_catches_up_with_the_same_leader() {
    for (seed, shards, cause) in
        [(0, "1", "power"), (1, "3", "power"), (2, "1", "cut"), (3, "3", "cut"), (4, "1", "tail")]
    {
        let durability = if cause == "power" { "everysec" } else { "always" };
        let settings = Settings::default().with("shards", shards).with("shard-logs", "separate");
        let mut lab = Lab::new(seed, 3, settings.with("appendfsync", durability));
        lab.run_for(3 * SECOND);
        let [leader, _, harmed] = lab.roles()[..] else { unreachable!("three nodes") };
        write_keys(&mut lab, leader);
        let term = lab.c.view(leader).expect("it runs").term;
        if cause == "power" {
            lab.c.power_loss(harmed);
        } else {
            lab.c.crash(harmed);
            damage(
                &mut lab,
                harmed,
                if cause == "cut" { "u:b" } else { "u:j" },
                if cause == "cut" { 100 } else { 1 },
            );
        }
        lab.c.start(harmed);
        lab.run_for(SECOND);
        let is_back = |c: &quorate_sim::SimCluster| {
            c.view(harmed).is_some() && c.not_ready(harmed).is_none() && c.trusts_its_log(harmed)
        };
        assert!(lab.run_until(is_back, 5 * SECOND), "{cause}, {shards} shards{}", lab.c.describe());
        assert_eq!(lab.c.view(harmed).expect("it runs").term, term, "{cause}");
        lab.c.crash(leader);
        let rest: Vec<_> = ALL.into_iter().filter(|n| *n != leader).collect();
        let violations = lab.check_history(&rest);
        assert!(violations.is_empty(), "{cause}: {violations:?}");
    }
}
