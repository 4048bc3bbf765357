//! Scenarios in which the log grows too long or contradicts a snapshot (R6, R9).

use quorate_inject::Bug;
use quorate_sim::checkers::{Promise, Violation};
use quorate_sim::{DiskProfile, Link, Settings, SimCluster};

use super::lab::{Lab, MS, SECOND};
use super::missing_files::{Harm, harm};

fn small() -> Settings {
    let settings = Settings::default().with("snapshot-log-size", "1mb").with("log-keep-size", "0");
    settings.with("follower-log-max", "1mb")
}

/// One follower takes less than is written.
pub(crate) fn slow_follower(seed: u64) -> Vec<Violation> {
    let mut lab = Lab::new(seed, 3, small());
    let [leader, slow, _] = lab.roles()[..] else { unreachable!("three nodes") };
    let (from, to) = (lab.c.machine(leader), lab.c.machine(slow));
    let link = Link { bandwidth: Some(1 << 20), ..Link::default() };
    lab.c.world().network().set_link(from, to, Some(link));
    let line = lab.connect(leader);
    lab.padding = 30 << 10;
    for _ in 0..300 {
        lab.write(line, "r");
    }
    lab.padding = 0;
    lab.run_for(2 * SECOND);
    let kept = lab.c.view(leader).map_or(0, |view| view.last - view.purged);
    if kept > 150 {
        let what = format!("the leader keeps {kept} entries");
        return vec![Violation { promise: Promise::Heals, what }];
    }
    lab.check_history(&[1, 2, 3])
}

/// Syncing a snapshot takes so long that the next snapshot becomes due.
fn snapshot_due_behind_a_slow_one(seed: u64) -> Vec<Violation> {
    let mut lab = Lab::new(seed, 1, small().with("appendfsync", "everysec"));
    let machine = lab.c.machine(1);
    lab.c
        .world()
        .disk(machine)
        .set_profile(DiskProfile { sync: 200 * MS..=300 * MS, ..DiskProfile::default() });
    let line = lab.connect(1);
    lab.padding = 100 << 10;
    for _ in 0..100 {
        lab.write(line, "r");
        lab.run_for(10 * MS);
    }
    lab.padding = 0;
    lab.run_for(5 * SECOND);
    let kept = lab.c.view(1).map_or(0, |view| view.last - view.purged);
    if kept > 40 {
        let what = format!("the node keeps {kept} entries");
        return vec![Violation { promise: Promise::Heals, what }];
    }
    lab.check_history(&[1])
}

/// Three voters with 20 MiB of data, whose snapshots are due after 2 MiB more log.
fn before_large_snapshots(seed: u64) -> (Lab, usize) {
    let mut lab = Lab::new(seed, 3, Settings::default().with("snapshot-log-size", "32mb"));
    let leader = lab.roles()[0];
    let line = lab.connect(leader);
    write_megabytes(&mut lab, line, 30);
    (lab, line)
}

fn write_megabytes(lab: &mut Lab, line: usize, count: usize) {
    let value = vec![b'v'; 256 << 10];
    for n in 0..4 * count {
        lab.call_unrecorded(line, &[b"SET", format!("large:{}", n % 80).as_bytes(), &value]);
    }
}

fn limit_disk(lab: &mut Lab, node: usize, bandwidth: u64) {
    let machine = lab.c.machine(node);
    lab.c.world().disk(machine).set_profile(DiskProfile { bandwidth, ..DiskProfile::default() });
}

/// The nodes that have a snapshot file with this suffix.
fn nodes_with(lab: &mut Lab, suffix: &str) -> Vec<usize> {
    let has = |node: &usize| {
        let machine = lab.c.machine(*node);
        lab.c.world().disk(machine).list("data/snapshots").iter().any(|name| name.ends_with(suffix))
    };
    (1..=3).filter(has).collect()
}

/// The same entry makes a snapshot due on all voters. One may start while the previous one still syncs its
/// file.
fn snapshots_due_together(seed: u64) -> Vec<Violation> {
    let (mut lab, line) = before_large_snapshots(seed);
    (1..=3).for_each(|node| limit_disk(&mut lab, node, 10 << 20));
    write_megabytes(&mut lab, line, 2);
    for _ in 0..120 {
        lab.run_for(100 * MS);
        if nodes_with(&mut lab, ".tmp").len() == 3 {
            return vec![Violation {
                promise: Promise::Heals,
                what: "all voters write a snapshot".to_owned(),
            }];
        }
    }
    assert_eq!(nodes_with(&mut lab, ".snap"), [1, 2, 3]);
    lab.write_on_each(&[1, 2, 3], "r")
}

