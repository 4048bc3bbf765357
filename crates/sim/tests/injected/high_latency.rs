//! Scenarios in which high latency alone, without any failure, could block writes (R55).

use quorate_inject::Bug;
use quorate_sim::checkers::{Promise, Violation};
use quorate_sim::{DiskProfile, Settings};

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

/// The leader of five nodes reaches two others, and the disk of one of them hangs. The other three followers
/// reach each other.
fn quorum_with_a_stalled_disk(seed: u64) -> Vec<Violation> {
    let mut lab = Lab::new(seed, 5, Settings::default());
    let [leader, stalled, hears, a, b] = lab.roles()[..] else { unreachable!("five nodes") };
    let machine = lab.c.machine(stalled);
    let hangs = 600 * SECOND..=600 * SECOND;
    let profile = DiskProfile { op: hangs.clone(), sync: hangs, ..DiskProfile::default() };
    lab.c.world().disk(machine).set_profile(profile);
    let line = lab.connect(leader);
    assert!(lab.write(line, "before"));

    lab.cut(leader, a);
    lab.cut(leader, b);
    lab.run_for(5 * SECOND);
    lab.write_on_each(&[hears, a, b], "r")
}

/// The disk of the leader hangs, while the other voters can commit without it.
fn leader_with_a_stalled_disk(seed: u64) -> Vec<Violation> {
    let mut lab = Lab::new(seed, 3, Settings::default());
    let [leader, a, b] = lab.roles()[..] else { unreachable!("three nodes") };
    let machine = lab.c.machine(leader);
    let profile = DiskProfile { sync: 600 * SECOND..=600 * SECOND, ..DiskProfile::default() };
    lab.c.world().disk(machine).set_profile(profile);
    let line = lab.connect(a);
    assert!(lab.write(line, "before"));

    lab.run_for(15 * SECOND);
    if ![a, b].iter().any(|node| lab.c.shards(*node).iter().any(|(view, _)| view.is_leader)) {
        return vec![Violation { promise: Promise::Heals, what: format!("node {leader} still leads") }];
    }
    lab.write_on_each(&[a, b], "r")
}

/// A firewall blocks the calls of the followers to the leader. They still answer its heartbeats.
fn leader_behind_a_firewall(seed: u64) -> Vec<Violation> {
    let mut lab = Lab::new(seed, 3, Settings::default());
    let [leader, a, b] = lab.roles()[..] else { unreachable!("three nodes") };
    for follower in [a, b] {
        let (client, server) = (lab.c.machine(follower), lab.c.machine(leader));
        lab.c.world().network().block_calls(client, server);
    }
    replaced_by_one_of(lab, &[a, b])
}

/// The paths from the leader pass its heartbeats, but not a large entry.
fn leader_whose_entries_are_dropped(seed: u64) -> Vec<Violation> {
    let mut lab = Lab::new(seed, 3, Settings::default());
    let [leader, a, b] = lab.roles()[..] else { unreachable!("three nodes") };
    for follower in [a, b] {
        let (from, to) = (lab.c.machine(leader), lab.c.machine(follower));
        lab.c.world().network().block_large_segments(from, to, 10_000);
    }

    let line = lab.connect(leader);
    lab.padding = 60_000;
    assert!(!lab.write(line, "large"));
    lab.padding = 0;
    replaced_by_one_of(lab, &[a, b])
}

/// Checks that one of these followers becomes the leader, and that all of them accept writes.
fn replaced_by_one_of(mut lab: Lab, followers: &[usize]) -> Vec<Violation> {
    if !lab.run_until(|c| c.leader().is_some_and(|leader| followers.contains(&leader)), 30 * SECOND) {
        let what = format!("no follower replaces the leader{}", lab.c.describe());
        return vec![Violation { promise: Promise::Heals, what }];
    }
    lab.write_on_each(followers, "r")
}

/// The vote of the leader would need an fsync, so no successor could be elected.
#[test]
fn a_leader_with_a_stalled_disk_stays_while_another_voter_is_down() {
    let mut lab = Lab::new(0, 3, Settings::default().with("appendfsync", "everysec"));
    let [leader, other, gone] = lab.roles()[..] else { unreachable!("three nodes") };
    lab.run_for(5 * SECOND);
    lab.c.crash(gone);
    let machine = lab.c.machine(leader);
    let profile = DiskProfile { sync: 600 * SECOND..=600 * SECOND, ..DiskProfile::default() };
    lab.c.world().disk(machine).set_profile(profile);
    let line = lab.connect(other);
    assert!(lab.write(line, "before"));

    lab.run_for(15 * SECOND);
    assert!(lab.c.shards(leader).iter().all(|(view, _)| view.is_leader));
    assert!(lab.write(line, "after"));
}

fn stall_fsyncs(lab: &mut Lab, node: usize) {
    let machine = lab.c.machine(node);
    let profile = DiskProfile { sync: 600 * SECOND..=600 * SECOND, ..DiskProfile::default() };
    lab.c.world().disk(machine).set_profile(profile);
}