/// A follower's snapshot hardly advances, while the logs of the other voters keep growing.
fn snapshot_due_behind_another_voter(seed: u64) -> Vec<Violation> {
    let (mut lab, line) = before_large_snapshots(seed);
    let [leader, other, slow] = lab.roles()[..] else { unreachable!("three nodes") };
    lab.run_for(SECOND);
    limit_disk(&mut lab, slow, 1 << 20);
    let operator = lab.connect(slow);
    lab.call_unrecorded(operator, &[b"BGSAVE"]);
    lab.run_for(SECOND);
    write_megabytes(&mut lab, line, 3);
    lab.run_for(SECOND);
    assert_eq!(nodes_with(&mut lab, ".snap"), [0; 0]);
    write_megabytes(&mut lab, line, 32);
    lab.run_for(SECOND);
    if nodes_with(&mut lab, ".snap").len() < 2 {
        return vec![Violation {
            promise: Promise::Heals,
            what: "a log grows without a snapshot".to_owned(),
        }];
    }
    lab.write_on_each(&[leader, other], "r")
}

/// A former leader's log ends with many entries that no other node has. The next leader truncates them and
/// appends a few, one of them large enough to trigger a snapshot. Then this machine loses power.
pub(crate) fn cut_entries_return(seed: u64) -> Vec<Violation> {
    // A new segment would fsync the truncation.
    let settings = small().with("segment-size", "16mb");
    let mut lab = Lab::new(seed, 3, settings.with("appendfsync", "everysec").with("write-timeout", "500"));
    let leader = lab.roles()[0];
    let line = lab.connect(leader);
    lab.write(line, "u:before");
    lab.isolate(leader);
    // Only a large batch becomes an entry while another is in flight.
    lab.padding = 200 << 10;
    for i in 0..8 {
        lab.set(line, &format!("u:cut{i}"));
        lab.run_for(5 * MS);
    }
    // They are on its disk by then, and that fsync is so recent that the next one is not due when the log is
    // truncated.
    lab.run_for(1200 * MS);
    let others: Vec<usize> = lab.c.numbers().filter(|n| *n != leader).collect();
    let line = lab.connect(others[0]);
    lab.padding = 1100 << 10;
    lab.write(line, "r");
    lab.padding = 0;
    lab.heal();
    let has_one = |c: &SimCluster| c.stats(leader).is_some_and(|stats| stats.snapshots + stats.installs > 0);
    assert!(lab.run_until(has_one, 5 * SECOND), "it has a snapshot{}", lab.c.describe());
    lab.c.power_loss(leader);
    lab.c.start(leader);
    lab.run_for(2 * SECOND);
    if !lab.c.is_running(leader) {
        let what = format!("node {leader} does not start: {:?}", lab.c.exit(leader));
        return vec![Violation { promise: Promise::Heals, what }];
    }
    lab.check_history(&others)
}

/// A node is killed after its first snapshot is renamed and before the directory is synced. After its restart
/// it compacts the log that the snapshot covers, for the sake of the other shard (R48). Then the machine
/// loses power.
fn killed_behind_the_rename(seed: u64) -> Vec<Violation> {
    let mut lab = Lab::new(seed, 3, Settings::default().with("shard-logs", "separate").with("shards", "2"));
    lab.run_for(2 * SECOND);
    let [leader, other, killed] = lab.roles()[..] else { unreachable!("three nodes") };
    let line = lab.connect(leader);
    lab.padding = 100 << 10;
    for _ in 0..40 {
        lab.write(line, "r");
    }
    lab.padding = 0;
    lab.run_for(SECOND);
    let machine = lab.c.machine(killed);
    let disk = lab.c.world().disk(machine);
    disk.set_profile(DiskProfile { sync: 200 * MS..=300 * MS, ..DiskProfile::default() });
    let line = lab.connect(killed);
    lab.call_unrecorded(line, &[b"BGSAVE"]);
    let is_named = |_: &SimCluster| disk.list("data/snapshots").iter().any(|name| name.ends_with(".snap"));
    assert!(lab.run_until(is_named, 10 * SECOND), "it has a snapshot{}", lab.c.describe());
    lab.c.crash(killed);
    disk.set_profile(DiskProfile::default());
    // With more entries it would make another snapshot.
    lab.cut(killed, leader);
    lab.c.start_with(killed, &[("snapshot-log-size", "1mb"), ("log-keep-size", "0")]);
    lab.run_for(3 * SECOND);
    lab.c.power_loss(killed);
    // A repair would hide the loss, so look at the files.
    if !is_named(&lab.c) && !disk.list("data/log").contains(&format!("{:020}.log", 1)) {
        let what = format!("node {killed} has neither a snapshot nor the start of its log");
        return vec![Violation { promise: Promise::Heals, what }];
    }
    lab.heal();
    lab.c.start(killed);
    lab.run_for(2 * SECOND);
    lab.check_history(&[leader, other, killed])
}