/// A drained voter would not lead, but it votes, unless its disk hangs too.
#[test]
fn a_leader_with_a_stalled_disk_counts_the_vote_of_a_drained_voter() {
    for drained_hangs in [false, true] {
        let mut lab = Lab::new(0, 3, Settings::default().with("appendfsync", "everysec"));
        let [leader, other, drained] = lab.roles()[..] else { unreachable!("three nodes") };
        let line = lab.connect(other);
        lab.call_unrecorded(line, &[b"QUORATE", b"NODE", b"DRAIN", drained.to_string().as_bytes()]);
        lab.run_for(5 * SECOND);
        assert!(lab.c.not_ready(drained).is_some_and(|why| why.contains("drained")));

        stall_fsyncs(&mut lab, leader);
        if drained_hangs {
            stall_fsyncs(&mut lab, drained);
        }
        assert!(lab.write(line, "before"));
        lab.run_for(15 * SECOND);
        assert_eq!(lab.c.leader(), Some(if drained_hangs { leader } else { other }));
        assert!(lab.write(line, "after"));
    }
}

#[test]
fn a_failover_avoids_a_voter_with_a_stalled_disk() {
    let mut lab = Lab::new(0, 3, Settings::default().with("appendfsync", "everysec"));
    let [leader, a, b] = lab.roles()[..] else { unreachable!("three nodes") };
    // Of two equal logs, the higher ID is the first choice.
    let (healthy, stalled) = (a.min(b), a.max(b));
    lab.run_for(5 * SECOND);
    stall_fsyncs(&mut lab, stalled);
    let line = lab.connect(leader);
    assert!(lab.write(line, "before"));
    lab.run_for(10 * SECOND);

    let refusal = lab.call_unrecorded(line, &[b"QUORATE", b"FAILOVER", stalled.to_string().as_bytes()]);
    assert!(format!("{refusal:?}").contains("hangs"), "{refusal:?}");
    let reply = lab.call_unrecorded(line, &[b"QUORATE", b"FAILOVER"]);
    assert_eq!(lab.c.leader(), Some(healthy), "{reply:?}");
}

/// Every disk needs two seconds for one value. The leader keeps its term, and serves reads meanwhile.
fn large_write(seed: u64, settings: Settings) -> Vec<Violation> {
    let mut lab = Lab::new(seed, 3, settings);
    lab.run_for(5 * SECOND);
    let leader = lab.roles()[0];
    let terms = |lab: &Lab| Vec::from_iter(lab.c.shards(leader).iter().map(|(view, _)| view.term));
    let before = terms(&lab);
    for n in lab.c.numbers() {
        let machine = lab.c.machine(n);
        lab.c
            .world()
            .disk(machine)
            .set_profile(DiskProfile { bandwidth: 25_000_000, ..DiskProfile::default() });
    }
    let (writer, reader, mut slowest) = (lab.connect(leader), lab.connect(leader), std::time::Duration::ZERO);
    lab.post(writer, &[b"SET", b"large", &vec![0; 50_000_000]]);
    // The client sends only while it is polled.
    for _ in 0..400 {
        assert_eq!(lab.values(writer), []);
        lab.run_for(MS);
    }
    for _ in 0..40 {
        let sent = lab.c.now();
        lab.call_unrecorded(reader, &[b"GET", b"small"]);
        slowest = slowest.max(lab.c.now() - sent);
        lab.run_for(100 * MS);
    }
    let (reply, after) = (lab.hear(writer), terms(&lab));
    let what = format!("terms {before:?} and {after:?}, a read takes {slowest:?}, the write gets {reply:?}");
    let is_violated =
        after != before || slowest > 500 * MS || reply.is_none_or(|reply| reply.as_error().is_some());
    Vec::from_iter(is_violated.then_some(Violation { promise: Promise::Heals, what }))
}

#[test]
fn a_large_write_causes_no_election_in_any_log() {
    let settings = Settings::default()
        .with("shards", "2")
        .with("shard-logs", "separate")
        .with("appendfsync", "everysec");
    assert_eq!(large_write(0, settings), []);
}

/// The bug that each scenario is for.
pub(crate) const SCENARIOS: &[super::Scenario] = &[
    (Bug::TimeoutsAreFixed, far_apart, 1),
    (Bug::HeartbeatsWithoutQuorum, heard_by_one, 1),
    (Bug::HangingDiskKeepsLeading, leader_with_a_stalled_disk, 1),
    (Bug::UnreachableNodeKeepsLeading, leader_behind_a_firewall, 1),
    (Bug::StalledReplicationKeepsQuorum, leader_whose_entries_are_dropped, 1),
    (Bug::StalledDiskKeepsQuorum, quorum_with_a_stalled_disk, 1),
    (Bug::HeartbeatWaitsForLargeWrite, |seed| large_write(seed, Settings::default()), 1),
];