/// One voter misses the removal of another, which is then switched off. All nodes lose power before that
/// voter has caught up.
fn power_loss_after_a_missed_removal(seed: u64) -> Vec<Violation> {
    let mut lab = Lab::new(seed, 5, Settings::default().with("appendfsync", "everysec"));
    let [leader, a, b, behind, removed] = lab.roles()[..] else { unreachable!("five nodes") };
    lab.run_for(2 * SECOND);
    lab.c.power_loss(behind);

    let line = lab.connect(leader);
    let reply = lab.call_unrecorded(line, &[b"QUORATE", b"NODE", b"REMOVE", removed.to_string().as_bytes()]);
    assert!(reply.as_ref().is_some_and(|reply| reply.as_error().is_none()), "{reply:?}");
    lab.c.crash(removed);
    lab.run_for(2 * SECOND);

    let remaining = [leader, a, b, behind];
    [leader, a, b].into_iter().for_each(|n| lab.c.power_loss(n));
    remaining.into_iter().for_each(|n| lab.c.start(n));
    lab.run_for(5 * SECOND);
    lab.write_on_each(&remaining, "k")
}

/// Two of five voters become learners. All nodes then restart, and forget that this change is committed.
fn restart_after_a_demotion(seed: u64) -> Vec<Violation> {
    let mut lab = Lab::new(seed, 5, Settings::default());
    let leader = lab.roles()[0];
    let line = lab.connect(leader);
    lab.call_unrecorded(line, &[b"CONFIG", b"SET", b"replication-factor", b"3"]);
    let is_demoted =
        |c: &SimCluster| c.view(leader).is_some_and(|view| view.voters.len() == 3 && !view.joint);
    assert!(lab.run_until(is_demoted, 10 * SECOND), "{}", lab.c.describe());
    lab.run_for(SECOND);

    // The former leader would be the first to campaign, so it stays down.
    (1..=5).for_each(|n| lab.c.crash(n));
    (1..=5).filter(|n| *n != leader).for_each(|n| lab.c.start(n));
    assert!(lab.run_until(|c| c.leader().is_some(), 10 * SECOND), "{}", lab.c.describe());
    let elected = lab.c.leader().expect("just seen");
    let is_voter = lab.c.view(elected).is_some_and(|view| view.voters.contains(&(elected as u64)));
    let what = format!("a learner leads{}", lab.c.describe());
    Vec::from_iter((!is_voter).then_some(Violation { promise: Promise::Heals, what }))
}

/// A new leader commits the last writes of its predecessor, and all nodes lose power at once. The recovering
/// voters need not poll a leader, so these writes must be durable by then.
fn power_loss_after_an_election(seed: u64) -> Vec<Violation> {
    let mut lab = Lab::new(seed, 3, Settings::default().with("appendfsync", "everysec"));
    let [leader, successor, _] = lab.roles()[..] else { unreachable!("three nodes") };
    let line = lab.connect(leader);
    for _ in 0..20 {
        lab.write(line, "r");
    }
    lab.hand_over(successor);
    let line = lab.connect(successor);
    lab.call_unrecorded(line, &[b"GET", b"r"]);

    (1..=3).for_each(|n| lab.c.power_loss(n));
    (1..=3).for_each(|n| lab.c.start(n));
    lab.run_for(3 * SECOND);
    lab.check_history(&[1, 2, 3])
}

/// A voter that is being removed has the longest log when all nodes restart. One remaining voter knows of the
/// removal. The other is recovering, and takes that log as its floor.
fn former_voter_has_the_longest_log(seed: u64) -> Vec<Violation> {
    let mut lab = Lab::new(seed, 3, Settings::default());
    let [leader, recovering, former] = lab.roles()[..] else { unreachable!("three nodes") };
    lab.run_for(SECOND);

    lab.delay(leader, recovering, 30 * MS);
    let (operator, writer) = (lab.connect(leader), lab.connect(leader));
    lab.post(operator, &[b"QUORATE", b"NODE", b"REMOVE", former.to_string().as_bytes()]);
    let is_demoted = |c: &SimCluster| c.view(former).is_some_and(|view| view.voters.len() == 2);
    assert!(lab.c.run_until(is_demoted, 5 * SECOND), "{}", lab.c.describe());
    assert!(lab.c.view(recovering).is_some_and(|view| view.joint), "{}", lab.c.describe());
    lab.c.power_loss(recovering);
    let machine = lab.c.machine(recovering);
    harm(&lab.c.world().disk(machine), "data/log/watermark", 0, Harm::Delete);
    lab.run_for(20 * MS);

    // The leader's own write of the next entry never ends.
    limit_disk(&mut lab, leader, 1);
    lab.post(writer, &[b"SET", b"unrecorded", b"1"]);
    lab.run_for(50 * MS);
    [leader, former].into_iter().for_each(|n| lab.c.power_loss(n));
    limit_disk(&mut lab, leader, DiskProfile::default().bandwidth);
    lab.no_delays();

    (1..=3).for_each(|n| lab.c.start(n));
    if !lab.c.run_until(|c| c.leader().is_some(), 10 * SECOND) {
        return vec![Violation { promise: Promise::Heals, what: "no node is elected".to_owned() }];
    }
    lab.run_for(3 * SECOND);
    lab.write_on_each(&[leader, recovering], "k")
}

/// The bug that each scenario is for.
pub(crate) const SCENARIOS: &[super::Scenario] = &[
    (Bug::LearnerAheadOfOnlyVoter, only_voter_loses_power, 3),
    (Bug::LearnerAheadOfFsync, voters_lose_power_beside_a_learner, 12),
    (Bug::RecoveringVotersAwaitOldLeader, transfer_among_recovering_voters, 3),
    (Bug::RecoveringVotersAwaitRemovedNode, power_loss_after_a_missed_removal, 1),
    (Bug::FormerVoterIsElected, restart_after_a_demotion, 8),
    (Bug::FormerVoterSkipsInformedVoters, former_voter_has_the_longest_log, 16),
    (Bug::FirstEntryOfTermNotSynced, power_loss_after_an_election, 12),
    (Bug::LogKeptForever, slow_follower, 1),
    (Bug::SnapshotRequestedOnce, snapshot_due_behind_a_slow_one, 1),
    (Bug::SnapshotIgnoresTurn, snapshots_due_together, 1),
    (Bug::SnapshotWaitsForever, snapshot_due_behind_another_voter, 1),
    (Bug::SnapshotBeforeLog, cut_entries_return, 24),
    (Bug::FoundSnapshotNotSynced, killed_behind_the_rename, 12),
];

/// The only voter loses its last second, beside a learner that loses nothing.
fn only_voter_loses_power(seed: u64) -> Vec<Violation> {
    let mut lab =
        Lab::new(seed, 2, Settings { learners: 1, ..Settings::default() }.with("appendfsync", "everysec"));
    let line = lab.connect(1);
    (0..50).for_each(|_| _ = lab.call_unrecorded(line, &[b"INCR", b"n"]));
    lab.c.power_loss(1);
    lab.c.start(1);
    lab.run_for(3 * SECOND);
    lab.write_on_each(&[1, 2], "k")
}

/// Three voters lose their unsynced entries, while a learner keeps running.
fn voters_lose_power_beside_a_learner(seed: u64) -> Vec<Violation> {
    let mut lab =
        Lab::new(seed, 4, Settings { learners: 1, ..Settings::default() }.with("appendfsync", "everysec"));
    let line = lab.connect(4);
    (0..50).for_each(|_| _ = lab.call_unrecorded(line, &[b"INCR", b"n"]));
    (1..=3).for_each(|n| lab.c.power_loss(n));
    (1..=3).for_each(|n| lab.c.start(n));
    lab.run_for(3 * SECOND);
    lab.write_on_each(&[1, 4], "k")
}

/// All nodes lose power. The new leader transfers leadership while all voters are still recovering.
fn transfer_among_recovering_voters(seed: u64) -> Vec<Violation> {
    let mut lab = Lab::new(seed, 3, Settings::default().with("appendfsync", "everysec"));
    lab.run_for(2 * SECOND);
    let term = lab.c.view(1).expect("it runs").term;
    (1..=3).for_each(|n| lab.c.power_loss(n));
    (1..=3).for_each(|n| lab.c.start(n));
    let elected = |c: &quorate_sim::SimCluster| {
        (1..=3).find(|n| c.view(*n).is_some_and(|view| view.is_leader && view.term > term))
    };
    assert!(lab.run_until(|c| elected(c).is_some(), 10 * SECOND));
    let leader = elected(&lab.c).expect("just seen");
    let line = lab.connect(leader);
    lab.ask_to_hand_over(line, leader % 3 + 1);
    lab.run_for(3 * SECOND);
    lab.write_on_each(&[1, 2, 3], "k")
}
